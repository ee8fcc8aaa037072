//! Builds example fleets for the tests of the planner and the executor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::identity::testing::key;
use raptor_model::{
    CreationClaim, FleetLimits, Lifecycle, MachineRecord, NodeId, RemovalMark, RequestId, Role,
    ScalingRule, Status, Timestamp,
};

use crate::host_groups::HostGroups;
use crate::machines::fleet::plan::FleetPlan;
use crate::machines::fleet::reconcile;
use crate::machines::fleet::sources::{MachineHostingCapacity, SourceSettings};
use crate::machines::fleet::view::{DriverListing, FleetView, ListedMachine, SeenMember};

pub(super) const NOW: Timestamp = Timestamp::from_millis(1_795_246_200_000);
/// A duration that exceeds every timeout.
pub(super) const LONG: Duration = Duration::from_secs(86_400);
/// The driver scope of most machines in the tests.
pub(super) const HERE: &str = "here";

pub(super) fn node(number: u8) -> NodeId {
    key(u64::from(number)).node_id()
}

pub(super) fn request_id(number: u8) -> RequestId {
    RequestId::from_bytes([number; 10])
}

pub(super) fn ago(seconds: u64) -> Timestamp {
    Timestamp::from_millis(NOW.as_millis() - seconds * 1_000)
}

/// A builder for the [`FleetView`] of a test.
pub(super) struct FleetScenario {
    pub(super) view: FleetView,
}

impl FleetScenario {
    /// Returns a fleet of `count` running local machines, `local-1` and so on, as the first member
    /// sees it. The machines are one day old, and the newest has the highest number.
    pub(super) fn of(count: u8) -> Self {
        let view = FleetView {
            me: node(1),
            now: NOW,
            rules: BTreeMap::new(),
            limits: FleetLimits::default(),
            default_compute_type: "local".to_owned(),
            default_server_type: "headless".to_owned(),
            sources: SourceSettings::default(),
            host_groups: HostGroups::default(),
            members_with_tasks: BTreeSet::new(),
            running_jobs: BTreeSet::new(),
            machines: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            orders: BTreeMap::new(),
            vacancies: BTreeMap::new(),
            members: BTreeMap::new(),
            claim_known_for: BTreeMap::new(),
            mark_known_for: BTreeMap::new(),
            time_left: BTreeMap::new(),
            listings: BTreeMap::from([("local".to_owned(), DriverListing::default())]),
            busy: BTreeSet::new(),
            data: BTreeMap::new(),
            settled_for: LONG,
            managed_for: LONG,
            not_synced: None,
        };

        let mut scenario = Self { view };
        for number in 1..=count {
            scenario.add(number);
        }
        scenario
    }

    pub(super) fn add(&mut self, number: u8) {
        let name = format!("local-{number}").parse().unwrap();
        let record = MachineRecord {
            role: Role::Full,
            name,
            compute_type: "local".to_owned(),
            server_type: "headless".to_owned(),
            labels: BTreeMap::new(),
            created_at: ago(86_400 - u64::from(number)),
            machine: None,
            access: None,
            node: Some(node(number)),
            lifecycle: Lifecycle { driver_scope: Some(HERE.to_owned()), ..Lifecycle::default() },
            rest: serde_json::Map::new(),
        };
        let member = SeenMember {
            name: record.name.clone(),
            role: Role::Full,
            status: Status::Alive,
            status_for: LONG,
            added_at: record.created_at,
            request_id: Some(request_id(number)),
            compute_type: "local".to_owned(),
            server_type: "headless".to_owned(),
            labels: BTreeMap::new(),
            driver_scopes: Some(BTreeMap::from([("local".to_owned(), HERE.to_owned())])),
            capacity: MachineHostingCapacity::default(),
            has_engine: false,
            is_restarting: false,
        };
        self.view.machines.insert(request_id(number), record);
        self.view.members.insert(node(number), member);
        self.list(number, true);
    }

    pub(super) fn rule(mut self, name: &str, min: u32, max: Option<u32>) -> Self {
        self.view.rules.insert(name.to_owned(), ScalingRule { min, max, ..ScalingRule::default() });
        self
    }

    pub(super) fn status(mut self, number: u8, status: Status, seconds: u64) -> Self {
        let member = self.view.members.get_mut(&node(number)).unwrap();
        member.status = status;
        member.status_for = Duration::from_secs(seconds);
        self
    }

    /// Adds the machine to the listing of the `local` compute type.
    pub(super) fn list(&mut self, number: u8, running: bool) {
        let name = format!("local-{number}").parse().unwrap();
        let listed = ListedMachine { name, running, listed_for: LONG };
        self.view.listings.get_mut("local").unwrap().machines.insert(request_id(number), listed);
    }

    /// Adds a request that has no machine yet, and that the member `claimant` has claimed.
    pub(super) fn request(mut self, number: u8, claimant: u8, known_for: Duration) -> Self {
        self.add(number);
        self.view.members.remove(&node(number));
        self.view.listings.get_mut("local").unwrap().machines.remove(&request_id(number));
        let record = self.view.machines.get_mut(&request_id(number)).unwrap();
        record.node = None;
        record.lifecycle.rule = Some("default".to_owned());
        record.lifecycle.claim =
            Some(CreationClaim { claimant: node(claimant), at: NOW, attempt: 0 });
        self.view.claim_known_for.insert(request_id(number), known_for);
        self
    }

    pub(super) fn record(&mut self, number: u8) -> &mut MachineRecord {
        self.view.machines.get_mut(&request_id(number)).unwrap()
    }

    /// Marks a machine for removal, long enough ago to act on it.
    pub(super) fn retire(&mut self, number: u8, reason: &str, failed: bool) {
        let retire = RemovalMark { reason: reason.to_owned(), at: NOW, failed, order: None };
        self.record(number).lifecycle.removal = Some(retire);
        self.view.mark_known_for.insert(request_id(number), LONG);
    }

    pub(super) fn seen_by(mut self, number: u8) -> Self {
        self.view.me = node(number);
        self
    }

    pub(super) fn plan(&self) -> FleetPlan {
        let plan = reconcile(&self.view);
        let text = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<FleetPlan>(&text).unwrap(), plan);
        plan
    }

    /// Returns the plan's lines without the acting member, which depends on hashes and has its own
    /// test.
    pub(super) fn lines(&self) -> Vec<String> {
        lines(&self.plan())
    }

    /// Returns the lines of the actions that the planning member must perform itself.
    pub(super) fn own_lines(&self) -> Vec<String> {
        let mut plan = self.plan();
        plan.actions.retain(|planned| planned.by == self.view.me);
        plan.waits.clear();
        lines(&plan)
    }
}

fn lines(plan: &FleetPlan) -> Vec<String> {
    let text = plan.to_string();
    let without_actor = |line: &str| match line.split_once(": ") {
        Some((who, rest)) if who.starts_with("local-") => rest.to_owned(),
        _ => line.to_owned(),
    };
    text.lines().filter(|line| !line.starts_with("rule ")).map(without_actor).collect()
}
