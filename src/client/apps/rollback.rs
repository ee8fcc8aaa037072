//! Returns an app to a stored revision.

use raptor_api::{ApiClient, WriteRequest};
use raptor_model::{AppName, AppRecord, Attempt, EventKind, Progress, Revision};
use raptor_planner::services::commands::{AppChange, AppCommand};
use raptor_planner::services::deploy::outcome::DeployResult;
use serde::Serialize;

use crate::apps::deploy::follow::follow_attempt;
use crate::apps::reversion::Reversion;
use crate::apps::unreachable::UnconfirmedMembers;
use crate::apps::{commands, exposure};
use crate::confirm::{Risk, confirm_risks};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal;
use crate::journal::AuditEvent;
use crate::session::Session;

/// A prepared rollback of an app to an earlier revision.
pub struct Rollback {
    app: AppName,
    revision: Revision,
    command: AppCommand,
    /// The write that the agent would make, which a dry run shows as the plan.
    pub request: WriteRequest,
    /// The effects of the rollback that `--yes` does not confirm.
    pub risks: Vec<Risk>,
    reversion: Reversion,
}

/// The result of a successful rollback.
#[derive(Debug, Serialize)]
pub struct RolledBack {
    /// The name of the app.
    pub app: AppName,
    /// How the deploy of the earlier revision finished.
    pub result: DeployResult,
    /// The revision that runs now.
    pub revision: Revision,
    /// The members that have not confirmed the rollback.
    #[serde(flatten)]
    pub unconfirmed: UnconfirmedMembers,
}

impl Rollback {
    /// Prepares a rollback to the revision whose id starts with `prefix`, or to the previous
    /// revision if `prefix` is `None`.
    ///
    /// # Errors
    ///
    /// Fails if the app was removed, if there is not exactly one such revision, or if another app
    /// now uses one of its ports.
    pub async fn prepare(
        session: &Session,
        client: &ApiClient,
        app: AppName,
        prefix: Option<String>,
    ) -> Result<Self, CommandError> {
        let apps = client.app_sections().await?.deployed_apps();
        let record =
            apps.get(&app).ok_or_else(|| CommandError::user(format!("{app} was removed")))?;

        let revision = match prefix {
            Some(prefix) => {
                let mut found =
                    record.intent.revisions.keys().filter(|known| known.starts_with(&prefix));
                let (Some(only), None) = (found.next(), found.next()) else {
                    let known = record.intent.revisions.keys().map(Revision::as_str);
                    let hint = format!("run `raptor service history {app}` to list the revisions");
                    return Err(CommandError::unknown_name("revision", &prefix, known, &hint));
                };
                only.clone()
            }
            None => default_rollback_target(record).cloned().ok_or_else(|| {
                let history = format!("run `raptor service history {app}` to list its revisions");
                CommandError::user(format!("{app} has no earlier revision that was ready"))
                    .with_hint(format!("{history}, or `raptor service rm {app}` to remove the app"))
            })?,
        };

        let mut reversion = Reversion::default();
        if let Some(spec) = record.spec(&revision) {
            exposure::reject_taken_port(&apps, spec)?;
            let scale = record.scale_of_last_good();
            reversion = Reversion::plan(session, client, record, spec, &scale).await;
        }

        let command = commands::new(&app, AppChange::Rollback(revision.clone()));
        let request = commands::preview(client, &command).await?;
        Ok(Self { app, revision, command, request, risks: reversion.risks.clone(), reversion })
    }

    fn event(&self, verb: &str) -> AuditEvent {
        let Self { app, revision, .. } = self;
        AuditEvent::new(EventKind::Rollback, app, &format!("{verb} {app} back to {revision}"))
    }

    /// Takes a snapshot if needed, sends the rollback, and records it in the journal. Returns the
    /// rollout, without waiting for it.
    ///
    /// # Errors
    ///
    /// Fails if the user interrupts or does not accept a risk, or if the agent is unreachable or
    /// rejects the write.
    pub async fn write(
        &self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<Attempt, CommandError> {
        confirm_risks(session, &self.risks).await?;
        self.reversion.save_data(session, client, interrupt).await?;

        let attempt = commands::start_rollout(client, &self.command).await?;
        journal::record(session, client, vec![self.event("started to roll")]).await;
        Ok(attempt)
    }

    /// Writes the rollback, and waits until the revision is ready.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::write`] and [`Self::wait_and_record`].
    pub async fn perform(
        self,
        session: &Session,
        client: &ApiClient,
        interrupt: &Interrupt,
    ) -> Result<RolledBack, CommandError> {
        let attempt = self.write(session, client, interrupt).await?;
        // The progress display must not be open during a prompt.
        let progress = session.ui.progress();
        self.wait_and_record(session, client, &attempt, progress.as_ref(), interrupt).await
    }

    /// Waits for a rollback that was already written, and records its outcome in the journal.
    ///
    /// # Errors
    ///
    /// Fails if the revision does not become ready, if the user interrupts, or if the agent stays
    /// unreachable.
    pub async fn wait_and_record(
        self,
        session: &Session,
        client: &ApiClient,
        attempt: &Attempt,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<RolledBack, CommandError> {
        let event = self.event("rolled");
        let Self { app, revision, .. } = self;
        let (outcome, _) = follow_attempt(client, &app, attempt, true, progress, interrupt).await?;
        let outcome = outcome.fail_if_port_taken();
        if !outcome.result.is_given_up() {
            journal::record(session, client, vec![event.with_error(outcome.error.as_deref())])
                .await;
        }
        if let Some(error) = outcome.error {
            return Err(CommandError::user(format!("{app} {revision}: {error}")));
        }

        let services = outcome.status.map_or_else(Vec::new, |status| status.services);
        let unconfirmed = UnconfirmedMembers::after_update(client, &app, &services).await?;
        Ok(RolledBack { app, result: outcome.result, revision, unconfirmed })
    }
}

/// Returns the default target of a rollback: the revision that still runs during a deploy, and
/// otherwise the one that ran before the current revision.
pub(super) fn default_rollback_target(record: &AppRecord) -> Option<&Revision> {
    let is_under_way = !record.failed.contains_key(&record.intent.desired)
        && record.last_good.as_ref() != Some(record.intent.desired.revision());
    if is_under_way { record.last_good.as_ref() } else { record.previous_good.as_ref() }
}
