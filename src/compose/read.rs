//! From the tree of all files to the app: what concerns several services, and the plain form of a single one
//! (`{name, provider, params, requires, restart}`, as JSON).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use raptor_model::ServiceSpec;
use raptor_model::service::{PullPolicy, Replicas, RestartCondition, Runtime};

use crate::dotenv::Variables;
use crate::fields::{self, Notes};
use crate::load::{Loader, join, locate};
use crate::yaml::{Map, Node, Place};
use crate::{
    ProjectFileError, ProjectFiles, Reading, Request, SecretFile, config, differences, mounts,
    project_paths, resources, service,
};

/// How to start services that have a profile.
const CHOOSE_PROFILE: &str = "Name the profile: raptor deploy --profile NAME";
/// Longest name of an app or service: it becomes a part of file names.
const NAME_LENGTH_MAX: usize = 100;

pub(super) struct Reader<'r> {
    pub files: &'r dyn ProjectFiles,
    pub request: &'r Request,
    pub notes: Notes,
    /// The whole tree, for what services refer to.
    pub root: &'r Map,
    pub reading: Reading,
    /// Names that `links` give to other services.
    pub link_aliases: Vec<(String, String)>,
}

/// Reads only what the Compose files name: one link in a pull request must not publish a person's key.
struct Confined<'f> {
    files: &'f dyn ProjectFiles,
    folder: String,
    /// The files that the person has named, wherever they lead.
    named: Vec<String>,
}

impl ProjectFiles for Confined<'_> {
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        self.check_links(&self.folder, path)?;
        self.files.read(path)
    }

    fn read_secret(&self, path: &str) -> Result<Option<SecretFile>, ProjectFileError> {
        self.check_links(&self.folder, path)?;
        self.files.read_secret(path)
    }

    fn check_links(&self, folder: &str, path: &str) -> Result<(), ProjectFileError> {
        if self.named.iter().any(|it| it == path) {
            Ok(())
        } else {
            self.files.check_links(folder, path)
        }
    }
}

/// The request with all its files, and the access to its project.
fn confine<'f>(request: &Request, files: &'f dyn ProjectFiles) -> (Request, Confined<'f>) {
    let named = request.files.iter().chain(&request.env_files);
    let named = named.map(|name| join(&request.folder, name)).collect();
    let files = Confined { files, folder: request.folder.clone(), named };
    let request = locate(request, &files);
    let folder = request.folder.clone();
    (request, Confined { folder, ..files })
}

pub fn read(request: &Request, files: &dyn ProjectFiles) -> Reading {
    let (request, files) = &confine(request, files);
    let mut loader = Loader::new(files, request);
    let mut variables = loader.variables();
    let name = find_name(request, &mut loader, &variables);
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    let mut profiles = request.profiles.clone();
    let more = variables.get("COMPOSE_PROFILES").map_or("", String::as_str).split(',');
    profiles.extend(more.filter(|name| !name.is_empty()).map(str::to_owned));

    let root = loader.load(&Rc::new(variables));
    let services = root.as_ref().and_then(|root| root.get("services"));
    for wanted in request.services.iter().filter_map(|name| services?.get(name)?.get("profiles")) {
        profiles.extend(loader.notes.strings(wanted));
    }
    let mut notes = std::mem::take(&mut loader.notes);
    let mut reading = Reading::default();
    reading.app.name.clone_from(&name);
    reading.folder.clone_from(&request.folder);
    reading.files.clone_from(&request.files);
    if name.is_empty() {
        let reason = "the app has no name, and the folder's has no letter that a name may have";
        notes.refuse(Place::default(), reason, "Add `name: NAME`, or: raptor deploy --app NAME");
    }
    if let Some(root) = root.as_ref().and_then(Node::map) {
        let link_aliases = Vec::new();
        let mut reader = Reader { files, request, notes, root, reading, link_aliases };
        if is_seed(root) {
            read_seed(&mut reader);
        } else {
            reader.read(&profiles);
        }
        reader.reading.config = config::of(&reader);
        (notes, reading) = (reader.notes, reader.reading);
    }
    reading.warnings = notes.warnings.into_iter().collect();
    reading.refusals = notes.refusals.into_iter().collect();
    reading
}

/// The name that [`read`] would give the app, whatever else is wrong with it. None if there is no file.
pub fn find_app(request: &Request, files: &dyn ProjectFiles) -> Option<String> {
    let (request, files) = &confine(request, files);
    let mut loader = Loader::new(files, request);
    let variables = loader.variables();
    let is_named = !request.files.is_empty() || request.app.is_some();
    is_named.then(|| find_name(request, &mut loader, &variables))
}

fn find_name(request: &Request, loader: &mut Loader<'_>, variables: &Variables) -> String {
    let folder = request.folder.rsplit('/').next().unwrap_or_default();
    let named = request.app.clone().or_else(|| variables.get("COMPOSE_PROJECT_NAME").cloned());
    let named = named.filter(|name| !name.is_empty()).or_else(|| loader.name(variables));
    app_name(named.as_deref().filter(|name| !name.is_empty()).unwrap_or(folder))
}

/// The name that Compose would give a project: lower-case letters, digits, `-` and `_`.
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
        self.notes.check_keys(root, fields::TOP);
        if let Some(models) = root.get("models") {
            self.notes.refuse(models.place, "`models` is not supported", "Run it as a service");
        }
        resources::read_volumes(self);
        resources::read_networks(self);
        let node = root.get("services").filter(|node| node.map().is_none_or(|map| !map.is_empty()));
        let Some(node) = node.filter(|node| !node.is_null()) else {
            let reason = "there are no services in the file";
            self.notes.refuse(Place::default(), reason, "Add them below `services:`");
            return;
        };
        let Some(services) = self.notes.section(node, &all(node)) else { return };
        let mut inactive = BTreeSet::new();
        for (name, node) in services {
            let wanted = node.get("profiles").map(|node| self.notes.strings(node));
            let wanted = wanted.unwrap_or_default();
            let is_active = wanted.is_empty()
                || profiles.contains("*")
                || wanted.iter().any(|profile| profiles.contains(profile));
            if is_active {
                check_name(&mut self.notes, name, node.place);
                let service = service::read(self, name, node);
                self.reading.app.services.insert(name.clone(), service);
                self.reading.behind_profile.extend((!wanted.is_empty()).then(|| name.clone()));
            } else {
                inactive.insert(name.as_str());
            }
        }
        if self.reading.app.services.is_empty() {
            let reason = "all services have a profile that is not active";
            self.notes.refuse(node.place, reason, CHOOSE_PROFILE);
        }
        mounts::read_volumes_from(self, services);
        project_paths::share(self, services);
        read_shared_networks(self, services);
        self.check_container_names(services);
        for (service, alias) in std::mem::take(&mut self.link_aliases) {
            if let Some(service) = self.reading.app.services.get_mut(&service) {
                service.aliases.insert(alias);
            }
        }
        self.check_dependencies(services, &inactive);
        self.check_replicas(services);
        self.drop_unused();
        resources::check_failover(self);
        differences::warn(self);
    }

    /// Dependencies must exist, and must not form a cycle.
    fn check_dependencies(&mut self, nodes: &Map, inactive: &BTreeSet<&str>) {
        let names: BTreeSet<String> = self.reading.app.services.keys().cloned().collect();
        let place = |name: &str| {
            let node = nodes.get(name);
            let node = node.and_then(|node| node.get("depends_on").or(Some(node)));
            node.map(|node| node.place).unwrap_or_default()
        };
        for (name, service) in &mut self.reading.app.services {
            service.depends_on.retain(|other, dependency| {
                if !names.contains(other) && dependency.required {
                    let (reason, advice) = if inactive.contains(other.as_str()) {
                        let reason = format!("{name} needs {other}, whose profile is not active");
                        (reason, CHOOSE_PROFILE)
                    } else {
                        (format!("{name} needs {other}, which does not exist"), "")
                    };
                    self.notes.refuse(place(name), reason, advice);
                }
                names.contains(other)
            });
        }
        if let Some(name) = find_cycle(&self.reading.app.services) {
            let reason = format!("{name} depends on itself through `depends_on`");
            self.notes.refuse(place(&name), reason, "Remove one of the dependencies");
        }
    }

    /// A name must lead to one service only.
    fn check_container_names(&mut self, nodes: &Map) {
        let mut known = BTreeMap::new();
        for name in self.reading.app.services.keys() {
            let node = nodes.get(name).and_then(|node| node.get("container_name"));
            let Some((node, text)) = node.and_then(|node| Some((node, node.text()?))) else {
                continue;
            };
            if let Some(other) = known.insert(text, name) {
                let reason = format!("{other} and {name} have the same `container_name`");
                self.notes.refuse(node.place, reason, "Change one of them");
            }
        }
    }

    fn check_replicas(&mut self, nodes: &Map) {
        for (name, service) in &self.reading.app.services {
            let node = nodes.get(name).and_then(|node| node.get("container_name"));
            if let (Some(node), Replicas::Count(2..) | Replicas::Global) = (node, service.replicas)
            {
                let reason = "all replicas share the name in `container_name`";
                self.notes.warn(node.place, reason, "");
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

/// The names in a map: all are known.
fn all(node: &Node) -> Vec<&str> {
    node.map().map_or(Vec::new(), |map| map.keys().map(String::as_str).collect())
}

fn check_name(notes: &mut Notes, name: &str, place: Place) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let has_start = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if !has_start || name.len() > NAME_LENGTH_MAX || !name.bytes().all(is_allowed) {
        let reason = format!("{name:?} is not a name for a service");
        let advice = "Use letters, digits, `.`, `_` and `-`, and begin with a letter or digit";
        notes.refuse(place, reason, advice);
    }
}

fn find_cycle(services: &BTreeMap<String, ServiceSpec>) -> Option<String> {
    let mut left: BTreeMap<&String, BTreeSet<&String>> = services
        .iter()
        .map(|(name, service)| (name, service.depends_on.keys().collect()))
        .collect();
    loop {
        let ready: Vec<&String> =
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

/// Whether a service names another one as its network.
pub(super) fn is_shared_network(mode: &str) -> bool {
    mode.starts_with("service:") || mode.starts_with("container:")
}

/// Finds the service whose network each service uses.
pub(super) fn read_shared_networks(reader: &mut Reader<'_>, services: &Map) {
    let names: Vec<String> = reader.reading.app.services.keys().cloned().collect();
    let text = |service: &str, key: &str| services.get(service)?.get(key).and_then(Node::text);
    for (name, service) in &mut reader.reading.app.services {
        let Some(mode) = text(name, "network_mode").filter(|mode| is_shared_network(mode)) else {
            continue;
        };
        let place = services.get(name).and_then(|service| service.get("network_mode"));
        let place = place.map(|node| node.place).unwrap_or_default();
        let is_meant = |other: &&String| match mode.split_once(':') {
            Some(("service", meant)) => meant == *other,
            Some((_, container)) => text(other, "container_name") == Some(container),
            None => false,
        };
        let Some(other) = names.iter().find(is_meant) else {
            let advice = "Without this line, the service has a network of its own";
            let reason = format!("`network_mode: {mode}` is no service of this app");
            reader.notes.refuse(place, reason, advice);
            continue;
        };
        if !service.ports.is_empty() {
            let reason = format!("{name} has the network of {other}, and so its ports");
            reader.notes.refuse(place, reason, &format!("Move `ports` to {other}"));
        }
        if service.cloud_metadata {
            let reason = format!("{name} has the network of {other}, and reaches what that does");
            reader.notes.refuse(place, reason, &format!("Move `cloud_metadata` to {other}"));
        }
        service.expose.clear();
        // A new task of the other service has a new network.
        service.depends_on.entry(other.clone()).or_default().restart = true;
        service.network_of = Some(other.clone());
    }
}

const SEED_KEYS: &[&str] = &["name", "params", "provider", "requires", "restart"];

/// Whether a text is one service in the plain form, and no Compose file.
pub(super) fn is_seed(root: &Map) -> bool {
    !root.contains_key("services") && root.contains_key("provider")
}

pub(super) fn read_seed(reader: &mut Reader<'_>) {
    let root = reader.root;
    let notes = &mut reader.notes;
    notes.check_keys(root, SEED_KEYS);
    let mut spec = ServiceSpec::default();
    spec.networks.insert("default".to_owned());
    let place = root.get("provider").map(|node| node.place).unwrap_or_default();
    let params = root.get("params").and_then(Node::map);
    let param = |key: &str| params.and_then(|params| params.get(key));
    match root.get("provider").and_then(Node::text) {
        Some("docker") => {
            let image = param("image").and_then(|node| notes.text(node)).unwrap_or_default();
            if image.is_empty() {
                notes.refuse(
                    place,
                    "the service has no image",
                    "Add \"params\": {\"image\": NAME}",
                );
            }
            spec.runtime = Runtime::Docker { image, pull: PullPolicy::default() };
            let arguments = param("args").or_else(|| param("command"));
            spec.command = arguments.and_then(|node| notes.command(node));
        }
        Some("process" | "bash") => {
            (spec.runtime, spec.drops_root) = (Runtime::Process, true);
            let user = param("user").and_then(|node| notes.text(node));
            spec.engine_options.extend(user.map(|user| format!("--user={user}")));
            spec.command = shell_command(&param, notes);
            if spec.command.is_none() {
                notes.refuse(place, "the process has no command", "Add it to `params`");
            }
        }
        _ => notes.refuse(place, "unknown provider", "Use `docker` or `process`"),
    }
    let conditions = [
        ("none", RestartCondition::Never),
        ("no", RestartCondition::Never),
        ("on_error", RestartCondition::OnFailure),
        ("on-failure", RestartCondition::OnFailure),
        ("always", RestartCondition::Always),
    ];
    let restart = root.get("restart").filter(|node| !node.is_null());
    let condition = restart.and_then(|node| notes.word(node, &conditions));
    spec.restart.condition = condition.unwrap_or_default();
    if let Some(node) = root.get("requires") {
        for name in notes.strings(node) {
            let reason = format!("{name} belongs to another app: the service does not wait for it");
            notes.warn(node.place, reason, "Put both into one Compose file with `depends_on`");
        }
    }
    let name = root.get("name").and_then(Node::text).unwrap_or("main").to_owned();
    reader.reading.app.networks.entry("default".to_owned()).or_default();
    reader.reading.app.services.insert(name, spec);
}

/// The command of a process, run by a shell, as `bash` did.
fn shell_command<'n>(
    param: &dyn Fn(&str) -> Option<&'n Node>,
    notes: &mut Notes,
) -> Option<Vec<String>> {
    let node = ["command", "cmd", "script", "args"].iter().find_map(|key| param(key))?;
    if node.text().is_none() {
        return notes.command(node);
    }
    Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), notes.text(node)?])
}
