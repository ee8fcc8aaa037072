//! Writes nftables tables. A feature describes its [`Table`] as data, and [`Nftables`] installs it
//! atomically.
//!
//! ```ignore
//! let rule = Rule::new().protocol(TCP).destination_port(23).then(Expr::Drop);
//! let chain = Chain::filter("input", Hook::Input, NF_IP_PRI_MANGLE, vec![rule]);
//! let table = Table { id: TableId::new(Family::Inet, "example"), sets: Vec::new(), chains: vec![chain] };
//! Nftables::open()?.replace(&table)?;
//! ```

mod batch;
mod expr;
mod rule;
mod table;
pub(crate) mod uapi;

use std::io;

use netlink_packet_core::NLM_F_DUMP;

pub use self::batch::Batch;
pub use self::expr::{Expr, Field, Header, Payload};
pub use self::rule::{Rule, TCP, TCP_ACK, TCP_RST, TCP_SYN, UDP};
pub use self::table::{
    Chain, ChainType, Element, Family, Hook, KeyType, NF_IP_PRI_MANGLE, NF_IP_PRI_NAT_DST,
    NF_IP_PRI_RAW, Set, Table, TableId,
};
use crate::attributes::{Attributes, find, find_all, find_string};
use crate::socket::{Netlink, Protocol, Request, Response};

/// A rule that the kernel has reported. Its expressions are not parsed.
#[derive(Debug)]
pub struct ActiveRule {
    /// The name of the chain that contains the rule.
    pub chain: String,
}

/// A connection to the kernel's nftables.
///
/// Every method fails with `EPERM` without `CAP_NET_ADMIN`, and with another error if the kernel
/// lacks nftables.
#[derive(Debug)]
pub struct Nftables(Netlink);

impl Nftables {
    /// Opens a connection.
    ///
    /// # Errors
    ///
    /// Fails if the kernel has no netfilter.
    pub fn open() -> io::Result<Self> {
        Netlink::open_protocol(Protocol::Netfilter).map(Self)
    }

    /// Applies all changes of the batch, or none.
    ///
    /// # Errors
    ///
    /// Returns the kernel's first error, for example if it lacks the module for an expression.
    pub fn commit(&mut self, batch: Batch) -> io::Result<()> {
        self.0.exchange(&batch.into_requests()).map(drop)
    }

    /// Creates the table, or replaces it atomically.
    ///
    /// # Errors
    ///
    /// See [`Self::commit`].
    pub fn replace_table(&mut self, table: &Table) -> io::Result<()> {
        self.commit(Batch::replacing_table(table))
    }

    /// Deletes the table.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error. A missing table is not an error.
    pub fn delete_table(&mut self, table: &TableId) -> io::Result<()> {
        let mut batch = Batch::new();
        batch.delete_table(table);
        match self.commit(batch) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Returns whether the table is active and has as many rules as its definition. Other processes
    /// may flush or reload the whole ruleset at any time.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error. A missing table is not an error.
    pub fn is_table_intact(&mut self, table: &Table) -> io::Result<bool> {
        let expected: usize = table.chains.iter().map(|chain| chain.rules.len()).sum();
        Ok(self.active_rules(&table.id)?.len() == expected)
    }

    /// Returns the rules of a table, or no rules if the table is missing or dormant.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error. A missing table is not an error.
    pub fn active_rules(&mut self, table: &TableId) -> io::Result<Vec<ActiveRule>> {
        let in_table = Attributes::new().string(uapi::NFTA_RULE_TABLE, &table.name);
        let requests = [
            table_request(uapi::NFT_MSG_GETTABLE, 0, table),
            request(uapi::NFT_MSG_GETRULE, NLM_F_DUMP, table.family, &in_table),
        ];
        let responses = match self.0.exchange(&requests) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            result => result?,
        };

        let flags = attributes_of(&responses, uapi::NFT_MSG_NEWTABLE)
            .find_map(|attributes| find(attributes, uapi::NFTA_TABLE_FLAGS)?.first_chunk());
        if flags.is_none_or(|flags| u32::from_be_bytes(*flags) & uapi::NFT_TABLE_F_DORMANT != 0) {
            return Ok(Vec::new());
        }

        // Old kernels ignore the table's name in the request, and list the rules of all tables.
        let rules = attributes_of(&responses, uapi::NFT_MSG_NEWRULE)
            .filter(|rule| find_string(rule, uapi::NFTA_RULE_TABLE) == Some(&table.name))
            .filter_map(|rule| find_string(rule, uapi::NFTA_RULE_CHAIN))
            .map(|chain| ActiveRule { chain: chain.to_owned() });
        Ok(rules.collect())
    }

    /// Returns whether the table exists, even if it is empty or dormant.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error.
    pub fn table_exists(&mut self, table: &TableId) -> io::Result<bool> {
        match self.0.execute(table_request(uapi::NFT_MSG_GETTABLE, 0, table)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the generation of the ruleset, which changes whenever any process changes a table.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error.
    pub fn generation(&mut self) -> io::Result<u32> {
        let get = request(uapi::NFT_MSG_GETGEN, 0, Family::Inet, &Attributes::new());
        let responses = self.0.exchange(&[get])?;

        let id = attributes_of(&responses, uapi::NFT_MSG_NEWGEN)
            .find_map(|attributes| find(attributes, uapi::NFTA_GEN_ID)?.first_chunk());
        id.map(|id| u32::from_be_bytes(*id)).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Lists the names of all tables of a family.
    ///
    /// # Errors
    ///
    /// Returns the kernel's error.
    pub fn table_names(&mut self, family: Family) -> io::Result<Vec<String>> {
        let dump = request(uapi::NFT_MSG_GETTABLE, NLM_F_DUMP, family, &Attributes::new());
        let responses = self.0.exchange(&[dump])?;

        let tables = attributes_of(&responses, uapi::NFT_MSG_NEWTABLE);
        let names = tables.filter_map(|table| find_string(table, uapi::NFTA_TABLE_NAME));
        Ok(names.map(str::to_owned).collect())
    }

    /// Lists the elements of a set, without their timeouts.
    ///
    /// # Errors
    ///
    /// Fails with `ENOENT` if the table or the set is missing.
    pub fn list_set_elements(&mut self, table: &TableId, set: &str) -> io::Result<Vec<Element>> {
        let in_set = element_list(table, set);
        let dump = request(uapi::NFT_MSG_GETSETELEM, NLM_F_DUMP, table.family, &in_set);
        let responses = self.0.exchange(&[dump])?;

        let keys = attributes_of(&responses, uapi::NFT_MSG_NEWSETELEM)
            .filter_map(|attributes| find(attributes, uapi::NFTA_SET_ELEM_LIST_ELEMENTS))
            .flat_map(|list| find_all(list, uapi::NFTA_LIST_ELEM))
            .filter_map(|element| find(element, uapi::NFTA_SET_ELEM_KEY))
            .filter_map(|key| find(key, uapi::NFTA_DATA_VALUE));
        Ok(keys.map(|key| Element::new(key.to_vec())).collect())
    }
}

fn request(kind: u16, flags: u16, family: Family, attributes: &Attributes) -> Request {
    let header = uapi::nfgenmsg(family.number(), 0);
    Request::new(kind, flags, [&header, attributes.as_bytes()].concat())
}

fn table_request(kind: u16, flags: u16, table: &TableId) -> Request {
    let attributes = Attributes::new().string(uapi::NFTA_TABLE_NAME, &table.name);
    request(kind, flags, table.family, &attributes)
}

/// Returns the attributes that identify the set in a message about its elements.
fn element_list(table: &TableId, set: &str) -> Attributes {
    Attributes::new()
        .string(uapi::NFTA_SET_ELEM_LIST_TABLE, &table.name)
        .string(uapi::NFTA_SET_ELEM_LIST_SET, set)
}

/// Encodes a constant (`enum nft_data_attributes`).
fn data_value(value: &[u8]) -> Attributes {
    Attributes::new().bytes(uapi::NFTA_DATA_VALUE, value)
}

/// Returns the attributes of each response of this `kind`.
fn attributes_of(responses: &[Response], kind: u16) -> impl Iterator<Item = &[u8]> {
    responses
        .iter()
        .filter(move |response| response.kind == kind)
        .filter_map(|response| response.payload.get(uapi::NFGENMSG_LEN..))
}
