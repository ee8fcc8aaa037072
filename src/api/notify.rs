//! The requests that send notifications.

use raptor_model::Name;
use raptor_model::notification::Notification;
use serde::{Deserialize, Serialize};

/// Asks one member to make an HTTP request to a notification target.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CallTarget {
    /// The name of the notification target in the configuration.
    pub target: String,
    /// The notification to send, or `None` to send a heartbeat.
    pub notification: Option<Notification>,
}

/// Sends a test notification in the same way as a real one. The response names the member that has
/// delivered it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TestTarget {
    /// The name of the notification target in the configuration.
    pub target: String,
    /// True if another member has passed the request on to the coordinator.
    #[serde(default)]
    pub is_forwarded: bool,
}

/// The result of a request to a notification target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum DeliveryResult {
    /// The target has accepted the request.
    Accepted {
        /// The member that has made the request.
        member: Name,
    },
    /// The request has not been delivered, or its delivery is uncertain.
    Failed(DeliveryError),
}

/// Why a target has not accepted a request. No variant contains the target's URL, which is a
/// secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "error", rename_all = "snake_case")]
pub enum DeliveryError {
    /// Nothing was sent, so another member can try without causing a duplicate.
    #[error("{cause}")]
    NotSent {
        /// Why the request could not be sent.
        cause: String,
    },
    /// No response has arrived. The target may still have received the request.
    #[error("no response: {cause}")]
    NoResponse {
        /// The error that occurred while the member was waiting for the response.
        cause: String,
    },
    /// The target has responded with an HTTP status that does not mean success.
    #[error("the server responds with the HTTP status {status}")]
    Rejected {
        /// The HTTP status code of the response.
        status: u16,
        /// How long the target wants to be left alone, from its header `Retry-After`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        retry_after_ms: Option<u64>,
    },
}
