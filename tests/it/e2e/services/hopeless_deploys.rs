//! Tests that a deploy that cannot become ready fails with the reason, and does not block other
//! services.

use crate::e2e::services::{LIMIT, Shop};
use crate::support::load::get;
use crate::support::wait::wait_until;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn service_that_no_member_can_run_fails_its_deploy_until_one_can() {
    let shop = Shop::new(1);
    let write_job_with = |rule: &str| {
        let job = "  job:
    provider: {type: process, options: {command: sleep 1000}}
    environment: [RAPTOR_TEST_SANDBOX]
";
        shop.write_web("one", 1, &format!("{job}    {rule}\n"));
    };
    write_job_with("deploy: {resources: {reservations: {memory: 9000G}}}");
    shop.deploy(&[]).run().status(1).stderr_contains("job: no member has the 8.8 TiB");
    let failed = shop.deploy(&["-o", "json"]).run().status(1).stdout_json();
    assert_eq!(failed["error"]["kind"], "no_nodes", "{failed}");
    write_job_with("x-machines: [local-2]");
    let failed = shop.deploy(&[]).run().status(1);
    failed.stderr_contains("job: no member matches its `x-machines` or `placement` rules");
    wait_until(LIMIT, "the other service", || get(shop.port).map(drop));

    shop.sandbox.raptor(["spawn", "--count", "1"]).success();
    wait_until(LIMIT, "the job on the new member", || {
        let job = shop.service("job");
        if job["ready"] == 1 { Ok(()) } else { Err(job.to_string()) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn memory_that_one_app_reserves_is_unavailable_to_another() {
    let shop = Shop::new(1);
    let bytes = rustix::system::sysinfo().totalram / 3 * 2;
    let write = |seconds: u32| {
        let text = format!(
            "services:
  job:
    provider: {{type: process, options: {{command: sleep {seconds}}}}}
    environment: [RAPTOR_TEST_SANDBOX]
    deploy: {{resources: {{reservations: {{memory: '{bytes}'}}}}}}
"
        );
        shop.write("compose.yaml", &text);
    };
    write(1000);
    shop.deploy(&["--app", "first"]).success();
    shop.deploy(&["--app", "second"])
        .run()
        .status(1)
        .stderr_contains("iB of free memory that it reserves");
    // The successor of a task takes over its reservation.
    write(2000);
    shop.deploy(&["--app", "first"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn revision_that_is_too_large_is_rejected_before_its_files_are_uploaded() {
    let shop = Shop::new(1);
    // Encrypted, the variable fits into one write, and so does the long alias list, but not both.
    shop.write("large.env", &format!("A={}", "x".repeat(600_000)));
    let aliases: Vec<String> = (0..2000).map(|number| format!("a{number:0>200}")).collect();
    let networks = format!("{{default: {{aliases: [{}]}}}}", aliases.join(", "));
    shop.write_web("one", 1, &format!("    env_file: large.env\n    networks: {networks}\n"));

    let has_uploads = || {
        let files = shop.sandbox.files();
        files.iter().any(|file| file.parent().is_some_and(|parent| parent.ends_with("packs")))
    };
    shop.deploy(&[]).run().status(1).stderr_contains("the limit is 1024 KiB");
    assert!(!has_uploads());

    shop.write_web("one", 1, "");
    shop.deploy(&[]).success();
    assert!(has_uploads());
}
