//! Puts snapshots into the volumes of this member.
//!
//! Each is unpacked beside its volume while the tasks run. Then these stop, what is there is saved, and the
//! folders are exchanged. If the agent dies at any point, a volume has its old data or the new.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_api::snapshots::{
    RestoreMode, RestoreSnapshots, Restored, SessionOutcome, VolumeRestore,
};
use raptor_api::{AgentError, TaskAction, VolumeDriver};
use raptor_model::TaskId;
use raptor_model::manifest::location;
use raptor_model::snapshot::{LeftOut, SnapshotKind};
use raptor_planner::services::desired::owning_service;
use raptor_planner::services::volumes::AppVolume;
use raptor_snapshots::SourceVolume;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_folder, write_atomic};
use tokio::time::{sleep, timeout};

use crate::AgentContext;
use crate::services::copies::blocking;
use crate::services::copies::copier::Job;
use crate::services::copies::guard::check_unwritten;
use crate::services::copies::owner::{SnapshotPlan, computer, standbys};
use crate::services::copies::session::Session;
use crate::services::file_work::FileWork;
use crate::services::known_task::OwnTasks;
use crate::services::volumes::{OwnVolumes, check_name};

/// Longer than any usual `stop_grace_period`.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// After a boot, the Docker engine may answer later than the agent starts.
const CLEAN_UP_TRIES: usize = 30;
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(10);

fn driver(volume: &VolumeRestore) -> VolumeDriver {
    if volume.is_container { VolumeDriver::Docker } else { VolumeDriver::Folder }
}

/// The volume into which a snapshot is unpacked.
fn staged(volume: &VolumeRestore) -> String {
    format!("{}.raptor-unpacking", volume.name)
}

/// Lists the staged volumes of an app, so that the next agent finds them if this one is killed.
fn staged_list(agent: &AgentContext, app: &str) -> PathBuf {
    agent.copies().scratch(app).join("staged.json")
}

async fn note_staged(agent: &AgentContext, request: &RestoreSnapshots) -> Result<(), AgentError> {
    let (folder, list) = (agent.copies().scratch(&request.app), staged_list(agent, &request.app));
    let volumes: Vec<_> = request.volumes.iter().map(|it| (driver(it), staged(it))).collect();
    blocking(move || {
        let json = serde_json::to_vec(&volumes)?;
        create_folder(&folder).and_then(|()| write_atomic(&list, &json)).map_err(io::Error::other)
    })
    .await
}

/// Needs the app's lock. Returns false if one stays; `volume ls` lists that.
async fn remove_staged(own: &OwnVolumes, list: &Path) -> bool {
    let json = tokio::fs::read(list).await.unwrap_or_default();
    let volumes: Vec<(VolumeDriver, String)> = serde_json::from_slice(&json).unwrap_or_default();
    let mut are_gone = true;
    for (driver, name) in volumes {
        are_gone &= own.remove(driver, &name).await.is_ok()
            || matches!(own.find(driver, &name).await, Ok(None));
    }
    are_gone && tokio::fs::remove_file(list).await.is_ok()
}

/// Removes what a restore has left when the last agent was killed.
pub(super) async fn clean_up(agent: AgentContext, app: String) {
    let list = staged_list(&agent, &app);
    for _ in (0..CLEAN_UP_TRIES).take_while(|_| list.exists()) {
        let alone = agent.copies().work.lock(&app).await;
        if let Ok(own) = OwnVolumes::of(&agent).await
            && remove_staged(&own, &list).await
        {
            return;
        }
        drop(alone);
        sleep(CLEAN_UP_INTERVAL).await;
    }
}

pub(crate) async fn restore(
    agent: &AgentContext,
    request: &RestoreSnapshots,
) -> Result<Restored, AgentError> {
    let (copies, app) = (agent.copies(), &request.app);
    TaskId::new(app, "a", 1, 1).map_err(|_| AgentError::Invalid(format!("{app:?} is no app")))?;
    copies.restored.send_replace(app.clone());
    let _alone = copies.work.lock(app).await;
    let own = OwnVolumes::of(agent).await?;
    check(&own, request).await?;
    let shared = shared_volumes(agent, &own, request).await?;
    let volumes = request.volumes.iter().filter(|it| !shared.contains(&it.name)).cloned().collect();
    let request = &RestoreSnapshots { volumes, app: app.clone(), ..*request };
    note_staged(agent, request).await?;
    let restored = async {
        let mut warnings = Vec::new();
        for volume in &request.volumes {
            warnings.extend(unpack(agent, &own, app, volume).await?);
        }
        Ok(Restored { saved_as: replace(agent, request).await?, warnings, shared })
    };
    let restored = restored.await;
    remove_staged(&own, &staged_list(agent, app)).await;
    copies.restored.send_replace(app.clone());
    restored
}

async fn check(own: &OwnVolumes, request: &RestoreSnapshots) -> Result<(), AgentError> {
    for volume in &request.volumes {
        let name = &volume.name;
        check_name(&staged(volume))?;
        let record = own.apps.get(&request.app);
        let is_own = |key: &String| record.is_some_and(|it| it.volumes.get(key) == Some(&own.me));
        let conflict = match request.mode {
            RestoreMode::Create if own.find(driver(volume), name).await?.is_some() => "exists",
            RestoreMode::TakeOver if volume.keys.iter().any(is_own) => "has been recovered",
            _ => continue,
        };
        return Err(AgentError::Conflict(format!("the volume {name} {conflict} already")));
    }
    Ok(())
}

/// Members on one computer use one engine. Its volume is newer than any copy.
async fn shared_volumes(
    agent: &AgentContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
) -> Result<BTreeSet<String>, AgentError> {
    let mut shared = BTreeSet::new();
    for volume in request.volumes.iter().filter(|it| it.is_container && it.computer.is_some()) {
        let name = volume.name.clone();
        if request.mode == RestoreMode::TakeOver
            && volume.computer == computer()
            && let Ok(folder) = own.folder_of(VolumeDriver::Docker, &name).await
        {
            check_unwritten(agent, &[SourceVolume { name: name.clone(), folder, size_max: None }])
                .await?;
            own.create(VolumeDriver::Docker, &name).await?;
            shared.insert(name);
        }
    }
    Ok(shared)
}

/// Returns warnings.
async fn unpack(
    agent: &AgentContext,
    own: &OwnVolumes,
    app: &str,
    volume: &VolumeRestore,
) -> Result<Vec<String>, AgentError> {
    let (driver, staged) = (driver(volume), staged(volume));
    if own.find(driver, &staged).await?.is_some() {
        own.remove(driver, &staged).await?;
    }
    own.create(driver, &staged).await?;
    let folder = own.folder_of(driver, &staged).await?;
    check_replaceable(own, volume, &folder).await?;
    let mut session = Session::open(agent, (volume.holder, &volume.store), false).await?;
    let job = Job::Unpack {
        password: session.store.password.clone(),
        scratch: agent.copies().scratch(app),
        snapshot: volume.snapshot.clone(),
        volume: volume.source.clone(),
        folder,
    };
    let warnings = session.run(job).await?;
    // Otherwise it ends by itself.
    let _ = session.close(SessionOutcome::Nothing).await;
    Ok(warnings)
}

/// Refuses before any task stops.
async fn check_replaceable(
    own: &OwnVolumes,
    volume: &VolumeRestore,
    new: &Path,
) -> Result<(), AgentError> {
    let (driver, name) = (driver(volume), &volume.name);
    if own.find(driver, name).await?.is_none() {
        return Ok(());
    }
    let work =
        FileWork::FindObstructingMount { old: own.folder_of(driver, name).await?, new: new.into() };
    let found: Option<PathBuf> = work.run().await.map_err(AgentError::Unavailable)?;
    found.map_or(Ok(()), |point| {
        Err(AgentError::Conflict(format!(
            "the volume {name} cannot be replaced, because a file system is mounted at {}; unmount it, or \
             unpack the snapshot with `raptor volume restore --as NEW` and copy its files",
            point.display()
        )))
    })
}

/// Returns the name of the snapshot with what was there, if there was anything.
async fn replace(
    agent: &AgentContext,
    request: &RestoreSnapshots,
) -> Result<Option<String>, AgentError> {
    // The unpacking may have taken hours.
    let own = OwnVolumes::of(agent).await?;
    check(&own, request).await?;
    let uses_of = |volume: &VolumeRestore| {
        let mut uses = own.uses(driver(volume), &volume.name);
        uses.retain(|it| it.node == Some(own.me));
        uses
    };
    let uses: Vec<AppVolume> = request.volumes.iter().flat_map(uses_of).collect();
    let mut closed = Vec::new();
    for app in uses.iter().map(|it| &it.app).collect::<BTreeSet<_>>() {
        closed.push(agent.apps().gates.close(app).await);
    }
    stop_tasks(agent, &uses).await?;
    let saved_as = save(agent, &own, request).await.map_err(|error| {
        AgentError::Unavailable(format!("nothing is replaced, because it cannot be saved: {error}"))
    })?;
    for volume in &request.volumes {
        // Only a project folder is in use on several members, each with other paths.
        let is_shared = request.mode == RestoreMode::TakeOver && !uses_of(volume).is_empty();
        let parts: Vec<String> =
            volume.keys.iter().filter(|_| is_shared).map(|it| location(it)).collect();
        if parts.is_empty() || volume.keys.iter().all(|key| key.starts_with('.')) {
            own.replace((driver(volume), &volume.name), &staged(volume), &parts).await?;
        }
    }
    Ok(saved_as)
}

/// This member's tasks of the services that use these volumes.
pub(super) fn tasks_with(agent: &AgentContext, uses: &[AppVolume]) -> Vec<TaskId> {
    let is_user = |id: &&TaskId| {
        let service = owning_service(id.service());
        uses.iter().any(|it| it.app == id.app() && it.services.iter().any(|name| name == service))
    };
    agent.apps().own.borrow().tasks.keys().filter(is_user).cloned().collect()
}

/// The coordinator orders new ones at once, which wait at the gate.
async fn stop_tasks(agent: &AgentContext, uses: &[AppVolume]) -> Result<(), AgentError> {
    let (mut own, tasks) = (agent.apps().own.subscribe(), tasks_with(agent, uses));
    if tasks.is_empty() {
        return Ok(());
    }
    let stop = async {
        agent
            .apps()
            .act(tasks.iter().cloned().map(|task| TaskAction::Stop { task }).collect())
            .await?;
        let are_gone = |own: &OwnTasks| tasks.iter().all(|id| !own.tasks.contains_key(id));
        own.wait_for(are_gone).await.map(drop).map_err(|_| AgentError::stopping())
    };
    let late = |_| Err(AgentError::Unavailable("the tasks that use it do not stop".to_owned()));
    timeout(STOP_TIMEOUT, stop).await.unwrap_or_else(late)
}

async fn save(
    agent: &AgentContext,
    own: &OwnVolumes,
    request: &RestoreSnapshots,
) -> Result<Option<String>, AgentError> {
    let (app, name) = (&request.app, format!("before-restore-{}", wall_clock().compact()));
    let volume = |volume: &VolumeRestore| AppVolume {
        app: app.clone(),
        services: Vec::new(),
        key: String::new(),
        name: volume.name.clone(),
        is_container: volume.is_container,
        is_external: false,
        node: Some(own.me),
        placed_by: BTreeSet::new(),
    };
    let plan = SnapshotPlan {
        app,
        record: &own.apps.get(app).cloned().unwrap_or_default(),
        volumes: &request.volumes.iter().map(volume).collect::<Vec<_>>(),
        kind: SnapshotKind::BeforeRestore,
        name: &name,
        pause_max: Duration::ZERO,
        known_contents: &BTreeSet::new(),
    };
    let (_, round) = plan.take_anywhere(agent, standbys(agent, plan.record)).await?;
    if round.left_out.values().any(|why| *why != LeftOut::NotCreated) {
        return Err(AgentError::Forbidden("only root reads the volumes of Docker".to_owned()));
    }
    Ok(round.is_added.then_some(name))
}
