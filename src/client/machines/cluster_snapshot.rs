//! Reads what a command needs to know about the cluster before it plans a change of machines.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_machines::compute::{self, LOCAL_DRIVER, SecretLookup};
use raptor_machines::config::trust::Setting;
use raptor_machines::config::{Config, Home, LoadedConfig, Modules};
use raptor_machines::executor::{PendingCluster, batch};
use raptor_machines::recovery_key;
use raptor_machines::ssh::{KnownHosts, SshTarget, openssh};
use raptor_model::{
    ClusterId, ClusterRecords, Labels, Lifecycle, Machine, MachineAccess, MachineRecord,
    MachineRecords, Member, Name, NodeId, Plan, PlanAction, RequestId, Role, SshDestination,
    Status, Timestamp,
};
use raptor_planner::fields;
use raptor_planner::machines::{ClusterState, DirectCheckResult, KnownMember, is_existing_host};
use raptor_planner::services::volumes::{AppVolume, app_volumes, describe_data_by_member};
use raptor_sys::clock::wall_clock;

use crate::configuration::{self, trust};
use crate::connect::agent::{self, Connection};
use crate::connect::contexts::{Context, Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::connect::endpoint_cache::endpoint_for;
use crate::error::CommandError;
use crate::machines::{expiry, join, throwaway};
use crate::secrets;
use crate::session::Session;

/// The configuration, machines and members of a cluster, as a command read them at its start.
pub struct ClusterSnapshot {
    /// The connection to one of the cluster's agents. `None` if the cluster does not exist yet or
    /// no agent is reachable.
    pub connection: Option<Connection>,
    /// The name of the cluster.
    pub cluster: Name,
    /// The id of the cluster. `None` if it has not been founded yet.
    pub cluster_id: Option<ClusterId>,
    /// The configuration in effect for this command.
    pub config: Config,
    /// The provisioning modules that server types can use.
    pub modules: Modules,
    /// The machines, members and data, as the planner takes them.
    pub state: ClusterState,
    /// The cluster's document, if one was read from a member or assumed for a restore.
    pub document: Option<ClusterRecords>,
}

impl ClusterSnapshot {
    /// Reads the cluster through `connection`.
    ///
    /// `is_used` returns whether the command needs a given setting of the document. The user is
    /// asked to trust each such setting that is not trusted yet.
    pub(crate) async fn fetch(
        session: &Session,
        connection: Connection,
        is_used: fn(&ClusterRecords, &Setting) -> bool,
    ) -> Result<Self, CommandError> {
        let document = connection.client.document().await?;
        let LoadedConfig { config, modules, .. } =
            trust::confirm_and_load_config(session, Some(&document), |setting| {
                is_used(&document, setting)
            })
            .await?;
        let members = connection.client.members().await?;
        let now = wall_clock();
        Ok(Self {
            cluster: connection.status.cluster.clone(),
            cluster_id: Some(connection.status.cluster_id),
            config,
            modules,
            state: ClusterState {
                is_founded: true,
                machines: trust::trusted_machine_records(session, &document),
                members: members.iter().map(|member| known_member(member, now)).collect(),
                executor: Some(connection.status.node),
                data: describe_data_by_member(&document.all_apps(), &document.machines()),
            },
            document: Some(document),
            connection: Some(connection),
        })
    }

    /// Returns a note about the Docker volumes of `local` members, if there are any. They outlive
    /// their members, because the engine belongs to the host.
    pub(crate) fn kept_local_volumes_note(&self) -> Option<String> {
        self.kept_note_for(app_volumes(&self.document.as_ref()?.deployed_apps()))
    }

    fn kept_note_for(&self, volumes: Vec<AppVolume>) -> Option<String> {
        let has_local_driver = |machine: &MachineRecord| {
            let compute_type = self.config.compute_types.get(&machine.compute_type);
            compute_type.is_some_and(|compute_type| compute_type.driver == LOCAL_DRIVER)
        };
        let is_local = |node: NodeId| {
            let mut machines = self.state.machines.values();
            machines.any(|machine| machine.node == Some(node) && has_local_driver(machine))
        };

        let mut names = BTreeSet::new();
        for volume in volumes {
            if volume.is_docker_volume && !volume.is_external && volume.node.is_some_and(is_local) {
                names.insert(volume.name);
            }
        }
        if names.is_empty() {
            return None;
        }

        let names = Vec::from_iter(names).join(" ");
        Some(format!(
            "the Docker volumes of `local` members stay in their engine, where a later deploy finds them; \
             `docker volume rm {names}` deletes them"
        ))
    }

    /// Returns a lookup for the cluster's secrets that a key in this home directory can decrypt.
    pub(crate) fn secrets(&self, session: &Session) -> Result<SecretLookup, CommandError> {
        let Some(document) = &self.document else { return Ok(compute::no_secrets()) };
        let documented = fields::cluster_id().get(document);
        match self.cluster_id.or(documented) {
            Some(cluster) => secrets::decryptor(session, document, cluster),
            None => Ok(compute::no_secrets()),
        }
    }

    /// Returns the snapshot of a cluster that does not exist yet, with only its future name and the
    /// local configuration.
    ///
    /// # Errors
    ///
    /// Fails if the configuration cannot be loaded.
    pub fn for_new_cluster(session: &Session) -> Result<Self, CommandError> {
        let document = session.assumed_document.as_deref();
        let LoadedConfig { config, modules, .. } = configuration::load_trusted(session, document)?;
        // The current cluster may have expired, while another has the default name.
        let cluster =
            session.cluster.clone().or_else(|| Contexts::load(&session.home).ok()?.current);
        let cluster = cluster.unwrap_or_else(|| config.cluster.name.clone());
        let world = ClusterState::default();
        let document = document.cloned();
        Ok(Self {
            connection: None,
            cluster,
            cluster_id: None,
            config,
            modules,
            state: world,
            document,
        })
    }

    /// Builds a snapshot from the machines that the drivers list, for use when no agent is running.
    /// Returns `None` if the cluster is unknown or has no machines.
    pub(crate) async fn from_drivers(session: &Session) -> Result<Option<Self>, CommandError> {
        let contexts = read_contexts(session)?;
        let LoadedConfig { config, modules, .. } = configuration::load_trusted(session, None)?;
        let name = session.cluster.clone().or_else(|| contexts.current.clone());
        let name = name.unwrap_or_else(|| config.cluster.name.clone());
        let genesis = contexts.contexts.get(&name).and_then(|context| context.genesis.clone());
        let (cluster_id, requested) = match genesis {
            Some(genesis) => (genesis.cluster_id(), MachineRecords::new()),
            None => match PendingCluster::load(&Home::new(&session.home), &name)? {
                Some(founding) => (founding.cluster_id(), founding.machines),
                None => return Ok(None),
            },
        };
        // Start with the requested machines, because a compute type that cannot list its machines
        // may still have them.
        let mut machines = requested;
        for compute_type in config.compute_types.keys() {
            match list_machines(session, &config, compute_type, cluster_id).await {
                Ok(listed) => {
                    let records = listed
                        .iter()
                        .map(|found| (found.request_id, machine_record(found, compute_type)));
                    machines.extend(records);
                }
                Err(error) => session.detail(&format!("{compute_type}: {error:#}")),
            }
        }
        if machines.is_empty() {
            return Ok(None);
        }
        session.note(
            "no member is reachable, so raptor asked the providers which machines this cluster has",
        );
        if let Some(context) = contexts.contexts.get(&name) {
            warn_of_unlisted(session, context, &machines);
        }
        Ok(Some(Self {
            connection: None,
            cluster: name,
            cluster_id: Some(cluster_id),
            config,
            modules,
            state: ClusterState { is_founded: true, machines, ..ClusterState::default() },
            document: None,
        }))
    }

    /// Returns the id of the member on this machine, if this command runs as root and is connected
    /// to that member.
    pub(crate) fn local_member(&self, session: &Session) -> Option<NodeId> {
        let connection = self.connection.as_ref()?;
        let is_here = connection.endpoint == Endpoint::Unix(session.agent_socket());
        if is_here && join::is_system_agent_home(&Home::new(&session.home)) {
            Some(connection.status.node)
        } else {
            None
        }
    }

    /// Returns whether the cluster has gained a machine, a member or a rule since this snapshot.
    /// Fails if the connected member is no longer reachable.
    pub(crate) async fn has_grown(&self, session: &Session) -> Result<bool, CommandError> {
        let Some(connection) = &self.connection else { return Ok(false) };
        let document = connection.client.document().await?;
        let members = connection.client.members().await?;
        let rules = configuration::load_trusted(session, Some(&document))?.config.rules;
        Ok(document
            .machines()
            .keys()
            .any(|request_id| !self.state.machines.contains_key(request_id))
            || members.iter().any(|member| !self.state.members.contains_key(&member.id))
            || rules.keys().any(|name| !self.config.rules.contains_key(name)))
    }

    /// Returns whether the cluster is temporary, so that its recovery key can be deleted with it.
    /// See [`throwaway`].
    pub(crate) fn is_throwaway(&self) -> bool {
        self.document
            .as_ref()
            .is_some_and(|document| throwaway::is_throwaway(document, &self.state))
    }

    /// Returns whether this is a temporary cluster that was never founded, because the first
    /// `spawn --ttl` was killed or had `--no-join`.
    fn is_unfounded_throwaway(&self, session: &Session) -> bool {
        let pending = PendingCluster::load(&Home::new(&session.home), &self.cluster).ok().flatten();
        pending.is_some_and(|pending| {
            self.cluster_id == Some(pending.cluster_id())
                && !pending.machines.is_empty()
                && pending.machines.values().all(|record| record.lifecycle.expires_at.is_some())
        })
    }

    /// Returns whether `plan` evicts every member, and so ends the cluster.
    pub(crate) fn is_ended_by(&self, plan: &Plan) -> bool {
        let evicted = members_evicted_by(plan);
        self.state.members.keys().all(|node| evicted.contains(node))
    }

    /// Connects to a member that stays, if `plan` evicts the connected member but not all members.
    /// Returns `None` otherwise, or if no such member is reachable.
    pub(crate) async fn connect_to_staying_member(
        &self,
        session: &Session,
        plan: &Plan,
    ) -> Option<Connection> {
        let evicted = members_evicted_by(plan);
        let executor = self.state.executor.filter(|executor| evicted.contains(executor))?;
        if self.state.members.keys().all(|node| evicted.contains(node) || *node == executor) {
            return None;
        }
        agent::open_excluding(session, &self.cluster, &evicted).await
    }

    /// Removes the endpoints of the destroyed machines from `contexts.json`, and the whole cluster
    /// after its last machine. Returns the hosts that were added over SSH and may still be members.
    /// While there are any, the cluster stays in `contexts.json`.
    pub(crate) fn forget_removed_machines(
        &self,
        session: &Session,
        plan: &Plan,
        outcomes: &[batch::job::MachineOutcome],
    ) -> Vec<Endpoint> {
        // The home is gone if the plan destroyed the machine that this command ran on.
        if !session.home.exists() {
            openssh::remove_unused_control_directory();
            return Vec::new();
        }

        let mut gone: Vec<RequestId> = Vec::new();
        for step in &plan.steps {
            if let PlanAction::Destroy { request_id, name, .. }
            | PlanAction::Forget { request_id, name, .. } = &step.action
                && outcomes
                    .iter()
                    .any(|done| done.machine == name.as_str() && done.failure.is_none())
            {
                gone.push(*request_id);
            }
        }

        let mut unreached = Vec::new();
        let forgotten = read_contexts(session).and_then(|mut contexts| {
            for request_id in &gone {
                let Some(record) = self.state.machines.get(request_id) else { continue };
                let Some(access) = &record.access else { continue };
                let spawned =
                    if is_existing_host(&record.compute_type) { None } else { Some(*request_id) };
                contexts.forget_endpoint(&self.cluster, &endpoint_for(access, spawned));
                if let MachineAccess::Ssh { destination, .. } = access {
                    forget_keys(session, *request_id, destination);
                }
            }

            let all_done = outcomes.iter().all(|outcome| outcome.failure.is_none());
            let none_left = gone.len() == self.state.machines.len()
                && outcomes.len() >= self.state.members.len();
            if all_done && none_left && self.connection.is_none() {
                unreached = contexts.contexts.get(&self.cluster).map_or_default(added_hosts);
            }
            if all_done && none_left && unreached.is_empty() {
                let was_known = contexts.remove_cluster(&self.cluster);
                let is_throwaway =
                    self.is_throwaway() || (!was_known && self.is_unfounded_throwaway(session));
                let home = Home::new(&session.home);
                PendingCluster::forget(&home, &self.cluster);
                expiry::cancel_all(&session.home, &self.cluster);
                match self.cluster_id {
                    Some(cluster) if is_throwaway => recovery_key::forget(&home, cluster),
                    Some(cluster) => recovery_key::forget_if_duplicate(&home, cluster),
                    None => {}
                }
            }
            contexts.save_cluster(&session.home, &self.cluster).map_err(CommandError::from)
        });
        if let Err(error) = forgotten {
            session.note(&error.render(false));
        }
        unreached
    }
}

/// Warns of spawned machines in `context` that no driver has listed. A cloud driver lists nothing
/// without its token, which may be a secret of the unreachable cluster.
fn warn_of_unlisted(session: &Session, context: &Context, listed: &MachineRecords) {
    let mut seen = BTreeSet::new();
    for endpoint in context.connections.iter().chain(&context.endpoints) {
        if let Endpoint::Spawned { request_id, destination } = endpoint
            && !listed.contains_key(request_id)
            && seen.insert(request_id)
        {
            session.note(&format!(
                "no provider lists the machine at {destination} (label {request_id}); if it is in a cloud \
                 whose token this computer lacks, it still exists and costs money"
            ));
        }
    }
}

/// Returns the hosts in `context` that a user added over SSH, which no driver lists.
fn added_hosts(context: &Context) -> Vec<Endpoint> {
    let mut hosts: Vec<Endpoint> = Vec::new();
    for endpoint in context.connections.iter().chain(&context.endpoints) {
        if matches!(endpoint, Endpoint::Ssh(_)) && !hosts.contains(endpoint) {
            hosts.push(endpoint.clone());
        }
    }
    hosts
}

/// Returns the members that `plan` evicts.
pub(crate) fn members_evicted_by(plan: &Plan) -> BTreeSet<NodeId> {
    let evicted = plan.steps.iter().filter_map(|step| match &step.action {
        PlanAction::Evict { node, .. } => Some(*node),
        _ => None,
    });
    evicted.collect()
}

fn known_member(member: &Member, now: Timestamp) -> (NodeId, KnownMember) {
    let known = KnownMember {
        name: member.name.clone(),
        role: member.role,
        status: member.status,
        status_for: match member.status {
            // It may still be starting.
            Status::Booting => Some(now.since(member.joined_at)),
            // The members already waited before they declared it failed, so there is no need to
            // wait again.
            _ => None,
        },
        restarting_for: member.restarting_for_ms.map(Duration::from_millis),
        checked: DirectCheckResult::Unknown,
        stand_in_host: if member.stand_in { member.inside.clone() } else { None },
    };
    (member.id, known)
}

async fn list_machines(
    session: &Session,
    config: &Config,
    compute_type: &str,
    cluster: ClusterId,
) -> anyhow::Result<Vec<Machine>> {
    let driver = configuration::open_driver(session, config, compute_type, compute::no_secrets())?;
    Ok(driver.list(cluster).await?)
}

fn machine_record(machine: &Machine, compute_type: &str) -> MachineRecord {
    MachineRecord {
        role: Role::Full,
        name: machine.name.clone(),
        compute_type: compute_type.to_owned(),
        server_type: String::new(),
        labels: Labels::new(),
        created_at: wall_clock(),
        machine: Some(machine.id.clone()),
        access: machine.access.clone(),
        node: None,
        lifecycle: Lifecycle::default(),
        rest: serde_json::Map::default(),
    }
}

/// Returns the endpoint of a machine that has just joined, or `None` if it has not joined.
pub(crate) fn joined_machine_endpoint(outcome: &batch::job::MachineOutcome) -> Option<Endpoint> {
    outcome.node?;
    let request_id = if outcome.is_adopted { None } else { outcome.request_id };
    Some(endpoint_for(outcome.access.as_ref()?, request_id))
}

/// Forgets the machine's SSH host keys, because a new installation has other keys.
fn forget_keys(session: &Session, request_id: RequestId, destination: &SshDestination) {
    let name = SshTarget::new(destination.clone(), session.known_hosts_path()).known_hosts_name();
    forget_host_keys(session, [request_id.to_string(), name]);
}

/// Removes the host keys that are stored under `names` from raptor's `known_hosts` file.
pub(crate) fn forget_host_keys(session: &Session, names: impl IntoIterator<Item = String>) {
    let known = KnownHosts::new(session.known_hosts_path());
    for name in names {
        if let Err(error) = known.forget(&name) {
            session.detail(&format!("cannot remove {name} from the known hosts: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn note_names_the_docker_volumes_of_every_compute_type_with_the_local_driver() {
        let cluster: Name = "lab".parse().unwrap();
        let compute_types = json!({"laptop": {"driver": "local"}, "local": {"driver": "docker"}});
        let mut snapshot = ClusterSnapshot {
            connection: None,
            cluster: cluster.clone(),
            cluster_id: None,
            config: Config {
                compute_types: from_value(compute_types).unwrap(),
                ..Config::default()
            },
            modules: Modules::default(),
            state: ClusterState::default(),
            document: None,
        };

        let mut volumes = Vec::new();
        for (number, compute_type) in [(1, "laptop"), (2, "local")] {
            let node = Some(key(number).node_id());
            let machine = Machine {
                id: String::new(),
                request_id: RequestId::from_bytes([u8::try_from(number).unwrap(); 10]),
                cluster: ClusterId::derive(1, &cluster),
                name: compute_type.parse().unwrap(),
                running: true,
                access: None,
            };
            let record = MachineRecord { node, ..machine_record(&machine, compute_type) };
            snapshot.state.machines.insert(machine.request_id, record);
            volumes.push(AppVolume {
                app: "shop".into(),
                services: Vec::new(),
                key: number.to_string(),
                name: format!("shop_{number}"),
                is_docker_volume: true,
                is_external: false,
                is_original: false,
                node,
                ownership_keys: BTreeSet::new(),
            });
        }

        assert_eq!(
            snapshot.kept_note_for(volumes).unwrap(),
            "the Docker volumes of `local` members stay in their engine, where a later deploy finds them; \
             `docker volume rm shop_1` deletes them"
        );
    }
}
