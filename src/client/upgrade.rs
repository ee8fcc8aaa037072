//! Starts, follows and cancels an upgrade of raptor on all members.

mod target;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::request::GetUpgrade;
use raptor_api::{AgentError, ApiClient, ClientError, WriteRequest};
use raptor_machines::config::trust::Setting;
use raptor_model::sections::{CLUSTER_SECTION, CONFIG_SECTION, UPGRADES_SECTION};
use raptor_model::version::is_newer;
use raptor_model::{ClusterRecords, EventKind, FieldChange, Name, Progress};
use raptor_planner::problems::upgrade::delay_reason_and_remedy;
use raptor_planner::upgrade::{BinaryFile, Upgrade, UpgradeMember, UpgradePhase, UpgradeView};
use raptor_planner::{fields, upgrade};
use raptor_sys::clock::{self, wall_clock};
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::change::PlannedChange;
use crate::configuration::{self, trust};
use crate::confirm::{confirm, confirm_unless_no};
use crate::connect::agent::{self, Connection};
use crate::error::{CommandError, ErrorKind};
use crate::interrupt::Interrupt;
use crate::journal::{AuditEvent, operator_name, write_document_audited};
use crate::session::Session;
use crate::ui::MessageKind;
use crate::upgrade::target::{BinarySearch, BinarySource, TargetBinaries};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the command waits for progress while a member downloads, in addition to the upgrade's
/// own timeout.
const DOWNLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How long the command waits for progress at other times, in addition to the upgrade's own
/// timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

/// The hint for a command that exits before the upgrade has finished.
const CONTINUES_HINT: &str = "the upgrade continues in the background; run `raptor status` to follow it, or `raptor upgrade \
     --cancel` to stop it";

/// The options of `raptor upgrade`.
#[derive(Debug, Clone)]
pub struct UpgradeOptions {
    /// The version of a signed release, or one binary or archive for each architecture. If empty,
    /// an interrupted upgrade is resumed, or the members get this binary's version.
    pub to: Vec<String>,
    /// How many members upgrade at the same time. The default is a quarter of them, and at most 10.
    pub batch: Option<NonZeroUsize>,
    /// How long a new agent gets to become healthy before its member rolls back, from 10 seconds to
    /// an hour.
    pub timeout: Duration,
}

/// The plan of an upgrade: which binaries are installed, and on which members in which order.
#[derive(Debug, Clone, Serialize)]
pub struct UpgradePlan {
    version: String,
    is_downgrade: bool,
    /// The binaries to install, by architecture.
    binaries: BTreeMap<String, BinaryFile>,
    /// The groups of members that upgrade together, in order.
    batches: Vec<Vec<Name>>,
    /// The reason why a member is in no batch, by the member's name.
    others: BTreeMap<Name, String>,
}

impl UpgradePlan {
    fn of(upgrade: &Upgrade, view: &UpgradeView) -> Self {
        let name = |node| view.member(node).map(|member| member.name.clone());
        let batches = upgrade
            .batches
            .iter()
            .map(|batch| batch.iter().copied().filter_map(name).collect())
            .collect();

        let mut others = BTreeMap::new();
        for member in upgrade.later.iter().filter_map(|node| view.member(*node)) {
            let reason = if member.is_lost_in_switch() {
                "it has been unreachable since its last upgrade began, possibly because of the new binary"
            } else {
                "it is unreachable, and will be upgraded later"
            };
            others.insert(member.name.clone(), member.skip_reason().unwrap_or(reason).to_owned());
        }

        Self {
            version: upgrade.version.clone(),
            is_downgrade: upgrade.is_downgrade,
            binaries: upgrade.binaries.clone(),
            batches,
            others,
        }
    }

    fn title(&self) -> String {
        format!(
            "{} to raptor {}",
            if self.is_downgrade { "downgrade" } else { "upgrade" },
            self.version
        )
    }

    /// Describes the plan for the user: a title, followed by the binaries, the batches and the
    /// members left out.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![self.title()];
        for (architecture, file) in &self.binaries {
            lines.push(format!("  {architecture}: SHA-256 {}", file.sha256));
        }
        for (index, batch) in self.batches.iter().enumerate() {
            let names: Vec<&str> = batch.iter().map(Name::as_str).collect();
            lines.push(format!("  batch {}: {}", index + 1, names.join(", ")));
        }
        for (name, reason) in &self.others {
            lines.push(format!("  not {name}: {reason}"));
        }
        lines
    }
}

/// The outcome of an upgrade on all members.
#[derive(Debug, Serialize)]
pub struct UpgradeResult {
    /// The version that the members were to install.
    pub version: String,
    /// The outcome on each member.
    pub members: Vec<MemberResult>,
    /// The reason why the upgrade was stopped, or `None` if it was not.
    pub error: Option<String>,
}

/// The outcome of an upgrade on one member.
#[derive(Debug, Serialize)]
pub struct MemberResult {
    /// The name of the member.
    pub name: Name,
    /// The build of raptor that the member now runs. Empty if it is unknown.
    pub build: String,
    /// One of `upgraded`, `unchanged`, `failed`, `skipped`, `away` and `pending`.
    pub result: &'static str,
    /// The reason why the member is `unchanged`, `failed` or `skipped`, and `None` for the other
    /// results.
    pub reason: Option<String>,
}

impl UpgradeResult {
    fn of(upgrade: &Upgrade, view: &UpgradeView) -> Self {
        let result = |member: &UpgradeMember| {
            let lag_reason = || Some(delay_reason_and_remedy(upgrade, member).0);
            let (result, reason) = match upgrade.phase_of(member) {
                UpgradePhase::Done if member.reason().is_empty() => ("upgraded", None),
                UpgradePhase::Done => ("unchanged", Some(member.reason().to_owned())),
                UpgradePhase::Failed => ("failed", lag_reason()),
                UpgradePhase::Skipped => ("skipped", lag_reason()),
                _ if member.skip_reason().is_some() => ("skipped", lag_reason()),
                _ if member.is_reachable() => ("pending", None),
                _ => ("away", None),
            };
            MemberResult { name: member.name.clone(), build: member.build.clone(), result, reason }
        };
        let members = view.members.iter().map(result).collect();
        Self { version: upgrade.version.clone(), members, error: view.failure() }
    }

    /// Returns whether the [`MemberResult::result`] of any member is `result`.
    pub fn any_member_has(&self, result: &str) -> bool {
        self.members.iter().any(|member| member.result == result)
    }
}

/// Finds the binaries and plans the batches. Performing the change follows the members until all
/// have finished.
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
    let view = read_view(&connection).await?;
    let document =
        connection.client.sections(&[CLUSTER_SECTION, CONFIG_SECTION, UPGRADES_SECTION]).await?;
    let mut changes = remove_earlier(&document);
    let source = BinarySource::of(&options.to, &view)?;

    let config = configuration::load_trusted(session, Some(&document))?.config;
    let progress = session.ui.progress();
    let search = BinarySearch {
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
        confirm_plan(session, &plan, &source, &view).await?;
        progress.hide(false);
        if source != BinarySource::LastUpgrade {
            let binaries: Vec<_> =
                upgrade.binaries.values().map(|file| Setting::binary(&file.sha256)).collect();
            trust::trust_own_settings(session, &binaries);
        }

        tokio::select! {
            uploaded = upload(&connection.client, target) => uploaded?,
            () = interrupt.raised() => return Err(CommandError::interrupted()),
        }

        let text = format!("began the {}", plan.title());
        let event = AuditEvent::new(EventKind::Upgrade, &upgrade.version, &text);
        let request = WriteRequest { note: plan.title(), changes };
        write_document_audited(session, &connection.client, &request, Some(event)).await?;

        tokio::select! {
            view = follow(session, connection, &upgrade, progress.as_ref()) => {
                Ok(UpgradeResult::of(&upgrade, &view?))
            }
            () = interrupt.raised() => Err(CommandError::interrupted().with_hint(CONTINUES_HINT)),
        }
    }))
}

/// Requests the current upgrade and each member's progress.
async fn read_view(connection: &Connection) -> Result<UpgradeView, CommandError> {
    connection.client.call(&GetUpgrade).await.map_err(|error| match error {
        ClientError::Rejected(AgentError::NotFound(_)) => CommandError::user(format!(
            "raptor on {} is too old to upgrade itself",
            connection.status.name
        ))
        .with_hint("run `raptor slave USER@HOST` once for each machine"),
        other => other.into(),
    })
}

/// Returns the changes that remove the upgrades in `document`. If two upgrades start at the same
/// time, the later one counts.
fn remove_earlier(document: &ClusterRecords) -> Vec<FieldChange> {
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

    let changes = remove_earlier(
        &connection.client.sections(&[CLUSTER_SECTION, CONFIG_SECTION, UPGRADES_SECTION]).await?,
    );
    let event = AuditEvent::new(
        EventKind::Upgrade,
        version,
        &format!("cancelled the upgrade to raptor {version}"),
    );
    let request = WriteRequest { note: format!("cancel the upgrade to raptor {version}"), changes };
    Ok(Some(PlannedChange::new(request.clone(), async move {
        Ok(write_document_audited(session, &connection.client, &request, Some(event)).await?)
    })))
}

/// Builds the record of an upgrade to `target`, with the members divided into batches.
fn new_upgrade(
    options: &UpgradeOptions,
    target: &TargetBinaries,
    view: &UpgradeView,
) -> Result<Upgrade, CommandError> {
    let (batches, later) =
        upgrade::split_into_batches(&view.members, options.batch.map(NonZeroUsize::get));
    if batches.is_empty() {
        let example = view
            .members
            .iter()
            .find_map(|member| Some(format!(" ({}: {})", member.name, member.skip_reason()?)));
        return Err(CommandError::user(format!(
            "no member can be upgraded{}",
            example.unwrap_or_default()
        ))
        .with_hint("run `raptor slave USER@HOST` to upgrade a machine over SSH"));
    }

    let id = clock::random_bytes::<8>()
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
    Ok(Upgrade {
        id: HEXLOWER.encode(&id),
        version: target.version.clone(),
        binaries: target.binaries.clone(),
        batches,
        later,
        is_downgrade: view.members.iter().any(|member| {
            member.skip_reason().is_none() && is_newer(&member.build, &target.version)
        }),
        timeout_ms: u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX),
        by: operator_name(),
        at: wall_clock(),
        stopped: None,
    })
}

/// Shows the upgrade plan and asks for confirmation. Without a terminal, the upgrade proceeds
/// unless it is risky, in which case `--yes` is needed. An upgrade is risky if it has an unsigned
/// binary, is a downgrade, or if a member went missing during its last upgrade.
async fn confirm_plan(
    session: &Session,
    plan: &UpgradePlan,
    source: &BinarySource,
    view: &UpgradeView,
) -> Result<(), CommandError> {
    let is_unsigned = matches!(source, BinarySource::Files(_));
    let is_risky = is_unsigned
        || plan.is_downgrade
        || view.members.iter().any(UpgradeMember::is_lost_in_switch);
    let must_ask = !session.yes && (is_risky || session.ui.can_confirm());

    if must_ask || session.ui.shows(MessageKind::Note) {
        session.alert(&plan.lines().join("\n"));
    }
    if is_unsigned {
        confirm(
            session,
            "no signature was checked; run the binary with this SHA-256 on all members",
        )
        .await
    } else if is_risky {
        confirm(session, &plan.title()).await
    } else if must_ask {
        confirm_unless_no(session, &plan.title()).await
    } else {
        Ok(())
    }
}

/// Uploads the binaries that the members do not have yet.
async fn upload(client: &ApiClient, target: TargetBinaries) -> Result<(), CommandError> {
    for (digest, binary) in target.uploads {
        announce_if_slow(
            "the upload of the binary",
            client.upload(&PutBlob::new(BlobKind::Artefact, digest), binary.bytes),
        )
        .await?;
    }
    Ok(())
}

/// Shows the members' progress until all are done or one has failed. Reconnects when the connected
/// member restarts.
async fn follow(
    session: &Session,
    mut connection: Connection,
    upgrade: &Upgrade,
    progress: &dyn Progress,
) -> Result<UpgradeView, CommandError> {
    let quiet_session = session.quiet();
    let mut shown = BTreeMap::new();
    let mut last_progress = Instant::now();
    let mut stall_timeout = STALL_TIMEOUT;
    let mut awaited = String::new();
    while last_progress.elapsed() < stall_timeout + Duration::from_millis(upgrade.timeout_ms) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(view) = connection.client.call(&GetUpgrade).await else {
            match Box::pin(agent::reopen(&quiet_session, &connection)).await {
                Ok(found) => connection = found,
                Err(_) => awaited = format!("{}: no response", connection.status.name),
            }
            continue;
        };
        match &view.upgrade {
            Some(current) if current.id == upgrade.id => {}
            // Another member may not have the change yet.
            Some(Upgrade { at, by, .. }) if *at >= upgrade.at => {
                return Err(CommandError::user(format!("{by} has started another upgrade"))
                    .with_hint(CONTINUES_HINT));
            }
            _ if last_progress.elapsed() < Duration::from_secs(10) => continue,
            _ => return Err(CommandError::user("somebody has cancelled or replaced the upgrade")),
        }

        for member in view.members.iter().filter(|member| !upgrade.later.contains(&member.id)) {
            let phase = upgrade.phase_of(member);
            let stage = (phase, member.reason().to_owned());
            // An agent that has just started knows nothing of the others yet.
            if phase != UpgradePhase::Idle && shown.insert(member.id, stage.clone()) != Some(stage)
            {
                show_phase(progress, upgrade, member);
                last_progress = Instant::now();
            }
        }

        let pending = view.pending();
        let is_known =
            |member: &UpgradeMember| !member.build.is_empty() || !shown.contains_key(&member.id);
        let is_up_to_date =
            view.members.iter().all(is_known) || last_progress.elapsed() > Duration::from_secs(10);
        if is_up_to_date && pending.is_empty() {
            return Ok(view);
        }

        let is_downloading = pending.iter().any(|member| {
            upgrade.phase_of(member) == UpgradePhase::Downloading
                && member.is_reachable()
                && member.reason().is_empty()
        });
        stall_timeout = if is_downloading { DOWNLOAD_STALL_TIMEOUT } else { STALL_TIMEOUT };
        if let Some(member) = pending.first() {
            awaited = format!("{}: {}", member.name, delay_reason_and_remedy(upgrade, member).0);
        }
    }
    Err(CommandError::remote(format!("the upgrade is waiting for {awaited}"))
        .with_hint(CONTINUES_HINT))
}

/// Shows the current phase of `member` in the progress display.
fn show_phase(progress: &dyn Progress, upgrade: &Upgrade, member: &UpgradeMember) {
    let name = member.name.as_str();
    let reason = member.reason();
    match upgrade.phase_of(member) {
        UpgradePhase::Idle => {}
        UpgradePhase::Downloading if reason.is_empty() => {
            progress.stage(name, "downloading the binary");
        }
        UpgradePhase::Downloading => {
            progress.stage(name, &format!("downloading the binary ({reason})"));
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
