//! Turns a project into a revision. Each step consumes the result of the step before, because the
//! next question to the cluster depends on that result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raptor_api::PlanRequest;
use raptor_model::exposure::MemberNetwork;
use raptor_model::nested_mounts::{mark_nested_mounts, replaceable_plugin_mount};
use raptor_model::{AppRecord, AppSpec, NodeId, ServiceName, limits};
use raptor_planner::services::changes;
use raptor_planner::services::deploy::jobs::{ServiceSelection, due_jobs};
use raptor_planner::services::deploy::{
    attempt_name, home_member, keep_inactive_services, merge_selected_services, running_spec,
};
use raptor_planner::services::survey::DataPlan;

use crate::apps::app_secrets::AppSecrets;
use crate::apps::deploy::facts::{ClusterFacts, Project};
use crate::apps::exposure::{MemberNetworks, reject_taken_port};
use crate::apps::failover::require_witness;
use crate::apps::images::ImagePins;
use crate::apps::project_directory::MountedFiles;
use crate::apps::survey::DataSurvey;
use crate::error::{CommandError, to_user_error};

/// The services of the new revision: those of the project that the deploy covers, and those of the
/// running revision that it leaves alone.
pub(super) struct Selection<'a> {
    project: &'a Project,
    cluster: &'a ClusterFacts,
    pub(super) spec: AppSpec,
    /// The services that come from the project. The list is empty if all do.
    pub(super) renewed: Vec<ServiceName>,
    networks: MemberNetworks,
    secrets: AppSecrets,
}

/// A [`Selection`] whose data has been located.
pub(super) struct Located<'a> {
    pub(super) selection: Selection<'a>,
    data: DataPlan,
    /// The app's record with the data that was found, even if the app was removed.
    pub(super) surveyed: AppRecord,
}

/// A revision that is complete, and has no sensitive value in plain text.
pub(super) struct SealedRevision {
    pub(super) spec: AppSpec,
    pub(super) data: DataPlan,
    pub(super) jobs: BTreeSet<ServiceName>,
    /// The member on which the app's host directories are.
    pub(super) node: NodeId,
    pub(super) networks: MemberNetworks,
    pub(super) secrets: AppSecrets,
    /// The plan's details for each service, as if it were new. They are taken before the sensitive
    /// values are replaced, so that the plan can show them.
    pub(super) details_if_new: BTreeMap<ServiceName, Vec<String>>,
}

impl<'a> Selection<'a> {
    /// Selects the services, and rejects what the cluster cannot run.
    pub(super) fn new(
        project: &'a Project,
        cluster: &'a ClusterFacts,
    ) -> Result<Self, CommandError> {
        let Project { reading, only, .. } = project;
        let old = cluster.deployed(project.app()).and_then(running_spec);
        let mut secrets = cluster.secrets.clone();
        let app = secrets.name_compose_secrets(reading)?;

        let mut spec = merge_selected_services(old, &app, only).map_err(|name| {
            let known = app.services.keys().map(ServiceName::as_str);
            CommandError::unknown_name(
                "service",
                name,
                known,
                "choose a service from the Compose file",
            )
        })?;
        let kept = match old {
            Some(old) if only.is_empty() => {
                keep_inactive_services(&mut spec, old, &reading.inactive)
            }
            _ => BTreeSet::new(),
        };

        // Some services may come from a stored revision, which no reader has checked.
        limits::check_replicas(&spec.services).map_err(|error| {
            CommandError::user(error.to_string())
                .with_hint(format!("lower `replicas`, and deploy {} again", error.service()))
        })?;
        reject_taken_port(&cluster.apps, &spec).map_err(|error| {
            let publishers = kept.iter().filter(|name| !spec.services[*name].ports.is_empty());
            publishers.fold(error, |error, name| {
                error.with_detail(format!(
                    "{name} keeps its ports without its profile, until you remove it from the Compose file"
                ))
            })
        })?;

        let members = cluster.members.iter();
        let networks = members
            .map(|member| (member.id, MemberNetwork::of(member, &cluster.machines)))
            .collect();
        require_witness(&spec, &networks, cluster.has_backup_bucket)?;

        let renewed =
            if kept.is_empty() { only.clone() } else { app.services.into_keys().collect() };
        Ok(Self { project, cluster, spec, renewed, networks, secrets })
    }

    /// Decides which existing data the services use.
    pub(super) fn locate(mut self, survey: &DataSurvey) -> Result<Located<'a>, CommandError> {
        let ClusterFacts { apps, machines, .. } = self.cluster;
        let data =
            survey.apply_to(&mut self.spec, apps, machines, &self.project.reading.directory)?;

        let mut surveyed =
            Arc::unwrap_or_clone(apps.get(self.project.app()).cloned().unwrap_or_default());
        data.add_to(&mut surveyed);
        Ok(Located { selection: self, data, surveyed })
    }
}

impl Located<'_> {
    /// Pins the files and the images, and moves the sensitive values into secrets.
    pub(super) fn seal(
        &self,
        files: &MountedFiles,
        images: &ImagePins,
    ) -> Result<SealedRevision, CommandError> {
        let Selection { project, cluster, renewed, networks, .. } = &self.selection;
        let record = cluster.deployed(project.app());
        let mut spec = self.selection.spec.clone();
        let mut secrets = self.selection.secrets.clone();

        files.apply_to(&mut spec);
        spec.files_key = spec.manifest.is_some().then(|| secrets.add_project_files_key());
        protect_nested_mounts(&mut spec)?;
        images.apply_to(&mut spec, record.and_then(running_spec));

        let as_new = changes(None, &spec).into_iter();
        let details_if_new = as_new.map(|change| (change.service, change.details)).collect();
        secrets.seal_sensitive_settings(&mut spec, renewed)?;

        let behind_profile = &project.reading.behind_profile | &project.reading.inactive;
        let selection = ServiceSelection { only: &project.only, behind_profile: &behind_profile };
        let jobs = due_jobs(record, &spec, &attempt_name(record, &spec.revision()), selection);
        Ok(SealedRevision {
            spec,
            data: self.data.clone(),
            jobs,
            node: home_member(record, &cluster.members).unwrap_or(cluster.connected),
            networks: networks.clone(),
            secrets,
            details_if_new,
        })
    }
}

impl SealedRevision {
    /// Returns the request for the steps that the scheduler would take for this revision.
    pub(super) fn steps_request(&self) -> PlanRequest {
        PlanRequest {
            app: self.spec.name.clone(),
            revision: self.spec.revision(),
            json: self.spec.to_canonical_json(),
            jobs: self.jobs.clone(),
            data: self.data.clone(),
            node: Some(self.node),
        }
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
