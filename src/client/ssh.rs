//! Decides how to open a shell on a member: with the user's `ssh`, or through the member's agent.
//!
//! The caller runs the session, because a session needs the terminal.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use raptor_api::request::{GetSshInfo, OpenPort};
use raptor_api::{ApiClient, SshInfo};
use raptor_machines::cluster_key::CLUSTER_SSH_KEY_SECRET;
use raptor_machines::config::Home;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::ssh::shell::quote;
use raptor_machines::ssh::{KnownHosts, SecretFile};
use raptor_model::sections::SECRETS_SECTION;
use raptor_model::ssh::is_safe_user_or_host;
use raptor_model::{EventKind, Name, Status};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;

use crate::configuration::trust;
use crate::connect::agent::{self, Connection};
use crate::connect::login::{check_agent_runs_as, split_user};
use crate::error::CommandError;
use crate::journal::{AuditedCommand, notes, program_name};
use crate::secrets;
use crate::session::Session;

/// How long to wait for an SSH server at a member's address, before raptor connects through the
/// other members.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(700);

/// How long to wait for an SSH server when connecting through the other members.
const RELAYED_TIMEOUT: Duration = Duration::from_secs(10);

/// The `ssh` options that turn off all forwarding. A member chooses its own name and address, so it
/// could select any `Host` section of the user's `ssh_config`.
const NO_FORWARDING: [&str; 4] =
    ["ForwardAgent=no", "ForwardX11=no", "ClearAllForwardings=yes", "PermitLocalCommand=no"];

/// The bytes that every SSH server sends first (RFC 4253, section 4.2).
const BANNER: &[u8; 4] = b"SSH-";

/// Where to log in, and what to run there.
#[derive(Debug, Clone)]
pub struct LoginRequest {
    /// The member to log in to, as `[USER@]MEMBER`. `None` selects the first member that is alive.
    pub target: Option<String>,
    /// The command and its arguments for the remote shell. Empty for a login shell.
    pub argv: Vec<String>,
    /// Whether `argv` gets a terminal.
    pub has_terminal: bool,
}

/// The result of a dry run: the `ssh` command, or the command that the member's agent would run
/// instead.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum SshPlan {
    /// The login uses the user's `ssh`.
    Ssh {
        /// The `ssh` command line.
        command: Vec<String>,
    },
    /// No SSH server is reachable, so the member's agent opens the session.
    ThroughAgent {
        /// The command that the agent runs. Empty for a login shell.
        argv: Vec<String>,
        /// A placeholder, so that `command` is `null` in the JSON output.
        command: (),
        /// The name of the member.
        node: Name,
    },
}

/// An `ssh` command that is ready to run.
pub struct SshCommand {
    /// The executable and its arguments.
    pub words: Vec<String>,
    /// More options, which only apply when raptor itself runs the command.
    pub options: Vec<String>,
    /// `options` may name this temporary file, so the file must exist until `ssh` exits.
    _key_file: Option<SecretFile>,
}

/// A prepared login to one member. It provides the `ssh` command, and the agent's command as a
/// fallback.
pub struct MemberLogin {
    connection: Connection,
    info: SshInfo,
    /// An address at which the member's sshd responds. `None` if the route leads through other
    /// members.
    direct: Option<IpAddr>,
    /// The member's name or id, as the user wrote it.
    node: String,
    /// The user name in `USER@MEMBER`, if the target has one.
    user: Option<String>,
    request: LoginRequest,
}

impl MemberLogin {
    /// Finds the member and an address of its sshd.
    ///
    /// # Errors
    ///
    /// Fails if the member does not exist, or if neither the other members nor this host can reach
    /// it.
    pub async fn find(session: &Session, request: LoginRequest) -> Result<Self, CommandError> {
        let connection = agent::open(session).await?;
        let (user, node) = match request.target.as_deref().map(split_user) {
            Some((user, node)) => (user.map(str::to_owned), node.to_owned()),
            None => (None, first_alive(session, &connection).await?),
        };

        let get_info = GetSshInfo { node: node.clone() };
        let mut info =
            tokio::join!(connection.client.call(&get_info), notes::show_new(session, &connection))
                .0?;
        // The member chose this name, and `ssh` may put it into a command line of `ssh_config`.
        info.user = user.clone().or(info.user.filter(|user| is_safe_user_or_host(user)));

        let direct = match info.port {
            Some(port) => first_reachable(&info.hosts, port).await,
            None => None,
        };
        // The member's sshd may outlive its agent, but connecting through the members would only
        // time out.
        if direct.is_none()
            && connection.member(&node).await.is_ok_and(|member| member.status == Status::Failed)
        {
            let message = format!(
                "{} is down: neither the other members nor this computer can reach it",
                info.name
            );
            return Err(CommandError::remote(message).with_hint(
                "switch it on; if it is already on, run `raptor slave USER@HOST` to restart its agent",
            ));
        }

        Ok(Self { connection, info, direct, node, user, request })
    }

    /// Returns the client of the connected agent, which need not be the agent of the member to log
    /// in to.
    pub fn client(&self) -> &ApiClient {
        &self.connection.client
    }

    /// Returns the member's name or id, as the user wrote it.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Returns the member's actual name, even if the user gave its id.
    pub fn member_name(&self) -> &Name {
        &self.info.name
    }

    /// Describes the session for the journal.
    pub fn audited_command(&self) -> AuditedCommand {
        AuditedCommand {
            kind: EventKind::Ssh,
            place: self.info.name.to_string(),
            program: program_name(&self.request.argv.join(" ")),
        }
    }

    /// Returns the `ssh` command or the agent session that a login would use, for `--dry-run`.
    ///
    /// # Errors
    ///
    /// Fails if the host keys cannot be stored, or if the agent cannot open a session for the
    /// requested user.
    pub async fn plan(&self, session: &Session) -> Result<SshPlan, CommandError> {
        if let Some(command) = self.checked_command(session).await? {
            return Ok(SshPlan::Ssh { command });
        }

        let node = self.info.name.clone();
        check_agent_runs_as(self.client(), node.as_str(), self.user.as_deref()).await?;
        Ok(SshPlan::ThroughAgent { argv: self.request.argv.clone(), command: (), node })
    }

    /// Like [`Self::plan`], for a user who wants an `ssh` command to adapt.
    ///
    /// # Errors
    ///
    /// Fails if no sshd responds, or if the host keys cannot be stored.
    pub async fn plan_with_ssh(&self, session: &Session) -> Result<SshPlan, CommandError> {
        let Some(command) = self.checked_command(session).await? else {
            let node = &self.info.name;
            return Err(CommandError::user(format!("no sshd is reachable on {node}")).with_hint(
                format!("run `raptor ssh {node}` to open a terminal through its agent"),
            ));
        };
        Ok(SshPlan::Ssh { command })
    }

    /// Returns the `ssh` command to try first, or `None` if the member has no sshd.
    ///
    /// # Errors
    ///
    /// Fails if the host keys cannot be stored.
    pub async fn ssh_command(&self, session: &Session) -> Result<Option<SshCommand>, CommandError> {
        let Some(port) = self.info.port else { return Ok(None) };
        let words = self.prepare(session, port)?;

        // The agent can open the session without a password, so ssh asks for one only once.
        let mut options = Vec::new();
        for option in ["NumberOfPasswordPrompts=1"].into_iter().chain(NO_FORWARDING) {
            options.extend(["-o".to_owned(), option.to_owned()]);
        }

        let key_file = cluster_key(session, &self.connection, &self.info).await;
        if let Some(key) = &key_file {
            options.extend(["-o".to_owned(), format!("IdentityFile={}", key.path().display())]);
        }
        Ok(Some(SshCommand { words, options, _key_file: key_file }))
    }

    /// Returns the command that the member's agent runs if `ssh` cannot log in. It is empty for a
    /// login shell.
    ///
    /// # Errors
    ///
    /// Fails if the agent cannot open a session for the requested user.
    pub async fn agent_command(&self) -> Result<Vec<String>, CommandError> {
        check_agent_runs_as(self.client(), &self.node, self.user.as_deref()).await?;
        Ok(shell_command(&self.request.argv))
    }

    /// Returns the `ssh` command if an sshd responds. A member also reports the port of a stopped
    /// or blocked sshd.
    async fn checked_command(
        &self,
        session: &Session,
    ) -> Result<Option<Vec<String>>, CommandError> {
        let Some(port) = self.info.port else { return Ok(None) };
        if self.direct.is_none()
            && !is_reachable_through_members(&self.connection, &self.info, port).await
        {
            return Ok(None);
        }
        self.prepare(session, port).map(Some)
    }

    /// Stores the member's host keys, and returns the `ssh` command.
    fn prepare(&self, session: &Session, port: u16) -> Result<Vec<String>, CommandError> {
        let Self { info, direct, request, .. } = self;
        if !info.host_keys.is_empty() {
            let path = session.known_hosts_path();
            let known = KnownHosts::new(&path).set(&host_key_alias(info), &info.host_keys);
            known.map_err(|error| CommandError::file_operation("write", &path, &error))?;
        }
        ssh_command_line(session, info, port, *direct, request.has_terminal, &request.argv)
    }
}

/// Writes the cluster's own SSH key to a temporary file. Returns `None` if raptor did not create
/// the machine, or if this host cannot decrypt the key.
async fn cluster_key(
    session: &Session,
    connection: &Connection,
    info: &SshInfo,
) -> Option<SecretFile> {
    info.request_id?;
    let document = connection.client.sections(&[SECRETS_SECTION]).await.ok()?;
    let secrets = secrets::decryptor(session, &document, connection.status.cluster_id).ok()?;
    SecretFile::new(&secrets(CLUSTER_SSH_KEY_SECRET).ok()?).ok()
}

/// Returns the alphabetically first member that is alive, and tells the user its name.
async fn first_alive(session: &Session, connection: &Connection) -> Result<String, CommandError> {
    let mut members = connection.client.members().await?;
    members.retain(|member| member.status == Status::Alive);
    let first = members.iter().map(|member| &member.name).min();
    let first = first.ok_or_else(|| CommandError::remote("no member is alive"))?;
    session.note(&format!("{first}:"));
    Ok(first.to_string())
}

/// Returns the command with which the remote agent runs `argv` as `ssh` would. It is empty for a
/// login shell.
fn shell_command(argv: &[String]) -> Vec<String> {
    if argv.is_empty() {
        return Vec::new();
    }
    vec!["sh".to_owned(), "-c".to_owned(), argv.join(" ")]
}

/// Builds the `ssh` command line. Without a `direct` address, the connection goes through the other
/// members.
///
/// The host key is stored under the member's id, so that it is found for every endpoint, even if
/// other machines use the same address.
fn ssh_command_line(
    session: &Session,
    info: &SshInfo,
    port: u16,
    direct: Option<IpAddr>,
    tty: bool,
    argv: &[String],
) -> Result<Vec<String>, CommandError> {
    let known_hosts = session.known_hosts_path().display().to_string();
    let strictness = if info.host_keys.is_empty() { "accept-new" } else { "yes" };
    let mut words = vec![
        "ssh".to_owned(),
        "-p".to_owned(),
        port.to_string(),
        "-o".to_owned(),
        format!("HostKeyAlias={}", host_key_alias(info)),
        "-o".to_owned(),
        format!("UserKnownHostsFile={}", quote_option_path(&known_hosts)),
        "-o".to_owned(),
        format!("StrictHostKeyChecking={strictness}"),
        // The user's shared connection to that address may lead to another machine.
        "-o".to_owned(),
        "ControlPath=none".to_owned(),
    ];
    if !argv.is_empty() {
        // A RemoteCommand in ssh_config is meant for shells.
        let terminal = if tty { "RequestTTY=yes" } else { "RequestTTY=no" };
        words.extend(["-o", "RemoteCommand=none", "-o", terminal].map(str::to_owned));
    }

    // This key opens the machines that were created from this host. It is offered besides the
    // user's own keys.
    let key_file = spawned_key_file(&Home::new(&session.home));
    if info.request_id.is_some() && key_file.exists() {
        let path = quote_option_path(&key_file.display().to_string());
        words.extend(["-o".to_owned(), format!("IdentityFile={path}")]);
    }
    for path in trust::known_ssh_key_paths(session).collect::<BTreeSet<_>>() {
        let path = quote_option_path(&path.display().to_string());
        words.extend(["-o".to_owned(), format!("IdentityFile={path}")]);
    }

    if let Some(user) = &info.user {
        words.extend(["-l".to_owned(), user.clone()]);
    }
    let host = if let Some(address) = direct {
        address.to_string()
    } else {
        words.extend(["-o".to_owned(), proxy_option(session, info, port)?]);
        info.name.to_string()
    };
    words.extend(["--".to_owned(), host]);
    words.extend(argv.iter().cloned());
    Ok(words)
}

/// Returns the name under which the machine's host key is stored: the id of its machine request, or
/// else of the member.
fn host_key_alias(info: &SshInfo) -> String {
    info.request_id.map_or_else(|| info.node.to_string(), |request_id| request_id.to_string())
}

/// Returns the `ProxyCommand` option that connects `ssh` to the member through the cluster.
fn proxy_option(session: &Session, info: &SshInfo, port: u16) -> Result<String, CommandError> {
    let binary = std::env::current_exe()
        .map_err(|error| CommandError::bug(format!("cannot find the raptor binary: {error}")))?;
    let mut words =
        vec![binary.display().to_string(), "--home".to_owned(), session.home.display().to_string()];
    if let Some(cluster) = &session.cluster {
        words.extend(["--cluster".to_owned(), cluster.to_string()]);
    }
    if let Some(endpoint) = &session.connect {
        words.extend(["--connect".to_owned(), endpoint.to_string()]);
    }
    words.extend(["connect-stream".to_owned(), info.node.to_string(), port.to_string()]);
    let quoted: Vec<String> = words.iter().map(|word| quote_for_ssh_option(word)).collect();
    Ok(format!("ProxyCommand={}", quoted.join(" ")))
}

/// Quotes a path for an option of `ssh`: `%` starts a token, and spaces need double quotes.
fn quote_option_path(path: &str) -> String {
    let escaped = path.replace('%', "%%");
    if quote(&escaped) == escaped { escaped } else { format!("\"{escaped}\"") }
}

/// Returns the first of `hosts` at which an SSH server responds. Skips loopback and link-local
/// addresses, because another machine would respond there.
async fn first_reachable(hosts: &[IpAddr], port: u16) -> Option<IpAddr> {
    let is_local = |host: &IpAddr| match host {
        IpAddr::V4(host) => host.is_loopback() || host.is_unspecified() || host.is_link_local(),
        IpAddr::V6(host) => {
            host.is_loopback() || host.is_unspecified() || host.is_unicast_link_local()
        }
    };
    for host in hosts.iter().filter(|host| !is_local(host)) {
        let probe =
            tokio::time::timeout(DIRECT_TIMEOUT, has_ssh_server(SocketAddr::new(*host, port)));
        if probe.await.unwrap_or(false) {
            return Some(*host);
        }
    }
    None
}

async fn has_ssh_server(address: SocketAddr) -> bool {
    match TcpStream::connect(address).await {
        Ok(stream) => is_ssh_server(stream).await,
        Err(_) => false,
    }
}

/// Returns whether the member's SSH server responds through the cluster, as `ssh` would reach it.
async fn is_reachable_through_members(connection: &Connection, info: &SshInfo, port: u16) -> bool {
    let probe = async {
        match connection.client.upgrade(&OpenPort { node: info.node.to_string(), port }).await {
            Ok(stream) => is_ssh_server(stream).await,
            Err(_) => false,
        }
    };
    tokio::time::timeout(RELAYED_TIMEOUT, probe).await.unwrap_or(false)
}

async fn is_ssh_server(mut stream: impl AsyncRead + Unpin) -> bool {
    let mut banner = [0; BANNER.len()];
    stream.read_exact(&mut banner).await.is_ok() && banner == *BANNER
}

/// Quotes a word for an option of `ssh`. Doubles `%`, because `ssh` expands tokens in
/// `ProxyCommand` (`ssh_config(5)`, TOKENS).
fn quote_for_ssh_option(word: &str) -> String {
    quote(&word.replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    fn session() -> Session {
        Session { cluster: "two".parse().ok(), ..Session::new("/a b/100%") }
    }

    fn info() -> SshInfo {
        SshInfo {
            node: key(0).node_id(),
            name: "web-1".parse().unwrap(),
            port: Some(2222),
            user: Some("root".to_owned()),
            request_id: None,
            host_keys: Vec::new(),
            hosts: Vec::new(),
            labels: std::collections::BTreeMap::default(),
        }
    }

    #[test]
    fn ssh_through_other_members_uses_a_proxy_command() {
        let words =
            ssh_command_line(&session(), &info(), 2222, None, false, &["ls".to_owned()]).unwrap();
        let proxy = words.iter().find(|word| word.starts_with("ProxyCommand=")).unwrap();
        let tail = format!("--cluster two connect-stream {} 2222", info().node);
        assert!(proxy.contains("--home '/a b/100%%'") && proxy.ends_with(&tail), "{proxy}");
        assert!(words.contains(&"UserKnownHostsFile=\"/a b/100%%/known_hosts\"".to_owned()));
        assert!(words.ends_with(&["--".to_owned(), "web-1".to_owned(), "ls".to_owned()]));
        assert!(words.contains(&"RemoteCommand=none".to_owned()));
    }

    #[test]
    fn ssh_connects_directly_to_a_reachable_member_and_checks_its_host_key() {
        let direct = "10.0.0.7".parse().ok();
        let words = ssh_command_line(&session(), &info(), 2222, direct, false, &[]).unwrap();
        assert!(!words.iter().any(|word| word.starts_with("ProxyCommand=")));
        assert!(words.contains(&format!("HostKeyAlias={}", info().node)));
        assert_eq!(words.last().unwrap(), "10.0.0.7");
        // The user's ssh_config may run another command as a shell.
        assert!(!words.contains(&"RemoteCommand=none".to_owned()));
    }

    #[tokio::test]
    async fn ssh_does_not_connect_to_loopback_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(first_reachable(&["127.0.0.1".parse().unwrap()], port).await, None);
        listener.set_nonblocking(true).unwrap();
        assert!(listener.accept().is_err(), "the loopback address was dialled");
    }

    #[test]
    fn percent_signs_are_escaped_in_ssh_options() {
        assert_eq!(quote_for_ssh_option("/a%h/b c"), "'/a%%h/b c'");
    }
}
