//! Simulates a host with libvirt, LXC and Vagrant. The host is a container, so that their bridges,
//! DHCP leases and firewall rules have no effect outside.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::container::NESTING_RIGHTS;
use crate::support::docker::{LABEL, docker, run_name, try_docker};
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// The timeout for the host or one of its daemons to start.
const DAEMON_LIMIT: Duration = Duration::from_secs(60);

/// Makes cgroups writable and creates the TUN device. The shell stays as process 1 and waits, so
/// that orphaned processes are reaped.
const BOOT: &str = "for place in /sys/fs/cgroup /sys/fs/cgroup/*; do
    mount -o remount,bind,rw \"$place\" 2>/dev/null || true
done
mkdir -p /dev/net
[ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200
sleep infinity &
echo booted
wait";

/// A running host with raptor installed, and `/root/r` as raptor's home directory. Dropping this
/// removes the container with everything in it.
pub struct Hypervisors {
    id: String,
    sandbox: Sandbox,
}

/// Returns the image that `tests/support/hypervisors-image.sh` builds.
fn image() -> String {
    std::env::var("RAPTOR_TEST_HYPERVISORS").unwrap_or_else(|_| {
        panic!("RAPTOR_TEST_HYPERVISORS is not set: run ./runtests.sh, which builds that image")
    })
}

impl Hypervisors {
    /// Starts the host, without any daemons.
    pub fn start() -> Self {
        let sandbox = Sandbox::new();
        let label = format!("{LABEL}={}", run_name());
        let image = image();
        let mut arguments = vec!["run", "--detach", "--label", &label];
        arguments.extend(["--sysctl", "net.ipv6.conf.all.disable_ipv6=0"]);
        // Keep guest disks in volumes. Image layers are slow to write, and some kernels do not nest
        // them correctly.
        arguments.extend(["--volume", "/var/lib/libvirt", "--volume", "/var/lib/lxc"]);
        arguments.extend(NESTING_RIGHTS);
        arguments.extend([image.as_str(), "/bin/sh", "-c", BOOT]);
        let host = Self { id: docker(&arguments), sandbox };
        wait_until(DAEMON_LIMIT, "the computer has booted", || {
            let log = docker(&["logs", &host.id]);
            if log == "booted" { Ok(()) } else { Err(log) }
        });
        host.sh("mkdir -p /root/r/drivers && chmod 0700 /root/r");
        // Debug information makes up most of the binary, and copying it into emulated guests is
        // slow.
        let stripped = host.sandbox.path().join("raptor");
        let strip = host.sandbox.program("strip").arg("-o").arg(&stripped);
        strip.arg(env!("CARGO_BIN_EXE_raptor")).success();
        host.put(&stripped, "/usr/local/bin/raptor");
        host
    }

    /// Starts libvirt with its network `default`.
    pub fn start_libvirt(&self) {
        self.sh("libvirtd -d");
        wait_until(DAEMON_LIMIT, "libvirt and its network", || {
            let state = self.try_sh("virsh --quiet net-start default; virsh --quiet net-list");
            if state.contains("active") { Ok(()) } else { Err(state) }
        });
    }

    /// Starts LXC's bridge with its DHCP server.
    pub fn start_lxc(&self) {
        self.sh("/usr/libexec/lxc/lxc-net start");
    }

    /// Runs a shell script as root. Returns its standard output without the last line break.
    pub fn sh(&self, script: &str) -> String {
        docker(&["exec", &self.id, "sh", "-euc", script])
    }

    /// The same as [`Self::sh`], but returns the error output if the script fails.
    fn try_sh(&self, script: &str) -> String {
        try_docker(&["exec", &self.id, "sh", "-c", script]).unwrap_or_else(|error| error)
    }

    /// Copies a file to the host, including the file mode.
    pub fn put(&self, file: &Path, path: &str) {
        docker(&["cp", file.to_str().unwrap(), &format!("{}:{path}", self.id)]);
    }

    /// Writes a JSON file on the host.
    pub fn put_json(&self, value: &Value, path: &str) {
        let file = self.sandbox.path().join("value.json");
        fs::write(&file, value.to_string()).unwrap();
        self.put(&file, path);
    }

    /// Prepares a `raptor` command that runs on the host.
    pub fn raptor(&self, arguments: &[&str]) -> Invocation {
        let exec = ["exec", "--env", "RAPTOR_HOME=/root/r", &self.id, "raptor"];
        self.sandbox.program("docker").args(exec).args(arguments)
    }
}

impl Drop for Hypervisors {
    fn drop(&mut self) {
        let removed = try_docker(&["rm", "--force", "--volumes", &self.id]);
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}
