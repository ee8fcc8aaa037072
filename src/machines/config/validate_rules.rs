//! Checks rules, the fleet's limits, certificates and hooks beyond their types.

use raptor_model::{FieldChange, FieldPath, Name, ScalingRule, UNSELECTABLE_WORDS};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use crate::config::schema::Config;
use crate::config::validate::Validator;

/// Most machines that a rule or the fleet may have.
const MACHINES_MAX: u32 = 100_000;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

impl Validator {
    /// Checks that every hook has a command and a valid time limit.
    pub(super) fn hooks(&mut self, config: &Config) {
        for (name, hook) in &config.hooks {
            if let Err(error) = name.parse::<Name>() {
                self.refuse(&["hooks", name], format!("invalid name of a hook: {error}"));
            }
            if hook.command.trim().is_empty() {
                self.refuse(&["hooks", name, "command"], "a hook needs a command".to_owned());
            }
            if !(1..=DAY_MS).contains(&hook.timeout_ms) {
                let what = format!("{} is not between 1 and {DAY_MS}", hook.timeout_ms);
                self.refuse(&["hooks", name, "timeout_ms"], what);
            }
        }
    }

    /// Checks the settings for certificates.
    pub(super) fn certificates(&mut self, config: &Config) {
        let settings = &config.certificates;
        let refuse = |check: &mut Self, key: &str, what: String| {
            check.refuse(&["certificates", key], what);
        };
        let is_url = settings.directory.strip_prefix("https://").is_some_and(|it| !it.is_empty());
        if !is_url || settings.directory.contains(char::is_whitespace) {
            let what = format!("{:?} is no https:// address", settings.directory);
            refuse(self, "directory", what);
        }
        let root = settings.directory_root.as_bytes();
        if !root.is_empty() && CertificateDer::from_pem_slice(root).is_err() {
            refuse(self, "directory_root", "it is no certificate in PEM format".to_owned());
        }
        let is_address = |(user, host): (&str, &str)| !user.is_empty() && host.contains('.');
        let contact = &settings.contact;
        let is_contact = contact.split_once('@').is_some_and(is_address)
            && !contact.contains([' ', ',', ':', '?']);
        if !contact.is_empty() && !is_contact {
            refuse(self, "contact", format!("{contact:?} is no e-mail address"));
        }
        if settings.http_port == settings.https_port {
            refuse(self, "https_port", "it must differ from http_port".to_owned());
        }
        for (key, port) in [("http_port", settings.http_port), ("https_port", settings.https_port)]
        {
            self.range(["certificates", key], port.into(), 1, u16::MAX.into());
        }
    }

    /// Checks that every rule can be fulfilled and does not contradict itself.
    pub(super) fn rules(&mut self, config: &Config) {
        for (name, rule) in &config.rules {
            let refuse = |check: &mut Self, key: &str, what: String| {
                check.refuse(&["rules", name, key], what);
            };
            if let Err(error) = name.parse::<Name>() {
                self.refuse(&["rules", name], format!("invalid name of a rule: {error}"));
            }
            if let Some(max) = rule.max.filter(|max| *max < rule.min) {
                let what = format!("{max} is less than min, which is {}", rule.min);
                let value = Value::from(rule.min);
                let mend = FieldChange::Set { path: place(name, "max"), value };
                self.conflict(&["rules", name, "max"], what, mend);
            }
            if rule.min > config.fleet.max {
                let most = config.fleet.max;
                let what = format!("fleet.max allows {most} machines, not {}", rule.min);
                let mend = if rule.min > MACHINES_MAX {
                    FieldChange::Set { path: place(name, "min"), value: Value::from(most) }
                } else {
                    let path = FieldPath::root().join("fleet").join("max");
                    FieldChange::Set { path, value: Value::from(rule.min) }
                };
                self.conflict(&["rules", name, "min"], what, mend);
            }
            if rule.ttl_ms.is_some_and(|ttl| ttl < 1_000) {
                refuse(self, "ttl_ms", "expected at least 1000".to_owned());
            }
            if rule.cooldown_ms > DAY_MS {
                refuse(self, "cooldown_ms", format!("expected 0 to {DAY_MS}"));
            }
            self.selection(config, name, rule);
            for (index, compute_type) in rule.compute_types.iter().enumerate() {
                let index = index.to_string();
                let path = ["rules", name.as_str(), "compute_types", index.as_str()];
                self.reference(&path, "compute type", compute_type, config.compute_types.keys());
            }
        }
    }

    /// Checks that a machine can be created that the rule counts.
    fn selection(&mut self, config: &Config, name: &str, rule: &ScalingRule) {
        let path = ["rules", name, "select"];
        if let Some(word) = rule.select.names().first() {
            let what = format!("{word:?}: a rule selects by KEY=VALUE, not by name");
            self.refuse(&path, what);
        }
        if let Some(key) = rule.select.keys().find(|key| UNSELECTABLE_WORDS.contains(key)) {
            self.refuse(&path, format!("a rule cannot select by {key}"));
        }
        if let Some(compute_type) = rule.compute_type() {
            self.reference(&path, "compute type", compute_type, config.compute_types.keys());
            if rule.compute_types.iter().any(|listed| listed != compute_type) {
                let what = format!(
                    "the rule selects only {compute_type}, but compute_types lists others: remove \
                     compute_types"
                );
                let mend = FieldChange::Unset { path: place(name, "compute_types") };
                self.conflict(&path, what, mend);
            }
        }
        if let Some(server_type) = rule.server_type() {
            self.reference(&path, "server type", server_type, config.server_types.keys());
        }
    }

    /// Checks the limits of the fleet.
    pub(super) fn fleet(&mut self, config: &Config) {
        let fleet = &config.fleet;
        self.range(["fleet", "max"], fleet.max.into(), 1, MACHINES_MAX.into());
        for (key, value, least) in [
            ("replace_after_ms", fleet.replace_after_ms, 0),
            ("mass_failure_hold_ms", fleet.mass_failure_hold_ms, 1_000),
            ("replace_stopped_after_ms", fleet.replace_stopped_after_ms, 0),
            ("stabilization_window_ms", fleet.stabilization_window_ms, 1_000),
            ("lease_ms", fleet.lease_ms, 1_000),
            ("destroy_stopped_after_ms", fleet.destroy_stopped_after_ms, 1_000),
            ("node_startup_timeout_ms", fleet.node_startup_timeout_ms, 1_000),
            ("adopt_after_ms", fleet.adopt_after_ms, 1_000),
            ("ttl_warning_ms", fleet.ttl_warning_ms, 0),
        ] {
            self.range(["fleet", key], value, least, 7 * DAY_MS);
        }
    }
}

fn place(rule: &str, key: &str) -> FieldPath {
    FieldPath::root().join("rules").join(rule).join(key)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::config::home::Home;
    use crate::config::load::load;

    /// All problems and warnings about a document's layer, in one text.
    fn problems(layer: &Value) -> String {
        let folder = tempfile::tempdir().unwrap();
        match load(&Home::new(folder.path()), None, Some(layer)) {
            Ok(loaded) => loaded.warnings.iter().map(ToString::to_string).collect(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn hook_without_a_command_or_with_invalid_settings_is_refused() {
        let hook = json!({"event": "after_mesh", "command": "true", "timeout_ms": 5});
        assert_eq!(problems(&json!({"hooks": {"tell": hook}})), "");
        for (hook, words) in [
            (json!({"event": "after_mesh"}), "a hook needs a command"),
            (json!({"command": "true", "timeout_ms": 0}), "0 is not between"),
            (json!({"command": "true", "event": "never"}), "never"),
        ] {
            let problems = problems(&json!({"hooks": {"tell": hook}}));
            assert!(problems.contains(words), "{problems}");
        }
    }

    #[test]
    fn invalid_settings_for_certificates_are_refused_with_a_reason() {
        let sound = json!({"contact": "me@example.org", "issuer": "internal", "https_port": 8443});
        assert_eq!(problems(&json!({"certificates": sound})), "");
        for (settings, expected) in [
            (json!({"directory": "http://acme.lan/dir"}), "is no https:// address"),
            (json!({"directory_root": "-----BEGIN"}), "no certificate in PEM format"),
            (json!({"contact": "mailto:me@example.org"}), "is no e-mail address"),
            (json!({"https_port": 80}), "must differ from http_port"),
            (json!({"http_port": 0}), "expected 1 to 65535, found 0"),
            (json!({"issuer": "letsencrypt"}), "letsencrypt"),
        ] {
            let problems = problems(&json!({"certificates": settings}));
            assert!(problems.contains(expected), "{settings}: {problems}");
        }
    }

    #[test]
    fn valid_rule_is_accepted_and_invalid_one_refused_with_a_reason() {
        let sound = json!({"rules": {"web": {"select": "zone=home", "min": 2, "max": 3,
            "compute_types": ["docker", "local"], "ttl_ms": 60_000}}, "fleet": {"max": 9}});
        assert_eq!(problems(&sound), "");
        for (rule, expected) in [
            (json!({"mni": 3}), "did you mean \"min\"?"),
            (json!({"min": 3, "max": 2}), "2 is less than min, which is 3"),
            (json!({"min": 1_000}), "fleet.max allows 100 machines, not 1000"),
            (json!({"compute_types": ["dcker"]}), "did you mean \"docker\"?"),
            (json!({"select": "web-1"}), "not by name"),
            (json!({"select": "status=alive"}), "a rule cannot select by status"),
            (json!({"select": "server_type=headles"}), "did you mean \"headless\"?"),
            (json!({"select": "compute_type=local", "compute_types": ["docker"]}), "lists others"),
            (json!({"select": "="}), "is not a selector"),
            (json!({"ttl_ms": 3}), "at least 1000"),
        ] {
            let problems = problems(&json!({"rules": {"web": rule}}));
            assert!(problems.contains(expected), "{rule}: {problems}");
        }
        assert!(problems(&json!({"fleet": {"max": 0}})).contains("expected 1 to 100000, found 0"));
        assert!(problems(&json!({"rules": {"A b": {}}})).contains("invalid name of a rule"));
    }
}
