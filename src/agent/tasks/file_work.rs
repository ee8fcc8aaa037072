//! Work on files that the agent's sandbox forbids: giving them away, touching those of other users, and
//! reaching beyond the agent's home. A sandboxed agent has it done by `raptor agent task files`, in a unit of
//! its own.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raptor_api::error::chain;
use raptor_machines::config::Home;
use raptor_model::manifest::Manifest;
use raptor_model::service::Mount;
use raptor_model::{AppRecord, ServiceSpec};
use raptor_sys::files::{OWN_PROGRAM, installed_program};
use raptor_sys::mount_table::MountTable;
use raptor_sys::pinned_mounts::MountPins;
use raptor_sys::task::{spawn, spawn_blocking};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ingress::hosts_file;
use crate::monitors::disks;
use crate::process::program::{self, is_systemd_unit};
use crate::tasks::nested_mounts::request::ClaimRequest;
use crate::tasks::project_folder::parts::PathSelection;
use crate::tasks::project_folder::{ProjectFolders, remove_copies};
use crate::tasks::task_directories::TaskDirectories;
use crate::tasks::{boot_marker, data_guard, nested_mounts, task_spec};
use crate::upgrade::library::Library;
use crate::volumes::local;

/// Time limits for work that grows with the data, and for the rest.
const LONG_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);
const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

const ANSWER_LENGTH_MAX: usize = 16 << 20;

/// [`Self::perform`] shows the answer to each. Errors are for people.
#[derive(Serialize, Deserialize)]
pub(crate) enum FileWork {
    Apply {
        home: PathBuf,
        app: String,
        mounts: Vec<Mount>,
        manifest: Manifest,
        record: Box<AppRecord>,
    },
    RemoveCopies {
        folder: PathBuf,
        kept: BTreeSet<String>,
    },
    GiveSecrets {
        folder: PathBuf,
        service: Box<ServiceSpec>,
    },
    FindMissing(BTreeSet<String>),
    CreatePath {
        home: PathBuf,
        path: PathBuf,
    },
    CreateBootMarker,
    ClaimMounts(ClaimRequest),
    PinMounts {
        home: PathBuf,
        pins: MountPins,
        sources: Vec<PathBuf>,
    },
    UnpinMounts(MountPins),
    RemoveFolder(PathBuf),
    FindObstructingMount {
        old: PathBuf,
        new: PathBuf,
    },
    Exchange {
        old: PathBuf,
        new: PathBuf,
    },
    Replace {
        old: PathBuf,
        new: PathBuf,
    },
    PruneProject {
        root: PathBuf,
        selection: PathSelection,
    },
    ExchangePaths {
        old: PathBuf,
        new: PathBuf,
        selection: PathSelection,
    },
    Sizes(Vec<String>),
    Space(PathBuf),
    SetHosts {
        path: PathBuf,
        hosts: hosts_file::Hosts,
    },
    AddRelease {
        library: Library,
        release: String,
        file: PathBuf,
        sha256: String,
    },
    SelectRelease {
        library: Library,
        release: String,
    },
}

impl FileWork {
    /// Like a thread, the work goes on when this future is dropped, and ends with the agent.
    pub(crate) async fn run<T: DeserializeOwned>(self) -> Result<T, String> {
        self.run_with_rights(true).await
    }

    /// Saves the process if the caller knows that the sandbox allows all of it.
    pub(crate) async fn run_with_rights<T: DeserializeOwned>(
        self,
        needs_rights: bool,
    ) -> Result<T, String> {
        let joined = if needs_rights && is_systemd_unit() {
            spawn(self.run_outside()).await
        } else {
            spawn_blocking(move || self.perform()).await
        };
        let value = joined.map_err(|error| error.to_string())??;
        serde_json::from_value(value).map_err(|error| error.to_string())
    }

    async fn run_outside(self) -> Result<Value, String> {
        let failed =
            |why: String| format!("cannot work on files outside the agent's sandbox: {why}");
        let limit = match self {
            Self::Apply { .. }
            | Self::RemoveCopies { .. }
            | Self::RemoveFolder(_)
            | Self::AddRelease { .. }
            | Self::PruneProject { .. }
            | Self::ExchangePaths { .. }
            | Self::Exchange { .. } => LONG_TIMEOUT,
            _ => SHORT_TIMEOUT,
        };
        // A manifest can be large.
        let prepared = spawn_blocking(move || -> io::Result<_> {
            let input = program::readable(&serde_json::to_vec(&self)?)?;
            Ok((installed_program(Path::new(OWN_PROGRAM))?.display().to_string(), input))
        });
        let prepared = prepared.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        let (program, input) = prepared.map_err(|error| failed(error.to_string()))?;
        let argv = [program.as_str(), "agent", "task", "files"].map(str::to_owned);
        let ran = program::output(&argv, input, limit, ANSWER_LENGTH_MAX).await;
        let (status, text) = ran.map_err(failed)?;
        // systemd may add warnings.
        let found: Option<Result<Value, String>> =
            text.lines().find_map(|line| serde_json::from_str(line).ok());
        found.unwrap_or_else(|| Err(failed(format!("status {status}: {}", text.trim()))))
    }

    fn perform(self) -> Result<Value, String> {
        match self {
            Self::Apply { home, app, mounts, manifest, record } => {
                let projects = ProjectFolders::new(&Home::new(home));
                answer(projects.apply(&app, &mounts, &manifest, &record)?)
            }
            Self::RemoveCopies { folder, kept } => outcome(remove_copies(&folder, &kept)),
            Self::GiveSecrets { folder, service } => {
                outcome(task_spec::give_secrets(&folder, &service))
            }
            Self::FindMissing(paths) => answer(data_guard::missing(paths)),
            Self::CreatePath { home, path } => {
                let known = TaskDirectories::load(&home);
                outcome(known.and_then(|known| known.reject_planted_link(&path)))?;
                outcome(data_guard::create_as_docker(&path))
            }
            Self::CreateBootMarker => answer(boot_marker::create()),
            Self::ClaimMounts(request) => outcome(request.perform(&MountTable::read())),
            Self::PinMounts { home, pins, sources } => {
                outcome(nested_mounts::create_pins(&home, &pins, &sources))
            }
            Self::UnpinMounts(pins) => outcome(pins.remove()),
            Self::RemoveFolder(folder) => outcome(local::remove_folder(&folder)),
            Self::FindObstructingMount { old, new } => answer(local::obstructing_mount(&old, &new)),
            Self::Exchange { old, new } => outcome(local::exchange(&old, &new)),
            Self::Replace { old, new } => outcome(local::replace(&old, &new)),
            Self::PruneProject { root, selection } => outcome(selection.prune(&root)),
            Self::ExchangePaths { old, new, selection } => outcome(selection.exchange(&old, &new)),
            Self::Sizes(folders) => answer(
                folders.iter().map(|folder| local::measure(Path::new(folder))).collect::<Vec<_>>(),
            ),
            Self::Space(path) => answer(disks::read_space(&path)),
            Self::SetHosts { path, hosts } => outcome(hosts_file::write(&path, &hosts)),
            Self::AddRelease { library, release, file, sha256 } => {
                outcome(library.add(&release, &file, &sha256))
            }
            Self::SelectRelease { library, release } => outcome(library.select(&release)),
        }
    }
}

fn answer(value: impl Serialize) -> Result<Value, String> {
    serde_json::to_value(value).map_err(|error| error.to_string())
}

fn outcome(done: Result<impl Serialize, impl std::error::Error>) -> Result<Value, String> {
    answer(done.map_err(|error| chain(&error))?)
}

/// Does the work that standard input names, and returns the line for standard output.
pub fn serve_file_work() -> io::Result<String> {
    std::thread::Builder::new().spawn(end_with_agent)?;
    let input = io::read_to_string(io::stdin())?;
    let work: FileWork = serde_json::from_slice(input.as_bytes())?;
    Ok(serde_json::to_string(&work.perform())? + "\n")
}

/// The next agent does not know of this process, which would change data under its tasks. All work here
/// survives being cut off.
pub(crate) fn end_with_agent() {
    let output = io::stdout();
    // Without flags, this waits until the pipe has no reader.
    while poll(&mut [PollFd::new(&output, PollFlags::empty())], None) == Err(Errno::INTR) {}
    std::process::exit(1);
}
