//! Finds the part of a machine's firewall that may drop the mesh's packets. This module performs no
//! I/O.
//!
//! Firewall rules are too rich to be judged for certain, so they are only read when packets are
//! known to be lost.

/// A firewall that seems to drop packets, and how to let them through.
pub(crate) struct FirewallFix {
    /// The name of the firewall, such as `ufw` or `nftables`.
    pub firewall: &'static str,
    /// The shell command that allows the packets.
    pub command: String,
}

/// Finds the firewall that seems to block the UDP `port`. `listing` returns the rules that a tool,
/// such as `ufw` or `nft`, has printed.
pub(crate) fn find_blocking_port<'a>(
    listing: impl Fn(&str) -> &'a str,
    port: u16,
) -> Option<FirewallFix> {
    let ufw = listing("ufw");
    let firewalld = listing("firewalld");

    let has_ufw = ufw.starts_with("Status: active");
    if has_ufw && let Some(command) = ufw_command(ufw, port) {
        return Some(FirewallFix { firewall: "ufw", command });
    }
    if firewalld.contains("ports:") && !allows_port(firewalld.lines(), port) {
        let command =
            format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload");
        return Some(FirewallFix { firewall: "firewalld", command });
    }
    if let Some(command) = iptables_command(listing("iptables"), port, has_ufw) {
        return Some(FirewallFix { firewall: "iptables", command });
    }

    let command = nftables_command(listing("nft"), port)?;
    Some(FirewallFix { firewall: "nftables", command })
}

/// Like [`find_blocking_port`], for a machine whose agent has found that packets from `interface`
/// are dropped.
pub(crate) fn find_blocking_interface<'a>(
    listing: impl Fn(&str) -> &'a str,
    interface: &str,
) -> Option<FirewallFix> {
    let ufw = listing("ufw");
    let firewalld = listing("firewalld");
    if ufw.starts_with("Status: active") && !ufw.contains(&format!(" on {interface} ")) {
        let command = format!("ufw allow in on {interface}");
        return Some(FirewallFix { firewall: "ufw", command });
    }
    if firewalld.contains("ports:") {
        let trust = format!("firewall-cmd --permanent --zone=trusted --add-interface={interface}");
        let command = format!("{trust} && firewall-cmd --reload");
        return Some(FirewallFix { firewall: "firewalld", command });
    }

    let drops_all_udp = |rule: &str| drops_udp(std::iter::once(rule), None, false);
    let is_input = |line: &&str| line.starts_with("-P INPUT ") || line.starts_with("-A INPUT ");
    let rules = listing("iptables");
    if rules.lines().filter(is_input).any(drops_all_udp)
        && !rules.contains(&format!("-i {interface} -j ACC"))
    {
        let rule = format!("-I INPUT -i {interface} -j ACCEPT");
        let command = format!("iptables {rule} && ip6tables {rule}");
        return Some(FirewallFix { firewall: "iptables", command });
    }

    let mut commands = Vec::new();
    for chain in parse_chains(listing("nft")) {
        if chain.hook == "input" && drops_udp(chain.rules.into_iter(), None, chain.drops_by_default)
        {
            commands.push(format!("nft insert rule {} iifname {interface} accept", chain.name));
        }
    }
    Some(FirewallFix { firewall: "nftables", command: join_commands(commands)? })
}

/// Returns whether some line of ufw or firewalld names the UDP `port`, and the first such line
/// allows it.
fn allows_port<'a>(lines: impl IntoIterator<Item = &'a str>, port: u16) -> bool {
    let entry = format!("{port}/udp");
    let rule = lines.into_iter().find(|line| line.split_whitespace().any(|word| word == entry));
    rule.is_some_and(|rule| !rule.contains("DENY") && !rule.contains("REJECT"))
}

/// Returns whether UDP packets to `port` may be dropped before one of the `rules` accepts them.
/// Without a `port`, only rules for all ports count. `drops_by_default` is the result if no rule
/// matches.
fn drops_udp<'a>(
    rules: impl Iterator<Item = &'a str>,
    port: Option<u16>,
    drops_by_default: bool,
) -> bool {
    for rule in rules.map(str::to_ascii_lowercase) {
        let words: Vec<&str> = rule.split([' ', '\t', ',']).collect();
        let has = |word: &str| words.contains(&word);
        let has_port = has("udp") && port.is_some_and(|port| has(&port.to_string()));
        if has_port && has("accept") {
            return false;
        }

        let is_for_others = ["tcp", "icmp", "icmpv6", "invalid"].into_iter().any(has)
            || (rule.contains("port ") && !has_port);
        if (has("drop") || has("reject")) && !is_for_others {
            return true;
        }
    }
    drops_by_default
}

/// Returns the command that opens the UDP `port` in ufw, or `None` if it is open in both
/// directions.
fn ufw_command(listing: &str, port: u16) -> Option<String> {
    let (outgoing, incoming): (Vec<&str>, Vec<&str>) =
        listing.lines().partition(|line| line.contains(" OUT "));
    let limits_outgoing = !outgoing.is_empty() || !listing.contains("allow (outgoing)");

    let mut commands = Vec::new();
    if !allows_port(incoming, port) {
        commands.push(format!("ufw allow {port}/udp"));
    }
    if limits_outgoing && !allows_port(outgoing, port) {
        commands.push(format!("ufw allow out {port}/udp"));
    }
    join_commands(commands)
}

/// Returns the command that opens the UDP `port` in iptables, or `None` if no rule seems to block
/// it.
fn iptables_command(listing: &str, port: u16, has_ufw: bool) -> Option<String> {
    let mut commands = Vec::new();
    for (chain, option) in [("INPUT", "dport"), ("OUTPUT", "sport")] {
        let prefix = format!("-A {chain} ");
        let rules = listing.lines().filter(|line| line.starts_with(&prefix));
        // The policies that ufw sets prove nothing, because its own chains accept packets first.
        let drops_by_default = !has_ufw && listing.contains(&format!("-P {chain} DROP"));
        if drops_udp(rules, Some(port), drops_by_default) {
            commands.push(format!("iptables -I {chain} -p udp --{option} {port} -j ACCEPT"));
        }
    }
    join_commands(commands)
}

/// Returns the command that opens the UDP `port` in nftables, or `None` if no chain seems to block
/// it.
fn nftables_command(listing: &str, port: u16) -> Option<String> {
    let mut commands = Vec::new();
    for chain in parse_chains(listing) {
        let field = match chain.hook {
            "input" => "dport",
            "output" => "sport",
            _ => continue,
        };
        if drops_udp(chain.rules.into_iter(), Some(port), chain.drops_by_default) {
            commands.push(format!("nft insert rule {} udp {field} {port} accept", chain.name));
        }
    }
    join_commands(commands)
}

/// A base chain of nftables.
struct Chain<'a> {
    /// The chain's full name, as `FAMILY TABLE CHAIN`.
    name: String,
    /// The netfilter hook that the chain is attached to, such as `input`.
    hook: &'a str,
    /// Whether the chain's policy drops the packets that no rule matches.
    drops_by_default: bool,
    rules: Vec<&'a str>,
}

/// Parses the base chains in an nftables ruleset. Skips the agent's own chains, and those of
/// firewalld and iptables, which have their own listings.
fn parse_chains(listing: &str) -> Vec<Chain<'_>> {
    let mut chains = Vec::new();
    for table in listing.split("\ntable ") {
        let table = table.strip_prefix("table ").unwrap_or(table);
        let name = table.split(" {").next().unwrap_or_default();
        if [" raptor-", " raptor_", " firewalld"].iter().any(|own| name.contains(own)) {
            continue;
        }
        for chain in table.split("\tchain ").skip(1) {
            let mut lines = chain.lines();
            let (Some(title), Some(head)) = (lines.next(), lines.next()) else { continue };
            let title = title.trim_end_matches(" {");
            if let Some(hook) = head.split_whitespace().nth(3)
                && !["INPUT", "OUTPUT"].contains(&title)
            {
                let name = format!("{name} {title}");
                let drops_by_default = head.contains("policy drop");
                chains.push(Chain { name, hook, drops_by_default, rules: lines.collect() });
            }
        }
    }
    chains
}

/// Joins shell commands with `&&`. Returns `None` if there are none.
fn join_commands(commands: Vec<String>) -> Option<String> {
    commands.into_iter().reduce(|all, next| format!("{all} && {next}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opening(kind: &str, rules: &str) -> Option<String> {
        find_blocking_port(|asked| if asked == kind { rules } else { "" }, 4863)
            .map(|fix| fix.command)
    }

    #[test]
    fn each_kind_of_firewall_gets_its_own_command_unless_the_port_is_open() {
        let ufw = "Status: active\nDefault: allow (outgoing)\n22/tcp ALLOW IN Anywhere\n";
        assert_eq!(opening("ufw", ufw).unwrap(), "ufw allow 4863/udp");
        let both = opening("ufw", &format!("{ufw}4863/udp DENY OUT Anywhere")).unwrap();
        assert_eq!(both, "ufw allow 4863/udp && ufw allow out 4863/udp");
        assert_eq!(opening("ufw", &format!("{ufw}4863/udp ALLOW IN Anywhere")), None);
        assert!(opening("ufw", &format!("{ufw}4863/udp DENY IN Anywhere")).is_some());
        assert_eq!(opening("ufw", "Status: inactive"), None);
        assert!(opening("firewalld", "public\n ports: 80/tcp").unwrap().contains("port=4863/udp"));
        assert_eq!(opening("firewalld", "public\n ports: 80/tcp 4863/udp"), None);
        let open = "iptables -I INPUT -p udp --dport 4863 -j ACCEPT";
        assert_eq!(opening("iptables", "-P INPUT DROP").unwrap(), open);
        assert_eq!(opening("iptables", "-A INPUT -p udp -j DROP").unwrap(), open);
        let rules = "-P INPUT DROP\n-P FORWARD DROP\n-A INPUT -p udp -m udp --dport 4863 -j ACCEPT";
        assert_eq!(opening("iptables", rules), None);
    }

    #[test]
    fn blocked_interface_is_opened_in_the_firewall_that_drops_everything() {
        let opening = |kind: &str, rules: &str| {
            find_blocking_interface(|asked| if asked == kind { rules } else { "" }, "mesh")
                .map(|fix| fix.command)
        };
        assert_eq!(opening("ufw", "Status: active\n").unwrap(), "ufw allow in on mesh");
        assert_eq!(opening("ufw", "Status: active\nAnywhere on mesh  ALLOW IN"), None);
        assert!(opening("firewalld", "public\n ports:").unwrap().contains("--add-interface=mesh"));
        assert!(
            opening("iptables", "-P INPUT DROP").unwrap().contains("ip6tables -I INPUT -i mesh")
        );
        assert_eq!(opening("iptables", "-P INPUT ACCEPT\n-P FORWARD DROP"), None);
        let wall = "table inet wall {\n\tchain it {\n\t\ttype filter hook input priority 0; policy drop;\n";
        assert_eq!(
            opening("nft", wall).unwrap(),
            "nft insert rule inet wall it iifname mesh accept"
        );
        assert_eq!(opening("nft", &wall.replace("drop", "accept")), None);
    }

    #[test]
    fn only_rules_of_nftables_that_can_meet_the_packets_count() {
        let table = |name: &str, hook: &str, policy: &str, rule: &str| {
            let rules = format!(
                "table inet {name} {{\n\tchain it {{\n\t\ttype filter hook {hook} priority filter; \
                 policy {policy};\n\t\t{rule}\n\t}}\n}}\n"
            );
            opening("nft", &rules)
        };
        let open = "nft insert rule inet wall it udp dport 4863 accept";
        assert_eq!(table("wall", "input", "drop", "tcp dport 22 accept").unwrap(), open);
        assert_eq!(table("wall", "input", "accept", "udp dport 4863 drop").unwrap(), open);
        assert!(
            table("wall", "output", "accept", "meta l4proto udp drop").unwrap().contains("sport")
        );
        assert_eq!(table("wall", "input", "drop", "udp dport { 53, 4863 } accept"), None);
        assert_eq!(table("wall", "input", "accept", "udp dport 53 drop"), None);
        assert_eq!(table("wall", "forward", "drop", ""), None);
        assert_eq!(table("raptor-fc00", "input", "accept", "ip saddr @banned drop"), None);
    }
}
