//! `network_mode: service:NAME`: a service that uses the network of another, such as one behind a VPN.

use crate::node::{Map, Node};
use crate::read::Reader;

/// Whether a service names another one as its network.
pub(super) fn is_shared(mode: &str) -> bool {
    mode.starts_with("service:") || mode.starts_with("container:")
}

/// Finds the service whose network each service uses.
pub(super) fn read(reader: &mut Reader<'_>, services: &Map) {
    let names: Vec<String> = reader.reading.app.services.keys().cloned().collect();
    let text = |service: &str, key: &str| services.get(service)?.get(key).and_then(Node::text);
    for (name, service) in &mut reader.reading.app.services {
        let Some(mode) = text(name, "network_mode").filter(|mode| is_shared(mode)) else {
            continue;
        };
        let place = services.get(name).and_then(|service| service.get("network_mode"));
        let place = place.map(|node| node.place).unwrap_or_default();
        let is_meant = |other: &&String| match mode.split_once(':') {
            Some(("service", meant)) => meant == *other,
            Some((_, container)) => text(other, "container_name") == Some(container),
            None => false,
        };
        let Some(other) = names.iter().find(is_meant) else {
            let advice = "Without this line, the service has a network of its own";
            let reason = format!("`network_mode: {mode}` is no service of this app");
            reader.notes.refuse(place, reason, advice);
            continue;
        };
        if !service.ports.is_empty() {
            let reason = format!("{name} has the network of {other}, and so its ports");
            reader.notes.refuse(place, reason, &format!("Move `ports` to {other}"));
        }
        service.expose.clear();
        // A new task of the other service has a new network.
        service.depends_on.entry(other.clone()).or_default().restart = true;
        service.network_of = Some(other.clone());
    }
}
