//! Loads Compose files into one tree: substitutes variables, resolves `include` and `extends`, and
//! merges later files over earlier ones by Compose's rules.
//!
//! This module also finds the files that belong to a project, and the project directory.

use std::collections::BTreeSet;
use std::rc::Rc;

use raptor_model::text_decoding::is_same_file_name;

use crate::dotenv::{self, Variables};
use crate::fields::{Diagnostics, SourceFile};
use crate::interpolate::{TemplateError, interpolate};
use crate::text_budget::TextBudget;
use crate::yaml::{self, Location, Map, MergeTag, NODES_MAX, Node, Value};
use crate::{ProjectFiles, ReadRequest};

pub(super) use raptor_model::manifest::resolve_lexically;

const FILES_MAX: usize = 200;

/// The advice for a file that does not exist.
const MISSING_FILE_ADVICE: &str = "Check the file's name, extension and directory";
/// The advice shown when `include` or `extends` refers to a remote file.
const REMOTE_FILE_ADVICE: &str = "Copy it to this computer, and write its path";
/// The maximum number of `extends` in a row.
const EXTENDS_MAX: usize = 32;

/// Reads, interpolates and merges the Compose files of one request.
pub(super) struct Loader<'r> {
    files: &'r dyn ProjectFiles,
    request: &'r ReadRequest,
    pub diagnostics: Diagnostics,
    /// The unset variables that already have a warning, so that each is reported only once.
    unset: BTreeSet<String>,
    /// The number of YAML nodes that `extends` and `include` may still copy.
    budget: usize,
}

/// The context in which a file is loaded. Each `include` has a context of its own.
#[derive(Clone)]
struct LoadContext {
    directory: String,
    variables: Rc<Variables>,
    /// The chain of files whose `include` led to this project, used to detect cycles.
    including: Vec<String>,
}

/// The services of one file, among which `extends` looks up a base service.
struct SiblingServices<'s> {
    path: &'s str,
    project: &'s LoadContext,
    services: &'s Map,
}

/// An environment file to load.
struct EnvFile {
    path: String,
    /// Whether it is an error if the file is missing.
    required: bool,
}

impl<'r> Loader<'r> {
    pub(super) fn new(files: &'r dyn ProjectFiles, request: &'r ReadRequest) -> Self {
        let mut loader = Self {
            files,
            request,
            diagnostics: Diagnostics::default(),
            unset: BTreeSet::new(),
            budget: 10 * NODES_MAX,
        };

        // Findings about the whole app use `Place::default()`, so the first Compose file must be
        // source 0.
        let usual = resolve_lexically(&request.directory, DEFAULT_FILE_NAMES[0]);
        let first = request.files.first().unwrap_or(&usual);
        let location = loader.register_source(first, &request.directory, &Rc::default());
        if request.files.is_empty() {
            let advice = "Change to the app's directory, or name the file: raptor deploy FILE";
            loader.diagnostics.reject(location, "there is no such file in this directory", advice);
        }
        loader
    }

    /// Returns the user's environment variables, merged over those from the project's environment
    /// files.
    pub(super) fn load_variables(&mut self) -> Variables {
        let request = self.request;
        self.read_variables(&env_files_of(request), &request.directory, &request.variables)
    }

    /// Loads the given environment files and returns their variables, overridden by those in
    /// `outer`.
    fn read_variables(
        &mut self,
        env_files: &[EnvFile],
        directory: &str,
        outer: &Variables,
    ) -> Variables {
        let mut found = Variables::new();
        for EnvFile { path, required } in env_files {
            let location = self.register_source(path, directory, &Rc::default());
            let text = match self.diagnostics.budget.read(self.files, path) {
                Ok(Some(text)) => text,
                Ok(None) if !required => continue,
                Ok(None) => {
                    self.diagnostics.reject(location, "there is no such file", MISSING_FILE_ADVICE);
                    continue;
                }
                Err(error) => {
                    self.diagnostics.reject(location, error.to_string(), "");
                    continue;
                }
            };
            let budget = &self.diagnostics.budget;
            let lookup = |name: &str| budget.copy(outer.get(name).or_else(|| found.get(name))?);
            match dotenv::parse(&text, &lookup, budget) {
                Ok(more) => found.extend(more),
                Err(error) => {
                    let location = Location { line: error.line, ..location };
                    self.diagnostics.check_budget(location);
                    self.diagnostics.reject(location, error.reason, "");
                }
            }
        }

        let budget = &self.diagnostics.budget;
        let copy =
            |(key, value): (&String, &String)| Some((budget.copy(key)?, budget.copy(value)?));
        found.extend(outer.iter().map_while(copy));
        found
    }

    /// Returns the last top-level `name:` in the Compose files. It is read before the rest of the
    /// files, because they may refer to it as `${COMPOSE_PROJECT_NAME}`.
    pub(super) fn read_project_name(&mut self, variables: &Variables) -> Option<String> {
        let names = self.request.files.iter().filter_map(|path| {
            let text = self.files.read(path).ok()??;
            // If the file is invalid, parse only this line: a syntax error elsewhere must not
            // change the app's name.
            let line = text.lines().find(|line| line.starts_with("name:")).unwrap_or_default();
            let documents = yaml::parse(&text, 0).or_else(|_| yaml::parse(line, 0)).ok()?;
            let name = documents.iter().filter_map(|node| node.get("name")?.text()).next_back()?;
            let lookup = |name: &str| self.diagnostics.budget.copy(variables.get(name)?);
            interpolate(name, &lookup, &mut Vec::new()).ok()
        });
        names.last()
    }

    /// Loads all Compose files and merges them into one tree. Returns `None` if any file cannot be
    /// loaded.
    pub(super) fn load(&mut self, variables: &Rc<Variables>) -> Option<Node> {
        let files = &self.request.files;
        let directory = &self.request.directory;
        let variables = Rc::clone(variables);
        let project =
            LoadContext { directory: directory.clone(), variables, including: Vec::new() };
        if files.is_empty() { None } else { self.load_files(files, &project) }
    }

    fn load_files(&mut self, paths: &[String], project: &LoadContext) -> Option<Node> {
        let mut whole = Node::new(Value::Map(Map::new()), Location::default());
        for path in paths {
            for document in self.documents(path, project)? {
                let location = document.location;
                let document = self.include(document, path, project)?;
                let document = self.extend_all(document, path, project)?;
                whole = match merge(whole, document, &[]) {
                    Ok(merged) => merged,
                    Err(error) => {
                        self.diagnostics.reject(error.location, error.reason, "");
                        return None;
                    }
                };
                whole.location = location;
                strip_resets(&mut whole);
            }
        }
        Some(whole)
    }

    /// Registers a file for use in findings, and returns the location that stands for the whole
    /// file.
    fn register_source(
        &mut self,
        path: &str,
        directory: &str,
        variables: &Rc<Variables>,
    ) -> Location {
        let name = display_path(&self.request.directory, path);
        let variables = Rc::clone(variables);
        self.diagnostics.sources.push(SourceFile {
            name,
            directory: directory.to_owned(),
            variables,
        });
        Location { source: self.diagnostics.sources.len() - 1, line: 0 }
    }

    /// Parses a file into its YAML documents and substitutes their variables. Returns `None` after
    /// recording an error.
    fn documents(&mut self, path: &str, project: &LoadContext) -> Option<Vec<Node>> {
        let location = self.register_source(path, &project.directory, &project.variables);
        if location.source > FILES_MAX {
            let reason = format!("the app loads more than {FILES_MAX} Compose and `.env` files");
            self.diagnostics.reject(location, reason, "Use fewer `include` and `extends`");
            return None;
        }
        let text = match self.diagnostics.budget.read(self.files, path) {
            Ok(Some(text)) => text,
            Ok(None) => {
                self.diagnostics.reject(location, "there is no such file", MISSING_FILE_ADVICE);
                return None;
            }
            Err(error) => {
                self.diagnostics.reject(location, error.to_string(), "");
                return None;
            }
        };
        let mut documents = match yaml::parse(&text, location.source) {
            Ok(documents) => documents,
            Err(error) => {
                self.diagnostics.reject(
                    Location { line: error.line, ..location },
                    error.reason,
                    error.advice,
                );
                return None;
            }
        };
        documents.retain(|document| !document.is_null());
        for document in &mut documents {
            if document.map().is_none() {
                let reason = "this is not a Compose file: it has no top-level keys";
                self.diagnostics.reject(document.location, reason, "");
                return None;
            }
            self.substitute_variables(document, &project.variables);
            self.diagnostics.check_budget(location)?;
        }
        Some(documents)
    }

    /// Substitutes the variables in every string below `node`, and warns about unset variables.
    fn substitute_variables(&mut self, node: &mut Node, variables: &Variables) {
        let location = node.location;
        match &mut node.value {
            Value::List(items) => {
                for item in items {
                    self.substitute_variables(item, variables);
                }
            }
            Value::Map(map) => {
                for value in map.values_mut() {
                    self.substitute_variables(value, variables);
                }
            }
            Value::Text(text) if text.contains('$') => {
                let mut unset = Vec::new();
                let lookup = |name: &str| self.diagnostics.budget.copy(variables.get(name)?);
                let substituted = interpolate(text, &lookup, &mut unset);
                if self.diagnostics.check_budget(location).is_none() {
                    return;
                }
                match substituted {
                    Ok(substituted) => *text = substituted,
                    Err(error) => {
                        let advice = match &error {
                            TemplateError::Required { variable, .. } => {
                                format!("Set it in `.env`, or: raptor deploy --set {variable}=...")
                            }
                            TemplateError::Syntax | TemplateError::TooDeep => String::new(),
                        };
                        self.diagnostics.reject(
                            location,
                            dotenv::describe_template_error(&error, text),
                            &advice,
                        );
                    }
                }
                for name in unset {
                    if self.unset.insert(name.clone()) {
                        let reason = format!("the variable {name} is not set, so it is empty");
                        let advice = format!(
                            "Set it in `.env`, or write `$${name}` to pass `${name}` to the service unchanged"
                        );
                        self.diagnostics.warn(location, reason, &advice);
                    }
                }
            }
            _ => {}
        }
    }

    /// Merges the files that `document` lists under `include` into it. The document's own values
    /// take precedence.
    fn include(&mut self, mut document: Node, path: &str, project: &LoadContext) -> Option<Node> {
        let Value::Map(map) = &mut document.value else { return Some(document) };
        let Some(include) = map.remove("include") else { return Some(document) };
        let mut including = project.including.clone();
        including.push(path.to_owned());

        for item in include.items() {
            let listed = item.get("path").unwrap_or(item);
            let paths = self.diagnostics.parse_string_list(listed);
            if let Some(remote) = paths.iter().find(|path| is_remote(path)) {
                self.diagnostics.reject(
                    item.location,
                    format!("{remote} is not a local file"),
                    REMOTE_FILE_ADVICE,
                );
                return None;
            }
            let paths: Vec<String> =
                paths.iter().map(|path| resolve_lexically(&project.directory, path)).collect();
            let Some(first) = paths.first() else { continue };
            if paths.iter().any(|path| including.contains(path)) {
                self.diagnostics.reject(item.location, "this file includes itself", "");
                return None;
            }

            let directory = match item.get("project_directory").and_then(Node::text) {
                Some(directory) => resolve_lexically(&project.directory, directory),
                None => parent(first).to_owned(),
            };
            let env_files = match item.get("env_file") {
                Some(files) => self.diagnostics.parse_string_list(files),
                None => Vec::new(),
            };
            let mut env_files: Vec<EnvFile> = env_files
                .iter()
                .map(|path| EnvFile {
                    path: resolve_lexically(&project.directory, path),
                    required: true,
                })
                .collect();
            if env_files.is_empty() {
                env_files
                    .push(EnvFile { path: resolve_lexically(&directory, ".env"), required: false });
            }
            let variables = self.read_variables(&env_files, &directory, &project.variables);
            let variables = Rc::new(variables);

            let included = LoadContext { directory, variables, including: including.clone() };
            let mut included = self.load_files(&paths, &included)?;
            if let Value::Map(map) = &mut included.value {
                map.retain(|key, _| !["name", "version"].contains(&key.as_str()));
            }
            self.charge_budget(item.location, &included)?;
            let location = document.location;
            document = match merge(included, document, &[]) {
                Ok(merged) => Node { location, ..merged },
                Err(error) => {
                    self.diagnostics.reject(error.location, error.reason, "");
                    return None;
                }
            };
        }
        Some(document)
    }

    /// Resolves `extends` in every service of `document`.
    fn extend_all(
        &mut self,
        mut document: Node,
        path: &str,
        project: &LoadContext,
    ) -> Option<Node> {
        let Some(services) = document.get("services").and_then(Node::map) else {
            return Some(document);
        };
        let siblings = SiblingServices { path, project, services };
        let mut extended = Map::new();
        for (name, service) in services {
            if service.get("extends").is_some() {
                let service = self.extend(name, &siblings, &mut Vec::new())?;
                extended.insert(name.clone(), service);
            }
        }
        if let Value::Map(map) = &mut document.value
            && let Some(Node { value: Value::Map(services), .. }) = map.get_mut("services")
        {
            services.extend(extended);
        }
        Some(document)
    }

    /// Returns the service `name` merged over the service that it extends. `chain` holds the file
    /// path and name of each service visited so far, to detect cycles.
    fn extend(
        &mut self,
        name: &str,
        siblings: &SiblingServices<'_>,
        chain: &mut Vec<(String, String)>,
    ) -> Option<Node> {
        let mut service = siblings.services.get(name)?.clone();
        self.charge_budget(service.location, &service)?;
        let Value::Map(map) = &mut service.value else { return Some(service) };
        let Some(extends) = map.remove("extends") else { return Some(service) };
        let location = extends.location;
        let link = (siblings.path.to_owned(), name.to_owned());
        if chain.contains(&link) {
            self.diagnostics.reject(location, format!("the service {name} extends itself"), "");
            return None;
        }
        if chain.len() >= EXTENDS_MAX {
            let reason = format!("a chain of `extends` is longer than {EXTENDS_MAX} links");
            self.diagnostics.reject(location, reason, "Merge some of the services in that chain");
            return None;
        }
        chain.push(link);

        let base_name = self.diagnostics.parse_text(extends.get("service").unwrap_or(&extends))?;
        let base = match extends.get("file").and_then(Node::text) {
            None => self.find_base(&base_name, siblings, location, chain)?,
            Some(file) if is_remote(file) => {
                self.diagnostics.reject(
                    location,
                    format!("{file} is not a local file"),
                    REMOTE_FILE_ADVICE,
                );
                return None;
            }
            Some(file) => {
                let path = resolve_lexically(&siblings.project.directory, file);
                let project =
                    LoadContext { directory: parent(&path).to_owned(), ..siblings.project.clone() };
                let services =
                    self.documents(&path, &project)?.into_iter().find_map(
                        |document| match document.value {
                            Value::Map(mut map) => map.remove("services"),
                            _ => None,
                        },
                    );
                let services = services.as_ref().and_then(Node::map).cloned().unwrap_or_default();
                let siblings =
                    SiblingServices { path: &path, project: &project, services: &services };
                self.find_base(&base_name, &siblings, location, chain)?
            }
        };

        match merge(base, service, &["services", name]) {
            Ok(merged) => Some(merged),
            Err(error) => {
                self.diagnostics.reject(error.location, error.reason, "");
                None
            }
        }
    }

    fn find_base(
        &mut self,
        name: &str,
        siblings: &SiblingServices<'_>,
        location: Location,
        chain: &mut Vec<(String, String)>,
    ) -> Option<Node> {
        if siblings.services.contains_key(name) {
            return self.extend(name, siblings, chain);
        }
        let file = display_path(&self.request.directory, siblings.path);
        self.diagnostics.reject(location, format!("there is no service {name} in {file}"), "");
        None
    }

    /// Charges the nodes and the text of `copied` to the budgets, so that a small file cannot
    /// exhaust memory. Records an error and returns `None` if a budget is exceeded.
    fn charge_budget(&mut self, location: Location, copied: &Node) -> Option<()> {
        let Some(left) = self.budget.checked_sub(copied.count_nodes()) else {
            let reason = "`include` and `extends` copy more than 1,000,000 values";
            self.diagnostics.reject(location, reason, "Split the app");
            return None;
        };
        self.budget = left;

        self.diagnostics.budget.charge(copied.text_bytes());
        self.diagnostics.check_budget(location)
    }
}

/// Returns whether `path` is a URL or Git repository, which Compose would download.
fn is_remote(path: &str) -> bool {
    path.contains("://") || path.starts_with("git@") || path.starts_with("github.com/")
}

/// Returns `path` as warnings and errors show it: relative to the given directory if it is inside.
fn display_path(directory: &str, path: &str) -> String {
    relative_to(directory, path).unwrap_or(path).to_owned()
}

/// An error from merging two values of incompatible types, such as a scalar over a list.
pub(super) struct MergeError {
    pub location: Location,
    pub reason: String,
}

/// The way in which the values of one key in two Compose files are combined.
enum MergeRule {
    /// Maps are merged, lists are concatenated, and a later scalar replaces an earlier one.
    Merge,
    Replace,
    /// Both values become lists of `KEY=VALUE` and are concatenated. The last value of a key wins
    /// when it is read.
    Pairs,
    /// Both values become maps from a name to its settings, even if written as a list of names, and
    /// are merged.
    Names,
    /// The short form `build: DIRECTORY` is expanded to `build: {context: DIRECTORY}` before
    /// merging.
    Build,
    /// Logging options are merged unless the two files name different logging drivers.
    Logging,
}

fn rule(path: &[&str]) -> MergeRule {
    match path {
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "ulimits", _] => MergeRule::Replace,
        [
            "services",
            _,
            "annotations" | "dns" | "dns_opt" | "dns_search" | "env_file" | "environment"
            | "extra_hosts" | "label_file" | "labels" | "sysctls" | "tmpfs",
        ]
        | ["services", _, "deploy", "labels"]
        | ["services", _, "build", "args" | "additional_contexts" | "extra_hosts" | "labels"]
        | ["networks" | "volumes", _, "labels"] => MergeRule::Pairs,
        ["services", _, "depends_on" | "networks" | "models"] => MergeRule::Names,
        ["services", _, "build"] => MergeRule::Build,
        ["services", _, "logging"] => MergeRule::Logging,
        _ => MergeRule::Merge,
    }
}

/// Merges `later` over `earlier`. `path` is the sequence of keys that leads to both nodes, and
/// selects the rule.
pub(super) fn merge(earlier: Node, later: Node, path: &[&str]) -> Result<Node, MergeError> {
    let (earlier, later) = match rule(path) {
        MergeRule::Replace => return Ok(later),
        MergeRule::Pairs => (as_list(earlier), as_list(later)),
        MergeRule::Names => (as_names(earlier), as_names(later)),
        MergeRule::Build => (as_build(earlier), as_build(later)),
        MergeRule::Logging if has_other_driver(&earlier, &later) => return Ok(later),
        MergeRule::Logging | MergeRule::Merge => (earlier, later),
    };
    let location = later.location;
    let value = match (earlier.value, later.value) {
        (earlier, Value::Null) => earlier,
        (Value::Map(earlier), Value::Map(later)) => Value::Map(merge_maps(earlier, later, path)?),
        (Value::List(mut earlier), Value::List(later)) => {
            earlier.extend(later);
            Value::List(earlier)
        }
        (Value::Map(_) | Value::List(_), _) => {
            let reason = format!("{} cannot replace a list or map", path.join("."));
            return Err(MergeError { location, reason });
        }
        (_, later) => later,
    };
    Ok(Node::new(value, location))
}

fn merge_maps(mut earlier: Map, later: Map, path: &[&str]) -> Result<Map, MergeError> {
    for (key, node) in later {
        let merged = match (node.tag, earlier.remove(&key)) {
            (Some(MergeTag::Reset), _) => continue,
            (Some(MergeTag::Override), _) | (None, None) => node,
            (None, Some(before)) => merge(before, node, &[path, &[&key]].concat())?,
        };
        earlier.insert(key, merged);
    }
    Ok(earlier)
}

/// Removes the values tagged `!reset` that remain after merging because there was nothing to reset.
pub(super) fn strip_resets(node: &mut Node) {
    match &mut node.value {
        Value::List(items) => {
            items.retain(|item| item.tag != Some(MergeTag::Reset));
            items.iter_mut().for_each(strip_resets);
        }
        Value::Map(map) => {
            map.retain(|_, value| value.tag != Some(MergeTag::Reset));
            map.values_mut().for_each(strip_resets);
        }
        _ => {}
    }
}

fn as_list(node: Node) -> Node {
    let location = node.location;
    let items = match node.value {
        Value::List(_) | Value::Null => return node,
        Value::Map(map) => map
            .into_iter()
            .map(|(key, node)| {
                let text = node.text().map_or(key.clone(), |value| format!("{key}={value}"));
                Node::new(Value::Text(text), node.location)
            })
            .collect(),
        _ => vec![node],
    };
    Node::new(Value::List(items), location)
}

fn as_names(node: Node) -> Node {
    let Value::List(items) = &node.value else { return node };
    let names = items
        .iter()
        .filter_map(|item| Some((item.text()?.to_owned(), Node::new(Value::Null, item.location))));
    Node::new(Value::Map(names.collect()), node.location)
}

fn as_build(node: Node) -> Node {
    let location = node.location;
    match node.value {
        Value::Text(_) => Node::new(Value::Map([("context".to_owned(), node)].into()), location),
        _ => node,
    }
}

fn has_other_driver(earlier: &Node, later: &Node) -> bool {
    let driver = |node: &Node| node.get("driver").and_then(Node::text).map(str::to_owned);
    match (driver(earlier), driver(later)) {
        (Some(earlier), Some(later)) => earlier != later,
        _ => false,
    }
}

/// The default names of a project's Compose file, in order of preference.
pub(super) const DEFAULT_FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The default names of the optional override file, which is merged over the Compose file.
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yaml",
    "compose.override.yml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// Returns a copy of `request` whose `files` are the absolute paths of the project's Compose files.
///
/// If the request names no files, they come from `COMPOSE_FILE`, or else from a search for the
/// default names in its directory and that directory's ancestors. The first file's directory then
/// becomes the project directory.
pub(super) fn locate_compose_files(request: &ReadRequest, files: &dyn ProjectFiles) -> ReadRequest {
    let mut request = request.clone();
    let start = request.directory.clone();
    let absolute =
        |names: &[String]| names.iter().map(|name| resolve_lexically(&start, name)).collect();
    if !request.files.is_empty() {
        request.files = absolute(&request.files);
        return request;
    }

    let outer = request.variables.clone();
    let budget = TextBudget::default();
    let mut variables = Variables::new();
    for EnvFile { path, .. } in env_files_of(&request) {
        // Errors are ignored here, because the loader reads these files again and reports them.
        let text = budget.read(files, &path).ok().flatten().unwrap_or_default();
        let lookup = |name: &str| budget.copy(outer.get(name)?);
        variables.extend(dotenv::parse(&text, &lookup, &budget).unwrap_or_default());
    }
    variables.extend(outer);

    let listed = variables.get("COMPOSE_FILE").map_or("", String::as_str);
    let separator = variables.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
    let listed = listed.split(separator).filter(|name| !name.is_empty()).map(str::to_owned);
    request.files = absolute(&listed.collect::<Vec<_>>());
    if request.files.is_empty() {
        request.files = find_default_files(&start, files);
    }

    let directory = request.files.first().map_or(start.as_str(), |first| parent(first));
    if directory != start {
        let project_directory = directory.to_owned();
        // The `.env` in the user's working directory takes precedence over the one in the project
        // directory.
        request.directory = project_directory;
        request.variables = variables;
    }
    request
}

/// Returns the environment files of a request: those it names, else `COMPOSE_ENV_FILES`, else an
/// optional `.env`.
fn env_files_of(request: &ReadRequest) -> Vec<EnvFile> {
    let listed = request.variables.get("COMPOSE_ENV_FILES").map_or("", String::as_str);
    let listed = listed.split(',').filter(|name| !name.is_empty()).map(str::to_owned);
    let named: Vec<String> =
        if request.env_files.is_empty() { listed.collect() } else { request.env_files.clone() };
    if named.is_empty() {
        return vec![EnvFile {
            path: resolve_lexically(&request.directory, ".env"),
            required: false,
        }];
    }
    named
        .iter()
        .map(|path| EnvFile { path: resolve_lexically(&request.directory, path), required: true })
        .collect()
}

/// Searches `start` and its ancestors for a Compose file with a default name. Returns its path,
/// followed by that of the override file beside it, if any. The extensions may have any letter
/// case. The result is empty if no file is found.
fn find_default_files(start: &str, files: &dyn ProjectFiles) -> Vec<String> {
    let mut directory = start;
    loop {
        let exists = |path: &String| !matches!(files.read(path), Ok(None));
        let entries = files.list(directory);
        let find = |name: &str| {
            let listed = entries.iter().map(String::as_str);
            let spellings = listed.filter(|entry| is_same_file_name(entry, name));
            let candidates = std::iter::once(name).chain(spellings);
            candidates.map(|name| resolve_lexically(directory, name)).find(exists)
        };
        if let Some(path) = DEFAULT_FILE_NAMES.into_iter().find_map(find) {
            return std::iter::once(path)
                .chain(OVERRIDE_NAMES.into_iter().find_map(find))
                .collect();
        }
        if directory == "/" {
            return Vec::new();
        }
        directory = parent(directory);
    }
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/')
        .map_or("/", |(directory, _)| if directory.is_empty() { "/" } else { directory })
}

/// Returns `path` relative to the given directory, or `None` if it is not strictly inside that
/// directory.
pub(super) fn relative_to<'p>(directory: &str, path: &'p str) -> Option<&'p str> {
    path.strip_prefix(directory.trim_end_matches('/'))?.strip_prefix('/')
}
