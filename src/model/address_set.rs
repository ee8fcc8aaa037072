//! Sets of IP addresses, with the usual operations on sets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// A set of IPv4 and IPv6 addresses. An IPv4-mapped IPv6 address counts as IPv4.
///
/// It is serialised as a list of ranges, each with its first and its last address.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Vec<[IpAddr; 2]>", into = "Vec<[IpAddr; 2]>")]
pub struct AddressSet {
    /// The ranges in ascending order. They neither overlap nor touch.
    spans: Vec<Span>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    first: u128,
    last: u128,
}

impl AddressSet {
    /// Returns the set of all addresses.
    pub fn all() -> Self {
        Self::default().complement()
    }

    /// Returns the set of all IPv4 addresses.
    pub fn ipv4() -> Self {
        Self::range(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::BROADCAST.into())
    }

    /// Returns the addresses from `first` to `last`, including both.
    pub fn range(first: IpAddr, last: IpAddr) -> Self {
        Self::from(vec![[first, last]])
    }

    /// Returns the network that shares the first `prefix` bits with `address`.
    pub fn network(address: IpAddr, prefix: u8) -> Self {
        let skipped_bits = if address.is_ipv4() { 96 } else { 0 };
        let host_bits = u128::MAX.checked_shr(skipped_bits + u32::from(prefix)).unwrap_or(0);
        let first = to_number(address) & !host_bits;
        let network = Self { spans: vec![Span { first, last: first | host_bits }] };
        if address.is_ipv4() { network } else { network.without(&Self::ipv4()) }
    }

    /// Returns whether the set has no address.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns whether `address` is in the set.
    pub fn contains(&self, address: IpAddr) -> bool {
        let number = to_number(address);
        let index = self.spans.partition_point(|span| span.last < number);
        self.spans.get(index).is_some_and(|span| span.first <= number)
    }

    /// Returns the addresses that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::from_spans([&self.spans[..], &other.spans[..]].concat())
    }

    /// Returns the addresses that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.without(&other.complement())
    }

    /// Returns the addresses of this set that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }

    /// Returns the addresses that are not in this set.
    #[must_use]
    pub fn complement(&self) -> Self {
        let mut spans = Vec::new();
        let mut first = 0;
        for span in &self.spans {
            if span.first > first {
                spans.push(Span { first, last: span.first - 1 });
            }
            let Some(next) = span.last.checked_add(1) else { return Self { spans } };
            first = next;
        }
        spans.push(Span { first, last: u128::MAX });
        Self { spans }
    }

    fn from_spans(mut unordered: Vec<Span>) -> Self {
        unordered.retain(|span| span.first <= span.last);
        unordered.sort();

        let mut spans: Vec<Span> = Vec::new();
        for span in unordered {
            match spans.last_mut() {
                Some(previous) if span.first <= previous.last.saturating_add(1) => {
                    previous.last = previous.last.max(span.last);
                }
                _ => spans.push(span),
            }
        }
        Self { spans }
    }
}

impl FromIterator<Self> for AddressSet {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        Self::from_spans(sets.into_iter().flat_map(|set| set.spans).collect())
    }
}

impl From<Vec<[IpAddr; 2]>> for AddressSet {
    fn from(ranges: Vec<[IpAddr; 2]>) -> Self {
        let to_span =
            |[first, last]: [IpAddr; 2]| Span { first: to_number(first), last: to_number(last) };
        Self::from_spans(ranges.into_iter().map(to_span).collect())
    }
}

impl From<AddressSet> for Vec<[IpAddr; 2]> {
    fn from(set: AddressSet) -> Self {
        let to_address = |number| Ipv6Addr::from_bits(number).to_canonical();
        set.spans.iter().map(|span| [span.first, span.last].map(to_address)).collect()
    }
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(address: &str, prefix: u8) -> AddressSet {
        AddressSet::network(address.parse().unwrap(), prefix)
    }

    #[test]
    fn address_sets_are_combined_and_survive_json() {
        let set = network("10.0.0.0", 8).without(&network("10.1.2.3", 16));
        let contains = |address: &str| set.contains(address.parse().unwrap());
        let addresses = ["10.0.255.255", "10.1.0.0", "::ffff:10.2.0.0", "11.0.0.0", "::1"];
        assert_eq!(addresses.map(contains), [true, false, true, false, false]);

        assert_eq!(set.union(&network("10.1.0.0", 16)), network("10.0.0.0", 8));
        assert_eq!(network("::", 0).union(&network("0.0.0.0", 0)), AddressSet::all());
        assert!(network("::", 0).intersection(&AddressSet::ipv4()).is_empty());

        let json = serde_json::to_string(&set.complement()).unwrap();
        assert_eq!(serde_json::from_str::<AddressSet>(&json).unwrap().complement(), set);
    }
}
