//! Routes and authorises the requests to the web UI, without doing any I/O.
//! `docs/internals/security.md` explains the rules.

use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use raptor_sys::http::is_loopback_host;

use crate::cli::web::error_response::ErrorResponse;
use crate::cli::web::login::is_same_secret;

/// The security headers that every response carries.
pub const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'",
    ),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// An endpoint of the web UI's server. No request is ever forwarded to an agent unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    Page,
    Asset,
    Login,
    Watch,
    Routes,
    Logs,
    Snapshots,
    Revisions,
    Usage,
    Simulate,
    Action,
}

impl Route {
    fn find(method: &str, path: &str) -> Option<Self> {
        Some(match (method, path) {
            ("GET", "/") => Self::Page,
            ("GET", _) if path.starts_with("/assets/") => Self::Asset,
            ("POST", "/login") => Self::Login,
            ("GET", "/api/watch") => Self::Watch,
            ("GET", "/api/routes") => Self::Routes,
            ("GET", "/api/logs") => Self::Logs,
            ("GET", "/api/snapshots") => Self::Snapshots,
            ("GET", "/api/revisions") => Self::Revisions,
            ("GET", "/api/usage") => Self::Usage,
            ("POST", "/api/simulate") => Self::Simulate,
            ("POST", "/api/action") => Self::Action,
            _ => return None,
        })
    }

    pub fn needs_token(self) -> bool {
        !matches!(self, Self::Page | Self::Asset | Self::Login)
    }
}

/// The access rules of the web UI's server.
pub struct Guard {
    pub port: u16,
    /// The bearer token that a browser receives when it logs in.
    pub token: String,
    pub is_read_only: bool,
}

impl Guard {
    /// Returns the request's route if its host, origin and token are acceptable, and otherwise the
    /// error to send.
    pub fn check(&self, request: &Parts) -> Result<Route, ErrorResponse> {
        let header = |name: &str| request.headers.get(name).map(text);
        let mut hosts = request.headers.get_all(HOST).iter().map(text);
        let host = hosts.next().filter(|host| is_loopback_host(host) && hosts.next().is_none());
        let Some(host) = host else {
            let address = format!("http://127.0.0.1:{}/", self.port);
            return Err(ErrorResponse::forbidden(format!(
                "the web UI is only available at {address}"
            ))
            .with_hint("from another computer, forward the port with `ssh -L`"));
        };

        let route = Route::find(request.method.as_str(), request.uri.path());
        let is_same_origin = match header("sec-fetch-site") {
            Some("same-origin") => true,
            // The user may navigate here from the address bar, or from the redirect file that opens
            // the browser.
            Some(_) => route == Some(Route::Page) && header("sec-fetch-dest") == Some("document"),
            // The client is not a browser, or is an old browser.
            None => header(ORIGIN.as_str())
                .is_none_or(|origin| origin.strip_prefix("http://") == Some(host)),
        };
        if !is_same_origin {
            return Err(ErrorResponse::forbidden("the request comes from another website"));
        }

        let Some(route) = route else {
            return Err(ErrorResponse::not_found());
        };
        let token = header(AUTHORIZATION.as_str()).and_then(|value| value.strip_prefix("Bearer "));
        if route.needs_token() && !token.is_some_and(|token| is_same_secret(token, &self.token)) {
            return Err(unauthorized("this browser is not logged in"));
        }
        if route == Route::Action && self.is_read_only {
            return Err(ErrorResponse::new(
                StatusCode::FORBIDDEN,
                "read_only",
                "the web UI is read-only",
            )
            .with_hint("start `raptor ui` without --read-only"));
        }
        Ok(route)
    }
}

pub fn unauthorized(message: &str) -> ErrorResponse {
    ErrorResponse::new(StatusCode::UNAUTHORIZED, "unauthorized", message)
        .with_hint("press Enter in the terminal where `raptor ui` is running, and open the link that it prints")
}

/// Returns a header value as text. A non-ASCII value becomes an empty string, which is present but
/// matches nothing.
fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    /// Returns the HTTP status for `request`, which is written as `METHOD PATH | header | header`.
    fn verdict(request: &str, is_read_only: bool) -> u16 {
        let mut parts = request.split('|').map(str::trim);
        let (method, path) = parts.next().unwrap().split_once(' ').unwrap();
        let mut builder = Request::builder().method(method).uri(path);
        for header in parts {
            let header = match header {
                "here" => "host: 127.0.0.1:4864",
                "token" => "authorization: Bearer right",
                other => other,
            };
            let (name, value) = header.split_once(": ").unwrap();
            builder = builder.header(name, value);
        }
        let guard = Guard { port: 4864, token: "right".to_owned(), is_read_only };
        let verdict = guard.check(&builder.body(()).unwrap().into_parts().0);
        verdict.map_or_else(|rejection| rejection.status.as_u16(), |_| 200)
    }

    #[test]
    fn only_the_page_itself_gets_responses() {
        for (request, status) in [
            ("GET / | here", 200),
            ("GET / | host: LocalHost:9", 200),
            ("GET / | host: [::1]:80", 200),
            ("GET / | host: [::1]", 200),
            ("GET /", 403),
            ("GET / | host: evil.example:4864", 403),
            ("GET / | host: 127.0.0.1.evil.example", 403),
            ("GET / | host: localhost:80@evil.example", 403),
            ("GET / | here | host: evil.example", 403),
            ("GET /api/watch | host: evil.example | token", 403),
            ("GET / | here | sec-fetch-site: cross-site | sec-fetch-dest: document", 200),
            ("GET / | here | sec-fetch-site: same-site | sec-fetch-dest: iframe", 403),
            ("GET /assets/app.js | here | sec-fetch-site: same-origin", 200),
            ("GET /assets/app.js | here | sec-fetch-site: same-site", 403),
            ("POST /login | here | sec-fetch-site: same-origin | origin: null", 200),
            ("POST /login | here | sec-fetch-site: same-site | sec-fetch-dest: document", 403),
            ("POST /login | here | origin: http://127.0.0.1:4864", 200),
            ("POST /login | here | origin: http://127.0.0.1:8080", 403),
            ("POST /login | here | origin: null", 403),
            ("GET /api/watch?laps=true | here | token | sec-fetch-site: same-origin", 200),
            ("GET /api/watch | here | token | sec-fetch-site: none", 403),
            (
                "GET /api/watch | here | token | sec-fetch-site: same-site | sec-fetch-mode: cors",
                403,
            ),
            ("GET /api/watch | here", 401),
            ("GET /api/watch?token=right | here | cookie: token=right", 401),
            ("GET /api/logs | here | authorization: Bearer righ", 401),
            ("GET /api/routes | here | authorization: right", 401),
            ("POST /api/simulate | here | authorization: Bearer wrong", 401),
            ("POST /api/action | here", 401),
            ("POST /api/action | here | token", 200),
            ("GET /api/action | here | token", 404),
            ("OPTIONS /api/action | here", 404),
            ("POST /api/action/ | here | token", 404),
            ("GET /v1/members | here | token", 404),
        ] {
            assert_eq!(verdict(request, false), status, "{request}");
        }
    }

    #[test]
    fn read_only_refuses_actions_but_not_the_simulator() {
        assert_eq!(verdict("POST /api/action | here | token", true), 403);
        assert_eq!(verdict("POST /api/simulate | here | token", true), 200);
    }
}
