//! Tests which mounts refer to the project directory, and which of those are marked as written.

use raptor_model::manifest::project_paths;
use raptor_model::service::MountSource;

use crate::ParsedProject;
use crate::tests::project::{Project, accept};

fn paths<'r>(reading: &'r ParsedProject, service: &str) -> Vec<(&'r str, bool)> {
    let mounts = project_paths(&reading.app.services[service]);
    mounts.map(|mount| (mount.path, mount.is_written)).collect()
}

fn warns(reading: &ParsedProject, part: &str) -> bool {
    reading.warnings.iter().any(|warning| warning.reason.contains(part))
}

#[test]
fn reader_shares_the_path_that_another_service_writes() {
    let reading = accept(
        "services:
  writer: {image: x, volumes: ['./shared/uploads/:/s']}
  reader: {image: x, volumes: ['./shared:/s:ro', '../project/site:/w:ro', '../../x:/x:ro']}",
    );
    assert_eq!(paths(&reading, "writer"), [("./shared/uploads", true)]);
    assert_eq!(paths(&reading, "reader"), [("./shared", true), ("./site", false), ("../x", false)]);
    assert_eq!(reading.warnings, []);
}

#[test]
fn paths_of_an_included_file_begin_at_its_directory() {
    let inner = "services: {db: {image: x, volumes: ['./data:/d', '..:/all:ro']}}";
    let files = [("compose.yaml", "include: [db/compose.yaml]"), ("db/compose.yaml", inner)];
    assert_eq!(paths(&Project::new(&files).read(), "db"), [("./db/data", true), (".", true)]);
}

#[test]
fn absolute_path_is_the_machine_s_also_within_the_project_directory() {
    let reading = accept("services: {a: {image: x, volumes: ['/project/data:/d', '~/x:/x']}}");
    let sources: Vec<_> =
        reading.app.services["a"].mounts.iter().map(|mount| mount.source.clone()).collect();
    let host = |path: &str| MountSource::HostPath { path: path.to_owned() };
    assert_eq!(sources, [host("/project/data"), host("/home/ann/x")]);
    assert!(warns(&reading, "/home/ann/x on the member"));
}

#[test]
fn written_path_that_holds_replicas_back_or_is_not_shared_is_warned_about() {
    let reading = accept("services: {a: {image: x, scale: 2, volumes: ['./d:/d', '..:/up:ro']}}");
    assert!(warns(&reading, "a may write ./d"));
    assert!(warns(&reading, ".. does not show what is written to ./d"));
}

#[test]
fn written_path_outside_the_project_is_warned_about() {
    for (mount, is_warned) in [
        ("../common:/m", true),
        ("..:/m", true),
        ("../common:/m:ro", false),
        ("../project/a:/m", false),
    ] {
        let reading = accept(&format!("services: {{a: {{image: x, volumes: ['{mount}']}}}}"));
        assert_eq!(warns(&reading, "other apps do not see"), is_warned, "{mount}");
    }
}
