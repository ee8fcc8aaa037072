//! Virtual machines from libvirt and containers from LXC, through raptor's example plug-in and through
//! Vagrant.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::hosts::text;
use crate::support::hypervisors::Hypervisors;
use crate::support::wait::wait_until;

/// Longest time for one machine. Its processor is emulated, and other tests use the real one.
const MACHINE_LIMIT: Duration = Duration::from_secs(750);
/// Longest time for about twenty boots.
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

/// A computer with libvirt and the plug-in.
fn with_plug_in() -> Hypervisors {
    let computer = Hypervisors::start();
    computer.start_libvirt();
    let example =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/drivers/raptor-driver-libvirt");
    computer.put(&example, "/root/r/drivers/raptor-driver-libvirt");
    computer
}

/// Lists all virtual machines and the plug-in's files.
const LEFT_BY_PLUG_IN: &str = "virsh --quiet list --all; ls -A /var/lib/libvirt/raptor";
/// Lists all virtual machines, their disks and Vagrant's folders. The disk of the box stays for the next
/// machine.
const LEFT_BY_LIBVIRT: &str = "virsh --quiet list --all
    virsh --quiet vol-list default | grep -v _vagrant_box_image_ || true
    find /root/r/vagrant -mindepth 1 -type d -not -path '*/.vagrant-home*'";
/// Lists containers and Vagrant's folders.
const LEFT_BY_LXC: &str =
    "lxc-ls; find /root/r/vagrant -mindepth 1 -type d -not -path '*/.vagrant-home*'";

fn configure(computer: &Hypervisors, compute_type: &str, settings: &Value) {
    let config = json!({
        "version": 1,
        "default_server_type": "bare",
        "server_types": {"bare": {"modules": []}},
        "compute_types": {compute_type: settings},
    });
    computer.put_json(&config, "/root/r/mutable_config.json");
}

/// Creates a machine, uses it and destroys it. Afterwards the command `left` must print nothing.
fn lives_and_goes(computer: &Hypervisors, compute_type: &str, left: &str) {
    let spawn = ["spawn", "--compute-type", compute_type];
    computer.raptor(&spawn).limit(MACHINE_LIMIT).success();
    let name = wait_until(MACHINE_LIMIT, "one member alive", || {
        let run = computer.raptor(&["members", "-o", "json"]).run();
        let members: Vec<Value> =
            serde_json::from_str(&run.stdout).map_err(|_| format!("{run:?}"))?;
        match &members[..] {
            [one] if one["status"] == "alive" => Ok(text(&one["name"])),
            _ => Err(format!("{members:?}")),
        }
    });
    assert_eq!(name, format!("{compute_type}-1"));
    let ran = computer.raptor(&["exec", "--", "cat", "/etc/os-release"]).success();
    ran.stdout_contains("Debian GNU/Linux 13");
    // The driver has provided the host key, so no unknown key is accepted.
    let output = computer.raptor(&["ssh", &name, "--info-only"]).success();
    output.stdout_contains("StrictHostKeyChecking=yes");
    assert_ne!(computer.sh(left), "", "a machine that nobody sees");

    let destroy = ["destroy", &name, "--yes"];
    computer.raptor(&destroy).limit(MACHINE_LIMIT).success();
    assert_eq!(computer.sh(left), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn libvirt_plugin_passes_the_conformance_tests() {
    let computer = with_plug_in();
    computer.put_json(&settings(), "/root/settings.json");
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
    let run = computer.raptor(&test).limit(SUITE_LIMIT).run();
    assert!(run.stderr.contains("accepts the given SSH keys: ok\n"), "{run:?}");
    let report = run.success().stdout_json();
    assert_eq!(report["conforms"], true, "{report}");
    assert_eq!(report["checks"].as_array().unwrap().len(), 8, "{report}");
    assert_eq!(computer.sh(LEFT_BY_PLUG_IN), "");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn libvirt_plugin_creates_and_destroys_a_machine() {
    let computer = with_plug_in();
    let plugin = json!({"driver": "plugin", "plugin": "libvirt", "settings": settings()});
    configure(&computer, "libvirt", &plugin);
    lives_and_goes(&computer, "libvirt", LEFT_BY_PLUG_IN);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_creates_and_destroys_a_libvirt_machine() {
    let computer = Hypervisors::start();
    computer.start_libvirt();
    let vagrant = json!({
        "driver": "vagrant",
        "provider": "libvirt",
        "box": "raptor-test",
        "box_url": "/opt/machine/libvirt.box",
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
    configure(&computer, "vagrant", &vagrant);
    lives_and_goes(&computer, "vagrant", LEFT_BY_LIBVIRT);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn vagrant_creates_and_destroys_an_lxc_machine() {
    let computer = Hypervisors::start();
    computer.start_lxc();
    let vagrant = json!({
        "driver": "vagrant",
        "provider": "lxc",
        "box": "raptor-test",
        "box_url": "/opt/machine/lxc.box",
    });
    configure(&computer, "vagrant", &vagrant);
    lives_and_goes(&computer, "vagrant", LEFT_BY_LXC);
}
