//! The limits on the number of replicas, which the Compose reader, the command line, the agent and
//! the planner all enforce. `docs/reference/limits.md` lists them for users.

use crate::app_names::ServiceName;
use crate::service::{Replicas, ServiceSpec};

/// The maximum number of replicas of one service.
pub const REPLICAS_MAX: u32 = 1_000;

/// The maximum number of replicas that all services of one revision may ask for together.
pub const APP_REPLICAS_MAX: u32 = 10_000;

/// The way in which an app asks for too many replicas.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaLimitError {
    /// One service exceeds [`REPLICAS_MAX`].
    #[error("{service} has {count} replicas, but a service can have at most {REPLICAS_MAX}")]
    Service {
        /// The name of the service.
        service: ServiceName,
        /// The number of replicas that it asks for.
        count: u32,
    },
    /// The services together exceed [`APP_REPLICAS_MAX`].
    #[error("with {service}, the app has more than {APP_REPLICAS_MAX} replicas in total")]
    App {
        /// The name of the service at which the sum passes the limit.
        service: ServiceName,
    },
}

impl ReplicaLimitError {
    /// Returns the name of the service that exceeds the limit.
    pub fn service(&self) -> &ServiceName {
        match self {
            Self::Service { service, .. } | Self::App { service } => service,
        }
    }
}

/// Checks the number of replicas that `service` is to have.
///
/// # Errors
///
/// Fails if `count` exceeds [`REPLICAS_MAX`].
pub fn check_replica_count(service: &ServiceName, count: u32) -> Result<(), ReplicaLimitError> {
    if count > REPLICAS_MAX {
        return Err(ReplicaLimitError::Service { service: service.to_owned(), count });
    }
    Ok(())
}

/// Checks the replicas of an app's `services`, each of which comes with its name.
///
/// # Errors
///
/// Fails if one service, or all of them together, have too many replicas.
pub fn check_replicas<'a>(
    services: impl IntoIterator<Item = (&'a ServiceName, &'a ServiceSpec)>,
) -> Result<(), ReplicaLimitError> {
    let mut total = 0;
    for (name, service) in services {
        let count = match service.replicas {
            Replicas::Count(count) => count,
            Replicas::Unset | Replicas::Global => 1,
        };
        check_replica_count(name, count)?;

        total += count;
        if total > APP_REPLICAS_MAX {
            return Err(ReplicaLimitError::App { service: name.clone() });
        }
    }
    Ok(())
}
