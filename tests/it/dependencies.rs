//! Checks the dependencies with the rules in `deny.toml`.
//!
//! Licences and advisories need cargo-deny. The other tests need only cargo.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::{Command, Output};

use serde_json::Value;

use crate::source;

/// The rules in `deny.toml`.
struct Rules {
    duplicates: Vec<(String, semver::VersionReq)>,
}

impl Rules {
    fn read() -> Self {
        let text = fs::read_to_string(source::root().join("deny.toml")).unwrap();
        let table: toml::Table = text.parse().unwrap();
        let duplicates = table["bans"]["skip"].as_array().unwrap();
        Self {
            duplicates: duplicates
                .iter()
                .map(|entry| {
                    assert!(!entry["reason"].as_str().unwrap().is_empty(), "{entry}: no reason");
                    let spec = entry["crate"].as_str().unwrap();
                    let (name, requirement) = spec.split_once('@').unwrap();
                    (name.to_owned(), requirement.parse().unwrap())
                })
                .collect(),
        }
    }
}

/// A package of the dependency graph.
struct Package {
    name: String,
    version: semver::Version,
    source: Option<String>,
    /// Whether the released binary needs the package, at run time or build time.
    shipped: bool,
}

fn cargo(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO")).args(arguments).current_dir(source::root()).output().unwrap()
}

/// Returns the target triple of this host.
fn host() -> String {
    let output = cargo(&["-vV"]);
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().find_map(|line| line.strip_prefix("host: ")).unwrap().to_owned()
}

/// Returns all packages of a build for this host. This works offline, because they are already
/// downloaded.
fn packages() -> Vec<Package> {
    let host = host();
    let output = cargo(&[
        "metadata",
        "--format-version=1",
        "--locked",
        "--offline",
        "--filter-platform",
        &host,
    ]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let shipped = shipped_ids(&metadata["resolve"]);
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let packages: Vec<Package> = metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|package| Package {
            name: text(&package["name"]).unwrap(),
            version: package["version"].as_str().unwrap().parse().unwrap(),
            source: text(&package["source"]),
            shipped: shipped.contains(package["id"].as_str().unwrap()),
        })
        .collect();
    assert!(packages.len() > 50, "only {} packages: the reader is broken", packages.len());
    packages
}

/// Returns the ids of the packages that the root package needs, without its development
/// dependencies.
fn shipped_ids(resolve: &Value) -> BTreeSet<&str> {
    let nodes: BTreeMap<&str, &Value> = resolve["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| (node["id"].as_str().unwrap(), node))
        .collect();
    let mut reached = BTreeSet::new();
    let mut pending = vec![resolve["root"].as_str().unwrap()];
    while let Some(id) = pending.pop() {
        if !reached.insert(id) {
            continue;
        }
        for dependency in nodes[id]["deps"].as_array().unwrap() {
            let kinds = dependency["dep_kinds"].as_array().unwrap();
            if kinds.iter().any(|kind| kind["kind"] != "dev") {
                pending.push(dependency["pkg"].as_str().unwrap());
            }
        }
    }
    reached
}

/// Returns the shipped packages that have more than one version, except those that `deny.toml`
/// allows.
fn unexplained_duplicates(packages: &[Package], rules: &Rules) -> Vec<String> {
    let mut versions: BTreeMap<&str, BTreeSet<&semver::Version>> = BTreeMap::new();
    for package in packages.iter().filter(|package| package.shipped) {
        let is_explained = rules.duplicates.iter().any(|(name, requirement)| {
            *name == package.name && requirement.matches(&package.version)
        });
        if !is_explained {
            versions.entry(&package.name).or_default().insert(&package.version);
        }
    }
    versions
        .into_iter()
        .filter(|(_, versions)| versions.len() > 1)
        .map(|(name, versions)| {
            let versions: Vec<String> = versions.iter().map(ToString::to_string).collect();
            format!("{name}: {}", versions.join(", "))
        })
        .collect()
}

/// Lists the crates that Cargo builds for these kinds of dependencies, each with its enabled
/// features.
fn crates_with_features(kinds: &str) -> BTreeSet<String> {
    let format = "--format={p} with the features [{f}]";
    let output =
        cargo(&["tree", "--frozen", "--prefix=none", "--color=never", format, "--edges", kinds]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8(output.stdout).unwrap();
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// A crate that gains a feature in the tests is compiled again, and so is every crate that depends
/// on it.
#[test]
fn tests_reuse_every_crate_that_cargo_run_has_built() {
    let for_binary = crates_with_features("normal,build");
    let for_tests = crates_with_features("normal,build,dev");

    let built_twice: Vec<&String> = for_binary.difference(&for_tests).collect();
    assert!(
        built_twice.is_empty(),
        "dev-dependencies add features to these crates. Find them with `cargo tree -e features -i CRATE`, \
         and enable them in the root Cargo.toml: {built_twice:#?}"
    );
}

#[test]
fn every_package_comes_from_the_registry() {
    let foreign: Vec<String> = packages()
        .iter()
        .filter(|package| {
            package.source.as_ref().is_some_and(|source| !source.starts_with("registry+"))
        })
        .map(|package| format!("{} {}: {:?}", package.name, package.version, package.source))
        .collect();
    assert!(foreign.is_empty(), "{}", foreign.join("\n"));
}

#[test]
fn every_duplicate_dependency_has_a_reason_in_deny_toml() {
    let duplicates = unexplained_duplicates(&packages(), &Rules::read());
    assert!(
        duplicates.is_empty(),
        "duplicate versions; update, or give the older one a reason in deny.toml:\n{}",
        duplicates.join("\n")
    );
}

#[test]
fn deny_toml_only_skips_duplicates_that_exist() {
    let text = fs::read_to_string(source::root().join("Cargo.lock")).unwrap();
    let lock: toml::Table = text.parse().unwrap();
    let mut versions: BTreeMap<String, Vec<semver::Version>> = BTreeMap::new();
    for package in lock["package"].as_array().unwrap() {
        let version = package["version"].as_str().unwrap().parse().unwrap();
        versions.entry(package["name"].as_str().unwrap().to_owned()).or_default().push(version);
    }
    for (name, requirement) in Rules::read().duplicates {
        let found = versions.get(&name).map_or(&[][..], Vec::as_slice);
        let matching = found.iter().filter(|version| requirement.matches(version)).count();
        assert!(
            matching > 0 && found.len() > matching,
            "deny.toml skips {name}@{requirement}, and Cargo.lock holds {found:?}"
        );
    }
}

/// An unused dependency wastes compile time, and still exposes raptor to its bugs.
#[test]
fn every_dependency_is_used() {
    let read = |directory: &str| -> toml::Table {
        fs::read_to_string(source::root().join(directory).join("Cargo.toml"))
            .unwrap()
            .parse()
            .unwrap()
    };
    let root = read(".");
    let members = root["workspace"]["members"].as_array().unwrap();
    // The tests of the cloud drivers include the simulated clouds of `tests/it/cloud`.
    let mut packages: Vec<(&str, Vec<&str>)> = members
        .iter()
        .map(|member| member.as_str().unwrap())
        .map(|directory| (directory, vec![directory, "tests/it/cloud"]))
        .collect();
    packages.push((".", vec!["src/lib.rs", "src/cli", "tests", "benches", "packaging"]));

    let mut used_anywhere = BTreeSet::new();
    for (package, directories) in packages {
        let mut code = String::new();
        for (_, text) in directories.into_iter().flat_map(source::rust_files) {
            code += &source::Source::parse(&text).code;
        }
        let manifest = read(package);
        for section in ["dependencies", "dev-dependencies"] {
            let targets = manifest.get("target").and_then(toml::Value::as_table);
            let of_targets = targets.into_iter().flat_map(toml::Table::values);
            let tables =
                of_targets.filter_map(|target| target.get(section)).chain(manifest.get(section));
            for name in tables.filter_map(toml::Value::as_table).flat_map(toml::Table::keys) {
                let is_used = !source::find_words(&code, &name.replace('-', "_")).is_empty();
                assert!(is_used, "{package} does not use {name} of its {section}");
                used_anywhere.insert(name.clone());
            }
        }
    }
    for name in root["workspace"]["dependencies"].as_table().unwrap().keys() {
        assert!(used_anywhere.contains(name), "no crate uses {name} of the workspace");
    }
}

#[test]
#[ignore = "needs cargo-deny: run by ./runtests.sh --all"]
fn cargo_deny_accepts_all_dependencies() {
    let output = cargo(&["deny", "--offline", "--locked", "check", "bans", "licenses", "sources"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// `./runtests.sh` downloads the advisory database. Tests do not use the internet.
#[test]
#[ignore = "needs cargo-deny: run by ./runtests.sh --all"]
fn no_dependency_has_a_security_advisory() {
    let output =
        cargo(&["deny", "--offline", "--locked", "check", "--disable-fetch", "advisories"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn duplicate_dependency_without_a_reason_is_reported() {
    let package = |name: &str, version: &str, shipped| Package {
        name: name.to_owned(),
        version: version.parse().unwrap(),
        source: None,
        shipped,
    };
    let packages = [
        package("a", "1.0.0", true),
        package("a", "2.0.0", true),
        package("b", "1.0.0", true),
        package("b", "2.0.0", false),
    ];
    let mut rules = Rules { duplicates: Vec::new() };
    assert_eq!(unexplained_duplicates(&packages, &rules), ["a: 1.0.0, 2.0.0"]);
    rules.duplicates.push(("a".to_owned(), "^1".parse().unwrap()));
    assert_eq!(unexplained_duplicates(&packages, &rules), Vec::<String>::new());
}
