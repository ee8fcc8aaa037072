//! The interface between an agent and the gateway of its host.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use raptor_gateway::client::GatewayClientError;
use raptor_machines::config::GatewayConfig;
use raptor_model::gateway::{
    GatewayNetwork, GatewayStatus, Listener, ListenerReport, Ownership, ResolvableServiceNames,
    WorkerAccess,
};
use raptor_model::{NodeId, TaskId, Timestamp};

/// The routing table that a member gives to the gateway of its host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GatewayTable {
    /// The ports to listen on, with their routes. If two listeners want the same port, the first
    /// gets it.
    pub listeners: Vec<Listener>,
    /// The members that are considered dead. The gateway closes its connections to them.
    pub dead: BTreeSet<NodeId>,
    /// The evictions and the owners of data, from which the gateway finds superseded backends.
    pub ownership: Ownership,
    /// When this member was admitted to the cluster.
    pub added_at: Option<Timestamp>,
    /// What each worker may reach through the gateway.
    pub workers: BTreeMap<NodeId, WorkerAccess>,
    /// The facts about this member's network that the gateway needs.
    pub machine: GatewayNetwork,
    /// The cluster's gateway settings.
    pub config: GatewayConfig,
    /// The service names that each running container resolves to the gateway.
    pub containers: Vec<ResolvableServiceNames>,
    /// The tasks that open host ports themselves. The table changes when such a task is removed,
    /// which makes the gateway retry a port that was in use immediately.
    pub port_owners: BTreeSet<TaskId>,
}

/// A member's connection to the gateway of its host.
#[async_trait]
pub trait Gateway: Send + Sync {
    /// Replaces everything that this member publishes with `table`, and returns the state of each
    /// listener.
    async fn put(&self, table: &GatewayTable) -> Result<Vec<ListenerReport>, GatewayClientError>;

    /// Returns the gateway's current routes and their counters.
    async fn status(&self) -> Result<GatewayStatus, GatewayClientError>;

    /// Waits until the gateway's process has exited.
    async fn ended(&self);
}
