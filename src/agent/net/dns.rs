//! The DNS server for the members' names, `NODE.raptor` and `NODE.CLUSTER.raptor`. This file starts
//! and stops the server, and keeps the system's resolver configured to use it.

pub mod answer;
mod server;
pub(crate) mod system_resolver;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raptor_machines::config::{DnsMode, DnsResolver};
use raptor_model::Name;
use raptor_planner::problems::faults::Fault;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::task::AbortHandle;

use crate::net::dns::answer::{DnsZone, SharedZone};
use crate::net::dns::server::DnsServer;
use crate::net::dns::system_resolver::{DNS_PORT, ResolvConf, ResolverConfig, Upstreams};
use crate::net::dns_redirect;

/// How often to check that the system's resolver still uses the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often another process may replace `resolv.conf` within [`REWRITES_WINDOW`] before raptor
/// gives up. A DHCP client rewrites the file only occasionally, whereas a daemon that manages the
/// file reverts every change.
const REWRITES_MAX: usize = 5;

const REWRITES_WINDOW: Duration = Duration::from_secs(600);

/// The candidate ports to which DNS queries are redirected. IANA has assigned none of them. They
/// are below 1024, so that no unprivileged user can bind the port while the agent restarts and
/// hijack queries.
const REDIRECT_PORTS: RangeInclusive<u16> = 954..=988;

/// The settings of the agent's DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsSettings {
    /// Whether the server runs (`dns.enabled`).
    pub mode: DnsMode,
    /// The address at which the server receives queries.
    pub listen: SocketAddr,
    /// How the agent may configure the system's resolver to use the server (`dns.resolver`).
    pub resolver: DnsResolver,
}

impl Default for DnsSettings {
    fn default() -> Self {
        let listen = ([127, 0, 0, 153], 53).into();
        Self { mode: DnsMode::Off, listen, resolver: DnsResolver::Off }
    }
}

/// A handle for updating the DNS zone and reading the server's status. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct DnsHandle {
    pub(crate) zone: Arc<SharedZone>,
    report: Arc<Mutex<DnsReport>>,
    /// The error from reinstalling the nftables rules that redirect queries to the agent, if any.
    redirect_problem: Arc<Mutex<Option<Fault>>>,
}

/// The status of the DNS service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DnsReport {
    /// A one-line description of how members' names are resolved, or why they are not.
    pub(crate) summary: String,
    pub(crate) problem: Option<Fault>,
}

impl DnsHandle {
    pub(crate) fn report(&self) -> DnsReport {
        let report = lock(&self.report).clone();
        DnsReport { problem: lock(&self.redirect_problem).clone().or(report.problem), ..report }
    }

    fn set_report(&self, summary: String, problem: Option<Fault>) {
        tracing::info!(
            names = summary,
            problem = problem.as_ref().map(ToString::to_string),
            "names"
        );
        *lock(&self.report) = DnsReport { summary, problem };
    }
}

/// The running DNS service. Call [`Self::close`] to stop it.
#[derive(Debug, Default)]
pub(crate) struct DnsService {
    server: Option<DnsServer>,
    resolver: Option<Arc<Mutex<ResolverConfig>>>,
    /// The background tasks that keep the resolver configuration and the redirect rules in place.
    keepers: Vec<AbortHandle>,
}

impl DnsService {
    /// Starts the server if the settings and the agent's privileges allow it.
    ///
    /// `interface` is the mesh interface, if there is one. `is_reachable` is `true` if processes on
    /// this machine can reach the members' addresses.
    pub(crate) async fn start(
        settings: &DnsSettings,
        cluster: Name,
        is_local: bool,
        interface: Option<&str>,
        is_reachable: bool,
        agent_directory: &Path,
    ) -> (Self, DnsHandle) {
        let zone = Arc::new(SharedZone::new(DnsZone::new(cluster)));
        let handle = DnsHandle { zone, report: Arc::default(), redirect_problem: Arc::default() };
        let recovered = system_resolver::restore(&system_resolver::backup_file(agent_directory));
        let problem =
            recovered.err().map(|error| Fault::ResolvConfNotRestored { cause: error.to_string() });

        let disabled_reason = match settings.mode {
            DnsMode::Off => Some("disabled by the setting dns.enabled"),
            DnsMode::Auto if is_local => {
                Some("local members need no DNS names (setting dns.enabled)")
            }
            DnsMode::Auto | DnsMode::On => None,
        };
        if let Some(why) = disabled_reason {
            handle.set_report(format!("off: {why}"), problem);
            return (Self::default(), handle);
        }

        let may_write = settings.resolver == DnsResolver::Auto && is_reachable;
        // As the first server in `resolv.conf`, the agent receives all queries and must forward
        // other domains.
        let receives_all_queries = may_write && !system_resolver::is_resolved_running();
        let upstreams = if receives_all_queries {
            system_resolver::upstreams(settings.listen.ip())
        } else {
            Vec::new()
        };
        let upstreams = Upstreams::new(upstreams);
        let (server, redirect) = match serve(settings.listen, &handle, &upstreams).await {
            Ok(served) => served,
            Err(error) => {
                let why =
                    Fault::DnsServerFailed { listen: settings.listen, cause: error.to_string() };
                let is_problem = settings.mode == DnsMode::On || interface.is_some();
                handle.set_report(format!("off: {why}"), problem.or(is_problem.then_some(why)));
                return (Self::default(), handle);
            }
        };

        let keeper = ResolverKeeper {
            local: server.local,
            interface: interface.map(str::to_owned),
            agent_directory: agent_directory.to_owned(),
            may_write,
            upstreams,
            handle: handle.clone(),
            rewrites: Vec::new(),
        };
        let resolver = match (settings.resolver, is_reachable) {
            (DnsResolver::Off, _) => {
                ResolverConfig::Unconfigured { why: "the setting dns.resolver is off".to_owned() }
            }
            (_, false) => ResolverConfig::Unconfigured {
                why: "raptor has no network interface here".to_owned(),
            },
            (_, true) => keeper.configure(),
        };
        handle.set_report(keeper.summary(&resolver), problem);

        let resolver = Arc::new(Mutex::new(resolver));
        let mut keepers = Vec::new();
        if settings.resolver != DnsResolver::Off && is_reachable {
            keepers.push(spawn(keeper.run(Arc::clone(&resolver))).abort_handle());
        }
        if let Some(redirect) = redirect {
            keepers.push(redirect);
        }
        (Self { server: Some(server), resolver: Some(resolver), keepers }, handle)
    }

    /// Stops the server and restores the system's configuration.
    pub(crate) fn close(self) {
        self.keepers.iter().for_each(AbortHandle::abort);
        let Some(resolver) = self.resolver else { return };
        let mut resolver = lock(&resolver);
        let closed = ResolverConfig::Unconfigured { why: String::new() };
        if let Err(error) =
            system_resolver::restore_resolver(std::mem::replace(&mut resolver, closed))
        {
            tracing::error!(%error, "the original resolv.conf could not be restored");
        }
        drop(self.server);
        // Without address translation there is nothing to remove.
        let _ = dns_redirect::remove();
    }
}

/// Keeps the system's resolver configured. Other processes replace `resolv.conf`, and
/// systemd-resolved forgets the agent when it restarts.
#[derive(Debug)]
struct ResolverKeeper {
    local: SocketAddr,
    interface: Option<String>,
    agent_directory: PathBuf,
    /// Whether the agent may modify `resolv.conf`.
    may_write: bool,
    upstreams: Upstreams,
    handle: DnsHandle,
    /// The recent times at which another process replaced `resolv.conf`.
    rewrites: Vec<Instant>,
}

impl ResolverKeeper {
    fn configure(&self) -> ResolverConfig {
        system_resolver::configure_resolver(
            self.local,
            self.interface.as_deref(),
            &self.agent_directory,
            self.may_write,
        )
    }

    fn summary(&self, resolver: &ResolverConfig) -> String {
        format!("{}; {}", self.local, describe(resolver))
    }

    async fn run(mut self, resolver: Arc<Mutex<ResolverConfig>>) {
        let mut resolved_id = system_resolver::systemd_resolved_id();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut resolver = lock(&resolver);
            let current_id = system_resolver::systemd_resolved_id();
            if current_id != resolved_id {
                resolved_id = current_id;
                self.reconfigure(&mut resolver);
            } else if let ResolverConfig::ResolvConf(resolv_conf) = &*resolver
                && let Some(text) = resolv_conf.replaced_content()
                && let Some(why) = self.reapply(resolv_conf, &text)
            {
                *resolver = ResolverConfig::Unconfigured { why: why.to_string() };
                self.handle.set_report(self.summary(&resolver), Some(why));
            }
        }
    }

    /// Configures the resolver again after systemd-resolved started, stopped or restarted.
    fn reconfigure(&self, resolver: &mut ResolverConfig) {
        let before = ResolverConfig::Unconfigured { why: String::new() };
        if let Err(error) = system_resolver::restore_resolver(std::mem::replace(resolver, before)) {
            tracing::warn!(%error, "the original resolv.conf could not be restored");
        }
        let upstreams = system_resolver::upstreams(self.local.ip());
        *resolver = self.configure();
        let receives_all_queries = matches!(resolver, ResolverConfig::ResolvConf(_));
        self.upstreams.replace(if receives_all_queries { upstreams } else { Vec::new() });
        self.handle.set_report(self.summary(resolver), None);
    }

    /// Makes the agent the first server in `resolv.conf` again, after another process has written
    /// `text` to the file. Returns a fault if that fails, or if the file has been replaced too
    /// often.
    fn reapply(&mut self, resolv_conf: &ResolvConf, text: &str) -> Option<Fault> {
        let now = Instant::now();
        self.rewrites.retain(|at| now.duration_since(*at) < REWRITES_WINDOW);
        self.rewrites.push(now);
        if self.rewrites.len() > REWRITES_MAX {
            return Some(Fault::ResolvConfKeepsChanging { server: self.local.ip() });
        }
        match resolv_conf.reapply(text) {
            Ok(upstreams) => {
                self.upstreams.replace(upstreams);
                None
            }
            Err(error) => Some(Fault::ResolvConfReplaced { cause: error.to_string() }),
        }
    }
}

/// Starts the DNS server at `listen`.
///
/// For port 53 of a loopback address, the server binds another port and the kernel redirects
/// queries there, because a socket on port 53 would keep the machine's own name server from
/// starting. In that case, the function also returns the task that keeps the redirect rules in
/// place.
async fn serve(
    listen: SocketAddr,
    handle: &DnsHandle,
    upstreams: &Upstreams,
) -> io::Result<(DnsServer, Option<AbortHandle>)> {
    let zone = &handle.zone;
    if let IpAddr::V4(address) = listen.ip()
        && address.is_loopback()
        && listen.port() == DNS_PORT
        && let Some(mut server) = serve_at_redirect_port(zone, upstreams).await
    {
        match dns_redirect::install(address, server.local.port()) {
            Ok(()) => {
                let keeper = spawn(keep_redirect(address, server.local.port(), handle.clone()));
                server.local = listen;
                return Ok((server, Some(keeper.abort_handle())));
            }
            Err(error) => tracing::info!(%error, "no address translation; using port 53 directly"),
        }
    }
    Ok((DnsServer::start(listen, Arc::clone(zone), upstreams.clone()).await?, None))
}

async fn serve_at_redirect_port(
    zone: &Arc<SharedZone>,
    upstreams: &Upstreams,
) -> Option<DnsServer> {
    for port in REDIRECT_PORTS {
        let own = (Ipv4Addr::LOCALHOST, port).into();
        if let Ok(server) = DnsServer::start(own, Arc::clone(zone), upstreams.clone()).await {
            return Some(server);
        }
    }
    None
}

/// Reinstalls the redirect rules whenever they disappear. Never returns.
///
/// A firewall that reloads its rules also flushes raptor's rules, and the machine then cannot
/// resolve any name.
async fn keep_redirect(address: Ipv4Addr, port: u16, handle: DnsHandle) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A restored ruleset may have the port of an earlier agent. A port in use belongs to
        // another cluster's agent.
        let is_served =
            |found| found == port || UdpSocket::bind((Ipv4Addr::LOCALHOST, found)).is_err();
        let is_gone = !dns_redirect::current_port().is_some_and(is_served);
        let error = if is_gone { dns_redirect::install(address, port).err() } else { None };
        *lock(&handle.redirect_problem) =
            error.map(|error| Fault::DnsRedirectFailed { cause: error.to_string() });
    }
}

// `doctor/survey.sh` in the client looks for the words "processes here can use".
fn describe(resolver: &ResolverConfig) -> String {
    match resolver {
        ResolverConfig::Resolved { interface } => {
            format!("processes here can use NODE.raptor, through systemd-resolved on {interface}")
        }
        ResolverConfig::ResolvConf(_) => {
            "processes here can use NODE.raptor, through resolv.conf".to_owned()
        }
        ResolverConfig::Unconfigured { why } => {
            format!("processes here cannot use NODE.raptor: {why}")
        }
    }
}
