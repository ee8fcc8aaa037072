//! The requests that send notifications.

use raptor_model::Name;
use raptor_model::notification::Notification;
use serde::{Deserialize, Serialize};

/// Asks one member to make an HTTP request to a notification target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CallTarget {
    pub target: String,
    /// `None` for a heartbeat.
    pub notification: Option<Notification>,
}

/// Sends a test message in the same way as a real message. The response names the member that has delivered it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TestTarget {
    pub target: String,
    /// True if another member has passed the request on to the coordinator.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// The result of a request to a notification target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum DeliveryResult {
    Accepted {
        /// The member that has made the request.
        member: Name,
    },
    Failed(DeliveryError),
}

/// Why a target has not accepted a request. No variant contains the target's URL, which is a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "error", rename_all = "snake_case")]
pub enum DeliveryError {
    /// Nothing was sent, so another member can try without causing a duplicate.
    #[error("{cause}")]
    NotSent { cause: String },
    /// The target may have received the request.
    #[error("no response: {cause}")]
    NoResponse { cause: String },
    #[error("the server responds with the HTTP status {status}")]
    Rejected { status: u16 },
}
