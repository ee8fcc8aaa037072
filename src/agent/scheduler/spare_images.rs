//! Keeps a copy of each service's image on a member that does not run the service, so that the
//! image survives the loss of a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use raptor_model::service::{PullPolicy, Runtime};
use raptor_model::time::backoff;
use raptor_model::{AppSpec, NodeId, Problem, ServiceName, Subject};
use raptor_planner::problems::apps::AppCondition;
use raptor_planner::problems::cluster::ClusterCondition;
use raptor_planner::services::AppView;
use raptor_planner::services::plan::{MemberViews, fallback_member, members_without_image};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::scheduler::member_link::MemberLink;

/// How often the presence of a spare copy is checked, because `docker system prune` removes it. A
/// download that takes longer than this causes a warning.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The longest delay after repeated failures. The delay grows because each attempt may contact a
/// registry.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10 * 60);

/// The background tasks that keep spare copies of one app's images. Dropping this value cancels the
/// downloads.
pub(crate) struct SpareImages {
    single_member_images: Vec<SingleMemberImage>,
    /// The warnings of members for whose architecture a built or uploaded image does not exist.
    missing_architectures: Vec<Problem>,
    _keepers: JoinSet<()>,
}

/// The image of a service that runs on only one member.
struct SingleMemberImage {
    subjects: [Subject; 3],
    /// The first part of the warning, to which the text of `failure` is appended.
    start: String,
    /// The reason why there is no spare copy, or `None` if no problem is known.
    failure: watch::Receiver<Option<String>>,
}

impl SpareImages {
    /// Starts keeping spare copies of the app's images. `nodes` are the members that run each
    /// service, keyed by service name. The app's `standbys` get all its images, because one of them
    /// may be the only survivor.
    pub(crate) fn maintain_copies(
        spec: &AppSpec,
        view: &AppView,
        nodes: &BTreeMap<ServiceName, BTreeSet<NodeId>>,
        standbys: &BTreeSet<NodeId>,
        members: &MemberViews,
        link: &Arc<dyn MemberLink>,
    ) -> Self {
        let mut single_member_images = Vec::new();
        let mut missing_architectures = Vec::new();
        let mut keepers = JoinSet::new();
        for (name, service) in &spec.services {
            let Runtime::Docker { image, pull } = &service.runtime else { continue };
            if *pull == PullPolicy::Never {
                missing_architectures.extend(architecture_warning(view, members, name));
            }
            let image_for = |node: &NodeId| {
                let own =
                    members.get(node).and_then(|member| service.image_for(&member.architecture));
                own.unwrap_or(image).to_owned()
            };
            let only = nodes.get(name).filter(|nodes| nodes.len() == 1).and_then(BTreeSet::first);
            let only = only.and_then(|node| Some((*node, members.get(node)?)));

            // Even a service that cannot move needs its image when its data is restored on another
            // member.
            let any_other = || {
                let (holder, own) = only?;
                let first = members.iter().filter(|(node, _)| standbys.contains(node));
                let mut others = first.chain(members).filter(|(node, _)| **node != holder);
                let other = others.find(|(_, member)| {
                    let is_open = member.is_alive && !member.is_drained && !member.is_disk_full;
                    is_open && member.has_docker && member.architecture == own.architecture
                });
                other.map(|(node, _)| *node)
            };
            let Some(node) = fallback_member(view, members, name).or_else(any_other) else {
                continue;
            };

            let runs_it =
                |other: &NodeId| nodes.get(name).is_some_and(|nodes| nodes.contains(other));
            for standby in standbys.iter().filter(|other| **other != node && !runs_it(other)) {
                let failure = watch::Sender::default();
                keepers.spawn(
                    keep_copy(Arc::clone(link), *standby, image_for(standby), failure).boxed(),
                );
            }

            let (failure, failures) = watch::channel(None);
            keepers.spawn(keep_copy(Arc::clone(link), node, image_for(&node), failure).boxed());
            if let (Some((_, holder)), Some(other)) = (only, members.get(&node)) {
                let app = &view.name;
                let holder = &holder.name;
                let other = &other.name;
                let start =
                    format!("only {holder} has the image of {app}/{name}; the copy to {other}");
                let subjects =
                    [Subject::service(app, name), Subject::member(holder), Subject::member(other)];
                single_member_images.push(SingleMemberImage { subjects, start, failure: failures });
            }
        }
        Self { single_member_images, missing_architectures, _keepers: keepers }
    }

    /// Returns a warning for each image that only one member has, because its spare copy is late or
    /// has failed, and for each image that some members cannot run.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = Problem> {
        let single_copies = self.single_member_images.iter().filter_map(
            |SingleMemberImage { subjects, start, failure }| {
                let cause = failure.borrow().clone()?;
                Some(
                    ClusterCondition::NoSpareImage { subjects, description: start, cause: &cause }
                        .into_problem(),
                )
            },
        );
        single_copies.chain(self.missing_architectures.iter().cloned())
    }
}

/// Returns a warning if members cannot take over `service` for lack of an image for their
/// architecture.
fn architecture_warning(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
) -> Option<Problem> {
    let mut lacking = members_without_image(view, members, service);
    if lacking.is_empty() {
        return None;
    }
    lacking.sort_by_key(|member| &member.name);

    let names: Vec<&str> = lacking.iter().map(|member| member.name.as_str()).collect();
    let architectures: BTreeSet<&str> =
        lacking.iter().map(|member| member.architecture.as_str()).collect();
    let condition = AppCondition::ArchitectureMissing {
        service,
        members: &names,
        architectures: &architectures,
    };
    Some(condition.of(&view.name))
}

/// Keeps making `node` download `image`, and publishes the current problem, or `None`, in
/// `failure`.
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
        sleep(backoff(CHECK_INTERVAL, RETRY_DELAY_MAX, failures)).await;
    }
}
