//! Stops agents.

use std::time::Duration;

use raptor_api::request::StopAgent;
use raptor_api::{AgentError, ApiClient, ClientError};
use raptor_machines::compute::{SupervisorRecord, local};
use raptor_machines::config::Home;
use raptor_model::shell::quote_for_hint;
use raptor_sys::wait::announce_if_slow;
use walkdir::WalkDir;

use crate::connect::agent;
use crate::error::{CommandError, ErrorKind};
use crate::session::Session;

/// How long an agent may take to exit after it was asked to stop.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The interval between two checks of whether a stopping agent has exited.
pub const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// Stops the agent of the session's home. Returns `false` if no agent was running.
///
/// # Errors
///
/// Fails if the agent does not stop in time, or if the user probably meant the `local` members.
pub async fn stop_session_agent(session: &Session, leave: bool) -> Result<bool, CommandError> {
    let home = &Home::new(&session.home);
    let was_running = local::is_running(home.root())
        || !matches!(
            ApiClient::new(&home.socket_file())?.status().await,
            Err(ClientError::Unreachable { .. })
        );
    stop_agent_in_home(home, leave).await?;
    if was_running {
        return Ok(true);
    }

    check_local_members(home)?;
    session.remark("no agent was running");
    Ok(false)
}

/// Fails if the user probably meant the running `local` members, each of which has its own home.
fn check_local_members(home: &Home) -> Result<(), CommandError> {
    if home.identity_file().exists() {
        return Ok(());
    }

    // The homes are `machines/CLUSTER_ID/NAME`.
    let entries =
        WalkDir::new(home.machines_directory()).min_depth(2).max_depth(2).sort_by_file_name();
    let mut homes = entries.into_iter().flatten().map(|entry| Home::new(entry.path()));
    let Some(member) = homes.find(|member| local::is_running(member.root())) else { return Ok(()) };

    let hint = format!(
        "to stop a member, run for example `raptor --home {} agent stop`",
        quote_for_hint(member.root().display())
    );
    Err(CommandError::user(
        "nothing was stopped, because each local member has its own home directory",
    )
    .with_hint(hint))
}

/// Stops the agent that the user named with `--connect`, and waits until it is unreachable.
///
/// # Errors
///
/// Fails if the agent does not respond, or does not stop in time.
pub async fn stop_connected_agent(session: &Session, leave: bool) -> Result<(), CommandError> {
    let client = agent::open(session).await?.client;
    match client.call(&StopAgent { leave }).await {
        Ok(()) | Err(ClientError::Disconnected { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let gone = async {
        // While the agent shuts down, it rejects requests.
        while matches!(client.status().await, Ok(_) | Err(ClientError::Rejected(_))) {
            tokio::time::sleep(STOP_INTERVAL).await;
        }
    };
    tokio::time::timeout(STOP_TIMEOUT, announce_if_slow("the agent to stop", gone))
        .await
        .map_err(|_| still_runs())
}

fn still_runs() -> CommandError {
    CommandError::remote(format!("the agent did not stop within {} s", STOP_TIMEOUT.as_secs()))
}

/// Stops the agent of `home`, and waits until it and its supervisor have exited. This also works
/// while the agent is starting or stopping, or its supervisor is about to restart it. Succeeds if
/// no agent is running.
pub(crate) async fn stop_agent_in_home(home: &Home, leave: bool) -> Result<(), CommandError> {
    let client = ApiClient::new(&home.socket_file())?;
    let supervisor = SupervisorRecord::read(home.root());
    match client.call(&StopAgent { leave }).await {
        Ok(()) | Err(ClientError::Disconnected { .. }) => {}
        // The supervisor of an agent that is already exiting could restart it.
        Err(ClientError::Unreachable { .. } | ClientError::Rejected(AgentError::Stopping)) => {
            let stopped = local::stop(home.root(), STOP_TIMEOUT).await;
            stopped.map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
        }
        Err(error) => return Err(error.into()),
    }

    let is_unreachable =
        async || matches!(client.status().await, Err(ClientError::Unreachable { .. }));
    let gone = async {
        while supervisor.is_some_and(|record| record.is_alive(home.root()))
            || !is_unreachable().await
        {
            tokio::time::sleep(STOP_INTERVAL).await;
        }
    };
    tokio::time::timeout(STOP_TIMEOUT, announce_if_slow("the agent to stop", gone))
        .await
        .map_err(|_| still_runs())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{Json, Router};
    use tokio::net::UnixListener;
    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn agent_that_is_already_stopping_counts_as_stopped_once_it_has_exited() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        std::fs::create_dir(home.agent_directory()).unwrap();
        let listener = UnixListener::bind(home.socket_file()).unwrap();

        // This agent rejects the first request, and then exits.
        let has_rejected = Arc::new(Notify::new());
        let exit = Arc::clone(&has_rejected);
        let router = Router::new().fallback(move || async move {
            has_rejected.notify_one();
            (AgentError::Stopping.status(), Json(AgentError::Stopping))
        });
        let agent = axum::serve(listener, router)
            .with_graceful_shutdown(async move { exit.notified().await });

        let (stopped, served) = tokio::join!(stop_agent_in_home(&home, false), agent.into_future());
        stopped.unwrap();
        served.unwrap();
    }
}
