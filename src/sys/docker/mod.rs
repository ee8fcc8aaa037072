//! The one way to Docker. [`DockerClient`] runs the client program, which knows the user's contexts, logins
//! and flags; its [`Engine`] answers through the socket in one millisecond instead of 25
//! (`docs/decisions/0002-docker-through-its-cli.md`).

mod client;
mod engine;

use crate::error::SystemError;

pub use client::{DockerClient, DockerCommand};
pub use engine::{Answer, Engine, encode};

/// The label with the home of the agent that started a container.
pub const HOME_LABEL: &str = "raptor.home";

#[derive(Debug, thiserror::Error)]
pub enum DockerError {
    #[error("the Docker engine does not answer: {message}")]
    EngineUnreachable { message: String },
    #[error("this user has no access to the Docker engine: {message}")]
    EngineDenied { message: String },
    /// The image is missing and cannot be pulled or built.
    #[error("cannot get the image {image}: {message}")]
    ImageUnavailable { image: String, message: String },
    #[error("the container's name is already in use by something else")]
    NameTaken,
    /// The engine answered a request on its socket with an error.
    #[error("`docker: {request}` failed with status {}: {message}", status.as_u16())]
    Refused { request: String, status: hyper::StatusCode, message: String },
    /// What can happen to any program: it is missing, hangs or fails.
    #[error(transparent)]
    System(#[from] SystemError),
}

impl DockerError {
    /// Whether this user has no engine here, as opposed to one that fails.
    pub fn has_no_engine(&self) -> bool {
        matches!(
            self,
            Self::EngineUnreachable { .. }
                | Self::EngineDenied { .. }
                | Self::System(SystemError::ProgramMissing { .. })
        )
    }

    /// Docker's own words, if it understood the request and did not do it.
    pub fn refusal(&self) -> Option<&str> {
        match self {
            Self::ImageUnavailable { message, .. }
            | Self::Refused { message, .. }
            | Self::System(SystemError::Command { stderr: message, .. }) => Some(message),
            _ => None,
        }
    }

    /// What to do next, in one sentence.
    pub fn hint(&self) -> String {
        match self {
            Self::EngineUnreachable { .. } => {
                "start the Docker engine, or set DOCKER_HOST or `docker context use` to one that runs"
                    .to_owned()
            }
            Self::EngineDenied { .. } => {
                "join the engine's group (`usermod -aG docker $USER`, then log in again), or run as root"
                    .to_owned()
            }
            Self::ImageUnavailable { image, .. } => {
                format!("check the name {image}, the connection to its registry, and the login there")
            }
            Self::NameTaken => "remove or rename that container".to_owned(),
            Self::Refused { .. } => "the log of the Docker engine may say more".to_owned(),
            Self::System(error) => error.hint(),
        }
    }
}
