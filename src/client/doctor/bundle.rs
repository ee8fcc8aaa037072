//! One file with logs and state for somebody who helps, without secrets.
//!
//! Three things keep them out. Only what is listed here goes in, so no key file, ticket, sealed value, note
//! or log of an app does. Settings show their texts only under harmless keys. And all text is searched for
//! the secrets that this computer can learn, and for the usual shapes of others.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use raptor_api::request::GetAppSecrets;
use raptor_api::{AppStatus, deploy};
use raptor_machines::config::LayerName;
use raptor_store::document::{BACKUPS, CONFIG, MACHINES, MEMBERS};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::doctor::diagnosis::{Cluster, Diagnosis};
use crate::error::CommandError;
use crate::machines::machine_shell::Targets;
use crate::session::Session;
use crate::{configuration, secrets};

const MASK: &str = "***";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter values, and shorter parts of values, are common words of a log.
const VALUE_LENGTH_MIN: usize = 5;
const PART_LENGTH_MIN: usize = 8;

/// Settings whose texts are shown.
const HARMLESS: &str = "driver image modules name listen engine network link_mode parent ipv4_range region \
                        size compute_type server_type default_compute_type default_server_type enabled \
                        resolver secret token_secret token_env identity_file";

/// Sections of settings whose keys people choose.
const FREE_FORM: [&str; 6] = ["user", "env", "environment", "variables", "options", "settings"];

/// Parts of the names of values that are secret.
const SECRET_NAMES: [&str; 8] =
    ["pass", "pwd", "secret", "token", "key", "credential", "authorization", "cookie"];

/// How tickets, recovery keys and the tokens of Swarm begin.
const SECRET_STARTS: [&str; 3] = ["raptor1-", "AGE-SECRET-KEY-", "SWMTKN-"];

/// Returns the number of the cluster's secrets that could not be searched for; none if that is unknown.
pub async fn write(
    session: &Session,
    path: &Path,
    (targets, cluster): (&Targets, &Cluster),
    diagnosis: &Diagnosis,
) -> Result<Option<usize>, CommandError> {
    let mut redactor = Redactor::default();
    let unread = learn_secrets(session, targets, &mut redactor).await;
    for (name, value) in std::env::vars_os() {
        if is_secret_name(&name.to_string_lossy()) && !Path::new(&value).exists() {
            redactor.learn(&value.to_string_lossy());
        }
    }
    let document = targets.document.as_ref().unwrap_or(&Value::Null);
    let own = configuration::layer(session, LayerName::File, None).unwrap_or_default();
    let mut settings = json!({ "cluster": document[CONFIG], "this_computer": own });
    redactor.mask_settings(&mut settings, false, false);
    let apps = match targets.client() {
        Some(client) => timeout(ANSWER_TIMEOUT, client.apps()).await.ok().and_then(Result::ok),
        None => None,
    };
    let records: BTreeMap<_, _> = [MEMBERS, MACHINES, BACKUPS].map(|it| (it, &document[it])).into();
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
    let is_meant = |name: &String| cluster.only.as_ref().is_none_or(|only| only == name);
    for machine in cluster.machines.iter().filter(|it| is_meant(&it.target.name)) {
        let folder = format!("machines/{}", machine.target.name.replace(['/', ':'], "_"));
        let member = json!({ "member": machine.target.member, "links": machine.mesh });
        let sections = machine.survey.iter().filter(|(_, text)| !text.is_empty());
        let survey: Vec<String> =
            sections.map(|(name, text)| format!("=== {name}\n{text}\n")).collect();
        files.push((format!("{folder}/member.json"), member));
        files.push((format!("{folder}/survey.txt"), json!(survey.concat())));
        let logs = machine.logs.iter().filter(|(_, log)| !log.is_empty());
        files.extend(logs.map(|(file, log)| (format!("{folder}/{file}"), json!(log))));
    }
    for (_, content) in &mut files {
        redactor.redact_all(content);
    }
    let seconds = cluster.now.as_millis() / 1000;
    pack(path, &files, seconds).map_err(|error| CommandError::file("write", path, &error))?;
    Ok(unread)
}

/// Lists the fields of an app that go into a bundle. Its status also has the output of a failed task.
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

async fn learn_secrets(
    session: &Session,
    targets: &Targets,
    redactor: &mut Redactor,
) -> Option<usize> {
    let (connection, document) = (targets.connection.as_ref().ok()?, targets.document.as_ref()?);
    let asking = deploy::records(document).into_keys().map(|app| async move {
        timeout(ANSWER_TIMEOUT, connection.client.call(&GetAppSecrets { app })).await.ok()?.ok()
    });
    let of_apps: BTreeMap<String, String> =
        join_all(asking).await.into_iter().flatten().flat_map(|it| it.values).collect();
    let open = secrets::open(session, document, connection.status.cluster_id).ok();
    let mut unread = 0;
    for name in secrets::records(document).keys() {
        let here = open.as_ref().and_then(|open| open(name.as_str()).ok());
        let Some(text) = here.as_deref().or(of_apps.get(name.as_str())) else {
            unread += 1;
            continue;
        };
        // A revision's values are stored with their places.
        match serde_json::from_str::<BTreeMap<String, (String, String)>>(text) {
            Ok(values) => values.values().for_each(|(_, value)| redactor.learn(value)),
            Err(_) => redactor.learn(text),
        }
    }
    Some(unread)
}

/// Never replaces a file, or follows a link that somebody has put in its place.
fn pack(path: &Path, files: &[(String, Value)], seconds: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let written = files.iter().try_for_each(|(name, content)| {
        let text = content.as_str().map_or_else(|| format!("{content:#}\n"), str::to_owned);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(seconds);
        archive.append_data(&mut header, format!("raptor-doctor/{name}"), text.as_bytes())
    });
    written.and_then(|()| archive.into_inner()?.finish().map(drop)).inspect_err(|_| {
        let _ = std::fs::remove_file(path);
    })
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // Public keys, whose comparison is one of the checks.
    SECRET_NAMES.iter().any(|part| name.contains(part)) && name != "host_keys"
}

#[derive(Default)]
struct Redactor {
    /// With their lengths: a long one goes first, or the rest of it would stay.
    known: BTreeSet<(usize, String)>,
}

impl Redactor {
    fn learn(&mut self, secret: &str) {
        let is_gap = |it: char| it.is_whitespace() || "=:@,;&?\"'".contains(it);
        let parts = secret.split(is_gap).filter(|part| part.len() >= PART_LENGTH_MIN);
        let lines = secret.lines().map(str::trim).filter(|line| line.len() >= VALUE_LENGTH_MIN);
        for text in lines.chain(parts) {
            // As it is, and as a log quotes it.
            let forms = [text.to_owned(), text.replace('\\', "\\\\").replace('"', "\\\"")];
            self.known.extend(forms.map(|form| (form.len(), form)));
        }
    }

    fn mask_settings(&mut self, value: &mut Value, is_harmless: bool, is_free_form: bool) {
        match value {
            Value::Object(fields) => {
                for (key, field) in fields {
                    let is_harmless = HARMLESS.split(' ').any(|known| known == key);
                    let is_free_form = is_free_form || FREE_FORM.contains(&key.as_str());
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

    fn redact(&self, text: &str) -> String {
        // Shapes come first: a mask in the middle of one would hide it.
        let mut text = without_shapes(text);
        for (_, secret) in self.known.iter().rev() {
            if text.contains(secret) {
                text = text.replace(secret, MASK);
            }
        }
        text
    }
}

/// Keys of raptor's own that name a secret or a check, and hold none.
fn is_own_key(key: &str) -> bool {
    ["secret", "token_secret", "token_env", "recovery_key"].contains(&key)
}

/// Masks private keys, tickets, the logins and queries of URLs, and the rest of a line after `password=`.
fn without_shapes(text: &str) -> String {
    let (mut clean, mut is_in_key) = (String::new(), false);
    for line in text.split_inclusive('\n') {
        let end = if line.ends_with('\n') { "\n" } else { "" };
        if is_in_key || line.contains("PRIVATE KEY-----") {
            is_in_key = !line.contains("-----END");
            clean.extend([MASK, end]);
            continue;
        }
        let (line, is_cut) = match secret_value(line) {
            Some(start) => (&line[..start], true),
            None => (line, false),
        };
        clean.extend(line.split_inclusive(char::is_whitespace).map(without_secret_word));
        if is_cut {
            clean.extend([MASK, end]);
        }
    }
    clean
}

/// Where the value of the first secret name begins. Its end cannot be known.
fn secret_value(line: &str) -> Option<usize> {
    let is_gap = |it: char| !it.is_alphanumeric() && !"_-".contains(it);
    line.match_indices(['=', ':', ' ']).find_map(|(place, sign)| {
        let before = line[..place].trim_end_matches(['"', '\'', '\\', ' ']);
        let name = before.rsplit(is_gap).next()?;
        let is_secret = match sign {
            " " => {
                ["Bearer", "-u", "--user"].contains(&name)
                    || (name.starts_with("--") && is_secret_name(name))
            }
            // The path of a module in a line of the log.
            ":" if before[..before.len() - name.len()].ends_with("::") => false,
            _ => is_secret_name(name) && !line[place..].starts_with("::"),
        };
        is_secret.then_some(place + 1)
    })
}

fn without_secret_word(word: &str) -> String {
    let space = &word[word.trim_end().len()..];
    if let Some(start) = SECRET_STARTS.iter().filter_map(|start| word.find(start)).min() {
        return format!("{}{MASK}{space}", without_secret_word(&word[..start]));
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
