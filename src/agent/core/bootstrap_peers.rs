//! The endpoints that a new member gets when it joins, and again when more members join later.

use std::time::Duration;

use raptor_api::{AgentError, BootstrapInfo, BootstrapPeer};
use raptor_model::{Name, Status};

use crate::core::Core;
use crate::handle::ReplySender;

/// Limit of endpoints sent through the API or SSH. It covers all machines of one batch, so that the new
/// member can reach at least one of them.
pub(super) const PEERS_MAX: usize = 100;

/// Limit of endpoints in the single packet that answers a join request.
pub(super) const JOIN_PEERS_MAX: usize = 5;

/// How long such members are trusted before the document lists them.
const INTRODUCTION: Duration = Duration::from_secs(60);

impl Core {
    /// The data for a new member: this member first, then others that answer, then members that are still
    /// starting.
    pub(super) fn bootstrap(&self, name: Name, peers_max: usize) -> BootstrapInfo {
        let me = BootstrapPeer { id: self.me(), endpoints: self.endpoints() };
        let living = self.living();
        let is_coming = |status| !matches!(status, Some(Status::Failed | Status::Left));
        let admissions = &self.document_members().members;
        let coming = admissions.iter().filter(|(node, _)| {
            **node != me.id && !living.contains(node) && is_coming(self.parts.gossip.status(**node))
        });
        let coming = coming.map(|(node, _)| *node);
        let others = living.iter().copied().chain(coming).filter_map(|id| {
            let facts = self.parts.gossip.facts(id).map(|facts| facts.endpoints.clone());
            let admitted = || admissions.get(&id).map(|admission| admission.endpoints.clone());
            let endpoints = facts.or_else(admitted)?;
            (!endpoints.is_empty()).then_some(BootstrapPeer { id, endpoints })
        });
        let peers = std::iter::once(me.clone()).chain(others).take(peers_max).collect();
        BootstrapInfo { genesis: self.parts.genesis.clone(), name, peers }
    }

    /// Adds endpoints of members, from whoever added this machine to the cluster or found it alone. These
    /// members are trusted for a while even if the document does not list them, because it may be outdated.
    /// The caller could admit them as well.
    pub(super) fn add_bootstrap_peers(
        &mut self,
        bootstrap: &BootstrapInfo,
        reply: ReplySender<()>,
    ) {
        if bootstrap.genesis != self.parts.genesis {
            let why = format!(
                "this machine belongs to another cluster, {} ({}); `raptor clean` on it removes it from there",
                self.parts.genesis.name,
                self.parts.genesis.cluster_id()
            );
            let _ = reply.send(Err(AgentError::Conflict(why)));
            return;
        }
        let me = self.me();
        let until = self.now() + INTRODUCTION;
        for peer in bootstrap.peers.iter().filter(|peer| peer.id != me).take(PEERS_MAX) {
            let known = &mut self.parts.file.peers;
            known.retain(|known| known.id != peer.id);
            known.push(peer.clone());
            self.introduced.insert(peer.id, until);
        }
        let surplus = self.parts.file.peers.len().saturating_sub(PEERS_MAX);
        self.parts.file.peers.drain(..surplus);
        while self.introduced.len() > PEERS_MAX {
            self.introduced.pop_first();
        }
        self.refresh_members();
        let _ = reply.send(Ok(()));
    }
}
