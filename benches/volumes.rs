//! Copies of volumes, with a database of 300 MB: the pause, the copier's memory, the bytes of a round
//! beside restic and rsync, a recovery, and moves between two hosts (only these with `--moves`). Also a million
//! files and a sparse file of 100 GB (only these with `--sizes`; a tenth of the files with `--small`).
//! It needs root, and the programs `restic` and `rsync`.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a measurement ends where it cannot go on")]

mod support;

use std::collections::BTreeSet;
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use serde_json::Value;
use support::hosts::{Hosts, docker, image};
use support::process::{kill, processes_with};
use support::user::{LocalMachine, User};
use support::{Aim, Samples, is_asked, print_beside, run, time, until, verdict};

const LIMIT: Duration = Duration::from_secs(300);
const COUNT: usize = 7;
const MB: f64 = 1e6;

const DATABASES: &str = include_str!("../tests/support/databases.dockerfile");

struct Bank {
    user: User,
    machines: Vec<LocalMachine>,
    folder: tempfile::TempDir,
    image: String,
    app: String,
    volume: String,
}

fn main() {
    if !is_asked("--moves") {
        many_files();
        sparse_file();
    }
    if is_asked("--sizes") {
        return;
    }
    moves();
    if is_asked("--moves") {
        return;
    }
    let (user, folder) = (User::new(), tempfile::tempdir().unwrap());
    fs::write(folder.path().join("Dockerfile"), format!("FROM {}\n{DATABASES}", image())).unwrap();
    fs::write(folder.path().join("databases.sh"), include_str!("../tests/support/databases.sh"))
        .unwrap();
    let image = docker(&["build", "--quiet", folder.path().to_str().unwrap()]);
    let app = format!("bench{}", std::process::id());
    let (machines, volume) = (user.spawn_local(2), format!("{app}_db"));
    let bank = Bank { user, machines, folder, image, app, volume };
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
        fs::write(self.folder.path().join("compose.yaml"), text).unwrap();
        run(self.user.raptor(&["deploy"]).current_dir(&self.folder));
    }

    fn container(&self) -> String {
        docker(&["ps", "--quiet", "--filter", &format!("volume={}", self.volume)])
    }

    fn as_postgres(&self, line: &str) {
        docker(&["exec", "--user=postgres", &self.container(), "sh", "-c", line]);
    }

    /// Takes one, and returns it as the API describes it.
    fn snapshot(&self, name: &str) -> Value {
        run(&mut self.user.raptor(&["volume", "snapshot", &self.volume, name]));
        let list = self.machines[0].api().get("/v1/snapshots").unwrap();
        let mut all = list["stores"][0]["snapshots"].as_array().unwrap().iter();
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
        // That would hang if a health check started meanwhile.
        let container = docker(&["run", "--detach", "--rm", &self.image, "sleep", "600"]);
        let floor = Samples::of(COUNT, || {
            time(|| drop([docker(&["pause", &container]), docker(&["unpause", &container])]))
        });
        docker(&["rm", "--force", &container]);
        let aim = Aim::Median(Duration::from_millis(300));
        print_beside("pause", &Samples::from(pauses), ("docker pause and unpause", &floor), aim);
        println!("copier: at most {peak:.0} MB  {}", verdict(peak < 100.0, "100 MB"));
    }

    fn quiet(&self) {
        self.deploy(0);
        let data = docker(&["volume", "inspect", "--format={{.Mountpoint}}/", &self.volume]);
        let (repository, mirror) =
            (self.folder.path().join("restic"), self.folder.path().join("rsync"));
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
        let (all, verdict) = (size(data.as_ref()) / MB, verdict(ours < 4.0, "4 MB"));
        println!(
            "60 commits in {all:.0} MB: {ours:.1} MB; restic {restic:.1}, rsync {rsync:.1}  {verdict}"
        );
    }

    fn recover(&self) {
        let listed = run(&mut self.user.raptor(&["volume", "history", &self.volume, "-o", "json"]));
        let rows: Value = serde_json::from_slice(&listed.stdout).unwrap();
        let [owner, standby] = ["owner", "holder"]
            .map(|role| self.machines.iter().find(|it| rows[0][role] == it.name()).unwrap());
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
    let count = if is_asked("--small") { 100_000 } else { 1_000_000 };
    measure_volume(
        &format!("{count} quiet files and a busy log"),
        "echo line >>data/busy",
        |volume| {
            for number in 0..count {
                let directory = volume.join((number / 1000).to_string());
                fs::create_dir_all(&directory).unwrap();
                fs::write(directory.join(format!("photo-{number}.jpg")), number.to_string())
                    .unwrap();
            }
        },
    );
}

fn sparse_file() {
    measure_volume("a busy sparse file of 100 GB", "date 1<>data/busy", |volume| {
        let file = fs::File::options().write(true).open(volume.join("busy")).unwrap();
        file.set_len(100_000_000_000).unwrap();
        let mut random = fs::File::open("/dev/urandom").unwrap();
        let mut extent = vec![0; 100_000];
        for number in 0..1000 {
            random.read_exact(&mut extent).unwrap();
            file.write_all_at(&extent, number * 100_000_000).unwrap();
        }
    });
}

/// Takes snapshots with the default settings, while a task runs the command `write` three times a second.
fn measure_volume(title: &str, write: &str, fill: impl FnOnce(&Path)) {
    const COMPOSE_FILE: &str = "name: sizes
services:
  writer:
    provider: {type: process, options: {command: sh write.sh, files: [write.sh]}}
    volumes: ['data:data']
volumes: {data: {}}
";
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
    until(LIMIT, "the first write", || Path::new(volume).join("busy").exists());
    fill(Path::new(volume));

    let snapshot = |name: &str| {
        time(|| drop(run(&mut user.raptor(&["volume", "snapshot", "sizes_data", name]))))
    };
    let (first, first_peak) = with_peak_memory(|| snapshot("first"));
    let (rounds, later_peak) = with_peak_memory(|| {
        Samples::from(
            (0..COUNT).map(|number| snapshot(&format!("round-{number}"))).collect::<Vec<_>>(),
        )
    });

    let list = machines[0].api().get("/v1/snapshots").unwrap();
    let snapshots = list["stores"][0]["snapshots"].as_array().unwrap();
    let pause_ms = snapshots.iter().filter_map(|taken| taken["pause_ms"].as_u64()).max().unwrap();
    // The command tries again after a failure, so only the log shows one.
    let failures: usize =
        machines.iter().map(|machine| machine.log().matches("a snapshot has failed").count()).sum();
    let peak = first_peak.max(later_peak);
    println!("{title}:");
    println!("  failed rounds: {failures}  {}", verdict(failures == 0, "0"));
    println!("  longest pause: {pause_ms} ms  {}", verdict(pause_ms < 1000, "1 s"));
    println!("  copier: at most {peak:.0} MB  {}", verdict(peak < 250.0, "250 MB"));
    println!("  first snapshot: {first:.1?}; later rounds: {:.1?}", rounds.median());

    let repository = project.path().join("restic");
    restic(&repository, &["init"]);
    for round in ["first", "second"] {
        let backup = || time(|| restic(&repository, &["backup", volume]));
        let (took, peak) = with_peak_memory_of(&["backup", volume], backup);
        println!("  restic's {round} snapshot, without a pause: {took:.1?}, at most {peak:.0} MB");
    }
    run(&mut user.raptor(&["service", "rm", "sizes", "--volumes"]));
}

const ENGINE: &str = "RUN apt-get -qq update \
 && apt-get -qq install -y --no-install-recommends docker.io iptables \
 && { command -v docker || apt-get -qq install -y --no-install-recommends docker-cli; }";

const IMAGE: &str = "raptor-bench-postgres";
const POSTGRES: &str = "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends postgresql \
 && ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin/ \
 && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/* /usr/lib/*/libLLVM* /usr/lib/*/libz3*";

/// What a container needs to run an engine.
const NESTING: &str = "--init --cap-add=ALL --cap-drop=SYS_RESOURCE --volume=/var/lib/docker \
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

/// Commits `RATE` times a second, and prints the time of each numbered row that the server has confirmed.
const CLIENT: &str =
    "while :; do pgbench -n -c 2 -R $RATE -T 1000 >/dev/null 2>&1; sleep 0.1; done &
for row in $(seq ${RATE}00000 ${RATE}99999); do
    psql -qc \"insert into ledger values ($row)\" 2>/dev/null && echo $row $(date +%s%3N)
    sleep 0.2
done";

/// Members on one computer would share their engine, so these are hosts with one each.
fn deploy_on_two_hosts() -> (Hosts, User) {
    let (folder, mut hosts) = (tempfile::tempdir().unwrap(), Hosts::prepare());
    let build = |lines: &str, options: &[&str]| {
        fs::write(folder.path().join("Dockerfile"), format!("FROM {}\n{lines}", image())).unwrap();
        docker(&[&["build", "--quiet", folder.path().to_str().unwrap()], options].concat())
    };
    let (engine, _) = (build(ENGINE, &[]), build(POSTGRES, &["--tag", IMAGE]));
    let options: Vec<&str> = NESTING.split(' ').chain(["--device-cgroup-rule=a *:* rwm"]).collect();
    hosts.boot_from(2, &engine, &options);
    let (user, key) = (User::new().leaving_its_machines(), hosts.key().display().to_string());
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
    fs::write(folder.path().join("compose.yaml"), SERVER.replace("IMAGE", IMAGE)).unwrap();
    run(user.raptor(&["deploy", "--app", "bank"]).current_dir(&folder));
    (hosts, user)
}

fn moves() {
    let (mut hosts, user) = deploy_on_two_hosts();
    let server = format!("--env=PGHOST={}", hosts.addresses[0]);
    let client = |mode: &str, line: &str| {
        docker(&["run", mode, &server, "--env=PGUSER=postgres", IMAGE, "sh", "-c", line])
    };
    client("--rm", "pgbench -i -q -s 20 && psql -c 'create table ledger (row int)'");
    // It may be there already.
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
                .filter_map(|it| it.split_once(' '))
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
                confirmed()[start..].windows(2).map(|it| it[1].1 - it[0].1).max().unwrap(),
            )
        };
        let moved = Samples::of(3, || {
            longest_gap(&["service", "move", "bank/db", targets.next().unwrap()])
        });
        let restarted = Samples::of(3, || longest_gap(&["service", "restart", "bank/db"]));
        let aim = Aim::Median(Duration::from_secs(5));
        print_beside(&format!("move at {rate} commits/s"), &moved, ("restart", &restarted), aim);
        docker(&["kill", &ledger]);
        let (confirmed, stored) =
            (confirmed(), client("--rm", "psql -Atc 'select row from ledger'"));
        let stored: BTreeSet<u64> = stored.lines().map(|row| row.parse().unwrap()).collect();
        let lost = confirmed.iter().filter(|(row, _)| !stored.contains(row)).count();
        println!("lost commits: {lost} of {}  {}", confirmed.len(), verdict(lost == 0, "0"));
    }
}

/// Also returns the most resident memory that a copier has had meanwhile, in MB.
fn with_peak_memory<T: Send>(work: impl FnOnce() -> T + Send) -> (T, f64) {
    with_peak_memory_of(&["agent", "task", "copy"], work)
}

/// The same for the processes with these arguments.
fn with_peak_memory_of<T: Send>(arguments: &[&str], work: impl FnOnce() -> T + Send) -> (T, f64) {
    let peak_of = |pid: u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.split_whitespace().next()?.parse::<f64>().ok()? * 1024.0 / MB)
    };
    thread::scope(|scope| {
        let (working, mut peak) = (scope.spawn(work), 0.0);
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

/// Returns the bytes that it has sent.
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

fn size(folder: &Path) -> f64 {
    let output = run(Command::new("du").arg("-sb").arg(folder)).stdout;
    String::from_utf8_lossy(&output).split_whitespace().next().unwrap().parse().unwrap()
}
