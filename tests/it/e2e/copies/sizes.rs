//! Tests a volume with a directory that is nested too deeply for a snapshot.

use std::fs;

use super::{Counter, VOLUME};

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn deep_directory_is_reported_and_kept_and_does_not_block_a_restore() {
    let app = Counter::deploy(2, "every: 10s, pause: 30s");
    let live = app.directory(&app.owner);
    app.volume("snapshot", &["good"]).success();

    let deep = format!("{:0250}/", 0).repeat(14);
    fs::create_dir_all(live.join(&deep)).unwrap();
    app.wait_for_problem("is only partly copied");
    let moving = app.shop.sandbox.raptor(["service", "move", "shop/db", &app.standby, "--yes"]);
    moving.run().stderr_contains("too deep");
    assert!(live.join(&deep).exists());

    let kept = format!("{VOLUME}.before-restore-");
    app.volume("restore", &["--at", "good"]).success().stderr_contains(&kept);
    assert!(!live.join(&deep).exists());
    let mut volumes = fs::read_dir(live.parent().unwrap()).unwrap();
    assert!(volumes.any(|volume| volume.unwrap().path().join(&deep).exists()));
}
