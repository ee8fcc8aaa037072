//! Exit statuses, which scripts can rely on.

use std::process::ExitCode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExitStatus(u8);

impl ExitStatus {
    /// Everything succeeded.
    pub const DONE: Self = Self(0);
    /// The command failed.
    pub const FAILED: Self = Self(1);
    /// The command line is invalid.
    pub const USAGE: Self = Self(2);
    /// Some targets failed, the others succeeded.
    pub const PARTIAL: Self = Self(3);
    /// A restart would not help (`EX_CONFIG` of sysexits.h); for the agent's supervisor.
    pub const NO_RESTART: Self = Self(78);
    /// Ctrl-C.
    pub const INTERRUPTED: Self = Self(130);

    /// The exit status of a remote program. If it does not fit into a byte, it counts as a failure.
    pub fn of_program(status: i32) -> Self {
        u8::try_from(status).map_or(Self::FAILED, Self)
    }

    /// The exit status if `failed` of `total` targets failed.
    pub fn of_failures(failed: usize, total: usize) -> Self {
        match failed {
            0 => Self::DONE,
            all if all == total => Self::FAILED,
            _ => Self::PARTIAL,
        }
    }

    /// The number.
    pub fn code(self) -> u8 {
        self.0
    }
}

impl From<ExitStatus> for ExitCode {
    fn from(status: ExitStatus) -> Self {
        Self::from(status.0)
    }
}

#[cfg(test)]
mod tests {
    use raptor_agent::supervisor::EXIT_NO_RESTART;
    use raptor_machines::provision::service::{InitSystem, service};
    use raptor_machines::ssh::InstallPaths;

    use super::*;

    #[test]
    fn systemd_does_not_restart_an_agent_that_cannot_run() {
        assert_eq!(i32::from(ExitStatus::NO_RESTART.code()), EXIT_NO_RESTART);
        let unit = &service(InitSystem::Systemd, &InstallPaths::default()).files[0].text;
        let line = format!("RestartPreventExitStatus={EXIT_NO_RESTART}\n");
        assert!(unit.contains(&line), "{unit}");
    }
}
