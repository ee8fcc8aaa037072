//! Copies the settings in this host's `mutable_config.json` into a new cluster, except for the
//! settings that only apply to this host.

use raptor_api::error::format_error_chain;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::LayerName;
use raptor_machines::config::load::without_comments_and_nulls;
use raptor_machines::config::trust::settings_needing_trust;
use raptor_model::{Plan, PlanAction};
use serde_json::{Map, Value, json};

use crate::configuration::baseline::record_first_settings;
use crate::configuration::{self, DOCUMENT_KEY, trust};
use crate::error::CommandError;
use crate::recovery::restore_changes::initial_configuration_changes;
use crate::session::Session;

/// Keys that the document stores elsewhere or does not need.
const NOT_COPIED: [&str; 3] = ["version", "cluster", "artefacts"];

/// Settings that only apply to this host: its logins, commands and paths. `*` matches any name.
const HOST_SPECIFIC: [&str; 12] = [
    "accept",
    "hooks",
    "ssh",
    "release",
    "mesh.link_mode",
    "mesh.parent",
    "compute_types.pool",
    "compute_types.*.token_file",
    "compute_types.*.secrets",
    "compute_types.*.folder",
    "compute_types.*.dockerfile",
    "compute_types.*.program",
];

/// The name of a home directory that is never created. It stands for a member's home, which lacks
/// the user's modules, when settings are validated.
const MEMBERS_HOME: &str = "a-member";

/// The user's settings, split into those that a new cluster gets and those that stay on this host.
struct InitialSettings {
    /// The settings to copy into the cluster.
    layer: Value,
    /// The dotted paths of the settings that stay on this host.
    own: Vec<String>,
}

/// Tells the user which settings will be copied, if `plan` creates a new cluster.
pub(crate) fn announce_copied_settings(session: &Session, plan: &Plan) -> Result<(), CommandError> {
    let creates_cluster =
        plan.steps.iter().any(|step| matches!(step.action, PlanAction::Found { .. }));
    // A backup contains its own configuration.
    if !creates_cluster || session.assumed_document.is_some() {
        return Ok(());
    }

    let InitialSettings { layer, own } = read(session)?;
    let path = session.mutable_config_path();
    let copied: Vec<&str> =
        layer.as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
    if !copied.is_empty() {
        let path = path.display();
        let copied = copied.join(", ");
        session.note(&format!("the new cluster copies your settings from {path}: {copied}"));
    }
    if !own.is_empty() {
        session.note(&format!("these settings stay on this computer: {}", own.join(", ")));
    }
    Ok(())
}

/// Writes the user's settings into the document of the new cluster. A failed write is reported as a
/// note.
///
/// Call this after the first machines are running, because the settings may contain rules that
/// create more.
pub(crate) async fn write_to_new_cluster(session: &Session, client: Option<&ApiClient>) {
    let (Some(client), Ok(InitialSettings { layer, .. })) = (client, read(session)) else {
        return;
    };

    trust::trust_own_settings(session, &settings_needing_trust(&layer));
    for changes in initial_configuration_changes(&layer) {
        let note = "copy the settings of the first user".to_owned();
        if let Err(error) = client.write_document(&WriteRequest { note, changes }).await {
            session.note(&format!(
                "not all settings were copied to the cluster: {}; run `raptor config apply`",
                format_error_chain(&error)
            ));
            return;
        }
    }
    record_first_settings(session, client, &layer).await;
}

/// Returns the settings in this host's configuration file that can be shared with a cluster.
pub(crate) fn shared_settings(session: &Session) -> Result<Value, CommandError> {
    Ok(read(session)?.layer)
}

/// Reads the user's configuration file, and separates the settings that members can use from the
/// rest.
fn read(session: &Session) -> Result<InitialSettings, CommandError> {
    let file =
        without_comments_and_nulls(&configuration::read_layer(session, LayerName::File, None)?);
    let InitialSettings { mut layer, mut own } = split_settings(file);

    // Members cannot use settings that name a module which only exists in this home directory.
    let home = session.home.join(MEMBERS_HOME);
    let member = Session { home, config_file: None, ..session.clone() };
    for problem in
        configuration::validation_problems(&member, &json!({ DOCUMENT_KEY: layer }).into())?
    {
        // Remove the whole server type. With only some of its modules, it would be a different
        // server type.
        if let ["server_types", name, ..] =
            problem.path.keys().iter().map(String::as_str).collect::<Vec<_>>()[..]
        {
            remove_matching(&mut layer, &["server_types", name], "", &mut own);
        }
    }

    let (layer, problems) = configuration::layer_without_invalid_values(
        &member,
        &json!({ DOCUMENT_KEY: layer }).into(),
    )?;
    own.extend(problems.iter().map(|problem| problem.path.to_string()));
    Ok(InitialSettings { layer: without_empty_sections(layer), own })
}

/// Splits `file` according to [`NOT_COPIED`] and [`HOST_SPECIFIC`].
fn split_settings(mut file: Value) -> InitialSettings {
    let mut own = Vec::new();
    for path in NOT_COPIED {
        remove_matching(&mut file, &[path], "", &mut Vec::new());
    }
    for path in HOST_SPECIFIC {
        let keys: Vec<&str> = path.split('.').collect();
        remove_matching(&mut file, &keys, "", &mut own);
    }
    InitialSettings { layer: file, own }
}

/// Removes the values at the path `keys` from `tree`, and adds their dotted paths to `taken`.
/// `prefix` is the path of `tree` itself.
fn remove_matching(tree: &mut Value, keys: &[&str], prefix: &str, taken: &mut Vec<String>) {
    let (Some(map), Some((key, below))) = (tree.as_object_mut(), keys.split_first()) else {
        return;
    };
    let names: Vec<String> = if *key == "*" {
        map.keys().cloned().collect()
    } else if map.contains_key(*key) {
        vec![(*key).to_owned()]
    } else {
        Vec::new()
    };

    for name in names {
        let path = format!("{prefix}{name}");
        if !below.is_empty() {
            let Some(inner) = map.get_mut(&name) else { continue };
            remove_matching(inner, below, &format!("{path}."), taken);
        } else if name != "program" || is_path(map.get(&name)) {
            map.remove(&name);
            taken.push(path);
        }
    }
}

/// Returns whether a `program` setting is a path, which may not exist on other hosts.
fn is_path(program: Option<&Value>) -> bool {
    program.and_then(Value::as_str).is_some_and(|program| program.contains('/'))
}

/// Removes the top-level sections of `layer` that are empty.
fn without_empty_sections(mut layer: Value) -> Value {
    if let Some(map) = layer.as_object_mut() {
        map.retain(|_, value| value.as_object().is_none_or(|section| !section.is_empty()));
    }
    layer
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn settings_about_this_computer_are_not_copied() {
        let home = tempfile::tempdir().unwrap();
        let file = json!({
            "_comment": "mine", "version": 1, "cluster": {"name": "lab"},
            "default_server_type": "bare",
            "server_types": {"bare": {"modules": []}, "odd": {"modules": ["only-here"]}},
            "compute_types": {
                "docker": {"program": "podman", "image": "a/b:1"},
                "hetzner": {"token_file": "/home/me/token", "region": "fsn1"},
            },
            "mesh": {"link_mode": "outbound"},
            "ssh": {"identity_file": "/home/me/key"},
            "hooks": {"tell": {"event": "cluster_change", "command": "notify-send hello"}},
            "rules": {"default": {"min": 3}},
            "user": {"motto": "one"},
        });
        let module = home.path().join("modules/provisioning/only-here");
        std::fs::create_dir_all(&module).unwrap();
        let manifest =
            "kind = 'provisioning'\nname = 'only-here'\nversion = '1'\ndescription = 'd'\n";
        std::fs::write(module.join("module.toml"), manifest).unwrap();
        std::fs::write(home.path().join("mutable_config.json"), file.to_string()).unwrap();
        let session = Session::new(home.path());
        let InitialSettings { layer, own } = read(&session).unwrap();
        let expected = json!({
            "default_server_type": "bare",
            "server_types": {"bare": {"modules": []}},
            "compute_types": {
                "docker": {"program": "podman", "image": "a/b:1"}, "hetzner": {"region": "fsn1"},
            },
            "rules": {"default": {"min": 3}},
            "user": {"motto": "one"},
        });
        assert_eq!(layer, expected, "{own:?}");
        let expected = [
            "hooks",
            "ssh",
            "mesh.link_mode",
            "compute_types.hetzner.token_file",
            "server_types.odd",
        ];
        assert_eq!(own, expected);
        assert!(!home.path().join(MEMBERS_HOME).exists());
    }
}
