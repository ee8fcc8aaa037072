//! Closes this member's published ports to the clients that `DOCKER-USER` rules reject, and to the
//! workers in its LAN that were not granted them. This module does no I/O.
//!
//! Under Compose, a port is open only on the host of its container. raptor opens it on every
//! member. A member therefore applies its own rules, and those of each member that runs the service
//! or has run it.

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_model::address_set::AddressSet;
use raptor_model::exposure::Scope;
use raptor_model::gateway::Listener;
use raptor_model::{AppRecord, AppSpec, NodeId, ServiceName};
use raptor_planner::docker_user::{PortRules, is_meant_for_all_members};
use raptor_planner::nearby_workers::NearbyWorkers;
use raptor_planner::port_rules::{FormerRules, RecordedRules};
use raptor_planner::services::member_report::BlockedPort;
use raptor_planner::workers::Grants;

use crate::cluster::document::DocumentMembers;
use crate::ingress::publish::ListenerKey;

/// The `DOCKER-USER` rules and the workers that may concern this member's ports.
#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    pub(crate) own: PortRules,
    /// The rules of the other current members.
    others: BTreeMap<NodeId, RecordedRules>,
    pub(crate) former: Arc<Vec<FormerRules>>,
    pub(crate) nearby_workers: NearbyWorkers,
    pub(crate) grants: Arc<Grants>,
}

impl ClosedPorts {
    pub(crate) fn read_members(&mut self, admissions: &DocumentMembers, me: NodeId) {
        self.others.clear();
        for (node, member) in &admissions.members {
            let recorded = RecordedRules::of(member);
            if *node != me && !recorded.rules.is_empty() {
                self.others.insert(*node, recorded);
            }
        }
    }

    /// Restricts the `listeners` for the published ports of `app`. Returns the ports that a rule
    /// closes although it is not understood.
    pub(crate) fn apply(
        &self,
        listeners: &mut [Listener],
        app: &AppSpec,
        record: &AppRecord,
        has_mesh_interface: bool,
    ) -> Vec<BlockedPort> {
        let mut blocked = Vec::new();
        let has_rules = !self.own.is_empty() || !self.others.is_empty() || !self.former.is_empty();
        if !has_rules && self.nearby_workers.is_empty() {
            return blocked;
        }

        let mut by_name: BTreeMap<String, &mut Listener> =
            listeners.iter_mut().map(|listener| (listener.name.clone(), listener)).collect();
        for (service, spec) in &app.services {
            let full_name = format!("{}/{service}", app.name);
            let inherited = self.inherited_rules(&full_name, record, service);
            let workers = self.nearby_workers.excluded_from(&full_name, &self.grants);

            for port in &spec.ports {
                let name = ListenerKey::Published { app: &app.name, service, port }.to_string();
                let Some(listener) = by_name.get_mut(&name) else { continue };
                let Some(route) = listener.routes.first_mut() else { continue };
                if route.access.scope == Scope::Loopback {
                    continue;
                }

                let inherited = if is_meant_for_all_members(port) { &[] } else { &inherited[..] };
                let is_for_everyone =
                    route.access.scope == Scope::Public && is_meant_for_all_members(port);
                let mut rejected =
                    if is_for_everyone { AddressSet::default() } else { workers.clone() };
                for rules in inherited.iter().copied().chain([&self.own]) {
                    let verdict = rules.judge(port);
                    rejected = rejected.union(&verdict.rejected);
                    if verdict.unclear_rule.is_some() && route.access.scope > Scope::Mesh {
                        blocked.push(BlockedPort {
                            service: full_name.clone(),
                            port: listener.port.unwrap_or(port.target),
                            protocol: port.protocol,
                            unclear_rule: verdict.unclear_rule,
                        });
                    }
                }
                route.access.is_mesh_exempt = has_mesh_interface && !rejected.is_empty();
                route.access.closed_to = rejected;
            }
        }
        blocked
    }

    /// Returns the rules of the other members that run a service or have run it.
    fn inherited_rules(
        &self,
        full_name: &str,
        record: &AppRecord,
        service: &ServiceName,
    ) -> Vec<&PortRules> {
        let hosts = record.observed.nodes.get(service);
        let mut inherited = Vec::new();
        for (node, recorded) in &self.others {
            if recorded.services.contains(full_name)
                || hosts.is_some_and(|hosts| hosts.contains(node))
            {
                inherited.push(&recorded.rules);
            }
        }

        let former = self.former.iter().map(|former| &former.recorded);
        let concerned = former.filter(|recorded| recorded.services.contains(full_name));
        inherited.extend(concerned.map(|recorded| &recorded.rules));
        inherited
    }
}
