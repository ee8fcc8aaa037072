//! Parses the output of `iptables -S` (`iptables(8)`, `iptables-extensions(8)`).

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::slice::Iter;

use raptor_model::address_set::AddressSet;
use raptor_model::service::PortProtocol;

use crate::docker_user::host::{ClientCondition, HostNetwork};
use crate::docker_user::{Action, CHAIN, Listing, PortCondition, Rule, Table, Truth};

/// The match extensions that have no effect apart from their options.
const PLAIN_MODULES: [&str; 7] =
    ["comment", "conntrack", "iprange", "multiport", "state", "tcp", "udp"];

/// The targets after which a packet continues with the next rule.
const PASSIVE_TARGETS: [&str; 9] =
    ["AUDIT", "CLASSIFY", "CONNMARK", "LOG", "MARK", "NFLOG", "SET", "TCPMSS", "ULOG"];

/// The source ports of ordinary clients.
const CLIENT_PORTS: RangeInclusive<u16> = 1024..=u16::MAX;

/// The lines of a listing, by the name of their chain.
type Lines<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Parses the chains that [`CHAIN`] leads to. Returns `None` if none of them rejects anything.
pub(super) fn table(listing: &Listing, clients: AddressSet, host: &HostNetwork) -> Option<Table> {
    let mut table = Table { clients, chains: BTreeMap::new() };
    let Some(text) = &listing.text else {
        let mut conditions = Conditions::new(host);
        conditions.require(Truth::Maybe);
        let rule = conditions.into_rule(Action::Reject, "a rule that iptables cannot list")?;
        table.chains.insert(CHAIN.to_owned(), vec![rule]);
        return Some(table);
    };

    let lines = lines_by_chain(text);
    let mut wanted = vec![CHAIN.to_owned()];
    while let Some(name) = wanted.pop() {
        if table.chains.contains_key(&name) {
            continue;
        }
        let own_lines = lines.get(name.as_str()).into_iter().flatten();
        let rules: Vec<Rule> = own_lines.filter_map(|line| rule(line, &lines, host)).collect();
        for rule in &rules {
            if let Action::Jump(next) | Action::Goto(next) = &rule.action {
                wanted.push(next.clone());
            }
        }
        table.chains.insert(name, rules);
    }
    if table.may_reject() { Some(table) } else { None }
}

fn lines_by_chain(text: &str) -> Lines<'_> {
    let mut chains = Lines::new();
    for line in text.lines() {
        let mut words = line.split(' ');
        match (words.next(), words.next()) {
            (Some("-N"), Some(name)) => drop(chains.entry(name).or_default()),
            (Some("-A"), Some(name)) => chains.entry(name).or_default().push(line),
            _ => {}
        }
    }
    chains
}

/// Splits a line at the spaces outside quotes. A quoted word keeps its quotes, so that a comment
/// never looks like an option.
fn split_words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = |character: char| {
        if character == '"' && !is_escaped {
            is_quoted = !is_quoted;
        }
        is_escaped = character == '\\' && !is_escaped;
        character == ' ' && !is_quoted
    };
    line.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// Parses one rule. Returns `None` if it cannot affect the first packet of a connection.
fn rule(line: &str, chains: &Lines<'_>, host: &HostNetwork) -> Option<Rule> {
    let words = split_words(line);
    let mut words = words.get(2..)?.iter().peekable();
    let mut conditions = Conditions::new(host);

    loop {
        let is_negated = words.next_if_eq(&&"!").is_some();
        let Some(&option) = words.next() else {
            // A line break in a comment cuts the rule off before its target.
            if !line.contains("--comment \"") || line.ends_with('"') {
                return None;
            }
            conditions.require(Truth::Maybe);
            return conditions.into_rule(Action::Reject, line);
        };

        if option == "--comment" {
            words.next();
        } else if option == "-j" || option == "-g" {
            let action = match *words.next()? {
                "ACCEPT" => Action::Accept,
                "DROP" | "REJECT" => Action::Reject,
                "RETURN" => Action::Return,
                name if chains.contains_key(name) && option == "-g" => {
                    Action::Goto(name.to_owned())
                }
                name if chains.contains_key(name) => Action::Jump(name.to_owned()),
                name if PASSIVE_TARGETS.contains(&name) => return None,
                _ => {
                    conditions.require(Truth::Maybe);
                    Action::Reject
                }
            };
            return conditions.into_rule(action, line);
        } else if conditions.add(option, &take_values(&mut words), is_negated).is_none() {
            conditions.require(Truth::Maybe);
        }
    }
}

/// Takes the words up to the next option.
fn take_values<'a>(words: &mut Peekable<Iter<'_, &'a str>>) -> Vec<&'a str> {
    let mut values = Vec::new();
    while let Some(value) = words.next_if(|word| **word != "!" && !word.starts_with('-')) {
        values.push(*value);
    }
    values
}

/// The conditions of a rule that have been read so far.
struct Conditions<'a> {
    host: &'a HostNetwork,
    /// The conjunction of the conditions that depend on neither the client nor the port.
    truth: Truth,
    possible: AddressSet,
    certain: AddressSet,
    protocols: Vec<PortProtocol>,
    ports: Vec<PortCondition>,
}

impl<'a> Conditions<'a> {
    fn new(host: &'a HostNetwork) -> Self {
        Self {
            host,
            truth: Truth::Yes,
            possible: AddressSet::all(),
            certain: AddressSet::all(),
            protocols: vec![PortProtocol::Tcp, PortProtocol::Udp],
            ports: Vec::new(),
        }
    }

    fn require(&mut self, truth: Truth) {
        self.truth = self.truth.min(truth);
    }

    /// Adds the condition of one option. Returns `None` if it is not understood.
    fn add(&mut self, option: &str, values: &[&str], is_negated: bool) -> Option<()> {
        let value = *values.first()?;
        match option {
            "-m" if PLAIN_MODULES.contains(&value) => {}
            "-s" | "--src-range" | "--ctorigsrc" => {
                let condition = ClientCondition::exactly(addresses(value)?);
                self.limit_clients(&condition.negated_if(is_negated));
            }
            "-i" => self.limit_clients(&self.host.arrives_on(value).negated_if(is_negated)),
            "-p" | "--ctproto" => {
                self.protocols.retain(|protocol| is_protocol(value, *protocol) != is_negated);
            }
            "--dport" | "--dports" | "--ctreplsrcport" | "--ctorigdstport" => {
                let is_on_host = option == "--ctorigdstport";
                self.ports.push(PortCondition { is_on_host, ranges: ports(value)?, is_negated });
            }
            _ => self.require(self.evaluate(option, values)?.negated_if(is_negated)),
        }
        Some(())
    }

    /// Evaluates a condition that depends on neither the client nor the port.
    fn evaluate(&self, option: &str, values: &[&str]) -> Option<Truth> {
        Some(match (option, values) {
            ("-o", [pattern]) => self.host.leaves_on(pattern),
            ("-d" | "--dst-range", [range]) => self.host.has_container_in(&addresses(range)?),
            ("--ctorigdst", [range]) => self.host.has_address_in(&addresses(range)?),
            ("--sport" | "--sports" | "--ctorigsrcport", [list]) => {
                Truth::of_ports(&CLIENT_PORTS, &ports(list)?)
            }
            ("--ctstate" | "--state", [states]) => {
                Truth::of(states.split(',').any(|state| state == "NEW" || state == "DNAT"))
            }
            ("--ctdir", [direction]) => Truth::of(*direction == "ORIGINAL"),
            ("--tcp-flags", [examined, set]) => {
                let has_syn = examined.split(',').any(|flag| flag == "SYN");
                Truth::of(*set == if has_syn { "SYN" } else { "NONE" })
            }
            _ => return None,
        })
    }

    fn limit_clients(&mut self, condition: &ClientCondition) {
        self.possible = self.possible.intersection(&condition.may_hold);
        self.certain = self.certain.without(&condition.may_fail);
    }

    fn into_rule(self, action: Action, line: &str) -> Option<Rule> {
        let Self { truth, possible, mut certain, protocols, ports, .. } = self;
        let mut unclear = None;
        match truth {
            Truth::No => return None,
            Truth::Maybe => {
                certain = AddressSet::default();
                unclear = Some(line.to_owned());
            }
            Truth::Yes => {}
        }
        Some(Rule { possible, certain, protocols, ports, action, unclear })
    }
}

fn is_protocol(name: &str, protocol: PortProtocol) -> bool {
    match name {
        "all" | "0" => true,
        "tcp" | "6" => protocol == PortProtocol::Tcp,
        "udp" | "17" => protocol == PortProtocol::Udp,
        _ => false,
    }
}

/// Parses `ADDRESS`, `ADDRESS/PREFIX` or `FIRST-LAST`.
fn addresses(text: &str) -> Option<AddressSet> {
    if let Some((address, prefix)) = text.split_once('/') {
        return Some(AddressSet::network(address.parse().ok()?, prefix.parse().ok()?));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(AddressSet::range(first.parse::<IpAddr>().ok()?, last.parse().ok()?))
}

/// Parses a list such as `80,8000:8010`.
fn ports(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let mut ranges = Vec::new();
    for entry in text.split(',') {
        let (first, last) = entry.split_once(':').unwrap_or((entry, entry));
        ranges.push(first.parse().ok()?..=last.parse().ok()?);
    }
    Some(ranges)
}
