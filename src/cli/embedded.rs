//! Runs a command inside another program, without a terminal, signal handlers or sockets. The simulation in
//! `tests/sim` drives its agents this way.

use std::cell::RefCell;
use std::sync::Arc;

use clap::Parser as _;
use raptor_api::ApiClient;
use raptor_api::transport::Transport;
use raptor_machines::infrastructure::{Infrastructure, RealInfrastructure};

use crate::cli::arguments::Arguments;
use crate::cli::error::ExitStatus;
use crate::cli::{commands, usage_error};

/// What a command would have given to its parent process.
#[derive(Debug, Clone, Default)]
pub struct Output {
    pub is_success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// What an embedded command gets instead of the real system.
pub struct CommandHost {
    /// Receives every request for a unix socket.
    pub agent: Arc<dyn Transport>,
    pub infrastructure: Arc<dyn Infrastructure>,
    /// The response to any question for a secret.
    pub input: String,
}

struct Embedding {
    host: CommandHost,
    output: RefCell<Output>,
}

tokio::task_local! {
    static EMBEDDING: Embedding;
}

/// Parses the command line `words`, which begins with the binary's name, and returns a future that runs it. Dropping
/// the future acts like `SIGKILL`.
///
/// # Errors
///
/// Returns the message for the user if `words` is not a valid command line.
pub fn command(
    words: Vec<String>,
    host: CommandHost,
) -> Result<impl Future<Output = Output>, String> {
    let arguments =
        Arguments::try_parse_from(words).map_err(|error| usage_error(&error).render(false))?;

    let command = async {
        let result = commands::run_embedded(arguments).await;

        let mut output = EMBEDDING.with(|embedding| embedding.output.take());
        match result {
            Ok(status) => output.is_success = status == ExitStatus::DONE,
            Err(error) => output.stderr.push_str(&error.render(false)),
        }
        output
    };
    Ok(EMBEDDING.scope(Embedding { host, output: RefCell::default() }, command))
}

/// Returns the agent of an embedded command, and `None` in any other command.
pub(crate) fn client() -> Option<ApiClient> {
    EMBEDDING.try_with(|embedding| ApiClient::over(Arc::clone(&embedding.host.agent))).ok()
}

/// Returns the real infrastructure unless the command is embedded.
pub(crate) fn infrastructure() -> Arc<dyn Infrastructure> {
    EMBEDDING
        .try_with(|embedding| Arc::clone(&embedding.host.infrastructure))
        .unwrap_or_else(|_| Arc::new(RealInfrastructure))
}

pub(crate) fn input() -> Option<String> {
    EMBEDDING.try_with(|embedding| embedding.host.input.clone()).ok()
}

pub(crate) fn is_active() -> bool {
    EMBEDDING.try_with(|_| ()).is_ok()
}

/// Adds to the output of an embedded command. Returns `false` in any other command.
pub(crate) fn capture(write: impl FnOnce(&mut Output)) -> bool {
    EMBEDDING.try_with(|embedding| write(&mut embedding.output.borrow_mut())).is_ok()
}
