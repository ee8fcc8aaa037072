//! `raptor version`

use clap::Args;
use raptor_api::API_VERSION;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::output::{OutputFormat, print, print_json};

/// Print the version
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor version
  raptor version -o json")]
pub struct VersionArguments {}

/// Prints the version. Reads and writes no state.
///
/// # Errors
/// Standard output is closed.
pub fn run(format: OutputFormat) -> Result<ExitStatus, CliError> {
    let version = env!("CARGO_PKG_VERSION");
    if format.is_json() {
        let mut object = json!({
            "name": "raptor",
            "version": version,
            "protocol": API_VERSION,
            "target": target(),
        });
        if let Some(commit) = option_env!("RAPTOR_GIT") {
            object["git"] = commit.into();
        }
        print_json(&object)?;
    } else {
        print(&format!("raptor {version} ({})\n", target()))?;
    }
    Ok(ExitStatus::DONE)
}

/// The target triple, as far as it matters for copying the program.
fn target() -> String {
    let libc = if cfg!(target_env = "musl") { "musl" } else { "gnu" };
    format!("{}-{}-{libc}", std::env::consts::ARCH, std::env::consts::OS)
}
