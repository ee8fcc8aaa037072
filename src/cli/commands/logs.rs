//! `raptor logs`

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use raptor_api::{LogRecord, LogsRequest};

use crate::cli::connect::agent;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::apps::ServiceSelector;
use crate::cli::output::duration;
use crate::cli::output::table::printable;

/// Print what services write
///
/// The lines of all tasks are in the order of time. With -f, raptor goes on with new lines and with the
/// tasks that replace the old ones.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor logs shop/web
  raptor logs -f shop
  raptor logs shop/web --previous
  raptor logs shop/web --since 10m -n 100")]
pub struct LogsArguments {
    /// App or service, such as shop or shop/web
    #[arg(value_name = "APP/SERVICE")]
    pub target: ServiceSelector,

    /// Wait for new lines
    #[arg(short, long)]
    pub follow: bool,

    /// Only what tasks wrote that were replaced, moved or removed in the last day
    #[arg(long, conflicts_with = "follow")]
    pub previous: bool,

    /// Only the last lines of each task
    #[arg(short = 'n', long, value_name = "N")]
    pub tail: Option<usize>,

    /// Only lines of this time
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    pub since: Option<Duration>,
}

/// Prints the lines as they arrive.
///
/// # Errors
/// No agent answers, or there is no such app.
pub async fn run(
    globals: &GlobalOptions,
    arguments: LogsArguments,
) -> Result<ExitStatus, CliError> {
    let client = agent::open(globals).await?.client;
    let apps = client.apps().await?;
    let (app, service) = arguments.target.find(&apps)?;
    let request = LogsRequest {
        app: app.app.clone(),
        service: service.map(|service| service.service.clone()),
        tail: arguments.tail,
        since_ms: arguments.since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
        follow: arguments.follow,
        previous: arguments.previous,
    };
    let mut lines = client.lines(&request).await?;
    while let Some(line) = lines.next().await? {
        write(globals.format.is_json(), &line)?;
    }
    Ok(ExitStatus::DONE)
}

fn write(as_json: bool, line: &LogRecord) -> Result<(), CliError> {
    let text = if as_json {
        serde_json::to_string(line).unwrap_or_default()
    } else {
        let id = &line.task;
        format!("{}.{}  {}", id.service(), id.slot(), printable(&line.text))
    };
    Ok(writeln!(std::io::stdout().lock(), "{text}")?)
}
