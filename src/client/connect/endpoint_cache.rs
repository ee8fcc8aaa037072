//! Caches how to reach each member, and finds members that the cache lacks.
//!
//! The cache is refreshed when a command finds that the document has changed. If no cached endpoint
//! is reachable, the drivers list their machines: a container may have another address after its
//! engine restarts, and members create machines by themselves.

use std::collections::BTreeSet;

use raptor_machines::compute;
use raptor_machines::config::{Config, Home};
use raptor_machines::ssh::{KnownHosts, SshTarget};
use raptor_model::sections::{CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION};
use raptor_model::{ClusterId, Machine, MachineAccess, Purpose, RequestId, Role};
use raptor_planner::fields;
use raptor_planner::machines::is_existing_host;
use raptor_sys::wait::announce_if_slow;
use serde::Deserialize as _;
use serde_json::Value;

use crate::configuration::{self, trust};
use crate::connect::agent::Connection;
use crate::connect::contexts::Context;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::error::format_distinct_causes;
use crate::session::Session;

/// The maximum number of cached endpoints, not counting those that commands have already used.
const MAX_ENDPOINTS: usize = 64;

/// Returns the endpoint of a machine. `spawn_request` is the id of the machine request, if a driver
/// created the machine.
pub(crate) fn endpoint_for(access: &MachineAccess, spawn_request: Option<RequestId>) -> Endpoint {
    match access {
        MachineAccess::Local { home } => Endpoint::Unix(Home::new(home).socket_file()),
        MachineAccess::Ssh { destination, via, identity_file, host_keys } => match spawn_request {
            Some(request_id) if !host_keys.is_empty() => {
                Endpoint::Spawned { request_id, destination: destination.clone() }
            }
            _ => Endpoint::Ssh(SshEndpoint {
                destination: destination.clone(),
                via: via.clone(),
                identity_file: identity_file.clone(),
            }),
        },
    }
}

/// Stores the SSH host keys of a machine that was not created from this host, under the id of its
/// machine request. The cluster or the driver has known these keys since the machine was created.
fn store_host_keys(session: &Session, request_id: RequestId, access: &MachineAccess) {
    let MachineAccess::Ssh { host_keys, .. } = access else { return };
    if host_keys.is_empty() {
        return;
    }
    let stored =
        KnownHosts::new(session.known_hosts_path()).set(&request_id.to_string(), host_keys);
    if let Err(error) = stored {
        session.detail(&format!("cannot store the host keys of {request_id}: {error}"));
    }
}

/// The SSH host keys of a cluster's members. Machines may get each other's addresses: a machine
/// with one of these keys is a member, whatever its address is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberHostKeys {
    /// The name under which the keys are stored in `known_hosts`, which is the cluster's id.
    pub name: String,
    /// The public keys, each in the form `TYPE BASE64`.
    pub keys: Vec<String>,
}

/// Returns the stored SSH host keys of the members of `context`, or `None` if no key is stored.
pub(crate) fn stored_member_host_keys(
    session: &Session,
    context: &Context,
) -> Option<MemberHostKeys> {
    let name = context.genesis.as_ref()?.cluster_id().to_string();
    let path = session.known_hosts_path();
    let known = KnownHosts::new(&path);
    let names =
        context.connections.iter().chain(&context.endpoints).filter_map(
            |endpoint| match endpoint {
                Endpoint::Unix(_) => None,
                Endpoint::Ssh(ssh) => {
                    Some(SshTarget::new(ssh.destination.clone(), path.clone()).known_hosts_name())
                }
                Endpoint::Spawned { request_id, .. } => Some(request_id.to_string()),
            },
        );

    let mut keys = known.keys(&name).unwrap_or_default();
    for key in names.flat_map(|name| known.keys(&name).unwrap_or_default()) {
        if !keys.contains(&key) {
            keys.push(key);
        }
    }

    if keys.is_empty() { None } else { Some(MemberHostKeys { name, keys }) }
}

/// Stores the SSH host keys of `members` under the cluster's id. The keys that were stored before
/// are kept if `append` is true, and are replaced otherwise.
pub(crate) fn store_member_host_keys<'a>(
    session: &Session,
    cluster: ClusterId,
    members: impl IntoIterator<Item = &'a MachineAccess>,
    append: bool,
) {
    let known = KnownHosts::new(session.known_hosts_path());
    let name = cluster.to_string();
    let before = if append { known.keys(&name).unwrap_or_default() } else { Vec::new() };
    let keys = members.into_iter().filter_map(|access| match access {
        MachineAccess::Ssh { host_keys, .. } => Some(host_keys),
        MachineAccess::Local { .. } => None,
    });
    let keys: BTreeSet<String> = keys.flatten().cloned().chain(before).collect();
    let keys: Vec<String> = keys.into_iter().collect();
    if let Err(error) = known.set(&name, &keys) {
        session.detail(&format!("cannot store the members' host keys: {error}"));
    }
}

/// Refreshes the endpoints in `context` from the document of the connected member, unless the
/// document is unchanged or cannot be read. Returns whether `context` was updated.
pub(crate) async fn remember_endpoints(
    session: &Session,
    context: &mut Context,
    connection: &Connection,
) -> bool {
    let updates = Some(connection.status.document_updates);
    if context.endpoints_revision == updates {
        return false;
    }
    let Ok(document) =
        connection.client.sections(&[CONFIG_SECTION, MACHINES_SECTION, MEMBERS_SECTION]).await
    else {
        return false;
    };

    // Ids of machine requests are random, so the first machines are a random selection.
    let machines = trust::trusted_machine_records(session, &document);
    let mut accesses = Vec::new();
    let mut endpoints = Vec::new();
    for (request_id, record) in &machines {
        let member = record.node.and_then(|node| fields::member(node).json(&document));
        let (Some(member), Some(access)) = (member, &record.access) else { continue };
        store_host_keys(session, *request_id, access);

        let spawn_request =
            if is_existing_host(&record.compute_type) { None } else { Some(*request_id) };
        let endpoint = endpoint_for(access, spawn_request);
        // Never connect to a worker or a stolen member. Commands believe everything that the
        // connected member says, such as whom to encrypt a secret for.
        if !may_serve_operator(member) || member["stolen"] == true {
            context.connections.retain(|known| *known != endpoint);
        } else {
            accesses.push(access);
            endpoints.push(endpoint);
        }
    }

    store_member_host_keys(session, connection.status.cluster_id, accesses, false);
    context.endpoints = endpoints.into_iter().take(MAX_ENDPOINTS).collect();
    let sections =
        [&document.raw()[MEMBERS_SECTION], &document.config()["rules"]].map(Value::as_object);
    context.has_workers =
        sections.into_iter().flatten().any(|section| !section.values().all(may_serve_operator));
    let nodes = fields::members().keys(&document).into_iter();
    context.stolen =
        nodes.filter(|node| fields::member(*node).stolen().is_true(&document)).collect();
    context.endpoints_revision = updates;
    true
}

/// Returns whether commands may connect to members with the role in the JSON record of a member or
/// a rule.
fn may_serve_operator(record: &Value) -> bool {
    Role::deserialize(&record["role"]).unwrap_or_default().may(Purpose::ServeOperator)
}

/// Returns whether `machine`, which a driver has listed, is known not to be a worker. Contacting it
/// to find out is unsafe, because a worker could lie about its role.
fn is_safe_to_contact(context: &Context, machine: RequestId) -> bool {
    let is_machine = |known: &Endpoint| match known {
        Endpoint::Spawned { request_id, .. } => *request_id == machine,
        _ => false,
    };
    !context.has_workers || context.endpoints.iter().any(is_machine)
}

/// Asks the drivers for the endpoints of the cluster's running machines, leaving out those in
/// `tried`.
pub(crate) async fn endpoints_from_drivers(
    session: &Session,
    context: Option<&Context>,
    tried: &[Endpoint],
) -> Vec<Endpoint> {
    let genesis = context.and_then(|context| context.genesis.as_ref());
    let loaded = configuration::load_trusted(session, None);
    let (Some(genesis), Ok(loaded)) = (genesis, loaded) else { return Vec::new() };

    let mut found = Vec::new();
    for compute_type in loaded.config.compute_types.keys() {
        let machines =
            list_machines(session, &loaded.config, compute_type, genesis.cluster_id()).await;
        let is_candidate = |machine: &Machine| {
            machine.running
                && context.is_some_and(|context| is_safe_to_contact(context, machine.request_id))
        };
        for machine in machines.into_iter().filter(is_candidate) {
            let Some(access) = &machine.access else { continue };
            let endpoint = endpoint_for(access, Some(machine.request_id));
            if !tried.contains(&endpoint) {
                // Keys that are stored already are newer than the first keys, which the driver
                // knows.
                let known = KnownHosts::new(session.known_hosts_path());
                if known.keys(&machine.request_id.to_string()).is_ok_and(|keys| keys.is_empty()) {
                    store_host_keys(session, machine.request_id, access);
                }
                found.push(endpoint);
            }
        }
    }
    found
}

/// Returns the cluster's machines of one compute type, or nothing if the driver fails.
async fn list_machines(
    session: &Session,
    config: &Config,
    compute_type: &str,
    cluster: ClusterId,
) -> Vec<Machine> {
    let opened = configuration::open_driver(session, config, compute_type, compute::no_secrets());
    let Ok(driver) = opened else { return Vec::new() };
    let what = format!("{compute_type} to list its machines");
    announce_if_slow(&what, driver.list(cluster)).await.unwrap_or_else(|error| {
        session.detail(&format!("{compute_type}: {}", format_distinct_causes(&error)));
        Vec::new()
    })
}

#[cfg(test)]
mod tests {
    use raptor_model::Genesis;
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn host_keys_of_members_are_accepted_at_any_address() {
        let home = tempfile::tempdir().unwrap();
        let text = home.path().display().to_string();
        let session = Session::new(&text);
        let name = "lab".parse().unwrap();
        let genesis = Genesis { founder: key(0).node_id(), nonce: 1, name };
        let mut context = Context { genesis: Some(genesis.clone()), ..Context::default() };
        assert_eq!(stored_member_host_keys(&session, &context), None);
        let known = KnownHosts::new(session.known_hosts_path());
        known.set("10.0.0.1", &["ssh-ed25519 AAAA".to_owned()]).unwrap();
        known.set("10.0.0.9", &["ssh-ed25519 EEEE".to_owned()]).unwrap();
        context.connections.push("root@10.0.0.1".parse().unwrap());
        let access = |key: &str| MachineAccess::Ssh {
            destination: "root@10.0.0.2".parse().unwrap(),
            via: None,
            identity_file: None,
            host_keys: vec![key.to_owned()],
        };
        let cluster = genesis.cluster_id();
        store_member_host_keys(&session, cluster, [&access("ssh-ed25519 BBBB")], true);
        // The key of a host that is not a member, such as a jump host, is not included.
        let keys = stored_member_host_keys(&session, &context).unwrap().keys;
        assert_eq!(keys, ["ssh-ed25519 BBBB", "ssh-ed25519 AAAA"]);
        store_member_host_keys(&session, cluster, [&access("ssh-ed25519 CCCC")], false);
        let keys = stored_member_host_keys(&session, &context).unwrap().keys;
        assert_eq!(
            keys,
            ["ssh-ed25519 CCCC", "ssh-ed25519 AAAA"],
            "an evicted machine is not a member"
        );
    }
}
