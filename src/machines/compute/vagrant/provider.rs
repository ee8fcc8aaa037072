//! Chooses Vagrant's provider. Vagrant's own choice comes too late for the defaults that depend on it, and
//! it takes libvirt for usable as soon as the plug-in is installed.

use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use raptor_sys::docker::DockerClient;
use raptor_sys::process::last_lines;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use crate::compute::ComputeCause;
use crate::compute::vagrant::{VagrantDriver, VagrantSettings};

/// The provider that creates containers from images: it has no boxes.
pub(super) const DOCKER: &str = "docker";
pub(super) const LIBVIRT: &str = "libvirt";
pub(super) const VIRTUALBOX: &str = "virtualbox";

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Provider {
    pub(super) name: String,
    /// libvirt without KVM, which is very slow.
    pub(super) is_emulated: bool,
}

impl fmt::Display for Provider {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let note = if self.is_emulated { " without KVM" } else { "" };
        write!(formatter, "provider {}{note}", self.name)
    }
}

/// Why a provider is not usable, and what to do about it.
type Obstacle = (String, String);

/// The providers to try, best first. `variable` is the value of `VAGRANT_DEFAULT_PROVIDER`.
fn candidates<'a>(settings: &'a VagrantSettings, variable: &'a str) -> Vec<&'a str> {
    match settings.provider.as_deref() {
        Some(name) => vec![name],
        None if !variable.is_empty() => vec![variable],
        None if settings.has_own_image() => vec![DOCKER],
        None if settings.has_box() => vec![LIBVIRT, VIRTUALBOX],
        None => vec![LIBVIRT, VIRTUALBOX, DOCKER],
    }
}

/// `facts` tells for each candidate whether it emulates the processor, or why it is not usable.
fn choose(
    compute_type: &str,
    facts: &[(&str, Result<bool, Obstacle>)],
) -> Result<Provider, ComputeCause> {
    let usable = facts.iter().filter_map(|(name, fact)| Some((*name, *fact.as_ref().ok()?)));
    if let Some((name, is_emulated)) = usable.min_by_key(|(_, is_emulated)| *is_emulated) {
        return Ok(Provider { name: name.to_owned(), is_emulated });
    }
    let (problems, remedies): (Vec<String>, Vec<String>) = facts
        .iter()
        .filter_map(|(name, fact)| Some((name, fact.as_ref().err()?)))
        .map(|(name, (why, remedy))| (format!("{name}: {why}"), format!("for {name}, {remedy}")))
        .unzip();
    let other = format!("or `raptor config set compute_types.{compute_type}.provider NAME`");
    let hint = format!("{}; {other}", remedies.join("; "));
    Err(ComputeCause::Vagrant { problem: problems.join("; "), hint })
}

impl VagrantDriver {
    /// The provider of new machines.
    pub(super) async fn provider(&self) -> Result<&Provider, ComputeCause> {
        self.provider.get_or_try_init(|| self.find_provider()).await
    }

    async fn find_provider(&self) -> Result<Provider, ComputeCause> {
        let variable = std::env::var("VAGRANT_DEFAULT_PROVIDER").unwrap_or_default();
        let names = candidates(&self.settings, &variable);
        let probes: Vec<_> = names.iter().map(|name| self.probe(name)).collect();
        let found = join_all(probes).await;
        let facts: Vec<_> = names.iter().copied().zip(found).collect();
        let provider = choose(&self.compute_type, &facts)?;
        self.settings.check_for(&self.compute_type, &provider.name)?;
        Ok(provider)
    }

    /// Whether the provider would emulate the processor.
    async fn probe(&self, name: &str) -> Result<bool, Obstacle> {
        let is_emulated = match name {
            DOCKER => return probe_docker().await.map(|()| false),
            VIRTUALBOX => return probe_virtualbox().await.map(|()| false),
            LIBVIRT => probe_libvirt(&self.settings).await?,
            _ => false,
        };
        // Last, because it takes seconds.
        let plugins = self.ask(Path::new("/"), &["plugin", "list"]).await;
        let plugins = plugins.map_err(|cause| (cause.to_string(), cause.hint()))?;
        // The provider `vmware_fusion` is in the plug-in `vagrant-vmware-desktop`.
        let maker = name.split('_').next().unwrap_or(name);
        if plugins.lines().any(|line| line.starts_with("vagrant") && line.contains(maker)) {
            return Ok(is_emulated);
        }
        let remedy = format!("run `vagrant plugin install vagrant-{}`", name.replace('_', "-"));
        Err(("Vagrant has no plug-in for it".to_owned(), remedy))
    }
}

async fn probe_docker() -> Result<(), Obstacle> {
    match timeout(PROBE_TIMEOUT, DockerClient::new(DOCKER).engine_version()).await {
        Ok(version) => version.map(drop).map_err(|error| (error.to_string(), error.hint())),
        Err(_) => Err(("the engine does not answer".to_owned(), "restart Docker".to_owned())),
    }
}

async fn probe_virtualbox() -> Result<(), Obstacle> {
    let version = output_of("VBoxManage", &["--version"]).await;
    // It only warns if it cannot start machines.
    if version
        .map_err(|error| (error.to_string(), "install VirtualBox".to_owned()))?
        .contains("WARNING")
    {
        let why = "its kernel module is not loaded";
        return Err((why.to_owned(), "run `sudo modprobe vboxdrv`".to_owned()));
    }
    Ok(())
}

/// Whether libvirt lacks KVM.
async fn probe_libvirt(settings: &VagrantSettings) -> Result<bool, Obstacle> {
    let own = &settings.provider_settings;
    // From these only the plug-in can tell which daemon is meant.
    if ["host", "socket", "qemu_use_session"].iter().any(|key| own.contains_key(*key)) {
        return Ok(false);
    }
    let variable = std::env::var("LIBVIRT_DEFAULT_URI").ok().filter(|uri| !uri.is_empty());
    let uri = own.get("uri").and_then(Value::as_str).or(variable.as_deref());
    // Read-only, or a desktop would ask for a password whenever an agent checks its drivers.
    let arguments = ["--readonly", "--connect", uri.unwrap_or("qemu:///system"), "capabilities"];
    let remedy = "install libvirt with virsh, and start it (`sudo systemctl start libvirtd`)";
    let found = output_of("virsh", &arguments)
        .await
        .map_err(|error| (error.to_string(), remedy.to_owned()))?;
    if !found.contains("<domain type=") {
        return Err(("it has no hypervisor".to_owned(), "install QEMU".to_owned()));
    }
    Ok(!found.contains("<domain type='kvm'"))
}

/// Why a provider's program has not returned its output.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("cannot find the program {program:?}")]
    Missing { program: &'static str },
    #[error("{program} does not answer")]
    Timeout { program: &'static str },
    #[error("{stderr}")]
    Failed { stderr: String },
}

async fn output_of(program: &'static str, arguments: &[&str]) -> Result<String, ProbeError> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    match timeout(PROBE_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(Ok(output)) => {
            let stderr = last_lines(&output.stderr).replace("error: ", "").replace('\n', ": ");
            Err(ProbeError::Failed { stderr })
        }
        Ok(Err(_)) => Err(ProbeError::Missing { program }),
        Err(_) => Err(ProbeError::Timeout { program }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn setting_wins_over_the_variable_and_a_box_or_image_narrows_the_choice() {
        for (settings, variable, expected) in [
            (json!({}), "", "libvirt virtualbox docker"),
            (json!({}), "docker", "docker"),
            (json!({"provider": "lxc"}), "docker", "lxc"),
            (json!({"box": "mine"}), "", "libvirt virtualbox"),
            (json!({"provider_settings": {"image": "mine"}}), "", "docker"),
        ] {
            let settings: VagrantSettings = serde_json::from_value(settings).unwrap();
            assert_eq!(candidates(&settings, variable).join(" "), expected);
        }
    }

    #[test]
    fn first_usable_provider_is_chosen_and_emulation_comes_last() {
        let down = || Err(("it is down".to_owned(), "start it".to_owned()));
        let chosen = |libvirt, virtualbox, docker| {
            choose("lab", &[(LIBVIRT, libvirt), (VIRTUALBOX, virtualbox), (DOCKER, docker)])
        };
        for (provider, expected) in [
            (chosen(Ok(false), Ok(false), Ok(false)), "provider libvirt"),
            (chosen(down(), Ok(false), Ok(false)), "provider virtualbox"),
            (chosen(Ok(true), down(), Ok(false)), "provider docker"),
            (chosen(Ok(true), down(), down()), "provider libvirt without KVM"),
        ] {
            assert_eq!(provider.unwrap().to_string(), expected);
        }
        let none = chosen(down(), down(), down()).unwrap_err();
        assert!(none.to_string().starts_with("libvirt: it is down; virtualbox: "), "{none}");
        let end = "for docker, start it; or `raptor config set compute_types.lab.provider NAME`";
        assert!(none.hint().ends_with(end), "{}", none.hint());
    }
}
