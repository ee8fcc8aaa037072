//! The commands of `raptor volume` that work on snapshots.

mod project;
pub(super) mod restore;

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::AppImage;
use raptor_api::deploy::{records, records_with_removed};
use raptor_api::request::ListImages;
use raptor_api::snapshots::{
    CheckStore, FetchAppFiles, ForgetSnapshot, GetComputers, ListBackedUpSnapshots, ListSnapshots,
    RecoverVolume, Recovery, StoreCheck, TakeSnapshot,
};
use raptor_client::apps::copies::omissions;
use raptor_client::apps::readiness::unready_services;
use raptor_client::confirm::confirm;
use raptor_client::connect::agent::Connection;
use raptor_client::display::bytes;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::journal::{self, AuditEvent};
use raptor_model::display::abridged_list;
use raptor_model::shell::hint_argument;
use raptor_model::snapshot::{
    BEFORE_RESTORE, CopyStatus, REPLACED, Snapshot, SnapshotKind, StoreId, is_plain_name,
};
use raptor_model::{EventKind, Member, Name, NodeId, Status, Timestamp};
use raptor_planner::services::copies::{RecoveryPlan, VolumeGroup};
use raptor_planner::services::volumes::{app_volumes, project_volume};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announced;
use serde::Serialize;
use serde_json::Value;

use crate::cli::commands::deploy::warn;
use crate::cli::commands::volume::VolumePlan;
use crate::cli::commands::volume::offsite::groups;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text, parse_duration};

const NAME_LENGTH_MAX: usize = 64;
const NAMES_MAX: usize = 5;

/// The names that raptor gives begin so. Each also stands for the latest of its kind.
const OWN_NAMES: [&str; 4] = ["before-deploy", BEFORE_RESTORE, REPLACED, FORK];
const FORK: &str = "fork";
const LATEST: &str = "latest";

/// One snapshot of one volume, on one member.
#[derive(Debug, Clone, Serialize)]
pub(super) struct HistoryRow {
    id: String,
    name: String,
    kind: SnapshotKind,
    at: Timestamp,
    size_bytes: u64,
    /// The member that took it, and the member or backup target that keeps it. None if it has left.
    owner: Option<Name>,
    holder: Option<String>,
    is_damaged: bool,
    /// True if the snapshot lacks some paths of the volume.
    is_incomplete: bool,
    /// It grows with each recovery.
    epoch: u64,
    /// All that it has.
    volumes: Vec<String>,
    #[serde(skip)]
    store: StoreId,
    #[serde(skip)]
    holder_id: NodeId,
    #[serde(skip)]
    snapshot: Snapshot,
}

impl Report for Vec<HistoryRow> {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Time (UTC)", "Snapshot", "Size", "Owner", "Copy on", "Name"]);
        let name = |name: &Option<Name>| name.as_ref().map(Name::to_string).unwrap_or_default();
        for row in self {
            let damaged = if row.is_damaged { " (damaged)" } else { "" };
            let incomplete = if row.is_incomplete { " (incomplete)" } else { "" };
            table.push([
                &row.at.date_and_time(),
                row.id.get(..8).unwrap_or(&row.id),
                &bytes(row.size_bytes),
                &name(&row.owner),
                row.holder.as_deref().unwrap_or_default(),
                format!("{}{damaged}{incomplete}", row.name).trim(),
            ]);
        }
        text.push(table.render());
    }
}

/// The snapshots of a volume on all members that answer, or at the backup target `from`, the oldest first.
pub(super) async fn history(
    globals: &GlobalOptions,
    connection: &Connection,
    volume: &str,
    from: Option<&String>,
) -> Result<Vec<HistoryRow>, CommandError> {
    Ok(read_history(globals, connection, volume, from).await?.rows)
}

struct History {
    rows: Vec<HistoryRow>,
    /// The members that did not list their snapshots.
    unreachable: Vec<Name>,
}

async fn read_history(
    globals: &GlobalOptions,
    connection: &Connection,
    volume: &str,
    from: Option<&String>,
) -> Result<History, CommandError> {
    let client = &connection.client;
    let list = match from.cloned() {
        Some(target) => {
            announced("the backup target", client.call(&ListBackedUpSnapshots { target })).await?
        }
        None => client.call(&ListSnapshots).await?,
    };
    let members = client.members().await?;
    let name = |node| members.iter().find(|it| it.id == node).map(|member| member.name.clone());
    let mut rows = Vec::new();
    for store in &list.stores {
        for snapshot in &store.snapshots {
            let Some(taken) = snapshot.volumes.get(volume) else { continue };
            rows.push(HistoryRow {
                id: snapshot.id.clone(),
                name: snapshot.name.clone(),
                kind: snapshot.kind,
                at: snapshot.at,
                size_bytes: taken.size_bytes,
                owner: name(store.id.owner),
                holder: from.cloned().or(name(store.holder).map(|it| it.to_string())),
                is_damaged: snapshot.is_damaged,
                is_incomplete: taken.is_incomplete,
                epoch: taken.epoch,
                volumes: snapshot.volumes.keys().cloned().collect(),
                store: store.id.clone(),
                holder_id: store.holder,
                snapshot: snapshot.clone(),
            });
        }
    }
    for member in &list.silent {
        globals.note(&format!("warning: {member} does not answer, and may have more snapshots"));
    }
    if rows.is_empty() {
        let used = app_volumes(&records(&client.document().await?));
        let stored =
            list.stores.iter().flat_map(|it| &it.snapshots).flat_map(|it| it.volumes.keys());
        let known: BTreeSet<&str> =
            stored.chain(used.iter().map(|it| &it.name)).map(|it| &**it).collect();
        if !known.contains(volume) {
            return Err(CommandError::unknown(
                "volume",
                volume,
                known,
                "`raptor volume ls` lists them",
            ));
        }
    }
    rows.sort_by_key(|row| row.at);
    Ok(History { rows, unreachable: list.silent })
}

/// The end of the second, minute or day that `word` names in UTC; or so long before `now`.
fn parse_time(word: &str, now: Timestamp) -> Option<Timestamp> {
    let (word, today) = (word.trim_end_matches(" UTC"), now.date_and_time());
    let parse = |text: String| {
        let end =
            " 23:59:59.999".get(text.len().checked_sub(10)?..).filter(|_| !text.ends_with('Z'));
        let time = humantime::parse_rfc3339_weak(&format!("{text}{}", end.unwrap_or_default()));
        time.ok().map(Timestamp::from)
    };
    let of_today = parse(format!("{}{word}", &today[..11])).filter(|_| word.contains(':'));
    let day = Duration::from_secs(24 * 3600);
    // The minute that has just begun ends after `now`.
    let last = of_today.map(|it| if it.since(now).as_secs() > 60 { it.before(day) } else { it });
    let ago = || parse_duration(word.trim_end_matches(" ago")).ok().map(|ago| now.before(ago));
    last.or_else(|| parse(word.to_owned())).or_else(ago)
}

/// The snapshot that has this name or id, else the last one of that kind or time.
fn choose<'a>(rows: &'a [HistoryRow], word: &str, now: Timestamp) -> Option<&'a HistoryRow> {
    let last = |is_it: &dyn Fn(&HistoryRow) -> bool| rows.iter().rfind(|row| is_it(row));
    let until =
        if word == LATEST { Some(Timestamp::from_millis(u64::MAX)) } else { parse_time(word, now) };

    // An owner chooses the names of its snapshots. A later one must not pose as a time, or take the place of
    // an earlier snapshot. Only raptor's own names are used repeatedly.
    let mut named =
        rows.iter().filter(|row| is_named(row, word) && (until.is_none() || row.name != word));
    let is_reused = OWN_NAMES.iter().any(|own| word.starts_with(own));
    let found = if is_reused { named.next_back() } else { named.next() };
    found
        .or_else(|| last(&|row| word == FORK && row.kind == SnapshotKind::Fork))
        .or_else(|| last(&|row| OWN_NAMES.contains(&word) && row.name.starts_with(word)))
        .or_else(|| {
            let earlier = rows.iter().filter(|row| Some(row.at) <= until && !row.is_damaged);
            // An owner that was cut off and given up has gone on taking snapshots.
            let live = earlier.filter(|row| row.kind.is_of_live_data());
            live.max_by_key(|row| row.epoch)
        })
}

/// A fork has the time at which it was saved, so the last one need not have the last writes.
fn check_single_fork(rows: &[HistoryRow], word: &str) -> Result<(), CommandError> {
    let forks = rows.iter().filter(|row| word == FORK && row.kind == SnapshotKind::Fork);
    let names: BTreeSet<&String> = forks.map(|row| &row.name).collect();
    if names.len() < 2 {
        return Ok(());
    }
    Err(CommandError::user(format!("there are several forks: {}", abridged_list(names, NAMES_MAX)))
        .with_hint("name one; `--as NEW` unpacks it, to see what it has"))
}

/// Fails if `word` names different snapshots. An unreachable member keeps a snapshot that was forgotten, and
/// its name may have been used again.
fn check_unique_name(rows: &[HistoryRow], volume: &str, word: &str) -> Result<(), CommandError> {
    // A compromised owner must not block a restore by naming its snapshots like a time.
    if word == LATEST || parse_time(word, wall_clock()).is_some() {
        return Ok(());
    }

    let named: Vec<&HistoryRow> =
        rows.iter().filter(|row| row.kind == SnapshotKind::Manual && row.name == word).collect();
    let differ = |one: &HistoryRow, other: &HistoryRow| {
        // Each owner of a project directory takes a snapshot of its own paths.
        let are_parts = one.store != other.store && volume == project_volume(&one.store.app);
        !are_parts && !one.snapshot.is_copy_of(&other.snapshot, volume)
    };

    if named.iter().any(|one| named.iter().any(|other| differ(one, other))) {
        let hint = format!("use an id from `raptor volume history {}`", hint_argument(volume));
        return Err(CommandError::user(format!("{volume} has several snapshots called {word}"))
            .with_hint(hint));
    }
    Ok(())
}

fn is_named(row: &HistoryRow, word: &str) -> bool {
    (!word.is_empty() && row.name == word) || (word.len() >= 8 && row.id.starts_with(word))
}

fn no_snapshot(volume: &str, word: &str, target: Option<&String>) -> CommandError {
    let now = wall_clock();
    let what = parse_time(word, now).map_or_else(
        || format!("with the name or id {word:?}"),
        |time| format!("from {} or before", time.time_of_day(now)),
    );
    let from = target.map(|target| format!(" --from {target}")).unwrap_or_default();
    let place = if target.is_some() { "" } else { " on any reachable member" };
    let unreachable = if target.is_some() { "" } else { ", and names the unreachable members" };
    CommandError::user(format!("{volume} has no snapshot {what}{place}"))
        .with_hint(format!("`raptor volume history {volume}{from}` lists them{unreachable}"))
}

#[derive(Debug, Serialize)]
struct SnapshotTaken {
    volume: String,
    snapshot: String,
    holders: Vec<Name>,
}

impl Report for SnapshotTaken {
    fn text(&self, text: &mut Text) {
        let holders: Vec<&str> = self.holders.iter().map(Name::as_str).collect();
        text.line(format!(
            "{}: the snapshot {} is on {}",
            self.volume,
            self.snapshot,
            holders.join(", ")
        ));
    }
}

/// Fails if there is none.
pub(super) fn groups_with(
    document: &Value,
    volume: &str,
) -> Result<Vec<VolumeGroup>, CommandError> {
    let mut groups = groups(document);
    groups.retain(|group| group.volumes.iter().any(|it| it.name == volume));
    if groups.is_empty() {
        return Err(CommandError::user(format!("raptor does not copy the volume {volume}")).with_hint(
            "it copies those of deployed apps, unless they are external, have a driver, belong to a global \
             service or say `copies: 0`",
        ));
    }
    Ok(groups)
}

pub(super) async fn take(
    globals: &GlobalOptions,
    connection: Connection,
    volume: String,
    name: Option<String>,
) -> CommandResult<'_> {
    let name = name.unwrap_or_else(|| format!("manual-{}", wall_clock().compact()));
    let is_reserved = name == LATEST
        || OWN_NAMES.iter().any(|own| name.starts_with(own))
        || parse_time(&name, wall_clock()).is_some();
    if is_reserved || !(1..=NAME_LENGTH_MAX).contains(&name.len()) || !is_plain_name(&name) {
        return Err(CommandError::usage(format!("a snapshot cannot be called {name:?}")).with_hint(format!(
            "use up to {NAME_LENGTH_MAX} letters, digits, '_', '.' and '-'; `--at` has its own meaning for \
             times, `latest`, and names that begin with {}",
            OWN_NAMES.join(", ")
        )));
    }
    if history(globals, &connection, &volume, None).await?.iter().any(|row| row.name == name) {
        return Err(CommandError::user(format!("{volume} has a snapshot {name} already"))
            .with_hint(format!("`raptor volume forget {volume} {name}` deletes it")));
    }
    let groups = groups_with(&connection.client.document().await?, &volume)?;
    Ok(Outcome::change(
        VolumePlan { plan: "take a snapshot of", volume: volume.clone() },
        async move {
            let (members, mut holders) = (connection.client.members().await?, Vec::new());
            let computers = connection.client.call(&GetComputers).await?;
            for group in groups {
                let request = TakeSnapshot {
                    required: Some(volume.clone()),
                    ..TakeSnapshot::new(group.owner, &group.app, SnapshotKind::Manual, &name)
                };
                let receipt = announced("the snapshot", connection.client.call(&request)).await?;
                warn(globals, &omissions(&group, &receipt));

                let kept = receipt.holders;
                if kept.iter().all(|holder| computers.is_shared(*holder, group.owner)) {
                    globals.note(
                        "warning: no other computer has the snapshot; `raptor status` says why",
                    );
                }
                holders.extend(
                    members.iter().filter(|it| kept.contains(&it.id)).map(|it| it.name.clone()),
                );
            }
            Ok(SnapshotTaken { volume, snapshot: name, holders }.into())
        },
    ))
}

#[derive(Debug, Serialize)]
struct Forgotten {
    forgotten: String,
    volumes: Vec<String>,
    /// The members that may still have the snapshot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unreachable: Vec<Name>,
}

impl Report for Forgotten {
    fn text(&self, text: &mut Text) {
        text.note(format!(
            "deleted the snapshot {} of {}",
            self.forgotten,
            self.volumes.join(", ")
        ));
        for member in &self.unreachable {
            text.message(format!(
                "warning: {member} may still have it; repeat this when it is back"
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.unreachable.is_empty() { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

pub(super) async fn forget(
    globals: &GlobalOptions,
    connection: Connection,
    volume: String,
    name: String,
) -> CommandResult<'_> {
    let History { mut rows, mut unreachable } =
        read_history(globals, &connection, &volume, None).await?;
    rows.retain(|row| is_named(row, &name));
    check_unique_name(&rows, &volume, &name)?;

    // An id stands for one snapshot on one member. A name may also be on any other holder.
    let apps = records_with_removed(&connection.client.document().await?);
    let mut holders = BTreeSet::<NodeId>::new();
    for row in rows.iter().filter(|row| row.name == name) {
        if let Some(record) = apps.get(&row.store.app) {
            holders.extend(&record.snapshot_holders);
            holders.extend(record.standbys.get(&row.store.owner).into_iter().flatten());
        }
    }
    let members = connection.client.members().await?;
    unreachable.retain(|missing| {
        members.iter().any(|member| member.name == *missing && holders.contains(&member.id))
    });

    let volumes = rows.first().ok_or_else(|| no_snapshot(&volume, &name, None))?.volumes.clone();
    let what = format!("{name} of {}", volumes.join(", "));
    Ok(Outcome::change(
        VolumePlan { plan: "delete the snapshot", volume: what.clone() },
        async move {
            confirm(globals, &format!("delete the snapshot {what}")).await?;
            for HistoryRow { id, store, holder_id: node, .. } in rows {
                connection.client.call(&ForgetSnapshot { node, store, id }).await?;
            }
            let event = AuditEvent::new(
                EventKind::Volume,
                &volume,
                &format!("deleted the snapshot {what}"),
            );
            journal::record(globals, &connection.client, vec![event]).await;
            Ok(Forgotten { forgotten: name, volumes, unreachable }.into())
        },
    ))
}

#[derive(Debug, Serialize)]
struct Checked {
    volume: String,
    stores: Vec<CheckedStore>,
    #[serde(skip)]
    is_for_restic: bool,
}

#[derive(Debug, Serialize)]
struct CheckedStore {
    holder: String,
    /// The member that took its snapshots.
    owner: String,
    #[serde(flatten)]
    check: StoreCheck,
}

impl Report for Checked {
    fn text(&self, text: &mut Text) {
        for CheckedStore { holder, owner, check } in &self.stores {
            let StoreCheck { repository, password_file, damaged } = check;
            text.line(if self.is_for_restic {
                let store = format!(
                    "-r {} --password-file {}",
                    hint_argument(repository),
                    hint_argument(password_file)
                );
                format!("on {holder}, from {owner}: restic --no-lock {store} snapshots")
            } else if damaged.is_empty() {
                format!("{holder}: all snapshots of {} from {owner} are whole", self.volume)
            } else {
                format!("{holder}: damaged snapshots: {}", damaged.join(", "))
            });
        }
        if self.exit_status() != ExitStatus::DONE {
            text.fail(CommandError::user(format!("snapshots of {} are damaged", self.volume)).with_hint(
                "the damaged data is removed, and the next snapshot sends it again; check that member's disk",
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let is_whole = self.stores.iter().all(|store| store.check.damaged.is_empty());
        if is_whole || self.is_for_restic { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

pub(super) async fn check(
    globals: &GlobalOptions,
    connection: Connection,
    volume: String,
    only_locates: bool,
) -> CommandResult<'_> {
    let rows = history(globals, &connection, &volume, None).await?;
    if rows.is_empty() {
        return Err(no_snapshot(&volume, LATEST, None));
    }
    let places: BTreeSet<_> =
        rows.into_iter().map(|row| (row.holder, row.owner, row.holder_id, row.store)).collect();
    Ok(Outcome::change(
        VolumePlan { plan: "check the snapshots of", volume: volume.clone() },
        async move {
            let mut stores = Vec::new();
            for (holder, owner, node, store) in places {
                let owner = match owner {
                    Some(name) => name.to_string(),
                    None => format!("the former member {}", store.owner.short()),
                };
                let holder = holder.unwrap_or_default();
                let (what, request) = (
                    format!("{holder} to read its store"),
                    CheckStore { node, store, only_locates },
                );
                stores.push(CheckedStore {
                    check: announced(&what, connection.client.call(&request)).await?,
                    holder,
                    owner,
                });
            }
            Ok(Checked { volume, stores, is_for_restic: only_locates }.into())
        },
    ))
}

pub(super) fn find_member<'a>(
    members: &'a [Member],
    name: &Name,
) -> Result<&'a Member, CommandError> {
    members.iter().find(|member| member.name == *name).ok_or_else(|| {
        let known = members.iter().map(|member| member.name.as_str());
        CommandError::unknown("member", name.as_str(), known, "`raptor members` lists them")
    })
}

/// Formats a project directory as `shop.project (./data)`, and any other volume as its name.
fn name_with_paths(name: &str, keys: &BTreeSet<String>) -> String {
    if keys.iter().any(|key| key.starts_with('.')) {
        return format!("{name} ({})", abridged_list(keys, NAMES_MAX));
    }
    name.to_owned()
}

pub(super) async fn until_interrupted<T>(
    what: &str,
    work: impl Future<Output = Result<T, raptor_api::ClientError>>,
    interrupt: &Interrupt,
) -> Result<T, CommandError> {
    let mut interrupt = interrupt.clone();
    tokio::select! {
        done = announced(what, work) => Ok(done?),
        () = interrupt.raised() => {
            let hint = "the members go on; `raptor services` shows how far they are";
            Err(CommandError::interrupted().with_hint(hint))
        }
    }
}

/// What a recovery does, as sentences.
pub(super) fn describe(plan: &RecoveryPlan, previous: Option<&Name>) -> Vec<String> {
    let RecoveryPlan { app, owner_name, .. } = plan;
    let services: Vec<String> = plan.services.iter().map(|name| format!("{app}/{name}")).collect();
    let verb = if services.len() == 1 { "starts" } else { "start" };
    let mut lines = vec![format!("{} {verb} on {owner_name}", services.join(", "))];
    if plan.is_resumption {
        lines.push(format!("{owner_name} keeps its data, and gives up its lease"));
        lines.extend(previous.map(|_| {
            "Standby and witness may fail over until they hear of this. Then both sides write until they meet, and the standby's writes become a fork".to_owned()
        }));
        return lines;
    }
    for volume in &plan.volumes {
        lines.push(match &volume.copy {
            Some((.., snapshot)) => {
                let part = if snapshot.is_damaged {
                    "what is left of the damaged copy"
                } else if snapshot
                    .volumes
                    .get(&volume.name)
                    .is_some_and(|taken| taken.is_incomplete)
                {
                    "the incomplete copy"
                } else {
                    "the data"
                };
                format!(
                    "{} gets {part} of {}",
                    name_with_paths(&volume.name, &volume.keys),
                    snapshot.current_at.time_of_day(wall_clock())
                )
            }
            None if volume.in_use.is_some() => format!("{} is in use there already", volume.name),
            None => {
                format!(
                    "{} has `copies: 0`: it begins empty, or as {owner_name} left it",
                    volume.name
                )
            }
        });
    }
    lines.extend(
        plan.stranded.iter().map(|it| format!("{it} has no copy, so what uses it stays down")),
    );
    if !plan.fits_placement {
        lines.push(format!("The file places services elsewhere than on {owner_name}"));
    }
    if let Some(previous) = previous.filter(|_| plan.owner != plan.previous_owner) {
        lines.push(format!(
            "If {previous} still runs, both write until they meet; then its newer writes are kept as a fork"
        ));
    }
    lines
}

/// Reasons to bring a member back instead.
fn caveats(plan: &RecoveryPlan, members: &[Member], images: &[AppImage]) -> Vec<String> {
    let silent =
        members.iter().filter(|it| it.id != plan.previous_owner && it.status == Status::Failed);
    let silent = abridged_list(silent.map(|member| &member.name), NAMES_MAX);
    let missing = images.iter().filter(|it| it.nodes.is_empty() && it.apps.contains(&plan.app));
    let missing = abridged_list(missing.filter_map(|it| it.image.split('@').next()), NAMES_MAX);
    let mut lines = Vec::new();
    if !plan.fits_placement {
        lines.push(format!(
            "the placement of {} excludes {}, which will run the services with whatever their last member wrote",
            plan.app, plan.owner_name
        ));
    }
    if !silent.is_empty() && !plan.is_resumption {
        lines.push(format!("members that do not answer may have a newer copy: {silent}"));
    }
    if !missing.is_empty() {
        lines.push(format!(
            "no member that answers has the image {missing}; unless a registry has it, run `raptor deploy` \
             afterwards"
        ));
    }
    lines
}

#[derive(Debug, Serialize)]
struct RecoveryReport {
    #[serde(flatten)]
    recovery: Recovery,
    #[serde(skip)]
    lines: Vec<String>,
}

impl Report for RecoveryReport {
    fn text(&self, text: &mut Text) {
        for line in &self.lines {
            text.line(line);
        }
    }
}

pub(super) async fn recover(
    globals: &GlobalOptions,
    connection: Connection,
    (volume, node, from): (String, Option<Name>, Option<String>),
    interrupt: Interrupt,
) -> CommandResult<'_> {
    let members = connection.client.members().await?;
    let target = node.map(|name| find_member(&members, &name).map(|it| it.id)).transpose()?;
    let mut request = RecoverVolume { volume, target, is_dry_run: true, from };
    let planned =
        announced("the members to list their copies", connection.client.call(&request)).await?;
    let previous = members.iter().find(|member| member.id == planned.plan.previous_owner);
    let lines = describe(&planned.plan, previous.map(|member| &member.name));
    // A recovery must work whatever else does not.
    let mut images = connection.client.call(&ListImages).await.unwrap_or_default();
    images.retain(|_| request.from.is_none());
    warn(globals, &caveats(&planned.plan, &members, &images));
    let apps = if request.from.is_none() { connection.client.apps().await.ok() } else { None };
    let copies = apps.iter().flatten().flat_map(|app| &app.volumes);
    if let Some((target, at)) =
        copies.filter(|it| it.volume == request.volume).find_map(CopyStatus::newer_backup)
    {
        let time = at.time_of_day(wall_clock());
        globals.note(&format!(
            "warning: {target} has a newer copy, from {time}; `--from {target}` uses it"
        ));
    }
    (request.target, request.is_dry_run) = (Some(planned.plan.owner), false);
    Ok(Outcome::change(RecoveryReport { recovery: planned, lines: lines.clone() }, async move {
        confirm(globals, &format!("{}. Go on", lines.join(". "))).await?;
        if let Some(target) = request.from.clone() {
            let request = FetchAppFiles { target };
            let fetching = connection.client.call(&request);
            warn(
                globals,
                &until_interrupted("project folders and images", fetching, &interrupt).await?,
            );
        }
        let recovering = connection.client.call(&request);
        let recovery = until_interrupted("the copy to be unpacked", recovering, &interrupt).await?;
        let Recovery { plan, restored } = &recovery;
        warn(globals, &restored.warnings);
        let awaited = plan.services.iter().filter(|_| plan.stranded.is_empty());
        let services: Vec<_> = awaited.map(|name| (plan.app.clone(), name.clone())).collect();
        let awaited = (services.as_slice(), &plan.owner_name);
        warn(globals, &unready_services(&connection.client, awaited, &interrupt).await?);
        let mut unpacked = plan.clone();
        unpacked.volumes.retain(|volume| !restored.shared.contains(&volume.name));
        let mut lines = describe(&unpacked, None);
        lines.extend(
            restored
                .shared
                .iter()
                .map(|it| format!("{it} is on the same engine, and keeps its data")),
        );
        lines[0] = format!("{} is recovered on {}", plan.app, plan.owner_name);
        lines.extend(
            restored.saved_as.iter().map(|name| format!("What was there is kept as {name}")),
        );
        Ok(RecoveryReport { recovery, lines }.into())
    }))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn time_chooses_the_data_that_the_app_went_on_with() {
        let node = key(1).node_id();
        let row = |seconds: u64, epoch, kind, name: &str| HistoryRow {
            id: seconds.to_string(),
            name: name.to_owned(),
            kind,
            at: Timestamp::from_millis(seconds * 1000),
            size_bytes: 0,
            owner: None,
            holder: None,
            is_damaged: false,
            is_incomplete: false,
            epoch,
            volumes: Vec::new(),
            store: StoreId { app: "shop".to_owned(), owner: node },
            holder_id: node,
            snapshot: Snapshot::default(),
        };
        // The first owner was cut off and given up, and took one more.
        let rows = [
            row(10, 0, SnapshotKind::Scheduled, ""),
            row(20, 1, SnapshotKind::Scheduled, ""),
            row(30, 0, SnapshotKind::Scheduled, ""),
            row(40, 1, SnapshotKind::Fork, "fork-a"),
        ];
        let now = Timestamp::from_millis(50_000);
        let chosen = ["latest", "15s", "35s", "45s", "fork"]
            .map(|word| choose(&rows, word, now).map(|row| row.id.as_str()));
        assert_eq!(chosen, [Some("20"), Some("20"), Some("10"), None, Some("40")]);
        let two = [rows[3].clone(), row(45, 1, SnapshotKind::Fork, "fork-b")];
        assert!(
            check_single_fork(&rows, "fork").is_ok() && check_single_fork(&two, "fork-b").is_ok()
        );
        assert!(check_single_fork(&two, "fork").is_err());

        // A compromised owner has added the last two.
        let rows = [
            row(10, 0, SnapshotKind::Manual, "good"),
            row(48, 0, SnapshotKind::Manual, "good"),
            row(49, 0, SnapshotKind::Manual, "30s"),
        ];
        for word in ["good", "30s"] {
            assert_eq!(choose(&rows, word, now).unwrap().id, "10", "{word}");
        }

        let mut rows = rows;
        for row in &mut rows {
            row.snapshot.volumes.entry("db".to_owned()).or_default().content.clone_from(&row.id);
        }
        assert!(check_unique_name(&rows, "db", "good").is_err());
        assert!(check_unique_name(&rows[1..], "db", "good").is_ok());
    }

    #[test]
    fn recovery_names_an_image_of_its_app_that_no_member_has() {
        let (node, name): (_, Name) = (key(1).node_id(), "b".parse().unwrap());
        let plan = RecoveryPlan {
            app: "shop".to_owned(),
            previous_owner: node,
            owner: node,
            owner_name: name.clone(),
            services: [].into(),
            volumes: Vec::new(),
            stranded: [].into(),
            fits_placement: true,
            is_resumption: false,
        };
        let image = |image: &str, app: &str, nodes| AppImage {
            image: format!("{image}@sha256:0a"),
            apps: vec![app.to_owned()],
            nodes,
            size_bytes: None,
        };
        let images = [
            image("db", "shop", vec![]),
            image("web", "shop", vec![name]),
            image("x", "blog", vec![]),
        ];
        let [line] = &caveats(&plan, &[], &images)[..] else { panic!() };
        assert!(line.contains("has the image db; "), "{line}");

        let excluded = RecoveryPlan { fits_placement: false, ..plan };
        assert!(caveats(&excluded, &[], &[])[0].starts_with("the placement of shop excludes"));
    }

    #[test]
    fn time_is_the_end_of_what_it_names_in_utc() {
        let at = |text: &str| Timestamp::from(humantime::parse_rfc3339(text).unwrap());
        let now = at("2026-12-29T14:07:30Z");
        for (word, expected) in [
            ("14:04", "2026-12-29T14:04:59.999Z"),
            ("14:07", "2026-12-29T14:07:59.999Z"),
            ("14:04:05 UTC", "2026-12-29T14:04:05.999Z"),
            ("22:00", "2026-12-28T22:00:59.999Z"),
            ("2026-12-01", "2026-12-01T23:59:59.999Z"),
            ("2026-12-01 08:15", "2026-12-01T08:15:59.999Z"),
            ("2026-12-01T08:15:02Z", "2026-12-01T08:15:02Z"),
            ("2h", "2026-12-29T12:07:30Z"),
        ] {
            assert_eq!(parse_time(word, now), Some(at(expected)), "{word}");
        }
        for word in ["", "14", "yesterday", "25:00", "ééééééé:ééé"] {
            assert_eq!(parse_time(word, now), None, "{word}");
        }
    }
}
