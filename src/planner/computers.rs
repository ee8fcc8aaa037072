//! Which members share a computer, and so fail together.
//!
//! `local` members share the computer that spawned them, and so do the containers and virtual machines that
//! raptor creates. A machine that was added with `slave` or `join` counts as a computer of its own, unless
//! another member sees the same root directory.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{MachineRecord, MachineRecords, NodeId, RequestId};
use serde::{Deserialize, Serialize};

/// Key in a machine's record: the members that run inside it. This outlives the facts of its member.
pub const GUESTS: &str = "guests";

/// Reads [`GUESTS`].
pub fn recorded_guests(machine: &MachineRecord) -> BTreeSet<NodeId> {
    let Some(guests) = machine.rest.get(GUESTS) else { return BTreeSet::new() };
    BTreeSet::deserialize(guests).unwrap_or_default()
}

/// A place on one computer where a driver creates machines. Each variant holds the driver's scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Site {
    /// `HOSTNAME:DIRECTORY`
    Local(String),
    /// `HOSTNAME:DIRECTORY`
    Vagrant(String),
    /// The id of the engine.
    Docker(String),
}

impl Site {
    /// Returns `None` for a driver whose machines may be on different computers, such as a cloud.
    pub fn new(driver: &str, scope: &str) -> Option<Self> {
        match driver {
            _ if scope.is_empty() => None,
            "local" => Some(Self::Local(scope.to_owned())),
            "vagrant" => Some(Self::Vagrant(scope.to_owned())),
            "docker" => Some(Self::Docker(scope.to_owned())),
            _ => None,
        }
    }

    /// Whether `driver` creates all its machines on one computer.
    pub fn is_used_by(driver: &str) -> bool {
        Self::new(driver, "any").is_some()
    }

    /// The host name or the engine's id.
    fn computer(&self) -> &str {
        let (Self::Local(scope) | Self::Vagrant(scope) | Self::Docker(scope)) = self;
        scope.split_once(':').map_or(scope, |(host, _)| host)
    }
}

/// What is known about where one member runs.
#[derive(Debug, Clone, Default)]
pub struct Location {
    /// Identifies the root directory that its agent sees.
    pub root: Option<String>,
    /// Where its machine was created.
    pub site: Option<Site>,
    /// Where it can create machines itself.
    pub drives: Vec<Site>,
    /// The members that are recorded as running inside its machine.
    pub guests: BTreeSet<NodeId>,
}

/// The members of a cluster, grouped by computer. An unknown member has a computer of its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Computers {
    /// A union-find forest. Each member points to a member with a lower id on the same computer.
    parents: BTreeMap<NodeId, NodeId>,
    /// For each member, the members that run directly inside its machine.
    guests: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl Computers {
    pub fn new(locations: &BTreeMap<NodeId, Location>) -> Self {
        let mut computers = Self::default();
        let mut first_with_mark = BTreeMap::<&str, NodeId>::new();
        let mut created = BTreeMap::<&Site, BTreeSet<NodeId>>::new();
        for (node, location) in locations {
            let marks = [location.root.as_deref(), location.site.as_ref().map(Site::computer)];
            for mark in marks.into_iter().flatten() {
                computers.join(*node, *first_with_mark.entry(mark).or_insert(*node));
            }
            if !location.guests.is_empty() {
                computers.guests.insert(*node, location.guests.clone());
            }
            if let Some(site) = &location.site {
                created.entry(site).or_default().insert(*node);
            }
        }

        for (site, guests) in created {
            let hosts: Vec<(&NodeId, &Location)> = locations
                .iter()
                .filter(|(node, location)| location.drives.contains(site) && !guests.contains(node))
                .collect();
            // An engine that several computers drive is a remote engine, and its host is unknown.
            if hosts.windows(2).any(|pair| !computers.is_shared(*pair[0].0, *pair[1].0)) {
                continue;
            }

            for (host, location) in hosts {
                if let Some(guest) = guests.first() {
                    computers.join(*host, *guest);
                }
                // A `local` member is only a process, so the machines beside it outlive it.
                if !matches!(location.site, Some(Site::Local(_))) {
                    computers.guests.entry(*host).or_default().extend(&guests);
                }
            }
        }
        computers
    }

    /// Whether both members are on one computer. A member shares its computer with itself.
    pub fn is_shared(&self, one: NodeId, other: NodeId) -> bool {
        self.representative(one) == self.representative(other)
    }

    /// The members that run inside the machine of `host`, at any depth.
    pub fn nested_in(&self, host: NodeId) -> BTreeSet<NodeId> {
        let mut nested = BTreeSet::new();
        let mut unvisited = vec![host];
        while let Some(node) = unvisited.pop() {
            for guest in self.guests.get(&node).into_iter().flatten() {
                if nested.insert(*guest) {
                    unvisited.push(*guest);
                }
            }
        }
        nested
    }

    /// The `hosts`, and all members that would die with them.
    pub fn with_guests(&self, hosts: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
        hosts.into_iter().flat_map(|host| self.nested_in(host).into_iter().chain([host])).collect()
    }

    /// The innermost member inside whose machine `guest` runs.
    pub fn host_of(&self, guest: NodeId) -> Option<NodeId> {
        let hosts = self.guests.iter().filter(|(_, guests)| guests.contains(&guest));
        hosts.map(|(host, _)| *host).min_by_key(|host| self.nested_in(*host).len())
    }

    /// Returns the machine of `host` and the new value of its [`GUESTS`], if the recorded value is outdated.
    pub fn unrecorded_guests(
        &self,
        host: NodeId,
        machines: &MachineRecords,
    ) -> Option<(RequestId, BTreeSet<NodeId>)> {
        let (id, machine) = machines.iter().find(|(_, machine)| machine.node == Some(host))?;
        let guests = self.nested_in(host);
        (guests != recorded_guests(machine)).then_some((*id, guests))
    }

    /// Takes a description of each member's data, and adds the members whose machines contain such a member.
    /// No rule may destroy those machines either.
    pub fn with_nested_data(&self, mut data: BTreeMap<NodeId, String>) -> BTreeMap<NodeId, String> {
        for host in self.guests.keys() {
            if self.nested_in(*host).iter().any(|guest| data.contains_key(guest)) {
                data.entry(*host).or_insert_with(|| "on a member that runs inside it".to_owned());
            }
        }
        data
    }

    /// Returns the same member for all members of one computer.
    pub fn representative(&self, mut node: NodeId) -> NodeId {
        // The comparison rules out a cycle in a forest that was received from an agent.
        while let Some(parent) = self.parents.get(&node).filter(|parent| **parent < node) {
            node = *parent;
        }
        node
    }

    pub(crate) fn join(&mut self, one: NodeId, other: NodeId) {
        let one = self.representative(one);
        let other = self.representative(other);
        if one != other {
            self.parents.insert(one.max(other), one.min(other));
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    /// Sites are written as `DRIVER SCOPE`.
    fn location(root: &str, site: &str, drives: &str) -> Location {
        let parse = |text: &str| {
            let (compute_type, scope) = text.split_once(' ')?;
            Site::new(compute_type, scope)
        };
        Location {
            root: Some(root.to_owned()),
            site: parse(site),
            drives: Vec::from_iter(parse(drives)),
            guests: BTreeSet::new(),
        }
    }

    fn computers<const N: usize>(locations: [Location; N]) -> Computers {
        Computers::new(&(1..).map(node).zip(locations).collect())
    }

    #[test]
    fn everything_that_a_laptop_spawns_shares_its_computer() {
        let computers = computers([
            location("a", "local laptop:/machines", "docker outer"),
            location("a", "", ""),
            location("b", "docker outer", ""),
            location("c", "vagrant laptop:/vagrant", "docker inner"),
            location("d", "docker inner", "docker inner"),
            location("e", "docker inner", "docker innermost"),
            location("f", "docker innermost", ""),
            location("nas", "", "docker other"),
        ]);

        assert!((1..=7).all(|number| computers.is_shared(node(1), node(number))));
        assert!(!computers.is_shared(node(1), node(8)));
        assert_eq!(computers.nested_in(node(4)), [5, 6, 7].map(node).into());
        assert!(computers.nested_in(node(1)).is_empty());
        assert!(computers.nested_in(node(5)).is_empty());

        let data = computers.with_nested_data([(node(7), "shop_db".to_owned())].into());
        assert_eq!(data.into_keys().collect::<BTreeSet<_>>(), [4, 6, 7].map(node).into());
    }

    #[test]
    fn cloud_account_or_remote_engine_does_not_make_one_computer() {
        let computers = computers([
            location("a", "hetzner account", "docker remote"),
            location("b", "hetzner account", "docker remote"),
            location("c", "docker remote", ""),
        ]);

        assert_eq!(computers, Computers::default());
    }

    #[test]
    fn host_without_facts_keeps_its_recorded_guests() {
        let evicted = Location { guests: [node(2)].into(), ..Location::default() };
        let computers = computers([evicted, location("b", "docker inner", "")]);

        assert_eq!(computers.nested_in(node(1)), [node(2)].into());
    }
}
