//! Stores which directories each task writes, and which directories its mounts depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::{fmt, fs};

use raptor_machines::config::Home;
use raptor_model::TaskId;
use raptor_runtime::RuntimeKind;
use raptor_sys::files::{create_directory, list_directory, write_atomic};
use raptor_sys::mount_table::MountTable;
use serde::{Deserialize, Serialize};

use crate::tasks::task_directories::{WriteAccess, read_json};

/// The directories of the host that one task uses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MountClaim {
    pub(crate) task: TaskId,
    pub(crate) is_container: bool,
    pub(crate) access: WriteAccess,
    /// The source of each pinned mount, by the mount's target.
    pub(crate) pinned: BTreeMap<String, PathBuf>,
    pub(crate) dependencies: Vec<PathDependency>,
}

/// The directories that no task may write, because a mount is found through them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PathDependency {
    /// The source of the mount, as it is written in the Compose file.
    pub(crate) source: String,
    /// The real paths of the directories through which the source is resolved. For a pinned mount,
    /// these are only the directories above the links that it follows.
    pub(crate) traversed: BTreeSet<PathBuf>,
    pub(crate) obstacle: Option<PinObstacle>,
}

/// The reason why a mount cannot be protected by pinning it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PinObstacle {
    AgentIsNotRoot,
    /// A plug-in resolves the path again for each command that it runs.
    RuntimePlugin,
    /// The engine mounts the `device` of a volume by itself.
    VolumeDevice,
    /// The source's path contains a symbolic link. When the mount is pinned again at a later start,
    /// that link could not be told from a link that a task has planted.
    Link {
        real_path: PathBuf,
    },
}

/// A mount of `reader` that `writer` could redirect by planting a link in `directory`.
#[derive(Debug, Serialize, Deserialize)]
struct ExposedMount {
    reader: TaskId,
    mount: PathDependency,
    writer: TaskId,
    directory: PathBuf,
    /// Whether `directory` is a file system below a read-only mount of `writer`.
    is_despite_read_only: bool,
}

/// The mounts that another task could redirect, because of which a claim was rejected. `Display`
/// names the remedy.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MountConflict {
    /// The endangered mounts. This list is never empty.
    exposed: Vec<ExposedMount>,
}

impl MountClaim {
    /// Checks this task's claim against the claims of the `others` on the host. Returns a conflict
    /// if any task could redirect a mount of this task with a symbolic link, or the reverse.
    /// Returns `None` if the task can start safely.
    pub(crate) fn conflict(&self, others: &[Self], table: &MountTable) -> Option<MountConflict> {
        let mut exposed = self.mounts_exposed_to(self, table);
        for other in others {
            exposed.extend(self.mounts_exposed_to(other, table));
            exposed.extend(other.mounts_exposed_to(self, table));
        }
        if exposed.is_empty() { None } else { Some(MountConflict { exposed }) }
    }

    fn mounts_exposed_to(&self, writer: &Self, table: &MountTable) -> Vec<ExposedMount> {
        let written = writer.access.paths(table);
        let mut exposed = Vec::new();
        for mount in &self.dependencies {
            if let Some(directory) = mount.traversed.intersection(&written).next() {
                exposed.push(ExposedMount {
                    reader: self.task.clone(),
                    mount: mount.clone(),
                    writer: writer.task.clone(),
                    directory: directory.clone(),
                    is_despite_read_only: !writer.access.directories.contains(directory)
                        && writer
                            .access
                            .read_only_sources
                            .iter()
                            .any(|source| directory.starts_with(source)),
                });
            }
        }
        exposed
    }
}

impl MountConflict {
    /// Returns whether restarting the endangered tasks resolves the conflict, because all their
    /// mounts can be pinned.
    pub(crate) fn is_resolved_by_restart(&self) -> bool {
        self.exposed.iter().all(|exposed| exposed.mount.obstacle.is_none())
    }

    /// Returns whether `task` conflicts only with other tasks of its own app, which the same deploy
    /// may replace.
    pub(crate) fn may_be_resolved_by_deploy(&self, task: &TaskId) -> bool {
        self.exposed.iter().all(|ExposedMount { reader, writer, .. }| {
            reader != writer && reader.app() == task.app() && writer.app() == task.app()
        })
    }
}

impl fmt::Display for MountConflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |task: &TaskId| format!("{}/{}", task.app(), task.service());

        // A restart does not help if any of the mounts cannot be pinned.
        let worst = self.exposed.iter().min_by_key(|exposed| exposed.mount.obstacle.is_none());
        let Some(ExposedMount { reader, mount, writer, directory, is_despite_read_only }) = worst
        else {
            return Ok(());
        };
        let directory = directory.display();
        let source = &mount.source;
        let cause = if *is_despite_read_only {
            " (on this engine, `:ro` does not cover a disk below the mount)"
        } else {
            ""
        };
        write!(
            formatter,
            "{} writes {directory}{cause}, and could replace {source}, which {} mounts, with a link to any \
             directory of the host",
            name(writer),
            name(reader)
        )?;

        match &mount.obstacle {
            Some(PinObstacle::AgentIsNotRoot) => write!(
                formatter,
                "; only an agent that runs as root can prevent that: mount {directory} itself with `:ro`, or \
                 mount only one of the two"
            ),
            Some(PinObstacle::RuntimePlugin) => write!(
                formatter,
                "; raptor cannot prevent that for a runtime plug-in: mount {directory} itself in the sandbox, or \
                 use separate directories"
            ),
            Some(PinObstacle::VolumeDevice) => {
                write!(formatter, ": mount {source} by its path instead of a volume")
            }
            Some(PinObstacle::Link { real_path }) => {
                write!(
                    formatter,
                    ": {source} leads through a link, so mount {} instead",
                    real_path.display()
                )
            }
            None if reader.is_one_off() => {
                write!(
                    formatter,
                    ": deploy again when `raptor service run {}` has finished",
                    name(reader)
                )
            }
            None => {
                let readers: BTreeSet<String> =
                    self.exposed.iter().map(|exposed| name(&exposed.reader)).collect();
                formatter.write_str("; a restart protects the mount: run")?;
                for reader in readers {
                    write!(formatter, " `raptor service restart {reader}`,")?;
                }
                formatter.write_str(" and deploy again")
            }
        }
    }
}

/// The mount claims of one member's tasks. They are files, because tasks outlive their agent, and
/// because `local` members share a host.
pub(crate) struct MountClaims {
    pub(crate) directory: PathBuf,
}

impl MountClaims {
    pub(crate) fn of(home: &Home) -> Self {
        Self { directory: home.services_directory().join("mount-claims") }
    }

    pub(crate) fn get(&self, task: &TaskId) -> io::Result<Option<MountClaim>> {
        read_json(&self.file(task))
    }

    pub(crate) fn is_missing(&self, task: &TaskId) -> bool {
        matches!(self.get(task), Ok(None))
    }

    pub(crate) fn list(&self) -> io::Result<Vec<MountClaim>> {
        let mut claims = Vec::new();
        for file in list_directory(&self.directory)? {
            // Other files are leftovers of an interrupted write.
            if file.extension().is_some_and(|extension| extension == "json")
                && let Some(claim) = read_json(&file)?
            {
                claims.push(claim);
            }
        }
        Ok(claims)
    }

    pub(crate) fn insert(&self, claim: &MountClaim) -> io::Result<()> {
        create_directory(&self.directory).map_err(io::Error::other)?;
        write_atomic(&self.file(&claim.task), &serde_json::to_vec(claim)?).map_err(io::Error::other)
    }

    /// Removes the claim of `task`. A failure is only logged, because a stale claim is safe and the
    /// next agent removes it.
    pub(crate) fn remove(&self, task: &TaskId) {
        if let Err(error) = fs::remove_file(self.file(task))
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%task, %error, "cannot release the paths of a removed task");
        }
    }

    /// Removes the claims of the tasks of `runtime` for which `exists` returns false.
    pub(crate) fn retain(&self, runtime: RuntimeKind, exists: impl Fn(&TaskId) -> bool) {
        // The next task with a claim reports an unreadable file.
        let Ok(claims) = self.list() else { return };
        for claim in claims {
            if claim.is_container == (runtime == RuntimeKind::Docker) && !exists(&claim.task) {
                self.remove(&claim.task);
            }
        }
    }

    fn file(&self, task: &TaskId) -> PathBuf {
        self.directory.join(format!("{task}.json"))
    }
}
