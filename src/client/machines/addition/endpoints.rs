//! Finds the current addresses of machines that are added again, and stores those of new members.

use std::net::IpAddr;
use std::path::Path;

use raptor_machines::executor::{BatchReport, batch};
use raptor_model::{Genesis, MachineAccess, Member, NodeId, Purpose, SshDestination, Status};
use raptor_planner::machines::ClusterState;
use raptor_planner::machines::spawn::{SlaveTarget, machine_at_address};

use crate::connect::agent::Connection;
use crate::connect::contexts::{Contexts, read_contexts};
use crate::connect::endpoint::{Endpoint, SshEndpoint};
use crate::connect::{agent, endpoint_cache};
use crate::error::CommandError;
use crate::machines::cluster_snapshot;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::session::Session;

/// Returns the cluster state of `known`, corrected for any address in `targets` that now belongs to
/// a different member.
pub(super) async fn with_current_addresses(
    session: &Session,
    known: &ClusterSnapshot,
    targets: &[SlaveTarget],
    identity_file: Option<&Path>,
) -> ClusterState {
    let mut world = known.state.clone();
    let Some(connection) = &known.connection else { return world };
    let Ok(members) = connection.client.members().await else { return world };

    for target in targets {
        let place = &target.destination;
        let previous_machine = machine_at_address(&world, place, target.via.as_ref());
        let before = previous_machine.and_then(|(_, record)| record.node);
        let is_unsure = match (previous_machine, place.host.parse()) {
            (None, _) => is_member_address(&members, &addresses(place).await),
            (_, Ok(address)) => {
                before.is_some_and(|before| may_have_moved(&members, before, address))
            }
            _ => false,
        };
        // A worker could say that it is another member, and be repaired as that.
        if !is_unsure
            || previous_machine.is_some_and(|(_, record)| !record.role.may(Purpose::DescribeHost))
        {
            continue;
        }
        let endpoint = Endpoint::Ssh(SshEndpoint {
            destination: place.clone(),
            via: target.via.clone(),
            identity_file: identity_file.map(Path::to_owned),
        });
        // If no member responds there, adding the machine reports the reason.
        let there = match agent::open_at(session, &endpoint, &known.cluster).await {
            Ok(there) if Some(there.status.node) != before => there.status,
            _ => continue,
        };
        if let Some((request_id, record)) = previous_machine {
            let now = &there.name;
            let before = &record.name;
            session.note(&format!("{place} now belongs to {now}, not to {before}"));
            if let Some(record) = world.machines.get_mut(&request_id) {
                record.access = None;
            }
        }
        set_ssh_destination(&mut world, there.node, target);
    }
    world
}

/// Resolves the host of `place` to IP addresses. Returns none if the name exists only in the user's
/// `ssh_config`.
async fn addresses(place: &SshDestination) -> Vec<IpAddr> {
    let found = tokio::net::lookup_host((place.host.as_str(), 0)).await;
    found.map_or_else(
        |_| Vec::new(),
        |found| found.map(|address| address.ip().to_canonical()).collect(),
    )
}

/// Returns whether any member reports one of `addresses` as its own.
fn is_member_address(members: &[Member], addresses: &[IpAddr]) -> bool {
    let mut endpoints = members.iter().flat_map(|member| &member.endpoints);
    endpoints.any(|endpoint| addresses.contains(&endpoint.ip().to_canonical()))
}

/// Returns whether `address` may no longer belong to `node`: the node reports only other addresses,
/// or another member reports this one.
fn may_have_moved(members: &[Member], node: NodeId, address: IpAddr) -> bool {
    let has_address = |member: &Member| {
        member.endpoints.iter().any(|endpoint| endpoint.ip().to_canonical() == address)
    };
    members.iter().any(|member| {
        if member.id == node {
            member.status == Status::Alive && !member.endpoints.is_empty() && !has_address(member)
        } else {
            has_address(member)
        }
    })
}

fn set_ssh_destination(world: &mut ClusterState, node: NodeId, target: &SlaveTarget) {
    let record = world.machines.values_mut().find(|record| record.node == Some(node));
    if let Some(MachineAccess::Ssh { destination, via, .. }) =
        record.and_then(|record| record.access.as_mut())
    {
        destination.clone_from(&target.destination);
        via.clone_from(&target.via);
    }
}

/// Saves the endpoints and SSH host keys of the new members, so that later commands can connect to
/// them. Workers are left out, because commands must not connect to a worker.
pub(super) fn save_endpoints(
    session: &Session,
    built: &BatchReport,
    connected: Option<&Connection>,
) {
    let Some(genesis) = &built.genesis else { return };
    let connected = connected.map(|connection| &connection.endpoint);
    let accesses = built
        .outcomes
        .iter()
        .filter(|outcome| outcome.node.is_some() && outcome.role.may(Purpose::ServeOperator));
    let accesses = accesses.filter_map(|outcome| outcome.access.as_ref());
    endpoint_cache::store_member_host_keys(session, genesis.cluster_id(), accesses, true);
    let kept = read_contexts(session).and_then(|mut contexts| {
        remember_endpoints(&mut contexts, genesis, &built.outcomes, connected);
        contexts.forget_deleted_sockets();
        contexts.save_cluster(&session.home, &genesis.name).map_err(CommandError::from)
    });
    if let Err(error) = kept {
        session.note(&error.render(false));
    }
}

/// Adds the endpoints of the new full members to `contexts`. The `connected` endpoint comes first,
/// then the founder, because these know all the other members, which may not know each other yet.
fn remember_endpoints(
    contexts: &mut Contexts,
    genesis: &Genesis,
    outcomes: &[batch::job::MachineOutcome],
    connected: Option<&Endpoint>,
) {
    let founder = outcomes.iter().find(|outcome| outcome.node == Some(genesis.founder));
    let founder = founder.and_then(cluster_snapshot::joined_machine_endpoint);
    let full = outcomes.iter().filter(|outcome| outcome.role.may(Purpose::ServeOperator));
    let endpoints: Vec<_> = full.filter_map(cluster_snapshot::joined_machine_endpoint).collect();
    for endpoint in endpoints.iter().rev().chain(&founder).chain(connected) {
        contexts.remember_as_preferred(&genesis.name, Some(genesis), endpoint);
    }
    if let Some(context) = contexts.contexts.get_mut(&genesis.name) {
        context.has_workers |=
            outcomes.iter().any(|outcome| !outcome.role.may(Purpose::ServeOperator));
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{Name, Role};

    use super::*;

    #[test]
    fn founding_member_is_contacted_before_the_other_new_members() {
        let name: Name = "lab".parse().unwrap();
        let genesis = Genesis { founder: key(2).node_id(), nonce: 1, name: name.clone() };
        let outcome = |number| batch::job::MachineOutcome {
            machine: format!("local-{number}"),
            request_id: None,
            is_adopted: false,
            node: Some(key(number).node_id()),
            role: Role::Full,
            access: Some(MachineAccess::Local { home: format!("/{number}").into() }),
            summary: "joined".to_owned(),
            notes: Vec::new(),
            failure: None,
        };
        let outcomes: Vec<_> = (1..4).map(outcome).collect();
        let learnt = |asked: Option<&Endpoint>| {
            let mut contexts = Contexts::default();
            remember_endpoints(&mut contexts, &genesis, &outcomes, asked);
            contexts.contexts[&name].connections.clone()
        };
        let endpoint = |number: u8| Endpoint::Unix(format!("/{number}/agent/agent.sock").into());
        assert_eq!(learnt(None), [endpoint(2), endpoint(1), endpoint(3)]);
        assert_eq!(
            learnt(Some(&endpoint(9))),
            [endpoint(9), endpoint(2), endpoint(1), endpoint(3)]
        );
    }
}
