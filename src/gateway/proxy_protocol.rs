//! Reads and writes the PROXY protocol header, in which a proxy reports the client's address at the
//! start of a connection (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::client_address::Client;

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";

/// The version 2 command for a connection that the proxy makes on its own behalf.
const LOCAL: u8 = 0x20;
/// The version 2 command for a connection on behalf of a client.
const PROXY: u8 = 0x21;

const TCP_IPV4: u8 = 0x11;
const TCP_IPV6: u8 = 0x21;

/// The maximum length of a version 1 header, in bytes.
const LINE_MAX: usize = 107;

/// Encodes a version 2 header that reports `client`.
pub(crate) fn encode_v2_header(client: &Client) -> Vec<u8> {
    let Client { source, destination, .. } = *client;
    let ipv6 = |ip| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (kind, addresses) = match (source.ip(), destination.ip()) {
        _ if source.port() == 0 => return [&SIGNATURE[..], &[LOCAL, 0, 0, 0]].concat(),
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            ([PROXY, TCP_IPV4, 0, 12], [source.octets(), destination.octets()].concat())
        }
        (source, destination) => {
            ([PROXY, TCP_IPV6, 0, 36], [ipv6(source), ipv6(destination)].concat())
        }
    };
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    [&SIGNATURE[..], &kind, &addresses, &ports].concat()
}

/// Reads a header of version 1 or 2, and nothing after it. Returns the client's address and the
/// address that it connected to, or `None` if the proxy connects on its own behalf.
pub(crate) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<[SocketAddr; 2]>> {
    let invalid =
        || io::Error::new(io::ErrorKind::InvalidData, "missing or invalid PROXY protocol header");
    let mut start = vec![0; SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    if start == SIGNATURE {
        let command = stream.read_u8().await?;
        let family = stream.read_u8().await?;
        let mut rest = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut rest).await?;
        return match (command, family) {
            (PROXY, TCP_IPV4) => parse_binary::<4>(&rest).map(Some).ok_or_else(invalid),
            (PROXY, TCP_IPV6) => parse_binary::<16>(&rest).map(Some).ok_or_else(invalid),
            (PROXY | LOCAL, _) => Ok(None),
            _ => Err(invalid()),
        };
    }

    while start.starts_with(b"PROXY ") && start.len() < LINE_MAX && !start.ends_with(b"\r\n") {
        start.push(stream.read_u8().await?);
    }
    let line = str::from_utf8(&start).ok().and_then(|line| line.strip_suffix("\r\n"));
    let words: Vec<&str> = line.ok_or_else(invalid)?.split(' ').collect();
    let address =
        |ip: &str, port: &str| Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?));
    match words[..] {
        ["PROXY", "UNKNOWN", ..] => Ok(None),
        ["PROXY", "TCP4" | "TCP6", source, destination, source_port, destination_port] => {
            let addresses =
                address(source, source_port).zip(address(destination, destination_port));
            addresses.map(|addresses| Some(addresses.into())).ok_or_else(invalid)
        }
        _ => Err(invalid()),
    }
}

fn parse_binary<const LENGTH: usize>(bytes: &[u8]) -> Option<[SocketAddr; 2]>
where
    IpAddr: From<[u8; LENGTH]>,
{
    let (source, rest) = bytes.split_first_chunk::<LENGTH>()?;
    let (destination, rest) = rest.split_first_chunk::<LENGTH>()?;
    let [source_high, source_low, destination_high, destination_low] = *rest.first_chunk()?;
    let address = |ip: &[u8; LENGTH], port| SocketAddr::new((*ip).into(), u16::from_be_bytes(port));
    Some([
        address(source, [source_high, source_low]),
        address(destination, [destination_high, destination_low]),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parse(mut bytes: &[u8]) -> Option<(String, &[u8])> {
        let addresses = read(&mut bytes).await.ok()?;
        Some((
            addresses.map_or_default(|[source, destination]| format!("{source} {destination}")),
            bytes,
        ))
    }

    #[tokio::test]
    async fn header_names_the_client_and_the_rest_stays_unread() {
        let addresses = "192.168.0.1:56324 192.168.0.11:443".to_owned();
        let rest = &b"GET"[..];
        // The example of the specification.
        let line = b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\nGET";
        assert_eq!(parse(line).await, Some((addresses.clone(), rest)));
        assert_eq!(parse(b"PROXY UNKNOWN\r\nGET").await, Some((String::new(), rest)));
        for addresses in [addresses.as_str(), "[2001:db8::1]:1 [2001:db8::2]:2"] {
            let (source, destination) = addresses.split_once(' ').unwrap();
            let client = Client::visitor(source.parse().unwrap(), destination.parse().unwrap());
            let bytes = [&encode_v2_header(&client), rest].concat();
            assert_eq!(parse(&bytes).await, Some((addresses.to_owned(), rest)));
        }
        assert_eq!(
            parse(&encode_v2_header(&Client::GATEWAY)).await,
            Some((String::new(), &[][..]))
        );
    }

    #[tokio::test]
    async fn anything_else_is_refused() {
        let short = [&SIGNATURE[..], &[PROXY, TCP_IPV4, 0, 1, 0]].concat();
        let endless = [&b"PROXY "[..], &[b'x'; 200], b"\r\n"].concat();
        for bytes in [&b"GET / HTTP/1.1\r\n"[..], b"PROXY TCP4 a b 1 2\r\n", &short, &endless] {
            assert_eq!(parse(bytes).await, None);
        }
    }
}
