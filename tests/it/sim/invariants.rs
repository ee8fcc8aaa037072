//! The conditions that must be true after the faults have ended.

use std::collections::BTreeSet;

use raptor_model::{NodeId, RequestId, Status};
use raptor_store::document::Batch;

use crate::sim::world::World;

impl World {
    /// Checks all conditions. Returns the first one that is false.
    pub fn verdict(&mut self) -> Result<(), String> {
        if !self.to_destroy.is_empty() {
            return Err(format!("a person still waits for {:?} to go", self.to_destroy));
        }
        let members = self.agreement()?;
        let records = self.records(&members)?;
        self.secrets_are_kept()?;
        self.back_end_matches(&records)
    }

    /// Checks that all agents have the same document and report exactly its members as alive. Returns the
    /// members.
    fn agreement(&mut self) -> Result<BTreeSet<NodeId>, String> {
        let running: Vec<usize> =
            (0..self.machines.len()).filter(|who| self.machines[*who].agent.is_some()).collect();
        let first = *running.first().ok_or("nobody is left")?;
        let digest = self.machines[first].agent.as_ref().unwrap().document.digest();
        let mut members = BTreeSet::new();
        for who in &running {
            let me = self.machines[*who].id();
            let agent = self.machines[*who].agent.as_mut().unwrap();
            if agent.document.digest() != digest {
                return Err(format!("{first} and {who} hold different documents"));
            }
            members = agent.records().members.keys().copied().collect();
            for node in members.iter().filter(|node| **node != me) {
                let status = agent.gossip.status(*node);
                if status != Some(Status::Alive) {
                    return Err(format!("{who} sees {} as {status:?}", node.short()));
                }
            }
        }
        let running: BTreeSet<NodeId> =
            running.iter().map(|who| self.machines[*who].id()).collect();
        if running != members {
            return Err(format!("{} run, {} are members", running.len(), members.len()));
        }
        self.nothing_is_lost()?;
        Ok(members)
    }

    /// Checks that everything that a running agent has ever saved is in all documents.
    fn nothing_is_lost(&mut self) -> Result<(), String> {
        for machine in &self.machines {
            let Some(agent) = &machine.agent else { continue };
            if let Some(batch) = machine.disk.iter().find(|batch| !agent.document.covers(batch)) {
                return Err(format!("the acknowledged write {} is lost", batch.id()));
            }
        }
        Ok(())
    }

    /// Checks that there are as many members as the rule requires, each with its machine. Returns the machine
    /// requests.
    fn records(&mut self, members: &BTreeSet<NodeId>) -> Result<BTreeSet<RequestId>, String> {
        let agent = self.machines.iter_mut().find_map(|machine| machine.agent.as_mut()).unwrap();
        let records = agent.records();
        let rule = &records.config["rules"]["default"];
        let bound = |key: &str| usize::try_from(rule[key].as_u64().unwrap()).unwrap();
        let (min, max) = (bound("min"), bound("max"));
        if !(min..=max).contains(&members.len()) {
            return Err(format!("{} members, {min} to {max} are wanted", members.len()));
        }
        let mut request_ids = BTreeSet::new();
        for (request_id, record) in &records.machines {
            if record.lifecycle.removal.is_some() || record.lifecycle.lease.is_some() {
                return Err(format!("{request_id} is still being dealt with"));
            }
            if !record.node.is_some_and(|node| members.contains(&node)) {
                return Err(format!("{request_id} has no member"));
            }
            request_ids.insert(*request_id);
        }
        Ok(request_ids)
    }

    /// Checks that the driver has exactly these machines, and none that a person has destroyed.
    fn back_end_matches(&self, request_ids: &BTreeSet<RequestId>) -> Result<(), String> {
        let agent = self.machines.iter().find_map(|machine| machine.agent.as_ref()).unwrap();
        let is_known = |batch: &Batch| agent.document.covers(batch);
        let mut seen = BTreeSet::new();
        for instance in self.driver.instances.values() {
            let place = instance.place;
            match instance.tag {
                None => return Err(format!("machine {place} is marked by nobody")),
                Some(request_id)
                    if self.destroyed_by_person.get(&request_id).is_some_and(is_known) =>
                {
                    return Err(format!("{request_id} lives, which a person destroyed"));
                }
                Some(request_id) if !request_ids.contains(&request_id) => {
                    return Err(format!("machine {place} ({request_id}) is an orphan"));
                }
                Some(request_id) => drop(seen.insert(request_id)),
            }
        }
        if seen == *request_ids {
            return Ok(());
        }
        let missing: Vec<_> = request_ids.difference(&seen).collect();
        Err(format!("the driver has no {missing:?}"))
    }
}
