//! Writes and reads netlink attributes (`struct nlattr`), for the messages that
//! `netlink_packet_route` does not handle.

use netlink_packet_core::{NLA_F_NESTED, NLA_HEADER_SIZE, NlaBuffer};

const NLA_ALIGNTO: usize = 4;

/// A builder for a list of encoded netlink attributes.
#[derive(Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        // A value beyond 64 KiB gets an invalid length, so that the kernel cannot use a part of it.
        let length = u16::try_from(NLA_HEADER_SIZE + value.len()).unwrap_or(0);

        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(NLA_ALIGNTO), 0);
        self
    }

    /// Adds a number in network byte order, as netfilter expects it.
    pub(crate) fn be32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    /// Adds a string with its terminating zero byte.
    pub(crate) fn string(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the values of all attributes of this `kind`. Stops at the first malformed attribute.
pub(crate) fn find_all(mut attributes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    // `NlasIterator` would reject the attributes before a malformed attribute too.
    let all = std::iter::from_fn(move || {
        let attribute = NlaBuffer::new(attributes).ok()?;
        let length = usize::from(attribute.length()).next_multiple_of(NLA_ALIGNTO);
        attributes = attributes.get(length..).unwrap_or_default();
        Some(attribute)
    });
    all.filter(move |attribute| attribute.kind_bare() == kind).map(|attribute| attribute.value())
}

/// Returns the value of the first attribute of this `kind`.
pub(crate) fn find(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    find_all(attributes, kind).next()
}

/// Returns the first attribute of this `kind` as a string, without its terminating zero byte.
pub(crate) fn find_string(attributes: &[u8], kind: u16) -> Option<&str> {
    let text = str::from_utf8(find(attributes, kind)?).ok()?;
    Some(text.trim_end_matches('\0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_attributes_are_aligned() {
        assert_eq!(Attributes::new().bytes(8, &[1]).as_bytes(), [5, 0, 8, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn netlink_attributes_are_read_back_unless_truncated() {
        let inner = Attributes::new().string(1, "name");
        let outer = Attributes::new().bytes(1, &[7]).nested(2, &inner);
        let bytes = outer.as_bytes();

        assert_eq!(find_string(find(bytes, 2).unwrap(), 1), Some("name"));
        for length in 0..bytes.len() {
            assert_eq!(find(&bytes[..length], 2), None);
        }
    }
}
