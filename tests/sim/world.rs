//! Holds the simulated cluster and its scheduler. Time passes in rounds. In each round, the network
//! delivers its datagrams, every process runs once, and the invariants are checked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use raptor::cli::embedded::{self, EmbeddedEnvironment, Output};
use raptor_agent::daemon::AgentFailure;
use raptor_agent::host::HostEvent;
use raptor_api::{AdmitRequest, AgentError, ApiClient, ClientError, WriteRequest};
use raptor_machines::initialise::{adopt, initialise, load_key_and_machine_file};
use raptor_machines::machine_file::{AgentInitRequest, MachineDescription, NewCluster};
use raptor_model::{FieldChange, NodeId, Role, TaskSpec};
use raptor_planner::fields;
use raptor_sys::retry::{Backoff, Retryable as _};
use raptor_sys::simulation::run_with;

use crate::agent::Agent;
use crate::cloud::Cloud;
use crate::history::{FOREVER, Fault, History, Step, reject};
use crate::invariants::{Checker, Invariant, Verdict, check_condition};
use crate::machine::engine::TaskEventKind;
use crate::machine::{Machine, Stage, Stall};
use crate::network::Network;
use crate::process::{Pace, Process};
use crate::timeline::Timeline;
use crate::workload::{App, Operation, SERVER, merge};

/// How long the init system waits before it starts an agent again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// An operator gives up on a command after this time.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// The timeout of the `wait-for` step.
const EVENT_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of the `await` step.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(180);

pub struct World {
    pub now: Duration,
    /// The length of a round, which is also the latency of the network unless that is fast.
    round: Duration,
    pub machines: Vec<Arc<Machine>>,
    /// The member on each machine, in the order of `machines`.
    pub members: Vec<Member>,
    /// All commands so far, in the order in which they started.
    pub commands: Vec<Command>,
    /// All faults so far, in the order in which they were injected.
    pub faults: Vec<InjectedFault>,
    pub checker: Checker,
    /// Whether the invariants are checked. They know only the apps of [`App`], and would distort
    /// measurements.
    pub is_checked: bool,
    pub network: Network,
    pub timeline: Timeline,
    directory: PathBuf,
    /// The names that `let` steps have given to machines.
    pub aliases: BTreeMap<String, usize>,
    /// The machine of the event that the last `wait-for` step has seen.
    pub last_event_on: Option<usize>,
    /// See [`Step::AllowMisses`].
    pub allows_misses: bool,
    pub cloud: Arc<Cloud>,
}

#[derive(Default)]
pub struct Member {
    /// `None` until raptor is installed.
    pub id: Option<NodeId>,
    pub agent: Option<Agent>,
    restarts_at: Duration,
    stall: Option<Stall>,
    /// Whether the agent has learned of its eviction, and has exited for good.
    pub has_retired: bool,
}

pub struct Command {
    pub machine: usize,
    pub operation: Operation,
    /// When the command ran. The end is [`FOREVER`] while the command is running.
    pub time: Range<Duration>,
    /// `None` if the command is running or was killed.
    pub output: Option<Output>,
    process: Option<Process<Output>>,
}

impl Command {
    pub fn has_succeeded(&self) -> bool {
        self.output.as_ref().is_some_and(|output| output.is_success)
    }

    pub fn has_printed(&self, text: &str) -> bool {
        self.output
            .as_ref()
            .is_some_and(|output| output.stdout.contains(text) || output.stderr.contains(text))
    }
}

pub struct InjectedFault {
    pub machine: usize,
    pub fault: Fault,
    pub time: Range<Duration>,
}

/// A running task of an app's main service.
pub struct Server {
    pub machine: usize,
    pub spec: TaskSpec,
}

impl World {
    /// Creates a world without machines.
    pub fn new(seed: u64, directory: &Path, timeline: Timeline) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(!seed);
        Self {
            now: Duration::ZERO,
            round: Duration::from_millis(rng.random_range(10..=50)),
            machines: Vec::new(),
            members: Vec::new(),
            commands: Vec::new(),
            faults: Vec::new(),
            checker: Checker::default(),
            is_checked: true,
            network: Network::new(rng.random()),
            timeline,
            directory: directory.to_owned(),
            aliases: BTreeMap::new(),
            last_event_on: None,
            allows_misses: false,
            cloud: Cloud::new(directory, rng.random()),
        }
    }

    /// Creates the cluster of `history`, and deploys its apps.
    pub fn start(history: &History, directory: &Path, timeline: Timeline) -> Verdict<Self> {
        let mut world = Self::new(history.seed, directory, timeline);
        for _ in 0..history.members {
            world.admit_machine()?.install();
            world.wait(Duration::from_millis(200))?;
        }
        world.wait(Duration::from_secs(2))?;

        for app in &history.apps {
            world.perform(&format!("on m1 deploy {} v0", app.name()))?;
            world.perform("expect success")?;
        }
        // The volumes get their first copies and leases meanwhile.
        world.wait(Duration::from_secs(8))?;
        Ok(world)
    }

    /// Creates a machine and makes it a member. Its agent starts when it is installed.
    pub fn admit_machine(&mut self) -> Verdict<Arc<Machine>> {
        let is_founder = self.machines.is_empty();
        let machine = self.cloud.add_machine(format!("m{}", self.machines.len() + 1));
        let request = AgentInitRequest {
            description: MachineDescription {
                name: machine.name.parse().unwrap(),
                compute_type: "adopted".to_owned(),
                server_type: "headless".to_owned(),
                labels: [].into(),
                listen: Some(machine.address),
                ssh_port: None,
                ssh_user: None,
            },
            force: false,
            challenge: None,
            found: is_founder.then(|| NewCluster {
                cluster: "default".parse().unwrap(),
                nonce: 1,
                recovery: None,
            }),
        };
        let id = run_with(machine.clone(), || initialise(&machine.home, &request)).unwrap().node_id;

        if !is_founder {
            let admission = AdmitRequest {
                node: id,
                name: request.description.name,
                role: Role::Full,
                endpoints: vec![machine.address],
                request_id: None,
            };
            let bootstrap = self.ask(0, async move |api| api.call(&admission).await)?.unwrap();
            run_with(machine.clone(), || adopt(&machine.home, &bootstrap, false)).unwrap();
        }

        Ok(machine)
    }

    /// Performs one line of a history.
    pub fn perform(&mut self, line: &str) -> Verdict {
        match Step::parse(line, &|word| self.find(word)) {
            Step::Wait(duration) => self.wait(duration)?,
            Step::AwaitCommands => self.await_commands()?,
            Step::WaitFor(kind) => self.wait_for(kind)?,
            Step::Expect(condition) => {
                self.await_commands()?;
                self.await_condition(&condition, Duration::ZERO)?;
            }
            Step::Await(condition) => self.await_condition(&condition, CONDITION_TIMEOUT)?,
            Step::Let { alias, machine } => drop(self.aliases.insert(alias, machine)),
            Step::Heal => self.heal(),
            Step::AllowMisses => self.allows_misses = true,
            Step::MakeNetworkFast => self.network.is_fast = true,
            Step::LetCloudReadDisks => self.cloud.reads_disks.store(true, Ordering::Relaxed),
            Step::SetWriting(is_writing) => self.checker.writes.is_paused = !is_writing,
            Step::Run { machine, operation } => self.start_command(machine, operation),
            Step::KillCommands => self.kill_commands(|_| true),
            Step::Inject { machine, fault, duration } => self.inject(machine, fault, duration),
            Step::RestartAgent { machine } => {
                self.machines[machine].notify(HostEvent::Terminate);
                self.inject(machine, Fault::RestartAgent, 3 * RESTART_DELAY);
            }
            Step::CrashTasks { machine } => self.machines[machine].engine().kill_if(|_| true),
            Step::InstallEngine { machine } => self.install_engine(machine)?,
        }
        Ok(())
    }

    fn install_engine(&mut self, index: usize) -> Verdict {
        self.machines[index].state().has_engine = true;
        let path = fields::member(self.id(index)).path().join("has_engine");
        let changes = vec![FieldChange::Set { path, value: true.into() }];
        let request = WriteRequest { note: "note a container engine".to_owned(), changes };
        // A member that has just joined may still wait for the document.
        let write = async move |api: ApiClient| {
            let delays = Backoff::constant(Duration::from_millis(100));
            (|| api.write_document(&request))
                .retry(delays.delays_within(Duration::from_secs(3)))
                .when(|error| matches!(error, ClientError::Rejected(AgentError::Unavailable(_))))
                .await
        };
        if let Err(error) = self.ask(index, write)? {
            self.miss(format!("the engine is not recorded: {error}"));
        }
        Ok(())
    }

    /// Handles a step that has no target. This rejects the history unless it allows misses, because
    /// a handwritten history would otherwise pass without testing its race.
    pub fn miss(&self, reason: String) {
        if !self.allows_misses {
            reject(reason);
        }
        self.timeline.record(None, format!("missed: {reason}"));
    }

    fn inject(&mut self, machine: usize, fault: Fault, duration: Duration) {
        let end = self.now + duration;
        if fault == Fault::StallAgent {
            self.members[machine].stall =
                Some(Stall { readings_left: self.machines[machine].random(0..30), until: end });
        }
        self.faults.push(InjectedFault { machine, fault, time: self.now..end });
        self.apply_faults(machine);
    }

    fn wait_for(&mut self, kind: TaskEventKind) -> Verdict {
        let deadline = self.now + EVENT_TIMEOUT;
        self.last_event_on = None;
        while self.now < deadline && self.last_event_on.is_none() {
            self.run_round()?;
            let mut events =
                App::ALL.into_iter().flat_map(|app| self.checker.tasks.events_since(self.now, app));
            self.last_event_on =
                events.find(|logged| logged.event.kind == kind).map(|logged| logged.machine);
        }

        if self.last_event_on.is_none() {
            self.miss(format!("no task had the event {kind:?}"));
        }
        Ok(())
    }

    fn await_condition(&mut self, condition: &str, timeout: Duration) -> Verdict {
        let deadline = self.now + timeout;
        while let Err(found) = check_condition(self, condition) {
            if self.now >= deadline {
                return Invariant::Expectation
                    .violated(format!("expected {condition}, but found {found}"));
            }
            self.run_round()?;
        }
        Ok(())
    }

    pub fn id(&self, machine: usize) -> NodeId {
        self.members[machine].id.expect("raptor is not installed there")
    }

    /// Returns the machines that have power, and whose agent considers itself a member.
    pub fn survivors(&self) -> Vec<usize> {
        let survives = |index: &usize| {
            let member = &self.members[*index];
            member.id.is_some() && !member.has_retired && !self.machines[*index].is_off()
        };
        (0..self.members.len()).filter(survives).collect()
    }

    /// Whether a history has changed the usual Compose file of `app`.
    pub fn has_patched(&self, app: App) -> bool {
        self.commands.iter().any(|command| matches!(command.operation, Operation::Deploy { app: deployed, patch: Some(_), .. } if deployed == app))
    }

    pub fn has_rule(&self) -> bool {
        self.commands.iter().any(|command| matches!(command.operation, Operation::Resize(_)))
    }

    /// Whether a command or a rule may have evicted the member of `machine`.
    pub fn may_be_evicted(&self, machine: usize) -> bool {
        self.has_rule() || self.may_be_evicted_by_command(machine)
    }

    pub fn may_be_evicted_by_command(&self, machine: usize) -> bool {
        self.commands.iter().any(|command| match command.operation {
            Operation::Evict(target, _) => target == machine,
            Operation::Prune | Operation::Other(_) => true,
            _ => false,
        })
    }

    pub fn coordinators(&self) -> Vec<usize> {
        let coordinates =
            |index: &usize| self.members[*index].agent.as_ref().is_some_and(Agent::is_coordinator);
        (0..self.members.len()).filter(coordinates).collect()
    }

    pub fn servers(&self, app: App) -> Vec<Server> {
        let mut servers = Vec::new();
        for (index, machine) in self.machines.iter().enumerate() {
            for task in machine.engine().running() {
                if App::of(&task.spec) == app && task.spec.id.service() == SERVER {
                    servers.push(Server { machine: index, spec: task.spec.clone() });
                }
            }
        }
        servers
    }

    pub fn has_run(&self, operation: &Operation) -> bool {
        self.commands.iter().any(|command| command.operation == *operation)
    }

    /// Returns the faults that were in effect at some time since `since`.
    pub fn faults_since(&self, since: Duration) -> impl Iterator<Item = &InjectedFault> {
        self.faults.iter().filter(move |injected| injected.time.end > since)
    }

    /// Heals all faults except the permanent ones.
    pub fn heal(&mut self) {
        // After an eviction, no third member may be left to relay around a cut link.
        let may_lack_relay =
            self.commands.iter().any(|command| matches!(command.operation, Operation::Evict(..)));
        for injected in &mut self.faults {
            if (injected.time.end < FOREVER
                && !matches!(injected.fault, Fault::StallAgent | Fault::RestartAgent))
                || (may_lack_relay && matches!(injected.fault, Fault::CutLinkTo(_)))
            {
                injected.time.end = injected.time.end.min(self.now);
            }
        }
    }

    pub fn start_command(&mut self, index: usize, operation: Operation) {
        let machine = &self.machines[index];
        if machine.is_off() {
            self.miss(format!("{} is off", machine.name));
            return;
        }

        let mut line = format!("raptor {} --yes", self.with_names(&operation.arguments()));
        let mut words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        words.push(format!("--home={}", machine.home.root().display()));
        if let Operation::Deploy { app, version, crashes, patch } = &operation {
            let project = self.directory.join(app.name());
            let file = project.join(format!("{version}.yaml"));
            fs::create_dir_all(project).unwrap();
            let mut content = app.compose_file(version, *crashes);
            if let Some(patch) = patch {
                merge(&mut content, patch);
            }
            fs::write(&file, content.to_string()).unwrap();
            words.push(format!("--file={}", file.display()));
            line = format!("{line} --file={version}.yaml");
        }

        self.timeline.record(Some(index), format!("$ {line}"));

        let input = if let Operation::SetSecret { value } = &operation { value } else { "text" };
        let host = EmbeddedEnvironment {
            agent: machine.clone(),
            infrastructure: machine.clone(),
            input: input.to_owned(),
        };
        let command = embedded::parse_and_run(words, host)
            .unwrap_or_else(|error| reject(error.render(false)));
        let process = Some(Process::spawn(machine, command));
        self.commands.push(Command {
            machine: index,
            operation,
            time: self.now..FOREVER,
            output: None,
            process,
        });
    }

    pub fn kill_commands(&mut self, is_victim: impl Fn(&Command) -> bool) {
        for command in self.commands.iter_mut().filter(|command| is_victim(command)) {
            if command.process.take().is_some() {
                command.time.end = self.now;
                self.timeline.record(
                    Some(command.machine),
                    format!("killed: {}", command.operation.arguments()),
                );
            }
        }
    }

    pub fn await_commands(&mut self) -> Verdict {
        let deadline = self.now + COMMAND_TIMEOUT;
        while self.now < deadline && self.commands.iter().any(|command| command.process.is_some()) {
            self.run_round()?;
        }
        self.kill_commands(|_| true);
        Ok(())
    }

    /// Calls the API of a machine's agent, and lets time pass until `request` has finished.
    pub fn ask<T>(
        &mut self,
        index: usize,
        request: impl AsyncFnOnce(ApiClient) -> T + 'static,
    ) -> Verdict<T> {
        let api = ApiClient::with_transport(self.machines[index].clone());
        let mut process = Process::spawn(&self.machines[index], async move { request(api).await });
        loop {
            self.run_round()?;
            if let Some(result) = process.run(self.pace()) {
                return Ok(result);
            }
        }
    }

    pub fn wait(&mut self, duration: Duration) -> Verdict {
        let end = self.now + duration;
        while self.now < end {
            self.run_round()?;
        }
        Ok(())
    }

    fn pace(&self) -> Pace {
        if self.network.is_fast { Pace::Jumping } else { Pace::Gradual(self.round) }
    }

    fn run_round(&mut self) -> Verdict {
        let previous = self.now;
        self.now += self.round;
        if self.network.is_fast {
            // The processes have sent these datagrams at the very end of the previous round.
            self.network.transfer(previous, &self.machines);
            self.now = self.network.next_arrival().map_or(self.now, |next| next.min(self.now));
        }
        self.timeline.set_time(self.now);
        self.follow_cloud();
        self.network.transfer(self.now, &self.machines);

        let has_fault_ended =
            self.faults.iter().any(|injected| (previous..=self.now).contains(&injected.time.end));
        for index in 0..self.machines.len() {
            let machine = Arc::clone(&self.machines[index]);
            machine.set_time(self.now);
            if has_fault_ended {
                self.apply_faults(index);
            }
            run_with(machine.clone(), || machine.supervise());
            self.run_agent(index);
        }

        let exited = self.run_commands();
        if !self.is_checked {
            return Ok(());
        }

        let mut checker = std::mem::take(&mut self.checker);
        let verdict = checker.check_round(self, &exited);
        self.checker = checker;
        verdict
    }

    /// Notices the machines that were created, installed or destroyed in the last round.
    fn follow_cloud(&mut self) {
        while let Some(machine) = self.cloud.machine(self.machines.len()) {
            self.timeline
                .record(Some(self.machines.len()), format!("is created as {}", machine.name));
            self.machines.push(machine);
            self.members.push(Member::default());
        }

        for index in 0..self.machines.len() {
            let machine = &self.machines[index];
            let stage = machine.state().stage;
            if stage == Stage::Installed && self.members[index].id.is_none() {
                self.members[index].id =
                    Some(load_key_and_machine_file(&machine.home).unwrap().0.node_id());
            } else if stage == Stage::Destroyed && !machine.has(Fault::Destroyed) {
                self.inject(index, Fault::Destroyed, FOREVER);
            }
        }
    }

    fn apply_faults(&mut self, index: usize) {
        let machine = Arc::clone(&self.machines[index]);
        let own = self.faults_since(self.now).filter(|injected| injected.machine == index);
        let faults: BTreeSet<Fault> = own.map(|injected| injected.fault).collect();
        let before = machine.faults.send_replace(faults.clone());

        for fault in before.difference(&faults) {
            self.timeline.record(Some(index), format!("fault ends: {fault:?}"));
            match fault {
                Fault::PowerCut => machine.boot(),
                Fault::WrongClock(_) => machine.set_clock(0),
                _ => {}
            }
        }

        for fault in faults.difference(&before) {
            self.timeline.record(Some(index), format!("fault: {fault:?}"));
            match fault {
                Fault::KillAgent => self.members[index].agent = None,
                Fault::PowerCut | Fault::Destroyed => {
                    self.members[index].agent = None;
                    self.kill_commands(|command| command.machine == index);
                    machine.power_off();
                }
                Fault::WrongClock(seconds) => machine.set_clock(*seconds),
                _ => {}
            }
        }
    }

    fn run_agent(&mut self, index: usize) {
        let pace = self.pace();
        let machine = &self.machines[index];
        let member = &mut self.members[index];
        let halts = |fault: &Fault| {
            matches!(fault, Fault::KillAgent | Fault::SuspendAgent) || fault.stops_machine()
        };
        if member.id.is_none()
            || member.has_retired
            || self.now < member.restarts_at
            || machine.faults.borrow().iter().any(halts)
        {
            return;
        }

        self.timeline.set_running(index);
        let agent = member.agent.get_or_insert_with(|| Agent::start(machine, self.is_checked));
        machine.state().stall = member.stall.take();
        let exit = agent.process.run(pace);
        member.stall = machine.state().stall.take();

        if let Some(result) = exit {
            member.agent = None;
            member.restarts_at = self.now + RESTART_DELAY;
            member.has_retired = matches!(result, Err(AgentFailure::Evicted(_)));
            let reason =
                result.map_or_else(|error| error.to_string(), |_| "it was asked to".to_owned());
            self.timeline.record(Some(index), format!("the agent has exited: {reason}"));
        }
    }

    /// Returns the indices of the commands that have exited in this round.
    fn run_commands(&mut self) -> Vec<usize> {
        let pace = self.pace();
        let mut exited = Vec::new();
        for (index, command) in self.commands.iter_mut().enumerate() {
            let Some(process) = &mut command.process else { continue };
            self.timeline.set_running(command.machine);
            let Some(output) = process.run(pace) else { continue };

            let result = if output.is_success { "succeeded" } else { "failed" };
            self.timeline.record(
                Some(command.machine),
                format!("{result}: {}", command.operation.arguments()),
            );
            let stdout = if command.operation == Operation::Status { "" } else { &output.stdout };
            for line in stdout.lines().chain(output.stderr.lines()) {
                self.timeline.record(Some(command.machine), format!("  | {line}"));
            }

            command.process = None;
            command.time.end = self.now;
            command.output = Some(output);
            exited.push(index);
        }
        exited
    }
}
