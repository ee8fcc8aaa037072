//! A session with a repository on any member. It runs copiers against the repository, and serves
//! their requests.

use std::convert::Infallible;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use raptor_api::snapshots::{
    CloseRepository, GetRepositoryFile, ListRepositoryFiles, OpenRepository, PutRepositoryFile,
    RepositorySession, SessionOutcome,
};
use raptor_api::transport::Body;
use raptor_api::{AgentError, ClientError};
use raptor_machines::config::usable::config_from_sections;
use raptor_model::snapshot::RepositoryId;
use raptor_model::{AppName, NodeId, Status};
use raptor_snapshots::{FileKind, SnapshotError, SourceVolume};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{sleep, sleep_until, timeout};

use crate::host::copier::{CopierHandler, CopierRequest, CopierResponse, ResumeWritersJob};
use crate::peers::api::with_member_name;
use crate::volumes::copier::CopyJob;
use crate::volumes::guard::{find_writers, pause_note_path};
use crate::volumes::{VolumeContext, unavailable};

/// How often a session is renewed. This is well within the time after which an idle session
/// expires.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request may take that transfers a file, or waits for a prune or a check. If the
/// member dies, the renewal of the session fails much earlier.
const WORK_TIMEOUT: Duration = Duration::from_secs(3600);

/// The size in bytes of the chunks in which a file is sent when `volumes.max_rate` applies.
const RATE_LIMIT_CHUNK_SIZE: usize = 32 * 1024;

/// An open session with a repository. Nothing is deleted from the repository while the session is
/// open.
pub(crate) struct Session<'a> {
    agent: &'a VolumeContext,
    /// The member that keeps the repository.
    pub(crate) holder: NodeId,
    member_name: String,
    app: AppName,
    pub(crate) repository: RepositorySession,
    /// The upload limit in bytes per second, or 0 for no limit.
    max_rate: u64,
    /// The volumes whose writers are paused for a snapshot.
    pub(crate) sources: Vec<SourceVolume>,
    /// Whether the session closes the app's gate during a pause. This is `false` if the caller has
    /// closed it already.
    pub(crate) closes_gate: bool,
    closed_gate: Option<OwnedRwLockWriteGuard<()>>,
    is_closed: bool,
}

/// Closes the session in the background. A session that stayed open would block checks and prunes
/// for minutes.
impl Drop for Session<'_> {
    fn drop(&mut self) {
        let api = self.agent.api.client(self.holder);
        let session = self.repository.id.clone();
        if !self.is_closed
            && let Ok(runtime) = Handle::try_current()
        {
            let request = CloseRepository { session, outcome: SessionOutcome::Nothing };
            runtime.spawn(async move { drop(timeout(RESPONSE_TIMEOUT, api.call(&request)).await) });
        }
    }
}

/// Waits at most `limit` for the response to a `call` to the member `name`. Adds the name to
/// errors, because a member's own errors do not say which member it is.
async fn await_response<T>(
    name: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, AgentError> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(ClientError::Rejected(AgentError::NotFound(what)))) => {
            Err(AgentError::NotFound(what))
        }
        Ok(Err(ClientError::Rejected(error))) => {
            Err(AgentError::Unavailable(with_member_name(name, &error.to_string())))
        }
        Ok(Err(_)) => Err(AgentError::Unavailable(format!("{name} is unreachable"))),
        Err(_) => Err(AgentError::Unavailable(format!("{name} did not respond in time"))),
    }
}

impl<'a> Session<'a> {
    /// Opens `repository` on the member `holder`. With `may_create`, a missing repository is
    /// created.
    pub(crate) async fn open(
        agent: &'a VolumeContext,
        holder: NodeId,
        repository: &RepositoryId,
        may_create: bool,
    ) -> Result<Self, AgentError> {
        let seen = agent.cluster.observe_fleet().await?;
        let member = seen.members.get(&holder);
        let member_name = member.map_or_else(|| holder.short(), |member| member.name.to_string());
        if !member.is_some_and(|member| matches!(member.status, Status::Alive | Status::Suspect)) {
            return Err(AgentError::Unavailable(format!("{member_name} is unreachable")));
        }

        let api = agent.api.client(holder);
        let request = OpenRepository { repository: repository.clone(), may_create };
        let max_rate = config_from_sections(&seen.config, &["volumes"]).volumes.max_rate;
        Ok(Self {
            repository: await_response(&member_name, WORK_TIMEOUT, api.call(&request)).await?,
            agent,
            holder,
            member_name,
            app: repository.app.clone(),
            max_rate: if holder == agent.cluster.me() { 0 } else { max_rate },
            sources: Vec::new(),
            closes_gate: true,
            closed_gate: None,
            is_closed: false,
        })
    }

    /// Runs `work` while keeping the session open. Cancels `work` and fails if the session cannot
    /// be renewed.
    pub(crate) fn keep_open_during<T, F>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, AgentError>> + use<T, F>
    where
        F: Future<Output = Result<T, AgentError>>,
    {
        let renewal = self.keep_open();
        async move {
            tokio::select! {
                done = work => done,
                error = renewal => Err(error),
            }
        }
    }

    /// Returns a future that keeps renewing the session, and completes with the error when a
    /// renewal fails.
    fn keep_open(&self) -> impl Future<Output = AgentError> + use<> {
        let api = self.agent.api.client(self.holder);
        let name = self.member_name.clone();
        let request = ListRepositoryFiles {
            session: self.repository.id.clone(),
            kind: kind_name(FileKind::Key),
        };
        async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Err(error) =
                    await_response(&name, 2 * RESPONSE_TIMEOUT, api.call(&request)).await
                {
                    return error;
                }
            }
        }
    }

    /// Runs `job` in a copier against this repository. If the job fails, resumes the writers and
    /// closes the session.
    pub(crate) async fn run_copier_job<J: CopyJob>(
        &mut self,
        job: J,
    ) -> Result<J::Output, AgentError> {
        let renewal = self.keep_open();
        let result = tokio::select! {
            result = job.run(&*self.agent.host, self) => result,
            error = renewal => Err(SnapshotError::Unavailable(error.to_string())),
        };
        self.closed_gate = None;
        let error = match result {
            Ok(output) => return Ok(output),
            Err(error) => error,
        };

        resume_writers(self.agent, &self.app).await;
        let outcome = match error {
            SnapshotError::Damaged(_) => SessionOutcome::FoundDamage,
            _ => SessionOutcome::Nothing,
        };
        // If this fails, the session expires by itself.
        let _ = self.close(outcome).await;
        Err(unavailable(&error))
    }

    /// Closes the session with `outcome`. Returns an estimate of the bytes that the repository
    /// receives per day, or `None` if there is no estimate yet.
    pub(crate) async fn close(
        &mut self,
        outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        self.is_closed = true;
        let api = self.agent.api.client(self.holder);
        let request = CloseRepository { session: self.repository.id.clone(), outcome };
        await_response(&self.member_name, RESPONSE_TIMEOUT, api.call(&request)).await
    }

    /// Returns the id and the size in bytes of each file of `kind` in the repository.
    pub(crate) async fn list_files(
        &self,
        kind: FileKind,
    ) -> Result<Vec<(String, u32)>, AgentError> {
        let request =
            ListRepositoryFiles { session: self.repository.id.clone(), kind: kind_name(kind) };
        await_response(
            &self.member_name,
            WORK_TIMEOUT,
            self.agent.api.client(self.holder).call(&request),
        )
        .await
    }

    pub(crate) async fn read_file(
        &self,
        kind: FileKind,
        id: String,
    ) -> Result<Vec<u8>, AgentError> {
        let api = self.agent.api.client(self.holder);
        let request = self.file(kind, id);
        await_response(&self.member_name, WORK_TIMEOUT, api.download(&request)).await
    }

    fn file(&self, kind: FileKind, id: String) -> GetRepositoryFile {
        GetRepositoryFile { session: self.repository.id.clone(), kind: kind_name(kind), id }
    }

    /// Returns a request body that sends `content` within the rate limit, which all uploads of this
    /// member share.
    fn rate_limited_body(&self, content: Bytes) -> Body {
        let rate = self.max_rate;
        let agent = self.agent.clone();
        if rate == 0 {
            return content.into();
        }

        let starts = futures_util::stream::iter((0..content.len()).step_by(RATE_LIMIT_CHUNK_SIZE));
        Body::wrap_stream(starts.then(move |start| {
            let piece = content.slice(start..content.len().min(start + RATE_LIMIT_CHUNK_SIZE));
            let turn = agent.copies.reserve_bandwidth(piece.len(), rate);
            async move {
                sleep_until(turn).await;
                Ok::<_, Infallible>(piece)
            }
        }))
    }
}

/// Returns the name of `kind` as the API spells it.
fn kind_name(kind: FileKind) -> String {
    json!(kind).as_str().unwrap_or_default().to_owned()
}

#[async_trait]
impl CopierHandler for Session<'_> {
    async fn handle(&mut self, call: CopierRequest, content: Bytes) -> CopierResponse {
        self.closed_gate = None;
        let api = self.agent.api.client(self.holder);
        let value = match call {
            CopierRequest::List(kind) => json!(self.list_files(kind).await?),
            CopierRequest::Read(kind, id) => {
                return Ok((Value::Null, self.read_file(kind, id).await?.into()));
            }
            CopierRequest::Write(kind, id) => {
                let request = PutRepositoryFile(self.file(kind, id));
                let upload = api.upload(&request, self.rate_limited_body(content));
                json!(await_response(&self.member_name, WORK_TIMEOUT, upload).await?)
            }
            CopierRequest::FindWriters => {
                // The first call shows that the engine responds, so that a slow engine keeps the
                // gate closed only briefly.
                find_writers(self.agent, &self.sources).await?;
                if self.closes_gate {
                    self.closed_gate = Some(self.agent.tasks.gates.close(&self.app).await);
                }
                json!(find_writers(self.agent, &self.sources).await?)
            }
            CopierRequest::Resumed => Value::Null,
        };
        Ok((value, Bytes::new()))
    }
}

/// Resumes the tasks of `app` if a guard was killed while they were paused.
pub(super) async fn resume_writers(agent: &VolumeContext, app: &AppName) {
    let scratch = agent.copies.scratch(app);
    if pause_note_path(&scratch).exists()
        && let Err(error) = (ResumeWritersJob { scratch }).run(&*agent.host, &mut ()).await
    {
        tracing::warn!(app = app.as_str(), %error, "tasks may still be paused");
    }
}
