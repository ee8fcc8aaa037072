//! The ports and HTTP routes that a service publishes.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::exposure::PortLimits;
use crate::route_options::RouteOptions;
use crate::service::is_default;

/// A port of a service that the gateways open to clients: one entry of Compose's `ports`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedPort {
    /// The address to listen on. `None` means all addresses, and `0.0.0.0` or `::` means all
    /// addresses of that family.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ip: Option<IpAddr>,
    /// The port to listen on. `None` means any free port, or the standard HTTP ports if there is an
    /// HTTP route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub published: Option<u16>,
    /// The port on which the task listens.
    pub target: u16,
    /// Whether the port uses TCP or UDP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// The HTTP requests that are routed to this port. With `None`, all traffic is forwarded
    /// without parsing it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http: Option<HttpRoute>,
    /// The restrictions on which members open the port and which clients may connect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limits: PortLimits,
    /// Whether the task expects a header of the PROXY protocol on `target`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub proxy_protocol: bool,
}

impl PublishedPort {
    /// Returns whether the port is published on `::`, which means all IPv6 addresses and no IPv4
    /// address.
    pub fn is_ipv6_only(&self) -> bool {
        self.host_ip == Some(Ipv6Addr::UNSPECIFIED.into())
    }
}

/// The transport protocol of a [`PublishedPort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP, which includes HTTP and HTTPS.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

/// The host name and path prefix of the HTTP requests that a published port receives.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpRoute {
    /// The host name to match. Empty matches any host.
    pub host: String,
    /// The path prefix to match. Empty matches any path.
    pub path: String,
    /// Whether the gateway terminates TLS, with a certificate for the host.
    pub https: bool,
    /// The user's own certificate. With `None`, the cluster obtains a certificate for the host.
    pub certificate: Option<UserCertificate>,
    /// The redirects, authentication and path rewriting to apply to the requests.
    pub options: RouteOptions,
}

/// A user-provided TLS certificate, stored in PEM format in secrets of the cluster. One secret may
/// hold both parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UserCertificate {
    /// The name of the secret that holds the certificate chain.
    pub chain: String,
    /// The name of the secret that holds the private key.
    pub key: String,
}

impl HttpRoute {
    /// Returns the names of the secrets that the route needs for its certificate and for basic
    /// authentication.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        let certificate = self.certificate.iter().flat_map(|own| [&own.chain, &own.key]);
        let logins = self.options.basic_auth.iter().map(|auth| &auth.secret);
        certificate.chain(logins).map(String::as_str)
    }

    /// Returns mutable references to the names that [`Self::secrets`] returns, so that they can be
    /// replaced.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let certificate =
            self.certificate.iter_mut().flat_map(|own| [&mut own.chain, &mut own.key]);
        let logins = self.options.basic_auth.iter_mut().map(|auth| &mut auth.secret);
        certificate.chain(logins)
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}
