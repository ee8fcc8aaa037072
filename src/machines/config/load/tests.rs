//! Tests loading and merging the layers, the error messages, and the examples in the documentation.

use proptest::prelude::*;
use raptor_sys::files::write_atomic;
use serde_json::{Value, json};

use super::*;
use crate::config::schema::schema;

fn load_text(text: &str) -> Result<LoadedConfig, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    write_atomic(&home.config_file(), text.as_bytes()).unwrap();
    load(&home, None, None)
}

/// Returns the error message for the configuration file `text`, without the directory in the file's
/// path.
fn error_message(text: &str) -> String {
    let message = load_text(text).unwrap_err().to_string();
    let lines = message.lines().map(|line| line.rsplit('/').next().unwrap());
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn firewall_is_rejected_where_it_would_have_no_effect() {
    load_text(r#"{"compute_types": {"hetzner": {"firewall": "7"}}}"#).unwrap();

    let message = error_message(r#"{"compute_types": {"digitalocean": {"firewall": "7"}}}"#);
    assert!(message.contains("apply the firewall to a tag"), "{message}");
}

#[test]
fn empty_configuration_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let loaded = load(&Home::new(directory.path()), None, None).unwrap();
    assert_eq!(loaded.config.cluster.name.as_str(), "default");
    assert_eq!(loaded.config.default_compute_type, "local");
    assert_eq!(loaded.config.compute_types["local"].driver, "local");
    assert_eq!(loaded.config.server_types["headless"].modules, ["headless"]);
}

#[test]
fn later_configuration_layers_win_and_null_resets_a_value() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let text =
        r#"{"mesh": {"rings": 4}, "user": {"a": 1, "b": 2}, "ssh": {"concurrent_handshakes": 8}}"#;
    write_atomic(&home.config_file(), text.as_bytes()).unwrap();
    let document = json!({"mesh": {"rings": 5}, "user": {"a": null}, "ssh": null});
    let loaded = load(&home, None, Some(&document)).unwrap();
    assert_eq!(loaded.config.mesh.rings, 5);
    assert_eq!(Value::Object(loaded.config.user.clone()), json!({"b": 2}));
    assert_eq!(loaded.config.ssh.concurrent_handshakes, 32);
    let origin = loaded.layers.origin(&"mesh.rings".parse().unwrap()).unwrap();
    assert_eq!(origin.name, LayerName::Document);
    assert_eq!(loaded.layers.raw_of_kind(LayerName::Document), document);
}

#[test]
fn error_in_a_configuration_file_names_line_path_and_suggestion() {
    for (text, expected) in [
        (
            "{\n  \"mesh\": {\n    \"lissten\": \"[::]:1\"\n  }\n}",
            "mutable_config.json:3:5: mesh.lissten: unknown key; did you mean \"listen\"? \
             (known: listen, rings, ",
        ),
        (
            "{\n  \"mesh\": {\"rings\": \"three\"}}",
            "mutable_config.json:2:12: mesh.rings: expected a whole number from 0 to 255, found \
             the string \"three\"",
        ),
        ("{\"mesh\": 3}", "mutable_config.json:1:2: mesh: expected an object, found the number 3"),
        (
            "{\"mesh\": {\"listen\": \"nowhere\"}}",
            "mutable_config.json:1:11: mesh.listen: invalid socket address syntax",
        ),
        (
            "{\n \"mesh\": {\"rings\": 99},\n \"default_server_type\": \"headless\"}",
            "mutable_config.json:2:11: mesh.rings: expected 1 to 8, found 99",
        ),
        (
            "{\n\n \"default_server_type\": \"headles\"}",
            "mutable_config.json:3:2: default_server_type: there is no server type \"headles\"; \
             did you mean \"headless\"? (known: ",
        ),
        (
            "{\"compute_types\": {\"docker\": {\n\"imgae\": 1}}}",
            "mutable_config.json:2:1: compute_types.docker.imgae: unknown key; did you mean \
             \"image\"? (known: program, image, dockerfile, base_image, network, run_arguments, publish_ssh)",
        ),
        (
            "{\"compute_types\": {\"mine\": {\"driver\": \"dokcer\"}}}",
            "mutable_config.json:1:29: compute_types.mine.driver: there is no driver \"dokcer\"; \
             did you mean \"docker\"? (known: digitalocean, docker, ec2, ",
        ),
        ("{\n  \"mesh\": {,}\n}", "mutable_config.json:2:12: not valid JSON: key must be a string"),
        ("[]", "mutable_config.json:1:1: expected an object"),
        ("{\"version\": 2}", "mutable_config.json:1:2: version: this build reads version 1"),
    ] {
        let message = error_message(text);
        // If the message ends in a long list, only its beginning is compared.
        let is_prefix = expected.ends_with(", ") || expected.ends_with("(known: ");
        let is_reported = message == expected || is_prefix && message.starts_with(expected);
        assert!(is_reported, "{message}");
    }
}

#[test]
fn all_problems_of_a_configuration_file_are_reported_at_once() {
    let text = "{\"mehs\": {}, \"ssh\": {\"options\": []}, \"mesh\": {\"rings\": -1}}";
    assert_eq!(error_message(text).lines().count(), 3);
}

#[test]
fn explicitly_given_configuration_file_must_exist() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let error = load(&home, Some(&directory.path().join("none.json")), None).unwrap_err();
    assert!(matches!(error, ConfigError::File(_)));
}

#[test]
fn invalid_value_in_the_document_is_ignored_and_reported_with_its_path() {
    let directory = tempfile::tempdir().unwrap();
    let load_document = |document: Value| load(&Home::new(directory.path()), None, Some(&document));
    load_document(json!({"user": {"anything": {"at": ["all"]}}})).unwrap();
    for (document, expected) in [
        (json!({"mesh": {"rings": 0}}), "cluster settings: mesh.rings: expected 1 to 8, found 0"),
        (
            json!({"default_compute_type": "locl"}),
            "cluster settings: default_compute_type: there is no compute type \"locl\"; did you mean",
        ),
    ] {
        let loaded = load_document(document).unwrap();
        let message = loaded.warnings[0].to_string();
        assert!(message.starts_with(expected), "{message}");
        assert_eq!(
            (loaded.config.mesh.rings, loaded.config.default_compute_type),
            (3, "local".into())
        );
    }
    let misspelt = load_document(json!({"mehs": {}})).unwrap().warnings[0].to_string();
    let expected = "cluster settings: mehs: unknown key; did you mean \"mesh\"? (known: ";
    assert!(misspelt.starts_with(expected), "{misspelt}");
}

#[test]
fn unknown_keys_in_the_document_are_ignored_and_reported() {
    let directory = tempfile::tempdir().unwrap();
    let document = json!({"mesh": {"rings": 4, "colour": "red"}, "hyperdrive": {}});
    let loaded = load(&Home::new(directory.path()), None, Some(&document)).unwrap();
    assert_eq!(loaded.config.mesh.rings, 4);
    assert_eq!(loaded.warnings.len(), 2);
}

#[test]
fn release_comes_from_the_own_file_and_never_from_the_document() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    std::fs::write(home.config_file(), r#"{"release": {"url": "https://mine"}}"#).unwrap();
    let document = json!({"release": {"url": "https://theirs", "public_key": "theirs"}});
    let release = load(&home, None, Some(&document)).unwrap().config.release;
    assert_eq!((release.url.as_str(), release.public_key.as_str()), ("https://mine", ""));
}

#[test]
fn example_configuration_is_valid_and_shows_every_key() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../mutable_config.example.json");
    let text = std::fs::read_to_string(&path).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let loaded = check_file(&Home::new(directory.path()), &path).unwrap();
    let raw: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(loaded.layers.raw_of_kind(LayerName::File), raw);
    // The configuration must survive a round trip through JSON.
    let written = serde_json::to_value(&loaded.config).unwrap();
    let again: Config = serde_json::from_value(without_comments_and_nulls(&written)).unwrap();
    assert_eq!(again, loaded.config);
    // The example shows every key of the schema.
    let defaults = serde_json::to_value(Config::default()).unwrap();
    for (section, value) in defaults.as_object().unwrap() {
        assert!(raw.get(section).is_some(), "{section} is missing");
        for key in value.as_object().into_iter().flat_map(Map::keys) {
            let path = format!("{section}.{key}");
            let is_hidden = crate::config::TUNING_TIMERS.contains(&path.as_str());
            assert_eq!(raw[section].get(key).is_none(), is_hidden, "{path}");
        }
    }
    assert!(raw.get("_comment").is_some());
}

/// Returns the fenced code blocks in the Markdown `page` that are marked as `language`.
fn code_blocks<'a>(page: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let fence = format!("```{language}\n");
    let starts: Vec<usize> = page.match_indices(&fence).map(|(at, _)| at + fence.len()).collect();
    starts.into_iter().filter_map(|start| page[start..].split("```").next())
}

#[test]
fn compute_type_examples_in_the_documentation_are_valid() {
    let page = include_str!("../../../../docs/guides/machines.md");
    let mut count = 0;
    for text in code_blocks(page, "json") {
        load_text(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        count += 1;
    }
    assert_eq!(count, 2);
    let plugin =
        code_blocks(include_str!("../../../../docs/guides/drivers.md"), "json").next().unwrap();
    assert_eq!(load_text(plugin).unwrap().config.compute_types["lab"].driver, "plugin");

    // Defines a compute type in both ways that the page describes.
    let page = include_str!("../../../../docs/guides/clouds.md");
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let manifest = home.modules_directory().join("compute_types/helsinki/module.toml");
    std::fs::create_dir_all(manifest.parent().unwrap()).unwrap();
    std::fs::write(&manifest, code_blocks(page, "toml").next().unwrap()).unwrap();
    let installed = load(&home, None, None).unwrap().config;
    let line = load_text(code_blocks(page, "json").next().unwrap()).unwrap().config;
    let parameters = |config: &Config| config.compute_types["helsinki"].parameters.clone();
    assert_eq!(parameters(&installed), parameters(&line));
}

#[test]
fn the_schema_describes_every_key() {
    let schema = schema();
    let text = schema.to_string();
    assert!(text.contains("The interval between pings on an idle link"));
    assert_eq!(schema["additionalProperties"], false);
    for section in schema["$defs"].as_object().unwrap().values() {
        for (key, property) in section["properties"].as_object().into_iter().flatten() {
            assert!(property.get("description").is_some(), "{key} has no description");
        }
    }
}

#[test]
fn arbitrary_text_never_panics() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        if let Ok(mut value) = parse(&text, &LayerSource::Document) {
            let root = FieldPath::root();
            let location =
                ValueLocation { source: &LayerSource::Document, text: Some(&text), path: &root };
            let _ = deserialise_strictly::<Config>(&mut value, location);
        }
    });
}

#[test]
fn module_variables_must_exist_and_have_the_right_type() {
    for (text, expected) in [
        (
            "{\"provision\": {\"variables\": {\"firewall\": {\n\"rollback_s\": \"soon\"}}}}",
            "mutable_config.json:2:1: provision.variables.firewall.rollback_s: expected a whole \
             number, found \"soon\"",
        ),
        (
            "{\"server_types\": {\"headless\": {\"variables\": {\"monitoring\": {\n\"prot\": 1}}}}}",
            "mutable_config.json:2:1: server_types.headless.variables.monitoring.prot: there is no \
             variable \"prot\"; did you mean \"port\"? (known: listen, port)",
        ),
        (
            "{\"provision\": {\"variables\": {\n\"firewal\": {}}}}",
            "mutable_config.json:2:1: provision.variables.firewal: there is no provisioning module \
             \"firewal\"; did you mean \"firewall\"? (known: ",
        ),
    ] {
        let message = error_message(text);
        assert!(message.starts_with(expected), "{message}");
    }
    let fits = "{\"provision\": {\"variables\": {\"firewall\": {\"tcp_ports\": [\"80\"]}}}}";
    assert!(load_text(fits).is_ok());
}

fn merged(base: &Value, over: &Value) -> Value {
    let mut result = base.clone();
    merge(&mut result, over);
    result
}

#[test]
fn merging_layers_combines_objects_and_replaces_other_values() {
    let base = json!({"a": {"x": 1, "y": 2}, "b": [1], "c": 1});
    let over = json!({"a": {"y": null, "z": 3}, "b": [2], "c": {"d": null}});
    assert_eq!(merged(&base, &over), json!({"a": {"x": 1, "z": 3}, "b": [2], "c": {}}));
}

#[test]
fn origin_of_a_value_is_the_highest_layer_that_sets_it() {
    let layer = |name, value| Layer { name, source: LayerSource::Document, text: None, value };
    let layers = Layers(vec![
        layer(LayerName::Bundled, json!({"a": {"x": 1, "y": 1}})),
        layer(LayerName::File, json!({"a": {"y": 2}})),
    ]);
    let origin = |path: &str| layers.origin(&path.parse().unwrap()).map(|layer| layer.name);
    assert_eq!(origin("a.x"), Some(LayerName::Bundled));
    assert_eq!(origin("a.y"), Some(LayerName::File));
    assert_eq!(origin("b"), None);
}

#[test]
fn comments_and_nulls_are_removed_at_every_level() {
    let value = json!({"_comment": "x", "a": {"_comment_2": 1, "b": null, "c": [null]}});
    assert_eq!(without_comments_and_nulls(&value), json!({"a": {"c": [null]}}));
}

/// Generates random JSON values, which contain nulls only if `nulls` is true.
fn tree(nulls: bool) -> impl Strategy<Value = Value> {
    let leaf = if nulls {
        prop_oneof![Just(Value::Null), any::<u8>().prop_map(Value::from)].boxed()
    } else {
        any::<u8>().prop_map(Value::from).boxed()
    };
    leaf.prop_recursive(3, 16, 3, |inner| {
        prop::collection::btree_map("[abc]", inner, 0..3)
            .prop_map(|map| Value::Object(map.into_iter().collect()))
    })
}

fn object(nulls: bool) -> impl Strategy<Value = Value> {
    prop::collection::btree_map("[abc]", tree(nulls), 0..4)
        .prop_map(|map| Value::Object(map.into_iter().collect()))
}

/// Returns whether merging `over` into `base` replaces an object with another kind of value, or the
/// reverse.
fn changes_shape(base: &Value, over: &Value) -> bool {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => over
            .iter()
            .any(|(key, value)| base.get(key).is_some_and(|held| changes_shape(held, value))),
        (base, over) => base.is_object() != over.is_object(),
    }
}

proptest! {
    #[test]
    fn merging_an_empty_layer_changes_nothing(a in object(false)) {
        prop_assert_eq!(merged(&a, &json!({})), a.clone());
        prop_assert_eq!(merged(&json!({}), &a), a);
    }

    #[test]
    fn merging_a_layer_twice_is_the_same_as_once(a in object(false), b in object(true)) {
        let once = merged(&a, &b);
        prop_assert_eq!(merged(&once, &b), once);
    }

    #[test]
    fn null_in_a_layer_deletes_the_key(a in object(false), key in "[abc]") {
        let result = merged(&a, &json!({key.as_str(): null}));
        prop_assert!(result.get(&key).is_none());
    }

    #[test]
    fn merged_layers_contain_no_nulls(a in object(false), b in object(true)) {
        prop_assert_eq!(without_comments_and_nulls(&merged(&a, &b)), merged(&a, &b));
    }

    #[test]
    fn merging_layers_without_nulls_is_associative(
        a in object(false), b in object(false), c in object(false),
    ) {
        // If a layer replaces a plain value by an object, the grouping does matter (RFC 7396 cannot
        // express "replace by this object").
        prop_assume!(!changes_shape(&a, &b) && !changes_shape(&b, &c));
        prop_assume!(!changes_shape(&a, &c));
        prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
    }
}
