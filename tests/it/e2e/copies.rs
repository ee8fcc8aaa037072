//! Tests snapshots of volumes, their history and their recovery, with tasks that are plain
//! processes. The real restic verifies the repositories.

mod eviction;
mod failover;
mod handover;
mod history;
mod moves;
mod offsite;
mod overwrite;
mod project_paths;
mod removal;
mod requested;
mod sizes;
mod workers;

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raptor_sys::file_lock::wait_for_directory;
use raptor_sys::process::is_stopped;
use serde_json::Value;

use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::process::{Process, descendants};
use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::{stays, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// A Perl script that writes an increasing count to two large files, first to `a` and then to `z`.
/// In a consistent snapshot, the two counts differ by at most one. The script idles while its
/// volume contains a file named `rest`, and confirms that with a file in `$OUTSIDE`.
///
/// The script also appends each count to the file `ledger` in the directory `$OUTSIDE`, which is
/// not part of the volume. If that directory contains a file named `catch`, SIGTERM makes the
/// script rename it to `hold`, and wait until `hold` is deleted before it exits.
const COUNTER: &str = r"chdir 'data' or die;
open my $ledger, '>>', $ENV{OUTSIDE} . '/ledger' or die;
$SIG{TERM} = sub {
    rename $ENV{OUTSIDE} . '/catch', $ENV{OUTSIDE} . '/hold';
    select undef, undef, undef, 0.01 while -e $ENV{OUTSIDE} . '/hold';
    exit;
};
my @files = map { open my $file, (-e $_ ? '+<' : '+>'), $_ or die; truncate $file, 24 << 20; $file } qw(a z);
sysread $files[0], my $count, 12;
while (1) {
    select undef, undef, undef, 0.002;
    if (-e 'rest') { open my $mark, '>', $ENV{OUTSIDE} . '/resting-' . (stat '.')[1]; next }
    $count = ($count =~ /^\d/ ? $count : 0) + 1;
    for my $file (@files) { sysseek $file, 0, 0; syswrite $file, sprintf('%012d', $count) }
    syswrite $ledger, $count . chr 10;
}
";

const VOLUME: &str = "shop_data";

/// A cluster that runs [`COUNTER`] as the service `shop/db`. `owner` and `standby` are the members
/// that had these roles after the first deploy.
pub(super) struct Counter {
    pub(super) shop: Shop,
    pub(super) owner: String,
    pub(super) standby: String,
}

impl Counter {
    /// Creates a cluster, deploys the counter, and waits for the first copy of its volume.
    /// `settings` are the volume's `x-raptor` options.
    pub(super) fn deploy(members: usize, settings: &str) -> Self {
        let shop = Shop::new(members);
        shop.write("counter.pl", COUNTER);
        let outside = shop.sandbox.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::set_permissions(&outside, fs::Permissions::from_mode(0o777)).unwrap();
        let outside = outside.display();
        let file = format!(
            "services:
  db:
    provider: {{type: process, options: {{command: perl counter.pl, files: [counter.pl]}}}}
    environment: [RAPTOR_TEST_SANDBOX, 'OUTSIDE={outside}']
    volumes: ['data:data']
volumes: {{data: {{x-raptor: {{{settings}}}}}}}
"
        );
        shop.write("compose.yaml", &file);
        let deployed = shop.deploy(&[]).success().stderr_contains("`x-raptor: {copies: 0}`");
        let copy = wait_until(LIMIT, "the first copy", || {
            let copy = row(&shop.sandbox)["copy"].clone();
            if copy["copied_at"].is_string() { Ok(copy) } else { Err(copy) }
        });
        let owner = text(&copy["owner"]);
        let standby = text(&copy["standbys"][0]);
        deployed.stderr_contains(&format!("no standby on another host for {VOLUME}"));
        Self { shop, owner, standby }
    }

    /// Prepares the command `raptor volume VERB shop_data --yes WORDS`.
    fn volume(&self, verb: &str, words: &[&str]) -> Invocation {
        self.shop.sandbox.raptor(["volume", verb, VOLUME, "--yes"]).args(words)
    }

    /// Returns the directory of the volume on the member `node`.
    fn directory(&self, node: &str) -> PathBuf {
        self.shop.sandbox.machine(node).join("volumes").join(VOLUME)
    }

    fn history(&self) -> Vec<Value> {
        self.volume("history", &["-o", "json"]).success().stdout_json().as_array().unwrap().clone()
    }

    /// Returns the running counter process.
    fn program(&self) -> Process {
        self.shop.sandbox.processes_with(&["perl counter.pl"]).remove(0)
    }

    /// Makes the counter on `node` idle, and returns its last count.
    fn rest(&self, node: &str) -> u64 {
        let directory = self.directory(node);
        let name = format!("resting-{}", fs::metadata(&directory).unwrap().ino());
        let mark = self.shop.sandbox.path().join("outside").join(name);
        // The counter may have rested before.
        let _ = fs::remove_file(&mark);
        fs::write(directory.join("rest"), "").unwrap();
        wait_until(LIMIT, "the counter to rest", || fs::metadata(&mark));
        count(&directory, "z")
    }

    /// Kills the owner's agent and all processes of its task, and waits until the standby reports
    /// the owner as failed.
    pub(super) fn cut_power(&self) {
        let sandbox = &self.shop.sandbox;
        sandbox.kill_machine(&self.owner);
        let home = sandbox.machine(&self.owner).display().to_string();
        sandbox.processes_with(&["agent task supervise", &home]).iter().for_each(Process::kill);
        self.program().kill();
        sandbox.wait_for_status(&self.standby, &self.owner, "failed");
    }

    /// Waits until a line of `status` contains `part`, and returns that line.
    fn wait_for_problem(&self, part: &str) -> String {
        wait_until(LIMIT, part, || {
            let status = self.shop.sandbox.raptor(["status"]).run().stdout;
            status.lines().find(|line| line.contains(part)).map(str::to_owned).ok_or(status)
        })
    }
}

/// Returns the row of the counter's volume in `volume ls`, or null if there is none.
fn row(sandbox: &Sandbox) -> Value {
    let rows = sandbox.raptor(["volume", "ls", "-o", "json"]).success().stdout_json();
    let is_counter_volume = |row: &&Value| row["name"] == VOLUME && row["apps"][0] == "shop";
    rows.as_array().unwrap().iter().find(is_counter_volume).cloned().unwrap_or_default()
}

/// Reads the count from one of the counter's files.
fn count(directory: &Path, file: &str) -> u64 {
    let mut digits = [0; 12];
    fs::File::open(directory.join(file)).unwrap().read_exact_at(&mut digits, 0).unwrap();
    String::from_utf8_lossy(&digits).parse().unwrap()
}

/// Returns a function that runs the real restic on the first repository that contains `volume`.
pub(super) fn restic(sandbox: &Sandbox, volume: &str) -> impl Fn(&[&str]) -> String {
    let stores = sandbox.raptor(["volume", "check", volume, "--restic", "-o", "json"]).success();
    let store = stores.stdout_json()["repositories"][0].clone();
    move |words| {
        let repository_options =
            ["-r", &text(&store["repository"]), "--password-file", &text(&store["password_file"])];
        sandbox
            .program("restic")
            .args(["--no-lock", "--no-cache"])
            .args(repository_options)
            .args(words)
            .success()
            .stdout
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn snapshots_of_a_busy_volume_are_of_one_moment_and_bring_it_back() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let live = app.directory(&app.owner);
    let restic = restic(sandbox, VOLUME);
    let mut counts = Vec::new();
    for name in ["one", "two"] {
        app.volume("snapshot", &[name]).success().stdout_contains(&app.standby);
        let target = sandbox.path().join(name);
        restic(&["restore", "latest", "--tag", name, "--target", target.to_str().unwrap()]);
        let [first, second] = ["a", "z"].map(|file| count(&target.join(VOLUME), file));
        assert!((second..=second + 1).contains(&first), "{first} and {second}");
        counts.push(first);
    }
    app.volume("snapshot", &["one"]).run().status(1).stderr_contains("already");
    app.volume("snapshot", &["2h"]).run().status(2);

    let last = app.rest(&app.owner);
    app.volume("restore", &["--at", "one", "--as", "old"]).success();
    assert_eq!(count(&live.with_file_name("old"), "a"), counts[0]);
    app.volume("restore", &["--at", "two", "--as", "old"])
        .run()
        .status(1)
        .stderr_contains("exists");
    app.volume("restore", &["--at", "two"]).success().stderr_contains("--at before-restore-");
    assert!(!live.join("rest").exists());
    wait_until(LIMIT, "the counter to go on", || {
        (count(&live, "a") > counts[1]).then_some(()).ok_or("no")
    });
    app.volume("restore", &["--at", "before-restore"]).success();
    assert_eq!((count(&live, "a"), app.shop.service("db")["ready"].clone()), (last, 1.into()));

    app.volume("forget", &["one"]).success();
    wait_until(LIMIT, "the prune", || {
        match restic(&["snapshots", "--json", "--tag", "one"]).trim() {
            "[]" | "null" => Ok(()),
            left => Err(left.to_owned()),
        }
    });
    app.volume("check", &[]).success().stdout_contains("intact");
    restic(&["check", "--read-data"]);

    // The volume's directory is deleted while the task is running.
    app.volume("snapshot", &["last"]).success();
    fs::remove_dir_all(&live).unwrap();
    app.volume("recover", &[]).success();
    assert_eq!(count(&live, "a"), last);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn volume_of_a_dead_member_is_recovered_and_its_newer_writes_become_a_fork() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let owner = &app.owner;
    let standby = &app.standby;
    app.volume("recover", &[]).run().status(1).stderr_contains("which is reachable");
    let copied = app.rest(owner);
    app.volume("snapshot", &[]).success();
    fs::write(app.directory(owner).join("newer"), "write").unwrap();
    app.cut_power();
    let line = app.wait_for_problem(&format!("{standby} has a copy from"));
    assert!(line.contains(&format!("{VOLUME}: {owner} is unreachable")), "{line}");

    sandbox.raptor(["volume", "recover", VOLUME]).run().status(1).stderr_contains("kept as a fork");
    app.volume("recover", &[]).success();
    let new = app.directory(standby);
    assert_eq!((count(&new, "a"), new.join("newer").exists()), (copied, false));
    assert_eq!(app.shop.service("db")["nodes"][0], standby.as_str());
    sandbox.raptor(["events", "--kind", "volume"]).success().stdout_contains("recovered shop_data");

    sandbox
        .raptor(["--home", sandbox.machine(owner).to_str().unwrap(), "agent", "start"])
        .success();
    app.wait_for_problem(&format!("{owner} had diverging writes. They are kept as fork-{owner}-"));
    assert_eq!(sandbox.processes_with(&["perl counter.pl"]).len(), 1);
    app.volume("restore", &["--at", "fork", "--as", "lost"]).success();
    assert_eq!(fs::read_to_string(new.with_file_name("lost").join("newer")).unwrap(), "write");
    let fork = app.history().into_iter().find(|row| row["kind"] == "fork").unwrap();
    app.volume("forget", &[&text(&fork["name"])]).success();
    wait_until(LIMIT, "a copy on the old owner, and no fork", || {
        let copy = row(sandbox)["copy"].clone();
        let is_copied = app.history().iter().any(|row| row["holder"] == owner.as_str());
        if is_copied && copy["forks"][0].is_null() { Ok(()) } else { Err(copy) }
    });

    // The volume moves with its named snapshot, and the old files are saved first.
    fs::write(new.join("second"), "write").unwrap();
    sandbox.raptor(["volume", "rm", "lost", "--yes"]).success();
    sandbox.raptor(["destroy", standby, "--yes"]).limit(2 * LIMIT).success();
    wait_until(LIMIT, "the service on the last member", || {
        let row = app.shop.service("db");
        if row["ready"] == 1 && row["nodes"][0] == owner.as_str() { Ok(()) } else { Err(row) }
    });
    assert!(app.directory(owner).join("second").exists());
    for kind in ["manual", "before_restore"] {
        assert!(app.history().iter().any(|row| row["kind"] == kind), "{kind}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn tasks_resume_even_if_the_copier_hangs_or_the_agent_dies() {
    let app = Counter::deploy(1, "pause: 5s");
    let sandbox = &app.shop.sandbox;
    let program = app.program();
    // The agent removes the sandbox's marker variable from the environment of its helper processes,
    // so look for them among its descendants.
    let agent = sandbox.agent(&app.owner, "run").unwrap();
    let helper = |words: &str| {
        descendants(agent.pid).into_iter().find(|process| process.command_line.ends_with(words))
    };
    // Starts a snapshot, and stops the copier with SIGSTOP while the task is paused. Returns the
    // copier and the `snapshot` command.
    let hang_copier = || {
        wait_until(2 * LIMIT, "a copier that hangs during a pause", || {
            let mut command = app.volume("snapshot", &[]).start();
            let find = || helper("agent task copy");
            let mut copier = None;
            while command.is_running() && !is_stopped(program.pid) {
                copier = copier.filter(Process::is_running).or_else(find);
            }
            copier.iter().for_each(Process::stop);
            let deadline = Instant::now() + Duration::from_millis(300);
            while Instant::now() < deadline && is_stopped(program.pid) {}
            match copier {
                Some(copier) if is_stopped(program.pid) => return Ok((copier, command)),
                Some(copier) => copier.signal(rustix::process::Signal::CONT),
                None => {}
            }
            Err(command.finish(LIMIT).stderr)
        })
    };
    let wait_until_resumed = |limit, what| {
        wait_until(limit, what, || (!is_stopped(program.pid)).then_some(()).ok_or("paused"));
    };

    let (copier, command) = hang_copier();
    wait_until_resumed(Duration::from_secs(15), "the pause to time out");
    copier.kill();
    drop(command.finish(LIMIT));

    // If the process that guards the pause dies too, the next agent resumes the task.
    let (copier, _command) = hang_copier();
    helper("agent task pause").unwrap().kill();
    agent.kill();
    copier.kill();
    wait_until_resumed(LIMIT, "the next agent");

    // The agent dies during a restore, while the copier waits for this lock.
    let home = sandbox.machine(&app.owner);
    let agent = sandbox.agent(&app.owner, "run").unwrap();
    let staged = app.directory(&app.owner).with_added_extension("raptor-unpacking");
    app.volume("snapshot", &[]).success();
    let lock = wait_for_directory(&home.join("services/copies/shop")).unwrap();
    let _command = app.volume("restore", &["--at", "latest"]).start();
    wait_until(LIMIT, "the unpacking", || staged.exists().then_some(()).ok_or("none"));
    agent.kill();
    drop(lock);
    wait_until(LIMIT, "the clean-up", || (!staged.exists()).then_some(()).ok_or("it stays"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn idle_volume_stays_current_and_its_damaged_copy_is_sent_again() {
    let app = Counter::deploy(2, "every: 10s, pause: 30s");
    let sandbox = &app.shop.sandbox;
    app.rest(&app.owner);
    let noise: Vec<u8> = (0..200_000).map(|_| rand::random()).collect();
    fs::write(app.directory(&app.owner).join("noise"), &noise).unwrap();
    app.volume("snapshot", &["kept"]).success();
    let before = app.history();
    let copied_at = || row(sandbox)["copy"]["copied_at"].clone();
    let first = copied_at();
    wait_until(
        LIMIT,
        "a later time",
        || if copied_at() == first { Err("the same") } else { Ok(()) },
    );
    stays(Duration::from_secs(1), "the history", || {
        let ids = |rows: &[Value]| rows.last().map(|row| row["id"].clone());
        if ids(&app.history()) == ids(&before) { Ok(()) } else { Err("a new snapshot") }
    });

    let stores = walkdir::WalkDir::new(sandbox.machine(&app.standby).join("snapshots"));
    let pack =
        stores.into_iter().flatten().max_by_key(|entry| entry.metadata().unwrap().len()).unwrap();
    fs::File::options()
        .write(true)
        .open(pack.path())
        .unwrap()
        .write_all_at(b"flip", 100_000)
        .unwrap();
    app.volume("restore", &["--at", "kept"]).run().status(1).stderr_contains("damaged");
    assert!(fs::read(app.directory(&app.owner).join("noise")).unwrap() == noise);
    app.volume("check", &[]).run().status(1).stdout_contains("kept");
    app.wait_for_problem("the snapshot kept on");
    let restic = restic(sandbox, VOLUME);
    wait_until(LIMIT, "a whole snapshot", || {
        let last = app.history().pop().unwrap();
        if last["is_damaged"] == false && text(&last["at"]) > text(&first) {
            Ok(())
        } else {
            Err(last)
        }
    });
    app.volume("forget", &["kept"]).success();
    app.volume("restore", &["--at", "latest", "--as", "whole"]).success();
    assert!(
        fs::read(app.directory(&app.owner).with_file_name("whole").join("noise")).unwrap() == noise
    );
    wait_until(LIMIT, "the prune", || {
        let count = restic(&["list", "snapshots"]).lines().count();
        if count == app.history().len() { Ok(()) } else { Err(count) }
    });
    app.volume("check", &[]).success();
    restic(&["check", "--read-data"]);

    fs::write(pack.path().ancestors().nth(4).unwrap().join("catalog.json"), "").unwrap();
    app.wait_for_problem("have lost their catalog");
    app.volume("snapshot", &[]).success().stdout_contains(&app.standby);
}
