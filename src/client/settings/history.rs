//! Reads and reverts the changes in the document's log.

use raptor_api::ApiClient;
use raptor_api::request::{GetDocumentEntry, GetDocumentLog};
use raptor_model::sections::CONFIG_SECTION;
use raptor_model::{FieldChange, FieldPath};
use raptor_store::document::HistoryEntry;

use crate::error::{CommandError, ErrorKind};
use crate::session::Session;
use crate::settings::source::ConfigSource;
use crate::settings::write::{self, ConfigEdit, ConfigWrite};

/// Returns the change `id`, or the last change of the configuration.
///
/// # Errors
///
/// Fails if the member's history has no such change.
pub async fn find_entry(
    client: &ApiClient,
    id: Option<String>,
) -> Result<HistoryEntry, CommandError> {
    let id = if let Some(id) = id {
        id
    } else {
        let latest = client.call(&GetDocumentLog { limit: Some(1), only_config: true }).await?;
        latest
            .into_iter()
            .next()
            .ok_or_else(|| CommandError::user("the configuration has not been changed yet"))?
            .id
    };

    let entry = client.call(&GetDocumentEntry { id }).await;
    entry.map_err(|error| {
        CommandError::from(error).with_hint("run `raptor config log` to list the changes")
    })
}

/// Plans to restore the values that the change `id` has replaced.
///
/// # Errors
///
/// Fails if the change is unknown, or if it has changed more than the configuration.
pub async fn revert<'a>(
    session: &'a Session,
    id: &str,
    note: Option<String>,
) -> Result<ConfigWrite<'a>, CommandError> {
    let source = ConfigSource::open_requiring_cluster(session).await?;
    let entry = find_entry(&source.client()?, Some(id.to_owned())).await?;
    let changes = entry
        .reverting_changes()
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;

    let config = FieldPath::root().join(CONFIG_SECTION);
    let relative_to_config = |change: FieldChange| {
        let path = change.path().relative_to(&config).filter(|path| !path.is_root())?;
        Some(change.with_path(path))
    };
    let changes: Option<Vec<FieldChange>> = changes.into_iter().map(relative_to_config).collect();
    let changes = changes.ok_or_else(|| {
        CommandError::user(format!("{id} changes more than the configuration"))
            .with_hint(format!("run `raptor config diff {id}` to see what it changed"))
    })?;

    let note = note.unwrap_or_else(|| format!("revert {id}: {}", entry.note));
    // The earlier values come from a member, so this host does not trust them.
    let edit = ConfigEdit { is_own: false, ..ConfigEdit::new(changes, Some(note)) };
    write::plan_with_source(session, source, edit)
}
