//! The backup targets in the document, the results of their last backups, and when the next backups
//! are due.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{FieldChange, NodeId, Problem, Timestamp};
use raptor_planner::fields;
use raptor_planner::problems::cluster::{BackupPart, ClusterCondition};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::config::BackupConfig;
use crate::config::artefact_directory::digest_of;

/// The delay before a failed backup of the cluster is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The bounds of the delay after a failed upload of volumes. The first retry happens before a
/// notification reports the problem, because this member may only have lacked the files of a new
/// deploy.
const VOLUMES_RETRY_MIN: Duration = Duration::from_secs(20);
const VOLUMES_RETRY_MAX: Duration = Duration::from_secs(300);

/// The backup settings and the results of the last backups, as the document records them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackupState {
    /// The settings under `config.backup`.
    pub config: BackupConfig,
    /// The results under `backups`, keyed by the name of the backup target or by its
    /// [`volumes_record_key`].
    pub records: BTreeMap<String, LastBackup>,
    /// The public recovery keys.
    pub keys: Vec<String>,
}

/// The result of the last backup to one target, stored in the document as `backups.<target>`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LastBackup {
    /// The time of the last successful backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Timestamp>,
    /// The file name of the last archive. A record of volume uploads (see [`volumes_record_key`])
    /// stores [`BackupState::volumes_location_digest`] here instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The time of the last attempt, successful or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tried_at: Option<Timestamp>,
    /// The member that made the last attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<NodeId>,
    /// Why the last attempt failed, or `None` if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why an old backup could not be deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<String>,
    /// The time of each volume's data in the target, keyed by volume name. Empty unless this is a
    /// record of volume uploads (see [`volumes_record_key`]).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Timestamp>,
}

impl LastBackup {
    /// Returns the change that makes the backup to `target` due at once, or `None` if the last
    /// attempt has not failed.
    pub fn retry_change(&self, target: &str) -> Option<FieldChange> {
        self.error.as_ref()?;
        Some(FieldChange::Unset { path: fields::last_backup(target).path().join("tried_at") })
    }

    /// Returns the document changes that replace the record `name`, currently `before`, with
    /// `self`.
    ///
    /// The document merges objects, so fields and volumes that are gone must be unset explicitly.
    pub fn changes(&self, name: &str, before: &Self) -> Vec<FieldChange> {
        let field = fields::last_backup(name);
        let new_value = json!(self);
        let old_value = json!(before);

        let mut changes = Vec::new();
        for key in ["at", "error", "left"] {
            if new_value[key].is_null() && !old_value[key].is_null() {
                changes.push(FieldChange::Unset { path: field.path().join(key) });
            }
        }
        for volume in before.volumes.keys() {
            if !self.volumes.contains_key(volume) {
                changes
                    .push(FieldChange::Unset { path: field.path().join("volumes").join(volume) });
            }
        }

        changes.push(field.set(&new_value));
        changes
    }
}

/// Returns the key of the record that tracks the upload of volumes to `target`.
///
/// Volumes have a separate record, because their upload may take hours and must not delay the
/// archives. The times in that record are the start times of the attempts.
pub fn volumes_record_key(target: &str) -> String {
    format!("{target}:volumes")
}

impl BackupState {
    /// Returns the record `name`, or an empty record if there is none.
    pub fn last_backup(&self, name: &str) -> LastBackup {
        self.records.get(name).cloned().unwrap_or_default()
    }

    /// Returns a digest of the target's URL and the recovery keys, which together determine the
    /// directory that volumes are uploaded to. Returns `None` if there is no such target.
    pub fn volumes_location_digest(&self, target: &str) -> Option<String> {
        Some(digest_of(
            json!([self.config.targets.get(target)?.url, self.keys]).to_string().as_bytes(),
        ))
    }

    /// Returns the result of the last upload of volumes to `target`. A result for an earlier URL or
    /// recovery key is ignored.
    pub fn last_volume_backup(&self, target: &str) -> LastBackup {
        let record = self.last_backup(&volumes_record_key(target));
        if record.name == self.volumes_location_digest(target) {
            record
        } else {
            LastBackup::default()
        }
    }

    /// Returns the names of the targets that get volumes.
    pub fn volume_targets(&self) -> impl Iterator<Item = &String> {
        self.config.targets.iter().filter(|(_, it)| it.volumes == Some(true)).map(|(name, _)| name)
    }

    /// Returns when volumes must next be uploaded to the target `name`, or `None` if no upload is
    /// pending.
    ///
    /// An upload follows each archive, because the archive lists the volumes that the upload must
    /// contain.
    pub fn volumes_due_at(&self, name: &str) -> Option<Timestamp> {
        let every = Duration::from_millis(self.config.every_ms);
        if every.is_zero() {
            return None;
        }

        let archive = self.last_backup(name).at;
        let upload = self.last_volume_backup(name);
        if archive > upload.tried_at {
            return archive;
        }
        upload.error.as_ref()?;

        // The delay doubles with each attempt since the archive.
        let tried_at = upload.tried_at?;
        let delay = tried_at.since(archive.unwrap_or_default());
        Some(tried_at.after(delay.clamp(VOLUMES_RETRY_MIN, VOLUMES_RETRY_MAX).min(every)))
    }

    /// Returns the time of the data of `volume` in each backup target that takes volumes, keyed by
    /// target name. See [`raptor_model::snapshot::VolumeProtectionStatus::backups`].
    pub fn backup_times_of_volume(&self, volume: &str) -> BTreeMap<String, Option<Timestamp>> {
        let at = |name: &str| self.last_volume_backup(name).volumes.get(volume).copied();
        self.volume_targets().map(|name| (name.clone(), at(name))).collect()
    }

    /// Returns a problem if the volumes in the target `name` are two archives behind although no
    /// upload has failed.
    fn late_volumes(&self, name: &str) -> Option<Problem> {
        let archive = self.last_backup(name).at?;
        let upload = self.last_volume_backup(name);
        let limit = Duration::from_millis(self.config.every_ms).saturating_mul(2) + RETRY_INTERVAL;
        let is_recent = upload.at.is_some_and(|at| archive.since(at) <= limit);
        if is_recent || upload.error.is_some() || self.config.every_ms == 0 {
            return None;
        }
        Some(
            ClusterCondition::VolumeBackupLate { target: name, uploaded_at: upload.at }
                .into_problem(),
        )
    }

    /// Returns when the next backup to the target `name` is due, or `None` if automatic backups are
    /// off.
    pub fn due_at(&self, name: &str) -> Option<Timestamp> {
        let every = Duration::from_millis(self.config.every_ms);
        if every.is_zero() {
            return None;
        }
        let record = self.last_backup(name);
        let next = record.at.map_or_else(Timestamp::default, |at| at.after(every));
        match (&record.error, record.tried_at) {
            (Some(_), Some(tried)) => Some(next.max(tried.after(every.min(RETRY_INTERVAL)))),
            _ => Some(next),
        }
    }

    /// Returns a problem for each target whose owner has not said whether it gets volumes. It gets
    /// none unasked, because the uploads may cost money.
    pub fn undecided_targets(&self) -> impl Iterator<Item = Problem> {
        let undecided = self.config.targets.iter().filter(|(_, target)| target.volumes.is_none());
        undecided.map(|(target, _)| ClusterCondition::BackupLacksVolumes { target }.into_problem())
    }

    /// Returns the problems of failed and late backups.
    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        let mut problems: Vec<Problem> =
            self.volume_targets().filter_map(|name| self.late_volumes(name)).collect();
        // Only automatic backups write these records, so nothing would clear an old error while
        // they are off.
        if self.config.every_ms != 0 {
            for name in self.config.targets.keys() {
                problems.extend(record_problems(
                    BackupPart::Archive,
                    name,
                    &self.last_backup(name),
                ));
            }
        }
        for name in self.volume_targets() {
            problems.extend(record_problems(
                BackupPart::Volumes,
                name,
                &self.last_volume_backup(name),
            ));
        }
        problems.into_iter()
    }
}

fn record_problems(part: BackupPart, target: &str, record: &LastBackup) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(cause) = &record.error {
        problems.push(ClusterCondition::BackupFails { target, part, cause }.into_problem());
    }
    if let Some(cause) = &record.left {
        problems.push(ClusterCondition::OldBackupsKept { target, part, cause }.into_problem());
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BackupTarget;

    #[test]
    fn backup_is_due_after_its_interval_and_sooner_after_a_failure() {
        let at = |ms| Some(Timestamp::from_millis(ms));
        let spec = |every_ms, record: Option<LastBackup>| BackupState {
            config: BackupConfig { every_ms, ..BackupConfig::default() },
            records: record.map(|record| ("a".to_owned(), record)).into_iter().collect(),
            keys: Vec::new(),
        };
        let good = LastBackup { at: at(1_000), tried_at: at(1_000), ..LastBackup::default() };
        let bad = LastBackup { tried_at: at(900_000), error: Some("x".to_owned()), ..good.clone() };
        assert_eq!(spec(0, Some(good.clone())).due_at("a"), None);
        assert_eq!(spec(500, None).due_at("a"), at(0));
        assert_eq!(spec(500, Some(good)).due_at("a"), at(1_500));
        assert_eq!(spec(500_000, Some(bad.clone())).due_at("a"), at(960_000));
        assert_eq!(spec(2_000_000, Some(bad)).due_at("a"), at(2_001_000));
    }

    #[test]
    fn volumes_follow_each_archive_and_status_tells_when_they_fall_behind() {
        let at = |minutes: u64| Some(Timestamp::from_millis(minutes * 60_000));
        let state = |archive, done, tried, error: Option<&str>| {
            let target = BackupTarget { volumes: Some(true), ..BackupTarget::default() };
            let targets = [("a".to_owned(), target)].into();
            let error = error.map(str::to_owned);
            let archive = LastBackup { at: archive, ..LastBackup::default() };
            let mut state = BackupState {
                config: BackupConfig { every_ms: 3_600_000, targets, ..BackupConfig::default() },
                records: [("a".to_owned(), archive)].into(),
                keys: Vec::new(),
            };
            let name = state.volumes_location_digest("a");
            let upload =
                LastBackup { at: done, tried_at: tried, error, name, ..LastBackup::default() };
            state.records.insert(volumes_record_key("a"), upload);
            let renewed = BackupState { keys: vec!["new".to_owned()], ..state.clone() };
            assert_eq!(renewed.last_volume_backup("a"), LastBackup::default());
            let problems: Vec<String> = state.problems().map(|problem| problem.message).collect();
            (state.volumes_due_at("a"), problems.concat())
        };
        assert_eq!(state(None, None, None, None), (None, String::new()));
        assert_eq!(state(at(60), at(61), at(61), None), (None, String::new()));
        assert_eq!(state(at(120), at(61), at(61), None), (at(120), String::new()));
        assert!(state(at(60), None, None, None).1.starts_with("a has no volumes yet"));
        assert!(state(at(240), at(61), at(61), None).1.contains("are from 1970-01-01 01:01"));
        assert_eq!(state(at(120), at(61), at(150), Some("x")).0, at(155));
        let failed = (at(122), "the backup of volumes to a failed: x".to_owned());
        assert_eq!(state(at(120), at(61), at(121), Some("x")), failed);
    }

    #[test]
    fn failure_is_no_problem_after_automatic_backups_are_turned_off() {
        let targets = [("a".to_owned(), BackupTarget::default())].into();
        let failed = LastBackup { error: Some("x".to_owned()), ..LastBackup::default() };
        let mut state = BackupState {
            config: BackupConfig { every_ms: 1_000, targets, ..BackupConfig::default() },
            records: [("a".to_owned(), failed)].into(),
            keys: Vec::new(),
        };
        assert_eq!(state.problems().count(), 1);

        state.config.every_ms = 0;
        assert_eq!(state.problems().count(), 0);
    }

    #[test]
    fn success_removes_the_error_from_the_document() {
        let failed = LastBackup { error: Some("x".to_owned()), ..LastBackup::default() };
        let changes = LastBackup::default().changes("a", &failed);
        let path = fields::last_backup("a").path().join("error");
        assert_eq!(changes[0], FieldChange::Unset { path });
    }
}
