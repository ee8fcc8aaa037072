//! `x-raptor`: what Compose has no key for.

use raptor_model::ServiceSpec;
use raptor_model::service::{HealthTest, Schedule, VolumeSpec};

use crate::fields::Notes;
use crate::node::{Map, Node};

/// `x-raptor: {schedule: "0 3 * * *", overlap: false, exclusive: true, health: "http:/up"}` at a service.
pub(super) fn read_service(service: &Map, spec: &mut ServiceSpec, notes: &mut Notes) {
    for (key, advice) in [("x-caddy", "Use `x-ports`"), ("x-pre_deploy", "Use `pre_start`")] {
        if let Some(node) = service.get(key) {
            notes.warn(node.place, format!("`{key}` is ignored"), advice);
        }
    }
    let known = ["exclusive", "health", "overlap", "schedule"];
    let Some(map) = service.get("x-raptor").and_then(|node| notes.section(node, &known)) else {
        return;
    };
    let mut flag = |key: &str| map.get(key).and_then(|node| notes.flag(node)).unwrap_or(false);
    let overlap = flag("overlap");
    spec.exclusive = flag("exclusive");
    if let Some(node) = map.get("schedule") {
        let cron = notes.text(node).unwrap_or_default();
        if cron.split_whitespace().count() != 5 {
            let advice = "Write minute, hour, day, month and weekday, such as \"0 3 * * *\" (UTC)";
            notes.refuse(node.place, format!("{cron:?} is not a schedule"), advice);
        }
        spec.schedule = Some(Schedule { cron, overlap });
    }
    if let Some(node) = map.get("health") {
        match node.text().and_then(|text| text.strip_prefix("http:")) {
            Some(path) if path.starts_with('/') => {
                spec.healthcheck.test = HealthTest::Http(path.to_owned());
            }
            _ => notes.refuse(node.place, "expected `health: \"http:/PATH\"`", ""),
        }
    }
}

/// `x-raptor: {copies: 1, every: 5m}` at a volume.
pub(super) fn read_volume(map: &Map, volume: &mut VolumeSpec, notes: &mut Notes) {
    let Some(map) =
        map.get("x-raptor").and_then(|node: &Node| notes.section(node, &["copies", "every"]))
    else {
        return;
    };
    volume.copies = map.get("copies").and_then(|node| notes.number(node)).unwrap_or(0);
    volume.copy_interval_ms = map.get("every").and_then(|node| notes.duration_ms(node));
}
