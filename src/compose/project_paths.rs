//! Resolves mounts of paths in the project directory. This module only records the paths; the
//! deploy reads and uploads their contents.

use raptor_model::manifest::{mark_live_data_mounts, project_paths, writable_paths};
use raptor_model::service::{MountSource, Replicas, paths_overlap};

use crate::load::{parent, relative_to, resolve_lexically};
use crate::read::Reader;
use crate::yaml::{Location, Map};

/// Returns whether a path from a Compose file is independent of the project directory: it starts
/// with `/` or `~`.
pub(super) fn is_absolute(written: &str) -> bool {
    written.starts_with(['/', '~'])
}

/// Resolves a path that appears at `location` in a Compose file to an absolute path, expanding `~`.
pub(super) fn resolve_absolute(reader: &Reader<'_>, written: &str, location: Location) -> String {
    let Some(rest) = written.strip_prefix('~') else {
        return resolve_lexically(reader.diagnostics.base_directory_at(location), written);
    };
    let home =
        reader.diagnostics.lookup_variable(location, "HOME").unwrap_or_else(|| "/root".to_owned());
    resolve_lexically("/", &format!("{home}/{rest}"))
}

/// Returns the mount source for the absolute `path`, expressed relative to the project directory.
pub(super) fn relative_mount_source(
    reader: &Reader<'_>,
    path: &str,
    is_written: bool,
) -> MountSource {
    let directory = resolve_lexically("/", &reader.request.directory);
    let mut base = directory.as_str();
    let mut levels = Vec::new();
    while path != base && relative_to(base, path).is_none() && base != "/" {
        base = parent(base);
        levels.push("..");
    }
    if levels.is_empty() {
        levels.push(".");
    }
    levels.extend(relative_to(base, path).filter(|rest| !rest.is_empty()));
    MountSource::Project { path: levels.join("/"), digest: String::new(), is_written }
}

/// Records an error if nothing exists at `path`. Read errors are ignored, because `path` may be a
/// directory.
pub(super) fn require_exists(
    reader: &mut Reader<'_>,
    path: &str,
    written: &str,
    location: Location,
) {
    if matches!(reader.files.read(path), Ok(None)) {
        reader.diagnostics.reject(
            location,
            format!("the file {written} does not exist"),
            "Create it, or correct the path",
        );
    }
}

/// If any service can write to a project path, marks that path as written in every service that
/// mounts it. All of them then see the same data. Also warns about mounts that will not behave as
/// they do under Compose.
pub(super) fn share_written_paths(reader: &mut Reader<'_>, nodes: &Map) {
    let written = writable_paths(&reader.reading.app);
    let directory = &reader.request.directory;
    for (name, service) in &mut reader.reading.app.services {
        mark_live_data_mounts(service, &written);
        let node = nodes.get(name.as_str()).map(|node| node.get("volumes").unwrap_or(node));
        let location = node.map_or_default(|node| node.location);
        let has_replicas = matches!(service.replicas, Replicas::Count(2..) | Replicas::Global);
        for mount in project_paths(service) {
            let path = mount.path;
            if has_replicas && mount.is_written && !mount.read_only {
                let reason =
                    format!("{name} may write {path}, so it runs only on the member that has it");
                reader.diagnostics.warn(location, reason, "Add `:ro` if the service only reads it");
            }
            if !mount.read_only && (path == ".." || path.starts_with("../")) {
                let reason = format!(
                    "{name} writes this app's own copy of {path}, which other apps do not see"
                );
                reader.diagnostics.warn(
                    location,
                    reason,
                    "Use an absolute path to share it, or add `:ro` if the service only reads it",
                );
            }
            // A member stores `..` beside `.` rather than above it, so the two do not overlap
            // there.
            let is_apart = |other: &&String| {
                paths_overlap(
                    &resolve_lexically(directory, path),
                    &resolve_lexically(directory, other),
                ) && !paths_overlap(path, other)
            };
            if let Some(other) = written.iter().find(is_apart) {
                let reason = format!("{path} does not show what is written to {other}");
                reader.diagnostics.warn(
                    location,
                    reason,
                    "Move the Compose file to a directory that contains both",
                );
            }
        }
    }
}
