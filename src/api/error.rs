//! The errors of the API. An agent responds with an [`AgentError`]. A [`ClientError`] also covers
//! requests that get no valid response.

use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use raptor_model::root_cause::innermost_message;
use serde::{Deserialize, Serialize};

/// Why an agent has rejected a request or could not perform it. The caller gets the same variant,
/// even if another member has forwarded the request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(from = "ErrorBody", into = "ErrorBody")]
pub enum AgentError {
    /// The request names something that does not exist, such as a member or an app.
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// The request is malformed, or has an invalid value.
    #[error("{0}")]
    Invalid(String),
    /// The request's body exceeds [`crate::BODY_SIZE_MAX`].
    #[error("{0}")]
    TooLarge(String),
    /// Something that the agent contacted for the request has refused, such as a TCP port or the
    /// Docker engine.
    #[error("{0}")]
    Refused(String),
    /// The request cannot be performed now, but may succeed later.
    #[error("{0}")]
    Unavailable(String),
    /// The agent is shutting down. It will not serve the next request either, but another member
    /// may.
    #[error("the agent is stopping")]
    Stopping,
    /// The caller lacks the permission for this request.
    #[error("{0}")]
    Forbidden(String),
    /// A bug in raptor, or an error code that this version does not know.
    #[error("{0}")]
    Bug(String),
}

impl AgentError {
    /// Returns [`Self::Stopping`]. It tells the caller that this agent is shutting down.
    pub fn stopping() -> Self {
        Self::Stopping
    }

    /// Returns the HTTP status with which an agent sends this error.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Refused(_) => StatusCode::BAD_GATEWAY,
            Self::Unavailable(_) | Self::Stopping => StatusCode::SERVICE_UNAVAILABLE,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::Bug(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns a suggestion for what the user can do next, if there is one.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NotFound(_) => Some("run `raptor members` to list the members"),
            Self::Unavailable(_) | Self::Stopping => {
                Some("run `raptor status` to see the problems")
            }
            Self::TooLarge(_) => Some("split it into several smaller requests"),
            Self::Bug(_) => Some("please report this with the agent's log"),
            Self::Conflict(_) | Self::Invalid(_) | Self::Refused(_) | Self::Forbidden(_) => None,
        }
    }
}

/// The JSON body of a response with a 4xx or 5xx status.
#[derive(Serialize, Deserialize)]
struct ErrorBody {
    code: String,
    message: String,
    #[serde(default)]
    hint: Option<String>,
}

impl From<AgentError> for ErrorBody {
    fn from(error: AgentError) -> Self {
        let code = match error {
            AgentError::NotFound(_) => "not_found",
            AgentError::Conflict(_) => "conflict",
            AgentError::Invalid(_) => "invalid",
            AgentError::TooLarge(_) => "too_large",
            AgentError::Refused(_) => "refused",
            AgentError::Unavailable(_) => "unavailable",
            AgentError::Stopping => "stopping",
            AgentError::Forbidden(_) => "forbidden",
            AgentError::Bug(_) => "bug",
        };
        let hint = error.hint().map(str::to_owned);
        Self { code: code.to_owned(), message: error.to_string(), hint }
    }
}

impl From<ErrorBody> for AgentError {
    fn from(ErrorBody { code, message, .. }: ErrorBody) -> Self {
        match code.as_str() {
            "not_found" => Self::NotFound(message),
            "conflict" => Self::Conflict(message),
            "invalid" => Self::Invalid(message),
            "too_large" => Self::TooLarge(message),
            "refused" => Self::Refused(message),
            "unavailable" => Self::Unavailable(message),
            "stopping" => Self::Stopping,
            "forbidden" => Self::Forbidden(message),
            _ => Self::Bug(message),
        }
    }
}

/// Why a request to an agent has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens on the agent's socket, or the socket cannot be opened.
    #[error("no agent is reachable at {}: {why}", socket.display())]
    Unreachable {
        /// The path of the agent's socket.
        socket: PathBuf,
        /// The message of the innermost error.
        why: String,
    },
    /// The agent did not respond within the request's timeout.
    #[error("the agent at {} did not respond to {request} in time", socket.display())]
    TimedOut {
        /// The path of the agent's socket.
        socket: PathBuf,
        /// The URL path of the request.
        request: String,
    },
    /// The connection broke before the response was complete. The agent may have performed the
    /// request.
    #[error("the agent closed the connection while responding to {request}: {why}")]
    Disconnected {
        /// The URL path of the request, or its last segment.
        request: String,
        /// The message of the innermost error.
        why: String,
    },
    /// An agent's request to another member did not arrive, or got no response.
    #[error("{}", cause.describe(member))]
    MemberUnreachable {
        /// The name of the member to which the request was sent, or its short id if the name is
        /// unknown.
        member: String,
        /// Why that member could not be reached.
        cause: UnreachableCause,
    },
    /// The request was not sent, because its body exceeds [`crate::BODY_SIZE_MAX`].
    #[error("the request has {bytes} bytes; the limit is {} MiB", crate::BODY_SIZE_MAX >> 20)]
    TooLarge {
        /// The size of the encoded body.
        bytes: usize,
    },
    /// The agent has responded with an error.
    #[error(transparent)]
    Rejected(#[from] AgentError),
    /// The response is invalid, or comes from an incompatible version of raptor.
    #[error("the agent's response to {request} is not valid: {why}")]
    Malformed {
        /// The URL path of the request, or its last segment.
        request: String,
        /// Why the response could not be parsed.
        why: String,
    },
}

impl ClientError {
    /// Creates a [`Self::Disconnected`] for the URL path `request`, with the innermost cause of
    /// `error`.
    pub fn disconnected(request: &str, error: &dyn std::error::Error) -> Self {
        Self::Disconnected { request: request.to_owned(), why: innermost_message(error) }
    }

    /// Returns whether the agent is unreachable or shutting down.
    pub fn is_agent_gone(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::TimedOut { .. }
                | Self::Disconnected { .. }
                | Self::Rejected(AgentError::Stopping)
        )
    }

    /// Returns whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        self.is_agent_gone()
            || matches!(
                self,
                Self::Rejected(AgentError::Unavailable(_)) | Self::MemberUnreachable { .. }
            )
    }
}

/// Why an agent cannot reach another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnreachableCause {
    /// The calling agent does not know the machine as a member.
    NotAMember,
    /// The machine does not know the calling agent as a member.
    Rejected,
    /// Another machine has responded at the member's address.
    WrongKey,
    /// The member did not respond in time.
    Timeout {
        /// The timeout that has expired.
        limit: Duration,
    },
    /// The connection to the member could not be opened, or broke.
    ConnectionFailed {
        /// The message of the innermost QUIC or HTTP error.
        why: String,
    },
}

impl UnreachableCause {
    /// Returns a message that refers to the member as `subject`, such as "it" or its name.
    pub fn describe(&self, subject: &str) -> String {
        match self {
            Self::NotAMember => format!("{subject} is not a member"),
            Self::Rejected => {
                format!(
                    "{subject} refused the connection: it does not know this machine as a member"
                )
            }
            Self::WrongKey => {
                format!("the machine that responded as {subject} does not have its key")
            }
            Self::Timeout { limit } => {
                format!("{subject} did not respond within {} ms", limit.as_millis())
            }
            Self::ConnectionFailed { why } => format!("the connection to {subject} failed: {why}"),
        }
    }
}

/// Converts the failure of an agent's request to another member into the error for that agent's own
/// caller.
impl From<ClientError> for AgentError {
    fn from(error: ClientError) -> Self {
        match error {
            // The caller must not conclude that the agent which it asked is stopping.
            ClientError::Rejected(Self::Stopping) => {
                Self::Unavailable("the agent of another member is stopping".to_owned())
            }
            ClientError::Rejected(rejection) => rejection,
            ClientError::TooLarge { .. } => Self::TooLarge(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// Formats an error and all its causes on one line, as `error: cause: cause`.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
