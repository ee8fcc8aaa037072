//! Decides which copies protect a volume: only those on another computer than its owner.

use std::collections::BTreeMap;

use raptor_model::display::abridged_list;
use raptor_model::snapshot::CopyStatus;
use raptor_model::{AppRecord, NodeId, Problem, ProblemKind};

use crate::computers::Computers;
use crate::services::copies::{CopyMember, VolumeGroup, latest_copy, volume_groups};

const NAMES_MAX: usize = 3;

/// The standbys of `owner` whose copies would outlive its computer.
pub fn protecting_standbys(
    record: &AppRecord,
    owner: NodeId,
    computers: &Computers,
) -> Vec<NodeId> {
    let standbys = record.standbys.get(&owner).into_iter().flatten().copied();
    standbys.filter(|standby| !computers.is_shared(*standby, owner)).collect()
}

/// Fills in [`CopyStatus::protected_by`] and [`CopyStatus::protected_at`]. Returns a warning for each group
/// of volumes that has too few standbys on other computers.
pub fn assess_protection(
    app: &str,
    record: &AppRecord,
    members: &BTreeMap<NodeId, CopyMember<'_>>,
    computers: &Computers,
    statuses: &mut [CopyStatus],
) -> Vec<Problem> {
    let name = |node: &NodeId| members.get(node).map(|member| member.name.clone());
    let mut warnings = Vec::new();
    for group in volume_groups(app, record) {
        let standbys = protecting_standbys(record, group.owner, computers);
        for status in statuses.iter_mut().filter(|status| status.owner == name(&group.owner)) {
            let Some(volume) = group.volumes.iter().find(|volume| volume.name == status.volume)
            else {
                continue;
            };
            let stores = members
                .values()
                .filter_map(|member| member.report)
                .flat_map(|report| &report.stores)
                .filter(|store| !computers.is_shared(store.holder, group.owner));
            let copy = latest_copy(record, volume, stores).filter(|(_, copy)| !copy.is_damaged);

            let former =
                copy.map(|(store, _)| store.holder).filter(|node| !standbys.contains(node));
            status.protected_by = former.iter().chain(&standbys).filter_map(name).collect();
            status.protected_at = copy.map(|(_, snapshot)| snapshot.current_at);
        }

        // An unreachable owner is a problem of its own, and a new owner gets its standbys in a moment.
        let is_reachable =
            members.get(&group.owner).is_some_and(|owner| owner.silent_since.is_none());
        if is_reachable
            && record.standbys.contains_key(&group.owner)
            && standbys.len() < group.copies()
        {
            warnings.push(too_few_standbys(&group, standbys.len()));
        }
    }
    warnings
}

fn too_few_standbys(group: &VolumeGroup, count: usize) -> Problem {
    let volumes = abridged_list(group.volumes.iter().map(|volume| &volume.name), NAMES_MAX);
    let message = if count == 0 {
        format!("{volumes}: there is no standby on another computer")
    } else {
        format!("{volumes}: only {count} of {} standbys are on other computers", group.copies())
    };
    let remedy = "add a full member on another computer or bring one back, or lower `copies`";
    Problem::new(ProblemKind::Volume, message, remedy).warning()
}
