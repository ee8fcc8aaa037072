//! People who run commands at the same time.

use std::collections::{BTreeSet, VecDeque};

use rand::RngExt;
use raptor_model::{NodeId, RequestId, Status};
use raptor_planner::machines::{
    BlockReason, BlockedAction, ChangeSet, DocumentEdit, EvictionCheck, FleetStep, StepOutcome,
};
use serde_json::json;

use crate::sim::machine::CLOUD;
use crate::sim::step_runner::{Chain, Whose, Work};
use crate::sim::world::{Event, World, set};

/// Prefix of the names of machines that people create.
pub const BY_HAND: &str = "by-hand-";

impl World {
    /// A person runs a command during the faults. Interrupted operations are repeated until they succeed.
    pub fn person_acts(&mut self) {
        if let Some(who) = self.somebody() {
            let run = self.machines[who].run;
            if !self.weather.is_bad {
                self.person_prunes(who);
            }
            if let Some(request_id) = self.to_destroy.first().copied() {
                self.person_destroys(who, run, request_id);
            } else if self.weather.is_bad {
                match self.random.random_range(0..10) {
                    0..3 => self.person_scales(who, run),
                    3..6 => self.person_wants_one_gone(who, run),
                    6..8 => self.person_spawns(who, run),
                    8 if self.has_secrets => self.person_sets_a_secret(who, run),
                    _ => {}
                }
            }
        }
        let after = self.random.random_range(3_000..15_000);
        self.plan(after, Event::Person);
    }

    /// A member that a person can reach and that knows its cluster.
    fn somebody(&mut self) -> Option<usize> {
        let is_up =
            |who: &usize| self.machines[*who].agent.is_some() && !self.machines[*who].disk_full;
        let up: Vec<usize> = (0..self.machines.len()).filter(is_up).collect();
        if up.is_empty() {
            return None;
        }
        Some(up[self.random.random_range(0..up.len())])
    }

    fn person_scales(&mut self, who: usize, run: u64) {
        let count = self.random.random_range(1..=self.fleet_max - 4);
        self.log(|| format!("a person at {who} scales to {count}"));
        let path = |key| set(&["config", "rules", "default", key], json!(count));
        let chain = Chain { request_id: nothing(), steps: VecDeque::new(), destroys: false };
        let whose = Whose::Person(chain);
        let then = Work::over(whose, StepOutcome::Done);
        self.write(who, run, &[path("min"), path("max")], then);
    }

    fn person_wants_one_gone(&mut self, who: usize, run: u64) {
        let Some(agent) = &mut self.machines[who].agent else { return };
        let records: Vec<RequestId> = agent.records().machines.keys().copied().collect();
        // Destroying every member that could restore the others would end the cluster.
        if records.len() < 2 || self.secure().len() < 3 {
            return;
        }
        let request_id = records[self.random.random_range(0..records.len())];
        self.to_destroy.insert(request_id);
        self.person_destroys(who, run, request_id);
    }

    /// Evicts the member, destroys the machine and records that, as the command line does.
    fn person_destroys(&mut self, who: usize, run: u64, request_id: RequestId) {
        let (me, wall) = (self.machines[who].id(), self.machines[who].wall(self.now));
        let Some(agent) = &mut self.machines[who].agent else { return };
        let records = agent.records();
        let (members, is_buried) =
            (records.members.len(), records.tombstones.contains_key(&request_id));
        let Some(record) = records.machines.get(&request_id).cloned() else {
            // Another person has destroyed it already, or it was never recorded.
            if is_buried || !(self.weather.is_bad || self.is_written_down(request_id)) {
                self.to_destroy.remove(&request_id);
            }
            return;
        };
        if record.node == Some(me) {
            if members == 1 {
                // No member is left that could destroy the last machine.
                self.to_destroy.remove(&request_id);
            }
            return;
        }
        if self.would_end_the_cluster(request_id) {
            return;
        }
        self.log(|| format!("a person at {who} destroys {request_id}"));
        let mut steps: VecDeque<FleetStep> = record
            .node
            .map(|node| FleetStep::Evict { node, check: EvictionCheck::Skip })
            .into_iter()
            .collect();
        steps.push_back(FleetStep::Destroy { request_id, compute_type: CLOUD.to_owned() });
        let reason = "destroyed by a user";
        steps.push_back(FleetStep::Write(ChangeSet::write_tombstone(
            request_id, &record, reason, false, wall,
        )));
        self.next_step(who, run, Chain { request_id, steps, destroys: true });
    }

    /// Whether the cluster could end if this running machine is destroyed, because no other is sure to stay.
    /// Both sides of a partition can destroy each other's machines (docs/recovery.md), so a person waits
    /// until the members have agreed.
    fn would_end_the_cluster(&mut self, request_id: RequestId) -> bool {
        let places = self.places(&BTreeSet::from([request_id]));
        places.iter().any(|place| self.machines[*place].agent.is_some())
            && self.settled().iter().all(|other| places.contains(other))
    }

    /// Whether any agent has a record of the machine.
    fn is_written_down(&mut self, request_id: RequestId) -> bool {
        let agents = self.machines.iter_mut().filter_map(|machine| machine.agent.as_mut());
        agents.into_iter().any(|agent| agent.records().machines.contains_key(&request_id))
    }

    /// Requests, creates and adds a machine, as the command line does.
    fn person_spawns(&mut self, who: usize, run: u64) {
        let wall = self.machines[who].wall(self.now);
        let mut bytes = [0xff; 10];
        bytes[1..9].copy_from_slice(&self.random.random::<u64>().to_le_bytes());
        let request_id = RequestId::from_bytes(bytes);
        self.log(|| format!("a person at {who} spawns {request_id}"));
        let name = format!("{BY_HAND}{request_id}");
        let record = json!({"name": name, "compute_type": CLOUD, "server_type": "headless",
            "created_at": wall, "driver_scope": CLOUD});
        let path = vec!["machines".to_owned(), request_id.to_string()];
        let request = DocumentEdit { path, value: Some(record.clone()) };
        let record = Box::new(serde_json::from_value(record).unwrap());
        let steps = VecDeque::from([
            FleetStep::Write(ChangeSet { note: "spawn".to_owned(), edits: vec![request] }),
            FleetStep::Create { request_id, record: Box::clone(&record) },
            FleetStep::Enter { request_id, record },
        ]);
        self.next_step(who, run, Chain { request_id, steps, destroys: false });
    }

    /// Prunes running machines whose members do not answer, as the plan suggests.
    fn person_prunes(&mut self, who: usize) {
        let Some(agent) = &mut self.machines[who].agent else { return };
        let tells = |wait: &BlockedAction| {
            wait.why == BlockReason::AwaitingRecovery && wait.message.contains("prune")
        };
        if !agent.plan.waits.iter().any(tells) {
            return;
        }
        let records = agent.records().machines.clone();
        let answers = |node: NodeId| {
            matches!(agent.gossip.status(node), Some(Status::Alive | Status::Suspect))
        };
        for (request_id, record) in records {
            let is_being_made =
                record.lifecycle.lease.as_ref().is_some_and(|lease| answers(lease.holder));
            if !is_being_made && record.node.is_some_and(|node| !answers(node)) {
                self.to_destroy.insert(request_id);
            }
        }
    }

    fn next_step(&mut self, who: usize, run: u64, mut chain: Chain) {
        if let Some(step) = chain.steps.pop_front() {
            self.begin_step(who, run, step, Whose::Person(chain));
        }
    }

    /// Handles the end of a person's step. A failed `spawn` is rolled back, and a failed `destroy` is
    /// repeated later.
    pub fn person_goes_on(&mut self, who: usize, run: u64, chain: Chain, outcome: &StepOutcome) {
        let request_id = chain.request_id;
        match outcome {
            StepOutcome::Done if !chain.steps.is_empty() => self.next_step(who, run, chain),
            StepOutcome::Done if chain.destroys => {
                self.log(|| format!("a person is told that {request_id} is destroyed"));
                self.to_destroy.remove(&request_id);
                let machine = &self.machines[who];
                let (me, newest) = (machine.id(), machine.disk.iter().rev());
                let mut own = newest.filter(|batch| batch.author() == me.as_bytes());
                if let Some(record) = own.next().cloned() {
                    self.destroyed_by_person.insert(request_id, record);
                }
            }
            StepOutcome::Failed(_) if !chain.destroys => {
                // After Ctrl-C or an error the new machine is destroyed.
                self.to_destroy.insert(request_id);
            }
            _ => {}
        }
    }
}

/// The request id for steps without a machine.
fn nothing() -> RequestId {
    RequestId::from_bytes([0; 10])
}
