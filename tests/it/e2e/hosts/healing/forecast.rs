//! Compares `raptor plan --without` with what happens when the members are really killed.

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::e2e::hosts::healing::{
    idle_service, json_on, task_members, wait_for_members, wait_for_tasks,
};
use crate::e2e::hosts::{Site, WORK_LIMIT, text, traces};
use crate::support::container::Container;
use crate::support::wait::wait_until;

const SERVICES: [&str; 3] = ["web", "pinned", "db"];

/// Set `RAPTOR_TEST_SEEDS="$(seq 20)"` to try more clusters.
#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn forecast_matches_the_real_outage_in_random_clusters() {
    let seeds = std::env::var("RAPTOR_TEST_SEEDS").unwrap_or_else(|_| "1 2".to_owned());
    for seed in seeds.split_whitespace() {
        check_forecast(seed.parse().unwrap());
    }
}

/// Builds a random cluster, kills some of its members, and compares the outcome with the forecast.
fn check_forecast(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let site = Site::new();
    let mut members: Vec<Container> =
        (1..=random.random_range(3..=4)).map(|number| site.numbered_host(number)).collect();
    let spares: Vec<Container> =
        (11..=random.random_range(11..=12)).map(|number| site.numbered_host(number)).collect();
    site.add_members(&members);
    site.pool_add(&spares).success();
    site.raptor("scale").arg(members.len().to_string()).success();
    site.deploy(&random_app(&mut random, members.len()));
    wait_until(WORK_LIMIT, "the first copy", || {
        let volumes = json_on(&members[0], "volume ls")?;
        if volumes.to_string().contains("\"copied_at\":\"") {
            Ok(())
        } else {
            Err(volumes.to_string())
        }
    });

    members.shuffle(&mut random);
    let (dead, survivors) = members.split_at(random.random_range(1..members.len()));
    let observer = &survivors[0];
    let before = SERVICES.map(|service| json!(task_members(observer, service).unwrap()));
    let forecast = site.raptor("plan -o json --without").args(dead.iter().map(|host| &host.name));
    let forecast = forecast.success().stdout_json();
    println!("seed {seed}: {forecast}");

    std::thread::scope(|scope| {
        for host in dead {
            scope.spawn(|| host.kill());
        }
    });

    for (service, before) in SERVICES.iter().zip(&before) {
        let changed = forecast["services"]
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry["service"] == *service);
        let expected = changed.map_or(before, |entry| &entry["after"]);
        wait_for_tasks(observer, service, |tasks| json!(tasks) == *expected);
    }
    check_machines(&site, &forecast["machines"], survivors, &spares);

    for volume in forecast["volumes"].as_array().unwrap() {
        if let Some(holder) = volume["copy"]["holder"].as_str() {
            site.raptor("plan --without").arg(holder).success().stdout_contains("no copy survives");
        }

        let recovery = observer
            .try_input(&["raptor", "volume", "recover", "--yes", &text(&volume["volume"])], b"");
        assert_eq!(recovery.status.success(), volume["copy"].is_object(), "{recovery:?}");
    }
}

fn random_app(random: &mut StdRng, members: usize) -> Value {
    let mut pinned = idle_service(1);
    pinned["x-machines"] = json!([format!("h{}", random.random_range(1..=members))]);
    let mut database = idle_service(1);
    database["volumes"] = json!(["data:data"]);

    let services =
        json!({"web": idle_service(random.random_range(1..=4)), "pinned": pinned, "db": database});
    json!({"services": services, "volumes": {"data": {}}})
}

fn check_machines(site: &Site, forecast: &Value, survivors: &[Container], spares: &[Container]) {
    let observer = &survivors[0];
    let created = forecast["created"].as_array().unwrap();
    wait_for_members(
        observer,
        &[vec!["adopted"; survivors.len()], vec!["pool"; created.len()]].concat(),
    );

    let rule = &json_on(observer, "plan").unwrap()["rules"][0];
    assert_eq!(rule["alive"] == rule["min"], forecast["blocked"] == json!([]), "{rule}");

    for spare in spares {
        let address = spare.address(&site.network);
        let Some(machine) = created.iter().find(|machine| machine["spare_host"] == address) else {
            assert_eq!(traces(spare), "");
            continue;
        };

        let request_id = spare.sh("readlink /var/lib/raptor-pool/claim | cut -d' ' -f2");
        let creator = survivors.iter().find(|host| machine["by"] == host.name).unwrap();
        creator
            .sh(&format!("grep -q 'Enter.*{}' /var/lib/raptor/agent/agent.log", request_id.trim()));
    }
}
