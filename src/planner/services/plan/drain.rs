//! Predicts which services without data a drain cannot move.

use std::collections::BTreeMap;

use raptor_model::NodeId;

use crate::services::plan::dry_run::settle;
use crate::services::plan::placement::Placer;
use crate::services::plan::{
    AppView, DataMove, MemberViews, ServicePlan, ServiceTarget, with_load,
};

/// Runs the planner as if `source` were drained and `moves` were done. Returns why tasks without data would stay
/// there, by `APP/SERVICE`. The reasons are for people.
pub fn immovable_services(
    mut views: BTreeMap<String, AppView>,
    mut members: MemberViews,
    source: NodeId,
    moves: &[DataMove],
) -> BTreeMap<String, String> {
    members.entry(source).and_modify(|member| member.is_drained = true);
    for moved in moves {
        if let Some(view) = views.get_mut(&moved.app) {
            view.volumes.extend(moved.keys.iter().map(|key| (key.clone(), moved.target)));
        }
    }

    let plans = settle(&mut views, &members);

    members.remove(&source);
    let mut immovable = BTreeMap::new();
    for (app, view) in &views {
        for task in view.tasks.iter().filter(|task| task.node == source && task.is_alive()) {
            let Some(target) = view.service(&task.service) else { continue };
            if target.job.is_some() || target.is_bound() {
                continue;
            }

            let others = with_load(&members, views.values().filter(|other| other.name != *app));
            let why = reason(view, &others, &plans[app], &task.service, target);
            immovable.insert(format!("{app}/{}", task.service), why);
        }
    }
    immovable
}

fn reason(
    view: &AppView,
    others: &MemberViews,
    plan: &ServicePlan,
    service: &str,
    target: &ServiceTarget,
) -> String {
    if !others.values().any(|member| member.is_alive) {
        return "no other member is reachable".to_owned();
    }
    if let Some(leader) = &target.beside {
        return format!("it uses the network of {leader}, which stays");
    }
    if let Err(why) = Placer::new(view, others).best(service, target, &[]) {
        return format!("apart from this one, {why}");
    }

    match plan.waiting.iter().find(|waiting| waiting.service == service) {
        Some(waiting) => waiting.reason.clone(),
        None => "its other tasks are not ready".to_owned(),
    }
}
