//! Plans and performs `destroy` and `prune`.
//!
//! `prune` checks missing members independently of the other members, so that it never removes a
//! healthy one. If no member is reachable for `destroy --all`, raptor is uninstalled over SSH.

mod driver_check;
pub(crate) mod uninstall;

use std::time::Duration;

use raptor_api::snapshots::PlanEvacuation;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::Home;
use raptor_machines::executor::{DestroyContext, ExecutorSettings, PendingCluster};
use raptor_machines::needs::BASIC_MODULE;
use raptor_model::removal_order::OrderId;
use raptor_model::{FieldPath, Name, Plan, PlanAction, RequestId};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_planner::machines::remove::{self, DestroyRequest};
use raptor_planner::services::evacuation::EvacuationPlan;
use raptor_sys::clock::{random_bytes, wall_clock};
use serde::Serialize;
use serde_json::Value;

use crate::configuration::trust;
use crate::confirm::confirm;
use crate::connect::agent::{self, Connection};
use crate::connect::contexts::read_contexts;
use crate::connect::endpoint::Endpoint;
use crate::connect::reconnect_members::warn_if_cut_off;
use crate::error::{CommandError, ErrorKind, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::disk_checks::DiskChecks;
use crate::machines::evacuation::Evacuation;
use crate::machines::pool::{check_last_member_releasable, remove_all_keys};
use crate::machines::removal::driver_check::{ask_drivers, check_missing_members, has_vanished};
use crate::machines::{self, DESTROY_CONCURRENT, MachineResult, OutcomeVerbs, RunReport};
use crate::session::Session;
use crate::volumes::add_data_loss_to_prompt;

/// A machine that does not become a member within this time counts as failed.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// How long `destroy --all` waits to learn which snapshot repositories are redundant.
const REPOSITORIES_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a command that removes machines. The cluster is read once, and used for both
/// planning and performing.
pub(crate) struct Removal {
    known: ClusterSnapshot,
    /// Whether raptor is uninstalled from machines that cannot be destroyed. `destroy` does that,
    /// but `prune` expects its machines to be unreachable.
    uninstalls: bool,
    /// Whether the command is `destroy --all`.
    is_all: bool,
    /// Whether to forget the machines that cannot be destroyed.
    force: bool,
    /// The plan for the data. `None` if no member leaves, or if the data is meant to be deleted
    /// too, as with `destroy --all` and `--ttl`.
    evacuation: Option<Evacuation>,
}

/// The plan of `destroy` or `prune`, as `--dry-run` prints it.
#[derive(Debug, Serialize)]
pub struct RemovalPlan {
    /// The steps that evict members and destroy machines.
    #[serde(flatten)]
    pub machines: Plan,
    /// The data that moves away or is lost. `None` if the command moves no data.
    #[serde(flatten)]
    pub evacuation: Option<Evacuation>,
}

impl Removal {
    /// Plans `destroy`, and warns of rules that replace the machines.
    pub async fn plan_destroy(
        session: &Session,
        request: &DestroyRequest,
        force: bool,
    ) -> Result<(Self, Plan), CommandError> {
        let is_all = matches!(request, DestroyRequest::All);
        let known = match agent::open_if_any(session).await {
            Ok(connection) => read_cluster(session, connection).await?,
            Err(error) if !is_all && !force && error.kind() == ErrorKind::Remote => {
                return Err(error.with_detail(
                    "only a member knows which data the machines have; add --force to destroy them without checking",
                ));
            }
            Err(error) => ClusterSnapshot::from_drivers(session).await?.ok_or(error)?,
        };
        let hint =
            "run `raptor members` to list the members, or `raptor service rm APP` to remove an app";
        let plan = remove::plan_destroy(request, &known.state)
            .map_err(|error| to_user_error(&error).with_hint(hint))?;
        remove::check_full_member_stays(&plan, &known.state)
            .map_err(|error| to_user_error(&error))?;

        if !force && known.is_ended_by(&plan) {
            check_last_member_releasable(session, &known)?;
        }

        let mut rules = known.config.rules.clone();
        rules.retain(|_, rule| !rule.has_ended(wall_clock()));
        for replacement in remove::replacement_warnings(&plan, &known.state, &rules) {
            session.note(&replacement);
        }
        let has_modules = |name: &str| {
            let server_type = known.config.server_types.get(name);
            server_type.is_some_and(|server_type| {
                server_type.modules.iter().any(|module| module != BASIC_MODULE)
            })
        };
        for leftover in remove::leftover_software_warnings(&plan, &known.state, has_modules) {
            session.note(&leftover);
        }

        if is_all && let Some(note) = known.kept_local_volumes_note() {
            session.note(&note);
        }

        if !is_all && let Some(connection) = &known.connection {
            warn_if_cut_off(session, connection);
        }
        let evacuation =
            if is_all { None } else { plan_evacuation(session, &known, &plan, force).await? };
        Ok((Self { known, uninstalls: true, is_all, force, evacuation }, plan))
    }

    /// Plans to destroy those of the expired `machines` that the cluster still has. Fails if no
    /// member is reachable.
    pub async fn plan_destroy_expired(
        session: &Session,
        machines: &[RequestId],
    ) -> Result<(Self, Plan), CommandError> {
        let known =
            ClusterSnapshot::fetch(session, agent::open(session).await?, trust::is_for_machines)
                .await?;
        let left = machines.iter().filter(|id| known.state.machines.contains_key(id));
        let request = DestroyRequest::Named(left.map(ToString::to_string).collect());
        let plan =
            remove::plan_destroy(&request, &known.state).map_err(|error| to_user_error(&error))?;
        Ok((Self { known, uninstalls: true, is_all: false, force: false, evacuation: None }, plan))
    }

    pub fn is_throwaway(&self) -> bool {
        self.known.is_throwaway()
    }

    /// Plans `prune` for the members in `names`, or for all dead members if it is empty. Tells the
    /// user which members are kept because they may return.
    pub async fn plan_prune(
        session: &Session,
        names: Vec<String>,
        force: bool,
    ) -> Result<(Self, Plan), CommandError> {
        let mut known = read_cluster(session, agent::open_if_any(session).await?).await?;
        check_missing_members(session, &mut known).await;
        let request = remove::PruneRequest {
            names,
            force,
            dead_for: BOOT_TIMEOUT,
            restart_timeout: Duration::from_millis(known.config.fleet.replace_stopped_after_ms),
            now: wall_clock(),
        };
        let pruned = remove::plan_prune(&request, &known.state)
            .map_err(|error| to_user_error(&error).with_hint(prune_hint(&error)))?;
        for reason in &pruned.kept {
            session.note(reason);
        }
        let evacuation = plan_evacuation(session, &known, &pruned.plan, force).await?;
        let evacuation = evacuation.map(Evacuation::for_prune);
        Ok((
            Self { known, uninstalls: false, is_all: false, force: false, evacuation },
            pruned.plan,
        ))
    }

    /// Combines the steps of `plan` with what will happen to the data.
    pub fn describe_plan(&self, plan: &Plan) -> RemovalPlan {
        RemovalPlan { machines: plan.clone(), evacuation: self.evacuation.clone() }
    }

    /// Moves data away, evicts members and destroys machines, after a confirmation.
    pub async fn perform(
        self,
        session: &Session,
        plan: &Plan,
        interrupt: Interrupt,
    ) -> Result<RunReport, CommandError> {
        let known = &self.known;
        if plan.steps.is_empty() {
            session.note("nothing to do");
            return Ok(Vec::new().into());
        }
        if let Some(evacuation) = &self.evacuation {
            evacuation.check_removal_allowed()?;
        }
        if !session.yes {
            self.confirm(session, plan).await?;
        }

        let settings = ExecutorSettings {
            max_parallel: DESTROY_CONCURRENT,
            force: self.force,
            ..machines::default_executor_settings(session, known)
        };
        let executor = machines::create_executor(session, known, settings, interrupt.clone())?;
        let Some(cluster) = known.cluster_id else {
            return Err(CommandError::user("there is no cluster to remove machines from"));
        };

        let other = known.connect_to_staying_member(session, plan).await;
        let connection = other.as_ref().or(known.connection.as_ref());
        let client = connection.map(|connection| connection.client.clone());
        let data = match self.evacuation.clone().zip(client.as_ref()) {
            Some((evacuation, client)) => evacuation.perform(session, client, &interrupt).await?,
            None => plan_repositories_only(known, plan).await,
        };

        // After an interrupted `destroy --all` the fleet is still paused.
        let has_rules = !known.config.rules.is_empty() || known.config.fleet.paused;
        if self.is_all
            && has_rules
            && let Some(client) = &client
        {
            remove_rules_and_pause(client).await?;
        }
        let context = DestroyContext {
            plan,
            known: &known.state.machines,
            cluster,
            order: OrderId::from_bytes(random_bytes().map_err(|error| to_user_error(&error))?),
            connected_member: connection.map(|connection| connection.status.node),
            ends_cluster: known.is_ended_by(plan),
            has_rules,
            uninstalls: self.uninstalls,
            keeps_new_owners: self
                .evacuation
                .as_ref()
                .is_some_and(|evacuation| !evacuation.is_forced()),
            own: known.local_member(session),
            redundant_repositories: data.redundant_repositories,
        };

        let command = if self.uninstalls { "destroy" } else { "prune" };
        // The journal is deleted with its cluster, so there is no point in recording the end.
        let recorder = if context.ends_cluster { None } else { client.clone() };
        machines::record_start(session, recorder.as_ref(), command, plan).await;
        let outcomes = executor.destroy_all(&context, client).await;
        if context.ends_cluster
            && outcomes.iter().all(|outcome| outcome.failure.is_none())
            && let Some(document) = &known.document
        {
            remove_all_keys(session, &executor.pool_driver(), cluster, document).await;
        }

        let unreached = known.forget_removed_machines(session, plan, &outcomes);
        let verbs = if self.uninstalls {
            OutcomeVerbs { spawned: "destroyed", adopted: "evicted", failed: "could not remove" }
        } else {
            OutcomeVerbs { spawned: "pruned", adopted: "pruned", failed: "could not prune" }
        };
        machines::record_outcomes(session, recorder.as_ref(), verbs, &outcomes).await;
        for orphan in data.orphans {
            session.note(&orphan.to_string());
        }

        let mut results: Vec<MachineResult> = outcomes.into_iter().map(Into::into).collect();
        let forgets = self.force && self.is_all;
        results.extend(
            unreached
                .iter()
                .map(|endpoint| unreached_host_result(endpoint).into_warning_if_forced(forgets)),
        );
        if forgets && !unreached.is_empty() {
            forget_cluster(session, &known.cluster)?;
        }
        Ok(results.into())
    }

    async fn confirm(&self, session: &Session, plan: &Plan) -> Result<(), CommandError> {
        for line in self.evacuation.iter().flat_map(Evacuation::lines) {
            session.alert(&line);
        }
        session.alert(plan.to_string().trim_end());
        let question = match plan.steps.len() {
            1 => "run this step".to_owned(),
            count => format!("run these {count} steps"),
        };
        let question = match &self.evacuation {
            Some(evacuation) => evacuation.extend_prompt(question),
            None => add_data_loss_to_prompt(question, &self.known.state.describe_lost_data(plan)),
        };
        confirm(session, &question).await?;
        // The user may have taken hours to confirm. A machine that the plan lacks would be
        // forgotten with its cluster, and a member that has died meanwhile could not record what is
        // destroyed.
        if self.known.has_grown(session).await? && self.known.is_ended_by(plan) {
            return Err(CommandError::user(
                "a machine or rule was added to the cluster in the meantime; nothing was changed",
            )
            .with_hint("run the command again for a new plan"));
        }
        Ok(())
    }
}

/// Plans what happens to the data of the members that `plan` removes. Returns `None` if `plan`
/// removes no member and destroys no machine.
async fn plan_evacuation(
    session: &Session,
    known: &ClusterSnapshot,
    plan: &Plan,
    force: bool,
) -> Result<Option<Evacuation>, CommandError> {
    let mut request = evacuation_request(known, plan);
    let mut unreachable = request.destroyed.clone();
    unreachable
        .retain(|node| known.state.members.get(node).is_some_and(|member| !member.is_alive()));
    if !unreachable.is_empty() {
        request.vanished = ask_drivers(session, known, &unreachable, has_vanished).await;
    }

    let disks = DiskChecks::of_plan(session, known, plan);
    match &known.connection {
        Some(connection) if !request.leaving.is_empty() || !disks.is_empty() => {
            Ok(Some(Evacuation::plan(session, &connection.client, request, disks, force).await?))
        }
        _ => Ok(None),
    }
}

/// Finds the redundant snapshot repositories for a removal that moves no data. If the cluster
/// cannot tell, all repositories stay.
async fn plan_repositories_only(known: &ClusterSnapshot, plan: &Plan) -> EvacuationPlan {
    let request = evacuation_request(known, plan);
    let has_added_machines = request.leaving.len() > request.destroyed.len();
    if has_added_machines
        && let Some(connection) = &known.connection
        && let Ok(Ok(data)) =
            tokio::time::timeout(REPOSITORIES_TIMEOUT, connection.client.call(&request)).await
    {
        return EvacuationPlan {
            redundant_repositories: data.redundant_repositories,
            ..EvacuationPlan::default()
        };
    }
    EvacuationPlan::default()
}

fn evacuation_request(known: &ClusterSnapshot, plan: &Plan) -> PlanEvacuation {
    let mut request = PlanEvacuation::default();
    for step in &plan.steps {
        let (node, name) = match &step.action {
            PlanAction::Evict { node, name } => (Some(*node), name),
            PlanAction::Destroy { request_id, name, .. }
            | PlanAction::Forget { request_id, name, .. } => {
                (known.state.machines.get(request_id).and_then(|machine| machine.node), name)
            }
            _ => continue,
        };
        let Some(node) = node else { continue };
        request.leaving.insert(node, name.clone());
        if matches!(step.action, PlanAction::Destroy { .. }) {
            request.destroyed.insert(node);
        }
    }
    request
}

/// Reads the cluster from a member, or from the drivers if there is no `connection`.
async fn read_cluster(
    session: &Session,
    connection: Option<Connection>,
) -> Result<ClusterSnapshot, CommandError> {
    match connection {
        Some(connection) => {
            ClusterSnapshot::fetch(session, connection, trust::is_for_machines).await
        }
        // The founding may have been interrupted: the machines exist, but no member knows them.
        None => ClusterSnapshot::from_drivers(session)
            .await?
            .ok_or_else(|| agent::no_endpoint_error(session).into()),
    }
}

fn prune_hint(error: &remove::PruneError) -> String {
    let remove::PruneError::MayBeCutOff { missed, .. } = error else {
        return "run `raptor members` to list the members".to_owned();
    };
    let names: Vec<&str> = missed.iter().map(Name::as_str).collect();
    format!(
        "run `raptor --connect USER@HOST prune` to ask another member, or `raptor prune --force {}` to \
         remove them anyway, with any data that they have; if they are still running, this cluster \
         continues without them",
        names.join(" ")
    )
}

/// Returns the failure to report for a host that may still be a member of a cluster that was
/// destroyed while no member was reachable.
fn unreached_host_result(endpoint: &Endpoint) -> MachineResult {
    MachineResult {
        machine: endpoint.to_string(),
        step: "tell it that the cluster is being destroyed".to_owned(),
        error: Some(
            "no member is reachable; it may still follow the rules and create machines".to_owned(),
        ),
        hint: Some(
            "run `raptor destroy --all` again when it is reachable, or `sudo raptor clean` there; if it \
             is gone for good, add --force".to_owned(),
        ),
        ..MachineResult::default()
    }
}

impl MachineResult {
    /// Turns a failure into a warning that the host was forgotten, if `force` is set.
    fn into_warning_if_forced(self, force: bool) -> Self {
        if !force {
            return self;
        }
        let Some(error) = &self.error else { return self };
        let details = vec![format!("forgotten, but raptor may still run there ({error})")];
        Self { machine: self.machine, step: "forgotten".to_owned(), details, ..Self::default() }
    }
}

/// Removes the scaling rules, so that no member replaces the machines that `destroy --all` removes.
/// Also pauses the fleet, because a member that returns later may bring back a rule that it has
/// changed meanwhile.
async fn remove_rules_and_pause(client: &ApiClient) -> Result<(), CommandError> {
    let unset = |path: FieldPath| fields::setting(&path).unset();
    let pause = fields::setting(&settings::fleet_paused()).set(&Value::Bool(true));
    let write = |changes| async move {
        let note = "destroy --all: remove the rules".to_owned();
        client.write_document(&WriteRequest { note, changes }).await
    };
    let mut written = write(vec![unset(settings::rules()), pause.clone()]).await;
    if written.as_ref().is_err_and(|error| !error.is_agent_gone()) {
        // A value that is not an object would be in the way, and has no meaning.
        written = write(vec![unset(settings::rules()), unset(settings::fleet()), pause]).await;
    }
    match written {
        Err(error) if !error.is_agent_gone() => Err(to_user_error(&error)),
        _ => Ok(()),
    }
}

fn forget_cluster(session: &Session, cluster: &Name) -> Result<(), CommandError> {
    let mut contexts = read_contexts(session)?;
    contexts.remove_cluster(cluster);
    PendingCluster::forget(&Home::new(&session.home), cluster);
    contexts.save_cluster(&session.home, cluster).map_err(CommandError::from)
}
