//! Checks whether a machine meets the requirements. Pure.

use std::fmt;
use std::time::Duration;

use raptor_model::{ClusterId, Timestamp};

use crate::provision::probe::{HostFacts, Privilege};

/// A larger clock difference, in seconds, causes a warning.
pub const SKEW_WARNING_S: u64 = 30;

/// Minimum free space for the agent's document and log, in bytes.
const STATE_BYTES_MIN: u64 = 8 << 20;

/// What a machine must have.
#[derive(Debug, Clone)]
pub struct Requirements {
    /// The architecture of raptor's program, as `uname -m` prints it.
    pub architecture: String,
    /// Minimum free space for the program, in bytes.
    pub free_bytes: u64,
    /// The current time.
    pub now: Timestamp,
    /// A larger clock difference is refused, because signatures and tickets contain times.
    pub clock_skew_max: Duration,
    /// The cluster to join; `None` if the machine bootstraps one.
    pub cluster: Option<ClusterId>,
    /// True if there is a sudo password.
    pub has_sudo_password: bool,
    /// True to take the machine from another cluster.
    pub force: bool,
}

/// An unmet requirement, or a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostProblem {
    /// The login is not root and there is no sudo.
    NoRoot {
        /// The login user.
        user: String,
    },
    /// sudo asks for a password.
    SudoNeedsPassword {
        /// The login user.
        user: String,
    },
    /// The machine does not run Linux.
    UnsupportedSystem { kernel: String },
    /// raptor's program is for another architecture.
    UnsupportedArchitecture {
        /// The machine's architecture.
        found: String,
        /// The program's architecture.
        needed: String,
    },
    /// Not enough space for the program.
    DiskTooFull { free_bytes: u64, needed_bytes: u64 },
    /// Not enough space for the agent's state.
    StateFull { free_bytes: u64 },
    /// The file system for raptor's program is mounted with `noexec`.
    NoExec,
    /// The clocks differ.
    ClockSkew {
        /// The difference in seconds.
        skew_s: u64,
        /// True if the difference is too large to continue.
        is_refused: bool,
    },
    /// The machine belongs to another cluster.
    OtherCluster {
        /// That cluster's id.
        cluster: String,
    },
}

impl HostProblem {
    /// True if the machine can be used anyway.
    pub fn is_warning(&self) -> bool {
        matches!(self, Self::ClockSkew { is_refused: false, .. })
    }

    /// What the user can do about it.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::NoRoot { .. } => "log in as root, or install sudo and allow it for this user",
            Self::SudoNeedsPassword { .. } => {
                "add --ask-sudo-pass, or allow sudo without a password"
            }
            Self::UnsupportedSystem { .. } => "raptor's agent runs on Linux",
            Self::UnsupportedArchitecture { .. } => {
                "`raptor artefact add --target ARCHITECTURE FILE` adds a static raptor for it"
            }
            Self::DiskTooFull { .. } => "free some space in /usr/local/lib",
            Self::StateFull { .. } => "free some space in /var/lib",
            Self::NoExec => "mount /usr/local/lib without noexec",
            Self::ClockSkew { .. } => {
                "set the machine's clock, for example with `timedatectl set-ntp true`"
            }
            Self::OtherCluster { .. } => {
                "pass --force to move it to this cluster, or run `raptor clean` on it"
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
            Self::ClockSkew { skew_s, .. } => write!(formatter, "the clock is {skew_s} s off"),
            Self::OtherCluster { cluster } => {
                write!(formatter, "it is a member of another cluster ({cluster})")
            }
        }
    }
}

/// Compares a machine with the requirements and returns the warnings.
///
/// # Errors
/// All problems, including warnings, if at least one is not a warning.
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
    if probe.architecture != needed.architecture {
        problems.push(HostProblem::UnsupportedArchitecture {
            found: probe.architecture.clone(),
            needed: needed.architecture.clone(),
        });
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
    if problems.iter().all(HostProblem::is_warning) { Ok(problems) } else { Err(problems) }
}
