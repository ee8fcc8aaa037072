//! Measures snapshots, moves and recoveries of volumes. Options select the cases, and without any,
//! all cases run.
//!
//! - `--sizes`: a sparse file of 100 GB and a million files, compared with restic. `--small` uses a
//!   tenth of the files.
//! - `--update`: the downtime of an update whose image travels for 30 s, compared with a restart.
//! - `--moves`: moves of a database between two hosts.
//! - `--database`: the pause, the copier's memory, the bytes of a round compared with restic and
//!   rsync, and a recovery.
//!
//! It needs root, `restic`, `rsync`, and `/tmp` on ext4 or XFS. `RAPTOR_ENGINE_IMAGE` can name an
//! image of the hosts that has Docker already.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::collections::BTreeSet;
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;
use support::hosts::{Hosts, docker, image};
use support::process::{kill, processes_with};
use support::user::{LocalMachine, User};
use support::{Aim, Samples, has_option, print_beside, run, time, until, verdict};

const LIMIT: Duration = Duration::from_secs(300);
const COUNT: usize = 7;
const MB: f64 = 1e6;

const DATABASES: &str = include_str!("../tests/support/databases.dockerfile");

struct Bank {
    user: User,
    machines: Vec<LocalMachine>,
    directory: tempfile::TempDir,
    image: String,
    app: String,
    volume: String,
}

fn main() {
    let has_selection =
        ["--sizes", "--update", "--moves", "--database"].into_iter().any(has_option);
    let is_selected = |case: &str| !has_selection || has_option(case);
    if is_selected("--sizes") {
        sparse_file();
        many_files();
    }
    if is_selected("--update") {
        update();
    }
    if is_selected("--moves") {
        moves();
    }
    if is_selected("--database") {
        database();
    }
}

fn database() {
    let user = User::new();
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("Dockerfile"), format!("FROM {}\n{DATABASES}", image()))
        .unwrap();
    fs::write(directory.path().join("databases.sh"), include_str!("../tests/support/databases.sh"))
        .unwrap();
    let image = docker(&["build", "--quiet", directory.path().to_str().unwrap()]);
    let app = format!("bench{}", std::process::id());
    let machines = user.spawn_local(2);
    let volume = format!("{app}_db");
    let bank = Bank { user, machines, directory, image, app, volume };
    bank.busy();
    bank.quiet();
    bank.recover();
    run(&mut bank.user.raptor(&["service", "rm", &bank.app, "--volumes"]));
}

impl Bank {
    fn deploy(&self, commits_per_second: u32) {
        let Self { app, image, .. } = self;
        let text = format!(
            "name: {app}
services:
  db:
    image: {image}
    command: sh /databases.sh run postgres
    environment: {{SCALE: 20, RATE: {commits_per_second}}}
    volumes: ['db:/data', './databases.sh:/databases.sh:ro']
    healthcheck: {{test: test -e /tmp/busy, interval: 200ms, retries: 1000}}
    stop_grace_period: 1s
volumes: {{db: {{x-raptor: {{every: 1h, pause: 10s}}}}}}
"
        );
        fs::write(self.directory.path().join("compose.yaml"), text).unwrap();
        run(self.user.raptor(&["deploy"]).current_dir(&self.directory));
    }

    fn container(&self) -> String {
        docker(&["ps", "--quiet", "--filter", &format!("volume={}", self.volume)])
    }

    fn as_postgres(&self, line: &str) {
        docker(&["exec", "--user=postgres", &self.container(), "sh", "-c", line]);
    }

    /// Takes a snapshot, and returns it as the API describes it.
    fn snapshot(&self, name: &str) -> Value {
        run(&mut self.user.raptor(&["volume", "snapshot", &self.volume, name]));
        let list = self.machines[0].api().get("/v1/snapshots").unwrap();
        let mut all = list["repositories"][0]["snapshots"].as_array().unwrap().iter();
        all.find(|snapshot| snapshot["name"] == name).unwrap().clone()
    }

    fn busy(&self) {
        self.deploy(200);
        let (pauses, peak) = with_peak_memory(|| {
            let pause = |number| self.snapshot(&format!("busy-{number}"))["pause_ms"].as_u64();
            (0..COUNT)
                .map(|number| Duration::from_millis(pause(number).unwrap()))
                .collect::<Vec<_>>()
        });
        // Use a separate container for the baseline. `docker pause` would hang if a health check
        // started meanwhile.
        let container = docker(&["run", "--detach", "--rm", &self.image, "sleep", "600"]);
        let baseline = Samples::of(COUNT, || {
            time(|| drop([docker(&["pause", &container]), docker(&["unpause", &container])]))
        });
        docker(&["rm", "--force", &container]);
        let aim = Aim::Median(Duration::from_millis(300));
        print_beside("pause", &Samples::from(pauses), ("docker pause and unpause", &baseline), aim);
        println!("copier: at most {peak:.0} MB  {}", verdict(peak < 100.0, "100 MB"));
    }

    fn quiet(&self) {
        self.deploy(0);
        let data = docker(&["volume", "inspect", "--format={{.Mountpoint}}/", &self.volume]);
        let repository = self.directory.path().join("restic");
        let mirror = self.directory.path().join("rsync");
        restic(&repository, &["init"]);
        let round = |name: &str| {
            self.as_postgres("pgbench -n -t 60 && psql -c checkpoint");
            let before = size(&repository);
            restic(&repository, &["backup", &data]);
            let ours = self.snapshot(name)["sent_bytes"].as_f64().unwrap();
            [ours, size(&repository) - before, rsync(&data, &mirror)].map(|bytes| bytes / MB)
        };
        round("first");
        let rounds: Vec<[f64; 3]> =
            (0..3).map(|number| round(&format!("quiet-{number}"))).collect();
        let [ours, restic, rsync] = [0, 1, 2].map(|tool| {
            let mut sizes: Vec<f64> = rounds.iter().map(|round| round[tool]).collect();
            sizes.sort_by(f64::total_cmp);
            sizes[1]
        });
        let total = size(data.as_ref()) / MB;
        let verdict = verdict(ours < 4.0, "4 MB");
        println!(
            "60 commits in {total:.0} MB: {ours:.1} MB; restic {restic:.1}, rsync {rsync:.1}  {verdict}"
        );
    }

    fn recover(&self) {
        let listed = run(&mut self.user.raptor(&["volume", "history", &self.volume, "-o", "json"]));
        let rows: Value = serde_json::from_slice(&listed.stdout).unwrap();
        let [owner, standby] = ["owner", "holder"].map(|role| {
            self.machines.iter().find(|machine| rows[0][role] == machine.name()).unwrap()
        });
        kill(&owner.all_processes());
        // Both members use this engine, so the standby would find the volume itself.
        docker(&["rm", "--force", &self.container()]);
        docker(&["volume", "rm", &self.volume]);
        until(LIMIT, "the death", || {
            standby.api().status_of(owner.name()).as_deref() == Some("failed")
        });
        let (took, peak) = with_peak_memory(|| {
            time(|| {
                run(&mut self.user.raptor(&["volume", "recover", &self.volume]));
                self.as_postgres("psql -c 'select from pgbench_branches'");
            })
        });
        let verdict = verdict(took < Duration::from_secs(10), "10 s");
        println!("recover until it answers: {took:.1?}, copier at most {peak:.0} MB  {verdict}");
    }
}

fn many_files() {
    let count = if has_option("--small") { 100_000 } else { 1_000_000 };
    println!("{count} quiet files and a busy log:");
    measure_volume("echo line >>data/busy", LIMIT, |content| {
        for album in 0..count / 1000 {
            let directory = content.join(format!("photos/{album}"));
            fs::create_dir_all(&directory).unwrap();
            for number in 0..1000 {
                let name = format!("photo-{album}-{number}.jpg");
                fs::write(directory.join(&name), &name).unwrap();
            }
        }
    });
}

fn sparse_file() {
    println!("a busy sparse file of 100 GB with 100 MB of data:");
    // restic reads all holes, which takes many minutes.
    measure_volume("date 1<>data/busy", Duration::from_secs(60), |content| {
        let file = fs::File::create(content.join("busy")).unwrap();
        // The task does not run as root.
        file.set_permissions(fs::Permissions::from_mode(0o666)).unwrap();
        file.set_len(100_000_000_000).unwrap();
        for number in 0..1000 {
            file.write_all_at(&random_bytes(100_000), number * 100_000_000).unwrap();
        }
    });
}

fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    fs::File::open("/dev/urandom").unwrap().read_exact(&mut bytes).unwrap();
    bytes
}

/// Takes snapshots with the default settings, while a task runs the command `write` three times a
/// second. `fill` creates the volume's files in the directory that it gets.
fn measure_volume(write: &str, restic_timeout: Duration, fill: impl FnOnce(&Path)) {
    const ROUNDS: usize = 4;
    const COMPOSE_FILE: &str = "name: sizes
services:
  writer:
    provider: {type: process, options: {command: sh write.sh, files: [write.sh]}}
    volumes: ['data:data']
volumes: {data: {}}
";
    // raptor cannot pause this benchmark, so writing into the volume itself would fail the
    // scheduled snapshots.
    let content = tempfile::tempdir_in("/tmp").unwrap();
    fill(content.path());
    run(Command::new("sync").arg("--file-system").arg(content.path()));

    let user = User::new();
    let machines = user.spawn_local(2);
    let project = tempfile::tempdir().unwrap();
    fs::write(project.path().join("compose.yaml"), COMPOSE_FILE).unwrap();
    fs::write(project.path().join("write.sh"), format!("while sleep 0.3; do {write}; done"))
        .unwrap();
    run(user.raptor(&["deploy"]).current_dir(&project));

    let listed = run(&mut user.raptor(&["volume", "ls", "-o", "json"]));
    let rows: Vec<Value> = serde_json::from_slice(&listed.stdout).unwrap();
    let row = rows.iter().find(|row| row["name"] == "sizes_data").unwrap();
    let volume = row["path"].as_str().unwrap();
    until(LIMIT, "the first scheduled snapshot", || !pauses_ms(&machines[0]).is_empty());
    for entry in fs::read_dir(&content).unwrap() {
        let entry = entry.unwrap();
        fs::rename(entry.path(), Path::new(volume).join(entry.file_name())).unwrap();
    }

    let mut peak = 0.0_f64;
    let mut failures = 0;
    for round in 1..=ROUNDS {
        let mut command =
            user.raptor(&["volume", "snapshot", "sizes_data", &format!("round-{round}")]);
        let started = Instant::now();
        let (output, memory) = with_peak_memory(|| command.output().unwrap());
        println!("  round {round}: {:.1?}, at most {memory:.0} MB", started.elapsed());
        peak = peak.max(memory);
        if !output.status.success() {
            println!("{}", String::from_utf8_lossy(&output.stderr));
            failures += 1;
            break;
        }
    }

    // The command tries again after a failure, so only the log shows every failure.
    for machine in &machines {
        for line in machine.log().lines().filter(|line| line.contains("a snapshot has failed")) {
            println!("  {line}");
            failures += 1;
        }
    }
    let pauses = pauses_ms(&machines[0]);
    // A snapshot without a pause would mean that the task does not write.
    let are_short = pauses.len() > 1 && pauses.iter().all(|pause| (1..1000).contains(pause));
    println!("  failed attempts: {failures}  {}", verdict(failures == 0, "0"));
    println!("  pauses: {pauses:?} ms  {}", verdict(are_short, "1 s"));
    println!("  copier: at most {peak:.0} MB  {}", verdict(peak < 250.0, "250 MB"));

    measure_restic(&project.path().join("restic"), volume, restic_timeout);
}

/// Returns the pause of every snapshot in the cluster, in milliseconds.
fn pauses_ms(machine: &LocalMachine) -> Vec<u64> {
    let list = machine.api().get("/v1/snapshots").unwrap();
    let stores = list["repositories"].as_array().unwrap();
    let snapshots = stores.iter().flat_map(|store| store["snapshots"].as_array().unwrap());
    snapshots.map(|snapshot| snapshot["pause_ms"].as_u64().unwrap()).collect()
}

fn measure_restic(repository: &Path, volume: &str, timeout: Duration) {
    restic(repository, &["init"]);
    for round in 1..=2 {
        let mut command = Command::new("timeout");
        command.arg(timeout.as_secs().to_string()).args(["restic", "--no-cache", "backup", volume]);
        command.env("RESTIC_PASSWORD", "bench").env("RESTIC_REPOSITORY", repository);

        let started = Instant::now();
        let (output, peak) = with_peak_memory_of(&["backup", volume], || command.output().unwrap());
        println!(
            "  restic, round {round}, without a pause: {:.1?}, at most {peak:.0} MB",
            started.elapsed()
        );
        if !output.status.success() {
            println!("  restic did not finish within {timeout:?} ({})", output.status);
            return;
        }
    }
}

const ENGINE: &str = "RUN apt-get -qq update \
 && apt-get -qq install -y --no-install-recommends docker.io iptables \
 && { command -v docker || apt-get -qq install -y --no-install-recommends docker-cli; }";

const IMAGE: &str = "raptor-bench-postgres";
const POSTGRES: &str = "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends postgresql \
 && ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin/ \
 && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/* /usr/lib/*/libLLVM* /usr/lib/*/libz3*";

/// The `docker run` options that a Docker engine in a container needs.
const NESTING: &str = "--init --dns=127.0.0.53 --cap-add=ALL --cap-drop=SYS_RESOURCE --volume=/var/lib/docker \
--security-opt=seccomp=unconfined --security-opt=systempaths=unconfined";

const SERVER: &str = "services:
  db:
    image: IMAGE
    user: postgres
    command:
      - sh
      - -c
      - |
        cd /var/lib/postgresql
        [ -e db ] || { initdb --no-sync -D db && echo 'host all all all trust' >>db/pg_hba.conf; }
        exec postgres -D db -c listen_addresses='*' -c max_wal_size=80MB -c min_wal_size=32MB
    stop_signal: SIGINT
    ports: ['5432:5432']
    volumes: ['db:/var/lib/postgresql']
volumes: {db: {x-raptor: {every: 1h}}}
";

/// Commits `RATE` times a second, and prints the time of each numbered row that the server has
/// confirmed.
const CLIENT: &str =
    "while :; do pgbench -n -c 2 -R $RATE -T 1000 >/dev/null 2>&1; sleep 0.1; done &
for row in $(seq ${RATE}00000 ${RATE}99999); do
    psql -qc \"insert into ledger values ($row)\" 2>/dev/null && echo $row $(date +%s%3N)
    sleep 0.2
done";

/// Creates a cluster of two hosts with a Docker engine each. Local members would share one engine.
fn two_hosts() -> (Hosts, User) {
    let mut hosts = Hosts::prepare();
    let engine = std::env::var("RAPTOR_ENGINE_IMAGE")
        .unwrap_or_else(|_| build(tempfile::tempdir().unwrap().path(), ENGINE, &[]));
    let options: Vec<&str> = NESTING.split(' ').chain(["--device-cgroup-rule=a *:* rwm"]).collect();
    hosts.boot_from(2, &engine, &options);
    let user = User::new().leaving_its_machines();
    let key = hosts.key().display().to_string();
    for (id, (address, name)) in hosts.ids.iter().zip(hosts.addresses.iter().zip(["a", "b"])) {
        let start =
            "for it in /sys/fs/cgroup /sys/fs/cgroup/*; do mount -o remount,bind,rw $it; done
            dockerd";
        docker(&["exec", "--detach", id, "sh", "-c", start]);
        until(LIMIT, "the engine", || {
            hosts.ssh(address, "docker ps").output().unwrap().status.success()
        });
        run(&mut user.raptor(&["slave", "-i", &key, "--name", name, &format!("root@{address}")]));
    }
    (hosts, user)
}

/// Builds an image that adds the Dockerfile's `lines` to the image of the hosts, and returns its
/// id.
fn build(directory: &Path, lines: &str, options: &[&str]) -> String {
    fs::write(directory.join("Dockerfile"), format!("FROM {}\n{lines}", image())).unwrap();
    docker(&[&["build", "--quiet", directory.to_str().unwrap()], options].concat())
}

/// Writes the time into its volume twenty times a second, so a gap between two lines is its
/// downtime.
const CLOCK: &str = "name: clock
services:
  clock:
    image: raptor-bench-clock
    command: [sh, -c, 'trap exit TERM; while sleep 0.05; do cat /proc/uptime >>/data/ticks; done']
    volumes: ['data:/data']
    x-machines: [b]
volumes: {data: {}}
";

fn update() {
    const TICKS: &str = "/var/lib/docker/volumes/clock_data/_data/ticks";
    const SLOW_LINK: &str = "tc qdisc add dev eth0 root tbf rate 4mbit burst 16k limit 100k";
    /// The amount of data that the slow link carries in 30 s.
    const LAYER_BYTES: usize = 15_000_000;

    let (hosts, user) = two_hosts();
    let project = tempfile::tempdir().unwrap();
    fs::write(project.path().join("compose.yaml"), CLOCK).unwrap();
    let build_image = |bytes: usize| {
        fs::write(project.path().join("payload"), random_bytes(bytes)).unwrap();
        build(project.path(), "COPY payload /payload", &["--tag", "raptor-bench-clock"]);
    };
    let raptor = |arguments: &[&str]| drop(run(user.raptor(arguments).current_dir(&project)));
    build_image(0);
    raptor(&["deploy"]);

    // `deploy` gives the image to the first member, which sends it on to the member with the data.
    docker(&["exec", &hosts.ids[0], "sh", "-c", SLOW_LINK]);

    let ticks = || -> Vec<f64> {
        let text = docker(&["exec", &hosts.ids[1], "cat", TICKS]);
        text.lines().filter_map(|line| line.split_once(' ')?.0.parse().ok()).collect()
    };
    let downtime = |arguments: &[&str]| {
        let start = ticks().len().saturating_sub(1);
        let took = time(|| raptor(arguments));
        let end = ticks().len();
        until(LIMIT, "a tick of the new task", || ticks().len() > end);

        let gap = ticks()[start..].windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
        println!("{}: took {took:.1?}, down for {gap:.2} s", arguments.join(" "));
        Duration::from_secs_f64(gap)
    };
    let restarted = Samples::of(3, || downtime(&["service", "restart", "clock/clock"]));
    let updated = Samples::of(3, || {
        build_image(LAYER_BYTES);
        let started = Instant::now();
        let gap = downtime(&["deploy"]);
        assert!(started.elapsed() >= Duration::from_secs(30), "the image bypassed the slow link");
        gap
    });
    print_beside("downtime of an update", &updated, ("restart", &restarted), Aim::Ratio(1.0));
}

fn moves() {
    let (mut hosts, user) = two_hosts();
    let project = tempfile::tempdir().unwrap();
    build(project.path(), POSTGRES, &["--tag", IMAGE]);
    fs::write(project.path().join("compose.yaml"), SERVER.replace("IMAGE", IMAGE)).unwrap();
    run(user.raptor(&["deploy", "--app", "bank"]).current_dir(&project));

    let server = format!("--env=PGHOST={}", hosts.addresses[0]);
    let client = |mode: &str, line: &str| {
        docker(&["run", mode, &server, "--env=PGUSER=postgres", IMAGE, "sh", "-c", line])
    };
    client("--rm", "pgbench -i -q -s 20 && psql -c 'create table ledger (row int)'");
    // Start from a known member. The database may be there already.
    run(&mut user.raptor(&["service", "move", "bank/db", "a"]));
    let mut targets = ["b", "a"].into_iter().cycle();
    for rate in [5, 200] {
        let ledger = client("--detach", &format!("RATE={rate}; {CLIENT}"));
        hosts.ids.push(ledger.clone());
        let confirmed = || -> Vec<(u64, u64)> {
            thread::sleep(Duration::from_millis(500));
            let pair = |(row, time): (&str, &str)| (row.parse().unwrap(), time.parse().unwrap());
            docker(&["logs", &ledger])
                .lines()
                .filter_map(|line| line.split_once(' '))
                .map(pair)
                .collect()
        };
        let longest_gap = |arguments: &[&str]| {
            let start = confirmed().len();
            until(LIMIT, "rows before", || confirmed().len() > start + 10);
            run(&mut user.raptor(arguments));
            let end = confirmed().len();
            until(LIMIT, "rows after", || confirmed().len() > end + 3);
            Duration::from_millis(
                confirmed()[start..].windows(2).map(|rows| rows[1].1 - rows[0].1).max().unwrap(),
            )
        };
        let moved = Samples::of(3, || {
            longest_gap(&["service", "move", "bank/db", targets.next().unwrap()])
        });
        let restarted = Samples::of(3, || longest_gap(&["service", "restart", "bank/db"]));
        let aim = Aim::Median(Duration::from_secs(5));
        print_beside(&format!("move at {rate} commits/s"), &moved, ("restart", &restarted), aim);
        docker(&["kill", &ledger]);
        let confirmed = confirmed();
        let stored = client("--rm", "psql -Atc 'select row from ledger'");
        let stored: BTreeSet<u64> = stored.lines().map(|row| row.parse().unwrap()).collect();
        let lost = confirmed.iter().filter(|(row, _)| !stored.contains(row)).count();
        println!("lost commits: {lost} of {}  {}", confirmed.len(), verdict(lost == 0, "0"));
    }
}

/// Runs `work`, and also returns the peak resident memory of any copier meanwhile, in MB.
fn with_peak_memory<T: Send>(work: impl FnOnce() -> T + Send) -> (T, f64) {
    with_peak_memory_of(&["agent task copy"], work)
}

/// The same as [`with_peak_memory`], for the processes with these arguments.
fn with_peak_memory_of<T: Send>(arguments: &[&str], work: impl FnOnce() -> T + Send) -> (T, f64) {
    let peak_of = |pid: u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0 / MB)
    };
    thread::scope(|scope| {
        let working = scope.spawn(work);
        let mut peak = 0.0;
        while !working.is_finished() {
            peak = processes_with(arguments).into_iter().filter_map(peak_of).fold(peak, f64::max);
            thread::sleep(Duration::from_millis(200));
        }
        (working.join().unwrap(), peak)
    })
}

fn restic(repository: &Path, arguments: &[&str]) {
    let mut command = Command::new("restic");
    command.env("RESTIC_PASSWORD", "bench").env("RESTIC_REPOSITORY", repository);
    run(command.arg("--no-cache").args(arguments));
}

/// Runs rsync, and returns the bytes that it has sent.
fn rsync(from: &str, to: &Path) -> f64 {
    let options =
        ["-az", "--no-whole-file", "--modify-window=-1", "--stats", "--no-human-readable"];
    let output = run(Command::new("rsync").args(options).arg(from).arg(to)).stdout;
    let output = String::from_utf8_lossy(&output);
    output
        .lines()
        .find_map(|line| line.strip_prefix("Total bytes sent: "))
        .unwrap()
        .parse()
        .unwrap()
}

fn size(directory: &Path) -> f64 {
    let output = run(Command::new("du").arg("-sb").arg(directory)).stdout;
    String::from_utf8_lossy(&output).split_whitespace().next().unwrap().parse().unwrap()
}
