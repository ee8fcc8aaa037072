//! Determines where the ports of a revision will be open. The rules are in [`plan_exposure`].

use std::collections::{BTreeMap, BTreeSet};

use raptor_api::deploy::running_spec;
use raptor_model::exposure::MemberNetwork;
use raptor_model::service::PublishedPort;
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId};
use raptor_planner::services::Step;
use raptor_planner::services::exposure::{
    DuplicatePort, ExposurePlan, find_duplicate_port, find_port_conflict, plan_exposure,
};
use raptor_planner::services::survey::DataPlan;

use crate::error::CommandError;
use crate::session::Session;

/// The network situation of each member, keyed by its id.
pub type MemberNetworks = BTreeMap<NodeId, MemberNetwork>;

/// Plans where the ports of `spec` will be open, assuming that tasks are placed as the deploy's
/// `steps` say.
pub fn plan(
    session: &Session,
    record: Option<&AppRecord>,
    spec: &AppSpec,
    networks: &MemberNetworks,
    steps: &[Step],
) -> ExposurePlan {
    let mut placed = record.cloned().unwrap_or_default();
    for step in steps {
        if let Step::Start { service, node, .. } = step {
            placed.observed.nodes.entry(service.clone()).or_default().insert(*node);
        }
    }
    let old = record.and_then(|record| record.spec(record.observed.last_good.as_ref()?));
    plan_exposure(&placed, old, spec, networks, session.yes || session.ui.can_confirm())
}

/// Adds a note about loopback to the confirmation prompt of a takeover on a `local` member. Compose
/// opens a port on all interfaces by default, but such a member opens it only on loopback, where it
/// needs no firewall.
pub(crate) fn add_loopback_note(spec: &AppSpec, networks: &MemberNetworks, plan: &mut DataPlan) {
    let member = plan.takeover.as_ref().and_then(|takeover| networks.get(&takeover.node));
    let is_local = member.is_some_and(|member| member.is_local);
    let ports = || spec.services.values().flat_map(|service| &service.ports);
    let has_default_scope = |port: &PublishedPort| {
        port.limits.scope.is_none() && port.host_ip.is_none_or(|address| address.is_unspecified())
    };

    if is_local && ports().all(has_default_scope) {
        plan.firewall_bypass = None;
    }
    if is_local
        && ports().any(has_default_scope)
        && let Some(question) = &mut plan.question
    {
        question.push_str("; limit its ports without `x-scope` to loopback");
    }
}

/// Rejects `spec` if it publishes a port twice, or a port that another app already uses, as Docker
/// does.
pub(crate) fn reject_taken_port(
    apps: &AppRecords,
    old: Option<&AppSpec>,
    spec: &AppSpec,
) -> Result<(), CommandError> {
    if let Some(DuplicatePort { port, services: [first, second] }) = find_duplicate_port(spec) {
        return Err(CommandError::user(format!("{first} and {second} both publish port {port}"))
            .with_hint(
                "change the published port of one service, or give each a host name in `x-ports`",
            ));
    }

    let running: Vec<&AppSpec> = apps.values().filter_map(|app| running_spec(app)).collect();
    let Some((service, port, other)) = find_port_conflict(old, spec, &running) else {
        return Ok(());
    };
    let hint = "publish another port, or remove this port from the other app first";
    Err(CommandError::user(format!("{service}: port {port} is already used by {other}"))
        .with_hint(hint))
}

/// Returns a warning for each service or port of `spec` that is limited to a member which does not
/// exist.
pub(crate) fn unknown_member_warnings(
    spec: &AppSpec,
    networks: &MemberNetworks,
) -> BTreeSet<String> {
    let is_unknown = |member: &&String| networks.values().all(|network| network.name != **member);

    let mut warnings = BTreeSet::new();
    for (name, service) in &spec.services {
        for member in service.placement.members.iter().filter(is_unknown) {
            warnings.insert(format!("{name}: `x-machines` names {member}, which is not a member"));
        }

        let named = service.ports.iter().flat_map(|port| &port.limits.members);
        for member in named.filter(is_unknown) {
            warnings
                .insert(format!("{name}: a port is limited to {member}, which is not a member"));
        }
    }
    warnings
}
