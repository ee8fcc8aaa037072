use raptor_model::service::HttpRoute;

use super::*;

/// The clients of the tests, by name. `lan` is behind `eth1`, and the others are behind `eth0`.
const CLIENTS: [(&str, &str); 4] = [
    ("office", "198.51.100.7"),
    ("stranger", "203.0.113.9"),
    ("lan", "10.0.0.5"),
    ("ipv6", "2001:db8::9"),
];

const EVERYBODY: &str = "office stranger lan ipv6";

fn host() -> HostNetwork {
    let network = |address: &str, prefix| AddressSet::network(address.parse().unwrap(), prefix);
    let route = |address, prefix, interface: &str| HostRoute {
        destination: network(address, prefix),
        prefix,
        interface: Some(interface.to_owned()),
    };
    HostNetwork {
        routes: vec![
            route("0.0.0.0", 0, "eth0"),
            route("::", 0, "eth0"),
            route("10.0.0.0", 24, "eth1"),
        ],
        addresses: network("192.0.2.1", 32),
        ..HostNetwork::default()
    }
}

/// Builds a listing from rules that are separated by semicolons. A rule is in [`CHAIN`] unless it
/// names a chain.
fn listing(rules: &str, is_ipv6: bool) -> Listing {
    let mut lines = Vec::new();
    for rule in rules.split("; ") {
        let has_chain = rule.starts_with("-A ") || rule.starts_with("-N ");
        lines.push(if has_chain { rule.to_owned() } else { format!("-A {CHAIN} {rule}") });
    }
    Listing { is_ipv6, text: Some(lines.join("\n")) }
}

fn parse(rules: &str) -> PortRules {
    PortRules::parse(&[listing(rules, false)], &host())
}

/// Returns the port `8080:80`.
fn port() -> PublishedPort {
    PublishedPort { published: Some(8080), target: 80, ..PublishedPort::default() }
}

fn rejected(rules: &PortRules, port: &PublishedPort) -> String {
    let rejected = rules.judge(port).rejected;
    let clients = CLIENTS.iter().filter(|(_, address)| rejected.contains(address.parse().unwrap()));
    clients.map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
}

#[test]
fn port_is_closed_to_exactly_the_clients_that_docker_user_rejects() {
    for (rules, expected) in [
        ("-j RETURN", ""),
        ("-A FORWARD -j DROP", ""),
        ("! -s 198.51.100.0/24 -i eth0 -j DROP", "stranger ipv6"),
        ("! -i eth+ -j DROP", ""),
        ("! -i eth1 -j REJECT --reject-with icmp-port-unreachable", "office stranger ipv6"),
        ("-s 203.0.113.9/32 -j DROP", "stranger"),
        ("-m iprange ! --src-range 10.0.0.1-10.0.0.9 -j DROP", "office stranger ipv6"),
        ("-p tcp -m tcp --dport 80 -j DROP", EVERYBODY),
        ("-p tcp -m tcp --dport 8080 -j DROP", ""),
        ("-p udp -m udp --dport 80 -j DROP", ""),
        ("-p tcp -m multiport ! --dports 22,70:90 -j DROP", ""),
        ("-p tcp -m conntrack --ctorigdstport 8080 --ctdir ORIGINAL -j DROP", EVERYBODY),
        ("-p tcp -m conntrack --ctorigdstport 80 -j DROP", ""),
        ("-m conntrack --ctorigdst 192.0.2.1 --ctorigdstport 8080 -j ACCEPT; -j DROP", ""),
        ("-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; -i eth1 -j DROP", "lan"),
        ("-s 198.51.100.7/32 -j RETURN; -j DROP", "stranger lan ipv6"),
        ("-d 169.254.169.254/32 -j DROP; -o eth0 -j DROP", ""),
        ("-o br-+ -m comment --comment \"a \\\" -j ACCEPT\" -j DROP", EVERYBODY),
        ("-m limit --limit 3/min -j LOG --log-prefix \"x \"", ""),
        ("-N a; -A a -i eth1 -j RETURN; -A a -j ACCEPT; -j a; -j DROP", "lan"),
        ("-N a; -A a -s 203.0.113.9/32 -j DROP; -i eth0 -g a; -j DROP", "stranger lan"),
    ] {
        let parsed = parse(rules);
        assert_eq!(rejected(&parsed, &port()), expected, "{rules}");
        assert_eq!(parsed.judge(&port()).unclear_rule, None, "{rules}");

        let json = serde_json::to_value(&parsed).unwrap();
        assert_eq!(serde_json::from_value::<PortRules>(json).unwrap(), parsed);
    }
}

#[test]
fn rule_that_is_not_understood_closes_the_ports_that_it_may_concern() {
    for (rules, expected) in [
        ("-m set --match-set bad src -j DROP", EVERYBODY),
        ("-m set --match-set good src -j RETURN; -i eth0 -j DROP", "office stranger ipv6"),
        ("-i eth1 -j NFQUEUE --queue-num 1", "lan"),
        ("-d 172.18.0.2/32 -j DROP", EVERYBODY),
        ("-s 10.0.0.1/255.0.0.255 -j DROP", EVERYBODY),
        ("-m comment --comment \"two\nlines\" -j DROP", EVERYBODY),
        ("-p tcp -m tcp --dport 22 -m recent --update -j DROP", ""),
        ("-m conntrack --ctorigdstport 8080 -j RETURN; -m set --match-set bad src -j DROP", ""),
        ("-m conntrack ! --ctorigdstport 8080 -m set --match-set bad src -j DROP", ""),
        ("-m conntrack ! --ctorigdstport 9090 -m set --match-set bad src -j DROP", EVERYBODY),
    ] {
        let parsed = parse(rules);
        assert_eq!(rejected(&parsed, &port()), expected, "{rules}");
        assert_eq!(parsed.judge(&port()).unclear_rule.is_some(), !expected.is_empty(), "{rules}");
    }

    assert_eq!(rejected(&PortRules::unreadable(), &port()), EVERYBODY);
    assert_eq!(rejected(&parse("-j DOCKER-USER; -i none -j DROP"), &port()), EVERYBODY);
}

#[test]
fn ufw_docker_closes_a_port_until_a_route_allows_it() {
    let rules = parse(
        "-N ufw-user-forward; -N deny; -A ufw-user-forward -p tcp -m tcp --dport 443 -j ACCEPT; \
         -j ufw-user-forward; -s 10.0.0.0/8 -j RETURN; \
         -p udp -m udp --sport 53 --dport 1024:65535 -j RETURN; \
         -d 192.168.0.0/16 -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN -j deny; \
         -d 172.16.0.0/12 -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN -j deny; -j RETURN; \
         -A deny -m limit --limit 3/min -j LOG; -A deny -j DROP",
    );
    assert_eq!(rejected(&rules, &port()), "office stranger ipv6");
    assert_eq!(rejected(&rules, &PublishedPort { target: 443, ..port() }), "");

    let http = Some(HttpRoute { https: true, ..HttpRoute::default() });
    assert_eq!(rejected(&rules, &PublishedPort { published: None, http, ..port() }), "");
}

#[test]
fn ipv6_rules_and_both_backends_count() {
    let judge = |listings: &[Listing]| rejected(&PortRules::parse(listings, &host()), &port());
    let allowlist = listing("! -s 2001:db8::/32 -j DROP", true);
    let lan = listing("-i eth1 -j DROP", false);

    assert_eq!(judge(&[listing("-j DROP", true)]), "ipv6");
    assert_eq!(judge(&[listing("-j DROP", false), allowlist]), "office stranger lan");
    assert_eq!(judge(&[listing("-j ACCEPT; -j DROP", false), lan]), "lan");
}

#[test]
fn bans_of_fail2ban_stay_on_their_host() {
    let rules = parse("-N f2b-web; -A f2b-web -s 203.0.113.9/32 -j REJECT; -j f2b-web");
    assert_eq!(rejected(&rules, &port()), "stranger");
    assert!(rules.without_bans().is_empty());
}
