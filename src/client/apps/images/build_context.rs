//! Lists the files that a build reads, and makes sure that `BuildKit` gets their current content.
//!
//! `BuildKit` keeps a copy of each context, which it finds by the last part of the context's path. Like
//! rsync, it updates only the files whose size or modification time differs, even with `--no-cache`
//! (moby/buildkit issues 4817 and 4950). It therefore builds old code after a tool has set a file's
//! time, or if two contexts have the same name. raptor passes the context as a symbolic link, whose
//! name selects a copy for which that comparison is right.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use raptor_compose::Build;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;
use walkdir::{DirEntry, WalkDir};

use crate::apps::images::dockerfile::{self, Reads};
use crate::apps::images::dockerignore::{self, IgnoreRules};

/// How long after a write a file may be renamed into place. No build is that fast.
const RENAME_DELAY_MAX: Duration = Duration::from_millis(100);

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

/// Whether [`Context::walk`] visits the entries of a directory.
#[derive(PartialEq, Eq)]
pub(super) enum Descent {
    Enter,
    Skip,
}

/// The part of a local directory that a build reads.
pub(super) struct Context {
    root: PathBuf,
    /// The paths and patterns that the Dockerfile names.
    sources: BTreeSet<String>,
    /// The content of each ignore file that a builder may use.
    pub(super) ignore_texts: Vec<String>,
}

impl Context {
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
        mut visit: impl FnMut(&Path, &DirEntry) -> io::Result<Descent>,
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
                if visit(path, &entry)? == Descent::Skip {
                    entries.skip_current_dir();
                }
            }
        }
        Ok(())
    }
}

fn everything() -> BTreeSet<String> {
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

/// A temporary symbolic link to the context of a build. Dropping it removes the link.
pub(super) struct ContextLink {
    pub(super) path: PathBuf,
    _directory: TempDir,
}

impl ContextLink {
    /// Creates the link. Returns `None` if the context is no local directory. This function blocks.
    ///
    /// The link is in raptor's `home` if possible, because Docker's snap package has its own `/tmp`.
    pub(super) fn create(build: &Build, home: &Path) -> io::Result<Option<Self>> {
        let context = Path::new(&build.context);
        if !context.is_absolute() || !context.is_dir() {
            return Ok(None);
        }

        // A link inside the context would become a part of the image.
        let context = fs::canonicalize(context)?;
        let outside = fs::canonicalize(home).ok().filter(|home| !home.starts_with(&context));
        let directory = match outside.map(tempfile::tempdir_in) {
            Some(Ok(directory)) => directory,
            _ => tempfile::tempdir()?,
        };

        // If a file is unreadable, the directory's random name selects a new copy.
        let name = match copy_name(build) {
            Ok(name) => name.into(),
            Err(_) => directory.path().file_name().unwrap_or_default().to_owned(),
        };
        let path = directory.path().join(name);
        symlink(context, &path)?;
        Ok(Some(Self { path, _directory: directory }))
    }
}

/// Returns a name that depends on the paths of the contexts of `build`, and on the files whose
/// modification time may hide a change. An ordinary edit keeps the name, so only that file is sent.
fn copy_name(build: &Build) -> io::Result<String> {
    let sources = scan_dockerfile(build).map_or_else(everything, |(_, reads)| reads.sources);
    let mut contexts = vec![Context::main(build, sources)?];
    for directory in build.contexts.values().filter(|source| Path::new(source).is_absolute()) {
        contexts.push(Context::additional(directory)?);
    }

    let mut hasher = Sha256::new();
    for context in contexts {
        hasher.update(context.root.as_os_str().as_bytes());
        context.walk(|path, entry| {
            let metadata = entry.metadata()?;
            if may_hide_change(&metadata) {
                hasher.update(path.as_os_str().as_bytes());
                hasher.update(metadata.ino().to_le_bytes());
                hasher.update(metadata.ctime().to_le_bytes());
                hasher.update(metadata.ctime_nsec().to_le_bytes());
            }
            Ok(Descent::Enter)
        })?;
    }
    Ok(HEXLOWER.encode(&hasher.finalize()[..16]))
}

/// Returns whether a file has changed at another time than its modification time says. No program
/// can set the time of the last status change.
fn may_hide_change(metadata: &Metadata) -> bool {
    let nanoseconds =
        |seconds: i64, fraction: i64| i128::from(seconds) * 1_000_000_000 + i128::from(fraction);
    let changed = nanoseconds(metadata.ctime(), metadata.ctime_nsec());
    let modified = nanoseconds(metadata.mtime(), metadata.mtime_nsec());
    changed.abs_diff(modified) > RENAME_DELAY_MAX.as_nanos()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::UNIX_EPOCH;

    use super::*;

    fn project(directory: &Path) -> Build {
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join("Dockerfile"), "FROM base\nCOPY word /\n").unwrap();
        fs::write(directory.join("word"), "one").unwrap();
        Build { context: directory.to_str().unwrap().to_owned(), ..Build::default() }
    }

    /// Replaces a file with one that has a fixed modification time, as `rsync -t` and `tar` do.
    fn unpack(path: &Path, text: &str) {
        let new = path.with_added_extension("new");
        fs::write(&new, text).unwrap();
        File::open(&new).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::rename(new, path).unwrap();
    }

    #[test]
    fn copy_is_reused_only_while_sizes_and_times_show_every_change() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/app");
        let mut build = project(&directory);
        let first = copy_name(&build).unwrap();

        fs::write(directory.join("word"), "two").unwrap();
        unpack(&directory.join("never copied"), "one");
        assert_eq!(copy_name(&build).unwrap(), first);

        let mut names = BTreeSet::from([first]);
        let mut expect_new = |build: &Build| assert!(names.insert(copy_name(build).unwrap()));
        expect_new(&project(&root.path().join("b/app")));
        build.contexts.insert("more".into(), root.path().join("b").to_str().unwrap().into());
        for file in [directory.join("word"), root.path().join("b/more")] {
            for text in ["one", "two"] {
                unpack(&file, text);
                expect_new(&build);
            }
        }
    }

    #[test]
    fn link_is_outside_the_context_and_temporary() {
        let root = tempfile::tempdir().unwrap();
        let context = root.path().canonicalize().unwrap();
        let build = project(&context);

        let link = ContextLink::create(&build, &context).unwrap().unwrap();
        let path = link.path.clone();
        assert!(!path.starts_with(&context));
        assert_eq!(fs::read_link(&path).unwrap(), context);
        drop(link);
        assert!(!path.exists() && context.join("word").exists());

        let remote = Build { context: "https://git.test/app.git".into(), ..Build::default() };
        assert!(ContextLink::create(&remote, &context).unwrap().is_none());
    }
}
