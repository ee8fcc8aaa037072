//! The errors of an agent, as its API returns them.

use crate::types::ApiError;

/// The message while the agent stops.
pub const STOPPING: &str = "the agent is stopping";

/// The agent refuses a request or cannot do it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// The requested thing does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state.
    #[error("{0}")]
    Conflict(String),
    /// The request is not valid.
    #[error("{0}")]
    Invalid(String),
    /// The other end refuses.
    #[error("{0}")]
    Refused(String),
    /// It is not possible at the moment.
    #[error("{0}")]
    Unavailable(String),
    /// The caller has no permission.
    #[error("{0}")]
    Forbidden(String),
    /// A bug in raptor.
    #[error("{0}")]
    Bug(String),
}

impl AgentError {
    /// The error while the agent stops.
    pub fn stopping() -> Self {
        Self::Unavailable(STOPPING.to_owned())
    }

    /// The error as the API returns it.
    pub fn to_api(&self) -> ApiError {
        let (code, hint) = match self {
            Self::NotFound(_) => ("not_found", Some("`raptor members` lists all members")),
            Self::Conflict(_) => ("conflict", None),
            Self::Invalid(_) => ("invalid", None),
            Self::Refused(_) => ("refused", None),
            Self::Unavailable(_) => ("unavailable", Some("`raptor status` shows the problems")),
            Self::Forbidden(_) => ("forbidden", None),
            Self::Bug(_) => ("bug", Some("please report this with the agent's log")),
        };
        ApiError { code: code.to_owned(), message: self.to_string(), hint: hint.map(str::to_owned) }
    }
}

/// An error and all its causes on one line: `error: cause: cause`.
pub fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
