//! Sealed values: the parts of a revision that are stored encrypted, so that only the members that
//! run the service can read them (`docs/internals/security.md`).
//!
//! `raptor deploy` replaces each such value with `sealed://ID`, and stores all values of one
//! service together as one secret. Plans and fingerprints use only the ids, so they need no key.

use std::collections::BTreeMap;

use crate::app_names::ServiceName;
use crate::service::{
    AppSpec, HealthTest, Mount, MountSource, PORT_VARIABLE, Runtime, SECRET_REFERENCE, ServiceSpec,
};

/// The prefix of the placeholder `sealed://ID`, which stands for an encrypted value in a revision.
pub const SEALED_REFERENCE: &str = "sealed://";

/// The flags of `docker run` that take free text, which may contain a secret such as the token of a
/// log server.
const FREE_TEXT_FLAGS: [&str; 2] = ["--log-opt=", "--annotation="];

/// The sealed values of one service, by id. Each entry has the value's place in the app and its
/// plain text.
pub type SealedValues = BTreeMap<String, (String, String)>;

impl AppSpec {
    /// Replaces the sensitive values of the services that `is_selected` accepts with placeholders.
    /// Returns the original values by service name, for the caller to encrypt.
    ///
    /// `id_of` computes the id of a value from its place and its text. It must be impossible to
    /// compute without a key.
    pub fn seal(
        &mut self,
        is_selected: impl Fn(&ServiceName) -> bool,
        id_of: impl Fn(&str, &str) -> String,
    ) -> BTreeMap<ServiceName, SealedValues> {
        let seal = |place: String, text: &mut String, values: &mut SealedValues| {
            let id = id_of(&place, text);
            let reference = format!("{SEALED_REFERENCE}{id}");
            values.insert(id, (place, std::mem::replace(text, reference)));
        };

        let mut volume_values: BTreeMap<&str, SealedValues> = BTreeMap::new();
        for (key, volume) in &mut self.volumes {
            let options = volume.driver_options.iter_mut();
            for (name, text) in options.filter(|(_, text)| !text.starts_with(SEALED_REFERENCE)) {
                seal(format!("volume {key} {name}"), text, volume_values.entry(key).or_default());
            }
        }

        let mut by_service = BTreeMap::new();
        for (name, service) in self.services.iter_mut().filter(|(name, _)| is_selected(name)) {
            let mounted =
                service.mounts.iter().filter_map(|mount| volume_values.get(mount.volume()?));
            let mut values: SealedValues = mounted.flat_map(Clone::clone).collect();
            let is_process = service.runtime == Runtime::Process;
            for (place, text) in sensitive_strings(service) {
                // The planner must still see whether a process listens on an assigned port.
                let has_port = is_process && text.contains(PORT_VARIABLE);
                seal(format!("service {name} {place}"), text, &mut values);
                if has_port {
                    text.extend([" ", PORT_VARIABLE]);
                }
            }
            if !values.is_empty() {
                by_service.insert(name.clone(), values);
            }
        }
        by_service
    }

    /// Masks the sensitive values of the unsealed `service` in a runtime's error message, which all
    /// members receive.
    ///
    /// Single words are kept, because an error such as "pyhton: not found" must name the command.
    pub fn redact(&self, service: &ServiceName, mut error: String) -> String {
        if error.is_empty() {
            return error;
        }
        let Some(mut service) = self.services.get(service).cloned() else { return error };

        let options = self.volumes.values().flat_map(|volume| volume.driver_options.values());
        let texts = sensitive_strings(&mut service).into_iter().map(|(_, text)| &*text);
        for text in texts.chain(options).map(|text| text.trim()) {
            if let Some((program, _)) = text.split_once(' ') {
                error = error.replace(text, &format!("{program} ***"));
            }
            for assignment in text.split([',', ' ']) {
                if let Some((key, value)) = assignment.split_once('=')
                    && !value.is_empty()
                {
                    error = error.replace(assignment, &format!("{key}=***"));
                }
            }
        }
        error
    }

    /// Replaces the placeholders of `service` with their original values.
    ///
    /// `secret` is the decrypted value of the secret that [`ServiceSpec::sealed`] names. If it is
    /// malformed or lacks a value, the service stays marked as sealed.
    pub fn unseal(&mut self, service: &ServiceName, secret: &str) {
        let Ok(values) = serde_json::from_str::<SealedValues>(secret) else { return };
        let Some(service) = self.services.get_mut(service) else { return };

        let mut is_complete = true;
        let mounted: Vec<&str> = service.mounts.iter().filter_map(Mount::volume).collect();
        for (key, volume) in &mut self.volumes {
            if !mounted.contains(&key.as_str()) {
                continue;
            }
            for text in volume.driver_options.values_mut() {
                is_complete &= unseal(text, &values);
            }
        }
        for (_, text) in sensitive_strings(service) {
            is_complete &= unseal(text, &values);
        }

        if is_complete {
            service.sealed = None;
        }
    }
}

/// Replaces `text` with its original value if it is a placeholder. Returns `false` if `values`
/// lacks that value.
fn unseal(text: &mut String, values: &SealedValues) -> bool {
    let Some(reference) = text.strip_prefix(SEALED_REFERENCE) else { return true };
    let Some((_, value)) = reference.split(' ').next().and_then(|id| values.get(id)) else {
        return false;
    };

    text.clone_from(value);
    true
}

/// Returns every string of `service` that only its tasks need to know, each with a description of
/// its place.
///
/// This is not limited to strings that come from variables, because users also write passwords
/// directly into the Compose file.
fn sensitive_strings(service: &mut ServiceSpec) -> Vec<(String, &mut String)> {
    fn words<'t>(place: &str, words: &'t mut [String]) -> Vec<(String, &'t mut String)> {
        words
            .iter_mut()
            .enumerate()
            .map(|(index, word)| (format!("{place} {index}"), word))
            .collect()
    }
    fn pairs<'t>(
        place: &str,
        pairs: &'t mut BTreeMap<String, String>,
    ) -> Vec<(String, &'t mut String)> {
        pairs.iter_mut().map(|(key, value)| (format!("{place} {key}"), value)).collect()
    }

    let mut texts = pairs("environment", &mut service.environment);
    texts.retain(|(_, text)| !text.starts_with(SECRET_REFERENCE));
    texts.extend(pairs("label", &mut service.labels));
    texts.extend(words("command", service.command.as_deref_mut().unwrap_or_default()));
    texts.extend(words("entrypoint", service.entrypoint.as_deref_mut().unwrap_or_default()));

    match &mut service.healthcheck.test {
        HealthTest::Command(command) => texts.extend(words("healthcheck", command)),
        HealthTest::Shell(text) | HealthTest::Http(text) => {
            texts.push(("healthcheck".to_owned(), text));
        }
        HealthTest::Default | HealthTest::Disabled => {}
    }

    for (stage, commands) in [
        ("pre_start", &mut service.pre_start),
        ("post_start", &mut service.post_start),
        ("pre_stop", &mut service.pre_stop),
    ] {
        for (index, hook) in commands.iter_mut().enumerate() {
            texts.extend(words(&format!("{stage} {index} command"), &mut hook.command));
            let variables = pairs(&format!("{stage} {index} environment"), &mut hook.environment);
            texts.extend(
                variables.into_iter().filter(|(_, text)| !text.starts_with(SECRET_REFERENCE)),
            );
        }
    }

    for mount in &mut service.mounts {
        if let MountSource::Inline { text, .. } = &mut mount.source {
            texts.push((format!("config {}", mount.target), text));
        }
    }

    let is_free_text = |option: &&mut String| {
        FREE_TEXT_FLAGS.iter().chain([&SEALED_REFERENCE]).any(|start| option.starts_with(start))
    };
    let options = service.engine_options.iter_mut().filter(is_free_text);
    texts.extend(options.map(|option| ("option".to_owned(), option)));
    texts
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::json;

    use super::*;

    fn app() -> AppSpec {
        let hook = json!([{"command": ["hidden"], "environment": {"A": "hidden"}}]);
        let data = json!({"target": "/d", "source": {"type": "volume", "name": "data"}});
        let config =
            json!({"target": "/c", "source": {"type": "inline", "text": "hidden", "mode": 256}});
        let mut app: AppSpec = serde_json::from_value(json!({
            "volumes": {"data": {"driver_options": {"o": "password=hidden"}}},
            "services": {
                "web": {
                    "runtime": {"type": "process"},
                    "command": ["hidden", "$PORT"], "entrypoint": ["hidden"], "labels": {"a": "hidden"},
                    "environment": {"A": "hidden", "B": "secret://token", "C": "sealed://hidden"},
                    "pre_start": hook, "post_start": hook, "pre_stop": hook, "mounts": [data, config],
                    "engine_options": ["--user=7", "--log-opt=token=hidden"],
                },
                "db": {"environment": {"A": "hidden of db"}},
                "plain": {},
            },
        }))
        .unwrap();
        app.services.get_mut("web").unwrap().healthcheck.test =
            HealthTest::Shell("hidden".to_owned());
        app
    }

    fn sealed() -> (AppSpec, BTreeMap<ServiceName, SealedValues>) {
        let mut app = app();
        let count = Cell::new(0);
        let values = app.seal(|_| true, |_, _| count.replace(count.get() + 1).to_string());
        for name in values.keys() {
            app.services.get_mut(name).unwrap().sealed = Some(name.to_string());
        }
        (app, values)
    }

    #[test]
    fn sealed_revision_shows_no_value_and_opens_to_what_it_was() {
        let (mut spec, values) = sealed();
        assert!(!spec.to_canonical_json().contains("hidden"), "{}", spec.to_canonical_json());
        assert!(spec.services["web"].uses_assigned_port());
        assert_eq!(spec.secrets(), ["db", "token", "web"].into());
        assert!(!json!(values["web"]).to_string().contains("of db"));
        for (name, values) in &values {
            spec.unseal(&name.as_str().into(), &json!(values).to_string());
        }
        assert_eq!(spec, app());
    }

    #[test]
    fn error_of_a_task_shows_no_password() {
        let mut app = app();
        let words = ["PGPASSWORD=hidden", "redis --requirepass hidden", "pyhton"];
        app.services.get_mut("web").unwrap().command = Some(words.map(str::to_owned).into());
        assert_eq!(
            app.redact(&"web".into(), format!("{words:?}, data: addr=a,password=hidden")),
            r#"["PGPASSWORD=***", "redis ***", "pyhton"], data: addr=a,password=***"#
        );
    }

    #[test]
    fn service_stays_sealed_if_a_value_is_missing() {
        let (mut spec, values) = sealed();
        for secret in ["nonsense".to_owned(), json!(values["db"]).to_string()] {
            spec.unseal(&"web".into(), &secret);
            assert!(spec.services["web"].sealed.is_some());
        }
    }
}
