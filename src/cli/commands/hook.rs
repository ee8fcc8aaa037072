//! `raptor hook`

use std::io::{IsTerminal, Read};

use clap::Args;
use raptor_agent::exec::{HookOutcome, HookRun, hooks};
use raptor_machines::config::Home;
use raptor_machines::config::error::nearest;
use raptor_model::{Hook, HookEvent};
use serde_json::{Value, json};

use crate::cli::commands::config::ConfigSource;
use crate::cli::configuration;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::{print, print_json, print_message, unless_closed};

/// Maximum size of the event on standard input, in bytes.
const PAYLOAD_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Run a hook on this machine now, or all hooks of an event
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor config set hooks.tell '{\"event\": \"cluster_change\", \"command\": \"cat >>/tmp/changes\"}'
  raptor hook tell
  raptor hook cluster_change
  echo '{\"event\": \"after_mesh\"}' | raptor hook after_mesh")]
pub struct HookArguments {
    /// Name of a hook or of an event: `after_start_instance`, `after_slave`, `after_mesh`,
    /// `after_assimilate`, `cluster_change`, `deployed`, `deploy_failed`, `task_failing`
    pub name: String,
}

/// Runs the hooks. Standard input describes the event.
///
/// # Errors
/// There is no hook and no event of that name.
pub async fn run(
    globals: &GlobalOptions,
    arguments: &HookArguments,
) -> Result<ExitStatus, CliError> {
    let document = ConfigSource::open(globals).await?.document;
    let all = configuration::loaded(globals, document.as_ref())?.config.hooks;
    let name = arguments.name.as_str();
    let event = HookEvent::ALL.into_iter().find(|event| event.name() == name);
    if event.is_none() && !all.contains_key(name) {
        let names = all.keys().map(String::as_str).chain(HookEvent::ALL.map(HookEvent::name));
        let error = CliError::user(format!("there is no hook and no event named {name}"));
        return Err(match nearest(name, names) {
            Some(nearest) => error.with_hint(format!("did you mean {nearest}?")),
            None => error,
        });
    }
    let meant = |(hook, it): &(&String, &Hook)| *hook == name || Some(it.event) == event;
    let chosen: Vec<_> = all.iter().filter(meant).collect();
    if globals.dry_run {
        let line = |(name, hook): &(&String, &Hook)| format!("{name}: {}\n", hook.command);
        let row = |(name, hook): &(&String, &Hook)| {
            json!({"hook": name, "event": hook.event, "predicate": hook.predicate,
                "command": hook.command})
        };
        let rows: Vec<Value> = chosen.iter().map(row).collect();
        globals.print_plan(&chosen.iter().map(line).collect::<String>(), &rows)?;
        return Ok(ExitStatus::DONE);
    }
    let given = payload()?;
    let home = Home::new(&globals.home);
    let mut runs = Vec::new();
    for (name, hook) in chosen {
        let payload = given.clone().unwrap_or_else(|| json!({"event": hook.event}));
        runs.push(hooks::run(name, hook, &payload, &home).await);
    }
    if globals.format.is_json() {
        unless_closed(print_json(&runs))?;
    } else {
        for run in &runs {
            match &run.outcome {
                HookOutcome::Skipped => print(&format!("{}{}: skipped\n", run.output, run.hook))?,
                HookOutcome::Done => print(&format!("{}{}: done\n", run.output, run.hook))?,
                HookOutcome::Failed { why } => {
                    print(&run.output)?;
                    print_message(&format!("error: hook {}: {why}", run.hook));
                }
            }
        }
    }
    Ok(exit_status(&runs))
}

fn exit_status(runs: &[HookRun]) -> ExitStatus {
    let has_failed = |run: &&HookRun| matches!(run.outcome, HookOutcome::Failed { .. });
    ExitStatus::of_failures(runs.iter().filter(has_failed).count(), runs.len())
}

/// The event from standard input; none if that is a terminal or empty.
fn payload() -> Result<Option<Value>, CliError> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Ok(None);
    }
    let mut text = String::new();
    let read = input.lock().take(PAYLOAD_SIZE_MAX).read_to_string(&mut text);
    read.map_err(|error| CliError::user(format!("standard input cannot be read: {error}")))?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    let value = serde_json::from_str(&text);
    value
        .map(Some)
        .map_err(|error| CliError::user(format!("standard input is not valid JSON: {error}")))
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
