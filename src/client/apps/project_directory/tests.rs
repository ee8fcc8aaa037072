//! Tests of how project files become manifests and uploads.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::time::SystemTime;

use raptor_compose::ReadRequest;
use raptor_model::manifest::EntryContent;
use tempfile::TempDir;

use super::*;
use crate::apps::project_files::LocalProjectFiles;
use crate::apps::project_upload::encrypt_files;

/// A project directory, and the files that earlier deploys have sent from it to the cluster.
struct TestProject {
    directory: TempDir,
    earlier: DeployedFiles,
}

impl TestProject {
    fn new(files: &[&str]) -> Self {
        let project = Self {
            directory: tempfile::tempdir().unwrap(),
            earlier: DeployedFiles::from_record(
                &AppRecord::default(),
                AppKey::new(b"a", &"shop".into()),
            ),
        };
        for name in files {
            project.write(name, name);
        }
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// Simulates a deploy of an app whose services `a` and `b` both have `mounts`.
    fn try_deploy(
        &mut self,
        mounts: &str,
        only: &[ServiceName],
    ) -> Result<MountedFiles, CommandError> {
        let service = format!("{{image: x, volumes: [{mounts}]}}");
        self.write(
            "compose.yaml",
            &format!("name: shop\nservices: {{a: {service}, b: {service}}}"),
        );
        let directory = self.directory.path().display().to_string();
        let reading = raptor_compose::read(
            &ReadRequest { directory, ..ReadRequest::default() },
            &LocalProjectFiles,
        );
        let old = self.earlier.specs.last();
        let mut spec =
            raptor_planner::services::deploy::merge_selected_services(old, &reading.app, only)
                .unwrap();
        let files = MountedFiles::read(self.directory.path(), &mut spec, only, &self.earlier)?;
        if let Some((digest, bytes)) = &files.upload.manifest {
            let manifest = self.earlier.key.open_manifest(bytes).unwrap();
            self.earlier.stored.extend(manifest.packs.keys().chain([digest]).cloned());
            self.earlier.manifests.insert(digest.clone(), manifest);
        }
        self.earlier.specs.push(spec);
        Ok(files)
    }

    fn deploy(&mut self, mounts: &str) -> MountedFiles {
        self.try_deploy(mounts, &[]).unwrap()
    }

    fn spec(&self) -> &AppSpec {
        self.earlier.specs.last().unwrap()
    }

    fn manifest(&self) -> &Manifest {
        &self.earlier.manifests[self.spec().manifest.as_ref().unwrap()]
    }

    fn mount(&self, service: &str) -> ProjectPath<'_> {
        project_paths(&self.spec().services[service]).next().unwrap()
    }
}

fn sent(files: &MountedFiles) -> usize {
    files.upload.packs.iter().map(|pack| pack.files.len()).sum()
}

#[test]
fn manifest_has_what_is_mounted_and_nothing_else() {
    let mut project = TestProject::new(&["data/a", "private"]);
    fs::create_dir(project.path("data/empty")).unwrap();
    symlink("../private", project.path("data/link")).unwrap();
    let _socket = UnixListener::bind(project.path("data/s")).unwrap();
    let files = project.deploy("'./data:/d'");
    let written = &project.manifest().written;
    let paths: Vec<&str> = written.keys().map(String::as_str).collect();
    assert_eq!(paths, ["files/data", "files/data/a", "files/data/empty", "files/data/link"]);
    assert_eq!(written["files/data/link"].content, EntryContent::Link("../private".to_owned()));
    assert!(files.warnings[0].starts_with("./data/s is left out"), "{:?}", files.warnings);
    assert_eq!(sent(&files), 1);
}

#[test]
fn only_changed_files_are_sent_and_a_touch_is_no_change() {
    let mut project = TestProject::new(&["site/a", "site/a-longer-name"]);
    let mounts = "'./site:/s:ro'";
    assert_eq!(sent(&project.deploy(mounts)), 2);
    let first = project.spec().revision();
    File::open(project.path("site/a")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    assert!(project.deploy(mounts).upload.is_empty());
    assert_eq!(project.spec().revision(), first);
    project.write("site/a", "2");
    let files = project.deploy(mounts);
    assert_eq!((sent(&files), files.changes.is_empty()), (1, true));

    // The cluster has lost its files.
    project.earlier.stored.clear();
    project.earlier.manifests.clear();
    assert_eq!(sent(&project.deploy(mounts)), 2);
}

#[test]
fn deleted_file_is_data_removal_and_a_missing_path_is_no_change() {
    let mut project = TestProject::new(&["data/a", "data/b"]);
    let mounts = "'./data:/d'";
    project.deploy(mounts);
    fs::remove_file(project.path("data/a")).unwrap();
    let lines = project.deploy(mounts).changes.lines();
    assert_eq!(lines, ["1 file changes in paths that services write to", "  - ./data/a"]);
    let revision = project.spec().revision();
    fs::remove_dir_all(project.path("data")).unwrap();
    let files = project.deploy(mounts);
    assert!(files.changes.is_empty() && files.warnings.is_empty());
    assert_eq!(project.spec().revision(), revision);

    project.earlier.manifests.clear();
    project.write("data/c", "");
    assert!(project.deploy(mounts).changes.removes_data());
    assert!(project.deploy("'./new:/n'").warnings[0].contains("starts as an empty directory"));
}

#[test]
fn data_is_not_hidden_by_read_only_mounts() {
    let mut project = TestProject::new(&["data/a"]);
    project.earlier.data_paths.push("./data/uploads".to_owned());
    project.deploy("'./data:/d:ro'");
    assert!(project.mount("a").is_written);
}

#[test]
fn service_that_is_not_deployed_keeps_its_files() {
    let mut project = TestProject::new(&["site/a"]);
    project.deploy("'./site:/s:ro'");
    project.write("site/a", "2");
    project.try_deploy("'./site:/s:ro'", &["a".into()]).unwrap();
    assert_ne!(project.mount("a").digest, project.mount("b").digest);
    assert!(project.manifest().copies.contains_key(project.mount("b").digest));
    assert_eq!(project.manifest().pieces.len(), 2);
}

#[test]
fn mounted_link_must_stay_in_the_project_directory() {
    let mut project = TestProject::new(&["releases/2/www/a"]);
    symlink("releases/2", project.path("current")).unwrap();
    symlink("/etc", project.path("out")).unwrap();
    project.deploy("'./current/www:/w:ro'");
    assert_eq!(project.mount("a").path, "./releases/2/www");
    for mounts in ["'./out:/o:ro'", "'./out/hosts:/o'", "'./out/none:/o'"] {
        let error = project.try_deploy(mounts, &[]).unwrap_err();
        assert!(error.message().contains("points outside"), "{mounts}");
    }
}

#[test]
fn no_key_of_a_compose_file_follows_a_link_out_of_the_project() {
    let project =
        TestProject::new(&["repo/.git/config", "repo/app/real/Dockerfile", "private/Dockerfile"]);
    project.write("private/key", "#");
    for (target, link) in [
        ("private/key", "repo/app/key"),
        ("private/key", "repo/key"),
        ("private/key", "own"),
        ("private", "repo/app/out"),
        ("repo/app/real", "repo/app/in"),
    ] {
        symlink(project.path(target), project.path(link)).unwrap();
    }
    let directory = project.path("repo/app").display().to_string();
    let rejections = |service: &str, top_level: &str, env_files: &[String]| {
        project.write(
            "repo/app/compose.yaml",
            &format!("services: {{a: {{image: x, {service}}}}}\n{top_level}"),
        );
        let request = ReadRequest {
            directory: directory.clone(),
            env_files: env_files.to_vec(),
            ..ReadRequest::default()
        };
        format!("{:?}", raptor_compose::read(&request, &LocalProjectFiles).errors)
    };
    for (service, top_level) in [
        ("env_file: key", ""),
        ("env_file: [{path: out/key, required: false}]", ""),
        ("env_file: ../key", ""),
        ("label_file: key", ""),
        ("security_opt: ['seccomp=key']", ""),
        ("extends: {file: key, service: b}", ""),
        ("", "include: [key]"),
        ("secrets: [s]", "secrets: {s: {file: key}}"),
        ("build: out", ""),
        ("build: {dockerfile: key}", ""),
        ("build: {additional_contexts: {b: out}}", ""),
        ("build: {ssh: [b=key]}", ""),
        ("build: {secrets: [s]}", "secrets: {s: {file: key}}"),
    ] {
        let found = rejections(service, top_level, &[]);
        assert!(found.contains("points outside"), "{service} {top_level}: {found}");
    }
    for service in ["build: in", "env_file: ../../private/key", "env_file: ../../own"] {
        assert_eq!(rejections(service, "", &[]), "[]");
    }
    for link in ["repo/app/Dockerfile", "repo/app/.env"] {
        symlink(project.path("private/key"), project.path(link)).unwrap();
    }
    assert!(rejections("", "", &[]).contains("points outside"));
    let named = [format!("{directory}/.env")];
    assert_eq!(rejections("", "", &named), "[]");
    assert!(rejections("build: .", "", &named).contains("points outside"));
}

#[test]
fn file_that_cannot_be_copied_as_it_is_stops_the_deploy() {
    let mut project = TestProject::new(&["data/a"]);
    let files = project.deploy("'./data:/d'");
    project.write("data/a", "data/b");
    let error =
        encrypt_files(&files.upload.packs[0].files, &project.earlier.key, |_| Ok(())).unwrap_err();
    assert!(error.message().contains("has changed"));
    // Root can read any file, but none below a file.
    let error = project.try_deploy("'./data/a/b:/d'", &[]).unwrap_err();
    assert!(error.message().contains("cannot read"));
    fs::write(project.path("data").join(OsStr::from_bytes(b"\xff")), "").unwrap();
    assert!(project.try_deploy("'./data:/d'", &[]).unwrap_err().message().contains("UTF-8"));
}

#[test]
fn service_that_is_not_deployed_follows_a_written_file_but_no_directory() {
    for (mounts, follows) in [("'./conf/c:/c'", true), ("'./conf:/c'", false)] {
        let mut project = TestProject::new(&["conf/c"]);
        project.deploy(mounts);
        project.write("conf/c", "2");
        let files = project.try_deploy(mounts, &["a".into()]).unwrap();
        assert_eq!(project.mount("a").digest == project.mount("b").digest, follows);
        assert_eq!(
            files.warnings.iter().any(|warning| warning.starts_with("b is replaced")),
            follows
        );
    }
}

#[test]
fn first_deploy_does_not_claim_to_change_what_a_removed_app_may_have_left() {
    let changes = TestProject::new(&["app.db"]).deploy("'./app.db:/db'").changes;

    assert_eq!(changes, FileChanges { offered: 1, ..FileChanges::default() });
}
