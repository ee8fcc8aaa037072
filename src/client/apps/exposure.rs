//! Determines where the ports of a revision will be open. The rules are in [`plan_exposure`].

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::MemberNetwork;
use raptor_model::service::PublishedPort;
use raptor_model::{AppName, AppRecord, AppRecords, AppSpec, NodeId};
use raptor_planner::services::Step;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::exposure::conflicts::check_ports;
use raptor_planner::services::exposure::{ExposurePlan, plan_exposure};
use raptor_planner::services::survey::{
    DataPlan, FormerApp, FormerVolume, volumes_under_former_name,
};

use crate::error::CommandError;

/// The network situation of each member, keyed by its id.
pub type MemberNetworks = BTreeMap<NodeId, MemberNetwork>;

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

/// Plans where the ports of `spec` will be open, assuming that tasks are placed as the deploy's
/// `steps` say. `can_ask` says whether the user can give consent.
pub(crate) fn plan(
    record: Option<&AppRecord>,
    spec: &AppSpec,
    networks: &MemberNetworks,
    steps: &[Step],
    can_ask: bool,
) -> ExposurePlan {
    let mut placed = record.cloned().unwrap_or_default();
    for step in steps {
        if let Step::Start { service, node, .. } = step {
            placed.observed.nodes.entry(service.clone()).or_default().insert(*node);
        }
    }
    let old = record.and_then(|record| record.spec(record.last_good.as_ref()?));
    plan_exposure(&placed, old, spec, networks, can_ask)
}

/// Rejects `spec` if it publishes a port twice, or a port or route that another app already uses.
pub(crate) fn reject_taken_port(apps: &AppRecords, spec: &AppSpec) -> Result<(), CommandError> {
    let Err(conflict) = check_ports(apps, spec) else { return Ok(()) };

    let mut error = CommandError::user(conflict.to_string());
    let is_new = apps.get(&spec.name).and_then(|record| running_spec(record)).is_none();
    if is_new
        && let Some(name) = &conflict.other_app().map(AppName::from)
        && let Some(record) = apps.get(name)
    {
        let volumes = volumes_under_former_name(spec, name, record);
        if !volumes.is_empty() {
            let former = FormerApp { name: name.to_owned(), is_removed: false, volumes };
            error = error.with_detail(renaming_advice(&spec.name, &former));
        }
    }
    Err(error.with_hint(conflict.hint()))
}

/// Tells the user how the `app` can keep the data that it had under its `former` name.
pub(super) fn renaming_advice(app: &AppName, former: &FormerApp) -> String {
    let FormerApp { name, is_removed, volumes } = former;
    let mut advice = format!(
        "if {app} is a new name for {name}, it would start with empty data: to keep the data, \
         deploy with `--app {name}`"
    );

    // The project directory has no name that a Compose file could keep.
    let entry = |volume: &FormerVolume| {
        Some(format!("{}: {{name: {}}}", volume.key.as_ref()?, volume.name))
    };
    if let Some(entries) = volumes.iter().map(entry).collect::<Option<Vec<String>>>() {
        let removal = if *is_removed {
            String::new()
        } else {
            format!("run `raptor service rm {name}` and ")
        };
        advice = format!("{advice}, or {removal}write `volumes: {{{}}}`", entries.join(", "));
    }
    advice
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
