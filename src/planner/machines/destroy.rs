//! `destroy`: evict members and destroy their machines.

use raptor_model::Plan;

use crate::machines::cluster_state::ClusterState;
use crate::machines::resolve::ResolveError;

/// Which machines to destroy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestroyRequest {
    /// The machines with these names or ids.
    Named(Vec<String>),
    /// All machines.
    All,
}

/// Plans `request`. Machines that raptor did not create are evicted and forgotten, not destroyed.
///
/// # Errors
/// [`ResolveError`] when a name is unknown or ambiguous; then nothing is destroyed.
pub fn plan_destroy(
    request: &DestroyRequest,
    cluster: &ClusterState,
) -> Result<Plan, ResolveError> {
    let all = cluster.subjects();
    let chosen = match request {
        DestroyRequest::All => all,
        DestroyRequest::Named(texts) => {
            let mut named = Vec::new();
            for text in texts {
                named.push(cluster.resolve(text)?);
            }
            // Keep the order of `all`, so that the executor comes last and no machine comes twice.
            all.into_iter().filter(|subject| named.contains(subject)).collect()
        }
    };
    let mut plan = Plan::default();
    for subject in &chosen {
        cluster.retire(&mut plan, subject, "destroy requested");
    }
    Ok(plan)
}
