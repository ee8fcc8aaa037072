//! Starts three hosts with a Docker engine each, and sends requests to their containers.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use crate::support::hosts::{Hosts, docker, image};
use crate::support::process::Memory;
use crate::support::{in_parallel, run};

/// Installs what the hosts need besides sshd. `/image` becomes the image `web:1`, whose server
/// responds with `$WORD` and the name of its container.
const DOCKERFILE: &str = r"RUN export DEBIAN_FRONTEND=noninteractive && apt-get -qq update \
 && apt-get -qq install -y --no-install-recommends docker.io iptables busybox-static \
 && { command -v docker || apt-get -qq install -y --no-install-recommends docker-cli; } \
 && mkdir /image && cp /usr/bin/busybox /image && printf '%s\n' 'echo $WORD $HOSTNAME >/index.html' \
    '/busybox httpd -p 8000 -h /' 'trap exit TERM' '/busybox sleep 1d & wait' >/image/serve
";

/// The `docker run` options that a Docker engine in a container needs.
const RIGHTS: &str = "--init --cap-add=ALL --cap-drop=SYS_RESOURCE --volume=/var/lib/docker \
                      --security-opt=seccomp=unconfined --security-opt=systempaths=unconfined \
                      --device=/dev/net/tun --sysctl=net.ipv6.conf.all.disable_ipv6=0";

const START_ENGINE: &str =
    "for it in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,rw $it; done
setsid dockerd >/var/log/dockerd.log 2>&1 </dev/null &
for _ in $(seq 300); do docker version && break; sleep 0.2; done
tar -C /image -c . | docker import - web:1";

/// The port on which every system publishes the service.
const PORT: u16 = 8080;

/// The timeout of a request. It is short, because a gateway may hold a request for a task that is
/// gone, while a new request would succeed.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

pub struct World {
    pub hosts: Hosts,
    /// The indices of the hosts that are still running.
    living: Vec<usize>,
}

pub fn build_image() -> String {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("Dockerfile"), format!("FROM {}\n{DOCKERFILE}", image()))
        .unwrap();
    docker(&["build", "--quiet", directory.path().to_str().unwrap()])
}

impl World {
    /// Starts the three hosts and their Docker engines. `nomad` is the path of the Nomad binary.
    pub fn boot(image: &str, nomad: &str) -> Self {
        let mount = format!("--volume={nomad}:/usr/local/bin/nomad:ro");
        let mut options: Vec<&str> = RIGHTS.split(' ').collect();
        options.extend(["--device-cgroup-rule=a *:* rwm", &mount]);
        let mut hosts = Hosts::prepare();
        hosts.boot_from(3, image, &options);
        let world = Self { hosts, living: vec![0, 1, 2] };
        in_parallel(&world.living, |host| drop(world.sh(*host, START_ENGINE)));
        world
    }

    /// Runs a script over SSH, as an operator would. Returns its output.
    pub fn sh(&self, host: usize, script: &str) -> String {
        let output = run(&mut self.hosts.ssh(&self.hosts.addresses[host], script));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Starts a script on the first host, and does not wait for it.
    pub fn begin(&self, script: &str) -> std::process::Child {
        let mut ssh = self.hosts.ssh(&self.hosts.addresses[0], script);
        ssh.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    }

    /// Sends one request to each living host, and adds the containers that respond with `word` to
    /// `found`.
    pub fn poll(&self, word: &str, found: &mut BTreeSet<String>) {
        let responses =
            self.living.iter().filter_map(|host| get(&self.hosts.addresses[*host]).ok());
        found.extend(
            responses.filter_map(|response| Some(response.strip_prefix(word)?.trim().to_owned())),
        );
    }

    /// Returns the living hosts that run a container.
    pub fn busy(&self) -> Vec<usize> {
        self.living
            .iter()
            .copied()
            .filter(|host| !self.sh(*host, "docker ps -q").is_empty())
            .collect()
    }

    /// Counts the running containers of all living hosts.
    pub fn container_count(&self) -> usize {
        self.living.iter().map(|host| self.sh(*host, "docker ps -q").lines().count()).sum()
    }

    pub fn cut_power(&mut self, host: usize) {
        docker(&["kill", &self.hosts.ids[host]]);
        self.living.retain(|other| *other != host);
    }

    /// Returns when each running container with this `word` has started. All hosts have the same
    /// clock.
    pub fn start_times(&self, word: &str) -> Vec<SystemTime> {
        let script =
            "docker ps -q | xargs -r docker inspect -f '{{.State.StartedAt}} {{json .Config.Env}}'";
        let variable = format!("\"WORD={word}\"");

        let mut times = Vec::new();
        for host in &self.living {
            for line in self.sh(*host, script).lines().filter(|line| line.contains(&variable)) {
                times.push(humantime::parse_rfc3339(line.split_once(' ').unwrap().0).unwrap());
            }
        }
        times
    }

    /// Adds up one `kind` of memory for all processes of a host, in MB. Returns the mean of the
    /// hosts.
    pub fn memory(&self, kind: impl Fn(Memory) -> f64) -> f64 {
        let lists = self.hosts.ids.iter().map(|id| docker(&["top", id, "-o", "pid"]));
        let lists: Vec<String> = lists.collect();
        let pids =
            lists.iter().flat_map(|list| list.lines()).filter_map(|line| line.trim().parse().ok());
        pids.map(|pid| kind(Memory::of(pid))).sum::<f64>() / 3.0
    }
}

fn get(address: &str) -> io::Result<String> {
    let address = SocketAddr::new(address.parse().unwrap(), PORT);
    let mut stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.split_once("\r\n\r\n").unwrap_or_default().1.to_owned())
}
