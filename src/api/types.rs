//! The requests and responses about the agent itself, membership, tickets, the document, remote
//! commands and pings.

use std::net::SocketAddr;

use raptor_model::{
    ClusterId, FieldChange, Genesis, Labels, Name, NodeId, Problem, RequestId, Role, Selector,
    Timestamp, is_mass_failure,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The maximum size of a request's JSON body, in bytes.
pub const BODY_SIZE_MAX: usize = 4 * 1024 * 1024;

/// The version of the API. It is the first segment of every path, as in `/v1/members`.
pub const API_VERSION: u32 = 1;

/// The status of one agent and its view of the cluster, as `GET /v1/status` returns it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// The node id of the agent's member.
    pub node: NodeId,
    /// The name of the agent's member.
    pub name: Name,
    /// Whether the member is a full member or a worker.
    #[serde(default)]
    pub role: Role,
    /// The cluster's name.
    pub cluster: Name,
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The record of the cluster's founding, which is its root of trust.
    pub genesis: Genesis,
    /// The version of the agent's binary.
    pub build: String,
    /// The version of the protocol that the agent uses with other members.
    pub protocol: u32,
    /// The agent's process id.
    pub pid: u32,
    /// When the agent started.
    pub started_at: Timestamp,
    /// True if the agent's previous run was killed, crashed or lost power.
    #[serde(default)]
    pub is_after_crash: bool,
    /// The UDP addresses on which the agent listens.
    pub endpoints: Vec<SocketAddr>,
    /// The number of signed updates in the agent's copy of the document.
    pub document_updates: u64,
    /// A description of the mesh's network interface for users, or of why there is none.
    #[serde(default)]
    pub interface: String,
    /// Why the interface could not be created. `None` if it is up, or if the settings ask for none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface_error: Option<String>,
    /// A description for users of how member names are resolved on this machine, or of why they are
    /// not.
    #[serde(default)]
    pub names: String,
    /// The parts of the agent's sandbox that systemd cannot set up on this machine. Empty if the
    /// sandbox is complete.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub confinement: String,
    /// The numbers of all, alive and failed members, as this agent sees them.
    #[serde(default)]
    pub members: MemberCount,
    /// The agent's direct links to its neighbours in the mesh.
    pub links: Vec<LinkStatus>,
    /// True if the agent's journal is damaged or cannot be written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_journal_incomplete: bool,
    /// The public keys of the cluster's recovery keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recovery_keys: Vec<String>,
    /// The modules whose health checks report that they work.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub modules: Vec<ModuleHealth>,
    /// The current problems, as sentences. Empty if there are none.
    pub problems: Vec<String>,
    /// The current warnings, as sentences. A warning describes something that causes no harm yet.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The problems and warnings as structured data, with their kinds and remedies.
    #[serde(default)]
    pub details: Vec<Problem>,
}

/// A module that reports itself as working on some full members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleHealth {
    /// The module's name.
    pub module: String,
    /// The status text that the module itself has reported.
    pub summary: String,
    /// The members on which the module reports that it works. These members serve the module's
    /// clients.
    pub members: Vec<Name>,
}

impl AgentStatus {
    /// Sets `details`, and derives the sentences in `problems` and `warnings` from it.
    pub fn set_problems(&mut self, details: Vec<Problem>) {
        let texts = |are_warnings: bool| -> Vec<String> {
            let chosen = details.iter().filter(|problem| problem.is_warning() == are_warnings);
            chosen.map(ToString::to_string).collect()
        };
        self.problems = texts(false);
        self.warnings = texts(true);
        self.details = details;
    }

    /// Returns whether so many members have failed that this member may be the one that is cut off
    /// from the network.
    pub fn may_be_cut_off(&self) -> bool {
        is_mass_failure(self.members.failed, self.members.all)
    }
}

/// The numbers of members by status. They include the member that reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemberCount {
    /// The number of members of any status.
    pub all: usize,
    /// The number of members that are alive.
    pub alive: usize,
    /// The number of members that have failed.
    pub failed: usize,
}

/// A direct link to a neighbour in the mesh.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// The neighbour's node id.
    pub node: NodeId,
    /// The neighbour's name, if it is known.
    pub name: Option<Name>,
    /// The neighbour's UDP address.
    pub endpoint: SocketAddr,
    /// The smoothed round-trip time, in milliseconds.
    pub rtt_ms: Option<f64>,
}

/// Admits a machine to the cluster by adding its public key to the document.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AdmitRequest {
    /// The machine's node id, which is its public key.
    pub node: NodeId,
    /// The requested name. If it is taken, a number is added.
    pub name: Name,
    /// Whether the machine becomes a full member or a worker.
    #[serde(default)]
    pub role: Role,
    /// The machine's UDP addresses.
    #[serde(default)]
    pub endpoints: Vec<SocketAddr>,
    /// The id of the machine request, if a driver created the machine.
    #[serde(default)]
    pub request_id: Option<RequestId>,
}

/// What a machine needs to join: the root of trust and the endpoints of members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BootstrapInfo {
    /// The record of the cluster's founding, which is its root of trust.
    pub genesis: Genesis,
    /// The name that the machine gets.
    pub name: Name,
    /// The members to which the machine connects first.
    pub peers: Vec<BootstrapPeer>,
}

/// An existing member to which a joining machine can connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapPeer {
    /// The member's node id.
    pub id: NodeId,
    /// The member's UDP addresses.
    pub endpoints: Vec<SocketAddr>,
}

/// The maximum number of machines that can join with one ticket.
pub const TICKET_USES_MAX: u32 = 1_000;

/// Writes changes to the document atomically: either all of them or none.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The purpose of the changes in a few words, for the document's log.
    pub note: String,
    /// The fields to set or delete.
    pub changes: Vec<FieldChange>,
}

/// One change in the document's history, as `GET /v1/document/log` lists it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DocumentLogLine {
    /// The change's id, which is the same on all members. `GET /v1/document/log/{id}` accepts it.
    pub id: String,
    /// When the change was made, by its author's clock.
    pub time: Timestamp,
    /// The member that made the change.
    pub author: NodeId,
    /// The author's name, if known.
    pub name: Option<Name>,
    /// The purpose of the change, as its author gave it.
    pub note: String,
    /// The document paths that the change has set or deleted.
    pub paths: Vec<String>,
}

/// Creates a ticket, which is a secret with which machines can join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRequest {
    /// How long the ticket is valid, in milliseconds.
    pub ttl_ms: u64,
    /// How many machines can join with the ticket.
    pub uses: u32,
    /// The role of the machines that join with the ticket.
    #[serde(default)]
    pub role: Role,
}

/// A newly created join ticket.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct IssuedTicket {
    /// The ticket's id, as `raptor ticket ls` shows it.
    pub id: String,
    /// The secret ticket. The agent returns it only this once.
    pub ticket: String,
    /// When the ticket expires.
    pub expires_at: Timestamp,
}

/// A valid join ticket without its secret, as `raptor ticket ls` lists it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TicketRow {
    /// The id with which the ticket can be revoked.
    pub id: String,
    /// The member that created the ticket.
    pub created_by: NodeId,
    /// When the ticket was created.
    pub created_at: Timestamp,
    /// When the ticket expires.
    pub expires_at: Timestamp,
    /// How many more machines can join with the ticket.
    pub uses_left: u32,
    /// The role of the machines that join with the ticket.
    #[serde(default)]
    pub role: Role,
    /// The fields that newer versions of raptor have added, which this version passes on unchanged.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// Runs a command on the selected members.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The members on which to run the command.
    #[serde(default)]
    pub on: Selector,
    /// The command and its arguments. No shell is involved.
    pub argv: Vec<String>,
    /// How long the command may run, in milliseconds.
    pub timeout_ms: u64,
    /// The command's standard input on each member, as base64. It may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub input: String,
}

/// One line of the response to an [`ExecRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ExecEvent {
    /// Lists the members that were selected. This is always the first event.
    Targets {
        /// The names of the selected members.
        nodes: Vec<Name>,
    },
    /// A member has started the command.
    Acknowledged {
        /// The name of the member that has started the command.
        node: Name,
    },
    /// The command has written output on one member.
    Output {
        /// The member on which the output was written.
        node: Name,
        /// Whether the output went to standard output or standard error.
        stream: ExecStream,
        /// The bytes of the output, as base64.
        data: String,
    },
    /// The command has exited or failed on one member.
    Finished {
        /// The member on which the command has finished.
        node: Name,
        /// The command's exit status, or 128 + N after signal N. `None` if the command never ran.
        exit_status: Option<i32>,
        /// Why the command never ran or was stopped.
        error: Option<String>,
    },
}

/// An output stream of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// The size and type of the caller's terminal, and the command to run in a remote terminal like it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalRequest {
    /// The terminal's height, in characters.
    pub rows: u16,
    /// The terminal's width, in characters.
    pub columns: u16,
    /// The value of the caller's `TERM` environment variable.
    pub term: String,
    /// The command to run, with its arguments. An empty list runs the login shell.
    #[serde(default)]
    pub argv: Vec<String>,
}

/// The details that are needed to log in to a member over SSH.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SshInfo {
    /// The member's node id.
    pub node: NodeId,
    /// The member's name.
    pub name: Name,
    /// The port of the machine's SSH server, or `None` if no SSH server responds.
    pub port: Option<u16>,
    /// The user to log in as, if one is known.
    pub user: Option<String>,
    /// The id of the machine request, if a driver created the machine. The machine's host key is
    /// stored under this id.
    #[serde(default)]
    pub request_id: Option<RequestId>,
    /// The machine's SSH host keys, each as `TYPE BASE64`. If any are known, no other key is
    /// accepted.
    #[serde(default)]
    pub host_keys: Vec<String>,
    /// The addresses for a direct connection, best first.
    pub hosts: Vec<std::net::IpAddr>,
    /// The member's labels.
    pub labels: Labels,
}

/// Pings a member through the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoRequest {
    /// The member's name, id or a unique prefix of the id.
    pub node: String,
    /// The maximum number of hops, from 1 to 32. `None` means no limit.
    #[serde(default)]
    pub ttl: Option<u8>,
    /// How long to wait for the reply, in milliseconds. The maximum is a minute.
    pub timeout_ms: u64,
}

/// The result of an [`EchoRequest`]. Both fields are `None` after a timeout.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EchoReport {
    /// The reply to the ping, if one has arrived.
    pub answer: Option<EchoReply>,
    /// Why the ping could not be sent.
    pub error: Option<String>,
}

/// The reply to a ping through the mesh.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EchoReply {
    /// The name of the member that replied, if it is known.
    pub node: Option<Name>,
    /// The mesh address of the member that replied.
    pub address: std::net::Ipv6Addr,
    /// True if the destination replied, and false if a member on the route replied because the hop
    /// limit was reached.
    pub is_end: bool,
    /// The number of links on the route to the member that replied.
    pub hops: u8,
    /// The round-trip time, in milliseconds.
    pub rtt_ms: f64,
}
