//! Paths of the project folder. Here they are only named: the deploy reads what is there.

use raptor_model::manifest::{mark_written, project_paths, writable_paths};
use raptor_model::service::{MountSource, Replicas, paths_overlap};

use crate::load::{below, join, parent};
use crate::read::Reader;
use crate::yaml::{Map, Place};

/// Whether a path as written is the same wherever the project folder is.
pub(super) fn is_absolute(written: &str) -> bool {
    written.starts_with(['/', '~'])
}

/// The absolute form of a path that is written at `place`.
pub(super) fn absolute(reader: &Reader<'_>, written: &str, place: Place) -> String {
    let Some(rest) = written.strip_prefix('~') else {
        return join(reader.notes.folder(place), written);
    };
    let home = reader.notes.variable(place, "HOME").unwrap_or_else(|| "/root".to_owned());
    join("/", &format!("{home}/{rest}"))
}

/// The absolute `path` as a path of the project folder.
pub(super) fn source(reader: &Reader<'_>, path: &str, is_written: bool) -> MountSource {
    let folder = join("/", &reader.request.folder);
    let (mut base, mut levels) = (folder.as_str(), Vec::new());
    while path != base && below(base, path).is_none() && base != "/" {
        base = parent(base);
        levels.push("..");
    }
    if levels.is_empty() {
        levels.push(".");
    }
    levels.extend(below(base, path).filter(|rest| !rest.is_empty()));
    MountSource::Project { path: levels.join("/"), digest: String::new(), is_written }
}

/// Refuses a path at which there is nothing. A folder cannot be read as text, but it is there.
pub(super) fn require(reader: &mut Reader<'_>, path: &str, written: &str, place: Place) {
    if matches!(reader.files.read(path), Ok(None)) {
        reader.notes.refuse(place, format!("the file {written} is not there"), "");
    }
}

/// What one service writes, all that mount it must see.
pub(super) fn share(reader: &mut Reader<'_>, nodes: &Map) {
    let written = writable_paths(&reader.reading.app);
    let folder = &reader.request.folder;
    for (name, service) in &mut reader.reading.app.services {
        mark_written(service, &written);
        let node = nodes.get(name).map(|node| node.get("volumes").unwrap_or(node));
        let place = node.map(|node| node.place).unwrap_or_default();
        let has_replicas = matches!(service.replicas, Replicas::Count(2..) | Replicas::Global);
        for mount in project_paths(service) {
            let path = mount.path;
            if has_replicas && mount.is_written && !mount.read_only {
                let reason =
                    format!("{name} may write {path}, so it runs only on the member that has it");
                reader.notes.warn(place, reason, "Add `:ro` if the service only reads it");
            }
            if !mount.read_only && (path == ".." || path.starts_with("../")) {
                let reason = format!(
                    "{name} writes this app's own copy of {path}, which other apps do not see"
                );
                reader.notes.warn(
                    place,
                    reason,
                    "Use an absolute path to share it, or add `:ro` if the service only reads it",
                );
            }
            // A member keeps `..` beside `.`, not above it.
            let is_apart = |other: &&String| {
                paths_overlap(&join(folder, path), &join(folder, other))
                    && !paths_overlap(path, other)
            };
            if let Some(other) = written.iter().find(is_apart) {
                let reason = format!("{path} does not show what is written to {other}");
                reader.notes.warn(
                    place,
                    reason,
                    "Move the Compose file to the folder that has both",
                );
            }
        }
    }
}
