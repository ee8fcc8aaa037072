//! Keeps an idle connection open while somebody waits for an answer.

use std::time::Duration;

use bytes::Bytes;
use quinn::Connection;
use tokio::task::AbortHandle;

/// Room for a few unread packets, including QUIC's own overhead for each.
pub(super) const PULSE_BUFFER_BYTES: usize = 512;

/// Well below the idle timeout of 30 s, so that two lost packets do no harm.
const PULSE_INTERVAL: Duration = Duration::from_secs(8);

/// Prevents the idle timeout of a connection until it is dropped.
///
/// Idle connections carry no packets and end after the idle timeout. Use this guard while waiting for a slow
/// answer, such as the end of a command that runs for minutes.
#[derive(Debug)]
pub struct KeepAlive(AbortHandle);

impl KeepAlive {
    /// Starts to send a small packet every few seconds.
    pub fn new(connection: &Connection) -> Self {
        let connection = connection.clone();
        let pulse = async move {
            while connection.close_reason().is_none() {
                tokio::time::sleep(PULSE_INTERVAL).await;
                // The peer acknowledges a datagram without reading it, and discards old ones.
                if connection.send_datagram(Bytes::from_static(&[0])).is_err() {
                    return;
                }
            }
        };
        Self(tokio::spawn(pulse).abort_handle())
    }
}

impl Drop for KeepAlive {
    fn drop(&mut self) {
        self.0.abort();
    }
}
