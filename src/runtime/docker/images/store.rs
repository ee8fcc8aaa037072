//! The ways in which engines store images, as far as they matter to raptor.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";
const CONTAINERD_DEFAULT_ROOT: &str = "/var/lib/containerd";

/// The socket of a containerd that Docker has started itself. Such a containerd keeps its data
/// below Docker's own directory.
const MANAGED_CONTAINERD_SOCKET: &str = "/run/docker/containerd/containerd.sock";

/// Returns whether the engine that gave `info`, the response to `GET /info`, keeps its images in
/// containerd.
pub(super) fn uses_containerd(info: &Value) -> bool {
    let mut status = info["DriverStatus"].as_array().into_iter().flatten();
    status.any(|pair| pair[0] == "driver-type" && pair[1] == "io.containerd.snapshotter.v1")
}

/// Returns the directories in which the engine that gave `info` keeps images, containers and
/// volumes.
pub(super) fn directories(info: &Value) -> Vec<PathBuf> {
    let mut directories = Vec::from_iter(info["DockerRootDir"].as_str().map(PathBuf::from));
    if uses_containerd(info) && !Path::new(MANAGED_CONTAINERD_SOCKET).exists() {
        // containerd needs no configuration file.
        let config = fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
        directories.push(containerd_root(&config));
    }
    directories
}

fn containerd_root(config: &str) -> PathBuf {
    #[derive(Deserialize)]
    struct Config {
        root: PathBuf,
    }
    let configured = toml::from_str::<Config>(config).ok().map(|config| config.root);
    configured.filter(|root| root.is_absolute()).unwrap_or_else(|| CONTAINERD_DEFAULT_ROOT.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containerd_store_has_a_directory_of_its_own() {
        let status = json!([["driver-type", "io.containerd.snapshotter.v1"]]);
        assert!(uses_containerd(&json!({"DriverStatus": status})));
        let classic = json!({"DockerRootDir": "/d", "DriverStatus": [["Supports d_type", "true"]]});
        assert_eq!(directories(&classic), [Path::new("/d")]);

        assert_eq!(containerd_root("version = 2\nroot = '/big'\n"), Path::new("/big"));
        assert_eq!(containerd_root("[plugins.a]\nroot = '/x'\n"), Path::new("/var/lib/containerd"));
    }
}
