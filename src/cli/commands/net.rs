//! `raptor net`, and its subcommands `links`, `ping`, `trace` and `relay`.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use raptor_api::request::GetMesh;
use raptor_api::{LinkView, MeshView, RouteView};
use raptor_client::connect::agent;
use raptor_client::connect::endpoint::SshEndpoint;
use raptor_client::display;
use raptor_client::error::ExitStatus;
use raptor_client::interrupt::Interrupt;
use raptor_client::network::probe::{self, PingResult, PingSummary, TraceHop};
use raptor_client::network::relay::keep_linked;
use raptor_model::display::{format_bytes, format_duration, printable};
use raptor_model::{JumpHosts, LinkMode, SshDestination, Timestamp};
use raptor_sys::clock::wall_clock;
use serde::Serialize;

use crate::cli::commands::ban::BanCommand;
use crate::cli::commands::module_client::ConnectArguments;
use crate::cli::commands::ports::{ForwardArguments, ProxyArguments};
use crate::cli::commands::ring::RingArguments;
use crate::cli::commands::simulate::SimulateArguments;
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::network::{format_millis, hop_table};
use crate::cli::output::{Report, ReportText, Table, ignore_closed_pipe, print_stream_item};

/// Inspect and use the mesh network (links, ping, trace, ring, simulate, forward, proxy, connect,
/// relay, ban)
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor net links                    Show how the members are connected
  raptor net ping web-1               Check whether a member is reachable
  raptor net forward 8080:web-1:80    Forward local port 8080 to port 80 of web-1")]
pub enum NetCommand {
    Links(LinksArguments),
    Ping(PingArguments),
    Trace(TraceArguments),
    Ring(RingArguments),
    Simulate(SimulateArguments),
    Forward(ForwardArguments),
    Proxy(ProxyArguments),
    Connect(ConnectArguments),
    Relay(RelayArguments),
    #[command(subcommand)]
    Ban(BanCommand),
}

/// Show the links and routes between members
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net links                 Show the mesh as the connected member sees it
  raptor net links --node web-1    Show the mesh as web-1 sees it
  raptor net links -o wide         Add packet counts, route costs and NAT details")]
pub struct LinksArguments {
    /// Show the mesh from this member's point of view
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
}

pub async fn links(globals: &GlobalOptions, arguments: LinksArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    Ok(connection.client.call(&GetMesh { node: arguments.node }).await?.into())
}

impl Report for MeshView {
    fn text(&self, text: &mut ReportText) {
        text.push(render_mesh_view(self, text.is_wide(), wall_clock()));
    }
}

/// Renders a member's view of the mesh: its endpoints, a table of its links, and a table of its
/// routes.
pub fn render_mesh_view(view: &MeshView, wide: bool, now: Timestamp) -> String {
    let mut text = String::new();
    let endpoints: Vec<String> = view.endpoints.iter().map(ToString::to_string).collect();
    let _ = writeln!(text, "{} ({}) at {}", view.node, view.address, endpoints.join(", "));
    if let Some(nat) = &view.nat {
        let _ = writeln!(text, "address translation: {}", printable(nat));
    }
    match (view.link_mode, &view.parent) {
        (LinkMode::Full, _) => {}
        (mode, None) => drop(writeln!(text, "link mode: {mode}")),
        (mode, Some(parent)) => drop(writeln!(text, "link mode: {mode}, through {parent}")),
    }

    text.push('\n');
    if view.links.is_empty() {
        text.push_str("no links to other members\n");
    } else {
        text.push_str(&link_table(&view.links, wide, now));
    }
    if !view.routes.is_empty() {
        text.push('\n');
        text.push_str(&route_table(&view.routes, wide));
    }
    text
}

fn link_table(links: &[LinkView], wide: bool, now: Timestamp) -> String {
    let narrow = ["Link", "Endpoint", "MTU", "RTT", "Loss", "Sent", "Received", "Up"];
    let rest: &[&str] = if wide { &["Packets", "Wanted"] } else { &[] };
    let shortened: &[&str] = if wide { &[] } else { &["Endpoint"] };
    let mut table =
        Table::new(narrow.iter().chain(rest).copied()).with_shortenable_columns(shortened);
    for link in links {
        let mut cells = vec![
            link.node.to_string(),
            link.endpoint.to_string(),
            link.mtu.to_string(),
            format_millis(link.rtt_ms),
            link.loss.map_or_default(|loss| format!("{:.1} %", loss * 100.0)),
            format_bytes(link.bytes_sent),
            format_bytes(link.bytes_received),
            format_duration(now.since(link.since)),
        ];
        if wide {
            cells.push(format!("{}/{}", link.packets_sent, link.packets_received));
            cells.push(if link.wanted { "yes" } else { "no" }.to_owned());
        }
        table.push(cells);
    }
    table.render()
}

fn route_table(routes: &[RouteView], wide: bool) -> String {
    let narrow = ["Node", "Via", "Hops", "RTT"];
    let rest: &[&str] = if wide { &["Cost", "NAT", "Reach", "Address", "Why"] } else { &["Why"] };
    let mut table = Table::new(narrow.iter().chain(rest).copied());
    for route in routes {
        let mut cells = vec![
            route.node.to_string(),
            route.via.as_ref().map_or_default(ToString::to_string),
            route.hops.map_or_default(|hops| hops.to_string()),
            format_millis(route.rtt_ms),
        ];
        if wide {
            cells.extend([format_millis(route.cost_ms), route.nat.to_string()]);
            cells.extend([route.link_mode.to_string(), route.address.to_string()]);
        }
        cells.push(route.reason.clone());
        table.push(cells);
    }
    table.render()
}

/// The shortest allowed interval between pings. Members rate-limit their responses to pings.
const INTERVAL_MIN: Duration = Duration::from_millis(20);

const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Check whether a member is reachable, and measure the round-trip time
///
/// The ping travels through the mesh from agent to agent, relayed by other members if necessary.
/// Every response is authenticated. You do not need root.
///
/// The exit status is 1 if no response arrived, and 130 if you pressed Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net ping web-1                       Send four pings
  raptor net ping web-1 -n 100 -i 200ms       Send 100 pings, five per second
  raptor net ping web-1 -n 0                  Ping until you press Ctrl-C
  raptor net ping web-1 -q -n 1 && echo up    Test reachability in a script
  raptor net ping web-1 -o json               Print one JSON object per ping, then a summary")]
pub struct PingArguments {
    /// Name, ID or unique ID prefix of the member
    pub node: String,

    /// Number of pings to send, or 0 for no limit
    #[arg(short = 'n', long, value_name = "N", default_value_t = 4)]
    pub count: u64,

    /// Time between pings, at least `20ms`
    #[arg(short, long, value_name = "TIME", default_value = "1s", value_parser = parse_interval)]
    pub interval: Duration,

    /// Time to wait for each response, at most `1m`
    #[arg(short, long, value_name = "TIME", default_value = "2s", value_parser = parse_timeout)]
    pub timeout: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = display::parse_duration(text)?;
    let shortest = INTERVAL_MIN.as_millis();
    let message = format!("expected at least {shortest}ms");
    if interval >= INTERVAL_MIN { Ok(interval) } else { Err(message) }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = display::parse_duration(text)?;
    if timeout <= TIMEOUT_MAX { Ok(timeout) } else { Err("expected at most 1m".to_owned()) }
}

impl Report for PingResult<'_> {
    fn text(&self, text: &mut ReportText) {
        if !text.is_quiet() {
            text.line(self);
        }
    }
}

#[derive(Debug, Serialize)]
struct PingSummaryReport {
    summary: PingSummary,
}

impl Report for PingSummaryReport {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.summary);
    }
}

pub async fn ping(
    globals: &GlobalOptions,
    arguments: PingArguments,
    mut interrupt: Interrupt,
) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let member = connection.member(&arguments.node).await?;

    let mut sent = 0;
    let mut rtts_ms = Vec::new();
    loop {
        let began = Instant::now();
        let response = tokio::select! {
            response = probe::ping(&connection.client, &member, sent + 1, arguments.timeout) => response?,
            () = interrupt.raised() => break,
        };
        sent += 1;
        if let Some(rtt_ms) = response.rtt_ms {
            rtts_ms.push(rtt_ms);
        }
        print_stream_item(&response, globals.style())?;
        if sent == arguments.count {
            break;
        }
        tokio::select! {
            () = tokio::time::sleep(arguments.interval.saturating_sub(began.elapsed())) => {}
            () = interrupt.raised() => break,
        }
    }

    let summary = PingSummary::new(member.name, sent, &rtts_ms);
    ignore_closed_pipe(print_stream_item(&PingSummaryReport { summary }, globals.style()))?;
    if interrupt.is_raised() {
        return Ok(Outcome::Ended(ExitStatus::INTERRUPTED));
    }
    Ok(Outcome::Ended(if rtts_ms.is_empty() { ExitStatus::FAILED } else { ExitStatus::DONE }))
}

/// Show the route to a member, and the round-trip time to each hop
///
/// This command works like `traceroute`, but inside the mesh. Every response is authenticated. The
/// exit status is 1 if the destination does not respond.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net trace web-1                  Show the route to web-1
  raptor net trace web-1 -n 10 -o json    Send ten probes per hop, and print JSON")]
pub struct TraceArguments {
    /// Name, ID or unique ID prefix of the member
    pub node: String,

    /// Number of probes to send to each hop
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

pub async fn trace(globals: &GlobalOptions, arguments: TraceArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let member = connection.member(&arguments.node).await?;
    Ok(probe::trace(&connection.client, &member, arguments.max_hops, arguments.count).await?.into())
}

impl Report for Vec<TraceHop> {
    fn text(&self, text: &mut ReportText) {
        text.push(hop_table(self));
    }

    fn exit_status(&self) -> ExitStatus {
        if self.iter().any(|hop| hop.is_end) { ExitStatus::DONE } else { ExitStatus::FAILED }
    }
}

/// Tunnel mesh traffic to a member over SSH when UDP is blocked
///
/// raptor carries the mesh's packets inside an SSH connection to `HOST`, on any port where its SSH
/// server listens. The near end of the tunnel is the member on this machine, or any other member
/// that this machine can reach.
///
/// raptor reconnects if the connection breaks, and runs until you press Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net relay root@web.example.org:443                 Tunnel over SSH on port 443
  raptor net relay --via jump.example.org admin@10.0.0.7    Tunnel through a jump host")]
pub struct RelayArguments {
    /// SSH address of the member, as `[USER@]HOST[:PORT]`
    pub host: SshDestination,

    /// Private SSH key to log in with
    #[arg(short, long, value_name = "KEY")]
    pub identity_file: Option<PathBuf>,

    /// SSH jump host, or a comma-separated list of jump hosts
    #[arg(long, value_name = "HOST")]
    pub via: Option<JumpHosts>,
}

#[derive(Debug, Serialize)]
struct RelayPlan {
    relay: String,
}

impl Report for RelayPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(format!("link this machine to {} through SSH", self.relay));
    }
}

#[allow(clippy::unnecessary_wraps)] // All commands have this signature.
pub fn relay(globals: &GlobalOptions, arguments: RelayArguments) -> CommandResult<'_> {
    let RelayArguments { host, identity_file, via } = arguments;
    let plan = RelayPlan { relay: host.to_string() };
    let ssh = SshEndpoint { destination: host, via, identity_file };
    Ok(Outcome::change(plan, async move { match keep_linked(globals, ssh).await? {} }))
}

#[cfg(test)]
mod tests {
    use raptor_client::network::probe::unresponsive_hop;

    use super::*;

    #[test]
    fn trace_shows_hops_with_and_without_an_response() {
        let responsive = TraceHop {
            node: Some("web-1".to_owned()),
            address: Some("fc00::1".parse().unwrap()),
            rtts_ms: vec![Some(0.5), None],
            ..unresponsive_hop(1)
        };
        let silent = TraceHop { rtts_ms: vec![None, None], ..unresponsive_hop(2) };
        assert_eq!(
            hop_table(&[responsive, silent]),
            "Hop  Node   Address  RTT\n1    web-1  fc00::1  0.50 ms  *\n2    *      -        *  *\n"
        );
    }
}
