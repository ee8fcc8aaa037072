//! Cleans up the machine requests of a batch whose machines could not be created.
//!
//! If the machine certainly does not exist, its request is withdrawn. Otherwise the request is
//! marked for removal: it then blocks no rule, and its machine can still be found. A command that
//! is killed can do neither, so rules count a command's requests only while the command renews
//! them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use raptor_api::ApiClient;
use raptor_model::{FieldChange, MachineRecord, MachineRecords, RemovalMark, RequestId};
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;

use crate::compute::LOCAL_DRIVER;
use crate::executor::batch::job::{MachineOutcome, MachineToAdd};
use crate::executor::batch::{BootstrapGate, tombstone_changes, write_document_changes};
use crate::executor::{MachineExecutor, PendingCluster};
use crate::provision::{Leftover, Rollback};
use crate::ssh::{Command, Host, InstallPaths};

const REMOVAL_REASON: &str = "it could not be created";

/// How often open machine requests are renewed. Together with [`RENEW_TIMEOUT`], this stays well
/// below the 30 s for which rules count a request.
const RENEW_INTERVAL: Duration = Duration::from_secs(15);
const RENEW_TIMEOUT: Duration = Duration::from_secs(5);

/// How many lines of a machine's log are saved for the user before the machine is destroyed.
const LOG_LINES: usize = 12;

/// The timeout for reading a failed machine's log. It is short, because the machine may be
/// unresponsive.
pub(super) const LOG_TIMEOUT: Duration = Duration::from_secs(5);

impl MachineExecutor {
    /// Checks that each driver of `jobs` can create machines. Call this before any request is
    /// recorded.
    ///
    /// # Errors
    ///
    /// Fails if a driver cannot be opened or its check fails, for example because Docker is not
    /// running.
    pub async fn check_drivers(&self, jobs: &[MachineToAdd]) -> Result<()> {
        for (name, driver) in self.open_drivers_for(jobs)? {
            // The local driver needs nothing but the home directory.
            let compute_type = self.config().compute_types.get(&name);
            if compute_type.is_some_and(|compute_type| compute_type.driver == LOCAL_DRIVER) {
                continue;
            }
            driver.check().await.with_context(|| format!("cannot create {name} machines"))?;
        }
        Ok(())
    }

    /// Records the failed machines in the file of the pending cluster, after a batch has failed to
    /// bootstrap that cluster. A request is deleted if its rollback was complete, and marked for
    /// removal otherwise.
    ///
    /// Returns whether all machines were rolled back and no request is left for a later command to
    /// clean up.
    pub(super) fn record_pending_failures(&self, outcomes: &mut [MachineOutcome]) -> bool {
        let are_all_rolled_back = outcomes.iter().all(|outcome| {
            outcome.failure.as_ref().is_some_and(|failure| failure.rollback.is_raptor_gone())
        });
        let Ok(Some(mut pending)) = PendingCluster::load(self.home(), self.cluster()) else {
            return are_all_rolled_back;
        };

        for (request_id, rollback) in failed(outcomes) {
            if rollback.left.is_empty() {
                pending.machines.remove(&request_id);
            } else if let Some(record) = pending.machines.get_mut(&request_id) {
                record.lifecycle.removal = Some(removal_mark());
            }
        }

        if let Err(error) = pending.save(self.home()) {
            tracing::warn!(%error, "cannot update the machine requests");
        }
        are_all_rolled_back && pending.machines.is_empty()
    }
}

/// Awaits `work`, and meanwhile renews those `requests` whose machines have not joined yet.
pub(super) async fn run_while_renewing<T>(
    gate: &BootstrapGate,
    requests: &MachineRecords,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Ok(done) = tokio::time::timeout(RENEW_INTERVAL, &mut work).await {
            return done;
        }
        if let Some(client) = gate.client()
            && !requests.is_empty()
        {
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
    write_document_changes(client, "machines are still being created", changes).await
}

/// Withdraws the request of each failed machine from the document, or marks it for removal if the
/// machine may still exist. Adds the result to the machine's rollback report.
pub(super) async fn record_failures(
    client: &ApiClient,
    requests: &MachineRecords,
    outcomes: &mut [MachineOutcome],
) {
    for (request_id, rollback) in failed(outcomes) {
        let Some(record) = requests.get(&request_id) else { continue };
        let name = &record.name;
        let is_gone = rollback.left.is_empty();
        let changes = failure_changes(request_id, record, is_gone);
        match write_document_changes(client, &format!("machine {name} failed"), changes).await {
            Ok(()) if is_gone => rollback.undone.push("the machine request".to_owned()),
            Ok(()) => {}
            Err(_) => rollback.left.push(Leftover::Record { name: name.clone() }),
        }
    }
}

/// Returns the request id and the rollback report of each failed machine.
fn failed(outcomes: &mut [MachineOutcome]) -> Vec<(RequestId, &mut Rollback)> {
    let mut failed = Vec::new();
    for outcome in outcomes {
        if let (Some(request_id), Some(failure)) = (outcome.request_id, &mut outcome.failure) {
            failed.push((request_id, &mut failure.rollback));
        }
    }
    failed
}

/// Returns the document changes for a failed request: a tombstone if its machine is gone, or else a
/// removal mark.
fn failure_changes(
    request_id: RequestId,
    record: &MachineRecord,
    is_gone: bool,
) -> Vec<FieldChange> {
    if is_gone {
        return tombstone_changes(
            request_id,
            &record.tombstone(wall_clock(), REMOVAL_REASON, true),
        );
    }
    vec![fields::machine(request_id).removal().set(&removal_mark())]
}

fn removal_mark() -> RemovalMark {
    RemovalMark { reason: REMOVAL_REASON.to_owned(), at: wall_clock(), failed: true, order: None }
}

pub(super) fn last_lines(log: &str) -> Vec<String> {
    let skipped = log.lines().count().saturating_sub(LOG_LINES);
    log.lines().skip(skipped).map(str::to_owned).collect()
}

/// Returns the last lines of the agent's log on `host`, or of the provisioning log if no agent has
/// run. The list is empty if the log cannot be read in time.
pub(super) async fn fetch_remote_log_tail(host: &dyn Host, needs_sudo: bool) -> Vec<String> {
    let paths = InstallPaths::default();
    let agent = format!("{}/agent/agent.log", paths.home());
    let provisioning = paths.provisioning_log();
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
        let withdrawn = failure_changes(request_id, &record, true);
        assert!(matches!(withdrawn.last(), Some(FieldChange::Unset { .. })), "{withdrawn:?}");
        let marked = failure_changes(request_id, &record, false);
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
