//! Saves the endpoints of the other members for the next start.

use std::time::Duration;

use raptor_api::BootstrapPeer;

use crate::core::Core;
use crate::state::PEERS_MAX;

/// Changes are collected for this long, because many machines may join at once.
const DELAY: Duration = Duration::from_secs(1);

/// Limit of own addresses that are saved, the current ones first.
const OWN_PLACES_MAX: usize = 24;

impl Core {
    /// Updates the endpoints from the members' facts.
    pub(super) fn update_peer_cache(&mut self) {
        let me = self.me();
        let mut remembered = self.parts.remembered.clone();
        let members = &self.document_members().members;
        if members.contains_key(&me) {
            remembered.retain(|node, _| members.contains_key(node));
        }
        for node in members.keys().filter(|node| **node != me) {
            let facts = self.parts.gossip.facts(*node);
            if let Some(facts) = facts.filter(|facts| !facts.endpoints.is_empty())
                && (remembered.len() < PEERS_MAX || remembered.contains_key(node))
            {
                remembered.insert(*node, facts.endpoints.clone());
            }
        }
        // After a power failure another member may get this machine's old address.
        let mut own = self.endpoints();
        let before = remembered.get(&me).cloned().unwrap_or_default();
        let before = before.into_iter().filter(|place| !own.contains(place)).collect::<Vec<_>>();
        own.extend(before);
        own.truncate(OWN_PLACES_MAX);
        remembered.insert(me, own);
        if remembered != self.parts.remembered {
            self.parts.remembered = remembered;
            self.schedule_peer_cache();
        }
    }

    fn schedule_peer_cache(&mut self) {
        if self.remember_at.is_none() {
            self.remember_at = Some(self.now() + DELAY);
        }
    }

    /// Writes the endpoints to disk.
    pub(super) fn write_peer_cache(&mut self) {
        let peers = self.parts.remembered.iter();
        let peers = peers.map(|(id, at)| BootstrapPeer { id: *id, endpoints: at.clone() });
        if !self.parts.storage.remember(|| peers.collect()) {
            self.schedule_peer_cache();
        }
    }
}
