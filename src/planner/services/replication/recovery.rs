//! Plans a recovery, in which the volumes of a dead member start again from their latest copies.

use std::collections::BTreeSet;

use raptor_model::host_directory::is_host_directory;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{RepositoryId, RepositoryReport, Snapshot};
use raptor_model::volume_history::{DataOrigin, Generation};
use raptor_model::{
    AppName, AppRecord, AppRecords, DataKey, MemberAttributes, Name, NodeId, Purpose, ServiceName,
};
use serde::{Deserialize, Serialize};

use crate::services::forks::{has_leftover, leftovers};
use crate::services::replication::{Exclusion, latest_copy, split_by_path, volume_exclusion};
use crate::services::volumes::{
    AppVolume, app_data_locations, app_volumes, data_name, occupying_app, volumes_of,
};

/// The volumes of one app that a recovery gives to a new owner, and the snapshots from which they
/// start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The name of the app.
    pub app: AppName,
    /// The member that owns the volumes until the recovery.
    pub previous_owner: NodeId,
    /// The new owner. This equals `previous_owner` if that member is reachable and keeps the
    /// volumes.
    pub owner: NodeId,
    /// The name of the new owner.
    pub owner_name: Name,
    /// The services that mount the recovered volumes, and therefore start on the new owner.
    pub services: BTreeSet<ServiceName>,
    /// The recovered volumes. A project directory appears once for each snapshot that provides some
    /// of its paths.
    pub volumes: Vec<RecoveredVolume>,
    /// The app's data on the dead member that cannot be recovered. The services that use it stay
    /// down.
    pub stranded: BTreeSet<String>,
    /// Whether the Compose file allows all `services` on the new owner. They follow their data even
    /// if it does not.
    pub fits_placement: bool,
    /// Whether the owner keeps its current data, and the recovery only lets it run again after it
    /// has lost its lease.
    #[serde(default)]
    pub is_resumption: bool,
}

/// One volume of a [`RecoveryPlan`], and the source of its data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredVolume {
    /// The volume's name on its member.
    pub name: String,
    /// Whether this is a Docker volume, as opposed to a directory that raptor manages.
    pub is_container: bool,
    /// The volume's keys in [`raptor_model::AppRecord::owners`].
    pub keys: BTreeSet<DataKey>,
    /// The repository to restore from, the member that stores it, and the snapshot.
    ///
    /// This is `None` if nothing is restored, as for a cache with `copies: 0`, which starts empty.
    pub copy: Option<(RepositoryId, NodeId, Snapshot)>,
    /// The origin of the data if another app has already recovered this shared volume. `copy` is
    /// then `None`.
    pub in_use: Option<DataOrigin>,
}

impl RecoveredVolume {
    /// Returns the data from which the new generation of `key` starts. `key` is one of
    /// [`Self::keys`].
    pub fn origin(&self, app: &AppName, record: &AppRecord, key: &DataKey) -> DataOrigin {
        if let Some((repository, _, snapshot)) = &self.copy {
            return snapshot_origin(app, record, key, repository, snapshot);
        }

        // The other app numbers its generations differently.
        let parent = record.volume_generation(key).map_or_default(Generation::id);
        match self.in_use.clone() {
            Some(DataOrigin::Snapshot { content, taken_at, current_at, .. }) => {
                DataOrigin::Snapshot { parent, content, taken_at, current_at }
            }
            _ => DataOrigin::Unrelated,
        }
    }
}

/// Returns the origin to record for a new generation of `key` that starts from `snapshot`.
pub fn snapshot_origin(
    app: &AppName,
    record: &AppRecord,
    key: &DataKey,
    repository: &RepositoryId,
    snapshot: &Snapshot,
) -> DataOrigin {
    let Some(taken) = snapshot.volumes.get(&data_name(app, record, key)) else {
        return DataOrigin::Unrelated;
    };
    let Some(history) = record.data.histories.get(key) else {
        return DataOrigin::Unrelated;
    };

    // If the volume is shared, another app may have taken the snapshot, with epochs of its own.
    let candidates = history.generations.values().filter(|generation| {
        generation.owner == repository.owner
            && (generation.epoch <= taken.epoch || repository.app != *app)
    });
    let Some(parent) = candidates.max_by_key(|generation| generation.epoch) else {
        return DataOrigin::Unrelated;
    };

    // What is left of a damaged snapshot no longer has the content that was recorded for it.
    let content = if snapshot.is_damaged { String::new() } else { taken.content.clone() };
    DataOrigin::Snapshot {
        parent: parent.id(),
        content,
        taken_at: snapshot.taken_at,
        current_at: snapshot.current_at,
    }
}

/// The reason why a volume cannot be recovered.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// No app has this volume on a single recorded owner.
    #[error(
        "no app has a volume {volume} that could be recovered; if its app was removed, run `raptor volume \
         restore {volume} --at latest --node NAME` to restore its last snapshot"
    )]
    UnknownVolume {
        /// The name that the user has given.
        volume: String,
    },
    /// The volume's owner is reachable, so there is nothing to recover.
    #[error(
        "{volume} is on {owner}, which is reachable, so there is nothing to recover; run `raptor volume \
         restore {volume} --at TIME` to go back to a snapshot"
    )]
    OwnerIsReachable {
        /// The name of the volume.
        volume: String,
        /// The reachable owner.
        owner: Name,
    },
    /// No reachable member has a snapshot of the volume.
    #[error(
        "no reachable member has a copy of {volume}; run `raptor volume create {volume} --node NAME` to \
         start with an empty volume, or with the old files if that member has any"
    )]
    NoCopy {
        /// The name of the volume.
        volume: String,
    },
    /// The volume has snapshots, but none of its current data.
    #[error(
        "no snapshot has the current data of {volume}, but `raptor volume history {volume}` lists snapshots \
         of earlier data; to continue from one, run {}`raptor volume restore {volume} --at SNAPSHOT`",
        if *has_owner { String::new() } else { format!("`raptor volume create {volume} --node NAME`, and then ") }
    )]
    OnlyEarlierData {
        /// The name of the volume.
        volume: String,
        /// Whether the owner is reachable, which a restore requires.
        has_owner: bool,
    },
    /// A reachable owner has lost its project directory, and no snapshot has one of the written
    /// paths.
    #[error(
        "no reachable member has a copy of {path} in {volume}; run `raptor volume restore {volume} --at \
         latest` to restore the other paths and start without that data"
    )]
    NoCopyOfPath {
        /// The name of the project directory's volume.
        volume: String,
        /// The path without a copy, such as `./data`.
        path: String,
    },
    /// Another app has already recovered a shared volume on a member other than the requested
    /// member.
    #[error("{app} shares a volume with another app, which has it on {member}")]
    SharedElsewhere {
        /// The app that was to be recovered.
        app: AppName,
        /// The member that has the shared volume now.
        member: Name,
    },
    /// The requested member is unreachable, or is a worker that cannot read the copy.
    #[error(
        "that member is unreachable or is a worker; recover on a full member, and then use `raptor service move`"
    )]
    UnsuitableTarget,
    /// The recovery would overwrite another app's volume of the same name.
    #[error(
        "the app {other_app} has a different volume {volume} on {member}; recover on another member, or first \
         move that volume with `raptor service move`, or delete it with `raptor volume rm` if it is unused"
    )]
    NameTaken {
        /// The name that both volumes have.
        volume: String,
        /// The app whose volume would be overwritten.
        other_app: AppName,
        /// The member that would become the new owner.
        member: Name,
    },
}

/// Plans the recovery of the volume `name`, together with its app's other volumes on the same
/// member.
///
/// `members` are the reachable members, and `wanted` is the new owner if the user has chosen one.
/// `is_missing` says that the owner is reachable but has lost the volume.
///
/// # Errors
///
/// Fails if the volume needs no recovery, has no reachable copy, or has no member to go to.
pub fn plan_recovery(
    apps: &AppRecords,
    name: &str,
    members: &[MemberAttributes],
    wanted: Option<NodeId>,
    repositories: &[RepositoryReport],
    is_missing: bool,
) -> Result<RecoveryPlan, RecoveryError> {
    let member = |node: NodeId| members.iter().find(|member| member.id == node);
    let mut uses = app_volumes(apps);
    uses.retain(|volume| volume.name == name && !volume.ownership_keys.is_empty());
    let with_owner = uses.iter().filter_map(|volume| Some((volume, volume.node?)));
    let Some((volume, previous_owner)) = with_owner.min_by_key(|(_, node)| member(*node).is_some())
    else {
        return Err(RecoveryError::UnknownVolume { volume: quote_for_hint(name) });
    };

    let app = &volume.app;
    let record = &apps[app];
    let reachable_owner = member(previous_owner);
    if let Some(owner) = reachable_owner
        && (!is_missing || wanted.is_some_and(|node| node != owner.id))
    {
        return Err(RecoveryError::OwnerIsReachable {
            volume: quote_for_hint(name),
            owner: owner.name.clone(),
        });
    }

    let mut lost = volumes_of(app, record);
    lost.retain(|other| other.node == volume.node && !other.ownership_keys.is_empty());
    lost.retain(|other| reachable_owner.is_none() || other.name == name);
    let moved = |volume: &AppVolume| recovered_by_another_app(apps, volume, members);
    let parts = lost.iter().flat_map(split_by_path);
    let volumes =
        join_parts(parts.filter_map(|part| plan_volume(apps, &part, repositories, moved(&part))));

    let no_copy = || no_copy_error(volume, repositories, reachable_owner.is_some());
    let requested = volumes.iter().find(|volume| volume.name == name).ok_or_else(no_copy)?;
    // A cache has no copy, so it goes where the app's other volumes go.
    let copy =
        requested.copy.as_ref().or_else(|| volumes.iter().find_map(|volume| volume.copy.as_ref()));
    let shared_owner = lost.iter().find_map(moved).map(|(node, _)| node);
    let (writer, holder) = match (copy, shared_owner) {
        (Some((repository, holder, _)), _) => (repository.owner, *holder),
        (None, Some(node)) => (node, node),
        (None, None) => return Err(no_copy()),
    };
    if let Some(node) = shared_owner
        && wanted.is_some_and(|wanted| wanted != node)
        && let Some(owner) = member(node)
    {
        return Err(RecoveryError::SharedElsewhere {
            app: app.clone(),
            member: owner.name.clone(),
        });
    }

    lost.retain(|volume| volumes.iter().any(|recovered| recovered.name == volume.name));
    let uncopied_paths = uncopied_paths(&lost, &volumes);
    if let Some(path) = uncopied_paths.first()
        && reachable_owner.is_some()
    {
        return Err(RecoveryError::NoCopyOfPath { volume: name.to_owned(), path: path.clone() });
    }

    let services: BTreeSet<ServiceName> =
        lost.into_iter().flat_map(|volume| volume.services).collect();
    let fits = |member: &MemberAttributes| placement_allows(record, &services, member);
    // A worker cannot read another member's repository.
    let able = members.iter().filter(|member| {
        member.role.may(Purpose::TransferVolumes) || (fits(member) && member.id == writer)
    });
    let wanted = reachable_owner.map(|owner| owner.id).or(shared_owner).or(wanted);
    let conflict = |member: &MemberAttributes| name_conflict(apps, app, &volumes, member);
    let owner = able
        .filter(|member| wanted.is_none_or(|node| node == member.id))
        .min_by_key(|member| {
            // A former owner rejects the recovery if it cannot save its leftover.
            let may_reject = has_leftover(app, record, member.id);
            (conflict(member).is_some(), !fits(member), may_reject, member.id != holder)
        })
        .ok_or(RecoveryError::UnsuitableTarget)?;
    if reachable_owner.is_none()
        && let Some(error) = conflict(owner)
    {
        return Err(error);
    }

    let mut stranded = BTreeSet::from_iter(uncopied_paths);
    for (node, data) in app_data_locations(app, record) {
        let is_lost = node == previous_owner && reachable_owner.is_none();
        let is_recovered = volumes.iter().any(|volume| volume.name == data);
        if is_lost && !is_recovered && is_awaited(record, app, &data) {
            stranded.insert(data);
        }
    }

    Ok(RecoveryPlan {
        app: app.clone(),
        previous_owner,
        owner: owner.id,
        owner_name: owner.name.clone(),
        stranded,
        fits_placement: fits(owner),
        is_resumption: false,
        services,
        volumes,
    })
}

/// Explains why none of the `repositories` has a copy from which `volume` can be recovered.
fn no_copy_error(
    volume: &AppVolume,
    repositories: &[RepositoryReport],
    has_owner: bool,
) -> RecoveryError {
    let own = repositories.iter().filter(|repository| repository.id.app == volume.app);
    let mut snapshots = own.flat_map(|repository| &repository.snapshots);
    if snapshots.any(|snapshot| snapshot.volumes.contains_key(&volume.name)) {
        return RecoveryError::OnlyEarlierData { volume: quote_for_hint(&volume.name), has_owner };
    }
    RecoveryError::NoCopy { volume: quote_for_hint(&volume.name) }
}

/// Returns whether the placement rules of all `services` allow `member`, whatever its architecture.
fn placement_allows(
    record: &AppRecord,
    services: &BTreeSet<ServiceName>,
    member: &MemberAttributes,
) -> bool {
    let mut specs = services
        .iter()
        .filter_map(|service| record.current_specs().find_map(|spec| spec.services.get(service)));
    specs.all(|service| service.placement.allows(member, ""))
}

/// Joins the paths of a project directory that come from the same snapshot.
fn join_parts(parts: impl Iterator<Item = RecoveredVolume>) -> Vec<RecoveredVolume> {
    let mut joined: Vec<RecoveredVolume> = Vec::new();
    for part in parts {
        let is_same = |known: &&mut RecoveredVolume| {
            known.name == part.name
                && known.is_container == part.is_container
                && known.copy == part.copy
        };
        match joined.iter_mut().find(is_same) {
            Some(known) => known.keys.extend(part.keys),
            None => joined.push(part),
        }
    }
    joined
}

/// Returns the paths of the `wanted` volumes that no snapshot provides.
fn uncopied_paths(wanted: &[AppVolume], found: &[RecoveredVolume]) -> Vec<String> {
    let keys = wanted.iter().flat_map(|volume| &volume.ownership_keys);
    keys.filter(|key| found.iter().all(|volume| !volume.keys.contains(*key)))
        .map(ToString::to_string)
        .collect()
}

/// Explains why `member` cannot receive `volumes`, if another app has a volume of the same name
/// there.
fn name_conflict(
    apps: &AppRecords,
    app: &AppName,
    volumes: &[RecoveredVolume],
    member: &MemberAttributes,
) -> Option<RecoveryError> {
    volumes.iter().filter(|volume| volume.in_use.is_none()).find_map(|volume| {
        let other = occupying_app(apps, app, &volume.name, member.id)?;
        Some(RecoveryError::NameTaken {
            volume: volume.name.clone(),
            other_app: other.to_owned(),
            member: member.name.clone(),
        })
    })
}

/// Plans a recovery that leaves the data on `owner`. This lets the owner run its tasks again when
/// no member renews its lease.
pub fn plan_recovery_in_place(
    app: &AppName,
    record: &AppRecord,
    owner: &MemberAttributes,
) -> RecoveryPlan {
    let mut all = volumes_of(app, record);
    all.retain(|volume| volume.node == Some(owner.id) && !volume.ownership_keys.is_empty());
    let kept = |volume: &AppVolume| RecoveredVolume {
        name: volume.name.clone(),
        is_container: volume.is_docker_volume,
        keys: volume.ownership_keys.clone(),
        copy: None,
        in_use: None,
    };
    RecoveryPlan {
        app: app.to_owned(),
        previous_owner: owner.id,
        owner: owner.id,
        owner_name: owner.name.clone(),
        volumes: all.iter().map(kept).collect(),
        services: all.into_iter().flat_map(|volume| volume.services).collect(),
        stranded: BTreeSet::new(),
        fits_placement: true,
        is_resumption: true,
    }
}

/// Returns whether a service cannot start without the volume or absolute path `data`.
///
/// This is false for the data of a global service, and for a volume that only an earlier revision
/// mounted.
fn is_awaited(record: &AppRecord, app: &AppName, data: &str) -> bool {
    volumes_of(app, record)
        .iter()
        .any(|volume| volume.name == data && !volume.ownership_keys.is_empty())
}

/// Returns the reachable member on which another app has already recovered `volume`, and the origin
/// of that data.
fn recovered_by_another_app(
    apps: &AppRecords,
    volume: &AppVolume,
    members: &[MemberAttributes],
) -> Option<(NodeId, DataOrigin)> {
    // A reachable owner gets its own copy back.
    let lost_owner = volume.node?;
    if members.iter().any(|member| member.id == lost_owner) {
        return None;
    }

    app_volumes(apps).iter().filter(|other| other.name == volume.name).find_map(|other| {
        let last =
            other.ownership_keys.iter().find_map(|key| apps[&other.app].volume_generation(key))?;
        let is_reachable = members.iter().any(|member| member.id == last.owner);

        // The same name does not make it the same volume. The other app must have given up its
        // files on the lost owner, which has not returned since, or must use them through the same
        // Docker engine.
        let has_left_files = leftovers(&other.app, &apps[&other.app]).iter().any(|leftover| {
            leftover.name == volume.name && leftover.generation.owner == lost_owner
        });
        let has_same_files = last.previous_owner == Some(lost_owner)
            && matches!(last.origin, DataOrigin::SameVolume { .. });
        let was_taken = last.previous_owner.is_some()
            && other.is_docker_volume == volume.is_docker_volume
            && (has_left_files || has_same_files);
        if other.app != volume.app && other.node != volume.node && was_taken && is_reachable {
            Some((last.owner, last.origin.clone()))
        } else {
            None
        }
    })
}

/// Chooses the data from which `volume` starts again. Returns `None` if the volume cannot be
/// recovered.
///
/// `moved` is the result of [`recovered_by_another_app`].
fn plan_volume(
    apps: &AppRecords,
    volume: &AppVolume,
    repositories: &[RepositoryReport],
    moved: Option<(NodeId, DataOrigin)>,
) -> Option<RecoveredVolume> {
    // Each app that uses the volume takes snapshots on its own schedule.
    let mut uses = app_volumes(apps);
    uses.retain(|used| used.name == volume.name && used.node == volume.node);
    // `volume` may be a single path of a project directory.
    for own in uses.iter_mut().filter(|used| used.app == volume.app) {
        own.ownership_keys.clone_from(&volume.ownership_keys);
    }

    let copies = uses.iter().filter_map(|used| latest_copy(&apps[&used.app], used, repositories));
    let newest = copies.max_by_key(|(_, snapshot)| (!snapshot.is_damaged, snapshot.current_at));
    let copy = match volume_exclusion(&apps[&volume.app], volume) {
        _ if moved.is_some() => None,
        // A host directory without copies is often too large for them, and not a cache.
        Some(Exclusion::SwitchedOff) if is_host_directory(&volume.name) => return None,
        Some(Exclusion::SwitchedOff) => {
            newest.filter(|(repository, _)| repository.id.app != volume.app)
        }
        Some(_) => return None,
        None => Some(newest?),
    };
    Some(RecoveredVolume {
        name: volume.name.clone(),
        is_container: volume.is_docker_volume,
        keys: volume.ownership_keys.clone(),
        copy: copy.map(|(repository, snapshot)| {
            (repository.id.clone(), repository.holder, snapshot.clone())
        }),
        in_use: moved.map(|(_, origin)| origin),
    })
}
