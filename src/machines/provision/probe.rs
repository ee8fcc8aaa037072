//! Probes a machine before anything is changed: a script collects the facts, a pure parser reads them.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::Genesis;
use serde_json::Value;

use crate::provision::service::{InitSystem, files_of_every_kind};
use crate::ssh::InstallPaths;
use crate::ssh::quote::quote;

/// Limit for one value, in bytes. The agent's status is the longest.
const VALUE_LENGTH_MAX: usize = 64 * 1024;

/// A probe that takes longer points to a slow sudo.
const SLOW_LOOK: Duration = Duration::from_secs(4);

/// How the login user becomes root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privilege {
    /// The user is root.
    Root,
    /// With `sudo`, without a password.
    Sudo,
    /// With `sudo` and a password.
    SudoWithPassword,
    /// Not possible.
    None,
}

/// The facts about a machine.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent observation")]
pub struct HostFacts {
    /// Its host name.
    pub hostname: String,
    /// The login user.
    pub user: String,
    /// True if `/etc/hosts` has its name. Otherwise `sudo` asks a name server at each call.
    pub names_itself: bool,
    /// `Linux`.
    pub kernel: String,
    /// `x86_64`, as `uname -m` prints it.
    pub architecture: String,
    /// Its clock, in seconds since 1970.
    pub clock_s: Option<u64>,
    /// How the login user becomes root.
    pub privilege: Privilege,
    /// `ID` of os-release: `debian`.
    pub os_id: String,
    /// `ID_LIKE` of os-release, split into words.
    pub os_like: Vec<String>,
    /// `VERSION_ID` of os-release.
    pub os_version: String,
    /// `PRETTY_NAME` of os-release.
    pub os_name: String,
    /// `apt-get`, `dnf`, ...
    pub package_manager: Option<String>,
    pub init: InitSystem,
    /// Free bytes in the folder of raptor's program.
    pub free_bytes: Option<u64>,
    /// True if that folder is mounted with `noexec`.
    pub noexec: bool,
    /// Free bytes in the folder of the agent's state.
    pub state_free_bytes: Option<u64>,
    /// True if raptor's library folder exists.
    pub library_there: bool,
    /// True if the agent's home exists.
    pub home_there: bool,
    /// True if there is a file at the path of raptor's command.
    pub command_there: bool,
    /// True if a raptor service is installed.
    pub service_there: bool,
    /// The release that `current` points to.
    pub release: Option<String>,
    /// SHA-256 of the installed program.
    pub sha256: Option<String>,
    /// The status of the running agent.
    pub agent: Option<Value>,
    /// The cluster id in the machine's own file, unless the machine was evicted.
    pub membership: Option<String>,
}

/// The answer does not come from the probe script, or is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the machine's answer is incomplete or mixed with other output: {start:?}")]
pub struct ProbeError {
    /// The start of the answer.
    pub start: String,
}

/// The probe script. [`parse`] reads its output.
pub fn probe_script(layout: &InstallPaths) -> String {
    let services: Vec<String> = files_of_every_kind(layout);
    format!(
        "library={}\nhome={}\ncommand={}\nprogram={}\nservice_files={}\n{}",
        quote(&layout.library()),
        quote(&layout.home()),
        quote(&layout.command()),
        quote(&layout.program()),
        quote(&services.join(" ")),
        include_str!("probe.sh")
    )
}

/// Parses the output. Other lines, such as a login message, are ignored. Missing keys mean unknown.
///
/// # Errors
/// [`ProbeError`] when the first or the last line is missing.
pub fn parse(answer: &[u8]) -> Result<HostFacts, ProbeError> {
    let text = String::from_utf8_lossy(answer);
    let values: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key, value.trim()))
        .filter(|(_, value)| value.len() <= VALUE_LENGTH_MAX)
        .collect();
    let word = |key: &str| values.get(key).copied().unwrap_or_default();
    let text_of = |key: &str| word(key).chars().take(256).collect::<String>();
    let filled = |key: &str| Some(text_of(key)).filter(|value| !value.is_empty());
    let bytes_of = |key: &str| word(key).parse::<u64>().ok().map(|kib| kib.saturating_mul(1024));
    if word("raptor_probe") != "1" || word("end") != "1" {
        return Err(ProbeError { start: text.chars().take(200).collect() });
    }
    Ok(HostFacts {
        hostname: text_of("hostname"),
        user: text_of("user"),
        names_itself: word("names_itself") == "1",
        kernel: text_of("kernel"),
        architecture: text_of("architecture"),
        clock_s: word("clock_s").parse().ok(),
        privilege: match word("privilege") {
            "root" => Privilege::Root,
            "sudo" => Privilege::Sudo,
            "password" => Privilege::SudoWithPassword,
            _ => Privilege::None,
        },
        os_id: text_of("os_id"),
        os_like: word("os_like").split_whitespace().take(16).map(str::to_owned).collect(),
        os_version: text_of("os_version"),
        os_name: text_of("os_name"),
        package_manager: filled("package_manager"),
        init: match word("init") {
            "systemd" => InitSystem::Systemd,
            "openrc" => InitSystem::OpenRc,
            "runit" => InitSystem::Runit,
            _ => InitSystem::Other,
        },
        free_bytes: bytes_of("free_kib"),
        state_free_bytes: bytes_of("state_free_kib"),
        noexec: word("noexec") == "1",
        library_there: word("library_there") == "1",
        home_there: word("home_there") == "1",
        command_there: word("command_there") == "1",
        service_there: word("service_there") == "1",
        release: filled("release").filter(|release| !release.contains(['/', '\0'])),
        sha256: filled("sha256"),
        agent: serde_json::from_str(word("agent")).ok().filter(Value::is_object),
        membership: membership(word("membership")),
    })
}

/// The cluster id in the machine's own file, which is there even if no agent runs.
fn membership(file: &str) -> Option<String> {
    let file: Value = serde_json::from_str(file).ok()?;
    let genesis: Genesis = serde_json::from_value(file.get("genesis")?.clone()).ok()?;
    let is_evicted = file.get("evicted").and_then(Value::as_bool) == Some(true);
    (!is_evicted).then(|| genesis.cluster_id().to_string())
}

impl HostFacts {
    /// Explains a slow probe: sudo is slow on machines that cannot resolve their own name.
    pub fn slowness(&self, look: Duration) -> Option<String> {
        let is_slow = look >= SLOW_LOOK && !self.names_itself;
        is_slow.then(|| {
            let (name, seconds) = (&self.hostname, look.as_secs());
            format!(
                "sudo takes {seconds} s there, because /etc/hosts lacks the machine's name, {name}"
            )
        })
    }

    /// The id of the cluster that the machine is a member of.
    pub fn cluster(&self) -> Option<&str> {
        let running = self.agent.as_ref().and_then(|agent| agent.get("cluster_id")?.as_str());
        running.or(self.membership.as_deref())
    }

    /// The words that match a step's `when`.
    pub fn words(&self) -> Vec<&str> {
        let mut words = vec![self.os_id.as_str(), self.architecture.as_str(), self.init.as_str()];
        words.extend(self.os_like.iter().map(String::as_str));
        words.extend(self.package_manager.as_deref());
        words
    }
}
