//! Tests Docker machines that run services in a nested engine, and `spawn --keep`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;

use crate::e2e::hosts::images::PACKAGES;
use crate::e2e::hosts::{WORK_LIMIT, configure, text};
use crate::support::docker::{docker, image_with, try_docker};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// An image whose server responds with `hello`. It has only a few megabytes, because it is copied
/// to each engine.
const SERVER: &str = r#"RUN mkdir /small \
 && cp --parents -L /usr/bin/perl $(ldd /usr/bin/perl | grep -o '/[^ ]*') /small
FROM scratch
COPY --from=0 /small /
CMD ["/usr/bin/perl", "-e", "$SIG{TERM} = sub { exit }; $SIG{PIPE} = 'IGNORE'; socket S, 2, 1, 0; \
setsockopt S, 1, 2, 1; bind S, pack 'Snx12', 2, 8000; listen S, 9; \
while (accept C, S) { sysread C, $_, 9999; syswrite C, qq(HTTP/1.0 200 OK\\r\\n\\r\\nhello); close C }"]
"#;

/// An image tag that is removed when it is dropped.
struct Tag(String);

impl Drop for Tag {
    fn drop(&mut self) {
        let _gone = try_docker(&["rmi", "--no-prune", &self.0]);
    }
}

fn container_of(sandbox: &Sandbox, name: &str) -> String {
    let status = sandbox.raptor(["status", "-o", "json"]).run().stdout_json();
    let cluster = format!("label=raptor.cluster={}", text(&status["cluster_id"]));
    let name = format!("label=raptor.name={name}");
    docker(&["ps", "--quiet", "--filter", &cluster, "--filter", &name])
}

/// Waits until the service responds at the address of `container`.
fn wait_for_hello(container: &str) {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = docker(&["inspect", "--format", format, container]);
    let request = || {
        let mut stream = TcpStream::connect((address.as_str(), 8080))?;
        stream.set_read_timeout(Some(CONVERGENCE_LIMIT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    wait_until(WORK_LIMIT, "the published port", || match request() {
        Ok(response) if response.ends_with("hello") => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn docker_machines_run_a_service_and_are_drained_restarted_and_destroyed() {
    let server = Tag(format!("raptor-test-server:{}", std::process::id()));
    docker(&["tag", &image_with(SERVER), &server.0]);
    let sandbox = Sandbox::new();
    sandbox.destroys_on_drop();
    let with_engine = json!({"driver": "docker", "image": image_with(PACKAGES)});
    configure(&sandbox, &json!({"compute_types": {"nesting": with_engine}}));
    let directory = sandbox.path().join("shop");
    fs::create_dir(&directory).unwrap();
    let file = format!("services: {{web: {{image: '{}', ports: ['8080:8000']}}}}", server.0);
    fs::write(directory.join("compose.yaml"), file).unwrap();
    let raptor =
        |arguments: &[&str]| sandbox.raptor(arguments).current_dir(&directory).limit(WORK_LIMIT);

    raptor(&["spawn", "--compute-type", "docker"]).success();
    let refused = raptor(&["deploy"]).run().status(1).stderr_contains("docker-1 has no Docker");
    refused.stderr_contains("raptor spawn --compute-type docker --server-type docker");

    let spawn = ["spawn", "--compute-type", "nesting", "--server-type", "docker", "--count", "2"];
    raptor(&spawn).arg("--yes").run().status(1).stderr_contains("--allow-privileged");
    raptor(&spawn)
        .arg("--allow-privileged")
        .success()
        .stderr_contains("can become root on this computer");
    raptor(&["deploy"]).success();
    let one = container_of(&sandbox, "nesting-1");
    let two = container_of(&sandbox, "nesting-2");
    wait_for_hello(&one);
    let tasks = |machine: &str| docker(&["exec", machine, "docker", "ps", "--quiet"]);
    let (drained, other) =
        if tasks(&one).is_empty() { ("nesting-2", &one) } else { ("nesting-1", &two) };
    raptor(&["drain", drained]).success();
    assert_ne!(tasks(other), "");
    docker(&["restart", other]);
    wait_for_hello(other);

    let volumes =
        docker(&["inspect", "--format", "{{range .Mounts}}{{.Name}} {{end}}", &one, &two]);
    // Each machine has one volume for Docker and one for containerd.
    assert_eq!(volumes.split_whitespace().count(), 4, "{volumes}");
    raptor(&["destroy", "--all", "--yes"]).success();
    for volume in volumes.split_whitespace() {
        assert!(try_docker(&["volume", "inspect", volume]).is_err(), "{volume} is left");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn keep_adds_a_rule_and_unsupported_server_types_are_rejected_at_once() {
    let sandbox = Sandbox::new();
    for (options, reason) in [
        ("--server-type firewall", "processes on this computer"),
        ("--compute-type docker --server-type hardening", "changes the kernel"),
        ("--compute-type docker --keep 2 --server-type fail2ban", "needs an init system"),
    ] {
        let spawn = sandbox.raptor(["spawn"]).args(options.split(' '));
        spawn.run().status(1).stderr_contains(reason);
    }
    sandbox.raptor(["spawn", "--keep", "1", "--ttl", "1h"]).success();
    let rules = || sandbox.raptor(["rule", "ls", "-o", "json"]).success().stdout_json();
    assert!(rules()["default"]["expires_at"].is_string(), "{}", rules());
    // The command creates no machine, because `local-1` already exists. The rule creates the second
    // machine.
    sandbox.raptor(["spawn", "--keep", "2", "--name", "local-1"]).success();
    sandbox.wait_for_alive(2);
    assert_eq!(rules()["default"]["min"], 2);
    assert!(rules()["default"]["expires_at"].is_null(), "{}", rules());
}
