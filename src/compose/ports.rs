//! Parses `ports` in Compose's short and long syntax, and `x-ports` in the syntax of uncloud.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use raptor_model::exposure::{PortLimits, Scope, is_public};
use raptor_model::route_options::{AddressRange, BasicAuth, RouteOptions};
use raptor_model::service::{HttpRoute, PortProtocol, PublishedPort, UserCertificate};

use crate::fields::{Diagnostics, closest_match};
use crate::read::Reader;
use crate::resources::resolve_route_secret;
use crate::yaml::{Location, Map, Node};

const GRAMMAR: &str = "Write [ADDRESS:][PUBLISHED:]PORT[/tcp or /udp], such as \"8080:80\"";
const HTTP_GRAMMAR: &str = "Write HOST:PORT/https, such as app.example.com:8000/https";

/// The valid keys of an `x-ports` entry in the long syntax.
const ROUTE_KEYS: [&str; 7] = [
    "route",
    "allow",
    "basic_auth",
    "certificate",
    "certificate_key",
    "redirect_www",
    "strip_prefix",
];

/// The maximum number of ports of one service, counting duplicates.
pub(super) const PORTS_MAX: usize = 65_536;

/// A published port as parsed from one entry of `ports`.
struct ParsedPort {
    port: PublishedPort,
    /// Whether the entry gave a range of host ports for one target port, as in `8000-8010:80`.
    /// `port` then uses the first port of the range.
    has_choice: bool,
}

/// Parses a service's `ports` section, expanding ranges and removing duplicates.
pub(super) fn read(node: &Node, diagnostics: &mut Diagnostics) -> Vec<PublishedPort> {
    let mut ports: Vec<PublishedPort> = Vec::new();
    let mut known = BTreeSet::new();
    let mut left = PORTS_MAX;
    for item in node.items() {
        let found = if item.map().is_some() {
            parse_long_syntax(item, diagnostics).into_iter().collect()
        } else {
            let Some(text) = diagnostics.parse_text(item) else { continue };
            match parse_short_syntax(&text) {
                Ok(found) => found,
                Err(reason) => {
                    diagnostics.reject(item.location, format!("port {text:?}: {reason}"), GRAMMAR);
                    continue;
                }
            }
        };
        left = left.saturating_sub(found.len());
        if left == 0 {
            diagnostics.reject(item.location, "the service has too many ports", "");
            break;
        }
        for ParsedPort { port, has_choice } in found {
            if has_choice {
                warn_of_port_choice(item.location, &port, diagnostics);
            }
            if known.insert(port.clone()) {
                ports.push(port);
            }
        }
    }
    merge_dual_stack(ports, &known)
}

/// Merges ports published on both `0.0.0.0` and `[::]` into one dual-stack port. `known` is `ports`
/// as a set.
fn merge_dual_stack(
    ports: Vec<PublishedPort>,
    known: &BTreeSet<PublishedPort>,
) -> Vec<PublishedPort> {
    let [ipv4, ipv6] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].map(Some);
    let join = |port: PublishedPort| {
        let at = |host_ip| PublishedPort { host_ip, ..port.clone() };
        match (known.contains(&at(ipv4)), known.contains(&at(ipv6))) {
            (true, true) if port.host_ip == ipv6 => None,
            (true, true) if port.host_ip == ipv4 => Some(at(None)),
            _ => Some(port),
        }
    };
    ports.into_iter().filter_map(join).collect()
}

/// Reads where a port may be reached, from the keys `mode`, `x-machines` and `x-scope` of its long
/// syntax.
pub(super) fn read_exposure(map: &Map, diagnostics: &mut Diagnostics) -> PortLimits {
    let scopes = [
        ("loopback", Scope::Loopback),
        ("mesh", Scope::Mesh),
        ("private", Scope::Private),
        ("public", Scope::Public),
    ];
    let mut limits = PortLimits::default();
    for (key, node) in map {
        match key.as_str() {
            "mode" => {
                let modes = [("ingress", false), ("host", true)];
                limits.is_host_mode = diagnostics.parse_enum(node, &modes) == Some(true);
            }
            "x-scope" => limits.scope = diagnostics.parse_enum(node, &scopes),
            "x-machines" => {
                limits.members.extend(diagnostics.parse_string_list(node));
                if limits.members.is_empty() {
                    diagnostics.reject(node.location, "`x-machines` does not name any member", "");
                }
            }
            // Other tools have their own `x-` keys, but ignoring a misspelt limit would leave the
            // port open.
            other => {
                let own = other
                    .strip_prefix("x-")
                    .and_then(|name| closest_match(name, &["machines", "scope"]));
                if let Some(own) = own {
                    let advice = format!("Did you mean `x-{own}`?");
                    diagnostics.reject(node.location, format!("unknown key `{other}`"), &advice);
                }
            }
        }
    }
    limits
}

fn warn_of_port_choice(location: Location, port: &PublishedPort, diagnostics: &mut Diagnostics) {
    let first = port.published.unwrap_or_default();
    let reason = format!("the first port of the range is used: {first}");
    diagnostics.warn(location, reason, "All replicas share one published port");
}

/// Parses the short syntax `[ADDRESS:][PUBLISHED[-LAST]:]PORT[-LAST][/PROTOCOL]` into one entry per
/// target port.
fn parse_short_syntax(text: &str) -> Result<Vec<ParsedPort>, &'static str> {
    let (rest, protocol) = match text.rsplit_once('/') {
        Some((rest, protocol)) => (rest, parse_protocol(protocol)?),
        None => (text, PortProtocol::Tcp),
    };
    let (rest, target) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, published) = rest.rsplit_once(':').unwrap_or(("", rest));
    let host_ip = parse_address(address)?;
    let (first_target, last_target) = range(target)?;
    let port = |published, target| PublishedPort {
        host_ip,
        published,
        target,
        protocol,
        ..PublishedPort::default()
    };
    if ["", "0"].contains(&published) {
        return Ok((first_target..=last_target)
            .map(|target| ParsedPort { port: port(None, target), has_choice: false })
            .collect());
    }
    let (first, last) = range(published)?;
    if first_target == last_target {
        return Ok(vec![ParsedPort {
            port: port(Some(first), first_target),
            has_choice: last > first,
        }]);
    }
    if last - first != last_target - first_target {
        return Err("both ranges must have the same length");
    }
    let ports = (first..=last).zip(first_target..=last_target);
    Ok(ports
        .map(|(published, target)| ParsedPort {
            port: port(Some(published), target),
            has_choice: false,
        })
        .collect())
}

fn parse_protocol(text: &str) -> Result<PortProtocol, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "" | "tcp" => Ok(PortProtocol::Tcp),
        "udp" => Ok(PortProtocol::Udp),
        _ => Err("only tcp and udp can be published"),
    }
}

/// Parses an IP address; brackets around an IPv6 address are optional. Returns `None` for an empty
/// string.
fn parse_address(text: &str) -> Result<Option<IpAddr>, &'static str> {
    let plain = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    if plain.is_empty() {
        return Ok(None);
    }
    plain.parse().map(Some).map_err(|_| "the part before the ports is not an IP address")
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err("a port must be a number from 1 to 65535"),
    }
}

fn range(text: &str) -> Result<(u16, u16), &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = parse_port(first)?;
    let last = parse_port(last)?;
    if last < first { Err("the range ends before it begins") } else { Ok((first, last)) }
}

/// Parses the long syntax of a port, such as
/// `{target: 80, published: "8080", host_ip: 127.0.0.1, protocol: tcp}`.
fn parse_long_syntax(item: &Node, diagnostics: &mut Diagnostics) -> Option<ParsedPort> {
    let known = ["name", "mode", "host_ip", "target", "published", "protocol", "app_protocol"];
    let map = diagnostics.parse_section(item, &known)?;
    let limits = read_exposure(map, diagnostics);
    let proxy_protocol =
        map.get("x-proxy-protocol").and_then(|node| diagnostics.parse_bool(node)).unwrap_or(false);
    let field = |key: &str| map.get(key).and_then(Node::text);
    let parse = || {
        let target = parse_port(field("target").ok_or("a port needs a `target`")?)?;
        let published =
            field("published").filter(|text| !["", "0"].contains(text)).map(range).transpose()?;
        let host_ip = parse_address(field("host_ip").unwrap_or_default())?;
        let protocol = parse_protocol(field("protocol").unwrap_or("tcp"))?;
        let has_choice = published.is_some_and(|(first, last)| last > first);
        let published = published.map(|(first, _)| first);
        let is_http = field("app_protocol").is_some_and(|name| name.eq_ignore_ascii_case("http"));
        if is_http && protocol == PortProtocol::Udp {
            return Err("`app_protocol: http` needs `protocol: tcp`");
        }
        let options = RouteOptions { is_exact_port: true, ..RouteOptions::default() };
        let http = is_http.then(|| HttpRoute { options, ..HttpRoute::default() });
        if proxy_protocol && (is_http || protocol == PortProtocol::Udp) {
            return Err("`x-proxy-protocol` is for plain TCP ports");
        }
        let port =
            PublishedPort { host_ip, published, target, protocol, http, limits, proxy_protocol };
        Ok(ParsedPort { port, has_choice })
    };
    match parse() {
        Ok(ParsedPort { port, has_choice }) => {
            if port.limits.scope == Some(Scope::Private) && port.host_ip.is_some_and(is_public) {
                let reason = "this port is unreachable: `x-scope: private` closes public addresses";
                diagnostics.warn(
                    item.location,
                    reason,
                    "Remove `x-scope`, or name a private address",
                );
            }
            Some(ParsedPort { port, has_choice })
        }
        Err(reason) => {
            let reason: &str = reason;
            diagnostics.reject(item.location, reason, GRAMMAR);
            None
        }
    }
}

/// Parses a service's `x-ports` section and adds its entries to `ports`.
///
/// An entry is `[HOST[/PATH]:][PUBLISHED:]PORT[/http, /https, /tcp or /udp]`, or Compose's short
/// syntax followed by `@host`. In the long syntax, an entry is a map with that string under
/// `route`, and options beside it.
pub(super) fn read_routes(reader: &mut Reader<'_>, node: &Node, ports: &mut Vec<PublishedPort>) {
    for item in node.items() {
        let long = item.map().and_then(|_| reader.diagnostics.parse_section(item, &ROUTE_KEYS));
        if long.is_some_and(|map| !map.contains_key("route")) {
            reader.diagnostics.reject(
                item.location,
                "this entry of `x-ports` has no `route`",
                HTTP_GRAMMAR,
            );
            continue;
        }
        let Some(text) = reader.diagnostics.parse_text(item.get("route").unwrap_or(item)) else {
            continue;
        };
        let mut found: Result<Vec<_>, _> = match text.strip_suffix("@host") {
            Some(text) => {
                let limits = PortLimits { is_host_mode: true, ..PortLimits::default() };
                let on_host =
                    |parsed: ParsedPort| PublishedPort { limits: limits.clone(), ..parsed.port };
                parse_short_syntax(text).map(|ports| ports.into_iter().map(on_host).collect())
            }
            None => parse_route(&text).map(|port| vec![port]),
        };
        if let (Ok(found), Some(map)) = (&mut found, long) {
            let given = read_exposure(map, &mut reader.diagnostics);
            for port in found {
                port.limits =
                    PortLimits { is_host_mode: port.limits.is_host_mode, ..given.clone() };
            }
            if map.contains_key("x-proxy-protocol") {
                reader.diagnostics.reject(item.location, "`x-proxy-protocol` is for `ports`", "");
            }
        }
        let (found, advice) = match (found, long) {
            (Ok(found), Some(map)) => (with_options(reader, map, found), ""),
            (found, _) => (found, HTTP_GRAMMAR),
        };
        if let Err(reason) = found.and_then(|found| add_routes(ports, found)) {
            reader.diagnostics.reject(item.location, format!("port {text:?}: {reason}"), advice);
        }
    }
    warn_of_unrestricted_access(node.location, ports, &mut reader.diagnostics);
}

/// The scheme, host name and port of an HTTP route: everything that selects the route except the
/// path.
#[derive(PartialEq)]
struct Origin<'p> {
    https: bool,
    host: &'p str,
    published: Option<u16>,
}

/// Returns the origin of an HTTP route, or `None` for a plain TCP or UDP port.
fn origin(port: &PublishedPort) -> Option<Origin<'_>> {
    let http = port.http.as_ref()?;
    Some(Origin { https: http.https, host: &http.host, published: port.published })
}

fn add_routes(
    ports: &mut Vec<PublishedPort>,
    found: Vec<PublishedPort>,
) -> Result<(), &'static str> {
    for port in found {
        if let Some(http) = &port.http {
            if ports.contains(&port) {
                continue;
            }
            let mut others = ports.iter().filter(|other| origin(other) == origin(&port));
            let is_same =
                |route: &HttpRoute| route.path == http.path && !route.options.is_exact_port;
            if others.any(|other| other.http.as_ref().is_some_and(is_same)) {
                return Err("another entry has the same host and path");
            }
        }
        ports.push(port);
    }
    Ok(())
}

/// Warns if one route protects a target port with `allow` or `basic_auth`, but the same port is
/// also published without that protection. The gateway then restricts that entry too, which may
/// surprise its users.
///
/// Other paths under the same scheme, host and port are assumed to be open on purpose. The
/// exception is a route with `strip_prefix`, which reaches every path of the task.
fn warn_of_unrestricted_access(
    location: Location,
    ports: &[PublishedPort],
    diagnostics: &mut Diagnostics,
) {
    let has = |port: &PublishedPort, test: fn(&RouteOptions) -> bool| {
        port.http.as_ref().is_some_and(|http| test(&http.options))
    };
    let restricted: Vec<_> =
        ports.iter().filter(|port| has(port, RouteOptions::is_restricted)).collect();
    let is_open = |port: &&PublishedPort| {
        !has(port, |options| options.redirect_to.is_some())
            && restricted
                .iter()
                .any(|other| other.target == port.target && other.protocol == port.protocol)
            && (restricted.iter().all(|other| origin(other) != origin(port))
                || has(port, |options| options.strip_prefix && !options.is_restricted()))
    };
    if let Some(PublishedPort { target, .. }) = ports.iter().find(is_open) {
        let reason = format!("port {target} is also published without `allow` and `basic_auth`");
        diagnostics.warn(location, reason, "raptor applies them to the protected paths there too");
    }
}

/// Applies the long-syntax options in `map` to the route in `ports`, and adds the route for
/// `redirect_www`, if set.
fn with_options(
    reader: &mut Reader<'_>,
    map: &Map,
    mut ports: Vec<PublishedPort>,
) -> Result<Vec<PublishedPort>, &'static str> {
    let [PublishedPort { http: Some(http), .. }] = ports.as_mut_slice() else {
        let has_options = ROUTE_KEYS[1..].iter().any(|key| map.contains_key(*key));
        return if has_options { Err("only http and https have options") } else { Ok(ports) };
    };

    let mut secret = |key: &str| map.get(key).and_then(|node| resolve_route_secret(reader, node));
    let chain = secret("certificate");
    let key = secret("certificate_key");
    let logins = secret("basic_auth");
    http.certificate = match (chain, key) {
        (None, None) => None,
        (Some(chain), key) if http.https => {
            Some(UserCertificate { key: key.unwrap_or_else(|| chain.clone()), chain })
        }
        _ => return Err("a certificate needs https, and the key `certificate`"),
    };
    http.options.basic_auth = logins.map(|secret| BasicAuth { secret, ..BasicAuth::default() });

    let diagnostics = &mut reader.diagnostics;
    if let Some(node) = map.get("allow") {
        for text in diagnostics.parse_string_list(node) {
            match text.parse::<AddressRange>() {
                Ok(range) => http.options.allow.push(range),
                Err(error) => diagnostics.reject(node.location, error.to_string(), ""),
            }
        }
        if node.items().is_empty() {
            return Err("`allow` is empty");
        }
    }

    let mut flag =
        |key: &str| map.get(key).and_then(|node| diagnostics.parse_bool(node)).unwrap_or(false);
    http.options.strip_prefix = flag("strip_prefix");
    if http.options.strip_prefix && http.path.trim_matches('/').is_empty() {
        return Err("`strip_prefix` needs a path, as in example.org/api:8000/https");
    }
    if flag("redirect_www") {
        if http.host.is_empty() || http.host.contains('*') || http.host.parse::<IpAddr>().is_ok() {
            return Err("`redirect_www` needs a host name");
        }
        let bare = http.host.strip_prefix("www.").map(str::to_owned);
        let host = bare.unwrap_or_else(|| format!("www.{}", http.host));
        let options =
            RouteOptions { redirect_to: Some(http.host.clone()), ..RouteOptions::default() };
        let http = Some(HttpRoute { host, options, ..http.clone() });
        ports.push(PublishedPort { http, ..ports[0].clone() });
    }
    Ok(ports)
}

/// Parses one route of `x-ports`, such as `app.example.com/api:8000/https`.
fn parse_route(text: &str) -> Result<PublishedPort, &'static str> {
    if text.contains("://") {
        return Err("a route is not a URL, so the protocol comes last");
    }

    let (prefix, target) = text.rsplit_once(':').unwrap_or(("", text));
    let (target, scheme) = target.split_once('/').unwrap_or((target, ""));
    let target = parse_port(target)?;
    let (host, published) = match prefix.rsplit_once(':') {
        Some((host, published)) => (host, Some(parse_port(published)?)),
        None if prefix.is_empty() => ("", None),
        None => match parse_port(prefix) {
            Ok(port) => ("", Some(port)),
            Err(_) => (prefix, None),
        },
    };
    let protocol = if scheme == "udp" { PortProtocol::Udp } else { PortProtocol::Tcp };
    let https = match scheme {
        "" | "tcp" | "udp" if host.is_empty() => None,
        "" | "https" => Some(true),
        "http" => Some(false),
        "tcp" | "udp" => return Err("only http and https have host names"),
        _ => return Err("the protocol must be http, https, tcp or udp"),
    };
    let (host, path) = match host.find('/') {
        Some(slash) => host.split_at(slash),
        None => (host, ""),
    };
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._*".contains(&byte);
    if !host.bytes().all(is_name) {
        return Err("the part before the port is not a valid host name");
    }
    if path.contains(['?', '#', ';', '\\'])
        || path.split('/').any(|segment| [".", ".."].contains(&segment))
    {
        return Err("a path must not contain `?`, `#`, `;`, `\\`, `.` or `..`");
    }
    if https == Some(true) && (host.is_empty() || host.parse::<IpAddr>().is_ok()) {
        return Err("https needs a host name for its certificate");
    }
    let http = https.map(|https| HttpRoute {
        // With a trailing dot, a private host name would not be recognised as private.
        host: host.trim_end_matches('.').to_ascii_lowercase(),
        path: path.to_owned(),
        https,
        ..HttpRoute::default()
    });
    Ok(PublishedPort { published, target, protocol, http, ..PublishedPort::default() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn print(port: &PublishedPort) -> String {
        let PublishedPort { host_ip, published, target, protocol, .. } = port;
        let address = host_ip.map_or_default(|address| format!("{address} "));
        format!("{address}{}:{target}/{protocol}", published.unwrap_or_default())
    }

    /// The expected values were recorded from `docker-compose config`.
    #[test]
    fn short_ports_are_those_of_compose() {
        for (text, expected) in [
            ("22:22", "22:22/tcp"),
            ("5353:53/udp", "5353:53/udp"),
            ("[::1]:80:80", "::1 80:80/tcp"),
            ("::1:80:80", "::1 80:80/tcp"),
            ("8000-8002:9000-9002", "8000:9000/tcp 8001:9001/tcp 8002:9002/tcp"),
            ("7000-7010:70", "7000:70/tcp"),
            ("3000", "0:3000/tcp"),
            ("0:80", "0:80/tcp"),
            ("127.0.0.1::99", "127.0.0.1 0:99/tcp"),
            ("0.0.0.0:80:80", "0.0.0.0 80:80/tcp"),
        ] {
            let ports: Vec<String> = parse_short_syntax(text)
                .unwrap()
                .iter()
                .map(|parsed| print(&parsed.port))
                .collect();
            assert_eq!(ports.join(" "), expected, "{text}");
        }
        for text in ["", "a", "1:2:3:4", "80:80/sctp", "70000", "8000-8001:1-5", "5-4"] {
            assert!(parse_short_syntax(text).is_err(), "{text}");
        }
    }

    #[test]
    fn routes_follow_the_grammar_of_uncloud() {
        for (text, host, path, published, target, https) in [
            ("app.example.com:8000/https", "app.example.com", "", None, 8000, Some(true)),
            ("App.example.com:8000", "app.example.com", "", None, 8000, Some(true)),
            ("nas.lan.:80/http", "nas.lan", "", None, 80, Some(false)),
            ("8000/http", "", "", None, 8000, Some(false)),
            ("a.org/api:8080:80/http", "a.org", "/api", Some(8080), 80, Some(false)),
            ("8080:80/tcp", "", "", Some(8080), 80, None),
        ] {
            let port = parse_route(text).unwrap();
            assert_eq!((port.published, port.target), (published, target), "{text}");
            let http = https.map(|https| HttpRoute {
                host: host.into(),
                path: path.into(),
                https,
                ..HttpRoute::default()
            });
            assert_eq!(port.http, http, "{text}");
        }
        for text in ["a.org:80/tcp", "a b:80", "a.org", "80/ftp", "80/https", "10.0.0.1:80/https"] {
            assert!(parse_route(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_ports_never_panic(text in "[0-9a:/.@\\[\\]-]{0,20}") {
            let _ = (parse_short_syntax(&text), parse_route(&text));
        }
    }
}
