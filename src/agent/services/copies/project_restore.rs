//! Limits a restore, recovery or move of a project directory to the paths that its request names.

use std::collections::BTreeSet;

use raptor_api::snapshots::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_api::{AgentError, VolumeDriver};
use raptor_model::display::{abridged_list, printable_prefix};
use raptor_model::manifest::{is_within, location};
use raptor_model::shell::hint_argument;
use raptor_planner::services::copies::paths_on;
use raptor_planner::services::volumes::restore_marker;

use crate::services::file_work::FileWork;
use crate::services::project_folder::parts::{PathSelection, Pruned};
use crate::services::volumes::OwnVolumes;

const PATHS_SHOWN_MAX: usize = 5;
const PATH_LENGTH_MAX: usize = 100;

/// Deletes the paths that `volume` must not provide from its unpacked snapshot, the volume `staged`. Returns
/// the paths to exchange, or `None` if the whole volume can be exchanged in one step.
pub(super) async fn select_paths(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
    staged: &str,
    warnings: &mut Vec<String>,
) -> Result<Option<PathSelection>, AgentError> {
    if !volume.keys.iter().any(|key| key.starts_with('.')) {
        return Ok(None);
    }

    let name = &volume.name;
    let mut selection = requested_paths(own, request, volume);
    let root = own.folder_of(VolumeDriver::Folder, staged).await?;
    let work = FileWork::PruneProject { root, selection: selection.clone() };
    let pruned: Pruned = work.run().await.map_err(AgentError::Unavailable)?;
    if !pruned.dropped.is_empty() {
        let paths = list(&pruned.dropped);
        warnings.push(format!("these paths in the snapshot of {name} were not used: {paths}"));
    }

    let is_restore = request.mode == RestoreMode::Replace;
    let is_intact = own.find(VolumeDriver::Folder, name).await?.is_some()
        && own.find(VolumeDriver::Folder, &restore_marker(name)).await?.is_none();
    for path in pruned.missing.intersection(&volume.keys) {
        let mut present = volume.keys.difference(&pruned.missing);
        let is_nested = present.any(|outer| is_within(&location(path), &location(outer)));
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

    let lost = format!("{name} was missing or incomplete, and lacks {}", list(&selection.kept));
    if !is_restore {
        return Err(AgentError::Conflict(format!("{lost}; restore that data first")));
    }
    warnings.push(format!("{lost} until another snapshot provides that data"));
    Ok(None)
}

fn requested_paths(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
) -> PathSelection {
    let mut taken = volume.keys.clone();
    let mut kept = volume.kept_paths.clone();

    if let Some(record) = own.apps.get(&request.app) {
        kept.extend(paths_on(record, own.me));

        // Paths that only earlier revisions write come along, because the author may never return.
        let uses = own.uses(VolumeDriver::Folder, &volume.name);
        for path in paths_on(record, volume.store.owner) {
            let is_used = record.global_volumes.contains_key(&path)
                || uses.iter().any(|used| used.placed_by.contains(&path));
            if request.mode == RestoreMode::TakeOver && !is_used && !kept.contains(&path) {
                taken.insert(path);
            }
        }
    }

    kept.retain(|path| !volume.keys.contains(path));
    PathSelection { taken, kept }
}

fn list(paths: &BTreeSet<String>) -> String {
    let quoted = paths.iter().map(|path| hint_argument(printable_prefix(path, PATH_LENGTH_MAX)));
    abridged_list(quoted, PATHS_SHOWN_MAX)
}
