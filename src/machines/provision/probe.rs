//! Checks a machine before anything is changed on it. This module does no I/O.
//!
//! [`probe_script`] collects facts on the machine, [`parse`] reads them, and [`check_requirements`]
//! compares them with the requirements. [`elf_header`] tells which machines can run a binary
//! (System V ABI, "Object Files").

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use raptor_model::version::is_newer;
use raptor_model::{ClusterId, Genesis, RELEASE_VERSION, Timestamp};
use serde_json::Value;

use crate::binary;
use crate::provision::service::{InitSystem, all_service_files};
use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

/// The maximum length of one value in the probe's output, in bytes. The agent's status is the
/// longest value.
const VALUE_LENGTH_MAX: usize = 64 * 1024;

/// The duration of a probe from which sudo is suspected of being slow.
const SLOW_PROBE: Duration = Duration::from_secs(4);

/// The clock difference, in seconds, above which the user is warned.
const SKEW_WARNING_S: u64 = 30;

/// The minimum free space for the agent's document and log, in bytes.
const STATE_BYTES_MIN: u64 = 8 << 20;

/// How the login user can run commands as root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RootAccess {
    /// The login user is root.
    Root,
    /// sudo works without a password.
    Sudo,
    /// sudo needs a password.
    SudoWithPassword,
    /// The login user cannot become root.
    None,
}

/// The facts that the probe script has collected about a machine.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent observation")]
pub(crate) struct HostFacts {
    pub hostname: String,
    pub user: String,
    /// Whether `/etc/hosts` contains the machine's hostname. Otherwise `sudo` queries a name server
    /// at each call.
    pub has_hosts_entry: bool,
    /// The name of the kernel, such as `Linux`.
    pub kernel: String,
    /// The architecture as `uname -m` prints it, such as `x86_64`.
    pub architecture: String,
    /// The machine's clock in seconds since the Unix epoch, if known.
    pub clock_s: Option<u64>,
    pub privilege: RootAccess,
    /// The `ID` in os-release, such as `debian`.
    pub os_id: String,
    /// The `ID_LIKE` in os-release, split into words.
    pub os_like: Vec<String>,
    /// The `VERSION_ID` in os-release.
    pub os_version: String,
    /// The `PRETTY_NAME` in os-release.
    pub os_name: String,
    /// The command of the package manager, such as `apt-get` or `dnf`. `None` if no known one was
    /// found.
    pub package_manager: Option<String>,
    pub init: InitSystem,
    /// The free space for raptor's binaries in bytes, if known.
    pub free_bytes: Option<u64>,
    /// Whether the file system for raptor's binaries is mounted with `noexec`.
    pub noexec: bool,
    /// A directory that raptor needs and that is on a read-only file system, if there is one.
    pub read_only: Option<String>,
    /// The free space for the agent's state in bytes, if known.
    pub state_free_bytes: Option<u64>,
    /// Whether the directory for raptor's releases exists.
    pub has_library: bool,
    pub has_home: bool,
    /// Whether the agent's state directory exists. A home directory that holds only the machine's
    /// own settings has none.
    pub has_agent_directory: bool,
    /// Whether a file exists at the path of the `raptor` command.
    pub has_command: bool,
    pub has_service: bool,
    /// The name of the active release, or `None` if raptor is not installed.
    pub release: Option<String>,
    /// The SHA-256 of the installed binary in hexadecimal.
    pub sha256: Option<String>,
    /// The status of the running agent as JSON, or `None` if no agent responded.
    pub agent: Option<Value>,
    /// The cluster id in the machine's `agent.json`. `None` if there is none, or if the machine was
    /// evicted.
    pub membership: Option<String>,
}

/// The error when a machine's output does not come from the probe script, or is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the machine's response is incomplete or mixed with other output: {start:?}")]
pub struct ProbeError {
    /// The first 200 characters of the output.
    pub start: String,
}

/// Returns the script that collects the facts about a machine. [`parse`] reads its output.
pub(crate) fn probe_script(layout: &InstallPaths) -> String {
    let services: Vec<String> = all_service_files(layout);
    format!(
        "log={}\nlibrary={}\nhome={}\ncommand={}\nbinary={}\nservice_files={}\n{}",
        quote(&layout.provisioning_log()),
        quote(&layout.install_directory()),
        quote(&layout.home()),
        quote(&layout.command_symlink()),
        quote(&layout.active_binary()),
        quote(&services.join(" ")),
        include_str!("probe.sh")
    )
}

/// Parses the output of the probe script. Unrelated lines, such as a login message, are ignored,
/// and a missing key means that the fact is unknown.
pub(crate) fn parse(output: &[u8]) -> Result<HostFacts, ProbeError> {
    let text = String::from_utf8_lossy(output);
    let values: BTreeMap<&str, &str> = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(key, value)| (key, value.trim()))
        .filter(|(_, value)| value.len() <= VALUE_LENGTH_MAX)
        .collect();
    let word = |key: &str| values.get(key).copied().unwrap_or_default();
    let text_of = |key: &str| word(key).chars().take(256).collect::<String>();
    let non_empty = |key: &str| Some(text_of(key)).filter(|value| !value.is_empty());
    let bytes_of = |key: &str| word(key).parse::<u64>().ok().map(|kib| kib.saturating_mul(1024));

    if word("raptor_probe") != "1" || word("end") != "1" {
        return Err(ProbeError { start: text.chars().take(200).collect() });
    }

    Ok(HostFacts {
        hostname: text_of("hostname"),
        user: text_of("user"),
        has_hosts_entry: word("names_itself") == "1",
        kernel: text_of("kernel"),
        architecture: text_of("architecture"),
        clock_s: word("clock_s").parse().ok(),
        privilege: match word("privilege") {
            "root" => RootAccess::Root,
            "sudo" => RootAccess::Sudo,
            "password" => RootAccess::SudoWithPassword,
            _ => RootAccess::None,
        },
        os_id: text_of("os_id"),
        os_like: word("os_like").split_whitespace().take(16).map(str::to_owned).collect(),
        os_version: text_of("os_version"),
        os_name: text_of("os_name"),
        package_manager: non_empty("package_manager"),
        init: match word("init") {
            "systemd" => InitSystem::Systemd,
            "openrc" => InitSystem::OpenRc,
            "runit" => InitSystem::Runit,
            _ => InitSystem::Other,
        },
        free_bytes: bytes_of("free_kib"),
        state_free_bytes: bytes_of("state_free_kib"),
        noexec: word("noexec") == "1",
        read_only: non_empty("read_only"),
        has_library: word("library_there") == "1",
        has_home: word("home_there") == "1",
        has_agent_directory: word("agent_directory_there") == "1",
        has_command: word("command_there") == "1",
        has_service: word("service_there") == "1",
        release: non_empty("release").filter(|release| !release.contains(['/', '\0'])),
        sha256: non_empty("sha256"),
        agent: serde_json::from_str(word("agent")).ok().filter(Value::is_object),
        membership: membership(word("membership")),
    })
}

/// Returns the cluster id in the content of `agent.json`, which exists even if no agent runs.
/// Returns `None` for an evicted machine.
fn membership(file: &str) -> Option<String> {
    let file: Value = serde_json::from_str(file).ok()?;
    let genesis: Genesis = serde_json::from_value(file.get("genesis")?.clone()).ok()?;
    let is_evicted = file.get("evicted").and_then(Value::as_bool) == Some(true);
    if is_evicted {
        return None;
    }
    Some(genesis.cluster_id().to_string())
}

impl HostFacts {
    /// Returns an explanation for the user if the probe was slow and the machine cannot resolve its
    /// own name, which makes sudo slow.
    pub(crate) fn slow_sudo_hint(&self, took: Duration) -> Option<String> {
        if took < SLOW_PROBE || self.has_hosts_entry {
            return None;
        }

        let name = &self.hostname;
        let seconds = took.as_secs();
        Some(format!(
            "sudo takes {seconds} s there, because /etc/hosts lacks the machine's name, {name}"
        ))
    }

    /// Returns the id of the cluster that the machine belongs to, according to its agent or else
    /// its `agent.json`.
    pub fn cluster(&self) -> Option<&str> {
        let running = self.agent.as_ref().and_then(|agent| agent.get("cluster_id")?.as_str());
        running.or(self.membership.as_deref())
    }

    /// Returns the words that a step's `when` list can match on this machine.
    pub fn when_tags(&self) -> Vec<&str> {
        let mut tags = vec![self.os_id.as_str(), self.architecture.as_str(), self.init.as_str()];
        tags.extend(self.os_like.iter().map(String::as_str));
        if let Some(package_manager) = &self.package_manager {
            tags.push(package_manager);
        }
        tags
    }
}

/// The conditions that a machine must meet before it is provisioned.
#[derive(Debug, Clone)]
pub struct Requirements {
    /// The architecture of the raptor binary to install, or `None` to accept any machine.
    pub architecture: Option<String>,
    /// The minimum free space for the binary, in bytes.
    pub free_bytes: u64,
    /// The largest acceptable clock difference. It is limited because signatures and tickets
    /// contain times.
    pub clock_skew_max: Duration,
    /// The cluster that the machine joins. A machine that is a member of any other cluster is
    /// rejected. With `None`, a member of any cluster is rejected.
    pub cluster: Option<ClusterId>,
    /// Whether a sudo password for the login is available.
    pub has_sudo_password: bool,
    /// Whether to take the machine from another cluster, and to replace a newer version of raptor.
    pub force: bool,
}

/// A way in which a machine does not meet the [`Requirements`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostProblem {
    /// The login user is not root, and cannot use sudo.
    NoRoot { user: String },
    /// sudo needs a password, and none is available.
    SudoNeedsPassword { user: String },
    /// The kernel is not Linux.
    UnsupportedSystem { kernel: String },
    /// The raptor binary was built for the architecture `needed`, but the machine has `found`.
    UnsupportedArchitecture { found: String, needed: String },
    /// There is too little free space for the binary.
    DiskTooFull { free_bytes: u64, needed_bytes: u64 },
    /// There is too little free space for the agent's state.
    StateDiskTooFull { free_bytes: u64 },
    /// The file system for raptor's binaries is mounted with `noexec`.
    NoExec,
    /// A directory that raptor needs is on a read-only file system.
    ReadOnly { directory: String },
    /// The machine's clock differs from that of this host by `skew_s` seconds.
    ClockSkew {
        skew_s: u64,
        /// Whether the difference is too large to continue.
        is_fatal: bool,
    },
    /// The machine is a member of the cluster with this id.
    OtherCluster { cluster: String },
    /// The machine has a newer raptor, whose files this version may be unable to read.
    NewerRaptor { version: String },
}

impl HostProblem {
    /// Returns whether the machine can be used despite this problem.
    fn is_warning(&self) -> bool {
        matches!(self, Self::ClockSkew { is_fatal: false, .. })
    }

    /// Returns advice for the user on how to fix the problem.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::NoRoot { .. } => "log in as root, or install sudo and allow it for this user",
            Self::SudoNeedsPassword { .. } => {
                "add --ask-sudo-pass, or allow sudo without a password"
            }
            Self::UnsupportedSystem { .. } => {
                "use a Linux machine: raptor's agent only runs on Linux"
            }
            Self::UnsupportedArchitecture { .. } => {
                "run `raptor artefact add FILE` to add a raptor binary for that architecture"
            }
            Self::DiskTooFull { .. } => "free some space in /usr/local/lib",
            Self::StateDiskTooFull { .. } => "free some space in /var/lib",
            Self::NoExec => "mount /usr/local/lib without noexec",
            Self::ReadOnly { .. } => "make it writable, for example with `mount -o remount,rw`",
            Self::ClockSkew { .. } => {
                "set the machine's clock, for example with `timedatectl set-ntp true`"
            }
            Self::OtherCluster { .. } => {
                "pass --force to move it to this cluster, or run `raptor clean` on it"
            }
            Self::NewerRaptor { .. } => {
                "install that version on this computer, or pass --force to downgrade"
            }
        }
    }
}

impl fmt::Display for HostProblem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoRoot { user } => {
                write!(formatter, "{user} is not root and there is no sudo")
            }
            Self::SudoNeedsPassword { user } => {
                write!(formatter, "sudo asks {user} for a password")
            }
            Self::UnsupportedSystem { kernel } => write!(formatter, "{kernel} is not supported"),
            Self::UnsupportedArchitecture { found, needed } => {
                write!(
                    formatter,
                    "the machine's architecture is {found}, but this raptor binary is for {needed}"
                )
            }
            Self::DiskTooFull { free_bytes, needed_bytes } => write!(
                formatter,
                "{} MiB are free, {} MiB are needed",
                free_bytes >> 20,
                needed_bytes.div_ceil(1 << 20)
            ),
            Self::StateDiskTooFull { free_bytes } => write!(
                formatter,
                "{} MiB are free in /var/lib, {} MiB are needed",
                free_bytes >> 20,
                STATE_BYTES_MIN >> 20
            ),
            Self::NoExec => formatter.write_str("binaries cannot be run from /usr/local/lib"),
            Self::ReadOnly { directory } => {
                write!(formatter, "{directory} is on a read-only file system")
            }
            Self::ClockSkew { skew_s, .. } => write!(formatter, "the clock is {skew_s} s off"),
            Self::OtherCluster { cluster } => {
                write!(formatter, "it is a member of another cluster ({cluster})")
            }
            Self::NewerRaptor { version } => {
                write!(formatter, "it has raptor {version}, which is newer than {RELEASE_VERSION}")
            }
        }
    }
}

/// Compares a machine with the requirements, and returns the warnings. If any problem is more than
/// a warning, returns all problems as the error.
///
/// `probed` is the period in which the probe ran, by this host's clock. A correct clock on the
/// machine has shown a time within it, however slow the login was.
pub(crate) fn check_requirements(
    facts: &HostFacts,
    needed: &Requirements,
    probed: &Range<Timestamp>,
) -> Result<Vec<HostProblem>, Vec<HostProblem>> {
    let mut problems = Vec::new();
    let user = || facts.user.clone();
    match facts.privilege {
        RootAccess::None => problems.push(HostProblem::NoRoot { user: user() }),
        RootAccess::SudoWithPassword if !needed.has_sudo_password => {
            problems.push(HostProblem::SudoNeedsPassword { user: user() });
        }
        _ => {}
    }

    if facts.kernel != "Linux" {
        problems.push(HostProblem::UnsupportedSystem { kernel: facts.kernel.clone() });
    }

    if let Some(free_bytes) = facts.free_bytes.filter(|free| *free < needed.free_bytes) {
        let needed_bytes = needed.free_bytes;
        problems.push(HostProblem::DiskTooFull { free_bytes, needed_bytes });
    }
    if let Some(free_bytes) = facts.state_free_bytes.filter(|free| *free < STATE_BYTES_MIN) {
        problems.push(HostProblem::StateDiskTooFull { free_bytes });
    }
    if facts.noexec {
        problems.push(HostProblem::NoExec);
    }
    if let Some(directory) = facts.read_only.clone() {
        problems.push(HostProblem::ReadOnly { directory });
    }

    let [start_s, end_s] = [probed.start, probed.end].map(|time| time.as_millis() / 1000);
    let skew_s =
        facts.clock_s.map(|clock| start_s.saturating_sub(clock).max(clock.saturating_sub(end_s)));
    let skew_max_s = needed.clock_skew_max.as_secs();
    if let Some(skew_s) = skew_s.filter(|skew| *skew > SKEW_WARNING_S.min(skew_max_s)) {
        problems.push(HostProblem::ClockSkew { skew_s, is_fatal: skew_s > skew_max_s });
    }

    if let Some(cluster) = facts.cluster() {
        let same = needed.cluster.is_some_and(|own| own.to_string() == cluster);
        if !same && !needed.force {
            problems.push(HostProblem::OtherCluster { cluster: cluster.to_owned() });
        }
    }

    let installed = facts.release.as_deref().and_then(|release| release.rsplit_once('-'));
    if let Some((version, _)) = installed.filter(|(version, _)| is_newer(version, RELEASE_VERSION))
        && needed.architecture.is_some()
        && !needed.force
    {
        problems.push(HostProblem::NewerRaptor { version: version.to_owned() });
    }

    // Check this last. The caller fixes it by fetching another binary, which is pointless for a
    // machine that is rejected anyway.
    if let Some(own) = &needed.architecture
        && own != binary::normalise_architecture(&facts.architecture)
        && problems.iter().all(HostProblem::is_warning)
    {
        let found = facts.architecture.clone();
        problems.push(HostProblem::UnsupportedArchitecture { found, needed: own.clone() });
    }

    if problems.iter().all(HostProblem::is_warning) { Ok(problems) } else { Err(problems) }
}

/// What the ELF header of a binary says about the machines that can run it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElfHeader {
    /// The architecture as [`binary::normalise_architecture`] names it, or `None` if it is unknown.
    pub architecture: Option<&'static str>,
    /// Whether the binary needs shared libraries.
    pub is_dynamic: bool,
}

/// The known values of the ELF field `e_machine`, with raptor's name for each architecture.
const ARCHITECTURES: [(u16, &str); 6] = [
    (21, "ppc64le"),
    (22, "s390x"),
    (40, "armv7"),
    (62, "x86_64"),
    (183, "aarch64"),
    (243, "riscv64"),
];

/// The `p_type` of the ELF segment that names the dynamic linker.
const PT_INTERP: u64 = 3;

/// Parses the ELF header of a binary. Returns `None` if `file` is not an ELF file, or is truncated.
pub(crate) fn elf_header(file: &[u8]) -> Option<ElfHeader> {
    let [0x7f, b'E', b'L', b'F', class @ (1 | 2), data @ (1 | 2)] = *file.first_chunk()? else {
        return None;
    };
    let is_64_bit = class == 2;
    let is_little_endian = data == 1;
    let read_integer = |offset: usize, length: usize| -> Option<u64> {
        let bytes = file.get(offset..offset.checked_add(length)?)?;
        let fold = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
        Some(if is_little_endian {
            bytes.iter().rev().fold(0, fold)
        } else {
            bytes.iter().fold(0, fold)
        })
    };

    // The offsets are those of `e_machine`, and of `e_phoff`, `e_phentsize` and `e_phnum`.
    let machine = read_integer(18, 2)?;
    let table_offset = if is_64_bit { read_integer(32, 8)? } else { read_integer(28, 4)? };
    let entry_size = read_integer(if is_64_bit { 54 } else { 42 }, 2)?;
    let count = read_integer(if is_64_bit { 56 } else { 44 }, 2)?;

    let mut is_dynamic = false;
    for index in 0..count {
        let offset = table_offset.checked_add(index.checked_mul(entry_size)?)?;
        is_dynamic |= read_integer(usize::try_from(offset).ok()?, 4)? == PT_INTERP;
    }

    let known = ARCHITECTURES.iter().find(|(known, _)| u64::from(*known) == machine);
    Some(ElfHeader { architecture: known.map(|(_, name)| *name), is_dynamic })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elf_header_gives_the_architecture_and_other_files_are_rejected() {
        let own = std::fs::read("/proc/self/exe").unwrap();
        let read = elf_header(&own).unwrap();
        assert_eq!(read.architecture, Some(binary::normalise_architecture(std::env::consts::ARCH)));
        let mut other = own;
        other[18..20].copy_from_slice(&183u16.to_le_bytes());
        assert_eq!(elf_header(&other).unwrap().architecture, Some("aarch64"));
        other[18..20].copy_from_slice(&9u16.to_le_bytes());
        assert_eq!(elf_header(&other).unwrap().architecture, None);
        assert_eq!(elf_header(b"#!/bin/sh\n"), None);
        assert_eq!(elf_header(&other[..40]), None);
    }

    #[test]
    fn binary_with_an_interpreter_is_recognised_as_dynamic() {
        let shell = std::fs::read("/bin/sh").unwrap();
        assert!(elf_header(&shell).is_none_or(|header| header.is_dynamic));
    }

    #[test]
    fn arbitrary_elf_headers_never_panic() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let _ = elf_header(bytes);
            let _ = elf_header(&[&b"\x7fELF\x02\x01"[..], bytes].concat());
        });
    }
}
