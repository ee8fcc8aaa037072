//! Deploys an app in three steps:
//!
//! 1. `gather` collects facts from the cluster, the registries and this host.
//! 2. `plan` turns the project and those facts into a revision, its uploads and its questions.
//! 3. `perform` asks the questions, uploads, sends the revision to the agent, and follows the
//!    rollout. The agent checks the revision, and writes the document.

mod draft;
mod facts;
mod first_copies;
pub(crate) mod follow;
mod gather;
mod perform;
mod plan;
mod ports;
pub mod report;
mod write_size;

use raptor_compose::ParsedProject;
use raptor_model::{AppRecord, ClusterRecords, Selector, ServiceName};
use raptor_planner::services::Step;
use raptor_planner::services::commands::{AppChange, AppCommand, CommandContext, plan_writes};
use raptor_planner::services::deploy::outcome::{DeployOutcome, DeployResult};
use tokio::time::Instant;

use crate::apps::commands;
use crate::apps::current::with_dependencies;
use crate::apps::deploy::facts::{DeployFacts, Project};
use crate::apps::deploy::gather::gather;
use crate::apps::deploy::plan::{PlannedDeploy, plan_deploy};
use crate::apps::deploy::report::{DeployPlan, Deployed};
use crate::apps::deploy::write_size::check_write_size;
use crate::apps::images::{build_images, retain_selected_builds};
use crate::apps::secret_file::check_total_size;
use crate::apps::secret_forecast::SecretForecast;
use crate::confirm::Risk;
use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, to_user_error};
use crate::journal::notes;
use crate::secrets::{encrypt, open_vault};
use crate::session::Session;

/// The result of comparing a Compose project with what runs in the cluster.
pub enum Rollout {
    /// The revision already runs and is ready, so there is nothing to deploy.
    Unchanged(Box<Deployed>),
    /// The app has changed or is not ready.
    Needed(Box<Deployment>),
}

/// A planned deploy that waits for the user's confirmation. Nothing has been written yet.
pub struct Deployment {
    connection: Connection,
    started: Instant,
    project: Project,
    document: ClusterRecords,
    facts: DeployFacts,
    plan: PlannedDeploy,
    /// The request for the agent, with the encrypted secrets.
    command: AppCommand,
}

/// Builds the images of `reading`, and plans its deploy. If `only` names services, the others stay
/// as they are. `is_named` says that the user has chosen the app's name for this command.
///
/// # Errors
///
/// Fails if a build fails, if a file or image cannot be read, if the cluster does not respond, or if
/// it cannot run the app.
pub async fn prepare(
    session: &Session,
    mut reading: ParsedProject,
    only: &[ServiceName],
    is_named: bool,
) -> Result<Rollout, CommandError> {
    let connection = agent::open(session).await?;
    notes::show_new(session, &connection).await;
    let client = &connection.client;

    let mut only = only.to_vec();
    if !only.is_empty() {
        let record = client.app_sections().await?.deployed_app(&reading.app.name);
        only = with_dependencies(record.as_deref(), &reading.app, &only);
        retain_selected_builds(&mut reading, &only);
    }
    Box::pin(build_images(session, client, &mut reading)).await?;

    let started = Instant::now();
    let can_consent = session.yes || session.ui.can_confirm();
    let project = Project { reading, only, is_named, can_consent };
    let document = client.document().await?;
    let facts = Box::pin(gather(session, &connection, &document, &project)).await?;
    let plan = plan_deploy(&project, &facts)?;
    let command = checked_command(session, &document, &facts, &plan)?;
    let deployment = Deployment { connection, started, project, document, facts, plan, command };

    session.warn_all(&deployment.plan.warnings);
    if session.dry_run {
        deployment.release_former_port_rules(session).await?;
    }
    if !deployment.plan.is_repetition {
        if let Some(advice) = &deployment.plan.questions.renaming_advice {
            session.alert(&format!("warning: {advice}"));
        }
        return Ok(Rollout::Needed(Box::new(deployment)));
    }

    let status = deployment.facts.status.clone();
    let deployed = deployment.result(DeployOutcome {
        result: DeployResult::AlreadyDeployed,
        status,
        error: None,
    });
    if !session.dry_run {
        deployment.repeat(session, &deployed).await?;
    }
    Ok(Rollout::Unchanged(Box::new(deployed)))
}

/// Encrypts the new secrets, and returns the request for the agent. The agent's checks run here too,
/// so that a deploy which they reject uploads nothing.
fn checked_command(
    session: &Session,
    document: &ClusterRecords,
    facts: &DeployFacts,
    plan: &PlannedDeploy,
) -> Result<AppCommand, CommandError> {
    let cluster = &facts.cluster;
    let mut revision = plan.revision.clone();
    for (name, text) in &plan.uploads.secrets {
        let values =
            encrypt(session, &cluster.members, document, name, &Selector::default(), || {
                Ok(text.as_bytes())
            })?;
        revision.secrets.insert(name.clone(), values);
    }
    check_total_size(&revision.secrets)?;
    let command = commands::new(&plan.summary.app, AppChange::Deploy(Box::new(revision)));

    let context = CommandContext {
        me: cluster.connected,
        apps: &cluster.apps,
        secrets: &document.secrets(),
        machines: &cluster.machines,
        members: &cluster.members,
        former_port_rules: &[],
    };
    let writes = plan_writes(&command, context).map_err(|rejection| to_user_error(&rejection))?;
    check_write_size(&command.app, &writes.changes)?;
    Ok(command)
}

impl Deployment {
    /// Describes the deploy, without the scheduler's steps.
    pub fn summary(&self) -> &DeployPlan {
        &self.plan.summary
    }

    /// Returns the effects of the deploy that `--yes` does not confirm.
    pub fn risks(&self) -> &[Risk] {
        &self.plan.questions.risks
    }

    /// Describes the deploy with the steps that the scheduler would take, and returns the failure
    /// that those predict.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not respond.
    pub async fn dry_run(
        &self,
        session: &Session,
    ) -> Result<(DeployPlan, Option<CommandError>), CommandError> {
        let steps = self.connection.client.call(&self.plan.steps_request).await?;
        let failure = self.predicted_failure(session, &steps)?;
        Ok((DeployPlan { steps, ..self.plan.summary.clone() }, failure))
    }

    fn predicted_failure(
        &self,
        session: &Session,
        steps: &[Step],
    ) -> Result<Option<CommandError>, CommandError> {
        let failed = |cause: String, hint: &str| {
            let message = format!("the deploy of {} would fail: {cause}", self.project.app());
            Some(CommandError::user(message).with_hint(hint))
        };
        for step in steps {
            if let Step::Fail { failure, .. } = step {
                return Ok(failed(failure.to_string(), "run `raptor members` to list the members"));
            }
        }

        if steps.is_empty()
            && let Some(status) = &self.facts.status
            && let Some(cause) = status.describe_down_services(&self.project.only)
        {
            return Ok(failed(cause, "run `raptor status` to see how to repair it"));
        }

        let vault = open_vault(session, &self.document, self.connection.status.cluster_id)?;
        let forecast = SecretForecast {
            vault: &vault,
            own: &self.plan.own_secrets,
            members: &self.facts.cluster.members,
        };
        let causes = Vec::from_iter(forecast.failures(&self.plan.revision.spec, steps));
        if causes.is_empty() {
            return Ok(None);
        }
        Ok(failed(
            causes.join("; "),
            "run `raptor secret ls`, and store each with `raptor secret set`",
        ))
    }

    /// Returns the app's record before this deploy, or `None` if the app is new or was removed.
    fn record(&self) -> Option<&AppRecord> {
        self.facts.cluster.deployed(self.project.app())
    }
}
