//! Tests what keeps working while a revision does not become ready, and what the failed deploy
//! reports.

use std::fs;

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::{Load, free_port, get};
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn old_ports_work_until_a_renamed_service_is_accepted() {
    let shop = Shop::new(2);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    let file = fs::read_to_string(shop.sandbox.path().join("shop/compose.yaml")).unwrap();
    let renamed = file.replace("  web:", "  site:").replace("WORD: one", "WORD: two");
    let broken = renamed.replace("server.pl $$PORT", "-e sleep $$PORT");
    let load = Load::start(shop.port, 4);
    for text in [broken.clone(), broken.replace(&shop.port.to_string(), &free_port().to_string())] {
        shop.write("compose.yaml", &text);
        shop.deploy(&[]).run().status(1).stderr_contains("runs as before");
    }
    shop.write("compose.yaml", &renamed);
    shop.deploy(&[]).success();
    assert!(get(shop.port).unwrap().starts_with("two "));
    let report = load.stop();
    assert_eq!(report.failures, Vec::<String>::new(), "of {} requests", report.requests);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn first_exit_of_a_service_with_data_rolls_back_and_names_the_outage() {
    let shop = Shop::new(1);
    let more = "    user: '${RAPTOR_TEST_UID}'\n    volumes: ['data:data']\nvolumes: {data: }\n";
    shop.write_web("one", 1, more);
    shop.deploy(&[]).success();
    let starts = shop.sandbox.path().join("starts");
    let script = format!(
        "open my $f, '>>', '{}'; print $f 'x'; close $f; sleep 2; exit 1;",
        starts.display()
    );
    shop.write("server.pl", &script);
    shop.deploy(&[])
        .limit(LIMIT)
        .run()
        .status(1)
        .stderr_contains("web was down for ")
        .stderr_contains("data may have been changed")
        .stderr_contains("raptor volume restore shop_data --at before-deploy-")
        .stderr_contains("--previous");
    assert!(fs::read(starts).unwrap().len() <= 2, "it has waited for more exits");
    assert!(get(shop.port).unwrap().starts_with("one "));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn start_restart_and_scale_fail_if_the_program_crashes() {
    let shop = Shop::new(1);
    let marker = shop.sandbox.path().join("crash");
    // The program runs for long enough to be seen as ready.
    let script = format!("test -e {} || exec sleep 1000\nsleep 1.5\nexit 1\n", marker.display());
    shop.write("run.sh", &script);
    let service = "provider: {type: process, options: {command: sh run.sh, files: [run.sh]}}, \
                   user: '${RAPTOR_TEST_UID}', environment: [RAPTOR_TEST_SANDBOX]";
    let file =
        format!("services: {{looping: {{{service}, restart: always}}, once: {{{service}}}}}");
    shop.write("compose.yaml", &file);
    shop.deploy(&[]).success();

    fs::write(marker, "").unwrap();
    let run =
        |verb: &str, target: &str| shop.sandbox.raptor(["service", verb, target]).limit(LIMIT);
    run("scale", "shop/looping=2").run().status(1).stderr_contains("keeps crashing");
    run("restart", "shop/looping").run().status(1).stderr_contains("keeps crashing");
    for name in ["shop/looping", "shop/once"] {
        run("stop", name).success();
        run("start", name).run().status(1).stderr_contains(&format!("{name} is not ready"));
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failed_post_start_fails_a_deploy_and_a_restart() {
    let shop = Shop::new(1);
    let marker = shop.sandbox.path().join("fail");
    let hook = format!(
        "    user: '${{RAPTOR_TEST_UID}}'
    post_start: [{{command: [sh, -c, 'echo no cache; test ! -e {}']}}]\n",
        marker.display()
    );
    shop.write_web("one", 1, &hook);
    shop.deploy(&[]).success();

    fs::write(marker, "").unwrap();
    let cause = "its `post_start` command exited 1: no cache";
    shop.write_web("two", 1, &hook);
    shop.deploy(&[]).run().status(1).stderr_contains(cause);
    shop.sandbox.raptor(["service", "restart", "shop/web"]).run().status(1).stderr_contains(cause);
    assert!(get(shop.port).unwrap().starts_with("one "));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn post_start_that_an_agent_has_not_finished_runs_again() {
    let shop = Shop::new(1);
    let runs = shop.sandbox.path().join("runs");
    fs::write(&runs, "").unwrap();
    // The first run hangs.
    let hook = format!(
        "    user: '${{RAPTOR_TEST_UID}}'
    post_start: [{{command: [sh, -c, 'echo run >>{0}; grep -c run {0} | grep -qx 2 || sleep 60']}}]\n",
        runs.display()
    );
    shop.write_web("one", 1, &hook);
    shop.deploy(&["--detach"]).success();
    let wait_for_runs = |expected: &str| {
        wait_until(LIMIT, "the `post_start` command", || {
            let found = fs::read_to_string(&runs).unwrap();
            if found == expected { Ok(()) } else { Err(found) }
        });
    };
    wait_for_runs("run\n");

    for verb in ["stop", "start"] {
        shop.sandbox
            .raptor(["agent", verb, "--home"])
            .arg(shop.sandbox.machine("local-1"))
            .success();
    }
    wait_for_runs("run\nrun\n");
    shop.deploy(&[]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn stopped_service_is_scaled_without_waiting_for_tasks() {
    let shop = Shop::new(1);
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    shop.sandbox.raptor(["service", "stop", "shop/web"]).success();

    let scaled = shop.sandbox.raptor(["service", "scale", "shop/web=2"]).success();

    scaled.stderr_contains("shop/web stays stopped");
    shop.sandbox.raptor(["service", "start", "shop/web"]).success();
    assert_eq!(shop.tasks("web").len(), 2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn dry_run_fails_for_each_secret_that_a_task_would_not_get() {
    let shop = Shop::new(2);
    let set = |name: &str| shop.sandbox.raptor(["secret", "set", name]);
    set("good").stdin("text").success();
    set("binary").stdin([0xff, 0, 1]).success();
    set("elsewhere").args(["--select", "name=local-2"]).stdin("text").success();
    let dry_run = |secrets: &[&str]| {
        let variables = secrets.iter().map(|name| format!("{name}: 'secret://{name}'"));
        let variables = variables.collect::<Vec<_>>().join(", ");
        let provider = "{type: process, options: {command: sleep 1000}}";
        let service = format!("provider: {provider}, x-machines: [local-1]");
        let file = format!("services: {{db: {{{service}, environment: {{{variables}}}}}}}");
        shop.write("compose.yaml", &file);
        shop.deploy(&["--dry-run"]).run()
    };

    dry_run(&["good"]).success();
    dry_run(&["typo", "binary", "elsewhere"])
        .status(1)
        .stderr_contains("the secret typo does not exist")
        .stderr_contains("the secret binary is binary")
        .stderr_contains("the secret elsewhere excludes local-1");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unchanged_deploy_fails_while_the_data_of_a_service_is_unreachable() {
    let shop = Shop::new(2);
    let more = "    user: '${RAPTOR_TEST_UID}'\n    volumes: ['data:data']\nvolumes: {data: }\n";
    shop.write_web("one", 1, more);
    shop.deploy(&[]).success();
    let owner = crate::e2e::text(&shop.service("web")["nodes"][0]);
    let survivor = if owner == "local-1" { "local-2" } else { "local-1" };

    shop.sandbox.kill_machine(&owner);
    shop.sandbox.wait_for_status(survivor, &owner, "failed");

    shop.deploy(&["--yes"]).limit(LIMIT).run().status(1).stderr_contains("web is not ready");
    shop.deploy(&["--dry-run"]).run().status(1).stderr_contains("web is not ready");
}
