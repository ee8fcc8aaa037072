//! Keeps the image of each service on a member that does not run it, so that the image outlives a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_model::service::Runtime;
use raptor_model::time::backoff;
use raptor_model::{AppSpec, NodeId, Problem, Reason, Subject};
use raptor_planner::services::AppView;
use raptor_planner::services::plan::{MemberViews, successor};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::scheduler::member_link::MemberLink;

/// How often a spare copy is looked for: `docker system prune` removes it. A copy that takes longer is named.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Longest pause after failures. Each attempt may ask a registry.
const PAUSE_MAX: Duration = Duration::from_secs(10 * 60);

/// Dropping it ends the downloads.
pub(crate) struct SpareImages {
    lone: Vec<LoneImage>,
    _keepers: JoinSet<()>,
}

/// The image of a service that runs on only one member.
struct LoneImage {
    subjects: [Subject; 3],
    /// The beginning of the warning, which the failure completes.
    start: String,
    /// Why there is no spare copy.
    failure: watch::Receiver<Option<String>>,
}

impl SpareImages {
    /// `nodes` are the members that run each service. The app's `standbys` get all its images: one of them
    /// may be the only survivor.
    pub(crate) fn keep(
        (spec, view): (&AppSpec, &AppView),
        (nodes, standbys): (&BTreeMap<String, BTreeSet<NodeId>>, &BTreeSet<NodeId>),
        members: &MemberViews,
        link: &Arc<dyn MemberLink>,
    ) -> Self {
        let (mut lone, mut keepers) = (Vec::new(), JoinSet::new());
        for (name, service) in &spec.services {
            let Runtime::Docker { image, .. } = &service.runtime else { continue };
            let only = nodes.get(name).filter(|nodes| nodes.len() == 1).and_then(BTreeSet::first);
            let only = only.and_then(|node| Some((*node, members.get(node)?)));
            // A service that cannot move needs its image all the same when its data is restored elsewhere.
            let any_other = || {
                let (holder, own) = only?;
                let first = members.iter().filter(|(node, _)| standbys.contains(node));
                let mut others = first.chain(members).filter(|(node, _)| **node != holder);
                let other = others.find(|(_, it)| {
                    let is_open = it.is_alive && !it.is_drained && !it.is_full;
                    is_open && it.has_docker && it.architecture == own.architecture
                });
                other.map(|(node, _)| *node)
            };
            let Some(node) = successor(view, members, name).or_else(any_other) else { continue };
            let runs_it =
                |other: &NodeId| nodes.get(name).is_some_and(|nodes| nodes.contains(other));
            for standby in standbys.iter().filter(|other| **other != node && !runs_it(other)) {
                let failure = watch::Sender::default();
                keepers
                    .spawn(keep_copy(Arc::clone(link), *standby, image.clone(), failure).boxed());
            }
            let (failure, failures) = watch::channel(None);
            keepers.spawn(keep_copy(Arc::clone(link), node, image.clone(), failure).boxed());
            if let (Some((_, holder)), Some(other)) = (only, members.get(&node)) {
                let (app, holder, other) = (&view.name, &holder.name, &other.name);
                let start =
                    format!("only {holder} has the image of {app}/{name}; the copy to {other}");
                let subjects =
                    [Subject::service(app, name), Subject::member(holder), Subject::member(other)];
                lone.push(LoneImage { subjects, start, failure: failures });
            }
        }
        Self { lone, _keepers: keepers }
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = Problem> {
        self.lone.iter().filter_map(|LoneImage { subjects, start, failure }| {
            let message = format!("{start} {}", failure.borrow().as_deref()?);
            let effect = "shows who has it; raptor tries again by itself";
            let problem = Problem::with_command(
                Reason::NoSpareImage,
                subjects.clone(),
                message,
                "image ls",
                effect,
            );
            Some(problem.warning())
        })
    }
}

async fn keep_copy(
    link: Arc<dyn MemberLink>,
    node: NodeId,
    image: String,
    failure: watch::Sender<Option<String>>,
) {
    let mut failures = 0_u32;
    loop {
        let mut copy = pin!(link.prefetch(node, &image));
        let copied = if let Ok(copied) = timeout(CHECK_INTERVAL, &mut copy).await {
            copied
        } else {
            failure.send_replace(Some("is not complete yet".to_owned()));
            copy.await
        };
        failures = if copied.is_ok() { 0 } else { failures.saturating_add(1) };
        failure.send_replace(copied.err().map(|error| format!("has failed: {error}")));
        sleep(backoff(CHECK_INTERVAL, PAUSE_MAX, failures)).await;
    }
}
