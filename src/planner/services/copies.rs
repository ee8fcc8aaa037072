//! Copies of volumes: which are made, which snapshots stay, how safe each is, and what a recovery does.

mod failover;
mod project_paths;
mod protection;
mod recovery;
mod retention;
mod status;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::service::{MountSource, Replicas};
use raptor_model::snapshot::{CopyPolicy, Snapshot, StoreReport};
use raptor_model::volume_history::{Generation, VolumeHistory};
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId};

use crate::services::desired::volume_name;
use crate::services::volumes::{AppVolume, histories_of, project_volume, volumes_of};

pub use failover::{
    SilentOwner, asked_failover, failover, is_fresh, keep_tasks_until_release, lease_terms,
    may_fail_over, needs_lease, plan_failover, shared_volume, tenure,
};
pub use project_paths::{authored_paths, paths_on, split_by_path};
pub use protection::{
    MissingCopy, assess_protection, missing_copies, protecting_standbys, unprotected_snapshots,
};
pub use recovery::{
    RecoveredVolume, RecoveryError, RecoveryPlan, plan_recovery, plan_resumption, snapshot_origin,
};
pub use retention::{Retention, is_past_grace, retain, unreplaced_copies};
pub use status::{CopyMember, assess};
pub use workers::{UploadRefusal, WorkerUpload, holders_for_workers};

pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(300);
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);

/// Added to two intervals: a short one may be less than an upload takes.
const UPLOAD_TIME: Duration = Duration::from_secs(20);

/// The copied volumes of one app on one member. They share each snapshot, so that a database fits its
/// uploads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeGroup {
    pub app: String,
    pub owner: NodeId,
    pub volumes: Vec<AppVolume>,
    /// One for each of them.
    policies: Vec<CopyPolicy>,
}

impl VolumeGroup {
    /// The most that one of the volumes wants.
    pub fn copies(&self) -> usize {
        self.policies.iter().filter_map(|it| it.copies).max().unwrap_or(1) as usize
    }

    /// The shortest that one of them wants. One that names none wants the default.
    pub fn interval(&self) -> Duration {
        let wanted = |it: &CopyPolicy| it.every_ms.map_or(DEFAULT_INTERVAL, Duration::from_millis);
        self.policies.iter().map(wanted).min().unwrap_or(DEFAULT_INTERVAL)
    }

    /// An older copy is late.
    fn age_max(&self) -> Duration {
        self.interval().saturating_mul(2).saturating_add(UPLOAD_TIME)
    }

    /// The longest that the file names for one of them.
    pub fn pause_max(&self) -> Duration {
        let named = self.policies.iter().filter_map(|it| it.pause_ms).max();
        named.map_or(DEFAULT_PAUSE, Duration::from_millis)
    }

    pub fn services(&self) -> BTreeSet<&String> {
        self.volumes.iter().flat_map(|volume| &volume.services).collect()
    }
}

/// `key` is empty for a volume that the file does not declare.
fn policy_in(spec: &AppSpec, key: &str) -> CopyPolicy {
    let of = |key: &str| spec.copy_policies.get(key).copied().unwrap_or_default();
    of(key).or(of(""))
}

fn declaring_spec<'a>(record: &'a AppRecord, volume: &AppVolume) -> Option<&'a AppSpec> {
    record.current_specs().find(|it| volume.key.is_empty() || it.volumes.contains_key(&volume.key))
}

pub fn policy(record: &AppRecord, volume: &AppVolume) -> CopyPolicy {
    declaring_spec(record, volume).map(|spec| policy_in(spec, &volume.key)).unwrap_or_default()
}

const SWITCHED_OFF: &str = "`copies: 0`";

/// Why the volume `key` is not copied; none if it is.
fn exclusion(spec: &AppSpec, key: &str) -> Option<&'static str> {
    match spec.volumes.get(key) {
        Some(volume) if volume.external => Some("external"),
        Some(volume) if volume.driver.is_some() || !volume.driver_options.is_empty() => {
            Some("it has a driver or its options")
        }
        _ => (policy_in(spec, key).copies == Some(0)).then_some(SWITCHED_OFF),
    }
}

/// Why raptor neither copies nor moves a volume, whatever its file asks for.
pub(super) fn unmanaged(record: &AppRecord, volume: &AppVolume) -> Option<&'static str> {
    exclusion(declaring_spec(record, volume)?, &volume.key).filter(|why| *why != SWITCHED_OFF)
}

fn is_copied(record: &AppRecord, volume: &AppVolume) -> bool {
    !volume.placed_by.is_empty()
        && declaring_spec(record, volume).is_some_and(|it| exclusion(it, &volume.key).is_none())
}

/// The data that a file names, each with the reason why it is not copied, if it is not.
pub fn copied_data(spec: &AppSpec) -> BTreeMap<String, Option<&'static str>> {
    let mut data = BTreeMap::new();
    for (name, service) in &spec.services {
        for mount in &service.mounts {
            let (name, why) = match &mount.source {
                MountSource::Volume { name: key, .. } if !key.is_empty() => {
                    (volume_name(spec, key), exclusion(spec, key))
                }
                _ if !mount.is_local_data() => continue,
                MountSource::HostPath { path } => (path.clone(), Some("a folder of the machine")),
                MountSource::Project { .. } => (project_volume(&spec.name), exclusion(spec, "")),
                _ => (format!("{} of {name}", mount.target), exclusion(spec, "")),
            };
            let is_global = service.replicas == Replicas::Global;
            data.insert(name, why.or(is_global.then_some("of a global service")));
        }
    }
    data
}

pub fn volume_groups(app: &str, record: &AppRecord) -> Vec<VolumeGroup> {
    let mut groups = BTreeMap::new();
    let volumes =
        if record.ownership.volumes.is_empty() { Vec::new() } else { volumes_of(app, record) };
    for volume in volumes.into_iter().filter(|volume| is_copied(record, volume)) {
        let Some(owner) = volume.node else { continue };
        let group = groups.entry(owner).or_insert_with(|| VolumeGroup {
            app: app.to_owned(),
            owner,
            volumes: Vec::new(),
            policies: Vec::new(),
        });
        group.policies.push(policy(record, &volume));
        group.volumes.push(volume);
    }
    groups.into_values().collect()
}

pub fn volume_group(app: &str, record: &AppRecord, owner: NodeId) -> Option<VolumeGroup> {
    volume_groups(app, record).into_iter().find(|group| group.owner == owner)
}

/// The epoch in which a volume is with its present owner.
pub fn epoch(record: &AppRecord, volume: &AppVolume) -> u64 {
    let generations = volume.placed_by.iter().filter_map(|key| record.generation(key));
    generations.map(|generation| generation.epoch).max().unwrap_or(0)
}

/// Whether a move or a recovery has given a volume of `service` to another member than `node`. `names` are
/// the volumes of its task.
pub fn is_given_away(
    (app, record): (&str, &AppRecord),
    (service, names): (&str, &[String]),
    node: NodeId,
) -> bool {
    record.ownership.data.histories.values().any(|history| history.generations.len() > 1)
        && volumes_of(app, record).iter().any(|volume| {
            names.contains(&volume.name)
                && volume.services.iter().any(|name| name == service)
                && volume.node.is_some_and(|owner| owner != node)
                && generations(record, volume).count() > volume.placed_by.len()
        })
}

fn generations<'a>(
    record: &'a AppRecord,
    volume: &'a AppVolume,
) -> impl Iterator<Item = &'a Generation> {
    let histories =
        volume.placed_by.iter().filter_map(|key| record.ownership.data.histories.get(key));
    histories.flat_map(|history| history.generations.values())
}

/// The volumes of an app that `node` has owned, and that another member owns now.
pub fn lost_volumes(app: &str, record: &AppRecord, node: NodeId) -> Vec<AppVolume> {
    let volumes = volumes_of(app, record);
    let is_lost = |volume: &&AppVolume| {
        volume.node.is_some()
            && generations(record, volume).any(|generation| generation.owner == node)
            && !volumes.iter().any(|used| used.name == volume.name && used.node == Some(node))
    };
    volumes.iter().filter(is_lost).cloned().collect()
}

/// The hashes of earlier states of an app's volumes from which the current data descends.
pub fn superseded_contents(record: &AppRecord) -> BTreeSet<String> {
    record
        .ownership
        .data
        .histories
        .values()
        .flat_map(VolumeHistory::earlier_contents)
        .cloned()
        .collect()
}

/// Whether a snapshot of the present owner is from after it has got the volume. It may have had it before.
fn is_of_present_data(record: &AppRecord, volume: &AppVolume, snapshot: &Snapshot) -> bool {
    let arrivals = generations(record, volume).filter(|generation| {
        let is_resumption = generation.previous_owner == Some(generation.owner);
        !is_resumption
    });
    let arrival = arrivals.filter(|it| Some(it.owner) == volume.node).map(|it| it.epoch).max();
    snapshot.volumes.get(&volume.name).is_some_and(|it| it.epoch >= arrival.unwrap_or(0))
}

/// The snapshot from which a volume is recovered. One of its present data beats all of earlier owners, and a
/// later epoch an earlier one, whatever the clocks say. For a project directory, the snapshot has at least one
/// of the paths; see [`split_by_path`].
pub fn latest_copy<'a>(
    record: &AppRecord,
    volume: &AppVolume,
    stores: impl IntoIterator<Item = &'a StoreReport>,
) -> Option<(&'a StoreReport, &'a Snapshot)> {
    let is_owner = |store: &StoreReport| Some(store.id.owner) == volume.node;
    let stores = stores.into_iter().filter(|store| {
        store.id.app == volume.app
            && (is_owner(store)
                || generations(record, volume).any(|former| former.owner == store.id.owner))
    });
    let histories =
        volume.placed_by.iter().filter_map(|key| record.ownership.data.histories.get(key));
    let first_epoch = histories.map(VolumeHistory::first_epoch).min().unwrap_or(0);
    let is_usable = |snapshot: &&Snapshot| {
        snapshot.kind.is_of_live_data()
            && snapshot.volumes.get(&volume.name).is_some_and(|taken| taken.epoch >= first_epoch)
    };
    let is_project = volume.placed_by.iter().any(|key| key.starts_with('.'));
    // Of equals, the last one wins.
    let latest = stores.filter_map(|store| {
        let usable = store.snapshots.iter().filter(is_usable).filter(|snapshot| {
            !is_project
                || !authored_paths(record, &store.id, snapshot).is_disjoint(&volume.placed_by)
        });
        Some((store, usable.max_by_key(|snapshot| !snapshot.is_damaged)?))
    });
    latest.max_by_key(|(store, snapshot)| {
        let epoch = snapshot.volumes.get(&volume.name).map(|it| it.epoch);
        let is_present = is_owner(store) && is_of_present_data(record, volume, snapshot);
        (!snapshot.is_damaged, is_present, epoch, snapshot.current_at)
    })
}

/// A restored document may be older than a move or a recovery. This lets the stores of the later owner pass
/// for those of the one that it knows. Only for stores of a backup target, which members have checked.
pub fn accept_later_owners(apps: &AppRecords, stores: &mut [StoreReport]) {
    for (app, record) in apps {
        for volume in volume_groups(app, record).iter().flat_map(|group| &group.volumes) {
            // If several members own paths of a project directory, an epoch does not tell which have moved.
            let mut owners =
                histories_of(app, record, &volume.name).filter_map(VolumeHistory::owner);
            if owners.any(|owner| Some(owner) != volume.node) {
                continue;
            }

            let known = latest_copy(record, volume, &*stores).map(|(_, it)| it.current_at);
            let is_later = |snapshot: &Snapshot| {
                let taken = snapshot.volumes.get(&volume.name);
                Some(snapshot.current_at) > known
                    && taken.is_some_and(|it| it.epoch > epoch(record, volume))
            };
            for store in stores.iter_mut().filter(|it| it.id.app == *app) {
                if let Some(owner) = volume.node.filter(|_| store.snapshots.iter().any(is_later)) {
                    store.id.owner = owner;
                }
            }
        }
    }
}

/// The standbys or predecessors of unreachable owners, and the members with snapshots that never expire. Each
/// comes with what it has, for people. No rule may remove these.
pub fn last_copies(apps: &AppRecords, answers: impl Fn(NodeId) -> bool) -> Vec<(NodeId, String)> {
    let mut copies = Vec::new();
    for (app, record) in apps {
        for (owner, standbys) in
            record.ownership.standbys.iter().filter(|(owner, _)| !answers(**owner))
        {
            let others = standbys.iter().filter(|node| *node != owner);
            copies.extend(others.map(|node| (*node, format!("the last copy of {app}'s data"))));
        }

        // A move leaves the old files of a volume without copies behind.
        for (key, history) in &record.ownership.data.histories {
            if let Some(owner) = history.owner()
                && !answers(owner)
                && !record.ownership.standbys.contains_key(&owner)
                && let Some(former) = history.lineage().find(|earlier| earlier.owner != owner)
            {
                copies.push((former.owner, format!("the old files of {key} of {app}")));
            }
        }

        let holders = record.ownership.snapshot_holders.iter();
        copies.extend(holders.map(|node| (*node, format!("named snapshots of {app}"))));
    }
    copies
}
