//! The DNS server for the members' names, `NODE.raptor` and `NODE.CLUSTER.raptor`. This file runs it from the
//! agent's start to its end, and keeps the system's resolver configured.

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
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::task::AbortHandle;

use crate::cluster::faults::Fault;
use crate::net::dns::answer::{DnsZone, SharedZone};
use crate::net::dns::server::DnsServer;
use crate::net::dns::system_resolver::{DNS_PORT, ResolvConf, ResolverConfig, Upstreams};
use crate::net::dns_redirect;

/// How often to check that the system's resolver still uses the agent.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often another program may replace `resolv.conf` within [`REWRITES_WINDOW`] before raptor gives up. A
/// DHCP client writes now and then; a program that manages the file writes at once.
const REWRITES_MAX: usize = 5;

const REWRITES_WINDOW: Duration = Duration::from_secs(600);

/// Where queries are redirected to. IANA has assigned none of them. They are below 1024, or any user could
/// take the port while the agent restarts, and answer all of the machine's queries.
const REDIRECT_PORTS: RangeInclusive<u16> = 954..=988;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsSettings {
    pub mode: DnsMode,
    pub listen: SocketAddr,
    pub resolver: DnsResolver,
}

impl Default for DnsSettings {
    fn default() -> Self {
        let listen = ([127, 0, 0, 153], 53).into();
        Self { mode: DnsMode::Off, listen, resolver: DnsResolver::Off }
    }
}

#[derive(Debug, Clone)]
pub struct DnsHandle {
    pub zone: Arc<SharedZone>,
    report: Arc<Mutex<DnsReport>>,
    /// Why the rules that lead queries to the agent are missing.
    redirect_problem: Arc<Mutex<Option<Fault>>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnsReport {
    /// How names are answered, or why not, in one line.
    pub summary: String,
    pub problem: Option<Fault>,
}

impl DnsHandle {
    pub fn report(&self) -> DnsReport {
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
pub struct DnsService {
    server: Option<DnsServer>,
    resolver: Option<Arc<Mutex<ResolverConfig>>>,
    keepers: Vec<AbortHandle>,
}

impl DnsService {
    /// Starts the server if the settings and rights allow it. `interface` is the mesh interface, if there is
    /// one. `is_reachable` is true if programs can reach the members' addresses.
    pub async fn start(
        settings: &DnsSettings,
        cluster: Name,
        is_local: bool,
        interface: Option<&str>,
        is_reachable: bool,
        agent_folder: &Path,
    ) -> (Self, DnsHandle) {
        let zone = Arc::new(SharedZone::new(DnsZone::new(cluster)));
        let handle = DnsHandle { zone, report: Arc::default(), redirect_problem: Arc::default() };
        let recovered = system_resolver::restore(&system_resolver::backup_file(agent_folder));
        let problem =
            recovered.err().map(|error| Fault::ResolvConfNotRestored { cause: error.to_string() });
        let why_not = match settings.mode {
            DnsMode::Off => Some("the setting dns.enabled says so"),
            DnsMode::Auto if is_local => {
                Some("local members need no DNS names (setting dns.enabled)")
            }
            DnsMode::Auto | DnsMode::On => None,
        };
        if let Some(why) = why_not {
            handle.set_report(format!("off: {why}"), problem);
            return (Self::default(), handle);
        }
        let may_write = settings.resolver == DnsResolver::Auto && is_reachable;
        // In `resolv.conf` the agent gets all questions and must forward the others.
        let is_asked_for_all = may_write && !system_resolver::is_resolved_running();
        let upstreams = if is_asked_for_all {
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
            agent_folder: agent_folder.to_owned(),
            may_write,
            upstreams,
            handle: handle.clone(),
            rewrites: Vec::new(),
        };
        let resolver = match (settings.resolver, is_reachable) {
            (DnsResolver::Off, _) => {
                ResolverConfig::Nothing { why: "the setting dns.resolver is off".to_owned() }
            }
            (_, false) => {
                ResolverConfig::Nothing { why: "raptor has no network interface here".to_owned() }
            }
            (_, true) => keeper.configure(),
        };
        handle.set_report(keeper.summary(&resolver), problem);
        let is_kept = settings.resolver != DnsResolver::Off && is_reachable;
        let resolver = Arc::new(Mutex::new(resolver));
        let keeping = is_kept.then(|| spawn(keeper.keep(Arc::clone(&resolver))).abort_handle());
        let keepers = keeping.into_iter().chain(redirect).collect();
        (Self { server: Some(server), resolver: Some(resolver), keepers }, handle)
    }

    /// Stops the server and restores the system's configuration.
    pub fn close(self) {
        self.keepers.iter().for_each(AbortHandle::abort);
        let Some(resolver) = self.resolver else { return };
        let mut resolver = lock(&resolver);
        let closed = ResolverConfig::Nothing { why: String::new() };
        if let Err(error) =
            system_resolver::restore_resolver(std::mem::replace(&mut resolver, closed))
        {
            tracing::error!(%error, "the original resolv.conf could not be restored");
        }
        drop(self.server);
        // Without address translation there is nothing to remove.
        let _ = dns_redirect::release();
    }
}

/// Keeps the system's resolver configured. Other programs replace `resolv.conf`, and systemd-resolved forgets
/// the agent when it restarts.
#[derive(Debug)]
struct ResolverKeeper {
    local: SocketAddr,
    interface: Option<String>,
    agent_folder: PathBuf,
    may_write: bool,
    upstreams: Upstreams,
    handle: DnsHandle,
    /// When another program replaced `resolv.conf`.
    rewrites: Vec<Instant>,
}

impl ResolverKeeper {
    fn configure(&self) -> ResolverConfig {
        system_resolver::configure_resolver(
            self.local,
            self.interface.as_deref(),
            &self.agent_folder,
            self.may_write,
        )
    }

    fn summary(&self, resolver: &ResolverConfig) -> String {
        format!("{}; {}", self.local, describe(resolver))
    }

    async fn keep(mut self, resolver: Arc<Mutex<ResolverConfig>>) {
        let mut run = system_resolver::systemd_resolved_id();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut resolver = lock(&resolver);
            let now = system_resolver::systemd_resolved_id();
            if now != run {
                run = now;
                self.reconfigure(&mut resolver);
            } else if let ResolverConfig::ResolvConf(taken) = &*resolver
                && let Some(text) = taken.rewritten()
                && let Some(why) = self.take_again(taken, &text)
            {
                *resolver = ResolverConfig::Nothing { why: why.to_string() };
                self.handle.set_report(self.summary(&resolver), Some(why));
            }
        }
    }

    /// Configures the resolver again after systemd-resolved started, stopped or restarted.
    fn reconfigure(&self, resolver: &mut ResolverConfig) {
        let before = ResolverConfig::Nothing { why: String::new() };
        if let Err(error) = system_resolver::restore_resolver(std::mem::replace(resolver, before)) {
            tracing::warn!(%error, "the original resolv.conf could not be restored");
        }
        let upstreams = system_resolver::upstreams(self.local.ip());
        *resolver = self.configure();
        let is_asked_for_all = matches!(resolver, ResolverConfig::ResolvConf(_));
        self.upstreams.replace(if is_asked_for_all { upstreams } else { Vec::new() });
        self.handle.set_report(self.summary(resolver), None);
    }

    /// Makes the agent the server in `resolv.conf` again. Returns a problem if another program keeps
    /// replacing the file.
    fn take_again(&mut self, taken: &ResolvConf, text: &str) -> Option<Fault> {
        let now = Instant::now();
        self.rewrites.retain(|at| now.duration_since(*at) < REWRITES_WINDOW);
        self.rewrites.push(now);
        if self.rewrites.len() > REWRITES_MAX {
            return Some(Fault::ResolvConfKeepsChanging { server: self.local.ip() });
        }
        match taken.take_again(text) {
            Ok(upstreams) => {
                self.upstreams.replace(upstreams);
                None
            }
            Err(error) => Some(Fault::ResolvConfReplaced { cause: error.to_string() }),
        }
    }
}

/// Starts the server at `listen`. For port 53 of a loopback address, the kernel redirects questions to
/// another port: a socket at port 53 would stop the machine's own name server from starting. Then
/// it also returns the task that keeps that rule.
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
        match dns_redirect::lead(address, server.local.port()) {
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

/// A firewall that reloads its rules flushes raptor's, too. Without them the machine resolves no name.
async fn keep_redirect(address: Ipv4Addr, port: u16, handle: DnsHandle) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A saved ruleset has the port of an earlier agent. A port that is in use is of another cluster's.
        let is_served =
            |found| found == port || UdpSocket::bind((Ipv4Addr::LOCALHOST, found)).is_err();
        let is_gone = !dns_redirect::current_port().is_some_and(is_served);
        let error = is_gone.then(|| dns_redirect::lead(address, port)).and_then(Result::err);
        *lock(&handle.redirect_problem) =
            error.map(|error| Fault::DnsRedirectFailed { cause: error.to_string() });
    }
}

fn describe(resolver: &ResolverConfig) -> String {
    match resolver {
        ResolverConfig::Resolved { interface } => {
            format!("programs here can use NODE.raptor, through systemd-resolved on {interface}")
        }
        ResolverConfig::ResolvConf(_) => {
            "programs here can use NODE.raptor, through resolv.conf".to_owned()
        }
        ResolverConfig::Nothing { why } => format!("programs here cannot use NODE.raptor: {why}"),
    }
}
