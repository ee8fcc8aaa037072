//! Tells users about concurrent changes that have lost a merge.

use std::time::Duration;

use raptor_model::sections::{APPS_SECTION, CONFIG_SECTION};
use raptor_model::{
    AppName, EventKind, FieldChange, FieldPath, NewEvent, NodeId, Problem, Reason, Subject,
    SubjectKind, Timestamp,
};
use raptor_planner::problems::cluster::ClusterCondition;
use raptor_store::document::{LostUpdate, WriteOrigin};
use raptor_sys::clock::wall_clock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::cluster::document::DocumentMembers;
use crate::node::Core;

/// The maximum number of warnings about the document that `raptor status` shows.
const NOTICES_MAX: usize = 20;

/// How long `raptor status` shows a warning about the document.
const NOTICE_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The section of the document with the last [`UndoneCommand`] of each app.
const UNDONE_COMMANDS_SECTION: &str = "undone_commands";

/// The record that a command has lost a merge. With it, every member can show the warning.
#[derive(Serialize, Deserialize)]
struct UndoneCommand {
    at: Timestamp,
    message: String,
}

impl Core {
    /// Reports the settings and the commands among this member's `lost` writes. Members correct
    /// other records themselves.
    pub(super) fn report_lost(&mut self, lost: &[LostUpdate]) {
        let config = FieldPath::root().join(CONFIG_SECTION);
        for update in lost {
            if let Some(setting) = update.path.relative_to(&config) {
                self.report_lost_setting(&setting, update);
            } else if let Some(app) = &commanded_app(update)
                // A later command may have brought the value back.
                && self.parts.document.json(&update.path) != update.value
            {
                // An earlier removal prevails only because a later deploy has followed it.
                let mut winner = update.replaced_by.clone();
                if winner.at < update.write.at
                    && let Some(latest) = self.parts.document.latest_command(app)
                {
                    winner = latest;
                }
                self.report_lost_command(app, &update.write, &winner);
            }
        }
    }

    fn report_lost_setting(&mut self, setting: &FieldPath, lost: &LostUpdate) {
        let value = lost.value.as_ref().map_or("its removal", |value| value.as_str());
        let text = format!(
            "{setting}: {value} of {} was replaced at {} by a change on {}, which did not know of it: {:?}",
            lost.write.at,
            lost.replaced_by.at,
            self.name_of(lost.replaced_by.author),
            lost.replaced_by.note
        );
        tracing::warn!("{text}");
        self.notice(Reason::ChangeOverwritten, &Subject::new(SubjectKind::Setting, setting), &text);
    }

    /// Reports with a warning and an event that the command `winner` on `app` has undone `loser`.
    pub(super) fn report_lost_command(
        &mut self,
        app: &AppName,
        loser: &WriteOrigin,
        winner: &WriteOrigin,
    ) {
        let describe = |write: &WriteOrigin| {
            format!("{:?} on {} at {}", write.note, self.name_of(write.author), write.at)
        };
        let text = format!(
            "{} was undone by the later command {}, which did not know of it",
            describe(loser),
            describe(winner)
        );
        tracing::warn!("{text}");

        // Several members may find the same loser, and the journal lists an id only once.
        let finding = format!("found that {text}");
        let event =
            NewEvent::new(loser.id.to_string(), EventKind::Deploy, app.to_string(), finding);
        self.parts.features.journal.record_event(event);

        let change = FieldChange::Set {
            path: FieldPath::root().join(UNDONE_COMMANDS_SECTION).join(app.as_str()),
            value: json!(UndoneCommand { at: wall_clock(), message: text }),
        };
        // The event and the log tell the user even if this write fails.
        self.write_document("record a command that was undone", &[change], Box::new(|_, _| ()));
    }

    /// Returns a warning for each app on which a command was undone during the last day.
    pub(super) fn undone_command_warnings(&self) -> Vec<Problem> {
        let section = self.parts.document.get(&FieldPath::root().join(UNDONE_COMMANDS_SECTION));
        let Some(Value::Object(records)) = section else { return Vec::new() };

        let mut warnings = Vec::new();
        for (app, record) in records {
            if let Ok(UndoneCommand { at, message }) = serde_json::from_value(record)
                && wall_clock().since(at) < NOTICE_LIFETIME
            {
                let undone = ClusterCondition::WriteUndone {
                    reason: Reason::ChangeOverwritten,
                    subject: &Subject::app(app),
                    description: &message,
                };
                warnings.push(undone.into_problem());
            }
        }
        warnings
    }

    /// Returns the warnings about the document from the last day.
    pub(crate) fn recent_document_warnings(&self) -> impl Iterator<Item = Problem> {
        let now = wall_clock();
        let recent = self.notices.iter().filter(move |(at, _)| now.since(*at) < NOTICE_LIFETIME);
        recent.map(|(_, problem)| problem.clone())
    }

    pub(super) fn notice(&mut self, reason: Reason, subject: &Subject, description: &str) {
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        let undone = ClusterCondition::WriteUndone { reason, subject, description };
        self.notices.push_back((wall_clock(), undone.into_problem()));
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        let DocumentMembers { members, evicted, .. } = self.document_members();
        let admission = members.get(&node).or_else(|| evicted.get(&node));
        admission.map_or_else(|| node.short(), |admission| admission.name.to_string())
    }
}

/// Returns the app whose command has made the `lost` write, or `None` if it was not a command.
fn commanded_app(lost: &LostUpdate) -> Option<AppName> {
    let [section, app, field, ..] = lost.path.keys() else { return None };
    // Every deploy deletes the replica counts, whether or not there are any.
    let is_command = match field.as_str() {
        "desired" | "stopped" => true,
        "scale" => lost.value.is_some(),
        _ => false,
    };
    if section == APPS_SECTION && is_command { Some(app.as_str().into()) } else { None }
}
