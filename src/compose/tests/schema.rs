//! Checks that every key of Compose's schema either has an effect or is named in a warning or
//! error.
//!
//! Keys are written as dotted paths, in which `0` stands for a list item and `a` for a name that
//! the user chooses.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::ParsedProject;
use crate::tests::project::Project;

const SCHEMA: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/descriptions/compose.json"));

/// The keys (or `key=value` pairs) that raptor may silently ignore, each with the reason. Nested
/// keys are included.
const HARMLESS: &[(&str, &str)] = &[
    ("version", "Compose ignores it, too"),
    ("services.web.attach", "only for `docker compose up` in the foreground"),
    ("services.web.develop", "only for `docker compose watch`"),
    ("services.web.ports.0.name", "a note for people"),
    ("services.web.ports.0.app_protocol", "but for `http`, a note for people"),
    ("services.web.expose.0=7/udp", "containers reach every port of each other"),
    ("services.web.volumes.0.consistency", "engines on Linux ignore it"),
    ("networks.a.attachable", "any container can join a bridge"),
    ("secrets.a.labels", "only Swarm has a place for them"),
    ("configs.a.labels", "only Swarm has a place for them"),
    ("configs.a.name", "only Swarm has a place for it"),
    ("services.web.depends_on.a.condition=service_started", "the default"),
    ("services.web.volumes.0.type=volume", "the default"),
    ("services.web.volumes.0.bind.recursive=enabled", "the default"),
];

/// The Compose file to which each key under test is added.
const BASE: &str = r#"{
    "services": {"web": {"image": "x"},
        "a": {"image": "y", "networks": ["a"], "volumes": ["a:/y"], "secrets": ["a"], "configs": ["a"]}},
    "networks": {"a": {}}, "volumes": {"a": {}},
    "secrets": {"a": {"environment": "HOME"}, "b": {"file": "b"}},
    "configs": {"a": {"environment": "HOME"}, "b": {"content": "b"}}
}"#;

const FILES: &[(&str, &str)] = &[
    (".env", "a=1"),
    ("a", "A='$HOME'"),
    ("b", "B=2"),
    ("one.yaml", "services: {one: {image: x, command: ['${A:-0}'], env_file: [b]}}"),
    ("two.yaml", "services: {a: {image: z, user: z}, b: {image: z}}"),
    ("sub/b", "B=3"),
];

/// The other settings that a key needs to be valid, as (key prefix, path to set, JSON value). All
/// entries whose prefix matches are applied in order.
const NEIGHBOURS: &[(&str, &str, &str)] = &[
    ("include.0.", "include.0.path", r#""one.yaml""#),
    ("secrets.a.name", "secrets.a.external", "true"),
    (
        "services.web.blkio_config.",
        "services.web.blkio_config",
        r#"{
        "device_read_bps": [{"path": "/b", "rate": 1}], "device_read_iops": [{"path": "/b", "rate": 1}],
        "device_write_bps": [{"path": "/b", "rate": 1}], "device_write_iops": [{"path": "/b", "rate": 1}],
        "weight_device": [{"path": "/b", "weight": 1}]}"#,
    ),
    ("services.web.build.", "services.web.build.context", r#"".""#),
    ("services.web.build.secrets.0.", "services.web.build.secrets.0.source", r#""b""#),
    ("services.web.build.ulimits.a.", "services.web.build.ulimits.a", r#"{"soft": 1, "hard": 9}"#),
    ("services.web.configs.0.", "services.web.configs.0.source", r#""b""#),
    ("services.web.depends_on.", "services.web.depends_on", r#"{"a": {}}"#),
    ("services.web.depends_on.0", "services.web.depends_on", "[]"),
    (
        "services.web.deploy.resources.reservations.devices.",
        "services.web.deploy",
        r#"{
        "resources": {"reservations": {"devices": [{"capabilities": ["gpu"]}]}}}"#,
    ),
    (
        "services.web.deploy.restart_policy.",
        "services.web.deploy.restart_policy.condition",
        r#""any""#,
    ),
    ("services.web.deploy.restart_policy.condition", "services.web.deploy", "{}"),
    ("services.web.devices.0.", "services.web.devices.0.source", r#""/b""#),
    ("services.web.env_file.0.", "services.web.env_file.0.path", r#""b""#),
    ("services.web.env_file.0.format", "services.web.env_file.0.path", r#""a""#),
    ("services.web.env_file.0.required", "services.web.env_file.0.path", r#""gone""#),
    ("services.web.extends.file", "services.web.extends.service", r#""a""#),
    ("services.web.gpus.0.", "services.web.gpus.0.capabilities", r#"["gpu"]"#),
    ("services.web.networks.a.", "services.web.networks.a", "{}"),
    ("services.web.ports.0.", "services.web.ports.0.target", "80"),
    ("services.web.post_start.", "services.web.post_start.0.command", r#""b""#),
    ("services.web.pre_start.", "services.web.pre_start.0.command", r#""b""#),
    ("services.web.pre_stop.", "services.web.pre_stop.0.command", r#""b""#),
    (
        "services.web.provider.options.",
        "services.web",
        r#"{
        "provider": {"type": "process", "options": {"command": "b"}}}"#,
    ),
    ("services.web.pull_policy", "services.web.build", r#"".""#),
    ("services.web.secrets.0.", "services.web.secrets.0.source", r#""b""#),
    ("services.web.ulimits.a.", "services.web.ulimits.a", r#"{"soft": 1, "hard": 9}"#),
    ("services.web.volumes.0.", "services.web.volumes.0.target", r#""/b""#),
    ("services.web.volumes.0.type", "services.web.volumes.0.source", r#""a""#),
    (
        "services.web.volumes.0.bind.",
        "services.web.volumes.0",
        r#"{
        "type": "bind", "source": "/b", "target": "/b"}"#,
    ),
    ("services.web.volumes.0.image.", "services.web.volumes.0.type", r#""image""#),
    ("services.web.volumes.0.tmpfs.", "services.web.volumes.0.type", r#""tmpfs""#),
];

/// The values to try for keys that reject arbitrary values, as (key suffix, JSON list). The first
/// match is used.
const VALUES: &[(&str, &str)] = &[
    ("secrets.a.name", r#"["b"]"#),
    ("include.0", r#"["one.yaml"]"#),
    ("include.0.path", r#"["sub/../two.yaml"]"#),
    ("include.0.path.0", r#"["sub/../two.yaml"]"#),
    ("project_directory", r#"["sub"]"#),
    ("extends.file", r#"["two.yaml"]"#),
    ("env_file.0.format", r#"["raw"]"#),
    ("deploy.mode", r#"["global", "replicated-job", "global-job"]"#),
    ("endpoint_mode", r#"["dnsrr"]"#),
    ("restart_policy.condition", r#"["none", "on-failure", "any"]"#),
    ("web.restart", r#"["no", "on-failure", "on-failure:3", "always", "unless-stopped"]"#),
    ("failure_action", r#"["pause", "continue"]"#),
    ("constraints.0", r#"["node.name == a", "node.role == manager", "engine.labels.a == b"]"#),
    ("spread", r#"["node.labels.a"]"#),
    ("pull_policy", r#"["always", "never", "build", "refresh", "daily", "weekly", "every_2h"]"#),
    ("network_mode", r#"["host", "none", "service:a", "container:other", "other"]"#),
    ("networks.a.driver", r#"["macvlan", "overlay"]"#),
    ("expose.0", r#"[7, "7/udp", "7-8"]"#),
    ("ports.0.mode", r#"["host"]"#),
    ("host_ip", r#"["127.0.0.1"]"#),
    ("0.protocol", r#"["udp"]"#),
    ("propagation", r#"["rslave"]"#),
    ("volumes.0", r#"["a:/a"]"#),
    ("test.0", r#"["NONE"]"#),
    ("uid", r#"["7"]"#),
    ("gid", r#"["7"]"#),
    ("memory", r#"["7m"]"#),
    ("delay", r#"["7s"]"#),
    ("interval", r#"["7s"]"#),
    ("monitor", r#"["7s"]"#),
    ("stop_grace_period", r#"["7s"]"#),
    ("start_period", r#"["7s"]"#),
    ("timeout", r#"["7s"]"#),
    ("window", r#"["7s"]"#),
];

/// The scalar types and enumerated values that the schema allows for one key.
#[derive(Default)]
struct Leaf {
    types: BTreeSet<String>,
    words: Vec<Value>,
}

fn walk(schema: &Value, node: &Value, path: &str, leaves: &mut BTreeMap<String, Leaf>) {
    if let Some(reference) = node["$ref"].as_str() {
        return walk(schema, schema.pointer(&reference[1..]).unwrap(), path, leaves);
    }
    let mut below = |name: &str, node: &Value| {
        walk(schema, node, format!("{path}.{name}").trim_matches('.'), leaves);
    };
    for (name, node) in node["properties"].as_object().into_iter().flatten() {
        below(name, node);
    }
    for (pattern, node) in node["patternProperties"].as_object().into_iter().flatten() {
        if pattern != "^x-" {
            below(if path == "services" { "web" } else { "a" }, node);
        }
    }
    if let Some(items) = node.get("items") {
        below("0", items);
    }
    if *node == json!({"type": "object"}) {
        below("a", &json!({"type": "string"}));
    }
    for other in node["oneOf"].as_array().into_iter().flatten() {
        below("", other);
    }
    let types = node["type"].as_array().into_iter().flatten().chain([&node["type"]]);
    for name in types.filter_map(Value::as_str) {
        if !["object", "array", "null"].contains(&name) {
            let leaf = leaves.entry(path.to_owned()).or_default();
            leaf.types.insert(name.to_owned());
            leaf.words.extend(node["enum"].as_array().into_iter().flatten().cloned());
        }
    }
}

/// Returns groups of values to try for a key. At least one value of each group must have an effect
/// or be named in a warning or error. `true` and `false` form one group, because one of them is the
/// default.
fn samples(path: &str, leaf: &Leaf) -> Vec<Vec<Value>> {
    let values: Vec<Value> = match VALUES.iter().find(|(end, _)| path.ends_with(end)) {
        _ if !leaf.words.is_empty() => leaf.words.clone(),
        Some((_, values)) => serde_json::from_str(values).unwrap(),
        None if leaf.types.contains("boolean") => return vec![vec![json!(true), json!(false)]],
        None if leaf.types.iter().all(|name| name == "string") => vec![json!("a")],
        None => vec![json!(7)],
    };
    values.into_iter().map(|value| vec![value]).collect()
}

fn set(file: &mut Value, path: &str, value: Value) {
    let mut node = file;
    for name in path.split('.') {
        if name == "0" {
            if node.get(0).is_none() {
                *node = json!([null]);
            }
            node = &mut node[0];
        } else {
            if !node.is_object() {
                *node = json!({});
            }
            node = &mut node[name];
        }
    }
    *node = value;
}

fn read(file: &Value) -> ParsedProject {
    let text = file.to_string();
    let mut files = FILES.to_vec();
    files.push(("compose.yaml", text.as_str()));
    Project::new(&files).read()
}

/// Returns whether setting `path` to `value` has an effect or is named in a finding. Returns an
/// error if the file is rejected for an unrelated reason, which makes the check inconclusive.
fn is_noticed(path: &str, value: &Value) -> Result<bool, String> {
    let mut file: Value = serde_json::from_str(BASE).unwrap();
    for (_, place, neighbour) in NEIGHBOURS.iter().filter(|(start, ..)| path.starts_with(start)) {
        set(&mut file, place, serde_json::from_str(neighbour).unwrap());
    }
    let without = read(&file);
    set(&mut file, path, value.clone());
    let with = read(&file);

    // A finding may name a parent key instead, if that whole section is ignored.
    let is_named = |reason: &str| {
        let is_key = |word: &str| path.split('.').any(|key| key == word);
        let is_value = |text: &str| value.as_str().is_some_and(|value| value.starts_with(text));
        let mut quoted = reason.split('`').skip(1).step_by(2);
        quoted.any(|text| is_value(text) || text.split(['.', ':']).any(is_key))
            && !reason.contains("unknown key")
    };
    // Each provider defines its own options, and raptor rejects all that it does not know.
    let is_free = path.starts_with("services.web.provider.");
    match with.errors.first() {
        Some(rejection) if is_named(&rejection.reason) || is_free => return Ok(true),
        Some(rejection) => return Err(rejection.to_string()),
        None => {}
    }
    let mut new = with.warnings.iter().filter(|warning| !without.warnings.contains(warning));
    let is_warned = new.any(|warning| is_named(&warning.reason));
    let has_effect = (&with.app, &with.builds, &with.secrets)
        != (&without.app, &without.builds, &without.secrets);
    Ok(is_warned || has_effect || !without.errors.is_empty())
}

#[test]
fn every_key_of_the_schema_has_an_effect_or_is_named() {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut leaves = BTreeMap::new();
    walk(&schema, &schema, "", &mut leaves);
    assert!(leaves.len() > 350, "only {} keys", leaves.len());
    let mut faults = Vec::new();
    let mut needless: BTreeSet<&str> = HARMLESS.iter().map(|(key, _)| *key).collect();
    for (path, leaf) in &leaves {
        for values in samples(path, leaf) {
            let outcomes: Vec<_> = values.iter().map(|value| is_noticed(path, value)).collect();
            if outcomes.contains(&Ok(true)) {
                continue;
            }
            let case = format!("{path}={}", values[0].to_string().trim_matches('"'));
            let is_meant = |key: &str| {
                case == key
                    || case.strip_prefix(key).is_some_and(|rest| rest.starts_with(['.', '=']))
            };
            match (&outcomes[0], HARMLESS.iter().find(|(key, _)| is_meant(key))) {
                (Err(rejection), _) => faults.push(format!("{case} is refused: {rejection}")),
                (Ok(_), Some((key, _))) => {
                    needless.remove(key);
                }
                (Ok(_), None) => faults.push(format!("{case} is silent")),
            }
        }
    }
    faults
        .extend(needless.iter().map(|key| format!("{key} is listed as harmless, but not silent")));
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
