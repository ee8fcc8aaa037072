//! Tracks what the fleet controller has observed and for how long, which the document does not
//! record.
//!
//! This includes the remaining lifetime of each machine, and whether a new agent has observed the
//! cluster for long enough to act. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::usable::config_from_sections;
use raptor_machines::config::{Config, Modules};
use raptor_machines::needs::source_settings;
use raptor_model::timeouts::CLOCK_DIFFERENCE_IGNORED;
use raptor_model::{
    CreationClaim, FleetLimits, Labels, Machine, MachineRecords, MemberRecord, Moment, Name,
    NodeId, RemovalMark, RequestId, ScalingRules, Status, Timestamp,
};
use raptor_planner::machines::fleet::orders::SeenOrder;
use raptor_planner::machines::{
    DriverListing, FleetView, ListedMachine, MachineHostingCapacity, SeenMember, SourceSettings,
};
use serde_json::Value;

use crate::cluster::observations::FleetObservation;

/// Describes the member `node` from its record in the document and its status as seen by `me`.
/// The fields that a member reports about itself are left empty.
pub fn seen_member(
    me: NodeId,
    node: NodeId,
    admission: &MemberRecord,
    statuses: &BTreeMap<NodeId, (Status, Moment)>,
    now: Moment,
) -> SeenMember {
    let (status, since) = match statuses.get(&node) {
        _ if node == me => (Status::Alive, Moment::START),
        Some(seen) => *seen,
        None => (Status::Booting, now),
    };
    SeenMember {
        name: admission.name.clone(),
        role: admission.role,
        status,
        status_for: now.since(since),
        added_at: admission.added_at,
        request_id: admission.rest.get("request_id").and_then(|id| id.as_str()?.parse().ok()),
        compute_type: String::new(),
        server_type: String::new(),
        labels: Labels::new(),
        driver_scopes: None,
        capacity: MachineHostingCapacity::default(),
        has_engine: false,
        is_restarting: false,
    }
}

/// The most recent list of machines that a driver has returned.
struct InstanceList {
    at: Moment,
    machines: BTreeMap<RequestId, ListedInstance>,
}

/// A machine in a driver's list.
struct ListedInstance {
    name: Name,
    running: bool,
    /// When the machine first appeared in the list.
    since: Moment,
}

/// Remembers how long claims, removal marks and machines have been seen, and builds the planner's
/// [`FleetView`]. The observer reads no clock; its caller passes in the time.
pub struct FleetObserver {
    claims: UnchangedSince<CreationClaim>,
    marks: UnchangedSince<RemovalMark>,
    renewals: UnchangedSince<Timestamp>,
    ttl: TtlTracker,
    /// The latest list of machines for each compute type.
    listings: BTreeMap<String, InstanceList>,
    /// The time since which there have been rules or machines to manage. `None` while there are
    /// none.
    managed_since: Option<Moment>,
    config: Arc<Value>,
    config_changed: bool,
    /// The document's rules and limits, without invalid parts.
    rules: ScalingRules,
    limits: FleetLimits,
    default_compute_type: String,
    default_server_type: String,
    sources: SourceSettings,
}

impl Default for FleetObserver {
    fn default() -> Self {
        Self::new()
    }
}

impl FleetObserver {
    pub fn new() -> Self {
        let defaults = Config::default();
        Self {
            claims: UnchangedSince::new(),
            marks: UnchangedSince::new(),
            renewals: UnchangedSince::new(),
            ttl: TtlTracker::default(),
            listings: BTreeMap::new(),
            managed_since: None,
            config: Arc::default(),
            config_changed: true,
            rules: defaults.rules,
            limits: defaults.fleet,
            default_compute_type: defaults.default_compute_type,
            default_server_type: defaults.default_server_type,
            sources: SourceSettings::default(),
        }
    }

    pub fn config_layer(&self) -> &Value {
        &self.config
    }

    /// Stores the document's configuration layer, and parses its rules and limits if the layer has
    /// changed.
    pub(crate) fn set_config_layer(&mut self, layer: &Arc<Value>) {
        if !Arc::ptr_eq(layer, &self.config) && *layer != self.config {
            self.config_changed = true;
            // Only the document counts, so that all members follow the same rules.
            let config = config_from_sections(layer, &["rules", "fleet"]);
            self.rules = config.rules;
            self.limits = config.fleet;
        }
        self.config = Arc::clone(layer);
    }

    /// Returns whether the configuration layer has changed since the last call.
    pub(crate) fn take_config_changed(&mut self) -> bool {
        std::mem::take(&mut self.config_changed)
    }

    pub(crate) fn set_defaults(&mut self, config: &Config, modules: &Modules) {
        self.default_compute_type.clone_from(&config.default_compute_type);
        self.default_server_type.clone_from(&config.default_server_type);
        self.sources = source_settings(config, modules);
    }

    /// Stores the machines that the driver of `compute_type` has just listed.
    pub fn record_listing(&mut self, now: Moment, compute_type: String, machines: Vec<Machine>) {
        let previous = self.listings.remove(&compute_type);

        let mut instances = BTreeMap::new();
        for Machine { request_id, name, running, .. } in machines {
            let known = previous.as_ref().and_then(|list| list.machines.get(&request_id));
            let since = known.map_or(now, |instance| instance.since);
            instances.insert(request_id, ListedInstance { name, running, since });
        }
        self.listings.insert(compute_type, InstanceList { at: now, machines: instances });
    }

    /// Removes a destroyed machine from older lists; otherwise it would be destroyed again.
    pub fn mark_destroyed(&mut self, request_id: RequestId) {
        for listings in self.listings.values_mut() {
            listings.machines.remove(&request_id);
        }
    }

    /// Builds the planner's view of the fleet. `now` and `wall` are the current monotonic and
    /// wall-clock times.
    pub fn view(
        &mut self,
        now: Moment,
        wall: Timestamp,
        inputs: FleetObservation,
        busy: BTreeSet<RequestId>,
    ) -> FleetView {
        self.set_config_layer(&inputs.config);
        let clock = clock_for_expiry(wall, inputs.clocks);
        let mut rules = self.rules.clone();
        rules.retain(|_, rule| !rule.has_ended(wall));
        let settled = inputs.members.values().map(|member| member.status_for).min();

        let lifecycles = || inputs.machines.iter().map(|(id, record)| (id, &record.lifecycle));
        let claims =
            lifecycles().filter_map(|(id, lifecycle)| Some((id, lifecycle.claim.as_ref()?)));
        let marks =
            lifecycles().filter_map(|(id, lifecycle)| Some((id, lifecycle.removal.as_ref()?)));
        let renewals = inputs.removal_orders.iter().map(|(id, order)| (id, &order.renewed_at));
        let orders = track_unchanged(&mut self.renewals, now, renewals)
            .into_iter()
            .zip(inputs.removal_orders.values().cloned())
            .map(|((id, known_for), order)| (id, SeenOrder { order, known_for }))
            .collect();

        let mut view = FleetView {
            me: inputs.me,
            now: wall,
            rules,
            limits: self.limits.clone(),
            default_compute_type: self.default_compute_type.clone(),
            default_server_type: self.default_server_type.clone(),
            sources: self.sources.clone(),
            host_groups: inputs.host_groups,
            members_with_tasks: inputs.serving,
            running_jobs: inputs.running_jobs,
            claim_known_for: track_unchanged(&mut self.claims, now, claims),
            mark_known_for: track_unchanged(&mut self.marks, now, marks),
            time_left: self.ttl.time_left(now, clock, &inputs.machines),
            machines: Arc::unwrap_or_clone(inputs.machines),
            tombstones: Arc::unwrap_or_clone(inputs.tombstones),
            orders,
            vacancies: inputs.vacancies,
            settled_for: settled.unwrap_or_default(),
            managed_for: Duration::ZERO,
            members: inputs.members,
            listings: self.driver_listings(now),
            busy,
            data: inputs.data,
            not_synced: inputs.not_synced_reason,
        };

        if view.has_nothing_to_manage() {
            self.managed_since = None;
        } else {
            view.managed_for = now.since(*self.managed_since.get_or_insert(now));
        }
        view
    }

    fn driver_listings(&self, now: Moment) -> BTreeMap<String, DriverListing> {
        let mut listings = BTreeMap::new();
        for (compute_type, list) in &self.listings {
            let mut machines = BTreeMap::new();
            for (request_id, instance) in &list.machines {
                let machine = ListedMachine {
                    name: instance.name.clone(),
                    running: instance.running,
                    listed_for: now.since(instance.since),
                };
                machines.insert(*request_id, machine);
            }
            listings
                .insert(compute_type.clone(), DriverListing { age: now.since(list.at), machines });
        }
        listings
    }
}

/// For each record, the value of one of its fields and the time at which that value was first seen.
type UnchangedSince<T> = BTreeMap<RequestId, (T, Moment)>;

/// Returns how long each of `values` has been unchanged, and updates `known`.
fn track_unchanged<'a, T: Clone + PartialEq + 'a>(
    known: &mut UnchangedSince<T>,
    now: Moment,
    values: impl Iterator<Item = (&'a RequestId, &'a T)>,
) -> BTreeMap<RequestId, Duration> {
    let mut before = std::mem::take(known);
    for (request_id, value) in values {
        let earlier = before.remove(request_id).filter(|(earlier, _)| earlier == value);
        known.insert(*request_id, earlier.unwrap_or_else(|| (value.clone(), now)));
    }
    known.iter().map(|(request_id, (_, since))| (*request_id, now.since(*since))).collect()
}

/// Tracks the remaining lifetime of machines with a TTL, from the monotonic time at which each
/// request was first seen.
#[derive(Debug, Default)]
pub(crate) struct TtlTracker(BTreeMap<RequestId, Moment>);

impl TtlTracker {
    /// Returns the remaining lifetime of each machine that has a TTL.
    ///
    /// A lifetime is measured with the monotonic clock `now` from the moment this member first sees
    /// the request. If the machine had already joined by then, its expiry is compared with the wall
    /// clock `wall` instead.
    fn time_left(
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

/// Returns the time that decides whether a machine has expired: the median of this machine's clock
/// `own` and the clocks of its `neighbours`.
///
/// Of two clocks that disagree, the earlier one wins, because a machine that runs too long does
/// less harm than one that is destroyed early. In contrast, [`raptor_store::document::agreed_time`]
/// trusts the local clock in that case.
fn clock_for_expiry(own: Timestamp, mut neighbours: Vec<Timestamp>) -> Timestamp {
    neighbours.push(own);
    neighbours.sort_unstable();
    let middle = neighbours.get((neighbours.len() - 1) / 2).copied().unwrap_or(own);
    let is_near = own.since(middle).max(middle.since(own)) <= CLOCK_DIFFERENCE_IGNORED;
    if is_near { own } else { middle }
}

#[cfg(test)]
pub(crate) mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{ClusterId, MemberRecord, Moment};
    use serde_json::json;

    use raptor_model::time::HOUR;
    use raptor_planner::host_groups::HostGroups;

    use super::*;
    use crate::cluster::observations::PauseHistory;

    #[test]
    fn invalid_rule_does_not_affect_other_rules() {
        let mut observer = FleetObserver::new();
        let config = json!({
            "rules": {"default": {"min": 4, "max": 2}, "web": {"min": "three"}, "db": {"min": 1}},
            "fleet": {"max": 3, "stabilization_window_ms": []},
        });
        let inputs = FleetObservation {
            accepts: BTreeMap::new(),
            host_groups: HostGroups::default(),
            is_settled: true,
            refutation_time: Duration::ZERO,
            drained: BTreeSet::new(),
            serving: BTreeSet::new(),
            running_jobs: BTreeSet::new(),
            data: BTreeMap::new(),
            unobserved: BTreeSet::new(),
            just_started: BTreeSet::new(),
            flapping: BTreeSet::new(),
            slowdown: 1,
            suspicion_slowdowns: BTreeMap::new(),
            pauses: PauseHistory::default(),
            unable_to_plan: BTreeSet::new(),
            with_full_disk: BTreeSet::new(),
            me: key(1).node_id(),
            machines: Arc::default(),
            tombstones: Arc::default(),
            removal_orders: Arc::default(),
            vacancies: BTreeMap::new(),
            members: BTreeMap::new(),
            config: Arc::new(config),
            not_synced_reason: None,
            clocks: Vec::new(),
        };
        let view = observer.view(Moment::START, Timestamp::from_millis(0), inputs, BTreeSet::new());
        let bounds = |name: &str| view.rules.get(name).map(|rule| (rule.min, rule.max));
        assert_eq!(bounds("default"), Some((4, Some(4))), "nobody is taken away who is needed");
        assert_eq!((bounds("web"), bounds("db")), (None, Some((1, None))));
        assert_eq!(view.limits, FleetLimits { max: 3, ..FleetLimits::default() });
        assert_eq!(view.not_synced, None);
    }

    #[test]
    fn destroyed_machine_is_hidden_until_its_driver_lists_it_again() {
        let request_id = RequestId::from_bytes([1; 10]);
        let machine = Machine {
            id: "one".to_owned(),
            request_id,
            cluster: ClusterId::derive(1, &"home".parse().unwrap()),
            name: "local-1".parse().unwrap(),
            running: false,
            access: None,
        };
        let mut observer = FleetObserver::new();
        let list = vec![machine];
        let is_listed = |observer: &FleetObserver| {
            observer.driver_listings(Moment::START)["local"].machines.contains_key(&request_id)
        };
        observer.record_listing(Moment::START, "local".to_owned(), list.clone());
        assert!(is_listed(&observer));
        observer.mark_destroyed(request_id);
        assert!(!is_listed(&observer));
        observer.record_listing(Moment::START, "local".to_owned(), list);
        assert!(is_listed(&observer));
    }

    fn at(hours: u32) -> Timestamp {
        Timestamp::from_millis(1_795_246_200_000).after(HOUR * hours)
    }

    /// Returns the record of a machine with a TTL of two hours, requested at the given hour.
    fn machines(requested_at: u32, has_joined: bool) -> MachineRecords {
        let record = json!({
            "name": "web-1", "compute_type": "local", "server_type": "headless",
            "created_at": at(requested_at), "expires_at": at(requested_at + 2),
            "node": has_joined.then(|| key(1).node_id()),
        });
        [(RequestId::from_bytes([1; 10]), serde_json::from_value(record).unwrap())].into()
    }

    fn left(tracker: &mut TtlTracker, now: u32, wall: u32, machines: &MachineRecords) -> Duration {
        let left = tracker.time_left(Moment::at(HOUR * now), at(wall), machines);
        left.into_values().next().unwrap()
    }

    #[test]
    fn wrong_clocks_do_not_change_the_lifetime_of_an_observed_machine() {
        for (requested_at, wall) in [(10, 10), (3, 10), (10, 3), (20, 10)] {
            let mut tracker = TtlTracker::default();
            assert_eq!(left(&mut tracker, 5, wall, &machines(requested_at, false)), HOUR * 2);
            assert_eq!(left(&mut tracker, 6, wall + 1, &machines(requested_at, true)), HOUR);
            assert_eq!(left(&mut tracker, 7, 0, &machines(requested_at, true)), Duration::ZERO);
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

    pub(crate) fn members(statuses: &[Status]) -> BTreeMap<NodeId, SeenMember> {
        let nodes = (1..).map(|number| key(number).node_id());
        let seen = nodes.zip(statuses).map(|(node, status)| {
            let admission: MemberRecord = serde_json::from_value(serde_json::json!({
                "name": "local-1", "role": "full", "added_at": "2026-11-22T08:00:00Z", "endpoints": [],
            }))
            .unwrap();
            let statuses = BTreeMap::from([(node, (*status, Moment::START))]);
            let me = key(99).node_id();
            (node, seen_member(me, node, &admission, &statuses, Moment::START))
        });
        seen.collect()
    }
}
