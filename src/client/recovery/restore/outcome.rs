//! Waits for the apps of a restored cluster, and names what has not come back.

use std::time::Duration;

use raptor_api::ApiClient;
use raptor_model::{AppRecords, ClusterRecords};
use raptor_planner::services::status::{AppStatus, ServiceReport};
use raptor_sys::wait::announce_if_slow;
use tokio::time::{Instant, sleep};

use crate::apps::readiness::keeps_crashing;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::volumes::offsite::unreplicated_data;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long to wait for the next service while tasks are starting. A new server has no images yet.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to wait for the next service while no task is starting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until the services of all `apps` are ready, or make no progress any more. Returns a message
/// for each service that is not ready.
///
/// # Errors
///
/// Fails if the user interrupts.
pub(super) async fn wait_for_apps(
    client: &ApiClient,
    apps: &AppRecords,
    interrupt: &Interrupt,
) -> Result<Vec<String>, CommandError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        missing = announce_if_slow("the apps to become ready", poll(client, apps)) => Ok(missing),
        () = interrupt.raised() => {
            let hint = "the apps keep starting; run `raptor services` to follow them";
            Err(CommandError::interrupted().with_hint(hint))
        }
    }
}

async fn poll(client: &ApiClient, apps: &AppRecords) -> Vec<String> {
    let mut fewest = usize::MAX;
    let mut progressed_at = Instant::now();
    let mut started_at = Instant::now();
    loop {
        // The coordinator may change while the members settle, and the next request then works.
        let statuses = client.apps().await.unwrap_or_default();
        let missing = describe_unready(apps, &statuses);
        if missing.len() < fewest {
            fewest = missing.len();
            progressed_at = Instant::now();
            started_at = Instant::now();
        }

        let unready = statuses
            .iter()
            .flat_map(|status| &status.services)
            .filter(|service| is_awaited(service));
        if unready.flat_map(|service| &service.tasks).any(|task| !keeps_crashing(task)) {
            started_at = Instant::now();
        }
        if missing.is_empty()
            || started_at.elapsed() > IDLE_TIMEOUT
            || progressed_at.elapsed() > START_TIMEOUT
        {
            return missing;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_awaited(service: &ServiceReport) -> bool {
    service.job.is_none() && service.wants_tasks() && !service.is_ready()
}

fn describe_unready(apps: &AppRecords, statuses: &[AppStatus]) -> Vec<String> {
    let mut messages = Vec::new();
    for app in apps.keys() {
        let status = statuses.iter().find(|status| status.app == *app);
        let Some(status) = status.filter(|status| !status.services.is_empty()) else {
            messages.push(format!("{app} is not running; run `raptor status` to see why"));
            continue;
        };
        for service in status.services.iter().filter(|service| is_awaited(service)) {
            let cause = if service.note.is_empty() {
                "run `raptor status` to see why"
            } else {
                &service.note
            };
            messages.push(format!("{app}/{} is not ready: {cause}", service.service));
        }
    }
    messages
}

/// Describes what the cluster in `document` had, and no backup can bring back.
pub(super) fn describe_losses(document: &ClusterRecords) -> Vec<String> {
    let mut losses = Vec::new();
    for data in unreplicated_data(document) {
        losses.push(format!("the backup does not include {data}"));
    }
    for (app, record) in document.deployed_apps() {
        for service in record.intent.public_ports.keys() {
            losses.push(format!(
                "the consent for the public ports of {app}/{service} applied to the old machines; \
                 deploy {app} again to open them on the new machines"
            ));
        }
    }
    losses
}
