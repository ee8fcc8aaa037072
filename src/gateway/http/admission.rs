//! Matches a request to a route, and enforces the route's access options. This module does no I/O.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use data_encoding::BASE64;
use hyper::Uri;
use hyper::header::{AUTHORIZATION, HeaderMap};
use hyper::http::request::Parts;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use raptor_model::route_options::{BasicAuth, RouteOptions};
use subtle::ConstantTimeEq as _;

use crate::http::path;
use crate::http::refused::Rejection;
use crate::route::{ActiveRoute, RouteSettings, Routes};

/// The characters that must be percent-encoded in a path, in addition to all non-ASCII characters.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ');

/// Finds the route of a request, and rewrites the request's path to the normalised path that was
/// matched.
///
/// Rejects a path that a lenient server could read as belonging to another, restricted route.
pub(super) fn normalise_and_find_route(
    routes: &Routes,
    host: &str,
    parts: &mut Parts,
) -> Result<Option<Arc<ActiveRoute>>, Rejection> {
    let all = routes.all();
    let with_paths = all.iter().filter(|route| route.key.path != "/" && route.covers(host));
    if with_paths.clone().next().is_none() {
        return Ok(routes.find(host, "/"));
    }

    let normalised = path::without_dots(parts.uri.path());
    let Some(route) = routes.find(host, &normalised) else { return Ok(None) };
    let is_unambiguous = with_paths
        .map(|route| route.key.path.as_str())
        .chain([&*normalised])
        .all(path::has_one_reading);
    if !is_unambiguous {
        check_lenient_readings(&all, &route, host, &normalised)?;
    }

    if matches!(normalised, Cow::Owned(_)) || !normalised.starts_with(&route.key.path) {
        let rest = path::strip_segment_prefix(&route.key.path, &normalised).unwrap_or_default();
        let matched = format!("{}{rest}", prefix(&route));
        parts.uri = with_path(&parts.uri, &matched)?;
    }
    Ok(Some(route))
}

/// Rejects the path `normalised` if a lenient server could interpret it as having a `.` or `..`
/// segment, or as belonging to a restricted route other than `matched`.
fn check_lenient_readings(
    routes: &[Arc<ActiveRoute>],
    matched: &Arc<ActiveRoute>,
    host: &str,
    normalised: &str,
) -> Result<(), Rejection> {
    let is_restricted = |route: &Arc<ActiveRoute>| {
        !route.key.access.is_unlimited()
            || route.settings().options.iter().any(RouteOptions::is_restricted)
    };

    for foldings in &path::lenient_readings(normalised) {
        for (folding, reading) in foldings.iter().enumerate() {
            let covers = |route: &&Arc<ActiveRoute>| {
                route.covers(host)
                    && path::strip_segment_prefix(&route.folded_paths[folding], reading).is_some()
            };
            let other = routes.iter().find(covers).filter(|other| !Arc::ptr_eq(other, matched));
            if other.is_some_and(is_restricted)
                || reading.split('/').any(|segment| segment == ".." || segment == ".")
            {
                return Err(Rejection::AmbiguousPath);
            }
        }
    }
    Ok(())
}

/// Returns the route's path in percent-encoded form, without a trailing slash. The result is empty
/// for the root.
fn prefix(route: &ActiveRoute) -> String {
    utf8_percent_encode(route.key.path.trim_end_matches('/'), ESCAPED).to_string()
}

fn with_path(uri: &Uri, path: &str) -> Result<Uri, Rejection> {
    let path = if path.is_empty() { "/" } else { path };
    let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    Uri::try_from(target).map_err(|_| Rejection::AmbiguousPath)
}

/// Removes the route's path from the start of the request's path, and returns the removed prefix.
pub(super) fn strip_prefix(route: &ActiveRoute, parts: &mut Parts) -> Result<String, Rejection> {
    let rest = path::strip_segment_prefix(&route.key.path, parts.uri.path())
        .ok_or(Rejection::AmbiguousPath)?;
    parts.uri = with_path(&parts.uri, rest)?;
    Ok(prefix(route))
}

/// Returns the options whose restrictions a request must satisfy: those of its route, and those of
/// the other routes that protect `path`. `path` is the path that the task will receive.
pub(super) fn restrictions<'a>(settings: &'a RouteSettings, path: &str) -> Vec<&'a RouteOptions> {
    let own = settings.options.iter().filter(|options| options.is_restricted());
    let protected = settings.protected_paths.iter();
    let others = protected.filter(|protected| path::may_be_below(&protected.path, path));
    own.chain(others.map(|protected| &protected.options)).collect()
}

/// Checks a request against the route's list of allowed addresses and its basic authentication.
pub(super) fn check_access(
    options: &RouteOptions,
    client: IpAddr,
    headers: &HeaderMap,
) -> Result<(), Rejection> {
    if !options.allow.is_empty() && !options.allow.iter().any(|range| range.contains(client)) {
        return Err(Rejection::NotAllowed);
    }
    match &options.basic_auth {
        Some(auth) if auth.digests.is_empty() => Err(Rejection::NoUsers),
        Some(auth)
            if !credentials(headers).is_some_and(|credentials| is_known(auth, &credentials)) =>
        {
            Err(Rejection::NoLogin)
        }
        _ => Ok(()),
    }
}

/// Returns the decoded `USER:PASSWORD` of basic authentication (RFC 7617), or `None` if it is
/// missing or malformed.
fn credentials(headers: &HeaderMap) -> Option<Vec<u8>> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let value = values.next()?;
    // With a second header, the task could take its user from the one that was not checked.
    if values.next().is_some() {
        return None;
    }

    let (scheme, credentials) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    BASE64.decode(credentials.trim().as_bytes()).ok()
}

/// Returns whether `credentials` matches one of the allowed users. The comparison takes constant
/// time.
fn is_known(auth: &BasicAuth, credentials: &[u8]) -> bool {
    let digest = auth.hash_login(credentials);
    let matches = auth.digests.iter().map(|known| known.as_bytes().ct_eq(digest.as_bytes()));
    matches.fold(0, |any, is_match| any | is_match.unwrap_u8()) == 1
}
