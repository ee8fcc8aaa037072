//! Redirects DNS queries for one loopback address to the agent's port, with the kernel's address
//! translation. The agent therefore does not need port 53, and the machine's own name server can
//! use it on every address.

use std::io;
use std::net::Ipv4Addr;

use raptor_netlink::nftables::{
    Chain, ChainType, Expr, Family, Hook, NF_IP_PRI_NAT_DST, Nftables, Payload, Rule, TCP, Table,
    TableId, UDP,
};

/// The prefix of the nftables chain's name. The port follows it, so that the port can be read back
/// without parsing the rules.
const CHAIN_PREFIX: &str = "to_";

/// The protocols whose DNS queries are redirected. The table has one rule for each protocol.
const PROTOCOLS: [u8; 2] = [UDP, TCP];

const DNS_PORT: u16 = 53;

/// Redirects this machine's queries from port 53 of `address` to `port` of 127.0.0.1.
pub(crate) fn install(address: Ipv4Addr, port: u16) -> io::Result<()> {
    Nftables::open()?.replace_table(&table(address, port))
}

/// Returns the port that queries are redirected to now, if all rules are in place.
pub(crate) fn current_port() -> Option<u16> {
    let rules = Nftables::open().ok()?.active_rules(&table_id()).ok()?;
    if rules.len() != PROTOCOLS.len() {
        return None;
    }
    rules.first()?.chain.strip_prefix(CHAIN_PREFIX)?.parse().ok()
}

/// Removes the redirection, if there is any.
pub(crate) fn remove() -> io::Result<()> {
    Nftables::open()?.delete_table(&table_id())
}

fn table_id() -> TableId {
    TableId::new(Family::Ipv4, "raptor_names")
}

fn table(address: Ipv4Addr, port: u16) -> Table {
    let redirect = |protocol| {
        Rule::new()
            .address(Payload::IPV4_DESTINATION, address.into())
            .protocol(protocol)
            .destination_port(DNS_PORT)
            .then(Expr::Immediate(port.to_be_bytes().to_vec()))
            .then(Expr::Redirect)
    };
    let chain = Chain {
        name: format!("{CHAIN_PREFIX}{port}"),
        kind: ChainType::Nat,
        hook: Hook::Output,
        priority: NF_IP_PRI_NAT_DST,
        rules: PROTOCOLS.map(redirect).to_vec(),
    };
    Table { id: table_id(), sets: Vec::new(), chains: vec![chain] }
}

#[cfg(test)]
mod tests {
    use raptor_netlink::nftables::Batch;

    use super::*;

    #[test]
    fn dns_redirect_table_has_the_recorded_bytes() {
        let table = table(Ipv4Addr::new(127, 0, 0, 77), 1023);
        insta::assert_snapshot!("dns_redirect", Batch::replacing_table(&table).to_hex());
    }
}
