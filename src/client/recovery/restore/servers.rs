//! Decides what each of the user's own servers becomes in a restored cluster.

use raptor_machines::config::Config;
use raptor_model::service::{Placement, Runtime};
use raptor_model::{
    ClusterRecords, Labels, MachineRecord, MemberAttributes, Name, NodeId, Purpose, SshDestination,
};
use raptor_planner::machines::spawn::SlaveTarget;

/// The module that installs Docker. Like every module, it is also a server type.
const DOCKER_MODULE: &str = "docker";

/// A full member of the old cluster, and what the apps need of its successor.
struct OldMember {
    record: MachineRecord,
    /// Whether a service can run only on members with certain names, which include this one.
    is_name_needed: bool,
    /// Whether a service can run only on members with certain labels, which this one has.
    are_labels_needed: bool,
}

impl OldMember {
    fn new(node: NodeId, record: MachineRecord, placements: &[&Placement]) -> Self {
        let attributes = MemberAttributes {
            id: node,
            name: record.name.clone(),
            role: record.role,
            labels: record.labels.clone(),
        };
        let is_needed = |without: MemberAttributes| {
            placements.iter().any(|rule| rule.allows(&attributes, "") && !rule.allows(&without, ""))
        };

        let other_name = Name::from_hostname(&node.short());
        Self {
            is_name_needed: is_needed(MemberAttributes { name: other_name, ..attributes.clone() }),
            are_labels_needed: is_needed(MemberAttributes {
                labels: Labels::new(),
                ..attributes.clone()
            }),
            record,
        }
    }
}

/// Returns how to add each of `hosts` to a cluster that is restored from `document`.
///
/// Each server succeeds an old member, and gets its server type. It also gets the name or the labels
/// of that member if a Compose file selects members by them.
pub(super) fn plan_servers(
    document: &ClusterRecords,
    config: &Config,
    hosts: &[SshDestination],
) -> Vec<SlaveTarget> {
    let apps = document.deployed_apps();
    let services = || {
        let specs = apps.values().flat_map(|record| record.active_specs());
        specs.flat_map(|spec| spec.services.values())
    };
    let placements: Vec<&Placement> = services().map(|service| &service.placement).collect();
    let needs_docker = services().any(|service| service.runtime != Runtime::Process);

    let records = document.machines().into_values();
    let mut old: Vec<OldMember> = records
        .filter(|record| record.role.may(Purpose::KeepSnapshots))
        .filter_map(|record| Some(OldMember::new(record.node?, record, &placements)))
        .collect();
    old.sort_by_key(|member| {
        (!member.is_name_needed && !member.are_labels_needed, member.record.name.clone())
    });
    let usual_type = old.first().map(|member| member.record.server_type.clone());

    // A server that is called like an old member succeeds that member.
    let mut namesakes = Vec::new();
    for host in hosts {
        let index = old.iter().position(|member| member.record.name.as_str() == host.host);
        namesakes.push(index.map(|index| old.remove(index)));
    }

    let mut others = old.into_iter();
    let mut targets = Vec::new();
    for (host, namesake) in hosts.iter().zip(namesakes) {
        let member = namesake.or_else(|| others.next());
        let server_type = member.as_ref().map(|member| member.record.server_type.clone());
        let named = member.as_ref().filter(|member| member.is_name_needed);
        let labelled = member.as_ref().filter(|member| member.are_labels_needed);
        targets.push(SlaveTarget {
            destination: host.clone(),
            via: None,
            server_type: usable_server_type(
                server_type.or(usual_type.clone()),
                config,
                needs_docker,
            ),
            name: named.map(|member| member.record.name.clone()),
            labels: labelled.map_or_default(|member| member.record.labels.clone()),
            role: None,
        });
    }
    targets
}

/// Returns the server type for a new server, or `None` for the default. The old machines may have
/// had Docker before raptor came, but a new server may be empty.
fn usable_server_type(
    wanted: Option<String>,
    config: &Config,
    needs_docker: bool,
) -> Option<String> {
    let known = wanted.filter(|name| config.server_types.contains_key(name));
    let definition = config.server_types.get(known.as_ref().unwrap_or(&config.default_server_type));
    let has_docker =
        definition.is_some_and(|found| found.modules.iter().any(|name| name == DOCKER_MODULE));
    if needs_docker && !has_docker { Some(DOCKER_MODULE.to_owned()) } else { known }
}

/// Describes one result of [`plan_servers`], for the plan of the restore.
pub(super) fn describe_server(target: &SlaveTarget) -> String {
    let mut details = Vec::new();
    details.extend(target.name.iter().map(|name| format!("the name {name}")));
    details.extend(target.labels.iter().map(|(key, value)| format!("the label {key}={value}")));
    details.extend(target.server_type.iter().map(|name| format!("the server type {name}")));

    if details.is_empty() {
        return format!("add {}", target.destination);
    }
    format!("add {} with {}", target.destination, details.join(", "))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{RequestId, Timestamp};
    use serde_json::{Value, json};

    use super::*;

    /// Plans `hosts` for a cluster of `a`, `b` and `nas`, whose container has this `placement`.
    fn plan(placement: &Value, hosts: &[&str]) -> Vec<String> {
        let mut machines = json!({});
        for (number, name) in [(1, "a"), (2, "b"), (3, "nas")] {
            machines[RequestId::from_bytes([number; 10]).to_string()] = json!({
                "name": name, "compute_type": "slave", "server_type": "gone",
                "created_at": Timestamp::default(), "node": key(number.into()).node_id(),
                "labels": {"disk": name},
            });
        }
        let spec = json!({"name": "shop", "services": {"web": {"placement": placement}}});
        let app = json!({"desired": "a", "revisions": {"a": spec.to_string()}});
        let document = json!({"machines": machines, "apps": {"shop": app}}).into();

        let hosts: Vec<SshDestination> = hosts.iter().map(|host| host.parse().unwrap()).collect();
        plan_servers(&document, &Config::default(), &hosts).iter().map(describe_server).collect()
    }

    #[test]
    fn server_gets_an_old_name_only_if_a_service_needs_it() {
        assert_eq!(plan(&json!({}), &["x"]), ["add x with the server type docker"]);

        let on_nas = json!({"members": ["nas"]});
        assert_eq!(plan(&on_nas, &["x"]), ["add x with the name nas, the server type docker"]);
        assert_eq!(
            plan(&on_nas, &["x", "nas"]),
            [
                "add x with the server type docker",
                "add nas with the name nas, the server type docker"
            ]
        );
    }

    #[test]
    fn server_gets_the_labels_that_a_service_needs() {
        let constraint = json!({"subject": {"label": "disk"}, "value": "b", "negated": false});
        let lines = plan(&json!({"constraints": [constraint]}), &["x", "y"]);
        assert_eq!(lines[0], "add x with the label disk=b, the server type docker");
        assert_eq!(lines[1], "add y with the server type docker");
    }
}
