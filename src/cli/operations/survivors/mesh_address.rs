//! Checks the mesh address of a member if nothing else is known about it. Members do not answer
//! strangers. But the system may report that nothing listens there; on this computer it always does.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use raptor_store::document::MemberRecord;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::cli::operations::survivors::SurvivorCheck;

/// Time limit for another computer to report that nothing listens.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of addresses to try per member.
const TRIED_MAX: usize = 4;

/// Checks whether something listens where `member` was first reached.
pub(super) async fn ask(member: &MemberRecord) -> SurvivorCheck {
    let name = &member.name;
    let mut silent = None;
    for address in member.endpoints.iter().take(TRIED_MAX) {
        match listens(*address).await {
            Some(true) => {
                return SurvivorCheck::Found(format!(
                    "{name} is running (its port {address} is in use)"
                ));
            }
            Some(false) => {}
            None => silent = Some(address),
        }
    }
    SurvivorCheck::Unchecked(match silent {
        Some(address) => {
            format!("{name}: {address} does not answer, but members never answer strangers")
        }
        None => format!("{name}: it is not running at its first address"),
    })
}

/// True if something listens at a UDP address; none if that is unknown.
async fn listens(address: SocketAddr) -> Option<bool> {
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await.ok()?;
    socket.connect(address).await.ok()?;
    let is_here = socket.local_addr().ok()?.ip() == address.ip();
    socket.send(&[0]).await.ok()?;
    match timeout(ANSWER_TIMEOUT, socket.recv(&mut [0; 1])).await {
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Some(false),
        Ok(Err(_)) => None,
        Ok(Ok(_)) => Some(true),
        Err(_) => is_here.then_some(true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn used_and_free_local_udp_ports_are_distinguished() {
        let taken = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = taken.local_addr().unwrap();
        assert_eq!(listens(address).await, Some(true));
        drop(taken);
        assert_eq!(listens(address).await, Some(false));
    }
}
