//! Chooses the proxy for a URL, with the rules of curl (`CURLOPT_PROXY` and `CURLOPT_NOPROXY`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use ipnet::IpNet;
use reqwest::Url;

use super::environment::{HTTP_PROXY, HTTPS_PROXY, NO_PROXY};
use super::{Environment, Error};

/// The hosts that a proxy could not reach: this machine, and the names and default address ranges
/// of the mesh.
const ALWAYS_DIRECT: &str = "localhost,127.0.0.0/8,::1,.raptor,fc00::/8,198.19.0.0/17";

/// The port of a proxy whose URL has none, unless the proxy speaks TLS.
const PORT_DEFAULT: u16 = 1080;

/// A proxy, and the variable that names it.
pub(super) struct Proxy {
    /// The proxy's URL, which may contain a password.
    pub(super) url: Url,
    pub(super) variable: &'static str,
}

impl Proxy {
    /// Returns the proxy for `target`, or `None` if the connection is direct.
    pub(super) fn choose(environment: &Environment, target: &Url) -> Result<Option<Self>, Error> {
        let names = if target.scheme() == "https" { HTTPS_PROXY } else { HTTP_PROXY };
        let Some((variable, value)) = environment.first(names) else { return Ok(None) };

        let host = target.host_str().unwrap_or_default();
        let exceptions = environment.first(NO_PROXY).map_or("", |(_, list)| list);
        if is_listed(ALWAYS_DIRECT, host) || is_listed(exceptions, host) || is_routed_inside(host) {
            return Ok(None);
        }

        let url = parse(value).ok_or(Error::ProxyVariable { variable })?;
        Ok(Some(Self { url, variable }))
    }

    /// Returns `HOST:PORT`, for messages.
    pub(super) fn address(&self) -> String {
        let port = self.url.port_or_known_default().unwrap_or(PORT_DEFAULT);
        format!("{}:{port}", self.url.host_str().unwrap_or_default())
    }
}

/// Returns whether `host` is an address that this machine reaches through the mesh or a bridge of
/// containers. Both can have any address range.
fn is_routed_inside(host: &str) -> bool {
    let source = host.trim_matches(['[', ']']).parse().ok().and_then(source_address);
    let Some(source) = source else { return false };
    if_addrs::get_if_addrs().is_ok_and(|interfaces| {
        interfaces.iter().any(|interface| interface.ip() == source && is_inside(&interface.name))
    })
}

/// Asks the kernel from which address it would reach `destination`. This sends nothing.
fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 80)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns whether an interface is the mesh's or an engine's. Docker names a bridge after its
/// network's id, while a name such as `br-lan` leads out of the machine.
fn is_inside(interface: &str) -> bool {
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["raptor", "docker", "podman"].iter().any(|prefix| interface.starts_with(prefix))
        || interface.strip_prefix("br-").is_some_and(is_id)
}

/// Parses `[SCHEME://][USER:PASSWORD@]HOST[:PORT]`.
fn parse(text: &str) -> Option<Url> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let mut url = Url::parse(&format!("{scheme}://{rest}")).ok().filter(Url::has_host)?;
    if !["http", "https", "socks4", "socks4a", "socks5", "socks5h"].contains(&url.scheme()) {
        return None;
    }

    // A URL forgets a port that is the default of its scheme, and this scheme has none.
    let has_port = Url::parse(&format!("proxy://{rest}")).ok()?.port().is_some();
    if !has_port && url.scheme() != "https" {
        url.set_port(Some(PORT_DEFAULT)).ok()?;
    }
    Some(url)
}

/// Returns whether a `no_proxy` list contains `host`. An entry is `*`, a domain with all its
/// subdomains, an address or a network.
fn is_listed(list: &str, host: &str) -> bool {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    let address = host.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    let mut entries = list.split([',', ' ', '\t']).filter(|entry| !entry.is_empty());
    entries.any(|entry| match address {
        _ if entry == "*" => true,
        Some(address) => {
            entry.parse() == Ok(address)
                || entry.parse::<IpNet>().is_ok_and(|network| network.contains(&address))
        }
        None => {
            let domain = entry.trim_matches('.').to_ascii_lowercase();
            host.strip_suffix(&domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_for(variables: &[(&str, &str)], target: &str) -> Option<String> {
        let environment = variables.iter().copied().collect();
        let proxy = Proxy::choose(&environment, &target.parse().unwrap()).unwrap();
        proxy.map(|proxy| proxy.address())
    }

    #[test]
    fn variables_have_the_precedence_of_curl() {
        for (variables, target, expected) in [
            (&[("http_proxy", "http://a:1")][..], "http://x.test", Some("a:1")),
            (&[("http_proxy", "http://a:1")], "https://x.test", None),
            (&[("HTTP_PROXY", "http://a:1")], "http://x.test", None),
            (&[("HTTPS_PROXY", "a:1"), ("https_proxy", "b:2")], "https://x.test", Some("b:2")),
            (&[("HTTPS_PROXY", "a:1"), ("https_proxy", "")], "https://x.test", Some("a:1")),
            (&[("ALL_PROXY", "socks5h://a")], "https://x.test", Some("a:1080")),
            (&[("all_proxy", "a:1"), ("http_proxy", "b")], "http://x.test", Some("b:1080")),
            (
                &[("http_proxy", "http://me:p%40ss@[fd00::1]:80/")],
                "http://x.test",
                Some("[fd00::1]:80"),
            ),
            (&[("http_proxy", "https://a")], "http://x.test", Some("a:443")),
        ] {
            assert_eq!(proxy_for(variables, target).as_deref(), expected, "{variables:?}");
        }
    }

    #[test]
    fn own_traffic_and_exceptions_bypass_the_proxy() {
        let variables = [("all_proxy", "a:1"), ("NO_PROXY", ".Corp.test, nas 10.0.0.0/8,fd00::1")];
        let direct = "localhost app.localhost 127.0.0.2 [::1] web-1.raptor web-1.default.raptor. \
                      [fc12::1] 198.19.0.5 corp.test a.corp.test nas 10.2.3.4 [fd00::1]";
        for host in direct.split(' ') {
            assert_eq!(proxy_for(&variables, &format!("http://{host}:81")), None, "{host}");
        }
        for host in ["notcorp.test", "nas.test", "velociraptor", "11.0.0.1", "[fd00::2]"] {
            assert!(proxy_for(&variables, &format!("http://{host}")).is_some(), "{host}");
        }
        assert_eq!(proxy_for(&[("all_proxy", "a:1"), ("no_proxy", "*")], "http://1.2.3.4"), None);
    }

    #[test]
    fn only_the_mesh_and_the_bridges_of_engines_are_inside() {
        assert!(["raptor0", "docker0", "podman1", "br-0123456789ab"].into_iter().all(is_inside));
        assert!(!["eth0", "br-lan", "br0", "tailscale0"].into_iter().any(is_inside));
    }

    #[test]
    fn malformed_variable_is_named_without_its_value() {
        for value in ["ftp://me:secret@a", "http://me:secret@", "http://me:secret@a:port"] {
            let environment = [("https_proxy", value)].into_iter().collect();
            let chosen = Proxy::choose(&environment, &"https://x.test".parse().unwrap());
            let message = chosen.err().unwrap().to_string();
            assert!(
                message.starts_with("https_proxy is") && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
