//! Makes everything ready that a task needs: its files, its secrets and its environment.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_machines::config::ArtefactStore;
use raptor_machines::config::artefact_store::digest_of;
use raptor_model::service::{
    CarriedFile, FolderOwner, MountSource, Runtime, SECRET_REFERENCE, ServiceSpec,
};
use raptor_model::{AppSpec, ClusterId, TaskId, TaskSpec};
use raptor_sys::files::create_folder;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::images::RegistryLogin;
use crate::secrets::Vault;
use crate::services::known_task::KnownTask;

/// Permissions of folders that a container's user must be able to read.
const FOLDER_MODE: u32 = 0o755;

/// How long the files of a revision may take to this member, and the poll interval.
const FILES_TIMEOUT: Duration = Duration::from_secs(60);
const FILES_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(super) struct TaskPreparer {
    pub(super) cluster: ClusterId,
    /// `services` in the agent's home.
    pub(super) folder: PathBuf,
    pub(super) artefacts: ArtefactStore,
    pub(super) vault: Arc<Vault>,
}

impl TaskPreparer {
    /// Writes the task's files and returns what its runtime needs, but for its hosts. Blocks. The error is
    /// for people.
    pub(super) fn prepare(&self, task: &KnownTask, app: &AppSpec) -> Result<TaskSpec, String> {
        let service = app.services.get(task.id.service()).cloned().unwrap_or_default();
        Ok(TaskSpec {
            id: task.id.clone(),
            cluster: self.cluster,
            revision: task.revision.clone(),
            fingerprint: task.fingerprint.clone(),
            volumes: app.volumes.clone(),
            unnamed_volumes: BTreeMap::new(),
            networks: app.networks.clone(),
            carried: self.carried_files(app, &service)?,
            environment: self.environment(&service)?,
            secrets: self.secrets(&task.id, &service)?,
            registry_logins: self.registry_logins(&task.id, &service)?,
            hosts: BTreeMap::new(),
            service,
        })
    }

    pub(super) async fn wait_for_files(&self, app: &AppSpec, service: &str) {
        let mut files: Vec<&CarriedFile> = Vec::new();
        for mount in app.services.get(service).into_iter().flat_map(|service| &service.mounts) {
            files.extend(match &mount.source {
                MountSource::Volume { name, .. } => {
                    app.volumes.get(name).map_or(&[][..], |volume| &volume.initial_files)
                }
                source => source.files(),
            });
        }
        let deadline = Instant::now() + FILES_TIMEOUT;
        while Instant::now() < deadline
            && files.iter().any(|file| self.artefacts.find(&file.sha256).is_none())
        {
            sleep(FILES_INTERVAL).await;
        }
    }

    pub(super) fn forget(&self, id: &TaskId) {
        for folder in [self.secrets_folder(id), self.logins_folder(id)] {
            // Most tasks have none.
            let _ = fs::remove_dir_all(folder);
        }
    }

    fn secrets_folder(&self, id: &TaskId) -> PathBuf {
        self.folder.join("secrets").join(id.to_string())
    }

    fn logins_folder(&self, id: &TaskId) -> PathBuf {
        self.folder.join("logins").join(id.to_string())
    }

    fn secret(&self, name: &str) -> Result<String, String> {
        let value = self.vault.open(name);
        value.map(|text| text.to_string()).map_err(|error| format!("secret {name}: {error}"))
    }

    fn environment(&self, service: &ServiceSpec) -> Result<BTreeMap<String, String>, String> {
        let resolve = |(key, value): (&String, &String)| {
            let value = match value.strip_prefix(SECRET_REFERENCE) {
                Some(secret) => self.secret(secret)?,
                None => value.clone(),
            };
            Ok((key.clone(), value))
        };
        service.environment.iter().map(resolve).collect()
    }

    fn secrets(&self, id: &TaskId, service: &ServiceSpec) -> Result<Option<PathBuf>, String> {
        if service.secrets.is_empty() {
            return Ok(None);
        }
        let folder = self.secrets_folder(id);
        self.new_folder(&folder)?;
        let (user, group) = user_of(service);
        for (name, mount) in service.secret_files() {
            let mut content = self.secret(&mount.secret)?.into_bytes();
            if mount.is_base64 {
                let decoded = data_encoding::BASE64.decode(&content);
                content =
                    decoded.map_err(|_| format!("secret {}: it is not Base64", mount.secret))?;
            }
            let path = folder.join(&name);
            let written = is_plain(Path::new(&name))
                .and_then(|()| fs::write(&path, content))
                .and_then(|()| {
                    let mode = match chown(&path, mount.uid.or(user), mount.gid.or(group)) {
                        Ok(()) => mount.mode,
                        // Only root can give files away. The folder keeps the machine's other users out.
                        Err(_) if matches!(service.runtime, Runtime::Docker { .. }) => {
                            mount.mode | 0o444
                        }
                        Err(_) => mount.mode | 0o400,
                    };
                    fs::set_permissions(&path, Permissions::from_mode(mode))
                });
            written.map_err(|error| format!("secret {}: {error}", mount.secret))?;
        }
        Ok(Some(folder))
    }

    /// The login of the image's registry: the secret `registry-HOST`, with `USER:PASSWORD`.
    fn registry_logins(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<Option<PathBuf>, String> {
        let Runtime::Docker { image, .. } = &service.runtime else { return Ok(None) };
        let Some(login) = RegistryLogin::of(&self.vault, image) else { return Ok(None) };
        let folder = self.logins_folder(id);
        self.new_folder(&folder)?;
        let path = folder.join("config.json");
        let written = fs::write(&path, login.client_config().as_bytes())
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o600)));
        written.map_err(|error| format!("the login for {}: {error}", login.host))?;
        Ok(Some(folder))
    }

    /// An empty folder that only this user can open.
    fn new_folder(&self, folder: &Path) -> Result<(), String> {
        let _ = fs::remove_dir_all(folder);
        let parent = folder.parent().unwrap_or(&self.folder);
        for folder in [parent, folder] {
            create_folder(folder).map_err(|error| chain(&error))?;
            let closed = fs::set_permissions(folder, Permissions::from_mode(0o700));
            closed.map_err(|error| format!("{}: {error}", folder.display()))?;
        }
        Ok(())
    }

    /// Puts the files of the revision where the task can read them, by the target of their mount.
    fn carried_files(
        &self,
        app: &AppSpec,
        service: &ServiceSpec,
    ) -> Result<BTreeMap<String, PathBuf>, String> {
        let mut carried = BTreeMap::new();
        for mount in &service.mounts {
            let (files, owner) = match &mount.source {
                MountSource::Volume { name, .. } => app
                    .volumes
                    .get(name)
                    .map_or((&[][..], None), |volume| (&volume.initial_files, volume.owner)),
                source => (source.files(), None),
            };
            let name = match &mount.source {
                MountSource::File { .. } => "file",
                MountSource::Folder { .. } => "",
                // The folder keeps its owner when it is copied under its own name.
                _ => mount.target.rsplit('/').next().unwrap_or_default(),
            };
            let is_folder = matches!(mount.source, MountSource::Folder { .. });
            if !files.is_empty() || owner.is_some() || is_folder {
                let path = self.unpack(files, name, owner);
                let path = path.map_err(|error| format!("files for {}: {error}", mount.target))?;
                carried.insert(mount.target.clone(), path);
            }
        }
        Ok(carried)
    }

    /// Copies files out of the artefact store, to `name` in a folder of their own. The same files are copied
    /// once.
    fn unpack(
        &self,
        files: &[CarriedFile],
        name: &str,
        owner: Option<FolderOwner>,
    ) -> io::Result<PathBuf> {
        let list = json!([name, files, owner]).to_string();
        let place = self.folder.join("files").join(digest_of(list.as_bytes()));
        let result = if name.is_empty() { place.clone() } else { place.join(name) };
        if place.exists() {
            return Ok(result);
        }
        let parent = place.parent().unwrap_or(&self.folder);
        create_folder(parent).map_err(other)?;
        let new = tempfile::Builder::new().prefix(".new-").tempdir_in(parent)?;
        let is_file = files.first().is_some_and(|file| file.path.is_empty());
        if !is_file {
            fs::create_dir_all(new.path().join(name))?;
        }
        for file in files {
            let relative =
                if is_file { PathBuf::from(name) } else { Path::new(name).join(&file.path) };
            is_plain(&relative)?;
            is_plain(Path::new(if is_file { name } else { &file.path }))?;
            let stored = self.artefacts.find(&file.sha256).ok_or_else(|| {
                other(format!("{} is not on this member yet", relative.display()))
            })?;
            let path = new.path().join(relative);
            let folder = path.parent().unwrap_or(new.path());
            fs::create_dir_all(folder)?;
            fs::copy(stored, &path)?;
            fs::set_permissions(&path, Permissions::from_mode(file.mode & 0o777))?;
        }
        for entry in walkdir::WalkDir::new(new.path()) {
            let entry = entry?;
            if entry.file_type().is_dir() {
                fs::set_permissions(entry.path(), Permissions::from_mode(FOLDER_MODE))?;
            }
            // Only root can give files away. Without it, they belong to the agent's user.
            if let Some(FolderOwner { uid, gid, .. }) = owner {
                let _ = chown(entry.path(), Some(uid), Some(gid));
            }
        }
        if let Some(FolderOwner { mode, .. }) = owner {
            fs::set_permissions(new.path().join(name), Permissions::from_mode(mode))?;
        }
        match fs::rename(new.keep(), &place) {
            // Another task needed the same files.
            Err(_) if place.exists() => Ok(result),
            renamed => renamed.map(|()| result),
        }
    }
}

/// The numbers in `--user=UID:GID`, if the service says so.
fn user_of(service: &ServiceSpec) -> (Option<u32>, Option<u32>) {
    let options = service.engine_options.iter();
    let user = options.filter_map(|option| option.strip_prefix("--user=")).next_back();
    let (user, group) = user.map_or(("", ""), |user| user.split_once(':').unwrap_or((user, "")));
    (user.parse().ok(), group.parse().ok())
}

/// Refuses a path that could leave its folder.
fn is_plain(path: &Path) -> io::Result<()> {
    let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)))
        && !path.as_os_str().is_empty();
    if is_plain { Ok(()) } else { Err(other(format!("{} leaves its folder", path.display()))) }
}

fn other(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::other(error)
}

#[cfg(test)]
mod tests {
    use raptor_machines::config::Home;

    use super::*;

    #[test]
    fn carried_files_are_unpacked_once_and_cannot_leave_their_folder() {
        let folder = tempfile::tempdir().unwrap();
        let artefacts = ArtefactStore::new(&Home::new(folder.path()));
        let sha256 = artefacts.keep(b"text").unwrap();
        let preparer = TaskPreparer {
            cluster: "a".repeat(26).parse().unwrap(),
            folder: folder.path().join("services"),
            artefacts,
            vault: Arc::new(Vault::new(Vec::new())),
        };
        let file = |path: &str, sha256: &str| CarriedFile {
            path: path.to_owned(),
            sha256: sha256.to_owned(),
            size_bytes: 4,
            mode: 0o640,
        };
        let place = preparer.unpack(&[file("a/b", &sha256)], "", None).unwrap();
        assert_eq!(fs::read_to_string(place.join("a/b")).unwrap(), "text");
        assert_eq!(preparer.unpack(&[file("a/b", &sha256)], "", None).unwrap(), place);
        let single = preparer.unpack(&[file("", &sha256)], "file", None).unwrap();
        assert_eq!(single.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        for path in ["../x", "/x", ""] {
            assert!(preparer.unpack(&[file(path, &sha256)], "", None).is_err(), "{path}");
        }
        assert!(preparer.unpack(&[file("a", &"0".repeat(64))], "", None).is_err());
    }
}
