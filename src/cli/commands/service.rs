//! `raptor service`: inspects and controls deployed services, and lists their TLS certificates.

mod session;

use clap::{Args, Subcommand};
use raptor_api::request::ListCertificates;
use raptor_api::{ApiClient, CertificateStatus};
use raptor_client::apps::change::{
    ServiceChanged, ServiceWrite, checked_replicas, prepare_restart, prepare_scale, prepare_start,
    prepare_stop,
};
use raptor_client::apps::history::{HistoryRow, history};
use raptor_client::apps::relocation::{self, Relocation};
use raptor_client::apps::removal::{
    AppRemoved, OwnVolumes, RemovalPlan, check_removable, plan_removal,
};
use raptor_client::apps::rollback::{Rollback, RolledBack};
use raptor_client::apps::unreachable::UnconfirmedMembers;
use raptor_client::apps::{CURRENT_APP, ServiceSelector, check_app_exists, check_tasks_known};
use raptor_client::certificates::{renewal_write, root_certificate_pem};
use raptor_client::connect::agent;
use raptor_client::error::ExitStatus;
use raptor_client::interrupt::Interrupt;
use raptor_client::volumes::format_with_sizes;
use raptor_model::display::format_duration;
use raptor_model::{AppName, Name, Revision, Timestamp};
use raptor_planner::services::ServiceChange;
use raptor_planner::services::status::{AppState, AppStatus, ServiceReport, TaskReport};
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::commands::compose_files::{self, ConfigArguments};
use crate::cli::commands::service::session::{OneOffArguments, SessionArguments};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome, PlanWithRisks};
use crate::cli::output::apps::describe_unconfirmed;
use crate::cli::output::{AlwaysJson, Report, ReportText, Table, print};

/// Inspect and control services
///
/// A service is written as `APP/SERVICE`, such as `shop/web`. In the app's project directory, `web`
/// is enough. A task is one running replica of a service, usually a container.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor service tasks shop/web                      List the tasks of a service
  raptor service exec shop/db -- psql -U postgres    Run a command in a running container
  raptor service run shop/web ./manage.py migrate    Run a command in a new container
  raptor service scale shop/web=3                    Run three replicas
  raptor service restart shop/web                    Restart with a rolling update
  raptor service rollback shop                       Return to the previous revision
  raptor service rm shop                             Remove an app, but keep its volumes")]
pub enum ServiceCommand {
    /// Print all details of a service or an app as JSON
    #[command(after_long_help = "Examples:
  raptor service inspect shop/web")]
    Inspect(ServiceArgument),
    /// List the tasks of an app or a service
    #[command(after_long_help = "Examples:
  raptor service tasks shop                List the tasks of all services in an app
  raptor service tasks shop/web -o json    List the tasks of one service as JSON")]
    Tasks(ServiceArgument),
    /// Show the deployment history of an app
    ///
    /// For each revision, the list shows when and by whom it was deployed, what changed, and
    /// whether it succeeded.
    #[command(after_long_help = "Examples:
  raptor service history shop")]
    History(ServiceArgument),
    /// Print the merged Compose file, with its variables interpolated
    ///
    /// This command is the equivalent of `docker compose config`. It shows what `raptor deploy`
    /// would read, and works without a cluster. Paths stay relative to the project directory.
    #[command(after_long_help = "Examples:
  raptor service config                                 Print `compose.yaml` as raptor reads it
  raptor service config -f compose.yaml -f prod.yaml    Merge two files
  raptor service config --services                      List the names of the services")]
    Config(ConfigArguments),
    /// Run a command in a running task of a service
    ///
    /// Do not pass secrets with `--env`, because the member's process list shows the values while
    /// the command runs.
    #[command(mut_arg("argv", |argv| argv.required(true)), after_long_help = "Examples:
  raptor service exec shop/db psql -U postgres          Open a database prompt
  raptor service exec -u root -w /app shop/web -- sh    Open a root shell in `/app`")]
    Exec(SessionArguments),
    /// Run a one-off command in a new task of a service
    ///
    /// The task has the image, environment variables, secrets and volumes of the deployed service,
    /// and can reach the other services. It publishes no ports, and is removed when the command
    /// exits. This also works while the service is crashing or stopped.
    ///
    /// If you are in the project directory and the service has not been deployed yet, raptor first
    /// deploys the service's dependencies.
    #[command(after_long_help = "Examples:
  raptor service run shop/web ./manage.py migrate    Run a database migration
  raptor service run --entrypoint sh shop/db         Open a shell to debug a crashing service")]
    Run(OneOffArguments),
    /// Restart a service with a rolling update
    ///
    /// raptor replaces the tasks one at a time. The new tasks are new containers, so files outside
    /// volumes are lost.
    #[command(after_long_help = "Examples:
  raptor service restart shop/web")]
    Restart(ServiceArgument),
    /// Stop a service
    ///
    /// The service stays stopped until you run `raptor service start`. The exit status is 3 if the
    /// service may still be running on an unreachable member.
    #[command(after_long_help = "Examples:
  raptor service stop shop/cron")]
    Stop(ServiceArgument),
    /// Start a stopped service
    #[command(after_long_help = "Examples:
  raptor service start shop/cron")]
    Start(ServiceArgument),
    /// Set the number of replicas of a service
    ///
    /// The number stays in effect across later deploys, unless the Compose file sets `replicas` for
    /// the service.
    ///
    /// All replicas share the service's volumes, so raptor asks before it starts a second writer.
    /// Without a terminal, pass `--allow-shared-writes`.
    #[command(after_long_help = "Examples:
  raptor service scale shop/web=3")]
    Scale(ScaleArguments),
    /// Move a service and its volumes to another member
    ///
    /// A stateless service moves with zero downtime. A service with volumes takes them along,
    /// together with all services that share those volumes. raptor copies the data while the
    /// services are running, then stops them for a few seconds and starts them on the other member.
    /// No writes are lost.
    #[command(after_long_help = "Examples:
  raptor service move shop/web web-2            Move a service to web-2
  raptor service move shop/db db-2 --dry-run    Show what would move, and how much data")]
    Move(MoveArguments),
    /// Roll an app back to an earlier revision
    ///
    /// A rollback does not change the data in volumes. `raptor service history` lists the
    /// revisions.
    #[command(after_long_help = "Examples:
  raptor service rollback shop                 Return to the previous revision
  raptor service rollback shop 9f3c1ab27d05    Return to a specific revision")]
    Rollback(RollbackArguments),
    /// List or renew the TLS certificates of services that are published over HTTPS
    #[command(after_long_help = "Examples:
  raptor service certificates                             List the certificates
  raptor service certificates --renew shop.example.org    Renew a certificate now
  raptor service certificates --root > root.pem           Export the cluster's root certificate")]
    Certificates(CertificatesArguments),
    /// Stop and remove an app with all its services
    ///
    /// This command is the equivalent of `docker compose down`. The app's volumes are kept unless
    /// you pass `--volumes`. If the command is interrupted before it has deleted the volumes, run
    /// it again.
    ///
    /// raptor first takes a last snapshot of the app's data. If that fails, the app
    /// stays, unless you pass `--allow-no-snapshot` or `--volumes`.
    ///
    /// The exit status is 3 if a service may still be running on an unreachable member.
    #[command(after_long_help = "Examples:
  raptor service rm shop              Remove the app, but keep its data
  raptor service rm shop --volumes    Remove the app and delete its data")]
    Rm {
        /// Name of the app
        app: AppName,

        /// Also delete the app's named and anonymous volumes.
        ///
        /// External volumes and host directories are kept. Snapshots are kept for 7 days.
        #[arg(long)]
        volumes: bool,
    },
}

impl ServiceCommand {
    /// Returns whether the command waits for a change that continues in the cluster after Ctrl-C.
    pub fn waits_for_cluster(&self) -> bool {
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

/// The argument that selects a service or an app.
#[derive(Debug, Args)]
pub struct ServiceArgument {
    /// Service, such as `shop/web`, or just `web` in the project directory
    /// [default: the app in the current directory]
    #[arg(value_name = "APP/SERVICE", default_value = CURRENT_APP, hide_default_value = true)]
    pub target: ServiceSelector,
}

#[derive(Debug, Args)]
pub struct ScaleArguments {
    /// Service and its number of replicas, such as `shop/web=3`
    #[arg(value_name = "APP/SERVICE=N", value_parser = parse_scale)]
    pub target: (ServiceSelector, u32),
}

fn parse_scale(text: &str) -> Result<(ServiceSelector, u32), String> {
    let (target, count) =
        text.rsplit_once('=').ok_or("expected APP/SERVICE=N, such as shop/web=3")?;
    let count = count.parse().map_err(|_| format!("{count:?} is not a number"))?;
    let count = checked_replicas(count).map_err(|error| error.to_string())?;
    Ok((target.parse()?, count))
}

#[derive(Debug, Args)]
pub struct MoveArguments {
    /// Service to move, such as `shop/web`
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,
    /// Name, ID or unique ID prefix of the member to move the service to
    pub node: String,
}

#[derive(Debug, Args)]
pub struct RollbackArguments {
    /// Name of the app
    pub app: AppName,

    /// Revision to return to, from `raptor service history` [default: the previous revision]
    pub revision: Option<String>,
}

pub async fn run(
    globals: &GlobalOptions,
    command: ServiceCommand,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let command = match command {
        ServiceCommand::Config(arguments) => return compose_files::config(globals, &arguments),
        ServiceCommand::Run(arguments) => {
            return Box::pin(session::run_one_off(globals, arguments, interrupt)).await;
        }
        command => command,
    };

    let client = agent::open(globals).await?.client;
    if let ServiceCommand::Certificates(arguments) = command {
        return list_or_renew(globals, client, arguments).await;
    }

    let apps = client.apps().await?;
    let runner = ChangeRunner { client, interrupt };
    match command {
        ServiceCommand::Inspect(arguments) => {
            let inspected = inspect(&apps, &arguments.target)?;
            UnconfirmedMembers::find_and_warn(globals, &runner.client).await?;
            Ok(inspected)
        }
        ServiceCommand::Tasks(arguments) => {
            let (app, chosen) = arguments.target.find(&apps)?;
            check_tasks_known(app)?;
            UnconfirmedMembers::find_and_warn(globals, &runner.client).await?;

            let services = chosen.map_or(app.services.as_slice(), std::slice::from_ref);
            let tasks: Vec<TaskReport> =
                services.iter().flat_map(|service| service.tasks.clone()).collect();
            Ok(tasks.into())
        }
        ServiceCommand::History(arguments) => {
            let (app, _) = arguments.target.find(&apps)?;
            Ok(history(&runner.client, &app.app).await?.deploys.into())
        }
        ServiceCommand::Exec(arguments) => session::exec(globals, runner.client, &apps, arguments),
        ServiceCommand::Restart(arguments) => {
            let write =
                prepare_restart(&runner.client, arguments.target.find_service(&apps)?).await?;
            Ok(runner.change(globals, write))
        }
        ServiceCommand::Stop(arguments) => {
            let write = prepare_stop(&runner.client, arguments.target.find_service(&apps)?).await?;
            Ok(runner.change(globals, write))
        }
        ServiceCommand::Start(arguments) => {
            let write =
                prepare_start(&runner.client, arguments.target.find_service(&apps)?).await?;
            Ok(runner.change(globals, write))
        }
        ServiceCommand::Scale(ScaleArguments { target: (target, count) }) => {
            let write = prepare_scale(&runner.client, target.find_service(&apps)?, count).await?;
            Ok(runner.change(globals, write))
        }
        ServiceCommand::Move(arguments) => {
            let target = arguments.target.find_service(&apps)?;
            let planned =
                relocation::plan(globals, runner.client, target, arguments.node, runner.interrupt);
            Ok(match planned.await? {
                Relocation::WithData(change) => change.into(),
                Relocation::Tasks(change) => change.into(),
            })
        }
        ServiceCommand::Rollback(RollbackArguments { app, revision }) => {
            check_app_exists(&apps, &app)?;
            runner.roll_back(globals, app, revision).await
        }
        ServiceCommand::Rm { app, volumes } => {
            check_removable(&runner.client, &apps, &app, volumes).await?;
            Ok(plan_removal(globals, runner.client, app, volumes, runner.interrupt).await?.into())
        }
        _ => Ok(Outcome::ENDED),
    }
}

#[derive(Debug, Serialize)]
struct InspectedService {
    app: AppName,
    nodes: Vec<Name>,
    revision: Revision,
    state: AppState,
    error: Option<String>,
    log: Vec<String>,
    service: ServiceReport,
}

impl Report for InspectedService {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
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
    fn text(&self, text: &mut ReportText) {
        let mut table =
            Table::new(["Task", "Node", "State", "Revision", "Restarts", "Age", "Note"]);
        let now = wall_clock();
        for task in self {
            table.push([
                task.id.to_string(),
                task.node.as_ref().map_or_default(ToString::to_string),
                task.state.name().to_owned(),
                task.revision.to_string(),
                task.restarts.to_string(),
                task.started_at.map_or_default(|at| format_duration(now.since(at))),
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
    fn text(&self, text: &mut ReportText) {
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
    fn text(&self, text: &mut ReportText) {
        text.line(format!("{} {}: deployed", self.app, self.revision));
        describe_unconfirmed(&self.unconfirmed, &self.app, text);
    }

    fn exit_status(&self) -> ExitStatus {
        if self.result.is_success() { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

impl Report for RemovalPlan {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        text.line(&self.request.note);
        let (verb, volumes) = match &self.volumes {
            OwnVolumes::Kept(volumes) => ("keep", volumes),
            OwnVolumes::Deleted(volumes) => ("delete", volumes),
        };
        if !volumes.is_empty() {
            text.line(format!("{verb} its data: {}", format_with_sizes(volumes)));
        }
    }
}

impl Report for AppRemoved {
    const SORTS_KEYS: bool = true;

    fn text(&self, text: &mut ReportText) {
        let app = &self.removed;
        text.note(match (&self.volumes, &self.copied) {
            (OwnVolumes::Kept(volumes), _) if !volumes.is_empty() => {
                format!("{app} is removed; its volumes are kept: {}", format_with_sizes(volumes))
            }
            (OwnVolumes::Deleted(_), Some(volume)) => format!(
                "{app} is removed; its snapshots are kept for 7 days: see `raptor volume history {volume}`"
            ),
            _ => format!("{app} is removed"),
        });
        describe_unconfirmed(&self.unconfirmed, app, text);
    }

    fn exit_status(&self) -> ExitStatus {
        self.unconfirmed.exit_status()
    }
}

/// Applies a change to a service or an app, and waits until the change takes effect or the user
/// interrupts.
struct ChangeRunner {
    client: ApiClient,
    interrupt: Interrupt,
}

impl ChangeRunner {
    fn change(self, globals: &GlobalOptions, write: ServiceWrite) -> Outcome<'_> {
        let plan = PlanWithRisks { plan: write.request.clone(), risks: write.risks.clone() };
        Outcome::change(plan, async move {
            Ok(write.perform(globals, &self.client, &self.interrupt).await?.into())
        })
    }

    async fn roll_back(
        self,
        globals: &GlobalOptions,
        app: AppName,
        prefix: Option<String>,
    ) -> CommandResult<'_> {
        let rollback = Rollback::prepare(globals, &self.client, app, prefix).await?;
        let plan = PlanWithRisks { plan: rollback.request.clone(), risks: rollback.risks.clone() };
        Ok(Outcome::change(plan, async move {
            Ok(rollback.perform(globals, &self.client, &self.interrupt).await?.into())
        }))
    }
}

#[derive(Debug, Args)]
pub struct CertificatesArguments {
    /// Request a new certificate for this host name now, even if earlier requests failed
    #[arg(long, value_name = "HOST")]
    pub renew: Option<String>,

    /// Print the root certificate of the cluster's own certificate authority, which clients must
    /// trust
    #[arg(long, conflicts_with = "renew")]
    pub root: bool,
}

async fn list_or_renew(
    globals: &GlobalOptions,
    client: ApiClient,
    arguments: CertificatesArguments,
) -> CommandResult<'_> {
    if arguments.root {
        print(&root_certificate_pem(&client).await?)?;
        return Ok(Outcome::ENDED);
    }
    let certificates = client.call(&ListCertificates).await?;
    let Some(host) = arguments.renew else { return Ok(certificates.into()) };
    let request = renewal_write(&certificates, &host)?;
    Ok(Outcome::change(request.clone(), async move {
        client.write_document(&request).await?;
        globals.note(&format!(
            "{host} will get a new certificate; run `raptor service certificates` to check on it"
        ));
        Ok(Outcome::ENDED)
    }))
}

impl Report for Vec<CertificateStatus> {
    fn text(&self, text: &mut ReportText) {
        text.push(certificate_table(self));
    }
}

fn certificate_table(certificates: &[CertificateStatus]) -> String {
    let mut table = Table::new(["Host", "Issuer", "Ends", "Renewed", "Note"]);
    let time = |time: Option<Timestamp>| time.map_or_default(|time| time.to_string());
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
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Revision", "When", "Who", "State", "Changes"]);
        for HistoryRow { revision, at, by, state, error, changes, .. } in self {
            let describe = |service: &ServiceChange| {
                format!(
                    "{} {} {}",
                    service.change.mark(),
                    service.service,
                    service.details.join(", ")
                )
            };
            let mut changes: Vec<String> = changes.iter().map(describe).collect();
            if let Some(error) = error {
                changes.push(format!("failed because of {error}"));
            }
            table.push([
                revision.clone(),
                at.to_string(),
                by.clone(),
                (*state).to_owned(),
                changes.join("; "),
            ]);
        }
        text.push(table.render());
    }
}
