//! Makes everything ready that a task needs: its secrets and its environment.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

use raptor_machines::config::Home;
use raptor_model::service::{Runtime, SECRET_REFERENCE, ServiceSpec};
use raptor_model::{AppSpec, ClusterId, TaskId, TaskSpec};
use raptor_runtime::process::TaskFolder;
use raptor_sys::files::{FileError, create_folder, write_atomic};
use raptor_sys::memory_folder;
use raptor_sys::sync::lock;
use serde::{Deserialize, Serialize};

use crate::blobs::images::RegistryLogin;
use crate::process::file_job::{FileJob, FileJobError};
use crate::secrets::{AppSecretError, Vault};
use crate::tasks::data_directories::RemoveDirectory;
use crate::tasks::known_task::KnownTask;
use crate::tasks::project_folder::ProjectFolders;
use crate::tasks::{hidden_home, nested_mounts};

/// The last task removes the folder in memory, and must not do so while another one comes.
static MEMORY: Mutex<()> = Mutex::new(());

/// Lets `write` put a file into the folder `memory` of `services`, which is there meanwhile.
pub(crate) fn in_memory_folder(
    services: &Path,
    write: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let _alone = lock(&MEMORY);
    create_folder(services).map_err(io::Error::other)?;
    memory_folder::create(&services.join("memory")).and_then(|()| write())
}

/// Why a task does not get its secrets.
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
    #[error("cannot create a folder in memory for its secrets")]
    CreateMemoryFolder(#[source] io::Error),
    #[error("{folder}")]
    ReplaceFolder { folder: PathBuf, source: io::Error },
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    SetOwners(#[from] FileJobError),
}

#[derive(Clone)]
pub(crate) struct TaskPreparer {
    pub(crate) cluster: ClusterId,
    pub(crate) home: Home,
    pub(crate) projects: ProjectFolders,
    pub(crate) vault: Arc<Vault>,
}

impl TaskPreparer {
    /// Writes the task's secrets and returns what its runtime needs, but for its hosts and its files. Blocks.
    pub(crate) fn prepare(
        &self,
        task: &KnownTask,
        app: &AppSpec,
    ) -> Result<TaskSpec, SecretsError> {
        let mut service = app.services.get(task.id.service()).cloned().unwrap_or_default();
        if let Some(name) = &service.sealed {
            self.vault.open_for(&app.name, name).map_err(SecretsError::Vault)?;
            return Err(SecretsError::Incomplete { secret: name.clone() });
        }
        hidden_home::hide_with_stores(self.home.root(), app, &mut service);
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
            secrets: self.secrets(&task.id, &service, self.secrets_folder(&task.id))?,
            registry_logins: self.registry_logins(&task.id, &service)?,
            hosts: BTreeMap::new(),
            lease: None,
            service,
        })
    }

    pub(crate) async fn forget(&self, id: &TaskId) {
        nested_mounts::release(&self.home, id).await;
        self.remove_secrets(id);
        self.note_stopping(id, false);
        let remains = TaskFolder::of(&self.home.services_folder().join("tasks"), id).remains();
        if remains.exists()
            && let Err(error) = RemoveDirectory(remains).run().await
        {
            tracing::warn!(task = %id, %error, "files of a removed task stay");
        }
    }

    fn stop_note(&self, id: &TaskId) -> PathBuf {
        self.home.services_folder().join("stopping").join(id.to_string())
    }

    /// The next agent must end a stop that this one has begun. Otherwise a server that exits with 0 on its
    /// signal would pass for a job that is done, and stay down.
    pub(crate) fn note_stopping(&self, id: &TaskId, is_stopping: bool) {
        let note = self.stop_note(id);
        // A full disk must not keep a task from stopping.
        let _ = if is_stopping {
            note.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&note, ""))
        } else {
            fs::remove_file(&note)
        };
    }

    pub(crate) fn was_stopping(&self, id: &TaskId) -> bool {
        self.stop_note(id).exists()
    }

    /// Writes the secrets of a task again if a boot has removed them.
    pub(crate) async fn restore_secrets(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<(), SecretsError> {
        if memory_folder::find(&self.memory()).is_none() || !self.variables_file(id).exists() {
            self.write_secret_variables(id, service)?;
        }

        let folder = self.secrets_folder(id);
        let is_there =
            |name| memory_folder::find(&self.memory()).is_some() && folder.join(name).exists();
        if service.secret_files().all(|(name, _)| is_there(name)) {
            return Ok(());
        }
        // A process starts as soon as the folder is there.
        let Some(new) = self.secrets(id, service, self.in_memory("new", id))? else {
            return Ok(());
        };
        protect_folder(new.clone(), service).await?;
        let _ = fs::remove_dir_all(&folder);
        fs::rename(new, &folder).map_err(|source| SecretsError::ReplaceFolder { folder, source })
    }

    fn remove_secrets(&self, id: &TaskId) {
        let _alone = lock(&MEMORY);
        // Most tasks have none. Earlier versions had them on the disk.
        for kind in ["secrets", "logins", "new"] {
            let _ = fs::remove_dir_all(self.home.services_folder().join(kind).join(id.to_string()));
            if memory_folder::find(&self.memory()).is_some() {
                let _ = fs::remove_dir_all(self.in_memory(kind, id));
            }
        }
        if memory_folder::find(&self.memory()).is_some() {
            let _ = fs::remove_file(self.variables_file(id));
        }
        if fs::read_dir(self.memory()).is_ok_and(|mut entries| entries.next().is_none()) {
            memory_folder::remove(&self.memory());
        }
    }

    fn memory(&self) -> PathBuf {
        self.home.services_folder().join("memory")
    }

    fn in_memory(&self, kind: &str, id: &TaskId) -> PathBuf {
        self.memory().join(format!("{kind}.{id}"))
    }

    fn secrets_folder(&self, id: &TaskId) -> PathBuf {
        self.in_memory("secrets", id)
    }

    /// The file is not in the directory of the secrets. The task's user owns that directory, and could make root
    /// follow a link there.
    fn variables_file(&self, id: &TaskId) -> PathBuf {
        self.in_memory("variables", id)
    }

    fn secret(&self, app: &str, name: &str) -> Result<String, SecretsError> {
        let text = self.vault.open_for(app, name).map_err(SecretsError::Vault)?;
        Ok(text.to_string())
    }

    fn environment(
        &self,
        app: &str,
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
        app: &str,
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
        let written = in_memory_folder(&self.home.services_folder(), || {
            write_atomic(&path, &serde_json::to_vec(&variables)?).map_err(|error| error.source)
        });
        written.map_err(|source| SecretsError::WriteVariables { path: path.clone(), source })?;
        Ok(Some(path))
    }

    fn secrets(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
        folder: PathBuf,
    ) -> Result<Option<PathBuf>, SecretsError> {
        if service.secrets.is_empty() {
            return Ok(None);
        }
        self.new_folder(&folder)?;
        for (name, mount) in service.secret_files() {
            let mut content = self.secret(id.app(), &mount.secret)?.into_bytes();
            if mount.is_base64 {
                let decoded = data_encoding::BASE64.decode(&content);
                content = decoded
                    .map_err(|_| SecretsError::NotBase64 { secret: mount.secret.clone() })?;
            }
            let path = folder.join(&name);
            let written = is_plain(Path::new(&name)).and_then(|()| fs::write(&path, content));
            written.map_err(|source| SecretsError::WriteSecret {
                secret: mount.secret.clone(),
                source,
            })?;
        }
        Ok(Some(folder))
    }

    /// The login of the image's registry: the secret `registry-HOST`, with `USER:PASSWORD`.
    fn registry_logins(
        &self,
        id: &TaskId,
        service: &ServiceSpec,
    ) -> Result<Option<PathBuf>, SecretsError> {
        let Runtime::Docker { image, .. } = &service.runtime else { return Ok(None) };
        let Some(login) = RegistryLogin::of(&self.vault, image) else { return Ok(None) };
        let folder = self.in_memory("logins", id);
        self.new_folder(&folder)?;
        let path = folder.join("config.json");
        let written = fs::write(&path, login.client_config().as_bytes())
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o600)));
        written
            .map_err(|source| SecretsError::WriteLogin { registry: login.host.clone(), source })?;
        Ok(Some(folder))
    }

    /// An empty folder that only this user can open.
    fn new_folder(&self, folder: &Path) -> Result<(), SecretsError> {
        let _alone = lock(&MEMORY);
        create_folder(&self.home.services_folder())?;
        memory_folder::create(&self.memory()).map_err(SecretsError::CreateMemoryFolder)?;
        let _ = fs::remove_dir_all(folder);
        Ok(create_folder(folder)?)
    }
}

/// Gives the secrets of a prepared task their owners and modes.
pub(super) async fn protect_secrets(spec: &TaskSpec) -> Result<(), SecretsError> {
    let Some(folder) = spec.secrets.clone() else { return Ok(()) };
    protect_folder(folder, &spec.service).await
}

async fn protect_folder(folder: PathBuf, service: &ServiceSpec) -> Result<(), SecretsError> {
    let (user, group) = user_of(service);
    let needs_rights = service.secrets.iter().any(|mount| {
        let owners = [mount.uid.or(user), mount.gid.or(group)];
        mount.mode > 0o777 || owners.into_iter().flatten().any(|id| id != 0)
    });
    let service = Box::new(service.clone());
    Ok(GiveSecrets { folder, service }.run_with_rights(needs_rights).await?)
}

fn give_secrets(folder: &Path, service: &ServiceSpec) -> Result<(), FileError> {
    let (user, group) = user_of(service);
    for (name, mount) in service.secret_files() {
        let path = folder.join(name);
        let found = fs::metadata(&path).map_err(FileError::new("read", &path))?;
        // The sandbox refuses even a call that changes nothing.
        let uid = mount.uid.or(user).filter(|uid| *uid != found.uid());
        let gid = mount.gid.or(group).filter(|gid| *gid != found.gid());
        let mode = if uid.or(gid).is_none() || chown(&path, uid, gid).is_ok() {
            mount.mode
        } else if matches!(service.runtime, Runtime::Docker { .. }) {
            // Only root can give files away. The folder keeps the machine's other users out.
            mount.mode | 0o444
        } else {
            mount.mode | 0o400
        };
        let changed = fs::set_permissions(&path, Permissions::from_mode(mode));
        changed.map_err(FileError::new("set the mode of", &path))?;
    }
    Ok(())
}

/// The numbers in `--user=UID:GID`, if the service says so.
fn user_of(service: &ServiceSpec) -> (Option<u32>, Option<u32>) {
    let user = service.user().unwrap_or_default();
    let (user, group) = user.split_once(':').unwrap_or((user, ""));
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

/// Gives a task's secret files the owners that its service names.
#[derive(Serialize, Deserialize)]
pub(crate) struct GiveSecrets {
    folder: PathBuf,
    service: Box<ServiceSpec>,
}

impl FileJob for GiveSecrets {
    const NAME: &'static str = "give-secrets";
    type Output = ();

    fn perform(self) -> anyhow::Result<Self::Output> {
        Ok(give_secrets(&self.folder, &self.service)?)
    }
}
