//! The DNS zone. The event loop writes it, the DNS server reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{PoisonError, RwLock};

use raptor_model::Name;

/// One version of the names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsZone {
    pub cluster: Name,
    /// Version number; increases when the members change.
    pub serial: u32,
    /// Addresses of each member, by name.
    pub members: BTreeMap<String, Vec<IpAddr>>,
    /// The member of each address: mesh addresses and others.
    pub addresses: BTreeMap<IpAddr, Name>,
    /// The services of each app, in lower case.
    pub services: BTreeMap<String, BTreeSet<String>>,
}

impl DnsZone {
    /// A zone without members.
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

/// A zone that readers see either old or new, never mixed.
#[derive(Debug)]
pub struct SharedZone(RwLock<DnsZone>);

impl SharedZone {
    /// Shares `zone`.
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

    /// Reads the zone.
    pub fn with<T>(&self, look: impl FnOnce(&DnsZone) -> T) -> T {
        look(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }
}
