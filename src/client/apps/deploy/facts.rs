//! What a deploy is planned from: the user's project, and what has been observed about it.

use raptor_compose::ParsedProject;
use raptor_model::{AppName, AppRecord, AppRecords, MachineRecords, Member, NodeId, ServiceName};
use raptor_planner::services::Step;
use raptor_planner::services::plan::PlannedCopy;
use raptor_planner::services::status::AppStatus;

use crate::apps::app_secrets::AppSecrets;
use crate::apps::images::ImagePins;
use crate::apps::project_directory::MountedFiles;
use crate::apps::survey::DataSurvey;
use crate::confirm::Risk;

/// What the user wants to deploy.
pub(super) struct Project {
    pub(super) reading: ParsedProject,
    /// The services that the user has named, with their dependencies. Empty means all services.
    pub(super) only: Vec<ServiceName>,
    /// Whether the user has chosen the app's name for this command, which is how a second instance
    /// of an app is deployed.
    pub(super) is_named: bool,
    /// Whether the user can consent to open ports, on a terminal or with `--yes`.
    pub(super) can_consent: bool,
}

impl Project {
    pub(super) fn app(&self) -> &AppName {
        &self.reading.app.name
    }

    pub(super) fn is_selected(&self, service: &ServiceName) -> bool {
        self.only.is_empty() || self.only.iter().any(|selected| selected == service)
    }
}

/// The state of the cluster before the deploy.
pub(super) struct ClusterFacts {
    /// The member to which the command is connected.
    pub(super) connected: NodeId,
    /// The deployed and the removed apps.
    pub(super) apps: AppRecords,
    pub(super) machines: MachineRecords,
    pub(super) members: Vec<Member>,
    pub(super) secrets: AppSecrets,
    /// Whether a backup target is an S3 bucket, which can be a witness.
    pub(super) has_backup_bucket: bool,
}

impl ClusterFacts {
    /// Returns the record of `app`, or `None` if the app is new or was removed.
    pub(super) fn deployed(&self, app: &AppName) -> Option<&AppRecord> {
        self.apps.get(app).map(AsRef::as_ref).filter(|record| !record.is_removed())
    }
}

/// Everything that [`super::plan::plan_deploy`] knows besides the project.
pub(super) struct DeployFacts {
    pub(super) cluster: ClusterFacts,
    pub(super) survey: DataSurvey,
    pub(super) files: MountedFiles,
    pub(super) images: ImagePins,
    /// The scheduler's steps for the new revision. They are only asked for if it has ports. Without
    /// them, the user is asked for consent about more members.
    pub(super) placement: Vec<Step>,
    /// The members that will keep the copies. They are only asked for if new data is copied.
    pub(super) copies: Vec<PlannedCopy>,
    /// The directories in which local files would be mixed with files that a service has written.
    pub(super) live_merges: Vec<String>,
    /// A risk for each anonymous volume that the new images no longer declare.
    pub(super) abandoned_volumes: Vec<Risk>,
    pub(super) status: Option<AppStatus>,
}
