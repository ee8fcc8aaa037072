//! Every request that an agent answers: its method, its path and its answer.
//!
//! A request is one value. The fields that its path names go there. The others go into the query of a `GET`,
//! and otherwise into a JSON body. `docs/reference/api.md` describes the routes for users.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use raptor_model::lease::LeaseState;
use raptor_model::snapshot::StoreReport;
use raptor_model::{Event, EventKind, Member, Name, NewEvent, NodeId, Stamp, Timestamp};
use raptor_planner::computers::Computers;
use raptor_planner::machines::FleetPlan;
use raptor_planner::services::Step;
use raptor_planner::services::evacuation::EvacuationPlan;
use raptor_planner::services::plan::MovePlan;
use raptor_planner::services::survey::{Inventory, MemberInventory, Survey};
use raptor_planner::upgrade::UpgradeView;
use raptor_store::document::{Authorship, HistoryEntry};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bans::{
    AddBans, BanChange, BanCheck, BanOverview, CheckBans, CompareBans, ListBans, PushBans,
    RemoveBans,
};
use crate::blobs::{GetBlob, PutBlob};
use crate::controllers::ControllerStatus;
use crate::fleet::{
    ChangePoolKey, DestroyMachine, Forecast, PlanWithout, SpareReports, VisitSpareHosts,
};
use crate::notify::{CallTarget, DeliveryResult, TestTarget};
use crate::one_off::{PlaceRun, RunPlace, RunProgress, RunRequest, RunUpdate, StartRun};
use crate::ring::{Lap, NextLap, NextLapAnswer, OfferToken, PassToken, TokenChallenge, WatchRing};
use crate::snapshots::{
    BackUpVolumes, CheckStore, CloseStore, DrainMember, FetchAppFiles, ForgetSnapshot,
    GetComputers, GetDataRefusal, GetEngineId, GetStoreFile, ListBackedUpSnapshots,
    ListOwnSnapshots, ListSnapshots, ListStoreFiles, MoveData, Moved, OpenStore, PlanEvacuation,
    PlanMoves, PutStoreFile, RecoverVolume, Recovery, RefuseData, RequestLease, RestoreSnapshots,
    RestoreVolumes, Restored, RevokeLease, SnapshotList, SnapshotReceipt, StoreCheck, StoreSession,
    SuspendFailover, TakeSnapshot, VolumesBackedUp,
};
use crate::usage::{
    ClusterUsage, GetOwnUsage, GetOwnUsageHistory, GetUsage, GetUsageHistory, OwnUsage,
    UsageHistory,
};
use crate::{
    AdmitRequest, AgentError, AgentStatus, AppImage, AppReports, AppStatus, BootstrapInfo,
    BringImage, CertificateStatus, CommandRequest, DocumentLogLine, EchoReport, EchoRequest,
    ExecEvent, ExecRequest, ExecStream, ExportImage, FindImages, FindLayers, ImageContent,
    ImageReport, IssuedTicket, JsonLines, LayerReport, LoadReport, LogRecord, LogsRequest,
    MemberReport, MeshView, MetricFamily, PinImage, PinnedImage, PlanRequest, PrefetchImage,
    Presence, SshInfo, TaskAction, TaskCommand, TaskReport, TerminalRequest, TicketRequest,
    TicketRow, Update, UpgradedStream, VolumeReport, VolumeRequest, WatchRequest, WriteRequest,
};

/// A request to an agent.
pub trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A JSON value, [`JsonLines`], an [`UpgradedStream`], or the [`Bytes`] of a file.
    type Answer;
    const METHOD: Method;
    /// Whether the fields are sent in the query string instead of a JSON body.
    const USES_QUERY: bool;
    /// `{name}` stands for the field of that name.
    const PATH: &'static str;
    /// How long a caller on the agent's socket waits for the whole answer.
    const TIMEOUT: Option<Duration>;
    /// The `Upgrade` token, if the answer is an [`UpgradedStream`].
    const PROTOCOL: &'static str = "raptor-stream";
}

/// For answers that need no other machine.
const QUICK: Option<Duration> = Some(Duration::from_secs(10));

/// For requests that involve other machines or the disk.
const SLOW: Option<Duration> = Some(Duration::from_secs(60));

/// For streams, and for work that grows with the size of a file.
const UNLIMITED: Option<Duration> = None;

/// How long an agent holds back the answer to [`WatchApps`] while nothing changes.
pub const WATCH_TIME: Duration = Duration::from_secs(10);

/// [`WATCH_TIME`], and the time that the agent may wait for a new coordinator.
const WATCH: Option<Duration> = Some(Duration::from_secs(30));

/// The method and the path template of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub method: Method,
    pub path: &'static str,
}

macro_rules! routes {
    ($(
        $method:ident $path:literal $request:ty => $answer:ty, $timeout:ident $(, $protocol:literal)?;
    )*) => {
        /// The routes of all requests.
        pub static ROUTES: &[Route] = &[$(Route { method: Method::$method, path: $path }),*];

        $(impl Request for $request {
            type Answer = $answer;
            const METHOD: Method = Method::$method;
            const USES_QUERY: bool = matches!(stringify!($method).as_bytes(), b"GET" | b"PUT");
            const PATH: &'static str = $path;
            const TIMEOUT: Option<Duration> = $timeout;
            $(const PROTOCOL: &'static str = $protocol;)?
        })*
    };
}

routes! {
    GET    "/v1/status"                       GetStatus => AgentStatus, QUICK;
    GET    "/v1/controllers"                  ListControllers => Vec<ControllerStatus>, QUICK;
    GET    "/v1/metrics"                      GetMetrics => Vec<MetricFamily>, QUICK;
    GET    "/v1/usage"                        GetUsage => ClusterUsage, SLOW;
    GET    "/v1/usage/history"                GetUsageHistory => UsageHistory, SLOW;
    POST   "/v1/stop"                         StopAgent => (), SLOW;

    GET    "/v1/members"                      ListMembers => Vec<Member>, QUICK;
    POST   "/v1/members"                      AdmitRequest => BootstrapInfo, SLOW;
    DELETE "/v1/members/{node}"               Evict => Member, SLOW;
    POST   "/v1/self-eviction"                EvictSelf => (), SLOW;
    POST   "/v1/eviction-notice"              DeliverEviction => bool, QUICK;
    POST   "/v1/peers"                        BootstrapInfo => (), SLOW;
    POST   "/v1/rejoin"                       Rejoin => (), SLOW;
    GET    "/v1/tickets"                      ListTickets => Vec<TicketRow>, QUICK;
    POST   "/v1/tickets"                      TicketRequest => IssuedTicket, SLOW;
    DELETE "/v1/tickets/{id}"                 RevokeTicket => (), SLOW;
    GET    "/v1/plan"                         GetFleetPlan => FleetPlan, QUICK;
    POST   "/v1/plan/without"                 PlanWithout => Forecast, SLOW;
    POST   "/v1/pool/key"                     ChangePoolKey => String, SLOW;
    POST   "/v1/pool/visits"                  VisitSpareHosts => SpareReports, UNLIMITED;
    POST   "/v1/machines/destroy"             DestroyMachine => (), UNLIMITED;

    GET    "/v1/upgrade"                      GetUpgrade => UpgradeView, QUICK;
    GET    "/v1/watch"                        WatchRequest => JsonLines<Update>, UNLIMITED;
    POST   "/v1/notify/{target}/test"         TestTarget => DeliveryResult, SLOW;
    POST   "/v1/notify/{target}/call"         CallTarget => DeliveryResult, SLOW;
    GET    "/v1/events"                       ListEvents => Vec<Event>, QUICK;
    POST   "/v1/events"                       NewEvent => Event, SLOW;

    GET    "/v1/document"                     GetDocument => Value, QUICK;
    POST   "/v1/document"                     WriteRequest => (), SLOW;
    GET    "/v1/document/log"                 GetDocumentLog => Vec<DocumentLogLine>, QUICK;
    GET    "/v1/document/log/{id}"            GetDocumentEntry => HistoryEntry, QUICK;
    GET    "/v1/document/authorship"          GetAuthorship => Authorship, SLOW;
    GET    "/v1/blobs/{kind}/{digest}"        GetBlob => Bytes, UNLIMITED;
    PUT    "/v1/blobs/{kind}/{digest}"        PutBlob => (), UNLIMITED;
    GET    "/v1/project-files"                ListProjectFiles => BTreeSet<String>, QUICK;

    GET    "/v1/mesh"                         GetMesh => MeshView, SLOW;
    POST   "/v1/echo"                         EchoRequest => EchoReport, SLOW;
    GET    "/v1/ring"                         WatchRing => JsonLines<Lap>, UNLIMITED;
    GET    "/v1/ssh/{node}"                   GetSshInfo => SshInfo, QUICK;
    POST   "/v1/exec"                         ExecRequest => JsonLines<ExecEvent>, UNLIMITED;
    GET    "/v1/terminal/{node}"              OpenTerminal => UpgradedStream, UNLIMITED, "raptor-terminal";
    GET    "/v1/connect/{node}/{port}"        OpenPort => UpgradedStream, UNLIMITED;
    GET    "/v1/gateways/{node}" OpenGateway => UpgradedStream, UNLIMITED;
    GET    "/v1/relay/{node}"                 OpenRelay => UpgradedStream, UNLIMITED;

    GET    "/v1/bans"                         ListBans => BanOverview, SLOW;
    POST   "/v1/bans"                         AddBans => BanChange, SLOW;
    DELETE "/v1/bans"                         RemoveBans => BanChange, SLOW;

    GET    "/v1/apps"                         ListApps => Vec<AppStatus>, QUICK;
    GET    "/v1/apps/watch"                   WatchApps => Versioned<Vec<AppStatus>>, WATCH;
    POST   "/v1/apps/{app}/plan"              PlanRequest => Vec<Step>, SLOW;
    GET    "/v1/apps/{app}/secrets"           GetAppSecrets => StoredSecrets, SLOW;
    POST   "/v1/apps/{app}/command"           CommandRequest => TaskCommand, SLOW;
    POST   "/v1/apps/{app}/run"               RunRequest => JsonLines<RunUpdate>, UNLIMITED;
    GET    "/v1/apps/{app}/logs"              LogsRequest => JsonLines<LogRecord>, UNLIMITED;
    POST   "/v1/survey"                       Survey => Vec<MemberInventory>, SLOW;
    GET    "/v1/certificates"                 ListCertificates => Vec<CertificateStatus>, QUICK;
    GET    "/v1/volumes"                      ListVolumes => Vec<VolumeReport>, SLOW;
    POST   "/v1/volumes"                      CreateVolume => (), SLOW;
    DELETE "/v1/volumes"                      RemoveVolume => (), SLOW;
    POST   "/v1/volumes/backup"               BackUpVolumes => VolumesBackedUp, UNLIMITED;
    GET    "/v1/volumes/backup"               ListBackedUpSnapshots => SnapshotList, UNLIMITED;
    POST   "/v1/volumes/backup/fetch"         FetchAppFiles => Vec<String>, UNLIMITED;
    POST   "/v1/volumes/recover"              RecoverVolume => Recovery, UNLIMITED;
    GET    "/v1/computers"                    GetComputers => Computers, SLOW;
    GET    "/v1/computers/engine"             GetEngineId => Option<String>, QUICK;
    POST   "/v1/evacuations/plan"             PlanEvacuation => EvacuationPlan, SLOW;
    POST   "/v1/evacuations/refuse-data"      RefuseData => (), SLOW;
    GET    "/v1/evacuations/refusal"          GetDataRefusal => bool, QUICK;
    GET    "/v1/tasks"                        PollTasks => Vec<PolledMember>, SLOW;
    POST   "/v1/leases/suspend"               SuspendFailover => (), SLOW;
    POST   "/v1/moves/plan"                   PlanMoves => MovePlan, SLOW;
    POST   "/v1/moves"                        MoveData => Moved, UNLIMITED;
    POST   "/v1/moves/drain"                  DrainMember => Vec<Result<Moved, AgentError>>, UNLIMITED;
    GET    "/v1/snapshots"                    ListSnapshots => SnapshotList, SLOW;
    POST   "/v1/snapshots"                    TakeSnapshot => SnapshotReceipt, UNLIMITED;
    DELETE "/v1/snapshots"                    ForgetSnapshot => (), UNLIMITED;
    POST   "/v1/snapshots/check"              CheckStore => StoreCheck, UNLIMITED;
    POST   "/v1/volumes/restore"              RestoreVolumes => Restored, UNLIMITED;
    POST   "/v1/snapshots/restore"            RestoreSnapshots => Restored, UNLIMITED;

    GET    "/v1/images"                       ListImages => Vec<AppImage>, QUICK;
    POST   "/v1/images/find"                  FindImages => Vec<ImageReport>, SLOW;
    POST   "/v1/images/pin"                   PinImage => PinnedImage, SLOW;
    POST   "/v1/images/layers"                FindLayers => LayerReport, SLOW;
    POST   "/v1/images/load"                  ImageContent => LoadReport, UNLIMITED;

    // Between members. Workers get only the requests in `agent/peers/worker_responses.rs`.
    GET    "/v1/mesh/own"                     GetOwnMesh => MeshView, QUICK;
    GET    "/v1/usage/own"                    GetOwnUsage => OwnUsage, QUICK;
    GET    "/v1/usage/own/history"            GetOwnUsageHistory => UsageHistory, QUICK;
    POST   "/v1/exec/own"                     RunProgram => JsonLines<ProgramEvent>, UNLIMITED;
    GET    "/v1/terminals/own"                OpenOwnTerminal => UpgradedStream, UNLIMITED, "raptor-terminal";
    GET    "/v1/ports/own/{port}"             OpenOwnPort => UpgradedStream, UNLIMITED;
    GET    "/v1/apps/reports"                 GetAppReports => Versioned<AppReports>, QUICK;
    GET    "/v1/apps/member"                  GetMemberReport => MemberReport, SLOW;
    POST   "/v1/apps/member"                  PerformActions => MemberReport, SLOW;
    GET    "/v1/apps/member/log"              GetLastLines => Vec<String>, QUICK;
    POST   "/v1/apps/{app}/task-command"      GetOwnCommand => Vec<String>, QUICK;
    POST   "/v1/runs/place"                   PlaceRun => RunPlace, SLOW;
    POST   "/v1/runs/own"                     StartRun => JsonLines<RunProgress>, UNLIMITED;
    POST   "/v1/apps/{app}/logs"              GetOwnLogs => JsonLines<Option<LogRecord>>, UNLIMITED;
    POST   "/v1/presence"                     RenewPresence => Vec<Presence>, QUICK;
    GET    "/v1/volumes/own"                  ListOwnVolumes => Vec<VolumeReport>, QUICK;
    DELETE "/v1/volumes/own"                  RemoveOwnVolume => (), SLOW;
    GET    "/v1/snapshots/own"                ListOwnSnapshots => Vec<StoreReport>, QUICK;
    POST   "/v1/leases"                       RequestLease => LeaseState, SLOW;
    DELETE "/v1/leases"                       RevokeLease => (), SLOW;
    POST   "/v1/stores"                       OpenStore => StoreSession, UNLIMITED;
    POST   "/v1/stores/{session}"             CloseStore => Option<u64>, SLOW;
    GET    "/v1/stores/{session}/{kind}"      ListStoreFiles => Vec<(String, u32)>, SLOW;
    GET    "/v1/stores/{session}/{kind}/{id}" GetStoreFile => Bytes, UNLIMITED;
    PUT    "/v1/stores/{session}/{kind}/{id}" PutStoreFile => (), UNLIMITED;
    POST   "/v1/survey/own"                   SurveyMember => Inventory, SLOW;
    POST   "/v1/ring/lap"                     NextLap => NextLapAnswer, QUICK;
    GET    "/v1/ring/token"                   OfferToken => TokenChallenge, QUICK;
    POST   "/v1/ring/token"                   PassToken => (), QUICK;
    POST   "/v1/bans/check"                   CheckBans => BanCheck, SLOW;
    POST   "/v1/bans/compare"                 CompareBans => Option<Vec<u64>>, QUICK;
    POST   "/v1/bans/push"                    PushBans => (), QUICK;
    POST   "/v1/images/prefetch"              PrefetchImage => (), UNLIMITED;
    POST   "/v1/images/export"                ExportImage => ImageContent, UNLIMITED;
    POST   "/v1/images/bring"                 BringImage => LoadReport, UNLIMITED;
}

/// The state of the agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetStatus;

/// The metrics of the agent, its tasks and the gateway.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMetrics;

/// The last result of each of the agent's controllers.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListControllers;

/// Stops the agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct StopAgent {
    /// Whether it first announces that it will not restart by itself.
    #[serde(default)]
    pub leave: bool,
}

/// All members in the document.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListMembers;

/// Removes a member's key from the cluster. See [`crate::ApiClient::send_eviction`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Evict {
    /// A name, an id, or a unique prefix of an id.
    pub node: String,
    /// Skips the check that the member has no data left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// True if the caller destroys the member's machine next, and has not checked its disk. The member must be
    /// reachable then, and the members inside its machine must have no data either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub destroys_machine: bool,
}

/// Lets another full member evict the member that gets this request. An agent that wrote its own eviction would exit
/// even if nobody else had received it, and its key would stay valid.
#[derive(Debug, Serialize, Deserialize)]
pub struct EvictSelf {
    /// See [`Evict::force`].
    pub force: bool,
}

/// Shows an agent the proof of its own eviction. The fields come from its record in another member's document.
/// The response is true if the proof is valid. The agent then removes its tasks, and exits.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeliverEviction {
    pub added_at: Timestamp,
    pub eviction_proof: Value,
}

/// Makes the agent reconnect to missing members at once.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rejoin;

/// The valid tickets.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTickets;

/// Makes a ticket invalid.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeTicket {
    pub id: String,
}

/// Which machines the members are about to create or destroy.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetFleetPlan;

/// The latest upgrade, and how far each member is.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetUpgrade;

/// Events of the journal, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ListEvents {
    pub kind: Option<EventKind>,
    pub since: Option<Timestamp>,
    /// Only the latest so many of those that match.
    pub limit: Option<usize>,
}

/// The document. It is answered when all of it is on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct GetDocument {
    /// The top-level keys to return, joined by commas. `None` returns the whole document.
    pub sections: Option<String>,
}

/// The latest changes of the document, newest first.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDocumentLog {
    /// How many; 100 by default.
    pub limit: Option<u32>,
    /// Leaves out the changes that do not touch the configuration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_config: bool,
}

/// One change of the document.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDocumentEntry {
    /// Its id, or a unique prefix of it.
    pub id: String,
}

/// The SHA-256 of all manifests and packs of project folders that the member has.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListProjectFiles;

/// Who wrote what the document says now, and this member's history.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetAuthorship;

/// The secrets that deploys of an app have stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetAppSecrets {
    pub app: String,
}

/// It has no `Debug`, so that no log gets it.
#[derive(Serialize, Deserialize)]
pub struct StoredSecrets {
    /// For the ids of new values.
    pub key: String,
    /// By name, those that the member can read.
    pub values: BTreeMap<String, String>,
}

/// The links and routes of the mesh.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMesh {
    /// The member whose view is wanted; none: the one that is asked.
    pub node: Option<String>,
}

/// The links and routes of the member that receives this request. Unlike [`GetMesh`], it is never forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnMesh;

/// Runs a program on the member that receives this request. The program is killed when the caller disconnects.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunProgram {
    /// The program and its arguments. No shell is involved.
    pub argv: Vec<String>,
    pub timeout_ms: u64,
    /// The program's standard input, as base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub input: String,
}

/// One line of the response to [`RunProgram`]. It names no member, so that no member can speak for another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ProgramEvent {
    /// The member has accepted the program.
    Started,
    /// Output of the program, as base64.
    Output { stream: ExecStream, data: String },
    /// The exit status, or 128 + N after signal N. This is the last event.
    Exited { status: i32 },
    /// The program never ran, or was stopped. This is the last event.
    Failed { reason: String },
    /// An event of a newer version, which callers skip.
    #[serde(other)]
    Unknown,
}

/// How to reach a member's `sshd`.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetSshInfo {
    /// A name, an id, or a unique prefix of an id.
    pub node: String,
}

/// Opens a terminal on a member. The stream carries [`crate::terminal_frame`] frames.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenTerminal {
    node: String,
    rows: u16,
    columns: u16,
    term: String,
    /// A JSON list, because a query has no lists.
    #[serde(default)]
    argv: String,
}

impl OpenTerminal {
    pub fn new(node: &str, terminal: TerminalRequest) -> Self {
        let TerminalRequest { rows, columns, term, argv } = terminal;
        Self { node: node.to_owned(), rows, columns, term, argv: Value::from(argv).to_string() }
    }

    /// The member and its terminal. Fails if `argv` is not a JSON list.
    pub fn into_parts(self) -> serde_json::Result<(String, TerminalRequest)> {
        let Self { node, rows, columns, term, argv } = self;
        Ok((node, OpenOwnTerminal { rows, columns, term, argv }.into_terminal()?))
    }
}

/// Like [`OpenTerminal`], but only for the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenOwnTerminal {
    rows: u16,
    columns: u16,
    term: String,
    /// A JSON list, because a query has no lists.
    #[serde(default)]
    argv: String,
}

impl OpenOwnTerminal {
    pub fn new(terminal: TerminalRequest) -> Self {
        let TerminalRequest { rows, columns, term, argv } = terminal;
        Self { rows, columns, term, argv: Value::from(argv).to_string() }
    }

    /// Returns the requested terminal.
    ///
    /// # Errors
    ///
    /// Fails if `argv` is not a JSON list.
    pub fn into_terminal(self) -> serde_json::Result<TerminalRequest> {
        let Self { rows, columns, term, argv } = self;
        let argv = if argv.is_empty() { Vec::new() } else { serde_json::from_str(&argv)? };
        Ok(TerminalRequest { rows, columns, term, argv })
    }
}

/// Opens a byte stream to a TCP port of a member.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenPort {
    /// A name, an id, or a unique prefix of an id.
    pub node: String,
    pub port: u16,
}

/// Like [`OpenPort`], but only for the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenOwnPort {
    /// The port, on the machine's loopback or mesh address.
    pub port: u16,
}

/// Opens a byte stream to the gateway of another member, for that of this computer.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenGateway {
    pub node: NodeId,
}

/// Opens a stream of datagrams between the agent and a member that UDP does not reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRelay {
    pub node: NodeId,
}

/// All apps of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListApps;

/// All apps, as soon as they differ from what the caller has seen, or after [`WATCH_TIME`]. See
/// [`crate::ApiClient::wait_until`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct WatchApps {
    /// Limits the response to this app. Changes of other apps then cause no traffic.
    pub app: Option<String>,
    /// The version of the last answer. Without it the answer comes at once.
    pub after: Option<String>,
}

/// The state of all apps, with a version that a long poll can wait on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// A hash of `apps`, not a counter: it keeps its meaning when the agent restarts, when the coordinator
    /// changes, and on another member.
    pub version: String,
    pub apps: T,
}

impl<T: Serialize> Versioned<T> {
    pub fn new(apps: T) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(&apps).unwrap_or_default());
        Self { version: format!("{:016x}", hasher.finish()), apps }
    }
}

/// The certificates of all hosts that are published as `https`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListCertificates;

/// The volumes of all members.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListVolumes;

/// Creates an empty volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateVolume(pub VolumeRequest);

/// Removes a volume with its data, takes it out of the document, and records that in the journal.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveVolume(pub VolumeRequest);

/// The images that apps need, and who has them.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListImages;

/// What the coordinator knows about the apps. Other members refuse it as unavailable.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GetAppReports {
    /// Limits the response to this app.
    pub app: Option<String>,
    /// While the reports have this version, the answer is held back for a second.
    pub after: Option<String>,
    /// If they still have it then, they are left out of the answer.
    #[serde(default)]
    pub omits_known: bool,
}

/// Asks every member directly for its tasks. The state of an app omits the members that the coordinator cannot reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct PollTasks;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolledMember {
    pub name: Name,
    /// `None` if the member has not responded.
    pub tasks: Option<Vec<TaskReport>>,
}

/// What a member runs.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMemberReport {
    /// While the report has this version, the answer is held back for some seconds.
    pub after: u64,
}

/// The coordinator's orders to a member. The answer is what it runs then.
#[derive(Debug, Serialize, Deserialize)]
pub struct PerformActions {
    pub actions: Vec<TaskAction>,
    /// The states of the document that the coordinator has taken into account. A member with another stamp may know
    /// better, so it ignores all actions except fetches, which change no task.
    pub stamps: BTreeSet<Stamp>,
}

/// The last lines that a task of the member wrote.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetLastLines {
    pub task: String,
}

/// Like its content, but only for the tasks of the member that is asked. The response is the command alone,
/// so that the member cannot have it run elsewhere.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnCommand(pub CommandRequest);

/// The log of the member's own tasks. `null` follows the lines that were there when it was asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnLogs(pub LogsRequest);

/// Like its content, but only for the member that is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct SurveyMember(pub Survey);

/// Renews a lease with the member that keeps the list of those who are present. The answer is that list.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenewPresence {
    /// Random.
    pub lease: String,
    /// None ends the lease, or only asks.
    pub presence: Option<Presence>,
}

/// The volumes of the member that is asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListOwnVolumes;

/// Deletes the files of a volume on the member that receives this request. Unlike [`RemoveVolume`], it does
/// not record the deletion in the document, because a worker cannot write there.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveOwnVolume(pub VolumeRequest);
