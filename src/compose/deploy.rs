//! `deploy`, `restart` and `scale`: how many tasks, where, and what happens when they end or change.

use raptor_model::service::{
    Constraint, ConstraintSubject, FailureAction, Placement, Replicas, RestartCondition,
    RestartPolicy, Runtime, UpdateOrder, UpdatePolicy,
};
use raptor_model::{Role, Selector, ServiceSpec};

use crate::engine_options::gpus;
use crate::fields::Notes;
use crate::yaml::{Map, Node};

const KEYS: &[&str] = &[
    "endpoint_mode",
    "labels",
    "mode",
    "placement",
    "replicas",
    "resources",
    "restart_policy",
    "rollback_config",
    "update_config",
];

const ROLES: &str = "Write `worker`, or `manager` for a full member";

pub(super) fn read(service: &Map, spec: &mut ServiceSpec, notes: &mut Notes) {
    if let Some(node) = service.get("restart").filter(|node| !node.is_null()) {
        spec.restart = restart(node, notes);
    }
    if let Some(node) = service.get("scale") {
        spec.replicas = notes.number(node).map_or(Replicas::Unset, Replicas::Count);
    }
    machines(service, spec, notes);
    let Some(map) = service.get("deploy").and_then(|node| notes.section(node, KEYS)) else {
        return;
    };
    if let Some(node) = map.get("replicas") {
        spec.replicas = notes.number(node).map_or(Replicas::Unset, Replicas::Count);
    }
    let modes =
        [("replicated", false), ("replicated-job", false), ("global", true), ("global-job", true)];
    if map.get("mode").and_then(|node| notes.word(node, &modes)) == Some(true) {
        spec.replicas = Replicas::Global;
    }
    if let Some(node) = map.get("placement") {
        placement(node, &mut spec.placement, notes);
    }
    if let Some(node) = map.get("resources") {
        resources(node, spec, notes);
    }
    if let Some(node) = map.get("restart_policy") {
        spec.restart = restart_policy(node, notes);
        let is_endless = spec.restart.condition == RestartCondition::Always;
        if is_endless
            && spec.runtime != Runtime::Process
            && spec.restart.max_attempts.take().is_some()
        {
            let reason = "`max_attempts` is ignored: the engine counts only failures";
            notes.warn(node.place, reason, "Write `condition: on-failure`");
        }
    }
    if let Some(node) = map.get("update_config") {
        spec.update = update(node, notes);
    }
}

/// `no`, `always`, `unless-stopped`, `on-failure`, `on-failure:3`.
fn restart(node: &Node, notes: &mut Notes) -> RestartPolicy {
    let text = node.text().unwrap_or_default();
    let (word, attempts) = text.split_once(':').unwrap_or((text, ""));
    let condition = match word {
        "" => return RestartPolicy::default(),
        "no" | "false" => RestartCondition::Never,
        "on-failure" => RestartCondition::OnFailure,
        "always" | "unless-stopped" => RestartCondition::Always,
        _ => {
            let advice = "Use `no`, `on-failure`, `always` or `unless-stopped`";
            notes.refuse(node.place, format!("unknown `restart: {text}`"), advice);
            RestartCondition::OnFailure
        }
    };
    RestartPolicy { condition, max_attempts: attempts.parse().ok(), ..RestartPolicy::default() }
}

fn restart_policy(node: &Node, notes: &mut Notes) -> RestartPolicy {
    // Compose takes the words of `restart`, too.
    let conditions = [
        ("none", RestartCondition::Never),
        ("on-failure", RestartCondition::OnFailure),
        ("any", RestartCondition::Always),
        ("no", RestartCondition::Never),
        ("always", RestartCondition::Always),
        ("unless-stopped", RestartCondition::Always),
    ];
    let known = ["condition", "delay", "max_attempts", "window"];
    let Some(map) = notes.section(node, &known) else { return RestartPolicy::default() };
    let condition = map.get("condition").and_then(|node| notes.word(node, &conditions));
    let attempts: Option<u32> = map.get("max_attempts").and_then(|node| notes.number(node));
    RestartPolicy {
        condition: condition.unwrap_or(RestartCondition::Always),
        delay_ms: map.get("delay").and_then(|node| notes.duration_ms(node)),
        max_attempts: attempts.filter(|attempts| *attempts > 0),
        window_ms: map.get("window").and_then(|node| notes.duration_ms(node)),
    }
}

fn update(node: &Node, notes: &mut Notes) -> UpdatePolicy {
    let orders = [("start-first", UpdateOrder::StartFirst), ("stop-first", UpdateOrder::StopFirst)];
    let actions = [
        ("rollback", FailureAction::Rollback),
        ("pause", FailureAction::Pause),
        ("continue", FailureAction::Continue),
    ];
    let known = ["delay", "failure_action", "max_failure_ratio", "monitor", "order", "parallelism"];
    let Some(map) = notes.section(node, &known) else { return UpdatePolicy::default() };
    let parallelism = map.get("parallelism").and_then(|node| notes.number(node));
    let action = map.get("failure_action").and_then(|node| notes.word(node, &actions));
    UpdatePolicy {
        order: map.get("order").and_then(|node| notes.word(node, &orders)),
        parallelism: parallelism.unwrap_or(1),
        delay_ms: map.get("delay").and_then(|node| notes.duration_ms(node)).unwrap_or(0),
        monitor_ms: map.get("monitor").and_then(|node| notes.duration_ms(node)),
        failure_action: action.unwrap_or_default(),
    }
}

/// `x-machines: [a, b]`.
fn machines(service: &Map, spec: &mut ServiceSpec, notes: &mut Notes) {
    if let Some(node) = service.get("x-machines") {
        spec.placement.members.extend(notes.strings(node));
    }
}

/// `workers` or `ingress_workers` in `x-raptor`: `true` for all, or a selector such as `zone=edge`.
pub(super) fn workers(node: &Node, notes: &mut Notes) -> Option<Selector> {
    match notes.text(node)?.as_str() {
        "true" => Some(Selector::default()),
        "false" => None,
        text => match text.parse::<Selector>() {
            Ok(selector) => Some(selector),
            Err(error) => {
                notes.refuse(node.place, error.to_string(), "Write `true` for all workers");
                None
            }
        },
    }
}

fn placement(node: &Node, placement: &mut Placement, notes: &mut Notes) {
    let known = ["constraints", "max_replicas_per_node", "preferences"];
    let Some(map) = notes.section(node, &known) else { return };
    if let Some(node) = map.get("max_replicas_per_node") {
        placement.max_per_member = notes.number(node).unwrap_or(0);
    }
    if let Some(node) = map.get("constraints") {
        for item in node.items() {
            placement.constraints.extend(constraint(item, notes));
        }
    }
    if let Some(node) = map.get("preferences") {
        for item in node.items() {
            let spread = item.get("spread").and_then(Node::text).unwrap_or_default();
            if let Some(label) = spread.strip_prefix("node.labels.") {
                placement.spread.push(label.to_owned());
            } else {
                let advice = "Write `spread: node.labels.LABEL`";
                notes.warn(item.place, "this preference is ignored", advice);
            }
        }
    }
}

/// `node.labels.zone == home`.
fn constraint(node: &Node, notes: &mut Notes) -> Option<Constraint> {
    let text = notes.text(node)?;
    let (subject, negated, value) = match (text.split_once("=="), text.split_once("!=")) {
        (Some((subject, value)), _) => (subject.trim(), false, value.trim()),
        (None, Some((subject, value))) => (subject.trim(), true, value.trim()),
        (None, None) => {
            notes.warn(node.place, format!("{text:?} is ignored"), "Write `==` or `!=`");
            return None;
        }
    };
    let mut value = value.to_owned();
    let subject = match subject {
        "node.hostname" | "node.name" => ConstraintSubject::Name,
        "node.id" => ConstraintSubject::Id,
        "node.platform.os" => ConstraintSubject::OperatingSystem,
        "node.platform.arch" | "node.arch" => {
            value = match value.as_str() {
                "x86_64" => "amd64".to_owned(),
                "aarch64" => "arm64".to_owned(),
                _ => value,
            };
            ConstraintSubject::Architecture
        }
        "node.role" => {
            let role = match value.as_str() {
                "manager" | "full" => Role::Full,
                "worker" => Role::Worker,
                _ => {
                    notes.refuse(node.place, format!("unknown role {value:?}"), ROLES);
                    return None;
                }
            };
            let role = if role.is_worker() == negated { Role::Full } else { Role::Worker };
            let (subject, value) = (ConstraintSubject::Role, role.to_string());
            return Some(Constraint { subject, negated: false, value });
        }
        _ => {
            let Some(label) = subject.strip_prefix("node.labels.") else {
                let advice = "Use node.labels.LABEL, node.name, node.id or node.platform.arch";
                notes.warn(node.place, format!("`{subject}` is ignored"), advice);
                return None;
            };
            ConstraintSubject::Label(label.to_owned())
        }
    };
    Some(Constraint { subject, negated, value })
}

fn resources(node: &Node, spec: &mut ServiceSpec, notes: &mut Notes) {
    let Some(map) = notes.section(node, &["limits", "reservations"]) else { return };
    let limits = ["cpus", "memory", "pids"];
    if let Some(limits) = map.get("limits").and_then(|node| notes.section(node, &limits)) {
        let cpus = limits.get("cpus").and_then(|node| notes.text(node));
        let memory = limits.get("memory").and_then(|node| notes.bytes(node));
        let pids = limits.get("pids").and_then(|node| notes.text(node));
        add_flag(spec, "--cpus=", cpus);
        add_flag(spec, "--memory=", memory.map(|bytes| bytes.to_string()));
        add_flag(spec, "--pids-limit=", pids);
    }
    let known = ["cpus", "devices", "generic_resources", "memory"];
    let Some(reserved) = map.get("reservations").and_then(|node| notes.section(node, &known))
    else {
        return;
    };
    if let Some(node) = reserved.get("memory") {
        spec.reserved_memory_bytes = notes.bytes(node).unwrap_or(0);
        let bytes = (spec.runtime != Runtime::Process).then_some(spec.reserved_memory_bytes);
        add_flag(spec, "--memory-reservation=", bytes.map(|bytes| bytes.to_string()));
    }
    if let Some(node) = reserved.get("devices") {
        let gpus = gpus(node, notes);
        spec.engine_options.extend(gpus.into_iter().map(|gpus| format!("--gpus={gpus}")));
    }
}

/// Adds a flag over the one of an older key, such as `mem_limit`.
fn add_flag(spec: &mut ServiceSpec, flag: &str, value: Option<String>) {
    let Some(value) = value else { return };
    spec.engine_options.retain(|option| !option.starts_with(flag));
    spec.engine_options.push(format!("{flag}{value}"));
}
