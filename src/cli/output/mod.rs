//! Prints results on standard output, and everything else on standard error.

use std::io::{self, Write};

use clap::ValueEnum;
use serde::Serialize;

use crate::cli::error::{CliError, ErrorKind};

pub mod duration;
pub mod exec;
pub mod members;
pub mod mesh;
pub mod progress;
pub mod table;

pub use exec::{ExecPrinter, OutputText};
pub use table::Table;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum OutputFormat {
    /// For people
    #[default]
    Table,
    /// For people, with more columns
    Wide,
    /// For programs
    Json,
}

impl OutputFormat {
    /// True if programs read this format.
    pub fn is_json(self) -> bool {
        self == Self::Json
    }
}

/// Writes a line to standard error. Ignores errors, because nobody could read them.
pub fn print_message(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Ignores that the reader is gone, where the exit status tells more than the output.
///
/// # Errors
/// Printing failed for another reason.
pub fn unless_closed(printed: Result<(), CliError>) -> Result<(), CliError> {
    printed.or_else(|error| if error.kind() == ErrorKind::ClosedPipe { Ok(()) } else { Err(error) })
}

/// Prints one JSON document.
///
/// # Errors
/// Standard output is closed.
pub fn print_json(value: &impl Serialize) -> Result<(), CliError> {
    let mut text = serde_json::to_string_pretty(value)
        .map_err(|error| CliError::bug(format!("the result cannot be written as JSON: {error}")))?;
    text.push('\n');
    print(&text)
}

/// Prints text without changes.
///
/// # Errors
/// Standard output is closed.
pub fn print(text: &str) -> Result<(), CliError> {
    let mut output = io::stdout().lock();
    output.write_all(text.as_bytes())?;
    output.flush()?;
    Ok(())
}
