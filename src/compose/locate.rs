//! Which files belong to a project, where its folder is, and paths on the person's computer.

use crate::dotenv::{self, Variables};
use crate::{ProjectFiles, Request};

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

/// Joins a path to a folder, and removes `.` and `..`. The result is absolute if the folder is.
pub(super) fn join(folder: &str, path: &str) -> String {
    let whole = if path.starts_with('/') { path.to_owned() } else { format!("{folder}/{path}") };
    let mut parts = Vec::new();
    for part in whole.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("/", |(folder, _)| if folder.is_empty() { "/" } else { folder })
}

/// The path below a folder; none if it is not in there.
pub(super) fn below<'p>(folder: &str, path: &'p str) -> Option<&'p str> {
    path.strip_prefix(folder.trim_end_matches('/'))?.strip_prefix('/')
}
