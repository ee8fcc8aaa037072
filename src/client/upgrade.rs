//! Starts, follows and cancels an upgrade of raptor on all members.

mod target;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::fields::{self, CLUSTER};
use raptor_api::request::GetUpgrade;
use raptor_api::{AgentError, ApiClient, ClientError, WriteRequest};
use raptor_machines::config::trust::Setting;
use raptor_model::version::is_newer;
use raptor_model::{EventKind, FieldChange, Name, Progress};
use raptor_planner::upgrade::{
    self, ProgramFile, Upgrade, UpgradeMember, UpgradePhase, UpgradeView,
};
use raptor_store::document::{CONFIG, UPGRADES};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::Value;

use crate::change::PlannedChange;
use crate::configuration::{self, trust};
use crate::confirm::{confirm, confirm_unless_no};
use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, ErrorKind};
use crate::interrupt::Interrupt;
use crate::journal::{AuditEvent, operator, write_document};
use crate::session::Session;
use crate::ui::MessageKind;
use crate::upgrade::target::{Search, Source, Target};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the command waits for news while a member downloads, and else beyond the members' time limit.
const DOWNLOAD_PATIENCE: Duration = Duration::from_secs(30 * 60);

const PATIENCE: Duration = Duration::from_secs(45);

const GOES_ON: &str = "the members go on by themselves: `raptor status` shows who lags, `raptor upgrade --cancel` stops them";

#[derive(Debug, Clone)]
pub struct UpgradeOptions {
    /// A signed release, or a program or archive; repeat it with a file for each architecture.
    pub to: Vec<String>,
    /// Members that upgrade at the same time. Default: a quarter of them, at most 10.
    pub batch: Option<NonZeroUsize>,
    /// Time for a new agent to become healthy, before its member goes back; 10s to 1h.
    pub timeout: Duration,
}

#[derive(Debug, Clone, Serialize)]
pub struct UpgradePlan {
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

    pub fn lines(&self) -> Vec<String> {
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

#[derive(Debug, Serialize)]
pub struct UpgradeResult {
    pub version: String,
    pub members: Vec<MemberResult>,
    /// Why it has stopped.
    pub error: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct MemberResult {
    pub name: Name,
    pub build: String,
    /// `upgraded`, `unchanged`, `failed`, `skipped`, `away` or `pending`.
    pub result: &'static str,
    pub reason: Option<String>,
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

    pub fn has(&self, result: &str) -> bool {
        self.members.iter().any(|member| member.result == result)
    }
}

/// Finds the binaries and plans the batches. Performing the change follows the members until all have finished.
///
/// # Errors
///
/// Fails if a binary is missing or invalid, or if no member can be upgraded.
pub async fn plan_upgrade(
    session: &Session,
    options: UpgradeOptions,
    mut interrupt: Interrupt,
) -> Result<PlannedChange<'_, UpgradePlan, UpgradeResult>, CommandError> {
    let connection = agent::open(session).await?;
    let (view, document) = (
        read_view(&connection).await?,
        connection.client.sections(&[CLUSTER, CONFIG, UPGRADES]).await?,
    );
    let mut changes = remove_earlier(&document);
    let source = Source::of(&options.to, &view)?;
    let (config, progress) =
        (configuration::loaded(session, Some(&document))?.config, session.ui.progress());
    let search = Search {
        session,
        client: &connection.client,
        config: &config,
        view: &view,
        progress: progress.as_ref(),
    };
    let target = tokio::select! {
        target = search.find(&source) => target?,
        () = interrupt.raised() => return Err(CommandError::interrupted()),
    };
    let upgrade = new_upgrade(&options, &target, &view)?;
    let plan = UpgradePlan::of(&upgrade, &view);
    changes.push(fields::upgrades().entry(&upgrade.id).set(&upgrade));
    Ok(PlannedChange::new(plan.clone(), async move {
        progress.hide(true);
        ask(session, &plan, &source, &view).await?;
        progress.hide(false);
        if source != Source::LastUpgrade {
            let programs: Vec<_> =
                upgrade.programs.values().map(|it| Setting::program(&it.sha256)).collect();
            trust::remember(session, &programs);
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
            session,
            &connection.client,
            &WriteRequest { note: plan.title(), changes },
            Some(event),
        )
        .await?;
        tokio::select! {
            view = follow(session, connection, &upgrade, progress.as_ref()) => {
                Ok(UpgradeResult::of(&upgrade, &view?))
            }
            () = interrupt.raised() => Err(CommandError::interrupted().with_hint(GOES_ON)),
        }
    }))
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

/// Removes the upgrades that this command has seen. Of two that start at the same time, the later upgrade counts.
fn remove_earlier(document: &Value) -> Vec<FieldChange> {
    let upgrades = fields::upgrades();
    upgrades.keys(document).iter().map(|id| upgrades.entry(id).unset()).collect()
}

/// Plans to cancel the upgrade. Returns `None` if there is no upgrade.
///
/// # Errors
///
/// Fails if no member is reachable.
pub async fn plan_cancellation(
    session: &Session,
) -> Result<Option<PlannedChange<'_, WriteRequest, ()>>, CommandError> {
    let connection = agent::open(session).await?;
    let view = read_view(&connection).await?;
    let Some(Upgrade { version, .. }) = &view.upgrade else { return Ok(None) };

    let changes = remove_earlier(&connection.client.sections(&[CLUSTER, CONFIG, UPGRADES]).await?);
    let event = AuditEvent::new(
        EventKind::Upgrade,
        version,
        &format!("cancelled the upgrade to raptor {version}"),
    );
    let request = WriteRequest { note: format!("cancel the upgrade to raptor {version}"), changes };
    Ok(Some(PlannedChange::new(request.clone(), async move {
        Ok(write_document(session, &connection.client, &request, Some(event)).await?)
    })))
}

fn new_upgrade(
    options: &UpgradeOptions,
    target: &Target,
    view: &UpgradeView,
) -> Result<Upgrade, CommandError> {
    let (batches, later) = upgrade::batches(&view.members, options.batch.map(NonZeroUsize::get));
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
        timeout_ms: u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX),
        by: operator(),
        at: wall_clock(),
        stopped: None,
    })
}

/// A script needs `--yes` for a program that nobody has signed, and for what may do harm.
async fn ask(
    session: &Session,
    plan: &UpgradePlan,
    source: &Source,
    view: &UpgradeView,
) -> Result<(), CommandError> {
    let is_unsigned = matches!(source, Source::Files(_));
    let is_risky = is_unsigned
        || plan.is_downgrade
        || view.members.iter().any(UpgradeMember::is_lost_in_switch);
    let is_asked = !session.yes && (is_risky || session.ui.can_confirm());
    if is_asked || session.ui.shows(MessageKind::Note) {
        session.alert(&plan.lines().join("\n"));
    }
    if is_unsigned {
        confirm(
            session,
            "no signature was checked; run the program with this SHA-256 on all members",
        )
        .await
    } else if is_risky {
        confirm(session, &plan.title()).await
    } else if is_asked {
        confirm_unless_no(session, &plan.title()).await
    } else {
        Ok(())
    }
}

async fn upload(client: &ApiClient, target: Target) -> Result<(), CommandError> {
    for (digest, program) in target.uploads {
        announced(
            "the upload of the program",
            client.upload(&PutBlob::new(BlobKind::Artefact, digest), program.bytes),
        )
        .await?;
    }
    Ok(())
}

/// Shows what the members do, until all are done or one has failed. The member that answers restarts, too.
async fn follow(
    session: &Session,
    mut connection: Connection,
    upgrade: &Upgrade,
    progress: &dyn Progress,
) -> Result<UpgradeView, CommandError> {
    let silent = session.quiet();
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
