//! `raptor module`: installs, lists and removes modules, and runs hooks.

use std::io::{IsTerminal, Read};

use clap::{Args, Subcommand};
use raptor_agent::process::hooks::{HookOutcome, HookRun};
use raptor_client::error::{CommandError, ExitStatus};
use raptor_client::settings::hooks::{self, PlannedHook};
use raptor_client::settings::modules::{self, ModuleRow};
use serde_json::Value;

use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{Report, Table, Text};

/// Install, list and remove modules, and run hooks
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor module install ./modules/web
  raptor module ls
  raptor module rm web
  raptor module hook cluster_change")]
pub enum ModuleCommand {
    #[command(flatten)]
    Store(StoreCommand),
    Hook(HookArguments),
}

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Install modules on the whole cluster: your own server types and compute types
    ///
    /// Modules are part of the cluster's configuration: every member gets them, including members that join
    /// later. An installed module does not change when its source changes.
    #[command(after_long_help = "Examples:
  raptor module install ./modules/web
  raptor module install web                        a folder of that name in the home's modules/
  raptor module install owner/repository@v1.2      from GitHub, at that tag
  raptor module install https://git.example.org/modules.git@4f2c91a")]
    Install {
        /// Folder, module name, OWNER/REPOSITORY or URL of a git repository, with @REVISION
        module: String,
    },
    /// List the installed modules
    #[command(after_long_help = "Examples:
  raptor module ls")]
    Ls,
    /// Remove a module; a bundled module with the same name is used again
    #[command(after_long_help = "Examples:
  raptor module rm web")]
    Rm {
        /// Module
        module: String,
    },
}

/// Short form of `raptor module install`, `ls` and `rm`
#[derive(Debug, Args)]
pub struct InstallShortArguments {
    /// What to install [default: list the installed modules]
    module: Option<String>,
    /// Remove the module
    #[arg(long, requires = "module")]
    remove: bool,
}

impl From<InstallShortArguments> for StoreCommand {
    fn from(InstallShortArguments { module, remove }: InstallShortArguments) -> Self {
        match module {
            Some(module) if remove => Self::Rm { module },
            Some(module) => Self::Install { module },
            None => Self::Ls,
        }
    }
}

pub async fn run(globals: &GlobalOptions, command: StoreCommand) -> CommandResult<'_> {
    match command {
        StoreCommand::Install { module } => Ok(modules::install(globals, &module).await?.into()),
        StoreCommand::Ls => Ok(modules::list(globals).await?.into()),
        StoreCommand::Rm { module } => Ok(modules::remove(globals, &module).await?.into()),
    }
}

impl Report for Vec<ModuleRow> {
    fn text(&self, text: &mut Text) {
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

/// Maximum size of the event on standard input, in bytes.
const PAYLOAD_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Run a hook on this machine now, or all hooks of an event
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor config set hooks.tell '{\"event\": \"cluster_change\", \"command\": \"cat >>/tmp/changes\"}'
  raptor module hook tell
  raptor module hook cluster_change
  echo '{\"event\": \"after_mesh\"}' | raptor module hook after_mesh")]
pub struct HookArguments {
    /// Name of a hook or of an event: `after_start_instance`, `after_slave`, `after_mesh`,
    /// `after_assimilate`, `cluster_change`, `deployed`, `deploy_failed`, `task_failing`
    pub name: String,
}

impl Report for Vec<PlannedHook> {
    fn text(&self, text: &mut Text) {
        for planned in self {
            text.line(format!("{}: {}", planned.hook, planned.command));
        }
    }
}

impl Report for Vec<HookRun> {
    fn text(&self, text: &mut Text) {
        for run in self {
            text.push(&run.output);
            match &run.outcome {
                HookOutcome::Skipped => text.line(format!("{}: skipped", run.hook)),
                HookOutcome::Done => text.line(format!("{}: done", run.hook)),
                HookOutcome::Failed { why } => {
                    text.message(format!("error: hook {}: {why}", run.hook));
                }
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        exit_status(self)
    }
}

pub async fn hook(globals: &GlobalOptions, arguments: HookArguments) -> CommandResult<'_> {
    Ok(hooks::plan(globals, &arguments.name, payload).await?.into())
}

fn exit_status(runs: &[HookRun]) -> ExitStatus {
    let has_failed = |run: &&HookRun| matches!(run.outcome, HookOutcome::Failed { .. });
    ExitStatus::of_failures(runs.iter().filter(has_failed).count(), runs.len())
}

/// The event from standard input; none if that is a terminal or empty.
fn payload() -> Result<Option<Value>, CommandError> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Ok(None);
    }
    let mut text = String::new();
    let read = input.lock().take(PAYLOAD_SIZE_MAX).read_to_string(&mut text);
    read.map_err(|error| CommandError::user(format!("standard input cannot be read: {error}")))?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    let value = serde_json::from_str(&text);
    value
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
