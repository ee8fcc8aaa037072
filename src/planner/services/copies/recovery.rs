//! What happens when the volumes of a dead member start again from their copies.

use std::collections::BTreeSet;

use raptor_model::snapshot::{Snapshot, StoreId, StoreReport};
use raptor_model::volume_history::{DataOrigin, Generation};
use raptor_model::{AppRecord, AppRecords, MemberAttributes, Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::services::copies::{
    SWITCHED_OFF, declaring_spec, exclusion, latest_copy, split_by_path,
};
use crate::services::forks::{has_leftover, leftovers};
use crate::services::volumes::{
    AppVolume, app_data, app_volumes, data_name, occupying_app, volumes_of,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    pub app: String,
    pub previous_owner: NodeId,
    /// The same member, if it answers and has only lost the volume.
    pub owner: NodeId,
    pub owner_name: Name,
    pub services: BTreeSet<String>,
    /// A project directory appears once for each snapshot that provides some of its paths.
    pub volumes: Vec<RecoveredVolume>,
    /// The app's other data on the dead member. The services that use it stay down.
    pub stranded: BTreeSet<String>,
    /// False if the file places one of the services on other members. It follows its data all the same.
    pub fits_placement: bool,
    /// True if the owner only lacks a lease, and goes on with the data that it has.
    #[serde(default)]
    pub is_resumption: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredVolume {
    pub name: String,
    pub is_container: bool,
    /// Its keys in [`raptor_model::DataOwnership::volumes`].
    pub keys: BTreeSet<String>,
    /// The store, its member, and the snapshot. None for a cache, which begins empty.
    pub copy: Option<(StoreId, NodeId, Snapshot)>,
    /// Set in place of that if another app has recovered it: what it started from there.
    pub in_use: Option<DataOrigin>,
}

impl RecoveredVolume {
    /// What the new generation of `key`, one of [`Self::keys`], starts from.
    pub fn origin(&self, app: &str, record: &AppRecord, key: &str) -> DataOrigin {
        if let Some((store, _, snapshot)) = &self.copy {
            return snapshot_origin(app, record, key, store, snapshot);
        }

        // The other app numbers its generations differently.
        let parent = record.generation(key).map(Generation::id).unwrap_or_default();
        match self.in_use.clone() {
            Some(DataOrigin::Snapshot { content, taken_at, current_at, .. }) => {
                DataOrigin::Snapshot { parent, content, taken_at, current_at }
            }
            _ => DataOrigin::Unrelated,
        }
    }
}

/// The origin of a generation of `key` that starts from `snapshot`.
pub fn snapshot_origin(
    app: &str,
    record: &AppRecord,
    key: &str,
    store: &StoreId,
    snapshot: &Snapshot,
) -> DataOrigin {
    let Some(taken) = snapshot.volumes.get(&data_name(app, key)) else {
        return DataOrigin::Unrelated;
    };
    let Some(history) = record.ownership.data.histories.get(key) else {
        return DataOrigin::Unrelated;
    };

    // If the volume is shared, another app may have taken the snapshot, with epochs of its own.
    let candidates = history.generations.values().filter(|generation| {
        generation.owner == store.owner && (generation.epoch <= taken.epoch || store.app != app)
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

/// Why a volume cannot be recovered.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    #[error(
        "no app has a volume {volume} that could be recovered; if its app was removed, \
         `raptor volume restore {volume} --at latest --node NAME` starts from its last snapshot"
    )]
    UnknownVolume { volume: String },
    #[error(
        "{volume} is on {owner}, which answers; `raptor volume restore {volume} --at TIME` goes back to a snapshot"
    )]
    OwnerIsReachable { volume: String, owner: Name },
    #[error(
        "no member that answers has a copy of {volume}; `raptor volume create {volume} --node NAME` \
         begins with an empty volume, or with the old files if that member has any"
    )]
    NoCopy { volume: String },
    #[error(
        "no reachable member has a copy of {path} in {volume}; `raptor volume restore {volume} --at latest` \
         restores the other paths, and starts without that data"
    )]
    NoCopyOfPath { volume: String, path: String },
    #[error("{app} shares a volume with another app, which has it on {member}")]
    SharedElsewhere { app: String, member: Name },
    #[error(
        "that member does not answer, or is a worker; recover on a full member, and then use `raptor service move`"
    )]
    UnfitTarget,
    #[error(
        "the app {other_app} has a different volume {volume} on {member}; recover on another member, or first \
         move that volume with `raptor service move`, or delete it with `raptor volume rm` if it is unused"
    )]
    NameTaken { volume: String, other_app: String, member: Name },
}

/// Plans the recovery of the volume `name`, and of all that its app has on the same member. `members` are
/// those that answer, and `is_missing` says whether one of them has lost it.
///
/// # Errors
///
/// Fails if the volume needs no recovery, has no reachable copy, or has no member to go to.
pub fn plan_recovery(
    (apps, name): (&AppRecords, &str),
    (members, wanted): (&[MemberAttributes], Option<NodeId>),
    stores: &[StoreReport],
    is_missing: bool,
) -> Result<RecoveryPlan, RecoveryError> {
    let member = |node: NodeId| members.iter().find(|member| member.id == node);
    let mut uses = app_volumes(apps);
    uses.retain(|volume| volume.name == name && !volume.placed_by.is_empty());
    let lost = uses.iter().filter_map(|volume| Some((volume, volume.node?)));
    let Some((volume, previous_owner)) = lost.min_by_key(|(_, node)| member(*node).is_some())
    else {
        return Err(RecoveryError::UnknownVolume { volume: name.to_owned() });
    };
    let (app, record, alive) = (&volume.app, &apps[&volume.app], member(previous_owner));
    if let Some(owner) = alive.filter(|it| !is_missing || wanted.is_some_and(|node| node != it.id))
    {
        return Err(RecoveryError::OwnerIsReachable {
            volume: name.to_owned(),
            owner: owner.name.clone(),
        });
    }
    let mut all = volumes_of(app, record);
    all.retain(|it| it.node == volume.node && !it.placed_by.is_empty());
    all.retain(|it| alive.is_none() || it.name == name);
    let moved = |volume: &AppVolume| recovered_by_another(apps, volume, members);
    let parts = all.iter().flat_map(split_by_path);
    let volumes = join_parts(parts.filter_map(|part| recovered(apps, &part, stores, moved(&part))));
    // A cache goes where the app's other volumes go.
    let own = volumes.iter().find(|it| it.name == name);
    let copy =
        own.and_then(|own| [own].into_iter().chain(&volumes).find_map(|it| it.copy.as_ref()));
    let bound = all.iter().find_map(moved).map(|(node, _)| node);
    let places = copy.map(|(store, holder, _)| (store.owner, *holder));
    let Some((writer, holder)) = places.or(own.and(bound).map(|node| (node, node))) else {
        return Err(RecoveryError::NoCopy { volume: name.to_owned() });
    };
    if let Some(user) = bound.filter(|node| wanted.is_some_and(|it| it != *node)).and_then(member) {
        return Err(RecoveryError::SharedElsewhere { app: app.clone(), member: user.name.clone() });
    }
    all.retain(|it| volumes.iter().any(|recovered| recovered.name == it.name));
    let uncopied_paths = uncopied_paths(&all, &volumes);
    if let Some(path) = uncopied_paths.first()
        && alive.is_some()
    {
        return Err(RecoveryError::NoCopyOfPath { volume: name.to_owned(), path: path.clone() });
    }
    let services: BTreeSet<String> = all.into_iter().flat_map(|volume| volume.services).collect();
    let fits = |member: &MemberAttributes| {
        let mut specs = services.iter().filter_map(|service| {
            record.current_specs().find_map(|spec| spec.services.get(service))
        });
        specs.all(|service| service.placement.allows(member, ""))
    };
    // A worker reads no other member's store.
    let able = members
        .iter()
        .filter(|member| !member.role.is_worker() || (fits(member) && member.id == writer));
    let wanted = alive.map(|owner| owner.id).or(bound).or(wanted);
    let conflict = |member: &MemberAttributes| name_conflict(apps, app, &volumes, member);
    let owner = able
        .filter(|member| wanted.is_none_or(|node| node == member.id))
        .min_by_key(|member| {
            // A former owner rejects the recovery if it cannot save its leftover.
            let may_reject = has_leftover(app, record, member.id);
            (conflict(member).is_some(), !fits(member), may_reject, member.id != holder)
        })
        .ok_or(RecoveryError::UnfitTarget)?;
    if alive.is_none()
        && let Some(error) = conflict(owner)
    {
        return Err(error);
    }

    let stranded = app_data(app, record).into_iter().filter(|(node, data)| {
        *node == previous_owner && alive.is_none() && volumes.iter().all(|it| it.name != *data)
    });
    Ok(RecoveryPlan {
        app: app.clone(),
        previous_owner,
        owner: owner.id,
        owner_name: owner.name.clone(),
        stranded: stranded
            .map(|(_, data)| data)
            .filter(|volume| is_awaited(record, app, volume))
            .chain(uncopied_paths)
            .collect(),
        fits_placement: fits(owner),
        is_resumption: false,
        services,
        volumes,
    })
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
    let keys = wanted.iter().flat_map(|volume| &volume.placed_by);
    keys.filter(|key| found.iter().all(|volume| !volume.keys.contains(*key))).cloned().collect()
}

/// Explains why `member` cannot receive `volumes`, if another app has a volume of the same name there.
fn name_conflict(
    apps: &AppRecords,
    app: &str,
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

/// Plans a new tenure for an owner whose grantors do not renew its lease.
pub fn plan_resumption(
    (app, record): (&str, &AppRecord),
    owner: &MemberAttributes,
) -> RecoveryPlan {
    let mut all = volumes_of(app, record);
    all.retain(|it| it.node == Some(owner.id) && !it.placed_by.is_empty());
    let kept = |volume: &AppVolume| RecoveredVolume {
        name: volume.name.clone(),
        is_container: volume.is_container,
        keys: volume.placed_by.clone(),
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

/// False for the data of a global service, and for a volume that an earlier revision has left.
fn is_awaited(record: &AppRecord, app: &str, data: &str) -> bool {
    (data.starts_with('/') && record.ownership.volumes.contains_key(data))
        || volumes_of(app, record).iter().any(|it| it.name == data && !it.placed_by.is_empty())
}

/// The member that answers and to which another app has taken the volume, and what it started from.
fn recovered_by_another(
    apps: &AppRecords,
    volume: &AppVolume,
    members: &[MemberAttributes],
) -> Option<(NodeId, DataOrigin)> {
    // A reachable owner gets its own copy back.
    let lost_owner = volume.node?;
    if members.iter().any(|member| member.id == lost_owner) {
        return None;
    }

    app_volumes(apps).iter().filter(|it| it.name == volume.name).find_map(|other| {
        let last = other.placed_by.iter().find_map(|key| apps[&other.app].generation(key))?;
        let answers = members.iter().any(|member| member.id == last.owner);

        // The same name does not make it the same volume. The other app must have given up its files on
        // the lost owner, which has not returned since, or must use them through the same Docker engine.
        let has_left_files = leftovers(&other.app, &apps[&other.app]).iter().any(|leftover| {
            leftover.name == volume.name && leftover.generation.owner == lost_owner
        });
        let has_same_files = last.previous_owner == Some(lost_owner)
            && matches!(last.origin, DataOrigin::SameVolume { .. });
        let was_taken = last.previous_owner.is_some()
            && other.is_container == volume.is_container
            && (has_left_files || has_same_files);
        (other.app != volume.app && other.node != volume.node && was_taken && answers)
            .then(|| (last.owner, last.origin.clone()))
    })
}

/// None if it stays behind.
fn recovered(
    apps: &AppRecords,
    volume: &AppVolume,
    stores: &[StoreReport],
    moved: Option<(NodeId, DataOrigin)>,
) -> Option<RecoveredVolume> {
    // Each app that uses it takes snapshots on its own schedule.
    let mut uses = app_volumes(apps);
    uses.retain(|it| it.name == volume.name && it.node == volume.node);
    // `volume` may be a single path of a project directory.
    for own in uses.iter_mut().filter(|used| used.app == volume.app) {
        own.placed_by.clone_from(&volume.placed_by);
    }
    let copies = uses.iter().filter_map(|it| latest_copy(&apps[&it.app], it, stores));
    let newest = copies.max_by_key(|(_, snapshot)| (!snapshot.is_damaged, snapshot.current_at));
    let copy = match exclusion(declaring_spec(&apps[&volume.app], volume)?, &volume.key) {
        _ if moved.is_some() => None,
        Some(SWITCHED_OFF) => newest.filter(|(store, _)| store.id.app != volume.app),
        Some(_) => return None,
        None => Some(newest?),
    };
    Some(RecoveredVolume {
        name: volume.name.clone(),
        is_container: volume.is_container,
        keys: volume.placed_by.clone(),
        copy: copy.map(|(store, snapshot)| (store.id.clone(), store.holder, snapshot.clone())),
        in_use: moved.map(|(_, origin)| origin),
    })
}
