//! Tests that commands do not claim success on behalf of a member that is unreachable.

use serde_json::{Value, json};

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::get;
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn commands_report_the_member_whose_task_they_cannot_stop() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write_web("one", 1, "    x-machines: [local-2]\n");
    shop.deploy(&[]).success();

    // The Compose file does not allow the other member, so the coordinator abandons the move.
    sandbox
        .raptor(["service", "move", "shop/web", "local-1"])
        .run()
        .status(1)
        .stderr_contains("could not move");

    let home = sandbox.machine("local-2").display().to_string();
    let stop_agent =
        || sandbox.raptor(["--home", &home, "agent", "stop", "-o", "json"]).success().stdout_json();
    assert!(stop_agent()["stopped"].is_string());
    assert!(stop_agent()["stopped"].is_null());

    let stopped = sandbox.raptor(["service", "stop", "shop/web", "-o", "json"]).run().status(3);
    assert_eq!(stopped.stdout_json()["may_still_run_on"], json!(["local-2"]));
    assert!(get(shop.port).unwrap().starts_with("one "));
    sandbox.raptor(["ps", "shop"]).success().stdout_contains("may still run on local-2");

    sandbox.raptor(["exec", "--", "true"]).run().status(3).stderr_contains("local-2: error");
    sandbox.raptor(["exec", "--on", "status=alive", "--", "true"]).success();

    sandbox
        .raptor(["service", "rm", "shop"])
        .run()
        .status(3)
        .stderr_contains("shop may still run on local-2");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn lists_of_tasks_name_an_unreachable_member_even_after_its_task_was_replaced() {
    let shop = Shop::new(2);
    let sandbox = &shop.sandbox;
    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    sandbox.raptor(["service", "move", "shop/web", "local-2"]).success();
    assert_eq!(shop.service("web")["unreachable"], Value::Null);

    // The task outlives its agent.
    let home = sandbox.machine("local-2").display().to_string();
    sandbox.raptor(["--home", &home, "agent", "stop"]).success();
    let row = wait_until(LIMIT, "a replacement on the other member", || {
        let row = shop.service("web");
        if row["ready"] == 1 && row["nodes"] == json!(["local-1"]) { Ok(row) } else { Err(row) }
    });
    assert_eq!(row["unreachable"], json!(["local-2"]));

    for command in ["ps", "logs", "service tasks", "service inspect"] {
        sandbox
            .raptor(command.split(' '))
            .args(["shop/web", "-o", "json"])
            .success()
            .stderr_contains("warning: raptor cannot reach local-2");
    }
}
