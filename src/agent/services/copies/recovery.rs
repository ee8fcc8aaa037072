//! Recovers the volumes of a dead member. Any full member does it: it lets the new owner unpack the
//! copies, and then writes the new generation, which the services follow.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::deploy::{Handover, add_generation, leave_data, set_owner};
use raptor_api::request::{CreateVolume, ListOwnVolumes};
use raptor_api::snapshots::{
    ListOwnSnapshots, RecoverVolume, Recovery, RestoreMode, RestoreSnapshots, Restored,
    SnapshotList, VolumeRestore,
};
use raptor_api::{AgentError, DocumentChange, VolumeDriver, VolumeRequest, WriteRequest};
use raptor_model::lease::Tenure;
use raptor_model::snapshot::{Generation, Snapshot, StoreReport};
use raptor_model::{AppRecord, AppRecords, EventKind, MemberAttributes, NodeId, Status};
use raptor_planner::services::copies::{
    RecoveryPlan, accept_later_owners, is_granted, plan_recovery, plan_resumption, tenure,
};
use raptor_planner::services::volumes::{AppVolume, app_volumes};
use raptor_planner::workers::Grants;
use raptor_sys::clock::wall_clock;
use tokio::time::timeout;

use crate::AgentContext;
use crate::controller::FleetObservation;
use crate::handle::Command;
use crate::services::copies::{offsite, records};
use crate::services::member_link::MemberLink as _;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Takes a member's word only for itself, and that of a worker only for the volumes that it may have.
pub(in crate::services) fn check_stores(
    stores: &mut Vec<StoreReport>,
    holder: NodeId,
    (grants, apps): (&Grants, &AppRecords),
) {
    stores.retain(|store| store.holder == holder);
    let Some(grant) = grants.get(&holder) else { return };
    stores.retain_mut(|store| {
        store.snapshots.retain(|snapshot| is_granted(grant, apps, &store.id.app, snapshot));
        grant.apps.contains(&store.id.app)
    });
}

pub(crate) async fn list_all(agent: &AgentContext) -> Result<SnapshotList, AgentError> {
    let members = agent.handle().ask(Command::Members).await?;
    let answers = members.iter().map(|member| async {
        let asking = timeout(LIST_TIMEOUT, agent.call(member.id, &ListOwnSnapshots));
        let answers = matches!(member.status, Status::Alive | Status::Suspect);
        if answers { asking.await.ok()?.ok() } else { None }
    });
    let (answers, mut list) = (join_all(answers).await, SnapshotList::default());
    let (grants, apps) = (Arc::clone(&agent.apps().grants.borrow()), records(agent));
    for (member, answer) in members.iter().zip(answers) {
        match answer {
            Some(mut stores) => {
                check_stores(&mut stores, member.id, (&grants, &apps));
                list.stores.append(&mut stores);
            }
            None => list.silent.push(member.name.clone()),
        }
    }
    Ok(list)
}

pub(crate) async fn recover(
    agent: &AgentContext,
    request: &RecoverVolume,
) -> Result<Recovery, AgentError> {
    let prepared = prepare(agent, request).await?;
    if request.is_dry_run {
        return Ok(Recovery { plan: prepared.plan, restored: Restored::default() });
    }
    let restored = unpack(agent, &prepared.plan, request.from.clone()).await?;
    commit(agent, prepared, restored).await
}

/// A plan, and what it is based on.
pub(super) struct PreparedRecovery {
    pub(super) plan: RecoveryPlan,
    /// That of the previous owner.
    pub(super) tenure: Tenure,
    seen: FleetObservation,
}

pub(super) async fn prepare(
    agent: &AgentContext,
    request: &RecoverVolume,
) -> Result<PreparedRecovery, AgentError> {
    let mut list = list_all(agent).await?;
    let seen = agent.handle().ask(Command::Fleet).await?;
    if seen.members.get(&agent.me()).is_some_and(|me| me.role.is_worker()) {
        return Err(AgentError::Forbidden(
            "this is a worker; run `raptor volume recover` on a full member".to_owned(),
        ));
    }
    let apps = agent.handle().ask(Command::Apps).await?;
    if let Some(target) = &request.from {
        list.stores = offsite::list(agent, target).await?.stores;
        accept_later_owners(&apps, &mut list.stores);
    }
    let answering = seen.members.iter().filter(|(_, member)| !list.silent.contains(&member.name));
    let members: Vec<MemberAttributes> = answering
        .map(|(id, it)| MemberAttributes {
            id: *id,
            name: it.name.clone(),
            role: it.role,
            labels: it.labels.clone(),
        })
        .collect();
    // A worker reads no other member's store, so its own copy beats a newer one.
    let is_worker = |node: &NodeId| seen.members.get(node).is_some_and(|it| it.role.is_worker());
    if let Some(worker) = request.target.filter(is_worker) {
        let has_volume = |it: &Snapshot| it.volumes.contains_key(&request.volume);
        if list.stores.iter().any(|it| it.holder == worker && it.snapshots.iter().any(has_volume)) {
            list.stores.retain(|it| [it.holder, it.id.owner].contains(&worker));
        }
    }
    let plan = plan(agent, request, (&apps, &members), &list.stores).await?;
    Ok(PreparedRecovery { tenure: tenure(&apps[&plan.app], plan.previous_owner), plan, seen })
}

/// Writes the new generations. Until then, nothing of a recovery counts.
pub(super) async fn commit(
    agent: &AgentContext,
    PreparedRecovery { plan, tenure, seen }: PreparedRecovery,
    restored: Restored,
) -> Result<Recovery, AgentError> {
    let (app, owner) = (&plan.app, &plan.owner_name);
    let names: Vec<&str> = plan.volumes.iter().map(|volume| volume.name.as_str()).collect();
    let copies = plan.volumes.iter().filter(|it| !restored.shared.contains(&it.name));
    let oldest = copies.filter_map(|it| Some(it.copy.as_ref()?.2.current_at)).min();
    let age = oldest
        .map(|at| format!(", with the data of {} UTC", at.date_and_time()))
        .unwrap_or_default();
    let note = format!("recovered {} on {owner}{age}", names.join(", "));
    let changes =
        generations((&plan, tenure, &restored), &*agent.handle().ask(Command::Apps).await?, &seen)?;
    if !changes.is_empty() {
        let request = WriteRequest { note: note.clone(), changes };
        agent.handle().ask(|reply| Command::Write(request, reply)).await?;
    }
    agent.journal().record(EventKind::Volume, app, note, None);
    Ok(Recovery { plan, restored })
}

/// `members` are those that answer. An owner among them may have lost the volume, or its lease.
async fn plan(
    agent: &AgentContext,
    RecoverVolume { volume: name, target, from, .. }: &RecoverVolume,
    (apps, members): (&AppRecords, &[MemberAttributes]),
    stores: &[StoreReport],
) -> Result<RecoveryPlan, AgentError> {
    let (mut is_missing, mut resumption) = (false, None);
    for AppVolume { app, node, .. } in app_volumes(apps).iter().filter(|it| it.name == *name) {
        let Some(owner) = members.iter().find(|member| Some(member.id) == *node) else { continue };
        let own = timeout(LIST_TIMEOUT, agent.call(owner.id, &ListOwnVolumes)).await;
        is_missing |=
            own.into_iter().flatten().flatten().any(|it| it.name == *name && it.is_missing);
        let report =
            timeout(LIST_TIMEOUT, agent.next_report(owner.id, 0)).await.ok().and_then(Result::ok);
        if report.is_some_and(|it| it.copies.leases.get(app).is_some_and(|lease| lease.is_expired))
            && from.is_none()
            && target.is_none_or(|node| node == owner.id)
        {
            resumption = Some(plan_resumption((app, &apps[app]), owner));
        }
    }
    let recovery = || plan_recovery((apps, name), (members, *target), stores, is_missing);
    resumption.filter(|_| !is_missing).map_or_else(recovery, Ok).map_err(AgentError::Conflict)
}

pub(super) async fn unpack(
    agent: &AgentContext,
    plan: &RecoveryPlan,
    from: Option<String>,
) -> Result<Restored, AgentError> {
    if plan.is_resumption {
        return Ok(Restored::default());
    }
    let mut volumes = Vec::new();
    for volume in plan.volumes.iter().filter(|volume| volume.in_use.is_none()) {
        let (name, is_container) = (volume.name.clone(), volume.is_container);
        let Some((store, holder, snapshot)) = volume.copy.clone() else {
            let driver = if is_container { VolumeDriver::Docker } else { VolumeDriver::Folder };
            agent
                .call_member(plan.owner, &CreateVolume(VolumeRequest { name, driver, node: None }))
                .await?;
            continue;
        };
        let (source, keys) = (name.clone(), volume.keys.clone());
        let Snapshot { id: snapshot, computer, .. } = snapshot;
        volumes.push(VolumeRestore {
            name,
            is_container,
            store,
            holder,
            snapshot,
            source,
            keys,
            computer,
        });
    }
    let is_in_place = plan.owner == plan.previous_owner;
    let mode = if is_in_place { RestoreMode::Replace } else { RestoreMode::TakeOver };
    agent
        .call_member(
            plan.owner,
            &RestoreSnapshots { node: plan.owner, app: plan.app.clone(), volumes, mode, from },
        )
        .await
}

/// The changes that make the new owner count.
fn generations(
    (plan, planned_in, restored): (&RecoveryPlan, Tenure, &Restored),
    apps: &AppRecords,
    seen: &FleetObservation,
) -> Result<Vec<DocumentChange>, AgentError> {
    let (app, mut changes) = (plan.app.as_str(), Vec::new());
    let is_lost = |key: &&String| {
        apps.get(app).is_some_and(|it| it.volumes.get(*key) == Some(&plan.previous_owner))
    };
    let are_all_lost = plan.volumes.iter().flat_map(|it| &it.keys).all(|key| is_lost(&key));
    // The owner may have come back, and a person may have let it go on.
    let is_unchanged = |it: &&AppRecord| tenure(it, plan.previous_owner) == planned_in;
    let Some(record) = apps.get(app).filter(|it| are_all_lost && is_unchanged(it)) else {
        let why = format!("somebody else has recovered or removed {app} meanwhile");
        return Err(AgentError::Conflict(why));
    };
    // An exclusive service has a key of its own.
    let is_exclusive = |name: &&String| {
        record.current_specs().any(|spec| spec.services.get(*name).is_some_and(|it| it.exclusive))
    };
    let exclusive = plan.services.iter().filter(is_exclusive).filter(is_lost);
    if plan.owner == plan.previous_owner {
        // A new generation ends the lease.
        let keys = plan
            .volumes
            .iter()
            .flat_map(|it| &it.keys)
            .chain(exclusive)
            .filter(|_| plan.is_resumption);
        return Ok(keys
            .flat_map(|key| add_generation((app, record), key, plan.owner, Handover::default()))
            .collect());
    }
    for volume in &plan.volumes {
        let taken =
            volume.copy.as_ref().and_then(|(.., snapshot)| snapshot.volumes.get(&volume.name));
        let is_shared = restored.shared.contains(&volume.name);
        let content = volume.in_use.as_ref().or(taken.map(|it| &it.content));
        let content = if is_shared { Generation::SAME_VOLUME } else { content.map_or("", |it| it) };
        let copy = volume.copy.as_ref().filter(|_| !is_shared);
        let gap = copy.map(|(.., snapshot)| (snapshot.current_at, wall_clock()));
        let handover = Handover { content, is_move: false, gap };
        changes.extend(
            volume
                .keys
                .iter()
                .flat_map(|key| add_generation((app, record), key, plan.owner, handover)),
        );
        let left = leave_data(&seen.machines, plan.previous_owner, &volume.name, app);
        changes.extend(left.filter(|_| !is_shared));
    }
    for service in exclusive {
        changes.extend(set_owner((app, record), service, plan.owner, ""));
    }
    Ok(changes)
}
