//! Decides which copies protect a volume. A copy counts only if it is on a different host than the
//! volume's owner.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::display::abridged_list;
use raptor_model::snapshot::{RepositoryReport, Snapshot, VolumeProtectionStatus};
use raptor_model::volume_history::DataOrigin;
use raptor_model::{AppName, AppRecord, AppRecords, NodeId, Problem, Subject};

use crate::host_groups::HostGroups;
use crate::problems::volumes::VolumeCondition;
use crate::services::replication::{
    MemberWithCopyReport, VolumeGroup, generations, is_of_present_data, latest_copy, volume_groups,
};
use crate::services::volumes::AppVolume;

/// The most volume names that one warning lists.
const NAMES_MAX: usize = 3;

/// Returns the standbys of `owner` that are on other hosts, so that their copies would survive the
/// loss of its host.
pub fn protecting_standbys(
    record: &AppRecord,
    owner: NodeId,
    host_groups: &HostGroups,
) -> Vec<NodeId> {
    let standbys = record.ownership.standbys.get(&owner).into_iter().flatten().copied();
    standbys.filter(|standby| !host_groups.are_on_same_host(*standby, owner)).collect()
}

/// Fills in [`VolumeProtectionStatus::protected_by`] and [`VolumeProtectionStatus::protected_at`].
/// Returns a warning for each group of volumes that has too few standbys on other hosts, or no copy
/// there since its owner changed. The loss of the last such standby is a problem.
pub fn assess_protection(
    app: &AppName,
    record: &AppRecord,
    members: &BTreeMap<NodeId, MemberWithCopyReport<'_>>,
    host_groups: &HostGroups,
    statuses: &mut [VolumeProtectionStatus],
) -> Vec<Problem> {
    let name = |node: &NodeId| members.get(node).map(|member| member.name.clone());
    let report = |node: &NodeId| members.get(node).and_then(|member| member.report);
    let mut warnings = Vec::new();
    for group in volume_groups(app, record) {
        let standbys = protecting_standbys(record, group.owner, host_groups);
        let mut uncopied = Vec::new();
        for status in statuses.iter_mut().filter(|status| status.owner == name(&group.owner)) {
            let Some(volume) = group.volumes.iter().find(|volume| volume.name == status.volume)
            else {
                continue;
            };
            let repositories = members
                .values()
                .filter_map(|member| member.report)
                .flat_map(|report| &report.repositories)
                .filter(|repository| !host_groups.are_on_same_host(repository.holder, group.owner));
            let copy =
                latest_copy(record, volume, repositories).filter(|(_, copy)| !copy.is_damaged);

            let former = copy
                .map(|(repository, _)| repository.holder)
                .filter(|node| !standbys.contains(node));
            status.protected_by = former.iter().chain(&standbys).filter_map(name).collect();
            status.protected_at = copy.map(|(_, snapshot)| snapshot.current_at);

            // A late copy is reported separately, and so is a volume that the snapshots leave out.
            let own = report(&group.owner).and_then(|report| report.owned.get(app));
            let is_left_out = own.is_some_and(|own| own.left_out.contains_key(&volume.name));
            let has_moved = generations(record, volume).any(|former| former.owner != group.owner);
            let is_copied =
                copy.is_some_and(|(_, copy)| includes_initial_data(record, volume, copy));
            if has_moved && !is_copied && !is_left_out && !status.is_late {
                uncopied.push(&volume.name);
            }
        }

        if !uncopied.is_empty() && standbys.iter().any(|standby| report(standby).is_some()) {
            let volumes = abridged_list(&uncopied, NAMES_MAX);
            let subjects = uncopied.into_iter().map(Subject::volume);
            warnings.push(VolumeCondition::NewOwnerNotCopied { volumes: &volumes }.about(subjects));
        }

        // A standby on the owner's host gets the warning below.
        if let Some(grantors) = record.ownership.grantors.get(&group.owner)
            && let Some(witness) = grantors.witness.member()
            && host_groups.are_on_same_host(witness, group.owner)
            && !host_groups.are_on_same_host(grantors.standby, group.owner)
        {
            warnings.push(witness_beside_owner(&group));
        }

        // An unreachable owner is reported separately, and a new owner gets its standbys in a
        // moment.
        let is_reachable =
            members.get(&group.owner).is_some_and(|owner| owner.unreachable_since.is_none());
        if is_reachable
            && record.ownership.standbys.contains_key(&group.owner)
            && standbys.len() < group.required_standbys()
        {
            let had_standby = record.ownership.replicating_members.contains(&group.owner);
            warnings.push(too_few_standbys(&group, standbys.len(), had_standby));
        }
    }
    warnings
}

fn witness_beside_owner(group: &VolumeGroup) -> Problem {
    let volumes = abridged_list(group.volumes.iter().map(|volume| &volume.name), NAMES_MAX);
    VolumeCondition::WitnessBesideOwner { volumes: &volumes }.about(subjects(group))
}

fn too_few_standbys(group: &VolumeGroup, count: usize, had_standby: bool) -> Problem {
    let volumes = abridged_list(group.volumes.iter().map(|volume| &volume.name), NAMES_MAX);
    let required = group.required_standbys();
    VolumeCondition::TooFewStandbys { volumes: &volumes, count, required, had_standby }
        .about(subjects(group))
}

fn subjects(group: &VolumeGroup) -> impl Iterator<Item = Subject> {
    group.volumes.iter().map(|volume| Subject::volume(&volume.name))
}

/// Returns whether `snapshot` has the data with which the current owner of `volume` started, or
/// newer data.
fn includes_initial_data(record: &AppRecord, volume: &AppVolume, snapshot: &Snapshot) -> bool {
    let Some(taken) = snapshot.volumes.get(&volume.name) else { return false };
    let mut current = volume.ownership_keys.iter().filter_map(|key| record.volume_generation(key));
    let is_origin = current.any(|generation| match &generation.origin {
        DataOrigin::Move { content, .. } | DataOrigin::Snapshot { content, .. } => {
            *content == taken.content
        }
        _ => false,
    });
    !snapshot.is_damaged && (is_origin || is_of_present_data(record, volume, snapshot))
}

/// Volumes that came from a leaving member, and that only their new owner would have after the
/// removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingCopy {
    /// The volumes of the new owner that need a copy.
    pub group: VolumeGroup,
    /// The members that could store a copy, with the most suitable member first.
    pub candidates: Vec<NodeId>,
}

/// Finds the copies to make before the members in `leaving` are removed.
///
/// `holders` are the reachable members that may store snapshots. The volume histories show what has
/// moved, so a repeated command also finds the moves of an interrupted command.
pub fn missing_copies(
    apps: &AppRecords,
    repositories: &[RepositoryReport],
    leaving: &BTreeSet<NodeId>,
    holders: &BTreeSet<NodeId>,
    host_groups: &HostGroups,
) -> Vec<MissingCopy> {
    let mut missing = Vec::new();
    for (app, record) in apps {
        for group in volume_groups(app, record) {
            let owner = group.owner;
            let standbys = record.ownership.standbys.get(&owner);
            let mut candidates: Vec<NodeId> = holders.difference(leaving).copied().collect();
            candidates.retain(|node| *node != owner);
            if candidates.iter().any(|node| !host_groups.are_on_same_host(*node, owner)) {
                candidates.retain(|node| !host_groups.are_on_same_host(*node, owner));
            }
            // The coordinator also prefers the nearest id, so the next standby usually builds on
            // this copy.
            candidates.sort_by_key(|node| {
                let is_standby = standbys.is_some_and(|standbys| standbys.contains(node));
                (!is_standby, *node < owner)
            });

            let lacks_copy = group.volumes.iter().any(|volume| {
                let staying = repositories
                    .iter()
                    .filter(|repository| candidates.contains(&repository.holder));
                let is_copied = latest_copy(record, volume, staying)
                    .is_some_and(|(_, copy)| includes_initial_data(record, volume, copy));
                !is_copied
                    && generations(record, volume).any(|former| leaving.contains(&former.owner))
            });
            if lacks_copy && !leaving.contains(&owner) {
                missing.push(MissingCopy { group, candidates });
            }
        }
    }
    missing
}

/// Returns the names of the snapshots of `volume` that would be lost together with the host of its
/// owner.
pub fn unprotected_snapshots(
    volume: &AppVolume,
    repositories: &[RepositoryReport],
    host_groups: &HostGroups,
) -> BTreeSet<String> {
    let mut beside = BTreeSet::new();
    let mut elsewhere = BTreeSet::new();
    for repository in repositories.iter().filter(|repository| repository.id.app == volume.app) {
        let is_beside =
            volume.node.is_some_and(|owner| host_groups.are_on_same_host(repository.holder, owner));
        for snapshot in &repository.snapshots {
            if snapshot.name.is_empty() || !snapshot.volumes.contains_key(&volume.name) {
                continue;
            }
            if is_beside {
                beside.insert(snapshot.name.clone());
            } else if !snapshot.is_damaged {
                elsewhere.insert(snapshot.name.clone());
            }
        }
    }
    &beside - &elsewhere
}
