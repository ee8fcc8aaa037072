//! Validates and rewrites the headers of forwarded requests and responses. This module does no I/O.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_TYPE, COOKIE, EXPECT, Entry, HOST, HeaderMap, HeaderName,
    HeaderValue, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use hyper::{Method, Uri, Version};

use crate::client_address::{CallerRole, public_or_pseudo_address};
use crate::http::refused::Rejection;
use crate::table::normalise_host;

/// Headers that belong to one connection (RFC 9110, 7.6.1), besides those that `Connection` names.
const HOP_BY_HOP: [HeaderName; 7] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("http2-settings"),
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// The name prefixes of the headers from which tasks learn the original client, host and URL.
/// Untrusted clients must not set them.
const FORWARDING_PREFIXES: [&str; 12] = [
    "forwarded",
    "x-forwarded",
    "x-original-url",
    "x-rewrite-url",
    "x-real-ip",
    "x-client-ip",
    "client-ip",
    "x-cluster-client-ip",
    "true-client-ip",
    "cf-connecting-ip",
    "fastly-client-ip",
    "x-original-forwarded",
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The sender of the requests on one HTTP connection.
#[derive(Debug, Clone)]
pub(crate) struct Visitor {
    pub(crate) address: IpAddr,
    pub(crate) scheme: Scheme,
    /// Whether the visitor is a trusted proxy, whose forwarding headers are kept. Any other visitor
    /// could claim any address.
    pub(crate) is_trusted: bool,
    /// The kind of member, if the visitor is another member's gateway. That gateway has already
    /// added the forwarding headers.
    pub(crate) caller: Option<CallerRole>,
}

impl Visitor {
    /// Returns the address of a request's real client: the nearest hop in `X-Forwarded-For` that is
    /// not a trusted proxy.
    pub(super) fn real_client_address(
        &self,
        headers: &HeaderMap,
        is_trusted: impl Fn(IpAddr) -> bool,
    ) -> IpAddr {
        if !self.is_trusted {
            return self.address;
        }

        let values = headers.get_all(FORWARDED_FOR).iter().rev();
        let mut client = self.address;
        for entry in values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')) {
            let text = str::from_utf8(entry).unwrap_or_default().trim();
            let address =
                text.parse().or_else(|_| text.parse().map(|with_port: SocketAddr| with_port.ip()));
            // An unknown client must not get the rights of its proxy.
            client = address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()).to_canonical();
            if !is_trusted(client) {
                break;
            }
        }
        client
    }
}

/// Returns the host that a request is for, as the client wrote it, including any port. Rejects a
/// missing, duplicate or malformed host.
pub(super) fn host(parts: &Parts) -> Result<HeaderValue, Rejection> {
    let mut headers = parts.headers.get_all(HOST).iter();
    let header = headers.next();
    if headers.next().is_some() {
        return Err(Rejection::InvalidHost);
    }

    // The URI wins over the header (RFC 9112, 3.2.2).
    let value = match (parts.uri.authority(), header) {
        (Some(authority), _) => {
            HeaderValue::from_str(authority.as_str()).map_err(|_| Rejection::InvalidHost)?
        }
        (None, Some(header)) => header.clone(),
        (None, None) if parts.version == Version::HTTP_10 => {
            return Ok(HeaderValue::from_static(""));
        }
        (None, None) => return Err(Rejection::InvalidHost),
    };

    let is_valid = value.is_empty()
        || (!value.as_bytes().contains(&b'@') && Authority::try_from(value.as_bytes()).is_ok());
    if is_valid { Ok(value) } else { Err(Rejection::InvalidHost) }
}

/// Converts a `Host` value to the form that routes use: lower case, without a port.
pub(super) fn host_name(host: &HeaderValue) -> String {
    let text = host.to_str().unwrap_or_default();
    let end = text.rfind(':').filter(|colon| !text[*colon..].contains(']')).unwrap_or(text.len());
    normalise_host(&text[..end])
}

/// Rejects `CONNECT` requests, and transfer encodings that a backend could interpret differently
/// from the gateway.
pub(super) fn reject_unsupported_request(parts: &Parts) -> Result<(), Rejection> {
    if parts.method == Method::CONNECT {
        return Err(Rejection::ForwardProxy);
    }
    let mut encodings = parts.headers.get_all(TRANSFER_ENCODING).iter();
    let is_plain = encodings
        .next()
        .is_none_or(|encoding| encoding.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if is_plain && encodings.next().is_none() {
        Ok(())
    } else {
        Err(Rejection::UnknownRequestEncoding)
    }
}

/// Returns the protocol that a client wants to upgrade to, such as `websocket`. Upgrades to `h2c`
/// are ignored, because the gateway speaks HTTP/2 from the start or not at all.
pub(super) fn wanted_upgrade(parts: &Parts) -> Option<HeaderValue> {
    if parts.version != Version::HTTP_11 || !has_connection_option(&parts.headers, b"upgrade") {
        return None;
    }

    let protocol = parts.headers.get(UPGRADE)?;
    if protocol.as_bytes().eq_ignore_ascii_case(b"h2c") { None } else { Some(protocol.clone()) }
}

/// Returns whether the request is a gRPC call, which needs HTTP/2 all the way to the task. gRPC-Web
/// does not count.
pub(super) fn is_grpc(parts: &Parts) -> bool {
    let content = parts.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let rest = content.and_then(|content| content.strip_prefix(b"application/grpc"));
    parts.version == Version::HTTP_2 && matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Returns whether the request uses NTLM or Negotiate. Those authenticate the whole backend
/// connection, so no other client may reuse it.
pub(super) fn uses_connection_auth(headers: &HeaderMap) -> bool {
    let mut schemes =
        headers.get_all(AUTHORIZATION).iter().filter_map(|value| value.as_bytes().get(..4));
    schemes.any(|start| start.eq_ignore_ascii_case(b"ntlm") || start.eq_ignore_ascii_case(b"nego"))
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(CONNECTION).iter();
    values.flat_map(|value| value.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

fn has_connection_option(headers: &HeaderMap, option: &[u8]) -> bool {
    connection_options(headers).any(|named| named.eq_ignore_ascii_case(option))
}

/// Removes the hop-by-hop headers. Returns whether the sender accepts trailers.
fn remove_hop_by_hop(headers: &mut HeaderMap) -> bool {
    let trailers = headers.get(TE).is_some_and(|te| {
        te.as_bytes().split(|byte| *byte == b',').any(|coding| coding.trim_ascii() == b"trailers")
    });
    if headers.contains_key(CONNECTION) {
        let named: Vec<HeaderName> = connection_options(headers)
            .filter_map(|name| HeaderName::from_bytes(name).ok())
            .collect();
        for name in named {
            headers.remove(name);
        }
    }
    for name in &HOP_BY_HOP {
        headers.remove(name);
    }
    trailers
}

/// Rewrites a client's request for the backend: replaces the hop-by-hop and forwarding headers, and
/// converts the URI to the backend's HTTP version.
pub(super) fn rewrite_for_backend(
    parts: &mut Parts,
    visitor: &Visitor,
    host: HeaderValue,
    upgrade: Option<HeaderValue>,
    is_http2: bool,
) -> Result<(), Rejection> {
    let headers = &mut parts.headers;
    if remove_hop_by_hop(headers) {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }

    // The gateway has sent `100 Continue` itself.
    headers.remove(EXPECT);
    // CGI makes it `HTTP_PROXY`, which sends the task's own requests to the client (CVE-2016-5385).
    headers.remove("proxy");
    if let Some(protocol) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol);
    }
    if parts.version == Version::HTTP_2 && !is_http2 {
        join_cookies(headers);
    }
    match visitor.caller {
        None => add_forwarded(headers, visitor, &host),
        Some(CallerRole::Worker { .. }) => sanitise_forwarded(headers),
        Some(CallerRole::FullMember) => {}
    }

    let target = parts.uri.path_and_query().cloned();
    let target = target.unwrap_or_else(|| PathAndQuery::from_static("/"));
    parts.uri = if is_http2 {
        headers.remove(HOST);
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(host.as_bytes());
        uri.path_and_query(target).build().map_err(|_| Rejection::InvalidTarget)?
    } else {
        headers.insert(HOST, host);
        Uri::from(target)
    };
    parts.version = if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
    Ok(())
}

/// Returns whether `name` is a forwarding header. Any punctuation counts as `-`, because CGI and
/// its successors treat `_` and other characters that way.
fn is_forwarding(name: &HeaderName) -> bool {
    let name = name.as_str().as_bytes();
    let plain = name.iter().map(|byte| if byte.is_ascii_alphanumeric() { *byte } else { b'-' });
    FORWARDING_PREFIXES.iter().any(|start| plain.clone().take(start.len()).eq(start.bytes()))
}

/// Appends the stripped `prefix` to `X-Forwarded-Prefix`, after any prefix that a trusted proxy has
/// stripped.
pub(super) fn append_forwarded_prefix(headers: &mut HeaderMap, prefix: &str) {
    let before =
        headers.get(FORWARDED_PREFIX).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if let Ok(value) = HeaderValue::try_from(format!("{}{prefix}", before.trim_end_matches('/'))) {
        headers.insert(FORWARDED_PREFIX, value);
    }
}

/// Sanitises the forwarding headers from a worker. Keeps only the headers that a gateway adds, and
/// replaces private client addresses with pseudo addresses.
fn sanitise_forwarded(headers: &mut HeaderMap) {
    let values = headers.get_all(FORWARDED_FOR).iter().filter_map(|value| value.to_str().ok());
    let named =
        values.flat_map(|value| value.split(',')).filter_map(|entry| entry.trim().parse().ok());
    let mut clients: Vec<IpAddr> = named.collect();
    // Without the header, a task would take the gateway for the client.
    if clients.is_empty() {
        clients.push(IpAddr::from(Ipv6Addr::UNSPECIFIED));
    }

    let kept = [FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_PREFIX];
    let forged = headers.keys().filter(|name| is_forwarding(name) && !kept.contains(name));
    for name in forged.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }

    let shown =
        clients.into_iter().map(|ip| public_or_pseudo_address((ip, 0).into()).ip().to_string());
    if let Ok(chain) = HeaderValue::try_from(shown.collect::<Vec<_>>().join(", ")) {
        headers.insert(FORWARDED_FOR, chain);
    }
}

/// Adds the `X-Forwarded-*` headers. First removes all forwarding headers, unless the visitor is a
/// trusted proxy.
fn add_forwarded(headers: &mut HeaderMap, visitor: &Visitor, host: &HeaderValue) {
    let address = visitor.address.to_string();
    let mut chain = String::new();
    if visitor.is_trusted {
        for value in headers.get_all(FORWARDED_FOR) {
            if let Ok(text) = value.to_str() {
                chain.push_str(text);
                chain.push_str(", ");
            }
        }
    } else {
        let forged: Vec<HeaderName> =
            headers.keys().filter(|name| is_forwarding(name)).cloned().collect();
        for name in forged {
            headers.remove(name);
        }
    }

    chain.push_str(&address);
    if let Ok(chain) = HeaderValue::try_from(chain) {
        headers.insert(FORWARDED_FOR, chain);
    }
    if let Entry::Vacant(entry) = headers.entry(FORWARDED_HOST) {
        entry.insert(host.clone());
    }
    if let Entry::Vacant(entry) = headers.entry(FORWARDED_PROTO) {
        let is_https = visitor.scheme == Scheme::HTTPS;
        entry.insert(HeaderValue::from_static(if is_https { "https" } else { "http" }));
    }
}

/// Joins all `Cookie` headers into one. HTTP/2 clients may send a header for each cookie, but
/// HTTP/1.1 allows only one (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

/// Rewrites the headers of a backend's response for the client. `upgrade` says that the connection
/// is switching protocols.
pub(super) fn rewrite_for_client(headers: &mut HeaderMap, upgrade: bool) {
    let protocol = if upgrade { headers.get(UPGRADE).cloned() } else { None };
    remove_hop_by_hop(headers);
    if let Some(protocol) = protocol {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol);
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use hyper::Request;

    use super::*;

    fn parts(version: Version, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let mut builder = Request::builder().version(version).uri(uri);
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap().into_parts().0
    }

    fn sent(address: &str, mut parts: Parts) -> Vec<String> {
        let address: IpAddr = address.parse().unwrap();
        let is_trusted = address.is_loopback();
        let visitor = Visitor { address, scheme: Scheme::HTTP, is_trusted, caller: None };
        let host = host(&parts).unwrap();
        let upgrade = wanted_upgrade(&parts);
        rewrite_for_backend(&mut parts, &visitor, host, upgrade, false).unwrap();
        let line = |(name, value): (&HeaderName, &HeaderValue)| {
            format!("{name}: {}", value.to_str().unwrap())
        };
        let mut lines: Vec<String> = parts.headers.iter().map(line).collect();
        lines.sort();
        lines
    }

    #[test]
    fn headers_of_the_connection_stay_on_it() {
        let headers = [
            ("host", "a"),
            ("connection", "keep-alive, X-Secret"),
            ("x-secret", "1"),
            ("keep-alive", "5"),
            ("te", "gzip, trailers"),
            ("accept", "x"),
        ];
        let lines = sent("1.2.3.4", parts(Version::HTTP_11, "/", &headers));
        let forwarded =
            ["x-forwarded-for: 1.2.3.4", "x-forwarded-host: a", "x-forwarded-proto: http"];
        assert_eq!(lines[..3], ["accept: x", "host: a", "te: trailers"]);
        assert_eq!(lines[3..], forwarded);
    }

    #[test]
    fn client_cannot_choose_the_proxy_of_a_task() {
        let headers = [("host", "a"), ("Proxy", "http://evil")];
        let lines = sent("1.2.3.4", parts(Version::HTTP_11, "/", &headers)).join("\n");
        assert!(!lines.contains("evil"), "{lines}");
    }

    #[test]
    fn only_trusted_clients_may_say_whom_they_forward_for() {
        let headers =
            [("host", "a"), ("x-forwarded-for", "9.9.9.9"), ("x-forwarded-proto", "https")];
        let strange = sent("1.2.3.4", parts(Version::HTTP_11, "/", &headers)).join("\n");
        assert!(strange.contains("for: 1.2.3.4") && strange.contains("proto: http"), "{strange}");
        assert!(!strange.contains("9.9.9.9") && !strange.contains("https"));
        let local = sent("127.0.0.1", parts(Version::HTTP_11, "/", &headers)).join("\n");
        assert!(local.contains("for: 9.9.9.9, 127.0.0.1") && local.contains("https"), "{local}");
    }

    #[test]
    fn websocket_keeps_its_upgrade_and_http2_is_not_one() {
        let headers = [("host", "a"), ("connection", "Upgrade"), ("upgrade", "websocket")];
        let lines = sent("::1", parts(Version::HTTP_11, "/", &headers));
        assert!(lines.contains(&"upgrade: websocket".to_owned()));
        let headers = [("host", "a"), ("connection", "Upgrade"), ("upgrade", "h2c")];
        assert_eq!(wanted_upgrade(&parts(Version::HTTP_11, "/", &headers)), None);
    }

    #[test]
    fn host_must_be_there_once_and_valid() {
        let host_of = |version, uri, headers: &[(&str, &str)]| {
            host(&parts(version, uri, headers))
                .map(|host| host_name(&host))
                .map_err(Rejection::status)
        };
        let version = Version::HTTP_11;
        assert_eq!(
            host_of(version, "/", &[("host", "A.Example.com.:80")]).unwrap(),
            "a.example.com"
        );
        assert_eq!(host_of(version, "/", &[("host", "[::1]:80")]).unwrap(), "[::1]");
        assert_eq!(host_of(version, "http://b/x", &[("host", "a")]).unwrap(), "b");
        for headers in
            [&[][..], &[("host", "a"), ("host", "b")], &[("host", "a/b")], &[("host", "x@a")]]
        {
            assert_eq!(host_of(version, "/", headers), Err(StatusCode::BAD_REQUEST), "{headers:?}");
        }
        assert_eq!(host_of(Version::HTTP_10, "/", &[]).unwrap(), "");
    }

    #[test]
    fn cookies_of_http2_are_joined_for_http1() {
        let headers = [("cookie", "a=1"), ("cookie", "b=2")];
        let lines = sent("1.2.3.4", parts(Version::HTTP_2, "http://a/", &headers));
        assert_eq!(lines[0], "cookie: a=1; b=2");
    }

    #[test]
    fn unclear_transfer_encodings_are_refused() {
        let encoded = |values: &[&str]| {
            let headers: Vec<_> =
                values.iter().map(|value| ("transfer-encoding", *value)).collect();
            reject_unsupported_request(&parts(Version::HTTP_11, "/", &headers)).is_ok()
        };
        assert!(encoded(&[]) && encoded(&["Chunked"]));
        assert!(!encoded(&["gzip, chunked"]) && !encoded(&["chunked", "chunked"]));
    }

    #[test]
    fn no_forged_forwarding_header_arrives_however_it_is_spelled() {
        let names = [
            "x-real-ip",
            "x_real_ip",
            "x-forwarded-port",
            "x-forwarded-prefix",
            "x_forwarded_for",
            "x.forwarded.ssl",
            "forwarded",
            "true-client-ip",
        ];
        for name in names {
            let request = || parts(Version::HTTP_11, "/", &[("host", "a"), (name, "forged")]);
            assert!(!sent("1.2.3.4", request()).concat().contains("forged"), "{name}");
            assert!(sent("127.0.0.1", request()).concat().contains("forged"), "{name}");
        }
        let address = IpAddr::from([1, 2, 3, 4]);
        let visitor = Visitor { address, scheme: Scheme::HTTP, is_trusted: false, caller: None };
        let request = parts(Version::HTTP_11, "/", &[("x-forwarded-for", "9.9.9.9")]);
        assert_eq!(visitor.real_client_address(&request.headers, |_| false), address);
    }
}
