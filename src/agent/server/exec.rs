//! Runs a program on many members for `raptor exec`, and merges their output.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use raptor_api::{AgentError, ExecEvent, ExecRequest, member_overview};
use raptor_model::{Member, NodeId, Status};
use raptor_sys::task::spawn;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::cluster::Cluster;
use crate::peers::api::without_id;
use crate::process::program::{self, ProcessEvent};
use crate::server::context::AgentContext;

impl AgentContext {
    /// Runs a program on the selected members. Dropping the receiver stops it.
    pub async fn exec(
        &self,
        request: ExecRequest,
    ) -> Result<mpsc::Receiver<ExecEvent>, AgentError> {
        if request.argv.is_empty() {
            return Err(AgentError::Invalid("no program was given".to_owned()));
        }
        let input = BASE64.decode(request.input.as_bytes());
        let input = input.map_err(|error| AgentError::Invalid(format!("the input: {error}")))?;
        let input = Bytes::from(input);
        let mut members = self.cluster().members().await?;
        if let Some(name) = request.on.unknown(&members) {
            let why = member_overview::find(&members, name).err().map(|error| error.to_string());
            let why = why.unwrap_or_else(|| format!("no member {name:?}"));
            return Err(AgentError::NotFound(why));
        }
        members.retain(|member| request.on.matches(member));
        if members.is_empty() {
            let on = request.on.to_string();
            return Err(AgentError::NotFound(format!("no member matches {on:?}")));
        }
        let (sender, receiver) = mpsc::channel(EXEC_QUEUE);
        let agent = self.clone();
        spawn(async move { agent.fan_out(members, request, input, sender).await });
        Ok(receiver)
    }

    async fn fan_out(
        &self,
        members: Vec<Member>,
        request: ExecRequest,
        input: Bytes,
        events: mpsc::Sender<ExecEvent>,
    ) {
        let nodes = members.iter().map(|member| member.name.clone()).collect();
        let _ = events.send(ExecEvent::Targets { nodes }).await;
        let permits = Arc::new(Semaphore::new(EXEC_CONCURRENT));
        let (failed, is_failed) = watch::channel(BTreeSet::new());
        spawn(watch_failures(self.cluster().clone(), failed));
        for member in members {
            // The semaphore is never closed.
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            let (agent, request, events) = (self.clone(), request.clone(), events.clone());
            let (input, is_failed) = (input.clone(), is_failed.clone());
            spawn(async move {
                agent.exec_on(&member, request, input, &events, is_failed).await;
                drop(permit);
            });
        }
    }

    async fn exec_on(
        &self,
        member: &Member,
        request: ExecRequest,
        input: Bytes,
        events: &mpsc::Sender<ExecEvent>,
        mut is_failed: watch::Receiver<BTreeSet<NodeId>>,
    ) {
        let (sender, mut process_events) = mpsc::channel(program::EVENT_QUEUE);
        let limit = Duration::from_millis(request.timeout_ms);
        let (me, client, node) = (self.me(), self.peers().clone(), member.id);
        let home = self.home().clone();
        let agent = self.clone();
        let running = async move {
            if node == me {
                // A separate task, so that the program is stopped cleanly when the caller is gone.
                let run = spawn(async move {
                    agent.host().run_program(&home, &request.argv, &input, limit, sender).await;
                });
                let _ = run.await;
                return;
            }
            let late = sender.clone();
            let run = client.exec(node, request.argv, request.timeout_ms, input, sender);
            if tokio::time::timeout(limit + EXEC_SLACK, run).await.is_err() {
                let reason = "it did not answer in time".to_owned();
                let _ = late.send(ProcessEvent::Failed(reason)).await;
            }
        };
        let is_started = AtomicBool::new(false);
        let forwarding = async {
            while let Some(event) = process_events.recv().await {
                is_started.store(true, Ordering::Relaxed);
                if events.send(exec_event(member, event)).await.is_err() {
                    return;
                }
            }
        };
        let is_lost = async {
            // A running program may survive a short interruption, so its connection decides.
            let is_gone = |failed: &BTreeSet<NodeId>| {
                failed.contains(&node) && !is_started.load(Ordering::Relaxed)
            };
            if is_failed.wait_for(is_gone).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            ((), ()) = async { tokio::join!(running, forwarding) } => {}
            () = events.closed() => {}
            () = is_lost => {
                let reason = "it has failed: no member can reach it".to_owned();
                let _ = events.send(exec_event(member, ProcessEvent::Failed(reason))).await;
            }
        }
    }
}

/// Limit of members on which one `exec` runs in parallel.
const EXEC_CONCURRENT: usize = 64;

/// Limit of queued events of one `exec`.
const EXEC_QUEUE: usize = 256;

/// How often to check whether a member that runs a program has failed.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);

/// Additional time for the network, beyond the program's own time limit.
const EXEC_SLACK: Duration = Duration::from_secs(10);

/// Reports failed members to `failed`, until nobody receives it. A connection alone takes half a minute to
/// notice.
async fn watch_failures(cluster: Cluster, failed: watch::Sender<BTreeSet<NodeId>>) {
    while !failed.is_closed() {
        tokio::time::sleep(FAILURE_INTERVAL).await;
        let Ok(members) = cluster.members().await else { return };
        let is_gone = |member: &&Member| matches!(member.status, Status::Failed | Status::Left);
        let gone = members.iter().filter(is_gone);
        failed.send_replace(gone.map(|member| member.id).collect());
    }
}

fn exec_event(member: &Member, event: ProcessEvent) -> ExecEvent {
    let node = member.name.clone();
    match event {
        ProcessEvent::Started => ExecEvent::Acknowledged { node },
        ProcessEvent::Output(stream, bytes) => {
            ExecEvent::Output { node, stream, data: BASE64.encode(&bytes) }
        }
        ProcessEvent::Exited(status) => {
            ExecEvent::Finished { node, exit_status: Some(status), error: None }
        }
        ProcessEvent::Failed(reason) => {
            let reason = without_id(member, &reason);
            ExecEvent::Finished { node, exit_status: None, error: Some(reason) }
        }
    }
}
