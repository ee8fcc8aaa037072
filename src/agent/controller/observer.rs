//! What the controller has observed, and since when. The document does not contain this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raptor_machines::config::Config;
use raptor_machines::config::usable::of_document;
use raptor_model::{
    CreationLease, FleetLimits, Labels, Lifecycle, Machine, MachineRecords, Moment, Name, NodeId,
    RemovalMark, RequestId, ScalingRules, Status, Timestamp, Tombstones,
};
use raptor_planner::machines::{DriverListing, FleetView, ListedMachine, SeenMember};
use raptor_store::document::MemberRecord;
use serde_json::Value;

use crate::controller::ttl::{TtlTracker, clock_for_expiry};

/// What the event loop knows about the fleet.
#[derive(Debug)]
pub struct FleetObservation {
    /// The observing member.
    pub me: NodeId,
    /// The machines of the document.
    pub machines: MachineRecords,
    /// The records of destroyed machines.
    pub tombstones: Tombstones,
    /// The members.
    pub members: BTreeMap<NodeId, SeenMember>,
    /// The document's layer of the configuration.
    pub config: Arc<Value>,
    /// Why this member must not act yet.
    pub not_synced: Option<String>,
    /// Whether this member has had time to see who answers.
    pub is_settled: bool,
    /// The members whose tasks must go to others.
    pub drained: BTreeSet<NodeId>,
    /// See [`FleetView::data`].
    pub data: BTreeMap<NodeId, String>,
    /// The members whose agents have run for less than [`initial_sync::MOST`].
    pub started_now: BTreeSet<NodeId>,
    /// Current times of the neighbours' clocks.
    pub clocks: Vec<Timestamp>,
}

/// The member `node` as the document and `me` see it, without its own facts.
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
        drives: None,
        is_restarting: false,
    }
}

/// The last machine list of a driver.
struct InstanceList {
    at: Moment,
    /// Each listed machine, with the time since when it is listed.
    machines: BTreeMap<RequestId, (Name, bool, Moment)>,
}

/// Everything that was observed. It uses no clock and no files, so that the simulation can use it, too.
pub struct FleetObserver {
    leases: UnchangedSince<CreationLease>,
    marks: UnchangedSince<RemovalMark>,
    ttl: TtlTracker,
    listings: BTreeMap<String, InstanceList>,
    /// Since when there are rules or machines to manage.
    tended: Option<Moment>,
    config: Arc<Value>,
    config_changed: bool,
    /// The document's rules and limits, without invalid parts.
    rules: ScalingRules,
    limits: FleetLimits,
    default_compute_type: String,
    default_server_type: String,
}

impl Default for FleetObserver {
    fn default() -> Self {
        Self::new()
    }
}

impl FleetObserver {
    /// An empty observation.
    pub fn new() -> Self {
        let defaults = Config::default();
        Self {
            leases: UnchangedSince::new(),
            marks: UnchangedSince::new(),
            ttl: TtlTracker::default(),
            listings: BTreeMap::new(),
            tended: None,
            config: Arc::default(),
            config_changed: true,
            rules: defaults.rules,
            limits: defaults.fleet,
            default_compute_type: defaults.default_compute_type,
            default_server_type: defaults.default_server_type,
        }
    }

    /// The document's layer of the configuration.
    pub fn config_layer(&self) -> &Value {
        &self.config
    }

    /// True if the layer has changed since the last call.
    pub fn config_changed(&mut self) -> bool {
        std::mem::take(&mut self.config_changed)
    }

    /// Sets the defaults for rules that omit a value.
    pub fn set_defaults(&mut self, config: &Config) {
        self.default_compute_type.clone_from(&config.default_compute_type);
        self.default_server_type.clone_from(&config.default_server_type);
    }

    /// Stores a driver's machine list.
    pub fn listed(&mut self, now: Moment, compute_type: String, machines: Vec<Machine>) {
        let before = self.listings.remove(&compute_type);
        let since = |request_id: &RequestId| {
            let known = before.as_ref().and_then(|before| before.machines.get(request_id));
            known.map_or(now, |(_, _, since)| *since)
        };
        let machines = machines
            .into_iter()
            .map(|machine| {
                (machine.request_id, (machine.name, machine.running, since(&machine.request_id)))
            })
            .collect();
        self.listings.insert(compute_type, InstanceList { at: now, machines });
    }

    /// Removes a destroyed machine from older lists; otherwise it would be destroyed again.
    pub fn given_back(&mut self, request_id: RequestId) {
        for listings in self.listings.values_mut() {
            listings.machines.remove(&request_id);
        }
    }

    /// The cluster's state at `now`; `wall` is the same moment as a date.
    pub fn view(
        &mut self,
        now: Moment,
        wall: Timestamp,
        inputs: FleetObservation,
        busy: BTreeSet<RequestId>,
    ) -> FleetView {
        if !Arc::ptr_eq(&inputs.config, &self.config) {
            if inputs.config != self.config {
                self.config_changed = true;
                // Only the document counts, so that all members follow the same rules.
                let said = of_document(&inputs.config, &["rules", "fleet"]);
                (self.rules, self.limits) = (said.rules, said.fleet);
            }
            self.config = inputs.config;
        }
        let clock = clock_for_expiry(wall, inputs.clocks);
        let settled = inputs.members.values().map(|member| member.status_for).min();
        let mut view = FleetView {
            me: inputs.me,
            now: wall,
            rules: self.rules.clone(),
            limits: self.limits.clone(),
            default_compute_type: self.default_compute_type.clone(),
            default_server_type: self.default_server_type.clone(),
            lease_known_for: know(&mut self.leases, now, &inputs.machines, |it| it.lease.as_ref()),
            mark_known_for: know(&mut self.marks, now, &inputs.machines, |it| it.removal.as_ref()),
            time_left: self.ttl.time_left(now, clock, &inputs.machines),
            machines: inputs.machines,
            tombstones: inputs.tombstones,
            settled_for: settled.unwrap_or_default(),
            tended_for: Duration::ZERO,
            members: inputs.members,
            listings: self.show_listings(now),
            busy,
            data: inputs.data,
            not_synced: inputs.not_synced,
        };
        if view.has_nothing_to_tend() {
            self.tended = None;
        } else {
            view.tended_for = now.since(*self.tended.get_or_insert(now));
        }
        view
    }

    fn show_listings(&self, now: Moment) -> BTreeMap<String, DriverListing> {
        let shown = |listings: &InstanceList| DriverListing {
            age: now.since(listings.at),
            machines: listings
                .machines
                .iter()
                .map(|(request_id, (name, running, since))| {
                    let (name, running) = (name.clone(), *running);
                    (*request_id, ListedMachine { name, running, listed_for: now.since(*since) })
                })
                .collect(),
        };
        let all = self.listings.iter();
        all.map(|(compute_type, listings)| (compute_type.clone(), shown(listings))).collect()
    }
}

/// Values from the machines' records, with the time since when each is unchanged.
type UnchangedSince<T> = BTreeMap<RequestId, (T, Moment)>;

/// Updates `known`: records since when the value that `field` returns is unchanged.
fn know<T: Clone + PartialEq>(
    known: &mut UnchangedSince<T>,
    now: Moment,
    machines: &MachineRecords,
    field: impl Fn(&Lifecycle) -> Option<&T>,
) -> BTreeMap<RequestId, Duration> {
    let mut before = std::mem::take(known);
    for (request_id, record) in machines {
        let Some(said) = field(&record.lifecycle) else { continue };
        let earlier = before.remove(request_id).filter(|(earlier, _)| earlier == said);
        known.insert(*request_id, earlier.unwrap_or_else(|| (said.clone(), now)));
    }
    known.iter().map(|(request_id, (_, since))| (*request_id, now.since(*since))).collect()
}

#[cfg(test)]
mod tests {
    use raptor_model::ClusterId;
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_rule_does_not_affect_other_rules() {
        let mut sight = FleetObserver::new();
        let config = json!({
            "rules": {"default": {"min": 4, "max": 2}, "web": {"min": "three"}, "db": {"min": 1}},
            "fleet": {"max": 3, "stabilization_window_ms": []},
        });
        let inputs = FleetObservation {
            is_settled: true,
            drained: BTreeSet::new(),
            data: BTreeMap::new(),
            started_now: BTreeSet::new(),
            me: key(1).node_id(),
            machines: MachineRecords::new(),
            tombstones: Tombstones::new(),
            members: BTreeMap::new(),
            config: Arc::new(config),
            not_synced: None,
            clocks: Vec::new(),
        };
        let view = sight.view(Moment::START, Timestamp::from_millis(0), inputs, BTreeSet::new());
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
        let (mut sight, list) = (FleetObserver::new(), vec![machine]);
        let is_listed = |sight: &FleetObserver| {
            sight.show_listings(Moment::START)["local"].machines.contains_key(&request_id)
        };
        sight.listed(Moment::START, "local".to_owned(), list.clone());
        assert!(is_listed(&sight));
        sight.given_back(request_id);
        assert!(!is_listed(&sight));
        sight.listed(Moment::START, "local".to_owned(), list);
        assert!(is_listed(&sight));
    }
}
