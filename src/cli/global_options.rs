//! The global options with their defaults applied. Every command gets them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_machines::config::Home;
use raptor_machines::ssh::SudoAuth;
use raptor_machines::ssh::shell::quote;
use raptor_model::Name;
use serde_json::Value;

use crate::cli::arguments::GlobalArguments;
use crate::cli::connect::Endpoint;
use crate::cli::error::CliError;
use crate::cli::output::{OutputFormat, Style, print_message};

#[derive(Debug, Clone)]
pub struct GlobalOptions {
    pub home: PathBuf,
    /// The cluster that the user named. If none, the contexts decide.
    pub cluster: Option<Name>,
    /// The agent that the user named.
    pub connect: Option<Endpoint>,
    /// Configuration file to read instead of the home's.
    pub config_file: Option<PathBuf>,
    pub format: OutputFormat,
    pub verbosity: u8,
    pub quiet: bool,
    pub yes: bool,
    pub dry_run: bool,
    pub sudo: SudoAuth,
    /// The document of a cluster that is being restored.
    pub assumed_document: Option<Arc<Value>>,
}

impl GlobalOptions {
    pub fn new(global: GlobalArguments) -> Result<Self, CliError> {
        let format = global.format();
        let home = match global.home {
            Some(home) => {
                std::path::absolute(&home).map_err(|error| CliError::file("find", &home, &error))?
            }
            None => own_default_home().ok_or_else(|| {
                CliError::user("no home folder: neither XDG_STATE_HOME nor HOME is set")
                    .with_hint("choose one with --home DIR")
            })?,
        };
        let connect = global.connect.map(Endpoint::with_absolute_paths).transpose();
        let connect = connect
            .map_err(|error| CliError::usage(format!("--connect has an invalid path: {error}")))?;
        Ok(Self {
            home,
            cluster: global.cluster,
            connect,
            config_file: global.config,
            format,
            verbosity: global.verbose,
            quiet: global.quiet,
            yes: global.yes,
            dry_run: global.dry_run,
            sudo: SudoAuth::default(),
            assumed_document: None,
        })
    }

    /// These options for a login that the command can do without.
    #[must_use]
    pub fn without_sudo_prompt(&self) -> Self {
        Self { sudo: self.sudo.without_prompt(), ..self.clone() }
    }

    /// How a command line for the same cluster begins, in the environment of this one.
    pub fn command(&self) -> String {
        let usual = variable("RAPTOR_HOME").or_else(own_default_home);
        let home = (usual.as_ref() != Some(&self.home)).then(|| self.home.display().to_string());
        let options = [
            ("--home", home),
            ("--connect", self.connect.as_ref().map(ToString::to_string)),
            ("-c", self.cluster.as_ref().map(ToString::to_string)),
        ];
        let words = options
            .into_iter()
            .filter_map(|(name, value)| Some(format!(" {name} {}", quote(&value?))));
        format!("raptor{}", words.collect::<String>())
    }

    pub fn agent_socket(&self) -> PathBuf {
        Home::new(&self.home).socket_file()
    }

    pub fn known_hosts(&self) -> PathBuf {
        Home::new(&self.home).known_hosts_file()
    }

    pub fn mutable_config(&self) -> PathBuf {
        self.config_file.clone().unwrap_or_else(|| Home::new(&self.home).config_file())
    }

    pub fn detail(&self, text: &str) {
        if self.verbosity > 0 {
            print_message(text);
        }
    }

    pub fn style(&self) -> Style {
        Style { format: self.format, quiet: self.quiet }
    }

    /// Like [`Self::note`], for what programs learn from the JSON.
    pub fn note_for_people(&self, text: &str) {
        if !self.format.is_json() {
            self.note(text);
        }
    }

    /// Prints a message, unless `-q` was given.
    pub fn note(&self, text: &str) {
        if !self.quiet {
            print_message(text);
        }
    }
}

fn variable(key: &str) -> Option<PathBuf> {
    std::env::var_os(key).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn own_default_home() -> Option<PathBuf> {
    default_home(rustix::process::geteuid().is_root(), variable)
}

/// Default folder for raptor's state: the state folder of the XDG base directory specification. For
/// root, it is the folder of a machine's own agent.
fn default_home(root: bool, variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let absolute = |path: &PathBuf| path.is_absolute();
    if let Some(state) = variable("XDG_STATE_HOME").filter(absolute) {
        return Some(state.join("raptor"));
    }
    if root {
        return Some(Path::new("/var/lib/raptor").to_owned());
    }
    variable("HOME").filter(absolute).map(|home| home.join(".local/state/raptor"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_home_depends_on_the_environment_and_on_root() {
        let nothing = |_: &str| None;
        let home = |key: &str| (key == "HOME").then(|| PathBuf::from("/home/ann"));
        let state = |key: &str| (key == "XDG_STATE_HOME").then(|| PathBuf::from("/s"));
        let relative = |_: &str| Some(PathBuf::from("here"));
        let path = |text: &str| Some(PathBuf::from(text));
        assert_eq!(default_home(false, home), path("/home/ann/.local/state/raptor"));
        assert_eq!(default_home(true, home), path("/var/lib/raptor"));
        assert_eq!(default_home(true, state), path("/s/raptor"));
        assert_eq!(default_home(false, nothing), None);
        assert_eq!(default_home(false, relative), None);
    }
}
