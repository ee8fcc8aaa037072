//! `raptor version` and `completion`: about the program itself. They read and write no state.

use clap::{Args, CommandFactory};
use clap_complete::Shell;
use raptor_api::API_VERSION;
use raptor_client::error::{CommandError, ExitStatus};
use serde::Serialize;

use crate::cli::arguments::Arguments;
use crate::cli::output::{Report, Text, print};

/// Print the version
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor version
  raptor version -o json")]
pub struct VersionArguments {}

#[derive(Debug, Serialize)]
pub struct Version {
    #[serde(skip_serializing_if = "Option::is_none")]
    git: Option<&'static str>,
    name: &'static str,
    protocol: u32,
    target: String,
    version: &'static str,
}

impl Version {
    pub fn own() -> Self {
        Self {
            git: option_env!("RAPTOR_GIT"),
            name: "raptor",
            protocol: API_VERSION,
            target: target(),
            version: env!("CARGO_PKG_VERSION"),
        }
    }
}

impl Report for Version {
    fn text(&self, text: &mut Text) {
        text.line(format!("raptor {} ({})", self.version, self.target));
    }
}

fn target() -> String {
    let libc = match (cfg!(target_env = "musl"), cfg!(target_env = "gnu")) {
        (true, _) => "-musl",
        (_, true) => "-gnu",
        _ => "",
    };
    format!("{}-{}{libc}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Print a completion script for a shell
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  source <(raptor completion bash)
  raptor completion fish > ~/.config/fish/completions/raptor.fish")]
pub struct CompletionArguments {
    /// Shell
    pub shell: Shell,
}

/// Prints the script. Reads and writes no state.
pub fn completion(arguments: &CompletionArguments) -> Result<ExitStatus, CommandError> {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut Arguments::command(), "raptor", &mut script);
    print(&String::from_utf8_lossy(&script))?;
    Ok(ExitStatus::DONE)
}
