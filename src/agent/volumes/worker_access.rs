//! Restricts what a worker may do with the repositories on this member.

use std::time::Duration;

use raptor_api::AgentError;
use raptor_api::snapshots::SessionOutcome;
use raptor_model::snapshot::{RepositoryId, Snapshot};
use raptor_planner::services::replication::{UploadError, WorkerUpload};

use crate::peers::caller::Caller;
use crate::volumes::VolumeContext;

/// Checks that the caller may open `repository`. Every session begins here, including this member's
/// own sessions.
pub(super) fn check_may_open_repository(
    agent: &VolumeContext,
    repository: &RepositoryId,
    writes: bool,
) -> Result<(), AgentError> {
    if agent.peers.table().worker_record(agent.cluster.me()).is_some() {
        let reason =
            "a worker keeps no snapshots, so it needs a reachable full member as its standby";
        return Err(AgentError::Forbidden(reason.to_owned()));
    }

    check_worker(agent, repository, |upload| if writes { upload.check_access() } else { Ok(()) })
}

/// Checks and corrects what a worker reports at the end of a session. `known` are the snapshots in
/// the catalog.
pub(super) fn sanitize_session_outcome(
    agent: &VolumeContext,
    repository: &RepositoryId,
    known: &[Snapshot],
    session_age: Duration,
    outcome: &mut SessionOutcome,
) -> Result<(), AgentError> {
    check_worker(agent, repository, |upload| {
        limit_snapshot_claims(outcome, session_age, upload.worker.is_local);
        match outcome {
            SessionOutcome::Nothing | SessionOutcome::FoundDamage => Ok(()),
            SessionOutcome::Copied { .. } => Err(UploadError::NotOwner),
            SessionOutcome::Added { snapshot, .. } => upload.check_addition(snapshot, known),
            SessionOutcome::Unchanged { id, .. } => {
                let mut named = known.iter().filter(|snapshot| snapshot.id == *id);
                named.try_for_each(|snapshot| upload.check_snapshot(snapshot))
            }
        }
    })
}

/// Limits what a worker can claim about its snapshot: the snapshot cannot be older than the
/// session, and its host id is dropped unless the worker is a `local` member.
fn limit_snapshot_claims(outcome: &mut SessionOutcome, session_age: Duration, is_local: bool) {
    // A backdated snapshot would pass for one from before the worker was compromised.
    if let SessionOutcome::Added { age, .. } | SessionOutcome::Unchanged { age, .. } = outcome {
        *age = session_age.min(*age);
    }

    // A recovery keeps the files that it finds if the snapshot was taken on the same host.
    if let SessionOutcome::Added { snapshot, .. } = outcome
        && !is_local
    {
        snapshot.computer = None;
    }
}

/// Fails if the caller is a worker, and either `repository` is not its own or `check` rejects it.
/// All other callers pass.
fn check_worker(
    agent: &VolumeContext,
    repository: &RepositoryId,
    check: impl FnOnce(WorkerUpload<'_>) -> Result<(), UploadError>,
) -> Result<(), AgentError> {
    let Caller::Worker(node) = agent.caller else { return Ok(()) };
    let foreign = || AgentError::Forbidden("a worker may only use its own repositories".to_owned());

    if repository.owner != node {
        return Err(foreign());
    }
    let worker = agent.peers.table().worker_record(node).ok_or_else(foreign)?;
    let apps = agent.cluster.apps_with_removed();
    let record = apps.get(&repository.app).ok_or_else(foreign)?;

    let upload =
        WorkerUpload { worker: &worker, holder: agent.cluster.me(), app: &repository.app, record };
    check(upload).map_err(|rejection| AgentError::Forbidden(rejection.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_cannot_backdate_a_snapshot_or_claim_another_host() {
        let snapshot = Snapshot { computer: Some("a".to_owned()), ..Snapshot::default() };
        let mut outcome = SessionOutcome::Added { snapshot: snapshot.into(), age: Duration::MAX };

        limit_snapshot_claims(&mut outcome, Duration::from_secs(3), false);

        let SessionOutcome::Added { snapshot, age } = outcome else { panic!("{outcome:?}") };
        assert_eq!(age, Duration::from_secs(3));
        assert_eq!(snapshot.computer, None);
    }
}
