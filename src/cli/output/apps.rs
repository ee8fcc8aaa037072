//! Renders results that several commands for apps have in common.

use raptor_client::apps::moves::DataMoves;
use raptor_client::apps::unreachable::{UnconfirmedMembers, join_member_names};
use raptor_client::error::CommandError;

use crate::cli::output::{Report, ReportText};

impl Report for DataMoves {
    fn text(&self, text: &mut ReportText) {
        for data_move in &self.moves {
            match data_move.describe_result() {
                Some(summary) => text.note(summary),
                None => text.line(data_move.describe()),
            }
        }
    }
}

/// Warns that unreachable members have not confirmed a change to `subject`, which names an app or a
/// service.
pub fn describe_unconfirmed(
    unconfirmed: &UnconfirmedMembers,
    subject: &str,
    text: &mut ReportText,
) {
    if let Some(warning) = unconfirmed.warning() {
        text.note(format!("warning: {warning}"));
    }
    if !unconfirmed.may_still_run_on.is_empty() {
        let error = CommandError::remote(format!(
            "{subject} may still run on {}",
            join_member_names(&unconfirmed.may_still_run_on)
        ))
        .with_hint(
            "the change is stored, and the tasks stop as soon as their member is reachable again",
        );
        text.stderr_line(error.render(false).trim_end());
    }
}
