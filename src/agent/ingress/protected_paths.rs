//! Finds the restrictions that a published port inherits from the routes to the same port of the
//! same service. This module does no I/O.
//!
//! `basic_auth` and `allow` protect paths of a task. The task does not know by which host name,
//! port or prefix a request has come, so every way to those paths must have the restrictions.

use std::collections::BTreeMap;

use raptor_model::gateway::ProtectedPath;
use raptor_model::service::{HttpRoute, PortProtocol, PublishedPort};
use raptor_model::{AppSpec, ServiceName};

/// A restricted route, reduced to what it protects.
struct Protection<'a> {
    /// The port of the task.
    target: u16,
    /// The segments of the path prefix that the task receives.
    segments: Vec<&'a str>,
    route: &'a HttpRoute,
}

/// The protected paths of one app, by service name.
#[derive(Default)]
pub(crate) struct ProtectedPaths<'a>(BTreeMap<&'a ServiceName, Vec<Protection<'a>>>);

impl<'a> ProtectedPaths<'a> {
    /// Collects the restricted routes of the revisions that have tasks, newest first. During a
    /// rolling update, the routes of either revision lead to the tasks of both.
    pub(crate) fn of(revisions: impl IntoIterator<Item = &'a AppSpec>) -> Self {
        let mut by_service: BTreeMap<&ServiceName, Vec<Protection<'_>>> = BTreeMap::new();
        for (name, service) in revisions.into_iter().flat_map(|spec| &spec.services) {
            let known = by_service.entry(name).or_default();
            let mut found: Vec<_> = service.ports.iter().filter_map(protection_of).collect();
            // If both revisions protect a path, the newer one decides. Nobody could send the old
            // and the new password at once.
            found.retain(|old| {
                !known.iter().any(|new| new.target == old.target && new.segments == old.segments)
            });
            known.extend(found);
        }
        Self(by_service)
    }

    /// Returns the restrictions of other routes that apply to requests through `port`.
    ///
    /// The Compose file can make two exceptions. A route may publish a path below a protected path,
    /// such as `/admin/hooks` below `/admin`. A route may also have its own restrictions for
    /// exactly the protected path, such as a password for visitors from outside an allowlist.
    pub(crate) fn behind(&self, service: &ServiceName, port: &PublishedPort) -> Vec<ProtectedPath> {
        if port.protocol != PortProtocol::Tcp {
            return Vec::new();
        }

        let own = port.http.as_ref().map_or_else(Vec::new, received_segments);
        let is_restricted = port.http.as_ref().is_some_and(|http| http.options.is_restricted());
        let applies = |protection: &&Protection<'_>| {
            let is_exception = own.starts_with(&protection.segments)
                && (is_restricted || own.len() > protection.segments.len());
            protection.target == port.target && !is_exception
        };

        let protections = self.0.get(service).into_iter().flatten().filter(applies);
        protections
            .map(|protection| ProtectedPath {
                path: format!("/{}", protection.segments.join("/")),
                options: protection.route.options.clone(),
            })
            .collect()
    }
}

fn protection_of(port: &PublishedPort) -> Option<Protection<'_>> {
    let route = port.http.as_ref()?;
    if !route.options.is_restricted() || route.options.redirect_to.is_some() {
        return None;
    }
    Some(Protection { target: port.target, segments: received_segments(route), route })
}

/// Returns the segments of the path prefix with which the route's requests reach the task.
fn received_segments(route: &HttpRoute) -> Vec<&str> {
    if route.options.strip_prefix {
        return Vec::new();
    }
    route.path.split('/').filter(|segment| !segment.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::ServiceSpec;
    use serde_json::{Value, json};

    use super::*;

    fn route(host: &str, path: &str, options: &Value) -> PublishedPort {
        let http = json!({"host": host, "path": path, "options": options});
        serde_json::from_value(json!({"target": 8000, "http": http})).unwrap()
    }

    fn app(port: PublishedPort) -> AppSpec {
        let service = ServiceSpec { ports: vec![port], ..ServiceSpec::default() };
        AppSpec { services: [("web".into(), service)].into(), ..AppSpec::default() }
    }

    #[test]
    fn every_way_to_a_protected_path_inherits_its_restrictions() {
        let open = json!({});
        let strip = json!({"strip_prefix": true});
        let password = json!({"basic_auth": {"secret": "staff"}});
        let stripped_password = json!({"basic_auth": {"secret": "staff"}, "strip_prefix": true});
        let allow = json!({"allow": ["10.0.0.0/8"]});
        let plain = PublishedPort { target: 8000, ..PublishedPort::default() };
        let admin = route("a", "/admin", &password);

        for (protected, other, expected) in [
            (&admin, route("a", "/pub", &strip), Some("/admin")),
            (&admin, route("b", "", &open), Some("/admin")),
            (&admin, route("b", "/admin/", &open), Some("/admin")),
            (&admin, route("b", "", &allow), Some("/admin")),
            (&admin, route("a", "/admin/hooks", &strip), Some("/admin")),
            (&admin, plain.clone(), Some("/admin")),
            (&route("a", "", &allow), route("b", "", &open), Some("/")),
            (&route("a", "/admin", &stripped_password), route("a", "", &open), Some("/")),
            // The exceptions that the Compose file makes.
            (&admin, admin.clone(), None),
            (&admin, route("a", "/admin/hooks", &open), None),
            (&admin, route("b", "/admin", &allow), None),
            // Other servers of the same task.
            (&admin, PublishedPort { target: 9000, ..plain.clone() }, None),
            (&admin, PublishedPort { protocol: PortProtocol::Udp, ..plain.clone() }, None),
        ] {
            let app = app(protected.clone());
            let found = ProtectedPaths::of([&app]).behind(&"web".into(), &other);
            assert_eq!(found.first().map(|found| found.path.as_str()), expected, "{other:?}");
            assert_eq!(ProtectedPaths::of([&app]).behind(&"api".into(), &other), []);
        }
    }

    #[test]
    fn paths_of_both_revisions_are_protected_and_the_newer_password_counts() {
        let protecting =
            |path, secret| app(route("a", path, &json!({"basic_auth": {"secret": secret}})));
        let new = protecting("/admin", "new");
        for (old_path, expected) in [("/admin", &["new"][..]), ("/staff", &["new", "old"])] {
            let old = protecting(old_path, "old");
            let found =
                ProtectedPaths::of([&new, &old]).behind(&"web".into(), &route("b", "", &json!({})));
            let logins = found.iter().filter_map(|path| path.options.basic_auth.as_ref());
            assert_eq!(logins.map(|auth| auth.secret.as_str()).collect::<Vec<_>>(), expected);
        }
    }
}
