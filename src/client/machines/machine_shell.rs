//! Runs a script on a member's machine, whether or not its agent runs: on this computer, over SSH, or through
//! the agent. Scripts need nothing of the agent's version, so they also work in a mixed cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_machines::ssh::shell::quote;
use raptor_machines::ssh::{Command, Host, HostError, InstallPaths, LocalHost};
use raptor_model::{MachineAccess, Member, RequestId, Status};
use raptor_planner::machines::is_existing_host;
use serde_json::Value;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::configuration::{self, trust};
use crate::connect::agent::{self, Connection, FailureCause};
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

/// Sets `home` and `program` unless the caller knows them. An agent that has started the script holds the
/// lock of its home open, wherever that is.
const FIND_HOME: &str = r#"PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL=C
if [ -z "$home" ]; then
  home=$(ls -l /proc/$PPID/fd 2>/dev/null | sed -n 's|.* -> \(.*\)/agent/agent\.lock$|\1|p' | head -n 1)
  program=/proc/$PPID/exe
fi
[ -n "$home" ] || { home=$installed_home; program=$installed_program; }
"#;

/// Defines `agent_log COUNT [-f]`.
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

/// A machine of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Target {
    /// Its address while its name is unknown.
    pub name: String,
    /// None if no agent answers.
    pub member: Option<Member>,
    /// None if it has joined by itself, or is a process on another computer.
    pub endpoint: Option<Endpoint>,
    pub request_id: Option<RequestId>,
    /// As the cluster has recorded them.
    pub host_keys: Vec<String>,
}

/// The cluster's machines, as an agent or else this home knows them.
pub struct Targets {
    pub connection: Result<Connection, CommandError>,
    pub document: Option<Value>,
    pub all: Vec<Target>,
    /// Whether this home keeps logins for the cluster. That of a member usually does not.
    pub has_logins: bool,
}

impl Targets {
    pub async fn find(session: &Session) -> Result<Self, CommandError> {
        let contexts = read_contexts(session)?;
        let search = async {
            let connection = agent::open(session).await?;
            let members = connection.client.members().await?;
            Ok((connection.client.document().await.ok(), members, connection))
        };
        match search.await {
            Ok((document, members, connection)) => {
                let known = document.as_ref().unwrap_or(&Value::Null);
                let context = contexts.contexts.get(&connection.status.cluster);
                let mut all = of_members(session, &connection, members, known);
                for endpoint in all.iter_mut().filter_map(|it| it.endpoint.as_mut()) {
                    add_own_key(endpoint, context.map_or(&[], |it| &it.connections));
                }
                let has_logins = context.is_some();
                Ok(Self { connection: Ok(connection), document, all, has_logins })
            }
            Err(error) => {
                let name = session.cluster.as_ref().or(contexts.current.as_ref());
                let context = name.and_then(|name| contexts.contexts.get(name));
                let mut known = agent::candidates(session, context);
                if known.is_empty() && Home::new(&session.home).machine_file().exists() {
                    known.push(Endpoint::Unix(session.agent_socket()));
                }
                if known.is_empty() {
                    return Err(error);
                }
                let all = known.into_iter().map(Target::at).collect();
                Ok(Self { connection: Err(error), document: None, all, has_logins: true })
            }
        }
    }

    pub fn client(&self) -> Option<&ApiClient> {
        self.connection.as_ref().ok().map(|connection| &connection.client)
    }
}

/// A machine's record has the key file of the computer that has added it last, which may be another one.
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

fn of_members(
    session: &Session,
    connection: &Connection,
    members: Vec<Member>,
    document: &Value,
) -> Vec<Target> {
    let records = trust::machine_records(session, document);
    let target = |member: Member| {
        let mut target = Target { name: member.name.to_string(), ..Target::default() };
        if let Some((id, record)) = records.iter().find(|(_, it)| it.node == Some(member.id))
            && let Some(access) = &record.access
        {
            let made = (!is_existing_host(&record.compute_type)).then_some(*id);
            (target.endpoint, target.request_id) = (Some(endpoint_for(access, made)), Some(*id));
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

/// The place in `targets` of the machine that `word` names. Without an agent, its address names it too.
pub fn choose(targets: &[&Target], word: &str) -> Result<usize, CommandError> {
    let members: Vec<Member> = targets.iter().filter_map(|it| it.member.clone()).collect();
    let name = if members.is_empty() { word } else { find_member(&members, word)?.name.as_str() };
    let is_it = |it: &&Target| {
        it.name == name || it.endpoint.as_ref().and_then(Endpoint::host) == Some(name)
    };
    targets.iter().position(is_it).ok_or_else(|| {
        let names: Vec<&str> = targets.iter().map(|it| it.name.as_str()).collect();
        let hint = format!("no agent answers, and this computer knows {}", names.join(", "));
        CommandError::unknown("member", word, names, &hint)
    })
}

impl Target {
    pub fn at(endpoint: Endpoint) -> Self {
        let name = endpoint.host().map_or_else(|| endpoint.to_string(), str::to_owned);
        Self { name, endpoint: Some(endpoint), ..Self::default() }
    }

    pub fn is_alive(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.status == Status::Alive)
    }

    pub fn is_here(&self) -> bool {
        matches!(self.endpoint, Some(Endpoint::Unix(_)))
    }

    fn recorded(&self) -> Option<(RequestId, &[String])> {
        self.request_id.map(|id| (id, self.host_keys.as_slice()))
    }

    /// The `ssh` command for a person. None if no login is known.
    pub fn login_command(&self, session: &Session) -> Option<Vec<String>> {
        ssh_login::login_command(session, self.endpoint.as_ref()?, self.recorded())
    }

    /// A shell that needs no agent. None if no login is known.
    pub async fn direct(&self, session: &Session) -> Option<Result<Shell, FailureCause>> {
        let endpoint = self.endpoint.as_ref()?;
        let opening = async {
            if let Endpoint::Unix(socket) = endpoint {
                let home = socket.ancestors().nth(2).unwrap_or(Path::new("/"));
                let program = std::env::current_exe().map_err(|error| error.to_string())?;
                let [home, program] = [home, &program].map(|it| quote(&it.to_string_lossy()));
                let way = Way::Host(Arc::new(LocalHost::new(&self.name, "/")), false);
                return Ok(Shell { way, variables: format!("home={home} program={program}") });
            }
            // A running agent can do the same without a password.
            let session = if self.is_alive() { &session.without_sudo_prompt() } else { session };
            let (host, sudo) = ssh_login::open_machine(session, endpoint, self.recorded()).await?;

            // sudo may reject the login only when something is run.
            let loaded =
                configuration::loaded(session, None).map_err(|error| error.on_one_line())?;
            let timeout = loaded.config.ssh.connect_timeout();
            host.run(Command { sudo, timeout, ..Command::new(["sh"]) }).await?;
            Ok(Shell { way: Way::Host(host, sudo), variables: "home=".to_owned() })
        };
        Some(Box::pin(opening).await)
    }

    pub async fn through_agent(&self, client: Option<&ApiClient>) -> Result<Shell, FailureCause> {
        let Some((client, member)) = client.zip(self.member.as_ref()).filter(|_| self.is_alive())
        else {
            return Err("its agent does not answer".to_owned().into());
        };
        let way = Way::Agent(client.clone(), member.name.to_string());
        let shell = Shell { way, variables: "home=".to_owned() };

        // The member's own file may reject commands. The agent then says so on standard output.
        let mut output = Vec::new();
        let result = timeout(AGENT_TIMEOUT, Box::pin(shell.run("true", &mut output))).await;
        let message = String::from_utf8_lossy(&output).trim().to_owned();
        match result {
            Ok(Ok(())) => Ok(shell),
            Ok(Err(cause)) if message.is_empty() => Err(cause),
            Ok(Err(_)) => Err(message.into()),
            Err(_) => Err(format!("no answer within {} s", AGENT_TIMEOUT.as_secs()).into()),
        }
    }
}

pub struct Shell {
    way: Way,
    variables: String,
}

enum Way {
    /// With whether it needs sudo.
    Host(Arc<dyn Host>, bool),
    Agent(ApiClient, String),
}

impl Shell {
    /// Runs `script` as the agent's user, with `$home`, `$program` and `agent_log`. Its descriptor 3 ends
    /// when the caller has gone.
    pub async fn run(
        &self,
        script: &str,
        mut output: impl AsyncWrite + Unpin,
    ) -> Result<(), FailureCause> {
        let paths = InstallPaths::default();
        let text = format!(
            "{{\n{} installed_home={} installed_program={}\n{FIND_HOME}{AGENT_LOG}{script}\nexit\n}} \
             3<&0 </dev/null\n",
            self.variables,
            paths.home(),
            paths.program()
        );
        let argv = vec!["sh".to_owned()];
        match &self.way {
            Way::Host(host, sudo) => {
                let mut stream = host.bridge(argv, *sudo).await?;
                stream.write_all(text.as_bytes()).await.map_err(|error| cause(host, error))?;
                stream.flush().await.map_err(|error| cause(host, error))?;
                let copied = tokio::io::copy(&mut stream, &mut output).await;
                copied.map(drop).map_err(|error| cause(host, error))
            }
            Way::Agent(client, node) => {
                let (mut open, input) = tokio::io::duplex(text.len());
                open.write_all(text.as_bytes()).await.map_err(|error| error.to_string())?;
                let mut errors = Vec::new();
                let ended =
                    remote_program::run_with(client, node, argv, input, output, &mut errors).await;
                match ended.map_err(|error| error.on_one_line())? {
                    0 => Ok(()),
                    status => {
                        let said = String::from_utf8_lossy(&errors);
                        Err(format!("it ended with status {status}: {}", said.trim()).into())
                    }
                }
            }
        }
    }
}

fn cause(host: &Arc<dyn Host>, error: std::io::Error) -> FailureCause {
    match error.downcast() {
        Ok(cause) => HostError::new(host.name(), "running", cause).into(),
        Err(error) => chain(&error).into(),
    }
}
