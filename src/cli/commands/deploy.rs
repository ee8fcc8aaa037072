//! `raptor deploy` runs the services of a Compose file; `raptor run` makes such a file of its arguments.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::rc::Rc;

use clap::Args;
use raptor_api::deploy::DeployResult;
use raptor_client::apps::deploy::{DeployPlan, Deployed, Deployment, FailureKind, Project};
use raptor_client::apps::rollout::{self, Rollout};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::network::port_check::firewall_caveat;
use raptor_compose::{ProjectFiles, Reading, Request, read};
use raptor_planner::services::{ChangeKind, ServiceChange, Step, desired};
use serde_json::{Map, Value, json};

use crate::cli::commands::compose_files::{ComposeArguments, Refusal, positional_files};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Text};

/// Run the services of a Compose file
///
/// raptor reads compose.yaml in this folder, starts what is new and replaces what has changed, without
/// dropping a request: a new task must be ready before its predecessor stops. A service with data is away
/// meanwhile, because its old task stops first. If the new revision does not get ready, the old one runs.
///
/// If Docker Compose runs the app on a member, raptor shows its containers and its data, asks, and takes them
/// over in place. It also asks before it opens a plain port on a public address of a member that does not run
/// the service. Without a terminal both need --yes.
#[derive(Debug, Args)]
#[command(arg = positional_files())]
#[command(after_long_help = "Examples:
  raptor deploy                        compose.yaml in this folder
  raptor deploy --dry-run              only print what would change
  raptor deploy app.yaml --app shop --set TAG=1.4
  raptor deploy -f compose.yaml -f prod.yaml --env-file prod.env
  raptor deploy --service web          only this service; the others stay as they are
  raptor services                      what runs now
  raptor service rollback shop         back to the revision before")]
pub struct DeployArguments {
    #[command(flatten)]
    pub compose: ComposeArguments,

    /// Only deploy this service, whatever its profile, and what it needs and is missing; may be repeated
    #[arg(long = "service", value_name = "SERVICE")]
    pub services: Vec<String>,

    /// Do not wait until the services are ready
    #[arg(short, long)]
    pub detach: bool,
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: DeployArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let (request, _files) = arguments.compose.open(globals, &arguments.services)?;
    let reading = read(&request, &Project);
    run_reading(globals, reading, &arguments.services, arguments.detach, interrupt).await
}

/// Deploys what was read from files or arguments.
pub(super) async fn run_reading<'a>(
    globals: &'a GlobalOptions,
    reading: Reading,
    only: &[String],
    detach: bool,
    interrupt: Interrupt,
) -> CommandResult<'a> {
    globals.warn_all(&reading.warnings);
    if !reading.refusals.is_empty() {
        return Ok(Refusal::of(&reading).into());
    }
    let deployment = match rollout::prepare(globals, reading, only).await? {
        Rollout::Unchanged(deployed) => return Ok(Outcome::from(*deployed)),
        Rollout::Needed(deployment) => Rc::<Deployment>::from(deployment),
    };
    let planned = Rc::clone(&deployment);
    Ok(Outcome::change_with(async move { Ok(planned.plan().await?.into()) }, async move {
        globals.remark(summary(&deployment.summary()).trim_end());
        Ok(rollout::perform(globals, &deployment, detach, &interrupt).await?.into())
    }))
}

impl Report for DeployPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.push_labelled(&summary(self));
        for step in &self.steps {
            text.line(describe(step));
        }
    }
}

/// The services of a deploy, one in a line.
fn summary(
    DeployPlan {
        app, revision, changes, data, copies, files, open, needs_consent, workers, ..
    }: &DeployPlan,
) -> String {
    let differing = changes.iter().filter(|change| change.change != ChangeKind::Keep).count();
    let count = changes.len();
    let what = if count == 1 { "service changes" } else { "services change" };
    let mut text = format!("{app} {revision}: {differing} of {count} {what}\n");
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

fn describe(step: &Step) -> String {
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
        Step::Cancel { task, .. } => format!("cancel {task} unless it has begun"),
        Step::Accept { revision } => format!("accept {revision}"),
        Step::Fail { attempt, failure, .. } => format!("{attempt} fails: {failure}"),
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
            let mut error = CommandError::user(format!("{app} {revision}: {}", failure.message));
            for (service, seconds) in &self.downtime_seconds {
                error = error.with_detail(format!("{service} was down for {seconds:.0} s"));
            }
            if !self.may_have_written.is_empty() {
                let services = self.may_have_written.join(", ");
                error = error.with_detail(format!(
                    "{services} ran in the new revision: data may have been changed"
                ));
            }
            for command in self.snapshot.iter().flat_map(|snapshot| &snapshot.commands) {
                error = error.with_detail(format!(
                    "`{command}` brings back the data from the start of the deploy"
                ));
            }
            return text
                .fail(remedy(self, failure.kind).into_iter().fold(error, CommandError::with_hint));
        }
        for service in &self.services {
            let note = Some(&service.note).filter(|note| !note.is_empty());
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
fn remedy(deployed: &Deployed, kind: FailureKind) -> Option<String> {
    let Deployed { app, result, running, downtime_seconds, is_compose_back, .. } = deployed;
    let more = match (kind, result) {
        (FailureKind::NoNodes, _) => "`raptor members` lists the members".to_owned(),
        (_, DeployResult::RolledBack) => format!("`raptor logs {app} --previous` shows more"),
        _ => format!("`raptor logs {app}` shows more"),
    };
    match result {
        DeployResult::RolledBack if downtime_seconds.is_empty() => {
            Some(format!("{running} runs as before; {more}"))
        }
        DeployResult::RolledBack => Some(format!("{running} runs again; {more}")),
        DeployResult::NotReady if *is_compose_back == Some(true) => Some(format!(
            "Compose's containers run again as before; `raptor logs {app} --previous` shows more, \
             `raptor deploy` tries again"
        )),
        DeployResult::NotReady if is_compose_back.is_some() => Some(
            "Compose's containers do not run yet; their member keeps trying, and `raptor status` says \
             what fails"
                .to_owned(),
        ),
        DeployResult::NotReady => {
            Some(format!("raptor keeps trying: {more}, `raptor service rm {app}` removes it"))
        }
        DeployResult::PortTaken => Some(
            "the tasks are ready, but nobody reaches them there: free the port, or change `ports`; \
             `x-machines` at a port leaves members out"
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
///
/// What `docker compose run` does is `raptor service run`.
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
    #[arg(short, long)]
    pub detach: bool,
}

pub async fn run_image(
    globals: &GlobalOptions,
    arguments: RunArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let folder = std::env::current_dir();
    let folder = folder.map_err(|error| CommandError::file("find", ".".as_ref(), &error))?;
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
    fn read(&self, path: &str) -> Result<Option<String>, raptor_compose::ProjectFileError> {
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
