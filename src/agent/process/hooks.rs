//! Runs hooks: first the predicate, then the command. Both get the event on standard input.

use std::time::Duration;

use raptor_machines::config::Home;
use raptor_model::{Hook, HookEvent, Hooks, MachineRecord, RequestId};
use serde::Serialize;
use serde_json::{Value, json};

use crate::process::program::{self, ProgramError, ProgramOutput};

/// Limit of output that is kept, in bytes. The rest is dropped.
const OUTPUT_LENGTH_MAX: usize = 64 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
pub enum HookOutcome {
    /// The predicate failed, so the command did not run.
    Skipped,
    Done,
    /// The command failed, or the predicate or the command could not run or took too long.
    Failed {
        why: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct HookRun {
    pub hook: String,
    #[serde(flatten)]
    pub outcome: HookOutcome,
    pub output: String,
}

/// A machine as hooks see it: its description and how to reach it.
pub fn machine(request_id: RequestId, record: &MachineRecord) -> Value {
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

/// Runs the `hooks` for `event` one after the other, with `payload` on standard input. `raptor` commands in
/// them use `home`.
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

/// Runs one hook. The caller reports the result.
pub async fn run(name: &str, hook: &Hook, payload: &Value, home: &Home) -> HookRun {
    let mut output = String::new();
    let outcome = carry_out(hook, payload, home, &mut output).await;
    HookRun { hook: name.to_owned(), outcome, output }
}

async fn carry_out(hook: &Hook, payload: &Value, home: &Home, output: &mut String) -> HookOutcome {
    if !hook.predicate.is_empty() {
        match shell(&hook.predicate, hook.timeout(), payload, home).await {
            Ok(ProgramOutput { status: 0, .. }) => {}
            Ok(_) => return HookOutcome::Skipped,
            Err(error) => return HookOutcome::Failed { why: format!("the predicate: {error}") },
        }
    }
    match shell(&hook.command, hook.timeout(), payload, home).await {
        Ok(ProgramOutput { status, text }) => {
            *output = text;
            let why = format!("it ended with exit status {status}");
            if status == 0 { HookOutcome::Done } else { HookOutcome::Failed { why } }
        }
        Err(error) => HookOutcome::Failed { why: error.to_string() },
    }
}

/// Runs a command line and returns its exit status and output.
async fn shell(
    text: &str,
    limit: Duration,
    payload: &Value,
    home: &Home,
) -> Result<ProgramOutput, ProgramError> {
    let input =
        program::readable(format!("{payload}\n").as_bytes()).map_err(ProgramError::Input)?;
    // Unlike the commands of `exec`, hooks get `RAPTOR_HOME` on installed members too.
    let mut argv = vec!["env".to_owned(), format!("RAPTOR_HOME={}", home.root().display())];
    argv.extend(program::path_with_raptor().map(|path| format!("PATH={}", path.display())));
    argv.extend(["sh", "-c", text].map(str::to_owned));
    program::output(&argv, input, limit, OUTPUT_LENGTH_MAX).await
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn outcome(predicate: &str, command: &str, timeout_ms: u64) -> HookRun {
        let (predicate, command) = (predicate.to_owned(), command.to_owned());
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
        let why = "it ended with exit status 3".to_owned();
        assert_eq!(
            (failed.outcome, failed.output.as_str()),
            (HookOutcome::Failed { why }, "said\n")
        );
        let HookOutcome::Failed { why } = outcome("", "sleep 600", 50).await.outcome else {
            panic!("it outlives its time");
        };
        assert!(why.contains("did not end within 50ms"), "{why}");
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
