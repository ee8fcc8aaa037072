//! Creates an image of a provisioned machine without its identity. Machines created from the image
//! need no further provisioning.
//!
//! The image is taken from a temporary machine. Before that machine is requested, a cleanup record
//! is written to the home directory. The command keeps the record locked, so an unlocked record
//! belongs to a killed command.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_api::ApiClient;
use raptor_model::{ClusterId, Labels, Machine, MachineAccess, MachineSpec, Name, RequestId};
use raptor_sys::clock;
use raptor_sys::files::{create_directory, read_bounded};
use serde::{Deserialize, Serialize};

use crate::compute::Driver;
use crate::config::Home;
use crate::executor::binaries::BinaryFinder;
use crate::executor::destroy::instance::{DestroyResult, destroy_instance};
use crate::executor::ssh_ready::{LoginRetry, log_in};
use crate::executor::{Interrupted, MachineExecutor, WithHint};
use crate::needs::rights_for;
use crate::provision::install::release_name;
use crate::provision::{ProvisionRun, ProvisionSpec, RaptorBinary, Requirements};
use crate::ssh::{FileContent, Host, InstallPaths, Script, Upload};

/// A shell script that removes everything that identifies a machine. The host keys and the
/// authorized keys are created again at the next boot.
const REMOVE_IDENTITY_SCRIPT: &str = "set -eu
rm -rf /etc/ssh/ssh_host_* /root/.ssh/authorized_keys /var/lib/raptor-machine /var/lib/raptor/agent \\
    /var/lib/raptor/provision.lock /var/log/raptor /var/lib/apt/lists/* /var/cache/apt/archives/*.deb \\
    /etc/docker/key.json /run/raptor-*.pid
if [ -e /etc/machine-id ]; then : >/etc/machine-id; fi
";

const STEP: &str = "create an image";

impl MachineExecutor {
    /// Creates a temporary machine of `compute_type`, provisions it as `server_type`, and saves it
    /// as `image`.
    ///
    /// The temporary machine is destroyed even after a failure. Temporary machines of killed
    /// commands are destroyed first.
    ///
    /// # Errors
    ///
    /// Fails if the compute type does not support images, if creating, provisioning or destroying a
    /// machine fails, or if the user interrupts.
    pub async fn create_image(
        &self,
        compute_type: &str,
        server_type: &str,
        image: &str,
        client: Option<&ApiClient>,
    ) -> Result<()> {
        let nonce = u64::from_le_bytes(clock::random_bytes().context(STEP)?);
        let compute = self.driver(compute_type)?;
        let spec = MachineSpec {
            request_id: RequestId::from_bytes(clock::random_bytes().context(STEP)?),
            cluster: ClusterId::derive(nonce, self.cluster()),
            name: Name::from_hostname("image"),
            labels: Labels::default(),
            authorized_keys: self.own_key(compute_type).await?.into_iter().collect(),
            ends_at: None,
            needs: rights_for(compute.as_ref(), self.config(), self.modules(), server_type).await?,
        };

        self.destroy_leftovers().await?;
        let temporary = TemporaryMachine::record(self.home(), compute_type, spec.request_id)?;
        let creation =
            self.create_image_machine(compute.as_ref(), &spec, server_type, image, client);
        let result = tokio::select! {
            biased;
            () = self.interrupted() => Err(anyhow!(Interrupted).context(STEP)),
            result = Box::pin(creation) => result,
        };

        let destroyed = self.destroy_temporary(compute_type, spec.request_id).await;
        if destroyed.is_ok() {
            temporary.delete_record();
        }
        result.and(destroyed.map(drop))
    }

    async fn create_image_machine(
        &self,
        compute: &dyn Driver,
        spec: &MachineSpec,
        server_type: &str,
        image: &str,
        client: Option<&ApiClient>,
    ) -> Result<()> {
        let progress = self.progress();
        let name = spec.name.as_str();
        let modules = self.module_inputs(server_type)?;
        progress.stage(name, &format!("creating machine ({})", compute.name()));
        let machine = compute.create(spec).await.context("create the machine")?;
        let host = self.log_in_to_temporary(&machine).await?;

        let provision_spec = ProvisionSpec {
            layout: InstallPaths::default(),
            requirements: Requirements {
                architecture: None,
                free_bytes: 0,
                clock_skew_max: Duration::from_millis(self.config().provision.clock_skew_ms),
                cluster: None,
                has_sudo_password: false,
                force: false,
            },
            is_root: false,
            is_new: false,
            modules,
            join: None,
        };

        // After a failure the machine is destroyed, so there is no need to roll back.
        let mut run = ProvisionRun::begin(host.as_ref(), &provision_spec, progress).await?;
        let binaries = BinaryFinder::default();
        let binary = binaries.find(self, client, name, run.architecture()).await?;
        if let Err(mut error) = run.install(None).await {
            // The log is destroyed with the machine.
            error.log_path = None;
            return Err(error.into());
        }

        progress.stage(name, "copying raptor");
        self.upload_binary(host.as_ref(), binary).await?;

        progress.stage(name, "removing its identity");
        let output = host.script(Script::new("blank", REMOVE_IDENTITY_SCRIPT)).await;
        let output = output.context("remove its identity")?;
        if output.status != 0 {
            return Err(anyhow!(output.stderr_summary()).context("remove its identity"));
        }

        progress.stage(name, "creating the image");
        let created = compute.create_image(&machine, image).await.context("create the image")?;
        if created {
            progress.done(name, "image created");
            return Ok(());
        }

        let message = format!("the compute type {} does not support images", compute.name());
        Err(anyhow!(message)
            .context(STEP)
            .with_hint("choose a Docker compute type with --compute-type"))
    }

    /// Logs in to the temporary machine from which an image is taken.
    async fn log_in_to_temporary(&self, machine: &Machine) -> Result<Arc<dyn Host>> {
        let Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) =
            &machine.access
        else {
            let message = "machines of this compute type have no SSH access";
            return Err(anyhow!(message)
                .context(STEP)
                .with_hint("choose a Docker compute type with --compute-type"));
        };
        let target = self.created_machine_target(
            machine.name.to_string(),
            machine.request_id,
            destination.clone(),
            identity_file.clone(),
            host_keys.clone(),
        );
        let retry = LoginRetry::for_new_machine(Duration::ZERO);
        Ok(Arc::new(log_in(target, retry, self.progress().as_ref(), None).await?))
    }

    /// Uploads the raptor binary to its release directory, so that adding a machine from the image
    /// needs no upload.
    async fn upload_binary(&self, host: &dyn Host, binary: RaptorBinary) -> Result<()> {
        let release = release_name(&binary.version, &binary.sha256);
        let upload = Upload {
            source: FileContent::File(binary.path),
            destination: InstallPaths::default().release_binary(&release),
            mode: 0o755,
            sha256: Some(binary.sha256),
            sudo: false,
            observer: None,
            permission: None,
        };
        let copied = host.upload(upload.with_progress(self.progress(), host.name())).await;
        copied.map(drop).context("copy raptor")
    }
}

const RECORD_BYTES_MAX: u64 = 64 * 1024;

/// The maximum number of cleanup records that are read at once.
const RECORDS_MAX: usize = 256;

const DESTROY_STEP: &str = "destroy the leftovers of a killed command";

/// The content of the file that identifies a temporary machine, so that a later command can destroy
/// it.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct CleanupRecord {
    version: u32,
    compute_type: String,
    request_id: RequestId,
}

/// The locked cleanup record of a temporary machine. If it is dropped without
/// [`TemporaryMachine::delete_record`], the next command destroys the machine.
#[derive(Debug)]
pub(super) struct TemporaryMachine {
    path: PathBuf,
    lock: File,
}

impl TemporaryMachine {
    /// Records a machine before it is requested. The file is locked before it gets its final name.
    pub(super) fn record(home: &Home, compute_type: &str, request_id: RequestId) -> Result<Self> {
        const STEP: &str = "record the machine request";
        let record =
            CleanupRecord { version: 1, compute_type: compute_type.to_owned(), request_id };
        let path = home.temporary_machine_file(request_id);
        let text = serde_json::to_vec_pretty(&record).context(STEP)?;
        create_directory(&home.temporary_machines_directory()).context(STEP)?;

        let temporary_path = path.with_extension("new");
        let write_locked = || -> io::Result<File> {
            let mut file = OpenOptions::new()
                .create(true)
                .write(true)
                .truncate(true)
                .mode(0o600)
                .open(&temporary_path)?;
            file.lock()?;
            file.write_all(&text)?;
            file.sync_all()?;
            fs::rename(&temporary_path, &path)?;
            Ok(file)
        };
        let lock = write_locked().context(STEP)?;
        Ok(Self { path, lock })
    }

    /// Deletes the cleanup record. Call this after the machine has been destroyed.
    pub(super) fn delete_record(self) {
        // A leftover record is harmless, because its machine no longer exists.
        let _left = fs::remove_file(&self.path);
    }
}

impl Drop for TemporaryMachine {
    fn drop(&mut self) {
        // A child process that is being spawned shares the file, so closing it may not release the
        // lock yet.
        let _ = self.lock.unlock();
    }
}

/// Locks and returns the cleanup records in `directory` that killed commands have left behind.
fn abandoned_records(directory: &Path) -> Vec<(CleanupRecord, TemporaryMachine)> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.take(RECORDS_MAX).filter_map(try_lock_record).collect()
}

/// Locks and reads a cleanup record. Returns `None` if another command holds the lock, or if the
/// file is invalid.
fn try_lock_record(path: PathBuf) -> Option<(CleanupRecord, TemporaryMachine)> {
    let lock = File::open(&path).ok()?;
    lock.try_lock().ok()?;
    let record = serde_json::from_slice(&read_bounded(&path, RECORD_BYTES_MAX).ok()?).ok()?;
    Some((record, TemporaryMachine { path, lock }))
}

impl MachineExecutor {
    /// Counts the temporary machines of killed commands that may still exist.
    pub fn count_leftovers(&self) -> usize {
        abandoned_records(&self.home().temporary_machines_directory()).len()
    }

    /// Destroys the temporary machines of killed commands, and returns their number.
    ///
    /// # Errors
    ///
    /// Returns the first error of a driver, after trying all machines. The records of the remaining
    /// machines are kept.
    pub async fn destroy_leftovers(&self) -> Result<usize> {
        let mut count = 0;
        let mut first_error = None;
        for (record, temporary) in abandoned_records(&self.home().temporary_machines_directory()) {
            match self.destroy_temporary(&record.compute_type, record.request_id).await {
                Ok(existed) => {
                    count += usize::from(existed);
                    temporary.delete_record();
                }
                Err(failure) => _ = first_error.get_or_insert(failure),
            }
        }
        first_error.map_or(Ok(count), Err)
    }

    /// Destroys the temporary machine of a request. Returns `false` if there was none.
    pub(super) async fn destroy_temporary(
        &self,
        compute_type: &str,
        request_id: RequestId,
    ) -> Result<bool> {
        let compute = self.driver(compute_type)?;
        let gone = destroy_instance(compute.as_ref(), request_id, None).await;
        Ok(gone.context(DESTROY_STEP)? == DestroyResult::Destroyed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_record_in_use_is_not_reported_as_left_over() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        assert!(abandoned_records(&home.temporary_machines_directory()).is_empty());
        let one = RequestId::from_bytes([1; 10]);
        let two = RequestId::from_bytes([2; 10]);
        let in_use = TemporaryMachine::record(&home, "docker", one).unwrap();
        drop(TemporaryMachine::record(&home, "docker", two).unwrap());
        fs::write(home.temporary_machines_directory().join("torn.json"), "{").unwrap();
        let found = abandoned_records(&home.temporary_machines_directory());
        assert_eq!(found.iter().map(|(record, _)| record.request_id).collect::<Vec<_>>(), [two]);
        for (_, temporary) in found {
            temporary.delete_record();
        }
        assert!(abandoned_records(&home.temporary_machines_directory()).is_empty());
        drop(in_use);
        assert_eq!(abandoned_records(&home.temporary_machines_directory()).len(), 1);
    }
}
