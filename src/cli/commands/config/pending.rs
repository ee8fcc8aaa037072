//! What commands say about pending edits before they run.

use raptor_client::error::CommandError;
use raptor_client::settings::pending;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::Outcome;
use crate::cli::output::{OutputFormat, Style};

/// What a command does about pending edits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reminder {
    Silent,
    Warn,
    /// Offers to apply them on a terminal, and warns otherwise.
    Offer,
}

/// Runs before a command.
pub async fn remind(globals: &GlobalOptions, reminder: Reminder) -> Result<(), CommandError> {
    if reminder == Reminder::Silent {
        return Ok(());
    }
    let Some(accepted) = pending::remind(globals, reminder == Reminder::Offer).await? else {
        return Ok(());
    };

    // Standard output is reserved for the result of the command itself.
    let for_people = globals.with_style(Style { format: OutputFormat::Table, ..globals.style() });
    Outcome::from(accepted.plan(&for_people, false, None)?).finish(&for_people).await.map(drop)
}
