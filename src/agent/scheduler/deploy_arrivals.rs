//! Remembers when each app's latest deploy reached this member.
//!
//! The time in the document cannot tell that. It comes from the operator's clock, and precedes the
//! uploads.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::{AppName, AppRecords, Attempt};
use raptor_sys::sync::lock;
use tokio::time::Instant;

/// The time at which this member first saw each app's desired deploy attempt. Clones share their
/// state.
#[derive(Clone, Default)]
pub(crate) struct DeployArrivals {
    by_app: Arc<Mutex<BTreeMap<AppName, Arrival>>>,
}

struct Arrival {
    attempt: Attempt,
    at: Instant,
}

impl DeployArrivals {
    /// Records the current time for each desired attempt in `records` that is new, and forgets all
    /// other attempts.
    pub(crate) fn record_new_attempts(&self, records: &AppRecords) {
        let mut by_app = lock(&self.by_app);
        by_app.retain(|app, arrival| {
            records.get(app).is_some_and(|record| record.intent.desired == arrival.attempt)
        });
        for (app, record) in records {
            by_app.entry(app.clone()).or_insert_with(|| Arrival {
                attempt: record.intent.desired.clone(),
                at: Instant::now(),
            });
        }
    }

    /// Returns for how long this member has known that `attempt` is desired, or zero if it has not
    /// been recorded yet.
    pub(crate) fn age(&self, app: &AppName, attempt: &Attempt) -> Duration {
        match lock(&self.by_app).get(app) {
            Some(arrival) if arrival.attempt == *attempt => arrival.at.elapsed(),
            _ => Duration::ZERO,
        }
    }
}
