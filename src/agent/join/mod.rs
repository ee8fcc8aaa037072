//! How a machine joins the cluster with a ticket: the join request and its answer. [`client`] sends the
//! request.

pub mod client;
pub mod ticket;

use std::net::SocketAddr;

use raptor_api::BootstrapInfo;
use raptor_model::{ClusterId, Name, NodeId, SecretKey, Signature, SigningDomain};
use serde::{Deserialize, Serialize};

pub use client::JoinError;
pub use ticket::{InvalidTicket, Ticket};

/// A machine's join request. It is sent under the ticket's key and also proves the machine's own key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub node: NodeId,
    pub name: Name,
    pub endpoints: Vec<SocketAddr>,
    /// The machine's signature over the cluster and the ticket (base32).
    proof: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinRequestError {
    #[error("the join request is not valid")]
    Malformed,
    /// The machine does not have the key that it claims.
    #[error("the join request is not signed with the machine's key")]
    Forged,
}

/// Asks whether a ticket is valid, before anything changes on the new machine. This does not use up the
/// ticket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TicketCheck {
    /// The new machine's key, if it has one. A machine can join again with a ticket that it used up.
    pub newcomer: Option<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinResponse {
    Admitted(BootstrapInfo),
    /// The answer to a [`TicketCheck`]: the ticket is valid.
    Holds,
    Refused(String),
}

impl JoinRequest {
    /// A request to join `cluster` with the ticket `invitation`.
    pub fn new(
        key: &SecretKey,
        name: Name,
        endpoints: Vec<SocketAddr>,
        cluster: &ClusterId,
        invitation: NodeId,
    ) -> Self {
        let proof = key.sign(SigningDomain::Ticket, &proof_message(cluster, invitation));
        Self { node: key.node_id(), name, endpoints, proof: proof.to_text() }
    }

    pub fn write(&self) -> Vec<u8> {
        // Encoding cannot fail; an empty request would be refused.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes a request and checks its signature.
    pub fn read(
        bytes: &[u8],
        cluster: &ClusterId,
        invitation: NodeId,
    ) -> Result<Self, JoinRequestError> {
        let request: Self =
            serde_json::from_slice(bytes).map_err(|_| JoinRequestError::Malformed)?;
        let proof = Signature::from_text(&request.proof).ok_or(JoinRequestError::Malformed)?;
        if request.node.verify(SigningDomain::Ticket, &proof_message(cluster, invitation), &proof) {
            Ok(request)
        } else {
            Err(JoinRequestError::Forged)
        }
    }
}

impl TicketCheck {
    pub fn write(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn read(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl JoinResponse {
    pub fn write(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn read(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

fn proof_message(cluster: &ClusterId, invitation: NodeId) -> Vec<u8> {
    [b"enter\0".as_slice(), cluster.as_bytes(), invitation.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use raptor_model::Genesis;
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn join_request_must_be_signed_with_the_key_of_its_node() {
        let (newcomer, other, ticket) = (key(1), key(2), key(3).node_id());
        let name: Name = "new".parse().unwrap();
        let cluster =
            Genesis { founder: other.node_id(), nonce: 1, name: name.clone() }.cluster_id();
        let request = JoinRequest::new(&newcomer, name, Vec::new(), &cluster, ticket);
        assert_eq!(JoinRequest::read(&request.write(), &cluster, ticket).unwrap(), request);
        assert_eq!(TicketCheck::read(&request.write()), None);
        assert_eq!(
            JoinRequest::read(&request.write(), &cluster, other.node_id()),
            Err(JoinRequestError::Forged)
        );
        let stolen = JoinRequest { node: other.node_id(), ..request };
        assert_eq!(
            JoinRequest::read(&stolen.write(), &cluster, ticket),
            Err(JoinRequestError::Forged)
        );
    }

    #[test]
    fn join_request_decoder_never_panics() {
        let cluster = Genesis { founder: key(1).node_id(), nonce: 1, name: "a".parse().unwrap() }
            .cluster_id();
        let ticket = key(3).node_id();
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = JoinRequest::read(bytes, &cluster, ticket);
            let _ = JoinResponse::read(bytes);
            let _ = TicketCheck::read(bytes);
        });
    }
}
