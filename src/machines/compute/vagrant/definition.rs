//! Builds the machine definition that the Vagrantfile reads, from the user's settings and the
//! provider's defaults.

use raptor_model::{MachineCapability, MachineSpec};
use serde_json::{Map, Value, json};

use crate::compute::container_rights::run_arguments;
use crate::compute::docker::{AUTHORIZED_KEYS_VARIABLE, BOOT_SCRIPT};
use crate::compute::vagrant::VagrantSettings;
use crate::compute::vagrant::provider::{DOCKER, LIBVIRT, Provider, VIRTUALBOX};

/// The facts about this host that Vagrant's `docker` provider needs.
pub(super) struct DockerHostFacts {
    /// The name of the image to run, or `None` if Vagrant builds the image.
    pub(super) image: Option<String>,
    /// A free port on which to publish the container's sshd. A port chosen by the engine would
    /// change at every start.
    pub(super) port: u16,
    /// Whether the kernel supports TUN devices and IPv6, which the interface `raptor0` needs.
    pub(super) allows_interface: bool,
}

/// The facts about this host on which the definition of a machine depends.
pub(super) struct HostFacts {
    /// The host's architecture, such as `x86_64`.
    pub(super) architecture: &'static str,
    /// Set only for the `docker` provider.
    pub(super) container: Option<DockerHostFacts>,
    /// The path of the UEFI firmware. Set only for libvirt on ARM.
    pub(super) firmware: Option<String>,
}

/// Returns the content of `vagrant.json` for a new machine that starts from the box `box_name`.
pub(super) fn vagrant_json(
    spec: &MachineSpec,
    settings: &VagrantSettings,
    provider: &Provider,
    host: &HostFacts,
    box_name: Option<&str>,
) -> Value {
    let container = host.container.as_ref();
    let mut provider_settings = settings.provider_settings.clone();
    if provider.is_emulated {
        provider_settings.entry("driver").or_insert(json!("qemu"));
        // By default the libvirt plug-in copies this host's CPU model, which requires KVM.
        if provider_settings.entry("cpu_mode").or_insert(json!("custom")).as_str() == Some("custom")
        {
            let model = if host.architecture == "x86_64" { "qemu64" } else { "max" };
            provider_settings.entry("cpu_model").or_insert(json!(model));
        }
    }
    if let Some(firmware) = &host.firmware {
        add_arm_machine(&mut provider_settings, firmware);
    }
    if let Some(container) = container {
        add_container(&mut provider_settings, spec, settings, container);
    }

    let is_virtual = [LIBVIRT, VIRTUALBOX].contains(&provider.name.as_str());
    // A container that does not accept a login within a minute never will.
    let boot_timeout_ms = if provider.name == DOCKER { 60_000 } else { 300_000 };
    let default_memory_mb = if is_virtual { Some(1024) } else { None };
    json!({
        "version": 1,
        "name": spec.name,
        "provider": provider.name,
        "box": box_name,
        "box_version": settings.box_version,
        "box_url": settings.box_url,
        "memory_mb": settings.memory_mb.or(default_memory_mb),
        "cpus": settings.cpus,
        "provider_settings": provider_settings,
        "runs_boot_script": container.is_some() && !settings.starts_own_sshd(),
        "boot_timeout_s": settings.boot_timeout_ms.unwrap_or(boot_timeout_ms).div_ceil(1000),
        "authorized_keys": spec.authorized_keys,
        "ends_at": spec.ends_at,
    })
}

/// Adds the settings of an ARM machine to those of the libvirt plug-in, whose defaults describe a PC.
fn add_arm_machine(provider_settings: &mut Map<String, Value>, firmware: &str) {
    for (key, value) in [
        ("machine_arch", json!("aarch64")),
        ("machine_type", json!("virt")),
        // KVM on ARM cannot imitate a CPU model.
        ("cpu_mode", json!("host-passthrough")),
        ("loader", json!(firmware)),
        // APIC and PAE exist only on x86. ACPI would need a file of UEFI variables for each
        // machine, which the plug-in never deletes. Linux uses the device tree instead.
        ("features", json!([])),
        // The machine has neither a PS/2 port nor a Cirrus card.
        ("inputs", json!([])),
        ("graphics_type", json!("none")),
    ] {
        provider_settings.entry(key).or_insert(value);
    }
}

/// Adds the image, the command and the arguments of the container to the settings of the `docker`
/// provider.
fn add_container(
    provider_settings: &mut Map<String, Value>,
    spec: &MachineSpec,
    settings: &VagrantSettings,
    container: &DockerHostFacts,
) {
    if let Some(image) = &container.image {
        provider_settings.insert("image".to_owned(), json!(image));
    }
    provider_settings
        .insert("create_args".to_owned(), json!(create_args(spec, settings, container)));
    if settings.starts_own_sshd() {
        provider_settings.entry("has_ssh").or_insert(json!(true));
        return;
    }

    // raptor waits for sshd itself. Vagrant would need bash, older ciphers and its well-known key
    // for that, and would not say why a container has exited.
    provider_settings.insert("has_ssh".to_owned(), json!(false));
    provider_settings.entry("remains_running").or_insert(json!(false));
    let mut command = ["-c", BOOT_SCRIPT].map(str::to_owned).to_vec();
    if let Some(ends_at) = spec.ends_at {
        command.extend(["sh".to_owned(), ends_at.to_string()]);
    }
    provider_settings.insert("cmd".to_owned(), json!(command));
}

/// Returns all arguments for `docker run`. The user's arguments come last, so that they take
/// precedence.
fn create_args(
    spec: &MachineSpec,
    settings: &VagrantSettings,
    container: &DockerHostFacts,
) -> Vec<String> {
    let mut arguments = vec![format!("--hostname={}", spec.name)];
    let mut needs = spec.needs.clone();
    if container.allows_interface {
        needs.insert(MachineCapability::Network);
    }
    arguments.extend(run_arguments(&needs).iter().map(|right| (*right).to_owned()));

    if let Some(memory) = settings.memory_mb {
        arguments.push(format!("--memory={memory}m"));
    }
    if let Some(cpus) = settings.cpus {
        arguments.push(format!("--cpus={cpus}"));
    }

    if !settings.starts_own_sshd() {
        arguments.extend(["--init", "--entrypoint=/bin/sh"].map(str::to_owned));
        if spec.ends_at.is_some() {
            arguments.push("--rm".to_owned());
        }
        arguments.push(format!("--publish=127.0.0.1:{}:22", container.port));
        let keys = spec.authorized_keys.join("\n");
        arguments.push(format!("--env={AUTHORIZED_KEYS_VARIABLE}={keys}"));
    }
    arguments.extend(settings.create_args().unwrap_or_default());
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compute::conformance::{fresh_cluster, fresh_spec};

    fn defined(
        name: &str,
        is_emulated: bool,
        architecture: &'static str,
        settings: Value,
    ) -> Value {
        let settings: VagrantSettings = serde_json::from_value(settings).unwrap();
        let provider = Provider { name: name.to_owned(), is_emulated };
        let container =
            DockerHostFacts { image: Some("it".to_owned()), port: 7, allows_interface: true };
        let container = if name == DOCKER { Some(container) } else { None };
        let is_arm = name == LIBVIRT && architecture == "aarch64";
        let firmware = is_arm.then(|| "/efi.fd".to_owned());
        let host = HostFacts { architecture, container, firmware };
        let spec = fresh_spec("web-1", fresh_cluster());
        vagrant_json(&spec, &settings, &provider, &host, settings.box_name.as_deref())
    }

    #[test]
    fn virtual_machine_gets_defaults_and_settings_win() {
        let apple = defined(VIRTUALBOX, false, "aarch64", json!({}));
        assert_eq!(apple["memory_mb"], 1024);
        let slow = defined(LIBVIRT, true, "x86_64", json!({}));
        let emulation = json!({"driver": "qemu", "cpu_mode": "custom", "cpu_model": "qemu64"});
        assert_eq!(slow["provider_settings"], emulation);
        let own = json!({"box": "a", "memory_mb": 512, "provider_settings": {"cpu_mode": "x"}});
        let own = defined(LIBVIRT, true, "x86_64", own);
        assert_eq!((&own["box"], &own["memory_mb"]), (&json!("a"), &json!(512)));
        assert_eq!(own["provider_settings"], json!({"driver": "qemu", "cpu_mode": "x"}));
    }

    #[test]
    fn libvirt_machine_on_arm_gets_firmware_and_no_pc_hardware() {
        let own = json!({"provider_settings": {"machine_type": "virt-9.2"}});
        let expected = json!({
            "machine_arch": "aarch64", "machine_type": "virt-9.2", "cpu_mode": "host-passthrough",
            "loader": "/efi.fd", "features": [], "inputs": [], "graphics_type": "none",
        });
        assert_eq!(defined(LIBVIRT, false, "aarch64", own)["provider_settings"], expected);
        let emulated = &defined(LIBVIRT, true, "aarch64", json!({}))["provider_settings"];
        assert_eq!(emulated["cpu_mode"], "custom");
        assert_eq!(emulated["cpu_model"], "max");
    }

    #[test]
    fn container_gets_an_interface_and_a_login_and_the_users_arguments_last() {
        let own = json!({"cpus": 2, "provider_settings": {"create_args": ["--cpus=1"]}});
        let plain = defined(DOCKER, false, "x86_64", own);
        assert_eq!((&plain["box"], &plain["runs_boot_script"]), (&Value::Null, &json!(true)));
        let arguments = plain["provider_settings"]["create_args"].as_array().unwrap();
        for expected in ["--device=/dev/net/tun", "--cpus=2", "--publish=127.0.0.1:7:22"] {
            assert!(arguments.contains(&json!(expected)), "{arguments:?}");
        }
        assert_eq!(arguments.last(), Some(&json!("--cpus=1")));
    }

    #[test]
    fn image_made_for_vagrant_keeps_its_command() {
        let own = json!({"provider_settings": {"image": "it", "has_ssh": true}});
        let made = defined(DOCKER, false, "x86_64", own);
        assert_eq!(made["runs_boot_script"], false);
        let arguments = [
            "--hostname=web-1",
            "--cap-add=NET_ADMIN",
            "--device=/dev/net/tun",
            "--sysctl=net.ipv6.conf.all.disable_ipv6=0",
        ];
        let expected = json!({"image": "it", "has_ssh": true, "create_args": arguments});
        assert_eq!(made["provider_settings"], expected);
    }
}
