//! Turns a request into a plan, and executes the plan: the command line's side of the planner and the
//! executor.

pub mod apps;
mod changed_addresses;
pub(in crate::cli) mod cluster_snapshot;
pub mod compute_type_summary;
pub mod confirm;
mod direct_check;
pub mod image;
mod initial_settings;
pub mod inventory;
pub(crate) mod join;
pub(crate) mod join_as_root;
pub(crate) mod local_hooks;
#[allow(clippy::doc_markdown)]
pub mod machine_options;
pub mod plan_execution;
mod removal;
pub(crate) mod restart_agents;
mod save_contexts;
pub(crate) mod survivors;
pub mod uninstall_hosts;
pub mod volumes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::Home;
use raptor_machines::executor::job::machine_jobs;
use raptor_machines::executor::{
    ExecutorContext, ExecutorSettings, MachineExecutor, MachineFailure, MachineOutcome,
    PendingCluster, failure,
};
use raptor_model::{Name, Plan, Progress, RequestId};
use raptor_planner::machines::{slave, spawn};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::files::OWN_PROGRAM;

use crate::cli::error::{CliError, ErrorKind};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;
use crate::cli::operations::plan_execution::{
    MachineResult, Operation, RunReport, SlaveRequest, SpawnRequest,
};

pub use image::ImageRequest;
pub use machine_options::MachineOptions;
pub use plan_execution::{JoinOptions, RunResult, SlaveTarget};

/// Maximum number of machines per `spawn`.
const SPAWN_COUNT_MAX: usize = 1000;

/// A machine that does not become a member within this time counts as failed.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Machines destroyed in parallel.
const RETIRE_CONCURRENT: usize = 32;

/// Plans `request`. Changes nothing.
///
/// # Errors
/// The cluster cannot be asked, or the request is not possible there.
pub async fn plan(globals: &GlobalOptions, request: &Operation) -> Result<Plan, CliError> {
    if let Operation::Join(options) = request {
        return Ok(join::plan(globals, options).await);
    }
    let mut known = ClusterSnapshot::find(globals, request).await?;
    if let Operation::Slave(request) = request {
        changed_addresses::settle(globals, &mut known, request).await;
    }
    if matches!(request, Operation::Prune(_)) {
        direct_check::check(globals, &mut known).await;
    }
    if known.connection.is_none() && known.world.is_founded {
        globals.note("no member answers; using the machines that the compute types list");
    }
    let unfulfilled = unfulfilled_requests(globals, &known, request)?;
    let drawn = std::iter::repeat_with(request_id).map_while(Result::ok);
    let mut request_ids = unfulfilled.into_iter().chain(drawn);
    let cluster = known.cluster.clone();
    match request {
        Operation::Spawn(request) => {
            let wanted = spawn_request(&known, request, cluster);
            check_known("compute type", &wanted.compute_type, known.config.compute_types.keys())?;
            check_known("server type", &wanted.server_type, known.config.server_types.keys())?;
            let plan = spawn::plan_spawn(&wanted, &known.world, &mut request_ids);
            let plan = plan.map_err(|error| user(&error))?;
            initial_settings::announce(globals, &plan).map(|()| plan)
        }
        Operation::Slave(request) => {
            let wanted = slave_request(&known, request, cluster);
            for name in request.targets.iter().filter_map(|target| target.server_type.as_ref()) {
                check_known("server type", name, known.config.server_types.keys())?;
            }
            let plan = slave::plan_slave(&wanted, &known.world, &mut request_ids);
            let plan = plan.map_err(|error| user(&error))?;
            initial_settings::announce(globals, &plan).map(|()| plan)
        }
        Operation::Destroy(request) => removal::plan_destroy(globals, &known, request),
        Operation::Prune(request) => removal::plan_prune(globals, &known, request),
        Operation::Join(options) => Ok(join::plan(globals, options).await),
    }
}

/// The machine requests of an interrupted cluster creation. With the same requests, the next try finds
/// the machines that exist already.
fn unfulfilled_requests(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    request: &Operation,
) -> Result<Vec<RequestId>, CliError> {
    let Operation::Spawn(request) = request else { return Ok(Vec::new()) };
    if known.connection.is_some() {
        return Ok(Vec::new());
    }
    let earlier = PendingCluster::load(&Home::new(&globals.home), &known.cluster)?;
    let wanted = request.compute_type.as_ref().unwrap_or(&known.config.default_compute_type);
    let mut requests: Vec<_> =
        earlier.map(|earlier| earlier.machines).unwrap_or_default().into_iter().collect();
    requests.retain(|(_, record)| record.compute_type == *wanted);
    requests.sort_by(|left, right| left.1.name.cmp(&right.1.name));
    Ok(requests.into_iter().map(|(request_id, _)| request_id).collect())
}

/// Refuses an unknown name before anything is started.
fn check_known<'k>(
    noun: &str,
    name: &str,
    known: impl IntoIterator<Item = &'k String>,
) -> Result<(), CliError> {
    let known: Vec<&str> = known.into_iter().map(String::as_str).collect();
    if known.contains(&name) {
        return Ok(());
    }
    let hint = format!("choose one of {}", known.join(", "));
    Err(CliError::unknown(noun, name, known, &hint))
}

fn user(error: &dyn std::error::Error) -> CliError {
    CliError::caused(ErrorKind::User, error)
}

fn request_id() -> Result<RequestId, clock::RandomError> {
    clock::random().map(RequestId::from_bytes)
}

fn spawn_request(
    known: &ClusterSnapshot,
    request: &SpawnRequest,
    cluster: Name,
) -> spawn::SpawnRequest {
    let config = &known.config;
    let compute_type = request.compute_type.clone();
    let server_type = request.server_type.clone();
    spawn::SpawnRequest {
        compute_type: compute_type.unwrap_or_else(|| config.default_compute_type.clone()),
        server_type: server_type.unwrap_or_else(|| config.default_server_type.clone()),
        count: usize::try_from(request.count).unwrap_or(SPAWN_COUNT_MAX),
        count_max: SPAWN_COUNT_MAX,
        name: request.name.clone(),
        labels: request.labels.clone(),
        ttl_ms: request.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        provision: request.provision,
        join: request.join,
        cluster,
    }
}

fn slave_request(
    known: &ClusterSnapshot,
    request: &SlaveRequest,
    cluster: Name,
) -> slave::SlaveRequest {
    let targets = request.targets.iter().map(|target| slave::SlaveTarget {
        destination: target.destination.clone(),
        via: target.via.clone(),
        name: target.name.clone(),
        server_type: target.server_type.clone(),
        labels: target.labels.clone(),
    });
    slave::SlaveRequest {
        targets: targets.collect(),
        server_type: known.config.default_server_type.clone(),
        provision: request.provision,
        join: request.join,
        cluster,
    }
}

/// Executes `plan`. Returns one outcome per machine.
///
/// # Errors
/// Nothing was started.
pub async fn perform(
    globals: &GlobalOptions,
    request: &Operation,
    plan: Plan,
    progress: Arc<dyn Progress>,
    interrupt: Interrupt,
) -> Result<RunReport, CliError> {
    let known = match request {
        // The cluster to join is not the one that this home knows.
        Operation::Join(_) => ClusterSnapshot::nothing(globals)?,
        _ => ClusterSnapshot::find(globals, request).await?,
    };
    let settings = settings(globals, &known, request);
    let executor = MachineExecutor::new(ExecutorContext {
        home: Home::new(&globals.home),
        cluster: known.cluster.clone(),
        config: known.config.clone(),
        modules: known.modules.clone(),
        secrets: known.secrets(globals)?,
        settings,
        progress,
        interrupt: interrupt.into_watch(),
    });
    if let Operation::Join(options) = request {
        return join::join(globals, options, &executor).await.map(RunReport::from);
    }
    let client = known.connection.as_ref().map(|connection| connection.client.clone());
    if matches!(request, Operation::Destroy(_) | Operation::Prune(_)) {
        return removal::destroy_machines(globals, request, &plan, &known, &executor, client).await;
    }
    let jobs = machine_jobs(&plan, &known.world.machines, wall_clock());
    let records = jobs.iter().map(|job| (job.request_id, job.record.clone())).collect();
    let built = executor.build(jobs, client).await?;
    built.notes.iter().for_each(|note| globals.note(note));
    save_contexts::remember(globals, &built, known.connection.as_ref());
    // For a restored cluster, the user has the key already, and the backup contains the settings.
    if known.connection.is_none() && globals.assumed_document.is_none() {
        initial_settings::write(globals, built.client.as_ref()).await;
        save_contexts::print_recovery_key(globals, &built);
    }
    // If there are none, the caller asks again, and reports why no member answers.
    let members = built.members;
    let hooks = &known.config.hooks;
    local_hooks::run_hooks(globals, hooks, &records, &built.outcomes, members.as_deref()).await;
    let outcomes = built.outcomes.into_iter().map(outcome).collect();
    Ok(RunReport { outcomes, members })
}

fn settings(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    request: &Operation,
) -> ExecutorSettings {
    let mut settings = ExecutorSettings {
        concurrent: usize::from(known.config.spawn.concurrent),
        identity_file: None,
        sudo_password: globals.sudo_password.clone(),
        force: false,
        binary: PathBuf::from(OWN_PROGRAM),
        member: None,
    };
    match request {
        Operation::Slave(request) => {
            settings.concurrent = request.concurrent;
            settings.identity_file.clone_from(&request.identity_file);
            settings.force = request.force;
        }
        Operation::Destroy(_) | Operation::Prune(_) => settings.concurrent = RETIRE_CONCURRENT,
        Operation::Spawn(_) | Operation::Join(_) => {}
    }
    settings
}

fn outcome(outcome: MachineOutcome) -> MachineResult {
    let machine = outcome.machine;
    let Some(MachineFailure { error, rollback }) = outcome.failure else {
        let (step, details) = (outcome.summary, outcome.notes);
        return MachineResult { machine, step, details, ..MachineResult::default() };
    };
    let (exit_status, last_lines) = failure::output(&error);
    let mut details = Vec::new();
    details.extend(exit_status.map(|status| format!("exit status {status}")));
    details.extend(last_lines.iter().map(|line| format!("| {line}")));
    details.extend(rollback.undone.iter().map(|what| format!("rolled back: {what}")));
    details.extend(rollback.left.iter().map(|what| format!("not rolled back: {what}")));
    MachineResult {
        machine,
        step: failure::step(&error),
        error: Some(failure::cause(&error)),
        hint: failure::hint(&error),
        details,
        is_interrupted: failure::is_interrupted(&error),
        is_rolled_back: rollback.left.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_compute_type_is_refused_with_suggestions() {
        let known = ["docker".to_owned(), "local".to_owned()];
        assert!(check_known("compute type", "local", &known).is_ok());
        let message = |name| check_known("compute type", name, &known).unwrap_err().render(false);
        assert!(message("dcker").contains("did you mean \"docker\"?"), "{}", message("dcker"));
        assert!(message("cloud").contains("choose one of docker, local"), "{}", message("cloud"));
    }
}
