//! Plans all apps of a cluster, which share the memory of its members.

use std::collections::BTreeMap;

use raptor_model::NodeId;

use crate::services::plan::placement::replicas;
use crate::services::plan::{AppView, MemberViews, ServicePlan, Step, plan};

/// The next steps of each app. Each plan knows what the other apps run, and what the plans before it start.
/// `members` have no load yet.
pub fn plan_all(
    views: &BTreeMap<String, AppView>,
    members: &MemberViews,
) -> BTreeMap<String, ServicePlan> {
    let mut members = with_load(members, views.values());
    let plan_one = |(name, view): (&String, &AppView)| {
        let mut replicas = replicas(view);
        remove_load(&mut members, view, &replicas);
        let plan = plan(view, &members);
        for step in &plan.steps {
            if let Step::Start { service, slot, node, .. } = step {
                replicas.insert((service, *slot), *node);
            }
        }
        add_load(&mut members, view, &replicas);
        (name.clone(), plan)
    };
    views.iter().map(plan_one).collect()
}

/// The members with the tasks of `apps`, and with the memory that these reserve.
pub fn with_load<'a>(
    members: &MemberViews,
    apps: impl Iterator<Item = &'a AppView>,
) -> MemberViews {
    let mut members = members.clone();
    for view in apps {
        add_load(&mut members, view, &replicas(view));
    }
    members
}

fn add_load(members: &mut MemberViews, view: &AppView, replicas: &BTreeMap<(&str, u32), NodeId>) {
    for ((service, _), node) in replicas {
        let Some(member) = members.get_mut(node) else { continue };
        member.tasks += 1;
        member.reserved_bytes = member.reserved_bytes.saturating_add(view.reserved_bytes(service));
    }
}

fn remove_load(
    members: &mut MemberViews,
    view: &AppView,
    replicas: &BTreeMap<(&str, u32), NodeId>,
) {
    for ((service, _), node) in replicas {
        let Some(member) = members.get_mut(node) else { continue };
        member.tasks -= 1;
        member.reserved_bytes = member.reserved_bytes.saturating_sub(view.reserved_bytes(service));
    }
}
