//! Destroys the expired machines of `spawn --ttl` from the host that created them. The members
//! cannot do that if none of them is running or can reach the driver.
//!
//! Each `spawn --ttl` writes an expiry file before it creates anything. A detached watcher process
//! locks that file until the machines are gone. If the watcher was killed, the next command starts
//! another.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use raptor_machines::compute::{self, LOCAL_DRIVER};
use raptor_machines::config::Home;
use raptor_machines::executor::{
    MachineOutcome, MachineToAdd, PendingCluster, destroy_instance, driver_settings,
};
use raptor_machines::recovery_key;
use raptor_model::{MachineAccess, MachineRecord, Name, RequestId, Timestamp};
use raptor_planner::fields;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_directory, write_atomic};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::connect::contexts::read_contexts;
use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, to_user_error};
use crate::interrupt::interrupt_channel;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::removal::Removal;
use crate::session::Session;

/// The drivers whose machines expire even if every raptor process on this host was killed.
const SELF_EXPIRING_DRIVERS: [&str; 3] = [LOCAL_DRIVER, "docker", "vagrant"];

/// How long after the expiry time the watcher destroys the machines. The delay lets the members do
/// it first. As a last resort, the machine stops itself (`MachineSpec::ends_at`).
const DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const TRIES_MAX: usize = 20;

/// The content of an expiry file: the machines of one `spawn --ttl`, and when they must be
/// destroyed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Expiry {
    cluster: Name,
    pub at: Timestamp,
    machines: Vec<RequestId>,
    compute_type: String,
    /// A copy of the driver's settings, because the document may be gone by then. `None` if only
    /// members can destroy the machines.
    settings: Option<Value>,
}

/// Fails if nothing could destroy machines of the compute type `name` at the end of their `ttl`,
/// should this command be killed.
pub(crate) fn check_ttl_enforceable(
    session: &Session,
    known: &ClusterSnapshot,
    name: &str,
    ttl: Duration,
) -> Result<(), CommandError> {
    let Some(entry) = known.config.compute_types.get(name) else { return Ok(()) };
    if SELF_EXPIRING_DRIVERS.contains(&entry.driver.as_str()) {
        return Ok(());
    }

    let setting = |key: &str| entry.parameters.get(key).and_then(Value::as_str);
    let secret = setting("token_secret").zip(known.document.as_ref());
    let is_shared =
        secret.is_some_and(|(secret, document)| fields::secret(secret).exists(document));
    // Local members use the plug-ins and files of this home.
    let is_helper = |record: &MachineRecord| {
        matches!(&record.access, Some(MachineAccess::Local { home }) if home.starts_with(&session.home))
            && record.node.is_some()
            && record.lifecycle.expires_at.is_none_or(|at| at > wall_clock().after(ttl))
    };
    let is_in_home = entry.driver == "plugin" || setting("token_file").is_some();
    if is_shared || (is_in_home && known.state.machines.values().any(is_helper)) {
        return Ok(());
    }

    let hint = if entry.driver == "plugin" {
        "run `raptor spawn --compute-type local` first, to add a permanent member that has the plug-in"
            .to_owned()
    } else {
        format!(
            "give the token to a running cluster first: `raptor secret set {name}`, then `raptor config set \
             compute_types.{name}.token_secret {name}`"
        )
    };
    let message =
        format!("--ttl would have no effect: no member could destroy these machines on {name}");
    Err(CommandError::user(message).with_hint(format!("{hint}; or leave out --ttl")))
}

impl Expiry {
    /// Returns the expiry of `jobs`, or `None` if they have no lifetime. All machines of one
    /// command share their lifetime and compute type.
    pub fn of(known: &ClusterSnapshot, jobs: &[MachineToAdd]) -> Option<Self> {
        let record = &jobs.first()?.record;
        let driver = known.config.compute_types.get(&record.compute_type)?.driver.as_str();
        let settings = driver_settings(&known.config, &record.compute_type).ok();
        Some(Self {
            cluster: known.cluster.clone(),
            at: record.lifecycle.expires_at?,
            machines: jobs.iter().map(|job| job.request_id).collect(),
            compute_type: record.compute_type.clone(),
            settings: if SELF_EXPIRING_DRIVERS.contains(&driver) { settings } else { None },
        })
    }

    fn path(&self, home: &Path) -> PathBuf {
        let first = self.machines.first().map_or_default(ToString::to_string);
        expiry_directory(home).join(format!(
            "{}.{first}.{}.json",
            self.cluster,
            self.machines.len()
        ))
    }

    /// Writes the expiry file unless it exists, and makes sure that a watcher runs.
    pub fn schedule(&self, session: &Session) -> Result<(), CommandError> {
        let path = self.path(&session.home);
        if !path.exists() {
            create_directory(&expiry_directory(&session.home))
                .map_err(|error| to_user_error(&error))?;
            let text = serde_json::to_vec(self).map_err(|error| to_user_error(&error))?;
            write_atomic(&path, &text).map_err(|error| to_user_error(&error))?;
        }
        start_watcher(session, &path)
            .map_err(|error| CommandError::file_operation("watch", &path, &error))
    }

    pub fn has_any_of(&self, jobs: &[MachineToAdd]) -> bool {
        jobs.iter().any(|job| self.machines.contains(&job.request_id))
    }

    /// Cancels the expiry if all machines were rolled back, and otherwise schedules it again.
    /// Creating the machines may have taken longer than their lifetime, so that the watcher has
    /// already exited.
    pub fn update_after_creation(&self, session: &Session, outcomes: &[MachineOutcome]) {
        let is_undone = |outcome: &MachineOutcome| {
            outcome.failure.as_ref().is_some_and(|failure| failure.rollback.left.is_empty())
        };
        if outcomes.iter().all(is_undone) {
            self.cancel(&session.home);
        } else if let Err(error) = self.schedule(session) {
            session.note(&error.render(false));
        }
    }

    fn cancel(&self, home: &Path) {
        // A leftover file is harmless: its machines are not found.
        let _ = fs::remove_file(self.path(home));
        let _ = fs::remove_dir(expiry_directory(home));
    }

    /// Returns a quiet session that confirms everything. It drops `--connect`, which may lead to
    /// another cluster of this name.
    fn unattended_session(&self, session: &Session) -> Session {
        let cluster = Some(self.cluster.clone());
        Session { cluster, connect: None, yes: true, ..session.quiet() }
    }

    /// Destroys the machines, and deletes the expiry file. `is_throwaway` is what a member last
    /// reported, for use if no member is reachable now.
    async fn destroy(&self, session: &Session, mut is_throwaway: bool) -> Result<(), CommandError> {
        let session = &self.unattended_session(session);
        if let Ok((removal, plan)) = Removal::plan_destroy_expired(session, &self.machines).await {
            is_throwaway = removal.is_throwaway();
            if !plan.steps.is_empty() {
                // The driver is asked again below, and `status` names a record that stays.
                let _ = removal.perform(session, &plan, interrupt_channel().1).await;
            }
        }

        if let Some(settings) = &self.settings {
            let directory = Home::new(&session.home).new_machines_directory();
            let driver = compute::create_driver(
                &self.compute_type,
                settings,
                &directory,
                compute::no_secrets(),
            );
            let driver = driver.map_err(|error| to_user_error(&error))?;
            for request_id in &self.machines {
                let destroyed = destroy_instance(driver.as_ref(), *request_id, None).await;
                destroyed.map_err(|error| to_user_error(&error).with_hint(error.hint()))?;
            }
            self.forget_machines(session, is_throwaway)?;
        }
        self.cancel(&session.home);
        Ok(())
    }

    /// Removes the expired machines from the records in raptor's home directory, and the cluster
    /// too if it has no other known machine. `is_throwaway` allows deleting the cluster's recovery
    /// key as well.
    fn forget_machines(&self, session: &Session, is_throwaway: bool) -> Result<(), CommandError> {
        let home = Home::new(&session.home);
        let mut contexts = read_contexts(session)?;
        let pending = PendingCluster::load(&home, &self.cluster)?;
        if let Some(mut pending) = pending.filter(|pending| !pending.machines.is_empty()) {
            pending.machines.retain(|request_id, _| !self.machines.contains(request_id));
            pending.save(&home)?;
            if pending.machines.is_empty() {
                // A host of an interrupted `slave` may have founded the cluster, and stays.
                let has_lasting_founder =
                    pending.founder.is_some_and(|founder| !self.machines.contains(&founder));
                let is_known = contexts.contexts.contains_key(&self.cluster);
                if !has_lasting_founder && (is_throwaway || !is_known) {
                    recovery_key::forget(&home, pending.cluster_id());
                }
                PendingCluster::forget(&home, &self.cluster);
            }
        }

        contexts.forget_deleted_sockets();
        let Some(context) = contexts.contexts.get_mut(&self.cluster) else { return Ok(()) };
        let stays = |endpoint: &Endpoint| match endpoint {
            Endpoint::Spawned { request_id, .. } => !self.machines.contains(request_id),
            _ => true,
        };
        context.connections.retain(stays);
        context.endpoints.retain(stays);
        if context.connections.is_empty() && context.endpoints.is_empty() {
            if is_throwaway && let Some(genesis) = &context.genesis {
                recovery_key::forget(&home, genesis.cluster_id());
            }
            contexts.remove_cluster(&self.cluster);
        }
        Ok(contexts.save_cluster(&session.home, &self.cluster)?)
    }
}

fn expiry_directory(home: &Path) -> PathBuf {
    home.join("expiry")
}

fn read(path: &Path) -> Option<Expiry> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Returns all expiries that have a readable file in `home`.
pub(crate) fn read_scheduled(home: &Path) -> impl Iterator<Item = Expiry> {
    let entries = fs::read_dir(expiry_directory(home)).into_iter().flatten().flatten();
    entries.filter_map(|entry| read(&entry.path()))
}

pub(crate) fn cancel_all(home: &Path, cluster: &Name) {
    for expiry in read_scheduled(home).filter(|expiry| expiry.cluster == *cluster) {
        expiry.cancel(home);
    }
}

/// Destroys the machines of `cluster` that expire at or before `limit`. Does nothing in a dry run.
pub(crate) async fn destroy_expired(
    session: &Session,
    cluster: &Name,
    limit: Timestamp,
) -> Result<(), CommandError> {
    if session.dry_run {
        return Ok(());
    }

    let due: Vec<Expiry> = read_scheduled(&session.home)
        .filter(|expiry| expiry.cluster == *cluster && expiry.at <= limit)
        .collect();
    for expiry in due {
        Box::pin(expiry.destroy(session, false)).await?;
    }
    Ok(())
}

/// Starts a watcher process for each expiry file whose watcher was killed.
pub fn restart_killed_watchers(session: &Session) {
    for expiry in read_scheduled(&session.home) {
        if let Err(error) = start_watcher(session, &expiry.path(&session.home)) {
            tracing::warn!(%error, "cannot start the process that destroys expired machines");
        }
    }
}

/// Starts a detached watcher for the expiry file at `path`, unless the file is gone or another
/// watcher has locked it.
fn start_watcher(session: &Session, path: &Path) -> std::io::Result<()> {
    if !File::open(path).is_ok_and(|file| file.try_lock().is_ok()) {
        return Ok(());
    }
    // Close inherited descriptors, because a calling script may wait for the pipes and locks that
    // it passed on.
    let mut command = Command::new("/bin/sh");
    command.args(["-c", r#"exec "$0" "$@" 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-"#]);
    command.arg(std::env::current_exe()?);
    command.arg("--home").arg(&session.home).args(["agent", "expire"]).arg(path);
    // Use a separate process group, because a job is cancelled by a signal to its whole group.
    command.process_group(0).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}

/// Runs the watcher: waits for the time in the expiry file at `path`, and destroys its machines.
/// Returns early if the file is deleted, or if another watcher has locked it.
///
/// # Errors
///
/// Fails if the file cannot be opened.
pub async fn run_watcher(session: &Session, path: &Path) -> Result<(), CommandError> {
    let file =
        File::open(path).map_err(|error| CommandError::file_operation("open", path, &error))?;
    let (Ok(()), Some(expiry)) = (file.try_lock(), read(path)) else { return Ok(()) };
    let mut next = expiry.at.after(DELAY);
    let session = &expiry.unattended_session(session);
    let mut is_throwaway = false;
    for _ in 0..TRIES_MAX {
        // Use the wall clock, which keeps running while the host is suspended.
        while path.try_exists().unwrap_or(true) && wall_clock() < next {
            // Ask shortly before the expiry, because the last member may destroy itself, and then
            // nobody could tell.
            if wall_clock().after(2 * POLL_INTERVAL) >= expiry.at
                && let Ok((removal, _)) =
                    Box::pin(Removal::plan_destroy_expired(session, &expiry.machines)).await
            {
                is_throwaway = removal.is_throwaway();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        if !path.exists() || Box::pin(expiry.destroy(session, is_throwaway)).await.is_ok() {
            break;
        }
        next = wall_clock().after(RETRY_INTERVAL);
    }
    Ok(())
}
