//! `raptor agent task`: the processes beside the tasks of the runtime `process`. The agent starts them.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use raptor_runtime::process;

use crate::cli::clone3_fallback;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;

/// A shell's exit status for a program that cannot be started.
const CANNOT_START: i32 = 127;

/// Run a process task of a service
#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// Supervise the task in this folder until it has ended
    Supervise(SuperviseArguments),
    /// Run a program with the environment of the task in this folder
    Exec(ExecArguments),
}

/// Options of `agent task supervise`.
#[derive(Debug, Args)]
pub struct SuperviseArguments {
    /// The task's folder
    pub folder: PathBuf,
}

/// Options of `agent task exec`.
#[derive(Debug, Args)]
pub struct ExecArguments {
    /// The task's folder
    pub folder: PathBuf,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    pub argv: Vec<String>,
}

/// Runs one of the commands. They need neither home nor configuration.
///
/// # Errors
/// The folder is damaged, or the program does not exist.
pub fn run(command: &TaskCommand) -> Result<ExitStatus, CliError> {
    match command {
        TaskCommand::Supervise(SuperviseArguments { folder }) => {
            clone3_fallback::enable()
                .and_then(|()| process::supervise(folder))
                .map_err(|error| CliError::file("supervise the task in", folder, &error))?;
            Ok(ExitStatus::DONE)
        }
        TaskCommand::Exec(ExecArguments { folder, argv }) => {
            let error = process::exec(folder, argv);
            Err(CliError::user(format!("cannot start {}: {error}", argv[0]))
                .with_exit_status(ExitStatus::of_program(CANNOT_START)))
        }
    }
}
