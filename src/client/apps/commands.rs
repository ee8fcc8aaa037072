//! Sends the commands that change an app. The agent checks each command, and composes the changes of
//! the document.

use raptor_api::request::PreviewCommand;
use raptor_api::{ApiClient, WriteRequest};
use raptor_model::{AppName, Attempt};
use raptor_planner::services::commands::{AppChange, AppCommand};
use raptor_sys::clock::wall_clock;

use crate::error::CommandError;
use crate::journal::operator_name;

/// Returns the command with which this user makes `change` to `app` now.
pub(crate) fn new(app: &AppName, change: AppChange) -> AppCommand {
    AppCommand { app: app.to_owned(), by: operator_name(), at: wall_clock(), change }
}

/// Lets the agent check `command`, and returns the write that the command would make.
pub(crate) async fn preview(
    client: &ApiClient,
    command: &AppCommand,
) -> Result<WriteRequest, CommandError> {
    Ok(client.call(&PreviewCommand(command.clone())).await?)
}

/// Sends a deploy or a rollback, and returns the rollout that it has started.
pub(crate) async fn start_rollout(
    client: &ApiClient,
    command: &AppCommand,
) -> Result<Attempt, CommandError> {
    let receipt = client.call(command).await?;
    receipt.attempt.ok_or_else(|| CommandError::bug("the agent has started no rollout"))
}
