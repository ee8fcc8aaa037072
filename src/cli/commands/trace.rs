//! `raptor trace`

use clap::Args;
use raptor_api::EchoRequest;
use raptor_model::Member;
use serde::Serialize;

use crate::cli::connect::{Connection, agent};
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{Table, print, print_json, unless_closed};

/// Time limit for a hop to answer, in milliseconds.
const ANSWER_TIMEOUT_MS: u64 = 1_000;

/// Silent hops in a row that end the trace.
const SILENT_MAX: usize = 3;

/// Show the route to a member, and the time to each hop
///
/// Like traceroute, for members. Each answer proves which member sent it. The exit status is 1 if the
/// member itself does not answer.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor trace web-1
  raptor trace web-1 -n 10 -o json")]
pub struct TraceArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Number of probes per hop
    #[arg(
        short = 'n',
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=20)
    )]
    pub count: u8,

    /// Maximum number of hops
    #[arg(
        short,
        long,
        value_name = "N",
        default_value_t = 32,
        value_parser = clap::value_parser!(u8).range(1..=32)
    )]
    pub max_hops: u8,
}

/// One member at one distance. The field names are part of the JSON output.
#[derive(Debug, PartialEq, Serialize)]
struct TraceHop {
    /// Number of links from here.
    #[serde(rename = "hop")]
    distance: u8,
    /// Name of the member that answered; null if none did.
    node: Option<String>,
    /// Its mesh address.
    address: Option<std::net::Ipv6Addr>,
    /// Round-trip time of each probe in milliseconds; null if no answer came.
    rtts_ms: Vec<Option<f64>>,
    /// True for the member that is the target of the trace.
    is_end: bool,
    /// Why no probe could be sent.
    error: Option<String>,
}

/// Probes hop by hop.
///
/// # Errors
/// No agent answers, or the member is unknown.
pub async fn run(
    globals: &GlobalOptions,
    arguments: &TraceArguments,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let member = connection.member(&arguments.node).await?;
    let mut hops = Vec::new();
    let mut silent = 0;
    for distance in 1..=arguments.max_hops {
        let found = ask(&connection, &member, distance, arguments.count).await?;
        let is_over = found.iter().any(|hop| hop.is_end || hop.error.is_some());
        silent = if found.iter().all(|hop| hop.node.is_none()) { silent + 1 } else { 0 };
        hops.extend(found);
        if is_over || silent == SILENT_MAX {
            break;
        }
    }
    let reached = hops.iter().any(|hop| hop.is_end);
    if globals.format.is_json() {
        unless_closed(print_json(&hops))?;
    } else {
        unless_closed(print(&table(&hops)))?;
    }
    Ok(if reached { ExitStatus::DONE } else { ExitStatus::FAILED })
}

/// All members that answer at one distance; one row without a name if none does.
async fn ask(
    connection: &Connection,
    member: &Member,
    distance: u8,
    count: u8,
) -> Result<Vec<TraceHop>, CliError> {
    let request = EchoRequest {
        node: member.id.to_string(),
        ttl: Some(distance),
        timeout_ms: ANSWER_TIMEOUT_MS,
    };
    let mut hops: Vec<TraceHop> = Vec::new();
    let mut lost = 0;
    for _ in 0..count {
        let report = connection.client.call(&request).await?;
        if let Some(error) = report.error {
            return Ok(vec![TraceHop { error: Some(error), ..nobody(distance) }]);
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
        hops.push(nobody(distance));
    }
    if let Some(first) = hops.first_mut() {
        first.rtts_ms.extend(std::iter::repeat_n(None, lost));
    }
    Ok(hops)
}

fn nobody(distance: u8) -> TraceHop {
    TraceHop {
        distance,
        node: None,
        address: None,
        rtts_ms: Vec::new(),
        is_end: false,
        error: None,
    }
}

fn table(hops: &[TraceHop]) -> String {
    let mut table = Table::new(["Hop", "Node", "Address", "RTT"]);
    for hop in hops {
        let shown = |rtt: &Option<f64>| rtt.map_or("*".to_owned(), |rtt| format!("{rtt:.2} ms"));
        let rtts: Vec<String> = hop.rtts_ms.iter().map(shown).collect();
        table.push([
            hop.distance.to_string(),
            hop.node.clone().unwrap_or_else(|| "*".to_owned()),
            hop.address.map(|address| address.to_string()).unwrap_or_default(),
            hop.error.clone().unwrap_or_else(|| rtts.join("  ")),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_shows_hops_with_and_without_an_answer() {
        let answered = TraceHop {
            node: Some("web-1".to_owned()),
            address: Some("fc00::1".parse().unwrap()),
            rtts_ms: vec![Some(0.5), None],
            ..nobody(1)
        };
        let silent = TraceHop { rtts_ms: vec![None, None], ..nobody(2) };
        assert_eq!(
            table(&[answered, silent]),
            "Hop  Node   Address  RTT\n1    web-1  fc00::1  0.50 ms  *\n2    *      -        *  *\n"
        );
    }
}
