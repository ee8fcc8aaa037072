//! Translates the Compose keys that raptor does not interpret into flags of `docker run`.

use raptor_model::service::SECCOMP_FLAG;

use crate::fields::Diagnostics;
use crate::load::resolve_lexically;
use crate::read::Reader;
use crate::yaml::{Map, Node, Value};

/// The syntax in which a key's value is written as a `docker run` flag.
#[derive(Clone, Copy, PartialEq)]
enum FlagSyntax {
    /// A single flag with the value unchanged: `--flag=VALUE`.
    Text,
    /// A flag without a value, `--flag`, which is present only if the key is true.
    Switch,
    /// A size such as `512m`, converted to a number of bytes: `--flag=BYTES`.
    Bytes,
    /// A number of CPUs such as `0.5`, which is checked and passed on unchanged.
    CpuCount,
    /// One `--flag=VALUE` for each item of a list.
    Each,
    /// One `--flag=KEY=VALUE` for each entry of a map or of a list of pairs.
    Pairs,
    /// `--flag=NAME`, for a name that Docker writes into the container's hosts file.
    HostName,
    /// One `--flag=HOST:ADDRESS` for each entry of `extra_hosts`.
    Hosts,
    /// One `--flag=NAME=SOFT:HARD` for each entry of `ulimits`.
    Limits,
    /// One `--flag=SOURCE:TARGET:PERMISSIONS` for each entry of `devices`.
    Devices,
    /// Either `--flag=all`, or one flag with a description of each requested GPU.
    Gpus,
}

/// Each Compose key with its `docker run` flag and that flag's syntax. Flags are emitted in this
/// order.
const FLAGS: &[(&str, &str, FlagSyntax)] = &[
    ("annotations", "annotation", FlagSyntax::Pairs),
    ("cap_add", "cap-add", FlagSyntax::Each),
    ("cap_drop", "cap-drop", FlagSyntax::Each),
    ("cgroup", "cgroupns", FlagSyntax::Text),
    ("cgroup_parent", "cgroup-parent", FlagSyntax::Text),
    ("cpu_period", "cpu-period", FlagSyntax::Text),
    ("cpu_quota", "cpu-quota", FlagSyntax::Text),
    ("cpu_rt_period", "cpu-rt-period", FlagSyntax::Text),
    ("cpu_rt_runtime", "cpu-rt-runtime", FlagSyntax::Text),
    ("cpu_shares", "cpu-shares", FlagSyntax::Text),
    ("cpus", "cpus", FlagSyntax::CpuCount),
    ("cpuset", "cpuset-cpus", FlagSyntax::Text),
    ("device_cgroup_rules", "device-cgroup-rule", FlagSyntax::Each),
    ("devices", "device", FlagSyntax::Devices),
    ("dns", "dns", FlagSyntax::Each),
    ("dns_opt", "dns-option", FlagSyntax::Each),
    ("dns_search", "dns-search", FlagSyntax::Each),
    ("domainname", "domainname", FlagSyntax::HostName),
    ("extra_hosts", "add-host", FlagSyntax::Hosts),
    ("gpus", "gpus", FlagSyntax::Gpus),
    ("group_add", "group-add", FlagSyntax::Each),
    ("hostname", "hostname", FlagSyntax::HostName),
    ("init", "init", FlagSyntax::Switch),
    ("ipc", "ipc", FlagSyntax::Text),
    ("isolation", "isolation", FlagSyntax::Text),
    ("mac_address", "mac-address", FlagSyntax::Text),
    ("mem_limit", "memory", FlagSyntax::Bytes),
    ("mem_reservation", "memory-reservation", FlagSyntax::Bytes),
    ("mem_swappiness", "memory-swappiness", FlagSyntax::Text),
    ("memswap_limit", "memory-swap", FlagSyntax::Bytes),
    ("oom_kill_disable", "oom-kill-disable", FlagSyntax::Switch),
    ("oom_score_adj", "oom-score-adj", FlagSyntax::Text),
    ("pid", "pid", FlagSyntax::Text),
    ("pids_limit", "pids-limit", FlagSyntax::Text),
    ("platform", "platform", FlagSyntax::Text),
    ("privileged", "privileged", FlagSyntax::Switch),
    ("read_only", "read-only", FlagSyntax::Switch),
    ("runtime", "runtime", FlagSyntax::Text),
    ("security_opt", "security-opt", FlagSyntax::Each),
    ("shm_size", "shm-size", FlagSyntax::Bytes),
    ("stdin_open", "interactive", FlagSyntax::Switch),
    ("storage_opt", "storage-opt", FlagSyntax::Pairs),
    ("sysctls", "sysctl", FlagSyntax::Pairs),
    ("tty", "tty", FlagSyntax::Switch),
    ("ulimits", "ulimit", FlagSyntax::Limits),
    ("user", "user", FlagSyntax::Text),
    ("userns_mode", "userns", FlagSyntax::Text),
    ("uts", "uts", FlagSyntax::Text),
    ("working_dir", "workdir", FlagSyntax::Text),
];

pub(super) fn pass_through_keys() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|(key, _, _)| *key)
}

/// Returns the `docker run` flags for the pass-through keys of a service.
pub(super) fn read_docker_run_flags(service: &Map, diagnostics: &mut Diagnostics) -> Vec<String> {
    let mut flags = Vec::new();
    for (key, flag, syntax) in FLAGS {
        let Some(node) = service.get(*key).filter(|node| node.is_set()) else { continue };
        if *syntax == FlagSyntax::Switch {
            if diagnostics.parse_bool(node) == Some(true) {
                flags.push(format!("--{flag}"));
            }
            continue;
        }
        let shares_container = ["ipc", "pid", "uts", "cgroup"].contains(key)
            && node.text().is_some_and(|text| text.contains(':'));
        if shares_container {
            let reason = format!("`{key}` of another container is not supported");
            diagnostics.reject(
                node.location,
                reason,
                "Remove the line, or run both in one container",
            );
            continue;
        }
        for value in values(node, *syntax, diagnostics) {
            let flag = format!("--{flag}={value}");
            if !flags.contains(&flag) {
                flags.push(flag);
            }
        }
    }
    flags.extend(logging_flags(service, diagnostics));
    flags.extend(block_io_flags(service, diagnostics));
    flags
}

/// Replaces the path of a seccomp profile in `flags` by the file's contents, because members do not
/// have the file.
pub(super) fn inline_seccomp(reader: &mut Reader<'_>, service: &Map, flags: &mut [String]) {
    let Some(node) = service.get("security_opt") else { return };
    for item in node.items() {
        let option = item.text().unwrap_or_default();
        let path = option.strip_prefix("seccomp").and_then(|rest| rest.strip_prefix(['=', ':']));
        let Some(path) = path.filter(|path| !["unconfined", "builtin"].contains(path)) else {
            continue;
        };
        let full = resolve_lexically(reader.diagnostics.base_directory_at(item.location), path);
        let reason = match reader.diagnostics.budget.read(reader.files, &full) {
            Ok(Some(text)) if text.trim_start().starts_with('{') => {
                let profile: String = text.lines().map(str::trim).collect();
                let written = format!("--security-opt={option}");
                if let Some(flag) = flags.iter_mut().find(|flag| **flag == written) {
                    *flag = format!("{SECCOMP_FLAG}{profile}");
                }
                continue;
            }
            Ok(Some(_)) => format!("{path} is not a seccomp profile in JSON"),
            Ok(None) => format!("the file {path} does not exist"),
            Err(reason) => format!("{path}: {reason}"),
        };
        reader.diagnostics.reject(item.location, reason, "");
    }
}

fn values(node: &Node, syntax: FlagSyntax, diagnostics: &mut Diagnostics) -> Vec<String> {
    match syntax {
        FlagSyntax::Switch => Vec::new(),
        FlagSyntax::Text => diagnostics.parse_text(node).into_iter().collect(),
        FlagSyntax::CpuCount => diagnostics.parse_cpu_count(node).into_iter().collect(),
        // -1 stands for no limit.
        FlagSyntax::Bytes if node.text() == Some("-1") => vec!["-1".to_owned()],
        FlagSyntax::Bytes => {
            diagnostics.parse_byte_size(node).map(|bytes| bytes.to_string()).into_iter().collect()
        }
        FlagSyntax::Each => diagnostics.parse_string_list(node),
        FlagSyntax::Pairs => diagnostics
            .parse_plain_pairs(node)
            .into_iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect(),
        FlagSyntax::HostName => diagnostics.parse_host_name(node).into_iter().collect(),
        FlagSyntax::Hosts => {
            let hosts = read_hosts(node, diagnostics);
            // Docker checks only the address. It allows several names with spaces between them.
            for name in hosts.iter().filter_map(|host| host.split(':').next()) {
                for word in name.split(' ') {
                    diagnostics.check_host_name(node.location, word);
                }
            }
            hosts
        }
        FlagSyntax::Limits => read_limits(node, diagnostics),
        FlagSyntax::Devices => read_devices(node, diagnostics),
        FlagSyntax::Gpus => read_gpu_flag_values(node, diagnostics),
    }
}

fn read_hosts(node: &Node, diagnostics: &mut Diagnostics) -> Vec<String> {
    let mut hosts = Vec::new();
    if let Value::Map(map) = &node.value {
        for (host, addresses) in map {
            for address in diagnostics.parse_string_list(addresses) {
                hosts.push(format!("{host}:{address}"));
            }
        }
        return hosts;
    }
    for host in diagnostics.parse_string_list(node) {
        // Both `host=address` and `host:address` are in use.
        hosts.push(match host.split_once('=') {
            Some((name, address)) => format!("{name}:{}", address.trim_matches(['[', ']'])),
            None => host,
        });
    }
    hosts
}

fn read_limits(node: &Node, diagnostics: &mut Diagnostics) -> Vec<String> {
    let Some(map) = diagnostics.parse_section(node, &node.map().map_or(Vec::new(), names)) else {
        return Vec::new();
    };
    let mut limits = Vec::new();
    for (name, limit) in map {
        let value = match (limit.get("soft"), limit.get("hard")) {
            (Some(soft), Some(hard)) => diagnostics
                .parse_text(soft)
                .and_then(|soft| diagnostics.parse_text(hard).map(|hard| format!("{soft}:{hard}"))),
            (Some(only), None) | (None, Some(only)) => diagnostics.parse_text(only),
            (None, None) => diagnostics.parse_text(limit),
        };
        if let Some(value) = value {
            limits.push(format!("{name}={value}"));
        }
    }
    limits
}

fn names(map: &Map) -> Vec<&str> {
    map.keys().map(String::as_str).collect()
}

fn read_devices(node: &Node, diagnostics: &mut Diagnostics) -> Vec<String> {
    let mut devices: Vec<String> = Vec::new();
    let mut add = |device: String| {
        // A device from a later file replaces an earlier device with the same target.
        let target = |device: &str| device.split(':').take(2).last().map(str::to_owned);
        devices.retain(|other| target(other) != target(&device));
        devices.push(device);
    };
    for item in node.items() {
        if item.map().is_none() {
            if let Some(device) = diagnostics.parse_text(item) {
                add(device);
            }
            continue;
        }
        let Some(map) = diagnostics.parse_section(item, &["source", "target", "permissions"])
        else {
            continue;
        };
        let field = |key: &str| map.get(key).and_then(Node::text);
        let Some(source) = field("source") else {
            diagnostics.reject(item.location, "a device needs a `source`", "");
            continue;
        };
        let target = field("target").unwrap_or(source);
        let permissions = field("permissions").unwrap_or("rwm");
        add(format!("{source}:{target}:{permissions}"));
    }
    devices
}

/// Returns the values for `--gpus`, from `gpus: all` or from a list like
/// `deploy.resources.reservations.devices`.
pub(super) fn read_gpu_flag_values(node: &Node, diagnostics: &mut Diagnostics) -> Vec<String> {
    if node.text().is_some() {
        return diagnostics.parse_text(node).into_iter().collect();
    }
    let mut gpus = Vec::new();
    for item in node.items() {
        let known = ["driver", "count", "device_ids", "capabilities", "options"];
        let Some(map) = diagnostics.parse_section(item, &known) else { continue };
        let mut parts = Vec::new();
        if let Some(driver) = map.get("driver").and_then(Node::text) {
            parts.push(format!("driver={driver}"));
        }
        if let Some(ids) = map.get("device_ids") {
            parts.push(format!("\"device={}\"", diagnostics.parse_string_list(ids).join(",")));
        } else {
            let count = map.get("count").and_then(Node::text).unwrap_or("all");
            parts.push(format!("count={count}"));
        }
        if let Some(capabilities) = map.get("capabilities") {
            parts.push(format!(
                "\"capabilities={}\"",
                diagnostics.parse_string_list(capabilities).join(",")
            ));
        }
        if let Some(options) = map.get("options") {
            parts.push(format!(
                "\"options={}\"",
                values(options, FlagSyntax::Pairs, diagnostics).join(",")
            ));
        }
        gpus.push(parts.join(","));
    }
    gpus
}

fn logging_flags(service: &Map, diagnostics: &mut Diagnostics) -> Vec<String> {
    let Some(map) = service
        .get("logging")
        .and_then(|node| diagnostics.parse_section(node, &["driver", "options"]))
    else {
        return Vec::new();
    };
    let driver = map.get("driver").and_then(Node::text);
    let mut flags: Vec<String> =
        driver.iter().map(|driver| format!("--log-driver={driver}")).collect();
    if let Some(options) = map.get("options") {
        let options = diagnostics.parse_plain_pairs(options).into_iter();
        flags.extend(options.map(|(key, value)| format!("--log-opt={key}={value}")));
    }
    flags
}

fn block_io_flags(service: &Map, diagnostics: &mut Diagnostics) -> Vec<String> {
    const LIMITS: [(&str, &str, &str); 5] = [
        ("device_read_bps", "device-read-bps", "rate"),
        ("device_read_iops", "device-read-iops", "rate"),
        ("device_write_bps", "device-write-bps", "rate"),
        ("device_write_iops", "device-write-iops", "rate"),
        ("weight_device", "blkio-weight-device", "weight"),
    ];
    let mut known = vec!["weight"];
    known.extend(LIMITS.map(|(key, _, _)| key));
    let Some(map) =
        service.get("blkio_config").and_then(|node| diagnostics.parse_section(node, &known))
    else {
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
