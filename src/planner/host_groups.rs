//! Finds the members that share a host, and therefore fail together.
//!
//! `local` members share the host that spawned them, and so do the containers and virtual machines
//! that raptor creates. A machine that was added with `slave` or `join` counts as a separate host,
//! unless another member sees the same root directory.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{MachineRecord, MachineRecords, NodeId, RequestId};
use serde::{Deserialize, Serialize};

/// The key in a machine's record that lists the members running inside the machine. Unlike the
/// facts that a member publishes, the record survives the member's eviction.
pub const GUESTS_KEY: &str = "guests";

/// Returns the members that are recorded as running inside `machine`, under the key [`GUESTS_KEY`].
pub fn recorded_guests(machine: &MachineRecord) -> BTreeSet<NodeId> {
    let Some(guests) = machine.rest.get(GUESTS_KEY) else { return BTreeSet::new() };
    BTreeSet::deserialize(guests).unwrap_or_default()
}

/// The place on one host where a driver creates its machines, such as a directory or a Docker
/// engine. Each variant holds the string with which the driver identifies that place, called its
/// scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DriverSite {
    /// A directory of `local` members, as `HOSTNAME:DIRECTORY`.
    Local(String),
    /// A directory of Vagrant machines, as `HOSTNAME:DIRECTORY`.
    Vagrant(String),
    /// A Docker engine, identified by its id.
    Docker(String),
}

impl DriverSite {
    /// Returns the site of a driver's scope. Returns `None` if the scope is empty, or if the
    /// driver's machines may be on different hosts, as in a cloud.
    pub fn new(driver: &str, scope: &str) -> Option<Self> {
        match driver {
            _ if scope.is_empty() => None,
            "local" => Some(Self::Local(scope.to_owned())),
            "vagrant" => Some(Self::Vagrant(scope.to_owned())),
            "docker" => Some(Self::Docker(scope.to_owned())),
            _ => None,
        }
    }

    /// Returns whether `driver` creates all its machines on one host.
    pub fn is_used_by(driver: &str) -> bool {
        Self::new(driver, "any").is_some()
    }

    /// Returns the hostname or the Docker engine's id, which identifies the site's host.
    fn host_id(&self) -> &str {
        let (Self::Local(scope) | Self::Vagrant(scope) | Self::Docker(scope)) = self;
        scope.split_once(':').map_or(scope, |(host, _)| host)
    }
}

/// The evidence about which host a member runs on.
#[derive(Debug, Clone, Default)]
pub struct HostEvidence {
    /// An identifier of the root directory that the member's agent sees.
    pub root: Option<String>,
    /// The site at which the member's machine was created.
    pub site: Option<DriverSite>,
    /// The sites at which the member can create machines.
    pub driver_sites: Vec<DriverSite>,
    /// The members that are recorded as running inside this member's machine.
    pub guests: BTreeSet<NodeId>,
}

/// The members of a cluster, grouped by host. An unknown member counts as having its own host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostGroups {
    /// A union-find forest. Each member points to a member with a lower id on the same host.
    parents: BTreeMap<NodeId, NodeId>,
    /// For each member, the members that run directly inside its machine.
    guests: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl HostGroups {
    /// Groups the members by host, and works out which members run inside which.
    pub fn new(locations: &BTreeMap<NodeId, HostEvidence>) -> Self {
        let mut host_groups = Self::default();
        let mut first_on_host = BTreeMap::<&str, NodeId>::new();
        let mut created_at_site = BTreeMap::<&DriverSite, BTreeSet<NodeId>>::new();
        for (node, location) in locations {
            let host_ids =
                [location.root.as_deref(), location.site.as_ref().map(DriverSite::host_id)];
            for host_id in host_ids.into_iter().flatten() {
                host_groups.record_same_host(*node, *first_on_host.entry(host_id).or_insert(*node));
            }
            if !location.guests.is_empty() {
                host_groups.guests.insert(*node, location.guests.clone());
            }
            if let Some(site) = &location.site {
                created_at_site.entry(site).or_default().insert(*node);
            }
        }

        for (site, guests) in created_at_site {
            let hosts: Vec<(&NodeId, &HostEvidence)> = locations
                .iter()
                .filter(|(node, location)| {
                    location.driver_sites.contains(site) && !guests.contains(node)
                })
                .collect();
            // An engine that several hosts use is a remote engine, and its own host is unknown.
            if hosts.windows(2).any(|pair| !host_groups.are_on_same_host(*pair[0].0, *pair[1].0)) {
                continue;
            }

            for (host, location) in hosts {
                if let Some(guest) = guests.first() {
                    host_groups.record_same_host(*host, *guest);
                }
                // A `local` member is only a process, so the machines beside it outlive it.
                if !matches!(location.site, Some(DriverSite::Local(_))) {
                    host_groups.guests.entry(*host).or_default().extend(&guests);
                }
            }
        }
        host_groups
    }

    /// Returns whether both members are on the same host. A member shares its host with itself.
    pub fn are_on_same_host(&self, one: NodeId, other: NodeId) -> bool {
        self.representative(one) == self.representative(other)
    }

    /// Returns the members that run inside the machine of `host`, at any depth.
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

    /// Returns `hosts` together with all members that run inside them, and would die with them.
    pub fn with_guests(&self, hosts: impl IntoIterator<Item = NodeId>) -> BTreeSet<NodeId> {
        hosts.into_iter().flat_map(|host| self.nested_in(host).into_iter().chain([host])).collect()
    }

    /// Returns the innermost member inside whose machine `guest` runs.
    pub fn host_of(&self, guest: NodeId) -> Option<NodeId> {
        let hosts = self.guests.iter().filter(|(_, guests)| guests.contains(&guest));
        hosts.map(|(host, _)| *host).min_by_key(|host| self.nested_in(*host).len())
    }

    /// Returns the update to write if the list of nested members ([`GUESTS_KEY`]) in the machine
    /// record of `host` is outdated. The update consists of the record's id and the new list.
    pub fn guest_record_update(
        &self,
        host: NodeId,
        machines: &MachineRecords,
    ) -> Option<(RequestId, BTreeSet<NodeId>)> {
        let (id, machine) = machines.iter().find(|(_, machine)| machine.node == Some(host))?;
        let guests = self.nested_in(host);
        (guests != recorded_guests(machine)).then_some((*id, guests))
    }

    /// Adds an entry to `data` for each member that hosts a nested member with service data, so
    /// that no rule destroys the hosting machine. `data` describes the service data on each member.
    pub fn with_nested_data(&self, mut data: BTreeMap<NodeId, String>) -> BTreeMap<NodeId, String> {
        for host in self.guests.keys() {
            if self.nested_in(*host).iter().any(|guest| data.contains_key(guest)) {
                data.entry(*host).or_insert_with(|| "on a member that runs inside it".to_owned());
            }
        }
        data
    }

    /// Returns the member that represents the host of `node`. The result is the same for all
    /// members of one host.
    pub fn representative(&self, mut node: NodeId) -> NodeId {
        // The comparison rules out a cycle in a forest that was received from an agent.
        while let Some(parent) = self.parents.get(&node).filter(|parent| **parent < node) {
            node = *parent;
        }
        node
    }

    /// Records that both members are on the same host.
    pub(crate) fn record_same_host(&mut self, one: NodeId, other: NodeId) {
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
    fn location(root: &str, site: &str, driver_sites: &str) -> HostEvidence {
        let parse = |text: &str| {
            let (compute_type, scope) = text.split_once(' ')?;
            DriverSite::new(compute_type, scope)
        };
        HostEvidence {
            root: Some(root.to_owned()),
            site: parse(site),
            driver_sites: Vec::from_iter(parse(driver_sites)),
            guests: BTreeSet::new(),
        }
    }

    fn host_groups<const N: usize>(locations: [HostEvidence; N]) -> HostGroups {
        HostGroups::new(&(1..).map(node).zip(locations).collect())
    }

    #[test]
    fn everything_that_a_laptop_spawns_shares_its_host() {
        let host_groups = host_groups([
            location("a", "local laptop:/machines", "docker outer"),
            location("a", "", ""),
            location("b", "docker outer", ""),
            location("c", "vagrant laptop:/vagrant", "docker inner"),
            location("d", "docker inner", "docker inner"),
            location("e", "docker inner", "docker innermost"),
            location("f", "docker innermost", ""),
            location("nas", "", "docker other"),
        ]);

        assert!((1..=7).all(|number| host_groups.are_on_same_host(node(1), node(number))));
        assert!(!host_groups.are_on_same_host(node(1), node(8)));
        assert_eq!(host_groups.nested_in(node(4)), [5, 6, 7].map(node).into());
        assert!(host_groups.nested_in(node(1)).is_empty());
        assert!(host_groups.nested_in(node(5)).is_empty());

        let data = host_groups.with_nested_data([(node(7), "shop_db".to_owned())].into());
        assert_eq!(data.into_keys().collect::<BTreeSet<_>>(), [4, 6, 7].map(node).into());
    }

    #[test]
    fn cloud_account_or_remote_engine_does_not_make_one_host() {
        let host_groups = host_groups([
            location("a", "hetzner account", "docker remote"),
            location("b", "hetzner account", "docker remote"),
            location("c", "docker remote", ""),
        ]);

        assert_eq!(host_groups, HostGroups::default());
    }

    #[test]
    fn host_without_facts_keeps_its_recorded_guests() {
        let evicted = HostEvidence { guests: [node(2)].into(), ..HostEvidence::default() };
        let host_groups = host_groups([evicted, location("b", "docker inner", "")]);

        assert_eq!(host_groups.nested_in(node(1)), [node(2)].into());
    }
}
