//! The table of every request that an agent serves, with its HTTP method, path, response type and
//! timeout.
//!
//! A request is one value. The fields that its path template names go into the path. The other
//! fields go into the query string of a `GET` or `PUT`, and otherwise into a JSON body.
//! `docs/reference/api.md` describes the routes for users.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use raptor_model::lease::LeaseState;
use raptor_model::removal_order::RemovalProgress;
use raptor_model::snapshot::RepositoryReport;
use raptor_model::{
    AppName, Attempt, ClusterRecords, Event, EventKind, Member, Name, NewEvent, NodeId,
    SchedulingStamp, Timestamp,
};
use raptor_planner::host_groups::HostGroups;
use raptor_planner::machines::FleetPlan;
use raptor_planner::services::Step;
use raptor_planner::services::commands::AppCommand;
use raptor_planner::services::evacuation::EvacuationPlan;
use raptor_planner::services::member_report::{MemberReport, TaskAction};
use raptor_planner::services::plan::MovePlan;
use raptor_planner::services::plan::PlannedCopy;
use raptor_planner::services::restore::{RestoreSnapshots, RestoreVolumes};
use raptor_planner::services::status::{AppReports, AppStatus, TaskReport};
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
    ChangePoolKey, ChangeRemovalOrder, FailureForecast, GetRemovalProgress, PlanWithout,
    SpareReports, VisitSpareHosts,
};
use crate::notify::{CallTarget, DeliveryResult, TestTarget};
use crate::one_off::{PlaceRun, RunPlace, RunProgress, RunRequest, RunUpdate, StartRun};
use crate::relayed_target::{GetRelayedFile, RelayTarget};
use crate::ring::{
    Lap, NextLap, NextLapResponse, OfferToken, PassToken, TokenChallenge, WatchRing,
};
use crate::snapshots::{
    BackUpVolumes, CheckRepository, CloseRepository, CopyHistory, DrainMember, FetchAppFiles,
    ForgetSnapshot, GetDataRejection, GetEngineId, GetHosts, GetRepositoryFile, HandOver,
    ListBackedUpSnapshots, ListOwnSnapshots, ListRepositoryFiles, ListSnapshots, MoveData,
    OpenRepository, PlanEvacuation, PlanMoves, PutRepositoryFile, RecoverVolume, RejectData,
    RepositoryCheck, RepositorySession, RequestLease, RevokeLease, SnapshotList, SnapshotReceipt,
    SuspendFailover, TakeSnapshot, VolumeBackupResult, VolumeMoveResult, VolumeRecoveryResult,
    VolumeRestoreResult,
};
use crate::usage::{
    ClusterUsage, GetOwnUsage, GetOwnUsageHistory, GetUsage, GetUsageHistory, OwnUsage,
    UsageHistory,
};
use crate::{
    AdmitRequest, AgentError, AgentStatus, AppImage, BootstrapInfo, CertificateStatus,
    CommandRequest, CopyImage, DocumentLogLine, EchoReport, EchoRequest, ExecEvent, ExecRequest,
    ExecStream, ExportImage, FindImages, FindLayers, GetImageVolumes, ImageContent, ImageReport,
    IssuedTicket, JsonLines, LayerReport, LoadReport, LocateImage, LogRecord, LogsRequest,
    MeshView, MetricFamily, PinImage, PinnedImage, PlanCopies, PlanRequest, PrefetchImage,
    Presence, SshInfo, TagImage, TaskCommand, TerminalRequest, TicketRequest, TicketRow,
    UpgradedStream, VolumeReport, VolumeRequest, WatchRequest, WatchUpdate, WriteRequest,
};

/// A request to an agent's API. The implementing type determines the route and the type of the
/// response.
pub trait Request: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The type of the response: a JSON value, [`JsonLines`], an [`UpgradedStream`], or the
    /// [`Bytes`] of a file.
    type Response;
    /// The HTTP method of the route.
    const METHOD: Method;
    /// Whether the fields are sent in the query string instead of a JSON body.
    const USES_QUERY: bool;
    /// The path template of the route, in which `{name}` stands for the request's field of that
    /// name.
    const PATH: &'static str;
    /// How long a caller on the agent's socket waits for the whole response. `None` means no limit.
    const TIMEOUT: Option<Duration>;
    /// The value of the HTTP `Upgrade` header, if the response is an [`UpgradedStream`].
    const PROTOCOL: &'static str = "raptor-stream";
}

/// The timeout for requests that the agent serves without contacting another machine.
const QUICK: Option<Duration> = Some(Duration::from_secs(10));

/// The timeout for requests that involve other machines or the disk.
const SLOW: Option<Duration> = Some(Duration::from_secs(60));

/// No timeout, for streams and for work that grows with the size of a file.
const UNLIMITED: Option<Duration> = None;

/// How long an agent delays its response to the long poll [`WatchApps`] while nothing changes.
pub const LONG_POLL_DURATION: Duration = Duration::from_secs(10);

/// The timeout for [`WatchApps`]: [`LONG_POLL_DURATION`] plus the time that the agent may wait for
/// a new coordinator.
const WATCH: Option<Duration> = Some(Duration::from_secs(30));

/// The method and the path template of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The route's HTTP method.
    pub method: Method,
    /// The route's path template, such as `/v1/members/{node}`.
    pub path: &'static str,
}

/// Implements [`Request`] for each line of the table below, and lists all lines in [`ROUTES`].
macro_rules! routes {
    ($(
        $method:ident $path:literal $request:ty => $response:ty, $timeout:ident $(, $protocol:literal)?;
    )*) => {
        /// The routes of all requests.
        pub static ROUTES: &[Route] = &[$(Route { method: Method::$method, path: $path }),*];

        $(impl Request for $request {
            type Response = $response;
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
    POST   "/v1/plan/without"                 PlanWithout => FailureForecast, SLOW;
    POST   "/v1/pool/key"                     ChangePoolKey => String, SLOW;
    POST   "/v1/pool/visits"                  VisitSpareHosts => SpareReports, UNLIMITED;
    POST   "/v1/removals"                     ChangeRemovalOrder => (), QUICK;
    POST   "/v1/removals/progress"            GetRemovalProgress => RemovalProgress, QUICK;

    GET    "/v1/upgrade"                      GetUpgrade => UpgradeView, QUICK;
    GET    "/v1/watch"                        WatchRequest => JsonLines<WatchUpdate>, UNLIMITED;
    POST   "/v1/notify/{target}/test"         TestTarget => DeliveryResult, SLOW;
    POST   "/v1/notify/{target}/call"         CallTarget => DeliveryResult, SLOW;
    GET    "/v1/events"                       ListEvents => Vec<Event>, QUICK;
    POST   "/v1/events"                       NewEvent => Event, SLOW;

    GET    "/v1/document"                     GetDocument => ClusterRecords, QUICK;
    POST   "/v1/document"                     WriteRequest => (), SLOW;
    GET    "/v1/document/log"                 GetDocumentLog => Vec<DocumentLogLine>, QUICK;
    GET    "/v1/document/log/{id}"            GetDocumentEntry => HistoryEntry, QUICK;
    GET    "/v1/document/authorship"          GetAuthorship => Authorship, SLOW;
    GET    "/v1/blobs/{kind}/{digest}"        GetBlob => Bytes, UNLIMITED;
    PUT    "/v1/blobs/{kind}/{digest}"        PutBlob => (), UNLIMITED;
    GET    "/v1/project-files"                ListProjectFiles => BTreeSet<String>, QUICK;
    GET    "/v1/project-files/{manifest}"     HasSecondCopy => bool, QUICK;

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
    GET    "/v1/apps/watch"                   WatchApps => VersionedApps<Vec<AppStatus>>, WATCH;
    POST   "/v1/apps/{app}/plan"              PlanRequest => Vec<Step>, SLOW;
    POST   "/v1/apps/{app}/plan/copies"       PlanCopies => Vec<PlannedCopy>, SLOW;
    POST   "/v1/apps/{app}/changes"           AppCommand => CommandReceipt, SLOW;
    POST   "/v1/apps/{app}/changes/preview"   PreviewCommand => WriteRequest, QUICK;
    GET    "/v1/apps/{app}/secrets"           GetAppSecrets => StoredSecrets, SLOW;
    POST   "/v1/apps/{app}/command"           CommandRequest => TaskCommand, SLOW;
    POST   "/v1/apps/{app}/run"               RunRequest => JsonLines<RunUpdate>, UNLIMITED;
    GET    "/v1/apps/{app}/logs"              LogsRequest => JsonLines<LogRecord>, UNLIMITED;
    POST   "/v1/survey"                       Survey => Vec<MemberInventory>, SLOW;
    GET    "/v1/certificates"                 ListCertificates => Vec<CertificateStatus>, QUICK;
    GET    "/v1/volumes"                      ListVolumes => Vec<VolumeReport>, SLOW;
    POST   "/v1/volumes"                      CreateVolume => (), SLOW;
    DELETE "/v1/volumes"                      RemoveVolume => (), SLOW;
    POST   "/v1/volumes/backup"               BackUpVolumes => VolumeBackupResult, UNLIMITED;
    GET    "/v1/volumes/backup"               ListBackedUpSnapshots => SnapshotList, UNLIMITED;
    POST   "/v1/volumes/backup/fetch"         FetchAppFiles => Vec<String>, UNLIMITED;
    GET    "/v1/volumes/relays/{token}"       RelayTarget => UpgradedStream, UNLIMITED;
    POST   "/v1/volumes/recover"              RecoverVolume => VolumeRecoveryResult, UNLIMITED;
    GET    "/v1/computers"                    GetHosts => HostGroups, SLOW;
    GET    "/v1/computers/engine"             GetEngineId => Option<String>, QUICK;
    POST   "/v1/evacuations/plan"             PlanEvacuation => EvacuationPlan, SLOW;
    POST   "/v1/evacuations/refuse-data"      RejectData => (), SLOW;
    GET    "/v1/evacuations/refusal"          GetDataRejection => bool, QUICK;
    GET    "/v1/tasks"                        PollTasks => Vec<PolledMember>, SLOW;
    POST   "/v1/leases/suspend"               SuspendFailover => (), SLOW;
    POST   "/v1/leases/hand-over"             HandOver => Vec<String>, UNLIMITED;
    POST   "/v1/moves/plan"                   PlanMoves => MovePlan, SLOW;
    POST   "/v1/moves"                        MoveData => VolumeMoveResult, UNLIMITED;
    POST   "/v1/moves/drain"                  DrainMember => Vec<Result<VolumeMoveResult, AgentError>>, UNLIMITED;
    GET    "/v1/snapshots"                    ListSnapshots => SnapshotList, SLOW;
    POST   "/v1/snapshots"                    TakeSnapshot => SnapshotReceipt, UNLIMITED;
    DELETE "/v1/snapshots"                    ForgetSnapshot => (), UNLIMITED;
    POST   "/v1/snapshots/check"              CheckRepository => RepositoryCheck, UNLIMITED;
    POST   "/v1/snapshots/copy"               CopyHistory => NodeId, UNLIMITED;
    POST   "/v1/volumes/restore"              RestoreVolumes => VolumeRestoreResult, UNLIMITED;
    POST   "/v1/snapshots/restore"            RestoreSnapshots => VolumeRestoreResult, UNLIMITED;

    GET    "/v1/images"                       ListImages => Vec<AppImage>, QUICK;
    POST   "/v1/images/find"                  FindImages => Vec<ImageReport>, SLOW;
    POST   "/v1/images/locate"                LocateImage => Vec<ImageReport>, SLOW;
    POST   "/v1/images/tag"                   TagImage => (), UNLIMITED;
    POST   "/v1/images/pin"                   PinImage => PinnedImage, SLOW;
    POST   "/v1/images/volumes"               GetImageVolumes => Option<Vec<String>>, UNLIMITED;
    POST   "/v1/images/layers"                FindLayers => LayerReport, SLOW;
    POST   "/v1/images/load"                  ImageContent => LoadReport, UNLIMITED;

    // Between members. Workers get only the requests in `agent/peers/worker_responses.rs`.
    GET    "/v1/mesh/own"                     GetOwnMesh => MeshView, QUICK;
    GET    "/v1/usage/own"                    GetOwnUsage => OwnUsage, QUICK;
    GET    "/v1/usage/own/history"            GetOwnUsageHistory => UsageHistory, QUICK;
    POST   "/v1/exec/own"                     RunCommand => JsonLines<CommandEvent>, UNLIMITED;
    GET    "/v1/terminals/own"                OpenOwnTerminal => UpgradedStream, UNLIMITED, "raptor-terminal";
    GET    "/v1/ports/own/{port}"             OpenOwnPort => UpgradedStream, UNLIMITED;
    GET    "/v1/apps/reports"                 GetAppReports => VersionedApps<AppReports>, QUICK;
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
    GET    "/v1/volumes/relays/{token}/file"  GetRelayedFile => Bytes, UNLIMITED;
    GET    "/v1/snapshots/own"                ListOwnSnapshots => Vec<RepositoryReport>, QUICK;
    POST   "/v1/leases"                       RequestLease => LeaseState, SLOW;
    DELETE "/v1/leases"                       RevokeLease => (), SLOW;
    POST   "/v1/stores"                       OpenRepository => RepositorySession, UNLIMITED;
    POST   "/v1/stores/{session}"             CloseRepository => Option<u64>, SLOW;
    GET    "/v1/stores/{session}/{kind}"      ListRepositoryFiles => Vec<(String, u32)>, SLOW;
    GET    "/v1/stores/{session}/{kind}/{id}" GetRepositoryFile => Bytes, UNLIMITED;
    PUT    "/v1/stores/{session}/{kind}/{id}" PutRepositoryFile => (), UNLIMITED;
    POST   "/v1/survey/own"                   SurveyMember => Inventory, SLOW;
    POST   "/v1/ring/lap"                     NextLap => NextLapResponse, QUICK;
    GET    "/v1/ring/token"                   OfferToken => TokenChallenge, QUICK;
    POST   "/v1/ring/token"                   PassToken => (), QUICK;
    POST   "/v1/bans/check"                   CheckBans => BanCheck, SLOW;
    POST   "/v1/bans/compare"                 CompareBans => Option<Vec<u64>>, QUICK;
    POST   "/v1/bans/push"                    PushBans => (), QUICK;
    POST   "/v1/images/prefetch"              PrefetchImage => (), UNLIMITED;
    POST   "/v1/images/export"                ExportImage => ImageContent, UNLIMITED;
    POST   "/v1/images/bring"                 CopyImage => LoadReport, UNLIMITED;
}

/// Requests the status of the agent, including its current problems.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetStatus;

/// Requests the Prometheus metrics of the agent, its tasks and its gateway.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMetrics;

/// Requests the status and last result of each of the agent's controllers.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListControllers;

/// Stops the agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct StopAgent {
    /// Whether the agent first tells the other members that it will not restart by itself.
    #[serde(default)]
    pub leave: bool,
}

/// Requests the list of all members in the document.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListMembers;

/// Evicts a member, so that the cluster no longer accepts its key. See
/// [`crate::ApiClient::send_eviction`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Evict {
    /// The member to evict: a name, an id, or a unique prefix of an id.
    pub node: String,
    /// Whether to skip the check that the member has no data left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// True if the caller destroys the member's machine next, and has not checked its disk. The
    /// eviction then needs the member to be reachable. The members that run inside its machine must
    /// have no data either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub destroys_machine: bool,
}

/// Makes the receiving member ask another full member to evict it.
///
/// An agent that wrote its own eviction would exit even if no other member had received the write,
/// and its key would stay valid.
#[derive(Debug, Serialize, Deserialize)]
pub struct EvictSelf {
    /// Whether to skip the check that the member has no data left.
    pub force: bool,
}

/// Sends an agent the proof of its own eviction, taken from its record in another member's
/// document.
///
/// The response is true if the proof is valid. The agent then removes its tasks and exits.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeliverEviction {
    /// When the evicted member had joined, according to its record.
    pub added_at: Timestamp,
    /// The proof of the eviction, as the member's record stores it.
    pub eviction_proof: Value,
}

/// Makes the agent reconnect to missing members at once.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rejoin;

/// Requests the join tickets that are still valid.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListTickets;

/// Revokes a join ticket, so that no more machines can join with it.
#[derive(Debug, Serialize, Deserialize)]
pub struct RevokeTicket {
    /// The ticket's id, as `raptor ticket ls` shows it.
    pub id: String,
}

/// Requests the fleet plan: which machines the members are about to create or destroy.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetFleetPlan;

/// Requests the latest upgrade of raptor, with the progress of each member.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetUpgrade;

/// Requests events from the journal, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ListEvents {
    /// Limits the response to events of this kind.
    pub kind: Option<EventKind>,
    /// Limits the response to events since this time.
    pub since: Option<Timestamp>,
    /// Limits the response to this many of the latest matching events.
    pub limit: Option<usize>,
}

/// Requests the document as JSON. The agent responds once everything that it returns is on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct GetDocument {
    /// The top-level keys to return, joined by commas. `None` returns the whole document.
    pub sections: Option<String>,
}

/// Requests the latest changes of the document, newest first.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDocumentLog {
    /// The maximum number of changes to return. The default is 100.
    pub limit: Option<u32>,
    /// Whether to omit the changes that do not touch the configuration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_config: bool,
}

/// Requests the details of one change in the document's history.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetDocumentEntry {
    /// The change's id, or a unique prefix of that id.
    pub id: String,
}

/// Requests the SHA-256 of every manifest and pack of a project directory that the receiving member
/// stores.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListProjectFiles;

/// Asks whether the project files of a revision would survive the loss of the receiving member. The
/// response is also `true` if no other member could keep them.
#[derive(Debug, Serialize, Deserialize)]
pub struct HasSecondCopy {
    /// The SHA-256 of the revision's manifest.
    pub manifest: String,
}

/// Requests the authors of the document's current values, together with the receiving member's
/// history of changes.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetAuthorship;

/// The response to an [`AppCommand`], whose changes are then on the agent's disk.
#[derive(Debug, Serialize, Deserialize)]
pub struct CommandReceipt {
    /// The rollout that a deploy or a rollback has started.
    pub attempt: Option<Attempt>,
}

/// Checks an [`AppCommand`], and responds with the write that it would make.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreviewCommand(pub AppCommand);

/// Requests the decrypted secrets that deploys of an app have stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetAppSecrets {
    /// The name of the app.
    pub app: AppName,
}

/// The response to [`GetAppSecrets`]. It does not implement `Debug`, so that the secrets cannot end
/// up in a log.
#[derive(Serialize, Deserialize)]
pub struct StoredSecrets {
    /// The app's secret key for hashing. A deploy derives the id of each new secret value from this
    /// key and the value.
    pub key: String,
    /// The plain values of the secrets that the member can decrypt, by name.
    pub values: BTreeMap<String, String>,
}

/// Requests a member's links and routes in the mesh.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMesh {
    /// The member whose view to return. `None` means the member that receives the request.
    pub node: Option<String>,
}

/// Requests the links and routes of the member that receives this request. Unlike [`GetMesh`], it
/// is never forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnMesh;

/// Runs a command on the member that receives this request. The process is killed when the caller
/// disconnects.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunCommand {
    /// The command and its arguments. No shell is involved.
    pub argv: Vec<String>,
    /// How long the command may run, in milliseconds.
    pub timeout_ms: u64,
    /// The command's standard input, as base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub input: String,
}

/// One line of the response to [`RunCommand`]. It names no member, so that no member can speak for
/// another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CommandEvent {
    /// The member has accepted the command.
    Started,
    /// The command has written some output.
    Output {
        /// Whether the output went to standard output or standard error.
        stream: ExecStream,
        /// The bytes of the output, as base64.
        data: String,
    },
    /// The command has exited. This is the last event.
    Exited {
        /// The exit status, or 128 + N after signal N.
        status: i32,
    },
    /// The command never ran, or was stopped. This is the last event.
    Failed {
        /// Why the command did not run to completion.
        reason: String,
    },
    /// An event of a newer version, which callers skip.
    #[serde(other)]
    Unknown,
}

/// Requests the addresses, user and host keys for logging in to a member over SSH.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetSshInfo {
    /// The member to log in to: a name, an id, or a unique prefix of an id.
    pub node: String,
}

/// Opens a terminal on a member. The stream carries [`crate::terminal_frame`] frames.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenTerminal {
    node: String,
    rows: u16,
    columns: u16,
    term: String,
    /// The command and its arguments as a JSON array, because a query string cannot contain a list.
    #[serde(default)]
    argv: String,
}

impl OpenTerminal {
    /// Creates a request for `terminal` on the member `node`, which is a name, an id, or a unique
    /// prefix of an id.
    pub fn new(node: &str, terminal: TerminalRequest) -> Self {
        let TerminalRequest { rows, columns, term, argv } = terminal;
        Self { node: node.to_owned(), rows, columns, term, argv: Value::from(argv).to_string() }
    }

    /// Returns the requested member and terminal.
    ///
    /// # Errors
    ///
    /// Fails if `argv` is not a JSON array of strings.
    pub fn into_parts(self) -> serde_json::Result<(String, TerminalRequest)> {
        let Self { node, rows, columns, term, argv } = self;
        Ok((node, OpenOwnTerminal { rows, columns, term, argv }.into_terminal()?))
    }
}

/// Opens a terminal on the member that receives this request. Unlike [`OpenTerminal`], it is never
/// forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenOwnTerminal {
    rows: u16,
    columns: u16,
    term: String,
    /// The command and its arguments as a JSON array, because a query string cannot contain a list.
    #[serde(default)]
    argv: String,
}

impl OpenOwnTerminal {
    /// Creates a request for `terminal`.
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
    /// The member to connect to: a name, an id, or a unique prefix of an id.
    pub node: String,
    /// The TCP port on that member.
    pub port: u16,
}

/// Opens a byte stream to a TCP port of the member that receives this request. Unlike [`OpenPort`],
/// it is never forwarded.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenOwnPort {
    /// The port, on the machine's loopback or mesh address.
    pub port: u16,
}

/// Opens a byte stream from the gateway on this host to the gateway of another member.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenGateway {
    /// The member whose gateway to connect to.
    pub node: NodeId,
}

/// Opens a stream that relays mesh datagrams between the agent and a member that is unreachable
/// over UDP.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenRelay {
    /// The member whose datagrams are relayed.
    pub node: NodeId,
}

/// Requests the status of every app in the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListApps;

/// A long poll for the status of apps. The agent responds as soon as the status differs from the
/// version `after`, or after [`LONG_POLL_DURATION`]. See [`crate::ApiClient::watch_apps_until`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct WatchApps {
    /// Limits the response to this app. Changes of other apps then cause no traffic.
    pub app: Option<AppName>,
    /// The version in the previous response. If this is `None`, the agent responds at once.
    pub after: Option<String>,
}

/// The state of all apps, with a version that a long poll can wait on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VersionedApps<T> {
    /// A hash of `apps`. Unlike a counter, a hash stays valid on another member, after a restart of
    /// the agent, and after a change of coordinator.
    pub version: String,
    /// The state of the apps to which the version refers.
    pub apps: T,
}

impl<T: Serialize> VersionedApps<T> {
    /// Wraps `apps`, and computes the version as a hash of their JSON.
    pub fn new(apps: T) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(&serde_json::to_vec(&apps).unwrap_or_default());
        Self { version: format!("{:016x}", hasher.finish()), apps }
    }
}

/// Requests the status of the certificates of all host names that are published as `https`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListCertificates;

/// Requests the volumes of all members.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListVolumes;

/// Creates an empty volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct CreateVolume(pub VolumeRequest);

/// Removes a volume with its data, takes it out of the document, and records that in the journal.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveVolume(pub VolumeRequest);

/// Requests the images that apps need, and the members that have each image.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListImages;

/// Requests the coordinator's reports on the apps. Any other member responds with
/// [`AgentError::Unavailable`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct GetAppReports {
    /// Limits the response to this app.
    pub app: Option<AppName>,
    /// The version that the caller already has. While the reports have this version, the response
    /// is delayed for up to a second.
    pub after: Option<String>,
    /// Whether the response omits the reports if they still have the version `after`.
    #[serde(default)]
    pub omits_known: bool,
}

/// Asks every member directly for its tasks. The state of an app omits the members that the
/// coordinator cannot reach.
#[derive(Debug, Serialize, Deserialize)]
pub struct PollTasks;

/// One member's part of the response to [`PollTasks`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PolledMember {
    /// The member's name.
    pub name: Name,
    /// The member's tasks, or `None` if the member has not responded.
    pub tasks: Option<Vec<TaskReport>>,
}

/// A long poll for the receiving member's report on its tasks.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMemberReport {
    /// The version that the caller already has. While the report has this version, the response is
    /// delayed for some seconds.
    pub after: u64,
}

/// Sends the coordinator's orders to a member. The response is the member's report after it has
/// taken the orders.
#[derive(Debug, Serialize, Deserialize)]
pub struct PerformActions {
    /// The actions that the member should perform on its tasks.
    pub actions: Vec<TaskAction>,
    /// The digests of the document states that the coordinator has taken into account. A member
    /// whose own digest is not among them may have newer writes. It then ignores all actions except
    /// fetches, which change no task.
    pub stamps: BTreeSet<SchedulingStamp>,
}

/// Requests the last log lines of a task on the receiving member.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetLastLines {
    /// The id of the task.
    pub task: String,
}

/// A [`CommandRequest`] that considers only the tasks of the receiving member. The response is only
/// the command line, so that the member cannot make the caller run it on another member.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnCommand(pub CommandRequest);

/// A [`LogsRequest`] that considers only the tasks of the receiving member. In the response, a
/// `null` separates the existing lines from those that were written after the request.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetOwnLogs(pub LogsRequest);

/// A [`Survey`] of an app's data that covers only the receiving member.
#[derive(Debug, Serialize, Deserialize)]
pub struct SurveyMember(pub Survey);

/// Marks a user as online, or extends that mark. It is sent to the member that keeps the list of
/// online users, and the response is that list.
#[derive(Debug, Serialize, Deserialize)]
pub struct RenewPresence {
    /// A random id that identifies the caller's entry.
    pub entry_id: String,
    /// The entry to add or renew. `None` removes the entry, or only reads the list if there is no
    /// entry.
    pub presence: Option<Presence>,
}

/// Requests the volumes of the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListOwnVolumes;

/// Deletes the files of a volume on the member that receives this request. Unlike [`RemoveVolume`],
/// it does not record the deletion in the document, because a worker cannot write there.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveOwnVolume(pub VolumeRequest);
