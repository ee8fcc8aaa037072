//! Runs a command inside another program, without a terminal, signal handlers or sockets. The simulation in
//! `tests/sim` drives its agents this way.

use std::cell::RefCell;
use std::sync::Arc;

use clap::Parser as _;
use raptor_api::ApiClient;
use raptor_api::transport::Transport;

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

struct Embedding {
    agent: Arc<dyn Transport>,
    output: RefCell<Output>,
}

tokio::task_local! {
    static EMBEDDING: Embedding;
}

/// Runs the command line `words`, which begins with the binary's name. Every request for a unix socket goes to
/// `agent`. Dropping the future acts like `SIGKILL`.
pub async fn run(words: Vec<String>, agent: Arc<dyn Transport>) -> Output {
    let command = async {
        let result = match Arguments::try_parse_from(words) {
            Ok(arguments) => commands::run_embedded(arguments).await,
            Err(error) => Err(usage_error(&error)),
        };

        let mut output = EMBEDDING.with(|embedding| embedding.output.take());
        match result {
            Ok(status) => output.is_success = status == ExitStatus::DONE,
            Err(error) => output.stderr.push_str(&error.render(false)),
        }
        output
    };
    EMBEDDING.scope(Embedding { agent, output: RefCell::default() }, command).await
}

/// Returns the agent of an embedded command, and `None` in any other command.
pub(crate) fn client() -> Option<ApiClient> {
    EMBEDDING.try_with(|embedding| ApiClient::over(Arc::clone(&embedding.agent))).ok()
}

pub(crate) fn is_active() -> bool {
    EMBEDDING.try_with(|_| ()).is_ok()
}

/// Adds to the output of an embedded command. Returns `false` in any other command.
pub(crate) fn capture(write: impl FnOnce(&mut Output)) -> bool {
    EMBEDDING.try_with(|embedding| write(&mut embedding.output.borrow_mut())).is_ok()
}
