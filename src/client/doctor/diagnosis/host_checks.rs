//! Checks a machine's SSH login, agent, disk, clock, Docker engine and version.

use std::time::Duration;

use raptor_model::RELEASE_VERSION;
use raptor_model::display::format_duration;
use raptor_model::shell::quote_for_hint;

use crate::connect::agent::error::SshdFault;
use crate::doctor::diagnosis::evidence::MachineEvidence;
use crate::doctor::diagnosis::{Check, Checker, Verdict};

/// A clock that differs by more than this many seconds causes a warning.
const CLOCK_WARNING_S: u64 = 10;

/// A clock that differs by more than this many seconds is a problem.
const CLOCK_PROBLEM_S: u64 = 60;

/// The free space in KiB below which a disk counts as full.
const MIN_FREE_KIB: u64 = 32 * 1024;

impl<'a> Checker<'a> {
    /// Checks that this host can log in to the machine.
    pub(super) fn check_ssh(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        let is_alive = machine.target.is_alive();
        let cause = match &machine.login {
            None => return,
            Some(Ok(())) => return self.ok(Check::Ssh, machine),
            Some(Err(cause)) => cause,
        };

        let start = self.remote_command(
            machine,
            "service ssh start || systemctl start sshd || service sshd start",
        );
        let record = format!("{} doctor {name} --record-host-keys", self.cluster.raptor);
        let result = if is_alive { Verdict::Warning } else { Verdict::Problem };
        let message = format!("this computer cannot log in to {name}: {}", cause.message);
        let raptor = &self.cluster.raptor;
        let finding = self.add(result, Check::Ssh, Some(machine), message);
        if let Some(destination) = machine.new_destination() {
            let address = &destination.host;
            finding.message =
                format!("{}; its agent reports the address {address}", finding.message);
            let command = format!("{raptor} slave {}", quote_for_hint(destination.to_string()));
            finding.command(command, "records that address, if the machine has moved");
        } else if is_alive && cause.sshd_fault == Some(SshdFault::NotListening) {
            finding.command(start, "starts its sshd");
        } else if is_alive && cause.sshd_fault == Some(SshdFault::HostKeyChanged) {
            finding.command(record, "asks its agent for the current host keys");
        } else {
            finding.remedy(
                cause.hint.as_deref().unwrap_or("check that the machine and its sshd are running"),
            );
        }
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

        let message;
        let command;
        let effect;
        if let Ok(pid) = process.parse::<u32>() {
            message = format!("the agent of {name} is running, but not responding");
            command = self.remote_command(machine, &format!("kill -9 {pid}"));
            effect = "kills the agent so that it restarts";
        } else {
            let error = machine.survey_section("last_line").filter(|line| !line.is_empty());
            let error = error.map_or_default(|line| format!("; its log has: {line}"));
            message = format!("the agent of {name} is not running{error}");
            command = if machine.target.is_on_this_host() {
                format!("{raptor} agent start")
            } else {
                self.remote_command(machine, "/usr/local/bin/raptor agent start")
            };
            effect = "starts it";
        }

        let effect = format!("{effect}; `{raptor} agent logs {name}` may say why");
        self.add(Verdict::Problem, Check::Agent, Some(machine), message).command(command, &effect);
    }

    /// Checks the free space of a machine whose agent is down. A running agent watches its own
    /// disks, and [`Self::check_status`] adds what it reports.
    pub(super) fn check_disk(&mut self, machine: &MachineEvidence) {
        let row = machine.survey_section("disk").and_then(|text| text.lines().nth(1));
        match row.and_then(|row| row.split_whitespace().nth(3)?.parse::<u64>().ok()) {
            _ if machine.agent.is_some() => self.ok(Check::Disk, machine),
            Some(MIN_FREE_KIB..) => self.ok(Check::Disk, machine),
            Some(_) => {
                let message = format!("the disk of {} is full (raptor's home)", machine.name());
                self.report_full_disk(Verdict::Problem, machine, &message);
            }
            None => self.not_checked(Check::Disk, machine),
        }
    }

    /// Reports a full disk. The suggested command only lists large files, because only the operator
    /// knows what may be deleted.
    pub(super) fn report_full_disk(
        &mut self,
        result: Verdict,
        machine: &MachineEvidence,
        message: &str,
    ) {
        let script =
            "du -axk / /var/lib/raptor /var/lib/docker 2>/dev/null | sort -nu | tail -n 20";
        let command = self.remote_command(machine, script);
        self.add(result, Check::Disk, Some(machine), message).command(
            command,
            "lists the largest files and directories; delete what you do not need",
        );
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
            let message = "the clock of this computer differs from those of all members";
            self.add(Verdict::Warning, Check::Clock, None, message)
                .remedy("turn on time synchronisation; on Linux, run `timedatectl set-ntp true`");
            return;
        }

        let difference = format_duration(Duration::from_secs(offset.unsigned_abs()));
        let direction = if offset > 0 { "ahead of" } else { "behind" };
        let message =
            format!("the clock of {} is {difference} {direction} this computer's", machine.name());
        let (script, effect) = if machine.survey_section("systemd") == Some("yes") {
            ("timedatectl set-ntp true".to_owned(), "keeps it synchronised")
        } else {
            let script = format!("date -s @$(($(date +%s) - ({offset})))");
            (script, "corrects it (run it only once); chrony keeps it synchronised")
        };
        let is_far = offset.unsigned_abs() > CLOCK_PROBLEM_S;
        let result = if is_far { Verdict::Problem } else { Verdict::Warning };
        let command = self.remote_command(machine, &script);
        self.add(result, Check::Clock, Some(machine), message).command(command, effect);
    }

    /// Checks the container engine. A failure is only a warning, because [`Self::check_status`]
    /// adds a problem if a service needs the engine.
    pub(super) fn check_docker(&mut self, machine: &MachineEvidence) {
        let Some(output) = machine.survey_section("docker") else {
            return self.not_checked(Check::Docker, machine);
        };
        if let Some(error) = output.strip_prefix("failed:").map(str::trim) {
            let error = if error.is_empty() { "it hangs" } else { error };
            let message = format!("Docker is not responding on {}: {error}", machine.name());
            let has_systemd = machine.survey_section("systemd") == Some("yes");
            let script = if has_systemd {
                "systemctl restart docker"
            } else {
                "service docker stop; service docker start"
            };
            let command = self.remote_command(machine, script);
            self.add(Verdict::Warning, Check::Docker, Some(machine), message)
                .command(command, "restarts it");
        } else if let Some(reason) = machine.unsupported_engine() {
            let message = format!("containers cannot run on {}: {reason}", machine.name());
            self.add(Verdict::Warning, Check::Docker, Some(machine), message).remedy(reason.hint());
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
                let message = format!(
                    "{} runs raptor {build}, and this computer {RELEASE_VERSION}",
                    machine.name()
                );
                let command = format!("{} upgrade", self.cluster.raptor);
                self.add(Verdict::Warning, Check::Version, Some(machine), message).command(
                    command,
                    "brings all members to the same version; if this computer's is older, update it",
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
            let message = format!(
                "{name} has the same SSH host key as {}, so either can impersonate the other",
                twins.join(", ")
            );
            let script = "rm /etc/ssh/ssh_host_*_key* && ssh-keygen -A && \
                          { service ssh reload || systemctl reload sshd || service sshd reload; }";
            let renew = self.remote_command(machine, script);
            let raptor = &self.cluster.raptor;
            self.add(Verdict::Warning, Check::HostKeys, Some(machine), message).command(
                format!("{renew} && {raptor} doctor {name} --record-host-keys"),
                "gives it keys of its own",
            );
        } else if !own.is_empty() {
            self.ok(Check::HostKeys, machine);
        } else if machine.survey_section("host_keys").is_none() {
            self.not_checked(Check::HostKeys, machine);
        }
    }
}
