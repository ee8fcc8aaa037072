//! Hides raptor's home from a container that mounts a folder above it, as monitoring does with `/`. The home
//! has the member's key and the agent's socket, and so the command of all members.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::AppSpec;
use raptor_model::service::{Mount, MountSource, Runtime, ServiceSpec};
use raptor_sys::files::outermost_home;

/// Hides the home, and the stores of snapshots if they are linked to another disk. Blocks.
pub(super) fn hide_with_stores(own_home: &Path, app: &AppSpec, service: &mut ServiceSpec) {
    let outermost = outermost_home(own_home);
    hide(outermost, app, service);

    for home in [outermost, own_home] {
        if let Ok(stores) = Home::new(home).snapshots_folder().canonicalize()
            && !stores.starts_with(resolve(outermost))
        {
            hide(&stores, app, service);
        }
    }
}

/// Adds an empty file system wherever the container would see `home`. Blocks.
fn hide(home: &Path, app: &AppSpec, service: &mut ServiceSpec) {
    if service.runtime == Runtime::Process {
        return;
    }
    let home = resolve(home);
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let mut covers = Vec::new();
    for mount in &service.mounts {
        let Some((source, is_recursive)) = bound_folder(app, mount) else { continue };
        let Ok(below) = home.strip_prefix(resolve(&source)) else { continue };
        let target = Path::new(&mount.target).join(below);
        let is_covered = service.mounts.iter().any(|other| {
            other.target.len() > mount.target.len() && target.starts_with(&other.target)
        });
        // It would spread to the machine, and hide the real home.
        let is_shared = mount.options.iter().any(|it| it == "shared" || it == "rshared");
        let is_visible = is_recursive || device(&source) == device(&home);
        // A file that names the home itself means it.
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

/// The folder of the machine that a mount shows, and whether with the file systems below it.
fn bound_folder(app: &AppSpec, mount: &Mount) -> Option<(PathBuf, bool)> {
    match &mount.source {
        MountSource::HostPath { path } => {
            Some((path.into(), !mount.options.iter().any(|it| it == "bind-recursive=disabled")))
        }
        MountSource::Volume { name, subpath } => {
            let (folder, is_recursive) = app.volumes.get(name)?.bound_folder()?;
            Some((Path::new(folder).join(subpath.as_deref().unwrap_or_default()), is_recursive))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn home_is_covered_below_each_mount_of_a_folder_above_it() {
        let folder = tempfile::tempdir().unwrap();
        let (real, link) = (folder.path().join("real"), folder.path().join("link"));
        std::fs::create_dir_all(real.join("home")).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let bind = |target: &str, path: &Path, options: &[&str]| {
            let source = json!({"type": "host_path", "path": path});
            json!({"target": target, "source": source, "options": options})
        };
        let mounts = json!([
            bind("/a", folder.path(), &["rslave"]),
            bind("/b", &link, &[]),
            {"target": "/c", "source": {"type": "volume", "name": "all", "subpath": "real"}},
            bind("/shared", &real, &["rshared"]),
            bind("/itself", &real.join("home"), &[]),
            bind("/beside", &real.join("ho"), &[]),
            bind("/twice", &real, &[]),
            {"target": "/twice/home", "source": {"type": "tmpfs"}},
        ]);
        let volume = json!({"driver_options": {"o": "ro,bind", "device": folder.path()}});
        let app = serde_json::from_value(json!({"volumes": {"all": volume}})).unwrap();
        let mut service = serde_json::from_value(json!({"mounts": mounts})).unwrap();
        hide(&link.join("home"), &app, &mut service);
        let added: Vec<&str> = service.mounts[8..].iter().map(|it| it.target.as_str()).collect();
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

        hide_with_stores(&home, &AppSpec::default(), &mut service);

        let targets: Vec<&str> = service.mounts.iter().map(|mount| mount.target.as_str()).collect();
        assert_eq!(targets, ["/a", "/a/home", "/a/stores"]);
    }
}
