//! Measures `slave` of ten hosts. The baseline is ten parallel `ssh host true` plus ten parallel
//! copies of the same binary. The aim is at most twice the baseline.

mod support;

use std::time::Duration;

use support::hosts::Hosts;
use support::user::User;
use support::{Aim, Samples, in_parallel, print_beside, run, time};

const COUNT: usize = 5;
const MACHINES: usize = 10;

fn main() {
    let mut baseline = Vec::new();
    let mut samples = Vec::new();
    // Each round uses new hosts, so that the binary is always copied and no agent exists yet.
    for _ in 0..COUNT {
        let mut hosts = Hosts::prepare();
        hosts.boot(MACHINES);
        baseline.push(time(|| {
            in_parallel(&hosts.addresses, |address| drop(run(&mut hosts.ssh(address, "true"))));
            hosts.copy_to_each();
        }));
        samples.push(slave(&hosts));
    }
    let baseline = Samples::from(baseline);
    let baseline = ("10 ssh true + 10 copies", &baseline);
    print_beside("slave of 10 hosts", &Samples::from(samples), baseline, Aim::Ratio(2.0));
}

fn slave(hosts: &Hosts) -> Duration {
    // A server type without modules, so that no package mirror affects the result.
    let config = serde_json::json!({
        "ssh": {"identity_file": hosts.key()},
        "server_types": {"bare": {"modules": []}},
    });
    let user = User::with_config(&config);
    let mut command = user.raptor(&["slave", "--server-type", "bare"]);
    command.args(hosts.addresses.iter().map(|address| format!("root@{address}")));
    time(|| drop(run(&mut command)))
}
