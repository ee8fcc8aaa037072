//! Runs a real agent in a simulated process, and connects other processes to its API.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::unfold;
use raptor_agent::daemon::{AgentFailure, AgentSettings, start};
use raptor_agent::process::supervisor::ExitAction;
use raptor_agent::server::context::AgentContext;
use raptor_api::transport::{Body, RawRequest, RawResponse, Transport};
use raptor_api::{ApiClient, ClientError};
use raptor_model::AppRecords;
use raptor_sys::task::spawn;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::invariants::secret_keys;
use crate::machine::Machine;
use crate::process::Process;

/// The capacity of the channels that stand in for the backlog and buffers of the agent's socket.
const BACKLOG: usize = 128;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

pub struct Agent {
    /// The number of consecutive samples in which the controllers' app records lagged behind the
    /// agent's own document.
    pub lagging_samples: Arc<AtomicU32>,
    /// Empty until the agent has loaded its state.
    context: Arc<OnceLock<AgentContext>>,
    pub process: Process<Result<ExitAction, AgentFailure>>,
}

/// A request on its way from a command to the agent.
pub struct Call {
    request: RawRequest,
    response: oneshot::Sender<Result<RawResponse, ClientError>>,
}

impl Agent {
    /// Starts an agent on `machine`. If `is_checked`, the agent also samples its document for the
    /// invariants.
    pub fn start(machine: &Arc<Machine>, is_checked: bool) -> Self {
        let context = Arc::new(OnceLock::new());
        let lagging_samples = Arc::default();
        let samples = is_checked.then(|| Arc::clone(&lagging_samples));
        let main = run(Arc::clone(machine), Arc::clone(&context), samples);
        // The main future is polled in every round, but a task is polled only when it has work.
        Self {
            lagging_samples,
            context,
            process: Process::spawn(machine, async { spawn(main).await.unwrap() }),
        }
    }

    pub fn is_coordinator(&self) -> bool {
        self.context.get().is_some_and(AgentContext::is_coordinator)
    }

    /// Returns the app records that this agent's controllers currently see.
    pub fn apps(&self) -> Option<Arc<AppRecords>> {
        self.context.get()?.tasks().app_records()
    }
}

async fn run(
    machine: Arc<Machine>,
    context: Arc<OnceLock<AgentContext>>,
    lagging_samples: Option<Arc<AtomicU32>>,
) -> Result<ExitAction, AgentFailure> {
    let agent = start(machine.clone(), machine.home.clone(), AgentSettings::default()).await?;
    let api = context.get_or_init(|| agent.context.clone()).in_process_transport();

    let (listener, mut calls) = mpsc::channel(BACKLOG);
    machine.state().listener = Some(listener);
    spawn(async move {
        while let Some(call) = calls.recv().await {
            spawn(serve(Arc::clone(&api), call));
        }
    });

    if let Some(lagging_samples) = lagging_samples {
        spawn(sample_document(machine, agent.context.clone(), lagging_samples));
    }
    Box::pin(agent.run(true)).await.1
}

/// Periodically records what the invariants need from the agent's document. This runs inside the
/// agent, so a suspension counts as one sample at most.
async fn sample_document(
    machine: Arc<Machine>,
    agent: AgentContext,
    lagging_samples: Arc<AtomicU32>,
) {
    let api = ApiClient::with_transport(agent.in_process_transport());
    let mut previous_apps = None;
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let Ok(document) = api.document().await else { continue };

        machine.state().secret_keys.extend(secret_keys(&document));
        let mut records = document.machines().into_values();
        if records.any(|record| record.node == Some(agent.me()) && record.lifecycle.needs_engine) {
            machine.state().has_engine = true;
        }
        for (id, member) in document.raw()["members"].as_object().into_iter().flatten() {
            if member["eviction_proof"][0] == agent.me().to_string() {
                machine.state().evicted_members.insert(id.parse().unwrap());
            }
        }

        let apps = agent.tasks().app_records();
        if apps == previous_apps
            && apps.as_deref().is_some_and(|apps| *apps != document.deployed_apps())
        {
            lagging_samples.fetch_add(1, Ordering::Relaxed);
        } else {
            lagging_samples.store(0, Ordering::Relaxed);
        }
        previous_apps = apps;
    }
}

/// Handles a call in the agent's process. As with HTTP, the handler is dropped if the caller
/// disconnects.
async fn serve(api: Arc<dyn Transport>, mut call: Call) {
    let result = tokio::select! {
        result = api.send(call.request) => result,
        () = call.response.closed() => return,
    };
    let (head, body) = match result {
        Ok(response) => response.into_parts(),
        Err(error) => return drop(call.response.send(Err(error))),
    };

    // The body must be polled here, because it may use the agent's timers. `None` marks its regular
    // end.
    let (chunks, received) = mpsc::channel(BACKLOG);
    let stream = unfold(received, |mut received| async move {
        let broken = || Some(Err(io::Error::from(io::ErrorKind::ConnectionReset)));
        Some((received.recv().await.unwrap_or_else(broken)?, received))
    });
    let _ = call.response.send(Ok(RawResponse::from_parts(head, Body::wrap_stream(stream))));

    let mut body = axum::body::Body::new(body).into_data_stream();
    let forward = async {
        while let Some(chunk) = body.next().await {
            let _ = chunks.send(Some(chunk.map_err(io::Error::other))).await;
        }
        let _ = chunks.send(None).await;
    };
    tokio::select! {
        () = forward => {}
        () = chunks.closed() => {}
    }
}

/// The machine stands in for the agent's unix socket.
#[async_trait]
impl Transport for Machine {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let socket = "agent.sock".into();
        let path = request.path().to_owned();
        let limit = request.timeout().unwrap_or(Duration::MAX);

        let (response, received) = oneshot::channel();
        let listener = self.state().listener.clone();
        if listener.is_none_or(|listener| listener.try_send(Call { request, response }).is_err()) {
            return Err(ClientError::Unreachable { socket, why: "connection refused".to_owned() });
        }

        match timeout(limit, received).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => {
                Err(ClientError::Disconnected { request: path, why: "connection reset".to_owned() })
            }
            Err(_) => Err(ClientError::TimedOut { socket, request: path }),
        }
    }
}
