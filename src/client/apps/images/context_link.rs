//! Makes sure that `BuildKit` builds from the current content of a context.
//!
//! `BuildKit` keeps a copy of each context, which it finds by the last part of the context's path. Like
//! rsync, it updates only the files whose size, mode or modification time differs, even with
//! `--no-cache` (moby/buildkit issues 4817 and 4950). It therefore builds old code after a tool has set
//! a file's time, or after another directory has taken the context's name.
//!
//! raptor passes the context as a symbolic link with a random name, and records which files it has
//! offered under that name. If `BuildKit` could mistake a file for one of those, the link gets a new name.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;

use raptor_compose::Build;
use raptor_machines::config::Home;
use raptor_sys::files::{create_directory, write_atomic};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use crate::apps::images::build_context::{BuildContext, WalkAction, everything, scan_dockerfile};

/// How many more files than the context has a [`ContextCopy`] may remember.
const FORMER_FILES_MAX: usize = 100_000;

/// A hash of what `BuildKit` compares of a file: its path, size, mode and modification time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Appearance(u64);

/// A hash of what changes with every edit of a file: its inode and the time of its last status
/// change, which no program can set.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Version(u64);

type Stamps = BTreeMap<Appearance, Version>;

/// A temporary symbolic link to the context of a build. Dropping it removes the link.
pub(super) struct ContextLink {
    pub(super) path: String,
    _directory: TempDir,
}

impl ContextLink {
    /// Creates the link. Returns `None` if the context is no local directory. This function blocks.
    pub(super) fn create(build: &Build, home: &Home) -> io::Result<Option<Self>> {
        let context = Path::new(&build.context);
        if !context.is_absolute() || !context.is_dir() {
            return Ok(None);
        }
        let context = fs::canonicalize(context)?;

        // If the record cannot be kept, a new name is safe, and only costs a full transfer.
        let new_name = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let name = choose_name(build, &context, home, new_name).unwrap_or(new_name);

        // Docker's snap package has its own `/tmp`, and a link in the context would reach the image.
        let builds = fs::canonicalize(home.builds_directory()).ok();
        let outside =
            builds.filter(|builds| !builds.starts_with(&context) && builds.to_str().is_some());
        let directory = match outside.map(tempfile::tempdir_in) {
            Some(Ok(directory)) => directory,
            _ => tempfile::tempdir()?,
        };
        let path = directory.path().join(format!("{name:016x}"));
        symlink(context, &path)?;
        let path = path.into_os_string().into_string();
        let path =
            path.map_err(|_| io::Error::other("the temporary directory's name is not UTF-8"))?;
        Ok(Some(Self { path, _directory: directory }))
    }
}

/// What a builder's copy of a context may contain.
#[derive(Serialize, Deserialize)]
struct ContextCopy {
    name: u64,
    /// The files of every build under this name, because any of them may have been interrupted.
    stamps: Stamps,
}

impl ContextCopy {
    /// Returns whether `BuildKit` would notice every difference between this copy and `files`.
    fn can_be_updated_to(&self, files: &Stamps) -> bool {
        let hides_an_edit = self.stamps.iter().any(|(appearance, known)| {
            files.get(appearance).is_some_and(|version| version != known)
        });
        !hides_an_edit && self.stamps.len() <= files.len() + FORMER_FILES_MAX
    }
}

/// Returns the name of the last link to `context`, or `new_name` if `BuildKit` could overlook an edit
/// under the old name. Records the current files under the chosen name.
fn choose_name(build: &Build, context: &Path, home: &Home, new_name: u64) -> io::Result<u64> {
    let files = read_stamps(build)?;
    let key = hash(&[context.as_os_str().as_bytes()]);
    let path = home.builds_directory().join(format!("{key:016x}.json"));
    let known = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());

    let mut copy = known
        .filter(|copy: &ContextCopy| copy.can_be_updated_to(&files))
        .unwrap_or(ContextCopy { name: new_name, stamps: Stamps::new() });
    let known_count = copy.stamps.len();
    copy.stamps.extend(files);
    if copy.stamps.len() > known_count {
        create_directory(&home.builds_directory()).map_err(io::Error::other)?;
        write_atomic(&path, &serde_json::to_vec(&copy)?).map_err(io::Error::other)?;
    }
    Ok(copy.name)
}

/// Reads the stamps of the files in all contexts of `build`. `BuildKit` also finds its copies of the
/// additional contexts by the name of the main context.
fn read_stamps(build: &Build) -> io::Result<Stamps> {
    let sources = scan_dockerfile(build).map_or_else(everything, |(_, reads)| reads.sources);
    let mut contexts = vec![("", BuildContext::main(build, sources)?)];
    for (name, source) in &build.contexts {
        if Path::new(source).is_absolute() {
            contexts.push((name, BuildContext::additional(source)?));
        }
    }

    let mut stamps = Stamps::new();
    for (name, context) in contexts {
        context.walk(|path, entry| {
            let file = entry.metadata()?;
            if !file.is_dir() {
                let appearance = hash(&[
                    name.as_bytes(),
                    path.as_os_str().as_bytes(),
                    &file.size().to_le_bytes(),
                    &file.mode().to_le_bytes(),
                    &file.mtime().to_le_bytes(),
                    &file.mtime_nsec().to_le_bytes(),
                ]);
                let version = hash(&[
                    &file.ino().to_le_bytes(),
                    &file.ctime().to_le_bytes(),
                    &file.ctime_nsec().to_le_bytes(),
                ]);
                stamps.insert(Appearance(appearance), Version(version));
            }
            Ok(WalkAction::Enter)
        })?;
    }
    Ok(stamps)
}

/// Returns a hash that is the same in every version of raptor.
fn hash(fields: &[&[u8]]) -> u64 {
    let digest = Sha256::digest(fields.join(&0));
    digest.iter().take(size_of::<u64>()).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs::{File, Permissions};
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::UNIX_EPOCH;

    use super::*;

    /// Replaces a file with one that has a fixed modification time, as `rsync -t` and `tar` do.
    fn unpack(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let new = path.with_added_extension("new");
        fs::write(&new, text).unwrap();
        File::open(&new).unwrap().set_modified(UNIX_EPOCH).unwrap();
        fs::rename(new, path).unwrap();
    }

    fn project(directory: &Path) -> Build {
        unpack(&directory.join("Dockerfile"), "FROM base\nCOPY src/lib /\n");
        unpack(&directory.join("src/lib/word"), "one");
        Build { context: directory.to_str().unwrap().to_owned(), ..Build::default() }
    }

    fn name(build: &Build, home: &Path) -> String {
        let link = ContextLink::create(build, &Home::new(home)).unwrap().unwrap();
        link.path.rsplit('/').next().unwrap().to_owned()
    }

    #[test]
    fn changes_that_buildkit_notices_keep_its_copy() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("home");
        let build = project(&root.path().join("app"));
        let library = root.path().join("app/src/lib");
        let first = name(&build, &home);

        fs::set_permissions(library.join("word"), Permissions::from_mode(0o700)).unwrap();
        assert_eq!(name(&build, &home), first);
        fs::write(library.join("word"), "two").unwrap();
        assert_eq!(name(&build, &home), first);
        fs::rename(library.join("word"), library.join("other")).unwrap();
        unpack(&library.join("new/file"), "one");
        assert_eq!(name(&build, &home), first);
    }

    #[test]
    fn changes_that_buildkit_overlooks_get_a_new_copy() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let home = root.join("home");
        let mut build = project(&root.join("a/app"));
        unpack(&root.join("more/word"), "one");
        build.contexts.insert("more".into(), root.join("more").to_str().unwrap().into());
        let mut names = BTreeSet::from([name(&build, &home)]);
        let mut expect_new = |build: &Build| assert!(names.insert(name(build, &home)));

        for file in ["a/app/src/lib/word", "more/word"] {
            unpack(&root.join(file), "two");
            expect_new(&build);
        }
        for (index, swapped) in ["", "/app", "/app/src"].into_iter().enumerate() {
            expect_new(&project(&root.join(format!("b{index}/app"))));
            let place = root.join(format!("a{swapped}"));
            fs::rename(&place, root.join(format!("old{index}"))).unwrap();
            fs::rename(root.join(format!("b{index}{swapped}")), place).unwrap();
            expect_new(&build);
        }

        // Without its record, nothing is known of a copy.
        fs::remove_dir_all(&home).unwrap();
        expect_new(&build);
    }

    #[test]
    fn link_is_outside_the_context_and_temporary() {
        let root = tempfile::tempdir().unwrap();
        let context = root.path().canonicalize().unwrap();
        let build = project(&context);
        let home = Home::new(&context);

        let link = ContextLink::create(&build, &home).unwrap().unwrap();
        let path = Path::new(&link.path).to_owned();
        assert!(!path.starts_with(&context));
        assert_eq!(fs::read_link(&path).unwrap(), context);
        drop(link);
        assert!(!path.exists() && context.join("Dockerfile").exists());

        let remote = Build { context: "https://git.test/app.git".into(), ..Build::default() };
        assert!(ContextLink::create(&remote, &home).unwrap().is_none());
    }
}
