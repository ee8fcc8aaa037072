//! The zone, and the answer to one DNS message from it (RFC 1035, RFC 2308). The event loop writes the zone,
//! the server reads it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::{PoisonError, RwLock};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, PTR, SOA};
use hickory_proto::rr::{DNSClass, Name as DomainName, RData, Record, RecordType};
use raptor_model::Name;

/// The domain of the members' names.
pub const DOMAIN: &str = "raptor";

/// The reverse domain of the mesh addresses, `fc00::/8` (RFC 3596, section 2.5).
pub(super) const REVERSE_DOMAIN: &str = "c.f.ip6.arpa";

/// Number of labels of a full address below `ip6.arpa`, including the two of that domain.
const REVERSE_LABELS: usize = 34;

/// How long clients may cache an answer, in seconds. Short, because members change.
const TTL_SECONDS: u32 = 5;

/// Longest UDP answer without EDNS, in bytes (RFC 1035, section 4.2.1).
const UDP_LENGTH: usize = 512;

/// Longest UDP answer that is never fragmented, in bytes (RFC 9715).
const EDNS_LENGTH: u16 = 1232;

const HEADER_LENGTH: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsZone {
    pub cluster: Name,
    /// Version number; increases when the members change.
    pub serial: u32,
    pub members: BTreeMap<String, Vec<IpAddr>>,
    /// The member of each address: mesh addresses and others.
    pub addresses: BTreeMap<IpAddr, Name>,
    /// The services of each app, in lower case.
    pub services: BTreeMap<String, BTreeSet<String>>,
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

    /// Adds a member that is reachable at `at`; `address` is its mesh address. A mesh address always belongs
    /// to its key. If two members claim another address, the first one gets it.
    pub fn add(&mut self, name: &Name, address: Ipv6Addr, at: Vec<IpAddr>) {
        for outer in &at {
            self.addresses.entry(*outer).or_insert_with(|| name.clone());
        }
        self.addresses.insert(address.into(), name.clone());
        self.members.insert(name.to_string(), at);
    }
}

/// How the message arrived. It limits the length of the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DnsAction {
    Answer(Vec<u8>),
    /// The name is not ours: ask another server, or answer with this refusal.
    Foreign(Vec<u8>),
    Drop,
}

enum Lookup {
    /// The name exists, with these records of the requested kind.
    Records(Vec<RData>),
    /// The name of the member with this address. Other records of the name are not ours.
    Pointer(RData),
    /// The name does not exist.
    Nothing,
    /// The name is not in our zone.
    Foreign,
}

pub fn answer(zone: &DnsZone, bytes: &[u8], transport: Transport) -> DnsAction {
    let Ok(request) = Message::from_vec(bytes) else { return malformed(bytes) };
    if request.metadata.message_type != MessageType::Query {
        return DnsAction::Drop;
    }
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.add_queries(request.queries.iter().cloned());
    if let Some(asked) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_LENGTH).set_version(0);
        response.set_edns(edns);
        if asked.version() > 0 {
            response.metadata.response_code = ResponseCode::BADVERS;
            return DnsAction::Answer(encode(&response, &request, transport));
        }
    }
    let mut refused = None;
    match (request.metadata.op_code, request.queries.as_slice()) {
        (OpCode::Query, [query]) => refused = fill(zone, query, &mut response),
        (OpCode::Query, _) => response.metadata.response_code = ResponseCode::FormErr,
        _ => response.metadata.response_code = ResponseCode::NotImp,
    }
    let bytes = encode(&response, &request, transport);
    if refused.is_some() { DnsAction::Foreign(bytes) } else { DnsAction::Answer(bytes) }
}

/// The label in `SERVICE.APP.svc.raptor`.
const SERVICES: &str = "svc";

struct NotInZone;

fn fill(zone: &DnsZone, query: &Query, response: &mut Message) -> Option<NotInZone> {
    let class = query.query_class();
    let found = if class == DNSClass::IN || class == DNSClass::ANY {
        find(zone, query.name())
    } else {
        Lookup::Foreign
    };
    let asked = query.query_type();
    let found = match found {
        Lookup::Pointer(name) if matches!(asked, RecordType::PTR | RecordType::ANY) => {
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
        _ if matches!(asked, RecordType::AXFR | RecordType::IXFR) => {
            response.metadata.response_code = ResponseCode::Refused;
            return None;
        }
        Lookup::Nothing => {
            response.metadata.authoritative = true;
            response.metadata.response_code = ResponseCode::NXDomain;
        }
        Lookup::Records(records) => {
            response.metadata.authoritative = true;
            let wanted = records
                .into_iter()
                .filter(|data| asked == RecordType::ANY || data.record_type() == asked);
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
    let member = |node: &str| zone.members.get(node).map(|at| at.iter().map(data).collect());
    let cluster = zone.cluster.as_str();
    match labels.as_slice() {
        [DOMAIN] => Lookup::Records(soa(zone, DOMAIN).into_iter().collect()),
        // The cluster's name is between the domain and its members.
        [node, DOMAIN] if *node == cluster => Lookup::Records(member(node).unwrap_or_default()),
        // A name with others below it exists (RFC 8020).
        [SERVICES, DOMAIN] => Lookup::Records(member(SERVICES).unwrap_or_default()),
        [node, DOMAIN] => member(node).map_or(Lookup::Nothing, Lookup::Records),
        [node, of, DOMAIN] if *of == cluster => {
            member(node).map_or(Lookup::Nothing, Lookup::Records)
        }
        [app, SERVICES, DOMAIN] if zone.services.contains_key(*app) => Lookup::Records(Vec::new()),
        // The gateway of the asking machine finds a ready task, so this address never changes.
        [service, app, SERVICES, DOMAIN]
            if zone.services.get(*app).is_some_and(|names| names.contains(*service)) =>
        {
            Lookup::Records(vec![data(&IpAddr::from([127, 0, 0, 1]))])
        }
        [.., DOMAIN] => Lookup::Nothing,
        ["c", "f", "ip6", "arpa"] => {
            Lookup::Records(soa(zone, REVERSE_DOMAIN).into_iter().collect())
        }
        [.., "c", "f", "ip6", "arpa"] => reverse(zone, &labels),
        _ => outer_address(name)
            .and_then(|address| zone.addresses.get(&address))
            .and_then(pointer)
            .map_or(Lookup::Foreign, Lookup::Pointer),
    }
}

/// The address of a reverse name (RFC 1035, section 3.5; RFC 3596, section 2.5).
fn outer_address(name: &DomainName) -> Option<IpAddr> {
    let network = name.parse_arpa_name().ok()?;
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
}

fn pointer(member: &Name) -> Option<RData> {
    let target = DomainName::from_str(&format!("{member}.{DOMAIN}.")).ok()?;
    Some(RData::PTR(PTR(target)))
}

fn data(address: &IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(*address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(*address)),
    }
}

fn reverse(zone: &DnsZone, labels: &[&str]) -> Lookup {
    let digits: Vec<&str> = labels.iter().rev().skip(2).copied().collect();
    let is_digit = |digit: &&str| digit.len() == 1 && u8::from_str_radix(digit, 16).is_ok();
    if labels.len() > REVERSE_LABELS || !digits.iter().all(is_digit) {
        return Lookup::Nothing;
    }
    // A partial address exists if a member's address starts with it.
    let (digits, count) = (digits.concat(), digits.len());
    let shift = u32::try_from(4 * (32 - count)).unwrap_or_default();
    let Ok(prefix) = u128::from_str_radix(&digits, 16) else { return Lookup::Nothing };
    let first = prefix.checked_shl(shift).unwrap_or_default();
    let last = first | 1u128.checked_shl(shift).map_or(u128::MAX, |size| size - 1);
    let [first, last] = [first, last].map(|bits| IpAddr::from(Ipv6Addr::from(bits)));
    let mut below = zone.addresses.range(first..=last);
    match below.next() {
        None => Lookup::Nothing,
        Some((_, name)) if count == 32 => Lookup::Records(pointer(name).into_iter().collect()),
        Some(_) => Lookup::Records(Vec::new()),
    }
}

/// The SOA record. It tells clients how long to cache a negative answer.
fn authority(zone: &DnsZone, name: &DomainName) -> Option<Record> {
    let last = name.iter().next_back().map(<[u8]>::to_ascii_lowercase);
    let domain = if last.as_deref() == Some(b"arpa") { REVERSE_DOMAIN } else { DOMAIN };
    let origin = DomainName::from_str(&format!("{domain}.")).ok()?;
    Some(Record::from_rdata(origin, TTL_SECONDS, soa(zone, domain)?))
}

fn soa(zone: &DnsZone, domain: &str) -> Option<RData> {
    /// The values for secondary servers have no effect, because there are none.
    const REFRESH: i32 = 3_600;
    let server = DomainName::from_str(&format!("{domain}.")).ok()?;
    let mailbox = DomainName::from_str(&format!("nobody.{DOMAIN}.")).ok()?;
    let serial = zone.serial;
    Some(RData::SOA(SOA::new(server, mailbox, serial, REFRESH, REFRESH, REFRESH, TTL_SECONDS)))
}

/// Encodes the answer, shortened to the client's limit.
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

/// The answer to a question that cannot be parsed, if its header can be.
fn malformed(bytes: &[u8]) -> DnsAction {
    let Some(&[high, low, flags]) = bytes.first_chunk::<3>() else { return DnsAction::Drop };
    let is_response = flags & 0x80 != 0;
    if bytes.len() < HEADER_LENGTH || is_response {
        return DnsAction::Drop;
    }
    let id = u16::from_be_bytes([high, low]);
    let refusal = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
    refusal.to_vec().map_or(DnsAction::Drop, DnsAction::Answer)
}

/// A zone that readers see either old or new, never mixed.
#[derive(Debug)]
pub struct SharedZone(RwLock<DnsZone>);

impl SharedZone {
    pub fn new(zone: DnsZone) -> Self {
        Self(RwLock::new(zone))
    }

    /// Replaces the zone. The serial increases if the members differ.
    pub fn replace(&self, mut zone: DnsZone) {
        let mut held = self.0.write().unwrap_or_else(PoisonError::into_inner);
        zone.serial = held.serial;
        if *held != zone {
            zone.serial = zone.serial.wrapping_add(1);
            *held = zone;
        }
    }

    pub fn with<T>(&self, read: impl FnOnce(&DnsZone) -> T) -> T {
        read(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests;
