//! Assigns IPv4 addresses in the mesh to members (`docs/internals/mesh.md`). The assignment depends
//! only on the document, so all members agree on it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use raptor_model::sections::{CONFIG_SECTION, MEMBERS_SECTION};
use raptor_model::{FieldChange, FieldPath, Ipv4Range, MemberRecord, NodeId};
use serde_json::json;

use crate::document::Document;

/// The assignment of the mesh's IPv4 addresses to members, with the changes that repair conflicts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ipv4Assignments {
    /// The range from which members get their addresses.
    pub range: Ipv4Range,
    /// The address of each member that has a valid address.
    pub members: BTreeMap<NodeId, Ipv4Addr>,
    /// Every address that was ever assigned, with the earliest-admitted member that has or had it.
    pub owners: BTreeMap<Ipv4Addr, NodeId>,
    /// The document changes that assign an address to each member without a valid one, while free
    /// addresses last.
    pub corrections: Vec<FieldChange>,
    /// The members that get no address, because the range is exhausted.
    pub left_out: Vec<NodeId>,
}

impl Document {
    /// Returns the configured range of the mesh's IPv4 addresses, or the default if the setting is
    /// missing or invalid.
    pub fn ipv4_range(&self) -> Ipv4Range {
        let setting =
            self.get(&FieldPath::root().join(CONFIG_SECTION).join("mesh").join("ipv4_range"));
        setting.and_then(|text| text.as_str()?.parse().ok()).unwrap_or_default()
    }
}

impl Ipv4Assignments {
    /// Computes the assignment from the members' records. `admissions` must include the evicted
    /// members, whose addresses are never reused.
    pub fn new(range: Ipv4Range, admissions: &BTreeMap<NodeId, MemberRecord>) -> Self {
        let mut by_age: Vec<_> = admissions.iter().collect();
        by_age.sort_by_key(|(node, record)| (record.added_at, **node));

        let mut all = Self { range, ..Self::default() };
        for (node, record) in &by_age {
            for address in record.ipv4.iter().chain(&record.former_ipv4) {
                all.owners.entry(*address).or_insert(**node);
            }
        }

        let mut with_corrections = all.clone();
        for (node, record) in by_age.into_iter().filter(|(_, record)| !record.evicted) {
            let is_valid = |address: &Ipv4Addr| {
                range.contains(*address) && all.owners.get(address) == Some(node)
            };
            if let Some(address) = record.ipv4.filter(is_valid) {
                all.members.insert(*node, address);
                continue;
            }

            let mut address = record.former_ipv4.iter().copied().find(is_valid);
            // Once one search has found no free address, further searches would fail too.
            if address.is_none() && all.left_out.is_empty() {
                address = with_corrections.free_address(*node);
            }
            let Some(address) = address else {
                all.left_out.push(*node);
                continue;
            };

            with_corrections.owners.insert(address, *node);
            let mut former = record.former_ipv4.clone();
            former.extend(record.ipv4);
            former.remove(&address);
            let path = FieldPath::root().join(MEMBERS_SECTION).join(node.to_string());
            let set = |key: &str, value| FieldChange::Set { path: path.join(key), value };
            all.corrections.push(set("ipv4", json!(address)));
            if record.ipv4.is_some() {
                all.corrections.push(set("former_ipv4", json!(former)));
            }
        }
        all
    }

    /// Returns an address for `node` that no member has ever had, or `None` if the range is
    /// exhausted.
    ///
    /// The search starts at a position that is derived from the member's key, so that concurrent
    /// admissions rarely choose the same address.
    pub fn free_address(&self, node: NodeId) -> Option<Ipv4Addr> {
        let [.., a, b, c, d] = node.address().octets();
        let mut hosts = self.range.hosts(u32::from_be_bytes([a, b, c, d]));
        hosts.find(|address| !self.owners.contains_key(address))
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::Timestamp;
    use raptor_model::identity::testing::key;
    use serde_json::Value;

    use super::*;

    /// Completes `records` as member records that were admitted in this order. Returns the members'
    /// ids and their records.
    fn admitted(records: Vec<Value>) -> (Vec<NodeId>, BTreeMap<NodeId, MemberRecord>) {
        let mut nodes = Vec::new();
        let mut members = BTreeMap::new();
        for (number, mut record) in (0u8..).zip(records) {
            record["name"] = json!("m");
            record["added_at"] = json!(Timestamp::from_millis(number.into()));
            let node = key(number.into()).node_id();
            nodes.push(node);
            members.insert(node, serde_json::from_value(record).unwrap());
        }
        (nodes, members)
    }

    /// Applies the corrections to `records`, and asserts that no further corrections are needed.
    fn settle(range: &str, records: &mut BTreeMap<NodeId, MemberRecord>) -> Ipv4Assignments {
        let range = range.parse().unwrap();
        for change in Ipv4Assignments::new(range, records).corrections {
            let FieldChange::Set { path, value } = change else { unreachable!() };
            let record = records.get_mut(&path.keys()[1].parse::<NodeId>().unwrap()).unwrap();
            let mut changed = json!(record);
            changed[&path.keys()[2]] = value;
            *record = serde_json::from_value(changed).unwrap();
        }
        let settled = Ipv4Assignments::new(range, records);
        assert!(settled.corrections.is_empty());
        settled
    }

    #[test]
    fn older_admission_keeps_an_ipv4_address_that_was_given_twice() {
        let (nodes, mut records) = admitted(vec![json!({"ipv4": "10.9.0.1"}); 2]);
        let before = Ipv4Assignments::new("10.9.0.0/30".parse().unwrap(), &records);
        assert_eq!(before.members, [(nodes[0], [10, 9, 0, 1].into())].into());
        let after = settle("10.9.0.0/30", &mut records).members;
        assert_eq!([after[&nodes[0]], after[&nodes[1]]].map(|address| address.octets()[3]), [1, 2]);
    }

    #[test]
    fn ipv4_address_of_an_evicted_member_is_not_reused_when_the_range_is_used_up() {
        let evicted = json!({"ipv4": "10.9.0.1", "evicted": true});
        let (nodes, mut records) = admitted(vec![evicted, json!({}), json!({})]);
        let full = settle("10.9.0.0/30", &mut records);
        assert_eq!(full.members, [(nodes[1], [10, 9, 0, 2].into())].into());
        assert_eq!((full.free_address(nodes[2]), &full.left_out[..]), (None, &nodes[2..]));
        let wider = settle("10.9.0.0/24", &mut records);
        assert_eq!((wider.members.len(), wider.members[&nodes[1]]), (2, full.members[&nodes[1]]));
    }

    #[test]
    fn another_ipv4_range_renumbers_members_and_keeps_their_old_addresses_for_them() {
        let (_, mut records) = admitted(vec![json!({}); 6]);
        let first = settle("10.9.0.0/29", &mut records);
        let second = settle("10.8.0.0/24", &mut records);
        assert!(second.members.values().all(|address| second.range.contains(*address)));
        assert_eq!((second.members.len(), second.owners.len()), (6, 12));
        assert_eq!(settle("10.9.0.0/29", &mut records).members, first.members);
    }
}
