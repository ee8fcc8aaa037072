//! The entry point of the `raptor` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    raptor::cli::main(std::env::args_os())
}
