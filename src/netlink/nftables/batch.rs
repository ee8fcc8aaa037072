//! Encodes changes of tables as a transaction.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};

use crate::attributes::Attributes;
use crate::nftables::{
    Chain, Element, KeyType, Set, Table, TableId, data_value, element_list, request, table_request,
    uapi,
};
use crate::socket::Request;

/// The maximum number of set elements in one message, because an attribute holds at most 64 KiB.
const ELEMENTS_PER_MESSAGE: usize = 1_000;

/// Changes that the kernel applies together or not at all. The whole batch must fit into the
/// socket's send buffer, which usually has about 200 KiB.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    requests: Vec<Request>,
}

impl Batch {
    /// Returns a batch without any changes.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a batch that creates the table, or replaces all of its content.
    pub fn replacing_table(table: &Table) -> Self {
        let mut batch = Self::new();

        // Create the table first, because deleting a missing table would fail the batch.
        batch.create_table(&table.id);
        batch.delete_table(&table.id);
        batch.create_table(&table.id);

        for (set_id, set) in (1..).zip(&table.sets) {
            batch.create_set(&table.id, set, set_id);
        }
        for chain in &table.chains {
            batch.create_chain(&table.id, chain);
        }
        batch
    }

    /// Adds elements to a set, which may already contain them.
    pub fn add_elements(&mut self, table: &TableId, set: &str, elements: &[Element]) {
        self.change_elements(uapi::NFT_MSG_NEWSETELEM, NLM_F_CREATE, table, set, elements);
    }

    /// Deletes elements from a set. The batch fails if an element is missing.
    pub fn delete_elements(&mut self, table: &TableId, set: &str, elements: &[Element]) {
        self.change_elements(uapi::NFT_MSG_DELSETELEM, 0, table, set, elements);
    }

    /// Returns the messages in hexadecimal, one on each line. Tests compare them with snapshots.
    pub fn to_hex(&self) -> String {
        let lines: Vec<_> = self.clone().into_requests().iter().map(Request::to_hex).collect();
        lines.join("\n")
    }

    pub(super) fn into_requests(self) -> Vec<Request> {
        let header = uapi::nfgenmsg(uapi::NFPROTO_UNSPEC, uapi::NFNL_SUBSYS_NFTABLES);
        let delimiter = |kind| Request::new(kind, 0, header.to_vec()).without_acknowledgement();

        let mut requests = vec![delimiter(uapi::NFNL_MSG_BATCH_BEGIN)];
        requests.extend(self.requests);
        requests.push(delimiter(uapi::NFNL_MSG_BATCH_END));
        requests
    }

    pub(super) fn delete_table(&mut self, table: &TableId) {
        self.requests.push(table_request(uapi::NFT_MSG_DELTABLE, 0, table));
    }

    fn create_table(&mut self, table: &TableId) {
        self.requests.push(table_request(uapi::NFT_MSG_NEWTABLE, NLM_F_CREATE, table));
    }

    /// Creates a set with its elements. The kernel requires a `set_id` that is unique within the
    /// batch.
    fn create_set(&mut self, table: &TableId, set: &Set, set_id: u32) {
        let mut attributes = Attributes::new()
            .string(uapi::NFTA_SET_TABLE, &table.name)
            .string(uapi::NFTA_SET_NAME, set.name);
        if set.has_timeouts {
            attributes = attributes.be32(uapi::NFTA_SET_FLAGS, uapi::NFT_SET_TIMEOUT);
        }
        attributes = attributes
            .be32(uapi::NFTA_SET_KEY_TYPE, set.key_type())
            .be32(uapi::NFTA_SET_KEY_LEN, set.key_length())
            .be32(uapi::NFTA_SET_ID, set_id);
        if set.key == [KeyType::InterfaceName] {
            attributes = attributes.bytes(uapi::NFTA_SET_USERDATA, &host_byte_order_note());
        }

        self.push(uapi::NFT_MSG_NEWSET, NLM_F_CREATE, table, &attributes);
        self.add_elements(table, set.name, &set.elements);
    }

    fn create_chain(&mut self, table: &TableId, chain: &Chain) {
        let hook = Attributes::new()
            .be32(uapi::NFTA_HOOK_HOOKNUM, chain.hook.number())
            .bytes(uapi::NFTA_HOOK_PRIORITY, &chain.priority.to_be_bytes());
        let attributes = Attributes::new()
            .string(uapi::NFTA_CHAIN_TABLE, &table.name)
            .string(uapi::NFTA_CHAIN_NAME, &chain.name)
            .nested(uapi::NFTA_CHAIN_HOOK, &hook)
            .string(uapi::NFTA_CHAIN_TYPE, chain.kind.name());
        self.push(uapi::NFT_MSG_NEWCHAIN, NLM_F_CREATE, table, &attributes);

        for rule in &chain.rules {
            let attributes = Attributes::new()
                .string(uapi::NFTA_RULE_TABLE, &table.name)
                .string(uapi::NFTA_RULE_CHAIN, &chain.name)
                .nested(uapi::NFTA_RULE_EXPRESSIONS, &rule.encode());
            self.push(uapi::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, table, &attributes);
        }
    }

    fn change_elements(
        &mut self,
        kind: u16,
        flags: u16,
        table: &TableId,
        set: &str,
        elements: &[Element],
    ) {
        for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let mut list = Attributes::new();
            for element in chunk {
                list = list.nested(uapi::NFTA_LIST_ELEM, &encode_element(element));
            }

            let attributes =
                element_list(table, set).nested(uapi::NFTA_SET_ELEM_LIST_ELEMENTS, &list);
            self.push(kind, flags, table, &attributes);
        }
    }

    fn push(&mut self, kind: u16, flags: u16, table: &TableId, attributes: &Attributes) {
        self.requests.push(request(kind, flags, table.family, attributes));
    }
}

fn encode_element(element: &Element) -> Attributes {
    let attributes = Attributes::new().nested(uapi::NFTA_SET_ELEM_KEY, &data_value(&element.key));
    let Some(timeout) = element.timeout else { return attributes };

    let milliseconds = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    attributes.bytes(uapi::NFTA_SET_ELEM_TIMEOUT, &milliseconds.to_be_bytes())
}

/// Returns the user data that marks a set's keys as being in host byte order, in libnftnl's
/// type-length-value format. Without it, `nft` prints interface names backwards.
fn host_byte_order_note() -> Vec<u8> {
    const NFTNL_UDATA_SET_KEYBYTEORDER: u8 = 0;
    const VALUE_LENGTH: u8 = 4;
    const BYTEORDER_HOST_ENDIAN: u32 = 1;

    let mut note = vec![NFTNL_UDATA_SET_KEYBYTEORDER, VALUE_LENGTH];
    note.extend(BYTEORDER_HOST_ENDIAN.to_ne_bytes());
    note
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;
    use crate::nftables::Family;

    #[test]
    fn large_set_is_split_into_messages_that_fit_an_attribute() {
        let addresses = (0..2_500).map(|number| Ipv6Addr::from_bits(number).into());
        let elements: Vec<_> = addresses.map(Element::address).collect();

        let mut batch = Batch::new();
        batch.add_elements(&TableId::new(Family::Ipv6, "table"), "set", &elements);

        assert_eq!(batch.requests.len(), 3);
        assert!(batch.requests.iter().all(|request| request.encode(0).len() < 64 * 1_024));
    }
}
