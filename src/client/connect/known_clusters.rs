//! Shows, selects and forgets the clusters that this home directory knows.

use raptor_model::{ClusterId, Genesis, Name};
use serde::Serialize;

use crate::change::PlannedChange;
use crate::connect::contexts::{self, Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::error::CommandError;
use crate::session::Session;

/// A planned change to the list of known clusters.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum ClusterListChange {
    /// Selects another current cluster.
    Use {
        /// The cluster that becomes the current one.
        r#use: Name,
    },
    /// Forgets a cluster, which keeps running.
    Remove {
        /// The current cluster after the change, or `None` if no cluster remains.
        current: Option<Name>,
        /// The cluster to forget.
        remove: Name,
        /// Whether the current cluster changes as a result.
        #[serde(skip)]
        is_switched: bool,
    },
}

/// The result of a change to the list of known clusters.
#[derive(Debug, Serialize)]
pub struct ContextChanged {
    /// The current cluster after the change, or `None` if no cluster remains.
    pub current: Option<Name>,
    /// The cluster that was forgotten, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed: Option<Name>,
    /// Whether the current cluster changed because it was the cluster that was forgotten.
    #[serde(skip)]
    pub is_switched: bool,
}

/// The stored details of a known cluster, as `raptor context show` prints them.
#[derive(Debug, Serialize)]
pub struct ShownContext {
    /// The name of the cluster.
    pub name: Name,
    /// The id of the cluster, or `None` if it is not known yet.
    pub cluster_id: Option<ClusterId>,
    /// The founding record from which the cluster's id is derived, or `None` if it is not known
    /// yet.
    pub genesis: Option<Genesis>,
    /// The endpoints of members, in the order in which they are tried.
    pub connections: Vec<Endpoint>,
}

/// A planned change to `contexts.json`, with the work that saves it.
pub type ContextChange<'a> = PlannedChange<'a, ClusterListChange, ContextChanged>;

/// Returns the known clusters, after forgetting the sockets of local machines that no longer exist.
///
/// # Errors
///
/// Fails if the list cannot be read or written.
pub fn list(session: &Session) -> Result<Contexts, CommandError> {
    let mut contexts = read_contexts(session)?;
    if contexts.forget_deleted_sockets() && !session.dry_run {
        contexts.save(&session.home)?;
    }
    Ok(contexts)
}

/// Returns the cluster `name`, or the current cluster.
///
/// # Errors
///
/// Fails if the cluster is unknown.
pub fn show(session: &Session, name: Option<Name>) -> Result<ShownContext, CommandError> {
    let mut contexts = list(session)?;
    let Some(name) = name.or_else(|| session.cluster.clone()).or(contexts.current) else {
        return Err(CommandError::user("there is no cluster yet")
            .with_hint("run `raptor slave USER@HOST` or `raptor spawn` to create one"));
    };

    let context = contexts.contexts.remove(&name).ok_or_else(|| unknown_cluster(&name))?;
    let cluster_id = context.genesis.as_ref().map(Genesis::cluster_id);
    Ok(ShownContext {
        name,
        cluster_id,
        genesis: context.genesis,
        connections: context.connections,
    })
}

/// Plans to make `name` the current cluster. The session's endpoint, if it has one, is added to
/// that cluster.
///
/// # Errors
///
/// Fails if the cluster is unknown.
pub fn select(session: &Session, name: Name) -> Result<ContextChange<'_>, CommandError> {
    let mut contexts = list(session)?;
    if let Some(endpoint) = &session.connect {
        contexts.remember_as_preferred(&name, None, endpoint);
    }
    if !contexts.contexts.contains_key(&name) {
        return Err(unknown_cluster(&name));
    }

    contexts.current = Some(name.clone());
    let done = ContextChanged { current: Some(name.clone()), removed: None, is_switched: false };
    Ok(save(session, contexts, ClusterListChange::Use { r#use: name }, done))
}

/// Plans to forget the cluster `name`, which keeps running.
///
/// # Errors
///
/// Fails if the cluster is unknown, or has machines on this host.
pub fn forget(session: &Session, name: Name) -> Result<ContextChange<'_>, CommandError> {
    let mut contexts = list(session)?;
    check_no_local_machines(session, &contexts, &name)?;
    let before = contexts.current.clone();
    if !contexts.remove_cluster(&name) {
        return Err(unknown_cluster(&name));
    }

    // Choosing another cluster is safe here, because the result tells the user about it.
    if contexts.current.as_ref() == Some(&name) {
        contexts.current = contexts.contexts.keys().next().cloned();
    }
    let current = contexts.current.clone();
    let is_switched = current != before;
    let plan =
        ClusterListChange::Remove { current: current.clone(), remove: name.clone(), is_switched };
    Ok(save(session, contexts, plan, ContextChanged { current, removed: Some(name), is_switched }))
}

/// Returns the planned change that saves `contexts` and then returns `done`.
fn save(
    session: &Session,
    contexts: Contexts,
    plan: ClusterListChange,
    done: ContextChanged,
) -> ContextChange<'_> {
    PlannedChange::new(plan, async move {
        contexts.save(&session.home)?;
        Ok(done)
    })
}

/// Fails if the cluster has machines on this host, because no command could find them once it is
/// forgotten.
fn check_no_local_machines(
    session: &Session,
    contexts: &Contexts,
    name: &Name,
) -> Result<(), CommandError> {
    let genesis = contexts.contexts.get(name).and_then(|context| context.genesis.as_ref());
    let count = genesis.map_or(0, |genesis| contexts::count_local_machines(&session.home, genesis));
    if count == 0 {
        return Ok(());
    }
    let machines = if count == 1 { "machine" } else { "machines" };
    Err(CommandError::user(format!(
        "cluster {name} has {count} {machines} on this computer, which raptor could no longer find \
         without this context"
    ))
    .with_local_hint(format!("run `raptor destroy --all -c {name}` to remove the cluster")))
}

fn unknown_cluster(name: &Name) -> CommandError {
    CommandError::user(format!("no cluster named {name} is known here"))
        .with_hint("run `raptor context ls` to list the known clusters")
}
