//! Turns the merged tree into an app, and checks the rules that involve several services.
//!
//! This module also reads the single-service format, a JSON object with the keys `name`,
//! `provider`, `params`, `requires` and `restart`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use raptor_model::service::{PullPolicy, Replicas, RestartCondition, Runtime};
use raptor_model::{ServiceName, ServiceSpec, limits};

use crate::dotenv::Variables;
use crate::fields::{self, Diagnostics};
use crate::load::{Loader, locate_compose_files, resolve_lexically};
use crate::yaml::{Location, Map, Node};
use crate::{
    ParsedProject, ProjectFileError, ProjectFiles, ReadRequest, SecretFile, config, differences,
    image_build, mounts, project_paths, resources, service,
};

/// The advice shown when a needed service belongs to an inactive profile.
const INACTIVE_PROFILE_ADVICE: &str = "Name the profile: raptor deploy --profile NAME";
/// The maximum length of an app's or service's name, which becomes part of file names.
const NAME_LENGTH_MAX: usize = 100;

/// The state shared by the functions that turn the merged tree into a [`ParsedProject`].
pub(super) struct Reader<'r> {
    pub files: &'r dyn ProjectFiles,
    pub request: &'r ReadRequest,
    pub diagnostics: Diagnostics,
    /// The top-level map of the merged files, in which services look up volumes, networks, configs
    /// and secrets.
    pub root: &'r Map,
    pub reading: ParsedProject,
    /// The pairs of service name and alias from `links`, which are applied after all services have
    /// been read.
    pub link_aliases: Vec<(String, String)>,
}

/// Project files that cannot be read through a symlink that leaves the project directory.
/// Otherwise, a symlink added by a pull request could publish the user's private key.
struct ConfinedFiles<'f> {
    files: &'f dyn ProjectFiles,
    directory: String,
    /// The files that the user named explicitly, which are exempt from the symlink check.
    named: Vec<String>,
}

impl ProjectFiles for ConfinedFiles<'_> {
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        self.check_links(&self.directory, path)?;
        self.files.read(path)
    }

    fn read_verbatim(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        self.check_links(&self.directory, path)?;
        self.files.read_verbatim(path)
    }

    fn list(&self, directory: &str) -> Vec<String> {
        self.files.list(directory)
    }

    fn read_secret(&self, path: &str) -> Result<Option<SecretFile>, ProjectFileError> {
        self.check_links(&self.directory, path)?;
        self.files.read_secret(path)
    }

    fn check_links(&self, directory: &str, path: &str) -> Result<(), ProjectFileError> {
        if self.named.iter().any(|named| named == path) {
            Ok(())
        } else {
            self.files.check_links(directory, path)
        }
    }
}

/// Locates the project's Compose files. Returns the completed request, and file access confined to
/// the project.
fn confine<'f>(
    request: &ReadRequest,
    files: &'f dyn ProjectFiles,
) -> (ReadRequest, ConfinedFiles<'f>) {
    let named = request.files.iter().chain(&request.env_files);
    let named = named.map(|name| resolve_lexically(&request.directory, name)).collect();
    let files = ConfinedFiles { files, directory: request.directory.clone(), named };
    let request = locate_compose_files(request, &files);
    let directory = request.directory.clone();
    (request, ConfinedFiles { directory, ..files })
}

/// Reads a Compose project into an app.
///
/// Invalid files do not stop the reading: all errors are collected in [`ParsedProject::errors`],
/// which the caller must check before it uses the app.
pub fn read(request: &ReadRequest, files: &dyn ProjectFiles) -> ParsedProject {
    let (request, files) = &confine(request, files);
    let mut loader = Loader::new(files, request);
    let mut variables = loader.load_variables();
    let name = find_name(request, &mut loader, &variables);
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());

    let mut profiles = request.profiles.clone();
    let more = variables.get("COMPOSE_PROFILES").map_or("", String::as_str).split(',');
    profiles.extend(more.filter(|name| !name.is_empty()).map(str::to_owned));

    let root = loader.load(&Rc::new(variables));
    let services = root.as_ref().and_then(|root| root.get("services"));
    for wanted in request.services.iter().filter_map(|name| services?.get(name)?.get("profiles")) {
        profiles.extend(loader.diagnostics.parse_string_list(wanted));
    }

    let mut diagnostics = std::mem::take(&mut loader.diagnostics);
    let mut reading = ParsedProject::default();
    reading.app.name = name.as_str().into();
    reading.directory.clone_from(&request.directory);
    reading.files.clone_from(&request.files);
    if name.is_empty() {
        let reason = "the app has no usable name: the name that was given, or else the directory's name, has no letter from a to z and no digit";
        diagnostics.reject(
            Location::default(),
            reason,
            "Set `name: NAME`, or: raptor deploy --app NAME",
        );
    }

    if let Some(root) = root.as_ref().and_then(Node::map) {
        let link_aliases = Vec::new();
        let mut reader = Reader { files, request, diagnostics, root, reading, link_aliases };
        if is_single_service_format(root) {
            read_single_service(&mut reader);
        } else {
            reader.read(&profiles);
        }
        if !reader.diagnostics.budget.is_exceeded() {
            reader.reading.config = config::render(&reader);
        }
        diagnostics = reader.diagnostics;
        reading = reader.reading;
    }

    diagnostics.report_exceeded_budget();
    reading.warnings = diagnostics.warnings.into_iter().collect();
    reading.errors = diagnostics.errors.into_iter().collect();
    reading
}

/// Returns the name that [`read()`] would give the app, even if its files are invalid. Returns
/// `None` if there is no Compose file and the request does not name an app.
pub fn find_app_name(request: &ReadRequest, files: &dyn ProjectFiles) -> Option<String> {
    let (request, files) = &confine(request, files);
    let mut loader = Loader::new(files, request);
    let variables = loader.load_variables();
    if request.files.is_empty() && request.app.is_none() {
        return None;
    }
    Some(find_name(request, &mut loader, &variables))
}

fn find_name(request: &ReadRequest, loader: &mut Loader<'_>, variables: &Variables) -> String {
    let directory = request.directory.rsplit('/').next().unwrap_or_default();
    let named = request
        .app
        .clone()
        .map(String::from)
        .or_else(|| variables.get("COMPOSE_PROJECT_NAME").cloned());
    let named =
        named.filter(|name| !name.is_empty()).or_else(|| loader.read_project_name(variables));
    app_name(named.as_deref().filter(|name| !name.is_empty()).unwrap_or(directory))
}

/// Normalises a project name as Compose does, keeping only lower-case letters, digits, `-` and `_`.
fn app_name(text: &str) -> String {
    let allowed = |character: &char| {
        character.is_ascii_lowercase()
            || character.is_ascii_digit()
            || ['-', '_'].contains(character)
    };
    let name: String = text.to_lowercase().chars().filter(allowed).collect();
    name.trim_start_matches(['-', '_']).chars().take(NAME_LENGTH_MAX).collect()
}

impl Reader<'_> {
    fn read(&mut self, profiles: &BTreeSet<String>) {
        let root = self.root;
        self.diagnostics.check_keys(root, fields::TOP_LEVEL_KEYS);
        self.diagnostics.warn_of_misspelt_extensions(root, &["x-raptor"]);
        if let Some(models) = root.get("models") {
            self.diagnostics.reject(
                models.location,
                "`models` is not supported",
                "Run it as a service",
            );
        }
        resources::read_volumes(self);
        resources::read_networks(self);

        let node = root.get("services").filter(|node| node.map().is_none_or(|map| !map.is_empty()));
        let Some(node) = node.filter(|node| !node.is_null()) else {
            let reason = "there are no services in the file";
            self.diagnostics.reject(Location::default(), reason, "Add them below `services:`");
            return;
        };
        let Some(services) = self.diagnostics.parse_section(node, &key_names(node)) else { return };

        let mut inactive = BTreeSet::new();
        let mut known_profiles = BTreeSet::new();
        for (name, node) in services {
            let wanted = node.get("profiles").map(|node| self.diagnostics.parse_string_list(node));
            let wanted = wanted.unwrap_or_default();
            let is_active = wanted.is_empty()
                || profiles.contains("*")
                || wanted.iter().any(|profile| profiles.contains(profile));
            if is_active {
                check_name(&mut self.diagnostics, name, node.location);
                let name = ServiceName::from(name.as_str());
                let service = service::read(self, &name, node);
                if self.diagnostics.check_budget(node.location).is_none() {
                    return;
                }
                self.reading.app.services.insert(name.clone(), service);
                if !wanted.is_empty() {
                    self.reading.behind_profile.insert(name);
                }
            } else {
                inactive.insert(name.as_str());
            }
            known_profiles.extend(wanted);
        }
        self.warn_of_unknown_profiles(profiles, &known_profiles, node.location);
        if self.reading.app.services.is_empty() {
            let reason = "all services have a profile that is not active";
            self.diagnostics.reject(node.location, reason, INACTIVE_PROFILE_ADVICE);
        }

        image_build::read_base_builds(self, services);
        mounts::read_volumes_from(self, services);
        project_paths::share_written_paths(self, services);
        read_shared_networks(self, services);
        self.check_container_names(services);
        for (service, alias) in std::mem::take(&mut self.link_aliases) {
            if let Some(service) = self.reading.app.services.get_mut(service.as_str()) {
                service.aliases.insert(alias);
            }
        }
        self.check_dependencies(services, &inactive);
        self.reading.inactive = inactive.into_iter().map(ServiceName::from).collect();
        self.check_replicas(services);
        self.drop_unused();
        resources::check_failover(self);
        differences::warn_of_unsupported_keys(self);
    }

    /// Warns of each active profile that no service has, because it is probably misspelt.
    fn warn_of_unknown_profiles(
        &mut self,
        active: &BTreeSet<String>,
        known: &BTreeSet<String>,
        location: Location,
    ) {
        let names: Vec<&str> = known.iter().map(String::as_str).collect();
        for profile in active {
            if profile == "*" || known.contains(profile) {
                continue;
            }
            let advice = match fields::closest_match(profile, &names) {
                Some(meant) => format!("Did you mean `{meant}`?"),
                None => "Check `--profile` and COMPOSE_PROFILES".to_owned(),
            };
            self.diagnostics.warn(
                location,
                format!("no service has the profile {profile}"),
                &advice,
            );
        }
    }

    /// Records errors for dependency cycles and missing required dependencies, and drops
    /// dependencies that are missing.
    fn check_dependencies(&mut self, nodes: &Map, inactive: &BTreeSet<&str>) {
        let names: BTreeSet<ServiceName> = self.reading.app.services.keys().cloned().collect();
        let known: Vec<&str> = names.iter().map(ServiceName::as_str).collect();
        let location = |name: &str| {
            let node = nodes.get(name);
            let node = node.and_then(|node| node.get("depends_on").or(Some(node)));
            node.map_or_default(|node| node.location)
        };
        for (name, service) in &mut self.reading.app.services {
            service.depends_on.retain(|other, dependency| {
                if !names.contains(other) && dependency.required {
                    if inactive.contains(other.as_str()) {
                        let reason = format!("{name} needs {other}, whose profile is not active");
                        self.diagnostics.reject(location(name), reason, INACTIVE_PROFILE_ADVICE);
                    } else {
                        let reason = format!("{name} needs {other}, which does not exist");
                        let advice = match fields::closest_match(other, &known) {
                            Some(meant) => format!("Did you mean `{meant}`?"),
                            None => "Add that service, or remove the dependency".to_owned(),
                        };
                        self.diagnostics.reject(location(name), reason, &advice);
                    }
                }
                names.contains(other)
            });
        }
        if let Some(name) = find_cycle(&self.reading.app.services) {
            let reason = format!("{name} depends on itself through `depends_on`");
            self.diagnostics.reject(location(&name), reason, "Remove one of the dependencies");
        }
    }

    /// Records an error if two services have the same `container_name`.
    fn check_container_names(&mut self, nodes: &Map) {
        let mut known = BTreeMap::new();
        for name in self.reading.app.services.keys() {
            let Some(node) = nodes.get(name.as_str()).and_then(|node| node.get("container_name"))
            else {
                continue;
            };
            let Some(text) = node.text() else { continue };
            if let Some(other) = known.insert(text, name) {
                let reason = format!("{other} and {name} have the same `container_name`");
                self.diagnostics.reject(node.location, reason, "Change one of them");
            }
        }
    }

    fn check_replicas(&mut self, nodes: &Map) {
        if let Err(error) = limits::check_replicas(&self.reading.app.services) {
            let location = nodes.get(error.service().as_str()).map_or_default(|node| node.location);
            self.diagnostics.reject(
                location,
                error.to_string(),
                "Lower `replicas`, or split the app",
            );
        }

        for (name, service) in &self.reading.app.services {
            let node = nodes.get(name.as_str()).and_then(|node| node.get("container_name"));
            if let (Some(node), Replicas::Count(2..) | Replicas::Global) = (node, service.replicas)
            {
                let reason = "all replicas share the name in `container_name`";
                self.diagnostics.warn(node.location, reason, "");
            }
        }
    }

    /// Removes volumes and networks that no service uses.
    fn drop_unused(&mut self) {
        let app = &mut self.reading.app;
        let services = app.services.values();
        let networks: BTreeSet<&String> =
            services.clone().flat_map(|service| &service.networks).collect();
        let volumes: BTreeSet<&str> = services
            .flat_map(|service| &service.mounts)
            .filter_map(|mount| mount.volume())
            .collect();
        app.networks.retain(|name, _| networks.contains(name));
        for name in networks {
            app.networks.entry(name.clone()).or_default();
        }
        app.volumes.retain(|name, _| volumes.contains(name.as_str()));
    }
}

/// Returns the keys of a map node, or an empty list for any other node.
fn key_names(node: &Node) -> Vec<&str> {
    node.map().map_or(Vec::new(), |map| map.keys().map(String::as_str).collect())
}

fn check_name(diagnostics: &mut Diagnostics, name: &str, location: Location) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let has_start = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if !has_start || name.len() > NAME_LENGTH_MAX || !name.bytes().all(is_allowed) {
        let reason = format!("{name:?} is not a valid service name");
        let advice =
            "Use the letters a to z, digits, `.`, `_` and `-`, and begin with a letter or digit";
        diagnostics.reject(location, reason, advice);
    }
}

/// Returns a service that is part of a `depends_on` cycle or depends on one, or `None` if there is
/// no cycle.
fn find_cycle(services: &BTreeMap<ServiceName, ServiceSpec>) -> Option<ServiceName> {
    let mut left: BTreeMap<&ServiceName, BTreeSet<&ServiceName>> = services
        .iter()
        .map(|(name, service)| (name, service.depends_on.keys().collect()))
        .collect();
    loop {
        let ready: Vec<&ServiceName> =
            left.iter().filter(|(_, needs)| needs.is_empty()).map(|(name, _)| *name).collect();
        if ready.is_empty() {
            return left.keys().next().map(|name| (*name).clone());
        }
        for name in ready {
            left.remove(name);
            for needs in left.values_mut() {
                needs.remove(name);
            }
        }
    }
}

/// Returns whether a `network_mode` value joins the network namespace of another service or
/// container.
pub(super) fn is_shared_network(mode: &str) -> bool {
    mode.starts_with("service:") || mode.starts_with("container:")
}

/// Resolves `network_mode: service:NAME` and `container:NAME`, and makes each such service depend
/// on its target.
pub(super) fn read_shared_networks(reader: &mut Reader<'_>, services: &Map) {
    let names: Vec<ServiceName> = reader.reading.app.services.keys().cloned().collect();
    let text = |service: &str, key: &str| services.get(service)?.get(key).and_then(Node::text);
    for (name, service) in &mut reader.reading.app.services {
        let Some(mode) = text(name, "network_mode").filter(|mode| is_shared_network(mode)) else {
            continue;
        };
        let location = services.get(name.as_str()).and_then(|service| service.get("network_mode"));
        let location = location.map_or_default(|node| node.location);
        let is_meant = |other: &&ServiceName| match mode.split_once(':') {
            Some(("service", meant)) => meant == other.as_str(),
            Some((_, container)) => text(other, "container_name") == Some(container),
            None => false,
        };
        let Some(other) = names.iter().find(is_meant) else {
            let advice = "Without this line, the service has a network of its own";
            let reason = format!("`network_mode: {mode}` is not a service of this app");
            reader.diagnostics.reject(location, reason, advice);
            continue;
        };
        if !service.ports.is_empty() {
            let reason =
                format!("{name} uses the network of {other}, so it cannot publish its own ports");
            reader.diagnostics.reject(location, reason, &format!("Move `ports` to {other}"));
        }
        if service.cloud_metadata {
            let reason =
                format!("{name} uses the network of {other}, so it has the same network access");
            reader.diagnostics.reject(
                location,
                reason,
                &format!("Move `cloud_metadata` to {other}"),
            );
        }
        service.expose.clear();
        // Replacing the other service's task replaces its network namespace, so this service must
        // restart too.
        service.depends_on.entry(other.clone()).or_default().restart = true;
        service.network_of = Some(other.clone());
    }
}

const SINGLE_SERVICE_KEYS: &[&str] = &["name", "params", "provider", "requires", "restart"];

/// Returns whether the file is in raptor's single-service format (a top-level `provider`) rather
/// than Compose's.
pub(super) fn is_single_service_format(root: &Map) -> bool {
    !root.contains_key("services") && root.contains_key("provider")
}

pub(super) fn read_single_service(reader: &mut Reader<'_>) {
    let root = reader.root;
    let diagnostics = &mut reader.diagnostics;
    diagnostics.check_keys(root, SINGLE_SERVICE_KEYS);
    let mut spec = ServiceSpec::default();
    spec.networks.insert("default".to_owned());
    let location = root.get("provider").map_or_default(|node| node.location);
    let params = root.get("params").and_then(Node::map);
    let param = |key: &str| params.and_then(|params| params.get(key));
    match root.get("provider").and_then(Node::text) {
        Some("docker") => {
            let image =
                param("image").and_then(|node| diagnostics.parse_image(node)).unwrap_or_default();
            if image.is_empty() {
                diagnostics.reject(
                    location,
                    "the service has no image",
                    "Add \"params\": {\"image\": NAME}",
                );
            }
            spec.runtime = Runtime::Docker { image, pull: PullPolicy::default() };
            let arguments = param("args").or_else(|| param("command"));
            spec.command = arguments.and_then(|node| diagnostics.parse_command(node));
        }
        Some("process" | "bash") => {
            spec.runtime = Runtime::Process;
            spec.drops_root = true;
            if let Some(user) = param("user").and_then(|node| diagnostics.parse_text(node)) {
                spec.engine_options.push(format!("--user={user}"));
            }
            spec.command = shell_command(&param, diagnostics);
            if spec.command.is_none() {
                diagnostics.reject(location, "the process has no command", "Add it to `params`");
            }
        }
        _ => diagnostics.reject(location, "unknown provider", "Use `docker` or `process`"),
    }

    let conditions = [
        ("none", RestartCondition::Never),
        ("no", RestartCondition::Never),
        ("on_error", RestartCondition::OnFailure),
        ("on-failure", RestartCondition::OnFailure),
        ("always", RestartCondition::Always),
    ];
    let restart = root.get("restart").filter(|node| !node.is_null());
    let condition = restart.and_then(|node| diagnostics.parse_enum(node, &conditions));
    spec.restart.condition = condition.unwrap_or_default();
    if let Some(node) = root.get("requires") {
        for name in diagnostics.parse_string_list(node) {
            let reason = format!("{name} belongs to another app: the service does not wait for it");
            diagnostics.warn(
                node.location,
                reason,
                "Put both into one Compose file with `depends_on`",
            );
        }
    }

    let name = root.get("name").and_then(Node::text).unwrap_or("main").to_owned();
    check_name(diagnostics, &name, root.get("name").map_or(location, |node| node.location));
    reader.reading.app.networks.entry("default".to_owned()).or_default();
    reader.reading.app.services.insert(name.into(), spec);
}

/// Returns the command of a process in the single-service format. A string is run by `/bin/sh -c`,
/// and a list is run directly.
fn shell_command<'n>(
    param: &dyn Fn(&str) -> Option<&'n Node>,
    diagnostics: &mut Diagnostics,
) -> Option<Vec<String>> {
    let node = ["command", "cmd", "script", "args"].iter().find_map(|key| param(key))?;
    if node.text().is_none() {
        return diagnostics.parse_command(node);
    }
    Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), diagnostics.parse_text(node)?])
}
