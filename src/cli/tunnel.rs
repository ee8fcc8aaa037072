//! Tunnels local TCP connections to members, with each connection carried as a stream through the
//! agents.
//!
//! This module also implements the TCP part of SOCKS5 (RFC 1928), with username and password
//! authentication (RFC 1929).

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use raptor_agent::net::tcp_forward::copy_bidirectional;
use raptor_api::ClientError;
use raptor_client::error::{CommandError, format_distinct_causes};
use raptor_model::timeouts::ACCEPT_PAUSE;
use raptor_sys::sockets::is_connection_of;
use raptor_sys::task::{spawn, spawn_blocking};
use rustix::process::geteuid;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::output::print_stderr_line;

/// The maximum number of concurrent connections to one port. Further connections wait.
const CONNECTIONS_MAX: usize = 512;

/// A TCP port on this host whose connections are forwarded to the cluster.
#[derive(Debug)]
pub struct LocalListener {
    listener: TcpListener,
    /// The address that the listener is bound to, including the port that the system chose for
    /// port 0.
    pub local: SocketAddr,
    /// The users whose connections are accepted, or `None` if anybody may connect.
    users: Option<Arc<[u32]>>,
}

impl LocalListener {
    /// Binds to `wanted`, and warns the user if other hosts can reach that address. A port on
    /// loopback accepts only this user and root, because it leads into the cluster with this user's
    /// rights.
    pub async fn open(globals: &GlobalOptions, wanted: SocketAddr) -> Result<Self, CommandError> {
        let listener =
            TcpListener::bind(wanted).await.map_err(|error| listen_error(wanted, &error))?;
        let local = listener.local_addr().map_err(|error| listen_error(wanted, &error))?;
        if local.ip().is_loopback() {
            return Ok(Self { listener, local, users: Some(own_users()) });
        }
        globals.note(&format!("{local} is open to everybody who can reach this computer"));
        Ok(Self { listener, local, users: None })
    }

    /// Accepts the connections of all users. The caller must make them log in.
    pub fn accept_all_users(&mut self) {
        self.users = None;
    }

    /// Calls `serve` for each connection on its own task, until the process exits.
    pub async fn serve<F>(self, serve: impl Fn(TcpStream) -> F) -> !
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await;
            match self.listener.accept().await {
                Ok((socket, client)) => {
                    // Send small packets immediately, because the connection may be interactive.
                    let _ = socket.set_nodelay(true);
                    let admission = admits(self.users.clone(), client, self.local);
                    let serving = serve(socket);
                    spawn(async move {
                        if admission.await {
                            serving.await;
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    print_stderr_line(&format!(
                        "{}: cannot accept a connection: {error}",
                        self.local
                    ));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Returns the ids of root and of the user who runs this command, even through `sudo`.
fn own_users() -> Arc<[u32]> {
    let user = geteuid();
    let sudo_user = if user.is_root() { std::env::var("SUDO_UID").ok() } else { None };
    let sudo_user = sudo_user.and_then(|id| id.parse().ok());
    [0, user.as_raw()].into_iter().chain(sudo_user).collect()
}

/// Returns whether one of `users` has opened the connection from `client` to `local`. Tells the
/// user if not.
async fn admits(users: Option<Arc<[u32]>>, client: SocketAddr, local: SocketAddr) -> bool {
    let Some(users) = users else { return true };
    let checked = spawn_blocking(move || is_connection_of(&users, client, local)).await;
    let reason = match checked.map_err(io::Error::other).flatten() {
        Ok(true) => return true,
        Ok(false) => "it is from another user, or is already closed".to_owned(),
        Err(error) => format!("cannot run lsof to find its user: {error}"),
    };
    print_stderr_line(&format!("{local}: rejected a connection: {reason}"));
    false
}

fn listen_error(wanted: SocketAddr, error: &io::Error) -> CommandError {
    match error.kind() {
        ErrorKind::AddrInUse => CommandError::user(format!("port {wanted} is in use"))
            .with_hint("choose another port, or 0 for any free port"),
        ErrorKind::PermissionDenied => {
            CommandError::user(format!("this user may not listen on port {}", wanted.port()))
                .with_hint("choose a port above 1023")
        }
        ErrorKind::AddrNotAvailable => {
            CommandError::user(format!("this computer has no address {}", wanted.ip()))
        }
        _ => CommandError::user(format!("cannot listen on {wanted}: {error}")),
    }
}

/// Copies data in both directions until both sides have closed the connection.
pub async fn copy_both_ways(local: TcpStream, remote: impl AsyncRead + AsyncWrite + Unpin) {
    // Either side may close the connection at any time, so errors are ignored.
    let _ = copy_bidirectional(local, remote).await;
}

/// Prints `error`, and makes the connection close with a TCP reset, so that the client sees a
/// failure.
pub fn reset_connection(local: &TcpStream, error: &ClientError) {
    let _ = local.set_zero_linger();
    print_stderr_line(&format_distinct_causes(error));
}

/// A local address and port, written `[LOCAL:]PORT`. The default address is loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenAddress(pub SocketAddr);

/// A local port and its destination, written `[LOCAL:]PORT:NODE:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ForwardSpec {
    pub local: SocketAddr,
    /// The member, as the user wrote it.
    pub node: String,
    pub port: u16,
}

/// An error in the syntax of a [`ForwardSpec`] or a [`ListenAddress`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// A forward has too few or too many colon-separated parts.
    #[error("expected [LOCAL:]PORT:NODE:PORT, as in 8080:web-1:80")]
    ForwardForm,
    /// A listen address has too many colon-separated parts.
    #[error("expected [LOCAL:]PORT, as in 1080")]
    LocalForm,
    #[error("{0:?} is not a port; expected a number from {least} to 65535", least = .1)]
    Port(String, u16),
    #[error("cannot listen on {0:?}: give an IP address of this computer, localhost or *")]
    Address(String),
    #[error("the member is missing between the ports")]
    NoNode,
}

impl FromStr for ListenAddress {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        match split_at_colons(text).as_slice() {
            [port] => Ok(Self(parse_listen_address("localhost", port)?)),
            [address, port] => Ok(Self(parse_listen_address(address, port)?)),
            _ => Err(SpecError::LocalForm),
        }
    }
}

impl FromStr for ForwardSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let (address, local_port, node, remote_port) = match *split_at_colons(text).as_slice() {
            [local_port, node, remote_port] => ("localhost", local_port, node, remote_port),
            [address, local_port, node, remote_port] => (address, local_port, node, remote_port),
            _ => return Err(SpecError::ForwardForm),
        };
        if node.is_empty() {
            return Err(SpecError::NoNode);
        }
        Ok(Self {
            local: parse_listen_address(address, local_port)?,
            node: node.to_owned(),
            port: port(remote_port, 1)?,
        })
    }
}

impl fmt::Display for ForwardSpec {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} -> {}:{}", self.local, self.node, self.port)
    }
}

/// Splits `text` at colons outside square brackets, and removes the brackets around each part.
fn split_at_colons(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut inside = false;
    for (index, character) in text.char_indices() {
        match character {
            '[' => inside = true,
            ']' => inside = false,
            ':' if !inside => {
                parts.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);

    parts
        .into_iter()
        .map(|part| part.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(part))
        .collect()
}

fn parse_listen_address(address: &str, port_text: &str) -> Result<SocketAddr, SpecError> {
    let port = port(port_text, 0)?;
    let ip = match address {
        "localhost" => IpAddr::from(Ipv4Addr::LOCALHOST),
        "*" | "" => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        other => other.parse().map_err(|_| SpecError::Address(other.to_owned()))?,
    };
    Ok(SocketAddr::new(ip, port))
}

fn port(text: &str, least: u16) -> Result<u16, SpecError> {
    let all_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse()
        .ok()
        .filter(|port| all_digits && *port >= least)
        .ok_or_else(|| SpecError::Port(text.to_owned(), least))
}

const VERSION: u8 = 5;
const LOGIN_VERSION: u8 = 1;
const METHOD_OPEN: u8 = 0;
const METHOD_LOGIN: u8 = 2;
const METHOD_NONE: u8 = 0xff;
const COMMAND_CONNECT: u8 = 1;
const ADDRESS_V4: u8 = 1;
const ADDRESS_NAME: u8 = 3;
const ADDRESS_V6: u8 = 4;

/// The status code with which the proxy responds to a SOCKS5 request (RFC 1928, section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocksReply {
    Done = 0,
    Failed = 1,
    NotAllowed = 2,
    Unreachable = 4,
    Refused = 5,
    NoSuchCommand = 7,
    NoSuchAddress = 8,
}

/// The destination host in a SOCKS5 request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SocksHost {
    Name(String),
    Address(IpAddr),
}

#[derive(Debug, thiserror::Error)]
pub enum SocksError {
    /// The client speaks another protocol.
    #[error("a client does not speak SOCKS 5")]
    OtherVersion,
    #[error("a client did not log in")]
    NoLogin,
    #[error("a client's name or password is wrong")]
    WrongLogin,
    /// The client requested something other than a TCP connection. The proxy has already sent it an
    /// error reply.
    #[error("the SOCKS client asked for something other than a TCP connection (CONNECT)")]
    Unsupported,
    /// The client disconnected, or the connection broke.
    #[error("a client closed the connection")]
    Gone(#[from] io::Error),
}

#[derive(Debug, Clone)]
pub struct SocksLogin {
    pub user: String,
    pub password: Zeroizing<String>,
}

/// Performs the SOCKS5 handshake, and returns the host and port that the client wants to reach.
///
/// If `login` is given, the client must authenticate with it. After an error, the client has been
/// told the reason if possible, and the caller must close the connection.
pub async fn socks_handshake<S>(
    stream: &mut S,
    login: Option<&SocksLogin>,
) -> Result<(SocksHost, u16), SocksError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if stream.read_u8().await? != VERSION {
        return Err(SocksError::OtherVersion);
    }
    let methods = read_bytes(stream).await?;
    let wanted = if login.is_some() { METHOD_LOGIN } else { METHOD_OPEN };
    if !methods.contains(&wanted) {
        stream.write_all(&[VERSION, METHOD_NONE]).await?;
        return Err(SocksError::NoLogin);
    }
    stream.write_all(&[VERSION, wanted]).await?;
    if let Some(login) = login {
        authenticate(stream, login).await?;
    }
    read_request(stream).await
}

/// Reads the client's username and password (RFC 1929), and tells the client whether they match
/// `login`.
async fn authenticate<S>(stream: &mut S, login: &SocksLogin) -> Result<(), SocksError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    if stream.read_u8().await? != LOGIN_VERSION {
        return Err(SocksError::WrongLogin);
    }
    let user = read_bytes(stream).await?;
    let password = Zeroizing::new(read_bytes(stream).await?);
    let right =
        is_equal(&user, login.user.as_bytes()) & is_equal(&password, login.password.as_bytes());
    stream.write_all(&[LOGIN_VERSION, u8::from(!right)]).await?;
    if right { Ok(()) } else { Err(SocksError::WrongLogin) }
}

/// Compares two byte strings in a time that depends only on their lengths, not on their content.
fn is_equal(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len()
        && left.iter().zip(right).fold(0, |differs, (left, right)| differs | (left ^ right)) == 0
}

async fn read_request<S>(stream: &mut S) -> Result<(SocksHost, u16), SocksError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut head = [0u8; 4];
    stream.read_exact(&mut head).await?;
    let [version, command, _, kind] = head;
    if version != VERSION {
        return Err(SocksError::OtherVersion);
    }
    let host = match kind {
        ADDRESS_V4 => {
            let mut octets = [0u8; 4];
            stream.read_exact(&mut octets).await?;
            SocksHost::Address(Ipv4Addr::from(octets).into())
        }
        ADDRESS_V6 => {
            let mut octets = [0u8; 16];
            stream.read_exact(&mut octets).await?;
            SocksHost::Address(Ipv6Addr::from(octets).into())
        }
        ADDRESS_NAME => match String::from_utf8(read_bytes(stream).await?) {
            Ok(name) => SocksHost::Name(name),
            Err(_) => return reject_request(stream, SocksReply::NoSuchAddress).await,
        },
        _ => return reject_request(stream, SocksReply::NoSuchAddress).await,
    };
    let port = stream.read_u16().await?;
    if command != COMMAND_CONNECT {
        return reject_request(stream, SocksReply::NoSuchCommand).await;
    }
    Ok((host, port))
}

async fn reject_request<S>(
    stream: &mut S,
    reply: SocksReply,
) -> Result<(SocksHost, u16), SocksError>
where
    S: AsyncWrite + Unpin,
{
    send_socks_reply(stream, reply).await?;
    Err(SocksError::Unsupported)
}

/// Sends the reply to a SOCKS5 request. After [`SocksReply::Done`], the stream carries the
/// connection's data.
pub async fn send_socks_reply(
    stream: &mut (impl AsyncWrite + Unpin),
    reply: SocksReply,
) -> io::Result<()> {
    // Zeros are allowed here: clients do not need the proxy's own address.
    let nowhere = [0u8; 6];
    let head = [VERSION, reply as u8, 0, ADDRESS_V4];
    stream.write_all(&[&head[..], &nowhere].concat()).await
}

/// Reads a one-byte length, followed by that many bytes.
async fn read_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u8().await?);
    let mut bytes = vec![0u8; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn forward_argument_has_the_same_syntax_as_in_ssh() {
        for (text, shown) in [
            ("8080:web-1:80", "127.0.0.1:8080 -> web-1:80"),
            ("0:web-1:80", "127.0.0.1:0 -> web-1:80"),
            ("localhost:8080:web-1:80", "127.0.0.1:8080 -> web-1:80"),
            ("127.0.0.2:8080:web-1:80", "127.0.0.2:8080 -> web-1:80"),
            ("[::1]:8080:web-1:80", "[::1]:8080 -> web-1:80"),
            ("*:8080:web-1:80", "[::]:8080 -> web-1:80"),
            (":8080:web-1:80", "[::]:8080 -> web-1:80"),
            ("8080:[fc00::7]:80", "127.0.0.1:8080 -> fc00::7:80"),
        ] {
            assert_eq!(text.parse::<ForwardSpec>().unwrap().to_string(), shown, "{text}");
        }
    }

    #[test]
    fn invalid_forward_argument_is_refused_with_a_reason() {
        let port = |text: &str, least| SpecError::Port(text.to_owned(), least);
        for (text, error) in [
            ("", SpecError::ForwardForm),
            ("80", SpecError::ForwardForm),
            ("80:web-1", SpecError::ForwardForm),
            ("1:2:3:4:5", SpecError::ForwardForm),
            ("fc00::7:80:web-1:80", SpecError::ForwardForm),
            ("80::80", SpecError::NoNode),
            ("http:web-1:80", port("http", 0)),
            ("65536:web-1:80", port("65536", 0)),
            ("+1:web-1:80", port("+1", 0)),
            ("8080:web-1:0", port("0", 1)),
            ("8080:web-1:", port("", 1)),
            ("web-2:8080:web-1:80", SpecError::Address("web-2".to_owned())),
        ] {
            assert_eq!(text.parse::<ForwardSpec>(), Err(error), "{text}");
        }
        let message = SpecError::Port("0".to_owned(), 1).to_string();
        assert_eq!(message, "\"0\" is not a port; expected a number from 1 to 65535");
    }

    #[test]
    fn local_listener_uses_loopback_by_default() {
        let read = |text: &str| text.parse::<ListenAddress>().map(|spec| spec.0.to_string());
        assert_eq!(read("1080").unwrap(), "127.0.0.1:1080");
        assert_eq!(read("*:1080").unwrap(), "[::]:1080");
        assert_eq!(read("a:b:c"), Err(SpecError::LocalForm));
    }

    /// Runs the handshake with a client that sends `bytes` and closes. Returns the result and the
    /// proxy's response.
    fn exchange(
        bytes: &[u8],
        login: Option<&SocksLogin>,
    ) -> (Result<(SocksHost, u16), SocksError>, Vec<u8>) {
        let mut response = Vec::new();
        let mut stream = tokio::io::join(bytes, &mut response);
        let outcome =
            socks_handshake(&mut stream, login).now_or_never().expect("nothing to wait for");
        (outcome, response)
    }

    fn login() -> SocksLogin {
        SocksLogin { user: "ann".to_owned(), password: "secret".to_owned().into() }
    }

    #[test]
    fn socks_request_can_contain_a_name_or_an_ipv4_or_ipv6_address() {
        let name = b"\x05\x01\x00\x05\x01\x00\x03\x0cweb-1.raptor\x00\x50";
        let (outcome, response) = exchange(name, None);
        assert_eq!(outcome.unwrap(), (SocksHost::Name("web-1.raptor".to_owned()), 80));
        assert_eq!(response, [5, 0]);
        let (outcome, _) =
            exchange(b"\x05\x02\x02\x00\x05\x01\x00\x01\x7f\x00\x00\x01\x00\x16", None);
        assert_eq!(outcome.unwrap(), (SocksHost::Address("127.0.0.1".parse().unwrap()), 22));
        let mut long = b"\x05\x01\x00\x05\x01\x00\x04".to_vec();
        long.extend_from_slice(&"fc00::1".parse::<Ipv6Addr>().unwrap().octets());
        long.extend_from_slice(&[0, 22]);
        assert_eq!(
            exchange(&long, None).0.unwrap(),
            (SocksHost::Address("fc00::1".parse().unwrap()), 22)
        );
    }

    #[test]
    fn socks_proxy_with_a_login_refuses_wrong_credentials() {
        let login = login();
        let request = b"\x05\x01\x00\x01\x7f\x00\x00\x01\x00\x16";
        let with =
            |words: &[u8]| exchange(&[b"\x05\x01\x02", words, request].concat(), Some(&login));
        let (outcome, response) = with(b"\x01\x03ann\x06secret");
        assert!(outcome.is_ok(), "{outcome:?}");
        assert_eq!(response, [5, 2, 1, 0]);
        for wrong in [&b"\x01\x03ann\x06sEcret"[..], b"\x01\x03bob\x06secret", b"\x01\x03ann\x00"] {
            let (outcome, response) = with(wrong);
            assert!(matches!(outcome, Err(SocksError::WrongLogin)), "{outcome:?}");
            assert_eq!(response, [5, 2, 1, 1]);
        }
        let (outcome, response) = exchange(&[b"\x05\x01\x00", &request[..]].concat(), Some(&login));
        assert!(matches!(outcome, Err(SocksError::NoLogin)), "{outcome:?}");
        assert_eq!(response, [5, 0xff]);
    }

    #[test]
    fn unsupported_socks_requests_get_the_right_error_code() {
        for (request, number) in [
            (&b"\x05\x02\x00\x01\x7f\x00\x00\x01\x00\x16"[..], 7),
            (b"\x05\x01\x00\x02\x7f\x00\x00\x01\x00\x16", 8),
            (b"\x05\x01\x00\x03\x01\xff\x00\x16", 8),
        ] {
            let (outcome, response) = exchange(&[b"\x05\x01\x00", request].concat(), None);
            assert!(matches!(outcome, Err(SocksError::Unsupported)), "{outcome:?}");
            assert_eq!(response, [5, 0, 5, number, 0, 1, 0, 0, 0, 0, 0, 0]);
        }
        assert!(matches!(exchange(b"GET / HTTP/1.1\r\n", None).0, Err(SocksError::OtherVersion)));
        assert!(matches!(exchange(b"\x04\x01", None).0, Err(SocksError::OtherVersion)));
    }

    #[test]
    fn socks_request_parser_never_panics() {
        let login = login();
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = exchange(bytes, None);
            let _ = exchange(bytes, Some(&login));
            let _ = exchange(&[b"\x05\x01\x00\x05\x01\x00", bytes].concat(), None);
        });
    }
}
