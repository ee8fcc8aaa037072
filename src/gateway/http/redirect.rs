//! What the gateway answers itself on the port of plain HTTP for a host that is published as `https`: the
//! challenges of ACME (RFC 8555, 8.3), and a redirect for everything else.

use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::{Response, StatusCode};
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTPS_PORT};

use crate::http::body::AnswerBody;
use crate::http::{HttpConnection, headers};

/// The gateway's own answer; none if the request is for a service.
pub(super) fn answer(connection: &HttpConnection, parts: &Parts) -> Option<Response<AnswerBody>> {
    let certificates = connection.guard.certificates();
    if connection.client.scheme != Scheme::HTTP || certificates.is_empty() {
        return None;
    }
    let host = headers::host_name(&headers::host(parts).ok()?);
    let tls = certificates.host(&host)?;
    let path = parts.uri.path();
    if let (Some(token), Some(thumbprint)) = (token(path), &tls.acme_thumbprint) {
        let mut answer = Response::new(text(format!("{token}.{thumbprint}")));
        answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Some(answer);
    }
    if connection.routes.find(&host, path).is_some() {
        return None;
    }
    let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
    let port = if tls.port == HTTPS_PORT { String::new() } else { format!(":{}", tls.port) };
    let place = HeaderValue::try_from(format!("https://{host}{port}{target}")).ok()?;
    let mut answer = Response::new(text(String::new()));
    // Unlike 301, this keeps the method and the body.
    *answer.status_mut() = StatusCode::PERMANENT_REDIRECT;
    answer.headers_mut().insert(LOCATION, place);
    Some(answer)
}

fn text(text: String) -> AnswerBody {
    AnswerBody::Text(Bytes::from(text))
}

/// The token of a challenge. Only letters of base64url are sent back.
fn token(path: &str) -> Option<&str> {
    let token = path.strip_prefix(ACME_CHALLENGE_PATH)?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (!token.is_empty() && token.bytes().all(is_valid)).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_of_base64url_is_sent_back() {
        for (path, expected) in [
            ("/.well-known/acme-challenge/aB3-_", Some("aB3-_")),
            ("/.well-known/acme-challenge/", None),
            ("/.well-known/acme-challenge/<script>", None),
            ("/.well-known/acme-challenge/a/b", None),
            ("/x/.well-known/acme-challenge/a", None),
        ] {
            assert_eq!(token(path), expected, "{path}");
        }
    }
}
