//! Checks a machine before anything is changed: a script collects the facts, a parser reads them, and they
//! are compared with the requirements. Pure.
//!
//! The ELF header of a program says which machines can run it (System V ABI, "Object Files").

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use raptor_model::version::is_newer;
use raptor_model::{BUILD, ClusterId, Genesis, Timestamp};
use serde_json::Value;

use crate::program;
use crate::provision::service::{InitSystem, all_service_files};
use crate::ssh::InstallPaths;
use crate::ssh::shell::quote;

/// Limit for one value, in bytes. The agent's status is the longest.
const VALUE_LENGTH_MAX: usize = 64 * 1024;

/// A probe that takes longer points to a slow sudo.
const SLOW_PROBE: Duration = Duration::from_secs(4);

/// A larger clock difference, in seconds, causes a warning.
const SKEW_WARNING_S: u64 = 30;

/// Minimum free space for the agent's document and log, in bytes.
const STATE_BYTES_MIN: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privilege {
    Root,
    Sudo,
    /// With `sudo` and a password.
    SudoWithPassword,
    None,
}

#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent observation")]
pub struct HostFacts {
    pub hostname: String,
    pub user: String,
    /// True if `/etc/hosts` has its name. Otherwise `sudo` asks a name server at each call.
    pub names_itself: bool,
    /// `Linux`.
    pub kernel: String,
    /// `x86_64`, as `uname -m` prints it.
    pub architecture: String,
    /// Its clock, in seconds since 1970.
    pub clock_s: Option<u64>,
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
    pub noexec: bool,
    /// A folder that raptor needs, if it is on a read-only file system.
    pub read_only: Option<String>,
    /// Free bytes in the folder of the agent's state.
    pub state_free_bytes: Option<u64>,
    /// True if raptor's library folder exists.
    pub library_there: bool,
    pub home_there: bool,
    /// False also for a home that has only the machine's own settings.
    pub agent_folder_there: bool,
    /// True if there is a file at the path of raptor's command.
    pub command_there: bool,
    pub service_there: bool,
    pub release: Option<String>,
    /// SHA-256 of the installed program.
    pub sha256: Option<String>,
    pub agent: Option<Value>,
    /// The cluster id in the machine's own file, unless the machine was evicted.
    pub membership: Option<String>,
}

/// The answer does not come from the probe script, or is incomplete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the machine's answer is incomplete or mixed with other output: {start:?}")]
pub struct ProbeError {
    pub start: String,
}

/// The probe script. [`parse`] reads its output.
pub(crate) fn probe_script(layout: &InstallPaths) -> String {
    let services: Vec<String> = all_service_files(layout);
    format!(
        "log={}\nlibrary={}\nhome={}\ncommand={}\nprogram={}\nservice_files={}\n{}",
        quote(&layout.log()),
        quote(&layout.library()),
        quote(&layout.home()),
        quote(&layout.command()),
        quote(&layout.program()),
        quote(&services.join(" ")),
        include_str!("probe.sh")
    )
}

/// Parses the output. Other lines, such as a login message, are ignored. Missing keys mean unknown.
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
        read_only: filled("read_only"),
        library_there: word("library_there") == "1",
        home_there: word("home_there") == "1",
        agent_folder_there: word("agent_folder_there") == "1",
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
    pub(crate) fn slow_sudo_hint(&self, took: Duration) -> Option<String> {
        let is_slow = took >= SLOW_PROBE && !self.names_itself;
        is_slow.then(|| {
            let (name, seconds) = (&self.hostname, took.as_secs());
            format!(
                "sudo takes {seconds} s there, because /etc/hosts lacks the machine's name, {name}"
            )
        })
    }

    pub fn cluster(&self) -> Option<&str> {
        let running = self.agent.as_ref().and_then(|agent| agent.get("cluster_id")?.as_str());
        running.or(self.membership.as_deref())
    }

    pub fn tags(&self) -> Vec<&str> {
        let mut tags = vec![self.os_id.as_str(), self.architecture.as_str(), self.init.as_str()];
        tags.extend(self.os_like.iter().map(String::as_str));
        tags.extend(self.package_manager.as_deref());
        tags
    }
}

#[derive(Debug, Clone)]
pub struct Requirements {
    /// The architecture of raptor's program; `None` if any machine will do.
    pub architecture: Option<String>,
    /// Minimum free space for the program, in bytes.
    pub free_bytes: u64,
    pub now: Timestamp,
    /// A larger clock difference is refused, because signatures and tickets contain times.
    pub clock_skew_max: Duration,
    /// The cluster to join; `None` if the machine bootstraps one.
    pub cluster: Option<ClusterId>,
    pub has_sudo_password: bool,
    /// True to take the machine from another cluster, or to replace a newer raptor.
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostProblem {
    /// The login is not root and there is no sudo.
    NoRoot {
        user: String,
    },
    SudoNeedsPassword {
        user: String,
    },
    UnsupportedSystem {
        kernel: String,
    },
    UnsupportedArchitecture {
        found: String,
        needed: String,
    },
    DiskTooFull {
        free_bytes: u64,
        needed_bytes: u64,
    },
    StateFull {
        free_bytes: u64,
    },
    /// The file system for raptor's program is mounted with `noexec`.
    NoExec,
    ReadOnly {
        folder: String,
    },
    ClockSkew {
        skew_s: u64,
        /// True if the difference is too large to continue.
        is_refused: bool,
    },
    OtherCluster {
        cluster: String,
    },
    /// This program may not read what that one has written.
    NewerRaptor {
        version: String,
    },
}

impl HostProblem {
    /// True if the machine can be used anyway.
    fn is_warning(&self) -> bool {
        matches!(self, Self::ClockSkew { is_refused: false, .. })
    }

    pub fn hint(&self) -> &'static str {
        match self {
            Self::NoRoot { .. } => "log in as root, or install sudo and allow it for this user",
            Self::SudoNeedsPassword { .. } => {
                "add --ask-sudo-pass, or allow sudo without a password"
            }
            Self::UnsupportedSystem { .. } => "raptor's agent runs on Linux",
            Self::UnsupportedArchitecture { .. } => "`raptor artefact add FILE` adds raptor for it",
            Self::DiskTooFull { .. } => "free some space in /usr/local/lib",
            Self::StateFull { .. } => "free some space in /var/lib",
            Self::NoExec => "mount /usr/local/lib without noexec",
            Self::ReadOnly { .. } => "make it writable, for example with `mount -o remount,rw`",
            Self::ClockSkew { .. } => {
                "set the machine's clock, for example with `timedatectl set-ntp true`"
            }
            Self::OtherCluster { .. } => {
                "pass --force to move it to this cluster, or run `raptor clean` on it"
            }
            Self::NewerRaptor { .. } => {
                "install that version on this computer, or pass --force to go back"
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
                write!(formatter, "the machine is {found}, this raptor is for {needed}")
            }
            Self::DiskTooFull { free_bytes, needed_bytes } => write!(
                formatter,
                "{} MiB are free, {} MiB are needed",
                free_bytes >> 20,
                needed_bytes.div_ceil(1 << 20)
            ),
            Self::StateFull { free_bytes } => write!(
                formatter,
                "{} MiB are free in /var/lib, {} MiB are needed",
                free_bytes >> 20,
                STATE_BYTES_MIN >> 20
            ),
            Self::NoExec => formatter.write_str("programs cannot be run from /usr/local/lib"),
            Self::ReadOnly { folder } => {
                write!(formatter, "{folder} is on a read-only file system")
            }
            Self::ClockSkew { skew_s, .. } => write!(formatter, "the clock is {skew_s} s off"),
            Self::OtherCluster { cluster } => {
                write!(formatter, "it is a member of another cluster ({cluster})")
            }
            Self::NewerRaptor { version } => {
                write!(formatter, "it has raptor {version}, which is newer than {BUILD}")
            }
        }
    }
}

/// Compares a machine with the requirements and returns the warnings. If one problem is more than a warning,
/// the error has all of them.
pub fn check(
    probe: &HostFacts,
    needed: &Requirements,
) -> Result<Vec<HostProblem>, Vec<HostProblem>> {
    let mut problems = Vec::new();
    let user = || probe.user.clone();
    match probe.privilege {
        Privilege::None => problems.push(HostProblem::NoRoot { user: user() }),
        Privilege::SudoWithPassword if !needed.has_sudo_password => {
            problems.push(HostProblem::SudoNeedsPassword { user: user() });
        }
        _ => {}
    }
    if probe.kernel != "Linux" {
        problems.push(HostProblem::UnsupportedSystem { kernel: probe.kernel.clone() });
    }
    if let Some(free_bytes) = probe.free_bytes.filter(|free| *free < needed.free_bytes) {
        let needed_bytes = needed.free_bytes;
        problems.push(HostProblem::DiskTooFull { free_bytes, needed_bytes });
    }
    if let Some(free_bytes) = probe.state_free_bytes.filter(|free| *free < STATE_BYTES_MIN) {
        problems.push(HostProblem::StateFull { free_bytes });
    }
    if probe.noexec {
        problems.push(HostProblem::NoExec);
    }
    problems.extend(probe.read_only.clone().map(|folder| HostProblem::ReadOnly { folder }));
    let skew_s = probe.clock_s.map(|clock| clock.abs_diff(needed.now.as_millis() / 1000));
    let skew_max_s = needed.clock_skew_max.as_secs();
    if let Some(skew_s) = skew_s.filter(|skew| *skew > SKEW_WARNING_S.min(skew_max_s)) {
        problems.push(HostProblem::ClockSkew { skew_s, is_refused: skew_s > skew_max_s });
    }
    if let Some(cluster) = probe.cluster() {
        let same = needed.cluster.is_some_and(|own| own.to_string() == cluster);
        if !same && !needed.force {
            problems.push(HostProblem::OtherCluster { cluster: cluster.to_owned() });
        }
    }
    let installed = probe.release.as_deref().and_then(|release| release.rsplit_once('-'));
    if let Some((version, _)) = installed.filter(|(version, _)| is_newer(version, BUILD))
        && needed.architecture.is_some()
        && !needed.force
    {
        problems.push(HostProblem::NewerRaptor { version: version.to_owned() });
    }
    // Another program cures this, and none should be fetched for a machine that is refused anyway.
    if let Some(own) = &needed.architecture
        && own != program::architecture(&probe.architecture)
        && problems.iter().all(HostProblem::is_warning)
    {
        let found = probe.architecture.clone();
        problems.push(HostProblem::UnsupportedArchitecture { found, needed: own.clone() });
    }
    if problems.iter().all(HostProblem::is_warning) { Ok(problems) } else { Err(problems) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElfHeader {
    /// As [`program::architecture`] names it; `None` if unknown.
    pub architecture: Option<&'static str>,
    /// True if the program needs shared libraries.
    pub is_dynamic: bool,
}

/// `e_machine` and its name.
const ARCHITECTURES: [(u16, &str); 6] = [
    (21, "ppc64le"),
    (22, "s390x"),
    (40, "armv7"),
    (62, "x86_64"),
    (183, "aarch64"),
    (243, "riscv64"),
];

/// `p_type` of the segment that names the dynamic linker.
const PT_INTERP: u64 = 3;

/// Reads the header. `None` if the file is not a complete ELF file.
pub fn elf_header(file: &[u8]) -> Option<ElfHeader> {
    let [0x7f, b'E', b'L', b'F', class @ (1 | 2), data @ (1 | 2)] = *file.first_chunk()? else {
        return None;
    };
    let (is_wide, is_little) = (class == 2, data == 1);
    let number = |at: usize, length: usize| -> Option<u64> {
        let bytes = file.get(at..at.checked_add(length)?)?;
        let fold = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
        Some(if is_little { bytes.iter().rev().fold(0, fold) } else { bytes.iter().fold(0, fold) })
    };
    let machine = number(18, 2)?;
    let (table, size, count) = if is_wide {
        (number(32, 8)?, number(54, 2)?, number(56, 2)?)
    } else {
        (number(28, 4)?, number(42, 2)?, number(44, 2)?)
    };
    let mut is_dynamic = false;
    for index in 0..count {
        let at = table.checked_add(index.checked_mul(size)?)?;
        is_dynamic |= number(usize::try_from(at).ok()?, 4)? == PT_INTERP;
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
        assert_eq!(read.architecture, Some(program::architecture(std::env::consts::ARCH)));
        let mut other = own;
        other[18..20].copy_from_slice(&183u16.to_le_bytes());
        assert_eq!(elf_header(&other).unwrap().architecture, Some("aarch64"));
        other[18..20].copy_from_slice(&9u16.to_le_bytes());
        assert_eq!(elf_header(&other).unwrap().architecture, None);
        assert_eq!(elf_header(b"#!/bin/sh\n"), None);
        assert_eq!(elf_header(&other[..40]), None);
    }

    #[test]
    fn program_with_an_interpreter_is_recognised_as_dynamic() {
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
