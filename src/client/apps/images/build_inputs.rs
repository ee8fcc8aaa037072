//! Hashes what goes into a build.
//!
//! Few builds are reproducible: file times and downloads make each result differ. Only the inputs
//! show that another computer has built the same project.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use data_encoding::HEXLOWER;
use raptor_compose::Build;
use raptor_model::ServiceName;
use raptor_sys::files::sha256;
use sha2::{Digest as _, Sha256};
use walkdir::DirEntry;

use crate::apps::images::build_context::{BuildContext, WalkAction, scan_dockerfile};

/// The starts of the options with which a user asks for a fresh result, or that pass values which
/// must not be hashed into the document.
const UNTRACKED_OPTIONS: [&str; 3] = ["--no-cache", "--pull", "--secret="];

/// The starts of the options that differ between computers without changing the image.
const LOCAL_OPTIONS: [&str; 3] = ["--cache-from=", "--cache-to=", "--ssh="];

const GROUP_WRITE: u32 = 0o020;

/// The inputs of a build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BuildInputs {
    /// The SHA-256 of the Dockerfile, the options and the files, in hexadecimal.
    pub(super) hash: String,
    /// The names of the images that the build starts or copies from. Their content is not hashed.
    pub(super) bases: BTreeSet<String>,
}

/// Determines the inputs of `build`. `base_builds` has the builds of the services that it uses, and
/// `platform` is the platform that the user has chosen outside `build`. This function blocks.
///
/// Returns `None` if the build depends on something that cannot be hashed.
pub(super) fn read(
    build: &Build,
    base_builds: &BTreeMap<ServiceName, Build>,
    platform: Option<&str>,
) -> Option<BuildInputs> {
    let mut hasher = Hasher::new().ok()?;
    hasher.add(platform.unwrap_or_default());
    let mut bases = hasher.add_build(build)?;

    let mut seen = BTreeSet::new();
    let mut pending: Vec<&str> = build.base_services().collect();
    while let Some(service) = pending.pop() {
        if seen.insert(service) {
            let base = base_builds.get(service)?;
            hasher.add(service);
            bases.extend(hasher.add_build(base)?);
            pending.extend(base.base_services());
        }
    }
    Some(BuildInputs { hash: HEXLOWER.encode(&hasher.state.finalize()), bases })
}

struct Hasher {
    state: Sha256,
    /// The permission bits to flip, so that a checkout has the same hash under both common umasks.
    mode_mask: u32,
}

impl Hasher {
    fn new() -> io::Result<Self> {
        // The umask cannot be read without changing it.
        let probe =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o666)).tempfile()?;
        let mode_mask = probe.as_file().metadata()?.mode() & GROUP_WRITE;
        Ok(Self { state: Sha256::new(), mode_mask })
    }

    fn add(&mut self, field: impl AsRef<[u8]>) {
        self.state.update((field.as_ref().len() as u64).to_le_bytes());
        self.state.update(field);
    }

    /// Adds one build, and returns the names of its base images.
    fn add_build(&mut self, build: &Build) -> Option<BTreeSet<String>> {
        let starts_with =
            |option: &str, starts: &[&str]| starts.iter().any(|start| option.starts_with(start));
        if !Path::new(&build.context).is_absolute()
            || build.options.iter().any(|option| starts_with(option, &UNTRACKED_OPTIONS))
        {
            return None;
        }
        let options = build.options.iter().filter(|option| !starts_with(option, &LOCAL_OPTIONS));
        options.chain(&build.platforms).for_each(|option| self.add(option));

        let (text, mut reads) = scan_dockerfile(build)?;
        self.add(&text);
        self.add_context(&BuildContext::main(build, reads.sources).ok()?).ok()?;

        for (name, source) in &build.contexts {
            reads.images.remove(name);
            self.add(name);
            if Path::new(source).is_absolute() {
                self.add_context(&BuildContext::additional(source).ok()?).ok()?;
                continue;
            }
            self.add(source);
            if Build::service_of(source).is_none() {
                reads.images.insert(source.strip_prefix("docker-image://")?.to_owned());
            }
        }
        Some(reads.images)
    }

    fn add_context(&mut self, context: &BuildContext) -> io::Result<()> {
        for text in &context.ignore_texts {
            self.add(text);
        }
        context.walk(|path, entry| self.add_entry(path, entry))
    }

    fn add_entry(&mut self, path: &Path, entry: &DirEntry) -> io::Result<WalkAction> {
        let kind = entry.file_type();
        self.add(path.as_os_str().as_bytes());
        if kind.is_symlink() {
            self.add(fs::read_link(entry.path())?.as_os_str().as_bytes());
            return Ok(WalkAction::Enter);
        }

        self.add((entry.metadata()?.mode() ^ self.mode_mask).to_le_bytes());
        if kind.is_file() {
            self.add(sha256(File::open(entry.path())?)?);
        } else if kind.is_dir()
            && entry.file_name() == ".git"
            && let Some(checkout) = describe_checkout(entry.path())
        {
            self.add(checkout);
            return Ok(WalkAction::Skip);
        }
        Ok(WalkAction::Enter)
    }
}

/// Returns the commit and the tags of a repository's `HEAD`. Its files differ in every clone.
fn describe_checkout(repository: &Path) -> Option<Vec<u8>> {
    let mut description = Vec::new();
    for arguments in [&["rev-parse", "HEAD"][..], &["tag", "--points-at", "HEAD"]] {
        let output =
            Command::new("git").arg("--git-dir").arg(repository).args(arguments).output().ok()?;
        if !output.status.success() {
            return None;
        }
        description.extend(output.stdout);
    }
    Some(description)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    struct Project(TempDir);

    impl Project {
        fn new() -> Self {
            let project = Self(tempfile::tempdir().unwrap());
            project.write("Dockerfile", "FROM base\nCOPY src *.json /app/\n");
            project.write(".dockerignore", "**/*.log\n");
            project.write("src/main", "one");
            project.write("package.json", "{}");
            project
        }

        fn write(&self, name: &str, text: &str) {
            let path = self.0.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        fn inputs(&self, options: &[&str]) -> Option<BuildInputs> {
            let context = self.0.path().to_str().unwrap().to_owned();
            let options = options.iter().map(|option| (*option).to_owned()).collect();
            read(&Build { context, options, ..Build::default() }, &BTreeMap::new(), None)
        }
    }

    #[test]
    fn another_checkout_has_the_same_inputs() {
        let other = Project::new();
        other.write("src/debug.log", "ignored");
        other.write(".env", "never copied");

        let inputs = Project::new().inputs(&[]).unwrap();
        assert_eq!(inputs.bases, ["base".to_owned()].into());
        assert_eq!(other.inputs(&["--cache-from=a"]), Some(inputs));
    }

    #[test]
    fn every_change_that_may_reach_the_image_changes_the_hash() {
        let project = Project::new();
        let root = project.0.path();
        let mut hashes = BTreeSet::new();
        let mut expect_new =
            |options: &[&str]| assert!(hashes.insert(project.inputs(options).unwrap().hash));
        expect_new(&[]);
        expect_new(&["--build-arg=A=1"]);

        for (name, text) in
            [("src/main", "two"), ("src/new", ""), ("lock.json", ""), (".dockerignore", "")]
        {
            project.write(name, text);
            expect_new(&[]);
        }
        fs::set_permissions(root.join("src/main"), Permissions::from_mode(0o755)).unwrap();
        expect_new(&[]);
        symlink("target", root.join("link.json")).unwrap();
        for text in ["one", "two"] {
            project.write("target", text);
            expect_new(&[]);
        }

        for option in ["--no-cache", "--no-cache-filter=a", "--pull", "--secret=id=a,env=A"] {
            assert_eq!(project.inputs(&[option]), None, "{option}");
        }
    }
}
