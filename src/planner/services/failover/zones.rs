//! Finds the zones whose loss would stop an app in spite of its automatic failover.

use std::collections::BTreeMap;

use raptor_model::display::abridged_list;
use raptor_model::{AppName, AppRecord, Labels, NodeId, Problem, Subject};

use crate::problems::volumes::VolumeCondition;
use crate::services::plan::ZONE_LABEL;
use crate::services::replication::volume_groups;

/// The most volume names that one warning lists.
const NAMES_MAX: usize = 3;

/// Returns a warning for each group of volumes of which one zone has at least two of the owner, the
/// standby and the witness. `labels` are those of all members. A cluster that is all in one zone gets
/// no warning.
pub fn assess_zones(
    app: &AppName,
    record: &AppRecord,
    labels: &BTreeMap<NodeId, &Labels>,
) -> Vec<Problem> {
    let zone_of = |node: NodeId| labels.get(&node)?.get(ZONE_LABEL);
    let mut warnings = Vec::new();
    for group in volume_groups(app, record) {
        let Some(grantors) = record.ownership.grantors.get(&group.owner) else { continue };
        let parties = [
            ("the owner", zone_of(group.owner)),
            ("the standby", zone_of(grantors.standby)),
            ("the witness", grantors.witness.member().and_then(zone_of)),
        ];
        let parties_in = |zone| -> Vec<&str> {
            parties.iter().filter(|party| party.1 == Some(zone)).map(|party| party.0).collect()
        };

        let mut zones = parties.iter().filter_map(|party| party.1);
        let Some(zone) = zones.find(|zone| parties_in(*zone).len() >= 2) else { continue };
        if labels.keys().all(|node| zone_of(*node) == Some(zone)) {
            continue;
        }

        let names = || group.volumes.iter().map(|volume| &volume.name);
        let condition = VolumeCondition::ZoneStopsApp {
            volumes: &abridged_list(names(), NAMES_MAX),
            zone,
            parties: &parties_in(zone),
            has_standby_elsewhere: parties[0].1 != parties[1].1,
        };
        warnings.push(condition.about(names().map(Subject::volume)));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::lease::{BucketId, Grantor};
    use serde_json::json;

    use super::*;

    fn node(number: u64) -> NodeId {
        key(number).node_id()
    }

    /// Returns the warnings if member 1 is the owner, member 2 the standby, and the members are in
    /// `zones`. An empty zone stands for no label.
    fn warnings(witness: Grantor, zones: &[&str]) -> Vec<String> {
        let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
        let spec =
            json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
        let record = json!({
            "desired": "a", "revisions": {"a": spec.to_string()}, "volumes": {"shop_db": node(1)},
        });
        let mut record = AppRecord::read(&record.to_string());
        record.ownership.grantors.insert(node(1), (node(2), witness).into());

        let label = |zone: &&str| (!zone.is_empty()).then(|| ("zone".into(), (*zone).into()));
        let labels: Vec<Labels> =
            zones.iter().map(|zone| label(zone).into_iter().collect()).collect();
        let labels = (1..).map(node).zip(&labels).collect();
        let warnings = assess_zones(&"shop".into(), &record, &labels);
        warnings.into_iter().map(|warning| warning.message).collect()
    }

    #[test]
    fn zone_with_two_of_the_three_parties_is_reported() {
        let member = Grantor::Member(node(3));
        let bucket = Grantor::Bucket(BucketId::of_target("s3://b").unwrap());
        let message = |parties| {
            [format!(
                "shop_db: the loss of the zone home would stop the app, because it has {parties}"
            )]
        };

        assert_eq!(warnings(member, &["", "home", "home"]), message("the standby and the witness"));
        assert_eq!(
            warnings(member, &["home", "far", "home"]),
            message("the owner and the witness")
        );
        assert_eq!(
            warnings(bucket, &["home", "home", "far"]),
            message("the owner and the standby")
        );
        for (witness, zones) in [
            (bucket, ["home", "far", "home"]),
            (member, ["home", "far", "office"]),
            (member, ["home", "home", "home"]),
            (member, ["", "", ""]),
        ] {
            assert_eq!(warnings(witness, &zones), [""; 0], "{zones:?}");
        }
    }
}
