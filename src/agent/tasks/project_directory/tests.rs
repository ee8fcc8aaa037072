//! Tests of copying and merging project files, in a temporary home directory.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use raptor_model::manifest::{EntryContent, PackLocation, subtree_digest};
use raptor_model::{ServiceSpec, StoredSpec};
use tempfile::TempDir;

use super::*;

const TIME_SECONDS: i64 = 1_500_000_000;

/// A member, and the record of the app `shop`, which writes `./data`.
struct Member {
    home: TempDir,
    projects: ProjectDirectories,
    record: AppRecord,
}

impl Member {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let projects = ProjectDirectories::new(&Home::new(home.path()));
        Self { home, projects, record: AppRecord::default() }
    }

    /// Builds a manifest from pairs of path and content. The content `/` means a directory, and
    /// `@TARGET` a link.
    fn manifest(&self, top: &str, files: &[(&str, &str)]) -> Manifest {
        let mut manifest = Manifest::default();
        let own = self.home.path().metadata().unwrap();
        for (path, text) in files {
            let content = if *text == "/" {
                EntryContent::Directory
            } else if let Some(target) = text.strip_prefix('@') {
                EntryContent::Link(target.to_owned())
            } else {
                let pack =
                    self.projects.artefacts.insert(format!("..{text}..").as_bytes()).unwrap();
                manifest.pieces.insert(
                    digest_of(text.as_bytes()),
                    PackLocation { pack, offset: 2, is_sealed: false },
                );
                EntryContent::File { sha256: digest_of(text.as_bytes()), size: text.len() as u64 }
            };
            let owner = (own.uid(), own.gid());
            let mtime_ns = TIME_SECONDS * 1_000_000_000;
            let path = format!("{top}/{path}").trim_end_matches('/').to_owned();
            manifest.written.insert(path, Entry { content, mode: 0o750, owner, mtime_ns });
        }
        manifest
    }

    fn start(&mut self, app: &str, path: &str, manifest: &Manifest) -> io::Result<Vec<String>> {
        let digest = subtree_digest(&manifest.written, &path_in_app_directory(path));
        let source = MountSource::Project { path: path.to_owned(), digest, is_written: true };
        let mount =
            Mount { target: "/d".to_owned(), source, read_only: false, options: Vec::new() };
        let service = ServiceSpec { mounts: vec![mount], ..ServiceSpec::default() };
        let spec = AppSpec { services: [("a".into(), service)].into(), ..AppSpec::default() };
        self.record
            .intent
            .revisions
            .insert(spec.revision(), StoredSpec::from(spec.to_canonical_json()));
        let mount = project_paths(&spec.services["a"]).next().unwrap();
        let mut notices = Vec::new();
        self.projects.merge(&app.into(), mount, manifest, &self.record.intent, &mut notices)?;
        Ok(notices)
    }

    fn deploy(&mut self, files: &[(&str, &str)]) -> Vec<String> {
        let manifest = self.manifest("files/data", &[&[("", "/")], files].concat());
        self.start("shop", "./data", &manifest).unwrap()
    }

    fn root(&self) -> PathBuf {
        self.projects.volumes.join("shop.project")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root().join("files/data").join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|_| "none".to_owned())
    }
}

#[test]
fn copy_has_empty_directories_links_modes_and_times() {
    let member = Member::new();
    let files = [("", "/"), ("empty", "/"), ("file", "text"), ("link", "@/nowhere")];
    let mut manifest = member.manifest(COPY_ROOT, &files);
    let tree = std::mem::take(&mut manifest.written);
    manifest.copies.insert("ab".to_owned(), tree);
    let source =
        MountSource::Project { path: ".".to_owned(), digest: "ab".to_owned(), is_written: false };
    let copy = member.projects.copy(&"shop".into(), "ab", &source, &manifest).unwrap();
    assert_eq!(fs::read_to_string(copy.join("file")).unwrap(), "text");
    assert_eq!(fs::read_link(copy.join("link")).unwrap(), Path::new("/nowhere"));
    for name in [".", "empty", "file"] {
        let found = copy.join(name).metadata().unwrap();
        assert_eq!((found.mode() & 0o7777, found.mtime()), (0o750, TIME_SECONDS), "{name}");
    }
    assert!(member.projects.copy(&"shop".into(), "../x", &source, &manifest).is_err());

    let directory = member.projects.copies.join("shop");
    remove_copies(&directory, &["ab".to_owned()].into()).unwrap();
    assert!(copy.exists());
    remove_copies(&directory, &BTreeSet::new()).unwrap();
    assert!(!directory.exists());
}

#[test]
fn equal_files_of_two_apps_are_two_files() {
    let mut member = Member::new();
    let manifest = member.manifest("files/app.db", &[("", "")]);
    let file = |member: &Member, app: &str| {
        member.projects.volumes.join(format!("{app}.project/files/app.db"))
    };
    member.start("one", "./app.db", &manifest).unwrap();
    fs::write(file(&member, "one"), "private").unwrap();
    for (app, text) in [("two", ""), ("one", "private")] {
        member.start(app, "./app.db", &manifest).unwrap();
        assert_eq!(fs::read_to_string(file(&member, app)).unwrap(), text);
    }
}

#[test]
fn changes_of_the_operator_arrive_unless_a_service_has_changed_the_file() {
    let mut member = Member::new();
    let first = ["both", "gone", "kept", "mine", "theirs"].map(|name| (name, "1"));
    member.deploy(&[&first[..], &[("old", "/"), ("old/a", "1")]].concat());
    for name in ["both", "kept", "theirs", "old/upload"] {
        fs::write(member.path(name), "service").unwrap();
    }
    fs::set_permissions(member.path("mine"), fs::Permissions::from_mode(0o600)).unwrap();
    let notices = member.deploy(&[("both", "2"), ("mine", "2"), ("new", "2"), ("theirs", "1")]);
    let found = ["both", "gone", "kept", "mine", "new", "theirs", "old/a", "old/upload"];
    assert_eq!(
        found.map(|name| member.read(name)),
        ["service", "none", "service", "2", "2", "service", "none", "service"]
    );
    assert_eq!(member.path("mine").metadata().unwrap().mode() & 0o777, 0o600);
    let named: Vec<&str> = notices.iter().filter_map(|text| text.split(' ').next()).collect();
    assert_eq!(named, ["./data/kept", "./data/both"]);

    // Roll back to the first deploy.
    member.deploy(&first);
    assert_eq!(["gone", "mine", "new"].map(|name| member.read(name)), ["1", "1", "none"]);
}

#[test]
fn nothing_is_deleted_that_no_deploy_has_asked_about() {
    let mut member = Member::new();
    member.deploy(&[("a", "1")]);
    member.start("shop", "./data", &Manifest::default()).unwrap();
    assert_eq!(member.read("a"), "1");

    member.deploy(&[("b", "1")]);
    // `service rm` removes the record.
    member.record = AppRecord::default();
    member.deploy(&[("c", "1")]);
    assert_eq!(["a", "b", "c"].map(|name| member.read(name)), ["1"; 3]);
}

#[test]
fn data_without_a_state_is_not_overwritten() {
    let mut member = Member::new();
    member.deploy(&[("a", "1")]);
    fs::remove_file(member.root().join(STATE_FILE)).unwrap();
    assert_eq!(member.deploy(&[("a", "2")]).len(), 1);
    assert_eq!(member.read("a"), "1");
}

#[test]
fn merge_that_was_interrupted_can_be_taken_back() {
    let mut member = Member::new();
    member.deploy(&[("a", "1"), ("b", "1")]);
    let mut applied = MergeBase::read(&member.root()).unwrap();
    let next = member.manifest("files/data", &[("", "/"), ("a", "2"), ("b", "2")]);
    applied.pending = diff_trees(&applied.entries, &next.written, "files/data");
    applied.write(&member.root()).unwrap();
    fs::write(member.path("a"), "2").unwrap();
    assert_eq!(member.deploy(&[("a", "1"), ("b", "1")]), [""; 0]);
    assert_eq!(member.read("a"), "1");
}

#[test]
fn damaged_pack_changes_nothing() {
    let mut member = Member::new();
    member.deploy(&[("a", "1"), ("b", "1")]);
    let next = member.manifest("files/data", &[("", "/"), ("a", "2"), ("b", "3")]);
    fs::write(member.projects.artefacts.find(&digest_of(b"..3..")).unwrap(), "..4..").unwrap();
    assert!(member.start("shop", "./data", &next).is_err());
    assert_eq!(["a", "b"].map(|name| member.read(name)), ["1"; 2]);
}

#[test]
fn link_of_a_container_is_neither_followed_nor_mounted() {
    let mut member = Member::new();
    let outside = tempfile::tempdir().unwrap();
    member.deploy(&[("file", "1"), ("sub", "/"), ("sub/a", "1")]);
    fs::write(outside.path().join("a"), "1").unwrap();
    fs::remove_dir_all(member.path("sub")).unwrap();
    fs::remove_file(member.path("file")).unwrap();
    symlink(outside.path(), member.path("sub")).unwrap();
    symlink(outside.path().join("a"), member.path("file")).unwrap();
    assert_eq!(member.deploy(&[("file", "2"), ("sub", "/"), ("sub/b", "2")]).len(), 2);
    for path in ["./data/sub", "./data/sub/deeper", "./data/../../.."] {
        assert!(member.start("shop", path, &Manifest::default()).is_err(), "{path}");
    }
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(outside.path().join("a")).unwrap(), "1");
}

#[test]
fn directory_that_was_made_for_a_missing_file_gives_way_to_it() {
    let mut member = Member::new();
    member.start("shop", "./data/app.conf", &Manifest::default()).unwrap();
    assert_eq!(member.path("app.conf").metadata().unwrap().mode() & 0o777, 0o755);
    let manifest = member.manifest("files/data/app.conf", &[("", "1")]);
    member.start("shop", "./data/app.conf", &manifest).unwrap();
    assert_eq!(member.read("app.conf"), "1");
}

#[test]
fn lost_path_stops_the_start_until_an_operator_creates_it() {
    let mut member = Member::new();
    member.deploy(&[("a", "1")]);
    fs::remove_dir_all(member.path("")).unwrap();
    for path in ["./data", "./data/sub"] {
        let error = member.start("shop", path, &Manifest::default()).unwrap_err().to_string();
        assert!(error.contains("files/data is missing") && !member.path("").exists(), "{error}");
    }
    fs::create_dir(member.path("")).unwrap();
    member.deploy(&[("a", "1")]);
}

#[test]
fn path_whose_first_merge_has_failed_is_not_lost() {
    let mut member = Member::new();
    let mut manifest = member.manifest("files/data", &[("", "/"), ("a", "1")]);
    manifest.pieces.clear();
    assert!(member.start("shop", "./data", &manifest).is_err());
    member.deploy(&[("a", "1")]);
    assert_eq!(member.read("a"), "1");
}

#[test]
fn forged_state_of_a_project_directory_reaches_nothing_outside_it() {
    let mut member = Member::new();
    member.deploy(&[("file", "known")]);
    let canary = member.home.path().join("canary");
    fs::write(&canary, "known").unwrap();

    let mut applied = MergeBase::read(&member.root()).unwrap();
    let entry = applied.entries["files/data/file"].clone();
    applied.entries.insert("files/data/../../../../canary".to_owned(), entry);
    applied.written.insert("./data/../../../../canary".to_owned());
    applied.write(&member.root()).unwrap();
    fs::set_permissions(member.root(), fs::Permissions::from_mode(0o777)).unwrap();
    member.deploy(&[("file", "known")]);

    assert!(canary.exists());
    assert_eq!(MergeBase::read(&member.root()).unwrap().written, ["./data".to_owned()].into());
    assert_eq!(member.root().metadata().unwrap().mode() & 0o022, 0);
}

#[test]
fn state_of_a_project_directory_is_read_only_from_a_regular_file() {
    let mut member = Member::new();
    member.deploy(&[("file", "text")]);
    let state = member.root().join(STATE_FILE);
    let elsewhere = member.home.path().join("elsewhere");

    fs::rename(&state, &elsewhere).unwrap();
    symlink(&elsewhere, &state).unwrap();
    assert!(MergeBase::read(&member.root()).unwrap().entries.is_empty());

    fs::remove_file(&state).unwrap();
    raptor_sys::os::mkfifo(&state).unwrap();
    assert!(MergeBase::read(&member.root()).unwrap().entries.is_empty());
}
