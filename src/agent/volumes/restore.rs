//! Restores snapshots into the volumes of this member.
//!
//! Each snapshot is unpacked into a staged volume beside the real volume while the tasks run. Then
//! the tasks stop, the present data is saved, and the directories are exchanged. If the agent dies
//! at any point, a volume has either its old data or the new. If only some paths of a project
//! directory are replaced, they are exchanged one by one.

pub(crate) mod original;
pub(crate) mod staging;
pub(crate) mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use raptor_api::snapshots::{SessionOutcome, VolumeRestoreResult};
use raptor_api::{AgentError, VolumeDriver, WriteRequest};
use raptor_model::host_directory::storage_name;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{
    BEFORE_RESTORE_PREFIX, DataName, OmissionReason, REPLACED_FILES_PREFIX, SnapshotKind,
};
use raptor_model::{AppName, DataKey, EventKind, Name, TaskId};
use raptor_planner::services::deploy::change_to_record_leftover_data;
use raptor_planner::services::forks::volumes_needing_fork;
use raptor_planner::services::host_directories::{had_original, is_original};
use raptor_planner::services::replication::ancestor_content_hashes;
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots, VolumeRestore};
use raptor_planner::services::volumes::{AppVolume, app_data_locations, occupying_app};
use raptor_snapshots::{PrivilegePolicy, SourceVolume, is_disk_nearly_full};
use raptor_sys::clock::wall_clock;
use raptor_sys::sync::lock;
use raptor_sys::task::spawn;
use tokio::time::timeout;

use crate::host::copier::UnpackVolumeJob;
use crate::host::disk_space::MeasureSpace;
use crate::process::file_job::FileJob as _;
use crate::scheduler::membership::ClusterMember;
use crate::tasks::data_directories::FindObstructingMount;
use crate::tasks::host_directories::Original;
use crate::volumes::copier::CopyJob as _;
use crate::volumes::forks::{check_complete, fork_name};
use crate::volumes::guard::check_no_writers;
use crate::volumes::local::{OwnVolumes, VolumeLocation, check_name};
use crate::volumes::moves::drain_and_stop;
use crate::volumes::offsite::download::BackedUpRepository;
use crate::volumes::owner::{SnapshotPlan, host_id, standbys};
use crate::volumes::project_restore::{join_parts, select_paths, with_distinct_names};
use crate::volumes::rejection::check_may_become_owner;
use crate::volumes::restore::original::{UnpackedOriginal, replaces_original};
use crate::volumes::restore::staging::{
    StagedVolumes, is_move_staged, keep_for_move, staging_volume_name,
};
use crate::volumes::restore::stopping::tasks_using_volumes;
use crate::volumes::session::Session;
use crate::volumes::{VolumeContext, kept, unavailable};

/// How long the last step of a move waits for the app's lock. This is short, because the services
/// are down meanwhile, and a move in the opposite direction may hold the lock while it waits for
/// this move's source.
const HANDOVER_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn driver(volume: &VolumeRestore) -> VolumeDriver {
    if volume.is_container { VolumeDriver::Docker } else { VolumeDriver::Directory }
}

/// Unpacks the snapshots in `request` on this member. Unless the request only stages them for a
/// move, they then replace the data of their volumes.
pub(crate) async fn restore(
    agent: &VolumeContext,
    request: &RestoreSnapshots,
) -> Result<VolumeRestoreResult, AgentError> {
    let copies = &agent.copies;
    let app = &request.app;
    // The app's name becomes part of a path, so it must be valid.
    TaskId::new(app, &"a".into(), 1, 1)
        .map_err(|_| AgentError::Invalid(format!("{app:?} is not an app")))?;

    let ends_move = request.mode == RestoreMode::BecomeOwner && is_move_staged(agent, app);
    let limit = if ends_move { HANDOVER_LOCK_TIMEOUT } else { Duration::MAX };
    let _app_lock = timeout(limit, copies.lock_app(app)).await.map_err(|_| {
        AgentError::Unavailable(format!("it is busy with another move or snapshot of {app}"))
    })?;

    let own = OwnVolumes::of(agent);
    let continues_move = lock(&copies.staged_moves).remove(app).is_some();
    let mut staged = StagedVolumes::read(agent, &own, app).await;
    let restored = restore_with(agent, &own, &mut staged, request, continues_move).await;
    staged.remove_unneeded().await;
    copies.restored.send_replace(app.clone());
    restored
}

/// Performs a restore under the app's lock. `continues_move` says that an earlier request of the
/// same move has staged volumes.
async fn restore_with(
    agent: &VolumeContext,
    own: &OwnVolumes,
    staged: &mut StagedVolumes<'_>,
    request: &RestoreSnapshots,
    continues_move: bool,
) -> Result<VolumeRestoreResult, AgentError> {
    check_may_become_owner(agent)?;
    check_request(agent, own, request).await?;

    let app = &request.app;
    let shared = shared_volumes(agent, own, request).await?;
    let volumes =
        request.volumes.iter().filter(|volume| !shared.contains(&volume.name)).cloned().collect();
    let request =
        &RestoreSnapshots { volumes, app: app.clone(), from: request.from.clone(), ..*request };

    let mut restored = VolumeRestoreResult { shared, ..VolumeRestoreResult::default() };
    if request.mode == RestoreMode::Stage && !continues_move {
        remove_unused(agent, own, request, &mut restored).await?;
    }
    let unpacked = with_distinct_names(request);
    for volume in &unpacked.volumes {
        if replaces_original(own, request, volume) {
            original::check_replaceable(own, request, volume).await?;
            continue;
        }
        match staged.unpack(request, volume, false).await {
            Ok(warnings) => restored.warnings.extend(warnings),
            Err(error) => return Err(explain_full_disk(own, request, error).await),
        }
    }

    if request.mode != RestoreMode::Stage {
        let joined = join_parts(own, request, &unpacked.volumes).await?;
        replace(agent, &joined, &mut restored).await?;
        // A removal that began meanwhile has not seen these files, so their source must keep its
        // own.
        check_may_become_owner(agent)?;
    } else if !request.volumes.is_empty() {
        spawn(keep_for_move(agent, app));
    }
    Ok(restored)
}

/// Adds advice on freeing space to an `error` of unpacking if the disk of a volume is nearly full.
/// Call this before the staged files are removed.
///
/// A full disk can make any step fail, so this measures the disk instead of inspecting the error.
async fn explain_full_disk(
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    error: AgentError,
) -> AgentError {
    if request.mode != RestoreMode::Replace || !matches!(error, AgentError::Unavailable(_)) {
        return error;
    }

    for volume in &request.volumes {
        let Ok(directory) = own.directory_of(driver(volume), &volume.name).await else { continue };
        let space = MeasureSpace(directory.clone()).run().await;
        if let Ok(Some((free_bytes, disk_bytes))) = space
            && is_disk_nearly_full(free_bytes, disk_bytes)
        {
            let app = quote_for_hint(&request.app);
            let name = quote_for_hint(&volume.name);
            return AgentError::Conflict(format!(
                "{error}. Nothing was changed. The disk is too full to unpack the snapshot beside {name}. \
                 To free space, stop the services that use it with `raptor service stop {app}/SERVICE`, \
                 save the present data with \
                 `raptor volume snapshot {name}` if you need it, and delete files inside {}. \
                 Then restore again, and run `raptor service start {app}/SERVICE`",
                directory.display()
            ));
        }
    }
    error
}

/// Returns whether an app needs the volume `name` on this member. That includes a project directory
/// with a path that only an earlier revision of `app` writes, because a rollback needs that path.
pub(super) fn is_needed_here(
    own: &OwnVolumes,
    app: &AppName,
    driver: VolumeDriver,
    name: &str,
) -> bool {
    let data = own.apps.get(app).map_or_default(|record| app_data_locations(app, record));
    data.contains(&(own.me, name.to_owned()))
        || own.uses(driver, name).iter().any(|volume| volume.node == Some(own.me))
}

/// Saves and removes the volumes that a move would replace and that no app uses, so that this work
/// does not happen while the services are stopped. A volume that is unchanged since an earlier move
/// or recovery needs no snapshot.
async fn remove_unused(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    restored: &mut VolumeRestoreResult,
) -> Result<(), AgentError> {
    let app = &request.app;
    let mut unused = Vec::new();
    for volume in &request.volumes {
        let driver = driver(volume);
        let name = &volume.name;
        if !is_needed_here(own, app, driver, name)
            && matches!(own.locate_files(driver, name).await?, Some(VolumeLocation::Directory(..)))
        {
            unused.push(volume.clone());
        }
    }

    let known = own.apps.get(app).map_or_default(|app| ancestor_content_hashes(app));
    let unsaved = save(agent, own, request, &unused, &known, restored).await?;
    unused.retain(|volume| !unsaved.contains_key(&volume.name));
    for volume in &unused {
        // A volume that cannot be removed is saved again before it is replaced.
        own.remove_saved(driver(volume), &volume.name).await;
    }
    Ok(())
}

/// Fails if a volume in `request` has an invalid name, or if restoring it would conflict with its
/// present use.
async fn check_request(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
) -> Result<(), AgentError> {
    let all_apps = agent.cluster.apps_with_removed();
    for volume in &request.volumes {
        let name = &volume.name;
        check_name(&staging_volume_name(volume))?;
        if matches!(request.mode, RestoreMode::BecomeOwner | RestoreMode::Stage)
            && let Some(other) = occupying_app(&all_apps, &request.app, name, own.me)
        {
            return Err(AgentError::Conflict(format!(
                "the volume {name} belongs to another app there ({other}); choose another member, \
                 or delete that volume with `raptor volume rm` if it is unused"
            )));
        }

        let record = own.apps.get(&request.app);
        let is_own =
            |key: &DataKey| record.is_some_and(|record| record.owners.get(key) == Some(&own.me));
        let uses = own.uses(driver(volume), name);
        let owners: Vec<_> = uses.iter().filter_map(|used| used.node).collect();
        let conflict = match request.mode {
            RestoreMode::Replace if !owners.is_empty() && !owners.contains(&own.me) => {
                "is on another member"
            }
            RestoreMode::Create if is_name_taken(own, volume).await? => "exists",
            RestoreMode::BecomeOwner | RestoreMode::Stage if volume.keys.iter().any(is_own) => {
                "has been recovered"
            }
            _ => continue,
        };
        return Err(AgentError::Conflict(format!("the volume {name} {conflict} already")));
    }
    Ok(())
}

/// Returns whether this member has a volume of either driver with the name of `volume`.
async fn is_name_taken(own: &OwnVolumes, volume: &VolumeRestore) -> Result<bool, AgentError> {
    if own.locate_files(driver(volume), &volume.name).await?.is_some() {
        return Ok(true);
    }
    // A directory needs no Docker engine, so a missing engine is no error.
    let other = if volume.is_container { VolumeDriver::Directory } else { VolumeDriver::Docker };
    Ok(matches!(own.locate_files(other, &volume.name).await, Ok(Some(_))))
}

/// Returns the names of the Docker volumes and host directories that need no restore, because their
/// snapshot was taken on this host. Members on one host share a Docker engine and their files, which
/// are newer than any copy.
pub(super) async fn shared_volumes(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
) -> Result<BTreeSet<String>, AgentError> {
    let mut shared = BTreeSet::new();
    if !matches!(request.mode, RestoreMode::BecomeOwner | RestoreMode::Stage) {
        return Ok(shared);
    }

    let is_from_here =
        |volume: &&VolumeRestore| volume.computer.is_some() && volume.computer == host_id();
    for volume in request.volumes.iter().filter(is_from_here) {
        let Some(source) = find_shared_files(own, &request.app, volume).await? else { continue };
        if request.mode == RestoreMode::BecomeOwner {
            check_no_writers(agent, &[source]).await?;
            if volume.is_container {
                own.create(VolumeDriver::Docker, &volume.name).await?;
            }
        }
        shared.insert(volume.name.clone());
    }
    Ok(shared)
}

/// Returns the files of `volume` that any member on this host would use, if there are any.
async fn find_shared_files(
    own: &OwnVolumes,
    app: &AppName,
    volume: &VolumeRestore,
) -> Result<Option<SourceVolume>, AgentError> {
    let name = &volume.name;
    if volume.is_container {
        return Ok(match own.locate_files(VolumeDriver::Docker, name).await? {
            Some(VolumeLocation::Directory(directory, _)) => {
                Some(SourceVolume::new(name, directory))
            }
            _ => None,
        });
    }

    let Some(record) = own.apps.get(app).filter(|record| is_original(record, name)) else {
        return Ok(None);
    };
    let inspected = own.guard.inspect_original(name, app, record).await;
    Ok(match inspected.map_err(|error| unavailable(&error))? {
        (Original::Found(found), _) if found.state.has_files => Some(SourceVolume {
            host: Some(found.source),
            ..SourceVolume::new(name, found.directory)
        }),
        _ => None,
    })
}

/// The directory into which a snapshot is unpacked.
struct Destination {
    directory: PathBuf,
    /// The id of the snapshot that the directory already contains, or `None` if it is empty.
    base: Option<String>,
    /// Whether the disk's reserve must stay free.
    spares_reserve: bool,
}

/// Unpacks the snapshot for `volume`, and returns warnings.
async fn unpack_into(
    agent: &VolumeContext,
    request: &RestoreSnapshots,
    volume: &VolumeRestore,
    Destination { directory, base, spares_reserve }: Destination,
) -> Result<Vec<String>, AgentError> {
    let author = volume.repository.owner;
    let is_trusted = author == agent.cluster.me() || agent.peers.table().is_trusted_author(author);
    let job = |password: &str, new_ids: &BTreeMap<String, String>| UnpackVolumeJob {
        password: password.to_owned(),
        scratch: agent.copies.scratch(&request.app),
        base: base.map(|id| new_ids.get(&id).cloned().unwrap_or(id)),
        snapshot: new_ids.get(&volume.snapshot).unwrap_or(&volume.snapshot).clone(),
        volume: volume.source.clone(),
        directory,
        privileges: if is_trusted { PrivilegePolicy::Keep } else { PrivilegePolicy::Drop },
        spares_reserve,
    };

    if let Some(target) = &request.from {
        let mut repository = BackedUpRepository::open(agent, target, volume).await?;
        let job = job(repository.password(), &BTreeMap::new());
        return job.run(&*agent.host, &mut repository).await.map_err(|error| unavailable(&error));
    }

    let mut session = Session::open(agent, volume.holder, &volume.repository, false).await?;
    let warnings = session
        .run_copier_job(job(&session.repository.password, &session.repository.new_ids))
        .await?;
    // If this fails, the session expires by itself.
    let _ = session.close(SessionOutcome::Nothing).await;
    Ok(warnings)
}

/// Fails if a mount point keeps `volume` from being exchanged with the directory `new`. Call this
/// before any task stops.
async fn check_replaceable(
    own: &OwnVolumes,
    volume: &VolumeRestore,
    new: &Path,
) -> Result<(), AgentError> {
    let driver = driver(volume);
    let name = &volume.name;
    if own.locate_files(driver, name).await?.is_none() {
        return Ok(());
    }

    let work = FindObstructingMount { old: own.directory_of(driver, name).await?, new: new.into() };
    let found: Option<PathBuf> = work.run().await.map_err(|error| unavailable(&error))?;
    found.map_or(Ok(()), |point| {
        Err(AgentError::Conflict(format!(
            "the volume {name} cannot be replaced, because a file system is mounted at {}; unmount it, or \
             unpack the snapshot with `raptor volume restore --as NEW` and copy its files",
            point.display()
        )))
    })
}

/// Stops the tasks that use the volumes in `request`, saves the present data, and swaps the
/// unpacked snapshots into place. Notes in `restored` where the previous data is.
async fn replace(
    agent: &VolumeContext,
    request: &RestoreSnapshots,
    restored: &mut VolumeRestoreResult,
) -> Result<(), AgentError> {
    // The request is checked again, because the unpacking may have taken hours.
    let own = OwnVolumes::of(agent);
    check_request(agent, &own, request).await?;
    let uses_of = |volume: &VolumeRestore| {
        let mut uses = own.uses(driver(volume), &volume.name);
        uses.retain(|used| used.node == Some(own.me));
        uses
    };
    let uses: Vec<AppVolume> = request.volumes.iter().flat_map(uses_of).collect();

    let mut selections = Vec::new();
    for volume in &request.volumes {
        selections.push(select_paths(&own, request, volume, &mut restored.warnings).await?);
    }

    let mut closed = Vec::new();
    for app in uses.iter().map(|used| &used.app).collect::<BTreeSet<_>>() {
        closed.push(agent.tasks.gates.close(app).await);
    }
    restored.stopped_tasks.extend(tasks_using_volumes(agent, &uses));
    drain_and_stop(agent, &uses).await?;
    let unsaved = save(agent, &own, request, &request.volumes, &BTreeSet::new(), restored).await?;

    replace_originals(agent, &own, request, &unsaved, restored).await?;

    for (volume, selection) in request.volumes.iter().zip(selections) {
        if replaces_original(&own, request, volume) {
            continue;
        }

        // A recovery leaves a volume alone that another app uses here.
        let is_shared = request.mode == RestoreMode::BecomeOwner && !uses_of(volume).is_empty();
        if !is_shared || volume.keys.iter().all(DataKey::is_project_path) {
            let mut new = staging_volume_name(volume);
            if let Some(reason) = unsaved.get(&volume.name) {
                new = restage_permanently(&own, volume).await?;
                // A full disk must not block the restore.
                if let Err(error) = record_kept_volume(agent, &request.app, &new).await {
                    restored.warnings.push(format!("scaling rules do not know of {new}: {error}"));
                }

                let text = format!(
                    "the previous data of {} is kept as the volume {new}, because it cannot be saved as a \
                     snapshot: {reason}",
                    volume.name
                );
                agent.journal.record_agent_action(
                    EventKind::Volume,
                    &request.app,
                    text.clone(),
                    None,
                );
                restored.warnings.push(text);
            }
            own.replace_content(driver(volume), &volume.name, &new, selection).await?;
        }
    }
    Ok(())
}

/// Restores the original host directories in `request`, whose tasks have stopped. Nothing is replaced
/// until all of them are unpacked. `unsaved` is the result of [`save`].
async fn replace_originals(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    unsaved: &BTreeMap<String, String>,
    restored: &mut VolumeRestoreResult,
) -> Result<(), AgentError> {
    let mut originals = Vec::new();
    for volume in request.volumes.iter().filter(|volume| replaces_original(own, request, volume)) {
        let unpacked = match unsaved.get(&volume.name) {
            Some(reason) => Err(AgentError::Conflict(format!(
                "nothing was replaced, because the current data of {} cannot be saved: {reason}",
                volume.name
            ))),
            None => UnpackedOriginal::unpack(agent, request, volume, &mut restored.warnings).await,
        };
        match unpacked {
            Ok(original) => originals.push(original),
            Err(error) => {
                join_all(originals.into_iter().map(UnpackedOriginal::discard)).await;
                return Err(error);
            }
        }
    }

    for original in originals {
        original.put_in_place(own).await?;
    }
    Ok(())
}

/// Keeps scaling rules from removing this member while it has the unused volume `name`.
async fn record_kept_volume(
    agent: &VolumeContext,
    app: &AppName,
    name: &str,
) -> Result<(), AgentError> {
    let machines = agent.cluster.document().machines.clone();
    let Some(change) = change_to_record_leftover_data(&machines, agent.cluster.me(), name, app)
    else {
        return Ok(());
    };

    let request = WriteRequest { note: format!("keep the volume {name}"), changes: vec![change] };
    agent.cluster.write(request).await
}

/// Moves the unpacked files of `volume` into a new volume that is never cleaned up, and returns its
/// name. The following swap leaves the volume's previous data there, so that this data survives
/// even if the agent dies.
async fn restage_permanently(
    own: &OwnVolumes,
    volume: &VolumeRestore,
) -> Result<String, AgentError> {
    let stem = storage_name(&volume.name);
    let name = format!("{stem:.96}.before-restore-{}", wall_clock().format_compact());
    if own.locate_files(driver(volume), &name).await?.is_some() {
        return Err(AgentError::Conflict(format!("the volume {name} exists already; try again")));
    }
    own.replace_content(driver(volume), &name, &staging_volume_name(volume), None).await?;
    Ok(name)
}

/// The result of saving volumes that are about to be replaced.
#[derive(Default)]
struct SaveOutcome {
    /// The name of the snapshot, or `None` if there was nothing to save, the contents were already
    /// saved, or the snapshot has failed.
    name: Option<DataName>,
    /// The volumes whose files must be kept because no snapshot has all of them, each with the
    /// reason.
    unsaved: BTreeMap<String, String>,
}

/// Saves volumes that are about to be replaced, and names the snapshots in `restored`. Returns the
/// volumes whose files must be kept because no snapshot has all of them, each with the reason.
///
/// Volumes that may have writes from before a recovery become a fork, because `status` reports such
/// writes only as a fork. They get a snapshot of their own, because full members reject a worker's
/// fork of any other volume.
async fn save(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    volumes: &[VolumeRestore],
    known_contents: &BTreeSet<String>,
    restored: &mut VolumeRestoreResult,
) -> Result<BTreeMap<String, String>, AgentError> {
    let app = &request.app;
    let is_move = request.mode == RestoreMode::Stage;
    let needing_fork = match own.apps.get(app) {
        Some(record) if request.mode != RestoreMode::Replace => {
            let members = agent.link.membership().await?.members;
            let is_reachable = |node| members.get(&node).is_some_and(ClusterMember::is_reachable);
            volumes_needing_fork(app, record, own.me, is_reachable)
        }
        _ => BTreeSet::new(),
    };

    let mut forked = Vec::new();
    let mut others = Vec::new();
    for volume in volumes {
        let needs_fork = needing_fork.contains(&volume.name);
        if needs_fork {
            forked.push(volume.clone());
        }
        // The fork of an original host directory does not include an older stored copy.
        let record = own.apps.get(app);
        if !needs_fork || record.is_some_and(|record| had_original(record, &volume.name, own.me)) {
            others.push(volume.clone());
        }
    }

    let mut unsaved = BTreeMap::new();
    for (kind, volumes) in [(SnapshotKind::Fork, forked), (SnapshotKind::BeforeRestore, others)] {
        if volumes.is_empty() {
            continue;
        }

        let saved = take_snapshot(agent, own, request, kind, &volumes, known_contents).await?;
        if let Some(name) = saved.name {
            if is_move {
                let text = format!("saved old files of {app} as the snapshot {name} before a move");
                agent.journal.record_agent_action(EventKind::Volume, app, text, None);
            }
            restored.saved_as.push(name);
        }
        unsaved.extend(saved.unsaved);
    }
    Ok(unsaved)
}

/// Takes one snapshot for [`save`]. Except for a fork, the size or content of the volumes never
/// makes this fail, because a broken or hacked app could then block its own restore.
async fn take_snapshot(
    agent: &VolumeContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
    kind: SnapshotKind,
    volumes: &[VolumeRestore],
    known_contents: &BTreeSet<String>,
) -> Result<SaveOutcome, AgentError> {
    let app = &request.app;
    let me = agent.cluster.own_name();

    // `--at before-restore` must still undo the last restore after a move.
    let prefix = if request.mode == RestoreMode::Replace {
        BEFORE_RESTORE_PREFIX
    } else {
        REPLACED_FILES_PREFIX
    };
    let name = if kind == SnapshotKind::Fork {
        fork_name(&me)
    } else if agent.peers.table().worker_record(agent.cluster.me()).is_some() {
        // Full members accept this snapshot from a worker only under the worker's own name.
        format!("{prefix}-{me}-{}", wall_clock().format_compact())
    } else {
        format!("{prefix}-{}", wall_clock().format_compact())
    };
    let checked_name =
        DataName::try_from(name.clone()).map_err(|error| AgentError::Bug(error.to_string()))?;

    let record = agent.cluster.apps_with_removed().get(app).cloned().unwrap_or_default();
    let volume = |volume: &VolumeRestore| AppVolume {
        app: app.to_owned(),
        services: Vec::new(),
        key: String::new(),
        name: volume.name.clone(),
        is_docker_volume: volume.is_container,
        is_external: false,
        is_original: match kind {
            SnapshotKind::Fork => had_original(&record, &volume.name, own.me),
            _ => replaces_original(own, request, volume),
        },
        node: Some(own.me),
        ownership_keys: BTreeSet::new(),
    };
    let volumes: Vec<_> = volumes.iter().map(volume).collect();
    let plan = SnapshotPlan {
        kind,
        name: &name,
        known_contents,
        ..SnapshotPlan::new(app, &record, &volumes)
    };

    let unsaved = |reason: &str| {
        AgentError::Unavailable(format!(
            "nothing was replaced, because the current data cannot be saved: {reason}"
        ))
    };
    let (sources, left_out) = plan.partition_copyable_volumes(agent).await?;
    if let Some((name, reason)) =
        left_out.iter().find(|(_, reason)| **reason != OmissionReason::NotCreated)
    {
        return Err(unsaved(&format!("{name}: {reason}")));
    }

    let mut holders = standbys(agent, &record);
    if holders.is_empty() {
        holders = kept::reachable_holders(agent, &record, &volumes);
    }

    let mut saved = SaveOutcome::default();
    match plan.take_anywhere(agent, holders).await {
        Ok((_, mut outcome)) => {
            if kind == SnapshotKind::Fork {
                check_complete(&outcome.left_out)
                    .map_err(|error| unsaved_fork_error(&volumes, &me, &error))?;
            }

            outcome.left_out.retain(|_, reason| *reason != OmissionReason::NotCreated);
            saved.unsaved.extend(
                outcome.left_out.into_iter().map(|(name, reason)| (name, reason.to_string())),
            );
            saved.name = outcome.is_added.then_some(checked_name);
        }
        Err(error) if kind == SnapshotKind::Fork && !sources.is_empty() => {
            return Err(unsaved_fork_error(&volumes, &me, &error));
        }
        Err(error) => {
            check_no_writers(agent, &sources).await.map_err(|error| unsaved(&error.to_string()))?;
            saved
                .unsaved
                .extend(sources.into_iter().map(|source| (source.name, error.to_string())));
        }
    }
    Ok(saved)
}

/// Returns the error that tells the operator what to do about old `volumes` that cannot be saved as
/// a fork.
fn unsaved_fork_error(volumes: &[AppVolume], member: &Name, cause: &AgentError) -> AgentError {
    let commands: Vec<String> = volumes
        .iter()
        .map(|volume| {
            format!("`raptor volume rm {} --node {member}`", quote_for_hint(&volume.name))
        })
        .collect();

    AgentError::Conflict(format!(
        "an old volume on {member} may have writes that the current data lacks, and cannot be \
         saved as a fork: {cause}; choose another member, or copy the files that you need and run {}",
        commands.join(" and ")
    ))
}
