//! Checks the documentation: its links must resolve, and raptor must accept its commands and
//! Compose files.

mod commands;
mod reference;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use raptor_compose::{ProjectFileError, ProjectFiles};

use crate::source;
use crate::style::assert_none;
use crate::support::markdown::Page;
use crate::support::sandbox::Sandbox;

const SUMMARY: &str = "docs/SUMMARY.md";

/// Returns the repository path that the relative `link` on `page` leads to. An empty link is the
/// page itself.
fn resolve(page: &Path, link: &str) -> PathBuf {
    let mut path = page.to_owned();
    if link.is_empty() {
        return path;
    }

    path.pop();
    for component in Path::new(link).components() {
        match component {
            Component::ParentDir => assert!(path.pop(), "{link} leaves the repository"),
            Component::CurDir => {}
            name => path.push(name),
        }
    }
    path
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let pages = Page::all();
    let mut faults = Vec::new();
    for page in &pages {
        for link in page.links.iter().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = resolve(&page.path, file);
            let has_anchor = pages.iter().any(|other| {
                other.path == target && other.anchors.iter().any(|known| known == anchor)
            });

            let fault = if !source::root().join(&target).exists() {
                "does not exist"
            } else if !anchor.is_empty() && !has_anchor {
                "has no such heading"
            } else if page.path.starts_with("docs") && !target.starts_with("docs") {
                "is not part of the book"
            } else {
                continue;
            };
            faults.push(format!("{}: {link} {fault}", page.path.display()));
        }
    }
    assert_none(&faults);
}

/// Comments and messages name pages as `docs/NAME.md`.
#[test]
fn pages_that_other_files_name_exist() {
    let mut faults = Vec::new();
    for path in source::project_files() {
        let Ok(text) = fs::read_to_string(source::root().join(&path)) else { continue };
        let words = text
            .split(|character: char| !character.is_alphanumeric() && !"/-_.".contains(character));

        for word in words.map(|word| word.trim_end_matches('.')) {
            let is_page =
                word.starts_with("docs/") && Path::new(word).extension() == Some("md".as_ref());
            if is_page && word != "docs/NAME.md" && !source::root().join(word).exists() {
                faults.push(format!("{}: {word} does not exist", path.display()));
            }
        }
    }
    assert_none(&faults);
}

/// mdBook leaves out a page that the table of contents does not list.
#[test]
fn table_of_contents_lists_every_page() {
    let summary = Page::read(Path::new(SUMMARY));
    let listed: BTreeSet<PathBuf> =
        summary.links.iter().map(|link| resolve(&summary.path, link)).collect();

    let mut faults = Vec::new();
    for Page { path, .. } in Page::all() {
        if path.starts_with("docs") && path != summary.path && !listed.contains(&path) {
            faults.push(format!("{SUMMARY} does not list {}", path.display()));
        }
    }
    assert_none(&faults);
}

#[test]
fn shown_files_equal_the_originals() {
    for page in Page::all() {
        for block in page.code_blocks() {
            let Some(file) = &block.file else { continue };
            let original = fs::read_to_string(source::root().join(file)).unwrap();
            assert_eq!(block.text, original, "{} on {}", file.display(), page.path.display());
        }
    }
}

/// A project with one Compose file. Every file that the Compose file refers to exists and has a
/// variable.
struct ShownProject<'a> {
    compose_file: &'a str,
}

impl ProjectFiles for ShownProject<'_> {
    fn read(&self, path: &str) -> Result<Option<String>, ProjectFileError> {
        let text = if path == "/shop/compose.yaml" { self.compose_file } else { "NAME=value\n" };
        Ok(Some(text.to_owned()))
    }
}

#[test]
fn shown_compose_files_are_accepted() {
    let request = raptor_compose::ReadRequest {
        files: vec!["compose.yaml".to_owned()],
        directory: "/shop".to_owned(),
        ..raptor_compose::ReadRequest::default()
    };

    let mut count = 0;
    let mut faults = Vec::new();
    for page in Page::all() {
        for block in page.code_blocks() {
            if block.language != "yaml" || !block.text.starts_with("services:") {
                continue;
            }

            count += 1;
            let reading =
                raptor_compose::read(&request, &ShownProject { compose_file: &block.text });
            for finding in reading.errors {
                faults.push(format!("{}: {finding}\n{}", page.path.display(), block.text));
            }
        }
    }

    assert_none(&faults);
    assert!(count > 20, "only {count} Compose files were found");
}

#[test]
#[ignore = "needs mdBook: run by ./runtests.sh --all"]
fn book_builds_without_warnings() {
    let mdbook =
        std::env::var("RAPTOR_TEST_MDBOOK").expect("./runtests.sh sets RAPTOR_TEST_MDBOOK");
    let sandbox = Sandbox::new();
    let book = sandbox.path().join("book");

    let build = sandbox.program(mdbook).arg("build").arg(source::root().join("docs"));
    let run = build.arg("--dest-dir").arg(&book).success();

    assert!(!run.stderr.contains("WARN") && !run.stderr.contains("ERROR"), "{}", run.stderr);
    assert!(book.join("tutorial.html").exists());
}
