//! Labels for proxies that read them from Docker: nobody reads them here.

use std::collections::BTreeMap;

use crate::node::{Node, Place};
use crate::read::Reader;

/// Names the `x-ports` line that does the same. An app with a proxy of its own needs none.
pub(super) fn warn(labels: &BTreeMap<String, String>, place: Place, reader: &mut Reader<'_>) {
    let Some((proxy, host, port)) = find(labels) else { return };
    let program = proxy.trim_end_matches(['.', '*']);
    let services = reader.root.get("services").and_then(Node::map).into_iter().flatten();
    let mut images = services.filter_map(|(_, service)| service.get("image")?.text());
    if images.any(|image| image.contains(program)) {
        return;
    }
    let host = host.unwrap_or("HOST");
    let port = port.unwrap_or("PORT");
    let advice = format!("The same: x-ports: [\"{host}:{port}/https\"]");
    reader.notes.warn(place, format!("no proxy reads the labels `{proxy}` here"), &advice);
}

type Route<'l> = (&'static str, Option<&'l str>, Option<&'l str>);

fn find(labels: &BTreeMap<String, String>) -> Option<Route<'_>> {
    // The value of the first key with this beginning and end.
    let value = |start: &str, end: &str| {
        let mut found = labels.iter().filter(|(key, _)| key.starts_with(start));
        found.find(|(key, _)| key.ends_with(end)).map(|(_, value)| value.as_str())
    };
    if labels.keys().any(|key| key.starts_with("traefik.")) {
        if labels.get("traefik.enable").is_some_and(|value| value == "false") {
            return None;
        }
        let rule = value("traefik.http.routers.", ".rule");
        let host = rule.and_then(|rule| rule.split_once("Host(")?.1.split(['`', '"', '\'']).nth(1));
        let port = value("traefik.http.services.", ".loadbalancer.server.port");
        return Some(("traefik.*", host, port));
    }
    let host = labels.get("caddy")?;
    let upstream = value("caddy.", "reverse_proxy");
    let port = upstream.and_then(|text| {
        text.split(|letter: char| !letter.is_ascii_digit()).find(|part| !part.is_empty())
    });
    Some(("caddy*", Some(host), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_found_in_the_labels() {
        let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let traefik = labels(&[
            ("traefik.enable", "true"),
            ("traefik.http.routers.web.rule", "Host(`a.org`) && PathPrefix(`/x`)"),
            ("traefik.http.services.web.loadbalancer.server.port", "8000"),
        ]);
        assert_eq!(find(&traefik), Some(("traefik.*", Some("a.org"), Some("8000"))));
        let caddy = labels(&[("caddy", "a.org"), ("caddy.reverse_proxy", "{{upstreams 80}}")]);
        assert_eq!(find(&caddy), Some(("caddy*", Some("a.org"), Some("80"))));
        assert_eq!(find(&labels(&[("team", "web")])), None);
    }
}
