//! Deploys an app: prepares a revision from the user's files, plans or performs it, and waits for
//! its effect. The rules are in [`raptor_planner::services::deploy`].

mod ports;
mod write_size;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::sync::Arc;

use raptor_api::{ApiClient, PlanRequest, WriteRequest};
use raptor_compose::{ParsedProject, ProjectFileError, ProjectFiles};
use raptor_model::exposure::{MemberNetwork, OpenPorts};
use raptor_model::nested_mounts::{mark_nested_mounts, replaceable_plugin_mount};
use raptor_model::sections::SECRETS_SECTION;
use raptor_model::{
    AppRecord, AppRecords, AppSpec, Attempt, DeployRecord, EventKind, FieldChange, Member, Name,
    NodeId, Progress, Purpose, Revision, SecretRecords, Status, limits,
};
use raptor_planner::app_fields::IntentFields;
use raptor_planner::services::deploy::jobs::{ServiceSelection, due_jobs, trigger_changes};
use raptor_planner::services::deploy::outcome::{DeployOutcome, DeployResult};
use raptor_planner::services::exposure::ExposurePlan;
use raptor_planner::services::history_changes::adoption_changes;
use raptor_planner::services::status::{AppState, AppStatus, ServiceReport};
use raptor_planner::services::survey::DataPlan;
use raptor_planner::services::{
    ChangeKind, ServiceChange, Step, changes, changes_with_order, deploy,
};
use raptor_planner::workers::Grant;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::read_bounded;
use raptor_sys::text_file;
use serde::Serialize;
use tokio::time::Instant;

use crate::apps::app_secrets::AppSecrets;
use crate::apps::deploy::ports::confirm_ports;
use crate::apps::deploy::write_size::check_write_size;
use crate::apps::effects::ObservedEffects;
use crate::apps::exposure::{self, MemberNetworks};
use crate::apps::failover::require_witness;
use crate::apps::image_volumes::abandoned_volume_risks;
use crate::apps::images::{LocalImage, pin_images, push_image};
use crate::apps::jobs::{RequestedJobs, unknown_outcome_warnings, wait_for_jobs};
use crate::apps::project_directory::{FileChanges, MountedFiles};
use crate::apps::safety_snapshots;
use crate::apps::safety_snapshots::PreDeploySnapshot;
use crate::apps::secret_forecast::SecretForecast;
use crate::apps::survey::{locate_and_adopt_data, wait_for_takeover_undo};
use crate::apps::unreachable::UnconfirmedMembers;
use crate::apps::upload_replication::wait_for_second_copies;
use crate::apps::waiting::{WaitOutcome, describe_obstacles, wait_while_advancing};
use crate::confirm::Risk;
use crate::connect::agent::Connection;
use crate::error::{CommandError, to_user_error};
use crate::interrupt::Interrupt;
use crate::journal::{self, AuditEvent, operator_name};
use crate::machines::machine_shell::Targets;
use crate::network::port_check::{self, PortCheck};
use crate::secrets::open_vault;
use crate::session::Session;

/// A revision of an app that is prepared for deployment. Nothing has been written to the cluster
/// yet.
pub struct PreparedDeploy {
    connection: Connection,
    started: Instant,
    /// The app's record before this deploy. `None` if the app is new or was removed.
    record: Option<AppRecord>,
    /// The app's record with the data that this deploy has found, even if the app was removed.
    surveyed: AppRecord,
    spec: AppSpec,
    attempt: Attempt,
    /// The member on which the app's host directories are. See [`home_member`].
    node: NodeId,
    /// The document changes that store the revision and its secrets, and trigger its jobs.
    writes: Vec<FieldChange>,
    /// The changes that record where the app's data is.
    data_writes: Vec<FieldChange>,
    /// The deletions of old revisions and their secrets. See [`deploy::revision_pruning_changes`].
    pruning: Vec<FieldChange>,
    /// The project files that the services mount, and how they differ from the deployed ones.
    pub files: MountedFiles,
    /// The images that come from this host's Docker, and must be pushed to the cluster.
    images: Vec<LocalImage>,
    jobs: RequestedJobs,
    /// The services that the user has named, with their dependencies. Empty means all services.
    only: Vec<String>,
    /// Whether `writes` change nothing except the record of who deployed the revision.
    is_unchanged: bool,
    /// Where the app's data is, and whether the deploy takes over a Docker Compose project.
    pub data: DataPlan,
    networks: MemberNetworks,
    /// The names of the secrets that users know, without those that raptor generates.
    secrets: BTreeSet<String>,
    /// The names of the secrets whose values this deploy provides.
    provided_secrets: BTreeSet<String>,
    /// The plan's details for each service, as if every service were new. They are computed before
    /// the sensitive values are encrypted, so that the plan can show them.
    added: Vec<ServiceChange>,
    /// Where the ports will be open, and which of them need the user's consent.
    pub exposure: ExposurePlan,
    /// The warnings to show before the deploy starts.
    pub warnings: Vec<String>,
}

/// A description of what a deploy will do, for confirmation or a dry run.
#[derive(Debug, Serialize)]
pub struct DeployPlan {
    /// The name of the app.
    pub app: String,
    /// The revision that will be deployed.
    pub revision: Revision,
    /// How each service will change.
    pub changes: Vec<ServiceChange>,
    /// Descriptions of the existing volumes, directories and containers that were found on the
    /// members.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<String>,
    /// Sentences about changes to the replication and failover of the app's data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<String>,
    /// The changes to project files in paths that services write to.
    #[serde(skip_serializing_if = "FileChanges::is_empty")]
    pub files: FileChanges,
    /// Where the ports of each service will be open, keyed by service name.
    pub open: BTreeMap<String, Vec<OpenPorts>>,
    /// Descriptions of the ports that are opened to the internet only if the user agrees.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub needs_consent: Vec<String>,
    /// Descriptions of the tasks, traffic and secrets that each worker will receive, keyed by the
    /// worker's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub workers: BTreeMap<Name, Vec<String>>,
    /// The scheduler's steps, in order. Empty in the result of
    /// [`PreparedDeploy::plan_without_steps`].
    pub steps: Vec<Step>,
}

/// The result of a deploy, whether it succeeded or failed.
#[derive(Debug, Serialize)]
pub struct Deployed {
    /// The name of the app.
    pub app: String,
    /// The revision that the deploy tried to run.
    pub revision: Revision,
    /// How the deploy finished.
    pub result: DeployResult,
    /// The duration of the deploy in seconds, including its preparation.
    pub seconds: f64,
    /// The addresses at which the services are published.
    pub published: Vec<String>,
    /// The state of each service at the end. Empty if the command did not wait.
    pub services: Vec<ServiceReport>,
    /// The reason why the deploy failed. `None` if it did not fail.
    pub error: Option<DeployFailure>,
    /// How many seconds each service had no ready task, keyed by service name. Services without
    /// downtime are missing.
    pub downtime_seconds: BTreeMap<String, f64>,
    /// The jobs and stateful services that ran a task of the failed revision, and may therefore
    /// have changed data. Empty unless the deploy was given up.
    pub may_have_written: Vec<String>,
    /// The snapshot that was taken before the deploy, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<PreDeploySnapshot>,
    /// Sentences that say where the app's new volumes are copied to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<String>,
    /// Whether Compose's containers were seen running again after a failed takeover. `None` in all
    /// other cases.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_compose_back: Option<bool>,
    /// The revision that runs now. It differs from `revision` after an automatic rollback.
    #[serde(skip)]
    pub running: Revision,
}

/// The details of a failed deploy.
#[derive(Debug, Serialize)]
pub struct DeployFailure {
    /// The category of the failure, for scripts.
    pub kind: FailureKind,
    /// The explanation for the user.
    pub message: String,
    /// The last log lines of the task that failed.
    pub log: Vec<String>,
}

/// The category of a failed deploy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// Another deploy replaced this one before it was ready.
    Superseded,
    /// A port to publish is already in use on a member.
    PortTaken,
    /// No member is able to run one of the tasks.
    NoNodes,
    /// The revision failed for any other reason, such as a task that did not become ready.
    NotReady,
}

impl PreparedDeploy {
    /// Builds a revision from `reading`: locates the app's data, reads the mounted files, pins the
    /// images and encrypts the secrets. If `only` is not empty, the services that it does not name
    /// stay as they are.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unreachable, if a file or image cannot be read, or if the revision
    /// is too large or conflicts with the cluster, for example over a port or a volume.
    pub async fn prepare(
        session: &Session,
        connection: Connection,
        mut reading: ParsedProject,
        only: &[String],
    ) -> Result<Self, CommandError> {
        let started = Instant::now();
        let client = &connection.client;
        let document = client.document().await?;
        let apps = document.all_apps();
        let record = apps
            .get(&reading.app.name)
            .filter(|record| !record.is_removed())
            .map(|record| AppRecord::clone(record));
        let old = record.as_ref().and_then(deploy::running_spec);

        let mut secrets =
            AppSecrets::load(session, &connection, &document, &reading.app.name).await?;
        secrets.name_compose_secrets(&mut reading)?;
        let (mut spec, renewed) = select_services(&apps, old, &reading, only)?;

        let machines = document.machines();
        let members = client.members().await?;
        let networks = members
            .iter()
            .map(|member| (member.id, MemberNetwork::of(member, &machines)))
            .collect();
        require_witness(&spec, &networks)?;

        let mut data =
            locate_and_adopt_data(&connection, &apps, &machines, &reading, &mut spec).await?;
        let mut warnings = std::mem::take(&mut data.warnings);
        let mut surveyed = Arc::unwrap_or_clone(apps.get(&spec.name).cloned().unwrap_or_default());
        let mut data_writes = deploy::data_location_changes(&spec.name, &surveyed, &data);
        data_writes.extend(adoption_changes(&spec.name, &apps, &data));
        data.add_to(&mut surveyed);

        let files = MountedFiles::prepare(
            client,
            &reading.directory,
            &surveyed,
            &mut spec,
            &renewed,
            &mut secrets,
        )
        .await?;
        warnings.extend(files.warnings.iter().cloned());
        protect_nested_mounts(&mut spec)?;
        let images = pin_images(session, client, &mut spec, record.as_ref(), &mut warnings).await?;
        let added = changes(None, &spec);
        secrets.seal_sensitive_settings(&mut spec, &renewed)?;
        let mut writes =
            secrets.changes_to_store_new(session, &connection, &document, &spec).await?;

        if record.is_some() {
            warnings.extend(UnconfirmedMembers::new(&members).warning());
        }
        let node = home_member(record.as_ref(), &members).unwrap_or(connection.status.node);
        let replaces = surveyed.last_good.clone();
        let by = DeployRecord::new(operator_name(), wall_clock(), replaces);

        let (attempt, own) = deploy::deploy_changes(record.as_ref(), &spec, node, &by);
        let behind_profile = &reading.behind_profile | &reading.inactive;
        let selection = ServiceSelection { only, behind_profile: &behind_profile };
        let jobs = due_jobs(record.as_ref(), &spec, &attempt, selection);
        writes.extend(
            jobs.iter().flat_map(|job| trigger_changes(&spec.name, job, attempt.revision(), by.at)),
        );
        warnings.extend(unknown_outcome_warnings(record.as_ref(), &jobs));
        let is_unchanged = writes.is_empty()
            && files.upload.is_empty()
            && !surveyed.scale.keys().any(|service| deploy::resets_scale(&spec, service));
        writes.extend(own);
        check_write_size(&spec.name, &[writes.as_slice(), &data_writes].concat())?;

        let mut pruning =
            deploy::revision_pruning_changes(&spec.name, &surveyed, attempt.revision());
        // A user on the other side of a network partition may deploy a revision that needs them.
        if members.iter().all(|member| {
            !member.role.may(Purpose::ServeOperator) || member.status == Status::Alive
        }) {
            pruning.extend(secrets.changes_to_delete_unused(&spec));
        }

        Ok(Self {
            connection,
            started,
            record,
            surveyed,
            secrets: secrets.user_visible_names(&spec),
            provided_secrets: secrets.provided_names(),
            spec,
            attempt,
            node,
            writes,
            data_writes,
            pruning,
            files,
            images,
            jobs: RequestedJobs { names: jobs, at: by.at },
            only: only.to_vec(),
            is_unchanged,
            data,
            networks,
            added,
            exposure: ExposurePlan::default(),
            warnings,
        })
    }

    /// Determines where the ports will be open. Without this step, the deploy opens no port to the
    /// internet.
    pub(crate) async fn plan_ports(&mut self, session: &Session) {
        if self.spec.services.values().all(|service| service.ports.is_empty()) {
            return;
        }
        // If the placement of the tasks is unknown, the user is asked for consent about more
        // members.
        let steps = self.plan().await.map_or_default(|plan| plan.steps);
        let Self { record, spec, networks, .. } = &*self;
        self.exposure = exposure::plan(session, record.as_ref(), spec, networks, &steps);
        self.warnings.extend(exposure::unknown_member_warnings(&self.spec, &self.networks));
        exposure::add_loopback_note(&self.spec, &self.networks, &mut self.data);
        for ((service, node), consent) in &self.exposure.consents {
            let ports = IntentFields(&self.spec.name).public_ports();
            self.writes.push(ports.entry(service).entry(node).set(consent));
            self.is_unchanged = false;
        }
    }

    /// Warns of published ports that this host cannot reach. Checks the connected member, whose
    /// address the result shows, and the member on which a takeover happened.
    pub(crate) async fn warn_of_unreachable_ports(&self, session: &Session, deployed: &Deployed) {
        if deployed.error.is_some() || deployed.published.is_empty() {
            return;
        }

        let connected = self.connection.status.node;
        let mut endpoints = BTreeMap::from([(connected, Some(self.connection.endpoint.clone()))]);
        if let Some(takeover) = &self.data.takeover
            && takeover.node != connected
            && let Ok(targets) = Box::pin(Targets::find(session)).await
        {
            for target in &targets.all {
                if target.member.as_ref().is_some_and(|member| member.id == takeover.node) {
                    endpoints.insert(takeover.node, target.endpoint.clone());
                }
            }
        }

        for (node, endpoint) in endpoints {
            let Some(member) = self.networks.get(&node) else { continue };
            let check = PortCheck::run(&member.name, endpoint.as_ref(), &deployed.services).await;
            if let Some(warning) = check.warning(&member.name) {
                session
                    .note(&format!("warning: {warning}: {}", port_check::UNREACHABLE_PORTS_HINT));
            }
        }
    }

    /// Returns the result of the deploy if this revision already runs unchanged and is ready.
    /// Returns `None` if there is something to deploy.
    pub(crate) async fn result_if_unchanged(&self) -> Result<Option<Deployed>, CommandError> {
        let status = self.connection.client.apps().await?.into_iter().find(|status| {
            status.app == self.spec.name
                && status.state == AppState::Ready
                && status.revision == *self.attempt.revision()
        });
        if !self.is_unchanged || status.is_none() {
            return Ok(None);
        }

        let outcome = DeployOutcome { result: DeployResult::AlreadyDeployed, status, error: None };
        Ok(Some(self.result(outcome, false)))
    }

    /// Describes the services that are down now, and that this deploy covers.
    pub(super) async fn describe_down_services(&self) -> Result<Option<String>, CommandError> {
        let apps = self.connection.client.apps().await?;
        let status = apps.iter().find(|status| status.app == self.spec.name);
        Ok(status.and_then(|status| status.describe_down_services(&self.only)))
    }

    /// Returns the plan without the scheduler's steps, which would need a request to the cluster.
    pub fn plan_without_steps(&self) -> DeployPlan {
        let record = self.record.clone().unwrap_or_default();
        let old = deploy::running_spec(&record);
        let jobs = &self.jobs.names;

        let mut changes = changes_with_order(&record, old, &self.spec, jobs);
        for change in changes.iter_mut().filter(|change| change.change == ChangeKind::Add) {
            let unsealed = self.added.iter().find(|unsealed| unsealed.service == change.service);
            change.details = unsealed.map_or_default(|unsealed| unsealed.details.clone());
        }
        for job in changes.iter_mut().filter(|change| jobs.contains(&change.service)) {
            job.details.push("runs once".to_owned());
        }

        DeployPlan {
            app: self.spec.name.clone(),
            revision: self.attempt.revision().clone(),
            changes,
            data: self.data.findings.clone(),
            copies: safety_snapshots::replication_plan_lines(self.record.as_ref(), &self.spec),
            files: self.files.changes.clone(),
            open: self.exposure.open.clone(),
            needs_consent: self.exposure.questions.clone(),
            workers: self.grants(),
            steps: Vec::new(),
        }
    }

    /// Describes what each worker will receive of the app, keyed by the worker's name.
    fn grants(&self) -> BTreeMap<Name, Vec<String>> {
        let mut grants = BTreeMap::new();
        for worker in self.networks.values().filter_map(|network| network.worker.as_ref()) {
            let grant = Grant::in_revisions(worker, &[&self.spec]);
            let mut items: Vec<String> = grant
                .services
                .iter()
                .map(|service| format!("tasks of {service} with their variables and files"))
                .collect();
            items.extend(grant.access.ports.iter().map(|port| format!("traffic of {port}")));
            items.extend(grant.hosts.iter().map(|host| format!("host {host}")));
            // The deploy has already rejected the secrets of other owners, so their records are not
            // needed.
            let secrets = grant.secrets(&SecretRecords::new());
            items.extend(secrets.intersection(&self.secrets).map(|name| format!("secret {name}")));
            if !items.is_empty() {
                grants.insert(worker.name.clone(), items);
            }
        }
        grants
    }

    /// Returns the complete plan, including the steps that the scheduler would take.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached to plan the steps.
    pub async fn plan(&self) -> Result<DeployPlan, CommandError> {
        let plan = PlanRequest {
            app: self.spec.name.clone(),
            revision: self.spec.revision(),
            json: self.spec.to_canonical_json(),
            jobs: self.jobs.names.clone(),
            data: self.data.clone(),
            node: Some(self.node),
        };
        let steps = self.connection.client.call(&plan).await?;
        Ok(DeployPlan { steps, ..self.plan_without_steps() })
    }

    /// Returns a risk for each anonymous volume that the new images no longer declare.
    pub(super) async fn abandoned_volume_risks(&self, session: &Session) -> Vec<Risk> {
        let client = &self.connection.client;
        abandoned_volume_risks(session, client, &self.surveyed, &self.spec, &self.images).await
    }

    /// Returns the reasons why the tasks that `plan` starts could not get their secrets.
    pub(super) async fn secret_failures(
        &self,
        session: &Session,
        plan: &DeployPlan,
    ) -> Result<BTreeSet<String>, CommandError> {
        let Connection { client, status, .. } = &self.connection;
        let document = client.sections(&[SECRETS_SECTION]).await?;
        let forecast = SecretForecast {
            vault: &*open_vault(session, &document, status.cluster_id)?,
            own: &self.provided_secrets,
            members: &client.members().await?,
        };
        Ok(forecast.failures(&self.spec, &plan.steps))
    }

    /// Records a repeated deploy of the running revision, and which members have the app's data
    /// now.
    pub(crate) async fn record_repeat(&self) -> Result<(), CommandError> {
        let mut changes = self.data_writes.clone();
        if let Some(record) = &self.record {
            changes.extend(deploy::repeated_deploy_changes(record, &self.spec, wall_clock()));
        }
        if !changes.is_empty() {
            let note = format!("deploy {} {}", self.spec.name, self.attempt.revision());
            self.connection.client.write_document(&WriteRequest { note, changes }).await?;
        }
        Ok(())
    }

    /// Copies files and images to the cluster, writes the revision, and waits for the result unless
    /// `detach` is set.
    ///
    /// # Errors
    ///
    /// Fails if an upload or a write fails, or if the user interrupts. A revision that does not
    /// become ready is reported in [`Deployed::error`] instead.
    pub async fn perform(
        &self,
        session: &Session,
        detach: bool,
        progress: &dyn Progress,
        interrupt: &Interrupt,
    ) -> Result<Deployed, CommandError> {
        let client = &self.connection.client;
        let app = &self.spec.name;
        // The consents for ports have been added since the size was first checked.
        let changes = [self.writes.as_slice(), &self.data_writes].concat();
        check_write_size(app, &changes)?;

        for image in &self.images {
            push_image(session, &self.connection, image, progress).await?;
        }
        let mut stop = interrupt.clone();
        tokio::select! {
            sent = self.files.upload.send(client, progress) => sent?,
            () = stop.raised() => return Err(CommandError::interrupted()),
        }
        let snapshot = tokio::select! {
            saved = safety_snapshots::snapshot_before_deploy(client, self.record.as_ref(), &self.spec, progress) => saved,
            () = stop.raised() => return Err(CommandError::interrupted()),
        };

        if !self.pruning.is_empty() {
            let note = format!("delete old revisions of {app}");
            client.write_document(&WriteRequest { note, changes: self.pruning.clone() }).await?;
        }
        let note = format!("deploy {app} {}", self.attempt.revision());
        let request = WriteRequest { note, changes };
        let revision = self.attempt.revision();
        let event =
            |verb| AuditEvent::new(EventKind::Deploy, app, &format!("{verb} {app} {revision}"));
        // The secrets in this request belong to the deploy, and get no events of their own.
        client.write_document(&request).await?;
        journal::record(session, client, vec![event("started to deploy")]).await;
        if detach {
            let started =
                DeployOutcome { result: DeployResult::Started, status: None, error: None };
            return Ok(Deployed { snapshot, ..self.result(started, false) });
        }

        let has_earlier = self.record.as_ref().is_some_and(|record| record.last_good.is_some());
        let (mut outcome, effects) =
            follow_attempt(client, app, &self.attempt, has_earlier, progress, interrupt).await?;
        // Jobs that the user named in an otherwise unchanged app belong to no attempt, so `follow`
        // has not waited for them.
        if outcome.result == DeployResult::Deployed
            && self
                .record
                .as_ref()
                .is_some_and(|record| record.last_good.as_ref() == Some(revision))
        {
            outcome = wait_for_jobs(client, app, &self.jobs, outcome, interrupt).await?;
        }

        let is_given_up = outcome.result.is_given_up();
        // A plan assumes that every task works, so it fails only if no member can run one.
        let has_no_member = is_given_up
            && self.plan().await.is_ok_and(|plan| {
                plan.steps.iter().any(|step| matches!(step, Step::Fail { task: None, .. }))
            });
        let services =
            outcome.status.as_ref().map_or_else(Vec::new, |status| status.services.clone());
        let mut deployed = Deployed { snapshot, ..self.result(outcome, has_no_member) };
        deployed.downtime_seconds = effects.downtime_seconds();
        if is_given_up {
            deployed.may_have_written = effects.possible_data_writers();
        } else {
            tokio::select! {
                () = wait_for_second_copies(session, client, &self.spec) => {}
                () = stop.raised() => {}
            }
            // The deploy has succeeded, even if the connection fails now.
            deployed.copies =
                safety_snapshots::describe_new_replication(client, app, self.record.as_ref())
                    .await
                    .unwrap_or_default();
            // An unreachable member may still serve an old revision, even if the app was removed in
            // between.
            if let Ok(unconfirmed) = UnconfirmedMembers::after_update(client, app, &services).await
                && let Some(warning) = unconfirmed.warning()
                && !self.warnings.contains(&warning)
            {
                session.note(&format!("warning: {warning}"));
            }
        }

        if is_given_up && let Some(takeover) = &self.data.takeover {
            session.remark("waiting for Compose's containers to run again");
            deployed.is_compose_back =
                Some(wait_for_takeover_undo(client, app, takeover.node, interrupt).await);
        }
        let error = deployed.error.as_ref().map(|failure| failure.message.as_str());
        if !is_given_up {
            journal::record(session, client, vec![event("deployed").with_error(error)]).await;
        }
        Ok(deployed)
    }

    /// Builds the result of the deploy from `outcome`. `has_no_member` says that no member could
    /// run one of the tasks.
    fn result(&self, outcome: DeployOutcome, has_no_member: bool) -> Deployed {
        let DeployOutcome { result, status, error } =
            outcome.fail_if_port_taken().fail_if_service_down(&self.only);
        let mut services = Vec::new();
        let mut log = Vec::new();
        let mut running = Revision::default();
        if let Some(mut status) = status {
            self.connection.fill_in_published_addresses(&mut status);
            services = status.services;
            log = status.log;
            running = status.revision;
        }

        let kind = match result {
            DeployResult::Superseded => FailureKind::Superseded,
            DeployResult::PortTaken => FailureKind::PortTaken,
            _ if has_no_member => FailureKind::NoNodes,
            _ => FailureKind::NotReady,
        };
        Deployed {
            app: self.spec.name.clone(),
            revision: self.attempt.revision().clone(),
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

/// Combines the services of `reading` with those of the running revision `old` that the deploy
/// leaves alone: the services outside `only`, or else those of inactive profiles.
///
/// Also returns the names of the services that come from `reading`. That list is empty if all do.
fn select_services(
    apps: &AppRecords,
    old: Option<&AppSpec>,
    reading: &ParsedProject,
    only: &[String],
) -> Result<(AppSpec, Vec<String>), CommandError> {
    let mut spec = deploy::merge_selected_services(old, &reading.app, only).map_err(|name| {
        let known = reading.app.services.keys().map(String::as_str);
        CommandError::unknown_name("service", name, known, "choose a service from the Compose file")
    })?;
    let kept = match old {
        Some(old) if only.is_empty() => {
            deploy::keep_inactive_services(&mut spec, old, &reading.inactive)
        }
        _ => BTreeSet::new(),
    };

    // Some services may come from a stored revision, which no reader has checked.
    limits::check_replicas(&spec.services).map_err(|error| {
        CommandError::user(error.to_string())
            .with_hint(format!("lower `replicas`, and deploy {} again", error.service()))
    })?;
    exposure::reject_taken_port(apps, old, &spec).map_err(|error| {
        let publishers = kept.iter().filter(|name| !spec.services[*name].ports.is_empty());
        publishers.fold(error, |error, name| {
            error.with_detail(format!(
                "{name} keeps its ports without its profile, until you remove it from the Compose file"
            ))
        })
    })?;

    let renewed = if kept.is_empty() {
        only.to_vec()
    } else {
        reading.app.services.keys().cloned().collect()
    };
    Ok((spec, renewed))
}

/// Returns the member that the app's first deploy was connected to, if it is still a member. The
/// host directories that the app mounts are on that member.
fn home_member(record: Option<&AppRecord>, members: &[Member]) -> Option<NodeId> {
    record?.intent.node.filter(|node| members.iter().any(|member| member.id == *node))
}

/// Shows the progress of the deploy `attempt` until it is ready, has failed or is superseded.
///
/// `has_earlier` says whether another revision has run before. If so, the hint after Ctrl-C
/// suggests `service rollback` instead of `service rm`.
pub(crate) async fn follow_attempt(
    client: &ApiClient,
    app: &str,
    attempt: &Attempt,
    has_earlier: bool,
    progress: &dyn Progress,
    interrupt: &Interrupt,
) -> Result<(DeployOutcome, ObservedEffects), CommandError> {
    let mut shown = BTreeMap::new();
    let mut effects = ObservedEffects::default();
    let mut obstacles = "the agent has not reported its state".to_owned();
    let waiting = wait_while_advancing(client, app, interrupt, |status| {
        let problems = status.iter().flat_map(|status| &status.problems);
        for problem in problems.filter(|problem| !problem.is_warning()) {
            progress.warn(&problem.to_string());
        }
        // Until the members plan the new revision, they report the old one.
        if let Some(status) = status.filter(|status| status.revision == *attempt.revision()) {
            show_progress(status, &mut shown, progress);
        }
        if let Some(status) = status {
            effects.observe(Instant::now(), status, attempt.revision());
            obstacles = describe_obstacles(status);
        }
        DeployOutcome::of(status, attempt)
    });
    match waiting.await? {
        WaitOutcome::Done(outcome) => {
            let outcome = confirm_ports(client, attempt, outcome, progress, interrupt).await?;
            return Ok((outcome, effects));
        }
        WaitOutcome::TimedOut => {
            let error = CommandError::user(format!("{app} makes no progress: {obstacles}"));
            return Err(
                error.with_hint("raptor keeps trying; run `raptor status` to see what to do")
            );
        }
        WaitOutcome::Interrupted => {}
    }

    let undo = if has_earlier { "rollback" } else { "rm" };
    Err(CommandError::interrupted().with_hint(format!(
        "the deploy continues in the background; run `raptor services` to follow it, or `raptor service \
         {undo} {app}` to undo it"
    )))
}

/// Reports the state of each service to `progress` if it has changed. `shown` has the last text for
/// each service.
fn show_progress(
    status: &AppStatus,
    shown: &mut BTreeMap<String, String>,
    progress: &dyn Progress,
) {
    for service in &status.services {
        let Some(counts) = service.counts.filter(|counts| counts.replicas > 0) else { continue };
        let count = format!("{} / {}", counts.ready, counts.replicas);
        let is_ready = counts.ready == counts.replicas && service.note.is_empty();
        let text = match (is_ready, service.note.as_str()) {
            (true, _) if service.job.is_some() => "nothing left to run".to_owned(),
            (true, _) => format!("ready {count}"),
            (false, "") => format!("{count} ready"),
            (false, note) => format!("{count} ready, {note}"),
        };
        if shown.insert(service.service.clone(), text.clone()).as_ref() == Some(&text) {
            continue;
        }
        if is_ready {
            progress.done(&service.service, &text);
        } else {
            progress.stage(&service.service, &text);
        }
    }
}

/// Gives the Compose reader access to the project's files on the local file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalProjectFiles;

impl ProjectFiles for LocalProjectFiles {
    fn check_links(&self, directory: &str, path: &str) -> Result<(), ProjectFileError> {
        crate::apps::project_scan::reject_escaping_symlinks(directory.as_ref(), path.as_ref())
    }

    fn read_secret(
        &self,
        path: &str,
    ) -> Result<Option<raptor_compose::SecretFile>, ProjectFileError> {
        Ok(crate::apps::secret_file::read(path)?)
    }

    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        none_if_missing(text_file::read(path.as_ref(), text_file::SIZE_MAX))
    }

    fn read_verbatim(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        let bytes = read_bounded(path.as_ref(), text_file::SIZE_MAX).map_err(|error| error.source);
        none_if_missing(bytes.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other)))
    }

    fn list(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        names
    }
}

fn none_if_missing(content: io::Result<String>) -> Result<Option<String>, ProjectFileError> {
    match content {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Marks each mount whose source lies inside a directory that a task can write, so that the agents
/// keep the task from replacing that source with a symbolic link. Fails if a mount cannot be
/// protected in this way.
fn protect_nested_mounts(spec: &mut AppSpec) -> Result<(), CommandError> {
    if let Some((service, mount)) = replaceable_plugin_mount(spec) {
        let message = format!(
            "{service}: a task could replace the source of the mount at {:?} with a link",
            mount.target
        );
        return Err(CommandError::user(message)
            .with_hint("with a runtime plug-in, mount the whole volume or the outer path"));
    }
    mark_nested_mounts(spec).map_err(|error| {
        to_user_error(&error).with_hint("mount that directory by its path instead of a volume")
    })
}

#[cfg(test)]
mod tests {
    use raptor_compose::ReadRequest;
    use raptor_model::service::MountSource;

    use super::*;

    #[test]
    fn project_that_was_saved_on_windows_is_read_but_its_configs_stay_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        let save_as_utf16 = |name: &str, text: &str| {
            let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            fs::write(directory.path().join(name), bytes).unwrap();
        };
        save_as_utf16(
            "compose.YAML",
            "name: shop\nservices:\n  web: {image: x, environment: [A]}\n",
        );
        save_as_utf16(
            "compose.override.Yml",
            &format!("services: {{web: {{configs: [c]}}}}\nconfigs: {{c: {{file: {root}/c}}}}\n"),
        );
        save_as_utf16(".env", "A=\"früh\nspät\"\n");
        let config = "\u{feff}a\r\n";
        fs::write(directory.path().join("c"), config).unwrap();

        let request = ReadRequest { directory: root.to_owned(), ..ReadRequest::default() };
        let reading = raptor_compose::read(&request, &LocalProjectFiles);

        assert_eq!(reading.errors, []);
        assert_eq!(reading.app.name, "shop");
        let web = &reading.app.services["web"];
        assert_eq!(web.environment["A"], "früh\nspät");
        assert!(
            matches!(&web.mounts[0].source, MountSource::Inline { text, .. } if text == config)
        );
    }
}
