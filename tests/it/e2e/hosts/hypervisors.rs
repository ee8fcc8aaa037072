//! Tests libvirt virtual machines and LXC containers, created by raptor's example plug-in and by
//! Vagrant.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::hosts::text;
use crate::support::hypervisors::Hypervisors;
use crate::support::wait::wait_until;

/// The timeout for one machine. Its CPU is emulated, and other tests compete for the real CPU.
const MACHINE_LIMIT: Duration = Duration::from_secs(750);
/// The timeout for the conformance suite, which boots about twenty times.
const SUITE_LIMIT: Duration = Duration::from_secs(1000);

/// The settings of the plug-in's compute type.
fn settings() -> Value {
    json!({
        "image": "/opt/machine/disk.qcow2",
        "type": "qemu",
        "memory_mb": 512,
        "kernel": "/opt/machine/vmlinuz",
        "initrd": "/opt/machine/initrd",
        "command_line": "root=/dev/vda rw quiet mitigations=off",
    })
}

/// Starts a host with libvirt and the plug-in.
fn host_with_plugin() -> Hypervisors {
    let host = Hypervisors::start();
    host.start_libvirt();
    let example =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/drivers/raptor-driver-libvirt");
    host.put(&example, "/root/r/drivers/raptor-driver-libvirt");
    host
}

/// Lists all virtual machines and the plug-in's files.
const LEFT_BY_PLUGIN: &str = "virsh --quiet list --all; ls -A /var/lib/libvirt/raptor";
/// Lists all virtual machines, their disks and Vagrant's directories. The box's disk is not listed,
/// because it stays for the next machine.
const LEFT_BY_LIBVIRT: &str = "virsh --quiet list --all
    virsh --quiet vol-list default | grep -v _vagrant_box_image_ || true
    find /root/r/vagrant -mindepth 1 -type d -not -path '*/.vagrant-home*'";
/// Lists all containers and Vagrant's directories.
const LEFT_BY_LXC: &str =
    "lxc-ls; find /root/r/vagrant -mindepth 1 -type d -not -path '*/.vagrant-home*'";

fn configure(host: &Hypervisors, compute_type: &str, settings: &Value) {
    let config = json!({
        "version": 1,
        "default_server_type": "bare",
        "server_types": {"bare": {"modules": []}},
        "compute_types": {compute_type: settings},
    });
    host.put_json(&config, "/root/r/mutable_config.json");
}

/// Creates a machine, uses it and destroys it. Afterwards the command `list_leftovers` must print
/// nothing.
fn check_lifecycle(host: &Hypervisors, compute_type: &str, list_leftovers: &str) {
    let spawn = ["spawn", "--compute-type", compute_type];
    host.raptor(&spawn).limit(MACHINE_LIMIT).success();
    let name = wait_until(MACHINE_LIMIT, "one member alive", || {
        let run = host.raptor(&["members", "-o", "json"]).run();
        let members: Vec<Value> =
            serde_json::from_str(&run.stdout).map_err(|_| format!("{run:?}"))?;
        match &members[..] {
            [one] if one["status"] == "alive" => Ok(text(&one["name"])),
            _ => Err(format!("{members:?}")),
        }
    });
    assert_eq!(name, format!("{compute_type}-1"));
    let ran = host.raptor(&["exec", "--", "cat", "/etc/os-release"]).success();
    ran.stdout_contains("Debian GNU/Linux 13");
    // The driver has provided the host key, so no unknown key is accepted.
    let output = host.raptor(&["ssh", &name, "--info-only"]).success();
    output.stdout_contains("StrictHostKeyChecking=yes");
    assert_ne!(host.sh(list_leftovers), "", "a machine that nobody sees");

    let destroy = ["destroy", &name, "--yes"];
    host.raptor(&destroy).limit(MACHINE_LIMIT).success();
    assert_eq!(host.sh(list_leftovers), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn libvirt_plugin_passes_the_conformance_tests() {
    let host = host_with_plugin();
    host.put_json(&settings(), "/root/settings.json");
    let test = [
        "compute",
        "conformance",
        "libvirt",
        "--yes",
        "-o",
        "json",
        "--settings",
        "/root/settings.json",
    ];
    let run = host.raptor(&test).limit(SUITE_LIMIT).run();
    assert!(run.stderr.contains("accepts the given SSH keys: ok\n"), "{run:?}");
    let report = run.success().stdout_json();
    assert_eq!(report["conforms"], true, "{report}");
    assert_eq!(report["checks"].as_array().unwrap().len(), 8, "{report}");
    assert_eq!(host.sh(LEFT_BY_PLUGIN), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn libvirt_plugin_creates_and_destroys_a_machine() {
    let host = host_with_plugin();
    let plugin = json!({"driver": "plugin", "plugin": "libvirt", "settings": settings()});
    configure(&host, "libvirt", &plugin);
    check_lifecycle(&host, "libvirt", LEFT_BY_PLUGIN);
}

/// Only the emulated hardware is configured, so the box comes from its publisher's address.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_creates_and_destroys_a_libvirt_machine() {
    let host = Hypervisors::start();
    host.start_libvirt();
    let publisher = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/box-publisher.sh");
    host.put(&publisher, "/root/box-publisher.sh");
    host.sh("sh /root/box-publisher.sh");
    let mut vagrant = json!({
        "driver": "vagrant",
        "provider": "libvirt",
        "memory_mb": 512,
        "provider_settings": {
            "driver": "qemu",
            "cpu_mode": "custom",
            "cpu_model": "qemu64",
            "video_type": "none",
            "graphics_type": "none",
            "kernel": "/opt/machine/vmlinuz",
            "initrd": "/opt/machine/initrd",
            "cmd_line": "root=/dev/vda rw quiet mitigations=off cloud-init=disabled",
        },
    });
    configure(&host, "vagrant", &vagrant);
    check_lifecycle(&host, "vagrant", LEFT_BY_LIBVIRT);

    // A box that was only in the registry cannot be found there any more.
    vagrant["box"] = json!("debian/bookworm64");
    configure(&host, "vagrant", &vagrant);
    let run = host.raptor(&["spawn", "--compute-type", "vagrant"]).limit(MACHINE_LIMIT).run();
    run.status(1).stderr_contains("raptor config set compute_types.vagrant.box_url URL");
    assert_eq!(host.sh(LEFT_BY_LIBVIRT), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_creates_and_destroys_an_lxc_machine() {
    let host = Hypervisors::start();
    host.start_lxc();
    let vagrant = json!({
        "driver": "vagrant",
        "provider": "lxc",
        "box": "raptor-test",
        "box_url": "/opt/machine/lxc.box",
    });
    configure(&host, "vagrant", &vagrant);
    check_lifecycle(&host, "vagrant", LEFT_BY_LXC);
}
