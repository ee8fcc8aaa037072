//! Predicts what a drain does to the services without data.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{AppName, NodeId, ServiceName};
use serde::{Deserialize, Serialize};

use crate::services::plan::dry_run::simulate_until_settled;
use crate::services::plan::placement::Placer;
use crate::services::plan::{
    AppView, DataMove, MemberViews, ServicePlan, ServiceTarget, members_with_load,
};

/// The services that a drain does not move, apart from those that stay with their data.
///
/// Services are named as `APP/SERVICE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainForecast {
    /// The services that keep running on a drained member, each with an explanation for the user.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub immovable: BTreeMap<String, String>,
    /// The global services whose tasks on the drained members stop without a replacement.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stopping: BTreeSet<String>,
}

/// Predicts which services a drain of `sources` does not move, by running the planner as if `moves`
/// were done.
pub fn forecast_drain(
    mut views: BTreeMap<AppName, AppView>,
    mut members: MemberViews,
    sources: &BTreeSet<NodeId>,
    moves: &[DataMove],
) -> DrainForecast {
    let mut forecast = DrainForecast::default();
    for (app, view) in &views {
        for (service, target) in services_on(view, sources) {
            if target.is_global {
                forecast.stopping.insert(format!("{app}/{service}"));
            }
        }
    }

    for (node, member) in &mut members {
        member.is_drained |= sources.contains(node);
    }
    for moved in moves {
        if let Some(view) = views.get_mut(&moved.app) {
            view.volumes.extend(moved.keys.iter().map(|key| (key.clone(), moved.target)));
        }
    }

    let plans = simulate_until_settled(&mut views, &members);

    members.retain(|node, _| !sources.contains(node));
    for (app, view) in &views {
        for (service, target) in
            services_on(view, sources).filter(|(_, target)| !target.is_pinned_to_member())
        {
            let others =
                members_with_load(&members, views.values().filter(|other| other.name != *app));
            let reason = immovable_reason(view, &others, &plans[app], service, target);
            forecast.immovable.insert(format!("{app}/{service}"), reason);
        }
    }
    forecast
}

/// Returns the services that have a task on one of `nodes`. Jobs are left out, because they exit by
/// themselves.
fn services_on<'a>(
    view: &'a AppView,
    nodes: &'a BTreeSet<NodeId>,
) -> impl Iterator<Item = (&'a ServiceName, &'a ServiceTarget)> {
    view.services().filter(|(service, target)| {
        let mut tasks =
            view.tasks.iter().filter(|task| task.service == **service && task.is_alive());
        target.job.is_none() && tasks.any(|task| nodes.contains(&task.node))
    })
}

/// Explains to the user why `service` cannot move to one of the `others`.
fn immovable_reason(
    view: &AppView,
    others: &MemberViews,
    plan: &ServicePlan,
    service: &ServiceName,
    target: &ServiceTarget,
) -> String {
    if !others.values().any(|member| member.is_alive) {
        return "no member on another machine is reachable".to_owned();
    }
    if let Some(leader) = &target.network_of {
        return format!("it uses the network of {leader}, which stays");
    }
    if view.network_group(service).any(ServiceTarget::is_pinned_to_member) {
        return "it shares its network with a service whose data stays here".to_owned();
    }
    if let Err(error) = Placer::new(view, others).best(service, target, &[]) {
        return format!("apart from this member, {error}");
    }

    match plan.waiting.iter().find(|waiting| waiting.service == *service) {
        Some(waiting) => waiting.reason.clone(),
        None => "its other tasks are not ready".to_owned(),
    }
}
