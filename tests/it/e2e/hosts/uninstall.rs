//! Tests what `destroy` leaves on an added machine that is a standby.

use std::fs;

use crate::e2e::hosts::{Site, WORK_LIMIT, traces};
use crate::support::wait::wait_until;

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: 'sh task.sh', files: [task.sh]}}
    volumes: ['data:data']
volumes: {data: {x-raptor: {pause: 30s, every: 10s}}}
";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn standby_keeps_and_names_its_snapshots_only_if_no_remaining_member_has_them() {
    let site = Site::new();
    let owner = site.host("owner");
    let standby = site.host("standby");
    site.slave(&[&site.destination(&owner)]).success();

    let directory = site.sandbox.path().join("shop");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), COMPOSE).unwrap();
    fs::write(directory.join("task.sh"), "echo row >data/rows; exec sleep 3600").unwrap();
    let raptor =
        |command: &str| site.sandbox.raptor(["--yes"]).args(command.split(' ')).limit(WORK_LIMIT);
    raptor("deploy").current_dir(&directory).success();

    let add_standby = || {
        site.slave(&[&site.destination(&standby)]).success();
        wait_until(WORK_LIMIT, "a copy on the standby", || {
            let volumes = raptor("volume ls -o json").success().stdout_json();
            let rows = volumes.as_array().unwrap();
            let is_copied = rows.iter().any(|row| row["copy"]["holder"] == "standby");
            if is_copied { Ok(()) } else { Err(volumes) }
        });
    };

    // The owner takes the snapshots of a standby that leaves.
    add_standby();
    raptor("destroy standby").success();
    assert_eq!(traces(&standby), "");

    add_standby();
    raptor("volume snapshot shop_data keep").success().stdout_contains("is on standby");
    raptor("destroy standby").success();
    assert_eq!(traces(&standby), "");
    raptor("volume history shop_data").success().stdout_contains("keep");

    // No member remains that could take the snapshots.
    add_standby();
    raptor("volume snapshot shop_data last").success().stdout_contains("is on standby");
    let listing = standby.sh("ls -d /var/lib/raptor/snapshots/shop.*");
    let store = listing.trim();
    raptor("destroy --all").success().stderr_contains(&format!("standby: kept {store}"));
    assert_eq!(standby.sh("ls -A /var/lib/raptor"), "snapshots\n");
    standby.sh(&format!("test -s {store}/password; test -s {store}/repository/config"));
}
