//! Requests between members.
//!
//! Each request is one bidirectional stream that starts with a JSON header frame. The stream's
//! handshake has already checked the peer's key. Only gossip, replication and gateways have their
//! own kinds of streams. Everything else is a typed request of the API, which [`api::MemberApi`]
//! sends.

pub(crate) mod api;
pub(crate) mod caller;
pub(crate) mod client;
pub(crate) mod guarded_stream;
pub(crate) mod table;
mod worker_responses;

use serde::{Deserialize, Serialize};

/// The maximum size of the header frame of a stream, in bytes.
pub(crate) const HEADER_SIZE_MAX: usize = 256 * 1024;

/// The maximum size of a body frame, in bytes. It fits a gossip exchange of thousands of members,
/// or a batch of updates.
pub(crate) const BODY_SIZE_MAX: usize = 8 * 1024 * 1024;

/// The header that opens a stream to another member. Unknown fields are ignored, but an unknown
/// kind is rejected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum PeerRequest {
    /// Performs a gossip push-pull. Client and server take turns to send a frame until the client
    /// closes its stream.
    Exchange,
    /// Compares the documents and exchanges the updates that either lacks. See "Exchange" in
    /// `docs/internals/document.md`. The server's last frame is the digest of its journal.
    Sync {
        /// The digest of the client's journal.
        #[serde(default)]
        journal: Option<u64>,
    },
    /// Sends one frame of new journal events. `docs/internals/journal.md` describes the messages.
    PushEvents,
    /// Fetches the journal events that the client lacks.
    PullEvents {
        /// The digest of the client's journal.
        digest: u64,
    },
    /// Sends new updates of the document. The server responds when they are on disk.
    Push,
    /// The client has updates that are too large for a push. The server pulls them, and responds
    /// when they are on disk. This works like NOTIFY in DNS (RFC 1996).
    Notify,
    /// Connects the client's gateway to the server's gateway. The stream then carries raw bytes in
    /// both directions.
    Gateway,
    /// Connects to the API of the server's agent. The stream then carries HTTP.
    Api,
    /// Downloads the binary of an upgrade. Only agents with member state 1 send this request.
    Artefact {
        /// The SHA-256 of the binary.
        sha256: String,
        /// The number of bytes that the client already has.
        offset: u64,
    },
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
