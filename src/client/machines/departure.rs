//! Plans `evict`, `destroy` and `prune`, and confirms them with the user.

use raptor_model::Name;
use raptor_planner::machines::remove::DestroyRequest;
use serde::Serialize;

use crate::change::PlannedChange;
use crate::confirm::confirm;
use crate::connect::agent;
use crate::connect::contexts::read_contexts;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::{CommandError, ErrorKind};
use crate::interrupt::Interrupt;
use crate::machines::compute_types::destroy_leftover_builders;
use crate::machines::evacuation::Evacuation;
use crate::machines::eviction::Eviction;
use crate::machines::removal::{self, Removal, RemovalPlan};
use crate::machines::{RunReport, TextPlan};
use crate::session::Session;

/// A description of what `evict` will do.
#[derive(Debug, Serialize)]
pub struct EvictPlan {
    /// The name of the cluster.
    pub cluster: Name,
    /// The member to evict, as the user named it.
    pub evict: String,
    /// The data that moves away or is lost.
    #[serde(flatten)]
    pub evacuation: Evacuation,
    /// The plan as text for the user.
    #[serde(skip)]
    pub lines: Vec<String>,
}

/// The result of `evict`.
#[derive(Debug, Serialize)]
pub struct Evicted {
    /// The evicted member, as the user named it.
    pub evicted: String,
}

/// Plans to evict the member `node`. With `force`, data that cannot move is given up.
///
/// # Errors
///
/// Fails if the member is unknown. The change fails if data would be lost.
pub async fn plan_member_eviction(
    session: &Session,
    node: String,
    force: bool,
) -> Result<PlannedChange<'_, EvictPlan, Evicted>, CommandError> {
    let connection = agent::open(session).await?;
    // Check the name before asking for confirmation.
    let eviction = Eviction::prepare(session, &connection, &node, force).await?;
    let cluster = connection.status.cluster.clone();
    let question = eviction.confirmation_prompt(&cluster);
    let lines = eviction.lines(&cluster);
    let failure = eviction.evacuation.check_removal_allowed().err();
    let plan =
        EvictPlan { cluster, evict: node.clone(), evacuation: eviction.evacuation.clone(), lines };
    Ok(PlannedChange::new(plan, async move {
        warn_if_cut_off(session, &connection);
        eviction.evacuation.check_removal_allowed()?;
        if !session.yes {
            for line in eviction.evacuation.lines() {
                session.alert(&line);
            }
        }
        confirm(session, &question).await?;

        for orphan in eviction.perform(session, &connection).await? {
            session.note(&orphan.to_string());
        }
        Ok(Evicted { evicted: node })
    })
    .with_predicted_failure(failure))
}

/// What `destroy` has found to do.
#[expect(clippy::large_enum_variant, reason = "a command has only one, and consumes it at once")]
pub enum DestroyWork<'a> {
    /// There is no cluster.
    Nothing,
    /// No member is reachable, because an earlier run was interrupted. The change uninstalls raptor
    /// from the remaining hosts.
    Remains(PlannedChange<'a, TextPlan, RunReport>),
    /// The normal case: the change destroys the requested machines.
    Machines(PlannedChange<'a, RemovalPlan, RunReport>),
}

/// Plans to destroy machines. For [`DestroyRequest::All`], it also removes what an interrupted run
/// has left.
///
/// # Errors
///
/// Fails if a machine is unknown, or if the cluster does not respond.
pub async fn plan_machine_destruction(
    session: &Session,
    request: DestroyRequest,
    force: bool,
    interrupt: Interrupt,
) -> Result<DestroyWork<'_>, CommandError> {
    let is_all = matches!(request, DestroyRequest::All);
    // An earlier `destroy --all` may have been interrupted: remove what it left.
    let clear_remains = async move |error: CommandError| {
        if is_all && error.kind() == ErrorKind::Remote {
            return removal::uninstall::plan_uninstall_over_ssh(session, error, force).await;
        }
        Err(error)
    };
    // With --force, a driver that fails must not keep the cluster from being forgotten.
    let is_nothing_left = async || match removal::uninstall::is_nothing_left(session).await {
        Err(_) if force => Ok(false),
        result => result,
    };

    let (removal, plan) = match Removal::plan_destroy(session, &request, force).await {
        Ok(planned) => planned,
        Err(_) if is_all && is_nothing_left().await? => {
            let name = session.cluster.as_ref().map_or_default(|name| format!(" {name}"));
            session.remark(&format!("there is no cluster{name}, so there is nothing to destroy"));
            return Ok(DestroyWork::Nothing);
        }
        Err(error) => return clear_remains(error).await.map(DestroyWork::Remains),
    };
    let described = removal.describe_plan(&plan);
    let failure = predicted_failure(&described);
    let change = PlannedChange::new(described, async move {
        match removal.perform(session, &plan, interrupt).await {
            Ok(report) => Ok(report),
            Err(error) => clear_remains(error).await?.perform.await,
        }
    });
    Ok(DestroyWork::Machines(change.with_predicted_failure(failure)))
}

/// Returns the error with which a removal stops because it would give up data.
fn predicted_failure(plan: &RemovalPlan) -> Option<CommandError> {
    plan.evacuation.as_ref()?.check_removal_allowed().err()
}

/// Destroys what interrupted image builds have left, and plans to remove the dead machines among
/// `nodes`. An empty list means all dead machines. Returns `None` if there were only such
/// leftovers, and no cluster.
///
/// # Errors
///
/// Fails if a machine is unknown, or if the cluster does not respond.
pub async fn prune(
    session: &Session,
    nodes: Vec<String>,
    force: bool,
    interrupt: Interrupt,
) -> Result<Option<PlannedChange<'_, RemovalPlan, RunReport>>, CommandError> {
    let left = destroy_leftover_builders(session, session.ui.progress(), interrupt.clone()).await?;
    if left > 0 {
        let done = if session.dry_run { "would destroy" } else { "destroyed" };
        session.note(&format!("{done} {left} machines that interrupted image builds left behind"));
        if read_contexts(session)?.contexts.is_empty() {
            return Ok(None);
        }
    }

    let (removal, plan) = Removal::plan_prune(session, nodes, force).await?;
    let described = removal.describe_plan(&plan);
    let failure = predicted_failure(&described);
    let perform = async move { removal.perform(session, &plan, interrupt).await };
    Ok(Some(PlannedChange::new(described, perform).with_predicted_failure(failure)))
}
