//! Judges what `raptor doctor` has collected. Pure.
//!
//! A check is `ok` only where a rule here says so. What is missing makes it `not_checked`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use raptor_api::{AgentStatus, LinkView, MeshView};
use raptor_machines::config::Config;
use raptor_machines::ssh::shell::{quote, quote_all};
use raptor_mesh::RingTopology;
use raptor_model::shell::hint_argument;
use raptor_model::{
    BUILD, LinkMode, NatKind, Problem, ProblemKind, Reason, Subject, SubjectKind, Timestamp,
};
use raptor_planner::services::survey::HostFirewall;
use raptor_planner::workers::{mark_worker_advice, mark_worker_text};
use raptor_store::document::{BACKUPS, RECOVERY, THROWAWAY};
use raptor_sys::engine_profile::{EngineProfile, UnsupportedEngine};
use serde::Serialize;
use serde_json::Value;

use crate::connect::agent::{FailureCause, SshdFault};
use crate::connect::endpoint::Endpoint;
use crate::display::format_duration;
use crate::doctor::{RECOVERY_SAVED, firewall};
use crate::error::CommandError;
use crate::machines::machine_shell::Target;
use crate::network::port_check::{self, PortCheck};

/// Seconds by which a clock may differ before it is a warning, and before it is a problem.
const CLOCK_LIMITS_S: (u64, u64) = (10, 60);

/// Common tunnels leave this much, in bytes.
const MTU_USUAL: usize = 1_400;

/// The least that IPv6 allows, and where the search for a link's MTU begins.
const MTU_MIN: usize = 1_280;

const MTU_SEARCH_TIME: Duration = Duration::from_secs(10);

const FREE_KIB_MIN: u64 = 32 * 1024;

/// For backups that people make by hand.
const BACKUP_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

/// How much later than two intervals an automatic backup may come.
const BACKUP_DELAY: Duration = Duration::from_secs(600);

const NO_AGENT: &str = "no agent answers";

/// Causes come before their effects. `docs/guides/troubleshooting.md` describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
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
    /// The other problems of `raptor status`.
    Status,
}

/// The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Problem,
    NotChecked,
    Warning,
    Ok,
    NotApplicable,
}

impl Verdict {
    fn of(problem: &Problem) -> Self {
        if problem.is_warning() { Self::Warning } else { Self::Problem }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub result: Verdict,
    pub check: Check,
    /// None if it is about the cluster.
    pub node: Option<String>,
    pub message: String,
    pub remedy: String,
    /// A line for this computer's shell.
    pub command: Option<String>,
}

impl Finding {
    fn remedy(&mut self, remedy: impl Into<String>) -> &mut Self {
        self.remedy = remedy.into();
        self
    }

    fn command(&mut self, command: String, effect: &str) {
        self.remedy = format!("`{command}` {effect}");
        self.command = Some(command);
    }
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct Diagnosis {
    /// The worst result of each.
    pub checks: BTreeMap<Check, Verdict>,
    pub findings: Vec<Finding>,
}

pub struct Cluster {
    pub machines: Vec<Machine>,
    /// The machine that the user has named.
    pub only: Option<String>,
    /// With the problems of the whole cluster.
    pub status: Option<AgentStatus>,
    pub document: Option<Value>,
    pub config: Result<Config, CommandError>,
    /// The recovery key on this computer.
    pub key_file: Option<PathBuf>,
    /// How a command for this cluster begins.
    pub raptor: String,
    pub now: Timestamp,
}

#[derive(Debug, Default)]
pub struct Machine {
    pub target: Target,
    /// None if this computer has no login for it.
    pub login: Option<Result<(), FailureCause>>,
    /// If it is silent: the words of an `ssh` command that logs in.
    pub login_command: Option<Vec<String>>,
    /// The whole sections of `survey.sh`.
    pub survey: BTreeMap<String, String>,
    /// Why the survey is not complete.
    pub failure: Option<String>,
    pub agent: Option<AgentStatus>,
    /// Seconds that its clock is at least ahead of this computer's; negative if behind.
    pub clock_s: Option<i64>,
    pub mesh: Option<MeshView>,
    pub ports: PortCheck,
    /// By their names in the bundle.
    pub logs: BTreeMap<&'static str, String>,
}

impl Machine {
    pub fn set_survey(&mut self, text: &str, began: Timestamp, ended: Timestamp) {
        // The last one is empty, or was cut off.
        for section in text.rsplit("\n=== ").skip(1) {
            let (name, body) = section.split_once('\n').unwrap_or((section, ""));
            self.survey.insert(name.to_owned(), body.trim().to_owned());
        }
        self.agent = self.section("status").and_then(|text| serde_json::from_str(text).ok());
        let offset = |section, own: Timestamp| {
            let theirs = self.section(section)?.parse::<i64>().ok()?;
            theirs.checked_sub_unsigned(own.as_millis() / 1000)
        };
        let bounds = offset("first_time", began).zip(offset("last_time", ended));
        self.clock_s = bounds.map(|(most, least)| if most < 0 { most } else { least.max(0) });
    }

    pub fn section(&self, name: &str) -> Option<&str> {
        self.survey.get(name).map(String::as_str)
    }

    fn name(&self) -> &str {
        &self.target.name
    }

    /// Whether `raptor exec` cannot reach it.
    pub fn is_silent(&self) -> bool {
        self.agent.is_none() || !self.target.is_alive()
    }

    /// Returns the problems that its agent reports. `shared` are the problems of the whole cluster.
    fn own_problems(&self, shared: &[Problem]) -> Vec<Problem> {
        // One that is cut off would call all others failed.
        let reported = self.agent.iter().flat_map(|agent| &agent.details);
        let reported = reported.filter(|problem| problem.kind != ProblemKind::Member);
        if !self.target.member.as_ref().is_some_and(|member| member.role.is_worker()) {
            // `raptor status` may have put a headline in front of the message.
            let is_shared = |problem: &Problem| {
                shared.iter().any(|known| {
                    known.reason == problem.reason && known.subjects == problem.subjects
                })
            };
            return reported.filter(|problem| !is_shared(problem)).cloned().collect();
        }

        // A worker is only believed about itself, and only where no full member has worded the problem.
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
                .warning_if(problem.is_warning())
        };
        reported.filter(is_new).map(marked).collect()
    }

    /// A `local` member has no machine of its own.
    fn is_process(&self) -> bool {
        self.target.member.as_ref().is_some_and(|member| member.compute_type == "local")
            || self.section("machine").is_some_and(|it| it.contains(r#""compute_type": "local""#))
    }

    fn port(&self) -> Option<u16> {
        let own = self.agent.iter().flat_map(|agent| &agent.endpoints);
        let file = self.section("machine").and_then(|it| serde_json::from_str::<Value>(it).ok());
        // Behind NAT the first endpoint has the router's port.
        let listen = file.and_then(|it| it["listen"].as_str()?.rsplit(':').next()?.parse().ok());
        listen.filter(|port| *port != 0).or(own.last().map(std::net::SocketAddr::port))
    }

    /// Its network devices with their MTUs; that of the default route is first.
    fn devices(&self) -> impl Iterator<Item = (&str, usize)> {
        let lines = self.section("devices").unwrap_or_default().lines();
        lines
            .filter_map(|line| line.split_once(' ').and_then(|it| Some((it.0, it.1.parse().ok()?))))
    }

    fn unsupported_engine(&self) -> Option<UnsupportedEngine> {
        match self.section("podman") {
            Some("no_client") => return Some(UnsupportedEngine::NoClient),
            Some("no_socket") => return Some(UnsupportedEngine::NoSocket),
            _ => {}
        }

        let info: Value = serde_json::from_str(self.section("engine")?).ok()?;
        EngineProfile::from_info(&info).err()
    }

    fn host_keys(&self) -> Vec<&str> {
        let recorded = || self.target.host_keys.iter().map(String::as_str).collect();
        self.section("host_keys").map_or_else(recorded, |keys| keys.lines().collect())
    }
}

pub fn diagnose(cluster: &Cluster) -> Diagnosis {
    use Check::{
        Agent, Backup, Clock, Disk, Docker, Firewall, HostKeys, Mtu, Names, Nat, RecoveryKey, Ssh,
        Status, Udp, Version,
    };
    let mut judge = Judge { cluster, findings: Vec::new() };
    for machine in &cluster.machines {
        judge.ssh(machine);
        judge.agent(machine);
        judge.disk(machine);
        judge.links(machine);
        judge.ports(machine);
        judge.clock(machine);
        judge.version(machine);
        if !machine.is_process() {
            judge.names(machine);
            judge.docker(machine);
            judge.host_keys(machine);
        }
    }
    let status_verdict = judge.status();
    if cluster.only.is_none() {
        judge.recovery();
    }
    let mut findings = judge.findings;
    findings.retain(|it| cluster.only.is_none() || it.node.is_none() || it.node == cluster.only);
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
    let worst = |check| findings.iter().find(|it| it.check == check).map(|it| it.result);
    let mut checks: BTreeMap<Check, Verdict> =
        all.map(|check| (check, worst(check).unwrap_or(Verdict::NotApplicable))).into();
    // The row must agree with `raptor status`, even if a more precise finding has replaced the problem.
    checks.entry(Status).and_modify(|verdict| *verdict = status_verdict.min(*verdict));

    findings.retain(|it| it.result != Verdict::Ok);
    Diagnosis { checks, findings }
}

struct Judge<'a> {
    cluster: &'a Cluster,
    findings: Vec<Finding>,
}

impl<'a> Judge<'a> {
    fn add(
        &mut self,
        result: Verdict,
        check: Check,
        machine: Option<&Machine>,
        message: impl Into<String>,
    ) -> &mut Finding {
        let (node, message) = (machine.map(|it| it.name().to_owned()), message.into());
        let (place, remedy) = (self.findings.len(), String::new());
        self.findings.push(Finding { result, check, node, message, remedy, command: None });
        &mut self.findings[place]
    }

    fn ok(&mut self, check: Check, machine: &Machine) {
        self.add(Verdict::Ok, check, Some(machine), "");
    }

    fn unchecked(&mut self, check: Check, machine: &Machine) {
        let why = match &machine.failure {
            Some(why) => why,
            None if machine.agent.is_none() => "its agent does not answer",
            None => "it did not tell",
        };
        self.add(Verdict::NotChecked, check, Some(machine), why);
    }

    /// The command that runs `script` on the machine as the agent's user.
    fn on(&self, machine: &Machine, script: &str) -> String {
        let is_silent = machine.is_silent();
        let (raptor, name) = (&self.cluster.raptor, machine.name());
        let destination = match &machine.target.endpoint {
            Some(Endpoint::Unix(_)) => return script.to_owned(),
            Some(Endpoint::Ssh(ssh)) if is_silent => Some(&ssh.destination),
            Some(Endpoint::Spawned { .. }) if is_silent && self.cluster.status.is_some() => {
                return format!("{raptor} ssh {name} {}", hint_argument(script));
            }
            Some(Endpoint::Spawned { destination, .. }) if is_silent => Some(destination),
            _ => None,
        };
        let Some((destination, login)) = destination.zip(machine.login_command.as_ref()) else {
            return format!("{raptor} exec {name} {}", hint_argument(script));
        };
        let with_sudo = format!("sudo sh -c {}", quote(script));
        let remote = if destination.is_root() { script } else { &with_sudo };
        format!("{} {}", quote_all(login), hint_argument(remote))
    }

    fn ssh(&mut self, machine: &Machine) {
        let (name, is_alive) = (machine.name(), machine.target.is_alive());
        let cause = match &machine.login {
            None => return,
            Some(Ok(())) => return self.ok(Check::Ssh, machine),
            Some(Err(cause)) => cause,
        };
        let start =
            self.on(machine, "service ssh start || systemctl start sshd || service sshd start");
        let record = format!("{} doctor {name} --record-host-keys", self.cluster.raptor);
        let result = if is_alive { Verdict::Warning } else { Verdict::Problem };
        let message = format!("this computer cannot log in to {name}: {}", cause.why);
        let finding = self.add(result, Check::Ssh, Some(machine), message);
        if is_alive && cause.sshd_fault == Some(SshdFault::NotListening) {
            finding.command(start, "starts its sshd");
        } else if is_alive && cause.sshd_fault == Some(SshdFault::HostKeyChanged) {
            finding.command(record, "asks its agent for the keys that it has now");
        } else {
            finding.remedy(cause.hint.as_deref().unwrap_or("check that it runs, and its sshd too"));
        }
    }

    fn agent(&mut self, machine: &Machine) {
        let (name, raptor) = (machine.name(), &self.cluster.raptor);
        if machine.agent.is_some() || (machine.target.is_alive() && machine.survey.is_empty()) {
            return self.ok(Check::Agent, machine);
        }
        let Some(process) = machine.section("status").and(machine.section("process")) else {
            return self.unchecked(Check::Agent, machine);
        };
        let (message, command, effect) = if let Ok(pid) = process.parse::<u32>() {
            let message = format!("the agent of {name} runs, but does not answer");
            (message, self.on(machine, &format!("kill -9 {pid}")), "ends it, and another starts")
        } else {
            let error = machine.section("last_line").filter(|line| !line.is_empty());
            let error = error.map(|line| format!("; its log has: {line}")).unwrap_or_default();
            let start = if machine.target.is_here() {
                format!("{raptor} agent start")
            } else {
                self.on(machine, "/usr/local/bin/raptor agent start")
            };
            (format!("the agent of {name} does not run{error}"), start, "starts it")
        };
        let effect = format!("{effect}; `{raptor} agent logs {name}` may say why");
        self.add(Verdict::Problem, Check::Agent, Some(machine), message).command(command, &effect);
    }

    /// An agent watches its disks, and [`Self::status`] has what it finds.
    fn disk(&mut self, machine: &Machine) {
        let row = machine.section("disk").and_then(|it| it.lines().nth(1));
        match row.and_then(|row| row.split_whitespace().nth(3)?.parse::<u64>().ok()) {
            _ if machine.agent.is_some() => self.ok(Check::Disk, machine),
            Some(FREE_KIB_MIN..) => self.ok(Check::Disk, machine),
            Some(_) => {
                let message = format!("the disk of {} is full (raptor's home)", machine.name());
                self.full_disk(Verdict::Problem, machine, &message);
            }
            None => self.unchecked(Check::Disk, machine),
        }
    }

    /// Only a person knows what may be deleted.
    fn full_disk(&mut self, result: Verdict, machine: &Machine, message: &str) {
        let script =
            "du -axk / /var/lib/raptor /var/lib/docker 2>/dev/null | sort -nu | tail -n 20";
        let command = self.on(machine, script);
        self.add(result, Check::Disk, Some(machine), message)
            .command(command, "lists what is largest; delete what you do not need");
    }

    fn links(&mut self, machine: &'a Machine) {
        let (name, machines) = (machine.name(), &self.cluster.machines);
        let checks = [Check::Firewall, Check::Udp, Check::Nat, Check::Mtu];
        let runs = |it: &Machine| it.agent.is_some() || it.target.is_alive();
        let has_others = machines.iter().any(|it| it.name() != name && runs(it));
        let is_alone = |agent: &AgentStatus| agent.links.is_empty() && has_others;
        let is_missed = machine.target.member.is_some() && !machine.target.is_alive();
        if machine.agent.as_ref().is_some_and(|agent| is_missed || is_alone(agent)) {
            let port = machine.port().map(|port| format!(" {port}")).unwrap_or_default();
            let message =
                format!("the agent of {name} runs, but UDP does not connect it to the others");
            self.add(Verdict::Problem, Check::Udp, Some(machine), message).remedy(format!(
                "allow UDP port{port} in both directions, also at the provider and in the router; where that \
                 is not possible, `raptor net relay USER@MEMBER` on {name} carries the mesh through SSH. \
                 An agent that has just started or resumed needs a few seconds to connect"
            ));
            self.firewall(Verdict::Problem, machine);
            for check in [Check::Nat, Check::Mtu] {
                self.add(Verdict::NotChecked, check, Some(machine), "it has no link to measure");
            }
            return;
        }
        match &machine.mesh {
            _ if machines.len() == 1 && self.cluster.status.is_some() => {}
            Some(mesh) if !mesh.links.is_empty() => {
                self.neighbours(machine, mesh);
                self.mtu(machine);
            }
            Some(_) => {
                for check in checks {
                    self.add(Verdict::NotChecked, check, Some(machine), "no other agent runs");
                }
            }
            None => checks.into_iter().for_each(|check| self.unchecked(check, machine)),
        }
    }

    /// For a machine that lacks a link.
    fn firewall(&mut self, result: Verdict, machine: &Machine) {
        let Some(port) = machine.section("nft").and(machine.port()) else {
            return self.unchecked(Check::Firewall, machine);
        };
        let listing = |kind: &str| machine.section(kind).unwrap_or_default();
        let Some((kind, script)) = firewall::suspect(listing, port) else {
            return self.ok(Check::Firewall, machine);
        };
        let message = format!("{kind} on {} seems to block UDP port {port}", machine.name());
        self.open_firewall(result, machine, message, (kind, &script));
    }

    fn open_firewall(
        &mut self,
        result: Verdict,
        machine: &Machine,
        message: String,
        (kind, script): (&str, &str),
    ) {
        let is_kept = ["ufw", "firewalld"].contains(&kind);
        let effect = if is_kept { "opens it" } else { "opens it; add that to the saved rules too" };
        let command = self.on(machine, script);
        self.add(result, Check::Firewall, Some(machine), message).command(command, effect);
    }

    /// Whether the machine now has a finding with a command, in place of its agent's `problem`.
    fn explain(&mut self, result: Verdict, machine: &Machine, problem: &Problem) -> bool {
        match problem.reason {
            Reason::EngineUnreachable | Reason::ModuleLacksEngine => {
                self.explain_engine(result, machine)
            }
            Reason::FirewallBlocksMesh => {
                let interface = problem.names_of(SubjectKind::Interface).next();
                interface.is_some_and(|interface| self.explain_firewall(result, machine, interface))
            }
            _ => false,
        }
    }

    fn explain_engine(&mut self, result: Verdict, machine: &Machine) -> bool {
        let restarts_docker = |finding: &&mut Finding| {
            finding.check == Check::Docker
                && finding.node.as_deref() == Some(machine.name())
                && finding.command.is_some()
        };
        let Some(finding) = self.findings.iter_mut().find(restarts_docker) else { return false };
        finding.result = finding.result.min(result);
        true
    }

    fn explain_firewall(&mut self, result: Verdict, machine: &Machine, interface: &str) -> bool {
        // A member has written the name, which must not reach a shell as anything else.
        if !interface.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it)) {
            return false;
        }
        let listing = |kind: &str| machine.section(kind).unwrap_or_default();
        let Some((kind, script)) = firewall::for_interface(listing, interface) else {
            return false;
        };
        let message =
            format!("{kind} on {} blocks traffic from members on {interface}", machine.name());
        self.open_firewall(result, machine, message, (kind, &script));
        true
    }

    /// Members dial only their neighbours on the rings, so only there does a missing link prove something.
    fn neighbours(&mut self, machine: &Machine, mesh: &MeshView) {
        for check in [Check::Firewall, Check::Udp, Check::Nat] {
            self.ok(check, machine);
        }
        let is_dialled = |it: &&MeshView| it.link_mode == LinkMode::Full;
        let views =
            self.cluster.machines.iter().filter_map(|it| it.mesh.as_ref()).filter(is_dialled);
        let alive = mesh.routes.iter().filter(|it| it.status == raptor_model::Status::Alive);
        let on_rings = alive.filter(|it| it.link_mode == LinkMode::Full).map(|it| it.address);
        let rings = self.cluster.config.as_ref().map_or(1, |config| config.mesh.rings);
        let rings = RingTopology::new(rings, on_rings.chain([mesh.address]));
        let wanted = rings.neighbours(mesh.address, |_| true);
        let missing = views.filter(|other| {
            is_dialled(&mesh)
                && wanted.contains(&other.address)
                && mesh.links.iter().all(|link| link.id != other.id)
        });
        let is_translated = |it: &MeshView| {
            [NatKind::Easy, NatKind::Symmetric].iter().any(|kind| it.nat == Some(kind.to_string()))
        };
        let (behind_nat, blocked): (Vec<&MeshView>, Vec<&MeshView>) =
            missing.partition(|other| is_translated(mesh) && is_translated(other));
        let detour = |others: &[&MeshView]| {
            let names: Vec<&str> = others.iter().map(|it| it.node.as_str()).collect();
            format!("{} reaches {} only through other members", mesh.node, names.join(", "))
        };
        let port = machine.port().map(|port| format!(" {port}")).unwrap_or_default();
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
                format!("allow UDP port{port} between them, if they are meant to have a path"),
            );
            self.firewall(Verdict::Warning, machine);
        }
    }

    /// The narrow links of a machine, in either direction, by their other ends.
    fn narrow_links(&self, name: &str) -> BTreeMap<&'a str, &'a LinkView> {
        let mut narrow = BTreeMap::new();
        for mesh in self.cluster.machines.iter().filter_map(|it| it.mesh.as_ref()) {
            for link in mesh.links.iter().filter(|link| link.mtu < MTU_USUAL) {
                for (own, other) in [(&mesh.node, &link.node), (&link.node, &mesh.node)] {
                    narrow.extend((own.as_str() == name).then_some((other.as_str(), link)));
                }
            }
        }
        narrow
    }

    fn mtu(&mut self, machine: &Machine) {
        self.ok(Check::Mtu, machine);
        let small = |it: &Machine| it.devices().any(|(_, mtu)| mtu < MTU_USUAL);
        let (narrow, mut names, mut least) = (self.narrow_links(machine.name()), vec![], MTU_USUAL);
        for (other, link) in &narrow {
            let is_other_small =
                self.cluster.machines.iter().any(|it| it.name() == *other && small(it));
            // The end with more narrow links is nearer to the cause.
            let is_others = self.narrow_links(other).len() > narrow.len();
            let is_meant = link.mtu >= MTU_MIN && (small(machine) || is_other_small);
            if is_meant || (!small(machine) && (is_other_small || is_others)) {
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
        let (name, others) = (machine.name(), names.join(", "));
        let message =
            format!("only packets of up to {least} bytes pass between {name} and {others}");
        let set =
            |device: &str, mtu| self.on(machine, &format!("ip link set dev {device} mtu {mtu}"));
        let command = match (machine.devices().find(|it| it.1 < MTU_MIN), machine.devices().next())
        {
            (Some((device, _)), _) => Some((
                set(device, 1_500),
                "raises its MTU, if its network allows that; the mesh notices it within 10 minutes",
            )),
            (None, Some((device, _))) if least >= MTU_MIN => {
                Some((set(device, least), "keeps other programs from hanging, until the next boot"))
            }
            _ => None,
        };
        let finding = self.add(Verdict::Warning, Check::Mtu, Some(machine), message);
        match command {
            Some((command, effect)) => finding.command(command, effect),
            None => drop(finding.remedy("raise the MTU of the tunnel or router on that path; the mesh notices that within 10 minutes")),
        }
    }

    fn clock(&mut self, machine: &Machine) {
        let Some(offset) = machine.clock_s else { return self.unchecked(Check::Clock, machine) };
        if offset.unsigned_abs() <= CLOCK_LIMITS_S.0 {
            return self.ok(Check::Clock, machine);
        }
        let all: Vec<i64> = self.cluster.machines.iter().filter_map(|it| it.clock_s).collect();
        if all.len() > 1 && all.iter().all(|it| it.abs_diff(offset) <= CLOCK_LIMITS_S.0) {
            let message = "the clock of this computer differs from those of all members";
            self.add(Verdict::Warning, Check::Clock, None, message)
                .remedy("switch on its automatic time; on Linux `timedatectl set-ntp true`");
            return;
        }
        let by = format_duration(Duration::from_secs(offset.unsigned_abs()));
        let way = if offset > 0 { "ahead of" } else { "behind" };
        let message = format!("the clock of {} is {by} {way} this computer's", machine.name());
        let (script, effect) = if machine.section("systemd") == Some("yes") {
            ("timedatectl set-ntp true".to_owned(), "keeps it right")
        } else {
            let script = format!("date -s @$(($(date +%s) - ({offset})))");
            (script, "corrects it, if run once; chrony keeps it right")
        };
        let is_far = offset.unsigned_abs() > CLOCK_LIMITS_S.1;
        let result = if is_far { Verdict::Problem } else { Verdict::Warning };
        let command = self.on(machine, &script);
        self.add(result, Check::Clock, Some(machine), message).command(command, effect);
    }

    fn names(&mut self, machine: &Machine) {
        let name = machine.name();
        let lacks_dns = |line: &str| line.starts_with("hosts:") && !line.contains("dns");
        let own_name = r#"echo "127.0.1.1 $(uname -n)" >>/etc/hosts"#;
        for section in ["mesh_name", "host_name"] {
            match machine.section(section) {
                Some("") if machine.agent.is_some() => {}
                Some("yes") => self.ok(Check::Names, machine),
                Some("no") if section == "host_name" => {
                    let message =
                        format!("{name} cannot resolve its own host name, which delays sudo");
                    let command = self.on(machine, own_name);
                    self.add(Verdict::Warning, Check::Names, Some(machine), message)
                        .command(command, "adds it");
                }
                Some("no") => {
                    let message = format!("programs on {name} cannot resolve {name}.raptor");
                    let command =
                        self.on(machine, "sed -i '/^hosts:/s/$/ dns/' /etc/nsswitch.conf");
                    let finding = self.add(Verdict::Problem, Check::Names, Some(machine), message);
                    // The agent mends resolv.conf by itself.
                    if machine.section("nsswitch").is_some_and(lacks_dns) {
                        finding.command(command, "lets them use DNS");
                    } else {
                        finding.remedy("check `hosts:` in /etc/nsswitch.conf, and that its firewall allows `lo`");
                    }
                }
                _ => self.unchecked(Check::Names, machine),
            }
        }
    }

    /// Only a warning, because the operator may block this computer on purpose.
    fn ports(&mut self, machine: &Machine) {
        let name = machine.name();
        if let Some(message) = machine.ports.warning(name) {
            self.add(Verdict::Warning, Check::Firewall, Some(machine), message)
                .remedy(port_check::REMEDY);
        }

        let mut listings = ["iptables", "nft"].into_iter().filter_map(|tool| machine.section(tool));
        if machine.ports == PortCheck::NotTried
            && listings.any(|rules| HostFirewall::from_rules(rules).filters_input)
        {
            let message =
                format!("{name} has a firewall, and its published ports cannot be tried from here");
            self.add(Verdict::Warning, Check::Firewall, Some(machine), message)
                .remedy("connect to them from another host");
        }
    }

    /// Only a warning: [`Self::status`] has a problem if a service needs the engine.
    fn docker(&mut self, machine: &Machine) {
        let Some(said) = machine.section("docker") else {
            return self.unchecked(Check::Docker, machine);
        };
        if let Some(why) = said.strip_prefix("failed:").map(str::trim) {
            let why = if why.is_empty() { "it hangs" } else { why };
            let message = format!("Docker does not answer on {}: {why}", machine.name());
            let has_systemd = machine.section("systemd") == Some("yes");
            let script = if has_systemd {
                "systemctl restart docker"
            } else {
                "service docker stop; service docker start"
            };
            let command = self.on(machine, script);
            self.add(Verdict::Warning, Check::Docker, Some(machine), message)
                .command(command, "restarts it");
        } else if let Some(reason) = machine.unsupported_engine() {
            let message = format!("containers cannot run on {}: {reason}", machine.name());
            self.add(Verdict::Warning, Check::Docker, Some(machine), message)
                .remedy(reason.remedy());
        } else if !said.is_empty() {
            self.ok(Check::Docker, machine);
        }
    }

    fn version(&mut self, machine: &Machine) {
        let build = |it: &Machine| {
            let told = it.target.member.as_ref().map(|member| member.build.clone());
            it.agent.as_ref().map(|agent| agent.build.clone()).or(told).filter(|it| !it.is_empty())
        };
        match build(machine) {
            None => self.unchecked(Check::Version, machine),
            Some(build) if build == BUILD => self.ok(Check::Version, machine),
            Some(build) => {
                let message =
                    format!("{} runs raptor {build}, and this computer {BUILD}", machine.name());
                let command = format!("{} upgrade", self.cluster.raptor);
                self.add(Verdict::Warning, Check::Version, Some(machine), message).command(
                    command,
                    "gives all members one version; if this computer's is older, update it",
                );
            }
        }
    }

    fn host_keys(&mut self, machine: &Machine) {
        let (name, own) = (machine.name(), machine.host_keys());
        let twins = self.cluster.machines.iter().filter(|other| {
            other.name() != name
                && !other.is_process()
                && other.host_keys().iter().any(|key| own.contains(key))
        });
        let twins: Vec<&str> = twins.map(Machine::name).collect();
        if !twins.is_empty() {
            let message = format!(
                "{name} has the same SSH host key as {}, so one can pose as the other",
                twins.join(", ")
            );
            let script = "rm /etc/ssh/ssh_host_*_key* && ssh-keygen -A && \
                          { service ssh reload || systemctl reload sshd || service sshd reload; }";
            let (renew, raptor) = (self.on(machine, script), &self.cluster.raptor);
            self.add(Verdict::Warning, Check::HostKeys, Some(machine), message).command(
                format!("{renew} && {raptor} doctor {name} --record-host-keys"),
                "gives it keys of its own",
            );
        } else if !own.is_empty() {
            self.ok(Check::HostKeys, machine);
        } else if machine.section("host_keys").is_none() {
            self.unchecked(Check::HostKeys, machine);
        }
    }

    /// Adds what the agents find themselves. Each knows some things only about itself.
    /// Returns the verdict on the worst of these problems.
    fn status(&mut self) -> Verdict {
        let cluster = self.cluster;
        let result = if cluster.status.is_some() { Verdict::Ok } else { Verdict::NotChecked };
        self.add(result, Check::Status, None, NO_AGENT);
        let is_meant = |it: &&Machine| cluster.only.as_ref().is_none_or(|only| only == it.name());
        let shared = cluster.status.as_ref().map_or(&[][..], |status| status.details.as_slice());
        let mut all: BTreeSet<Problem> = shared.iter().cloned().collect();
        let ungrouped: Vec<Problem> =
            shared.iter().flat_map(Problem::and_consequences).cloned().collect();
        for machine in cluster.machines.iter().filter(is_meant) {
            all.extend(machine.own_problems(&ungrouped));
        }

        let is_about = |problem: &Problem, name| {
            problem.and_consequences().any(|part| part.is_about_member(name))
        };
        let mut worst = Verdict::Ok;
        for problem in &all {
            if cluster.only.as_ref().is_none_or(|only| is_about(problem, only)) {
                self.told(problem);
                worst = worst.min(Verdict::of(problem));
            }
        }
        worst
    }

    fn told(&mut self, problem: &Problem) {
        // A finding about a machine does not say which services suffer, so it cannot replace such a problem.
        let is_replaceable = problem.consequences.is_empty();
        if is_replaceable && self.has_found_cause_of_silence(problem) {
            return;
        }

        let Problem { kind, reason, message, remedy, command, .. } = problem;
        let result = Verdict::of(problem);
        let cluster = self.cluster;
        let find_machine =
            |name: &str| cluster.machines.iter().find(|machine| machine.name() == name);
        let machines: Vec<Option<&Machine>> =
            problem.names_of(SubjectKind::Member).map(find_machine).collect();
        if let (Reason::DiskFull | Reason::DiskNearlyFull, [Some(machine)]) =
            (reason, &machines[..])
        {
            return self.full_disk(result, machine, message);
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
    fn has_found_cause_of_silence(&self, problem: &Problem) -> bool {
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
                problem.names_of(SubjectKind::Member).all(|name| explained.contains(name))
            }
            _ => false,
        }
    }

    fn recovery(&mut self) {
        let Cluster { raptor, key_file, now, .. } = self.cluster;
        let known = match (&self.cluster.document, &self.cluster.config) {
            (Some(document), Ok(config)) => Ok((document, config)),
            (Some(_), Err(error)) => Err(error.on_one_line()),
            (None, _) => Err("no full member answers".to_owned()),
        };
        let (document, backup) = match known {
            Ok((document, _)) if document.get(THROWAWAY).is_some() => return,
            Ok((document, config)) => (document, &config.backup),
            Err(why) => {
                self.add(Verdict::NotChecked, Check::Backup, None, &why);
                self.add(Verdict::NotChecked, Check::RecoveryKey, None, why);
                return;
            }
        };
        let records = document[BACKUPS].as_object().into_iter().flatten();
        let times = records.filter_map(|it| serde_json::from_value(it.1["at"].clone()).ok());
        let limit = match Duration::from_millis(backup.every_ms) {
            every if every.is_zero() || backup.targets.is_empty() => BACKUP_AGE_MAX,
            every => every * 2 + BACKUP_DELAY,
        };
        let (result, message) = match times.max().map(|at: Timestamp| now.since(at)) {
            None => (Verdict::Warning, "no backup of the cluster is recorded".to_owned()),
            Some(age) if age <= limit => (Verdict::Ok, String::new()),
            Some(age) => {
                (Verdict::Warning, format!("the last backup is {} old", format_duration(age)))
            }
        };
        let place = if backup.targets.is_empty() { " ~/raptor-backups" } else { "" };
        self.add(result, Check::Backup, None, message).command(
            format!("{raptor} backup{place}"),
            "makes one; `backup.every_ms` makes them regularly",
        );

        let keys = document[RECOVERY].as_object().filter(|keys| !keys.is_empty());
        let saved = document[RECOVERY_SAVED].as_str();
        let is_saved = keys.zip(saved).is_some_and(|(keys, saved)| keys.contains_key(saved));
        let result = if is_saved { Verdict::Ok } else { Verdict::Warning };
        let message =
            "nobody has confirmed a copy of the recovery key, without which no backup opens";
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
