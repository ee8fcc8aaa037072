//! Implements `spawn --keep`: creates the first machines, adds a rule that keeps their number, and
//! waits until the rule is satisfied.

mod guest_image;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raptor_api::request::GetFleetPlan;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::Config;
use raptor_machines::needs::modules_of;
use raptor_model::pool::POOL_COMPUTE_TYPE;
use raptor_model::sections::TOMBSTONES_SECTION;
use raptor_model::{NodeId, Plan, PlanAction, ProblemKind};
use raptor_planner::fields;
use raptor_planner::fields::settings;
use raptor_planner::machines::GuestKind;
use raptor_planner::machines::keep::{INNER_COMPUTE_TYPE, KeepPlan, Nesting, plan_keep};
use raptor_planner::machines::spawn::SpawnRequest;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::connect::agent;
use crate::error::{CommandError, ExitStatus, to_user_error};
use crate::interrupt::Interrupt;
use crate::machines::addition::Addition;
use crate::machines::cluster_snapshot::ClusterSnapshot;
use crate::machines::keep::guest_image::GuestImage;
use crate::machines::{self, MachineChange, MachineResult, RunReport, needs, pool, replacements};
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait while no machine is being created. A new member first has to find out what it
/// can create.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// How long the modules may take to report that they are healthy.
const MODULE_TIMEOUT: Duration = Duration::from_secs(90);

const DOCKER_MODULE: &str = "docker";

/// Plans to create the first machines of `request`, and to add a rule that keeps at least `min`
/// machines running.
pub async fn spawn_and_keep(
    session: &Session,
    mut addition: Addition,
    mut request: SpawnRequest,
    min: u32,
    mut interrupt: Interrupt,
) -> Result<MachineChange<'_>, CommandError> {
    let known = &addition.snapshot;
    let nesting = if request.compute_type == POOL_COMPUTE_TYPE {
        pool::spawn::check_request_and_get_client(known, &request)?;
        if request.name.is_some() {
            return Err(CommandError::usage(
                "with --keep, the rule names the spare hosts; leave out --name",
            ));
        }
        Nesting::SideBySide
    } else {
        choose_nesting(session, known, &request, min).await?
    };

    let keep = plan_keep(&request, min, nesting, &known.state, &known.config.rules);
    let mut keep = keep.map_err(|error| to_user_error(&error))?;
    if request.compute_type == POOL_COMPUTE_TYPE {
        // Only members take spare hosts over, so the rule creates all machines.
        keep.count = 0;
    }
    if nesting == Nesting::InsideFirst {
        if keep.count == 0 && !has_docker_host(known).await {
            keep.count = 1;
        }
        // Only this command sees the change, so the containers get no engine of their own.
        if let Some(server_type) =
            addition.snapshot.config.server_types.get_mut(&request.server_type)
        {
            server_type.modules.push(DOCKER_MODULE.to_owned());
        }
    }

    let known = &addition.snapshot;
    let image = if nesting.is_nested() {
        Some(GuestImage::choose(session, known, &request).await?)
    } else {
        None
    };
    request.count = keep.count;
    let mut plan =
        if keep.count == 0 { Plan::default() } else { addition.plan_spawn(session, &request)? };
    let failure = addition.predict_failure(session, &plan, &interrupt).await?;
    let compute_type = keep.rule.candidate_compute_types(&request.compute_type).concat();
    let rule = keep.name.clone();
    let ttl_ms = request.ttl_ms;
    plan.push(PlanAction::Keep { rule, min, compute_type, ttl_ms }, "--keep was given");

    let config = known.config.clone();
    Ok(machines::change_from_plan(session, plan, async move |plan| {
        // Compute the rule's expiry first, so that the rule expires before any machine does, and
        // replaces none of them.
        keep.rule.expires_at = ttl_ms.map(|ttl| wall_clock().after(Duration::from_millis(ttl)));
        let mut report = RunReport::from(Vec::new());
        if keep.count > 0 {
            report = addition.perform(session, &plan, false, interrupt.clone()).await?;
        }
        if report.overall_status() != ExitStatus::DONE {
            session.note(
                "no rule was added; run the same command again to create only what is missing",
            );
            return Ok(report);
        }

        let title = format!("rule {}", keep.name);
        let progress = session.ui.progress();
        let work = async {
            let connection = agent::open(session).await?;
            if let Some(image) = &image {
                let new_host = report.outcomes.first().map(|outcome| outcome.machine.as_str());
                image.make_available(session, &connection, new_host, progress.as_ref()).await?;
            }
            add_rule(&connection.client, &config, &keep, |stage| progress.stage(&title, stage))
                .await?;
            wait_for_modules(session, &connection.client, |stage| progress.stage(&title, stage))
                .await?;
            replacements::report_replacement_sources(session, &connection.client, &keep.name).await;
            Ok::<(), CommandError>(())
        };
        let kept = tokio::select! {
            kept = Box::pin(work) => kept,
            () = interrupt.raised() => return Err(CommandError::interrupted()),
        };

        if let Err(error) = kept {
            progress.failed(&title, "not satisfied");
            report.outcomes.push(MachineResult {
                machine: title,
                step: format!("keep {min} machines"),
                error: Some(error.message().to_owned()),
                hint: error.hint().map(str::to_owned),
                ..MachineResult::default()
            });
        } else {
            progress.done(&title, &format!("keeps {min} machines running"));
        }
        Ok(report.with_members(session, None).await)
    })
    .with_predicted_failure(failure))
}

/// Decides whether the machines of the new scaling rule run side by side, or inside the first
/// machine.
///
/// A member that is itself a Docker container or a Vagrant VM on this host cannot reach that engine
/// to replace machines. The first machine must then host the others.
async fn choose_nesting(
    session: &Session,
    ClusterSnapshot { config, modules, state: world, .. }: &ClusterSnapshot,
    SpawnRequest { compute_type, server_type, count, .. }: &SpawnRequest,
    min: u32,
) -> Result<Nesting, CommandError> {
    let is_guest = |node: &NodeId| {
        let mut records = world.machines.values();
        records
            .any(|record| record.node == Some(*node) && makes_guests(config, &record.compute_type))
    };
    let installed = modules_of(config, modules, server_type);
    let nesting = if installed.iter().any(|module| module.manifest.name == DOCKER_MODULE) {
        Nesting::InsideDockerHost
    } else if makes_guests(config, compute_type) && world.members.keys().all(is_guest) {
        Nesting::InsideFirst
    } else {
        Nesting::SideBySide
    };

    let count_max = if nesting.is_nested() { 1 } else { min };
    if *count > count_max as usize {
        let error =
            CommandError::usage(format!("with --keep {min}, --count can be at most {count_max}"));
        return Err(error.with_hint("leave out --count: the rule creates what is missing"));
    }

    let inner_type = match nesting {
        Nesting::SideBySide => return Ok(nesting),
        Nesting::InsideDockerHost => &config.default_server_type,
        Nesting::InsideFirst => server_type,
    };
    needs::check_types_fit(session, config, modules, INNER_COMPUTE_TYPE, inner_type).await?;
    Ok(nesting)
}

/// Returns whether the machines of `compute_type` are containers or virtual machines on the host
/// that creates them.
fn makes_guests(config: &Config, compute_type: &str) -> bool {
    config
        .compute_types
        .get(compute_type)
        .is_some_and(|entry| GuestKind::of_driver(&entry.driver).is_some())
}

/// Returns whether `docker version` succeeds on any member. A machine's compute type and server
/// type do not reveal this: a machine that was created without `--keep` has the same types as a
/// Docker host, but no Docker engine.
async fn has_docker_host(known: &ClusterSnapshot) -> bool {
    let Some(connection) = &known.connection else { return false };
    let probes = known.state.members.keys().map(|node| {
        connection.client.run_on_member(*node, vec!["docker".to_owned(), "version".to_owned()])
    });
    join_all(probes).await.iter().any(|status| matches!(status, Ok(Some(0))))
}

/// Waits until no module reports a problem, and warns after a timeout. Consul, Nomad and Swarm
/// elect a leader only after their machines have joined, and the operator's next command needs that
/// leader.
async fn wait_for_modules(
    session: &Session,
    client: &ApiClient,
    show: impl Fn(&str),
) -> Result<(), CommandError> {
    let deadline = Instant::now() + MODULE_TIMEOUT;
    let mut is_shown = false;
    loop {
        let problems = client.status().await?.details;
        let unhealthy = problems
            .iter()
            .find(|problem| problem.kind == ProblemKind::Module && !problem.is_warning());
        let Some(problem) = unhealthy else { return Ok(()) };

        if Instant::now() >= deadline {
            session.alert(&format!("warning: {problem}"));
            return Ok(());
        }
        if !is_shown {
            show("waiting until the modules are healthy");
            is_shown = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Writes the rule, and waits until it is satisfied. Fails if one of its machines fails or progress
/// stalls.
async fn add_rule(
    client: &ApiClient,
    config: &Config,
    KeepPlan { name, rule, .. }: &KeepPlan,
    show: impl Fn(&str),
) -> Result<(), CommandError> {
    let earlier = client.sections(&[TOMBSTONES_SECTION]).await?.tombstones();
    let mut value = json!(rule);
    // In the configuration, null deletes a key.
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, field| !field.is_null());
    }
    let changes = vec![fields::setting(&settings::rule(name)).set(&value)];
    client.write_document(&WriteRequest { note: format!("add rule {name}"), changes }).await?;

    let startup_timeout = Duration::from_millis(config.fleet.node_startup_timeout_ms);
    let mut shown = String::new();
    let mut since = Instant::now();
    loop {
        let plan = client.call(&GetFleetPlan).await?;
        let state = plan.rules.iter().find(|state| state.rule == *name);
        let (alive, coming) = state.map_or((0, 0), |state| (state.alive, state.coming));
        if alive >= rule.min {
            return Ok(());
        }
        let progress =
            format!("{alive} of {} machines are running, {coming} are being created", rule.min);
        if progress != shown {
            show(&progress);
            shown = progress;
            since = Instant::now();
        }

        let failure = client.sections(&[TOMBSTONES_SECTION]).await?.tombstones().into_iter().find(
            |(id, gone)| {
                gone.failed && gone.rule.as_ref() == Some(name) && !earlier.contains_key(id)
            },
        );
        let timeout = if coming == 0 { STALL_TIMEOUT } else { startup_timeout };
        let message = if let Some((_, gone)) = failure {
            format!("{}: {}", gone.name, gone.reason)
        } else if since.elapsed() > timeout {
            let wait =
                plan.waits.into_iter().find(|wait| wait.rule.iter().all(|rule| rule == name));
            wait.map_or(shown, |wait| wait.message)
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        return Err(CommandError::user(message).with_hint(format!(
            "the members keep trying; run `raptor plan` to see their progress, or `raptor rule rm {name}` \
             to stop them"
        )));
    }
}
