//! Who needs a secret, for the question before it is removed.

use raptor_model::{AppRecord, FieldPath, Name};
use raptor_store::document::{CONFIG, SECRETS};
use serde_json::Value;

use crate::cli::operations::apps::records;

/// What the keys of settings that name a secret end with.
const KEYS: [&str; 2] = ["secret", "sealed_with"];

/// The apps and settings that need the secret `name`.
pub fn users(document: &Value, name: &Name) -> Vec<String> {
    let apps = records(document).into_iter().filter(|(_, record)| needs(record, name));
    let mut users: Vec<String> = apps.map(|(app, _)| format!("the app {app}")).collect();
    if let Some(config) = document.get(CONFIG) {
        search(config, &FieldPath::root(), name, &mut users);
    }
    users
}

/// The note of the secrets that a deploy of `app` stores.
pub fn note_of_app(app: &str) -> String {
    format!("of the app {app}")
}

/// The paths of the secrets that deploys of `app` have stored, and that nothing else needs.
pub fn only_of_app(document: &Value, app: &str) -> Vec<FieldPath> {
    let (note, user) = (note_of_app(app), format!("the app {app}"));
    let secrets = document.get(SECRETS).and_then(Value::as_object).into_iter().flatten();
    let own = secrets.filter(|(_, record)| record["note"] == note);
    own.filter_map(|(name, _)| name.parse::<Name>().ok())
        .filter(|name| users(document, name).iter().all(|other| *other == user))
        .map(|name| FieldPath::root().join(SECRETS).join(name.as_str()))
        .collect()
}

/// True if the revision that runs, or the one that must run, needs it.
fn needs(record: &AppRecord, name: &Name) -> bool {
    record.current_specs().any(|spec| spec.secrets().contains(name.as_str()))
}

fn search(value: &Value, path: &FieldPath, name: &Name, found: &mut Vec<String>) {
    let Value::Object(fields) = value else {
        let items = value.as_array().into_iter().flatten().enumerate();
        return items.for_each(|(index, item)| {
            search(item, &path.join(index.to_string()), name, found);
        });
    };
    for (key, value) in fields {
        let path = path.join(key);
        if KEYS.iter().any(|end| key.ends_with(end)) && value.as_str() == Some(name.as_str()) {
            found.push(path.to_string());
        }
        search(value, &path, name, found);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn apps_and_settings_that_need_a_secret_are_found() {
        let spec = json!({
            "name": "shop", "services": {"web": {"environment": {"KEY": "secret://token"}}},
        });
        let document = json!({
            "apps": {"shop": {"desired": "a.2", "revisions": {"a": spec.to_string()}}},
            "config": {
                "artefacts": {"data": {"sealed_with": "token"}, "other": {"sealed_with": "vault"}},
                "user": {"note": "token"},
            },
        });
        let users = |name: &str| users(&document, &name.parse().unwrap());
        assert_eq!(users("token"), ["the app shop", "artefacts.data.sealed_with"]);
        assert_eq!(users("vault"), ["artefacts.other.sealed_with"]);
        assert!(users("unused").is_empty());
    }
}
