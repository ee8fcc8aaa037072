//! `raptor module`: installs, lists and removes modules, and runs hooks.

use std::io::{IsTerminal, Read};

use clap::{Args, Subcommand};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::settings::hooks::{self, PlannedHook};
use raptor_client::settings::modules::{self, ModuleRow};
use raptor_machines::hooks::{HookOutcome, HookRun};
use serde_json::Value;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, ReportText, Table};

/// Manage modules and run hooks
///
/// A module extends raptor with your own server types and compute types. A hook is a shell command
/// that raptor runs when an event happens.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor module install ./modules/web    Install a module from a directory
  raptor module ls                       List the installed modules
  raptor module rm web                   Remove a module
  raptor module hook cluster_change      Run the hooks of an event now")]
pub enum ModuleCommand {
    #[command(flatten)]
    Store(ManageCommand),
    Hook(HookArguments),
}

#[derive(Debug, Subcommand)]
pub enum ManageCommand {
    /// Install a module in the cluster
    ///
    /// Modules are part of the cluster's configuration, so every member gets them, including
    /// members that join later. raptor stores a copy of the module, and later changes to the source
    /// do not affect that copy.
    #[command(after_long_help = "Examples:
  raptor module install ./modules/web            Install from a directory
  raptor module install web                      Install `modules/web` from raptor's home
  raptor module install owner/repository@v1.2    Install a tag from GitHub
  raptor module install https://git.example.org/modules.git@4f2c91a")]
    Install {
        /// Directory, module name, GitHub `OWNER/REPOSITORY` or Git URL (append `@REVISION` to
        /// choose a Git revision)
        module: String,
    },
    /// List the installed modules
    #[command(after_long_help = "Examples:
  raptor module ls")]
    Ls,
    /// Remove an installed module
    ///
    /// If raptor has a bundled module with the same name, that module takes effect again.
    #[command(after_long_help = "Examples:
  raptor module rm web")]
    Rm {
        /// Name of the module
        module: String,
    },
}

pub async fn run(globals: &GlobalOptions, command: ManageCommand) -> CommandResult<'_> {
    match command {
        ManageCommand::Install { module } => Ok(modules::install(globals, &module).await?.into()),
        ManageCommand::Ls => Ok(modules::list(globals).await?.into()),
        ManageCommand::Rm { module } => Ok(modules::remove(globals, &module).await?.into()),
    }
}

impl Report for Vec<ModuleRow> {
    fn text(&self, text: &mut ReportText) {
        let mut table = Table::new(["Module", "Kind", "Revision", "Sha256", "Source"]);
        for row in self {
            let [kind, revision, sha256, source] =
                [&row.kind, &row.revision, &row.sha256, &row.source]
                    .map(|cell| cell.as_deref().unwrap_or_default());
            table.push([
                &row.name,
                kind,
                &format!("{revision:.12}"),
                &format!("{sha256:.12}"),
                source,
            ]);
        }
        text.push(table.render());
    }
}

/// The maximum size of the event JSON that `module hook` reads from standard input, in bytes.
const PAYLOAD_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Run a hook on this machine now, for example to test it
///
/// Name a hook to run that hook, or name an event to run all of its hooks. To give the hooks your
/// own event data, pass JSON on standard input.
///
/// The events are `after_start_instance`, `after_slave`, `after_mesh`, `after_assimilate`,
/// `cluster_change`, `deployed`, `deploy_failed`, `task_failing`, `copy_late`, `user_event` and
/// `tick`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  # Define a hook named `log`, and run it
  raptor config set hooks.log '{\"event\": \"cluster_change\", \"command\": \"logger -t raptor\"}'
  raptor module hook log

  # Run all hooks of an event, without and with your own event data
  raptor module hook cluster_change
  echo '{\"event\": \"after_mesh\"}' | raptor module hook after_mesh")]
pub struct HookArguments {
    /// Name of a hook, or of an event such as `cluster_change`
    pub name: String,
}

impl Report for Vec<PlannedHook> {
    fn text(&self, text: &mut ReportText) {
        for planned in self {
            text.line(format!("{}: {}", planned.hook, planned.command));
        }
    }
}

impl Report for Vec<HookRun> {
    fn text(&self, text: &mut ReportText) {
        for run in self {
            text.push(&run.output);
            match &run.outcome {
                HookOutcome::Skipped => text.line(format!("{}: skipped", run.hook)),
                HookOutcome::Done => text.line(format!("{}: done", run.hook)),
                HookOutcome::Failed { why } => {
                    text.stderr_line(format!("error: hook {}: {why}", run.hook));
                }
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        exit_status(self)
    }
}

pub async fn run_hook(globals: &GlobalOptions, arguments: HookArguments) -> CommandResult<'_> {
    Ok(hooks::plan(globals, &arguments.name, read_payload).await?.into())
}

fn exit_status(runs: &[HookRun]) -> ExitStatus {
    let has_failed = |run: &&HookRun| matches!(run.outcome, HookOutcome::Failed { .. });
    ExitStatus::of_failures(runs.iter().filter(has_failed).count(), runs.len())
}

/// Reads the event JSON from standard input. Returns `None` if standard input is a terminal or is
/// empty.
fn read_payload() -> Result<Option<Value>, CommandError> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Ok(None);
    }

    let mut text = String::new();
    let read = input.lock().take(PAYLOAD_SIZE_MAX).read_to_string(&mut text);
    read.map_err(|error| CommandError::user(format!("cannot read standard input: {error}")))?;
    if text.trim().is_empty() {
        return Ok(None);
    }

    serde_json::from_str(&text)
        .map(Some)
        .map_err(|error| CommandError::user(format!("standard input is not valid JSON: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_status_is_partial_when_only_some_hooks_fail() {
        let run = |failed: bool| {
            let failure = HookOutcome::Failed { why: "no".to_owned() };
            let outcome = if failed { failure } else { HookOutcome::Done };
            HookRun { hook: "it".to_owned(), outcome, output: String::new() }
        };
        assert_eq!(exit_status(&[run(true)]), ExitStatus::FAILED);
        assert_eq!(exit_status(&[run(true), run(false)]), ExitStatus::PARTIAL);
        assert_eq!(exit_status(&[run(false)]), ExitStatus::DONE);
    }
}
