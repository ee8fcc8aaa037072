//! `raptor deploy` runs the services of a Compose file; `raptor run` makes such a file of its arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use clap::Args;
use raptor_api::deploy::DeployResult;
use raptor_compose::{ProjectFiles, Reading, Request, read};
use raptor_model::AppSpec;
use raptor_planner::services::{ChangeKind, ServiceChange, Step, desired};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::cli::connect::agent;
use crate::cli::error::{CliError, ExitStatus};
use crate::cli::global_options::GlobalOptions;
use crate::cli::input_file::InputFile;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::deploy::{DeployPlan, Deployed, Deployment, FailureKind};
use crate::cli::operations::apps::{Project, build_images};
use crate::cli::operations::confirm::{confirm, confirm_unless_no};
use crate::cli::operations::notes;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::progress::progress;
use crate::cli::output::{Report, Text};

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

pub async fn run(
    globals: &GlobalOptions,
    arguments: DeployArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let reading = read_files(&arguments)?;
    run_reading(globals, reading, &arguments.services, arguments.detach, interrupt).await
}

/// Deploys what was read from files or arguments.
pub(super) async fn run_reading<'a>(
    globals: &'a GlobalOptions,
    mut reading: Reading,
    only: &[String],
    detach: bool,
    interrupt: Interrupt,
) -> CommandResult<'a> {
    warn(globals, &reading.warnings);
    if !reading.refusals.is_empty() {
        return Ok(Refusal::of(&reading).into());
    }
    check_features(&reading.app)?;
    let connection = agent::open(globals).await?;
    notes::show_new(globals, &connection).await;
    if !only.is_empty() {
        reading.builds.retain(|service, _| only.contains(service));
    }
    if !globals.dry_run {
        build_images(globals, &mut reading.app, &reading.builds).await?;
    }
    let deployment = Rc::new(Deployment::prepare(globals, connection, reading, only).await?);
    warn(globals, &deployment.warnings);
    if let Some(deployed) = deployment.already_deployed().await? {
        return Ok(deployed.into());
    }
    let planned = Rc::clone(&deployment);
    Ok(Outcome::change_with(async move { Ok(planned.plan().await?.into()) }, async move {
        globals.note_for_people(summary(&deployment.summary()).trim_end());
        let (volumes, warnings) = deployment.place_volumes().await?;
        warn(globals, &warnings);
        if deployment.files.changes.removes_data() {
            confirm(globals, "deploy, and delete on the member the files that are gone here")
                .await?;
        } else if std::io::stdin().is_terminal() {
            confirm_unless_no(globals, "deploy").await?;
        }
        let progress = progress(globals);
        Ok(deployment
            .perform(globals, volumes, detach, progress.as_ref(), &interrupt)
            .await?
            .into())
    }))
}

fn warn(globals: &GlobalOptions, warnings: &[impl std::fmt::Display]) {
    for warning in warnings {
        globals.note(&format!("warning: {warning}"));
    }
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

/// Everything that is wrong with the files.
#[derive(Debug, Serialize)]
struct Refusal {
    app: String,
    error: FormatError,
    /// Null, in the place of a [`DeployResult`].
    result: (),
}

#[derive(Debug, Serialize)]
struct FormatError {
    details: Vec<String>,
    kind: &'static str,
    message: String,
}

impl Refusal {
    fn of(reading: &Reading) -> Self {
        let (app, count) = (reading.app.name.clone(), reading.refusals.len());
        let reasons = if count == 1 { "reason" } else { "reasons" };
        let error = FormatError {
            details: reading.refusals.iter().map(ToString::to_string).collect(),
            kind: "format_error",
            message: format!("{app} cannot be deployed: {count} {reasons}"),
        };
        Self { app, error, result: () }
    }
}

impl Report for Refusal {
    fn text(&self, text: &mut Text) {
        let error = CliError::usage(&self.error.message);
        text.fail(self.error.details.iter().fold(error, CliError::with_detail));
    }

    fn exit_status(&self) -> ExitStatus {
        ExitStatus::USAGE
    }
}

impl Report for DeployPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.push(summary(self));
        for step in &self.steps {
            text.line(describe(step));
        }
    }
}

/// The services of a deploy, one in a line.
fn summary(DeployPlan { app, revision, changes, files, .. }: &DeployPlan) -> String {
    let differing = changes.iter().filter(|change| change.change != ChangeKind::Keep).count();
    let count = changes.len();
    let what = if count == 1 { "service changes" } else { "services change" };
    let mut text = format!("{app} {revision}: {differing} of {count} {what}\n");
    let width = changes.iter().map(|change| change.service.len()).max().unwrap_or_default();
    for ServiceChange { service, change, details, replicas } in changes {
        let details = details.join(", ");
        let _ = writeln!(text, "  {} {service:width$}  {replicas}  {details}", change.mark());
    }
    for line in files.lines() {
        let _ = writeln!(text, "{line}");
    }
    text
}

fn describe(step: &Step) -> String {
    match step {
        Step::Start { service, slot, .. } if desired::is_job(service) => {
            format!("run {service}.{slot}")
        }
        Step::Start { service, slot, .. } => {
            format!("start {service}.{slot}, and wait until it is ready")
        }
        Step::Drain { task, .. } => format!("send no new requests to {task}"),
        Step::Stop { task, .. } => format!("stop {task}"),
        Step::Accept { revision } => format!("{revision} is ready"),
        Step::Fail { attempt, reason, .. } => format!("{attempt} fails: {reason}"),
    }
}

impl Report for Deployed {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        let Self { app, revision, .. } = self;
        if let Some(failure) = &self.error {
            for line in &failure.log {
                text.message(format!("  | {line}"));
            }
            let error = CliError::user(format!("{app} {revision}: {}", failure.message));
            return text
                .fail(remedy(self, failure.kind).into_iter().fold(error, CliError::with_hint));
        }
        for service in &self.services {
            let note = Some(&service.note).filter(|note| !note.is_empty());
            let notices: BTreeSet<&String> =
                service.tasks.iter().flat_map(|task| &task.notices).collect();
            for warning in service.unpublished.iter().chain(note).chain(notices) {
                text.note(format!("warning: {}: {warning}", service.service));
            }
        }
        for place in &self.published {
            text.line(place);
        }
        let result = match self.result {
            DeployResult::AlreadyDeployed => "already deployed".to_owned(),
            DeployResult::Started => "started; `raptor services` shows how far it is".to_owned(),
            _ => format!("deployed in {:.1} s", self.seconds),
        };
        text.line(format!("{app} {revision}: {result}"));
    }

    fn exit_status(&self) -> ExitStatus {
        if self.result.is_success() { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

/// What runs after a failed deploy, and what the person can do.
fn remedy(Deployed { app, result, running, .. }: &Deployed, kind: FailureKind) -> Option<String> {
    let more = match kind {
        FailureKind::NoNodes => "`raptor members` lists the members".to_owned(),
        _ => format!("`raptor logs {app}` shows more"),
    };
    match result {
        DeployResult::RolledBack => Some(format!("{running} runs as before; {more}")),
        DeployResult::NotReady => {
            Some(format!("raptor keeps trying: {more}, `raptor service rm {app}` removes it"))
        }
        DeployResult::PortTaken => Some(
            "the tasks are ready, but nobody reaches them there: free the port, or change `ports`"
                .to_owned(),
        ),
        _ => None,
    }
}

/// The file that is made of the arguments. There is none on disk.
const FILE_NAME: &str = "raptor-run.json";

/// Run an image as a service
///
/// The service is an app of its own. raptor restarts it when it fails. The same command with another image
/// or other options replaces it without dropping a request.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor run nginx -p 8080:80
  raptor run --name cache -V data:/data redis:7
  raptor run -e TZ=UTC alpine -- sh -c 'while true; do date; sleep 10; done'
  raptor service rm nginx")]
pub struct RunArguments {
    /// Image
    pub image: String,

    /// Command for the container [default: the image's]
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,

    /// Name of the app [default: the image's]
    #[arg(long)]
    pub name: Option<String>,

    /// Publish a port, such as 8080:80; may be repeated
    #[arg(short, long = "publish", value_name = "PORT")]
    pub ports: Vec<String>,

    /// Set an environment variable; may be repeated
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    pub environment: Vec<String>,

    /// Mount a volume or folder, such as data:/data; may be repeated
    #[arg(short = 'V', long = "volume", value_name = "NAME:PATH")]
    pub volumes: Vec<String>,

    /// Do not wait until the service is ready
    #[arg(long)]
    pub detach: bool,
}

pub async fn run_image(
    globals: &GlobalOptions,
    arguments: RunArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let folder = std::env::current_dir();
    let folder = folder.map_err(|error| CliError::file("find", ".".as_ref(), &error))?;
    let folder = folder.to_string_lossy().into_owned();
    let path = format!("{}/{FILE_NAME}", folder.trim_end_matches('/'));
    let files = Generated { path: path.clone(), text: compose_file(&arguments).to_string() };
    let reading = read(&Request { files: vec![path], folder, ..Request::default() }, &files);
    run_reading(globals, reading, &[], arguments.detach, interrupt).await
}

/// The arguments as a Compose file.
fn compose_file(arguments: &RunArguments) -> Value {
    let name = arguments.name.clone().unwrap_or_else(|| name_of(&arguments.image));
    let escape = |texts: &[String]| -> Vec<String> {
        // A file may contain variables; arguments do not.
        texts.iter().map(|text| text.replace('$', "$$")).collect()
    };
    let mut service = json!({
        "image": arguments.image,
        "restart": "always",
        "ports": escape(&arguments.ports),
        "environment": escape(&arguments.environment),
        "volumes": escape(&arguments.volumes),
    });
    if !arguments.command.is_empty() {
        service["command"] = json!(escape(&arguments.command));
    }
    let sources = arguments.volumes.iter().filter_map(|volume| volume.split_once(':'));
    let named =
        sources.map(|(source, _)| source).filter(|source| !source.starts_with(['/', '.', '~']));
    let volumes: Map<String, Value> = named.map(|name| (name.to_owned(), Value::Null)).collect();
    json!({"name": name, "services": {&name: service}, "volumes": volumes})
}

/// `ghcr.io/a/web:1` is called `web`.
fn name_of(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split(['@', ':']).next().unwrap_or(last).to_ascii_lowercase();
    let is_allowed =
        |character: &char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    name.chars().filter(is_allowed).collect()
}

/// The person's files, and one that exists only here.
struct Generated {
    path: String,
    text: String,
}

impl ProjectFiles for Generated {
    fn read(&self, path: &str) -> Result<Option<String>, String> {
        if path == self.path { Ok(Some(self.text.clone())) } else { Project.read(path) }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::service::Runtime;

    use super::*;

    #[test]
    fn arguments_become_an_app_with_one_service() {
        let arguments = RunArguments {
            image: "ghcr.io/a/Web:1.2".to_owned(),
            command: vec!["echo".to_owned(), "$HOME".to_owned()],
            name: None,
            ports: vec!["8080:80".to_owned()],
            environment: vec!["A=$b".to_owned()],
            volumes: vec!["data:/data".to_owned()],
            detach: false,
        };
        let path = "/p/run.json".to_owned();
        let files = Generated { path: path.clone(), text: compose_file(&arguments).to_string() };
        let request = Request { files: vec![path], folder: "/p".to_owned(), ..Request::default() };
        let reading = read(&request, &files);
        assert_eq!((&reading.refusals[..], reading.app.name.as_str()), (&[][..], "web"));
        let service = &reading.app.services["web"];
        assert!(
            matches!(&service.runtime, Runtime::Docker { image, .. } if image == "ghcr.io/a/Web:1.2")
        );
        assert_eq!(service.command.as_ref().unwrap()[1], "$HOME");
        assert_eq!(
            (service.environment["A"].as_str(), service.ports[0].published),
            ("$b", Some(8080))
        );
        assert!(service.has_local_data());
    }
}
