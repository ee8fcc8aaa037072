//! Plans the removal of machines. `destroy` evicts members and destroys their machines. `prune`
//! does that for members that have been dead for long enough.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::display::{abridged_list, format_duration};
use raptor_model::{
    DEFAULT_RULE, MachineRecord, Name, NodeId, Plan, PlanAction, Purpose, Role, ScalingRules,
    Selectable, Status, Timestamp, is_mass_failure,
};

use crate::machines::cluster_state::{
    ClusterState, DirectCheckResult, KnownMember, MachineRef, ResolveError,
};

/// The maximum number of names in one message.
const NAMES_MAX: usize = 8;

/// The error for a plan that would remove the last full member while workers remain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "that would leave only workers, which cannot manage the cluster; add a full member first, or destroy \
     the cluster with `raptor destroy --all`"
)]
pub struct OnlyWorkersLeft;

/// Checks that `plan` leaves a full member, or no member at all.
///
/// # Errors
///
/// Fails if all remaining members would be workers.
pub fn check_full_member_stays(plan: &Plan, cluster: &ClusterState) -> Result<(), OnlyWorkersLeft> {
    let is_evicted = |node: &NodeId| {
        let mut actions = plan.steps.iter().map(|step| &step.action);
        actions.any(|action| matches!(action, PlanAction::Evict { node: gone, .. } if gone == node))
    };
    let mut left = cluster.members.iter().filter(|(node, _)| !is_evicted(node)).peekable();
    if left.peek().is_some() && left.all(|(_, member)| !member.role.may(Purpose::ServeOperator)) {
        return Err(OnlyWorkersLeft);
    }
    Ok(())
}

/// The machines that `raptor destroy` removes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestroyRequest {
    /// The machines with these names or ids.
    Named(Vec<String>),
    /// Every machine and member, which dissolves the cluster.
    All,
}

/// Plans `raptor destroy`. Machines that raptor did not create are evicted and forgotten, not
/// destroyed.
///
/// # Errors
///
/// Fails without planning anything if any name is unknown or ambiguous.
pub fn plan_destroy(
    request: &DestroyRequest,
    cluster: &ClusterState,
) -> Result<Plan, ResolveError> {
    let named = match request {
        DestroyRequest::All => cluster.machine_refs(),
        DestroyRequest::Named(texts) => {
            texts.iter().map(|text| cluster.resolve(text)).collect::<Result<_, _>>()?
        }
    };

    // In this order, the executor comes last and no machine comes twice.
    let mut plan = Plan::default();
    for subject in &cluster.machine_refs() {
        if named.contains(subject) {
            cluster.plan_removal(&mut plan, subject, "destroy requested", true);
        } else if let Some(host) = cluster.live_host_of_stand_in(subject)
            && named.contains(&host)
        {
            // No other member could remove it later.
            cluster.plan_removal(
                &mut plan,
                subject,
                &format!("it is a stand-in inside {}", host.name),
                true,
            );
        }
    }
    Ok(plan)
}

/// The arguments and settings of `raptor prune`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PruneRequest {
    /// The names or ids of the machines to prune. An empty list selects all dead machines.
    pub names: Vec<String>,
    /// Whether to also prune members that may come back. If the member that runs the command may
    /// itself be cut off from the cluster, this works only together with `names`.
    pub force: bool,
    /// How long a member must have been dead, or a machine without a member must have existed, to
    /// be pruned.
    pub dead_for: Duration,
    /// How long to wait for a member that announced a restart.
    pub restart_timeout: Duration,
    /// The current wall-clock time, from which the age of machines is computed.
    pub now: Timestamp,
}

/// The result of planning `raptor prune`.
#[derive(Debug, Default)]
pub struct PrunePlan {
    /// The steps that remove the dead machines.
    pub plan: Plan,
    /// One sentence for each member that is not pruned because it may return.
    pub kept: Vec<String>,
}

/// The reason why `raptor prune` removes nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PruneError {
    /// A name is unknown or ambiguous.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The user named a member that is alive.
    #[error("{0} is alive; run `raptor destroy {0}` to remove it")]
    Alive(Name),
    /// At least half of the members are unreachable from the executor, which may therefore be cut
    /// off itself.
    #[error(
        "{executor} cannot reach {} of the {members} members: they may be healthy, and {executor} itself \
         may be cut off",
        .missed.len()
    )]
    MayBeCutOff {
        /// The name of the member that would execute the plan.
        executor: String,
        /// The members that the executor considers failed.
        missed: Vec<Name>,
        /// The total number of members.
        members: usize,
    },
}

/// Plans the removal of members that have failed, have left or were never seen, and of machines
/// that should have a member and have none. Running and suspected members stay, as do the executor
/// and machines that were never meant to join.
///
/// # Errors
///
/// Fails if a name is unknown or ambiguous, or names a member that is alive. Also fails if the
/// executor may be cut off from the cluster, unless the request has both names and `force`.
pub fn plan_prune(request: &PruneRequest, cluster: &ClusterState) -> Result<PrunePlan, PruneError> {
    let mut named = Vec::new();
    for text in &request.names {
        named.push(cluster.resolve(text)?);
    }

    let mut pruned = PrunePlan::default();
    for subject in cluster.machine_refs() {
        let is_named = named.contains(&subject);
        if !named.is_empty() && !is_named {
            continue;
        }

        let member = subject.node.and_then(|node| cluster.members.get(&node));
        let is_executor = subject.node.is_some() && subject.node == cluster.executor;
        let is_alive = member.is_some_and(KnownMember::is_alive);
        if is_named && (is_executor || is_alive) {
            return Err(PruneError::Alive(subject.name));
        }
        if is_executor {
            continue;
        }

        let is_forced = is_named || request.force;
        if !is_forced
            && let Some(member) = member
            && let Some(reason) = return_reason(request, member)
        {
            let name = &subject.name;
            pruned.kept.push(format!(
                "{name} is kept: {reason}; run `raptor prune {name}` to remove it now"
            ));
            continue;
        }
        if let Some(reason) = prune_reason(request, cluster, &subject, is_named) {
            cluster.plan_removal(&mut pruned.plan, &subject, &reason, false);
        }
    }

    let is_explicit = request.force && !named.is_empty();
    if !is_explicit && !pruned.plan.steps.is_empty() {
        check_not_cut_off(cluster)?;
    }
    Ok(pruned)
}

/// Fails if the executor may be cut off from the cluster, because all healthy members would then
/// look dead to it.
fn check_not_cut_off(cluster: &ClusterState) -> Result<(), PruneError> {
    let is_missed = |member: &&KnownMember| {
        member.status == Status::Failed && member.checked != DirectCheckResult::NotRunning
    };
    let missed: Vec<Name> =
        cluster.members.values().filter(is_missed).map(|member| member.name.clone()).collect();
    if !is_mass_failure(missed.len(), cluster.members.len()) {
        return Ok(());
    }

    let executor = cluster.executor.and_then(|node| cluster.members.get(&node));
    let executor = executor.map_or("the connected member", |member| member.name.as_str());
    Err(PruneError::MayBeCutOff {
        executor: executor.to_owned(),
        missed,
        members: cluster.members.len(),
    })
}

/// Returns why an unreachable member may come back, or `None` if nothing suggests that it will.
fn return_reason(request: &PruneRequest, member: &KnownMember) -> Option<String> {
    if member.is_alive() {
        return None;
    }
    if member.checked == DirectCheckResult::Reachable {
        return Some(
            "its agent is reachable from this computer, but not from the other members".to_owned(),
        );
    }
    let since = member.restarting_for.filter(|since| *since < request.restart_timeout)?;
    Some(format!("it was shut down {} ago and may be restarting", format_duration(since)))
}

/// Returns why `subject` is pruned, or `None` if it stays.
fn prune_reason(
    request: &PruneRequest,
    cluster: &ClusterState,
    subject: &MachineRef,
    is_named: bool,
) -> Option<String> {
    if let Some(member) = subject.node.and_then(|node| cluster.members.get(&node)) {
        return member_reason(request, member, is_named);
    }
    let (_, record) = cluster.record(subject)?;
    machine_reason(request, record)
}

fn member_reason(request: &PruneRequest, member: &KnownMember, is_named: bool) -> Option<String> {
    if !is_named && member.status_for.is_some_and(|since| since < request.dead_for) {
        return None;
    }
    let ago = member.status_for.or(member.restarting_for);
    let ago = ago.map_or_default(|since| format!(" {} ago", format_duration(since)));
    match member.status {
        Status::Failed => Some(format!("failed{ago}")),
        Status::Left => Some(format!("left{ago}")),
        Status::Booting => Some(format!("joined{ago} and never seen")),
        Status::Alive | Status::Suspect => None,
    }
}

fn machine_reason(request: &PruneRequest, record: &MachineRecord) -> Option<String> {
    let age = request.now.since(record.created_at);
    if age < request.dead_for || !record.is_meant_to_join() {
        return None;
    }
    Some(match record.node {
        Some(_) => "its member was evicted".to_owned(),
        None => format!("requested {} ago and never joined", format_duration(age)),
    })
}

/// A member as a rule's selector sees it. Its attributes come from its machine's record, if there
/// is one.
struct SelectableMember<'w> {
    record: Option<&'w MachineRecord>,
    role: Role,
}

impl Selectable for SelectableMember<'_> {
    fn attribute(&self, key: &str) -> Option<String> {
        let record = self.record?;
        match key {
            "compute_type" => Some(record.compute_type.clone()),
            "server_type" => Some(record.server_type.clone()),
            label => record.labels.get(label).cloned(),
        }
    }

    fn role(&self) -> Role {
        self.role
    }
}

/// Returns a warning for each rule that would replace the machines that `plan` removes. Each
/// warning says how to prevent that.
pub fn replacement_warnings(
    plan: &Plan,
    cluster: &ClusterState,
    rules: &ScalingRules,
) -> Vec<String> {
    let evicted = plan.steps.iter().filter_map(|step| match &step.action {
        PlanAction::Evict { node, .. } => Some(*node),
        _ => None,
    });
    let going: BTreeSet<NodeId> = evicted.collect();
    let records = cluster.machines.values().filter_map(|record| Some((record.node?, record)));
    let records: BTreeMap<NodeId, &MachineRecord> = records.collect();

    let mut messages = Vec::new();
    for (name, rule) in rules {
        let counts = |node: &NodeId| {
            rule.counts(&SelectableMember {
                record: records.get(node).copied(),
                role: cluster.members[node].role,
            })
        };
        let running = cluster.members.iter().filter(|(_, member)| member.status == Status::Alive);
        let (gone, left): (Vec<NodeId>, Vec<NodeId>) =
            running.map(|(node, _)| *node).filter(counts).partition(|node| going.contains(node));
        if gone.is_empty() || left.is_empty() || left.len() >= rule.min as usize {
            continue;
        }

        let min = rule.min;
        let left = left.len();
        let rule_flag =
            if name == DEFAULT_RULE { String::new() } else { format!(" --rule {name}") };
        messages.push(format!(
            "rule {name} wants {min} machines, so each removed machine will be replaced; run `raptor \
             scale {left}{rule_flag}` first to prevent that"
        ));
    }
    messages
}

/// Returns a warning for each server type whose software stays on machines from which `plan`
/// uninstalls raptor.
pub fn leftover_software_warnings(
    plan: &Plan,
    cluster: &ClusterState,
    has_modules: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut by_type = BTreeMap::<&str, Vec<&Name>>::new();
    for step in &plan.steps {
        if let PlanAction::Forget { request_id, name, uninstalls: true } = &step.action
            && let Some(record) = cluster.machines.get(request_id)
            && has_modules(&record.server_type)
        {
            by_type.entry(&record.server_type).or_default().push(name);
        }
    }
    let message = |(server_type, names)| {
        format!(
            "the software that the server type {server_type} installed stays on {}, with its data, and \
             keeps running; stop or remove it there if you do not need it",
            abridged_list(names, NAMES_MAX)
        )
    };
    by_type.into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::ScalingRule;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::machines::cluster_state::{DirectCheckResult, KnownMember};

    #[test]
    fn destroy_warns_when_a_rule_will_replace_the_machine() {
        let member = |number: u64| {
            let name = format!("web-{number}").parse().unwrap();
            let member = KnownMember {
                role: Role::Full,
                name,
                status: Status::Alive,
                status_for: None,
                restarting_for: None,
                checked: DirectCheckResult::Unknown,
                stand_in_host: None,
            };
            (key(number).node_id(), member)
        };
        let cluster =
            ClusterState { members: (1..=3).map(member).collect(), ..ClusterState::default() };
        let warnings = |min, request| {
            let rules =
                [("default".to_owned(), ScalingRule { min, ..ScalingRule::default() })].into();
            replacement_warnings(&plan_destroy(&request, &cluster).unwrap(), &cluster, &rules)
        };
        let one = || DestroyRequest::Named(vec!["web-2".to_owned()]);
        let expected = "rule default wants 3 machines, so each removed machine will be replaced; run `raptor scale \
             2` first to prevent that";
        assert_eq!(warnings(3, one()), [expected]);
        assert!(warnings(2, one()).is_empty(), "enough are left");
        assert!(warnings(3, DestroyRequest::All).is_empty(), "nobody is left to replace them");
    }
}
