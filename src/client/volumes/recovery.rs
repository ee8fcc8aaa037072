//! Recovers the volumes of a dead member from their copies.

use std::sync::Arc;
use std::time::Duration;

use raptor_api::request::ListImages;
use raptor_api::snapshots::{FetchAppFiles, RecoverVolume, VolumeRecoveryResult};
use raptor_api::{ApiClient, AppImage};
use raptor_machines::fence_notice::FenceNotice;
use raptor_model::display::abridged_list;
use raptor_model::host_directory::is_host_directory;
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_model::timeouts::WRITE_ARRIVAL_TIMEOUT;
use raptor_model::{AppRecord, Member, Name, Status};
use raptor_planner::services::replication::RecoveryPlan;
use raptor_planner::services::status::TaskReport;
use raptor_sys::clock::wall_clock;
use raptor_sys::retry::retry_until;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::apps::readiness::wait_and_report_unready;
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::journal;
use crate::machines::fencing::UnreachableHost;
use crate::session::Session;
use crate::volumes::history::LISTED_NAMES_MAX;
use crate::volumes::{find_member, name_with_paths, until_interrupted};

const SYNC_INTERVAL: Duration = Duration::from_millis(100);

/// Describes what a recovery does, one sentence per line. `previous` is the name of the former
/// owner, if it is still a member.
pub fn describe(plan: &RecoveryPlan, previous: Option<&Name>) -> Vec<String> {
    let RecoveryPlan { app, owner_name, .. } = plan;
    let services: Vec<String> = plan.services.iter().map(|name| format!("{app}/{name}")).collect();
    let verb = if services.len() == 1 { "starts" } else { "start" };
    let mut lines = vec![format!("{} {verb} on {owner_name}", services.join(", "))];
    if plan.is_resumption {
        lines.push(format!("{owner_name} keeps its data, and gives up its lease"));
        if previous.is_some() {
            lines.push("The standby and the witness may still fail over until they learn of this. In that case \
                 both sides write until they reconnect, and the standby's writes become a fork".to_owned());
        }
        return lines;
    }

    for volume in &plan.volumes {
        lines.push(match &volume.copy {
            Some((.., snapshot)) => {
                let part = if snapshot.is_damaged {
                    "what is left of the damaged copy"
                } else if snapshot
                    .volumes
                    .get(&volume.name)
                    .is_some_and(|taken| taken.is_incomplete)
                {
                    "the incomplete copy"
                } else {
                    "the data"
                };
                format!(
                    "{} gets {part} of {}",
                    name_with_paths(&volume.name, &volume.keys),
                    snapshot.current_at.format_time_of_day(wall_clock())
                )
            }
            None if volume.in_use.is_some() => format!("{} is in use there already", volume.name),
            None => {
                format!(
                    "{} has `copies: 0`: it begins empty, or as {owner_name} left it",
                    volume.name
                )
            }
        });
    }
    let arrivals = plan.volumes.iter().filter(|_| plan.owner != plan.previous_owner);
    for volume in arrivals.filter(|volume| is_host_directory(&volume.name)) {
        lines.push(format!(
            "{owner_name} keeps {} in raptor's storage, not at that path",
            volume.name
        ));
    }
    lines.extend(
        plan.stranded
            .iter()
            .map(|name| format!("{name} has no copy, so the services that use it stay down")),
    );
    if !plan.fits_placement {
        lines.push(format!(
            "These services follow their data, although the Compose file excludes {owner_name}"
        ));
    }
    if plan.owner != plan.previous_owner
        && let Some(previous) = previous
    {
        lines.push(format!(
            "If {previous} still runs, both members write until they reconnect; then its newer writes are \
             kept as a fork"
        ));
    }
    lines
}

/// Returns warnings that may make the user prefer bringing a member back to this recovery.
fn caveats(plan: &RecoveryPlan, members: &[Member], images: &[AppImage]) -> Vec<String> {
    let unreachable = members
        .iter()
        .filter(|member| member.id != plan.previous_owner && member.status == Status::Failed);
    let unreachable = abridged_list(unreachable.map(|member| &member.name), LISTED_NAMES_MAX);
    let missing =
        images.iter().filter(|image| image.nodes.is_empty() && image.apps.contains(&plan.app));
    let missing =
        abridged_list(missing.filter_map(|image| image.image.split('@').next()), LISTED_NAMES_MAX);

    let mut lines = Vec::new();
    if !plan.fits_placement {
        lines.push(format!(
            "the placement of {} excludes {}, which will run the services with whatever their last member wrote",
            plan.app, plan.owner_name
        ));
    }
    if !unreachable.is_empty() && !plan.is_resumption {
        lines.push(format!("unreachable members may have a newer copy: {unreachable}"));
    }
    if !missing.is_empty() {
        lines.push(format!(
            "no reachable member has the image {missing}; unless a registry has it, run `raptor deploy` afterwards"
        ));
    }
    lines
}

/// A planned or finished recovery of a volume, with its description.
#[derive(Debug, Serialize)]
pub struct RecoveryReport {
    #[serde(flatten)]
    recovery: VolumeRecoveryResult,
    /// The description for the user, one sentence per line.
    #[serde(skip)]
    pub lines: Vec<String>,
}

/// A recovery that the members have planned, and that has not begun.
pub struct PlannedRecovery {
    request: RecoverVolume,
    planned: VolumeRecoveryResult,
    /// The plan, as `--dry-run` and the web UI show it.
    pub lines: Vec<String>,
}

/// Plans `raptor volume recover`.
///
/// # Errors
///
/// Fails if the volume's owner is reachable, or if there is no copy.
pub async fn recover(
    session: &Session,
    connection: Connection,
    volume: String,
    node: Option<Name>,
    from: Option<String>,
    interrupt: Interrupt,
) -> Result<PlannedChange<'_, RecoveryReport, RecoveryReport>, CommandError> {
    let recovery = PlannedRecovery::prepare(session, &connection, volume, node, from).await?;
    let plan = RecoveryReport { recovery: recovery.planned.clone(), lines: recovery.lines.clone() };
    Ok(PlannedChange::new(
        plan,
        async move { recovery.perform(session, &connection, &interrupt).await },
    ))
}

impl PlannedRecovery {
    /// Plans to give `volume` to the member `node`, or to the member with the best copy. `from`
    /// names a backup target whose copies are used instead. This warns of each reason to bring the
    /// old owner back.
    ///
    /// # Errors
    ///
    /// Fails if the volume's owner is reachable, or if there is no copy.
    pub async fn prepare(
        session: &Session,
        connection: &Connection,
        volume: String,
        node: Option<Name>,
        from: Option<String>,
    ) -> Result<Self, CommandError> {
        let client = &connection.client;
        let members = client.members().await?;
        let target =
            node.map(|name| find_member(&members, &name).map(|member| member.id)).transpose()?;
        let operator = Some(journal::operator_name());
        let request = RecoverVolume { volume, target, is_dry_run: true, from, operator };
        let planned =
            announce_if_slow("the members to list their copies", client.call(&request)).await?;

        // A recovery must work even if the images or the apps cannot be listed.
        let mut images = client.call(&ListImages).await.unwrap_or_default();
        if request.from.is_some() {
            images.clear();
        }
        session.warn_all(&caveats(&planned.plan, &members, &images));
        if connection.status.may_be_cut_off() {
            session.note(&format!(
                "warning: {} may itself be cut off from the other members; check that the volume's owner is \
                 really down",
                connection.status.name
            ));
        }

        let apps = if request.from.is_none() { client.apps().await.ok() } else { None };
        let copies = apps.iter().flatten().flat_map(|app| &app.volumes);
        if let Some((target, at)) = copies
            .filter(|copy| copy.volume == request.volume)
            .find_map(VolumeProtectionStatus::newer_backup)
        {
            let time = at.format_time_of_day(wall_clock());
            session.note(&format!(
                "warning: {target} has a newer copy, from {time}; `--from {target}` uses it"
            ));
        }

        let previous = members.iter().find(|member| member.id == planned.plan.previous_owner);
        let lines = describe(&planned.plan, previous.map(|member| &member.name));
        let request =
            RecoverVolume { target: Some(planned.plan.owner), is_dry_run: false, ..request };
        Ok(Self { request, planned, lines })
    }

    /// Returns the confirmation prompt that [`Self::perform`] shows first.
    pub fn question(&self) -> String {
        format!("{}. Continue", self.lines.join(". "))
    }

    /// Asks for confirmation, unpacks the copies, and waits until the services are ready.
    ///
    /// # Errors
    ///
    /// Fails if the user declines, or if a copy cannot be unpacked.
    pub async fn perform(
        self,
        session: &Session,
        connection: &Connection,
        interrupt: &Interrupt,
    ) -> Result<RecoveryReport, CommandError> {
        let client = &connection.client;
        confirm(session, &self.question()).await?;

        if let Some(target) = self.request.from.clone() {
            let request = FetchAppFiles { target };
            let fetching = client.call(&request);
            session.warn_all(
                &until_interrupted("project directories and images", fetching, interrupt).await?,
            );
        }

        let recovering = client.call(&self.request);
        let recovery = until_interrupted("the copy to be unpacked", recovering, interrupt).await?;
        let VolumeRecoveryResult { plan, restored } = &recovery;
        session.warn_all(&restored.warnings);
        fence_previous_owner(session, connection, plan).await;

        let mut services = Vec::new();
        if plan.stranded.is_empty() {
            services.extend(plan.services.iter().map(|name| (plan.app.clone(), name.clone())));
        }
        let was_stopped = |task: &TaskReport| restored.stopped_tasks.contains(&task.id);
        session.warn_all(
            &wait_and_report_unready(client, &services, &plan.owner_name, was_stopped, interrupt)
                .await?,
        );

        let lines = describe_result(&recovery);
        Ok(RecoveryReport { recovery, lines })
    }
}

/// Keeps the previous owner's host from serving the old data, in case it is still running.
async fn fence_previous_owner(session: &Session, connection: &Connection, plan: &RecoveryPlan) {
    if plan.owner == plan.previous_owner {
        return;
    }
    let members = match connection.client.members().await {
        Ok(members) => members,
        Err(error) => {
            return session
                .alert(&format!("warning: the old host may still serve the old data: {error}"));
        }
    };
    // The eviction of a former member has dealt with its host.
    let Some(previous) = members.iter().find(|member| member.id == plan.previous_owner) else {
        return;
    };
    let Some(old_host) = UnreachableHost::of(session, connection, previous).await else { return };

    // The connected member may not have received the new owner's write yet.
    let read = || read_recovered_app(&connection.client, plan);
    let record = retry_until(WRITE_ARRIVAL_TIMEOUT, SYNC_INTERVAL, read).await;
    let cluster = connection.status.cluster_id;
    let notice =
        record.map(|record| FenceNotice::of_recovery(cluster, previous.id, &plan.app, &record));
    old_host.fence(session, notice).await;
}

/// Returns the app's record, or `None` if the member behind `client` does not know of the recovery.
async fn read_recovered_app(client: &ApiClient, plan: &RecoveryPlan) -> Option<Arc<AppRecord>> {
    let record = client.app_sections().await.ok()?.deployed_app(&plan.app)?;
    let mut keys = plan.volumes.iter().flat_map(|volume| &volume.keys);
    if keys.any(|key| record.owners.get(key) == Some(&plan.previous_owner)) {
        return None;
    }
    Some(record)
}

fn describe_result(VolumeRecoveryResult { plan, restored }: &VolumeRecoveryResult) -> Vec<String> {
    let mut unpacked = plan.clone();
    unpacked.volumes.retain(|volume| !restored.shared.contains(&volume.name));

    let mut lines = describe(&unpacked, None);
    lines[0] = format!("{} is recovered on {}", plan.app, plan.owner_name);
    lines.extend(
        restored
            .shared
            .iter()
            .map(|name| format!("{name} is on the same engine, and keeps its data")),
    );
    lines.extend(
        restored.saved_as.iter().map(|name| format!("The previous data was saved as {name}")),
    );
    lines
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn recovery_names_an_image_of_its_app_that_no_member_has() {
        let node = key(1).node_id();
        let name: Name = "b".parse().unwrap();
        let plan = RecoveryPlan {
            app: "shop".into(),
            previous_owner: node,
            owner: node,
            owner_name: name.clone(),
            services: [].into(),
            volumes: Vec::new(),
            stranded: [].into(),
            fits_placement: true,
            is_resumption: false,
        };
        let image = |image: &str, app: &str, nodes| AppImage {
            lacks_second_copy: false,
            image: format!("{image}@sha256:0a"),
            apps: vec![app.into()],
            nodes,
            unknown_nodes: Vec::new(),
            size_bytes: None,
        };
        let images = [
            image("db", "shop", vec![]),
            image("web", "shop", vec![name]),
            image("x", "blog", vec![]),
        ];
        let [line] = &caveats(&plan, &[], &images)[..] else { panic!() };
        assert!(line.contains("has the image db; "), "{line}");

        let excluded = RecoveryPlan { fits_placement: false, ..plan };
        assert!(caveats(&excluded, &[], &[])[0].starts_with("the placement of shop excludes"));
    }
}
