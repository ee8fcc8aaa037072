//! Finds the edits in this host's `mutable_config.json` that have not been applied to a cluster
//! yet.

use raptor_machines::config::Home;
use raptor_machines::config::load::without_comments_and_nulls;
use raptor_machines::config::pending::{PendingEdit, leaf_paths, pending_edits};
use raptor_machines::initialise;
use raptor_model::{ClusterId, ClusterRecords, FieldChange};
use serde_json::{Value, json};

use crate::configuration;
use crate::configuration::baseline::write_baseline;
use crate::configuration::initial_settings::shared_settings;
use crate::connect::contexts::read_contexts;
use crate::error::CommandError;
use crate::session::Session;

/// In a member's home directory, these sections configure that member's own agent and are not
/// shared.
const AGENT_SECTIONS: [&str; 2] = ["mesh", "dns"];

/// The keys in the section `certificates` that are not shared from a member's home directory either.
/// They make room for another web server on that member.
const WEB_PORT_KEYS: [&str; 2] = ["http_port", "https_port"];

/// Returns the settings in the user's file that can be shared with a cluster.
///
/// Returns `None` if there is no file. A missing file must not count as deleting all settings.
fn shared_keys(session: &Session) -> Result<Option<Value>, CommandError> {
    if !session.mutable_config_path().exists() {
        return Ok(None);
    }

    let mut shared = shared_settings(session)?;
    remove_agent_sections(session, &mut shared);
    Ok(Some(shared))
}

/// Removes [`AGENT_SECTIONS`] and [`WEB_PORT_KEYS`] from `layer` if this home directory belongs to a
/// member.
fn remove_agent_sections(session: &Session, layer: &mut Value) {
    if !Home::new(&session.home).machine_file().exists() {
        return;
    }
    let Some(sections) = layer.as_object_mut() else { return };

    sections.retain(|section, _| !AGENT_SECTIONS.contains(&section.as_str()));
    if let Some(Value::Object(certificates)) = sections.get_mut("certificates") {
        certificates.retain(|key, _| !WEB_PORT_KEYS.contains(&key.as_str()));
        if certificates.is_empty() {
            sections.remove("certificates");
        }
    }
}

/// Returns whether the file differs from its baseline for the current cluster, without contacting a
/// member. If it does not, no edit can be pending.
pub(crate) fn may_have_edits(session: &Session) -> Result<bool, CommandError> {
    let Some(shared) = shared_keys(session)? else { return Ok(false) };

    let mut contexts = read_contexts(session)?;
    let genesis = match session.cluster.as_ref().or(contexts.current.as_ref()) {
        Some(name) => contexts.contexts.remove(name).and_then(|context| context.genesis),
        None => initialise::load_key_and_machine_file(&Home::new(&session.home))
            .ok()
            .and_then(|(_, machine)| machine.genesis),
    };
    let Some(genesis) = genesis else { return Ok(false) };

    let baseline = read_baseline(session, genesis.cluster_id());
    Ok(!pending_edits(&mut baseline.clone(), &shared, &baseline).is_empty())
}

/// Returns the edits in the user's configuration file that `document` lacks. Edits that the cluster
/// already has are saved in the baseline, so that they no longer count as edits.
pub(crate) fn find_and_update_baseline(
    session: &Session,
    cluster: ClusterId,
    document: &ClusterRecords,
) -> Result<Vec<PendingEdit>, CommandError> {
    let Some(shared) = shared_keys(session)? else { return Ok(Vec::new()) };

    let before = read_baseline(session, cluster);
    let mut baseline = before.clone();
    let edits =
        pending_edits(&mut baseline, &shared, &without_comments_and_nulls(document.config()));
    if baseline != before {
        write_baseline(session, cluster, &baseline);
    }
    Ok(edits)
}

/// Returns the merged configuration, in which each shared setting has the cluster's value and not
/// the file's.
pub(crate) fn effective_config(
    session: &Session,
    document: &ClusterRecords,
) -> Result<Value, CommandError> {
    let mut merged = configuration::load_merged_json(session, Some(document))?;
    let Some(shared) = shared_keys(session)? else { return Ok(merged) };
    let of_cluster = configuration::load_without_file(session, document)?;

    for mut path in leaf_paths(&shared) {
        let change = if let Some(value) = path.value_in(&of_cluster) {
            if value.is_object() {
                continue;
            }
            FieldChange::Set { value: value.clone(), path }
        } else {
            // An entry that only the file has is removed as a whole, together with its defaults.
            while path.parent().value_in(&of_cluster).is_none() {
                path = path.parent();
            }
            FieldChange::Unset { path }
        };
        // This fails only if the document has replaced the object around the key.
        let _ = change.apply(&mut merged);
    }
    Ok(merged)
}

/// Reads the baseline for `cluster`. Returns an empty baseline if there is none, or if `--config`
/// is given.
///
/// An empty baseline is safe, because it deletes nothing and makes each differing key a conflict.
fn read_baseline(session: &Session, cluster: ClusterId) -> Value {
    if session.config_file.is_none()
        && let Ok(content) = std::fs::read(Home::new(&session.home).config_baseline_file(cluster))
        && let Ok(mut baseline @ Value::Object(_)) = serde_json::from_slice(&content)
    {
        remove_agent_sections(session, &mut baseline);
        return baseline;
    }
    json!({})
}
