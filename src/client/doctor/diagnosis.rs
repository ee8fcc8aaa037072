//! Evaluates the evidence that `raptor doctor` has collected. This module performs no I/O.
//!
//! A check is only `ok` if a rule here says so. Missing evidence makes it `not_checked`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::{AgentStatus, LinkView, MeshView};
use raptor_machines::config::Config;
use raptor_machines::ssh::shell::{quote, quote_all};
use raptor_mesh::RingTopology;
use raptor_model::sections::{BACKUPS_SECTION, RECOVERY_KEYS_SECTION, THROWAWAY_FLAG_SECTION};
use raptor_model::shell::quote_for_hint;
use raptor_model::{
    LinkMode, NatKind, Problem, ProblemKind, Purpose, RELEASE_VERSION, Reason, SshDestination,
    Subject, SubjectKind, Timestamp,
};
use raptor_planner::services::survey::HostFirewall;
use raptor_planner::workers::{mark_worker_advice, mark_worker_text};
use raptor_sys::engine_profile::{EngineProfile, UnsupportedEngine};
use serde::Serialize;
use serde_json::Value;

use crate::connect::agent::{FailureCause, SshdFault};
use crate::connect::endpoint::Endpoint;
use crate::display::format_duration;
use crate::doctor::RECOVERY_SAVED_SECTION;
use crate::doctor::firewall::{self, FirewallFix};
use crate::error::CommandError;
use crate::machines::machine_shell::Target;
use crate::network::port_check::{self, PortCheck};
use crate::volumes::offsite::{ADD_TARGET_EXAMPLE, replicated_volume_names};

/// A clock that differs by more than this many seconds causes a warning.
const CLOCK_WARNING_S: u64 = 10;

/// A clock that differs by more than this many seconds is a problem.
const CLOCK_PROBLEM_S: u64 = 60;

/// The MTU in bytes that common tunnels provide. A link with a smaller MTU is called narrow.
const USUAL_MTU: usize = 1_400;

/// The smallest MTU that IPv6 allows, at which the search for a link's MTU starts.
const MIN_MTU: usize = 1_280;

/// How long a new link may take to discover its MTU.
const MTU_SEARCH_TIME: Duration = Duration::from_secs(10);

/// The free space in KiB below which a disk counts as full.
const MIN_FREE_KIB: u64 = 32 * 1024;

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
        if problem.is_warning() { Self::Warning } else { Self::Problem }
    }
}

/// The result of one check on one machine or on the whole cluster, with advice on fixing it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    /// How serious the finding is.
    pub result: Verdict,
    /// The check that produced the finding.
    pub check: Check,
    /// The name of the machine, or `None` if the finding is about the cluster.
    pub node: Option<String>,
    /// A description of what is wrong.
    pub message: String,
    /// Advice on how to fix it. Empty if there is none.
    pub remedy: String,
    /// A command that the user can run in this host's shell to fix or investigate it.
    pub command: Option<String>,
}

impl Finding {
    fn remedy(&mut self, remedy: impl Into<String>) -> &mut Self {
        self.remedy = remedy.into();
        self
    }

    /// Sets the suggested command, and a remedy that quotes the command followed by its `effect`.
    fn command(&mut self, command: String, effect: &str) {
        self.remedy = format!("`{command}` {effect}");
        self.command = Some(command);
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

/// The evidence that `raptor doctor` has collected about a cluster.
pub struct ClusterEvidence {
    /// The evidence from each machine, sorted by name.
    pub machines: Vec<MachineEvidence>,
    /// The name of the machine that the user selected, or `None` to report on all machines.
    pub only: Option<String>,
    /// The connected agent's status, including the problems of the whole cluster. `None` if no
    /// agent is reachable.
    pub status: Option<AgentStatus>,
    /// The replicated document, or `None` if no full member is reachable.
    pub document: Option<Value>,
    /// The merged configuration, or the error that prevented loading it.
    pub config: Result<Config, CommandError>,
    /// The path of the cluster's recovery key, if the key is on this host.
    pub key_file: Option<PathBuf>,
    /// The start of a suggested command: `raptor`, followed by the options that select this
    /// cluster.
    pub raptor: String,
    /// The time at which the evidence was collected.
    pub now: Timestamp,
}

impl ClusterEvidence {
    /// Returns whether a rule has replaced the dead member on `machine`, so that nothing there needs
    /// a repair. A machine that the user asks about is examined anyway.
    fn is_replaced(&self, machine: &MachineEvidence) -> bool {
        if machine.agent.is_some() || self.only.as_deref() == Some(machine.name()) {
            return false;
        }
        let mut problems = self.status.iter().flat_map(|status| &status.details);
        problems.any(|problem| {
            problem.reason == Reason::MemberReplaced && problem.is_about_member(machine.name())
        })
    }
}

/// The evidence that `raptor doctor` has collected about one machine.
#[derive(Debug, Default)]
pub struct MachineEvidence {
    /// The machine's name, membership and address.
    pub target: Target,
    /// The result of logging in over SSH, or `None` if no login was tried.
    pub login: Option<Result<(), FailureCause>>,
    /// The `ssh` command line that logs in to the machine. Only set if its agent is unreachable.
    pub login_command: Option<Vec<String>>,
    /// The complete sections of the output of `survey.sh`, by section name.
    pub survey: BTreeMap<String, String>,
    /// The reason why the survey is incomplete, or `None` if it finished.
    pub failure: Option<String>,
    /// The status that the machine's own agent reported to the survey, or `None` if it did not
    /// respond.
    pub agent: Option<AgentStatus>,
    /// A lower bound on how many seconds the machine's clock is ahead of this host's, or behind it
    /// if negative. `None` if the survey lacks the time.
    pub clock_s: Option<i64>,
    /// The member's links and routes, or `None` if they could not be read.
    pub mesh: Option<MeshView>,
    /// Whether this host can reach the machine's published ports.
    pub ports: PortCheck,
    /// The content of the machine's logs, by their file names in the bundle.
    pub logs: BTreeMap<&'static str, String>,
}

impl MachineEvidence {
    /// Parses the output of `survey.sh`, which ran from `began` to `ended` by this host's clock.
    pub(crate) fn parse_survey(&mut self, text: &str, began: Timestamp, ended: Timestamp) {
        // Skip the last section, which is either the empty end marker or was cut off.
        for section in text.rsplit("\n=== ").skip(1) {
            let (name, body) = section.split_once('\n').unwrap_or((section, ""));
            self.survey.insert(name.to_owned(), body.trim().to_owned());
        }
        self.agent = self.survey_section("status").and_then(|text| serde_json::from_str(text).ok());

        let offset = |section, own: Timestamp| {
            let theirs = self.survey_section(section)?.parse::<i64>().ok()?;
            theirs.checked_sub_unsigned(own.as_millis() / 1000)
        };
        let bounds = offset("first_time", began).zip(offset("last_time", ended));
        self.clock_s = bounds.map(|(most, least)| if most < 0 { most } else { least.max(0) });
    }

    /// Returns the text of a section of the survey, or `None` if the survey did not complete that
    /// section.
    pub fn survey_section(&self, name: &str) -> Option<&str> {
        self.survey.get(name).map(String::as_str)
    }

    fn name(&self) -> &str {
        &self.target.name
    }

    /// Returns whether the machine's agent is unreachable, so that `raptor exec` cannot be used on
    /// it.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.agent.is_none() || !self.target.is_alive()
    }

    /// Returns the problems that this machine's agent reports and that are not among `shared`, the
    /// problems of the whole cluster.
    fn own_problems(&self, shared: &[Problem]) -> Vec<Problem> {
        // Ignore problems about members, because a member that is cut off reports all others as
        // failed.
        let reported = self.agent.iter().flat_map(|agent| &agent.details);
        let reported = reported.filter(|problem| problem.kind != ProblemKind::Member);
        if !self
            .target
            .member
            .as_ref()
            .is_some_and(|member| !member.role.may(Purpose::AdviseOperator))
        {
            // `raptor status` may have put a headline in front of the message.
            let is_shared = |problem: &Problem| {
                shared.iter().any(|known| {
                    known.reason == problem.reason && known.subjects == problem.subjects
                })
            };
            return reported.filter(|problem| !is_shared(problem)).cloned().collect();
        }

        // A worker is only believed about itself, and only where no full member has worded the
        // problem.
        let name = self.name();
        let is_new = |problem: &&Problem| {
            let is_same =
                |known: &Problem| known.reason == problem.reason && known.is_about_member(name);
            problem.is_about_member(name) && !shared.iter().any(is_same)
        };
        let marked = |problem: &Problem| {
            let message = mark_worker_text(&problem.message);
            let remedy = mark_worker_advice(&problem.remedy);
            Problem::new(problem.reason, [Subject::member(name)], message, remedy)
                .into_warning_if(problem.is_warning())
        };
        reported.filter(is_new).map(marked).collect()
    }

    /// Returns the SSH destination at the member's current address, if its login names an IP
    /// address that the member no longer has.
    fn new_destination(&self) -> Option<SshDestination> {
        if !self.target.is_alive() {
            return None;
        }
        let member = self.target.member.as_ref()?;
        let Endpoint::Ssh(login) = self.target.endpoint.as_ref()? else { return None };
        let recorded: IpAddr = login.destination.host.parse().ok()?;

        let addresses: Vec<IpAddr> =
            member.endpoints.iter().map(|endpoint| endpoint.ip().to_canonical()).collect();
        // A login through loopback uses a forwarded port, which does not depend on the address.
        if recorded.is_loopback() || addresses.contains(&recorded) {
            return None;
        }

        let is_alike =
            |address: &&IpAddr| address.is_ipv4() == recorded.is_ipv4() && !address.is_loopback();
        let current = addresses.iter().find(is_alike)?;
        Some(SshDestination { host: current.to_string(), ..login.destination.clone() })
    }

    /// Returns whether this is a `local` member, which is a process without a machine of its own.
    fn is_process(&self) -> bool {
        self.target.member.as_ref().is_some_and(|member| member.compute_type == "local")
            || self
                .survey_section("machine")
                .is_some_and(|file| file.contains(r#""compute_type": "local""#))
    }

    /// Returns the UDP port on which the member listens for the mesh, if it is known.
    fn port(&self) -> Option<u16> {
        let own = self.agent.iter().flat_map(|agent| &agent.endpoints);
        let file = self
            .survey_section("machine")
            .and_then(|text| serde_json::from_str::<Value>(text).ok());
        // Behind NAT the first endpoint has the router's port.
        let listen =
            file.and_then(|file| file["listen"].as_str()?.rsplit(':').next()?.parse().ok());
        listen.filter(|port| *port != 0).or(own.last().map(std::net::SocketAddr::port))
    }

    /// Returns the machine's network devices with their MTUs. The device of the default route comes
    /// first.
    fn devices(&self) -> impl Iterator<Item = (&str, usize)> {
        let lines = self.survey_section("devices").unwrap_or_default().lines();
        lines.filter_map(|line| {
            let (device, mtu) = line.split_once(' ')?;
            Some((device, mtu.parse().ok()?))
        })
    }

    /// Returns the reason why raptor cannot use the machine's container engine, if the survey shows
    /// one.
    fn unsupported_engine(&self) -> Option<UnsupportedEngine> {
        match self.survey_section("podman") {
            Some("no_client") => return Some(UnsupportedEngine::NoClient),
            Some("no_socket") => return Some(UnsupportedEngine::NoSocket),
            _ => {}
        }

        let info: Value = serde_json::from_str(self.survey_section("engine")?).ok()?;
        EngineProfile::from_info(&info).err()
    }

    /// Returns the SSH host keys from the survey, or the recorded keys if the survey lacks them.
    fn host_keys(&self) -> Vec<&str> {
        let recorded = || self.target.host_keys.iter().map(String::as_str).collect();
        self.survey_section("host_keys").map_or_else(recorded, |keys| keys.lines().collect())
    }
}

/// Runs all checks on the collected evidence.
pub fn diagnose(cluster: &ClusterEvidence) -> Diagnosis {
    use Check::{
        Agent, Backup, Clock, Disk, Docker, Firewall, HostKeys, Mtu, Names, Nat, RecoveryKey, Ssh,
        Status, Udp, Version,
    };

    let mut checker = Checker { cluster, findings: Vec::new() };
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

    let mut findings = checker.findings;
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
        findings.iter().find(|finding| finding.check == check).map(|finding| finding.result)
    };
    let mut checks: BTreeMap<Check, Verdict> =
        all.map(|check| (check, worst(check).unwrap_or(Verdict::NotApplicable))).into();
    // The row must agree with `raptor status`, even if a more precise finding has replaced the
    // problem.
    checks.entry(Status).and_modify(|verdict| *verdict = status_verdict.min(*verdict));

    findings.retain(|finding| finding.result != Verdict::Ok);
    Diagnosis { checks, findings }
}

/// Runs the checks on a cluster, and collects their findings.
struct Checker<'a> {
    cluster: &'a ClusterEvidence,
    findings: Vec<Finding>,
}

impl<'a> Checker<'a> {
    /// Adds a finding about `machine`, or about the cluster if that is `None`. Returns the finding,
    /// so that the caller can add a remedy.
    fn add(
        &mut self,
        result: Verdict,
        check: Check,
        machine: Option<&MachineEvidence>,
        message: impl Into<String>,
    ) -> &mut Finding {
        let index = self.findings.len();
        self.findings.push(Finding {
            result,
            check,
            node: machine.map(|machine| machine.name().to_owned()),
            message: message.into(),
            remedy: String::new(),
            command: None,
        });
        &mut self.findings[index]
    }

    fn ok(&mut self, check: Check, machine: &MachineEvidence) {
        self.add(Verdict::Ok, check, Some(machine), "");
    }

    /// Records that the evidence for `check` is missing on `machine`.
    fn not_checked(&mut self, check: Check, machine: &MachineEvidence) {
        let reason = match &machine.failure {
            Some(reason) => reason,
            None if machine.agent.is_none() => "its agent is unreachable",
            None => "the machine did not report this",
        };
        self.add(Verdict::NotChecked, check, Some(machine), reason);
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

    /// Checks that this host can log in to the machine.
    fn check_ssh(&mut self, machine: &MachineEvidence) {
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
    fn check_agent(&mut self, machine: &MachineEvidence) {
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
    fn check_disk(&mut self, machine: &MachineEvidence) {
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
    fn report_full_disk(&mut self, result: Verdict, machine: &MachineEvidence, message: &str) {
        let script =
            "du -axk / /var/lib/raptor /var/lib/docker 2>/dev/null | sort -nu | tail -n 20";
        let command = self.remote_command(machine, script);
        self.add(result, Check::Disk, Some(machine), message).command(
            command,
            "lists the largest files and directories; delete what you do not need",
        );
    }

    /// Checks the machine's mesh links, which covers the firewall, UDP, NAT and MTU checks.
    fn check_links(&mut self, machine: &'a MachineEvidence) {
        let name = machine.name();
        let machines = &self.cluster.machines;
        let checks = [Check::Firewall, Check::Udp, Check::Nat, Check::Mtu];
        let is_running = |other: &MachineEvidence| other.agent.is_some() || other.target.is_alive();
        let has_others = machines.iter().any(|other| other.name() != name && is_running(other));
        let is_alone = |agent: &AgentStatus| agent.links.is_empty() && has_others;
        let is_unreachable_member = machine.target.member.is_some() && !machine.target.is_alive();
        if machine.agent.as_ref().is_some_and(|agent| is_unreachable_member || is_alone(agent)) {
            let port = machine.port().map_or_default(|port| format!(" {port}"));
            let message = format!(
                "the agent of {name} is running, but cannot reach the other members over UDP"
            );
            self.add(Verdict::Problem, Check::Udp, Some(machine), message).remedy(format!(
                "allow UDP port{port} in both directions, including in the provider's firewall and the \
                 router; where that is not possible, `raptor net relay USER@MEMBER` on {name} carries the \
                 mesh through SSH. An agent that has just started or resumed needs a few seconds to connect"
            ));
            self.check_firewall(Verdict::Problem, machine);
            for check in [Check::Nat, Check::Mtu] {
                self.add(Verdict::NotChecked, check, Some(machine), "it has no link to measure");
            }
            return;
        }

        match &machine.mesh {
            _ if machines.len() == 1 && self.cluster.status.is_some() => {}
            Some(mesh) if !mesh.links.is_empty() => {
                self.check_neighbours(machine, mesh);
                self.check_mtu(machine);
            }
            Some(_) => {
                for check in checks {
                    self.add(Verdict::NotChecked, check, Some(machine), "no other agent runs");
                }
            }
            None => checks.into_iter().for_each(|check| self.not_checked(check, machine)),
        }
    }

    /// Checks whether the firewall blocks the mesh's UDP port, on a machine that is known to lack a
    /// link.
    fn check_firewall(&mut self, result: Verdict, machine: &MachineEvidence) {
        let Some(port) = machine.survey_section("nft").and(machine.port()) else {
            return self.not_checked(Check::Firewall, machine);
        };
        let listing = |kind: &str| machine.survey_section(kind).unwrap_or_default();
        let Some(fix) = firewall::find_blocking_port(listing, port) else {
            return self.ok(Check::Firewall, machine);
        };
        let message =
            format!("{} on {} seems to block UDP port {port}", fix.firewall, machine.name());
        self.report_firewall(result, machine, message, &fix);
    }

    /// Reports a firewall that blocks traffic, with the command that opens it.
    fn report_firewall(
        &mut self,
        result: Verdict,
        machine: &MachineEvidence,
        message: String,
        fix: &FirewallFix,
    ) {
        let is_persistent = ["ufw", "firewalld"].contains(&fix.firewall);
        let effect =
            if is_persistent { "opens it" } else { "opens it; add that to the saved rules too" };
        let command = self.remote_command(machine, &fix.command);
        self.add(result, Check::Firewall, Some(machine), message).command(command, effect);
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
        let message = format!(
            "{} on {} blocks traffic from members on {interface}",
            fix.firewall,
            machine.name()
        );
        self.report_firewall(result, machine, message, &fix);
        true
    }

    /// Checks that the member has a direct link to each of its neighbours in the mesh's ring
    /// topology. Members only connect to those neighbours, so other missing links prove nothing.
    fn check_neighbours(&mut self, machine: &MachineEvidence, mesh: &MeshView) {
        for check in [Check::Firewall, Check::Udp, Check::Nat] {
            self.ok(check, machine);
        }

        let is_dialled = |view: &&MeshView| view.link_mode == LinkMode::Full;
        let views =
            self.cluster.machines.iter().filter_map(|other| other.mesh.as_ref()).filter(is_dialled);
        let alive = mesh.routes.iter().filter(|route| route.status == raptor_model::Status::Alive);
        let on_rings =
            alive.filter(|route| route.link_mode == LinkMode::Full).map(|route| route.address);
        let rings = self.cluster.config.as_ref().map_or(1, |config| config.mesh.rings);
        let rings = RingTopology::new(rings, on_rings.chain([mesh.address]));
        let wanted = rings.neighbours(mesh.address, |_| true);
        let missing = views.filter(|other| {
            is_dialled(&mesh)
                && wanted.contains(&other.address)
                && mesh.links.iter().all(|link| link.id != other.id)
        });

        let is_behind_nat = |view: &MeshView| {
            [NatKind::Easy, NatKind::Symmetric]
                .iter()
                .any(|kind| view.nat == Some(kind.to_string()))
        };
        let (behind_nat, blocked): (Vec<&MeshView>, Vec<&MeshView>) =
            missing.partition(|other| is_behind_nat(mesh) && is_behind_nat(other));

        let detour = |others: &[&MeshView]| {
            let names: Vec<&str> = others.iter().map(|view| view.node.as_str()).collect();
            format!("{} reaches {} only through other members", mesh.node, names.join(", "))
        };
        let port = machine.port().map_or_default(|port| format!(" {port}"));
        if !behind_nat.is_empty() {
            let message = format!("{}, because NAT is on both sides", detour(&behind_nat));
            let command = format!("{} config set mesh.port_mapping true", self.cluster.raptor);
            let effect = format!(
                "asks the routers to forward the port, once the agents have restarted; or forward UDP \
                 port{port} there yourself"
            );
            self.add(Verdict::Warning, Check::Nat, Some(machine), message)
                .command(command, &effect);
        }
        if !blocked.is_empty() {
            self.add(Verdict::Warning, Check::Udp, Some(machine), detour(&blocked)).remedy(
                format!("allow UDP port{port} between them, if they should connect directly"),
            );
            self.check_firewall(Verdict::Warning, machine);
        }
    }

    /// Returns the links from or to the machine `name` whose MTU is unusually small, keyed by the
    /// name of the member at the other end.
    fn narrow_links(&self, name: &str) -> BTreeMap<&'a str, &'a LinkView> {
        let mut narrow = BTreeMap::new();
        for mesh in self.cluster.machines.iter().filter_map(|machine| machine.mesh.as_ref()) {
            for link in mesh.links.iter().filter(|link| link.mtu < USUAL_MTU) {
                for (own, other) in [(&mesh.node, &link.node), (&link.node, &mesh.node)] {
                    if own.as_str() == name {
                        narrow.insert(other.as_str(), link);
                    }
                }
            }
        }
        narrow
    }

    /// Checks for links whose MTU is unusually small, and blames the end that is the likely cause.
    fn check_mtu(&mut self, machine: &MachineEvidence) {
        self.ok(Check::Mtu, machine);

        let has_small_device =
            |machine: &MachineEvidence| machine.devices().any(|(_, mtu)| mtu < USUAL_MTU);
        let is_own_small = has_small_device(machine);
        let narrow = self.narrow_links(machine.name());
        let mut names = Vec::new();
        let mut least = USUAL_MTU;
        for (other, link) in &narrow {
            let is_other_small = self
                .cluster
                .machines
                .iter()
                .any(|peer| peer.name() == *other && has_small_device(peer));
            // The end with more narrow links is nearer to the cause.
            let other_has_more = self.narrow_links(other).len() > narrow.len();
            let is_intended = link.mtu >= MIN_MTU && (is_own_small || is_other_small);
            if is_intended || (!is_own_small && (is_other_small || other_has_more)) {
                continue;
            }

            if self.cluster.now.since(link.since) < MTU_SEARCH_TIME {
                self.add(Verdict::NotChecked, Check::Mtu, Some(machine), "a link is too new");
            } else {
                names.push(*other);
                least = least.min(link.mtu);
            }
        }
        if names.is_empty() {
            return;
        }

        let name = machine.name();
        let others = names.join(", ");
        let message =
            format!("only packets of up to {least} bytes pass between {name} and {others}");
        let set_mtu = |device: &str, mtu| {
            self.remote_command(machine, &format!("ip link set dev {device} mtu {mtu}"))
        };

        if let Some((device, _)) = machine.devices().find(|(_, mtu)| *mtu < MIN_MTU) {
            let command = set_mtu(device, 1_500);
            let effect =
                "raises its MTU, if its network allows that; the mesh notices it within 10 minutes";
            self.add(Verdict::Warning, Check::Mtu, Some(machine), message).command(command, effect);
        } else if let Some((device, _)) = machine.devices().next()
            && least >= MIN_MTU
        {
            let command = set_mtu(device, least);
            let effect = "keeps other connections from hanging, until the next boot";
            self.add(Verdict::Warning, Check::Mtu, Some(machine), message).command(command, effect);
        } else {
            let remedy = "raise the MTU of the tunnel or router on that path; the mesh notices that within 10 minutes";
            self.add(Verdict::Warning, Check::Mtu, Some(machine), message).remedy(remedy);
        }
    }

    /// Checks the machine's clock. If all machines agree with each other, blames the clock of this
    /// host instead.
    fn check_clock(&mut self, machine: &MachineEvidence) {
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

    /// Checks that the machine resolves its `.raptor` name and its own host name.
    fn check_names(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        let lacks_dns = |line: &str| line.starts_with("hosts:") && !line.contains("dns");
        let own_name = r#"echo "127.0.1.1 $(uname -n)" >>/etc/hosts"#;
        for section in ["mesh_name", "host_name"] {
            match machine.survey_section(section) {
                Some("") if machine.agent.is_some() => {}
                Some("yes") => self.ok(Check::Names, machine),
                Some("no") if section == "host_name" => {
                    let message =
                        format!("{name} cannot resolve its own host name, which delays sudo");
                    let command = self.remote_command(machine, own_name);
                    self.add(Verdict::Warning, Check::Names, Some(machine), message)
                        .command(command, "adds it");
                }
                Some("no") => {
                    let message = format!("processes on {name} cannot resolve {name}.raptor");
                    let command = self
                        .remote_command(machine, "sed -i '/^hosts:/s/$/ dns/' /etc/nsswitch.conf");
                    let finding = self.add(Verdict::Problem, Check::Names, Some(machine), message);
                    // Only nsswitch.conf needs a command, because the agent repairs resolv.conf by
                    // itself.
                    if machine.survey_section("nsswitch").is_some_and(lacks_dns) {
                        finding.command(command, "lets them use DNS");
                    } else {
                        finding.remedy("check `hosts:` in /etc/nsswitch.conf, and that its firewall allows `lo`");
                    }
                }
                _ => self.not_checked(Check::Names, machine),
            }
        }
    }

    /// Reports published ports that this host cannot reach. That is only a warning, because the
    /// operator may block this host on purpose.
    fn check_ports(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        if let Some(message) = machine.ports.warning(name) {
            self.add(Verdict::Warning, Check::Firewall, Some(machine), message)
                .remedy(port_check::UNREACHABLE_PORTS_HINT);
        }

        let mut listings =
            ["iptables", "nft"].into_iter().filter_map(|tool| machine.survey_section(tool));
        if machine.ports == PortCheck::NotTried
            && listings.any(|rules| HostFirewall::from_rules(rules).filters_input)
        {
            let message = format!(
                "{name} has a firewall, and its published ports cannot be tested from here"
            );
            self.add(Verdict::Warning, Check::Firewall, Some(machine), message)
                .remedy("connect to them from another host");
        }
    }

    /// Checks the container engine. A failure is only a warning, because [`Self::check_status`]
    /// adds a problem if a service needs the engine.
    fn check_docker(&mut self, machine: &MachineEvidence) {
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
    fn check_version(&mut self, machine: &MachineEvidence) {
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
    fn check_host_keys(&mut self, machine: &MachineEvidence) {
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

    /// Adds the problems that the agents report, and returns the worst verdict among them.
    ///
    /// Every agent's report counts, because some problems are only known to the affected agent.
    fn check_status(&mut self) -> Verdict {
        let cluster = self.cluster;
        let result = if cluster.status.is_some() { Verdict::Ok } else { Verdict::NotChecked };
        self.add(result, Check::Status, None, NO_AGENT);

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

        let Problem { kind, reason, message, remedy, command, .. } = problem;
        let result = Verdict::of(problem);
        let cluster = self.cluster;
        let find_machine =
            |name: &str| cluster.machines.iter().find(|machine| machine.name() == name);
        let machines: Vec<Option<&MachineEvidence>> =
            problem.subject_names(SubjectKind::Member).map(find_machine).collect();
        if let (Reason::DiskFull | Reason::DiskNearlyFull, [Some(machine)]) =
            (reason, &machines[..])
        {
            return self.report_full_disk(result, machine, message);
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
        self.add(result, check, None, message).remedy(remedy).command = command;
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
            Ok((document, _)) if document.get(THROWAWAY_FLAG_SECTION).is_some() => return,
            Ok((document, config)) => (document, &config.backup),
            Err(reason) => {
                self.add(Verdict::NotChecked, Check::Backup, None, &reason);
                self.add(Verdict::NotChecked, Check::RecoveryKey, None, reason);
                return;
            }
        };

        let records = document[BACKUPS_SECTION].as_object().into_iter().flatten();
        let times =
            records.filter_map(|(_, record)| serde_json::from_value(record["at"].clone()).ok());
        let limit = match Duration::from_millis(backup.every_ms) {
            every if every.is_zero() || backup.targets.is_empty() => MAX_MANUAL_BACKUP_AGE,
            every => every * 2 + BACKUP_GRACE_PERIOD,
        };
        let one_off = &document[BACKUPS_SECTION][crate::doctor::MANUAL_BACKUP_KEY]["volumes"];
        let mut volumes = replicated_volume_names(document);
        volumes.retain(|name| {
            let saved_at = serde_json::from_value::<Timestamp>(one_off[name].clone());
            !saved_at.is_ok_and(|at| now.since(at) <= MAX_MANUAL_BACKUP_AGE)
        });
        let (result, message) = match times.max().map(|at: Timestamp| now.since(at)) {
            None => (Verdict::Warning, "no backup of the cluster is recorded".to_owned()),
            Some(age) if age <= limit => (Verdict::Ok, String::new()),
            Some(age) => {
                (Verdict::Warning, format!("the last backup is {} old", format_duration(age)))
            }
        };
        let directory = if backup.targets.is_empty() { " ~/raptor-backups" } else { "" };
        if volumes.is_empty() || !backup.targets.is_empty() {
            self.add(result, Check::Backup, None, message).command(
                format!("{raptor} backup{directory}"),
                "creates a backup; set `backup.every_ms` for regular backups",
            );
        } else {
            // A configured target without volumes is a problem that the status reports.
            let message = format!("no backup has the data of {}", volumes.join(", "));
            self.add(Verdict::Warning, Check::Backup, None, message).command(
                format!("{raptor} {ADD_TARGET_EXAMPLE}"),
                "adds a target for the volumes, with your own URL; set `backup.every_ms` for regular backups",
            );
        }

        let keys = document[RECOVERY_KEYS_SECTION].as_object().filter(|keys| !keys.is_empty());
        let saved = document[RECOVERY_SAVED_SECTION].as_str();
        let is_saved = keys.zip(saved).is_some_and(|(keys, saved)| keys.contains_key(saved));
        let result = if is_saved { Verdict::Ok } else { Verdict::Warning };
        let message = "nobody has confirmed a copy of the recovery key, which is needed to restore any backup";
        let finding = self.add(result, Check::RecoveryKey, None, message);
        let command = format!("{raptor} secret recovery --saved");
        let place = key_file.as_ref().map_or_else(
            || format!("the key (`{raptor} secret recovery` says where it is)"),
            |path| path.display().to_string(),
        );
        finding.remedy(format!("copy {place} to a safe place elsewhere, then run `{command}`"));
        finding.command = Some(command);
    }
}

#[cfg(test)]
mod tests;
