//! The gateway: a reverse proxy that forwards HTTP requests, TCP connections and UDP datagrams to
//! ready tasks.
//!
//! Each host runs one gateway process, which all members on that host share. The process outlives
//! their agents, so traffic continues while an agent restarts. This crate must not know about apps,
//! the document or the mesh, and nothing may block the one thread that serves requests.
//!
//! # Tour
//!
//! - **Configuration.** Each member sends its *part*, the listeners and routes that it publishes,
//!   with a [`client::GatewayClient`]. `control` serves the control socket, `table` merges the
//!   parts, and `running` makes the open sockets match the result.
//! - **Accepting.** `listener` accepts connections, `connections` limits their number fairly, and
//!   `tls` selects certificates.
//! - **Forwarding.** `http`, `tcp` and `udp` proxy one protocol each. `route`, `picker` and
//!   `hashing` choose a backend (`target`). A draining backend gets no new traffic, and finishes
//!   what is in flight. A `superseded` backend loses its open connections too.
//! - **Other members.** A backend is a local task or the gateway of another member, which `peer`
//!   connects to.
//! - **Containers.** `container_network` and `container_dns` provide service discovery inside
//!   Docker networks. `client_address` and [`network_rules`] let a task see its client's address.
//! - **Privileges.** A gateway that starts as root drops its privileges, and leaves the remaining
//!   privileged steps to a `helper` process.
//! - **Upgrades.** [`run`] in a newer binary receives the listening sockets of the running gateway
//!   in a *handover* (`control`), so no connection is lost.

pub mod access_log;
pub mod client;
mod client_address;
mod connections;
mod container_dns;
mod container_network;
mod control;
mod diverted_packet;
mod hashing;
mod helper;
mod http;
mod listener;
pub mod network_rules;
mod peer;
mod picker;
mod proxy_protocol;
mod route;
mod running;
mod stream;
mod superseded;
mod table;
mod target;
mod tcp;
mod tls;
mod udp;

#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_sys::file_lock::FileLock;
use raptor_sys::files::{self, FileError};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::{Instant, sleep};

use crate::client::SOCKET_NAME;
use crate::control::{HandoverError, InheritedResources};
use crate::helper::PrivilegedStep;
use crate::running::{Gateway, TABLE_NAME, TABLE_SIZE_MAX};

pub use helper::serve_helper;
pub use tls::{CertificateError, KeyPairError, check_certificate};

/// The name of the file in the gateway's directory that receives its standard error, unless systemd
/// runs the gateway.
pub const LOG_NAME: &str = "gateway.log";

/// How long the gateway keeps running with an empty table and no connections.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the gateway checks whether it can exit, and whether an occupied port has become free.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How often the gateway checks whether it can exit, once it has handed over to a successor.
const LEAVING_INTERVAL: Duration = Duration::from_millis(500);

/// How often the gateway checks the size and age of its logs.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why the gateway could not start.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// The gateway's directory, or a file in it, is unusable.
    #[error(transparent)]
    File(#[from] FileError),
    /// The gateway that is already running did not hand over its sockets.
    #[error("the running gateway did not hand over its sockets")]
    Handover(#[from] HandoverError),
}

/// Runs the gateway whose state is in `directory`, until it is no longer needed.
///
/// If a gateway is already running and is older, or if `replace` is set, that gateway hands its
/// sockets over to this one. Otherwise this function returns at once. `gives_up_root` drops the
/// privileges of the whole process.
///
/// # Errors
///
/// Fails if the directory, its lock file, the saved table or the control socket is unusable, or if
/// the handover from the running gateway fails.
pub async fn run(directory: &Path, replace: bool, gives_up_root: bool) -> Result<(), GatewayError> {
    files::create_directory(directory)?;
    raise_descriptor_limit();

    // Two gateways may start at the same moment.
    let start_lock = FileLock::wait(&directory.join("start.lock")).await?;
    let socket = directory.join(SOCKET_NAME);
    let Some(inherited) = InheritedResources::request_handover(&socket, replace).await? else {
        tracing::info!("a gateway is already running");
        return Ok(());
    };

    let table = directory.join(TABLE_NAME);
    let table =
        if table.exists() { Some(files::read_bounded(&table, TABLE_SIZE_MAX)?) } else { None };
    let control = control::listen(&socket)?;
    if gives_up_root && let Err(error) = helper::start_helper_and_drop_root(directory) {
        tracing::warn!(%error, "the gateway cannot drop root privileges");
    }

    let gateway = Gateway::load(directory, table, inherited.sockets, inherited.tls).await;
    if let Some(predecessor) = inherited.predecessor {
        gateway.complete_handover(predecessor).await;
    }
    drop(start_lock);
    tracing::info!(directory = %directory.display(), "the gateway is running");

    let has_successor = tokio::select! {
        has_successor = wait_until_unneeded(&gateway, directory) => has_successor,
        () = control::serve(control, Arc::clone(&gateway)) => true,
        () = limit_logs(directory) => true,
    };
    if !has_successor {
        // The socket may be gone already.
        let _ = PrivilegedStep::RemoveSocket(directory.to_owned()).run().await;
        gateway.undo_network_changes().await;
    }
    Ok(())
}

/// Truncates the logs and deletes old ones at regular intervals. Never returns.
async fn limit_logs(directory: &Path) {
    loop {
        // There is nowhere to report a failure.
        let _ = PrivilegedStep::LimitLogs(directory.to_owned()).run().await;
        sleep(LOG_INTERVAL).await;
    }
}

/// Waits until the gateway can exit. Returns `true` if another gateway takes over: either after a
/// handover, or because the privileged helper has died and the agents will start a new gateway.
async fn wait_until_unneeded(gateway: &Gateway, directory: &Path) -> bool {
    let mut needed_at = Instant::now();
    loop {
        sleep(if gateway.has_left() { LEAVING_INTERVAL } else { CHECK_INTERVAL }).await;
        if gateway.has_left() {
            if gateway.open_connections() == 0 {
                return true;
            }
            continue;
        }

        match PrivilegedStep::FindDirectory(directory.to_owned()).run().await {
            // raptor was uninstalled from this host.
            Ok(found) if found.text.is_empty() => return false,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return true,
            _ => {}
        }

        if gateway.reopen_failed_listeners().await || gateway.open_connections() > 0 {
            needed_at = Instant::now();
        } else if needed_at.elapsed() >= EMPTY_TIMEOUT {
            return false;
        }
    }
}

/// Raises the limit of open file descriptors to its maximum, because each connection takes two.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    // A failure only means that fewer connections fit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}
