//! Recovers the volumes of a dead member from their copies.
//!
//! Any full member can perform a recovery. It asks the new owner to unpack the copies, and then
//! writes the new generation to the document. The services then follow their data.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use raptor_api::request::{CreateVolume, ListOwnVolumes};
use raptor_api::snapshots::{
    ListOwnSnapshots, RecoverVolume, SnapshotList, VolumeRecoveryResult, VolumeRestoreResult,
};
use raptor_api::{AgentError, VolumeDriver, VolumeRequest, WriteRequest};
use raptor_model::lease::OwnerTenure;
use raptor_model::snapshot::{RepositoryReport, Snapshot};
use raptor_model::timeouts::MEMBER_QUERY_TIMEOUT;
use raptor_model::volume_history::DataOrigin;
use raptor_model::{
    AppName, AppRecord, AppRecords, DataKey, EventKind, FieldChange, MemberAttributes, Name,
    NewEvent, Purpose, Status,
};
use raptor_planner::services::deploy::change_to_record_leftover_data;
use raptor_planner::services::failover::tenure;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::replication::{
    RecoveryPlan, plan_recovery, plan_recovery_in_place, reattribute_repositories,
};
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::{AppVolume, app_volumes};
use tokio::time::timeout;

use crate::cluster::observations::FleetObservation;
use crate::volumes::VolumeContext;
use crate::volumes::offsite::download;

/// Lists the repositories of all full members, and names the members that did not respond. Workers
/// keep none.
pub(crate) async fn list_all_repositories(
    agent: &VolumeContext,
) -> Result<SnapshotList, AgentError> {
    let members = agent.cluster.members_for(Purpose::KeepSnapshots).await?;
    let requests = members.iter().map(|member| async {
        let request = timeout(MEMBER_QUERY_TIMEOUT, agent.api.call(member.id, &ListOwnSnapshots));
        let is_reachable = matches!(member.status, Status::Alive | Status::Suspect);
        if is_reachable { request.await.ok()?.ok() } else { None }
    });
    let responses = join_all(requests).await;

    let mut list = SnapshotList::default();
    for (member, response) in members.iter().zip(responses) {
        match response {
            Some(repositories) => list.repositories.extend(repositories),
            None => list.silent.push(member.name.clone()),
        }
    }
    Ok(list)
}

/// Plans the recovery of a volume, and performs it unless the request is a dry run.
pub(crate) async fn recover(
    agent: &VolumeContext,
    request: &RecoverVolume,
) -> Result<VolumeRecoveryResult, AgentError> {
    let prepared = prepare(agent, request).await?;
    if request.is_dry_run {
        return Ok(VolumeRecoveryResult {
            plan: prepared.plan,
            restored: VolumeRestoreResult::default(),
        });
    }
    let restored = unpack_on_new_owner(agent, &prepared.plan, request.from.clone()).await?;
    commit(agent, prepared, restored).await
}

/// The plan for a recovery, together with the state of the cluster on which it is based.
pub(crate) struct PreparedRecovery {
    pub(crate) plan: RecoveryPlan,
    /// The period of ownership that the previous owner was in when the plan was made. The recovery
    /// fails if that period has ended, because another move or recovery came first.
    pub(crate) tenure: OwnerTenure,
    seen: FleetObservation,
    /// The user who requested the recovery, or `None` for an automatic failover. See
    /// [`RecoverVolume::operator`].
    operator: Option<String>,
}

/// Finds the copies of the requested volume and plans its recovery, without changing anything.
pub(super) async fn prepare(
    agent: &VolumeContext,
    request: &RecoverVolume,
) -> Result<PreparedRecovery, AgentError> {
    let mut list = list_all_repositories(agent).await?;
    let seen = agent.cluster.observe_fleet().await?;
    if seen.members.get(&agent.cluster.me()).is_some_and(|me| !me.role.may(Purpose::ServeOperator))
    {
        return Err(AgentError::Forbidden(
            "this is a worker; run `raptor volume recover` on a full member".to_owned(),
        ));
    }

    let apps = agent.cluster.apps_with_removed();
    if let Some(target) = &request.from {
        list.repositories = download::list(agent, target).await?.repositories;
        reattribute_repositories(&apps, &mut list.repositories);
    }

    let reachable = seen.members.iter().filter(|(_, member)| {
        matches!(member.status, Status::Alive | Status::Suspect)
            && !list.silent.contains(&member.name)
    });
    let members: Vec<MemberAttributes> = reachable
        .map(|(id, member)| MemberAttributes {
            id: *id,
            name: member.name.clone(),
            role: member.role,
            labels: member.labels.clone(),
        })
        .collect();

    let plan = choose_plan(agent, request, &apps, &members, &list.repositories).await?;
    let tenure = tenure(&apps[&plan.app], plan.previous_owner);
    Ok(PreparedRecovery { plan, tenure, seen, operator: request.operator.clone() })
}

/// Completes a recovery by writing the new generations to the document. The new owner counts only
/// after this write.
pub(super) async fn commit(
    agent: &VolumeContext,
    PreparedRecovery { plan, tenure, seen, operator }: PreparedRecovery,
    restored: VolumeRestoreResult,
) -> Result<VolumeRecoveryResult, AgentError> {
    let app = &plan.app;
    let owner = &plan.owner_name;
    let mut names: Vec<&str> = plan.volumes.iter().map(|volume| volume.name.as_str()).collect();
    names.dedup();
    let copies = plan.volumes.iter().filter(|volume| !restored.shared.contains(&volume.name));
    let oldest = copies.filter_map(|volume| Some(volume.copy.as_ref()?.2.current_at)).min();
    let age =
        oldest.map_or_default(|at| format!(", with the data of {} UTC", at.format_date_time()));
    let excluded = if plan.fits_placement { "" } else { ", which the app's placement excludes" };
    let note = format!("recovered {} on {owner}{excluded}{age}", names.join(", "));

    let changes =
        ownership_changes(&plan, tenure, &restored, &*agent.cluster.staged_apps().await?, &seen)?;
    if !changes.is_empty() {
        let request = WriteRequest { note: note.clone(), changes };
        agent.cluster.write(request).await?;
    }

    let event = NewEvent::new(String::new(), EventKind::Volume, app.to_string(), note);
    agent.journal.record_event(NewEvent { operator, ..event });
    Ok(VolumeRecoveryResult { plan, restored })
}

/// Chooses the new owner and the copies for a recovery. `members` are the reachable members. An
/// owner among them may have lost the volume, or its lease may have expired.
async fn choose_plan(
    agent: &VolumeContext,
    RecoverVolume { volume: name, target, from, .. }: &RecoverVolume,
    apps: &AppRecords,
    members: &[MemberAttributes],
    repositories: &[RepositoryReport],
) -> Result<RecoveryPlan, AgentError> {
    let mut is_missing_by_app = BTreeMap::<AppName, bool>::new();
    let mut resumption = None;
    for AppVolume { app, node, .. } in
        app_volumes(apps).iter().filter(|volume| volume.name == *name)
    {
        let Some(owner) = members.iter().find(|member| Some(member.id) == *node) else { continue };
        let own = timeout(MEMBER_QUERY_TIMEOUT, agent.api.call(owner.id, &ListOwnVolumes)).await;
        *is_missing_by_app.entry(app.clone()).or_default() |= own
            .into_iter()
            .flatten()
            .flatten()
            .any(|volume| volume.name == *name && volume.is_missing);

        let report = timeout(MEMBER_QUERY_TIMEOUT, agent.link.next_report(owner.id, 0))
            .await
            .ok()
            .and_then(Result::ok);
        if report.is_some_and(|report| {
            report.copies.leases.get(app).is_some_and(|lease| lease.is_expired)
        }) && from.is_none()
            && target.is_none_or(|node| node == owner.id)
        {
            resumption = Some(plan_recovery_in_place(app, &apps[app], owner));
        }
    }

    // The intact volume of another app with the same name must not be replaced by its copy.
    let is_missing = is_missing_by_app.values().any(|is_missing| *is_missing);
    let mut affected = apps.clone();
    if is_missing {
        affected.retain(|app, _| is_missing_by_app.get(app) != Some(&false));
    }

    if !is_missing && let Some(resumption) = resumption {
        return Ok(resumption);
    }

    let plan_for =
        |target| plan_recovery(&affected, name, members, target, repositories, is_missing);
    let preferred = plan_for(*target).map_err(|error| AgentError::Conflict(error.to_string()))?;
    if preferred.owner == preferred.previous_owner {
        return Ok(preferred);
    }
    let Some(plugin) = missing_plugin(agent, apps, &preferred).await else { return Ok(preferred) };

    if target.is_none() {
        for member in members {
            if let Ok(plan) = plan_for(Some(member.id))
                && (plan.fits_placement || !preferred.fits_placement)
                && missing_plugin(agent, apps, &plan).await.is_none()
            {
                return Ok(plan);
            }
        }
    }
    Err(AgentError::Conflict(format!(
        "{} could not run the services of {name}; install raptor-runtime-{plugin} there first",
        preferred.owner_name
    )))
}

/// Returns a runtime plug-in that the services of `plan` need, but that their new member does not
/// report.
async fn missing_plugin(
    agent: &VolumeContext,
    apps: &AppRecords,
    plan: &RecoveryPlan,
) -> Option<Name> {
    let record = &apps[&plan.app];
    let mut needed = BTreeSet::new();
    for name in &plan.services {
        let service = record.current_specs().find_map(|spec| spec.services.get(name));
        if let Some(plugin) = service.and_then(|service| service.plugin.clone()) {
            needed.insert(plugin);
        }
    }

    if !needed.is_empty()
        && let Ok(Ok(report)) =
            timeout(MEMBER_QUERY_TIMEOUT, agent.link.next_report(plan.owner, 0)).await
    {
        needed.retain(|plugin| !report.plugins.contains(plugin));
    }
    needed.pop_first()
}

/// Asks the new owner to unpack the copies in `plan`, and to create the volumes that have no copy.
/// `from` names a backup target, or is `None` if the copies are on members.
pub(super) async fn unpack_on_new_owner(
    agent: &VolumeContext,
    plan: &RecoveryPlan,
    from: Option<String>,
) -> Result<VolumeRestoreResult, AgentError> {
    if plan.is_resumption {
        return Ok(VolumeRestoreResult::default());
    }

    let mut volumes: Vec<VolumeRestore> = Vec::new();
    for volume in plan.volumes.iter().filter(|volume| volume.in_use.is_none()) {
        let name = volume.name.clone();
        let is_container = volume.is_container;
        let Some((repository, holder, snapshot)) = volume.copy.clone() else {
            let driver = if is_container { VolumeDriver::Docker } else { VolumeDriver::Directory };
            agent
                .api
                .call_member(plan.owner, &CreateVolume(VolumeRequest { name, driver, node: None }))
                .await?;
            continue;
        };

        let source = name.clone();
        let keys = volume.keys.clone();
        let Snapshot { id: snapshot, computer, .. } = snapshot;
        volumes.push(VolumeRestore {
            name,
            is_container,
            repository,
            holder,
            snapshot,
            source,
            keys,
            kept_paths: BTreeSet::new(),
            computer,
        });
    }

    let is_in_place = plan.owner == plan.previous_owner;
    let mode = if is_in_place { RestoreMode::Replace } else { RestoreMode::BecomeOwner };
    let request = RestoreSnapshots { node: plan.owner, app: plan.app.clone(), volumes, mode, from };
    agent.api.call_member(plan.owner, &request).await
}

/// Returns the changes to the document that give the recovered volumes to their new owner.
///
/// # Errors
///
/// Fails if a volume's owner has changed, or if the previous owner's tenure is no longer
/// `planned_in`.
fn ownership_changes(
    plan: &RecoveryPlan,
    planned_in: OwnerTenure,
    restored: &VolumeRestoreResult,
    apps: &AppRecords,
    seen: &FleetObservation,
) -> Result<Vec<FieldChange>, AgentError> {
    let app = &plan.app;
    let is_lost = |key: &&DataKey| {
        apps.get(app).is_some_and(|record| record.owners.get(*key) == Some(&plan.previous_owner))
    };
    let are_all_lost = plan.volumes.iter().flat_map(|volume| &volume.keys).all(|key| is_lost(&key));
    // The owner may have come back, and an operator may have allowed it to continue.
    let is_unchanged = |app: &AppRecord| tenure(app, plan.previous_owner) == planned_in;
    let Some(record) = apps.get(app).filter(|app| are_all_lost && is_unchanged(app)) else {
        let reason = format!("somebody else has recovered or removed {app} meanwhile");
        return Err(AgentError::Conflict(reason));
    };

    // An exclusive service has a key of its own.
    let is_exclusive = |key: &&DataKey| {
        let mut services =
            record.current_specs().filter_map(|spec| spec.services.get(key.as_str()));
        plan.services.contains(key.as_str()) && services.any(|service| service.exclusive)
    };
    let exclusive = record.owners.keys().filter(is_exclusive).filter(is_lost);

    let history = HistoryChangeBuilder { app, record };
    let same_volume =
        |key: &DataKey| DataOrigin::SameVolume { parent: history.current_generation_id(key) };
    let changes_owner = plan.owner != plan.previous_owner;
    let mut changes = Vec::new();
    for volume in &plan.volumes {
        let keeps_files = plan.is_resumption || restored.shared.contains(&volume.name);
        for key in &volume.keys {
            let origin =
                if keeps_files { same_volume(key) } else { volume.origin(app, record, key) };
            changes.push(history.add_generation(key, plan.owner, origin));
        }
        if changes_owner && !keeps_files {
            changes.extend(change_to_record_leftover_data(
                &seen.machines,
                plan.previous_owner,
                &volume.name,
                app,
            ));
        }
    }
    if changes_owner || plan.is_resumption {
        for service in exclusive {
            changes.push(history.add_generation(service, plan.owner, same_volume(service)));
        }
    }
    Ok(changes)
}
