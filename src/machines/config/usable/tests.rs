//! Tests that valid writes never make the cluster unusable, even if they contradict each other
//! after a merge.

use proptest::prelude::*;
use raptor_model::identity::testing::key;
use raptor_store::document::Document;
use raptor_store::document::testing::{admission, genesis, set, sync, unset, write};
use serde_json::json;

use super::*;
use crate::config::home::Home;
use crate::config::module::Modules;

/// Returns typical changes that set a value in the configuration.
fn values() -> Vec<FieldChange> {
    let set = |path: &str, value: Value| set(path, value);
    vec![
        set("rules.r", json!({"min": 1, "max": 5})),
        set("rules.r", json!({"min": 4, "max": 5})),
        set("rules.r", json!({"min": 1, "max": 2})),
        set("rules.r", json!({"select": "compute_type=small", "min": 1})),
        set("rules.r", json!({"select": "server_type=web", "min": 1})),
        set("rules.r.compute_types", json!(["small", "docker"])),
        set("rules.r.compute_types", json!(["docker"])),
        set("rules.r.ttl_ms", json!(60_000)),
        set("rules.default.min", json!(5)),
        set("rules.default.max", json!(3)),
        set("rules.default", json!({"min": 2, "max": 2})),
        set("fleet.max", json!(3)),
        set("fleet.max", json!(50)),
        set("compute_types.small", json!({"driver": "local"})),
        set("compute_types.small", json!({"driver": "docker", "image": "a"})),
        set("compute_types.small", json!({"driver": "hetzner", "region": "a"})),
        set("compute_types.small.region", json!("b")),
        set("compute_types.small.image", json!("b")),
        set("default_compute_type", json!("small")),
        set("default_compute_type", json!("docker")),
        set("compute_types.local.available", json!(false)),
        set("server_types.web", json!({"modules": ["headless"]})),
        set("server_types.web.variables.firewall", json!({"tcp_ports": ["80"]})),
        set("default_server_type", json!("web")),
        set("mesh.link_timeout_ms", json!(60_000)),
        set("mesh.link_timeout_ms", json!(1_000)),
        set("mesh.ping_interval_ms", json!(50_000)),
        set("mesh.ping_interval_ms", json!(100)),
        set("mesh.network", json!("200::/7")),
        set("mesh.engine", json!("external")),
        set("mesh.engine", json!("raptor")),
        set("membership.probe_period_ms", json!(10_000)),
        set("membership.probe_period_ms", json!(100)),
        set("membership.probe_timeout_ms", json!(50)),
        set("membership.probe_timeout_ms", json!(900)),
        set("hooks.tell", json!({"event": "after_mesh", "command": "true"})),
        set("hooks.tell.timeout_ms", json!(5)),
        set("hooks.tell.command", json!("false")),
        set("backup.targets.disk", json!({"url": "/b"})),
        set("backup.targets.disk.secret", json!("s")),
        set("backup.every_ms", json!(60_000)),
        set("user.motto", json!({"a": 1})),
    ]
}

/// The paths that typical changes remove from the configuration.
const REMOVED: [&str; 28] = [
    "rules",
    "rules.r",
    "rules.r.min",
    "rules.r.max",
    "rules.r.select",
    "rules.default",
    "fleet",
    "compute_types",
    "compute_types.small",
    "compute_types.small.driver",
    "server_types",
    "server_types.web",
    "default_compute_type",
    "default_server_type",
    "mesh",
    "mesh.network",
    "mesh.engine",
    "mesh.link_timeout_ms",
    "mesh.ping_interval_ms",
    "membership",
    "membership.probe_period_ms",
    "membership.probe_timeout_ms",
    "hooks",
    "hooks.tell",
    "hooks.tell.command",
    "backup",
    "backup.targets.disk",
    "backup.targets.disk.url",
];

/// The layers below the document on a member without a configuration file, and the changes to try
/// on top of them.
struct World {
    base: Value,
    modules: ModuleVariables,
    changes: Vec<FieldChange>,
}

impl World {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let modules = Modules::load(&Home::new(directory.path())).unwrap();
        let mut base = json!({});
        modules.layers().iter().for_each(|layer| merge(&mut base, &layer.value));
        let changes = values().into_iter().chain(REMOVED.map(unset)).collect();
        Self { base, modules: modules.variables(), changes }
    }

    fn load(&self, layer: &Value) -> UsableConfig {
        let base_layers = BaseLayers { base: &self.base, modules: &self.modules };
        base_layers
            .merge_dropping_invalid(layer)
            .unwrap_or_else(|problems| panic!("{layer}: {problems:?}"))
    }

    /// Returns the layer after `change`, or `None` if a command would reject the change.
    fn accepts(&self, before: &Value, change: &FieldChange) -> Option<Value> {
        let mut after = before.clone();
        change.apply(&mut after).ok()?;
        let known = self.load(before).problems;
        let found = self.load(&after).problems;
        if new_problems((before, &known), (&after, found)).is_empty() { Some(after) } else { None }
    }

    /// Writes the changes with the indices `picks` to `document` as the member `author`, skipping
    /// rejected changes.
    fn write(&self, document: &mut Document, author: u64, picks: &[usize]) {
        for pick in picks {
            let change = &self.changes[pick % self.changes.len()];
            let layer = document.config_layer();
            let change = change.clone();
            if self.accepts(&layer, &change).is_some() {
                let path = change.path().prefixed_with(&FieldPath::root().join("config"));
                let below = match change {
                    FieldChange::Set { value, .. } => FieldChange::Set { path, value },
                    FieldChange::SetExact { value, .. } => FieldChange::SetExact { path, value },
                    FieldChange::Unset { .. } => FieldChange::Unset { path },
                };
                write(document, &key(author), &[below]);
            }
        }
    }
}

/// Returns the merged configuration after two members have shared the changes `common`, and then
/// concurrently written `one` and `other`.
fn merged(world: &World, common: &[usize], one: &[usize], other: &[usize]) -> Value {
    let genesis = genesis(&key(1));
    let mut first = Document::new(genesis.clone(), key(1).node_id());
    let mut second = Document::new(genesis, key(2).node_id());
    write(&mut first, &key(1), &[admission(key(1).node_id()), admission(key(2).node_id())]);
    world.write(&mut first, 1, common);
    sync(&first, &mut second);
    world.write(&mut first, 1, one);
    world.write(&mut second, 2, other);
    sync(&first, &mut second);
    sync(&second, &mut first);
    assert_eq!(first.config_layer(), second.config_layer());
    first.config_layer()
}

/// Applies the suggested fix of each problem in `layer`, and panics unless that removes all
/// problems.
fn mend_all(world: &World, mut layer: Value) {
    for _ in 0..50 {
        let problems = world.load(&layer).problems;
        let Some(problem) = problems.first() else { return };
        let fix = problem.fix.as_ref().unwrap_or_else(|| panic!("{layer}: {problem:?}"));
        let after = world.accepts(&layer, fix).unwrap_or_else(|| panic!("{layer}: {problem:?}"));
        assert_ne!(after, layer, "{problem:?}");
        layer = after;
    }
    panic!("{layer} is never fixed");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn concurrent_valid_writes_give_a_usable_and_repairable_configuration(
        common in prop::collection::vec(any::<usize>(), 0..6),
        one in prop::collection::vec(any::<usize>(), 1..4),
        other in prop::collection::vec(any::<usize>(), 1..4),
    ) {
        let world = World::new();
        let layer = merged(&world, &common, &one, &other);
        mend_all(&world, layer.clone());
        // Changes that have nothing to do with the problems must still work.
        prop_assert!(world.accepts(&layer, &set("user.x", 1)).is_some());
    }
}

#[test]
fn conflict_between_rule_and_fleet_limit_is_reported_and_can_be_repaired() {
    let world = World::new();
    let layer = json!({"rules": {"default": {"min": 5, "max": 5}}, "fleet": {"max": 3}});
    let usable = world.load(&layer);
    assert_eq!(usable.config.rules["default"].min, 5);
    assert_eq!(usable.problems.len(), 1);
    for (change, is_accepted) in [
        (set("user.x", 1), true),
        (set("fleet.max", 5), true),
        (set("rules.default", json!({"min": 2, "max": 2})), true),
        (unset("rules"), true),
        (unset("fleet"), true),
        (set("rules.default.min", 4), false),
        (set("rules.other", json!({"min": 9})), false),
    ] {
        assert_eq!(world.accepts(&layer, &change).is_some(), is_accepted, "{change:?}");
    }
}

#[test]
fn values_of_a_wrong_type_are_refused_on_write_and_ignored_on_load() {
    let world = World::new();
    let nothing = json!({});
    let sections = serde_json::to_value(Config::default()).unwrap();
    for section in sections.as_object().unwrap().keys() {
        for value in [json!([]), json!(5), json!("x"), json!(true)] {
            let before = world.load(&json!({ section.as_str(): value }));
            // `version` 5 has an invalid value; lists and numbers are wrong types everywhere.
            assert!(!before.problems.is_empty(), "{section} takes {value}");
            assert!(world.accepts(&nothing, &set(section, value)).is_none(), "{section}");
            mend_all(&world, json!({ section.as_str(): [] }));
        }
    }
    // An incomplete rule is ignored completely; in other sections, the valid part is used.
    let layer = json!({"rules": {"a": {"select": 5, "max": 0}, "b": {"min": 1}},
        "fleet": {"max": 7, "paused": "maybe"}, "later": {"build": 1}});
    let usable = world.load(&layer);
    assert_eq!(usable.config.rules.keys().collect::<Vec<_>>(), ["b"]);
    assert_eq!((usable.config.fleet.max, usable.config.fleet.paused), (7, false));
    assert_eq!(usable.problems.len(), 3);
    mend_all(&world, layer);
}

#[test]
fn document_with_thousands_of_errors_gives_few_warnings() {
    let world = World::new();
    let wrong: Map<String, Value> =
        (0..2_000).map(|index| (format!("k{index}"), json!(index))).collect();
    let usable = world.load(&json!({"mesh": wrong, "rules": {"a": {"min": 1}}}));
    assert_eq!(usable.config.rules.len(), 1);
    assert!(usable.problems.len() < 200, "{}", usable.problems.len());
}
