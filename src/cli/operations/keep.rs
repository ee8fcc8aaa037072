//! `spawn --keep`: creates the first machines, adds a rule for all, and waits until it holds.

use std::time::{Duration, Instant};

use raptor_api::request::GetFleetPlan;
use raptor_api::{ApiClient, DocumentChange, PinImage, WriteRequest};
use raptor_machines::compute::docker::DockerSettings;
use raptor_machines::config::Config;
use raptor_machines::executor::machine_records::tombstones;
use raptor_machines::needs::modules_of;
use raptor_model::pool::POOL;
use raptor_model::{Plan, PlanAction, Progress};
use raptor_planner::machines::keep::{INNER_COMPUTE_TYPE, KeepPlan, plan_keep};
use raptor_planner::machines::spawn::SpawnRequest;
use raptor_runtime::DockerImages;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

use crate::cli::connect::agent::{self, Connection};
use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::addition::Addition;
use crate::cli::operations::apps::{LocalImage, push_image};
use crate::cli::operations::cluster_snapshot::ClusterSnapshot;
use crate::cli::operations::machines::{self, MachineResult, RunReport};
use crate::cli::operations::{needs, pool, replacements, user};
use crate::cli::outcome::CommandResult;
use crate::cli::output::Report;
use crate::cli::output::progress::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long no machine may be on its way. A new member first has to find out what it can create.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

pub async fn spawn_and_keep(
    globals: &GlobalOptions,
    addition: Addition,
    mut request: SpawnRequest,
    min: u32,
    mut interrupt: Interrupt,
) -> CommandResult<'_> {
    let known = &addition.known;
    let is_nested = if request.compute_type == POOL {
        pool::spawn::check(known, &request)?;
        if request.name.is_some() {
            return Err(CliError::usage(
                "with --keep, the rule names the spare hosts; leave out --name",
            ));
        }
        false
    } else {
        check(globals, known, &request, min).await?
    };
    let keep = plan_keep(&request, (min, is_nested), &known.world, &known.config.rules);
    let mut keep = keep.map_err(|error| user(&error))?;
    if request.compute_type == POOL {
        // Only members take spare hosts over, so the rule creates all machines.
        keep.count = 0;
    }
    request.count = keep.count;
    let mut plan =
        if keep.count == 0 { Plan::default() } else { addition.plan_spawn(globals, &request)? };
    addition.check_dry_run(globals, &plan, &interrupt).await?;
    let compute_type = keep.rule.sources(&request.compute_type).concat();
    let (rule, ttl_ms) = (keep.name.clone(), request.ttl_ms);
    plan.push(PlanAction::Keep { rule, min, compute_type, ttl_ms }, "--keep was given");
    let config = known.config.clone();
    Ok(machines::change(globals, plan, async move |plan| {
        // Taken first, so that the rule ends before any machine does, and replaces none of them.
        keep.rule.expires_at = ttl_ms.map(|ttl| wall_clock().after(Duration::from_millis(ttl)));
        let mut report = RunReport::from(Vec::new());
        if keep.count > 0 {
            report = addition.perform(globals, &plan, false, interrupt.clone()).await?;
        }
        if report.exit_status() != ExitStatus::DONE {
            globals.note("no rule was added; the same command creates only what is missing");
            return Ok(report.into());
        }
        let (title, progress) = (format!("rule {}", keep.name), progress(globals));
        let work = async {
            let connection = agent::open(globals).await?;
            if is_nested {
                send_image(globals, &connection, &config, progress.as_ref()).await?;
            }
            add_rule(&connection.client, &config, &keep, |stage| progress.stage(&title, stage))
                .await?;
            replacements::report(globals, &connection.client, &keep.name).await;
            Ok::<(), CliError>(())
        };
        let kept = tokio::select! {
            kept = Box::pin(work) => kept,
            () = interrupt.raised() => return Err(CliError::interrupted()),
        };
        if let Err(error) = kept {
            progress.failed(&title, "it does not hold");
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
        Ok(report.with_members(globals, None).await.into())
    }))
}

/// Refuses a rule that no member could follow. True if its machines are containers inside the first one.
async fn check(
    globals: &GlobalOptions,
    ClusterSnapshot { config, modules, world, .. }: &ClusterSnapshot,
    SpawnRequest { compute_type, server_type, count, .. }: &SpawnRequest,
    min: u32,
) -> Result<bool, CliError> {
    let installed = modules_of(config, modules, server_type);
    let is_nested = installed.iter().any(|module| module.manifest.name == "docker");
    let most = if is_nested { 1 } else { min };
    if *count > most as usize {
        let error = CliError::usage(format!("with --keep {min}, --count can be at most {most}"));
        return Err(error.with_hint("leave out --count: the rule creates what is missing"));
    }
    match config.compute_types.get(compute_type).map(|entry| entry.driver.as_str()) {
        _ if is_nested => {
            let inner = (INNER_COMPUTE_TYPE, config.default_server_type.as_str());
            needs::check_pair(globals, (config, modules), inner).await?;
        }
        Some("docker" | "vagrant") if !world.is_founded => {
            let why = format!(
                "members replace machines, and {compute_type} machines of the type {server_type} cannot \
                 create any"
            );
            return Err(CliError::user(why).with_hint(format!(
                "`--server-type docker` keeps containers inside the first machine; `--count {min}` instead \
                 of --keep creates the machines without a rule"
            )));
        }
        _ => {}
    }
    Ok(is_nested)
}

/// Sends the image of the inner machines, if this computer has it and no registry gives it to the member.
async fn send_image(
    globals: &GlobalOptions,
    connection: &Connection,
    config: &Config,
    progress: &dyn Progress,
) -> Result<(), CliError> {
    let Some(entry) = config.compute_types.get(INNER_COMPUTE_TYPE) else { return Ok(()) };
    let settings = serde_json::from_value(Value::Object(entry.parameters.clone()));
    let settings: DockerSettings = settings.map_err(|error| user(&error))?;
    let (used, pulled) = settings.images();
    let request = PinImage { image: pulled.clone(), last: None, local: None, is_forwarded: false };
    if connection.client.call(&request).await.is_ok_and(|pinned| pinned.problem.is_none()) {
        return Ok(());
    }
    for reference in [used, pulled] {
        if let Ok(Some(image)) = DockerImages::new("docker").inspect(&reference).await {
            let local = LocalImage { reference, image };
            return push_image(globals, connection, &local, progress).await.map(drop);
        }
    }
    Ok(())
}

/// Writes the rule, and waits until it holds or one of its machines fails.
async fn add_rule(
    client: &ApiClient,
    config: &Config,
    KeepPlan { name, rule, .. }: &KeepPlan,
    show: impl Fn(&str),
) -> Result<(), CliError> {
    let earlier = tombstones(&client.document().await?);
    let mut value = json!(rule);
    // In the configuration, null deletes a key.
    if let Value::Object(fields) = &mut value {
        fields.retain(|_, field| !field.is_null());
    }
    let changes = vec![DocumentChange::Set { path: format!("config.rules.{name}"), value }];
    client.write(&WriteRequest { note: format!("add rule {name}"), changes }).await?;
    let startup_timeout = Duration::from_millis(config.fleet.node_startup_timeout_ms);
    let (mut shown, mut since) = (String::new(), Instant::now());
    loop {
        let plan = client.call(&GetFleetPlan).await?;
        let state = plan.rules.iter().find(|state| state.rule == *name);
        let (alive, coming) = state.map_or((0, 0), |state| (state.alive, state.coming));
        if alive >= rule.min {
            return Ok(());
        }
        let progress = format!("{alive} of {} machines run, {coming} are being created", rule.min);
        if progress != shown {
            show(&progress);
            (shown, since) = (progress, Instant::now());
        }
        let failure = tombstones(&client.document().await?).into_iter().find(|(id, gone)| {
            gone.failed && gone.rule.as_ref() == Some(name) && !earlier.contains_key(id)
        });
        let why = if let Some((_, gone)) = failure {
            format!("{}: {}", gone.name, gone.reason)
        } else if since.elapsed() > if coming == 0 { STALL_TIMEOUT } else { startup_timeout } {
            let wait = plan.waits.into_iter().find(|wait| wait.rule.iter().all(|of| of == name));
            wait.map_or(shown, |wait| wait.message)
        } else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        return Err(CliError::user(why).with_hint(format!(
            "the members keep trying: `raptor plan` shows it, `raptor rule rm {name}` ends it"
        )));
    }
}
