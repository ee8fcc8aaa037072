//! Hides raptor's home directory from a container that mounts a parent directory, as monitoring
//! tools do with `/`.
//!
//! The home directory contains the member's key and the agent's socket, which give control over all
//! members.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::AppSpec;
use raptor_model::service::{Mount, MountSource, Runtime, ServiceSpec};
use raptor_sys::files::outermost_home;

/// Adds mounts to `service` that hide the home directory, and the snapshot repositories if a
/// symbolic link puts them on another disk. This function blocks.
pub(super) fn hide_with_repositories(own_home: &Path, app: &AppSpec, service: &mut ServiceSpec) {
    let outermost = outermost_home(own_home);
    hide(outermost, app, service);

    for home in [outermost, own_home] {
        if let Ok(repositories) = Home::new(home).snapshots_directory().canonicalize()
            && !repositories.starts_with(resolve(outermost))
        {
            hide(&repositories, app, service);
        }
    }
}

/// Mounts an empty tmpfs wherever the container would see the directory `home`. This function
/// blocks.
fn hide(home: &Path, app: &AppSpec, service: &mut ServiceSpec) {
    if service.runtime == Runtime::Process {
        return;
    }
    let home = resolve(home);
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());

    let mut covers = Vec::new();
    for mount in &service.mounts {
        let Some(BindSource { directory: source, is_recursive }) = bind_source(app, mount) else {
            continue;
        };
        let Ok(below) = home.strip_prefix(resolve(&source)) else { continue };
        let target = Path::new(&mount.target).join(below);
        let is_covered = service.mounts.iter().any(|other| {
            other.target.len() > mount.target.len() && target.starts_with(&other.target)
        });

        // The tmpfs would propagate through a shared mount to the host, and hide the real home
        // directory.
        let is_shared =
            mount.options.iter().any(|option| option == "shared" || option == "rshared");
        let is_visible = is_recursive || device(&source) == device(&home);
        // A Compose file that mounts the home directory itself does so on purpose.
        if is_visible && !is_covered && !is_shared && !below.as_os_str().is_empty() {
            covers.push(Mount {
                target: target.display().to_string(),
                source: MountSource::Tmpfs { size_bytes: 0, mode: 0 },
                read_only: true,
                options: Vec::new(),
            });
        }
    }
    service.mounts.append(&mut covers);
}

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// The host directory that a bind mount exposes.
struct BindSource {
    directory: PathBuf,
    /// Whether the mount includes the file systems that are mounted below the directory.
    is_recursive: bool,
}

/// Returns the host directory that `mount` exposes, or `None` if it is not a bind mount.
fn bind_source(app: &AppSpec, mount: &Mount) -> Option<BindSource> {
    match &mount.source {
        MountSource::HostPath { path } => {
            let is_recursive =
                !mount.options.iter().any(|option| option == "bind-recursive=disabled");
            Some(BindSource { directory: path.into(), is_recursive })
        }
        MountSource::Volume { name, subpath } => {
            let (device, is_recursive) = app.volumes.get(name)?.bound_directory()?;
            let directory = Path::new(device).join(subpath.as_deref().unwrap_or_default());
            Some(BindSource { directory, is_recursive })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn home_is_covered_below_each_mount_of_a_directory_above_it() {
        let root = tempfile::tempdir().unwrap();
        let real = root.path().join("real");
        let link = root.path().join("link");
        std::fs::create_dir_all(real.join("home")).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let bind = |target: &str, path: &Path, options: &[&str]| {
            let source = json!({"type": "host_path", "path": path});
            json!({"target": target, "source": source, "options": options})
        };
        let mounts = json!([
            bind("/a", root.path(), &["rslave"]),
            bind("/b", &link, &[]),
            {"target": "/c", "source": {"type": "volume", "name": "all", "subpath": "real"}},
            bind("/shared", &real, &["rshared"]),
            bind("/itself", &real.join("home"), &[]),
            bind("/beside", &real.join("ho"), &[]),
            bind("/twice", &real, &[]),
            {"target": "/twice/home", "source": {"type": "tmpfs"}},
        ]);
        let volume = json!({"driver_options": {"o": "ro,bind", "device": root.path()}});
        let app = serde_json::from_value(json!({"volumes": {"all": volume}})).unwrap();
        let mut service = serde_json::from_value(json!({"mounts": mounts})).unwrap();
        hide(&link.join("home"), &app, &mut service);
        let added: Vec<&str> =
            service.mounts[8..].iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(added, ["/a/real/home", "/b/home", "/c/home"]);
    }

    #[test]
    fn stores_on_another_disk_are_covered_too() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("home");
        let stores = root.path().join("stores");
        std::fs::create_dir(&home).unwrap();
        std::fs::create_dir(&stores).unwrap();
        std::os::unix::fs::symlink(&stores, home.join("snapshots")).unwrap();
        let mount = json!({"target": "/a", "source": {"type": "host_path", "path": root.path()}});
        let mut service: ServiceSpec = serde_json::from_value(json!({"mounts": [mount]})).unwrap();

        hide_with_repositories(&home, &AppSpec::default(), &mut service);

        let targets: Vec<&str> = service.mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/a", "/a/home", "/a/stores"]);
    }
}
