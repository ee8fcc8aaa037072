//! What `doctor` has found out about the cluster and about each machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use raptor_api::{AgentStatus, MeshView};
use raptor_machines::config::Config;
use raptor_model::{
    ClusterRecords, Problem, ProblemKind, Purpose, Reason, SshDestination, Timestamp,
};
use raptor_planner::problems::members::distrust;
use raptor_sys::engine_profile::{EngineProfile, UnsupportedEngine};
use serde_json::Value;

use crate::connect::agent::error::FailureCause;
use crate::connect::endpoint::Endpoint;
use crate::error::CommandError;
use crate::machines::machine_shell::Target;
use crate::network::port_check::PortCheck;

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
    pub document: Option<ClusterRecords>,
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
    pub(super) fn is_replaced(&self, machine: &MachineEvidence) -> bool {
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

    pub(super) fn name(&self) -> &str {
        &self.target.name
    }

    /// Returns whether the machine's agent is unreachable, so that `raptor exec` cannot be used on
    /// it.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.agent.is_none() || !self.target.is_alive()
    }

    /// Returns the problems that this machine's agent reports and that are not among `shared`, the
    /// problems of the whole cluster.
    pub(super) fn own_problems(&self, shared: &[Problem]) -> Vec<Problem> {
        // Ignore problems about members, because a member that is cut off reports all others as
        // failed.
        let reported = self.agent.iter().flat_map(|agent| &agent.details);
        let reported = reported.filter(|problem| problem.kind != ProblemKind::Member);
        if self.target.member.as_ref().is_none_or(|member| member.role.may(Purpose::AdviseOperator))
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
        reported.filter(is_new).map(|problem| distrust(problem, name)).collect()
    }

    /// Returns the SSH destination at the member's current address, if its login names an IP
    /// address that the member no longer has.
    pub(super) fn new_destination(&self) -> Option<SshDestination> {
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
    pub(super) fn is_process(&self) -> bool {
        self.target.member.as_ref().is_some_and(|member| member.compute_type == "local")
            || self
                .survey_section("machine")
                .is_some_and(|file| file.contains(r#""compute_type": "local""#))
    }

    /// Returns the UDP port on which the member listens for the mesh, if it is known.
    pub(super) fn port(&self) -> Option<u16> {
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
    pub(super) fn devices(&self) -> impl Iterator<Item = (&str, usize)> {
        let lines = self.survey_section("devices").unwrap_or_default().lines();
        lines.filter_map(|line| {
            let (device, mtu) = line.split_once(' ')?;
            Some((device, mtu.parse().ok()?))
        })
    }

    /// Returns the reason why raptor cannot use the machine's container engine, if the survey shows
    /// one.
    pub(super) fn unsupported_engine(&self) -> Option<UnsupportedEngine> {
        match self.survey_section("podman") {
            Some("no_client") => return Some(UnsupportedEngine::NoClient),
            Some("no_socket") => return Some(UnsupportedEngine::NoSocket),
            _ => {}
        }

        let info: Value = serde_json::from_str(self.survey_section("engine")?).ok()?;
        EngineProfile::from_info(&info).err()
    }

    /// Returns the SSH host keys from the survey, or the recorded keys if the survey lacks them.
    pub(super) fn host_keys(&self) -> Vec<&str> {
        let recorded = || self.target.host_keys.iter().map(String::as_str).collect();
        self.survey_section("host_keys").map_or_else(recorded, |keys| keys.lines().collect())
    }
}
