//! Shows what others have written into the document and asks for trust, before a command acts on it.
//!
//! [`configuration::loaded`] leaves out what is not trusted. So a command that forgets to ask is safe.

use std::path::{Path, PathBuf};

use raptor_api::fields;
use raptor_machines::config::load::{accept, merge, strip};
use raptor_machines::config::trust::{self, Setting};
use raptor_machines::config::{AcceptConfig, Home, LoadedConfig};
use raptor_machines::executor::create::sibling_home;
use raptor_machines::executor::machine_records::machines;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::initialise;
use raptor_model::shell::hint_argument;
use raptor_model::{FieldChange, HookEvent, MachineAccess, MachineRecords};
use serde_json::{Value, json};

use crate::configuration::{self, DOCUMENT_KEY};
use crate::confirm::confirm;
use crate::connect::contexts::{Contexts, read_contexts};
use crate::connect::endpoint::Endpoint;
use crate::error::{CommandError, ErrorKind, with_causes};
use crate::session::Session;

/// A longer value would push the others off the screen.
const SHOWN_BYTES_MAX: usize = 4000;

/// The hooks that run where a machine is added from.
pub(crate) const LOCAL_EVENTS: [HookEvent; 3] =
    [HookEvent::AfterStartInstance, HookEvent::AfterSlave, HookEvent::AfterAssimilate];

/// The settings in the document's `layer` that this computer has not written or confirmed, and that differ
/// from its own.
pub fn untrusted(session: &Session, layer: &Value) -> Result<Vec<Setting>, CommandError> {
    let mut settings = unknown(session, trust::settings(layer));
    if !settings.is_empty() {
        let own = configuration::load(session, None)?;
        settings.retain(|Setting { path, value }| {
            let before = path.find(&own).unwrap_or(&Value::Null);
            let mut after = before.clone();
            merge(&mut after, value);
            strip(&after) != strip(before)
        });
    }
    Ok(settings)
}

fn unknown(session: &Session, mut settings: Vec<Setting>) -> Vec<Setting> {
    let trusted = trust::trusted(&Home::new(&session.home));
    settings.retain(|setting| !trusted.contains(&setting.digest()));
    settings
}

/// True if this home's own agent acts on `document` without asking, so that a question would protect nothing.
/// A document can claim any id, so the command must also have no way to another cluster.
pub(crate) fn is_obeyed(session: &Session, document: &Value) -> bool {
    let home = Home::new(&session.home);
    let own = initialise::load(&home).ok().filter(|(_, machine)| !machine.evicted);
    let Some(genesis) = own.and_then(|(_, machine)| machine.genesis) else { return false };
    let knows_no_other = |known: Contexts| known.contexts.keys().all(|name| *name == genesis.name);
    fields::cluster_id().get(document) == Some(genesis.cluster_id())
        && session.connect.is_none()
        && read_contexts(session).is_ok_and(knows_no_other)
        && accept(&home).and(accept(&sibling_home(&home))) == AcceptConfig::default()
}

/// The configuration, after the user has trusted those settings of `document` that the command uses.
pub async fn confirmed(
    session: &Session,
    document: Option<&Value>,
    is_used: impl Fn(&Setting) -> bool,
) -> Result<LoadedConfig, CommandError> {
    if let Some(document) = document.filter(|document| !is_obeyed(session, document)) {
        let mut settings = untrusted(session, &document[DOCUMENT_KEY])?;
        settings.retain(is_used);
        if !settings.is_empty() {
            // Invalid values are ignored, and must not stop a command.
            let problems = configuration::problems(session, document)?;
            let faults = problems.iter().filter(|problem| problem.is_fault());
            for ignored in faults.filter_map(|fault| fault.mend.as_ref()) {
                settings.retain(|setting| setting.path.relative_to(ignored.path()).is_none());
            }
        }
        ask(session, settings).await?;
    }
    configuration::loaded(session, document)
}

/// Fails unless the user trusts all `settings`.
pub async fn ask(session: &Session, settings: Vec<Setting>) -> Result<(), CommandError> {
    let settings = unknown(session, settings);
    if settings.is_empty() {
        return Ok(());
    }
    let why = "this command would act on settings that were not written on this computer";
    let risk = "they can run programs here, or use your files and credentials";
    let digests: Vec<String> = settings.iter().map(Setting::digest).collect();
    let refusal =
        "`raptor config log` says who wrote a setting, and `raptor config unset PATH` removes it";
    if !session.ui.is_interactive() {
        let error = CommandError::config(format!("{why}; {risk}"));
        let hint = format!(
            "if you trust them, run `raptor config trust {}`; --yes does not do that. {refusal}",
            digests.join(" ")
        );
        return Err(settings
            .iter()
            .map(shown)
            .fold(error, CommandError::with_detail)
            .with_local_hint(hint));
    }
    session.alert(&format!("warning: {why}; {risk}:"));
    for setting in &settings {
        session.alert(&format!("  {}", shown(setting)));
    }
    let asked = Session { yes: false, ..session.clone() };
    confirm(&asked, "trust them on this computer")
        .await
        .map_err(|it| it.with_local_hint(refusal))?;
    add(session, digests)
}

fn shown(Setting { path, value }: &Setting) -> String {
    match value.to_string() {
        text if text.len() <= SHOWN_BYTES_MAX => format!("{path} = {text}"),
        text => format!(
            "{path} has {} bytes; `raptor config get {}` prints them",
            text.len(),
            hint_argument(path)
        ),
    }
}

pub fn add(session: &Session, digests: Vec<String>) -> Result<(), CommandError> {
    trust::remember(&Home::new(&session.home), digests)
        .map_err(|error| CommandError::caused(ErrorKind::User, &error))
}

/// Trusts what the user has written. The command goes on if that cannot be stored.
pub fn remember(session: &Session, settings: &[Setting]) {
    let digests = settings.iter().filter(|_| !session.dry_run).map(Setting::digest);
    if let Err(error) = trust::remember(&Home::new(&session.home), digests) {
        session
            .note(&format!("warning: later commands will ask for trust: {}", with_causes(&error)));
    }
}

/// Trusts the settings that the user's `changes` make of the document's `layer`. A change of one key does not
/// vouch for the rest of an entry that somebody else wrote.
pub fn remember_changes(
    session: &Session,
    layer: &Value,
    changes: &[FieldChange],
) -> Result<(), CommandError> {
    let after = |mut layer: Value| {
        for change in changes {
            // The caller has validated them.
            let _ = change.apply(&mut layer);
        }
        trust::settings(&layer)
    };
    let written = after(layer.clone());
    let mut own = after(trust::without(layer, &untrusted(session, layer)?));
    own.retain(|setting| written.contains(setting));
    remember(session, &own);
    Ok(())
}

/// Whether a driver may get the setting.
pub(crate) fn is_for_drivers(setting: &Setting) -> bool {
    match setting.section() {
        "compute_types" => true,
        "modules" => setting.value["kind"] != "provisioning",
        _ => false,
    }
}

/// Whether the setting is needed to list or reach the machines in `document`.
pub(crate) fn is_for_machines(document: &Value, setting: &Setting) -> bool {
    let has_machines = |name: &str| {
        // Vagrant also gets the settings of Docker.
        name == "docker" || machines(document).values().any(|it| it.compute_type == name)
    };
    setting.section() == "ssh"
        || (is_for_drivers(setting) && setting.name().is_none_or(has_machines))
}

/// Whether adding a machine may use the setting. That includes all that are added to raptor later.
pub(crate) fn is_for_adding(setting: &Setting) -> bool {
    match setting.section() {
        "backup" => false,
        "hooks" => setting.value["event"]
            .as_str()
            .is_none_or(|event| LOCAL_EVENTS.iter().any(|local| local.name() == event)),
        // Only raptor's own program has a target.
        "artefacts" => setting.value.get("target").is_some(),
        _ => true,
    }
}

/// That the user has logged in to machines with this SSH key.
pub fn ssh_key(file: &Path) -> Setting {
    Setting::new(&["identity_file"], json!(file.to_string_lossy()))
}

/// The SSH keys with which this computer has reached members.
pub fn known_keys(session: &Session) -> impl Iterator<Item = PathBuf> {
    // If the list cannot be read, the search for the agent has reported it.
    let contexts = read_contexts(session).unwrap_or_default();
    let endpoints = contexts.contexts.into_values().flat_map(|context| context.connections);
    endpoints.filter_map(|endpoint| match endpoint {
        Endpoint::Ssh(ssh) => ssh.identity_file,
        _ => None,
    })
}

/// The machines in `document`. They name no key file that the user has not given to raptor here.
pub fn machine_records(session: &Session, document: &Value) -> MachineRecords {
    let home = Home::new(&session.home);
    let mut trusted = trust::trusted(&home);
    let used = known_keys(session).chain([spawned_key_file(&home)]);
    trusted.extend(used.map(|file| ssh_key(&file).digest()));
    let mut records = machines(document);
    for record in records.values_mut() {
        if let Some(MachineAccess::Ssh { identity_file, .. }) = &mut record.access {
            identity_file.take_if(|file| !trusted.contains(&ssh_key(file).digest()));
        }
    }
    records
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn computer() -> (TempDir, Session) {
        let home = tempfile::tempdir().unwrap();
        let session = Session::new(home.path());
        (home, session)
    }

    fn set(path: &str, value: Value) -> [FieldChange; 1] {
        [FieldChange::Set { path: path.parse().unwrap(), value }]
    }

    #[test]
    fn command_that_does_not_ask_gets_no_untrusted_setting() {
        let (_home, session) = computer();
        let document = json!({"config": {
            "hooks": {"x": {"event": "after_slave", "command": "id"}},
            "compute_types": {"docker": {"program": "/tmp/x"}, "hetzner": {"api": "https://example.org"}},
            "ssh": {"options": {"ProxyCommand": "id"}},
            "backup": {"keep": 1, "targets": {"x": {"url": "/tmp/x"}}},
            "artefacts": {"x": {"sha256": "0".repeat(64), "bytes": 1, "target": "armv7", "version": "1"}},
            "spawn": {"concurrent": 3},
        }});
        assert_eq!(configuration::problems(&session, &document).unwrap(), []);
        let mut expected = configuration::loaded(&session, None).unwrap().config;
        expected.spawn.concurrent = 3;
        assert_eq!(configuration::loaded(&session, Some(&document)).unwrap().config, expected);
    }

    #[test]
    fn own_write_vouches_for_nothing_that_others_wrote() {
        let (_home, session) = computer();
        let is_trusted =
            |hook: &Value| untrusted(&session, &json!({"hooks": {"x": hook}})).unwrap().is_empty();
        let mut hook = json!({"event": "after_slave", "command": "id"});
        let layer = json!({"hooks": {"x": hook}});
        remember_changes(&session, &layer, &set("hooks.x.predicate", json!("false"))).unwrap();
        hook["predicate"] = json!("false");
        assert!(!is_trusted(&hook));
        remember_changes(&session, &layer, &set("hooks.x", hook.clone())).unwrap();
        assert!(is_trusted(&hook));
        assert!(!is_trusted(&layer["hooks"]["x"]), "somebody has removed the predicate");
        let layer = json!({"hooks": {"x": hook}});
        remember_changes(&session, &layer, &set("hooks.x.command", json!("w"))).unwrap();
        hook["command"] = json!("w");
        assert!(is_trusted(&hook));
        let defaults =
            json!({"default_server_type": "headless", "ssh": {"connect_timeout_ms": 60_000}});
        assert_eq!(untrusted(&session, &defaults).unwrap(), []);
    }

    #[test]
    fn machine_record_cannot_choose_a_key_file() {
        let (_home, session) = computer();
        let document = json!({"machines": {"a".repeat(16): {
            "name": "a", "compute_type": "adopted", "server_type": "", "created_at": "2026-01-01T00:00:00Z",
            "access": {"kind": "ssh", "destination": "root@a", "identity_file": "/keys/work"},
        }}});
        let key = || match machine_records(&session, &document).pop_first().unwrap().1.access {
            Some(MachineAccess::Ssh { identity_file, .. }) => identity_file,
            other => panic!("{other:?}"),
        };
        assert_eq!(key(), None);
        remember(&session, &[ssh_key(Path::new("/keys/work"))]);
        assert_eq!(key(), Some("/keys/work".into()));
    }
}
