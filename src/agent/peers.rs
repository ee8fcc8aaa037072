//! Requests between members over streams.
//!
//! Each request is one bidirectional stream: a JSON header frame, then what the kind of request defines. The
//! stream's handshake has checked the peer's key before.

pub(crate) mod api;
pub(crate) mod caller;
pub(crate) mod client;
pub(crate) mod table;
mod worker_responses;

use bytes::Bytes;
use raptor_api::{ExecStream, TerminalRequest};
use serde::{Deserialize, Serialize};

use crate::process::program::ProcessEvent;

/// Largest header, in bytes.
pub const HEADER_SIZE_MAX: usize = 256 * 1024;

/// Largest body frame, in bytes. It fits a gossip exchange of thousands of members, or a batch of updates.
pub const BODY_SIZE_MAX: usize = 8 * 1024 * 1024;

/// Largest frame of a program's output, in bytes.
pub const PROCESS_FRAME_SIZE_MAX: usize = 64 * 1024;

/// Largest frame of an artefact, in bytes.
pub const ARTEFACT_FRAME_SIZE: usize = 256 * 1024;

/// The first frame of an artefact whose other frames are compressed.
pub const COMPRESSED: &[u8] = b"deflate";

/// A request to another member. Unknown fields are ignored; an unknown kind is refused.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum PeerRequest {
    /// Gossip push-pull: client and server send a frame in turn, until the client ends its stream.
    Exchange,
    /// Compares the documents and exchanges what either lacks. Messages: `docs/document.md`, "Exchange".
    /// The server's last frame is the digest of its journal.
    Sync {
        /// The digest of the client's journal.
        #[serde(default)]
        journal: Option<u64>,
    },
    /// A frame of new events. Messages: `docs/journal.md`.
    PushEvents,
    /// Gets the events that the client lacks.
    PullEvents { digest: u64 },
    /// The server's view of the mesh. The answer is a frame of JSON.
    Mesh,
    /// New updates of the document. The answer comes when they are on disk.
    Push,
    /// Runs a program. The answer is a sequence of process frames.
    Exec {
        argv: Vec<String>,
        timeout_ms: u64,
        /// True if a frame with the program's standard input follows.
        #[serde(default)]
        has_input: bool,
    },
    /// Opens a terminal. Terminal frames follow in both directions.
    Terminal(TerminalRequest),
    /// Downloads an artefact. The first frame is empty if the server does not have it. The bytes from
    /// `offset` follow in frames of at most [`ARTEFACT_FRAME_SIZE`], until the stream ends.
    Artefact {
        sha256: String,
        /// Number of bytes that the client already has.
        offset: u64,
        /// Asks for frames of [`raptor_api::compression`]. A server that sends them begins with
        /// [`COMPRESSED`].
        #[serde(default)]
        compressed: bool,
    },
    /// Opens a TCP connection to a port of the server's machine. The answer is a frame of [`ConnectResult`];
    /// after `open`, the connection's bytes follow in both directions.
    Connect {
        /// The port, on the machine's loopback or mesh address.
        port: u16,
    },
    /// Opens a connection to the gateway of the server's machine, for that of the client's. Its bytes follow
    /// in both directions.
    Gateway,
    /// Opens a connection to the API of the server's agent. Its bytes follow in both directions.
    Api,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum ConnectResult {
    Open,
    /// Nothing listens on that port.
    Refused,
    Failed {
        reason: String,
    },
}

impl ConnectResult {
    pub fn encode(&self) -> Vec<u8> {
        // Encoding cannot fail; a reader would refuse an empty frame.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl PeerRequest {
    /// True if it runs a program, or reaches one that trusts this machine's own users.
    pub fn is_command(&self) -> bool {
        matches!(self, Self::Exec { .. } | Self::Terminal(_) | Self::Connect { .. })
    }

    /// True if only full members may send this request. Of the others, a worker gets only what is granted
    /// to it. The updates that it passes on are signed by their authors.
    pub fn needs_full_role(&self) -> bool {
        match self {
            Self::Exchange
            | Self::Sync { .. }
            | Self::Push
            | Self::PullEvents { .. }
            | Self::Api
            | Self::Artefact { .. }
            | Self::Gateway => false,
            Self::Mesh
            | Self::PushEvents
            | Self::Exec { .. }
            | Self::Terminal(_)
            | Self::Connect { .. } => true,
        }
    }
}

/// Encodes a process event as a frame's payload: kind (1) and data.
pub fn encode_event(event: &ProcessEvent) -> Vec<u8> {
    let (kind, data): (u8, &[u8]) = match event {
        ProcessEvent::Started => (0, &[]),
        ProcessEvent::Output(ExecStream::Stdout, bytes) => (1, bytes),
        ProcessEvent::Output(ExecStream::Stderr, bytes) => (2, bytes),
        ProcessEvent::Exited(status) => (3, &status.to_be_bytes()),
        ProcessEvent::Failed(reason) => (4, reason.as_bytes()),
    };
    [&[kind], data].concat()
}

/// Decodes a process event. `None` for an unknown kind.
pub fn decode_event(payload: &Bytes) -> Option<ProcessEvent> {
    let (&kind, _) = payload.split_first()?;
    let data = payload.slice(1..);
    match kind {
        0 => Some(ProcessEvent::Started),
        1 => Some(ProcessEvent::Output(ExecStream::Stdout, data)),
        2 => Some(ProcessEvent::Output(ExecStream::Stderr, data)),
        3 => Some(ProcessEvent::Exited(i32::from_be_bytes(data.as_ref().try_into().ok()?))),
        4 => Some(ProcessEvent::Failed(String::from_utf8_lossy(&data).into_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_events_round_trip() {
        for event in [
            ProcessEvent::Started,
            ProcessEvent::Output(ExecStream::Stdout, "a".into()),
            ProcessEvent::Output(ExecStream::Stderr, "".into()),
            ProcessEvent::Exited(-7),
            ProcessEvent::Failed("gone".to_owned()),
        ] {
            assert_eq!(decode_event(&encode_event(&event).into()), Some(event));
        }
    }

    #[test]
    fn unknown_request_fields_are_ignored_and_unknown_requests_are_refused() {
        let known = r#"{"request":"connect","port":22,"later":true}"#;
        assert_eq!(
            serde_json::from_str::<PeerRequest>(known).unwrap(),
            PeerRequest::Connect { port: 22 }
        );
        assert!(serde_json::from_str::<PeerRequest>(r#"{"request":"dance"}"#).is_err());
    }

    #[test]
    fn request_and_event_decoders_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = serde_json::from_slice::<PeerRequest>(bytes);
            let _ = serde_json::from_slice::<ConnectResult>(bytes);
            let _ = decode_event(&Bytes::copy_from_slice(bytes));
        });
    }
}
