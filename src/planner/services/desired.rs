//! What must run of an app: from its revisions and what people have set by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_model::service::{
    AppSpec, Dependency, DependencyCondition, HealthTest, Healthcheck, LifecycleCommand, Mount,
    MountSource, Placement, Replicas, RestartCondition, RestartPolicy, Runtime, SECRET_REFERENCE,
    ServiceSpec, UpdateOrder, UpdatePolicy, VolumeSpec,
};
use raptor_model::{AppRecord, Fingerprint};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::services::plan::{Condition, HostResource, Need, ServiceTarget};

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
pub fn is_job(service: &str) -> bool {
    service.contains(".pre-start-")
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
    job.expose.clear();
    job.aliases.clear();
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
    let target = |(name, service): (&String, &ServiceSpec)| {
        let target = ServiceTarget {
            replicas: replicas(app, name, service),
            is_global: service.replicas == Replicas::Global,
            needs_docker: matches!(service.runtime, Runtime::Docker { .. }),
            has_ports: !service.ports.is_empty() || !service.expose.is_empty(),
            placement: service.placement.clone(),
            reserved_memory_bytes: service.reserved_memory_bytes,
            fingerprint: fingerprint(app, spec, name, secret_version),
            parallelism: service.update.parallelism,
            is_stop_first: service.update_order() == UpdateOrder::StopFirst,
            holds: holds(spec, name, service),
            binds: binds(spec, name, service),
            beside: service.network_of.clone(),
            needs: needs(spec, service),
            ready_timeout: ready_timeout(&service.healthcheck),
            monitor: service.update.monitor_ms.map_or(MONITOR, Duration::from_millis),
            delay: Duration::from_millis(service.update.delay_ms).max(settling_time(service)),
            on_failure: service.update.failure_action,
        };
        (name.clone(), target)
    };
    spec.services.iter().map(target).collect()
}

/// A number set by hand counts more than the file's. `deploy` removes it if the file has one.
fn replicas(app: &AppRecord, name: &str, service: &ServiceSpec) -> u32 {
    if app.stopped.get(name) == Some(&true) {
        return 0;
    }
    let in_file = match service.replicas {
        Replicas::Count(count) => count,
        Replicas::Unset | Replicas::Global => 1,
    };
    app.scale.get(name).copied().unwrap_or(in_file)
}

/// Identifies what a task runs. It leaves out what can change while the task runs.
fn fingerprint(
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
    let mut digits = HEXLOWER.encode(&Sha256::digest(Value::from(contents).to_string().as_bytes()));
    digits.truncate(FINGERPRINT_DIGITS);
    digits.into()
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
        (port.host_ip, port.published, port.http) = (None, None, None);
    }
    let volumes: Vec<_> = service
        .mounts
        .iter()
        .filter_map(|mount| match &mount.source {
            MountSource::Volume { name, .. } => spec.volumes.get(name).cloned(),
            _ => None,
        })
        // What a volume began with changes no task.
        .map(|volume| VolumeSpec { initial_files: Vec::new(), owner: None, ..volume })
        .collect();
    let networks: Vec<_> = service.networks.iter().map(|name| spec.networks.get(name)).collect();
    let references = service.environment.values();
    let secrets = service.secrets.iter().map(|mount| mount.secret.as_str());
    let secrets =
        secrets.chain(references.filter_map(|value| value.strip_prefix(SECRET_REFERENCE)));
    let secrets: BTreeMap<&str, String> =
        secrets.map(|secret| (secret, secret_version(secret))).collect();
    json!([task, volumes, networks, secrets, app.restarts.get(name)])
}

/// What binds a service to one member. A volume that it only reads does so, too.
fn binds(spec: &AppSpec, name: &str, service: &ServiceSpec) -> BTreeSet<HostResource> {
    let read = service.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Volume { name, .. } if !name.is_empty() => {
            Some(HostResource::Volume(volume_name(spec, name)))
        }
        _ => None,
    });
    let written = holds(spec, name, service);
    written
        .into_iter()
        .filter(|resource| !matches!(resource, HostResource::Port(_)))
        .chain(read)
        .collect()
}

/// The data that a task writes, and the ports on which it listens itself.
fn holds(spec: &AppSpec, name: &str, service: &ServiceSpec) -> BTreeSet<HostResource> {
    let data = service.mounts.iter().filter(|mount| mount.is_local_data());
    let data = data.filter_map(|Mount { source, .. }| match source {
        MountSource::Volume { name, .. } => Some(HostResource::Volume(volume_name(spec, name))),
        MountSource::HostPath { path } => Some(HostResource::Folder(path.clone())),
        _ => None,
    });
    let ports = service.ports.iter().map(|port| port.target).chain(service.expose.iter().copied());
    let ports = ports.filter(|_| service.owns_host_port()).map(HostResource::Port);
    let exclusive = service.exclusive.then(|| HostResource::Exclusive(name.to_owned()));
    data.chain(ports).chain(exclusive).collect()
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

/// When Docker would call a task unhealthy.
fn ready_timeout(check: &Healthcheck) -> Duration {
    let tries = u64::from(check.retries.unwrap_or(RETRIES).max(1));
    let interval = check.interval_ms.unwrap_or(INTERVAL_MS);
    let start = check.start_period_ms.unwrap_or_default();
    Duration::from_millis(start.saturating_add(interval.saturating_mul(tries)).max(1_000))
}
