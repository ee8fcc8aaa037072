//! Defines [`Session`], the context that all operations share.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raptor_api::transport::Transport;
use raptor_machines::config::Home;
use raptor_machines::infrastructure::{Infrastructure, RealInfrastructure};
use raptor_machines::ssh::SudoAuth;
use raptor_machines::ssh::shell::quote;
use raptor_model::{ClusterRecords, Name};

use crate::confirm::Consent;
use crate::connect::endpoint::Endpoint;
use crate::ui::{MessageKind, SilentUi, Ui};

/// The context of an operation: which cluster it acts on, with whose files, and how it talks to the
/// user. Clones are cheap.
#[derive(Clone)]
pub struct Session {
    /// The directory with the user's keys and known clusters.
    pub home: PathBuf,
    /// The cluster that the user named, or `None` for the current cluster in `contexts.json`.
    pub cluster: Option<Name>,
    /// The endpoint that the user gave with `--connect`, or `None` to search for an agent.
    pub connect: Option<Endpoint>,
    /// A configuration file to read instead of the one in `home`.
    pub config_file: Option<PathBuf>,
    /// Whether the user has agreed to all routine questions in advance.
    pub yes: bool,
    /// The kinds of risk that the user has accepted in advance, each with its flag.
    pub consents: BTreeSet<Consent>,
    /// Whether the caller only wants plans. Planning then has no side effects, but the caller must
    /// not perform a plan.
    pub dry_run: bool,
    /// How to get the password if `sudo` on a remote machine asks for one.
    pub sudo: SudoAuth,
    /// The document from a backup, which stands in for that of the cluster while a restore creates
    /// the cluster.
    pub assumed_document: Option<Arc<ClusterRecords>>,
    /// The user interface that shows messages and progress, and asks for confirmation.
    pub ui: Arc<dyn Ui>,
    /// The drivers and SSH connections with which machines are created and destroyed.
    pub infrastructure: Arc<dyn Infrastructure>,
    /// A transport that is used instead of Unix sockets. Only the simulation sets it.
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
    /// Returns a session for the current cluster of `home`, which shows nothing and cannot ask
    /// questions.
    pub fn new(home: impl Into<PathBuf>) -> Self {
        Self {
            home: home.into(),
            cluster: None,
            connect: None,
            config_file: None,
            yes: false,
            consents: BTreeSet::new(),
            dry_run: false,
            sudo: SudoAuth::default(),
            assumed_document: None,
            ui: Arc::new(SilentUi),
            infrastructure: Arc::new(RealInfrastructure),
            local_transport: None,
        }
    }

    /// Returns a copy of this session that never prompts for a sudo password, for logins that are
    /// optional.
    #[must_use]
    pub(crate) fn without_sudo_prompt(&self) -> Self {
        Self { sudo: self.sudo.without_prompt(), ..self.clone() }
    }

    /// Returns a copy of this session for background work, which shows only alerts and prompts.
    pub fn quiet(&self) -> Self {
        Self { ui: self.ui.quiet(), ..self.clone() }
    }

    /// Returns `raptor` followed by the options that select this session's cluster, as the start of
    /// a suggested command.
    pub fn command_prefix(&self) -> String {
        let usual_home = path_from_env("RAPTOR_HOME").or_else(default_home_of_current_user);

        let mut words = vec!["raptor".to_owned()];
        if usual_home.as_ref() != Some(&self.home) {
            words.push(format!("--home {}", quote(&self.home.display().to_string())));
        }
        if let Some(endpoint) = &self.connect {
            words.push(format!("--connect {}", quote(&endpoint.to_string())));
        }
        if let Some(cluster) = &self.cluster {
            words.push(format!("-c {}", quote(cluster.as_str())));
        }
        words.join(" ")
    }

    /// Returns the path of the socket of the agent in the home directory. The socket may not exist.
    pub fn agent_socket(&self) -> PathBuf {
        Home::new(&self.home).socket_file()
    }

    /// Returns the path of the file in which raptor stores SSH host keys.
    pub fn known_hosts_path(&self) -> PathBuf {
        Home::new(&self.home).known_hosts_file()
    }

    /// Returns the path of the user's configuration file: that of `--config`, or else
    /// `mutable_config.json`.
    pub fn mutable_config_path(&self) -> PathBuf {
        self.config_file.clone().unwrap_or_else(|| Home::new(&self.home).config_file())
    }

    /// Shows a diagnostic message, as a [`MessageKind::Detail`].
    pub fn detail(&self, text: &str) {
        self.ui.message(MessageKind::Detail, text);
    }

    /// Shows a message that scripts do not need, as a [`MessageKind::Remark`].
    pub fn remark(&self, text: &str) {
        self.ui.message(MessageKind::Remark, text);
    }

    /// Shows an ordinary message, as a [`MessageKind::Note`].
    pub fn note(&self, text: &str) {
        self.ui.message(MessageKind::Note, text);
    }

    /// Shows each warning as a note.
    pub fn warn_all(&self, warnings: &[impl fmt::Display]) {
        for warning in warnings {
            self.note(&format!("warning: {warning}"));
        }
    }

    /// Shows a message that even a quiet interface displays, as a [`MessageKind::Alert`].
    pub fn alert(&self, text: &str) {
        self.ui.message(MessageKind::Alert, text);
    }
}

/// Reads the environment variable `key` as a path. Returns `None` if it is unset or empty.
pub(crate) fn path_from_env(key: &str) -> Option<PathBuf> {
    std::env::var_os(key).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Returns raptor's default home directory for the current user, or `None` if the environment does
/// not determine one.
pub fn default_home_of_current_user() -> Option<PathBuf> {
    default_home(rustix::process::geteuid().is_root(), path_from_env)
}

/// Returns the default home directory, which follows the state directory of the XDG Base Directory
/// Specification. For root, the fallback is the home directory of the machine's own agent.
fn default_home(is_root: bool, variable: impl Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let absolute = |path: &PathBuf| path.is_absolute();
    if let Some(state) = variable("XDG_STATE_HOME").filter(absolute) {
        return Some(state.join("raptor"));
    }
    if is_root {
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
