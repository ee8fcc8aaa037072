//! Runs the commands `post_start` and `pre_stop` of a service in its tasks.

use std::process::Stdio;
use std::time::Duration;

use raptor_model::service::LifecycleCommand;
use raptor_model::{TaskId, TaskPhase};
use raptor_runtime::TaskRuntime;

use crate::exec::process;

/// Longest time for one command.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time between two looks whether the task runs.
const START_INTERVAL: Duration = Duration::from_millis(50);

/// Output of a failed command that is logged, in bytes.
const OUTPUT_LENGTH_MAX: usize = 4096;

/// Runs the commands in the task, one after the other, if it runs within `patience`. One that fails is
/// logged and changes nothing else.
pub(super) async fn run(
    runtime: &dyn TaskRuntime,
    id: &TaskId,
    moment: &'static str,
    commands: &[LifecycleCommand],
    patience: Duration,
) {
    if commands.is_empty() || !is_running(runtime, id, patience).await {
        return;
    }
    for command in commands {
        let variables = command.environment.iter().map(|(key, value)| format!("{key}={value}"));
        let mut argv: Vec<String> = variables.collect();
        if !argv.is_empty() {
            argv.insert(0, "env".to_owned());
        }
        argv.extend(command.command.iter().cloned());
        let argv = runtime.exec_command(id, &argv, false);
        match process::output(&argv, Stdio::null(), TIMEOUT, OUTPUT_LENGTH_MAX).await {
            Ok((0, _)) => {}
            Ok((status, output)) => {
                tracing::warn!(task = %id, moment, status, output = output.trim(), "a command failed");
            }
            Err(error) => tracing::warn!(task = %id, moment, %error, "a command cannot run"),
        }
    }
}

/// Waits until the task runs, for at most `patience`.
async fn is_running(runtime: &dyn TaskRuntime, id: &TaskId, patience: Duration) -> bool {
    let wait = async {
        loop {
            let tasks = runtime.list().await.unwrap_or_default();
            if tasks.iter().any(|task| task.id == *id && task.phase == TaskPhase::Running) {
                return;
            }
            tokio::time::sleep(START_INTERVAL).await;
        }
    };
    tokio::time::timeout(patience, wait).await.is_ok()
}
