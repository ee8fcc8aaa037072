//! What must run of an app: from its revisions and what people have set by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_model::service::{
    AppSpec, Dependency, DependencyCondition, FailureAction, HealthTest, Healthcheck,
    LifecycleCommand, Mount, MountSource, Placement, PublishedPort, Replicas, RestartCondition,
    RestartPolicy, Runtime, SECRET_REFERENCE, ServiceSpec, UpdateOrder, UpdatePolicy,
    paths_overlap,
};
use raptor_model::{AppRecord, Fingerprint, NodeId};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::services::copies::needs_lease;
use crate::services::plan::{Condition, HostResource, JobKind, Need, ServiceTarget};

/// Docker's defaults for a health check without numbers.
const INTERVAL_MS: u64 = 30_000;
const RETRIES: u32 = 3;

/// How long the first new task of an update is watched.
const MONITOR: Duration = Duration::from_secs(2);

/// How long a task without any check must run to be ready.
const SETTLING_TIME: Duration = Duration::from_secs(1);

const FINGERPRINT_DIGITS: usize = 16;

/// The app as it runs: each command that must run before a service is a service that runs once.
pub fn with_jobs(spec: &AppSpec) -> AppSpec {
    let mut spec = spec.clone();
    let mut jobs = BTreeMap::new();
    for (name, service) in &mut spec.services {
        let needs = service.depends_on.clone();
        let mut last = None;
        for (index, command) in std::mem::take(&mut service.pre_start).iter().enumerate() {
            let job = format!("{name}.pre-start-{}", index + 1);
            let mut task = job_of(service, command);
            task.depends_on.clone_from(&needs);
            task.depends_on.extend(last.replace(job.clone()).map(completed));
            jobs.insert(job, task);
        }
        service.depends_on.extend(last.map(completed));
    }
    spec.services.extend(jobs);
    spec
}

fn completed(job: String) -> (String, Dependency) {
    let condition = DependencyCondition::CompletedSuccessfully;
    (job, Dependency { condition, ..Dependency::default() })
}

/// True for a service that [`with_jobs`] has added.
pub fn is_pre_start(service: &str) -> bool {
    service.contains(".pre-start-")
}

/// The service of the file for which this one runs: itself, unless [`is_pre_start`].
pub fn owning_service(service: &str) -> &str {
    service.split_once(".pre-start-").map_or(service, |(owner, _)| owner)
}

/// None for a server. `spec` has passed [`with_jobs`].
pub fn job_kind(app: &AppRecord, spec: &AppSpec, name: &str) -> Option<JobKind> {
    let dependents: Vec<&Dependency> =
        spec.services.values().filter_map(|other| other.depends_on.get(name)).collect();
    classify_job(app, name, spec.services.get(name)?, &dependents)
}

/// `dependents` are the dependencies of other services on this service.
fn classify_job(
    app: &AppRecord,
    name: &str,
    service: &ServiceSpec,
    dependents: &[&Dependency],
) -> Option<JobKind> {
    let is_awaited = dependents
        .iter()
        .any(|dependency| dependency.condition == DependencyCondition::CompletedSuccessfully);
    if is_awaited {
        return Some(JobKind::Awaited);
    }
    if service.schedule.is_some() {
        return Some(JobKind::Scheduled);
    }
    (app.observed.observed_jobs.contains_key(name) && may_be_job(app, name, service))
        .then_some(JobKind::Observed)
}

/// A server whose ports the file does not name also ends with status 0 when somebody stops it.
fn may_be_job(app: &AppRecord, name: &str, service: &ServiceSpec) -> bool {
    !is_server(service) && !has_listened(app, name, service)
}

/// Identifies what a service does across its images. None for one that has ports or is always restarted,
/// which is a server whatever its program does.
pub fn command_hash(service: &ServiceSpec) -> Option<String> {
    (!is_server(service)).then(|| digest(&json!([service.entrypoint, service.command])))
}

fn is_server(service: &ServiceSpec) -> bool {
    has_ports(service) || service.restart.condition == RestartCondition::Always
}

fn has_listened(app: &AppRecord, name: &str, service: &ServiceSpec) -> bool {
    app.observed.servers.get(name).is_some_and(|hash| command_hash(service).as_ref() == Some(hash))
}

fn has_ports(service: &ServiceSpec) -> bool {
    !service.ports.is_empty() || !service.expose.is_empty()
}

fn job_of(service: &ServiceSpec, command: &LifecycleCommand) -> ServiceSpec {
    let mut job = service.clone();
    if let (Runtime::Docker { image, .. }, Some(other)) = (&mut job.runtime, &command.image) {
        image.clone_from(other);
    }
    if !command.command.is_empty() {
        job.command = Some(command.command.clone());
    }
    job.environment.extend(command.environment.clone());
    job.engine_options.extend(command.engine_options.clone());
    job.ports.clear();
    job.hash_key = None;
    job.schedule = None;
    job.expose.clear();
    job.aliases.clear();
    job.network_aliases.clear();
    job.post_start.clear();
    job.pre_stop.clear();
    job.replicas = Replicas::Count(1);
    job.healthcheck = Healthcheck { test: HealthTest::Disabled, ..Healthcheck::default() };
    job.restart = RestartPolicy { condition: RestartCondition::Never, ..RestartPolicy::default() };
    job
}

/// What the planner must reach for one revision. `secret_version` names the current value of a secret: a new
/// one restarts the tasks that use it.
pub fn targets(
    app: &AppRecord,
    spec: &AppSpec,
    secret_version: &dyn Fn(&str) -> String,
) -> BTreeMap<String, ServiceTarget> {
    let mut dependents_by_service: BTreeMap<&String, Vec<&Dependency>> = BTreeMap::new();
    for (name, dependency) in spec.services.values().flat_map(|service| &service.depends_on) {
        dependents_by_service.entry(name).or_default().push(dependency);
    }

    let target = |(name, service): (&String, &ServiceSpec)| {
        let dependents = dependents_by_service.get(name).map_or(&[][..], Vec::as_slice);
        let unnamed = unnamed_volumes(app, name, service);
        let target = ServiceTarget {
            replicas: replicas(app, name, service),
            is_global: service.replicas == Replicas::Global,
            needs_docker: matches!(service.runtime, Runtime::Docker { .. }),
            plugin: service.plugin.clone(),
            has_ports: has_ports(service) || has_listened(app, name, service),
            placement: service.placement.clone(),
            reserved_memory_bytes: service.reserved_memory_bytes,
            fingerprint: fingerprint(app, spec, name, secret_version),
            parallelism: service.update.parallelism,
            is_stop_first: stops_first(app, name, service),
            holds: holds(spec, name, service),
            binds: binds(app, spec, name, service),
            beside: service.network_of.clone(),
            needs: needs(spec, service),
            ready_timeout: ready_timeout(&service.healthcheck),
            monitor: monitor_time(service),
            delay: Duration::from_millis(service.update.delay_ms).max(settling_time(service)),
            on_failure: failure_action(service, dependents),
            has_data: service.has_local_data() || !unnamed.is_empty(),
            has_healthcheck: service.has_healthcheck(),
            slot_binds: unnamed,
            lacking: lacking(app, service),
            moved_to: app.intent.moved.get(name).copied(),
            job: classify_job(app, name, service, dependents),
            may_be_job: may_be_job(app, name, service),
        };
        (name.clone(), target)
    };
    spec.services.iter().map(target).collect()
}

/// Returns true if an old task of the service must stop before its successor starts.
pub fn stops_first(app: &AppRecord, name: &str, service: &ServiceSpec) -> bool {
    service.update_order() == UpdateOrder::StopFirst
        || (service.update.order.is_none() && !unnamed_volumes(app, name, service).is_empty())
}

/// The recorded unnamed volumes of each slot, but for those that another mount has replaced.
fn unnamed_volumes(
    app: &AppRecord,
    name: &str,
    service: &ServiceSpec,
) -> BTreeMap<u32, BTreeSet<HostResource>> {
    let is_unnamed = |mount: &Mount| {
        matches!(mount.source, MountSource::Volume { .. }) && mount.volume().is_none()
    };
    let mut slots: BTreeMap<u32, BTreeSet<HostResource>> = BTreeMap::new();
    // A `pre_start` command prepares the volumes of its service's first replica.
    let owner = owning_service(name);
    for (key, volume) in
        app.ownership.unnamed_volumes.iter().filter(|(_, volume)| volume.service == owner)
    {
        let mount = service.mounts.iter().find(|mount| mount.target == volume.target);
        if mount.is_none_or(is_unnamed) {
            slots.entry(volume.slot).or_default().insert(HostResource::Volume(key.clone()));
        }
    }
    slots
}

fn lacking(app: &AppRecord, service: &ServiceSpec) -> BTreeSet<NodeId> {
    let paths = service.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::HostPath { path } => app.ownership.host_paths.get(path),
        _ => None,
    });
    paths.flat_map(|path| &path.lacking).copied().collect()
}

/// A service that others need only with `required: false` fails no deploy, as under Compose.
fn failure_action(service: &ServiceSpec, dependents: &[&Dependency]) -> FailureAction {
    let is_optional = !dependents.is_empty() && dependents.iter().all(|need| !need.required);
    match service.update.failure_action {
        FailureAction::Rollback if is_optional => FailureAction::Continue,
        action => action,
    }
}

/// A number set by hand counts more than the file's. `deploy` removes it if the file has one.
fn replicas(app: &AppRecord, name: &str, service: &ServiceSpec) -> u32 {
    if app.is_stopped(name) {
        return 0;
    }
    let in_file = match service.replicas {
        Replicas::Count(count) => count,
        Replicas::Unset | Replicas::Global => 1,
    };
    app.intent.scale.get(name).copied().unwrap_or(in_file)
}

/// Identifies what a task runs. It leaves out what can change while the task runs.
pub fn fingerprint(
    app: &AppRecord,
    spec: &AppSpec,
    name: &str,
    secret_version: &dyn Fn(&str) -> String,
) -> Fingerprint {
    let restarted_with =
        spec.services.get(name).into_iter().flat_map(|service| &service.depends_on);
    let restarted_with = restarted_with.filter(|(_, dependency)| dependency.restart);
    let names = std::iter::once(name).chain(restarted_with.map(|(other, _)| other.as_str()));
    let contents: Vec<Value> = names.map(|name| content(app, spec, name, secret_version)).collect();
    digest(&Value::from(contents)).into()
}

/// Returns the secrets whose versions are part of the service's [`fingerprint`].
pub fn versioned_secrets(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    let mounted = service.secrets.iter().map(|mount| mount.secret.as_str());
    let referenced =
        service.environment.values().filter_map(|value| value.strip_prefix(SECRET_REFERENCE));
    mounted.chain(referenced)
}

fn digest(value: &Value) -> String {
    let mut digits = HEXLOWER.encode(&Sha256::digest(value.to_string().as_bytes()));
    digits.truncate(FINGERPRINT_DIGITS);
    digits
}

fn content(
    app: &AppRecord,
    spec: &AppSpec,
    name: &str,
    secret_version: &dyn Fn(&str) -> String,
) -> Value {
    let Some(service) = spec.services.get(name) else { return Value::Null };
    let mut task = service.clone();
    task.replicas = Replicas::default();
    task.placement = Placement::default();
    task.update = UpdatePolicy::default();
    task.depends_on.clear();
    task.schedule = None;
    task.hash_key = None;
    task.reserved_memory_bytes = 0;
    for port in &mut task.ports {
        *port = PublishedPort {
            target: port.target,
            protocol: port.protocol,
            proxy_protocol: port.proxy_protocol,
            ..PublishedPort::default()
        };
    }
    // A task does not notice another route to a port that it has.
    task.ports.dedup();
    let volumes: Vec<_> = service
        .mounts
        .iter()
        .filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => spec.volumes.get(name).cloned(),
            _ => None,
        })
        .collect();
    let networks: Vec<_> = service.networks.iter().map(|name| spec.networks.get(name)).collect();
    let secrets: BTreeMap<&str, String> =
        versioned_secrets(service).map(|secret| (secret, secret_version(secret))).collect();
    let content = json!([task, volumes, networks, secrets, app.intent.restarts.get(name)]);
    // A fence knows a task by what it was started with.
    if needs_lease(spec, service) { json!([content, "lease"]) } else { content }
}

/// What binds a service to one member. A path that it only reads binds it to the written ones that it
/// overlaps. It is no key itself: a recorded path counts as written.
fn binds(
    app: &AppRecord,
    spec: &AppSpec,
    name: &str,
    service: &ServiceSpec,
) -> BTreeSet<HostResource> {
    let mut binds = holds(spec, name, service);
    binds
        .retain(|resource| !matches!(resource, HostResource::Port(_) | HostResource::UnknownPorts));
    for mount in service.mounts.iter().filter(|mount| !mount.is_local_data()) {
        match mounted_data(spec, mount) {
            Some(HostResource::Folder(path)) => {
                let now = spec.services.values().flat_map(|other| written_keys(spec, other));
                // Who has an absolute path that nobody writes, each deploy asks anew.
                let earlier =
                    app.ownership.volumes.keys().filter(|key| key.starts_with('.')).cloned();
                let written = now.chain(earlier).filter(|key| paths_overlap(key, &path));
                binds.extend(written.map(HostResource::Folder));
            }
            volume => binds.extend(volume),
        }
    }
    binds
}

/// The named volume, or the path on a member, to which a mount leads.
pub(super) fn mounted_data(spec: &AppSpec, mount: &Mount) -> Option<HostResource> {
    match &mount.source {
        MountSource::HostPath { path } | MountSource::Project { path, is_written: true, .. } => {
            Some(HostResource::Folder(path.clone()))
        }
        _ => mount.volume().map(|key| HostResource::Volume(volume_name(spec, key))),
    }
}

/// The keys of the named volumes and the paths that a service writes.
pub(super) fn written_keys(spec: &AppSpec, service: &ServiceSpec) -> Vec<String> {
    let mounts = service.mounts.iter().filter(|mount| mount.is_local_data());
    mounts.filter_map(|mount| Some(mounted_data(spec, mount)?.key())).collect()
}

/// The data that a task writes, and the ports on which it listens itself.
fn holds(spec: &AppSpec, name: &str, service: &ServiceSpec) -> BTreeSet<HostResource> {
    let data = service.mounts.iter().filter(|mount| mount.is_local_data());
    let data = data.filter_map(|mount| mounted_data(spec, mount));
    let ports = service.ports.iter().map(|port| port.target).chain(service.expose.iter().copied());
    let ports = ports.filter(|_| service.owns_host_port()).map(HostResource::Port);
    let exclusive = service.exclusive.then(|| HostResource::Exclusive(name.to_owned()));
    let has_unknown_ports = service.may_open_host_ports() && !service.owns_host_port();
    let unknown = has_unknown_ports.then_some(HostResource::UnknownPorts);
    data.chain(ports).chain(unknown).chain(exclusive).collect()
}

pub fn volume_name(spec: &AppSpec, key: &str) -> String {
    let own = spec.volumes.get(key).and_then(|volume| volume.name.clone());
    own.unwrap_or_else(|| format!("{}_{key}", spec.name))
}

fn needs(spec: &AppSpec, service: &ServiceSpec) -> Vec<Need> {
    let known = service.depends_on.iter().filter(|(name, _)| spec.services.contains_key(*name));
    let need = |(name, dependency): (&String, &Dependency)| Need {
        service: name.clone(),
        condition: match dependency.condition {
            DependencyCondition::Started => Condition::Started,
            DependencyCondition::Healthy => Condition::Ready,
            DependencyCondition::CompletedSuccessfully => Condition::Completed,
        },
        is_required: dependency.required,
    };
    known.map(need).collect()
}

/// Without a port or a check, a task is ready as soon as it runs. One that fails at once is not.
fn settling_time(service: &ServiceSpec) -> Duration {
    let is_checked = match service.healthcheck.test {
        HealthTest::Default | HealthTest::Disabled => service.readiness_port().is_some(),
        _ => true,
    };
    if is_checked { Duration::ZERO } else { SETTLING_TIME }
}

/// For how long a new task must stay ready until it counts as working.
pub fn watch_time(service: &ServiceSpec) -> Duration {
    monitor_time(service).max(settling_time(service))
}

fn monitor_time(service: &ServiceSpec) -> Duration {
    service.update.monitor_ms.map_or(MONITOR, Duration::from_millis)
}

/// When Docker would call a task unhealthy.
fn ready_timeout(check: &Healthcheck) -> Duration {
    let tries = u64::from(check.retries.unwrap_or(RETRIES).max(1));
    let interval = check.interval_ms.unwrap_or(INTERVAL_MS);
    let start = check.start_period_ms.unwrap_or_default();
    Duration::from_millis(start.saturating_add(interval.saturating_mul(tries)).max(1_000))
}
