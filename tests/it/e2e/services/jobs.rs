//! Tests that a job runs exactly once, despite drains, rollbacks and further deploys, and tests
//! scheduled jobs.

use std::fs;
use std::time::Duration;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::wait::{stays, wait_until};

/// Returns the Compose definition of a service that appends its name to the file `runs`, and then
/// runs `script`.
fn logged_service(shop: &Shop, name: &str, script: &str, more: &str) -> String {
    let directory = shop.sandbox.path().display();
    format!(
        "  {name}:
    provider:
      type: process
      options: {{command: 'sh -c \"cd {directory}; echo {name} >>runs; {script}\"'}}
    environment: [RAPTOR_TEST_SANDBOX, 'V=${{V}}']
    stop_grace_period: 1s
    user: '${{RAPTOR_TEST_UID}}'
{more}"
    )
}

fn count_runs(shop: &Shop, name: &str) -> usize {
    let text = fs::read_to_string(shop.sandbox.path().join("runs")).unwrap_or_default();
    text.lines().filter(|line| *line == name).count()
}

fn wait_for_runs(shop: &Shop, name: &str, count: usize, limit: Duration) {
    wait_until(limit, &format!("run {count} of {name}"), || {
        let found = count_runs(shop, name);
        if found == count { Ok(()) } else { Err(found) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn job_runs_once_for_each_change_and_never_for_a_drain_or_a_rollback() {
    let shop = Shop::new(2);
    let migrate = "while [ -e hold ]; do sleep 0.1; done; [ ! -e broken ]";
    let needs = "    depends_on: {migrate: {condition: service_completed_successfully}}\n";
    let services = [
        logged_service(&shop, "migrate", migrate, ""),
        logged_service(&shop, "seed", "true", ""),
        logged_service(&shop, "web", "exec sleep 1000", needs),
    ];
    shop.write("compose.yaml", &format!("services:\n{}", services.concat()));
    let deploy = |version: u32| shop.deploy(&["--set", &format!("V={version}")]);
    let counts = || (count_runs(&shop, "migrate"), count_runs(&shop, "seed"));
    let sandbox = &shop.sandbox;
    let flag = |name: &str| shop.sandbox.path().join(name);
    deploy(1).success();
    deploy(1).success().stdout_contains("already deployed");
    deploy(2).success();
    assert_eq!(counts(), (2, 2));

    let member = text(&shop.service("migrate")["tasks"][0]["node"]);
    sandbox.raptor(["drain", &member]).success();
    sandbox.raptor(["service", "rollback", "shop"]).success();
    assert_eq!(counts(), (2, 2));

    fs::write(flag("broken"), "").unwrap();
    deploy(3)
        .run()
        .status(1)
        .stderr_contains("migrate: exited 1")
        .stderr_contains("may have been changed");
    assert_eq!(count_runs(&shop, "migrate"), 3, "a job that fails is not tried again");
    fs::remove_file(flag("broken")).unwrap();

    // A later deploy waits for a hanging job until the job finishes or an operator stops it.
    fs::write(flag("hold"), "").unwrap();
    deploy(4).arg("--detach").success();
    wait_for_runs(&shop, "migrate", 4, LIMIT);
    let mut later = deploy(5).start();
    later.wait_for_stderr("waits until its last run has finished");
    assert_eq!(count_runs(&shop, "migrate"), 4);
    fs::remove_file(flag("hold")).unwrap();
    later.finish(LIMIT).success();
    fs::write(flag("hold"), "").unwrap();
    let hanging = deploy(6).start();
    wait_for_runs(&shop, "migrate", 6, LIMIT);
    sandbox.raptor(["service", "stop", "shop/migrate"]).success();
    hanging.finish(LIMIT).status(1).stderr_contains("it was stopped manually");

    fs::remove_file(flag("hold")).unwrap();
    sandbox.raptor(["service", "restart", "shop/migrate"]).success();
    assert_eq!(count_runs(&shop, "migrate"), 7);
    assert_eq!(shop.service("migrate")["job"]["state"], "succeeded");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn schedule_runs_a_job_once_in_its_minute_on_one_member() {
    let shop = Shop::new(2);
    let service = |name: &str, cron: &str| {
        let schedule = format!("    x-raptor: {{schedule: '{cron}', timezone: Asia/Kolkata}}\n");
        logged_service(&shop, name, "true", &schedule)
    };
    let services = [service("often", "* * * * *"), service("never", "0 0 31 2 *")];
    shop.write("compose.yaml", &format!("services:\n{}", services.concat()));
    shop.deploy(&["--set", "V=1"]).success();
    wait_until(LIMIT, "its first run", || {
        let job = shop.service("often")["job"].clone();
        if job["state"] == "succeeded" { Ok(()) } else { Err(job) }
    });
    // The next minute may begin meanwhile.
    stays(Duration::from_secs(3), "one run in a minute", || {
        let found = (count_runs(&shop, "often"), count_runs(&shop, "never"));
        if matches!(found, (1 | 2, 0)) { Ok(()) } else { Err(format!("{found:?}")) }
    });
    shop.sandbox.raptor(["status"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_schedule_is_a_warning_until_it_is_started() {
    let shop = Shop::new(1);
    let job = logged_service(&shop, "slow", "sleep 999", "    x-raptor: {schedule: '* * * * *'}\n");
    shop.write("compose.yaml", &format!("services:\n{job}"));
    shop.deploy(&["--set", "V=1"]).success();
    wait_for_runs(&shop, "slow", 1, LIMIT);

    shop.sandbox.raptor(["service", "stop", "shop/slow"]).success();
    shop.sandbox
        .raptor(["status"])
        .success()
        .stdout_contains("job shop/slow: the schedule is paused");

    shop.sandbox.raptor(["service", "start", "shop/slow"]).success();
    let status = shop.sandbox.raptor(["status"]).success().stdout;
    assert!(!status.contains("shop/slow"), "{status}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_in_a_job_mode_fails_its_deploy_and_is_not_repeated() {
    let shop = Shop::new(1);
    let job = logged_service(&shop, "once", "false", "    deploy: {mode: replicated-job}\n");
    shop.write("compose.yaml", &format!("services:\n{job}"));

    shop.deploy(&["--set", "V=1"]).run().status(1).stderr_contains("once: exited 1");
    assert_eq!(count_runs(&shop, "once"), 1);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deploy_without_a_profile_neither_removes_nor_reruns_its_services() {
    let shop = Shop::new(1);
    let web = logged_service(&shop, "web", "exec sleep 1000", "");
    let more = "    profiles: [extra]\n    volumes: ['./server.pl:server.pl:ro']\n";
    let monitor = logged_service(&shop, "monitor", "exec sleep 1000", more);
    let more = "    profiles: [extra]\n    deploy: {mode: replicated-job}\n";
    let seed = logged_service(&shop, "seed", "true", more);
    shop.write("compose.yaml", &format!("services:\n{web}{monitor}{seed}"));
    shop.deploy(&["--set", "V=1", "--profile", "extra"]).success();
    let tasks = shop.tasks("monitor");

    shop.deploy(&["--set", "V=1"]).success().stdout_contains("already deployed");
    shop.deploy(&["--set", "V=2"]).success();
    assert_eq!(shop.tasks("monitor"), tasks);
    assert_eq!(["web", "monitor", "seed"].map(|name| count_runs(&shop, name)), [2, 1, 1]);

    shop.write("compose.yaml", &format!("services:\n{web}"));
    shop.deploy(&["--set", "V=2"]).success();
    wait_until(LIMIT, "the removal of the profile's services", || {
        let services = shop.sandbox.raptor(["services"]).success().stdout;
        if services.contains("monitor") { Err(services) } else { Ok(()) }
    });
}
