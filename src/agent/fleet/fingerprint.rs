//! Finds out which drivers work on this machine. It asks all drivers in parallel and outside the event loop,
//! because some are slow: Vagrant takes seconds to print its version.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use raptor_machines::compute::LOCAL_DRIVER;
use raptor_model::Moment;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::cluster::facts::Fact;
use crate::fleet::step_runner::StepRunner;

const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The same while a rule finds no source: Docker may start after the agent, or may have just been installed.
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(20);

/// Pause before another attempt to publish this member's SSH key.
const KEY_INTERVAL: Duration = Duration::from_secs(5);

/// Working compute types, and the scope of each.
type AvailableDrivers = BTreeMap<String, String>;

pub(crate) struct DriverFingerprints {
    due_at: Moment,
    asking: JoinSet<FingerprintResult>,
    /// The last published result.
    available: AvailableDrivers,
}

struct FingerprintResult {
    available: AvailableDrivers,
    /// True if all SSH keys of this member are published.
    is_published: bool,
}

impl DriverFingerprints {
    pub(crate) fn new() -> Self {
        Self { due_at: Moment::START, asking: JoinSet::new(), available: AvailableDrivers::new() }
    }

    /// The configuration has changed: discards the running check and starts again.
    pub(crate) fn renew(&mut self, now: Moment) {
        self.asking = JoinSet::new();
        self.due_at = now;
    }

    pub(crate) fn hurry(&mut self, now: Moment) {
        self.due_at = self.due_at.min(now + SHORTAGE_INTERVAL);
    }

    /// Starts a round if it is due. `is_local` is true if the compute type `local` creates machines on this
    /// computer.
    pub(crate) fn poll(
        &mut self,
        now: Moment,
        cluster: &Cluster,
        runner: &StepRunner,
        is_local: bool,
    ) {
        if let Some(Ok(asked)) = self.asking.try_join_next() {
            self.available = asked.available;
            if !asked.is_published {
                self.due_at = now + KEY_INTERVAL;
            }
        }
        if now < self.due_at || !self.asking.is_empty() {
            return;
        }
        self.due_at = now + CHECK_INTERVAL;
        self.asking.spawn(ask(cluster.clone(), runner.clone(), is_local, self.available.clone()));
    }
}

/// Asks all drivers and publishes the result after each answer. Until a driver has answered, its last result
/// (`available`) is used.
async fn ask(
    cluster: Cluster,
    runner: StepRunner,
    is_local: bool,
    mut available: AvailableDrivers,
) -> FingerprintResult {
    // Only computers that already have local machines can create more, not every machine.
    let candidates: Vec<&String> = runner
        .executor()
        .config()
        .compute_types
        .iter()
        // A driver runs the programs that the document names.
        .filter(|(_, compute_type)| {
            compute_type.available && runner.executor().config().accept.commands
        })
        .filter(|(_, compute_type)| compute_type.driver != LOCAL_DRIVER || is_local)
        .map(|(name, _)| name)
        .collect();
    available.retain(|name, _| candidates.contains(&name));
    let asks =
        candidates.iter().map(|name| async { (*name, check(&cluster, &runner, name).await) });
    let mut answers: FuturesUnordered<_> = asks.collect();
    let mut is_published = true;
    while let Some((name, scope)) = answers.next().await {
        let is_as_before = match scope {
            Some(scope) => {
                is_published &= runner.publish_key(name).await;
                available.insert(name.clone(), scope.clone()) == Some(scope)
            }
            None => available.remove(name.as_str()).is_none(),
        };
        if !is_as_before || answers.is_empty() {
            let fact = Fact::Drives { scopes: available.clone(), is_complete: answers.is_empty() };
            cluster.announce(fact).await;
        }
    }
    FingerprintResult { available, is_published }
}

/// Returns the scope of a driver's machines, or `None` if the driver does not work here.
async fn check(cluster: &Cluster, runner: &StepRunner, name: &str) -> Option<String> {
    let executor = runner.executor();
    let driver = executor.compute(name).ok()?;
    if let Err(error) = driver.check().await {
        tracing::debug!(%error, "a driver does not work here");
        return None;
    }

    // The planner must know this before it may use the driver.
    let lacks =
        driver.makes_containers().await && !executor.allows_nesting(runner.genesis.cluster_id());
    cluster.announce(Fact::LacksConsent { compute_type: name.to_owned(), lacks }).await;

    Some(driver.scope().await.unwrap_or_default())
}
