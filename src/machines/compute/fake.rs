//! An in-memory driver for tests, including those of the conformance suite itself.

use std::collections::BTreeMap;
use std::sync::Mutex;

use async_trait::async_trait;
use raptor_model::{ClusterId, Machine, MachineAccess, MachineSpec, RequestId, SshDestination};
use raptor_sys::sync::lock;

use crate::compute::{Availability, ComputeError, Driver};

/// A requirement that a fake violates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedFault {
    ForgetsRequests,
    /// A list contains every cluster's machines.
    ListsAllClusters,
    LosesLabels,
    /// Destroy checks only the id, not the labels.
    DestroysById,
    MissesTheGone,
    KeepsMachines,
}

#[derive(Debug, Default)]
pub(crate) struct FakeDriver {
    flaw: Option<PlantedFault>,
    machines: Mutex<(u64, BTreeMap<String, Machine>)>,
}

impl FakeDriver {
    fn flawed(flaw: PlantedFault) -> Self {
        Self { flaw: Some(flaw), ..Self::default() }
    }

    fn has(&self, flaw: PlantedFault) -> bool {
        self.flaw == Some(flaw)
    }

    fn with<T>(&self, action: impl FnOnce(&mut u64, &mut BTreeMap<String, Machine>) -> T) -> T {
        let mut guard = lock(&self.machines);
        let (count, machines) = &mut *guard;
        action(count, machines)
    }

    fn make(&self, spec: &MachineSpec) -> Machine {
        self.with(|count, machines| {
            let before = machines.values().find(|machine| machine.request_id == spec.request_id);
            if let Some(machine) = before.filter(|_| !self.has(PlantedFault::ForgetsRequests)) {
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
        let machine = self.make(spec);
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
        let before = self.with(|_, machines| {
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
        assert!(before > 0 || !self.has(PlantedFault::MissesTheGone), "no such machine");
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
        for flaw in [
            PlantedFault::ForgetsRequests,
            PlantedFault::ListsAllClusters,
            PlantedFault::LosesLabels,
            PlantedFault::DestroysById,
            PlantedFault::MissesTheGone,
            PlantedFault::KeepsMachines,
        ] {
            let run = tokio::spawn(async move {
                conformance::assert_conforms(&FakeDriver::flawed(flaw), Duration::from_micros(50))
                    .await;
            });
            assert!(run.await.is_err(), "{flaw:?} goes unnoticed");
        }
    }
}
