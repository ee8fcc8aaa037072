//! Members at other addresses than recorded: a router may give the address of one member to another, and a
//! member has several. `slave ADDRESS` then means the member that answers there.

use std::net::IpAddr;

use raptor_model::{MachineAccess, Member, NodeId, SshDestination, Status};
use raptor_planner::machines::slave::taken_over_at;

use crate::cli::connect::{Endpoint, SshEndpoint, agent};
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;
use crate::cli::operations::plan_execution::{SlaveRequest, SlaveTarget};

/// Corrects the addresses in `known` that `request` names and that belong to other members now.
pub(super) async fn settle(
    globals: &GlobalOptions,
    known: &mut ClusterSnapshot,
    request: &SlaveRequest,
) {
    let Some(connection) = &known.connection else { return };
    let Ok(members) = connection.client.members().await else { return };
    for target in &request.targets {
        let place = &target.destination;
        let taken_over = taken_over_at(&known.world, place, target.via.as_ref());
        let before = taken_over.and_then(|(_, record)| record.node);
        let is_unsure = match (taken_over, place.host.parse()) {
            (None, _) => is_members(&members, &addresses(place).await),
            (_, Ok(address)) => before.is_some_and(|it| may_have_moved(&members, it, address)),
            _ => false,
        };
        if !is_unsure {
            continue;
        }
        let way = Endpoint::Ssh(SshEndpoint {
            destination: place.clone(),
            via: target.via.clone(),
            identity_file: request.identity_file.clone(),
        });
        // If no member answers, adding the machine reports why.
        let there = match agent::open_at(globals, &way, &known.cluster).await {
            Ok(there) if Some(there.status.node) != before => there.status,
            _ => continue,
        };
        if let Some((request_id, record)) = taken_over {
            let (now, before) = (&there.name, &record.name);
            globals.note(&format!("{place} now belongs to {now}, not to {before}"));
            if let Some(record) = known.world.machines.get_mut(&request_id) {
                record.access = None;
            }
        }
        move_to(known, there.node, target);
    }
}

/// The addresses of a host; none if its name only exists in the user's `ssh_config`.
async fn addresses(place: &SshDestination) -> Vec<IpAddr> {
    let found = tokio::net::lookup_host((place.host.as_str(), 0)).await;
    found.map_or_else(|_| Vec::new(), |found| found.map(|it| it.ip().to_canonical()).collect())
}

/// Whether a member reports one of these addresses.
fn is_members(members: &[Member], addresses: &[IpAddr]) -> bool {
    let mut endpoints = members.iter().flat_map(|member| &member.endpoints);
    endpoints.any(|endpoint| addresses.contains(&endpoint.ip().to_canonical()))
}

/// Whether `node` reports other addresses than `address`, or another member reports this one.
fn may_have_moved(members: &[Member], node: NodeId, address: IpAddr) -> bool {
    let has = |member: &Member| {
        member.endpoints.iter().any(|endpoint| endpoint.ip().to_canonical() == address)
    };
    members.iter().any(|member| {
        if member.id == node {
            member.status == Status::Alive && !member.endpoints.is_empty() && !has(member)
        } else {
            has(member)
        }
    })
}

fn move_to(known: &mut ClusterSnapshot, node: NodeId, target: &SlaveTarget) {
    let record = known.world.machines.values_mut().find(|record| record.node == Some(node));
    if let Some(MachineAccess::Ssh { destination, via, .. }) =
        record.and_then(|record| record.access.as_mut())
    {
        destination.clone_from(&target.destination);
        via.clone_from(&target.via);
    }
}
