//! Tests the view that the controllers of a running agent see, and how much parsing a write causes.

use std::collections::BTreeSet;

use raptor_api::request::GetDocument;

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

/// The test takes the place of the event loop, so no timer can make up for a missed update.
#[tokio::test]
async fn service_appears_in_the_view_and_in_dns_exactly_when_it_is_on_disk() {
    let machine = Machine::new("a", true);
    let mut agent =
        start(Arc::new(SystemHost), machine.home(), AgentSettings::default()).await.unwrap();

    let value = json!({"desired": "first", "nodes": {"web": [machine.node]}});
    let changes = vec![FieldChange::Set { path: "apps.shop".parse().unwrap(), value }];
    let (reply, _response) = tokio::sync::oneshot::channel();
    agent.core.handle_command(Command::Write(WriteRequest { note: String::new(), changes }, reply));
    assert!(agent.context.cluster().apps().is_empty());
    assert!(!agent.core.has_dns_name("shop", "web"));

    agent.core.handle_storage_result(agent.sources.stored.recv().await.unwrap());
    assert!(agent.context.cluster().apps().contains_key("shop"));
    assert!(agent.core.has_dns_name("shop", "web"));
}

#[tokio::test]
async fn request_for_sections_returns_only_those_sections() {
    let machine = lone_member().await;
    machine.set("config.user.note", 1).await.unwrap();
    let agent = machine.context.as_ref().unwrap();

    let sections = Some("config,unknown,a\"b".to_owned());
    let part = agent.api().call(machine.node, &GetDocument { sections }).await;
    assert_eq!(part.unwrap(), json!({"config": machine.document().await["config"]}).into());
}
