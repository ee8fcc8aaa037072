//! Decides when the disk of an unreachable machine must be read before the machine is destroyed,
//! and what its data markers mean (`docs/internals/fleet.md`). Removal commands and scaling rules
//! share these decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::data_marker::DataMarker;
use raptor_model::snapshot::RepositoryId;
use raptor_model::{
    AppRecords, FleetLimits, MachineRecord, MachineRecords, NodeId, RequestId, Status, Timestamp,
    Tombstones,
};

use crate::services::evacuation::VolumeListing;
use crate::services::host_directories::has_copies_in_history;
use crate::services::volumes::data_name;

/// The state of the original volumes, which shows whether the snapshots on a machine are only spare
/// copies.
#[derive(Debug, Clone, Default)]
pub struct OriginalVolumes {
    /// All apps, including removed apps.
    pub apps: AppRecords,
    /// The volumes that each member has just found on its disks.
    pub volumes: BTreeMap<NodeId, VolumeListing>,
}

impl OriginalVolumes {
    fn confirms(&self, owner: NodeId, name: &str) -> bool {
        self.volumes.get(&owner).is_some_and(|listing| listing.has_expected_data(name))
    }
}

/// A check of whether an unreachable machine has data, based on the notes that its agent has left
/// on its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskCheck {
    statuses: BTreeMap<NodeId, Status>,
    /// The machines that destroying the checked machine cannot affect. They are already destroyed,
    /// or run beside it instead of inside it.
    unaffected: BTreeSet<RequestId>,
    /// Whether a disk that the driver cannot read passes the check.
    pub accepts_unreadable_disk: bool,
}

impl DiskCheck {
    /// Prepares the check of `machine`, or returns `None` if it needs no check. `statuses` must
    /// have all members.
    pub fn of(
        machine: &MachineRecord,
        statuses: &BTreeMap<NodeId, Status>,
        machines: &MachineRecords,
        tombstones: &Tombstones,
    ) -> Option<Self> {
        if !needs_disk_check(machine, statuses, machines) {
            return None;
        }

        let scope = &machine.lifecycle.driver_scope;
        let mut unaffected: BTreeSet<RequestId> = tombstones.keys().copied().collect();
        for (request_id, other) in machines {
            if scope.is_some() && other.lifecycle.driver_scope == *scope {
                unaffected.insert(*request_id);
            }
        }

        Some(Self { statuses: statuses.clone(), unaffected, accepts_unreadable_disk: false })
    }

    /// Returns whether destroying the machine may lose data. `notes` is `None` if the driver cannot
    /// read the disk.
    pub fn finds_data(&self, notes: Option<&[DataMarker]>, originals: &OriginalVolumes) -> bool {
        let Some(notes) = notes else { return !self.accepts_unreadable_disk };
        notes.iter().any(|note| match note {
            DataMarker::Copies(repository) => !self.is_original_reachable(repository, originals),
            DataMarker::Guest(machine) => !self.unaffected.contains(machine),
            DataMarker::KeptSnapshots | DataMarker::AppData(_) => true,
        })
    }

    /// Returns whether reachable members have the volumes of which `repository` has snapshots.
    fn is_original_reachable(
        &self,
        repository: &RepositoryId,
        originals: &OriginalVolumes,
    ) -> bool {
        let is_alive = |node: NodeId| self.statuses.get(&node) == Some(&Status::Alive);
        let has_left = !self.statuses.contains_key(&repository.owner);
        let Some(record) = originals.apps.get(&repository.app) else {
            return is_alive(repository.owner);
        };

        let mut has_handed_over = false;
        for (key, history) in
            record.data.histories.iter().filter(|(key, _)| has_copies_in_history(record, key))
        {
            let Some(last) = history.last_generation_owned_by(repository.owner) else { continue };
            let name = data_name(&repository.app, record, key);
            let is_unavailable = history
                .owner()
                .is_some_and(|owner| !is_alive(owner) || !originals.confirms(owner, &name));
            if is_unavailable || (has_left && !history.includes_writes_of(last)) {
                return false;
            }
            has_handed_over = has_left;
        }
        is_alive(repository.owner) || has_handed_over
    }
}

/// Returns whether `machine` may have received data on the other side of a network partition.
///
/// Such a machine may only be destroyed if its disk turns out to have no data. `statuses` must have
/// all members.
pub(super) fn needs_disk_check(
    machine: &MachineRecord,
    statuses: &BTreeMap<NodeId, Status>,
    machines: &MachineRecords,
) -> bool {
    let status = machine.node.and_then(|node| statuses.get(&node));
    let has_joined = machine.node.is_some() && machine.lifecycle.claim.is_none();
    match status {
        Some(Status::Alive) => false,
        Some(status) if has_joined || *status != Status::Booting => true,
        None if has_joined => machine.lifecycle.may_have_unknown_data,
        _ if !machine.is_meant_to_join() => false,
        _ => {
            // Nothing is known about a machine that was found without a record.
            let lifecycle = &machine.lifecycle;
            let is_adopted = lifecycle.claim.is_some() && lifecycle.rule.is_none();

            // Otherwise, only a member that is or was missing here can have completed its creation.
            let mut others = statuses.iter().filter(|(node, _)| Some(**node) != machine.node);
            let is_anyone_missing =
                others.any(|(node, status)| may_run_unseen(*node, *status, machines));
            is_adopted || is_anyone_missing || lifecycle.may_have_unknown_data
        }
    }
}

/// Returns whether a member may be running on the other side of a network partition.
pub fn may_run_unseen(node: NodeId, status: Status, machines: &MachineRecords) -> bool {
    match status {
        Status::Alive => false,
        // After a restart of the asking agent, this status also covers old members that it has not
        // seen since.
        Status::Booting => !machines
            .values()
            .any(|machine| machine.node == Some(node) && machine.lifecycle.claim.is_some()),
        Status::Suspect | Status::Failed | Status::Left => true,
    }
}

/// An unreachable member, which may have changed the cluster without the reachable members knowing.
#[derive(Debug, Clone, Copy)]
pub struct UnreachableMember {
    /// The id of the member.
    pub node: NodeId,
    /// The time since the member was last reachable.
    pub unreachable_for: Duration,
}

impl UnreachableMember {
    /// Returns whether this member may have put data on `machine`: it runs there, or may have
    /// completed its creation.
    pub fn may_have_used(
        self,
        machine: &MachineRecord,
        now: Timestamp,
        limits: &FleetLimits,
    ) -> bool {
        if machine.node == Some(self.node) {
            return true;
        }
        let Some(claim) = &machine.lifecycle.claim else { return machine.node.is_none() };

        // A member learns of a machine from its request, or adopts it after the driver has listed
        // it for a while.
        let age = now.since(machine.created_at);
        let knows_request = claim.claimant == self.node || self.unreachable_for <= age;
        knows_request || age >= Duration::from_millis(limits.adopt_after_ms)
    }
}
