//! Takes, deletes and checks snapshots.

use std::collections::BTreeSet;

use raptor_api::snapshots::{
    CheckRepository, ForgetSnapshot, GetHosts, RepositoryCheck, TakeSnapshot,
};
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{SnapshotKind, is_plain_name};
use raptor_model::{EventKind, Name, NodeId, Timestamp};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::apps::safety_snapshots::omitted_volume_warnings;
use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent::Connection;
use crate::error::CommandError;
use crate::journal::{self, AuditEvent};
use crate::session::Session;
use crate::volumes::history::{
    History, HistoryRow, LATEST, RESERVED_PREFIXES, check_unique_name, history, matches_name_or_id,
    no_snapshot_error, parse_time, read_history,
};
use crate::volumes::host_directories::{begin_copies, copyable_uses};
use crate::volumes::{VolumePlan, groups_with};

const NAME_LENGTH_MAX: usize = 64;

/// The result of taking a manual snapshot.
#[derive(Debug, Serialize)]
pub struct SnapshotTaken {
    /// The name of the volume.
    pub volume: String,
    /// The name of the new snapshot.
    pub snapshot: String,
    /// The members that store the snapshot.
    pub holders: Vec<Name>,
}

/// Returns the name of a snapshot that is taken `now`. A snapshot has all volumes of an app, so a
/// script that names each volume can need several names within one second.
fn default_name(now: Timestamp, is_taken: impl Fn(&str) -> bool) -> String {
    let first = format!("manual-{}", now.format_compact());
    let mut name = first.clone();
    let mut number = 1;
    while is_taken(&name) {
        number += 1;
        name = format!("{first}-{number}");
    }
    name
}

/// Plans to take a snapshot of `volume`. Without a `name`, the snapshot is called `manual-` plus
/// the current time.
///
/// # Errors
///
/// Fails if the name is invalid, reserved or already used, or if the volume is not replicated.
pub async fn take(
    session: &Session,
    connection: Connection,
    volume: String,
    name: Option<String>,
) -> Result<PlannedChange<'_, VolumePlan, SnapshotTaken>, CommandError> {
    let rows = history(session, &connection, &volume, None).await?;
    let is_taken = |name: &str| rows.iter().any(|row| row.name == name);
    let name = name.unwrap_or_else(|| default_name(wall_clock(), is_taken));
    let is_reserved = name == LATEST
        || RESERVED_PREFIXES.iter().any(|own| name.starts_with(own))
        || parse_time(&name, wall_clock()).is_some();
    if is_reserved || !(1..=NAME_LENGTH_MAX).contains(&name.len()) || !is_plain_name(&name) {
        return Err(CommandError::usage(format!("a snapshot cannot be called {name:?}")).with_hint(format!(
            "use up to {NAME_LENGTH_MAX} letters, digits, '_', '.' and '-'; `--at` has its own meaning for \
             times, `latest`, and names that begin with {}",
            RESERVED_PREFIXES.join(", ")
        )));
    }

    if is_taken(&name) {
        return Err(CommandError::user(format!("{volume} has a snapshot {name} already"))
            .with_hint(format!(
                "run `raptor volume forget {} {name}` to delete it",
                quote_for_hint(&volume)
            )));
    }

    // A user who names a volume without any copy consents to its first copy.
    let document = connection.client.app_sections().await?;
    let mut first_copies = Vec::new();
    if rows.is_empty() {
        first_copies = copyable_uses(&document.deployed_apps(), &volume);
    }
    if first_copies.is_empty() {
        groups_with(&document, &volume)?;
    }

    Ok(PlannedChange::new(
        VolumePlan { plan: "take a snapshot of", volume: volume.clone() },
        async move {
            begin_copies(&connection.client, &first_copies).await?;
            let groups = groups_with(&connection.client.app_sections().await?, &volume)?;
            let members = connection.client.members().await?;
            let hosts = connection.client.call(&GetHosts).await?;

            let mut holders = Vec::new();
            for group in groups {
                let request = TakeSnapshot {
                    required: Some(volume.clone()),
                    ..TakeSnapshot::of(&group, SnapshotKind::Manual, &name)
                };
                let receipt =
                    announce_if_slow("the snapshot", connection.client.call(&request)).await?;
                session.warn_all(&omitted_volume_warnings(&group, &receipt));

                let kept = receipt.holders;
                if kept.iter().all(|holder| hosts.are_on_same_host(*holder, group.owner)) {
                    session
                        .note("warning: no other host has the snapshot; `raptor status` says why");
                }
                holders.extend(
                    members
                        .iter()
                        .filter(|member| kept.contains(&member.id))
                        .map(|member| member.name.clone()),
                );
            }
            Ok(SnapshotTaken { volume, snapshot: name, holders })
        },
    ))
}

/// The result of deleting a snapshot.
#[derive(Debug, Serialize)]
pub struct SnapshotForgotten {
    /// The name or id of the deleted snapshot, as the user gave it.
    pub forgotten: String,
    /// The names of all volumes that the snapshot contained.
    pub volumes: Vec<String>,
    /// The unreachable members that may still have the snapshot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<Name>,
}

/// Plans to delete the snapshot of `volume` with the name or id `name` from all reachable members.
///
/// # Errors
///
/// Fails if there is no such snapshot, or if different snapshots have that name.
pub async fn forget(
    session: &Session,
    connection: Connection,
    volume: String,
    name: String,
) -> Result<PlannedChange<'_, VolumePlan, SnapshotForgotten>, CommandError> {
    let History { mut rows, mut unreachable } =
        read_history(session, &connection, &volume, None).await?;
    rows.retain(|row| matches_name_or_id(row, &name));
    check_unique_name(&rows, &volume, &name)?;

    // An id stands for one snapshot on one member. A name may also exist on any other member that
    // stores copies.
    let apps = connection.client.app_sections().await?.all_apps();
    let mut holders = BTreeSet::<NodeId>::new();
    for row in rows.iter().filter(|row| row.name == name) {
        if let Some(record) = apps.get(&row.repository.app) {
            holders.extend(&record.ownership.snapshot_holders);
            holders
                .extend(record.ownership.standbys.get(&row.repository.owner).into_iter().flatten());
        }
    }
    let members = connection.client.members().await?;
    unreachable.retain(|missing| {
        members.iter().any(|member| member.name == *missing && holders.contains(&member.id))
    });

    let volumes =
        rows.first().ok_or_else(|| no_snapshot_error(&volume, &name, None))?.volumes.clone();
    let what = format!("{name} of {}", volumes.join(", "));
    Ok(PlannedChange::new(
        VolumePlan { plan: "delete the snapshot", volume: what.clone() },
        async move {
            confirm(session, &format!("delete the snapshot {what}")).await?;
            for HistoryRow { id, repository, holder_id: node, .. } in rows {
                connection.client.call(&ForgetSnapshot { node, repository, id }).await?;
            }
            let event = AuditEvent::new(
                EventKind::Volume,
                &volume,
                &format!("deleted the snapshot {what}"),
            );
            journal::record(session, &connection.client, vec![event]).await;
            Ok(SnapshotForgotten { forgotten: name, volumes, unreachable })
        },
    ))
}

/// The result of checking the repositories that have snapshots of a volume.
#[derive(Debug, Serialize)]
pub struct RepositoriesChecked {
    /// The name of the volume.
    pub volume: String,
    /// The result for each repository.
    pub repositories: Vec<CheckedRepository>,
    /// Whether the repositories were only located, so that the user can open them with restic.
    #[serde(skip)]
    pub is_for_restic: bool,
}

/// The result of checking one snapshot repository.
#[derive(Debug, Serialize)]
pub struct CheckedRepository {
    /// The member that stores the repository.
    pub holder: String,
    /// The member that took the snapshots in the repository.
    pub owner: String,
    /// What the member found in the repository.
    #[serde(flatten)]
    pub check: RepositoryCheck,
}

/// Plans to verify every repository that has snapshots of `volume`. With `only_locates`, the
/// members only report where their repositories are.
///
/// # Errors
///
/// Fails if the volume is unknown or has no snapshots.
pub async fn verify_repositories(
    session: &Session,
    connection: Connection,
    volume: String,
    only_locates: bool,
) -> Result<PlannedChange<'_, VolumePlan, RepositoriesChecked>, CommandError> {
    let rows = history(session, &connection, &volume, None).await?;
    if rows.is_empty() {
        return Err(no_snapshot_error(&volume, LATEST, None));
    }
    let places: BTreeSet<_> = rows
        .into_iter()
        .map(|row| (row.holder, row.owner, row.holder_id, row.repository))
        .collect();
    Ok(PlannedChange::new(
        VolumePlan { plan: "check the snapshots of", volume: volume.clone() },
        async move {
            let mut repositories = Vec::new();
            for (holder, owner, node, repository) in places {
                let owner = match owner {
                    Some(name) => name.to_string(),
                    None => format!("the former member {}", repository.owner.short()),
                };
                let holder = holder.unwrap_or_default();
                let what = format!("{holder} to read its repository");
                let request = CheckRepository { node, repository, only_locates };
                repositories.push(CheckedRepository {
                    check: announce_if_slow(&what, connection.client.call(&request)).await?,
                    holder,
                    owner,
                });
            }
            Ok(RepositoriesChecked { volume, repositories, is_for_restic: only_locates })
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_within_one_second_get_different_names() {
        let mut names: Vec<String> = Vec::new();
        for _ in 0..3 {
            let is_taken = |name: &str| names.iter().any(|taken| taken == name);
            names.push(default_name(Timestamp::from_millis(0), is_taken));
        }

        let expected = ["", "-2", "-3"].map(|suffix| format!("manual-19700101-000000{suffix}"));
        assert_eq!(names, expected);
    }
}
