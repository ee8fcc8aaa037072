//! Computes the document changes that record which member owns a volume, and where that member's
//! data came from.

use std::collections::BTreeMap;

use raptor_model::sections::VOLUME_HISTORIES_SECTION;
use raptor_model::snapshot::{Snapshot, SnapshotKind};
use raptor_model::volume_history::{
    DataOrigin, ForkCheck, Generation, KeptSnapshots, PendingDeletion, RestoredFork, VolumeHistory,
};
use raptor_model::{
    AppName, AppRecord, AppRecords, DataKey, FieldChange, FieldPath, MachineRecords, NodeId,
    Timestamp,
};
use serde_json::{Value, json};

use crate::app_fields::OwnershipFields;
use crate::fields;
use crate::services::deploy;
use crate::services::forks::leftovers;
use crate::services::host_directories::stored_in;
use crate::services::replication::{snapshot_origin, volume_group};
use crate::services::restore::{RestoreMode, RestoreVolumes};
use crate::services::survey::DataPlan;
use crate::services::volumes::{app_volumes, data_name, histories_of};

/// Builds the changes of the volume histories of one app, which may have been removed.
#[derive(Debug, Clone, Copy)]
pub struct HistoryChangeBuilder<'a> {
    /// The app's name.
    pub app: &'a AppName,
    /// The app's current record in the document.
    pub record: &'a AppRecord,
}

impl HistoryChangeBuilder<'_> {
    /// Returns the change that makes `owner` the owner of the volume `key`, starting with whatever
    /// files it has. Returns `None` if it is already the owner.
    pub fn set_owner(self, key: &DataKey, owner: NodeId) -> Option<FieldChange> {
        if self.record.owners.get(key) == Some(&owner) {
            return None;
        }
        Some(self.use_own_files(key, owner))
    }

    /// Returns the change that makes the files which `owner` has under the name `key` the current
    /// data. For a host path, those are the files at that path, and not a stored copy.
    pub fn use_own_files(self, key: &DataKey, owner: NodeId) -> FieldChange {
        self.write_generation(key, owner, DataOrigin::Unrelated, None)
    }

    /// Returns the change that starts a new ownership period (generation) of the volume `key` on
    /// `owner`, even if that member already owns the volume.
    ///
    /// If the volume's history has ended, `origin` is replaced by [`DataOrigin::Recreated`].
    pub fn add_generation(self, key: &DataKey, owner: NodeId, origin: DataOrigin) -> FieldChange {
        // A host directory that arrives on another member never goes to that member's own path.
        let stays = self.record.owners.get(key) == Some(&owner)
            || matches!(origin, DataOrigin::SameVolume { .. });
        let directory = if stays {
            stored_in(self.record, key).map(str::to_owned)
        } else {
            key.is_host_path().then(|| data_name(self.app, self.record, key))
        };
        self.write_generation(key, owner, origin, directory)
    }

    fn write_generation(
        self,
        key: &DataKey,
        owner: NodeId,
        mut origin: DataOrigin,
        stored_in: Option<String>,
    ) -> FieldChange {
        if self.record.volume_generation(key).is_some_and(Generation::is_end) {
            origin = DataOrigin::Recreated { parent: self.current_generation_id(key) };
        }

        let mut epoch = self.next_epoch(key, owner);
        let mut previous_owner = self.record.owners.get(key).copied();

        if previous_owner == Some(owner) {
            if matches!(origin, DataOrigin::SameVolume { .. }) {
                // A concurrent failover may already have used the next epoch. Skip that epoch, so
                // that the operator's decision to continue without a lease wins the merge.
                epoch = epoch.saturating_add(1);
            } else {
                // Only the files are replaced. The owner keeps its lease.
                previous_owner = None;
            }
        }

        let app_removed_at = self.record.data.app_removed_at;
        let generation =
            Generation { epoch, owner, previous_owner, origin, app_removed_at, stored_in };
        self.set(&["histories", key.as_str(), "generations", &generation.id()], json!(generation))
    }

    /// Returns the id of the volume's current ownership period, for use as the parent in a
    /// [`DataOrigin`]. The id is empty if the volume has no history.
    pub fn current_generation_id(self, key: &DataKey) -> String {
        self.record.volume_generation(key).map_or_default(Generation::id)
    }

    /// Returns the change that records the result of checking the files of an old `generation` for
    /// writes that the current generation lacks.
    pub fn set_fork_check(
        self,
        key: &DataKey,
        generation: &Generation,
        check: &ForkCheck,
    ) -> FieldChange {
        self.set(&["histories", key.as_str(), "checks", &generation.id()], json!(check))
    }

    /// Returns the change that records whether the volume `key` has been restored from a fork.
    /// Returns `None` if `snapshot` is not a fork and no fork is recorded.
    pub(crate) fn set_restored_fork(
        self,
        key: &DataKey,
        snapshot: &Snapshot,
    ) -> Option<FieldChange> {
        let path = self.path(&["restored_forks", key.as_str()]);
        if snapshot.kind == SnapshotKind::Fork {
            let fork = RestoredFork {
                name: snapshot.name.clone(),
                generation: self.current_generation_id(key),
            };
            return Some(FieldChange::Set { path, value: json!(fork) });
        }

        if !self.record.data.restored_forks.contains_key(key) {
            return None;
        }
        Some(FieldChange::Unset { path })
    }

    /// Returns the change that records which snapshots of a removed app the member `holder` still
    /// stores.
    pub fn set_kept_snapshots(self, holder: NodeId, kept: &KeptSnapshots) -> FieldChange {
        let path = self.path(&["kept_snapshots", &holder.to_string()]);
        if *kept == KeptSnapshots::default() {
            return FieldChange::Unset { path };
        }
        FieldChange::Set { path, value: json!(kept) }
    }

    /// Returns the change that replaces the list of volumes that the app's removal has yet to
    /// delete.
    pub fn set_pending_deletions(self, pending: &[PendingDeletion]) -> FieldChange {
        self.set(&["pending_deletions"], json!(pending))
    }

    /// Returns the changes that copy the list of members with snapshots from the app's record to
    /// its volume histories. The app's record is about to be removed, whereas the histories outlive
    /// it.
    pub(crate) fn preserve_snapshot_holders(self) -> Vec<FieldChange> {
        let mut holders = BTreeMap::<NodeId, KeptSnapshots>::new();
        for holder in &self.record.ownership.snapshot_holders {
            holders.entry(*holder).or_default().has_named = true;
        }
        for (owner, standbys) in &self.record.ownership.standbys {
            let volumes = volume_group(self.app, self.record, *owner).map(|group| group.volumes);
            let names: Vec<String> =
                volumes.into_iter().flatten().map(|volume| volume.name).collect();
            for standby in standbys {
                let kept = holders.entry(*standby).or_default();
                kept.owners.insert(*owner);
                kept.volumes.extend(names.iter().cloned());
            }
        }
        holders.iter().map(|(holder, kept)| self.set_kept_snapshots(*holder, kept)).collect()
    }

    /// Returns the changes that copy the app's anonymous volumes from its record to its volume
    /// histories. They replace the volumes that an earlier removal has kept for the same mounts.
    pub(crate) fn preserve_unnamed_volumes(self) -> Vec<FieldChange> {
        let current = &self.record.ownership.unnamed_volumes;
        let mut changes = Vec::new();
        for (name, kept) in &self.record.data.kept_unnamed_volumes {
            if !current.contains_key(name) && current.values().any(|volume| volume == kept) {
                changes.push(self.forget_unnamed_volume(name));
            }
        }
        for (name, volume) in current {
            changes.push(self.set(&["kept_unnamed_volumes", name], json!(volume)));
        }
        changes
    }

    fn forget_unnamed_volume(self, name: &str) -> FieldChange {
        FieldChange::Unset { path: self.path(&["kept_unnamed_volumes", name]) }
    }

    pub(crate) fn set_removed_at(self, now: Timestamp) -> FieldChange {
        self.set(&["app_removed_at"], json!(now))
    }

    /// Returns the changes that end the history of the volume `key`, so that the volume has no
    /// owner.
    pub(crate) fn end_ownership(self, key: &DataKey) -> Vec<FieldChange> {
        let Some(history) = self.record.data.histories.get(key) else {
            return Vec::new();
        };
        let Some(owner) = history.owner() else { return Vec::new() };
        let origin = DataOrigin::Ended { parent: self.current_generation_id(key) };
        let mut changes = vec![self.add_generation(key, owner, origin)];

        // An app that is deployed and removed again and again must not fill the document.
        if history.generations.values().all(|generation| generation.owner == owner) {
            for id in
                history.generations.keys().filter(|id| **id != self.current_generation_id(key))
            {
                let path = self.path(&["histories", key.as_str(), "generations", id]);
                changes.push(FieldChange::Unset { path });
            }
        }
        changes
    }

    /// Returns the epoch, which is the sequence number, for a new ownership period of the volume
    /// `key` on `owner`. The paths of a project directory share their snapshots, so they also share
    /// one sequence of epochs.
    fn next_epoch(self, key: &DataKey, owner: NodeId) -> u64 {
        let name = data_name(self.app, self.record, key);
        let histories = histories_of(self.app, self.record, &name);
        let latest: Vec<&Generation> = histories.filter_map(VolumeHistory::current).collect();

        // A new path gets the same epoch as the paths that its owner already has.
        let own_epoch = self.record.volume_generation(key).map(|generation| generation.epoch);
        let siblings = latest.iter().filter(|other| other.owner == owner && !other.is_end());
        if let Some(epoch) = siblings.map(|other| other.epoch).max()
            && !self.record.owners.contains_key(key)
            && Some(epoch) > own_epoch
        {
            return epoch;
        }

        latest.iter().map(|generation| generation.epoch.saturating_add(1)).max().unwrap_or(0)
    }

    fn path(self, keys: &[&str]) -> FieldPath {
        let root = FieldPath::root().join(VOLUME_HISTORIES_SECTION).join(self.app.as_str());
        keys.iter().fold(root, |path, key| path.join(*key))
    }

    fn set(self, keys: &[&str], value: Value) -> FieldChange {
        FieldChange::Set { path: self.path(keys), value }
    }
}

/// Returns the changes that end another app's ownership of a volume when a deploy of `app` adopts
/// that volume. Volumes that the other app still uses are left alone.
///
/// The other app's history would otherwise point to an outdated volume once `app` moves. `apps`
/// includes the removed apps.
pub fn adoption_changes(app: &AppName, apps: &AppRecords, plan: &DataPlan) -> Vec<FieldChange> {
    let used = app_volumes(apps);
    let mut changes = Vec::new();
    for (key, node) in plan.volumes.iter().filter(|(key, _)| matches!(key, DataKey::Volume(_))) {
        for (other, record) in apps.iter().filter(|(other, _)| *other != app) {
            let is_used =
                used.iter().any(|volume| volume.app == *other && volume.name == key.as_str());
            if record.owner_of_data(key) == Some(*node) && !is_used {
                changes.extend(HistoryChangeBuilder { app: other, record }.end_ownership(key));
            }
        }
    }
    changes
}

/// A volume that still has a history although no deployed app uses it, for example after
/// `raptor service rm`.
pub struct KeptVolume<'a> {
    /// The writer for the histories of the app that the volume belonged to.
    pub history: HistoryChangeBuilder<'a>,
    /// The volume's key in [`raptor_model::AppRecord::owners`].
    pub key: &'a DataKey,
    /// The member that owns the volume, or `None` if the volume was deleted.
    pub owner: Option<NodeId>,
}

impl<'a> KeptVolume<'a> {
    /// Finds the kept volumes that are called `name`. `apps` includes the removed apps.
    pub fn find(apps: &'a AppRecords, name: &str) -> Vec<Self> {
        let mut found = Vec::new();
        if app_volumes(apps).iter().any(|volume| volume.name == name) {
            return found;
        }
        for (app, record) in apps {
            for key in
                record.data.histories.keys().filter(|key| data_name(app, record, key) == name)
            {
                let owner = record.owners.get(key).copied();
                found.push(Self { history: HistoryChangeBuilder { app, record }, key, owner });
            }
        }

        // If another app has adopted the volume, ignore the ended history of the previous app.
        if found.iter().any(|kept| kept.owner.is_some()) {
            found.retain(|kept| kept.owner.is_some());
        }
        found
    }

    /// Returns the change that makes `node` the volume's owner, so that the next deploy uses it
    /// there. Returns `None` if `node` is already the owner.
    pub fn give_to(&self, node: NodeId, origin: DataOrigin) -> Option<FieldChange> {
        if self.owner == Some(node) {
            return None;
        }
        Some(self.history.add_generation(self.key, node, origin))
    }
}

/// Returns the changes that record a restore: which volumes now contain a fork, and which member
/// has each restored volume that no app uses. `apps` includes the removed apps.
pub fn restore_changes(
    apps: &AppRecords,
    machines: &MachineRecords,
    request: &RestoreVolumes,
) -> Vec<FieldChange> {
    let RestoreVolumes { restore, snapshot } = request;
    let mut changes = Vec::new();

    for volume in &restore.volumes {
        if restore.mode == RestoreMode::Create {
            // A removal must know of the new volume even while its member is unreachable.
            changes.extend(deploy::change_to_record_leftover_data(
                machines,
                restore.node,
                &volume.name,
                &restore.app,
            ));
        }
        if restore.mode != RestoreMode::Replace {
            continue;
        }

        for (app, record) in apps {
            for (key, owner) in &record.owners {
                let is_selected = volume.keys.is_empty() || volume.keys.contains(key);
                if is_selected
                    && *owner == restore.node
                    && data_name(app, record, key) == volume.name
                {
                    changes.extend(
                        HistoryChangeBuilder { app, record }.set_restored_fork(key, snapshot),
                    );
                }
            }
        }

        for kept in KeptVolume::find(apps, &volume.name) {
            let KeptVolume { history, key, .. } = kept;
            let origin =
                snapshot_origin(history.app, history.record, key, &volume.repository, snapshot);
            // The snapshot lacks the paths of a project directory that other members have.
            let is_restored = volume.keys.is_empty() || volume.keys.contains(key);
            if is_restored && origin != DataOrigin::Unrelated {
                changes.extend(kept.give_to(restore.node, origin));
            }
        }
    }
    changes
}

/// A volume that no longer exists on a member.
#[derive(Debug, Clone, Copy)]
pub struct DeletedVolume<'a> {
    /// The volume's name on the member.
    pub name: &'a str,
    /// The member from which the volume was deleted.
    pub node: NodeId,
    /// False if the volume was already missing when the user asked to delete it.
    pub had_files: bool,
}

impl DeletedVolume<'_> {
    /// Returns the changes that remove the deleted volume from the document. `apps` includes the
    /// removed apps.
    pub fn document_changes(
        self,
        apps: &AppRecords,
        machines: &MachineRecords,
    ) -> Vec<FieldChange> {
        let Self { name, node, had_files } = self;
        let mut changes = Vec::new();

        // A Docker volume and a directory can have the same name.
        if app_volumes(apps).iter().any(|used| used.name == name && used.node == Some(node)) {
            return changes;
        }

        for (id, machine) in machines {
            if machine.node == Some(node) && machine.lifecycle.left_data.contains_key(name) {
                changes.push(fields::machine(*id).left_data().entry::<str>(name).unset());
            }
        }

        for (app, record) in apps {
            let writer = HistoryChangeBuilder { app, record };
            for leftover in leftovers(app, record) {
                if leftover.name == name && leftover.generation.owner == node {
                    let check = ForkCheck {
                        compared_with: leftover.current.id(),
                        had_files,
                        is_partial: false,
                        fork_holder: None,
                    };
                    changes.push(writer.set_fork_check(leftover.key, leftover.generation, &check));
                }
            }

            for (key, history) in &record.data.histories {
                if data_name(app, record, key) == name
                    && let Some(generation) = history.last_generation_owned_by(node)
                    && let Some(check) = history.valid_fork_check(generation)
                    && (check.is_partial || check.fork_holder.is_some())
                {
                    let check = ForkCheck { is_partial: false, fork_holder: None, ..check.clone() };
                    changes.push(writer.set_fork_check(key, generation, &check));
                }
            }

            for (key, owner) in &record.owners {
                if *owner == node && data_name(app, record, key) == name {
                    changes.extend(writer.end_ownership(key));
                    changes
                        .push(OwnershipFields(app).unnamed_volumes().entry(key.as_str()).unset());
                    if record.data.kept_unnamed_volumes.contains_key(key.as_str()) {
                        changes.push(writer.forget_unnamed_volume(key.as_str()));
                    }
                }
            }

            let mut pending = record.data.pending_deletions.clone();
            pending.retain(|deletion| deletion.name != name || deletion.node != node);
            if pending != record.data.pending_deletions {
                changes.push(writer.set_pending_deletions(&pending));
            }

            for (key, owners) in &record.ownership.global_volumes {
                if owners.contains(&node) && data_name(app, record, key) == name {
                    let mut others = owners.clone();
                    others.remove(&node);
                    changes.push(OwnershipFields(app).global_volumes().entry(key).set(&others));
                }
            }
        }
        changes
    }
}
