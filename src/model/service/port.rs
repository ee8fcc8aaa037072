use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::service::is_default;

/// A port that gateways open for a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The address to listen on; none: all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_ip: Option<IpAddr>,
    /// The port to listen on; none: any free one, or the usual ones of HTTP if there is a route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub published: Option<u16>,
    /// The port on which the task listens.
    pub target: u16,
    /// The transport.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: PortProtocol,
    /// Which HTTP requests it gets; none: every connection.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http: Option<HttpRoute>,
}

/// TCP or UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
}

/// Which HTTP requests a service gets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpRoute {
    /// The host name of the request; empty: any.
    #[serde(skip_serializing_if = "is_default")]
    pub host: String,
    /// The beginning of the path; empty: any.
    #[serde(skip_serializing_if = "is_default")]
    pub path: String,
    /// Whether the gateway speaks TLS, with a certificate for the host.
    #[serde(skip_serializing_if = "is_default")]
    pub https: bool,
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}
