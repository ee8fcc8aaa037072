//! The fake machine. Its tasks, gateway, fences and files outlive its agent.

pub mod copier;
pub mod engine;
mod gateway;
pub mod socket;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use engine::Engine;
use futures_util::stream::poll_fn;
use futures_util::{FutureExt as _, StreamExt as _};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use raptor_agent::host::copier::{CopierHandler, CopierJob};
use raptor_agent::host::gateway::{Gateway, GatewayTable};
use raptor_agent::host::webhook::WebhookRequest;
use raptor_agent::host::{Host, HostEvent, HostSubscription, Socket};
use raptor_api::AgentError;
use raptor_api::notify::DeliveryError;
use raptor_machines::config::Home;
use raptor_machines::executor::spawned_key_file;
use raptor_machines::infrastructure::Infrastructure;
use raptor_machines::program::ProcessEvent;
use raptor_mesh::SocketError;
use raptor_model::notification::Notification;
use raptor_model::{ClusterId, Moment, NodeId, TaskSpec, Timestamp};
use raptor_planner::services::survey::FoundContents;
use raptor_runtime::{TaskError, TaskRuntime};
use raptor_snapshots::SnapshotError;
use raptor_sys::disk::DiskSpace;
use raptor_sys::simulation::Kernel;
use raptor_sys::sync::lock;
use raptor_sys::{lease_file, memory_directory};
use serde_json::Value;
use socket::{Datagram, FakeSocket};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{advance, sleep};

use crate::agent::Call;
use crate::cloud::Cloud;
use crate::history::Fault;
use crate::invariants::WrappedKey;

/// Every history begins on 2030-01-01, in Unix time.
const EPOCH: Duration = Duration::from_secs(1_893_456_000);
const DISK_BYTES: u64 = 100 << 30;
const MEMORY_BYTES: u64 = 16 << 30;

pub struct Machine {
    /// The member name of this machine.
    pub name: String,
    pub address: SocketAddr,
    pub home: Home,
    /// The faults that are in effect.
    pub faults: watch::Sender<BTreeSet<Fault>>,
    /// The speed of this machine's monotonic clock, in percent.
    clock_speed: u32,
    state: Mutex<State>,
    engine: Mutex<Engine>,
    datagram_arrived: Notify,
    this: Weak<Self>,
    cloud: Weak<Cloud>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Blank,
    /// The init system runs an agent.
    Installed,
    Destroyed,
}

/// A suspension that begins in the middle of a computation.
pub struct Stall {
    /// How often the agent reads the wall clock before it is suspended.
    pub readings_left: u64,
    pub until: Duration,
}

pub struct State {
    pub stage: Stage,
    /// Whether a history has installed a container engine, or a rule has requested one.
    pub has_engine: bool,
    /// A pending stall. It is only set while the agent's process is being polled.
    pub stall: Option<Stall>,
    /// The true time since the start of the history.
    now: Duration,
    booted_at: Duration,
    clock_offset_seconds: i64,
    rng: Xoshiro256PlusPlus,
    inbox: VecDeque<Datagram>,
    pub outbox: Vec<Datagram>,
    pub listener: Option<mpsc::Sender<Call>>,
    subscriber: Option<mpsc::UnboundedSender<HostEvent>>,
    gateway_table: GatewayTable,
    /// Every key of the secret that an agent of this machine has ever had in its document.
    pub secret_keys: BTreeSet<WrappedKey>,
    /// The members whose eviction this machine has signed.
    pub evicted_members: BTreeSet<NodeId>,
    /// The notifications that a target has accepted from this machine since the last round.
    pub notifications: Vec<Notification>,
    /// The locked file of each lease that a fence watches.
    fences: BTreeMap<PathBuf, File>,
}

impl Machine {
    /// Creates a machine that keeps its files below `directory`. `number` counts from 1.
    pub fn new(
        cloud: &Arc<Cloud>,
        name: String,
        directory: &Path,
        number: u16,
        seed: u64,
    ) -> Arc<Self> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let [high, low] = number.to_be_bytes();
        Arc::new_cyclic(|this| Self {
            address: ([10, 0, high, low], 7000).into(),
            home: Home::new(directory.join(format!("m{number}"))),
            name,
            faults: watch::Sender::default(),
            clock_speed: rng.random_range(98..=103),
            state: Mutex::new(State {
                stage: Stage::Blank,
                has_engine: false,
                stall: None,
                now: Duration::ZERO,
                booted_at: Duration::ZERO,
                clock_offset_seconds: 0,
                rng,
                inbox: VecDeque::new(),
                outbox: Vec::new(),
                listener: None,
                subscriber: None,
                gateway_table: GatewayTable::default(),
                secret_keys: BTreeSet::new(),
                evicted_members: BTreeSet::new(),
                notifications: Vec::new(),
                fences: BTreeMap::new(),
            }),
            engine: Mutex::default(),
            datagram_arrived: Notify::new(),
            this: this.clone(),
            cloud: Arc::downgrade(cloud),
        })
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn engine(&self) -> MutexGuard<'_, Engine> {
        lock(&self.engine)
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.borrow().contains(&fault)
    }

    pub fn is_off(&self) -> bool {
        self.faults.borrow().iter().any(|fault| fault.stops_machine())
    }

    pub fn cloud(&self) -> Arc<Cloud> {
        self.cloud.upgrade().unwrap()
    }

    pub fn random(&self, range: Range<u64>) -> u64 {
        self.state().rng.random_range(range)
    }

    /// Lets the agent start. The home directory must already belong to a cluster.
    pub fn install(&self) {
        if self.state().stage != Stage::Blank {
            return;
        }
        self.state().stage = Stage::Installed;

        // Commands use the agent of their home if this file exists.
        fs::write(self.home.socket_file(), "").unwrap();
        // Without this file, raptor would run `ssh-keygen`.
        let key = spawned_key_file(&self.home).with_extension("pub");
        fs::create_dir_all(key.parent().unwrap()).unwrap();
        fs::write(
            key,
            format!("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI{:043} raptor", self.random(0..u64::MAX)),
        )
        .unwrap();
    }

    pub fn set_time(&self, now: Duration) {
        self.state().now = now;
    }

    /// Lets the fences and the tasks' supervisors act. The machine must be the current kernel.
    pub fn supervise(&self) {
        let uptime = self.uptime();
        let mut fences = std::mem::take(&mut self.state().fences);
        fences.retain(|_, file| file.metadata().unwrap().nlink() > 0);
        for (lease, _) in fences.extract_if(.., |_, file| lease_file::expiry(file) <= uptime) {
            fs::remove_file(&lease).unwrap();
            self.engine().kill_if(|task| task.spec.lease.as_ref() == Some(&lease));
        }
        self.state().fences = fences;

        let now = self.state().now;
        self.engine().advance(now);
    }

    pub fn power_off(&self) {
        self.engine().power_off();
        memory_directory::remove(&self.home.secrets_directory_link());

        let mut state = self.state();
        state.fences.clear();
        state.gateway_table = GatewayTable::default();
    }

    pub fn boot(&self) {
        let mut state = self.state();
        state.booted_at = state.now;
    }

    /// Makes the wall clock wrong by this many seconds.
    pub fn set_clock(&self, offset_seconds: i64) {
        let before = std::mem::replace(&mut self.state().clock_offset_seconds, offset_seconds);
        if before != offset_seconds {
            self.notify(HostEvent::ClockJumped(Duration::from_secs(
                before.abs_diff(offset_seconds),
            )));
        }
    }

    pub fn notify(&self, event: HostEvent) {
        if let Some(subscriber) = &self.state().subscriber {
            let _ = subscriber.send(event);
        }
    }

    pub fn shared(&self) -> Arc<Self> {
        self.this.upgrade().unwrap()
    }

    /// Simulates the latency of a call to another process. The call hangs while `fault` is in
    /// effect.
    async fn call_delay(&self, fault: Fault) {
        sleep(Duration::from_millis(self.random(1..40))).await;
        drop(self.faults.subscribe().wait_for(|faults| !faults.contains(&fault)).await);
    }

    /// Makes the clock of the running process jump if its [`Stall`] is due. The process is then
    /// ahead of the machine, and does not run again until the machine has caught up.
    fn stall_if_due(&self) {
        let mut state = self.state();
        let now = state.now;
        let Some(stall) = &mut state.stall else { return };
        if stall.readings_left > 0 {
            stall.readings_left -= 1;
            return;
        }

        // The first poll moves the clock.
        advance(stall.until.saturating_sub(now) * self.clock_speed / 100).now_or_never();
        state.stall = None;
    }

    fn system_time(&self) -> SystemTime {
        let state = self.state();
        let epoch = EPOCH.as_secs().saturating_add_signed(state.clock_offset_seconds);
        SystemTime::UNIX_EPOCH + Duration::from_secs(epoch) + state.now
    }
}

impl Kernel for Machine {
    fn wall_clock(&self) -> Timestamp {
        self.stall_if_due();
        self.system_time().into()
    }

    fn uptime(&self) -> Moment {
        let state = self.state();
        Moment::at(state.now.saturating_sub(state.booted_at) * self.clock_speed / 100)
    }

    fn boot_id(&self) -> String {
        format!("{}-{}", self.name, self.state().booted_at.as_millis())
    }

    fn process_id(&self) -> u32 {
        1000
    }

    fn file_id(&self, path: &Path) -> String {
        // A resolved path contains the random name of the run's directory. Its last part is enough,
        // because only the root and the project directories are compared.
        format!("{}:{}", self.boot_id(), path.file_name().unwrap_or_default().display())
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.state().rng.fill_bytes(bytes);
    }

    fn disk_latency(&self) -> Duration {
        let millis = if self.has(Fault::SlowDisk) { 200..1500 } else { 0..8 };
        Duration::from_millis(self.random(millis))
    }

    fn disk_space(&self) -> DiskSpace {
        let free_bytes = if self.has(Fault::FullDisk) { 0 } else { DISK_BYTES / 2 };
        DiskSpace { free_bytes, total_bytes: DISK_BYTES, free_files: None }
    }

    fn memory_bytes(&self) -> u64 {
        MEMORY_BYTES
    }

    fn flush(&self, file: &File) -> io::Result<()> {
        if self.has(Fault::FullDisk) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // The agent compares some modification times with its clock.
        file.set_modified(self.system_time())
    }
}

#[async_trait]
impl Host for Machine {
    fn bind(&self, _listen: Option<SocketAddr>) -> Result<Box<dyn Socket>, SocketError> {
        self.state().inbox.clear();
        Ok(Box::new(FakeSocket(self.shared())))
    }

    fn subscribe(&self) -> io::Result<HostSubscription> {
        let (subscriber, mut events) = mpsc::unbounded_channel();
        self.state().subscriber = Some(subscriber);
        let events = poll_fn(move |context| events.poll_recv(context)).boxed();
        Ok(HostSubscription { events, reports_addresses: true })
    }

    fn has_firewall(&self) -> bool {
        false
    }

    fn has_usage_counters(&self) -> bool {
        false
    }

    fn os_name(&self) -> String {
        "Simulated Linux".to_owned()
    }

    fn docker_binary(&self) -> &'static str {
        "/nonexistent/docker"
    }

    fn open_process_runtime(&self, home: &Home) -> Result<Arc<dyn TaskRuntime>, TaskError> {
        fs::create_dir_all(home.services_directory()).unwrap();
        self.engine().resume_supervisors();
        Ok(self.shared())
    }

    async fn running_processes(&self, _home: &Home) -> Result<Vec<(TaskSpec, i32)>, AgentError> {
        Ok(self.engine().running().map(|task| (task.spec.clone(), i32::MAX)).collect())
    }

    fn gateway(&self, _home: &Home, _cluster: ClusterId, _me: NodeId) -> Arc<dyn Gateway> {
        self.shared()
    }

    fn infrastructure(&self) -> Arc<dyn Infrastructure> {
        self.shared()
    }

    async fn run_program(
        &self,
        _home: &Home,
        _argv: &[String],
        _input: &[u8],
        _limit: Duration,
        events: mpsc::Sender<ProcessEvent>,
    ) {
        let _ = events
            .send(ProcessEvent::Failed("a simulated machine has no programs".to_owned()))
            .await;
    }

    async fn inspect_paths(
        &self,
        paths: BTreeSet<String>,
    ) -> Result<BTreeMap<String, FoundContents>, AgentError> {
        let mut found = BTreeMap::new();
        for path in paths.into_iter().filter(|path| Path::new(path).exists()) {
            let is_empty = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
            found.insert(path, if is_empty { FoundContents::Empty } else { FoundContents::Data });
        }
        Ok(found)
    }

    async fn run_copier(
        &self,
        job: CopierJob,
        handler: &mut dyn CopierHandler,
    ) -> Result<Value, SnapshotError> {
        copier::Copier { machine: self, handler }.run(job).await
    }

    /// Delivers a notification to a target on the simulated internet. The target understands only
    /// the `json` format.
    async fn send_webhook(&self, request: WebhookRequest) -> Result<(), DeliveryError> {
        sleep(Duration::from_millis(self.random(20..400))).await;
        if self.has(Fault::Partition) || self.has(Fault::NoInternet) {
            return Err(DeliveryError::NotSent { cause: "network is unreachable".to_owned() });
        }
        if self.has(Fault::FailingTarget) {
            return Err(DeliveryError::Rejected { status: 503, retry_after_ms: None });
        }

        self.state().notifications.push(serde_json::from_str(&request.body).unwrap());
        // The sender can die before it learns of its success.
        sleep(Duration::from_millis(self.random(20..400))).await;
        Ok(())
    }

    fn start_fence(&self, _home: &Home, lease: &Path) -> io::Result<()> {
        let file = File::open(lease)?;
        if file.try_lock().is_ok() {
            self.state().fences.insert(lease.to_owned(), file);
        }
        Ok(())
    }
}
