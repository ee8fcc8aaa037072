//! Tests that the snapshot history of a volume outlives its standby, and stays within its cluster.

use std::fs;

use raptor_api::request::ListMembers;
use raptor_api::snapshots::PlanEvacuation;
use serde_json::Value;

use crate::e2e::copies::{Counter, LIMIT, VOLUME, count};
use crate::e2e::journal::call;
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::wait::wait_until;

impl Counter {
    /// Returns the members that have the snapshot which was taken at `time`.
    fn holders_of(&self, time: &Value) -> Vec<String> {
        let rows = self.history().into_iter().filter(|row| row["at"] == *time);
        rows.map(|row| text(&row["holder"])).collect()
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn history_survives_a_move_onto_the_standby_and_the_removal_of_every_holder() {
    let app = Counter::deploy(3, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let scheduled = app.history()[0]["at"].clone();
    let early = app.rest(&app.owner);
    app.volume("snapshot", &["early"]).success();
    fs::remove_file(app.directory(&app.owner).join("rest")).unwrap();

    sandbox.raptor(["service", "move", "shop/db", &app.standby, "--yes"]).success();
    let next_standby = wait_until(LIMIT, "the history on another member", || {
        let holders = app.holders_of(&scheduled);
        holders.iter().find(|holder| **holder != app.standby).cloned().ok_or(holders.join(" "))
    });

    let destroy = sandbox.raptor(["destroy", &app.standby, &next_standby, "--yes"]);
    destroy.limit(2 * LIMIT).success().stderr_contains("copy the snapshot history of shop");

    let holders = app.holders_of(&scheduled);
    assert_eq!(holders.len(), 1, "{:?}", app.history());
    app.volume("check", &[]).success();
    app.volume("restore", &["--at", "early", "--as", "old"]).success();
    assert_eq!(count(&app.directory(&holders[0]).with_file_name("old"), "a"), early);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn final_check_of_a_removal_copies_the_newest_snapshot_and_admits_no_later_one() {
    let app = Counter::deploy(2, "pause: 30s");
    let sandbox = &app.shop.sandbox;
    let scheduled = app.history()[0]["at"].clone();
    let members = call(sandbox, &app.owner, &ListMembers).unwrap();
    let standby = members.into_iter().find(|member| member.name.as_str() == app.standby).unwrap();

    let mut removal = PlanEvacuation::of_member(standby.id, standby.name, false);
    removal.is_final = true;
    assert!(call(sandbox, &app.owner, &removal).unwrap().is_complete());

    assert!(app.holders_of(&scheduled).contains(&app.owner), "{:?}", app.history());
    let late = app.volume("snapshot", &["late"]).success();
    late.stdout_contains(&format!("the snapshot late is on {}", app.owner));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn snapshots_that_another_cluster_left_on_a_host_are_hidden_and_kept() {
    let old = Counter::deploy(2, "pause: 30s");
    old.volume("snapshot", &["one"]).success();
    let new = Shop::new(2);
    let sandbox = &new.sandbox;
    let source = old.shop.sandbox.machine(&old.standby).join("snapshots");
    sandbox.program("cp").arg("-R").arg(source).arg(sandbox.machine("local-2")).success();

    sandbox.raptor(["volume", "history", VOLUME]).run().status(1);
    sandbox.raptor(["evict", "local-2", "--yes"]).success();

    let left = fs::read_dir(sandbox.machine("local-2").join("snapshots")).unwrap();
    assert_eq!(left.count(), 1);
}
