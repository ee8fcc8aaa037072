//! Tests driver plug-ins with the included example, which creates plain Docker containers.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::e2e::hosts::{WORK_LIMIT, configure, names};
use crate::support::docker::{LABEL, docker, image, run_name};
use crate::support::sandbox::Sandbox;

fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/drivers/raptor-driver-containers")
}

/// Returns the `docker run` arguments that label a container with this sandbox and this test run.
fn label_arguments(sandbox: &Sandbox) -> [String; 2] {
    [format!("--label=lab={}", sandbox.path().display()), format!("--label={LABEL}={}", run_name())]
}

fn containers(sandbox: &Sandbox) -> String {
    let label = format!("label=lab={}", sandbox.path().display());
    docker(&["ps", "--all", "--quiet", "--filter", &label])
}

/// Returns a sandbox in which the plug-in is installed.
fn sandbox() -> Sandbox {
    let sandbox = Sandbox::new();
    let drivers = sandbox.home().join("drivers");
    fs::create_dir(&drivers).unwrap();
    // `copy` keeps the file mode.
    fs::copy(example(), drivers.join("raptor-driver-containers")).unwrap();
    sandbox.destroys_on_drop();
    sandbox
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn example_driver_plugin_passes_the_conformance_tests() {
    let sandbox = sandbox();
    let file = sandbox.path().join("settings.json");
    let settings = json!({"image": image(), "arguments": label_arguments(&sandbox)});
    fs::write(&file, settings.to_string()).unwrap();
    let test = ["compute", "conformance", "containers", "--settings"];
    let refused = sandbox.raptor(test).arg(&file).run().status(1);
    refused.stderr_contains("create and destroy 13 machines").stderr_contains("--yes");
    let run = sandbox.raptor(test).arg(&file).args(["--yes", "-o", "json"]);
    let run = run.limit(WORK_LIMIT).success();
    let report = run.stdout_json();
    assert_eq!(report["conforms"], true, "{report}");
    assert_eq!(report["checks"].as_array().unwrap().len(), 8, "{report}");
    assert!(run.stderr.starts_with("creating and destroying 13 machines\n"), "{run:?}");
    assert!(run.stderr.contains("accepts the given SSH keys: ok\n"), "{run:?}");

    assert_eq!(containers(&sandbox), "", "containers are left");

    // A plug-in with missing requirements is reported as such.
    fs::write(&file, "{}").unwrap();
    let run = sandbox.raptor(test).arg(&file).arg("--yes").run().status(1);
    assert!(run.stdout.contains("FAILED"), "{run:?}");
    assert!(run.stdout.contains("failed: set `image` in the settings"), "{run:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn driver_plugin_creates_machines_only_if_its_checksum_matches() {
    let sandbox = sandbox();
    let listed = sandbox.raptor(["compute", "ls", "-o", "json"]).success().stdout_json();
    let listed = &listed["plugins"];
    assert_eq!(listed[0]["name"], "containers", "{listed}");
    assert_eq!(listed[0]["problem"], Value::Null, "{listed}");
    let configure_with = |sha256: &Value| {
        let lab = json!({
            "driver": "plugin", "plugin": "containers", "sha256": sha256,
            "settings": {"image": image(), "arguments": label_arguments(&sandbox)},
        });
        configure(&sandbox, &json!({"compute_types": {"lab": lab}}));
    };
    configure_with(&listed[0]["sha256"]);
    let checked = sandbox.raptor(["compute", "check", "lab"]).success();
    checked.stdout_contains("lab: containers 1, Docker ");
    let spawn = ["spawn", "--compute-type", "lab", "--count", "2"];
    sandbox.raptor(spawn).limit(WORK_LIMIT).success();
    let members = sandbox.wait_for_alive(2);
    assert_eq!(names(&members), ["lab-1", "lab-2"]);
    let ran = sandbox.raptor(["exec", "--", "hostname"]).success();
    ran.stdout_contains("lab-2: lab-2\n");
    // The host key came with the machine, so no unknown key is accepted.
    let output = sandbox.raptor(["ssh", "lab-1", "--info-only"]).success();
    output.stdout_contains("StrictHostKeyChecking=yes");

    // The cluster has its own copy of the settings.
    let set_checksum = |sha256: &Value| {
        let path = "compute_types.lab.sha256";
        sandbox.raptor(["config", "set", path, &sha256.to_string()]).success();
    };
    set_checksum(&json!("0".repeat(64)));
    let refused = sandbox.raptor(spawn).run().status(1);
    refused.stderr_contains("but the configuration requires");
    set_checksum(&listed[0]["sha256"]);
    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!(containers(&sandbox), "", "containers are left");
    sandbox.wait_for_silence();
}
