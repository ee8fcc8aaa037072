//! Decides which clients the rules in a host's `DOCKER-USER` chain keep away from a published port.
//!
//! Docker forwards a published port, so its packets pass that chain. The gateway listens on the
//! port, so its packets do not. The gateway therefore rejects the clients that the chain would have
//! rejected under Docker Compose.
//!
//! The rules are evaluated for the first packet of a connection, and for all clients at once. If it
//! is unknown whether a rule matches, both outcomes are followed, and a client is rejected if
//! either outcome rejects it.

mod host;
mod parse;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use raptor_model::address_set::AddressSet;
use raptor_model::exposure::Scope;
use raptor_model::gateway::{HTTP_PORT, HTTPS_PORT};
use raptor_model::service::{PortProtocol, PublishedPort};
use serde::{Deserialize, Serialize};

pub use self::host::{HostNetwork, HostRoute};

/// The chain that Docker reserves for the user's rules.
pub const CHAIN: &str = "DOCKER-USER";

/// The ports from which Linux picks a free port by default (`ip_local_port_range`).
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

/// The most rules that one evaluation visits. Chains that call each other can take exponential time.
const STEPS_MAX: usize = 100_000;

/// The deepest nesting of chains that is followed. nftables has the same limit.
const DEPTH_MAX: usize = 16;

/// Returns whether the Compose file asks for a port that is reachable through every member. Each
/// member then applies only its own rules.
pub fn is_meant_for_all_members(port: &PublishedPort) -> bool {
    let is_route = port.http.as_ref().is_some_and(|http| !http.options.is_exact_port);
    is_route || port.limits.scope == Some(Scope::Public)
}

/// The output of `iptables -S` or `ip6tables -S` for one backend, which is nftables or legacy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Whether the rules are those of `ip6tables`.
    pub is_ipv6: bool,
    /// The rules, or `None` if the host has rules that cannot be listed.
    pub text: Option<String>,
}

impl Listing {
    /// Returns whether [`CHAIN`] may have other rules than the one that Docker adds.
    pub fn has_user_rules(&self) -> bool {
        let Some(text) = &self.text else { return true };
        let start = format!("-A {CHAIN} ");
        text.lines().filter_map(|line| line.strip_prefix(&start)).any(|rule| rule != "-j RETURN")
    }
}

/// The rules of one host. They name no interfaces, so any member can evaluate them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PortRules(Vec<Table>);

/// The chains of one [`Listing`] that [`CHAIN`] leads to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Table {
    /// The clients whose packets pass these chains.
    clients: AddressSet,
    chains: BTreeMap<String, Vec<Rule>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Rule {
    /// The clients that the rule may match.
    possible: AddressSet,
    /// The clients that the rule certainly matches.
    certain: AddressSet,
    protocols: Vec<PortProtocol>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PortCondition>,
    action: Action,
    /// The rule's text, if a part of it is not understood.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unclear: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Accept,
    Reject,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PortCondition {
    /// Whether the condition tests the port on the host. Otherwise it tests the container's port,
    /// because Docker translates the destination before the chain sees the packet.
    is_on_host: bool,
    ranges: Vec<RangeInclusive<u16>>,
    is_negated: bool,
}

/// Whether a condition holds. The minimum of two values is their conjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Truth {
    No,
    Maybe,
    Yes,
}

impl Truth {
    fn of(holds: bool) -> Self {
        if holds { Self::Yes } else { Self::No }
    }

    fn negated_if(self, is_negated: bool) -> Self {
        match self {
            Self::No if is_negated => Self::Yes,
            Self::Yes if is_negated => Self::No,
            _ => self,
        }
    }

    /// Returns whether a port that is one of `candidates` is in `ranges`.
    fn of_ports(candidates: &RangeInclusive<u16>, ranges: &[RangeInclusive<u16>]) -> Self {
        let mut truth = Self::No;
        for range in ranges {
            if range.contains(candidates.start()) && range.contains(candidates.end()) {
                return Self::Yes;
            }
            if range.start() <= candidates.end() && candidates.start() <= range.end() {
                truth = Self::Maybe;
            }
        }
        truth
    }
}

/// The effect of a host's rules on one port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The clients to which the port is closed.
    pub rejected: AddressSet,
    /// A rule that is not understood, and because of which the port may be closed to too many
    /// clients.
    pub unclear_rule: Option<String>,
}

impl PortRules {
    /// Reads the rules of a host.
    ///
    /// If the host has no IPv6 rules, its IPv4 rules apply to IPv6 clients too. Otherwise IPv6
    /// would lead around an allowlist.
    pub fn parse(listings: &[Listing], host: &HostNetwork) -> Self {
        let mut tables: Vec<Table> = Vec::new();
        let mut ipv4_clients = AddressSet::all();

        for listing in listings.iter().filter(|listing| listing.is_ipv6) {
            let clients = AddressSet::ipv4().complement();
            if let Some(table) = parse::table(listing, clients, host) {
                tables.push(table);
                ipv4_clients = AddressSet::ipv4();
            }
        }
        for listing in listings.iter().filter(|listing| !listing.is_ipv6) {
            tables.extend(parse::table(listing, ipv4_clients.clone(), host));
        }
        Self(tables)
    }

    /// Returns rules that close every port, in the place of rules that cannot be read.
    pub fn unreadable() -> Self {
        Self::parse(&[Listing { is_ipv6: false, text: None }], &HostNetwork::default())
    }

    /// Returns whether the host has no rule that rejects anything.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the rules without the bans of fail2ban, which change all the time and concern only
    /// their own host.
    #[must_use]
    pub fn without_bans(mut self) -> Self {
        for table in &mut self.0 {
            for (name, rules) in &mut table.chains {
                if name.starts_with("f2b-") {
                    rules.clear();
                }
            }
        }
        self.0.retain(Table::may_reject);
        self
    }

    /// Returns the clients that the rules keep away from `port`.
    pub fn judge(&self, port: &PublishedPort) -> Verdict {
        let mut walk = Walk::new(port);
        for table in &self.0 {
            walk.chain(table, CHAIN, table.clients.clone(), 0);
        }

        let Walk { rejected, doubts, .. } = walk;
        let matters = |doubt: &Doubt<'_>| !doubt.clients.intersection(&rejected).is_empty();
        let unclear_rule = doubts.into_iter().find(matters).map(|doubt| doubt.rule.to_owned());
        Verdict { rejected, unclear_rule }
    }
}

impl Table {
    fn may_reject(&self) -> bool {
        self.chains.values().flatten().any(|rule| rule.action == Action::Reject)
    }
}

/// A rule that is not understood, and the clients that have reached it.
struct Doubt<'a> {
    rule: &'a str,
    clients: AddressSet,
}

/// The state of the evaluation for one port.
struct Walk<'a> {
    protocol: PortProtocol,
    /// The numbers that the port may have on the host.
    host_ports: RangeInclusive<u16>,
    container_port: u16,
    steps: usize,
    rejected: AddressSet,
    doubts: Vec<Doubt<'a>>,
}

impl<'a> Walk<'a> {
    fn new(port: &PublishedPort) -> Self {
        let mut host_port = port.published.filter(|number| *number != 0);
        let mut container_port = port.target;
        // For an HTTP route, the gateway takes the place of a reverse proxy in a container.
        if let Some(route) = port.http.as_ref().filter(|route| !route.options.is_exact_port) {
            container_port = if route.https { HTTPS_PORT } else { HTTP_PORT };
            host_port = host_port.or(Some(container_port));
        }

        Self {
            protocol: port.protocol,
            host_ports: host_port.map_or(EPHEMERAL_PORTS, |number| number..=number),
            container_port,
            steps: 0,
            rejected: AddressSet::default(),
            doubts: Vec::new(),
        }
    }

    /// Sends `clients` through a chain, and returns those that may come back to its caller.
    fn chain(
        &mut self,
        table: &'a Table,
        name: &str,
        mut clients: AddressSet,
        depth: usize,
    ) -> AddressSet {
        let mut returned = AddressSet::default();
        for rule in table.chains.get(name).into_iter().flatten() {
            self.steps += 1;
            if self.steps > STEPS_MAX || depth > DEPTH_MAX {
                self.rejected = self.rejected.union(&clients);
                return returned;
            }

            let truth = self.matches_port(rule);
            if truth == Truth::No {
                continue;
            }
            let matched = clients.intersection(&rule.possible);
            if matched.is_empty() {
                continue;
            }
            if truth == Truth::Yes {
                clients = clients.without(&rule.certain);
            }
            if let Some(rule) = &rule.unclear {
                self.doubts.push(Doubt { rule, clients: matched.clone() });
            }

            match &rule.action {
                Action::Accept => {}
                Action::Reject => self.rejected = self.rejected.union(&matched),
                Action::Return => returned = returned.union(&matched),
                Action::Jump(next) => {
                    clients = clients.union(&self.chain(table, next, matched, depth + 1));
                }
                Action::Goto(next) => {
                    returned = returned.union(&self.chain(table, next, matched, depth + 1));
                }
            }
        }
        returned.union(&clients)
    }

    fn matches_port(&self, rule: &Rule) -> Truth {
        let container_ports = self.container_port..=self.container_port;
        let mut truth = Truth::of(rule.protocols.contains(&self.protocol));
        for condition in &rule.ports {
            let candidates = if condition.is_on_host { &self.host_ports } else { &container_ports };
            let is_listed = Truth::of_ports(candidates, &condition.ranges);
            truth = truth.min(is_listed.negated_if(condition.is_negated));
        }
        truth
    }
}

#[cfg(test)]
mod tests;
