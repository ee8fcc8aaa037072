//! Warns that Traefik and Caddy labels have no effect, and suggests `x-ports` entries instead.
//!
//! Users paste the suggestion, so it must not lose a login or an allowlist unnoticed. Every label is
//! therefore either understood completely, or named as one that the suggestion drops.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::ImageReference;

use crate::read::Reader;
use crate::yaml::{Location, Node};

type Labels = BTreeMap<String, String>;

/// Stands for a port that the labels do not determine.
const UNKNOWN_PORT: &str = "PORT";

/// The `x-ports` entries for the labels of one proxy.
#[derive(Debug, Default)]
struct Translation {
    routes: BTreeSet<String>,
    /// The keys of the labels whose effect `routes` lack. Their values may be password hashes, and
    /// are never shown.
    dropped: BTreeSet<String>,
}

impl Translation {
    fn advice(&self) -> String {
        let mut routes: Vec<String> =
            self.routes.iter().map(|route| format!("{route:?}")).collect();
        if routes.is_empty() {
            routes.push(format!("\"HOST:{UNKNOWN_PORT}/https\""));
        }
        let line = format!("x-ports: [{}]", routes.join(", "));
        if self.dropped.is_empty() {
            return format!("Use this instead: {line}");
        }

        let dropped: Vec<String> = self.dropped.iter().map(|key| format!("`{key}`")).collect();
        format!(
            "`x-ports` does not carry over {}. Without `basic_auth` or `allow`, a route is open to \
             everybody. Start from this: {line}",
            dropped.join(", ")
        )
    }
}

/// Warns of the `labels` for each proxy that the app does not run itself.
pub(super) fn warn(reader: &mut Reader<'_>, labels: &Labels, location: Location) {
    for (pattern, image, translation) in [
        ("traefik.*", "traefik", translate_traefik(labels)),
        ("caddy*", "caddy-docker-proxy", translate_caddy(labels)),
    ] {
        if let Some(translation) = translation
            && !runs_image(reader, image)
        {
            let reason = format!("no proxy reads the labels `{pattern}` here");
            reader.diagnostics.warn(location, reason, &translation.advice());
        }
    }
}

/// Returns whether a service has an image called `name`, from any registry or owner.
fn runs_image(reader: &Reader<'_>, name: &str) -> bool {
    let services = reader.root.get("services").and_then(Node::map).into_iter().flatten();
    services
        .filter_map(|(_, service)| service.get("image")?.text())
        .any(|image| ImageReference::parse(image).repository.rsplit('/').next() == Some(name))
}

/// Returns `None` if there are no labels for Traefik, or if they disable it.
fn translate_traefik(labels: &Labels) -> Option<Translation> {
    // Traefik ignores the letter case of keys. Each label is removed once it is understood.
    let mut left: BTreeMap<String, &str> =
        labels.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.trim())).collect();
    left.retain(|key, _| key.starts_with("traefik."));
    if left.is_empty() || left.remove("traefik.enable") == Some("false") {
        return None;
    }
    left.remove("traefik.docker.network");

    let ports = values_by_name(&left, "traefik.http.services.", ".loadbalancer.server.port");
    let mut routes = BTreeSet::new();
    for (router, rule) in values_by_name(&left, "traefik.http.routers.", ".rule") {
        let key = |setting: &str| format!("traefik.http.routers.{router}.{setting}");
        let Some(rule) = TraefikRule::parse(rule) else { continue };
        if rule.is_complete {
            left.remove(&key("rule"));
        }

        // A router that names no service uses the container's only service.
        let service = match left.get(&key("service")) {
            Some(name) => Some(name.trim_end_matches("@docker").to_ascii_lowercase()),
            None if ports.len() == 1 => ports.keys().next().cloned(),
            None => None,
        };
        let mut port = UNKNOWN_PORT;
        if let Some((service, number)) = service.and_then(|name| ports.get_key_value(&name)) {
            port = number;
            left.remove(&key("service"));
            left.remove(&format!("traefik.http.services.{service}.loadbalancer.server.port"));
        }

        left.remove(&key("tls"));
        left.remove(&key("tls.certresolver"));
        // Any other entry point may be reachable only from a private network.
        let is_usual = |name: &str| ["web", "websecure", "http", "https"].contains(&name.trim());
        if left.get(&key("entrypoints")).is_some_and(|names| names.split(',').all(is_usual)) {
            left.remove(&key("entrypoints"));
        }
        routes.extend(rule.hosts.iter().map(|host| format!("{host}{}:{port}/https", rule.path)));
    }

    let is_left = |key: &&String| left.contains_key(&key.to_ascii_lowercase());
    Some(Translation { routes, dropped: labels.keys().filter(is_left).cloned().collect() })
}

/// Returns the value of each label whose key is `prefix`, a name and `suffix`, by that name.
fn values_by_name<'l>(
    labels: &BTreeMap<String, &'l str>,
    prefix: &str,
    suffix: &str,
) -> BTreeMap<String, &'l str> {
    let named = labels.iter().filter_map(|(key, value)| {
        Some((key.strip_prefix(prefix)?.strip_suffix(suffix)?.to_owned(), *value))
    });
    named.collect()
}

/// The part of a Traefik router's rule that a route can express.
struct TraefikRule<'l> {
    hosts: Vec<&'l str>,
    /// The path prefix, or an empty string for all paths.
    path: &'l str,
    /// Whether the rule has no other conditions, such as `ClientIP`.
    is_complete: bool,
}

impl<'l> TraefikRule<'l> {
    /// Parses `Host(..) || Host(..)` or `Host(..) && PathPrefix(..) && ...`. Returns `None` for a
    /// rule of any other form.
    fn parse(rule: &'l str) -> Option<Self> {
        let mut parsed = Self { hosts: Vec::new(), path: "", is_complete: true };
        if rule.contains("||") {
            for term in rule.split("||") {
                parsed.hosts.extend(matcher_arguments(term, "Host")?);
            }
            return Some(parsed);
        }

        for term in rule.split("&&") {
            let paths = matcher_arguments(term, "PathPrefix");
            match (matcher_arguments(term, "Host"), paths.as_deref()) {
                (Some(hosts), _) if parsed.hosts.is_empty() => parsed.hosts = hosts,
                (_, Some([path])) if parsed.path.is_empty() => parsed.path = path,
                _ => parsed.is_complete = false,
            }
        }
        if parsed.hosts.is_empty() { None } else { Some(parsed) }
    }
}

/// Returns the arguments of `term` if it is exactly one call of the matcher `name`.
fn matcher_arguments<'l>(term: &'l str, name: &str) -> Option<Vec<&'l str>> {
    let arguments = term.trim().strip_prefix(name)?.strip_prefix('(')?.strip_suffix(')')?;
    let unquote = |argument: &'l str| {
        let text = argument.trim().trim_matches(['`', '"']);
        Some(text).filter(|text| is_literal(text))
    };
    arguments.split(',').map(unquote).collect()
}

/// Returns whether `text` is a plain host name or path, without patterns, a port or a scheme.
fn is_literal(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte))
}

/// Returns `None` if there are no labels for caddy-docker-proxy. Its sites are called `caddy`,
/// `caddy_0`, `caddy_1` and so on.
fn translate_caddy(labels: &Labels) -> Option<Translation> {
    let is_site = |key: &str| match key.strip_prefix("caddy_") {
        Some(number) => number.parse::<u32>().is_ok(),
        None => key == "caddy",
    };
    let keys = labels.keys().filter(|key| key.split('.').next().is_some_and(is_site));
    let mut translation =
        Translation { dropped: keys.cloned().collect(), ..Translation::default() };
    if translation.dropped.is_empty() {
        return None;
    }

    for (site, addresses) in labels.iter().filter(|(key, _)| is_site(key)) {
        let upstream_key = format!("{site}.reverse_proxy");
        let port = labels.get(&upstream_key).and_then(|upstream| caddy_upstream_port(upstream));
        if port.is_some() {
            translation.dropped.remove(&upstream_key);
        }

        let mut is_complete = true;
        for address in addresses.split([',', ' ']).filter(|address| !address.is_empty()) {
            let (host, scheme) = match address.strip_prefix("http://") {
                Some(host) => (host, "http"),
                None => (address.trim_start_matches("https://"), "https"),
            };
            if is_literal(host) && !host.contains('/') {
                translation
                    .routes
                    .insert(format!("{host}:{}/{scheme}", port.unwrap_or(UNKNOWN_PORT)));
            } else {
                is_complete = false;
            }
        }
        if is_complete {
            translation.dropped.remove(site);
        }
    }
    Some(translation)
}

/// Returns the port in `{{upstreams PORT}}` or `{{upstreams http PORT}}`. Returns `None` for any
/// other value, such as one that begins with a path.
fn caddy_upstream_port(upstream: &str) -> Option<&str> {
    let call = upstream.trim().strip_prefix("{{")?.strip_suffix("}}")?;
    match call.split_whitespace().collect::<Vec<_>>()[..] {
        ["upstreams"] | ["upstreams", "http"] => Some("80"),
        ["upstreams", port] | ["upstreams", "http", port] => port.parse::<u16>().ok().map(|_| port),
        _ => None,
    }
}
