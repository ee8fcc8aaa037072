//! Reads the members' `DOCKER-USER` rules from the document.
//!
//! A *former* member has left the cluster, or belonged to a cluster from whose backup this one was
//! restored. Its rules still restrict the ports of the services that ran on it.

use std::collections::BTreeSet;

use raptor_model::exposure::Scope;
use raptor_model::sections::{FORMER_PORT_RULES_SECTION, MEMBERS_SECTION};
use raptor_model::service::PublishedPort;
use raptor_model::{
    AppRecords, ClusterRecords, FieldChange, FieldPath, MemberRecord, Name, Problem,
};
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::docker_user::{PortRules, is_meant_for_all_members};
use crate::fields::{FILTERED_SERVICES_KEY, PORT_RULES_KEY};
use crate::problems::apps::AppCondition;
use crate::services::deploy::running_spec;

/// The sections of the document that [`former_rules`] reads.
pub const SECTIONS: [&str; 2] = [MEMBERS_SECTION, FORMER_PORT_RULES_SECTION];

/// What a member's record says about the `DOCKER-USER` rules of its host. The record outlives the
/// member, so a port stays closed when its service moves away from a dead machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordedRules {
    /// The rules, in a form that any member can evaluate.
    pub rules: PortRules,
    /// The services that have run on the member while it had rules, as `APP/SERVICE`.
    pub services: BTreeSet<String>,
}

impl RecordedRules {
    /// Reads the rules of a current member. Rules that cannot be parsed close every port.
    pub fn of(member: &MemberRecord) -> Self {
        Self::from_fields(&member.rest)
    }

    fn from_fields(record: &Map<String, Value>) -> Self {
        let mut recorded = Self::default();
        if let Some(rules) = record.get(PORT_RULES_KEY) {
            recorded.rules =
                PortRules::deserialize(rules).unwrap_or_else(|_| PortRules::unreadable());
        }
        if let Some(services) = record.get(FILTERED_SERVICES_KEY)
            && let Ok(services) = BTreeSet::deserialize(services)
        {
            recorded.services = services;
        }
        recorded
    }
}

/// The rules of one former member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerRules {
    /// The record that contains the rules.
    path: FieldPath,
    name: Name,
    /// The rules, and the services to which they apply.
    pub recorded: RecordedRules,
}

/// Returns the records in a `section` of `document` whose rules apply to a service, each with the
/// id of its member.
fn records_with_rules<'a>(
    document: &'a ClusterRecords,
    section: &str,
) -> impl Iterator<Item = (&'a String, &'a Value, RecordedRules)> + use<'a> {
    document.raw()[section].as_object().into_iter().flatten().filter_map(|(node, record)| {
        let recorded = RecordedRules::from_fields(record.as_object()?);
        let is_in_effect = !recorded.rules.is_empty() && !recorded.services.is_empty();
        is_in_effect.then_some((node, record, recorded))
    })
}

/// Returns the rules of all former members in `document`, which must contain [`SECTIONS`].
pub fn former_rules(document: &ClusterRecords) -> Vec<FormerRules> {
    let mut found = Vec::new();
    for section in SECTIONS {
        for (node, record, recorded) in records_with_rules(document, section) {
            let has_left = record["evicted"] == true || record["stolen"] == true;
            if has_left || section == FORMER_PORT_RULES_SECTION {
                let name = Name::from_hostname(record["name"].as_str().unwrap_or(node));
                let path = FieldPath::root().join(section).join(node);
                found.push(FormerRules { path, name, recorded });
            }
        }
    }
    found
}

/// Returns the changes that keep the rules of all members in the backed-up `document` in effect in a
/// new cluster, which has none of those members.
pub fn restore_changes(document: &ClusterRecords) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for section in SECTIONS {
        for (node, record, _) in records_with_rules(document, section) {
            let path = FieldPath::root().join(FORMER_PORT_RULES_SECTION).join(node);
            let value = json!({
                "name": record["name"],
                PORT_RULES_KEY: record[PORT_RULES_KEY],
                FILTERED_SERVICES_KEY: record[FILTERED_SERVICES_KEY],
            });
            changes.push(FieldChange::Set { path, value });
        }
    }
    changes
}

/// Returns the changes after which the rules of the `former` members no longer apply to `app`.
pub(crate) fn release_changes(former: &[FormerRules], app: &str) -> Vec<FieldChange> {
    let prefix = format!("{app}/");
    let mut changes = Vec::new();
    for FormerRules { path, recorded, .. } in former {
        let mut services = recorded.services.clone();
        services.retain(|service| !service.starts_with(&prefix));
        if services != recorded.services {
            let path = path.join(FILTERED_SERVICES_KEY);
            changes.push(FieldChange::Set { path, value: json!(services) });
        }
    }
    changes
}

/// Returns a warning for each app whose ports the rules of a former member restrict. No host shows
/// those rules any more.
pub fn warnings(former: &[FormerRules], apps: &AppRecords) -> Vec<Problem> {
    let mut warnings = Vec::new();
    for FormerRules { name, recorded, .. } in former {
        let is_restricted = |port: &PublishedPort| {
            let is_loopback = port.limits.scope == Some(Scope::Loopback)
                || port.host_ip.is_some_and(|address| address.is_loopback());
            !is_loopback
                && !is_meant_for_all_members(port)
                && !recorded.rules.judge(port).rejected.is_empty()
        };

        for (app, record) in apps {
            let mut services = BTreeSet::new();
            for (service, spec) in running_spec(record).into_iter().flat_map(|spec| &spec.services)
            {
                let full_name = format!("{app}/{service}");
                if recorded.services.contains(&full_name) && spec.ports.iter().any(is_restricted) {
                    services.insert(full_name);
                }
            }
            if !services.is_empty() {
                warnings.push(
                    AppCondition::FormerRulesApply { member: name, services: &services }.of(app),
                );
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, is_evicted: bool) -> Value {
        json!({
            "name": name,
            "evicted": is_evicted,
            PORT_RULES_KEY: PortRules::unreadable(),
            FILTERED_SERVICES_KEY: ["shop/web", "shopping/web"],
        })
    }

    fn describe(changes: &[FieldChange]) -> Vec<String> {
        changes.iter().map(|change| change.path().to_string()).collect()
    }

    #[test]
    fn rules_of_all_members_survive_each_restore() {
        let document = json!({
            "members": {"a": member("a", false), "b": member("b", true), "c": {"name": "c"}},
            "former_port_rules": {"d": member("d", false)},
        });

        let expected = ["a", "b", "d"].map(|node| format!("former_port_rules.{node}"));
        assert_eq!(describe(&restore_changes(&document.clone().into())), expected);
    }

    #[test]
    fn release_spares_other_apps_and_the_rules_of_current_members() {
        let document = json!({"members": {"a": member("a", false), "b": member("b", true)}});

        let changes = release_changes(&former_rules(&document.clone().into()), "shop");

        assert_eq!(describe(&changes), ["members.b.filtered_services"]);
        let FieldChange::Set { value, .. } = &changes[0] else { panic!() };
        assert_eq!(*value, json!(["shopping/web"]));
        assert_eq!(release_changes(&former_rules(&document.clone().into()), "blog"), []);
    }
}
