//! Decides what happens to data when members are removed. `destroy`, `evict` and `prune` share this
//! plan.
//!
//! Everything that a leaving member holds either moves to a member that stays, exists on such a
//! member already, or is a [`Loss`]. What cannot be checked counts as a loss.

mod disk_check;
mod history;
mod listing;
mod loss;
mod staleness;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raptor_model::snapshot::{RepositoryId, RepositoryReport, Snapshot};
use raptor_model::{
    AppName, AppRecord, AppRecords, DataKey, MachineAccess, MachineRecord, MachineRecords, Name,
    NodeId, Timestamp,
};
use serde::{Deserialize, Serialize};

use crate::machines::ADOPTED_COMPUTE_TYPE;
use crate::services::forks::leftovers;
use crate::services::host_directories::{has_copies_in_history, is_managed, is_original};
use crate::services::plan::{DataMove, MovePlan};
use crate::services::replication::{latest_copy, split_by_path, volume_groups};
use crate::services::volumes::{
    AppVolume, MODULE_DATA_KEY, app_data_locations, data_name, is_internal_volume, volumes_of,
};

pub use disk_check::{DiskCheck, OriginalVolumes, UnreachableMember, may_run_unseen};
pub use history::{HistoryCopy, SnapshotHolder};
pub use listing::{FoundVolume, VolumeListing};
pub use loss::{Loss, LossReason};
pub use staleness::ClusterReachability;

/// The consequences for the cluster's data of removing some members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvacuationPlan {
    /// The moves that must finish before any member is removed.
    pub moves: Vec<DataMove>,
    /// The snapshots that are copied to remaining members after those moves.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history_copies: Vec<HistoryCopy>,
    /// The data that is lost even after those moves. Only `--force` accepts a loss.
    pub losses: Vec<Loss>,
    /// The volumes that would have to start again from an older copy if the members were removed
    /// right now.
    pub orphans: Vec<OrphanedApp>,
    /// For each leaving member, the repositories that can be deleted from its machine without
    /// losing a last copy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub redundant_repositories: BTreeMap<NodeId, BTreeSet<RepositoryId>>,
}

impl EvacuationPlan {
    /// Returns whether the members can be removed right now without losing any data.
    pub fn is_complete(&self) -> bool {
        self.moves.is_empty() && self.losses.is_empty() && !self.awaits_history_copy()
    }

    /// Returns whether the removal would lose snapshots unless [`Self::history_copies`] are made.
    pub fn awaits_history_copy(&self) -> bool {
        self.history_copies.iter().any(|copy| copy.is_required)
    }

    /// Names all data that is lost if the members are removed right now.
    pub fn data_at_risk(&self) -> Vec<String> {
        let mut subjects: Vec<String> = self.losses.iter().map(Loss::describe_data).collect();
        for planned in &self.moves {
            for volume in &planned.volumes {
                subjects.push(format!("{volume} of {} on {}", planned.app, planned.source_name));
            }
        }
        for copy in self.history_copies.iter().filter(|copy| copy.is_required) {
            let subject = copy.describe_data();
            if !subjects.contains(&subject) {
                subjects.push(subject);
            }
        }
        subjects
    }
}

/// An app whose volumes lose their owner in a removal, but have a copy on a member that stays.
///
/// The app's services wait until the operator recovers the volumes. `Display` prints the command
/// for that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanedApp {
    /// The name of the app.
    pub app: AppName,
    /// The removed member that owns the volumes.
    pub owner: NodeId,
    /// The volume to name in `volume recover`, which also recovers the app's other volumes of this
    /// owner.
    pub volume: String,
}

impl fmt::Display for OrphanedApp {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { app, volume, .. } = self;
        write!(
            formatter,
            "{app} is waiting for its data: run `raptor volume recover {volume}` to start it from the latest copy"
        )
    }
}

/// Finds the volumes whose owner is gone, and that have a standby or a copy in `repositories` that
/// is not gone.
pub fn find_orphaned_volumes(
    apps: &AppRecords,
    repositories: &[RepositoryReport],
    is_gone: impl Fn(NodeId) -> bool,
) -> Vec<OrphanedApp> {
    let mut orphans = Vec::new();
    for (app, record) in apps {
        for group in volume_groups(app, record).iter().filter(|group| is_gone(group.owner)) {
            let mut standbys = record.ownership.standbys.get(&group.owner).into_iter().flatten();
            let has_standby = standbys.any(|standby| !is_gone(*standby));
            let copied = group.volumes.iter().find(|volume| {
                let remaining =
                    repositories.iter().filter(|repository| !is_gone(repository.holder));
                latest_copy(record, volume, remaining).is_some()
            });

            // A standby that has not listed its repositories may still have a copy.
            let presumed = if has_standby { group.volumes.first() } else { None };
            if let Some(volume) = copied.or(presumed) {
                orphans.push(OrphanedApp {
                    app: app.clone(),
                    owner: group.owner,
                    volume: volume.name.clone(),
                });
            }
        }
    }
    orphans
}

/// The members that are to be removed, and the state of the cluster from which an
/// [`EvacuationPlan`] is made.
#[derive(Debug, Clone, Default)]
pub struct Departure {
    /// The names of the members to remove, including evicted members whose machines are destroyed.
    pub leaving: BTreeMap<NodeId, Name>,
    /// All apps, including removed apps.
    pub apps: AppRecords,
    /// The records of all machines.
    pub machines: MachineRecords,
    /// The members that have listed their repositories.
    pub reachable: BTreeSet<NodeId>,
    /// The unreachable members that may have data which `apps` does not show. See
    /// [`ClusterReachability::members_with_unknown_data`].
    pub with_unknown_data: BTreeSet<NodeId>,
    /// The unreachable members whose snapshot history counts as a loss, if they are standbys.
    pub with_unreachable_history: BTreeSet<NodeId>,
    /// The reachable members that can store snapshots.
    pub holders: Vec<SnapshotHolder>,
    /// The current time, against which the age of snapshots is measured.
    pub now: Timestamp,
    /// Whether the leaving members reject new snapshots, so that even the newest can be copied.
    pub is_final: bool,
    /// The snapshot repositories that the reachable members have listed.
    pub repositories: Vec<RepositoryReport>,
    /// The volumes that each member has reported. The caller must query the reachable leaving
    /// members, and the members from [`Self::owners_to_ask`]. If an owner has no entry, its volumes
    /// count as unavailable.
    pub volumes: BTreeMap<NodeId, VolumeListing>,
    /// The id of the Docker engine of each worker whose machine is destroyed, as the worker reports
    /// it.
    pub worker_engines: BTreeMap<NodeId, String>,
    /// For each reachable owner that leaves, how it can be drained, or why that could not be
    /// planned.
    pub drains: BTreeMap<NodeId, Result<MovePlan, String>>,
}

impl Departure {
    /// Determines which data moves, which data is lost, and which repositories can be deleted.
    pub fn plan(&self) -> EvacuationPlan {
        let mut losses = BTreeSet::new();
        for (node, name) in &self.leaving {
            if self.with_unknown_data.contains(node) {
                losses.insert(Loss::of_unknown_data(name));
            }
            let mut member =
                LeavingMember { departure: self, node: *node, name, losses: &mut losses };
            member.check_owned_data();
            member.check_unused_data();
            member.check_last_copies();
            member.check_named_snapshots();
            member.check_guests_of_worker();
            member.check_history();
        }

        let history_copies = self.history_copies();
        EvacuationPlan {
            moves: self.moves().cloned().collect(),
            losses: losses.into_iter().collect(),
            orphans: find_orphaned_volumes(&self.apps, &self.repositories, |node| {
                !self.stays(node)
            }),
            redundant_repositories: self.redundant_repositories(&history_copies),
            history_copies,
        }
    }

    fn redundant_repositories(
        &self,
        copies: &[HistoryCopy],
    ) -> BTreeMap<NodeId, BTreeSet<RepositoryId>> {
        let mut redundant = BTreeMap::<NodeId, BTreeSet<RepositoryId>>::new();
        for repository in &self.repositories {
            let awaits_copy = copies.iter().any(|copy| {
                copy.is_required
                    && copy.source == repository.holder
                    && copy.repository == repository.id
            });
            if !self.stays(repository.holder) && !awaits_copy && self.is_redundant(repository) {
                redundant.entry(repository.holder).or_default().insert(repository.id.clone());
            }
        }
        redundant
    }

    /// Returns whether `repository` can be deleted without losing data. Each of its snapshots must
    /// either exist on a remaining member too, or be an expiring snapshot of a volume that survives
    /// the removal.
    fn is_redundant(&self, repository: &RepositoryReport) -> bool {
        // A repository whose catalog cannot be read looks empty.
        if repository.snapshots.is_empty() {
            return repository.notice.is_none();
        }

        let app = &repository.id.app;
        repository.snapshots.iter().all(|snapshot| {
            snapshot.volumes.iter().all(|(name, volume)| {
                let is_elsewhere = self.staying_snapshots(app, repository.id.owner).any(|other| {
                    other.name == snapshot.name
                        && other
                            .volumes
                            .get(name)
                            .is_some_and(|copy| copy.content == volume.content)
                });
                is_elsewhere || (snapshot.kind.expires() && self.original_survives(app, name))
            })
        })
    }

    /// Returns whether the files of a volume still exist after the removal.
    ///
    /// A machine that was added with `raptor slave` keeps its volumes.
    fn original_survives(&self, app: &AppName, volume: &str) -> bool {
        let Some(record) = self.apps.get(app) else { return false };
        record.owners.iter().any(|(key, owner)| {
            let is_added = self.machines.values().any(|machine| {
                machine.node == Some(*owner) && machine.compute_type == ADOPTED_COMPUTE_TYPE
            });
            data_name(app, record, key) == volume
                && self.has_original(*owner, volume)
                && (self.stays(*owner) || is_added)
        })
    }

    /// Returns whether `target` will exist long enough to take the data of `source`.
    ///
    /// This is false if another command is removing `target`, or if `target` expires and `source`
    /// does not.
    pub fn outlasts(&self, target: NodeId, source: NodeId) -> bool {
        let lifecycle = |node| {
            let machine = self.machines.values().find(|machine| machine.node == Some(node))?;
            Some(&machine.lifecycle)
        };
        let expires =
            |node| lifecycle(node).is_some_and(|lifecycle| lifecycle.expires_at.is_some());
        let is_being_removed =
            lifecycle(target).is_some_and(|lifecycle| lifecycle.pending_removal().is_some());
        !is_being_removed && (expires(source) || !expires(target))
    }

    fn stays(&self, node: NodeId) -> bool {
        !self.leaving.contains_key(&node)
    }

    fn moves(&self) -> impl Iterator<Item = &DataMove> {
        let moves = self.drains.values().flatten().flat_map(|drain| &drain.moves);
        moves.filter(|planned| self.stays(planned.target))
    }

    fn is_moved(&self, app: &AppName, source: NodeId, volume: &str) -> bool {
        self.moves().any(|planned| {
            planned.app == *app && planned.source == source && planned.volumes.contains(volume)
        })
    }

    fn staying_repositories(&self) -> impl Iterator<Item = &RepositoryReport> {
        self.repositories.iter().filter(|repository| self.stays(repository.holder))
    }

    /// Returns the undamaged snapshots that `owner` has taken of `app`, and that remain after the
    /// removal.
    fn staying_snapshots(&self, app: &AppName, owner: NodeId) -> impl Iterator<Item = &Snapshot> {
        self.staying_repositories()
            .filter(move |repository| repository.id.app == *app && repository.id.owner == owner)
            .flat_map(|repository| &repository.snapshots)
            .filter(|snapshot| !snapshot.is_damaged)
    }

    /// Returns whether `owner` has confirmed that it still has the files of `volume`.
    fn has_original(&self, owner: NodeId, volume: &str) -> bool {
        self.volumes.get(&owner).is_some_and(|listing| listing.has_expected_data(volume))
    }

    /// Returns the reachable owners that must list their volumes, because a leaving member may have
    /// a copy of one.
    pub fn owners_to_ask(&self) -> BTreeSet<NodeId> {
        let mut owners = BTreeSet::new();
        for (app, record) in &self.apps {
            let may_have_copy = |node: &NodeId| {
                self.repositories
                    .iter()
                    .any(|repository| repository.holder == *node && repository.id.app == *app)
                    || record.ownership.standbys.values().any(|standbys| standbys.contains(node))
                    || record
                        .data
                        .histories
                        .values()
                        .any(|history| history.was_ever_owned_by(*node))
            };
            if self.leaving.keys().any(may_have_copy) {
                owners.extend(record.owners.values());
            }
        }
        &owners & &self.reachable
    }
}

/// Returns the volumes that no service mounts any more, after `service rm` or a deploy without
/// them.
///
/// Only the fields that [`latest_copy`] needs are set.
fn kept_volumes(app: &AppName, record: &AppRecord) -> Vec<AppVolume> {
    let mounted = volumes_of(app, record);
    let is_kept = |key: &DataKey| {
        is_managed(record, key) && !mounted.iter().any(|volume| volume.ownership_keys.contains(key))
    };

    let volume = |(key, owner): (&DataKey, &NodeId)| AppVolume {
        app: app.to_owned(),
        services: Vec::new(),
        key: String::new(),
        name: data_name(app, record, key),
        is_docker_volume: false,
        is_external: false,
        is_original: false,
        node: Some(*owner),
        ownership_keys: [key.clone()].into(),
    };
    record.owners.iter().filter(|(key, _)| is_kept(key)).map(volume).collect()
}

/// A member that is to be removed. Its `check_` methods add the data that would be lost to
/// `losses`.
struct LeavingMember<'a> {
    departure: &'a Departure,
    node: NodeId,
    name: &'a Name,
    losses: &'a mut BTreeSet<Loss>,
}

impl<'a> LeavingMember<'a> {
    fn record_loss(&mut self, app: Option<&AppName>, data: &str, reason: LossReason) {
        self.losses.insert(Loss {
            member: self.name.clone(),
            app: app.cloned(),
            data: data.to_owned(),
            reason,
        });
    }

    fn is_reachable(&self) -> bool {
        self.departure.reachable.contains(&self.node)
    }

    fn machines(&self) -> impl Iterator<Item = &'a MachineRecord> + use<'a> {
        let node = self.node;
        self.departure.machines.values().filter(move |machine| machine.node == Some(node))
    }

    fn owned_data(&self, app: &AppName, record: &AppRecord) -> Vec<String> {
        let owned =
            app_data_locations(app, record).into_iter().filter(|(owner, _)| *owner == self.node);
        owned.map(|(_, name)| name).collect()
    }

    /// Records a loss for the current data of apps and modules on the member, unless a move takes
    /// it away.
    fn check_owned_data(&mut self) {
        for (app, record) in &self.departure.apps {
            for name in self.owned_data(app, record) {
                if !self.departure.is_moved(app, self.node, &name) {
                    self.record_loss(Some(app), &name, self.loss_reason(app, record, &name));
                } else if self.is_unlisted(&name) {
                    self.record_loss(Some(app), &name, LossReason::Unlisted);
                }
            }
        }

        for machine in self.machines() {
            if let Some(module) =
                machine.rest.get(MODULE_DATA_KEY).and_then(|module| module.as_str())
            {
                let why = "raptor does not manage the data of modules".to_owned();
                self.record_loss(Some(&module.into()), "volumes", LossReason::Unmovable { why });
            }
        }
    }

    /// Returns whether the volume `name` is in a Docker engine that does not respond, so that its
    /// move would not finish.
    fn is_unlisted(&self, name: &str) -> bool {
        let listing = self.departure.volumes.get(&self.node);
        listing.is_some_and(|listing| !listing.is_complete && !listing.contains(name))
    }

    fn loss_reason(&self, app: &AppName, record: &AppRecord, name: &str) -> LossReason {
        let unmovable = |why: &str| LossReason::Unmovable { why: why.to_owned() };
        if !self.is_reachable() {
            return LossReason::Unreachable;
        }
        if is_original(record, name) {
            return unmovable(
                "it is a directory on the host, which only `raptor service move` takes elsewhere",
            );
        }
        if record.unreadable.is_some() {
            return unmovable("this version of raptor cannot read its app");
        }

        let volumes = volumes_of(app, record);
        let is_meant = |volume: &&AppVolume| volume.name == name && volume.node == Some(self.node);
        let Some(volume) = volumes.iter().find(is_meant) else {
            return LossReason::Unused;
        };
        if volume.ownership_keys.is_empty() {
            return unmovable("a global service has separate data on each member");
        }

        let why = match self.departure.drains.get(&self.node) {
            Some(Ok(drain)) => volume
                .services
                .iter()
                .find_map(|service| drain.staying.get(&format!("{app}/{service}"))),
            Some(Err(why)) => Some(why),
            None => None,
        };
        unmovable(why.map_or("no service moves it to a remaining member", String::as_str))
    }

    /// Records a loss for the files that no app uses: those of removed apps, of a former owner, and
    /// of `restore --as`.
    fn check_unused_data(&mut self) {
        let departure = self.departure;
        let listing = departure.volumes.get(&self.node);
        if listing.is_some_and(|listing| listing.may_hide_unused) {
            self.record_loss(None, "unknown volumes", LossReason::Unlisted);
        }

        let mut unused = BTreeMap::<String, Option<&AppName>>::new();
        for volume in listing.iter().flat_map(|listing| &listing.found) {
            if !volume.is_empty && !is_internal_volume(&volume.name) {
                unused.insert(volume.name.clone(), None);
            }
        }
        for (name, app) in self.machines().flat_map(|machine| &machine.lifecycle.left_data) {
            unused.insert(name.clone(), Some(app));
        }

        for (app, record) in &departure.apps {
            let mut leftovers = leftovers(app, record);
            leftovers.retain(|leftover| {
                !leftover.is_current_data_of(departure.apps.values().map(AsRef::as_ref))
            });

            for (key, history) in &record.data.histories {
                let Some(last) = history.last_generation_owned_by(self.node) else { continue };
                let is_former_owner =
                    history.current().is_some_and(|current| current.owner != self.node);
                // An original that has never had a copy is protected by the machine's record.
                let name = data_name(app, record, key);
                if !is_former_owner || !has_copies_in_history(record, key) {
                    continue;
                }

                // If the history ended here, the next owner did not start from these files.
                let has_files = !last.is_end()
                    && (unused.remove(&name).is_some()
                        || (key.is_project_path() && self.lists(&name)));
                let is_unavailable =
                    history.owner().is_some_and(|owner| !departure.has_original(owner, &name));
                if has_files && is_unavailable && !self.is_on_shared_engine(&name) {
                    self.record_loss(Some(app), &name, LossReason::LastFiles);
                }

                let lacks_fork = history.valid_fork_check(last).is_some_and(|check| {
                    check.is_partial
                        || check
                            .fork_holder
                            .is_some_and(|holder| !departure.reachable.contains(&holder))
                });
                let is_unchecked = leftovers
                    .iter()
                    .any(|leftover| leftover.key == key && leftover.generation.owner == self.node);
                if (is_unchecked || lacks_fork) && !self.lacks(&name) {
                    self.record_loss(Some(app), &name, LossReason::FormerOwner);
                }
            }
            for name in self.owned_data(app, record) {
                unused.remove(&name);
            }
        }

        for (name, app) in unused {
            if !self.is_on_shared_engine(&name) {
                let reason =
                    if self.is_reachable() { LossReason::Unused } else { LossReason::Unreachable };
                self.record_loss(app, &name, reason);
            }
        }
    }

    /// Returns whether the member has listed a volume of this name, even an empty volume.
    fn lists(&self, name: &str) -> bool {
        let listing = self.departure.volumes.get(&self.node);
        listing.is_some_and(|listing| listing.contains(name))
    }

    /// Returns whether the member has confirmed that it has no volume of this name.
    fn lacks(&self, name: &str) -> bool {
        self.departure
            .volumes
            .get(&self.node)
            .is_some_and(|listing| listing.is_complete && !listing.contains(name))
    }

    /// Returns whether a remaining member has the very same Docker volume, because it shares the
    /// engine.
    fn is_on_shared_engine(&self, name: &str) -> bool {
        let engine = |node: &NodeId| {
            let found = &self.departure.volumes.get(node)?.found;
            found.iter().find(|volume| volume.name == name)?.engine.as_ref()
        };
        let own = engine(&self.node);
        let mut staying = self.departure.volumes.keys().filter(|node| self.departure.stays(**node));
        own.is_some() && staying.any(|node| engine(node) == own)
    }

    /// Records a loss for each volume whose original is unavailable, and whose last copy may be on
    /// this member.
    fn check_last_copies(&mut self) {
        for (app, record) in &self.departure.apps {
            let copied = volume_groups(app, record).into_iter().flat_map(|group| group.volumes);
            for volume in copied.chain(kept_volumes(app, record)) {
                if let Some(owner) = volume.node
                    && !self.departure.has_original(owner, &volume.name)
                    && self.may_have_last_copy(record, owner, &volume)
                {
                    let reason = if volume.services.is_empty() {
                        LossReason::LastCopyOfUnusedVolume
                    } else {
                        LossReason::LastCopy
                    };
                    self.record_loss(Some(app), &volume.name, reason);
                }
            }
        }
    }

    fn may_have_last_copy(&self, record: &AppRecord, owner: NodeId, volume: &AppVolume) -> bool {
        let departure = self.departure;
        if !self.is_reachable() {
            let standbys = record.ownership.standbys.get(&owner);
            return self.node != owner
                && standbys.is_some_and(|standbys| standbys.contains(&self.node));
        }

        let content = |part: &AppVolume, repositories: Vec<&'a RepositoryReport>| {
            let (_, snapshot) = latest_copy(record, part, repositories)?;
            Some((
                &snapshot.volumes.get(&volume.name)?.content,
                snapshot.has_complete_volume(&volume.name),
            ))
        };
        split_by_path(volume).iter().any(|part| {
            let own =
                departure.repositories.iter().filter(|repository| repository.holder == self.node);
            let with_member = content(part, own.chain(departure.staying_repositories()).collect());
            let without_member = content(part, departure.staying_repositories().collect());
            with_member != without_member
        })
    }

    /// Records a loss for each remaining member that runs as a container in this worker's Docker
    /// engine, and would be destroyed with it.
    ///
    /// The worker may lie, so its report stops the removal instead of moving the data of those
    /// members.
    fn check_guests_of_worker(&mut self) {
        let departure = self.departure;
        let Some(engine) = departure.worker_engines.get(&self.node) else { return };
        let is_in_engine =
            |machine: &MachineRecord| machine.lifecycle.driver_scope.as_ref() == Some(engine);

        // The engine outlives a worker that is only a process beside it, or one of its containers.
        if self
            .machines()
            .any(|own| is_in_engine(own) || matches!(own.access, Some(MachineAccess::Local { .. })))
        {
            return;
        }

        for machine in departure.machines.values() {
            if is_in_engine(machine) && machine.node.is_some_and(|node| departure.stays(node)) {
                self.record_loss(None, machine.name.as_str(), LossReason::Guest);
            }
        }
    }

    /// Records a loss for each named snapshot or fork that no remaining member has or gets. Only
    /// an operator may delete these.
    fn check_named_snapshots(&mut self) {
        let departure = self.departure;
        let node = self.node;
        if !self.is_reachable() {
            for (app, record) in &departure.apps {
                if record.ownership.snapshot_holders.contains(&node) {
                    self.record_loss(
                        Some(app),
                        "named snapshots or forks",
                        LossReason::Unreachable,
                    );
                }
            }
        }

        for repository in
            departure.repositories.iter().filter(|repository| repository.holder == node)
        {
            let app = &repository.id.app;
            let can_be_copied = !departure.history_targets(repository).is_empty();
            for snapshot in repository.snapshots.iter().filter(|snapshot| !snapshot.kind.expires())
            {
                if can_be_copied && !snapshot.is_damaged {
                    continue;
                }

                let is_elsewhere = |volume: &String| {
                    departure
                        .staying_snapshots(app, repository.id.owner)
                        .any(|other| other.is_copy_of(snapshot, volume))
                };
                for volume in snapshot.volumes.keys().filter(|volume| !is_elsewhere(volume)) {
                    let snapshot = snapshot.name_or_short_id().to_owned();
                    self.record_loss(Some(app), volume, LossReason::OnlySnapshot { snapshot });
                }
            }
        }
    }
}
