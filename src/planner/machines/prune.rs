//! `prune`: remove members that have been dead for long enough, and their machines.

use std::time::Duration;

use raptor_model::{MachineRecord, Name, Plan, Status, Timestamp, is_mass_failure};

use crate::machines::cluster_state::{Checked, ClusterState, KnownMember, MachineRef};
use crate::machines::resolve::ResolveError;

/// What to prune.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PruneRequest {
    /// Names or ids of the machines to prune; empty for all that are dead.
    pub names: Vec<String>,
    /// Also prune members that may return. If the executor may be cut off itself, this needs names.
    pub force: bool,
    /// How long a member must have been dead.
    pub dead_for: Duration,
    /// How long to wait for a member that announced a restart.
    pub restart_timeout: Duration,
    /// The wall clock, to compute the age of machines.
    pub now: Timestamp,
}

/// The plan, and what stays although it does not answer.
#[derive(Debug, Default)]
pub struct PrunePlan {
    /// The steps.
    pub plan: Plan,
    /// Members that may return, with the reason, as sentences.
    pub kept: Vec<String>,
}

/// Why nothing is pruned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PruneError {
    /// A name is unknown or ambiguous.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// The user named a member that answers.
    #[error("{0} is alive; `raptor destroy {0}` removes it")]
    Alive(Name),
    /// The executor misses half of the members or more.
    #[error(
        "{executor} does not reach {} of the {members} members: it may be cut off, and they may be healthy",
        .missed.len()
    )]
    MayBeCutOff {
        /// The member that would execute the plan.
        executor: String,
        /// The members that it misses.
        missed: Vec<Name>,
        /// Number of all members.
        members: usize,
    },
}

/// Plans the removal of members that failed, left or never answered, and of machines that should have a
/// member and have none. Running and suspected members stay, as do the executor and machines that were never
/// meant to join.
///
/// # Errors
/// [`PruneError`]; then nothing is removed.
pub fn plan_prune(request: &PruneRequest, cluster: &ClusterState) -> Result<PrunePlan, PruneError> {
    let mut named = Vec::new();
    for text in &request.names {
        named.push(cluster.resolve(text)?);
    }
    let mut pruned = PrunePlan::default();
    for subject in cluster.subjects() {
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
        let is_meant = is_named || request.force;
        if let Some(why) = member.filter(|_| !is_meant).and_then(|it| return_reason(request, it)) {
            let name = &subject.name;
            pruned.kept.push(format!("{name} stays: {why}; `raptor prune {name}` removes it now"));
            continue;
        }
        if let Some(reason) = reason(request, cluster, &subject, is_named) {
            cluster.retire(&mut pruned.plan, &subject, &reason);
        }
    }
    let is_explicit = request.force && !named.is_empty();
    if !is_explicit && !pruned.plan.steps.is_empty() {
        check_view(cluster)?;
    }
    Ok(pruned)
}

/// Refuses the view of a member that may be cut off: for it, all healthy members seem to be dead.
fn check_view(cluster: &ClusterState) -> Result<(), PruneError> {
    let is_missed = |member: &&KnownMember| {
        member.status == Status::Failed && member.checked != Checked::NotRunning
    };
    let missed: Vec<Name> =
        cluster.members.values().filter(is_missed).map(|member| member.name.clone()).collect();
    if !is_mass_failure(missed.len(), cluster.members.len()) {
        return Ok(());
    }
    let executor = cluster.executor.and_then(|node| cluster.members.get(&node));
    let executor = executor.map_or("the member that was asked", |member| member.name.as_str());
    let (executor, members) = (executor.to_owned(), cluster.members.len());
    Err(PruneError::MayBeCutOff { executor, missed, members })
}

/// Why a member that does not answer the others may return.
fn return_reason(request: &PruneRequest, member: &KnownMember) -> Option<String> {
    if member.is_alive() {
        return None;
    }
    if member.checked == Checked::Answers {
        return Some("its agent answers this computer, but not the other members".to_owned());
    }
    let since = member.restarting_for.filter(|since| *since < request.restart_timeout)?;
    Some(format!("it was shut down {} ago and may be restarting", in_words(since)))
}

/// Why the subject is removed; none when it stays.
fn reason(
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
    let ago = ago.map(|since| format!(" {} ago", in_words(since))).unwrap_or_default();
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
        None => format!("requested {} ago and never a member", in_words(age)),
    })
}

/// Whole seconds: nobody prunes by milliseconds.
fn in_words(duration: Duration) -> String {
    humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string()
}
