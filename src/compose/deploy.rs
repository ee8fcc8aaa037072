//! Reads `deploy`, `restart` and `scale`: a service's replicas, placement, restart policy and
//! update policy.

use raptor_model::limits::REPLICAS_MAX;
use raptor_model::service::{
    Constraint, ConstraintSubject, FailureAction, Placement, Replicas, RestartCondition,
    RestartPolicy, Runtime, UpdateOrder, UpdatePolicy,
};
use raptor_model::{Role, Selector, ServiceSpec};

use crate::engine_options::read_gpu_flag_values;
use crate::fields::Diagnostics;
use crate::yaml::{Map, Node};

/// The valid keys of a service's `deploy` section.
pub(super) const KEYS: &[&str] = &[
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

const ROLE_ADVICE: &str = "Write `worker`, or `manager` for a full member";

/// Reads `restart`, `scale`, `x-machines` and the `deploy` section of a service into `spec`.
pub(super) fn read(service: &Map, spec: &mut ServiceSpec, diagnostics: &mut Diagnostics) {
    if let Some(node) = service.get("restart").filter(|node| !node.is_null()) {
        spec.restart = read_restart(node, diagnostics);
    }
    if let Some(node) = service.get("scale") {
        spec.replicas = read_replicas(node, diagnostics);
    }
    read_machines(service, spec, diagnostics);
    let Some(map) = service.get("deploy").and_then(|node| diagnostics.parse_section(node, KEYS))
    else {
        return;
    };
    if let Some(node) = map.get("replicas") {
        spec.replicas = read_replicas(node, diagnostics);
    }
    let modes = ["replicated", "replicated-job", "global", "global-job"].map(|mode| (mode, mode));
    if let Some(mode) = map.get("mode").and_then(|node| diagnostics.parse_enum(node, &modes)) {
        spec.is_job = mode.ends_with("-job");
        if mode.starts_with("global") {
            spec.replicas = Replicas::Global;
        }
    }
    if let Some(node) = map.get("placement") {
        read_placement(node, &mut spec.placement, diagnostics);
    }
    if let Some(node) = map.get("resources") {
        read_resources(node, spec, diagnostics);
    }
    if let Some(node) = map.get("restart_policy") {
        spec.restart = read_restart_policy(node, diagnostics);
        let is_endless = spec.restart.condition == RestartCondition::Always;
        if is_endless
            && spec.runtime != Runtime::Process
            && spec.restart.max_attempts.take().is_some()
        {
            let reason = "`max_attempts` is ignored: Docker limits only restarts after a failure";
            diagnostics.warn(node.location, reason, "Write `condition: on-failure`");
        }
    }
    if let Some(node) = map.get("update_config") {
        spec.update = read_update(node, diagnostics);
    }
}

/// Parses the value of `replicas` or `scale`.
fn read_replicas(node: &Node, diagnostics: &mut Diagnostics) -> Replicas {
    match node.text().and_then(|text| text.parse().ok()) {
        Some(count) if count <= REPLICAS_MAX => Replicas::Count(count),
        _ => {
            let what = format!("a number of replicas from 0 to {REPLICAS_MAX}");
            diagnostics.expected(node, &what).unwrap_or(Replicas::Unset)
        }
    }
}

/// Parses `restart`: `no`, `always`, `unless-stopped`, `on-failure` or `on-failure:3`.
fn read_restart(node: &Node, diagnostics: &mut Diagnostics) -> RestartPolicy {
    let text = node.text().unwrap_or_default();
    let (word, attempts) = text.split_once(':').unwrap_or((text, ""));
    let condition = match word {
        "" => return RestartPolicy::default(),
        "no" | "false" => RestartCondition::Never,
        "on-failure" => RestartCondition::OnFailure,
        "always" | "unless-stopped" => RestartCondition::Always,
        _ => {
            let advice = "Use `no`, `on-failure`, `always` or `unless-stopped`";
            diagnostics.reject(node.location, format!("unknown `restart: {text}`"), advice);
            RestartCondition::OnFailure
        }
    };
    RestartPolicy { condition, max_attempts: attempts.parse().ok(), ..RestartPolicy::default() }
}

fn read_restart_policy(node: &Node, diagnostics: &mut Diagnostics) -> RestartPolicy {
    // Compose also accepts the values of `restart` here.
    let conditions = [
        ("none", RestartCondition::Never),
        ("on-failure", RestartCondition::OnFailure),
        ("any", RestartCondition::Always),
        ("no", RestartCondition::Never),
        ("always", RestartCondition::Always),
        ("unless-stopped", RestartCondition::Always),
    ];
    let known = ["condition", "delay", "max_attempts", "window"];
    let Some(map) = diagnostics.parse_section(node, &known) else {
        return RestartPolicy::default();
    };
    let condition = map.get("condition").and_then(|node| diagnostics.parse_enum(node, &conditions));
    let attempts: Option<u32> =
        map.get("max_attempts").and_then(|node| diagnostics.parse_number(node));
    RestartPolicy {
        condition: condition.unwrap_or(RestartCondition::Always),
        delay_ms: map.get("delay").and_then(|node| diagnostics.parse_duration_ms(node)),
        max_attempts: attempts.filter(|attempts| *attempts > 0),
        window_ms: map.get("window").and_then(|node| diagnostics.parse_duration_ms(node)),
    }
}

fn read_update(node: &Node, diagnostics: &mut Diagnostics) -> UpdatePolicy {
    let orders = [("start-first", UpdateOrder::StartFirst), ("stop-first", UpdateOrder::StopFirst)];
    let actions = [
        ("rollback", FailureAction::Rollback),
        ("pause", FailureAction::Pause),
        ("continue", FailureAction::Continue),
    ];
    let known = ["delay", "failure_action", "max_failure_ratio", "monitor", "order", "parallelism"];
    let Some(map) = diagnostics.parse_section(node, &known) else { return UpdatePolicy::default() };
    let parallelism = map.get("parallelism").and_then(|node| diagnostics.parse_number(node));
    let action = map.get("failure_action").and_then(|node| diagnostics.parse_enum(node, &actions));
    UpdatePolicy {
        order: map.get("order").and_then(|node| diagnostics.parse_enum(node, &orders)),
        parallelism: parallelism.unwrap_or(1),
        delay_ms: map
            .get("delay")
            .and_then(|node| diagnostics.parse_duration_ms(node))
            .unwrap_or(0),
        monitor_ms: map.get("monitor").and_then(|node| diagnostics.parse_duration_ms(node)),
        failure_action: action.unwrap_or_default(),
    }
}

/// Reads `x-machines: [a, b]`, which restricts the service to the named members.
fn read_machines(service: &Map, spec: &mut ServiceSpec, diagnostics: &mut Diagnostics) {
    if let Some(node) = service.get("x-machines") {
        spec.placement.members.extend(diagnostics.parse_string_list(node));
    }
}

/// Parses `workers` or `ingress_workers` in `x-raptor`: `true` for all workers, or a selector such
/// as `zone=edge`. Returns `None` for `false` or an invalid selector.
pub(super) fn read_worker_selector(node: &Node, diagnostics: &mut Diagnostics) -> Option<Selector> {
    match diagnostics.parse_text(node)?.as_str() {
        "true" => Some(Selector::default()),
        "false" => None,
        text => match text.parse::<Selector>() {
            Ok(selector) => Some(selector),
            Err(error) => {
                diagnostics.reject(
                    node.location,
                    error.to_string(),
                    "Write `true` for all workers",
                );
                None
            }
        },
    }
}

fn read_placement(node: &Node, placement: &mut Placement, diagnostics: &mut Diagnostics) {
    let known = ["constraints", "max_replicas_per_node", "preferences"];
    let Some(map) = diagnostics.parse_section(node, &known) else { return };
    if let Some(node) = map.get("max_replicas_per_node") {
        placement.max_per_member = diagnostics.parse_number(node).unwrap_or(0);
    }
    if let Some(node) = map.get("constraints") {
        for item in node.items() {
            if let Some(constraint) = constraint(item, diagnostics) {
                placement.constraints.push(constraint);
            }
        }
    }
    if let Some(node) = map.get("preferences") {
        for item in node.items() {
            let spread = item.get("spread").and_then(Node::text).unwrap_or_default();
            if let Some(label) = spread.strip_prefix("node.labels.") {
                placement.spread.push(label.to_owned());
            } else {
                let advice = "Write `spread: node.labels.LABEL`";
                diagnostics.warn(item.location, "this preference is ignored", advice);
            }
        }
    }
}

/// Parses a placement constraint such as `node.labels.zone == home`. Returns `None` if it is
/// invalid. A constraint is never ignored, because its service and data could then go anywhere.
fn constraint(node: &Node, diagnostics: &mut Diagnostics) -> Option<Constraint> {
    let text = diagnostics.parse_text(node)?;
    let (subject, negated, value) = match (text.split_once("=="), text.split_once("!=")) {
        (Some((subject, value)), _) => (subject.trim(), false, value.trim()),
        (None, Some((subject, value))) => (subject.trim(), true, value.trim()),
        (None, None) => {
            diagnostics.reject(
                node.location,
                format!("{text:?} is not a constraint"),
                "Write `==` or `!=`",
            );
            return None;
        }
    };
    // No member has such a value, so `!=` would allow all members.
    if value.starts_with(['=', '"', '\'']) {
        let advice = "Write `==` or `!=`, and then the value without quotes";
        diagnostics.reject(node.location, format!("{text:?} is not a constraint"), advice);
        return None;
    }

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
                    diagnostics.reject(
                        node.location,
                        format!("unknown role {value:?}"),
                        ROLE_ADVICE,
                    );
                    return None;
                }
            };
            let role = if (role == Role::Worker) == negated { Role::Full } else { Role::Worker };
            return Some(Constraint {
                subject: ConstraintSubject::Role,
                negated: false,
                value: role.to_string(),
            });
        }
        _ => {
            let is_key = |key: &&str| !key.is_empty() && !key.contains([' ', '!', '=']);
            let Some(label) = subject.strip_prefix("node.labels.").filter(is_key) else {
                let advice =
                    "Use node.labels.LABEL, node.name, node.id, node.role or node.platform.arch";
                diagnostics.reject(
                    node.location,
                    format!("a constraint cannot test `{subject}`"),
                    advice,
                );
                return None;
            };
            ConstraintSubject::Label(label.to_owned())
        }
    };
    Some(Constraint { subject, negated, value })
}

fn read_resources(node: &Node, spec: &mut ServiceSpec, diagnostics: &mut Diagnostics) {
    let Some(map) = diagnostics.parse_section(node, &["limits", "reservations"]) else { return };
    let limits = ["cpus", "memory", "pids"];
    if let Some(limits) =
        map.get("limits").and_then(|node| diagnostics.parse_section(node, &limits))
    {
        let cpus = limits.get("cpus").filter(|node| node.is_set());
        let cpus = cpus.and_then(|node| diagnostics.parse_cpu_count(node));
        let memory = limits.get("memory").and_then(|node| diagnostics.parse_byte_size(node));
        let pids = limits.get("pids").and_then(|node| diagnostics.parse_text(node));
        set_flag(spec, "--cpus=", cpus);
        set_flag(spec, "--memory=", memory.map(|bytes| bytes.to_string()));
        set_flag(spec, "--pids-limit=", pids);
    }
    let known = ["cpus", "devices", "generic_resources", "memory"];
    let Some(reserved) =
        map.get("reservations").and_then(|node| diagnostics.parse_section(node, &known))
    else {
        return;
    };
    if let Some(node) = reserved.get("memory") {
        spec.reserved_memory_bytes = diagnostics.parse_byte_size(node).unwrap_or(0);
        if spec.runtime != Runtime::Process {
            let bytes = spec.reserved_memory_bytes.to_string();
            set_flag(spec, "--memory-reservation=", Some(bytes));
        }
    }
    if let Some(node) = reserved.get("devices") {
        let gpus = read_gpu_flag_values(node, diagnostics);
        spec.engine_options.extend(gpus.into_iter().map(|gpus| format!("--gpus={gpus}")));
    }
}

/// Sets an engine flag, replacing the value from a legacy key such as `mem_limit`. Does nothing for
/// `None`.
fn set_flag(spec: &mut ServiceSpec, flag: &str, value: Option<String>) {
    let Some(value) = value else { return };
    spec.engine_options.retain(|option| !option.starts_with(flag));
    spec.engine_options.push(format!("{flag}{value}"));
}
