//! Tells the gateway, the tasks and the coordinator about this member's tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use raptor_model::gateway::Ownership;
use raptor_model::{AppSpec, ServiceSpec, TaskId, TaskPhase};
use raptor_planner::services::{DrainState, TaskState, gateway_ownership};
use raptor_runtime::RuntimeKind;
use raptor_store::secrets::Vault;

use crate::cluster::view::send_if_changed;
use crate::host::gateway::GatewayTable;
use crate::ingress::logins::add_basic_auth_digests;
use crate::ingress::protected_paths::ProtectedPaths;
use crate::ingress::publish::{
    RouteBuilder, RoutedTask, listeners, merge_listeners, release_task_ports,
};
use crate::ingress::published_ports::{PublishedPorts, ports_of_workers};
use crate::tasks::known_app::KnownApps;
use crate::tasks::known_task::{KnownTask, OwnTasks};
use crate::tasks::manager::{AssignedHosts, ManagedTask, TaskManager, has_tasks};

/// Gives an adopted task the definition of its app, as soon as the document contains it.
pub(super) fn attach_app(task: &mut KnownTask, known: &KnownApps, vault: &Vault) {
    if task.service().is_none_or(|service| service.sealed.is_some())
        && let Some(app) = known.get(task.id.app())
        && let Some(spec) = app.specs.get(app.revision_of_task(&task.revision))
    {
        task.set_app(
            &vault.decrypt_service(spec, task.id.service()),
            app.is_job(app.revision_of_task(&task.revision), task.id.service()),
        );
    }
}

impl TaskManager {
    /// Builds the routing table, queues it for the gateway, and returns the table's number.
    pub(super) fn publish(&mut self) -> u64 {
        let now = self.apps.clock.now();
        let mut by_app: BTreeMap<&str, Vec<RoutedTask>> = BTreeMap::new();
        // A one-off task can reach services, but receives no requests.
        for (id, task) in self.tasks.iter().filter(|(id, _)| !id.is_one_off()) {
            by_app.entry(id.app()).or_default().push(task.known.borrow().routing_state(now));
        }

        self.closed_ports.own.clone_from(&self.port_rules.borrow());
        self.unclear_ports.clear();
        let has_mesh_interface = !self.input.machine.mesh_addresses.is_empty();

        let mut table = Vec::new();
        let network = &self.input.network;
        // If two apps want one port, every gateway must give it to the same one: the first in the
        // table.
        let mut by_age: Vec<_> = self.known.iter().collect();
        by_age.sort_by_key(|(_, known)| known.record.intent.created_at);
        for (name, known) in by_age {
            let Some(app) = known.target_spec() else { continue };
            let tasks = by_app.get(name.as_str()).map_or(&[][..], Vec::as_slice);
            let publisher = RouteBuilder {
                app,
                tasks,
                record: &known.record,
                me: self.me,
                network,
                socket: &self.socket,
            };
            let revisions = std::iter::once(app).chain(known.replaced_spec());
            let protected = ProtectedPaths::of(revisions.map(Arc::as_ref));
            let mut listeners_of = |publisher: &RouteBuilder<'_>| {
                let mut found = listeners(publisher, &protected);
                let unclear = self.closed_ports.apply(
                    &mut found,
                    publisher.app,
                    publisher.record,
                    has_mesh_interface,
                );
                self.unclear_ports.extend(unclear);
                found.extend(self.names.listeners(publisher, has_tasks(&self.tasks, name)));
                found
            };
            let new = listeners_of(&publisher);
            let old = known.replaced_spec().map(|old| {
                let mut found = listeners_of(&RouteBuilder { app: old, ..publisher });
                release_task_ports(&mut found, old, app);
                found
            });
            table.extend(merge_listeners(old.unwrap_or_default(), new));
        }
        add_basic_auth_digests(&mut table, &self.context.preparer.vault);

        let owns_ports = |task: &ManagedTask| {
            task.known.borrow().service().is_some_and(ServiceSpec::may_open_host_ports)
        };
        let port_owners = self.tasks.iter().filter(|(_, task)| owns_ports(task));
        self.context.gateway.publish(GatewayTable {
            port_owners: port_owners.map(|(id, _)| id.clone()).collect(),
            listeners: table,
            workers: self
                .input
                .grants
                .iter()
                .map(|(node, grant)| (*node, grant.access.clone()))
                .collect(),
            dead: self.input.dead_members.clone(),
            ownership: self.ownership(),
            added_at: self.input.admissions.members.get(&self.me).map(|member| member.added_at),
            machine: self.input.machine.clone(),
            config: self.input.gateway.clone(),
            containers: self.tasks.values().filter_map(ManagedTask::names).collect(),
        })
    }

    /// Returns the facts with which the gateway keeps traffic away from outdated copies of data,
    /// and from evicted members.
    fn ownership(&self) -> Ownership {
        let evicted = self.input.admissions.evicted.keys().copied().collect();
        let mut facts = Ownership { evicted, ..Ownership::default() };
        for app in self.known.values() {
            if let Some(spec) = app.target_spec() {
                gateway_ownership::add_app(&mut facts, &app.record, spec);
            }
        }
        for (id, task) in &self.tasks {
            if let Some(app) = self.known.get(id.app())
                && let Some(spec) = task.known.borrow().app()
            {
                gateway_ownership::add_task(&mut facts, &app.record, spec, id, self.me);
            }
        }
        facts
    }

    /// Passes the number of the latest routing table on to the tasks that need it in order to start
    /// or drain. Also updates the set of published ports from the gateway's last response.
    pub(super) fn notify_tasks_of_table(&mut self, table: u64) {
        let now = self.apps.clock.now();
        let published = self.context.gateway.last_publish_outcome();
        let apps: Vec<&AppSpec> =
            self.known.values().filter_map(|app| app.target_spec().map(|spec| &**spec)).collect();
        if published.reports.is_some() {
            let running = self.known.values().flat_map(|known| {
                let specs = known.target_spec().into_iter().chain(known.replaced_spec());
                specs.map(|spec| (&**spec, &*known.record))
            });
            let mut ports = PublishedPorts::new(published.outcomes(), running);
            let peer_ports = self.context.gateway.peer_ports();
            ports.of_workers = ports_of_workers(&published, &self.input.grants, &peer_ports);
            send_if_changed(&self.apps.published_ports, &ports);
        }

        for (id, task) in &mut self.tasks {
            let is_ready = matches!(task.known.borrow().state(now), TaskState::Ready { .. });
            task.ready_table =
                if is_ready { Some(task.ready_table.unwrap_or(table)) } else { None };
            task.known.send_if_modified(|task| {
                if task.traffic == DrainState::Draining && task.drain_table.is_none() {
                    task.drain_table = Some(table);
                    return true;
                }
                // The gateway must already listen on the addresses of the names that a container
                // gets.
                let are_names_open = published.table >= table && !self.names.is_busy_with(id.app());
                if task.is_starting && task.hosts.is_none() && are_names_open {
                    task.hosts = task.app().map(|app| {
                        self.names.hosts_file_entries(app, id.service(), &apps, &published)
                    });
                    return true;
                }
                false
            });
        }
    }

    /// Updates `/etc/hosts` in each running container with the names of services that were deployed
    /// after the container started.
    pub(super) fn update_hosts(&mut self, table: u64) {
        let published = self.context.gateway.last_publish_outcome();
        if published.table < table || self.names.is_busy() {
            return;
        }
        let apps: Vec<&AppSpec> =
            self.known.values().filter_map(|app| app.target_spec().map(|spec| &**spec)).collect();
        for (id, task) in &mut self.tasks {
            let known = task.known.borrow();
            let is_running = known.runtime == RuntimeKind::Docker
                && known.phase() == Some(&TaskPhase::Running)
                && known.service().is_some_and(|service| service.network_of.is_none());
            if !is_running {
                continue;
            }
            let Some(app) = apps.iter().find(|app| app.name == *id.app()) else { continue };

            let started_at = known.status.as_ref().and_then(|status| status.started_at);
            let last = task.hosts.as_ref().filter(|last| last.started_at == started_at);
            if last.is_some_and(|last| last.table == table) {
                continue;
            }
            let hosts = self.names.hosts_file_entries(app, id.service(), &apps, &published);
            if !hosts.is_empty()
                && last.map(|last| &last.hosts).or(known.hosts.as_ref()) != Some(&hosts)
            {
                self.names.update_hosts(id.clone(), hosts.clone());
                // The gateway's routing table contains these names too, so it must be rebuilt.
                self.context.wake.notify_one();
            }
            task.hosts = Some(AssignedHosts { table, started_at, hosts });
        }
    }

    /// Returns whether a container of a removed app must stay in the report until the app's
    /// networks are gone. `service rm` finishes as soon as no task of the app is reported.
    fn awaits_network_removal(&self, task: &KnownTask) -> bool {
        let app = task.id.app();
        task.runtime == RuntimeKind::Docker
            && !self.known.contains_key(app)
            && (has_tasks(&self.tasks, app) || self.names.is_busy_with(app))
    }

    /// Returns `task` as this agent last reported it. Before the first report, a task of an
    /// unfinished deploy counts as not ready.
    fn previously_reported(&self, own: &OwnTasks, task: &KnownTask) -> KnownTask {
        if let Some(reported) = own.tasks.get(&task.id) {
            return reported.clone();
        }

        // The previous agent may have exited before it told the gateway of a new task.
        let is_being_deployed = self.known.get(task.id.app()).is_some_and(|app| {
            *app.record.intent.desired.revision() == task.revision
                && app.record.last_good.as_ref() != Some(&task.revision)
        });
        if is_being_deployed { task.before_ready() } else { task.clone() }
    }

    /// Publishes the state of the tasks for the coordinator and for this member's API.
    pub(super) fn report(&self) {
        let now = self.apps.clock.now();
        let published = self.context.gateway.last_publish_outcome();
        self.apps.own.send_if_modified(|own| {
            // Keep reporting a removed task that may still hold a host port. A deploy waits for
            // such a task to disappear, and then asks for that port.
            let awaited = own.tasks.iter().filter(|(id, task)| {
                published.port_owners.contains(id) || self.awaits_network_removal(task)
            });
            let mut tasks: BTreeMap<TaskId, KnownTask> =
                awaited.map(|(id, task)| (id.clone(), task.clone())).collect();
            for (id, task) in &self.tasks {
                if id.is_one_off() && self.known.contains_key(id.app()) {
                    // A one-off task is reported only once its app is removed, so that `service rm`
                    // waits for it.
                    continue;
                }

                // A task counts as ready only when the gateway has its route, because its
                // predecessor is drained then.
                let mut known = task.known.borrow().clone();
                if task.ready_table.is_some_and(|table| table > published.table) {
                    let previous = self.previously_reported(own, &known);
                    if !matches!(previous.state(now), TaskState::Ready { .. }) {
                        known = previous;
                    }
                }

                // A deploy finishes once its old tasks are draining, so the gateway must have
                // stopped routing to them.
                if known.traffic == DrainState::Draining
                    && known.drain_table.is_none_or(|table| table > published.table)
                {
                    known.traffic = DrainState::DrainPending;
                }
                tasks.insert(id.clone(), known);
            }
            let docker_problem = self.runtimes[&RuntimeKind::Docker].watch.problem();
            own.replace(OwnTasks {
                instance: self.instance,
                version: 0,
                has_docker: docker_problem.is_none(),
                plugins: self.plugins.borrow().clone(),
                docker_problem,
                blocked_ports: [
                    self.unclear_ports.clone(),
                    self.firewall.blocked_ports(published.outcomes()),
                ]
                .concat(),
                process_problem: self.runtimes[&RuntimeKind::Process].watch.problem(),
                gateway_problem: self.context.gateway.problem(),
                is_unprivileged: !self.input.machine.may_change_network,
                is_gateway_root: self.context.gateway.is_root(),
                metadata_problem: self.context.metadata.problem(),
                tasks,
                fetches: self.fetches.reports(),
                listeners: self.context.gateway.checked_reports(&published),
                network: self.input.network.clone(),
                copies: self.apps.copies.borrow().clone(),
                stamp: self.input.stamp,
            })
        });
    }
}
