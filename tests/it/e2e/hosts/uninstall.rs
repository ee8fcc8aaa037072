//! What `destroy` leaves on an added machine that is a standby.

use std::fs;

use crate::e2e::hosts::{Site, WORK_LIMIT, traces};
use crate::support::wait::wait_until;

const COMPOSE: &str = "services:
  db:
    provider: {type: process, options: {command: 'sh task.sh', files: [task.sh]}}
    volumes: ['data:data']
volumes: {data: {x-raptor: {pause: 30s}}}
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

    // Returns the path of the standby's store.
    let add_standby = |snapshot: &str| {
        site.slave(&[&site.destination(&standby)]).success();
        wait_until(WORK_LIMIT, "the standby", || {
            let copy = raptor("volume ls -o json").success().stdout_json()[0]["copy"].clone();
            if copy["standbys"][0] == "standby" { Ok(()) } else { Err(copy) }
        });
        raptor("volume snapshot shop_data").arg(snapshot).success().stdout_contains("standby");
        standby.sh("ls -d /var/lib/raptor/snapshots/*/repository").replace("/repository\n", "")
    };

    // The owner has the same snapshot.
    add_standby("one");
    raptor("destroy standby").success();
    assert_eq!(traces(&standby), "");

    let store = add_standby("two");
    raptor("destroy --all").success().stderr_contains(&format!("standby: kept {store}"));
    assert_eq!(standby.sh("ls -A /var/lib/raptor"), "snapshots\n");
    standby.sh(&format!("test -s {store}/password; test -s {store}/repository/config"));
}
