//! Compares this computer's `mutable_config.json` with a cluster, and keeps the baseline of that comparison.

use raptor_machines::config::Home;
use raptor_machines::config::load::strip;
use raptor_machines::config::pending::{PendingEdit, leaves, pending_edits};
use raptor_machines::initialise;
use raptor_model::{ClusterId, FieldChange};
use serde_json::{Value, json};

use crate::configuration::baseline::write_baseline;
use crate::configuration::initial_settings::shared_settings;
use crate::configuration::{self, DOCUMENT_KEY};
use crate::connect::contexts::read_contexts;
use crate::error::CommandError;
use crate::session::Session;

/// In the home of a member, these sections configure that member's own agent.
const AGENT_SECTIONS: [&str; 2] = ["mesh", "dns"];

/// The file's shared keys. Returns `None` if there is no file, which must not count as deleting all of them.
fn shared_keys(session: &Session) -> Result<Option<Value>, CommandError> {
    if !session.mutable_config().exists() {
        return Ok(None);
    }

    let mut shared = shared_settings(session)?;
    remove_agent_sections(session, &mut shared);
    Ok(Some(shared))
}

fn remove_agent_sections(session: &Session, layer: &mut Value) {
    if Home::new(&session.home).machine_file().exists()
        && let Some(sections) = layer.as_object_mut()
    {
        sections.retain(|section, _| !AGENT_SECTIONS.contains(&section.as_str()));
    }
}

/// Returns `false` if nothing can be pending for the current cluster. This asks no member.
pub fn may_have_edits(session: &Session) -> Result<bool, CommandError> {
    let Some(shared) = shared_keys(session)? else { return Ok(false) };

    let mut contexts = read_contexts(session)?;
    let genesis = match session.cluster.as_ref().or(contexts.current.as_ref()) {
        Some(name) => contexts.contexts.remove(name).and_then(|context| context.genesis),
        None => initialise::load(&Home::new(&session.home))
            .ok()
            .and_then(|(_, machine)| machine.genesis),
    };
    let Some(genesis) = genesis else { return Ok(false) };

    let baseline = read_baseline(session, genesis.cluster_id());
    Ok(!pending_edits(&mut baseline.clone(), &shared, &baseline).is_empty())
}

/// The edits that `document` lacks. Edits that it already has are recorded in the baseline.
pub fn find(
    session: &Session,
    cluster: ClusterId,
    document: &Value,
) -> Result<Vec<PendingEdit>, CommandError> {
    let Some(shared) = shared_keys(session)? else { return Ok(Vec::new()) };

    let before = read_baseline(session, cluster);
    let mut baseline = before.clone();
    let edits = pending_edits(&mut baseline, &shared, &strip(&document[DOCUMENT_KEY]));
    if baseline != before {
        write_baseline(session, cluster, &baseline);
    }
    Ok(edits)
}

/// The merged configuration, in which each shared key has the cluster's value.
pub fn in_force(session: &Session, document: &Value) -> Result<Value, CommandError> {
    let mut merged = configuration::load(session, Some(document))?;
    let Some(shared) = shared_keys(session)? else { return Ok(merged) };
    let of_cluster = configuration::load_without_file(session, document)?;

    for mut path in leaves(&shared) {
        let change = if let Some(value) = path.find(&of_cluster) {
            if value.is_object() {
                continue;
            }
            FieldChange::Set { value: value.clone(), path }
        } else {
            // An entry that only the file has goes as a whole, together with its defaults.
            while path.parent().find(&of_cluster).is_none() {
                path = path.parent();
            }
            FieldChange::Unset { path }
        };
        // This fails only if the document has replaced the object around the key.
        let _ = change.apply(&mut merged);
    }
    Ok(merged)
}

/// An empty baseline is safe, because it deletes nothing, and makes each differing key a conflict. A file that
/// `--config` names always has an empty baseline.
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
