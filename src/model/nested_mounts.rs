//! Finds the mounts whose source another task can replace with a link.
//!
//! If a task writes `./data` and a container mounts `./data/sub`, the task can replace `sub` with a link to any
//! directory of the host, and the engine follows that link. The agent therefore pins such a mount (decision 52).

use serde::{Deserialize, Serialize};

use crate::service::{Mount, MountSource, Runtime, paths_overlap};
use crate::{AppSpec, ServiceSpec};

/// A task that writes one of these directories controls its host anyway, and they contain regular links.
pub fn is_system_directory(path: &str) -> bool {
    ["/", "/dev", "/etc", "/proc", "/run", "/sys", "/var/run"].contains(&path)
}

/// A mount of an absolute path, directly or as the `device` of a volume.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostMount {
    pub path: String,
    pub is_writable: bool,
    /// False for a process, which follows links with its own rights.
    pub is_of_container: bool,
    /// The mount's entry in [`ServiceSpec::nested_mounts`].
    pub pinned_below: Option<String>,
}

pub fn host_mounts(app: &AppSpec, service: &ServiceSpec) -> Vec<HostMount> {
    let mut mounts = Vec::new();
    for mount in &service.mounts {
        let Some(path) = source_path(app, mount).filter(|path| path.starts_with('/')) else {
            continue;
        };
        mounts.push(HostMount {
            path: path.to_owned(),
            is_writable: !mount.read_only && !is_system_directory(path),
            is_of_container: service.runtime != Runtime::Process,
            pinned_below: service.nested_mounts.get(&mount.target).cloned(),
        });
    }
    mounts
}

/// A mounted path, and a path above it that a task can write. Both are written as in [`MountSource`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nesting {
    pub inner: String,
    pub outer: String,
}

/// The engine mounts the `device` of a volume by itself, so the agent cannot pin it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{service} mounts {} through a volume, and a service that writes {} could replace it with a link to any \
     directory of the host",
    .nesting.inner,
    .nesting.outer
)]
pub struct NestedVolume {
    pub service: String,
    pub nesting: Nesting,
}

/// Sets [`ServiceSpec::nested_mounts`] for all services of `app`.
///
/// # Errors
///
/// Fails if a nested mount cannot be pinned.
pub fn mark_nested_mounts(app: &mut AppSpec) -> Result<(), NestedVolume> {
    let writable: Vec<String> =
        app.services.values().flat_map(|service| writable_paths(app, service)).collect();

    let mut services = app.services.clone();
    for (name, service) in &mut services {
        service.nested_mounts.clear();
        if service.runtime == Runtime::Process {
            continue;
        }

        for mount in &service.mounts {
            let Some(inner) = source_path(app, mount) else { continue };
            let above = writable.iter().filter(|outer| is_below(inner, outer));
            let Some(outer) = above.min_by_key(|outer| outer.len()) else { continue };

            if matches!(mount.source, MountSource::Volume { .. }) {
                let nesting = Nesting { inner: inner.to_owned(), outer: outer.clone() };
                return Err(NestedVolume { service: name.clone(), nesting });
            }
            service.nested_mounts.insert(mount.target.clone(), outer.clone());
        }
    }
    app.services = services;
    Ok(())
}

/// A service, and the revision of the app that it belongs to.
#[derive(Debug, Clone, Copy)]
pub struct ServiceRevision<'a> {
    pub app: &'a AppSpec,
    pub service: &'a ServiceSpec,
}

impl ServiceRevision<'_> {
    /// Finds a mount of this service that `writer` can replace, and that no pin protects from `writer`.
    ///
    /// That happens only between two revisions, because [`mark_nested_mounts`] sees one revision.
    pub fn mount_exposed_to(self, writer: ServiceRevision<'_>) -> Option<Nesting> {
        if self.service.runtime == Runtime::Process {
            return None;
        }

        for outer in writable_paths(writer.app, writer.service) {
            for mount in &self.service.mounts {
                let Some(inner) = source_path(self.app, mount) else { continue };
                // A pin trusts the path down to its own outer directory.
                let trusted = self.service.nested_mounts.get(&mount.target);
                if is_below(trusted.map_or(inner, String::as_str), &outer) {
                    return Some(Nesting { inner: inner.to_owned(), outer });
                }
            }
        }
        None
    }
}

/// The path of a mount that other mounts may share. Copies of project files are private to their mount.
fn source_path<'a>(app: &'a AppSpec, mount: &'a Mount) -> Option<&'a str> {
    match &mount.source {
        MountSource::HostPath { path } | MountSource::Project { path, is_written: true, .. } => {
            Some(path)
        }
        MountSource::Volume { name, .. } => {
            let (directory, _) = app.volumes.get(name)?.bound_folder()?;
            Some(directory.trim_end_matches('/')).filter(|directory| directory.starts_with('/'))
        }
        _ => None,
    }
}

fn writable_paths(app: &AppSpec, service: &ServiceSpec) -> Vec<String> {
    let writable = service.mounts.iter().filter(|mount| !mount.read_only);
    let paths = writable.filter_map(|mount| source_path(app, mount));
    paths.filter(|path| !is_system_directory(path)).map(str::to_owned).collect()
}

fn is_below(inner: &str, outer: &str) -> bool {
    inner.len() > outer.len() && paths_overlap(inner, outer)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Reads `PATH` or `PATH:ro`. A path without a dot or slash at its start names a volume.
    fn mount(text: &str) -> Value {
        let path = text.trim_end_matches(":ro");
        let source = match path.chars().next() {
            Some('/') => json!({"type": "host_path", "path": path}),
            Some('.') => json!({"type": "project", "path": path, "is_written": true}),
            _ => json!({"type": "volume", "name": path}),
        };
        json!({"target": path, "source": source, "read_only": path != text})
    }

    fn app(writer: &[&str], reader: &[&str]) -> Result<AppSpec, NestedVolume> {
        let service = |mounts: &[&str]| json!({"mounts": mounts.iter().copied().map(mount).collect::<Vec<_>>()});
        let mut app = serde_json::from_value(json!({
            "services": {"writer": service(writer), "reader": service(reader)},
            "volumes": {"bound": {"driver_options": {"o": "bind", "device": "/srv/bound/"}}},
        }))
        .unwrap();
        mark_nested_mounts(&mut app).map(|()| app)
    }

    #[test]
    fn mount_is_nested_in_the_outermost_path_that_a_service_writes() {
        for (writer, reader, expected) in [
            (&["./data"][..], "./data/sub:ro", Some("./data")),
            (&["./data/a", "."], "./data/a/b", Some(".")),
            (&["/srv/data"], "/srv/data/sub", Some("/srv/data")),
            (&["bound"], "/srv/bound/sub", Some("/srv/bound")),
            (&["./data"], "./data", None),
            (&["./data"], "./database", None),
            (&["./data:ro"], "./data/sub", None),
            (&["/var/run"], "/var/run/docker.sock", None),
        ] {
            let app = app(writer, &[reader]).unwrap();
            let found = app.services["reader"].nested_mounts.values().next();
            assert_eq!(found.map(String::as_str), expected, "{reader} in {writer:?}");
        }
    }

    #[test]
    fn volume_with_a_nested_device_is_rejected() {
        assert_eq!(app(&["/srv"], &["bound:ro"]).unwrap_err().service, "reader");
    }

    #[test]
    fn mount_is_exposed_only_to_a_writer_that_its_revision_does_not_know() {
        let is_exposed = |of_reader: &AppSpec, of_writer: &AppSpec| {
            let reader = ServiceRevision { app: of_reader, service: &of_reader.services["reader"] };
            let writer = ServiceRevision { app: of_writer, service: &of_writer.services["writer"] };
            reader.mount_exposed_to(writer).is_some()
        };
        let alone = app(&[], &["./data/sub"]).unwrap();
        let nested = app(&["./data"], &["./data/sub"]).unwrap();
        let wider = app(&["."], &["./data/sub"]).unwrap();

        assert!(is_exposed(&alone, &nested));
        assert!(is_exposed(&nested, &wider));
        assert!(!is_exposed(&nested, &nested));
        assert!(!is_exposed(&wider, &nested));
    }
}
