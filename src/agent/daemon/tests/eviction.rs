//! Evictions of members that are unreachable, or that have data.

use raptor_api::request::{DeliverEviction, Evict};
use raptor_api::snapshots::{GetDataRejection, RejectData};
use raptor_model::{RequestId, Timestamp};
use raptor_planner::services::restore::{RestoreMode, RestoreSnapshots};

use super::*;

/// Crashes and evicts `away`. Restarting `evictor` cuts short the grace period, during which `away`
/// could still learn of its eviction from the document.
async fn evict_while_away(evictor: &mut Machine, away: &mut Machine) {
    away.set("config.is_synced", true).await.unwrap();
    away.crash().await;
    let node = away.node.to_string();
    evictor.handle().ask(|reply| Command::Evict(node, reply)).await.unwrap();
    evictor.crash().await;
    evictor.start().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_was_evicted_while_away_learns_only_that_and_can_rejoin() {
    let mut machines = cluster(2).await;
    let [first, away] = &mut machines[..] else { unreachable!() };
    evict_while_away(first, away).await;
    first.set("config.later", true).await.unwrap();

    away.start().await;
    assert!(matches!(away.ended().await, Err(AgentFailure::Evicted(_))));
    let again = start(Arc::new(SystemHost), away.home(), AgentSettings::default()).await;
    assert!(matches!(again.err(), Some(AgentFailure::Evicted(_))));

    let (key, file) = initialise::load_key_and_machine_file(&away.home()).unwrap();
    let document = open_document(&away.home(), &file.genesis.unwrap(), &key).unwrap().document;
    assert!(document.get(&"config.later".parse().unwrap()).is_none());

    away.join_through(first, "again").await;
    away.start().await;
    until("it is back", async || first.alive().await == 2 && away.alive().await == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_reaches_only_a_worker_learns_of_its_eviction() {
    let mut first = cluster(1).await.remove(0);
    let mut worker = Machine::new("worker", false);
    worker.join_as(Role::Worker, &first, "worker").await.unwrap();
    worker.start().await;
    until("the worker is alive", async || first.alive().await == 2).await;

    let mut away = Machine::new("away", false);
    away.join_through(&first, "away").await;
    away.start().await;
    until("it has the document", async || away.alive().await == 3).await;
    until("it has saved the address of the worker", async || {
        let peers = storage::load_peers(&away.home());
        peers.iter().any(|peer| peer.id == worker.node && !peer.endpoints.is_empty())
    })
    .await;

    evict_while_away(&mut first, &mut away).await;
    let node = away.node.to_string();
    until("the worker knows", async || {
        worker.document().await["members"][&node]["evicted"] == true
    })
    .await;
    first.crash().await;
    worker.crash().await;
    worker.start().await;

    away.start().await;
    assert!(matches!(away.ended().await, Err(AgentFailure::Evicted(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_evicts_the_owner_of_a_volume_only_by_force() {
    let machines = cluster(2).await;
    let node = machines[1].node;
    let generation = json!({"epoch": 0, "owner": node, "origin": {"kind": "unrelated"}});
    machines[0].set("volumes.shop.histories.shop_db.generations.first", generation).await.unwrap();
    let client = machines[0].serve();
    let evict = |force| {
        client.send_eviction(Evict { node: node.to_string(), force, destroys_machine: false })
    };

    for response in [evict(false).await, client.call(&RejectData { node }).await] {
        let error = AgentError::from(response.unwrap_err());
        assert!(matches!(&error, AgentError::Conflict(why) if why.contains("shop_db")), "{error}");
    }
    evict(true).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_refuse_data_before_a_rule_evicts_their_host() {
    let machines = cluster(3).await;
    let [first, host, guest] = &machines[..] else { unreachable!() };
    let clients: Vec<_> = machines.iter().map(Machine::serve).collect();
    for (number, node, guests) in [(1, guest.node, Vec::new()), (2, host.node, vec![guest.node])] {
        let record = json!({
            "name": format!("machine-{number}"), "compute_type": "docker", "server_type": "bare",
            "created_at": Timestamp::default(), "node": node, "guests": guests,
        });
        first
            .set(&format!("machines.{}", RequestId::from_bytes([number; 10])), record)
            .await
            .unwrap();
    }

    let request = Evict { node: host.node.to_string(), force: false, destroys_machine: true };
    // Whether the eviction succeeds depends on the volumes in this host's Docker, but the guest's
    // rejection does not.
    drop(clients[0].send_eviction(request).await);

    assert!(clients[2].call(&GetDataRejection).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_becomes_unreachable_is_not_destroyed_without_a_disk_check() {
    let mut machines = cluster(2).await;
    machines[1].crash().await;
    until("it is unreachable", async || machines[0].alive().await == 1).await;

    let request =
        Evict { node: machines[1].node.to_string(), force: false, destroys_machine: true };
    let error = machines[0].serve().send_eviction(request).await.unwrap_err();

    assert!(error.to_string().contains("unknown data"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_is_being_removed_takes_over_no_volume() {
    let machines = cluster(2).await;
    let node = machines[1].node;
    let _socket = machines[1].serve();
    let client = machines[0].serve();
    client.call(&RejectData { node }).await.unwrap();

    let handover = RestoreSnapshots {
        node,
        app: "shop".into(),
        volumes: Vec::new(),
        mode: RestoreMode::BecomeOwner,
        from: None,
    };
    let error = client.call(&handover).await.unwrap_err();
    assert!(error.to_string().contains("is being removed"), "{error}");

    assert!(!client.call(&GetDataRejection).await.unwrap());
    client.call(&RejectData { node: machines[0].node }).await.unwrap();
    assert!(client.call(&GetDataRejection).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_reaches_nobody_accepts_only_a_signed_proof_of_its_eviction() {
    let mut machines = cluster(2).await;
    let [first, away] = &mut machines[..] else { unreachable!() };
    evict_while_away(first, away).await;
    let record = first.document().await["members"][away.node.to_string()].clone();
    first.crash().await;
    away.start().await;

    let proof: DeliverEviction = serde_json::from_value(record).unwrap();
    let unsigned = DeliverEviction { added_at: proof.added_at, eviction_proof: Value::Null };
    assert!(!away.handle().ask(|reply| Command::DeliverEviction(unsigned, reply)).await.unwrap());
    assert!(away.handle().ask(|reply| Command::DeliverEviction(proof, reply)).await.unwrap());
    assert!(matches!(away.ended().await, Err(AgentFailure::Evicted(_))));
}
