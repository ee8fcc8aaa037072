//! `raptor notify`: manages the targets that are alerted about problems.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use raptor_api::notify::DeliveryResult;
use raptor_client::connect::agent;
use raptor_client::display::parse_duration;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::notify::{NotifyChange, PlannedNotifyChange, TargetRow, Targets, TestResult};
use raptor_model::Name;
use raptor_model::display::{format_duration, printable};
use raptor_model::notification::NotifyFormat;
use raptor_store::secrets::VALUE_SIZE_MAX;
use raptor_sys::clock::wall_clock;
use serde::Serialize;
use zeroize::Zeroizing;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};
use crate::cli::terminal;

/// Send alerts to ntfy, Slack, Discord or a webhook
///
/// The cluster sends a notification when a problem in `raptor status` has lasted for a minute, and
/// again when the problem is resolved. It also notifies you when a rule creates or destroys a
/// machine. If the member that sends the notifications fails, another full member takes over.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor notify add phone https://ntfy.sh/my-secret-topic    Send alerts to an ntfy topic
  raptor notify test                                         Send a test notification
  raptor notify mute 2h                                      Silence alerts for two hours")]
pub enum NotifyCommand {
    Add(AddArguments),
    /// List the notification targets, and any delivery failures
    #[command(after_long_help = "Examples:
  raptor notify ls")]
    Ls,
    /// Send a test notification from the cluster, even if notifications are muted
    #[command(after_long_help = "Examples:
  raptor notify test          Test all targets
  raptor notify test phone    Test one target")]
    Test {
        /// Name of the target [default: all targets]
        name: Option<Name>,
    },
    /// Remove a notification target and its stored URL
    #[command(after_long_help = "Examples:
  raptor notify rm phone")]
    Rm {
        /// Name of the target
        name: Name,
    },
    /// Silence notifications for a while, such as during maintenance
    ///
    /// Problems that still exist when the time is up are reported then. Heartbeats are not muted.
    #[command(after_long_help = "Examples:
  raptor notify mute 2h     Silence notifications for two hours
  raptor notify mute off    Turn notifications back on")]
    Mute {
        /// How long to mute, such as `30m`, `2h` or `1d`, or `off` to unmute
        #[arg(value_parser = parse_mute_duration)]
        duration: Duration,
    },
}

/// Add a notification target, or replace its URL
///
/// raptor stores the URL as the secret `notify-NAME`. A full member must be able to reach the URL,
/// but this host does not need to.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  # Send push notifications through ntfy
  raptor notify add phone https://ntfy.sh/my-secret-topic

  # Post to Slack, and read the webhook URL from a file
  raptor notify add team - --format slack < webhook-url.txt

  # Let an external monitor notice when the whole cluster is down
  raptor notify add watchdog https://hc-ping.com/UUID --heartbeat")]
pub struct AddArguments {
    /// Name of the target
    name: Name,

    /// Webhook URL, or `-` to read it from standard input and keep it out of your shell history
    url: String,

    /// Message format that the URL expects
    /// [default: detected for ntfy, Slack and Discord URLs, otherwise `json`]
    #[arg(long)]
    format: Option<MessageFormat>,

    /// Call the URL every minute instead of sending alerts, so that an external monitor notices
    /// when all machines are down
    #[arg(long, conflicts_with = "format")]
    heartbeat: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum MessageFormat {
    Ntfy,
    Slack,
    Discord,
    Json,
}

impl From<MessageFormat> for NotifyFormat {
    fn from(format: MessageFormat) -> Self {
        match format {
            MessageFormat::Ntfy => Self::Ntfy,
            MessageFormat::Slack => Self::Slack,
            MessageFormat::Discord => Self::Discord,
            MessageFormat::Json => Self::Json,
        }
    }
}

fn parse_mute_duration(text: &str) -> Result<Duration, String> {
    match text {
        "off" | "0" | "0s" => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}

pub async fn run(globals: &GlobalOptions, command: NotifyCommand) -> CommandResult<'_> {
    let targets = Targets::read(agent::open(globals).await?).await?;
    Ok(match command {
        NotifyCommand::Add(arguments) => {
            let next_step =
                format!("run `raptor notify test {}` to send a test message", arguments.name);
            outcome(add(globals, targets, arguments).await?, Some(next_step))
        }
        NotifyCommand::Ls => targets.list().await?.into(),
        NotifyCommand::Test { name } => targets.plan_test(name.as_ref())?.into(),
        NotifyCommand::Rm { name } => outcome(targets.plan_remove(globals, &name)?, None),
        NotifyCommand::Mute { duration } => outcome(targets.plan_mute(globals, duration)?, None),
    })
}

async fn add(
    globals: &GlobalOptions,
    targets: Targets,
    arguments: AddArguments,
) -> Result<PlannedNotifyChange<'_>, CommandError> {
    let AddArguments { name, url, format, heartbeat } = arguments;
    let url = if url == "-" {
        terminal::ask_secret_text(&format!("URL of {name}: "), VALUE_SIZE_MAX)?
    } else {
        Zeroizing::new(url)
    };
    let format = if heartbeat { Some(NotifyFormat::Heartbeat) } else { format.map(Into::into) };
    targets.plan_add(globals, &name, url, format).await
}

fn outcome(change: PlannedNotifyChange<'_>, next_step: Option<String>) -> Outcome<'_> {
    Outcome::change(change.plan, async move {
        Ok(TargetSaved { written: change.perform.await?.note, next_step }.into())
    })
}

#[derive(Debug, Serialize)]
struct TargetSaved {
    written: String,
    #[serde(skip)]
    next_step: Option<String>,
}

impl Report for TargetSaved {
    fn text(&self, text: &mut ReportText) {
        text.note(format!("saved for the whole cluster: {}", self.written));
        if let Some(next_step) = &self.next_step {
            text.note(next_step);
        }
    }
}

impl Report for NotifyChange {
    fn text(&self, text: &mut ReportText) {
        text.line(&self.note);
    }
}

impl Report for Vec<TargetRow> {
    fn text(&self, text: &mut ReportText) {
        if self.is_empty() {
            text.note(
                "there are no notification targets; add one with `raptor notify add NAME URL`",
            );
            return;
        }

        let now = wall_clock();
        let mut table = Table::new(["Target", "Format", "Last message", "Note"]);
        for row in self {
            let last_message =
                row.last_message_at.map(|time| format!("{} ago", format_duration(now.since(time))));
            let mute = row
                .muted_until
                .map(|until| format!("muted until {}", until.format_hour_and_minute(now)));
            let notes: Vec<String> = mute.into_iter().chain(row.failure.clone()).collect();
            table.push([
                row.name.clone(),
                row.format.to_string(),
                last_message.unwrap_or_default(),
                notes.join("; "),
            ]);
        }
        text.push(table.render());
    }
}

impl Report for Vec<TestResult> {
    fn text(&self, text: &mut ReportText) {
        for TestResult { target, result } in self {
            match result {
                DeliveryResult::Accepted { member } => {
                    text.line(format!("{target}: accepted the test from {member}"));
                }
                DeliveryResult::Failed(error) => {
                    text.line(printable(&format!("{target}: failed: {error}")));
                }
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        let has_failed = |test: &&TestResult| matches!(test.result, DeliveryResult::Failed(_));
        match self.iter().filter(has_failed).count() {
            0 => ExitStatus::DONE,
            failed if failed == self.len() => ExitStatus::FAILED,
            _ => ExitStatus::PARTIAL,
        }
    }
}
