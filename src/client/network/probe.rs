//! Pings a member, and traces the route to it.

use std::fmt;
use std::net::Ipv6Addr;
use std::time::Duration;

use raptor_api::{ApiClient, EchoReport, EchoRequest};
use raptor_model::{Member, Name};
use serde::Serialize;

use crate::display::printable;
use crate::error::CommandError;

/// Time limit for a hop to answer, in milliseconds.
const ANSWER_TIMEOUT_MS: u64 = 1_000;

/// Silent hops in a row that end the trace.
const SILENT_MAX: usize = 3;

#[derive(Debug, Serialize)]
pub struct PingAnswer<'a> {
    address: Ipv6Addr,
    error: Option<String>,
    hops: Option<u8>,
    node: &'a Name,
    pub rtt_ms: Option<f64>,
    sequence: u64,
}

impl fmt::Display for PingAnswer<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match (self.rtt_ms.zip(self.hops), &self.error) {
            (Some((rtt_ms, 1)), _) => format!("{rtt_ms:.2} ms over 1 link"),
            (Some((rtt_ms, hops)), _) => format!("{rtt_ms:.2} ms over {hops} links"),
            (None, Some(error)) => printable(error),
            (None, None) => "no answer".to_owned(),
        };
        write!(formatter, "{} ({}): {}: {what}", self.node, self.address, self.sequence)
    }
}

pub async fn ping<'a>(
    client: &ApiClient,
    member: &'a Member,
    sequence: u64,
    timeout: Duration,
) -> Result<PingAnswer<'a>, CommandError> {
    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    let request = EchoRequest { node: member.id.to_string(), ttl: None, timeout_ms };
    let EchoReport { answer, error, .. } = client.call(&request).await?;
    let (rtt_ms, hops) = answer.map(|answer| (answer.rtt_ms, answer.hops)).unzip();
    Ok(PingAnswer { address: member.address, error, hops, node: &member.name, rtt_ms, sequence })
}

#[derive(Debug, Serialize)]
pub struct PingSummary {
    /// From 0 to 1.
    loss: f64,
    node: Name,
    received: u64,
    rtt_max_ms: Option<f64>,
    rtt_mean_ms: Option<f64>,
    rtt_min_ms: Option<f64>,
    sent: u64,
}

impl PingSummary {
    #[allow(clippy::cast_precision_loss)] // Counts of pings are far below 2^53.
    pub fn new(node: Name, sent: u64, rtts_ms: &[f64]) -> Self {
        let received = rtts_ms.len() as u64;
        let rtts_ms = || rtts_ms.iter().copied();
        Self {
            loss: (sent - received) as f64 / sent.max(1) as f64,
            node,
            received,
            rtt_max_ms: rtts_ms().reduce(f64::max),
            rtt_mean_ms: (received > 0).then(|| rtts_ms().sum::<f64>() / received as f64),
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

/// One member at one distance. The field names are part of the JSON output.
#[derive(Debug, PartialEq, Serialize)]
pub struct TraceHop {
    /// Number of links from here.
    #[serde(rename = "hop")]
    pub distance: u8,
    /// Name of the member that answered; null if none did.
    pub node: Option<String>,
    /// Its mesh address.
    pub address: Option<Ipv6Addr>,
    /// Round-trip time of each probe in milliseconds; null if no answer came.
    pub rtts_ms: Vec<Option<f64>>,
    /// True for the member that is the target of the trace.
    pub is_end: bool,
    pub error: Option<String>,
}

/// Probes hop by hop, each `count` times.
pub async fn trace(
    client: &ApiClient,
    member: &Member,
    hops_max: u8,
    count: u8,
) -> Result<Vec<TraceHop>, CommandError> {
    let mut hops = Vec::new();
    let mut silent = 0;
    for distance in 1..=hops_max {
        let found = probe(client, member, distance, count).await?;
        let is_over = found.iter().any(|hop| hop.is_end || hop.error.is_some());
        silent = if found.iter().all(|hop| hop.node.is_none()) { silent + 1 } else { 0 };
        hops.extend(found);
        if is_over || silent == SILENT_MAX {
            break;
        }
    }
    Ok(hops)
}

/// All members that answer at one distance; one row without a name if none does.
async fn probe(
    client: &ApiClient,
    member: &Member,
    distance: u8,
    count: u8,
) -> Result<Vec<TraceHop>, CommandError> {
    let request = EchoRequest {
        node: member.id.to_string(),
        ttl: Some(distance),
        timeout_ms: ANSWER_TIMEOUT_MS,
    };
    let mut hops: Vec<TraceHop> = Vec::new();
    let mut lost = 0;
    for _ in 0..count {
        let report = client.call(&request).await?;
        if let Some(error) = report.error {
            return Ok(vec![TraceHop { error: Some(error), ..silent_hop(distance) }]);
        }
        let Some(answer) = report.answer else {
            lost += 1;
            continue;
        };
        let name = answer.node.map_or_else(|| answer.address.to_string(), |name| name.to_string());
        // The route may change meanwhile, so another member may answer.
        let known = hops.iter_mut().find(|hop| hop.address == Some(answer.address));
        match known {
            Some(hop) => hop.rtts_ms.push(Some(answer.rtt_ms)),
            None => hops.push(TraceHop {
                distance: answer.hops,
                node: Some(name),
                address: Some(answer.address),
                rtts_ms: vec![Some(answer.rtt_ms)],
                is_end: answer.is_end,
                error: None,
            }),
        }
    }
    if hops.is_empty() {
        hops.push(silent_hop(distance));
    }
    if let Some(first) = hops.first_mut() {
        first.rtts_ms.extend(std::iter::repeat_n(None, lost));
    }
    Ok(hops)
}

pub fn silent_hop(distance: u8) -> TraceHop {
    TraceHop {
        distance,
        node: None,
        address: None,
        rtts_ms: Vec::new(),
        is_end: false,
        error: None,
    }
}

#[cfg(test)]
mod tests {}
