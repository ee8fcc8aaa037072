//! Runs a real sshd on a free loopback port.

use std::fmt::Write as _;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::support::keys::KeyPair;
use crate::support::process;
use crate::support::wait::try_wait_until;

/// How many ports to try. Another process may take a free port before sshd binds to it.
const PORT_TRIES: usize = 5;

/// A running sshd that accepts the current user with one key. Dropping this stops it with all its
/// sessions.
pub struct Sshd {
    directory: TempDir,
    child: Child,
    /// The accepted key.
    pub client_key: KeyPair,
    /// The host key.
    pub host_key: KeyPair,
    /// The address it listens on.
    pub address: SocketAddr,
    /// The accepted login name.
    pub user: String,
    extra: String,
}

impl Sshd {
    /// Starts sshd.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts sshd with further lines for its `sshd_config`.
    pub fn start_with(extra: &[&str]) -> Self {
        let directory = tempfile::Builder::new().prefix("rtsshd").tempdir_in("/tmp").unwrap();
        let client_key = KeyPair::create(directory.path(), "client");
        let host_key = KeyPair::create(directory.path(), "host");
        fs::write(directory.path().join("authorized_keys"), format!("{}\n", client_key.public))
            .unwrap();
        let extra = extra.join("\n");
        for _ in 0..PORT_TRIES {
            let address = free_address();
            if let Ok(child) = listen(directory.path(), address, &extra) {
                let user = login_name();
                return Self { directory, child, client_key, host_key, address, user, extra };
            }
        }
        panic!("sshd does not listen: {}", log(directory.path()));
    }

    /// Returns the SSH destination `USER@127.0.0.1:PORT`.
    pub fn destination(&self) -> String {
        format!("{}@{}", self.user, self.address)
    }

    /// Returns the path of the private key that sshd accepts.
    pub fn identity_file(&self) -> &Path {
        &self.client_key.secret
    }

    /// Returns the log of sshd.
    pub fn log(&self) -> String {
        log(self.directory.path())
    }

    /// Restarts sshd at the same address with another host key, so that it looks like an impostor.
    pub fn change_host_key(&mut self) {
        self.stop();
        self.host_key = KeyPair::create(self.directory.path(), "host");
        self.child = listen(self.directory.path(), self.address, &self.extra)
            .unwrap_or_else(|why| panic!("sshd does not listen again: {why}"));
    }

    /// Removes the authorized key, so that all further logins fail.
    pub fn forget_client_key(&self) {
        fs::write(self.directory.path().join("authorized_keys"), "").unwrap();
    }

    fn stop(&mut self) {
        let pid = i32::try_from(self.child.id()).unwrap();
        // Find the sessions first, because they are descendants of sshd only while it is running.
        let sessions = process::descendants(pid);
        let _already_gone = self.child.kill();
        let _already_waited_for = self.child.wait();
        sessions.iter().for_each(process::Process::kill);
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns a loopback address on which nothing listens.
pub fn free_address() -> SocketAddr {
    TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap()
}

fn login_name() -> String {
    let output = Command::new("id").arg("-un").output().unwrap();
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

fn log(directory: &Path) -> String {
    fs::read_to_string(directory.join("sshd.log")).unwrap_or_default()
}

fn sshd_binary() -> PathBuf {
    ["/usr/sbin/sshd", "/usr/local/sbin/sshd", "/usr/bin/sshd"]
        .into_iter()
        .map(PathBuf::from)
        .find(|path| path.exists())
        .expect("sshd is missing: run ./runtests.sh, which installs openssh-server")
}

/// Starts sshd, and waits until it accepts connections. Returns its log as the error.
fn listen(directory: &Path, address: SocketAddr, extra: &str) -> Result<Child, String> {
    // sshd needs this directory for privilege separation. Normally its service unit creates it.
    let _exists_or_not_root = fs::create_dir("/run/sshd");
    let mut config = String::new();
    let lines = [
        format!("ListenAddress {address}"),
        format!("HostKey {}", directory.join("host").display()),
        format!("AuthorizedKeysFile {}", directory.join("authorized_keys").display()),
        format!("PidFile {}", directory.join("sshd.pid").display()),
        "StrictModes no".to_owned(),
        "UsePAM no".to_owned(),
        "PasswordAuthentication no".to_owned(),
        "KbdInteractiveAuthentication no".to_owned(),
        "PermitRootLogin prohibit-password".to_owned(),
        "MaxStartups 100".to_owned(),
        extra.to_owned(),
    ];
    for line in lines {
        writeln!(config, "{line}").unwrap();
    }
    fs::write(directory.join("sshd_config"), config).unwrap();
    // Delete the old log: its lines could be mistaken for new ones.
    let _absent = fs::remove_file(directory.join("sshd.log"));
    let mut child = Command::new(sshd_binary())
        .arg("-D")
        .arg("-f")
        .arg(directory.join("sshd_config"))
        .arg("-E")
        .arg(directory.join("sshd.log"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let listening_line = format!("Server listening on {}", address.ip());
    let ready = try_wait_until(Duration::from_secs(20), || {
        let has_exited = child.try_wait().unwrap().is_some();
        let is_listening = !has_exited
            && log(directory).contains(&listening_line)
            && TcpStream::connect(address).is_ok();
        match (is_listening, has_exited) {
            (true, _) => Ok(Ok(())),
            (false, true) => Ok(Err(log(directory))),
            (false, false) => Err(log(directory)),
        }
    });
    match ready {
        Ok(Ok(())) => Ok(child),
        Ok(Err(why)) | Err(why) => {
            let _already_gone = child.kill();
            let _already_waited_for = child.wait();
            Err(why)
        }
    }
}
