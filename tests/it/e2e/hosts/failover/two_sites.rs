//! Tests automatic failover with a backup bucket as the witness.

use std::fs;
use std::time::{Duration, Instant};

use super::{parse_log, wait_for_status};
use crate::e2e::hosts::bucket::Bucket;
use crate::e2e::hosts::{Site, WORK_LIMIT};
use crate::support::container::Container;
use crate::support::wait::{stays, wait_until};

const FAILOVER_TIME: Duration = Duration::from_secs(20);

const COMPOSE: &str = "services:
  db:
    provider:
      type: process
      options:
        command:
          - sh
          - -c
          - read host </etc/hostname; while :; do read now _ </proc/uptime; echo $$host $$now >>data/log; sleep 0.1; done
    volumes: ['data:data']
volumes: {data: {x-raptor: {every: 10s, pause: 30s, failover: 20s}}}
";

/// Returns the times at which the task on `host` has written its own lines.
fn writes(host: &Container) -> Vec<f64> {
    let name = host.sh("cat /etc/hostname");
    let log = host.sh("cat /var/lib/raptor/volumes/cut_data/log 2>/dev/null || true");
    parse_log(&log).into_iter().filter(|line| line.0 == name.trim()).map(|line| line.1).collect()
}

fn uptime(host: &Container) -> f64 {
    host.sh("cut -d' ' -f1 /proc/uptime").trim().parse().unwrap()
}

/// Waits for a write on `host` after the time `since`, and returns the time of the first such write.
fn first_write(host: &Container, since: f64) -> f64 {
    wait_until(6 * FAILOVER_TIME, "a write", || {
        let first = writes(host).into_iter().find(|at| *at > since);
        first.ok_or_else(|| host.sh("raptor status 2>&1 || true"))
    })
}

fn deploy(site: &Site) {
    let directory = site.sandbox.path().join("cut");
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), COMPOSE).unwrap();
    site.sandbox.raptor(["deploy"]).current_dir(&directory).limit(WORK_LIMIT).success();
}

/// Moves the app to `owner`, and waits until it could fail over to one of `standbys`.
fn settle_on(owner: &Container, standbys: &[&Container]) {
    owner.sh(&format!("raptor service move cut/db {} --yes", owner.name));
    wait_until(WORK_LIMIT, "the lease", || {
        let volumes: serde_json::Value =
            serde_json::from_str(&owner.sh("raptor volume ls -o json")).unwrap();
        let mut copies = volumes.as_array().unwrap().iter().map(|volume| &volume["copy"]);
        let is_ready = copies.any(|copy| {
            copy["owner"] == owner.name.as_str()
                && standbys.iter().any(|standby| copy["standbys"][0] == standby.name.as_str())
                && copy["failover"]["witness"] == "the backup bucket"
                && copy["failover"]["is_ready"] == true
        });
        if is_ready {
            Ok(())
        } else {
            Err(owner.sh("raptor volume ls; raptor status 2>&1 || true"))
        }
    });
}

/// Drops the traffic between `host` and `others`, until [`reconnect`].
fn separate(site: &Site, host: &Container, others: &[&Container]) {
    let addresses: Vec<String> = others.iter().map(|other| other.address(&site.network)).collect();
    let addresses = addresses.join(", ");
    host.nft(&format!(
        "table inet cut {{
         chain input {{ type filter hook input priority 0; ip saddr {{ {addresses} }} drop; }}
         chain output {{ type filter hook output priority 0; ip daddr {{ {addresses} }} drop; }}
         }}"
    ));
}

fn reconnect(host: &Container) {
    host.nft("delete table inet cut");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn two_members_fail_over_only_once_the_owner_has_lost_the_bucket_too() {
    let site = Site::new();
    let [home, server] = ["home", "server"].map(|name| site.host(name));
    let bucket = Bucket::start(&site);
    site.slave(&[&site.destination(&home), &site.destination(&server)]).success();
    bucket.configure(&home);
    deploy(&site);
    settle_on(&home, &[&server]);

    // The owner reaches only the bucket, which is enough.
    let cut_at = uptime(&home);
    separate(&site, &home, &[&server]);
    wait_for_status(&server, "still renews its lease at the backup bucket");
    first_write(&home, cut_at + 1.5 * FAILOVER_TIME.as_secs_f64());
    let times: Vec<f64> = writes(&home).into_iter().filter(|at| *at > cut_at).collect();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] < 3.0), "the task was stopped");
    assert!(writes(&server).iter().all(|at| *at < cut_at));
    reconnect(&home);
    server.sh("until raptor members | grep -q 'home.*alive'; do sleep 0.2; done");
    home.sh("raptor volume snapshot cut_data");
    settle_on(&home, &[&server]);

    let cut_at = uptime(&home);
    separate(&site, &home, &[&server, &bucket.host]);
    let first = first_write(&server, cut_at);
    println!("it wrote again {:.1} s after the cut", first - cut_at);

    // The bucket does not renew the old lease.
    reconnect(&home);
    separate(&site, &home, &[&server]);
    stays(FAILOVER_TIME / 2, "the old task", || {
        let last = writes(&home).pop().unwrap();
        if last < first { Ok(()) } else { Err(format!("two writers: {last} and {first}")) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_runs_on_the_server_whenever_home_is_cut_off_and_the_bucket_answers() {
    let site = Site::new();
    let [nas, pi, server] = ["nas", "pi", "server"].map(|name| site.host(name));
    let bucket = Bucket::start(&site);
    site.slave(&["--label", "zone=home", &site.destination(&nas), &site.destination(&pi)])
        .success();
    site.slave(&[&site.destination(&server)]).success();
    deploy(&site);
    wait_for_status(&server, "the loss of the zone home would stop the app");
    bucket.configure(&server);

    // `just snapshots` sets this variable to 20.
    let rounds = std::env::var("RAPTOR_TEST_CUTS").map_or(4, |rounds| rounds.parse().unwrap());
    for round in 0..rounds {
        let is_at_home = round % 2 == 0;
        let fault =
            [None, None, Some("drop"), Some("reject"), None, None, Some("reject"), Some("drop")]
                [round % 8];
        if is_at_home {
            settle_on(&nas, &[&server]);
            let forecast = server.sh("raptor plan --without zone=home");
            assert!(forecast.contains("fails over to server"), "{forecast}");
        } else {
            settle_on(&server, &[&nas, &pi]);
        }

        let cut_at = uptime(&server);
        for host in [&nas, &pi] {
            separate(&site, host, &[&server, &bucket.host]);
        }
        let mut answers_at = Instant::now();
        let mut since = cut_at + if is_at_home { 0.0 } else { 1.5 * FAILOVER_TIME.as_secs_f64() };
        if let Some(verdict) = fault {
            bucket.break_with(verdict);
            let expired_at = cut_at + FAILOVER_TIME.as_secs_f64();
            stays(FAILOVER_TIME * 3 / 2, "the app without a lease", || {
                let last = [&nas, &server].into_iter().flat_map(writes).fold(0.0, f64::max);
                if last < expired_at { Ok(()) } else { Err("it writes") }
            });
            since = uptime(&server);
            bucket.repair();
            answers_at = Instant::now();
        }

        let first = first_write(&server, since);
        println!("round {round}, {fault:?}: the server wrote after {:.1?}", answers_at.elapsed());
        for host in [&nas, &pi] {
            let last = writes(host).pop().unwrap_or_default();
            assert!(last < first, "two writers in round {round}: {last} and {first}");
            reconnect(host);
        }
        site.sandbox.wait_for_alive(3);
    }
}
