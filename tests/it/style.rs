//! Checks the code style.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::source;
use crate::source::Source;

/// Characters in one line of Rust.
const LINE_COLUMNS_MAX: usize = 110;

/// Everything that is allowed in the top folder.
const TOP_LEVEL: [&str; 28] = [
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
    "action.yml",
    "benches",
    "clippy.toml",
    "compute_types",
    "deny.toml",
    "docs",
    "justfile",
    "mutable_config.example.json",
    "packaging",
    "provisioning",
    "runtests.sh",
    "rustfmt.toml",
    "src",
];

/// The folder `tests` is allowed too. It certainly exists, because this file is in it.
const OWN_FOLDER: &str = "tests";

/// The only file that may sleep. All others wait for a condition.
const SLEEPER: &str = "tests/it/support/wait.rs";

/// Words in comments about unfinished or past states. Each is written in two parts, so that this file does
/// not contain it.
const PASSING: [&str; 4] =
    [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("no", " longer")];

/// Fails with one line for each fault.
fn assert_none(found: &[String]) {
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// The project's text files with their content.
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

fn is_shell(path: &Path, text: &str) -> bool {
    path.extension().is_some_and(|extension| extension == "sh")
        || text.lines().next().is_some_and(|first| {
            first.starts_with("#!") && (first.ends_with("sh") || first.contains("sh "))
        })
}

/// Whether a line is long because of a string literal, such as an exact message in a test. The formatter does
/// not break those either.
fn is_one_text(line: &str) -> bool {
    const CODE_COLUMNS_MAX: usize = 60;
    line.find('"').is_some_and(|column| column <= CODE_COLUMNS_MAX)
}

/// Faults in one Rust file.
fn rust_faults(text: &str) -> Vec<(usize, String)> {
    let mut faults = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let columns = line.chars().count();
        if columns > LINE_COLUMNS_MAX && !is_one_text(line) {
            faults.push((index + 1, format!("{columns} columns (at most {LINE_COLUMNS_MAX})")));
        }
    }
    let source = Source::parse(text);
    for passing in PASSING {
        for place in source::find_words(&source.comments, passing) {
            let line = source::line_of(text, place);
            faults.push((line, format!("{passing:?} in a comment: say what is, or open an issue")));
        }
    }
    for place in source::find_words(&source.code, "dbg!") {
        faults.push((source::line_of(text, place), "dbg!".into()));
    }
    faults.extend(import_faults(&source.code));
    faults
}

/// Faults in blocks of `use` lines: one line for each module, the standard library first, then other crates,
/// then this one.
fn import_faults(code: &str) -> Vec<(usize, String)> {
    let mut faults = Vec::new();
    let (mut seen, mut end_of_last, mut last_group) = (BTreeSet::new(), 0, 0);
    for place in source::find_words(code, "use") {
        let line = code[..place].rfind('\n').map_or(0, |end| end + 1);
        let visibility = code[line..place].trim();
        let Some(end) = code[place..].find(';').map(|end| place + end) else { continue };
        if !visibility.is_empty() && !visibility.starts_with("pub") {
            continue;
        }
        if !code[end_of_last..line].trim().is_empty() {
            seen.clear();
            last_group = 0;
        }
        end_of_last = end + 1;
        let path: String = code[place + 3..end].split_whitespace().collect();
        let parent = path.split("::{").next().filter(|parent| *parent != path);
        let parent = parent.or(path.rsplit_once("::").map(|(parent, _)| parent)).unwrap_or("");
        if !seen.insert((visibility, parent.to_owned())) {
            faults.push((source::line_of(code, line), format!("{parent} is imported from twice")));
        }
        let root = path.split("::").next().unwrap_or("");
        let is_child = code.contains(&format!("mod {root}"));
        let group = match root {
            _ if !visibility.is_empty() => 3,
            "std" | "core" | "alloc" => 0,
            "crate" | "super" | "self" => 2,
            _ if is_child => 2,
            _ => 1,
        };
        if group < last_group {
            faults.push((source::line_of(code, line), format!("import {path} belongs further up")));
        }
        last_group = group.max(last_group);
    }
    faults
}

/// Faults in any text file: trailing blanks, tabs, and a missing line break at the end.
fn text_faults(text: &str) -> Vec<(usize, String)> {
    let mut faults = Vec::new();
    for (index, line) in text.lines().enumerate() {
        if line.ends_with([' ', '\t', '\r']) {
            faults.push((index + 1, "blanks at the end of the line".into()));
        }
        if line.contains('\t') {
            faults.push((index + 1, "a tab".into()));
        }
    }
    if !text.is_empty() && (!text.ends_with('\n') || text.ends_with("\n\n")) {
        faults.push((text.lines().count(), "a file ends with one line break".into()));
    }
    faults
}

/// Faults in a shell script, except for its syntax.
fn shell_faults(text: &str) -> Vec<(usize, String)> {
    let first = text.lines().find(|line| !line.starts_with('#') && !line.trim().is_empty());
    let strict = first.is_some_and(|line| line.starts_with("set -eu"));
    let mut faults = Vec::new();
    if !strict {
        faults.push((1, "a script's first command is `set -eu`".into()));
    }
    for (index, line) in text.lines().enumerate() {
        if PASSING.iter().any(|passing| line.contains(passing)) {
            faults.push((index + 1, "a text that tells of a passing state".into()));
        }
    }
    faults
}

fn placed(path: &Path, faults: Vec<(usize, String)>) -> Vec<String> {
    faults.into_iter().map(|(line, what)| format!("{}:{line}: {what}", path.display())).collect()
}

#[test]
fn rust_files_follow_the_rules_for_lines_comments_and_imports() {
    let mut found = Vec::new();
    for (path, text) in text_files().iter().filter(|(path, _)| is_rust(path)) {
        found.extend(placed(path, rust_faults(text)));
    }
    assert_none(&found);
}

#[test]
fn text_files_have_no_tabs_or_trailing_blanks() {
    let mut found = Vec::new();
    // The samples are as raptor wrote them.
    let is_sample =
        |path: &Path| path.starts_with("tests/samples") && path.components().count() > 3;
    for (path, text) in text_files().into_iter().filter(|(path, _)| !is_sample(path)) {
        found.extend(placed(&path, text_faults(&text)));
    }
    assert_none(&found);
}

#[test]
fn shell_scripts_use_strict_mode_and_parse() {
    let mut found = Vec::new();
    let mut count = 0;
    for (path, text) in text_files().iter().filter(|(path, text)| is_shell(path, text)) {
        count += 1;
        // Scripts below `src` are parts of larger ones, which handle every failure themselves.
        if !path.starts_with("src") {
            found.extend(placed(path, shell_faults(text)));
        }
        let shell = if text.lines().next().unwrap_or("").contains("bash") { "bash" } else { "sh" };
        let output = Command::new(shell).arg("-n").arg(source::root().join(path)).output().unwrap();
        if !output.status.success() {
            let why = String::from_utf8_lossy(&output.stderr).into_owned();
            found.push(format!("{}: {shell} -n: {why}", path.display()));
        }
    }
    assert!(count >= 2, "only {count} scripts found: the listing is broken");
    assert_none(&found);
}

#[test]
fn repository_root_has_only_the_expected_files() {
    let top: BTreeSet<String> = source::project_files()
        .iter()
        .map(|path| path.iter().next().unwrap().to_string_lossy().into_owned())
        .collect();
    let stray: Vec<String> = top
        .iter()
        .filter(|name| !TOP_LEVEL.contains(&name.as_str()) && *name != OWN_FOLDER)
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
        if !is_test || path == Path::new(SLEEPER) {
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
    let mut names = vec![root.to_string_lossy().into_owned()];
    // A parent folder such as `/home` or `/root` reveals nothing. A deeper one is somebody's own.
    if let Some(parent) = root.parent().filter(|parent| parent.iter().count() > 2) {
        names.push(parent.to_string_lossy().into_owned());
    }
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
    let (_, document) = files.iter().find(|(path, _)| path.ends_with("docs/security.md")).unwrap();
    let brackets = document.split("(`").skip(1).filter_map(|rest| rest.split_once("`)"));
    let names =
        brackets.flat_map(|(names, _)| names.split('`')).filter(|it| it.matches('_').count() > 2);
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

#[test]
fn style_violations_are_reported() {
    assert_eq!(rust_faults(&format!("// {}\n", "ä".repeat(107))), []);
    assert_eq!(rust_faults(&format!("// {}\n", "ä".repeat(108))).len(), 1);
    for passing in PASSING {
        assert_eq!(
            rust_faults(&format!("// {passing} a\nfn a() {{ b(\"{passing}\") }}\n")).len(),
            1
        );
    }
    assert_eq!(rust_faults("use std::a::{b, c};\n\nuse d::e;\n\nuse crate::f;\n"), []);
    for bad in ["use std::a::b;\nuse std::a::c;\n", "use crate::a;\nuse std::b;\n"] {
        assert_eq!(rust_faults(bad).len(), 1, "{bad}");
    }
    for bad in ["a \n", "a\t\nb", "a", "a\n\n", "\ta\n"] {
        assert_ne!(text_faults(bad), [], "{bad:?}");
    }
    assert_eq!(text_faults("a\n\nb\n"), []);
    assert_eq!(shell_faults("#!/bin/sh\n# a\n\nset -eu\na\n"), []);
    assert_eq!(shell_faults("#!/bin/bash\nset -euo pipefail\n"), []);
    assert_eq!(shell_faults("#!/bin/sh\na\nset -eu\n").len(), 1);
}
