//! `raptor upgrade`: replaces the raptor binary on all members in a rolling upgrade.

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use raptor_agent::upgrade::MIN_HEALTHY_TIME;
use raptor_client::display::parse_duration;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::upgrade::{
    MemberResult, UpgradeOptions, UpgradePlan, UpgradeResult, plan_cancellation, plan_upgrade,
};
use raptor_model::RELEASE_VERSION;
use raptor_model::display::format_duration;
use raptor_model::version::is_newer;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, ReportText, Table};

/// Upgrade raptor on all members, without stopping their tasks
///
/// Without `--to`, raptor installs the binary that you are running, or resumes an interrupted
/// upgrade.
///
/// One member of each CPU architecture is upgraded first, and the others follow in batches. If a
/// new agent does not become healthy, its member rolls back automatically and the upgrade stops.
/// Unreachable members catch up when they return.
///
/// The exit status is 1 if the upgrade stopped, and 3 if members were skipped.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor upgrade --dry-run     Show which members would be upgraded
  raptor upgrade --to 0.2.0    Upgrade to a signed release
  raptor upgrade --cancel      Cancel an unfinished upgrade

  # Upgrade to your own builds, with one file for each architecture
  raptor upgrade --to ./raptor-x86_64 --to ./raptor-aarch64-linux.tar.gz")]
pub struct UpgradeArguments {
    /// Version of a signed release, or a binary or release archive (repeat with one file for each
    /// architecture)
    #[arg(long, value_name = "VERSION|FILE")]
    pub to: Vec<String>,
    /// Number of members to upgrade at the same time
    /// [default: a quarter of the members, at most 10]
    #[arg(long, value_name = "N")]
    pub batch: Option<NonZeroUsize>,
    /// Time that a new agent has to become healthy before its member rolls back, from `10s` to `1h`
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// Cancel the upgrade, and leave each member on the version that it has now
    #[arg(long, conflicts_with_all = ["to", "batch", "timeout"])]
    pub cancel: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let range = MIN_HEALTHY_TIME * 2..=Duration::from_secs(3600);
    if range.contains(&timeout) {
        return Ok(timeout);
    }

    let least = format_duration(*range.start());
    let most = format_duration(*range.end());
    Err(format!("it must be between {least} and {most}"))
}

impl Report for UpgradePlan {
    fn text(&self, text: &mut ReportText) {
        for line in self.lines() {
            text.line(line);
        }
    }
}

impl Report for UpgradeResult {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Node", "Build", "Result"]);
        for MemberResult { name, build, result, reason } in &self.members {
            let reason = match reason {
                Some(reason) if *result != "failed" => format!(": {reason}"),
                _ => String::new(),
            };
            let build = if build.is_empty() { "-" } else { build };
            table.push([name.to_string(), build.to_owned(), format!("{result}{reason}")]);
        }
        text.push(table.render());
    }

    fn remarks(&self, text: &mut ReportText) {
        if let Some(error) = &self.error {
            let hint = "see `raptor agent logs NODE` for details; repeat the upgrade to try again, or run \
                 `raptor upgrade --cancel` to cancel it";
            return text.fail(
                CommandError::remote(format!("the upgrade has stopped at {error}")).with_hint(hint),
            );
        }
        if self.any_member_has("skipped") {
            text.note(
                "to upgrade a skipped machine over SSH, run `raptor slave USER@HOST` with the new version",
            );
        }
        if self.any_member_has("away") {
            text.note("unreachable members will upgrade when they are back");
        }
        if is_newer(&self.version, RELEASE_VERSION) {
            text.note(format!(
                "this command is still raptor {RELEASE_VERSION}; install {} here, too",
                self.version
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        match self.error {
            Some(_) => ExitStatus::FAILED,
            None if self.any_member_has("skipped") => ExitStatus::PARTIAL,
            None => ExitStatus::DONE,
        }
    }
}

pub async fn run(
    globals: &GlobalOptions,
    arguments: UpgradeArguments,
    interrupt: Interrupt,
) -> CommandResult<'_> {
    if arguments.cancel {
        return cancel(globals).await;
    }

    let options =
        UpgradeOptions { to: arguments.to, batch: arguments.batch, timeout: arguments.timeout };
    Ok(plan_upgrade(globals, options, interrupt).await?.into())
}

async fn cancel(globals: &GlobalOptions) -> CommandResult<'_> {
    let Some(change) = plan_cancellation(globals).await? else {
        globals.note("there is no upgrade to cancel");
        return Ok(Outcome::ENDED);
    };
    Ok(Outcome::change(change.plan, async move {
        change.perform.await?;
        globals
            .note("cancelled; members that have started to upgrade will finish, and the others keep their \
                 current version");
        Ok(Outcome::ENDED)
    }))
}
