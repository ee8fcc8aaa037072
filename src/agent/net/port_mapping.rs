//! Maps a port of the router to the mesh's socket, so that others can always connect to this machine
//! (`mesh.port_mapping`). It tries PCP (RFC 6887), NAT-PMP (RFC 6886) and `UPnP`, in this order. The mapping
//! is renewed in time and deleted when the agent stops.
//!
//! Every request of `UPnP` blocks, so it runs in a thread of its own. In a thread of the runtime, a router
//! that does not answer would delay the end of the agent.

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

/// Pause after a refusal, because the router's settings may change.
const RETRY: Duration = Duration::from_secs(300);

/// A mapping is renewed after half of its lifetime, but at the latest after this time, because a restarted
/// router has forgotten it.
const RENEW_MAX: Duration = Duration::from_secs(300);

const RENEW_MIN: Duration = Duration::from_secs(1);

const END_TIMEOUT: Duration = Duration::from_secs(1);

/// Requested lifetime. Short, so that the mapping of a killed agent expires soon.
const LIFETIME_SECONDS: u32 = 1_200;

/// Time limits for an answer: one attempt, then two that are twice as long each.
const ANSWER_TIMES: TimeoutConfig = TimeoutConfig {
    initial_timeout: Duration::from_millis(250),
    max_retries: 2,
    max_retry_timeout: None,
};

/// The kernel's IPv4 routes (`proc_net(5)`).
const ROUTE_TABLE: &str = "/proc/net/route";

/// Flags of an active route, and of one through a router (`linux/route.h`).
const IN_USE: u32 = 0x1;
const THROUGH_ROUTER: u32 = 0x2;

/// The address that the router forwards, or why there is none.
pub type MappingReport = Result<SocketAddr, Arc<MappingError>>;

/// Keeps a port mapping until it is stopped, and reports it to the event loop.
pub struct PortMapping {
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl PortMapping {
    /// Requests a mapping to UDP `port` of this machine. `moved` signals that the machine may be behind
    /// another router.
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
        let keeper = PortMapper { port, held: None, report, reported: None };
        Self { end, task: spawn(keeper.run(find, moved, ended)) }
    }

    pub async fn end(self) {
        let _ = self.end.send(());
        // Errors do not matter, because the mapping expires.
        let _ = timeout(END_TIMEOUT, self.task).await;
    }
}

struct PortMapper {
    port: NonZeroU16,
    held: Option<PortLease>,
    report: mpsc::Sender<MappingReport>,
    /// The endpoint or the text of the error that was reported last.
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
                pause = self.ask(route) => pause,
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
    async fn ask(&mut self, route: Option<DefaultGateway>) -> Duration {
        // A mapping of a previous router cannot be deleted from here; it expires.
        self.held = self.held.take().filter(|held| Some(held.route) == route);
        let outcome = match (&mut self.held, route) {
            (_, None) => Err(MappingError::NoRouter),
            (Some(held), Some(_)) => held.renew().await,
            (None, Some(route)) => {
                PortLease::ask(route, self.port).await.map(|held| self.held = Some(held))
            }
        };
        let report = match (outcome, &self.held) {
            (Ok(()), Some(held)) => Ok(held.endpoint),
            (Ok(()), None) => Err(Arc::new(MappingError::NoRouter)),
            (Err(error), _) => {
                self.held = None;
                Err(Arc::new(error))
            }
        };
        let pause = self
            .held
            .as_ref()
            .map_or(RETRY, |held| (held.lifetime() / 2).clamp(RENEW_MIN, RENEW_MAX));
        let summary = report.as_ref().map_or_else(ToString::to_string, ToString::to_string);
        if self.reported.as_ref() != Some(&summary) {
            self.reported = Some(summary);
            // The receiver is only gone when the agent stops.
            let _ = self.report.send(report).await;
        }
        pause
    }

    async fn release(self) {
        if let Some(held) = self.held {
            held.release().await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MappingError {
    #[error("this machine has no IPv4 router")]
    NoRouter,
    #[error("router {router} refuses a port mapping: PCP and NAT-PMP: {asked}; UPnP: {upnp}")]
    Refused {
        router: Ipv4Addr,
        /// Its answer to PCP and NAT-PMP.
        asked: MappingFailure,
        /// Its answer to `UPnP`.
        upnp: UpnpError,
    },
    #[error("router {router} does not renew the port mapping: {why}")]
    PcpLost { router: Ipv4Addr, why: MappingFailure },
    #[error("router {router} does not renew the port mapping: {why}")]
    UpnpLost { router: Ipv4Addr, why: UpnpError },
    /// The router reports an external address that is not public.
    #[error(
        "the router {router} is behind another one: its external address {endpoint} is not public"
    )]
    NotPublic { router: Ipv4Addr, endpoint: SocketAddr },
}

#[derive(Debug, thiserror::Error)]
pub enum UpnpError {
    #[error(transparent)]
    Search(#[from] SearchError),
    /// Only another device has responded to the search.
    #[error("it does not answer")]
    RouterSilent,
    #[error(transparent)]
    AddPort(#[from] AddPortError),
    #[error(transparent)]
    RemovePort(#[from] RemovePortError),
    #[error(transparent)]
    ExternalAddress(#[from] GetExternalIpError),
    #[error(transparent)]
    Thread(std::io::Error),
    /// The thread has ended without a result.
    #[error("its answer is not valid")]
    InvalidResponse,
}

enum MappingProtocol {
    Pcp(crab_nat::PortMapping),
    Upnp { gateway: UpnpGateway, inner: SocketAddr },
}

struct PortLease {
    route: DefaultGateway,
    endpoint: SocketAddr,
    by: MappingProtocol,
}

impl PortLease {
    /// Requests a mapping to `port`, with the same external port if it is free.
    async fn ask(route: DefaultGateway, port: NonZeroU16) -> Result<Self, MappingError> {
        let asked = match by_pcp(route, port).await {
            Ok((mapping, endpoint)) => {
                return checked(route, endpoint, MappingProtocol::Pcp(mapping));
            }
            Err(error) => error,
        };
        let inner = SocketAddr::new(route.client.into(), port.get());
        match by_upnp(route, inner).await {
            Ok((gateway, endpoint)) => {
                checked(route, endpoint, MappingProtocol::Upnp { gateway, inner })
            }
            Err(upnp) => Err(MappingError::Refused { router: route.router, asked, upnp }),
        }
    }

    /// Renews the mapping. The external port may change. After a failure the mapping is lost.
    async fn renew(&mut self) -> Result<(), MappingError> {
        let route = self.route;
        let router = route.router;
        let endpoint = match &mut self.by {
            MappingProtocol::Pcp(mapping) => {
                let lost = |why| MappingError::PcpLost { router, why };
                mapping.renew().await.map_err(lost)?;
                outer(mapping).await.map_err(lost)?
            }
            MappingProtocol::Upnp { gateway, inner } => {
                let held = gateway.hold(*inner, self.endpoint.port(), LIFETIME_SECONDS).await;
                held.map_err(|why| MappingError::UpnpLost { router, why })?
            }
        };
        self.endpoint = dialable(route, endpoint)?;
        Ok(())
    }

    fn lifetime(&self) -> Duration {
        match &self.by {
            MappingProtocol::Pcp(mapping) => Duration::from_secs(mapping.lifetime().into()),
            MappingProtocol::Upnp { .. } => Duration::from_secs(LIFETIME_SECONDS.into()),
        }
    }

    async fn release(self) {
        // Errors do not matter, because the mapping expires.
        match self.by {
            MappingProtocol::Pcp(mapping) => drop(mapping.try_drop().await),
            MappingProtocol::Upnp { gateway, .. } => {
                drop(gateway.release(self.endpoint.port()).await);
            }
        }
    }
}

fn checked(
    route: DefaultGateway,
    endpoint: SocketAddr,
    by: MappingProtocol,
) -> Result<PortLease, MappingError> {
    Ok(PortLease { route, endpoint: dialable(route, endpoint)?, by })
}

fn dialable(route: DefaultGateway, endpoint: SocketAddr) -> Result<SocketAddr, MappingError> {
    let not_public = MappingError::NotPublic { router: route.router, endpoint };
    is_dialable(&endpoint).then_some(endpoint).ok_or(not_public)
}

async fn by_pcp(
    route: DefaultGateway,
    port: NonZeroU16,
) -> Result<(crab_nat::PortMapping, SocketAddr), MappingFailure> {
    let (router, client) = (route.router.into(), route.client.into());
    let options = PortMappingOptions {
        external_port: Some(port),
        lifetime_seconds: Some(LIFETIME_SECONDS),
        timeout_config: Some(ANSWER_TIMES),
    };
    let udp = InternetProtocol::Udp;
    let mapping = match crab_nat::PortMapping::new(router, client, udp, port, options).await {
        // Some routers that only know NAT-PMP do not answer PCP at all.
        Err(MappingFailure::Pcp(_)) => natpmp::port_mapping(router, udp, port, options).await?,
        outcome => outcome?,
    };
    let endpoint = outer(&mapping).await?;
    Ok((mapping, endpoint))
}

async fn outer(mapping: &crab_nat::PortMapping) -> Result<SocketAddr, MappingFailure> {
    let address = match mapping.mapping_type() {
        PortMappingType::Pcp { external_ip, .. } => external_ip.to_canonical(),
        PortMappingType::NatPmp => {
            natpmp::external_address(mapping.gateway(), Some(ANSWER_TIMES)).await?.into()
        }
    };
    Ok(SocketAddr::new(address, mapping.external_port().get()))
}

async fn by_upnp(
    route: DefaultGateway,
    inner: SocketAddr,
) -> Result<(UpnpGateway, SocketAddr), UpnpError> {
    let gateway = UpnpGateway::find(route).await?;
    let endpoint = gateway.hold(inner, inner.port(), LIFETIME_SECONDS).await?;
    Ok((gateway, endpoint))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DefaultGateway {
    router: Ipv4Addr,
    client: Ipv4Addr,
}

impl DefaultGateway {
    /// Finds the router; `None` without an IPv4 default route.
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

/// The router of the preferred default route.
fn router_in(table: &str) -> Option<Ipv4Addr> {
    let routes = table.lines().skip(1).filter_map(default_route);
    routes.min_by_key(|(metric, _)| *metric).map(|(_, router)| router)
}

/// Metric and router of a default route. The columns are: interface, destination, router, flags, two counts,
/// metric, mask. Addresses are hexadecimal in the machine's byte order.
fn default_route(line: &str) -> Option<(u32, Ipv4Addr)> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let number = |column: usize| u32::from_str_radix(columns.get(column)?, 16).ok();
    let (destination, router, flags, mask) = (number(1)?, number(2)?, number(3)?, number(7)?);
    let metric = columns.get(6)?.parse().ok()?;
    let leads = flags & (IN_USE | THROUGH_ROUTER) == IN_USE | THROUGH_ROUTER;
    (destination == 0 && mask == 0 && leads).then(|| (metric, router.to_ne_bytes().into()))
}

const SEARCH_TIME: Duration = Duration::from_secs(3);

/// Address for searches (`UPnP` Device Architecture 1.0, 1.2.2), and the port at which a router also answers
/// a search that is sent to it alone.
const SEARCH_GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 255, 250);
const SEARCH_PORT: u16 = 1_900;

/// The name of the mapping in the router's settings.
const DESCRIPTION: &str = "raptor";

/// Number of other ports to try if the port is taken, and the distance between them.
const OTHERS: u16 = 3;
const STRIDE: u16 = 1_009;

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
            if is_router { Ok(Self(gateway)) } else { Err(UpnpError::RouterSilent) }
        })
        .await
    }

    /// Maps the external port `outer` to `inner` for a number of seconds. It tries other ports if that one is
    /// taken. Returns the external address and port.
    async fn hold(
        &self,
        inner: SocketAddr,
        outer: u16,
        seconds: u32,
    ) -> Result<SocketAddr, UpnpError> {
        let Self(gateway) = self.clone();
        in_thread(move || {
            for step in 0..=OTHERS {
                let port = outer.wrapping_add(step * STRIDE).max(1_024);
                match add(&gateway, port, inner, seconds) {
                    Ok(()) => return Ok(SocketAddr::new(gateway.get_external_ip()?, port)),
                    Err(AddPortError::PortInUse) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Err(AddPortError::PortInUse.into())
        })
        .await
    }

    async fn release(self, outer: u16) -> Result<(), UpnpError> {
        in_thread(move || Ok(self.0.remove_port(PortMappingProtocol::UDP, outer)?)).await
    }
}

fn search(route: DefaultGateway, target: Ipv4Addr) -> Result<Gateway, SearchError> {
    let mut options = SearchOptions::default();
    options.bind_addr = (route.client, 0).into();
    options.broadcast_address = (target, SEARCH_PORT).into();
    options.timeout = Some(SEARCH_TIME);
    search_gateway(options)
}

/// Some routers only accept mappings without an end. It is deleted when the agent stops.
fn add(gateway: &Gateway, port: u16, inner: SocketAddr, seconds: u32) -> Result<(), AddPortError> {
    let add =
        |seconds| gateway.add_port(PortMappingProtocol::UDP, port, inner, seconds, DESCRIPTION);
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
