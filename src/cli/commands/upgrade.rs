//! `raptor upgrade`

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use clap::Args;
use data_encoding::HEXLOWER;
use raptor_agent::upgrade::MIN_HEALTHY_TIME;
use raptor_api::request::{GetUpgrade, PutArtefact};
use raptor_api::{AgentError, ApiClient, ClientError, DocumentChange, WriteRequest};
use raptor_client::configuration::{self, trust};
use raptor_client::confirm::{confirm, confirm_unless_no};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display::format_duration;
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::journal::{AuditEvent, operator, write_document};
use raptor_client::upgrade::target::{Search, Source, Target};
use raptor_machines::config::trust::Setting;
use raptor_model::version::is_newer;
use raptor_model::{BUILD, EventKind, FieldPath, Name, Progress};
use raptor_planner::upgrade::{
    self, ProgramFile, Upgrade, UpgradeMember, UpgradePhase, UpgradeView,
};
use raptor_store::document::UPGRADES;
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::json;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text, parse_duration, print_message};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the command waits for news while a member downloads, and else beyond the members' time limit.
const DOWNLOAD_PATIENCE: Duration = Duration::from_secs(30 * 60);
const PATIENCE: Duration = Duration::from_secs(45);

const GOES_ON: &str = "the members go on by themselves: `raptor status` shows who lags, `raptor upgrade --cancel` stops them";

/// Replace raptor on all members, while their tasks keep running
///
/// Without --to they get this program, or go on with an upgrade that was interrupted. One member of each
/// architecture goes first, and the others follow in batches. A member whose new agent is not healthy goes
/// back by itself, and the upgrade stops. One that is away catches up later.
///
/// The exit status is 1 if the upgrade has stopped, and 3 if members were skipped.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor upgrade --dry-run
  raptor upgrade --to 0.2.0
  raptor upgrade --to ./raptor-x86_64 --to ./raptor-aarch64-linux.tar.gz
  raptor upgrade --cancel")]
pub struct UpgradeArguments {
    /// A signed release, or a program or archive; repeat it with a file for each architecture
    #[arg(long, value_name = "VERSION|FILE")]
    pub to: Vec<String>,
    /// Members that upgrade at the same time [default: a quarter of them, at most 10]
    #[arg(long, value_name = "N")]
    pub batch: Option<NonZeroUsize>,
    /// Time for a new agent to become healthy, before its member goes back; 10s to 1h
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// End the upgrade; each member keeps the program that it has
    #[arg(long, conflicts_with_all = ["to", "batch", "timeout"])]
    pub cancel: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let (timeout, range) =
        (parse_duration(text)?, MIN_HEALTHY_TIME * 2..=Duration::from_secs(3600));
    let [least, most] = [*range.start(), *range.end()].map(format_duration);
    range
        .contains(&timeout)
        .then_some(timeout)
        .ok_or(format!("it must be between {least} and {most}"))
}

#[derive(Debug, Clone, Serialize)]
struct UpgradePlan {
    version: String,
    is_downgrade: bool,
    programs: BTreeMap<String, ProgramFile>,
    batches: Vec<Vec<Name>>,
    /// The members that are in no batch, and why.
    others: BTreeMap<Name, String>,
}

impl UpgradePlan {
    fn of(upgrade: &Upgrade, view: &UpgradeView) -> Self {
        let name = |node| view.member(node).map(|member| member.name.clone());
        let others = upgrade.later.iter().filter_map(|node| view.member(*node)).map(|member| {
            let away = if member.is_lost_in_switch() {
                "it has not answered since its last upgrade began, which may be the program's fault"
            } else {
                "it is away, and catches up later"
            };
            (member.name.clone(), member.obstacle().unwrap_or(away).to_owned())
        });
        Self {
            version: upgrade.version.clone(),
            is_downgrade: upgrade.is_downgrade,
            programs: upgrade.programs.clone(),
            batches: upgrade
                .batches
                .iter()
                .map(|it| it.iter().copied().filter_map(name).collect())
                .collect(),
            others: others.collect(),
        }
    }

    fn title(&self) -> String {
        format!(
            "{} to raptor {}",
            if self.is_downgrade { "downgrade" } else { "upgrade" },
            self.version
        )
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![self.title()];
        lines.extend(
            self.programs.iter().map(|(it, file)| format!("  {it}: SHA-256 {}", file.sha256)),
        );
        for (index, batch) in self.batches.iter().enumerate() {
            let names: Vec<&str> = batch.iter().map(Name::as_str).collect();
            lines.push(format!("  batch {}: {}", index + 1, names.join(", ")));
        }
        lines.extend(self.others.iter().map(|(name, why)| format!("  not {name}: {why}")));
        lines
    }
}

impl Report for UpgradePlan {
    fn text(&self, text: &mut Text) {
        self.lines().into_iter().for_each(|line| text.line(line));
    }
}

#[derive(Debug, Serialize)]
struct UpgradeResult {
    version: String,
    members: Vec<MemberResult>,
    /// Why it has stopped.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct MemberResult {
    name: Name,
    build: String,
    /// `upgraded`, `unchanged`, `failed`, `skipped`, `away` or `pending`.
    result: &'static str,
    reason: Option<String>,
}

impl UpgradeResult {
    fn of(upgrade: &Upgrade, view: &UpgradeView) -> Self {
        let result = |member: &UpgradeMember| {
            let why = || Some(upgrade::lag(upgrade, member).0);
            let (result, reason) = match upgrade.phase_of(member) {
                UpgradePhase::Done if member.reason().is_empty() => ("upgraded", None),
                UpgradePhase::Done => ("unchanged", Some(member.reason().to_owned())),
                UpgradePhase::Failed => ("failed", why()),
                UpgradePhase::Skipped => ("skipped", why()),
                _ if member.obstacle().is_some() => ("skipped", why()),
                _ if member.answers() => ("pending", None),
                _ => ("away", None),
            };
            MemberResult { name: member.name.clone(), build: member.build.clone(), result, reason }
        };
        let members = view.members.iter().map(result).collect();
        Self { version: upgrade.version.clone(), members, error: view.failure() }
    }

    fn has(&self, result: &str) -> bool {
        self.members.iter().any(|member| member.result == result)
    }
}

impl Report for UpgradeResult {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Node", "Build", "Result"]);
        for MemberResult { name, build, result, reason } in &self.members {
            let reason = reason.as_ref().filter(|_| *result != "failed");
            let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            let build = if build.is_empty() { "-" } else { build };
            table.push([name.to_string(), build.to_owned(), format!("{result}{reason}")]);
        }
        text.push(table.render());
    }

    fn remarks(&self, text: &mut Text) {
        if let Some(error) = &self.error {
            let hint = "`raptor agent logs NODE` says more; the same command tries again, and `raptor upgrade --cancel` gives it up";
            return text.fail(
                CommandError::remote(format!("the upgrade has stopped at {error}")).with_hint(hint),
            );
        }
        if self.has("skipped") {
            text.note(
                "`raptor slave USER@HOST`, run with the new version, upgrades a machine over SSH",
            );
        }
        if self.has("away") {
            text.note("members that are away catch up when they are back");
        }
        if is_newer(&self.version, BUILD) {
            text.note(format!(
                "this command is still raptor {BUILD}; install {} here, too",
                self.version
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        match self.error {
            Some(_) => ExitStatus::FAILED,
            None if self.has("skipped") => ExitStatus::PARTIAL,
            None => ExitStatus::DONE,
        }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: UpgradeArguments,
    mut interrupt: Interrupt,
) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let (view, document) = (read_view(&connection).await?, connection.client.document().await?);
    // Those that this command has seen. Of two that people start at the same time, the later one counts.
    let earlier = document[UPGRADES].as_object().into_iter().flat_map(serde_json::Map::keys);
    let mut changes: Vec<_> =
        earlier.map(|id| DocumentChange::Unset { path: path_of(id) }).collect();
    if arguments.cancel {
        return Ok(cancel(globals, connection.client, &view, changes));
    }
    let source = Source::of(&arguments.to, &view)?;
    let (config, progress) =
        (configuration::loaded(globals, Some(&document))?.config, globals.ui.progress());
    let search = Search {
        client: &connection.client,
        config: &config,
        view: &view,
        progress: progress.as_ref(),
    };
    let target = tokio::select! {
        target = search.find(&source) => target?,
        () = interrupt.raised() => return Err(CommandError::interrupted()),
    };
    let upgrade = new_upgrade(&arguments, &target, &view)?;
    let plan = UpgradePlan::of(&upgrade, &view);
    changes.push(DocumentChange::Set { path: path_of(&upgrade.id), value: json!(upgrade) });
    Ok(Outcome::change(plan.clone(), async move {
        progress.hide(true);
        ask(globals, &plan, &source, &view).await?;
        progress.hide(false);
        if source != Source::LastUpgrade {
            let programs: Vec<_> =
                upgrade.programs.values().map(|it| Setting::program(&it.sha256)).collect();
            trust::remember(globals, &programs);
        }
        tokio::select! {
            uploaded = upload(&connection.client, target) => uploaded?,
            () = interrupt.raised() => return Err(CommandError::interrupted()),
        }
        let event = AuditEvent::new(
            EventKind::Upgrade,
            &upgrade.version,
            &format!("began the {}", plan.title()),
        );
        write_document(
            globals,
            &connection.client,
            &WriteRequest { note: plan.title(), changes },
            Some(event),
        )
        .await?;
        tokio::select! {
            view = follow(globals, connection, &upgrade, progress.as_ref()) => {
                Ok(UpgradeResult::of(&upgrade, &view?).into())
            }
            () = interrupt.raised() => Err(CommandError::interrupted().with_hint(GOES_ON)),
        }
    }))
}

fn path_of(id: &str) -> String {
    FieldPath::root().join(UPGRADES).join(id).to_string()
}

async fn read_view(connection: &Connection) -> Result<UpgradeView, CommandError> {
    connection.client.call(&GetUpgrade).await.map_err(|error| match error {
        ClientError::Refused(AgentError::NotFound(_)) => CommandError::user(format!(
            "raptor on {} is too old to upgrade itself",
            connection.status.name
        ))
        .with_hint("run `raptor slave USER@HOST` once for each machine"),
        other => other.into(),
    })
}

fn cancel<'a>(
    globals: &'a GlobalOptions,
    client: ApiClient,
    view: &UpgradeView,
    changes: Vec<DocumentChange>,
) -> Outcome<'a> {
    let Some(Upgrade { version, .. }) = &view.upgrade else {
        globals.note("there is no upgrade");
        return Outcome::ENDED;
    };
    let event = AuditEvent::new(
        EventKind::Upgrade,
        version,
        &format!("cancelled the upgrade to raptor {version}"),
    );
    let request = WriteRequest { note: format!("cancel the upgrade to raptor {version}"), changes };
    Outcome::change(request.clone(), async move {
        write_document(globals, &client, &request, Some(event)).await?;
        globals
            .note("cancelled; a member that has begun finishes, and the others keep their program");
        Ok(Outcome::ENDED)
    })
}

fn new_upgrade(
    arguments: &UpgradeArguments,
    target: &Target,
    view: &UpgradeView,
) -> Result<Upgrade, CommandError> {
    let (batches, later) = upgrade::batches(&view.members, arguments.batch.map(NonZeroUsize::get));
    if batches.is_empty() {
        let why =
            view.members.iter().find_map(|it| Some(format!(" ({}: {})", it.name, it.obstacle()?)));
        return Err(CommandError::user(format!(
            "no member can be upgraded{}",
            why.unwrap_or_default()
        ))
        .with_hint("`raptor slave USER@HOST` upgrades a machine over SSH"));
    }
    let id = clock::random::<8>().map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
    Ok(Upgrade {
        id: HEXLOWER.encode(&id),
        version: target.version.clone(),
        programs: target.programs.clone(),
        batches,
        later,
        is_downgrade: view
            .members
            .iter()
            .any(|it| it.obstacle().is_none() && is_newer(&it.build, &target.version)),
        timeout_ms: u64::try_from(arguments.timeout.as_millis()).unwrap_or(u64::MAX),
        by: operator(),
        at: wall_clock(),
        stopped: None,
    })
}

/// A script needs `--yes` for a program that nobody has signed, and for what may do harm.
async fn ask(
    globals: &GlobalOptions,
    plan: &UpgradePlan,
    source: &Source,
    view: &UpgradeView,
) -> Result<(), CommandError> {
    let is_unsigned = matches!(source, Source::Files(_));
    let is_risky = is_unsigned
        || plan.is_downgrade
        || view.members.iter().any(UpgradeMember::is_lost_in_switch);
    let is_asked = !globals.yes && (is_risky || std::io::stdin().is_terminal());
    if is_asked || !globals.quiet {
        print_message(&plan.lines().join("\n"));
    }
    if is_unsigned {
        confirm(
            globals,
            "no signature was checked; run the program with this SHA-256 on all members",
        )
        .await
    } else if is_risky {
        confirm(globals, &plan.title()).await
    } else if is_asked {
        confirm_unless_no(globals, &plan.title()).await
    } else {
        Ok(())
    }
}

async fn upload(client: &ApiClient, target: Target) -> Result<(), CommandError> {
    for (digest, program) in target.uploads {
        announced(
            "the upload of the program",
            client.upload(&PutArtefact { digest }, program.bytes),
        )
        .await?;
    }
    Ok(())
}

/// Shows what the members do, until all are done or one has failed. The member that answers restarts, too.
async fn follow(
    globals: &GlobalOptions,
    mut connection: Connection,
    upgrade: &Upgrade,
    progress: &dyn Progress,
) -> Result<UpgradeView, CommandError> {
    let silent = globals.quiet();
    let (mut shown, mut news_at) = (BTreeMap::new(), Instant::now());
    let (mut patience, mut awaited) = (PATIENCE, String::new());
    while news_at.elapsed() < patience + Duration::from_millis(upgrade.timeout_ms) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(view) = connection.client.call(&GetUpgrade).await else {
            match Box::pin(agent::reopen(&silent, &connection)).await {
                Ok(found) => connection = found,
                Err(_) => awaited = format!("{}: no answer", connection.status.name),
            }
            continue;
        };
        match &view.upgrade {
            Some(current) if current.id == upgrade.id => {}
            // Another member may not have the change yet.
            Some(Upgrade { at, by, .. }) if *at >= upgrade.at => {
                return Err(CommandError::user(format!("{by} has started another upgrade"))
                    .with_hint(GOES_ON));
            }
            _ if news_at.elapsed() < Duration::from_secs(10) => continue,
            _ => return Err(CommandError::user("somebody has cancelled or replaced the upgrade")),
        }
        for member in view.members.iter().filter(|member| !upgrade.later.contains(&member.id)) {
            let stage = (upgrade.phase_of(member), member.reason().to_owned());
            // An agent that has just started knows nothing of the others yet.
            if stage.0 != UpgradePhase::Idle
                && shown.insert(member.id, stage.clone()) != Some(stage)
            {
                show(progress, upgrade, member);
                news_at = Instant::now();
            }
        }
        let pending = view.pending();
        let is_known =
            |member: &UpgradeMember| !member.build.is_empty() || !shown.contains_key(&member.id);
        let has_all_news =
            view.members.iter().all(is_known) || news_at.elapsed() > Duration::from_secs(10);
        if has_all_news && pending.is_empty() {
            return Ok(view);
        }
        let downloads =
            |it: &&UpgradeMember| upgrade.phase_of(it) == UpgradePhase::Downloading && it.answers();
        let is_loading =
            pending.iter().any(|member| downloads(member) && member.reason().is_empty());
        patience = if is_loading { DOWNLOAD_PATIENCE } else { PATIENCE };
        awaited = pending
            .first()
            .map_or(awaited, |it| format!("{}: {}", it.name, upgrade::lag(upgrade, it).0));
    }
    Err(CommandError::remote(format!("the upgrade waits for {awaited}")).with_hint(GOES_ON))
}

fn show(progress: &dyn Progress, upgrade: &Upgrade, member: &UpgradeMember) {
    let (name, reason) = (member.name.as_str(), member.reason());
    match upgrade.phase_of(member) {
        UpgradePhase::Idle => {}
        UpgradePhase::Downloading if reason.is_empty() => {
            progress.stage(name, "downloading the program");
        }
        UpgradePhase::Downloading => {
            progress.stage(name, &format!("downloading the program ({reason})"));
        }
        UpgradePhase::Waiting => progress.stage(name, "waiting for its turn"),
        UpgradePhase::Restarting => progress.stage(name, "restarting its agent"),
        UpgradePhase::Checking => progress.stage(name, "checking the new agent"),
        UpgradePhase::Done if reason.is_empty() => progress.done(name, "upgraded"),
        UpgradePhase::Done => progress.done(name, "unchanged"),
        UpgradePhase::Failed => progress.failed(name, "not upgraded"),
        UpgradePhase::Skipped => progress.failed(name, "skipped"),
    }
}
