//! Why an agent refuses a request, and why a request gets no answer.

use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use raptor_model::NodeId;
use raptor_model::root_cause::innermost;
use raptor_store::document::BATCH_SIZE_MAX;
use serde::{Deserialize, Serialize};

/// The agent refuses a request or cannot do it. The caller gets the same variant, also through another
/// member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(from = "ErrorBody", into = "ErrorBody")]
pub enum AgentError {
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Invalid(String),
    /// What the agent asked in turn refuses: a port, or the Docker engine.
    #[error("{0}")]
    Refused(String),
    /// It is not possible at the moment.
    #[error("{0}")]
    Unavailable(String),
    /// This agent will not answer the next request either; another member may.
    #[error("the agent is stopping")]
    Stopping,
    #[error("{0}")]
    Forbidden(String),
    /// A bug in raptor, or a kind that this version does not know.
    #[error("{0}")]
    Bug(String),
}

impl AgentError {
    pub fn stopping() -> Self {
        Self::Stopping
    }

    pub fn status(&self) -> StatusCode {
        match self {
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Invalid(_) => StatusCode::BAD_REQUEST,
            Self::Refused(_) => StatusCode::BAD_GATEWAY,
            Self::Unavailable(_) | Self::Stopping => StatusCode::SERVICE_UNAVAILABLE,
            Self::Forbidden(_) => StatusCode::FORBIDDEN,
            Self::Bug(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// What the user can do next.
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NotFound(_) => Some("`raptor members` lists all members"),
            Self::Unavailable(_) | Self::Stopping => Some("`raptor status` shows the problems"),
            Self::Bug(_) => Some("please report this with the agent's log"),
            Self::Conflict(_) | Self::Invalid(_) | Self::Refused(_) | Self::Forbidden(_) => None,
        }
    }
}

/// The body of a 4xx or 5xx answer.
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
            "refused" => Self::Refused(message),
            "unavailable" => Self::Unavailable(message),
            "stopping" => Self::Stopping,
            "forbidden" => Self::Forbidden(message),
            _ => Self::Bug(message),
        }
    }
}

/// Why a request failed. `request` is its path, and `why` the innermost cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// Nothing listens on the socket, or it cannot be opened.
    #[error("no agent answers at {}: {why}", socket.display())]
    Unreachable { socket: PathBuf, why: String },
    #[error("the agent at {} did not answer {request} in time", socket.display())]
    TimedOut { socket: PathBuf, request: String },
    #[error("the agent closed the connection while answering {request}: {why}")]
    BrokenOff { request: String, why: String },
    /// The request of an agent did not reach another member, or got no response.
    #[error("{}", cause.describe(&format!("machine {node}")))]
    MemberUnreachable { node: NodeId, cause: UnreachableCause },
    #[error("the change has {bytes} bytes; the limit is {BATCH_SIZE_MAX}")]
    TooLarge { bytes: usize },
    #[error(transparent)]
    Refused(#[from] AgentError),
    /// The answer is not valid, or comes from an incompatible version.
    #[error("the agent's answer to {request} is not valid: {why}")]
    Malformed { request: String, why: String },
}

impl ClientError {
    pub fn broken_off(request: &str, error: &dyn std::error::Error) -> Self {
        Self::BrokenOff { request: request.to_owned(), why: innermost(error) }
    }

    /// Whether the agent is gone, or about to go.
    pub fn is_agent_gone(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::TimedOut { .. }
                | Self::BrokenOff { .. }
                | Self::Refused(AgentError::Stopping)
        )
    }

    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        self.is_agent_gone()
            || matches!(
                self,
                Self::Refused(AgentError::Unavailable(_)) | Self::MemberUnreachable { .. }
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
    Timeout {
        limit: Duration,
    },
    /// `why` is the innermost error of QUIC or HTTP.
    ConnectionFailed {
        why: String,
    },
}

impl UnreachableCause {
    /// Returns a message that refers to the member as `subject`, such as "it" or "machine ID".
    pub fn describe(&self, subject: &str) -> String {
        match self {
            Self::NotAMember => format!("{subject} is not a member"),
            Self::Rejected => {
                format!(
                    "{subject} refused the connection: it does not know this machine as a member"
                )
            }
            Self::WrongKey => {
                format!("the machine that answered for {subject} does not have its key")
            }
            Self::Timeout { limit } => {
                format!("{subject} did not answer within {} ms", limit.as_millis())
            }
            Self::ConnectionFailed { why } => format!("the connection to {subject} failed: {why}"),
        }
    }
}

/// What an agent answers when its request to another member failed.
impl From<ClientError> for AgentError {
    fn from(error: ClientError) -> Self {
        match error {
            // The caller must not conclude that the agent which it asked is stopping.
            ClientError::Refused(Self::Stopping) => {
                Self::Unavailable("the agent of another member is stopping".to_owned())
            }
            ClientError::Refused(refusal) => refusal,
            ClientError::TooLarge { .. } => Self::Invalid(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// An error and all its causes on one line: `error: cause: cause`.
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
