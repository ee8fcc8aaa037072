//! `raptor ssh`, and `connect-stream`, which `ssh` runs as its `ProxyCommand`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use clap::Args;
use raptor_api::SshInfo;
use raptor_api::request::{GetSshInfo, OpenPort};
use raptor_client::configuration::trust;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::login::{check_user, split_user};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::journal::{AuditedCommand, notes, program_name};
use raptor_client::secrets;
use raptor_machines::cluster_key::CLUSTER_KEY;
use raptor_machines::config::Home;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::ssh::shell::{quote, quote_all};
use raptor_machines::ssh::{KnownHosts, SecretFile};
use raptor_model::ssh::is_plain_word;
use raptor_model::{EventKind, Name, Status};
use raptor_store::document::SECRETS;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};
use crate::cli::terminal::{self, SshResult};

/// Time limit for an address to answer, before raptor connects through the members.
const DIRECT_TIMEOUT: Duration = Duration::from_millis(700);

/// The same through the members.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// A member chooses its name and address, and with them the `Host` section of the user's `ssh_config`.
const NO_FORWARDING: [&str; 4] =
    ["ForwardAgent=no", "ForwardX11=no", "ClearAllForwardings=yes", "PermitLocalCommand=no"];

/// What every SSH server says first (RFC 4253, section 4.2).
const BANNER: &[u8; 4] = b"SSH-";

/// Open a shell on a member
///
/// raptor runs your own ssh if an sshd answers, through other members if needed. If there is no sshd, or if
/// it refuses the login, raptor opens a terminal through the agent. Words after the member are joined with
/// spaces and run by the remote shell, as ssh does. The exit status is that of the shell or command.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor ssh                      the first member that answers
  raptor ssh web-1
  raptor ssh ann@web-1 uptime
  raptor ssh web-1 -- journalctl -f
  raptor ssh -t web-1 -- top
  raptor ssh web-1 --info-only    print the ssh command, to adapt it for rsync")]
pub struct SshArguments {
    /// Member: name, id or unique prefix of an id; USER@ before it chooses the login
    pub node: Option<String>,

    /// Print the ssh command instead of running it; exit status 1 if there is none
    #[arg(long)]
    pub info_only: bool,

    /// Give the command a terminal, for programs like `top`
    #[arg(short = 't', long)]
    pub tty: bool,

    /// Command to run instead of a shell
    #[arg(allow_hyphen_values = true, value_name = "CMD")]
    pub words: Vec<String>,

    /// The same; after `--` it needs no member before it
    #[arg(last = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

/// What `--info-only` and `--dry-run` print.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum SshPlan {
    Ssh {
        command: Vec<String>,
    },
    /// `command` is null.
    ThroughAgent {
        argv: Vec<String>,
        command: (),
        node: Name,
    },
}

impl Report for SshPlan {
    fn text(&self, text: &mut Text) {
        text.line(match self {
            Self::Ssh { command } => quote_all(command),
            Self::ThroughAgent { argv, node, .. } if argv.is_empty() => {
                format!("open a terminal on {node} through its agent")
            }
            Self::ThroughAgent { argv, node, .. } => {
                format!("run on {node} through its agent: {}", argv.join(" "))
            }
        });
    }
}

struct Login {
    connection: Connection,
    info: SshInfo,
    /// An address where its sshd answers; none if the way leads through the members.
    direct: Option<IpAddr>,
    /// The user before `@`.
    user: Option<String>,
    arguments: SshArguments,
}

pub async fn run(globals: &GlobalOptions, mut arguments: SshArguments) -> CommandResult<'_> {
    if let Some(option) = arguments.words.first().filter(|word| word.starts_with('-')) {
        return Err(CommandError::usage(format!("`raptor ssh` has no option {option}")).with_hint(
            "`raptor ssh NODE --info-only` prints an ssh command that you can add it to",
        ));
    }
    arguments.argv = [std::mem::take(&mut arguments.words), arguments.argv].concat();
    let connection = agent::open(globals).await?;
    let (user, node) = match arguments.node.as_deref().map(split_user) {
        Some((user, node)) => (user.map(str::to_owned), node.to_owned()),
        None => (None, first_alive(globals, &connection).await?),
    };
    let request = GetSshInfo { node: node.clone() };
    let mut info =
        tokio::join!(connection.client.call(&request), notes::show_new(globals, &connection)).0?;
    // The member chose this name, and `ssh` may put it into a command line of `ssh_config`.
    info.user = user.clone().or(info.user.filter(|user| is_plain_word(user)));
    let direct = match info.port {
        Some(port) => first_reachable(&info.hosts, port).await,
        None => None,
    };
    // Its sshd may outlive its agent, but the way through the members would only end in a timeout.
    if direct.is_none()
        && connection.member(&node).await.is_ok_and(|member| member.status == Status::Failed)
    {
        let why =
            format!("{} is down: the members do not reach it, nor does this computer", info.name);
        return Err(CommandError::remote(why).with_hint(
            "switch it on; if it runs, `raptor slave USER@HOST` starts its agent again",
        ));
    }
    let login = Rc::new(Login { connection, info, direct, user, arguments });
    if login.arguments.info_only {
        return Ok(login.plan(globals).await?.into());
    }
    let planned = Rc::clone(&login);
    Ok(Outcome::change_with(async move { Ok(planned.plan(globals).await?.into()) }, async move {
        let (place, program) =
            (login.info.name.to_string(), program_name(&login.arguments.argv.join(" ")));
        let audit = AuditedCommand { kind: EventKind::Ssh, place, program };
        audit
            .run(globals, &login.connection.client, Box::pin(login.open(globals, &node)))
            .await
            .map(Outcome::Ended)
    }))
}

impl Login {
    async fn plan(&self, globals: &GlobalOptions) -> Result<SshPlan, CommandError> {
        // An sshd that is stopped or blocked is only noticed here.
        if let Some(port) = self.info.port
            && (self.direct.is_some() || greets_through_members(&self.connection, &self.info).await)
        {
            return Ok(SshPlan::Ssh { command: self.prepare(globals, port)? });
        }
        let node = self.info.name.clone();
        if self.arguments.info_only {
            return Err(CommandError::user(format!("no sshd answers on {node}"))
                .with_hint(format!("`raptor ssh {node}` opens a terminal through its agent")));
        }
        check_user(&self.connection.client, node.as_str(), self.user.as_deref()).await?;
        Ok(SshPlan::ThroughAgent { argv: self.arguments.argv.clone(), command: (), node })
    }

    /// Stores the member's host keys, and returns the `ssh` command.
    fn prepare(&self, globals: &GlobalOptions, port: u16) -> Result<Vec<String>, CommandError> {
        let Self { info, direct, arguments, .. } = self;
        if !info.host_keys.is_empty() {
            let path = globals.known_hosts();
            let known = KnownHosts::new(&path).set(&alias(info), &info.host_keys);
            known.map_err(|error| CommandError::file("write", &path, &error))?;
        }
        command(globals, info, port, *direct, arguments.tty, &arguments.argv)
    }

    async fn open(&self, globals: &GlobalOptions, node: &str) -> Result<ExitStatus, CommandError> {
        let Self { connection, info, arguments, .. } = self;
        if let Some(port) = info.port {
            let words = self.prepare(globals, port)?;
            // The agent can open the session without a password, so ssh asks for one only once.
            let options = ["NumberOfPasswordPrompts=1"].into_iter().chain(NO_FORWARDING);
            let mut options: Vec<String> =
                options.flat_map(|it| ["-o", it]).map(str::to_owned).collect();
            // The key file must exist as long as ssh runs.
            let key = cluster_key(globals, connection, info).await;
            if let Some(key) = &key {
                options.extend(["-o".to_owned(), format!("IdentityFile={}", key.path().display())]);
            }
            match terminal::run_ssh(&words, &options).await.map_err(|error| no_ssh(&error))? {
                SshResult::Ended(status) => return Ok(status),
                // Another machine may answer at this address. `ssh` has said so.
                SshResult::Refused if terminal::is_host_key_refused(&words, &options).await => {
                    return Ok(ExitStatus::of_program(255));
                }
                SshResult::Refused => globals.note(&format!(
                    "ssh cannot log in to {}; its agent opens the session instead",
                    info.name
                )),
            }
        }
        check_user(&connection.client, node, self.user.as_deref()).await?;
        terminal::run(&connection.client, node, shell(&arguments.argv), terminal::is_interactive())
            .await
    }
}

fn no_ssh(error: &std::io::Error) -> CommandError {
    CommandError::user(format!("cannot run ssh: {error}"))
        .with_hint("check that openssh-client is installed")
}

/// The cluster's own SSH key, for a machine that raptor created, if this home may read it.
async fn cluster_key(
    globals: &GlobalOptions,
    connection: &Connection,
    info: &SshInfo,
) -> Option<SecretFile> {
    info.request_id?;
    let document = connection.client.sections(&[SECRETS]).await.ok()?;
    let secrets = secrets::open(globals, &document, connection.status.cluster_id).ok()?;
    SecretFile::new(&secrets(CLUSTER_KEY).ok()?).ok()
}

async fn first_alive(
    globals: &GlobalOptions,
    connection: &Connection,
) -> Result<String, CommandError> {
    let mut members = connection.client.members().await?;
    members.retain(|member| member.status == Status::Alive);
    let first = members.iter().map(|member| &member.name).min();
    let first = first.ok_or_else(|| CommandError::remote("no member is alive"))?;
    globals.note(&format!("{first}:"));
    Ok(first.to_string())
}

/// The command for the remote agent: empty for a login shell, otherwise the words as `ssh` would run them.
fn shell(argv: &[String]) -> Vec<String> {
    if argv.is_empty() {
        return Vec::new();
    }
    vec!["sh".to_owned(), "-c".to_owned(), argv.join(" ")]
}

/// The `ssh` command to run. The host key is stored under the member's id, so that it is found for every
/// endpoint, even if other machines use the same address.
fn command(
    globals: &GlobalOptions,
    info: &SshInfo,
    port: u16,
    direct: Option<IpAddr>,
    tty: bool,
    argv: &[String],
) -> Result<Vec<String>, CommandError> {
    let known_hosts = globals.known_hosts().display().to_string();
    let strictness = if info.host_keys.is_empty() { "accept-new" } else { "yes" };
    let mut words = vec![
        "ssh".to_owned(),
        "-p".to_owned(),
        port.to_string(),
        "-o".to_owned(),
        format!("HostKeyAlias={}", alias(info)),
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
    // Offered besides the user's own keys: it opens the machines that this home created.
    let key_file = spawned_key_file(&Home::new(&globals.home));
    if info.request_id.is_some() && key_file.exists() {
        let path = quote_option_path(&key_file.display().to_string());
        words.extend(["-o".to_owned(), format!("IdentityFile={path}")]);
    }
    for path in trust::known_keys(globals).collect::<BTreeSet<_>>() {
        let path = quote_option_path(&path.display().to_string());
        words.extend(["-o".to_owned(), format!("IdentityFile={path}")]);
    }
    if let Some(user) = &info.user {
        words.extend(["-l".to_owned(), user.clone()]);
    }
    let host = if let Some(address) = direct {
        address.to_string()
    } else {
        words.extend(["-o".to_owned(), proxy_option(globals, info, port)?]);
        info.name.to_string()
    };
    words.extend(["--".to_owned(), host]);
    words.extend(argv.iter().cloned());
    Ok(words)
}

/// The name under which the machine's host key is stored: its first one.
fn alias(info: &SshInfo) -> String {
    info.request_id.map_or_else(|| info.node.to_string(), |request_id| request_id.to_string())
}

fn proxy_option(
    globals: &GlobalOptions,
    info: &SshInfo,
    port: u16,
) -> Result<String, CommandError> {
    let program = std::env::current_exe().map_err(|error| {
        CommandError::bug(format!("cannot find the program file of raptor: {error}"))
    })?;
    let mut words = vec![
        program.display().to_string(),
        "--home".to_owned(),
        globals.home.display().to_string(),
    ];
    if let Some(cluster) = &globals.cluster {
        words.extend(["--cluster".to_owned(), cluster.to_string()]);
    }
    if let Some(endpoint) = &globals.connect {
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

/// The first address where an SSH server answers. Skips addresses that every machine has, because
/// another machine would answer there.
async fn first_reachable(hosts: &[IpAddr], port: u16) -> Option<IpAddr> {
    let own = |host: &IpAddr| match host {
        IpAddr::V4(host) => host.is_loopback() || host.is_unspecified() || host.is_link_local(),
        IpAddr::V6(host) => {
            host.is_loopback() || host.is_unspecified() || host.is_unicast_link_local()
        }
    };
    for host in hosts.iter().filter(|host| !own(host)) {
        let greets = tokio::time::timeout(DIRECT_TIMEOUT, greets(SocketAddr::new(*host, port)));
        if greets.await.unwrap_or(false) {
            return Some(*host);
        }
    }
    None
}

async fn greets(address: SocketAddr) -> bool {
    match TcpStream::connect(address).await {
        Ok(stream) => is_ssh_server(stream).await,
        Err(_) => false,
    }
}

/// True if the member's SSH server answers through the cluster, as `ssh` would reach it.
async fn greets_through_members(connection: &Connection, info: &SshInfo) -> bool {
    let Some(port) = info.port else { return false };
    let greets = async {
        match connection.client.upgrade(&OpenPort { node: info.node.to_string(), port }).await {
            Ok(stream) => is_ssh_server(stream).await,
            Err(_) => false,
        }
    };
    tokio::time::timeout(MEMBERS_TIMEOUT, greets).await.unwrap_or(false)
}

async fn is_ssh_server(mut stream: impl AsyncRead + Unpin) -> bool {
    let mut banner = [0; BANNER.len()];
    stream.read_exact(&mut banner).await.is_ok() && banner == *BANNER
}

/// Connect standard input and output to a TCP port of a member
#[derive(Debug, Args)]
pub struct ConnectStreamArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,
    /// Port on that machine
    pub port: u16,
}

/// Copies bytes until either side ends.
pub async fn connect_stream(
    globals: &GlobalOptions,
    arguments: ConnectStreamArguments,
) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let stream = connection
        .client
        .upgrade(&OpenPort { node: arguments.node.clone(), port: arguments.port })
        .await?;
    join_stdio(stream).await?;
    Ok(Outcome::ENDED)
}

/// Copies between a stream and standard input and output until the remote side ends. If the input ends
/// first, the remote side is told, and its remaining output is still printed.
pub async fn join_stdio(stream: impl AsyncRead + AsyncWrite) -> Result<(), CommandError> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let upstream = async {
        // A remote side that reads no more input may still send output.
        let _ = tokio::io::copy(&mut tokio::io::stdin(), &mut writer).await;
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let downstream = async {
        let mut stdout = tokio::io::stdout();
        tokio::io::copy(&mut reader, &mut stdout).await?;
        stdout.flush().await
    };
    tokio::select! {
        result = downstream => result.map_err(CommandError::from),
        () = upstream => Ok(()),
    }
}

/// Quotes a word for an option of `ssh`. Doubles `%`, because `ssh` expands tokens in `ProxyCommand`
/// (`ssh_config(5)`, TOKENS).
pub fn quote_for_ssh_option(word: &str) -> String {
    quote(&word.replace('%', "%%"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::cli::arguments::Arguments;

    fn globals() -> GlobalOptions {
        let words = ["raptor", "--home", "/a b/100%", "-c", "two", "ssh"];
        GlobalOptions::new(Arguments::parse_from(words).global).unwrap()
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
        let words = command(&globals(), &info(), 2222, None, false, &["ls".to_owned()]).unwrap();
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
        let words = command(&globals(), &info(), 2222, direct, false, &[]).unwrap();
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
