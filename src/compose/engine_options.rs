//! Keys that are only passed on: each becomes a flag of `docker run`.

use raptor_model::service::SECCOMP_FLAG;

use crate::fields::Notes;
use crate::load::join;
use crate::read::Reader;
use crate::yaml::{Map, Node, Value};

#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// `--flag=VALUE`.
    Text,
    /// `--flag`, if true.
    Switch,
    /// `--flag=BYTES`.
    Bytes,
    /// `--flag=VALUE` for each item.
    Each,
    /// `--flag=KEY=VALUE` for each pair.
    Pairs,
    /// `--flag=HOST:ADDRESS` for each host.
    Hosts,
    /// `--flag=NAME=SOFT:HARD` for each limit.
    Limits,
    /// `--flag=SOURCE:TARGET:PERMISSIONS` for each device.
    Devices,
    /// `--flag=all`, or a description of devices.
    Gpus,
}

/// Key, flag and form, in the order of the flags.
const FLAGS: &[(&str, &str, Form)] = &[
    ("annotations", "annotation", Form::Pairs),
    ("cap_add", "cap-add", Form::Each),
    ("cap_drop", "cap-drop", Form::Each),
    ("cgroup", "cgroupns", Form::Text),
    ("cgroup_parent", "cgroup-parent", Form::Text),
    ("cpu_period", "cpu-period", Form::Text),
    ("cpu_quota", "cpu-quota", Form::Text),
    ("cpu_rt_period", "cpu-rt-period", Form::Text),
    ("cpu_rt_runtime", "cpu-rt-runtime", Form::Text),
    ("cpu_shares", "cpu-shares", Form::Text),
    ("cpus", "cpus", Form::Text),
    ("cpuset", "cpuset-cpus", Form::Text),
    ("device_cgroup_rules", "device-cgroup-rule", Form::Each),
    ("devices", "device", Form::Devices),
    ("dns", "dns", Form::Each),
    ("dns_opt", "dns-option", Form::Each),
    ("dns_search", "dns-search", Form::Each),
    ("domainname", "domainname", Form::Text),
    ("extra_hosts", "add-host", Form::Hosts),
    ("gpus", "gpus", Form::Gpus),
    ("group_add", "group-add", Form::Each),
    ("hostname", "hostname", Form::Text),
    ("init", "init", Form::Switch),
    ("ipc", "ipc", Form::Text),
    ("isolation", "isolation", Form::Text),
    ("mac_address", "mac-address", Form::Text),
    ("mem_limit", "memory", Form::Bytes),
    ("mem_reservation", "memory-reservation", Form::Bytes),
    ("mem_swappiness", "memory-swappiness", Form::Text),
    ("memswap_limit", "memory-swap", Form::Bytes),
    ("oom_kill_disable", "oom-kill-disable", Form::Switch),
    ("oom_score_adj", "oom-score-adj", Form::Text),
    ("pid", "pid", Form::Text),
    ("pids_limit", "pids-limit", Form::Text),
    ("platform", "platform", Form::Text),
    ("privileged", "privileged", Form::Switch),
    ("read_only", "read-only", Form::Switch),
    ("runtime", "runtime", Form::Text),
    ("security_opt", "security-opt", Form::Each),
    ("shm_size", "shm-size", Form::Bytes),
    ("stdin_open", "interactive", Form::Switch),
    ("storage_opt", "storage-opt", Form::Pairs),
    ("sysctls", "sysctl", Form::Pairs),
    ("tty", "tty", Form::Switch),
    ("ulimits", "ulimit", Form::Limits),
    ("user", "user", Form::Text),
    ("userns_mode", "userns", Form::Text),
    ("uts", "uts", Form::Text),
    ("working_dir", "workdir", Form::Text),
];

pub(super) fn keys() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|(key, _, _)| *key)
}

/// The flags for the keys of a service.
pub(super) fn read(service: &Map, notes: &mut Notes) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, flag, form) in FLAGS {
        // Compose takes empty text as no value.
        let is_set = |node: &&Node| !node.is_null() && node.text() != Some("");
        let Some(node) = service.get(*key).filter(is_set) else { continue };
        if *form == Form::Switch {
            if notes.flag(node) == Some(true) {
                flags.push(format!("--{flag}"));
            }
            continue;
        }
        let shares_container = ["ipc", "pid", "uts", "cgroup"].contains(key)
            && node.text().is_some_and(|text| text.contains(':'));
        if shares_container {
            let reason = format!("`{key}` of another container is not supported");
            notes.refuse(node.place, reason, "Remove the line, or run both in one container");
            continue;
        }
        for value in values(node, *form, notes) {
            let flag = format!("--{flag}={value}");
            if !flags.contains(&flag) {
                flags.push(flag);
            }
        }
    }
    flags.extend(logging(service, notes));
    flags.extend(block_io(service, notes));
    flags
}

/// Replaces the path of a seccomp profile by its text, because members do not have the file.
pub(super) fn inline_seccomp(reader: &mut Reader<'_>, service: &Map, flags: &mut [String]) {
    let Some(node) = service.get("security_opt") else { return };
    for item in node.items() {
        let option = item.text().unwrap_or_default();
        let path = option.strip_prefix("seccomp").and_then(|rest| rest.strip_prefix(['=', ':']));
        let Some(path) = path.filter(|path| !["unconfined", "builtin"].contains(path)) else {
            continue;
        };
        let reason = match reader.files.read(&join(reader.notes.folder(item.place), path)) {
            Ok(Some(text)) if text.trim_start().starts_with('{') => {
                let profile: String = text.lines().map(str::trim).collect();
                let written = format!("--security-opt={option}");
                if let Some(flag) = flags.iter_mut().find(|flag| **flag == written) {
                    *flag = format!("{SECCOMP_FLAG}{profile}");
                }
                continue;
            }
            Ok(Some(_)) => format!("{path} is not a seccomp profile in JSON"),
            Ok(None) => format!("the file {path} is not there"),
            Err(reason) => format!("{path}: {reason}"),
        };
        reader.notes.refuse(item.place, reason, "");
    }
}

fn values(node: &Node, form: Form, notes: &mut Notes) -> Vec<String> {
    match form {
        Form::Switch => Vec::new(),
        Form::Text => notes.text(node).into_iter().collect(),
        // -1 stands for no limit.
        Form::Bytes if node.text() == Some("-1") => vec!["-1".to_owned()],
        Form::Bytes => notes.bytes(node).map(|bytes| bytes.to_string()).into_iter().collect(),
        Form::Each => notes.strings(node),
        Form::Pairs => notes
            .plain_pairs(node)
            .into_iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect(),
        Form::Hosts => hosts(node, notes),
        Form::Limits => limits(node, notes),
        Form::Devices => devices(node, notes),
        Form::Gpus => gpus(node, notes),
    }
}

fn hosts(node: &Node, notes: &mut Notes) -> Vec<String> {
    let mut hosts = Vec::new();
    if let Value::Map(map) = &node.value {
        for (host, addresses) in map {
            for address in notes.strings(addresses) {
                hosts.push(format!("{host}:{address}"));
            }
        }
        return hosts;
    }
    for host in notes.strings(node) {
        // Both `host=address` and `host:address` are in use.
        hosts.push(match host.split_once('=') {
            Some((name, address)) => format!("{name}:{}", address.trim_matches(['[', ']'])),
            None => host,
        });
    }
    hosts
}

fn limits(node: &Node, notes: &mut Notes) -> Vec<String> {
    let Some(map) = notes.section(node, &node.map().map_or(Vec::new(), names)) else {
        return Vec::new();
    };
    let mut limits = Vec::new();
    for (name, limit) in map {
        let value = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => notes
                .text(soft)
                .and_then(|soft| notes.text(hard).map(|hard| format!("{soft}:{hard}"))),
            (Some(only), None) | (None, Some(only)) => notes.text(only),
            (None, None) => notes.text(limit),
        };
        limits.extend(value.map(|value| format!("{name}={value}")));
    }
    limits
}

fn names(map: &Map) -> Vec<&str> {
    map.keys().map(String::as_str).collect()
}

fn devices(node: &Node, notes: &mut Notes) -> Vec<String> {
    let mut devices: Vec<String> = Vec::new();
    let mut add = |device: String| {
        // A later file replaces what an earlier one put at the same place.
        let target = |device: &str| device.split(':').take(2).last().map(str::to_owned);
        devices.retain(|other| target(other) != target(&device));
        devices.push(device);
    };
    for item in node.items() {
        if item.map().is_none() {
            notes.text(item).into_iter().for_each(&mut add);
            continue;
        }
        let Some(map) = notes.section(item, &["source", "target", "permissions"]) else { continue };
        let field = |key: &str| map.get(key).and_then(Node::text);
        let Some(source) = field("source") else {
            notes.refuse(item.place, "a device needs a `source`", "");
            continue;
        };
        let target = field("target").unwrap_or(source);
        let permissions = field("permissions").unwrap_or("rwm");
        add(format!("{source}:{target}:{permissions}"));
    }
    devices
}

/// `gpus: all`, or descriptions as in `deploy.resources.reservations.devices`.
pub(super) fn gpus(node: &Node, notes: &mut Notes) -> Vec<String> {
    if node.text().is_some() {
        return notes.text(node).into_iter().collect();
    }
    let mut gpus = Vec::new();
    for item in node.items() {
        let known = ["driver", "count", "device_ids", "capabilities", "options"];
        let Some(map) = notes.section(item, &known) else { continue };
        let mut parts = Vec::new();
        if let Some(driver) = map.get("driver").and_then(Node::text) {
            parts.push(format!("driver={driver}"));
        }
        if let Some(ids) = map.get("device_ids") {
            parts.push(format!("\"device={}\"", notes.strings(ids).join(",")));
        } else {
            let count = map.get("count").and_then(Node::text).unwrap_or("all");
            parts.push(format!("count={count}"));
        }
        if let Some(capabilities) = map.get("capabilities") {
            parts.push(format!("\"capabilities={}\"", notes.strings(capabilities).join(",")));
        }
        if let Some(options) = map.get("options") {
            parts.push(format!("\"options={}\"", values(options, Form::Pairs, notes).join(",")));
        }
        gpus.push(parts.join(","));
    }
    gpus
}

fn logging(service: &Map, notes: &mut Notes) -> Vec<String> {
    let Some(map) = service.get("logging").and_then(|n| notes.section(n, &["driver", "options"]))
    else {
        return Vec::new();
    };
    let driver = map.get("driver").and_then(Node::text);
    let mut flags: Vec<String> =
        driver.iter().map(|driver| format!("--log-driver={driver}")).collect();
    if let Some(options) = map.get("options") {
        let options = notes.plain_pairs(options).into_iter();
        flags.extend(options.map(|(key, value)| format!("--log-opt={key}={value}")));
    }
    flags
}

fn block_io(service: &Map, notes: &mut Notes) -> Vec<String> {
    const LIMITS: [(&str, &str, &str); 5] = [
        ("device_read_bps", "device-read-bps", "rate"),
        ("device_read_iops", "device-read-iops", "rate"),
        ("device_write_bps", "device-write-bps", "rate"),
        ("device_write_iops", "device-write-iops", "rate"),
        ("weight_device", "blkio-weight-device", "weight"),
    ];
    let mut known = vec!["weight"];
    known.extend(LIMITS.map(|(key, _, _)| key));
    let Some(map) = service.get("blkio_config").and_then(|node| notes.section(node, &known)) else {
        return Vec::new();
    };
    let weight = map.get("weight").and_then(Node::text);
    let mut flags: Vec<String> =
        weight.iter().map(|weight| format!("--blkio-weight={weight}")).collect();
    for (key, flag, value) in LIMITS {
        let Some(items) = map.get(key) else { continue };
        for item in items.items() {
            let field = |key: &str| item.get(key).and_then(Node::text);
            if let (Some(path), Some(value)) = (field("path"), field(value)) {
                flags.push(format!("--{flag}={path}:{value}"));
            }
        }
    }
    flags
}
