//! Checks conventions of the repository that no linter knows. Formatting is the job of `.ci/lint`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::source;
use crate::source::Source;

/// Everything that is allowed in the root directory.
const TOP_LEVEL: [&str; 30] = [
    ".cargo",
    ".ci",
    ".config",
    ".editorconfig",
    ".gitattributes",
    ".github",
    ".gitignore",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "SECURITY.md",
    "action.yml",
    "benches",
    "clippy.toml",
    "compute_types",
    "deny.toml",
    "docs",
    "examples",
    "justfile",
    "mutable_config.example.json",
    "packaging",
    "provisioning",
    "runtests.sh",
    "rustfmt.toml",
    "src",
];

/// The `tests` directory is allowed too. It certainly exists, because this file is in it.
const OWN_DIRECTORY: &str = "tests";

/// The only file that may sleep. All others wait for a condition.
const FILE_THAT_MAY_SLEEP: &str = "tests/it/support/wait.rs";

/// Fails with one line for each fault.
pub fn assert_none(found: &[String]) {
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Returns the project's text files with their content.
fn text_files() -> Vec<(PathBuf, String)> {
    source::project_files()
        .into_iter()
        .filter_map(|path| {
            let text = fs::read_to_string(source::root().join(&path)).ok()?;
            Some((path, text))
        })
        .collect()
}

fn is_rust(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
}

#[test]
fn repository_root_has_only_the_expected_files() {
    let top: BTreeSet<String> = source::project_files()
        .iter()
        .map(|path| path.iter().next().unwrap().to_string_lossy().into_owned())
        .collect();
    let stray: Vec<String> = top
        .iter()
        .filter(|name| !TOP_LEVEL.contains(&name.as_str()) && *name != OWN_DIRECTORY)
        .map(|name| format!("{name}: not in TOP_LEVEL"))
        .collect();
    assert_none(&stray);
    let optional = [".gitattributes"];
    let missing: Vec<String> = TOP_LEVEL
        .iter()
        .filter(|name| !optional.contains(name) && !top.contains(**name))
        .map(|name| format!("{name}: missing"))
        .collect();
    assert_none(&missing);
}

#[test]
fn tests_wait_for_events_and_do_not_sleep() {
    let mut found = Vec::new();
    for (path, text) in text_files().iter().filter(|(path, _)| is_rust(path)) {
        let is_test = path.starts_with("tests") || source::is_test_file(path);
        if !is_test || path == Path::new(FILE_THAT_MAY_SLEEP) {
            continue;
        }
        let code = Source::parse(text).code;
        for place in source::find_words(&code, "thread::sleep") {
            let line = source::line_of(text, place);
            found.push(format!("{}:{line}: wait for something, not for a time", path.display()));
        }
    }
    assert_none(&found);
}

#[test]
fn no_file_contains_the_path_of_this_checkout() {
    let root = source::root();
    // A top-level directory such as `/home`, or `/src` in a container, reveals nothing and occurs
    // in many files.
    let is_personal = |directory: &&Path| directory.iter().count() > 2;
    let directories = root.ancestors().take(2).filter(is_personal);
    let names: Vec<String> = directories.map(|path| path.display().to_string()).collect();

    let mut found = Vec::new();
    for (path, text) in text_files() {
        for name in &names {
            if text.contains(name.as_str()) {
                found.push(format!("{}: names {name}", path.display()));
            }
        }
    }
    assert_none(&found);
}

#[test]
fn tests_that_the_security_document_names_exist() {
    let files = text_files();
    let document = fs::read_to_string(source::root().join("docs/internals/security.md")).unwrap();
    let brackets = document.split("(`").skip(1).filter_map(|rest| rest.split_once("`)"));
    let names = brackets
        .flat_map(|(names, _)| names.split('`'))
        .filter(|name| name.matches('_').count() > 2);
    let exists = |name: &&str| files.iter().any(|(_, text)| text.contains(&format!("fn {name}(")));
    assert_none(&names.filter(|name| !exists(name)).map(str::to_owned).collect::<Vec<_>>());
}

#[test]
fn readme_changelog_and_ci_match_the_build() {
    let read = |name: &str| {
        fs::read_to_string(source::root().join(name)).unwrap_or_else(|why| panic!("{name}: {why}"))
    };
    assert!(read("README.md").contains("./runtests.sh"), "README.md does not say how to test");
    let version = env!("CARGO_PKG_VERSION");
    let heading = format!("## [{version}]");
    assert!(read("CHANGELOG.md").contains(&heading), "CHANGELOG.md has no {heading:?}");
    assert!(read(".ci/run").contains("./runtests.sh"), ".ci/run does not call ./runtests.sh");
}
