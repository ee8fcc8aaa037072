//! Creates three Docker machines and waits until all are alive. The baseline is three `docker run`
//! of the same image until SSH is reachable, plus copying the binary to them. The aim is at most
//! 1.5 times the baseline.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a benchmark panics if it cannot continue")]

mod support;

use std::time::Duration;

use support::hosts::{Hosts, image};
use support::user::User;
use support::{Aim, Samples, print_beside, run, time, until};

const COUNT: usize = 5;
const MACHINES: usize = 3;

fn main() {
    let mut baseline = Vec::new();
    let mut samples = Vec::new();
    // Alternate, so that other load on the host affects both.
    for _ in 0..COUNT {
        let mut hosts = Hosts::prepare();
        baseline.push(time(|| {
            hosts.boot(MACHINES);
            hosts.copy_to_each();
        }));
        drop(hosts);
        samples.push(spawn());
    }
    let baseline = Samples::from(baseline);
    let baseline = ("docker run, ssh, copy", &baseline);
    print_beside("spawn --count 3 (docker)", &Samples::from(samples), baseline, Aim::Ratio(1.5));
}

fn spawn() -> Duration {
    let config = serde_json::json!({"compute_types": {"docker": {"image": image()}}});
    let user = User::with_config(&config);
    let count = MACHINES.to_string();
    time(|| {
        run(&mut user.raptor(&["spawn", "--compute-type", "docker", "--count", &count]));
        until(Duration::from_secs(120), "all alive", || user.sees_alive(MACHINES));
    })
}
