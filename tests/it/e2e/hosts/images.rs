//! Tests how the images of services reach hosts that each have their own Docker engine.

mod identity;

use std::fs::{self, File};
use std::io::Read as _;
use std::iter;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::hosts::slave::pid_of_agent;
use crate::e2e::hosts::{Site, WORK_LIMIT, configure, text};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::{docker, image_with, small_image, try_docker};
use crate::support::wait::{check_duration, wait_until};

/// How many bytes a host may receive in addition to a layer, since the agents keep talking to each
/// other. On an idle host, this traffic is less than 64 KiB.
const OTHER_TRAFFIC_MAX: u64 = 512 * 1024;

/// The secret of the app.
const SECRET: &str = "correct-horse";

/// How long it may take until a stateless container runs again after its machine has died.
const FAILOVER_MAX: Duration = Duration::from_secs(12);

/// The size in bytes of the file that changes between images.
const SMALL_FILE_BYTES: u64 = 300_000;

/// A script that posts a request to the local agent's API. It exits with 0 if the response has a
/// 2xx status.
const POST_TO_AGENT: &str = r#"use IO::Socket::UNIX;
my ($path, $body) = @ARGV;
my $agent = IO::Socket::UNIX->new(Peer => '/var/lib/raptor/agent/agent.sock') or die $!;
print $agent "POST $path HTTP/1.1\r\nHost: agent\r\nConnection: close\r\n",
    "Content-Length: ", length $body, "\r\n\r\n$body";
my $answer = do { local $/; <$agent> };
print $answer;
exit($answer =~ m{^HTTP/1.1 2} ? 0 : 1);
"#;

/// The packages of an engine and a registry, installed once for all hosts. `modules.rs` tests that
/// raptor installs an engine.
pub(super) const PACKAGES: &str = "RUN export DEBIAN_FRONTEND=noninteractive && apt-get -qq update \\
 && apt-get -qq install -y --no-install-recommends docker.io iptables docker-registry apache2-utils \\
 && { command -v docker || apt-get -qq install -y --no-install-recommends docker-cli; } \\
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/cache/apt/archives/*.deb
";

/// Returns a site with the server type `engine`, which starts Docker on a host.
pub(super) fn site() -> Site {
    let site = Site::new();
    configure(&site.sandbox, &json!({"server_types": {"engine": {"modules": ["docker"]}}}));
    site
}

pub(super) fn host(site: &Site, name: &str) -> Container {
    let host = Container::start_from(
        &image_with(PACKAGES),
        name,
        &site.network,
        &site.key,
        &NESTING_RIGHTS,
    );
    allow_containers(&host);
    host
}

/// Allows the Docker engine on this host to create cgroups, until the host restarts.
pub(super) fn allow_containers(host: &Container) {
    host.sh("for place in /sys/fs/cgroup /sys/fs/cgroup/*; do
                 mount -o remount,bind,rw \"$place\" 2>/dev/null || true
             done");
}

/// Adds the hosts to the cluster with the server type `engine`.
pub(super) fn add(site: &Site, hosts: &[&Container]) {
    let destinations: Vec<String> = hosts.iter().map(|host| site.destination(host)).collect();
    let arguments = ["--server-type", "engine"].into_iter();
    let arguments: Vec<&str> = arguments.chain(destinations.iter().map(String::as_str)).collect();
    site.slave(&arguments).success();
}

/// Asks a member to fetch an image, as the coordinator asks the member that would run the image
/// next.
fn prefetch(host: &Container, image: &str) -> Result<(), String> {
    let body = json!({"image": image}).to_string();
    let output = host.try_input(&["perl", "-e", POST_TO_AGENT, "/v1/images/prefetch", &body], b"");
    let response = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() { Ok(()) } else { Err(response) }
}

fn received_bytes(host: &Container) -> u64 {
    host.sh("cat /sys/class/net/eth0/statistics/rx_bytes").trim().parse().unwrap()
}

/// Returns whether the engine of `host` has an image called `name`.
fn has_image(host: &Container, name: &str) -> bool {
    host.try_input(&["docker", "image", "inspect", name], b"").status.success()
}

/// An app whose image is built on the host that runs the test.
pub(super) struct BuiltApp<'a> {
    site: &'a Site,
    pub(super) name: String,
}

impl<'a> BuiltApp<'a> {
    /// Writes a project whose image has unchanged layers that are far larger than
    /// [`OTHER_TRAFFIC_MAX`].
    pub(super) fn new(site: &'a Site) -> Self {
        let app = Self { site, name: format!("travel{}", std::process::id()) };
        fs::create_dir(app.directory()).unwrap();
        app.write_random("large", 8_000_000);
        let dockerfile = format!("FROM {}\nCOPY large /\nCOPY small /\n", small_image());
        app.write("Dockerfile", dockerfile.as_bytes());
        let file = format!(
            "name: {}
services:
  web:
    build: .
    command: sh -c 'trap \"exit 0\" TERM; sleep 1000 & wait'
    init: true
    secrets: [password]
secrets: {{password: {{file: ./password}}}}
",
            app.name
        );
        app.write("password", SECRET.as_bytes());
        app.write("compose.yaml", file.as_bytes());
        app
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.site.sandbox.path().join("app")
    }

    pub(super) fn write(&self, name: &str, content: &[u8]) {
        fs::write(self.directory().join(name), content).unwrap();
    }

    /// Writes a file of random bytes, which cannot be compressed.
    fn write_random(&self, name: &str, length: u64) {
        let mut bytes = Vec::new();
        File::open("/dev/urandom").unwrap().take(length).read_to_end(&mut bytes).unwrap();
        self.write(name, &bytes);
    }

    /// Builds the image with new contents in the small file, without deploying it. Returns its
    /// name.
    fn build_changed(&self, tag: &str) -> String {
        self.write_random("small", SMALL_FILE_BYTES);
        // Pad the file with zeros. Unless the transfer is compressed, they exceed what a member may
        // receive.
        let small = File::options().write(true).open(self.directory().join("small")).unwrap();
        small.set_len(SMALL_FILE_BYTES + 2 * OTHER_TRAFFIC_MAX).unwrap();
        let name = format!("{}-web:{tag}", self.name);
        let directory = self.directory();
        docker(&["build", "--quiet", "--tag", &name, directory.to_str().unwrap()]);
        name
    }

    /// Deploys the app with new contents in the small file. Returns the image's reference.
    fn deploy_changed(&self) -> String {
        self.write_random("small", SMALL_FILE_BYTES);
        let file = self.directory().join("compose.yaml");
        let deploy = self.site.sandbox.raptor(["deploy", "-o", "json"]).arg(file);
        let done = deploy.limit(WORK_LIMIT).success().stdout_json();
        assert_eq!(done["result"], "deployed", "{done}");
        text(&self.image()["image"])
    }

    /// Returns the app's row in `image ls`.
    fn image(&self) -> Value {
        let images =
            self.site.sandbox.raptor(["image", "ls", "-o", "json"]).success().stdout_json();
        images
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["apps"] == json!([self.name]))
            .unwrap()
            .clone()
    }

    /// Checks that a container of the app on this host has its secret.
    fn secret_on(&self, host: &Container) -> Result<(), String> {
        let script = format!(
            "id=$(docker ps --quiet --filter name={}.web.)
             docker exec $id cat /run/secrets/password",
            self.name
        );
        let output = host.try_input(&["sh", "-eu", "-c", &script], b"");
        let found = String::from_utf8_lossy(&output.stdout).into_owned();
        if found == SECRET {
            return Ok(());
        }
        Err(found + &String::from_utf8_lossy(&output.stderr))
    }

    /// Removes the app's images from the host that runs the test.
    fn forget_images(&self) {
        let built = format!("reference={}-web", self.name);
        let format = "{{.Repository}}:{{.Tag}}";
        for image in docker(&["image", "ls", "--format", format, "--filter", &built]).lines() {
            let _gone = try_docker(&["image", "rm", image]);
        }
    }
}

impl Drop for BuiltApp<'_> {
    fn drop(&mut self) {
        self.forget_images();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn members_get_only_new_layers_and_any_of_them_gives_the_image() {
    let site = site();
    // All commands talk to a member that has no engine.
    let plain = site.host("plain");
    site.slave(&[&site.destination(&plain)]).success();
    let hosts = ["a", "b", "c"].map(|name| host(&site, name));
    add(&site, &hosts.iter().collect::<Vec<_>>());
    site.sandbox.wait_for_alive(4);
    let app = BuiltApp::new(&site);
    let first = app.deploy_changed();
    wait_until(WORK_LIMIT, "the image on every member", || {
        let nodes = app.image()["nodes"].clone();
        if nodes.as_array().unwrap().len() == 4 { Ok(()) } else { Err(nodes.to_string()) }
    });
    for host in &hosts {
        prefetch(host, &first).unwrap();
    }
    check_service_discovery(&site);

    // A small change reaches all three hosts. One host gets it from the CLI, and the others get it
    // from that host.
    let changed = app.build_changed("changed");
    let before = hosts.each_ref().map(received_bytes);
    site.sandbox.raptor(["image", "push", &changed]).limit(WORK_LIMIT).success();
    let after = hosts.each_ref().map(received_bytes);
    let mut bytes: Vec<u64> =
        iter::zip(after, before).map(|(after, before)| after - before).collect();
    // The byte counts cannot show which host got the push. Under load, the push takes long, and the
    // agents exchange other traffic meanwhile.
    let target = hosts.iter().position(|host| has_image(host, &changed)).unwrap();
    for (number, host) in hosts.iter().enumerate().filter(|(number, _)| *number != target) {
        let before = received_bytes(host);
        prefetch(host, &changed).unwrap();
        bytes[number] = received_bytes(host) - before;
    }
    println!("received for a file of {SMALL_FILE_BYTES} bytes: {bytes:?}");
    assert!(
        bytes
            .iter()
            .all(|bytes| (SMALL_FILE_BYTES..SMALL_FILE_BYTES + OTHER_TRAFFIC_MAX).contains(bytes)),
        "{bytes:?}"
    );

    // The member with the newest image dies after one other member has fetched it. There is no
    // registry, and the test's own host no longer has the image.
    let newest = app.build_changed("newest");
    site.sandbox.raptor(["image", "push", &newest]).limit(WORK_LIMIT).success();
    let (with, without): (Vec<_>, Vec<_>) = hosts.iter().partition(|host| has_image(host, &newest));
    let ([first], [next, last]) = (&with[..], &without[..]) else {
        panic!("{} have it", with.len())
    };
    prefetch(next, &newest).unwrap();
    first.kill();
    app.forget_images();
    prefetch(last, &newest).unwrap();
    // Now the last member has no other member from which to fetch an image.
    next.kill();
    let killed = Instant::now();
    wait_until(WORK_LIMIT, "the service on the last member", || app.secret_on(last));
    check_duration("the failover", killed.elapsed(), FAILOVER_MAX);
    last.sh(&format!("raptor run --name again '{newest}' -- sleep 1000"));
    let nobody = prefetch(last, "no/such:image").unwrap_err();
    assert!(nobody.contains("no other reachable member has it"), "{nobody}");

    let compose = ORDERED.replace("IMAGE", &newest);
    last.input(&["raptor", "deploy", "--app", "ordered", "-"], compose.as_bytes());

    // The secret is available after a reboot, even without a network. A server exits with status 0
    // when its machine shuts down. Suspend the agent first, or it could replace the stopped
    // containers before the machine is killed.
    last.sh(&format!("kill -STOP {}", pid_of_agent(last)));
    last.sh("docker stop $(docker ps --quiet --filter label=raptor.service=web)");
    last.kill();
    last.disconnect(&site.network);
    last.boot();
    allow_containers(last);
    last.sh("/usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    wait_until(WORK_LIMIT, "the secret after the reboot", || app.secret_on(last));
    wait_until(WORK_LIMIT, "the same container, after its database", || {
        let read =
            ["raptor", "service", "exec", "ordered/web", "--", "cat", "/starts", "/jobs/runs"];
        let found = String::from_utf8_lossy(&last.try_input(&read, b"").stdout).into_owned();
        if found == "reached\nreached\nrun\n" { Ok(()) } else { Err(found) }
    });
}

/// An app in which `web` records at each start whether its slow database is reachable. The record
/// is outside any volume.
const ORDERED: &str = r"services:
  db:
    image: IMAGE
    restart: always
    expose: [9000]
    command: [perl, -MIO::Socket::INET, -e,
      'sleep 3; $$SIG{PIPE} = IGNORE; my $$s = IO::Socket::INET->new(Listen => 9, LocalPort => 9000);
       print { $$s->accept } 1 while 1']
  seed: {image: IMAGE, volumes: ['jobs:/jobs'], command: [sh, -c, 'echo run >>/jobs/runs']}
  web:
    image: IMAGE
    restart: always
    volumes: ['jobs:/jobs']
    depends_on: {db: {condition: service_healthy}}
    command: [bash, -c,
      'if read -rn1 -t2 </dev/tcp/db/9000; then echo reached; else echo alone; fi >>/starts; exec sleep 1000']
volumes: {jobs: }
";

/// Checks that a service can reach another by name on a different machine, even if the Compose file
/// lists no ports.
fn check_service_discovery(site: &Site) {
    let name = format!("names{}", std::process::id());
    let server = "use IO::Socket::INET; my $$server = IO::Socket::INET->new(Listen => 9, \
                  LocalPort => 9000, ReuseAddr => 1); 1 while $$server->accept";
    let text = format!(
        "name: {name}
services:
  web:
    image: {image}
    command: sleep 1000
    init: true
    x-machines: [a]
  api:
    image: {image}
    command: ['perl', '-e', '{server}']
    init: true
    x-machines: [b]
",
        image = small_image()
    );
    let file = site.sandbox.path().join("names.yaml");
    fs::write(&file, text).unwrap();
    site.sandbox.raptor(["deploy"]).arg(file).limit(WORK_LIMIT).success();
    let probe = "use IO::Socket::INET; exit(IO::Socket::INET->new(PeerAddr => 'api', \
                 PeerPort => 9000, Timeout => 2) ? 0 : 1)";
    let web = format!("{name}/web");
    wait_until(WORK_LIMIT, "the other machine's port", || {
        let exec = site.sandbox.raptor(["service", "exec", &web, "--", "perl", "-e", probe]);
        let run = exec.run();
        if run.code() == 0 { Ok(()) } else { Err(run.stderr) }
    });
    site.sandbox.raptor(["service", "rm", &name]).success();
}

/// A script that starts a password-protected registry on the host's loopback interface, and pushes
/// the test image to it.
const REGISTRY: &str = "htpasswd -Bbc /etc/registry-users ann 'open sesame' 2>/dev/null
cat >/etc/registry.yml <<end
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/registry}}
http: {addr: '127.0.0.1:5000'}
auth: {htpasswd: {realm: tests, path: /etc/registry-users}}
end
setsid docker-registry serve /etc/registry.yml >/var/log/registry.log 2>&1 &
until [ -n \"$(ss -Hltn 'sport = :5000')\" ]; do sleep 0.1; done
docker tag \"$(docker image ls --quiet | head -n 1)\" 127.0.0.1:5000/web:1
echo 'open sesame' | docker login --username ann --password-stdin 127.0.0.1:5000 >/dev/null 2>&1
docker push --quiet 127.0.0.1:5000/web:1
docker logout 127.0.0.1:5000
docker image prune --all --force";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn image_of_a_registry_with_a_password_is_pinned_and_survives_its_registry() {
    let site = site();
    let one = host(&site, "one");
    let other = host(&site, "other");
    add(&site, &[&one]);
    site.sandbox.wait_for_alive(1);
    let load =
        format!("docker save {} | docker exec --interactive {} docker load", small_image(), one.id);
    site.sandbox.program("sh").args(["-c", &load]).limit(WORK_LIMIT).success();
    one.sh(REGISTRY);
    let run = || {
        site.sandbox.raptor(["run", "--name", "web", "127.0.0.1:5000/web:1", "--", "sleep", "1000"])
    };
    let refused = run().limit(WORK_LIMIT).run().status(1);
    refused.stderr_contains("cannot download the image 127.0.0.1:5000/web:1");
    let secret = ["secret", "set", "registry-127-0-0-1-5000"];
    site.sandbox.raptor(secret).stdin("ann:open sesame\n").success();
    run().limit(WORK_LIMIT).success();

    let images = site.sandbox.raptor(["image", "ls", "-o", "json"]).success().stdout_json();
    let pinned = text(&images[0]["image"]);
    let digest = one.sh("docker image ls --digests --format '{{.Digest}}' 127.0.0.1:5000/web");
    assert_eq!(pinned, format!("127.0.0.1:5000/web:1@{}", digest.trim()));
    // Another member cannot reach the registry, so it must get the image from the first member.
    add(&site, &[&other]);
    wait_until(Duration::from_secs(60), "the image on the other member", || {
        prefetch(&other, &pinned)
    });
    let images = site.sandbox.raptor(["image", "ls", "-o", "json"]).success().stdout_json();
    assert_eq!(images[0]["nodes"], json!(["one", "other"]));
    check_dead_engine(&site, &one);
}

/// Kills the Docker engine that runs the service, keeps it from restarting, and checks that
/// `status` reports this.
fn check_dead_engine(site: &Site, one: &Container) {
    one.sh("printf '#!/bin/sh\\nexec sleep 1000\\n' >/usr/local/lib/raptor-docker
            kill -9 $(cat /run/docker.pid)");
    wait_until(Duration::from_secs(30), "the dead engine in the status", || {
        let run = site.sandbox.raptor(["status"]).run();
        let is_named = run.stdout.contains("problem: Docker is not responding on one: ");
        if is_named && run.code() == 1 { Ok(()) } else { Err(run.stdout) }
    });
}
