//! The files as one, as `docker compose config` prints them: merged, with their variables filled in, and
//! without the services whose profile is not active. Compose reads it to the same values.
//!
//! Unlike there, paths stay relative to the project's folder. An absolute one would be the machine's.

use std::collections::BTreeSet;

use raptor_model::ServiceSpec;
use serde_json::{Number, Value as Json, json};

use crate::fields::Notes;
use crate::load::{below, join, parent};
use crate::read::Reader;
use crate::yaml::{Node, Place, Value};

/// Lists in which an item may be repeated. In all others, a later file replaces what an earlier one has.
const SEQUENCES: [&str; 6] =
    ["command", "entrypoint", "post_start", "pre_start", "pre_stop", "test"];

/// Words that some parsers of YAML do not take for text.
const RESERVED: [&str; 9] = ["false", "n", "no", "null", "off", "on", "true", "y", "yes"];

struct Printer<'r> {
    notes: &'r Notes,
    folder: &'r str,
}

pub(super) fn of(reader: &Reader<'_>) -> Json {
    let (app, printer) =
        (&reader.reading.app, Printer { notes: &reader.notes, folder: &reader.request.folder });
    let keys = reader.root.iter().filter(|(key, _)| *key != "version");
    let mut root: Json =
        keys.map(|(key, node)| (key, printer.value(node, &[key.as_str()]))).collect();
    root["name"] = json!(app.name);
    if let Some(services) = root.get_mut("services").and_then(Json::as_object_mut) {
        services.retain(|name, service| {
            app.services.get(name).map(|spec| complete(service, spec)).is_some()
        });
    }
    root
}

/// Puts in what other files and the person's variables give to a service.
fn complete(service: &mut Json, spec: &ServiceSpec) {
    let Json::Object(service) = service else { return };
    for (key, file, pairs) in
        [("environment", "env_file", &spec.environment), ("labels", "label_file", &spec.labels)]
    {
        if service.remove(file).is_some() || service.contains_key(key) {
            // A name without a value stays so if the person has no such variable.
            let mut all = match service.remove(key) {
                Some(Json::Object(map)) => map,
                Some(Json::Array(items)) => {
                    let names =
                        items.iter().filter_map(Json::as_str).filter(|it| !it.contains('='));
                    names.map(|name| (name.to_owned(), Json::Null)).collect()
                }
                _ => serde_json::Map::new(),
            };
            all.extend(pairs.iter().map(|(name, value)| (name.clone(), json!(escape(value)))));
            service.insert(key.to_owned(), Json::Object(all));
        }
    }
    if let Some(Json::Object(others)) = service.get_mut("depends_on") {
        others.retain(|other, _| spec.depends_on.contains_key(other));
    }
}

fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

impl Printer<'_> {
    /// `keys` lead to the node. The items of a list have those of the list.
    fn value(&self, node: &Node, keys: &[&str]) -> Json {
        match &node.value {
            Value::Null => Json::Null,
            Value::Bool(flag) => json!(flag),
            Value::Number(text) => {
                let number = text.parse::<Number>().ok().filter(|it| it.to_string() == *text);
                number.map_or_else(|| json!(text), Json::Number)
            }
            Value::Text(text) => json!(escape(&self.text(text, node.place, keys))),
            Value::List(items) => {
                let (mut seen, mut kept) = (BTreeSet::new(), Vec::new());
                for item in items.iter().rev().map(|item| self.value(item, keys)) {
                    if identity(&item, keys).is_none_or(|identity| seen.insert(identity)) {
                        kept.push(item);
                    }
                }
                kept.into_iter().rev().collect()
            }
            Value::Map(map) => {
                let mut object = serde_json::Map::new();
                if matches!(keys, ["services", _, "build"]) {
                    object.insert("context".to_owned(), json!(escape(&self.path(".", node.place))));
                }
                for (key, inner) in map {
                    object
                        .insert(key.clone(), self.value(inner, &[keys, &[key.as_str()]].concat()));
                }
                Json::Object(object)
            }
        }
    }

    fn text(&self, text: &str, place: Place, keys: &[&str]) -> String {
        let is_relative = !text.starts_with(['/', '~']) && !text.contains(':');
        match (keys, text.split_once(':')) {
            (["services", _, "volumes"], Some((source, rest))) if source.starts_with('.') => {
                format!("{}:{rest}", self.path(source, place))
            }
            (["services", _, "volumes", "source"], _) if text.starts_with('.') => {
                self.path(text, place)
            }
            (
                ["services", _, "build"]
                | ["services", _, "build", "context"]
                | ["services", _, "build", "additional_contexts", _]
                | ["configs" | "secrets", _, "file"],
                _,
            ) if is_relative => self.path(text, place),
            _ => text.to_owned(),
        }
    }

    /// A path as the project's first file would write it. `include` and `extends` bring other folders.
    fn path(&self, written: &str, place: Place) -> String {
        let path = join(self.notes.folder(place), written);
        let (mut folder, mut steps) = (self.folder, Vec::new());
        while path != folder && below(folder, &path).is_none() {
            folder = parent(folder);
            steps.push("..");
        }
        if steps.is_empty() {
            steps.push(".");
        }
        steps.extend(below(folder, &path));
        steps.join("/")
    }
}

/// What two items of a list have in common if the later one replaces the earlier one.
fn identity(item: &Json, keys: &[&str]) -> Option<String> {
    let is_free = keys.iter().any(|key| key.starts_with("x-"));
    let text = item.as_str();
    let part = match *keys.last()? {
        key if is_free || SEQUENCES.contains(&key) => return None,
        "volumes" => item["target"].as_str().or_else(|| text?.split(':').take(2).last()),
        "annotations" | "args" | "labels" | "sysctls" => text.and_then(|it| it.split('=').next()),
        _ => None,
    };
    Some(part.map_or_else(|| item.to_string(), str::to_owned))
}

/// A value as YAML in the block style.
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

/// A text, in quotes unless it can mean nothing else.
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
    // JSON leaves these as they are. YAML refuses them, or takes them for the end of a line.
    let shown = |character: char| match character {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    json!(text).to_string().chars().map(shown).collect()
}
