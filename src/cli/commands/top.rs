//! `raptor top`: the CPU, memory, disk and network usage of members and tasks.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;
use raptor_client::connect::agent::{self, Connection};
use raptor_client::display;
use raptor_client::usage::{self, Scope};
use tokio::time::{sleep, timeout};

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::usage::{CurrentUsage, PastUsage};
use crate::cli::{output, terminal};

/// The pause between two measurements of the live view. Each measurement takes another second.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);

/// The timeout for one measurement. The agent waits 8 seconds for other members, so a longer delay
/// means that it hangs.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(12);

const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

/// Show the CPU, memory, disk and network usage of members and tasks
///
/// On a terminal, the tables refresh until you press Ctrl-C. In a pipe, or with `-o json`, raptor
/// prints one sample.
///
/// One busy core counts as 100% CPU. A value after a slash is the limit, and a dash means that the
/// value is unknown. The exit status is 3 if some members are unreachable.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor top                       Watch all members and tasks
  raptor top web-1                 Watch one member and its tasks
  raptor top shop                  Watch the tasks of one app
  raptor top --since 24h           Show the averages and peaks of the last day
  raptor top --since 1h -o json    Print every value recorded in the last hour")]
pub struct TopArguments {
    /// Show only this member or this app
    #[arg(value_name = "NODE|APP")]
    pub target: Option<String>,

    /// Show the history of this period, at most `24h`, instead of the current usage
    #[arg(long, value_name = "TIME", value_parser = display::parse_duration)]
    pub since: Option<Duration>,
}

pub async fn run(globals: &GlobalOptions, arguments: TopArguments) -> CommandResult<'_> {
    let connection = agent::open(globals).await?;
    let scope = Scope::find(&connection, arguments.target.as_deref()).await?;
    let shows_members = !matches!(scope, Scope::App(_));

    if let Some(period) = arguments.since {
        let history = usage::history(&connection, &scope, period).await?;
        return Ok(PastUsage { history, shows_members }.into());
    }

    let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    if io::stdout().is_terminal() && !is_dumb && !globals.format.is_json() {
        return refresh(globals, connection, &scope, shows_members).await;
    }

    let usage = usage::measure(&connection, &scope).await?;
    Ok(CurrentUsage { usage, shows_members }.into())
}

/// Redraws the screen until the user interrupts the command. Reconnects if the agent exits or
/// hangs.
async fn refresh<'a>(
    globals: &'a GlobalOptions,
    mut connection: Connection,
    scope: &Scope,
    shows_members: bool,
) -> CommandResult<'a> {
    loop {
        match timeout(MEASURE_TIMEOUT, usage::measure(&connection, scope)).await {
            Ok(Ok(usage)) => {
                let (rows, columns) = terminal::size();
                let screen = CurrentUsage { usage, shows_members }
                    .render_live_view(rows.into(), columns.into());
                output::print_raw(CLEAR_SCREEN)?;
                output::print(&screen)?;
            }
            Ok(Err(error)) if !error.is_agent_gone() => return Err(error.into()),
            Ok(Err(_)) | Err(_) => {
                // The old numbers must not look current while no member responds.
                output::print_raw(CLEAR_SCREEN)?;
                output::print(&format!(
                    "{} is not responding; reconnecting\n",
                    connection.status.name
                ))?;
                connection = agent::reopen(globals, &connection).await?;
            }
        }
        sleep(REFRESH_PAUSE).await;
    }
}
