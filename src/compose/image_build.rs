//! Translates a service's `build` section into the arguments of `docker build`.

use std::collections::BTreeMap;

use raptor_model::ServiceName;

use crate::engine_options;
use crate::fields::PairValue;
use crate::load::resolve_lexically;
use crate::read::Reader;
use crate::yaml::{Location, Map, Node};

/// The inputs of `docker build` for one service's image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Build {
    /// The build context: an absolute path or a URL.
    pub context: String,
    /// The contents of `dockerfile_inline`, or `None` if the Dockerfile is a separate file.
    pub dockerfile: Option<String>,
    /// The absolute path of the Dockerfile, or its path in a context that is a URL. `None` means
    /// `Dockerfile` in the context.
    pub file: Option<String>,
    /// The `additional_contexts` by name: absolute paths, URLs or `service:NAME`.
    pub contexts: BTreeMap<String, String>,
    /// The platforms that the file asks for, such as `linux/arm64`. Empty leaves the choice to
    /// raptor.
    pub platforms: Vec<String>,
    /// Additional names for the image on this host.
    pub tags: Vec<String>,
    /// Additional flags for `docker build`, such as `--target=release`.
    pub options: Vec<String>,
    /// Whether to build only if the service's `image` is neither present nor can be pulled.
    pub is_fallback: bool,
}

impl Build {
    /// Returns the service whose image an additional `context` stands for, if it names a service.
    pub fn service_of(context: &str) -> Option<&str> {
        context.strip_prefix("service:")
    }

    /// Returns the services whose images this build uses.
    pub fn base_services(&self) -> impl Iterator<Item = &str> {
        self.contexts.values().filter_map(|context| Self::service_of(context))
    }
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
        check_links(reader, &resolve_lexically(&context, DOCKERFILE), node.location);
        return Some(Build { context, ..Build::default() });
    }
    let map = reader.diagnostics.parse_section(node, KEYS)?;
    let context = match map.get("context") {
        Some(node) => context(reader, node),
        None => reader.diagnostics.base_directory_at(node.location).to_owned(),
    };
    let dockerfile =
        map.get("dockerfile_inline").and_then(|node| reader.diagnostics.parse_text(node));
    let mut build = Build { context, dockerfile, ..Build::default() };
    if let Some(dockerfile) =
        map.get("dockerfile").and_then(|node| reader.diagnostics.parse_text(node))
    {
        let is_url = build.context.contains("://");
        let path = if is_url { dockerfile } else { resolve_lexically(&build.context, &dockerfile) };
        check_links(reader, &path, node.location);
        build.file = Some(path);
    } else if build.dockerfile.is_none() {
        check_links(reader, &resolve_lexically(&build.context, DOCKERFILE), node.location);
    }
    if let Some(node) = map.get("additional_contexts") {
        for (name, path) in reader.diagnostics.parse_plain_pairs(node) {
            build.contexts.insert(name, resolve_input(reader, &path, node.location));
        }
    }
    let mut list =
        |key| map.get(key).map_or_default(|node| reader.diagnostics.parse_string_list(node));
    build.platforms = list("platforms");
    build.tags = list("tags");
    build.options.extend(flags(reader, map));
    if let Some(node) = map.get("secrets") {
        build.options.extend(secrets(reader, node));
    }
    Some(build)
}

/// Reads the builds that other builds name as `service:NAME`, even if their profile is not active.
/// Rejects a name that has no build, and builds that need each other.
pub(super) fn read_base_builds(reader: &mut Reader<'_>, services: &Map) {
    let build_of = |name: &str| services.get(name).and_then(|service| service.get("build"));
    let location_of = |name: &str| build_of(name).map_or_default(|node| node.location);

    let mut bases = BTreeMap::new();
    let mut pending: Vec<(ServiceName, Build)> =
        reader.reading.builds.clone().into_iter().collect();
    while let Some((user, build)) = pending.pop() {
        for name in build.base_services() {
            if bases.contains_key(name) {
                continue;
            }
            let Some(node) = build_of(name) else {
                let reason = format!("`service:{name}` names no service that has `build`");
                let advice = "For an existing image, write `docker-image://NAME`";
                reader.diagnostics.reject(location_of(&user), reason, advice);
                continue;
            };
            let known = reader.reading.builds.get(name).cloned();
            if let Some(base) = known.or_else(|| read(reader, node)) {
                pending.push((name.into(), base.clone()));
                bases.insert(ServiceName::from(name), base);
            }
        }
    }

    // Remove the builds that can be done, until only those that wait for a cycle are left.
    let mut waiting: BTreeMap<&str, &Build> =
        bases.iter().map(|(name, build)| (name.as_str(), build)).collect();
    while let Some((&ready, _)) = waiting
        .iter()
        .find(|(_, build)| build.base_services().all(|base| !waiting.contains_key(base)))
    {
        waiting.remove(ready);
    }
    let names: Vec<&str> = waiting.into_keys().collect();
    if let Some(first) = names.first() {
        let reason = format!("the builds of {} depend on each other", names.join(", "));
        let advice = "Remove one `service:` entry from `additional_contexts`";
        reader.diagnostics.reject(location_of(first), reason, advice);
    }
    reader.reading.base_builds = bases;
}

/// Records an error if a symlink leads `path` out of the project directory. Docker follows symlinks
/// in the paths on its command line, though not those inside a build context.
fn check_links(reader: &mut Reader<'_>, path: &str, location: Location) {
    if let Err(reason) = reader.files.check_links(&reader.request.directory, path) {
        reader.diagnostics.reject(location, format!("{path}: {reason}"), "");
    }
}

/// Returns the absolute, symlink-checked path of a build input. A URL or `service:` reference is
/// left unchanged.
fn resolve_input(reader: &mut Reader<'_>, written: &str, location: Location) -> String {
    if written.contains("://") || written.starts_with("git@") || written.starts_with("service:") {
        return written.to_owned();
    }
    let path = resolve_lexically(reader.diagnostics.base_directory_at(location), written);
    check_links(reader, &path, location);
    path
}

/// Returns a `--secret` flag for each build secret. The flags name a file or a variable, so that no
/// secret value appears on the command line.
fn secrets(reader: &mut Reader<'_>, node: &Node) -> Vec<String> {
    let mut flags = Vec::new();
    let declared = reader.root.get("secrets");
    for item in node.items() {
        let Some(key) = reader.diagnostics.parse_text(item.get("source").unwrap_or(item)) else {
            continue;
        };
        let id = item.get("target").and_then(Node::text).unwrap_or(&key);
        let secret = declared.and_then(|declared| declared.get(&key));
        let field = |name: &str| secret.and_then(|secret| secret.get(name));
        if let Some(node) = field("file")
            && let Some(path) = node.text()
        {
            flags.push(format!(
                "--secret=id={id},src={}",
                resolve_input(reader, path, node.location)
            ));
            continue;
        }
        let variable = field("environment").and_then(Node::text);
        if let Some(name) = variable.filter(|name| reader.request.variables.contains_key(*name)) {
            flags.push(format!("--secret=id={id},env={name}"));
        } else {
            let advice =
                "Declare it with `file: PATH`, or with an environment variable of your shell";
            reader.diagnostics.reject(
                item.location,
                format!("the secret {key} has no value on this computer"),
                advice,
            );
        }
    }
    flags
}

fn context(reader: &mut Reader<'_>, node: &Node) -> String {
    let text = reader.diagnostics.parse_text(node).unwrap_or_default();
    resolve_input(reader, &text, node.location)
}

fn flags(reader: &mut Reader<'_>, map: &Map) -> Vec<String> {
    let mut flags = Vec::new();
    if let Some(node) = map.get("ssh") {
        for (name, path) in reader.diagnostics.parse_plain_pairs(node) {
            flags.push(if path.is_empty() {
                format!("--ssh={name}")
            } else {
                format!("--ssh={name}={}", resolve_input(reader, &path, node.location))
            });
        }
    }
    let diagnostics = &mut reader.diagnostics;
    if let Some(node) = map.get("args") {
        for (key, PairValue { value, location }) in diagnostics.parse_located_pairs(node) {
            // An argument without a value takes the user's environment variable of the same name.
            if let Some(value) = value.or_else(|| diagnostics.lookup_variable(location, &key)) {
                flags.push(format!("--build-arg={key}={value}"));
            }
        }
    }
    let labels = map.get("labels").map_or_default(|node| diagnostics.parse_plain_pairs(node));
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
        ("target", "target"),
    ] {
        let values = map.get(key).map_or_default(|node| diagnostics.parse_string_list(node));
        flags.extend(values.into_iter().map(|value| format!("--{flag}={value}")));
    }
    let switches = [
        ("no_cache", "--no-cache"),
        ("privileged", "--allow=security.insecure"),
        ("pull", "--pull"),
    ];
    for (key, flag) in switches {
        if map.get(key).and_then(|node| diagnostics.parse_bool(node)) == Some(true) {
            flags.push(flag.to_owned());
        }
    }
    // `docker build` and `docker run` have the same flags for these keys.
    let shared = ["extra_hosts", "shm_size", "ulimits"];
    let shared = shared.iter().filter_map(|key| Some(((*key).to_owned(), map.get(*key)?.clone())));
    flags.extend(engine_options::read_docker_run_flags(&shared.collect(), diagnostics));
    flags
}
