//! Finds an agent for the command line to talk to, or explains for each endpoint why none was
//! found.

pub mod error;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raptor_api::{AgentStatus, ApiClient, ClientError, find_member};
use raptor_machines::config::Home;
use raptor_machines::{initialise, operator_logins};
use raptor_model::{Member, Name, NodeId, Purpose, Selector};
use raptor_planner::services::status::{ANY_ADDRESS, AppStatus, ServiceReport};
use raptor_sys::wait::announce_if_slow;
use tokio::time::Instant;

use crate::connect::agent::error::{
    ConnectError, FailedAttempt, FailureCause, only_root_has_cluster,
};
use crate::connect::contexts::{Context, Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::{self, endpoints_from_drivers};
use crate::connect::reconnect_members::best_connected;
use crate::connect::{ci_job, ssh_login};
use crate::error::{CommandError, format_distinct_causes};
use crate::session::Session;

/// The maximum number of connection attempts that run at the same time.
const MAX_PARALLEL_ATTEMPTS: usize = 8;

/// How long the most recently used SSH endpoint is tried before any other. This is enough for most
/// logins, so a command rarely logs in to several members.
const HEAD_START: Duration = Duration::from_secs(1);

/// The delay before each further connection attempt starts: the "Connection Attempt Delay" of
/// RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The maximum number of endpoints that are tried to find a member that is not being removed.
const MAX_REMAINING_MEMBER_ATTEMPTS: usize = 16;

/// How long an agent on a Unix socket may take to respond before the next endpoint is tried.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a waiting command checks that the agent is still reachable.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The hint that explains how to turn a copy of a member's machine into a separate member.
pub const CLONED_MACHINE_HINT: &str = "run `raptor clean` here to remove the copied key, then `raptor join` or `raptor slave` to add this \
     machine as a new member";

/// An open connection to the agent of one member.
#[derive(Debug)]
pub struct Connection {
    /// The client that sends requests to the agent.
    pub client: ApiClient,
    /// The status that the agent reported when the connection was opened.
    pub status: AgentStatus,
    /// The endpoint at which the agent was reached.
    pub endpoint: Endpoint,
    /// Connections to the other members that this host reached while checking for a network
    /// partition. Empty unless the first member seemed to be cut off.
    pub other_members: Vec<Self>,
}

impl Connection {
    /// Replaces [`ANY_ADDRESS`] in the published addresses of `app` with the address of the
    /// connected machine, so that the user can open them.
    pub fn fill_in_published_addresses(&self, app: &mut AppStatus) {
        let host = match &self.endpoint {
            Endpoint::Unix(_) => "127.0.0.1",
            Endpoint::Ssh(ssh) => &ssh.destination.host,
            Endpoint::Spawned { destination, .. } => &destination.host,
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };

        for ServiceReport { published, .. } in &mut app.services {
            let mut known = BTreeSet::new();
            published.retain_mut(|address| {
                // Compare the start of the host, because `10.0.0.0` also contains `0.0.0.0`.
                let authority = address.rsplit("://").next();
                if authority.is_some_and(|authority| authority.starts_with(ANY_ADDRESS)) {
                    *address = address.replacen(ANY_ADDRESS, &host, 1);
                }
                known.insert(address.clone())
            });
        }
    }

    /// Looks up a member by its name, its id, or a unique prefix of its id.
    ///
    /// # Errors
    ///
    /// Fails if the members cannot be listed, or unless exactly one member matches.
    pub async fn member(&self, name_or_id: &str) -> Result<Member, CommandError> {
        let members = self.client.members().await?;
        let found = find_member(&members, name_or_id).cloned();
        found.map_err(|error| {
            CommandError::user(error.to_string())
                .with_hint("run `raptor members` to list the members")
        })
    }

    /// Returns the member with this name or id, or the members that match a term such as `zone=home`.
    ///
    /// # Errors
    ///
    /// Fails if the term is malformed, if no member matches, or if the agent is unreachable.
    pub async fn members_by_name_or_label(&self, term: &str) -> Result<Vec<NodeId>, CommandError> {
        if !term.contains('=') {
            return Ok(vec![self.member(term).await?.id]);
        }

        let selector =
            term.parse::<Selector>().map_err(|error| CommandError::user(error.to_string()))?;
        let mut members = self.client.members().await?;
        members.retain(|member| selector.matches(member));
        if members.is_empty() {
            return Err(CommandError::user(format!("no member matches {term}"))
                .with_hint("run `raptor slave NAME --label KEY=VALUE` to give a member a label"));
        }
        Ok(members.into_iter().map(|member| member.id).collect())
    }

    /// Waits until the agent exits or hangs. Race this against a request that has no timeout of its
    /// own.
    pub async fn wait_until_gone(&self) -> ClientError {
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

/// Connects to an agent of the selected cluster.
///
/// With `--connect`, only that endpoint is tried. Otherwise the agent of this home directory is
/// tried first, and then the known members.
///
/// # Errors
///
/// Fails if no cluster is known, or if none of its members is reachable.
pub async fn open(session: &Session) -> Result<Connection, CommandError> {
    open_if_any(session).await?.ok_or_else(|| no_endpoint_error(session).into())
}

/// Returns the error that explains why there is no endpoint to try. For example, no cluster is
/// known, or this machine is a member whose agent is not running.
pub fn no_endpoint_error(session: &Session) -> ConnectError {
    let own = initialise::load_key_and_machine_file(&Home::new(&session.home)).ok();
    if let Some((_, machine)) = own.as_ref().filter(|(_, machine)| machine.copied) {
        return ConnectError::Copied(machine.description.name.clone());
    }

    let is_evicted = own.as_ref().is_some_and(|(_, machine)| machine.evicted);
    let genesis = own.and_then(|(_, machine)| machine.genesis);
    let is_selected = |name: &Name| session.cluster.as_ref().is_none_or(|wanted| wanted == name);
    match genesis.map(|genesis| genesis.name).filter(is_selected) {
        Some(name) if is_evicted => ConnectError::Evicted(name),
        Some(name) => ConnectError::AgentNotRunning(name),
        None => ConnectError::NoCluster(
            session.cluster.clone().or_else(|| removed_current_cluster(session)),
        ),
    }
}

/// Returns the name of the current cluster if that cluster no longer exists but others do.
fn removed_current_cluster(session: &Session) -> Option<Name> {
    let Contexts { current, contexts, .. } = Contexts::load(&session.home).ok()?;
    current.filter(|name| !contexts.contains_key(name))
}

/// Like [`open`], but returns `None` if this home directory knows no cluster and the user named
/// none.
pub(crate) async fn open_if_any(session: &Session) -> Result<Option<Connection>, CommandError> {
    // Whoever uses raptor on a member through SSH is an operator, and is never banned.
    operator_logins::record_session(&Home::new(&session.home));

    let mut contexts = read_contexts(session)?;
    let wanted = session.cluster.clone().or_else(|| contexts.current.clone());
    let context = wanted.as_ref().and_then(|name| contexts.contexts.get(name)).cloned();
    let candidates = candidate_endpoints(session, context.as_ref());
    if candidates.is_empty() {
        return match &session.cluster {
            Some(name) if !ci_job::is_only_possible_cluster(name, contexts.contexts.keys()) => {
                Err(no_endpoint_error(session).into())
            }
            _ => Ok(None),
        };
    }

    let members = context.clone();
    let members = members.as_ref();
    // If the user names an agent, use that agent, whatever is stored about the cluster.
    let (checked, context) = match &session.connect {
        Some(_) => (&session.cluster, None),
        None => (&wanted, context),
    };
    let check_agent = |connection: &Connection| {
        check_cluster(&connection.status, checked.as_ref(), context.as_ref())
    };

    let mut attempts = Vec::new();
    let started = Instant::now();
    // An agent on this host is preferred, even if it is busy.
    let is_local = matches!(candidates.first(), Some(Endpoint::Unix(_)));
    let head_start = if is_local { LOCAL_TIMEOUT } else { HEAD_START };
    let wanted = WantedAgent { members, check_agent: &check_agent };
    let mut found = connect_to_first(session, &candidates, head_start, wanted, &mut attempts).await;
    if found.is_none() {
        let listed = endpoints_from_drivers(session, context.as_ref(), &candidates).await;
        found = connect_to_first(session, &listed, HEAD_START, wanted, &mut attempts).await;
    }

    let connection = found.ok_or(ConnectError::AllUnreachable(attempts))?;
    let connection =
        best_connected(session, connection, started.elapsed(), &candidates, members).await;
    remember(session, &mut contexts, &connection).await;
    Ok(Some(connection))
}

/// Replaces the `lost` connection with a connection to the same agent, or to any known member of
/// its cluster, even if the user named one member with `--connect`.
///
/// Tells the user which member is used now, unless `session` is quiet.
///
/// # Errors
///
/// Fails if no member of the cluster is reachable, or if `contexts.json` cannot be read.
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
    for endpoint in
        candidate_endpoints(&everywhere, context).into_iter().chain([lost.endpoint.clone()])
    {
        if !known.contains(&endpoint) {
            known.push(endpoint);
        }
    }

    let check_agent = |found: &Connection| match &found.status {
        status if status.cluster_id == *cluster_id => Ok(()),
        status => Err(WrongAgent::OtherCluster(status.cluster.clone())),
    };
    let wanted = WantedAgent { members: context, check_agent: &check_agent };
    let mut attempts = Vec::new();
    // The most recently used endpoint gets no head start, because it may hang.
    let started = Instant::now();
    let mut found = connect_to_first(session, &known, ATTEMPT_DELAY, wanted, &mut attempts).await;
    if found.is_none() {
        let listed = endpoints_from_drivers(session, context, &known).await;
        found = connect_to_first(session, &listed, HEAD_START, wanted, &mut attempts).await;
    }

    // Sort the failures, so that the error is the same whichever attempt failed first.
    attempts.sort_by_cached_key(|attempt| attempt.endpoint.to_string());
    let connection = found.ok_or(ConnectError::AllUnreachable(attempts))?;
    let connection = best_connected(session, connection, started.elapsed(), &known, context).await;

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
    /// What is stored about the cluster's members, including their host keys and which of them are
    /// stolen.
    members: Option<&'a Context>,
    /// Checks an agent that has responded, and returns an error to reject it.
    check_agent: &'a (dyn Fn(&Connection) -> Result<(), WrongAgent> + Sync),
}

/// Why a search rejects an agent that has responded.
#[derive(Debug, thiserror::Error)]
enum WrongAgent {
    #[error("it belongs to another cluster, named {0}")]
    OtherCluster(Name),
    #[error("it belongs to cluster {found}, not to {wanted}")]
    OtherName { found: Name, wanted: Name },
    #[error("it belongs to another cluster that is also named {0}")]
    OtherClusterWithSameName(Name),
    #[error("it is being removed")]
    BeingRemoved,
    #[error("it is a stolen member")]
    Stolen,
}

/// Like [`race`], but asks for a sudo password only if no member is reachable without one.
async fn connect_to_first(
    session: &Session,
    endpoints: &[Endpoint],
    head_start: Duration,
    wanted: WantedAgent<'_>,
    attempts: &mut Vec<FailedAttempt>,
) -> Option<Connection> {
    let mut failed = Vec::new();
    let mut found =
        race(&session.without_sudo_prompt(), endpoints, head_start, wanted, &mut failed).await;

    // The operator should always be asked for the same login, and not for the one that happened to
    // fail first.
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

/// Returns a connection to the first endpoint that responds for the right cluster, and adds the
/// failures to `attempts`.
///
/// The attempts start one after the other and then race, as in RFC 8305. A worker, or a member
/// without the cluster's document, can serve few commands, so it is only used if no other member is
/// reachable.
async fn race(
    session: &Session,
    endpoints: &[Endpoint],
    head_start: Duration,
    wanted: WantedAgent<'_>,
    attempts: &mut Vec<FailedAttempt>,
) -> Option<Connection> {
    let WantedAgent { members, check_agent } = wanted;
    let mut waiting = endpoints.iter();
    let mut running = FuturesUnordered::new();
    let mut last_resort = None;
    let mut delay = head_start;
    loop {
        if running.len() < MAX_PARALLEL_ATTEMPTS
            && let Some(endpoint) = waiting.next()
        {
            running.push(async move {
                (endpoint.clone(), open_without_cluster_check(session, endpoint, members).await)
            });
        }

        let next =
            tokio::time::timeout(std::mem::replace(&mut delay, ATTEMPT_DELAY), running.next());
        let Ok(finished) = next.await else { continue };
        let Some((endpoint, reached)) = finished else { return last_resort };
        let reached = reached.and_then(|connection: Connection| match check_agent(&connection) {
            // A stolen member does not know that it is evicted, and would accept new secrets.
            Ok(())
                if members
                    .is_some_and(|context| context.stolen.contains(&connection.status.node)) =>
            {
                Err(WrongAgent::Stolen.into())
            }
            Ok(()) => Ok(connection),
            Err(error) => Err(FailureCause::from(error)),
        });

        match reached {
            Ok(connection)
                if connection.status.document_updates == 0
                    || !connection.status.role.may(Purpose::ServeOperator) =>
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

/// Like [`open_if_any`], for commands that create a cluster. Returns `None` if the selected cluster
/// is not known yet, even if the local agent belongs to another cluster.
pub(crate) async fn open_if_known(session: &Session) -> Result<Option<Connection>, CommandError> {
    if session.connect.is_none()
        && let Some(name) = &session.cluster
        && !read_contexts(session)?.contexts.contains_key(name)
    {
        let own =
            open_without_cluster_check(session, &Endpoint::Unix(session.agent_socket()), None)
                .await;
        return Ok(own.ok().filter(|connection| connection.status.cluster == *name));
    }

    let opened = open_if_any(session).await?;
    match no_endpoint_error(session) {
        stopped @ ConnectError::AgentNotRunning(_) if opened.is_none() => Err(stopped.into()),
        _ => Ok(opened),
    }
}

/// Connects to a member of `cluster` that is not in `removed`, for use while those members are
/// removed. Returns `None` if no such member is reachable.
pub(crate) async fn open_excluding(
    session: &Session,
    cluster: &Name,
    removed: &BTreeSet<NodeId>,
) -> Option<Connection> {
    let contexts = read_contexts(session).ok()?;
    let context = contexts.contexts.get(cluster);
    let mut known = candidate_endpoints(session, context);
    known.truncate(MAX_REMAINING_MEMBER_ATTEMPTS);

    let stays = |found: &Connection| -> Result<(), WrongAgent> {
        check_cluster(&found.status, Some(cluster), context)?;
        if removed.contains(&found.status.node) { Err(WrongAgent::BeingRemoved) } else { Ok(()) }
    };
    let wanted = WantedAgent { members: None, check_agent: &stays };
    connect_to_first(session, &known, HEAD_START, wanted, &mut Vec::new()).await
}

/// Connects to a member other than that of `connection`, and makes later commands try it first.
/// Returns `None` if no other member is reachable.
pub(crate) async fn switch_to_other_member(
    session: &Session,
    connection: &Connection,
) -> Option<Connection> {
    let AgentStatus { cluster, node, .. } = &connection.status;
    let other = open_excluding(session, cluster, &BTreeSet::from([*node])).await?;
    if let Ok(mut contexts) = read_contexts(session)
        && contexts.contexts.contains_key(cluster)
        && contexts.remember_as_preferred(cluster, None, &other.endpoint)
    {
        save(session, &contexts, cluster);
    }
    Some(other)
}

/// Returns the endpoints to try, in order and without duplicates.
pub(crate) fn candidate_endpoints(session: &Session, context: Option<&Context>) -> Vec<Endpoint> {
    if let Some(endpoint) = &session.connect {
        return vec![endpoint.clone()];
    }

    let own_socket = session.agent_socket();
    let mut found = Vec::new();
    if own_socket.exists() {
        found.push(Endpoint::Unix(own_socket));
    }

    let stored = context
        .into_iter()
        .flat_map(|context| context.connections.iter().chain(&context.endpoints));
    for endpoint in stored.cloned().chain(local_machine_sockets(session, context)) {
        if !found.contains(&endpoint) {
            found.push(endpoint);
        }
    }
    found
}

/// Returns the sockets of the cluster's `local` machines on this host. Members create some of these
/// machines by themselves, so `contexts.json` may not list them.
fn local_machine_sockets(session: &Session, context: Option<&Context>) -> Vec<Endpoint> {
    let Some(genesis) = context.and_then(|context| context.genesis.as_ref()) else {
        return Vec::new();
    };
    let machines = Home::new(&session.home).machines_directory();
    let directory = machines.join(genesis.cluster_id().to_string());
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sockets = entries.map(|entry| Home::new(entry.path()).socket_file());
    let mut found: Vec<_> = sockets.filter(|socket| socket.exists()).collect();
    found.sort();
    found.into_iter().map(Endpoint::Unix).collect()
}

/// Checks that the agent with this `status` belongs to the cluster that `wanted` names and
/// `context` describes.
fn check_cluster(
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
            Err(WrongAgent::OtherClusterWithSameName(status.cluster.clone()))
        }
        _ => Ok(()),
    }
}

/// Connects to the agent at an endpoint that is not stored, and checks that it belongs to
/// `cluster`.
pub(crate) async fn open_at(
    session: &Session,
    endpoint: &Endpoint,
    cluster: &Name,
) -> Result<Connection, FailureCause> {
    let contexts = read_contexts(session).map_err(|error| error.render(false))?;
    let context = contexts.contexts.get(cluster);
    let connection = open_without_cluster_check(session, endpoint, context).await?;
    check_cluster(&connection.status, Some(cluster), context)?;
    Ok(connection)
}

/// Connects to the agent at `endpoint`, without checking which cluster it belongs to. `members`
/// provides the SSH host keys to accept.
///
/// # Errors
///
/// Fails if the SSH login fails, or if the agent does not respond in time.
pub(crate) async fn open_without_cluster_check(
    session: &Session,
    endpoint: &Endpoint,
    members: Option<&Context>,
) -> Result<Connection, FailureCause> {
    let what = format!("{endpoint} to respond");
    let dialing = announce_if_slow(&what, dial(session, endpoint, members));
    // An SSH login has a timeout of its own.
    if !matches!(endpoint, Endpoint::Unix(_)) {
        return dialing.await;
    }

    tokio::time::timeout(LOCAL_TIMEOUT, dialing)
        .await
        .unwrap_or_else(|_| Err(format!("no response within {} s", LOCAL_TIMEOUT.as_secs()).into()))
}

/// Opens the socket or SSH tunnel to `endpoint`, and requests the agent's status.
async fn dial(
    session: &Session,
    endpoint: &Endpoint,
    members: Option<&Context>,
) -> Result<Connection, FailureCause> {
    let (client, tunnel) = match endpoint {
        Endpoint::Unix(path) => match &session.local_transport {
            Some(transport) => (Ok(ApiClient::with_transport(Arc::clone(transport))), None),
            None => (ApiClient::new(path), None),
        },
        Endpoint::Ssh(ssh) => {
            let tunnel = ssh_login::open_tunnel(session, ssh, members).await?;
            (tunnel.client(), Some(tunnel))
        }
        Endpoint::Spawned { request_id, destination } => {
            let tunnel =
                ssh_login::open_tunnel_to_spawned(session, *request_id, destination, members)
                    .await?;
            (tunnel.client(), Some(tunnel))
        }
    };
    let client = client.map_err(|error| error.to_string())?;

    match client.status().await {
        Ok(status) => {
            Ok(Connection { client, status, endpoint: endpoint.clone(), other_members: Vec::new() })
        }
        // Use only the reason, because the caller already names the endpoint.
        Err(ClientError::Unreachable { why, .. }) if tunnel.is_none() => Err(why.into()),
        Err(error) => Err(match tunnel.and_then(|tunnel| tunnel.last_failure()) {
            Some(failure) if failure.is_binary_missing => FailureCause::not_installed(endpoint),
            Some(failure) => FailureCause {
                needs_sudo_password: failure.needs_sudo_password,
                ..failure.why.into()
            },
            None => error.to_string().into(),
        }),
    }
}

/// Moves the endpoint of `connection` to the front of the stored list, and stores the endpoints of
/// the other members. A failure to write the list is only logged.
async fn remember(session: &Session, contexts: &mut Contexts, connection: &Connection) {
    let cluster = &connection.status.cluster;
    if !connection.status.role.may(Purpose::ServeOperator) {
        if matches!(session.connect, Some(Endpoint::Ssh(_))) {
            session
                .note("that member is a worker, so it is not remembered; connect to a full member");
        }
        return;
    }

    if let Some(named) = &session.connect {
        let mut is_new = learn(session, contexts, &connection.status, named);
        // The user may have named this member because the usual one is stolen.
        let is_same =
            |context: &&mut Context| context.genesis.as_ref() == Some(&connection.status.genesis);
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

    let is_own_agent = connection.endpoint == Endpoint::Unix(session.agent_socket());
    // The agent of this home directory is found without the list, so a plain member keeps no list.
    if is_own_agent && !contexts.contexts.contains_key(cluster) {
        return;
    }

    let mut is_new = contexts.remember_as_preferred(
        cluster,
        Some(&connection.status.genesis),
        &connection.endpoint,
    );
    if let Some(context) = contexts.contexts.get_mut(cluster) {
        is_new |= endpoint_cache::remember_endpoints(session, context, connection).await;
    }
    if is_new {
        save(session, contexts, cluster);
    }
}

/// Records that `node` is stolen, so that later commands do not use its agent.
pub(crate) fn mark_member_stolen(session: &Session, cluster: &Name, node: NodeId) {
    let Ok(mut contexts) = read_contexts(session) else { return };
    if contexts.contexts.get_mut(cluster).is_some_and(|context| context.stolen.insert(node)) {
        save(session, &contexts, cluster);
    }
}

fn save(session: &Session, contexts: &Contexts, cluster: &Name) {
    if let Err(error) = contexts.save_cluster(&session.home, cluster) {
        session.detail(&format_distinct_causes(&error));
    }
}

/// Stores the SSH endpoint that the user gave with `--connect`, and returns whether `contexts`
/// changed.
///
/// The endpoint is stored if it leads to a known cluster, because the member may have a new
/// address. It is also stored if no cluster is known, because the user may be on a new host. In
/// other cases, the user must run `context use --connect` to store it.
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
            contexts.add_ssh_endpoint(&status.cluster, named)
        }
        None if Contexts::damaged_path(&session.home).exists()
            || contexts.contexts.is_empty() && !is_member_home(session) =>
        {
            contexts.remember_as_preferred(&status.cluster, Some(&status.genesis), named)
        }
        _ => false,
    }
}

/// Returns whether the command can only refer to a cluster that `contexts.json` lists. That is not
/// the case with `--connect`, in a member's home directory, or if the user may mean root's cluster.
pub(crate) fn means_listed_cluster(session: &Session) -> bool {
    session.connect.is_none()
        && !is_member_home(session)
        && (session.cluster.is_some() || !only_root_has_cluster())
}

/// Returns whether this home directory belongs to a member, which finds its own agent without
/// `contexts.json`.
fn is_member_home(session: &Session) -> bool {
    !matches!(no_endpoint_error(session), ConnectError::NoCluster(_))
}

#[cfg(test)]
mod tests;
