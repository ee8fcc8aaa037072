//! Renders the merged Compose files as `docker compose config` does: with variables substituted,
//! and without the services of inactive profiles. Docker Compose reads the output to the same
//! values as the input.
//!
//! Unlike in Compose's output, paths stay relative to the project directory, because raptor treats
//! an absolute path as a path on the member.

use std::collections::BTreeSet;

use raptor_model::ServiceSpec;
use serde_json::{Number, Value as Json, json};

use crate::fields::Diagnostics;
use crate::load::{parent, relative_to, resolve_lexically};
use crate::read::Reader;
use crate::yaml::{Location, Node, Value};

/// The keys of lists that may contain duplicates. In other lists, a later item replaces an earlier
/// duplicate.
const LISTS_WITH_DUPLICATES: [&str; 6] =
    ["command", "entrypoint", "post_start", "pre_start", "pre_stop", "test"];

/// Words that some YAML parsers read as a boolean or null unless they are quoted.
const RESERVED: [&str; 9] = ["false", "n", "no", "null", "off", "on", "true", "y", "yes"];

/// Converts YAML nodes to JSON, rewriting paths and escaping `$`.
struct JsonConverter<'r> {
    diagnostics: &'r Diagnostics,
    /// The project directory, to which all printed paths are relative.
    directory: &'r str,
}

/// Returns the merged configuration of the app that `reader` has read.
pub(super) fn render(reader: &Reader<'_>) -> Json {
    let app = &reader.reading.app;
    let printer =
        JsonConverter { diagnostics: &reader.diagnostics, directory: &reader.request.directory };

    let keys = reader.root.iter().filter(|(key, _)| *key != "version");
    let mut root: Json =
        keys.map(|(key, node)| (key, printer.value(node, &[key.as_str()]))).collect();
    root["name"] = json!(app.name);

    if let Some(services) = root.get_mut("services").and_then(Json::as_object_mut) {
        services.retain(|name, service| {
            let Some(spec) = app.services.get(name.as_str()) else { return false };
            inline_resolved_values(service, spec);
            true
        });
    }
    root
}

/// Replaces `env_file` and `label_file` by their resolved values, and removes dependencies on
/// inactive services.
fn inline_resolved_values(service: &mut Json, spec: &ServiceSpec) {
    let Json::Object(service) = service else { return };
    for (key, file, pairs) in
        [("environment", "env_file", &spec.environment), ("labels", "label_file", &spec.labels)]
    {
        if service.remove(file).is_some() || service.contains_key(key) {
            // A name without a value stays null if the user has no such environment variable.
            let mut all = match service.remove(key) {
                Some(Json::Object(map)) => map,
                Some(Json::Array(items)) => {
                    let names =
                        items.iter().filter_map(Json::as_str).filter(|item| !item.contains('='));
                    names.map(|name| (name.to_owned(), Json::Null)).collect()
                }
                _ => serde_json::Map::new(),
            };
            all.extend(pairs.iter().map(|(name, value)| (name.clone(), json!(escape(value)))));
            service.insert(key.to_owned(), Json::Object(all));
        }
    }
    if let Some(Json::Object(others)) = service.get_mut("depends_on") {
        others.retain(|other, _| spec.depends_on.contains_key(other.as_str()));
    }
}

fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

impl JsonConverter<'_> {
    /// Converts `node` to JSON. `keys` is the path from the root to the node; list items share
    /// their list's path.
    fn value(&self, node: &Node, keys: &[&str]) -> Json {
        match &node.value {
            Value::Null => Json::Null,
            Value::Bool(flag) => json!(flag),
            Value::Number(text) => {
                let number =
                    text.parse::<Number>().ok().filter(|number| number.to_string() == *text);
                number.map_or_else(|| json!(text), Json::Number)
            }
            Value::Text(text) => json!(escape(&self.text(text, node.location, keys))),
            Value::List(items) => {
                let mut seen = BTreeSet::new();
                let mut kept = Vec::new();
                for item in items.iter().rev().map(|item| self.value(item, keys)) {
                    if deduplication_key(&item, keys)
                        .is_none_or(|deduplication_key| seen.insert(deduplication_key))
                    {
                        kept.push(item);
                    }
                }
                kept.into_iter().rev().collect()
            }
            Value::Map(map) => {
                let mut object = serde_json::Map::new();
                if matches!(keys, ["services", _, "build"]) {
                    object.insert(
                        "context".to_owned(),
                        json!(escape(&self.path(".", node.location))),
                    );
                }
                for (key, inner) in map {
                    object
                        .insert(key.clone(), self.value(inner, &[keys, &[key.as_str()]].concat()));
                }
                Json::Object(object)
            }
        }
    }

    /// Returns `text`, rewritten relative to the project directory if the key at `keys` holds a
    /// path.
    fn text(&self, text: &str, location: Location, keys: &[&str]) -> String {
        let is_relative = !text.starts_with(['/', '~']) && !text.contains(':');
        match (keys, text.split_once(':')) {
            (["services", _, "volumes"], Some((source, rest))) if source.starts_with('.') => {
                format!("{}:{rest}", self.path(source, location))
            }
            (["services", _, "volumes", "source"], _) if text.starts_with('.') => {
                self.path(text, location)
            }
            (
                ["services", _, "build"]
                | ["services", _, "build", "context"]
                | ["services", _, "build", "additional_contexts", _]
                | ["configs" | "secrets", _, "file"],
                _,
            ) if is_relative => self.path(text, location),
            _ => text.to_owned(),
        }
    }

    /// Makes a path relative to the project directory. Files from `include` and `extends` have
    /// other base directories.
    fn path(&self, written: &str, location: Location) -> String {
        let path = resolve_lexically(self.diagnostics.base_directory_at(location), written);
        let mut directory = self.directory;
        let mut steps = Vec::new();
        while path != directory && relative_to(directory, &path).is_none() {
            directory = parent(directory);
            steps.push("..");
        }
        if steps.is_empty() {
            steps.push(".");
        }
        steps.extend(relative_to(directory, &path));
        steps.join("/")
    }
}

/// Returns the key by which a list item is deduplicated, or `None` if the list at `keys` allows
/// duplicates.
fn deduplication_key(item: &Json, keys: &[&str]) -> Option<String> {
    let is_extension = keys.iter().any(|key| key.starts_with("x-"));
    let text = item.as_str();
    let part = match *keys.last()? {
        key if is_extension || LISTS_WITH_DUPLICATES.contains(&key) => return None,
        "volumes" => item["target"].as_str().or_else(|| text?.split(':').take(2).last()),
        "annotations" | "args" | "labels" | "sysctls" => {
            text.and_then(|pair| pair.split('=').next())
        }
        _ => None,
    };
    Some(part.map_or_else(|| item.to_string(), str::to_owned))
}

/// Formats a JSON value as block-style YAML, with a trailing newline.
pub fn to_yaml(value: &Json) -> String {
    lines(value).join("\n") + "\n"
}

fn lines(value: &Json) -> Vec<String> {
    let is_block = |value: &Json| {
        value.as_object().is_some_and(|map| !map.is_empty())
            || value.as_array().is_some_and(|items| !items.is_empty())
    };
    let mut all = Vec::new();
    match value {
        Json::Object(map) if is_block(value) => {
            for (key, inner) in map {
                if is_block(inner) {
                    all.push(format!("{}:", scalar(key)));
                    all.extend(lines(inner).iter().map(|line| format!("  {line}")));
                } else {
                    all.push(format!("{}: {}", scalar(key), lines(inner).concat()));
                }
            }
        }
        Json::Array(items) if is_block(value) => {
            for (index, line) in items.iter().flat_map(|item| lines(item).into_iter().enumerate()) {
                all.push(format!("{} {line}", if index == 0 { '-' } else { ' ' }));
            }
        }
        Json::String(text) => all.push(scalar(text)),
        other => all.push(other.to_string()),
    }
    all
}

/// Formats a string as a YAML scalar, quoting it unless every parser would read it as that string.
fn scalar(text: &str) -> String {
    let is_plain = (text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        || text.starts_with("./")
        || text.starts_with("../"))
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:=@".contains(&byte))
        && !text.ends_with(':')
        && !RESERVED.contains(&text.to_ascii_lowercase().as_str());
    if is_plain {
        return text.to_owned();
    }
    // JSON leaves these characters unescaped, but YAML rejects them or treats them as line breaks.
    let shown = |character: char| match character {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    json!(text).to_string().chars().map(shown).collect()
}
