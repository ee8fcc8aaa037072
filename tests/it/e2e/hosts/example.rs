//! Tests the Compose example that the README shows, `examples/hello`.

use std::fs;

use crate::e2e::hosts::services::Containers;
use crate::e2e::hosts::{WORK_LIMIT, images, traces};
use crate::source;
use crate::support::container::Sudo;
use crate::support::docker::{LABEL, image, run_name};
use crate::support::load::get;
use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

const COMPOSE_FILE: &str = "examples/hello/compose.yaml";
const PAGE_FILE: &str = "examples/hello/site/index.html";

/// Stands in for nginx, because the tests use no registry. It has nginx's port and document root,
/// so the test fails if the example mounts its site in the wrong place.
const WEB_SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
open my $file, '<', '/usr/share/nginx/html/index.html' or die $!;
my $page = join '', <$file>;
my $server = IO::Socket::INET->new(Listen => 16, LocalPort => 80, ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    print $client "HTTP/1.1 200 OK\r\nContent-Length: ", length($page), "\r\n\r\n", $page;
    close $client;
}
"#;

fn read_project_file(path: &str) -> String {
    fs::read_to_string(source::root().join(path)).unwrap()
}

/// Returns the command that deploys the example with [`WEB_SERVER`] on the published `port`.
fn deploy_example(sandbox: &Sandbox, port: u16) -> Invocation {
    let script = sandbox.path().join("web-server.pl");
    fs::write(&script, WEB_SERVER).unwrap();

    let overrides = format!(
        "services:
  web:
    image: {image}
    command: perl /web-server.pl
    configs: [{{source: server, target: /web-server.pl}}]
    labels: {{{LABEL}: {run}}}
    ports: !override ['{port}:80']
    stop_grace_period: 1s
configs:
  server: {{file: {script}}}
",
        image = image(),
        run = run_name(),
        script = script.display(),
    );
    let override_file = sandbox.path().join("override.yaml");
    fs::write(&override_file, overrides).unwrap();

    let example = source::root().join(COMPOSE_FILE);
    sandbox.raptor(["deploy"]).arg(example).arg(override_file).limit(WORK_LIMIT)
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn readme_example_is_deployed_and_serves_its_page() {
    let app = Containers::new("hello");
    deploy_example(&app.shop.sandbox, app.shop.port).args(["--app", &app.name]).success();

    assert_eq!(get(app.shop.port).unwrap(), read_project_file(PAGE_FILE));
}

/// Follows the section "Use real machines". All steps share two hosts, because adding hosts is the
/// slow part.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn readme_session_works_on_ssh_hosts() {
    let site = images::site();
    let sandbox = &site.sandbox;
    let hosts = ["web-1", "web-2"].map(|name| images::host(&site, name));
    for host in &hosts {
        host.sh("mkdir -p /dev/net; mknod /dev/net/tun c 10 200");
    }
    hosts[1].add_user("admin", Sudo::Free);

    let as_root = site.destination(&hosts[0]);
    let with_sudo = format!("admin@{}", hosts[1].address(&site.network));
    site.slave(&["--server-type", "docker", &as_root, &with_sudo]).success();
    sandbox.wait_for_alive(2);

    let names = sandbox.raptor(["exec", "--", "uname", "-n"]).success();
    names.stdout_contains("web-1: web-1").stdout_contains("web-2: web-2");

    // The port belongs to the hosts, so it cannot collide with another test.
    deploy_example(sandbox, 8080).success();
    for host in &hosts {
        let url = format!("http://{}:8080", host.address(&site.network));
        let page = hosts[0].input(&["curl", "--fail", "--max-time", "60", &url], b"");
        assert_eq!(page, read_project_file(PAGE_FILE), "through {}", host.name);
    }

    wait_until(CONVERGENCE_LIMIT, "a status without problems", || {
        let status = sandbox.raptor(["status"]).run();
        if status.code() == 0 { Ok(()) } else { Err(status.stdout) }
    });

    sandbox.raptor(["destroy", "--all", "--yes"]).limit(WORK_LIMIT).success();
    for host in &hosts {
        // The gateway exits when it notices that raptor is gone. The state directory may stay.
        wait_until(CONVERGENCE_LIMIT, &format!("raptor to be gone from {}", host.name), || {
            let left = traces(host);
            if left.lines().all(|line| line == "/var/lib/raptor") { Ok(()) } else { Err(left) }
        });
        host.sh("test ! -e /var/lib/raptor/images");
    }
}
