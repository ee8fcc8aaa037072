//! Checks a host name as an ACME server would: resolves it, and sends a test challenge to each of
//! its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name as DomainName, RecordType};
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTP_PORT};
use raptor_model::root_cause::innermost_message;
use raptor_planner::certificates::HttpProbeResult;
use raptor_sys::clock::{RandomError, random_bytes};
use raptor_sys::http;
use reqwest::Response;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::net::dns::system_resolver::{self, Upstreams};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

const ADDRESSES_MAX: usize = 16;

const RESPONSE_BYTES_MAX: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    #[error("{host} cannot be looked up: {error}; does it have a DNS record?")]
    Failed { host: String, error: io::Error },
    #[error("{host} cannot be looked up: the DNS server is not responding")]
    TimedOut { host: String },
}

/// An error from sending the test challenge to one address.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Random(#[from] RandomError),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error("{}", innermost_message(.0))]
    Http(#[from] reqwest::Error),
}

/// Sends a test challenge to each address of `host`, and returns who responded there.
/// The map is empty if the host has no DNS record.
pub(super) async fn send_test_challenge(
    host: &str,
    thumbprint: &str,
) -> Result<BTreeMap<IpAddr, HttpProbeResult>, LookupError> {
    let addresses = addresses_of(host).await?;
    let requests = addresses.into_iter().take(ADDRESSES_MAX).map(|address| async move {
        let response = send_challenge(host, address, thumbprint).await;
        (address, response.unwrap_or_else(|error| HttpProbeResult::NoResponse(error.to_string())))
    });
    Ok(join_all(requests).await.into_iter().collect())
}

async fn addresses_of(host: &str) -> Result<BTreeSet<IpAddr>, LookupError> {
    let error = match timeout(LOOKUP_TIMEOUT, lookup_host((host, HTTP_PORT))).await {
        Ok(Ok(found)) => return Ok(found.map(|address| address.ip().to_canonical()).collect()),
        Ok(Err(error)) => error,
        Err(_) => return Err(LookupError::TimedOut { host: host.to_owned() }),
    };
    // The standard library gives a missing record and a failing server the same kind of error. The
    // server's response code distinguishes them.
    if has_no_record(&Upstreams::new(system_resolver::name_servers()), host).await {
        return Ok(BTreeSet::new());
    }
    Err(LookupError::Failed { host: host.to_owned(), error })
}

/// Returns whether a name server confirms that `host` does not exist or has no address (RFC 2308).
async fn has_no_record(servers: &Upstreams, host: &str) -> bool {
    let Ok(name) = DomainName::from_ascii(host) else { return false };
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name, RecordType::A));
    let Ok(query) = query.to_vec() else { return false };
    let Some(bytes) = servers.query_udp(&query).await else { return false };
    let Ok(response) = Message::from_vec(&bytes) else { return false };
    match response.metadata.response_code {
        ResponseCode::NXDomain => true,
        // For an alias of a name without addresses, the response contains only the alias.
        ResponseCode::NoError => {
            response.answers.iter().all(|record| record.record_type() != RecordType::A)
        }
        _ => false,
    }
}

async fn send_challenge(
    host: &str,
    address: IpAddr,
    thumbprint: &str,
) -> Result<HttpProbeResult, RequestError> {
    let token = HEXLOWER.encode(&random_bytes::<16>()?);
    let client = http::direct_client_builder()?
        .resolve(host, SocketAddr::new(address, HTTP_PORT))
        .timeout(REQUEST_TIMEOUT)
        .build()?;
    let url = format!("http://{host}{ACME_CHALLENGE_PATH}{token}");
    let response = client.get(url).send().await.map_err(reqwest::Error::without_url)?;
    let is_ours = read_body(response).await == format!("{token}.{thumbprint}").as_bytes();
    Ok(if is_ours { HttpProbeResult::Gateway } else { HttpProbeResult::OtherServer })
}

/// Reads the response body, and stops once it exceeds [`RESPONSE_BYTES_MAX`] or an error occurs.
async fn read_body(mut response: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        body.extend_from_slice(&chunk);
        if body.len() > RESPONSE_BYTES_MAX {
            break;
        }
    }
    body
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;

    #[tokio::test]
    async fn missing_record_is_distinguished_from_a_failing_name_server() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let servers = Upstreams::new(vec![server.local_addr().unwrap()]);
        for (code, is_missing) in [
            (ResponseCode::NXDomain, true),
            (ResponseCode::NoError, true),
            (ResponseCode::ServFail, false),
            (ResponseCode::Refused, false),
        ] {
            let respond = async {
                let mut buffer = [0u8; 512];
                let (length, client) = server.recv_from(&mut buffer).await.unwrap();
                let mut message = Message::from_vec(&buffer[..length]).unwrap();
                message.metadata.response_code = code;
                server.send_to(&message.to_vec().unwrap(), client).await.unwrap();
            };
            let (found, ()) = tokio::join!(has_no_record(&servers, "shop.example.org"), respond);
            assert_eq!(found, is_missing, "{code}");
        }
        assert!(!has_no_record(&Upstreams::default(), "shop.example.org").await, "no server");
    }
}
