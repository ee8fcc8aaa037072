//! All integration tests in one binary, so that they link once and share one harness.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "tests print what they measure or skip"
)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests and their helpers report failures by panicking"
)]

mod cloud;
mod compose;
mod dependencies;
mod docker_module;
mod docs;
mod e2e;
mod firewall_guard;
mod layers;
mod purity;
mod source;
mod style;
mod support;

use std::fs;
use std::path::Path;

/// A file without a `mod` line is never compiled, and its tests would seem to pass.
#[test]
fn every_test_file_is_compiled() {
    let forgotten = forgotten_files(&source::root().join("tests/it"), "main.rs");
    assert!(forgotten.is_empty(), "no `mod` line names:\n{}", forgotten.join("\n"));
}

/// Returns the files below `directory` that no `mod` line includes, starting from `root_file`.
fn forgotten_files(directory: &Path, root_file: &str) -> Vec<String> {
    let parent = fs::read_to_string(directory.join(root_file)).unwrap_or_default();
    let code = source::Source::parse(&parent).code;
    let mut forgotten = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_string_lossy().into_owned();
        let is_rust = path.extension().is_some_and(|extension| extension == "rs");
        let is_module = is_rust || (path.is_dir() && stem != "snapshots");
        if path.file_name().unwrap() == root_file || !is_module {
            continue;
        }
        if path.is_dir() {
            forgotten.extend(forgotten_files(&path, &format!("../{stem}.rs")));
        }
        if !code.contains(&format!("mod {stem};")) {
            forgotten.push(path.display().to_string());
        }
    }
    forgotten
}

#[test]
fn test_file_without_a_mod_line_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("inner")).unwrap();
    fs::write(directory.path().join("main.rs"), "mod known;\nmod inner;\n// mod lost;\n").unwrap();
    fs::write(directory.path().join("inner.rs"), "").unwrap();
    for name in ["known.rs", "lost.rs", "inner/deep.rs"] {
        fs::write(directory.path().join(name), "").unwrap();
    }
    let mut found = forgotten_files(directory.path(), "main.rs");
    found.sort();
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].ends_with("inner/deep.rs") && found[1].ends_with("lost.rs"), "{found:?}");
}
