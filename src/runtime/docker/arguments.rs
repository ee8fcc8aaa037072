//! The arguments of `docker run` for a task. Values of variables never appear on a command line.

use std::collections::BTreeMap;

use raptor_model::service::{
    HealthTest, Mount, MountSource, NetworkMode, NetworkSpec, RestartCondition, RestartPolicy,
    SecretMount,
};
use raptor_model::{ClusterId, NodeId, TaskSpec};
use raptor_sys::engine_profile::EngineProfile;
use raptor_sys::systemd::TASK_SLICE;
use serde_json::{Value, json};

use crate::docker::status::{
    CLOUD_METADATA_LABEL, FINGERPRINT_LABEL, NODE_LABEL, READINESS_LABEL, REVISION_LABEL,
    Readiness, TASK_LABEL, UNNAMED_VOLUMES_LABEL,
};
use crate::process::{missing, targets};
use crate::{LEASE_MARKER, TaskCause, network_name, volume_name};

/// The client cannot read longer lines of an environment file (`bufio.MaxScanTokenSize`).
const LINE_LENGTH_MAX: usize = 60 * 1024;
/// Logs, as the runtime `process` keeps them.
const LOG_OPTIONS: [&str; 2] = ["--log-opt=max-size=10m", "--log-opt=max-file=3"];

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ContainerArguments {
    /// All arguments after `docker run --detach` or `docker create`.
    pub(super) arguments: Vec<String>,
    /// The content of its `--env-file`, which is the standard input.
    pub(super) environment_file: String,
    /// Variables that such a file cannot hold: the client takes them from its own environment.
    pub(super) environment: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AppNetwork {
    /// Its name in the file.
    pub(super) key: String,
    pub(super) name: String,
    pub(super) is_internal: bool,
    pub(super) labels: BTreeMap<String, String>,
}

/// The container's name. Members on one computer may share the engine.
pub(super) fn container_name(spec_id: &raptor_model::TaskId, node: &NodeId) -> String {
    format!("{spec_id}-{}", node.short())
}

pub(super) fn app_network(
    cluster: ClusterId,
    app: &str,
    networks: &BTreeMap<String, NetworkSpec>,
    key: &str,
) -> AppNetwork {
    AppNetwork {
        key: key.to_owned(),
        name: network_name(cluster, app, networks, key),
        is_internal: networks.get(key).is_some_and(|network| network.internal),
        labels: networks.get(key).map(|network| network.labels.clone()).unwrap_or_default(),
    }
}

/// The networks that the task joins; none if it uses the machine's or has no network.
pub(super) fn networks(spec: &TaskSpec) -> Vec<AppNetwork> {
    if spec.service.network_of.is_some() {
        return Vec::new();
    }
    let network = |key: &str| app_network(spec.cluster, spec.id.app(), &spec.networks, key);
    spec.service.network_keys().map(network).collect()
}

/// The volumes that must exist already, each with its target.
pub(super) fn external_volumes(spec: &TaskSpec) -> Vec<(String, String)> {
    let name = |mount: &Mount| {
        let MountSource::Volume { name, .. } = &mount.source else { return None };
        let is_external = spec.volumes.get(name).is_some_and(|volume| volume.external);
        is_external.then(|| (volume_name(spec, name), mount.target.clone()))
    };
    spec.service.mounts.iter().filter_map(name).collect()
}

/// The task's names in the network with this key.
pub(super) fn aliases<'a>(spec: &'a TaskSpec, network: &str) -> Vec<&'a str> {
    if spec.id.is_one_off() {
        return Vec::new();
    }
    let service = [spec.id.service()].into_iter();
    service.chain(spec.service.aliases_in(network)).collect()
}

/// The arguments for the task. `readiness` is stored in a label.
pub(super) fn container(
    spec: &TaskSpec,
    image: &str,
    node: &NodeId,
    readiness: &Readiness,
    engine: EngineProfile,
) -> Result<ContainerArguments, TaskCause> {
    let service = &spec.service;
    let mut arguments = vec![
        format!("--name={}", container_name(&spec.id, node)),
        "--pull=never".to_owned(),
        format!("--restart={}", restart(&service.restart)),
        // raptor checks itself: sooner, and also images without a shell.
        "--no-healthcheck".to_owned(),
        "--env-file=/dev/stdin".to_owned(),
    ];
    arguments.extend(labels(spec, node, readiness));
    if service.cloud_metadata {
        let names: Vec<String> = networks(spec).into_iter().map(|network| network.name).collect();
        arguments.push(format!("--label={CLOUD_METADATA_LABEL}={}", names.join(" ")));
    }
    arguments.extend(network_arguments(spec));
    arguments.extend(targets(service).iter().map(|port| format!("--expose={port}")));
    let hosts = spec.hosts.iter().filter(|_| service.network_of.is_none());
    arguments.extend(hosts.map(|(name, ip)| format!("--add-host={name}:{ip}")));
    arguments.extend(service.stop_signal.iter().map(|signal| format!("--stop-signal={signal}")));
    if let Some(grace_ms) = service.stop_grace_ms {
        arguments.push(format!("--stop-timeout={}", grace_ms.div_ceil(1000)));
    }
    for mount in &service.mounts {
        arguments.push(mount_argument(spec, mount, engine)?);
    }
    for (file, secret) in service.secret_files() {
        arguments.push(secret_argument(spec, &file, secret)?);
    }
    if let Some(lease) = &spec.lease {
        let source = field("source", &lease.to_string_lossy());
        arguments.push(format!("--mount=type=bind,{source},target={LEASE_MARKER},readonly"));
    }
    if !service.engine_options.iter().any(|option| option.starts_with("--log-driver")) {
        let driver = if engine.is_podman { "json-file" } else { "local" };
        arguments.push(format!("--log-driver={driver}"));
        arguments.extend(LOG_OPTIONS.map(str::to_owned));
    }
    if engine.systemd_stops_containers {
        arguments.push(format!("--cgroup-parent={TASK_SLICE}"));
    }
    let (environment_file, environment) = environment(&spec.environment);
    arguments.extend(environment.iter().map(|(name, _)| format!("--env={name}")));
    // The last: what the file says holds.
    arguments.extend(service.engine_options.iter().cloned());
    let mut command = service.command.clone().unwrap_or_default();
    if let Some(entrypoint) = &service.entrypoint {
        // The option takes one word; the others begin the command.
        let (program, rest) = entrypoint
            .split_first()
            .map_or(("", &[][..]), |(program, rest)| (program.as_str(), rest));
        arguments.push(format!("--entrypoint={program}"));
        command.splice(0..0, rest.iter().cloned());
    }
    arguments.push(image.to_owned());
    arguments.extend(command);
    Ok(ContainerArguments { arguments, environment_file, environment })
}

fn restart(policy: &RestartPolicy) -> String {
    match (policy.condition, policy.max_attempts) {
        (RestartCondition::Never, _) | (_, Some(0)) => "no".to_owned(),
        (RestartCondition::Unset | RestartCondition::OnFailure, None) => "on-failure".to_owned(),
        (RestartCondition::Unset | RestartCondition::OnFailure, Some(limit)) => {
            format!("on-failure:{limit}")
        }
        // Unlike with `always`, a stopped task stays stopped when the engine restarts.
        (RestartCondition::Always, _) => "unless-stopped".to_owned(),
    }
}

fn labels(spec: &TaskSpec, node: &NodeId, readiness: &Readiness) -> Vec<String> {
    // Its fields are texts and numbers, so that this cannot fail.
    let readiness = serde_json::to_string(readiness).unwrap_or_default();
    let own = [
        (TASK_LABEL, spec.id.to_string()),
        (NODE_LABEL, node.to_string()),
        (REVISION_LABEL, spec.revision.to_string()),
        (FINGERPRINT_LABEL, spec.fingerprint.to_string()),
        (READINESS_LABEL, readiness),
        (UNNAMED_VOLUMES_LABEL, json!(spec.unnamed_volumes).to_string()),
        ("raptor.cluster", spec.cluster.to_string()),
        ("raptor.app", spec.id.app().to_owned()),
        ("raptor.service", spec.id.service().to_owned()),
        ("raptor.slot", spec.id.slot().to_string()),
    ];
    let given = spec.service.labels.iter();
    let given = given.map(|(key, value)| format!("--label={key}={value}"));
    given.chain(own.map(|(key, value)| format!("--label={key}={value}"))).collect()
}

fn network_arguments(spec: &TaskSpec) -> Vec<String> {
    match spec.service.network_mode {
        NetworkMode::Host => vec!["--network=host".to_owned()],
        NetworkMode::None => vec!["--network=none".to_owned()],
        // The caller finds the container whose network it uses.
        NetworkMode::App if spec.service.network_of.is_some() => Vec::new(),
        NetworkMode::App => {
            let first = networks(spec).into_iter().next();
            let Some(AppNetwork { name, key, .. }) = first else { return Vec::new() };
            let aliases = aliases(spec, &key).into_iter().map(|it| format!("--network-alias={it}"));
            [format!("--network={name}")].into_iter().chain(aliases).collect()
        }
    }
}

/// A field of `--mount`, which is one line of CSV (RFC 4180).
fn field(key: &str, value: &str) -> String {
    let text = format!("{key}={value}");
    if text.contains([',', '"', '\n']) {
        return format!("\"{}\"", text.replace('"', "\"\""));
    }
    text
}

fn mount_argument(
    spec: &TaskSpec,
    mount: &Mount,
    engine: EngineProfile,
) -> Result<String, TaskCause> {
    let mut fields = match &mount.source {
        MountSource::Volume { name, subpath } if engine.is_podman => {
            return podman_volume_argument(spec, mount, name, subpath.as_deref());
        }
        MountSource::Volume { name, subpath } => volume_fields(spec, name, subpath.as_deref()),
        MountSource::HostPath { .. } | MountSource::Project { .. } | MountSource::Inline { .. } => {
            let path = source_of(spec, mount).ok_or_else(|| missing(&mount.target))?;
            vec!["type=bind".to_owned(), field("source", &path)]
        }
        // `--mount` knows no options such as `exec`.
        MountSource::Tmpfs { size_bytes, mode } if !mount.options.is_empty() => {
            let mut options = mount.options.clone();
            options.extend((*size_bytes > 0).then(|| format!("size={size_bytes}")));
            options.extend((*mode > 0).then(|| format!("mode={mode:o}")));
            options.extend(mount.read_only.then(|| "ro".to_owned()));
            return Ok(format!("--tmpfs={}:{}", mount.target, options.join(",")));
        }
        MountSource::Tmpfs { size_bytes, mode } => {
            let size = (*size_bytes > 0).then(|| format!("tmpfs-size={size_bytes}"));
            let mode = (*mode > 0).then(|| format!("tmpfs-mode={mode:o}"));
            ["type=tmpfs".to_owned()].into_iter().chain(size).chain(mode).collect()
        }
    };
    // Only the older option knows SELinux' labels.
    let is_selinux = mount.options.iter().any(|option| ["z", "Z"].contains(&option.as_str()));
    // Other paths belong to the user, and a new label could lock the host's own programs out.
    let is_own_copy =
        matches!(mount.source, MountSource::Project { .. } | MountSource::Inline { .. });
    let adds_label = engine.uses_selinux && is_own_copy && !is_selinux;
    if (is_selinux || adds_label)
        && let Some(source) = source_of(spec, mount)
    {
        let label = adds_label.then_some("z");
        let read_only = mount.read_only.then_some("ro");
        let options = mount.options.iter().map(String::as_str).chain(label).chain(read_only);
        let options = options.filter(|option| *option != "nocreate" && !option.contains('='));
        let options = options.collect::<Vec<_>>().join(",");
        return Ok(format!("--volume={source}:{}:{options}", mount.target));
    }
    fields.push(field("target", &mount.target));
    fields.extend(mount.read_only.then(|| "readonly".to_owned()));
    for option in &mount.options {
        match option.as_str() {
            "nocopy" => fields.push("volume-nocopy".to_owned()),
            "shared" | "slave" | "private" | "rshared" | "rslave" | "rprivate" => {
                fields.push(format!("bind-propagation={option}"));
            }
            _ => fields.extend(option.split_once('=').map(|(key, value)| field(key, value))),
        }
    }
    Ok(format!("--mount={}", fields.join(",")))
}

/// Podman's `--mount` rejects labels, drivers and `nocopy`. See [`volume_requests`] for the first two.
fn podman_volume_argument(
    spec: &TaskSpec,
    mount: &Mount,
    key: &str,
    subpath: Option<&str>,
) -> Result<String, TaskCause> {
    if mount.options.iter().any(|option| option == "nocopy") {
        if key.is_empty() || subpath.is_some() {
            let message = "Podman supports `nocopy` only for a whole named volume".to_owned();
            return Err(TaskCause::Settings { path: mount.target.clone(), message });
        }
        let mode = if mount.read_only { "ro" } else { "rw" };
        return Ok(format!("--volume={}:{}:nocopy,{mode}", volume_name(spec, key), mount.target));
    }

    let mut fields = vec!["type=volume".to_owned(), field("target", &mount.target)];
    if !key.is_empty() {
        fields.push(field("source", &volume_name(spec, key)));
    }
    if let Some(subpath) = subpath {
        fields.push(field("volume-subpath", subpath));
    }
    if mount.read_only {
        fields.push("readonly".to_owned());
    }
    Ok(format!("--mount={}", fields.join(",")))
}

/// The bodies of `POST /volumes/create` for the task's named volumes. An existing volume stays unchanged.
pub(super) fn volume_requests(spec: &TaskSpec) -> Vec<Value> {
    let mut requests = Vec::new();
    for mount in &spec.service.mounts {
        let MountSource::Volume { name: key, .. } = &mount.source else { continue };
        if key.is_empty() {
            continue;
        }

        let mut request = json!({"Name": volume_name(spec, key)});
        if let Some(volume) = spec.volumes.get(key) {
            request["Driver"] = json!(volume.driver);
            request["DriverOpts"] = json!(volume.driver_options);
            request["Labels"] = json!(volume.labels);
        }
        for (label, value) in volume_labels(spec, key) {
            request["Labels"][label] = json!(value);
        }
        requests.push(request);
    }
    requests
}

fn source_of(spec: &TaskSpec, mount: &Mount) -> Option<String> {
    let is_pinned = spec.carried.contains_key(&mount.target);
    match &mount.source {
        MountSource::HostPath { path } if !is_pinned => Some(path.clone()),
        MountSource::HostPath { .. } | MountSource::Project { .. } | MountSource::Inline { .. } => {
            spec.carried.get(&mount.target).map(|path| path.to_string_lossy().into_owned())
        }
        // The engine gives volumes the shared label anyway, and `--volume` would drop their driver.
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    }
}

/// The engine creates a volume that is not there with these labels.
fn volume_fields(spec: &TaskSpec, key: &str, subpath: Option<&str>) -> Vec<String> {
    let mut fields = vec!["type=volume".to_owned()];
    let labels = spec.volumes.get(key).into_iter().flat_map(|volume| &volume.labels);
    fields.extend(labels.map(|(key, value)| field("volume-label", &format!("{key}={value}"))));
    if !key.is_empty() {
        fields.push(field("source", &volume_name(spec, key)));
        fields.extend(
            volume_labels(spec, key)
                .map(|(key, value)| field("volume-label", &format!("{key}={value}"))),
        );
    }
    if let Some(volume) = spec.volumes.get(key) {
        fields.extend(volume.driver.iter().map(|driver| field("volume-driver", driver)));
        let options = volume.driver_options.iter();
        fields.extend(options.map(|(key, value)| field("volume-opt", &format!("{key}={value}"))));
    }
    fields.extend(subpath.map(|subpath| field("volume-subpath", subpath)));
    fields
}

fn volume_labels(spec: &TaskSpec, key: &str) -> [(&'static str, String); 3] {
    [
        ("raptor.cluster", spec.cluster.to_string()),
        ("raptor.app", spec.id.app().to_owned()),
        ("raptor.volume", key.to_owned()),
    ]
}

fn secret_argument(spec: &TaskSpec, file: &str, secret: &SecretMount) -> Result<String, TaskCause> {
    let folder = spec.secrets.as_ref().ok_or_else(|| missing(&secret.target))?;
    let source = folder.join(file).to_string_lossy().into_owned();
    let (source, target) = (field("source", &source), field("target", &secret.target));
    Ok(format!("--mount=type=bind,{source},{target},readonly"))
}

/// Splits the variables into an environment file and those that it cannot hold.
fn environment(variables: &BTreeMap<String, String>) -> (String, Vec<(String, String)>) {
    let mut file = String::new();
    let mut others = Vec::new();
    for (name, value) in variables {
        let is_plain = !value.contains(['\n', '\r'])
            && !name.starts_with('#')
            && !name.contains(char::is_whitespace)
            && name.len() + value.len() < LINE_LENGTH_MAX;
        if is_plain {
            file.extend([name, "=", value, "\n"]);
        } else {
            others.push((name.clone(), value.clone()));
        }
    }
    (file, others)
}

/// How to find out whether the task is ready. `image` is the health check of its image.
pub(super) fn readiness(
    spec: &TaskSpec,
    image: Option<&raptor_model::service::Healthcheck>,
) -> Readiness {
    let own = &spec.service.healthcheck;
    let mut check = own.clone();
    if let (HealthTest::Default, Some(image)) = (&own.test, image) {
        check.test = image.test.clone();
        check.interval_ms = own.interval_ms.or(image.interval_ms);
        check.timeout_ms = own.timeout_ms.or(image.timeout_ms);
        check.retries = own.retries.or(image.retries);
        check.start_period_ms = own.start_period_ms.or(image.start_period_ms);
        check.start_interval_ms = own.start_interval_ms.or(image.start_interval_ms);
    }
    let mut ports = spec.service.readiness_ports().into_iter();
    Readiness { check, port: ports.next(), other_ports: ports.collect() }
}

#[cfg(test)]
mod tests;
