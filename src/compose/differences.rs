//! Keys that are accepted and do not work as written. Each gets a warning.

use raptor_model::service::Runtime;

use crate::fields::Notes;
use crate::read::Reader;
use crate::yaml::{Node, Value};

/// The keys, the values that need no warning, and what the warning says after the key. In a key, `*` is each
/// item of a list or map.
type Difference = (&'static [&'static str], &'static [&'static str], &'static str);

const SERVICE: &[Difference] = &[
    (&["cpu_count", "cpu_percent"], &[], "is ignored: it is for Windows. Use `cpus`"),
    (&["pull_refresh_after"], &[], "is ignored: each deploy asks the registry"),
    (
        &["post_start"],
        &[],
        "stops no deploy: if it fails or takes over 60 s, the agent only logs it",
    ),
    (&["deploy.mode"], &["replicated", "global"], "is read without `-job`, as in Compose"),
    (&["deploy.endpoint_mode"], &["vip"], "is ignored: a service's name has one address"),
    (&["deploy.labels"], &[], "is ignored, as in Compose. Use `labels`"),
    (&["deploy.rollback_config"], &[], "is ignored: rollbacks follow `update_config`"),
    (&["deploy.update_config.max_failure_ratio"], &["0"], "is ignored: the first failure counts"),
    (
        &["deploy.resources.reservations.cpus", "deploy.resources.reservations.generic_resources"],
        &[],
        "is ignored. Use labels and `placement`",
    ),
    (
        &["build.secrets.*.uid", "build.secrets.*.gid", "build.secrets.*.mode"],
        &[],
        "is ignored. Set it in the Dockerfile, at `RUN --mount`",
    ),
    (
        &[
            "networks.*.ipv4_address",
            "networks.*.ipv6_address",
            "networks.*.link_local_ips",
            "networks.*.mac_address",
        ],
        &[],
        "is ignored. Use the service's name, which never changes",
    ),
    (
        &[
            "networks.*.driver_opts",
            "networks.*.gw_priority",
            "networks.*.interface_name",
            "networks.*.priority",
        ],
        &[],
        "is ignored: the engine sets up the interfaces",
    ),
];

const CONTAINER: &[Difference] = &[(
    &["deploy.restart_policy.delay", "deploy.restart_policy.window"],
    &[],
    "is ignored for containers, as in Compose",
)];

const PROCESS: &[Difference] = &[(
    &["image", "build", "pull_policy", "labels", "label_file", "pre_start.*.image"],
    &[],
    "is ignored for a process",
)];

const NETWORK: &[Difference] = &[
    (&["driver"], &["bridge", "default"], "is ignored: the network is a bridge on each member"),
    (&["driver_opts"], &[], "is ignored: the bridge has the engine's defaults"),
    (&["enable_ipv4"], &["true"], "is ignored: the network has IPv4 addresses"),
    (&["enable_ipv6"], &["false"], "is ignored: the network has only IPv4 addresses"),
    (&["ipam"], &[], "is ignored: raptor chooses the addresses. Use the services' names"),
];

const FILES: &[Difference] = &[
    (
        &[
            "secrets.*.driver",
            "secrets.*.driver_opts",
            "secrets.*.template_driver",
            "configs.*.template_driver",
        ],
        &[],
        "is ignored: the value is used as it is",
    ),
    (&["configs.*.external"], &["false"], "is ignored: the cluster keeps no configs"),
];

/// Warns about the services that run, and about the networks that they use.
pub(super) fn warn(reader: &mut Reader<'_>) {
    let (root, app, notes) = (reader.root, &reader.reading.app, &mut reader.notes);
    let find = |section: &str, name: &str| root.get(section).and_then(|node| node.get(name));
    for (name, service) in &app.services {
        let Some(node) = find("services", name) else { continue };
        let of_runtime = if service.runtime == Runtime::Process { PROCESS } else { CONTAINER };
        for differences in [SERVICE, of_runtime] {
            check(differences, &|key| node.get(key), notes);
        }
    }
    for node in app.networks.keys().filter_map(|name| find("networks", name)) {
        check(NETWORK, &|key| node.get(key), notes);
    }
    check(FILES, &|key| root.get(key), notes);
}

fn check<'n>(
    differences: &[Difference],
    get: &dyn Fn(&str) -> Option<&'n Node>,
    notes: &mut Notes,
) {
    for (keys, quiet, text) in differences {
        let (reason, advice) = text.split_once(". ").unwrap_or((*text, ""));
        for key in *keys {
            let mut names = key.split('.');
            let first: Vec<&Node> = names.next().and_then(get).into_iter().collect();
            let found = names.fold(first, |nodes, name| {
                nodes.into_iter().flat_map(|node| below(node, name)).collect()
            });
            let shown = key.rsplit("*.").next().unwrap_or(key);
            for node in found {
                if !node.is_null() && !node.text().is_some_and(|text| quiet.contains(&text)) {
                    notes.warn(node.place, format!("`{shown}` {reason}"), advice);
                }
            }
        }
    }
}

fn below<'n>(node: &'n Node, name: &str) -> Vec<&'n Node> {
    match (name, &node.value) {
        ("*", Value::Map(map)) => map.values().collect(),
        ("*", _) => node.items().iter().collect(),
        _ => node.get(name).into_iter().collect(),
    }
}
