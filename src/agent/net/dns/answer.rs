//! The cluster's DNS zone, and the response to a DNS query for it (RFC 1035, RFC 2308). The event
//! loop writes the zone, and the server reads it. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::{PoisonError, RwLock};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SOA};
use hickory_proto::rr::{DNSClass, Name as DomainName, RData, Record, RecordType};
use raptor_model::{AppName, Name};

/// The top-level domain of the members' DNS names, as in `web-1.raptor`.
pub const DOMAIN: &str = "raptor";

/// The reverse domain of the mesh addresses, `fc00::/8` (RFC 3596, section 2.5).
pub(super) const REVERSE_DOMAIN: &str = "c.f.ip6.arpa";

/// The number of labels in the reverse name of a full IPv6 address, including the two labels of
/// `ip6.arpa`.
const REVERSE_LABELS: usize = 34;

/// How long clients may cache a response, in seconds. The time is short, because members come and
/// go.
const TTL_SECONDS: u32 = 5;

/// The maximum size of a UDP response without EDNS, in bytes (RFC 1035, section 4.2.1).
const UDP_LENGTH: usize = 512;

/// The maximum size of a UDP response that is never fragmented, in bytes (RFC 9715).
const EDNS_LENGTH: u16 = 1232;

const HEADER_LENGTH: usize = 12;

/// The names and addresses for which the agent's DNS server is authoritative.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DnsZone {
    pub(crate) cluster: Name,
    /// The serial number of the SOA record, which increases whenever the zone changes.
    pub(crate) serial: u32,
    /// The addresses of each member, keyed by the member's name.
    pub(crate) members: BTreeMap<String, Vec<IpAddr>>,
    /// The member that owns each address, for reverse lookups. This includes addresses outside the
    /// mesh.
    pub(crate) addresses: BTreeMap<IpAddr, Name>,
    /// The service names of each app, in lower case.
    pub(crate) services: BTreeMap<AppName, BTreeSet<String>>,
}

impl DnsZone {
    pub fn new(cluster: Name) -> Self {
        Self {
            cluster,
            serial: 0,
            members: BTreeMap::new(),
            addresses: BTreeMap::new(),
            services: BTreeMap::new(),
        }
    }

    /// Adds a member whose name resolves to `addresses`.
    ///
    /// In reverse lookups, `mesh_address` always belongs to this member, because it is derived from
    /// the member's key. If two members claim any other address, the first member keeps it.
    pub fn add(&mut self, name: &Name, mesh_address: Ipv6Addr, addresses: Vec<IpAddr>) {
        for address in &addresses {
            self.addresses.entry(*address).or_insert_with(|| name.clone());
        }
        self.addresses.insert(mesh_address.into(), name.clone());
        self.members.insert(name.to_string(), addresses);
    }
}

/// The protocol over which a query arrived, which limits the size of the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// What the server must do with a DNS message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DnsAction {
    /// Send this encoded response.
    Answer(Vec<u8>),
    /// The name is outside the zone. Forward the query, or send this `REFUSED` response if
    /// forwarding fails.
    Forward(Vec<u8>),
    /// Ignore the message, because it is not a query.
    Drop,
}

enum Lookup {
    /// The name exists and has these records, which may be none.
    Records(Vec<RData>),
    /// The PTR record for a member's address outside the mesh. Other record types for that name are
    /// forwarded.
    Pointer(RData),
    /// The name does not exist.
    NoSuchName,
    /// The name is not in our zone.
    Foreign,
}

/// Parses the DNS message `bytes`, and builds the response from `zone`.
pub(crate) fn answer(zone: &DnsZone, bytes: &[u8], transport: Transport) -> DnsAction {
    let Ok(request) = Message::from_vec(bytes) else { return malformed(bytes) };
    if request.metadata.message_type != MessageType::Query {
        return DnsAction::Drop;
    }

    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.add_queries(request.queries.iter().cloned());
    if let Some(requested) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_LENGTH).set_version(0);
        response.set_edns(edns);
        if requested.version() > 0 {
            response.metadata.response_code = ResponseCode::BADVERS;
            return DnsAction::Answer(encode(&response, &request, transport));
        }
    }

    let mut not_in_zone = None;
    match (request.metadata.op_code, request.queries.as_slice()) {
        (OpCode::Query, [query]) => not_in_zone = fill_response(zone, query, &mut response),
        (OpCode::Query, _) => response.metadata.response_code = ResponseCode::FormErr,
        _ => response.metadata.response_code = ResponseCode::NotImp,
    }
    let bytes = encode(&response, &request, transport);
    if not_in_zone.is_some() { DnsAction::Forward(bytes) } else { DnsAction::Answer(bytes) }
}

/// The label `svc` in the DNS name of a service, `SERVICE.APP.svc.raptor`.
const SERVICES_LABEL: &str = "svc";

struct NotInZone;

/// Adds the records and the response code for `query` to `response`. Returns `Some` if the query
/// must be forwarded.
fn fill_response(zone: &DnsZone, query: &Query, response: &mut Message) -> Option<NotInZone> {
    let class = query.query_class();
    let found = if class == DNSClass::IN || class == DNSClass::ANY {
        find(zone, query.name())
    } else {
        Lookup::Foreign
    };
    let requested = query.query_type();
    let found = match found {
        Lookup::Pointer(name) if matches!(requested, RecordType::PTR | RecordType::ANY) => {
            Lookup::Records(vec![name])
        }
        found => found,
    };

    match found {
        Lookup::Foreign | Lookup::Pointer(_) => {
            response.metadata.response_code = ResponseCode::Refused;
            return Some(NotInZone);
        }
        // Zone transfers are for secondary servers, and there are none (RFC 5936, section 5).
        _ if matches!(requested, RecordType::AXFR | RecordType::IXFR) => {
            response.metadata.response_code = ResponseCode::Refused;
            return None;
        }
        Lookup::NoSuchName => {
            response.metadata.authoritative = true;
            response.metadata.response_code = ResponseCode::NXDomain;
        }
        Lookup::Records(records) => {
            response.metadata.authoritative = true;
            let wanted = records
                .into_iter()
                .filter(|data| requested == RecordType::ANY || data.record_type() == requested);
            let name = query.name().clone();
            response.add_answers(
                wanted.map(|data| Record::from_rdata(name.clone(), TTL_SECONDS, data)),
            );
        }
    }

    if response.answers.is_empty() {
        response.add_authorities(authority(zone, query.name()));
    }
    None
}

fn find(zone: &DnsZone, name: &DomainName) -> Lookup {
    let labels: Vec<String> =
        name.iter().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let member = |node: &str| {
        zone.members.get(node).map(|addresses| addresses.iter().map(address_record).collect())
    };
    let cluster = zone.cluster.as_str();
    match labels.as_slice() {
        [DOMAIN] => Lookup::Records(soa(zone, DOMAIN).into_iter().collect()),
        // The cluster's name is between the domain and its members.
        [node, DOMAIN] if *node == cluster => Lookup::Records(member(node).unwrap_or_default()),
        // A name with others below it exists (RFC 8020).
        [SERVICES_LABEL, DOMAIN] => Lookup::Records(member(SERVICES_LABEL).unwrap_or_default()),
        [node, DOMAIN] => member(node).map_or(Lookup::NoSuchName, Lookup::Records),
        [node, of, DOMAIN] if *of == cluster => {
            member(node).map_or(Lookup::NoSuchName, Lookup::Records)
        }
        [app, SERVICES_LABEL, DOMAIN] if zone.services.contains_key(*app) => {
            Lookup::Records(Vec::new())
        }
        // The client's local gateway finds a ready task, so this address never changes.
        [service, app, SERVICES_LABEL, DOMAIN]
            if zone.services.get(*app).is_some_and(|names| names.contains(*service)) =>
        {
            Lookup::Records(vec![address_record(&IpAddr::from([127, 0, 0, 1]))])
        }
        [.., DOMAIN] => Lookup::NoSuchName,
        ["c", "f", "ip6", "arpa"] => {
            Lookup::Records(soa(zone, REVERSE_DOMAIN).into_iter().collect())
        }
        [.., "c", "f", "ip6", "arpa"] => reverse(zone, &labels),
        _ => parse_reverse_name(name)
            .and_then(|address| zone.addresses.get(&address))
            .and_then(ptr_record)
            .map_or(Lookup::Foreign, Lookup::Pointer),
    }
}

/// Parses the reverse name of a full address (RFC 1035, section 3.5; RFC 3596, section 2.5).
fn parse_reverse_name(name: &DomainName) -> Option<IpAddr> {
    let network = name.parse_arpa_name().ok()?;
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
}

fn ptr_record(member: &Name) -> Option<RData> {
    let target = DomainName::from_str(&format!("{member}.{DOMAIN}.")).ok()?;
    Some(RData::PTR(PTR(target)))
}

fn address_record(address: &IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(*address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(*address)),
    }
}

fn reverse(zone: &DnsZone, labels: &[&str]) -> Lookup {
    let digits: Vec<&str> = labels.iter().rev().skip(2).copied().collect();
    let is_digit = |digit: &&str| digit.len() == 1 && u8::from_str_radix(digit, 16).is_ok();
    if labels.len() > REVERSE_LABELS || !digits.iter().all(is_digit) {
        return Lookup::NoSuchName;
    }

    // The name of a partial address exists if a member's address starts with those digits.
    let count = digits.len();
    let digits = digits.concat();
    let shift = u32::try_from(4 * (32 - count)).unwrap_or_default();
    let Ok(prefix) = u128::from_str_radix(&digits, 16) else { return Lookup::NoSuchName };
    let first = prefix.checked_shl(shift).unwrap_or_default();
    let last = first | 1u128.checked_shl(shift).map_or(u128::MAX, |size| size - 1);
    let [first, last] = [first, last].map(|bits| IpAddr::from(Ipv6Addr::from(bits)));
    let mut below = zone.addresses.range(first..=last);
    match below.next() {
        None => Lookup::NoSuchName,
        Some((_, name)) if count == 32 => Lookup::Records(ptr_record(name).into_iter().collect()),
        Some(_) => Lookup::Records(Vec::new()),
    }
}

/// Returns the SOA record for the authority section, which tells clients how long to cache a
/// negative response.
fn authority(zone: &DnsZone, name: &DomainName) -> Option<Record> {
    let last = name.iter().next_back().map(<[u8]>::to_ascii_lowercase);
    let domain = if last.as_deref() == Some(b"arpa") { REVERSE_DOMAIN } else { DOMAIN };
    let origin = DomainName::from_str(&format!("{domain}.")).ok()?;
    Some(Record::from_rdata(origin, TTL_SECONDS, soa(zone, domain)?))
}

fn soa(zone: &DnsZone, domain: &str) -> Option<RData> {
    /// The refresh, retry and expiry times in seconds. They have no effect, because there are no
    /// secondary servers.
    const REFRESH: i32 = 3_600;
    let server = DomainName::from_str(&format!("{domain}.")).ok()?;
    let mailbox = DomainName::from_str(&format!("nobody.{DOMAIN}.")).ok()?;
    let serial = zone.serial;
    Some(RData::SOA(SOA::new(server, mailbox, serial, REFRESH, REFRESH, REFRESH, TTL_SECONDS)))
}

/// Encodes the response, and truncates it if it exceeds the client's size limit.
fn encode(response: &Message, request: &Message, transport: Transport) -> Vec<u8> {
    let limit = match (transport, &request.edns) {
        (Transport::Tcp, _) => usize::from(u16::MAX),
        (Transport::Udp, None) => UDP_LENGTH,
        (Transport::Udp, Some(edns)) => {
            usize::from(edns.max_payload().min(EDNS_LENGTH)).max(UDP_LENGTH)
        }
    };
    // Encoding cannot fail: the names were just parsed or are our own.
    let bytes = response.to_vec().unwrap_or_default();
    if bytes.len() <= limit {
        return bytes;
    }
    response.truncate().to_vec().unwrap_or_default()
}

/// Returns a `FORMERR` response to a query that cannot be parsed, or drops the message if it has no
/// valid header.
fn malformed(bytes: &[u8]) -> DnsAction {
    let Some(&[high, low, flags]) = bytes.first_chunk::<3>() else { return DnsAction::Drop };
    let is_response = flags & 0x80 != 0;
    if bytes.len() < HEADER_LENGTH || is_response {
        return DnsAction::Drop;
    }
    let id = u16::from_be_bytes([high, low]);
    let rejection = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    rejection.to_vec().map_or(DnsAction::Drop, DnsAction::Answer)
}

/// A DNS zone that is shared between threads and replaced atomically.
#[derive(Debug)]
pub(crate) struct SharedZone(RwLock<DnsZone>);

impl SharedZone {
    pub fn new(zone: DnsZone) -> Self {
        Self(RwLock::new(zone))
    }

    /// Replaces the zone, and increments the serial number if the content has changed.
    pub fn replace(&self, mut zone: DnsZone) {
        let mut current = self.0.write().unwrap_or_else(PoisonError::into_inner);
        zone.serial = current.serial;
        if *current != zone {
            zone.serial = zone.serial.wrapping_add(1);
            *current = zone;
        }
    }

    pub fn with<T>(&self, read: impl FnOnce(&DnsZone) -> T) -> T {
        read(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests;
