//! Runs a script on a member's machine, whether or not its agent is running: locally, over SSH, or
//! through the agent. Scripts do not depend on the agent's version, so they also work in a mixed
//! cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::error::format_error_chain;
use raptor_machines::config::Home;
use raptor_machines::ssh::shell::quote;
use raptor_machines::ssh::{Command, Host, HostError, InstallPaths, LocalHost};
use raptor_model::{ClusterRecords, MachineAccess, Member, RequestId, Status};
use raptor_planner::machines::is_existing_host;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::configuration::{self, trust};
use crate::connect::agent::error::FailureCause;
use crate::connect::agent::{self, Connection};
use crate::connect::contexts::read_contexts;
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::endpoint_for;
use crate::connect::login::find_member;
use crate::connect::ssh_login;
use crate::error::CommandError;
use crate::remote_program;
use crate::session::Session;

/// How long an agent may take to run `true`.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Shell code that sets `home` and `binary` unless the caller has set them. If an agent started the
/// script, its open lock file reveals its home directory.
const FIND_HOME_SCRIPT: &str = r#"PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL=C
if [ -z "$home" ]; then
  home=$(ls -l /proc/$PPID/fd 2>/dev/null | sed -n 's|.* -> \(.*\)/agent/agent\.lock$|\1|p' | head -n 1)
  binary=/proc/$PPID/exe
fi
[ -n "$home" ] || { home=$installed_home; binary=$installed_binary; }
"#;

/// Shell code that defines the function `agent_log COUNT [-f]`, which prints the last lines of the
/// agent's log.
const AGENT_LOG: &str = r#"agent_log() {
  log=$home/agent/agent.log
  if [ "$home" = "$installed_home" ] && [ -d /run/systemd/system ] \
      && [ -e /etc/systemd/system/raptor.service ]; then
    exec journalctl --no-pager --quiet --output=cat --unit=raptor.service --lines="$1" $2
  fi
  [ -r "$log" ] || { echo "cannot read $log; an agent that runs in the foreground has no log" >&2; exit 1; }
  [ "$1" != all ] || set -- +1 $2
  [ -z "$2" ] || exec tail -n "$1" -F "$log"
  cat "$log.1" "$log" 2>/dev/null | tail -n "$1"
}
"#;

/// A machine of the cluster on which a script can be run.
#[derive(Debug, Clone, Default)]
pub struct Target {
    /// The member's name, or the machine's address if the name is unknown.
    pub name: String,
    /// The member on the machine. `None` if no agent was reachable to list the members.
    pub member: Option<Member>,
    /// How to reach the machine without another agent. `None` if it joined by itself, or is a
    /// `local` member on another host.
    pub endpoint: Option<Endpoint>,
    /// The id of the machine's record, if that record says how to reach the machine.
    pub request_id: Option<RequestId>,
    /// The machine's SSH host keys, as the cluster has recorded them.
    pub host_keys: Vec<String>,
}

/// The machines of a cluster, as an agent reports them or, failing that, as this home directory
/// remembers them.
pub struct Targets {
    /// The connection to an agent, or the error from connecting.
    pub connection: Result<Connection, CommandError>,
    /// The cluster's document, if it could be read.
    pub document: Option<ClusterRecords>,
    /// Every known machine.
    pub all: Vec<Target>,
    /// Whether this home directory keeps logins for the cluster. The home directory of a member
    /// usually does not.
    pub has_logins: bool,
}

impl Targets {
    /// Lists the machines of the current cluster.
    ///
    /// # Errors
    ///
    /// Fails if the contexts cannot be read, or if no agent is reachable and this home directory
    /// knows no machine.
    pub async fn find(session: &Session) -> Result<Self, CommandError> {
        let contexts = read_contexts(session)?;
        let search = async {
            let connection = agent::open(session).await?;
            let members = connection.client.members().await?;
            Ok((connection.client.document().await.ok(), members, connection))
        };
        match search.await {
            Ok((document, members, connection)) => {
                let nothing = ClusterRecords::default();
                let known = document.as_ref().unwrap_or(&nothing);
                let context = contexts.contexts.get(&connection.status.cluster);
                let mut all = member_targets(session, &connection, members, known);
                for endpoint in all.iter_mut().filter_map(|target| target.endpoint.as_mut()) {
                    add_own_key(endpoint, context.map_or(&[], |context| &context.connections));
                }
                let has_logins = context.is_some();
                Ok(Self { connection: Ok(connection), document, all, has_logins })
            }
            Err(error) => {
                let name = session.cluster.as_ref().or(contexts.current.as_ref());
                let context = name.and_then(|name| contexts.contexts.get(name));
                let mut known = agent::candidate_endpoints(session, context);
                if known.is_empty() && Home::new(&session.home).machine_file().exists() {
                    known.push(Endpoint::Unix(session.agent_socket()));
                }
                if known.is_empty() {
                    return Err(error);
                }
                let all = known.into_iter().map(Target::from_endpoint).collect();
                Ok(Self { connection: Err(error), document: None, all, has_logins: true })
            }
        }
    }

    /// Returns the client of the connected agent, or `None` if no agent is reachable.
    pub fn client(&self) -> Option<&ApiClient> {
        self.connection.as_ref().ok().map(|connection| &connection.client)
    }
}

/// Fills in a missing SSH key file of `endpoint` from this host's `remembered` endpoints. The
/// machine's record only has the key file of the host that added it last, which may be another
/// host.
fn add_own_key(endpoint: &mut Endpoint, remembered: &[Endpoint]) {
    for known in remembered {
        if let (Endpoint::Ssh(ssh), Endpoint::Ssh(known)) = (&mut *endpoint, known)
            && ssh.destination == known.destination
            && ssh.identity_file.is_none()
        {
            ssh.identity_file.clone_from(&known.identity_file);
        }
    }
}

fn member_targets(
    session: &Session,
    connection: &Connection,
    members: Vec<Member>,
    document: &ClusterRecords,
) -> Vec<Target> {
    let records = trust::trusted_machine_records(session, document);
    let target = |member: Member| {
        let mut target = Target { name: member.name.to_string(), ..Target::default() };
        if let Some((id, record)) =
            records.iter().find(|(_, record)| record.node == Some(member.id))
            && let Some(access) = &record.access
        {
            let spawned = if is_existing_host(&record.compute_type) { None } else { Some(*id) };
            target.endpoint = Some(endpoint_for(access, spawned));
            target.request_id = Some(*id);
            match access {
                MachineAccess::Ssh { host_keys, .. } => target.host_keys.clone_from(host_keys),
                MachineAccess::Local { home } if !home.is_dir() => target.endpoint = None,
                MachineAccess::Local { .. } => {}
            }
        }
        if member.id == connection.status.node
            && (target.endpoint.is_none() || matches!(connection.endpoint, Endpoint::Unix(_)))
        {
            target.endpoint = Some(connection.endpoint.clone());
        }
        Target { member: Some(member), ..target }
    };
    members.into_iter().map(target).collect()
}

/// Returns the index in `targets` of the machine that `word` names. If no agent is reachable,
/// `word` may also be an address.
///
/// # Errors
///
/// Fails if `word` does not identify one of the machines.
pub fn find_target_index(targets: &[&Target], word: &str) -> Result<usize, CommandError> {
    let members: Vec<Member> = targets.iter().filter_map(|target| target.member.clone()).collect();
    let name = if members.is_empty() { word } else { find_member(&members, word)?.name.as_str() };
    let is_named = |target: &&Target| {
        target.name == name || target.endpoint.as_ref().and_then(Endpoint::host) == Some(name)
    };
    targets.iter().position(is_named).ok_or_else(|| {
        let names: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
        let hint = format!(
            "no agent is reachable; this computer knows these machines: {}",
            names.join(", ")
        );
        CommandError::unknown_name("member", word, names, &hint)
    })
}

impl Target {
    /// Returns the machine of one `member` of the cluster behind `connection`.
    pub(crate) async fn of_member(
        session: &Session,
        connection: &Connection,
        member: &Member,
    ) -> Self {
        // Without the document, the target has no login, which its caller reports.
        let document = connection.client.document().await.unwrap_or(ClusterRecords::default());
        let mut targets = member_targets(session, connection, vec![member.clone()], &document);
        let mut target = targets.pop().unwrap_or_default();
        if let Some(endpoint) = &mut target.endpoint
            && let Ok(contexts) = read_contexts(session)
            && let Some(context) = contexts.contexts.get(&connection.status.cluster)
        {
            add_own_key(endpoint, &context.connections);
        }
        target
    }

    /// Creates a target for a machine of which only the `endpoint` is known.
    pub fn from_endpoint(endpoint: Endpoint) -> Self {
        let name = endpoint.host().map_or_else(|| endpoint.to_string(), str::to_owned);
        Self { name, endpoint: Some(endpoint), ..Self::default() }
    }

    /// Returns whether the cluster reports the machine's member as alive.
    pub fn is_alive(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.status == Status::Alive)
    }

    /// Returns whether the machine's agent has its socket on this host.
    pub fn is_on_this_host(&self) -> bool {
        matches!(self.endpoint, Some(Endpoint::Unix(_)))
    }

    /// Returns the id of the machine's record with its recorded SSH host keys, if there is a
    /// record.
    fn recorded(&self) -> Option<(RequestId, &[String])> {
        self.request_id.map(|id| (id, self.host_keys.as_slice()))
    }

    /// Returns the `ssh` command line with which a user logs in to the machine, or `None` if no
    /// login is known.
    pub(crate) fn login_command(&self, session: &Session) -> Option<Vec<String>> {
        ssh_login::login_command(session, self.endpoint.as_ref()?, self.recorded())
    }

    /// Opens a shell locally or over SSH, without the agent. Returns `None` if no login is known.
    pub async fn open_direct_shell(
        &self,
        session: &Session,
    ) -> Option<Result<Shell, FailureCause>> {
        let endpoint = self.endpoint.as_ref()?;
        let opening = async {
            if let Endpoint::Unix(socket) = endpoint {
                let home = socket.ancestors().nth(2).unwrap_or(Path::new("/"));
                let path = std::env::current_exe().map_err(|error| error.to_string())?;
                let home = quote(&home.to_string_lossy());
                let binary = quote(&path.to_string_lossy());
                let transport = Transport::Host {
                    host: Arc::new(LocalHost::new(&self.name, "/")),
                    sudo: false,
                };
                return Ok(Shell { transport, variables: format!("home={home} binary={binary}") });
            }

            // A running agent can do the same without a password.
            let session = if self.is_alive() { &session.without_sudo_prompt() } else { session };
            let (host, sudo) = ssh_login::open_machine(session, endpoint, self.recorded()).await?;

            // sudo may reject the login only when something is run.
            let loaded =
                configuration::load_trusted(session, None).map_err(|error| error.on_one_line())?;
            let timeout = loaded.config.ssh.connect_timeout();
            host.run(Command { sudo, timeout, ..Command::new(["sh"]) }).await?;
            Ok(Shell { transport: Transport::Host { host, sudo }, variables: "home=".to_owned() })
        };
        Some(Box::pin(opening).await)
    }

    /// Opens a shell that runs its scripts through the machine's agent.
    ///
    /// # Errors
    ///
    /// Fails if that agent is unreachable or rejects commands.
    pub async fn open_agent_shell(
        &self,
        client: Option<&ApiClient>,
    ) -> Result<Shell, FailureCause> {
        let (client, member) = match (client, &self.member) {
            (Some(client), Some(member)) if self.is_alive() => (client, member),
            _ => return Err("its agent is unreachable".to_owned().into()),
        };
        let transport = Transport::Agent { client: client.clone(), node: member.name.to_string() };
        let shell = Shell { transport, variables: "home=".to_owned() };

        // The member's own configuration may reject commands. The agent then says so on standard
        // output.
        let mut output = Vec::new();
        let result = timeout(AGENT_TIMEOUT, Box::pin(shell.run("true", &mut output))).await;
        let message = String::from_utf8_lossy(&output).trim().to_owned();
        match result {
            Ok(Ok(())) => Ok(shell),
            Ok(Err(cause)) if message.is_empty() => Err(cause),
            Ok(Err(_)) => Err(message.into()),
            Err(_) => Err(format!("no response within {} s", AGENT_TIMEOUT.as_secs()).into()),
        }
    }
}

/// A way to run shell scripts on one machine.
pub struct Shell {
    transport: Transport,
    /// The shell assignments that precede each script.
    variables: String,
}

/// How a script gets to its machine.
enum Transport {
    /// Directly, on this host or over SSH.
    Host { host: Arc<dyn Host>, sudo: bool },
    /// Through the agent of the member `node`.
    Agent { client: ApiClient, node: String },
}

impl Shell {
    /// Runs `script` as the agent's user, and copies its standard output to `output`.
    ///
    /// The script can use `$home`, `$binary` and the function `agent_log`. Its file descriptor 3
    /// reaches end of file when the caller has gone.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the script exits with an error.
    pub async fn run(
        &self,
        script: &str,
        mut output: impl AsyncWrite + Unpin,
    ) -> Result<(), FailureCause> {
        let paths = InstallPaths::default();
        let text = format!(
            "{{\n{} installed_home={} installed_binary={}\n{FIND_HOME_SCRIPT}{AGENT_LOG}{script}\nexit\n}} \
             3<&0 </dev/null\n",
            self.variables,
            paths.home(),
            paths.active_binary()
        );
        let argv = vec!["sh".to_owned()];
        match &self.transport {
            Transport::Host { host, sudo } => {
                let mut stream = host.bridge(argv, *sudo).await?;
                stream
                    .write_all(text.as_bytes())
                    .await
                    .map_err(|error| failure_cause(host, error))?;
                stream.flush().await.map_err(|error| failure_cause(host, error))?;
                let copied = tokio::io::copy(&mut stream, &mut output).await;
                copied.map(drop).map_err(|error| failure_cause(host, error))
            }
            Transport::Agent { client, node } => {
                let (mut open, input) = tokio::io::duplex(text.len());
                open.write_all(text.as_bytes()).await.map_err(|error| error.to_string())?;
                let mut errors = Vec::new();
                let ended = remote_program::run_without_terminal(
                    client,
                    node,
                    argv,
                    input,
                    output,
                    &mut errors,
                )
                .await;
                match ended.map_err(|error| error.on_one_line())? {
                    0 => Ok(()),
                    status => {
                        let stderr = String::from_utf8_lossy(&errors);
                        Err(format!("it exited with status {status}: {}", stderr.trim()).into())
                    }
                }
            }
        }
    }
}

fn failure_cause(host: &Arc<dyn Host>, error: std::io::Error) -> FailureCause {
    match error.downcast() {
        Ok(cause) => HostError::new(host.name(), "running", cause).into(),
        Err(error) => format_error_chain(&error).into(),
    }
}
