//! Turns the faults of members into problems.

use std::fmt;

use raptor_model::{Name, Problem, Purpose, Reason, Remedy, Role, Subject, SubjectKind, steps};

use crate::problems::faults::{BanFault, Disk, Fault, abridged_names};
use crate::problems::members::{ACCEPT_NOT_APPLIED, DUPLICATE_KEY_REMEDY};
use crate::problems::volumes::unpacking_remedy;
use crate::problems::{CHANGE_RANGE_REMEDY, share_web_ports};
use crate::workers::{mark_worker_remedy, mark_worker_text};

const SET_CLOCK: &str = "run `timedatectl set-ntp true` on the member whose clock is wrong (`raptor doctor` compares the clocks)";

const REPORT_PANIC: &str =
    "this is a bug in raptor: please report it with the output of `raptor agent logs MEMBER`";

const COPY_KEPT_VOLUMES: &str = "add a full member or bring one back, or delete the data with \
     `raptor volume rm`";

fn free_space() -> Remedy {
    steps!["free up disk space there", "`docker system df` shows how much Docker uses"]
}

/// The message, remedy and severity with which one fault is shown to users.
struct Wording {
    reason: Reason,
    text: String,
    /// Whether `text` names the members. Otherwise the message begins with "on NAMES: ".
    names_members: bool,
    remedy: Advice,
    is_warning: bool,
    /// What the problem is about besides the members, such as a volume or a snapshot.
    subjects: Vec<Subject>,
}

enum Advice {
    /// raptor knows no remedy, and points to the agent's log.
    SeeLog,
    /// Advice that contains no text from the fault.
    Fixed(Remedy),
    /// Advice with names from the fault, which a worker could choose so that it does harm.
    Quoting(Remedy),
    /// The remedy is "`raptor COMMAND` EFFECT".
    Command { command: &'static str, effect: &'static str },
}

impl Wording {
    /// Returns the wording of a `text` that does not name the members.
    fn on_members(reason: Reason, text: String) -> Self {
        Self {
            reason,
            text,
            names_members: false,
            remedy: Advice::SeeLog,
            is_warning: false,
            subjects: Vec::new(),
        }
    }

    /// Returns the wording of a `text` that is the whole message.
    fn from_whole_message(reason: Reason, text: String) -> Self {
        Self { names_members: true, ..Self::on_members(reason, text) }
    }

    fn remedy(self, remedy: impl Into<Remedy>) -> Self {
        Self { remedy: Advice::Fixed(remedy.into()), ..self }
    }

    fn quoting_remedy(self, remedy: impl Into<Remedy>) -> Self {
        Self { remedy: Advice::Quoting(remedy.into()), ..self }
    }

    fn warning_if(self, is_warning: bool) -> Self {
        Self { is_warning, ..self }
    }

    fn about(mut self, kind: SubjectKind, name: &str) -> Self {
        self.subjects.push(Subject::new(kind, name));
        self
    }
}

impl Fault {
    /// Converts the fault into a problem of `members`, which all have this fault and this `role`.
    pub fn to_problem(&self, members: &[Name], role: Role) -> Problem {
        let names = abridged_names(members);
        let Wording { reason, text, names_members, remedy, is_warning, mut subjects } =
            self.wording(&names);

        let mut message = if names_members { text } else { format!("on {names}: {text}") };
        if !role.may(Purpose::AdviseOperator) {
            message = mark_worker_text(&message);
            // Otherwise a worker could attach its problem to the apps and volumes of others.
            subjects.retain(|subject| subject.kind == SubjectKind::Interface);
        }
        subjects.extend(members.iter().map(Subject::member));

        let remedy = match remedy {
            Advice::Command { command, effect } => {
                return Problem::with_command(reason, subjects, message, command, effect)
                    .into_warning_if(is_warning);
            }
            Advice::SeeLog => {
                steps!["see `agent/agent.log` in raptor's home directory on {names}"]
            }
            Advice::Quoting(remedy) if !role.may(Purpose::AdviseOperator) => {
                mark_worker_remedy(&remedy)
            }
            Advice::Quoting(remedy) | Advice::Fixed(remedy) => remedy,
        };
        Problem::new(reason, subjects, message, remedy).into_warning_if(is_warning)
    }

    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each fault")]
    fn wording(&self, names: &str) -> Wording {
        match self {
            Self::Bans(fault) => {
                Wording::from_whole_message(fault.reason(), format!("bans on {names}: {fault}"))
                    .remedy(fault.remedy().unwrap_or("run `raptor net ban ls` to list the bans"))
                    .warning_if(*fault == BanFault::SharesComputer)
            }
            Self::JournalIncomplete => {
                let text = format!("the journal of {names} may lack events");
                Wording::from_whole_message(Reason::JournalIncomplete, text)
                    .remedy("check the disk there, and restart the agent if the problem remains")
            }
            Self::ChangesNotSaved { cause } => {
                let text = format!("the latest changes are not on disk on {names}: {cause}");
                Wording::from_whole_message(Reason::ChangesNotSaved, text).remedy(free_space())
            }
            Self::DiskFull(disk) => {
                let text = format!("the disk of {names} is full ({disk})");
                Wording::from_whole_message(Reason::DiskFull, text).remedy(free_space())
            }
            Self::DiskNearlyFull(disk) => {
                let text = format!("the disk of {names} is nearly full ({disk})");
                Wording::from_whole_message(Reason::DiskNearlyFull, text).remedy(free_space())
            }
            Self::RecordUnreadable { record, cause } => {
                let text = format!(
                    "raptor on {names} cannot read {record} ({cause}), and leaves it as it is"
                );
                let remedy =
                    Advice::Command { command: "upgrade", effect: "installs a newer version" };
                Wording { remedy, ..Wording::from_whole_message(Reason::RecordUnreadable, text) }
            }

            Self::TunMissing => {
                let text = "no network interface: this system has no /dev/net/tun".to_owned();
                Wording::on_members(Reason::InterfaceMissing, text)
                    .remedy("run `modprobe tun`, or give the container this device")
            }
            Self::InterfaceMissing { cause } => Wording::on_members(
                Reason::InterfaceMissing,
                format!("no network interface: {cause}"),
            ),
            Self::InterfaceNotConfigured { cause } => {
                let text = format!("cannot configure the network interface: {cause}");
                Wording::on_members(Reason::InterfaceNotConfigured, text)
            }
            Self::PlaintextNotBlocked { cause } => {
                let text =
                    format!("unencrypted traffic to members is not blocked on {names}: {cause}");
                Wording::on_members(Reason::PlaintextNotBlocked, text)
            }
            Self::MeshAddressExposed { address, cause } => {
                let text = format!(
                    "other hosts on {names}'s networks can reach its mesh address {address} without a \
                     key: the kernel rejects nftables rules ({cause})"
                );
                Wording::on_members(Reason::MeshAddressExposed, text)
                    .remedy("`modprobe nf_tables` may help")
            }
            Self::WorkersNotLimited { cause } => {
                let text = format!(
                    "workers can reach every port of {names} through the cluster's network: raptor \
                     cannot install its nftables rules ({cause})"
                );
                Wording::on_members(Reason::MeshAddressExposed, text)
                    .remedy("run the agent as root, on a kernel with nftables")
            }
            Self::RoutingRuleConflict { interface, is_ipv4 } => {
                let (ip, length) = if *is_ipv4 { ("ip", 31) } else { ("ip -6", 127) };
                let text = format!(
                    "traffic to members does not go through {interface}, because a routing rule of \
                     another network comes first (see `{ip} rule`)"
                );
                Wording::on_members(Reason::RoutingRuleConflict, text)
                    .remedy(format!(
                        "run `{ip} rule add pref 1 lookup main suppress_prefixlength {length}`"
                    ))
                    .about(SubjectKind::Interface, interface)
            }
            Self::FirewallBlocksMesh { interface } => {
                let text = format!("{names}'s firewall blocks traffic from members on {interface}");
                Wording::on_members(Reason::FirewallBlocksMesh, text)
                    .quoting_remedy(steps![
                        "allow it: for ufw run `ufw allow in on {interface}`, for firewalld `firewall-cmd \
                         --permanent --zone=trusted --add-interface={interface} && firewall-cmd --reload`, \
                         for nftables add `iifname \"{interface}\" accept` to the input chain",
                        "to hide this: `raptor config set mesh.interface.check_firewall false`"
                    ])
                    .about(SubjectKind::Interface, interface)
            }
            Self::Ipv4RangeOverlaps { network, range } => {
                let text = format!(
                    "members cannot be reached over IPv4, because the network {network} overlaps their \
                     range {range}"
                );
                Wording::on_members(Reason::Ipv4RangeOverlaps, text)
                    .remedy(CHANGE_RANGE_REMEDY)
                    .warning_if(true)
            }

            Self::DnsServerFailed { listen, cause } => {
                let text = format!("cannot serve DNS at {listen}: {cause}");
                Wording::on_members(Reason::DnsServerFailed, text)
            }
            Self::DnsRedirectFailed { cause } => {
                let text = format!(
                    "names cannot be resolved, because nftables rejects the rules that redirect DNS \
                     queries to the agent ({cause})"
                );
                Wording::on_members(Reason::DnsRedirectFailed, text).remedy("restart the agent")
            }
            Self::ResolvConfNotRestored { cause } => {
                let text = format!("the original resolv.conf could not be restored: {cause}");
                Wording::on_members(Reason::ResolvConfNotRestored, text)
            }
            Self::ResolvConfReplaced { cause } => {
                let text = format!("another program replaced /etc/resolv.conf: {cause}");
                Wording::on_members(Reason::ResolvConfReplaced, text)
            }
            Self::ResolvConfKeepsChanging { server } => {
                let text = format!(
                    "another program keeps replacing /etc/resolv.conf, so processes on {names} cannot \
                     resolve members' names"
                );
                Wording::on_members(Reason::ResolvConfReplaced, text).quoting_remedy(format!(
                    "make it list {server} first, or set dns.resolver to off"
                ))
            }

            Self::ChallengesNotServed(error) => {
                let text = format!("certificates cannot be ordered through {names}: {error}");
                Wording::on_members(Reason::ChallengesNotServed, text).remedy(share_web_ports())
            }
            Self::HttpsNotServed(error) => {
                let text = format!("{names} does not serve https: {error}");
                Wording::on_members(Reason::HttpsNotServed, text).remedy(share_web_ports())
            }
            Self::FleetStepFails { action, compute_type, cause } => {
                let text = format!(
                    "every attempt to {action} a machine of compute type {compute_type} fails: {cause}"
                );
                Wording::on_members(Reason::FleetStepFails, text)
                    .about(SubjectKind::ComputeType, compute_type)
            }

            Self::TakeoverFailed { cause } => {
                Wording::on_members(Reason::TakeoverFailed, cause.clone())
            }
            Self::TakeoverNotesDamaged { path, cause } => {
                Wording::on_members(Reason::TakeoverFailed, format!("{path} is damaged: {cause}"))
                    .remedy("remove it")
            }
            Self::ComposeNotRestored { app, cause } => {
                let text = format!(
                    "Compose's containers were not restored after the takeover by {app} ({cause})"
                );
                Wording::on_members(Reason::ComposeNotRestored, text)
                    .remedy(
                        "run `docker compose up -d --force-recreate` in their project directory",
                    )
                    .about(SubjectKind::App, app)
            }
            Self::ComposeStillRuns { app, containers } => {
                let text = format!(
                    "Compose's containers are running alongside {app}, and both may write the same data"
                );
                Wording::on_members(Reason::ComposeStillRuns, text)
                    .quoting_remedy(format!("run `docker stop {}` there", containers.join(" ")))
                    .about(SubjectKind::App, app)
            }

            Self::ForkOfRemovedApp { fork, volumes } => {
                let Some(volume) = volumes.last() else { return Self::Unknown.wording(names) };
                let text = format!("{volume} may lack the writes that are kept as {fork}");
                let mut wording = Wording::on_members(Reason::ForkKept, text)
                    .quoting_remedy(unpacking_remedy(fork, volume, volumes))
                    .about(SubjectKind::Snapshot, fork);
                wording.subjects.extend(volumes.iter().map(Subject::volume));
                wording
            }
            Self::KeptVolumesNotCopied { volumes, cause } => {
                let cause = cause.as_deref().unwrap_or("no other full member is reachable");
                let text = format!("the kept data in {} has no copy: {cause}", volumes.join(", "));
                let mut wording =
                    Wording::on_members(Reason::TooFewStandbys, text).remedy(COPY_KEPT_VOLUMES);
                wording.subjects.extend(volumes.iter().map(Subject::volume));
                wording.warning_if(true)
            }
            Self::RepositoriesUnreadable { cause } => {
                Wording::on_members(Reason::RepositoriesUnreadable, cause.clone())
                    .remedy("mount or repair that disk")
            }
            Self::ImageNotKept { image, cause } => {
                let text = format!("{names} cannot keep a copy of the image {image}: {cause}");
                Wording::from_whole_message(Reason::NoSpareImage, text)
                    .remedy(steps!["no registry has this image", "`raptor image ls` shows which members have it, and a deploy uploads it again if none has"])
                    .warning_if(true)
            }

            Self::NotificationFails { target, cause } => {
                let text = format!("{names} cannot notify {target}: {cause}");
                Wording::from_whole_message(Reason::NotificationFails, text)
                    .remedy(steps![
                        "if the URL is wrong, replace it with `raptor notify add NAME URL`",
                        "this warning stays until a notification or `raptor notify test` succeeds"
                    ])
                    .about(SubjectKind::NotifyTarget, target)
                    .warning_if(true)
            }

            Self::Panicked { at, location, is_repeated } => {
                let location = location.as_deref().unwrap_or("an unknown location");
                let (reason, what) = if *is_repeated {
                    (Reason::AgentKeepsPanicking, "keeps restarting after a panic, last")
                } else {
                    (Reason::AgentPanicked, "restarted after a panic")
                };
                Wording::from_whole_message(
                    reason,
                    format!("the agent of {names} {what} at {at} in {location}"),
                )
                .remedy(REPORT_PANIC)
                .warning_if(!is_repeated)
            }
            Self::Flapping => {
                let text = format!("{names} repeatedly lost contact with the other members");
                Wording::from_whole_message(Reason::MemberFlapping, text)
                    .remedy(steps![
                        "check its CPU, memory and network",
                        "the warning expires after five stable minutes"
                    ])
                    .warning_if(true)
            }

            Self::ClockSkewed => {
                let text =
                    format!("the clock of {names} differs from its neighbours' by over a minute");
                Wording::from_whole_message(Reason::ClockSkewed, text).remedy(SET_CLOCK)
            }
            Self::KeyCopied => {
                let text = format!(
                    "another machine has used the key of {names}, probably on a copy of its disk"
                );
                Wording::from_whole_message(Reason::MemberCopied, text).remedy(DUPLICATE_KEY_REMEDY)
            }
            Self::ParentUnusable { cause } => {
                Wording::on_members(Reason::ParentUnusable, cause.clone()).remedy(
                    "correct `mesh.parent` in its own configuration file, and restart its agent",
                )
            }
            Self::LocalFileInvalid => {
                let text = "a configuration file is invalid, so the agent does not manage machines"
                    .to_owned();
                Wording::on_members(Reason::LocalFileInvalid, text).remedy(
                    "correct the mistake that `raptor config check` or the agent's log shows there",
                )
            }
            Self::AcceptNotApplied => {
                let text = ACCEPT_NOT_APPLIED.to_owned();
                Wording::on_members(Reason::AcceptNotApplied, text)
                    .remedy("run `raptor agent stop` and `raptor agent start` there")
            }

            Self::Unknown => {
                let text = "there is a problem whose details are unknown here".to_owned();
                Wording::on_members(Reason::Unknown, text)
                    .remedy("run `raptor status` there to see the details")
            }
        }
    }
}

/// Describes a fault of this member, for its log and the status of its controllers.
impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Wording { text, remedy, .. } = self.wording("this machine");
        match remedy {
            Advice::Fixed(remedy) | Advice::Quoting(remedy) => {
                write!(formatter, "{text}; {remedy}")
            }
            Advice::SeeLog | Advice::Command { .. } => formatter.write_str(&text),
        }
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Home => "raptor's home",
            Self::Docker => "Docker's data",
        })
    }
}
