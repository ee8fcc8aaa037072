//! Lists the host's iptables rules, and the routes on which their meaning depends.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use raptor_machines::program;
use raptor_machines::program::ProgramOutput;
use raptor_mesh::interfaces::docker_bridges;
use raptor_model::address_set::AddressSet;
use raptor_netlink::Netlink;
use raptor_netlink::nftables::{Family, Nftables, TableId};
use raptor_netlink::route::{self, AddressFamily, Network, RouteType};
use raptor_planner::docker_user::{CHAIN, HostNetwork, HostRoute, Listing, PortRules};
use tokio::time::Instant;

/// A script that lists the rules with the tool `$1-$2`, or else with `$1`. One rule that was written
/// with `nft` can make a whole table unreadable, although Docker's chain is still readable.
const LIST_SCRIPT: &str = r#"PATH=$PATH:/usr/sbin:/sbin; exec 2>/dev/null
tool=$(command -v "$1-$2" || command -v "$1") || exit 127
"$tool" -w -S || "$tool" -w -S DOCKER-USER"#;
const TOOL_MISSING: i32 = 127;
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const LISTING_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How often the legacy backend is listed. Unlike nftables, it cannot tell whether it has changed.
const LEGACY_INTERVAL: Duration = Duration::from_secs(10);

/// The rules of this host in two forms.
#[derive(Default)]
pub(super) struct HostRules {
    pub(super) own: PortRules,
    /// The rules without the details that change often, and that matter only on this host.
    pub(super) shared: PortRules,
}

/// Reads the rules of iptables and ip6tables, with both of their backends.
#[derive(Default)]
pub(super) struct RuleReader {
    /// The generation of the nftables ruleset that `nftables` shows.
    generation: Option<u32>,
    nftables: Vec<Listing>,
    legacy_read_at: Option<Instant>,
    legacy: Vec<Listing>,
}

impl RuleReader {
    pub(super) async fn read(&mut self) -> HostRules {
        self.update_nftables().await;
        if self.legacy_read_at.is_none_or(|time| time.elapsed() >= LEGACY_INTERVAL) {
            self.update_legacy().await;
        }

        let listings = [&self.nftables[..], &self.legacy[..]].concat();
        if !listings.iter().any(Listing::has_user_rules) {
            return HostRules::default();
        }

        // Without routes, every client may arrive on every interface, which closes more ports.
        let mut host = read_network().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the machine's routes");
            HostNetwork::default()
        });
        let own = PortRules::parse(&listings, &host);

        let bridges = docker_bridges();
        host.routes.retain(|route| {
            route.interface.as_ref().is_none_or(|name| !bridges.contains(name) && !is_mesh(name))
        });
        HostRules { own, shared: PortRules::parse(&listings, &host).without_bans() }
    }

    async fn update_nftables(&mut self) {
        // A kernel without nftables has no rules in it.
        let Ok(mut nftables) = Nftables::open() else { return };
        let Ok(generation) = nftables.generation() else { return };
        if self.generation == Some(generation) {
            return;
        }

        let mut listings = Vec::new();
        let mut is_complete = true;
        for family in [Family::Ipv4, Family::Ipv6] {
            let is_ipv6 = family == Family::Ipv6;
            let Ok(rules) = nftables.active_rules(&TableId::new(family, "filter")) else {
                is_complete = false;
                listings.push(previous_listing(&self.nftables, is_ipv6));
                continue;
            };
            let count = rules.iter().filter(|rule| rule.chain == CHAIN).count();
            if count == 0 {
                continue;
            }

            match list(is_ipv6, "nft").await {
                // Docker may bring its own iptables, and may add one `RETURN` rule with it.
                Some(ProgramOutput { status: TOOL_MISSING, .. }) if count == 1 => {}
                Some(output) => listings.push(to_listing(is_ipv6, output)),
                None => {
                    is_complete = false;
                    listings.push(previous_listing(&self.nftables, is_ipv6));
                }
            }
        }

        self.nftables = listings;
        self.generation = if is_complete { Some(generation) } else { None };
    }

    async fn update_legacy(&mut self) {
        let mut listings = Vec::new();
        for (is_ipv6, file) in
            [(false, "/proc/net/ip_tables_names"), (true, "/proc/net/ip6_tables_names")]
        {
            // Running the tool on a host without the table would create the table.
            if !fs::read_to_string(file)
                .is_ok_and(|names| names.lines().any(|name| name == "filter"))
            {
                continue;
            }

            match list(is_ipv6, "legacy").await {
                Some(output) if output.status == 0 => listings.push(to_listing(is_ipv6, output)),
                Some(ProgramOutput { status: TOOL_MISSING, .. }) => {}
                _ if docker_bridges().is_empty() => {}
                _ => listings.push(previous_listing(&self.legacy, is_ipv6)),
            }
        }

        self.legacy = listings;
        self.legacy_read_at = Some(Instant::now());
    }
}

/// Runs iptables outside the agent's sandbox. Returns `None` if it does not start or finish.
async fn list(is_ipv6: bool, backend: &str) -> Option<ProgramOutput> {
    let tool = if is_ipv6 { "ip6tables" } else { "iptables" };
    let argv = ["/bin/sh", "-c", LIST_SCRIPT, "sh", tool, backend].map(str::to_owned);
    let result =
        program::run_and_capture(&argv, Stdio::null(), LIST_TIMEOUT, LISTING_BYTES_MAX).await;
    result
        .inspect_err(|error| tracing::warn!(%error, tool, "cannot list the firewall's rules"))
        .ok()
}

fn to_listing(is_ipv6: bool, output: ProgramOutput) -> Listing {
    let is_complete = output.status == 0 && output.text.len() < LISTING_BYTES_MAX;
    Listing { is_ipv6, text: if is_complete { Some(output.text) } else { None } }
}

/// Returns the listing to use after a failure that may be temporary.
fn previous_listing(listings: &[Listing], is_ipv6: bool) -> Listing {
    let previous = listings.iter().find(|listing| listing.is_ipv6 == is_ipv6);
    previous.cloned().unwrap_or(Listing { is_ipv6, text: None })
}

fn is_mesh(interface: &str) -> bool {
    interface.starts_with("raptor")
}

fn read_network() -> io::Result<HostNetwork> {
    let mut host = HostNetwork::default();
    let mut names: BTreeMap<u32, String> = BTreeMap::new();
    for entry in fs::read_dir("/sys/class/net")? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().join("bridge").exists() {
            host.bridges.insert(name.clone());
        }
        if let Ok(text) = fs::read_to_string(entry.path().join("ifindex"))
            && let Ok(index) = text.trim().parse()
        {
            names.insert(index, name);
        }
    }

    let bridges = docker_bridges();
    let mut netlink = Netlink::open()?;
    let families: [(_, IpAddr); 2] = [
        (AddressFamily::Inet, Ipv4Addr::UNSPECIFIED.into()),
        (AddressFamily::Inet6, Ipv6Addr::UNSPECIFIED.into()),
    ];
    for (family, any) in families {
        for entry in route::list(&mut netlink, family)? {
            let Network { address, prefix } =
                entry.destination.unwrap_or(Network { address: any, prefix: 0 });
            let destination = AddressSet::network(address, prefix);
            let interface = entry.interface.and_then(|index| names.get(&index));
            let is_of_docker = interface.is_some_and(|name| bridges.contains(name));
            let is_inner =
                is_of_docker || interface.is_some_and(|name| name == "lo" || is_mesh(name));
            let is_link_local =
                matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());

            if entry.kind == RouteType::Local && !is_inner && !is_link_local {
                host.addresses = host.addresses.union(&destination);
            }
            // Every interface has a link-local route, including that of each new container.
            if entry.kind != RouteType::Unicast || is_link_local {
                continue;
            }
            if is_of_docker && prefix > 0 {
                host.container_subnets = host.container_subnets.union(&destination);
            }
            host.routes.push(HostRoute { destination, prefix, interface: interface.cloned() });
        }
    }
    Ok(host)
}
