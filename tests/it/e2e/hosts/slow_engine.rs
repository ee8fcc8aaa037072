//! Tests services on a member whose Docker engine is slow or hangs.

use std::fs;
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use crate::e2e::services::Shop;
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::load::get;
use crate::support::wait::wait_until;

/// This is less than the 60 s timeout of an agent's requests to the engine.
const LIMIT: Duration = Duration::from_secs(45);

/// A wrapper for the `docker` command that simulates a slow engine. A container with `SLOW` in its
/// command is not created until the file `go` exists.
const CLIENT: &str = r#"#!/bin/sh
case "$*" in run*SLOW* | create*SLOW*)
    touch "${0%/*}/waits"
    until [ -e "${0%/*}/go" ] || [ ! -e "$0" ]; do sleep 0.05; done
esac
PATH=${PATH#*:} exec docker "$@"
"#;

/// An app whose only container writes a word to its volume. Dropping it removes both.
struct Writer<'a> {
    shop: &'a Shop,
    name: String,
}

impl<'a> Writer<'a> {
    fn new(shop: &'a Shop, name: &str) -> Self {
        Self { shop, name: format!("{name}{}", std::process::id()) }
    }

    fn deploy(&self, word: &str, arguments: &[&str]) {
        let name = &self.name;
        let image = image();
        let run = run_name();
        let text = format!(
            "name: {name}
services:
  db:
    image: {image}
    network_mode: none
    command: [sh, -c, 'echo {word} >>/data/log; exec sleep 1000']
    labels: {{{LABEL}: {run}}}
    stop_grace_period: 1s
    volumes: ['data:/data']
volumes: {{data: }}
"
        );
        self.shop.write("compose.yaml", &text);
        self.shop.deploy(arguments).success();
    }

    fn containers(&self) -> Vec<String> {
        let filter = format!("label=raptor.app={}", self.name);
        docker(&["ps", "--all", "--quiet", "--filter", &filter])
            .lines()
            .map(str::to_owned)
            .collect()
    }

    fn wait_for_state(&self, state: &str) {
        wait_until(LIMIT, &format!("one task that is {state}"), || {
            let tasks = self.shop.service("db")["tasks"].clone();
            if tasks[0]["state"] == state && tasks[1].is_null() { Ok(()) } else { Err(tasks) }
        });
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        // Remove the app first, or its member would replace the containers.
        let _removed = self.shop.sandbox.raptor(["service", "rm", &self.name]).run();
        for container in self.containers() {
            let _ = try_docker(&["rm", "--force", &container]);
        }
        let _ = try_docker(&["volume", "rm", &format!("{}_data", self.name)]);
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_that_is_replaced_while_its_container_is_created_never_starts() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    fs::write(file("docker"), CLIENT).unwrap();
    fs::set_permissions(file("docker"), fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
    let shop = Shop::with_agent_variable("PATH", &path);
    let app = Writer::new(&shop, "replaced");
    app.deploy("one", &[]);
    app.deploy("SLOW", &["--detach"]);
    wait_until(LIMIT, "the slow client", || fs::metadata(file("waits")));
    app.deploy("three", &["--detach"]);
    app.wait_for_state("stopping");
    fs::write(file("go"), "").unwrap();
    app.wait_for_state("ready");
    let [container] = &app.containers()[..] else { panic!("{:?}", app.containers()) };
    let log = wait_until(LIMIT, "the last word", || {
        try_docker(&["exec", container, "cat", "/data/log"])
            .and_then(|log| if log.contains("three") { Ok(log) } else { Err(log) })
    });
    assert_eq!(log.split_whitespace().collect::<Vec<_>>(), ["one", "three"]);
}

/// Forwards connections from `socket` to the Docker engine. New connections hang while the returned
/// lock is held for writing.
fn engine_proxy(socket: &Path) -> Arc<RwLock<()>> {
    let host = docker(&["context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]);
    let engine = host.trim().strip_prefix("unix://").unwrap().to_owned();
    let listener = UnixListener::bind(socket).unwrap();
    let gate = Arc::new(RwLock::new(()));
    let passing = Arc::clone(&gate);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            drop(passing.read());
            let server = UnixStream::connect(&engine).unwrap();
            let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
            for (mut from, mut to) in [(client, server), back] {
                std::thread::spawn(move || {
                    // Either side may hang up.
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    gate
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn processes_are_deployed_while_the_engine_hangs_and_status_names_it() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let socket = directory.path().join("docker.sock");
    let gate = engine_proxy(&socket);
    let shop = Shop::with_agent_variable("DOCKER_HOST", &format!("unix://{}", socket.display()));
    let app = Writer::new(&shop, "hanging");
    app.deploy("one", &[]);
    let containers = app.containers();

    let mut watch = shop.sandbox.raptor(["status", "--watch", "-o", "json"]).start();
    assert!(watch.lines(1)[0].contains(r#""problems":["#));

    let hanging = gate.write().unwrap();
    for word in ["one", "two"] {
        shop.write_web(word, 1, "");
        shop.deploy(&[]).limit(LIMIT).success();
        assert!(get(shop.port).unwrap().starts_with(word));
    }
    app.wait_for_state("unknown");
    let problem = "/db is unknown: Docker is not responding on local-1";
    shop.sandbox.raptor(["status"]).run().status(1).stdout_contains(problem);
    wait_until(LIMIT, "the change in the watch", || {
        watch.printed(problem).then_some(()).ok_or("no")
    });
    drop(hanging);
    app.wait_for_state("ready");
    shop.sandbox.raptor(["status"]).success().stdout_contains("no problems");
    assert_eq!(app.containers(), containers);
}
