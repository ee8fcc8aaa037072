//! Removes the backends that must get no more traffic: their member has been evicted, or their data
//! has a new owner. This module does no I/O.
//!
//! Members that share a host share its gateway, and the part of a dead member stays in the table.
//! The newest knowledge in any part therefore counts for all parts of the same cluster. Superseded
//! backends are deleted from the stored parts, so they do not come back when the member that knew
//! better withdraws its own part.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::NodeId;
use raptor_model::gateway::{Backend, BackendAddress, Ownership, RoutingTablePart, VolumeOwner};

/// The tasks and members that a change of the table has found to be superseded.
#[derive(Debug, Default)]
pub(crate) struct Superseded {
    /// The ids of tasks on this host.
    tasks: BTreeSet<String>,
    evicted: BTreeSet<NodeId>,
    /// The members that have lost the data of a service, by `APP/SERVICE`.
    former_owners: BTreeMap<String, BTreeSet<NodeId>>,
}

impl Superseded {
    /// Returns whether the backend with this task name and address is superseded.
    pub(crate) fn includes(&self, task: &str, address: &BackendAddress) -> bool {
        match address {
            BackendAddress::Task(_) | BackendAddress::Proxied { .. } => self.tasks.contains(task),
            BackendAddress::Member(port) => {
                let former_owners = self.former_owners.get(port.service());
                self.evicted.contains(&port.node)
                    || former_owners.is_some_and(|members| members.contains(&port.node))
            }
        }
    }

    /// Returns the evicted members in the form in which they name their parts.
    pub(crate) fn evicted_owners(&self) -> BTreeSet<String> {
        self.evicted.iter().map(NodeId::to_string).collect()
    }

    fn remove_from(&self, part: &mut RoutingTablePart) {
        let is_kept = |backend: &Backend| !self.includes(&backend.task, &backend.address);
        for route in part.listeners.iter_mut().flat_map(|listener| &mut listener.routes) {
            route.backends.retain(is_kept);
            if let Some(hashing) = &mut route.hashing {
                hashing.replicas.retain(|replica| is_kept(&replica.backend));
            }
        }
    }
}

/// Replaces the part of `owner`, and removes everything that is superseded from the parts of its
/// cluster. A part without listeners is not stored, but its knowledge still counts.
pub(crate) fn replace_part(
    parts: &mut BTreeMap<String, RoutingTablePart>,
    owner: &str,
    part: RoutingTablePart,
) -> Superseded {
    let cluster = part.cluster.clone();
    parts.insert(owner.to_owned(), part);

    let mut superseded = Superseded::default();
    let mut newest: BTreeMap<String, VolumeOwner> = BTreeMap::new();
    for part in parts.values().filter(|part| part.cluster == cluster) {
        superseded.evicted.extend(&part.ownership.evicted);
        for (volume, known) in &part.ownership.volumes {
            if newest.get(volume).is_none_or(|other| other < known) {
                newest.insert(volume.clone(), known.clone());
            }
        }
    }

    let evicted_owners = superseded.evicted_owners();
    for (member, part) in parts.iter_mut().filter(|(_, part)| part.cluster == cluster) {
        let tasks = if evicted_owners.contains(member) {
            let listeners = std::mem::take(&mut part.listeners);
            let routes = listeners.into_iter().flat_map(|listener| listener.routes);
            routes.flat_map(|route| route.backends).map(|backend| backend.task).collect()
        } else {
            tasks_without_their_data(member, &part.ownership, &newest)
        };

        // A list of former owners applies only to its own part. The list of a dead member may name
        // a member that owns the data again.
        let in_part = Superseded {
            tasks,
            evicted: superseded.evicted.clone(),
            former_owners: part.ownership.former_owners.clone(),
        };
        in_part.remove_from(part);

        superseded.tasks.extend(in_part.tasks);
        if member == owner {
            superseded.former_owners = in_part.former_owners;
        }
    }

    parts.retain(|_, part| !part.listeners.is_empty());
    superseded
}

/// Returns the tasks of `member` that mount a volume which another member owns, according to
/// `newest`.
fn tasks_without_their_data(
    member: &str,
    ownership: &Ownership,
    newest: &BTreeMap<String, VolumeOwner>,
) -> BTreeSet<String> {
    let is_elsewhere = |volume: &String| {
        newest.get(volume).is_some_and(|owner| owner.member.to_string() != member)
    };
    let tasks = ownership.task_volumes.iter();
    let tasks = tasks.filter(|(_, volumes)| volumes.iter().any(is_elsewhere));
    tasks.map(|(task, _)| task.clone()).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::Timestamp;
    use raptor_model::gateway::{BackendState, HashBalancing, HashReplica, MemberPort};
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    type Parts = BTreeMap<String, RoutingTablePart>;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    /// Returns a part whose only backend is `task`. Its member believes that member number `owner`
    /// has the task's volume since `epoch`.
    fn part(task: &str, epoch: u64, owner: u64) -> RoutingTablePart {
        let backend = json!({"task": task, "address": "127.0.0.1:9"});
        let route = json!({"service": "shop/db", "backends": [backend]});
        let listener = json!({"name": "db", "address": "::", "protocol": "tcp", "routes": [route]});
        let ownership = json!({
            "volumes": {"shop/data": {"epoch": epoch, "generation": "", "member": node(owner)}},
            "task_volumes": {task: ["shop/data"]},
        });
        let part = json!({"cluster": "x", "listeners": [listener], "ownership": ownership});
        serde_json::from_value(part).unwrap()
    }

    fn put(parts: &mut Parts, member: u64, part: RoutingTablePart) {
        replace_part(parts, &node(member).to_string(), part);
    }

    /// Returns the sorted names of all backends and hash replicas.
    fn backends(parts: &Parts) -> Vec<String> {
        let mut tasks = Vec::new();
        for route in parts.values().flat_map(|part| &part.listeners[0].routes) {
            let replicas = route.hashing.iter().flat_map(|hashing| &hashing.replicas);
            let all = route.backends.iter().chain(replicas.map(|replica| &replica.backend));
            tasks.extend(all.map(|backend| backend.task.clone()));
        }
        tasks.sort();
        tasks
    }

    #[test]
    fn task_of_a_dead_member_is_gone_for_good_once_its_data_has_a_new_owner() {
        let mut old = part("old", 1, 1);
        let route = &mut old.listeners[0].routes[0];
        let backend = route.backends[0].clone();
        let replicas = vec![HashReplica { name: "1".to_owned(), node: node(1), backend }];
        route.hashing = Some(HashBalancing { key: "path".parse().unwrap(), replicas });

        let mut parts = Parts::new();
        put(&mut parts, 1, old.clone());
        assert_eq!(backends(&parts), ["old", "old"]);
        put(&mut parts, 2, part("new", 2, 2));
        assert_eq!(backends(&parts), ["new"]);

        // The agent returns, and has not heard of the recovery yet.
        put(&mut parts, 1, old);
        assert_eq!(backends(&parts), ["new"]);

        put(&mut parts, 2, RoutingTablePart { cluster: "x".to_owned(), ..Default::default() });
        assert_eq!(backends(&parts), [""; 0]);
    }

    #[test]
    fn outdated_part_does_not_supersede_a_member_that_owns_the_data_again() {
        let mut parts = Parts::new();
        put(&mut parts, 2, part("second", 2, 2));
        put(&mut parts, 1, part("third", 3, 1));
        assert_eq!(backends(&parts), ["third"]);

        let mut of_later_app = part("fresh", 1, 3);
        for owner in of_later_app.ownership.volumes.values_mut() {
            owner.app_created_at = Some(Timestamp::from_millis(1));
        }
        put(&mut parts, 3, of_later_app);
        assert_eq!(backends(&parts), ["fresh"]);
    }

    #[test]
    fn another_cluster_with_the_same_names_is_not_affected() {
        let mut parts = Parts::new();
        put(&mut parts, 1, part("of x", 1, 1));
        put(&mut parts, 2, RoutingTablePart { cluster: "y".to_owned(), ..part("of y", 2, 2) });
        assert_eq!(backends(&parts), ["of x", "of y"]);
    }

    #[test]
    fn evicted_member_loses_its_whole_part() {
        let mut stateless = part("web", 1, 2);
        stateless.ownership.task_volumes.clear();
        let mut survivor = part("db", 1, 2);
        survivor.ownership.evicted.insert(node(1));

        let mut parts = Parts::new();
        for (member, part) in [(1, stateless.clone()), (2, survivor), (1, stateless)] {
            put(&mut parts, member, part);
        }
        assert_eq!(parts.len(), 1);
        assert_eq!(backends(&parts), ["db"]);
    }

    #[test]
    fn remote_member_is_no_backend_if_it_is_evicted_or_a_former_owner_of_that_service() {
        let mut own = part("own", 2, 1);
        own.ownership.evicted.insert(node(2));
        own.ownership.former_owners.insert("shop/db".to_owned(), [node(3)].into());
        for (task, member, port) in [
            ("evicted", 2, "shop/web:80/http"),
            ("former owner", 3, "shop/db:5432/tcp/running"),
            ("other service", 3, "shop/web:80/http"),
        ] {
            let port = port.to_owned();
            let port = MemberPort { node: node(member), port, agent: "agent.sock".into() };
            own.listeners[0].routes[0].backends.push(Backend {
                task: task.to_owned(),
                address: BackendAddress::Member(port),
                state: BackendState::Ready,
            });
        }

        let mut parts = Parts::new();
        put(&mut parts, 1, own);
        assert_eq!(backends(&parts), ["other service", "own"]);
    }
}
