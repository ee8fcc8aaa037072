//! `raptor net ring`: shows the laps of the token that travels round all members on ring 0.

use std::time::{Duration, Instant};

use clap::Args;
use raptor_api::ring::LAP_INTERVAL_MS_RANGE;
use raptor_api::{ApiClient, ClientError, Lap, WatchRing};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display::parse_duration;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use serde::Serialize;
use tokio::time::sleep;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::network::format_millis;
use crate::cli::output::{Report, ReportText, Table, print_stream_item};

/// How late a lap must be before the user is told that the token is overdue.
const OVERDUE: Duration = Duration::from_secs(30);

/// How long to keep trying to reconnect after the connection to the agent is lost.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause before each attempt to reconnect.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Pass a token round all members, and show the time of each hop
///
/// While this command runs, a signed token travels from member to member, like a particle in an
/// accelerator. Each member runs its `tick` hooks when the token arrives. Unreachable members are
/// skipped and listed.
///
/// If several users run the command at once, they all see the same token, at the shortest interval
/// that any of them chose.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net ring                     Show laps until you press Ctrl-C
  raptor net ring --laps 1            Check every member once
  raptor net ring --every 10s -q      Print one summary line every ten seconds
  raptor net ring --laps 5 -o json    Print one JSON object per lap")]
pub struct RingArguments {
    /// Number of laps to show, or 0 for no limit
    #[arg(short = 'n', long, value_name = "N", default_value_t = 0)]
    pub laps: usize,

    /// Time between the starts of two laps, from `100ms` to `1h`
    #[arg(long = "every", value_name = "TIME", default_value = "1s", value_parser = parse_interval_ms)]
    pub every_ms: u64,
}

fn parse_interval_ms(text: &str) -> Result<u64, String> {
    let every_ms = u64::try_from(parse_duration(text)?.as_millis()).ok();
    let every_ms = every_ms.filter(|every_ms| LAP_INTERVAL_MS_RANGE.contains(every_ms));
    every_ms.ok_or_else(|| "expected at least 100ms and at most 1h".to_owned())
}

#[derive(Debug, Serialize)]
struct RingPlan(WatchRing);

impl Report for RingPlan {
    fn text(&self, text: &mut ReportText) {
        text.line(
            "send the token round the ring, and run the `tick` hook on each member in each lap",
        );
    }
}

impl Report for Lap {
    fn text(&self, text: &mut ReportText) {
        text.line(summary(self));
        if !text.is_quiet() {
            let mut table = Table::new(["Node", "Hop", "Ticks"]);
            for hop in &self.hops {
                let ticks = hop.ticks.to_string();
                table.push([hop.member.to_string(), format_millis(Some(hop.time_ms)), ticks]);
            }
            text.line(table.render());
        }
    }
}

fn summary(lap: &Lap) -> String {
    let members = if lap.hops.len() == 1 { "member" } else { "members" };
    let time = format_millis(Some(lap.time_ms));
    let mut parts = vec![format!("lap {}: {} {members} in {time}", lap.lap, lap.hops.len())];
    if !lap.passed_over.is_empty() {
        let names: Vec<String> = lap.passed_over.iter().map(ToString::to_string).collect();
        parts.push(format!("passed over {}", names.join(", ")));
    }
    for hop in lap.hops.iter().filter(|hop| hop.ticks_dropped > 0) {
        let member = &hop.member;
        let missed = hop.ticks_dropped;
        parts.push(format!("the hook on {member} was too slow for {missed} of its ticks"));
    }
    parts.join("; ")
}

#[allow(clippy::unused_async)] // All commands that handle Ctrl-C have this signature.
pub async fn run(
    globals: &GlobalOptions,
    arguments: RingArguments,
    mut interrupt: Interrupt,
) -> CommandResult<'_> {
    let laps = if arguments.laps > 0 { Some(arguments.laps) } else { None };
    let request = WatchRing { every_ms: Some(arguments.every_ms), laps };
    Ok(Outcome::change(RingPlan(request), async move {
        tokio::select! {
            ended = watch(globals, request) => ended,
            () = interrupt.raised() => Ok(Outcome::Ended(ExitStatus::INTERRUPTED)),
        }
    }))
}

async fn watch(globals: &GlobalOptions, mut request: WatchRing) -> CommandResult<'_> {
    let mut connection = agent::open(globals).await?;
    loop {
        tokio::select! {
            printed = print_laps(globals, &connection.client, &mut request) => printed?,
            _ = connection.wait_until_gone() => {}
        }
        if request.laps == Some(0) {
            return Ok(Outcome::ENDED);
        }
        connection = reconnect(globals, &connection).await?;
    }
}

/// Prints laps until the stream finishes or the agent disconnects. Decrements `request.laps` for
/// each printed lap.
async fn print_laps(
    globals: &GlobalOptions,
    client: &ApiClient,
    request: &mut WatchRing,
) -> Result<(), CommandError> {
    let unless_gone =
        |error: ClientError| if error.is_agent_gone() { Ok(()) } else { Err(error.into()) };
    let every = Duration::from_millis(request.every_ms.unwrap_or_default());
    let mut laps = match client.stream_json_lines(&*request).await {
        Ok(laps) => laps,
        Err(error) => return unless_gone(error),
    };

    let mut due_in = OVERDUE;
    loop {
        let overdue = async move {
            sleep(due_in).await;
            globals.note("the token is overdue; run `raptor status` to check for problems");
            std::future::pending().await
        };
        let next = tokio::select! {
            next = laps.next() => next,
            never = overdue => never,
        };
        match next {
            Ok(Some(lap)) => print_stream_item(&lap, globals.style())?,
            Ok(None) => return Ok(()),
            Err(error) => return unless_gone(error),
        }
        request.laps = request.laps.map(|left| left.saturating_sub(1));
        due_in = every + OVERDUE;
    }
}

async fn reconnect(globals: &GlobalOptions, lost: &Connection) -> Result<Connection, CommandError> {
    let began = Instant::now();
    loop {
        sleep(RETRY_INTERVAL).await;
        match agent::reopen(globals, lost).await {
            Err(_) if began.elapsed() < RECONNECT_TIMEOUT => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_names_who_was_passed_over_and_whose_hook_is_too_slow() {
        let lap = json!({
            "lap": 7, "started_at": "2026-11-21T07:30:00Z", "time_ms": 2.5, "passed_over": ["b", "c"],
            "hops": [
                {"member": "a", "time_ms": 1.5, "ticks": 70, "ticks_dropped": 3},
                {"member": "d", "time_ms": 1.0, "ticks": 70, "ticks_dropped": 0},
            ],
        });
        assert_eq!(
            summary(&serde_json::from_value(lap).unwrap()),
            "lap 7: 2 members in 2.50 ms; passed over b, c; the hook on a was too slow for 3 of its ticks"
        );
    }
}
