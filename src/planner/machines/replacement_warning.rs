//! Warns when rules will replace machines that a person destroys.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{
    DEFAULT_RULE, MachineRecord, NodeId, Plan, PlanAction, ScalingRules, Selectable, Status,
};

use crate::machines::cluster_state::ClusterState;

/// A member as rules select it: by the record of its machine, if there is one.
struct SelectableMember<'w>(Option<&'w MachineRecord>);

impl Selectable for SelectableMember<'_> {
    fn attribute(&self, key: &str) -> Option<String> {
        let record = self.0?;
        match key {
            "compute_type" => Some(record.compute_type.clone()),
            "server_type" => Some(record.server_type.clone()),
            label => record.labels.get(label).cloned(),
        }
    }
}

/// For each rule that will replace machines of `plan`: that it will, and how to prevent it.
pub fn replacements(plan: &Plan, cluster: &ClusterState, rules: &ScalingRules) -> Vec<String> {
    let evicted = plan.steps.iter().filter_map(|step| match &step.action {
        PlanAction::Evict { node, .. } => Some(*node),
        _ => None,
    });
    let going: BTreeSet<NodeId> = evicted.collect();
    let records = cluster.machines.values().filter_map(|record| Some((record.node?, record)));
    let records: BTreeMap<NodeId, &MachineRecord> = records.collect();
    let mut messages = Vec::new();
    for (name, rule) in rules {
        let counts =
            |node: &NodeId| rule.select.matches(&SelectableMember(records.get(node).copied()));
        let runs = cluster.members.iter().filter(|(_, member)| member.status == Status::Alive);
        let (gone, left): (Vec<NodeId>, Vec<NodeId>) =
            runs.map(|(node, _)| *node).filter(counts).partition(|node| going.contains(node));
        if gone.is_empty() || left.is_empty() || left.len() >= rule.min as usize {
            continue;
        }
        let (min, left) = (rule.min, left.len());
        let which = if name == DEFAULT_RULE { String::new() } else { format!(" --rule {name}") };
        messages.push(format!(
            "rule {name} wants {min} machines, so a new one takes the place of each; \
             `raptor scale {left}{which}` first prevents that"
        ));
    }
    messages
}

#[cfg(test)]
mod tests {
    use raptor_model::ScalingRule;
    use raptor_model::identity::testing::key;

    use super::*;
    use crate::machines::cluster_state::{Checked, KnownMember};
    use crate::machines::destroy::{DestroyRequest, plan_destroy};

    #[test]
    fn destroy_warns_when_a_rule_will_replace_the_machine() {
        let member = |number: u64| {
            let name = format!("web-{number}").parse().unwrap();
            let member = KnownMember {
                name,
                status: Status::Alive,
                status_for: None,
                restarting_for: None,
                checked: Checked::Unknown,
            };
            (key(number).node_id(), member)
        };
        let cluster =
            ClusterState { members: (1..=3).map(member).collect(), ..ClusterState::default() };
        let warnings = |min, request| {
            let rules =
                [("default".to_owned(), ScalingRule { min, ..ScalingRule::default() })].into();
            replacements(&plan_destroy(&request, &cluster).unwrap(), &cluster, &rules)
        };
        let one = || DestroyRequest::Named(vec!["web-2".to_owned()]);
        let expected = "rule default wants 3 machines, so a new one takes the place of each; \
                        `raptor scale 2` first prevents that";
        assert_eq!(warnings(3, one()), [expected]);
        assert!(warnings(2, one()).is_empty(), "enough are left");
        assert!(warnings(3, DestroyRequest::All).is_empty(), "nobody is left to replace them");
    }
}
