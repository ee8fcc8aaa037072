//! Checks a machine's SSH login, agent, disk, clock, Docker engine and version.

use std::time::Duration;

use raptor_model::shell::quote_for_hint;
use raptor_model::{Problem, RELEASE_VERSION};
use raptor_planner::problems::hosts::{HostCondition, LoginRepair};

use crate::connect::agent::error::SshdFault;
use crate::doctor::diagnosis::evidence::MachineEvidence;
use crate::doctor::diagnosis::{Check, Checker};

/// A clock that differs by more than this many seconds causes a warning.
const CLOCK_WARNING_S: u64 = 10;

/// A clock that differs by more than this many seconds is a problem.
const CLOCK_PROBLEM_S: u64 = 60;

/// The free space in KiB below which a disk counts as full.
const MIN_FREE_KIB: u64 = 32 * 1024;

impl Checker<'_> {
    /// Checks that this host can log in to the machine.
    pub(super) fn check_ssh(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        let is_alive = machine.target.is_alive();
        let cause = match &machine.login {
            None => return,
            Some(Ok(())) => return self.ok(Check::Ssh, machine),
            Some(Err(cause)) => cause,
        };

        let raptor = &self.cluster.raptor;
        let start = self.remote_command(
            machine,
            "service ssh start || systemctl start sshd || service sshd start",
        );
        let record = format!("{raptor} doctor {name} --record-host-keys");
        let moved = machine.new_destination().map(|destination| {
            (
                destination.host.clone(),
                format!("{raptor} slave {}", quote_for_hint(destination.to_string())),
            )
        });

        let repair = match (&moved, &cause.sshd_fault) {
            (Some((address, fix)), _) => LoginRepair::RecordAddress { address, fix },
            (None, Some(SshdFault::NotListening)) if is_alive => {
                LoginRepair::StartSshd { fix: &start }
            }
            (None, Some(SshdFault::HostKeyChanged)) if is_alive => {
                LoginRepair::RecordHostKeys { fix: &record }
            }
            _ => LoginRepair::Other { advice: cause.hint.as_deref() },
        };
        self.report(
            Check::Ssh,
            Some(machine),
            HostCondition::LoginFails { cause: &cause.message, is_alive, repair },
        );
    }

    /// Checks that the machine's agent runs and responds.
    pub(super) fn check_agent(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        let raptor = &self.cluster.raptor;
        if machine.agent.is_some() || (machine.target.is_alive() && machine.survey.is_empty()) {
            return self.ok(Check::Agent, machine);
        }
        let Some(process) = machine.survey_section("status").and(machine.survey_section("process"))
        else {
            return self.not_checked(Check::Agent, machine);
        };

        let logs = &format!("{raptor} agent logs {name}");
        if let Ok(pid) = process.parse::<u32>() {
            let fix = &self.remote_command(machine, &format!("kill -9 {pid}"));
            return self.report(
                Check::Agent,
                Some(machine),
                HostCondition::AgentHangs { fix, logs },
            );
        }

        let last_line = machine.survey_section("last_line").filter(|line| !line.is_empty());
        let fix = &if machine.target.is_on_this_host() {
            format!("{raptor} agent start")
        } else {
            self.remote_command(machine, "/usr/local/bin/raptor agent start")
        };
        self.report(
            Check::Agent,
            Some(machine),
            HostCondition::AgentStopped { last_line, fix, logs },
        );
    }

    /// Checks the free space of a machine whose agent is down. A running agent watches its own
    /// disks, and [`Self::check_status`] adds what it reports.
    pub(super) fn check_disk(&mut self, machine: &MachineEvidence) {
        let row = machine.survey_section("disk").and_then(|text| text.lines().nth(1));
        match row.and_then(|row| row.split_whitespace().nth(3)?.parse::<u64>().ok()) {
            _ if machine.agent.is_some() => self.ok(Check::Disk, machine),
            Some(MIN_FREE_KIB..) => self.ok(Check::Disk, machine),
            Some(_) => self.report_full_disk(machine, None),
            None => self.not_checked(Check::Disk, machine),
        }
    }

    /// Reports a full disk, of which the machine's agent may have `reported` already.
    pub(super) fn report_full_disk(
        &mut self,
        machine: &MachineEvidence,
        reported: Option<&Problem>,
    ) {
        let script =
            "du -axk / /var/lib/raptor /var/lib/docker 2>/dev/null | sort -nu | tail -n 20";
        let listing = &self.remote_command(machine, script);
        self.report(Check::Disk, Some(machine), HostCondition::DiskFull { reported, listing });
    }

    /// Checks the machine's clock. If all machines agree with each other, blames the clock of this
    /// host instead.
    pub(super) fn check_clock(&mut self, machine: &MachineEvidence) {
        let Some(offset) = machine.clock_s else { return self.not_checked(Check::Clock, machine) };
        if offset.unsigned_abs() <= CLOCK_WARNING_S {
            return self.ok(Check::Clock, machine);
        }

        let offsets: Vec<i64> =
            self.cluster.machines.iter().filter_map(|other| other.clock_s).collect();
        if offsets.len() > 1
            && offsets.iter().all(|other| other.abs_diff(offset) <= CLOCK_WARNING_S)
        {
            return self.report(Check::Clock, None, HostCondition::OwnClockDiffers);
        }

        let is_lasting = machine.survey_section("systemd") == Some("yes");
        let script = if is_lasting {
            "timedatectl set-ntp true".to_owned()
        } else {
            format!("date -s @$(($(date +%s) - ({offset})))")
        };
        let condition = HostCondition::ClockDiffers {
            offset: Duration::from_secs(offset.unsigned_abs()),
            is_ahead: offset > 0,
            is_far: offset.unsigned_abs() > CLOCK_PROBLEM_S,
            fix: &self.remote_command(machine, &script),
            is_lasting,
        };
        self.report(Check::Clock, Some(machine), condition);
    }

    /// Checks the container engine. A failure is only a warning, because [`Self::check_status`]
    /// adds a problem if a service needs the engine.
    pub(super) fn check_docker(&mut self, machine: &MachineEvidence) {
        let Some(output) = machine.survey_section("docker") else {
            return self.not_checked(Check::Docker, machine);
        };
        if let Some(error) = output.strip_prefix("failed:").map(str::trim) {
            let cause = if error.is_empty() { "it hangs" } else { error };
            let has_systemd = machine.survey_section("systemd") == Some("yes");
            let script = if has_systemd {
                "systemctl restart docker"
            } else {
                "service docker stop; service docker start"
            };
            let fix = &self.remote_command(machine, script);
            self.report(Check::Docker, Some(machine), HostCondition::EngineFails { cause, fix });
        } else if let Some(reason) = machine.unsupported_engine() {
            let condition = HostCondition::EngineUnsupported {
                cause: &reason.to_string(),
                advice: reason.hint(),
            };
            self.report(Check::Docker, Some(machine), condition);
        } else if !output.is_empty() {
            self.ok(Check::Docker, machine);
        }
    }

    /// Checks that the member runs the same build of raptor as this host.
    pub(super) fn check_version(&mut self, machine: &MachineEvidence) {
        let gossiped = machine.target.member.as_ref().map(|member| &member.build);
        let build = machine.agent.as_ref().map(|agent| &agent.build).or(gossiped);
        match build.map(String::as_str).filter(|build| !build.is_empty()) {
            None => self.not_checked(Check::Version, machine),
            Some(build) if build == RELEASE_VERSION => self.ok(Check::Version, machine),
            Some(build) => {
                let fix = &format!("{} upgrade", self.cluster.raptor);
                self.report(
                    Check::Version,
                    Some(machine),
                    HostCondition::VersionDiffers { build, fix },
                );
            }
        }
    }

    /// Checks that no other machine has one of this machine's SSH host keys.
    pub(super) fn check_host_keys(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        let own = machine.host_keys();
        let twins = self.cluster.machines.iter().filter(|other| {
            other.name() != name
                && !other.is_process()
                && other.host_keys().iter().any(|key| own.contains(key))
        });
        let twins: Vec<&str> = twins.map(MachineEvidence::name).collect();
        if !twins.is_empty() {
            let script = "rm /etc/ssh/ssh_host_*_key* && ssh-keygen -A && \
                          { service ssh reload || systemctl reload sshd || service sshd reload; }";
            let renew = self.remote_command(machine, script);
            let fix =
                &format!("{renew} && {} doctor {name} --record-host-keys", self.cluster.raptor);
            self.report(
                Check::HostKeys,
                Some(machine),
                HostCondition::HostKeyShared { twins: &twins, fix },
            );
        } else if !own.is_empty() {
            self.ok(Check::HostKeys, machine);
        } else if machine.survey_section("host_keys").is_none() {
            self.not_checked(Check::HostKeys, machine);
        }
    }
}
