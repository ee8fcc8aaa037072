//! Derives the desired state of an app's services from its revisions and from what users have set
//! by hand.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_model::limits::{REPLICAS_MAX, ReplicaLimitError, check_replicas};
use raptor_model::service::{
    AppSpec, Dependency, DependencyCondition, FailureAction, HealthTest, Healthcheck,
    LifecycleCommand, Mount, MountSource, Placement, PublishedPort, Replicas, RestartCondition,
    RestartPolicy, Runtime, SECRET_REFERENCE, ServiceSpec, UpdateOrder, UpdatePolicy,
};
use raptor_model::{AppRecord, DataKey, Fingerprint, NodeId, ServiceName};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::services::failover::needs_lease;
use crate::services::host_directories::{has_owner, is_managed};
use crate::services::plan::{
    Condition, HostResource, JobKind, ServiceDependency, ServiceTarget, VolumesFrom,
};

/// Docker's default interval between two health checks.
const DEFAULT_CHECK_INTERVAL_MS: u64 = 30_000;

/// Docker's default number of failed health checks after which a container is unhealthy.
const DEFAULT_CHECK_RETRIES: u32 = 3;

/// How long the first new task of a rolling update is monitored, unless the Compose file sets
/// `monitor`.
const DEFAULT_MONITOR: Duration = Duration::from_secs(2);

/// How long a task without any check must run to be ready.
const SETTLING_TIME: Duration = Duration::from_secs(1);

const FINGERPRINT_DIGITS: usize = 16;

/// Returns `spec` with each `pre_start` command turned into a job on which its service depends.
pub fn with_pre_start_jobs(spec: &AppSpec) -> AppSpec {
    let services = &spec.services;
    let mut spec = spec.clone();
    let mut jobs = BTreeMap::new();
    for (name, service) in &mut spec.services {
        let needs = service.depends_on.clone();
        let mut last = None;
        for (index, command) in std::mem::take(&mut service.pre_start).iter().enumerate() {
            let job = ServiceName::from(format!("{name}.pre-start-{}", index + 1));
            let mut task = pre_start_job(service, command);
            if task.images().next() != service.images().next() {
                inherit_architectures(&mut task, services);
            }
            task.depends_on.clone_from(&needs);
            if let Some(previous) = last.replace(job.clone()) {
                task.depends_on.insert(previous, completion_dependency());
            }
            jobs.insert(job, task);
        }
        if let Some(last) = last {
            service.depends_on.insert(last, completion_dependency());
        }
    }
    spec.services.extend(jobs);
    spec
}

fn completion_dependency() -> Dependency {
    let condition = DependencyCondition::CompletedSuccessfully;
    Dependency { condition, ..Dependency::default() }
}

/// Returns whether `service` names a job that [`with_pre_start_jobs`] has made from a `pre_start`
/// command.
pub fn is_pre_start(service: &ServiceName) -> bool {
    service.contains(".pre-start-")
}

/// Returns the service to which a `pre_start` job belongs, such as `db` for `db.pre-start-1`.
///
/// Any other name is returned unchanged.
pub fn owning_service(service: &ServiceName) -> ServiceName {
    service.split_once(".pre-start-").map_or(service.as_str(), |(owner, _)| owner).into()
}

/// Returns why the service `name` is a job, or `None` if it is a long-running server or does not
/// exist.
///
/// `spec` must be the result of [`with_pre_start_jobs`].
pub fn job_kind(app: &AppRecord, spec: &AppSpec, name: &ServiceName) -> Option<JobKind> {
    let dependents: Vec<&Dependency> =
        spec.services.values().filter_map(|other| other.depends_on.get(name)).collect();
    classify_job(app, name, spec.services.get(name)?, &dependents)
}

/// Returns why `service` is a job, or `None` for a server. `dependents` are other services'
/// dependencies on it.
fn classify_job(
    app: &AppRecord,
    name: &ServiceName,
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
    if service.is_job {
        return Some(JobKind::Awaited);
    }
    if app.observed.observed_jobs.contains_key(name) && may_be_job(app, name, service) {
        return Some(JobKind::Observed);
    }
    None
}

/// Returns whether `service` would be treated as a job if its tasks exited with status 0.
///
/// A service that has listened on a port is a server, even if the Compose file names no ports. Such
/// a server also exits with status 0 when somebody stops it.
fn may_be_job(app: &AppRecord, name: &ServiceName, service: &ServiceSpec) -> bool {
    !is_server(service) && !has_listened(app, name, service)
}

/// Returns a hash of the entrypoint and command of `service`, which identifies what it does across
/// images.
///
/// Returns `None` for a service that has ports or is always restarted, because that is a server
/// whatever it runs.
pub fn command_hash(service: &ServiceSpec) -> Option<String> {
    if is_server(service) {
        return None;
    }
    Some(digest(&json!([service.entrypoint, service.command])))
}

fn is_server(service: &ServiceSpec) -> bool {
    has_ports(service) || service.restart.condition == RestartCondition::Always
}

/// Returns whether a task with the same command has been seen listening on a port.
fn has_listened(app: &AppRecord, name: &ServiceName, service: &ServiceSpec) -> bool {
    app.observed.servers.get(name).is_some_and(|hash| command_hash(service).as_ref() == Some(hash))
}

fn has_ports(service: &ServiceSpec) -> bool {
    !service.ports.is_empty() || !service.expose.is_empty()
}

/// Builds the job that runs a `pre_start` command of `service` once, with the service's mounts but
/// without its ports.
fn pre_start_job(service: &ServiceSpec, command: &LifecycleCommand) -> ServiceSpec {
    let mut job = service.clone();
    if let (Runtime::Docker { image, pull }, Some(other)) = (&mut job.runtime, &command.image) {
        if image != other {
            job.other_images.clear();
        }
        image.clone_from(other);
        *pull = command.pull.unwrap_or(*pull);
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

/// Gives a `pre_start` `job` that runs the built image of one of `services` the other images of that
/// build, and keeps the job on members that have one of their architectures.
fn inherit_architectures(job: &mut ServiceSpec, services: &BTreeMap<ServiceName, ServiceSpec>) {
    let image = job.images().next();
    let mut built = services.values().filter(|service| service.build.is_some());
    let Some(source) = built.find(|service| service.images().next() == image) else { return };

    job.other_images.clone_from(&source.other_images);
    let allowed = &job.placement.architectures;
    let available = &source.placement.architectures;
    if available.is_empty() {
        return;
    }
    let common: BTreeSet<String> = allowed.intersection(available).cloned().collect();
    // An empty set would allow every architecture.
    job.placement.architectures = if common.is_empty() { available.clone() } else { common };
}

/// Returns the desired state of each service of the revision `spec`, by service name.
///
/// `secret_version` identifies the current value of a secret. A new version restarts the tasks that
/// use the secret.
pub fn service_targets(
    app: &AppRecord,
    spec: &AppSpec,
    secret_version: &dyn Fn(&str) -> String,
) -> BTreeMap<ServiceName, ServiceTarget> {
    let mut dependents_by_service: BTreeMap<&ServiceName, Vec<&Dependency>> = BTreeMap::new();
    for (name, dependency) in spec.services.values().flat_map(|service| &service.depends_on) {
        dependents_by_service.entry(name).or_default().push(dependency);
    }

    let excess = unaccepted_excess(app, spec);
    let mut targets = BTreeMap::new();
    for (name, service) in &spec.services {
        let dependents = dependents_by_service.get(name).map_or(&[][..], Vec::as_slice);
        let unnamed = unnamed_volumes(app, name, service);
        let own_excess = excess.as_ref().filter(|excess| excess.service() == name);
        let target = ServiceTarget {
            replicas: if excess.is_some() { 0 } else { replicas(app, name, service) },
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
            network_of: service.network_of.clone(),
            needs: needs(spec, service),
            ready_timeout: ready_timeout(&service.healthcheck),
            monitor: monitor_time(service),
            delay: Duration::from_millis(service.update.delay_ms).max(settling_time(service)),
            stop_grace: Duration::from_millis(service.stop_grace_ms.unwrap_or(0)),
            on_failure: failure_action(service, dependents),
            has_data: service.has_local_data() || !unnamed.is_empty(),
            has_healthcheck: service.has_healthcheck(),
            slot_binds: unnamed,
            members_lacking_paths: members_lacking_paths(app, service),
            moved_to: app.intent.moved.get(name).copied(),
            job: classify_job(app, name, service, dependents),
            may_be_job: may_be_job(app, name, service),
            volumes_from: volumes_from(service),
            defect: own_excess.map(ToString::to_string).or_else(|| unshared_volume(app, service)),
        };
        targets.insert(name.clone(), target);
    }
    targets
}

/// Returns how the stored revision `spec` exceeds the limits on replicas. Such a revision gets no
/// tasks, and its deploy fails.
///
/// Returns `None` if the app has already become ready with the same excess, so that it keeps
/// running.
fn unaccepted_excess(app: &AppRecord, spec: &AppSpec) -> Option<ReplicaLimitError> {
    let excess_of = |spec: &AppSpec| {
        check_replicas(spec.services.iter().filter(|(name, _)| !is_pre_start(name))).err()
    };
    let last_good = app.last_good.as_ref().and_then(|revision| app.spec(revision));
    excess_of(spec).filter(|excess| last_good.and_then(excess_of).as_ref() != Some(excess))
}

/// Describes a volume that `service` expects through `volumes_from`, but does not get: a `VOLUME`
/// of the other service's image. Such a volume is known once that service has started.
fn unshared_volume(app: &AppRecord, service: &ServiceSpec) -> Option<String> {
    let expected = volumes_from(service)?;
    let mut recorded = app.ownership.unnamed_volumes.values();
    recorded.find_map(|volume| expected.explain_lack(&volume.service, &volume.target))
}

fn volumes_from(service: &ServiceSpec) -> Option<VolumesFrom> {
    if service.volumes_from.is_empty() {
        return None;
    }
    let mounted_paths = service.mounts.iter().map(|mount| mount.target.clone()).collect();
    Some(VolumesFrom { services: service.volumes_from.clone(), mounted_paths })
}

/// Returns true if an old task of the service must stop before its successor starts.
pub fn stops_first(app: &AppRecord, name: &ServiceName, service: &ServiceSpec) -> bool {
    service.update_order() == UpdateOrder::StopFirst
        || (service.update.order.is_none() && !unnamed_volumes(app, name, service).is_empty())
}

/// Returns the recorded unnamed volumes of a service, by replica number. A volume is left out if
/// the service now mounts something else at its path.
fn unnamed_volumes(
    app: &AppRecord,
    name: &ServiceName,
    service: &ServiceSpec,
) -> BTreeMap<u32, BTreeSet<DataKey>> {
    let is_unnamed = |mount: &Mount| {
        matches!(mount.source, MountSource::Volume { .. }) && mount.volume().is_none()
    };
    let mut slots: BTreeMap<u32, BTreeSet<DataKey>> = BTreeMap::new();
    // A `pre_start` command prepares the volumes of its service's first replica.
    let owner = owning_service(name);
    for (key, volume) in
        app.ownership.unnamed_volumes.iter().filter(|(_, volume)| volume.service == owner)
    {
        let mount = service.mounts.iter().find(|mount| mount.target == volume.target);
        if mount.is_none_or(is_unnamed) {
            slots.entry(volume.slot).or_default().insert(DataKey::Volume(key.clone()));
        }
    }
    slots
}

/// Returns the members that lack an absolute path which `service` mounts. A host directory with an
/// owner does not count, because raptor can bring it to any member.
fn members_lacking_paths(app: &AppRecord, service: &ServiceSpec) -> BTreeSet<NodeId> {
    let paths = service.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::HostPath { path } if !has_owner(app, path) => {
            app.ownership.host_paths.get(path)
        }
        _ => None,
    });
    paths.flat_map(|path| &path.lacking).copied().collect()
}

/// Returns what happens if an update of `service` fails.
///
/// As in Compose, a service on which others depend only with `required: false` does not fail a
/// deploy.
fn failure_action(service: &ServiceSpec, dependents: &[&Dependency]) -> FailureAction {
    let is_optional = !dependents.is_empty() && dependents.iter().all(|need| !need.required);
    match service.update.failure_action {
        FailureAction::Rollback if is_optional => FailureAction::Continue,
        action => action,
    }
}

/// Returns the number of tasks that a service must have.
fn replicas(app: &AppRecord, name: &ServiceName, service: &ServiceSpec) -> u32 {
    if app.is_stopped(name) { 0 } else { configured_replicas(app, name, service) }
}

/// Returns whether the Compose file or `service scale` sets the service `name` to zero replicas.
/// Stopping a service does not change this.
pub fn is_scaled_to_zero(app: &AppRecord, name: &ServiceName) -> bool {
    let service = app.active_specs().find_map(|spec| spec.services.get(name));
    service.is_some_and(|service| configured_replicas(app, name, service) == 0)
}

/// Returns the number of tasks that a service has while it is not stopped.
///
/// A number from `service scale` overrides the Compose file. `deploy` removes that number if the
/// file has one.
fn configured_replicas(app: &AppRecord, name: &ServiceName, service: &ServiceSpec) -> u32 {
    let in_file = match service.replicas {
        Replicas::Count(count) => count,
        Replicas::Unset | Replicas::Global => 1,
    };
    // The planner allocates memory for each replica, so no stored number may exceed the limit.
    let scaled = app.scale.get(name).copied().filter(|count| *count <= REPLICAS_MAX);
    scaled.unwrap_or(in_file.min(REPLICAS_MAX))
}

/// Returns a hash of everything that requires new tasks of the service `name` when it changes.
///
/// Settings that can change while a task runs, such as the number of replicas, are left out.
pub fn fingerprint(
    app: &AppRecord,
    spec: &AppSpec,
    name: &ServiceName,
    secret_version: &dyn Fn(&str) -> String,
) -> Fingerprint {
    let restarted_with =
        spec.services.get(name).into_iter().flat_map(|service| &service.depends_on);
    let restarted_with = restarted_with.filter(|(_, dependency)| dependency.restart);
    let names = std::iter::once(name).chain(restarted_with.map(|(other, _)| other));
    let contents: Vec<Value> =
        names.map(|name| fingerprint_input(app, spec, name, secret_version)).collect();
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

/// Returns the settings of one service that [`fingerprint`] hashes.
fn fingerprint_input(
    app: &AppRecord,
    spec: &AppSpec,
    name: &ServiceName,
    secret_version: &dyn Fn(&str) -> String,
) -> Value {
    let Some(service) = spec.services.get(name) else { return Value::Null };
    let mut task = service.clone();
    task.replicas = Replicas::default();
    task.placement = Placement::default();
    task.build = None;
    task.shadowed_digest = None;
    task.update = UpdatePolicy::default();
    task.depends_on.clear();
    task.volumes_from.clear();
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

    // The fence identifies a task by what it was started with, so a task must restart when it
    // begins to need a lease.
    if needs_lease(spec, service) { json!([content, "lease"]) } else { content }
}

/// Returns the resources that force all tasks of a service onto one member: its volumes, its
/// written paths and, for an exclusive service, its right to run.
///
/// A read-only path ties the service to the written paths that it overlaps. The read-only path
/// itself is not returned, because every path in the app's record counts as written.
fn binds(
    app: &AppRecord,
    spec: &AppSpec,
    name: &ServiceName,
    service: &ServiceSpec,
) -> BTreeSet<DataKey> {
    let mut binds = BTreeSet::new();
    for mount in &service.mounts {
        let Some(key) = mounted_data(spec, mount) else { continue };
        if mount.is_local_data() || matches!(key, DataKey::Volume(_)) {
            binds.insert(key);
            continue;
        }

        let now = spec.services.values().flat_map(|other| written_ownership_keys(spec, other));
        // An original host directory that is no longer written binds nothing: each deploy asks which
        // members have it.
        let earlier = app.owners.keys().filter(|key| is_managed(app, key)).cloned();
        binds.extend(now.chain(earlier).filter(|written| written.overlaps(&key)));
    }

    // This comes last, so that a volume with the service's name still counts as data.
    if service.exclusive {
        binds.insert(DataKey::ExclusiveService(name.to_string()));
    }
    binds
}

/// Returns the named volume or the path on a member that `mount` refers to, or `None` for any other
/// mount.
pub(super) fn mounted_data(spec: &AppSpec, mount: &Mount) -> Option<DataKey> {
    match &mount.source {
        MountSource::HostPath { path } => Some(DataKey::HostPath(path.clone())),
        MountSource::Project { path, is_written: true, .. } => {
            Some(DataKey::ProjectPath(path.clone()))
        }
        _ => mount.volume().map(|key| DataKey::Volume(spec.volume_name(key))),
    }
}

/// Returns the ownership keys of the named volumes and the paths that a service writes.
pub(super) fn written_ownership_keys(spec: &AppSpec, service: &ServiceSpec) -> Vec<DataKey> {
    let mounts = service.mounts.iter().filter(|mount| mount.is_local_data());
    mounts.filter_map(|mount| mounted_data(spec, mount)).collect()
}

/// Returns the resources that a task occupies: the data that it writes, its host ports, and its
/// exclusive right to run.
fn holds(spec: &AppSpec, name: &ServiceName, service: &ServiceSpec) -> BTreeSet<HostResource> {
    let data = written_ownership_keys(spec, service).into_iter();
    let mut resources: BTreeSet<HostResource> = data.map(HostResource::Data).collect();

    if service.owns_host_port() {
        let ports =
            service.ports.iter().map(|port| port.target).chain(service.expose.iter().copied());
        resources.extend(ports.map(HostResource::Port));
    } else if service.may_open_host_ports() {
        resources.insert(HostResource::UnknownPorts);
    }
    if service.exclusive {
        resources.insert(HostResource::Exclusive(name.to_owned()));
    }
    resources
}

fn needs(spec: &AppSpec, service: &ServiceSpec) -> Vec<ServiceDependency> {
    let known = service.depends_on.iter().filter(|(name, _)| spec.services.contains_key(*name));
    let need = |(name, dependency): (&ServiceName, &Dependency)| ServiceDependency {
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

/// Returns for how long a task must run before it counts as ready.
///
/// A task without a port or a health check would otherwise be ready at once, even if it fails right
/// away.
fn settling_time(service: &ServiceSpec) -> Duration {
    let is_checked = match service.healthcheck.test {
        HealthTest::Default | HealthTest::Disabled => service.readiness_port().is_some(),
        _ => true,
    };
    if is_checked { Duration::ZERO } else { SETTLING_TIME }
}

/// Returns for how long a new task must stay ready before it counts as working.
pub fn min_ready_time(service: &ServiceSpec) -> Duration {
    monitor_time(service).max(settling_time(service))
}

fn monitor_time(service: &ServiceSpec) -> Duration {
    service.update.monitor_ms.map_or(DEFAULT_MONITOR, Duration::from_millis)
}

/// Returns the time after which Docker would call a task unhealthy that never passes `check`.
fn ready_timeout(check: &Healthcheck) -> Duration {
    let tries = u64::from(check.retries.unwrap_or(DEFAULT_CHECK_RETRIES).max(1));
    let interval = check.interval_ms.unwrap_or(DEFAULT_CHECK_INTERVAL_MS);
    let start = check.start_period_ms.unwrap_or_default();
    Duration::from_millis(start.saturating_add(interval.saturating_mul(tries)).max(1_000))
}

#[cfg(test)]
mod tests {
    use raptor_model::service::PullPolicy;

    use super::*;

    fn app(services: &Value) -> AppSpec {
        serde_json::from_value(json!({"name": "shop", "services": services})).unwrap()
    }

    fn targets(record: &AppRecord, spec: &AppSpec) -> BTreeMap<ServiceName, ServiceTarget> {
        service_targets(record, spec, &|_| String::new())
    }

    #[test]
    fn pre_start_command_gets_every_architecture_of_another_services_build() {
        let docker = |image: &str| Runtime::Docker { image: image.into(), pull: PullPolicy::Never };
        let mut tool = ServiceSpec { runtime: docker("for-amd64"), ..ServiceSpec::default() };
        tool.build = Some(raptor_model::image::BuildRecord::default());
        tool.other_images.insert("arm64".into(), "for-arm64".into());
        tool.placement.architectures = ["amd64".into(), "arm64".into()].into();
        let command = LifecycleCommand { image: Some("for-amd64".into()), ..Default::default() };
        let db =
            ServiceSpec { runtime: docker("db"), pre_start: vec![command], ..Default::default() };
        let services = [("tool".into(), tool.clone()), ("db".into(), db)].into();

        let spec = with_pre_start_jobs(&AppSpec { services, ..AppSpec::default() });
        let job = &spec.services["db.pre-start-1"];
        assert_eq!(job.image_for("arm64"), Some("for-arm64"));
        assert_eq!(job.placement.architectures, tool.placement.architectures);
    }

    #[test]
    fn pre_start_command_keeps_the_images_and_architectures_of_its_service() {
        let built = |image: &str| ServiceSpec {
            runtime: Runtime::Docker { image: image.into(), pull: PullPolicy::Never },
            build: Some(raptor_model::image::BuildRecord::default()),
            ..ServiceSpec::default()
        };
        let mut web = built("shared");
        web.other_images.insert("arm64".into(), "for-arm64".into());
        web.placement.architectures = ["amd64".into(), "arm64".into()].into();
        let with_tool = LifecycleCommand { image: Some("tool".into()), ..Default::default() };
        web.pre_start = vec![LifecycleCommand::default(), with_tool];
        let services = [("a", built("shared")), ("tool", built("tool")), ("web", web.clone())];
        let services = services.map(|(name, service)| (name.into(), service)).into();

        let spec = with_pre_start_jobs(&AppSpec { services, ..AppSpec::default() });
        assert_eq!(spec.services["web.pre-start-1"].other_images, web.other_images);
        assert_eq!(spec.services["web.pre-start-2"].placement, web.placement);
    }

    #[test]
    fn stored_revision_with_too_many_replicas_gets_no_tasks() {
        let spec = app(&json!({"web": {"replicas": {"count": 4_000_000_000_u32}}}));
        let web = &targets(&AppRecord::default(), &spec)["web"];
        assert_eq!(web.replicas, 0);
        assert!(web.defect.as_ref().unwrap().contains("at most 1000"));
    }

    #[test]
    fn accepted_revision_with_too_many_replicas_keeps_running() {
        let spec = app(&json!({"web": {"replicas": {"count": 1500}}}));
        let mut record = AppRecord::default();
        record.intent.revisions.insert(spec.revision(), spec.to_canonical_json().into());
        record.last_good = Some(spec.revision());

        let web = &targets(&record, &spec)["web"];
        assert_eq!((web.replicas, &web.defect), (1000, &None));
    }

    #[test]
    fn stored_scale_above_the_limit_is_ignored() {
        let mut record = AppRecord::default();
        record.scale.insert("web".into(), 4_000_000_000);
        assert_eq!(targets(&record, &app(&json!({"web": {}})))["web"].replicas, 1);
    }

    #[test]
    fn declared_job_is_awaited_unless_it_has_a_schedule() {
        let spec = app(&json!({
            "once": {"is_job": true},
            "nightly": {"is_job": true, "schedule": {"cron": "0 3 * * *"}},
        }));
        let targets = targets(&AppRecord::default(), &spec);
        assert_eq!(targets["once"].job, Some(JobKind::Awaited));
        assert_eq!(targets["nightly"].job, Some(JobKind::Scheduled));
    }

    #[test]
    fn volumes_from_is_defective_if_it_lacks_a_volume_of_the_image() {
        let mount = json!({"target": "/data", "source": {"type": "volume", "name": "data"}});
        let spec = app(&json!({
            "db": {},
            "lacking": {"volumes_from": ["db"]},
            "complete": {"volumes_from": ["db"], "mounts": [mount]},
        }));
        let mut record = AppRecord::default();
        let volume = json!({"service": "db", "slot": 1, "target": "/data"});
        record
            .ownership
            .unnamed_volumes
            .insert("v".to_owned(), serde_json::from_value(volume).unwrap());

        let targets = targets(&record, &spec);
        assert!(targets["lacking"].defect.as_ref().unwrap().contains("VOLUME /data"));
        assert_eq!((&targets["db"].defect, &targets["complete"].defect), (&None, &None));
    }
}
