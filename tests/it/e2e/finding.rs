//! Tests that raptor finds its local machines again when the list of clusters, `contexts.json`, is
//! lost or damaged.

use std::fs;

use crate::support::sandbox::Sandbox;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn a_home_that_lost_its_list_of_clusters_finds_its_machines_again() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let list = sandbox.home().join("contexts.json");
    let before = fs::read(&list).unwrap();

    // If the file is damaged, raptor moves it aside and tells the user once.
    fs::write(&list, &before[..before.len() / 2]).unwrap();
    let run = sandbox.raptor(["members"]).success();
    run.stdout_contains("local-2").stderr_contains("contexts.json is damaged; moved it to ");
    assert_eq!(fs::read(list.with_extension("json.damaged")).unwrap(), before[..before.len() / 2]);
    assert_eq!(sandbox.raptor(["members"]).success().stderr, "");

    // If the file is missing, `spawn` does not create a second cluster.
    fs::remove_file(&list).unwrap();
    let run = sandbox.raptor(["spawn"]).success();
    assert!(!run.stderr.contains("the recovery key is"), "{run:?}");
    assert_eq!(sandbox.wait_for_alive(3).len(), 3);

    // If the file is missing and no agent is running, `spawn` fails and `start` finds the machines.
    for name in ["local-1", "local-2", "local-3"] {
        let home = sandbox.machine(name).display().to_string();
        sandbox.raptor(["--home", &home, "agent", "stop"]).success();
    }
    fs::remove_file(&list).unwrap();
    sandbox.raptor(["spawn"]).run().status(1).stderr_contains("`raptor agent start`");
    sandbox.raptor(["agent", "start"]).success();
    assert_eq!(sandbox.wait_for_alive(3).len(), 3);
}
