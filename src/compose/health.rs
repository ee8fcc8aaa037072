//! `healthcheck`.

use raptor_model::service::{HealthTest, Healthcheck};

use crate::fields::Notes;
use crate::node::{Node, Value};

pub(super) fn read(node: &Node, notes: &mut Notes) -> Healthcheck {
    let known =
        ["disable", "interval", "retries", "start_interval", "start_period", "test", "timeout"];
    let Some(map) = notes.section(node, &known) else { return Healthcheck::default() };
    let mut duration = |key: &str| map.get(key).and_then(|node| notes.duration_ms(node));
    let mut healthcheck = Healthcheck {
        interval_ms: duration("interval"),
        timeout_ms: duration("timeout"),
        start_period_ms: duration("start_period"),
        start_interval_ms: duration("start_interval"),
        retries: None,
        test: HealthTest::Default,
    };
    healthcheck.retries = map.get("retries").and_then(|node| notes.number(node));
    if let Some(node) = map.get("test") {
        healthcheck.test = test(node, notes);
    }
    if map.get("disable").and_then(|node| notes.flag(node)) == Some(true) {
        healthcheck.test = HealthTest::Disabled;
    }
    healthcheck
}

fn test(node: &Node, notes: &mut Notes) -> HealthTest {
    if !matches!(node.value, Value::List(_)) {
        return notes.text(node).map_or(HealthTest::Default, HealthTest::Shell);
    }
    let mut words = notes.strings(node).into_iter();
    match words.next().as_deref() {
        None => HealthTest::Default,
        Some("NONE") => HealthTest::Disabled,
        Some("CMD") => HealthTest::Command(words.collect()),
        Some("CMD-SHELL") => HealthTest::Shell(words.next().unwrap_or_default()),
        Some(_) => {
            let advice = "Begin the list with CMD or CMD-SHELL, or write one text";
            notes.refuse(node.place, "`test` begins with an unknown word", advice);
            HealthTest::Default
        }
    }
}
