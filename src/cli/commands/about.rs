//! `raptor version` and `raptor completion`, which describe the binary itself and touch no state.

use clap::{Args, CommandFactory};
use clap_complete::Shell;
use raptor_api::API_VERSION;
use raptor_client::error::{CommandError, ExitStatus};
use serde::Serialize;

use crate::cli::arguments::Arguments;
use crate::cli::output::{Report, ReportText, print};

/// Print the version of raptor
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor version            Print the version and the platform
  raptor version -o json    Also print the protocol version")]
pub struct VersionArguments {}

/// The version and build details of a raptor binary.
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
    fn text(&self, text: &mut ReportText) {
        text.line(format!("raptor {} ({})", self.version, self.target));
    }
}

/// Returns the platform that this binary was built for, such as `x86_64-linux-musl`.
fn target() -> String {
    let libc = match (cfg!(target_env = "musl"), cfg!(target_env = "gnu")) {
        (true, _) => "-musl",
        (_, true) => "-gnu",
        _ => "",
    };
    format!("{}-{}{libc}", std::env::consts::ARCH, std::env::consts::OS)
}

/// Generate a shell completion script
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  source <(raptor completion bash)    Enable tab completion in the current bash session
  raptor completion fish > ~/.config/fish/completions/raptor.fish")]
pub struct CompletionArguments {
    /// Shell to generate the script for
    pub shell: Shell,
}

/// Prints the completion script for the chosen shell.
pub fn print_completion_script(
    arguments: &CompletionArguments,
) -> Result<ExitStatus, CommandError> {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut Arguments::command(), "raptor", &mut script);
    print(&String::from_utf8_lossy(&script))?;
    Ok(ExitStatus::DONE)
}
