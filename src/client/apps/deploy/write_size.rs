//! Checks that a deploy fits into one write of the document, before the deploy uploads or deletes
//! anything.

use raptor_model::{AppName, FieldChange};
use raptor_store::document::BATCH_SIZE_MAX;
use serde_json::{Value, json};

use crate::error::CommandError;

/// An upper bound of the bytes that a batch needs for its signature, its times and its note.
const HEADER_SIZE: usize = 4 * 1024;

/// An upper bound of the bytes that a batch needs for each value, beyond that value's JSON.
const VALUE_OVERHEAD: usize = 16;

/// Rejects the `changes` of a deploy of `app` if they may not fit into one write.
pub(super) fn check_write_size(app: &AppName, changes: &[FieldChange]) -> Result<(), CommandError> {
    let size = HEADER_SIZE + changes.iter().map(encoded_size).sum::<usize>();
    if size <= BATCH_SIZE_MAX {
        return Ok(());
    }

    let message = format!(
        "the revision of {app} and its new secrets need {} KiB; the limit is {} KiB",
        size.div_ceil(1024),
        BATCH_SIZE_MAX / 1024
    );
    Err(CommandError::user(message).with_hint(
        "move large variables and configs into files that you mount with `:ro`, or split the app",
    ))
}

fn encoded_size(change: &FieldChange) -> usize {
    let encoded = json!(change);
    encoded.to_string().len() + VALUE_OVERHEAD * count_values(&encoded["value"])
}

/// Counts the leaves of `value`, each of which is a separate change in a batch.
fn count_values(value: &Value) -> usize {
    value.as_object().map_or(1, |object| object.values().map(count_values).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(size: usize) -> FieldChange {
        let path = "apps.shop.revisions.a".parse().unwrap();
        FieldChange::Set { path, value: json!("x".repeat(size)) }
    }

    #[test]
    fn all_changes_of_a_deploy_must_fit_into_one_write() {
        check_write_size(&"shop".into(), &[revision(1000 * 1024)]).unwrap();

        let error = check_write_size(&"shop".into(), &[revision(600 * 1024), revision(600 * 1024)]);
        assert_eq!(
            error.unwrap_err().message(),
            "the revision of shop and its new secrets need 1205 KiB; the limit is 1024 KiB"
        );
    }
}
