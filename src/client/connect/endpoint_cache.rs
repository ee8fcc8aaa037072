//! Caches how to reach each member, and finds members that the cache lacks.
//!
//! The cache is refreshed when a command finds that the document has changed. If no cached endpoint answers,
//! the drivers are asked: a container may have another address after its engine restarts, and members create
//! machines by themselves.

use std::collections::BTreeSet;

use raptor_api::fields;
use raptor_machines::compute;
use raptor_machines::config::{Config, Home};
use raptor_machines::ssh::{KnownHosts, SshTarget};
use raptor_model::{ClusterId, Machine, MachineAccess, RequestId, Role};
use raptor_planner::machines::is_existing_host;
use raptor_store::document::{CONFIG, MACHINES, MEMBERS};
use raptor_sys::wait::announced;
use serde_json::Value;

use crate::configuration::{self, trust};
use crate::connect::agent::Connection;
use crate::connect::contexts::Context;
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::error::with_causes;
use crate::session::Session;

/// Maximum number of cached endpoints, besides those that have answered.
const ENDPOINTS_MAX: usize = 64;

/// The endpoint of a machine. `made` is the machine request, if a driver created the machine.
pub(crate) fn endpoint_for(access: &MachineAccess, made: Option<RequestId>) -> Endpoint {
    match access {
        MachineAccess::Local { home } => Endpoint::Unix(Home::new(home).socket_file()),
        MachineAccess::Ssh { destination, via, identity_file, host_keys } => match made {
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

/// Stores the SSH host keys of a machine that others created, under its machine request. The cluster or
/// the driver has known them since its creation.
fn store_host_keys(session: &Session, request_id: RequestId, access: &MachineAccess) {
    let MachineAccess::Ssh { host_keys, .. } = access else { return };
    if host_keys.is_empty() {
        return;
    }
    let kept = KnownHosts::new(session.known_hosts()).set(&request_id.to_string(), host_keys);
    if let Err(error) = kept {
        session.detail(&format!("cannot store the host keys of {request_id}: {error}"));
    }
}

/// The SSH host keys of a cluster's members. Machines may get each other's addresses: a machine with one
/// of these keys is a member, whatever its address is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHostKeys {
    /// The name under which they are stored.
    pub name: String,
    /// The keys, `TYPE BASE64`.
    pub keys: Vec<String>,
}

/// The host keys of the members of `context` that this home knows; none if it knows none.
pub(crate) fn member_keys(session: &Session, context: &Context) -> Option<MemberHostKeys> {
    let name = context.genesis.as_ref()?.cluster_id().to_string();
    let path = session.known_hosts();
    let known = KnownHosts::new(&path);
    let names =
        context.connections.iter().chain(&context.endpoints).filter_map(|place| match place {
            Endpoint::Unix(_) => None,
            Endpoint::Ssh(ssh) => {
                Some(SshTarget::new(ssh.destination.clone(), path.clone()).key_name())
            }
            Endpoint::Spawned { request_id, .. } => Some(request_id.to_string()),
        });
    let mut keys = known.keys(&name).unwrap_or_default();
    for key in names.flat_map(|name| known.keys(&name).unwrap_or_default()) {
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    (!keys.is_empty()).then_some(MemberHostKeys { name, keys })
}

/// Stores the host keys of members.
pub(crate) fn keep_keys<'a>(
    session: &Session,
    cluster: ClusterId,
    members: impl IntoIterator<Item = &'a MachineAccess>,
    adds: bool,
) {
    let known = KnownHosts::new(session.known_hosts());
    let name = cluster.to_string();
    let before = if adds { known.keys(&name).unwrap_or_default() } else { Vec::new() };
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

/// Asks the member that answered for the endpoints of the others, unless the document is the same as
/// last time. Returns whether anything changed. If the document cannot be read, the cache stays as it
/// is.
pub(crate) async fn remember_endpoints(
    session: &Session,
    context: &mut Context,
    connection: &Connection,
) -> bool {
    let updates = Some(connection.status.document_updates);
    if context.endpoints_revision == updates {
        return false;
    }
    let Ok(document) = connection.client.sections(&[CONFIG, MACHINES, MEMBERS]).await else {
        return false;
    };
    // Ids of machine requests are random, so the first machines are a random selection.
    let machines = trust::machine_records(session, &document);
    let (mut accesses, mut ways) = (Vec::new(), Vec::new());
    for (request_id, record) in &machines {
        let member = record.node.and_then(|node| document[MEMBERS].get(node.to_string()));
        let (Some(member), Some(access)) = (member, &record.access) else { continue };
        store_host_keys(session, *request_id, access);
        let way =
            endpoint_for(access, (!is_existing_host(&record.compute_type)).then_some(*request_id));
        // The member that is asked is believed everything, such as whom to encrypt a secret for.
        if is_worker(member) || member["stolen"] == true {
            context.connections.retain(|known| *known != way);
        } else {
            accesses.push(access);
            ways.push(way);
        }
    }
    keep_keys(session, connection.status.cluster_id, accesses, false);
    context.endpoints = ways.into_iter().take(ENDPOINTS_MAX).collect();
    let sections = [&document[MEMBERS], &document[CONFIG]["rules"]].map(Value::as_object);
    context.has_workers = sections.into_iter().flatten().any(|it| it.values().any(is_worker));
    let nodes = fields::members().keys(&document).into_iter();
    context.stolen =
        nodes.filter(|node| fields::member(*node).stolen().is_true(&document)).collect();
    context.endpoints_revision = updates;
    true
}

fn is_worker(record: &Value) -> bool {
    record["role"] == Role::Worker.to_string()
}

/// False if the machine may be a worker, which need not admit that it is one.
fn may_be_asked(context: &Context, machine: RequestId) -> bool {
    let is_it = |known: &Endpoint| match known {
        Endpoint::Spawned { request_id, .. } => *request_id == machine,
        _ => false,
    };
    !context.has_workers || context.endpoints.iter().any(is_it)
}

/// The endpoints of the cluster's machines, as the drivers list them, without those in `tried`.
pub(crate) async fn endpoints_from_drivers(
    session: &Session,
    context: Option<&Context>,
    tried: &[Endpoint],
) -> Vec<Endpoint> {
    let genesis = context.and_then(|context| context.genesis.as_ref());
    let loaded = configuration::loaded(session, None);
    let (Some(genesis), Ok(loaded)) = (genesis, loaded) else { return Vec::new() };
    let mut found = Vec::new();
    for compute_type in loaded.config.compute_types.keys() {
        let machines = list(session, &loaded.config, compute_type, genesis.cluster_id()).await;
        let is_asked = |machine: &Machine| {
            machine.running && context.is_some_and(|it| may_be_asked(it, machine.request_id))
        };
        for machine in machines.into_iter().filter(is_asked) {
            let Some(access) = &machine.access else { continue };
            let place = endpoint_for(access, Some(machine.request_id));
            if !tried.contains(&place) {
                // Keys that are stored already are newer than the first keys, which the driver knows.
                let known = KnownHosts::new(session.known_hosts());
                if known.keys(&machine.request_id.to_string()).is_ok_and(|keys| keys.is_empty()) {
                    store_host_keys(session, machine.request_id, access);
                }
                found.push(place);
            }
        }
    }
    found
}

async fn list(
    session: &Session,
    config: &Config,
    compute_type: &str,
    cluster: ClusterId,
) -> Vec<Machine> {
    let opened = configuration::open_driver(session, config, compute_type, compute::no_secrets());
    let Ok(driver) = opened else { return Vec::new() };
    let what = format!("{compute_type} to list its machines");
    announced(&what, driver.list(cluster)).await.unwrap_or_else(|error| {
        session.detail(&format!("{compute_type}: {}", with_causes(&error)));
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
        assert_eq!(member_keys(&session, &context), None);
        let known = KnownHosts::new(session.known_hosts());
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
        keep_keys(&session, cluster, [&access("ssh-ed25519 BBBB")], true);
        // The key of a host that is not a member, such as a jump host, is not included.
        let keys = member_keys(&session, &context).unwrap().keys;
        assert_eq!(keys, ["ssh-ed25519 BBBB", "ssh-ed25519 AAAA"]);
        keep_keys(&session, cluster, [&access("ssh-ed25519 CCCC")], false);
        let keys = member_keys(&session, &context).unwrap().keys;
        assert_eq!(
            keys,
            ["ssh-ed25519 CCCC", "ssh-ed25519 AAAA"],
            "an evicted machine is not a member"
        );
    }
}
