//! Reads and writes the lease records in a backup bucket that acts as a witness.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::RequestLease;
use raptor_machines::config::artefact_directory::digest_of;
use raptor_model::lease::{BucketId, Grantor, Lease, LeaseState};
use raptor_model::snapshot::RepositoryId;
use raptor_model::{Moment, Timestamp};
use raptor_planner::services::failover::lease::GrantorRecord;
use raptor_planner::services::failover::lease::bucket::{
    BucketStep, BucketWatch, plan_bucket_request,
};
use raptor_store::backup::BackupLocation;
use raptor_store::backup::conditional::{ConditionalStore, honours_conditions};
use raptor_sys::clock::{random_id, wall_clock};
use raptor_sys::lease_file::uptime;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::backups::open_target;
use crate::volumes::{VolumeContext, unavailable};

/// The directory of the lease records at a backup target.
const DIRECTORY: &str = "leases";

/// How often the owner and the standby use the bucket while they reach each other, so that `status`
/// knows whether it works.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The content of a lease's object. It is not encrypted, because the owner and the standby must agree
/// on it even while only one of them knows of a new recovery key.
#[derive(Serialize, Deserialize)]
struct LeaseObject {
    #[serde(flatten)]
    record: GrantorRecord,
    /// When the owner last wrote the object. It is only used to judge how fresh the standby's
    /// snapshots are.
    renewed_at: Timestamp,
    /// Gives each write a version of its own.
    nonce: String,
}

/// An opened backup bucket.
pub(super) struct Bucket(BackupLocation);

impl Bucket {
    /// Opens the backup target with this `id`. That does not connect yet.
    pub(super) fn open(agent: &VolumeContext, id: BucketId) -> Result<Self, AgentError> {
        let document = agent.cluster.document();
        let mut targets = document.backups.config.targets.values();
        let target = targets.find(|target| BucketId::of_target(&target.url) == Some(id));
        let target = target.ok_or_else(|| {
            AgentError::NotFound("the bucket is no backup target any more".to_owned())
        })?;
        open_target(target, &agent.vault, &agent.copies.home)
            .map(Self)
            .map_err(|error| unavailable(&error))
    }

    fn store(&self) -> Result<&dyn ConditionalStore, AgentError> {
        self.0
            .backend
            .conditional()
            .ok_or_else(|| AgentError::Invalid("the backup target is no bucket".to_owned()))
    }

    /// Tests whether the store honours the conditions of writes.
    pub(super) async fn test(&self, agent: &VolumeContext) -> Result<bool, AgentError> {
        let name = format!("{DIRECTORY}/{}.test", agent.cluster.me());
        let nonce = random_id().map_err(|error| unavailable(&error))?;
        honours_conditions(self.store()?, &name, &nonce).await.map_err(|error| unavailable(&error))
    }

    /// Returns the object of the lease `id` and its version, or `None` if there is no such object.
    async fn read(&self, id: &RepositoryId) -> Result<Option<(LeaseObject, String)>, AgentError> {
        let name = object_name(id);
        let found = self.store()?.read(&name).await.map_err(|error| unavailable(&error))?;
        let Some(found) = found else { return Ok(None) };

        let object = serde_json::from_slice(&found.bytes).map_err(|error| {
            AgentError::Unavailable(format!("{}: {name} is damaged: {error}", self.0.title))
        })?;
        Ok(Some((object, found.version)))
    }

    /// Writes the object of the lease `id`, and fails unless it still had `version`.
    async fn write(
        &self,
        id: &RepositoryId,
        version: Option<&str>,
        record: GrantorRecord,
        renewed_at: Timestamp,
    ) -> Result<(), AgentError> {
        let nonce = random_id().map_err(|error| unavailable(&error))?;
        let object = LeaseObject { record, renewed_at, nonce };
        let bytes = serde_json::to_vec(&object).map_err(|error| unavailable(&error))?;

        let written = self.store()?.write_if(&object_name(id), version, bytes).await;
        if !written.map_err(|error| unavailable(&error))? {
            return Err(AgentError::Conflict(
                "its lease in the bucket has just changed".to_owned(),
            ));
        }
        Ok(())
    }

    /// Renews or releases this member's lease, which ends at `expiry`, and returns its new state.
    pub(super) async fn request(
        &self,
        RequestLease { repository: id, lease, action }: &RequestLease,
        expiry: Moment,
    ) -> Result<LeaseState, AgentError> {
        let (stored, version) = self.read(id).await?.unzip();
        let stored = stored.map(|object| object.record);
        match plan_bucket_request(stored, *lease, *action, expiry <= uptime()) {
            BucketStep::Write(record) => {
                self.write(id, version.as_deref(), record, wall_clock()).await?;
                Ok(record.state)
            }
            BucketStep::Accept(state) => Ok(state),
            BucketStep::GiveUp => Err(AgentError::NotFound("the lease is missing".to_owned())),
        }
    }
}

/// Returns the name of the object for one owner and app. It does not reveal the app's name.
fn object_name(id: &RepositoryId) -> String {
    format!("{DIRECTORY}/{}.{:.16}", id.owner, digest_of(id.to_string().as_bytes()))
}

/// Follows an owner's lease in the bucket, as that owner's standby.
#[derive(Default)]
pub(super) struct BucketWatcher {
    /// What the last successful read has found.
    pub(super) watch: Option<BucketWatch<String>>,
    /// When the owner last wrote to the bucket, by its own clock.
    pub(super) renewed_at: Timestamp,
    /// Why the last read has failed.
    pub(super) error: Option<String>,
    /// When the last read began.
    tried_at: Option<Moment>,
}

impl BucketWatcher {
    /// Reads the bucket if that is due. `silence` is the time since this member last granted `lease`.
    pub(super) async fn update(
        &mut self,
        agent: &VolumeContext,
        id: &RepositoryId,
        bucket: BucketId,
        lease: Lease,
        silence: Duration,
    ) {
        let terms = lease.terms;
        let is_about_to_expire = self.watch.as_ref().is_some_and(|watch| {
            watch.record.lease == lease && watch.unchanged_for() >= terms.duration()
        });
        let interval = if silence <= terms.renewal_interval() * 3 / 2 && self.watch.is_some() {
            IDLE_INTERVAL
        } else if is_about_to_expire && silence < 2 * terms.failover_delay() {
            Duration::ZERO
        } else {
            terms.renewal_interval()
        };
        if self.tried_at.is_some_and(|at| uptime().since(at) < interval) {
            return;
        }

        self.tried_at = Some(uptime());
        let read = async { Bucket::open(agent, bucket)?.read(id).await };
        match within_timeout(lease, read).await {
            Ok(Some((object, version))) => {
                let before = self.watch.as_ref();
                self.watch =
                    Some(BucketWatch::after_read(before, object.record, version, uptime()));
                self.renewed_at = object.renewed_at;
                self.error = None;
            }
            // The owner of a new lease is about to create the object.
            Ok(None) => *self = Self { tried_at: self.tried_at, ..Self::default() },
            Err(error) => self.error = Some(format!("its standby cannot read its lease: {error}")),
        }
    }

    /// Returns whether the bucket is the witness of `lease`, and may have renewed it recently.
    pub(super) fn is_renewed(&self, lease: Lease) -> bool {
        matches!(lease.terms.grantors.witness, Grantor::Bucket(_))
            && self.watch.as_ref().is_some_and(|watch| {
                watch.record.state == LeaseState::Granted && watch.revocation(lease).is_none()
            })
    }

    /// Makes the bucket agree to a failover under `lease`.
    ///
    /// # Errors
    ///
    /// Fails if the owner has renewed or released its lease there, or if the bucket fails.
    pub(super) async fn revoke(
        &self,
        agent: &VolumeContext,
        id: &RepositoryId,
        bucket: BucketId,
        lease: Lease,
    ) -> Result<(), AgentError> {
        // Only this member revokes, and a revocation in the bucket is final.
        let done = GrantorRecord { lease, state: LeaseState::Revoked };
        if self.watch.as_ref().is_some_and(|watch| watch.record == done) {
            return Ok(());
        }

        let found = self.watch.as_ref().and_then(|watch| Some((watch, watch.revocation(lease)?)));
        let (watch, revoked) = found.ok_or_else(|| {
            AgentError::Conflict("its owner has a different lease at the backup bucket".to_owned())
        })?;

        let bucket = Bucket::open(agent, bucket)?;
        within_timeout(lease, bucket.write(id, Some(&watch.version), revoked, self.renewed_at))
            .await
    }
}

/// Gives up on a request that hangs, so that the next request can use a new connection.
async fn within_timeout<T>(
    lease: Lease,
    request: impl Future<Output = Result<T, AgentError>>,
) -> Result<T, AgentError> {
    let response = timeout(lease.terms.failover_delay() / 5, request).await;
    response.map_err(|_| {
        AgentError::Unavailable("the backup bucket did not respond in time".to_owned())
    })?
}
