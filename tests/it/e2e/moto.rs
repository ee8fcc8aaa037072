//! Tests the EC2 driver against `moto`, an independent implementation of the API. The instances of
//! `moto` do not really exist, so logging in to them always fails.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use serde_json::json;

use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// The timeout for one step with `moto`. A step has taken half a minute on a busy host.
const LIMIT: Duration = Duration::from_secs(180);

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ec2_driver_creates_and_destroys_an_instance_at_moto() {
    let sandbox = Sandbox::new();
    let script = "exec moto_server -H 127.0.0.1 -p 0 2>&1";
    let mut server = sandbox.program("/bin/sh").args(["-c", script]).start();
    let mut count = 1;
    let address = wait_until(LIMIT, "an address of moto", || {
        let lines = server.lines(count);
        count += 1;
        let found = lines.iter().find_map(|line| line.split_once("Running on "));
        found.map(|(_, address)| address.trim().to_owned()).ok_or(lines.join("\n"))
    });
    let token = sandbox.path().join("token");
    std::fs::write(&token, "AKIDEXAMPLE wJalrXUtnFEMI\n").unwrap();
    std::fs::set_permissions(&token, std::fs::Permissions::from_mode(0o600)).unwrap();
    let config = json!({
        "version": 1,
        "default_server_type": "bare",
        "server_types": {"bare": {"modules": []}},
        // Do not connect to the addresses that moto invents.
        "ssh": {"options": {"ProxyCommand": "false"}},
        "compute_types": {"ec2": {
            "driver": "ec2", "api": address, "token_file": token, "region": "eu-central-1",
            "size": "t3.micro", "image": "ami-12c6146b", "boot_timeout_ms": 8000,
        }},
    });
    std::fs::write(sandbox.home().join("mutable_config.json"), config.to_string()).unwrap();
    let checked = sandbox.raptor(["compute", "check", "ec2"]).limit(LIMIT).success();
    checked.stdout_contains("ec2: EC2 in eu-central-1");
    let catalog = sandbox.raptor(["compute", "catalog", "ec2"]).limit(LIMIT).success();
    catalog.stdout_contains("t3.micro").stdout_contains("eu-central-1");
    let run = sandbox.raptor(["spawn", "--compute-type", "ec2"]).limit(LIMIT).run().status(1);
    run.stderr_contains("ec2-1: log in")
        .stderr_contains("rolled back: the machine was destroyed\n");
}
