//! The conditions that `raptor doctor` finds by examining the machines themselves.
//!
//! A `fix` is a command for the shell of the user's host, which `doctor` composes for the machine.

use std::time::Duration;

use raptor_model::display::format_duration;
use raptor_model::{Problem, RELEASE_VERSION, Reason, Remedy, Subject, steps};

/// Something that `doctor` has found on a machine, or about the cluster's means of recovery.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum HostCondition<'a> {
    NotChecked {
        why: &'a str,
    },

    LoginFails {
        cause: &'a str,
        is_alive: bool,
        repair: LoginRepair<'a>,
    },
    /// `logs` is the command that shows the agent's log.
    AgentHangs {
        fix: &'a str,
        logs: &'a str,
    },
    AgentStopped {
        last_line: Option<&'a str>,
        fix: &'a str,
        logs: &'a str,
    },
    /// `reported` is the agent's own problem, if it runs.
    DiskFull {
        reported: Option<&'a Problem>,
        listing: &'a str,
    },
    OwnClockDiffers,
    /// `is_lasting` says whether the fix keeps the clock synchronised.
    ClockDiffers {
        offset: Duration,
        is_ahead: bool,
        is_far: bool,
        fix: &'a str,
        is_lasting: bool,
    },
    EngineFails {
        cause: &'a str,
        fix: &'a str,
    },
    EngineUnsupported {
        cause: &'a str,
        advice: &'a str,
    },
    VersionDiffers {
        build: &'a str,
        fix: &'a str,
    },
    HostKeyShared {
        twins: &'a [&'a str],
        fix: &'a str,
    },

    NoUdp {
        port: Option<u16>,
    },
    FirewallBlocks {
        firewall: &'a str,
        blocked: Blocked<'a>,
        fix: &'a str,
        is_warning: bool,
    },
    NatOnBothSides {
        others: &'a [&'a str],
        port: Option<u16>,
        fix: &'a str,
    },
    NoDirectLink {
        others: &'a [&'a str],
        port: Option<u16>,
    },
    MtuSmall {
        mtu: usize,
        others: &'a [&'a str],
        repair: MtuRepair<'a>,
    },
    HostNameNotResolved {
        fix: &'a str,
    },
    MeshNameNotResolved {
        fix: Option<&'a str>,
    },
    PortsUnreachable {
        description: &'a str,
        advice: &'a str,
    },
    PortsNotTested,

    /// `age` is `None` if no backup is recorded.
    BackupOld {
        age: Option<Duration>,
        fix: &'a str,
        has_interval: bool,
    },
    VolumesNotBackedUp {
        volumes: &'a [String],
        fix: &'a str,
        has_interval: bool,
    },
    /// `place` says where the key is on this host.
    RecoveryKeyNotSaved {
        place: &'a str,
        fix: &'a str,
    },
}

/// What may make a login work again.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum LoginRepair<'a> {
    RecordAddress { address: &'a str, fix: &'a str },
    StartSshd { fix: &'a str },
    RecordHostKeys { fix: &'a str },
    Other { advice: Option<&'a str> },
}

/// The traffic that a firewall drops.
#[derive(Debug, Clone, Copy)]
pub enum Blocked<'a> {
    /// The packets to the mesh's UDP port.
    Port(u16),
    /// The packets from the members that arrive on this interface.
    Interface(&'a str),
}

/// What may widen a narrow link, or make it harmless.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum MtuRepair<'a> {
    RaiseDevice { fix: &'a str },
    LowerDevice { fix: &'a str },
    OnPath,
}

/// A problem, with the command for this host's shell that fixes or investigates it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostProblem {
    /// What is wrong.
    pub problem: Problem,
    /// The command that the remedy suggests.
    pub shell_command: Option<String>,
}

impl HostProblem {
    fn new(reason: Reason, message: String, remedy: Remedy) -> Self {
        Self { problem: Problem::new(reason, [], message, remedy), shell_command: None }
    }

    /// Creates a problem whose first step is "`FIX` EFFECT".
    fn with_fix(reason: Reason, message: String, fix: &str, effect: &str) -> Self {
        Self {
            shell_command: Some(fix.to_owned()),
            ..Self::new(reason, message, steps!["`{fix}` {effect}"])
        }
    }

    fn then(self, step: impl Into<Remedy>) -> Self {
        Self { problem: self.problem.then(step), ..self }
    }

    fn warning_if(self, is_harmless: bool) -> Self {
        Self { problem: self.problem.into_warning_if(is_harmless), ..self }
    }

    fn warning(self) -> Self {
        self.warning_if(true)
    }
}

impl HostCondition<'_> {
    /// Returns the problem of the machine `name`, or of the cluster if that is `None`.
    pub fn on(self, name: Option<&str>) -> HostProblem {
        let mut found = self.describe(name.unwrap_or_default());
        found.problem.subjects.extend(name.map(Subject::member));
        found
    }

    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each condition")]
    fn describe(self, name: &str) -> HostProblem {
        let udp_port = |port: Option<u16>| {
            port.map_or("UDP port".to_owned(), |port| format!("UDP port {port}"))
        };
        let detour = |others: &[&str]| {
            format!("{name} reaches {} only through other members", others.join(", "))
        };

        match self {
            Self::NotChecked { why } => {
                HostProblem::new(Reason::NotChecked, why.to_owned(), Remedy::default())
            }

            Self::LoginFails { cause, is_alive, repair } => {
                login_failure(name, cause, repair).warning_if(is_alive)
            }
            Self::AgentHangs { fix, logs } => {
                let message = format!("the agent of {name} is running, but not responding");
                HostProblem::with_fix(
                    Reason::AgentDown,
                    message,
                    fix,
                    "kills the agent so that it restarts",
                )
                .then(format!("`{logs}` may say why"))
            }
            Self::AgentStopped { last_line, fix, logs } => {
                let error = last_line.map_or_default(|line| format!("; its log has: {line}"));
                let message = format!("the agent of {name} is not running{error}");
                HostProblem::with_fix(Reason::AgentDown, message, fix, "starts it")
                    .then(format!("`{logs}` may say why"))
            }
            Self::DiskFull { reported, listing } => {
                let reason = reported.map_or(Reason::DiskFull, |problem| problem.reason);
                let message = reported.map_or_else(
                    || format!("the disk of {name} is full (raptor's home)"),
                    |problem| problem.message.clone(),
                );
                // Only the operator knows what may be deleted.
                HostProblem::with_fix(
                    reason,
                    message,
                    listing,
                    "lists the largest files and directories",
                )
                .then("delete what you do not need")
                .warning_if(reported.is_some_and(Problem::is_warning))
            }
            Self::OwnClockDiffers => HostProblem::new(
                Reason::ClockSkewed,
                "the clock of this computer differs from those of all members".to_owned(),
                steps!["turn on time synchronisation", "on Linux, run `timedatectl set-ntp true`"],
            )
            .warning(),
            Self::ClockDiffers { offset, is_ahead, is_far, fix, is_lasting } => {
                let direction = if is_ahead { "ahead of" } else { "behind" };
                let message = format!(
                    "the clock of {name} is {} {direction} this computer's",
                    format_duration(offset)
                );
                let found = if is_lasting {
                    HostProblem::with_fix(
                        Reason::ClockSkewed,
                        message,
                        fix,
                        "keeps it synchronised",
                    )
                } else {
                    HostProblem::with_fix(
                        Reason::ClockSkewed,
                        message,
                        fix,
                        "corrects it (run it only once)",
                    )
                    .then("chrony keeps it synchronised")
                };
                found.warning_if(!is_far)
            }
            Self::EngineFails { cause, fix } => {
                let message = format!("Docker is not responding on {name}: {cause}");
                HostProblem::with_fix(Reason::EngineUnreachable, message, fix, "restarts it")
                    .warning()
            }
            Self::EngineUnsupported { cause, advice } => {
                let message = format!("containers cannot run on {name}: {cause}");
                HostProblem::new(Reason::EngineUnsupported, message, advice.into()).warning()
            }
            Self::VersionDiffers { build, fix } => {
                let message =
                    format!("{name} runs raptor {build}, and this computer {RELEASE_VERSION}");
                HostProblem::with_fix(
                    Reason::VersionDiffers,
                    message,
                    fix,
                    "brings all members to the same version",
                )
                .then("if this computer's is older, update it")
                .warning()
            }
            Self::HostKeyShared { twins, fix } => {
                let message = format!(
                    "{name} has the same SSH host key as {}, so either can impersonate the other",
                    twins.join(", ")
                );
                HostProblem::with_fix(
                    Reason::HostKeyShared,
                    message,
                    fix,
                    "gives it keys of its own",
                )
                .warning()
            }

            Self::NoUdp { port } => {
                let message = format!(
                    "the agent of {name} is running, but cannot reach the other members over UDP"
                );
                let port = udp_port(port);
                let remedy = steps![
                    "allow {port} in both directions, including in the provider's firewall and the router",
                    "where that is not possible, `raptor net relay USER@MEMBER` on {name} carries the mesh through \
                     SSH. An agent that has just started or resumed needs a few seconds to connect",
                ];
                HostProblem::new(Reason::MemberIsolated, message, remedy)
            }
            Self::FirewallBlocks { firewall, blocked, fix, is_warning } => {
                let message = match blocked {
                    Blocked::Port(port) => {
                        format!("{firewall} on {name} seems to block UDP port {port}")
                    }
                    Blocked::Interface(interface) => {
                        format!("{firewall} on {name} blocks traffic from members on {interface}")
                    }
                };
                let found =
                    HostProblem::with_fix(Reason::FirewallBlocksMesh, message, fix, "opens it")
                        .warning_if(is_warning);
                let is_persistent = ["ufw", "firewalld"].contains(&firewall);
                if is_persistent { found } else { found.then("add that to the saved rules too") }
            }
            Self::NatOnBothSides { others, port, fix } => {
                let message = format!("{}, because NAT is on both sides", detour(others));
                let effect = "asks the routers to forward the port, once the agents have restarted";
                HostProblem::with_fix(Reason::LinkMissing, message, fix, effect)
                    .then(format!("or forward {} there yourself", udp_port(port)))
                    .warning()
            }
            Self::NoDirectLink { others, port } => {
                let port = udp_port(port);
                let remedy = steps!["allow {port} between them, if they should connect directly"];
                HostProblem::new(Reason::LinkMissing, detour(others), remedy).warning()
            }
            Self::MtuSmall { mtu, others, repair } => {
                let message = format!(
                    "only packets of up to {mtu} bytes pass between {name} and {}",
                    others.join(", ")
                );
                small_mtu(message, repair).warning()
            }
            Self::HostNameNotResolved { fix } => {
                let message = format!("{name} cannot resolve its own host name, which delays sudo");
                HostProblem::with_fix(Reason::NameNotResolved, message, fix, "adds it").warning()
            }
            Self::MeshNameNotResolved { fix } => {
                let message = format!("processes on {name} cannot resolve {name}.raptor");
                let check = steps![
                    "check `hosts:` in /etc/nsswitch.conf, and that its firewall allows `lo`"
                ];
                match fix {
                    Some(fix) => HostProblem::with_fix(
                        Reason::NameNotResolved,
                        message,
                        fix,
                        "lets them use DNS",
                    ),
                    None => HostProblem::new(Reason::NameNotResolved, message, check),
                }
            }
            Self::PortsUnreachable { description, advice } => {
                HostProblem::new(Reason::FirewallBlocksPort, description.to_owned(), advice.into())
                    .warning()
            }
            Self::PortsNotTested => HostProblem::new(
                Reason::FirewallBlocksPort,
                format!(
                    "{name} has a firewall, and its published ports cannot be tested from here"
                ),
                steps!["connect to them from another host"],
            )
            .warning(),

            Self::BackupOld { age, fix, has_interval } => {
                let message = match age {
                    Some(age) => format!("the last backup is {} old", format_duration(age)),
                    None => "no backup of the cluster is recorded".to_owned(),
                };
                HostProblem::with_fix(Reason::BackupOld, message, fix, "creates a backup")
                    .then(interval_advice(has_interval))
                    .warning()
            }
            Self::VolumesNotBackedUp { volumes, fix, has_interval } => {
                let message = format!("no backup has the data of {}", volumes.join(", "));
                let effect = "adds a target for the volumes, with your own URL";
                HostProblem::with_fix(Reason::BackupLacksVolumes, message, fix, effect)
                    .then(interval_advice(has_interval))
                    .warning()
            }
            Self::RecoveryKeyNotSaved { place, fix } => {
                let message = "nobody has confirmed a copy of the recovery key, which is needed to restore any backup";
                let remedy = steps!["copy {place} to a safe place elsewhere, then run `{fix}`"];
                let found =
                    HostProblem::new(Reason::RecoveryKeyNotSaved, message.to_owned(), remedy);
                HostProblem { shell_command: Some(fix.to_owned()), ..found }.warning()
            }
        }
    }
}

/// Returns the step that makes backups regular, unless `backup.every_ms` is set already.
fn interval_advice(has_interval: bool) -> Remedy {
    if has_interval {
        Remedy::default()
    } else {
        steps!["set `backup.every_ms` for regular backups"]
    }
}

fn login_failure(name: &str, cause: &str, repair: LoginRepair<'_>) -> HostProblem {
    let reason = Reason::LoginFails;
    let message = format!("this computer cannot log in to {name}: {cause}");
    match repair {
        LoginRepair::RecordAddress { address, fix } => {
            let message = format!("{message}; its agent reports the address {address}");
            HostProblem::with_fix(
                reason,
                message,
                fix,
                "records that address, if the machine has moved",
            )
        }
        LoginRepair::StartSshd { fix } => {
            HostProblem::with_fix(reason, message, fix, "starts its sshd")
        }
        LoginRepair::RecordHostKeys { fix } => {
            HostProblem::with_fix(reason, message, fix, "asks its agent for the current host keys")
        }
        LoginRepair::Other { advice } => HostProblem::new(
            reason,
            message,
            advice.unwrap_or("check that the machine and its sshd are running").into(),
        ),
    }
}

fn small_mtu(message: String, repair: MtuRepair<'_>) -> HostProblem {
    let reason = Reason::MtuSmall;
    match repair {
        MtuRepair::RaiseDevice { fix } => HostProblem::with_fix(
            reason,
            message,
            fix,
            "raises its MTU, if its network allows that",
        )
        .then("the mesh notices it within 10 minutes"),
        MtuRepair::LowerDevice { fix } => HostProblem::with_fix(
            reason,
            message,
            fix,
            "keeps other connections from hanging, until the next boot",
        ),
        MtuRepair::OnPath => HostProblem::new(
            reason,
            message,
            steps![
                "raise the MTU of the tunnel or router on that path",
                "the mesh notices that within 10 minutes"
            ],
        ),
    }
}
