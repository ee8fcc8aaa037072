//! Classifies the error responses of cloud providers, and suggests what the user can do. This
//! module does no I/O.

use std::path::PathBuf;
use std::time::Duration;

use raptor_model::text_decoding::TokenError;
use serde_json::Value;

use crate::compute::{PrivateFileError, SecretLookupError};

/// The maximum number of characters to show of a provider's error message.
const MESSAGE_LENGTH_MAX: usize = 300;

// The following lists have the lower-case codes and phrases by which the five providers identify
// each kind of error. Their sources are the published API descriptions, and the error lists of the
// EC2 API reference.

const TAKEN: [&str; 6] = [
    "uniqueness_error",
    "must be unique",
    "already in use",
    "already exists",
    "invalidkeypair.duplicate",
    "idempotentparametermismatch",
];
const SOLD_OUT: [&str; 11] = [
    "resource_unavailable",
    "placement_error",
    "insufficientinstancecapacity",
    "insufficienthostcapacity",
    "out of stock",
    "sold out",
    "no capacity",
    "insufficient capacity",
    "not available in this region",
    "not available in the selected",
    "currently unavailable",
];
const QUOTA: [&str; 9] = [
    "resource_limit_exceeded",
    "instancelimitexceeded",
    "vcpulimitexceeded",
    "droplet limit",
    "instance limit",
    "account limit",
    "quota",
    "maximum number of",
    "limit has been reached",
];
const BUSY: [&str; 8] = [
    "rate_limit_exceeded",
    "requestlimitexceeded",
    "throttling",
    "too many requests",
    "linode busy",
    "conflict",
    "locked",
    "please try again shortly",
];
const UNAUTHORIZED: [&str; 7] = [
    "authfailure",
    "signaturedoesnotmatch",
    "unauthorizedoperation",
    "invalidclienttokenid",
    "expiredtoken",
    "requestexpired",
    "optinrequired",
];

/// The reason why a file or a cluster secret does not provide an API token.
#[derive(Debug, thiserror::Error)]
pub enum TokenSourceError {
    #[error(transparent)]
    File(#[from] PrivateFileError),
    #[error(transparent)]
    Secret(#[from] SecretLookupError),
    #[error(transparent)]
    Invalid(#[from] TokenError),
}

/// The reason why a request to a cloud provider's API has failed.
#[derive(Debug, thiserror::Error)]
pub enum CloudCause {
    #[error(
        "no API token: {variables} is not set, and the compute type has neither \
         token_secret nor token_file"
    )]
    NoToken {
        /// The name of the environment variable that should contain the token, or a phrase that
        /// names several.
        variables: &'static str,
    },
    #[error("cannot read the token from {path:?}: {why}")]
    TokenFile { path: PathBuf, why: TokenSourceError },
    #[error("cannot use the secret {name:?}: {why}")]
    TokenSecret { name: String, why: TokenSourceError },
    #[error("cannot use the token in {variable}: {why}")]
    TokenVariable { variable: String, why: TokenError },
    /// The stored EC2 credentials lack the access key id or the secret key.
    #[error("expected an access key id and a secret key")]
    IncompleteAccessKey,
    #[error("the provider does not accept the token: {message}")]
    Unauthorized { message: String },
    #[error("the account's quota is used up: {message}")]
    Quota { message: String },
    #[error("the size is sold out in this region: {message}")]
    SoldOut { message: String },
    /// The provider's rate limit was hit, and retrying did not help or would take too long.
    #[error("the provider's rate limit was reached; it accepts the next request in {} s", after.as_secs())]
    RateLimited { after: Duration },
    #[error("cannot reach the API at {host}: {why}")]
    Unreachable { host: String, why: String },
    /// There was no response. The provider may nevertheless have performed the request.
    #[error("no response to {request}: {why}")]
    NoResponse { request: String, why: String },
    /// The provider reported an internal error. It may nevertheless have performed the request.
    #[error("{request} failed at the provider: {message} (HTTP {status})")]
    ServerError { request: String, status: u16, message: String },
    #[error("the provider rejected {request}: {message} (HTTP {status})")]
    Rejected { request: String, status: u16, message: String },
    /// The name or the client token of the new object is already in use at the provider.
    #[error("the name is already in use at the provider: {message}")]
    NameTaken { message: String },
    #[error("{request}: not found at the provider: {message}")]
    NotFound { request: String, message: String },
    /// The response does not match the provider's documentation.
    #[error("cannot read the response to {request}: {why}")]
    InvalidResponse { request: String, why: String },
    /// The machine has disappeared or cannot be completed, although the provider reported no error.
    #[error("the machine {what}")]
    Lost {
        /// A phrase that says what happened to the machine, such as `disappeared during creation`.
        what: &'static str,
    },
}

impl CloudCause {
    /// Returns whether the request may have succeeded despite this error.
    pub(super) fn may_have_succeeded(&self) -> bool {
        matches!(
            self,
            Self::NoResponse { .. } | Self::ServerError { .. } | Self::InvalidResponse { .. }
        )
    }

    /// Returns advice for the user on how to fix the problem.
    pub fn hint(&self) -> String {
        match self {
            Self::NoToken { variables } => {
                format!(
                    "set {variables}, or run `raptor secret set NAME` and set `token_secret` of the \
                     compute type to NAME"
                )
            }
            Self::TokenSecret { name, .. } => {
                format!(
                    "run `raptor secret ls` to see who can read the secret, or `raptor secret set {name}` to set it"
                )
            }
            Self::TokenVariable { variable, .. } => {
                format!("set {variable} to only the token, as the provider shows it")
            }
            Self::IncompleteAccessKey => {
                "put both into the secret or the file, separated by a space".to_owned()
            }
            Self::TokenFile { path, .. } => {
                format!("put only the token into {}, and run `chmod 600` on it", path.display())
            }
            Self::Unauthorized { .. } => {
                "create a token that may read and write servers, keys and tags".to_owned()
            }
            Self::Quota { .. } => {
                "destroy machines that you do not need, or ask the provider for a higher limit"
                    .to_owned()
            }
            Self::SoldOut { .. } => {
                "set another `region` or `size`; run `raptor compute catalog` to list them"
                    .to_owned()
            }
            Self::RateLimited { .. } => "wait, or spawn fewer machines at once".to_owned(),
            Self::Unreachable { .. } => {
                "check this computer's Internet connection and HTTPS_PROXY".to_owned()
            }
            Self::NoResponse { .. } | Self::ServerError { .. } | Self::Lost { .. } => {
                "check the provider's status page, then try again: no machine is created twice"
                    .to_owned()
            }
            Self::Rejected { .. } => {
                "check that region, size and image exist: `raptor compute catalog`".to_owned()
            }
            Self::NameTaken { .. } => {
                "remove the resource that has the machine's name at the provider".to_owned()
            }
            Self::NotFound { .. } => {
                "check that region, size, image, network and firewall exist at the provider"
                    .to_owned()
            }
            Self::InvalidResponse { .. } => {
                "check whether there is a newer version of raptor".to_owned()
            }
        }
    }
}

/// The category of a provider's error response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorKind {
    Unauthorized,
    /// A limit of the account has been reached.
    Quota,
    /// The provider has no capacity for the requested size in the region.
    SoldOut,
    /// The object that the request names does not exist.
    NotFound,
    /// The name or the client token is already in use.
    NameTaken,
    /// The request had no effect, and may succeed if it is repeated later.
    Busy,
    /// The provider had an internal error, and may nevertheless have performed the request.
    ServerError,
    /// The provider has rejected the request for any other reason.
    Rejected,
}

/// A provider's error response, reduced to a category and a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CloudError {
    pub(super) kind: ErrorKind,
    /// The provider's message and error code, shortened to one line.
    pub(super) message: String,
}

/// Classifies an error response by its HTTP status and by known phrases in its body.
pub(super) fn parse_error_body(status: u16, body: &[u8]) -> CloudError {
    let (code, message) = code_and_message(body);
    let message = match (code.is_empty(), message.is_empty()) {
        (true, true) => "no reason given".to_owned(),
        (false, true) => code.clone(),
        (true, false) => message.clone(),
        (false, false) => format!("{message} ({code})"),
    };

    let text = format!("{code} {message}").to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let kind = match status {
        401 => ErrorKind::Unauthorized,
        429 => ErrorKind::Busy,
        _ if mentions(&UNAUTHORIZED) => ErrorKind::Unauthorized,
        _ if mentions(&TAKEN) => ErrorKind::NameTaken,
        _ if mentions(&SOLD_OUT) => ErrorKind::SoldOut,
        _ if mentions(&QUOTA) => ErrorKind::Quota,
        400..=499 | 503 if mentions(&BUSY) => ErrorKind::Busy,
        403 => ErrorKind::Unauthorized,
        404 | 410 => ErrorKind::NotFound,
        400 if code.starts_with("Invalid") && code.ends_with(".NotFound") => ErrorKind::NotFound,
        408 | 500..=599 => ErrorKind::ServerError,
        _ => ErrorKind::Rejected,
    };
    CloudError { kind, message: one_line(&message) }
}

/// Extracts the error code and the message from a response body. A part that is missing is an empty
/// string.
///
/// The providers use five formats: `{id,message}`, `{error:{code,message}}`,
/// `{errors:[{reason,field}]}`, `{error,status}`, and the XML `Errors/Error/{Code,Message}`.
fn code_and_message(body: &[u8]) -> (String, String) {
    let Ok(response) = serde_json::from_slice::<Value>(body) else {
        return from_text(&String::from_utf8_lossy(body));
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    if let Some(errors) = response["errors"].as_array() {
        let reasons: Vec<String> = errors
            .iter()
            .take(5)
            .map(|error| match text(&error["field"]) {
                field if field.is_empty() => text(&error["reason"]),
                field => format!("{field}: {}", text(&error["reason"])),
            })
            .collect();
        return (String::new(), reasons.join("; "));
    }
    match &response["error"] {
        Value::Object(error) => {
            let part = |key: &str| error.get(key).map_or_default(text);
            (part("code"), part("message"))
        }
        Value::String(error) => (String::new(), error.clone()),
        _ => (text(&response["id"]), text(&response["message"])),
    }
}

/// Extracts the error code and the message from a body that is not JSON, such as XML or an HTML
/// page.
fn from_text(text: &str) -> (String, String) {
    let Ok(document) = roxmltree::Document::parse(text) else {
        // This may be a proxy's error page, whose title is the most informative part.
        let title = text.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>"));
        return (String::new(), title.map_or(text, |(title, _)| title).to_owned());
    };
    let part = |name: &str| {
        let node = document.descendants().find(|node| node.has_tag_name(name));
        node.and_then(|node| node.text()).unwrap_or_default().to_owned()
    };
    match part("Code") {
        code if code.is_empty() => (String::new(), part("title")),
        code => (code, part("Message")),
    }
}

/// Collapses whitespace and control characters in `text` to single spaces, and truncates a long
/// result.
pub(super) fn one_line(text: &str) -> String {
    let words: Vec<&str> =
        text.split(|character: char| character.is_whitespace() || character.is_control()).collect();
    let line = words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(MESSAGE_LENGTH_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(status: u16, body: &str) -> ErrorKind {
        parse_error_body(status, body.as_bytes()).kind
    }

    const RESPONSES: [(u16, &str, ErrorKind, &str); 14] = [
        (
            401,
            r#"{"id":"unauthorized","message":"Unable to authenticate you"}"#,
            ErrorKind::Unauthorized,
            "Unable to authenticate you (unauthorized)",
        ),
        (
            422,
            r#"{"id":"unprocessable_entity","message":"creating this/these droplet(s) will exceed your droplet limit"}"#,
            ErrorKind::Quota,
            "creating this/these droplet(s) will exceed your droplet limit (unprocessable_entity)",
        ),
        (
            422,
            r#"{"id":"unprocessable_entity","message":"Size is not available in this region."}"#,
            ErrorKind::SoldOut,
            "Size is not available in this region. (unprocessable_entity)",
        ),
        (
            409,
            r#"{"error":{"code":"uniqueness_error","message":"server name is already used","details":{"fields":[{"name":"name"}]}}}"#,
            ErrorKind::NameTaken,
            "server name is already used (uniqueness_error)",
        ),
        (
            412,
            r#"{"error":{"code":"resource_unavailable","message":"sorry"}}"#,
            ErrorKind::SoldOut,
            "sorry (resource_unavailable)",
        ),
        (
            403,
            r#"{"error":{"code":"resource_limit_exceeded","message":"server limit exceeded"}}"#,
            ErrorKind::Quota,
            "server limit exceeded (resource_limit_exceeded)",
        ),
        (
            400,
            r#"{"errors":[{"reason":"Label must be unique among your linodes","field":"label"}]}"#,
            ErrorKind::NameTaken,
            "label: Label must be unique among your linodes",
        ),
        (400, r#"{"errors":[{"reason":"Linode busy."}]}"#, ErrorKind::Busy, "Linode busy."),
        (404, r#"{"errors":[{"reason":"Not found"}]}"#, ErrorKind::NotFound, "Not found"),
        (
            400,
            r#"{"error":"Server add failed: Invalid region.","status":400}"#,
            ErrorKind::Rejected,
            "Server add failed: Invalid region.",
        ),
        (
            400,
            "<?xml version=\"1.0\"?><Response><Errors><Error><Code>InvalidInstanceID.NotFound</Code><Message>The instance ID 'i-1' does not exist</Message></Error></Errors><RequestID>x</RequestID></Response>",
            ErrorKind::NotFound,
            "The instance ID 'i-1' does not exist (InvalidInstanceID.NotFound)",
        ),
        (
            503,
            "<Response><Errors><Error><Code>RequestLimitExceeded</Code><Message>slow down</Message></Error></Errors></Response>",
            ErrorKind::Busy,
            "slow down (RequestLimitExceeded)",
        ),
        (
            502,
            "<html><head><title>502 Bad Gateway</title></head><body>nginx",
            ErrorKind::ServerError,
            "502 Bad Gateway",
        ),
        (500, "", ErrorKind::ServerError, "no reason given"),
    ];

    #[test]
    fn error_responses_of_every_provider_are_understood() {
        for (status, body, expected, message) in RESPONSES {
            let rejection = parse_error_body(status, body.as_bytes());
            assert_eq!((rejection.kind, rejection.message.as_str()), (expected, message), "{body}");
        }
    }

    #[test]
    fn http_status_alone_determines_the_kind_of_error() {
        for (status, expected) in [
            (401, ErrorKind::Unauthorized),
            (403, ErrorKind::Unauthorized),
            (404, ErrorKind::NotFound),
            (408, ErrorKind::ServerError),
            (409, ErrorKind::Rejected),
            (422, ErrorKind::Rejected),
            (429, ErrorKind::Busy),
            (503, ErrorKind::ServerError),
        ] {
            assert_eq!(kind(status, "{}"), expected, "{status}");
        }
    }

    #[test]
    fn provider_errors_are_shown_as_one_short_line() {
        let body = format!("{{\"message\":\"a\\u001b[31m\\nb {}\"}}", "x".repeat(900));
        let message = parse_error_body(400, body.as_bytes()).message;
        assert!(
            message.starts_with("a [31m b x") && message.chars().count() == MESSAGE_LENGTH_MAX + 1,
            "{message}"
        );
        bolero::check!().with_iterations(2000).for_each(|body: &[u8]| {
            let message = parse_error_body(400, body).message;
            assert!(!message.chars().any(char::is_control));
        });
    }
}
