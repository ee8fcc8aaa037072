//! `raptor config apply` without a file, and what other commands say about pending edits before they run.

use std::io::IsTerminal;

use raptor_client::configuration::pending_edits;
use raptor_client::confirm::agrees;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_machines::config::pending::PendingEdit;
use raptor_model::display::abridged_list;

use crate::cli::commands::config::{ConfigSource, write};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{OutputFormat, Style, print_message};

const KEYS_SHOWN: usize = 5;

/// What a command does about pending edits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reminder {
    Silent,
    Warn,
    /// Offers to apply them on a terminal, and warns otherwise.
    Offer,
}

/// The pending edits for the cluster of `sources`.
struct Pending {
    sources: ConfigSource,
    edits: Vec<PendingEdit>,
}

impl Pending {
    async fn find(globals: &GlobalOptions) -> Result<Self, CommandError> {
        let sources = ConfigSource::open(globals).await?;
        let edits = match (&sources.connection, &sources.document) {
            (Some(connection), Some(document)) => {
                pending_edits::find(globals, connection.status.cluster_id, document)?
            }
            _ => Vec::new(),
        };
        Ok(Self { sources, edits })
    }

    fn has_conflicts(&self) -> bool {
        self.edits.iter().any(|edit| edit.is_conflict)
    }

    async fn apply(
        self,
        globals: &GlobalOptions,
        note: Option<String>,
    ) -> Result<ExitStatus, CommandError> {
        let client = self.sources.client()?;
        let lines = self.edits.iter().map(|edit| format!("{edit}\n")).collect();
        let changes = self.edits.iter().map(PendingEdit::change).collect();
        let status =
            write::with_plan(globals, self.sources, lines, changes, note)?.finish(globals).await?;

        // Comparing again moves the applied edits into the baseline.
        pending_edits::find(globals, client.status().await?.cluster_id, &client.document().await?)?;
        Ok(status)
    }
}

pub(super) async fn apply(
    globals: &GlobalOptions,
    force: bool,
    note: Option<String>,
) -> CommandResult<'_> {
    let pending = Pending::find(globals).await?;
    if pending.has_conflicts() && !force {
        let error = CommandError::user(format!(
            "{} conflicts with changes in the cluster, so nothing was applied",
            globals.mutable_config().display()
        ));
        let conflicts =
            pending.edits.iter().filter(|edit| edit.is_conflict).map(ToString::to_string);
        return Err(conflicts.fold(error, CommandError::with_detail).with_hint(
            "write the cluster's values into the file to keep them, or overwrite them \
             with `raptor config apply --force`",
        ));
    }
    pending.apply(globals, note).await.map(Outcome::Ended)
}

/// Runs before a command. An unreachable cluster or a broken file is left for that command to report.
pub async fn remind(globals: &GlobalOptions, reminder: Reminder) -> Result<(), CommandError> {
    if reminder == Reminder::Silent || !pending_edits::may_have_edits(globals).unwrap_or(false) {
        return Ok(());
    }
    let Ok(pending) = Pending::find(globals).await else { return Ok(()) };
    if pending.edits.is_empty() {
        return Ok(());
    }

    let heading = format!("{} has pending edits", globals.mutable_config().display());
    let can_ask = !globals.yes
        && !globals.dry_run
        && std::io::stdin().is_terminal()
        && std::io::stderr().is_terminal();
    if reminder == Reminder::Warn || !can_ask || pending.has_conflicts() {
        let keys = abridged_list(pending.edits.iter().map(|edit| &edit.path), KEYS_SHOWN);
        globals.note(&format!(
            "warning: {heading} ({keys}); `raptor config apply` applies them to the cluster"
        ));
        return Ok(());
    }

    print_message(&format!("{heading}:"));
    for edit in &pending.edits {
        print_message(&format!("  {edit}"));
    }
    if !agrees(globals, "apply them to the cluster first").await? {
        return Ok(());
    }

    let current = Pending::find(globals).await?;
    if current.edits != pending.edits {
        let error = CommandError::user(
            "the file or the cluster has changed meanwhile, so nothing was applied",
        );
        return Err(error.with_hint("run the command again"));
    }
    // Standard output is reserved for the result of the command itself.
    let for_people = globals.with_style(Style { format: OutputFormat::Table, ..globals.style() });
    current.apply(&for_people, None).await.map(drop)
}
