//! The steps of a deploy around [`PreparedDeploy`]: builds, the user's consent, and the check of
//! the published ports.

use raptor_api::deploy::deployed_app_records;
use raptor_compose::ParsedProject;

use crate::apps::current::with_dependencies;
use crate::apps::deploy::{Deployed, PreparedDeploy};
use crate::apps::images::{build_images, drop_needless_builds};
use crate::confirm::{confirm, confirm_unless_no};
use crate::connect::agent;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::notes;
use crate::session::Session;

/// The result of comparing a Compose project with what runs in the cluster.
pub enum Rollout {
    /// The revision already runs and is ready, so there is nothing to deploy.
    Unchanged(Box<Deployed>),
    /// The app has changed or is not ready. Pass the deployment to [`perform`].
    Needed(Box<PreparedDeploy>),
}

/// Builds the images of `reading`, and compares the app with the cluster. If `only` names services,
/// the others stay as they are.
///
/// # Errors
///
/// Fails if a build fails, if the cluster does not respond, or if it cannot run the app.
pub async fn prepare(
    session: &Session,
    mut reading: ParsedProject,
    only: &[String],
) -> Result<Rollout, CommandError> {
    let connection = agent::open(session).await?;
    notes::show_new(session, &connection).await;

    let mut only = only.to_vec();
    if !only.is_empty() {
        let record = deployed_app_records(&connection.client.app_sections().await?)
            .remove(&reading.app.name);
        only = with_dependencies(record.as_deref(), &reading.app, &only);
        reading.builds.retain(|service, _| only.contains(service));
    }
    if !session.dry_run {
        drop_needless_builds(session, &connection.client, &mut reading).await;
        build_images(session, &connection.client, &mut reading.app, &reading.builds).await?;
    }

    let mut deployment = PreparedDeploy::prepare(session, connection, reading, &only).await?;
    deployment.plan_ports(session).await;
    session.warn_all(&deployment.warnings);
    let Some(deployed) = deployment.result_if_unchanged().await? else {
        return Ok(Rollout::Needed(Box::new(deployment)));
    };

    if !session.dry_run {
        deployment.record_repeat().await?;
        deployment.warn_of_unreachable_ports(session, &deployed).await;
    }
    Ok(Rollout::Unchanged(Box::new(deployed)))
}

/// Asks for the user's consent, and deploys. Unless `detach` is set, it waits for the result.
///
/// # Errors
///
/// Fails if the user declines or interrupts, or if the cluster does not respond. A failed deploy is
/// a [`Deployed`].
pub async fn perform(
    session: &Session,
    deployment: &PreparedDeploy,
    detach: bool,
    interrupt: &Interrupt,
) -> Result<Deployed, CommandError> {
    let mut questions = Vec::from_iter(deployment.data.question.clone());
    if deployment.files.changes.removes_data() {
        questions.push(
            "deploy, and delete the member's copies of the files that were removed locally"
                .to_owned(),
        );
    }
    let ports = &deployment.exposure.questions;
    if !ports.is_empty() {
        questions.push(format!("open to the internet: {}", ports.join("; ")));
    }

    if !questions.is_empty() {
        confirm(session, &questions.join("; ")).await?;
    } else if session.ui.can_confirm() {
        confirm_unless_no(session, "deploy").await?;
    }

    let progress = session.ui.progress();
    let deployed = deployment.perform(session, detach, progress.as_ref(), interrupt).await?;
    drop(progress);
    deployment.warn_of_unreachable_ports(session, &deployed).await;
    Ok(deployed)
}
