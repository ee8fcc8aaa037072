//! The sessions in which other members read a repository or upload to it.

use std::{fs, io};

use raptor_api::AgentError;
use raptor_api::snapshots::{OpenRepository, RepositorySession, SessionOutcome};
use raptor_model::snapshot::RepositoryId;
use raptor_snapshots::LocalRepository;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_directory, sync_directory, write_atomic};
use raptor_sys::sync::lock;
use serde_json::Value;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::host::copier::CreateRepositoryJob;
use crate::peers::caller::Caller;
use crate::volumes::copier::CopyJob as _;
use crate::volumes::rejection::check_accepts_data;
use crate::volumes::repositories::catalog::{Catalog, Notice};
use crate::volumes::repositories::isolation::author_role;
use crate::volumes::repositories::{
    OpenSession, Repositories, SESSION_TIMEOUT, SESSIONS_MAX, random_text, rekey,
};
use crate::volumes::{VolumeContext, run_blocking_io, unavailable, worker_access};

impl Repositories {
    /// Opens a session with a repository, after waiting for any upkeep. With `may_create`, a
    /// missing or broken repository is created anew.
    pub(crate) async fn open_session(
        &self,
        agent: &VolumeContext,
        OpenRepository { repository, may_create }: OpenRepository,
    ) -> Result<RepositorySession, AgentError> {
        worker_access::check_may_open_repository(agent, &repository, may_create)?;
        let _no_upkeep = self.upkeep_locks.lock(&repository.to_string()).await;
        if may_create {
            let notice = self.set_aside_if_broken(&repository).await?;
            if !self.path(&repository, "").exists() {
                self.create(agent, &repository, rekey::new_password(agent)?, notice).await?;
                lock(&self.shares).invalidate(&repository);
            }
        }

        let catalog = self.catalog(&repository).await?;
        let password = self.password(&repository).await?;
        let whole = catalog.snapshots.into_iter().filter(|snapshot| !snapshot.is_damaged);
        let latest = whole.max_by_key(|snapshot| snapshot.kind.is_of_live_data());
        let space = if may_create {
            self.upload_allowance(&repository, author_role(agent, &repository)).await?
        } else {
            None
        };

        if !self.has_free_session(&repository, agent.caller) {
            return Err(AgentError::Unavailable("too many sessions use the repository".to_owned()));
        }
        let id = random_text()?;
        let caller = agent.caller;
        let is_read_only = matches!(caller, Caller::Worker(_)) && !may_create;
        let now = Instant::now();
        let session = OpenSession {
            repository,
            caller,
            is_read_only,
            opened_at: now,
            used_at: now,
            received_bytes: 0,
        };
        lock(&self.sessions).insert(id.clone(), session);
        Ok(RepositorySession { id, password, latest, space, new_ids: catalog.new_ids })
    }

    /// Renames a repository that has lost its catalog or its password, so that a new repository can
    /// take its place. Returns a notice for the operator in that case.
    async fn set_aside_if_broken(
        &self,
        repository: &RepositoryId,
    ) -> Result<Option<String>, AgentError> {
        let name = format!("broken.{}.{repository}", wall_clock().as_millis());
        let place = self.path(repository, "");
        let aside = self.directory.join(name);
        run_blocking_io(move || {
            let read = |name: &str| match fs::read(place.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
                read => read,
            };
            let has_catalog = serde_json::from_slice::<Value>(&read("catalog.json")?).is_ok();
            if !place.exists() || (has_catalog && !read("password")?.is_empty()) {
                return Ok(None);
            }

            fs::rename(place, &aside)?;
            Ok(Some(format!(
                "the earlier snapshots have lost their catalog or key; see {}",
                aside.display()
            )))
        })
        .await
    }

    /// Creates an empty repository. It is built under a temporary name, so a crash leaves no
    /// partial repository.
    async fn create(
        &self,
        agent: &VolumeContext,
        repository: &RepositoryId,
        password: String,
        notice: Option<String>,
    ) -> Result<(), AgentError> {
        let new = self.directory.join(format!(".new-{repository}"));
        let place = self.path(repository, "");
        let directory = new.clone();
        let now = wall_clock();
        let notice = notice.map(|text| Notice::new(now, text));
        let catalog = Catalog { pruned_at: now, checked_at: now, notice, ..Catalog::default() };
        let job =
            CreateRepositoryJob { password: password.clone(), directory: new.join("repository") };

        run_blocking_io(move || {
            // An agent that died may have left a partial directory.
            let _ = fs::remove_dir_all(&directory);
            let catalog = serde_json::to_vec(&catalog)?;
            create_directory(&directory)
                .and_then(|()| write_atomic(&directory.join("password"), password.as_bytes()))
                .and_then(|()| write_atomic(&directory.join("catalog.json"), &catalog))
                .map_err(io::Error::other)
        })
        .await?;
        job.run(&*agent.host, &mut ()).await.map_err(|error| unavailable(&error))?;

        run_blocking_io(move || {
            fs::rename(&new, place)?;
            new.ancestors().skip(1).take(2).try_for_each(sync_directory).map_err(io::Error::other)
        })
        .await
    }

    /// Removes all expired sessions, and returns the caller of each session that is open with
    /// `repository`.
    pub(super) fn users_of(&self, repository: &RepositoryId) -> Vec<Caller> {
        let mut sessions = lock(&self.sessions);
        sessions.retain(|_, session| session.used_at.elapsed() < SESSION_TIMEOUT);
        let open = sessions.values().filter(|session| session.repository == *repository);
        open.map(|session| session.caller).collect()
    }

    /// Returns whether `caller` may open another session. The sessions of each caller count
    /// separately, so that a worker cannot lock out a restore or a backup.
    pub(super) fn has_free_session(&self, repository: &RepositoryId, caller: Caller) -> bool {
        self.users_of(repository).into_iter().filter(|user| *user == caller).count() < SESSIONS_MAX
    }

    /// Marks a session as used now, and returns it. Fails if it is not open, or belongs to another
    /// caller.
    fn renew(&self, agent: &VolumeContext, session: &str) -> Result<OpenSession, AgentError> {
        let mut sessions = lock(&self.sessions);
        let open = sessions.get_mut(session).filter(|open| open.caller == agent.caller);
        let open = open.ok_or_else(|| AgentError::Conflict("its session has ended".to_owned()))?;
        open.used_at = Instant::now();
        Ok(open.clone())
    }

    /// Returns the repository of a session, for reading.
    pub(crate) fn repository_of_session(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<LocalRepository, AgentError> {
        let open = self.renew(agent, session)?;
        Ok(LocalRepository(self.path(&open.repository, "repository")))
    }

    /// Returns the repository of a session, if the session may add a file of this many bytes.
    pub(crate) async fn admit_file(
        &self,
        agent: &VolumeContext,
        session: &str,
        bytes: u64,
    ) -> Result<LocalRepository, AgentError> {
        let open = self.renew(agent, session)?;
        if open.is_read_only {
            return Err(AgentError::Forbidden(
                "the repository was opened only for reading".to_owned(),
            ));
        }

        self.count_received(session, bytes);
        self.claim_space(&open.repository, author_role(agent, &open.repository), bytes).await?;
        self.repository_of_session(agent, session)
    }

    /// Lets a worker transfer one file per repository at a time, because each file is held in
    /// memory. The turn lasts until the guard is dropped. Other callers do not wait, and get no
    /// guard.
    pub(crate) async fn acquire_transfer_lock(
        &self,
        agent: &VolumeContext,
        session: &str,
    ) -> Result<Option<OwnedMutexGuard<()>>, AgentError> {
        let open = self.renew(agent, session)?;
        if !matches!(open.caller, Caller::Worker(_)) {
            return Ok(None);
        }
        Ok(Some(self.transfer_locks.lock(&open.repository.to_string()).await))
    }

    fn count_received(&self, session: &str, bytes: u64) {
        if let Some(open) = lock(&self.sessions).get_mut(session) {
            open.received_bytes += bytes;
        }
    }

    /// Closes a session, and records its `outcome` in the catalog. Returns an estimate of the bytes
    /// that the repository receives per day, or `None` if there is no estimate yet.
    pub(crate) async fn close_session(
        &self,
        agent: &VolumeContext,
        session: &str,
        mut outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        let OpenSession { repository, opened_at, received_bytes, .. } =
            self.renew(agent, session)?;
        let adds_snapshot =
            matches!(outcome, SessionOutcome::Added { .. } | SessionOutcome::Copied { .. });
        let close = |catalog: &mut Catalog| {
            let age = opened_at.elapsed();
            worker_access::sanitize_session_outcome(
                agent,
                &repository,
                &catalog.snapshots,
                age,
                &mut outcome,
            )?;
            if adds_snapshot {
                check_accepts_data(agent)?;
            }
            // An upload that adds no snapshot has used the link all the same.
            if received_bytes > 0 && !adds_snapshot {
                catalog.traffic.push((wall_clock(), received_bytes));
            }
            catalog.close(outcome, wall_clock())
        };
        let closed = self.change(&repository, close).await;
        lock(&self.sessions).remove(session);
        let noted = self.try_publish(agent).await;
        self.changed.notify_one();

        // Without its note, the snapshot would not keep this machine from being destroyed.
        if adds_snapshot {
            noted?;
        }
        closed
    }
}
