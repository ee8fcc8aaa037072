//! Creates machines and adds them to the cluster.

use std::time::Duration;

use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::{Labels, Name, Role};
use raptor_planner::machines::spawn::SpawnRequest;

use crate::error::CommandError;
use crate::interrupt::Interrupt;
use crate::machines::addition::Addition;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::{self, MachineChange, expiry, keep, needs, pool};
use crate::session::Session;

/// The options of `raptor spawn`.
pub struct SpawnOptions {
    /// The compute type that creates the machines. `None` uses the default of the configuration.
    pub compute_type: Option<String>,
    /// The server type to provision. `None` uses the default of the configuration.
    pub server_type: Option<String>,
    /// The number of machines to create.
    pub count: usize,
    /// The number of machines that a new rule keeps running (`--keep`). `None` adds no rule.
    pub keep: Option<u32>,
    /// The name of the machine, or the stem of several names. `None` generates names.
    pub name: Option<Name>,
    /// The labels that each new member gets.
    pub labels: Labels,
    /// Whether the machines become full members or workers.
    pub role: Role,
    /// The lifetime after which the machines are destroyed. `None` keeps them.
    pub ttl: Option<Duration>,
    /// Whether to install the modules of the server type.
    pub provision: bool,
    /// Whether to install the agent and let the machines join the cluster.
    pub join: bool,
}

/// Plans to create machines.
///
/// # Errors
///
/// Fails if the compute type cannot provide the machines, or if the cluster does not respond.
pub async fn plan(
    session: &Session,
    options: SpawnOptions,
    interrupt: Interrupt,
) -> Result<MachineChange<'_>, CommandError> {
    let addition = Addition::for_spawn(session).await?;
    let request = SpawnRequest {
        count: options.count,
        name: options.name,
        labels: options.labels,
        role: options.role,
        ttl_ms: options.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        provision: options.provision,
        join: options.join,
        ..addition.spawn_request(options.compute_type, options.server_type)
    };

    let ClusterSnapshot { config, modules, .. } = &addition.snapshot;
    if request.provision {
        needs::check_types_fit(
            session,
            config,
            modules,
            request.compute_type.as_str(),
            request.server_type.as_str(),
        )
        .await?;
    }
    let known = &addition.snapshot;
    if let Some(ttl) = options.ttl {
        expiry::check_ttl_enforceable(session, known, &request.compute_type, ttl)?;
    }
    if known.connection.is_some() {
        let name = &known.cluster;
        session.remark(&format!(
            "adding to the existing cluster {name}; use `-c NAME` to create a separate cluster"
        ));
    }

    if let Some(min) = options.keep {
        return keep::spawn_and_keep(session, addition, request, min, interrupt).await;
    }
    if request.compute_type == POOL_COMPUTE_TYPE {
        return pool::spawn::plan(session, known, &request, interrupt).await;
    }
    let plan = addition.plan_spawn(session, &request)?;
    let failure = addition.predict_failure(session, &plan, &interrupt).await?;
    Ok(machines::change_from_plan(session, plan, async move |plan| {
        let mut report = addition.perform(session, &plan, request.join, interrupt).await?;
        if report.is_new_cluster && request.count == 1 {
            report.advice = Some(how_to_get_three(&request, options.ttl));
        }
        Ok(report)
    })
    .with_predicted_failure(failure))
}

fn how_to_get_three(request: &SpawnRequest, ttl: Option<Duration>) -> String {
    let ttl = ttl.map_or_default(|ttl| format!(" --ttl {}s", ttl.as_secs()));
    format!(
        "this cluster has one machine. To get three, run:\n  \
         raptor spawn --compute-type {} --server-type {} --count 2{ttl}\n\
         `spawn --keep 3` starts a cluster with three machines, and replaces those that die",
        request.compute_type, request.server_type
    )
}
