//! Lists the snapshots of a volume, and finds the snapshot that a user names.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::deploy::records;
use raptor_api::snapshots::{ListBackedUpSnapshots, ListSnapshots};
use raptor_model::display::abridged_list;
use raptor_model::shell::hint_argument;
use raptor_model::snapshot::{BEFORE_RESTORE, REPLACED, Snapshot, SnapshotKind, StoreId};
use raptor_model::{Name, NodeId, Timestamp};
use raptor_planner::services::volumes::{app_volumes, project_volume};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announced;
use serde::Serialize;

use crate::connect::agent::Connection;
use crate::display::parse_duration;
use crate::error::CommandError;
use crate::session::Session;

/// The names that raptor gives begin so. Each also stands for the latest of its kind.
pub(crate) const OWN_NAMES: [&str; 4] = ["before-deploy", BEFORE_RESTORE, REPLACED, FORK];

pub(crate) const NAMES_MAX: usize = 5;

pub(crate) const FORK: &str = "fork";

pub(crate) const LATEST: &str = "latest";

/// One snapshot of one volume, on one member.
#[derive(Debug, Clone, Serialize)]
pub struct HistoryRow {
    pub id: String,
    pub name: String,
    pub kind: SnapshotKind,
    pub at: Timestamp,
    pub size_bytes: u64,
    /// The member that took it, and the member or backup target that keeps it. None if it has left.
    pub owner: Option<Name>,
    pub holder: Option<String>,
    pub is_damaged: bool,
    /// True if the snapshot lacks some paths of the volume.
    pub is_incomplete: bool,
    /// It grows with each recovery.
    epoch: u64,
    /// All that it has.
    pub volumes: Vec<String>,
    #[serde(skip)]
    pub store: StoreId,
    #[serde(skip)]
    pub holder_id: NodeId,
    #[serde(skip)]
    pub snapshot: Snapshot,
}

/// The snapshots of a volume on all members that answer, or at the backup target `from`, the oldest first.
pub async fn history(
    session: &Session,
    connection: &Connection,
    volume: &str,
    from: Option<&String>,
) -> Result<Vec<HistoryRow>, CommandError> {
    Ok(read_history(session, connection, volume, from).await?.rows)
}

pub struct History {
    pub rows: Vec<HistoryRow>,
    /// The members that did not list their snapshots.
    pub unreachable: Vec<Name>,
}

pub(crate) async fn read_history(
    session: &Session,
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
        session.note(&format!("warning: {member} does not answer, and may have more snapshots"));
    }
    if rows.is_empty() {
        let used = app_volumes(&records(&client.app_sections().await?));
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
pub fn parse_time(word: &str, now: Timestamp) -> Option<Timestamp> {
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
pub fn choose<'a>(rows: &'a [HistoryRow], word: &str, now: Timestamp) -> Option<&'a HistoryRow> {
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
pub(crate) fn check_single_fork(rows: &[HistoryRow], word: &str) -> Result<(), CommandError> {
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
pub(crate) fn check_unique_name(
    rows: &[HistoryRow],
    volume: &str,
    word: &str,
) -> Result<(), CommandError> {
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

pub fn is_named(row: &HistoryRow, word: &str) -> bool {
    (!word.is_empty() && row.name == word) || (word.len() >= 8 && row.id.starts_with(word))
}

pub(crate) fn no_snapshot(volume: &str, word: &str, target: Option<&String>) -> CommandError {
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
