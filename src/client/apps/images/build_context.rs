//! Lists the local files that a build reads.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use raptor_compose::Build;
use walkdir::{DirEntry, WalkDir};

use crate::apps::images::dockerfile::{self, Reads};
use crate::apps::images::dockerignore::{self, IgnoreRules};

/// Returns the text of the Dockerfile of `build`, and what it reads, if both can be determined.
pub(super) fn scan_dockerfile(build: &Build) -> Option<(String, Reads)> {
    let text =
        build.dockerfile.clone().or_else(|| fs::read_to_string(dockerfile_path(build)).ok())?;
    let arguments: BTreeMap<&str, &str> = build
        .options
        .iter()
        .filter_map(|option| option.strip_prefix("--build-arg=")?.split_once('='))
        .collect();
    let reads = dockerfile::scan(&text, &arguments)?;
    Some((text, reads))
}

fn dockerfile_path(build: &Build) -> PathBuf {
    build.file.as_ref().map_or_else(|| Path::new(&build.context).join("Dockerfile"), PathBuf::from)
}

/// Whether [`BuildContext::walk`] visits the entries of a directory.
#[derive(PartialEq, Eq)]
pub(super) enum WalkAction {
    Enter,
    Skip,
}

/// The part of a local directory that a build reads.
pub(super) struct BuildContext {
    root: PathBuf,
    /// The paths and patterns that the Dockerfile names.
    sources: BTreeSet<String>,
    /// The content of each ignore file that a builder may use.
    pub(super) ignore_texts: Vec<String>,
}

impl BuildContext {
    /// Opens the main context of `build`.
    pub(super) fn main(build: &Build, sources: BTreeSet<String>) -> io::Result<Self> {
        let own_rules = dockerfile_path(build).with_added_extension("dockerignore");
        Self::open(&build.context, sources, Some(own_rules))
    }

    /// Opens one of the `additional_contexts`.
    pub(super) fn additional(directory: &str) -> io::Result<Self> {
        Self::open(directory, everything(), None)
    }

    fn open(
        directory: &str,
        sources: BTreeSet<String>,
        own_rules: Option<PathBuf>,
    ) -> io::Result<Self> {
        let root = fs::canonicalize(directory)?;
        let others = own_rules.into_iter().chain([root.join(".containerignore")]);
        let mut ignore_texts: Vec<String> =
            others.filter_map(|path| fs::read_to_string(path).ok()).collect();
        ignore_texts.push(fs::read_to_string(root.join(".dockerignore")).unwrap_or_default());
        Ok(Self { root, sources, ignore_texts })
    }

    /// Calls `visit` for each file and directory in sorted order, with its relative path. Which
    /// ignore file counts depends on the builder, so only what all of them ignore is left out.
    pub(super) fn walk(
        &self,
        mut visit: impl FnMut(&Path, &DirEntry) -> io::Result<WalkAction>,
    ) -> io::Result<()> {
        let ignores: Vec<IgnoreRules> =
            self.ignore_texts.iter().map(|text| IgnoreRules::parse(text)).collect();
        let mut starts = BTreeSet::new();
        for source in &self.sources {
            starts.extend(resolve(&self.root, source)?);
        }

        let is_outermost =
            |start: &&PathBuf| !start.ancestors().skip(1).any(|above| starts.contains(above));
        for start in starts.iter().filter(is_outermost) {
            let mut entries = WalkDir::new(start).sort_by_file_name().into_iter();
            while let Some(entry) = entries.next() {
                let entry = entry?;
                let path = entry.path().strip_prefix(&self.root).map_err(io::Error::other)?;
                let is_directory = entry.file_type().is_dir();
                if is_directory && ignores.iter().all(|rules| rules.ignores_tree(path)) {
                    entries.skip_current_dir();
                    continue;
                }
                if path.as_os_str().is_empty() || ignores.iter().all(|rules| rules.ignores(path)) {
                    continue;
                }
                if visit(path, &entry)? == WalkAction::Skip {
                    entries.skip_current_dir();
                }
            }
        }
        Ok(())
    }
}

/// Returns the sources that stand for a whole context.
pub(super) fn everything() -> BTreeSet<String> {
    [".".to_owned()].into()
}

/// Returns existing paths in `context` that together contain all that `source` names.
fn resolve(context: &Path, source: &str) -> io::Result<Vec<PathBuf>> {
    let parts: Vec<&str> = source.split('/').filter(|part| !["", "."].contains(part)).collect();
    let plain_count = parts.iter().take_while(|part| !part.contains(['*', '?', '['])).count();
    let (plain, patterns) = parts.split_at(plain_count);
    let mut start = context.to_owned();
    start.extend(plain);

    let mut paths = vec![start.clone()];
    if let [pattern] = patterns
        && let Some(pattern) = dockerignore::compile(pattern)
        && start.is_dir()
    {
        let names = fs::read_dir(&start)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?.into_iter();
        paths = names.filter(|name| pattern.is_match(name)).map(|name| start.join(name)).collect();
    }

    // Docker follows the symbolic links in a source, to any place in the context.
    let is_direct = |path: &PathBuf| fs::canonicalize(path).is_ok_and(|real| real == *path);
    Ok(if paths.iter().all(is_direct) { paths } else { vec![context.to_owned()] })
}
