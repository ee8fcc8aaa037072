//! Applies the pending edits of this host's `mutable_config.json` to the cluster.

use raptor_machines::config::pending::PendingEdit;
use raptor_model::display::abridged_list;
use raptor_model::sections::CONFIG_SECTION;

use crate::change::{PlannedChange, Prepared};
use crate::configuration::pending_edits;
use crate::confirm::ask_yes_no;
use crate::error::CommandError;
use crate::session::Session;
use crate::settings::source::ConfigSource;
use crate::settings::write::{self, ConfigEdit, ConfigWrite};

const MAX_SHOWN_KEYS: usize = 5;

/// The edits in the user's configuration file that have not been applied to the cluster yet.
pub struct PendingEdits {
    source: ConfigSource,
    edits: Vec<PendingEdit>,
}

impl PendingEdits {
    /// Compares the file with the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid, or if the cluster does not respond.
    pub async fn find(session: &Session) -> Result<Self, CommandError> {
        let source = ConfigSource::open(session).await?;
        let edits = match (&source.connection, &source.document) {
            (Some(connection), Some(document)) => pending_edits::find_and_update_baseline(
                session,
                connection.status.cluster_id,
                document,
            )?,
            _ => Vec::new(),
        };
        Ok(Self { source, edits })
    }

    fn has_conflicts(&self) -> bool {
        self.edits.iter().any(|edit| edit.is_conflict)
    }

    /// Plans to write the edits. With `force`, they overwrite values that have changed in the
    /// cluster meanwhile.
    ///
    /// # Errors
    ///
    /// Fails if there is no cluster, if an edit conflicts, or if the result would be invalid.
    pub fn plan(
        self,
        session: &Session,
        force: bool,
        note: Option<String>,
    ) -> Result<ConfigWrite<'_>, CommandError> {
        if self.has_conflicts() && !force {
            let error = CommandError::user(format!(
                "{} conflicts with changes in the cluster, so nothing was applied",
                session.mutable_config_path().display()
            ));
            let conflicts =
                self.edits.iter().filter(|edit| edit.is_conflict).map(ToString::to_string);
            return Err(conflicts.fold(error, CommandError::with_detail).with_hint(
                "write the cluster's values into the file to keep them, or overwrite them \
                 with `raptor config apply --force`",
            ));
        }

        let client = self.source.client()?;
        let lines = self.edits.iter().map(|edit| format!("{edit}\n")).collect();
        let changes = self.edits.iter().map(PendingEdit::to_change).collect();
        let edit = ConfigEdit { lines, ..ConfigEdit::new(changes, note) };
        let change = match write::plan_with_source(session, self.source, edit)? {
            Prepared::Change(change) => change,
            unneeded @ Prepared::Unneeded(_) => return Ok(unneeded),
        };

        Ok(Prepared::Change(PlannedChange::new(change.plan, async move {
            let written = change.perform.await?;
            // Comparing again moves the applied edits into the baseline.
            let cluster = client.status().await?.cluster_id;
            pending_edits::find_and_update_baseline(
                session,
                cluster,
                &client.sections(&[CONFIG_SECTION]).await?,
            )?;
            Ok(written)
        })))
    }
}

/// Tells the user about pending edits before another operation. Returns them if `may_offer` is set
/// and the user wants to apply them first. An unreachable cluster or a broken file is left for that
/// operation to report.
///
/// # Errors
///
/// Fails if the user interrupts the question, or if the edits have changed while the user
/// considered them.
pub async fn remind_and_offer_apply(
    session: &Session,
    may_offer: bool,
) -> Result<Option<PendingEdits>, CommandError> {
    if !pending_edits::may_have_edits(session).unwrap_or(false) {
        return Ok(None);
    }
    let Ok(pending) = PendingEdits::find(session).await else { return Ok(None) };
    if pending.edits.is_empty() {
        return Ok(None);
    }

    let heading = format!("{} has pending edits", session.mutable_config_path().display());
    let can_ask = !session.yes && !session.dry_run && session.ui.is_interactive();
    if !may_offer || !can_ask || pending.has_conflicts() {
        let keys = abridged_list(pending.edits.iter().map(|edit| &edit.path), MAX_SHOWN_KEYS);
        session.note(&format!(
            "warning: {heading} ({keys}); `raptor config apply` applies them to the cluster"
        ));
        return Ok(None);
    }

    session.alert(&format!("{heading}:"));
    for edit in &pending.edits {
        session.alert(&format!("  {edit}"));
    }
    if !ask_yes_no(session, "apply them to the cluster first").await? {
        return Ok(None);
    }

    let current = PendingEdits::find(session).await?;
    if current.edits != pending.edits {
        let error = CommandError::user(
            "the file or the cluster has changed in the meantime, so nothing was applied",
        );
        return Err(error.with_hint("run the command again"));
    }
    Ok(Some(current))
}
