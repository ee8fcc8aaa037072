//! Requests between members.
//!
//! Each request is one bidirectional stream that starts with a JSON header frame. The stream's handshake has already
//! checked the peer's key. Only gossip, replication and gateways have their own kinds of streams. Everything else is
//! a typed request of the API, which [`api::MemberApi`] sends.

pub(crate) mod api;
pub(crate) mod caller;
pub(crate) mod client;
pub(crate) mod guarded_stream;
pub(crate) mod table;
mod worker_responses;

use serde::{Deserialize, Serialize};

/// Largest header, in bytes.
pub const HEADER_SIZE_MAX: usize = 256 * 1024;

/// Largest body frame, in bytes. It fits a gossip exchange of thousands of members, or a batch of updates.
pub const BODY_SIZE_MAX: usize = 8 * 1024 * 1024;

/// A request to another member. Unknown fields are ignored; an unknown kind is refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum PeerRequest {
    /// Gossip push-pull: client and server send a frame in turn, until the client ends its stream.
    Exchange,
    /// Compares the documents and exchanges what either lacks. Messages: `docs/internals/document.md`, "Exchange".
    /// The server's last frame is the digest of its journal.
    Sync {
        /// The digest of the client's journal.
        #[serde(default)]
        journal: Option<u64>,
    },
    /// A frame of new events. Messages: `docs/internals/journal.md`.
    PushEvents,
    /// Gets the events that the client lacks.
    PullEvents { digest: u64 },
    /// New updates of the document. The answer comes when they are on disk.
    Push,
    /// The client has updates that are too large for a push. The server pulls them, and responds when they are on
    /// disk. This works like NOTIFY in DNS (RFC 1996).
    Notify,
    /// Opens a connection to the gateway of the server's machine, for that of the client's. Its bytes follow
    /// in both directions.
    Gateway,
    /// Opens a connection to the API of the server's agent. Its bytes follow in both directions.
    Api,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_request_fields_are_ignored_and_unknown_requests_are_refused() {
        let known = r#"{"request":"pull_events","digest":22,"later":true}"#;
        assert_eq!(
            serde_json::from_str::<PeerRequest>(known).unwrap(),
            PeerRequest::PullEvents { digest: 22 }
        );
        assert!(serde_json::from_str::<PeerRequest>(r#"{"request":"dance"}"#).is_err());
    }

    #[test]
    fn request_decoder_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = serde_json::from_slice::<PeerRequest>(bytes);
        });
    }
}
