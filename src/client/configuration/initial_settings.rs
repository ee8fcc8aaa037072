//! Copies the settings in this computer's `mutable_config.json` into a new cluster, except those about this
//! computer.

use raptor_agent::backups::first_configuration;
use raptor_api::error::chain;
use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::LayerName;
use raptor_machines::config::load::strip;
use raptor_machines::config::trust::settings;
use raptor_model::{Plan, PlanAction};
use serde_json::{Map, Value, json};

use crate::configuration::baseline::record_first_settings;
use crate::configuration::{self, DOCUMENT_KEY, trust};
use crate::error::CommandError;
use crate::session::Session;

/// Keys that the document stores elsewhere or does not need.
const NOT_COPIED: [&str; 3] = ["version", "cluster", "artefacts"];

/// Settings about this computer: its logins, commands and paths. `*` matches any name.
const OWN: [&str; 12] = [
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

/// A home without own modules, as members have it. It is never created.
const MEMBERS_HOME: &str = "a-member";

/// The settings for the cluster, and the paths of those that stay on this computer.
struct InitialSettings {
    layer: Value,
    own: Vec<String>,
}

pub fn announce(session: &Session, plan: &Plan) -> Result<(), CommandError> {
    let founds = plan.steps.iter().any(|step| matches!(step.action, PlanAction::Found { .. }));
    // A backup contains its own configuration.
    if !founds || session.assumed_document.is_some() {
        return Ok(());
    }
    let InitialSettings { layer, own } = read(session)?;
    let path = session.mutable_config();
    let taken: Vec<&str> =
        layer.as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
    if !taken.is_empty() {
        let (path, taken) = (path.display(), taken.join(", "));
        session.note(&format!("the new cluster copies your settings from {path}: {taken}"));
    }
    if !own.is_empty() {
        session.note(&format!("these settings stay on this computer: {}", own.join(", ")));
    }
    Ok(())
}

/// Writes the settings into the document of the new cluster. Call it after the first machines are running,
/// since the settings may contain rules that create more.
pub async fn write(session: &Session, client: Option<&ApiClient>) {
    let (Some(client), Ok(InitialSettings { layer, .. })) = (client, read(session)) else {
        return;
    };
    trust::remember(session, &settings(&layer));
    for changes in first_configuration(&layer) {
        let note = "copy the settings of the first user".to_owned();
        if let Err(error) = client.write(&WriteRequest { note, changes }).await {
            session.note(&format!(
                "not all settings were copied to the cluster: {}; run `raptor config apply`",
                chain(&error)
            ));
            return;
        }
    }
    record_first_settings(session, client, &layer).await;
}

/// The settings in this computer's file that belong into a cluster.
pub(crate) fn shared_settings(session: &Session) -> Result<Value, CommandError> {
    Ok(read(session)?.layer)
}

fn read(session: &Session) -> Result<InitialSettings, CommandError> {
    let file = strip(&configuration::layer(session, LayerName::File, None)?);
    let InitialSettings { mut layer, mut own } = shared(file);
    // Members cannot use settings that name a module of this home.
    let home = session.home.join(MEMBERS_HOME);
    let member = Session { home, config_file: None, ..session.clone() };
    for problem in configuration::problems(&member, &json!({ DOCUMENT_KEY: layer }))? {
        // As a whole: with some of its modules it would be another server type.
        if let ["server_types", name, ..] =
            problem.path.keys().iter().map(String::as_str).collect::<Vec<_>>()[..]
        {
            take(&mut layer, &["server_types", name], "", &mut own);
        }
    }
    let (layer, problems) = configuration::sound_layer(&member, &json!({ DOCUMENT_KEY: layer }))?;
    own.extend(problems.iter().map(|problem| problem.path.to_string()));
    Ok(InitialSettings { layer: without_remains(layer), own })
}

fn shared(mut file: Value) -> InitialSettings {
    let mut own = Vec::new();
    for path in NOT_COPIED {
        take(&mut file, &[path], "", &mut Vec::new());
    }
    for path in OWN {
        let keys: Vec<&str> = path.split('.').collect();
        take(&mut file, &keys, "", &mut own);
    }
    InitialSettings { layer: file, own }
}

/// Removes the values at `keys` from `tree`, and adds their paths to `taken`.
fn take(tree: &mut Value, keys: &[&str], above: &str, taken: &mut Vec<String>) {
    let (Some(map), Some((key, below))) = (tree.as_object_mut(), keys.split_first()) else {
        return;
    };
    let names: Vec<String> = if *key == "*" {
        map.keys().cloned().collect()
    } else {
        map.contains_key(*key).then(|| (*key).to_owned()).into_iter().collect()
    };
    for name in names {
        let path = format!("{above}{name}");
        if !below.is_empty() {
            let Some(inner) = map.get_mut(&name) else { continue };
            take(inner, below, &format!("{path}."), taken);
        } else if name != "program" || is_path(map.get(&name)) {
            map.remove(&name);
            taken.push(path);
        }
    }
}

/// Whether a program is given as a path, which other computers may not have.
fn is_path(program: Option<&Value>) -> bool {
    program.and_then(Value::as_str).is_some_and(|program| program.contains('/'))
}

/// Removes empty sections.
fn without_remains(mut layer: Value) -> Value {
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
