//! The nftables table that blocks banned addresses.
//!
//! It drops only the first packet of TCP connections and UDP flows, so that open connections and
//! replies to this machine pass. The kernel removes each address when its ban expires.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use raptor_model::Timestamp;
use raptor_netlink::nftables::{
    Batch, Chain, Element, Expr, Family, Hook, KeyType, NF_IP_PRI_MANGLE, Nftables, Payload, Rule,
    Set, TCP, TCP_ACK, TCP_SYN, Table, TableId, UDP,
};

/// The shortest timeout with which an address is added to an nftables set. The kernel rounds a
/// timeout down to its clock ticks, and treats 0 as no timeout.
const TIMEOUT_MIN: Duration = Duration::from_millis(20);

/// The maximum number of addresses in one batch, which must fit into the socket's buffer.
const ADDRESSES_PER_BATCH: usize = 1_000;

/// The number of rules in a complete table: one for TCP and one for UDP, for each address set.
const RULE_COUNT: usize = 2 * SETS.len();

/// The set of banned addresses of one IP version.
struct AddressSet {
    name: &'static str,
    family: Family,
    key: KeyType,
    source_address: Payload,
}

const SETS: [AddressSet; 2] = [
    AddressSet {
        name: "ipv4",
        family: Family::Ipv4,
        key: KeyType::Ipv4Address,
        source_address: Payload::IPV4_SOURCE,
    },
    AddressSet {
        name: "ipv6",
        family: Family::Ipv6,
        key: KeyType::Ipv6Address,
        source_address: Payload::IPV6_SOURCE,
    },
];

/// When the ban of each address expires.
type Expiries = BTreeMap<IpAddr, Timestamp>;

/// This member's nftables table of banned addresses.
#[derive(Debug)]
pub(crate) struct BanFilter {
    table_id: TableId,
    /// The bans that were last sent to the kernel. `None` if the kernel's state is unknown.
    installed: Option<Expiries>,
}

impl BanFilter {
    /// Returns the filter of the member with the address `own`, without installing anything. Each
    /// member has its own table, because two clusters can share a machine.
    pub(crate) fn new(own: Ipv6Addr) -> Self {
        let [a, b, c, ..] = own.segments();
        let name = format!("raptor-bans-{a:04x}{b:04x}{c:04x}");
        Self { table_id: TableId::new(Family::Inet, name), installed: None }
    }

    /// Returns whether all rules are in the kernel. Fails if this process may not use nftables.
    pub(crate) fn is_installed(&self) -> io::Result<bool> {
        Ok(Nftables::open()?.active_rules(&self.table_id)?.len() == RULE_COUNT)
    }

    /// Blocks exactly the `wanted` addresses until their bans expire, except on the UDP port
    /// `mesh_port`. Sends only the differences to the kernel, unless another process has changed
    /// the rules.
    pub(crate) fn set_blocked_addresses(
        &mut self,
        wanted: Expiries,
        mesh_port: u16,
        now: Timestamp,
    ) -> io::Result<()> {
        let last_sent = self.installed.take();
        if wanted.is_empty() {
            return self.remove();
        }

        let mut current = None;
        if self.is_installed()?
            && let Some(last_sent) = last_sent
        {
            current = self.read_back(&last_sent).ok();
        }

        let mut nftables = Nftables::open()?;
        for batch in self.batches(current, &wanted, mesh_port, now) {
            nftables.commit(batch)?;
        }
        self.installed = Some(wanted);
        Ok(())
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        Nftables::open()?.delete_table(&self.table_id)
    }

    /// Reads the blocked addresses from the kernel, because other processes may delete addresses or
    /// restore a saved table. Each address gets its expiry from `last_sent`. An address that is not
    /// in `last_sent` gets the earliest possible time.
    fn read_back(&self, last_sent: &Expiries) -> io::Result<Expiries> {
        let mut nftables = Nftables::open()?;
        let mut current = Expiries::new();
        for set in SETS {
            let elements = nftables.list_set_elements(&self.table_id, set.name)?;
            for address in elements.iter().filter_map(Element::to_address) {
                current.insert(address, last_sent.get(&address).copied().unwrap_or_default());
            }
        }
        Ok(current)
    }

    /// Returns the changes from `current` to `wanted`. If `current` is unknown, the first batch
    /// replaces the table.
    fn batches(
        &self,
        current: Option<Expiries>,
        wanted: &Expiries,
        mesh_port: u16,
        now: Timestamp,
    ) -> Vec<Batch> {
        let mut batch = match current {
            Some(_) => Batch::new(),
            None => Batch::replacing_table(&self.empty_table(mesh_port)),
        };
        let current = current.unwrap_or_default();

        let addresses: BTreeSet<IpAddr> = current.keys().chain(wanted.keys()).copied().collect();
        let changed: Vec<IpAddr> = addresses
            .into_iter()
            .filter(|address| current.get(address) != wanted.get(address))
            .collect();

        let mut batches = Vec::new();
        for chunk in changed.chunks(ADDRESSES_PER_BATCH) {
            for set in SETS {
                let mut outdated = Vec::new();
                let mut new = Vec::new();
                for &address in chunk.iter().filter(|address| Family::of(**address) == set.family) {
                    if current.contains_key(&address) {
                        outdated.push(Element::address(address));
                    }
                    if let Some(&expiry) = wanted.get(&address) {
                        new.push(Element::address(address).expiring_after(timeout(expiry, now)));
                    }
                }

                // Add the outdated elements first, because deleting an expired element would fail
                // the batch.
                batch.add_elements(&self.table_id, set.name, &outdated);
                batch.delete_elements(&self.table_id, set.name, &outdated);
                batch.add_elements(&self.table_id, set.name, &new);
            }
            batches.push(std::mem::take(&mut batch));
        }
        batches
    }

    fn empty_table(&self, mesh_port: u16) -> Table {
        // TCP is judged by its flags, because connection tracking also reports a connection as new
        // if it was opened before tracking began.
        let opens_tcp = Rule::new().protocol(TCP).masked_equals(
            Payload::TCP_FLAGS,
            &[TCP_SYN | TCP_ACK],
            &[TCP_SYN],
        );
        let opens_udp = Rule::new()
            .protocol(UDP)
            .differs(Payload::DESTINATION_PORT, &mesh_port.to_be_bytes())
            .new_connection();

        let mut sets = Vec::new();
        let mut rules = Vec::new();
        for set in SETS {
            sets.push(Set { has_timeouts: true, ..Set::new(set.name, &[set.key], Vec::new()) });
            for opens in [opens_tcp.clone(), opens_udp.clone()] {
                let is_banned = opens.family(set.family).in_set(set.source_address, set.name);
                rules.push(is_banned.then(Expr::Drop));
            }
        }

        // The chain runs after connection tracking, and before a container engine forwards its
        // ports.
        let chain = Chain::filter("prerouting", Hook::Prerouting, NF_IP_PRI_MANGLE, rules);
        Table { id: self.table_id.clone(), sets, chains: vec![chain] }
    }
}

fn timeout(expiry: Timestamp, now: Timestamp) -> Duration {
    Duration::from_millis(expiry.as_millis().saturating_sub(now.as_millis())).max(TIMEOUT_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ban(address: &str, expiry_ms: u64) -> (IpAddr, Timestamp) {
        (address.parse().unwrap(), Timestamp::from_millis(expiry_ms))
    }

    #[test]
    fn ban_table_and_its_updates_have_the_recorded_bytes() {
        let filter = BanFilter::new("fc12:3456:789a::1".parse().unwrap());
        let encode = |current, wanted: &Expiries| {
            let batches = filter.batches(current, wanted, 4863, Timestamp::from_millis(1_000));
            let [batch] = &batches[..] else { panic!("{batches:?}") };
            batch.to_hex()
        };

        let first = Expiries::from([
            ban("192.0.2.1", 61_000),
            ban("192.0.2.2", 61_000),
            ban("2001:db8::1", 1_000),
        ]);
        insta::assert_snapshot!("bans_first", encode(None, &first));

        let changed = Expiries::from([
            ban("192.0.2.1", 61_000),
            ban("192.0.2.2", 91_000),
            ban("192.0.2.3", 61_000),
        ]);
        insta::assert_snapshot!("bans_changed", encode(Some(first), &changed));
    }
}
