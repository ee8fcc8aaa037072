//! Uses as much of the document's configuration as possible.
//!
//! Two valid writes may contradict each other after the document merges them, and an older version may have
//! written something that this one refuses. Neither may stop a member or a command. So invalid values are
//! ignored and reported, and the rest is used. What is ignored depends only on the layers: members with the
//! same layers ignore the same values.

use raptor_model::{FieldChange, FieldPath};
use serde_json::{Map, Value};

use crate::config::error::{LayerSource, Problem};
use crate::config::json_decoding::{ValueLocation, read_strictly};
use crate::config::load::{merge, strip};
use crate::config::module::ModuleVariables;
use crate::config::schema::Config;
use crate::config::validate::validate;

/// Sections whose invalid entries are ignored completely: half a rule would not do what its author wanted.
const WHOLE_ENTRIES: [&str; 5] = ["rules", "hooks", "server_types", "modules", "artefacts"];

/// After this many faults, whole sections are ignored, to limit the work.
const FAULTS_MAX: usize = 100;

/// Most values to try when the cause of a fault is in another section.
const CANDIDATES_MAX: usize = 1_000;

/// A valid configuration, and the problems in the document.
pub(super) struct UsableConfig {
    pub(super) config: Config,
    pub(super) problems: Vec<Problem>,
}

/// Everything below the document: the valid layers, merged, and the modules.
#[derive(Clone, Copy)]
pub(super) struct BaseLayers<'g> {
    pub(super) base: &'g Value,
    pub(super) modules: &'g ModuleVariables,
}

impl BaseLayers<'_> {
    /// Merges the document's `layer` into the configuration. The error has the problems that do not come from
    /// the document.
    pub(super) fn with(self, layer: &Value) -> Result<UsableConfig, Vec<Problem>> {
        let mut layer = layer.clone();
        let mut ignored: Vec<Problem> = Vec::new();
        loop {
            let (config, problems) = self.inspect(&layer);
            let is_typed = match config {
                Some(mut config) if !problems.iter().any(Problem::is_fault) => {
                    settle(&mut config);
                    ignored.extend(problems.into_iter().map(|problem| with_fix(&layer, problem)));
                    return Ok(UsableConfig { config, problems: ignored });
                }
                config => config.is_some(),
            };
            let has_too_many_faults = ignored.len() > FAULTS_MAX;
            let before = ignored.len();
            for fault in problems.iter().filter(|problem| problem.is_fault()) {
                let path = match (has_too_many_faults, is_typed) {
                    (true, _) => section(&layer, fault),
                    // A value of a wrong type is itself the cause.
                    (false, false) => entry(&layer, &fault.path),
                    (false, true) => self.culprit(&layer, fault),
                };
                let Some(path) = path else { continue };
                remove(&mut layer, &path);
                ignored.push(Problem { mend: Some(FieldChange::Unset { path }), ..fault.clone() });
                if is_typed {
                    // The other faults may have had the same cause.
                    break;
                }
            }
            if ignored.len() == before {
                return Err(problems);
            }
        }
    }

    /// The configuration with `layer`, and its problems. While a value has a wrong type, there is no
    /// configuration, and nothing else is checked.
    pub(super) fn inspect(self, layer: &Value) -> (Option<Config>, Vec<Problem>) {
        let mut merged = self.base.clone();
        merge(&mut merged, layer);
        let root = FieldPath::root();
        let place = ValueLocation { source: &LayerSource::Merged, text: None, path: &root };
        match read_strictly::<Config>(&mut strip(&merged), place) {
            (Some(config), problems) if problems.is_empty() => {
                let problems = validate(&config, self.modules);
                (Some(config), problems)
            }
            (_, problems) => (None, problems),
        }
    }

    /// The value to remove from `layer` to fix `fault`: the one at its path, else one next to it, else one
    /// elsewhere.
    fn culprit(self, layer: &Value, fault: &Problem) -> Option<FieldPath> {
        let helps = |path: &FieldPath| {
            let mut less = layer.clone();
            remove(&mut less, path);
            let (config, problems) = self.inspect(&less);
            let is_same = |problem: &Problem| problem.is_fault() && problem.path == fault.path;
            config.is_some() && !problems.iter().any(is_same)
        };
        let section = section(layer, fault);
        let beside = section.iter().flat_map(|section| below(layer, section));
        let elsewhere = below(layer, &FieldPath::root());
        let deeper = elsewhere.clone().into_iter().flat_map(|section| below(layer, &section));
        let own = entry(layer, &fault.path).into_iter();
        let near = own.chain(beside).chain(section.clone());
        near.chain(deeper).chain(elsewhere).take(CANDIDATES_MAX).find(helps)
    }
}

/// The `sections` as only the document sets them, with defaults for missing or invalid values.
///
/// Every member with the same document gets the same result, whatever files it has.
pub fn of_document(layer: &Value, sections: &[&str]) -> Config {
    let mut selected = Map::new();
    for section in sections {
        if let Some(value) = layer.get(section) {
            selected.insert((*section).to_owned(), value.clone());
        }
    }
    // Rules may name compute types that only files define. The default ones must exist.
    let base = serde_json::json!({ "compute_types": { "local": { "driver": "local" } },
        "server_types": { "headless": {} } });
    let layers = BaseLayers { base: &base, modules: &ModuleVariables::new() };
    layers.with(&Value::Object(selected)).map(|usable| usable.config).unwrap_or_default()
}

/// The problems that a write adds: those in `after` that are not in `before`. Each side is a document's layer
/// and its problems. An old problem counts as new if the write changes its value.
pub fn added(before: (&Value, &[Problem]), after: (&Value, Vec<Problem>)) -> Vec<Problem> {
    let ((before, known), (after, found)) = (before, after);
    let is_known = |problem: &Problem| {
        let is_as_it_was = problem.path.find(before) == problem.path.find(after);
        let is_same = |known: &Problem| {
            known.path == problem.path && (is_as_it_was || known.what == problem.what)
        };
        // When an entry is ignored completely, its first fault hides the others.
        let is_behind = |known: &Problem| {
            is_as_it_was && is_whole(&problem.path) && whole(&known.path) == whole(&problem.path)
        };
        known.iter().any(|known| is_same(known) || is_behind(known))
    };
    found.into_iter().filter(|problem| !is_known(problem)).collect()
}

/// The section of a fault, if `layer` has it.
fn section(layer: &Value, fault: &Problem) -> Option<FieldPath> {
    let section = FieldPath::root().join(fault.path.keys().first()?);
    section.find(layer).is_some().then_some(section)
}

/// The paths directly below `path`, if that is an object; without the user's own values.
fn below(layer: &Value, path: &FieldPath) -> Vec<FieldPath> {
    let object = path.find(layer).and_then(Value::as_object);
    let paths = object.into_iter().flat_map(Map::keys).map(|key| path.join(key));
    paths.filter(|path| path.keys() != ["user"]).collect()
}

/// What is ignored when the value at `path` is invalid; none if the layer does not set it.
fn entry(layer: &Value, path: &FieldPath) -> Option<FieldPath> {
    if is_whole(path) { holder(layer, &whole(path)) } else { holder(layer, path) }
}

/// Path of the value at `path`, or of the list that contains it.
fn holder(layer: &Value, path: &FieldPath) -> Option<FieldPath> {
    let (mut here, mut depth) = (layer, 0);
    for key in path.keys() {
        let Value::Object(map) = here else { break };
        here = map.get(key)?;
        depth += 1;
    }
    let keys = path.keys().iter().take(depth).cloned();
    FieldPath::from_keys(keys).ok().filter(|path| !path.is_root())
}

/// Whether `path` is in an entry that is ignored completely.
fn is_whole(path: &FieldPath) -> bool {
    match path.keys() {
        [section, key, _, ..] if has_targets(section) => key == "targets",
        [section, _, ..] => WHOLE_ENTRIES.contains(&section.as_str()),
        _ => false,
    }
}

/// Whether the entries of `section` are one level deeper, under the key `targets`.
fn has_targets(section: &str) -> bool {
    matches!(section, "backup" | "notify")
}

/// The entry that contains `path`.
fn whole(path: &FieldPath) -> FieldPath {
    let depth = if path.keys().first().is_some_and(|section| has_targets(section)) { 3 } else { 2 };
    FieldPath::from_keys(path.keys().iter().take(depth).cloned()).unwrap_or_default()
}

fn remove(layer: &mut Value, path: &FieldPath) {
    // The path exists in the layer, so it can be removed.
    let _ = FieldChange::Unset { path: path.clone() }.apply(layer);
}

/// A problem that is not ignored, with the change that fixes it.
fn with_fix(layer: &Value, problem: Problem) -> Problem {
    let is_selection = problem.path.keys().last().is_some_and(|key| key == "select");
    let unset = || {
        // A rule without its selector would count every machine.
        let place = if is_selection { whole(&problem.path) } else { problem.path.clone() };
        Some(FieldChange::Unset { path: holder(layer, &place)? })
    };
    let mend = problem.mend.clone().or_else(unset);
    Problem { mend, ..problem }
}

/// Resolves contradictions within rules: so that no needed machine is removed, and none is created that would
/// not count.
fn settle(config: &mut Config) {
    for rule in config.rules.values_mut() {
        rule.max = rule.max.map(|max| max.max(rule.min));
        if let Some(only) = rule.compute_type().map(str::to_owned) {
            rule.compute_types.retain(|listed| *listed == only);
        }
    }
}

#[cfg(test)]
mod tests;
