//! Takes the snapshots of this member's volumes: on their schedule, and on request.

pub(crate) mod schedule;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::Duration;

use raptor_api::error::format_error_chain;
use raptor_api::snapshots::{SessionOutcome, SnapshotReceipt, TakeSnapshot};
use raptor_api::{AgentError, VolumeDriver};
use raptor_model::host_directory::is_host_directory;
use raptor_model::snapshot::{
    DataName, OmissionReason, OwnerReplicationReport, RepositoryId, Snapshot, SnapshotKind,
};
use raptor_model::timeouts::WRITE_ARRIVAL_TIMEOUT;
use raptor_model::{AppName, AppRecord, AppRecords, NodeId, Timestamp};
use raptor_planner::services::replication::{
    VolumeGroup, current_epoch, destinations_for_workers, first_copy_size_max, kept_volume_groups,
    volume_group,
};
use raptor_planner::services::volumes::{AppVolume, restore_marker_name};
use raptor_snapshots::{
    ConsistencyMethod, SnapshotRequest, SourceVolume, TakenSnapshot, is_low_on_space,
};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::file_id;
use tokio::time::{Instant, timeout};

use crate::cluster::view::ClusterView;
use crate::host::copier::TakeSnapshotJob;
use crate::tasks::data_guard::DataError;
use crate::tasks::host_directories::{Baseline, Original};
use crate::tasks::project_directory::has_lost_path;
use crate::volumes::VolumeContext;
use crate::volumes::guard::check_no_writers;
use crate::volumes::local::{OwnVolumes, VolumeLocation};
use crate::volumes::session::Session;

/// The volumes and settings for one snapshot.
pub(crate) struct SnapshotPlan<'a> {
    pub(crate) app: &'a AppName,
    pub(crate) record: &'a AppRecord,
    pub(crate) volumes: &'a [AppVolume],
    pub(crate) kind: SnapshotKind,
    /// The name of the snapshot, which is empty for a scheduled snapshot.
    pub(crate) name: &'a str,
    /// The longest time for which the writers of the volumes may be paused.
    pub(crate) pause_max: Duration,
    /// Content hashes that are already saved elsewhere. The snapshot is dropped if every volume has
    /// one of them.
    pub(crate) known_contents: &'a BTreeSet<String>,
    /// When the tasks stopped, or `None` if they may be running. The snapshot has the data of that
    /// moment.
    pub(crate) stopped_at: Option<Instant>,
    /// The volume that the operator has named, which the snapshot must include. See
    /// [`TakeSnapshot::required`].
    pub(crate) required: Option<&'a str>,
    /// When the snapshot was requested. See [`Snapshot::requested_at`].
    pub(crate) requested_at: Timestamp,
}

/// The result of taking one snapshot into one repository.
#[derive(Default)]
pub(crate) struct SnapshotOutcome {
    /// The volumes that the snapshot lacks in whole or in part, keyed by name, each with the
    /// reason.
    pub(crate) left_out: BTreeMap<String, OmissionReason>,
    /// Whether the repository has gained a snapshot. This is `false` if the data was unchanged, for
    /// example.
    pub(crate) is_added: bool,
    /// The age of the data that the repository now has, or `None` if this attempt has saved or
    /// confirmed nothing.
    pub(crate) age: Option<Duration>,
    pause_ms: u64,
    sent_bytes_per_day: Option<u64>,
}

impl SnapshotOutcome {
    /// Returns [`Self::age`], or `None` if the repository lacks some of the data.
    fn age_of_whole_copy(&self) -> Option<Duration> {
        let is_whole = self.left_out.values().all(|reason| *reason == OmissionReason::NotCreated);
        if is_whole { self.age } else { None }
    }
}

impl<'a> SnapshotPlan<'a> {
    /// Creates the plan for a scheduled snapshot, with no time allowed for a pause.
    pub(crate) fn new(app: &'a AppName, record: &'a AppRecord, volumes: &'a [AppVolume]) -> Self {
        static NONE: BTreeSet<String> = BTreeSet::new();
        Self {
            app,
            record,
            volumes,
            kind: SnapshotKind::Scheduled,
            name: "",
            requested_at: wall_clock(),
            pause_max: Duration::ZERO,
            known_contents: &NONE,
            stopped_at: None,
            required: None,
        }
    }

    /// Returns the size in bytes above which `volume` is left out of the snapshot. Returns `None`,
    /// for no limit, if a user or the volume's settings have asked for the copy explicitly.
    fn size_max(&self, volume: &AppVolume) -> Option<u64> {
        let is_asked = !self.kind.is_of_live_data() || self.required == Some(volume.name.as_str());
        if is_asked { None } else { first_copy_size_max(self.record, volume) }
    }

    /// Returns the files of an original host directory, or the reason why it is not copied.
    ///
    /// A directory that has lost a mount or all of its files is not copied, because the loss would
    /// replace the good copy.
    async fn original_source(
        &self,
        own: &OwnVolumes,
        volume: &AppVolume,
    ) -> Result<SourceVolume, OmissionReason> {
        let name = &volume.name;
        let failed =
            |error: DataError| OmissionReason::Failed { cause: format_error_chain(&error) };
        let inspected = own.guard.inspect_original(name, self.app, self.record).await;
        let (original, baseline) = inspected.map_err(failed)?;

        let is_live = self.kind.is_of_live_data();
        // A restore has nothing to save of a lost directory. A fork waits for it to come back.
        let is_replaced = self.kind == SnapshotKind::BeforeRestore;
        let found = match original {
            Original::Found(found) if found.is_emptied(&baseline) && !is_replaced => {
                return Err(OmissionReason::Missing);
            }
            Original::Found(found) if is_live || found.state.has_files => found,
            Original::Missing if !is_replaced && baseline != Baseline::default() => {
                return Err(OmissionReason::Missing);
            }
            Original::Missing
                if is_live && own.guard.is_lost(name, self.app, self.record, None).await =>
            {
                return Err(OmissionReason::Missing);
            }
            Original::Found(_) | Original::Missing => return Err(OmissionReason::NotCreated),
            Original::Unmounted(_) => return Err(OmissionReason::Missing),
            Original::Unreadable => return Err(OmissionReason::Unreadable),
            Original::Foreign => {
                let cause = "it is not on a disk of its member, which the next deploy records";
                return Err(OmissionReason::Failed { cause: cause.to_owned() });
            }
        };

        if is_live {
            if own.directory.join(restore_marker_name(name)).exists() {
                return Err(OmissionReason::Missing);
            }
            let recorded = own.guard.record_baseline(name, self.app, self.record, &found.state);
            recorded.await.map_err(failed)?;
        }
        let size_max = self.size_max(volume);
        let source = SourceVolume::new(name, found.directory);
        Ok(SourceVolume { size_max, host: Some(found.source), ..source })
    }

    /// Returns the volumes that can be copied, and the reason why each other volume cannot, keyed
    /// by its name.
    pub(crate) async fn partition_copyable_volumes(
        &self,
        agent: &VolumeContext,
    ) -> Result<(Vec<SourceVolume>, BTreeMap<String, OmissionReason>), AgentError> {
        let own = OwnVolumes::of(agent);
        let mut sources = Vec::new();
        let mut left_out = BTreeMap::new();
        for volume in self.volumes {
            let driver = VolumeDriver::of(volume);
            let name = &volume.name;
            if volume.is_original {
                match self.original_source(&own, volume).await {
                    Ok(source) => sources.push(source),
                    Err(reason) => drop(left_out.insert(name.clone(), reason)),
                }
                continue;
            }

            let (directory, identity) = match own.locate_files(driver, name).await? {
                Some(VolumeLocation::Directory(directory, identity)) => {
                    (Some(directory), Some(identity))
                }
                _ => (None, None),
            };
            let key = own.guard.volume_key(driver, name);
            let is_live = self.kind.is_of_live_data();
            let is_lost = is_live
                && (own.guard.is_lost(&key, self.app, self.record, identity.as_deref()).await
                    || own.locate_files(driver, &restore_marker_name(name)).await?.is_some());

            let reason = match directory {
                _ if is_lost => OmissionReason::Missing,
                None => OmissionReason::NotCreated,
                Some(directory)
                    if is_live && has_lost_path(directory.clone(), Some(volume)).await =>
                {
                    OmissionReason::PathMissing
                }
                Some(directory) if is_unreadable(&directory) && volume.is_docker_volume => {
                    OmissionReason::Unreadable
                }
                Some(directory) => {
                    let size_max = self.size_max(volume);
                    sources.push(SourceVolume { size_max, ..SourceVolume::new(name, directory) });
                    continue;
                }
            };
            left_out.insert(name.clone(), reason);
        }

        if let Some(name) = self.required
            && sources.iter().all(|source| source.name != name)
        {
            let reason = left_out.get(name).unwrap_or(&OmissionReason::Missing);
            return Err(AgentError::Conflict(format!(
                "cannot take a snapshot of {name}: {reason}"
            )));
        }
        Ok((sources, left_out))
    }

    /// Fails if the volume that the operator has named is among `left_out`.
    fn check_required(
        &self,
        left_out: &BTreeMap<String, OmissionReason>,
    ) -> Result<(), AgentError> {
        if let Some(name) = self.required
            && let Some(reason) = left_out.get(name)
        {
            let reason = reason.describe_with_remedy();
            return Err(AgentError::Conflict(format!(
                "cannot take a snapshot of {name}: {reason}"
            )));
        }
        Ok(())
    }

    /// Fails if a host directory, or a path that services write in a project volume, has disappeared
    /// since [`Self::partition_copyable_volumes`], because the new snapshot may lack its files.
    async fn check_paths_remain(
        &self,
        agent: &VolumeContext,
        sources: &[SourceVolume],
    ) -> Result<(), AgentError> {
        if !self.kind.is_of_live_data() {
            return Ok(());
        }

        let own = OwnVolumes::of(agent);
        for SourceVolume { name, directory, .. } in sources {
            let volume = self.volumes.iter().find(|volume| volume.name == *name);
            let reason = match volume {
                Some(volume) if volume.is_original => {
                    self.original_source(&own, volume).await.err()
                }
                _ if has_lost_path(directory.clone(), volume).await => {
                    Some(OmissionReason::PathMissing)
                }
                _ => None,
            };
            if let Some(reason) = reason {
                return Err(AgentError::Conflict(format!(
                    "cannot take a snapshot of {name}: {reason}"
                )));
            }
        }
        Ok(())
    }

    /// Chooses how the snapshot gets a consistent state of the volumes.
    ///
    /// A pause needs free space for a shadow copy. Volumes without writers need no pause, so an
    /// operator or a restore can save a volume that has filled its disk.
    async fn consistency(
        &self,
        agent: &VolumeContext,
        sources: &[SourceVolume],
    ) -> ConsistencyMethod {
        if self.stopped_at.is_some() || self.kind == SnapshotKind::BeforeRestore {
            return ConsistencyMethod::Stopped;
        }

        // A task that starts meanwhile fails such a snapshot, so a pause is better while there is
        // space.
        if self.required.is_some()
            && is_low_on_space(&agent.copies.scratch(self.app))
            && check_no_writers(agent, sources).await.is_ok()
        {
            return ConsistencyMethod::Stopped;
        }
        ConsistencyMethod::Pause
    }

    /// Takes the snapshot into this member's repository on `holder`. The caller must hold the app's
    /// lock.
    pub(crate) async fn take(
        &self,
        agent: &VolumeContext,
        holder: NodeId,
    ) -> Result<SnapshotOutcome, AgentError> {
        let (mut sources, mut left_out) = self.partition_copyable_volumes(agent).await?;
        if sources.is_empty() {
            return Ok(SnapshotOutcome { left_out, ..SnapshotOutcome::default() });
        }
        if !self.kind.is_of_live_data() {
            check_no_writers(agent, &sources).await?;
        }

        let repository = RepositoryId { app: self.app.to_owned(), owner: agent.cluster.me() };
        let mut session = Session::open(agent, holder, &repository, true).await?;
        let consistency = self.consistency(agent, &sources).await;
        let latest = session.repository.latest.clone();
        // Only the first copy of a volume has a size limit.
        for source in &mut sources {
            if latest.as_ref().is_some_and(|latest| latest.volumes.contains_key(&source.name)) {
                source.size_max = None;
            }
        }
        let is_same = |snapshot: &&Snapshot| {
            self.kind == SnapshotKind::Scheduled
                && self.describe(agent, (*snapshot).clone()) == **snapshot
        };

        // A fork reads every file. It often follows a power cut, which can lose the timestamps of
        // the last writes.
        let parent = if self.kind == SnapshotKind::Fork { None } else { latest.as_ref() };
        let may_leave_out_slowest = agent
            .tasks
            .copies
            .borrow()
            .owned
            .get(self.app)
            .is_some_and(|report| keeps_failing(report, holder));
        let request = SnapshotRequest {
            sources: sources.clone(),
            consistency,
            scratch: agent.copies.scratch(self.app),
            parent: parent.map(|snapshot| snapshot.id.clone()),
            unless_listing: latest
                .as_ref()
                .filter(is_same)
                .and_then(|snapshot| snapshot.listing.clone()),
            space: session.repository.space,
            may_leave_out: self.kind.is_of_live_data() && self.stopped_at.is_none(),
            may_leave_out_slowest,
            host: agent.cluster.own_name().to_string(),
            tag: if self.name.is_empty() { "scheduled" } else { self.name }.to_owned(),
        };

        let password = session.repository.password.clone();
        let count = sources.len();
        session.sources = sources;
        session.closes_gate = self.kind != SnapshotKind::BeforeRestore;
        let TakenSnapshot { snapshot, age, left_out: omitted } = session
            .run_copier_job(TakeSnapshotJob { password, request, pause_max: self.pause_max })
            .await?;
        // Only closing the session adds the snapshot, so a failed command leaves none behind.
        self.check_required(&omitted)?;
        self.check_paths_remain(agent, &session.sources).await?;

        let absent =
            omitted.values().filter(|reason| !matches!(reason, OmissionReason::Incomplete { .. }));
        let has_volumes = absent.count() < count;
        // An error lets the caller try another member's repository.
        if !has_volumes
            && self.kind != SnapshotKind::Scheduled
            && let Some((name, reason)) =
                omitted.iter().find(|(_, reason)| **reason != OmissionReason::TooLarge)
        {
            return Err(AgentError::Unavailable(format!(
                "cannot take a snapshot of {name}: {reason}"
            )));
        }

        let age = self.stopped_at.map_or(age, |at| at.elapsed());
        let pause_ms = snapshot.as_ref().map_or(0, |snapshot| snapshot.pause_ms);
        let outcome = match (snapshot, latest) {
            (Some(new), _)
                if new
                    .volumes
                    .values()
                    .all(|volume| self.known_contents.contains(&volume.content)) =>
            {
                SessionOutcome::Nothing
            }
            (Some(new), _) => {
                let taken_at = wall_clock().before(age);
                let new = Snapshot { kind: self.kind, name: self.name.to_owned(), taken_at, ..new };
                SessionOutcome::Added { snapshot: Box::new(self.describe(agent, new)), age }
            }
            (None, Some(latest)) if has_volumes => SessionOutcome::Unchanged { id: latest.id, age },
            (None, _) => SessionOutcome::Nothing,
        };

        left_out.extend(omitted);
        let is_added = matches!(outcome, SessionOutcome::Added { .. });
        let age = if matches!(outcome, SessionOutcome::Nothing) { None } else { Some(age) };
        let sent_bytes_per_day = session.close(outcome).await?;
        Ok(SnapshotOutcome { left_out, is_added, age, pause_ms, sent_bytes_per_day })
    }

    /// Adds the metadata that the copier does not know to `snapshot`: the host, and the epoch and
    /// type of each volume.
    fn describe(&self, agent: &VolumeContext, mut snapshot: Snapshot) -> Snapshot {
        // The standby would remove a remote worker's host, and its snapshots would never seem
        // unchanged.
        let may_share_host = agent
            .peers
            .table()
            .worker_record(agent.cluster.me())
            .is_none_or(|worker| worker.is_local);
        snapshot.computer = if may_share_host { host_id() } else { None };
        if self.kind == SnapshotKind::Manual {
            snapshot.requested_at = Some(self.requested_at);
        }
        for volume in self.volumes {
            if let Some(taken) = snapshot.volumes.get_mut(&volume.name) {
                taken.epoch = current_epoch(self.record, volume);
                taken.is_container = volume.is_docker_volume;
            }
        }
        snapshot
    }

    /// Takes the snapshot on the first of `holders` that works, or else on this member, and returns
    /// the member that has it. A worker keeps no repository, so it falls back to the app's other
    /// full members instead.
    pub(crate) async fn take_anywhere(
        &self,
        agent: &VolumeContext,
        holders: impl IntoIterator<Item = NodeId>,
    ) -> Result<(NodeId, SnapshotOutcome), AgentError> {
        let is_full = |node: &NodeId| agent.peers.table().worker_record(*node).is_none();
        let mut holders: Vec<NodeId> = holders.into_iter().filter(is_full).collect();
        let mut fallback = agent.cluster.me();
        if !is_full(&fallback) {
            holders.extend(destinations_for_workers(self.record).into_iter().filter(is_full));
            fallback = holders.pop().unwrap_or(fallback);
        }

        for holder in holders {
            match self.take(agent, holder).await {
                Ok(round) => return Ok((holder, round)),
                Err(error) => {
                    tracing::warn!(app = self.app.as_str(), %error, "a snapshot has failed");
                }
            }
        }
        Ok((fallback, self.take(agent, fallback).await?))
    }
}

/// Returns whether snapshots for `holder` have failed repeatedly, or a volume is already left out
/// because the pause was too short to copy it. A single slow pause does not count, because it must
/// not separate volumes that belong together, such as a database and its log.
fn keeps_failing(report: &OwnerReplicationReport, holder: NodeId) -> bool {
    let is_too_slow =
        |reason: &OmissionReason| matches!(reason, OmissionReason::PauseTooShort { .. });
    report.errors.contains_key(&holder) || report.left_out.values().any(is_too_slow)
}

/// Returns the identifier of this host. See [`Snapshot::computer`].
pub(super) fn host_id() -> Option<String> {
    file_id("/".as_ref())
}

fn is_unreadable(directory: &std::path::Path) -> bool {
    !rustix::process::geteuid().is_root() && File::open(directory).is_err()
}

/// Returns the standbys for this member's volumes of the app in `record`.
pub(super) fn standbys(agent: &VolumeContext, record: &AppRecord) -> Vec<NodeId> {
    record.ownership.standbys.get(&agent.cluster.me()).into_iter().flatten().copied().collect()
}

/// Returns whether the kept volume `name` is a Docker volume. A directory may have the same name, so
/// the notes of the tasks that have used the volume decide.
fn is_kept_in_docker(agent: &VolumeContext, name: &str) -> bool {
    if is_host_directory(name) {
        return false;
    }
    let guard = &agent.data_guard;
    let was_used = |driver| !guard.note_files(&guard.volume_key(driver, name)).is_empty();
    !agent.home.volumes_directory().join(name).exists()
        || (was_used(VolumeDriver::Docker) && !was_used(VolumeDriver::Directory))
}

/// Returns those of the kept volumes `names` of `app` that this member owns.
fn own_kept_volumes(
    agent: &VolumeContext,
    app: &AppName,
    record: &AppRecord,
    names: &BTreeSet<String>,
) -> Option<VolumeGroup> {
    let groups = kept_volume_groups(app, record, |volume| names.contains(&volume.name));
    let mut group = groups.into_iter().find(|group| group.owner == agent.cluster.me())?;
    for volume in &mut group.volumes {
        volume.is_docker_volume = is_kept_in_docker(agent, &volume.name);
    }
    Some(group)
}

/// Takes a snapshot that an operator or a deploy has requested, on each standby or on the requested
/// member.
pub(crate) async fn take_requested_snapshot(
    agent: &VolumeContext,
    TakeSnapshot { app, kind, name, required, holder, kept, .. }: &TakeSnapshot,
) -> Result<SnapshotReceipt, AgentError> {
    if !kept.is_empty() {
        // A restore asks for the snapshot right after it has made this member the owner.
        let is_known = |view: &ClusterView| {
            let record = view.document.apps_with_removed.get(app);
            record.is_some_and(|record| own_kept_volumes(agent, app, record, kept).is_some())
        };
        let _ = timeout(WRITE_ARRIVAL_TIMEOUT, agent.cluster.view().wait_for(is_known)).await;
    }

    if let Some(name) = required.as_deref().filter(|name| is_host_directory(name)) {
        // The user may just have allowed the first copy.
        let is_copied = |apps: &AppRecords| {
            let group =
                apps.get(app).and_then(|record| volume_group(app, record, agent.cluster.me()));
            group.is_some_and(|group| group.volumes.iter().any(|volume| volume.name == name))
        };
        if kept.is_empty() {
            let _ =
                timeout(WRITE_ARRIVAL_TIMEOUT, agent.cluster.view().wait_for_apps(is_copied)).await;
        }
    }

    let _app_lock = agent.copies.work.lock(app).await;
    let no_volume =
        || AgentError::Conflict(format!("this member has no replicated volume of {app}"));
    let apps = agent.cluster.apps_with_removed();
    let record = apps.get(app).ok_or_else(no_volume)?;
    if !kind.is_of_live_data() {
        return Err(no_volume());
    }
    let group = if kept.is_empty() {
        volume_group(app, record, agent.cluster.me())
    } else {
        own_kept_volumes(agent, app, record, kept)
    };
    let group = group.ok_or_else(no_volume)?;

    let kind = *kind;
    let pause_max = group.max_pause();
    let plan = SnapshotPlan {
        kind,
        name,
        pause_max,
        required: required.as_deref(),
        ..SnapshotPlan::new(app, record, &group.volumes)
    };

    let mut rounds = BTreeMap::new();
    // Each standby gets two attempts. A second attempt costs less than a snapshot that is only on
    // the data's member.
    let attempts = match holder {
        Some(holder) => vec![*holder],
        None => standbys(agent, record).repeat(2),
    };
    for standby in attempts {
        if let Entry::Vacant(place) = rounds.entry(standby) {
            match plan.take(agent, standby).await {
                Ok(round) => drop(place.insert(round)),
                Err(error) => tracing::warn!(app = app.as_str(), %error, "a snapshot has failed"),
            }
        }
    }
    if rounds.is_empty() {
        let fallback = holder.unwrap_or(agent.cluster.me());
        rounds.insert(fallback, plan.take(agent, fallback).await?);
    }

    let mut receipt = SnapshotReceipt::default();
    for (holder, round) in rounds {
        if round.age.is_some() {
            receipt.holders.push(holder);
        }
        for (volume, reason) in round.left_out {
            let volume = DataName::try_from(volume)
                .map_err(|error| AgentError::Invalid(error.to_string()))?;
            receipt.left_out.insert(volume, reason);
        }
    }
    // Before an update, the reasons in the receipt decide whether the command may continue.
    if receipt.holders.is_empty() && kind != SnapshotKind::BeforeDeploy {
        let reason = format!("no volume of {app} can be copied; run `raptor status` to see why");
        return Err(AgentError::Conflict(reason));
    }
    Ok(receipt)
}

#[cfg(test)]
mod tests {
    use raptor_model::snapshot::AUTO_COPY_SIZE_MAX;

    use super::*;

    #[test]
    fn volume_that_an_operator_names_has_no_size_limit() {
        let volume = |name: &str| AppVolume {
            app: "shop".into(),
            services: Vec::new(),
            key: String::new(),
            name: name.to_owned(),
            is_docker_volume: false,
            is_external: false,
            is_original: false,
            node: None,
            ownership_keys: BTreeSet::new(),
        };
        let record = AppRecord::default();
        let app = "shop".into();
        let plan =
            SnapshotPlan { required: Some("media"), ..SnapshotPlan::new(&app, &record, &[]) };

        assert_eq!(plan.size_max(&volume("media")), None);
        assert_eq!(plan.size_max(&volume("other")), Some(AUTO_COPY_SIZE_MAX));
    }

    #[test]
    fn snapshot_fails_only_without_the_volume_that_an_operator_names() {
        let record = AppRecord::default();
        let app = "shop".into();
        let plan =
            SnapshotPlan { required: Some("media"), ..SnapshotPlan::new(&app, &record, &[]) };
        let reason = OmissionReason::DoesNotFit { needed_bytes: 2, free_bytes: 1 };

        assert!(plan.check_required(&[("other".to_owned(), reason.clone())].into()).is_ok());
        assert!(plan.check_required(&[("media".to_owned(), reason)].into()).is_err());
    }

    #[test]
    fn snapshot_that_lacks_data_does_not_reset_the_age_of_the_copy() {
        let mut round = SnapshotOutcome { age: Some(Duration::ZERO), ..SnapshotOutcome::default() };
        round.left_out.insert("unused".to_owned(), OmissionReason::NotCreated);
        assert_eq!(round.age_of_whole_copy(), round.age);

        round.left_out.insert("media".to_owned(), OmissionReason::TooLarge);
        assert_eq!(round.age_of_whole_copy(), None);
    }
}
