//! One service: its runtime, environment, networks, dependencies and health check, and `x-raptor` for what
//! Compose has no key for.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::exposure::Scope;
use raptor_model::service::{
    Dependency, DependencyCondition, HealthTest, Healthcheck, LifecycleCommand, Mount, MountSource,
    NetworkMode, PortProtocol, PublishedPort, PullPolicy, Runtime, SECRET_REFERENCE, UpdateOrder,
};
use raptor_model::{HashKey, Schedule, ServiceSpec};

use crate::fields::{self, Notes};
use crate::load::join;
use crate::read::{self, Reader};
use crate::yaml::{Map, Node, Place, Value};
use crate::{Build, deploy, dotenv, engine_options, image_build, mounts, ports};

/// Keys that cannot work here, and what to do instead.
const REFUSED: [(&str, &str); 4] = [
    ("credential_spec", "It is for Windows"),
    ("external_links", "Put both into one app, or into one `external` network"),
    ("models", "Run the model as a service"),
    ("use_api_socket", "Mount /var/run/docker.sock"),
];

pub(super) fn read(reader: &mut Reader<'_>, name: &str, node: &Node) -> ServiceSpec {
    let known: Vec<&str> = fields::SERVICE.iter().copied().chain(engine_options::keys()).collect();
    let mut spec = ServiceSpec::default();
    let Some(map) = reader.notes.section(node, &known) else {
        reader.notes.refuse(node.place, format!("the service {name} is empty"), "Add an `image`");
        return spec;
    };
    for (key, advice) in REFUSED {
        if let Some(node) = map.get(key).filter(|node| !node.is_null()) {
            reader.notes.refuse(node.place, format!("`{key}` is not supported"), advice);
        }
    }
    spec.environment = environment(reader, map);
    spec.engine_options = engine_options::read(map, &mut reader.notes);
    engine_options::inline_seccomp(reader, map, &mut spec.engine_options);
    if let Some(node) = map.get("command") {
        spec.command = reader.notes.command(node);
    }
    if let Some(node) = map.get("entrypoint") {
        spec.entrypoint = reader.notes.command(node);
    }
    runtime(reader, name, node, map, &mut spec);
    labels(reader, map, &mut spec);
    networks(reader, name, map, &mut spec);
    if let Some(node) = map.get("ports") {
        spec.ports = ports::read(node, &mut reader.notes);
    }
    if let Some(node) = map.get("x-ports") {
        ports::read_routes(reader, node, &mut spec.ports);
    }
    if let Some(node) = map.get("expose") {
        spec.expose = expose(node, spec.runtime == Runtime::Process, &mut reader.notes);
    }
    close_internal_ports(reader, map, &mut spec);
    mounts::read(reader, map, &mut spec);
    dependencies(reader, map, &mut spec);
    for (key, commands) in [
        ("pre_start", &mut spec.pre_start),
        ("post_start", &mut spec.post_start),
        ("pre_stop", &mut spec.pre_stop),
    ] {
        if let Some(node) = map.get(key) {
            *commands = lifecycle(reader, node, key == "pre_start");
        }
    }
    if let Some(node) = map.get("healthcheck") {
        spec.healthcheck = read_healthcheck(node, &mut reader.notes);
    }
    if let Some(node) = map.get("stop_signal") {
        spec.stop_signal = reader.notes.text(node);
    }
    if let Some(node) = map.get("stop_grace_period") {
        spec.stop_grace_ms = reader.notes.duration_ms(node);
    }
    deploy::read(map, &mut spec, &mut reader.notes);
    read_x_raptor(map, &mut spec, &mut reader.notes);
    if spec.runtime == Runtime::Process {
        drop_engine_options(&mut spec, node.place, &mut reader.notes);
        warn_of_default_user(&spec, node.place, &mut reader.notes);
        if let Some((mount, why)) = spec.misplaced_process_mount() {
            reader.notes.refuse(node.place, format!("the mount at {:?}: {why}", mount.target), "");
        }
    }
    warn_of_privileges(node, &spec, &mut reader.notes);
    leave_own_ports(node, &mut spec, &mut reader.notes);
    if spec.has_local_data() && spec.update_order() == UpdateOrder::StartFirst {
        let reason = format!("two tasks of {name} write the same data during an update");
        reader.notes.warn(node.place, reason, "Remove `order: start-first` if it is a database");
    }
    spec
}

fn warn_of_privileges(service: &Node, spec: &ServiceSpec, notes: &mut Notes) {
    let commands = spec.pre_start.iter().chain(&spec.post_start).chain(&spec.pre_stop);
    let mut flags = commands.flat_map(|it| &it.engine_options).chain(&spec.engine_options);
    if flags.any(|flag| flag == "--privileged") {
        let place = service.get("privileged").unwrap_or(service).place;
        let advice = "`cap_add` and `devices` give single rights";
        notes.warn(place, format!("`privileged` {}", mounts::COMMANDS_ALL), advice);
    }
}

fn drop_engine_options(spec: &mut ServiceSpec, place: Place, notes: &mut Notes) {
    let mut flags: Vec<String> =
        spec.engine_options.extract_if(.., |flag| !flag.starts_with("--user=")).collect();
    for command in spec.pre_start.iter_mut().chain(&mut spec.post_start).chain(&mut spec.pre_stop) {
        flags.append(&mut command.engine_options);
    }
    flags.dedup();
    if !flags.is_empty() {
        notes.warn(place, format!("a process ignores {}", flags.join(" ")), "");
    }
}

/// Volumes are given to the user of a process. Paths of the machine and of the project keep their owners.
fn warn_of_default_user(spec: &ServiceSpec, place: Place, notes: &mut Notes) {
    let is_path = |mount: &&Mount| !matches!(mount.source, MountSource::Volume { .. });
    let written = spec.mounts.iter().filter(is_path).find(|mount| mount.is_local_data());
    if let (Some(mount), None) = (written, spec.user()) {
        let reason = format!(
            "where the agent is root, the process runs as nobody, who may be unable to write {}",
            mount.target
        );
        notes.warn(place, reason, "Name its owner in `user`, or use a named volume");
    }
}

/// `image`, `build` or `provider`: exactly one kind of runtime.
fn runtime(reader: &mut Reader<'_>, name: &str, node: &Node, map: &Map, spec: &mut ServiceSpec) {
    if let Some(provider) = map.get("provider") {
        process(reader, provider, spec);
        return;
    }
    let image = map.get("image").and_then(|node| reader.notes.text(node));
    let pull = map.get("pull_policy").and_then(|node| pull_policy(node, &mut reader.notes));
    let built = map.get("build").and_then(|node| image_build::read(reader, node));
    if image.is_none() && built.is_none() {
        let reason = format!("the service {name} has no `image`");
        reader.notes.refuse(node.place, reason, "Add `image: NAME` or `build: FOLDER`");
    }
    let is_fallback =
        image.is_some() && map.get("pull_policy").and_then(Node::text) != Some("build");
    let image = image.unwrap_or_else(|| format!("{}-{name}", reader.reading.app.name));
    if let Some(built) = built {
        reader.reading.builds.insert(name.to_owned(), Build { is_fallback, ..built });
    }
    spec.runtime = Runtime::Docker { image, pull: pull.unwrap_or_default() };
}

fn pull_policy(node: &Node, notes: &mut Notes) -> Option<PullPolicy> {
    let text = notes.text(node)?;
    match text.as_str() {
        "missing" | "if_not_present" | "build" => Some(PullPolicy::Missing),
        "never" => Some(PullPolicy::Never),
        // Every deploy is a good time for what is fetched now and then.
        "always" | "daily" | "weekly" | "refresh" => Some(PullPolicy::Always),
        text if text.starts_with("every_") => Some(PullPolicy::Always),
        _ => {
            let advice = "Use `always`, `missing` or `never`";
            notes.refuse(node.place, format!("unknown `pull_policy: {text}`"), advice);
            None
        }
    }
}

/// The options of a `provider` that raptor itself reads.
const PROCESS_OPTIONS: [&str; 3] = ["command", "env", "files"];

/// `provider: {type: process, options: {command, env, files}}`. Any other type names a runtime plug-in.
fn process(reader: &mut Reader<'_>, node: &Node, spec: &mut ServiceSpec) {
    (spec.runtime, spec.drops_root) = (Runtime::Process, true);
    let kind = node.get("type").and_then(Node::text).unwrap_or_default();
    if kind != "process" {
        if kind != "docker" {
            spec.plugin = kind.parse().ok();
        }
        if spec.plugin.is_none() {
            let advice =
                "Write `type: process` or the name of a runtime plug-in; containers need `image`";
            reader.notes.refuse(node.place, format!("unknown provider {kind:?}"), advice);
            return;
        }
    }

    let Some(map) = reader.notes.section(node, &["type", "options"]) else { return };
    let options = match map.get("options").and_then(Node::map) {
        Some(options) if spec.plugin.is_some() => {
            spec.environment.extend(plugin_options(options, &mut reader.notes));
            Some(options)
        }
        _ => map.get("options").and_then(|node| reader.notes.section(node, &PROCESS_OPTIONS)),
    };
    let option = |key: &str| options.and_then(|options| options.get(key));
    if let Some(node) = option("command") {
        spec.command = reader.notes.command(node);
    }
    if let Some(node) = option("env") {
        spec.environment.extend(reader.notes.plain_pairs(node));
    }
    if let Some(node) = option("files") {
        spec.mounts.extend(mounts::process_files(reader, node));
    }
    if spec.plugin.is_none() && spec.command.as_ref().is_none_or(Vec::is_empty) {
        let advice = "Add `options: {command: ...}` to `provider`";
        reader.notes.refuse(node.place, "the process has no command", advice);
    }
}

/// A plug-in gets its options as environment variables, so they are sealed and may refer to secrets.
fn plugin_options(options: &Map, notes: &mut Notes) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for (key, node) in options {
        if PROCESS_OPTIONS.contains(&key.as_str()) || key.starts_with("x-") {
            continue;
        }

        let suffix = key.to_ascii_uppercase().replace('-', "_");
        if suffix.is_empty()
            || !suffix.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        {
            notes.refuse(
                node.place,
                format!("invalid option {key:?}"),
                "Use letters, digits, - and _",
            );
        } else if let Some(value) = notes.text(node)
            && variables.insert(format!("RAPTOR_OPTION_{suffix}"), value).is_some()
        {
            notes.refuse(
                node.place,
                format!("two options would both be RAPTOR_OPTION_{suffix}"),
                "Rename one",
            );
        }
    }
    variables
}

/// `env_file`, and over it `environment`.
fn environment(reader: &mut Reader<'_>, map: &Map) -> BTreeMap<String, String> {
    let own = map.get("environment").map(|node| reader.notes.pairs(node)).unwrap_or_default();
    let mut result = match map.get("env_file") {
        Some(node) => read_files(reader, node, &own_values(&own)),
        None => BTreeMap::new(),
    };
    for (key, (value, place)) in own {
        if value.as_ref().is_some_and(|value| value.starts_with(SECRET_REFERENCE))
            && !map.contains_key("provider")
        {
            let reason = format!("the secret in {key} is visible in `docker inspect`");
            reader.notes.warn(place, reason, "Use `secrets:` if the program can read files");
        }
        // `KEY` alone takes the person's variable. Without one it removes what `env_file` set.
        match value.or_else(|| reader.notes.variable(place, &key)) {
            Some(value) => result.insert(key, value),
            None => result.remove(&key),
        };
    }
    result
}

fn own_values<P>(pairs: &BTreeMap<String, (Option<String>, P)>) -> BTreeMap<String, String> {
    let values = pairs.iter().filter_map(|(key, (value, _))| Some((key.clone(), value.clone()?)));
    values.collect()
}

/// Files of `KEY=VALUE` lines: paths, or `{path, required, format}`.
fn read_files(
    reader: &mut Reader<'_>,
    node: &Node,
    own: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for item in node.items() {
        let path_node = item.get("path").unwrap_or(item);
        let Some(path) = reader.notes.text(path_node) else { continue };
        let required = item.get("required").and_then(|node| reader.notes.flag(node));
        let full = join(reader.notes.folder(item.place), &path);
        let text = match reader.files.read(&full) {
            Ok(Some(text)) => text,
            Ok(None) if required == Some(false) => continue,
            Ok(None) => {
                let advice = "Create it, or write `{path: ..., required: false}`";
                reader.notes.refuse(item.place, format!("the file {path} is not there"), advice);
                continue;
            }
            Err(reason) => {
                reader.notes.refuse(item.place, format!("{path}: {reason}"), "");
                continue;
            }
        };
        if item.get("format").and_then(Node::text) == Some("raw") {
            let lines =
                text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#'));
            let pairs = lines.filter_map(|line| line.split_once('='));
            found.extend(pairs.map(|(key, value)| (key.trim().to_owned(), value.to_owned())));
            continue;
        }
        let lookup =
            |name: &str| reader.notes.variable(item.place, name).or_else(|| own.get(name).cloned());
        match dotenv::parse(&text, &lookup) {
            Ok(more) => found.extend(more),
            Err(error) => {
                let reason = format!("{path}, line {}: {}", error.line, error.reason);
                reader.notes.refuse(item.place, reason, "");
            }
        }
    }
    found
}

fn labels(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    if let Some(node) = map.get("label_file") {
        spec.labels = read_files(reader, node, &BTreeMap::new());
    }
    let Some(node) = map.get("labels") else { return };
    spec.labels.extend(reader.notes.plain_pairs(node));
    warn_of_proxy_labels(&spec.labels, node.place, reader);
}

/// The keys of a service in one network.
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

/// Docker publishes nothing of a container that has only internal networks, or none. The gateway stands for a
/// proxy in such a network, so routes with a host name work.
fn close_internal_ports(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    let is_internal = |key| reader.reading.app.networks.get(key).is_some_and(|it| it.internal);
    let is_cut_off = spec.runtime != Runtime::Process
        && spec.network_mode != NetworkMode::Host
        && spec.network_keys().all(is_internal);
    let Some(node) = map.get("ports").filter(|node| is_cut_off && !node.items().is_empty()) else {
        return;
    };
    let reason =
        "`ports` opens nothing, as under Compose: the service has no network with a way out";
    reader.notes.warn(node.place, reason, "Add a network that is not `internal`");
    let is_plain =
        |port: &mut PublishedPort| port.http.as_ref().is_none_or(|it| it.host.is_empty());
    let closed = spec.ports.extract_if(.., is_plain);
    spec.expose.extend(closed.filter(|it| it.protocol == PortProtocol::Tcp).map(|it| it.target));
}

/// A task that listens on a port of the machine leaves no room there for the gateway. Compose discards all
/// `ports` of such a container. A limit on the port would not hold, so that is refused.
fn leave_own_ports(service: &Node, spec: &mut ServiceSpec, notes: &mut Notes) {
    if !spec.owns_host_port() {
        return;
    }
    let advice = "Publish another port than the one on which the service listens";
    let is_own = |port: &mut PublishedPort| port.published == Some(port.target);
    for port in spec.ports.extract_if(.., is_own) {
        let number = format!("{}/{}", port.target, port.protocol);
        let is_plain = port.http.is_none() && !port.proxy_protocol;
        let is_limited = port.host_ip.is_some_and(|ip| !ip.is_unspecified())
            || !port.limits.members.is_empty()
            || port.limits.scope.is_some_and(|scope| scope != Scope::Public);
        if is_plain && !is_limited {
            let reason = format!("the service opens {number} itself, and only where it runs");
            notes.warn(service.place, reason, advice);
        } else {
            let reason = format!("the service opens {number} itself, so its settings cannot hold");
            notes.refuse(service.place, reason, advice);
        }
        spec.expose.extend((port.protocol == PortProtocol::Tcp).then_some(port.target));
    }
}

fn networks(reader: &mut Reader<'_>, service: &str, map: &Map, spec: &mut ServiceSpec) {
    let notes = &mut reader.notes;
    if let Some(node) = map.get("container_name") {
        spec.aliases.extend(notes.text(node));
    } else if spec.runtime != Runtime::Process {
        // Compose's name for the first container.
        spec.aliases.insert(format!("{}-{service}-1", reader.reading.app.name));
    }
    if let Some(node) = map.get("network_mode") {
        spec.network_mode = network_mode(node, notes);
        let is_shared = node.text().is_some_and(read::is_shared_network);
        if spec.network_mode != NetworkMode::App || is_shared {
            return;
        }
    }
    match map.get("networks").map(|node| (&node.value, node)) {
        Some((Value::Map(networks), _)) => {
            for (name, node) in networks {
                spec.networks.insert(name.clone());
                let Some(settings) = notes.section(node, NETWORK_KEYS) else { continue };
                if let Some(aliases) = settings.get("aliases") {
                    let known = spec.network_aliases.entry(name.clone()).or_default();
                    known.extend(notes.strings(aliases));
                }
            }
        }
        Some((_, node)) => spec.networks.extend(notes.strings(node)),
        None => {}
    }
    if spec.networks.is_empty() {
        spec.networks.insert("default".to_owned());
    }
    let declared = &reader.reading.app.networks;
    for name in &spec.networks {
        if name != "default" && !declared.contains_key(name) {
            let place = map.get("networks").map(|node| node.place).unwrap_or_default();
            let reason = format!("the network {name} is not declared");
            notes.refuse(place, reason, "Add it below `networks:` at the top level");
        }
    }
}

fn network_mode(node: &Node, notes: &mut Notes) -> NetworkMode {
    let mode = notes.text(node).unwrap_or_default();
    match mode.as_str() {
        "host" => {
            notes.warn(node.place, "`network_mode: host`: its ports are the machine's", "");
            NetworkMode::Host
        }
        "none" => NetworkMode::None,
        "bridge" | "default" | "" => NetworkMode::App,
        mode if read::is_shared_network(mode) => NetworkMode::App,
        _ => {
            let advice = "Without this line, the service has a network of its own";
            notes.refuse(node.place, format!("`network_mode: {mode}` is not supported"), advice);
            NetworkMode::App
        }
    }
}

fn expose(node: &Node, is_process: bool, notes: &mut Notes) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    let mut left = ports::PORTS_MAX;
    for item in node.items() {
        let text = notes.text(item).unwrap_or_default();
        let range = text.split('/').next().unwrap_or_default();
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<u16>(), last.parse::<u16>()) {
            (Ok(_), Ok(_)) if text.ends_with("/udp") && is_process => {
                let reason =
                    format!("`expose` does not let other services reach {text} of a process");
                notes.warn(item.place, reason, "Publish it in `ports`, such as at 127.0.0.1");
            }
            // Containers reach every port of each other. Only those of TCP say when a task is ready.
            (Ok(_), Ok(_)) if text.ends_with("/udp") => {}
            (Ok(first), Ok(last)) => {
                left = left.saturating_sub((first..=last).len());
                if left == 0 {
                    notes.refuse(item.place, "the service has too many ports", "");
                    break;
                }
                ports.extend(first..=last);
            }
            _ => notes.refuse(item.place, format!("{text:?} is not a port"), ""),
        }
    }
    ports
}

fn dependencies(reader: &mut Reader<'_>, map: &Map, spec: &mut ServiceSpec) {
    const CONDITIONS: [(&str, DependencyCondition); 3] = [
        ("service_started", DependencyCondition::Started),
        ("service_healthy", DependencyCondition::Healthy),
        ("service_completed_successfully", DependencyCondition::CompletedSuccessfully),
    ];
    let notes = &mut reader.notes;
    match map.get("depends_on").map(|node| (&node.value, node)) {
        Some((Value::Map(others), _)) => {
            for (name, node) in others {
                let mut dependency = Dependency::default();
                if let Some(map) = notes.section(node, &["condition", "restart", "required"]) {
                    let condition = map.get("condition").and_then(|n| notes.word(n, &CONDITIONS));
                    dependency.condition = condition.unwrap_or_default();
                    let mut flag = |key: &str| map.get(key).and_then(|node| notes.flag(node));
                    dependency.restart = flag("restart").unwrap_or(false);
                    dependency.required = flag("required").unwrap_or(true);
                }
                spec.depends_on.insert(name.clone(), dependency);
            }
        }
        Some((_, node)) => {
            let names = notes.strings(node).into_iter();
            spec.depends_on.extend(names.map(|name| (name, Dependency::default())));
        }
        None => {}
    }
    let links = map.get("links").map(|node| notes.strings(node)).unwrap_or_default();
    for link in links {
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        let dependency = Dependency { restart: true, ..Dependency::default() };
        spec.depends_on.entry(name.to_owned()).or_insert(dependency);
        if alias != name {
            reader.link_aliases.push((name.to_owned(), alias.to_owned()));
        }
    }
}

/// Only a command with a container of its own can have another image.
fn lifecycle(reader: &mut Reader<'_>, node: &Node, has_container: bool) -> Vec<LifecycleCommand> {
    let mut known = vec!["command", "environment", "privileged", "user", "working_dir"];
    if has_container {
        known.extend(["image", "per_replica"]);
    }
    let notes = &mut reader.notes;
    let mut commands = Vec::new();
    for item in node.items() {
        let Some(map) = notes.section(item, &known) else { continue };
        if let Some(node) = map.get("per_replica")
            && notes.flag(node) == Some(true)
        {
            notes.warn(node.place, "`per_replica` is ignored: the command runs once", "");
        }
        let command = map.get("command").and_then(|node| notes.command(node)).unwrap_or_default();
        let image = map.get("image").and_then(|node| notes.text(node));
        if command.is_empty() && image.is_none() {
            notes.refuse(item.place, "this needs a `command`", "");
        }
        let pairs = map.get("environment").map(|node| notes.plain_pairs(node));
        let environment = pairs.unwrap_or_default();
        let engine_options = engine_options::read(map, notes);
        commands.push(LifecycleCommand { command, image, environment, engine_options });
    }
    commands
}

pub(super) fn read_healthcheck(node: &Node, notes: &mut Notes) -> Healthcheck {
    let known =
        ["disable", "interval", "retries", "start_interval", "start_period", "test", "timeout"];
    let Some(map) = notes.section(node, &known) else { return Healthcheck::default() };
    let mut duration = |key: &str| map.get(key).and_then(|node| notes.duration_ms(node));
    let mut healthcheck = Healthcheck {
        interval_ms: duration("interval"),
        timeout_ms: duration("timeout"),
        start_period_ms: duration("start_period"),
        start_interval_ms: duration("start_interval"),
        retries: None,
        test: HealthTest::Default,
    };
    healthcheck.retries = map.get("retries").and_then(|node| notes.number(node));
    if let Some(node) = map.get("test") {
        healthcheck.test = health_test(node, notes);
    }
    if map.get("disable").and_then(|node| notes.flag(node)) == Some(true) {
        healthcheck.test = HealthTest::Disabled;
    }
    healthcheck
}

fn health_test(node: &Node, notes: &mut Notes) -> HealthTest {
    if !matches!(node.value, Value::List(_)) {
        return notes.text(node).map_or(HealthTest::Default, HealthTest::Shell);
    }
    let mut words = notes.strings(node).into_iter();
    match words.next().as_deref() {
        None => HealthTest::Default,
        Some("NONE") => HealthTest::Disabled,
        Some("CMD") => HealthTest::Command(words.collect()),
        Some("CMD-SHELL") => HealthTest::Shell(words.next().unwrap_or_default()),
        Some(_) => {
            let advice = "Begin the list with CMD or CMD-SHELL, or write one text";
            notes.refuse(node.place, "`test` begins with an unknown word", advice);
            HealthTest::Default
        }
    }
}

/// `x-raptor: {schedule: "0 3 * * *", exclusive: true, health: "http:/up"}` at a service.
pub(super) fn read_x_raptor(service: &Map, spec: &mut ServiceSpec, notes: &mut Notes) {
    for (key, advice) in [("x-caddy", "Use `x-ports`"), ("x-pre_deploy", "Use `pre_start`")] {
        if let Some(node) = service.get(key) {
            notes.warn(node.place, format!("`{key}` is ignored"), advice);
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
    let Some(map) = service.get("x-raptor").and_then(|node| notes.section(node, &known)) else {
        return;
    };
    let mut flag = |key: &str| map.get(key).and_then(|node| notes.flag(node)).unwrap_or(false);
    (spec.exclusive, spec.cloud_metadata) = (flag("exclusive"), flag("cloud_metadata"));
    spec.hash_key = hash_key(map, spec, notes);
    spec.schedule = schedule(map, notes);
    let mut workers = |key| map.get(key).and_then(|node| crate::deploy::workers(node, notes));
    spec.placement.workers = workers("workers");
    spec.placement.ingress_workers = workers("ingress_workers");
    if let Some(node) = map.get("health") {
        match node.text().and_then(|text| text.strip_prefix("http:")) {
            Some(path) if path.starts_with('/') => {
                spec.healthcheck.test = HealthTest::Http(path.to_owned());
            }
            _ => notes.refuse(node.place, "expected `health: \"http:/PATH\"`", ""),
        }
    }
}

/// `schedule: "0 3 * * *"`, and perhaps `timezone: Europe/Berlin`.
fn schedule(map: &Map, notes: &mut Notes) -> Option<Schedule> {
    let zone = map.get("timezone");
    let Some(node) = map.get("schedule") else {
        notes.refuse(zone?.place, "`timezone` has no effect by itself", "Add `schedule`");
        return None;
    };
    let schedule =
        Schedule { cron: notes.text(node)?, timezone: zone.and_then(|zone| notes.text(zone)) };
    if let Err(error) = schedule.check() {
        let advice = "Write minute, hour, day, month and weekday, such as \"0 3 * * *\", and a \
                      zone such as Europe/Berlin";
        notes.refuse(node.place, error.to_string(), advice);
    }
    Some(schedule)
}

/// `balance: hash`, and perhaps `hash_key: header:X-User`.
fn hash_key(map: &Map, spec: &ServiceSpec, notes: &mut Notes) -> Option<HashKey> {
    let key = map.get("hash_key");
    let Some(balance) = map.get("balance") else {
        notes.refuse(key?.place, "`hash_key` has no effect by itself", "Add `balance: hash`");
        return None;
    };
    let method = notes.text(balance)?;
    if method != "hash" {
        let advice = "Write `balance: hash`; without `balance`, the least busy task gets a request";
        notes.refuse(balance.place, format!("unknown `balance: {method}`"), advice);
    } else if spec.ports.iter().all(|port| port.http.is_none()) {
        let reason =
            "`balance: hash` works only on the HTTP routes of `x-ports`, and there is none";
        notes.refuse(
            balance.place,
            reason,
            "Add one, such as x-ports: [\"example.org:8000/http\"]",
        );
    }
    let Some(key) = key else { return Some(HashKey::default()) };
    let parsed = notes.text(key)?.parse::<HashKey>();
    let advice = "Use `path`, `uri`, `client`, `header:NAME` or `cookie:NAME`";
    parsed.inspect_err(|error| notes.refuse(key.place, error.to_string(), advice)).ok()
}

/// Nobody reads the labels for Traefik or Caddy here, so this names the `x-ports` line that does the same. An
/// app with a proxy of its own needs none.
pub(super) fn warn_of_proxy_labels(
    labels: &BTreeMap<String, String>,
    place: Place,
    reader: &mut Reader<'_>,
) {
    let Some((proxy, host, port)) = proxy_route(labels) else { return };
    let program = proxy.trim_end_matches(['.', '*']);
    let services = reader.root.get("services").and_then(Node::map).into_iter().flatten();
    let mut images = services.filter_map(|(_, service)| service.get("image")?.text());
    if images.any(|image| image.contains(program)) {
        return;
    }
    let host = host.unwrap_or("HOST");
    let port = port.unwrap_or("PORT");
    let advice = format!("The same: x-ports: [\"{host}:{port}/https\"]");
    reader.notes.warn(place, format!("no proxy reads the labels `{proxy}` here"), &advice);
}

type Route<'l> = (&'static str, Option<&'l str>, Option<&'l str>);

fn proxy_route(labels: &BTreeMap<String, String>) -> Option<Route<'_>> {
    // The value of the first key with this beginning and end.
    let value = |start: &str, end: &str| {
        let mut found = labels.iter().filter(|(key, _)| key.starts_with(start));
        found.find(|(key, _)| key.ends_with(end)).map(|(_, value)| value.as_str())
    };
    if labels.keys().any(|key| key.starts_with("traefik.")) {
        if labels.get("traefik.enable").is_some_and(|value| value == "false") {
            return None;
        }
        let rule = value("traefik.http.routers.", ".rule");
        let host = rule.and_then(|rule| rule.split_once("Host(")?.1.split(['`', '"', '\'']).nth(1));
        let port = value("traefik.http.services.", ".loadbalancer.server.port");
        return Some(("traefik.*", host, port));
    }
    let host = labels.get("caddy")?;
    let upstream = value("caddy.", "reverse_proxy");
    let port = upstream.and_then(|text| {
        text.split(|character: char| !character.is_ascii_digit()).find(|part| !part.is_empty())
    });
    Some(("caddy*", Some(host), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_found_in_the_labels() {
        let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let traefik = labels(&[
            ("traefik.enable", "true"),
            ("traefik.http.routers.web.rule", "Host(`a.org`) && PathPrefix(`/x`)"),
            ("traefik.http.services.web.loadbalancer.server.port", "8000"),
        ]);
        assert_eq!(proxy_route(&traefik), Some(("traefik.*", Some("a.org"), Some("8000"))));
        let caddy = labels(&[("caddy", "a.org"), ("caddy.reverse_proxy", "{{upstreams 80}}")]);
        assert_eq!(proxy_route(&caddy), Some(("caddy*", Some("a.org"), Some("80"))));
        assert_eq!(proxy_route(&labels(&[("team", "web")])), None);
    }
}
