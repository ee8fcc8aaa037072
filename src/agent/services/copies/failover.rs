//! Automatic failover (decision 42). As an owner, a member renews its lease ([`holder`]), and a [`fence`]
//! ends its tasks if that fails. As a [`grantor`], it renews the leases of others, or gives their data to the
//! standby.

mod fence;
mod grantor;
mod holder;

use crate::AgentContext;

pub use fence::serve_fence;
pub(crate) use fence::start_fence;
pub(crate) use grantor::GrantedLeases;
pub(in crate::services) use holder::lease_path;
pub(crate) use holder::suspend_for_removal;
pub(super) use holder::{Holders, suspend};

/// Runs as long as the agent.
pub(super) async fn run(agent: &AgentContext) {
    let driver = agent.driver();
    tokio::join!(
        driver.run(holder::LeaseKeepers::new(agent)),
        driver.run(grantor::OwnerWatchers::new(agent))
    );
}
