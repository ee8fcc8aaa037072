//! Machines of the `local` driver: groups of processes on this computer.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use raptor_api::BootstrapInfo;
use raptor_model::Name;
use raptor_sys::files::{OWN_PROGRAM, rotate_log};
use tokio::sync::OwnedMutexGuard;

use crate::config::Home;
use crate::initialise::{self, InitResponse};
use crate::machine_file::InitRequest;

/// Limit for reading an agent's log, in bytes.
const FAULT_LENGTH_MAX: u64 = 64 * 1024;

/// Locked while a thread writes into a machine's home. The thread continues when its task is cancelled, so a
/// rollback must wait for this lock.
pub type HomeLockGuard = OwnedMutexGuard<()>;

/// Writes the machine's key and name on a blocking thread.
pub async fn initialise(
    home: Home,
    request: InitRequest,
    at_work: HomeLockGuard,
) -> Result<InitResponse> {
    let work = move || {
        let _at_work = at_work;
        initialise::initialise(&home, &request)
    };
    let step = "generate its key";
    tokio::task::spawn_blocking(work).await.context(step)?.context(step)
}

/// Writes the cluster's data into the machine's home on a blocking thread.
pub async fn adopt(home: Home, bootstrap: BootstrapInfo, at_work: HomeLockGuard) -> Result<()> {
    let step = "write its cluster data";
    let work = move || {
        let _at_work = at_work;
        initialise::adopt(&home, &bootstrap, false)
    };
    tokio::task::spawn_blocking(work).await.context(step)?.map(drop).context(step)
}

/// Starts the supervisor of the agent in `home` in its own session. The supervisor writes
/// `agent/supervisor.json` before it starts the agent. Returns the offset in the log, in bytes, at which this
/// start begins.
pub fn start(home: &Home) -> Result<u64> {
    let step = "start its agent";
    let mut command = own_program(home, home, step)?;
    let log_start = std::fs::metadata(home.log_file()).map_or(0, |metadata| metadata.len());
    command.args(["agent", "supervise"]);
    run_apart(command, step)?;
    Ok(log_start)
}

/// The error in an agent's log after offset `start`, if the agent could not start.
pub fn startup_error_in(log: &Path, start: u64) -> Option<String> {
    let mut file = File::open(log).ok()?;
    file.seek(SeekFrom::Start(start)).ok()?;
    let mut text = String::new();
    file.take(FAULT_LENGTH_MAX).read_to_string(&mut text).ok()?;
    let fault = text.lines().find_map(|line| line.strip_prefix("error: "))?;
    Some(format!("its agent does not start: {fault}"))
}

/// Starts a separate process that destroys the machine `name`. Destroying it also ends the calling agent,
/// which runs in `own`. `operator` is the home that created the machine.
pub fn destroy_from_outside(operator: &Home, own: &Home, name: &Name) -> Result<()> {
    let step = "start its removal";
    let mut command = own_program(operator, own, step)?;
    let socket = format!("unix:{}", own.socket_file().display());
    command.args(["--connect", &socket, "destroy", name.as_str(), "--yes"]);
    // Its own process group, so that it survives the end of the agent's group.
    command.process_group(0);
    run_apart(command, step)
}

/// This program with `--home home`, logging to the log of the agent in `own`.
fn own_program(home: &Home, own: &Home, step: &'static str) -> Result<Command> {
    let log_path = own.log_file();
    rotate_log(&log_path).context(step)?;
    let log =
        OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path).context(step)?;
    let errors = log.try_clone().context(step)?;
    let mut command = Command::new(OWN_PROGRAM);
    command
        .arg0("raptor")
        .arg("--home")
        .arg(home.root())
        .env_remove("RAPTOR_HOME")
        .env_remove("RAPTOR_CLUSTER")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors);
    Ok(command)
}

/// The home for creating more machines. A local machine's home is inside the folder of all machines of its
/// computer, and the new homes must be there, too.
pub fn sibling_home(home: &Home) -> Home {
    let above = home.root().parent().and_then(Path::parent);
    let root = above.and_then(Path::parent);
    match root {
        Some(root) if above == Some(Home::new(root).machines_folder().as_path()) => Home::new(root),
        _ => home.clone(),
    }
}

fn run_apart(command: Command, step: &'static str) -> Result<()> {
    // tokio reaps the child if it ends before this program.
    let started = tokio::process::Command::from(command).spawn();
    started.map(drop).context(step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_of_a_local_machine_leads_to_the_home_that_contains_it() {
        assert_eq!(sibling_home(&Home::new("/h/machines/abc/local-1")), Home::new("/h"));
        assert_eq!(sibling_home(&Home::new("/var/lib/raptor")), Home::new("/var/lib/raptor"));
        assert_eq!(sibling_home(&Home::new("/")), Home::new("/"));
    }
}
