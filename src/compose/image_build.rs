//! `build`.

use crate::engine_options;
use crate::load::join;
use crate::read::Reader;
use crate::yaml::{Map, Node, Place};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Build {
    /// The folder with the sources, or an address.
    pub context: String,
    /// The text of the Dockerfile, if the Compose file contains it.
    pub dockerfile: Option<String>,
    /// Flags of `docker build`.
    pub options: Vec<String>,
    /// Whether the file also names an image, which counts if it is there or can be pulled.
    pub is_fallback: bool,
}

const DOCKERFILE: &str = "Dockerfile";

const KEYS: &[&str] = &[
    "additional_contexts",
    "args",
    "cache_from",
    "cache_to",
    "context",
    "dockerfile",
    "dockerfile_inline",
    "entitlements",
    "extra_hosts",
    "isolation",
    "labels",
    "network",
    "no_cache",
    "no_cache_filter",
    "platforms",
    "privileged",
    "provenance",
    "pull",
    "sbom",
    "secrets",
    "shm_size",
    "ssh",
    "tags",
    "target",
    "ulimits",
];

pub(super) fn read(reader: &mut Reader<'_>, node: &Node) -> Option<Build> {
    if node.text().is_some() {
        let context = context(reader, node);
        check_links(reader, &join(&context, DOCKERFILE), node.place);
        return Some(Build { context, ..Build::default() });
    }
    let map = reader.notes.section(node, KEYS)?;
    let context = match map.get("context") {
        Some(node) => context(reader, node),
        None => reader.notes.folder(node.place).to_owned(),
    };
    let dockerfile = map.get("dockerfile_inline").and_then(|node| reader.notes.text(node));
    let mut build = Build { context, dockerfile, ..Build::default() };
    if let Some(dockerfile) = map.get("dockerfile").and_then(|node| reader.notes.text(node)) {
        let is_address = build.context.contains("://");
        let path = if is_address { dockerfile } else { join(&build.context, &dockerfile) };
        check_links(reader, &path, node.place);
        build.options.push(format!("--file={path}"));
    } else if build.dockerfile.is_none() {
        check_links(reader, &join(&build.context, DOCKERFILE), node.place);
    }
    build.options.extend(flags(reader, map));
    if let Some(node) = map.get("secrets") {
        build.options.extend(secrets(reader, node));
    }
    Some(build)
}

/// Docker follows the links in the paths that it is given, though not those inside a context.
fn check_links(reader: &mut Reader<'_>, path: &str, place: Place) {
    if let Err(reason) = reader.files.check_links(&reader.request.folder, path) {
        reader.notes.refuse(place, format!("{path}: {reason}"), "");
    }
}

/// The absolute path of something that Docker reads. An address stays as it is.
fn source(reader: &mut Reader<'_>, written: &str, place: Place) -> String {
    if written.contains("://") || written.starts_with("git@") || written.starts_with("service:") {
        return written.to_owned();
    }
    let path = join(reader.notes.folder(place), written);
    check_links(reader, &path, place);
    path
}

/// `--secret=id=NAME,src=FILE`, or `env=VARIABLE`. No value appears on the command line.
fn secrets(reader: &mut Reader<'_>, node: &Node) -> Vec<String> {
    let mut flags = Vec::new();
    let declared = reader.root.get("secrets");
    for item in node.items() {
        let Some(key) = reader.notes.text(item.get("source").unwrap_or(item)) else { continue };
        let id = item.get("target").and_then(Node::text).unwrap_or(&key);
        let secret = declared.and_then(|declared| declared.get(&key));
        let field = |name: &str| secret.and_then(|secret| secret.get(name));
        if let Some((node, path)) = field("file").and_then(|node| Some((node, node.text()?))) {
            flags.push(format!("--secret=id={id},src={}", source(reader, path, node.place)));
            continue;
        }
        let variable = field("environment").and_then(Node::text);
        if let Some(name) = variable.filter(|name| reader.request.variables.contains_key(*name)) {
            flags.push(format!("--secret=id={id},env={name}"));
        } else {
            let advice = "Declare it with `file: PATH`, or with a variable of your shell";
            reader.notes.refuse(item.place, format!("the secret {key} has no value here"), advice);
        }
    }
    flags
}

fn context(reader: &mut Reader<'_>, node: &Node) -> String {
    let text = reader.notes.text(node).unwrap_or_default();
    source(reader, &text, node.place)
}

fn flags(reader: &mut Reader<'_>, map: &Map) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, flag) in [("additional_contexts", "build-context"), ("ssh", "ssh")] {
        let Some(node) = map.get(key) else { continue };
        for (name, path) in reader.notes.plain_pairs(node) {
            flags.push(if path.is_empty() {
                format!("--{flag}={name}")
            } else {
                format!("--{flag}={name}={}", source(reader, &path, node.place))
            });
        }
    }
    let notes = &mut reader.notes;
    if let Some(node) = map.get("args") {
        for (key, (value, place)) in notes.pairs(node) {
            // An argument without a value is the person's variable.
            if let Some(value) = value.or_else(|| notes.variable(place, &key)) {
                flags.push(format!("--build-arg={key}={value}"));
            }
        }
    }
    let labels = map.get("labels").map(|node| notes.plain_pairs(node)).unwrap_or_default();
    flags.extend(labels.into_iter().map(|(key, value)| format!("--label={key}={value}")));
    for (key, flag) in [
        ("cache_from", "cache-from"),
        ("cache_to", "cache-to"),
        ("entitlements", "allow"),
        ("network", "network"),
        ("no_cache_filter", "no-cache-filter"),
        ("provenance", "provenance"),
        ("sbom", "sbom"),
        ("isolation", "isolation"),
        ("tags", "tag"),
        ("target", "target"),
    ] {
        let values = map.get(key).map(|node| notes.strings(node)).unwrap_or_default();
        flags.extend(values.into_iter().map(|value| format!("--{flag}={value}")));
    }
    let platforms = map.get("platforms").map(|node| notes.strings(node)).unwrap_or_default();
    if !platforms.is_empty() {
        flags.push(format!("--platform={}", platforms.join(",")));
    }
    let switches = [
        ("no_cache", "--no-cache"),
        ("privileged", "--allow=security.insecure"),
        ("pull", "--pull"),
    ];
    for (key, flag) in switches {
        if map.get(key).and_then(|node| notes.flag(node)) == Some(true) {
            flags.push(flag.to_owned());
        }
    }
    // These have the same names for `docker run`.
    let shared = ["extra_hosts", "shm_size", "ulimits"];
    let shared = shared.iter().filter_map(|key| Some(((*key).to_owned(), map.get(*key)?.clone())));
    flags.extend(engine_options::read(&shared.collect(), notes));
    flags
}
