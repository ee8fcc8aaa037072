//! Finds the part of a machine's firewall that may drop the mesh's packets. Pure.
//!
//! Rules are too rich to be judged for certain, so they are only read when packets are known to be lost.

/// The firewall's name, and the command that opens the UDP port in it. `listing` has the rules of each kind.
pub fn suspect<'a>(listing: impl Fn(&str) -> &'a str, port: u16) -> Option<(&'static str, String)> {
    let is_open = |rules: &str| {
        let names_port =
            |line: &&str| line.split_whitespace().any(|it| it == format!("{port}/udp"));
        rules
            .lines()
            .find(names_port)
            .is_some_and(|it| !it.contains("DENY") && !it.contains("REJECT"))
    };
    let (ufw, firewalld) = (listing("ufw"), listing("firewalld"));
    let has_ufw = ufw.starts_with("Status: active");
    if has_ufw {
        let (out, into): (Vec<&str>, Vec<&str>) = ufw.lines().partition(|it| it.contains(" OUT "));
        let limits_out = !out.is_empty() || !ufw.contains("allow (outgoing)");
        let closed =
            [("", !is_open(&into.join("\n"))), ("out ", limits_out && !is_open(&out.join("\n")))];
        let rules =
            closed.iter().filter(|it| it.1).map(|it| format!("ufw allow {}{port}/udp", it.0));
        if let Some(command) = all_of(rules.collect()) {
            return Some(("ufw", command));
        }
    }
    if firewalld.contains("ports:") && !is_open(firewalld) {
        let command =
            format!("firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload");
        return Some(("firewalld", command));
    }
    let in_iptables = iptables(listing("iptables"), port, has_ufw).map(|it| ("iptables", it));
    in_iptables.or_else(|| Some(("nftables", nftables(listing("nft"), port)?)))
}

/// The same for a machine whose agent has found that packets from `interface` are dropped.
pub(crate) fn for_interface<'a>(
    listing: impl Fn(&str) -> &'a str,
    interface: &str,
) -> Option<(&'static str, String)> {
    let (ufw, firewalld) = (listing("ufw"), listing("firewalld"));
    if ufw.starts_with("Status: active") && !ufw.contains(&format!(" on {interface} ")) {
        return Some(("ufw", format!("ufw allow in on {interface}")));
    }
    if firewalld.contains("ports:") {
        let trust = format!("firewall-cmd --permanent --zone=trusted --add-interface={interface}");
        return Some(("firewalld", format!("{trust} && firewall-cmd --reload")));
    }
    let is_blanket = |rule: &str| drops_udp(std::iter::once(rule), None, false);
    let is_input = |line: &&str| line.starts_with("-P INPUT ") || line.starts_with("-A INPUT ");
    let rules = listing("iptables");
    if rules.lines().filter(is_input).any(is_blanket)
        && !rules.contains(&format!("-i {interface} -j ACC"))
    {
        let rule = format!("-I INPUT -i {interface} -j ACCEPT");
        return Some(("iptables", format!("iptables {rule} && ip6tables {rule}")));
    }
    let closed = chains(listing("nft")).into_iter().filter(|chain| {
        chain.hook == "input" && drops_udp(chain.rules.iter().copied(), None, chain.drops_rest)
    });
    let opening =
        closed.map(|it| format!("nft insert rule {} iifname {interface} accept", it.name));
    Some(("nftables", all_of(opening.collect())?))
}

/// Whether a rule may drop the packets before one accepts them. Without `port`: those to any port.
fn drops_udp<'a>(
    rules: impl Iterator<Item = &'a str>,
    port: Option<u16>,
    drops_rest: bool,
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
    drops_rest
}

/// The policies of ufw say nothing, because its own chains accept before them.
fn iptables(listing: &str, port: u16, has_ufw: bool) -> Option<String> {
    let opening = |(chain, end): (&str, &str)| {
        let start = format!("-A {chain} ");
        let rules = listing.lines().filter(|line| line.starts_with(&start));
        drops_udp(rules, Some(port), !has_ufw && listing.contains(&format!("-P {chain} DROP")))
            .then(|| format!("iptables -I {chain} -p udp --{end} {port} -j ACCEPT"))
    };
    all_of([("INPUT", "dport"), ("OUTPUT", "sport")].into_iter().filter_map(opening).collect())
}

fn nftables(listing: &str, port: u16) -> Option<String> {
    let opening = |chain: Chain<'_>| {
        let end = match chain.hook {
            "input" => "dport",
            "output" => "sport",
            _ => return None,
        };
        drops_udp(chain.rules.into_iter(), Some(port), chain.drops_rest)
            .then(|| format!("nft insert rule {} udp {end} {port} accept", chain.name))
    };
    all_of(chains(listing).into_iter().filter_map(opening).collect())
}

/// A base chain of nftables.
struct Chain<'a> {
    /// `FAMILY TABLE CHAIN`.
    name: String,
    hook: &'a str,
    drops_rest: bool,
    rules: Vec<&'a str>,
}

/// Without the agent's own chains, and those of firewalld and iptables, which have their own listings.
fn chains(listing: &str) -> Vec<Chain<'_>> {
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
                let (name, drops_rest) = (format!("{name} {title}"), head.contains("policy drop"));
                chains.push(Chain { name, hook, drops_rest, rules: lines.collect() });
            }
        }
    }
    chains
}

fn all_of(commands: Vec<String>) -> Option<String> {
    commands.into_iter().reduce(|all, next| format!("{all} && {next}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opening(kind: &str, rules: &str) -> Option<String> {
        suspect(|asked| if asked == kind { rules } else { "" }, 4863).map(|(_, command)| command)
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
            for_interface(|asked| if asked == kind { rules } else { "" }, "mesh").map(|it| it.1)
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
