//! The first page: one sentence, and the problems of `raptor status`, each with a remedy. Pure.

use raptor_api::{AgentStatus, AppState, AppStatus};
use raptor_model::Name;
use raptor_planner::machines::{BlockReason, FleetPlan};
use serde::Serialize;

use crate::cli::operations::status::{plan_lines, service_problems};

/// Remedies for problems that name none: a part of the problem, the remedy, and a command. `{}` stands for
/// the first word of the problem.
const REMEDIES: [(&str, &str, Option<&str>); 16] = [
    (" failed: no member", "A rule replaces it, unless it comes back first.", Some("plan")),
    (
        " does not answer; ",
        "Wait: in a few seconds it is back, or it has failed.",
        Some("net ping {}"),
    ),
    (" is restarting", "Wait for it, or start its machine.", Some("net ping {}")),
    (
        " has not been seen yet",
        "Check that its agent runs and that UDP reaches it.",
        Some("net ping {}"),
    ),
    ("the cluster's document yet", "Wait until it reaches another member.", Some("net links")),
    (
        "until another member answers",
        "It is repaired when another member answers.",
        Some("members"),
    ),
    ("its document is complete again", "Check that no copy of that machine runs.", Some("members")),
    ("bans on ", "Remove the bans, or use members that can enforce them.", Some("net ban ls")),
    ("not on disk: ", "Free space on that member's disk; the agent tries again by itself.", None),
    ("the backup to ", "Check that target, then try again.", Some("backup")),
    ("old backups in ", "Allow raptor to delete files in that target.", Some("backup")),
    ("configuration: ", "Correct that setting.", Some("config edit")),
    ("Docker on ", "Check the Docker engine on that member.", None),
    (
        "certificate",
        "Check that the name leads to a member, and port 80.",
        Some("service certificates"),
    ),
    (" clock", "Set that member's clock: `timedatectl set-ntp true`.", None),
    ("(mesh.port_mapping)", "Forward the agent's UDP port in the router.", Some("net links")),
];

/// How a remedy begins that names no command.
const IMPERATIVES: [&str; 5] = ["choose ", "make ", "restart ", "set ", "start "];

/// Commands of a remedy that are offered for copying. The others remove something, or belong on another
/// machine.
const OFFERED: [&str; 3] = ["config ", "members", "secret "];

#[derive(Debug, Serialize)]
pub struct Overview {
    summary: String,
    problems: Vec<Problem>,
    plan: Vec<String>,
    paused: bool,
}

#[derive(Debug, PartialEq, Serialize)]
struct Problem {
    message: String,
    remedy: String,
    /// What follows `raptor`.
    command: Option<String>,
}

impl Problem {
    fn new(message: &str, remedy: &str, command: Option<&str>) -> Self {
        // Parts of it come from other machines, and a person pastes it into a shell.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" ._-/".contains(&byte);
        let command = command.filter(|command| command.bytes().all(is_plain)).map(str::to_owned);
        Self { message: message.to_owned(), remedy: remedy.to_owned(), command }
    }
}

impl Overview {
    pub fn new(status: &AgentStatus, fleet: &FleetPlan, apps: &[AppStatus]) -> Self {
        let services = service_problems(apps);
        let own = status.problems.iter().map(|text| explain(text, &status.name));
        let of_services = services
            .iter()
            .map(|text| service_problem(text, apps).unwrap_or_else(|| explain(text, &status.name)));
        Self {
            summary: summary(status, apps),
            problems: own.chain(of_services).chain(fleet_problems(fleet)).collect(),
            plan: plan_lines(fleet, &services),
            paused: fleet.waits.iter().any(|wait| wait.why == BlockReason::Paused),
        }
    }
}

fn summary(status: &AgentStatus, apps: &[AppStatus]) -> String {
    let count = |part: usize, all: usize, noun: &str, [one, many]: [&str; 2]| {
        let plural = if all == 1 { "" } else { "s" };
        format!("{part} of {all} {noun}{plural} {}", if part == 1 || all == 1 { one } else { many })
    };
    let members = count(status.members.alive, status.members.all, "member", ["answers", "answer"]);
    if apps.is_empty() {
        return format!("{members}.");
    }
    // The last good revision of an app that was rolled back runs, and `raptor status` finds no problem.
    let is_ready = |app: &&AppStatus| match app.state {
        AppState::RolledBack => app.services.iter().all(|one| one.ready >= one.replicas),
        state => state == AppState::Ready,
    };
    let ready = apps.iter().filter(is_ready).count();
    format!("{members}, and {} ready.", count(ready, apps.len(), "app", ["is", "are"]))
}

/// Splits a problem of the agent `member` from the remedy that it names, or adds one.
fn explain(text: &str, member: &Name) -> Problem {
    // The reader sits at another machine than the writer.
    let text =
        text.replace("this machine", member.as_str()).replace("this member", member.as_str());
    let first_word = text.split(' ').next().unwrap_or_default();
    if let Some((message, remedy)) = split_remedy(&text) {
        let mut commands =
            remedy.split("`raptor ").skip(1).filter_map(|rest| rest.split('`').next());
        let command = commands.find(|command| OFFERED.iter().any(|one| command.starts_with(one)));
        let mut remedy = format!("{remedy}.");
        if let Some(first) = remedy.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        return Problem::new(message, &remedy, command);
    }
    if let Some((_, remedy, command)) = REMEDIES.iter().find(|(part, ..)| text.contains(part)) {
        let command = command.map(|command| command.replace("{}", first_word));
        return Problem::new(&text, remedy, command.as_deref());
    }
    let remedy = format!("The log on {member} may say more: `agent/agent.log` in raptor's home.");
    Problem::new(&text, &remedy, None)
}

fn split_remedy(text: &str) -> Option<(&str, &str)> {
    if let Some(start) = text.find(" (`raptor ") {
        let (message, remedy) = text.split_at(start);
        return Some((message, remedy.trim_start_matches([' ', '(']).trim_end_matches(')')));
    }
    let starts = text.match_indices("; ").chain(text.match_indices(": run `"));
    starts.map(|(start, _)| (&text[..start], &text[start + 2..])).find(|(_, rest)| {
        let clause = rest.split("; ").next().unwrap_or_default();
        clause.contains('`') || IMPERATIVES.iter().any(|verb| clause.starts_with(verb))
    })
}

fn service_problem(text: &str, apps: &[AppStatus]) -> Option<Problem> {
    let (name, why) = text.split_once(": ")?;
    let (app, service) = name.split_once('/')?;
    let app = apps.iter().find(|known| known.app == app)?;
    let service = app.services.iter().find(|known| known.service == service)?;
    let (remedy, command) = if service.unpublished.iter().any(|known| known == why) {
        ("Stop the program that has the port, or publish another port.", "service inspect")
    } else if service.tasks.is_empty() {
        ("It starts when what it waits for is there.", "service inspect")
    } else {
        ("If this lasts, its log usually says why.", "logs")
    };
    Some(Problem::new(text, remedy, Some(&format!("{command} {name}"))))
}

/// At least one if the plan is not settled: the rules that do not hold, or else what the members wait for.
fn fleet_problems(fleet: &FleetPlan) -> Vec<Problem> {
    if fleet.is_settled() {
        return Vec::new();
    }
    let remedy = |why: &BlockReason| match why {
        BlockReason::Paused => Some(("Resume healing.", "config set fleet.paused false")),
        BlockReason::NoDriver | BlockReason::BackOff => {
            Some(("Check that a member can use the rule's compute type.", "plan"))
        }
        BlockReason::FleetMaximum | BlockReason::RateLimited => {
            Some(("Raise the limit, or lower the rule.", "rule ls"))
        }
        BlockReason::TooManyUnhealthy => {
            Some(("Start the failed members, or remove them with `raptor prune`.", "members"))
        }
        BlockReason::Unmanaged | BlockReason::HasData | BlockReason::NeededElsewhere => {
            Some(("Change the rule, or remove the machine yourself.", "plan"))
        }
        _ => None,
    };
    let problem = |message: &str, remedy: Option<(&str, &str)>| {
        let (remedy, command) = remedy.unwrap_or(("The members see to it by themselves.", "plan"));
        Problem::new(message, remedy, Some(command))
    };
    let mut problems = Vec::new();
    for rule in fleet.rules.iter().filter(|rule| !rule.holds()) {
        let mut waits =
            fleet.waits.iter().filter(|wait| wait.rule.iter().all(|of| *of == rule.rule));
        problems.push(problem(&rule.to_string(), waits.find_map(|wait| remedy(&wait.why))));
    }
    if problems.is_empty() {
        let is_planned = |why: &_| matches!(why, BlockReason::NotExpiring | BlockReason::Expiring);
        let waits = fleet.waits.iter().filter(|wait| !is_planned(&wait.why));
        problems.extend(waits.map(|wait| problem(&wait.message, remedy(&wait.why))));
    }
    problems
}

#[cfg(test)]
mod tests {
    use raptor_api::member_overview::{
        AdmittedMember, ObservedMember, RecoveryForecast, member, trouble,
    };
    use raptor_model::{Status, Timestamp};
    use serde_json::json;

    use super::*;
    use crate::cli::commands::status::agent_text;
    use crate::cli::connect::cluster_watch::tests::status;

    fn explained(text: &str) -> Problem {
        explain(text, &"web-1".parse().unwrap())
    }

    fn app(state: &str, ready: u32) -> AppStatus {
        let service = json!({
            "service": "web", "ready": ready, "replicas": 2, "kind": "free", "published": [], "note": "",
            "tasks": [],
        });
        let app = json!({
            "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab", "state": state,
            "nodes": [], "log": [], "services": [service],
        });
        serde_json::from_value(app).unwrap()
    }

    fn plan(alive: u32, wait: Option<&str>) -> FleetPlan {
        let rule = json!({"rule": "default", "alive": alive, "coming": 0, "min": 2, "note": ""});
        let waits: Vec<_> =
            wait.iter().map(|code| json!({"code": code, "message": code})).collect();
        serde_json::from_value(json!({"rules": [rule], "actions": [], "waits": waits})).unwrap()
    }

    #[test]
    fn page_has_problems_exactly_when_status_has() {
        for (alive, own) in [(1, None), (2, None), (2, Some("web-2 is restarting"))] {
            for wait in [None, Some("paused"), Some("not_expiring"), Some("cooldown")] {
                for app in [app("ready", 2), app("degraded", 1)] {
                    let (fleet, apps, mut agent) = (plan(alive, wait), [app], status());
                    agent.problems.extend(own.map(str::to_owned));
                    let overview = Overview::new(&agent, &fleet, &apps);
                    agent.problems.extend(service_problems(&apps));
                    let text = agent_text(&agent, Timestamp::default(), fleet.is_settled());
                    assert_eq!(
                        overview.problems.is_empty(),
                        text.contains("no problems"),
                        "{fleet}"
                    );
                    assert_eq!(overview.paused, wait == Some("paused"));
                }
            }
        }
    }

    #[test]
    fn overview_names_the_service_and_the_rule_with_their_commands() {
        let overview = Overview::new(&status(), &plan(1, Some("paused")), &[app("degraded", 1)]);
        assert_eq!(overview.summary, "1 of 1 member answers, and 0 of 1 app is ready.");
        let commands: Vec<_> =
            overview.problems.iter().filter_map(|problem| problem.command.as_deref()).collect();
        assert_eq!(commands, ["service inspect shop/web", "config set fleet.paused false"]);
    }

    #[test]
    fn remedy_in_the_sentence_is_split_off() {
        for (text, message, remedy, command) in [
            (
                "configuration: a: bad; a is ignored (`raptor config unset a` fixes it)",
                "configuration: a: bad; a is ignored",
                "`raptor config unset a` fixes it.",
                Some("config unset a"),
            ),
            (
                "this machine's clock is 3h behind: run `timedatectl set-ntp true` to set it",
                "web-1's clock is 3h behind",
                "Run `timedatectl set-ntp true` to set it.",
                None,
            ),
            (
                "Docker on ä: no answer; restart it there",
                "Docker on ä: no answer",
                "Restart it there.",
                None,
            ),
            (
                "a exists; `raptor destroy a` removes it",
                "a exists",
                "`raptor destroy a` removes it.",
                None,
            ),
        ] {
            assert_eq!(explained(text), Problem::new(message, remedy, command));
        }
        assert_eq!(explained("bad; `raptor config show && reboot` helps").command, None);
        assert!(explained("something new").remedy.contains("The log on web-1"));
    }

    #[test]
    fn every_trouble_of_a_member_has_its_own_remedy() {
        use RecoveryForecast::{IsReplaced, Restarts, Unknown};
        let AgentStatus { node, name, cluster, started_at, .. } = status();
        let admitted = AdmittedMember { name, endpoints: Vec::new(), added_at: started_at };
        for status in Status::ALL {
            let observed = ObservedMember { status: Some(status), ..ObservedMember::default() };
            let member = member(node, &cluster, &admitted, &observed, &[].into());
            for forecast in [Restarts, IsReplaced, Unknown] {
                let Some(text) = trouble(&member, forecast) else { continue };
                let start = match (status, forecast) {
                    (_, Restarts) => "Wait for it",
                    (Status::Failed, IsReplaced) => "A rule replaces it",
                    (Status::Suspect, _) => "Wait: in a few seconds",
                    (Status::Booting, _) => "Check that its agent runs",
                    _ => "`raptor agent start`",
                };
                assert!(explained(&text).remedy.starts_with(start), "{text}");
            }
        }
    }
}
