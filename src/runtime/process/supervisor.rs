//! The supervisor process of one process task. It outlives the agent, uses little memory, and exits
//! with its task. If a supervisor is killed, a new one adopts the running task.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};
use std::{io, mem};

use raptor_model::service::RestartCondition;
use raptor_model::{Health, TaskExit, TaskPhase, TaskSpec, Timestamp};
use raptor_sys::lease_file;
use raptor_sys::usage::oom_kills;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use crate::oom::OomWatch;
use crate::process::checks::{self, CheckUpdate, Checks};
use crate::process::directory::{ProcessState, TaskDirectory, notify_agent};
use crate::process::logs::LogCopier;
use crate::process::program::{MainProcess, kill_strays, parse_signal};
use crate::process::user::User;
use crate::restart::RestartCounter;
use crate::{DEFAULT_STOP_GRACE, EXIT_KILLED, NO_LEASE_EXIT_REASON};

/// How often to check whether the task's directory has been deleted, which means that its machine
/// was destroyed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(2);

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

type Terminate = tokio::signal::unix::Signal;

/// Supervises the task in the given directory until it has exited for good. Returns at once if the
/// task already has a supervisor.
///
/// # Errors
///
/// Fails if signal handlers cannot be installed, or if the task's lock, specification, pipes or log
/// cannot be opened. A failure of the task itself is recorded in its state instead.
pub fn supervise(directory: &Path) -> io::Result<()> {
    // This fails only if the process already leads a session, in which case it needs no new one.
    let _ = rustix::process::setsid();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(TaskDirectory::new(directory)))
}

async fn run(directory: TaskDirectory) -> io::Result<()> {
    // Install the handler before taking the lock, because the agent may send SIGTERM as soon as it
    // sees the lock.
    let mut terminate = signal(SignalKind::terminate())?;
    // The task would inherit ignored signals, for example from `nohup` or a shell's `&`, and miss
    // its `stop_signal`. A signal that has a handler gets its default action back in execve(2).
    let _handlers = [
        signal(SignalKind::hangup())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::quit())?,
        signal(SignalKind::user_defined1())?,
        signal(SignalKind::user_defined2())?,
    ];

    let Some(_lock) = directory.try_lock_supervisor()? else { return Ok(()) };
    let spec = directory.spec()?;
    let state = directory.state();
    if state.is_final() {
        return Ok(());
    }
    let mut copier = LogCopier::open(&directory)?;
    let may_have_orphan = state.has_started;
    let restarts = RestartCounter::default();
    let mut supervisor = Supervisor { directory, spec, state, may_have_orphan, restarts };
    let phase = tokio::select! {
        phase = supervisor.run(&mut terminate) => phase,
        () = copier.run() => return Ok(()),
    };
    copier.finish();
    if let TaskPhase::Exited { exit: TaskExit { reason: Some(reason), .. } } = &phase {
        copier.append_stderr_line(reason);
    }
    // Write the final state last, so that a reader who sees it also finds the complete log.
    supervisor.state.phase = phase;
    supervisor.state.program = None;
    supervisor.save();
    Ok(())
}

struct Supervisor {
    directory: TaskDirectory,
    spec: TaskSpec,
    state: ProcessState,
    /// Whether a process that an earlier supervisor started may still be running.
    may_have_orphan: bool,
    restarts: RestartCounter,
}

/// The way in which one run of a task finished, or failed to begin.
enum RunOutcome {
    Exited(TaskExit),
    /// The task was asked to stop, or the host is shutting down.
    Stopped(TaskExit),
    /// The task will never start, because it was stopped beforehand.
    Failed(TaskExit),
    /// The task must not start until its member holds the volume lease again.
    Fenced,
}

impl Supervisor {
    /// Runs the task, restarting it as its restart policy demands. Returns the phase in which the
    /// task is left.
    async fn run(&mut self, terminate: &mut Terminate) -> TaskPhase {
        loop {
            let started = Instant::now();
            let outcome = match self.adopt_or_start() {
                Ok(program) => {
                    let outcome = self.watch(program, terminate).await;
                    kill_strays(&self.directory, self.user().as_ref());
                    outcome
                }
                Err(outcome) => outcome,
            };
            let exit = match outcome {
                RunOutcome::Failed(exit) => return TaskPhase::Exited { exit },
                RunOutcome::Stopped(exit) => return self.stopped(exit),
                RunOutcome::Exited(exit) if self.must_stop() => return TaskPhase::Exited { exit },
                RunOutcome::Exited(exit) => exit,
                RunOutcome::Fenced => match self.await_lease(terminate).await {
                    Some(exit) => return self.stopped(exit),
                    None => continue,
                },
            };
            let policy = &self.spec.service.restart;
            let Some(pause) =
                self.restarts.record_exit_and_backoff(policy, exit.code, started.elapsed())
            else {
                return TaskPhase::Exited { exit };
            };
            self.state.phase = TaskPhase::Restarting { exit: exit.clone() };
            self.state.program = None;
            self.state.health = Health::Starting;
            self.save();
            tokio::select! {
                () = sleep(pause) => {}
                _ = terminate.recv() => return self.stopped(exit),
            }
            self.state.restarts += 1;
        }
    }

    fn lacks_lease(&self) -> bool {
        self.spec.lease.as_deref().is_some_and(|path| !lease_file::is_held(path))
    }

    /// Waits until the member holds the lease again or the task must stop, and then returns `None`.
    /// If SIGTERM arrives first, returns the exit to record.
    async fn await_lease(&mut self, terminate: &mut Terminate) -> Option<TaskExit> {
        // Without an exit code, the task would be reported as unable to start.
        let exit = TaskExit {
            code: Some(EXIT_KILLED),
            reason: Some(NO_LEASE_EXIT_REASON.to_owned()),
            at: Some(now()),
            ..TaskExit::default()
        };
        self.state.phase = TaskPhase::Restarting { exit: exit.clone() };
        self.save();
        while self.lacks_lease() && !self.must_stop() {
            tokio::select! {
                () = sleep(LEASE_POLL_INTERVAL) => {}
                _ = terminate.recv() => return Some(exit),
            }
        }
        None
    }

    /// Returns the user that the task runs as. Lookup errors are ignored, because starting the task
    /// already reports them.
    fn user(&self) -> Option<User> {
        User::of(&self.directory, &self.spec).ok().flatten()
    }

    fn must_stop(&self) -> bool {
        self.directory.stop_request().is_some() || !self.directory.exists()
    }

    /// Returns the task's phase after the supervisor received SIGTERM. Without a stop request, the
    /// signal means that the host is shutting down, so the task is marked to restart after the
    /// reboot.
    fn stopped(&self, exit: TaskExit) -> TaskPhase {
        let comes_back = self.spec.service.restart.condition != RestartCondition::Never;
        if comes_back && !self.must_stop() {
            TaskPhase::Restarting { exit }
        } else {
            TaskPhase::Exited { exit }
        }
    }

    /// Adopts the process of an earlier supervisor, or starts a new one. The error says why no
    /// process is running.
    fn adopt_or_start(&mut self) -> Result<MainProcess, RunOutcome> {
        let exit = |reason| TaskExit { reason, at: Some(now()), ..TaskExit::default() };
        if mem::take(&mut self.may_have_orphan)
            && let Some(program) =
                MainProcess::adopt(&self.directory, self.user().as_ref(), self.state.program)
        {
            self.state.program = Some(program.record);
            return Ok(program);
        }
        if self.state.program.is_some() {
            return Err(RunOutcome::Exited(exit(None)));
        }
        if self.must_stop() {
            return Err(RunOutcome::Failed(exit(Some("stopped before it started".to_owned()))));
        }
        if self.lacks_lease() {
            return Err(RunOutcome::Fenced);
        }

        // Record the attempt first, so that if this supervisor is killed right after the start, the
        // next one searches for the process.
        self.state.has_started = true;
        self.state.phase = TaskPhase::Starting;
        self.save();
        let program = self.start().map_err(|error| {
            let words = self.spec.service.entrypoint.iter().chain(&self.spec.service.command);
            let name = match &self.spec.service.plugin {
                Some(plugin) => &format!("the runtime plug-in {plugin}"),
                None => words.flatten().next().map_or("its command", String::as_str),
            };
            // Apply the restart policy rather than giving up, because the binary may be installed
            // later.
            RunOutcome::Exited(exit(Some(format!("cannot start {name}: {error}"))))
        })?;
        self.state.program = Some(program.record);
        Ok(program)
    }

    fn start(&mut self) -> io::Result<MainProcess> {
        let service = &self.spec.service;
        let ports = checks::assign_ports(&checks::declared_ports(service), &self.state.ports)?;
        // Record the expected addresses. The checks later replace them by the actual ones.
        let expected = ports.iter().map(|(target, given)| {
            let port = if service.uses_assigned_port() { *given } else { *target };
            (*target, SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        });
        self.state.addresses = expected.collect();
        self.state.ports = ports;
        self.state.health = Health::Starting;
        self.state.started_at = Some(now());
        MainProcess::start(&self.directory, &self.spec, &self.state.ports)
    }

    async fn watch(&mut self, mut program: MainProcess, terminate: &mut Terminate) -> RunOutcome {
        self.state.phase = TaskPhase::Running;
        self.save();
        if self.must_stop() {
            return RunOutcome::Stopped(self.stop(program, terminate).await);
        }
        let (notify, mut changes) = mpsc::unbounded_channel();
        let checks = Checks {
            directory: self.directory.clone(),
            spec: self.spec.clone(),
            ports: self.state.ports.clone(),
            group: program.record.pid,
            user: self.user(),
            notify,
        };
        let mut checks = pin!(checks.run());
        let mut removal_checks = interval(REMOVAL_POLL_INTERVAL);
        removal_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut oom = OomWatch::new(oom_kills());
        loop {
            tokio::select! {
                code = program.wait() => {
                    let exit = oom.describe_exit(code, oom_kills());
                    program.terminate_group(Instant::now()).await;
                    return RunOutcome::Exited(TaskExit { at: Some(now()), ..exit });
                }
                _ = terminate.recv() => {
                    return RunOutcome::Stopped(self.stop(program, terminate).await);
                }
                () = &mut checks => {}
                Some(change) = changes.recv() => {
                    match change {
                        CheckUpdate::Health(health) => self.state.health = health,
                        CheckUpdate::Address(target, address) => {
                            self.state.addresses.insert(target, address);
                        }
                    }
                    self.save();
                }
                _ = removal_checks.tick() => {
                    oom.record_kill_count(oom_kills());
                    if !self.directory.exists() {
                        return RunOutcome::Stopped(self.stop(program, terminate).await);
                    }
                }
            }
        }
    }

    /// Sends the task its stop signal, and kills what is left of its process group after the grace
    /// period. A further stop request can shorten that period.
    async fn stop(&mut self, mut program: MainProcess, terminate: &mut Terminate) -> TaskExit {
        let grace = || {
            let request = self.directory.stop_request();
            let default =
                self.spec.service.stop_grace_ms.map_or(DEFAULT_STOP_GRACE, Duration::from_millis);
            request.map_or(default, |request| Duration::from_millis(request.grace_ms))
        };
        let mut deadline = Instant::now() + grace();
        let name = self.spec.service.stop_signal.as_deref();
        let stop_signal = name.and_then(parse_signal).unwrap_or(Signal::TERM);
        if self.spec.service.plugin.is_some() {
            program.signal_group(stop_signal);
        } else {
            program.signal(stop_signal);
        }

        let code = loop {
            tokio::select! {
                code = program.wait() => break code,
                () = sleep_until(deadline) => {
                    program.signal(Signal::KILL);
                    break program.wait().await;
                }
                _ = terminate.recv() => deadline = deadline.min(Instant::now() + grace()),
            }
        };
        program.terminate_group(deadline).await;
        TaskExit { code, at: Some(now()), ..TaskExit::default() }
    }

    /// Writes the state and notifies the agent, if one runs. A full disk must not stop the task.
    fn save(&self) {
        if self.directory.write_state(&self.state).is_ok() {
            notify_agent(&self.directory);
        }
    }
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
