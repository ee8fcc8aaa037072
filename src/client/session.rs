//! The settings that all operations share.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::transport::Transport;
use raptor_machines::config::Home;
use raptor_machines::infrastructure::{Infrastructure, RealInfrastructure};
use raptor_machines::ssh::SudoAuth;
use raptor_machines::ssh::shell::quote;
use raptor_model::Name;
use serde_json::Value;

use crate::connect::endpoint::Endpoint;
use crate::ui::{MessageKind, SilentUi, Ui};

/// Which cluster an operation acts on, with whose files, and how it talks to the user. Clones are cheap.
#[derive(Clone)]
pub struct Session {
    /// The directory with the user's keys and known clusters.
    pub home: PathBuf,
    /// The cluster that the user named. Otherwise `contexts.json` decides.
    pub cluster: Option<Name>,
    /// The agent that the user named.
    pub connect: Option<Endpoint>,
    /// A configuration file to read instead of the one in `home`.
    pub config_file: Option<PathBuf>,
    /// Whether the user has agreed to all confirmations in advance.
    pub yes: bool,
    /// Whether the caller only wants plans. Planning then has no side effects, but the caller must not perform a plan.
    pub dry_run: bool,
    pub sudo: SudoAuth,
    /// The document of a cluster that is being restored.
    pub assumed_document: Option<Arc<Value>>,
    pub ui: Arc<dyn Ui>,
    /// Creates and destroys machines.
    pub infrastructure: Arc<dyn Infrastructure>,
    /// Receives every request for a unix socket instead of that socket. The simulation sets it.
    pub local_transport: Option<Arc<dyn Transport>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Session")
            .field("home", &self.home)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

impl Session {
    /// Returns a session for the current cluster of `home`, which shows nothing and cannot ask questions.
    pub fn new(home: impl Into<PathBuf>) -> Self {
        Self {
            home: home.into(),
            cluster: None,
            connect: None,
            config_file: None,
            yes: false,
            dry_run: false,
            sudo: SudoAuth::default(),
            assumed_document: None,
            ui: Arc::new(SilentUi),
            infrastructure: Arc::new(RealInfrastructure),
            local_transport: None,
        }
    }

    /// This session for a login that the command can do without.
    #[must_use]
    pub fn without_sudo_prompt(&self) -> Self {
        Self { sudo: self.sudo.without_prompt(), ..self.clone() }
    }

    /// Returns this session for background work, which shows only alerts and questions.
    pub fn quiet(&self) -> Self {
        Self { ui: self.ui.quiet(), ..self.clone() }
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

    /// Shows a [`MessageKind::Detail`].
    pub fn detail(&self, text: &str) {
        self.ui.message(MessageKind::Detail, text);
    }

    /// Shows a [`MessageKind::Remark`].
    pub fn remark(&self, text: &str) {
        self.ui.message(MessageKind::Remark, text);
    }

    /// Shows a [`MessageKind::Note`].
    pub fn note(&self, text: &str) {
        self.ui.message(MessageKind::Note, text);
    }

    /// Shows each warning as a note.
    pub fn warn_all(&self, warnings: &[impl fmt::Display]) {
        for warning in warnings {
            self.note(&format!("warning: {warning}"));
        }
    }

    /// Shows a [`MessageKind::Alert`].
    pub fn alert(&self, text: &str) {
        self.ui.message(MessageKind::Alert, text);
    }
}

pub fn variable(key: &str) -> Option<PathBuf> {
    std::env::var_os(key).filter(|value| !value.is_empty()).map(PathBuf::from)
}

pub fn own_default_home() -> Option<PathBuf> {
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
