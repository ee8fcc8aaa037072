//! Automatic failover (decision 42). As an owner, a member renews its lease ([`holder`]), and a [`fence`]
//! ends its tasks if that fails. As a [`grantor`], it renews the leases of others, or gives their data to the
//! standby.

pub mod fence;
pub(crate) mod grantor;
pub(crate) mod holder;

use crate::volumes::VolumeContext;

/// Runs as long as the agent.
pub(super) async fn run(agent: &VolumeContext) {
    let driver = &agent.driver;
    tokio::join!(
        driver.run(holder::LeaseKeepers::new(agent)),
        driver.run(grantor::OwnerWatchers::new(agent))
    );
}
