//! Reminds the user of edits to `mutable_config.json` that have not been applied to the cluster.

use raptor_client::error::CommandError;
use raptor_client::settings::pending;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::Outcome;
use crate::cli::output::{OutputFormat, Style};

/// How a command reacts to edits of `mutable_config.json` that have not been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingEditsPolicy {
    Silent,
    Warn,
    /// Offers to apply the edits if there is a terminal, and warns otherwise.
    Offer,
}

/// Warns about pending edits before a command runs, or applies them if the user accepts the offer.
pub async fn warn_or_apply_edits(
    globals: &GlobalOptions,
    reminder: PendingEditsPolicy,
) -> Result<(), CommandError> {
    if reminder == PendingEditsPolicy::Silent {
        return Ok(());
    }
    let Some(accepted) =
        pending::remind_and_offer_apply(globals, reminder == PendingEditsPolicy::Offer).await?
    else {
        return Ok(());
    };

    // Standard output is reserved for the result of the command itself.
    let text_output = globals.with_style(Style { format: OutputFormat::Table, ..globals.style() });
    Outcome::from(accepted.plan(&text_output, false, None)?)
        .perform_and_print(&text_output)
        .await
        .map(drop)
}
