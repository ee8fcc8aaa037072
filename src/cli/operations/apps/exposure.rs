//! Where the ports of a revision will be open. [`plan_exposure`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use raptor_model::exposure::MemberNetwork;
use raptor_model::{AppRecord, AppSpec, NodeId};
use raptor_planner::services::Step;
use raptor_planner::services::exposure::{ExposurePlan, plan_exposure};

use crate::cli::global_options::GlobalOptions;

pub(super) type Networks = BTreeMap<NodeId, MemberNetwork>;

/// `steps` are those of the deploy's plan.
pub(super) fn plan(
    globals: &GlobalOptions,
    record: Option<&AppRecord>,
    spec: &AppSpec,
    networks: &Networks,
    steps: &[Step],
) -> ExposurePlan {
    let mut placed = record.cloned().unwrap_or_default();
    for step in steps {
        if let Step::Start { service, node, .. } = step {
            placed.nodes.entry(service.clone()).or_default().insert(*node);
        }
    }
    let old = record.and_then(|record| record.spec(record.last_good.as_ref()?));
    plan_exposure(&placed, old, spec, networks, globals.yes || std::io::stdin().is_terminal())
}

pub(super) fn unknown_members(spec: &AppSpec, networks: &Networks) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for (name, service) in &spec.services {
        let named = service.ports.iter().flat_map(|port| &port.limits.members);
        for member in named.filter(|member| networks.values().all(|it| it.name != **member)) {
            warnings.insert(format!("{name}: a port is limited to {member}, which is no member"));
        }
    }
    warnings
}
