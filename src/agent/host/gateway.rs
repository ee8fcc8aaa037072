//! The interface between an agent and the gateway of its host.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use raptor_gateway::client::GatewayClientError;
use raptor_machines::config::GatewayConfig;
use raptor_model::gateway::{
    ContainerNames, GatewayMachine, GatewayStatus, Listener, ListenerReport, WorkerAccess,
};
use raptor_model::{NodeId, TaskId};

/// What this member asks of the gateway.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GatewayTable {
    pub listeners: Vec<Listener>,
    /// What is open to these members ends.
    pub dead: BTreeSet<NodeId>,
    pub workers: BTreeMap<NodeId, WorkerAccess>,
    pub machine: GatewayMachine,
    pub config: GatewayConfig,
    pub containers: Vec<ContainerNames>,
    /// The tasks that open ports of the machine themselves. The end of one makes a new table, so the gateway
    /// tries a taken port again at once.
    pub port_owners: BTreeSet<TaskId>,
}

#[async_trait]
pub trait Gateway: Send + Sync {
    /// Replaces all that this member publishes.
    async fn put(&self, table: &GatewayTable) -> Result<Vec<ListenerReport>, GatewayClientError>;

    async fn status(&self) -> Result<GatewayStatus, GatewayClientError>;

    async fn ended(&self);
}
