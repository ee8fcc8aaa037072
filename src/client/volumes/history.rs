//! Lists the snapshots of a volume, and finds the snapshot that a user names.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::snapshots::{ListBackedUpSnapshots, ListSnapshots};
use raptor_model::display::abridged_list;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{
    BEFORE_RESTORE_PREFIX, REPLACED_FILES_PREFIX, RepositoryId, Snapshot, SnapshotKind,
};
use raptor_model::{Name, NodeId, Timestamp};
use raptor_planner::services::volumes::{app_volumes, project_volume_name};
use raptor_sys::clock::wall_clock;
use raptor_sys::wait::announce_if_slow;
use serde::Serialize;

use crate::connect::agent::Connection;
use crate::display::parse_duration;
use crate::error::CommandError;
use crate::session::Session;
use crate::volumes::backed_up::all_kept_volumes;

/// The name of the snapshot that `service rm` takes.
pub(crate) const BEFORE_REMOVAL: &str = "before-removal";

/// The prefixes of the snapshot names that raptor generates. In `--at`, a prefix alone selects the
/// latest snapshot of its kind.
pub(crate) const RESERVED_PREFIXES: [&str; 5] =
    ["before-deploy", BEFORE_REMOVAL, BEFORE_RESTORE_PREFIX, REPLACED_FILES_PREFIX, FORK];

/// The maximum number of names that a message lists.
pub(crate) const LISTED_NAMES_MAX: usize = 5;

pub(crate) const FORK: &str = "fork";

pub(crate) const LATEST: &str = "latest";

/// One snapshot of one volume, on one member.
#[derive(Debug, Clone, Serialize)]
pub struct HistoryRow {
    /// The id of the snapshot in its repository.
    pub id: String,
    /// The name that a user or raptor gave the snapshot. Empty for a scheduled snapshot.
    pub name: String,
    /// The reason why the snapshot was taken.
    pub kind: SnapshotKind,
    /// When the snapshot was taken.
    pub at: Timestamp,
    /// The size of this volume's data in the snapshot.
    pub size_bytes: u64,
    /// The member that took the snapshot. `None` if it has left the cluster.
    pub owner: Option<Name>,
    /// The member or backup target that stores the snapshot. `None` if that member has left the
    /// cluster.
    pub holder: Option<String>,
    /// Whether some of the snapshot's stored data is missing or corrupt.
    pub is_damaged: bool,
    /// True if the snapshot lacks some paths of the volume.
    pub is_incomplete: bool,
    /// The ownership epoch of the volume, which increases with each recovery.
    epoch: u64,
    /// The names of all volumes in the snapshot.
    pub volumes: Vec<String>,
    /// The repository that contains the snapshot.
    #[serde(skip)]
    pub repository: RepositoryId,
    /// The id of the member that the listing names for this repository.
    #[serde(skip)]
    pub holder_id: NodeId,
    /// The complete metadata of the snapshot.
    #[serde(skip)]
    pub snapshot: Snapshot,
}

/// Returns the snapshots of `volume`, oldest first. Lists those on all reachable members, or those
/// at the backup target `from`.
///
/// # Errors
///
/// Fails if the volume is unknown, or if the agent or the backup target is unreachable.
pub async fn history(
    session: &Session,
    connection: &Connection,
    volume: &str,
    from: Option<&String>,
) -> Result<Vec<HistoryRow>, CommandError> {
    Ok(read_history(session, connection, volume, from).await?.rows)
}

/// The snapshots of a volume, and the members that may have further snapshots.
pub(crate) struct History {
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
            announce_if_slow("the backup target", client.call(&ListBackedUpSnapshots { target }))
                .await?
        }
        None => client.call(&ListSnapshots).await?,
    };
    let members = client.members().await?;
    let name =
        |node| members.iter().find(|member| member.id == node).map(|member| member.name.clone());

    let mut rows = Vec::new();
    for repository in &list.repositories {
        for snapshot in &repository.snapshots {
            let Some(taken) = snapshot.volumes.get(volume) else { continue };
            rows.push(HistoryRow {
                id: snapshot.id.clone(),
                name: snapshot.name.clone(),
                kind: snapshot.kind,
                at: snapshot.at,
                size_bytes: taken.size_bytes,
                owner: name(repository.id.owner),
                holder: from.cloned().or(name(repository.holder).map(|name| name.to_string())),
                is_damaged: snapshot.is_damaged,
                is_incomplete: taken.is_incomplete,
                epoch: taken.epoch,
                volumes: snapshot.volumes.keys().cloned().collect(),
                repository: repository.id.clone(),
                holder_id: repository.holder,
                snapshot: snapshot.clone(),
            });
        }
    }

    for member in &list.silent {
        session.note(&format!("warning: {member} is unreachable, and may have more snapshots"));
    }
    if rows.is_empty() {
        let document = client.app_sections().await?;
        let mut used = app_volumes(&document.deployed_apps());
        used.extend(all_kept_volumes(&document));
        let stored = list
            .repositories
            .iter()
            .flat_map(|repository| &repository.snapshots)
            .flat_map(|snapshot| snapshot.volumes.keys());
        let known: BTreeSet<&str> =
            stored.chain(used.iter().map(|volume| &volume.name)).map(String::as_str).collect();
        if !known.contains(volume) {
            return Err(CommandError::unknown_name(
                "volume",
                volume,
                known,
                "run `raptor volume ls` to list the volumes",
            ));
        }
    }
    rows.sort_by_key(|row| row.at);
    Ok(History { rows, unreachable: list.silent })
}

/// Parses the time in `--at`: a UTC date or time of day, or a duration before `now` such as `2h`.
///
/// A date or time stands for the end of that day, minute or second. A time of day means its latest
/// occurrence.
pub(crate) fn parse_time(word: &str, now: Timestamp) -> Option<Timestamp> {
    let word = word.trim_end_matches(" UTC");

    let today = now.format_date_time();
    if word.contains(':')
        && let Some(time) = end_of_period(&format!("{}{word}", &today[..11]))
    {
        // The minute that has just begun ends after `now`, but is still today's.
        let is_future = time.since(now).as_secs() > 60;
        return Some(if is_future { time.before(Duration::from_secs(24 * 3600)) } else { time });
    }

    if let Some(time) = end_of_period(word) {
        return Some(time);
    }
    let ago = parse_duration(word.trim_end_matches(" ago")).ok()?;
    Some(now.before(ago))
}

/// Parses a date with an optional, possibly partial time, and returns the last millisecond of that
/// period. A timestamp that ends in `Z` is taken as it is.
fn end_of_period(text: &str) -> Option<Timestamp> {
    let time_length = text.len().checked_sub("YYYY-MM-DD".len())?;
    let padding = if text.ends_with('Z') {
        ""
    } else {
        " 23:59:59.999".get(time_length..).unwrap_or_default()
    };
    humantime::parse_rfc3339_weak(&format!("{text}{padding}")).ok().map(Timestamp::from)
}

/// Returns the snapshot whose name or id is `word`. Failing that, returns the latest snapshot of
/// the kind that `word` names, or the latest one up to the time that it names.
pub(crate) fn select_snapshot<'a>(
    rows: &'a [HistoryRow],
    word: &str,
    now: Timestamp,
) -> Option<&'a HistoryRow> {
    let last = |matches: &dyn Fn(&HistoryRow) -> bool| rows.iter().rfind(|row| matches(row));
    let until =
        if word == LATEST { Some(Timestamp::from_millis(u64::MAX)) } else { parse_time(word, now) };

    // An owner chooses the names of its snapshots. A later one must not pose as a time, or take the
    // place of an earlier snapshot. Only raptor's own names are used repeatedly.
    let mut named = rows
        .iter()
        .filter(|row| matches_name_or_id(row, word) && (until.is_none() || row.name != word));
    let is_reused = RESERVED_PREFIXES.iter().any(|own| word.starts_with(own));
    let found = if is_reused { named.next_back() } else { named.next() };
    found
        .or_else(|| last(&|row| word == FORK && row.kind == SnapshotKind::Fork))
        .or_else(|| last(&|row| RESERVED_PREFIXES.contains(&word) && row.name.starts_with(word)))
        .or_else(|| {
            let earlier = rows.iter().filter(|row| Some(row.at) <= until && !row.is_damaged);
            // An owner that was partitioned and replaced has kept taking snapshots, so prefer the
            // highest epoch.
            let live = earlier.filter(|row| row.kind.is_of_live_data());
            live.max_by_key(|row| row.epoch)
        })
}

/// Fails if `word` is `fork` and there are several forks. A fork is dated by when it was saved, so
/// the latest fork need not contain the latest writes.
pub(crate) fn check_single_fork(rows: &[HistoryRow], word: &str) -> Result<(), CommandError> {
    if word != FORK {
        return Ok(());
    }

    let forks = rows.iter().filter(|row| row.kind == SnapshotKind::Fork);
    let names: BTreeSet<&String> = forks.map(|row| &row.name).collect();
    if names.len() < 2 {
        return Ok(());
    }
    Err(CommandError::user(format!(
        "there are several forks: {}",
        abridged_list(names, LISTED_NAMES_MAX)
    ))
    .with_hint("choose a fork; to inspect it first, unpack it with `--as NEW`"))
}

/// Fails if several different snapshots of `volume` have the name `word`. That can happen if an
/// unreachable member has kept a deleted snapshot whose name was then used again.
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
    let differ = |first: &HistoryRow, second: &HistoryRow| {
        // Each owner of a project directory takes a snapshot of its own paths.
        let are_parts = first.repository != second.repository
            && volume == project_volume_name(&first.repository.app);
        !are_parts && !first.snapshot.is_copy_of(&second.snapshot, volume)
    };

    if named.iter().any(|first| named.iter().any(|second| differ(first, second))) {
        let hint = format!("use an id from `raptor volume history {}`", quote_for_hint(volume));
        return Err(CommandError::user(format!("{volume} has several snapshots called {word}"))
            .with_hint(hint));
    }
    Ok(())
}

/// Returns whether `word` is the name of the snapshot in `row`, or a prefix of its id with at least
/// eight characters.
pub(crate) fn matches_name_or_id(row: &HistoryRow, word: &str) -> bool {
    (!word.is_empty() && row.name == word) || (word.len() >= 8 && row.id.starts_with(word))
}

pub(crate) fn no_snapshot_error(volume: &str, word: &str, target: Option<&String>) -> CommandError {
    let now = wall_clock();
    let what = parse_time(word, now).map_or_else(
        || format!("with the name or id {word:?}"),
        |time| format!("from {} or before", time.format_time_of_day(now)),
    );
    let from = target.map_or_default(|target| format!(" --from {target}"));
    let place = if target.is_some() { "" } else { " on any reachable member" };
    let unreachable = if target.is_some() { "" } else { " and the unreachable members" };
    CommandError::user(format!("{volume} has no snapshot {what}{place}")).with_hint(format!(
        "run `raptor volume history {volume}{from}` to list the snapshots{unreachable}"
    ))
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
            repository: RepositoryId { app: "shop".into(), owner: node },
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
            .map(|word| select_snapshot(&rows, word, now).map(|row| row.id.as_str()));
        assert_eq!(chosen, [Some("20"), Some("20"), Some("10"), None, Some("40")]);
        let two = [rows[3].clone(), row(45, 1, SnapshotKind::Fork, "fork-b")];
        assert!(
            check_single_fork(&rows, "fork").is_ok() && check_single_fork(&two, "fork-b").is_ok()
        );
        assert!(check_single_fork(&two, "fork").is_err());

        let removals = [10, 20].map(|at| row(at, 0, SnapshotKind::Scheduled, BEFORE_REMOVAL));
        assert_eq!(select_snapshot(&removals, BEFORE_REMOVAL, now).unwrap().id, "20");

        // A compromised owner has added the last two.
        let rows = [
            row(10, 0, SnapshotKind::Manual, "good"),
            row(48, 0, SnapshotKind::Manual, "good"),
            row(49, 0, SnapshotKind::Manual, "30s"),
        ];
        for word in ["good", "30s"] {
            assert_eq!(select_snapshot(&rows, word, now).unwrap().id, "10", "{word}");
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
