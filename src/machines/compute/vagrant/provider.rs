//! Chooses the Vagrant provider. Vagrant's own choice would come too late for the defaults that
//! depend on the provider, and Vagrant considers libvirt usable as soon as its plug-in is
//! installed.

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

/// The name of the Vagrant provider that creates containers. It uses images instead of boxes.
pub(super) const DOCKER: &str = "docker";
pub(super) const LIBVIRT: &str = "libvirt";
pub(super) const VIRTUALBOX: &str = "virtualbox";

const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The Vagrant provider that was chosen for new machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Provider {
    pub(super) name: String,
    /// Whether the provider must emulate the CPU, which is very slow. This applies to libvirt
    /// without KVM.
    pub(super) is_emulated: bool,
}

impl fmt::Display for Provider {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let note = if self.is_emulated { " without KVM" } else { "" };
        write!(formatter, "provider {}{note}", self.name)
    }
}

/// The reason why a Vagrant provider cannot be used, and how the user can fix that.
#[derive(Debug)]
struct ProviderProblem {
    problem: String,
    remedy: String,
}

impl ProviderProblem {
    fn new(problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { problem: problem.into(), remedy: remedy.into() }
    }
}

/// Returns the providers to try, best first. `variable` is the value of `VAGRANT_DEFAULT_PROVIDER`,
/// or empty.
fn candidates<'a>(settings: &'a VagrantSettings, variable: &'a str) -> Vec<&'a str> {
    match settings.provider.as_deref() {
        Some(name) => vec![name],
        None if !variable.is_empty() => vec![variable],
        None if settings.has_own_image() => vec![DOCKER],
        None if settings.has_box() => vec![LIBVIRT, VIRTUALBOX],
        None => vec![LIBVIRT, VIRTUALBOX, DOCKER],
    }
}

/// Chooses the first usable provider, preferring those that do not emulate the CPU.
///
/// `facts` has the name of each candidate, with either whether it emulates the CPU or why it is
/// unusable.
fn choose(
    compute_type: &str,
    facts: &[(&str, Result<bool, ProviderProblem>)],
) -> Result<Provider, ComputeCause> {
    let usable = facts.iter().filter_map(|(name, fact)| Some((*name, *fact.as_ref().ok()?)));
    if let Some((name, is_emulated)) = usable.min_by_key(|(_, is_emulated)| *is_emulated) {
        return Ok(Provider { name: name.to_owned(), is_emulated });
    }

    let mut problems = Vec::new();
    let mut remedies = Vec::new();
    for (name, fact) in facts {
        if let Err(ProviderProblem { problem, remedy }) = fact {
            problems.push(format!("{name}: {problem}"));
            remedies.push(format!("for {name}, {remedy}"));
        }
    }
    let other = format!("or `raptor config set compute_types.{compute_type}.provider NAME`");
    let hint = format!("{}; {other}", remedies.join("; "));
    Err(ComputeCause::Vagrant { problem: problems.join("; "), hint })
}

impl VagrantDriver {
    /// Returns the provider for new machines. The candidates are probed on first use, and the
    /// choice is cached.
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

    /// Checks that the provider `name` is usable, and returns whether it would emulate the CPU.
    async fn probe(&self, name: &str) -> Result<bool, ProviderProblem> {
        let is_emulated = match name {
            DOCKER => return probe_docker().await.map(|()| false),
            VIRTUALBOX => return probe_virtualbox().await.map(|()| false),
            LIBVIRT => probe_libvirt(&self.settings).await?,
            _ => false,
        };
        // Check for the plug-in last, because listing plug-ins takes seconds.
        let plugins = self.query(Path::new("/"), &["plugin", "list"]).await;
        let plugins =
            plugins.map_err(|cause| ProviderProblem::new(cause.to_string(), cause.hint()))?;
        // The provider `vmware_fusion` is in the plug-in `vagrant-vmware-desktop`.
        let maker = name.split('_').next().unwrap_or(name);
        if plugins.lines().any(|line| line.starts_with("vagrant") && line.contains(maker)) {
            return Ok(is_emulated);
        }
        let remedy = format!("run `vagrant plugin install vagrant-{}`", name.replace('_', "-"));
        Err(ProviderProblem::new("Vagrant has no plug-in for it", remedy))
    }
}

async fn probe_docker() -> Result<(), ProviderProblem> {
    match timeout(PROBE_TIMEOUT, DockerClient::new(DOCKER).engine_version()).await {
        Ok(version) => {
            version.map(drop).map_err(|error| ProviderProblem::new(error.to_string(), error.hint()))
        }
        Err(_) => Err(ProviderProblem::new("the engine is not responding", "restart Docker")),
    }
}

async fn probe_virtualbox() -> Result<(), ProviderProblem> {
    let version = output_of("VBoxManage", &["--version"])
        .await
        .map_err(|error| ProviderProblem::new(error.to_string(), "install VirtualBox"))?;
    // `VBoxManage` succeeds and only prints a warning if it cannot start machines.
    if version.contains("WARNING") {
        return Err(ProviderProblem::new(
            "its kernel module is not loaded",
            "run `sudo modprobe vboxdrv`",
        ));
    }
    Ok(())
}

/// Checks that libvirt is usable, and returns whether it lacks KVM.
async fn probe_libvirt(settings: &VagrantSettings) -> Result<bool, ProviderProblem> {
    let provider_settings = &settings.provider_settings;
    // With these settings, only Vagrant's plug-in can tell which daemon is meant.
    if ["host", "socket", "qemu_use_session"].iter().any(|key| provider_settings.contains_key(*key))
    {
        return Ok(false);
    }
    let variable = std::env::var("LIBVIRT_DEFAULT_URI").ok().filter(|uri| !uri.is_empty());
    let uri = provider_settings.get("uri").and_then(Value::as_str).or(variable.as_deref());
    // Connect read-only, because a desktop would otherwise ask for a password whenever an agent
    // checks its drivers.
    let arguments = ["--readonly", "--connect", uri.unwrap_or("qemu:///system"), "capabilities"];
    let remedy = "install libvirt with virsh, and start it (`sudo systemctl start libvirtd`)";
    let found = output_of("virsh", &arguments)
        .await
        .map_err(|error| ProviderProblem::new(error.to_string(), remedy))?;
    if !found.contains("<domain type=") {
        return Err(ProviderProblem::new("it has no hypervisor", "install QEMU"));
    }
    Ok(!found.contains("<domain type='kvm'"))
}

/// The reason why a provider's command-line tool, such as `virsh`, has not produced its output.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("cannot find the executable {program:?}")]
    Missing { program: &'static str },
    #[error("{program} is not responding")]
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
        let down = || Err(ProviderProblem::new("it is down", "start it"));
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
