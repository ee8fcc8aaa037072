//! Tests the scripts of the module `docker` that need no engine.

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

/// Returns the variables that the engine gets from this `/etc/environment`, one per line, if it has
/// the variables `own` already.
fn proxy_variables(environment: &str, own: &[(&str, &str)]) -> String {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("etc")).unwrap();
    fs::write(root.path().join("etc/environment"), environment).unwrap();

    let script =
        r#"eval "$(sh "$0" --unless-set)"; printf '%s\n' "$HTTP_PROXY" "$HTTPS_PROXY" "$NO_PROXY""#;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).arg(source::root().join("provisioning/docker/proxy"));
    shell.env_clear().envs(own.iter().copied()).env("RAPTOR_ROOT", root.path());
    String::from_utf8(shell.output().unwrap().stdout).unwrap()
}

#[test]
fn engine_gets_the_proxy_as_pam_env_reads_it_unless_it_has_its_own() {
    let file = "# http_proxy=http://old\n  export http_proxy=\"http://me:$(a)`b`\"\\c@p:1\" # now\n\
                https_proxy=http://gone\nhttps_proxy\nALL_PROXY='p:2'\r\nno_proxy=a b,\\\nc";

    let variables = proxy_variables(file, &[]);
    assert!(variables.starts_with("http://me:$(a)`b`\"\\c@p:1\np:2\nlocalhost,"), "{variables}");
    assert!(variables.contains(",.raptor,") && variables.ends_with(",a,b,c\n"), "{variables}");

    assert_eq!(proxy_variables(file, &[("HTTPS_PROXY", "own")]), "\nown\n\n");
    assert_eq!(proxy_variables("PATH=/bin\nno_proxy=a\n", &[]), "\n\n\n");
}
