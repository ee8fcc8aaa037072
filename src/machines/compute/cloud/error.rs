//! Classifies the error responses of cloud providers, and suggests what the user can do. This
//! module does no I/O.

use std::path::PathBuf;

use raptor_model::Name;
use raptor_model::display::printable_prefix;
use raptor_model::text_decoding::TokenError;
use serde_json::Value;

use crate::compute::{ComputeCause, PrivateFileError, SecretLookupError};

/// The maximum number of characters to show of a provider's error message.
const MESSAGE_LENGTH_MAX: usize = 300;

/// The error codes of Hetzner (hcloud-go, `hcloud/error.go`) and of EC2 (its API reference) that say
/// more than their HTTP status. [`kind_of_code`] also knows EC2's families of codes.
const CODES: [(ErrorKind, &[&str]); 6] = [
    (ErrorKind::NameTaken, &["uniqueness_error", "IdempotentParameterMismatch"]),
    (ErrorKind::SoldOut, &["resource_unavailable", "placement_error"]),
    (ErrorKind::Quota, &["resource_limit_exceeded"]),
    (
        ErrorKind::Busy,
        &["conflict", "locked", "RequestLimitExceeded", "Throttling", "DependencyViolation"],
    ),
    (
        ErrorKind::Unauthorized,
        &[
            "AuthFailure",
            "SignatureDoesNotMatch",
            "InvalidClientTokenId",
            "ExpiredToken",
            "RequestExpired",
        ],
    ),
    (
        ErrorKind::Forbidden,
        &["resource_locked", "protected", "Blocked", "OptInRequired", "PendingVerification"],
    ),
];

/// The lower-case phrases by which DigitalOcean, Linode and Vultr identify each kind of error.
/// Linode and Vultr have no error codes, and DigitalOcean's only repeat the HTTP status.
const PHRASES: [(ErrorKind, &[&str]); 4] = [
    (ErrorKind::NameTaken, &["must be unique", "already in use", "already exists"]),
    (
        ErrorKind::SoldOut,
        &[
            "out of stock",
            "sold out",
            "no capacity",
            "insufficient capacity",
            "available in this region",
            "available in the selected",
        ],
    ),
    (
        ErrorKind::Quota,
        &[
            "droplet limit",
            "instance limit",
            "account limit",
            "quota",
            "maximum number of",
            "limit has been reached",
        ],
    ),
    (ErrorKind::Busy, &["linode busy", "pending event", " locked", "try again shortly"]),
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
    /// The token lacks a permission, or the provider restricts the account or the object.
    #[error("the provider does not allow {request}: {message}")]
    Forbidden { request: String, message: String },
    #[error("the account's quota is used up: {message}")]
    Quota { message: String },
    #[error("the size is sold out in this region: {message}")]
    SoldOut { message: String },
    /// A rate limit or a lock was in the way, and retrying did not help or would take too long.
    #[error("the provider cannot perform {request} at the moment: {message}")]
    Busy { request: String, message: String },
    /// Every location has refused to create the machine.
    #[error("{}", describe_refusals(.0))]
    Refused(Vec<Refusal>),
    #[error("the account has no default VPC in {region}")]
    NoDefaultVpc { region: String },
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
    /// The provider has accepted an order, and has removed the server before it was running.
    #[error("the machine disappeared during creation")]
    Dropped,
    /// The machine cannot be found or completed, although the provider reported no error.
    #[error("the machine {what}")]
    Lost {
        /// A phrase that says what happened to the machine, such as `was created and destroyed too often`.
        what: &'static str,
    },
    /// A server was requested, and the provider has neither confirmed nor refused it.
    #[error("the provider may still create the server {server}: {why}")]
    Unconfirmed { server: String, why: String },
    #[error("the server {server} (id {id}) was not deleted, and costs money: {why}")]
    NotDeleted { machine: Name, server: String, id: String, why: String },
    #[error("the security group {group} was not deleted: {cause}")]
    GroupNotDeleted { group: String, cause: Box<CloudCause> },
    /// The creation has failed, and so has the removal of what it had created.
    #[error("{failure}; {removal}")]
    Abandoned { failure: Box<ComputeCause>, removal: Box<CloudCause> },
}

/// The reason why one location has not created a machine.
#[derive(Debug)]
pub struct Refusal {
    pub(super) location: String,
    pub(super) cause: CloudCause,
}

/// Lists each reason once, after the locations that have given it.
fn describe_refusals(refusals: &[Refusal]) -> String {
    let mut reasons: Vec<(String, Vec<&str>)> = Vec::new();
    for Refusal { location, cause } in refusals {
        let reason = cause.to_string();
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, locations)) => locations.push(location),
            None => reasons.push((reason, vec![location])),
        }
    }
    let parts = reasons.iter().map(|(reason, places)| format!("{}: {reason}", places.join(", ")));
    parts.collect::<Vec<_>>().join("; ")
}

impl CloudCause {
    /// Returns whether the request may have succeeded despite this error.
    pub(super) fn may_have_succeeded(&self) -> bool {
        matches!(
            self,
            Self::NoResponse { .. } | Self::ServerError { .. } | Self::InvalidResponse { .. }
        )
    }

    /// Returns whether the same request may succeed later. That includes internal errors, because
    /// Vultr reports a locked server with status 500.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(self, Self::Busy { .. } | Self::NoResponse { .. } | Self::ServerError { .. })
    }

    /// Returns whether a create request had no effect, and may succeed in another location.
    ///
    /// Every rejection counts, because providers report a closed location, or a size that a
    /// location does not offer, like any other invalid or forbidden request.
    pub(super) fn may_depend_on_location(&self) -> bool {
        matches!(
            self,
            Self::SoldOut { .. }
                | Self::Rejected { .. }
                | Self::NotFound { .. }
                | Self::Forbidden { .. }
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
            Self::Forbidden { .. } => {
                "check the token's permissions and the state of the account in the provider's console"
                    .to_owned()
            }
            Self::Quota { .. } => {
                "destroy machines that you do not need, or ask the provider for a higher limit"
                    .to_owned()
            }
            Self::SoldOut { .. } => {
                "set another `region` or `size`; run `raptor compute catalog` to list them"
                    .to_owned()
            }
            Self::Busy { .. } => "try again later, or with fewer machines at once".to_owned(),
            Self::Refused(refusals) => {
                // A sold-out location may hide a mistake in the settings, so that comes first.
                let causes = refusals.iter().map(|refusal| &refusal.cause);
                causes.min_by_key(|cause| matches!(cause, Self::SoldOut { .. })).map_or_default(Self::hint)
            }
            Self::NoDefaultVpc { region } => format!(
                "set `network` to the id of a public subnet, or run \
                 `aws ec2 create-default-vpc --region {region}`"
            ),
            Self::Unconfirmed { server, .. } => {
                format!("look for {server} in the provider's console, and delete it if it appears")
            }
            Self::NotDeleted { machine, .. } => format!(
                "run `raptor destroy {machine}` to try again, or delete the server in the provider's console"
            ),
            Self::GroupNotDeleted { .. } => {
                "delete the group in the EC2 console; it costs nothing".to_owned()
            }
            Self::Abandoned { removal, .. } => removal.hint(),
            Self::Unreachable { .. } => {
                "check this computer's Internet connection and HTTPS_PROXY".to_owned()
            }
            Self::NoResponse { .. } | Self::ServerError { .. } | Self::Dropped | Self::Lost { .. } => {
                "check the provider's status page, then try again".to_owned()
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
    Forbidden,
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

/// The parts of an error response's body. A part that is missing is an empty string.
#[derive(Default)]
struct ErrorBody {
    code: String,
    message: String,
    /// Whether the provider has a code for each cause, so that the wording does not matter.
    is_coded: bool,
}

/// Classifies an error response by its error code or else its wording, and by its HTTP status.
pub(super) fn parse_error_body(status: u16, body: &[u8]) -> CloudError {
    let ErrorBody { code, message, is_coded } = read_error_body(body);
    let specific = if is_coded { kind_of_code(&code) } else { kind_of_wording(status, &message) };
    let kind = match (status, specific) {
        (429, _) => ErrorKind::Busy,
        (401, _) => ErrorKind::Unauthorized,
        (_, Some(kind)) => kind,
        (403, None) => ErrorKind::Forbidden,
        (404 | 410, None) => ErrorKind::NotFound,
        (408 | 500..=599, None) => ErrorKind::ServerError,
        (_, None) => ErrorKind::Rejected,
    };

    let message = match (code.is_empty(), message.is_empty()) {
        (true, true) => "no reason given".to_owned(),
        (false, true) => code,
        (true, false) => message,
        (false, false) => format!("{message} ({code})"),
    };
    CloudError { kind, message: one_line(&message) }
}

fn kind_of_code(code: &str) -> Option<ErrorKind> {
    if let Some((kind, _)) = CODES.iter().find(|(_, codes)| codes.contains(&code)) {
        return Some(*kind);
    }
    match code.rsplit_once('.') {
        Some((_, "NotFound")) => Some(ErrorKind::NotFound),
        Some((_, "Duplicate")) => Some(ErrorKind::NameTaken),
        _ if code.ends_with("LimitExceeded") => Some(ErrorKind::Quota),
        _ if code.starts_with("Insufficient") && code.ends_with("Capacity") => {
            Some(ErrorKind::SoldOut)
        }
        _ => None,
    }
}

fn kind_of_wording(status: u16, message: &str) -> Option<ErrorKind> {
    let text = message.to_ascii_lowercase();
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    let (kind, _) = PHRASES.iter().find(|(_, phrases)| mentions(phrases))?;
    // Each of these kinds says that the request had no effect, so that it is sent again or
    // elsewhere. A gateway cannot know that, and "try again" does not promise it.
    match (status, kind) {
        (501.., _) | (500, ErrorKind::Busy) => None,
        _ => Some(*kind),
    }
}

/// Reads one of the providers' five formats: `{id,message}`, `{error:{code,message}}`,
/// `{errors:[{reason,field}]}`, `{error,status}`, and the XML `Errors/Error/{Code,Message}`.
fn read_error_body(body: &[u8]) -> ErrorBody {
    let Ok(response) = serde_json::from_slice::<Value>(body) else {
        let (code, message) = from_text(&String::from_utf8_lossy(body));
        return ErrorBody { code, message, is_coded: true };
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
        return ErrorBody { message: reasons.join("; "), ..ErrorBody::default() };
    }
    match &response["error"] {
        error @ Value::Object(_) => ErrorBody {
            code: text(&error["code"]),
            message: text(&error["message"]),
            is_coded: true,
        },
        Value::String(error) => ErrorBody { message: error.clone(), ..ErrorBody::default() },
        _ => ErrorBody {
            code: text(&response["id"]),
            message: text(&response["message"]),
            is_coded: false,
        },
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

/// Collapses the whitespace of a response, which may be an indented HTML page, and shortens it.
fn one_line(text: &str) -> String {
    printable_prefix(&text.split_whitespace().collect::<Vec<_>>().join(" "), MESSAGE_LENGTH_MAX)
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
            (403, ErrorKind::Forbidden),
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
    fn error_code_decides_whatever_the_wording_is() {
        let hetzner =
            |code| format!(r#"{{"error":{{"code":"{code}","message":"quota is locked"}}}}"#);
        let ec2 = |code| format!("<Error><Code>{code}</Code><Message>sold out</Message></Error>");
        for (status, body, expected) in [
            (423, hetzner("locked"), ErrorKind::Busy),
            (423, hetzner("resource_locked"), ErrorKind::Forbidden),
            (422, hetzner("invalid_input"), ErrorKind::Rejected),
            (504, hetzner("timeout"), ErrorKind::ServerError),
            (400, ec2("Blocked"), ErrorKind::Forbidden),
            (403, ec2("UnauthorizedOperation"), ErrorKind::Forbidden),
            (400, ec2("SecurityGroupLimitExceeded"), ErrorKind::Quota),
            (400, ec2("InvalidGroup.Duplicate"), ErrorKind::NameTaken),
            (500, ec2("InsufficientHostCapacity"), ErrorKind::SoldOut),
            (500, ec2("InternalError"), ErrorKind::ServerError),
        ] {
            assert_eq!(kind(status, &body), expected, "{body}");
        }
    }

    #[test]
    fn wording_does_not_make_an_unknown_outcome_certain() {
        for (status, message, expected) in [
            (500, "Server is currently locked", ErrorKind::ServerError),
            (503, "Please try again shortly", ErrorKind::ServerError),
            (502, "No capacity", ErrorKind::ServerError),
            (409, "Server is currently locked", ErrorKind::Busy),
            (400, "The account is blocked", ErrorKind::Rejected),
        ] {
            assert_eq!(kind(status, &format!(r#"{{"error":"{message}"}}"#)), expected, "{message}");
        }
    }

    #[test]
    fn provider_errors_are_shown_as_one_short_line() {
        let body = format!("{{\"message\":\"a\\u001b[31m\\nb {}\"}}", "x".repeat(900));
        let message = parse_error_body(400, body.as_bytes()).message;
        assert!(
            message.starts_with("a\u{fffd}[31m b x")
                && message.chars().count() == MESSAGE_LENGTH_MAX,
            "{message}"
        );
        bolero::check!().with_iterations(2000).for_each(|body: &[u8]| {
            let message = parse_error_body(400, body).message;
            assert!(!message.chars().any(char::is_control));
        });
    }
}
