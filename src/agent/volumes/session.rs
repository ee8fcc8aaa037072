//! Runs a copier against a store of any member, and answers its calls.

use std::convert::Infallible;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use raptor_api::snapshots::{
    CloseStore, GetStoreFile, ListStoreFiles, OpenStore, PutStoreFile, SessionOutcome, StoreSession,
};
use raptor_api::transport::Body;
use raptor_api::{AgentError, ClientError};
use raptor_machines::config::usable::of_document;
use raptor_model::snapshot::StoreId;
use raptor_model::{NodeId, Status};
use raptor_snapshots::{FileKind, SnapshotError, SourceVolume};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{sleep, sleep_until, timeout};

use crate::host::copier::{Answer, CopierHandler, CopierRequest, ResumeJob};
use crate::volumes::copier::CopyJob;
use crate::volumes::guard::{find_writers, note_in};
use crate::volumes::{VolumeContext, unavailable};

/// Well within the time after which the store ends a silent session.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// For one file, and for the end of a prune or a check. A dead member ends the session much earlier.
const WORK_TIMEOUT: Duration = Duration::from_secs(3600);

/// The pieces in which `volumes.max_rate` lets a file go.
const PACE_SIZE: usize = 32 * 1024;

pub(crate) struct Session<'a> {
    agent: &'a VolumeContext,
    pub(crate) holder: NodeId,
    holder_name: String,
    app: String,
    pub(crate) store: StoreSession,
    /// Bytes per second; 0: no limit.
    max_rate: u64,
    /// The volumes whose writers pause.
    pub(crate) sources: Vec<SourceVolume>,
    /// False if the caller has closed it already.
    pub(crate) closes_gate: bool,
    closed_gate: Option<OwnedRwLockWriteGuard<()>>,
    is_closed: bool,
}

/// A session that stays open keeps checks and prunes from its store for minutes.
impl Drop for Session<'_> {
    fn drop(&mut self) {
        let (api, session) = (self.agent.api.client(self.holder), self.store.id.clone());
        if let Some(runtime) = Handle::try_current().ok().filter(|_| !self.is_closed) {
            let request = CloseStore { session, outcome: SessionOutcome::Nothing };
            runtime.spawn(async move { drop(timeout(ANSWER_TIMEOUT, api.call(&request)).await) });
        }
    }
}

/// An error of another member does not say which one that is.
async fn ask<T>(
    (name, limit): (&str, Duration),
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, AgentError> {
    match timeout(limit, call).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ClientError::Refused(AgentError::NotFound(what)))) => {
            Err(AgentError::NotFound(what))
        }
        Ok(Err(ClientError::Refused(error))) => {
            Err(AgentError::Unavailable(format!("{name}: {error}")))
        }
        Ok(Err(_)) | Err(_) => Err(AgentError::Unavailable(format!("{name} does not answer"))),
    }
}

impl<'a> Session<'a> {
    pub(crate) async fn open(
        agent: &'a VolumeContext,
        (holder, store): (NodeId, &StoreId),
        may_create: bool,
    ) -> Result<Self, AgentError> {
        let seen = agent.cluster.observe().await?;
        let member = seen.members.get(&holder);
        let holder_name = member.map_or_else(|| holder.short(), |it| it.name.to_string());
        if !member.is_some_and(|it| matches!(it.status, Status::Alive | Status::Suspect)) {
            return Err(AgentError::Unavailable(format!("{holder_name} does not answer")));
        }
        let (api, request) =
            (agent.api.client(holder), OpenStore { store: store.clone(), may_create });
        let max_rate = of_document(&seen.config, &["volumes"]).volumes.max_rate;
        Ok(Self {
            store: ask((&holder_name, WORK_TIMEOUT), api.call(&request)).await?,
            agent,
            holder,
            holder_name,
            app: store.app.clone(),
            max_rate: if holder == agent.cluster.me() { 0 } else { max_rate },
            sources: Vec::new(),
            closes_gate: true,
            closed_gate: None,
            is_closed: false,
        })
    }

    /// Keeps the session open during `work`, and ends that if the store's member does not answer.
    pub(crate) fn during<T, F>(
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

    fn keep_open(&self) -> impl Future<Output = AgentError> + use<> {
        let (api, name) = (self.agent.api.client(self.holder), self.holder_name.clone());
        let request = ListStoreFiles { session: self.store.id.clone(), kind: word(FileKind::Key) };
        async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Err(error) = ask((&name, 2 * ANSWER_TIMEOUT), api.call(&request)).await {
                    return error;
                }
            }
        }
    }

    /// Runs `job`, and ends the session if that fails.
    pub(crate) async fn run<J: CopyJob>(&mut self, job: J) -> Result<J::Output, AgentError> {
        let renewal = self.keep_open();
        let result = tokio::select! {
            result = job.run(&*self.agent.host, self) => result,
            error = renewal => Err(SnapshotError::Unavailable(error.to_string())),
        };
        self.closed_gate = None;
        let Err(error) = result else { return result.map_err(|error| unavailable(&error)) };
        resume_writers(self.agent, &self.app).await;
        let is_damaged = matches!(error, SnapshotError::Damaged(_));
        // Otherwise it ends by itself.
        let _ = self
            .close(if is_damaged { SessionOutcome::FoundDamage } else { SessionOutcome::Nothing })
            .await;
        Err(unavailable(&error))
    }

    /// Returns the bytes that the store gets in a day.
    pub(crate) async fn close(
        &mut self,
        outcome: SessionOutcome,
    ) -> Result<Option<u64>, AgentError> {
        self.is_closed = true;
        let (api, session) = (self.agent.api.client(self.holder), self.store.id.clone());
        ask((&self.holder_name, ANSWER_TIMEOUT), api.call(&CloseStore { session, outcome })).await
    }

    pub(crate) async fn list(&self, kind: FileKind) -> Result<Vec<(String, u32)>, AgentError> {
        let request = ListStoreFiles { session: self.store.id.clone(), kind: word(kind) };
        ask((&self.holder_name, WORK_TIMEOUT), self.agent.api.client(self.holder).call(&request))
            .await
    }

    pub(crate) async fn read(&self, kind: FileKind, id: String) -> Result<Vec<u8>, AgentError> {
        let (api, request) = (self.agent.api.client(self.holder), self.file(kind, id));
        ask((&self.holder_name, WORK_TIMEOUT), api.download(&request)).await
    }

    fn file(&self, kind: FileKind, id: String) -> GetStoreFile {
        GetStoreFile { session: self.store.id.clone(), kind: word(kind), id }
    }

    /// All uploads of this member share the rate.
    fn paced(&self, content: Bytes) -> Body {
        let (rate, agent) = (self.max_rate, self.agent.clone());
        if rate == 0 {
            return content.into();
        }
        let starts = futures_util::stream::iter((0..content.len()).step_by(PACE_SIZE));
        Body::wrap_stream(starts.then(move |start| {
            let piece = content.slice(start..content.len().min(start + PACE_SIZE));
            let turn = agent.copies.turn_to_send(piece.len(), rate);
            async move {
                sleep_until(turn).await;
                Ok::<_, Infallible>(piece)
            }
        }))
    }
}

fn word(kind: FileKind) -> String {
    json!(kind).as_str().unwrap_or_default().to_owned()
}

#[async_trait]
impl CopierHandler for Session<'_> {
    async fn answer(&mut self, call: CopierRequest, content: Bytes) -> Answer {
        self.closed_gate = None;
        let (api, holder) =
            (self.agent.api.client(self.holder), (&*self.holder_name, WORK_TIMEOUT));
        let value = match call {
            CopierRequest::List(kind) => json!(self.list(kind).await?),
            CopierRequest::Read(kind, id) => {
                return Ok((Value::Null, self.read(kind, id).await?.into()));
            }
            CopierRequest::Write(kind, id) => {
                let request = PutStoreFile(self.file(kind, id));
                json!(ask(holder, api.upload(&request, self.paced(content))).await?)
            }
            CopierRequest::FindWriters => {
                // A slow engine must not keep the gate closed for long.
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

/// Lets the tasks of an app go on, if a guard was killed while they were paused.
pub(super) async fn resume_writers(agent: &VolumeContext, app: &str) {
    let scratch = agent.copies.scratch(app);
    if note_in(&scratch).exists()
        && let Err(error) = (ResumeJob { scratch }).run(&*agent.host, &mut ()).await
    {
        tracing::warn!(app, %error, "tasks may still be paused");
    }
}
