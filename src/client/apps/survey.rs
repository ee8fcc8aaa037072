//! Asks the members before a deploy which of the app's data they have. The rules are in
//! [`raptor_planner::services::survey`].

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_compose::ParsedProject;
use raptor_model::manifest::project_paths;
use raptor_model::{AppName, AppRecord, AppRecords, AppSpec, MachineRecords, NodeId, Takeover};
use raptor_planner::services::survey::{
    DataPlan, DataPlanInput, MemberInventory, Survey, find_takeover, mount_existing_data, plan_data,
};
use raptor_planner::services::volumes::other_apps_and_leftover_data;
use raptor_sys::files::{file_id, sha256};
use tokio::time::sleep;

use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;

/// How long to wait for Compose's containers to run again after a failed takeover.
const RETURN_TIMEOUT: Duration = Duration::from_secs(90);
/// The interval between two checks for Compose's containers.
const RETURN_INTERVAL: Duration = Duration::from_millis(250);

/// What the members have of an app's data, and which Compose project the app takes over.
#[derive(Debug, Default)]
pub(crate) struct DataSurvey {
    pub(crate) members: Vec<MemberInventory>,
    takeover: Option<Takeover>,
    /// The mounted project paths that do not exist on this host. Only a takeover asks for them.
    absent_paths: BTreeSet<String>,
    /// Whether the user deploys from the very directory of the Compose project.
    is_in_takeover_directory: bool,
}

impl DataSurvey {
    /// Asks the members about the data of `spec`. `record` is the app's record, even if the app was
    /// removed.
    pub(crate) async fn gather(
        connection: &Connection,
        reading: &ParsedProject,
        spec: &AppSpec,
        record: &AppRecord,
    ) -> Result<Self, CommandError> {
        if let Some(error) = &record.unreadable {
            let reason = format!("the history of its volumes cannot be read: {error}");
            return Err(rejection(spec, &[reason]));
        }

        let mut takeover = record.intent.takeover.clone();
        if record.last_good.is_none() {
            let members = survey_members(connection, reading, spec, record).await?;
            takeover = find_takeover(spec, record, &members)
                .map_err(|error| rejection(spec, &[error.to_string()]))?;
            if takeover.is_none() {
                return Ok(Self { members, ..Self::default() });
            }
        }
        let Some(takeover) = takeover else {
            let members = survey_members(connection, reading, spec, record).await?;
            return Ok(Self { members, ..Self::default() });
        };

        let directory = Path::new(&reading.directory);
        let mut absent_paths = BTreeSet::new();
        for mount in spec.services.values().flat_map(project_paths) {
            // An unreadable path counts as existing, so that the scan of the directory reports it.
            if !directory.join(mount.path).try_exists().unwrap_or(true) {
                absent_paths.insert(mount.path.to_owned());
            }
        }

        // A takeover changes the mounts, and with them what the members must be asked.
        let mut adopted = spec.clone();
        mount_existing_data(&mut adopted, record, &takeover, &|path| !absent_paths.contains(path));
        let members = survey_members(connection, reading, &adopted, record).await?;
        let is_in_takeover_directory = is_takeover_directory(directory, &takeover, &members);
        Ok(Self { members, takeover: Some(takeover), absent_paths, is_in_takeover_directory })
    }

    /// Decides which member's data `spec` uses, and makes `spec` mount the data that it takes over
    /// from Docker Compose. If the deploy is not possible, the error lists every reason.
    pub(crate) fn apply_to(
        &self,
        spec: &mut AppSpec,
        apps: &AppRecords,
        machines: &MachineRecords,
        directory: &str,
    ) -> Result<DataPlan, CommandError> {
        let record = apps.get(&spec.name).cloned().unwrap_or_default();
        let mut in_place = BTreeSet::new();
        if let Some(takeover) = &self.takeover {
            in_place = mount_existing_data(spec, &record, takeover, &|path| {
                !self.absent_paths.contains(path)
            });
        }

        let mut plan = plan_data(&DataPlanInput {
            spec,
            record: &record,
            apps,
            other_data: &other_apps_and_leftover_data(&spec.name, apps, machines),
            members: &self.members,
            takeover: self.takeover.as_ref(),
            in_place: &in_place,
            directory,
        });
        if !plan.refusals.is_empty() {
            return Err(rejection(spec, &plan.refusals));
        }
        if !in_place.is_empty() && !self.is_in_takeover_directory {
            let paths = Vec::from_iter(in_place).join(", ");
            plan.warnings
                .push(format!("the app uses {paths} on its member: your files are not sent there"));
        }
        Ok(plan)
    }
}

/// Asks the members which of the app's data they have. The app's home member comes first in the
/// result.
async fn survey_members(
    connection: &Connection,
    reading: &ParsedProject,
    spec: &AppSpec,
    record: &AppRecord,
) -> Result<Vec<MemberInventory>, CommandError> {
    let file = reading.files.first().and_then(|path| File::open(path).ok());
    let survey = Survey {
        directory_id: file_id(Path::new(&reading.directory)),
        file_digest: file.and_then(|file| sha256(file).ok()),
        ..Survey::new(spec, record)
    };
    if !survey.is_needed && survey.data.is_empty() {
        return Ok(Vec::new());
    }
    let mut members = connection.client.call(&survey).await?;
    members.retain(|member| member.is_trusted_for(spec));
    let home = record.intent.node.unwrap_or(connection.status.node);
    members.sort_by_key(|member| member.node != home);
    Ok(members)
}

fn rejection(spec: &AppSpec, reasons: &[String]) -> CommandError {
    let error =
        CommandError::user(format!("{} cannot be deployed; nothing was changed", spec.name));
    reasons.iter().fold(error, CommandError::with_detail)
}

/// Returns whether `directory` on this host is the very project directory that `takeover` takes
/// over.
fn is_takeover_directory(
    directory: &Path,
    takeover: &Takeover,
    members: &[MemberInventory],
) -> bool {
    let member = members.iter().find(|member| member.node == takeover.node);
    let host = member
        .and_then(|member| member.inventory.as_ref())
        .map(|inventory| inventory.computer.clone());
    host == file_id(Path::new("/")) && file_id(Path::new(&takeover.directory)) == file_id(directory)
}

/// Waits until `node` has undone a failed takeover. Returns `false` after a timeout or an
/// interrupt.
pub(crate) async fn wait_for_takeover_undo(
    client: &ApiClient,
    app: &AppName,
    node: NodeId,
    interrupt: &Interrupt,
) -> bool {
    let survey = Survey { app: app.to_owned(), ..Survey::default() };
    let is_undone = |member: &MemberInventory| {
        member.node == node
            && member.inventory.as_ref().is_some_and(|inventory| !inventory.is_taking_over)
    };
    let undone = async {
        while !client.call(&survey).await.is_ok_and(|members| members.iter().any(is_undone)) {
            sleep(RETURN_INTERVAL).await;
        }
    };
    let mut interrupt = interrupt.clone();
    tokio::select! {
        () = undone => true,
        () = interrupt.raised() => false,
        () = sleep(RETURN_TIMEOUT) => false,
    }
}
