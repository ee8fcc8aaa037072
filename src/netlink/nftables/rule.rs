//! Builds a rule from conditions and actions.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::attributes::Attributes;
use crate::nftables::table::{octets, padded_name};
use crate::nftables::{Expr, Family, Field, Payload, uapi};

/// The protocol number of TCP.
pub const TCP: u8 = 6;
/// The protocol number of UDP.
pub const UDP: u8 = 17;

/// The bit of [`Payload::TCP_FLAGS`] that opens a connection (RFC 9293).
pub const TCP_SYN: u8 = 0x02;
/// The bit of [`Payload::TCP_FLAGS`] that resets a connection (RFC 9293).
pub const TCP_RST: u8 = 0x04;
/// The bit of [`Payload::TCP_FLAGS`] that acknowledges received data (RFC 9293).
pub const TCP_ACK: u8 = 0x10;

/// A list of expressions. The kernel evaluates them in order, and stops at the first condition that
/// is false.
#[derive(Debug, Clone, Default)]
pub struct Rule {
    expressions: Vec<Expr>,
}

impl Rule {
    /// Returns a rule that matches every packet and does nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an expression, such as the verdict. The other methods append common sequences of
    /// expressions.
    pub fn then(mut self, expression: Expr) -> Self {
        self.expressions.push(expression);
        self
    }

    /// Matches if the field has this value.
    pub fn equals(self, field: impl Into<Field>, value: &[u8]) -> Self {
        self.then(Expr::Load(field.into())).then(Expr::Equal(value.to_vec()))
    }

    /// Matches unless the field has this value.
    pub fn differs(self, field: impl Into<Field>, value: &[u8]) -> Self {
        self.then(Expr::Load(field.into())).then(Expr::NotEqual(value.to_vec()))
    }

    /// Matches if `field & mask == value`.
    pub fn masked_equals(self, field: impl Into<Field>, mask: &[u8], value: &[u8]) -> Self {
        self.then(Expr::Load(field.into()))
            .then(Expr::Mask(mask.to_vec()))
            .then(Expr::Equal(value.to_vec()))
    }

    /// Matches if the set contains the field's value.
    pub fn in_set(self, field: impl Into<Field>, set: &'static str) -> Self {
        self.concatenation_in_set(&[field.into()], set)
    }

    /// Matches if the set contains the concatenated values of the fields.
    pub fn concatenation_in_set(mut self, fields: &[Field], set: &'static str) -> Self {
        let mut offset = 0;
        for &field in fields {
            let load = if offset == 0 { Expr::Load(field) } else { Expr::LoadAt { field, offset } };
            self.expressions.push(load);
            offset += field.length().div_ceil(uapi::NFT_REG32_SIZE);
        }
        self.then(Expr::Lookup(set))
    }

    /// Matches if the source or destination address at `field` is `address`.
    pub fn address(self, field: Payload, address: IpAddr) -> Self {
        self.equals(field, &octets(address))
    }

    /// Matches either IPv4 or IPv6, in a table of the family `inet`.
    pub fn family(self, family: Family) -> Self {
        self.equals(Field::Family, &[family.number()])
    }

    /// Matches a transport protocol, such as [`TCP`].
    pub fn protocol(self, protocol: u8) -> Self {
        self.equals(Field::Protocol, &[protocol])
    }

    /// Matches TCP or UDP packets to `port`. Combine this with [`Self::protocol`].
    pub fn destination_port(self, port: u16) -> Self {
        self.equals(Payload::DESTINATION_PORT, &port.to_be_bytes())
    }

    /// Like [`Self::destination_port`], for a range of ports.
    pub fn destination_port_in(self, ports: &RangeInclusive<u16>) -> Self {
        self.then(Expr::Load(Payload::DESTINATION_PORT.into()))
            .then(Expr::AtLeast(ports.start().to_be_bytes().to_vec()))
            .then(Expr::AtMost(ports.end().to_be_bytes().to_vec()))
    }

    /// Matches packets that arrived on any interface but the one called `name`.
    pub fn not_input_interface(self, name: &str) -> Self {
        self.differs(Field::InputInterfaceName, &padded_name(name))
    }

    /// Matches packets that arrived on the interface called `name`.
    pub fn input_interface(self, name: &str) -> Self {
        self.equals(Field::InputInterfaceName, &padded_name(name))
    }

    /// Matches packets that leave through the interface called `name`.
    pub fn output_interface(self, name: &str) -> Self {
        self.equals(Field::OutputInterfaceName, &padded_name(name))
    }

    /// Matches until connection tracking has seen a reply (`ct state new`).
    pub fn new_connection(self) -> Self {
        /// The bit of the connection tracking state for a new connection:
        /// `NF_CT_STATE_BIT(IP_CT_NEW)`.
        const STATE_NEW: u32 = 8;

        self.then(Expr::Load(Field::ConnectionState))
            .then(Expr::Mask(STATE_NEW.to_ne_bytes().to_vec()))
            .then(Expr::NotEqual(vec![0; 4]))
    }

    /// Matches packets towards the side that opened the connection (`ct direction reply`).
    pub fn reply_direction(self) -> Self {
        const IP_CT_DIR_REPLY: u8 = 1;
        self.equals(Field::ConnectionDirection, &[IP_CT_DIR_REPLY])
    }

    /// Sets the packet's firewall mark.
    pub fn set_mark(self, mark: u32) -> Self {
        self.then(Expr::Immediate(mark.to_ne_bytes().to_vec())).then(Expr::SetMark)
    }

    pub(super) fn encode(&self) -> Attributes {
        let mut list = Attributes::new();
        for expression in &self.expressions {
            list = list.nested(uapi::NFTA_LIST_ELEM, &expression.encode());
        }
        list
    }
}
