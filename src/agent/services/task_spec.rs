//! Makes everything ready that a task needs: its secrets and its environment.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use raptor_api::error::chain;
use raptor_model::service::{Runtime, SECRET_REFERENCE, ServiceSpec};
use raptor_model::{AppSpec, ClusterId, TaskId, TaskSpec};
use raptor_sys::files::create_folder;

use crate::images::RegistryLogin;
use crate::secrets::Vault;
use crate::services::known_task::KnownTask;
use crate::services::project_folder::ProjectFolders;

#[derive(Clone)]
pub(super) struct TaskPreparer {
    pub(super) cluster: ClusterId,
    /// `services` in the agent's home.
    pub(super) folder: PathBuf,
    pub(super) projects: ProjectFolders,
    pub(super) vault: Arc<Vault>,
}

impl TaskPreparer {
    /// Writes the task's secrets and returns what its runtime needs, but for its hosts and its files. Blocks.
    /// The error is for people.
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
            carried: BTreeMap::new(),
            environment: self.environment(&service)?,
            secrets: self.secrets(&task.id, &service)?,
            registry_logins: self.registry_logins(&task.id, &service)?,
            hosts: BTreeMap::new(),
            service,
        })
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
