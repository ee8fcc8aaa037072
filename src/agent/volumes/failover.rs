//! Automatic failover of volumes (`docs/internals/data.md`).
//!
//! The owner of a volume keeps renewing a lease (`lease_holder`), and a [`fence`] kills its tasks
//! if the lease expires. The owner's standby and witness are the grantors (`grantor`). They renew
//! the lease, or give the data to the standby once the owner is unreachable. The standby keeps
//! that data unpacked (`warm_standby`).

pub mod fence;
pub(crate) mod grantor;
pub(crate) mod lease_holder;
mod warm_standby;

use crate::volumes::VolumeContext;

/// Renews this member's leases and watches the owners of other leases, for as long as the agent
/// runs.
pub(super) async fn run(agent: &VolumeContext) {
    let driver = &agent.driver;
    tokio::join!(
        driver.run(lease_holder::LeaseKeepers::new(agent)),
        driver.run(warm_standby::WarmStandbys::new(agent)),
        driver.run(grantor::OwnerWatchers::new(agent))
    );
}
