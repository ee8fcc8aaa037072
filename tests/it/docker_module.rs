//! Tests the script with which the module `docker` rolls back its change to Docker's configuration.

use std::fs;
use std::process::Command;

use crate::source;

const INSTALLED: &str = r#"{"live-restore": true}"#;

/// Rolls back on a host where raptor has installed [`INSTALLED`], and where `daemon.json` now
/// contains `current`. Returns the contents of that file afterwards, or `None` if it was deleted.
fn roll_back(current: &str) -> Option<String> {
    let root = tempfile::tempdir().unwrap();
    let configuration = root.path().join("etc/docker/daemon.json");
    fs::create_dir_all(configuration.parent().unwrap()).unwrap();
    fs::write(&configuration, current).unwrap();
    fs::write(root.path().join("docker.daemon.json"), INSTALLED).unwrap();
    fs::write(root.path().join("docker.daemon.json.replaced"), "").unwrap();

    let status = Command::new("sh")
        .arg(source::root().join("provisioning/docker/configuration.undo.sh"))
        .env("RAPTOR_ROOT", root.path())
        .env("RAPTOR_STATE", root.path())
        .status()
        .unwrap();
    assert!(status.success());

    fs::read_to_string(configuration).ok()
}

#[test]
fn rollback_deletes_the_configuration_only_if_the_user_has_not_edited_it() {
    assert_eq!(roll_back(INSTALLED), None);

    let edited = r#"{"data-root": "/srv/docker"}"#;
    assert_eq!(roll_back(edited).as_deref(), Some(edited));
}
