//! Finds writes that the current data of a volume lacks.
//!
//! Such writes are either in the volume that a former owner still has (a [`Leftover`]), or in a
//! snapshot that a recovery did not use. Both follow from the volume's history alone, so they are
//! found even if the app has been removed. They are reported until a user has decided what happens
//! to them.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::snapshot::{RepositoryId, Snapshot, SnapshotKind};
use raptor_model::volume_history::{DataOrigin, Generation, VolumeHistory};
use raptor_model::{
    AppName, AppRecord, AppRecords, DataKey, Name, NodeId, Problem, Subject, Timestamp,
};

use crate::problems::volumes::VolumeCondition;
use crate::services::host_directories::has_copies_in_history;
use crate::services::replication::volume_groups;
use crate::services::volumes::{
    AppVolume, app_data_locations, data_name, histories_of, volumes_of,
};

/// An old copy of a volume that remains on a former owner after the volume got a new owner. Nobody
/// has checked yet whether it has writes that the current data lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftover<'a> {
    app: &'a AppName,
    record: &'a AppRecord,
    /// The volume's key in [`raptor_model::AppRecord::owners`].
    pub key: &'a DataKey,
    /// The name of the volume.
    pub name: String,
    /// All generations of the volume.
    pub history: &'a VolumeHistory,
    /// The generation that wrote the files. The owner of that generation still has them.
    pub generation: &'a Generation,
    /// The generation that the app uses now.
    pub current: &'a Generation,
}

/// Returns the unchecked files that former owners have of an app's volumes, on all members.
pub fn leftovers<'a>(app: &'a AppName, record: &'a AppRecord) -> Vec<Leftover<'a>> {
    let mut found = Vec::new();
    for (key, history) in &record.data.histories {
        let Some(current) = history.current() else { continue };
        if history.generations.len() == 1 || !has_copies_in_history(record, key) {
            continue;
        }

        // A member has only one volume of a name, which holds the files of its last generation.
        let name = data_name(app, record, key);
        let mut former_owners: BTreeSet<NodeId> =
            history.generations.values().map(|generation| generation.owner).collect();
        former_owners.remove(&current.owner);

        for generation in
            former_owners.into_iter().filter_map(|owner| history.last_generation_owned_by(owner))
        {
            let same_files = DataOrigin::SameVolume { parent: generation.id() };
            let has_successor = history.generations.values().any(|next| next.origin == same_files);
            if !has_successor
                && !generation.is_end()
                && !history.includes_writes_of(generation)
                && history.valid_fork_check(generation).is_none()
            {
                found.push(Leftover {
                    app,
                    record,
                    key,
                    name: name.clone(),
                    history,
                    generation,
                    current,
                });
            }
        }
    }

    if !found.is_empty() {
        let used = volumes_of(app, record);
        found.retain(|leftover| !used.iter().any(|volume| leftover.is_reused_as(volume)));
    }
    found
}

/// Returns the unchecked files that `member` has as a former owner of an app's volumes.
pub fn leftovers_on<'a>(
    app: &'a AppName,
    record: &'a AppRecord,
    member: NodeId,
) -> Vec<Leftover<'a>> {
    let mut found = leftovers(app, record);
    found.retain(|leftover| leftover.generation.owner == member);
    found
}

/// Returns whether `member` has an unchecked old copy ([`Leftover`]) of one of the app's volumes.
pub(crate) fn has_leftover(app: &AppName, record: &AppRecord, member: NodeId) -> bool {
    !leftovers_on(app, record, member).is_empty()
}

/// An old copy of a volume that its former owner has already saved as a fork.
struct ForkedVolume {
    name: String,
    former_owner: NodeId,
    /// The member that stores the fork.
    holder: NodeId,
}

fn forked_volumes(app: &AppName, record: &AppRecord) -> Vec<ForkedVolume> {
    let mut found = Vec::new();
    for (key, history) in &record.data.histories {
        for generation in history.generations.values() {
            // A member is no longer a snapshot holder once a user has forgotten its forks.
            if let Some(check) = history.valid_fork_check(generation)
                && let Some(holder) = check.fork_holder
                && check.had_files
                && record.ownership.snapshot_holders.contains(&holder)
                && history.last_generation_owned_by(generation.owner) == Some(generation)
            {
                found.push(ForkedVolume {
                    name: data_name(app, record, key),
                    former_owner: generation.owner,
                    holder,
                });
            }
        }
    }
    found
}

/// Returns the names of the old volumes on `member` that may have the only copy of some writes.
/// Either those writes have not been saved as a separate snapshot (a fork) yet, or the member that
/// stores that snapshot is unreachable.
pub fn volumes_needing_fork(
    app: &AppName,
    record: &AppRecord,
    member: NodeId,
    is_reachable: impl Fn(NodeId) -> bool,
) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for leftover in leftovers_on(app, record, member) {
        names.insert(leftover.name);
    }
    for volume in forked_volumes(app, record) {
        if volume.former_owner == member && !is_reachable(volume.holder) {
            names.insert(volume.name);
        }
    }
    names
}

fn oldest_first(history: &VolumeHistory) -> Vec<&Generation> {
    let mut generations: Vec<&Generation> = history.generations.values().collect();
    generations.sort_by_key(|generation| generation.epoch);
    generations
}

/// Returns `generation`, followed by the later generations that have received all of its writes.
fn with_successors<'a>(
    history: &'a VolumeHistory,
    generation: &'a Generation,
) -> Vec<&'a Generation> {
    let mut found = vec![generation];
    for later in oldest_first(history) {
        if found.iter().any(|earlier| later.continues(earlier)) {
            found.push(later);
        }
    }
    found
}

impl Leftover<'_> {
    /// Returns whether this old copy is in use again as `volume`. That happens when the former
    /// owner later receives other paths of the same project directory, at which time it saves the
    /// old files.
    fn is_reused_as(&self, volume: &AppVolume) -> bool {
        // A path that was added during a concurrent recovery has the epoch of the old files.
        let mut generations =
            volume.ownership_keys.iter().filter_map(|key| self.record.volume_generation(key));
        volume.name == self.name
            && volume.node == Some(self.generation.owner)
            && generations.all(|generation| generation.epoch > self.generation.epoch)
    }

    /// Returns whether this outdated volume is in use again, because one of `apps` has moved or
    /// recovered its data back to the same member.
    pub(crate) fn is_current_data_of<'r>(&self, apps: impl Iterator<Item = &'r AppRecord>) -> bool {
        apps.filter_map(|record| record.volume_generation(&DataKey::Volume(self.name.clone()))).any(
            |current| current.owner == self.generation.owner && current.previous_owner.is_some(),
        )
    }

    /// Returns the volume as the app uses it now, or `None` if raptor takes no snapshots of it.
    ///
    /// The former owner compares its files and saves them as a fork only if there are snapshots.
    pub fn current_replicated_volume(&self) -> Option<AppVolume> {
        let mut volumes =
            volume_groups(self.app, self.record).into_iter().flat_map(|group| group.volumes);
        volumes.find(|volume| volume.ownership_keys.contains(self.key))
    }

    /// Returns the time of the snapshot from which the current data was recovered, if the former
    /// owner took it.
    fn recovered_until(&self) -> Option<Timestamp> {
        self.history.lineage().find_map(|later| match &later.origin {
            DataOrigin::Snapshot { parent, current_at, .. } if *parent == self.generation.id() => {
                Some(*current_at)
            }
            _ => None,
        })
    }
}

/// A member of the cluster that may once have owned a volume.
#[derive(Debug, Clone)]
pub struct FormerOwner {
    /// The member's name, for messages.
    pub name: Name,
    /// Whether the member responds, and so can compare its old files with the current data.
    pub is_reachable: bool,
}

/// Returns the problems that `raptor status` shows for unchecked old copies of volumes on their
/// former owners. `find_member` returns `None` for a member that a user has removed, and whose old
/// copies are not reported.
pub fn leftover_problems(
    apps: &AppRecords,
    find_member: impl Fn(NodeId) -> Option<FormerOwner>,
    now: Timestamp,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for leftover in apps.iter().flat_map(|(app, record)| leftovers(app, record)) {
        if leftover.is_current_data_of(apps.values().map(AsRef::as_ref)) {
            continue;
        }

        let Some(member) = find_member(leftover.generation.owner) else { continue };
        let volume = &leftover.name;
        let subjects = [Subject::volume(volume), Subject::member(&member.name)];

        let problem = if member.is_reachable {
            let will_be_compared = leftover.current_replicated_volume().is_some();
            VolumeCondition::OldVolumeHasWrites { volume, member: &member.name, will_be_compared }
                .about(subjects)
        } else {
            let was_moved = with_successors(leftover.history, leftover.generation).len() > 1;
            let time = leftover
                .recovered_until()
                .filter(|_| !was_moved)
                .map(|time| time.format_time_of_day(now));
            VolumeCondition::FormerOwnerMayHaveWrites {
                volume,
                member: &member.name,
                recovered_from: time.as_deref(),
            }
            .about(subjects)
        };

        // Each path of a project directory has its own history.
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

/// Returns a warning for each old volume whose fork was stored on a member that has left the
/// cluster. `name_of` returns `None` for a former member.
pub fn lost_fork_problems(
    apps: &AppRecords,
    name_of: impl Fn(NodeId) -> Option<Name>,
) -> Vec<Problem> {
    let mut old_volumes = BTreeSet::new();
    for volume in apps.iter().flat_map(|(app, record)| forked_volumes(app, record)) {
        if name_of(volume.holder).is_none() {
            old_volumes.insert((volume.former_owner, volume.name));
        }
    }

    // Other data may have replaced the old files.
    old_volumes.retain(|old| {
        !apps.iter().any(|(app, record)| app_data_locations(app, record).contains(old))
    });

    let mut problems = Vec::new();
    for (owner, name) in old_volumes {
        let Some(node) = name_of(owner) else { continue };
        let subjects = [Subject::volume(&name), Subject::member(&node)];
        problems.push(VolumeCondition::ForkLost { volume: &name, member: &node }.about(subjects));
    }
    problems
}

/// Returns whether a user has restored every volume of `fork`, and the app still continues from
/// that data.
pub fn is_fork_restored(app: &AppName, record: &AppRecord, fork: &Snapshot) -> bool {
    fork.volumes.keys().all(|volume| {
        let keys: Vec<&DataKey> =
            record.owners.keys().filter(|key| data_name(app, record, key) == *volume).collect();
        !keys.is_empty() && keys.iter().all(|key| record.data.continues_fork(key, &fork.name))
    })
}

/// For each volume and epoch, when the newest snapshot that has been turned into a fork was taken
/// ([`Snapshot::taken_at`]).
///
/// Without this record, deleting that fork would turn the snapshot before it into the next fork.
pub type ForkedUntil = BTreeMap<String, BTreeMap<u64, Timestamp>>;

/// A search of one repository for snapshots with writes that the current data lacks.
pub struct ForkSearch<'a> {
    /// The repository to search.
    pub repository: &'a RepositoryId,
    /// The name of the member that took the snapshots.
    pub owner_name: &'a str,
    /// The record of the repository's app, with the histories of its volumes.
    pub record: &'a AppRecord,
    /// The members that respond now.
    pub reachable: &'a BTreeSet<NodeId>,
}

/// The decision about a snapshot with writes that the current data seems to lack.
enum Verdict {
    /// The writes are in the current data or in another fork, or a user has given them up.
    Accounted,
    /// A former owner is about to save the same or later writes as a fork.
    Pending,
    /// The snapshot may have the only copy of the writes, so it must become a fork.
    Fork,
}

impl ForkSearch<'_> {
    /// Turns the snapshots with missing writes into forks, which never expire. `snapshots` are in
    /// the order of their arrival. Returns the volumes whose snapshots must stay until a later
    /// review.
    pub fn mark_forks(
        &self,
        snapshots: &mut [Snapshot],
        forked: &mut ForkedUntil,
    ) -> BTreeSet<String> {
        let leftovers = leftovers(&self.repository.app, self.record);
        let mut pending = BTreeSet::new();

        for snapshot in snapshots.iter_mut().rev() {
            if !snapshot.kind.is_of_live_data() || snapshot.is_damaged {
                continue;
            }

            let mut diverged = BTreeSet::new();
            for (name, volume) in &snapshot.volumes {
                let forked_until = forked.get(name).and_then(|epochs| epochs.get(&volume.epoch));
                if forked_until.is_some_and(|time| snapshot.taken_at <= *time) {
                    continue;
                }

                let id = Generation::id_of(volume.epoch, self.repository.owner);
                for history in histories_of(&self.repository.app, self.record, name) {
                    let Some(generation) = history.generations.get(&id) else { continue };
                    if has_writes(history, generation, snapshot.taken_at, &volume.content) {
                        continue;
                    }
                    match self.judge_missing_writes(history, generation, &leftovers) {
                        Verdict::Accounted => {}
                        Verdict::Pending => {
                            pending.insert(name.clone());
                        }
                        Verdict::Fork => {
                            diverged.insert(name.clone());
                        }
                    }
                }
            }

            // A recovery does not use forks, and may still need another volume of this snapshot.
            let mut others = snapshot.volumes.keys().filter(|name| !diverged.contains(*name));
            if others.any(|name| self.awaits_recovery(name)) {
                pending.append(&mut diverged);
            } else if !diverged.is_empty() {
                self.convert_to_fork(snapshot, forked);
            }
        }
        pending
    }

    fn awaits_recovery(&self, name: &str) -> bool {
        let RepositoryId { app, owner } = self.repository;
        !self.reachable.contains(owner)
            && histories_of(app, self.record, name).any(|history| history.owner() == Some(*owner))
    }

    fn judge_missing_writes(
        &self,
        history: &VolumeHistory,
        generation: &Generation,
        leftovers: &[Leftover<'_>],
    ) -> Verdict {
        let writers = with_successors(history, generation);
        if writers
            .iter()
            .filter_map(|writer| history.valid_fork_check(writer))
            .any(|check| check.had_files)
        {
            return Verdict::Accounted;
        }

        let will_be_checked = |leftover: &Leftover<'_>| {
            leftover.history == history
                && writers.contains(&leftover.generation)
                && self.reachable.contains(&leftover.generation.owner)
        };
        if leftovers.iter().any(will_be_checked) { Verdict::Pending } else { Verdict::Fork }
    }

    fn convert_to_fork(&self, snapshot: &mut Snapshot, forked: &mut ForkedUntil) {
        for (name, volume) in &snapshot.volumes {
            let until = forked.entry(name.clone()).or_default().entry(volume.epoch).or_default();
            *until = snapshot.taken_at.max(*until);
        }

        snapshot.kind = SnapshotKind::Fork;
        if snapshot.name.is_empty() {
            snapshot.name = format!("fork-{}-{}", self.owner_name, snapshot.at.format_compact());
        }
    }
}

/// Returns whether the current data has the writes of a snapshot that was taken at `time` during
/// `generation`.
fn has_writes(
    history: &VolumeHistory,
    generation: &Generation,
    time: Timestamp,
    content: &str,
) -> bool {
    let started_from_later_snapshot = |later: &Generation| match &later.origin {
        DataOrigin::Snapshot { parent, taken_at, .. } => {
            *parent == generation.id() && *taken_at >= time
        }
        _ => false,
    };
    history.includes_writes_of(generation)
        || history.earlier_content_hashes().any(|earlier| earlier == content)
        || history.lineage().any(started_from_later_snapshot)
}

#[cfg(test)]
mod tests;
