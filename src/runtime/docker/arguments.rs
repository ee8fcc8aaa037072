//! Builds the arguments of `docker create` for a task. The values of environment variables never
//! appear on the command line, and those of labels only if a label file cannot express them.

use std::collections::BTreeMap;
use std::io::Write as _;

use raptor_model::service::{
    HealthTest, Mount, MountSource, NetworkMode, NetworkSpec, RestartCondition, RestartPolicy,
    SecretMount,
};
use raptor_model::{AppName, ClusterId, NodeId, TaskSpec};
use raptor_sys::engine_profile::EngineProfile;
use raptor_sys::error::SystemError;
use raptor_sys::systemd::TASK_SLICE;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::docker::status::{
    CLOUD_METADATA_LABEL, FINGERPRINT_LABEL, NODE_LABEL, READINESS_LABEL, REVISION_LABEL,
    ReadinessCheck, TASK_LABEL, UNNAMED_VOLUMES_LABEL,
};
use crate::process::{declared_ports, missing_content_error};
use crate::{LEASE_MARKER, TaskErrorCause, network_name, volume_name};

/// The longest line that the Docker CLI can read from an environment or label file (Go's
/// `bufio.MaxScanTokenSize`).
const LINE_LENGTH_MAX: usize = 60 * 1024;
/// A directory that exists if Docker is installed as a snap, whose CLI cannot see the host's `/tmp`.
const DOCKER_SNAP_DIRECTORY: &str = "/var/snap/docker/common";
/// The log rotation options, which match the limits of the `process` runtime.
const LOG_OPTIONS: [&str; 2] = ["--log-opt=max-size=10m", "--log-opt=max-file=3"];

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ContainerArguments {
    /// All arguments after `docker run --detach` or `docker create`.
    pub(super) arguments: Vec<String>,
    /// The contents of the `--env-file`, which the Docker CLI reads from its standard input.
    pub(super) environment_file: String,
    /// The variables that an environment file cannot express. They are set in the Docker CLI's own
    /// environment.
    pub(super) environment: Vec<(String, String)>,
    /// The contents of a `--label-file` with the service's labels, for [`Self::write_label_file`].
    pub(super) label_file: String,
}

impl ContainerArguments {
    /// Writes the service's labels to a private temporary file, and adds that file to the
    /// arguments. The caller must keep the result until the container has been created.
    pub(super) fn write_label_file(&mut self) -> Result<Option<NamedTempFile>, SystemError> {
        if self.label_file.is_empty() {
            return Ok(None);
        }
        let failed = |error| SystemError::io("write labels to", std::env::temp_dir(), error);
        let file = NamedTempFile::new_in(DOCKER_SNAP_DIRECTORY).or_else(|_| NamedTempFile::new());
        let mut file = file.map_err(failed)?;
        file.write_all(self.label_file.as_bytes()).map_err(failed)?;
        self.arguments.insert(0, format!("--label-file={}", file.path().display()));
        Ok(Some(file))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AppNetwork {
    /// The network's key under `networks:` in the Compose file.
    pub(super) key: String,
    pub(super) name: String,
    pub(super) is_internal: bool,
    pub(super) labels: BTreeMap<String, String>,
}

/// Returns the name of a task's container. It includes the member's ID, because members may share
/// an engine.
pub(super) fn container_name(spec_id: &raptor_model::TaskId, node: &NodeId) -> String {
    format!("{spec_id}-{}", node.short())
}

pub(super) fn app_network(
    cluster: ClusterId,
    app: &AppName,
    networks: &BTreeMap<String, NetworkSpec>,
    key: &str,
) -> AppNetwork {
    AppNetwork {
        key: key.to_owned(),
        name: network_name(cluster, app, networks, key),
        is_internal: networks.get(key).is_some_and(|network| network.internal),
        labels: networks.get(key).map_or_default(|network| network.labels.clone()),
    }
}

/// Returns the networks that the task joins. The list is empty if the task has no network namespace
/// of its own.
pub(super) fn networks(spec: &TaskSpec) -> Vec<AppNetwork> {
    if spec.service.network_of.is_some() {
        return Vec::new();
    }
    let network = |key: &str| app_network(spec.cluster, spec.id.app(), &spec.networks, key);
    spec.service.network_keys().map(network).collect()
}

/// Returns the name and mount target of each external volume of the task. These volumes must
/// already exist.
pub(super) fn external_volumes(spec: &TaskSpec) -> Vec<(String, String)> {
    let mut volumes = Vec::new();
    for mount in &spec.service.mounts {
        if let MountSource::Volume { name, .. } = &mount.source
            && spec.volumes.get(name).is_some_and(|volume| volume.external)
        {
            volumes.push((volume_name(spec, name), mount.target.clone()));
        }
    }
    volumes
}

/// Returns the task's DNS aliases in the network with the Compose key `network`. A one-off task has
/// none.
pub(super) fn dns_aliases<'a>(spec: &'a TaskSpec, network: &str) -> Vec<&'a str> {
    if spec.id.is_one_off() {
        return Vec::new();
    }
    let service = [spec.id.service().as_str()].into_iter();
    service.chain(spec.service.aliases_in(network)).collect()
}

/// Builds the `docker create` arguments for a task. `readiness` is stored in a label of the
/// container.
pub(super) fn container_create_arguments(
    spec: &TaskSpec,
    image: &str,
    node: &NodeId,
    readiness: &ReadinessCheck,
    engine: EngineProfile,
) -> Result<ContainerArguments, TaskErrorCause> {
    let service = &spec.service;
    let mut arguments = vec![
        format!("--name={}", container_name(&spec.id, node)),
        "--pull=never".to_owned(),
        format!("--restart={}", restart(&service.restart)),
        // raptor runs health checks itself: they start sooner, and also work for images without a
        // shell.
        "--no-healthcheck".to_owned(),
        "--env-file=/dev/stdin".to_owned(),
    ];
    let (label_file, other_labels) = key_value_file(&service.labels);
    arguments.extend(other_labels.iter().map(|(key, value)| format!("--label={key}={value}")));
    // These override the labels above, and those in the label file.
    arguments.extend(own_labels(spec, node, readiness));
    if service.cloud_metadata {
        let names: Vec<String> = networks(spec).into_iter().map(|network| network.name).collect();
        arguments.push(format!("--label={CLOUD_METADATA_LABEL}={}", names.join(" ")));
    }

    arguments.extend(network_arguments(spec));
    arguments.extend(declared_ports(service).iter().map(|port| format!("--expose={port}")));
    if service.network_of.is_none() {
        arguments.extend(spec.hosts.iter().map(|(name, ip)| format!("--add-host={name}:{ip}")));
    }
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

    let (environment_file, environment) = key_value_file(&spec.environment);
    arguments.extend(environment.iter().map(|(name, _)| format!("--env={name}")));
    // The Compose file's own options come last, so that they override raptor's defaults.
    arguments.extend(service.engine_options.iter().cloned());

    let mut command = service.command.clone().unwrap_or_default();
    if let Some(entrypoint) = &service.entrypoint {
        // `--entrypoint` takes only one word, so the remaining words are prepended to the command.
        let (program, rest) = entrypoint
            .split_first()
            .map_or(("", &[][..]), |(program, rest)| (program.as_str(), rest));
        arguments.push(format!("--entrypoint={program}"));
        command.splice(0..0, rest.iter().cloned());
    }
    // Without `--`, an image that begins with a dash would be read as an option.
    arguments.extend(["--".to_owned(), image.to_owned()]);
    arguments.extend(command);
    Ok(ContainerArguments { arguments, environment_file, environment, label_file })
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

fn own_labels(spec: &TaskSpec, node: &NodeId, readiness: &ReadinessCheck) -> Vec<String> {
    // Serialisation cannot fail, because all fields are strings and numbers.
    let readiness = serde_json::to_string(readiness).unwrap_or_default();
    let own = [
        (TASK_LABEL, spec.id.to_string()),
        (NODE_LABEL, node.to_string()),
        (REVISION_LABEL, spec.revision.to_string()),
        (FINGERPRINT_LABEL, spec.fingerprint.to_string()),
        (READINESS_LABEL, readiness),
        (UNNAMED_VOLUMES_LABEL, json!(spec.unnamed_volumes).to_string()),
        ("raptor.cluster", spec.cluster.to_string()),
        ("raptor.app", spec.id.app().to_string()),
        ("raptor.service", spec.id.service().to_string()),
        ("raptor.slot", spec.id.slot().to_string()),
    ];
    own.map(|(key, value)| format!("--label={key}={value}")).into()
}

fn network_arguments(spec: &TaskSpec) -> Vec<String> {
    match spec.service.network_mode {
        NetworkMode::Host => vec!["--network=host".to_owned()],
        NetworkMode::None => vec!["--network=none".to_owned()],
        // The caller looks up the other service's container and adds `--network=container:NAME`.
        NetworkMode::App if spec.service.network_of.is_some() => Vec::new(),
        NetworkMode::App => {
            let first = networks(spec).into_iter().next();
            let Some(AppNetwork { name, key, .. }) = first else { return Vec::new() };
            let aliases =
                dns_aliases(spec, &key).into_iter().map(|alias| format!("--network-alias={alias}"));
            [format!("--network={name}")].into_iter().chain(aliases).collect()
        }
    }
}

/// Formats one `key=value` field of `--mount`, quoting it if necessary. The option is a line of CSV
/// (RFC 4180).
fn field(key: &str, value: &str) -> String {
    let text = format!("{key}={value}");
    if text.contains([',', '"', '\n']) {
        return format!("\"{}\"", text.replace('"', "\"\""));
    }
    text
}

/// Formats `FLAG=PATH:...:OPTIONS` from `parts`. This syntax has no quoting, so a path with a colon
/// is an error. The options come last, and may have colons, as a security context does.
fn colon_separated(flag: &str, parts: &[&str], mount: &Mount) -> Result<String, TaskErrorCause> {
    if let Some(path) = parts.iter().rev().skip(1).find(|path| path.contains(':')) {
        let message = format!(
            "this mount needs `{flag}`, which cannot have the colon in {path:?}: rename that path"
        );
        return Err(TaskErrorCause::Settings { path: mount.target.clone(), message });
    }
    Ok(format!("{flag}={}", parts.join(":")))
}

fn mount_argument(
    spec: &TaskSpec,
    mount: &Mount,
    engine: EngineProfile,
) -> Result<String, TaskErrorCause> {
    let mut fields = match &mount.source {
        MountSource::Volume { name, subpath } if engine.is_podman => {
            return podman_volume_argument(spec, mount, name, subpath.as_deref());
        }
        MountSource::Volume { name, subpath } => volume_fields(spec, name, subpath.as_deref()),
        MountSource::HostPath { .. }
        | MountSource::Project { .. }
        | MountSource::Inline { .. }
        | MountSource::Listed(_) => {
            let path =
                bind_source(spec, mount).ok_or_else(|| missing_content_error(&mount.target))?;
            vec!["type=bind".to_owned(), field("source", &path)]
        }
        // `--mount` does not support tmpfs options such as `exec`, so use `--tmpfs`.
        MountSource::Tmpfs { size_bytes, mode } if !mount.options.is_empty() => {
            let mut options = mount.options.clone();
            if *size_bytes > 0 {
                options.push(format!("size={size_bytes}"));
            }
            if *mode > 0 {
                options.push(format!("mode={mode:o}"));
            }
            if mount.read_only {
                options.push("ro".to_owned());
            }
            return colon_separated("--tmpfs", &[&mount.target, &options.join(",")], mount);
        }
        MountSource::Tmpfs { size_bytes, mode } => {
            let mut fields = vec!["type=tmpfs".to_owned()];
            if *size_bytes > 0 {
                fields.push(format!("tmpfs-size={size_bytes}"));
            }
            if *mode > 0 {
                fields.push(format!("tmpfs-mode={mode:o}"));
            }
            fields
        }
    };

    // Only `--volume`, not `--mount`, supports SELinux labels.
    let is_selinux = mount.options.iter().any(|option| ["z", "Z"].contains(&option.as_str()));
    // Relabel only raptor's own copies. Other paths belong to the user, and a new label could lock
    // out host processes.
    let is_own_copy =
        matches!(mount.source, MountSource::Project { .. } | MountSource::Inline { .. });
    let adds_label = engine.uses_selinux && is_own_copy && !is_selinux;
    if (is_selinux || adds_label)
        && let Some(source) = bind_source(spec, mount)
    {
        let mut options: Vec<&str> = mount.options.iter().map(String::as_str).collect();
        options.retain(|option| *option != "nocreate" && !option.contains('='));
        if adds_label {
            options.push("z");
        }
        if mount.read_only {
            options.push("ro");
        }
        return colon_separated("--volume", &[&source, &mount.target, &options.join(",")], mount);
    }

    fields.push(field("target", &mount.target));
    if mount.read_only {
        fields.push("readonly".to_owned());
    }
    for option in &mount.options {
        match option.as_str() {
            "nocopy" => fields.push("volume-nocopy".to_owned()),
            "shared" | "slave" | "private" | "rshared" | "rslave" | "rprivate" => {
                fields.push(format!("bind-propagation={option}"));
            }
            _ => {
                if let Some((key, value)) = option.split_once('=') {
                    fields.push(field(key, value));
                }
            }
        }
    }
    Ok(format!("--mount={}", fields.join(",")))
}

/// Returns the argument that mounts a volume under Podman, whose `--mount` rejects labels, drivers
/// and `nocopy`. Labels and drivers are set beforehand through [`volume_requests`].
fn podman_volume_argument(
    spec: &TaskSpec,
    mount: &Mount,
    key: &str,
    subpath: Option<&str>,
) -> Result<String, TaskErrorCause> {
    if mount.options.iter().any(|option| option == "nocopy") {
        if key.is_empty() || subpath.is_some() {
            let message = "Podman supports `nocopy` only for a whole named volume".to_owned();
            return Err(TaskErrorCause::Settings { path: mount.target.clone(), message });
        }
        let options = if mount.read_only { "nocopy,ro" } else { "nocopy,rw" };
        return colon_separated(
            "--volume",
            &[&volume_name(spec, key), &mount.target, options],
            mount,
        );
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

/// Returns the body of a `POST /volumes/create` request for each named volume of the task. The
/// engine leaves an existing volume unchanged.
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

/// Returns the host path of a bind mount, or `None` for other mounts and for files that have not
/// been provided.
fn bind_source(spec: &TaskSpec, mount: &Mount) -> Option<String> {
    let is_pinned = spec.carried.contains_key(&mount.target);
    match &mount.source {
        MountSource::HostPath { path } if !is_pinned => Some(path.clone()),
        MountSource::HostPath { .. }
        | MountSource::Project { .. }
        | MountSource::Inline { .. }
        | MountSource::Listed(_) => {
            spec.carried.get(&mount.target).map(|path| path.to_string_lossy().into_owned())
        }
        // The engine gives volumes the shared label anyway, and `--volume` would drop their driver.
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    }
}

/// Returns the `--mount` fields for a volume. If the volume is missing, the engine creates it with
/// these labels.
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
    if let Some(subpath) = subpath {
        fields.push(field("volume-subpath", subpath));
    }
    fields
}

fn volume_labels(spec: &TaskSpec, key: &str) -> [(&'static str, String); 3] {
    [
        ("raptor.cluster", spec.cluster.to_string()),
        ("raptor.app", spec.id.app().to_string()),
        ("raptor.volume", key.to_owned()),
    ]
}

fn secret_argument(
    spec: &TaskSpec,
    file: &str,
    secret: &SecretMount,
) -> Result<String, TaskErrorCause> {
    let directory = spec.secrets.as_ref().ok_or_else(|| missing_content_error(&secret.target))?;
    let source = directory.join(file).to_string_lossy().into_owned();
    let source = field("source", &source);
    let target = field("target", &secret.target);
    Ok(format!("--mount=type=bind,{source},{target},readonly"))
}

/// Returns the contents of an environment or label file for `variables`, and the entries that such
/// a file cannot express.
fn key_value_file(variables: &BTreeMap<String, String>) -> (String, Vec<(String, String)>) {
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

/// Returns the task's readiness check. The service's health check takes precedence over `image`,
/// the image's check.
pub(super) fn readiness_check(
    spec: &TaskSpec,
    image: Option<&raptor_model::service::Healthcheck>,
) -> ReadinessCheck {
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
    ReadinessCheck { check, port: ports.next(), other_ports: ports.collect() }
}

#[cfg(test)]
mod tests;
