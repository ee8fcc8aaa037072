//! The machine's own link policy: `mesh.link_mode` and `mesh.parent`.

use std::collections::BTreeMap;

use raptor_model::{LinkMode, MemberRecord, Name, NodeId, Problem};
use raptor_planner::problems::members::MemberCondition;

/// The settings that restrict which members this machine has direct mesh links with.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LinkPolicy {
    /// Which links this machine opens and accepts (`mesh.link_mode`).
    pub link_mode: LinkMode,
    /// The only member that a `leaf` machine links to.
    pub parent: Option<Name>,
}

impl LinkPolicy {
    /// Returns the ID of this leaf's parent, or `None` if this machine is not a leaf or the parent
    /// is not a member.
    pub(crate) fn parent_among(&self, members: &BTreeMap<NodeId, MemberRecord>) -> Option<NodeId> {
        let parent = self.leaf_parent()?;
        members.iter().find(|(_, admission)| admission.name == *parent).map(|(node, _)| *node)
    }

    /// Returns the configured parent, which applies only in the link mode `leaf`.
    fn leaf_parent(&self) -> Option<&Name> {
        if self.link_mode == LinkMode::Leaf { self.parent.as_ref() } else { None }
    }

    /// Returns a problem if this machine is a leaf and cannot link to its parent.
    /// `link_mode_of` returns a member's link mode.
    pub(crate) fn problem(
        &self,
        members: &BTreeMap<NodeId, MemberRecord>,
        own: NodeId,
        own_name: &Name,
        link_mode_of: impl Fn(NodeId) -> LinkMode,
    ) -> Option<Problem> {
        let name = self.leaf_parent()?;
        let Some(parent) = self.parent_among(members) else {
            return Some(MemberCondition::ParentMissing { parent: name }.on(own_name));
        };
        match link_mode_of(parent) {
            _ if parent == own => Some(MemberCondition::ParentIsSelf.on(own_name)),
            LinkMode::Full => None,
            pinned => Some(
                MemberCondition::ParentAcceptsNoLinks {
                    parent: name,
                    link_mode: &pinned.to_string(),
                }
                .on(own_name),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{Role, Timestamp};

    use super::*;

    #[test]
    fn leaf_finds_its_parent_by_name_and_explains_an_unusable_parent() {
        let members: BTreeMap<NodeId, MemberRecord> = ["one", "two"]
            .into_iter()
            .zip(0..)
            .map(|(name, index)| {
                let admission = serde_json::json!({
                    "name": name, "role": Role::Full, "added_at": Timestamp::default(),
                    "added_by": key(0).node_id(), "endpoints": [],
                });
                (key(index).node_id(), serde_json::from_value(admission).unwrap())
            })
            .collect();
        let policy =
            |parent: &str| LinkPolicy { link_mode: LinkMode::Leaf, parent: parent.parse().ok() };
        let one = key(0).node_id();
        let two = key(1).node_id();
        let name = &members[&one].name;
        assert_eq!(policy("two").parent_among(&members), Some(two));
        assert_eq!(policy("two").problem(&members, one, name, |_| LinkMode::Full), None);
        let problem = |policy: LinkPolicy| {
            policy.problem(&members, one, name, |_| LinkMode::Outbound).unwrap().message
        };
        assert!(problem(policy("two")).contains("is outbound itself"));
        assert!(problem(policy("one")).contains("of one is one itself"));
        assert!(problem(policy("three")).contains("there is no member three"));
        let outbound = LinkPolicy { link_mode: LinkMode::Outbound, ..policy("two") };
        assert_eq!(outbound.parent_among(&members), None);
        assert_eq!(outbound.problem(&members, one, name, |_| LinkMode::Leaf), None);
    }
}
