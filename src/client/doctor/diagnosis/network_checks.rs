//! Checks a machine's links, firewall, MTU, DNS names and ports.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_api::{AgentStatus, LinkView, MeshView};
use raptor_mesh::RingTopology;
use raptor_model::{LinkMode, NatKind};
use raptor_planner::problems::hosts::{Blocked, HostCondition, MtuRepair};
use raptor_planner::services::survey::HostFirewall;

use crate::doctor::diagnosis::evidence::MachineEvidence;
use crate::doctor::diagnosis::{Check, Checker, Verdict};
use crate::doctor::firewall;
use crate::doctor::firewall::FirewallFix;
use crate::network::port_check;
use crate::network::port_check::PortCheck;

/// The MTU in bytes that common tunnels provide. A link with a smaller MTU is called narrow.
const USUAL_MTU: usize = 1_400;

/// The smallest MTU that IPv6 allows, at which the search for a link's MTU starts.
const MIN_MTU: usize = 1_280;

/// How long a new link may take to discover its MTU.
const MTU_SEARCH_TIME: Duration = Duration::from_secs(10);

impl<'a> Checker<'a> {
    /// Checks the machine's mesh links, which covers the firewall, UDP, NAT and MTU checks.
    pub(super) fn check_links(&mut self, machine: &'a MachineEvidence) {
        let name = machine.name();
        let machines = &self.cluster.machines;
        let checks = [Check::Firewall, Check::Udp, Check::Nat, Check::Mtu];
        let is_running = |other: &MachineEvidence| other.agent.is_some() || other.target.is_alive();
        let has_others = machines.iter().any(|other| other.name() != name && is_running(other));
        let is_alone = |agent: &AgentStatus| agent.links.is_empty() && has_others;
        let is_unreachable_member = machine.target.member.is_some() && !machine.target.is_alive();
        if machine.agent.as_ref().is_some_and(|agent| is_unreachable_member || is_alone(agent)) {
            self.report(Check::Udp, Some(machine), HostCondition::NoUdp { port: machine.port() });
            self.check_firewall(Verdict::Problem, machine);
            for check in [Check::Nat, Check::Mtu] {
                self.report(
                    check,
                    Some(machine),
                    HostCondition::NotChecked { why: "it has no link to measure" },
                );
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
                    self.report(
                        check,
                        Some(machine),
                        HostCondition::NotChecked { why: "no other agent runs" },
                    );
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
        self.report_firewall(result, machine, Blocked::Port(port), &fix);
    }

    /// Reports a firewall that blocks traffic, with the command that opens it.
    pub(super) fn report_firewall(
        &mut self,
        result: Verdict,
        machine: &MachineEvidence,
        blocked: Blocked<'_>,
        fix: &FirewallFix,
    ) {
        let condition = HostCondition::FirewallBlocks {
            firewall: fix.firewall,
            blocked,
            fix: &self.remote_command(machine, &fix.command),
            is_warning: result == Verdict::Warning,
        };
        self.report(Check::Firewall, Some(machine), condition);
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

        let port = machine.port();
        if !behind_nat.is_empty() {
            let others: Vec<&str> = behind_nat.iter().map(|view| view.node.as_str()).collect();
            let fix = &format!("{} config set mesh.port_mapping true", self.cluster.raptor);
            self.report(
                Check::Nat,
                Some(machine),
                HostCondition::NatOnBothSides { others: &others, port, fix },
            );
        }
        if !blocked.is_empty() {
            let others: Vec<&str> = blocked.iter().map(|view| view.node.as_str()).collect();
            self.report(
                Check::Udp,
                Some(machine),
                HostCondition::NoDirectLink { others: &others, port },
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
                self.report(
                    Check::Mtu,
                    Some(machine),
                    HostCondition::NotChecked { why: "a link is too new" },
                );
            } else {
                names.push(*other);
                least = least.min(link.mtu);
            }
        }
        if names.is_empty() {
            return;
        }

        let set_mtu = |device: &str, mtu| {
            self.remote_command(machine, &format!("ip link set dev {device} mtu {mtu}"))
        };
        let fix;
        let repair = if let Some((device, _)) = machine.devices().find(|(_, mtu)| *mtu < MIN_MTU) {
            fix = set_mtu(device, 1_500);
            MtuRepair::RaiseDevice { fix: &fix }
        } else if let Some((device, _)) = machine.devices().next()
            && least >= MIN_MTU
        {
            fix = set_mtu(device, least);
            MtuRepair::LowerDevice { fix: &fix }
        } else {
            MtuRepair::OnPath
        };
        self.report(
            Check::Mtu,
            Some(machine),
            HostCondition::MtuSmall { mtu: least, others: &names, repair },
        );
    }

    /// Checks that the machine resolves its `.raptor` name and its own host name.
    pub(super) fn check_names(&mut self, machine: &MachineEvidence) {
        let lacks_dns = |line: &str| line.starts_with("hosts:") && !line.contains("dns");
        let own_name = r#"echo "127.0.1.1 $(uname -n)" >>/etc/hosts"#;
        for section in ["mesh_name", "host_name"] {
            match machine.survey_section(section) {
                Some("") if machine.agent.is_some() => {}
                Some("yes") => self.ok(Check::Names, machine),
                Some("no") if section == "host_name" => {
                    let fix = &self.remote_command(machine, own_name);
                    self.report(
                        Check::Names,
                        Some(machine),
                        HostCondition::HostNameNotResolved { fix },
                    );
                }
                Some("no") => {
                    // Only nsswitch.conf needs a command, because the agent repairs resolv.conf by
                    // itself.
                    let command = self
                        .remote_command(machine, "sed -i '/^hosts:/s/$/ dns/' /etc/nsswitch.conf");
                    let fix = machine
                        .survey_section("nsswitch")
                        .is_some_and(lacks_dns)
                        .then_some(command.as_str());
                    self.report(
                        Check::Names,
                        Some(machine),
                        HostCondition::MeshNameNotResolved { fix },
                    );
                }
                _ => self.not_checked(Check::Names, machine),
            }
        }
    }

    /// Reports published ports that this host cannot reach. That is only a warning, because the
    /// operator may block this host on purpose.
    pub(super) fn check_ports(&mut self, machine: &MachineEvidence) {
        let name = machine.name();
        if let Some(description) = &machine.ports.warning(name) {
            let condition = HostCondition::PortsUnreachable {
                description,
                advice: port_check::UNREACHABLE_PORTS_HINT,
            };
            self.report(Check::Firewall, Some(machine), condition);
        }

        let mut listings =
            ["iptables", "nft"].into_iter().filter_map(|tool| machine.survey_section(tool));
        if machine.ports == PortCheck::NotTried
            && listings.any(|rules| HostFirewall::from_rules(rules).filters_input)
        {
            self.report(Check::Firewall, Some(machine), HostCondition::PortsNotTested);
        }
    }
}
