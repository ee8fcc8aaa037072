//! Warns about Compose keys that raptor accepts but ignores or treats differently.

use raptor_model::service::Runtime;

use crate::fields::Diagnostics;
use crate::read::Reader;
use crate::yaml::{Node, Value};

/// Compose keys that share one warning because raptor ignores them or treats them differently.
struct UnsupportedKeyGroup {
    /// Dotted paths of the keys. `*` matches every item of a list or map.
    keys: &'static [&'static str],
    /// The values that work as in Compose, and so need no warning.
    supported_values: &'static [&'static str],
    /// The warning's text after the key's name. Anything after the first sentence is advice.
    message: &'static str,
}

const SERVICE: &[UnsupportedKeyGroup] = &[
    UnsupportedKeyGroup {
        keys: &["cpu_count", "cpu_percent"],
        supported_values: &[],
        message: "is ignored: it is for Windows. Use `cpus`",
    },
    UnsupportedKeyGroup {
        keys: &["pull_refresh_after"],
        supported_values: &[],
        message: "is ignored: each deploy checks the registry",
    },
    UnsupportedKeyGroup {
        keys: &["post_start"],
        supported_values: &[],
        message: "cannot fail a deploy: if it fails or takes longer than 60 s, the agent only logs it",
    },
    UnsupportedKeyGroup {
        keys: &["deploy.endpoint_mode"],
        supported_values: &["vip"],
        message: "is ignored: a service's name has one address",
    },
    UnsupportedKeyGroup {
        keys: &["deploy.labels"],
        supported_values: &[],
        message: "is ignored, as in Compose. Use `labels`",
    },
    UnsupportedKeyGroup {
        keys: &["deploy.rollback_config"],
        supported_values: &[],
        message: "is ignored: rollbacks follow `update_config`",
    },
    UnsupportedKeyGroup {
        keys: &["deploy.update_config.max_failure_ratio"],
        supported_values: &["0"],
        message: "is ignored: a single failure fails the update",
    },
    UnsupportedKeyGroup {
        keys: &[
            "deploy.resources.reservations.cpus",
            "deploy.resources.reservations.generic_resources",
        ],
        supported_values: &[],
        message: "is ignored. Use labels and `placement`",
    },
    UnsupportedKeyGroup {
        keys: &["build.secrets.*.uid", "build.secrets.*.gid", "build.secrets.*.mode"],
        supported_values: &[],
        message: "is ignored. Set it in the Dockerfile, at `RUN --mount`",
    },
    UnsupportedKeyGroup {
        keys: &[
            "networks.*.ipv4_address",
            "networks.*.ipv6_address",
            "networks.*.link_local_ips",
            "networks.*.mac_address",
        ],
        supported_values: &[],
        message: "is ignored. Use the service's name, which never changes",
    },
    UnsupportedKeyGroup {
        keys: &[
            "networks.*.driver_opts",
            "networks.*.gw_priority",
            "networks.*.interface_name",
            "networks.*.priority",
        ],
        supported_values: &[],
        message: "is ignored: the engine sets up the interfaces",
    },
];

const CONTAINER: &[UnsupportedKeyGroup] = &[UnsupportedKeyGroup {
    keys: &["deploy.restart_policy.delay", "deploy.restart_policy.window"],
    supported_values: &[],
    message: "is ignored for containers, as in Compose",
}];

const PROCESS: &[UnsupportedKeyGroup] = &[UnsupportedKeyGroup {
    keys: &["image", "build", "pull_policy", "labels", "label_file", "pre_start.*.image"],
    supported_values: &[],
    message: "is ignored for a process",
}];

const NETWORK: &[UnsupportedKeyGroup] = &[
    UnsupportedKeyGroup {
        keys: &["driver"],
        supported_values: &["bridge", "default"],
        message: "is ignored: the network is a bridge on each member",
    },
    UnsupportedKeyGroup {
        keys: &["driver_opts"],
        supported_values: &[],
        message: "is ignored: the bridge has the engine's defaults",
    },
    UnsupportedKeyGroup {
        keys: &["enable_ipv4"],
        supported_values: &["true"],
        message: "is ignored: the network has IPv4 addresses",
    },
    UnsupportedKeyGroup {
        keys: &["enable_ipv6"],
        supported_values: &["false"],
        message: "is ignored: the network has only IPv4 addresses",
    },
    UnsupportedKeyGroup {
        keys: &["ipam"],
        supported_values: &[],
        message: "is ignored: raptor chooses the addresses. Use the services' names",
    },
];

const FILES: &[UnsupportedKeyGroup] = &[
    UnsupportedKeyGroup {
        keys: &[
            "secrets.*.driver",
            "secrets.*.driver_opts",
            "secrets.*.template_driver",
            "configs.*.template_driver",
        ],
        supported_values: &[],
        message: "is ignored: the value is used as it is",
    },
    UnsupportedKeyGroup {
        keys: &["configs.*.external"],
        supported_values: &["false"],
        message: "is ignored: the cluster does not store configs",
    },
];

/// Adds warnings about unsupported keys in the active services, their networks, and all secrets and
/// configs.
pub(super) fn warn_of_unsupported_keys(reader: &mut Reader<'_>) {
    let root = reader.root;
    let app = &reader.reading.app;
    let diagnostics = &mut reader.diagnostics;
    let find = |section: &str, name: &str| root.get(section).and_then(|node| node.get(name));
    for (name, service) in &app.services {
        let Some(node) = find("services", name) else { continue };
        let of_runtime = if service.runtime == Runtime::Process { PROCESS } else { CONTAINER };
        for differences in [SERVICE, of_runtime] {
            check(differences, &|key| node.get(key), diagnostics);
        }
    }
    for node in app.networks.keys().filter_map(|name| find("networks", name)) {
        check(NETWORK, &|key| node.get(key), diagnostics);
    }
    check(FILES, &|key| root.get(key), diagnostics);
}

/// Warns about each of `differences` that is present. `get` looks up the first segment of a key's
/// path.
fn check<'n>(
    differences: &[UnsupportedKeyGroup],
    get: &dyn Fn(&str) -> Option<&'n Node>,
    diagnostics: &mut Diagnostics,
) {
    for UnsupportedKeyGroup { keys, supported_values, message } in differences {
        let (reason, advice) = message.split_once(". ").unwrap_or((*message, ""));
        for key in *keys {
            let mut names = key.split('.');
            let first: Vec<&Node> = names.next().and_then(get).into_iter().collect();
            let found = names.fold(first, |nodes, name| {
                nodes.into_iter().flat_map(|node| children(node, name)).collect()
            });
            let shown = key.rsplit("*.").next().unwrap_or(key);
            for node in found {
                if !node.is_null()
                    && !node.text().is_some_and(|text| supported_values.contains(&text))
                {
                    diagnostics.warn(node.location, format!("`{shown}` {reason}"), advice);
                }
            }
        }
    }
}

/// Returns the child of `node` with the key `name`, or all its children if `name` is `*`.
fn children<'n>(node: &'n Node, name: &str) -> Vec<&'n Node> {
    match (name, &node.value) {
        ("*", Value::Map(map)) => map.values().collect(),
        ("*", _) => node.items().iter().collect(),
        _ => node.get(name).into_iter().collect(),
    }
}
