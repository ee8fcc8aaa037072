//! Delays the start of tasks and commands while an app's volumes are paused or restored, and keeps
//! new data off a member that is being removed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raptor_model::{AppName, NodeId};
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::time::{Instant, sleep, sleep_until};

/// How long an app's gate is held open after a caller has passed it, so that the caller's process
/// can start before a snapshot pauses the app. `exec` fails in a paused container.
const START_TIME: Duration = Duration::from_millis(1500);

/// One gate for each app. While an app's gate is closed, no task or command of that app can start.
#[derive(Clone, Default)]
pub(crate) struct StartGates {
    /// The gates that are in use, keyed by app name. A write lock closes a gate.
    by_app: Arc<Mutex<BTreeMap<AppName, Arc<RwLock<()>>>>>,
    refuses_data_until: Arc<Mutex<Option<Instant>>>,
}

impl StartGates {
    fn gate_of(&self, app: &AppName) -> Arc<RwLock<()>> {
        let mut gates = lock(&self.by_app);
        gates.retain(|_, gate| Arc::strong_count(gate) > 1);
        Arc::clone(gates.entry(app.to_owned()).or_default())
    }

    /// Waits until the gate of `app` is open, and then keeps the gate open for [`START_TIME`].
    pub(crate) async fn wait_and_hold_open(&self, app: &AppName) {
        let open = self.gate_of(app).read_owned().await;
        spawn(async move {
            sleep(START_TIME).await;
            drop(open);
        });
    }

    /// Makes this member accept no new data for `duration`.
    pub(crate) fn reject_data_for(&self, duration: Duration) {
        *lock(&self.refuses_data_until) = Some(Instant::now() + duration);
    }

    /// Returns when this member will accept new data again, or `None` if it accepts data now.
    pub(crate) fn rejects_data_until(&self) -> Option<Instant> {
        lock(&self.refuses_data_until).filter(|end| *end > Instant::now())
    }

    /// Waits until this member accepts data.
    pub(crate) async fn wait_until_data_is_accepted(&self) {
        while let Some(end) = self.rejects_data_until() {
            sleep_until(end).await;
        }
    }

    /// Closes the gate of `app` until the returned guard is dropped.
    pub(crate) async fn close(&self, app: &AppName) -> OwnedRwLockWriteGuard<()> {
        self.gate_of(app).write_owned().await
    }
}

/// Returns the path of the file that holds the lease on the volumes of `app`. `services` is the
/// directory of that name in raptor's home directory.
///
/// The fence finds containers by the name of this file, so the name differs for each member on a
/// host.
pub(crate) fn lease_path(services: &Path, me: NodeId, app: &AppName) -> PathBuf {
    services.join("memory").join(format!("lease.{me}.{app}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rejection_of_data_expires_after_its_last_renewal() {
        let gates = StartGates::default();
        let started = Instant::now();
        gates.reject_data_for(Duration::from_secs(60));

        let renewal = async {
            sleep(Duration::from_secs(30)).await;
            gates.reject_data_for(Duration::from_secs(60));
        };
        tokio::join!(gates.wait_until_data_is_accepted(), renewal);

        assert_eq!(started.elapsed().as_secs(), 90);
    }
}
