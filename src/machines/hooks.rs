//! Runs hooks: first the predicate, then the command. Both receive the event as JSON on standard
//! input.

use std::time::Duration;

use raptor_model::{Hook, HookEvent, Hooks, MachineRecord, RequestId};
use serde::Serialize;
use serde_json::{Value, json};

use crate::config::Home;
use crate::program::{self, ProgramError, ProgramOutput};

/// The most bytes of a hook's output that are kept. The rest is dropped.
const OUTPUT_LENGTH_MAX: usize = 64 * 1024;

/// The result of running a hook's predicate and command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum HookOutcome {
    /// The predicate failed, so the command did not run.
    Skipped,
    /// The command exited with status 0.
    Done,
    /// The command failed, or the predicate or the command could not be started or timed out.
    Failed {
        /// A description of the failure, for users.
        why: String,
    },
}

/// The result and the output of one execution of a hook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HookRun {
    /// The name of the hook in the configuration.
    pub hook: String,
    /// Whether the command ran, and whether it succeeded.
    #[serde(flatten)]
    pub outcome: HookOutcome,
    /// The first 64 KiB of the command's standard output and standard error. This is empty after a
    /// timeout.
    pub output: String,
}

/// Returns the JSON object that describes a machine to a hook, including how to reach the machine.
pub fn machine_payload(request_id: RequestId, record: &MachineRecord) -> Value {
    json!({
        "request_id": request_id,
        "name": record.name,
        "compute_type": record.compute_type,
        "server_type": record.server_type,
        "labels": record.labels,
        "node": record.node,
        "address": record.node.map(|node| node.address()),
        "access": record.access,
    })
}

/// Runs those of `hooks` that are for `event` one after the other, and logs their results. Each
/// hook receives `payload` on standard input, and `raptor` commands in a hook use the home
/// directory `home`.
pub async fn run_all(
    hooks: &Hooks,
    event: HookEvent,
    payload: &Value,
    home: &Home,
) -> Vec<HookRun> {
    let mut runs = Vec::new();
    for (name, hook) in hooks.iter().filter(|(_, hook)| hook.event == event) {
        let run = run(name, hook, payload, home).await;
        let output = run.output.trim();
        match &run.outcome {
            HookOutcome::Skipped => {
                tracing::debug!(hook = name, "hook skipped: its predicate failed");
            }
            HookOutcome::Done => tracing::info!(hook = name, output, "hook done"),
            HookOutcome::Failed { why } => tracing::warn!(hook = name, why, output, "hook failed"),
        }
        runs.push(run);
    }
    runs
}

/// Runs one hook with `payload` on standard input. Unlike [`run_all`], this does not log the
/// result.
pub async fn run(name: &str, hook: &Hook, payload: &Value, home: &Home) -> HookRun {
    let mut output = String::new();
    let outcome = run_predicate_and_command(hook, payload, home, &mut output).await;
    HookRun { hook: name.to_owned(), outcome, output }
}

async fn run_predicate_and_command(
    hook: &Hook,
    payload: &Value,
    home: &Home,
    output: &mut String,
) -> HookOutcome {
    if !hook.predicate.is_empty() {
        match run_shell(&hook.predicate, hook.timeout(), payload, home).await {
            Ok(ProgramOutput { status: 0, .. }) => {}
            Ok(_) => return HookOutcome::Skipped,
            Err(error) => return HookOutcome::Failed { why: format!("the predicate: {error}") },
        }
    }

    match run_shell(&hook.command, hook.timeout(), payload, home).await {
        Ok(ProgramOutput { status, text }) => {
            *output = text;
            let why = format!("it exited with status {status}");
            if status == 0 { HookOutcome::Done } else { HookOutcome::Failed { why } }
        }
        Err(error) => HookOutcome::Failed { why: error.to_string() },
    }
}

/// Runs a shell command with `payload` on standard input, and returns its exit status and output.
async fn run_shell(
    command_line: &str,
    limit: Duration,
    payload: &Value,
    home: &Home,
) -> Result<ProgramOutput, ProgramError> {
    let input =
        program::stdin_from(format!("{payload}\n").as_bytes()).map_err(ProgramError::Input)?;

    // Unlike the commands of `exec`, hooks get `RAPTOR_HOME` on installed members too.
    let mut argv = vec!["env".to_owned(), format!("RAPTOR_HOME={}", home.root().display())];
    if let Some(path) = program::path_with_raptor() {
        argv.push(format!("PATH={}", path.display()));
    }
    argv.extend(["sh", "-c", command_line].map(str::to_owned));
    program::run_and_capture(&argv, input, limit, OUTPUT_LENGTH_MAX).await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn outcome(predicate: &str, command: &str, timeout_ms: u64) -> HookRun {
        let predicate = predicate.to_owned();
        let command = command.to_owned();
        let hook = Hook { predicate, command, timeout_ms, ..Hook::default() };
        run("it", &hook, &json!({"event": "cluster_change"}), &Home::new("/h")).await
    }

    #[tokio::test]
    async fn hook_command_gets_the_event_as_input_and_raptor_home() {
        let run = outcome("grep -q cluster_change", "cat; echo \"$RAPTOR_HOME\"", 60_000).await;
        assert_eq!(run.outcome, HookOutcome::Done);
        assert_eq!(run.output, "{\"event\":\"cluster_change\"}\n/h\n");
        // A command may ignore its input.
        assert_eq!(outcome("", "true", 60_000).await.outcome, HookOutcome::Done);
    }

    #[tokio::test]
    async fn hook_runs_only_if_its_predicate_succeeds_and_failures_are_reported() {
        assert_eq!(outcome("false", "echo never", 60_000).await.outcome, HookOutcome::Skipped);
        let failed = outcome("", "echo said; exit 3", 60_000).await;
        let why = "it exited with status 3".to_owned();
        assert_eq!(
            (failed.outcome, failed.output.as_str()),
            (HookOutcome::Failed { why }, "said\n")
        );
        let HookOutcome::Failed { why } = outcome("", "sleep 600", 50).await.outcome else {
            panic!("it outlives its time");
        };
        assert!(why.contains("did not finish within 50ms"), "{why}");
        let HookOutcome::Failed { why } = outcome("sleep 600", "true", 50).await.outcome else {
            panic!("its predicate outlives its time");
        };
        assert!(why.starts_with("the predicate: "), "{why}");
    }

    #[tokio::test]
    async fn only_hooks_for_the_current_event_run() {
        let hook = |event| Hook { event, command: "true".to_owned(), ..Hook::default() };
        let hooks = Hooks::from([
            ("a".to_owned(), hook(HookEvent::AfterMesh)),
            ("b".to_owned(), hook(HookEvent::ClusterChange)),
        ]);
        let runs = run_all(&hooks, HookEvent::AfterMesh, &json!({}), &Home::new("/h")).await;
        assert_eq!(runs.into_iter().map(|run| run.hook).collect::<Vec<_>>(), ["a"]);
    }
}
