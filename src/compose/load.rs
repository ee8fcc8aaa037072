//! From files to one tree: variables, `include`, `extends`, and Compose's rules for merging a later file over
//! an earlier one.
//!
//! It also decides which files belong to a project, and where its folder is.

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::dotenv::{self, Variables};
use crate::fields::{Notes, Source};
use crate::interpolate::{TemplateError, interpolate};
use crate::yaml::{self, Map, MergeTag, NODES_MAX, Node, Place, Value};
use crate::{ProjectFiles, Request};

pub(super) use raptor_model::manifest::join;

const FILES_MAX: usize = 200;
/// What to do with a file that is elsewhere.
const COPY_IT: &str = "Copy it to this computer, and write its path";
const EXTENDS_MAX: usize = 32;

pub(super) struct Loader<'r> {
    files: &'r dyn ProjectFiles,
    request: &'r Request,
    pub notes: Notes,
    /// Variables that were reported as not set.
    unset: BTreeSet<String>,
    /// How many values `extends` and `include` may still copy.
    budget: usize,
}

#[derive(Clone)]
struct Project {
    folder: String,
    variables: Rc<Variables>,
    /// The files that include this one.
    including: Vec<String>,
}

/// The services of one file, for `extends`.
struct Siblings<'s> {
    path: &'s str,
    project: &'s Project,
    services: &'s Map,
}

impl<'r> Loader<'r> {
    pub(super) fn new(files: &'r dyn ProjectFiles, request: &'r Request) -> Self {
        let (notes, unset) = (Notes::default(), BTreeSet::new());
        let mut loader = Self { files, request, notes, unset, budget: 10 * NODES_MAX };
        // What concerns the whole app belongs to its first file.
        let usual = join(&request.folder, FILE_NAMES[0]);
        let first = request.files.first().unwrap_or(&usual);
        let place = loader.source(first, &request.folder, &Rc::default());
        if request.files.is_empty() {
            let advice = "Change to the app's folder, or name the file: raptor deploy FILE";
            loader.notes.refuse(place, "this folder has no such file", advice);
        }
        loader
    }

    /// The person's variables and those of the files that belong to the project.
    pub(super) fn variables(&mut self) -> Variables {
        let request = self.request;
        self.read_variables(&variable_files(request), &request.folder, &request.variables)
    }

    /// `outer`, and what the files add to it. The flag says whether a file must be there.
    fn read_variables(
        &mut self,
        paths: &[(String, bool)],
        folder: &str,
        outer: &Variables,
    ) -> Variables {
        let mut found = Variables::new();
        for (path, required) in paths {
            let place = self.source(path, folder, &Rc::default());
            let text = match self.files.read(path) {
                Ok(Some(text)) => text,
                Ok(None) if !required => continue,
                Ok(None) => {
                    self.notes.refuse(place, "there is no such file", "");
                    continue;
                }
                Err(error) => {
                    self.notes.refuse(place, error.to_string(), "");
                    continue;
                }
            };
            let lookup = |name: &str| outer.get(name).or_else(|| found.get(name)).cloned();
            match dotenv::parse(&text, &lookup) {
                Ok(more) => found.extend(more),
                Err(error) => {
                    self.notes.refuse(Place { line: error.line, ..place }, error.reason, "");
                }
            }
        }
        found.extend(outer.iter().map(|(key, value)| (key.clone(), value.clone())));
        found
    }

    /// The `name:` of the files, which templates in them may use.
    pub(super) fn name(&mut self, variables: &Variables) -> Option<String> {
        let names = self.request.files.iter().filter_map(|path| {
            let text = self.files.read(path).ok()??;
            // A mistake on another line does not make it another app.
            let line = text.lines().find(|line| line.starts_with("name:")).unwrap_or_default();
            let documents = yaml::parse(&text, 0).or_else(|_| yaml::parse(line, 0)).ok()?;
            let name = documents.iter().filter_map(|node| node.get("name")?.text()).next_back()?;
            interpolate(name, &|name| variables.get(name).cloned(), &mut Vec::new()).ok()
        });
        names.last()
    }

    /// All files as one tree. None if one cannot be read.
    pub(super) fn load(&mut self, variables: &Rc<Variables>) -> Option<Node> {
        let Request { files, folder, .. } = self.request;
        let variables = Rc::clone(variables);
        let project = Project { folder: folder.clone(), variables, including: Vec::new() };
        if files.is_empty() { None } else { self.load_files(files, &project) }
    }

    fn load_files(&mut self, paths: &[String], project: &Project) -> Option<Node> {
        let mut whole = Node::new(Value::Map(Map::new()), Place::default());
        for path in paths {
            for document in self.documents(path, project)? {
                let place = document.place;
                let document = self.include(document, path, project)?;
                let document = self.extend_all(document, path, project)?;
                whole = match merge(whole, document, &[]) {
                    Ok(merged) => merged,
                    Err(mismatch) => {
                        self.notes.refuse(mismatch.place, mismatch.reason, "");
                        return None;
                    }
                };
                whole.place = place;
                strip_resets(&mut whole);
            }
        }
        Some(whole)
    }

    fn source(&mut self, path: &str, folder: &str, variables: &Rc<Variables>) -> Place {
        let name = shown(&self.request.folder, path);
        let variables = Rc::clone(variables);
        self.notes.sources.push(Source { name, folder: folder.to_owned(), variables });
        Place { source: self.notes.sources.len() - 1, line: 0 }
    }

    /// The documents of a file, with the values of their variables.
    fn documents(&mut self, path: &str, project: &Project) -> Option<Vec<Node>> {
        let place = self.source(path, &project.folder, &project.variables);
        if place.source > FILES_MAX {
            self.notes.refuse(place, "the app has more than 200 files", "");
            return None;
        }
        let text = match self.files.read(path) {
            Ok(Some(text)) => text,
            Ok(None) => {
                self.notes.refuse(place, "there is no such file", "");
                return None;
            }
            Err(error) => {
                self.notes.refuse(place, error.to_string(), "");
                return None;
            }
        };
        let mut documents = match yaml::parse(&text, place.source) {
            Ok(documents) => documents,
            Err(error) => {
                self.notes.refuse(Place { line: error.line, ..place }, error.reason, "");
                return None;
            }
        };
        documents.retain(|document| !document.is_null());
        for document in &mut documents {
            if document.map().is_none() {
                let reason = "this is not a Compose file: it has no keys at the top";
                self.notes.refuse(document.place, reason, "");
                return None;
            }
            self.complete(document, &project.variables);
        }
        Some(documents)
    }

    /// Replaces the variables in all texts.
    fn complete(&mut self, node: &mut Node, variables: &Variables) {
        let place = node.place;
        match &mut node.value {
            Value::List(items) => items.iter_mut().for_each(|item| self.complete(item, variables)),
            Value::Map(map) => map.values_mut().for_each(|value| self.complete(value, variables)),
            Value::Text(text) if text.contains('$') => {
                let mut unset = Vec::new();
                let lookup = |name: &str| variables.get(name).cloned();
                match interpolate(text, &lookup, &mut unset) {
                    Ok(complete) => *text = complete,
                    Err(error) => {
                        let advice = match &error {
                            TemplateError::Required { variable, .. } => {
                                format!("Set it in `.env`, or: raptor deploy --set {variable}=...")
                            }
                            TemplateError::Syntax => String::new(),
                        };
                        self.notes.refuse(place, dotenv::describe(&error, text), &advice);
                    }
                }
                for name in unset {
                    if self.unset.insert(name.clone()) {
                        let reason = format!("the variable {name} is not set, so it is empty");
                        self.notes.warn(place, reason, "Set it in `.env`");
                    }
                }
            }
            _ => {}
        }
    }

    /// Adds what `include` names. Values of the document itself win.
    fn include(&mut self, mut document: Node, path: &str, project: &Project) -> Option<Node> {
        let Value::Map(map) = &mut document.value else { return Some(document) };
        let Some(include) = map.remove("include") else { return Some(document) };
        let mut including = project.including.clone();
        including.push(path.to_owned());
        for item in include.items() {
            let listed = item.get("path").unwrap_or(item);
            let paths = self.notes.strings(listed);
            if let Some(remote) = paths.iter().find(|path| is_remote(path)) {
                self.notes.refuse(item.place, format!("{remote} is not a local file"), COPY_IT);
                return None;
            }
            let paths: Vec<String> = paths.iter().map(|path| join(&project.folder, path)).collect();
            let Some(first) = paths.first() else { continue };
            if paths.iter().any(|path| including.contains(path)) {
                self.notes.refuse(item.place, "this file includes itself", "");
                return None;
            }
            let folder = match item.get("project_directory").and_then(Node::text) {
                Some(folder) => join(&project.folder, folder),
                None => parent(first).to_owned(),
            };
            let env_files = match item.get("env_file") {
                Some(files) => self.notes.strings(files),
                None => Vec::new(),
            };
            let mut env_files: Vec<(String, bool)> =
                env_files.iter().map(|path| (join(&project.folder, path), true)).collect();
            if env_files.is_empty() {
                env_files.push((join(&folder, ".env"), false));
            }
            let variables = self.read_variables(&env_files, &folder, &project.variables);
            let variables = Rc::new(variables);
            let included = Project { folder, variables, including: including.clone() };
            let mut included = self.load_files(&paths, &included)?;
            if let Value::Map(map) = &mut included.value {
                map.retain(|key, _| !["name", "version"].contains(&key.as_str()));
            }
            self.spend(item.place, included.size())?;
            let place = document.place;
            document = match merge(included, document, &[]) {
                Ok(merged) => Node { place, ..merged },
                Err(mismatch) => {
                    self.notes.refuse(mismatch.place, mismatch.reason, "");
                    return None;
                }
            };
        }
        Some(document)
    }

    /// Completes every service that has `extends`.
    fn extend_all(&mut self, mut document: Node, path: &str, project: &Project) -> Option<Node> {
        let Some(services) = document.get("services").and_then(Node::map) else {
            return Some(document);
        };
        let siblings = Siblings { path, project, services };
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

    fn extend(
        &mut self,
        name: &str,
        siblings: &Siblings<'_>,
        chain: &mut Vec<(String, String)>,
    ) -> Option<Node> {
        let mut service = siblings.services.get(name)?.clone();
        self.spend(service.place, service.size())?;
        let Value::Map(map) = &mut service.value else { return Some(service) };
        let Some(extends) = map.remove("extends") else { return Some(service) };
        let place = extends.place;
        let link = (siblings.path.to_owned(), name.to_owned());
        if chain.contains(&link) || chain.len() >= EXTENDS_MAX {
            self.notes.refuse(place, format!("the service {name} extends itself"), "");
            return None;
        }
        chain.push(link);
        let base_name = self.notes.text(extends.get("service").unwrap_or(&extends))?;
        let base = match extends.get("file").and_then(Node::text) {
            None => self.find_base(&base_name, siblings, place, chain)?,
            Some(file) if is_remote(file) => {
                self.notes.refuse(place, format!("{file} is not a local file"), COPY_IT);
                return None;
            }
            Some(file) => {
                let path = join(&siblings.project.folder, file);
                let project =
                    Project { folder: parent(&path).to_owned(), ..siblings.project.clone() };
                let services =
                    self.documents(&path, &project)?.into_iter().find_map(
                        |document| match document.value {
                            Value::Map(mut map) => map.remove("services"),
                            _ => None,
                        },
                    );
                let services = services.as_ref().and_then(Node::map).cloned().unwrap_or_default();
                let siblings = Siblings { path: &path, project: &project, services: &services };
                self.find_base(&base_name, &siblings, place, chain)?
            }
        };
        match merge(base, service, &["services", name]) {
            Ok(merged) => Some(merged),
            Err(mismatch) => {
                self.notes.refuse(mismatch.place, mismatch.reason, "");
                None
            }
        }
    }

    fn find_base(
        &mut self,
        name: &str,
        siblings: &Siblings<'_>,
        place: Place,
        chain: &mut Vec<(String, String)>,
    ) -> Option<Node> {
        if siblings.services.contains_key(name) {
            return self.extend(name, siblings, chain);
        }
        let file = shown(&self.request.folder, siblings.path);
        self.notes.refuse(place, format!("there is no service {name} in {file}"), "");
        None
    }

    /// Counts copied values, so that a small file cannot fill the memory.
    fn spend(&mut self, place: Place, nodes: usize) -> Option<()> {
        let left = self.budget.checked_sub(nodes);
        if left.is_none() {
            self.notes.refuse(place, "the app has more than 1,000,000 values", "");
        }
        self.budget = left?;
        Some(())
    }
}

/// Whether Compose would download a file first.
fn is_remote(path: &str) -> bool {
    path.contains("://") || path.starts_with("git@") || path.starts_with("github.com/")
}

/// The name of a file in findings.
fn shown(folder: &str, path: &str) -> String {
    below(folder, path).unwrap_or(path).to_owned()
}

pub(super) struct Mismatch {
    pub place: Place,
    pub reason: String,
}

enum Rule {
    /// Maps are merged, lists are joined, the later scalar wins.
    Merge,
    Replace,
    /// `KEY=VALUE`: both become lists. The reader takes the last value of a key.
    Pairs,
    /// Names, as a list or as a map with settings.
    Names,
    /// `build: FOLDER` is `build: {context: FOLDER}`.
    Build,
    /// Options are merged only if the driver is the same.
    Logging,
}

fn rule(path: &[&str]) -> Rule {
    match path {
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "ulimits", _] => Rule::Replace,
        [
            "services",
            _,
            "annotations" | "dns" | "dns_opt" | "dns_search" | "env_file" | "environment"
            | "extra_hosts" | "label_file" | "labels" | "sysctls" | "tmpfs",
        ]
        | ["services", _, "deploy", "labels"]
        | ["services", _, "build", "args" | "additional_contexts" | "extra_hosts" | "labels"]
        | ["networks" | "volumes", _, "labels"] => Rule::Pairs,
        ["services", _, "depends_on" | "networks" | "models"] => Rule::Names,
        ["services", _, "build"] => Rule::Build,
        ["services", _, "logging"] => Rule::Logging,
        _ => Rule::Merge,
    }
}

/// Merges `later` over `earlier`. `path` is where both are.
pub(super) fn merge(earlier: Node, later: Node, path: &[&str]) -> Result<Node, Mismatch> {
    let (earlier, later) = match rule(path) {
        Rule::Replace => return Ok(later),
        Rule::Pairs => (as_list(earlier), as_list(later)),
        Rule::Names => (as_names(earlier), as_names(later)),
        Rule::Build => (as_build(earlier), as_build(later)),
        Rule::Logging if has_other_driver(&earlier, &later) => return Ok(later),
        Rule::Logging | Rule::Merge => (earlier, later),
    };
    let place = later.place;
    let value = match (earlier.value, later.value) {
        (earlier, Value::Null) => earlier,
        (Value::Map(earlier), Value::Map(later)) => Value::Map(merge_maps(earlier, later, path)?),
        (Value::List(mut earlier), Value::List(later)) => {
            earlier.extend(later);
            Value::List(earlier)
        }
        (Value::Map(_) | Value::List(_), _) => {
            let reason = format!("{} cannot replace a list or map", path.join("."));
            return Err(Mismatch { place, reason });
        }
        (_, later) => later,
    };
    Ok(Node::new(value, place))
}

fn merge_maps(mut earlier: Map, later: Map, path: &[&str]) -> Result<Map, Mismatch> {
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

/// Removes what is marked `!reset` and did not meet anything.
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
    let place = node.place;
    let items = match node.value {
        Value::List(_) | Value::Null => return node,
        Value::Map(map) => map
            .into_iter()
            .map(|(key, node)| {
                let text = node.text().map_or(key.clone(), |value| format!("{key}={value}"));
                Node::new(Value::Text(text), node.place)
            })
            .collect(),
        _ => vec![node],
    };
    Node::new(Value::List(items), place)
}

fn as_names(node: Node) -> Node {
    let Value::List(items) = &node.value else { return node };
    let names = items
        .iter()
        .filter_map(|item| Some((item.text()?.to_owned(), Node::new(Value::Null, item.place))));
    Node::new(Value::Map(names.collect()), node.place)
}

fn as_build(node: Node) -> Node {
    let place = node.place;
    match node.value {
        Value::Text(_) => Node::new(Value::Map([("context".to_owned(), node)].into()), place),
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

/// The file of an app, best first.
pub(super) const FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// What is read over it, if it is there.
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yaml",
    "compose.override.yml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The request with all its files, as absolute paths: those that it names, else those in `COMPOSE_FILE`, else
/// the usual names in its folder or in the next one above. The folder of the first file is the project's.
pub(super) fn locate(request: &Request, files: &dyn ProjectFiles) -> Request {
    let mut request = request.clone();
    let start = request.folder.clone();
    let absolute = |names: &[String]| names.iter().map(|name| join(&start, name)).collect();
    if !request.files.is_empty() {
        request.files = absolute(&request.files);
        return request;
    }
    let outer = request.variables.clone();
    let mut variables = Variables::new();
    for (path, _) in variable_files(&request) {
        // The loader reads them again, and says what is wrong with them.
        let text = files.read(&path).ok().flatten().unwrap_or_default();
        let lookup = |name: &str| outer.get(name).cloned();
        variables.extend(dotenv::parse(&text, &lookup).unwrap_or_default());
    }
    variables.extend(outer);
    let listed = variables.get("COMPOSE_FILE").map_or("", String::as_str);
    let separator = variables.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
    let listed = listed.split(separator).filter(|name| !name.is_empty()).map(str::to_owned);
    request.files = absolute(&listed.collect::<Vec<_>>());
    if request.files.is_empty() {
        request.files = usual_files(&start, files);
    }
    let folder = request.files.first().map_or(start.as_str(), |first| parent(first));
    if folder != start {
        // `.env` where the person is counts more than the one of the project.
        (request.folder, request.variables) = (folder.to_owned(), variables);
    }
    request
}

/// The files with variables, and whether they must be there.
pub(super) fn variable_files(request: &Request) -> Vec<(String, bool)> {
    let listed = request.variables.get("COMPOSE_ENV_FILES").map_or("", String::as_str);
    let listed = listed.split(',').filter(|name| !name.is_empty()).map(str::to_owned);
    let named: Vec<String> =
        if request.env_files.is_empty() { listed.collect() } else { request.env_files.clone() };
    if named.is_empty() {
        return vec![(join(&request.folder, ".env"), false)];
    }
    named.iter().map(|path| (join(&request.folder, path), true)).collect()
}

/// The first of the usual names, and the first override beside it.
fn usual_files(start: &str, files: &dyn ProjectFiles) -> Vec<String> {
    let mut folder = start;
    loop {
        let exists = |name: &&str| !matches!(files.read(&join(folder, name)), Ok(None));
        let first = |names: &[&'static str]| names.iter().copied().find(exists);
        if let Some(name) = first(&FILE_NAMES) {
            let names = std::iter::once(name).chain(first(&OVERRIDE_NAMES));
            return names.map(|name| join(folder, name)).collect();
        }
        if folder == "/" {
            return Vec::new();
        }
        folder = parent(folder);
    }
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("/", |(folder, _)| if folder.is_empty() { "/" } else { folder })
}

/// The path below a folder; none if it is not in there.
pub(super) fn below<'p>(folder: &str, path: &'p str) -> Option<&'p str> {
    path.strip_prefix(folder.trim_end_matches('/'))?.strip_prefix('/')
}
