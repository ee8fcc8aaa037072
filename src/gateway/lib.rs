//! The gateway: one process a computer that passes requests and connections on to ready tasks.
//!
//! Members hand in what they publish through the control socket (`control.rs`), and `table.rs` merges it. A
//! backend that drains gets nothing new and finishes what is open. The process outlives the agents; a newer
//! program takes over its listening sockets (`control.rs`).
//!
//! It must not know about apps, the document or the mesh, and nothing may block its one thread.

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
mod target;
mod tcp;
mod tls;
mod udp;

mod table;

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
use crate::control::{Inherited, TakeoverError};
use crate::helper::Step;
use crate::running::{Gateway, TABLE_NAME, TABLE_SIZE_MAX};

pub use helper::serve_helper;
pub use tls::{CertificateError, KeyPairError, check_certificate};

/// The file in its folder that gets its standard error, unless systemd runs it.
pub const LOG_NAME: &str = "gateway.log";

/// The gateway ends when its table has been empty for this long.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often it checks whether it can end, and whether a taken port has become free.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The same after a newer gateway has taken over.
const LEAVING_INTERVAL: Duration = Duration::from_millis(500);

/// How often it checks the size and age of its logs.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// Its folder or a file in it is unusable.
    #[error(transparent)]
    File(#[from] FileError),
    /// The one that runs does not hand over.
    #[error("the running gateway does not hand over")]
    TakeOver(#[from] TakeoverError),
}

/// Runs the gateway of a folder until nobody needs it any more. If one runs already, takes over from it if
/// it is older or `replace` is set, and ends otherwise. `gives_up_root` changes the whole process.
pub async fn run(folder: &Path, replace: bool, gives_up_root: bool) -> Result<(), GatewayError> {
    files::create_folder(folder)?;
    raise_descriptor_limit();
    // Two gateways may start at the same moment.
    let start_lock = FileLock::wait(&folder.join("start.lock")).await?;
    let socket = folder.join(SOCKET_NAME);
    let Some(inherited) = Inherited::take(&socket, replace).await? else {
        tracing::info!("a gateway runs already");
        return Ok(());
    };
    let table = folder.join(TABLE_NAME);
    let table = table.exists().then(|| files::read_bounded(&table, TABLE_SIZE_MAX)).transpose()?;
    let control = control::listen(&socket)?;
    if gives_up_root && let Err(error) = helper::give_up_root(folder) {
        tracing::warn!(%error, "the gateway cannot give up root");
    }
    let gateway = Gateway::load(folder, table, inherited.sockets, inherited.tls).await;
    if let Some(predecessor) = inherited.predecessor {
        gateway.follow(predecessor).await;
    }
    drop(start_lock);
    tracing::info!(folder = %folder.display(), "the gateway is running");
    let has_successor = tokio::select! {
        has_successor = wait_until_unneeded(&gateway, folder) => has_successor,
        () = control::serve(control, Arc::clone(&gateway)) => true,
        () = limit_logs(folder) => true,
    };
    if !has_successor {
        // It may be gone already.
        let _ = Step::RemoveSocket(folder.to_owned()).run().await;
        gateway.release().await;
    }
    Ok(())
}

/// Keeps the logs small, for ever.
async fn limit_logs(folder: &Path) {
    loop {
        // There is nowhere to report a failure.
        let _ = Step::LimitLogs(folder.to_owned()).run().await;
        sleep(LOG_INTERVAL).await;
    }
}

/// Whether a newer gateway has taken over, or will: agents replace one that ends for lack of its helper.
async fn wait_until_unneeded(gateway: &Gateway, folder: &Path) -> bool {
    let mut needed_at = Instant::now();
    loop {
        sleep(if gateway.has_left() { LEAVING_INTERVAL } else { CHECK_INTERVAL }).await;
        if gateway.has_left() {
            if gateway.open_connections() == 0 {
                return true;
            }
            continue;
        }
        match Step::FindFolder(folder.to_owned()).run().await {
            // raptor was removed from this computer.
            Ok(found) if found.text.is_empty() => return false,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return true,
            _ => {}
        }
        if gateway.retry().await || gateway.open_connections() > 0 {
            needed_at = Instant::now();
        } else if needed_at.elapsed() >= EMPTY_TIMEOUT {
            return false;
        }
    }
}

/// Each connection takes two descriptors.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    // Without it fewer connections fit.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}
