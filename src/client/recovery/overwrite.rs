//! Restores a backup into a cluster that is running: selects what is restored, describes the
//! differences, and saves the current state first.

use std::collections::BTreeSet;

use raptor_machines::config::Config;
use raptor_model::secret::INTERNAL_SECRETS;
use raptor_model::sections::{
    APPS_SECTION, CONFIG_SECTION, MEMBERS_SECTION, SECRETS_SECTION, VOLUME_HISTORIES_SECTION,
};
use raptor_model::{AppIntent, AppRecord, ClusterRecords, FieldPath, SecretRecord};
use raptor_planner::fields;
use raptor_store::backup::backend;
use serde_json::{Map, Value, json};

use crate::connect::agent::Connection;
use crate::error::{CommandError, to_user_error};
use crate::machines::pool::with_current_pool;
use crate::recovery::backup::{target_access_settings, write_backup_and_prune};
use crate::secrets;
use crate::session::Session;

/// The directory in raptor's home that has the backups from before each overwrite.
pub(crate) const SAFETY_BACKUPS_DIRECTORY: &str = "before-restore";

/// How many of those backups are kept for each cluster.
const SAFETY_BACKUPS_KEPT: u32 = 10;

/// Returns the part of the `saved` document that may replace the `running` document.
///
/// A key or a secret may have been replaced because it was stolen, so the running cluster keeps all
/// of them. It only regains the secrets of users and apps that it has lost. The sections to restore
/// are listed, so that a new section with keys is left out by default.
pub(super) fn restorable_part(saved: &ClusterRecords, running: &ClusterRecords) -> ClusterRecords {
    let saved = with_current_pool(saved, running);
    let section = |key: &str| saved.raw().get(key).cloned().unwrap_or_else(|| json!({}));

    let mut lost_secrets = Map::new();
    for (name, value) in saved.raw()[SECRETS_SECTION].as_object().into_iter().flatten() {
        let record = serde_json::from_value::<SecretRecord>(value.clone());
        let is_own_key = INTERNAL_SECRETS.contains(&name.as_str())
            || record.is_ok_and(|record| record.is_managed(name));
        if !is_own_key && !fields::secret(name).exists(running) {
            lost_secrets.insert(name.clone(), value.clone());
        }
    }

    json!({
        APPS_SECTION: section(APPS_SECTION),
        CONFIG_SECTION: section(CONFIG_SECTION),
        VOLUME_HISTORIES_SECTION: section(VOLUME_HISTORIES_SECTION),
        SECRETS_SECTION: lost_secrets,
        // The members are not restored. They only name the former holders of a secret.
        MEMBERS_SECTION: section(MEMBERS_SECTION),
    })
    .into()
}

/// Describes how the `restored` part of a backup changes the `running` document, with one line for
/// each app, setting and secret. The values are left out, because they may be sensitive.
pub(super) fn describe_differences(
    restored: &ClusterRecords,
    running: &ClusterRecords,
) -> Vec<String> {
    let mut lines = Vec::new();

    let wishes = |record: &AppRecord| {
        (AppIntent { commanded_at: None, ..record.intent.clone() }, record.scale.clone())
    };
    let old_apps = running.deployed_apps();
    let new_apps = restored.deployed_apps();
    for app in old_apps.keys().chain(new_apps.keys()).collect::<BTreeSet<_>>() {
        match (old_apps.get(app), new_apps.get(app)) {
            (Some(_), None) => lines.push(format!("- app {app}")),
            (None, Some(_)) => lines.push(format!("+ app {app}")),
            (Some(old), Some(new)) if wishes(old) != wishes(new) => {
                let from = old.intent.desired.revision();
                let to = new.intent.desired.revision();
                lines.push(format!("~ app {app}: revision {from} -> {to}"));
            }
            _ => {}
        }
    }

    let root = FieldPath::root();
    describe_settings(&root, running.config(), restored.config(), &mut lines);

    for name in restored.raw()[SECRETS_SECTION].as_object().into_iter().flat_map(Map::keys) {
        lines.push(format!("+ secret {name}"));
    }
    lines
}

/// Adds a line for each setting at or below `path` that differs. `null` stands for a missing value.
fn describe_settings(path: &FieldPath, old: &Value, new: &Value, lines: &mut Vec<String>) {
    if old == new {
        return;
    }
    if !old.is_object() && !new.is_object() {
        let mark = match (old, new) {
            (Value::Null, _) => '+',
            (_, Value::Null) => '-',
            _ => '~',
        };
        lines.push(format!("{mark} setting {path}"));
        return;
    }

    let objects = [old, new].into_iter().filter_map(Value::as_object);
    for key in objects.flat_map(Map::keys).collect::<BTreeSet<_>>() {
        describe_settings(&path.join(key), &old[key], &new[key], lines);
    }
}

/// Writes a backup of the running cluster into raptor's home directory, and tells the user how to
/// restore it.
///
/// # Errors
///
/// Fails if the backup cannot be written. The caller must then leave the cluster as it is.
pub(super) async fn back_up_running_cluster(
    session: &Session,
    connection: &Connection,
) -> Result<(), CommandError> {
    let directory = session.home.join(SAFETY_BACKUPS_DIRECTORY);
    let access = target_access_settings(session, &Config::default(), None);
    let target = backend::open(&directory.display().to_string(), access)
        .map_err(|error| to_user_error(&error))?;

    let status = &connection.status;
    let document = connection.client.document().await?;
    let secrets = secrets::decryptor(session, &document, status.cluster_id)?;
    let targets = [target];
    let outcomes =
        write_backup_and_prune(session, status, &document, &secrets, &targets, SAFETY_BACKUPS_KEPT)
            .await?;

    for outcome in outcomes {
        if let Some(error) = outcome.error {
            return Err(CommandError::user(format!(
                "nothing was restored, because the current state cannot be saved first: {error}"
            ))
            .with_hint(format!("make sure that {} is writable", directory.display())));
        }
        if let Some(name) = outcome.name {
            let file = directory.join(name);
            session.note(&format!("to undo this restore, restore {}", file.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved() -> Value {
        json!({
            "apps": {"shop": {"desired": "a"}, "wiki": {"desired": "c"}},
            "config": {"user": {"motto": "old", "same": 1}},
            "secrets": {"rotated": {"note": "old"}, "deleted": {}, "tls-authority": {}},
            "recovery": {"stolen": {}}, "ssh_keys": {"thief": "k"}, "revoked_ssh_keys": {},
            "host_keys": {}, "certificates": {}, "added_later": {},
        })
    }

    fn running() -> Value {
        json!({
            "apps": {"shop": {"desired": "b"}, "blog": {"desired": "d"}},
            "config": {"user": {"motto": "new", "same": 1}, "fleet": {"max": 3}},
            "secrets": {"rotated": {"note": "new"}},
        })
    }

    #[test]
    fn running_cluster_keeps_its_keys_and_secrets() {
        let restored = restorable_part(&saved().into(), &running().into());

        let sections: BTreeSet<&str> =
            restored.raw().as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(sections, ["apps", "config", "members", "secrets", "volumes"].into());
        assert_eq!(restored.raw()["secrets"], json!({"deleted": {}}));
    }

    #[test]
    fn differences_name_each_app_setting_and_secret() {
        let restored = restorable_part(&saved().into(), &running().into());

        let expected = [
            "- app blog",
            "~ app shop: revision b -> a",
            "+ app wiki",
            "- setting fleet.max",
            "~ setting user.motto",
            "+ secret deleted",
        ];
        assert_eq!(describe_differences(&restored, &running().into()), expected);
    }
}
