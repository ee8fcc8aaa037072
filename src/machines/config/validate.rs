//! Checks what types alone cannot express: that names exist, that numbers make sense, and that
//! rules do not contradict each other or the fleet's limits.

use raptor_model::scaling_rule::AUTO_COMPUTE_TYPE;
use raptor_model::{
    FieldChange, FieldPath, Ipv4Range, LinkMode, Name, ScalingRule, UNSELECTABLE_KEYS,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::compute::cloud::{CloudSettings, DRIVERS as CLOUDS};
use crate::compute::docker::settings::DockerSettings;
use crate::compute::local::LocalSettings;
use crate::compute::plugin::PluginSettings;
use crate::compute::vagrant::VagrantSettings;
use crate::compute::{DRIVERS, LOCAL_DRIVER};
use crate::config::error::{LayerSource, Problem, Severity, most_similar_name};
use crate::config::json_decoding::{ValueLocation, deserialise_valid_parts};
use crate::config::module::{ModuleVariables, VariableValues};
use crate::config::schema::{
    ARTEFACT_BYTES_MAX, ARTEFACTS_MAX, CONFIG_VERSION, Config, MeshEngine, is_digest,
};

/// The largest allowed value of `fleet.max`.
const MACHINES_MAX: u32 = 100_000;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns all problems in `config`. `modules` contains the variables of the existing provisioning
/// modules.
///
/// The problems do not name their source yet, because only the caller knows which layer sets each
/// path.
pub(super) fn validate(config: &Config, modules: &ModuleVariables) -> Vec<Problem> {
    let mut validator = Validator { problems: Vec::new() };
    if config.version != CONFIG_VERSION {
        validator.reject(&["version"], format!("this build reads version {CONFIG_VERSION}"));
    }

    validator.check_name(
        &["default_compute_type"],
        "compute type",
        &config.default_compute_type,
        config.compute_types.keys(),
    );
    validator.check_name(
        &["default_server_type"],
        "server type",
        &config.default_server_type,
        config.server_types.keys(),
    );
    validator.check_compute_types(config);

    for (name, server_type) in &config.server_types {
        for (index, module) in server_type.modules.iter().enumerate() {
            let index = index.to_string();
            let path = ["server_types", name.as_str(), "modules", index.as_str()];
            validator.check_reference(&path, "provisioning module", module, modules.keys());
        }
        validator.check_variables(
            &["server_types", name, "variables"],
            &server_type.variables,
            modules,
        );
    }
    validator.check_variables(&["provision", "variables"], &config.provision.variables, modules);

    validator.check_mesh(config);
    validator.check_timeouts_and_concurrency(config);
    validator.check_rules(config);
    validator.check_fleet(config);
    validator.check_artefacts(config);
    validator.check_backup(config);
    validator.check_notify(config);
    validator.check_certificates(config);
    validator.check_hooks(config);
    validator.problems
}

/// Returns whether `text` is an IPv4 or IPv6 address range in CIDR notation.
fn is_cidr_range(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let longest = match address.parse::<std::net::IpAddr>() {
        Ok(address) if address.is_ipv4() => 32,
        Ok(_) => 128,
        Err(_) => return false,
    };
    length.parse::<u8>().is_ok_and(|length| length <= longest)
}

/// Collects the problems that the checks of one configuration find.
struct Validator {
    problems: Vec<Problem>,
}

impl Validator {
    /// Reports that the value at `path` is invalid, with the message `what`.
    fn reject(&mut self, path: &[&str], what: String) {
        let root = FieldPath::root();
        let location = ValueLocation { source: &LayerSource::Merged, text: None, path: &root };
        let path = FieldPath::from_keys(path.iter().copied()).unwrap_or_default();
        self.problems.push(location.problem(&path, what));
    }

    fn check_artefacts(&mut self, config: &Config) {
        for (name, artefact) in &config.artefacts {
            if !is_digest(&artefact.sha256) {
                let what = "expected 64 lower-case hexadecimal digits".to_owned();
                self.reject(&["artefacts", name, "sha256"], what);
            }
            if artefact.bytes > ARTEFACT_BYTES_MAX {
                let what = format!("expected at most {ARTEFACT_BYTES_MAX}");
                self.reject(&["artefacts", name, "bytes"], what);
            }
        }
        if config.artefacts.len() > ARTEFACTS_MAX {
            // Artefacts that were added concurrently may exceed the limit. This is only a conflict,
            // so that no member deletes an artefact because of it.
            let last = config.artefacts.keys().last().cloned().unwrap_or_default();
            let path = FieldPath::root().join("artefacts").join(last);
            let what = format!("expected at most {ARTEFACTS_MAX}");
            self.report_conflict(&["artefacts"], what, FieldChange::Unset { path });
        }
    }

    /// Checks that each variable in `settings`, which is at the path `parent`, is declared and has
    /// a valid value.
    fn check_variables(
        &mut self,
        parent: &[&str],
        settings: &VariableValues,
        modules: &ModuleVariables,
    ) {
        for (module, values) in settings {
            let parent = [parent, &[module.as_str()]].concat();
            self.check_reference(&parent, "provisioning module", module, modules.keys());
            let Some(variables) = modules.get(module) else { continue };
            for (name, value) in values {
                let path = [parent.as_slice(), &[name.as_str()]].concat();
                self.check_reference(&path, "variable", name, variables.keys());
                if !value.is_null()
                    && let Some(variable) = variables.get(name)
                    && let Some(fault) = variable.validation_error(value)
                {
                    self.reject(&path, fault.to_string());
                }
            }
        }
    }

    /// Reports two valid values that contradict each other. `fix` is the change that would resolve
    /// the conflict.
    fn report_conflict(&mut self, path: &[&str], what: String, fix: FieldChange) {
        self.reject(path, what);
        if let Some(problem) = self.problems.last_mut() {
            problem.severity = Severity::Conflict;
            problem.fix = Some(fix);
        }
    }

    /// Reports a dangling reference if `name` is not in `known`. The value is still used, because
    /// the name may be defined later.
    fn check_reference<'n>(
        &mut self,
        path: &[&str],
        noun: &str,
        name: &str,
        known: impl IntoIterator<Item = &'n String>,
    ) {
        let before = self.problems.len();
        self.check_name(path, noun, name, known);
        for problem in self.problems.iter_mut().skip(before) {
            problem.severity = Severity::Dangling;
        }
    }

    /// Rejects the value at `path` if `name` is not in `known`. `noun` says in the message what the
    /// name refers to.
    fn check_name<'n>(
        &mut self,
        path: &[&str],
        noun: &str,
        name: &str,
        known: impl IntoIterator<Item = &'n String>,
    ) {
        let known: Vec<String> = known.into_iter().cloned().collect();
        if known.iter().any(|other| other == name) {
            return;
        }
        self.reject(path, format!("there is no {noun} {name:?}"));
        if let Some(problem) = self.problems.last_mut() {
            problem.nearest = most_similar_name(name, known.iter().map(String::as_str));
            problem.known = known;
        }
    }

    /// Rejects the setting at `path` unless `value` is between `least` and `most`, inclusive.
    fn check_range(&mut self, path: [&str; 2], value: u64, least: u64, most: u64) {
        if !(least..=most).contains(&value) {
            self.reject(&path, format!("expected {least} to {most}, found {value}"));
        }
    }

    fn check_backup(&mut self, config: &Config) {
        self.check_range(["backup", "keep"], config.backup.keep.into(), 1, 10_000);
        if config.backup.every_ms != 0 {
            self.check_range(["backup", "every_ms"], config.backup.every_ms, 1_000, u64::MAX);
        }
        for (name, target) in &config.backup.targets {
            if target.url.is_empty() {
                self.reject(&["backup", "targets", name, "url"], "it is empty".to_owned());
            }
        }
    }

    fn check_notify(&mut self, config: &Config) {
        for (name, target) in &config.notify.targets {
            if let Err(error) = name.parse::<Name>() {
                self.reject(&["notify", "targets", name], error.to_string());
            }
            if let Err(error) = target.secret.parse::<Name>() {
                self.reject(&["notify", "targets", name, "secret"], error.to_string());
            }
        }
    }

    fn check_compute_types(&mut self, config: &Config) {
        for (name, compute_type) in &config.compute_types {
            let parameters = &compute_type.parameters;
            match compute_type.driver.as_str() {
                LOCAL_DRIVER => self.check_parameters::<LocalSettings>(name, parameters),
                "docker" => self.check_parameters::<DockerSettings>(name, parameters),
                "vagrant" => self.check_parameters::<VagrantSettings>(name, parameters),
                "plugin" => self.check_parameters::<PluginSettings>(name, parameters),
                cloud if CLOUDS.contains(&cloud) => {
                    self.check_parameters::<CloudSettings>(name, parameters);
                    self.check_firewall(name, cloud, parameters);
                }
                "" => {
                    let what =
                        format!("the driver is missing: expected one of {}", DRIVERS.join(", "));
                    self.reject(&["compute_types", name], what);
                }
                other => {
                    let path = ["compute_types", name.as_str(), "driver"];
                    let drivers = DRIVERS.map(str::to_owned);
                    self.check_name(&path, "driver", other, &drivers);
                }
            }
        }
    }

    /// Rejects a firewall that the driver cannot apply, because the user would believe that it
    /// protects the machines.
    fn check_firewall(&mut self, name: &str, driver: &str, parameters: &Map<String, Value>) {
        let has_firewall = parameters.get("firewall").is_some_and(|firewall| !firewall.is_null());
        if driver == "digitalocean" && has_firewall {
            let message = "DigitalOcean cannot assign a firewall to a new machine; apply the firewall to a tag, \
                           and add that tag to `tags`";
            self.reject(&["compute_types", name, "firewall"], message.to_owned());
        }
    }

    /// Checks that the `parameters` of the compute type `name` are valid for `T`, the settings of
    /// its driver.
    fn check_parameters<T: DeserializeOwned>(
        &mut self,
        name: &str,
        parameters: &Map<String, Value>,
    ) {
        let path = FieldPath::root().join("compute_types").join(name);
        let location = ValueLocation { source: &LayerSource::Merged, text: None, path: &path };
        let (_, problems) =
            deserialise_valid_parts::<T>(&mut Value::Object(parameters.clone()), location);
        self.problems.extend(problems);
    }

    fn check_mesh(&mut self, config: &Config) {
        let mesh = &config.mesh;
        self.check_range(["mesh", "rings"], mesh.rings.into(), 1, 8);
        self.check_range(["mesh", "ping_interval_ms"], mesh.ping_interval_ms, 50, HOUR_MS);
        let least = mesh.ping_interval_ms.saturating_add(1);
        self.check_range(["mesh", "link_timeout_ms"], mesh.link_timeout_ms, least, DAY_MS);
        self.check_range(["mesh", "mtu"], mesh.mtu.into(), 576, 9_000);
        if let Err(error) = mesh.ipv4_range.parse::<Ipv4Range>() {
            self.reject(&["mesh", "ipv4_range"], error.to_string());
        }
        let interface = &mesh.interface.name;
        let is_name = (1..=15).contains(&interface.len())
            && interface.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            && interface != "."
            && interface != "..";
        if !is_name {
            let what = format!("{interface:?} is not a valid name for a network interface");
            self.reject(&["mesh", "interface", "name"], what);
        }
        if mesh.engine == MeshEngine::External && mesh.network.is_empty() {
            let what = "the engine \"external\" needs the name of an interface or an address range";
            self.reject(&["mesh", "network"], what.to_owned());
        }
        if mesh.network.contains('/') && !is_cidr_range(&mesh.network) {
            let what = format!("{:?} is not an address range such as 200::/7", mesh.network);
            self.reject(&["mesh", "network"], what);
        }
        if mesh.link_mode == LinkMode::Leaf && mesh.parent.is_empty() {
            let what = "the link mode \"leaf\" needs the name of a member".to_owned();
            self.reject(&["mesh", "parent"], what);
        }
        if !mesh.parent.is_empty() && mesh.parent.parse::<Name>().is_err() {
            let what = format!("{:?} is not a valid member name", mesh.parent);
            self.reject(&["mesh", "parent"], what);
        }
    }

    fn check_timeouts_and_concurrency(&mut self, config: &Config) {
        let membership = &config.membership;
        self.check_range(
            ["membership", "probe_period_ms"],
            membership.probe_period_ms,
            50,
            HOUR_MS,
        );
        let most = membership.probe_period_ms.saturating_sub(1).max(10);
        self.check_range(["membership", "probe_timeout_ms"], membership.probe_timeout_ms, 10, most);
        self.check_range(["membership", "suspicion_ms"], membership.suspicion_ms, 50, DAY_MS);

        let ssh = &config.ssh;
        self.check_range(["ssh", "connect_timeout_ms"], ssh.connect_timeout_ms, 100, HOUR_MS);
        self.check_range(
            ["ssh", "concurrent_handshakes"],
            ssh.concurrent_handshakes.into(),
            1,
            1024,
        );
        self.check_range(["spawn", "concurrent"], config.spawn.concurrent.into(), 1, 1024);
        self.check_range(["spawn", "timeout_ms"], config.spawn.timeout_ms, 1000, DAY_MS);

        let provision = &config.provision;
        self.check_range(["provision", "timeout_ms"], provision.timeout_ms, 1000, 7 * DAY_MS);
        self.check_range(
            ["provision", "step_timeout_ms"],
            provision.step_timeout_ms,
            1000,
            7 * DAY_MS,
        );
        self.check_range(["provision", "clock_skew_ms"], provision.clock_skew_ms, 1000, DAY_MS);
    }

    fn check_hooks(&mut self, config: &Config) {
        for (name, hook) in &config.hooks {
            if let Err(error) = name.parse::<Name>() {
                self.reject(&["hooks", name], format!("invalid hook name: {error}"));
            }
            if hook.command.trim().is_empty() {
                self.reject(&["hooks", name, "command"], "a hook needs a command".to_owned());
            }
            if !(1..=DAY_MS).contains(&hook.timeout_ms) {
                let what = format!("{} is not between 1 and {DAY_MS}", hook.timeout_ms);
                self.reject(&["hooks", name, "timeout_ms"], what);
            }
        }
    }

    fn check_certificates(&mut self, config: &Config) {
        let settings = &config.certificates;
        let reject = |validator: &mut Self, key: &str, what: String| {
            validator.reject(&["certificates", key], what);
        };

        let is_url =
            settings.directory.strip_prefix("https://").is_some_and(|rest| !rest.is_empty());
        if !is_url || settings.directory.contains(char::is_whitespace) {
            let what = format!("{:?} is not an https:// URL", settings.directory);
            reject(self, "directory", what);
        }
        let root = settings.directory_root.as_bytes();
        if !root.is_empty() && CertificateDer::from_pem_slice(root).is_err() {
            reject(self, "directory_root", "it is not a certificate in PEM format".to_owned());
        }
        let is_address = |(user, host): (&str, &str)| !user.is_empty() && host.contains('.');
        let contact = &settings.contact;
        let is_contact = contact.split_once('@').is_some_and(is_address)
            && !contact.contains([' ', ',', ':', '?']);
        if !contact.is_empty() && !is_contact {
            reject(self, "contact", format!("{contact:?} is not an e-mail address"));
        }
        if settings.http_port == settings.https_port {
            reject(self, "https_port", "it must differ from http_port".to_owned());
        }
        for (key, port) in [("http_port", settings.http_port), ("https_port", settings.https_port)]
        {
            self.check_range(["certificates", key], port.into(), 1, u16::MAX.into());
        }
    }

    /// Checks that every rule can be fulfilled and does not contradict itself.
    fn check_rules(&mut self, config: &Config) {
        for (name, rule) in &config.rules {
            let reject = |validator: &mut Self, key: &str, what: String| {
                validator.reject(&["rules", name, key], what);
            };
            if let Err(error) = name.parse::<Name>() {
                self.reject(&["rules", name], format!("invalid rule name: {error}"));
            }
            if let Some(max) = rule.max.filter(|max| *max < rule.min) {
                let what = format!("{max} is less than min, which is {}", rule.min);
                let value = Value::from(rule.min);
                let fix = FieldChange::Set { path: rule_setting_path(name, "max"), value };
                self.report_conflict(&["rules", name, "max"], what, fix);
            }
            if rule.min > config.fleet.max {
                let most = config.fleet.max;
                let what = format!("fleet.max allows {most} machines, not {}", rule.min);
                let fix = if rule.min > MACHINES_MAX {
                    FieldChange::Set {
                        path: rule_setting_path(name, "min"),
                        value: Value::from(most),
                    }
                } else {
                    let path = FieldPath::root().join("fleet").join("max");
                    FieldChange::Set { path, value: Value::from(rule.min) }
                };
                self.report_conflict(&["rules", name, "min"], what, fix);
            }
            if rule.ttl_ms.is_some_and(|ttl| ttl < 1_000) {
                reject(self, "ttl_ms", "expected at least 1000".to_owned());
            }
            if rule.cooldown_ms > DAY_MS {
                reject(self, "cooldown_ms", format!("expected 0 to {DAY_MS}"));
            }
            self.check_selection(config, name, rule);
            for (index, compute_type) in rule.compute_types.iter().enumerate() {
                if compute_type == AUTO_COMPUTE_TYPE {
                    continue;
                }
                let index = index.to_string();
                let path = ["rules", name.as_str(), "compute_types", index.as_str()];
                self.check_reference(
                    &path,
                    "compute type",
                    compute_type,
                    config.compute_types.keys(),
                );
            }
        }
    }

    /// Checks that it is possible to create a machine that matches the selector of the rule `name`.
    fn check_selection(&mut self, config: &Config, name: &str, rule: &ScalingRule) {
        let path = ["rules", name, "select"];
        if let Some(word) = rule.select.names().first() {
            let what = format!("{word:?}: a rule selects by KEY=VALUE, not by name");
            self.reject(&path, what);
        }
        if let Some(key) = rule.select.keys().find(|key| UNSELECTABLE_KEYS.contains(key)) {
            self.reject(&path, format!("a rule cannot select by {key}"));
        }
        if let Some(compute_type) = rule.compute_type() {
            self.check_reference(&path, "compute type", compute_type, config.compute_types.keys());
            if rule.compute_types.iter().any(|listed| listed != compute_type) {
                let what = format!(
                    "the rule selects only {compute_type}, but compute_types lists others: remove \
                     compute_types"
                );
                let fix = FieldChange::Unset { path: rule_setting_path(name, "compute_types") };
                self.report_conflict(&path, what, fix);
            }
        }
        if let Some(server_type) = rule.server_type() {
            self.check_reference(&path, "server type", server_type, config.server_types.keys());
        }
    }

    fn check_fleet(&mut self, config: &Config) {
        let fleet = &config.fleet;
        self.check_range(["fleet", "max"], fleet.max.into(), 1, MACHINES_MAX.into());
        for (key, value, least) in [
            ("replace_after_ms", fleet.replace_after_ms, 0),
            ("mass_failure_hold_ms", fleet.mass_failure_hold_ms, 1_000),
            ("replace_stopped_after_ms", fleet.replace_stopped_after_ms, 0),
            ("stabilization_window_ms", fleet.stabilization_window_ms, 1_000),
            ("removal_delay_ms", fleet.removal_delay_ms, 1_000),
            ("claim_ms", fleet.claim_ms, 1_000),
            ("destroy_stopped_after_ms", fleet.destroy_stopped_after_ms, 1_000),
            ("node_startup_timeout_ms", fleet.node_startup_timeout_ms, 1_000),
            ("adopt_after_ms", fleet.adopt_after_ms, 1_000),
            ("ttl_warning_ms", fleet.ttl_warning_ms, 0),
        ] {
            self.check_range(["fleet", key], value, least, 7 * DAY_MS);
        }
    }
}

fn rule_setting_path(rule: &str, key: &str) -> FieldPath {
    FieldPath::root().join("rules").join(rule).join(key)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::config::home::Home;
    use crate::config::load::load;

    /// Loads `layer` as the document's layer, and returns all problems and warnings as one string.
    fn problems(layer: &Value) -> String {
        let directory = tempfile::tempdir().unwrap();
        match load(&Home::new(directory.path()), None, Some(layer)) {
            Ok(loaded) => loaded.warnings.iter().map(ToString::to_string).collect(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn hook_without_a_command_or_with_invalid_settings_is_refused() {
        let hook = json!({"event": "after_mesh", "command": "true", "timeout_ms": 5});
        assert_eq!(problems(&json!({"hooks": {"tell": hook}})), "");
        for (hook, expected) in [
            (json!({"event": "after_mesh"}), "a hook needs a command"),
            (json!({"command": "true", "timeout_ms": 0}), "0 is not between"),
            (json!({"command": "true", "event": "never"}), "never"),
        ] {
            let problems = problems(&json!({"hooks": {"tell": hook}}));
            assert!(problems.contains(expected), "{problems}");
        }
    }

    #[test]
    fn invalid_settings_for_certificates_are_refused_with_a_reason() {
        let valid = json!({"contact": "me@example.org", "issuer": "internal", "https_port": 8443});
        assert_eq!(problems(&json!({"certificates": valid})), "");
        for (settings, expected) in [
            (json!({"directory": "http://acme.lan/dir"}), "is not an https:// URL"),
            (json!({"directory_root": "-----BEGIN"}), "not a certificate in PEM format"),
            (json!({"contact": "mailto:me@example.org"}), "is not an e-mail address"),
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
        let valid = json!({"rules": {"web": {"select": "zone=home", "min": 2, "max": 3,
            "compute_types": ["docker", "local"], "ttl_ms": 60_000}}, "fleet": {"max": 9}});
        assert_eq!(problems(&valid), "");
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
        assert!(problems(&json!({"rules": {"A b": {}}})).contains("invalid rule name"));
    }
}
