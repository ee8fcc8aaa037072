//! The fake gateway. It keeps the agent's last table, and has no open connections.

use std::net::SocketAddr;
use std::time::Duration;

use async_trait::async_trait;
use raptor_agent::host::gateway::{Gateway, GatewayTable};
use raptor_gateway::client::GatewayClientError;
use raptor_model::TaskId;
use raptor_model::gateway::{BackendState, GatewayStatus, Listener, ListenerReport};
use tokio::time::{sleep, timeout};

use super::Machine;
use super::engine::TaskEventKind;
use crate::history::Fault;

/// Stands for the port that the real gateway chooses if a listener names none.
const ANY_PORT: u16 = 40_000;
/// The same timeout as in the real client.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

impl Machine {
    /// Whether the gateway would send a new request to this task of its machine.
    pub fn routes_to(&self, task: &TaskId) -> bool {
        has_backend(&self.state().gateway_table, task, BackendState::Ready)
    }

    fn apply_table(&self, table: &GatewayTable) {
        let before = std::mem::replace(&mut self.state().gateway_table, table.clone());
        let mut engine = self.engine();
        let drained = engine.running().filter(|task| {
            !task.is_stopping()
                && has_backend(&before, &task.spec.id, BackendState::Ready)
                && has_backend(table, &task.spec.id, BackendState::Draining)
        });
        let events: Vec<_> = drained.map(|task| task.event(TaskEventKind::Draining)).collect();
        engine.events.extend(events);
    }
}

fn has_backend(table: &GatewayTable, task: &TaskId, state: BackendState) -> bool {
    let routes = table.listeners.iter().flat_map(|listener| &listener.routes);
    let mut backends = routes.flat_map(|route| &route.backends);
    backends.any(|backend| backend.state == state && backend.task == task.to_string())
}

#[async_trait]
impl Gateway for Machine {
    async fn put(&self, table: &GatewayTable) -> Result<Vec<ListenerReport>, GatewayClientError> {
        self.call_delay(Fault::HangGateway).await;
        if self.has(Fault::SlowGateway) {
            sleep(Duration::from_millis(self.random(500..4000))).await;
        }
        self.apply_table(table);

        let report = |listener: &Listener| ListenerReport {
            name: listener.name.clone(),
            address: Some(SocketAddr::new(listener.address, listener.port.unwrap_or(ANY_PORT))),
            ..ListenerReport::default()
        };
        Ok(table.listeners.iter().map(report).collect())
    }

    async fn status(&self) -> Result<GatewayStatus, GatewayClientError> {
        let response = timeout(RESPONSE_TIMEOUT, self.call_delay(Fault::HangGateway)).await;
        response.map_err(|elapsed| GatewayClientError::NoResponse(elapsed.into()))?;
        Ok(GatewayStatus::default())
    }

    async fn ended(&self) {
        std::future::pending::<()>().await;
    }
}
