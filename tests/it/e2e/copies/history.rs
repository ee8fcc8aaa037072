//! Tests that the history of a volume outlives its app, and that raptor finds the writes that a
//! recovery has left behind.

use std::fs;

use crate::e2e::copies::{Counter, LIMIT, VOLUME};
use crate::e2e::text;
use crate::support::wait::wait_until;

fn start_agent(app: &Counter, node: &str) {
    let home = app.shop.sandbox.machine(node);
    app.shop.sandbox.raptor(["--home", home.to_str().unwrap(), "agent", "start"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn removed_app_keeps_its_owner_its_gap_and_its_fork() {
    let app = Counter::deploy(2, "pause: 30s");
    let Counter { shop, owner, standby } = &app;
    fs::write(app.directory(owner).join("newer"), "write").unwrap();
    app.cut_power();
    shop.sandbox.raptor(["service", "rm", "shop", "--allow-no-snapshot"]).run();

    shop.deploy(&[]).run().status(1).stderr_contains("volume restore shop_data --at latest");
    app.volume("restore", &["--at", "latest", "--node", standby]).success();
    app.wait_for_problem(&format!("Later writes are only on {owner}"));
    start_agent(&app, owner);
    app.wait_for_problem(&format!("the old volume on {owner} may have writes"));

    shop.deploy(&[]).success();
    assert_eq!(shop.service("db")["nodes"][0], standby.as_str());
    app.wait_for_problem(&format!("They are kept as fork-{owner}-"));

    shop.sandbox.raptor(["service", "rm", "shop"]).success().stderr_contains("no more snapshots");
    let listed = shop.sandbox.raptor(["volume", "ls"]).success();
    listed.stdout_contains("(kept)").stdout_contains("(outdated)");
    app.wait_for_problem(&format!("{VOLUME} may lack the writes that are kept as fork-{owner}-"));
    let fork = app.history().into_iter().find(|row| row["kind"] == "fork").unwrap();
    app.volume("forget", &[&text(&fork["name"])]).success();
    wait_until(LIMIT, "the end of the problems", || {
        let status = shop.sandbox.raptor(["status"]).run().stdout;
        if status.contains(VOLUME) { Err(status) } else { Ok(()) }
    });

    app.volume("rm", &["--node", owner]).success();
    let events = shop.sandbox.raptor(["events", "--kind", "volume"]).success();
    events.stdout_contains(&format!("deleted the volume {VOLUME} on {owner}"));

    fs::remove_dir_all(app.directory(standby)).unwrap();
    shop.deploy(&[]).run().status(1).stderr_contains(&format!("is missing on {standby}"));
    app.volume("rm", &[]).success();
    shop.deploy(&[]).success();
}
