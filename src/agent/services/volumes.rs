//! The volumes of this member: folders for processes, and those of the Docker engine.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raptor_api::error::chain;
use raptor_api::{AgentError, VolumeDriver, VolumeReport};
use raptor_model::{AppRecords, ClusterId, NodeId};
use raptor_planner::services::volumes::{AppVolume, app_volumes};
use raptor_sys::docker::DockerClient;
use raptor_sys::files::create_folder;

use crate::services::DOCKER;

const NAME_LENGTH_MAX: usize = 128;

/// Most files that are counted for the size of a volume.
const FILES_MAX: usize = 200_000;

/// What the Docker engine says about a volume.
const INSPECT_FORMAT: &str = "{{.Name}}\t{{.Mountpoint}}\t{{index .Labels \"raptor.volume\"}}\t\
                              {{index .Labels \"raptor.cluster\"}}";

type Users = BTreeMap<(VolumeDriver, String), Vec<String>>;

/// All volumes that the apps of `me` use or that are in `folder`, and those of the Docker engine that
/// `cluster` has made.
pub(crate) async fn list(
    folder: &Path,
    me: NodeId,
    cluster: ClusterId,
    apps: &AppRecords,
) -> Vec<VolumeReport> {
    let users = users(me, apps);
    let mut volumes = BTreeMap::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        volumes.insert((VolumeDriver::Folder, name), entry.path());
    }
    let names = docker(&["volume", "ls", "--quiet"]).await.unwrap_or_default();
    let names: Vec<&str> = names.lines().collect();
    if !names.is_empty() {
        let arguments =
            [&["volume", "inspect", "--format", INSPECT_FORMAT, "--"], names.as_slice()].concat();
        let cluster = cluster.to_string();
        for line in docker(&arguments).await.unwrap_or_default().lines() {
            let [name, path, label, owner] = line.split('\t').collect::<Vec<_>>()[..] else {
                continue;
            };
            let key = (VolumeDriver::Docker, name.to_owned());
            // `raptor volume create` names no cluster.
            let is_ours = !label.is_empty() && ["", cluster.as_str()].contains(&owner);
            let is_used_elsewhere = apps_elsewhere(me, apps, name);
            if users.contains_key(&key) || (is_ours && !is_used_elsewhere) {
                volumes.insert(key, PathBuf::from(path));
            }
        }
    }
    let reports = move || {
        let report = |(key, path): ((VolumeDriver, String), PathBuf)| VolumeReport {
            apps: users.get(&key).cloned().unwrap_or_default(),
            name: key.1,
            driver: key.0,
            node: None,
            size_bytes: size(&path),
            path: path.display().to_string(),
            error: None,
        };
        volumes.into_iter().map(report).collect()
    };
    tokio::task::spawn_blocking(reports).await.unwrap_or_default()
}

/// Whether another member has a volume of this name. Members on one computer share the engine.
fn apps_elsewhere(me: NodeId, apps: &AppRecords, name: &str) -> bool {
    let mut volumes = app_volumes(apps).into_iter();
    volumes.any(|volume| volume.is_container && volume.name == name && volume.node != Some(me))
}

/// The bytes of all files in a folder. None if they cannot be read, or are too many to count.
fn size(folder: &Path) -> Option<u64> {
    let mut size = 0;
    for (count, entry) in walkdir::WalkDir::new(folder).into_iter().enumerate() {
        let metadata = entry.ok()?.metadata().ok()?;
        size += if metadata.is_file() { metadata.len() } else { 0 };
        if count > FILES_MAX {
            return None;
        }
    }
    Some(size)
}

fn users(me: NodeId, apps: &AppRecords) -> Users {
    let mut users = Users::new();
    for volume in app_volumes(apps).into_iter().filter(|volume| volume.node == Some(me)) {
        let key = (driver(&volume), volume.name);
        users.entry(key).or_default().push(volume.app);
    }
    users
}

pub(crate) fn driver(volume: &AppVolume) -> VolumeDriver {
    if volume.is_container { VolumeDriver::Docker } else { VolumeDriver::Folder }
}

pub(crate) async fn create(
    folder: &Path,
    driver: VolumeDriver,
    name: &str,
) -> Result<(), AgentError> {
    check_name(name)?;
    match driver {
        VolumeDriver::Folder => create_folder(&folder.join(name))
            .map_err(|error| AgentError::Unavailable(chain(&error))),
        VolumeDriver::Docker => {
            docker(&["volume", "create", "--label", "raptor.volume=true", "--", name])
                .await
                .map(drop)
        }
    }
}

/// Removes a volume with its data. Refused while an app uses it.
pub(crate) async fn remove(
    folder: &Path,
    driver: VolumeDriver,
    name: &str,
    me: NodeId,
    apps: &AppRecords,
) -> Result<(), AgentError> {
    check_name(name)?;
    if let Some(apps) = users(me, apps).get(&(driver, name.to_owned())) {
        let apps = apps.join(", ");
        return Err(AgentError::Conflict(format!("the volume {name} is used by {apps}")));
    }
    match driver {
        VolumeDriver::Folder => match tokio::fs::remove_dir_all(folder.join(name)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(AgentError::NotFound(format!("there is no volume {name}")))
            }
            removed => removed.map_err(|error| AgentError::Unavailable(format!("{name}: {error}"))),
        },
        VolumeDriver::Docker => docker(&["volume", "rm", "--", name]).await.map(drop),
    }
}

/// The same names as Docker's.
fn check_name(name: &str) -> Result<(), AgentError> {
    let is_sound = (1..=NAME_LENGTH_MAX).contains(&name.len())
        && name.as_bytes()[0].is_ascii_alphanumeric()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    let why =
        "a volume's name has letters, digits, '_', '.' and '-', and begins with a letter or digit";
    if is_sound { Ok(()) } else { Err(AgentError::Invalid(why.to_owned())) }
}

async fn docker(arguments: &[&str]) -> Result<String, AgentError> {
    DockerClient::new(DOCKER).text(arguments).await.map_err(|error| {
        AgentError::Unavailable(match error.refusal() {
            Some(message) => format!("docker: {message}"),
            None => chain(&error),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_counts_the_bytes_of_all_files() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("a")).unwrap();
        std::fs::write(folder.path().join("a/b"), "four").unwrap();
        std::fs::write(folder.path().join("c"), "five!").unwrap();
        assert_eq!(size(folder.path()), Some(9));
        assert_eq!(size(&folder.path().join("none")), None);
    }
}
