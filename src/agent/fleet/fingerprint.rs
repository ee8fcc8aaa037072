//! Detects which compute drivers work on this machine. All drivers are checked in parallel and
//! outside the event loop, because some are slow: Vagrant takes seconds to print its version.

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

/// The interval between driver checks while a rule finds no working driver. Docker may start after
/// the agent, or may have just been installed.
const SHORTAGE_INTERVAL: Duration = Duration::from_secs(20);

/// The delay before another attempt to publish this member's SSH key.
const KEY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The scope of each working compute type, keyed by the compute type's name.
type AvailableDrivers = BTreeMap<String, String>;

/// Periodically checks which drivers work on this machine, and publishes the result to the cluster.
pub(crate) struct DriverFingerprints {
    due_at: Moment,
    running_check: JoinSet<FingerprintResult>,
    /// The last published result.
    available: AvailableDrivers,
}

struct FingerprintResult {
    available: AvailableDrivers,
    /// Whether all SSH keys of this member are published.
    is_published: bool,
}

impl DriverFingerprints {
    pub(crate) fn new() -> Self {
        Self {
            due_at: Moment::START,
            running_check: JoinSet::new(),
            available: AvailableDrivers::new(),
        }
    }

    /// Cancels the running check and makes a new check due immediately. Call this when the
    /// configuration changes.
    pub(crate) fn restart_check(&mut self, now: Moment) {
        self.running_check = JoinSet::new();
        self.due_at = now;
    }

    /// Makes the next check due within [`SHORTAGE_INTERVAL`].
    pub(crate) fn check_soon(&mut self, now: Moment) {
        self.due_at = self.due_at.min(now + SHORTAGE_INTERVAL);
    }

    /// Collects the result of a finished check, and starts a new check if one is due.
    /// `is_local` is `true` if the compute type `local` creates machines on this host.
    ///
    /// This member's SSH key is published only if the cluster `has_rules`. Otherwise the member
    /// creates no machine, and must not get a login on those that a user creates.
    pub(crate) fn poll(
        &mut self,
        now: Moment,
        cluster: &Cluster,
        runner: &StepRunner,
        is_local: bool,
        has_rules: bool,
    ) {
        if let Some(Ok(result)) = self.running_check.try_join_next() {
            self.available = result.available;
            if !result.is_published {
                self.due_at = now + KEY_RETRY_INTERVAL;
            }
        }
        if now < self.due_at || !self.running_check.is_empty() {
            return;
        }
        self.due_at = now + CHECK_INTERVAL;
        self.running_check.spawn(check_drivers(
            cluster.clone(),
            runner.clone(),
            is_local,
            has_rules,
            self.available.clone(),
        ));
    }
}

/// Checks all drivers in parallel, and publishes the changes as the results arrive. Until a
/// driver's check has finished, its previous result in `available` is used.
async fn check_drivers(
    cluster: Cluster,
    runner: StepRunner,
    is_local: bool,
    has_rules: bool,
    mut available: AvailableDrivers,
) -> FingerprintResult {
    // Only a host that already has local machines may create more of them.
    let candidates: Vec<&String> = runner
        .executor()
        .config()
        .compute_types
        .iter()
        // A driver runs commands that the document specifies.
        .filter(|(_, compute_type)| {
            compute_type.available && runner.executor().config().accept.commands
        })
        .filter(|(_, compute_type)| compute_type.driver != LOCAL_DRIVER || is_local)
        .map(|(name, _)| name)
        .collect();
    available.retain(|name, _| candidates.contains(&name));

    let checks =
        candidates.iter().map(|name| async { (*name, check(&cluster, &runner, name).await) });
    let mut results: FuturesUnordered<_> = checks.collect();
    let mut is_published = true;
    while let Some((name, scope)) = results.next().await {
        let is_unchanged = match scope {
            Some(scope) => {
                if has_rules {
                    is_published &= runner.publish_ssh_key(name).await;
                }
                available.insert(name.clone(), scope.clone()) == Some(scope)
            }
            None => available.remove(name.as_str()).is_none(),
        };
        if !is_unchanged || results.is_empty() {
            let fact =
                Fact::DriverScopes { scopes: available.clone(), is_complete: results.is_empty() };
            cluster.announce_fact(fact).await;
        }
    }
    FingerprintResult { available, is_published }
}

/// Checks whether the driver of the compute type `name` works on this machine. Returns its scope
/// (the account or host whose machines it sees), or `None` if the driver does not work.
async fn check(cluster: &Cluster, runner: &StepRunner, name: &str) -> Option<String> {
    let executor = runner.executor();
    let driver = executor.driver(name).ok()?;
    if let Err(error) = driver.check().await {
        tracing::debug!(%error, "a driver does not work here");
        return None;
    }

    // The planner must know this before it may use the driver.
    let lacks = driver.makes_containers().await
        && !executor.allows_privileged_containers(runner.genesis.cluster_id());
    cluster.announce_fact(Fact::LacksConsent { compute_type: name.to_owned(), lacks }).await;

    Some(driver.scope().await.unwrap_or_default())
}
