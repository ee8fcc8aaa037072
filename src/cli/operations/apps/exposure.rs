//! Where the ports of a revision will be open. [`plan_exposure`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use raptor_api::deploy::running_spec;
use raptor_model::exposure::MemberNetwork;
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId};
use raptor_planner::services::Step;
use raptor_planner::services::exposure::{ExposurePlan, plan_exposure, taken_port};

use crate::cli::error::CliError;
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

/// As Docker refuses a container whose port is taken.
pub(super) fn refuse_taken_port(
    apps: &AppRecords,
    old: Option<&AppSpec>,
    spec: &AppSpec,
) -> Result<(), CliError> {
    let running: Vec<&AppSpec> = apps.values().filter_map(running_spec).collect();
    let Some((service, port, other)) = taken_port(old, spec, &running) else { return Ok(()) };
    let hint = "publish another port, or take this one from the other app first";
    Err(CliError::user(format!("{service}: port {port} already leads to {other}")).with_hint(hint))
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
