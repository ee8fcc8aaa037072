//! Decides which machines can connect.

use std::net::Ipv6Addr;

use raptor_model::NodeId;

/// The members of the cluster. Every new connection asks again, so a change applies at once. To close
/// existing connections use
/// [`drop_untrusted`](crate::stream::endpoint::StreamEndpoint::drop_untrusted).
///
/// The endpoint calls this while it holds locks. Implementations must not call the endpoint or wait for it.
pub trait TrustPolicy: Send + Sync {
    /// Whether `node` is a member.
    fn is_trusted(&self, node: NodeId) -> bool;

    /// The member with this mesh address.
    fn node_at(&self, address: Ipv6Addr) -> Option<NodeId>;
}
