//! Runs the `post_start` and `pre_stop` commands of a task.

use std::process::Stdio;
use std::time::Duration;

use raptor_machines::program;
use raptor_machines::program::ProgramOutput;
use raptor_model::TaskPhase;
use raptor_model::service::LifecycleCommand;
use tokio::time::timeout;

use crate::tasks::known_task::KnownTask;
use crate::tasks::marker::TaskMarker;
use crate::tasks::runner::TaskRunner;

/// How long the commands wait for the task to be running. If it is not, they are skipped.
const POST_START_WAIT: Duration = Duration::from_secs(10);
const PRE_STOP_WAIT: Duration = Duration::from_secs(1);

/// The timeout of one `post_start` command. The deadline of a deploy usually expires long before.
const POST_START_TIMEOUT: Duration = Duration::from_hours(1);
const PRE_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The most bytes of a command's output that are kept.
const OUTPUT_MAX: usize = 4096;

/// The progress of a task's `post_start` commands. The task is ready only once they are done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PostStart {
    /// All commands have succeeded, or there are none.
    Done,
    Running,
    Failed {
        reason: String,
    },
}

impl PostStart {
    /// Returns why the commands keep their task from being ready, if they do.
    pub(crate) fn problem(&self) -> Option<&str> {
        match self {
            Self::Done => None,
            Self::Running => Some("its `post_start` command is running"),
            Self::Failed { reason } => Some(reason),
        }
    }
}

impl TaskRunner {
    /// Returns the `post_start` commands that an earlier agent has not seen succeed.
    pub(super) fn unfinished_post_start(&self) -> Vec<LifecycleCommand> {
        let task = self.task.borrow();
        match task.service() {
            Some(service) if task.post_start == PostStart::Running => service.post_start.clone(),
            _ => Vec::new(),
        }
    }

    /// Runs the `post_start` commands in order until one fails, and records the outcome.
    pub(super) async fn run_post_start(&self, commands: &[LifecycleCommand]) {
        if commands.is_empty() {
            return;
        }

        let mut outcome = PostStart::Done;
        if self.is_running_within(POST_START_WAIT).await {
            for command in commands {
                if let Err(cause) = self.run_hook(command, POST_START_TIMEOUT).await {
                    let reason = format!("its `post_start` command {cause}");
                    outcome = PostStart::Failed { reason };
                    break;
                }
            }
        }
        if outcome == PostStart::Done {
            TaskMarker::PostStart.clear(&self.context.preparer.home, &self.id);
        }
        self.update(|task| task.post_start = outcome);
        self.watch.request_listing();
    }

    /// Runs all `pre_stop` commands. A failure is only logged, because the task must stop anyway.
    pub(super) async fn run_pre_stop(&self, commands: &[LifecycleCommand]) {
        if commands.is_empty() || !self.is_running_within(PRE_STOP_WAIT).await {
            return;
        }
        for command in commands {
            if let Err(cause) = self.run_hook(command, PRE_STOP_TIMEOUT).await {
                tracing::warn!(task = %self.id, cause, "a pre_stop command failed");
            }
        }
    }

    async fn is_running_within(&self, limit: Duration) -> bool {
        let runs = |task: &KnownTask| (task.phase() == Some(&TaskPhase::Running)).then_some(());
        timeout(limit, self.wait_for(runs)).await.is_ok()
    }

    /// Runs `command` in the task. The error continues a sentence about the command.
    async fn run_hook(&self, command: &LifecycleCommand, limit: Duration) -> Result<(), String> {
        let argv = self.watch.runtime.lifecycle_command(&self.id, command);
        match program::run_and_capture(&argv, Stdio::null(), limit, OUTPUT_MAX).await {
            Ok(ProgramOutput { status: 0, .. }) => Ok(()),
            Ok(ProgramOutput { status, text }) => Err(match text.trim().lines().next_back() {
                Some(last_line) => format!("exited {status}: {last_line}"),
                None => format!("exited {status}"),
            }),
            Err(error) => Err(format!("failed: {error}")),
        }
    }
}
