//! A real `sshd` on loopback for the tests of this module.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use raptor_sys::testing::write_script;
use tempfile::TempDir;

use crate::ssh::target::SshTarget;

const SSHD: &str = "/usr/sbin/sshd";

/// A running `sshd` with its own host key and an accepted client key.
pub(crate) struct Sshd {
    directory: TempDir,
    port: u16,
    child: Child,
    shell: Option<TempDir>,
}

impl Sshd {
    pub(crate) fn start() -> Self {
        Self::start_with("")
    }

    /// Starts a server whose logins first run the shell code `text`, like a shell startup file.
    /// `$SSH_ORIGINAL_COMMAND` is the requested command.
    pub(crate) fn with_startup_script(text: &str) -> Self {
        let directory = tempfile::Builder::new().prefix("login").tempdir().unwrap();
        let path = directory.path().join("shell");
        let text = format!("#!/bin/bash\n{text}\nexec sh -c \"$SSH_ORIGINAL_COMMAND\"\n");
        write_script(&path, &text);
        let mut sshd = Self::start_with(&format!("ForceCommand {}\n", path.display()));
        sshd.shell = Some(directory);
        sshd
    }

    pub(crate) fn start_with(extra: &str) -> Self {
        assert!(Path::new(SSHD).exists(), "{SSHD} is missing: install openssh-server");
        let directory = tempfile::Builder::new().prefix("sshd").tempdir().unwrap();
        make_key(&directory.path().join("host"));
        make_key(&directory.path().join("client"));
        // sshd needs this directory, and only its package's start script creates it.
        let _there_or_not_root = fs::create_dir_all("/run/sshd");
        for _attempt in 0..10 {
            let port = free_port();
            if let Some(child) = launch(directory.path(), port, extra) {
                return Self { directory, port, child, shell: None };
            }
        }
        panic!(
            "sshd does not start: {}",
            fs::read_to_string(directory.path().join("log")).unwrap()
        );
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns what the server has logged since it began to listen.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    pub(crate) fn key_name(&self) -> String {
        format!("[127.0.0.1]:{}", self.port)
    }

    pub(crate) fn host_key(&self) -> String {
        let text = fs::read_to_string(self.path("host.pub")).unwrap();
        text.split_whitespace().take(2).collect::<Vec<_>>().join(" ")
    }

    /// Returns a target for this server that ignores the user's own `ssh_config`.
    pub(crate) fn target(&self) -> SshTarget {
        // `USER` is not set in containers.
        let user =
            String::from_utf8(Command::new("id").arg("-un").output().unwrap().stdout).unwrap();
        let text = format!("{}@127.0.0.1:{}", user.trim(), self.port);
        let mut target = SshTarget::new(text.parse().unwrap(), self.path("known_hosts"));
        target.name = "box".to_owned();
        target.config_file = Some(self.path("ssh_config"));
        target.identity_file = Some(self.path("client"));
        target
    }

    /// Returns the command lines of the running `ssh` clients that use this server's files.
    pub(crate) fn ssh_processes(&self) -> Vec<String> {
        let directory = self.directory.path().to_str().unwrap().to_owned();
        let entries = fs::read_dir("/proc").unwrap().flatten();
        entries
            .filter_map(|entry| fs::read(entry.path().join("cmdline")).ok())
            .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
            .filter(|line| line.contains(&directory) && line.starts_with("ssh "))
            .collect()
    }

    /// Closes all client connections; the server keeps running.
    pub(crate) fn cut_connections(&self) {
        let parent = self.child.id().to_string();
        // For users other than root, a grandchild of the server holds the connection.
        let kill = r#"pkill -9 -P "$(pgrep -d, -P "$0")" '^sshd'; pkill -9 -P "$0""#;
        Command::new("sh").args(["-c", kill, &parent]).status().unwrap();
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Waits until `done` returns true; panics when it takes too long.
pub(crate) fn eventually(what: &str, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(20);
    while !done() {
        assert!(Instant::now() < end, "never happened: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) fn make_key(path: &Path) {
    let status = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-f"])
        .arg(path)
        .status()
        .expect("ssh-keygen is missing: install openssh-client");
    assert!(status.success());
}

pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

fn launch(directory: &Path, port: u16, extra: &str) -> Option<Child> {
    let place = directory.display();
    // sshd uses the first value of a setting, but the last one of MaxStartups.
    let configuration = format!(
        "MaxStartups 100\n{extra}ListenAddress 127.0.0.1:{port}\nHostKey {place}/host\nPidFile none\n\
         StrictModes no\nAuthorizedKeysFile {place}/client.pub\nPasswordAuthentication no\n\
         KbdInteractiveAuthentication no\nPermitRootLogin yes\nUsePAM no\n"
    );
    fs::write(directory.join("sshd_config"), configuration).unwrap();
    fs::write(directory.join("ssh_config"), "").unwrap();
    #[expect(clippy::zombie_processes, reason = "`Sshd` waits for it when it is dropped")]
    let mut child = Command::new(SSHD)
        .args(["-D", "-e", "-f"])
        .arg(directory.join("sshd_config"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap());
    let mut log = String::new();
    loop {
        let before = log.len();
        if lines.read_line(&mut log).unwrap() == 0 {
            fs::write(directory.join("log"), log).unwrap();
            let _reaped = child.wait();
            return None;
        }
        if log[before..].contains("Server listening") {
            // Something must read the output, or sshd would block on a full pipe.
            let mut file = fs::File::create(directory.join("log")).unwrap();
            thread::spawn(move || std::io::copy(&mut lines, &mut file));
            return Some(child);
        }
    }
}
