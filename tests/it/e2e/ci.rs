//! Tests clusters in CI jobs: the jobs are isolated from each other, and leave nothing behind.

use std::fs;

use serde_json::json;

use crate::source;
use crate::support::load::free_port;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;
use crate::support::walkthrough::Walkthrough;

fn count_recovery_keys(sandbox: &Sandbox) -> usize {
    fs::read_dir(sandbox.home().join("recovery")).map_or(0, Iterator::count)
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_jobs_in_one_home_are_isolated_and_only_a_backup_keeps_the_recovery_key() {
    let sandbox = Sandbox::new();
    let job = |id: &str, words: &str| sandbox.raptor(words.split(' ')).env("CI_JOB_ID", id);
    job("1", "config get default_compute_type").success();
    for run in ["1", "2"].map(|id| job(id, "spawn --ttl 1h").start()) {
        run.finish(CONVERGENCE_LIMIT).success().stderr_contains("the cluster of this CI job");
    }
    job("1", "spawn --ttl 1h --dry-run").success().stderr_contains("adding to the existing");
    job("1", "scale 2 --dry-run").success().stderr_contains("but rule default does not");
    job("1", "clean --yes").run().status(1).stderr_contains("removes all clusters");
    for _ in 0..2 {
        job("1", "destroy --all --yes").success();
    }
    job("2", "exec -- true").success().stdout_contains("1 / 1");
    assert_eq!(count_recovery_keys(&sandbox), 1);

    let backup = job("2", "backup").arg(sandbox.path().join("backups"));
    backup.success().stderr_contains("the recovery key is");
    job("2", "destroy --all --yes").success();
    assert_eq!(count_recovery_keys(&sandbox), 1);
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn machine_that_never_joined_expires_and_an_agent_exits_without_its_home() {
    let unjoined = Sandbox::new();
    let homeless = Sandbox::new();
    unjoined.raptor(["spawn", "--ttl", "1s", "--no-join"]).success();
    homeless.raptor(["spawn", "--ttl", "1h"]).success();
    fs::rename(homeless.home(), homeless.path().join("deleted")).unwrap();
    wait_until(CONVERGENCE_LIMIT, "no process left", || {
        let left = [unjoined.processes(), homeless.processes()];
        let left: Vec<String> = left.iter().flatten().map(ToString::to_string).collect();
        if left.is_empty() { Ok(()) } else { Err(left.join("\n")) }
    });
    assert_eq!((unjoined.directories().len(), count_recovery_keys(&unjoined)), (0, 0));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn action_creates_a_cluster_for_the_next_steps_and_destroys_it() {
    let sandbox = Sandbox::new();
    let file = |name: &str| sandbox.path().join(name);
    let value = |name: &str, key: &str| {
        let text = fs::read_to_string(file(name)).unwrap();
        text.lines().find_map(|line| line.strip_prefix(key)).unwrap().to_owned()
    };
    let script = source::root().join("packaging/action/run.sh");
    let step = |name: &str| sandbox.program("sh").arg(&script).arg(name);
    step("stop").success();
    let mut start = step("start").env("RUNNER_TEMP", sandbox.path()).limit(CONVERGENCE_LIMIT);
    for name in ["GITHUB_ENV", "GITHUB_PATH", "GITHUB_STATE"] {
        start = start.env(name, file(name));
    }
    let start = start.env("INPUT_PROGRAM", env!("CARGO_BIN_EXE_raptor"));
    start.env("INPUT_ARGUMENTS", "--count 2").success();

    let mut next = sandbox.program(format!("{}/raptor", value("GITHUB_PATH", "")));
    for name in ["RAPTOR_HOME", "RAPTOR_CLUSTER"] {
        next = next.env(name, value("GITHUB_ENV", &format!("{name}=")));
    }
    next.args(["members"]).success().stdout_contains("local-2");
    step("stop").env("STATE_folder", value("GITHUB_STATE", "folder=")).success();
    sandbox.wait_for_silence();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn interrupt_at_the_end_of_spawn_is_not_lost() {
    let sandbox = Sandbox::new();
    let hook = json!({"event": "after_start_instance", "command": "kill -INT $PPID"});
    let config = json!({"hooks": {"cancel": hook}}).to_string();
    fs::write(sandbox.home().join("mutable_config.json"), config).unwrap();
    sandbox.raptor(["spawn", "--no-join"]).run().status(130);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn example_job_tests_its_app_and_destroys_its_cluster() {
    let sandbox = Sandbox::new();
    let mut walkthrough = Walkthrough::of_example(&sandbox, "ci");
    walkthrough.replace("8080", &free_port().to_string());

    walkthrough.follow(|action| panic!("unknown action: {action}"));

    assert_eq!(sandbox.directories().len(), 0);
}
