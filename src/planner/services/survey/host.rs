//! What a member's firewall and container engine mean for a deploy.
//!
//! Docker forwards a published port, so its packets pass the chain `FORWARD`. The gateway listens on the
//! port, so its packets pass `INPUT`. A takeover therefore changes which rules apply.

use std::collections::BTreeSet;

use raptor_model::AppSpec;
use raptor_model::exposure::Scope;
use serde::{Deserialize, Serialize};

use crate::services::exposure::label;
use crate::services::survey::{DataPlan, MemberInventory, Situation, is_container};

/// Where a host filters packets. The rules are not evaluated, because their effect depends on the client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostFirewall {
    /// The user has rules that apply to Docker's ports, but not to the gateway's.
    pub filters_forwarding: bool,
    /// There are rules that apply to the gateway's ports, but not to Docker's.
    pub filters_input: bool,
    /// The rules could not be listed.
    pub is_unknown: bool,
}

impl HostFirewall {
    /// Reads the output of `iptables -S`, followed by that of `nft list ruleset`. The rules of ufw and
    /// firewalld appear in one of them.
    pub fn from_rules(listing: &str) -> Self {
        let mut firewall = Self::default();
        let mut is_skipped_table = false;
        let mut chain = "";
        let mut hook = "";

        for line in listing.lines() {
            let words: Vec<&str> =
                line.split([' ', '\t', ';']).filter(|word| !word.is_empty()).collect();
            match words.as_slice() {
                ["-A", "DOCKER-USER", "-j", "RETURN"] | ["-A", _, .., "ACCEPT"] => {}
                ["-A", "FORWARD", .., target] if spares_published_ports(target) => {}
                ["-A", "DOCKER-USER" | "FORWARD", ..] => firewall.filters_forwarding = true,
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

/// Whether this target of a `FORWARD` rule belongs to the engine, or to ufw, which the engine bypasses.
fn spares_published_ports(target: &str) -> bool {
    ["DOCKER", "NETAVARK", "ufw"].iter().any(|prefix| target.starts_with(*prefix))
}

/// Adds to the question of a takeover on `member` how it may change who reaches the app's ports.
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
            "the rules in DOCKER-USER or a forward chain on {name} will no longer protect {ports}. \
             Repeat them in INPUT on every member first, or limit the ports with `x-scope` and `x-machines`"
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

    if !risks.is_empty()
        && let Some(question) = &mut plan.question
    {
        *question = format!("{question}, which may {} {ports}", risks.join(" or "));
    }
}

/// The ports that other hosts can connect to, such as `53/udp, 80/tcp`.
fn external_ports(spec: &AppSpec) -> String {
    let mut labels = BTreeSet::new();
    for port in spec.services.values().flat_map(|service| &service.ports) {
        let is_internal = port.host_ip.is_some_and(|address| address.is_loopback())
            || port.limits.scope.is_some_and(|scope| scope <= Scope::Mesh);
        if !is_internal {
            labels.insert(label(port));
        }
    }
    labels.into_iter().collect::<Vec<_>>().join(", ")
}

/// Rejects a deploy that needs a member whose engine cannot run tasks.
pub(super) fn check_engines(situation: &Situation<'_>, plan: &mut DataPlan) {
    let members = situation.members;
    for member in members {
        let Some(reason) = unsupported_engine(member) else { continue };
        let has_data = plan.volumes.values().any(|node| *node == member.node)
            || plan.takeover.as_ref().is_some_and(|takeover| takeover.node == member.node);

        for (name, service) in &situation.spec.services {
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
