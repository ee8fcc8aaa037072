//! Chooses a snapshot and a member, and lets that member unpack the snapshot.

use std::collections::BTreeSet;

use raptor_api::VolumeDriver;
use raptor_api::snapshots::VolumeRestoreResult;
use raptor_model::display::abridged_list;
use raptor_model::snapshot::{DataName, REPLACED_FILES_PREFIX, Snapshot, SnapshotKind};
use raptor_model::{
    AppName, AppRecords, EventKind, Member, Name, NodeId, Purpose, ServiceName, Status, Timestamp,
};
use raptor_planner::services::history_changes::KeptVolume;
use raptor_planner::services::replication::volume_group;
use raptor_planner::services::restore::{
    RestoreMode, RestoreSnapshots, RestoreVolumes, VolumeRestore,
};
use raptor_planner::services::status::TaskReport;
use raptor_planner::services::volumes::AppVolume;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::apps::readiness::wait_and_report_unready;
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::volumes::history::{
    HistoryRow, LISTED_NAMES_MAX, check_single_fork, check_unique_name, history, no_snapshot_error,
    select_snapshot,
};
use crate::volumes::lifecycle::check_new_name;
use crate::volumes::project::ProjectDirectory;
use crate::volumes::restore_options::RestoreOptions;
use crate::volumes::{VolumePlan, find_member, name_with_paths, until_interrupted, uses_of_volume};

impl RestoreOptions {
    /// Plans the restore: chooses the snapshot, and the member that unpacks it.
    ///
    /// # Errors
    ///
    /// Fails if no single snapshot matches, if the new name is reserved or belongs to an app, or if
    /// the volume's owner is unreachable.
    pub async fn plan(
        self,
        session: &Session,
        connection: Connection,
        interrupt: Interrupt,
    ) -> Result<PlannedChange<'_, VolumePlan, SnapshotRestored>, CommandError> {
        if let Some(new_name) = &self.new_name {
            check_new_name(new_name)?;
        }

        let apps = connection.client.app_sections().await?.all_apps();
        let members = connection.client.members().await?;
        let rows = history(session, &connection, &self.volume, self.from.as_ref()).await?;

        let restore = self.choose(session, &apps, &members, &rows)?;
        let plan = VolumePlan { plan: "restore volume", volume: restore.what.clone() };
        Ok(PlannedChange::new(plan, async move {
            restore.perform(session, &connection, &interrupt).await
        }))
    }

    /// Decides what is restored where, and prints the warnings. `rows` are all snapshots of the
    /// volume.
    fn choose(
        &self,
        session: &Session,
        apps: &AppRecords,
        members: &[Member],
        rows: &[HistoryRow],
    ) -> Result<PlannedRestore, CommandError> {
        let now = wall_clock();
        let row = self.choose_snapshot(apps, members, rows, now)?;
        let target = self.target(members, apps, &row)?;
        let mut volumes = self.volumes(apps, &row);
        let users = self.users_on(apps, &volumes, target)?;

        let mut remaining = BTreeSet::new();
        for volume in &mut volumes {
            let Some(project) = self.project(apps, &volume.name) else { continue };
            project.limit_to_replaceable(volume, &row, target)?;
            let left = project.other_paths(&volume.keys, self, rows, members, now);
            session.warn_all(&left.warnings);
            remaining.extend(left.commands);
        }

        let request = RestoreSnapshots {
            node: target.id,
            app: users.first().map_or(&row.repository.app, |user| &user.app).clone(),
            volumes,
            mode: if self.new_name.is_some() { RestoreMode::Create } else { RestoreMode::Replace },
            from: self.from.clone(),
        };
        self.show_caveats(session, apps, &request, &row);

        Ok(PlannedRestore {
            what: describe(&request.volumes, &target.name, &row.snapshot, now),
            request,
            node: target.name.clone(),
            snapshot: row.snapshot,
            services: services_of(&users),
            remaining,
        })
    }

    /// Returns the snapshot that `--at` names. Fails if there is none, or if the name is ambiguous.
    fn choose_snapshot(
        &self,
        apps: &AppRecords,
        members: &[Member],
        rows: &[HistoryRow],
        now: Timestamp,
    ) -> Result<HistoryRow, CommandError> {
        let mut rows = self.candidates(apps, members, rows)?;
        let unrelated = self.unrelated_apps(members, apps)?;
        rows.retain(|row| !unrelated.contains(&row.repository.app));

        check_unique_name(&rows, &self.volume, &self.at)?;
        check_single_fork(&rows, &self.at)?;
        let chosen = select_snapshot(&rows, &self.at, now).cloned();
        chosen.ok_or_else(|| no_snapshot_error(&self.volume, &self.at, self.from.as_ref()))
    }

    /// Returns the project directory whose paths are restored one by one, or `None` if the volume
    /// `name` is restored as a whole.
    fn project<'a>(&self, apps: &'a AppRecords, name: &str) -> Option<ProjectDirectory<'a>> {
        if self.new_name.is_some() { None } else { ProjectDirectory::find(apps, name) }
    }

    /// Returns the `rows` that can be restored. For a project directory, skips the snapshots that
    /// have no path of the member that `--node` names.
    fn candidates(
        &self,
        apps: &AppRecords,
        members: &[Member],
        rows: &[HistoryRow],
    ) -> Result<Vec<HistoryRow>, CommandError> {
        let mut rows = rows.to_vec();
        if let Some(name) = &self.node
            && let Some(project) = self.project(apps, &self.volume)
        {
            let node = find_member(members, name)?.id;
            let has_paths = |row: &HistoryRow| !project.replaceable_paths(row, node).is_empty();
            // Otherwise a later check explains why this member cannot get the snapshot.
            if rows.iter().any(has_paths) {
                rows.retain(has_paths);
            }
        }
        Ok(rows)
    }

    /// Chooses the member that gets the data. A volume that apps use is restored on its owner.
    fn target<'a>(
        &self,
        members: &'a [Member],
        apps: &AppRecords,
        row: &HistoryRow,
    ) -> Result<&'a Member, CommandError> {
        let named = self.node.as_ref().map(|name| find_member(members, name)).transpose()?;
        let owners: BTreeSet<NodeId> =
            uses_of_volume(apps, &self.volume).iter().filter_map(|volume| volume.node).collect();
        let reachable = || members.iter().filter(|member| member.status == Status::Alive);
        let find_reachable = |node: NodeId| reachable().find(|member| member.id == node);

        if owners.is_empty() || self.new_name.is_some() {
            let kept = KeptVolume::find(apps, &self.volume);
            let last_owners = kept.iter().filter_map(|kept| kept.owner);
            let mut preferred = owners
                .iter()
                .copied()
                .chain(last_owners)
                .chain([row.repository.owner, row.holder_id]);
            return named
                .or_else(|| preferred.find_map(find_reachable))
                .or_else(|| reachable().find(|member| member.role.may(Purpose::TransferVolumes)))
                .ok_or_else(|| CommandError::user("no member is reachable"));
        }

        // Each owner of a project directory has different paths of it.
        let mut fitting = owners.clone();
        if let Some(project) = self.project(apps, &self.volume)
            && owners.len() > 1
        {
            fitting.retain(|owner| !project.replaceable_paths(row, *owner).is_empty());
        }
        let only = if fitting.len() == 1 { fitting.first().copied() } else { None };
        let node = named.map(|member| member.id).or(only).unwrap_or(row.repository.owner);
        if owners.contains(&node)
            && let Some(owner) = find_reachable(node)
        {
            return Ok(owner);
        }

        let volume = &self.volume;
        let message = format!(
            "{volume} can only be restored in place on the member that has it, and that member must \
                 be reachable"
        );
        Err(CommandError::user(message).with_hint(format!(
            "run `raptor volume recover {volume}` to recover it on another member, or use `--as NEW` to \
             unpack the snapshot anywhere"
        )))
    }

    /// Returns the uses that apps make of `volumes` on the member `target`.
    ///
    /// # Errors
    ///
    /// Fails if `--as` names the volume of an app, or if one of the volumes is on another member.
    fn users_on(
        &self,
        apps: &AppRecords,
        volumes: &[VolumeRestore],
        target: &Member,
    ) -> Result<Vec<AppVolume>, CommandError> {
        let mut found = Vec::new();
        for VolumeRestore { name, .. } in volumes {
            let users = uses_of_volume(apps, name);
            let Some(AppVolume { app, .. }) = users.first() else { continue };
            if self.new_name.is_some() {
                return Err(CommandError::user(format!(
                    "the volume {name} of {app} exists already"
                )));
            }
            if users.iter().all(|user| user.node.is_some_and(|node| node != target.id)) {
                return Err(CommandError::user(format!("{name} is not on {} now", target.name))
                    .with_hint("stop the services, and restore each volume without --all"));
            }
            found.extend(users.into_iter().filter(|user| user.node == Some(target.id)));
        }
        Ok(found)
    }

    /// Tells the user how the snapshot differs from what they may expect to get back.
    fn show_caveats(
        &self,
        session: &Session,
        apps: &AppRecords,
        request: &RestoreSnapshots,
        row: &HistoryRow,
    ) {
        let others = abridged_list(
            row.volumes.iter().filter(|name| **name != self.volume),
            LISTED_NAMES_MAX,
        );
        if !others.is_empty() && self.new_name.is_some() {
            session.note(&format!("the snapshot also has {others}, which --as does not unpack"));
        } else if !others.is_empty() && !self.all {
            session.note(&format!("the snapshot also has {others}; --all restores them together"));
        }

        let mut wanted: BTreeSet<String> =
            request.volumes.iter().map(|volume| volume.source.clone()).collect();
        if self.all
            && let Some(record) = apps.get(&request.app)
            && let Some(group) = volume_group(&request.app, record, request.node)
        {
            wanted.extend(group.volumes.into_iter().map(|volume| volume.name));
        }
        session.warn_all(&missing_data(&row.snapshot, &wanted));

        if row.kind == SnapshotKind::Fork || row.name.starts_with(REPLACED_FILES_PREFIX) {
            session
                .note("warning: this snapshot's data may be much older than the time it was saved");
        }
    }

    /// Returns the apps that have a different volume under the same name as the volume to restore.
    ///
    /// # Errors
    ///
    /// Fails if several apps have such a volume on different members, and `--node` does not choose.
    fn unrelated_apps(
        &self,
        members: &[Member],
        apps: &AppRecords,
    ) -> Result<Vec<AppName>, CommandError> {
        if self.new_name.is_some() {
            return Ok(Vec::new());
        }

        let owner_in = |app: &AppName| apps.get(app)?.owners.get(self.volume.as_str()).copied();
        let users = uses_of_volume(apps, &self.volume);
        let mut owners: BTreeSet<NodeId> = if users.is_empty() {
            apps.keys().filter_map(owner_in).collect()
        } else {
            users.iter().filter_map(|user| owner_in(&user.app)).collect()
        };
        if let Some(name) = &self.node {
            let named = find_member(members, name)?.id;
            owners.retain(|owner| *owner == named);
        }
        if owners.len() > 1 {
            return Err(CommandError::usage(format!("several apps have a volume {}", self.volume))
                .with_hint("choose the member with --node NAME"));
        }

        let Some(target) = owners.first() else { return Ok(Vec::new()) };
        let unrelated =
            apps.keys().filter(|app| owner_in(app).is_some_and(|owner| owner != *target));
        Ok(unrelated.cloned().collect())
    }

    /// Returns whether the volume `source` is restored as a Docker volume instead of a directory.
    /// Unless the user has chosen a driver, the apps that use the volume decide, because they would
    /// not see data that is restored with the other driver.
    fn is_for_container(&self, apps: &AppRecords, snapshot: &Snapshot, source: &str) -> bool {
        if let Some(driver) = self.driver {
            return driver == VolumeDriver::Docker;
        }

        let was_container = snapshot.volumes.get(source).is_some_and(|taken| taken.is_container);
        let users = uses_of_volume(apps, source);
        if users.iter().any(|user| user.is_docker_volume == was_container) {
            return was_container;
        }
        users.first().map_or(was_container, |user| user.is_docker_volume)
    }

    /// Returns the volumes to restore. The volume that the user named comes first.
    fn volumes(&self, apps: &AppRecords, row: &HistoryRow) -> Vec<VolumeRestore> {
        let HistoryRow { repository, holder_id, snapshot, .. } = row;
        let others = row.volumes.iter().filter(|name| self.all && **name != self.volume);
        let volume = |source: &String| VolumeRestore {
            name: self.new_name.as_ref().unwrap_or(source).clone(),
            is_container: self.is_for_container(apps, snapshot, source),
            snapshot: snapshot.id.clone(),
            source: source.clone(),
            keys: BTreeSet::new(),
            kept_paths: BTreeSet::new(),
            computer: None,
            holder: *holder_id,
            repository: repository.clone(),
        };
        [&self.volume].into_iter().chain(others).map(volume).collect()
    }
}

/// Returns the distinct services in `users`, as pairs of app and service name.
fn services_of(users: &[AppVolume]) -> Vec<(AppName, ServiceName)> {
    let mut services = BTreeSet::new();
    for user in users {
        services.extend(user.services.iter().map(|service| (user.app.clone(), service.clone())));
    }
    services.into_iter().collect()
}

/// Describes a restore for its plan, its confirmation and its event.
fn describe(volumes: &[VolumeRestore], node: &Name, snapshot: &Snapshot, now: Timestamp) -> String {
    let names = volumes.iter().map(|volume| name_with_paths(&volume.name, &volume.keys));
    let names = names.collect::<Vec<_>>().join(", ");
    let part = if snapshot.is_damaged { "what is left of the damaged" } else { "the" };
    let time = snapshot.at.format_time_of_day(now);
    format!(
        "{names} on {node} from {part} snapshot {}, saved at {time}",
        snapshot.name_or_short_id()
    )
}

/// Returns a warning for each of the `wanted` volumes that `snapshot` lacks in whole or in part.
fn missing_data(snapshot: &Snapshot, wanted: &BTreeSet<String>) -> Vec<String> {
    let mut lines = Vec::new();
    for name in wanted {
        match snapshot.volumes.get(name) {
            None => lines.push(format!("the snapshot lacks {name}, which keeps its present data")),
            Some(taken) if taken.is_incomplete => lines.push(format!(
                "the snapshot of {name} lacks paths that were too long, too deep or too large"
            )),
            Some(_) => {}
        }
    }
    lines
}

/// A restore whose snapshot and target member have been chosen.
struct PlannedRestore {
    request: RestoreSnapshots,
    node: Name,
    snapshot: Snapshot,
    /// The services that will restart, as pairs of app and service name.
    services: Vec<(AppName, ServiceName)>,
    /// The description of the restore for its plan, its prompt and its journal event.
    what: String,
    /// The commands that restore the paths of a project directory which are in other snapshots.
    remaining: BTreeSet<String>,
}

impl PlannedRestore {
    async fn perform(
        self,
        session: &Session,
        connection: &Connection,
        interrupt: &Interrupt,
    ) -> Result<SnapshotRestored, CommandError> {
        let Self { request, node, snapshot, services, what, remaining } = self;
        let mut names = request.volumes.iter().map(|volume| volume.name.clone());
        let name = names.next().unwrap_or_default();
        let others = names.collect();

        let replaces = request.mode == RestoreMode::Replace;
        if replaces || snapshot.is_damaged {
            let restarts =
                services.iter().map(|(app, service)| format!("; {app}/{service} restarts"));
            let restarts = restarts.collect::<Vec<_>>().concat();
            confirm(
                session,
                &format!("restore {what} (the current data is saved first{restarts})"),
            )
            .await?;
        }

        let request = RestoreVolumes { restore: request, snapshot: snapshot.clone() };
        let unpacking = connection.client.call(&request);
        let VolumeRestoreResult { saved_as, warnings, stopped_tasks, .. } =
            until_interrupted("the snapshot to be unpacked", unpacking, interrupt).await?;
        session.warn_all(&warnings);
        let event = AuditEvent::new(EventKind::Volume, &name, &format!("restored {what}"));
        journal::record(session, &connection.client, vec![event]).await;
        let was_stopped = |task: &TaskReport| stopped_tasks.contains(&task.id);
        session.warn_all(
            &wait_and_report_unready(&connection.client, &services, &node, was_stopped, interrupt)
                .await?,
        );

        let at = snapshot.at;
        let snapshot = snapshot.name_or_short_id().to_owned();
        let saved_as = saved_as.into_iter().next();
        Ok(SnapshotRestored { restored: name, others, node, snapshot, at, saved_as, remaining })
    }
}

/// The result of restoring a snapshot.
#[derive(Debug, Serialize)]
pub struct SnapshotRestored {
    /// The name of the restored volume.
    pub restored: String,
    /// The other volumes that were restored with it because of `--all`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    /// The member that has the restored data.
    pub node: Name,
    /// The label of the restored snapshot.
    pub snapshot: String,
    /// When the snapshot was taken.
    pub at: Timestamp,
    /// The name under which the replaced data was saved. `None` if nothing had to be saved.
    pub saved_as: Option<DataName>,
    /// The commands that restore the paths of a project directory which are in other snapshots.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub remaining: BTreeSet<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_names_the_volumes_that_its_snapshot_lacks_in_whole_or_in_part() {
        let mut snapshot = Snapshot::default();
        snapshot.volumes.entry("db".to_owned()).or_default();
        snapshot.volumes.entry("deep".to_owned()).or_default().is_incomplete = true;

        let lines = missing_data(&snapshot, &["db", "deep", "media"].map(str::to_owned).into());

        assert_eq!(lines.len(), 2);
        assert!(lines[0].contains("deep lacks paths"), "{lines:?}");
        assert!(lines[1].contains("lacks media"), "{lines:?}");
    }
}
