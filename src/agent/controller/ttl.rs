//! Remaining lifetimes of machines with a time to live. A wrong clock, of the member that requested a
//! machine or of this one, must not destroy a machine early.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::{MachineRecords, Moment, RequestId, Timestamp};

/// Clocks that differ by less than this count as equal.
const TOLERATED: Duration = Duration::from_secs(60);

/// When this member first saw the requests of machines with a time to live, by its monotonic clock.
#[derive(Debug, Default)]
pub(super) struct TtlTracker(BTreeMap<RequestId, Moment>);

impl TtlTracker {
    /// The remaining lifetime of each machine with a time to live, at `now`, when the wall clock shows
    /// `wall`. A lifetime starts when this member sees the request. If the machine existed before that,
    /// only the wall clock can tell.
    pub(super) fn time_left(
        &mut self,
        now: Moment,
        wall: Timestamp,
        machines: &MachineRecords,
    ) -> BTreeMap<RequestId, Duration> {
        self.0.retain(|request_id, _| machines.contains_key(request_id));
        let mut left = BTreeMap::new();
        for (request_id, record) in machines {
            let Some(end) = record.lifecycle.expires_at else { continue };
            if record.node.is_none() && record.is_meant_to_join() {
                self.0.entry(*request_id).or_insert(now);
            }
            let rest = match self.0.get(request_id) {
                Some(begun) => end.since(record.created_at).saturating_sub(now.since(*begun)),
                None => end.since(wall),
            };
            left.insert(*request_id, rest);
        }
        left
    }
}

/// The clock that decides whether a machine has expired: the median of this machine's clock, `own`, and those
/// of its `neighbours`. Of two different clocks the earlier one counts, because a machine that runs too long
/// does less harm than one that is destroyed early. [`raptor_store::document::agreed`] trusts the own clock instead.
pub(super) fn clock_for_expiry(own: Timestamp, mut neighbours: Vec<Timestamp>) -> Timestamp {
    neighbours.push(own);
    neighbours.sort_unstable();
    let middle = neighbours.get((neighbours.len() - 1) / 2).copied().unwrap_or(own);
    let is_near = own.since(middle).max(middle.since(own)) <= TOLERATED;
    if is_near { own } else { middle }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn at(hours: u32) -> Timestamp {
        Timestamp::from_millis(1_795_246_200_000).after(HOUR * hours)
    }

    /// A machine that lives two hours, requested at the hour `made` by the clock of who did.
    fn machines(made: u32, is_there: bool) -> MachineRecords {
        let record = json!({
            "name": "web-1", "compute_type": "local", "server_type": "headless",
            "created_at": at(made), "expires_at": at(made + 2),
            "node": is_there.then(|| key(1).node_id()),
        });
        [(RequestId::from_bytes([1; 10]), serde_json::from_value(record).unwrap())].into()
    }

    fn left(tracker: &mut TtlTracker, now: u32, wall: u32, machines: &MachineRecords) -> Duration {
        let left = tracker.time_left(Moment::at(HOUR * now), at(wall), machines);
        left.into_values().next().unwrap()
    }

    #[test]
    fn wrong_clocks_do_not_change_the_lifetime_of_an_observed_machine() {
        for (made, wall) in [(10, 10), (3, 10), (10, 3), (20, 10)] {
            let mut tracker = TtlTracker::default();
            assert_eq!(left(&mut tracker, 5, wall, &machines(made, false)), HOUR * 2);
            assert_eq!(left(&mut tracker, 6, wall + 1, &machines(made, true)), HOUR);
            assert_eq!(left(&mut tracker, 7, 0, &machines(made, true)), Duration::ZERO);
        }
        // A member that started later has only the wall clock.
        assert_eq!(left(&mut TtlTracker::default(), 0, 11, &machines(10, true)), HOUR);
    }

    #[test]
    fn cluster_time_is_the_median_clock_or_the_earlier_of_two() {
        let near = at(5).after(Duration::from_secs(50));
        assert_eq!(clock_for_expiry(at(5), vec![]), at(5));
        assert_eq!(clock_for_expiry(near, vec![at(5), at(5)]), near);
        assert_eq!(clock_for_expiry(at(9), vec![at(5), at(5)]), at(5));
        assert_eq!(clock_for_expiry(at(1), vec![at(5), at(5)]), at(5));
        assert_eq!(clock_for_expiry(at(5), vec![at(9), at(5)]), at(5));
        assert_eq!(
            (clock_for_expiry(at(5), vec![at(9)]), clock_for_expiry(at(9), vec![at(5)])),
            (at(5), at(5))
        );
    }
}
