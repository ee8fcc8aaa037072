//! Checks the spare hosts in the background, and publishes which of them this member could add to
//! the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::fleet::VisitPurpose;
use raptor_machines::compute::pool::PoolDriver;
use raptor_model::Purpose;
use raptor_model::pool::{SpareHost, SpareState, machine_on};
use raptor_model::time::backoff;
use raptor_planner::machines::FleetView;
use tokio::task::{AbortHandle, JoinSet};

use crate::cluster::Cluster;
use crate::cluster::facts::Fact;
use crate::fleet::step_runner::StepRunner;

const RETRY_MIN: Duration = Duration::from_secs(1);

/// The maximum delay between checks of a spare host that is off, or is about to be released.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The interval between checks of a reachable spare host. Each check adds a line to the host's log,
/// and fail2ban counts rejected logins.
const CHECK_INTERVAL: Duration = Duration::from_secs(150);

/// Runs one background task for each spare host, which checks the host's state.
#[derive(Default)]
pub(crate) struct SpareHostMonitor {
    watches: BTreeMap<String, WatchedHost>,
    tasks: JoinSet<()>,
}

struct WatchedHost {
    host: SpareHost,
    is_used: bool,
    task: AbortHandle,
}

impl SpareHostMonitor {
    /// Starts and stops tasks to match the configured spare hosts. A host is checked immediately
    /// when it is added again or released.
    pub(crate) fn update(
        &mut self,
        view: &FleetView,
        runner: Option<&StepRunner>,
        cluster: &Cluster,
    ) {
        while self.tasks.try_join_next().is_some() {}

        let hosts = &view.sources.spare_hosts;
        let is_used = |name: &str| machine_on(&view.machines, name).is_some();
        let is_outdated = |name: &String, watch: &mut WatchedHost| {
            hosts.get(name) != Some(&watch.host) || is_used(name) != watch.is_used
        };
        for (name, watch) in self.watches.extract_if(.., is_outdated) {
            watch.task.abort();
            if !hosts.contains_key(&name) {
                let cluster = cluster.clone();
                self.tasks.spawn(async move { publish(&cluster, &name, None).await });
            }
        }

        let is_full_member =
            view.members.get(&view.me).is_some_and(|own| own.role.may(Purpose::ManageMachines));
        let Some(runner) = runner else { return };
        if !is_full_member || !runner.executor().config().accept.commands {
            return;
        }

        for (name, host) in hosts {
            if !self.watches.contains_key(name) {
                let is_used = is_used(name);
                let pool = runner.executor().pool_driver();
                let task = self.tasks.spawn(watch(pool, name.clone(), is_used, cluster.clone()));
                self.watches
                    .insert(name.clone(), WatchedHost { host: host.clone(), is_used, task });
            }
        }
    }
}

async fn watch(pool: PoolDriver, name: String, is_used: bool, cluster: Cluster) {
    publish(&cluster, &name, None).await;

    // A host that is a member needs a visit only to complete a key rotation.
    if is_used {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if pool.decrypt_keyring().is_ok_and(|keyring| keyring.has_older_keys()) {
                pool.visit_host(&name, cluster.id(), VisitPurpose::Check).await;
            }
        }
    }

    let mut retries = 0;
    while let Some(finding) = pool.visit_host(&name, cluster.id(), VisitPurpose::Check).await {
        tracing::debug!(host = name, state = %finding.state, finding.detail, "checked a spare host");
        publish(&cluster, &name, Some(finding.state)).await;

        let pause = match finding.state {
            SpareState::Unreachable | SpareState::Unknown | SpareState::Claimed => {
                backoff(RETRY_MIN, RETRY_MAX, retries)
            }
            _ => CHECK_INTERVAL,
        };
        retries = if pause == CHECK_INTERVAL { 0 } else { retries.saturating_add(1) };
        tokio::time::sleep(pause).await;
    }
}

async fn publish(cluster: &Cluster, name: &str, state: Option<SpareState>) {
    cluster.announce_fact(Fact::SpareHost { name: name.to_owned(), state }).await;
}
