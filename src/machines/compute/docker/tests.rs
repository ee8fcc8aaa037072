//! Tests the `docker` driver against this host's engine. `./runtests.sh` provides the engine and
//! the image.

use std::path::Path;
use std::process::{Command, Output};

use raptor_model::MachineAccess;
use raptor_sys::docker::DockerError;
use raptor_sys::testing::write_script;
use serde_json::json;

use super::*;
use crate::compute::conformance::{self, fresh_cluster, fresh_spec};
use crate::compute::docker::image::built_image_name;

pub(super) fn test_image() -> String {
    std::env::var("RAPTOR_TEST_IMAGE").unwrap_or_else(|_| {
        panic!(
            "RAPTOR_TEST_IMAGE is not set: run ./runtests.sh, or set it to what \
             tests/support/base-image.sh prints"
        )
    })
}

pub(super) fn docker(settings: serde_json::Value) -> DockerDriver {
    DockerDriver::new("docker", serde_json::from_value(settings).unwrap())
}

pub(super) fn run_docker(arguments: &[&str]) -> Output {
    let output = Command::new("docker").args(arguments).output().unwrap();
    assert!(output.status.success(), "docker {arguments:?}: {output:?}");
    output
}

fn generate_ssh_key(directory: &Path) -> String {
    let key = directory.join("key");
    let arguments = ["-q", "-t", "ed25519", "-N", "", "-f"];
    let result = Command::new("ssh-keygen").args(arguments).arg(&key).status().unwrap();
    assert!(result.success());
    std::fs::read_to_string(key.with_extension("pub")).unwrap().trim().to_owned()
}

/// Runs `command` on `machine` over SSH, accepting only the host keys that the driver has returned.
fn ssh(directory: &Path, machine: &Machine, command: &str) -> Output {
    let Some(MachineAccess::Ssh { destination, host_keys, .. }) = &machine.access else { panic!() };
    let known: Vec<String> =
        host_keys.iter().map(|key| format!("{} {key}", destination.host)).collect();
    std::fs::write(directory.join("known_hosts"), known.join("\n") + "\n").unwrap();
    Command::new("ssh")
        .args(["-F", "none", "-o", "StrictHostKeyChecking=yes", "-o", "BatchMode=yes", "-i"])
        .arg(directory.join("key"))
        .arg("-o")
        .arg(format!("UserKnownHostsFile={}", directory.join("known_hosts").display()))
        .args([destination.user_at_host().as_str(), command])
        .output()
        .unwrap()
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn driver_passes_the_conformance_tests() {
    let docker = docker(json!({"image": test_image()}));
    conformance::assert_conforms(&docker, Duration::from_millis(800)).await;
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn restarted_container_keeps_its_host_key_and_starts_its_agent() {
    let directory = tempfile::tempdir().unwrap();
    let docker = docker(json!({"image": test_image()}));
    let cluster = fresh_cluster();
    let keys = vec![
        generate_ssh_key(directory.path()),
        "ssh-ed25519 $(touch /x) `id` 'q' \"q\"".to_owned(),
    ];
    let specs = ["web-1", "web-2"]
        .map(|name| MachineSpec { authorized_keys: keys.clone(), ..fresh_spec(name, cluster) });
    let (one, two) = tokio::join!(docker.create(&specs[0]), docker.create(&specs[1]));
    let one = one.unwrap();
    let two = two.unwrap();
    assert!(one.running && two.running);
    let keys_of = |machine: &Machine| match &machine.access {
        Some(MachineAccess::Ssh { host_keys, .. }) => host_keys.clone(),
        other => panic!("{other:?}"),
    };
    assert_ne!(
        keys_of(&one),
        keys_of(&two),
        "machines from one image must have different host keys"
    );

    let script = "hostname; cat /root/.ssh/authorized_keys; mkdir -p /usr/local/lib/raptor; \
        printf '#!/bin/sh\\n: >/agent-started\\n' >/usr/local/lib/raptor/boot; \
        chmod 0755 /usr/local/lib/raptor/boot";
    let output = ssh(directory.path(), &one, script);
    let console = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(console, format!("web-1\n{}\n", keys.join("\n")), "{output:?}");

    run_docker(&["restart", "--time", "2", &one.id]);
    let back = docker.create(&specs[0]).await.unwrap();
    assert_eq!((&back.id, keys_of(&back)), (&one.id, keys_of(&one)));
    let output = ssh(directory.path(), &back, "ls /agent-started; cat /root/.ssh/authorized_keys");
    let console = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(console, format!("/agent-started\n{}\n", keys.join("\n")), "{output:?}");
    let label = ["inspect", "--format", "{{index .Config.Labels \"raptor.label.zone\"}}", &one.id];
    assert_eq!(run_docker(&label).stdout, b"home\n");
    for machine in [one, two] {
        docker.destroy(&machine).await.unwrap();
    }
}

/// `docker stop` only signals the container's first process, which must then stop the agent.
#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn stopping_a_container_stops_its_agent_and_it_can_be_started_again() {
    let docker = docker(json!({"image": test_image()}));
    let spec = fresh_spec("web-1", fresh_cluster());
    let machine = docker.create(&spec).await.unwrap();
    let directory = "/usr/local/lib/raptor/current";
    let script = format!(
        "mkdir -p {directory}; printf '#!/bin/sh\\necho \"$@\" >>/agent-heard\\n' >{directory}/raptor; \
         chmod 0755 {directory}/raptor"
    );
    run_docker(&["exec", &machine.id, "sh", "-c", &script]);
    run_docker(&["stop", "--time", "60", &machine.id]);
    let stopped = docker.find(spec.request_id).await.unwrap().unwrap();
    assert!(!stopped.running);
    for _ in 0..2 {
        assert!(docker.power_on(&stopped).await.unwrap());
    }
    let heard = run_docker(&["exec", &machine.id, "cat", "/agent-heard"]).stdout;
    assert_eq!(String::from_utf8_lossy(&heard), "--home /var/lib/raptor agent stop\n");
    run_docker(&["pause", &machine.id]);
    assert!(docker.power_on(&stopped).await.unwrap());
    assert!(docker.find(spec.request_id).await.unwrap().unwrap().running);
    docker.destroy(&machine).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn container_that_was_created_but_not_started_is_reused() {
    let image = test_image();
    let docker = docker(json!({"image": image}));
    let spec = fresh_spec("web-1", fresh_cluster());
    let labels = container::labels_for(&spec);
    let name = container_name(spec.request_id);
    let mut arguments = vec!["create", "--name", &name];
    arguments.extend(labels.iter().flat_map(|label| ["--label", label.as_str()]));
    arguments.extend(["--entrypoint", "/bin/sh", &image, "-c", BOOT_SCRIPT]);
    run_docker(&arguments);
    let found = docker.find(spec.request_id).await.unwrap().unwrap();
    assert!(!found.running && found.access.is_none(), "{found:?}");
    let machine = docker.create(&spec).await.unwrap();
    assert!(machine.running && machine.id == found.id);
    docker.destroy(&machine).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn image_without_sshd_is_reported_and_leaves_no_container() {
    let directory = tempfile::tempdir().unwrap();
    let dockerfile = directory.path().join("Dockerfile");
    let spec = fresh_spec("web-1", fresh_cluster());
    let text = format!("ARG BASE\nFROM ${{BASE}}\nRUN rm /usr/sbin/sshd # {}\n", spec.request_id);
    std::fs::write(&dockerfile, text).unwrap();
    let docker = docker(json!({"base_image": test_image(), "dockerfile": dockerfile}));
    let error = docker.create(&spec).await.unwrap_err();
    let ComputeCause::DidNotBoot { console } = &*error.cause else { panic!("{error:?}") };
    assert!(console.contains("this image has no sshd"), "{console}");
    assert_eq!(docker.list(spec.cluster).await.unwrap(), []);
    run_docker(&["rmi", &docker.image.name().await.unwrap()]);
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn missing_image_or_network_is_reported_and_leaves_no_container() {
    let spec = fresh_spec("web-1", fresh_cluster());
    let missing = docker(json!({"image": "localhost:1/raptor-no-such-image:none"}));
    let error = missing.create(&spec).await.unwrap_err();
    let ComputeCause::Docker(DockerError::ImageUnavailable { image, .. }) = &*error.cause else {
        panic!("{error:?}")
    };
    assert_eq!(image, "localhost:1/raptor-no-such-image:none");

    // The engine only notices a missing network after it has created the container.
    let network = format!("raptor-no-such-network-{}", spec.request_id);
    let wrong = docker(json!({"image": test_image(), "network": network}));
    let error = wrong.create(&spec).await.unwrap_err();
    assert!(error.cause.to_string().contains(&network), "{error:?}");
    assert_eq!(wrong.list(spec.cluster).await.unwrap(), []);
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn the_image_is_built_once_from_a_dockerfile() {
    let directory = tempfile::tempdir().unwrap();
    let dockerfile = directory.path().join("Dockerfile");
    let spec = fresh_spec("web-1", fresh_cluster());
    let text = format!("ARG BASE\nFROM ${{BASE}}\nLABEL raptor.test={}\n", spec.request_id);
    std::fs::write(&dockerfile, text).unwrap();
    let docker = docker(json!({"base_image": test_image(), "dockerfile": dockerfile}));
    assert!(docker.check().await.unwrap().summary.ends_with("will be built"));
    let other = fresh_spec("web-2", spec.cluster);
    let (one, two) = tokio::join!(docker.create(&spec), docker.create(&other));
    assert!(docker.check().await.unwrap().summary.ends_with("is ready"));
    for machine in [one.unwrap(), two.unwrap()] {
        docker.destroy(&machine).await.unwrap();
    }
    run_docker(&["rmi", &docker.image.name().await.unwrap()]);
}

#[tokio::test]
#[ignore = "needs Docker: run by ./runtests.sh"]
async fn unreachable_docker_engine_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("docker");
    let nowhere = directory.path().join("docker.sock");
    let text = format!("#!/bin/sh\nexec docker --host unix://{} \"$@\"\n", nowhere.display());
    write_script(&program, &text);
    let docker = docker(json!({"program": program, "image": "any"}));
    let error = docker.check().await.unwrap_err();
    assert!(
        matches!(*error.cause, ComputeCause::Docker(DockerError::EngineUnreachable { .. })),
        "{error:?}"
    );
    assert_eq!(error.to_string(), "docker: could not connect to the Docker engine");
}

#[test]
fn unsupported_docker_engine_settings_are_reported() {
    let supported = json!({"ServerVersion": "28.2.2", "OperatingSystem": "Debian GNU/Linux 12",
        "SecurityOptions": ["name=seccomp,profile=builtin"]});
    let local = "unix:///var/run/docker.sock";
    let bridge = json!([{"Options": {"com.docker.network.bridge.enable_icc": "true"}}]);
    assert_eq!(obstacles(&supported, local, "bridge", &bridge), Vec::<String>::new());
    assert_eq!(obstacles(&Value::Null, "", "bridge", &Value::Null), Vec::<String>::new());

    let odd = json!({"ServerVersion": "20.10.8"});
    let apart = json!([{"Options": {"com.docker.network.bridge.enable_icc": "false"}}]);
    let found = obstacles(&odd, "ssh://root@far", "apart", &apart).join("\n");
    for word in ["ssh://root@far", "network apart", "20.10.8"] {
        assert!(found.contains(word), "{word}: {found}");
    }
}

#[test]
fn too_old_docker_versions_are_detected() {
    for (version, old) in [
        ("20.10.8", true),
        ("19.03.15", true),
        ("20.10.9-ce", true),
        ("20.10.10", false),
        ("20.10.24+dfsg1", false),
        ("5.4.2", true),
        ("", false),
        ("master", false),
    ] {
        assert_eq!(is_too_old(version), old, "{version}");
    }
}

#[test]
fn image_name_depends_on_the_dockerfile_and_the_base_image() {
    let name = built_image_name("FROM x", "debian:trixie");
    assert_eq!(name, built_image_name("FROM x", "debian:trixie"));
    assert_ne!(name, built_image_name("FROM x", "debian:sid"));
    assert_ne!(name, built_image_name("FROM y", "debian:trixie"));
}
