//! Reads a provider's error answers: their message, and what kind of error it is. Pure.

use serde_json::Value;

/// Longest message to keep, in characters.
const SAID_MAX: usize = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorKind {
    /// The token is wrong or lacks a permission.
    Unauthorized,
    /// The account's limit is reached.
    Quota,
    /// The size is not available there.
    SoldOut,
    /// The object does not exist.
    Absent,
    /// The name or the idempotency token is in use.
    Taken,
    /// Nothing was done; the same request may work later.
    Busy,
    /// The provider failed; it may have done it all the same.
    Broken,
    /// The provider refuses the request.
    Refused,
}

/// An error answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CloudError {
    pub(super) kind: ErrorKind,
    /// The provider's message in one line.
    pub(super) said: String,
}

/// Codes and words by which the five providers distinguish the errors. Sources: their published API
/// descriptions, and the error lists of the EC2 API reference.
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

/// Reads an error answer.
pub(super) fn read(status: u16, body: &[u8]) -> CloudError {
    let (code, message) = code_and_message(body);
    let said = match (code.is_empty(), message.is_empty()) {
        (_, true) if code.is_empty() => "no reason given".to_owned(),
        (_, true) => code.clone(),
        (true, false) => message.clone(),
        (false, false) => format!("{message} ({code})"),
    };
    let text = format!("{code} {message}").to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let kind = match status {
        401 => ErrorKind::Unauthorized,
        429 => ErrorKind::Busy,
        _ if mentions(&UNAUTHORIZED) => ErrorKind::Unauthorized,
        _ if mentions(&TAKEN) => ErrorKind::Taken,
        _ if mentions(&SOLD_OUT) => ErrorKind::SoldOut,
        _ if mentions(&QUOTA) => ErrorKind::Quota,
        400..=499 | 503 if mentions(&BUSY) => ErrorKind::Busy,
        403 => ErrorKind::Unauthorized,
        404 | 410 => ErrorKind::Absent,
        400 if code.starts_with("Invalid") && code.ends_with(".NotFound") => ErrorKind::Absent,
        408 | 500..=599 => ErrorKind::Broken,
        _ => ErrorKind::Refused,
    };
    CloudError { kind, said: one_line(&said) }
}

/// Finds code and message in the five formats: `{id,message}`, `{error:{code,message}}`,
/// `{errors:[{reason,field}]}`, `{error,status}`, and XML `Errors/Error/{Code,Message}`.
fn code_and_message(body: &[u8]) -> (String, String) {
    let Ok(answer) = serde_json::from_slice::<Value>(body) else {
        return from_text(&String::from_utf8_lossy(body));
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    if let Some(errors) = answer["errors"].as_array() {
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
    match &answer["error"] {
        Value::Object(error) => {
            let part = |key: &str| error.get(key).map(text).unwrap_or_default();
            (part("code"), part("message"))
        }
        Value::String(error) => (String::new(), error.clone()),
        _ => (text(&answer["id"]), text(&answer["message"])),
    }
}

fn from_text(text: &str) -> (String, String) {
    let Ok(document) = roxmltree::Document::parse(text) else {
        // A proxy's page: its title says the most.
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

/// Turns any answer into one short line.
pub(super) fn one_line(text: &str) -> String {
    let words: Vec<&str> =
        text.split(|letter: char| letter.is_whitespace() || letter.is_control()).collect();
    let line = words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(SAID_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(status: u16, body: &str) -> ErrorKind {
        read(status, body.as_bytes()).kind
    }

    const ANSWERS: [(u16, &str, ErrorKind, &str); 14] = [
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
            ErrorKind::Taken,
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
            ErrorKind::Taken,
            "label: Label must be unique among your linodes",
        ),
        (400, r#"{"errors":[{"reason":"Linode busy."}]}"#, ErrorKind::Busy, "Linode busy."),
        (404, r#"{"errors":[{"reason":"Not found"}]}"#, ErrorKind::Absent, "Not found"),
        (
            400,
            r#"{"error":"Server add failed: Invalid region.","status":400}"#,
            ErrorKind::Refused,
            "Server add failed: Invalid region.",
        ),
        (
            400,
            "<?xml version=\"1.0\"?><Response><Errors><Error><Code>InvalidInstanceID.NotFound</Code><Message>The instance ID 'i-1' does not exist</Message></Error></Errors><RequestID>x</RequestID></Response>",
            ErrorKind::Absent,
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
            ErrorKind::Broken,
            "502 Bad Gateway",
        ),
        (500, "", ErrorKind::Broken, "no reason given"),
    ];

    #[test]
    fn error_answers_of_every_provider_are_understood() {
        for (status, body, expected, said) in ANSWERS {
            let refusal = read(status, body.as_bytes());
            assert_eq!((refusal.kind, refusal.said.as_str()), (expected, said), "{body}");
        }
    }

    #[test]
    fn http_status_alone_determines_the_kind_of_error() {
        for (status, expected) in [
            (401, ErrorKind::Unauthorized),
            (403, ErrorKind::Unauthorized),
            (404, ErrorKind::Absent),
            (408, ErrorKind::Broken),
            (409, ErrorKind::Refused),
            (422, ErrorKind::Refused),
            (429, ErrorKind::Busy),
            (503, ErrorKind::Broken),
        ] {
            assert_eq!(kind(status, "{}"), expected, "{status}");
        }
    }

    #[test]
    fn provider_errors_are_shown_as_one_short_line() {
        let body = format!("{{\"message\":\"a\\u001b[31m\\nb {}\"}}", "x".repeat(900));
        let said = read(400, body.as_bytes()).said;
        assert!(said.starts_with("a [31m b x") && said.chars().count() == SAID_MAX + 1, "{said}");
        bolero::check!().with_iterations(2000).for_each(|body: &[u8]| {
            let said = read(400, body).said;
            assert!(!said.chars().any(char::is_control));
        });
    }
}
