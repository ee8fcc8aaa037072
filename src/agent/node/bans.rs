//! Collects the members' addresses, which bans must never block.

use std::collections::BTreeMap;

use raptor_api::AgentError;
use raptor_model::{Purpose, Status};
use raptor_store::bans::ProtectedAddresses;

use crate::cluster::not_synced_error;
use crate::cluster::observations::BanView;
use crate::node::Core;

impl Core {
    pub(crate) fn ban_view(&self) -> Result<BanView, AgentError> {
        let me = self.me();
        let admissions = &self.document_members().members;
        let own = admissions.get(&me).ok_or_else(not_synced_error)?;
        let bound = self.parts.socket.local_address();
        let bound = bound.map_err(|error| AgentError::Unavailable(error.to_string()))?;
        let links = self.parts.mesh.report().links;

        let mut addresses = BTreeMap::new();
        let mut members = Vec::new();
        for (node, admission) in admissions {
            // The facts also contain the member's public address behind a NAT, as its neighbours
            // see it.
            let announced = self.parts.gossip.facts(*node).map(|facts| &facts.endpoints);
            let known =
                [announced, self.parts.saved_endpoints.get(node), Some(&admission.endpoints)];
            let linked = links.iter().filter(|link| link.peer == *node).map(|link| &link.endpoint);
            for endpoint in known.into_iter().flatten().flatten().chain(linked) {
                addresses.insert(endpoint.ip().to_canonical(), admission.name.clone());
            }
            if let Some(ipv4) = self.document_members().ipv4.members.get(node) {
                addresses.insert((*ipv4).into(), admission.name.clone());
            }
            let status = if *node == me { Some(Status::Alive) } else { self.status_of(*node) };
            members.push((*node, admission.name.clone(), status.unwrap_or(Status::Booting)));
        }

        Ok(BanView {
            cluster: self.parts.genesis.cluster_id(),
            role: own.role,
            shares_host: self.shares_host(),
            mesh_port: bound.port(),
            own: ProtectedAddresses {
                name: own.name.clone(),
                members: addresses,
                networks: Vec::new(),
            },
            members,
            workers: admissions
                .keys()
                .copied()
                .filter(|node| !self.role_of(*node).may(Purpose::ChangeBans))
                .collect(),
            neighbours: links.iter().map(|link| link.peer).collect(),
        })
    }
}
