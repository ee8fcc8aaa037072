//! Tests that a machine which cannot run the CLI's own binary gets a suitable binary from the
//! release or from an artefact.
//!
//! The hosts run the binary under test, and the CLI pretends that it was built for another
//! platform.

use std::env::consts::ARCH;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use flate2::Compression;
use flate2::write::GzEncoder;
use raptor_machines::binary::artefact_name;
use raptor_model::RELEASE_VERSION;
use serde_json::json;

use crate::e2e::hosts::image::CreatedImage;
use crate::e2e::hosts::{Site, WORK_LIMIT, configure, text, wait_for_agreement};
use crate::source;
use crate::support::keys::KeyPair;
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::service::Service;
use crate::support::wait::wait_until;

const PLATFORM: &str = "RAPTOR_TEST_PLATFORM";
const OTHER_ARCHITECTURE: &str = "riscv64-linux";

/// Signs and serves a release of the binary under test, and adds the release to the user's
/// configuration. Returns the path of its archive.
fn publish(sandbox: &Sandbox) -> PathBuf {
    let directory = sandbox.path().join("release");
    fs::create_dir(&directory).unwrap();
    let path = directory.join(format!("raptor-{ARCH}-linux.tar.gz"));
    let mut archive =
        tar::Builder::new(GzEncoder::new(File::create(&path).unwrap(), Compression::none()));
    archive
        .append_path_with_name(env!("CARGO_BIN_EXE_raptor"), format!("raptor-{ARCH}-linux/raptor"))
        .unwrap();
    archive.into_inner().unwrap().finish().unwrap();
    let key = KeyPair::create(sandbox.path(), "release-key");
    let index = sandbox.program(source::root().join("packaging/index.sh")).arg(&directory);
    index
        .env("RAPTOR_SIGNING_KEY_FILE", &key.secret)
        .env("RAPTOR_RELEASE_KEY", &key.public)
        .success();
    let url = format!("http://127.0.0.1:{}", Service::files(directory).port);
    configure(sandbox, &json!({"release": {"url": url, "public_key": key.public}}));
    path
}

/// Returns the SHA-256 of the only artefact, after checking that it is the raptor binary for the
/// hosts.
fn shared_binary_digest(sandbox: &Sandbox) -> String {
    let rows = sandbox.raptor(["artefact", "ls", "-o", "json"]).success().stdout_json();
    assert_eq!(rows.as_array().unwrap().len(), 1, "{rows}");
    assert_eq!(text(&rows[0]["name"]), artefact_name(ARCH).as_str());
    assert_eq!([text(&rows[0]["target"]), text(&rows[0]["version"])], [ARCH, RELEASE_VERSION]);
    text(&rows[0]["sha256"])
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_of_another_architecture_gets_its_binary_from_the_release_or_an_artefact() {
    let site = Site::new();
    let sandbox = &site.sandbox;
    let first = site.host("first");
    let second = site.host("second");
    let first_destination = site.destination(&first);
    let second_destination = site.destination(&second);
    let slave = |destination: &str| site.slave(&[destination]).env(PLATFORM, OTHER_ARCHITECTURE);
    slave(&first_destination)
        .run()
        .status(1)
        .stderr_contains(&format!("get raptor {RELEASE_VERSION} for its architecture, {ARCH}"))
        .stderr_contains(&format!(
            "raptor artefact add target/{ARCH}-unknown-linux-gnu/release/raptor"
        ));
    assert_eq!(first.sh("ls /usr/local/lib"), "");

    // Add the first machine from a terminal, where raptor can ask for confirmation.
    let archive = publish(sandbox);
    let line = format!(
        "{} slave -i {} {first_destination}",
        env!("CARGO_BIN_EXE_raptor"),
        site.key.secret.display()
    );
    let terminal = sandbox.program("script").args(["-qec", &line, "/dev/null"]);
    let (mut running, mut keys) = terminal.env(PLATFORM, OTHER_ARCHITECTURE).start_for_typing();
    wait_until(WORK_LIMIT, "the question", || {
        if running.printed("? [Y/n] ") { Ok(()) } else { Err("nothing yet") }
    });
    keys.write_all(b"\n").unwrap();
    running.finish(WORK_LIMIT).success();
    let digest = shared_binary_digest(sandbox);
    let refused = sandbox.raptor(["config", "set", "release.url", "\"https://example.org\""]).run();
    refused.status(1).stderr_contains("so it cannot be set for the whole cluster");

    // Add the archive as an artefact, so that the CLI needs neither the release nor a cached
    // binary.
    configure(sandbox, &json!({}));
    fs::remove_dir_all(sandbox.home().join("binaries")).unwrap();
    sandbox.raptor(["artefact", "rm", artefact_name(ARCH).as_str()]).success();
    sandbox.raptor(["artefact", "add"]).arg(&archive).success();
    assert_eq!(shared_binary_digest(sandbox), digest);
    slave(&second_destination).success();
    wait_for_agreement(&[&first, &second], 2);
    let installed = || second.sh("sha256sum </usr/local/lib/raptor/current/raptor");
    assert!(installed().starts_with(&digest));
    wait_until(WORK_LIMIT, "the artefact on both", || {
        let both = [&first, &second].map(|host| host.sh("ls /var/lib/raptor/artefacts || true"));
        if both.iter().all(|files| files.trim() == digest) { Ok(()) } else { Err(both.concat()) }
    });
    // Adding the machine again leaves its binary unchanged.
    slave(&second_destination).success();
    assert!(installed().starts_with(&digest));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn mac_never_copies_its_own_binary_and_downloads_the_linux_binary_once() {
    let image = CreatedImage(format!("raptor-test-image:mac-{}", std::process::id()));
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    let archive = publish(&sandbox);
    // The Mac has the same architecture as the machines. Only its operating system differs.
    let on_a_mac = |arguments: &[&str]| -> Invocation {
        let command = sandbox.raptor(arguments).args(["--compute-type", "docker"]);
        command.env(PLATFORM, format!("{ARCH}-macos")).limit(WORK_LIMIT)
    };
    let made = on_a_mac(&["compute", "image", "--image", &image.0]).success();
    made.stderr_contains(&format!("downloading raptor {RELEASE_VERSION} for {ARCH}"));
    fs::remove_file(archive).unwrap();
    on_a_mac(&["spawn"]).success();
    let digest = shared_binary_digest(&sandbox);

    // A backup names the artefact, but does not contain it.
    let backups = sandbox.path().join("backups").display().to_string();
    sandbox.raptor(["backup", &backups]).success();
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    on_a_mac(&["restore", &backups]).success();
    let copy = sandbox.path().join("copy");
    sandbox.raptor(["artefact", "get", artefact_name(ARCH).as_str()]).arg(copy).success();
    assert_eq!(shared_binary_digest(&sandbox), digest);
}
