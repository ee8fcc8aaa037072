//! Tests `raptor compute image`, which builds an image with everything except a machine's identity.

use std::fs;

use serde_json::json;

use crate::e2e::hosts::crash_recovery::kill_at;
use crate::e2e::hosts::{WORK_LIMIT, configure};
use crate::support::docker::{docker, try_docker};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// A Docker image that is removed when it is dropped.
pub(super) struct CreatedImage(pub(super) String);

impl Drop for CreatedImage {
    fn drop(&mut self) {
        let removed = try_docker(&["rmi", "--force", &self.0]);
        assert!(removed.is_ok() || std::thread::panicking(), "{removed:?}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machines_from_one_image_have_different_identities_and_host_keys() {
    // The image is declared first so that it is dropped last, when no machine uses it.
    let image = CreatedImage(format!("raptor-test-image:{}", std::process::id()));
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    let module = sandbox.home().join("modules/provisioning/counter");
    fs::create_dir_all(&module).unwrap();
    let manifest = "kind = \"provisioning\"\nname = \"counter\"\n[[steps]]\nname = \"count\"\n\
                    apply = { inline = \"echo counted >>/etc/counted\" }\n";
    fs::write(module.join("module.toml"), manifest).unwrap();
    configure(&sandbox, &json!({}));
    let create =
        ["compute", "image", "--compute-type", "docker", "--server-type", "counter", "--image"];
    let made = sandbox.raptor(create).arg(&image.0).limit(WORK_LIMIT).success();
    made.stdout_is(&format!("{}\n", image.0));
    let kept = docker(&["inspect", "--format", "{{json .Config}}", &image.0]);
    assert!(!kept.contains("ssh-ed25519"), "{kept}");
    let run = |script: &str| docker(&["run", "--rm", &image.0, "sh", "-c", script]);
    assert_eq!(
        run("cat /etc/counted; ls /etc/ssh/ssh_host_* /root/.ssh/* 2>/dev/null || true"),
        "counted"
    );
    // The other test's machine has the same name, so wait until that machine is gone too.
    wait_until(CONVERGENCE_LIMIT, "no machine", || {
        let left = docker(&["ps", "--all", "--quiet", "--filter", "label=raptor.name=image"]);
        if left.is_empty() { Ok(()) } else { Err(left) }
    });

    let docker_type = json!({"docker": {"driver": "docker", "image": &image.0}});
    configure(&sandbox, &json!({"compute_types": docker_type}));
    let spawn = ["spawn", "--compute-type", "docker", "--server-type", "counter", "--count", "2"];
    sandbox.raptor(spawn).limit(WORK_LIMIT).success();
    let members = sandbox.wait_for_alive(2);
    assert_ne!(members[0]["id"], members[1]["id"]);
    let outputs = |script: &str| {
        let run = sandbox.raptor(["-o", "json", "exec", "--", "sh", "-c", script]).success();
        let lines = run.stdout_json_lines();
        let mut outputs: Vec<String> =
            lines.iter().map(|line| crate::e2e::hosts::text(&line["stdout"])).collect();
        outputs.sort();
        outputs
    };
    assert_eq!(outputs("cat /etc/counted"), ["counted\n", "counted\n"], "it was done again");
    let keys = outputs("cat /etc/ssh/ssh_host_ed25519_key.pub");
    assert_ne!(keys[0], keys[1]);
    // The user who ran `spawn` and the members can log in. The user who built the image cannot.
    wait_until(CONVERGENCE_LIMIT, "two keys", || {
        let counts = outputs("wc -l </root/.ssh/authorized_keys");
        if counts == ["2\n", "2\n"] { Ok(()) } else { Err(format!("{counts:?}")) }
    });
    let keys = outputs("sort /root/.ssh/authorized_keys");
    assert_eq!(keys[0], keys[1]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn prune_destroys_the_machine_of_a_killed_image_build() {
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    configure(&sandbox, &json!({}));
    let arguments =
        ["compute", "image", "--compute-type", "docker", "--image", "raptor-test-never"];
    kill_at(&sandbox, &arguments, "copying raptor", WORK_LIMIT);
    let notes = || fs::read_dir(sandbox.home().join("temporary_machines")).unwrap().flatten();
    let note = notes().next().unwrap().path();
    let filter = format!("label=raptor.request_id={}", note.file_stem().unwrap().to_str().unwrap());
    let machines = || docker(&["ps", "--all", "--quiet", "--filter", &filter]);
    assert_ne!(machines(), "");
    sandbox.raptor(["prune", "--dry-run"]).success().stderr_contains("would destroy 1 machine");
    assert_ne!(machines(), "");
    sandbox.raptor(["prune", "--yes"]).limit(WORK_LIMIT).success();
    assert_eq!(machines(), "", "the machine was left");
    assert_eq!(notes().count(), 0);
}
