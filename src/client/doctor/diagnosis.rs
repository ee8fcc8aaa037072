//! Evaluates the evidence that `raptor doctor` has collected. This module performs no I/O.
//!
//! A check is only `ok` if a rule here says so. Missing evidence makes it `not_checked`.

pub mod evidence;
mod host_checks;
mod network_checks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_machines::ssh::shell::{quote, quote_all};
use raptor_model::shell::quote_for_hint;
use raptor_model::{Problem, ProblemKind, Reason, Remedy, SubjectKind, Timestamp};
use raptor_planner::fields;
use raptor_planner::problems::hosts::{Blocked, HostCondition, HostProblem};
use serde::{Serialize, Serializer};

use crate::connect::endpoint::Endpoint;
use crate::doctor::diagnosis::evidence::{ClusterEvidence, MachineEvidence};
use crate::doctor::firewall;
use crate::volumes::offsite::{ADD_TARGET_EXAMPLE, replicated_volume_names};

/// The age at which the last backup causes a warning, if backups are not automatic.
const MAX_MANUAL_BACKUP_AGE: Duration = Duration::from_secs(7 * 86_400);

/// The grace period after two backup intervals before an automatic backup counts as overdue.
const BACKUP_GRACE_PERIOD: Duration = Duration::from_secs(600);

const NO_AGENT: &str = "no agent is reachable";

/// A check that `raptor doctor` performs. Causes are ordered before their effects.
/// `docs/guides/troubleshooting.md` describes each check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// This host can log in to the machine.
    Ssh,
    /// The machine's disks have free space.
    Disk,
    /// The agent runs and responds.
    Agent,
    /// The machine's firewall blocks neither the mesh nor published ports.
    Firewall,
    /// UDP connects the member to its neighbours in the mesh.
    Udp,
    /// NAT does not prevent direct links between members.
    Nat,
    /// The member's links carry packets of the usual size.
    Mtu,
    /// The machine's clock agrees with the clock of this host.
    Clock,
    /// The machine resolves its own host name and its `.raptor` name.
    Names,
    /// The container engine responds and is supported.
    Docker,
    /// The member runs the same version of raptor as this host.
    Version,
    /// No two machines share an SSH host key.
    HostKeys,
    /// The cluster has a recent backup.
    Backup,
    /// An operator has confirmed that the recovery key is saved.
    RecoveryKey,
    /// `raptor status` reports no problem that the other checks do not cover.
    Status,
}

/// The result of a check, ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Something is broken.
    Problem,
    /// The evidence for the check could not be collected.
    NotChecked,
    /// Something needs attention, although the cluster works.
    Warning,
    /// The check passed.
    Ok,
    /// The check does not apply to this cluster.
    NotApplicable,
}

impl Verdict {
    fn of(problem: &Problem) -> Self {
        if problem.reason == Reason::NotChecked {
            return Self::NotChecked;
        }
        if problem.is_warning() { Self::Warning } else { Self::Problem }
    }
}

/// A problem that one check has found, on one machine or in the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// How serious the finding is.
    pub result: Verdict,
    /// The check that produced the finding.
    pub check: Check,
    /// The name of the machine, or `None` if the finding is about the cluster.
    pub node: Option<String>,
    /// What is wrong, and how to fix it.
    pub problem: Problem,
    /// A command that the user can run in this host's shell to fix or investigate it.
    pub command: Option<String>,
}

/// The JSON has the problem's words beside the finding's fields. The problem's own `command` is left
/// out, because [`Finding::command`] is the complete form of it.
impl Serialize for Finding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Flat<'a> {
            result: Verdict,
            check: Check,
            node: Option<&'a str>,
            message: &'a str,
            #[serde(flatten)]
            remedy: &'a Remedy,
            command: Option<&'a str>,
        }

        let Problem { message, remedy, .. } = &self.problem;
        let node = self.node.as_deref();
        let command = self.command.as_deref();
        Flat { result: self.result, check: self.check, node, message, remedy, command }
            .serialize(serializer)
    }
}

/// The report of `raptor doctor`.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Diagnosis {
    /// The worst verdict of each check.
    pub checks: BTreeMap<Check, Verdict>,
    /// The findings that are not `ok`, worst first.
    pub findings: Vec<Finding>,
}

/// Runs all checks on the collected evidence.
pub fn diagnose(cluster: &ClusterEvidence) -> Diagnosis {
    use Check::{
        Agent, Backup, Clock, Disk, Docker, Firewall, HostKeys, Mtu, Names, Nat, RecoveryKey, Ssh,
        Status, Udp, Version,
    };

    let mut checker = Checker { cluster, findings: Vec::new(), passed: BTreeSet::new() };
    for machine in cluster.machines.iter().filter(|machine| !cluster.is_replaced(machine)) {
        checker.check_ssh(machine);
        checker.check_agent(machine);
        checker.check_disk(machine);
        checker.check_links(machine);
        checker.check_ports(machine);
        checker.check_clock(machine);
        checker.check_version(machine);
        if !machine.is_process() {
            checker.check_names(machine);
            checker.check_docker(machine);
            checker.check_host_keys(machine);
        }
    }
    let status_verdict = checker.check_status();
    if cluster.only.is_none() {
        checker.check_recovery();
    }

    let Checker { mut findings, passed, .. } = checker;
    findings.retain(|finding| {
        cluster.only.is_none() || finding.node.is_none() || finding.node == cluster.only
    });
    findings.sort();
    findings.dedup();

    let all = [
        Ssh,
        Disk,
        Agent,
        Firewall,
        Udp,
        Nat,
        Mtu,
        Clock,
        Names,
        Docker,
        Version,
        HostKeys,
        Backup,
        RecoveryKey,
        Status,
    ];
    let worst = |check| {
        let found = findings.iter().find(|finding| finding.check == check);
        found.map(|finding| finding.result).or(passed.contains(&check).then_some(Verdict::Ok))
    };
    let mut checks: BTreeMap<Check, Verdict> =
        all.map(|check| (check, worst(check).unwrap_or(Verdict::NotApplicable))).into();
    // The row must agree with `raptor status`, even if a more precise finding has replaced the
    // problem.
    checks.entry(Status).and_modify(|verdict| *verdict = status_verdict.min(*verdict));

    Diagnosis { checks, findings }
}

/// Runs the checks on a cluster, and collects their findings.
struct Checker<'a> {
    cluster: &'a ClusterEvidence,
    findings: Vec<Finding>,
    /// The checks that have passed on at least one selected machine.
    passed: BTreeSet<Check>,
}

impl Checker<'_> {
    /// Adds a finding about `machine`, or about the cluster if that is `None`.
    fn report(
        &mut self,
        check: Check,
        machine: Option<&MachineEvidence>,
        condition: HostCondition<'_>,
    ) {
        let node = machine.map(MachineEvidence::name);
        let HostProblem { problem, shell_command } = condition.on(node);
        let node = node.map(str::to_owned);
        self.findings.push(Finding {
            result: Verdict::of(&problem),
            check,
            node,
            problem,
            command: shell_command,
        });
    }

    fn ok(&mut self, check: Check, machine: &MachineEvidence) {
        if self.cluster.only.as_ref().is_none_or(|only| only == machine.name()) {
            self.passed.insert(check);
        }
    }

    /// Records that the evidence for `check` is missing on `machine`.
    fn not_checked(&mut self, check: Check, machine: &MachineEvidence) {
        let why = match &machine.failure {
            Some(reason) => reason,
            None if machine.agent.is_none() => "its agent is unreachable",
            None => "the machine did not report this",
        };
        self.report(check, Some(machine), HostCondition::NotChecked { why });
    }

    /// Returns the command with which the user can run `script` on the machine, as the agent's
    /// user.
    fn remote_command(&self, machine: &MachineEvidence, script: &str) -> String {
        let is_silent = machine.is_unreachable();
        let raptor = &self.cluster.raptor;
        let name = machine.name();
        let destination = match &machine.target.endpoint {
            Some(Endpoint::Unix(_)) => return script.to_owned(),
            Some(Endpoint::Ssh(ssh)) if is_silent => Some(&ssh.destination),
            Some(Endpoint::Spawned { .. }) if is_silent && self.cluster.status.is_some() => {
                return format!("{raptor} ssh {name} {}", quote_for_hint(script));
            }
            Some(Endpoint::Spawned { destination, .. }) if is_silent => Some(destination),
            _ => None,
        };
        let Some((destination, login)) = destination.zip(machine.login_command.as_ref()) else {
            return format!("{raptor} exec {name} {}", quote_for_hint(script));
        };

        let with_sudo = format!("sudo sh -c {}", quote(script));
        let remote = if destination.is_root() { script } else { &with_sudo };
        format!("{} {}", quote_all(login), quote_for_hint(remote))
    }

    /// Tries to replace a `problem` that an agent reports with a finding that has a command to fix
    /// it. Returns whether the machine now has such a finding.
    fn explain(&mut self, result: Verdict, machine: &MachineEvidence, problem: &Problem) -> bool {
        match problem.reason {
            Reason::EngineUnreachable | Reason::ModuleLacksEngine => {
                self.explain_engine(result, machine)
            }
            Reason::FirewallBlocksMesh => {
                let interface = problem.subject_names(SubjectKind::Interface).next();
                interface.is_some_and(|interface| self.explain_firewall(result, machine, interface))
            }
            _ => false,
        }
    }

    /// Raises the machine's finding about Docker to at least `result`. Returns `false` if there is
    /// no such finding with a command.
    fn explain_engine(&mut self, result: Verdict, machine: &MachineEvidence) -> bool {
        let restarts_docker = |finding: &&mut Finding| {
            finding.check == Check::Docker
                && finding.node.as_deref() == Some(machine.name())
                && finding.command.is_some()
        };
        let Some(finding) = self.findings.iter_mut().find(restarts_docker) else { return false };
        finding.result = finding.result.min(result);
        true
    }

    /// Reports the firewall that drops packets from `interface`. Returns `false` if none can be
    /// identified.
    fn explain_firewall(
        &mut self,
        result: Verdict,
        machine: &MachineEvidence,
        interface: &str,
    ) -> bool {
        // The interface name comes from a member and goes into a shell command, so allow only plain
        // names.
        if !interface
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "-_".contains(character))
        {
            return false;
        }
        let listing = |kind: &str| machine.survey_section(kind).unwrap_or_default();
        let Some(fix) = firewall::find_blocking_interface(listing, interface) else {
            return false;
        };
        self.report_firewall(result, machine, Blocked::Interface(interface), &fix);
        true
    }

    /// Adds the problems that the agents report, and returns the worst verdict among them.
    ///
    /// Every agent's report counts, because some problems are only known to the affected agent.
    fn check_status(&mut self) -> Verdict {
        let cluster = self.cluster;
        if cluster.status.is_some() {
            self.passed.insert(Check::Status);
        } else {
            self.report(Check::Status, None, HostCondition::NotChecked { why: NO_AGENT });
        }

        let is_selected = |machine: &&MachineEvidence| {
            cluster.only.as_ref().is_none_or(|only| only == machine.name())
        };
        let shared = cluster.status.as_ref().map_or(&[][..], |status| status.details.as_slice());
        let mut all: BTreeSet<Problem> = shared.iter().cloned().collect();
        let ungrouped: Vec<Problem> =
            shared.iter().flat_map(Problem::iter_with_consequences).cloned().collect();
        for machine in cluster.machines.iter().filter(is_selected) {
            all.extend(machine.own_problems(&ungrouped));
        }

        let is_about = |problem: &Problem, name| {
            problem.iter_with_consequences().any(|part| part.is_about_member(name))
        };
        let mut worst = Verdict::Ok;
        for problem in &all {
            if cluster.only.as_ref().is_none_or(|only| is_about(problem, only)) {
                self.add_reported_problem(problem);
                worst = worst.min(Verdict::of(problem));
            }
        }
        worst
    }

    /// Adds a finding for a problem that an agent reports, unless a more precise finding explains
    /// it.
    fn add_reported_problem(&mut self, problem: &Problem) {
        // A finding about a machine does not say which services suffer, so it cannot replace such a
        // problem.
        let is_replaceable = problem.consequences.is_empty();
        if is_replaceable && self.has_found_why_unreachable(problem) {
            return;
        }

        let Problem { kind, reason, command, .. } = problem;
        let result = Verdict::of(problem);
        let cluster = self.cluster;
        let find_machine =
            |name: &str| cluster.machines.iter().find(|machine| machine.name() == name);
        let machines: Vec<Option<&MachineEvidence>> =
            problem.subject_names(SubjectKind::Member).map(find_machine).collect();
        if let (Reason::DiskFull | Reason::DiskNearlyFull, [Some(machine)]) =
            (reason, &machines[..])
        {
            return self.report_full_disk(machine, Some(problem));
        }

        // Each machine gets its finding, even if the problem must be listed for another machine.
        let mut is_explained = !machines.is_empty();
        for machine in machines {
            is_explained &= machine.is_some_and(|machine| self.explain(result, machine, problem));
        }
        if is_explained && is_replaceable {
            return;
        }

        let check = match kind {
            ProblemKind::Disk => Check::Disk,
            ProblemKind::Engine => Check::Docker,
            ProblemKind::Clock => Check::Clock,
            ProblemKind::Backup => Check::Backup,
            _ if *reason == Reason::FirewallBlocksMesh => Check::Firewall,
            _ => Check::Status,
        };
        let command = command.as_ref().map(|words| format!("{} {words}", self.cluster.raptor));
        self.findings.push(Finding {
            result,
            check,
            node: None,
            problem: problem.clone(),
            command,
        });
    }

    /// Returns whether `problem` says that members are unreachable, and a finding already says why.
    fn has_found_why_unreachable(&self, problem: &Problem) -> bool {
        let causes = self.findings.iter().filter(|finding| {
            finding.result == Verdict::Problem && matches!(finding.check, Check::Agent | Check::Udp)
        });
        let explained: BTreeSet<&str> =
            causes.filter_map(|finding| finding.node.as_deref()).collect();

        match problem.reason {
            Reason::MemberIsolated => !explained.is_empty(),
            Reason::MemberFailed
            | Reason::MemberSuspect
            | Reason::MemberLeft
            | Reason::MemberRestarting
            | Reason::MemberNotSeen
            | Reason::MemberReplaced
            | Reason::MemberFlapping => {
                problem.subject_names(SubjectKind::Member).all(|name| explained.contains(name))
            }
            _ => false,
        }
    }

    /// Checks that the cluster has a recent backup, and that its recovery key has been saved.
    fn check_recovery(&mut self) {
        let ClusterEvidence { raptor, key_file, now, .. } = self.cluster;
        let known = match (&self.cluster.document, &self.cluster.config) {
            (Some(document), Ok(config)) => Ok((document, config)),
            (Some(_), Err(error)) => Err(error.on_one_line()),
            (None, _) => Err("no full member is reachable".to_owned()),
        };
        let (document, backup) = match known {
            Ok((document, _)) if fields::throwaway_cluster_flag().exists(document) => return,
            Ok((document, config)) => (document, &config.backup),
            Err(why) => {
                for check in [Check::Backup, Check::RecoveryKey] {
                    self.report(check, None, HostCondition::NotChecked { why: &why });
                }
                return;
            }
        };

        let records = fields::last_backups().entries(document);
        let times =
            records.values().filter_map(|record| serde_json::from_value(record["at"].clone()).ok());
        let limit = match Duration::from_millis(backup.every_ms) {
            every if every.is_zero() || backup.targets.is_empty() => MAX_MANUAL_BACKUP_AGE,
            every => every * 2 + BACKUP_GRACE_PERIOD,
        };
        let one_off =
            fields::last_backup(crate::doctor::MANUAL_BACKUP_KEY).get(document).unwrap_or_default();
        let mut volumes = replicated_volume_names(document);
        volumes.retain(|name| {
            let saved_at = serde_json::from_value::<Timestamp>(one_off["volumes"][name].clone());
            !saved_at.is_ok_and(|at| now.since(at) <= MAX_MANUAL_BACKUP_AGE)
        });
        let age = times.max().map(|at: Timestamp| now.since(at));
        let has_interval = backup.every_ms != 0;
        if !volumes.is_empty() && backup.targets.is_empty() {
            // A configured target without volumes is a problem that the status reports.
            let fix = &format!("{raptor} {ADD_TARGET_EXAMPLE}");
            self.report(
                Check::Backup,
                None,
                HostCondition::VolumesNotBackedUp { volumes: &volumes, fix, has_interval },
            );
        } else if age.is_some_and(|age| age <= limit) {
            self.passed.insert(Check::Backup);
        } else {
            let directory = if backup.targets.is_empty() { " ~/raptor-backups" } else { "" };
            let fix = &format!("{raptor} backup{directory}");
            self.report(Check::Backup, None, HostCondition::BackupOld { age, fix, has_interval });
        }

        let keys = fields::recovery_keys().keys(document);
        if fields::saved_recovery_key().get(document).is_some_and(|saved| keys.contains(&saved)) {
            self.passed.insert(Check::RecoveryKey);
            return;
        }
        let place = &key_file.as_ref().map_or_else(
            || format!("the key (`{raptor} secret recovery` says where it is)"),
            |path| path.display().to_string(),
        );
        let fix = &format!("{raptor} secret recovery --saved");
        self.report(Check::RecoveryKey, None, HostCondition::RecoveryKeyNotSaved { place, fix });
    }
}

#[cfg(test)]
mod tests;
