//! Keeps the engine from following a link that a task has planted at the source of a mount (decision 52).
//!
//! [`raptor_model::nested_mounts`] finds these mounts, and [`raptor_sys::pinned_mounts`] pins them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raptor_machines::config::Home;
use raptor_model::manifest::location;
use raptor_model::nested_mounts::{Nesting, ServiceRevision};
use raptor_model::service::MountSource;
use raptor_model::{Moment, ServiceSpec, TaskId};
use raptor_planner::services::TaskState;
use raptor_planner::services::volumes::project_volume;
use raptor_sys::pinned_mounts::{PinSource, Pins};
use rustix::process::geteuid;

use crate::services::file_work::FileWork;
use crate::services::known_task::KnownTask;

/// Pins the nested mounts of a task that does not run. Returns the path of each pin by the target of its mount.
/// The error is for people.
pub(super) async fn pin(
    home: &Home,
    id: &TaskId,
    service: &ServiceSpec,
) -> Result<BTreeMap<String, PathBuf>, String> {
    let pins = Pins::of_task(home.root(), &id.to_string());
    let mut paths = BTreeMap::new();
    let mut sources = Vec::new();

    for mount in &service.mounts {
        let Some(outer) = service.nested_mounts.get(&mount.target) else { continue };
        let (path, directory) = match &mount.source {
            MountSource::HostPath { path } => (path, PathBuf::from(outer)),
            MountSource::Project { path, .. } => {
                (path, home.volumes_folder().join(project_volume(id.app())).join(location(outer)))
            }
            _ => continue,
        };
        if !geteuid().is_root() {
            return Err(format!(
                "a service that writes {outer} could replace {path} with a link, and only an agent that runs \
                 as root can prevent that: mount {outer} with `:ro`, or mount only one of the two"
            ));
        }

        let Ok(inner) = Path::new(path).strip_prefix(outer) else {
            return Err(format!("{path} is not inside {outer}: deploy the app again"));
        };
        paths.insert(mount.target.clone(), pins.path(sources.len()));
        sources.push(PinSource { outer: directory, inner: inner.to_owned() });
    }

    if !sources.is_empty() {
        let pinned = FileWork::Pin { pins, sources }.run::<()>().await;
        pinned
            .map_err(|error| format!("cannot mount a path that a service can replace: {error}"))?;
    }
    Ok(paths)
}

/// Removes the pins of a task that is gone. Pins that cannot be removed disappear at the next boot.
pub(super) async fn unpin(pins: Pins) {
    if pins.exist()
        && let Err(error) = FileWork::Unpin(pins).run::<()>().await
    {
        tracing::warn!(%error, "the pinned mounts of a removed task stay");
    }
}

/// Explains why `task` must not be created yet: an earlier task of another revision could replace one of its
/// mounts, or the other way round. A deploy replaces or removes that earlier task.
pub(super) fn conflict(task: &KnownTask, other: &KnownTask, now: Moment) -> Option<String> {
    let is_rival = other.id.app() == task.id.app()
        && other.is_older_than(task)
        && !matches!(other.state(now), TaskState::Ended { .. });
    if !is_rival {
        return None;
    }

    let own = ServiceRevision { app: task.app()?, service: task.service()? };
    let earlier = ServiceRevision { app: other.app()?, service: other.service()? };
    let Nesting { inner, outer } =
        own.mount_exposed_to(earlier).or_else(|| earlier.mount_exposed_to(own))?;

    let name = format!("{}/{}", other.id.app(), other.id.service());
    Some(format!(
        "it cannot run beside the old task of {name}, because the writer of {outer} could replace {inner} \
         with a link: run `raptor service stop {name}`, and deploy again"
    ))
}
