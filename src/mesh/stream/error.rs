//! Why a connection to a machine failed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use quinn::{ConnectError, ConnectionError, TransportErrorCode};
use raptor_model::NodeId;

/// TLS alert `access_denied` (RFC 8446, section 6.2). Each side sends it when it refuses a key.
const ALERT_ACCESS_DENIED: u8 = 49;

/// Why there is no connection. It is cloned for all callers that waited for the same attempt.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StreamError {
    #[error("the key of this machine cannot be used for TLS")]
    Key(#[source] rustls::Error),
    #[error("cannot start the QUIC endpoint")]
    Start(#[source] Arc<io::Error>),
    #[error("the QUIC endpoint of this agent is closed")]
    Closed,
    #[error("machine {0} is this machine: it cannot connect to itself")]
    Itself(NodeId),
    #[error("machine {0} is not a member")]
    Untrusted(NodeId),
    #[error("machine {node} did not answer within {} ms", limit.as_millis())]
    Timeout { node: NodeId, limit: Duration },
    #[error("machine {0} refused the connection: it does not know this machine as a member")]
    Refused(NodeId),
    /// The machine that answered has another key.
    #[error("the machine that answered for {0} does not have its key")]
    WrongKey(NodeId),
    /// The attempt could not begin.
    #[error("cannot connect to machine {node}")]
    Dial {
        node: NodeId,
        #[source]
        source: ConnectError,
    },
    /// The handshake failed for another reason.
    #[error("the connection to machine {node} failed")]
    Connection {
        node: NodeId,
        #[source]
        source: ConnectionError,
    },
}

impl StreamError {
    pub(super) fn from_dial(node: NodeId, source: ConnectError) -> Self {
        match source {
            ConnectError::EndpointStopping => Self::Closed,
            source => Self::Dial { node, source },
        }
    }

    /// Converts the error of a handshake with `node`. `limit` was its timeout.
    pub(super) fn from_handshake(node: NodeId, limit: Duration, source: ConnectionError) -> Self {
        let access_denied = TransportErrorCode::crypto(ALERT_ACCESS_DENIED);
        match source {
            ConnectionError::TimedOut => Self::Timeout { node, limit },
            ConnectionError::LocallyClosed => Self::Closed,
            ConnectionError::TransportError(ref error) if error.code == access_denied => {
                Self::WrongKey(node)
            }
            ConnectionError::ConnectionClosed(ref close)
                if close.error_code == access_denied
                    || close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::Refused(node)
            }
            source => Self::Connection { node, source },
        }
    }
}
