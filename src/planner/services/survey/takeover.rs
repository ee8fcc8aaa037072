//! Decides whether a Compose project is this app, and how the app uses its data in place.

use std::collections::BTreeSet;
use std::fmt;

use raptor_model::manifest::resolve_lexically;
use raptor_model::service::{MountSource, Replicas, Runtime, paths_overlap};
use raptor_model::{
    AppRecord, AppSpec, DataKey, ImageReference, Name, Purpose, ServiceSpec, Takeover,
    UnnamedVolume,
};

use crate::services::survey::host::{check_firewall, check_port_bindings};
use crate::services::survey::{
    ComposeProject, Container, ContainerMount, DataKind, DataPlan, DataPlanInput, DataUses,
    EngineState, MemberInventory, data_of, is_container, names, one_per_host,
};

/// The number of hexadecimal digits in the name that Docker gives to an anonymous volume.
const ANONYMOUS_DIGITS: usize = 64;

/// The reason why a deploy cannot decide which Compose project to take over.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverError {
    /// At least two different Compose projects match the app.
    #[error(
        "two Compose projects may be this app: {}, and {}. Deploy from the directory of one of them, or \
         choose its member with `x-machines: [NAME]`",
        .0[0], .0[1]
    )]
    Ambiguous(Box<[FoundProject; 2]>),
    /// A worker reports a matching project, but could use the takeover to reach data that is not
    /// its own.
    #[error(
        "the worker {worker} reports the Compose project {project} as this app. A takeover on a worker needs the \
         same name for both, and `x-machines: [{worker}]` in every service"
    )]
    UntrustedWorker {
        /// The worker that reports the project.
        worker: Name,
        /// The name of the Compose project.
        project: String,
    },
}

/// A Compose project on a member.
#[derive(Debug, PartialEq, Eq)]
pub struct FoundProject {
    name: String,
    directory: String,
    member: Name,
}

impl FoundProject {
    fn new(project: &ComposeProject, member: &MemberInventory) -> Self {
        Self {
            name: project.name.clone(),
            directory: project.directory.clone(),
            member: member.name.clone(),
        }
    }
}

impl fmt::Display for FoundProject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} in {} on {}", self.name, self.directory, self.member)
    }
}

/// Returns the takeover that a deploy of `spec` begins or continues.
///
/// # Errors
///
/// Fails if several projects match, or if a worker reports a project that it may not choose.
pub fn find_takeover(
    spec: &AppSpec,
    record: &AppRecord,
    members: &[MemberInventory],
) -> Result<Option<Takeover>, TakeoverError> {
    if record.last_good.is_some() {
        return Ok(record.intent.takeover.clone());
    }

    let is_possible =
        |member: &&MemberInventory| spec.services.values().any(|service| member.may_run(service));
    let mut found: Vec<(&MemberInventory, &ComposeProject)> = Vec::new();
    for member in members.iter().filter(is_possible) {
        let projects = member.projects().iter().filter(|project| is_this_app(spec, project));
        found.extend(projects.map(|project| (member, project)));
    }
    if found.iter().any(|(_, project)| project.is_same_directory) {
        found.retain(|(_, project)| project.is_same_directory);
    }

    // Among the members on one host, only the member that has stopped the containers knows their
    // earlier state.
    let earlier = record.intent.takeover.as_ref().map(|takeover| takeover.node);
    found.sort_by_key(|(member, project)| {
        let fits = spec.services.values().all(|service| member.may_run(service));
        (earlier != Some(member.node), !project.was_taken_over, !fits)
    });
    let Some(&(member, project)) = found.first() else { return Ok(record.intent.takeover.clone()) };

    let rival = found.iter().find(|(other, other_project)| {
        !member.shares_host(other) || !is_same_project(project, other_project)
    });
    if let Some((other, other_project)) = rival {
        let projects =
            [FoundProject::new(project, member), FoundProject::new(other_project, other)];
        return Err(TakeoverError::Ambiguous(Box::new(projects)));
    }
    if !member.role.may(Purpose::ReportTasksAndData) {
        check_takeover_on_worker(spec, member, project, members)?;
    }

    Ok(Some(Takeover {
        node: member.node,
        project: project.name.clone(),
        directory: project.directory.clone(),
    }))
}

/// Rejects a takeover on a worker, unless the project has the app's name and the app can run on no
/// other member.
///
/// The project's name and directory become the names of volumes and paths that the app mounts. A
/// worker must not choose those for other members, or name the volumes of another app.
fn check_takeover_on_worker(
    spec: &AppSpec,
    worker: &MemberInventory,
    project: &ComposeProject,
    members: &[MemberInventory],
) -> Result<(), TakeoverError> {
    let mut others = members.iter().filter(|member| member.node != worker.node);
    let runs_elsewhere = others.any(|member| {
        spec.services.values().any(|service| service.placement.allows(&member.attributes(), ""))
    });
    if project.name == spec.name.as_str() && !runs_elsewhere {
        return Ok(());
    }

    Err(TakeoverError::UntrustedWorker {
        worker: worker.name.clone(),
        project: project.name.clone(),
    })
}

fn is_same_project(one: &ComposeProject, other: &ComposeProject) -> bool {
    one.name == other.name && one.directory == other.directory
}

fn is_this_app(spec: &AppSpec, project: &ComposeProject) -> bool {
    let ComposeProject { is_same_directory, has_same_file, was_taken_over, .. } = *project;
    if project.name != spec.name.as_str() {
        // One directory may hold the Compose files of several apps.
        return was_taken_over || (is_same_directory && has_same_file);
    }
    let is_alike = |container: &Container| {
        let service = spec.services.get(&container.service);
        service.is_some_and(|service| resembles(container, service))
    };
    was_taken_over || is_same_directory || has_same_file || project.containers.iter().all(is_alike)
}

/// Returns whether `container` has the same image repository and the same mount targets as
/// `service`.
fn resembles(container: &Container, service: &ServiceSpec) -> bool {
    let Runtime::Docker { image, .. } = &service.runtime else { return false };
    let [ours, theirs] = [image, &container.image].map(|image| ImageReference::parse(image));
    let mut needed = service.mounts.iter().filter(|mount| {
        !matches!(mount.source, MountSource::Tmpfs { .. } | MountSource::Inline { .. })
    });
    // The image adds anonymous volumes, and secrets appear as read-only mounts.
    let mut written =
        container.mounts.iter().filter(|mount| mount.is_written && !is_anonymous(mount));
    ours.familiar_repository() == theirs.familiar_repository()
        && needed.all(|mount| container.mounts.iter().any(|other| other.target == mount.target))
        && written.all(|mount| service.mounts.iter().any(|other| other.target == mount.target))
}

fn is_anonymous(mount: &ContainerMount) -> bool {
    let name = &mount.source;
    name.len() == ANONYMOUS_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Changes `spec` to mount the existing volumes and written paths of the Compose project that is
/// taken over.
///
/// `exists_locally` says whether the user's project directory has a path. Returns the absolute
/// paths on the member that now replace paths of the project directory.
pub fn mount_existing_data(
    spec: &mut AppSpec,
    record: &AppRecord,
    takeover: &Takeover,
    exists_locally: &dyn Fn(&str) -> bool,
) -> BTreeSet<String> {
    if takeover.project != spec.name.as_str() {
        for (key, volume) in &mut spec.volumes {
            volume.name.get_or_insert_with(|| format!("{}_{key}", takeover.project));
        }
    }

    // A path that was written once stays where it is.
    let mut written: Vec<String> = record.owners.keys().map(ToString::to_string).collect();
    let containers = spec.services.values().filter(|service| is_container(service));
    for mount in containers.flat_map(|service| &service.mounts).filter(|mount| !mount.read_only) {
        match &mount.source {
            MountSource::Project { path, .. } => {
                written.push(resolve_lexically(&takeover.directory, path));
            }
            MountSource::HostPath { path } => written.push(path.clone()),
            _ => {}
        }
    }
    written.retain(|path| path.starts_with('/') && path != "/");

    let mut in_place = BTreeSet::new();
    let containers = spec.services.values_mut().filter(|service| is_container(service));
    for mount in containers.flat_map(|service| &mut service.mounts) {
        let MountSource::Project { path, digest, .. } = &mount.source else { continue };
        // A service that `--service` leaves as it is keeps its files.
        if !digest.is_empty() {
            continue;
        }
        let absolute = resolve_lexically(&takeover.directory, path);
        if !exists_locally(path) || written.iter().any(|other| paths_overlap(other, &absolute)) {
            in_place.insert(absolute.clone());
            if let Some(policy) = spec.copy_policies.remove(path) {
                spec.copy_policies.insert(absolute.clone(), policy);
            }
            mount.source = MountSource::HostPath { path: absolute };
        }
    }
    in_place
}

/// Adds a takeover that is still in progress to `plan`, with its warnings and the question for the
/// user. Returns the Compose project to take over, or `None` if the member does not report it.
pub(super) fn plan<'a>(
    input: &DataPlanInput<'a>,
    takeover: &Takeover,
    plan: &mut DataPlan,
) -> Option<&'a ComposeProject> {
    let Takeover { node, project: name, directory } = takeover;
    let member = input.members.iter().find(|member| member.node == *node);
    let Some(member) = member.filter(|member| member.engine() != EngineState::Unknown) else {
        let place = member.map_or("a member that has left", |member| member.name.as_str());
        plan.refusals.push(format!(
            "the Compose project {name} is on {place}, whose Docker engine is unreachable: bring it back"
        ));
        return None;
    };
    let place = &member.name;
    plan.takeover = Some(takeover.clone());
    plan.question = Some(format!("take over the Compose project {name} on {place}"));
    check_firewall(input.spec, member, plan);
    plan.findings.push(format!("takes over the Compose project {name} in {directory} on {place}"));
    for (service, spec) in &input.spec.services {
        if spec.replicas != Replicas::Global && !member.may_run(spec) {
            plan.refusals.push(format!(
                "{service} may not run on {place}, where a takeover starts all services: allow it for \
                 this deploy"
            ));
        }
    }

    let project = member
        .projects()
        .iter()
        .find(|project| project.name == *name && project.directory == *directory)?;
    if let Some(ports) = &project.ports {
        check_port_bindings(input.spec, ports, plan);
    }

    for container in &project.containers {
        let verb = if container.is_running { "stops" } else { "leaves stopped" };
        plan.findings.push(format!("{verb} the container {}", container.name));
        let service = input.spec.services.get(&container.service);
        if container.is_running
            && service.is_none_or(|service| service.replicas == Replicas::Count(0))
        {
            plan.refusals.push(format!(
                "Compose runs {} on {place}, and this deploy does not start {}: deploy the whole app, \
                 with every `--profile` that it needs, or stop the container",
                container.name, container.service
            ));
        }
        keep_data(input.spec, member, project, container, plan);
    }
    Some(project)
}

/// Records the anonymous volumes of `container`, and rejects the deploy if its service would lack
/// any other data that the container writes.
fn keep_data(
    spec: &AppSpec,
    member: &MemberInventory,
    project: &ComposeProject,
    container: &Container,
    plan: &mut DataPlan,
) {
    let name = &container.service;
    let service = spec.services.get(name);
    // Compose's replica numbers may have gaps.
    let before = project
        .containers
        .iter()
        .filter(|other| other.service == *name && other.number < container.number);
    let is_global = service.is_some_and(|service| service.replicas == Replicas::Global);
    let slot = if is_global { 0 } else { u32::try_from(before.count() + 1).unwrap_or(u32::MAX) };

    for mount in container.mounts.iter().filter(|mount| mount.is_written) {
        let ContainerMount { source, target, .. } = mount;
        let ours = service.and_then(|service| {
            data_of(spec, service, service.mounts.iter().find(|mount| mount.target == *target)?)
        });
        let ours = ours.map(|(key, _)| key);
        // With `volumes_from`, two containers have the same anonymous volume.
        if ours.is_none() && is_anonymous(mount) && !plan.unnamed_volumes.contains_key(source) {
            let volume = UnnamedVolume { service: name.clone(), slot, target: target.clone() };
            plan.unnamed_volumes.insert(source.clone(), volume);
            if !is_global {
                plan.volumes.insert(DataKey::Volume(source.clone()), member.node);
            }
            plan.findings
                .push(format!("uses the unnamed volume at {target} of {}", container.name));
        } else if service.is_some() && ours.as_ref().is_none_or(|key| key.as_str() != source) {
            plan.refusals.push(format!(
                "{} on {} writes {source} at {target}, where {name} would get {}: use the same mount in \
                 the Compose file, or remove that container if its data does not matter",
                container.name,
                member.name,
                ours.as_ref().map_or("no mount", DataKey::as_str)
            ));
        }
    }
}

/// Warns about Compose projects that have only the name in common with the app. Rejects the deploy
/// if the app would use one of their volumes.
pub(super) fn check_projects_with_same_name(
    input: &DataPlanInput<'_>,
    taken: Option<&ComposeProject>,
    data_uses: &DataUses<'_>,
    plan: &mut DataPlan,
) {
    let app = &input.spec.name;
    let node = input.takeover.map(|takeover| takeover.node);
    let own = input.members.iter().find(|member| Some(member.node) == node);
    for member in one_per_host(input.members) {
        let is_own = own.is_some_and(|own| own.shares_host(member));
        let sharers: Vec<&MemberInventory> =
            input.members.iter().filter(|other| other.shares_host(member)).collect();
        let collides = |mount: &&ContainerMount| {
            let data_use = data_uses.get(mount.source.as_str());
            let data_use = data_use
                .filter(|data_use| data_use.kind == DataKind::DockerVolume && !data_use.must_exist);
            let mut services = data_use.into_iter().flat_map(|data_use| &data_use.services);
            (own.is_none() || is_own)
                && services.any(|service| sharers.iter().any(|sharer| sharer.may_run(service)))
        };
        for project in member.projects().iter().filter(|project| project.name == app.as_str()) {
            if is_own && taken.is_some_and(|taken| is_same_project(taken, project)) {
                continue;
            }
            let other = format!(
                "the Compose project {app} in {} on {} is not taken over",
                project.directory,
                names(&sharers)
            );
            match project.containers.iter().flat_map(|container| &container.mounts).find(collides) {
                Some(mount) => plan.refusals.push(format!(
                    "{other}: it is a different project with the same name as this app, and both would \
                     use the volume {}. Choose another name with `--app NAME`, or deploy that project's \
                     own file",
                    mount.source
                )),
                None => plan.warnings.push(other),
            }
        }
    }
}
