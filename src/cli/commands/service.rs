//! `raptor service`: looks at services and changes them.

mod certificates;
mod relocate;
mod remove;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use raptor_api::{AppStatus, CommandRequest, DocumentChange, ServiceReport, WriteRequest};
use raptor_model::{AppRecord, Deploy, Revision};
use raptor_sys::clock::{self, wall_clock};
use serde_json::json;

use crate::cli::commands::service::certificates::CertificatesArguments;
use crate::cli::connect::{Connection, agent};
use crate::cli::error::{CliError, ErrorKind};
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::attempt::attempt_name;
use crate::cli::operations::apps::{
    DeployResult, ServiceSelector, app_path, follow, person, records,
};
use crate::cli::output::progress::progress;
use crate::cli::output::{Table, duration, print, print_json};
use crate::cli::terminal::session;

/// How long a change of a service may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// Time between two looks.
const INTERVAL: Duration = Duration::from_millis(100);

/// Look at services and change them
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor service tasks shop/web
  raptor service exec shop/db -- psql -U postgres
  raptor service scale shop/web=3
  raptor service restart shop/web
  raptor service rollback shop
  raptor service rm shop")]
pub enum ServiceCommand {
    /// Print everything that is known about a service, as JSON
    #[command(after_long_help = "Examples:
  raptor service inspect shop/web")]
    Inspect(OneService),
    /// List the tasks of an app or service
    #[command(after_long_help = "Examples:
  raptor service tasks shop
  raptor service tasks shop/web -o json")]
    Tasks(OneService),
    /// Run a program in a task of a service
    #[command(after_long_help = "Examples:
  raptor service exec shop/db -- psql -U postgres
  raptor service exec shop/web -- env")]
    Exec(ServiceExecArguments),
    /// Replace the tasks of a service one by one, without dropping a request
    #[command(after_long_help = "Examples:
  raptor service restart shop/web")]
    Restart(OneService),
    /// Stop a service; it stays stopped until `start`
    #[command(after_long_help = "Examples:
  raptor service stop shop/cron")]
    Stop(OneService),
    /// Start a stopped service
    #[command(after_long_help = "Examples:
  raptor service start shop/cron")]
    Start(OneService),
    /// Set the number of tasks, as long as the file names none
    #[command(after_long_help = "Examples:
  raptor service scale shop/web=3")]
    Scale(ScaleArguments),
    /// Move a service to another member, without dropping a request
    ///
    /// A service with data stays where its data is.
    #[command(after_long_help = "Examples:
  raptor service move shop/web web-2")]
    Move(relocate::MoveArguments),
    /// Go back to the revision that ran before
    ///
    /// What the services have written to their volumes stays as it is.
    #[command(after_long_help = "Examples:
  raptor service rollback shop
  raptor service rollback shop 9f3c1ab27d05")]
    Rollback(RollbackArguments),
    /// List the certificates of the services that are published as https
    #[command(after_long_help = "Examples:
  raptor service certificates
  raptor service certificates --renew shop.example.org
  raptor service certificates --root > root.pem")]
    Certificates(CertificatesArguments),
    /// Stop all services of an app and remove them; volumes stay
    #[command(after_long_help = "Examples:
  raptor service rm shop
  raptor service rm shop --volumes     also its data")]
    Rm {
        /// App
        app: String,

        /// Delete the app's volumes with their data, too
        #[arg(long)]
        volumes: bool,
    },
}

/// A service or an app.
#[derive(Debug, Args)]
pub struct OneService {
    /// App and service, such as shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,
}

/// Options of `service exec`.
#[derive(Debug, Args)]
pub struct ServiceExecArguments {
    /// App and service, such as shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,

    /// Program and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    pub argv: Vec<String>,
}

/// Options of `service scale`.
#[derive(Debug, Args)]
pub struct ScaleArguments {
    /// Service and its number of tasks, such as shop/web=3
    #[arg(value_name = "APP/SERVICE=N", value_parser = parse_scale)]
    pub target: (ServiceSelector, u32),
}

fn parse_scale(text: &str) -> Result<(ServiceSelector, u32), String> {
    let (target, count) = text.rsplit_once('=').ok_or("write APP/SERVICE=N, such as shop/web=3")?;
    let count = count.parse().map_err(|_| format!("{count:?} is not a number"))?;
    if count > SCALE_MAX {
        return Err(format!("at most {SCALE_MAX} tasks"));
    }
    Ok((target.parse()?, count))
}

/// Most tasks of one service.
const SCALE_MAX: u32 = 1_000;

/// Options of `service rollback`.
#[derive(Debug, Args)]
pub struct RollbackArguments {
    /// App
    pub app: String,

    /// Revision to go back to [default: the one before]
    pub revision: Option<String>,
}

/// Runs one of the commands.
///
/// # Errors
/// No agent answers, or there is no such service.
pub async fn run(
    globals: &GlobalOptions,
    command: ServiceCommand,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    if let ServiceCommand::Certificates(arguments) = &command {
        return certificates::run(globals, &connection.client, arguments).await;
    }
    let apps = connection.client.apps().await?;
    let service = Service { globals, connection, apps, interrupt };
    match command {
        ServiceCommand::Inspect(one) => service.inspect(&one.target),
        ServiceCommand::Tasks(one) => service.tasks(&one.target),
        ServiceCommand::Exec(arguments) => service.exec(arguments).await,
        ServiceCommand::Restart(one) => service.restart(&one.target).await,
        ServiceCommand::Stop(one) => service.set_stopped(&one.target, true).await,
        ServiceCommand::Start(one) => service.set_stopped(&one.target, false).await,
        ServiceCommand::Scale(arguments) => service.scale(arguments).await,
        ServiceCommand::Move(arguments) => service.relocate(arguments).await,
        ServiceCommand::Rollback(arguments) => service.rollback(arguments).await,
        ServiceCommand::Rm { app, volumes } => service.remove(&app, volumes).await,
        ServiceCommand::Certificates(_) => Ok(ExitStatus::DONE),
    }
}

/// The revision that ran before the desired one, or runs until that is ready.
fn revision_before(record: &AppRecord) -> Option<&Revision> {
    let is_under_way = !record.failed.contains_key(&record.desired)
        && record.last_good.as_ref() != Some(record.desired.revision());
    if is_under_way { record.last_good.as_ref() } else { record.previous_good.as_ref() }
}

fn name_of(app: &AppStatus, service: &ServiceReport) -> String {
    format!("{}/{}", app.app, service.service)
}

struct Service<'a> {
    globals: &'a GlobalOptions,
    connection: Connection,
    apps: Vec<AppStatus>,
    interrupt: Interrupt,
}

impl Service<'_> {
    fn inspect(&self, target: &ServiceSelector) -> Result<ExitStatus, CliError> {
        let (app, service) = target.find(&self.apps)?;
        match service {
            Some(service) => print_json(&json!({
                "app": app.app, "nodes": app.nodes, "revision": app.revision, "state": app.state,
                "error": app.error, "log": app.log, "service": service,
            }))?,
            None => print_json(app)?,
        }
        Ok(ExitStatus::DONE)
    }

    fn tasks(&self, target: &ServiceSelector) -> Result<ExitStatus, CliError> {
        let (app, service) = target.find(&self.apps)?;
        let services =
            app.services.iter().filter(|it| service.is_none_or(|one| one.service == it.service));
        let tasks: Vec<_> = services.flat_map(|service| &service.tasks).collect();
        if self.globals.format.is_json() {
            print_json(&tasks)?;
            return Ok(ExitStatus::DONE);
        }
        let mut table =
            Table::new(["Task", "Node", "State", "Revision", "Restarts", "Age", "Note"]);
        let now = wall_clock();
        for task in tasks {
            let age = task.started_at.map(|at| duration::show(now.since(at)));
            table.push([
                task.id.to_string(),
                task.node.as_ref().map(ToString::to_string).unwrap_or_default(),
                task.state.name().to_owned(),
                task.revision.to_string(),
                task.restarts.to_string(),
                age.unwrap_or_default(),
                task.problem.clone(),
            ]);
        }
        print(&table.render())?;
        Ok(ExitStatus::DONE)
    }

    async fn exec(&self, arguments: ServiceExecArguments) -> Result<ExitStatus, CliError> {
        let (app, service) = arguments.target.find_service(&self.apps)?;
        let client = &self.connection.client;
        let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        let request = CommandRequest {
            app: app.app.clone(),
            target: service.service.clone(),
            argv: arguments.argv,
            has_terminal,
        };
        let command = client.call(&request).await?;
        session::run(client, &command.node.to_string(), command.argv).await
    }

    async fn restart(&self, target: &ServiceSelector) -> Result<ExitStatus, CliError> {
        let (app, service) = target.find_service(&self.apps)?;
        let nonce = clock::value_id().map_err(|error| CliError::caused(ErrorKind::User, &error))?;
        let path = app_path(&app.app, &["restarts", &service.service]);
        let change = DocumentChange::Set { path, value: json!(nonce) };
        let old: BTreeSet<String> = service.tasks.iter().map(|task| task.id.to_string()).collect();
        let is_done = |now: &ServiceReport| {
            now.ready >= now.replicas
                && now.tasks.iter().all(|task| !old.contains(&task.id.to_string()))
        };
        let note = format!("restart {}", name_of(app, service));
        self.change(app, service, note, change, is_done).await
    }

    async fn set_stopped(
        &self,
        target: &ServiceSelector,
        is_stopped: bool,
    ) -> Result<ExitStatus, CliError> {
        let (app, service) = target.find_service(&self.apps)?;
        let path = app_path(&app.app, &["stopped", &service.service]);
        if is_stopped {
            let change = DocumentChange::Set { path, value: json!(true) };
            let is_done = |now: &ServiceReport| now.replicas == 0 && now.tasks.is_empty();
            let note = format!("stop {}", name_of(app, service));
            return self.change(app, service, note, change, is_done).await;
        }
        let change = DocumentChange::Unset { path };
        let is_done = |now: &ServiceReport| now.replicas > 0 && now.ready >= now.replicas;
        let note = format!("start {}", name_of(app, service));
        self.change(app, service, note, change, is_done).await
    }

    async fn scale(&self, arguments: ScaleArguments) -> Result<ExitStatus, CliError> {
        let (target, count) = arguments.target;
        let (app, service) = target.find_service(&self.apps)?;
        let path = app_path(&app.app, &["scale", &service.service]);
        let change = DocumentChange::Set { path, value: json!(count) };
        let is_done = |now: &ServiceReport| {
            now.replicas == count && now.ready == count && now.tasks.len() == count as usize
        };
        let tasks = if count == 1 { "task" } else { "tasks" };
        let note = format!("scale {} to {count} {tasks}", name_of(app, service));
        self.change(app, service, note, change, is_done).await
    }

    /// Writes `request`, or only shows it with `--dry-run`. True if it was written.
    async fn write(&self, request: &WriteRequest) -> Result<bool, CliError> {
        if self.globals.dry_run {
            self.globals.print_plan(&format!("{}\n", request.note), request)?;
        } else {
            self.connection.client.write(request).await?;
        }
        Ok(!self.globals.dry_run)
    }

    /// Ends the wait after Ctrl-C.
    fn check_interrupt(&self) -> Result<(), CliError> {
        if self.interrupt.is_raised() {
            let hint = "the members go on with the change: `raptor services` shows it";
            return Err(CliError::interrupted().with_hint(hint));
        }
        Ok(())
    }

    /// Writes one change and waits until it has its effect. `note` says what it does.
    async fn change(
        &self,
        app: &AppStatus,
        service: &ServiceReport,
        note: String,
        change: DocumentChange,
        is_done: impl Fn(&ServiceReport) -> bool,
    ) -> Result<ExitStatus, CliError> {
        let name = name_of(app, service);
        let request = WriteRequest { note, changes: vec![change] };
        if !self.write(&request).await? {
            return Ok(ExitStatus::DONE);
        }
        let client = &self.connection.client;
        let started = Instant::now();
        loop {
            let apps = client.apps().await?;
            let now = apps.iter().find(|known| known.app == app.app);
            let now = now
                .and_then(|app| app.services.iter().find(|known| known.service == service.service));
            let Some(now) = now else {
                return Err(CliError::user(format!("{name} was removed meanwhile")));
            };
            if is_done(now) {
                if self.globals.format.is_json() {
                    print_json(now)?;
                } else {
                    self.globals.note(&format!("{name}: {} / {} ready", now.ready, now.replicas));
                }
                return Ok(ExitStatus::DONE);
            }
            self.check_interrupt()?;
            if started.elapsed() > CHANGE_TIMEOUT {
                let error = CliError::user(format!("{name} is not ready: {}", now.note));
                return Err(error.with_hint(format!("`raptor logs {name}` shows what it writes")));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn rollback(&self, arguments: RollbackArguments) -> Result<ExitStatus, CliError> {
        let app = self.app(&arguments.app)?.app.clone();
        let client = &self.connection.client;
        let known = records(&client.document().await?);
        let record = known.get(&app).ok_or_else(|| CliError::user(format!("{app} was removed")))?;
        let revision = match arguments.revision {
            Some(start) => {
                let mut found = record.revisions.keys().filter(|known| known.starts_with(&start));
                let one = found.next().filter(|_| found.next().is_none()).cloned();
                let known = record.revisions.keys().map(Revision::as_str);
                one.ok_or_else(|| {
                    CliError::unknown("revision", &start, known, "choose one exactly")
                })?
            }
            None => revision_before(record).cloned().ok_or_else(|| {
                CliError::user(format!("{app} has had only one revision that was ready"))
                    .with_hint(format!("`raptor service rm {app}` removes the app"))
            })?,
        };
        let attempt = attempt_name(Some(record), &revision);
        let deploy = Deploy { by: person(), at: wall_clock() };
        let set = |keys: &[&str], value| DocumentChange::Set { path: app_path(&app, keys), value };
        let changes =
            vec![set(&["deploys", &attempt], json!(deploy)), set(&["desired"], json!(attempt))];
        let request = WriteRequest { note: format!("roll {app} back to {revision}"), changes };
        if !self.write(&request).await? {
            return Ok(ExitStatus::DONE);
        }
        let progress = progress(self.globals);
        let outcome = follow(client, &app, &attempt, &progress, &self.interrupt).await?;
        if let Some(error) = outcome.error {
            return Err(CliError::user(format!("{app} {revision}: {error}")));
        }
        let is_done = outcome.result == DeployResult::Deployed;
        if self.globals.format.is_json() {
            print_json(&json!({"app": app, "revision": revision, "result": outcome.result}))?;
        } else {
            print(&format!("{app} {revision}: deployed\n"))?;
        }
        Ok(if is_done { ExitStatus::DONE } else { ExitStatus::FAILED })
    }

    fn app(&self, name: &str) -> Result<&AppStatus, CliError> {
        let known = self.apps.iter().map(|app| app.app.as_str());
        let found = self.apps.iter().find(|app| app.app == name);
        found.ok_or_else(|| {
            CliError::unknown("app", name, known, "`raptor services` lists all apps")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_during_a_deploy_returns_to_the_revision_that_still_runs() {
        let good = |text: &str| Some(Revision::from(text));
        let mut record = AppRecord { desired: "b".into(), ..AppRecord::default() };
        assert_eq!(revision_before(&record), None, "the first deploy");
        record.last_good = good("a");
        assert_eq!(revision_before(&record), good("a").as_ref());
        record.failed = [("b".into(), String::new())].into();
        assert_eq!(revision_before(&record), None, "it was rolled back already");
        record = AppRecord {
            desired: "b.2".into(),
            last_good: good("b"),
            previous_good: good("a"),
            ..AppRecord::default()
        };
        assert_eq!(revision_before(&record), good("a").as_ref());
    }
}
