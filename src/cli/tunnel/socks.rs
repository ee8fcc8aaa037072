//! The server side of SOCKS version 5 (RFC 1928), as far as a TCP proxy needs it, with the user name and
//! password of RFC 1929.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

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
    /// The connection is open.
    Done = 0,
    /// Another error.
    Failed = 1,
    /// The proxy does not allow this destination.
    NotAllowed = 2,
    /// The host cannot be reached.
    Unreachable = 4,
    /// The host refuses the connection.
    Refused = 5,
    /// Only the command CONNECT is supported.
    NoSuchCommand = 7,
    /// This type of address is not supported.
    NoSuchAddress = 8,
}

/// The destination of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SocksHost {
    Name(String),
    Address(IpAddr),
}

/// Why a client's request failed.
#[derive(Debug, thiserror::Error)]
pub enum SocksError {
    /// The client speaks another protocol.
    #[error("a client does not speak SOCKS 5")]
    OtherVersion,
    /// The client offers no accepted way to log in.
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

/// The login that clients need.
#[derive(Debug, Clone)]
pub struct SocksLogin {
    pub user: String,
    pub password: Zeroizing<String>,
}

/// Greets a client and reads its destination. With a `login`, the client must log in.
/// After an error the client has got the reason, if possible; close the connection.
pub async fn greet<S>(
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
    reply(stream, why).await?;
    Err(SocksError::Unsupported)
}

/// Answers a request. After [`SocksReply::Done`] the bytes of the connection follow.
pub async fn reply(stream: &mut (impl AsyncWrite + Unpin), reply: SocksReply) -> io::Result<()> {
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

    /// The result for a client that sends `bytes` and then closes, and the proxy's answer.
    fn exchange(
        bytes: &[u8],
        login: Option<&SocksLogin>,
    ) -> (Result<(SocksHost, u16), SocksError>, Vec<u8>) {
        let (mut answer, input) = (Vec::new(), bytes);
        let mut stream = tokio::io::join(input, &mut answer);
        let outcome = greet(&mut stream, login).now_or_never().expect("nothing to wait for");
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
