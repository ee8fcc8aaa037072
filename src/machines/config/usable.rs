//! Uses as much of the document's configuration as possible.
//!
//! Two valid writes may contradict each other after the document merges them, and an older version
//! may have written something that this version rejects. Neither may stop a member or a command. So
//! invalid values are ignored and reported, and the rest is used. Which values are ignored depends
//! only on the layers: members with the same layers ignore the same values.

use raptor_model::{FieldChange, FieldPath};
use serde_json::{Map, Value};

use crate::config::error::{LayerSource, Problem};
use crate::config::json_decoding::{ValueLocation, deserialise_strictly};
use crate::config::load::{merge, without_comments_and_nulls};
use crate::config::module::ModuleVariables;
use crate::config::schema::Config;
use crate::config::validate::validate;

/// The sections in which one invalid value causes its whole entry to be ignored. Half of a rule,
/// for example, would not do what its author wanted.
const SECTIONS_IGNORED_BY_ENTRY: [&str; 5] =
    ["rules", "hooks", "server_types", "modules", "artefacts"];

/// The number of invalid values after which whole sections are ignored instead of single values, to
/// limit the work.
const FAULTS_MAX: usize = 100;

/// The maximum number of values to try removing in the search for the value that causes one
/// validation error.
const CANDIDATES_MAX: usize = 1_000;

/// A valid configuration, together with the problems that were found in the document.
pub(super) struct UsableConfig {
    pub(super) config: Config,
    pub(super) problems: Vec<Problem>,
}

/// The part of the configuration that lies below the document's layer and is known to be valid.
#[derive(Clone, Copy)]
pub(super) struct BaseLayers<'g> {
    /// The merged values of the modules and the configuration file.
    pub(super) base: &'g Value,
    /// The variables that each provisioning module declares.
    pub(super) modules: &'g ModuleVariables,
}

impl BaseLayers<'_> {
    /// Merges the document's `layer` on top of the base layers, and leaves out the values that are
    /// invalid.
    ///
    /// # Errors
    ///
    /// Returns the remaining problems if removing values from `layer` cannot fix them.
    pub(super) fn merge_dropping_invalid(
        self,
        layer: &Value,
    ) -> Result<UsableConfig, Vec<Problem>> {
        let mut layer = layer.clone();
        let mut ignored: Vec<Problem> = Vec::new();
        loop {
            let (config, problems) = self.merge_and_validate(&layer);
            let has_valid_types = match config {
                Some(mut config) if !problems.iter().any(Problem::is_invalid_value) => {
                    resolve_rule_conflicts(&mut config);
                    ignored.extend(problems.into_iter().map(|problem| with_fix(&layer, problem)));
                    return Ok(UsableConfig { config, problems: ignored });
                }
                config => config.is_some(),
            };

            let has_too_many_faults = ignored.len() > FAULTS_MAX;
            let ignored_before = ignored.len();
            for fault in problems.iter().filter(|problem| problem.is_invalid_value()) {
                let path = match (has_too_many_faults, has_valid_types) {
                    (true, _) => section_of(&layer, fault),
                    // A value of a wrong type is itself the cause.
                    (false, false) => path_to_ignore(&layer, &fault.path),
                    (false, true) => self.find_cause(&layer, fault),
                };
                let Some(path) = path else { continue };
                remove(&mut layer, &path);
                ignored.push(Problem { fix: Some(FieldChange::Unset { path }), ..fault.clone() });
                if has_valid_types {
                    // The other faults may have had the same cause.
                    break;
                }
            }
            if ignored.len() == ignored_before {
                return Err(problems);
            }
        }
    }

    /// Merges `layer` on top of the base layers, and returns the resulting configuration and its
    /// problems.
    ///
    /// If a value has the wrong type, the configuration is `None` and no other checks run.
    pub(super) fn merge_and_validate(self, layer: &Value) -> (Option<Config>, Vec<Problem>) {
        let mut merged = self.base.clone();
        merge(&mut merged, layer);
        let root = FieldPath::root();
        let location = ValueLocation { source: &LayerSource::Merged, text: None, path: &root };
        match deserialise_strictly::<Config>(&mut without_comments_and_nulls(&merged), location) {
            (Some(config), problems) if problems.is_empty() => {
                let problems = validate(&config, self.modules);
                (Some(config), problems)
            }
            (_, problems) => (None, problems),
        }
    }

    /// Returns the path of a value whose removal from `layer` fixes `fault`, or `None` if none was
    /// found.
    ///
    /// The search starts at the fault's own path, continues in its section, and then tries all
    /// other sections.
    fn find_cause(self, layer: &Value, fault: &Problem) -> Option<FieldPath> {
        let section = section_of(layer, fault);
        let siblings = section.iter().flat_map(|section| child_paths(layer, section));
        let all_sections = child_paths(layer, &FieldPath::root());
        let all_entries =
            all_sections.clone().into_iter().flat_map(|section| child_paths(layer, &section));

        path_to_ignore(layer, &fault.path)
            .into_iter()
            .chain(siblings)
            .chain(section.clone())
            .chain(all_entries)
            .chain(all_sections)
            .take(CANDIDATES_MAX)
            .find(|path| self.is_fixed_by_removing(layer, path, fault))
    }

    /// Returns whether `fault` disappears when the value at `path` is removed from `layer`.
    fn is_fixed_by_removing(self, layer: &Value, path: &FieldPath, fault: &Problem) -> bool {
        let mut reduced = layer.clone();
        remove(&mut reduced, path);

        let (config, problems) = self.merge_and_validate(&reduced);
        let is_same = |problem: &Problem| problem.is_invalid_value() && problem.path == fault.path;
        config.is_some() && !problems.iter().any(is_same)
    }
}

/// Returns a configuration with the given `sections` of the document's `layer`, ignoring all local
/// files. Missing or invalid values get their defaults.
///
/// Every member with the same document gets the same result, whatever files it has.
pub fn config_from_sections(layer: &Value, sections: &[&str]) -> Config {
    let mut selected = Map::new();
    for section in sections {
        if let Some(value) = layer.get(section) {
            selected.insert((*section).to_owned(), value.clone());
        }
    }
    // A rule may name a compute type that only a file defines, but validation requires the default
    // types to exist.
    let base = serde_json::json!({ "compute_types": { "local": { "driver": "local" } },
        "server_types": { "headless": {} } });
    let layers = BaseLayers { base: &base, modules: &ModuleVariables::new() };
    layers.merge_dropping_invalid(&Value::Object(selected)).map_or_default(|usable| usable.config)
}

/// Returns the problems that a write introduces, which are those in `after` that are not in
/// `before`.
///
/// Each argument is the document's layer together with its problems. An old problem counts as new
/// if the write changes both the offending value and the problem's message.
pub fn new_problems(before: (&Value, &[Problem]), after: (&Value, Vec<Problem>)) -> Vec<Problem> {
    let (old_layer, old_problems) = before;
    let (new_layer, mut new_problems) = after;

    new_problems.retain(|problem| {
        let is_unchanged = problem.path.value_in(old_layer) == problem.path.value_in(new_layer);
        !old_problems.iter().any(|old| shows_problem_existed(old, problem, is_unchanged))
    });
    new_problems
}

/// Returns whether the problem `old` shows that the problem `new` already existed before a write.
/// `is_unchanged` says whether the write left the value at `new.path` as it was.
fn shows_problem_existed(old: &Problem, new: &Problem, is_unchanged: bool) -> bool {
    if old.path == new.path && (is_unchanged || old.what == new.what) {
        return true;
    }
    // When an entry is ignored completely, its first fault hides the others.
    is_unchanged
        && is_in_entry_ignored_as_whole(&new.path)
        && enclosing_entry(&old.path) == enclosing_entry(&new.path)
}

/// Returns the path of the top-level section that contains `fault`, or `None` if `layer` lacks that
/// section.
fn section_of(layer: &Value, fault: &Problem) -> Option<FieldPath> {
    let section = FieldPath::root().join(fault.path.keys().first()?);
    section.value_in(layer)?;
    Some(section)
}

/// Returns the paths of the keys of the object at `path`, except for the section `user`.
fn child_paths(layer: &Value, path: &FieldPath) -> Vec<FieldPath> {
    let object = path.value_in(layer).and_then(Value::as_object);
    let paths = object.into_iter().flat_map(Map::keys).map(|key| path.join(key));
    paths.filter(|path| path.keys() != ["user"]).collect()
}

/// Returns the path to remove from `layer` if the value at `path` is invalid, or `None` if `layer`
/// does not set it.
fn path_to_ignore(layer: &Value, path: &FieldPath) -> Option<FieldPath> {
    if is_in_entry_ignored_as_whole(path) {
        removable_path(layer, &enclosing_entry(path))
    } else {
        removable_path(layer, path)
    }
}

/// Returns `path` itself, or the path of the list that contains the value, because a list is only
/// removed as a whole. Returns `None` if `layer` does not set the value.
fn removable_path(layer: &Value, path: &FieldPath) -> Option<FieldPath> {
    let mut here = layer;
    let mut depth = 0;
    for key in path.keys() {
        let Value::Object(map) = here else { break };
        here = map.get(key)?;
        depth += 1;
    }
    let keys = path.keys().iter().take(depth).cloned();
    FieldPath::from_keys(keys).ok().filter(|path| !path.is_root())
}

/// Returns whether `path` is inside an entry, such as a rule, that is ignored as a whole if any
/// part is invalid.
fn is_in_entry_ignored_as_whole(path: &FieldPath) -> bool {
    match path.keys() {
        [section, key, _, ..] if has_targets(section) => key == "targets",
        [section, _, ..] => SECTIONS_IGNORED_BY_ENTRY.contains(&section.as_str()),
        _ => false,
    }
}

/// Returns whether `section` keeps its entries one level deeper, under the key `targets`, as
/// `backup` and `notify` do.
fn has_targets(section: &str) -> bool {
    matches!(section, "backup" | "notify")
}

/// Returns the path of the entry that contains `path`, such as `rules.web` for `rules.web.min`.
fn enclosing_entry(path: &FieldPath) -> FieldPath {
    let depth = if path.keys().first().is_some_and(|section| has_targets(section)) { 3 } else { 2 };
    FieldPath::from_keys(path.keys().iter().take(depth).cloned()).unwrap_or_default()
}

fn remove(layer: &mut Value, path: &FieldPath) {
    // The path exists in the layer, so it can be removed.
    let _ = FieldChange::Unset { path: path.clone() }.apply(layer);
}

/// Makes `problem` suggest removing the offending value from `layer`, unless it already suggests a
/// fix.
fn with_fix(layer: &Value, problem: Problem) -> Problem {
    if problem.fix.is_some() {
        return problem;
    }

    // A rule without its selector would count every machine, so the whole rule must be removed.
    let is_selector = problem.path.keys().last().is_some_and(|key| key == "select");
    let target = if is_selector { enclosing_entry(&problem.path) } else { problem.path.clone() };
    let fix = removable_path(layer, &target).map(|path| FieldChange::Unset { path });
    Problem { fix, ..problem }
}

/// Fixes the scaling rules that contradict themselves. It raises `max` to at least `min`, so that
/// no needed machine is removed. It also drops the compute types that the rule's selector excludes,
/// so that no machine is created that the rule would not count.
fn resolve_rule_conflicts(config: &mut Config) {
    for rule in config.rules.values_mut() {
        rule.max = rule.max.map(|max| max.max(rule.min));
        if let Some(only) = rule.compute_type().map(str::to_owned) {
            rule.compute_types.retain(|listed| *listed == only);
        }
    }
}

#[cfg(test)]
mod tests;
