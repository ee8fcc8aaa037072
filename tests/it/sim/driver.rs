//! The simulated driver: machines with tags, slow answers, and requests that return an error but are
//! executed.

use std::collections::BTreeMap;

use raptor_model::{Name, RequestId};

/// A machine of the driver.
#[derive(Debug, Clone)]
pub struct Instance {
    /// The machine request in its tag; None without a tag.
    pub tag: Option<RequestId>,
    pub name: Name,
    pub running: bool,
    /// The number of its simulated machine.
    pub place: usize,
}

/// The driver and its machines.
#[derive(Debug, Default)]
pub struct SimulatedDriver {
    /// Machines by the driver's own number.
    pub instances: BTreeMap<u64, Instance>,
    made: u64,
    /// The highest number of machines at any time.
    pub most: usize,
}

impl SimulatedDriver {
    /// The machine of `request_id`, if it exists.
    pub fn find(&self, request_id: RequestId) -> Option<&Instance> {
        self.instances.values().find(|instance| instance.tag == Some(request_id))
    }

    /// Creates the machine of `request_id` unless it exists. Returns whether it was created.
    pub fn create(
        &mut self,
        request_id: RequestId,
        name: &Name,
        tagged: bool,
        place: usize,
    ) -> bool {
        if self.find(request_id).is_some() {
            return false;
        }
        self.made += 1;
        let tag = tagged.then_some(request_id);
        let instance = Instance { tag, name: name.clone(), running: true, place };
        self.instances.insert(self.made, instance);
        self.most = self.most.max(self.instances.len());
        true
    }

    /// Destroys the machine of `request_id`. Returns the number of its simulated machine.
    pub fn destroy(&mut self, request_id: RequestId) -> Option<usize> {
        let (number, place) = self
            .instances
            .iter()
            .find(|(_, instance)| instance.tag == Some(request_id))
            .map(|(number, instance)| (*number, instance.place))?;
        self.instances.remove(&number);
        Some(place)
    }

    /// Stops the simulated machine `place`.
    pub fn stop(&mut self, place: usize) {
        let mut instances = self.instances.values_mut();
        if let Some(instance) = instances.find(|instance| instance.place == place) {
            instance.running = false;
        }
    }
}
