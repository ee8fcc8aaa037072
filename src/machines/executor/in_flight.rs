//! Counts the machines of a batch that are still being created. A new machine may only be able to reach
//! others of its batch, so it keeps waiting while any are in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::OwnedSemaphorePermit;

#[derive(Debug, Clone, Default)]
pub(super) struct InFlight(Arc<AtomicUsize>);

impl InFlight {
    /// Counts one machine until the returned guard is dropped.
    pub(super) fn enter(&self) -> InFlightGuard {
        self.0.fetch_add(1, Ordering::Relaxed);
        InFlightGuard { in_flight: self.clone(), permit: None }
    }

    /// True while any machine is in progress or queued.
    pub(super) fn is_working(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// One machine in progress. It is dropped when the machine only waits for the members.
#[derive(Debug)]
pub(super) struct InFlightGuard {
    in_flight: InFlight,
    /// Limits how many machines are handled at the same time.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.in_flight.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_in_flight_until_the_last_guard_is_dropped() {
        let in_flight = InFlight::default();
        let (one, two) = (in_flight.enter(), in_flight.enter());
        drop(one);
        assert!(in_flight.is_working());
        drop(two);
        assert!(!in_flight.is_working());
    }
}
