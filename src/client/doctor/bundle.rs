//! Writes the support bundle: an archive of logs and cluster state that contains no secrets.
//!
//! Three measures keep secrets out:
//!
//! - Only what this module lists goes in. That excludes key files, tickets, sealed (encrypted)
//!   values, notes and the logs of apps.
//! - String values in the settings are masked unless their key is known to be harmless.
//! - All text is searched for the secrets that this host can read, and for common secret patterns.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use raptor_api::request::GetAppSecrets;
use raptor_machines::config::LayerName;
use raptor_model::ClusterRecords;
use raptor_model::sections::{BACKUPS_SECTION, MACHINES_SECTION, MEMBERS_SECTION};
use raptor_planner::services::status::AppStatus;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::doctor::AGENT_TIMEOUT;
use crate::doctor::diagnosis::Diagnosis;
use crate::doctor::diagnosis::evidence::ClusterEvidence;
use crate::error::CommandError;
use crate::machines::machine_shell::Targets;
use crate::session::Session;
use crate::{configuration, secrets};

const MASK: &str = "***";

/// The length in bytes of the shortest secret that is masked. Shorter values are common words in a
/// log.
const MIN_SECRET_LENGTH: usize = 5;

/// The length in bytes of the shortest part of a secret that is masked on its own.
const MIN_PART_LENGTH: usize = 8;

/// The keys of the settings whose string values are not masked, separated by spaces.
const HARMLESS_KEYS: &str = "driver image modules name listen engine network link_mode parent ipv4_range region \
                        size compute_type server_type default_compute_type default_server_type enabled \
                        resolver secret token_secret token_env identity_file";

/// The sections of the settings in which users choose the keys. Strings and numbers in them are
/// always masked.
const FREE_FORM_SECTIONS: [&str; 6] =
    ["user", "env", "environment", "variables", "options", "settings"];

/// Substrings that mark the name of a variable or option as that of a secret.
const SECRET_NAMES: [&str; 8] =
    ["pass", "pwd", "secret", "token", "key", "credential", "authorization", "cookie"];

/// The prefixes of join tickets, recovery keys and Docker Swarm tokens.
const SECRET_PREFIXES: [&str; 3] = ["raptor1-", "AGE-SECRET-KEY-", "SWMTKN-"];

/// Writes the support bundle to `path` as a gzipped tar archive.
///
/// Returns how many of the cluster's secrets could not be read, and so could not be masked by
/// value. Returns `None` if that number is unknown.
///
/// # Errors
///
/// Fails if `path` already exists or cannot be written.
pub async fn write(
    session: &Session,
    path: &Path,
    targets: &Targets,
    cluster: &ClusterEvidence,
    diagnosis: &Diagnosis,
) -> Result<Option<usize>, CommandError> {
    let mut redactor = Redactor::default();
    let unread = learn_secrets(session, targets, &mut redactor).await;
    for (name, value) in std::env::vars_os() {
        if is_secret_name(&name.to_string_lossy()) && !Path::new(&value).exists() {
            redactor.learn(&value.to_string_lossy());
        }
    }

    let nothing = ClusterRecords::default();
    let document = targets.document.as_ref().unwrap_or(&nothing);
    let own = configuration::read_layer(session, LayerName::File, None).unwrap_or_default();
    let mut settings = json!({ "cluster": document.config(), "this_computer": own });
    redactor.mask_settings(&mut settings, false, false);

    let apps = match targets.client() {
        Some(client) => timeout(AGENT_TIMEOUT, client.apps()).await.ok().and_then(Result::ok),
        None => None,
    };
    let records: BTreeMap<_, _> = [MEMBERS_SECTION, MACHINES_SECTION, BACKUPS_SECTION]
        .map(|section| (section, &document.raw()[section]))
        .into();
    let mut files = vec![
        ("doctor.json".to_owned(), json!(diagnosis)),
        ("status.json".to_owned(), json!(cluster.status)),
        (
            "apps.json".to_owned(),
            json!(apps.map(|apps| apps.iter().map(app_state).collect::<Vec<_>>())),
        ),
        ("records.json".to_owned(), json!(records)),
        ("settings.json".to_owned(), settings),
    ];

    let is_selected = |name: &String| cluster.only.as_ref().is_none_or(|only| only == name);
    for machine in cluster.machines.iter().filter(|machine| is_selected(&machine.target.name)) {
        let directory = format!("machines/{}", machine.target.name.replace(['/', ':'], "_"));
        let member = json!({ "member": machine.target.member, "links": machine.mesh });
        let sections = machine.survey.iter().filter(|(_, text)| !text.is_empty());
        let survey: Vec<String> =
            sections.map(|(name, text)| format!("=== {name}\n{text}\n")).collect();
        files.push((format!("{directory}/member.json"), member));
        files.push((format!("{directory}/survey.txt"), json!(survey.concat())));
        let logs = machine.logs.iter().filter(|(_, log)| !log.is_empty());
        files.extend(logs.map(|(file, log)| (format!("{directory}/{file}"), json!(log))));
    }

    for (_, content) in &mut files {
        redactor.redact_all(content);
    }
    let seconds = cluster.now.as_millis() / 1000;
    write_archive(path, &files, seconds)
        .map_err(|error| CommandError::file_operation("write", path, &error))?;
    Ok(unread)
}

/// Returns the fields of an app that go into a bundle. The full status also has the output of
/// failed tasks.
fn app_state(app: &AppStatus) -> Value {
    json!({
        "app": app.app,
        "nodes": app.nodes,
        "desired": app.desired,
        "revision": app.revision,
        "state": app.state,
        "is_settled": app.is_settled,
        "error": app.error,
        "services": app.services,
        "volumes": app.volumes,
        "problems": app.problems,
    })
}

/// Gives `redactor` the value of every secret that this host can read. Returns the number of
/// unreadable secrets, or `None` if the cluster's document is unavailable.
async fn learn_secrets(
    session: &Session,
    targets: &Targets,
    redactor: &mut Redactor,
) -> Option<usize> {
    let connection = targets.connection.as_ref().ok()?;
    let document = targets.document.as_ref()?;

    let requests = document.deployed_apps().into_keys().map(|app| async move {
        timeout(AGENT_TIMEOUT, connection.client.call(&GetAppSecrets { app })).await.ok()?.ok()
    });
    let app_secrets: BTreeMap<String, String> = join_all(requests)
        .await
        .into_iter()
        .flatten()
        .flat_map(|response| response.values)
        .collect();
    let open = secrets::decryptor(session, document, connection.status.cluster_id).ok();

    let mut unread = 0;
    for name in document.secrets().keys() {
        let decrypted = open.as_ref().and_then(|open| open(name.as_str()).ok());
        let Some(text) = decrypted.as_deref().or(app_secrets.get(name.as_str())) else {
            unread += 1;
            continue;
        };
        // A revision's secret is a JSON object, in which each value is paired with its location.
        match serde_json::from_str::<BTreeMap<String, (String, String)>>(text) {
            Ok(values) => values.values().for_each(|(_, value)| redactor.learn(value)),
            Err(_) => redactor.learn(text),
        }
    }
    Some(unread)
}

/// Writes `files` into a new archive, with `modified_s` (Unix time) as their modification time.
///
/// This never replaces an existing file, and never follows a symbolic link at `path`.
fn write_archive(path: &Path, files: &[(String, Value)], modified_s: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let written = files.iter().try_for_each(|(name, content)| {
        let text = content.as_str().map_or_else(|| format!("{content:#}\n"), str::to_owned);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(modified_s);
        archive.append_data(&mut header, format!("raptor-doctor/{name}"), text.as_bytes())
    });
    written.and_then(|()| archive.into_inner()?.finish().map(drop)).inspect_err(|_| {
        let _ = std::fs::remove_file(path);
    })
}

/// Returns whether the name of a variable, option or field suggests that its value is secret.
fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // Host keys are public, and comparing them is one of the checks.
    SECRET_NAMES.iter().any(|part| name.contains(part)) && name != "host_keys"
}

/// Masks known secrets and common secret patterns in text and JSON.
#[derive(Default)]
struct Redactor {
    /// The strings to mask, each with its length. Longer strings are masked first, because masking
    /// a shorter string inside one would leave the rest visible.
    known: BTreeSet<(usize, String)>,
}

impl Redactor {
    /// Adds each line and each long part of `secret` to the strings that are masked.
    fn learn(&mut self, secret: &str) {
        let is_separator =
            |character: char| character.is_whitespace() || "=:@,;&?\"'".contains(character);
        let parts = secret.split(is_separator).filter(|part| part.len() >= MIN_PART_LENGTH);
        let lines = secret.lines().map(str::trim).filter(|line| line.len() >= MIN_SECRET_LENGTH);
        for text in lines.chain(parts) {
            // Mask both the plain form and the escaped form that logs use.
            let forms = [text.to_owned(), text.replace('\\', "\\\\").replace('"', "\\\"")];
            self.known.extend(forms.map(|form| (form.len(), form)));
        }
    }

    /// Masks the settings in `value` that are not known to be harmless, and learns them as secrets.
    /// The flags describe the key under which `value` is stored.
    fn mask_settings(&mut self, value: &mut Value, is_harmless: bool, is_free_form: bool) {
        match value {
            Value::Object(fields) => {
                for (key, field) in fields {
                    let is_harmless = HARMLESS_KEYS.split(' ').any(|known| known == key);
                    let is_free_form = is_free_form || FREE_FORM_SECTIONS.contains(&key.as_str());
                    self.mask_settings(field, is_harmless, is_free_form);
                }
            }
            Value::Array(items) => {
                for item in items {
                    self.mask_settings(item, is_harmless, is_free_form);
                }
            }
            Value::String(text) if is_free_form || !is_harmless => {
                self.learn(&std::mem::replace(text, MASK.to_owned()));
            }
            Value::Number(_) if is_free_form => *value = MASK.into(),
            _ => {}
        }
    }

    /// Masks the secrets in every string inside `value`, and all strings whose key suggests a
    /// secret.
    fn redact_all(&self, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (key, field) in fields {
                    if field.is_string() && is_secret_name(key) && !is_own_key(key) {
                        *field = MASK.into();
                    }
                    self.redact_all(field);
                }
            }
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_all(item)),
            Value::String(text) => *text = self.redact(text),
            _ => {}
        }
    }

    /// Returns `text` with secret patterns and known secrets masked.
    fn redact(&self, text: &str) -> String {
        // Patterns come first, because a mask in the middle of a pattern would hide it.
        let mut text = mask_secret_patterns(text);
        for (_, secret) in self.known.iter().rev() {
            if text.contains(secret) {
                text = text.replace(secret, MASK);
            }
        }
        text
    }
}

/// Returns whether `key` is one of raptor's own keys that names a secret or a check, but contains
/// no secret.
fn is_own_key(key: &str) -> bool {
    ["secret", "token_secret", "token_env", "recovery_key"].contains(&key)
}

/// Masks private keys, tickets, the logins and queries of URLs, and the rest of a line after
/// `password=`.
fn mask_secret_patterns(text: &str) -> String {
    let mut clean = String::new();
    let mut is_in_key = false;
    for line in text.split_inclusive('\n') {
        let end = if line.ends_with('\n') { "\n" } else { "" };
        if is_in_key || line.contains("PRIVATE KEY-----") {
            is_in_key = !line.contains("-----END");
            clean.extend([MASK, end]);
            continue;
        }
        let (line, is_cut) = match secret_value_offset(line) {
            Some(start) => (&line[..start], true),
            None => (line, false),
        };
        clean.extend(line.split_inclusive(char::is_whitespace).map(mask_word));
        if is_cut {
            clean.extend([MASK, end]);
        }
    }
    clean
}

/// Returns the byte offset in `line` of the first value that follows a secret name, such as
/// `password=`. The end of that value cannot be known.
fn secret_value_offset(line: &str) -> Option<usize> {
    let is_separator = |character: char| !character.is_alphanumeric() && !"_-".contains(character);
    line.match_indices(['=', ':', ' ']).find_map(|(offset, sign)| {
        let before = line[..offset].trim_end_matches(['"', '\'', '\\', ' ']);
        let name = before.rsplit(is_separator).next()?;
        let is_secret = match sign {
            " " => {
                ["Bearer", "-u", "--user"].contains(&name)
                    || (name.starts_with("--") && is_secret_name(name))
            }
            // This is a Rust module path in a log line, such as `raptor_agent::secrets:`.
            ":" if before[..before.len() - name.len()].ends_with("::") => false,
            _ => is_secret_name(name) && !line[offset..].starts_with("::"),
        };
        if is_secret { Some(offset + 1) } else { None }
    })
}

/// Masks `word` if it contains a ticket or key, and masks the credentials and query of a URL.
fn mask_word(word: &str) -> String {
    let space = &word[word.trim_end().len()..];
    if let Some(start) = SECRET_PREFIXES.iter().filter_map(|start| word.find(start)).min() {
        return format!("{}{MASK}{space}", mask_word(&word[..start]));
    }
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (login, rest) = rest.rsplit_once('@').map_or(("", rest), |(_, rest)| ("***@", rest));
    match rest.split_once('?') {
        Some((rest, _)) => format!("{scheme}://{login}{rest}?{MASK}{space}"),
        None => format!("{scheme}://{login}{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_of_the_usual_shapes_are_masked_without_being_known() {
        for text in [
            "join raptor1-hidden now",
            "key AGE-SECRET-KEY-1hidden",
            "url=\"https://ann:hidden@example.org/a\"",
            "https://ann:hid@den/hidden@example.org/a",
            "https://example.org/a?sig=hidden b",
            "DB_PASSWORD=two hidden words",
            r#"body="{\"api_token\": \"hidden\"}""#,
            "Authorization: Basic hidden",
            "sent Bearer hidden",
            "run --password hidden",
            "password = 'hidden'",
            "curl -u me:hidden",
            "join SWMTKN-1-hidden",
            "a\n-----BEGIN OPENSSH PRIVATE KEY-----\nhidden\n-----END OPENSSH PRIVATE KEY-----\nb",
        ] {
            let clean = Redactor::default().redact(text);
            assert!(!clean.contains("hidden") && clean.contains(MASK), "{clean}");
        }
        let plain = "WARN raptor_agent::secrets: é link up node=r4 url=https://example.org/a\n\
                     INFO raptor_mesh::token_ring::lap: ok\n";
        assert_eq!(Redactor::default().redact(plain), plain);
    }

    #[test]
    fn known_values_are_masked_in_parts_and_quoted_but_short_words_stay() {
        let mut redactor = Redactor::default();
        for secret in ["up", "first-line\nid second-part", "a\"b\\cd"] {
            redactor.learn(secret);
        }
        let clean = redactor.redact(r#"link up first-line, second-part "a\"b\\cd""#);
        assert_eq!(clean, r#"link up ***, *** "***""#);
    }

    #[test]
    fn setting_is_masked_unless_it_is_known_to_be_harmless() {
        let mut settings = json!({
            "compute_types": {"a": {"driver": "docker", "later": "hidden-1", "count": 2}},
            "user": {"name": "hidden-2", "pin": 1234},
        });
        let mut redactor = Redactor::default();
        redactor.mask_settings(&mut settings, false, false);
        let expected = json!({
            "compute_types": {"a": {"driver": "docker", "later": MASK, "count": 2}},
            "user": {"name": MASK, "pin": MASK},
        });
        assert_eq!(settings, expected);
        assert_eq!(redactor.redact("hidden-1 hidden-2"), "*** ***");
    }

    #[test]
    fn bundle_has_no_output_of_a_failed_task() {
        let app = json!({
            "app": "shop", "nodes": [], "desired": "a", "revision": "a", "state": "failed",
            "services": [], "log": ["hidden"],
        });
        let state = app_state(&serde_json::from_value(app).unwrap());
        assert_eq!(state["state"], "failed");
        assert!(!state.to_string().contains("hidden"));
    }
}
