//! Finds the mounts whose source another task can replace with a symbolic link.
//!
//! If a task writes `./data` and a container mounts `./data/sub`, the task can replace `sub` with a
//! link to any directory of the host, and Docker follows that link. The agent therefore protects
//! such a mount against being redirected, which is called pinning it.

use crate::app_names::ServiceName;
use crate::service::{Mount, MountSource, Runtime, paths_overlap};
use crate::{AppSpec, ServiceSpec};

/// Returns whether `path` is a system directory. Mounts below such a directory are not protected
/// against symbolic links. A task that can write there controls its host anyway, and these
/// directories contain legitimate links.
pub fn is_system_directory(path: &str) -> bool {
    ["/", "/dev", "/etc", "/proc", "/run", "/sys", "/var/run"].contains(&path)
}

/// The error for a volume whose `device` lies below a path that a task can write to. The task could
/// replace the `device` with a symbolic link. The agent cannot prevent that, because Docker mounts
/// the `device` by itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{service} mounts {inner} through a volume, and a service that writes {outer} could replace it with a link to \
     any directory of the host"
)]
pub struct NestedVolume {
    /// The service that mounts the volume.
    pub service: ServiceName,
    /// The host path that the volume's `device` option names.
    pub inner: String,
    /// The path above `inner` that a service writes.
    pub outer: String,
}

/// Sets [`ServiceSpec::nested_mounts`] for all services of `app`.
///
/// # Errors
///
/// Fails if a nested mount cannot be pinned.
pub fn mark_nested_mounts(app: &mut AppSpec) -> Result<(), NestedVolume> {
    let writable = writable_paths_of_app(app);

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
                return Err(NestedVolume {
                    service: name.clone(),
                    inner: inner.to_owned(),
                    outer: outer.clone(),
                });
            }
            service.nested_mounts.insert(mount.target.clone(), outer.clone());
        }
    }
    app.services = services;
    Ok(())
}

/// Finds a service with a runtime plug-in that has a mount which a task could replace with a
/// symbolic link. Returns the service's name and that mount. The agent can protect such mounts only
/// for containers.
pub fn replaceable_plugin_mount(app: &AppSpec) -> Option<(&str, &Mount)> {
    let writable = writable_paths_of_app(app);
    let is_replaceable = |mount: &&Mount| {
        matches!(mount.source, MountSource::Volume { subpath: Some(_), .. })
            || source_path(app, mount)
                .is_some_and(|inner| writable.iter().any(|outer| is_below(inner, outer)))
    };

    let mut services = app.services.iter().filter(|(_, service)| service.plugin.is_some());
    services.find_map(|(name, service)| {
        Some((name.as_str(), service.mounts.iter().find(is_replaceable)?))
    })
}

/// Returns the source path of `mount` if other mounts may share that path. Returns `None`
/// otherwise, for example for a copy of project files, which is private to its mount.
pub fn source_path<'a>(app: &'a AppSpec, mount: &'a Mount) -> Option<&'a str> {
    match &mount.source {
        MountSource::HostPath { path } | MountSource::Project { path, is_written: true, .. } => {
            Some(path)
        }
        MountSource::Volume { name, .. } => {
            let (directory, _) = app.volumes.get(name)?.bound_directory()?;
            Some(directory.trim_end_matches('/')).filter(|directory| directory.starts_with('/'))
        }
        _ => None,
    }
}

/// Returns the shared paths in which a task of `service` can create a symbolic link.
pub fn writable_paths(app: &AppSpec, service: &ServiceSpec) -> Vec<String> {
    let writable = service.mounts.iter().filter(|mount| !mount.read_only);
    let paths = writable.filter_map(|mount| source_path(app, mount));
    paths.filter(|path| !is_system_directory(path)).map(str::to_owned).collect()
}

/// Returns the [`writable_paths`] of all services of `app`.
pub fn writable_paths_of_app(app: &AppSpec) -> Vec<String> {
    app.services.values().flat_map(|service| writable_paths(app, service)).collect()
}

/// Returns whether `inner` lies strictly below `outer`.
fn is_below(inner: &str, outer: &str) -> bool {
    inner.len() > outer.len() && paths_overlap(inner, outer)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Builds a mount from `PATH` or `PATH:ro`. A path that starts with neither a dot nor a slash
    /// names a volume.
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
    fn nested_mount_or_subpath_of_a_plugin_is_replaceable() {
        let is_replaceable = |inner: Value| {
            let service = json!({"plugin": "jail", "mounts": [mount("/srv/a"), inner]});
            let app = serde_json::from_value(json!({"services": {"web": service}})).unwrap();
            replaceable_plugin_mount(&app).is_some()
        };
        let mut with_subpath = mount("data");
        with_subpath["source"]["subpath"] = json!("inner");

        assert!(is_replaceable(mount("/srv/a/b:ro")) && is_replaceable(with_subpath));
        assert!(!is_replaceable(mount("/srv/b")) && !is_replaceable(mount("data")));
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
}
