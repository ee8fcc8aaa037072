//! Plans `spawn --keep`: how many machines the command creates, and the rule that keeps their
//! number.

use raptor_model::label::SelectorError;
use raptor_model::{DEFAULT_RULE, MachineRecord, Role, ScalingRule, ScalingRules};

use crate::machines::cluster_state::{ClusterState, KnownMember};
use crate::machines::spawn::SpawnRequest;

/// The compute type of the machines that run nested inside the first machine.
pub const INNER_COMPUTE_TYPE: &str = "docker";

/// The note of the generated rule. A second run of the command recognises its rule by this note.
const NOTE: &str = "added by spawn --keep";

/// The rule that `spawn --keep` writes, and the number of machines that it creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeepPlan {
    /// The name under which the rule is stored.
    pub name: String,
    /// The rule that keeps the number of machines.
    pub rule: ScalingRule,
    /// The number of machines that the command creates itself. The rule creates the rest.
    pub count: usize,
}

/// The arrangement of the machines that a `spawn --keep` rule creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nesting {
    /// All machines have the requested compute type and server type, and none is nested.
    SideBySide,
    /// The requested server type has Docker. Containers of the default server type run inside the
    /// first machine, and all members count.
    InsideDockerHost,
    /// The first machine gets Docker in addition, and runs containers of its own server type.
    InsideFirst,
}

impl Nesting {
    /// Returns whether the rule's machines run inside the first machine.
    pub fn is_nested(self) -> bool {
        self != Self::SideBySide
    }
}

/// Plans a rule for at least `min` machines.
///
/// # Errors
/// Fails if the labels or types of `request` cannot be written as a selector.
pub fn plan_keep(
    request: &SpawnRequest,
    min: u32,
    nesting: Nesting,
    cluster: &ClusterState,
    rules: &ScalingRules,
) -> Result<KeepPlan, SelectorError> {
    let SpawnRequest { compute_type, server_type, labels, role, .. } = request;
    let mut terms: Vec<String> =
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut rule =
        ScalingRule { min, role: *role, note: NOTE.to_owned(), ..ScalingRule::default() };
    if nesting.is_nested() {
        rule.compute_types.push(INNER_COMPUTE_TYPE.to_owned());
    } else {
        terms.push(format!("compute_type={compute_type}"));
    }
    if nesting != Nesting::InsideDockerHost {
        terms.push(format!("server_type={server_type}"));
    }
    if !terms.is_empty() {
        rule.select = terms.join(",").parse()?;
    }

    let is_alike = |record: &&MachineRecord| {
        let member = record.node.and_then(|node| cluster.members.get(&node));
        member.is_some_and(KnownMember::is_alive)
            && (&record.compute_type, &record.server_type) == (compute_type, server_type)
            && record.role == *role
            && labels.iter().all(|(key, value)| record.labels.get(key) == Some(value))
    };

    let is_counted = nesting.is_nested() || request.count > 1;
    let wanted =
        if is_counted { request.count } else { usize::try_from(min).unwrap_or(usize::MAX) };
    let mut alike = cluster.machines.values().filter(is_alike);
    let count = match &request.name {
        Some(name) => usize::from(!alike.any(|record| record.name == *name)),
        None => wanted.saturating_sub(alike.count()),
    };

    // Prefer the name `default`, because `raptor scale` changes that rule. Never overwrite a rule
    // that somebody else wrote, and never give a permanent rule an expiry.
    let earlier = rules.iter().find(|(_, other)| {
        let would_end = request.ttl_ms.is_some() && other.expires_at.is_none();
        other.note == NOTE && (&other.select, other.role) == (&rule.select, rule.role) && !would_end
    });

    let mut names = Vec::new();
    if *role == Role::Full {
        names.push(DEFAULT_RULE.to_owned());
    }
    names.extend((1..=rules.len() + 1).map(|number| format!("keep-{number}")));
    let free = names.into_iter().find(|name| !rules.contains_key(name));
    let name = earlier.map(|(name, _)| name.clone()).or(free).unwrap_or_default();
    Ok(KeepPlan { name, rule, count })
}
