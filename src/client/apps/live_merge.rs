//! Finds the directories in which a deploy would mix local files with files that a service has
//! written.
//!
//! A merge works file by file. If a database on this host and a database in the cluster both write
//! to `./data`, the result is a set of files that neither can read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use raptor_api::ApiClient;
use raptor_model::manifest::{Entry, path_in_app_directory, project_paths, subtree_digest};
use raptor_model::service::paths_overlap;
use raptor_model::{AppRecord, AppSpec, NodeId};
use raptor_planner::services::survey::{MemberInventory, Survey};
use raptor_sys::task::spawn_blocking;

use crate::apps::project_scan::Scan;
use crate::error::CommandError;

/// The files that deploys have put into a directory in which a service may have written.
#[derive(Debug, PartialEq, Eq)]
enum DeployedFiles {
    /// The member of the directory did not respond.
    Unknown,
    /// The digests of the files, one for each member on which a service has written.
    Digests(BTreeSet<String>),
}

/// Returns the writable project directories of `spec` in which a service has written, and whose
/// local files in `directory` differ from the deployed files. `record` says where the data is.
///
/// # Errors
///
/// Fails if the agent does not respond, or if a local file cannot be read.
pub(super) async fn find_live_merges(
    client: &ApiClient,
    directory: &Path,
    spec: &AppSpec,
    record: &AppRecord,
) -> Result<Vec<String>, CommandError> {
    let scan = Scan::new(directory)?;
    let mut paths = BTreeSet::new();
    for mount in spec.services.values().flat_map(project_paths) {
        // A single file is replaced as a whole, and only if the service has left it alone.
        if mount.is_written && directory.join(mount.path).is_dir() {
            paths.insert(scan.resolve(mount.path)?);
        }
    }
    paths.retain(|path| !owners(record, path).is_empty());
    if paths.is_empty() {
        return Ok(Vec::new());
    }

    let survey = Survey {
        app: spec.name.clone(),
        is_needed: true,
        compared_paths: paths.clone(),
        ..Survey::default()
    };
    let members = client.call(&survey).await?;
    let mut written = BTreeMap::new();
    for path in paths {
        if let Some(deployed) = deployed_files(&members, &owners(record, &path), &path) {
            written.insert(path, deployed);
        }
    }

    let directory = PathBuf::from(directory);
    let compared = spawn_blocking(move || locally_changed(&directory, written));
    compared.await.map_err(|error| CommandError::bug(error.to_string()))?
}

/// Returns the members that have data in the project path `path`.
fn owners(record: &AppRecord, path: &str) -> BTreeSet<NodeId> {
    let mut owners = BTreeSet::new();
    for (key, owner) in &record.owners {
        if paths_overlap(key.as_str(), path) {
            owners.insert(*owner);
        }
    }
    for (key, members) in &record.ownership.global_volumes {
        if paths_overlap(key.as_str(), path) {
            owners.extend(members);
        }
    }
    owners
}

/// Returns `None` if all `owners` report that no service has written in `path`.
fn deployed_files(
    members: &[MemberInventory],
    owners: &BTreeSet<NodeId>,
    path: &str,
) -> Option<DeployedFiles> {
    let mut digests = BTreeSet::new();
    for member in members.iter().filter(|member| owners.contains(&member.node)) {
        let Some(inventory) = &member.inventory else { return Some(DeployedFiles::Unknown) };
        digests.extend(inventory.written_directories.get(path).cloned());
    }
    if digests.is_empty() { None } else { Some(DeployedFiles::Digests(digests)) }
}

/// Returns those of the `written` directories whose local files would be merged into them.
fn locally_changed(
    directory: &Path,
    written: BTreeMap<String, DeployedFiles>,
) -> Result<Vec<String>, CommandError> {
    let mut changed = Vec::new();
    for (path, deployed) in written {
        let mut scan = Scan::new(directory)?;
        scan.add(&path)?;
        if scan.tree.values().all(Entry::is_directory) {
            continue;
        }

        let local = subtree_digest(&scan.tree, &path_in_app_directory(&path));
        if deployed != DeployedFiles::Digests([local].into()) {
            changed.push(path);
        }
    }
    Ok(changed)
}
