//! Maps a port of the router to the mesh's socket, so that others can always connect to this machine
//! (`mesh.port_mapping`). The mapping is renewed in time and deleted when the agent stops.

mod gateway;
pub(crate) mod request;
mod upnp;

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::net::port_mapping::gateway::DefaultGateway;
use crate::net::port_mapping::request::{MappingError, PortLease};

/// The address that the router forwards, or why there is none.
pub type MappingReport = Result<SocketAddr, String>;

/// Pause after a refusal, because the router's settings may change.
const RETRY: Duration = Duration::from_secs(300);

/// A mapping is renewed after half of its lifetime, but at the latest after this time, because a restarted
/// router has forgotten it.
const RENEW_MAX: Duration = Duration::from_secs(300);

/// Minimum time before a renewal.
const RENEW_MIN: Duration = Duration::from_secs(1);

/// Time limit for deleting the mapping.
const END_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps a port mapping until it is stopped, and reports it to the event loop.
pub struct PortMapping {
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl PortMapping {
    /// Requests a mapping to UDP `port` of this machine. `moved` signals that the machine may be behind
    /// another router.
    pub fn start(
        port: NonZeroU16,
        moved: Arc<Notify>,
        report: mpsc::Sender<MappingReport>,
    ) -> Self {
        Self::through(DefaultGateway::find, port, moved, report)
    }

    fn through(
        find: impl Fn() -> Option<DefaultGateway> + Send + 'static,
        port: NonZeroU16,
        moved: Arc<Notify>,
        report: mpsc::Sender<MappingReport>,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let keeper = PortMapper { port, held: None, report, reported: None };
        Self { end, task: tokio::spawn(keeper.run(find, moved, ended)) }
    }

    /// Deletes the mapping and stops.
    pub async fn end(self) {
        let _ = self.end.send(());
        // Errors do not matter, because the mapping expires.
        let _ = timeout(END_TIMEOUT, self.task).await;
    }
}

/// State of the task.
struct PortMapper {
    port: NonZeroU16,
    held: Option<PortLease>,
    report: mpsc::Sender<MappingReport>,
    reported: Option<MappingReport>,
}

impl PortMapper {
    async fn run(
        mut self,
        find: impl Fn() -> Option<DefaultGateway>,
        moved: Arc<Notify>,
        mut ended: oneshot::Receiver<()>,
    ) {
        loop {
            let way = find();
            let pause = tokio::select! {
                _ = &mut ended => break,
                pause = self.ask(way) => pause,
            };
            let rest = sleep(pause);
            tokio::pin!(rest);
            loop {
                tokio::select! {
                    _ = &mut ended => return self.give_back().await,
                    () = &mut rest => break,
                    // Continue only if the router has changed.
                    () = moved.notified() => if find() != way { break },
                }
            }
        }
        self.give_back().await;
    }

    /// Requests or renews the mapping. Returns the time until the next renewal.
    async fn ask(&mut self, way: Option<DefaultGateway>) -> Duration {
        // A mapping of a previous router cannot be deleted from here; it expires.
        self.held = self.held.take().filter(|held| Some(held.way) == way);
        let outcome = match (&mut self.held, way) {
            (_, None) => Err(MappingError::NoRouter),
            (Some(held), Some(_)) => held.renew().await,
            (None, Some(way)) => {
                PortLease::ask(way, self.port).await.map(|held| self.held = Some(held))
            }
        };
        let word = match (outcome, &self.held) {
            (Ok(()), Some(held)) => Ok(held.endpoint),
            (Ok(()), None) => Err(MappingError::NoRouter.to_string()),
            (Err(error), _) => {
                self.held = None;
                Err(error.to_string())
            }
        };
        let pause = self
            .held
            .as_ref()
            .map_or(RETRY, |held| (held.lifetime() / 2).clamp(RENEW_MIN, RENEW_MAX));
        if self.reported.as_ref() != Some(&word) {
            self.reported = Some(word.clone());
            // The receiver is only gone when the agent stops.
            let _ = self.report.send(word).await;
        }
        pause
    }

    async fn give_back(self) {
        if let Some(held) = self.held {
            held.give_back().await;
        }
    }
}

#[cfg(test)]
mod tests;
