//! Keeps new programs away from an app's volumes during a pause or a restore, and new data away from a member
//! that is being removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::NodeId;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::time::{Instant, sleep, sleep_until};

/// How long a program may take to start after it has passed. `exec` fails in a paused container.
const START_TIME: Duration = Duration::from_millis(1500);

/// One for each app.
#[derive(Clone, Default)]
pub(crate) struct Gates {
    by_app: Arc<Mutex<BTreeMap<String, Arc<RwLock<()>>>>>,
    refuses_data_until: Arc<Mutex<Option<Instant>>>,
}

impl Gates {
    fn of(&self, app: &str) -> Arc<RwLock<()>> {
        let mut gates = lock(&self.by_app);
        gates.retain(|_, gate| Arc::strong_count(gate) > 1);
        Arc::clone(gates.entry(app.to_owned()).or_default())
    }

    /// Waits until the gate is open, and keeps it so for a moment.
    pub(crate) async fn pass(&self, app: &str) {
        let open = self.of(app).read_owned().await;
        spawn(async move {
            sleep(START_TIME).await;
            drop(open);
        });
    }

    /// Makes this member accept no new data for `duration`.
    pub(crate) fn refuse_data_for(&self, duration: Duration) {
        *lock(&self.refuses_data_until) = Some(Instant::now() + duration);
    }

    /// Returns `None` if this member accepts data.
    pub(crate) fn end_of_refusal(&self) -> Option<Instant> {
        lock(&self.refuses_data_until).filter(|end| *end > Instant::now())
    }

    /// Waits until this member accepts data.
    pub(crate) async fn wait_until_data_is_accepted(&self) {
        while let Some(end) = self.end_of_refusal() {
            sleep_until(end).await;
        }
    }

    /// It opens again when the result is dropped.
    pub(crate) async fn close(&self, app: &str) -> OwnedRwLockWriteGuard<()> {
        self.of(app).write_owned().await
    }
}

/// The file of [`lease_file`]. `services` is that folder of the home. The fence knows containers by its name,
/// so no other member of this computer has the same.
pub(crate) fn lease_path(services: &Path, me: NodeId, app: &str) -> PathBuf {
    services.join("memory").join(format!("lease.{me}.{app}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusal_of_data_expires_after_its_last_renewal() {
        let gates = Gates::default();
        let started = Instant::now();
        gates.refuse_data_for(Duration::from_secs(60));

        let renewal = async {
            sleep(Duration::from_secs(30)).await;
            gates.refuse_data_for(Duration::from_secs(60));
        };
        tokio::join!(gates.wait_until_data_is_accepted(), renewal);

        assert_eq!(started.elapsed().as_secs(), 90);
    }
}
