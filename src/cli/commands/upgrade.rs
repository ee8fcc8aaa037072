//! `raptor upgrade`

use std::num::NonZeroUsize;
use std::time::Duration;

use clap::Args;
use raptor_agent::upgrade::MIN_HEALTHY_TIME;
use raptor_client::display::{format_duration, parse_duration};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::interrupt::Interrupt;
use raptor_client::upgrade::{
    MemberResult, UpgradeOptions, UpgradePlan, UpgradeResult, plan_cancellation, plan_upgrade,
};
use raptor_model::BUILD;
use raptor_model::version::is_newer;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

/// Replace raptor on all members, while their tasks keep running
///
/// Without --to they get this program, or go on with an upgrade that was interrupted. One member of each
/// architecture goes first, and the others follow in batches. A member whose new agent is not healthy goes
/// back by itself, and the upgrade stops. One that is away catches up later.
///
/// The exit status is 1 if the upgrade has stopped, and 3 if members were skipped.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor upgrade --dry-run
  raptor upgrade --to 0.2.0
  raptor upgrade --to ./raptor-x86_64 --to ./raptor-aarch64-linux.tar.gz
  raptor upgrade --cancel")]
pub struct UpgradeArguments {
    /// A signed release, or a program or archive; repeat it with a file for each architecture
    #[arg(long, value_name = "VERSION|FILE")]
    pub to: Vec<String>,
    /// Members that upgrade at the same time [default: a quarter of them, at most 10]
    #[arg(long, value_name = "N")]
    pub batch: Option<NonZeroUsize>,
    /// Time for a new agent to become healthy, before its member goes back; 10s to 1h
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    pub timeout: Duration,
    /// End the upgrade; each member keeps the program that it has
    #[arg(long, conflicts_with_all = ["to", "batch", "timeout"])]
    pub cancel: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let (timeout, range) =
        (parse_duration(text)?, MIN_HEALTHY_TIME * 2..=Duration::from_secs(3600));
    let [least, most] = [*range.start(), *range.end()].map(format_duration);
    range
        .contains(&timeout)
        .then_some(timeout)
        .ok_or(format!("it must be between {least} and {most}"))
}

impl Report for UpgradePlan {
    fn text(&self, text: &mut Text) {
        self.lines().into_iter().for_each(|line| text.line(line));
    }
}

impl Report for UpgradeResult {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Node", "Build", "Result"]);
        for MemberResult { name, build, result, reason } in &self.members {
            let reason = reason.as_ref().filter(|_| *result != "failed");
            let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            let build = if build.is_empty() { "-" } else { build };
            table.push([name.to_string(), build.to_owned(), format!("{result}{reason}")]);
        }
        text.push(table.render());
    }

    fn remarks(&self, text: &mut Text) {
        if let Some(error) = &self.error {
            let hint = "`raptor agent logs NODE` says more; the same command tries again, and `raptor upgrade --cancel` gives it up";
            return text.fail(
                CommandError::remote(format!("the upgrade has stopped at {error}")).with_hint(hint),
            );
        }
        if self.has("skipped") {
            text.note(
                "`raptor slave USER@HOST`, run with the new version, upgrades a machine over SSH",
            );
        }
        if self.has("away") {
            text.note("members that are away catch up when they are back");
        }
        if is_newer(&self.version, BUILD) {
            text.note(format!(
                "this command is still raptor {BUILD}; install {} here, too",
                self.version
            ));
        }
    }

    fn exit_status(&self) -> ExitStatus {
        match self.error {
            Some(_) => ExitStatus::FAILED,
            None if self.has("skipped") => ExitStatus::PARTIAL,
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
        globals.note("there is no upgrade");
        return Ok(Outcome::ENDED);
    };
    Ok(Outcome::change(change.plan, async move {
        change.perform.await?;
        globals
            .note("cancelled; a member that has begun finishes, and the others keep their program");
        Ok(Outcome::ENDED)
    }))
}
