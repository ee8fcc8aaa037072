//! `raptor ping`

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use clap::Args;
use raptor_api::{EchoReport, EchoRequest};
use raptor_model::Member;
use serde_json::json;

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::output::table::printable;
use crate::cli::output::{duration, print, unless_closed};

/// Shortest interval between pings: a member answers a limited number of them.
const INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Longest timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Check whether a member answers, and how fast
///
/// The ping goes through the mesh from agent to agent, over other members if needed. Each answer proves
/// which member sent it. No root is needed. The exit status is 1 if no answer came, and 130 after Ctrl-C.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor ping web-1
  raptor ping web-1 -n 100 -i 200ms
  raptor ping web-1 -n 0                 until Ctrl-C
  raptor ping web-1 -q -n 1 && echo it answers
  raptor ping web-1 -o json              one object per line, the summary last")]
pub struct PingArguments {
    /// Member: name, id or unique prefix of an id
    pub node: String,

    /// Number of pings; 0 for no limit
    #[arg(short = 'n', long, value_name = "N", default_value_t = 4)]
    pub count: u64,

    /// Interval between pings, at least 20ms
    #[arg(short, long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    pub interval: Duration,

    /// Time to wait for an answer, at most 1m
    #[arg(short, long, value_name = "TIME", default_value = "2s", value_parser = timeout)]
    pub timeout: Duration,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration::parse(text)?;
    let shortest = INTERVAL_MIN.as_millis();
    let message = format!("expected at least {shortest}ms");
    if interval >= INTERVAL_MIN { Ok(interval) } else { Err(message) }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text)?;
    if timeout <= TIMEOUT_MAX { Ok(timeout) } else { Err("expected at most 1m".to_owned()) }
}

/// Summary of all pings.
#[derive(Debug, Default)]
struct PingSummary {
    sent: u64,
    rtts_ms: Vec<f64>,
}

/// Pings the member, and prints each answer as it arrives.
///
/// # Errors
/// No agent answers, or the member is unknown.
pub async fn run(
    globals: &GlobalOptions,
    arguments: PingArguments,
    mut interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let connection = agent::open(globals).await?;
    let member = connection.member(&arguments.node).await?;
    let request = EchoRequest {
        node: member.id.to_string(),
        ttl: None,
        timeout_ms: u64::try_from(arguments.timeout.as_millis()).unwrap_or(u64::MAX),
    };
    let mut summary = PingSummary::default();
    while arguments.count == 0 || summary.sent < arguments.count {
        let began = Instant::now();
        let asking = connection.client.call(&request);
        let report = tokio::select! {
            report = asking => report?,
            () = interrupt.raised() => break,
        };
        summary.sent += 1;
        summary.rtts_ms.extend(report.answer.as_ref().map(|answer| answer.rtt_ms));
        print_answer(globals, &member, summary.sent, &report)?;
        if summary.sent == arguments.count {
            break;
        }
        let rest = arguments.interval.saturating_sub(began.elapsed());
        tokio::select! {
            () = tokio::time::sleep(rest) => {}
            () = interrupt.raised() => break,
        }
    }
    unless_closed(print_summary(globals, &member, &summary))?;
    if interrupt.is_raised() {
        return Ok(ExitStatus::INTERRUPTED);
    }
    Ok(if summary.rtts_ms.is_empty() { ExitStatus::FAILED } else { ExitStatus::DONE })
}

fn print_answer(
    globals: &GlobalOptions,
    member: &Member,
    sequence: u64,
    report: &EchoReport,
) -> Result<(), CliError> {
    let answer = report.answer.as_ref();
    if globals.format.is_json() {
        let line = json!({
            "sequence": sequence,
            "node": member.name,
            "address": member.address,
            "rtt_ms": answer.map(|answer| answer.rtt_ms),
            "hops": answer.map(|answer| answer.hops),
            "error": report.error,
        });
        return print(&format!("{line}\n"));
    }
    if globals.quiet {
        return Ok(());
    }
    let what = match (answer, &report.error) {
        (Some(answer), _) => {
            let hops = answer.hops;
            let links = if hops == 1 { "link" } else { "links" };
            format!("{:.2} ms over {hops} {links}", answer.rtt_ms)
        }
        (None, Some(error)) => printable(error),
        (None, None) => "no answer".to_owned(),
    };
    print(&format!("{} ({}): {sequence}: {what}\n", member.name, member.address))
}

fn print_summary(
    globals: &GlobalOptions,
    member: &Member,
    summary: &PingSummary,
) -> Result<(), CliError> {
    let PingSummary { sent, rtts_ms } = summary;
    let received = rtts_ms.len() as u64;
    let lost = sent.saturating_sub(received);
    let lost_percent = if *sent == 0 { 0 } else { lost * 100 / sent };
    let spread = spread(rtts_ms);
    if globals.format.is_json() {
        let line = json!({
            "summary": {
                "node": member.name,
                "sent": sent,
                "received": received,
                "loss": if *sent == 0 { 0.0 } else { ratio(lost, *sent) },
                "rtt_min_ms": spread.map(|spread| spread.0),
                "rtt_mean_ms": spread.map(|spread| spread.1),
                "rtt_max_ms": spread.map(|spread| spread.2),
            }
        });
        return print(&format!("{line}\n"));
    }
    let mut text = format!("{}: {received} of {sent} answered, {lost_percent} % lost", member.name);
    if let Some((least, mean, most)) = spread {
        let _ = write!(text, "; min {least:.2} ms, mean {mean:.2} ms, max {most:.2} ms");
    }
    print(&format!("{text}\n"))
}

#[allow(clippy::cast_precision_loss)] // Counts of pings are far below 2^53.
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole as f64
}

/// Minimum, mean and maximum.
#[allow(clippy::cast_precision_loss)] // As above.
fn spread(rtts_ms: &[f64]) -> Option<(f64, f64, f64)> {
    if rtts_ms.is_empty() {
        return None;
    }
    let least = rtts_ms.iter().copied().fold(f64::INFINITY, f64::min);
    let most = rtts_ms.iter().copied().fold(0.0, f64::max);
    Some((least, rtts_ms.iter().sum::<f64>() / rtts_ms.len() as f64, most))
}
