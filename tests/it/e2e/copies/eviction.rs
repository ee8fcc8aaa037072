//! Tests the eviction of a volume owner that is unreachable.

use super::{Counter, LIMIT, count};
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn owner_that_was_evicted_while_away_stops_its_tasks_and_keeps_its_data() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let last = app.rest(&app.owner);
    let program = app.program();
    wait_until(LIMIT, "the owner to save the addresses of both members", || {
        let file = sandbox.machine(&app.owner).join("agent/peers.json");
        let peers = std::fs::read_to_string(file).unwrap_or_default();
        if peers.matches(r#""endpoints":[""#).count() == 2 { Ok(()) } else { Err(peers) }
    });

    sandbox.kill_machine(&app.owner);
    // A stolen member gets no grace period, so it can learn of its eviction only from the eviction
    // notice.
    sandbox.raptor_at(&app.standby, ["evict", "--stolen", &app.owner, "--yes"]).success();
    assert!(program.is_running());

    for _ in 0..2 {
        let agent =
            sandbox.raptor(["--home"]).arg(sandbox.machine(&app.owner)).args(["agent", "run"]);
        agent.limit(LIMIT).run().status(78).stderr_contains("this machine was evicted");
        assert!(!program.is_running());
    }
    assert!(count(&app.directory(&app.owner), "z") >= last);
}
