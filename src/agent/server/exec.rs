//! Runs a command on many members for `raptor exec`, and merges their output.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use data_encoding::BASE64;
use futures_util::{Stream, StreamExt as _};
use raptor_api::request::{CommandEvent, RunCommand};
use raptor_api::{AgentError, ApiClient, ClientError, ExecEvent, ExecRequest, find_member};
use raptor_machines::program;
use raptor_machines::program::ProcessEvent;
use raptor_model::{Member, Name, NodeId, Status};
use raptor_sys::task::spawn;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::peers::api::error_without_member_name;
use crate::server::context::AgentContext;
use crate::server::routes::{Routes, stream_of};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .json_lines(|agent, request| async move { agent.exec(request).await.map(stream_of) })
        .json_lines(|agent, request| async move { run_program(agent, request) })
}

/// The reason why the result of a command on a member is unknown.
#[derive(Debug, thiserror::Error)]
enum ExecError {
    #[error(transparent)]
    Request(AgentError),
    #[error("the connection to it was lost")]
    ConnectionLost,
    #[error("it did not respond in time")]
    Timeout,
    #[error("it has failed: no member can reach it")]
    MemberFailed,
}

impl From<ClientError> for ExecError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Disconnected { .. } => Self::ConnectionLost,
            other => Self::Request(error_without_member_name(other)),
        }
    }
}

/// Runs a command on this member. Dropping the stream kills the process.
fn run_program(
    agent: AgentContext,
    request: RunCommand,
) -> Result<impl Stream<Item = CommandEvent>, AgentError> {
    let input = decode_input(&request.input)?;
    let limit = Duration::from_millis(request.timeout_ms);
    let (sender, events) = mpsc::channel(program::EVENT_QUEUE_CAPACITY);

    // A separate tokio task stops the process cleanly even if the caller disconnects.
    spawn(async move {
        agent.host().run_program(agent.home(), &request.argv, &input, limit, sender).await;
    });

    Ok(stream_of(events).map(|event| match event {
        ProcessEvent::Started => CommandEvent::Started,
        ProcessEvent::Output(stream, bytes) => {
            CommandEvent::Output { stream, data: BASE64.encode(&bytes) }
        }
        ProcessEvent::Exited(status) => CommandEvent::Exited { status },
        ProcessEvent::Failed(reason) => CommandEvent::Failed { reason },
    }))
}

fn decode_input(input: &str) -> Result<Vec<u8>, AgentError> {
    BASE64
        .decode(input.as_bytes())
        .map_err(|error| AgentError::Invalid(format!("the input: {error}")))
}

impl AgentContext {
    /// Runs a command on the selected members. Dropping the receiver stops the command everywhere.
    async fn exec(&self, request: ExecRequest) -> Result<mpsc::Receiver<ExecEvent>, AgentError> {
        if request.argv.is_empty() {
            return Err(AgentError::Invalid("no command was given".to_owned()));
        }
        decode_input(&request.input)?;

        let mut members = self.cluster().members().await?;
        if let Some(name) = request.on.first_unmatched_name(&members) {
            let reason = match find_member(&members, name) {
                Err(error) => error.to_string(),
                Ok(_) => format!("no member {name:?}"),
            };
            return Err(AgentError::NotFound(reason));
        }
        members.retain(|member| request.on.matches(member));
        if members.is_empty() {
            let on = request.on.to_string();
            return Err(AgentError::NotFound(format!("no member matches {on:?}")));
        }

        let ExecRequest { argv, timeout_ms, input, .. } = request;
        let program = Arc::new(RunCommand { argv, timeout_ms, input });
        let (sender, receiver) = mpsc::channel(EXEC_QUEUE_CAPACITY);
        let agent = self.clone();
        spawn(async move { agent.fan_out(members, program, sender).await });
        Ok(receiver)
    }

    async fn fan_out(
        &self,
        members: Vec<Member>,
        program: Arc<RunCommand>,
        events: mpsc::Sender<ExecEvent>,
    ) {
        let nodes = members.iter().map(|member| member.name.clone()).collect();
        let _ = events.send(ExecEvent::Targets { nodes }).await;

        let permits = Arc::new(Semaphore::new(EXEC_CONCURRENCY_MAX));
        let (failed, failed_members) = watch::channel(BTreeSet::new());
        spawn(watch_failures(self.cluster().clone(), failed));

        for member in members {
            // The semaphore is never closed.
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let agent = self.clone();
            let program = Arc::clone(&program);
            let events = events.clone();
            let failed_members = failed_members.clone();
            spawn(async move {
                agent.exec_on(&member, &program, &events, failed_members).await;
                drop(permit);
            });
        }
    }

    /// Runs the command on one member. The last event sent to `events` is [`ExecEvent::Finished`].
    async fn exec_on(
        &self,
        member: &Member,
        program: &RunCommand,
        events: &mpsc::Sender<ExecEvent>,
        mut failed_members: watch::Receiver<BTreeSet<NodeId>>,
    ) {
        let client = self.api().client(member.id);
        let is_started = AtomicBool::new(false);

        let running = async {
            let relaying = relay_events(&client, program, &member.name, events, &is_started);
            if member.id == self.me() {
                return relaying.await;
            }
            let limit = Duration::from_millis(program.timeout_ms) + EXEC_SLACK;
            timeout(limit, relaying).await.unwrap_or(Err(ExecError::Timeout))
        };
        let member_failed = async {
            // A running process may survive a short interruption, so only a lost connection ends
            // it.
            let is_gone = |failed: &BTreeSet<NodeId>| {
                failed.contains(&member.id) && !is_started.load(Ordering::Relaxed)
            };
            if failed_members.wait_for(is_gone).await.is_err() {
                std::future::pending::<()>().await;
            }
        };

        let result = tokio::select! {
            result = running => result,
            () = member_failed => Err(ExecError::MemberFailed),
            () = events.closed() => return,
        };
        let finished = result.unwrap_or_else(|error| ExecEvent::Finished {
            node: member.name.clone(),
            exit_status: None,
            error: Some(error.to_string()),
        });
        let _ = events.send(finished).await;
    }
}

/// Starts the command on the member `name`, and forwards its output to `events`. Returns the final
/// event.
async fn relay_events(
    client: &ApiClient,
    program: &RunCommand,
    name: &Name,
    events: &mpsc::Sender<ExecEvent>,
    is_started: &AtomicBool,
) -> Result<ExecEvent, ExecError> {
    let mut lines = client.stream_json_lines(program).await?;
    while let Some(event) = lines.next().await? {
        is_started.store(true, Ordering::Relaxed);

        let node = name.clone();
        let event = match event {
            CommandEvent::Started => ExecEvent::Acknowledged { node },
            CommandEvent::Output { stream, data } => ExecEvent::Output { node, stream, data },
            CommandEvent::Exited { status } => {
                return Ok(ExecEvent::Finished { node, exit_status: Some(status), error: None });
            }
            CommandEvent::Failed { reason } => {
                return Ok(ExecEvent::Finished { node, exit_status: None, error: Some(reason) });
            }
            CommandEvent::Unknown => continue,
        };
        if events.send(event).await.is_err() {
            break;
        }
    }
    Err(ExecError::ConnectionLost)
}

/// The maximum number of members on which one `raptor exec` runs in parallel.
const EXEC_CONCURRENCY_MAX: usize = 64;

/// The number of events of one `raptor exec` that are buffered for a slow caller.
const EXEC_QUEUE_CAPACITY: usize = 256;

/// How often `raptor exec` checks whether one of its members has failed.
const FAILURE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time that is added to a command's own timeout to allow for network delays.
const EXEC_SLACK: Duration = Duration::from_secs(10);

/// Keeps `failed` up to date with the members that have failed or left, until it has no receivers.
/// A connection alone would take half a minute to notice a failure.
async fn watch_failures(cluster: Cluster, failed: watch::Sender<BTreeSet<NodeId>>) {
    while !failed.is_closed() {
        tokio::time::sleep(FAILURE_POLL_INTERVAL).await;
        let Ok(members) = cluster.members().await else { return };
        let is_gone = |member: &&Member| matches!(member.status, Status::Failed | Status::Left);
        let gone = members.iter().filter(is_gone);
        failed.send_replace(gone.map(|member| member.id).collect());
    }
}
