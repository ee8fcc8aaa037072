//! Pings a member, and traces the route to it.

use std::fmt;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_api::{ApiClient, EchoReport, EchoRequest};
use raptor_model::display::printable;
use raptor_model::{Member, Name};
use serde::Serialize;

use crate::error::CommandError;

/// How long to wait for a hop to respond, in milliseconds.
const PROBE_TIMEOUT_MS: u64 = 1_000;

/// The number of consecutive hops without a response after which a trace stops.
const MAX_UNRESPONSIVE_HOPS: usize = 3;

/// The result of one ping to a member.
#[derive(Debug, Serialize)]
pub struct PingResult<'a> {
    address: Ipv6Addr,
    error: Option<String>,
    hops: Option<u8>,
    node: &'a Name,
    /// The round-trip time in milliseconds, or `None` if no response arrived.
    pub rtt_ms: Option<f64>,
    sequence: u64,
}

impl fmt::Display for PingResult<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.rtt_ms.zip(self.hops), &self.error) {
            (Some((rtt_ms, 1)), _) => format!("{rtt_ms:.2} ms over 1 link"),
            (Some((rtt_ms, hops)), _) => format!("{rtt_ms:.2} ms over {hops} links"),
            (None, Some(error)) => printable(error),
            (None, None) => "no response".to_owned(),
        };
        write!(formatter, "{} ({}): {}: {what}", self.node, self.address, self.sequence)
    }
}

/// Makes the connected agent ping `member` once over the mesh. `sequence` numbers the ping in the
/// output.
///
/// # Errors
///
/// Fails if the request to the agent fails. A lost ping is not an error.
pub async fn ping<'a>(
    client: &ApiClient,
    member: &'a Member,
    sequence: u64,
    timeout: Duration,
) -> Result<PingResult<'a>, CommandError> {
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    let request = EchoRequest { node: member.id.to_string(), ttl: None, timeout_ms };
    let EchoReport { answer, error, .. } = client.call(&request).await?;
    let (rtt_ms, hops) = answer.map(|reply| (reply.rtt_ms, reply.hops)).unzip();
    Ok(PingResult { address: member.address, error, hops, node: &member.name, rtt_ms, sequence })
}

/// The packet loss and round-trip times of a series of pings to one member.
#[derive(Debug, Serialize)]
pub struct PingSummary {
    /// The fraction of the pings that were lost, from 0 to 1.
    loss: f64,
    node: Name,
    received: u64,
    rtt_max_ms: Option<f64>,
    rtt_mean_ms: Option<f64>,
    rtt_min_ms: Option<f64>,
    sent: u64,
}

impl PingSummary {
    /// Summarises `sent` pings, given the round-trip times of those that got a response.
    #[allow(clippy::cast_precision_loss)] // Counts of pings are far below 2^53.
    pub fn new(node: Name, sent: u64, rtts_ms: &[f64]) -> Self {
        let received = rtts_ms.len() as u64;
        let rtts_ms = || rtts_ms.iter().copied();
        Self {
            loss: (sent - received) as f64 / sent.max(1) as f64,
            node,
            received,
            rtt_max_ms: rtts_ms().reduce(f64::max),
            rtt_mean_ms: if received == 0 {
                None
            } else {
                Some(rtts_ms().sum::<f64>() / received as f64)
            },
            rtt_min_ms: rtts_ms().reduce(f64::min),
            sent,
        }
    }
}

impl fmt::Display for PingSummary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, received, sent, .. } = self;
        let lost = ((sent - received) * 100).checked_div(*sent).unwrap_or_default();
        write!(formatter, "{node}: {received} of {sent} answered, {lost} % lost")?;
        if let (Some(min), Some(mean), Some(max)) =
            (self.rtt_min_ms, self.rtt_mean_ms, self.rtt_max_ms)
        {
            write!(formatter, "; min {min:.2} ms, mean {mean:.2} ms, max {max:.2} ms")?;
        }
        Ok(())
    }
}

/// One hop on the route to a member. The field names are part of the JSON output.
#[derive(Debug, PartialEq, Serialize)]
pub struct TraceHop {
    /// The number of links between the connected member and this hop.
    #[serde(rename = "hop")]
    pub distance: u8,
    /// The name of the member that responded, or `None` if no member did.
    pub node: Option<String>,
    /// The mesh address of the member that responded.
    pub address: Option<Ipv6Addr>,
    /// The round-trip time of each probe in milliseconds, with `None` for a lost probe.
    pub rtts_ms: Vec<Option<f64>>,
    /// Whether this hop is the target of the trace.
    pub is_end: bool,
    /// The reason why the probe could not be sent, if it could not.
    pub error: Option<String>,
}

/// Traces the mesh route to `member`, by sending `count` probes for each distance up to `max_hops`.
///
/// # Errors
///
/// Fails if a request to the agent fails. Lost probes are not errors.
pub async fn trace(
    client: &ApiClient,
    member: &Member,
    max_hops: u8,
    count: u8,
) -> Result<Vec<TraceHop>, CommandError> {
    let mut hops = Vec::new();
    let mut unresponsive = 0;
    for distance in 1..=max_hops {
        let found = probe(client, member, distance, count).await?;
        let is_finished = found.iter().any(|hop| hop.is_end || hop.error.is_some());
        unresponsive =
            if found.iter().all(|hop| hop.node.is_none()) { unresponsive + 1 } else { 0 };
        hops.extend(found);
        if is_finished || unresponsive == MAX_UNRESPONSIVE_HOPS {
            break;
        }
    }
    Ok(hops)
}

/// Sends `count` probes that travel at most `distance` links, and returns a hop for each member
/// that responds. Returns one hop without a name if no member does.
async fn probe(
    client: &ApiClient,
    member: &Member,
    distance: u8,
    count: u8,
) -> Result<Vec<TraceHop>, CommandError> {
    let request = EchoRequest {
        node: member.id.to_string(),
        ttl: Some(distance),
        timeout_ms: PROBE_TIMEOUT_MS,
    };
    let mut hops: Vec<TraceHop> = Vec::new();
    let mut lost = 0;
    for _ in 0..count {
        let report = client.call(&request).await?;
        if let Some(error) = report.error {
            return Ok(vec![TraceHop { error: Some(error), ..unresponsive_hop(distance) }]);
        }
        let Some(reply) = report.answer else {
            lost += 1;
            continue;
        };
        let name = reply.node.map_or_else(|| reply.address.to_string(), |name| name.to_string());
        // The route may change between probes, so another member may respond.
        let known = hops.iter_mut().find(|hop| hop.address == Some(reply.address));
        match known {
            Some(hop) => hop.rtts_ms.push(Some(reply.rtt_ms)),
            None => hops.push(TraceHop {
                distance: reply.hops,
                node: Some(name),
                address: Some(reply.address),
                rtts_ms: vec![Some(reply.rtt_ms)],
                is_end: reply.is_end,
                error: None,
            }),
        }
    }

    if hops.is_empty() {
        hops.push(unresponsive_hop(distance));
    }
    if let Some(first) = hops.first_mut() {
        first.rtts_ms.extend(std::iter::repeat_n(None, lost));
    }
    Ok(hops)
}

/// Returns a hop at `distance` from which no response arrived.
pub fn unresponsive_hop(distance: u8) -> TraceHop {
    TraceHop {
        distance,
        node: None,
        address: None,
        rtts_ms: Vec::new(),
        is_end: false,
        error: None,
    }
}
