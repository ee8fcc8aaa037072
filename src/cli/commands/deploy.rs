//! `raptor deploy`, which deploys a Compose file, and `raptor run`, which generates one from its
//! arguments.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;

use clap::Args;
use raptor_client::apps::deploy::report::{DeployPlan, Deployed, FailureKind};
use raptor_client::apps::deploy::{Deployment, Rollout, prepare};
use raptor_client::apps::project_files::LocalProjectFiles;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::network::port_check::firewall_caveat;
use raptor_compose::{ParsedProject, ProjectFiles, ReadRequest, read};
use raptor_model::ServiceName;
use raptor_model::gateway::{HTTP_PORT, HTTPS_PORT, ListenerError};
use raptor_planner::problems::share_web_ports;
use raptor_planner::services::deploy::outcome::DeployResult;
use raptor_planner::services::{ChangeKind, ServiceChange, Step, desired};
use serde_json::{Map, Value, json};

use crate::cli::commands::compose_files::{
    ComposeArguments, InvalidComposeReport, positional_files_argument,
};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome, PlanWithRisks};
use crate::cli::output::{Report, ReportText};

/// Deploy an app from a Compose file
///
/// raptor reads `compose.yaml` in the current directory, starts new services, and replaces changed
/// services in a rolling update with zero downtime. Each new task must be ready before the old task
/// stops. A service with data has a short downtime, because its old task must stop first. If the
/// new revision does not become ready, raptor rolls back to the previous revision.
///
/// If Docker Compose already runs the app on a member, raptor lists its containers and data, and
/// offers to take them over in place. raptor also asks before it opens a plain TCP or UDP port on
/// the public address of a member that does not run the service. Without a terminal, pass `--yes`
/// to confirm both.
///
/// `--yes` never gives up data or a firewall's protection. raptor asks about these on a terminal,
/// and otherwise needs `--allow-missing-data`, `--allow-file-deletion`, `--allow-file-merge`,
/// `--allow-shared-writes` or `--allow-firewall-bypass`. `--dry-run` shows which of them apply.
///
/// An update of a job, or of a service that writes data, begins with a snapshot. If that fails, the
/// deploy stops, unless you pass `--allow-no-snapshot`.
#[derive(Debug, Args)]
#[command(arg = positional_files_argument())]
#[command(after_long_help = "Examples:
  raptor deploy                                      Deploy `compose.yaml`
  raptor deploy --dry-run                            Show what would change
  raptor deploy --service web                        Deploy one service and leave the others
  raptor deploy app.yaml --app shop --set TAG=1.4    Choose the file, app name and a variable
  raptor deploy -f compose.yaml -f prod.yaml         Merge two Compose files
  raptor services                                    Check what is running afterwards
  raptor service rollback shop                       Return to the previous revision")]
pub struct DeployArguments {
    #[command(flatten)]
    pub compose: ComposeArguments,

    /// Deploy only this service and its missing dependencies, even if its profile is not enabled
    /// (can be repeated)
    #[arg(long = "service", value_name = "SERVICE")]
    pub services: Vec<ServiceName>,

    /// Return immediately instead of waiting for the services to become ready
    #[arg(short, long)]
    pub detach: bool,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: DeployArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let (request, _files) = arguments.compose.to_read_request(globals, &arguments.services)?;
    let reading = read(&request, &LocalProjectFiles);
    let is_named = request.app.is_some() || request.variables.contains_key("COMPOSE_PROJECT_NAME");
    let options = DeployOptions { only: &arguments.services, detach: arguments.detach, is_named };
    deploy_parsed_project(globals, reading, options, interrupt).await
}

/// How a parsed Compose project is deployed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeployOptions<'a> {
    /// The services to deploy. If it is empty, all services are deployed.
    pub only: &'a [ServiceName],
    /// Whether to return without waiting for the services.
    pub detach: bool,
    /// Whether the app's name comes from the command, instead of from the project's files.
    pub is_named: bool,
}

/// Deploys a parsed Compose project.
pub(super) async fn deploy_parsed_project<'a>(
    globals: &'a GlobalOptions,
    reading: ParsedProject,
    DeployOptions { only, detach, is_named }: DeployOptions<'_>,
    interrupt: Interrupt,
) -> CommandResult<'a> {
    globals.warn_all(&reading.warnings);
    if !reading.errors.is_empty() {
        return Ok(InvalidComposeReport::of(&reading).into());
    }
    let deployment = match Box::pin(prepare(globals, reading, only, is_named)).await? {
        Rollout::Unchanged(deployed) => return Ok(Outcome::from(*deployed)),
        Rollout::Needed(deployment) => Rc::<Deployment>::from(deployment),
    };
    let planned = Rc::clone(&deployment);
    Ok(Outcome::change_with_lazy_plan(
        async move {
            let (plan, failure) = planned.dry_run(globals).await?;
            Ok(Outcome::plan(PlanWithRisks { plan, risks: planned.risks().to_vec() }, failure))
        },
        async move {
            globals.remark(summary(deployment.summary()).trim_end());
            Ok(deployment.perform(globals, detach, &interrupt).await?.into())
        },
    ))
}

impl Report for DeployPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        text.push_labelled(&summary(self));
        for step in &self.steps {
            text.line(describe_step(step));
        }
    }
}

/// Renders the changes of a deploy, with one line for each service, followed by its ports, data and
/// files.
fn summary(plan: &DeployPlan) -> String {
    let DeployPlan {
        app,
        revision,
        changes,
        data,
        copies,
        files,
        open,
        needs_consent,
        workers,
        ..
    } = plan;

    let differing = changes.iter().filter(|change| change.change != ChangeKind::Keep).count();
    let count = changes.len();
    let what = if count == 1 { "service" } else { "services" };
    let mut text = format!("{app} {revision}: {differing} of {count} {what} will change\n");

    let width = changes.iter().map(|change| change.service.len()).max().unwrap_or_default();
    for ServiceChange { service, change, details, replicas } in changes {
        let details = details.join(", ");
        let tasks = if *replicas == 1 { "task " } else { "tasks" };
        let _ =
            writeln!(text, "  {} {service:width$}  {replicas} {tasks}  {details}", change.mark());
    }

    for (service, open) in open {
        for ports in open {
            let _ = writeln!(text, "  {service} {ports}{}", firewall_caveat(ports));
        }
    }
    if !needs_consent.is_empty() {
        let _ = writeln!(text, "  new on the internet: {}", needs_consent.join("; "));
        text.push_str(
            "  to limit a port, give it `x-scope: private`, `x-scope: mesh` or `x-machines`\n",
        );
    }

    for (worker, items) in workers {
        let _ = writeln!(text, "  worker {worker} gets: {}", items.join(", "));
    }
    for finding in data.iter().chain(copies) {
        let _ = writeln!(text, "  {finding}");
    }
    for line in files.lines() {
        let _ = writeln!(text, "{line}");
    }
    text
}

fn describe_step(step: &Step) -> String {
    match step {
        Step::Fetch { service, slot, .. } => {
            format!("fetch the image and the files for {service}.{slot}")
        }
        Step::Start { service, slot, .. } if desired::is_pre_start(service) => {
            format!("run {service}.{slot}")
        }
        Step::Start { service, slot, .. } => {
            format!("start {service}.{slot}, and wait until it is ready")
        }
        Step::Resume { task, .. } => format!("start {task} again"),
        Step::Drain { task, .. } => format!("send no new requests to {task}"),
        Step::Stop { task, .. } => format!("stop {task}"),
        Step::Cancel { task, .. } => format!("cancel {task} unless it has started"),
        Step::Accept { revision } => format!("accept {revision}"),
        Step::Fail { attempt, failure, .. } => format!("{attempt} fails: {failure}"),
    }
}

impl Report for Deployed {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        let Self { app, revision, .. } = self;
        if let Some(failure) = &self.error {
            for line in &failure.log {
                text.stderr_line(format!("  | {line}"));
            }
            let mut error = CommandError::user(format!("{app} {revision}: {}", failure.message));
            for (service, seconds) in &self.downtime_seconds {
                error = error.with_detail(format!("{service} was down for {seconds:.0} s"));
            }
            if !self.may_have_written.is_empty() {
                let services = self.may_have_written.join(", ");
                error = error.with_detail(format!(
                    "{services} ran in the new revision: data may have been changed"
                ));
                for command in self.snapshot.iter().flat_map(|snapshot| &snapshot.commands) {
                    error = error.with_detail(format!(
                        "run `{command}` to restore the data from the start of the deploy"
                    ));
                }
            }
            return text.fail(
                failure_hint(self, failure.kind).into_iter().fold(error, CommandError::with_hint),
            );
        }

        for service in &self.services {
            let note = if service.note.is_empty() { None } else { Some(&service.note) };
            let notices: BTreeSet<&String> =
                service.tasks.iter().flat_map(|task| &task.notices).collect();
            let ports = service.unpublished.iter().map(|port| &port.message);
            for warning in ports.chain(note).chain(notices) {
                text.note(format!("warning: {}: {warning}", service.service));
            }
        }
        for (service, seconds) in &self.downtime_seconds {
            text.note(format!("{service} was down for {seconds:.1} s"));
        }
        for line in &self.copies {
            text.note(line);
        }
        for address in &self.published {
            text.line(address);
        }

        let result = match self.result {
            DeployResult::AlreadyDeployed => "already deployed".to_owned(),
            DeployResult::Started => {
                "started; run `raptor services` to see the progress".to_owned()
            }
            _ => format!("deployed in {:.1} s", self.seconds),
        };
        text.line(format!("{app} {revision}: {result}"));
    }

    fn exit_status(&self) -> ExitStatus {
        if self.result.is_success() { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

/// Returns whether another server has port 80 or 443, which a service of the app needs.
fn is_web_port_taken(deployed: &Deployed) -> bool {
    let mut ports = deployed.services.iter().flat_map(|service| &service.unpublished);
    ports
        .any(|port| matches!(port.cause, ListenerError::Taken { port: HTTP_PORT | HTTPS_PORT, .. }))
}

/// Returns a hint that says what is running after a failed deploy, and what the user can do next.
fn failure_hint(deployed: &Deployed, kind: FailureKind) -> Option<String> {
    let Deployed { app, result, running, downtime_seconds, is_compose_back, .. } = deployed;
    let more = match (kind, result) {
        (FailureKind::NoNodes, _) => "run `raptor members` to list the members".to_owned(),
        (_, DeployResult::RolledBack) => format!("see `raptor logs {app} --previous` for details"),
        _ => format!("see `raptor logs {app}` for details"),
    };
    match result {
        DeployResult::RolledBack if downtime_seconds.is_empty() => {
            Some(format!("{running} runs as before; {more}"))
        }
        DeployResult::RolledBack => Some(format!("{running} is running again; {more}")),
        DeployResult::NotReady if *is_compose_back == Some(true) => Some(format!(
            "Compose's containers are running again; see `raptor logs {app} --previous` for details, and \
             run `raptor deploy` to try again"
        )),
        DeployResult::NotReady if is_compose_back.is_some() => Some(
            "Compose's containers are not running yet, and their member keeps trying to start them; run \
             `raptor status` to see what is failing"
                .to_owned(),
        ),
        DeployResult::NotReady => {
            Some(format!("raptor keeps trying; {more}, or run `raptor service rm {app}` to remove the app"))
        }
        DeployResult::ServiceDown => Some(format!(
            "{running} is deployed, but the service was down before; run `raptor status` for the cause and the remedy"
        )),
        DeployResult::PortTaken if is_web_port_taken(deployed) => Some(share_web_ports().to_string()),
        DeployResult::PortTaken => Some(
            "the tasks are ready, but cannot be reached on that port: free the port, change `ports`, or \
             add `x-machines` to the port to publish it only on some members"
                .to_owned(),
        ),
        _ => None,
    }
}

/// The name of the Compose file that `raptor run` generates. The file exists only in memory.
const GENERATED_FILE_NAME: &str = "raptor-run.json";

/// Run a container image as a service
///
/// raptor creates an app with a single service, and restarts the service when it fails. To update
/// the service, run the command again with a different image or different options. raptor then
/// performs a rolling update.
///
/// To run a one-off command, as `docker compose run` does, use `raptor service run`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor run nginx -p 8080:80                      Run nginx and publish it on port 8080
  raptor run --name cache -V data:/data redis:7    Run Redis with a persistent volume
  raptor run -e TZ=UTC alpine -- sleep infinity    Set an environment variable and the command
  raptor service rm nginx                          Remove the app again")]
pub struct RunArguments {
    /// Container image to run
    pub image: String,

    /// Command to run in the container [default: the image's command]
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,

    /// Name of the app and its service [default: the name of the image]
    #[arg(long)]
    pub name: Option<String>,

    /// Publish a container port, such as `8080:80` (can be repeated)
    #[arg(short, long = "publish", value_name = "PORT")]
    pub ports: Vec<String>,

    /// Set an environment variable (can be repeated)
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    pub environment: Vec<String>,

    /// Mount a volume or a directory, such as `data:/data` (can be repeated)
    #[arg(short = 'V', long = "volume", value_name = "NAME:PATH")]
    pub volumes: Vec<String>,

    /// Return immediately instead of waiting for the service to become ready
    #[arg(short, long)]
    pub detach: bool,
}

pub async fn run_image(
    globals: &GlobalOptions,
    arguments: RunArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let directory = std::env::current_dir()
        .map_err(|error| CommandError::file_operation("find", ".".as_ref(), &error))?;
    let directory = directory.to_string_lossy().into_owned();
    let path = format!("{}/{GENERATED_FILE_NAME}", directory.trim_end_matches('/'));

    let files =
        ProjectWithGeneratedFile { path: path.clone(), text: compose_file(&arguments).to_string() };
    let reading =
        read(&ReadRequest { files: vec![path], directory, ..ReadRequest::default() }, &files);
    let options = DeployOptions { only: &[], detach: arguments.detach, is_named: true };
    deploy_parsed_project(globals, reading, options, interrupt).await
}

/// Builds the Compose file that is equivalent to the arguments of `raptor run`.
fn compose_file(arguments: &RunArguments) -> Value {
    let name = arguments.name.clone().unwrap_or_else(|| app_name_for_image(&arguments.image));
    let escape = |texts: &[String]| -> Vec<String> {
        // Compose interpolates variables in a file, but command-line arguments must be taken
        // literally.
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

/// Derives an app name from an image reference. For example, `ghcr.io/a/web:1` becomes `web`.
fn app_name_for_image(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split(['@', ':']).next().unwrap_or(last).to_ascii_lowercase();
    let is_allowed =
        |character: &char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    name.chars().filter(is_allowed).collect()
}

/// A view of the project's files on disk, plus one generated Compose file that exists only in
/// memory.
struct ProjectWithGeneratedFile {
    path: String,
    text: String,
}

impl ProjectFiles for ProjectWithGeneratedFile {
    fn read(&self, path: &str) -> Result<Option<String>, raptor_compose::ProjectFileError> {
        if path == self.path { Ok(Some(self.text.clone())) } else { LocalProjectFiles.read(path) }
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
        let files = ProjectWithGeneratedFile {
            path: path.clone(),
            text: compose_file(&arguments).to_string(),
        };
        let request =
            ReadRequest { files: vec![path], directory: "/p".to_owned(), ..ReadRequest::default() };
        let reading = read(&request, &files);
        assert_eq!((&reading.errors[..], reading.app.name.as_str()), (&[][..], "web"));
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
