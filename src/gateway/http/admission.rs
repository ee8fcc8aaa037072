//! Which route a request takes, and what its options make of it. Pure.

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
use crate::http::refused::Refused;
use crate::route::{ActiveRoute, Routes};

/// What a path cannot have as it is, besides all that is not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ');

/// The route of a request, whose path becomes the one that was matched.
pub(super) fn route(
    routes: &Routes,
    host: &str,
    parts: &mut Parts,
) -> Result<Option<Arc<ActiveRoute>>, Refused> {
    let all = routes.all();
    let with_paths = all.iter().filter(|route| route.key.path != "/" && route.covers(host));
    if with_paths.clone().next().is_none() {
        return Ok(routes.find(host, "/"));
    }
    let normal = path::without_dots(parts.uri.path());
    let Some(route) = routes.find(host, &normal) else { return Ok(None) };
    if !with_paths.map(|it| it.key.path.as_str()).chain([&*normal]).all(path::has_one_reading) {
        let readings = path::lenient_readings(&normal);
        for (folding, reading) in readings.iter().flat_map(|it| it.iter().enumerate()) {
            let covers = |it: &&Arc<ActiveRoute>| {
                it.covers(host) && path::after(&it.folded_paths[folding], reading).is_some()
            };
            let other = all.iter().find(covers).filter(|other| !Arc::ptr_eq(other, &route));
            let restricts = |it: &Arc<ActiveRoute>| {
                !it.key.access.is_unlimited()
                    || it.settings().options.iter().any(RouteOptions::is_restricted)
            };
            if other.is_some_and(restricts) || reading.split('/').any(|it| it == ".." || it == ".")
            {
                return Err(Refused::AmbiguousPath);
            }
        }
    }
    if matches!(normal, Cow::Owned(_)) || !normal.starts_with(&route.key.path) {
        let rest = path::after(&route.key.path, &normal).unwrap_or_default();
        let matched = format!("{}{rest}", prefix(&route));
        parts.uri = with_path(&parts.uri, &matched)?;
    }
    Ok(Some(route))
}

/// The route's path as a request has it; empty for the root.
fn prefix(route: &ActiveRoute) -> String {
    utf8_percent_encode(route.key.path.trim_end_matches('/'), ESCAPED).to_string()
}

fn with_path(uri: &Uri, path: &str) -> Result<Uri, Refused> {
    let path = if path.is_empty() { "/" } else { path };
    let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    Uri::try_from(target).map_err(|_| Refused::AmbiguousPath)
}

/// Takes the route's part off the path, and returns it.
pub(super) fn strip_prefix(route: &ActiveRoute, parts: &mut Parts) -> Result<String, Refused> {
    let rest = path::after(&route.key.path, parts.uri.path()).ok_or(Refused::AmbiguousPath)?;
    parts.uri = with_path(&parts.uri, rest)?;
    Ok(prefix(route))
}

pub(super) fn admit(
    options: &RouteOptions,
    client: IpAddr,
    headers: &HeaderMap,
) -> Result<(), Refused> {
    if !options.allow.is_empty() && !options.allow.iter().any(|range| range.contains(client)) {
        return Err(Refused::NotAllowed);
    }
    match &options.basic_auth {
        Some(auth) if auth.digests.is_empty() => Err(Refused::NoUsers),
        Some(auth) if !login(headers).is_some_and(|login| is_known(auth, &login)) => {
            Err(Refused::NoLogin)
        }
        _ => Ok(()),
    }
}

/// `USER:PASSWORD` (RFC 7617).
fn login(headers: &HeaderMap) -> Option<Vec<u8>> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    // The task could take its user from the other one.
    let only = values.next().filter(|_| values.next().is_none())?;
    let (scheme, login) = only.to_str().ok()?.split_once(' ')?;
    BASE64.decode(login.trim().as_bytes()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))
}

/// Takes the same time for every user and password.
fn is_known(auth: &BasicAuth, login: &[u8]) -> bool {
    let digest = auth.digest(login);
    let matches = auth.digests.iter().map(|known| known.as_bytes().ct_eq(digest.as_bytes()));
    matches.fold(0, |any, it| any | it.unwrap_u8()) == 1
}
