//! Limits a restore, recovery or move of a project directory to the paths that its request names.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::{AgentError, VolumeDriver};
use raptor_model::display::{abridged_list, printable_prefix};
use raptor_model::manifest::{is_within, path_in_app_directory};
use raptor_model::shell::quote_for_hint;
use raptor_model::{AppName, DataKey};
use raptor_planner::services::replication::written_paths_on;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::restore_marker_name;
use serde::{Deserialize, Serialize};

use crate::process::file_job::{FileJob, LONG_TIMEOUT};
use crate::tasks::project_directory::parts::{PathSelection, SelectionMismatch};
use crate::volumes::local::OwnVolumes;
use crate::volumes::restore::staging::staging_volume_name;
use crate::volumes::unavailable;

const PATHS_SHOWN_MAX: usize = 5;
const PATH_LENGTH_MAX: usize = 100;

/// Returns whether `volume` is a project directory, whose keys are relative paths.
fn has_paths(volume: &VolumeRestore) -> bool {
    volume.keys.iter().any(DataKey::is_project_path)
}

/// Returns `request` with a distinct volume name for each part of a project directory, so that the
/// parts are unpacked separately. A project directory has several parts if its paths come from
/// several snapshots. The first part keeps its name.
pub(super) fn with_distinct_names(request: &RestoreSnapshots) -> RestoreSnapshots {
    let mut renamed = request.clone();
    let mut names = BTreeSet::new();
    for (index, volume) in renamed.volumes.iter_mut().enumerate() {
        if has_paths(volume) && !names.insert(volume.name.clone()) {
            volume.name = format!("{}.{index}", volume.name);
        }
    }
    renamed
}

/// Merges the separately unpacked parts of a project directory into the first part, and returns a
/// request that names the directory once. `unpacked` comes from [`with_distinct_names`].
///
/// If each part replaced its paths separately, tasks would start and snapshots would be taken while
/// the other paths are missing.
pub(super) async fn join_parts(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    unpacked: &[VolumeRestore],
) -> Result<RestoreSnapshots, AgentError> {
    let mut volumes: Vec<VolumeRestore> = Vec::new();
    for (part, renamed) in request.volumes.iter().zip(unpacked) {
        let is_first_part = |known: &VolumeRestore| has_paths(part) && known.name == part.name;
        let Some(index) = volumes.iter().position(is_first_part) else {
            volumes.push(part.clone());
            continue;
        };
        let first = &mut volumes[index];
        let destination = staging_volume_name(first);
        let source = staging_volume_name(renamed);

        // The author of either snapshot may have planted a link where the other snapshot's paths
        // belong.
        let taken = requested_paths(own, request, part).taken;
        let selection = PathSelection { taken, kept: paths_of(&first.keys) };
        prune(own, &destination, requested_paths(own, request, first)).await?;
        prune(own, &source, selection.clone()).await?;

        first.keys.extend(selection.taken.iter().cloned().map(DataKey::ProjectPath));
        own.replace_content(VolumeDriver::Directory, &destination, &source, Some(selection))
            .await?;
    }
    Ok(RestoreSnapshots { volumes, ..request.clone() })
}

/// Deletes everything from the staged volume `name`, except the paths that `selection` restores.
async fn prune(
    own: &OwnVolumes,
    name: &str,
    selection: PathSelection,
) -> Result<SelectionMismatch, AgentError> {
    let root = own.directory_of(VolumeDriver::Directory, name).await?;
    PruneProject { root, selection }.run().await.map_err(|error| unavailable(&error))
}

/// Chooses which paths of a project directory the snapshot `volume` restores, and deletes the other
/// paths from the unpacked snapshot. Returns the paths to exchange, or `None` if the whole volume
/// can be exchanged in one step.
pub(super) async fn select_paths(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
    warnings: &mut Vec<String>,
) -> Result<Option<PathSelection>, AgentError> {
    if !has_paths(volume) {
        return Ok(None);
    }

    let name = &volume.name;
    let is_restore = request.mode == RestoreMode::Replace;
    let is_intact = own.locate_files(VolumeDriver::Directory, name).await?.is_some()
        && own.locate_files(VolumeDriver::Directory, &restore_marker_name(name)).await?.is_none();

    let mut selection = requested_paths(own, request, volume);
    let named = paths_of(&volume.keys);
    let mut expected = named.clone();
    if is_restore && !is_intact && volume.repository.owner == own.me {
        // No recovery names these paths, but they were lost with the directory.
        for path in paths_of(&stationary_paths(own, &request.app, name)) {
            selection.kept.remove(&path);
            selection.taken.insert(path.clone());
            expected.insert(path);
        }
    }

    let pruned = prune(own, &staging_volume_name(volume), selection.clone()).await?;
    if !pruned.dropped.is_empty() {
        let paths = format_paths(&pruned.dropped);
        warnings.push(format!("these paths in the snapshot of {name} were not used: {paths}"));
    }

    for path in pruned.missing.intersection(&expected) {
        let mut present = named.difference(&pruned.missing);
        let is_nested = present
            .any(|outer| is_within(&path_in_app_directory(path), &path_in_app_directory(outer)));
        let outcome = if is_restore && is_intact && !is_nested {
            selection.taken.remove(path);
            selection.kept.insert(path.clone());
            "keeps its present data"
        } else {
            "has no data now"
        };
        warnings.push(format!("the snapshot of {name} lacks {path}, which {outcome}"));
    }

    if selection.kept.is_empty() {
        return Ok(None);
    }
    if is_intact {
        return Ok(Some(selection));
    }

    let lost =
        format!("{name} was missing or incomplete, and lacks {}", format_paths(&selection.kept));
    if !is_restore {
        return Err(AgentError::Conflict(format!("{lost}; restore that data first")));
    }
    warnings.push(format!("{lost} until another snapshot provides that data"));
    Ok(None)
}

/// Returns this member's paths in the directory `name` that only global services or earlier
/// revisions write.
fn stationary_paths(own: &OwnVolumes, app: &AppName, name: &str) -> BTreeSet<DataKey> {
    let Some(record) = own.apps.get(app) else { return BTreeSet::new() };
    let uses = own.uses(VolumeDriver::Directory, name);

    let mut paths = written_paths_on(record, own.me);
    paths.retain(|path| uses.iter().all(|used| !used.ownership_keys.contains(path)));
    paths
}

/// Returns which paths of a project directory are taken from the snapshot `volume`, and which keep
/// their files.
fn requested_paths(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
) -> PathSelection {
    let mut taken = volume.keys.clone();
    let mut kept = volume.kept_paths.clone();

    if let Some(record) = own.apps.get(&request.app) {
        kept.extend(written_paths_on(record, own.me));

        // Paths that only earlier revisions write come along, because the author may never return.
        let uses = own.uses(VolumeDriver::Directory, &volume.name);
        for path in written_paths_on(record, volume.repository.owner) {
            let is_used = record.ownership.global_volumes.contains_key(&path)
                || uses.iter().any(|used| used.ownership_keys.contains(&path));
            if request.mode == RestoreMode::BecomeOwner && !is_used && !kept.contains(&path) {
                taken.insert(path);
            }
        }
    }

    kept.retain(|path| !volume.keys.contains(path));
    PathSelection { taken: paths_of(&taken), kept: paths_of(&kept) }
}

fn format_paths(paths: &BTreeSet<String>) -> String {
    let quoted = paths.iter().map(|path| quote_for_hint(printable_prefix(path, PATH_LENGTH_MAX)));
    abridged_list(quoted, PATHS_SHOWN_MAX)
}

/// A job that deletes everything but the selected paths from an unpacked snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct PruneProject {
    root: PathBuf,
    selection: PathSelection,
}

impl FileJob for PruneProject {
    const NAME: &'static str = "prune-project";
    const TIMEOUT: Duration = LONG_TIMEOUT;
    type Output = SelectionMismatch;

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(self.selection.prune(&self.root)?)
    }
}

fn paths_of(keys: &BTreeSet<DataKey>) -> BTreeSet<String> {
    keys.iter().map(ToString::to_string).collect()
}
