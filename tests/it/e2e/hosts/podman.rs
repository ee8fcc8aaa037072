//! Tests an app on a member with systemd whose `docker` command is Podman.

use std::fs;

use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::docker::{docker, image_with, small_image};
use crate::support::wait::wait_until;

const PACKAGES: &str = "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends \
    podman podman-docker aardvark-dns nftables docker-registry\n";

/// A script that configures Podman. It overrides the default limits, which a nested engine cannot
/// set, and starts a registry on loopback that stands in for Docker Hub.
const CONFIGURE: &str = r#"cat >/etc/containers/containers.conf <<'END'
[containers]
pids_limit = 0
default_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]
END
cat >/etc/containers/registries.conf <<'END'
[[registry]]
prefix = "docker.io"
location = "127.0.0.1:5001"
insecure = true
END
echo '{version: 0.1, storage: {inmemory: {}}, http: {addr: "127.0.0.1:5001"}}' >/etc/registry.yml
systemd-run docker-registry serve /etc/registry.yml"#;

/// A server that responds with its secret. It takes a while to stop, and then records which
/// processes of the host are still running.
const SERVER: &str = r#"use IO::Socket::INET;
$SIG{TERM} = sub { sleep 3; system 'cat /host/[0-9]*/cmdline >/data/seen'; exit };
$SIG{PIPE} = 'IGNORE';
my $secret = `cat /run/secrets/token`;
warn "started\n";
my $listener = IO::Socket::INET->new(LocalPort => 8000, Listen => 16, ReuseAddr => 1) or die;
while (1) { my $client = $listener->accept or next; print $client $secret; }
"#;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_runs_on_podman_from_its_deploy_to_the_uninstall() {
    let site = Site::new();
    let host =
        Container::start_with_cgroup2(&image_with(PACKAGES), "one", &site.network, &site.key);
    host.sh(CONFIGURE);
    site.slave(&[&site.destination(&host)]).success();

    let directory = site.sandbox.path().join("shop");
    let compose = format!(
        "volumes: {{data: {{x-raptor: {{pause: 30s}}}}}}
secrets: {{token: {{file: ./token}}}}
services:
  db:
    image: {}
    command: perl /server.pl
    stop_grace_period: 60s
    ports: ['8080:8000']
    secrets: [token]
    volumes: ['data:/data', './server.pl:/server.pl:ro', '/proc:/host:ro']
",
        small_image()
    );
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), &compose).unwrap();
    fs::write(directory.join("server.pl"), SERVER).unwrap();
    fs::write(directory.join("token"), "hush").unwrap();
    let raptor = |command: &str| {
        site.sandbox
            .raptor(["--yes"])
            .args(command.split(' '))
            .current_dir(&directory)
            .limit(WORK_LIMIT)
    };
    let wait_for_port = || {
        wait_until(WORK_LIMIT, "the secret on the published port", || {
            let response = host.sh("timeout 10 bash -c 'cat </dev/tcp/127.0.0.1/8080' || true");
            if response == "hush" { Ok(()) } else { Err(response) }
        });
    };

    raptor("doctor").run().stdout_contains("podman.socket");
    raptor("deploy").run().status(1).stderr_contains("podman.socket");

    host.sh("systemctl enable --now podman.socket");
    raptor("deploy").success();
    wait_for_port();
    raptor("logs shop").success().stdout_contains("started");

    // The agent's sandbox lets it read the container's cgroup and interfaces.
    let task = &raptor("top -o json").success().stdout_json()["tasks"][0];
    assert!(task["cpu_percent"].is_f64() && task["network_sent_bytes_per_s"].is_u64(), "{task}");

    // Only the registry knows this short name.
    host.sh("podman push --tls-verify=false $(podman images --quiet | head -n 1) 127.0.0.1:5001/team/tools:1");
    let client = "  client: {image: 'team/tools:1', command: sleep 3600, stop_grace_period: 1s}\n";
    fs::write(directory.join("compose.yaml"), format!("{compose}{client}")).unwrap();
    raptor("deploy").success().stderr_contains("team/tools:1 is not pinned");
    raptor("service exec shop/client -- bash -c")
        .arg("cat </dev/tcp/db/8000")
        .success()
        .stdout_is("hush");

    // Podman finds the same identity as Docker, although it reports a health check elsewhere.
    let steps = "ENV WORD=built\nEXPOSE 80\nLABEL a=b\nHEALTHCHECK --interval=1s CMD [\"cat\"]\n";
    fs::write(directory.join("Dockerfile"), format!("FROM {}\n{steps}", small_image())).unwrap();
    let built = client.replace("image: 'team/tools:1'", "build: .");
    fs::write(directory.join("compose.yaml"), format!("{compose}{built}")).unwrap();
    raptor("deploy").success();
    raptor("service exec shop/client -- bash -c").arg("echo $WORD").success().stdout_is("built\n");
    let images = docker(&["image", "ls", "--format", "{{.Repository}}:{{.Tag}}", "shop-client"]);
    for image in images.lines() {
        docker(&["image", "rm", image]);
    }

    let data = "/var/lib/containers/storage/volumes/shop_data/_data";
    host.sh(&format!("echo before >{data}/file"));
    raptor("volume snapshot shop_data one").success();
    host.sh(&format!("echo after >{data}/file"));
    raptor("volume restore shop_data --at one").success();
    wait_for_port();
    assert_eq!(host.sh(&format!("rm -f {data}/seen; cat {data}/file")), "before\n");

    host.shut_down();
    host.boot();
    let seen = host.sh(&format!("cat {data}/seen")).replace('\0', " ");
    assert!(seen.contains("agent run") && seen.contains("agent gateway"), "{seen}");
    wait_for_port();

    // This container ignores SIGTERM for longer than the uninstall waits.
    host.sh("podman run --detach --pull never --stop-timeout 900 --label raptor.home=/var/lib/raptor team/tools:1 sleep 3600");
    raptor("destroy --all").success().stderr_contains("kept the Docker volume shop_data");
    assert_eq!(host.sh("podman ps --all --quiet; podman network ls --quiet"), "podman\n");
}
