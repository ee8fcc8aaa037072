//! Performs a planned deploy, and reports its result.

use std::collections::BTreeMap;

use raptor_model::AppName;
use raptor_model::shell::quote_for_hint;
use raptor_model::{Attempt, EventKind, Progress, Revision, Takeover};
use raptor_planner::services::commands::AppChange;
use raptor_planner::services::deploy::outcome::{DeployOutcome, DeployResult};
use raptor_planner::services::replication::volume_groups;

use crate::apps::commands;
use crate::apps::deploy::Deployment;
use crate::apps::deploy::follow::follow_attempt;
use crate::apps::deploy::plan::Questions;
use crate::apps::deploy::report::{DeployFailure, Deployed, FailureKind};
use crate::apps::images::push_image;
use crate::apps::jobs::{RequestedJobs, wait_for_jobs};
use crate::apps::safety_snapshots::{
    PreDeploySnapshot, describe_new_replication, needs_snapshot, require_snapshot,
    snapshot_before_deploy, update_snapshot_name,
};
use crate::apps::survey::wait_for_takeover_undo;
use crate::apps::unreachable::UnconfirmedMembers;
use crate::apps::upload_replication::wait_for_second_copies;
use crate::confirm::{
    Consent, confirm, confirm_risks, confirm_unless_no, offer_risk, risk_question,
};
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent};
use crate::machines::machine_shell::Targets;
use crate::network::port_check::{PortCheck, UNREACHABLE_PORTS_HINT};
use crate::session::Session;
use crate::volumes::host_directories::allow_first_copies;

impl Deployment {
    /// Asks for the user's consent, takes a snapshot, uploads, and deploys. Unless `detach` is set,
    /// it waits for the result.
    ///
    /// # Errors
    ///
    /// Fails if the user declines or interrupts, or if an upload or the request fails. A revision
    /// that does not become ready is reported in [`Deployed::error`] instead.
    pub async fn perform(
        &self,
        session: &Session,
        detach: bool,
        interrupt: &Interrupt,
    ) -> Result<Deployed, CommandError> {
        let client = &self.connection.client;
        ask(session, &self.plan.questions).await?;
        let first_copies = self.offer_first_copies(session).await?;
        let required_snapshot = self.save_data(session, interrupt).await?;

        let progress = session.ui.progress();
        let optional_snapshot = self.upload(session, progress.as_ref(), interrupt).await?;
        let attempt = commands::start_rollout(client, &self.command).await?;
        allow_first_copies(client, first_copies.into_iter()).await?;
        journal::record(session, client, vec![self.event("started to deploy")]).await;

        let mut deployed = if detach {
            self.result(DeployOutcome { result: DeployResult::Started, status: None, error: None })
        } else {
            Box::pin(self.follow(session, &attempt, progress.as_ref(), interrupt)).await?
        };
        drop(progress);

        deployed.snapshot = required_snapshot.or(optional_snapshot);
        if deployed.result.is_success() {
            self.release_former_port_rules(session).await?;
        }
        self.warn_of_unreachable_ports(session, &deployed).await;
        Ok(deployed)
    }

    /// Records a repeated deploy of the running revision, and which members have the app's data now.
    pub(super) async fn repeat(
        &self,
        session: &Session,
        deployed: &Deployed,
    ) -> Result<(), CommandError> {
        let revision = self.plan.summary.revision.clone();
        let change = AppChange::RepeatDeploy { revision, data: self.plan.revision.data.clone() };
        self.connection.client.call(&commands::new(self.project.app(), change)).await?;
        let first_copies = self.offer_first_copies(session).await?;
        allow_first_copies(&self.connection.client, first_copies.into_iter()).await?;

        self.release_former_port_rules(session).await?;
        self.warn_of_unreachable_ports(session, deployed).await;
        Ok(())
    }

    /// Asks about each first copy that needs consent, and returns the app and the name of each
    /// volume that the user has allowed.
    async fn offer_first_copies(
        &self,
        session: &Session,
    ) -> Result<Vec<(&AppName, &String)>, CommandError> {
        let mut allowed = Vec::new();
        for (name, risk) in &self.plan.questions.first_copies {
            if offer_risk(session, risk.clone()).await? == Some(true) {
                allowed.push((self.project.app(), name));
            } else {
                session.note(&format!(
                    "warning: {name} has no copy until you run `raptor volume snapshot {}`",
                    quote_for_hint(name)
                ));
            }
        }
        Ok(allowed)
    }

    /// Takes a snapshot if the deploy may change replicated data.
    async fn save_data(
        &self,
        session: &Session,
        interrupt: &Interrupt,
    ) -> Result<Option<PreDeploySnapshot>, CommandError> {
        let client = &self.connection.client;
        let summary = &self.plan.summary;
        // The data may have moved during the prompt.
        let Some(record) = client.app_sections().await?.deployed_app(&summary.app) else {
            return Ok(None);
        };
        if !needs_snapshot(&record, &self.project.reading.app, &summary.changes) {
            return Ok(None);
        }

        let groups = volume_groups(&summary.app, &record);
        require_snapshot(
            session,
            client,
            &groups,
            update_snapshot_name(&summary.revision),
            interrupt,
        )
        .await
    }

    /// Copies the images and files to the cluster. Returns the snapshot that precedes new images,
    /// if one was taken.
    async fn upload(
        &self,
        session: &Session,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<Option<PreDeploySnapshot>, CommandError> {
        let client = &self.connection.client;
        for image in &self.plan.uploads.images {
            push_image(session, &self.connection, image, progress).await?;
        }

        let sending = async {
            self.plan.uploads.files.send(client, progress).await?;
            Ok(snapshot_before_deploy(client, self.record(), &self.plan.revision.spec, progress)
                .await)
        };
        let mut interrupt = interrupt.clone();
        tokio::select! {
            sent = sending => sent,
            () = interrupt.raised() => Err(CommandError::interrupted()),
        }
    }

    /// Waits for the outcome of `attempt`, and records it in the journal.
    async fn follow(
        &self,
        session: &Session,
        attempt: &Attempt,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<Deployed, CommandError> {
        let client = &self.connection.client;
        let app = self.project.app();
        let last_good = self.record().and_then(|record| record.last_good.as_ref());
        let (mut outcome, effects) =
            follow_attempt(client, app, attempt, last_good.is_some(), progress, interrupt).await?;
        // Jobs that the user named in an otherwise unchanged app belong to no attempt.
        if outcome.result == DeployResult::Deployed && last_good == Some(attempt.revision()) {
            let jobs =
                RequestedJobs { names: self.plan.revision.jobs.clone(), at: self.command.at };
            outcome = wait_for_jobs(client, app, &jobs, outcome, interrupt).await?;
        }

        let is_given_up = outcome.result.is_given_up();
        let mut deployed =
            Deployed { downtime_seconds: effects.downtime_seconds(), ..self.result(outcome) };
        if is_given_up {
            deployed.may_have_written = effects.possible_data_writers();
            if let Some(takeover) = self.takeover() {
                session.remark("waiting for Compose's containers to run again");
                deployed.is_compose_back =
                    Some(wait_for_takeover_undo(client, app, takeover.node, interrupt).await);
            }
            return Ok(deployed);
        }

        let mut interrupt = interrupt.clone();
        tokio::select! {
            () = wait_for_second_copies(session, client, &self.plan.revision.spec) => {}
            () = interrupt.raised() => {}
        }
        // The deploy has succeeded, even if the connection fails now.
        deployed.copies =
            describe_new_replication(client, app, self.record()).await.unwrap_or_default();
        // An unreachable member may still serve an old revision, even if the app was removed in
        // between.
        if let Ok(unconfirmed) =
            UnconfirmedMembers::after_update(client, app, &deployed.services).await
            && let Some(warning) = unconfirmed.warning()
            && !self.plan.warnings.contains(&warning)
        {
            session.note(&format!("warning: {warning}"));
        }

        let error = deployed.error.as_ref().map(|failure| failure.message.as_str());
        journal::record(session, client, vec![self.event("deployed").with_error(error)]).await;
        Ok(deployed)
    }

    /// Frees the app's ports from the `DOCKER-USER` rules of former members, if the user has allowed
    /// that. Nobody can edit those rules any more. A dry run only announces it.
    pub(super) async fn release_former_port_rules(
        &self,
        session: &Session,
    ) -> Result<(), CommandError> {
        if !session.consents.contains(&Consent::FirewallBypass) {
            return Ok(());
        }

        let client = &self.connection.client;
        let app = self.project.app();
        let command = commands::new(app, AppChange::ReleaseFormerPortRules);
        let write = commands::preview(client, &command).await?;
        if write.changes.is_empty() {
            return Ok(());
        }

        if session.dry_run {
            session.note(&format!("warning: this deploy would {}", write.note));
            return Ok(());
        }
        client.call(&command).await?;
        session.note(&format!("the DOCKER-USER rules of former members no longer apply to {app}"));
        Ok(())
    }

    /// Warns of published ports that this host cannot reach. Checks the connected member, whose
    /// address the result shows, and the member on which a takeover happened.
    async fn warn_of_unreachable_ports(&self, session: &Session, deployed: &Deployed) {
        if deployed.error.is_some() || deployed.published.is_empty() {
            return;
        }

        let connected = self.connection.status.node;
        let mut endpoints = BTreeMap::from([(connected, Some(self.connection.endpoint.clone()))]);
        if let Some(takeover) = self.takeover()
            && takeover.node != connected
            && let Ok(targets) = Box::pin(Targets::find(session)).await
        {
            for target in &targets.all {
                if target.member.as_ref().is_some_and(|member| member.id == takeover.node) {
                    endpoints.insert(takeover.node, target.endpoint.clone());
                }
            }
        }

        for member in &self.facts.cluster.members {
            let Some(endpoint) = endpoints.get(&member.id) else { continue };
            let check =
                PortCheck::run(member.name.as_str(), endpoint.as_ref(), &deployed.services).await;
            if let Some(warning) = check.warning(member.name.as_str()) {
                session.note(&format!("warning: {warning}: {UNREACHABLE_PORTS_HINT}"));
            }
        }
    }

    /// Returns the takeover for which this deploy stops Compose's containers.
    fn takeover(&self) -> Option<&Takeover> {
        self.plan.steps_request.data.takeover.as_ref()
    }

    fn event(&self, verb: &str) -> AuditEvent {
        let app = self.project.app();
        AuditEvent::new(
            EventKind::Deploy,
            app,
            &format!("{verb} {app} {}", self.plan.summary.revision),
        )
    }

    pub(super) fn result(&self, outcome: DeployOutcome) -> Deployed {
        let DeployOutcome { result, status, error } =
            outcome.fail_if_port_taken().fail_if_service_down(&self.project.only);
        let kind = match result {
            DeployResult::Superseded => FailureKind::Superseded,
            DeployResult::PortTaken => FailureKind::PortTaken,
            _ if status.as_ref().is_some_and(|status| status.has_no_member) => FailureKind::NoNodes,
            _ => FailureKind::NotReady,
        };

        let mut services = Vec::new();
        let mut log = Vec::new();
        let mut running = Revision::default();
        if let Some(mut status) = status {
            self.connection.fill_in_published_addresses(&mut status);
            services = status.services;
            log = status.log;
            running = status.revision;
        }

        Deployed {
            app: self.plan.summary.app.clone(),
            revision: self.plan.summary.revision.clone(),
            result,
            seconds: self.started.elapsed().as_secs_f64(),
            published: services.iter().flat_map(|service| service.published.clone()).collect(),
            services,
            error: error.map(|message| DeployFailure { kind, message, log }),
            downtime_seconds: BTreeMap::new(),
            may_have_written: Vec::new(),
            snapshot: None,
            copies: Vec::new(),
            is_compose_back: None,
            running,
        }
    }
}

async fn ask(session: &Session, questions: &Questions) -> Result<(), CommandError> {
    let asks_about_risks = risk_question(session, &questions.risks).is_some();
    confirm_risks(session, &questions.risks).await?;

    if !questions.confirmations.is_empty() {
        confirm(session, &questions.confirmations.join("; ")).await?;
    } else if session.ui.can_confirm() && !asks_about_risks {
        confirm_unless_no(session, "deploy").await?;
    }
    Ok(())
}
