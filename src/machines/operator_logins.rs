//! Records the addresses from which operators run raptor's commands over SSH, so that they are
//! never banned.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use raptor_model::Timestamp;
use raptor_store::bans::{LOGIN_PROTECTION_TTL, LOGIN_RENEWAL};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_directory, write_atomic};
use raptor_sys::process;

use crate::config::Home;

const SSH_CONNECTION_VARIABLE: &str = "SSH_CONNECTION";

/// The maximum number of addresses that are read from one source.
pub const LOGINS_MAX: usize = 10_000;

/// The time of the latest login from each address.
pub type Logins = BTreeMap<IpAddr, Timestamp>;

/// Returns the client address of the SSH session in which this process runs, even under `sudo`.
/// Returns `None` outside an SSH session, and for a loopback address.
pub fn ssh_client_address() -> Option<IpAddr> {
    let connection = process::inherited_variable(SSH_CONNECTION_VARIABLE)?;
    let address: IpAddr = connection.to_str()?.split(' ').next()?.parse().ok()?;
    Some(address.to_canonical()).filter(|address| !address.is_loopback())
}

/// Returns whether this process runs in an SSH session whose client address it cannot determine.
/// In many containers, even root may not read the environment variables of `sudo`.
pub fn is_ssh_client_hidden() -> bool {
    process::inherited_variable(SSH_CONNECTION_VARIABLE).is_none() && process::descends_from("sshd")
}

/// Records the SSH client's address as an operator's login, if this process descends from `sshd`.
///
/// The check excludes daemons that were started over SSH long ago, which still have
/// `SSH_CONNECTION` set.
pub fn record_session(home: &Home) {
    if home.agent_directory().is_dir() && process::descends_from("sshd") {
        record_client(home);
    }
}

/// Records the SSH client's address as an operator's login, even if the SSH server is not called
/// `sshd`.
///
/// Use this only in commands that no daemon runs. Other commands use [`record_session`].
pub fn record_client(home: &Home) {
    if let Some(address) = ssh_client_address() {
        record_operator_login(home, address);
    }
}

/// Records an operator's login from `address`, and deletes expired logins.
///
/// Each address is an empty file, so recording needs neither a lock nor a running agent. Errors are
/// ignored, because the command must work anyway. A member that cannot write to its disk rejects an
/// operator's new bans instead.
pub fn record_operator_login(home: &Home, address: IpAddr) {
    let directory = logins_directory(home);
    let now = wall_clock();
    let path = directory.join(address.to_string());
    let is_recent = |at: Timestamp| at <= now && now.since(at) < LOGIN_RENEWAL;
    if modified(&path).is_some_and(is_recent) || !home.agent_directory().is_dir() {
        return;
    }

    let _ = create_directory(&directory).and_then(|()| write_atomic(&path, b""));
    for (address, at) in recorded(home) {
        if now.since(at) > LOGIN_PROTECTION_TTL {
            let _ = std::fs::remove_file(directory.join(address.to_string()));
        }
    }
}

fn logins_directory(home: &Home) -> PathBuf {
    home.agent_directory().join("logins")
}

fn modified(path: &Path) -> Option<Timestamp> {
    Some(path.metadata().ok()?.modified().ok()?.into())
}

/// Returns the logins that commands have recorded in `home`.
pub fn recorded(home: &Home) -> Logins {
    let files = std::fs::read_dir(logins_directory(home)).into_iter().flatten().flatten();
    let logins = files.filter_map(|file| {
        Some((file.file_name().to_str()?.parse().ok()?, modified(&file.path())?))
    });
    logins.take(LOGINS_MAX).collect()
}
