//! An in-memory driver for tests, including those of the conformance suite itself.

use std::collections::BTreeMap;
use std::sync::Mutex;

use async_trait::async_trait;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshDestination};
use raptor_sys::sync::lock;

use crate::compute::{Availability, ComputeError, Driver};

/// A deliberate bug in a [`FakeDriver`], which the conformance suite must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedFault {
    /// `create` makes a new machine even if the request already has one.
    ForgetsRequests,
    /// `list` returns the machines of every cluster.
    ListsAllClusters,
    /// A new machine does not carry the id of its request.
    LosesLabels,
    /// `destroy` checks only the machine's id, not its labels.
    DestroysById,
    /// `destroy` panics if the machine no longer exists.
    PanicsOnMissingMachine,
    /// `destroy` reports success without removing the machine.
    KeepsMachines,
}

/// A driver whose machines exist only in memory.
#[derive(Debug, Default)]
pub(crate) struct FakeDriver {
    fault: Option<PlantedFault>,
    /// The number of machines created so far, and the existing machines keyed by id.
    machines: Mutex<(u64, BTreeMap<String, Machine>)>,
}

impl FakeDriver {
    fn with_fault(fault: PlantedFault) -> Self {
        Self { fault: Some(fault), ..Self::default() }
    }

    fn has(&self, fault: PlantedFault) -> bool {
        self.fault == Some(fault)
    }

    fn with<T>(&self, action: impl FnOnce(&mut u64, &mut BTreeMap<String, Machine>) -> T) -> T {
        let mut guard = lock(&self.machines);
        let (count, machines) = &mut *guard;
        action(count, machines)
    }

    fn create_machine(&self, spec: &MachineSpec) -> Machine {
        self.with(|count, machines| {
            let existing = machines.values().find(|machine| machine.request_id == spec.request_id);
            if let Some(machine) = existing
                && !self.has(PlantedFault::ForgetsRequests)
            {
                return machine.clone();
            }
            *count += 1;
            let lost = RequestId::from_bytes([0; 10]);
            let machine = Machine {
                id: format!("fake-{count}"),
                request_id: if self.has(PlantedFault::LosesLabels) {
                    lost
                } else {
                    spec.request_id
                },
                cluster: spec.cluster,
                name: spec.name.clone(),
                running: true,
                access: Some(MachineAccess::Ssh {
                    destination: SshDestination {
                        user: None,
                        host: format!("{}.invalid", spec.name),
                        port: None,
                    },
                    via: None,
                    identity_file: None,
                    host_keys: Vec::new(),
                }),
            };
            machines.insert(machine.id.clone(), machine.clone());
            machine
        })
    }
}

#[async_trait]
impl Driver for FakeDriver {
    fn name(&self) -> &'static str {
        "fake"
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        Ok(Availability { summary: "memory".to_owned() })
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Machine, ComputeError> {
        tokio::task::yield_now().await;
        let machine = self.create_machine(spec);
        tokio::task::yield_now().await;
        Ok(machine)
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Machine>, ComputeError> {
        Ok(self.with(|_, machines| {
            machines.values().find(|machine| machine.request_id == request_id).cloned()
        }))
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Machine>, ComputeError> {
        let all = self.has(PlantedFault::ListsAllClusters);
        let mut listed: Vec<Machine> = self.with(|_, machines| {
            let shown = machines.values().filter(|machine| all || machine.cluster == cluster);
            shown.cloned().collect()
        });
        listed.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(listed)
    }

    async fn destroy(&self, machine: &Machine) -> Result<(), ComputeError> {
        let removed = self.with(|_, machines| {
            let before = machines.len();
            machines.retain(|id, kept| {
                let meant = if self.has(PlantedFault::DestroysById) {
                    *id == machine.id
                } else {
                    kept.request_id == machine.request_id && kept.cluster == machine.cluster
                };
                !meant || self.has(PlantedFault::KeepsMachines)
            });
            before - machines.len()
        });
        assert!(removed > 0 || !self.has(PlantedFault::PanicsOnMissingMachine), "no such machine");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::compute::conformance;

    #[tokio::test]
    async fn correct_driver_passes_the_conformance_tests() {
        let driver = FakeDriver::default();
        conformance::assert_conforms(&driver, Duration::from_micros(50)).await;
        let created = driver.with(|count, _| *count);
        assert_eq!(created, u64::from(conformance::machine_count(false)), "announced machines");
    }

    #[tokio::test]
    async fn conformance_tests_detect_every_faulty_driver() {
        for fault in [
            PlantedFault::ForgetsRequests,
            PlantedFault::ListsAllClusters,
            PlantedFault::LosesLabels,
            PlantedFault::DestroysById,
            PlantedFault::PanicsOnMissingMachine,
            PlantedFault::KeepsMachines,
        ] {
            let run = tokio::spawn(async move {
                conformance::assert_conforms(
                    &FakeDriver::with_fault(fault),
                    Duration::from_micros(50),
                )
                .await;
            });
            assert!(run.await.is_err(), "{fault:?} goes unnoticed");
        }
    }
}
