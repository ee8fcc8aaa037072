//! Automatic failover of volumes (`docs/internals/data.md`).
//!
//! The owner of a volume keeps renewing a lease (`lease_holder`), and a [`fence`] kills its tasks
//! if the lease expires. The owner's standby and witness are the grantors (`grantor`). They renew
//! the lease, or give the data to the standby once the owner is unreachable (`decider`). The standby keeps
//! that data unpacked (`warm_standby`). The witness is a third member, or a backup `bucket` that has
//! passed the `bucket_tests`. Before a planned `shutdown`, the owner moves the data itself.

mod bucket;
mod bucket_tests;
mod decider;
pub mod fence;
pub(crate) mod grantor;
pub(crate) mod lease_holder;
pub(crate) mod shutdown;
mod warm_standby;

use crate::volumes::VolumeContext;

/// Renews this member's leases and watches the owners of other leases, for as long as the agent
/// runs.
pub(super) async fn run(agent: &VolumeContext) {
    let driver = &agent.driver;
    tokio::join!(
        driver.run(lease_holder::LeaseKeepers::new(agent)),
        driver.run(bucket_tests::BucketTesters::new(agent)),
        driver.run(warm_standby::WarmStandbys::new(agent)),
        driver.run(decider::OwnerWatchers::new(agent))
    );
}
