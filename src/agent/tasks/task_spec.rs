//! Builds the specification that a runtime needs to create a task, and writes the task's secrets to
//! a tmpfs.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

use raptor_machines::config::Home;
use raptor_model::service::{Runtime, SECRET_REFERENCE, ServiceSpec};
use raptor_model::{AppName, AppSpec, ClusterId, TaskId, TaskSpec};
use raptor_runtime::process::{TaskDirectory, assign_default_user};
use raptor_store::secrets::{AppSecretError, Vault, as_text};
use raptor_sys::files::{FileError, create_directory, write_atomic};
use raptor_sys::memory_directory;
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};

use crate::blobs::images::registry_login::RegistryLogin;
use crate::process::file_job::{FileJob, FileJobError};
use crate::tasks::data_directories::RemoveDirectory;
use crate::tasks::known_task::{KnownTask, architecture};
use crate::tasks::marker::TaskMarker;
use crate::tasks::project_directory::ProjectDirectories;
use crate::tasks::{hidden_home, nested_mounts};

/// Guards the in-memory directory. The last task removes that directory, and must not do so while
/// another task is adding a file.
static MEMORY_DIRECTORY_LOCK: Mutex<()> = Mutex::new(());

/// Creates the in-memory directory `services/memory`, and calls `write` while that directory cannot
/// be removed.
pub(crate) fn with_memory_directory(
    services: &Path,
    write: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let _lock = lock(&MEMORY_DIRECTORY_LOCK);
    create_directory(services).map_err(io::Error::other)?;
    memory_directory::create(&services.join("memory")).and_then(|()| write())
}

/// A failure to provide a task with its secrets.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretsError {
    /// The app may not have the secret, or this member cannot decrypt it.
    #[error(transparent)]
    Vault(AppSecretError),
    #[error("the secret {secret} lacks values of the service; deploy it again")]
    Incomplete { secret: String },
    #[error("secret {secret}: it is not Base64")]
    NotBase64 { secret: String },
    #[error("secret {secret}")]
    WriteSecret { secret: String, source: io::Error },
    #[error("cannot write its secrets to {path}")]
    WriteVariables { path: PathBuf, source: io::Error },
    #[error("the login for {registry}")]
    WriteLogin { registry: String, source: io::Error },
    #[error("cannot create an in-memory directory for its secrets")]
    CreateMemoryDirectory(#[source] io::Error),
    #[error("{directory}")]
    ReplaceDirectory { directory: PathBuf, source: io::Error },
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    SetOwners(#[from] FileJobError),
}

/// Creates and removes the files that a task needs on this member.
#[derive(Clone)]
pub(crate) struct TaskPreparer {
    pub(crate) cluster: ClusterId,
    pub(crate) home: Home,
    pub(crate) projects: ProjectDirectories,
    pub(crate) vault: Arc<Vault>,
}

impl TaskPreparer {
    /// Writes the task's secrets, and returns the specification for its runtime. The caller still
    /// has to add the hosts and the project files. This method blocks.
    pub(crate) fn prepare(
        &self,
        task: &KnownTask,
        app: &AppSpec,
    ) -> Result<TaskSpec, SecretsError> {
        let mut service = app.services.get(task.id.service()).cloned().unwrap_or_default();
        if let Some(name) = &service.sealed {
            self.vault.decrypt_for_app(&app.name, name).map_err(SecretsError::Vault)?;
            return Err(SecretsError::Incomplete { secret: name.clone() });
        }
        service.select_architecture(architecture());
        hidden_home::hide_with_repositories(self.home.root(), app, &mut service);
        assign_default_user(app, task.id.service(), &mut service);
        Ok(TaskSpec {
            id: task.id.clone(),
            cluster: self.cluster,
            revision: task.revision.clone(),
            fingerprint: task.fingerprint.clone(),
            volumes: app.volumes.clone(),
            unnamed_volumes: BTreeMap::new(),
            networks: app.networks.clone(),
            carried: BTreeMap::new(),
            environment: self.environment(&app.name, &service)?,
            secret_variables: self.write_secret_variables(&task.id, &service)?,
            secrets: self.write_secret_files(
                &task.id,
                &service,
                self.secrets_directory(&task.id),
            )?,
            registry_logins: self.write_registry_login(&task.id, &service)?,
            hosts: BTreeMap::new(),
            lease: None,
            service,
        })
    }

    /// Removes the mount claim, the secrets and the remaining files of a task that no longer
    /// exists.
    pub(crate) async fn remove_task_files(&self, id: &TaskId) {
        nested_mounts::release_claim_and_pins(&self.home, id).await;
        self.remove_secrets(id);
        for marker in TaskMarker::ALL {
            marker.clear(&self.home, id);
        }
        let remains =
            TaskDirectory::of(&self.home.services_directory().join("tasks"), id).removal_path();
        if remains.exists()
            && let Err(error) = RemoveDirectory(remains).run().await
        {
            tracing::warn!(task = %id, %error, "cannot delete the files of a removed task");
        }
    }

    /// Writes the secrets of a task again if a reboot has removed them.
    pub(crate) async fn restore_secrets(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<(), SecretsError> {
        if memory_directory::find(&self.memory_directory()).is_none()
            || !self.variables_file(id).exists()
        {
            self.write_secret_variables(id, service)?;
        }

        let directory = self.secrets_directory(id);
        let exists = |name| {
            memory_directory::find(&self.memory_directory()).is_some()
                && directory.join(name).exists()
        };
        if service.secret_files().all(|(name, _)| exists(name)) {
            return Ok(());
        }
        // Write to a staging directory, because a process starts as soon as the real directory
        // exists.
        let Some(new) = self.write_secret_files(id, service, self.memory_path("new", id))? else {
            return Ok(());
        };
        protect_directory(new.clone(), service).await?;
        let _ = fs::remove_dir_all(&directory);
        fs::rename(new, &directory)
            .map_err(|source| SecretsError::ReplaceDirectory { directory, source })
    }

    fn remove_secrets(&self, id: &TaskId) {
        let _lock = lock(&MEMORY_DIRECTORY_LOCK);
        // Errors are ignored, because most tasks have no secrets. Earlier versions kept secrets on
        // disk.
        for kind in ["secrets", "logins", "new"] {
            let _ =
                fs::remove_dir_all(self.home.services_directory().join(kind).join(id.to_string()));
            if memory_directory::find(&self.memory_directory()).is_some() {
                let _ = fs::remove_dir_all(self.memory_path(kind, id));
            }
        }
        if memory_directory::find(&self.memory_directory()).is_some() {
            let _ = fs::remove_file(self.variables_file(id));
        }
        if fs::read_dir(self.memory_directory()).is_ok_and(|mut entries| entries.next().is_none()) {
            memory_directory::remove(&self.memory_directory());
        }
    }

    fn memory_directory(&self) -> PathBuf {
        self.home.services_directory().join("memory")
    }

    fn memory_path(&self, kind: &str, id: &TaskId) -> PathBuf {
        self.memory_directory().join(format!("{kind}.{id}"))
    }

    fn secrets_directory(&self, id: &TaskId) -> PathBuf {
        self.memory_path("secrets", id)
    }

    /// Returns the path of the file with a process task's secret environment variables.
    ///
    /// The file is outside the secrets directory, because the task's user owns that directory and
    /// could make root follow a link there.
    fn variables_file(&self, id: &TaskId) -> PathBuf {
        self.memory_path("variables", id)
    }

    fn secret(&self, app: &AppName, name: &str) -> Result<String, SecretsError> {
        let text = self.vault.decrypt_for_app(app, name).map_err(SecretsError::Vault)?;
        Ok(text.to_string())
    }

    fn environment(
        &self,
        app: &AppName,
        service: &ServiceSpec,
    ) -> Result<BTreeMap<String, String>, SecretsError> {
        let mut variables = service.environment.clone();
        variables.retain(|_, value| !value.starts_with(SECRET_REFERENCE));
        if !matches!(service.runtime, Runtime::Process) {
            variables.extend(self.secret_variables(app, service)?);
        }
        Ok(variables)
    }

    /// Returns the environment variables that refer to secrets, with the values of those secrets.
    fn secret_variables(
        &self,
        app: &AppName,
        service: &ServiceSpec,
    ) -> Result<BTreeMap<String, String>, SecretsError> {
        let mut variables = BTreeMap::new();
        for (name, value) in &service.environment {
            if let Some(secret) = value.strip_prefix(SECRET_REFERENCE) {
                variables.insert(name.clone(), self.secret(app, secret)?);
            }
        }
        Ok(variables)
    }

    /// Writes the file [`TaskSpec::secret_variables`], if the task needs it.
    fn write_secret_variables(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<Option<PathBuf>, SecretsError> {
        if !matches!(service.runtime, Runtime::Process) {
            return Ok(None);
        }
        let variables = self.secret_variables(id.app(), service)?;
        if variables.is_empty() {
            return Ok(None);
        }

        let path = self.variables_file(id);
        let written = with_memory_directory(&self.home.services_directory(), || {
            write_atomic(&path, &serde_json::to_vec(&variables)?).map_err(|error| error.source)
        });
        written.map_err(|source| SecretsError::WriteVariables { path: path.clone(), source })?;
        Ok(Some(path))
    }

    /// Writes the service's secret files into `directory` and returns that path, or `None` if it
    /// has no secrets.
    fn write_secret_files(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
        directory: PathBuf,
    ) -> Result<Option<PathBuf>, SecretsError> {
        if service.secrets.is_empty() {
            return Ok(None);
        }
        self.create_private_directory(&directory)?;
        for (name, mount) in service.secret_files() {
            let content = self.vault.decrypt_bytes_for_app(id.app(), &mount.secret);
            let mut content = content.map_err(SecretsError::Vault)?;
            // A deploy encodes a binary file, but `secret rotate` stores it as it is.
            if mount.is_base64 && as_text(&content).is_some() {
                let decoded = data_encoding::BASE64.decode(&content);
                *content = decoded
                    .map_err(|_| SecretsError::NotBase64 { secret: mount.secret.clone() })?;
            }
            let path = directory.join(&name);
            let written = ensure_plain(Path::new(&name)).and_then(|()| fs::write(&path, content));
            written.map_err(|source| SecretsError::WriteSecret {
                secret: mount.secret.clone(),
                source,
            })?;
        }
        Ok(Some(directory))
    }

    /// Writes a Docker client configuration with the login for the image's registry, and returns
    /// its directory. Returns `None` if the secret `registry-HOST`, which contains `USER:PASSWORD`,
    /// is not available.
    fn write_registry_login(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<Option<PathBuf>, SecretsError> {
        let Runtime::Docker { image, .. } = &service.runtime else { return Ok(None) };
        let Some(login) = RegistryLogin::for_image(&self.vault, image) else { return Ok(None) };
        let directory = self.memory_path("logins", id);
        self.create_private_directory(&directory)?;
        let path = directory.join("config.json");
        let written = fs::write(&path, login.client_config().as_bytes())
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o600)));
        written
            .map_err(|source| SecretsError::WriteLogin { registry: login.host.clone(), source })?;
        Ok(Some(directory))
    }

    /// Creates an empty directory in memory that only the agent's user can open.
    fn create_private_directory(&self, directory: &Path) -> Result<(), SecretsError> {
        let _lock = lock(&MEMORY_DIRECTORY_LOCK);
        create_directory(&self.home.services_directory())?;
        memory_directory::create(&self.memory_directory())
            .map_err(SecretsError::CreateMemoryDirectory)?;
        let _ = fs::remove_dir_all(directory);
        Ok(create_directory(directory)?)
    }
}

/// Sets the owners and modes of a prepared task's secret files.
pub(super) async fn apply_secret_permissions(spec: &TaskSpec) -> Result<(), SecretsError> {
    let Some(directory) = spec.secrets.clone() else { return Ok(()) };
    protect_directory(directory, &spec.service).await
}

async fn protect_directory(directory: PathBuf, service: &ServiceSpec) -> Result<(), SecretsError> {
    let (user, group) = user_of(service);
    let needs_rights = service.secrets.iter().any(|mount| {
        let owners = [mount.uid.or(user), mount.gid.or(group)];
        mount.mode > 0o777 || owners.into_iter().flatten().any(|id| id != 0)
    });
    let service = Box::new(service.clone());
    Ok(ApplySecretPermissions { directory, service }.run_with_rights(needs_rights).await?)
}

fn set_secret_permissions(directory: &Path, service: &ServiceSpec) -> Result<(), FileError> {
    let (user, group) = user_of(service);
    for (name, mount) in service.secret_files() {
        let path = directory.join(name);
        let found = fs::metadata(&path).map_err(FileError::new("read", &path))?;
        // The agent's sandbox rejects even a `chown` that changes nothing.
        let uid = mount.uid.or(user).filter(|uid| *uid != found.uid());
        let gid = mount.gid.or(group).filter(|gid| *gid != found.gid());
        let mode = if uid.or(gid).is_none() || chown(&path, uid, gid).is_ok() {
            mount.mode
        } else if matches!(service.runtime, Runtime::Docker { .. }) {
            // Only root can change a file's owner. The directory still keeps the host's other users
            // out.
            mount.mode | 0o444
        } else {
            mount.mode | 0o400
        };
        let changed = fs::set_permissions(&path, Permissions::from_mode(mode));
        changed.map_err(FileError::new("set the mode of", &path))?;
    }
    Ok(())
}

/// Returns the numeric user and group ids in the service's `user`. Each is `None` if it is missing
/// or is a name.
fn user_of(service: &ServiceSpec) -> (Option<u32>, Option<u32>) {
    let user = service.user().unwrap_or_default();
    let (user, group) = user.split_once(':').unwrap_or((user, ""));
    (user.parse().ok(), group.parse().ok())
}

/// Fails unless `path` is a relative path that stays inside its directory.
fn ensure_plain(path: &Path) -> io::Result<()> {
    let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)))
        && !path.as_os_str().is_empty();
    if !is_plain {
        return Err(io::Error::other(format!("{} points outside its directory", path.display())));
    }
    Ok(())
}

/// Sets the owners and modes of a task's secret files, as its service specifies them.
#[derive(Serialize, Deserialize)]
pub(crate) struct ApplySecretPermissions {
    directory: PathBuf,
    service: Box<ServiceSpec>,
}

impl FileJob for ApplySecretPermissions {
    const NAME: &'static str = "give-secrets";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(set_secret_permissions(&self.directory, &self.service)?)
    }
}
