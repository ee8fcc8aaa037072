//! Chooses the member for a one-off task.

use std::collections::BTreeMap;

use raptor_model::{AppName, DataKey, NodeId, ServiceName};

use crate::services::plan::placement::{MemberViews, PlacementError, Placer};
use crate::services::plan::view::{AppView, HostResource};

/// The reason why a one-off task of a service cannot run.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OneOffError {
    /// The app's target revision has no such service.
    #[error("the deployed revision has no such service")]
    UnknownService,
    /// The service is exclusive and already has a task.
    #[error("it must not run twice; stop it first with `raptor service stop {app}/{service}`")]
    Exclusive {
        /// The name of the app.
        app: AppName,
        /// The name of the exclusive service.
        service: ServiceName,
    },
    /// No member can run the task.
    #[error(transparent)]
    Placement(#[from] PlacementError),
}

/// Chooses the member for a one-off task of `service`.
///
/// That is the member with the service's data, or else a member that runs the service, or else the
/// member that a new replica would get. The returned map has the data that gets its first owner,
/// which must be recorded before the task starts.
///
/// # Errors
///
/// Fails if the service does not exist, is exclusive and already running, or has no member that can
/// run it now.
pub fn place_one_off(
    view: &AppView,
    members: &MemberViews,
    service: &ServiceName,
) -> Result<(NodeId, BTreeMap<DataKey, NodeId>), OneOffError> {
    let mut target = view.service(service).ok_or(OneOffError::UnknownService)?.clone();
    let mut running_members = members.clone();
    running_members.retain(|node, _| {
        view.tasks
            .iter()
            .any(|task| task.service == *service && task.node == *node && task.is_alive())
    });
    let is_exclusive =
        target.holds.iter().any(|resource| matches!(resource, HostResource::Exclusive(_)));
    if is_exclusive && !running_members.is_empty() {
        return Err(OneOffError::Exclusive { app: view.name.clone(), service: service.to_owned() });
    }

    // A one-off task is not a replica, so it needs no ports or reserved memory of its own.
    target.holds.clear();
    target.reserved_memory_bytes = 0;
    target.placement.max_per_member = 0;

    let place = |members: &MemberViews| {
        let mut placer = Placer::new(view, members);
        let node = placer.place(service, 0, &target, &[])?;
        Ok((node, placer.volumes))
    };
    place(&running_members).or_else(|_| place(members))
}
