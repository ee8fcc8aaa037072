//! Plans and executes what removes machines: `destroy` and `prune`.

use std::time::Duration;

use raptor_api::{ApiClient, DocumentChange, WriteRequest};
use raptor_machines::executor::{DestroyContext, MachineExecutor};
use raptor_model::{Name, Plan};
use raptor_planner::machines::remove;
use raptor_sys::clock::wall_clock;

use crate::cli::connect::Endpoint;
use crate::cli::connect::reconnect_members::warn_if_cut_off;
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;
use crate::cli::operations::plan_execution::{
    DestroyRequest, MachineResult, Operation, PruneRequest, RunReport,
};
use crate::cli::operations::{BOOT_TIMEOUT, outcome, user};

/// Plans `destroy`, and warns of rules that replace the machines.
pub(super) fn plan_destroy(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    request: &DestroyRequest,
) -> Result<Plan, CliError> {
    let wanted = if request.all {
        remove::DestroyRequest::All
    } else {
        remove::DestroyRequest::Named(request.nodes.clone())
    };
    let plan = remove::plan_destroy(&wanted, &known.world)
        .map_err(|error| user(&error).with_hint("`raptor members` lists all members"))?;
    for replacement in remove::replacements(&plan, &known.world, &known.config.rules) {
        globals.note(&replacement);
    }
    if let Some(connection) = known.connection.as_ref().filter(|_| !request.all) {
        warn_if_cut_off(globals, connection);
    }
    Ok(plan)
}

/// Plans `prune`, and names what may return.
pub(super) fn plan_prune(
    globals: &GlobalOptions,
    known: &ClusterSnapshot,
    request: &PruneRequest,
) -> Result<Plan, CliError> {
    let wanted = remove::PruneRequest {
        names: request.nodes.clone(),
        force: request.force,
        dead_for: BOOT_TIMEOUT,
        restart_timeout: Duration::from_millis(known.config.fleet.replace_stopped_after_ms),
        now: wall_clock(),
    };
    let pruned = remove::plan_prune(&wanted, &known.world)
        .map_err(|error| user(&error).with_hint(prune_hint(&error)))?;
    pruned.kept.iter().for_each(|why| globals.note(why));
    Ok(pruned.plan)
}

fn prune_hint(error: &remove::PruneError) -> String {
    let remove::PruneError::MayBeCutOff { missed, .. } = error else {
        return "`raptor members` lists all members".to_owned();
    };
    let names: Vec<&str> = missed.iter().map(Name::as_str).collect();
    format!(
        "`raptor --connect USER@HOST prune` asks another member; `raptor prune --force {}` removes them \
         anyway: if they run, this cluster goes on without them",
        names.join(" ")
    )
}

/// Evicts members and destroys machines. First stops the rules that would replace all of them.
pub(super) async fn destroy_machines(
    globals: &GlobalOptions,
    request: &Operation,
    plan: &Plan,
    known: &ClusterSnapshot,
    machines: &MachineExecutor,
    client: Option<ApiClient>,
) -> Result<RunReport, CliError> {
    let Some(cluster_id) = known.cluster_id else {
        return Err(CliError::user("there is no cluster to remove machines from"));
    };
    let (executor, client) = match known.other_member(globals, plan).await {
        Some(other) => (Some(other.status.node), Some(other.client)),
        None => (known.world.executor, client),
    };
    // After an interrupted `destroy --all` the fleet is still paused.
    let has_rules = !known.config.rules.is_empty() || known.config.fleet.paused;
    if matches!(request, Operation::Destroy(DestroyRequest { all: true, .. }))
        && has_rules
        && let Some(client) = &client
    {
        end_rules(&client).await?;
    }
    let context = DestroyContext {
        plan,
        known: &known.world.machines,
        cluster: cluster_id,
        executor,
        ends_cluster: known.ends_with(plan),
        has_rules,
        uninstalls: matches!(request, Operation::Destroy(_)),
        own: known.own(globals),
    };
    let outcomes = machines.destroy_all(&context, client).await;
    let untold = known.forget(globals, plan, &outcomes);
    let untold = untold.iter().map(|endpoint| untold_host(endpoint, &known.cluster));
    Ok(outcomes.into_iter().map(outcome).chain(untold).collect::<Vec<_>>().into())
}

/// A host that may still be a member of a cluster that ended while no member answered.
fn untold_host(endpoint: &Endpoint, cluster: &Name) -> MachineResult {
    MachineResult {
        machine: endpoint.to_string(),
        step: "tell it that the cluster ends".to_owned(),
        error: Some(
            "no member answers; it may still follow the rules and create machines".to_owned(),
        ),
        hint: Some(format!(
            "run `raptor destroy --all` again when it answers, or `sudo raptor clean` there; if it is gone \
             for good, `raptor context rm {cluster}`"
        )),
        ..MachineResult::default()
    }
}

/// Removes the rules, so that no member replaces what `destroy --all` removes. The fleet is paused, too: a
/// member that returns later may have changed a rule meanwhile.
async fn end_rules(client: &ApiClient) -> Result<(), CliError> {
    let unset = |path: &str| DocumentChange::Unset { path: path.to_owned() };
    let pause = DocumentChange::Set { path: "config.fleet.paused".to_owned(), value: true.into() };
    let write = |changes| async move {
        let note = "destroy --all: remove the rules".to_owned();
        client.write(&WriteRequest { note, changes }).await
    };
    let mut written = write(vec![unset("config.rules"), pause.clone()]).await;
    if written.as_ref().is_err_and(|error| !error.is_agent_gone()) {
        // A value that is not an object would be in the way, and has no meaning.
        written = write(vec![unset("config.rules"), unset("config.fleet"), pause]).await;
    }
    match written {
        Err(error) if !error.is_agent_gone() => Err(user(&error)),
        _ => Ok(()),
    }
}
