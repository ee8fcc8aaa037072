//! Tests that a task runs the `pre_stop` commands of its own revision, however old that revision
//! is.

use std::fs;

use crate::e2e::services::{LIMIT, Shop};
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn task_runs_its_pre_stop_after_other_deploys_and_when_its_app_is_removed() {
    let shop = Shop::new(1);
    let log = shop.sandbox.path().join("stops");
    let deploy = |word: &str, version: u32| {
        let db = format!(
            "  db:
    provider: {{type: process, options: {{command: sleep 1000}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    user: '${{RAPTOR_TEST_UID}}'
    pre_stop: [{{command: [sh, -c, 'echo {version} >>{}']}}]
",
            log.display()
        );
        shop.write_web(word, 1, &db);
        shop.deploy(&[]).success();
    };
    deploy("one", 1);
    deploy("two", 1);
    deploy("two", 2);
    wait_until(LIMIT, "the first stop", || fs::read_to_string(&log));
    shop.sandbox.raptor(["service", "rm", "shop"]).success();
    assert_eq!(fs::read_to_string(&log).unwrap(), "1\n2\n");
}
