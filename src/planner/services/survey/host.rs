//! Checks how a member's firewall and container engine affect a deploy.
//!
//! Docker forwards a published port, so its packets pass the chain `FORWARD`. The gateway listens
//! on the port, so its packets pass `INPUT`. A takeover therefore changes which rules apply. The
//! exception is the chain `DOCKER-USER`, which the gateway follows (see [`crate::docker_user`]).

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use raptor_model::AppSpec;
use raptor_model::exposure::Scope;
use raptor_model::service::{PortProtocol, PublishedPort};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::services::exposure::label;
use crate::services::survey::{DataPlan, DataPlanInput, MemberInventory, is_container};

/// The firewall chains in which a host filters packets.
///
/// The rules are not evaluated, because their effect depends on the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFirewall {
    /// Whether the user has rules that apply to Docker's ports, but not to the gateway's ports.
    pub filters_forwarding: bool,
    /// Whether there are rules that apply to the gateway's ports, but not to Docker's ports.
    pub filters_input: bool,
    /// Whether the rules could not be listed.
    pub is_unknown: bool,
}

impl HostFirewall {
    /// Reads the output of `iptables -S`, followed by that of `nft list ruleset`. The rules of ufw
    /// and firewalld appear in one of them.
    pub fn from_rules(listing: &str) -> Self {
        let mut firewall = Self::default();
        let mut is_skipped_table = false;
        let mut chain = "";
        let mut hook = "";

        for line in listing.lines() {
            let words: Vec<&str> =
                line.split([' ', '\t', ';']).filter(|word| !word.is_empty()).collect();
            match words.as_slice() {
                ["-A", _, .., "ACCEPT"] => {}
                ["-A", "FORWARD", .., target] if ignores_published_ports(target) => {}
                ["-A", "FORWARD", ..] => firewall.filters_forwarding = true,
                ["-P", "INPUT", "DROP"] | ["-A", "INPUT", ..] => firewall.filters_input = true,
                ["table", _, name, ..] => {
                    let prefixes = ["raptor-", "raptor_", "docker", "netavark"];
                    is_skipped_table = prefixes.iter().any(|prefix| name.starts_with(*prefix));
                }
                ["chain", name, ..] => {
                    chain = *name;
                    hook = "";
                }
                ["type", "filter", "hook", name, ..] if !is_skipped_table => hook = *name,
                _ => {}
            }

            let has_any = |wanted: &[&str]| wanted.iter().any(|word| words.contains(word));
            let may_drop = has_any(&["drop", "reject", "jump", "goto", "vmap"]);
            match hook {
                "input" => firewall.filters_input |= may_drop,
                // Docker itself drops packets in this chain, but not by their port or source.
                "forward" if chain == "FORWARD" => {
                    firewall.filters_forwarding |= has_any(&["dport", "proto-dst", "saddr"]);
                }
                "forward" => firewall.filters_forwarding |= may_drop,
                _ => {}
            }
        }
        firewall
    }
}

/// Returns whether a `FORWARD` rule with this jump target leaves published container ports alone.
/// That is true for the container engine's own chains, and for those of ufw, which the engine
/// bypasses.
fn ignores_published_ports(target: &str) -> bool {
    ["DOCKER", "NETAVARK", "ufw"].iter().any(|prefix| target.starts_with(*prefix))
}

/// Warns if the firewall on `member` may treat the app's ports differently after a takeover, and
/// adds that risk to the question that the user must confirm.
pub(super) fn check_firewall(spec: &AppSpec, member: &MemberInventory, plan: &mut DataPlan) {
    let Some(inventory) = &member.inventory else { return };
    let ports = external_ports(spec);
    if ports.is_empty() {
        return;
    }

    let name = &member.name;
    let mut risks = Vec::new();
    if inventory.firewall.filters_forwarding {
        risks.push("open");
        plan.warnings.push(format!(
            "the rules in a forward chain on {name} will no longer protect {ports}. \
             Repeat them in INPUT on every member first, for IPv4 and IPv6, and for the published \
             ports instead of the container's ports, or limit the ports with `x-scope` and `x-machines`"
        ));
    }
    if inventory.firewall.filters_input {
        risks.push("close");
        plan.warnings.push(format!(
            "the firewall on {name} (ufw, firewalld or INPUT) will begin to apply to {ports}. Docker \
             bypasses it, but raptor does not: make sure that it allows these ports"
        ));
    }
    if inventory.firewall.is_unknown {
        risks.push("open or close");
        plan.warnings.push(format!(
            "the firewall on {name} cannot be read. Rules in DOCKER-USER will no longer protect {ports}, \
             and those of ufw, firewalld or INPUT will begin to apply"
        ));
    }

    if inventory.firewall.filters_forwarding || inventory.firewall.is_unknown {
        plan.firewall_bypass = Some(format!(
            "publish {ports} without the protection of the forwarding rules on {name}"
        ));
    }
    if !risks.is_empty()
        && let Some(question) = &mut plan.question
    {
        *question = format!("{question}, which may {} {ports}", risks.join(" or "));
    }
}

/// Lists the ports of `spec` that other hosts can connect to, such as `53/udp, 80/tcp`.
fn external_ports(spec: &AppSpec) -> String {
    let mut labels = BTreeSet::new();
    for port in spec.services.values().flat_map(|service| &service.ports) {
        if !is_internal(port) {
            labels.insert(label(port));
        }
    }
    labels.into_iter().collect::<Vec<_>>().join(", ")
}

fn is_internal(port: &PublishedPort) -> bool {
    port.host_ip.is_some_and(|address| address.is_loopback())
        || port.limits.scope.is_some_and(|scope| scope <= Scope::Mesh)
}

/// A port on which a host accepts connections from other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortBinding {
    /// The port number on the host, or `None` if any free port is used.
    port: Option<u16>,
    protocol: PortProtocol,
    /// The address to listen on, or `None` for all addresses.
    address: Option<IpAddr>,
}

impl PortBinding {
    /// Reads `HostConfig.PortBindings` of a container, such as
    /// `{"80/tcp": [{"HostIp": "", "HostPort": "8080"}]}`. Bindings to loopback are skipped.
    pub fn from_docker_inspect(bindings: &Value) -> BTreeSet<Self> {
        let mut found = BTreeSet::new();
        for (target, entries) in bindings.as_object().into_iter().flatten() {
            let protocol =
                if target.ends_with("/udp") { PortProtocol::Udp } else { PortProtocol::Tcp };
            for entry in entries.as_array().into_iter().flatten() {
                let address = entry["HostIp"].as_str().and_then(|text| text.parse::<IpAddr>().ok());
                let port = entry["HostPort"].as_str().and_then(|text| text.parse().ok());
                if !address.is_some_and(|address| address.is_loopback()) {
                    found.insert(Self::new(address, port, protocol));
                }
            }
        }
        found
    }

    fn new(address: Option<IpAddr>, port: Option<u16>, protocol: PortProtocol) -> Self {
        Self {
            port: port.filter(|port| *port != 0),
            protocol,
            address: address.filter(|address| !address.is_unspecified()),
        }
    }
}

impl fmt::Display for PortBinding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => write!(formatter, "{port}/{}", self.protocol)?,
            None => write!(formatter, "a random {} port", self.protocol)?,
        }
        match self.address {
            Some(address) => write!(formatter, " on {address}"),
            None => Ok(()),
        }
    }
}

/// Warns if `spec` publishes other ports than Compose's containers did `before` a takeover, and
/// adds the differences to the question that the user must confirm.
///
/// The containers may have been created with an override file or variables that this deploy lacks.
pub(super) fn check_port_bindings(
    spec: &AppSpec,
    before: &BTreeSet<PortBinding>,
    plan: &mut DataPlan,
) {
    let mut after = BTreeSet::new();
    for port in spec.services.values().flat_map(|service| &service.ports) {
        let default_port = port.http.as_ref().map(|route| if route.https { 443 } else { 80 });
        if !is_internal(port) {
            after.insert(PortBinding::new(
                port.host_ip,
                port.published.or(default_port),
                port.protocol,
            ));
        }
    }

    let opened = after.difference(before).map(|binding| format!("open {binding}"));
    let closed = before.difference(&after).map(|binding| format!("close {binding}"));
    let changes = opened.chain(closed).collect::<Vec<_>>().join(", ");
    if !changes.is_empty()
        && let Some(question) = &mut plan.question
    {
        *question = format!("{question}; {changes}");
        plan.warnings.push(format!(
            "the file publishes different ports than Compose's containers do, so the takeover will {changes}"
        ));
    }
}

/// Rejects a deploy that needs a member whose engine cannot run tasks.
pub(super) fn check_engines(input: &DataPlanInput<'_>, plan: &mut DataPlan) {
    let members = input.members;
    for member in members {
        let Some(reason) = unsupported_engine(member) else { continue };
        let has_data = plan.volumes.values().any(|node| *node == member.node)
            || plan.takeover.as_ref().is_some_and(|takeover| takeover.node == member.node);

        for (name, service) in &input.spec.services {
            let has_alternative = members
                .iter()
                .any(|other| other.may_run(service) && unsupported_engine(other).is_none());
            if is_container(service) && member.may_run(service) && (has_data || !has_alternative) {
                plan.refusals.push(format!("{name} cannot run on {}: {reason}", member.name));
            }
        }
    }
}

fn unsupported_engine(member: &MemberInventory) -> Option<&str> {
    member.inventory.as_ref()?.unsupported_engine.as_deref()
}
