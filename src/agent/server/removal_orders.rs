//! Records the orders of commands that remove machines, and reports their progress. The fleet
//! controller carries them out.

use raptor_api::fleet::{ChangeRemovalOrder, GetRemovalProgress, OrderChange};
use raptor_api::{AgentError, WriteRequest};
use raptor_model::removal_order::{RemovalOrder, RemovalProgress};
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;

use crate::server::context::AgentContext;
use crate::server::routes::Routes;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.json(change).json(progress)
}

async fn change(agent: AgentContext, request: ChangeRemovalOrder) -> Result<(), AgentError> {
    let order = fields::removal_order(request.order);
    let (note, change) = match request.change {
        OrderChange::Withdraw => ("end the order to remove machines", order.unset()),
        OrderChange::Record(removals) => {
            if agent.fleet_snapshot().await?.executor.is_none() {
                let message = "that member's configuration file is invalid";
                return Err(AgentError::Unavailable(message.to_owned()));
            }
            let record = RemovalOrder { by: Some(agent.me()), renewed_at: wall_clock(), removals };
            ("order the removal of machines", order.set(&record))
        }
        // The command learns from the progress that its order has expired.
        _ if !agent.cluster().document().removal_orders.contains_key(&request.order) => {
            return Ok(());
        }
        OrderChange::Renew => {
            if !agent.fleet_snapshot().await?.view.has_order(request.order) {
                return Ok(());
            }
            ("renew the order to remove machines", order.renewed_at().set(&wall_clock()))
        }
        OrderChange::Release(position) => {
            ("begin to remove a machine", order.is_released(position).set(&true))
        }
    };
    agent.cluster().write(WriteRequest { note: note.to_owned(), changes: vec![change] }).await
}

async fn progress(
    agent: AgentContext,
    request: GetRemovalProgress,
) -> Result<RemovalProgress, AgentError> {
    Ok(agent.fleet_snapshot().await?.view.removal_progress(request.0))
}
