//! Checks that a revision publishes no port or route that is already in use.

use raptor_model::service::PublishedPort;
use raptor_model::{AppRecords, AppSpec, ServiceName};

use crate::services::deploy::running_spec;
use crate::services::exposure::{DuplicatePort, find_duplicate_port, find_port_conflict};

/// Why a revision cannot have one of its ports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortConflict {
    /// Two services of the app publish the same port.
    #[error("{} and {} both publish port {port}", services[0], services[1])]
    Duplicate {
        /// The port, as in `8080/tcp`.
        port: String,
        /// The names of the two services.
        services: [ServiceName; 2],
    },
    /// Another app publishes the port.
    #[error("{service}: port {port} is already used by {other}")]
    TakenPort {
        /// The service that asks for the port.
        service: ServiceName,
        /// The port, as in `8080/tcp`.
        port: String,
        /// The service that has the port, as `APP/SERVICE`.
        other: String,
    },
    /// Another app has the HTTP route.
    #[error("{service}: {address} is already routed to {other}")]
    TakenRoute {
        /// The service that asks for the route.
        service: ServiceName,
        /// The host name and path, such as `shop.example.org/api`.
        address: String,
        /// The service that has the route, as `APP/SERVICE`.
        other: String,
    },
}

impl PortConflict {
    /// Returns the other app that has the port or the route.
    pub fn other_app(&self) -> Option<&str> {
        match self {
            Self::Duplicate { .. } => None,
            Self::TakenPort { other, .. } | Self::TakenRoute { other, .. } => {
                other.split_once('/').map(|(app, _)| app)
            }
        }
    }

    /// Returns what the user can do about the conflict.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Duplicate { .. } => {
                "change the published port of one service, or give each a host name in `x-ports`"
            }
            Self::TakenPort { .. } | Self::TakenRoute { .. } => {
                "publish another port, or remove this port from the other app first"
            }
        }
    }
}

/// Checks the ports of `spec` against each other, and against those of the other `apps`.
///
/// # Errors
///
/// Returns the first conflict. A port that the app's running revision already has is no conflict.
pub fn check_ports(apps: &AppRecords, spec: &AppSpec) -> Result<(), PortConflict> {
    if let Some(DuplicatePort { port, services }) = find_duplicate_port(spec) {
        return Err(PortConflict::Duplicate { port, services: services.map(ToOwned::to_owned) });
    }

    let old = apps.get(&spec.name).and_then(|record| running_spec(record));
    let running: Vec<&AppSpec> = apps.values().filter_map(|app| running_spec(app)).collect();
    if let Some((service, port, other)) = find_port_conflict(old, spec, &running) {
        return Err(PortConflict::TakenPort { service: service.to_owned(), port, other });
    }
    find_taken_route(old, spec, &running).map_or(Ok(()), Err)
}

/// Finds a route that `spec` adds to those of the `old` revision, and that another of the `apps`
/// has. The gateway would ignore such a route, but only after the tasks have started.
fn find_taken_route(
    old: Option<&AppSpec>,
    spec: &AppSpec,
    apps: &[&AppSpec],
) -> Option<PortConflict> {
    let find_in = |app: &AppSpec, port: &PublishedPort| {
        let mut services = app.services.iter();
        let found =
            services.find(|(_, service)| service.ports.iter().any(|own| is_same_route(own, port)));
        found.map(|(name, _)| format!("{}/{name}", app.name))
    };

    for (name, service) in &spec.services {
        for port in &service.ports {
            let Some(route) = &port.http else { continue };
            // Two concurrent deploys may both have got the route. Each app can still be updated.
            if old.is_some_and(|old| find_in(old, port).is_some()) {
                continue;
            }

            let mut others = apps.iter().filter(|app| app.name != spec.name);
            if let Some(other) = others.find_map(|app| find_in(app, port)) {
                let host = if route.host.is_empty() { "*" } else { &route.host };
                let address = format!("{host}{}", route.path);
                return Some(PortConflict::TakenRoute { service: name.clone(), address, other });
            }
        }
    }
    None
}

/// Returns whether two routes certainly compete for the same requests on some member.
fn is_same_route(one: &PublishedPort, other: &PublishedPort) -> bool {
    let (Some(route), Some(other_route)) = (&one.http, &other.http) else { return false };
    let members = &one.limits.members;
    let other_members = &other.limits.members;
    let shares_member = members.is_empty()
        || other_members.is_empty()
        || members.iter().any(|member| other_members.contains(member));

    shares_member
        && !one.limits.is_host_mode
        && !other.limits.is_host_mode
        && (one.published, one.host_ip) == (other.published, other.host_ip)
        && one.limits.scope == other.limits.scope
        && (&route.host, &route.path, route.https)
            == (&other_route.host, &other_route.path, other_route.https)
}
