//! Asks the user to trust settings that others have written into the document, before a command
//! acts on them.
//!
//! [`configuration::load_trusted`] leaves out untrusted settings, so a command that forgets to ask
//! is still safe.

use std::path::{Path, PathBuf};

use raptor_machines::config::load::{merge, read_accept_section, without_comments_and_nulls};
use raptor_machines::config::trust::{self, Setting};
use raptor_machines::config::{AcceptConfig, Home, LoadedConfig};
use raptor_machines::executor::create::home_for_new_machines;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::initialise;
use raptor_model::shell::quote_for_hint;
use raptor_model::{ClusterRecords, FieldChange, HookEvent, MachineAccess, MachineRecords};
use raptor_planner::fields;
use serde_json::{Value, json};

use crate::configuration;
use crate::confirm::confirm;
use crate::connect::contexts::{Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, ErrorKind, format_distinct_causes};
use crate::session::Session;

/// The size of the longest value that is shown. A longer value would push the others off the
/// screen.
const MAX_SHOWN_BYTES: usize = 4000;

/// The hook events that run on the host from which a machine is added.
pub(crate) const LOCAL_HOOK_EVENTS: [HookEvent; 3] =
    [HookEvent::AfterStartInstance, HookEvent::AfterSlave, HookEvent::AfterAssimilate];

/// Returns the settings in the document's `layer` that were neither written nor confirmed on this
/// host, and that differ from the local configuration.
///
/// # Errors
///
/// Fails if a local configuration file is unreadable or invalid.
pub(crate) fn untrusted_settings(
    session: &Session,
    layer: &Value,
) -> Result<Vec<Setting>, CommandError> {
    let mut settings = without_trusted(session, trust::settings_needing_trust(layer));
    if !settings.is_empty() {
        let own = configuration::load_merged_json(session, None)?;
        settings.retain(|Setting { path, value }| {
            let before = path.value_in(&own).unwrap_or(&Value::Null);
            let mut after = before.clone();
            merge(&mut after, value);
            without_comments_and_nulls(&after) != without_comments_and_nulls(before)
        });
    }
    Ok(settings)
}

/// Removes the settings that the user has already trusted from `settings`.
fn without_trusted(session: &Session, mut settings: Vec<Setting>) -> Vec<Setting> {
    let trusted = trust::load_trusted_digests(&Home::new(&session.home));
    settings.retain(|setting| !trusted.contains(&setting.digest()));
    settings
}

/// Returns whether the agent of this home directory already applies the settings in `document`, so
/// that asking the user to trust them would protect nothing.
///
/// Any document can claim this agent's cluster id. The result is therefore `true` only if the
/// command could not have connected to another cluster.
pub(crate) fn is_followed_by_local_agent(session: &Session, document: &ClusterRecords) -> bool {
    let home = Home::new(&session.home);
    let own =
        initialise::load_key_and_machine_file(&home).ok().filter(|(_, machine)| !machine.evicted);
    let Some(genesis) = own.and_then(|(_, machine)| machine.genesis) else { return false };

    let knows_no_other = |known: Contexts| known.contexts.keys().all(|name| *name == genesis.name);
    fields::cluster_id().get(document) == Some(genesis.cluster_id())
        && session.connect.is_none()
        && read_contexts(session).is_ok_and(knows_no_other)
        && read_accept_section(&home)
            .intersection(read_accept_section(&home_for_new_machines(&home)))
            == AcceptConfig::default()
}

/// Asks the user to trust the settings of `document` that `is_used` selects, and returns the
/// configuration.
///
/// # Errors
///
/// Fails if the user does not trust the settings or cannot be asked, or if a local configuration
/// file is invalid.
pub async fn confirm_and_load_config(
    session: &Session,
    document: Option<&ClusterRecords>,
    is_used: impl Fn(&Setting) -> bool,
) -> Result<LoadedConfig, CommandError> {
    if let Some(document) =
        document.filter(|document| !is_followed_by_local_agent(session, document))
    {
        let mut settings = untrusted_settings(session, document.config())?;
        settings.retain(is_used);
        if !settings.is_empty() {
            // Invalid values are ignored, and must not stop a command.
            let problems = configuration::validation_problems(session, document)?;
            let faults = problems.iter().filter(|problem| problem.is_invalid_value());
            for ignored in faults.filter_map(|fault| fault.fix.as_ref()) {
                settings.retain(|setting| setting.path.relative_to(ignored.path()).is_none());
            }
        }
        ask_to_trust(session, settings).await?;
    }
    configuration::load_trusted(session, document)
}

/// Asks the user to trust those `settings` that are not trusted yet, and stores the decision.
///
/// # Errors
///
/// Fails if the user declines, if there is no terminal, or if the decision cannot be stored.
/// `--yes` does not count as consent.
pub(crate) async fn ask_to_trust(
    session: &Session,
    settings: Vec<Setting>,
) -> Result<(), CommandError> {
    let settings = without_trusted(session, settings);
    if settings.is_empty() {
        return Ok(());
    }

    let reason = "this command would act on settings that were not written on this computer";
    let risk = "they can run commands here, or use your files and credentials";
    let digests: Vec<String> = settings.iter().map(Setting::digest).collect();
    let removal_hint = "run `raptor config log` to see who wrote a setting, or `raptor config unset PATH` to remove it";
    if !session.ui.is_interactive() {
        let error = CommandError::config(format!("{reason}; {risk}"));
        let hint = format!(
            "if you trust them, run `raptor config trust {}` (--yes is not enough); otherwise {removal_hint}",
            digests.join(" ")
        );
        return Err(settings
            .iter()
            .map(format_setting)
            .fold(error, CommandError::with_detail)
            .with_local_hint(hint));
    }

    session.alert(&format!("warning: {reason}; {risk}:"));
    for setting in &settings {
        session.alert(&format!("  {}", format_setting(setting)));
    }
    let always_asking = Session { yes: false, ..session.clone() };
    confirm(&always_asking, "trust them on this computer")
        .await
        .map_err(|error| error.with_local_hint(removal_hint))?;
    mark_digests_trusted(session, digests)
}

/// Formats a setting for the trust prompt. A very long value is replaced with its size.
fn format_setting(Setting { path, value }: &Setting) -> String {
    match value.to_string() {
        text if text.len() <= MAX_SHOWN_BYTES => format!("{path} = {text}"),
        text => format!(
            "{path} has {} bytes; `raptor config get {}` prints them",
            text.len(),
            quote_for_hint(path)
        ),
    }
}

/// Marks the settings with these `digests` as trusted on this host.
///
/// # Errors
///
/// Fails if the list of trusted settings cannot be written.
pub fn mark_digests_trusted(session: &Session, digests: Vec<String>) -> Result<(), CommandError> {
    trust::save_trusted_digests(&Home::new(&session.home), digests)
        .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))
}

/// Marks settings that the user has written as trusted. A failure to store that is only a warning.
pub(crate) fn trust_own_settings(session: &Session, settings: &[Setting]) {
    let to_store = if session.dry_run { &[] } else { settings };
    let digests = to_store.iter().map(Setting::digest);
    if let Err(error) = trust::save_trusted_digests(&Home::new(&session.home), digests) {
        session.note(&format!(
            "warning: later commands will ask you to trust these settings: {}",
            format_distinct_causes(&error)
        ));
    }
}

/// Trusts the settings that result from applying the user's `changes` to the document's `layer`.
///
/// Changing one key does not vouch for the rest of an entry that somebody else wrote.
pub(crate) fn trust_own_changes(
    session: &Session,
    layer: &Value,
    changes: &[FieldChange],
) -> Result<(), CommandError> {
    let settings_after_changes = |mut layer: Value| {
        for change in changes {
            // The caller has already validated the changes.
            let _ = change.apply(&mut layer);
        }
        trust::settings_needing_trust(&layer)
    };

    let written = settings_after_changes(layer.clone());
    let mut own = settings_after_changes(trust::without_settings(
        layer,
        &untrusted_settings(session, layer)?,
    ));
    own.retain(|setting| written.contains(setting));
    trust_own_settings(session, &own);
    Ok(())
}

/// Returns whether `setting` may be passed to a compute driver.
pub(crate) fn is_for_drivers(setting: &Setting) -> bool {
    match setting.section() {
        "compute_types" => true,
        "modules" => setting.value["kind"] != "provisioning",
        _ => false,
    }
}

/// Returns whether `setting` is needed to list or reach the machines in `document`.
pub(crate) fn is_for_machines(document: &ClusterRecords, setting: &Setting) -> bool {
    let has_machines = |name: &str| {
        // Vagrant also gets the settings of Docker.
        name == "docker" || document.machines().values().any(|record| record.compute_type == name)
    };
    setting.section() == "ssh"
        || (is_for_drivers(setting) && setting.entry_name().is_none_or(has_machines))
}

/// Returns whether adding a machine may use `setting`. Sections that are not listed here count as
/// used, so that future settings need trust by default.
pub(crate) fn is_for_adding_machines(setting: &Setting) -> bool {
    match setting.section() {
        "backup" => false,
        "hooks" => setting.value["event"]
            .as_str()
            .is_none_or(|event| LOCAL_HOOK_EVENTS.iter().any(|local| local.name() == event)),
        // Only the artefacts that are raptor binaries have a target.
        "artefacts" => setting.value.get("target").is_some(),
        _ => true,
    }
}

/// Returns a pseudo-setting which, when trusted, records that the user has logged in with the SSH
/// key `file`.
pub(crate) fn ssh_key_pseudo_setting(file: &Path) -> Setting {
    Setting::new(&["identity_file"], json!(file.to_string_lossy()))
}

/// Returns the paths of the SSH keys with which this host has reached members.
pub(crate) fn known_ssh_key_paths(session: &Session) -> impl Iterator<Item = PathBuf> {
    // If the list cannot be read, the search for the agent has reported it.
    let contexts = read_contexts(session).unwrap_or_default();
    let endpoints = contexts.contexts.into_values().flat_map(|context| context.connections);
    endpoints.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(ssh) => ssh.identity_file,
        _ => None,
    })
}

/// Returns the machine records in `document`. The path of an SSH key is removed from a record
/// unless the user has given that path to raptor on this host.
pub(crate) fn trusted_machine_records(
    session: &Session,
    document: &ClusterRecords,
) -> MachineRecords {
    let home = Home::new(&session.home);
    let mut trusted = trust::load_trusted_digests(&home);
    let used = known_ssh_key_paths(session).chain([spawned_key_file(&home)]);
    trusted.extend(used.map(|file| ssh_key_pseudo_setting(&file).digest()));

    let mut records = document.machines();
    for record in records.values_mut() {
        if let Some(MachineAccess::Ssh { identity_file, .. }) = &mut record.access {
            identity_file.take_if(|file| !trusted.contains(&ssh_key_pseudo_setting(file).digest()));
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn new_session() -> (TempDir, Session) {
        let home = tempfile::tempdir().unwrap();
        let session = Session::new(home.path());
        (home, session)
    }

    fn set(path: &str, value: Value) -> [FieldChange; 1] {
        [FieldChange::Set { path: path.parse().unwrap(), value }]
    }

    #[test]
    fn command_that_does_not_ask_gets_no_untrusted_setting() {
        let (_home, session) = new_session();
        let document = json!({"config": {
            "hooks": {"x": {"event": "after_slave", "command": "id"}},
            "compute_types": {"docker": {"program": "/tmp/x"}, "hetzner": {"api": "https://example.org"}},
            "ssh": {"options": {"ProxyCommand": "id"}},
            "backup": {"keep": 1, "targets": {"x": {"url": "/tmp/x"}}},
            "artefacts": {"x": {"sha256": "0".repeat(64), "bytes": 1, "target": "armv7", "version": "1"}},
            "spawn": {"concurrent": 3},
        }});
        assert_eq!(
            configuration::validation_problems(&session, &document.clone().into()).unwrap(),
            []
        );
        let mut expected = configuration::load_trusted(&session, None).unwrap().config;
        expected.spawn.concurrent = 3;
        assert_eq!(
            configuration::load_trusted(&session, Some(&document.clone().into())).unwrap().config,
            expected
        );
    }

    #[test]
    fn own_write_vouches_for_nothing_that_others_wrote() {
        let (_home, session) = new_session();
        let is_trusted = |hook: &Value| {
            untrusted_settings(&session, &json!({"hooks": {"x": hook}})).unwrap().is_empty()
        };
        let mut hook = json!({"event": "after_slave", "command": "id"});
        let layer = json!({"hooks": {"x": hook}});
        trust_own_changes(&session, &layer, &set("hooks.x.predicate", json!("false"))).unwrap();
        hook["predicate"] = json!("false");
        assert!(!is_trusted(&hook));
        trust_own_changes(&session, &layer, &set("hooks.x", hook.clone())).unwrap();
        assert!(is_trusted(&hook));
        assert!(!is_trusted(&layer["hooks"]["x"]), "somebody has removed the predicate");
        let layer = json!({"hooks": {"x": hook}});
        trust_own_changes(&session, &layer, &set("hooks.x.command", json!("w"))).unwrap();
        hook["command"] = json!("w");
        assert!(is_trusted(&hook));
        let defaults =
            json!({"default_server_type": "headless", "ssh": {"connect_timeout_ms": 60_000}});
        assert_eq!(untrusted_settings(&session, &defaults).unwrap(), []);
    }

    #[test]
    fn machine_record_cannot_choose_a_key_file() {
        let (_home, session) = new_session();
        let document = json!({"machines": {"a".repeat(16): {
            "name": "a", "compute_type": "adopted", "server_type": "", "created_at": "2026-01-01T00:00:00Z",
            "access": {"kind": "ssh", "destination": "root@a", "identity_file": "/keys/work"},
        }}});
        let key = || match trusted_machine_records(&session, &document.clone().into())
            .pop_first()
            .unwrap()
            .1
            .access
        {
            Some(MachineAccess::Ssh { identity_file, .. }) => identity_file,
            other => panic!("{other:?}"),
        };
        assert_eq!(key(), None);
        trust_own_settings(&session, &[ssh_key_pseudo_setting(Path::new("/keys/work"))]);
        assert_eq!(key(), Some("/keys/work".into()));
    }
}
