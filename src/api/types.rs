//! The requests and answers of the agent's API.

use std::net::SocketAddr;

use raptor_model::{
    ClusterId, FieldChange, Genesis, Labels, Name, NodeId, Problem, RequestId, Role, Selector,
    Timestamp, is_mass_failure,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Largest request body, in bytes.
pub const BODY_SIZE_MAX: usize = 4 * 1024 * 1024;

/// Version of the API; the first part of every path, as in `/v1/members`.
pub const API_VERSION: u32 = 1;

/// The state of this agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// Its node id.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    #[serde(default)]
    pub role: Role,
    /// The cluster's name.
    pub cluster: Name,
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The cluster's genesis.
    pub genesis: Genesis,
    /// Version of the build.
    pub build: String,
    /// Version of the protocol between members.
    pub protocol: u32,
    /// Process id of the agent.
    pub pid: u32,
    /// When it started.
    pub started_at: Timestamp,
    /// True if the previous run was killed, crashed or lost power.
    #[serde(default)]
    pub is_after_crash: bool,
    /// UDP addresses it listens on.
    pub endpoints: Vec<SocketAddr>,
    /// Number of signed updates in the document.
    pub document_updates: u64,
    /// The network interface, or why there is none.
    #[serde(default)]
    pub interface: String,
    /// Why the interface could not be created. `None` if it is up, or if the settings ask for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface_error: Option<String>,
    /// How members' names are resolved, or why not.
    #[serde(default)]
    pub names: String,
    /// Which parts of the sandbox systemd cannot set up here; empty if it can set up all.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub confinement: String,
    /// How many members there are, as this one sees them.
    #[serde(default)]
    pub members: MemberCount,
    /// Links to neighbours.
    pub links: Vec<LinkStatus>,
    /// True if its journal is damaged or cannot be written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_journal_incomplete: bool,
    /// The public halves of the cluster's recovery keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recovery_keys: Vec<String>,
    /// What the programs of modules say that works.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modules: Vec<ModuleHealth>,
    /// Current problems, as sentences; empty if all is well.
    pub problems: Vec<String>,
    /// What threatens nothing now, as sentences.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Both, with their kinds and remedies.
    #[serde(default)]
    pub details: Vec<Problem>,
}

/// A module that works on some full members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleHealth {
    pub module: String,
    /// In the module's own words.
    pub summary: String,
    /// Those that say so. They serve the module's clients.
    pub members: Vec<Name>,
}

impl AgentStatus {
    pub fn set_problems(&mut self, details: Vec<Problem>) {
        let texts = |are_warnings: bool| -> Vec<String> {
            let chosen = details.iter().filter(|problem| problem.is_warning() == are_warnings);
            chosen.map(ToString::to_string).collect()
        };
        (self.problems, self.warnings) = (texts(false), texts(true));
        self.details = details;
    }

    /// Whether this member misses so many others that it may be cut off itself.
    pub fn may_be_cut_off(&self) -> bool {
        is_mass_failure(self.members.failed, self.members.all)
    }
}

/// Numbers of members, with the one that answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberCount {
    /// All members.
    pub all: usize,
    /// Those that answer.
    pub alive: usize,
    /// Those that failed.
    pub failed: usize,
}

/// One link to a neighbour.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// The neighbour's node id.
    pub node: NodeId,
    /// Its name, if known.
    pub name: Option<Name>,
    /// The neighbour's UDP address.
    pub endpoint: SocketAddr,
    /// Smoothed round-trip time in milliseconds.
    pub rtt_ms: Option<f64>,
}

/// Add this key to the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AdmitRequest {
    /// The machine's key.
    pub node: NodeId,
    /// The requested name. If it is taken, a number is added.
    pub name: Name,
    /// The machine's permissions.
    #[serde(default)]
    pub role: Role,
    /// UDP addresses of the machine.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The machine request, if a driver created the machine.
    #[serde(default)]
    pub request_id: Option<RequestId>,
}

/// What a machine needs to join: the root of trust and the endpoints of members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BootstrapInfo {
    /// The cluster's genesis.
    pub genesis: Genesis,
    /// The name that the machine gets.
    pub name: Name,
    /// Members to connect to first.
    pub peers: Vec<BootstrapPeer>,
}

/// A member to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapPeer {
    /// Its node id.
    pub id: NodeId,
    /// Its UDP addresses.
    pub endpoints: Vec<SocketAddr>,
}

/// Limit of machines that can join with one ticket.
pub const TICKET_USES_MAX: u32 = 1_000;

/// Changes that are written together or not at all.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The purpose in a few words, for the log.
    pub note: String,
    /// The changes.
    pub changes: Vec<FieldChange>,
}

/// One line of `GET /v1/document/log`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DocumentLogLine {
    /// Identifies the change on all members, for `GET /v1/document/log/{id}`.
    pub id: String,
    /// Time of the change, by its author's clock.
    pub time: Timestamp,
    /// The member that made the change.
    pub author: NodeId,
    /// The author's name, if known.
    pub name: Option<Name>,
    /// The purpose.
    pub note: String,
    /// The changed paths.
    pub paths: Vec<String>,
}

/// Create a ticket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRequest {
    /// How long the ticket is valid, in milliseconds.
    pub ttl_ms: u64,
    /// How many machines can join with it.
    pub uses: u32,
    /// The role that they get.
    #[serde(default)]
    pub role: Role,
}

/// A new ticket. `ticket` is secret and is only returned once.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct IssuedTicket {
    /// Its id, as `ticket ls` shows it.
    pub id: String,
    /// The ticket itself.
    pub ticket: String,
    /// When it expires.
    pub expires_at: Timestamp,
}

/// One row of `ticket ls`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TicketRow {
    /// Its id.
    pub id: String,
    /// The member that created it.
    pub created_by: NodeId,
    /// When it was created.
    pub created_at: Timestamp,
    /// When it expires.
    pub expires_at: Timestamp,
    /// How many more machines can join with it.
    pub uses_left: u32,
    /// The role of the machines that join with it.
    #[serde(default)]
    pub role: Role,
    /// Unknown fields of newer versions.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// Run a program on members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The members to run it on.
    #[serde(default)]
    pub on: Selector,
    /// The program and its arguments. No shell is involved.
    pub argv: Vec<String>,
    /// Time limit, in milliseconds.
    pub timeout_ms: u64,
    /// The standard input of each program, as base64; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub input: String,
}

/// One line of the answer to [`ExecRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ExecEvent {
    /// The selected members; always the first event.
    Targets {
        /// Their names.
        nodes: Vec<Name>,
    },
    /// A member has started the program.
    Acknowledged {
        /// Its name.
        node: Name,
    },
    /// Output of the program.
    Output {
        /// The member's name.
        node: Name,
        /// Which stream.
        stream: ExecStream,
        /// The bytes, as base64.
        data: String,
    },
    /// A member has finished.
    Finished {
        /// The member's name.
        node: Name,
        /// The program's exit status, or 128 + N after signal N. `None` if it never ran.
        exit_status: Option<i32>,
        /// Why it never ran or was stopped.
        error: Option<String>,
    },
}

/// An output stream of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// The size of the caller's terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalRequest {
    /// Rows.
    pub rows: u16,
    /// Columns.
    pub columns: u16,
    /// The caller's `TERM`.
    pub term: String,
    /// A program with its arguments; empty for the login shell.
    #[serde(default)]
    pub argv: Vec<String>,
}

/// How to reach a member's `sshd`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SshInfo {
    /// The member's node id.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// Port of the machine's `sshd`; `None` if none answers.
    pub port: Option<u16>,
    /// The login user.
    pub user: Option<String>,
    /// The machine request, if a driver created the machine. Its host key is stored under this id.
    #[serde(default)]
    pub request_id: Option<RequestId>,
    /// Its host keys (`TYPE BASE64`), if known. No other key is accepted then.
    #[serde(default)]
    pub host_keys: Vec<String>,
    /// Addresses for a direct connection, best first.
    pub hosts: Vec<std::net::IpAddr>,
    /// Its labels.
    pub labels: Labels,
}

/// Ping a member through the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoRequest {
    /// The member's name, id or a unique prefix of the id.
    pub node: String,
    /// Limit of hops, 1 to 32; `None` means no limit.
    #[serde(default)]
    pub ttl: Option<u8>,
    /// How long to wait, in milliseconds; at most a minute.
    pub timeout_ms: u64,
}

/// The result of an [`EchoRequest`]. Both fields are `None` after a timeout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EchoReport {
    /// The answer.
    pub answer: Option<EchoAnswer>,
    /// Why nothing was sent.
    pub error: Option<String>,
}

/// The answer to a ping.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EchoAnswer {
    /// Name of the member that answered.
    pub node: Option<Name>,
    /// Its mesh address.
    pub address: std::net::Ipv6Addr,
    /// True if the requested member answered, not one on the way.
    pub is_end: bool,
    /// Number of links on the way to it.
    pub hops: u8,
    /// Round-trip time in milliseconds.
    pub rtt_ms: f64,
}
