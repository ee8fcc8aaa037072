//! The nftables rules that keep containers from the cloud's metadata service, which hands out the
//! machine's credentials and user data.

use std::collections::BTreeSet;
use std::io;

use raptor_netlink::nftables::{
    Chain, Expr, Family, Field, Hook, NF_IP_PRI_MANGLE, Nftables, Payload, Rule, TCP, Table,
    TableId,
};
use raptor_runtime::process::metadata::{DNS_PORT, IPV4_ADDRESSES};

/// Blocks connections to the metadata service from exactly these bridges.
pub(crate) fn block(bridges: &BTreeSet<String>) -> io::Result<()> {
    if bridges.is_empty() {
        remove();
        return Ok(());
    }

    // After a reset, libraries that look for a cloud give up at once. But `reject` needs a kernel
    // module.
    let install = |verdict| Nftables::open()?.replace_table(&table(bridges, verdict));
    install(&Expr::RejectWithTcpReset).or_else(|_| install(&Expr::Drop))
}

/// Returns whether the rules that [`block`] has installed for these bridges are still in place.
pub(crate) fn is_intact(bridges: &BTreeSet<String>) -> bool {
    if bridges.is_empty() {
        return true;
    }
    let Ok(mut nftables) = Nftables::open() else { return false };
    nftables.is_table_intact(&table(bridges, &Expr::Drop)).unwrap_or(false)
}

/// Removes the rules. A process that may not use nftables has not installed any, so errors are
/// ignored.
pub(crate) fn remove() {
    if let Ok(mut nftables) = Nftables::open() {
        let _ = nftables.delete_table(&table_id());
    }
}

fn table_id() -> TableId {
    TableId::new(Family::Ipv4, "raptor_metadata")
}

fn table(bridges: &BTreeSet<String>, verdict: &Expr) -> Table {
    let mut to_other_address = Rule::new().then(Expr::Load(Payload::IPV4_DESTINATION.into()));
    // The networks of apps have no IPv6.
    for address in IPV4_ADDRESSES {
        to_other_address = to_other_address.then(Expr::NotEqual(address.octets().to_vec()));
    }

    let mut rules = vec![
        to_other_address.then(Expr::Accept),
        // Some clouds have their DNS and NTP servers at the same address.
        Rule::new().differs(Field::Protocol, &[TCP]).then(Expr::Accept),
        Rule::new().destination_port(DNS_PORT).then(Expr::Accept),
    ];
    for bridge in bridges {
        rules.push(Rule::new().input_interface(bridge).then(verdict.clone()));
    }

    let chain = Chain::filter("forward", Hook::Forward, NF_IP_PRI_MANGLE, rules);
    Table { id: table_id(), sets: Vec::new(), chains: vec![chain] }
}

#[cfg(test)]
mod tests {
    use raptor_netlink::nftables::Batch;

    use super::*;

    #[test]
    fn metadata_table_has_the_recorded_bytes() {
        let bridges = ["br-0123456789ab".to_owned(), "docker0".to_owned()].into();
        let encode = |verdict| Batch::replacing_table(&table(&bridges, verdict)).to_hex();

        insta::assert_snapshot!("metadata_reject", encode(&Expr::RejectWithTcpReset));
        insta::assert_snapshot!("metadata_drop", encode(&Expr::Drop));
    }
}
