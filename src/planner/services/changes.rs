//! Describes what a new revision changes, for the user who deploys it.

use std::collections::BTreeSet;

use raptor_model::service::{Replicas, Runtime, UpdateOrder};
use raptor_model::{AppRecord, AppSpec, ImageReference, Name, ServiceName, ServiceSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::services::desired::service_targets;

/// The effect of a deploy on one service, as a line of the printed plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceChange {
    /// The name of the service in the Compose file.
    pub service: ServiceName,
    /// Whether the service is added, updated, kept or removed.
    pub change: ChangeKind,
    /// Short descriptions of the differences, such as `image a:1 -> a:2`.
    pub details: Vec<String>,
    /// The number of tasks after the update. Only [`changes_with_order`] takes `service scale` into
    /// account.
    pub replicas: u32,
}

/// How a service differs between the old and the new revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// Only the new revision has the service.
    Add,
    /// Both revisions have the service, with different definitions.
    Update,
    /// Both revisions define the service identically.
    Keep,
    /// Only the old revision has the service.
    Remove,
}

impl ChangeKind {
    /// Returns the character that precedes a service in the printed plan, such as `+` for an added
    /// service.
    pub fn mark(self) -> char {
        match self {
            Self::Add => '+',
            Self::Update => '~',
            Self::Keep => '=',
            Self::Remove => '-',
        }
    }
}

/// Compares two revisions service by service. `old` is `None` for an app's first deploy.
///
/// The result has the services of `new`, followed by the removed services.
pub fn changes(old: Option<&AppSpec>, new: &AppSpec) -> Vec<ServiceChange> {
    let mut changes = Vec::new();
    for (name, service) in &new.services {
        let (change, details) = match old.and_then(|old| old.services.get(name)) {
            None => (ChangeKind::Add, vec![describe_runtime(service)]),
            Some(old) if old == service => (ChangeKind::Keep, vec!["unchanged".to_owned()]),
            Some(old) => (ChangeKind::Update, differences(old, service)),
        };
        let replicas = replica_count(service.replicas);
        changes.push(ServiceChange { service: name.clone(), change, details, replicas });
    }

    for name in old.into_iter().flat_map(|old| old.services.keys()) {
        if !new.services.contains_key(name) {
            let details = vec!["removed; its volumes stay".to_owned()];
            changes.push(ServiceChange {
                service: name.clone(),
                change: ChangeKind::Remove,
                details,
                replicas: 0,
            });
        }
    }
    changes
}

/// Compares two revisions like [`changes`], and adds whether the old task stops before its
/// replacement starts.
///
/// The services in `jobs` get no such detail, because the planner does not replace their tasks.
pub fn changes_with_order(
    record: &AppRecord,
    old: Option<&AppSpec>,
    new: &AppSpec,
    jobs: &BTreeSet<ServiceName>,
) -> Vec<ServiceChange> {
    let planned = |spec: &AppSpec| service_targets(record, spec, &|_| String::new());
    let before = old.map_or_default(planned);
    let after = planned(new);
    let mut found = changes(old, new);

    // The number from `service scale` applies until the file names a number.
    for change in &mut found {
        if let Some(service) = new.services.get(&change.service)
            && service.replicas == Replicas::Unset
            && let Some(scaled) = record.scale.get(&change.service)
        {
            change.replicas = *scaled;
        }
    }

    for ServiceChange { service, change, details, .. } in &mut found {
        if *change != ChangeKind::Update || jobs.contains(service) {
            continue;
        }

        let name = service.as_str();
        let Some((target, spec)) = after.get(name).zip(new.services.get(name)) else { continue };
        if before.get(name).is_some_and(|old| old.fingerprint != target.fingerprint) {
            details.push(if target.is_stop_first {
                format!("old task stops first: {}", stop_first_reason(spec))
            } else {
                "new task first".to_owned()
            });
        }
    }
    found
}

fn replica_count(replicas: Replicas) -> u32 {
    match replicas {
        Replicas::Count(count) => count,
        Replicas::Unset | Replicas::Global => 1,
    }
}

/// Describes the image or the command line of a service. The command of a sealed (encrypted)
/// service is hidden.
fn describe_runtime(service: &ServiceSpec) -> String {
    match &service.runtime {
        Runtime::Docker { image, .. } => {
            format!("image {}", ImageReference::parse(image).short())
        }
        Runtime::Process => {
            let mut words = vec![service.plugin.as_ref().map_or("process", Name::as_str)];
            if service.sealed.is_none() {
                words.extend(service.command.iter().flatten().map(String::as_str));
            }
            words.join(" ")
        }
    }
}

fn differences(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut details = Vec::new();
    if let (Runtime::Docker { image: old, .. }, Runtime::Docker { image: new, .. }) =
        (&old.runtime, &new.runtime)
        && old != new
    {
        let [old, new] = [old, new].map(|image| ImageReference::parse(image).short());
        details.push(format!("image {old} -> {new}"));
    }

    // The values may be long or private, so only the names of the fields are shown.
    let to_value = |service: &ServiceSpec| serde_json::to_value(service).unwrap_or(Value::Null);
    let old_fields = to_value(old);
    let new_fields = to_value(new);
    let (Value::Object(old_fields), Value::Object(new_fields)) = (&old_fields, &new_fields) else {
        return details;
    };

    let mut hidden = vec!["runtime", "sealed"];
    // These fields change together with the image, which is already named.
    if !details.is_empty() {
        hidden.extend(["build", "other_images", "shadowed_digest"]);
    }

    let names: BTreeSet<&String> = old_fields.keys().chain(new_fields.keys()).collect();
    for name in names.into_iter().filter(|name| !hidden.contains(&name.as_str())) {
        if old_fields.get(name) == new_fields.get(name) {
            continue;
        }
        details.push(match name.as_str() {
            "environment" => {
                let keys = old.environment.keys().chain(new.environment.keys());
                let mut changed: Vec<&str> = keys
                    .filter(|key| old.environment.get(*key) != new.environment.get(*key))
                    .map(String::as_str)
                    .collect();
                changed.sort_unstable();
                changed.dedup();
                format!("environment {}", changed.join(" "))
            }
            "replicas" => format!(
                "replicas {} -> {}",
                replica_count(old.replicas),
                replica_count(new.replicas)
            ),
            "hash_key" => match &new.hash_key {
                Some(key) => format!("balance by the hash of {key}"),
                None => "balance by load".to_owned(),
            },
            name => name.replace('_', " "),
        });
    }
    details
}

/// Explains to the user why the old and the new task of a service cannot run side by side.
fn stop_first_reason(service: &ServiceSpec) -> &'static str {
    if service.update.order == Some(UpdateOrder::StopFirst) {
        "`update_config` requires it"
    } else if service.exclusive {
        "it is exclusive"
    } else if service.has_local_data() || !service.may_open_host_ports() {
        "both would write its data"
    } else if service.runtime == Runtime::Process {
        "both would need its port; use `$PORT` in its command to give each task its own port"
    } else {
        "both would need its port"
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::UnnamedVolume;
    use raptor_model::service::PullPolicy;

    use super::*;

    fn app(image: &str, names: &[&str]) -> AppSpec {
        let runtime = Runtime::Docker { image: image.to_owned(), pull: PullPolicy::Missing };
        let service = ServiceSpec { runtime, ..ServiceSpec::default() };
        let services = names.iter().map(|name| ((*name).into(), service.clone())).collect();
        AppSpec { services, ..AppSpec::default() }
    }

    #[test]
    fn every_service_of_both_revisions_is_named_with_its_change() {
        let mut old = app("a:1", &["db", "gone", "web"]);
        let mut new = app("a:1", &["db", "web", "x"]);
        let web = new.services.get_mut("web").unwrap();
        web.runtime = Runtime::Docker { image: "a:2".to_owned(), pull: PullPolicy::Missing };
        web.other_images.insert("arm64".to_owned(), "a:3".to_owned());
        web.environment.insert("TZ".to_owned(), "UTC".to_owned());
        old.services.get_mut("web").unwrap().replicas = Replicas::Count(2);
        let found = changes_with_order(&AppRecord::default(), Some(&old), &new, &BTreeSet::new());
        let marks: String = found.iter().map(|change| change.change.mark()).collect();
        assert_eq!(marks, "=~+-");
        let details = ["image a:1 -> a:2", "environment TZ", "replicas 2 -> 1", "new task first"];
        assert_eq!(found[1].details, details);
    }

    #[test]
    fn scaled_service_keeps_its_number_of_tasks_unless_the_file_names_one() {
        let old = app("a:1", &["api", "web"]);
        let mut new = app("a:2", &["api", "web"]);
        new.services.get_mut("api").unwrap().replicas = Replicas::Count(2);
        let scale = [("api".into(), 5), ("web".into(), 3)].into();
        let record = AppRecord { scale, ..AppRecord::default() };

        let found = changes_with_order(&record, Some(&old), &new, &BTreeSet::new());
        let replicas: Vec<u32> = found.iter().map(|change| change.replicas).collect();
        assert_eq!(replicas, [2, 3]);
    }

    #[test]
    fn order_is_that_of_the_planner() {
        let old = app("a:1", &["db"]);
        let mut record = AppRecord::default();
        let volume = UnnamedVolume { service: "db".into(), slot: 1, target: "/d".to_owned() };
        record.ownership.unnamed_volumes.insert("v".to_owned(), volume);
        let details = |new: &AppSpec| {
            changes_with_order(&record, Some(&old), new, &BTreeSet::new()).remove(0).details
        };
        assert_eq!(
            details(&app("a:2", &["db"]))[1],
            "old task stops first: both would write its data"
        );
        let mut scaled = old.clone();
        scaled.services.get_mut("db").unwrap().replicas = Replicas::Count(2);
        assert_eq!(details(&scaled), ["replicas 1 -> 2"]);
    }
}
