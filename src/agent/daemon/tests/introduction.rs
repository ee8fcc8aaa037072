//! Members that return after all members that they knew have gone.

use super::*;

/// Adds a member through `admitter`, and waits until that member has the document.
async fn successor_of(admitter: &Machine, name: &str, role: Role) -> Machine {
    let mut successor = Machine::new(name, false);
    successor.join_as(role, admitter, name).await.unwrap();
    successor.start().await;
    until("the successor has the document", async || successor.alive().await == 2).await;
    successor
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_member_finds_a_successor_of_a_successor() {
    for role in [Role::Full, Role::Worker] {
        let mut machines = cluster(2).await;
        let [away, admitter] = &mut machines[..] else { unreachable!() };
        away.crash().await;

        let mut second = successor_of(admitter, "second", Role::Full).await;
        admitter.crash().await;
        until("the admitter counts as dead", async || second.alive().await == 1).await;
        second.set("config.later", true).await.unwrap();
        let third = successor_of(&second, "third", role).await;
        second.crash().await;

        away.start().await;
        until("it has the later change", async || away.document().await["config"]["later"] == true)
            .await;
        until("they see each other", async || away.alive().await == 2 && third.alive().await == 2)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successors_find_a_member_whose_address_only_their_admitter_had_saved() {
    let mut machines = cluster(2).await;
    let [away, admitter] = &mut machines[..] else { unreachable!() };
    away.crash().await;
    // The document has no address of the founder, and a restart loses the gossip about it.
    admitter.crash().await;
    admitter.start().await;

    let mut second = successor_of(admitter, "second", Role::Full).await;
    admitter.crash().await;
    until("the admitter counts as dead", async || second.alive().await == 1).await;
    let third = successor_of(&second, "third", Role::Full).await;
    second.crash().await;

    away.start().await;
    until("they see each other", async || away.alive().await == 2 && third.alive().await == 2)
        .await;
}
