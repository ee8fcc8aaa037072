//! Stores the baseline: the settings of `mutable_config.json` that a cluster is known to have.
//! Comparing the file with its baseline reveals later edits.

use raptor_api::ApiClient;
use raptor_machines::config::Home;
use raptor_machines::config::pending::leaf_paths;
use raptor_model::ClusterId;
use raptor_sys::files::{create_directory, write_atomic};
use serde_json::Value;

use crate::error::format_distinct_causes;
use crate::session::Session;

/// Saves `layer`, the settings that the new cluster behind `client` has copied from the user's
/// configuration file, as the baseline against which later edits of that file are detected.
pub(crate) async fn record_first_settings(session: &Session, client: &ApiClient, layer: &Value) {
    if !leaf_paths(layer).is_empty()
        && let Ok(status) = client.status().await
    {
        write_baseline(session, status.cluster_id, layer);
    }
}

/// Saves the baseline for `cluster`, except in a dry run or with `--config`. A failure is only
/// logged.
pub(crate) fn write_baseline(session: &Session, cluster: ClusterId, baseline: &Value) {
    if session.dry_run || session.config_file.is_some() {
        return;
    }

    let path = Home::new(&session.home).config_baseline_file(cluster);
    let written = create_directory(path.parent().unwrap_or(&session.home))
        .and_then(|()| write_atomic(&path, baseline.to_string().as_bytes()));
    if let Err(error) = written {
        session.detail(&format_distinct_causes(&error));
    }
}
