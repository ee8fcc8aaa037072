//! Which member has which IPv4 address, and which one the next gets (decision 28). It follows from the
//! document alone, so all members agree. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use raptor_model::{FieldChange, FieldPath, Ipv4Range, NodeId};
use serde_json::json;

use crate::document::{CONFIG, Document, MEMBERS, MemberRecord};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ipv4Addresses {
    pub range: Ipv4Range,
    /// The members that have a valid address.
    pub members: BTreeMap<NodeId, Ipv4Addr>,
    /// Every address that was ever given out, with the oldest admission that has or had it.
    pub owners: BTreeMap<Ipv4Addr, NodeId>,
    /// Gives an address to the members without a valid one, as far as the range lasts.
    pub corrections: Vec<FieldChange>,
    /// The members for which it does not.
    pub left_out: Vec<NodeId>,
}

impl Document {
    /// An invalid setting is ignored, as everywhere in the configuration.
    pub fn ipv4_range(&self) -> Ipv4Range {
        let setting = self.get(&FieldPath::root().join(CONFIG).join("mesh").join("ipv4_range"));
        setting.and_then(|text| text.as_str()?.parse().ok()).unwrap_or_default()
    }
}

impl Ipv4Addresses {
    /// `admissions` must include the evicted members.
    pub fn new(range: Ipv4Range, admissions: &BTreeMap<NodeId, MemberRecord>) -> Self {
        let mut by_age: Vec<_> = admissions.iter().collect();
        by_age.sort_by_key(|(node, record)| (record.added_at, **node));
        let mut all = Self { range, ..Self::default() };
        for (node, record) in &by_age {
            for address in record.ipv4.iter().chain(&record.former_ipv4) {
                all.owners.entry(*address).or_insert(**node);
            }
        }
        let mut next = all.clone();
        for (node, record) in by_age.into_iter().filter(|(_, record)| !record.evicted) {
            let is_valid = |address: &Ipv4Addr| {
                range.contains(*address) && all.owners.get(address) == Some(node)
            };
            if let Some(address) = record.ipv4.filter(is_valid) {
                all.members.insert(*node, address);
                continue;
            }
            // After one search in vain the others would be, too.
            let free = || all.left_out.is_empty().then(|| next.free_address(*node)).flatten();
            let Some(address) = record.former_ipv4.iter().copied().find(is_valid).or_else(free)
            else {
                all.left_out.push(*node);
                continue;
            };
            next.owners.insert(address, *node);
            let mut former = record.former_ipv4.clone();
            former.extend(record.ipv4);
            former.remove(&address);
            let path = FieldPath::root().join(MEMBERS).join(node.to_string());
            let set = |key: &str, value| FieldChange::Set { path: path.join(key), value };
            all.corrections.push(set("ipv4", json!(address)));
            all.corrections.extend(record.ipv4.map(|_| set("former_ipv4", json!(former))));
        }
        all
    }

    /// An address that nobody has had. The search begins at a place that follows from the key, so that
    /// members who admit at the same time rarely choose the same one.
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

    /// Records in the order of their admission.
    fn admitted(records: Vec<Value>) -> (Vec<NodeId>, BTreeMap<NodeId, MemberRecord>) {
        let mut all = (Vec::new(), BTreeMap::new());
        for (number, mut record) in (0u8..).zip(records) {
            record["name"] = json!("m");
            record["added_at"] = json!(Timestamp::from_millis(number.into()));
            let node = key(number.into()).node_id();
            all.0.push(node);
            all.1.insert(node, serde_json::from_value(record).unwrap());
        }
        all
    }

    /// Applies the corrections, after which there must be no more.
    fn settle(range: &str, records: &mut BTreeMap<NodeId, MemberRecord>) -> Ipv4Addresses {
        let range = range.parse().unwrap();
        for change in Ipv4Addresses::new(range, records).corrections {
            let FieldChange::Set { path, value } = change else { unreachable!() };
            let record = records.get_mut(&path.keys()[1].parse::<NodeId>().unwrap()).unwrap();
            let mut changed = json!(record);
            changed[&path.keys()[2]] = value;
            *record = serde_json::from_value(changed).unwrap();
        }
        let settled = Ipv4Addresses::new(range, records);
        assert!(settled.corrections.is_empty());
        settled
    }

    #[test]
    fn older_admission_keeps_an_ipv4_address_that_was_given_twice() {
        let (nodes, mut records) = admitted(vec![json!({"ipv4": "10.9.0.1"}); 2]);
        let before = Ipv4Addresses::new("10.9.0.0/30".parse().unwrap(), &records);
        assert_eq!(before.members, [(nodes[0], [10, 9, 0, 1].into())].into());
        let after = settle("10.9.0.0/30", &mut records).members;
        assert_eq!([after[&nodes[0]], after[&nodes[1]]].map(|it| it.octets()[3]), [1, 2]);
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
