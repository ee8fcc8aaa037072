//! Runs a command inside another process, without a terminal, signal handlers or sockets. The
//! simulation in `tests/sim` drives its agents this way.

use std::cell::RefCell;
use std::sync::Arc;

use clap::Parser as _;
use raptor_api::transport::Transport;
use raptor_client::error::{CommandError, ExitStatus};
use raptor_machines::infrastructure::Infrastructure;

use crate::cli::arguments::Arguments;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::capture::{EMBEDDING, EmbeddedIo};
use crate::cli::{commands, usage_error};

pub use crate::cli::output::capture::Output;

/// The stand-ins for the real system that an embedded command uses.
pub struct EmbeddedEnvironment {
    /// The transport that receives every request that would go to an agent's Unix socket.
    pub agent: Arc<dyn Transport>,
    /// The drivers and hosts through which the command creates and reaches machines.
    pub infrastructure: Arc<dyn Infrastructure>,
    /// The text that the command reads whenever it prompts for a secret.
    pub input: String,
}

/// Parses the command line `words`, which begins with the binary's name, and returns a future that
/// runs it. Dropping the future acts like `SIGKILL`.
///
/// # Errors
///
/// Fails if `words` is not a valid command line.
pub fn parse_and_run(
    words: Vec<String>,
    host: EmbeddedEnvironment,
) -> Result<impl Future<Output = Output>, CommandError> {
    let arguments = Arguments::try_parse_from(words).map_err(|error| usage_error(&error))?;

    let mut globals = GlobalOptions::new(arguments.global)?;
    globals.session.local_transport = Some(host.agent);
    globals.session.infrastructure = host.infrastructure;

    let command = async move {
        let result = commands::run_embedded(&globals, arguments.command).await;

        let mut output = EMBEDDING.with(|embedding| embedding.output.take());
        match result {
            Ok(status) => output.is_success = status == ExitStatus::DONE,
            Err(error) => output.stderr.push_str(&error.render(false)),
        }
        output
    };
    Ok(EMBEDDING.scope(EmbeddedIo { input: host.input, output: RefCell::default() }, command))
}
