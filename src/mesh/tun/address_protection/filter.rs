//! The nftables rules that allow the mesh's addresses only on the mesh's interface.
//!
//! Linux accepts a packet for any of its addresses on any interface, and sends packets wherever a
//! route leads. The rules are in one table for each IP version, beside the machine's own firewall.

use std::net::{IpAddr, Ipv6Addr};

use raptor_netlink::nftables::{
    Batch, Chain, Element, Expr, Family, Field, Hook, KeyType, NF_IP_PRI_RAW, Payload, Rule, Set,
    TCP, Table, TableId, UDP,
};

use crate::tun::address_protection::ProtectionSettings;

pub(super) const TABLE_PREFIX: &str = "raptor-";

// The names of the sets.
const MEMBERS: &str = "members";
const BRIDGES: &str = "bridges";
const TCP_PORTS: &str = "tcp_ports";
const UDP_PORTS: &str = "udp_ports";
const ENDPOINTS: &str = "endpoints";

/// The packet mark for traffic from a container to a published port at this member's mesh address,
/// so that the module `firewall` accepts it. Neither Kubernetes nor Tailscale tests these bits.
const PUBLISHED_MARK: u32 = 0x7a;

/// Builds the nftables table that protects the mesh addresses, for one member and one IP version.
#[derive(Debug)]
pub(super) struct FilterBuilder {
    member: Ipv6Addr,
    is_ipv4: bool,
}

impl FilterBuilder {
    /// Returns the filters for IPv6 and IPv4 of the member with this address.
    pub(super) fn both(member: Ipv6Addr) -> [Self; 2] {
        [false, true].map(|is_ipv4| Self { member, is_ipv4 })
    }

    pub(super) fn is_for(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.is_ipv4
    }

    /// Returns the ID of the nftables table. Its name contains the member's address, because two
    /// clusters can share a host.
    pub(super) fn table_id(&self) -> TableId {
        let family = if self.is_ipv4 { Family::Ipv4 } else { Family::Ipv6 };
        let [a, b, c, ..] = self.member.segments();
        TableId::new(family, format!("{TABLE_PREFIX}{a:04x}{b:04x}{c:04x}"))
    }

    /// Returns a batch that adds `members` to the installed table.
    pub(super) fn add_members(&self, members: &[IpAddr]) -> Batch {
        let elements: Vec<_> = members.iter().copied().map(Element::address).collect();
        let mut batch = Batch::new();
        batch.add_elements(&self.table_id(), MEMBERS, &elements);
        batch
    }

    pub(super) fn table(
        &self,
        interface: &str,
        settings: &ProtectionSettings,
        members: &[IpAddr],
    ) -> Table {
        let own =
            if self.is_ipv4 { settings.own.map(IpAddr::V4) } else { Some(self.member.into()) };
        let chain = |name, hook, rules| Chain::filter(name, hook, NF_IP_PRI_RAW, rules);
        Table {
            id: self.table_id(),
            sets: self.sets(settings, members),
            chains: vec![
                chain("prerouting", Hook::Prerouting, self.prerouting_rules(interface, own)),
                chain("input", Hook::Input, self.input_rules(own)),
                chain("forward", Hook::Forward, self.forward_rules(interface)),
                chain("postrouting", Hook::Postrouting, self.postrouting_rules(interface)),
            ],
        }
    }

    fn sets(&self, settings: &ProtectionSettings, members: &[IpAddr]) -> Vec<Set> {
        let mut endpoints = Vec::new();
        for &(address, (protocol, port)) in &settings.ports.limited {
            if self.is_for(address) {
                let parts =
                    [Element::address(address), Element::protocol(protocol), Element::port(port)];
                endpoints.push(Element::concatenation(&parts));
            }
        }

        let members = members.iter().copied().map(Element::address).collect();
        let bridges = settings.bridges.iter().map(|name| Element::interface_name(name)).collect();
        let ports = |wanted: u8| {
            let ports =
                settings.ports.everywhere.iter().filter(|(protocol, _)| *protocol == wanted);
            ports.map(|(_, port)| Element::port(*port)).collect()
        };

        let address = if self.is_ipv4 { KeyType::Ipv4Address } else { KeyType::Ipv6Address };
        vec![
            Set::new(ENDPOINTS, &[address, KeyType::Protocol, KeyType::Port], endpoints),
            Set::new(MEMBERS, &[address], members),
            Set::new(BRIDGES, &[KeyType::InterfaceName], bridges),
            Set::new(TCP_PORTS, &[KeyType::Port], ports(TCP)),
            Set::new(UDP_PORTS, &[KeyType::Port], ports(UDP)),
        ]
    }

    /// Returns rules that drop packets from mesh addresses and packets for this machine's mesh
    /// address, unless they arrive on `interface` or loopback. The only exception is traffic from
    /// containers to published ports.
    fn prerouting_rules(&self, interface: &str, own: Option<IpAddr>) -> Vec<Rule> {
        let mut rules = vec![
            Rule::new().input_interface(interface).then(Expr::Accept),
            Rule::new().input_interface("lo").then(Expr::Accept),
        ];

        if let Some(own) = own {
            rules.push(Rule::new().address(self.source(), own).then(Expr::Drop));
        }
        rules.push(Rule::new().in_set(self.source(), MEMBERS).then(Expr::Drop));

        rules.extend(self.accept_published_ports());
        if let Some(own) = own {
            rules.push(Rule::new().address(self.destination(), own).then(Expr::Drop));
        }
        rules
    }

    fn input_rules(&self, own: Option<IpAddr>) -> Vec<Rule> {
        let Some(own) = own else { return Vec::new() };
        let to_own_address = from_container().address(self.destination(), own);
        vec![to_own_address.set_mark(PUBLISHED_MARK).then(Expr::Accept)]
    }

    /// Returns rules that forward nothing into `interface` except replies, and connections from
    /// containers to published ports.
    fn forward_rules(&self, interface: &str) -> Vec<Rule> {
        let mut rules = self.accept_published_ports();
        // A member may have connected to a port that Docker forwards to a container.
        rules.push(Rule::new().reply_direction().then(Expr::Accept));
        rules.push(Rule::new().output_interface(interface).then(Expr::Drop));
        rules
    }

    /// Returns rules that let packets for members leave only through `interface` and loopback.
    fn postrouting_rules(&self, interface: &str) -> Vec<Rule> {
        vec![
            Rule::new().output_interface(interface).then(Expr::Accept),
            Rule::new().output_interface("lo").then(Expr::Accept),
            Rule::new().in_set(self.destination(), MEMBERS).then(Expr::Drop),
        ]
    }

    fn accept_published_ports(&self) -> Vec<Rule> {
        let port = Field::Payload(Payload::DESTINATION_PORT);
        let endpoint = [Field::Payload(self.destination()), Field::Protocol, port];
        vec![
            from_container().protocol(TCP).in_set(port, TCP_PORTS).then(Expr::Accept),
            from_container().protocol(UDP).in_set(port, UDP_PORTS).then(Expr::Accept),
            from_container().concatenation_in_set(&endpoint, ENDPOINTS).then(Expr::Accept),
        ]
    }

    fn source(&self) -> Payload {
        if self.is_ipv4 { Payload::IPV4_SOURCE } else { Payload::IPV6_SOURCE }
    }

    fn destination(&self) -> Payload {
        if self.is_ipv4 { Payload::IPV4_DESTINATION } else { Payload::IPV6_DESTINATION }
    }
}

fn from_container() -> Rule {
    Rule::new().in_set(Field::InputInterfaceName, BRIDGES)
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;

    use super::*;
    use crate::tun::address_protection::PortsOpenToContainers;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn filters() -> [FilterBuilder; 2] {
        FilterBuilder::both("fc12:3456:789a::1".parse().unwrap())
    }

    #[test]
    fn firewall_table_is_named_after_its_member() {
        for filter in filters() {
            assert_eq!(filter.table_id().name, "raptor-fc123456789a");
        }
    }

    #[test]
    fn protection_tables_have_the_recorded_bytes() {
        let [ipv6, ipv4] = filters();
        let settings = ProtectionSettings {
            own: Some("198.19.0.1".parse().unwrap()),
            bridges: ["br-0123456789ab".to_owned(), "docker0".to_owned()].into(),
            ports: PortsOpenToContainers {
                everywhere: [(TCP, 80), (UDP, 53)].into(),
                limited: [(ip("198.19.0.2"), (TCP, 5432)), (ip("fc00::2"), (UDP, 514))].into(),
            },
            ..ProtectionSettings::default()
        };

        let table = ipv6.table("raptor0", &settings, &[ip("fc00::2"), ip("fc00::3")]);
        assert_snapshot!("protection_ipv6", Batch::replacing_table(&table).to_hex());

        let table = ipv4.table("raptor0", &settings, &[ip("198.19.0.2")]);
        assert_snapshot!("protection_ipv4", Batch::replacing_table(&table).to_hex());

        let table = ipv4.table("raptor0", &ProtectionSettings::default(), &[]);
        assert_snapshot!("protection_ipv4_empty", Batch::replacing_table(&table).to_hex());

        assert_snapshot!("protection_new_member", ipv6.add_members(&[ip("fc00::4")]).to_hex());
    }
}
