//! Tests that an app outlives all the servers on which it was deployed, with the default server
//! type and without the operator's computer.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::e2e::hosts::healing::{wait_for_members, wait_for_tasks};
use crate::e2e::hosts::images::{BuiltApp, PACKAGES, allow_containers};
use crate::e2e::hosts::{Site, WORK_LIMIT, members_seen_by, text};
use crate::support::container::{Container, NESTING_RIGHTS};
use crate::support::docker::{image, image_with, small_image};
use crate::support::load::get_from;
use crate::support::wait::{pass, wait_until};

const PORT: u16 = 8080;

/// How long a visitor waits for one address before trying the next.
const VISIT_TIMEOUT: Duration = Duration::from_secs(3);
const VISIT_INTERVAL: Duration = Duration::from_millis(250);

/// The response consists of a file of the image and a file of the project directory.
const PAGE: &str = "built and uploaded";

const SERVER: &str = r#"use IO::Socket::INET;
$SIG{PIPE} = 'IGNORE';
my $server = IO::Socket::INET->new(Listen => 128, LocalPort => 8000, ReuseAddr => 1) or die $!;
my $body = `cat /built /uploaded`;
while (my $client = $server->accept) {
    while (my $line = <$client>) { last if $line =~ /^\r?\n$/ }
    print $client "HTTP/1.1 200 OK\r\nContent-Length: ", length $body, "\r\n\r\n$body";
    close $client;
}
"#;

impl Site {
    /// Returns a site whose user has changed no setting.
    fn with_defaults() -> Self {
        let site = Self::new();
        std::fs::remove_file(site.sandbox.home().join("mutable_config.json")).unwrap();
        site
    }

    /// Starts a host from `image` that could run an engine, and keeps its address across reboots.
    fn nesting_host(&self, image: &str, number: u8) -> Container {
        let address = self.network.address(100 + number);
        let arguments = [&NESTING_RIGHTS[..], &["--ip", &address]].concat();
        Container::start_from(image, &format!("h{number}"), &self.network, &self.key, &arguments)
    }

    /// Starts a host on which its owner has installed Docker.
    fn docker_host(&self, number: u8) -> Container {
        let host = self.nesting_host(&image_with(PACKAGES), number);
        allow_containers(&host);
        host.sh("setsid dockerd </dev/null >/var/log/dockerd.log 2>&1 &");
        wait_until(WORK_LIMIT, "the engine", || {
            let is_up = host.try_input(&["docker", "version"], b"").status.success();
            if is_up { Ok(()) } else { Err(host.sh("tail /var/log/dockerd.log")) }
        });
        host
    }

    fn app_address(&self, number: u8) -> SocketAddr {
        SocketAddr::new(self.network.address(100 + number).parse().unwrap(), PORT)
    }

    /// Builds the app `shop` on this computer and deploys it. Its image is then only in the cluster.
    fn deploy_built_app(&self, replicas: u32) {
        let app = BuiltApp::new(self);
        let dockerfile = format!("FROM {}\nCOPY server.pl built /\n", small_image());
        app.write("Dockerfile", dockerfile.as_bytes());
        app.write("server.pl", SERVER.as_bytes());
        app.write("built", b"built and ");
        app.write("uploaded", b"uploaded");
        let web = json!({
            "build": ".",
            "image": format!("{}-web", app.name),
            "pull_policy": "build",
            "command": "perl /server.pl",
            "volumes": ["./uploaded:/uploaded:ro"],
            "ports": [format!("{PORT}:8000")],
            "deploy": {"replicas": replicas},
        });
        let compose = json!({"name": "shop", "services": {"web": web}});
        app.write("compose.yaml", compose.to_string().as_bytes());
        self.raptor("deploy").current_dir(app.directory()).success();
    }
}

/// Returns the first address that serves the app, as a browser would with several DNS records.
fn visit(addresses: &[SocketAddr]) -> Result<usize, String> {
    let mut failures = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        match get_from(*address, VISIT_TIMEOUT) {
            Ok(page) if page == PAGE => return Ok(index),
            other => failures.push(format!("{address}: {other:?}")),
        }
    }
    Err(failures.join(", "))
}

/// Sets the flag when it is dropped, even by a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Visits the app during `faults`, and fails if a visit gets no page from any of the addresses.
fn assert_app_answers_during(mut addresses: Vec<SocketAddr>, faults: impl FnOnce()) {
    let is_over = AtomicBool::new(false);
    let began = Instant::now();
    let (visits, failures) = thread::scope(|scope| {
        let visitor = scope.spawn(|| {
            let mut visits = 0;
            let mut failures = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                visits += 1;
                match visit(&addresses) {
                    Ok(index) => addresses.rotate_left(index),
                    Err(why) => failures.push(format!("after {:.0?}: {why}", began.elapsed())),
                }
                pass(VISIT_INTERVAL);
            }
            (visits, failures)
        });
        let end = SetOnDrop(&is_over);
        faults();
        drop(end);
        visitor.join().unwrap()
    });
    eprintln!("{visits} visits in {:.0?}, {} failed", began.elapsed(), failures.len());
    assert!(visits > 0 && failures.is_empty(), "{failures:#?}");
}

/// Waits until `observer` sees two ready replicas on members that are alive.
fn wait_for_two_replicas(observer: &Container, compute_types: &[&str]) {
    let members = wait_for_members(observer, compute_types);
    let alive: Vec<String> = members.iter().map(|member| text(&member["name"])).collect();
    wait_for_tasks(observer, "web", |tasks| {
        tasks.iter().filter(|member| alive.contains(member)).count() == 2
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn built_app_answers_while_spares_without_docker_replace_all_servers() {
    let site = Site::with_defaults();
    let servers = [1, 2, 3].map(|number| site.docker_host(number));
    let spares = [4, 5].map(|number| site.nesting_host(&image(), number));
    site.add_members(&servers);
    site.pool_add(&spares).success();
    // Stand-ins would need an image from a registry.
    site.raptor("scale 3 --compute-type pool").success();
    site.deploy_built_app(2);
    site.raptor("plan --without h1").success().stdout_contains("server type headless with Docker");

    // From here on, the operator's computer is off.
    assert_app_answers_during((1..=5).map(|number| site.app_address(number)).collect(), || {
        servers[0].kill();
        wait_for_two_replicas(&servers[2], &["adopted", "adopted", "pool"]);
        servers[1].kill();
        wait_for_two_replicas(&servers[2], &["adopted", "pool", "pool"]);
        servers[2].kill();
        wait_for_two_replicas(&spares[0], &["pool", "pool"]);
    });

    // The first server knows only the other two.
    servers[0].boot();
    servers[0].sh("/usr/local/lib/raptor/boot >/dev/null 2>&1 &");
    wait_for_members(&spares[0], &["adopted", "pool", "pool"]);
    wait_for_members(&servers[0], &["adopted", "pool", "pool"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn survivor_without_docker_passes_the_image_on_after_a_power_cut() {
    let site = Site::with_defaults();
    let hosts = [site.docker_host(1), site.numbered_host(2)];
    let [server, survivor] = &hosts;
    let spares = [site.nesting_host(&image_with(PACKAGES), 3)];
    site.add_members(&hosts);
    site.pool_add(&spares).success();
    site.raptor("scale 2 --compute-type pool").success();
    site.deploy_built_app(1);

    // After the reboot, only the survivor's disk knows of the image and of the server's engine.
    server.kill();
    survivor.kill();
    survivor.boot();
    survivor.sh("/usr/local/lib/raptor/boot >/dev/null 2>&1 &");

    wait_until(WORK_LIMIT, "the app on the spare host", || {
        visit(&[site.app_address(3)])
            .map_err(|why| format!("{why}\n{:?}", members_seen_by(survivor)))
    });
}
