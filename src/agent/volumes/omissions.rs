//! Combines what the snapshots for an app's standbys have left out into one report.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::snapshot::{OmissionReason, OwnerReplicationReport};
use raptor_model::{NodeId, Timestamp};

/// How long a standby that had no space for a volume is remembered as too small. Without this
/// memory, two small members would take turns as the standby.
const TOO_SMALL_FOR: Duration = Duration::from_secs(6 * 3600);

/// The volumes that the last snapshot for each standby has left out, keyed by standby and then by
/// volume name.
#[derive(Default)]
pub(crate) struct Omissions(BTreeMap<NodeId, BTreeMap<String, OmissionReason>>);

impl Omissions {
    /// Records which volumes the latest snapshot for `standby` has `left_out`, and updates
    /// `report`. A volume stays in `report` as long as any present standby lacks it.
    pub(crate) fn record(
        &mut self,
        report: &mut OwnerReplicationReport,
        standby: NodeId,
        left_out: BTreeMap<String, OmissionReason>,
        now: Timestamp,
    ) {
        report.too_small.retain(|node, at| *node != standby && now.since(*at) < TOO_SMALL_FOR);
        if left_out.values().any(|reason| matches!(reason, OmissionReason::DoesNotFit { .. })) {
            report.too_small.insert(standby, now);
        }

        // Only the lack of space differs between standbys. For the rest, the latest snapshot is
        // right.
        self.0.retain(|node, _| report.since.contains_key(node));
        for earlier in self.0.values_mut() {
            earlier.retain(|_, reason| matches!(reason, OmissionReason::DoesNotFit { .. }));
        }
        self.0.insert(standby, left_out);
        report.left_out = self.0.values().flat_map(Clone::clone).collect();
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn small_standby_is_reported_until_it_is_replaced_and_remembered_afterwards() {
        let small = key(1).node_id();
        let large = key(2).node_id();
        let now = Timestamp::from_millis(1);
        let mut report = OwnerReplicationReport {
            since: [(small, now), (large, now)].into(),
            ..OwnerReplicationReport::default()
        };
        let mut omissions = Omissions::default();

        let reason = OmissionReason::DoesNotFit { needed_bytes: 2, free_bytes: 1 };
        omissions.record(&mut report, small, [("media".to_owned(), reason)].into(), now);
        omissions.record(&mut report, large, BTreeMap::new(), now);
        assert!(report.left_out.contains_key("media"));

        report.since.remove(&small);
        omissions.record(&mut report, large, BTreeMap::new(), now);
        assert!(report.left_out.is_empty());
        assert_eq!(report.too_small, [(small, now)].into());
    }
}
