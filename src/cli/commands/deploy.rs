//! `raptor deploy`: runs the services of a Compose file.

mod existing_volumes;
mod file_secrets;
mod plan_text;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use raptor_api::request::PutArtefact;
use raptor_api::{AppState, AppStatus, DocumentChange, PlanRequest, ServiceReport, WriteRequest};
use raptor_compose::{Content, Reading, Request, read};
use raptor_model::{AppRecord, AppSpec, NodeId};
use raptor_planner::services::{ServiceChange, Step, changes};
use serde_json::json;

use crate::cli::commands::deploy::existing_volumes::existing_volumes;
use crate::cli::commands::deploy::file_secrets::file_secrets;
use crate::cli::commands::deploy::plan_text::{describe, summary};
use crate::cli::connect::{Connection, agent};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::input_file::InputFile;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::{
    DeployOutcome, DeployResult, Project, build_images, deploy_changes, follow, pin_images,
    push_image, records,
};
use crate::cli::operations::confirm::confirm_unless_no;
use crate::cli::output::progress::progress;
use crate::cli::output::{print, print_json, print_message, unless_closed};

/// Run the services of a Compose file
///
/// raptor reads compose.yaml in this folder, starts what is new and replaces what has changed, without
/// dropping a request: a new task must be ready before its predecessor stops. If the new revision does not
/// get ready, the old one stays.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor deploy                        compose.yaml in this folder
  raptor deploy --dry-run              only print what would change
  raptor deploy app.yaml --app shop --set TAG=1.4
  raptor deploy --service web          only this service; the others stay as they are
  raptor services                      what runs now
  raptor service rollback shop         back to the revision before")]
pub struct DeployArguments {
    /// Compose files, `-` for standard input; later ones override earlier ones [default: compose.yaml]
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,

    /// Name of the app [default: `name:` in the file, else the folder's name]
    #[arg(long, value_name = "NAME")]
    pub app: Option<String>,

    /// Also start the services with this profile; may be repeated
    #[arg(long = "profile", value_name = "NAME")]
    pub profiles: Vec<String>,

    /// Only deploy this service; may be repeated
    #[arg(long = "service", value_name = "SERVICE")]
    pub services: Vec<String>,

    /// Do not wait until the services are ready
    #[arg(long)]
    pub detach: bool,

    /// Set a variable of the file; may be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_variable)]
    pub variables: Vec<(String, String)>,
}

fn parse_variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write NAME=VALUE".to_owned()),
    }
}

/// Deploys the app and waits until it is ready.
///
/// # Errors
/// The file cannot be read, no agent answers, or the services do not get ready.
pub async fn run(
    globals: &GlobalOptions,
    arguments: DeployArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let reading = read_files(&arguments)?;
    run_reading(globals, reading, &arguments.services, arguments.detach, interrupt).await
}

/// Deploys what was read from files or arguments.
pub(super) async fn run_reading(
    globals: &GlobalOptions,
    mut reading: Reading,
    only: &[String],
    detach: bool,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    for warning in &reading.warnings {
        globals.note(&format!("warning: {warning}"));
    }
    if !reading.refusals.is_empty() {
        return refuse(globals, &reading);
    }
    check_features(&reading.app)?;
    let connection = agent::open(globals).await?;
    if !only.is_empty() {
        reading.builds.retain(|service, _| only.contains(service));
    }
    if !globals.dry_run {
        build_images(globals, &mut reading.app, &reading.builds).await?;
    }
    Deploy { globals, connection, detach }.run(reading, only, interrupt).await
}

/// Says what a file may ask for and raptor does not do.
fn check_features(app: &AppSpec) -> Result<(), CliError> {
    for (name, service) in &app.services {
        if service.schedule.is_some() {
            let error = CliError::usage(format!("{name}: raptor runs no service on a schedule"));
            return Err(
                error.with_hint("use cron on a member, or a loop with `sleep` in the service")
            );
        }
    }
    Ok(())
}

fn read_files(arguments: &DeployArguments) -> Result<Reading, CliError> {
    let absolute = |path: &Path| {
        let path =
            std::path::absolute(path).map_err(|error| CliError::file("find", path, &error))?;
        Ok(path.to_string_lossy().into_owned())
    };
    let inputs = arguments.files.iter().map(|file| InputFile::open(file));
    let inputs = inputs.collect::<Result<Vec<_>, CliError>>()?;
    let files = inputs.iter().map(|file| absolute(file.path())).collect::<Result<_, CliError>>()?;
    // Relative paths in the file begin at its folder.
    let folder = match arguments.files.first().and_then(|file| file.parent()) {
        Some(folder) if !folder.as_os_str().is_empty() => folder.to_owned(),
        _ => PathBuf::from("."),
    };
    let folder = std::fs::canonicalize(&folder);
    let folder = folder.map_err(|error| CliError::file("find", &PathBuf::from("."), &error))?;
    let mut variables: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    variables.extend(arguments.variables.iter().cloned());
    let request = Request {
        files,
        folder: folder.to_string_lossy().into_owned(),
        app: arguments.app.clone(),
        profiles: arguments.profiles.iter().cloned().collect(),
        variables,
        ..Request::default()
    };
    Ok(read(&request, &Project))
}

/// Says everything that is wrong with the files at once.
fn refuse(globals: &GlobalOptions, reading: &Reading) -> Result<ExitStatus, CliError> {
    let count = reading.refusals.len();
    let message = format!(
        "{} cannot be deployed: {count} {}",
        reading.app.name,
        if count == 1 { "reason" } else { "reasons" }
    );
    let details: Vec<String> = reading.refusals.iter().map(ToString::to_string).collect();
    if globals.format.is_json() {
        let error = json!({"kind": "format_error", "message": message, "details": details});
        unless_closed(print_json(
            &json!({"app": reading.app.name, "result": null, "error": error}),
        ))?;
        return Ok(ExitStatus::USAGE);
    }
    let error = CliError::usage(message);
    Err(details.into_iter().fold(error, CliError::with_detail))
}

/// One run of the command.
struct Deploy<'a> {
    globals: &'a GlobalOptions,
    connection: Connection,
    detach: bool,
}

impl Deploy<'_> {
    async fn run(
        &self,
        mut reading: Reading,
        only: &[String],
        interrupt: Interrupt,
    ) -> Result<ExitStatus, CliError> {
        let started = Instant::now();
        let client = &self.connection.client;
        let document = client.document().await?;
        let known = records(&document);
        let record = known.get(&reading.app.name);
        let old = record.and_then(running_spec);
        let mut writes =
            file_secrets(self.globals, &self.connection, &document, record, &mut reading).await?;
        let mut spec = choose_services(old.as_ref(), &reading.app, only)?;
        let images = pin_images(self.globals, client, &mut spec, old.as_ref()).await?;
        let (app, revision) = (spec.name.clone(), spec.revision());
        let node = self.node(record).await?;
        let (attempt, own) = deploy_changes(record, &spec, node);
        // A number that was set by hand ends with a file that names one.
        let is_same = writes.is_empty() && is_only_attempt(&own);
        writes.extend(own);
        let status = client.apps().await?.into_iter().find(|status| status.app == app);
        if let Some(status) = status.filter(|status| is_same && is_running(status, &revision)) {
            let result = DeployResult::AlreadyDeployed;
            let outcome = DeployOutcome { result, status: Some(status), error: None };
            return self.finish(&app, &revision, started, &outcome, false);
        }
        let changes = changes(old.as_ref(), &spec);
        let plan = PlanRequest {
            app: app.clone(),
            revision: revision.clone(),
            json: spec.to_canonical_json(),
        };
        if self.globals.dry_run {
            let steps = client.call(&plan).await?;
            return self.print_plan(&app, &revision, &changes, &steps);
        }
        if !self.globals.format.is_json() {
            self.globals.note(summary(&app, &revision, &changes).trim_end());
        }
        writes.extend(existing_volumes(self.globals, client, record, &spec).await?);
        if std::io::stdin().is_terminal() {
            confirm_unless_no(self.globals, "deploy").await?;
        }
        self.upload(&reading).await?;
        for image in &images {
            push_image(self.globals, client, image).await?;
        }
        let request = WriteRequest { note: format!("deploy {app} {revision}"), changes: writes };
        client.write(&request).await?;
        if self.detach {
            let outcome =
                DeployOutcome { result: DeployResult::Started, status: None, error: None };
            return self.finish(&app, &revision, started, &outcome, false);
        }
        let progress = progress(self.globals);
        let outcome = follow(client, &app, &attempt, &progress, &interrupt).await?;
        // A plan assumes that every task works, so it fails only if no member can run one.
        let has_no_member =
            matches!(outcome.result, DeployResult::NotReady | DeployResult::RolledBack)
                && client.call(&plan).await.is_ok_and(|steps| {
                    steps.iter().any(|step| matches!(step, Step::Fail { task: None, .. }))
                });
        self.finish(&app, &revision, started, &outcome, has_no_member)
    }

    /// The member that this command talks to, or did when the app was deployed first: folders of the machine
    /// are there.
    async fn node(&self, record: Option<&AppRecord>) -> Result<NodeId, CliError> {
        let members = self.connection.client.members().await?;
        let known = record.and_then(|record| record.node);
        let known = known.filter(|node| members.iter().any(|member| member.id == *node));
        Ok(known.unwrap_or(self.connection.status.node))
    }

    /// Copies the files that travel with the revision to the cluster.
    async fn upload(&self, reading: &Reading) -> Result<(), CliError> {
        for (sha256, content) in &reading.contents {
            let bytes = match content {
                Content::Inline(bytes) => bytes.clone(),
                Content::File(path) => {
                    let path = PathBuf::from(path);
                    std::fs::read(&path).map_err(|error| CliError::file("read", &path, &error))?
                }
            };
            self.connection.client.upload(&PutArtefact { digest: sha256.clone() }, bytes).await?;
        }
        Ok(())
    }

    fn print_plan(
        &self,
        app: &str,
        revision: &str,
        changes: &[ServiceChange],
        steps: &[Step],
    ) -> Result<ExitStatus, CliError> {
        let mut text = summary(app, revision, changes);
        for step in steps {
            let _ = writeln!(text, "{}", describe(step));
        }
        let value = json!({"app": app, "revision": revision, "changes": changes, "steps": steps});
        self.globals.print_plan(&text, &value)?;
        Ok(ExitStatus::DONE)
    }

    fn finish(
        &self,
        app: &str,
        revision: &str,
        started: Instant,
        outcome: &DeployOutcome,
        has_no_member: bool,
    ) -> Result<ExitStatus, CliError> {
        let closed = outcome.status.as_ref().and_then(closed_port);
        let mut outcome = match closed.filter(|_| outcome.error.is_none()) {
            Some(why) => DeployOutcome {
                result: DeployResult::PortTaken,
                error: Some(why),
                ..outcome.clone()
            },
            None => outcome.clone(),
        };
        outcome.status.iter_mut().for_each(|status| self.connection.name_places(status));
        let is_done = matches!(
            outcome.result,
            DeployResult::Deployed | DeployResult::AlreadyDeployed | DeployResult::Started
        );
        let exit_status = if is_done { ExitStatus::DONE } else { ExitStatus::FAILED };
        let seconds = started.elapsed().as_secs_f64();
        let services = outcome.status.as_ref().map(|status| status.services.as_slice());
        let services = services.unwrap_or_default();
        let places: Vec<&String> = services.iter().flat_map(|service| &service.published).collect();
        let log = outcome.status.as_ref().map(|status| status.log.clone()).unwrap_or_default();
        if self.globals.format.is_json() {
            let error = outcome.error.as_ref().map(|message| {
                let kind = match outcome.result {
                    DeployResult::Superseded => "superseded",
                    DeployResult::PortTaken => "port_taken",
                    _ if has_no_member => "no_nodes",
                    _ => "not_ready",
                };
                json!({"kind": kind, "message": message, "log": log})
            });
            unless_closed(print_json(&json!({
                "app": app, "revision": revision, "result": outcome.result, "seconds": seconds,
                "published": places, "services": services, "error": error,
            })))?;
            return Ok(exit_status);
        }
        if let Some(error) = &outcome.error {
            for line in &log {
                print_message(&format!("  | {line}"));
            }
            let error = CliError::user(format!("{app} {revision}: {error}"));
            return Err(with_remedy(error, app, &outcome, has_no_member));
        }
        let word = match outcome.result {
            DeployResult::AlreadyDeployed => "already deployed".to_owned(),
            DeployResult::Started => "started; `raptor services` shows how far it is".to_owned(),
            _ => format!("deployed in {seconds:.1} s"),
        };
        for service in services {
            for note in
                service.unpublished.iter().chain(Some(&service.note).filter(|it| !it.is_empty()))
            {
                self.globals.note(&format!("warning: {}: {note}", service.service));
            }
        }
        let lines = places.into_iter().cloned().chain([format!("{app} {revision}: {word}\n")]);
        print(&lines.collect::<Vec<String>>().join("\n"))?;
        Ok(exit_status)
    }
}

/// Adds what runs after a failed deploy, and what the person can do.
fn with_remedy(
    error: CliError,
    app: &str,
    outcome: &DeployOutcome,
    has_no_member: bool,
) -> CliError {
    let look = if has_no_member {
        "`raptor members` lists the members".to_owned()
    } else {
        format!("`raptor logs {app}` shows more")
    };
    match outcome.result {
        DeployResult::RolledBack => {
            let running = outcome.status.as_ref().map_or("", |status| &status.revision);
            error.with_hint(format!("{running} runs as before; {look}"))
        }
        DeployResult::NotReady => error.with_hint(format!(
            "raptor keeps trying: {look}, `raptor service rm {app}` removes it"
        )),
        DeployResult::PortTaken => error.with_hint(
            "the tasks are ready, but nobody reaches them there: free the port, or change `ports`",
        ),
        _ => error,
    }
}

/// Why a port is open on no member.
fn closed_port(status: &AppStatus) -> Option<String> {
    let is_closed =
        |service: &&ServiceReport| service.published.is_empty() && !service.unpublished.is_empty();
    let closed = status.services.iter().find(is_closed)?;
    Some(format!("{}: {}", closed.service, closed.unpublished.join("; ")))
}

/// The revision that runs now.
fn running_spec(record: &AppRecord) -> Option<AppSpec> {
    let good = record.last_good.as_ref().unwrap_or(record.desired.revision());
    record.spec(good).cloned()
}

/// True if a deploy changes nothing but who wanted it.
fn is_only_attempt(changes: &[DocumentChange]) -> bool {
    changes.iter().all(|change| matches!(change, DocumentChange::Set { .. }))
}

fn is_running(status: &AppStatus, revision: &str) -> bool {
    status.state == AppState::Ready && status.revision.as_str() == revision
}

/// With `--service`, the other services stay as they are.
fn choose_services(
    old: Option<&AppSpec>,
    new: &AppSpec,
    only: &[String],
) -> Result<AppSpec, CliError> {
    if only.is_empty() {
        return Ok(new.clone());
    }
    let mut spec =
        old.cloned().unwrap_or_else(|| AppSpec { name: new.name.clone(), ..AppSpec::default() });
    for name in only {
        let service = new.services.get(name).ok_or_else(|| {
            let known = new.services.keys().map(String::as_str);
            CliError::unknown("service", name, known, "the file lists them")
        })?;
        spec.services.insert(name.clone(), service.clone());
    }
    spec.volumes.extend(new.volumes.clone());
    spec.networks.extend(new.networks.clone());
    Ok(spec)
}
