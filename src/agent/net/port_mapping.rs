//! Maps a port of the router to the mesh's socket, so that others can always connect to this
//! machine (`mesh.port_mapping`). It tries PCP (RFC 6887), NAT-PMP (RFC 6886) and `UPnP`, in this
//! order. The mapping is renewed in time and deleted when the agent stops.
//!
//! `UPnP` requests block, so each runs in its own thread. On a thread of the runtime, a router that
//! does not respond would delay the agent's shutdown.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use crab_nat::{
    InternetProtocol, MappingFailure, PortMappingOptions, PortMappingType, TimeoutConfig, natpmp,
};
use igd_next::{
    AddPortError, Gateway, GetExternalIpError, PortMappingProtocol, RemovePortError, SearchError,
    SearchOptions, search_gateway,
};
use raptor_mesh::interfaces::is_dialable;
use raptor_sys::task::spawn;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// The delay before retrying after the router has rejected a mapping. The router's settings may
/// change meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// The maximum interval between renewals of a mapping, because a router forgets its mappings when
/// it restarts. A mapping with a short lifetime is renewed earlier, after half of that lifetime.
const RENEW_MAX: Duration = Duration::from_secs(300);

const RENEW_MIN: Duration = Duration::from_secs(1);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The lifetime that is requested for a mapping. It is short, so that the mapping of a killed agent
/// expires soon.
const LIFETIME_SECONDS: u32 = 1_200;

/// The timeouts for PCP and NAT-PMP requests: one attempt and two retries, each with twice the
/// previous timeout.
const RESPONSE_TIMEOUTS: TimeoutConfig = TimeoutConfig {
    initial_timeout: Duration::from_millis(250),
    max_retries: 2,
    max_retry_timeout: None,
};

/// The kernel's IPv4 routes (`proc_net(5)`).
const ROUTE_TABLE: &str = "/proc/net/route";

/// The flag of an active route (`linux/route.h`).
const ROUTE_FLAG_UP: u32 = 0x1;
/// The flag of a route that goes through a router (`linux/route.h`).
const ROUTE_FLAG_GATEWAY: u32 = 0x2;

/// The external address that the router forwards to this machine, or the reason why there is no
/// mapping.
pub type MappingReport = Result<SocketAddr, Arc<MappingError>>;

/// A background task that maintains a port mapping on the router, and reports its state to the
/// event loop.
pub struct PortMapping {
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl PortMapping {
    /// Starts maintaining a mapping to the UDP `port` of this machine.
    /// Notify `moved` when the machine may have moved behind another router.
    pub fn start(
        port: NonZeroU16,
        moved: Arc<Notify>,
        report: mpsc::Sender<MappingReport>,
    ) -> Self {
        Self::through(DefaultGateway::find, port, moved, report)
    }

    fn through(
        find: impl Fn() -> Option<DefaultGateway> + Send + 'static,
        port: NonZeroU16,
        moved: Arc<Notify>,
        report: mpsc::Sender<MappingReport>,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let keeper = PortMapper { port, granted: None, report, reported: None };
        Self { end, task: spawn(keeper.run(find, moved, ended)) }
    }

    /// Stops the task, and waits briefly for it to delete the mapping.
    pub async fn stop(self) {
        let _ = self.end.send(());
        // Errors do not matter, because the mapping expires.
        let _ = timeout(SHUTDOWN_TIMEOUT, self.task).await;
    }
}

struct PortMapper {
    port: NonZeroU16,
    granted: Option<GrantedMapping>,
    report: mpsc::Sender<MappingReport>,
    /// The endpoint or the error message that was last reported.
    reported: Option<String>,
}

impl PortMapper {
    async fn run(
        mut self,
        find: impl Fn() -> Option<DefaultGateway>,
        moved: Arc<Notify>,
        mut ended: oneshot::Receiver<()>,
    ) {
        loop {
            let route = find();
            let pause = tokio::select! {
                            _ = &mut ended => break,
            pause = self.request_or_renew(route) => pause,
                        };
            let rest = sleep(pause);
            tokio::pin!(rest);
            loop {
                tokio::select! {
                    _ = &mut ended => return self.release().await,
                    () = &mut rest => break,
                    // Continue only if the router has changed.
                    () = moved.notified() => if find() != route { break },
                }
            }
        }
        self.release().await;
    }

    /// Requests or renews the mapping. Returns the time until the next renewal.
    async fn request_or_renew(&mut self, route: Option<DefaultGateway>) -> Duration {
        // A mapping of a previous router cannot be deleted from here; it expires.
        self.granted = self.granted.take().filter(|granted| Some(granted.route) == route);
        let outcome = match (&mut self.granted, route) {
            (_, None) => Err(MappingError::NoRouter),
            (Some(granted), Some(_)) => granted.renew().await,
            (None, Some(route)) => GrantedMapping::request(route, self.port)
                .await
                .map(|granted| self.granted = Some(granted)),
        };

        let report = match (outcome, &self.granted) {
            (Ok(()), Some(granted)) => Ok(granted.endpoint),
            (Ok(()), None) => Err(Arc::new(MappingError::NoRouter)),
            (Err(error), _) => {
                self.granted = None;
                Err(Arc::new(error))
            }
        };
        let pause = self
            .granted
            .as_ref()
            .map_or(RETRY_INTERVAL, |granted| (granted.lifetime() / 2).clamp(RENEW_MIN, RENEW_MAX));

        let summary = report.as_ref().map_or_else(ToString::to_string, ToString::to_string);
        if self.reported.as_ref() != Some(&summary) {
            self.reported = Some(summary);
            // The receiver is only gone when the agent stops.
            let _ = self.report.send(report).await;
        }
        pause
    }

    async fn release(self) {
        if let Some(granted) = self.granted {
            granted.release().await;
        }
    }
}

/// The reason why this machine has no port mapping.
#[derive(Debug, thiserror::Error)]
pub enum MappingError {
    #[error("this machine has no IPv4 router")]
    NoRouter,
    #[error("router {router} refuses a port mapping: PCP and NAT-PMP: {pcp}; UPnP: {upnp}")]
    Refused {
        router: Ipv4Addr,
        /// The error from the PCP and NAT-PMP requests.
        pcp: MappingFailure,
        /// The error from the `UPnP` request.
        upnp: UpnpError,
    },
    #[error("router {router} does not renew the port mapping: {why}")]
    PcpLost { router: Ipv4Addr, why: MappingFailure },
    #[error("router {router} does not renew the port mapping: {why}")]
    UpnpLost { router: Ipv4Addr, why: UpnpError },
    /// The router reports an external address that is not public.
    #[error(
        "the router {router} is behind another router: its external address {endpoint} is not public"
    )]
    NotPublic { router: Ipv4Addr, endpoint: SocketAddr },
}

#[derive(Debug, thiserror::Error)]
pub enum UpnpError {
    #[error(transparent)]
    Search(#[from] SearchError),
    /// A device other than the router responded to the `UPnP` search, but the router did not.
    #[error("no response")]
    RouterUnreachable,
    #[error(transparent)]
    AddPort(#[from] AddPortError),
    #[error(transparent)]
    RemovePort(#[from] RemovePortError),
    #[error(transparent)]
    ExternalAddress(#[from] GetExternalIpError),
    #[error(transparent)]
    Thread(std::io::Error),
    /// The thread that made the request exited without a result.
    #[error("invalid response")]
    InvalidResponse,
}

enum MappingProtocol {
    Pcp(crab_nat::PortMapping),
    Upnp { gateway: UpnpGateway, internal: SocketAddr },
}

/// A port mapping that the router has granted.
struct GrantedMapping {
    route: DefaultGateway,
    /// The external address and port.
    endpoint: SocketAddr,
    protocol: MappingProtocol,
}

impl GrantedMapping {
    /// Requests a mapping to `port`, with the same external port if it is free.
    async fn request(route: DefaultGateway, port: NonZeroU16) -> Result<Self, MappingError> {
        let pcp = match map_with_pcp(route, port).await {
            Ok((mapping, endpoint)) => {
                return Self::new(route, endpoint, MappingProtocol::Pcp(mapping));
            }
            Err(error) => error,
        };

        let internal = SocketAddr::new(route.client.into(), port.get());
        match map_with_upnp(route, internal).await {
            Ok((gateway, endpoint)) => {
                Self::new(route, endpoint, MappingProtocol::Upnp { gateway, internal })
            }
            Err(upnp) => Err(MappingError::Refused { router: route.router, pcp, upnp }),
        }
    }

    /// Wraps a granted mapping. Fails if other machines cannot connect to its `endpoint`.
    fn new(
        route: DefaultGateway,
        endpoint: SocketAddr,
        protocol: MappingProtocol,
    ) -> Result<Self, MappingError> {
        Ok(Self { route, endpoint: dialable(route, endpoint)?, protocol })
    }

    /// Renews the mapping. The external port may change. After a failure the mapping is lost.
    async fn renew(&mut self) -> Result<(), MappingError> {
        let route = self.route;
        let router = route.router;
        let endpoint = match &mut self.protocol {
            MappingProtocol::Pcp(mapping) => {
                let lost = |why| MappingError::PcpLost { router, why };
                mapping.renew().await.map_err(lost)?;
                external_endpoint(mapping).await.map_err(lost)?
            }
            MappingProtocol::Upnp { gateway, internal } => {
                let granted =
                    gateway.map_port(*internal, self.endpoint.port(), LIFETIME_SECONDS).await;
                granted.map_err(|why| MappingError::UpnpLost { router, why })?
            }
        };
        self.endpoint = dialable(route, endpoint)?;
        Ok(())
    }

    fn lifetime(&self) -> Duration {
        match &self.protocol {
            MappingProtocol::Pcp(mapping) => Duration::from_secs(mapping.lifetime().into()),
            MappingProtocol::Upnp { .. } => Duration::from_secs(LIFETIME_SECONDS.into()),
        }
    }

    async fn release(self) {
        // Errors do not matter, because the mapping expires.
        match self.protocol {
            MappingProtocol::Pcp(mapping) => drop(mapping.try_drop().await),
            MappingProtocol::Upnp { gateway, .. } => {
                drop(gateway.release(self.endpoint.port()).await);
            }
        }
    }
}

fn dialable(route: DefaultGateway, endpoint: SocketAddr) -> Result<SocketAddr, MappingError> {
    if !is_dialable(&endpoint) {
        return Err(MappingError::NotPublic { router: route.router, endpoint });
    }
    Ok(endpoint)
}

async fn map_with_pcp(
    route: DefaultGateway,
    port: NonZeroU16,
) -> Result<(crab_nat::PortMapping, SocketAddr), MappingFailure> {
    let router = route.router.into();
    let client = route.client.into();
    let options = PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(LIFETIME_SECONDS),
        timeout_config: Some(RESPONSE_TIMEOUTS),
    };
    let udp = InternetProtocol::Udp;
    let mapping = match crab_nat::PortMapping::new(router, client, udp, port, options).await {
        // Some routers that support only NAT-PMP do not respond to PCP at all.
        Err(MappingFailure::Pcp(_)) => natpmp::port_mapping(router, udp, port, options).await?,
        outcome => outcome?,
    };
    let endpoint = external_endpoint(&mapping).await?;
    Ok((mapping, endpoint))
}

async fn external_endpoint(mapping: &crab_nat::PortMapping) -> Result<SocketAddr, MappingFailure> {
    let address = match mapping.mapping_type() {
        PortMappingType::Pcp { external_ip, .. } => external_ip.to_canonical(),
        PortMappingType::NatPmp => {
            natpmp::external_address(mapping.gateway(), Some(RESPONSE_TIMEOUTS)).await?.into()
        }
    };
    Ok(SocketAddr::new(address, mapping.external_port().get()))
}

async fn map_with_upnp(
    route: DefaultGateway,
    internal: SocketAddr,
) -> Result<(UpnpGateway, SocketAddr), UpnpError> {
    let gateway = UpnpGateway::find(route).await?;
    let endpoint = gateway.map_port(internal, internal.port(), LIFETIME_SECONDS).await?;
    Ok((gateway, endpoint))
}

/// The router of the default IPv4 route, and this machine's address towards that router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DefaultGateway {
    router: Ipv4Addr,
    client: Ipv4Addr,
}

impl DefaultGateway {
    /// Finds the current default router. Returns `None` if the machine has no IPv4 default route.
    fn find() -> Option<Self> {
        let router = router_in(&fs::read_to_string(ROUTE_TABLE).ok()?)?;
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        // This sends nothing: the kernel only selects the source address.
        socket.connect((router, crab_nat::GATEWAY_PORT)).ok()?;
        match socket.local_addr().ok()?.ip() {
            IpAddr::V4(client) => Some(Self { router, client }),
            IpAddr::V6(_) => None,
        }
    }
}

/// Returns the router of the default route with the lowest metric in `table`, the content of
/// [`ROUTE_TABLE`].
fn router_in(table: &str) -> Option<Ipv4Addr> {
    let routes = table.lines().skip(1).filter_map(default_route);
    routes.min_by_key(|(metric, _)| *metric).map(|(_, router)| router)
}

/// Parses a line of [`ROUTE_TABLE`], and returns its metric and router if it is an active default
/// route.
///
/// The columns are: interface, destination, router, flags, two counts, metric and mask. Addresses
/// are hexadecimal, in the machine's byte order.
fn default_route(line: &str) -> Option<(u32, Ipv4Addr)> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let number = |column: usize| u32::from_str_radix(columns.get(column)?, 16).ok();
    let destination = number(1)?;
    let router = number(2)?;
    let flags = number(3)?;
    let metric = columns.get(6)?.parse().ok()?;
    let mask = number(7)?;

    let is_usable =
        flags & (ROUTE_FLAG_UP | ROUTE_FLAG_GATEWAY) == ROUTE_FLAG_UP | ROUTE_FLAG_GATEWAY;
    if destination != 0 || mask != 0 || !is_usable {
        return None;
    }
    Some((metric, router.to_ne_bytes().into()))
}

const SEARCH_TIME: Duration = Duration::from_secs(3);

/// The multicast address for `UPnP` searches (`UPnP` Device Architecture 1.0, section 1.2.2).
const SEARCH_GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);
/// The port for `UPnP` searches, on which a router also responds to unicast searches.
const SEARCH_PORT: u16 = 1_900;

/// The name of the mapping in the router's settings.
const DESCRIPTION: &str = "raptor";

/// How many other external ports are tried if the preferred port is taken.
const FALLBACK_PORTS: u16 = 3;
/// The distance between the external ports that are tried.
const FALLBACK_PORT_STRIDE: u16 = 1_009;

#[derive(Debug, Clone)]
struct UpnpGateway(Gateway);

impl UpnpGateway {
    async fn find(route: DefaultGateway) -> Result<Self, UpnpError> {
        in_thread(move || {
            let gateway = search(route, SEARCH_GROUP)?;
            if gateway.addr.ip() == route.router {
                return Ok(Self(gateway));
            }
            // Another device was faster.
            let gateway = search(route, route.router)?;
            let is_router = gateway.addr.ip() == route.router;
            if is_router { Ok(Self(gateway)) } else { Err(UpnpError::RouterUnreachable) }
        })
        .await
    }

    /// Maps `external_port` to the local address `internal` for `seconds`, and returns the external
    /// endpoint. Tries other external ports if `external_port` is taken.
    async fn map_port(
        &self,
        internal: SocketAddr,
        external_port: u16,
        seconds: u32,
    ) -> Result<SocketAddr, UpnpError> {
        let Self(gateway) = self.clone();
        in_thread(move || {
            for step in 0..=FALLBACK_PORTS {
                let port = external_port.wrapping_add(step * FALLBACK_PORT_STRIDE).max(1_024);
                match add(&gateway, port, internal, seconds) {
                    Ok(()) => return Ok(SocketAddr::new(gateway.get_external_ip()?, port)),
                    Err(AddPortError::PortInUse) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Err(AddPortError::PortInUse.into())
        })
        .await
    }

    async fn release(self, external_port: u16) -> Result<(), UpnpError> {
        in_thread(move || Ok(self.0.remove_port(PortMappingProtocol::UDP, external_port)?)).await
    }
}

fn search(route: DefaultGateway, target: Ipv4Addr) -> Result<Gateway, SearchError> {
    let mut options = SearchOptions::default();
    options.bind_addr = (route.client, 0).into();
    options.broadcast_address = (target, SEARCH_PORT).into();
    options.timeout = Some(SEARCH_TIME);
    search_gateway(options)
}

/// Adds a `UPnP` port mapping. Falls back to a permanent mapping if the router supports no other
/// kind. A permanent mapping is also deleted when the agent stops.
fn add(
    gateway: &Gateway,
    port: u16,
    internal: SocketAddr,
    seconds: u32,
) -> Result<(), AddPortError> {
    let add =
        |seconds| gateway.add_port(PortMappingProtocol::UDP, port, internal, seconds, DESCRIPTION);
    match add(seconds) {
        Err(AddPortError::OnlyPermanentLeasesSupported) => add(0),
        outcome => outcome,
    }
}

async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, UpnpError> + Send + 'static,
) -> Result<T, UpnpError> {
    let (sender, receiver) = oneshot::channel();
    let thread = thread::Builder::new().name("upnp".to_owned());
    // The receiver is only gone when the agent stops.
    let started = thread.spawn(move || drop(sender.send(work())));
    started.map_err(UpnpError::Thread)?;
    receiver.await.unwrap_or(Err(UpnpError::InvalidResponse))
}

#[cfg(test)]
mod tests;
