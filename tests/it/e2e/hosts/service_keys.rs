//! Tests the keys of a Compose file whose effect is only visible in a real container.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, chown};

use crate::e2e::hosts::services::Containers;
use crate::support::docker::{LABEL, docker, image, run_name, try_docker};
use crate::support::load::get;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

const PROFILE: &str = r#"{"defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["symlink", "symlinkat"], "action": "SCMP_ACT_ERRNO"}]}"#;

fn compose_file(app: &Containers) -> String {
    let name = &app.name;
    let port = app.shop.port;
    let image = image();
    let run = run_name();
    format!(
        "name: {name}
services:
  web:
    build: .
    command: perl /server.pl 8000
    labels: {{{LABEL}: {run}}}
    stop_grace_period: 0s
    ports: ['8443', '{port}:8000']
    secrets: [store, word, {{source: word, target: closed, mode: '0400'}}]
    tmpfs: ['/scratch:exec,size=10m,mode=1777']
    security_opt: [seccomp=./profile.json]
    post_start:
      - command: [sh, -c, 'echo $$(id -u) $$PWD $$A >hook']
        user: '77'
        working_dir: /scratch
        environment: {{A: b}}
  there:
    image: {image}
    build: ./not-there
    command: sleep 1000
    labels: {{{LABEL}: {run}}}
    stop_grace_period: 0s
    volumes: ['data:/data']
secrets: {{store: {{file: ./store}}, word: {{environment: WORD}}}}
volumes: {{data: {{labels: {{team: blue, {LABEL}: {run}}}}}}}
networks: {{default: {{labels: {{team: red}}}}}}
"
    )
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn keys_reach_the_container_as_under_compose() {
    let app = Containers::new("keys");
    // The first build step must differ from that of every other test's image. Otherwise, removing
    // that image could delete a layer that this build is using.
    let dockerfile = format!(
        "FROM {}\nENV WORD=keys BIND=0.0.0.0\nCOPY --chown=1234 server.pl /\nUSER 1234\n",
        image()
    );
    app.shop.write("Dockerfile", &dockerfile);
    app.shop.write("profile.json", PROFILE);
    app.shop.write(".env", "WORD=open");
    app.shop.write("compose.yaml", &compose_file(&app));
    let store = app.shop.sandbox.path().join("shop/store");
    fs::write(&store, [0xfe, 0xed, 0]).unwrap();
    fs::set_permissions(&store, fs::Permissions::from_mode(0o600)).unwrap();
    chown(&store, Some(1234), Some(4321)).unwrap();

    // Nothing listens on the first port.
    app.shop.deploy(&[]).success();
    assert!(get(app.shop.port).unwrap().starts_with("keys "));
    let web = format!("{}/web", app.name);
    let shell = |script: &str| {
        let run = app.shop.sandbox.raptor(["service", "exec", &web, "--", "sh", "-c", script]);
        run.success().stdout.trim().to_owned()
    };
    assert_eq!(
        shell("cd /run/secrets; stat -c %u:%a store word closed | xargs"),
        "1234:600 0:444 0:400"
    );
    assert_eq!(shell("od -An -tx1 /run/secrets/store; cat /run/secrets/word"), "fe ed 00\nopen");
    assert_eq!(shell("cp /bin/echo /scratch && /scratch/echo runs"), "runs");
    assert_eq!(shell("ln -s a /scratch/link 2>/dev/null || echo denied"), "denied");
    assert_ne!(shell(&format!("getent hosts {}-there-1", app.name)), "");
    wait_until(CONVERGENCE_LIMIT, "post_start has run", || {
        let found = shell("cat /scratch/hook 2>&1 || true");
        if found == "77 /scratch b" { Ok(()) } else { Err(found) }
    });

    let filter = format!("label=raptor.app={}", app.name);
    let team =
        |kind: &str| docker(&[kind, "ls", "--filter", &filter, "--format", "{{.Label \"team\"}}"]);
    let teams = [team("volume"), team("network")];
    app.shop.sandbox.raptor(["service", "rm", &app.name]).success();
    // A failure here must not hide the labels.
    let _ = try_docker(&["volume", "rm", &format!("{}_data", app.name)]);
    assert_eq!([teams[0].trim(), teams[1].trim()], ["blue", "red"]);
}
