//! Looks at a host as an ACME server does: finds its addresses, and asks each for the answer to a challenge.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::future::join_all;
use raptor_model::gateway::{ACME_CHALLENGE_PATH, HTTP_PORT};
use raptor_model::root_cause::innermost;
use raptor_planner::certificates::HostAnswer;
use raptor_sys::clock::random;
use raptor_sys::http;
use reqwest::Response;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// Time limit for each address.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Time limit for the DNS record.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Most addresses that are asked.
const ADDRESSES_MAX: usize = 16;

/// Longest answer that is read, in bytes.
const ANSWER_LENGTH_MAX: usize = 1024;

/// What answers at each address of `host`. Without addresses the host has no DNS record.
///
/// # Errors
/// Why the DNS record cannot be looked up.
pub(super) async fn look(
    host: &str,
    thumbprint: &str,
) -> Result<BTreeMap<IpAddr, HostAnswer>, String> {
    let found = match timeout(LOOKUP_TIMEOUT, lookup_host((host, HTTP_PORT))).await {
        Ok(Ok(found)) => found.map(|address| address.ip().to_canonical()).collect(),
        // `getaddrinfo` does not tell a missing record from others by its kind.
        Ok(Err(error)) if !error.to_string().contains("emporary") => Vec::new(),
        Ok(Err(error)) => {
            return Err(format!("{host} cannot be looked up: {error}; does it have a DNS record?"));
        }
        Err(_) => {
            return Err(format!("{host} cannot be looked up: the DNS server does not answer"));
        }
    };
    let mut addresses: Vec<IpAddr> = found;
    addresses.sort_unstable();
    addresses.dedup();
    let asking = addresses.into_iter().take(ADDRESSES_MAX).map(|address| async move {
        let answer = ask(host, address, thumbprint).await.unwrap_or_else(HostAnswer::Nobody);
        (address, answer)
    });
    Ok(join_all(asking).await.into_iter().collect())
}

async fn ask(host: &str, address: IpAddr, thumbprint: &str) -> Result<HostAnswer, String> {
    let token = HEXLOWER.encode(&random::<16>().map_err(|error| error.to_string())?);
    let client = http::client(true)
        .map_err(|error| error.to_string())?
        .resolve(host, SocketAddr::new(address, HTTP_PORT))
        .timeout(TIMEOUT)
        .build()
        .map_err(|error| innermost(&error))?;
    let url = format!("http://{host}{ACME_CHALLENGE_PATH}{token}");
    let answer = client.get(url).send().await.map_err(|error| innermost(&error.without_url()))?;
    let is_ours = read(answer).await == format!("{token}.{thumbprint}").as_bytes();
    Ok(if is_ours { HostAnswer::Gateway } else { HostAnswer::Other })
}

/// The beginning of the body.
async fn read(mut answer: Response) -> Vec<u8> {
    let mut body = Vec::new();
    while let Ok(Some(piece)) = answer.chunk().await {
        body.extend_from_slice(&piece);
        if body.len() > ANSWER_LENGTH_MAX {
            break;
        }
    }
    body
}
