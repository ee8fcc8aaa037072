//! Runs a container with a real sshd, which the tests use as a remote host.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::support::docker::{
    LABEL, Network, docker, image, image_with, is_forky, run_name, try_docker,
};
use crate::support::keys::KeyPair;
use crate::support::wait::wait_until;

/// Creates the host keys at boot, so that each host has its own. There is no RSA key, because
/// generating one takes a second.
const CREATE_KEYS: &str = r#"mkdir -p /run/sshd /root/.ssh
chmod 0700 /root/.ssh
grep -qsF "$AUTHORIZED_KEY" /root/.ssh/authorized_keys || printf '%s\n' "$AUTHORIZED_KEY" >/root/.ssh/authorized_keys
for kind in ecdsa ed25519; do
    key=/etc/ssh/ssh_host_${kind}_key
    [ -e "$key" ] || ssh-keygen -q -t "$kind" -N '' -f "$key"
done"#;

/// The shell stays as process 1 and waits, so that orphaned processes are reaped.
const BOOT: &str = "/usr/sbin/sshd -D -e & wait";

const BOOT_SYSTEMD: &str = "exec /sbin/init";

const BOOT_CGROUP2: &str = include_str!("../../support/boot-cgroup2.sh");

const BOOT_LOOP_DISK: &str = include_str!("../../support/boot-loop-disk.sh");

/// The permissions that systemd needs from Docker.
pub const SYSTEMD_RIGHTS: [&str; 14] = [
    "--cap-add",
    "SYS_ADMIN",
    "--cap-add",
    "NET_ADMIN",
    "--security-opt",
    "seccomp=unconfined",
    "--security-opt",
    "systempaths=unconfined",
    "--tmpfs",
    "/run",
    "--tmpfs",
    "/run/lock",
    "--volume",
    "/sys/fs/cgroup:/sys/fs/cgroup:ro",
];

/// The permissions that a Docker engine in a container needs. `--privileged` would grant more, and
/// is not available if the tests themselves run in a container.
pub const NESTING_RIGHTS: [&str; 12] = [
    "--cap-add",
    "ALL",
    "--cap-drop",
    "SYS_RESOURCE",
    "--volume",
    "/var/lib/docker",
    "--security-opt",
    "seccomp=unconfined",
    "--security-opt",
    "systempaths=unconfined",
    "--device-cgroup-rule",
    "a *:* rwm",
];

/// How an unprivileged user can become root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sudo {
    /// The user may run `sudo` without a password.
    Free,
    /// The user may run `sudo` with this password.
    Password(&'static str),
    /// The user may not run `sudo`.
    Refused,
}

/// A running container. Dropping this removes it by its id.
pub struct Container {
    /// The id that Docker assigned to the container.
    pub id: String,
    /// The host name inside the container.
    pub name: String,
    key: KeyPair,
}

impl Container {
    /// Starts a host on `network` that accepts root with `key`, and waits until its sshd listens.
    pub fn start(name: &str, network: &Network, key: &KeyPair) -> Self {
        Self::start_with(name, network, key, &[])
    }

    /// The same as [`Self::start`], with further arguments for `docker run`.
    pub fn start_with(name: &str, network: &Network, key: &KeyPair, extra: &[&str]) -> Self {
        Self::start_from(&image(), name, network, key, extra)
    }

    /// The same as [`Self::start_with`], from an image that is derived from the test image.
    pub fn start_from(
        image: &str,
        name: &str,
        network: &Network,
        key: &KeyPair,
        extra: &[&str],
    ) -> Self {
        let container = Self::run(image, name, network, key, extra, BOOT);
        container.wait_for_sshd();
        container
    }

    /// The same as [`Self::start`], with systemd as process 1.
    pub fn start_systemd(name: &str, network: &Network, key: &KeyPair) -> Self {
        Self::start_systemd_with(name, network, key, &[])
    }

    /// The same as [`Self::start_systemd`], with further arguments for `docker run`.
    pub fn start_systemd_with(
        name: &str,
        network: &Network,
        key: &KeyPair,
        extra: &[&str],
    ) -> Self {
        let mut arguments = [&SYSTEMD_RIGHTS[..], extra].concat();
        let mut boot = BOOT_SYSTEMD;
        // Since version 258, systemd does not boot with cgroup v1.
        if is_forky() {
            arguments.extend(["--cgroupns", "private"]);
            boot = BOOT_CGROUP2;
        }
        let container = Self::run(&image(), name, network, key, &arguments, boot);
        container.wait_for_systemd();
        container
    }

    /// Starts a host with systemd and cgroup v2, on which Docker or Podman can run.
    pub fn start_with_cgroup2(image: &str, name: &str, network: &Network, key: &KeyPair) -> Self {
        let mut arguments = NESTING_RIGHTS.to_vec();
        // Like Docker, Podman and containerd cannot keep their layers on the container's own overlay
        // file system.
        arguments.extend(["--volume", "/var/lib/containers", "--volume", "/var/lib/containerd"]);
        arguments.extend(["--cgroupns", "private", "--tmpfs", "/run", "--tmpfs", "/run/lock"]);
        let container = Self::run(image, name, network, key, &arguments, BOOT_CGROUP2);
        container.wait_for_systemd();
        container
    }

    /// Starts a host for [`Self::cut_power`]. It keeps `/usr/local`, `/var/lib` and `/srv` on a
    /// loop device.
    pub fn start_on_loop_disk(name: &str, network: &Network, key: &KeyPair) -> Self {
        let image = image_with(
            "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends e2fsprogs\n",
        );
        let container = Self::run(&image, name, network, key, &NESTING_RIGHTS, BOOT_LOOP_DISK);
        container.wait_for_sshd();
        container
    }

    fn wait_for_systemd(&self) {
        wait_until(Duration::from_secs(60), "systemd with its sshd", || {
            let state = self.try_input(&["systemctl", "is-active", "ssh.service"], b"");
            let state = String::from_utf8_lossy(&state.stdout).into_owned();
            if state == "active\n" { Ok(()) } else { Err(state) }
        });
    }

    fn run(
        image: &str,
        name: &str,
        network: &Network,
        key: &KeyPair,
        extra: &[&str],
        boot: &str,
    ) -> Self {
        let label = format!("{LABEL}={}", run_name());
        let authorized = format!("AUTHORIZED_KEY={}", key.public);
        let boot = format!("{CREATE_KEYS}\n{boot}");
        let mut arguments = vec!["run", "--detach", "--hostname", name, "--label", &label];
        arguments.extend(["--network", &network.id, "--env", &authorized]);
        arguments.extend(["--sysctl", "net.ipv6.conf.all.disable_ipv6=0"]);
        arguments.extend(extra);
        arguments.extend([image, "/bin/sh", "-c", &boot]);
        Self { id: docker(&arguments), name: name.to_owned(), key: key.clone() }
    }

    fn wait_for_sshd(&self) {
        wait_until(Duration::from_secs(60), "sshd of the container", || {
            let log = Command::new("docker").args(["logs", &self.id]).output().unwrap();
            let output = String::from_utf8_lossy(&log.stderr).into_owned();
            if output.contains("Server listening on 0.0.0.0") { Ok(()) } else { Err(output) }
        });
    }

    /// Makes sshd reload its configuration and keys, and waits until it listens again. sshd refuses
    /// connections during the reload, and writes its PID file afterwards.
    pub fn reload_sshd(&self) {
        let wait_for_pid_file = || {
            wait_until(Duration::from_secs(60), "the id of sshd", || {
                let id = self.try_input(&["cat", "/run/sshd.pid"], b"").stdout;
                if id.is_empty() { Err("it has written none") } else { Ok(()) }
            });
        };
        wait_for_pid_file();
        self.sh("id=$(cat /run/sshd.pid); rm /run/sshd.pid; kill -HUP \"$id\"");
        wait_for_pid_file();
    }

    /// Returns the container's IP address on `network`.
    pub fn address(&self, network: &Network) -> String {
        let template = format!(
            "{{{{range .NetworkSettings.Networks}}}}\
             {{{{if eq .NetworkID \"{}\"}}}}{{{{.IPAddress}}}}{{{{end}}}}{{{{end}}}}",
            network.id
        );
        let address = docker(&["inspect", "-f", &template, &self.id]);
        assert!(!address.is_empty(), "{} is not on that network", self.name);
        address
    }

    /// Returns the SSH destination `root@ADDRESS`.
    pub fn destination(&self, network: &Network) -> String {
        format!("root@{}", self.address(network))
    }

    /// Returns the path of the private key that the host accepts.
    pub fn identity_file(&self) -> &Path {
        &self.key.secret
    }

    /// Adds a user who can log in with the same key as root.
    pub fn add_user(&self, user: &str, sudo: Sudo) {
        self.sh(&format!(
            "useradd --create-home --shell /bin/sh {user}
             usermod --password '*' {user}
             install -d -m 0700 -o {user} -g {user} /home/{user}/.ssh
             install -m 0600 -o {user} -g {user} /root/.ssh/authorized_keys /home/{user}/.ssh/"
        ));
        let rule = match sudo {
            Sudo::Free => format!("{user} ALL=(ALL:ALL) NOPASSWD: ALL"),
            Sudo::Password(_) => format!("{user} ALL=(ALL:ALL) ALL"),
            Sudo::Refused => return,
        };
        if let Sudo::Password(password) = sudo {
            self.input(&["chpasswd"], format!("{user}:{password}\n").as_bytes());
        }
        let write = format!("umask 0337; cat >/etc/sudoers.d/{user}");
        self.input(&["sh", "-c", &write], format!("{rule}\n").as_bytes());
    }

    /// Runs a shell script as root. Returns its standard output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        self.input(&["sh", "-eu"], script.as_bytes())
    }

    /// Runs a command as root with `stdin`. Returns its standard output.
    #[track_caller]
    pub fn input(&self, command: &[&str], stdin: &[u8]) -> String {
        let output = self.try_input(command, stdin);
        assert!(
            output.status.success(),
            "{}: {command:?}: {}: {}",
            self.name,
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// The same as [`Self::input`], but accepts any exit status.
    pub fn try_input(&self, command: &[&str], stdin: &[u8]) -> Output {
        let mut child = Command::new("docker")
            .args(["exec", "--interactive", &self.id])
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command that reads nothing closes its input early.
        let _closed_early = child.stdin.take().unwrap().write_all(stdin);
        child.wait_with_output().unwrap()
    }

    /// Runs `commands` with `nft -f` in the container's network namespace. Returns the output.
    pub fn nft(&self, commands: &str) -> String {
        let process = docker(&["inspect", "--format", "{{.State.Pid}}", &self.id]);
        let mut nft = Command::new("nsenter")
            .args(["-t", &process, "-n", "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        nft.stdin.take().unwrap().write_all(format!("{commands}\n").as_bytes()).unwrap();
        let output = nft.wait_with_output().unwrap();
        assert!(output.status.success(), "{}: {commands}", self.name);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Kills a host from [`Self::start_on_loop_disk`], and discards the writes that have not
    /// reached its disk.
    pub fn cut_power(&self) {
        // The signal reaches only the processes of this container.
        self.sh("kill -STOP -1; cp --sparse=always /disk.img /disk.cut");
        self.kill();
    }

    /// Shuts down a host with systemd gracefully, and waits until the container has exited.
    pub fn shut_down(&self) {
        // This signal asks systemd to power off.
        docker(&["kill", "--signal", "RTMIN+4", &self.id]);
        wait_until(Duration::from_secs(300), "the shutdown", || {
            let state = docker(&["inspect", "--format", "{{.State.Status}}", &self.id]);
            if state == "exited" { Ok(()) } else { Err(state) }
        });
    }

    /// Kills all processes of the container at once. Unlike a power cut, this keeps unsynced
    /// writes.
    pub fn kill(&self) {
        docker(&["kill", &self.id]);
    }

    /// Starts the container again after [`Self::kill`].
    pub fn boot(&self) {
        docker(&["start", &self.id]);
        wait_until(Duration::from_secs(60), "sshd after the boot", || {
            let output = self.try_input(&["sh", "-c", "ss -Hltn 'sport = :22'"], b"");
            if output.stdout.is_empty() { Err("nobody listens") } else { Ok(()) }
        });
    }

    /// Stops the container's processes. The kernel still responds to network packets.
    ///
    /// This uses signals, because `docker pause` fails with cgroup v1 if a process is busy in the
    /// kernel for too long.
    pub fn pause(&self) {
        // Inside the container, no signal can stop process 1.
        docker(&["kill", "--signal", "STOP", &self.id]);
        self.sh("kill -STOP -1");
    }

    /// Resumes the processes after [`Self::pause`].
    pub fn unpause(&self) {
        self.sh("kill -CONT -1");
        docker(&["kill", "--signal", "CONT", &self.id]);
    }

    /// Copies a file into the container, and makes it executable.
    pub fn copy(&self, source: &Path, destination: &str) {
        docker(&["cp", &source.display().to_string(), &format!("{}:{destination}", self.id)]);
        self.sh(&format!("chmod 0755 '{destination}'"));
    }

    /// Disconnects the container from `network`.
    pub fn disconnect(&self, network: &Network) {
        docker(&["network", "disconnect", &network.id, &self.id]);
    }

    /// Connects the container to `network`, optionally at `address`.
    pub fn connect(&self, network: &Network, address: Option<&str>) {
        let mut arguments = vec!["network", "connect"];
        arguments.extend(address.iter().flat_map(|address| ["--ip", address]));
        arguments.extend([network.id.as_str(), self.id.as_str()]);
        docker(&arguments);
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let removed = try_docker(&["rm", "--force", "--volumes", &self.id]);
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}
