//! The steps of a deploy around [`PreparedDeploy`]: builds, the user's consent, and the check of
//! the published ports.

use std::path::{Path, PathBuf};

use raptor_api::{ApiClient, WriteRequest};
use raptor_compose::ParsedProject;
use raptor_model::AppSpec;
use raptor_planner::port_rules;
use raptor_planner::services::Step;
use raptor_planner::services::deploy::running_spec;
use raptor_planner::services::replication::volume_groups;

use crate::apps::current::with_dependencies;
use crate::apps::deploy::{DeployPlan, Deployed, PreparedDeploy};
use crate::apps::exposure::renaming_advice;
use crate::apps::images::{build_images, retain_selected_builds};
use crate::apps::live_merge::find_live_merges;
use crate::apps::rootless::rootless_risks;
use crate::apps::safety_snapshots::{
    PreDeploySnapshot, needs_snapshot, require_snapshot, update_snapshot_name,
};
use crate::confirm::{Consent, Risk, confirm, confirm_risks, confirm_unless_no, risk_question};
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
    Needed(Box<PendingDeploy>),
}

/// A deploy that waits for the user's confirmation.
pub struct PendingDeploy {
    /// The revision, and the changes that deploy it.
    pub deployment: PreparedDeploy,
    /// The effects of the deploy that `--yes` does not confirm.
    pub risks: Vec<Risk>,
    client: ApiClient,
    /// The app as its Compose files describe it.
    app: AppSpec,
}

impl PendingDeploy {
    /// Takes a snapshot if the deploy may change replicated data.
    async fn save_data(
        &self,
        session: &Session,
        interrupt: &Interrupt,
    ) -> Result<Option<PreDeploySnapshot>, CommandError> {
        let plan = self.deployment.plan_without_steps();
        let record = self.client.app_sections().await?.deployed_app(&plan.app);
        let Some(record) = record.filter(|record| needs_snapshot(record, &self.app, &plan.changes))
        else {
            return Ok(None);
        };

        let groups = volume_groups(&plan.app, &record);
        let name = update_snapshot_name(&plan.revision);
        require_snapshot(session, &self.client, &groups, name, interrupt).await
    }
}

/// Builds the images of `reading`, and compares the app with the cluster. If `only` names services,
/// the others stay as they are. `is_named` says that the user has chosen the app's name for this
/// command, which is how a second instance of an app is deployed.
///
/// # Errors
///
/// Fails if a build fails, if the cluster does not respond, or if it cannot run the app.
pub async fn prepare(
    session: &Session,
    mut reading: ParsedProject,
    only: &[String],
    is_named: bool,
) -> Result<Rollout, CommandError> {
    let connection = agent::open(session).await?;
    notes::show_new(session, &connection).await;

    let mut only = only.to_vec();
    if !only.is_empty() {
        let record = connection.client.app_sections().await?.deployed_app(&reading.app.name);
        only = with_dependencies(record.as_deref(), &reading.app, &only);
        retain_selected_builds(&mut reading, &only);
    }
    Box::pin(build_images(session, &connection.client, &mut reading)).await?;

    let client = connection.client.clone();
    let directory = PathBuf::from(&reading.directory);
    let app = reading.app.clone();
    let mut selected = app.clone();
    selected.services.retain(|name, _| only.is_empty() || only.contains(name));

    let mut deployment = PreparedDeploy::prepare(session, connection, reading, &only).await?;
    deployment.plan_ports(session).await;
    session.warn_all(&deployment.warnings);
    if session.dry_run {
        release_former_port_rules(session, &client, &app.name).await?;
    }
    let Some(deployed) = deployment.result_if_unchanged().await? else {
        let mut risks = find_risks(&client, &directory, &selected, &deployment).await?;
        risks.extend(deployment.abandoned_volume_risks(session).await);
        if !is_named && let Some(former) = &deployment.data.former_app {
            session.alert(&format!("warning: {}", renaming_advice(&selected.name, former)));
            let action = format!("start {} without the data of {}", selected.name, former.name);
            risks.push(Risk::new(Consent::MissingData, action));
        }
        return Ok(Rollout::Needed(Box::new(PendingDeploy { deployment, risks, client, app })));
    };

    if !session.dry_run {
        deployment.record_repeat().await?;
        release_former_port_rules(session, &client, &app.name).await?;
        deployment.warn_of_unreachable_ports(session, &deployed).await;
    }
    Ok(Rollout::Unchanged(Box::new(deployed)))
}

/// Frees the ports of `app` from the `DOCKER-USER` rules of former members, if the user has allowed
/// that. Nobody can edit those rules any more. A dry run only announces it.
async fn release_former_port_rules(
    session: &Session,
    client: &ApiClient,
    app: &str,
) -> Result<(), CommandError> {
    if !session.consents.contains(&Consent::FirewallBypass) {
        return Ok(());
    }

    let document = client.sections(&port_rules::SECTIONS).await?;
    let changes = port_rules::release_changes(&document, app);
    if changes.is_empty() {
        return Ok(());
    }

    let note = format!("drop the DOCKER-USER rules of former members for {app}");
    if session.dry_run {
        session.note(&format!("warning: this deploy would {note}"));
        return Ok(());
    }
    client.write_document(&WriteRequest { note, changes }).await?;
    session.note(&format!("the DOCKER-USER rules of former members no longer apply to {app}"));
    Ok(())
}

/// Lists the risks of `deployment`. `selected` has the services that it reads from `directory`.
async fn find_risks(
    client: &ApiClient,
    directory: &Path,
    selected: &AppSpec,
    deployment: &PreparedDeploy,
) -> Result<Vec<Risk>, CommandError> {
    let data = &deployment.data;
    let files = &deployment.files.changes;

    let mut risks = Vec::new();
    for action in &data.missing_data {
        risks.push(Risk::new(Consent::MissingData, action));
    }
    for shared in &data.shared_writes {
        risks.push(Risk::new(Consent::SharedWrites, shared.to_string()));
    }
    if let Some(action) = &data.firewall_bypass {
        risks.push(Risk::new(Consent::FirewallBypass, action));
    }
    if files.removes_data() {
        let action = "delete the member's copies of the files that were removed locally";
        risks.push(Risk::new(Consent::FileDeletion, action));
    }
    if files.changed > 0 || files.offered > 0 {
        for path in find_live_merges(client, directory, selected, data).await? {
            let action = format!("merge your files into {path}, where a service has written");
            risks.push(Risk::new(Consent::FileMerge, action));
        }
    }

    let members = client.members().await?;
    if members.iter().any(|member| member.is_rootless) {
        let record = client.app_sections().await?.deployed_app(&selected.name);
        risks.extend(rootless_risks(record.as_deref().and_then(running_spec), selected, &members));
    }
    Ok(risks)
}

/// Returns the failure that a dry run predicts for `deployment`, which has this `plan`.
///
/// # Errors
///
/// Fails if the cluster does not respond.
pub async fn predicted_failure(
    session: &Session,
    deployment: &PreparedDeploy,
    plan: &DeployPlan,
) -> Result<Option<CommandError>, CommandError> {
    let failed = |cause: String, hint: &str| {
        let message = format!("the deploy of {} would fail: {cause}", plan.app);
        Some(CommandError::user(message).with_hint(hint))
    };
    for step in &plan.steps {
        if let Step::Fail { failure, .. } = step {
            return Ok(failed(failure.to_string(), "run `raptor members` to list the members"));
        }
    }

    if plan.steps.is_empty()
        && let Some(cause) = deployment.describe_down_services().await?
    {
        return Ok(failed(cause, "run `raptor status` to see how to repair it"));
    }

    let causes = Vec::from_iter(deployment.secret_failures(session, plan).await?);
    if causes.is_empty() {
        return Ok(None);
    }
    Ok(failed(causes.join("; "), "run `raptor secret ls`, and store each with `raptor secret set`"))
}

/// Asks for the user's consent, takes a snapshot, and deploys. Unless `detach` is set, it waits for the result.
///
/// # Errors
///
/// Fails if the user declines or interrupts, or if the cluster does not respond. A failed deploy is
/// a [`Deployed`].
pub async fn perform(
    session: &Session,
    pending: &PendingDeploy,
    detach: bool,
    interrupt: &Interrupt,
) -> Result<Deployed, CommandError> {
    let PendingDeploy { deployment, risks, .. } = pending;
    let asks_about_risks = risk_question(session, risks).is_some();
    confirm_risks(session, risks).await?;

    let mut questions = Vec::from_iter(deployment.data.question.clone());
    let ports = &deployment.exposure.questions;
    if !ports.is_empty() {
        questions.push(format!("open to the internet: {}", ports.join("; ")));
    }

    if !questions.is_empty() {
        confirm(session, &questions.join("; ")).await?;
    } else if session.ui.can_confirm() && !asks_about_risks {
        confirm_unless_no(session, "deploy").await?;
    }

    let snapshot = pending.save_data(session, interrupt).await?;
    let progress = session.ui.progress();
    let mut deployed = deployment.perform(session, detach, progress.as_ref(), interrupt).await?;
    drop(progress);
    deployed.snapshot = snapshot.or(deployed.snapshot);
    if deployed.result.is_success() {
        release_former_port_rules(session, &pending.client, &deployed.app).await?;
    }
    deployment.warn_of_unreachable_ports(session, &deployed).await;
    Ok(deployed)
}
