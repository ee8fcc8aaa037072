//! Copies moved data before its former owner leaves, and warns about data that only one host has.

use std::collections::BTreeSet;

use raptor_api::ApiClient;
use raptor_api::snapshots::{GetHosts, ListSnapshots, PlanEvacuation, TakeSnapshot};
use raptor_model::display::{abridged_list, printable};
use raptor_model::snapshot::{SnapshotKind, VolumeProtectionStatus};
use raptor_model::{NodeId, Purpose, Status, Timestamp};
use raptor_planner::services::replication::{MissingCopy, missing_copies, unprotected_snapshots};
use raptor_planner::services::volumes::app_volumes;
use raptor_sys::wait::announce_if_slow;

use crate::apps::safety_snapshots::{SnapshotError, omitted_volume_warnings, take_snapshot};
use crate::error::CommandError;
use crate::session::Session;

const NAMES_MAX: usize = 5;

/// Copies the volumes that came from the leaving members to a member that stays. A failed copy is
/// only a warning. With `force`, each attempt times out after a minute.
///
/// # Errors
/// Fails if the agent does not tell which copies exist.
pub(crate) async fn copy_moved_volumes(
    session: &Session,
    client: &ApiClient,
    removal: &PlanEvacuation,
    force: bool,
) -> Result<(), CommandError> {
    for MissingCopy { group, candidates } in find_missing_copies(client, removal).await? {
        let names = abridged_list(group.volumes.iter().map(|volume| &volume.name), NAMES_MAX);
        let mut outcome = Err(SnapshotError::NoDestination);
        for holder in candidates {
            session.note(&format!("copy {names} to another remaining member"));
            let request = TakeSnapshot {
                holder: Some(holder),
                ..TakeSnapshot::new(group.owner, &group.app, SnapshotKind::Scheduled, "")
            };
            outcome = if force {
                take_snapshot(client, &request).await
            } else {
                announce_if_slow("the copy", client.call(&request))
                    .await
                    .map_err(SnapshotError::Request)
            };
            if outcome.is_ok() {
                break;
            }
        }

        let warnings = match outcome {
            Ok(receipt) => omitted_volume_warnings(&group, &receipt),
            Err(error) => {
                vec![format!("only one member will have the current data of {names}: {error}")]
            }
        };
        for warning in warnings {
            session.note(&format!("warning: {}", printable(&warning)));
        }
    }
    Ok(())
}

async fn find_missing_copies(
    client: &ApiClient,
    removal: &PlanEvacuation,
) -> Result<Vec<MissingCopy>, CommandError> {
    let apps = client.app_sections().await?.deployed_apps();
    let hosts = client.call(&GetHosts).await?;
    let mut leaving: BTreeSet<NodeId> = removal.leaving.keys().copied().collect();
    for host in &removal.destroyed {
        leaving.extend(hosts.nested_in(*host));
    }

    // A listing waits for every member, and most removals have moved nothing.
    if missing_copies(&apps, &[], &leaving, &BTreeSet::new(), &hosts).is_empty() {
        return Ok(Vec::new());
    }

    let listed = client.call(&ListSnapshots).await?;
    let mut reachable = BTreeSet::new();
    let mut holders = BTreeSet::new();
    for member in client.members().await? {
        let is_alive = matches!(member.status, Status::Alive | Status::Suspect);
        if !is_alive || listed.silent.contains(&member.name) {
            continue;
        }
        reachable.insert(member.id);
        if member.role.may(Purpose::KeepSnapshots) {
            holders.insert(member.id);
        }
    }

    let mut missing = missing_copies(&apps, &listed.repositories, &leaving, &holders, &hosts);
    missing.retain(|copy| reachable.contains(&copy.group.owner));
    Ok(missing)
}

/// Warns about the named snapshots of `volumes` that stay on the host with the live data.
/// `moved_to` is the new owner after a move, which the member behind `client` may not have heard of
/// yet.
pub async fn warn_of_unprotected_snapshots(
    session: &Session,
    client: &ApiClient,
    volumes: &BTreeSet<String>,
    moved_to: Option<NodeId>,
) {
    let responses = tokio::try_join!(
        client.app_sections(),
        client.call(&ListSnapshots),
        client.call(&GetHosts),
        client.members()
    );
    let (document, listed, hosts, members) = match responses {
        Ok(responses) => responses,
        Err(error) => {
            session.note(&format!("warning: cannot check where the named snapshots are: {error}"));
            return;
        }
    };

    for mut volume in app_volumes(&document.deployed_apps()) {
        volume.node = moved_to.or(volume.node);

        // The owner hands its snapshots over to its next standby, which prefers another host.
        let has_other_host = members.iter().any(|member| {
            member.status == Status::Alive
                && member.role.may(Purpose::KeepSnapshots)
                && volume.node.is_some_and(|owner| !hosts.are_on_same_host(member.id, owner))
        });
        if has_other_host {
            continue;
        }

        let names = unprotected_snapshots(&volume, &listed.repositories, &hosts);
        if volumes.contains(&volume.name) && !names.is_empty() {
            session.note(&format!(
                "warning: these snapshots of {} are on the same host as the volume, and on no other \
                 reachable host: {}",
                volume.name,
                printable(&abridged_list(&names, NAMES_MAX))
            ));
        }
    }
}

/// Returns a warning that says how old the last copy is of a volume that `service rm` keeps.
pub(crate) fn last_copy_warning(copy: &VolumeProtectionStatus, now: Timestamp) -> String {
    let state = match copy.protected_at {
        Some(at) => format!("its copy lacks the writes since {}", at.format_time_of_day(now)),
        None => "no other reachable host has a copy".to_owned(),
    };
    format!("warning: {} gets no more snapshots, and {state}", copy.volume)
}
