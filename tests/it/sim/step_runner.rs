//! Executes the steps of a simulated agent. Each step takes time, can fail, and can be interrupted by a crash
//! between any two of its parts.

use std::collections::VecDeque;
use std::time::Duration;

use rand::RngExt;
use raptor_model::{
    ClusterId, FieldChange, FieldPath, Machine as Listed, MachineRecord, Moment, Name, NodeId,
    RequestId, Status,
};
use raptor_planner::machines::{DocumentEdit, FleetStep, Operation, OperationId, StepOutcome};
use raptor_store::document::Batch;
use serde_json::json;

use crate::sim::Fault;
use crate::sim::machine::{Agent, CLOUD};
use crate::sim::world::{Event, World, set};

/// Longest time for the members to report a new machine as alive.
const SEEN_TIMEOUT: Duration = Duration::from_secs(15);

/// Who has started a step.
#[derive(Debug, Clone)]
pub enum Whose {
    /// The agent itself.
    Order(OperationId),
    /// A person, with the remaining steps.
    Person(Chain),
}

/// A person's steps for one machine, in order.
#[derive(Debug, Clone)]
pub struct Chain {
    pub request_id: RequestId,
    pub steps: VecDeque<FleetStep>,
    /// Whether they destroy the machine.
    pub destroys: bool,
}

/// What an agent has learned about the driver from a step.
#[derive(Debug)]
pub enum Learned {
    Nothing,
    Listed(Vec<Listed>),
    Gone(RequestId),
}

/// A part of a step.
#[derive(Debug)]
pub enum Work {
    /// The document is saved.
    Saved { batch: Batch, then: Box<Work> },
    /// The driver handles a request.
    Asked { step: FleetStep, whose: Whose },
    /// The machine is provisioned and becomes a member next.
    Admit { request_id: RequestId, name: Name, whose: Whose },
    /// The machine is a member and starts next.
    Boot { place: usize, whose: Whose },
    /// The members have to report the machine as alive.
    See { place: usize, until: Moment, whose: Whose },
    /// Nothing else to do.
    Nothing,
    /// The step ends.
    Finish { whose: Whose, outcome: StepOutcome, learned: Learned },
}

impl Work {
    /// The end of a step without new knowledge about the driver.
    pub fn over(whose: Whose, outcome: StepOutcome) -> Self {
        Self::Finish { whose, outcome, learned: Learned::Nothing }
    }
}

fn failed(why: &str) -> StepOutcome {
    StepOutcome::Failed(why.to_owned())
}

impl World {
    /// Starts a step.
    pub fn begin(&mut self, who: usize, run: u64, order: Operation) {
        self.log(|| format!("{who} does {}", describe(&order.step)));
        self.begin_step(who, run, order.step, Whose::Order(order.id));
    }

    pub fn begin_step(&mut self, who: usize, run: u64, step: FleetStep, whose: Whose) {
        match step {
            FleetStep::Write(edits) => {
                let edits = self.sabotaged(edits.edits);
                let changes = edits.into_iter().map(change).collect::<Vec<_>>();
                let then = Work::over(whose, StepOutcome::Done);
                self.write(who, run, &changes, then);
            }
            FleetStep::Evict { node, .. } => {
                let changes = [set(&["members", &node.to_string(), "evicted"], json!(true))];
                let then = Work::over(whose, StepOutcome::Done);
                self.write(who, run, &changes, then);
            }
            FleetStep::Enter { request_id, record } => {
                let after = self.random.random_range(300..2_500);
                let work = Work::Admit { request_id, name: record.name.clone(), whose };
                self.plan(after, Event::Work { who, run, work });
            }
            // No machine has a lifetime or data in this simulation.
            FleetStep::End { .. } | FleetStep::CheckDisk { .. } => {
                self.finish_soon(who, run, whose, StepOutcome::Done);
            }
            step @ (FleetStep::Create { .. }
            | FleetStep::Destroy { .. }
            | FleetStep::List { .. }
            | FleetStep::Visit { .. }) => {
                if let FleetStep::Destroy { request_id, .. } = &step {
                    *self.going.entry(*request_id).or_default() += 1;
                }
                let after = self.random.random_range(50..2_000);
                self.plan(after, Event::Work { who, run, work: Work::Asked { step, whose } });
            }
        }
    }

    /// Applies an injected fault to the changes before they are written.
    fn sabotaged(&mut self, mut edits: Vec<DocumentEdit>) -> Vec<DocumentEdit> {
        match self.fault {
            Some(Fault::DropsTombstones) => edits.retain(|edit| edit.path[0] != "retired"),
            Some(Fault::SkipsTheRequest) => {
                let (requests, rest) = edits.into_iter().partition(|edit| {
                    edit.path.len() == 2 && edit.path[0] == "machines" && edit.value.is_some()
                });
                edits = rest;
                for request in requests as Vec<DocumentEdit> {
                    let request_id = request.path[1].parse().unwrap();
                    let record: MachineRecord =
                        serde_json::from_value(request.value.unwrap()).unwrap();
                    self.plan(500, Event::Land { request_id, name: record.name });
                }
            }
            _ => {}
        }
        edits
    }

    /// Writes changes as an agent does. `then` runs once they are saved.
    pub fn write(&mut self, who: usize, run: u64, changes: &[FieldChange], then: Work) {
        let wall = self.document_clock(who);
        let machine = &mut self.machines[who];
        let key = machine.key.clone();
        let Some(agent) = &mut machine.agent else { return };
        let written = if machine.disk_full {
            Err("the disk is full".to_owned())
        } else {
            let written = agent.document.write(&key, wall, "sim", changes);
            written.map_err(|error| error.to_string())
        };
        let work = match written {
            Ok(Some(batch)) => {
                agent.unsaved += 1;
                Work::Saved { batch, then: Box::new(then) }
            }
            Ok(None) => then,
            Err(why) => match then {
                Work::Finish { whose, .. } | Work::Boot { whose, .. } => {
                    Work::over(whose, StepOutcome::Failed(why))
                }
                other => other,
            },
        };
        // Saving takes the same time for all changes, which keeps their order.
        self.plan(8, Event::Work { who, run, work });
    }

    /// Runs the next part of a step. A crash ends the agent's steps, but the driver still executes its
    /// requests.
    pub fn work(&mut self, who: usize, run: u64, work: Work) {
        if let Work::Asked { step, whose } = work {
            return self.ask(who, run, &step, whose);
        }
        if self.machines[who].run != run || self.machines[who].agent.is_none() {
            return;
        }
        match work {
            Work::Saved { batch, then } => {
                self.machines[who].disk.push(batch.clone());
                if let Some(agent) = &mut self.machines[who].agent {
                    agent.document.commit(std::slice::from_ref(&batch));
                    agent.unsaved -= 1;
                }
                self.push(who, &[batch]);
                self.changed(who);
                self.work(who, run, *then);
            }
            Work::Admit { request_id, name, whose } => {
                self.admit(who, run, request_id, &name, whose);
            }
            Work::Boot { place, whose } => self.boot(who, run, place, whose),
            Work::See { place, until, whose } => self.see(who, run, place, until, whose),
            Work::Finish { whose, outcome, learned } => {
                self.finish(who, run, whose, &outcome, learned);
            }
            Work::Asked { .. } | Work::Nothing => {}
        }
    }

    fn finish_soon(&mut self, who: usize, run: u64, whose: Whose, outcome: StepOutcome) {
        let work = Work::over(whose, outcome);
        self.plan(1, Event::Work { who, run, work });
    }

    fn finish(
        &mut self,
        who: usize,
        run: u64,
        whose: Whose,
        outcome: &StepOutcome,
        learned: Learned,
    ) {
        if let StepOutcome::Failed(why) = outcome {
            self.log(|| format!("{who} failed: {why}"));
        }
        match whose {
            Whose::Order(id) => {
                let now = self.now;
                let Some(agent) = &mut self.machines[who].agent else { return };
                match learned {
                    Learned::Listed(machines) => {
                        agent.sight.listed(now, CLOUD.to_owned(), machines);
                    }
                    Learned::Gone(request_id) => agent.sight.mark_destroyed(request_id),
                    Learned::Nothing => {}
                }
                agent.executor.finished(now, id, outcome);
                self.round_soon(who, 1);
            }
            Whose::Person(chain) => self.person_goes_on(who, run, chain, outcome),
        }
    }

    /// The driver handles a request. It can return an error and execute the request nevertheless.
    fn ask(&mut self, who: usize, run: u64, step: &FleetStep, whose: Whose) {
        if let FleetStep::Visit { request_id, answered, .. } = step {
            return self.visit(who, run, *request_id, &answered.edits, whose);
        }
        let fails = self.random.random_bool(self.weather.driver_fails);
        let comes_through = !fails || self.random.random_bool(0.3);
        let lags = fails && self.random.random_bool(0.5);
        match step {
            FleetStep::Create { request_id, record } if comes_through => {
                let (request_id, name) = (*request_id, record.name.clone());
                let after = if lags { self.random.random_range(500..12_000) } else { 0 };
                if after == 0 {
                    self.land(request_id, &name);
                } else {
                    self.plan(after, Event::Land { request_id, name });
                }
            }
            FleetStep::Destroy { request_id, .. } => {
                self.going.entry(*request_id).and_modify(|asking| *asking -= 1);
                let gone = comes_through.then(|| self.driver.destroy(*request_id)).flatten();
                if let Some(place) = gone {
                    self.machines[place].is_on = false;
                    self.machines[place].agent = None;
                    self.log(|| format!("machine {place} ({request_id}) is gone"));
                }
            }
            _ => {}
        }
        let learned = match step {
            FleetStep::List { .. } if !fails => Learned::Listed(self.list()),
            FleetStep::Destroy { request_id, .. } if !fails => Learned::Gone(*request_id),
            _ => Learned::Nothing,
        };
        let outcome = if fails { failed("the driver does not answer") } else { StepOutcome::Done };
        let work = Work::Finish { whose, outcome, learned };
        self.plan(5, Event::Work { who, run, work });
    }

    /// Connects to a machine by SSH, which does not depend on the network between the agents.
    fn visit(
        &mut self,
        who: usize,
        run: u64,
        request_id: RequestId,
        edits: &[DocumentEdit],
        whose: Whose,
    ) {
        let there = self.driver.find(request_id).map(|instance| instance.place);
        let answers = there.is_some_and(|place| self.machines[place].agent.is_some())
            && !self.random.random_bool(self.weather.driver_fails);
        if self.machines[who].run != run || self.machines[who].agent.is_none() {
            return;
        }
        if answers {
            let changes: Vec<FieldChange> = edits.iter().cloned().map(change).collect();
            let then = Work::over(whose, StepOutcome::Done);
            self.write(who, run, &changes, then);
        } else {
            self.finish_soon(who, run, whose, failed("nothing answers there"));
        }
    }

    /// Creates a machine.
    pub fn land(&mut self, request_id: RequestId, name: &Name) {
        let place = self.machines.len();
        let is_tagged = self.fault != Some(Fault::ForgetsTheTag);
        if self.driver.create(request_id, name, is_tagged, place) {
            self.add_machine();
            self.log(|| format!("machine {place} ({request_id}) is there"));
        }
        let (count, bound) = (self.driver.instances.len(), self.bound());
        if count > bound {
            let names: Vec<&str> =
                self.driver.instances.values().map(|it| it.name.as_str()).collect();
            let names = names.join(", ");
            self.violation =
                Some(format!("{count} machines at the driver, at most {bound} may be: {names}"));
        }
    }

    fn list(&self) -> Vec<Listed> {
        let cluster: ClusterId = self.genesis.cluster_id();
        let instances = self.driver.instances.iter();
        instances
            .filter_map(|(number, instance)| {
                Some(Listed {
                    id: number.to_string(),
                    request_id: instance.tag?,
                    cluster,
                    name: instance.name.clone(),
                    running: instance.running,
                    access: None,
                })
            })
            .collect()
    }

    fn admit(&mut self, who: usize, run: u64, request_id: RequestId, name: &Name, whose: Whose) {
        // The agent that has created a machine without a tag still knows where it is.
        let named = self.driver.instances.values().find(|instance| instance.name == *name);
        let found =
            self.driver.find(request_id).or(named).map(|found| (found.place, found.running));
        let Some((place, true)) = found else {
            return self.finish_soon(who, run, whose, failed("there is no such machine"));
        };
        let (node, wall) = (self.machines[place].id(), self.machines[who].wall(self.now));
        let records = self.machines[who].agent.as_mut().map(Agent::records);
        let is_wanted = records.is_some_and(|records| {
            records.machines.contains_key(&request_id)
                && !records.tombstones.contains_key(&request_id)
        });
        if !is_wanted {
            return self.finish_soon(who, run, whose, failed("it was taken back"));
        }
        let member = json!({"name": name, "role": "full", "added_at": wall, "endpoints": [],
            "request_id": request_id});
        let changes = [
            set(&["members", &node.to_string()], member),
            set(&["machines", &request_id.to_string(), "node"], json!(node)),
            set(&["machines", &request_id.to_string(), "machine"], json!(place.to_string())),
        ];
        self.write(who, run, &changes, Work::Boot { place, whose });
    }

    fn boot(&mut self, who: usize, run: u64, place: usize, whose: Whose) {
        if self.machines[place].disk.is_empty() {
            let disk = self.machines[who].disk.clone();
            self.machines[place].disk = disk;
        }
        self.machines[place].is_adopted = true;
        let after = self.random.random_range(50..400);
        self.plan(after, Event::Start(place));
        if self.dies_young(place) {
            let life = self.random.random_range(0..500);
            self.plan(after + life, Event::DieYoung(place));
        }
        let until = self.now + SEEN_TIMEOUT;
        self.plan(after, Event::Work { who, run, work: Work::See { place, until, whose } });
    }

    fn see(&mut self, who: usize, run: u64, place: usize, until: Moment, whose: Whose) {
        let node: NodeId = self.machines[place].id();
        let agent = self.machines[who].agent.as_ref();
        let status = agent.and_then(|agent| agent.gossip.status(node));
        if status == Some(Status::Alive) {
            self.finish_soon(who, run, whose, StepOutcome::Done);
        } else if self.now > until {
            self.finish_soon(who, run, whose, failed("the members do not see it"));
        } else {
            self.plan(300, Event::Work { who, run, work: Work::See { place, until, whose } });
        }
    }
}

fn change(edit: DocumentEdit) -> FieldChange {
    let path = FieldPath::from_keys(edit.path).unwrap();
    match edit.value {
        Some(value) => FieldChange::Set { path, value },
        None => FieldChange::Unset { path },
    }
}

fn describe(step: &FleetStep) -> String {
    match step {
        FleetStep::Write(edits) => format!("write: {}", edits.note),
        FleetStep::Create { request_id, .. } => format!("create {request_id}"),
        FleetStep::Enter { request_id, .. } => format!("enter {request_id}"),
        FleetStep::Evict { node, .. } => format!("evict {}", node.short()),
        FleetStep::Destroy { request_id, .. } => format!("destroy {request_id}"),
        FleetStep::CheckDisk { request_id, .. } => format!("check the disk of {request_id}"),
        FleetStep::End { name } => format!("end {name}"),
        FleetStep::List { .. } => "list".to_owned(),
        FleetStep::Visit { request_id, .. } => format!("visit {request_id}"),
    }
}
