//! What becomes of the requests of machines that failed. A request whose machine certainly does not exist is
//! withdrawn. Any other is marked for removal: it holds up no rule, and its machine can still be found.
//! A command that is killed can do neither, so rules count its requests only while it renews them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use raptor_api::{ApiClient, fields};
use raptor_model::{FieldChange, MachineRecord, MachineRecords, RemovalMark, RequestId};
use raptor_sys::clock::wall_clock;

use crate::compute::LOCAL_DRIVER;
use crate::executor::batch::{
    BootstrapGate, MachineOutcome, MachineToAdd, tombstone_changes, write,
};
use crate::executor::{MachineExecutor, PendingCluster};
use crate::provision::{Leftover, Rollback};
use crate::ssh::{Command, Host, InstallPaths};

const REASON: &str = "it could not be created";

/// Together well below the 30 s for which rules count a request.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// Lines of a log that are shown before its machine is destroyed.
const LOG_LINES: usize = 12;

/// The machine may be the reason of the failure, so its log is not awaited for long.
pub(super) const LOG_TIMEOUT: Duration = Duration::from_secs(5);

impl MachineExecutor {
    /// Asks each driver of `jobs` whether it can create machines. Call it before anything is recorded.
    pub async fn check_drivers(&self, jobs: &[MachineToAdd]) -> Result<()> {
        for (name, driver) in self.computes(jobs)? {
            // It needs nothing but the home.
            if self.config().compute_types.get(&name).is_some_and(|it| it.driver == LOCAL_DRIVER) {
                continue;
            }
            driver.check().await.with_context(|| format!("cannot create {name} machines"))?;
        }
        Ok(())
    }

    /// Updates the requests in this home after a batch that founded no cluster. Returns true if none is left
    /// that a later command needs.
    pub(super) fn settle_pending(&self, outcomes: &mut [MachineOutcome]) -> bool {
        let is_over = outcomes.iter().all(|outcome| {
            outcome.failure.as_ref().is_some_and(|failure| failure.rollback.is_raptor_gone())
        });
        let Ok(Some(mut pending)) = PendingCluster::load(self.home(), self.cluster()) else {
            return is_over;
        };
        for (request_id, rollback) in failed(outcomes) {
            if rollback.left.is_empty() {
                pending.machines.remove(&request_id);
            } else if let Some(record) = pending.machines.get_mut(&request_id) {
                record.lifecycle.removal = Some(mark());
            }
        }
        if let Err(error) = pending.save(self.home()) {
            tracing::warn!(%error, "cannot update the machine requests");
        }
        is_over && pending.machines.is_empty()
    }
}

/// Awaits `work`, and meanwhile renews those of the `requests` whose machines have not joined.
pub(super) async fn renewing<T>(
    gate: &BootstrapGate,
    requests: &MachineRecords,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(done) = tokio::time::timeout(RENEW_INTERVAL, &mut work).await {
            return done;
        }
        if let Some(client) = gate.client().filter(|_| !requests.is_empty()) {
            let _ = tokio::time::timeout(RENEW_TIMEOUT, renew(&client, requests)).await;
        }
    }
}

async fn renew(client: &ApiClient, requests: &MachineRecords) -> Result<()> {
    let mut open = client.machines().await?;
    open.retain(|id, record| requests.contains_key(id) && record.node.is_none());
    if open.is_empty() {
        return Ok(());
    }
    let renewed = |id: &RequestId| fields::machine(*id).renewed_at().set(&wall_clock());
    let changes: Vec<_> = open.keys().map(renewed).collect();
    write(client, "machines are still being created", changes).await
}

/// Updates those of the `requests` in the document that failed.
pub(super) async fn settle(
    client: &ApiClient,
    requests: &MachineRecords,
    outcomes: &mut [MachineOutcome],
) {
    for (request_id, rollback) in failed(outcomes) {
        let Some(record) = requests.get(&request_id) else { continue };
        let (name, is_gone) = (&record.name, rollback.left.is_empty());
        let changes = changes(request_id, record, is_gone);
        match write(client, &format!("machine {name} failed"), changes).await {
            Ok(()) if is_gone => rollback.undone.push("the machine request".to_owned()),
            Ok(()) => {}
            Err(_) => rollback.left.push(Leftover::Record { name: name.clone() }),
        }
    }
}

fn failed(outcomes: &mut [MachineOutcome]) -> Vec<(RequestId, &mut Rollback)> {
    let all = outcomes.iter_mut();
    all.filter_map(|one| Some((one.request_id?, &mut one.failure.as_mut()?.rollback))).collect()
}

fn changes(request_id: RequestId, record: &MachineRecord, is_gone: bool) -> Vec<FieldChange> {
    if is_gone {
        return tombstone_changes(request_id, &record.tombstone(wall_clock(), REASON, true));
    }
    vec![fields::machine(request_id).removal().set(&mark())]
}

fn mark() -> RemovalMark {
    RemovalMark { reason: REASON.to_owned(), at: wall_clock(), failed: true }
}

pub(super) fn last_lines(log: &str) -> Vec<String> {
    let skipped = log.lines().count().saturating_sub(LOG_LINES);
    log.lines().skip(skipped).map(str::to_owned).collect()
}

/// The end of the agent's log, or of the provisioning log if no agent has run.
pub(super) async fn log_end_on(host: &dyn Host, needs_sudo: bool) -> Vec<String> {
    let layout = InstallPaths::default();
    let (agent, provisioning) = (format!("{}/agent/agent.log", layout.home()), layout.log());
    let script = r#"tail -c 8192 "$1" || tail -c 8192 "$2""#;
    let mut command =
        Command::new(["sh", "-c", script, "sh", agent.as_str(), provisioning.as_str()]);
    command.sudo = needs_sudo;
    match tokio::time::timeout(LOG_TIMEOUT, host.run(command)).await {
        Ok(Ok(output)) => last_lines(&String::from_utf8_lossy(&output.stdout)),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn request_is_withdrawn_only_if_its_machine_is_certainly_gone() {
        let request_id = RequestId::from_bytes([1; 10]);
        let record: MachineRecord = serde_json::from_value(json!({
            "name": "a", "compute_type": "hetzner", "server_type": "headless",
            "created_at": "2026-11-21T07:30:00Z",
        }))
        .unwrap();
        let withdrawn = changes(request_id, &record, true);
        assert!(matches!(withdrawn.last(), Some(FieldChange::Unset { .. })), "{withdrawn:?}");
        let marked = changes(request_id, &record, false);
        let [FieldChange::Set { path, .. }] = marked.as_slice() else { panic!("{marked:?}") };
        assert_eq!(path.to_string(), format!("machines.{request_id}.removal"));
    }

    #[test]
    fn only_the_end_of_a_log_is_shown() {
        let log = "early\n".repeat(100) + "the cause\n";
        let lines = last_lines(&log);
        assert_eq!((lines.len(), lines.last().unwrap().as_str()), (LOG_LINES, "the cause"));
    }
}
