//! Local TCP ports that lead to members. Each connection becomes a stream through the agents.
//!
//! The proxy speaks SOCKS version 5 (RFC 1928) as far as TCP needs it, with the user name and password of RFC
//! 1929.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use raptor_agent::net::tcp_forward::carry;
use raptor_api::ClientError;
use raptor_client::error::{CommandError, with_causes};
use raptor_sys::task::spawn;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::output::print_message;

/// Maximum number of parallel connections to one port; further ones wait.
const CONNECTIONS_MAX: usize = 512;

/// Pause after a connection could not be accepted: too many files are open, and some may close.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct LocalListener {
    listener: TcpListener,
    /// Its address, with the port that the system chose.
    pub local: SocketAddr,
}

impl LocalListener {
    /// Opens the port, and warns if other computers can reach it.
    pub async fn open(globals: &GlobalOptions, wanted: SocketAddr) -> Result<Self, CommandError> {
        let listener = TcpListener::bind(wanted).await.map_err(|error| refusal(wanted, &error))?;
        let local = listener.local_addr().map_err(|error| refusal(wanted, &error))?;
        if !local.ip().is_loopback() {
            globals.note(&format!("{local} is open to everybody who can reach this computer"));
        }
        Ok(Self { listener, local })
    }

    /// Calls `serve` for each connection, until the program ends.
    pub async fn serve<F>(self, serve: impl Fn(TcpStream) -> F) -> !
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await;
            match self.listener.accept().await {
                Ok((socket, _)) => {
                    // Send small packets at once: somebody may be typing.
                    let _ = socket.set_nodelay(true);
                    let serving = serve(socket);
                    spawn(async move {
                        serving.await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    print_message(&format!("{}: cannot accept a connection: {error}", self.local));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

fn refusal(wanted: SocketAddr, error: &io::Error) -> CommandError {
    match error.kind() {
        ErrorKind::AddrInUse => CommandError::user(format!("port {wanted} is in use"))
            .with_hint("choose another port, or 0 for any free port"),
        ErrorKind::PermissionDenied => {
            CommandError::user(format!("this user may not listen on port {}", wanted.port()))
                .with_hint("choose one above 1023")
        }
        ErrorKind::AddrNotAvailable => {
            CommandError::user(format!("this computer has no address {}", wanted.ip()))
        }
        _ => CommandError::user(format!("cannot listen on {wanted}: {error}")),
    }
}

/// Copies bytes between both sides until both are done.
pub async fn join(local: TcpStream, far: impl AsyncRead + AsyncWrite + Unpin) {
    // Either side may close the connection at any time: that is no error.
    let _ = carry(local, far).await;
}

/// Closes a connection that cannot be forwarded. The client sees a reset, not an empty answer.
pub fn turn_away(local: &TcpStream, error: &ClientError) {
    let _ = local.set_zero_linger();
    print_message(&with_causes(error));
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

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// Too few or too many parts.
    #[error("expected [LOCAL:]PORT:NODE:PORT, as in 8080:web-1:80")]
    ForwardForm,
    /// Too many parts.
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
        match parts(text).as_slice() {
            [port] => Ok(Self(local("localhost", port)?)),
            [address, port] => Ok(Self(local(address, port)?)),
            _ => Err(SpecError::LocalForm),
        }
    }
}

impl FromStr for ForwardSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let (address, local_port, node, remote_port) = match *parts(text).as_slice() {
            [local_port, node, remote_port] => ("localhost", local_port, node, remote_port),
            [address, local_port, node, remote_port] => (address, local_port, node, remote_port),
            _ => return Err(SpecError::ForwardForm),
        };
        if node.is_empty() {
            return Err(SpecError::NoNode);
        }
        Ok(Self {
            local: local(address, local_port)?,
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

/// The parts between colons. Colons in square brackets do not separate parts, and the brackets are removed.
fn parts(text: &str) -> Vec<&str> {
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
    let bare = |part: &'_ str| -> Option<(usize, usize)> {
        (part.starts_with('[') && part.ends_with(']') && part.len() >= 2)
            .then(|| (1, part.len() - 1))
    };
    parts.into_iter().map(|part| bare(part).map_or(part, |(from, to)| &part[from..to])).collect()
}

fn local(address: &str, port_text: &str) -> Result<SocketAddr, SpecError> {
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

/// The proxy's answer to a request (RFC 1928, section 6).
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
    /// The client requested something other than a TCP connection. It has got an answer.
    #[error("the SOCKS client asked for something other than a TCP connection (CONNECT)")]
    Unsupported,
    /// The client is gone, or the connection broke.
    #[error("a client closed the connection")]
    Gone(#[from] io::Error),
}

#[derive(Debug, Clone)]
pub struct SocksLogin {
    pub user: String,
    pub password: Zeroizing<String>,
}

/// Greets a client and reads its destination. With a `login`, the client must log in.
/// After an error the client has got the reason, if possible; close the connection.
pub async fn socks_greet<S>(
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
        check(stream, login).await?;
    }
    read_request(stream).await
}

async fn check<S>(stream: &mut S, login: &SocksLogin) -> Result<(), SocksError>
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

/// Compares two texts. If they have the same length, the time does not depend on their content.
fn is_equal(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len()
        && one.iter().zip(other).fold(0, |differs, (one, other)| differs | (one ^ other)) == 0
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
            Err(_) => return refuse(stream, SocksReply::NoSuchAddress).await,
        },
        _ => return refuse(stream, SocksReply::NoSuchAddress).await,
    };
    let port = stream.read_u16().await?;
    if command != COMMAND_CONNECT {
        return refuse(stream, SocksReply::NoSuchCommand).await;
    }
    Ok((host, port))
}

async fn refuse<S>(stream: &mut S, why: SocksReply) -> Result<(SocksHost, u16), SocksError>
where
    S: AsyncWrite + Unpin,
{
    socks_reply(stream, why).await?;
    Err(SocksError::Unsupported)
}

/// Answers a request. After [`SocksReply::Done`] the bytes of the connection follow.
pub async fn socks_reply(
    stream: &mut (impl AsyncWrite + Unpin),
    reply: SocksReply,
) -> io::Result<()> {
    // Zeros are allowed here: clients do not need the proxy's own address.
    let nowhere = [0u8; 6];
    let head = [VERSION, reply as u8, 0, ADDRESS_V4];
    stream.write_all(&[&head[..], &nowhere].concat()).await
}

/// Reads a length (at most 255), and then as many bytes.
async fn read_bytes(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u8().await?);
    let mut bytes = vec![0u8; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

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

    /// The result for a client that sends `bytes` and then closes, and the proxy's answer.
    fn exchange(
        bytes: &[u8],
        login: Option<&SocksLogin>,
    ) -> (Result<(SocksHost, u16), SocksError>, Vec<u8>) {
        let (mut answer, input) = (Vec::new(), bytes);
        let mut stream = tokio::io::join(input, &mut answer);
        let outcome = socks_greet(&mut stream, login).now_or_never().expect("nothing to wait for");
        (outcome, answer)
    }

    fn login() -> SocksLogin {
        SocksLogin { user: "ann".to_owned(), password: "secret".to_owned().into() }
    }

    #[test]
    fn socks_request_can_contain_a_name_or_an_ipv4_or_ipv6_address() {
        let name = b"\x05\x01\x00\x05\x01\x00\x03\x0cweb-1.raptor\x00\x50";
        let (outcome, answer) = exchange(name, None);
        assert_eq!(outcome.unwrap(), (SocksHost::Name("web-1.raptor".to_owned()), 80));
        assert_eq!(answer, [5, 0]);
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
        let (outcome, answer) = with(b"\x01\x03ann\x06secret");
        assert!(outcome.is_ok(), "{outcome:?}");
        assert_eq!(answer, [5, 2, 1, 0]);
        for wrong in [&b"\x01\x03ann\x06sEcret"[..], b"\x01\x03bob\x06secret", b"\x01\x03ann\x00"] {
            let (outcome, answer) = with(wrong);
            assert!(matches!(outcome, Err(SocksError::WrongLogin)), "{outcome:?}");
            assert_eq!(answer, [5, 2, 1, 1]);
        }
        let (outcome, answer) = exchange(&[b"\x05\x01\x00", &request[..]].concat(), Some(&login));
        assert!(matches!(outcome, Err(SocksError::NoLogin)), "{outcome:?}");
        assert_eq!(answer, [5, 0xff]);
    }

    #[test]
    fn unsupported_socks_requests_get_the_right_error_code() {
        for (request, number) in [
            (&b"\x05\x02\x00\x01\x7f\x00\x00\x01\x00\x16"[..], 7),
            (b"\x05\x01\x00\x02\x7f\x00\x00\x01\x00\x16", 8),
            (b"\x05\x01\x00\x03\x01\xff\x00\x16", 8),
        ] {
            let (outcome, answer) = exchange(&[b"\x05\x01\x00", request].concat(), None);
            assert!(matches!(outcome, Err(SocksError::Unsupported)), "{outcome:?}");
            assert_eq!(answer, [5, 0, 5, number, 0, 1, 0, 0, 0, 0, 0, 0]);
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
