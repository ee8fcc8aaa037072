//! Reads one service: its runtime, environment, networks, dependencies and health check, and
//! raptor's own settings under `x-raptor`.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::Scope;
use raptor_model::service::{
    Dependency, DependencyCondition, HealthTest, Healthcheck, LifecycleCommand, Mount, MountSource,
    NetworkMode, PortProtocol, PublishedPort, PullPolicy, Runtime, SECRET_REFERENCE, UpdateOrder,
};
use raptor_model::{HashKey, Schedule, ServiceName, ServiceSpec};

use crate::fields::{self, Diagnostics, PairValue};
use crate::load::resolve_lexically;
use crate::read::{self, Reader};
use crate::yaml::{Location, Map, Node, Value};
use crate::{Build, deploy, dotenv, engine_options, image_build, mounts, ports, proxy_labels};

/// The service keys that raptor rejects, each with advice on what to do instead.
const UNSUPPORTED_KEYS: [(&str, &str); 4] = [
    ("credential_spec", "It is for Windows"),
    ("external_links", "Put both into one app, or into one `external` network"),
    ("models", "Run the model as a service"),
    ("use_api_socket", "Mount /var/run/docker.sock"),
];

/// Reads the service `name` from its node. Warnings and errors are recorded in `reader`.
pub(super) fn read(reader: &mut Reader<'_>, name: &ServiceName, node: &Node) -> ServiceSpec {
    let known: Vec<&str> =
        fields::SERVICE_KEYS.iter().copied().chain(engine_options::pass_through_keys()).collect();
    let mut spec = ServiceSpec::default();
    let Some(map) = reader.diagnostics.parse_section(node, &known) else {
        reader.diagnostics.reject(
            node.location,
            format!("the service {name} is empty"),
            "Add an `image`",
        );
        return spec;
    };
    for (key, advice) in UNSUPPORTED_KEYS {
        if let Some(node) = map.get(key).filter(|node| !node.is_null()) {
            reader.diagnostics.reject(node.location, format!("`{key}` is not supported"), advice);
        }
    }

    spec.environment = read_environment(reader, map);
    spec.engine_options = engine_options::read_docker_run_flags(map, &mut reader.diagnostics);
    engine_options::inline_seccomp(reader, map, &mut spec.engine_options);
    if let Some(node) = map.get("command") {
        spec.command = reader.diagnostics.parse_command(node);
    }
    if let Some(node) = map.get("entrypoint") {
        spec.entrypoint = reader.diagnostics.parse_command(node);
    }
    read_runtime(reader, name, node, map, &mut spec);
    read_labels(reader, map, &mut spec);

    read_networks(reader, name, map, &mut spec);
    if let Some(node) = map.get("ports") {
        spec.ports = ports::read(node, &mut reader.diagnostics);
    }
    if let Some(node) = map.get("x-ports") {
        ports::read_routes(reader, node, &mut spec.ports);
    }
    if let Some(node) = map.get("expose") {
        spec.expose = read_expose(node, spec.runtime == Runtime::Process, &mut reader.diagnostics);
    }
    close_internal_ports(reader, map, &mut spec);

    mounts::read(reader, map, &mut spec);
    read_dependencies(reader, map, &mut spec);
    for (key, commands) in [
        ("pre_start", &mut spec.pre_start),
        ("post_start", &mut spec.post_start),
        ("pre_stop", &mut spec.pre_stop),
    ] {
        if let Some(node) = map.get(key) {
            *commands = read_lifecycle(reader, node, key == "pre_start");
        }
    }
    if let Some(node) = map.get("healthcheck") {
        spec.healthcheck = read_healthcheck(node, &mut reader.diagnostics);
    }
    if let Some(node) = map.get("stop_signal") {
        spec.stop_signal = reader.diagnostics.parse_text(node);
    }
    if let Some(node) = map.get("stop_grace_period") {
        spec.stop_grace_ms = reader.diagnostics.parse_duration_ms(node);
    }
    deploy::read(map, &mut spec, &mut reader.diagnostics);
    read_x_raptor(map, &mut spec, &mut reader.diagnostics);

    if spec.runtime == Runtime::Process {
        drop_engine_options(&mut spec, node.location, &mut reader.diagnostics);
        warn_of_default_user(&spec, node.location, &mut reader.diagnostics);
        if let Some((mount, reason)) = spec.misplaced_process_mount() {
            reader.diagnostics.reject(
                node.location,
                format!("the mount at {:?}: {reason}", mount.target),
                "",
            );
        }
    }
    warn_of_privileges(node, &spec, &mut reader.diagnostics);
    unpublish_host_bound_ports(node, &mut spec, &mut reader.diagnostics);
    if spec.has_local_data() && spec.update_order() == UpdateOrder::StartFirst {
        let reason = format!("two tasks of {name} write the same data during an update");
        reader.diagnostics.warn(
            node.location,
            reason,
            "Remove `order: start-first` if it is a database",
        );
    }
    spec
}

fn warn_of_privileges(service: &Node, spec: &ServiceSpec, diagnostics: &mut Diagnostics) {
    let commands = spec.pre_start.iter().chain(&spec.post_start).chain(&spec.pre_stop);
    let mut flags =
        commands.flat_map(|command| &command.engine_options).chain(&spec.engine_options);
    if flags.any(|flag| flag == "--privileged") {
        let location = service.get("privileged").unwrap_or(service).location;
        let advice = "Use `cap_add` and `devices` to grant individual privileges";
        diagnostics.warn(location, format!("`privileged` {}", mounts::ROOT_ACCESS_WARNING), advice);
    }
}

/// Removes the Docker flags that do not apply to a process, and warns about them. Only the
/// service's `--user` stays.
fn drop_engine_options(spec: &mut ServiceSpec, location: Location, diagnostics: &mut Diagnostics) {
    let mut flags: Vec<String> =
        spec.engine_options.extract_if(.., |flag| !flag.starts_with("--user=")).collect();
    for command in spec.pre_start.iter_mut().chain(&mut spec.post_start).chain(&mut spec.pre_stop) {
        flags.append(&mut command.engine_options);
    }
    flags.dedup();
    if !flags.is_empty() {
        diagnostics.warn(location, format!("a process ignores {}", flags.join(" ")), "");
    }
}

/// Warns if a process without `user` writes to a host or project path. Such paths keep their owner,
/// whereas volumes are handed to the process's user.
fn warn_of_default_user(spec: &ServiceSpec, location: Location, diagnostics: &mut Diagnostics) {
    let is_path = |mount: &&Mount| !matches!(mount.source, MountSource::Volume { .. });
    let written = spec.mounts.iter().filter(is_path).find(|mount| mount.is_local_data());
    if let (Some(mount), None) = (written, spec.user()) {
        let reason = format!(
            "if the agent runs as root, the process runs as a generated user, who may be unable to write to {}",
            mount.target
        );
        diagnostics.warn(location, reason, "Set `user` to the path's owner, or use a named volume");
    }
}

/// Sets the service's runtime: a process if it has `provider`, and otherwise a container from
/// `image` or `build`.
fn read_runtime(
    reader: &mut Reader<'_>,
    name: &ServiceName,
    node: &Node,
    map: &Map,
    spec: &mut ServiceSpec,
) {
    if let Some(provider) = map.get("provider") {
        read_process(reader, provider, spec);
        return;
    }
    let image = map.get("image").and_then(|node| reader.diagnostics.parse_image(node));
    let pull = map.get("pull_policy").and_then(|node| pull_policy(node, &mut reader.diagnostics));
    let built = map.get("build").and_then(|node| image_build::read(reader, node));
    if image.is_none() && built.is_none() {
        let reason = format!("the service {name} has no `image`");
        reader.diagnostics.reject(node.location, reason, "Add `image: NAME` or `build: DIRECTORY`");
    }
    let is_fallback =
        image.is_some() && map.get("pull_policy").and_then(Node::text) != Some("build");
    let image = image.unwrap_or_else(|| format!("{}-{name}", reader.reading.app.name));
    if let Some(built) = built {
        reader.reading.builds.insert(name.to_owned(), Build { is_fallback, ..built });
    }
    spec.runtime = Runtime::Docker { image, pull: pull.unwrap_or_default() };
}

fn pull_policy(node: &Node, diagnostics: &mut Diagnostics) -> Option<PullPolicy> {
    let text = diagnostics.parse_text(node)?;
    match text.as_str() {
        "missing" | "if_not_present" | "build" => Some(PullPolicy::Missing),
        "never" => Some(PullPolicy::Never),
        // Periodic pull policies are approximated by pulling on every deploy.
        "always" | "daily" | "weekly" | "refresh" => Some(PullPolicy::Always),
        text if text.starts_with("every_") => Some(PullPolicy::Always),
        _ => {
            let advice = "Use `always`, `missing` or `never`";
            diagnostics.reject(node.location, format!("unknown `pull_policy: {text}`"), advice);
            None
        }
    }
}

/// The options of a `provider` that raptor itself reads.
const PROCESS_OPTIONS: [&str; 3] = ["command", "env", "files"];

/// Reads `provider: {type: process, options: {command, env, files}}`. Any other type names a
/// runtime plug-in.
fn read_process(reader: &mut Reader<'_>, node: &Node, spec: &mut ServiceSpec) {
    spec.runtime = Runtime::Process;
    spec.drops_root = true;

    let kind = node.get("type").and_then(Node::text).unwrap_or_default();
    if kind != "process" {
        if kind != "docker" {
            spec.plugin = kind.parse().ok();
        }
        if spec.plugin.is_none() {
            let advice =
                "Write `type: process` or the name of a runtime plug-in; containers need `image`";
            reader.diagnostics.reject(node.location, format!("unknown provider {kind:?}"), advice);
            return;
        }
    }

    let Some(map) = reader.diagnostics.parse_section(node, &["type", "options"]) else { return };
    let options = match map.get("options").and_then(Node::map) {
        Some(options) if spec.plugin.is_some() => {
            spec.environment.extend(plugin_options(options, &mut reader.diagnostics));
            Some(options)
        }
        _ => map
            .get("options")
            .and_then(|node| reader.diagnostics.parse_section(node, &PROCESS_OPTIONS)),
    };
    let option = |key: &str| options.and_then(|options| options.get(key));
    if let Some(node) = option("command") {
        spec.command = reader.diagnostics.parse_command(node);
    }
    if let Some(node) = option("env") {
        spec.environment.extend(reader.diagnostics.parse_plain_pairs(node));
    }
    if let Some(node) = option("files") {
        spec.mounts.extend(mounts::read_process_files(reader, node));
    }
    if spec.plugin.is_none() && spec.command.as_ref().is_none_or(Vec::is_empty) {
        let advice = "Add `options: {command: ...}` to `provider`";
        reader.diagnostics.reject(node.location, "the process has no command", advice);
    }
}

/// Converts a plug-in's options to `RAPTOR_OPTION_*` environment variables. Like other variables,
/// they are stored encrypted and may refer to secrets.
fn plugin_options(options: &Map, diagnostics: &mut Diagnostics) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for (key, node) in options {
        if PROCESS_OPTIONS.contains(&key.as_str()) || key.starts_with("x-") {
            continue;
        }

        let suffix = key.to_ascii_uppercase().replace('-', "_");
        if suffix.is_empty()
            || !suffix.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        {
            diagnostics.reject(
                node.location,
                format!("invalid option {key:?}"),
                "Use the letters a to z, digits, - and _",
            );
        } else if let Some(value) = diagnostics.parse_text(node)
            && variables.insert(format!("RAPTOR_OPTION_{suffix}"), value).is_some()
        {
            diagnostics.reject(
                node.location,
                format!("two options would both be RAPTOR_OPTION_{suffix}"),
                "Rename one",
            );
        }
    }
    variables
}

/// Returns a service's environment variables: those from `env_file`, overridden by those in
/// `environment`.
fn read_environment(reader: &mut Reader<'_>, map: &Map) -> BTreeMap<String, String> {
    let own =
        map.get("environment").map_or_default(|node| reader.diagnostics.parse_located_pairs(node));
    let mut result = match map.get("env_file") {
        Some(node) => read_files(reader, node, &pairs_with_values(&own)),
        None => BTreeMap::new(),
    };
    for (key, PairValue { value, location }) in own {
        if value.as_ref().is_some_and(|value| value.starts_with(SECRET_REFERENCE))
            && !map.contains_key("provider")
        {
            let reason = format!("the secret in {key} is visible in `docker inspect`");
            reader.diagnostics.warn(
                location,
                reason,
                "Use `secrets:` if the service can read the value from a file",
            );
        }
        // A bare `KEY` takes the user's variable. If that is unset, it removes the value from
        // `env_file`.
        match value.or_else(|| reader.diagnostics.lookup_variable(location, &key)) {
            Some(value) => result.insert(key, value),
            None => result.remove(&key),
        };
    }
    result
}

/// Returns the entries of `pairs` that have a value.
fn pairs_with_values(pairs: &BTreeMap<String, PairValue>) -> BTreeMap<String, String> {
    let values = pairs.iter().filter_map(|(key, pair)| Some((key.clone(), pair.value.clone()?)));
    values.collect()
}

/// Loads the `KEY=VALUE` files listed in `env_file` or `label_file`, each as a path or
/// `{path, required, format}`. Substitutions in the files can also refer to the variables in `own`.
fn read_files(
    reader: &mut Reader<'_>,
    node: &Node,
    own: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for item in node.items() {
        let path_node = item.get("path").unwrap_or(item);
        let Some(path) = reader.diagnostics.parse_text(path_node) else { continue };
        let required = item.get("required").and_then(|node| reader.diagnostics.parse_bool(node));
        let full = resolve_lexically(reader.diagnostics.base_directory_at(item.location), &path);
        let text = match reader.diagnostics.budget.read(reader.files, &full) {
            Ok(Some(text)) => text,
            Ok(None) if required == Some(false) => continue,
            Ok(None) => {
                let advice = "Create it, or write `{path: ..., required: false}`";
                reader.diagnostics.reject(
                    item.location,
                    format!("the file {path} does not exist"),
                    advice,
                );
                continue;
            }
            Err(reason) => {
                reader.diagnostics.reject(item.location, format!("{path}: {reason}"), "");
                continue;
            }
        };
        if item.get("format").and_then(Node::text) == Some("raw") {
            let lines = text.lines().filter(|line| !line.starts_with('#'));
            let pairs = lines.filter_map(|line| line.split_once('='));
            found.extend(pairs.map(|(key, value)| (key.trim().to_owned(), value.to_owned())));
            continue;
        }
        let diagnostics = &reader.diagnostics;
        let lookup = |name: &str| {
            let outer = diagnostics.lookup_variable(item.location, name);
            outer.or_else(|| diagnostics.budget.copy(own.get(name)?))
        };
        match dotenv::parse(&text, &lookup, &diagnostics.budget) {
            Ok(more) => found.extend(more),
            Err(error) => {
                let reason = format!("{path}, line {}: {}", error.line, error.reason);
                reader.diagnostics.reject(item.location, reason, "");
            }
        }
    }
    found
}

fn read_labels(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    if let Some(node) = map.get("label_file") {
        spec.labels = read_files(reader, node, &BTreeMap::new());
    }
    if let Some(node) = map.get("labels") {
        spec.labels.extend(reader.diagnostics.parse_plain_pairs(node));
    }
    if let Some(node) = map.get("labels").or_else(|| map.get("label_file")) {
        proxy_labels::warn(reader, &spec.labels, node.location);
    }

    // Under Swarm, the proxies read the labels in `deploy`.
    if let Some(node) = map.get("deploy").and_then(|deploy| deploy.get("labels")) {
        let labels = reader.diagnostics.parse_plain_pairs(node);
        proxy_labels::warn(reader, &labels, node.location);
    }
}

/// The valid keys of one entry in a service's `networks` map.
const NETWORK_KEYS: &[&str] = &[
    "aliases",
    "driver_opts",
    "gw_priority",
    "interface_name",
    "ipv4_address",
    "ipv6_address",
    "link_local_ips",
    "mac_address",
    "priority",
];

/// Unpublishes the ports of a container that has no networks or only internal ones, as Docker does.
/// Routes with a host name stay, because the gateway acts like a reverse proxy attached to such a
/// network.
fn close_internal_ports(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    let is_internal =
        |key| reader.reading.app.networks.get(key).is_some_and(|network| network.internal);
    let is_cut_off = spec.runtime != Runtime::Process
        && spec.network_mode != NetworkMode::Host
        && spec.network_keys().all(is_internal);
    let Some(node) = map.get("ports") else { return };
    if !is_cut_off || node.items().is_empty() {
        return;
    }

    let reason =
        "`ports` has no effect, as in Compose: the service has no network with external access";
    reader.diagnostics.warn(node.location, reason, "Add a network that is not `internal`");
    let is_plain =
        |port: &mut PublishedPort| port.http.as_ref().is_none_or(|http| http.host.is_empty());
    let closed = spec.ports.extract_if(.., is_plain);
    spec.expose
        .extend(closed.filter(|port| port.protocol == PortProtocol::Tcp).map(|port| port.target));
}

/// Unpublishes each port that the task itself binds on the host, because the gateway cannot bind it
/// too.
///
/// Compose discards all `ports` of such a container. If the port has an HTTP route, the PROXY
/// protocol or access limits, raptor could not apply those settings, so that is an error.
fn unpublish_host_bound_ports(
    service: &Node,
    spec: &mut ServiceSpec,
    diagnostics: &mut Diagnostics,
) {
    if !spec.owns_host_port() {
        return;
    }
    let advice = "Publish a different port from the one that the service listens on";
    let is_own = |port: &mut PublishedPort| port.published == Some(port.target);
    for port in spec.ports.extract_if(.., is_own) {
        let number = format!("{}/{}", port.target, port.protocol);
        let is_plain = port.http.is_none() && !port.proxy_protocol;
        let is_limited = port.host_ip.is_some_and(|ip| !ip.is_unspecified())
            || !port.limits.members.is_empty()
            || port.limits.scope.is_some_and(|scope| scope != Scope::Public);
        if is_plain && !is_limited {
            let reason =
                format!("the service opens {number} itself, and only on the members where it runs");
            diagnostics.warn(service.location, reason, advice);
        } else {
            let reason = format!(
                "the service opens {number} itself, so raptor cannot apply the port's settings"
            );
            diagnostics.reject(service.location, reason, advice);
        }
        if port.protocol == PortProtocol::Tcp {
            spec.expose.insert(port.target);
        }
    }
}

fn read_networks(
    reader: &mut Reader<'_>,
    service: &ServiceName,
    map: &Map,
    spec: &mut ServiceSpec,
) {
    let diagnostics = &mut reader.diagnostics;
    if let Some(node) = map.get("container_name") {
        spec.aliases.extend(diagnostics.parse_host_name(node));
    } else if spec.runtime != Runtime::Process {
        // Compose's name for the first container.
        spec.aliases.insert(format!("{}-{service}-1", reader.reading.app.name));
    }
    if let Some(node) = map.get("network_mode") {
        spec.network_mode = network_mode(node, diagnostics);
        let is_shared = node.text().is_some_and(read::is_shared_network);
        if spec.network_mode != NetworkMode::App || is_shared {
            return;
        }
    }
    match map.get("networks").map(|node| (&node.value, node)) {
        Some((Value::Map(networks), _)) => {
            for (name, node) in networks {
                spec.networks.insert(name.clone());
                let Some(settings) = diagnostics.parse_section(node, NETWORK_KEYS) else {
                    continue;
                };
                if let Some(aliases) = settings.get("aliases") {
                    let known = spec.network_aliases.entry(name.clone()).or_default();
                    let items = aliases.items().iter();
                    known.extend(items.filter_map(|alias| diagnostics.parse_host_name(alias)));
                }
            }
        }
        Some((_, node)) => spec.networks.extend(diagnostics.parse_string_list(node)),
        None => {}
    }
    if spec.networks.is_empty() {
        spec.networks.insert("default".to_owned());
    }
    let declared = &reader.reading.app.networks;
    for name in &spec.networks {
        if name != "default" && !declared.contains_key(name) {
            let location = map.get("networks").map_or_default(|node| node.location);
            let reason = format!("the network {name} is not declared");
            diagnostics.reject(location, reason, "Add it below `networks:` at the top level");
        }
    }
}

fn network_mode(node: &Node, diagnostics: &mut Diagnostics) -> NetworkMode {
    let mode = diagnostics.parse_text(node).unwrap_or_default();
    match mode.as_str() {
        "host" => {
            diagnostics.warn(
                node.location,
                "`network_mode: host`: the service opens its ports directly on the host",
                "",
            );
            NetworkMode::Host
        }
        "none" => NetworkMode::None,
        "bridge" | "default" | "" => NetworkMode::App,
        mode if read::is_shared_network(mode) => NetworkMode::App,
        _ => {
            let advice = "Without this line, the service has a network of its own";
            diagnostics.reject(
                node.location,
                format!("`network_mode: {mode}` is not supported"),
                advice,
            );
            NetworkMode::App
        }
    }
}

fn read_expose(node: &Node, is_process: bool, diagnostics: &mut Diagnostics) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    let mut left = ports::PORTS_MAX;
    for item in node.items() {
        let text = diagnostics.parse_text(item).unwrap_or_default();
        let range = text.split('/').next().unwrap_or_default();
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(_), Ok(_)) if text.ends_with("/udp") && is_process => {
                let reason =
                    format!("`expose` does not let other services reach {text} of a process");
                diagnostics.warn(
                    item.location,
                    reason,
                    "Publish it in `ports`, such as at 127.0.0.1",
                );
            }
            // Containers can reach all ports of each other anyway, and only TCP ports are used for
            // readiness checks.
            (Ok(_), Ok(_)) if text.ends_with("/udp") => {}
            (Ok(first), Ok(last)) => {
                left = left.saturating_sub((first..=last).len());
                if left == 0 {
                    diagnostics.reject(item.location, "the service has too many ports", "");
                    break;
                }
                ports.extend(first..=last);
            }
            _ => diagnostics.reject(item.location, format!("{text:?} is not a valid port"), ""),
        }
    }
    ports
}

fn read_dependencies(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    const CONDITIONS: [(&str, DependencyCondition); 3] = [
        ("service_started", DependencyCondition::Started),
        ("service_healthy", DependencyCondition::Healthy),
        ("service_completed_successfully", DependencyCondition::CompletedSuccessfully),
    ];
    let diagnostics = &mut reader.diagnostics;
    match map.get("depends_on").map(|node| (&node.value, node)) {
        Some((Value::Map(others), _)) => {
            for (name, node) in others {
                let mut dependency = Dependency::default();
                if let Some(map) =
                    diagnostics.parse_section(node, &["condition", "restart", "required"])
                {
                    let condition = map
                        .get("condition")
                        .and_then(|node| diagnostics.parse_enum(node, &CONDITIONS));
                    dependency.condition = condition.unwrap_or_default();
                    let mut flag =
                        |key: &str| map.get(key).and_then(|node| diagnostics.parse_bool(node));
                    dependency.restart = flag("restart").unwrap_or(false);
                    dependency.required = flag("required").unwrap_or(true);
                }
                spec.depends_on.insert(name.as_str().into(), dependency);
            }
        }
        Some((_, node)) => {
            let names = diagnostics.parse_string_list(node).into_iter();
            spec.depends_on.extend(names.map(|name| (name.into(), Dependency::default())));
        }
        None => {}
    }
    for item in map.get("links").into_iter().flat_map(Node::items) {
        let Some(link) = diagnostics.parse_text(item) else { continue };
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        let dependency = Dependency { restart: true, ..Dependency::default() };
        spec.depends_on.entry(name.into()).or_insert(dependency);
        if alias != name
            && let Some(alias) = diagnostics.check_host_name(item.location, alias)
        {
            reader.link_aliases.push((name.to_owned(), alias));
        }
    }
}

/// Parses the hooks in `pre_start`, `post_start` or `pre_stop`. `has_container` says that each hook
/// runs in its own container, and so may set `image`.
fn read_lifecycle(
    reader: &mut Reader<'_>,
    node: &Node,
    has_container: bool,
) -> Vec<LifecycleCommand> {
    let mut known = vec!["command", "environment", "privileged", "user", "working_dir"];
    if has_container {
        known.extend(["image", "per_replica"]);
    }
    let diagnostics = &mut reader.diagnostics;
    let mut commands = Vec::new();
    for item in node.items() {
        let Some(map) = diagnostics.parse_section(item, &known) else { continue };
        if let Some(node) = map.get("per_replica")
            && diagnostics.parse_bool(node) == Some(true)
        {
            diagnostics.warn(node.location, "`per_replica` is ignored: the command runs once", "");
        }
        let command =
            map.get("command").and_then(|node| diagnostics.parse_command(node)).unwrap_or_default();
        let image = map.get("image").and_then(|node| diagnostics.parse_image(node));
        if command.is_empty() && image.is_none() {
            diagnostics.reject(item.location, "this needs a `command`", "");
        }
        let pairs = map.get("environment").map(|node| diagnostics.parse_plain_pairs(node));
        let environment = pairs.unwrap_or_default();
        let engine_options = engine_options::read_docker_run_flags(map, diagnostics);
        commands.push(LifecycleCommand { command, image, pull: None, environment, engine_options });
    }
    commands
}

pub(super) fn read_healthcheck(node: &Node, diagnostics: &mut Diagnostics) -> Healthcheck {
    let known =
        ["disable", "interval", "retries", "start_interval", "start_period", "test", "timeout"];
    let Some(map) = diagnostics.parse_section(node, &known) else { return Healthcheck::default() };
    let mut duration =
        |key: &str| map.get(key).and_then(|node| diagnostics.parse_duration_ms(node));
    let mut healthcheck = Healthcheck {
        interval_ms: duration("interval"),
        timeout_ms: duration("timeout"),
        start_period_ms: duration("start_period"),
        start_interval_ms: duration("start_interval"),
        retries: None,
        test: HealthTest::Default,
    };
    healthcheck.retries = map.get("retries").and_then(|node| diagnostics.parse_number(node));
    if let Some(node) = map.get("test") {
        healthcheck.test = health_test(node, diagnostics);
    }
    if map.get("disable").and_then(|node| diagnostics.parse_bool(node)) == Some(true) {
        healthcheck.test = HealthTest::Disabled;
    }
    healthcheck
}

fn health_test(node: &Node, diagnostics: &mut Diagnostics) -> HealthTest {
    if !matches!(node.value, Value::List(_)) {
        return diagnostics.parse_text(node).map_or(HealthTest::Default, HealthTest::Shell);
    }
    let mut words = diagnostics.parse_string_list(node).into_iter();
    match words.next().as_deref() {
        None => HealthTest::Default,
        Some("NONE") => HealthTest::Disabled,
        Some("CMD") => HealthTest::Command(words.collect()),
        Some("CMD-SHELL") => HealthTest::Shell(words.next().unwrap_or_default()),
        Some(_) => {
            let advice = "Begin the list with CMD or CMD-SHELL, or use a single string";
            diagnostics.reject(node.location, "`test` begins with an unknown word", advice);
            HealthTest::Default
        }
    }
}

/// Reads raptor's own settings of a service, such as
/// `x-raptor: {schedule: "0 3 * * *", exclusive: true}`.
pub(super) fn read_x_raptor(service: &Map, spec: &mut ServiceSpec, diagnostics: &mut Diagnostics) {
    diagnostics.warn_of_misspelt_extensions(service, &["x-machines", "x-ports", "x-raptor"]);
    for (key, advice) in [("x-caddy", "Use `x-ports`"), ("x-pre_deploy", "Use `pre_start`")] {
        if let Some(node) = service.get(key) {
            diagnostics.warn(node.location, format!("`{key}` is ignored"), advice);
        }
    }
    let known = [
        "balance",
        "cloud_metadata",
        "exclusive",
        "hash_key",
        "health",
        "ingress_workers",
        "schedule",
        "timezone",
        "workers",
    ];
    let Some(map) =
        service.get("x-raptor").and_then(|node| diagnostics.parse_section(node, &known))
    else {
        return;
    };
    let mut flag =
        |key: &str| map.get(key).and_then(|node| diagnostics.parse_bool(node)).unwrap_or(false);
    spec.exclusive = flag("exclusive");
    spec.cloud_metadata = flag("cloud_metadata");
    spec.hash_key = read_hash_key(map, spec, diagnostics);
    spec.schedule = read_schedule(map, diagnostics);
    let mut workers =
        |key| map.get(key).and_then(|node| crate::deploy::read_worker_selector(node, diagnostics));
    spec.placement.workers = workers("workers");
    spec.placement.ingress_workers = workers("ingress_workers");
    if let Some(node) = map.get("health") {
        match node.text().and_then(|text| text.strip_prefix("http:")) {
            Some(path) if path.starts_with('/') => {
                spec.healthcheck.test = HealthTest::Http(path.to_owned());
            }
            _ => diagnostics.reject(node.location, "expected `health: \"http:/PATH\"`", ""),
        }
    }
}

/// Parses `schedule: "0 3 * * *"` and its optional `timezone`. Returns `None` if the service has no
/// schedule.
fn read_schedule(map: &Map, diagnostics: &mut Diagnostics) -> Option<Schedule> {
    let zone = map.get("timezone");
    let Some(node) = map.get("schedule") else {
        diagnostics.reject(zone?.location, "`timezone` has no effect by itself", "Add `schedule`");
        return None;
    };
    let schedule = Schedule {
        cron: diagnostics.parse_text(node)?,
        timezone: zone.and_then(|zone| diagnostics.parse_text(zone)),
    };
    if let Err(error) = schedule.check() {
        let advice = "Write minute, hour, day, month and weekday, such as \"0 3 * * *\", and a \
                      zone such as Europe/Berlin";
        diagnostics.reject(node.location, error.to_string(), advice);
    }
    Some(schedule)
}

/// Parses `balance: hash` and its optional `hash_key`. Returns `None` if `balance` is absent or the
/// key is invalid.
fn read_hash_key(map: &Map, spec: &ServiceSpec, diagnostics: &mut Diagnostics) -> Option<HashKey> {
    let key = map.get("hash_key");
    let Some(balance) = map.get("balance") else {
        diagnostics.reject(
            key?.location,
            "`hash_key` has no effect by itself",
            "Add `balance: hash`",
        );
        return None;
    };
    let method = diagnostics.parse_text(balance)?;
    if method != "hash" {
        let advice = "Write `balance: hash`; without `balance`, the least busy task gets a request";
        diagnostics.reject(balance.location, format!("unknown `balance: {method}`"), advice);
    } else if spec.ports.iter().all(|port| port.http.is_none()) {
        let reason =
            "`balance: hash` works only on the HTTP routes of `x-ports`, and the service has none";
        diagnostics.reject(
            balance.location,
            reason,
            "Add one, such as x-ports: [\"example.org:8000/http\"]",
        );
    }
    let Some(key) = key else { return Some(HashKey::default()) };
    let parsed = diagnostics.parse_text(key)?.parse::<HashKey>();
    let advice = "Use `path`, `uri`, `client`, `header:NAME` or `cookie:NAME`";
    parsed.inspect_err(|error| diagnostics.reject(key.location, error.to_string(), advice)).ok()
}
