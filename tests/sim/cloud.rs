//! The fake cloud. It owns all machines of a run, and creates more for rules and for `raptor
//! spawn`.
//!
//! Its machines are set up like `local` machines, through their home directories, so SSH is not
//! simulated.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use raptor_api::{ApiClient, ClientError};
use raptor_machines::compute::{Availability, ComputeCause, ComputeError, Driver, SecretLookup};
use raptor_machines::config::Home;
use raptor_machines::data_markers;
use raptor_machines::infrastructure::Infrastructure;
use raptor_model::data_marker::DataMarker;
use raptor_model::{ClusterId, Machine as Listing, MachineAccess, MachineSpec, RequestId};
use raptor_sys::error::SystemError;
use raptor_sys::sync::lock;
use serde_json::Value;
use tokio::time::sleep;

use crate::history::Fault;
use crate::machine::{Machine, Stage};

/// The only compute type that works in the simulation.
pub const COMPUTE_TYPE: &str = "hetzner";
/// No history needs this many machines. Reaching the limit means that a controller creates machines
/// in an endless loop.
const MACHINES_MAX: usize = 40;

pub struct Cloud {
    directory: PathBuf,
    seed: u64,
    /// Whether the driver can read the disk of a stopped machine, as Docker's driver can.
    pub reads_disks: AtomicBool,
    /// All machines in the order of their creation, including the operator's own and the destroyed
    /// ones.
    machines: Mutex<Vec<Arc<Machine>>>,
    /// The rented machines that have not been destroyed.
    instances: Mutex<BTreeMap<RequestId, Instance>>,
}

#[derive(Clone)]
pub struct Instance {
    pub spec: MachineSpec,
    pub machine: Arc<Machine>,
}

impl Cloud {
    /// Creates a cloud whose machines keep their files below `directory`.
    pub fn new(directory: &Path, seed: u64) -> Arc<Self> {
        Arc::new(Self {
            directory: directory.to_owned(),
            seed,
            reads_disks: AtomicBool::new(false),
            machines: Mutex::default(),
            instances: Mutex::default(),
        })
    }

    pub fn add_machine(self: &Arc<Self>, name: String) -> Arc<Machine> {
        let mut machines = lock(&self.machines);
        let number = u16::try_from(machines.len() + 1).unwrap();

        let machine = Machine::new(
            self,
            name,
            &self.directory,
            number,
            self.seed.wrapping_add(number.into()),
        );
        machines.push(Arc::clone(&machine));
        machine
    }

    fn rent_machine(self: &Arc<Self>, name: String) -> Arc<Machine> {
        assert!(lock(&self.machines).len() < MACHINES_MAX, "the cluster creates too many machines");
        self.add_machine(name)
    }

    pub fn machine(&self, index: usize) -> Option<Arc<Machine>> {
        lock(&self.machines).get(index).cloned()
    }

    pub fn instances(&self) -> Vec<Instance> {
        lock(&self.instances).values().cloned().collect()
    }

    fn machine_with(&self, home: &Home) -> Arc<Machine> {
        lock(&self.machines).iter().find(|machine| machine.home == *home).cloned().unwrap()
    }
}

impl Instance {
    fn listing(&self) -> Listing {
        Listing {
            id: self.machine.address.to_string(),
            request_id: self.spec.request_id,
            cluster: self.spec.cluster,
            name: self.spec.name.clone(),
            running: !self.machine.is_off(),
            access: Some(MachineAccess::Local { home: self.machine.home.root().to_owned() }),
        }
    }
}

impl Infrastructure for Machine {
    fn open_driver(
        &self,
        compute_type: &str,
        _settings: &Value,
        _machines: &Path,
        _secrets: SecretLookup,
    ) -> Result<Box<dyn Driver>, ComputeError> {
        if compute_type != COMPUTE_TYPE {
            let cause = ComputeCause::UnknownDriver { driver: compute_type.to_owned() };
            return Err(ComputeError::new(compute_type, None, "simulate it", cause));
        }
        Ok(Box::new(FakeDriver { caller: self.shared() }))
    }

    fn start_agent(&self, home: &Home) -> anyhow::Result<u64> {
        self.cloud().machine_with(home).install();
        Ok(0)
    }

    fn agent_client(&self, home: &Home) -> Result<ApiClient, ClientError> {
        let machine = self.cloud().machine_with(home);
        if machine.is_off() || machine.has(Fault::Partition) != self.has(Fault::Partition) {
            return Err(ClientError::Unreachable {
                socket: home.socket_file(),
                why: "no route to host".to_owned(),
            });
        }
        Ok(ApiClient::with_transport(machine))
    }
}

/// The cloud's API, as the machine `caller` sees it.
pub struct FakeDriver {
    pub caller: Arc<Machine>,
}

impl FakeDriver {
    /// Simulates one API call. The request and the response each take time, and either can be lost.
    async fn call<T>(
        &self,
        handle: impl FnOnce(&Arc<Cloud>) -> T + Send,
    ) -> Result<T, ComputeError> {
        self.transmit().await?;
        let response = handle(&self.caller.cloud());
        self.transmit().await?;
        Ok(response)
    }

    async fn transmit(&self) -> Result<(), ComputeError> {
        let is_flaky = self.caller.has(Fault::FlakyCloud);
        let latency =
            Duration::from_millis(self.caller.random(20..if is_flaky { 5000 } else { 400 }));
        sleep(latency).await;

        if is_flaky && self.caller.random(0..3) == 0 {
            let cause = SystemError::TimedOut { what: "the request".to_owned(), after: latency };
            return Err(self.error(None, "call the cloud", cause.into()));
        }
        Ok(())
    }
}

#[async_trait]
impl Driver for FakeDriver {
    fn name(&self) -> &str {
        COMPUTE_TYPE
    }

    async fn check(&self) -> Result<Availability, ComputeError> {
        self.call(|_| Availability { summary: "simulated".to_owned() }).await
    }

    async fn create(&self, spec: &MachineSpec) -> Result<Listing, ComputeError> {
        self.call(|cloud| {
            let rent = || Instance {
                spec: spec.clone(),
                machine: cloud.rent_machine(spec.name.to_string()),
            };
            lock(&cloud.instances).entry(spec.request_id).or_insert_with(rent).listing()
        })
        .await
    }

    async fn find(&self, request_id: RequestId) -> Result<Option<Listing>, ComputeError> {
        self.call(|cloud| lock(&cloud.instances).get(&request_id).map(Instance::listing)).await
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<Listing>, ComputeError> {
        let mut listings: Vec<Listing> =
            self.call(|cloud| cloud.instances().iter().map(Instance::listing).collect()).await?;
        listings.retain(|listing| listing.cluster == cluster);
        listings.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(listings)
    }

    async fn destroy(&self, listing: &Listing) -> Result<(), ComputeError> {
        self.call(|cloud| {
            let mut instances = lock(&cloud.instances);
            if instances
                .get(&listing.request_id)
                .is_some_and(|instance| instance.spec.cluster == listing.cluster)
            {
                instances.remove(&listing.request_id).unwrap().machine.state().stage =
                    Stage::Destroyed;
            }
        })
        .await
    }

    async fn data_markers(
        &self,
        listing: &Listing,
    ) -> Result<Option<Vec<DataMarker>>, ComputeError> {
        let Some(MachineAccess::Local { home }) = &listing.access else { return Ok(None) };
        let read = || data_markers::list(&Home::new(home)).unwrap().into_iter().collect();
        self.call(|cloud| cloud.reads_disks.load(Ordering::Relaxed).then(read)).await
    }
}
