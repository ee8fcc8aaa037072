//! Recovers the volumes of a dead member. Any full member does it: it lets the new owner unpack the
//! copies, and then writes the new generation, which the services follow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::deploy::leave_data;
use raptor_api::request::{CreateVolume, ListOwnVolumes};
use raptor_api::snapshots::{
    ListOwnSnapshots, RecoverVolume, Recovery, RestoreMode, RestoreSnapshots, Restored,
    SnapshotList, VolumeRestore,
};
use raptor_api::volume_history::HistoryWriter;
use raptor_api::{AgentError, VolumeDriver, VolumeRequest, WriteRequest};
use raptor_model::lease::Tenure;
use raptor_model::snapshot::{Snapshot, StoreReport};
use raptor_model::volume_history::DataOrigin;
use raptor_model::{
    AppRecord, AppRecords, EventKind, FieldChange, MemberAttributes, Name, NewEvent, Status,
};
use raptor_planner::services::copies::{
    RecoveryPlan, accept_later_owners, plan_recovery, plan_resumption, tenure,
};
use raptor_planner::services::volumes::{AppVolume, app_volumes};
use tokio::time::timeout;

use crate::cluster::observations::FleetObservation;
use crate::volumes::VolumeContext;
use crate::volumes::offsite::download;

const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the stores of all full members. Workers keep none.
pub(crate) async fn list_all(agent: &VolumeContext) -> Result<SnapshotList, AgentError> {
    let mut members = agent.cluster.members().await?;
    members.retain(|member| !member.role.is_worker());
    let answers = members.iter().map(|member| async {
        let asking = timeout(LIST_TIMEOUT, agent.api.call(member.id, &ListOwnSnapshots));
        let answers = matches!(member.status, Status::Alive | Status::Suspect);
        if answers { asking.await.ok()?.ok() } else { None }
    });
    let (answers, mut list) = (join_all(answers).await, SnapshotList::default());
    for (member, answer) in members.iter().zip(answers) {
        match answer {
            Some(stores) => list.stores.extend(stores),
            None => list.silent.push(member.name.clone()),
        }
    }
    Ok(list)
}

pub(crate) async fn recover(
    agent: &VolumeContext,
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
pub(crate) struct PreparedRecovery {
    pub(crate) plan: RecoveryPlan,
    /// That of the previous owner.
    pub(crate) tenure: Tenure,
    seen: FleetObservation,
    /// See [`RecoverVolume::operator`].
    operator: Option<String>,
}

pub(super) async fn prepare(
    agent: &VolumeContext,
    request: &RecoverVolume,
) -> Result<PreparedRecovery, AgentError> {
    let mut list = list_all(agent).await?;
    let seen = agent.cluster.observe().await?;
    if seen.members.get(&agent.cluster.me()).is_some_and(|me| me.role.is_worker()) {
        return Err(AgentError::Forbidden(
            "this is a worker; run `raptor volume recover` on a full member".to_owned(),
        ));
    }
    let apps = agent.cluster.apps_with_removed();
    if let Some(target) = &request.from {
        list.stores = download::list(agent, target).await?.stores;
        accept_later_owners(&apps, &mut list.stores);
    }
    let answering = seen.members.iter().filter(|(_, member)| {
        matches!(member.status, Status::Alive | Status::Suspect)
            && !list.silent.contains(&member.name)
    });
    let members: Vec<MemberAttributes> = answering
        .map(|(id, it)| MemberAttributes {
            id: *id,
            name: it.name.clone(),
            role: it.role,
            labels: it.labels.clone(),
        })
        .collect();
    let plan = plan(agent, request, (&apps, &members), &list.stores).await?;
    let tenure = tenure(&apps[&plan.app], plan.previous_owner);
    Ok(PreparedRecovery { plan, tenure, seen, operator: request.operator.clone() })
}

/// Writes the new generations. Until then, nothing of a recovery counts.
pub(super) async fn commit(
    agent: &VolumeContext,
    PreparedRecovery { plan, tenure, seen, operator }: PreparedRecovery,
    restored: Restored,
) -> Result<Recovery, AgentError> {
    let (app, owner) = (&plan.app, &plan.owner_name);
    let mut names: Vec<&str> = plan.volumes.iter().map(|volume| volume.name.as_str()).collect();
    names.dedup();
    let copies = plan.volumes.iter().filter(|it| !restored.shared.contains(&it.name));
    let oldest = copies.filter_map(|it| Some(it.copy.as_ref()?.2.current_at)).min();
    let age = oldest
        .map(|at| format!(", with the data of {} UTC", at.date_and_time()))
        .unwrap_or_default();
    let excluded = if plan.fits_placement { "" } else { ", which the app's placement excludes" };
    let note = format!("recovered {} on {owner}{excluded}{age}", names.join(", "));
    let changes =
        generations((&plan, tenure, &restored), &*agent.cluster.staged_apps().await?, &seen)?;
    if !changes.is_empty() {
        let request = WriteRequest { note: note.clone(), changes };
        agent.cluster.write(request).await?;
    }
    let event = NewEvent::new(String::new(), EventKind::Volume, app.clone(), note);
    agent.journal.record_event(NewEvent { operator, ..event });
    Ok(Recovery { plan, restored })
}

/// `members` are those that answer. An owner among them may have lost the volume, or its lease.
async fn plan(
    agent: &VolumeContext,
    RecoverVolume { volume: name, target, from, .. }: &RecoverVolume,
    (apps, members): (&AppRecords, &[MemberAttributes]),
    stores: &[StoreReport],
) -> Result<RecoveryPlan, AgentError> {
    let mut is_missing_by_app = BTreeMap::<String, bool>::new();
    let mut resumption = None;
    for AppVolume { app, node, .. } in app_volumes(apps).iter().filter(|it| it.name == *name) {
        let Some(owner) = members.iter().find(|member| Some(member.id) == *node) else { continue };
        let own = timeout(LIST_TIMEOUT, agent.api.call(owner.id, &ListOwnVolumes)).await;
        *is_missing_by_app.entry(app.clone()).or_default() |=
            own.into_iter().flatten().flatten().any(|it| it.name == *name && it.is_missing);
        let report = timeout(LIST_TIMEOUT, agent.link.next_report(owner.id, 0))
            .await
            .ok()
            .and_then(Result::ok);
        if report.is_some_and(|it| it.copies.leases.get(app).is_some_and(|lease| lease.is_expired))
            && from.is_none()
            && target.is_none_or(|node| node == owner.id)
        {
            resumption = Some(plan_resumption((app, &apps[app]), owner));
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

    let plan_for = |target| plan_recovery((&affected, name), (members, target), stores, is_missing);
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

/// A runtime plug-in that the services of `plan` need, and that their new member does not report.
async fn missing_plugin(
    agent: &VolumeContext,
    apps: &AppRecords,
    plan: &RecoveryPlan,
) -> Option<Name> {
    let record = &apps[&plan.app];
    let mut needed = BTreeSet::new();
    for name in &plan.services {
        let service = record.current_specs().find_map(|spec| spec.services.get(name));
        needed.extend(service.and_then(|service| service.plugin.clone()));
    }

    if !needed.is_empty()
        && let Ok(Ok(report)) = timeout(LIST_TIMEOUT, agent.link.next_report(plan.owner, 0)).await
    {
        needed.retain(|plugin| !report.plugins.contains(plugin));
    }
    needed.pop_first()
}

pub(super) async fn unpack(
    agent: &VolumeContext,
    plan: &RecoveryPlan,
    from: Option<String>,
) -> Result<Restored, AgentError> {
    if plan.is_resumption {
        return Ok(Restored::default());
    }
    let mut volumes: Vec<VolumeRestore> = Vec::new();
    for volume in plan.volumes.iter().filter(|volume| volume.in_use.is_none()) {
        let (name, is_container) = (volume.name.clone(), volume.is_container);
        let Some((store, holder, snapshot)) = volume.copy.clone() else {
            let driver = if is_container { VolumeDriver::Docker } else { VolumeDriver::Folder };
            agent
                .api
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
            kept_paths: BTreeSet::new(),
            computer,
        });
    }
    let is_in_place = plan.owner == plan.previous_owner;
    let mode = if is_in_place { RestoreMode::Replace } else { RestoreMode::TakeOver };
    let request = RestoreSnapshots { node: plan.owner, app: plan.app.clone(), volumes, mode, from };
    agent.api.call_member(plan.owner, &request).await
}

/// The changes that make the new owner count.
fn generations(
    (plan, planned_in, restored): (&RecoveryPlan, Tenure, &Restored),
    apps: &AppRecords,
    seen: &FleetObservation,
) -> Result<Vec<FieldChange>, AgentError> {
    let (app, mut changes) = (plan.app.as_str(), Vec::new());
    let is_lost = |key: &&String| {
        apps.get(app).is_some_and(|it| it.ownership.volumes.get(*key) == Some(&plan.previous_owner))
    };
    let are_all_lost = plan.volumes.iter().flat_map(|it| &it.keys).all(|key| is_lost(&key));
    // The owner may have come back, and a person may have let it go on.
    let is_unchanged = |app: &AppRecord| tenure(app, plan.previous_owner) == planned_in;
    let Some(record) = apps.get(app).filter(|app| are_all_lost && is_unchanged(app)) else {
        let why = format!("somebody else has recovered or removed {app} meanwhile");
        return Err(AgentError::Conflict(why));
    };
    // An exclusive service has a key of its own.
    let is_exclusive = |name: &&String| {
        record.current_specs().any(|spec| spec.services.get(*name).is_some_and(|it| it.exclusive))
    };
    let exclusive = plan.services.iter().filter(is_exclusive).filter(is_lost);

    let history = HistoryWriter { app, record };
    let same_volume = |key: &str| DataOrigin::SameVolume { parent: history.current_id(key) };
    let changes_owner = plan.owner != plan.previous_owner;
    for volume in &plan.volumes {
        let keeps_files = plan.is_resumption || restored.shared.contains(&volume.name);
        for key in &volume.keys {
            let origin =
                if keeps_files { same_volume(key) } else { volume.origin(app, record, key) };
            changes.push(history.add_generation(key, plan.owner, origin));
        }
        if changes_owner && !keeps_files {
            changes.extend(leave_data(&seen.machines, plan.previous_owner, &volume.name, app));
        }
    }
    if changes_owner || plan.is_resumption {
        for service in exclusive {
            changes.push(history.add_generation(service, plan.owner, same_volume(service)));
        }
    }
    Ok(changes)
}
