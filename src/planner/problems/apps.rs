//! The conditions of an app that do not follow from its status.

use std::collections::BTreeSet;

use raptor_model::display::printable_prefix;
use raptor_model::shell::quote_for_hint;
use raptor_model::{Name, Problem, Reason, Remedy, Subject, steps};

use crate::problems::faults::abridged_names;
use crate::services::member_report::RuntimeProblem;

/// How many characters of a firewall rule are shown.
const RULE_LENGTH_MAX: usize = 200;

/// Something that is wrong with an app, or with one of its services.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum AppCondition<'a> {
    DeployUnattended,
    /// `volumes` has the name and the member of each volume that awaits deletion.
    DeletionPending {
        volumes: &'a [(String, Name)],
    },
    ProcessesUnreadable {
        member: &'a Name,
        failure: &'a RuntimeProblem,
    },
    StoppedListening {
        service: &'a str,
    },

    LoginsUnusable {
        secret: &'a str,
        cause: &'a str,
    },
    LoginsWithheld {
        secret: &'a str,
        members: &'a [Name],
    },
    /// `unclear_rule` is the rule of `DOCKER-USER` that raptor does not understand, if that is why.
    PortsBlocked {
        member: &'a Name,
        ports: &'a BTreeSet<String>,
        unclear_rule: Option<&'a str>,
    },
    /// `services` are named as `APP/SERVICE`.
    FormerRulesApply {
        member: &'a Name,
        services: &'a BTreeSet<String>,
    },

    PluginMissing {
        service: &'a str,
        member: &'a Name,
        plugin: &'a str,
        is_standby: bool,
    },
    ClientAddressHidden {
        service: &'a str,
        member: &'a Name,
        is_container: bool,
    },
    NamesOnlyLocal {
        service: &'a str,
        member: &'a Name,
    },
    ArchitectureMissing {
        service: &'a str,
        members: &'a [&'a str],
        architectures: &'a BTreeSet<&'a str>,
    },
}

impl AppCondition<'_> {
    /// Returns the problem that `app` has in this condition.
    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each condition")]
    pub fn of(self, app: &str) -> Problem {
        let of_app = |reason, message: String, remedy: Remedy| {
            Problem::new(reason, [Subject::app(app)], message, remedy)
        };
        let on_member = |reason, member: &Name, message: String, remedy: Remedy| {
            Problem::new(reason, [Subject::app(app), Subject::member(member)], message, remedy)
        };
        let lacks_root = |reason, service: &str, member: &Name, lack: &str| {
            let subjects = [Subject::service(app, service), Subject::member(member)];
            let remedy = "keep the service on members whose agent is root, with `x-machines`";
            Problem::new(reason, subjects, format!("{app}/{service} on {member} {lack}"), remedy)
                .into_warning()
        };

        match self {
            Self::DeployUnattended => of_app(
                Reason::DeployUnattended,
                format!("the deploy of {app} has not started: the coordinator has not received it"),
                steps!["look for a full disk, a wrong clock or a broken link in `raptor status`"],
            ),
            Self::DeletionPending { volumes } => {
                let places: Vec<String> = volumes.iter().map(|(name, member)| format!("{name} on {member}")).collect();
                let message = format!("{app} is removed, but its volumes are not deleted yet: {}", places.join(", "));
                // The command may still be running.
                of_app(Reason::DeletionPending, message, deletion_remedy(app).into()).into_warning()
            }
            Self::ProcessesUnreadable { member, failure } => {
                let cause = match failure {
                    RuntimeProblem::Hangs => "the read does not finish".to_owned(),
                    RuntimeProblem::Failed(failure) => failure.to_string(),
                };
                let message = format!("{member} cannot read the state of the processes of {app}: {cause}");
                let remedy = steps!["check the disk that holds raptor's home directory there"];
                on_member(Reason::ProcessesUnreadable, member, message, remedy)
            }
            Self::StoppedListening { service } => Problem::with_command(
                Reason::StoppedListening,
                [Subject::service(app, service)],
                format!("{app}/{service} used to listen on a port, but no longer does"),
                &format!("logs {app}/{service}"),
                "usually says why",
            )
            .into_warning(),

            Self::LoginsUnusable { secret, cause } => {
                let message = format!(
                    "{app} rejects all visitors, because the secret {secret} cannot be used for basic_auth: {cause}"
                );
                let secret = quote_for_hint(secret);
                let remedy = steps!["run `raptor secret set {secret}` with a line USER:PASSWORD for each user"];
                of_app(Reason::LoginsUnusable, message, remedy)
            }
            Self::LoginsWithheld { secret, members } => {
                let message = format!(
                    "{app} rejects all visitors on {}, which the selector of the secret {secret} excludes",
                    abridged_names(members)
                );
                let secret = quote_for_hint(secret);
                let remedy = steps![
                    "run `raptor secret set {secret} --select SELECTOR` with a selector that includes them, or \
                     limit the route with x-machines"
                ];
                of_app(Reason::LoginsUnusable, message, remedy)
            }
            Self::PortsBlocked { member, ports, unclear_rule: None } => on_member(
                Reason::FirewallBlocksPort,
                member,
                format!("the firewall of {member} blocks ports of {app}: {}", list(ports)),
                steps![
                    "list them in `tcp_ports` or `udp_ports` of the module `firewall` and run `raptor slave` \
                     again, or set `x-scope: mesh`"
                ],
            )
            .into_warning(),
            Self::PortsBlocked { member, ports, unclear_rule: Some(rule) } => {
                // A worker can send any text, which must not look like raptor's advice.
                let rule = printable_prefix(rule, RULE_LENGTH_MAX).replace(['`', ';'], " ");
                let message = format!(
                    "{member} keeps ports of {app} closed ({}), because raptor does not understand a rule in \
                     DOCKER-USER, there or on a member that has run the app: {rule}",
                    list(ports)
                );
                let remedy = steps![
                    "replace it with rules that test only addresses, interfaces, protocols and ports",
                    "docs/guides/ports.md shows how to keep another condition",
                ];
                on_member(Reason::FirewallBlocksPort, member, message, remedy).into_warning()
            }
            Self::FormerRulesApply { member, services } => of_app(
                Reason::FirewallBlocksPort,
                format!(
                    "the DOCKER-USER rules of the former member {member} still restrict the ports of {}",
                    list(services)
                ),
                steps![
                    "add the rules that you still need on the members that run the app, and then drop the old \
                     rules with `raptor deploy --allow-firewall-bypass`"
                ],
            )
            .into_warning(),

            Self::PluginMissing { service, member, plugin, is_standby } => {
                let action = if is_standby { "be recovered" } else { "restart" };
                let message = format!("{app}/{service} could not {action} on {member}, which lacks its runtime plug-in");
                let subjects = [Subject::service(app, service), Subject::member(member)];
                let remedy = steps!["install raptor-runtime-{plugin} there"];
                Problem::new(Reason::PluginMissing, subjects, message, remedy).into_warning()
            }
            Self::ClientAddressHidden { service, member, is_container } => {
                let seen = if is_container { "a private" } else { "the loopback" };
                let lack = format!("sees every client at {seen} address, which its access rules may trust");
                lacks_root(Reason::ClientAddressHidden, service, member, &lack)
            }
            Self::NamesOnlyLocal { service, member } => {
                let lack = "can only resolve the names of containers on its own machine";
                lacks_root(Reason::NamesOnlyLocal, service, member, lack)
            }
            Self::ArchitectureMissing { service, members, architectures } => {
                let message = format!(
                    "{} cannot take over {app}/{service}, which has no image for {}",
                    members.join(", "),
                    list(architectures)
                );
                let remedy = "deploy it with `build` from a computer whose Docker can build for that \
                              architecture (package qemu-user-static), or add a placement constraint";
                Problem::new(Reason::ArchitectureMissing, [Subject::service(app, service)], message, remedy).into_warning()
            }
        }
    }
}

fn list(items: &BTreeSet<impl AsRef<str>>) -> String {
    items.iter().map(AsRef::as_ref).collect::<Vec<_>>().join(", ")
}

/// Tells the user how to complete or cancel the pending deletions of `app`.
pub fn deletion_remedy(app: &str) -> String {
    let app = quote_for_hint(app);
    format!(
        "run `raptor service rm {app} --volumes` to delete them, or `raptor service rm {app}` to keep them"
    )
}
