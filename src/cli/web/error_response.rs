//! The error responses of the web UI's server, which have the same JSON format as the agent's
//! errors.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use raptor_api::ClientError;
use raptor_client::error::{CommandError, ErrorKind};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct ErrorResponse {
    #[serde(skip)]
    pub status: StatusCode,
    code: &'static str,
    message: String,
    hint: Option<String>,
}

impl ErrorResponse {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), hint: None }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid", message)
    }

    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", "there is no such page")
    }

    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }

    pub fn with_hint(self, hint: &str) -> Self {
        Self { hint: Some(hint.to_owned()), ..self }
    }
}

impl From<CommandError> for ErrorResponse {
    fn from(error: CommandError) -> Self {
        let message = error.on_one_line();
        let response = match error.kind() {
            ErrorKind::User | ErrorKind::Config => Self::invalid(message),
            ErrorKind::Bug => Self::new(StatusCode::INTERNAL_SERVER_ERROR, "bug", message),
            _ => Self::unavailable(message),
        };
        Self { hint: error.hint().map(str::to_owned), ..response }
    }
}

impl From<ClientError> for ErrorResponse {
    fn from(error: ClientError) -> Self {
        CommandError::from(error).into()
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.status, Json(self)).into_response()
    }
}
