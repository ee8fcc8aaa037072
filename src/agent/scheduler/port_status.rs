//! Combines the members' reports of a service's published ports into its URLs and problems.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::OpenPorts;
use raptor_model::gateway::{
    HTTP_PORT, HTTPS_PORT, ListenerError, ListenerReport, NameTarget, UrlCheck,
};
use raptor_model::service::PublishedPort;
use raptor_model::{AppName, AppRecord, Name, ServiceName, ServiceSpec, TaskId};
use raptor_planner::services::exposure::{self, ExposureContext};
use raptor_planner::services::member_report::MemberReport;
use raptor_planner::services::status::{ForwardingFault, UnpublishedPort};

use crate::ingress::publish::{ListenerKey, public_url};
use crate::scheduler::app_status::KnownReports;

/// The state of a service's published ports on all members.
pub(super) struct PortStatus {
    /// The addresses at which the service is published, formatted for the user.
    pub(super) published: Vec<String>,
    /// Who can reach the published ports.
    pub(super) open: Vec<OpenPorts>,
    /// The reasons why some members do not publish a port.
    pub(super) unpublished: Vec<UnpublishedPort>,
    /// See [`ServiceReport::opening_on`].
    pub(super) opening_on: BTreeSet<Name>,
}

/// Collects the state of a service's published ports from the members' reports.
pub(super) fn port_status(
    record: &AppRecord,
    app: &AppName,
    service: &ServiceName,
    spec: &ServiceSpec,
    members: &KnownReports,
) -> PortStatus {
    let is_own = |id: &TaskId| id.app() == app && id.service() == service;
    let mut sites = Vec::new();
    for (node, member) in members {
        let mut site = ExposureContext::of(record, service, *node, &member.report.network);
        site.runs_service |= member.report.tasks.iter().any(|task| is_own(&task.report.id));
        sites.push((site, member));
    }

    let mut places = Vec::new();
    let mut open = Vec::new();
    let mut problems = BTreeMap::<&ListenerError, BTreeSet<Name>>::new();
    let mut unforwarded = BTreeMap::<ForwardedPort, Unforwarded>::new();
    let mut opening_on = BTreeSet::new();
    for port in &spec.ports {
        let listener = ListenerKey::Published { app, service, port }.to_string();
        let mut reports = Vec::new();
        for &(site, member) in &sites {
            let MemberReport { network, listeners, gateway_problem, .. } = &member.report;
            // A member reports a port of the last revision until it has heard of this one.
            if site.port_reach(port).is_none() {
                continue;
            }

            let report = listeners.iter().find(|report| report.name == listener);
            let is_expected = network.may_publish(spec, port) && gateway_problem.is_none();
            if report.map_or(is_expected, |report| report.is_check_pending) {
                opening_on.insert(member.name.clone());
            }
            reports.extend(report.map(|report| (site, member, report)));
        }

        let is_open = reports.iter().any(|(.., report)| report.address.is_some());
        let addresses = reports.iter().filter_map(|(.., report)| report.address);
        let numbers: BTreeSet<u16> = addresses.map(|address| address.port()).collect();
        let summary = PortSummary {
            has_several_numbers: numbers.len() > 1,
            is_url_in_doubt: reports.iter().any(|(.., report)| forwarding_fault(report).is_some()),
        };
        let is_uneven = summary.has_several_numbers
            || reports.iter().any(|(.., report)| report.error.is_some());
        for (site, member, report) in reports {
            let network = &member.report.network;
            // All members try an address, because it may move between them.
            let is_elsewhere = is_open && port.host_ip.is_some_and(|ip| !network.can_listen_on(ip));
            match &report.error {
                Some(ListenerError::Failed { .. }) if is_elsewhere => {}
                Some(error) => {
                    problems.entry(error).or_default().insert(member.name.clone());
                }
                None => {}
            }

            // After a conflict the socket is open, but leads to the other service.
            if report.error.is_some() {
                continue;
            }
            let Some(address) = report.address else { continue };
            open.push((site, port));
            if let Some(fault) = forwarding_fault(report)
                && let Some(route) = &port.http
            {
                let public = if route.https { HTTPS_PORT } else { HTTP_PORT };
                let forwarded = ForwardedPort { public, local: address.port(), fault };
                let affected = unforwarded.entry(forwarded).or_default();
                affected.members.insert(member.name.clone());
                affected.routes.insert(format!("{}{}", route.host, route.path));
            }

            let Some(shown) = shown_port(port, report, summary) else { continue };
            let place = public_url(&shown, address, network, is_uneven);
            if !places.contains(&place) {
                places.push(place);
            }
        }
    }

    let unpublished = |(cause, names): (&ListenerError, BTreeSet<Name>)| {
        let message = if names.len() == members.len() {
            cause.to_string()
        } else {
            format!("{cause} on {}", names.iter().map(Name::as_str).collect::<Vec<_>>().join(", "))
        };
        UnpublishedPort {
            message,
            cause: cause.clone(),
            members: names,
            awaits_old_task: false,
            forwarding: None,
        }
    };
    let mut unpublished: Vec<UnpublishedPort> = problems.into_iter().map(unpublished).collect();
    unpublished.extend(unforwarded.into_iter().map(|(port, affected)| affected.describe(&port)));
    let open = exposure::summarise_open_ports(open);
    PortStatus { published: places, open, unpublished, opening_on }
}

/// What the reports of all members say about one port.
#[derive(Clone, Copy)]
struct PortSummary {
    /// Whether the members' gateways listen on different ports.
    has_several_numbers: bool,
    /// Whether any member has a [`ForwardingFault`] for the usual URL.
    is_url_in_doubt: bool,
}

/// Returns `port` as it appears in the URL for the member that has sent `report`, or `None` if no URL
/// is known to work.
fn shown_port(
    port: &PublishedPort,
    report: &ListenerReport,
    summary: PortSummary,
) -> Option<PublishedPort> {
    if report.url_check == UrlCheck::Passed {
        return (!summary.is_url_in_doubt).then(|| port.clone());
    }

    // The gateway's own port needs no forwarding, but the name must lead to a host that has it.
    let is_own_port_reachable = match report.name_target {
        NameTarget::Member => true,
        NameTarget::OtherHost => false,
        NameTarget::Unknown => !summary.has_several_numbers && !report.is_check_pending,
    };
    if !is_own_port_reachable {
        return None;
    }
    Some(PublishedPort { published: Some(report.address?.port()), ..port.clone() })
}

fn forwarding_fault(report: &ListenerReport) -> Option<ForwardingFault> {
    match report.url_check {
        UrlCheck::Failed => Some(ForwardingFault::Failed),
        _ if report.is_behind_login => Some(ForwardingFault::BehindLogin),
        _ => None,
    }
}

/// A port that visitors use, and the port to which it must be forwarded to reach the gateway.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ForwardedPort {
    public: u16,
    local: u16,
    fault: ForwardingFault,
}

/// The members that do not forward a port, and the routes that have failed there.
#[derive(Default)]
struct Unforwarded {
    members: BTreeSet<Name>,
    routes: BTreeSet<String>,
}

impl Unforwarded {
    fn describe(self, port: &ForwardedPort) -> UnpublishedPort {
        let ForwardedPort { public, local, fault } = *port;
        let names = self.members.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
        let routes = Vec::from_iter(self.routes).join(", ");
        let message = match fault {
            ForwardingFault::Failed => format!(
                "on {names}, requests for {routes} are not forwarded correctly from port {public} \
                 to raptor's port {local}"
            ),
            ForwardingFault::BehindLogin => format!(
                "on {names}, port {public} asks for a login, so raptor cannot check that requests \
                 for {routes} are forwarded to its port {local}"
            ),
        };
        UnpublishedPort {
            message,
            cause: ListenerError::Taken { port: public, by: None },
            members: self.members,
            awaits_old_task: false,
            forwarding: Some(fault),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_the_port_that_is_known_to_work() {
        let port = PublishedPort { published: Some(80), ..PublishedPort::default() };
        let address = Some(([0, 0, 0, 0], 8080).into());
        let passed = ListenerReport { address, ..ListenerReport::default() };
        let failed = ListenerReport { url_check: UrlCheck::Failed, ..passed.clone() };
        let unchecked = ListenerReport { url_check: UrlCheck::Unchecked, ..passed.clone() };
        let behind_router = ListenerReport { name_target: NameTarget::OtherHost, ..failed.clone() };
        let no_record = ListenerReport { name_target: NameTarget::Unknown, ..unchecked.clone() };
        let pending = ListenerReport { is_check_pending: true, ..no_record.clone() };

        for (report, is_url_in_doubt, has_several_numbers, expected) in [
            (&passed, false, true, Some(80)),
            (&passed, true, true, None),
            (&failed, true, true, Some(8080)),
            (&unchecked, false, true, Some(8080)),
            (&behind_router, true, false, None),
            (&no_record, false, false, Some(8080)),
            (&no_record, false, true, None),
            (&pending, false, false, None),
        ] {
            let shown =
                shown_port(&port, report, PortSummary { has_several_numbers, is_url_in_doubt });
            assert_eq!(shown.and_then(|port| port.published), expected, "{report:?}");
        }
    }
}
