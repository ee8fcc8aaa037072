//! What the API's handlers and the controllers can reach: the event loop, the controllers' state, and other
//! members, on which it runs programs and opens terminals and connections.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use raptor_api::error::chain;
use raptor_api::transport::Transport;
use raptor_api::{
    AgentError, ApiClient, CertificateStatus, Duplex, EchoReport, EchoRequest, ExecEvent,
    ExecRequest, MeshView, MetricFamily, PlanRequest, Request, TerminalRequest, member_overview,
};
use raptor_machines::config::{AcceptConfig, ArtefactStore, Home};
use raptor_model::{AppRecord, Member, NodeId, SecretKey, Status};
use raptor_planner::machines::FleetPlan;
use raptor_planner::machines::fleet::forecast::plan_with_replacements;
use raptor_planner::services::Step;
use raptor_planner::workers::Worker;
use raptor_store::secrets::Decryptor;
use raptor_sys::task::spawn;
use serde::de::DeserializeOwned;
use tokio::io::duplex;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::bans::Bans;
use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::ControllerDriver;
use crate::cluster::handle::{AgentHandle, Command};
use crate::fleet::observer::FleetObservation;
use crate::fleet::{ControllerHandle, ControllerQueue, FleetSnapshot};
use crate::host::Host;
use crate::ingress::certificates;
use crate::journal::JournalHandle;
use crate::net::tcp_forward::{DialError, dial};
use crate::peers::ConnectResult;
use crate::peers::client::PeerClient;
use crate::process::program::{self, ProcessEvent};
use crate::process::terminal;
use crate::ring::RingState;
use crate::secrets::Vault;
use crate::server::access::Caller;
use crate::server::presence::Leases;
use crate::server::routes::InProcess;
use crate::tasks::data_guard::DataGuard;
use crate::tasks::handle::AppsHandle;
use crate::volumes::Copies;

/// Limit of members on which one `exec` runs in parallel.
const EXEC_CONCURRENT: usize = 64;

/// Limit of queued events of one `exec`.
const EXEC_QUEUE: usize = 256;

/// Buffer size of a connection to this machine, in bytes.
const PIPE_SIZE: usize = 64 * 1024;

/// Longest time limit for a ping.
const ECHO_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// How often to check whether a member that runs a program has failed.
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);

/// Additional time for the network, beyond the program's own time limit.
const EXEC_SLACK: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct AgentContext {
    host: Arc<dyn Host>,
    me: NodeId,
    handle: AgentHandle,
    cluster: Cluster,
    driver: ControllerDriver,
    client: PeerClient,
    controller: ControllerHandle,
    artefacts: ArtefactStore,
    project_files: ArtefactStore,
    bans: Arc<Bans>,
    images: Images,
    home: Home,
    data_guard: DataGuard,
    copies: Arc<Copies>,
    ring: Arc<RingState>,
    pub(crate) presence: Arc<Mutex<Leases>>,
    caller: Caller,
}

impl AgentContext {
    /// Also returns the queue of requests that the fleet controller must serve.
    pub(crate) fn new(
        host: Arc<dyn Host>,
        key: &SecretKey,
        handle: AgentHandle,
        cluster: Cluster,
        client: PeerClient,
        accept: AcceptConfig,
        home: &Home,
    ) -> (Self, ControllerQueue) {
        let me = key.node_id();
        let (controller, queue) = ControllerHandle::new(
            Vault::new(vec![Decryptor::member(key)]),
            AppsHandle::new(cluster.view().clone(), accept),
            JournalHandle::new(home, key, cluster.id(), &handle, &client),
        );
        let vault = Arc::clone(&controller.vault);
        let images =
            Images::new(host.docker_binary(), home, cluster.clone(), client.clone(), vault);

        let context = Self {
            host,
            me,
            handle,
            driver: ControllerDriver::new(cluster.view().clone()),
            cluster,
            client,
            controller,
            artefacts: ArtefactStore::new(home),
            project_files: ArtefactStore::of_projects(home),
            bans: Arc::new(Bans::new(home, me)),
            images,
            home: home.clone(),
            data_guard: DataGuard::new(home),
            copies: Arc::new(Copies::new(home)),
            ring: Arc::new(RingState::new(key, home)),
            presence: Arc::default(),
            caller: Caller::Owner,
        };
        (context, queue)
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) fn driver(&self) -> &ControllerDriver {
        &self.driver
    }

    pub(crate) fn called_by(&self, caller: Caller) -> Self {
        Self { caller, ..self.clone() }
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.host
    }

    pub(crate) fn peers(&self) -> &PeerClient {
        &self.client
    }

    /// Returns what the document records about `node`, if it is a worker.
    pub(crate) fn worker(&self, node: NodeId) -> Option<Arc<Worker>> {
        self.client.table().worker(node)
    }

    pub(crate) fn caller(&self) -> Caller {
        self.caller
    }

    pub fn artefacts(&self) -> &ArtefactStore {
        &self.artefacts
    }

    pub fn project_files(&self) -> &ArtefactStore {
        &self.project_files
    }

    pub(crate) fn bans(&self) -> &Arc<Bans> {
        &self.bans
    }

    pub fn images(&self) -> &Images {
        &self.images
    }

    pub(crate) fn vault(&self) -> &Arc<Vault> {
        &self.controller.vault
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn apps(&self) -> &AppsHandle {
        &self.controller.apps
    }

    /// Signals changes of the document, the members and the routes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.controller.watchers.subscribe()
    }

    pub(crate) fn controller(&self) -> &ControllerHandle {
        &self.controller
    }

    pub(crate) fn ring(&self) -> &RingState {
        &self.ring
    }

    pub fn journal(&self) -> &JournalHandle {
        &self.controller.journal
    }

    pub(crate) fn home(&self) -> &Home {
        &self.home
    }

    pub(crate) fn data_guard(&self) -> &DataGuard {
        &self.data_guard
    }

    pub(crate) fn copies(&self) -> &Copies {
        &self.copies
    }

    pub async fn metrics(&self) -> Result<Vec<MetricFamily>, AgentError> {
        let mut families = self.handle.ask(Command::Metrics).await?;
        let computers = self.cluster.observe().await?.computers;
        let protects = |standby| !computers.is_shared(standby, self.me());
        families.extend(self.controller.apps.metrics(protects).await);
        families.extend(certificates::metrics(&self.cluster.document(), self.vault()));
        families.extend(self.ring.metrics());
        families.extend(self.journal().metrics());
        Ok(families)
    }

    /// The steps that would follow if a revision of `app` were deployed now.
    pub fn dry_run(
        &self,
        app: &str,
        record: Option<&AppRecord>,
        request: &PlanRequest,
        seen: &FleetObservation,
    ) -> Result<Vec<Step>, AgentError> {
        self.controller.apps.dry_run(&self.controller.vault, app, record, request, seen)
    }

    /// The certificates of all hosts that are published as `https`.
    pub fn certificates(&self) -> Vec<CertificateStatus> {
        certificates::statuses(&self.cluster.document(), self.vault())
    }

    /// Passes requests to this agent's API without a socket, with the rights of the machine's owner.
    pub fn transport(&self) -> Arc<dyn Transport> {
        Arc::new(InProcess(self.called_by(Caller::Owner)))
    }

    /// A client for the agent of `node`: over the mesh, or within this process.
    pub fn api_of(&self, node: NodeId) -> ApiClient {
        if node == self.me { ApiClient::over(self.transport()) } else { self.client.api(node) }
    }

    /// Sends a request to the agent of `node`. The caller sets the time limit.
    pub async fn call<R>(&self, node: NodeId, request: &R) -> Result<R::Answer, AgentError>
    where
        R: Request<Answer: DeserializeOwned>,
    {
        Ok(self.api_of(node).call(request).await?)
    }

    /// Like [`Self::call`], but an error names the member, and one that has failed is not tried.
    pub(crate) async fn call_member<R>(
        &self,
        node: NodeId,
        request: &R,
    ) -> Result<R::Answer, AgentError>
    where
        R: Request<Answer: DeserializeOwned>,
    {
        let member = self.cluster.find_member(node.to_string()).await?;
        if !matches!(member.status, Status::Alive | Status::Suspect) {
            return Err(AgentError::Unavailable(format!("{} does not answer", member.name)));
        }
        self.call(node, request).await.map_err(|error| match error {
            AgentError::Unavailable(why) => {
                AgentError::Unavailable(format!("{}: {}", member.name, without_id(&member, &why)))
            }
            other => other,
        })
    }

    /// What the members will do with the fleet, as this member plans it.
    pub async fn plan(&self) -> Result<FleetPlan, AgentError> {
        Ok(plan_with_replacements(&self.fleet().await?.view))
    }

    pub(crate) async fn fleet(&self) -> Result<FleetSnapshot, AgentError> {
        self.controller.snapshot().await.ok_or_else(AgentError::stopping)
    }

    pub fn handle(&self) -> &AgentHandle {
        &self.handle
    }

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
        let mut members = self.cluster.members().await?;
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
        spawn(watch_failures(self.cluster.clone(), failed));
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
        let (me, client, node) = (self.me, self.client.clone(), member.id);
        let home = self.home.clone();
        let host = Arc::clone(&self.host);
        let running = async move {
            if node == me {
                // A separate task, so that the program is stopped cleanly when the caller is gone.
                let run = spawn(async move {
                    host.run_program(&home, &request.argv, &input, limit, sender).await;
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

    /// The mesh as the member `word` sees it, or as this machine does without `word`.
    pub async fn mesh(&self, word: Option<String>) -> Result<MeshView, AgentError> {
        if let Some(word) = word {
            let member = self.cluster.find_member(word).await?;
            if member.id != self.me {
                return self
                    .client
                    .mesh(member.id)
                    .await
                    .map_err(|error| AgentError::Unavailable(not_reached(&member, &error)));
            }
        }
        self.handle.ask(Command::Mesh).await
    }

    /// Pings a member and waits for the answer, up to the request's time limit.
    pub async fn echo(&self, request: EchoRequest) -> Result<EchoReport, AgentError> {
        let limit = Duration::from_millis(request.timeout_ms).min(ECHO_TIMEOUT_MAX);
        let asking = self.handle.ask(|reply| Command::Echo(request, reply));
        let nothing = Ok(EchoReport { answer: None, error: None });
        tokio::time::timeout(limit, asking).await.unwrap_or(nothing)
    }

    /// Opens a terminal on the member `word`.
    pub async fn terminal(
        &self,
        word: String,
        request: TerminalRequest,
    ) -> Result<Box<dyn Duplex>, AgentError> {
        let member = self.cluster.find_member(word).await?;
        if member.id != self.me {
            return self.client.terminal(member.id, request).await;
        }
        let (near, far) = duplex(PIPE_SIZE);
        spawn(terminal::serve(far, request, self.home.clone()));
        Ok(Box::new(near))
    }

    /// Opens a TCP connection to a port of the member `word`.
    pub async fn connect(&self, word: String, port: u16) -> Result<Box<dyn Duplex>, AgentError> {
        let member = self.cluster.find_member(word).await?;
        let (answer, stream): (_, Option<Box<dyn Duplex>>) = if member.id == self.me {
            match dial(self.me.address(), port).await {
                Ok(socket) => (ConnectResult::Open, Some(Box::new(socket))),
                Err(DialError::Refused { .. }) => (ConnectResult::Refused, None),
                Err(error) => (ConnectResult::Failed { reason: chain(&error) }, None),
            }
        } else {
            let answer = self.client.connect(member.id, port).await;
            let (answer, stream) =
                answer.map_err(|error| AgentError::Unavailable(not_reached(&member, &error)))?;
            (answer, Some(stream))
        };
        let name = &member.name;
        match (answer, stream) {
            (ConnectResult::Open, Some(stream)) => Ok(stream),
            (ConnectResult::Failed { reason }, _) => {
                Err(AgentError::Unavailable(format!("port {port} of {name}: {reason}")))
            }
            _ => Err(AgentError::Refused(format!("nothing listens on port {port} of {name}"))),
        }
    }

    pub async fn gateway(&self, node: NodeId) -> Result<Box<dyn Duplex>, AgentError> {
        self.client.gateway(node).await
    }
}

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

fn not_reached(member: &Member, error: &AgentError) -> String {
    format!("{} cannot be reached: {}", member.name, without_id(member, &error.to_string()))
}

fn without_id(member: &Member, reason: &str) -> String {
    reason.replace(&format!("machine {}", member.id), "it")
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
