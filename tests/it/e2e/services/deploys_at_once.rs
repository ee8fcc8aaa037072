//! Tests two operators who deploy the same app at the same time.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::e2e::services::{LIMIT, Shop};
use crate::e2e::text;
use crate::support::run::{Invocation, Running};
use crate::support::wait::wait_until;

const ROUNDS: usize = 20;

/// Returns a Compose file with three services, whose environment variable `WORD` identifies the
/// deploy. The services become ready when the file `gate` exists.
fn compose_file(word: &str, gate: &Path) -> String {
    let gate = gate.display();
    let service = |name: &str| {
        format!(
            "  {name}:
    provider: {{type: process, options: {{command: sleep 1000}}}}
    environment: {{WORD: {word}, RAPTOR_TEST_SANDBOX: '${{RAPTOR_TEST_SANDBOX}}'}}
    healthcheck: {{test: [CMD, test, -e, '{gate}'], interval: 100ms, retries: 1000}}
    stop_grace_period: 0s
    deploy: {{update_config: {{monitor: 0s}}}}
"
        )
    };
    format!("name: shop\nservices:\n{}", ["web", "api", "jobs"].map(service).concat())
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn one_of_two_concurrent_deploys_wins_completely() {
    let shop = Shop::new(2);
    let members = ["local-1", "local-2"];
    for round in 0..ROUNDS {
        let gate = shop.sandbox.path().join(format!("gate-{round}"));
        let deploys = members.map(|member| {
            let name = format!("{member}.yaml");
            shop.write(&name, &compose_file(&format!("{member}-{round}"), &gate));
            let path = shop.sandbox.path().join("shop").join(name);
            shop.sandbox.raptor_at(member, ["deploy", "-o", "json"]).arg(path)
        });
        let mut deploys = deploys.map(Invocation::start);
        // Without the gate, one deploy could finish before the other begins.
        wait_until(LIMIT, "the end of one deploy", || {
            if deploys.iter_mut().all(Running::is_running) { Err("both run") } else { Ok(()) }
        });
        std::fs::write(&gate, "").unwrap();
        let done = deploys.map(|deploy| deploy.finish(LIMIT));
        let results = done.each_ref().map(|run| run.stdout_json());
        let loser = results.iter().position(|result| result["result"] == "superseded");
        let loser = loser.unwrap_or_else(|| panic!("{round}: nobody was superseded: {results:?}"));
        let message = text(&results[loser]["error"]["message"]);
        assert!(message.contains(" of tester@"), "{message}");
        assert_eq!(results[1 - loser]["result"], "deployed", "{round}: {results:?}");
        assert_eq!((done[loser].code(), done[1 - loser].code()), (1, 0));

        let winner = results[1 - loser]["revision"].clone();
        wait_until(LIMIT, "only the winner's tasks", || {
            let rows = shop.sandbox.raptor(["services", "-o", "json"]).success().stdout_json();
            let tasks = rows.as_array().unwrap().iter().filter_map(|row| row["tasks"].as_array());
            let tasks: Vec<&Value> = tasks.flatten().collect();
            let revisions: BTreeSet<String> =
                tasks.iter().map(|task| text(&task["revision"])).collect();
            let is_only_winner =
                revisions.len() == 1 && revisions.contains(winner.as_str().unwrap());
            if tasks.len() == 3 && is_only_winner { Ok(()) } else { Err(rows.to_string()) }
        });
    }
}
