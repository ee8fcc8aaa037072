//! Decides when the document is no proof that an unreachable member holds nothing
//! (`docs/internals/fleet.md`).
//!
//! There is no quorum, so members that are unreachable now may have deployed or moved data among
//! themselves. Removal plans and scaling rules share this decision.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{AppRecords, MachineRecords, NodeId, Purpose, Role};

use crate::services::forks::leftovers;
use crate::services::volumes::app_data_locations;

/// The parts of the cluster that the planning member can and cannot reach.
#[derive(Debug, Clone)]
pub struct ClusterReachability<'a> {
    /// The role of every member, whether reachable or not.
    pub members: BTreeMap<NodeId, Role>,
    /// The members that respond now.
    pub reachable: &'a BTreeSet<NodeId>,
    /// The members that may have run while all reachable members were down.
    pub unobserved: &'a BTreeSet<NodeId>,
    /// The records of all machines, which show the machines that rules create.
    pub machines: &'a MachineRecords,
}

impl ClusterReachability<'_> {
    /// Returns the unreachable members that may have data which `apps` does not show.
    pub fn members_with_unknown_data(&self, apps: &AppRecords) -> BTreeSet<NodeId> {
        let mut unreachable: BTreeSet<NodeId> =
            self.members.keys().copied().filter(|node| !self.reachable.contains(node)).collect();

        // A machine that a rule is still creating has not been lost.
        for machine in self.machines.values() {
            if let Some(node) = machine.node
                && machine.lifecycle.claim.is_some()
            {
                unreachable.remove(&node);
            }
        }

        // A standby and a witness suffice for a failover, however many others are reachable. An
        // evicted witness may not know of its eviction.
        let mut found = BTreeSet::new();
        for (_, grantors) in apps.values().flat_map(|app| app.possible_grantors()) {
            if unreachable.contains(&grantors.standby)
                && grantors.witness.member().is_none_or(|node| !self.reachable.contains(&node))
            {
                found.insert(grantors.standby);
            }
        }
        if self.has_clear_majority(&unreachable) {
            return found;
        }

        // A standby that may have taken over may also have passed the data on.
        let mut lost_owners = found.clone();
        for (app, record) in apps {
            let current = app_data_locations(app, record).into_iter().map(|(owner, _)| owner);
            lost_owners.extend(current.filter(|owner| !self.reachable.contains(owner)));

            // A recovery on this side tells nothing about what the owner did on the other side.
            let former =
                leftovers(app, record).into_iter().map(|leftover| leftover.generation.owner);
            lost_owners.extend(former.filter(|owner| unreachable.contains(owner)));
        }

        for node in unreachable {
            if self.unobserved.contains(&node) || lost_owners.iter().any(|owner| *owner != node) {
                found.insert(node);
            }
        }
        found
    }

    /// Returns whether two thirds of the full members are reachable.
    ///
    /// A simple majority is not enough, because a minority becomes a majority by replacing the
    /// missing machines, without learning anything.
    fn has_clear_majority(&self, unreachable: &BTreeSet<NodeId>) -> bool {
        let count_full = |nodes: &BTreeSet<NodeId>| {
            let roles = nodes.iter().filter_map(|node| self.members.get(node));
            roles.filter(|role| role.may(Purpose::WriteDocument)).count()
        };
        let present = count_full(self.reachable);
        let missing = count_full(unreachable);

        // One half of a cluster has exactly two thirds after it has replaced the other half.
        let has_replacements =
            self.machines.values().any(|machine| machine.lifecycle.rule.is_some());
        if has_replacements { present > 2 * missing } else { present >= 2 * missing }
    }
}
