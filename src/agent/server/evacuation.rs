//! Protects data when members are removed.
//!
//! This module asks the members which volumes and snapshots they have, so that the planner can
//! decide what a removal would lose. An eviction that would lose data is rejected unless it is
//! forced.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use raptor_api::request::{Evict, EvictSelf, ListOwnVolumes};
use raptor_api::snapshots::{
    CopyHistory, GetDataRejection, GetEngineId, GetHosts, PlanEvacuation, PlanMoves, RejectData,
};
use raptor_api::{AgentError, VolumeReport};
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::{Member, Name, NodeId, Purpose, Status};
use raptor_planner::services::evacuation::{
    ClusterReachability, Departure, EvacuationPlan, SnapshotHolder, VolumeListing,
};
use raptor_sys::clock::wall_clock;
use tokio::time::timeout;

use crate::cluster::handle::Command;
use crate::cluster::observations::FleetObservation;
use crate::node::workers::worker_rejection;
use crate::server::apps::plan_moves;
use crate::server::context::AgentContext;
use crate::server::routes::Routes;
use crate::volumes::local::engine_id;
use crate::volumes::recovery::list_all_repositories;
use crate::volumes::rejection::{REJECTION_DURATION, reject_data};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .json(plan)
        .json(evict)
        .json(evict_self)
        .json(|agent, GetEngineId| async move { Ok(engine_id(agent.host()).await) })
        .json(|agent, RejectData { node }| async move {
            reject_data(&agent.volume_context(), node).await
        })
        .json(|agent, GetDataRejection| async move {
            Ok(agent.tasks().gates.rejects_data_until().is_some())
        })
        .json(
            |agent, GetHosts| async move { Ok(agent.cluster().observe_fleet().await?.host_groups) },
        )
}

async fn evict(agent: AgentContext, request: Evict) -> Result<Member, AgentError> {
    if request.force {
        return agent.event_loop().ask(|reply| Command::Evict(request.node, reply)).await;
    }

    let Member { id, name, .. } = agent.cluster().find_member(request.node).await?;
    let mut removal = PlanEvacuation::of_member(id, name.clone(), request.destroys_machine);
    removal.is_final = true;
    // A member rejects new data only for `REJECTION_DURATION`, and must still do so when the
    // eviction reaches it.
    let Ok(planned) = timeout(REJECTION_DURATION * 3 / 4, plan(agent.clone(), removal)).await
    else {
        return Err(AgentError::Unavailable(format!(
            "{name} was not evicted, because the check of its data timed out"
        )));
    };

    let planned = planned?;
    if !planned.is_complete() {
        let data = planned.data_at_risk().join(", ");
        let data = if data.is_empty() { "an exclusive service" } else { data.as_str() };
        return Err(AgentError::Conflict(format!(
            "{name} was not evicted, because that would lose {data}; run `raptor evict {name}` to make a new plan"
        )));
    }
    agent.event_loop().ask(|reply| Command::Evict(id.to_string(), reply)).await
}

async fn evict_self(agent: AgentContext, request: EvictSelf) -> Result<(), AgentError> {
    let eviction =
        Evict { node: agent.me().to_string(), force: request.force, destroys_machine: false };
    let members = agent.cluster().members().await?;
    if members
        .iter()
        .any(|member| member.id == agent.me() && !member.role.may(Purpose::AdmitAndEvict))
    {
        return Err(AgentError::Forbidden(
            "this is a worker; run `raptor evict` on a full member".to_owned(),
        ));
    }

    for member in members {
        if member.id == agent.me()
            || !member.role.may(Purpose::AdmitAndEvict)
            || member.status != Status::Alive
        {
            continue;
        }

        // After the eviction, nobody accepts the writes that only this member has.
        let synced = agent.peers().sync(member.id, agent.journal().digest()).await;
        if !synced.is_ok_and(|result| result.ahead == 0) {
            continue;
        }
        match agent.api().call_member(member.id, &eviction).await {
            Err(AgentError::Forbidden(_)) => {}
            result => return result.map(drop),
        }
    }

    Err(AgentError::Conflict(
        "no other full member has accepted the eviction; run `raptor evict` on a member that stays"
            .to_owned(),
    ))
}

async fn plan(agent: AgentContext, request: PlanEvacuation) -> Result<EvacuationPlan, AgentError> {
    let planned = survey_and_plan(&agent, &request).await?;
    let lacks_only_snapshots =
        planned.moves.is_empty() && planned.losses.is_empty() && planned.awaits_history_copy();
    if !request.is_final || !lacks_only_snapshots {
        return Ok(planned);
    }

    // Snapshots have arrived since the caller's own copy. The leaving members now reject further
    // snapshots, so this copy is the last.
    for copy in planned.history_copies {
        agent.api().call_member(copy.source, &CopyHistory(copy)).await?;
    }
    survey_and_plan(&agent, &request).await
}

async fn survey_and_plan(
    agent: &AgentContext,
    request: &PlanEvacuation,
) -> Result<EvacuationPlan, AgentError> {
    let seen = agent.cluster().observe_fleet().await?;
    if let Some(me) =
        seen.members.get(&agent.me()).filter(|me| !me.role.may(Purpose::ServeOperator))
    {
        return Err(worker_rejection(&me.name));
    }

    let mut departure = Departure {
        leaving: leaving_members(request, &seen),
        now: wall_clock(),
        is_final: request.is_final,
        ..Departure::default()
    };
    let mut objection = None;
    if request.is_final {
        let volumes = agent.volume_context();
        let rejections = departure.leaving.keys().map(|node| reject_data(&volumes, *node));
        objection = join_all(rejections).await.into_iter().find_map(Result::err);
    }

    let snapshots = list_all_repositories(&agent.volume_context()).await?;
    let mut sources = BTreeSet::new();
    let mut targets = BTreeSet::new();
    let mut workers = BTreeSet::new();
    for (node, member) in &seen.members {
        // Workers are not asked for their snapshot repositories.
        let is_alive = matches!(member.status, Status::Alive | Status::Suspect);
        if !is_alive || snapshots.silent.contains(&member.name) {
            continue;
        }
        departure.reachable.insert(*node);
        if !member.role.may(Purpose::TransferVolumes) {
            workers.insert(*node);
        }
        if departure.leaving.contains_key(node) {
            sources.insert(*node);
        } else if member.role.may(Purpose::KeepSnapshots) {
            targets.insert(*node);
        }
    }
    departure.repositories = snapshots.repositories;
    departure.repositories.retain(|repository| {
        departure.leaving.contains_key(&repository.holder) || targets.contains(&repository.holder)
    });

    prepare_history_check(&mut departure, request, &seen, &targets);

    if request.is_final {
        let confirmed = confirm_rejections(agent, &mut departure, &(&sources - &workers)).await;
        objection = objection.or(confirmed.err());
    }

    // A listing measures every volume, so the other members are asked only if data could be lost.
    departure.volumes = list_volumes(agent, &sources).await;
    departure.apps.clone_from(&agent.cluster().apps_with_removed());
    let mut others = &departure.owners_to_ask() - &sources;
    if departure.volumes.values().any(|listing| !listing.found.is_empty()) {
        // A member that stays may share the engine that keeps these volumes.
        others.extend(&targets);
    }
    departure.volumes.extend(list_volumes(agent, &others).await);

    // A worker's listing may only add losses. It proves neither that a volume is gone nor that a
    // volume remains.
    for worker in &workers {
        let Some(listing) = departure.volumes.get_mut(worker) else { continue };
        listing.is_complete = false;
        if !sources.contains(worker) {
            for volume in &mut listing.found {
                volume.engine = None;
            }
        }
    }

    departure.worker_engines = list_engines(agent, &(&workers & &request.destroyed)).await;

    // The document is read last, because data may have arrived while the members were being asked.
    departure.apps.clone_from(&agent.cluster().apps_with_removed());
    departure.machines.clone_from(&agent.cluster().document().machines);
    let contact = ClusterReachability {
        members: seen.members.iter().map(|(node, member)| (*node, member.role)).collect(),
        reachable: &departure.reachable,
        unobserved: &seen.unobserved,
        machines: &departure.machines,
    };
    departure.with_unknown_data =
        &contact.members_with_unknown_data(&departure.apps) - &request.vanished;
    departure.with_unknown_data.extend(&request.unchecked - &departure.reachable);
    // The command checks the disks of the machines that it destroys, but cannot look into their
    // guests.
    for host in &request.destroyed - &request.vanished {
        for guest in seen.host_groups.nested_in(host) {
            if seen.members.contains_key(&guest)
                && !departure.reachable.contains(&guest)
                && !request.destroyed.contains(&guest)
            {
                departure.with_unknown_data.insert(guest);
            }
        }
    }

    let drains = reachable_owners(&departure).into_iter().map(|source| {
        let targets =
            targets.iter().copied().filter(|target| departure.outlasts(*target, source)).collect();
        let planning = plan_moves(agent.clone(), PlanMoves::Evacuate { source, targets });
        async move { (source, planning.await.map_err(|error| error.to_string())) }
    });
    departure.drains = join_all(drains).await.into_iter().collect();

    let plan = departure.plan();
    match objection {
        // An incomplete plan stops the removal too, and explains more.
        Some(objection) if plan.is_complete() => Err(objection),
        _ => Ok(plan),
    }
}

/// Notes in `departure` which of the `staying` full members can store snapshots, and which leaving
/// members may have snapshots that cannot be copied now.
fn prepare_history_check(
    departure: &mut Departure,
    request: &PlanEvacuation,
    seen: &FleetObservation,
    staying: &BTreeSet<NodeId>,
) {
    for node in staying.iter().copied().filter(|node| seen.accept_config_of(*node).tasks) {
        let host = seen.host_groups.representative(node);
        departure.holders.push(SnapshotHolder {
            node,
            host,
            is_drained: seen.drained.contains(&node),
        });
    }

    if request.gives_up_unreachable_history {
        return;
    }
    for node in departure.leaving.keys() {
        if !departure.reachable.contains(node) && !request.vanished.contains(node) {
            departure.with_unreachable_history.insert(*node);
        }
    }
}

/// Asks the leaving members (`sources`) and the members that keep snapshot repositories whether
/// they reject new data. A repository is dropped from `departure` if its member should stay but
/// does not confirm that it accepts data, because another command may be removing that member.
///
/// Each command makes its own members reject new data before it asks the others, so of two
/// concurrent commands, at least one notices the other.
///
/// # Errors
///
/// Fails if one of the leaving members `sources` does not confirm that it rejects new data.
async fn confirm_rejections(
    agent: &AgentContext,
    departure: &mut Departure,
    sources: &BTreeSet<NodeId>,
) -> Result<(), AgentError> {
    let holders: BTreeSet<NodeId> =
        departure.repositories.iter().map(|repository| repository.holder).collect();
    let requests = (&holders | sources).into_iter().map(|node| async move {
        let response =
            timeout(MEMBER_QUERY_TIMEOUT, agent.api().call(node, &GetDataRejection)).await;
        (node, response.ok().and_then(Result::ok))
    });

    for (node, is_rejecting) in join_all(requests).await {
        match departure.leaving.get(&node) {
            Some(name) if is_rejecting != Some(true) => {
                return Err(AgentError::Unavailable(format!(
                    "{name} has not confirmed that it has no data"
                )));
            }
            None if is_rejecting != Some(false) => {
                departure.repositories.retain(|repository| repository.holder != node);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the members that leave: those that `request` names, and those inside a machine that is
/// destroyed.
fn leaving_members(request: &PlanEvacuation, seen: &FleetObservation) -> BTreeMap<NodeId, Name> {
    let mut leaving = request.leaving.clone();
    let nested: BTreeSet<NodeId> =
        request.destroyed.iter().flat_map(|host| seen.host_groups.nested_in(*host)).collect();
    for machine in seen.machines.values() {
        if let Some(node) = machine.node.filter(|node| nested.contains(node)) {
            leaving.insert(node, machine.name.clone());
        }
    }
    leaving
}

fn reachable_owners(departure: &Departure) -> BTreeSet<NodeId> {
    let deployed = departure.apps.values().filter(|record| !record.is_removed());
    let owners = deployed.flat_map(|record| record.owners.values().copied());
    owners
        .filter(|owner| {
            departure.leaving.contains_key(owner) && departure.reachable.contains(owner)
        })
        .collect()
}

async fn list_engines(
    agent: &AgentContext,
    workers: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, String> {
    let requests = workers.iter().map(|node| async move {
        match timeout(MEMBER_QUERY_TIMEOUT, agent.api().call(*node, &GetEngineId)).await {
            Ok(Ok(Some(engine))) => Some((*node, engine)),
            _ => None,
        }
    });
    join_all(requests).await.into_iter().flatten().collect()
}

async fn list_volumes(
    agent: &AgentContext,
    nodes: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, VolumeListing> {
    let requests = nodes.iter().map(|node| async move {
        match timeout(MEMBER_QUERY_TIMEOUT, agent.api().call(*node, &ListOwnVolumes)).await {
            Ok(Ok(reports)) => (*node, VolumeReport::to_removal_listing(&reports)),
            _ => (*node, VolumeListing { may_hide_unused: true, ..VolumeListing::default() }),
        }
    });
    join_all(requests).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use raptor_api::VolumeDriver;

    use super::*;

    #[test]
    fn unavailable_engine_hides_volumes_only_if_the_member_has_used_it() {
        let failure = VolumeReport::named("", VolumeDriver::Docker);

        assert!(VolumeReport::to_removal_listing([&failure]).may_hide_unused);
        assert!(
            !VolumeReport::to_removal_listing(&[VolumeReport { is_empty: true, ..failure }])
                .may_hide_unused
        );
    }
}
