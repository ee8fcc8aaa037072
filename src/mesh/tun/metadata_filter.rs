//! Keeps containers from the cloud's metadata service, which hands out the machine's credentials and user
//! data. The rules are in a separate nftables table (`nf_tables.h`).

use std::collections::BTreeSet;
use std::io;

use crate::tun::netfilter::{
    DELETE_TABLE, IN_INTERFACE, NETWORK, PROTOCOL, TRANSPORT, Verdict, batch, decide, differs,
    equals, expression, load, meta, numbers, padded, replace_filter, rules_in_force,
};
use crate::tun::netlink::{INET, Netlink, NetlinkRequest};
use crate::tun::packet::TCP;

/// Of most clouds; of Scaleway, Alibaba and Azure. The networks of apps have no IPv6.
const ADDRESSES: [[u8; 4]; 4] =
    [[169, 254, 169, 254], [169, 254, 42, 42], [100, 100, 100, 200], [168, 63, 129, 16]];

/// `struct nfgenmsg`, version 0.
const IPV4: [u8; 4] = [INET, 0, 0, 0];
const TABLE: &[u8] = b"raptor_metadata\0";

/// `NF_INET_FORWARD`, `NF_IP_PRI_MANGLE`.
const FORWARD: (u32, i32) = (2, -150);

/// Refuses what comes from these bridges, and from no others.
pub fn close(bridges: &BTreeSet<String>) -> io::Result<()> {
    if bridges.is_empty() {
        release();
        return Ok(());
    }
    let replace =
        |verdict: &[u8]| replace_filter((TABLE, b"forward\0"), FORWARD, &rules(bridges, verdict));
    // With `NFT_REJECT_TCP_RST`, libraries that look for a cloud give up at once. It needs a kernel module.
    replace(&expression(b"reject\0", &numbers(&[(1, 1)])))
        .or_else(|_| replace(&decide(Verdict::Drop)))
}

/// Whether the rules that [`close`] has made for these bridges are still there.
pub fn is_intact(bridges: &BTreeSet<String>) -> bool {
    bridges.is_empty()
        || rules_in_force(IPV4, TABLE).is_ok_and(|found| found.len() == rules(bridges, &[]).len())
}

/// Usually there is nothing to remove.
pub fn release() {
    let delete = NetlinkRequest::new(DELETE_TABLE, 0, &IPV4).with(1, TABLE);
    let _ = Netlink::open_filter().and_then(|mut filter| filter.exchange(&batch(vec![delete])));
}

fn rules(bridges: &BTreeSet<String>, verdict: &[u8]) -> Vec<Vec<Vec<u8>>> {
    const DNS: u16 = 53;
    let accept = || decide(Verdict::Accept);
    let is_other = ADDRESSES.map(|address| differs(&address));
    let mut rules = vec![
        [&[load(NETWORK, 16, 4)][..], &is_other, &[accept()]].concat(),
        // Some clouds have their servers for names and time at the same address.
        vec![meta(PROTOCOL), differs(&[TCP]), accept()],
        vec![load(TRANSPORT, 2, 2), equals(&DNS.to_be_bytes()), accept()],
    ];
    for bridge in bridges {
        rules.push(vec![meta(IN_INTERFACE), equals(&padded(bridge)), verdict.to_vec()]);
    }
    rules
}
