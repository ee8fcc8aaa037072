//! Requests a port mapping from a router. It tries PCP (RFC 6887), NAT-PMP (RFC 6886) and `UPnP`, in this
//! order.

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;

use crab_nat::{
    InternetProtocol, MappingFailure, PortMapping, PortMappingOptions, PortMappingType,
    TimeoutConfig, natpmp,
};
use raptor_mesh::interfaces::is_dialable;

use crate::net::port_mapping::gateway::DefaultGateway;
use crate::net::port_mapping::upnp::UpnpGateway;

/// Requested lifetime. Short, so that the mapping of a killed agent expires soon.
const LIFETIME_SECONDS: u32 = 1_200;

/// Time limits for an answer: one attempt, then two that are twice as long each.
const ANSWER_TIMES: TimeoutConfig = TimeoutConfig {
    initial_timeout: Duration::from_millis(250),
    max_retries: 2,
    max_retry_timeout: None,
};

/// Why there is no port mapping.
#[derive(Debug, thiserror::Error)]
pub(super) enum MappingError {
    /// There is no IPv4 router.
    #[error("this machine has no IPv4 router")]
    NoRouter,
    #[error("router {router} refuses a port mapping: PCP and NAT-PMP: {asked}; UPnP: {upnp}")]
    Refused {
        router: Ipv4Addr,
        /// Its answer to PCP and NAT-PMP.
        asked: String,
        /// Its answer to `UPnP`.
        upnp: String,
    },
    #[error("router {router} does not renew the port mapping: {why}")]
    Lost { router: Ipv4Addr, why: String },
    /// The router reports an external address that is not public.
    #[error(
        "the router {router} is behind another one: its external address {endpoint} is not public"
    )]
    Senseless { router: Ipv4Addr, endpoint: SocketAddr },
}

enum MappingProtocol {
    Asking(PortMapping),
    Upnp { gateway: UpnpGateway, inner: SocketAddr },
}

pub(super) struct PortLease {
    pub(super) way: DefaultGateway,
    /// The external address and port.
    pub(super) endpoint: SocketAddr,
    by: MappingProtocol,
}

impl PortLease {
    /// Requests a mapping to `port`, with the same external port if it is free.
    pub(super) async fn ask(way: DefaultGateway, port: NonZeroU16) -> Result<Self, MappingError> {
        let asked = match by_asking(way, port).await {
            Ok((mapping, endpoint)) => {
                return checked(way, endpoint, MappingProtocol::Asking(mapping));
            }
            Err(error) => error.to_string(),
        };
        let inner = SocketAddr::new(way.client.into(), port.get());
        match by_upnp(way, inner).await {
            Ok((gateway, endpoint)) => {
                checked(way, endpoint, MappingProtocol::Upnp { gateway, inner })
            }
            Err(upnp) => Err(MappingError::Refused { router: way.router, asked, upnp }),
        }
    }

    /// Renews the mapping. The external port may change.
    ///
    /// # Errors
    /// See [`MappingError`]. The mapping is lost then.
    pub(super) async fn renew(&mut self) -> Result<(), MappingError> {
        let way = self.way;
        let endpoint = match &mut self.by {
            MappingProtocol::Asking(mapping) => match mapping.renew().await {
                Ok(()) => outer(mapping).await.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            },
            MappingProtocol::Upnp { gateway, inner } => {
                gateway.hold(*inner, self.endpoint.port(), LIFETIME_SECONDS).await
            }
        };
        let why = |why| MappingError::Lost { router: way.router, why };
        self.endpoint = dialable(way, endpoint.map_err(why)?)?;
        Ok(())
    }

    /// How long the mapping is valid.
    pub(super) fn lifetime(&self) -> Duration {
        match &self.by {
            MappingProtocol::Asking(mapping) => Duration::from_secs(mapping.lifetime().into()),
            MappingProtocol::Upnp { .. } => Duration::from_secs(LIFETIME_SECONDS.into()),
        }
    }

    /// Deletes the mapping.
    pub(super) async fn give_back(self) {
        // Errors do not matter, because the mapping expires.
        match self.by {
            MappingProtocol::Asking(mapping) => drop(mapping.try_drop().await),
            MappingProtocol::Upnp { gateway, .. } => {
                drop(gateway.release(self.endpoint.port()).await);
            }
        }
    }
}

fn checked(
    way: DefaultGateway,
    endpoint: SocketAddr,
    by: MappingProtocol,
) -> Result<PortLease, MappingError> {
    Ok(PortLease { way, endpoint: dialable(way, endpoint)?, by })
}

fn dialable(way: DefaultGateway, endpoint: SocketAddr) -> Result<SocketAddr, MappingError> {
    let senseless = MappingError::Senseless { router: way.router, endpoint };
    is_dialable(&endpoint).then_some(endpoint).ok_or(senseless)
}

async fn by_asking(
    way: DefaultGateway,
    port: NonZeroU16,
) -> Result<(PortMapping, SocketAddr), MappingFailure> {
    let (router, client) = (way.router.into(), way.client.into());
    let options = PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(LIFETIME_SECONDS),
        timeout_config: Some(ANSWER_TIMES),
    };
    let udp = InternetProtocol::Udp;
    let mapping = match PortMapping::new(router, client, udp, port, options).await {
        // Some routers that only know NAT-PMP do not answer PCP at all.
        Err(MappingFailure::Pcp(_)) => natpmp::port_mapping(router, udp, port, options).await?,
        outcome => outcome?,
    };
    let endpoint = outer(&mapping).await?;
    Ok((mapping, endpoint))
}

/// The external address and port of a mapping.
async fn outer(mapping: &PortMapping) -> Result<SocketAddr, MappingFailure> {
    let address = match mapping.mapping_type() {
        PortMappingType::Pcp { external_ip, .. } => external_ip.to_canonical(),
        PortMappingType::NatPmp => {
            natpmp::external_address(mapping.gateway(), Some(ANSWER_TIMES)).await?.into()
        }
    };
    Ok(SocketAddr::new(address, mapping.external_port().get()))
}

async fn by_upnp(
    way: DefaultGateway,
    inner: SocketAddr,
) -> Result<(UpnpGateway, SocketAddr), String> {
    let gateway = UpnpGateway::find(way).await?;
    let endpoint = gateway.hold(inner, inner.port(), LIFETIME_SECONDS).await?;
    Ok((gateway, endpoint))
}
