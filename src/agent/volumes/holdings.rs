//! Records what would be lost with this member, so that the others still know it while it is
//! unreachable: the snapshots of removed apps, which have no coordinator, and the members that run
//! inside its machine.

use std::collections::BTreeSet;
use std::io;

use raptor_api::{AgentError, WriteRequest};
use raptor_machines::data_markers;
use raptor_model::data_marker::DataMarker;
use raptor_model::snapshot::{RepositoryId, RepositoryReport};
use raptor_model::volume_history::KeptSnapshots;
use raptor_model::{AppName, AppRecords, FieldChange, NodeId, Purpose};
use raptor_planner::fields;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::replication::kept_volumes;
use raptor_planner::services::volumes::AppVolume;

use crate::volumes::{VolumeContext, run_blocking_io};

/// Records in the document which members run inside this member's machine, and which snapshots of
/// removed apps this member keeps. Call this after the repositories were published. A failure is
/// only logged, and the next upkeep tries again.
pub(super) async fn record_guests_and_snapshots(agent: &VolumeContext) {
    if let Err(error) = write_changes(agent).await {
        tracing::debug!(%error, "cannot record what this member holds");
    }
}

async fn write_changes(agent: &VolumeContext) -> Result<(), AgentError> {
    let me = agent.cluster.me();
    // A machine is in the document before its note is written, so the notes must be read first.
    let mut noted = read_notes(agent).await?;
    noted.retain(|note| matches!(note, DataMarker::Guest(_)));
    let fleet = agent.cluster.observe_fleet().await?;

    let nested = fleet.host_groups.nested_in(me);
    let mut guests = BTreeSet::new();
    for (request_id, machine) in fleet.machines.iter() {
        let note = DataMarker::Guest(*request_id);
        if noted.contains(&note) || machine.node.is_some_and(|node| nested.contains(&node)) {
            guests.insert(note);
        }
    }
    replace_notes(agent, noted, guests).await?;

    if fleet.members.get(&me).is_none_or(|member| !member.role.may(Purpose::WriteDocument)) {
        return Ok(());
    }

    let apps = agent.cluster.apps_with_removed();
    let mut changes = changed_snapshots(me, &apps, &agent.tasks.copies.borrow().repositories);
    if let Some((machine, guests)) = fleet.host_groups.guest_record_update(me, &fleet.machines) {
        changes.push(fields::machine(machine).guests().set(&guests));
    }
    if changes.is_empty() {
        return Ok(());
    }

    let note = "record what this member holds".to_owned();
    agent.cluster.write(WriteRequest { note, changes }).await
}

/// Updates the marker files that say which snapshots this member's disk holds, so that they match
/// `repositories`. See [`DataMarker`].
pub(super) async fn update_snapshot_notes(
    agent: &VolumeContext,
    repositories: &[RepositoryReport],
) -> Result<(), AgentError> {
    let apps = agent.cluster.apps();
    let dead = agent.cluster.view().current().dead_members.clone();

    let mut wanted = BTreeSet::new();
    for RepositoryReport { id, snapshots, notice, .. } in repositories {
        // A repository whose catalog cannot be read looks empty.
        let is_unreadable = snapshots.is_empty() && notice.is_some();
        if is_unreadable || snapshots.iter().any(|snapshot| !snapshot.kind.expires()) {
            wanted.insert(DataMarker::KeptSnapshots);
        }
        if !snapshots.is_empty() && (dead.contains(&id.owner) || !is_of_former_owner(id, &apps)) {
            wanted.insert(DataMarker::Copies(id.clone()));
        }
    }

    let mut noted = read_notes(agent).await?;
    noted.retain(|note| matches!(note, DataMarker::Copies(_) | DataMarker::KeptSnapshots));
    replace_notes(agent, noted, wanted).await
}

/// Returns whether the member that wrote `repository` once owned data of the app, but owns none
/// now.
fn is_of_former_owner(repository: &RepositoryId, apps: &AppRecords) -> bool {
    let Some(record) = apps.get(&repository.app) else { return false };
    let histories = || record.data.histories.values();
    histories().any(|history| history.was_ever_owned_by(repository.owner))
        && histories().all(|history| history.owner() != Some(repository.owner))
}

async fn read_notes(agent: &VolumeContext) -> Result<BTreeSet<DataMarker>, AgentError> {
    let home = agent.home.clone();
    run_blocking_io(move || data_markers::list(&home).map_err(io::Error::other)).await
}

async fn replace_notes(
    agent: &VolumeContext,
    old: BTreeSet<DataMarker>,
    new: BTreeSet<DataMarker>,
) -> Result<(), AgentError> {
    let home = agent.home.clone();
    run_blocking_io(move || data_markers::replace(&home, &old, &new).map_err(io::Error::other))
        .await
}

fn changed_snapshots(
    me: NodeId,
    apps: &AppRecords,
    repositories: &[RepositoryReport],
) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for (app, record) in apps {
        let recorded = record.data.kept_snapshots.get(&me);
        let volumes = kept_volumes(app, record);
        if (record.is_removed() || recorded.is_some() || !volumes.is_empty())
            && let Some(kept) = kept_snapshots(app, &volumes, repositories)
            && kept != recorded.cloned().unwrap_or_default()
        {
            changes.push(HistoryChangeBuilder { app, record }.set_kept_snapshots(me, &kept));
        }
    }
    changes
}

/// Summarises the snapshots of `app`, which has these kept `volumes`, in `repositories`. Returns
/// `None` if a repository may only look empty, because its catalog cannot be read.
fn kept_snapshots(
    app: &AppName,
    volumes: &[AppVolume],
    repositories: &[RepositoryReport],
) -> Option<KeptSnapshots> {
    let mut kept = KeptSnapshots::default();
    for repository in repositories.iter().filter(|repository| repository.id.app == *app) {
        if repository.snapshots.is_empty() && repository.notice.is_some() {
            return None;
        }
        for snapshot in &repository.snapshots {
            kept.has_named |= !snapshot.kind.expires();
            kept.owners.insert(repository.id.owner);
            let names = volumes.iter().map(|volume| &volume.name);
            kept.volumes.extend(names.filter(|name| snapshot.volumes.contains_key(*name)).cloned());
        }
    }
    Some(kept)
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn holder_clears_only_its_own_record_when_its_snapshots_are_gone() {
        let holder = key(1).node_id();
        let mut removed = AppRecord::default();
        removed.data.kept_snapshots.entry(holder).or_default().has_named = true;
        let apps = AppRecords::from([("shop".into(), removed.into())]);

        assert!(matches!(changed_snapshots(holder, &apps, &[])[..], [FieldChange::Unset { .. }]));
        assert!(changed_snapshots(key(2).node_id(), &apps, &[]).is_empty());
    }
}
