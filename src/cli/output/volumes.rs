//! Prints the results of operations on snapshots and backups of volumes.

use raptor_api::snapshots::RepositoryCheck;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::volumes::history::HistoryRow;
use raptor_client::volumes::offsite::{VolumeBackup, VolumeRecoveryReport};
use raptor_client::volumes::recovery::{RecoveryReport, describe};
use raptor_client::volumes::restore::SnapshotRestored;
use raptor_client::volumes::snapshots::{
    CheckedRepository, RepositoriesChecked, SnapshotForgotten, SnapshotTaken,
};
use raptor_model::Name;
use raptor_model::display::{format_bytes, printable};
use raptor_model::shell::quote_for_hint;
use raptor_sys::clock::wall_clock;

use crate::cli::output::{Report, ReportText, Table};

impl Report for Vec<HistoryRow> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Time (UTC)", "Snapshot", "Size", "Owner", "Copy on", "Name"]);
        let name = |name: &Option<Name>| name.as_ref().map_or_default(Name::to_string);
        for row in self {
            let damaged = if row.is_damaged { " (damaged)" } else { "" };
            let incomplete = if row.is_incomplete { " (incomplete)" } else { "" };
            table.push([
                &row.at.format_date_time(),
                row.id.get(..8).unwrap_or(&row.id),
                &format_bytes(row.size_bytes),
                &name(&row.owner),
                row.holder.as_deref().unwrap_or_default(),
                format!("{}{damaged}{incomplete}", row.name).trim(),
            ]);
        }
        text.push(table.render());
    }
}

impl Report for SnapshotTaken {
    fn text(&self, text: &mut ReportText) {
        let holders: Vec<&str> = self.holders.iter().map(Name::as_str).collect();
        text.line(format!(
            "{}: the snapshot {} is on {}",
            self.volume,
            self.snapshot,
            holders.join(", ")
        ));
    }
}

impl Report for SnapshotForgotten {
    fn text(&self, text: &mut ReportText) {
        text.note(format!(
            "deleted the snapshot {} of {}",
            self.forgotten,
            self.volumes.join(", ")
        ));
        for member in &self.unreachable {
            text.stderr_line(format!(
                "warning: {member} may still have the snapshot; repeat this command when that member is \
                 reachable again"
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.unreachable.is_empty() { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

impl Report for RepositoriesChecked {
    fn text(&self, text: &mut ReportText) {
        for CheckedRepository { holder, owner, check } in &self.repositories {
            let RepositoryCheck { repository, password_file, damaged } = check;
            text.line(if self.is_for_restic {
                let options = format!(
                    "-r {} --password-file {}",
                    quote_for_hint(repository),
                    quote_for_hint(password_file)
                );
                format!("on {holder}, from {owner}: restic --no-lock {options} snapshots")
            } else if damaged.is_empty() {
                format!("{holder}: all snapshots of {} from {owner} are intact", self.volume)
            } else {
                format!("{holder}: damaged snapshots: {}", damaged.join(", "))
            });
        }
        if self.exit_status() != ExitStatus::DONE {
            text.fail(CommandError::user(format!("snapshots of {} are damaged", self.volume)).with_hint(
                "the damaged data was removed, and the next snapshot will send it again; check that member's disk",
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let is_whole =
            self.repositories.iter().all(|repository| repository.check.damaged.is_empty());
        if is_whole || self.is_for_restic { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

impl Report for RecoveryReport {
    fn text(&self, text: &mut ReportText) {
        for line in &self.lines {
            text.line(line);
        }
    }
}

impl Report for SnapshotRestored {
    fn text(&self, text: &mut ReportText) {
        let Self { restored, others, node, snapshot, at, .. } = self;
        for volume in [restored].into_iter().chain(others) {
            text.line(format!(
                "{volume} on {node} has the data of the snapshot {snapshot}, saved at {}",
                at.format_time_of_day(wall_clock())
            ));
        }
        if [restored].into_iter().chain(others).any(|volume| volume.ends_with(".project")) {
            text.note(
                "files that you deploy follow the app's current revision; use `raptor service rollback` \
                 to restore earlier versions of them",
            );
        }
        if let Some(name) = &self.saved_as {
            let all = if others.is_empty() { "" } else { " --all" };
            text.note(format!(
                "to undo this, run `raptor volume restore {restored} --at {name}{all}`"
            ));
        }
    }

    fn remarks(&self, text: &mut ReportText) {
        for command in &self.remaining {
            text.stderr_line(format!("warning: some paths are not restored yet; run `{command}`"));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.remaining.is_empty() { ExitStatus::DONE } else { ExitStatus::PARTIAL }
    }
}

impl Report for Vec<VolumeBackup> {
    fn text(&self, text: &mut ReportText) {
        for VolumeBackup { target, result } in self {
            for (volume, at) in &result.volumes {
                text.line(format!("{target}: {volume} of {}", at.format_time_of_day(wall_clock())));
            }
        }
    }

    fn remarks(&self, text: &mut ReportText) {
        for VolumeBackup { target, result } in self {
            text.note(format!(
                "{target}: sent {} of volumes and apps",
                format_bytes(result.sent_bytes)
            ));
            for error in &result.errors {
                text.stderr_line(format!("error: {target}: {}", printable(error)));
            }
            if let Some(reason) = &result.left {
                text.stderr_line(format!(
                    "{target}: old files could not be deleted: {}",
                    printable(reason)
                ));
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        ExitStatus::of_failures(
            self.iter().filter(|backup| backup.has_failed()).count(),
            self.len(),
        )
    }
}

impl Report for VolumeRecoveryReport {
    fn text(&self, text: &mut ReportText) {
        for line in self.recovered.iter().flat_map(|recovery| describe(&recovery.plan, None)) {
            text.note(line);
        }
    }

    fn remarks(&self, text: &mut ReportText) {
        for error in &self.errors {
            text.stderr_line(format!("error: {}", printable(error)));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        if self.errors.is_empty() && !self.lacks_data {
            ExitStatus::DONE
        } else {
            ExitStatus::PARTIAL
        }
    }
}
