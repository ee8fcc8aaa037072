//! Chooses the written paths of a project directory that `volume restore` replaces.

use std::collections::BTreeSet;

use raptor_model::shell::quote_for_hint;
use raptor_model::{AppRecord, AppRecords, DataKey, Member, NodeId, Timestamp};
use raptor_planner::services::replication::{paths_owned_by_author, written_paths_on};
use raptor_planner::services::restore::VolumeRestore;
use raptor_planner::services::volumes::{histories_of, project_volume_name, volumes_of};

use crate::error::CommandError;
use crate::volumes::history::{HistoryRow, select_snapshot};
use crate::volumes::restore_options::RestoreOptions;

/// The project directory of an app, whose writable paths may each have a different owner.
pub struct ProjectDirectory<'a> {
    name: String,
    record: &'a AppRecord,
    /// The paths that the deployed app writes.
    used_paths: BTreeSet<DataKey>,
}

/// The paths of a project directory that a restore does not replace.
#[derive(Default)]
pub struct OtherPaths {
    pub warnings: Vec<String>,
    /// The commands that restore these paths from other snapshots with the requested name or time.
    pub commands: BTreeSet<String>,
}

impl<'a> ProjectDirectory<'a> {
    /// Looks up the project directory that the volume `name` stands for. Returns `None` if the
    /// volume is restored as a whole instead. `apps` must include the removed apps.
    pub fn find(apps: &'a AppRecords, name: &str) -> Option<Self> {
        let (app, record) = apps.iter().find(|(app, _)| project_volume_name(app) == name)?;
        histories_of(app, record, name).next()?;

        let uses = volumes_of(app, record).into_iter().filter(|volume| volume.name == name);
        let used_paths = uses.flat_map(|volume| volume.ownership_keys).collect();
        Some(Self { name: name.to_owned(), record, used_paths })
    }

    /// Returns the paths that the snapshot of `row` may replace on `node`.
    pub fn replaceable_paths(&self, row: &HistoryRow, node: NodeId) -> BTreeSet<DataKey> {
        let mut paths = paths_owned_by_author(self.record, &row.repository, &row.snapshot);

        // A directory that no app uses can be restored on any member, which then owns the paths.
        if !self.used_paths.is_empty() {
            paths.retain(|path| self.record.owners.get(path) == Some(&node));
        }
        paths
    }

    /// Limits `volume` to the paths that the snapshot of `row` may replace. Fails if there are
    /// none.
    pub fn limit_to_replaceable(
        &self,
        volume: &mut VolumeRestore,
        row: &HistoryRow,
        target: &Member,
    ) -> Result<(), CommandError> {
        volume.keys = self.replaceable_paths(row, target.id);
        volume.kept_paths = &written_paths_on(self.record, target.id) - &volume.keys;
        if volume.keys.is_empty() {
            let message = format!(
                "the member that took this snapshot owned none of the paths of {} on {}",
                self.name, target.name
            );
            return Err(CommandError::user(message)
                .with_hint("choose another snapshot, or unpack this snapshot with `--as NEW`"));
        }
        Ok(())
    }

    /// Returns a warning for each path of the project directory that is not in `restored`, and the
    /// commands that would restore those paths. `rows` are all snapshots of the requested volume.
    pub fn other_paths(
        &self,
        restored: &BTreeSet<DataKey>,
        options: &RestoreOptions,
        rows: &[HistoryRow],
        members: &[Member],
        now: Timestamp,
    ) -> OtherPaths {
        let mut others = OtherPaths::default();
        for (path, owner) in &self.record.owners {
            if !path.is_project_path() || restored.contains(path) {
                continue;
            }
            others.warnings.push(format!("this restore leaves {path} of {} as it is", self.name));

            let Some(member) = members.iter().find(|member| member.id == *owner) else { continue };
            if options.node.as_ref().is_some_and(|named| *named != member.name) {
                continue;
            }

            let mut candidates = rows.to_vec();
            candidates.retain(|row| self.replaceable_paths(row, *owner).contains(path));
            let Some(row) = select_snapshot(&candidates, &options.at, now) else { continue };

            let mut words = vec![format!(
                "raptor volume restore {} --at {} --node {}",
                quote_for_hint(&self.name),
                quote_for_hint(row.id.get(..8).unwrap_or(&row.id)),
                member.name
            )];
            if options.all {
                words.push("--all".to_owned());
            }
            if let Some(target) = &options.from {
                words.push(format!("--from {}", quote_for_hint(target)));
            }
            others.commands.insert(words.join(" "));
        }
        others
    }
}
