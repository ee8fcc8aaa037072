//! Where the gateway takes streams that other members send to the services of this one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use raptor_sys::sync::lock;

/// Where the gateway of this computer accepts streams from other members, by the name of the service's port.
#[derive(Debug, Clone, Default)]
pub struct ServicePorts(Arc<Mutex<BTreeMap<String, SocketAddr>>>);

impl ServicePorts {
    /// None: this member has no task of the service.
    pub fn get(&self, port: &str) -> Option<SocketAddr> {
        lock(&self.0).get(port).copied()
    }

    /// Replaces all ports.
    pub fn set(&self, ports: BTreeMap<String, SocketAddr>) {
        *lock(&self.0) = ports;
    }
}
