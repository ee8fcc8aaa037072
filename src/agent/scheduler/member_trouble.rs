//! Describes the problems of members that affect an app, such as a failed Docker engine, a full
//! disk or a broken gateway.

use std::collections::BTreeSet;

use raptor_model::exposure::Scope;
use raptor_model::service::{PublishedPort, Runtime};
use raptor_model::{AppName, AppRecord, AppSpec, Name, NodeId, Problem, ServiceName};
use raptor_planner::problems::apps::AppCondition;
use raptor_planner::problems::members::MemberCondition;
use raptor_planner::services::member_report::{MemberReport, MemberTask};
use raptor_planner::services::status::{AppReport, TaskStateSummary};
use raptor_planner::services::{ServicePlan, Step};

use crate::scheduler::app_status::{KnownReport, KnownReports};
use crate::scheduler::jobs;
use crate::scheduler::membership::Membership;

/// Returns a copy of `report` in which task problems that the member causes mention the member's
/// `name`. The tasks themselves do not know where they run.
pub(super) fn with_member_name(report: &MemberReport, name: &Name) -> MemberReport {
    let mut named = report.clone();
    for MemberTask { report: task, .. } in &mut named.tasks {
        let is_waiting = task.is_container && task.state == TaskStateSummary::Starting;
        if task.state == TaskStateSummary::Unknown
            || (is_waiting && report.docker_problem.is_some())
        {
            task.problem = format!("Docker is not responding on {name}");
        } else if task.is_disk_full {
            task.problem = format!("the disk of {name} is full: {}", task.problem);
        }
    }
    named
}

/// Fills in `unreachable_nodes` for each service in `report`: the members on which the service was
/// last seen, and from which the coordinator has no report now.
pub(super) fn note_unreachable_members(
    report: &mut AppReport,
    record: &AppRecord,
    seen: &Membership,
    reports: &KnownReports,
) {
    for service in &mut report.services {
        let last_seen_on: Vec<NodeId> = if service.job.is_some() {
            // A run that has finished does not need its member.
            let runs = jobs::last_runs_of(record, &service.service);
            runs.filter(|run| run.state.is_active()).map(|run| run.node).collect()
        } else {
            record.observed.nodes.get(&service.service).into_iter().flatten().copied().collect()
        };
        service.unreachable_nodes = last_seen_on
            .iter()
            .filter(|node| !reports.contains_key(node))
            .filter_map(|node| Some(seen.members.get(node)?.name.clone()))
            .collect();

        if service.desired_replicas() == Some(0)
            && service.note.is_empty()
            && !service.unreachable_nodes.is_empty()
        {
            let names: Vec<&str> = service.unreachable_nodes.iter().map(Name::as_str).collect();
            service.note = format!("may still run on {} (unreachable)", names.join(", "));
        }
    }
}

pub(super) fn gateway_problem(member: &KnownReport) -> Option<Problem> {
    let cause = member.report.gateway_problem.as_ref()?;
    Some(MemberCondition::GatewayFails { cause }.on(&member.name))
}

/// Returns a problem if `member` has process tasks of `app`, but cannot read their state.
pub(super) fn process_runtime_problem(app: &AppName, member: &KnownReport) -> Option<Problem> {
    let mut tasks = member.report.tasks.iter().map(|task| &task.report);
    let has_processes = tasks.any(|task| task.id.app() == app && !task.is_container);
    if !has_processes {
        return None;
    }

    let failure = member.report.process_problem.as_ref()?;
    Some(AppCondition::ProcessesUnreadable { member: &member.name, failure }.of(app))
}

/// Warns of members that could take over containers of `app` if their Docker engine worked. Without
/// this, a failed engine would go unnoticed until the member is needed.
pub(super) fn engine_warnings(
    app: &AppSpec,
    seen: &Membership,
    reports: &KnownReports,
) -> Vec<Problem> {
    if app.services.values().all(|service| service.runtime == Runtime::Process) {
        return Vec::new();
    }
    let warning = |(node, known): (&NodeId, &KnownReport)| {
        let member = seen.members.get(node)?;
        let problem = known.report.docker_problem.as_ref()?;
        let is_relied_on = member.had_engine && !member.is_drained && !member.rejects_tasks;
        is_relied_on.then(|| MemberCondition::EngineFails(problem).on(&known.name).into_warning())
    };
    reports.iter().filter_map(warning).collect()
}

/// Returns a warning if the firewall of `member` blocks published ports of `app`.
pub(super) fn firewall_warning(app: &AppSpec, member: &KnownReport) -> Option<Problem> {
    let blocked = member.report.blocked_ports.iter();
    let mut own: Vec<_> =
        blocked.filter(|blocked| blocked.service.split('/').next() == Some(&app.name)).collect();
    // Each warning has one cause, so the ports of other causes appear once this one is fixed.
    let unclear_rule = own.first()?.unclear_rule.clone();
    own.retain(|blocked| blocked.unclear_rule == unclear_rule);
    let ports: BTreeSet<_> =
        own.iter().map(|blocked| format!("{}/{}", blocked.port, blocked.protocol)).collect();
    let condition = AppCondition::PortsBlocked {
        member: &member.name,
        ports: &ports,
        unclear_rule: unclear_rule.as_deref(),
    };
    Some(condition.of(&app.name))
}

/// Warns of members that lack the runtime plug-in of a service, although they run it or are its
/// standby.
pub(super) fn plugin_warnings(
    app: &AppSpec,
    record: &AppRecord,
    members: &KnownReports,
) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for (name, service) in &app.services {
        let Some(plugin) = &service.plugin else { continue };
        let Some(hosts) = record.observed.nodes.get(name) else { continue };

        for (node, member) in
            members.iter().filter(|(_, member)| !member.report.plugins.contains(plugin))
        {
            let is_standby = hosts
                .iter()
                .filter_map(|host| record.ownership.standbys.get(host))
                .any(|standbys| standbys.contains(node));
            let is_host = hosts.contains(node);
            if is_host || (is_standby && service.has_local_data()) {
                let condition = AppCondition::PluginMissing {
                    service: name,
                    member: &member.name,
                    plugin: plugin.as_str(),
                    is_standby: !is_host,
                };
                warnings.push(condition.of(&app.name));
            }
        }
    }
    warnings
}

/// Warns of each security measure that `member` could not set up. Its services work without them.
pub(super) fn security_warnings(member: &KnownReport) -> Vec<Problem> {
    let KnownReport { name, report, .. } = member;
    let mut warnings = Vec::new();
    if report.is_gateway_root {
        warnings.push(MemberCondition::GatewayIsRoot.on(name));
    }
    if let Some(cause) = &report.metadata_problem {
        warnings.push(MemberCondition::MetadataReachable { cause }.on(name));
    }
    warnings
}

/// Warns of the features that the tasks of `app` lack on a member whose agent is not root. A
/// `local` member is exempt, because it has no outside clients and all tasks run on its host.
pub(super) fn privilege_warnings(app: &AppSpec, member: &KnownReport) -> Vec<Problem> {
    let KnownReport { name, report, .. } = member;
    if !report.is_unprivileged || report.network.is_local {
        return Vec::new();
    }

    let runs = |service: &ServiceName| {
        report
            .tasks
            .iter()
            .any(|task| task.report.id.app() == &app.name && task.report.id.service() == service)
    };
    let hides_client = |port: &PublishedPort| {
        let is_loopback = port.host_ip.is_some_and(|ip| ip.is_loopback())
            || port.limits.scope == Some(Scope::Loopback);
        port.http.is_none() && !port.proxy_protocol && !is_loopback
    };

    let mut warnings = Vec::new();
    for (service, spec) in app.services.iter().filter(|(service, _)| runs(service)) {
        let is_container = spec.runtime != Runtime::Process;
        if spec.ports.iter().any(hides_client) {
            warnings.push(
                AppCondition::ClientAddressHidden { service, member: name, is_container }
                    .of(&app.name),
            );
        }
        if is_container && app.services.len() > 1 {
            warnings.push(AppCondition::NamesOnlyLocal { service, member: name }.of(&app.name));
        }
    }
    warnings
}

/// Adds a note to each service that should start on a member whose disk is full. Such a member
/// cannot store the revision and ignores the order, so it has no task that could report the
/// problem.
pub(super) fn add_full_disk_notes(report: &mut AppReport, plan: &ServicePlan, seen: &Membership) {
    for step in &plan.steps {
        if let Step::Start { service, node, .. } = step
            && let Some(member) = seen.members.get(node).filter(|member| member.is_disk_full)
            && let Some(waiting) =
                report.services.iter_mut().find(|waiting| waiting.service == *service)
        {
            waiting.note = format!("the disk of {} is full", member.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn protection_that_a_member_lacks_is_a_warning() {
        let warnings = |report| {
            let name = "vps".parse().unwrap();
            let report = from_value(report).unwrap();
            let found = security_warnings(&KnownReport {
                may_be_ahead: false,
                name,
                report,
                age: std::time::Duration::ZERO,
            });
            found
                .into_iter()
                .filter(Problem::is_warning)
                .map(|problem| problem.message)
                .collect::<Vec<_>>()
        };
        assert!(warnings(json!({})).is_empty());
        assert_eq!(
            warnings(json!({"is_gateway_root": true, "metadata_problem": "not supported"})),
            [
                "the gateway of vps handles internet traffic as root: it cannot change its user",
                "containers on vps are not blocked from reaching a cloud's metadata service: not supported"
            ]
        );
    }

    #[test]
    fn member_without_root_is_named_for_what_its_tasks_lack() {
        let warnings = |port, is_unprivileged: bool| {
            let db = json!({"ports": [port]});
            let app =
                from_value(json!({"name": "shop", "services": {"db": db, "web": {}}})).unwrap();
            let task = json!({
                "id": "shop.db.1.1", "state": "ready", "is_container": true, "revision": "a", "restarts": 0,
                "problem": "", "fingerprint": "1", "condition": "Starting", "traffic": "Open", "failures": 0,
            });
            let report =
                from_value(json!({"is_unprivileged": is_unprivileged, "tasks": [task]})).unwrap();
            let member = KnownReport {
                may_be_ahead: false,
                name: "pi".parse().unwrap(),
                report,
                age: std::time::Duration::ZERO,
            };
            privilege_warnings(&app, &member)
                .into_iter()
                .map(|problem| problem.message)
                .collect::<Vec<_>>()
        };
        let hidden = "shop/db on pi sees every client at a private address, which its access rules may trust";
        let alone = "shop/db on pi can only resolve the names of containers on its own machine";
        assert_eq!(warnings(json!({"target": 5432}), true), [hidden, alone]);
        assert_eq!(warnings(json!({"target": 5432, "host_ip": "127.0.0.1"}), true), [alone]);
        assert!(warnings(json!({"target": 5432}), false).is_empty());
    }
}
