//! `raptor net forward` and `proxy`: local ports that lead to members.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use raptor_agent::net::dns::answer::DOMAIN;
use raptor_api::{AgentError, ClientError, member_overview};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::connect::reconnecting_client::ReconnectingClient;
use raptor_client::display::printable;
use raptor_client::error::CommandError;
use raptor_model::Name;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text, print_line, print_message};
use crate::cli::tunnel::{
    self, ForwardSpec, ListenAddress, LocalListener, SocksHost, SocksLogin, SocksReply,
};

/// Forward local ports to TCP ports of members
///
/// Like `ssh -L`, but through the agents: it works wherever members can reach each other, directly or
/// not. A connection ends at the member's own port, on its loopback or mesh address. No root is needed.
/// raptor prints a line for each open port, and runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net forward 8080:web-1:80                      http://127.0.0.1:8080 is port 80 of web-1
  raptor net forward 5432:db-1:5432 6379:cache-1:6379   several at once
  raptor net forward 0:web-1:80                         any free port; raptor prints which
  raptor net forward '*:8080:web-1:80'                  also open to other computers")]
pub struct ForwardArguments {
    /// Local address [default: loopback] and port, then the member and its port
    #[arg(required = true, value_name = "[LOCAL:]PORT:NODE:PORT")]
    pub forwards: Vec<ForwardSpec>,
}

/// Opens all ports, then forwards connections until the program ends.
/// If one port cannot be opened, none stays open.
pub async fn forward(globals: &GlobalOptions, arguments: ForwardArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let members = connection.client.members().await?;
    let mut wanted = Vec::new();
    for mut forward in arguments.forwards {
        let member = member_overview::find(&members, &forward.node).map_err(|error| {
            CommandError::user(error.to_string()).with_hint("`raptor members` lists all members")
        })?;
        forward.node = member.name.to_string();
        wanted.push((member.id.to_string(), forward));
    }
    let shown: Vec<ForwardSpec> = wanted.iter().map(|(_, forward)| forward.clone()).collect();
    let plan = async move {
        for forward in &shown {
            print_line(forward, globals.style())?;
        }
        Ok(Outcome::ENDED)
    };
    Ok(Outcome::change_with(plan, serve_forwards(globals, connection, wanted)))
}

/// `wanted` has the id of each member.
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
        print_line(&forward, globals.style())?;
        let client = Arc::clone(&client);
        let port = forward.port;
        serving.spawn(
            listener.serve(move |socket| carry(Arc::clone(&client), node.clone(), port, socket)),
        );
    }
    serving.join_next().await;
    Err(CommandError::bug("a listener closed unexpectedly"))
}

impl Report for ForwardSpec {
    fn text(&self, text: &mut Text) {
        text.line(self);
    }
}

async fn carry(client: Arc<ReconnectingClient>, node: String, port: u16, socket: TcpStream) {
    match client.connect(&node, port).await {
        Ok(far) => tunnel::join(socket, far).await,
        Err(error) => tunnel::turn_away(&socket, &error),
    }
}

const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for a destination outside the mesh to answer.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(10);

/// First byte of every mesh address.
const MESH_PREFIX: u8 = 0xfc;

/// Reach all ports of all members through a SOCKS5 proxy
///
/// Programs reach NODE.raptor, NODE.CLUSTER.raptor and the members' addresses through the proxy. The
/// proxy must resolve the names, as with `curl --socks5-hostname`. Other destinations are refused unless
/// --direct is given. No root is needed. raptor runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net proxy 1080
  curl --socks5-hostname 127.0.0.1:1080 http://web-1.raptor/
  ssh -o ProxyCommand='nc -X 5 -x 127.0.0.1:1080 %h %p' web-1.raptor
  raptor net proxy 1080 --direct                     also allow other destinations, for a browser
  raptor net proxy '*:1080' --login-file login      open to other computers, with a login")]
pub struct ProxyArguments {
    /// Local address [default: loopback] and port
    #[arg(value_name = "[LOCAL:]PORT")]
    pub local: ListenAddress,

    /// Also connect to hosts that are not members, from this computer
    #[arg(long)]
    pub direct: bool,

    /// File with one line, NAME:PASSWORD, that clients must log in with
    #[arg(long, value_name = "FILE")]
    pub login_file: Option<PathBuf>,
}

struct Proxy {
    client: ReconnectingClient,
    cluster: Name,
    direct: bool,
    login: Option<SocksLogin>,
}

#[derive(Debug, PartialEq, Eq)]
enum ProxyDestination {
    /// A member, by name or address.
    Member(String),
    Outside,
    /// Nothing: the name is in our domain, but cannot be a member's.
    Nobody,
}

/// Opens the port, then serves connections until the program ends.
pub async fn proxy(globals: &GlobalOptions, arguments: ProxyArguments) -> CommandResult<'_> {
    let ListenAddress(wanted) = arguments.local;
    let login = arguments.login_file.as_deref().map(read_login).transpose()?;
    if login.is_none() && !wanted.ip().is_loopback() {
        return Err(CommandError::usage(format!(
            "a proxy at {wanted} lets everybody who reaches this computer into the mesh"
        ))
        .with_hint("ask for a password with --login-file FILE, or omit the address"));
    }
    let connection = agent::open(globals).await?;
    let cluster = connection.status.cluster.clone();
    let planned = ProxyAddress { cluster: cluster.clone(), local: wanted };
    let plan = async move { print_line(&planned, globals.style()).map(|()| Outcome::ENDED) };
    Ok(Outcome::change_with(plan, async move {
        let listener = LocalListener::open(globals, wanted).await?;
        print_line(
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
    fn text(&self, text: &mut Text) {
        text.line(format!("{} -> *.{DOMAIN}, *.{}.{DOMAIN}", self.local, self.cluster));
    }
}

fn read_login(path: &Path) -> Result<SocksLogin, CommandError> {
    let text = std::fs::read_to_string(path).map(Zeroizing::new);
    let text = text.map_err(|error| CommandError::file("read", path, &error))?;
    let (user, password) = text
        .trim_end_matches(['\r', '\n'])
        .split_once(':')
        .filter(|(user, password)| {
            [user, password].iter().all(|word| (1..=255).contains(&word.len()))
        })
        .ok_or_else(|| {
            CommandError::user(format!("{} has no line NAME:PASSWORD", path.display()))
        })?;
    Ok(SocksLogin { user: user.to_owned(), password: password.to_owned().into() })
}

impl Proxy {
    async fn serve(self: Arc<Self>, mut socket: TcpStream) {
        let greeting = tunnel::socks_greet(&mut socket, self.login.as_ref());
        let (host, port) = match timeout(GREETING_TIMEOUT, greeting).await {
            Ok(Ok(wanted)) => wanted,
            Ok(Err(tunnel::SocksError::Gone(_))) => return,
            Ok(Err(error)) => return print_message(&error.to_string()),
            Err(_) => return print_message("a client sent no request in time"),
        };
        let target = destination(&host, &self.cluster);
        // Only the cluster knows whether an IPv4 address is a member's. If so, it must not go out directly.
        if target == ProxyDestination::Outside && shown(&host).parse::<Ipv4Addr>().is_ok() {
            match self.client.connect(&shown(&host), port).await {
                Ok(far) => return connect_both(socket, far).await,
                Err(ClientError::Refused(AgentError::NotFound(_))) => {}
                Err(error) => {
                    print_message(&error.to_string());
                    return drop(tunnel::socks_reply(&mut socket, reply_to(&error)).await);
                }
            }
        }
        let refused = match target {
            ProxyDestination::Member(node) => match self.client.connect(&node, port).await {
                Ok(far) => return connect_both(socket, far).await,
                Err(error) => {
                    print_message(&error.to_string());
                    reply_to(&error)
                }
            },
            ProxyDestination::Outside if self.direct => match direct(&host, port).await {
                Ok(far) => return connect_both(socket, far).await,
                Err(reply) => reply,
            },
            ProxyDestination::Outside => {
                let host = shown(&host);
                print_message(&format!(
                    "{host} is not a member of {}; --direct allows other hosts",
                    self.cluster
                ));
                SocksReply::NotAllowed
            }
            ProxyDestination::Nobody => {
                print_message(&format!("{} is not a member of {}", shown(&host), self.cluster));
                SocksReply::Unreachable
            }
        };
        // The client may be gone already.
        let _ = tunnel::socks_reply(&mut socket, refused).await;
    }
}

async fn connect_both(mut socket: TcpStream, far: impl AsyncRead + AsyncWrite + Unpin) {
    if tunnel::socks_reply(&mut socket, SocksReply::Done).await.is_ok() {
        tunnel::join(socket, far).await;
    }
}

fn shown(host: &SocksHost) -> String {
    match host {
        SocksHost::Name(name) => printable(name),
        SocksHost::Address(address) => address.to_string(),
    }
}

/// What `host` refers to, seen from `cluster`.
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
        [of, node] if *of == cluster.as_str() => node,
        _ => return ProxyDestination::Nobody,
    };
    // A word that is not a valid name could be read as a prefix of an id.
    node.parse::<Name>()
        .map_or(ProxyDestination::Nobody, |name| ProxyDestination::Member(name.to_string()))
}

async fn direct(host: &SocksHost, port: u16) -> Result<TcpStream, SocksReply> {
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

fn reply_to(error: &ClientError) -> SocksReply {
    let ClientError::Refused(error) = error else { return SocksReply::Failed };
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

    fn leads(host: &str) -> ProxyDestination {
        destination(&SocksHost::Name(host.to_owned()), &"lab".parse().unwrap())
    }

    #[test]
    fn proxy_recognises_members_by_cluster_domain_or_mesh_address() {
        let member = |name: &str| ProxyDestination::Member(name.to_owned());
        assert_eq!(leads("web-1.raptor"), member("web-1"));
        assert_eq!(leads("WEB-1.Lab.Raptor."), member("web-1"));
        assert_eq!(leads("fc00::1"), member("fc00::1"));
        for nobody in ["raptor", "web-1.other.raptor", "a.web-1.lab.raptor", ".raptor", "-.raptor"]
        {
            assert_eq!(leads(nobody), ProxyDestination::Nobody, "{nobody}");
        }
        for outside in ["web-1", "example.org", "raptor.example.org", "xraptor", "", "10.0.0.1"] {
            assert_eq!(leads(outside), ProxyDestination::Outside, "{outside}");
        }
        let address = |text: &str| {
            destination(&SocksHost::Address(text.parse().unwrap()), &"lab".parse().unwrap())
        };
        assert_eq!(address("fc12::7"), member("fc12::7"));
        assert_eq!(address("fd12::7"), ProxyDestination::Outside);
        assert_eq!(address("127.0.0.1"), ProxyDestination::Outside);
    }
}
