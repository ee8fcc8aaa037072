//! Creates an image of a provisioned machine without its identity. Machines created from the image need no
//! further provisioning.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use raptor_model::{ClusterId, Labels, Machine, MachineAccess, MachineSpec, Name, RequestId};
use raptor_sys::clock::{self, wall_clock};

use crate::compute::Driver;
use crate::executor::MachineExecutor;
use crate::executor::failure::{Interrupted, WithHint};
use crate::executor::ssh_ready::{LoginRetry, log_in};
use crate::executor::temporary_machine::TemporaryMachine;
use crate::provision::install::release_name;
use crate::provision::{ProvisionRun, ProvisionSpec, Requirements};
use crate::ssh::{FileContent, Host, InstallPaths, Script, Upload};

/// Removes everything that identifies the machine. Its keys and authorized keys are created again at the next
/// boot.
const BLANK: &str = "set -eu
rm -rf /etc/ssh/ssh_host_* /root/.ssh/authorized_keys /var/lib/raptor-machine /var/lib/raptor/agent \\
    /var/lib/raptor/provision.lock /var/log/raptor /var/lib/apt/lists/* /var/cache/apt/archives/*.deb
if [ -e /etc/machine-id ]; then : >/etc/machine-id; fi
";

const STEP: &str = "create an image";

impl MachineExecutor {
    /// Creates a temporary machine of `compute_type`, provisions it as `server_type`, saves it as the image
    /// `image` and destroys it, also after a failure. It first destroys temporary machines that a killed
    /// command left.
    ///
    /// # Errors
    /// The step that failed and the cause, also if the machine could not be destroyed.
    pub async fn create_image(
        &self,
        compute_type: &str,
        server_type: &str,
        image: &str,
    ) -> Result<()> {
        let nonce = u64::from_le_bytes(clock::random().context(STEP)?);
        let spec = MachineSpec {
            request_id: RequestId::from_bytes(clock::random().context(STEP)?),
            cluster: ClusterId::derive(nonce, self.cluster()),
            name: Name::from_hostname("image"),
            labels: Labels::default(),
            authorized_keys: self.own_key(compute_type).await?.into_iter().collect(),
        };
        let compute = self.compute(compute_type)?;
        self.destroy_leftovers().await?;
        let temporary = TemporaryMachine::note(self.home(), compute_type, spec.request_id)?;
        let creation = self.create_image_machine(compute.as_ref(), &spec, server_type, image);
        let result = tokio::select! {
            biased;
            () = self.interrupted() => Err(anyhow!(Interrupted).context(STEP)),
            result = Box::pin(creation) => result,
        };
        let destroyed = self.destroy_temporary(compute_type, spec.request_id).await;
        if destroyed.is_ok() {
            temporary.forget();
        }
        result.and(destroyed.map(drop))
    }

    async fn create_image_machine(
        &self,
        compute: &dyn Driver,
        spec: &MachineSpec,
        server_type: &str,
        image: &str,
    ) -> Result<()> {
        let (progress, name) = (self.progress(), spec.name.as_str());
        let modules = self.module_inputs(server_type)?;
        progress.stage(name, &format!("creating machine ({})", compute.name()));
        let machine = compute.create(spec).await.context("create the machine")?;
        let host = self.save_image(&machine).await?;
        let provision_spec = ProvisionSpec {
            layout: InstallPaths::default(),
            requirements: Requirements {
                architecture: std::env::consts::ARCH.to_owned(),
                free_bytes: 0,
                now: wall_clock(),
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
        run.install(None).await?;
        progress.stage(name, "copying raptor");
        self.copy_program(host.as_ref()).await?;
        progress.stage(name, "removing its identity");
        let output = host.script(Script::new("blank", BLANK)).await;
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
        let what = format!("the compute type {} does not support images", compute.name());
        Err(anyhow!(what)
            .context(STEP)
            .with_hint("choose a Docker compute type with --compute-type"))
    }

    async fn save_image(&self, machine: &Machine) -> Result<Arc<dyn Host>> {
        let Some(MachineAccess::Ssh { destination, identity_file, host_keys, .. }) =
            &machine.access
        else {
            let what = "machines of this compute type have no SSH access";
            return Err(anyhow!(what)
                .context(STEP)
                .with_hint("choose a Docker compute type with --compute-type"));
        };
        let target = self.spawned_login(
            machine.name.to_string(),
            machine.request_id,
            destination.clone(),
            identity_file.clone(),
            host_keys.clone(),
        );
        let (retry, progress) = (LoginRetry::with_new(Duration::ZERO), self.progress().as_ref());
        Ok(Arc::new(log_in(target, retry, progress, None).await?))
    }

    /// Copies raptor's program to the path where provisioning looks first.
    async fn copy_program(&self, host: &dyn Host) -> Result<()> {
        let program = self.program()?;
        let release = release_name(&program.version, &program.sha256);
        let upload = Upload {
            source: FileContent::File(program.path),
            destination: InstallPaths::default().release(&release),
            mode: 0o755,
            sha256: Some(program.sha256),
            sudo: false,
            observer: None,
            permission: None,
        };
        let copied = host.upload(upload).await;
        copied.map(drop).context("copy raptor")
    }
}
