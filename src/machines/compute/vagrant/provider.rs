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
use crate::compute::vagrant::output::{MACHINE_READABLE, Output};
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
        let plugins = self.query(Path::new("/"), &["plugin", "list", MACHINE_READABLE]).await;
        let plugins =
            plugins.map_err(|cause| ProviderProblem::new(cause.to_string(), cause.hint()))?;
        // The provider `vmware_fusion` is in the plug-in `vagrant-vmware-desktop`.
        let maker = name.split('_').next().unwrap_or(name);
        if Output::parse(&plugins).values("plugin-name").any(|plugin| plugin.contains(maker)) {
            return Ok(is_emulated);
        }
        let remedy = format!("run `vagrant plugin install vagrant-{}`", name.replace('_', "-"));
        Err(ProviderProblem::new("Vagrant has no plug-in for it", remedy))
    }

    /// Asks libvirt for the UEFI firmware without which an ARM machine cannot boot. Returns `None`
    /// if the user's settings describe the machine already, or if only the plug-in can reach libvirt.
    pub(super) async fn arm_firmware(&self) -> Result<Option<String>, ComputeCause> {
        let provider_settings = &self.settings.provider_settings;
        let is_described =
            ["loader", "kernel"].iter().any(|key| provider_settings.contains_key(*key))
                || provider_settings.get("machine_arch").is_some_and(|arch| arch != "aarch64");
        let uri = libvirt_uri(&self.settings);
        let Some(uri) = uri.filter(|_| !is_described) else { return Ok(None) };

        // libvirt rejects this request on a read-only connection.
        let arguments = ["--connect", &uri, "domcapabilities", "--arch=aarch64", "--machine=virt"];
        let found =
            output_of("virsh", &arguments).await.map_err(|error| ComputeCause::Vagrant {
                problem: error.to_string(),
                hint: "check that QEMU for ARM is installed, and that you are in the group libvirt"
                    .to_owned(),
            })?;
        firmware_in(&found).map(Some).ok_or_else(|| ComputeCause::Vagrant {
            problem: "libvirt has no UEFI firmware for ARM machines".to_owned(),
            hint: "install the package qemu-efi-aarch64 (edk2-aarch64 on Fedora)".to_owned(),
        })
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
    output_of("VBoxManage", &["--version"])
        .await
        .map_err(|error| ProviderProblem::new(error.to_string(), "install VirtualBox"))?;
    // `VBoxManage` succeeds even without the kernel module, which creates this device.
    if cfg!(target_os = "linux") && !Path::new("/dev/vboxdrv").exists() {
        return Err(ProviderProblem::new(
            "its kernel module is not loaded",
            "run `sudo modprobe vboxdrv`",
        ));
    }
    Ok(())
}

/// Returns the URI of the libvirt daemon, or `None` if only Vagrant's plug-in can tell which daemon
/// the settings mean.
fn libvirt_uri(settings: &VagrantSettings) -> Option<String> {
    let provider_settings = &settings.provider_settings;
    if ["host", "socket", "qemu_use_session"].iter().any(|key| provider_settings.contains_key(*key))
    {
        return None;
    }
    let variable = std::env::var("LIBVIRT_DEFAULT_URI").ok().filter(|uri| !uri.is_empty());
    let uri = provider_settings.get("uri").and_then(Value::as_str).or(variable.as_deref());
    Some(uri.unwrap_or("qemu:///system").to_owned())
}

/// Returns the first firmware in the XML of `virsh domcapabilities` that QEMU can load as a ROM.
/// That excludes qcow2 images, and the builds for Secure Boot, which need their variables.
fn firmware_in(capabilities: &str) -> Option<String> {
    let document = roxmltree::Document::parse(capabilities).ok()?;
    let loader = document.descendants().find(|node| node.has_tag_name("loader"))?;
    let values = loader.children().filter(|node| node.has_tag_name("value"));
    let mut paths = values.filter_map(|node| node.text());
    let unsuitable = [".qcow2", ".ms.", ".secboot.", ".snakeoil."];
    paths.find(|path| !unsuitable.iter().any(|part| path.contains(part))).map(str::to_owned)
}

/// Checks that libvirt is usable, and returns whether it lacks KVM.
async fn probe_libvirt(settings: &VagrantSettings) -> Result<bool, ProviderProblem> {
    let Some(uri) = libvirt_uri(settings) else { return Ok(false) };
    // Connect read-only, because a desktop would otherwise ask for a password whenever an agent
    // checks its drivers.
    let arguments = ["--readonly", "--connect", &uri, "capabilities"];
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
    fn firmware_is_a_raw_image_without_secure_boot() {
        let firmware = |paths: &[&str]| {
            let values = paths.join("</value><value>");
            firmware_in(&format!(
                "<domainCapabilities><os><enum name='firmware'><value>efi</value></enum><loader>\
                 <value>{values}</value><enum name='type'><value>rom</value></enum></loader></os>\
                 </domainCapabilities>"
            ))
        };
        let debian = ["/a/AAVMF_CODE.ms.fd", "/a/AAVMF_CODE.secboot.fd", "/a/AAVMF_CODE.fd"];
        assert_eq!(firmware(&debian).as_deref(), Some(debian[2]));
        let fedora = ["/a/QEMU_EFI-silent-pflash.qcow2", "/a/QEMU_EFI-silent-pflash.raw"];
        assert_eq!(firmware(&fedora).as_deref(), Some(fedora[1]));
        assert_eq!(firmware(&[]), None);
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
