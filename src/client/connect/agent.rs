//! Finds an agent for the command line to talk to, or explains for each endpoint why none was found.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raptor_agent::bans::logins;
use raptor_api::error::chain;
use raptor_api::{
    ANY_ADDRESS, AgentStatus, ApiClient, AppStatus, ClientError, ServiceReport, member_overview,
};
use raptor_machines::config::Home;
use raptor_machines::executor::TunnelError;
use raptor_machines::initialise;
use raptor_machines::provision::NOT_INSTALLED;
use raptor_machines::ssh::{HostError, InstallPaths, SshCause};
use raptor_model::{Member, Name, NodeId};
use raptor_sys::wait::announced;
use tokio::time::Instant;

use crate::connect::contexts::{Context, Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::{self, endpoints_from_drivers};
use crate::connect::reconnect_members::best_connected;
use crate::connect::{ci_job, ssh_login};
use crate::error::{CommandError, with_causes};
use crate::session::Session;

const TRIED_AT_ONCE: usize = 8;

/// How long the SSH endpoint that answered last is tried alone: enough for most logins, so that a command
/// does not log in to several members.
const HEAD_START: Duration = Duration::from_secs(1);

/// Time between the starts of two further attempts: the "Connection Attempt Delay" of RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Endpoints tried to find a member that stays while others are removed.
const SPARED_TRIES_MAX: usize = 16;

/// Time limit for a unix socket to answer before the next endpoint is tried.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a command that waits asks whether the agent still answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Hint for a copied machine: how it becomes a member of its own.
pub const SEPARATE_COPY: &str = "`raptor clean` here removes the copied key; then `raptor join` or \
                                 `raptor slave` adds this machine as a new member";

#[derive(Debug)]
pub struct Connection {
    pub client: ApiClient,
    /// The agent's first answer.
    pub status: AgentStatus,
    pub endpoint: Endpoint,
    /// Members that answer this computer too, if members have lost each other.
    pub parted: Vec<Self>,
}

impl Connection {
    /// Puts an address of the machine whose agent answered in the place of [`ANY_ADDRESS`], so that a person
    /// reaches the published ports there.
    pub fn name_places(&self, app: &mut AppStatus) {
        let host = match &self.endpoint {
            Endpoint::Unix(_) => "127.0.0.1",
            Endpoint::Ssh(ssh) => &ssh.destination.host,
            Endpoint::Spawned { destination, .. } => &destination.host,
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        for ServiceReport { published, .. } in &mut app.services {
            let mut known = BTreeSet::new();
            published.retain_mut(|place| {
                // `10.0.0.0` ends in the same way.
                if place.rsplit("://").next().is_some_and(|it| it.starts_with(ANY_ADDRESS)) {
                    *place = place.replacen(ANY_ADDRESS, &host, 1);
                }
                known.insert(place.clone())
            });
        }
    }

    /// The member that `word` refers to: a name, an id, or a unique prefix of an id.
    pub async fn member(&self, word: &str) -> Result<Member, CommandError> {
        let members = self.client.members().await?;
        let found = member_overview::find(&members, word).cloned();
        found.map_err(|error| {
            CommandError::user(error.to_string()).with_hint("`raptor members` lists all members")
        })
    }

    /// Ends when the agent is gone or hangs. For requests that have no time limit of their own.
    pub async fn gone(&self) -> ClientError {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.client.status().await
                && error.is_agent_gone()
            {
                return error;
            }
        }
    }
}

/// Finds an agent. Tries only `--connect` if it is given, otherwise this home's agent and then the known
/// members.
pub async fn open(session: &Session) -> Result<Connection, CommandError> {
    open_if_any(session).await?.ok_or_else(|| none(session).into())
}

/// Why there is no connection if this home knows no cluster. It may be the home of a member whose agent
/// is not running.
pub fn none(session: &Session) -> ConnectError {
    let own = initialise::load(&Home::new(&session.home)).ok();
    if let Some((_, machine)) = own.as_ref().filter(|(_, machine)| machine.copied) {
        return ConnectError::Copied(machine.description.name.clone());
    }
    let is_evicted = own.as_ref().is_some_and(|(_, machine)| machine.evicted);
    let genesis = own.and_then(|(_, machine)| machine.genesis);
    let is_meant = |name: &Name| session.cluster.as_ref().is_none_or(|wanted| wanted == name);
    match genesis.map(|genesis| genesis.name).filter(is_meant) {
        Some(name) if is_evicted => ConnectError::Evicted(name),
        Some(name) => ConnectError::AgentNotRunning(name),
        None => ConnectError::NoCluster(session.cluster.clone().or_else(|| ended_current(session))),
    }
}

/// The current cluster, if it has ended while others remain.
fn ended_current(session: &Session) -> Option<Name> {
    let Contexts { current, contexts, .. } = Contexts::load(&session.home).ok()?;
    current.filter(|name| !contexts.contains_key(name))
}

/// Like [`open`]; none if this home knows no cluster and the user named none.
pub async fn open_if_any(session: &Session) -> Result<Option<Connection>, CommandError> {
    // Whoever uses raptor on a member through SSH is an operator, and is never banned.
    logins::record_session(&Home::new(&session.home));
    let mut contexts = read_contexts(session)?;
    let wanted = session.cluster.clone().or_else(|| contexts.current.clone());
    let context = wanted.as_ref().and_then(|name| contexts.contexts.get(name)).cloned();
    let candidates = candidates(session, context.as_ref());
    if candidates.is_empty() {
        return match &session.cluster {
            Some(name) if !ci_job::is_only_meaning(name, contexts.contexts.keys()) => {
                Err(none(session).into())
            }
            _ => Ok(None),
        };
    }
    let members = context.clone();
    let members = members.as_ref();
    // If the user names an agent, use that agent, whatever this home knows about the cluster.
    let (checked, context) = match &session.connect {
        Some(_) => (&session.cluster, None),
        None => (&wanted, context),
    };
    let is_meant =
        |connection: &Connection| matches(&connection.status, checked.as_ref(), context.as_ref());
    let mut attempts = Vec::new();
    let began = Instant::now();
    // An agent on this computer is preferred even when it is busy.
    let is_here = matches!(candidates.first(), Some(Endpoint::Unix(_)));
    let head_start = if is_here { LOCAL_TIMEOUT } else { HEAD_START };
    let wanted = WantedAgent { members, is_meant: &is_meant };
    let mut found = first_of(session, &candidates, head_start, wanted, &mut attempts).await;
    if found.is_none() {
        let listed = endpoints_from_drivers(session, context.as_ref(), &candidates).await;
        found = first_of(session, &listed, HEAD_START, wanted, &mut attempts).await;
    }
    let connection = found.ok_or(ConnectError::AllUnreachable(attempts))?;
    let connection =
        best_connected(session, connection, began.elapsed(), &candidates, members).await;
    remember(session, &mut contexts, &connection).await;
    Ok(Some(connection))
}

/// A connection in place of `lost`: to the same agent, or to any member of its cluster that this home knows,
/// also if the user named one with `--connect`. Tells the user which one, unless `session` is quiet.
pub async fn reopen(session: &Session, lost: &Connection) -> Result<Connection, CommandError> {
    // The running command may be reading the terminal.
    let session = &session.without_sudo_prompt();
    let AgentStatus { name, cluster, cluster_id, genesis, .. } = &lost.status;
    let everywhere = Session { connect: None, ..session.clone() };
    let mut contexts = read_contexts(session)?;
    let context = contexts.contexts.get(cluster);
    let context =
        context.filter(|known| known.genesis.as_ref().is_none_or(|known| known == genesis));
    let mut known: Vec<Endpoint> = session.connect.iter().cloned().collect();
    for endpoint in candidates(&everywhere, context).into_iter().chain([lost.endpoint.clone()]) {
        if !known.contains(&endpoint) {
            known.push(endpoint);
        }
    }
    let is_meant = |found: &Connection| match &found.status {
        status if status.cluster_id == *cluster_id => Ok(()),
        status => Err(WrongAgent::OtherCluster(status.cluster.clone())),
    };
    let wanted = WantedAgent { members: context, is_meant: &is_meant };
    let mut attempts = Vec::new();
    // The one that answered last gets no head start: it may hang.
    let began = Instant::now();
    let mut found = first_of(session, &known, ATTEMPT_DELAY, wanted, &mut attempts).await;
    if found.is_none() {
        let listed = endpoints_from_drivers(session, context, &known).await;
        found = first_of(session, &listed, HEAD_START, wanted, &mut attempts).await;
    }
    // The same failures make the same error, whichever came first.
    attempts.sort_by_cached_key(|attempt| attempt.endpoint.to_string());
    let connection = found.ok_or(ConnectError::AllUnreachable(attempts))?;
    let connection = best_connected(session, connection, began.elapsed(), &known, context).await;
    // Other commands may have changed the file during the search.
    contexts = read_contexts(session)?;
    if session.connect.is_none() && contexts.contexts.contains_key(cluster) {
        remember(session, &mut contexts, &connection).await;
    }
    session.note(&format!("lost the connection to {name}; using {}", connection.status.name));
    Ok(connection)
}

/// Describes the agent that a search accepts.
#[derive(Clone, Copy)]
struct WantedAgent<'a> {
    /// What this home knows about the members of the cluster.
    members: Option<&'a Context>,
    /// Rejects an agent that has responded.
    is_meant: &'a (dyn Fn(&Connection) -> Result<(), WrongAgent> + Sync),
}

/// Why a search rejects an agent that has responded.
#[derive(Debug, thiserror::Error)]
enum WrongAgent {
    #[error("it belongs to another cluster, named {0}")]
    OtherCluster(Name),
    #[error("it belongs to cluster {found}, not to {wanted}")]
    OtherName { found: Name, wanted: Name },
    #[error("it belongs to another cluster that is also named {0}")]
    Namesake(Name),
    #[error("it is being removed")]
    BeingRemoved,
    #[error("it is a stolen member")]
    Stolen,
}

impl From<WrongAgent> for FailureCause {
    fn from(error: WrongAgent) -> Self {
        error.to_string().into()
    }
}

/// Like [`race`], but asks for a sudo password only if no member is reachable without one.
async fn first_of(
    session: &Session,
    endpoints: &[Endpoint],
    head_start: Duration,
    wanted: WantedAgent<'_>,
    attempts: &mut Vec<FailedAttempt>,
) -> Option<Connection> {
    let mut failed = Vec::new();
    let mut found =
        race(&session.without_sudo_prompt(), endpoints, head_start, wanted, &mut failed).await;

    // The operator should always be asked for the same login, and not for the one that happened to fail first.
    failed
        .sort_by_key(|attempt| endpoints.iter().position(|endpoint| *endpoint == attempt.endpoint));
    for attempt in failed {
        if found.is_none() && attempt.cause.needs_sudo_password && session.sudo.has_prompt() {
            found = race(session, &[attempt.endpoint], head_start, wanted, attempts).await;
        } else {
            attempts.push(attempt);
        }
    }
    found
}

/// The first endpoint that answers for the right cluster. The attempts start one after the other and then
/// race, as in RFC 8305. A worker, or a member without the cluster's document, can answer few commands, so it
/// is only used if no other one answers.
async fn race(
    session: &Session,
    endpoints: &[Endpoint],
    head_start: Duration,
    wanted: WantedAgent<'_>,
    attempts: &mut Vec<FailedAttempt>,
) -> Option<Connection> {
    let WantedAgent { members, is_meant } = wanted;
    let mut waiting = endpoints.iter();
    let mut tries = FuturesUnordered::new();
    let mut last_resort = None;
    let mut delay = head_start;
    loop {
        if tries.len() < TRIED_AT_ONCE
            && let Some(endpoint) = waiting.next()
        {
            tries.push(async move { (endpoint.clone(), reach(session, endpoint, members).await) });
        }
        let next = tokio::time::timeout(std::mem::replace(&mut delay, ATTEMPT_DELAY), tries.next());
        let Ok(ended) = next.await else { continue };
        let Some((endpoint, reached)) = ended else { return last_resort };
        let reached = reached.and_then(|connection: Connection| match is_meant(&connection) {
            // It does not know that it is evicted, and would take new secrets.
            Ok(()) if members.is_some_and(|it| it.stolen.contains(&connection.status.node)) => {
                Err(WrongAgent::Stolen.into())
            }
            Ok(()) => Ok(connection),
            Err(why) => Err(FailureCause::from(why)),
        });
        match reached {
            Ok(connection)
                if connection.status.document_updates == 0
                    || connection.status.role.is_worker() =>
            {
                last_resort.get_or_insert(connection);
            }
            Ok(connection) => return Some(connection),
            Err(cause) => {
                session.detail(&format!("{endpoint}: {cause}"));
                attempts.push(FailedAttempt { endpoint, cause });
            }
        }
    }
}

/// Like [`open_if_any`], for commands that create a cluster: none if this home does not know the name
/// yet, even if its own agent belongs to another cluster.
pub(crate) async fn open_if_known(session: &Session) -> Result<Option<Connection>, CommandError> {
    if session.connect.is_none()
        && let Some(name) = &session.cluster
        && !read_contexts(session)?.contexts.contains_key(name)
    {
        let own = reach(session, &Endpoint::Unix(session.agent_socket()), None).await;
        return Ok(own.ok().filter(|connection| connection.status.cluster == *name));
    }
    let opened = open_if_any(session).await?;
    match none(session) {
        stopped @ ConnectError::AgentNotRunning(_) if opened.is_none() => Err(stopped.into()),
        _ => Ok(opened),
    }
}

/// An agent of the same cluster that is not one of `removed`, to use while those are removed.
pub async fn open_excluding(
    session: &Session,
    cluster: &Name,
    removed: &BTreeSet<NodeId>,
) -> Option<Connection> {
    let contexts = read_contexts(session).ok()?;
    let context = contexts.contexts.get(cluster);
    let mut known = candidates(session, context);
    known.truncate(SPARED_TRIES_MAX);
    let stays = |found: &Connection| -> Result<(), WrongAgent> {
        matches(&found.status, Some(cluster), context)?;
        if removed.contains(&found.status.node) { Err(WrongAgent::BeingRemoved) } else { Ok(()) }
    };
    let wanted = WantedAgent { members: None, is_meant: &stays };
    first_of(session, &known, HEAD_START, wanted, &mut Vec::new()).await
}

/// Another member than the one of `connection`, if another answers. The next commands try it first.
pub(crate) async fn prefer_another(
    session: &Session,
    connection: &Connection,
) -> Option<Connection> {
    let AgentStatus { cluster, node, .. } = &connection.status;
    let other = open_excluding(session, cluster, &BTreeSet::from([*node])).await?;
    if let Ok(mut contexts) = read_contexts(session)
        && contexts.contexts.contains_key(cluster)
        && contexts.remember(cluster, None, &other.endpoint)
    {
        save(session, &contexts, cluster);
    }
    Some(other)
}

/// The endpoints to try, in order, without duplicates.
pub fn candidates(session: &Session, context: Option<&Context>) -> Vec<Endpoint> {
    if let Some(endpoint) = &session.connect {
        return vec![endpoint.clone()];
    }
    let own = session.agent_socket();
    let mut found: Vec<Endpoint> =
        own.exists().then_some(Endpoint::Unix(own)).into_iter().collect();
    let stored = context
        .into_iter()
        .flat_map(|context| context.connections.iter().chain(&context.endpoints));
    for endpoint in stored.cloned().chain(neighbours(session, context)) {
        if !found.contains(&endpoint) {
            found.push(endpoint);
        }
    }
    found
}

/// The agents of the cluster's `local` machines on this computer. Members create some of them by
/// themselves, so this home may not know them.
fn neighbours(session: &Session, context: Option<&Context>) -> Vec<Endpoint> {
    let Some(genesis) = context.and_then(|context| context.genesis.as_ref()) else {
        return Vec::new();
    };
    let machines = Home::new(&session.home).machines_folder();
    let folder = machines.join(genesis.cluster_id().to_string());
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sockets = entries.map(|entry| Home::new(entry.path()).socket_file());
    let mut found: Vec<_> = sockets.filter(|socket| socket.exists()).collect();
    found.sort();
    found.into_iter().map(Endpoint::Unix).collect()
}

fn matches(
    status: &AgentStatus,
    wanted: Option<&Name>,
    context: Option<&Context>,
) -> Result<(), WrongAgent> {
    if let Some(wanted) = wanted.filter(|wanted| **wanted != status.cluster) {
        return Err(WrongAgent::OtherName {
            found: status.cluster.clone(),
            wanted: wanted.clone(),
        });
    }
    let genesis = context.and_then(|context| context.genesis.as_ref());
    match genesis {
        Some(genesis)
            if genesis.name == status.cluster && genesis.cluster_id() != status.cluster_id =>
        {
            Err(WrongAgent::Namesake(status.cluster.clone()))
        }
        _ => Ok(()),
    }
}

/// Connects to an agent at an endpoint that this home does not know, if the agent belongs to `cluster`.
pub(crate) async fn open_at(
    session: &Session,
    endpoint: &Endpoint,
    cluster: &Name,
) -> Result<Connection, FailureCause> {
    let contexts = read_contexts(session).map_err(|error| error.render(false))?;
    let context = contexts.contexts.get(cluster);
    let connection = reach(session, endpoint, context).await?;
    matches(&connection.status, Some(cluster), context)?;
    Ok(connection)
}

pub async fn reach(
    session: &Session,
    endpoint: &Endpoint,
    members: Option<&Context>,
) -> Result<Connection, FailureCause> {
    let what = format!("{endpoint} to answer");
    let dialing = announced(&what, dial(session, endpoint, members));
    // An SSH login has a timeout of its own.
    if !matches!(endpoint, Endpoint::Unix(_)) {
        return dialing.await;
    }

    tokio::time::timeout(LOCAL_TIMEOUT, dialing)
        .await
        .unwrap_or_else(|_| Err(format!("no answer within {} s", LOCAL_TIMEOUT.as_secs()).into()))
}

async fn dial(
    session: &Session,
    endpoint: &Endpoint,
    members: Option<&Context>,
) -> Result<Connection, FailureCause> {
    let (client, tunnel) = match endpoint {
        Endpoint::Unix(path) => match &session.local_transport {
            Some(transport) => (Ok(ApiClient::over(Arc::clone(transport))), None),
            None => (ApiClient::new(path), None),
        },
        Endpoint::Ssh(ssh) => {
            let tunnel = ssh_login::open_tunnel(session, ssh, members).await?;
            (tunnel.client(), Some(tunnel))
        }
        Endpoint::Spawned { request_id, destination } => {
            let tunnel =
                ssh_login::open_spawned(session, *request_id, destination, members).await?;
            (tunnel.client(), Some(tunnel))
        }
    };
    let client = client.map_err(|error| error.to_string())?;
    match client.status().await {
        Ok(status) => {
            Ok(Connection { client, status, endpoint: endpoint.clone(), parted: Vec::new() })
        }
        // The endpoint is named already.
        Err(ClientError::Unreachable { why, .. }) if tunnel.is_none() => Err(why.into()),
        Err(error) => Err(match tunnel.and_then(|tunnel| tunnel.failure()) {
            Some(failure) if failure.is_program_missing => FailureCause::not_installed(endpoint),
            Some(failure) => FailureCause {
                needs_sudo_password: failure.needs_sudo_password,
                ..failure.why.into()
            },
            None => error.to_string().into(),
        }),
    }
}

/// Moves the endpoint that answered to the front, and stores the endpoints of the other members. The
/// command goes on if the list cannot be written.
async fn remember(session: &Session, contexts: &mut Contexts, connection: &Connection) {
    let cluster = &connection.status.cluster;
    if connection.status.role.is_worker() {
        if matches!(session.connect, Some(Endpoint::Ssh(_))) {
            session
                .note("that member is a worker, so it is not remembered; connect to a full member");
        }
        return;
    }
    if let Some(named) = &session.connect {
        let mut is_new = learn(session, contexts, &connection.status, named);
        // A person who names a member may do so because the usual one is stolen.
        let is_same = |it: &&mut Context| it.genesis.as_ref() == Some(&connection.status.genesis);
        if matches!(named, Endpoint::Ssh(_))
            && let Some(context) = contexts.contexts.get_mut(cluster).filter(is_same)
        {
            is_new |= endpoint_cache::remember_endpoints(session, context, connection).await;
        }
        if is_new {
            save(session, contexts, cluster);
        }
        return;
    }
    let own = connection.endpoint == Endpoint::Unix(session.agent_socket());
    // This home's own agent is found without the list. A machine that only belongs to a cluster keeps no
    // list.
    if own && !contexts.contexts.contains_key(cluster) {
        return;
    }
    let mut is_new =
        contexts.remember(cluster, Some(&connection.status.genesis), &connection.endpoint);
    if let Some(context) = contexts.contexts.get_mut(cluster) {
        is_new |= endpoint_cache::remember_endpoints(session, context, connection).await;
    }
    if is_new {
        save(session, contexts, cluster);
    }
}

/// Makes later commands refuse the answers of a member.
pub(crate) fn forget_stolen(session: &Session, cluster: &Name, node: NodeId) {
    let Ok(mut contexts) = read_contexts(session) else { return };
    if contexts.contexts.get_mut(cluster).is_some_and(|context| context.stolen.insert(node)) {
        save(session, &contexts, cluster);
    }
}

fn save(session: &Session, contexts: &Contexts, cluster: &Name) {
    if let Err(error) = contexts.save_cluster(&session.home, cluster) {
        session.detail(&with_causes(&error));
    }
}

/// Stores the SSH endpoint from `--connect` if it leads to a known cluster, since the member may have a new
/// address, or if this home knows no cluster: the user may have a new computer. Otherwise `context use
/// --connect` stores one. Returns whether it is new.
fn learn(
    session: &Session,
    contexts: &mut Contexts,
    status: &AgentStatus,
    named: &Endpoint,
) -> bool {
    if matches!(named, Endpoint::Unix(_)) {
        return false;
    }
    let known = contexts.contexts.get(&status.cluster);
    match known.map(|context| context.genesis.as_ref()) {
        Some(genesis) if genesis.is_none_or(|genesis| *genesis == status.genesis) => {
            contexts.learn(&status.cluster, named)
        }
        None if Contexts::damaged_path(&session.home).exists()
            || contexts.contexts.is_empty() && !is_of_member(session) =>
        {
            contexts.remember(&status.cluster, Some(&status.genesis), named)
        }
        _ => false,
    }
}

/// True if the user can only mean a cluster in this home's list.
pub(crate) fn means_listed_cluster(session: &Session) -> bool {
    session.connect.is_none()
        && !is_of_member(session)
        && (session.cluster.is_some() || !is_roots())
}

/// Whether this home belongs to a member. It finds its own agent without a list.
fn is_of_member(session: &Session) -> bool {
    !matches!(none(session), ConnectError::NoCluster(_))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectError {
    /// This home knows no cluster with that name, or no cluster at all.
    NoCluster(Option<Name>),
    /// This machine is a member of the cluster, but its agent is not running.
    AgentNotRunning(Name),
    /// This machine was a member of the cluster, which has evicted it.
    Evicted(Name),
    /// This machine has the key of a member that runs elsewhere.
    Copied(Name),
    /// All known endpoints were tried.
    AllUnreachable(Vec<FailedAttempt>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    pub endpoint: Endpoint,
    pub cause: FailureCause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureCause {
    pub why: String,
    pub hint: Option<String>,
    pub needs_sudo_password: bool,
    pub sshd_fault: Option<SshdFault>,
}

/// A reason for a failed login that the machine's agent can help to correct.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshdFault {
    NotListening,
    HostKeyChanged,
}

impl fmt::Display for FailureCause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.why)
    }
}

impl From<String> for FailureCause {
    fn from(why: String) -> Self {
        Self { why, hint: None, needs_sudo_password: false, sshd_fault: None }
    }
}

impl From<HostError> for FailureCause {
    fn from(error: HostError) -> Self {
        let hint = Some(error.hint()).filter(|hint| !hint.is_empty());
        Self {
            why: chain(&error.cause),
            hint,
            needs_sudo_password: error.cause.needs_sudo_password(),
            sshd_fault: match error.cause {
                SshCause::Refused { .. } => Some(SshdFault::NotListening),
                SshCause::HostKeyChanged { .. } | SshCause::HostKeyNotRecorded => {
                    Some(SshdFault::HostKeyChanged)
                }
                _ => None,
            },
        }
    }
}

impl From<TunnelError> for FailureCause {
    fn from(error: TunnelError) -> Self {
        Self { hint: Some(TunnelError::HINT.to_owned()), ..error.to_string().into() }
    }
}

impl FailureCause {
    pub fn on_one_line(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{}; {hint}", self.why),
            None => self.why.clone(),
        }
    }

    /// The login works, but the machine has no raptor.
    fn not_installed(endpoint: &Endpoint) -> Self {
        let hint = match endpoint {
            Endpoint::Ssh(ssh) => format!("`raptor slave {ssh}` installs it"),
            _ => "`raptor plan` shows what the cluster will do about the machine".to_owned(),
        };
        Self { hint: Some(hint), ..NOT_INSTALLED.to_owned().into() }
    }
}

impl From<ConnectError> for CommandError {
    fn from(none: ConnectError) -> Self {
        match none {
            ConnectError::NoCluster(None) if is_roots() => {
                Self::user("you have no cluster, but root has one on this machine").with_hint(
                    "`sudo raptor members` shows root's cluster; `raptor spawn` creates one for you",
                )
            }
            ConnectError::NoCluster(None) => Self::user("there is no cluster yet")
                .with_hint(
                    "`raptor spawn` creates one; `raptor join TICKET` joins an existing one; `raptor \
                     --connect USER@HOST members` finds yours through one of its members",
                ),
            ConnectError::NoCluster(Some(name)) => {
                Self::user(format!("no cluster named {name} is known here")).with_hint(format!(
                    "`raptor -c {name} spawn` creates it; `raptor context ls` lists the known ones"
                ))
            }
            ConnectError::AgentNotRunning(cluster) => Self::remote(format!(
                "this machine is a member of cluster {cluster}, but its agent is not running"
            ))
            .with_local_hint("`raptor agent start` starts it"),
            ConnectError::Evicted(cluster) => {
                Self::user(format!("cluster {cluster} has evicted this machine")).with_hint(
                    "`raptor join` makes it a member again; `raptor clean` removes raptor from it",
                )
            }
            ConnectError::Copied(name) => Self::user(format!(
                "this machine is a copy of member {name}, which runs elsewhere, so the agent here has stopped"
            ))
            .with_hint(SEPARATE_COPY),
            ConnectError::AllUnreachable(attempts) => all_unreachable(&attempts),
        }
    }
}

/// True if this user is not root, and root has a cluster on this machine.
fn is_roots() -> bool {
    let home = InstallPaths::default().home();
    !rustix::process::geteuid().is_root() && std::path::Path::new(&home).is_dir()
}

fn all_unreachable(attempts: &[FailedAttempt]) -> CommandError {
    const ELSEWHERE: &str = "`raptor agent start` starts agents that are not running; if a member has a new \
                             address, use `raptor --connect USER@ADDRESS members`";
    let text =
        if attempts.len() > 1 { "no member of the cluster answers" } else { "no agent answers" };
    let error = CommandError::remote(text);
    if let [FailedAttempt { endpoint, cause: FailureCause { why, hint: Some(hint), .. } }] =
        attempts
    {
        return error.with_detail(format!("{endpoint}: {why}")).with_hint(hint);
    }
    let detail = |FailedAttempt { endpoint, cause }: &FailedAttempt| {
        format!("{endpoint}: {}", cause.on_one_line())
    };
    let error = attempts.iter().map(detail).fold(error, CommandError::with_detail);
    if attempts.iter().any(|attempt| attempt.cause.needs_sudo_password) {
        return error.with_hint(
            "on a terminal raptor asks for the password, and `raptor slave MEMBER` offers access without one",
        );
    }
    error.with_local_hint(ELSEWHERE)
}

#[cfg(test)]
mod tests;
