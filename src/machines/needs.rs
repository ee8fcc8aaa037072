//! Decides whether the machines of a compute type can be provisioned as a server type, and which
//! rights they need for that (`docs/internals/fleet.md`).

use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use raptor_model::shell::quote_for_hint;
use raptor_model::{
    ClusterId, MachineCapabilities, MachineCapability, MachineRecord, Purpose, ScalingRule,
};
use raptor_planner::machines::{GuestKind, SourceSettings, is_existing_host};
use raptor_sys::files::{create_directory, open_or_create};

use crate::compute::pool::spare_hosts;
use crate::compute::{Driver, LOCAL_DRIVER};
use crate::config::module::resolve_dependency_order;
use crate::config::{Config, Modules, ProvisioningModule};
use crate::executor::{MachineExecutor, WithHint};
use crate::initialise;

/// The name of the default provisioning module. It is the only module that the server type of a
/// `local` machine may have. Such machines are never provisioned, and this module installs nothing
/// that they would miss.
pub const BASIC_MODULE: &str = "headless";

/// The name of the provisioning module that installs a Docker engine.
pub(crate) const ENGINE_MODULE: &str = "docker";

/// Returns the modules of a server type and those that they require, in order. The list is empty if
/// the server type or a module is unknown, which is reported elsewhere.
pub fn modules_of<'m>(
    config: &Config,
    modules: &'m Modules,
    server_type: &str,
) -> Vec<&'m ProvisioningModule> {
    let entry = config.server_types.get(server_type);
    entry
        .and_then(|entry| resolve_dependency_order(modules, &entry.modules).ok())
        .unwrap_or_default()
}

/// Returns the rights that a new machine of `driver` needs for `server_type`. Only containers lack
/// any rights, so the set is empty for other machines.
///
/// # Errors
///
/// Fails if the driver creates containers, and a module needs its own kernel or an init system.
pub async fn rights_for(
    driver: &dyn Driver,
    config: &Config,
    modules: &Modules,
    server_type: &str,
) -> Result<MachineCapabilities> {
    let wanted = modules_of(config, modules, server_type);
    // Ask the driver only if it matters, because Vagrant takes seconds to choose its provider.
    let has_needs = wanted.iter().any(|module| !module.manifest.needs.is_empty());
    if has_needs && driver.makes_containers().await {
        container_rights(driver.name(), &wanted)
    } else {
        Ok(MachineCapabilities::new())
    }
}

/// Returns the rights that a container needs for the `wanted` modules. Fails if a module cannot
/// work in a container.
fn container_rights(
    compute_type: &str,
    wanted: &[&ProvisioningModule],
) -> Result<MachineCapabilities> {
    let mut rights = MachineCapabilities::new();
    for module in wanted {
        let name = &module.manifest.name;
        let needs = &module.manifest.needs;
        let reason = if needs.contains(&MachineCapability::Kernel) {
            "changes the kernel, which a container shares with its host"
        } else if needs.contains(&MachineCapability::Init) {
            "needs an init system, with its logs and timers"
        } else {
            rights.extend(needs);
            continue;
        };
        let error =
            anyhow!("{compute_type} machines are containers, and the module {name} {reason}");
        return Err(error.with_hint("use a virtual machine, or add a server with `raptor slave`"));
    }
    Ok(rights)
}

/// Checks that a server type would not be silently ignored on local machines, which are never
/// provisioned.
///
/// # Errors
///
/// Fails if `compute_type` uses the local driver, and `server_type` has modules other than
/// [`BASIC_MODULE`].
pub fn check_local_server_type(
    config: &Config,
    modules: &Modules,
    compute_type: &str,
    server_type: &str,
) -> Result<()> {
    let entry = config.compute_types.get(compute_type);
    let wanted = modules_of(config, modules, server_type);
    if entry.is_none_or(|entry| entry.driver != LOCAL_DRIVER)
        || wanted.iter().all(|module| module.manifest.name == BASIC_MODULE)
    {
        return Ok(());
    }
    let error = anyhow!(
        "{compute_type} machines are processes on this computer, so raptor does not set them up as \
         {server_type}"
    );
    Err(error.with_hint(
        "choose another --compute-type, or use `--server-type headless`, whose machines use the software \
         on this computer, including Docker",
    ))
}

/// Returns the parts of the configuration from which the planner decides where new machines can
/// come from. These are the spare hosts, the compute types whose machines can run inside a member,
/// the capabilities that each server type needs, and the unsupported combinations of compute type
/// and server type.
pub fn source_settings(config: &Config, modules: &Modules) -> SourceSettings {
    let mut settings =
        SourceSettings { spare_hosts: spare_hosts(config), ..SourceSettings::default() };
    for (name, entry) in &config.compute_types {
        if let Some(kind) = GuestKind::of_driver(&entry.driver) {
            settings.guest_kinds.insert(name.clone(), kind);
        }
    }

    for server_type in config.server_types.keys() {
        let installed = modules_of(config, modules, server_type);
        let needs = installed.iter().flat_map(|module| &module.manifest.needs);
        settings.server_needs.insert(server_type.clone(), needs.copied().collect());

        for compute_type in config.compute_types.keys() {
            let is_container =
                settings.guest_kinds.get(compute_type) == Some(&GuestKind::Container);
            if check_local_server_type(config, modules, compute_type, server_type).is_err()
                || (is_container && container_rights(compute_type, &installed).is_err())
            {
                settings
                    .unsupported
                    .entry(compute_type.clone())
                    .or_default()
                    .insert(server_type.clone());
            }
        }
    }
    settings
}

impl MachineExecutor {
    /// Returns the rights that `driver` must give the new machine of `record`.
    ///
    /// # Errors
    ///
    /// Fails if a module cannot work in a container, or if the machine must be a privileged
    /// container and neither its rule nor this host allows that.
    pub async fn rights_to_grant(
        &self,
        driver: &dyn Driver,
        record: &MachineRecord,
        cluster: ClusterId,
    ) -> Result<MachineCapabilities> {
        let mut rights =
            rights_for(driver, self.config(), self.modules(), &record.server_type).await?;
        if record.lifecycle.needs_engine && driver.makes_containers().await {
            rights.insert(MachineCapability::Nesting);
        }

        let rule = record.lifecycle.rule.as_ref().and_then(|name| self.config().rules.get(name));
        let is_allowed = record.role.may(Purpose::RunPrivileged)
            && rule.is_some_and(ScalingRule::allows_privileged);
        if rights.contains(&MachineCapability::Nesting) && !is_allowed {
            self.check_nesting_consent(cluster)?;
        }
        Ok(rights)
    }

    /// Returns whether this member may create privileged containers for `cluster`, even if the
    /// scaling rule does not allow them. It may if the host's owner has consented. It also may if
    /// raptor has created this member's machine, unless that is a `local` machine.
    pub fn allows_privileged_containers(&self, cluster: ClusterId) -> bool {
        if self.consents_directory().join(cluster.to_string()).exists() {
            return true;
        }
        let own =
            initialise::load_key_and_machine_file(self.home()).map(|(_, file)| file.description);
        own.is_ok_and(|own| !is_existing_host(&own.compute_type) && !own.is_local())
    }

    /// Returns the directory with one file for each cluster that may create privileged containers
    /// on this host.
    fn consents_directory(&self) -> PathBuf {
        self.home().root().join("nesting")
    }

    /// Checks the consent for a container that runs containers itself, and so has root access to
    /// its host.
    ///
    /// A command has already asked its user, so it records the consent in a file. A member fails
    /// without that file, unless raptor has created the member's machine.
    fn check_nesting_consent(&self, cluster: ClusterId) -> Result<()> {
        const STEP: &str = "give it the rights to run containers";
        let directory = self.consents_directory();
        let consent = directory.join(cluster.to_string());
        if consent.exists() {
            return Ok(());
        }
        if self.settings().member.is_none() {
            create_directory(&directory).context(STEP)?;
            open_or_create(&consent).context(STEP)?;
            return Ok(());
        }
        if self.allows_privileged_containers(cluster) {
            return Ok(());
        }

        Err(anyhow!(
            "these rights give it root access to the host of the member that creates it, and the host's \
             owner has not agreed; to agree, run `mkdir -p {} && touch {}` on that host",
            quote_for_hint(directory.display()),
            quote_for_hint(consent.display())
        )
        .context(STEP))
    }
}

#[cfg(test)]
mod tests;
