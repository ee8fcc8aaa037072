//! Tells the gateway of a member that the cluster cannot reach about a recovery or an eviction.
//!
//! The operator's command delivers the notice to the member's host, over SSH. The gateway learns of
//! it at once, even if the agent is dead. The notice also stays on disk, because an agent that is
//! cut off would otherwise restore the old routes and tasks. A notice does no harm once the
//! document has caught up, because newer knowledge always wins. [`crate::fencing`] stops the
//! tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use raptor_gateway::client::{GatewayClient, GatewayClientError};
use raptor_model::gateway::{Ownership, RoutingTablePart, VolumeOwner};
use raptor_model::{AppName, AppRecord, ClusterId, NodeId, ServiceName, TaskId, Timestamp};
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::gateway_ownership::volume_owners;
use raptor_planner::services::replication::formerly_owned_volumes;
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

use crate::config::Home;

const FILE_SIZE_MAX: u64 = 1024 * 1024;

/// The name under which a notice is submitted to the gateway, in the place of a member's id.
const PART_OWNER: &str = "operator";

/// What a member has missed, and must know in order to stop serving outdated data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceNotice {
    cluster: ClusterId,
    /// The member that the notice is for.
    pub member: NodeId,
    /// When the member was admitted, if that admission has ended. The eviction has no effect once
    /// the member has been admitted again.
    #[serde(default)]
    ended_admission: Option<Timestamp>,
    /// The current owners of volumes, as in [`Ownership::volumes`].
    #[serde(default)]
    volumes: BTreeMap<String, VolumeOwner>,
    /// The services, as `APP/SERVICE`, that mount a volume which the member has lost.
    #[serde(default)]
    services: BTreeSet<String>,
}

/// The reason why a notice may have had no effect.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The notice cannot be stored.
    #[error(transparent)]
    File(#[from] FileError),
    /// The gateway runs, but has not accepted the notice.
    #[error(transparent)]
    Gateway(#[from] GatewayClientError),
}

impl FenceNotice {
    /// Creates the notice that volumes of `app` have moved away from `member`. `record` is the app
    /// after the recovery.
    pub fn of_recovery(
        cluster: ClusterId,
        member: NodeId,
        app: &AppName,
        record: &AppRecord,
    ) -> Self {
        let lost = formerly_owned_volumes(app, record, member);
        let services = lost.iter().flat_map(|volume| &volume.services);
        Self {
            cluster,
            member,
            ended_admission: None,
            volumes: volume_owners(app, record),
            services: services.map(|service| service_key(app, service)).collect(),
        }
    }

    /// Creates the notice that `member`, which was admitted at `added_at`, has been evicted.
    pub fn of_eviction(cluster: ClusterId, member: NodeId, added_at: Timestamp) -> Self {
        Self {
            cluster,
            member,
            ended_admission: Some(added_at),
            volumes: BTreeMap::new(),
            services: BTreeSet::new(),
        }
    }

    /// Returns whether `task` must stop, according to a notice that has just been issued.
    pub fn covers(&self, task: &TaskId) -> bool {
        self.ended_admission.is_some() || self.covers_service_of(task)
    }

    fn covers_service_of(&self, task: &TaskId) -> bool {
        self.services.contains(&service_key(task.app(), task.service()))
    }

    /// Returns whether the member's admission at `added_at` has ended.
    pub fn ends_admission(&self, added_at: Option<Timestamp>) -> bool {
        added_at.is_some() && added_at <= self.ended_admission
    }

    /// Returns whether `task` would use data that the member has lost, although its own `record` of
    /// the app does not say so yet.
    pub fn reveals_lost_data(&self, task: &TaskId, record: &AppRecord) -> bool {
        let is_lost = |(volume, known): (&String, &VolumeOwner)| {
            let noticed = self.volumes.get(volume);
            known.member == self.member
                && noticed.is_some_and(|owner| owner > known && owner.member != self.member)
        };
        self.covers_service_of(task) && volume_owners(task.app(), record).iter().any(is_lost)
    }

    /// Stores the notice in the member's `home`, and passes it to the gateway if that runs.
    ///
    /// # Errors
    ///
    /// Fails if either step fails. The other step is still attempted.
    pub async fn deliver(mut self, home: &Home) -> Result<(), FenceError> {
        // A member that has never run or published anything has no routes.
        if !home.services_directory().exists() {
            return Ok(());
        }
        if let Some(earlier) = Self::load(home, self.cluster, self.member) {
            self.ended_admission = self.ended_admission.max(earlier.ended_admission);
            merge_owners(&mut self.volumes, earlier.volumes);
            self.services.extend(earlier.services);
        }
        let stored = write_atomic(&path(home), serde_json::json!(self).to_string().as_bytes());

        if home.gateway_directory().exists() {
            let mut part = RoutingTablePart {
                cluster: self.cluster.to_string(),
                ..RoutingTablePart::default()
            };
            let added_at = self.ended_admission;
            self.add_to(&mut part.ownership, added_at);
            match GatewayClient::new(&home.gateway_directory()).put_part(PART_OWNER, &part).await {
                Ok(_) => {}
                Err(GatewayClientError::Unreachable { source, .. }) if is_not_running(&source) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(stored?)
    }

    /// Returns the notice that is stored in `home`, if it is for this member of this cluster.
    pub fn load(home: &Home, cluster: ClusterId, member: NodeId) -> Option<Self> {
        let bytes = read_bounded(&path(home), FILE_SIZE_MAX).ok()?;
        let notice: Self = serde_json::from_slice(&bytes).ok()?;
        if notice.cluster == cluster && notice.member == member { Some(notice) } else { None }
    }

    /// Adds the notice to what the member itself knows. `added_at` is the time of its admission,
    /// according to its own document.
    pub fn add_to(self, ownership: &mut Ownership, added_at: Option<Timestamp>) {
        if self.ends_admission(added_at) {
            ownership.evicted.insert(self.member);
        }
        merge_owners(&mut ownership.volumes, self.volumes);
    }
}

fn service_key(app: &AppName, service: &ServiceName) -> String {
    format!("{app}/{}", owning_service(service))
}

fn path(home: &Home) -> PathBuf {
    home.services_directory().join("fence.json")
}

fn is_not_running(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused)
}

/// Keeps the newer knowledge about each volume.
fn merge_owners(known: &mut BTreeMap<String, VolumeOwner>, more: BTreeMap<String, VolumeOwner>) {
    for (volume, owner) in more {
        if known.get(&volume).is_none_or(|other| *other < owner) {
            known.insert(volume, owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn fence_notice_yields_to_a_later_admission_and_to_a_later_owner() {
        let me = key(1).node_id();
        let cluster = ClusterId::derive(1, &"test".parse().unwrap());
        let volumes = |epoch| {
            let owner =
                VolumeOwner { app_created_at: None, epoch, generation: String::new(), member: me };
            BTreeMap::from([("shop/db".to_owned(), owner)])
        };
        let notice = FenceNotice {
            volumes: volumes(2),
            ..FenceNotice::of_eviction(cluster, me, Timestamp::from_millis(5))
        };

        let mut outdated = Ownership { volumes: volumes(1), ..Ownership::default() };
        notice.clone().add_to(&mut outdated, Some(Timestamp::from_millis(5)));
        assert_eq!(outdated.volumes, volumes(2));
        assert!(outdated.evicted.contains(&me));

        let current = Ownership { volumes: volumes(3), ..Ownership::default() };
        let mut merged = current.clone();
        notice.add_to(&mut merged, Some(Timestamp::from_millis(6)));
        assert_eq!(merged, current);
    }
}
