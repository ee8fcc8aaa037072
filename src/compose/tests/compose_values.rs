//! Compares with what `docker-compose config --format json` printed for the same files.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::service::{HealthTest, MountSource, Runtime};
use raptor_model::{ServiceName, ServiceSpec};
use serde_json::Value;

use crate::ParsedProject;
use crate::fields::parse_duration;
use crate::tests::project::Project;

macro_rules! fixture {
    ($path:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/compose/", $path))
    };
}

/// Undoes the escaping of `$` as `$$` in the output of `docker-compose config`.
fn unescape(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace("$$", "$")
}

fn texts(value: &Value) -> Option<Vec<String>> {
    Some(value.as_array()?.iter().map(unescape).collect())
}

fn compare_service(name: &str, found: &ServiceSpec, expected: &Value) {
    let environment: BTreeMap<String, String> = expected["environment"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null())
        .map(|(key, value)| (key.clone(), unescape(value)))
        .collect();
    assert_eq!(found.environment, environment, "environment of {name}");
    assert_eq!(found.command, texts(&expected["command"]), "command of {name}");
    assert_eq!(found.entrypoint, texts(&expected["entrypoint"]), "entrypoint of {name}");
    if let (Runtime::Docker { image, .. }, Some(_)) = (&found.runtime, expected["image"].as_str()) {
        assert_eq!(*image, unescape(&expected["image"]), "image of {name}");
    }

    let ports: Vec<String> = found
        .ports
        .iter()
        .map(|port| {
            let address = port.host_ip.map_or_default(|address| address.to_string());
            let published = port.published.map_or_default(|port| port.to_string());
            format!("{address} {published} {} {}", port.target, port.protocol)
        })
        .collect();
    let empty = Vec::new();
    let items = |key: &str| expected[key].as_array().unwrap_or(&empty).iter();
    let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
    let expected_ports: Vec<String> = items("ports")
        .map(|port| {
            let published = text(port, "published");
            let first = published.split('-').next().unwrap();
            let address = text(port, "host_ip");
            let protocol = text(port, "protocol");
            format!("{address} {first} {} {protocol}", port["target"])
        })
        .collect();
    assert_eq!(ports, expected_ports, "ports of {name}");

    let targets: BTreeSet<&str> = found.mounts.iter().map(|mount| mount.target.as_str()).collect();
    // `tmpfs` and `configs` also create mounts.
    let temporary = items("tmpfs").map(|text| text.as_str().unwrap().split(':').next().unwrap());
    let configs = items("configs").map(|config| config["target"].as_str().unwrap_or_default());
    let expected_targets = items("volumes").map(|volume| volume["target"].as_str().unwrap());
    let expected_targets = expected_targets.chain(temporary).chain(configs);
    assert_eq!(targets, expected_targets.collect(), "mounts of {name}");
    for volume in items("volumes") {
        let mount = found.mounts.iter().find(|mount| volume["target"] == mount.target).unwrap();
        assert_eq!(mount.read_only, volume["read_only"] == true, "{name}: {mount:?}");
        match (&mount.source, volume["type"].as_str().unwrap()) {
            (MountSource::Volume { name, .. }, "volume") => {
                assert_eq!(*name, text(volume, "source"));
            }
            (MountSource::HostPath { path }, "bind") => assert_eq!(*path, text(volume, "source")),
            (MountSource::Project { .. }, "bind") | (MountSource::Tmpfs { .. }, "tmpfs") => {}
            (source, kind) => panic!("{source:?} is a {kind}"),
        }
    }

    let expected_conditions: BTreeMap<String, String> = expected["depends_on"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(other, dependency)| (other.clone(), text(dependency, "condition")))
        .collect();
    let conditions = found.depends_on.iter().map(|(other, dependency)| {
        let condition = serde_json::to_value(dependency.condition).unwrap();
        (other.to_string(), format!("service_{}", condition.as_str().unwrap()))
    });
    assert_eq!(conditions.collect::<BTreeMap<_, _>>(), expected_conditions);
    compare_health(name, found, &expected["healthcheck"]);
}

fn compare_health(name: &str, found: &ServiceSpec, expected: &Value) {
    let found = &found.healthcheck;
    let test = match &found.test {
        HealthTest::Shell(line) => Some(vec!["CMD-SHELL".to_owned(), line.clone()]),
        HealthTest::Command(words) => Some([&["CMD".to_owned()], words.as_slice()].concat()),
        HealthTest::Disabled | HealthTest::Default | HealthTest::Http(_) => None,
    };
    assert_eq!(test, texts(&expected["test"]), "health check of {name}");
    assert_eq!(found.test == HealthTest::Disabled, expected["disable"] == true, "{name}");
    let duration = |key: &str| expected[key].as_str().and_then(parse_duration);
    assert_eq!(found.interval_ms, duration("interval"), "interval of {name}");
    assert_eq!(found.timeout_ms, duration("timeout"), "timeout of {name}");
    assert_eq!(found.start_period_ms, duration("start_period"), "start period of {name}");
    assert_eq!(found.retries.map(u64::from), expected["retries"].as_u64(), "retries of {name}");
}

pub(super) fn compare(reading: &ParsedProject, expected: &str) {
    assert_eq!(reading.errors, []);
    let expected: Value = serde_json::from_str(expected).unwrap();
    assert_eq!(expected["name"], reading.app.name.as_str());
    let services = expected["services"].as_object().unwrap();
    let names: Vec<&str> = reading.app.services.keys().map(ServiceName::as_str).collect();
    assert_eq!(names, services.keys().collect::<Vec<_>>());
    for (name, service) in &reading.app.services {
        compare_service(name, service, &services[name.as_str()]);
    }
}

#[test]
fn values_of_all_kinds_are_those_of_compose() {
    let project = Project::new(&[
        ("compose.yaml", fixture!("shop/compose.yaml")),
        (".env", fixture!("shop/.env")),
        ("common.env", fixture!("shop/common.env")),
        ("site.conf", fixture!("shop/site.conf")),
    ]);
    compare(&project.read(), fixture!("shop/expected.json"));
}

#[test]
fn overrides_extends_and_include_give_what_compose_gives() {
    let project = Project::new(&[
        ("compose.yaml", fixture!("layers/compose.yaml")),
        ("compose.override.yaml", fixture!("layers/compose.override.yaml")),
        ("parts/base.yaml", fixture!("layers/parts/base.yaml")),
        ("parts/base.env", fixture!("layers/parts/base.env")),
        ("parts/conf/a.conf", fixture!("layers/parts/conf/a.conf")),
        ("stats/compose.yaml", fixture!("layers/stats/compose.yaml")),
        ("stats/.env", fixture!("layers/stats/.env")),
    ]);
    compare(&project.read(), fixture!("layers/expected.json"));
}
