//! `raptor service exec` and `raptor service run`, which run a command in a task and attach the
//! terminal to it.

use std::time::Duration;

use clap::Args;
use raptor_api::one_off::{CommandOptions, RunProgress, RunRequest, RunUpdate};
use raptor_api::{ApiClient, CommandRequest, JsonLines};
use raptor_client::apps::ServiceSelector;
use raptor_client::apps::current::is_deployed;
use raptor_client::apps::project_files::LocalProjectFiles;
use raptor_client::connect::agent;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::journal::{AuditedCommand, program_name};
use raptor_compose::{ParsedProject, find_app_name, read, split_words};
use raptor_machines::ssh::shell::quote_all;
use raptor_model::display::printable;
use raptor_model::service::Replicas;
use raptor_model::{AppName, EventKind, ServiceName};
use raptor_planner::services::status::AppStatus;
use tokio::time::timeout;

use crate::cli::commands::compose_files::ComposeArguments;
use crate::cli::commands::deploy::{DeployOptions, deploy_parsed_project};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText};
use crate::cli::terminal;

/// How long to wait for the next progress update from the member that creates a one-off task.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct SessionArguments {
    /// Service, such as `shop/web`, or just `web` in the project directory
    #[arg(value_name = "APP/SERVICE")]
    target: ServiceSelector,

    /// Command to run, and its arguments
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    argv: Vec<String>,

    /// Run the command as this user, given as `USER` or `USER:GROUP`
    #[arg(short, long)]
    user: Option<String>,

    /// Working directory for the command inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,

    /// Set an environment variable, or give only `NAME` to pass on its current value (can be
    /// repeated)
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    environment: Vec<String>,

    /// Do not allocate a terminal, for example in a pipeline
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,

    // Docker users type these options out of habit. They are accepted and ignored, because they are
    // the default.
    #[arg(short, long, hide = true)]
    interactive: bool,
    #[arg(short, long, hide = true, conflicts_with = "no_tty")]
    tty: bool,
}

impl SessionArguments {
    fn request(self, app: AppName, target: ServiceName) -> CommandRequest {
        let pair = |text: &String| match text.split_once('=') {
            Some((name, value)) => Some((name.to_owned(), value.to_owned())),
            None => Some((text.clone(), std::env::var(text).ok()?)),
        };
        let environment = self.environment.iter().filter_map(pair).collect();
        let options = CommandOptions { user: self.user, workdir: self.workdir, environment };
        let has_terminal = !self.no_tty && terminal::is_interactive();
        CommandRequest { app, target: target.into(), argv: self.argv, has_terminal, options }
    }
}

#[derive(Debug, Args)]
pub struct OneOffArguments {
    #[command(flatten)]
    session: SessionArguments,

    /// Override the entrypoint, and ignore the service's default command
    #[arg(long, value_name = "CMD")]
    entrypoint: Option<String>,

    // Accepted for compatibility with Docker Compose. The task is always removed.
    #[arg(long, hide = true)]
    rm: bool,

    #[command(flatten)]
    compose: ComposeArguments,
}

impl Report for CommandRequest {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("run in {}/{}: {}", self.app, self.target, quote_all(&self.argv)));
    }
}

impl Report for RunRequest {
    fn text(&self, text: &mut ReportText) {
        let CommandRequest { app, target, argv, .. } = &self.command;
        text.line(format!("run in a new task of {app}/{target}: {}", quote_all(argv)));
    }
}

/// Describes the command for the audit event in the journal.
fn audit_record(request: &CommandRequest) -> AuditedCommand {
    let CommandRequest { app, target, argv, .. } = request;
    let program =
        argv.first().map_or_else(|| "a one-off task".to_owned(), |command| program_name(command));
    AuditedCommand { kind: EventKind::Exec, place: format!("{app}/{target}"), program }
}

pub(super) fn exec<'a>(
    globals: &'a GlobalOptions,
    client: ApiClient,
    apps: &[AppStatus],
    arguments: SessionArguments,
) -> CommandResult<'a> {
    let (app, service) = arguments.target.find_service(apps)?;
    let request = arguments.request(app.app.clone(), service.service.clone());
    Ok(Outcome::change(request.clone(), async move {
        let command = client.call(&request).await?;
        let node = command.node.to_string();
        let session =
            terminal::run_attached_on_member(&client, &node, command.argv, request.has_terminal);
        audit_record(&request).run(globals, &client, session).await.map(Outcome::Ended)
    }))
}

pub(super) async fn run_one_off(
    globals: &GlobalOptions,
    arguments: OneOffArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let OneOffArguments { session, entrypoint, compose, .. } = arguments;
    let client = agent::open(globals).await?.client;
    let (mut request, _files) = compose.to_read_request(globals, &[])?;

    // A service of the local project may not be deployed yet. Its dependencies are then deployed
    // first.
    let app = find_app_name(&request, &LocalProjectFiles).map(AppName::from);
    let mut in_project = app.and_then(|app| Some((session.target.service_of(&app)?, app)));
    if let Some((service, app)) = in_project.clone() {
        if is_deployed(
            client.app_sections().await?.deployed_apps().get(&app).map(AsRef::as_ref),
            &service,
        ) {
            globals
                .note(&format!("{app}/{service} runs with the configuration of its last deploy"));
        } else {
            request.services.push(service.clone());
            let reading = read(&request, &LocalProjectFiles);
            if reading.errors.is_empty() && !reading.app.services.contains_key(&service) {
                in_project = None;
            } else if let Some(outcome) =
                Box::pin(deploy_dependencies(globals, reading, service, interrupt)).await?
            {
                return Ok(outcome);
            }
        }
    }

    let (service, app) = if let Some(found) = in_project {
        found
    } else {
        let apps = client.apps().await?;
        let (app, service) = session.target.find_service(&apps)?;
        (service.service.clone(), app.app.clone())
    };
    let entrypoint = entrypoint.map(|text| split_words(&text).0);
    let request = RunRequest { command: session.request(app, service), entrypoint };
    Ok(Outcome::change(request.clone(), async move {
        let session = Box::pin(attach(globals, &client, &request));
        audit_record(&request.command).run(globals, &client, session).await.map(Outcome::Ended)
    }))
}

/// Deploys the dependencies of the service `name`, and the service itself with zero replicas.
///
/// Returns `None` on success, without printing a result, because standard output belongs to the
/// one-off command. Returns the outcome to report if the deploy failed or was a dry run.
async fn deploy_dependencies(
    globals: &GlobalOptions,
    mut reading: ParsedProject,
    name: ServiceName,
    interrupt: Interrupt,
) -> Result<Option<Outcome<'_>>, CommandError> {
    if let Some(service) = reading.app.services.get_mut(&name) {
        service.replicas = Replicas::Count(0);
        service.schedule = None;
        service.hash_key = None;
        service.ports.clear();
        service.pre_start.clear();
        globals.note(&format!(
            "deploying what {name} needs; only `raptor deploy` starts {name} itself"
        ));
    }

    let only = [name];
    let options = DeployOptions { only: &only, ..DeployOptions::default() };
    let mut outcome = deploy_parsed_project(globals, reading, options, interrupt).await?;
    loop {
        outcome = match outcome {
            Outcome::Change { perform, .. } if !globals.dry_run => perform.await?,
            Outcome::Done(report) if report.render(globals.style()).1 == ExitStatus::DONE => {
                return Ok(None);
            }
            other => return Ok(Some(other)),
        };
    }
}

/// Asks a member to create a one-off task, and runs the command in it with the terminal attached.
///
/// The member removes the task when the request's stream is closed.
async fn attach(
    globals: &GlobalOptions,
    client: &ApiClient,
    request: &RunRequest,
) -> Result<ExitStatus, CommandError> {
    let mut updates = client.stream_json_lines(request).await?;
    let (node, argv) = wait_until_created(globals, &mut updates, &request.command).await?;
    let keep_open = async {
        while let Ok(Some(_)) = updates.next().await {}
        std::future::pending().await
    };
    tokio::select! {
        status = terminal::run_attached_on_member(client, &node, argv, request.command.has_terminal) => status,
        never = keep_open => never,
    }
}

/// Prints progress until the one-off task exists. Returns its member's ID and the command that
/// attaches to it.
async fn wait_until_created(
    globals: &GlobalOptions,
    updates: &mut JsonLines<RunUpdate>,
    request: &CommandRequest,
) -> Result<(String, Vec<String>), CommandError> {
    let CommandRequest { app, target, .. } = request;
    let mut shown = String::new();
    while let Some(update) = timeout(PROGRESS_TIMEOUT, updates.next()).await.unwrap_or(Ok(None))? {
        let RunUpdate { node, name, progress: RunProgress { stage, argv, error } } = update;
        if let Some(reason) = error {
            let reason = printable(&reason);
            return Err(CommandError::user(format!(
                "{app}/{target} cannot run on {name}: {reason}"
            )));
        }
        if let Some(argv) = argv {
            return Ok((node.to_string(), argv));
        }
        if stage != shown && !stage.is_empty() {
            globals.note(&format!("{name}: {}", printable(&stage)));
        }
        shown = stage;
    }
    let reason =
        format!("{app}/{target} did not run: its member is unreachable, or the app was removed");
    Err(CommandError::remote(reason).with_hint("run `raptor status` to check for problems"))
}
