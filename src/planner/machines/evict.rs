//! `evict`: take members out of the cluster; their machines stay.

use raptor_model::{Name, Plan, PlanAction};

use crate::machines::cluster_state::ClusterState;
use crate::machines::resolve::ResolveError;

/// Why members cannot be evicted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EvictError {
    /// A name is unknown or ambiguous.
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    /// No member runs on the machine.
    #[error(
        "{0} is a machine but not a member, so it cannot be evicted; `raptor destroy` destroys it"
    )]
    NotAMember(Name),
    /// No member would be left to write the document.
    #[error("that would leave no member; `raptor destroy --all` ends the cluster")]
    NobodyLeft,
}

/// Plans to take the named members out of the cluster.
///
/// # Errors
/// [`EvictError`]; then nobody is evicted.
pub fn plan_evict(names: &[String], cluster: &ClusterState) -> Result<Plan, EvictError> {
    let mut plan = Plan::default();
    let mut chosen = Vec::new();
    for text in names {
        let subject = cluster.resolve(text)?;
        let node = subject.node.ok_or_else(|| EvictError::NotAMember(subject.name.clone()))?;
        if !chosen.contains(&node) {
            chosen.push(node);
            plan.push(
                PlanAction::Evict { node, name: subject.name },
                "eviction requested; the machine stays",
            );
        }
    }
    if !chosen.is_empty() && chosen.len() == cluster.members.len() {
        return Err(EvictError::NobodyLeft);
    }
    Ok(plan)
}
