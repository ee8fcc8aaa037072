//! Renews and revokes the leases of owners, as their standby or witness.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use raptor_api::AgentError;
use raptor_api::snapshots::{RequestLease, RevokeLease};
use raptor_machines::config::Home;
use raptor_model::Timestamp;
use raptor_model::lease::{LeaseAction, LeaseState};
use raptor_model::snapshot::RepositoryId;
use raptor_model::time::millis;
use raptor_planner::services::failover::lease::GrantorRecord;
use raptor_planner::services::failover::{has_fresh_copies, tenure};
use raptor_planner::services::replication::volume_group;
use raptor_sys::clock::wall_clock;
use raptor_sys::task::spawn_blocking;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;

use crate::peers::caller::Caller;
use crate::volumes::failover::shutdown::is_shutting_down;
use crate::volumes::{VolumeContext, write_json};

/// How often the time of the last renewal is saved as the modification time of the lease's file.
/// Each save is a write to the disk.
const TOUCH_INTERVAL: Duration = Duration::from_secs(30);

/// The leases that this member grants to owners. Each lease is saved in a file named `APP.OWNER`.
pub(crate) struct GrantedLeases {
    directory: PathBuf,
    /// The lease of each app and owner, or `None` until the files have been read.
    leases: Mutex<Option<BTreeMap<RepositoryId, GrantedLease>>>,
    pub(super) changed: Notify,
}

#[derive(Clone, Copy)]
pub(super) struct GrantedLease {
    /// The record that is on disk, or `None` if no record has been written successfully yet.
    pub(super) record: Option<GrantorRecord>,
    /// When the lease was last granted, or when this agent read it from disk.
    pub(super) granted_at: Instant,
    /// When the lease was last granted, by the wall clock. Unlike `granted_at`, this survives a
    /// restart, because it is saved as the file's modification time. It is only used to judge how
    /// fresh the standby's snapshots are.
    pub(super) heard_at: Timestamp,
}

impl GrantedLease {
    fn new(record: Option<GrantorRecord>, heard_at: Timestamp) -> Self {
        Self { record, granted_at: Instant::now(), heard_at }
    }
}

impl GrantedLeases {
    pub(crate) fn new(home: &Home) -> Self {
        let directory = home.services_directory().join("granted-leases");
        Self { directory, leases: Mutex::default(), changed: Notify::new() }
    }

    fn read(&self) -> BTreeMap<RepositoryId, GrantedLease> {
        let read = |file: fs::DirEntry| {
            let record = serde_json::from_slice(&fs::read(file.path()).ok()?).ok();
            let heard_at = file.metadata().and_then(|metadata| metadata.modified()).ok()?.into();
            Some((file.file_name().to_str()?.parse().ok()?, GrantedLease::new(record, heard_at)))
        };
        fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(read).collect()
    }

    pub(super) async fn all(&self) -> BTreeMap<RepositoryId, GrantedLease> {
        self.leases.lock().await.get_or_insert_with(|| self.read()).clone()
    }

    async fn write(&self, id: &RepositoryId, record: GrantorRecord) -> Result<(), AgentError> {
        write_json(self.directory.join(id.to_string()), record).await
    }

    /// Replaces the record of the lease `id` with the result of `change`, and saves it. `change`
    /// gets the record and the time since the last renewal. Returns `false` if there is no record,
    /// or if `change` returns `None`.
    pub(super) async fn change(
        &self,
        id: &RepositoryId,
        change: impl FnOnce(GrantorRecord, Duration) -> Option<GrantorRecord>,
    ) -> Result<bool, AgentError> {
        let mut leases = self.leases.lock().await;
        let Some(lease) = leases.get_or_insert_with(|| self.read()).get_mut(id) else {
            return Ok(false);
        };
        let Some(record) = lease.record.and_then(|old| change(old, lease.granted_at.elapsed()))
        else {
            return Ok(false);
        };

        if lease.record != Some(record) {
            self.write(id, record).await?;
            lease.record = Some(record);
        }
        Ok(true)
    }

    /// Handles an owner's request to renew or release its lease, and returns the resulting state of
    /// the lease.
    pub(crate) async fn handle_request(
        &self,
        agent: &VolumeContext,
        RequestLease { repository: id, lease, action }: RequestLease,
    ) -> Result<LeaseState, AgentError> {
        if let Caller::Worker(node) = agent.caller {
            let has_app = agent
                .cluster
                .document()
                .grants
                .get(&node)
                .is_some_and(|grant| grant.apps.contains(&id.app));
            if id.owner != node || !has_app {
                return Err(AgentError::Forbidden(
                    "a worker may only request its own leases".to_owned(),
                ));
            }
        }

        // No failover is possible without this member, and after a shutdown of the whole cluster none
        // must happen only because the owner boots last.
        let action = if is_shutting_down(agent) { LeaseAction::Release } else { action };
        let apps = agent.cluster.apps();
        let app =
            apps.get(&id.app).ok_or_else(|| AgentError::NotFound(format!("no app {}", id.app)))?;
        let mut leases = self.leases.lock().await;
        let entry = leases.get_or_insert_with(|| self.read()).entry(id.clone());
        let known = entry.or_insert_with(|| GrantedLease::new(None, wall_clock()));
        let Some(mut record) = GrantorRecord::after_request(known.record, lease, action) else {
            return Ok(LeaseState::Revoked);
        };
        if lease.terms.tenure < tenure(app, id.owner) {
            return Ok(LeaseState::Revoked);
        }

        if known.record != Some(record) {
            let written = self.write(&id, record).await;
            let error = written.as_ref().err();
            set_failover_error(
                agent,
                &id,
                error.map(|error| format!("a grantor cannot store its lease: {error}")),
            );
            match written {
                Ok(()) => known.record = Some(record),
                // A full disk must not stop the app. A lease that is not stored leads to no
                // failover.
                Err(_) => record.state = LeaseState::Granted,
            }
            self.changed.notify_one();
        }

        if record.state == LeaseState::Granted {
            let period = |at: Timestamp| at.as_millis() / millis(TOUCH_INTERVAL);
            if period(known.heard_at) != period(wall_clock()) {
                let path = self.directory.join(id.to_string());
                let now = SystemTime::UNIX_EPOCH + Duration::from_millis(wall_clock().as_millis());
                // If this fails, a copy may seem fresher than it is after a restart.
                let _detached = spawn_blocking(move || fs::File::open(path)?.set_modified(now));
            }
            known.granted_at = Instant::now();
            known.heard_at = wall_clock();
        }
        Ok(record.state)
    }

    /// Revokes an owner's lease at the witness's request, by which this standby agrees to a
    /// failover.
    ///
    /// # Errors
    ///
    /// Fails if this member has not granted that lease, has renewed it recently, or lacks a fresh
    /// copy of a volume.
    pub(crate) async fn revoke(
        &self,
        agent: &VolumeContext,
        RevokeLease { repository: id, lease, silence }: RevokeLease,
    ) -> Result<(), AgentError> {
        self.require_fresh_copies(agent, &id, wall_clock().before(silence)).await?;
        if self.change(&id, |record, silence| record.revoked(lease, silence)).await? {
            return Ok(());
        }

        let reason = "its standby has renewed the lease recently, or has a different lease";
        Err(AgentError::Conflict(reason.to_owned()))
    }

    /// Checks that this standby had a recent copy of each volume when a grantor last heard of the
    /// owner. The witness last did at `witness_heard_at`.
    pub(super) async fn require_fresh_copies(
        &self,
        agent: &VolumeContext,
        id: &RepositoryId,
        witness_heard_at: Timestamp,
    ) -> Result<(), AgentError> {
        let reject = |reason: &str| Err(AgentError::Conflict(reason.to_owned()));
        let apps = agent.cluster.apps();
        let repositories = agent.copies.repositories.list(agent).await?;
        let found = apps
            .get(&id.app)
            .and_then(|record| Some((record, volume_group(&id.app, record, id.owner)?)));
        let (Some((record, group)), Some(known)) = (found, self.all().await.remove(id)) else {
            return reject("its owner had no lease from its standby yet");
        };

        let silent_since = witness_heard_at.max(known.heard_at);
        if !has_fresh_copies(record, &group, &repositories, silent_since) {
            return reject(
                "its standby had no recent copy of each volume when its owner became unreachable",
            );
        }
        Ok(())
    }

    /// Releases the lease without a request from its owner, so that this member agrees to no
    /// failover.
    ///
    /// # Errors
    ///
    /// Fails if this member has already agreed to a failover, or cannot store the release.
    pub(crate) async fn release(
        &self,
        agent: &VolumeContext,
        id: &RepositoryId,
    ) -> Result<(), AgentError> {
        let current = agent.cluster.apps().get(&id.app).map(|record| tenure(record, id.owner));
        let mut has_agreed = false;
        self.change(id, |record, _| {
            has_agreed =
                record.state == LeaseState::Revoked && current == Some(record.lease.terms.tenure);
            GrantorRecord::after_request(Some(record), record.lease, LeaseAction::Release)
        })
        .await?;

        if has_agreed {
            return Err(AgentError::Conflict("a failover has begun".to_owned()));
        }
        Ok(())
    }

    pub(super) async fn forget(&self, id: &RepositoryId) {
        let mut leases = self.leases.lock().await;
        // If the file cannot be removed, the next agent reads it and tries again.
        let _ = fs::remove_file(self.directory.join(id.to_string()));
        leases.get_or_insert_with(|| self.read()).remove(id);
    }
}

/// Reports why the data of `id` cannot fail over. `None` clears the error.
pub(super) fn set_failover_error(agent: &VolumeContext, id: &RepositoryId, error: Option<String>) {
    agent.tasks.copies.send_if_modified(|report| match error {
        Some(error) => report.failover_errors.insert(id.clone(), error.clone()) != Some(error),
        None => report.failover_errors.remove(id).is_some(),
    });
}
