//! `raptor service`: inspects services and their certificates, and changes them.

mod session;

use clap::{Args, Subcommand};
use raptor_api::request::ListCertificates;
use raptor_api::{ApiClient, AppState, AppStatus, CertificateStatus, ServiceReport, TaskReport};
use raptor_client::apps::change::{
    Rollback, RolledBack, ServiceChanged, ServiceWrite, checked_replicas, restart, scale, start,
    stop,
};
use raptor_client::apps::history::{HistoryRow, history};
use raptor_client::apps::relocation::{self, Relocation};
use raptor_client::apps::removal::{
    AppRemoved, OwnVolumes, RemovalPlan, check_removable, plan_removal,
};
use raptor_client::apps::unreachable::Unconfirmed;
use raptor_client::apps::{CURRENT_APP, ServiceSelector, check_app, check_tasks_known};
use raptor_client::certificates::{renewal, root};
use raptor_client::connect::agent;
use raptor_client::display;
use raptor_client::error::ExitStatus;
use raptor_client::interrupt::Interrupt;
use raptor_client::volumes::describe;
use raptor_model::{Name, Revision, Timestamp};
use raptor_planner::services::ServiceChange;
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::commands::compose_files::{self, ConfigArguments};
use crate::cli::commands::service::session::{OneOffArguments, SessionArguments};
use crate::cli::commands::services::{self, LogsArguments, ServicesArguments};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::apps::describe_unconfirmed;
use crate::cli::output::{AlwaysJson, Report, Table, Text, print};

/// Inspect services and change them
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor service tasks shop/web
  raptor service exec shop/db -- psql -U postgres
  raptor service run shop/web ./manage.py migrate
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
    /// List the services of all apps, as `raptor services` does
    #[command(hide = true, alias = "ps")]
    Ls(ServicesArguments),
    /// Print what services write, as `raptor logs` does
    #[command(hide = true)]
    Logs(LogsArguments),
    /// List the revisions of an app: when, by whom, what changed and what became of it
    #[command(after_long_help = "Examples:
  raptor service history shop")]
    History(OneService),
    /// Print the Compose files as one, with their variables filled in
    ///
    /// This is what `raptor deploy` would read. It needs no cluster. Paths stay relative to the app's folder.
    #[command(after_long_help = "Examples:
  raptor service config
  raptor service config -f compose.yaml -f prod.yaml --env-file prod.env
  raptor service config --services")]
    Config(ConfigArguments),
    /// Run a program in a task of a service
    ///
    /// While it runs, the list of the member's processes shows the values of -e.
    #[command(mut_arg("argv", |argv| argv.required(true)), after_long_help = "Examples:
  raptor service exec shop/db psql -U postgres
  raptor service exec -u root -w /app shop/web -- sh")]
    Exec(SessionArguments),
    /// Run a program in a new task of a service, and remove the task afterwards
    ///
    /// The task has the image, variables, secrets and data of the service as it was deployed, and reaches the
    /// other services. It has no ports. This also works while the service crashes or is stopped.
    ///
    /// In the app's folder, what the service needs is deployed first if the service itself is not.
    #[command(after_long_help = "Examples:
  raptor service run shop/web ./manage.py migrate
  raptor service run --entrypoint sh shop/db")]
    Run(OneOffArguments),
    /// Replace the tasks of a service one by one, without dropping a request
    #[command(after_long_help = "Examples:
  raptor service restart shop/web")]
    Restart(OneService),
    /// Stop a service; it stays stopped until `start`
    ///
    /// The exit status is 3 if the service may still run on a member that is unreachable.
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
    /// Its volumes go along, with all services that share them. The data is sent while they run. Then they
    /// stop for a few seconds, and start on the other member. No write is lost.
    #[command(after_long_help = "Examples:
  raptor service move shop/web web-2
  raptor service move shop/db db-2 --dry-run     what would go along, and its size")]
    Move(MoveArguments),
    /// Go back to the revision that ran before
    ///
    /// What the services have written to their volumes stays as it is. `raptor service history` lists the
    /// revisions.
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
    ///
    /// The exit status is 3 if a service may still run on a member that is unreachable. If the command is
    /// interrupted before it has deleted the volumes, run it again.
    #[command(after_long_help = "Examples:
  raptor service rm shop
  raptor service rm shop --volumes     also its data")]
    Rm {
        /// App
        app: String,

        /// Delete the app's named and unnamed volumes, too; external ones and folders stay, and snapshots
        /// for 7 days
        #[arg(long)]
        volumes: bool,
    },
}

impl ServiceCommand {
    /// True if it waits for a change, and says after Ctrl-C that the change goes on.
    pub fn waits(&self) -> bool {
        matches!(
            self,
            Self::Restart(_)
                | Self::Stop(_)
                | Self::Start(_)
                | Self::Scale(_)
                | Self::Move(_)
                | Self::Rollback(_)
                | Self::Rm { .. }
        )
    }
}

/// A service or an app.
#[derive(Debug, Args)]
pub struct OneService {
    /// App and service, such as shop/web; in the app's folder, web [default: the app of this folder]
    #[arg(value_name = "APP/SERVICE", default_value = CURRENT_APP, hide_default_value = true)]
    pub target: ServiceSelector,
}

#[derive(Debug, Args)]
pub struct ScaleArguments {
    /// Service and its number of tasks, such as shop/web=3
    #[arg(value_name = "APP/SERVICE=N", value_parser = parse_scale)]
    pub target: (ServiceSelector, u32),
}

fn parse_scale(text: &str) -> Result<(ServiceSelector, u32), String> {
    let (target, count) = text.rsplit_once('=').ok_or("write APP/SERVICE=N, such as shop/web=3")?;
    let count = count.parse().map_err(|_| format!("{count:?} is not a number"))?;
    let count = checked_replicas(count).map_err(|error| error.to_string())?;
    Ok((target.parse()?, count))
}

#[derive(Debug, Args)]
pub struct MoveArguments {
    /// App and service, such as shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,
    /// Member: name, id or unique prefix of an id
    pub node: String,
}

#[derive(Debug, Args)]
pub struct RollbackArguments {
    /// App
    pub app: String,

    /// Revision to go back to [default: the one before]
    pub revision: Option<String>,
}

pub async fn run(
    globals: &GlobalOptions,
    command: ServiceCommand,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let command = match command {
        ServiceCommand::Config(it) => return compose_files::config(globals, &it),
        ServiceCommand::Ls(it) => return Box::pin(services::services(globals, it)).await,
        ServiceCommand::Logs(it) => return Box::pin(services::logs(globals, it)).await,
        ServiceCommand::Run(it) => return Box::pin(session::run(globals, it, interrupt)).await,
        command => command,
    };
    let client = agent::open(globals).await?.client;
    if let ServiceCommand::Certificates(arguments) = command {
        return list_or_renew(globals, client, arguments).await;
    }
    let apps = client.apps().await?;
    let changer = Changer { client, interrupt };
    match command {
        ServiceCommand::Inspect(one) => {
            let inspected = inspect(&apps, &one.target)?;
            Unconfirmed::find_and_warn(globals, &changer.client).await?;
            Ok(inspected)
        }
        ServiceCommand::Tasks(one) => {
            let (app, chosen) = one.target.find(&apps)?;
            check_tasks_known(app)?;
            Unconfirmed::find_and_warn(globals, &changer.client).await?;

            let services = chosen.map_or(app.services.as_slice(), std::slice::from_ref);
            let tasks: Vec<TaskReport> =
                services.iter().flat_map(|service| service.tasks.clone()).collect();
            Ok(tasks.into())
        }
        ServiceCommand::History(one) => {
            let (app, _) = one.target.find(&apps)?;
            Ok(history(&changer.client, &app.app).await?.deploys.into())
        }
        ServiceCommand::Exec(arguments) => session::exec(globals, changer.client, &apps, arguments),
        ServiceCommand::Restart(one) => {
            Ok(changer.change(globals, restart(one.target.find_service(&apps)?)?))
        }
        ServiceCommand::Stop(one) => {
            Ok(changer.change(globals, stop(one.target.find_service(&apps)?)))
        }
        ServiceCommand::Start(one) => {
            Ok(changer.change(globals, start(one.target.find_service(&apps)?)?))
        }
        ServiceCommand::Scale(ScaleArguments { target: (target, count) }) => {
            Ok(changer.change(globals, scale(target.find_service(&apps)?, count)))
        }
        ServiceCommand::Move(arguments) => {
            let target = arguments.target.find_service(&apps)?;
            Ok(
                match relocation::plan(
                    globals,
                    changer.client,
                    target,
                    arguments.node,
                    changer.interrupt,
                )
                .await?
                {
                    Relocation::WithData(change) => change.into(),
                    Relocation::Tasks(change) => change.into(),
                },
            )
        }
        ServiceCommand::Rollback(RollbackArguments { app, revision }) => {
            check_app(&apps, &app)?;
            changer.roll_back(globals, app, revision).await
        }
        ServiceCommand::Rm { app, volumes } => {
            check_removable(&changer.client, &apps, &app, volumes).await?;
            Ok(plan_removal(globals, changer.client, app, volumes, changer.interrupt).await?.into())
        }
        _ => Ok(Outcome::ENDED),
    }
}

#[derive(Debug, Serialize)]
struct InspectedService {
    app: String,
    nodes: Vec<Name>,
    revision: Revision,
    state: AppState,
    error: Option<String>,
    log: Vec<String>,
    service: ServiceReport,
}

impl Report for InspectedService {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.sorted_json(self);
    }
}

fn inspect<'a>(apps: &[AppStatus], target: &ServiceSelector) -> CommandResult<'a> {
    let (status, service) = target.find(apps)?;
    check_tasks_known(status)?;

    let Some(service) = service.cloned() else { return Ok(AlwaysJson(status.clone()).into()) };
    let AppStatus { app, nodes, revision, state, error, log, .. } = status.clone();
    Ok(InspectedService { app, nodes, revision, state, error, log, service }.into())
}

impl Report for Vec<TaskReport> {
    fn text(&self, text: &mut Text) {
        let mut table =
            Table::new(["Task", "Node", "State", "Revision", "Restarts", "Age", "Note"]);
        let now = wall_clock();
        for task in self {
            table.push([
                task.id.to_string(),
                task.node.as_ref().map(ToString::to_string).unwrap_or_default(),
                task.state.name().to_owned(),
                task.revision.to_string(),
                task.restarts.to_string(),
                task.started_at
                    .map(|at| display::format_duration(now.since(at)))
                    .unwrap_or_default(),
                [task.problem.as_str(), task.note.as_str()]
                    .join("; ")
                    .trim_matches([';', ' '])
                    .to_owned(),
            ]);
        }
        text.push(table.render());
    }
}

impl Report for ServiceChanged {
    fn text(&self, text: &mut Text) {
        if let Some(counts) = self.service.counts {
            text.note(format!("{}: {} / {} ready", self.name, counts.ready, counts.replicas));
        }
        describe_unconfirmed(&self.unconfirmed, &self.name, text);
    }

    fn exit_status(&self) -> ExitStatus {
        self.unconfirmed.exit_status()
    }
}

impl Report for RolledBack {
    fn text(&self, text: &mut Text) {
        text.line(format!("{} {}: deployed", self.app, self.revision));
        describe_unconfirmed(&self.unconfirmed, &self.app, text);
    }

    fn exit_status(&self) -> ExitStatus {
        if self.result.is_success() { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

impl Report for RemovalPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        text.line(&self.request.note);
        let (verb, volumes) = match &self.volumes {
            OwnVolumes::Kept(volumes) => ("keep", volumes),
            OwnVolumes::Deleted(volumes) => ("delete", volumes),
        };
        if !volumes.is_empty() {
            text.line(format!("{verb} its data: {}", describe(volumes)));
        }
    }
}

impl Report for AppRemoved {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut Text) {
        let app = &self.removed;
        text.note(match (&self.volumes, &self.copied) {
            (OwnVolumes::Kept(volumes), _) if !volumes.is_empty() => {
                format!("{app} is removed; its volumes stay: {}", describe(volumes))
            }
            (OwnVolumes::Deleted(_), Some(volume)) => format!(
                "{app} is removed; `raptor volume history {volume}` lists the snapshots that stay for 7 days"
            ),
            _ => format!("{app} is removed"),
        });
        describe_unconfirmed(&self.unconfirmed, app, text);
    }

    fn exit_status(&self) -> ExitStatus {
        self.unconfirmed.exit_status()
    }
}

/// Writes changes, and waits for their effect.
struct Changer {
    client: ApiClient,
    interrupt: Interrupt,
}

impl Changer {
    fn change(self, globals: &GlobalOptions, write: ServiceWrite) -> Outcome<'_> {
        Outcome::change(write.request.clone(), async move {
            Ok(write.perform(globals, &self.client, &self.interrupt).await?.into())
        })
    }

    async fn roll_back(
        self,
        globals: &GlobalOptions,
        app: String,
        prefix: Option<String>,
    ) -> CommandResult<'_> {
        let rollback = Rollback::prepare(&self.client, app, prefix).await?;
        Ok(Outcome::change(rollback.request.clone(), async move {
            let progress = globals.ui.progress();
            Ok(rollback
                .perform(globals, &self.client, progress.as_ref(), &self.interrupt)
                .await?
                .into())
        }))
    }
}

#[derive(Debug, Args)]
pub struct CertificatesArguments {
    /// Order a new certificate for this host now, also after failed orders
    #[arg(long, value_name = "HOST")]
    pub renew: Option<String>,

    /// Print the root certificate of the cluster's own authority, which visitors must trust
    #[arg(long, conflicts_with = "renew")]
    pub root: bool,
}

async fn list_or_renew(
    globals: &GlobalOptions,
    client: ApiClient,
    arguments: CertificatesArguments,
) -> CommandResult<'_> {
    if arguments.root {
        print(&root(&client).await?)?;
        return Ok(Outcome::ENDED);
    }
    let certificates = client.call(&ListCertificates).await?;
    let Some(host) = arguments.renew else { return Ok(certificates.into()) };
    let request = renewal(&certificates, &host)?;
    Ok(Outcome::change(request.clone(), async move {
        client.write(&request).await?;
        globals.note(&format!(
            "{host} gets a new certificate; `raptor service certificates` shows when it has"
        ));
        Ok(Outcome::ENDED)
    }))
}

impl Report for Vec<CertificateStatus> {
    fn text(&self, text: &mut Text) {
        text.push(certificate_table(self));
    }
}

fn certificate_table(certificates: &[CertificateStatus]) -> String {
    let mut table = Table::new(["Host", "Issuer", "Ends", "Renewed", "Note"]);
    let time = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
    for certificate in certificates {
        table.push([
            certificate.host.clone(),
            certificate.issuer.clone(),
            time(certificate.expires_at),
            time(certificate.renews_at),
            certificate.problem().unwrap_or_default(),
        ]);
    }
    table.render()
}

impl Report for Vec<HistoryRow> {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Revision", "When", "Who", "State", "Changes"]);
        for HistoryRow { revision, at, by, state, error, changes, .. } in self {
            let describe = |it: &ServiceChange| {
                format!("{} {} {}", it.change.mark(), it.service, it.details.join(", "))
            };
            let failure = error.iter().map(|error| format!("failed because of {error}"));
            let changes: Vec<String> = changes.iter().map(describe).chain(failure).collect();
            let (at, state) = (at.to_string(), (*state).to_owned());
            table.push([revision.clone(), at, by.clone(), state, changes.join("; ")]);
        }
        text.push(table.render());
    }
}
