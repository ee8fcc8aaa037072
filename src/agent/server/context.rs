//! The shared state of an agent. Request handlers get all of it, and each feature gets only the
//! parts that it needs.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::blobs::BlobKind;
use raptor_api::fleet::{FailureForecast, PlanWithout};
use raptor_api::transport::{RawRequest, RawResponse, Transport};
use raptor_api::{
    AgentError, CertificateStatus, ClientError, Duplex, EchoReport, EchoRequest, MetricFamily,
    PlanRequest,
};
use raptor_machines::config::{AcceptConfig, ArtefactDirectory, Home};
use raptor_model::{AppName, AppRecord, NodeId, SecretKey};
use raptor_planner::machines::FleetPlan;
use raptor_planner::machines::fleet::forecast::plan_with_replacements;
use raptor_store::secrets::{Decryptor, Vault};
use tokio::sync::watch;

use crate::alerts::delivery::{FailureByTarget, Notifier};
use crate::bans::{BanContext, Bans};
use crate::blobs::artefact_fetcher::DownloadErrors;
use crate::blobs::fetch::Blobs;
use crate::blobs::images::Images;
use crate::cluster::Cluster;
use crate::cluster::controller_driver::ControllerDriver;
use crate::cluster::handle::{Command, EventLoopHandle};
use crate::cluster::observations::FleetObservation;
use crate::fleet::{FleetHandle, FleetRequests, FleetSnapshot};
use crate::host::Host;
use crate::ingress::certificates;
use crate::journal::JournalHandle;
use crate::node::FeatureHandles;
use crate::peers::api::MemberApi;
use crate::peers::caller::Caller;
use crate::peers::client::PeerClient;
use crate::ring::{RingContext, RingState};
use crate::scheduler::forecast::{ForecastContext, forecast};
use crate::scheduler::handle::{AssumedDeploy, SchedulerHandle};
use crate::scheduler::member_link::{AgentLink, MemberLink};
use crate::server::peer_limit::PeerLimit;
use crate::server::presence::PresenceTable;
use crate::server::routes::dispatch_in_process;
use crate::tasks::data_guard::DataGuard;
use crate::tasks::handle::TasksHandle;
use crate::upgrade::UpgradeContext;
use crate::usage::UsageMeter;
use crate::volumes::{VolumeContext, VolumeState};

/// The maximum number of connections that one member may have to ports of this machine. These
/// connections are long-lived, and must leave capacity for that member's other requests.
pub(super) const PORT_CONNECTIONS_PER_PEER_MAX: usize = 96;

/// The longest timeout that a caller may set for a ping.
const ECHO_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Gives a request handler access to all parts of the agent, and identifies the caller. Clones are
/// cheap.
#[derive(Clone)]
pub struct AgentContext {
    parts: Arc<AgentParts>,
    caller: Caller,
    /// The member that sent the request, or `None` if the request comes from this machine.
    peer: Option<NodeId>,
}

struct AgentParts {
    host: Arc<dyn Host>,
    me: NodeId,
    handle: EventLoopHandle,
    cluster: Cluster,
    driver: ControllerDriver,
    client: PeerClient,
    features: FeatureHandles,
    blobs: Blobs,
    bans: Arc<Bans>,
    images: Images,
    home: Home,
    data_guard: DataGuard,
    copies: Arc<VolumeState>,
    ring: Arc<RingState>,
    presence: Mutex<PresenceTable>,
    api: MemberApi,
    scheduler: SchedulerHandle,
    download_errors: DownloadErrors,
    notify_failures: FailureByTarget,
    port_connections: PeerLimit,
    usage: UsageMeter,
}

impl AgentContext {
    /// Creates the agent's features. Also returns the queue of requests that the fleet controller
    /// must serve.
    pub(crate) fn new(
        host: Arc<dyn Host>,
        key: &SecretKey,
        handle: EventLoopHandle,
        cluster: Cluster,
        client: PeerClient,
        accept: AcceptConfig,
        home: &Home,
    ) -> (Self, FleetRequests) {
        let me = key.node_id();
        let (fleet, queue) = FleetHandle::new();
        let features = FeatureHandles {
            watchers: watch::Sender::default(),
            vault: Arc::new(Vault::new(vec![Decryptor::member(key)])),
            fleet,
            tasks: TasksHandle::new(cluster.view().clone(), accept),
            journal: JournalHandle::new(home, key, cluster.id(), &handle, &client),
            https_problems: watch::Sender::default(),
        };
        let vault = Arc::clone(&features.vault);
        let blobs = Blobs::new(home, cluster.clone(), client.clone());
        let images = Images::new(
            host.docker_binary(),
            blobs.clone(),
            cluster.clone(),
            client.clone(),
            vault,
        );
        let usage = UsageMeter::new(Arc::clone(&host), home.clone(), features.tasks.clone());

        let parts = Arc::new_cyclic(|parts| AgentParts {
            api: MemberApi::new(
                cluster.clone(),
                client.clone(),
                Arc::new(InProcessTransport(Weak::clone(parts))),
            ),
            host,
            me,
            handle,
            driver: ControllerDriver::new(cluster.view().clone()),
            cluster,
            client,
            features,
            blobs,
            bans: Arc::new(Bans::new(home, me)),
            images,
            home: home.clone(),
            data_guard: DataGuard::new(home),
            copies: Arc::new(VolumeState::new(home)),
            ring: Arc::new(RingState::new(key, home)),
            presence: Mutex::default(),
            scheduler: SchedulerHandle::default(),
            download_errors: DownloadErrors::default(),
            notify_failures: FailureByTarget::default(),
            port_connections: PeerLimit::new(PORT_CONNECTIONS_PER_PEER_MAX),
            usage,
        });
        (Self { parts, caller: Caller::Owner, peer: None }, queue)
    }

    pub(crate) fn ban_context(&self) -> BanContext {
        BanContext {
            bans: Arc::clone(&self.parts.bans),
            cluster: self.cluster().clone(),
            api: self.api().clone(),
        }
    }

    pub(crate) fn notifier(&self) -> Notifier {
        Notifier {
            host: Arc::clone(&self.parts.host),
            cluster: self.cluster().clone(),
            api: self.api().clone(),
            vault: Arc::clone(self.vault()),
            failures: Arc::clone(&self.parts.notify_failures),
        }
    }

    pub(crate) fn ring_context(&self) -> RingContext {
        RingContext {
            ring: Arc::clone(&self.parts.ring),
            cluster: self.cluster().clone(),
            api: self.api().clone(),
        }
    }

    pub(crate) fn upgrade_context(&self) -> UpgradeContext {
        UpgradeContext {
            cluster: self.cluster().clone(),
            tasks: self.tasks().clone(),
            artefacts: self.artefacts().clone(),
            download_errors: self.download_errors().clone(),
        }
    }

    pub(crate) fn volume_context(&self) -> VolumeContext {
        VolumeContext {
            copies: Arc::clone(&self.parts.copies),
            host: Arc::clone(&self.parts.host),
            link: self.member_link(),
            vault: Arc::clone(self.vault()),
            data_guard: self.data_guard().clone(),
            home: self.home().clone(),
            cluster: self.cluster().clone(),
            driver: self.controller_driver().clone(),
            api: self.api().clone(),
            peers: self.peers().clone(),
            tasks: self.tasks().clone(),
            journal: self.journal().clone(),
            images: self.images().clone(),
            project_files: self.project_files().clone(),
            caller: self.caller,
        }
    }

    pub(crate) fn member_link(&self) -> Arc<dyn MemberLink> {
        Arc::new(AgentLink {
            cluster: self.cluster().clone(),
            api: self.api().clone(),
            peers: self.peers().clone(),
            journal: self.journal().clone(),
            tasks: self.tasks().clone(),
            images: self.images().clone(),
        })
    }

    /// Predicts what would happen to the apps without some members. This works only on the
    /// coordinator.
    pub(crate) async fn forecast(
        &self,
        request: &PlanWithout,
    ) -> Result<FailureForecast, AgentError> {
        let context = ForecastContext {
            cluster: self.cluster().clone(),
            scheduler: self.scheduler().clone(),
            link: self.member_link(),
        };
        forecast(&context, self.fleet_snapshot().await?.view, request).await
    }

    pub(crate) fn api(&self) -> &MemberApi {
        &self.parts.api
    }

    pub(crate) fn scheduler(&self) -> &SchedulerHandle {
        &self.parts.scheduler
    }

    pub(crate) fn features(&self) -> &FeatureHandles {
        &self.parts.features
    }

    pub(crate) fn download_errors(&self) -> &DownloadErrors {
        &self.parts.download_errors
    }

    pub(crate) fn presence(&self) -> &Mutex<PresenceTable> {
        &self.parts.presence
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.parts.cluster
    }

    pub(crate) fn controller_driver(&self) -> &ControllerDriver {
        &self.parts.driver
    }

    /// Returns the context for a request of the member `peer`, which has the rights of `caller`.
    pub(super) fn with_caller(&self, peer: NodeId, caller: Caller) -> Self {
        Self { parts: Arc::clone(&self.parts), caller, peer: Some(peer) }
    }

    pub(super) fn peer(&self) -> Option<NodeId> {
        self.peer
    }

    /// Returns the per-member limit on connections to ports of this machine.
    pub(super) fn port_connection_limit(&self) -> &PeerLimit {
        &self.parts.port_connections
    }

    pub(crate) fn host(&self) -> &dyn Host {
        &*self.parts.host
    }

    pub(crate) fn peers(&self) -> &PeerClient {
        &self.parts.client
    }

    pub(crate) fn caller(&self) -> Caller {
        self.caller
    }

    pub(crate) fn blobs(&self) -> &Blobs {
        &self.parts.blobs
    }

    pub(crate) fn artefacts(&self) -> &ArtefactDirectory {
        self.blobs().artefacts(BlobKind::Artefact)
    }

    pub(crate) fn project_files(&self) -> &ArtefactDirectory {
        self.blobs().artefacts(BlobKind::ProjectFile)
    }

    pub(crate) fn images(&self) -> &Images {
        &self.parts.images
    }

    pub(crate) fn vault(&self) -> &Arc<Vault> {
        &self.parts.features.vault
    }

    /// Returns whether this agent is the elected coordinator and has made its first plan.
    pub fn is_coordinator(&self) -> bool {
        self.scheduler().reports.borrow().is_some()
    }

    /// Returns the id of this member.
    pub fn me(&self) -> NodeId {
        self.parts.me
    }

    /// Returns the handle through which this member's tasks are inspected and controlled.
    pub fn tasks(&self) -> &TasksHandle {
        &self.parts.features.tasks
    }

    /// Returns a receiver that is signalled when the document, the members or the routes change.
    pub(crate) fn watch_changes(&self) -> watch::Receiver<()> {
        self.parts.features.watchers.subscribe()
    }

    pub(crate) fn journal(&self) -> &JournalHandle {
        &self.parts.features.journal
    }

    pub(crate) fn home(&self) -> &Home {
        &self.parts.home
    }

    pub(crate) fn data_guard(&self) -> &DataGuard {
        &self.parts.data_guard
    }

    pub(crate) fn usage(&self) -> &UsageMeter {
        &self.parts.usage
    }

    pub(crate) async fn metrics(&self) -> Result<Vec<MetricFamily>, AgentError> {
        let mut families = self.parts.handle.ask(Command::Metrics).await?;
        let host_groups = self.parts.cluster.observe_fleet().await?.host_groups;
        let protects = |standby| !host_groups.are_on_same_host(standby, self.me());
        families.extend(self.parts.features.tasks.metrics(protects).await);
        families.extend(certificates::metrics(&self.parts.cluster.document(), self.vault()));
        families.extend(self.usage().metrics().await?);
        families.extend(self.parts.ring.metrics());
        families.extend(self.journal().metrics());
        Ok(families)
    }

    /// Returns the planner's input if the revision of `app` in `request` were
    /// deployed now.
    pub(crate) fn assume_deploy(
        &self,
        app: &AppName,
        record: Option<&AppRecord>,
        request: &PlanRequest,
        seen: &FleetObservation,
    ) -> Result<AssumedDeploy, AgentError> {
        self.parts.scheduler.assume_deploy(&self.parts.features.vault, app, record, request, seen)
    }

    /// Returns the certificate status of every hostname that is published over HTTPS.
    pub(crate) fn certificate_statuses(&self) -> Vec<CertificateStatus> {
        certificates::statuses(&self.parts.cluster.document(), self.vault())
    }

    /// Returns a transport that calls this agent's API without a socket, with the rights of the
    /// machine's owner.
    pub fn in_process_transport(&self) -> Arc<dyn Transport> {
        Arc::new(InProcessTransport(Arc::downgrade(&self.parts)))
    }

    /// Returns the machines that the cluster will create and destroy next, as this member plans it.
    pub(crate) async fn fleet_plan(&self) -> Result<FleetPlan, AgentError> {
        Ok(plan_with_replacements(&self.fleet_snapshot().await?.view))
    }

    pub(crate) async fn fleet_snapshot(&self) -> Result<FleetSnapshot, AgentError> {
        self.parts.features.fleet.snapshot().await.ok_or_else(AgentError::stopping)
    }

    pub(crate) fn event_loop(&self) -> &EventLoopHandle {
        &self.parts.handle
    }

    /// Pings a member and waits for the response. The report is empty if the request's timeout
    /// expires first.
    pub(crate) async fn ping_member(&self, request: EchoRequest) -> Result<EchoReport, AgentError> {
        let limit = Duration::from_millis(request.timeout_ms).min(ECHO_TIMEOUT_MAX);
        let ping = self.parts.handle.ask(|reply| Command::Echo(request, reply));
        let no_response = Ok(EchoReport { answer: None, error: None });
        tokio::time::timeout(limit, ping).await.unwrap_or(no_response)
    }

    pub(crate) async fn open_gateway_stream(
        &self,
        node: NodeId,
    ) -> Result<Box<dyn Duplex>, AgentError> {
        self.parts.client.open_gateway_stream(node).await
    }
}

/// Passes requests to the handlers without a connection. The reference is weak, because the agent
/// owns its transport.
struct InProcessTransport(Weak<AgentParts>);

#[async_trait]
impl Transport for InProcessTransport {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        let parts = self.0.upgrade().ok_or_else(AgentError::stopping)?;
        dispatch_in_process(AgentContext { parts, caller: Caller::Owner, peer: None }, request)
            .await
    }
}
