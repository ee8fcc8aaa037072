//! What the controllers of a running agent see, and what a write costs them.

use std::collections::BTreeSet;

use super::*;

async fn lone_member() -> Machine {
    let mut machine = Machine::new("a", true);
    machine.start().await;
    machine
}

async fn parsed_records(agent: &AgentContext) -> f64 {
    let families = agent.metrics().await.unwrap();
    let name = "raptor_document_records_parsed_total";
    families.iter().find(|family| family.name == name).unwrap().samples[0].value
}

#[tokio::test]
async fn write_returns_only_when_the_view_has_it() {
    let machine = lone_member().await;
    let cluster = machine.context.as_ref().unwrap().cluster();

    machine.set(&format!("drained.{}", machine.node), true).await.unwrap();
    assert_eq!(cluster.document().drained, BTreeSet::from([machine.node]));
}

#[tokio::test]
#[allow(clippy::float_cmp, reason = "the metric is a small whole number")]
async fn write_parses_only_its_own_record() {
    let machine = lone_member().await;
    let agent = machine.context.as_ref().unwrap();
    let hosts: Value = (0..300).map(|number| (format!("host{number}"), json!(["key"]))).collect();
    machine.set("host_keys", hosts).await.unwrap();
    let before = parsed_records(agent).await;
    let document = agent.cluster().document();

    machine.set("config.user.note", 1).await.unwrap();
    assert_eq!(parsed_records(agent).await, before);
    assert_eq!(agent.cluster().document(), document, "no controller may wake up");

    machine.set("host_keys.host7", json!(["another key"])).await.unwrap();
    assert_eq!(parsed_records(agent).await, before + 1.0);
}
