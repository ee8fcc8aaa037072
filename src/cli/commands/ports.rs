//! `raptor net forward` and `raptor net proxy`, which tunnel local TCP connections to members.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use raptor_agent::net::dns::answer::DOMAIN;
use raptor_api::{AgentError, ClientError, find_member};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::reconnecting_client::ReconnectingClient;
use raptor_client::error::CommandError;
use raptor_model::Name;
use raptor_model::display::printable;
use raptor_sys::text_file;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, print_stderr_line, print_stream_item};
use crate::cli::tunnel::{
    self, ForwardSpec, ListenAddress, LocalListener, SocksHost, SocksLogin, SocksReply,
};

/// Forward local ports to TCP ports of members
///
/// This command works like `ssh -L`, but the traffic goes through the mesh, so it also reaches
/// members that have no direct connection to you. Each connection arrives on the member's loopback
/// or mesh address. You do not need root.
///
/// raptor prints a line for each forwarded port, and runs until you press Ctrl-C. A port on
/// loopback rejects other users of this computer, except root.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net forward 8080:web-1:80                   Reach port 80 of web-1 at 127.0.0.1:8080
  raptor net forward 5432:db-1:5432 6379:db-2:6379   Forward several ports at once
  raptor net forward 0:web-1:80                      Let raptor choose a free local port
  raptor net forward '*:8080:web-1:80'               Also accept connections from other hosts")]
pub struct ForwardArguments {
    /// Local address (loopback if omitted) and port, followed by the member and its port
    #[arg(required = true, value_name = "[LOCAL:]PORT:NODE:PORT")]
    pub forwards: Vec<ForwardSpec>,
}

/// Opens all local ports, and forwards connections until the process exits.
///
/// If any port cannot be opened, the other ports are closed again.
pub async fn forward(globals: &GlobalOptions, arguments: ForwardArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let members = connection.client.members().await?;
    let mut wanted = Vec::new();
    for mut forward in arguments.forwards {
        let member = find_member(&members, &forward.node).map_err(|error| {
            CommandError::user(error.to_string())
                .with_hint("run `raptor members` to list the members")
        })?;
        forward.node = member.name.to_string();
        wanted.push((member.id.to_string(), forward));
    }

    let shown: Vec<ForwardSpec> = wanted.iter().map(|(_, forward)| forward.clone()).collect();
    let plan = async move {
        for forward in &shown {
            print_stream_item(forward, globals.style())?;
        }
        Ok(Outcome::ENDED)
    };
    Ok(Outcome::change_with_lazy_plan(plan, serve_forwards(globals, connection, wanted)))
}

/// Listens on the local ports and forwards their connections. `wanted` pairs each forward with its
/// member's ID.
async fn serve_forwards(
    globals: &GlobalOptions,
    connection: Connection,
    wanted: Vec<(String, ForwardSpec)>,
) -> CommandResult<'_> {
    let mut listeners = Vec::new();
    for (node, mut forward) in wanted {
        let listener = LocalListener::open(globals, forward.local).await?;
        forward.local = listener.local;
        listeners.push((listener, node, forward));
    }

    let client = Arc::new(ReconnectingClient::new(globals, connection));
    let mut serving = JoinSet::new();
    for (listener, node, forward) in listeners {
        print_stream_item(&forward, globals.style())?;
        let client = Arc::clone(&client);
        let port = forward.port;
        serving.spawn(listener.serve(move |socket| {
            forward_connection(Arc::clone(&client), node.clone(), port, socket)
        }));
    }
    serving.join_next().await;
    Err(CommandError::bug("a listener closed unexpectedly"))
}

impl Report for ForwardSpec {
    fn text(&self, text: &mut ReportText) {
        text.line(self);
    }
}

async fn forward_connection(
    client: Arc<ReconnectingClient>,
    node: String,
    port: u16,
    socket: TcpStream,
) {
    match client.connect(&node, port).await {
        Ok(remote) => tunnel::copy_both_ways(socket, remote).await,
        Err(error) => tunnel::reset_connection(&socket, &error),
    }
}

/// How long a client may take to complete the SOCKS5 handshake.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for connecting to a destination outside the mesh.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of every IPv6 address in the mesh.
const MESH_PREFIX: u8 = 0xfc;

/// Run a SOCKS5 proxy that reaches any port of any member
///
/// Through the proxy, a client can connect to `NODE.raptor`, `NODE.CLUSTER.raptor`, or a member's
/// address. Let the proxy resolve host names, as `curl --socks5-hostname` does. The proxy rejects
/// other destinations unless you pass `--direct`.
///
/// You do not need root. The proxy runs until you press Ctrl-C. Without `--login-file`, it rejects
/// other users of this computer, except root.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net proxy 1080                           Start the proxy on port 1080
  raptor net proxy 1080 --direct                  Also allow other destinations, for a browser
  raptor net proxy '*:1080' --login-file login    Accept other hosts, and require a password

  # Use the proxy from another terminal
  curl --socks5-hostname 127.0.0.1:1080 http://web-1.raptor/
  ssh -o ProxyCommand='nc -X 5 -x 127.0.0.1:1080 %h %p' web-1.raptor")]
pub struct ProxyArguments {
    /// Local address (loopback if omitted) and port to listen on
    #[arg(value_name = "[LOCAL:]PORT")]
    pub local: ListenAddress,

    /// Also allow destinations outside the cluster, and connect to them directly from this host
    #[arg(long)]
    pub direct: bool,

    /// Require clients to log in with the `NAME:PASSWORD` in this file
    #[arg(long, value_name = "FILE")]
    pub login_file: Option<PathBuf>,
}

/// The state that all connections of the SOCKS5 proxy share.
struct Proxy {
    client: ReconnectingClient,
    cluster: Name,
    /// Whether destinations outside the cluster are allowed.
    direct: bool,
    login: Option<SocksLogin>,
}

/// Where the host in a SOCKS5 request leads.
#[derive(Debug, PartialEq, Eq)]
enum ProxyDestination {
    /// A member, identified by its name or its mesh address.
    Member(String),
    /// A host that is not in the cluster's domain or address range.
    Outside,
    /// A name in the cluster's domain that no member can have.
    InvalidMember,
}

/// Opens the local port, and serves SOCKS5 connections until the process exits.
pub async fn proxy(globals: &GlobalOptions, arguments: ProxyArguments) -> CommandResult<'_> {
    let ListenAddress(wanted) = arguments.local;
    let login = arguments.login_file.as_deref().map(read_login).transpose()?;
    if login.is_none() && !wanted.ip().is_loopback() {
        return Err(CommandError::usage(format!(
            "a proxy at {wanted} would open the mesh to anyone who can reach this computer"
        ))
        .with_hint("require a password with --login-file FILE, or omit the address"));
    }

    let connection = agent::open(globals).await?;
    let cluster = connection.status.cluster.clone();
    let planned = ProxyAddress { cluster: cluster.clone(), local: wanted };
    let plan = async move { print_stream_item(&planned, globals.style()).map(|()| Outcome::ENDED) };
    Ok(Outcome::change_with_lazy_plan(plan, async move {
        let mut listener = LocalListener::open(globals, wanted).await?;
        if login.is_some() {
            listener.accept_all_users();
        }
        print_stream_item(
            &ProxyAddress { cluster: cluster.clone(), local: listener.local },
            globals.style(),
        )?;
        let client = ReconnectingClient::new(globals, connection);
        let proxy = Arc::new(Proxy { client, cluster, direct: arguments.direct, login });
        listener.serve(move |socket| Arc::clone(&proxy).serve(socket)).await
    }))
}

#[derive(Debug, Serialize)]
struct ProxyAddress {
    cluster: Name,
    local: std::net::SocketAddr,
}

impl Report for ProxyAddress {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} -> *.{DOMAIN}, *.{}.{DOMAIN}", self.local, self.cluster));
    }
}

fn read_login(path: &Path) -> Result<SocksLogin, CommandError> {
    let text = text_file::read(path, text_file::SIZE_MAX).map(Zeroizing::new);
    let text = text.map_err(|error| CommandError::file_operation("read", path, &error))?;
    let (user, password) = text
        .trim_end_matches(['\r', '\n'])
        .split_once(':')
        .filter(|(user, password)| {
            [user, password].iter().all(|word| (1..=255).contains(&word.len()))
        })
        .ok_or_else(|| {
            CommandError::user(format!("{} has no line of the form NAME:PASSWORD", path.display()))
        })?;
    Ok(SocksLogin { user: user.to_owned(), password: password.to_owned().into() })
}

impl Proxy {
    async fn serve(self: Arc<Self>, mut socket: TcpStream) {
        let greeting = tunnel::socks_handshake(&mut socket, self.login.as_ref());
        let (host, port) = match timeout(GREETING_TIMEOUT, greeting).await {
            Ok(Ok(wanted)) => wanted,
            Ok(Err(tunnel::SocksError::Gone(_))) => return,
            Ok(Err(error)) => return print_stderr_line(&error.to_string()),
            Err(_) => return print_stderr_line("a client sent no request in time"),
        };

        let target = destination(&host, &self.cluster);
        // Only the cluster knows whether an IPv4 address belongs to a member. If it does, the
        // connection must go through the mesh.
        if target == ProxyDestination::Outside && printable_host(&host).parse::<Ipv4Addr>().is_ok()
        {
            match self.client.connect(&printable_host(&host), port).await {
                Ok(remote) => return accept_and_forward(socket, remote).await,
                Err(ClientError::Rejected(AgentError::NotFound(_))) => {}
                Err(error) => {
                    print_stderr_line(&error.to_string());
                    return drop(
                        tunnel::send_socks_reply(&mut socket, socks_reply_for(&error)).await,
                    );
                }
            }
        }

        let failure = match target {
            ProxyDestination::Member(node) => match self.client.connect(&node, port).await {
                Ok(remote) => return accept_and_forward(socket, remote).await,
                Err(error) => {
                    print_stderr_line(&error.to_string());
                    socks_reply_for(&error)
                }
            },
            ProxyDestination::Outside if self.direct => match connect_directly(&host, port).await {
                Ok(remote) => return accept_and_forward(socket, remote).await,
                Err(reply) => reply,
            },
            ProxyDestination::Outside => {
                let host = printable_host(&host);
                print_stderr_line(&format!(
                    "{host} is not a member of {}; use --direct to allow other hosts",
                    self.cluster
                ));
                SocksReply::NotAllowed
            }
            ProxyDestination::InvalidMember => {
                print_stderr_line(&format!(
                    "{} is not a member of {}",
                    printable_host(&host),
                    self.cluster
                ));
                SocksReply::Unreachable
            }
        };
        // The client may already have disconnected.
        let _ = tunnel::send_socks_reply(&mut socket, failure).await;
    }
}

/// Reports success to the SOCKS5 client, and then copies data between the client and `remote`.
async fn accept_and_forward(mut socket: TcpStream, remote: impl AsyncRead + AsyncWrite + Unpin) {
    if tunnel::send_socks_reply(&mut socket, SocksReply::Done).await.is_ok() {
        tunnel::copy_both_ways(socket, remote).await;
    }
}

fn printable_host(host: &SocksHost) -> String {
    match host {
        SocksHost::Name(name) => printable(name),
        SocksHost::Address(address) => address.to_string(),
    }
}

/// Classifies `host` as a member of `cluster`, an outside host, or an invalid member name.
fn destination(host: &SocksHost, cluster: &Name) -> ProxyDestination {
    let name = match host {
        SocksHost::Address(IpAddr::V6(address)) if address.octets()[0] == MESH_PREFIX => {
            return ProxyDestination::Member(address.to_string());
        }
        SocksHost::Address(_) => return ProxyDestination::Outside,
        SocksHost::Name(name) => name.to_ascii_lowercase(),
    };
    let name = name.strip_suffix('.').unwrap_or(&name);
    if let Ok(address) = name.parse::<IpAddr>() {
        return destination(&SocksHost::Address(address), cluster);
    }

    let mut labels = name.rsplit('.');
    if labels.next() != Some(DOMAIN) {
        return ProxyDestination::Outside;
    }
    let labels: Vec<&str> = labels.collect();
    let node = match labels.as_slice() {
        [node] => node,
        [cluster_label, node] if *cluster_label == cluster.as_str() => node,
        _ => return ProxyDestination::InvalidMember,
    };
    // Reject invalid names, which the agent could otherwise interpret as an ID prefix.
    node.parse::<Name>()
        .map_or(ProxyDestination::InvalidMember, |name| ProxyDestination::Member(name.to_string()))
}

async fn connect_directly(host: &SocksHost, port: u16) -> Result<TcpStream, SocksReply> {
    let connecting = async {
        match host {
            SocksHost::Name(name) => TcpStream::connect((name.as_str(), port)).await,
            SocksHost::Address(address) => TcpStream::connect((*address, port)).await,
        }
    };
    match timeout(DIRECT_TIMEOUT, connecting).await {
        Ok(Ok(socket)) => Ok(socket),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            Err(SocksReply::Refused)
        }
        Ok(Err(_)) | Err(_) => Err(SocksReply::Unreachable),
    }
}

fn socks_reply_for(error: &ClientError) -> SocksReply {
    let ClientError::Rejected(error) = error else { return SocksReply::Failed };
    match error {
        AgentError::Refused(_) => SocksReply::Refused,
        AgentError::NotFound(_) | AgentError::Unavailable(_) | AgentError::Stopping => {
            SocksReply::Unreachable
        }
        _ => SocksReply::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination_of(host: &str) -> ProxyDestination {
        destination(&SocksHost::Name(host.to_owned()), &"lab".parse().unwrap())
    }

    #[test]
    fn proxy_recognises_members_by_cluster_domain_or_mesh_address() {
        let member = |name: &str| ProxyDestination::Member(name.to_owned());
        assert_eq!(destination_of("web-1.raptor"), member("web-1"));
        assert_eq!(destination_of("WEB-1.Lab.Raptor."), member("web-1"));
        assert_eq!(destination_of("fc00::1"), member("fc00::1"));
        for invalid in ["raptor", "web-1.other.raptor", "a.web-1.lab.raptor", ".raptor", "-.raptor"]
        {
            assert_eq!(destination_of(invalid), ProxyDestination::InvalidMember, "{invalid}");
        }
        for outside in ["web-1", "example.org", "raptor.example.org", "xraptor", "", "10.0.0.1"] {
            assert_eq!(destination_of(outside), ProxyDestination::Outside, "{outside}");
        }
        let address = |text: &str| {
            destination(&SocksHost::Address(text.parse().unwrap()), &"lab".parse().unwrap())
        };
        assert_eq!(address("fc12::7"), member("fc12::7"));
        assert_eq!(address("fd12::7"), ProxyDestination::Outside);
        assert_eq!(address("127.0.0.1"), ProxyDestination::Outside);
    }
}
