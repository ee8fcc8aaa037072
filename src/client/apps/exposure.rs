//! Determines where the ports of a revision will be open. The rules are in [`plan_exposure`].

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::MemberNetwork;
use raptor_model::service::PublishedPort;
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId};
use raptor_planner::services::Step;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::exposure::{
    DuplicatePort, ExposurePlan, find_duplicate_port, find_port_conflict, plan_exposure,
};
use raptor_planner::services::survey::{
    DataPlan, FormerApp, FormerVolume, volumes_under_former_name,
};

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
    let old = record.and_then(|record| record.spec(record.last_good.as_ref()?));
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

/// Rejects `spec` if it publishes a port twice, or a port or route that another app already uses.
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
    let (message, other) =
        if let Some((service, port, other)) = find_port_conflict(old, spec, &running) {
            (format!("{service}: port {port} is already used by {other}"), other)
        } else if let Some(TakenRoute { service, address, other }) =
            find_taken_route(old, spec, &running)
        {
            (format!("{service}: {address} is already routed to {other}"), other)
        } else {
            return Ok(());
        };

    let mut error = CommandError::user(message);
    if old.is_none()
        && let Some((name, _)) = other.split_once('/')
        && let Some(record) = apps.get(name)
    {
        let volumes = volumes_under_former_name(spec, name, record);
        if !volumes.is_empty() {
            let former = FormerApp { name: name.to_owned(), is_removed: false, volumes };
            error = error.with_detail(renaming_advice(&spec.name, &former));
        }
    }
    Err(error.with_hint("publish another port, or remove this port from the other app first"))
}

/// Tells the user how the `app` can keep the data that it had under its `former` name.
pub(super) fn renaming_advice(app: &str, former: &FormerApp) -> String {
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

/// An HTTP route that another app already has.
#[derive(Debug, PartialEq, Eq)]
struct TakenRoute {
    service: String,
    /// The host name and path, such as `shop.example.org/api`.
    address: String,
    /// The service that has the route, as `APP/SERVICE`.
    other: String,
}

/// Finds a route that `spec` adds to those of the `old` revision, and that another of the `apps`
/// has. The gateway would ignore such a route, but only after the tasks have started.
fn find_taken_route(
    old: Option<&AppSpec>,
    spec: &AppSpec,
    apps: &[&AppSpec],
) -> Option<TakenRoute> {
    let find_in = |app: &AppSpec, port: &PublishedPort| {
        let mut services = app.services.iter();
        let found =
            services.find(|(_, service)| service.ports.iter().any(|own| is_same_route(own, port)));
        found.map(|(name, _)| format!("{}/{name}", app.name))
    };

    for (name, service) in &spec.services {
        for port in &service.ports {
            let Some(route) = &port.http else { continue };
            // Two concurrent deploys may both have got the route. Each app can still be updated.
            if old.is_some_and(|old| find_in(old, port).is_some()) {
                continue;
            }

            let mut others = apps.iter().filter(|app| app.name != spec.name);
            if let Some(other) = others.find_map(|app| find_in(app, port)) {
                let host = if route.host.is_empty() { "*" } else { &route.host };
                let address = format!("{host}{}", route.path);
                return Some(TakenRoute { service: name.clone(), address, other });
            }
        }
    }
    None
}

/// Returns whether two routes certainly compete for the same requests on some member.
fn is_same_route(one: &PublishedPort, other: &PublishedPort) -> bool {
    let (Some(route), Some(other_route)) = (&one.http, &other.http) else { return false };
    let members = &one.limits.members;
    let other_members = &other.limits.members;
    let shares_member = members.is_empty()
        || other_members.is_empty()
        || members.iter().any(|member| other_members.contains(member));

    shares_member
        && !one.limits.is_host_mode
        && !other.limits.is_host_mode
        && (one.published, one.host_ip) == (other.published, other.host_ip)
        && one.limits.scope == other.limits.scope
        && (&route.host, &route.path, route.https)
            == (&other_route.host, &other_route.path, other_route.https)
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
