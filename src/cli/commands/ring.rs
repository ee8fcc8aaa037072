//! `raptor net ring`: watches the token go round ring 0.

use std::time::{Duration, Instant};

use clap::Args;
use raptor_api::ring::EVERY_MS_RANGE;
use raptor_api::{ApiClient, ClientError, Lap, WatchRing};
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display::parse_duration;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use serde::Serialize;
use tokio::time::sleep;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::network::millis;
use crate::cli::output::{Report, Table, Text, print_line};

/// A lap that is this late is worth a message.
const OVERDUE: Duration = Duration::from_secs(30);

/// How long to look for an agent after one is lost, and the pause before each attempt.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Send a token round all members, and show each hop
///
/// While somebody watches, one signed token goes from member to member, like a particle in an accelerator.
/// Each arrival runs the hook `tick` there. A member that does not answer is passed over and named. All
/// watchers see the same token, at the pace of the fastest.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor net ring                        until Ctrl-C
  raptor net ring --laps 1
  raptor net ring --every 10s -q         one line for each lap
  raptor net ring --laps 5 -o json       one object per line")]
pub struct RingArguments {
    /// Number of laps; 0 for no limit
    #[arg(short = 'n', long, value_name = "N", default_value_t = 0)]
    pub laps: usize,

    /// Time from the start of one lap to the next, from 100ms to 1h
    #[arg(long = "every", value_name = "TIME", default_value = "1s", value_parser = every_ms)]
    pub every_ms: u64,
}

fn every_ms(text: &str) -> Result<u64, String> {
    let every_ms = u64::try_from(parse_duration(text)?.as_millis()).ok();
    let every_ms = every_ms.filter(|every_ms| EVERY_MS_RANGE.contains(every_ms));
    every_ms.ok_or_else(|| "expected at least 100ms and at most 1h".to_owned())
}

#[derive(Debug, Serialize)]
struct RingPlan(WatchRing);

impl Report for RingPlan {
    fn text(&self, text: &mut Text) {
        text.line(
            "send the token round the ring, and run the hook tick on each member in each lap",
        );
    }
}

impl Report for Lap {
    fn text(&self, text: &mut Text) {
        text.line(summary(self));
        if !text.is_quiet() {
            let mut table = Table::new(["Node", "Hop", "Ticks"]);
            for hop in &self.hops {
                let ticks = hop.ticks.to_string();
                table.push([hop.member.to_string(), millis(Some(hop.time_ms)), ticks]);
            }
            text.line(table.render());
        }
    }
}

fn summary(lap: &Lap) -> String {
    let members = if lap.hops.len() == 1 { "member" } else { "members" };
    let time = millis(Some(lap.time_ms));
    let mut parts = vec![format!("lap {}: {} {members} in {time}", lap.lap, lap.hops.len())];
    if !lap.passed_over.is_empty() {
        let names: Vec<String> = lap.passed_over.iter().map(ToString::to_string).collect();
        parts.push(format!("passed over {}", names.join(", ")));
    }
    for hop in lap.hops.iter().filter(|hop| hop.ticks_dropped > 0) {
        let (member, missed) = (&hop.member, hop.ticks_dropped);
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
    let laps = Some(arguments.laps).filter(|laps| *laps > 0);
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
            _ = connection.gone() => {}
        }
        if request.laps == Some(0) {
            return Ok(Outcome::ENDED);
        }
        connection = replace(globals, &connection).await?;
    }
}

/// Ends when the stream does or its agent is gone. `request` counts the laps that are left.
async fn print_laps(
    globals: &GlobalOptions,
    client: &ApiClient,
    request: &mut WatchRing,
) -> Result<(), CommandError> {
    let unless_gone =
        |error: ClientError| if error.is_agent_gone() { Ok(()) } else { Err(error.into()) };
    let every = Duration::from_millis(request.every_ms.unwrap_or_default());
    let mut laps = match client.lines(&*request).await {
        Ok(laps) => laps,
        Err(error) => return unless_gone(error),
    };
    let mut due_in = OVERDUE;
    loop {
        let overdue = async move {
            sleep(due_in).await;
            globals.note("the token is overdue; `raptor status` shows the problems");
            std::future::pending().await
        };
        let next = tokio::select! {
            next = laps.next() => next,
            never = overdue => never,
        };
        match next {
            Ok(Some(lap)) => print_line(&lap, globals.style())?,
            Ok(None) => return Ok(()),
            Err(error) => return unless_gone(error),
        }
        request.laps = request.laps.map(|left| left.saturating_sub(1));
        due_in = every + OVERDUE;
    }
}

async fn replace(globals: &GlobalOptions, lost: &Connection) -> Result<Connection, CommandError> {
    let began = Instant::now();
    loop {
        sleep(RETRY_INTERVAL).await;
        match agent::reopen(globals, lost).await {
            Err(_) if began.elapsed() < OUTAGE_MAX => {}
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
