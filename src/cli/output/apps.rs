//! Renders results that several commands for apps have in common.

use raptor_client::apps::moves::DataMoves;
use raptor_client::apps::unreachable::{Unconfirmed, list};
use raptor_client::error::CommandError;

use crate::cli::output::{Report, Text};

impl Report for DataMoves {
    fn text(&self, text: &mut Text) {
        for data_move in &self.moves {
            match data_move.summary() {
                Some(summary) => text.note(summary),
                None => text.line(data_move.describe()),
            }
        }
    }
}

/// Warns that unreachable members have not confirmed a change to `subject`, which names an app or a service.
pub fn describe_unconfirmed(unconfirmed: &Unconfirmed, subject: &str, text: &mut Text) {
    if let Some(warning) = unconfirmed.warning() {
        text.note(format!("warning: {warning}"));
    }
    if !unconfirmed.may_still_run_on.is_empty() {
        let error = CommandError::remote(format!(
            "{subject} may still run on {}",
            list(&unconfirmed.may_still_run_on)
        ))
        .with_hint(
            "the change is stored, and the tasks stop as soon as their member is reachable again",
        );
        text.message(error.render(false).trim_end());
    }
}
