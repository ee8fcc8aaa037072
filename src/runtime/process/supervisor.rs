//! The process that supervises one process task. It outlives the agent, holds little memory, and ends with
//! its task. A new one takes over from one that was killed.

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
use crate::process::checks::{self, Change, Checks};
use crate::process::folder::{ProcessState, TaskFolder, notify_agent};
use crate::process::logs::LogCopier;
use crate::process::program::{Program, kill_strays, parse_signal};
use crate::process::user::User;
use crate::restart::RestartCounter;
use crate::{EXIT_KILLED, NO_LEASE, STOP_GRACE};

/// How often to check whether the task's folder is gone: then its machine was destroyed.
const FOLDER_INTERVAL: Duration = Duration::from_secs(2);

const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

type Terminate = tokio::signal::unix::Signal;

/// Supervises the task in `folder` until it has ended for good. Does nothing if another process does so.
pub fn supervise(folder: &Path) -> io::Result<()> {
    // This fails only for the leader of a session, which needs no new one.
    let _ = rustix::process::setsid();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run(TaskFolder::new(folder)))
}

async fn run(folder: TaskFolder) -> io::Result<()> {
    // Before the lock: whoever sees the lock may send the signal.
    let mut terminate = signal(SignalKind::terminate())?;
    // The program would inherit ignored signals, for example from `nohup` or a shell's `&`, and miss its
    // `stop_signal`. A signal that has a handler gets its default action back in execve(2).
    let _handlers = [
        signal(SignalKind::hangup())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::quit())?,
        signal(SignalKind::user_defined1())?,
        signal(SignalKind::user_defined2())?,
    ];

    let Some(_lock) = folder.lock()? else { return Ok(()) };
    let spec = folder.spec()?;
    let state = folder.state();
    if state.is_final() {
        return Ok(());
    }
    let mut copier = LogCopier::open(&folder)?;
    let may_run = state.has_started;
    let restarts = RestartCounter::default();
    let mut supervisor = Supervisor { folder, spec, state, may_run, restarts };
    let phase = tokio::select! {
        phase = supervisor.run(&mut terminate) => phase,
        () = copier.run() => return Ok(()),
    };
    copier.finish();
    if let TaskPhase::Exited { exit: TaskExit { reason: Some(reason), .. } } = &phase {
        copier.note(reason);
    }
    // The last step: who sees it finds the whole log.
    supervisor.state.phase = phase;
    supervisor.state.program = None;
    supervisor.save();
    Ok(())
}

struct Supervisor {
    folder: TaskFolder,
    spec: TaskSpec,
    state: ProcessState,
    /// Whether the program of an earlier supervisor may still run.
    may_run: bool,
    restarts: RestartCounter,
}

/// Why a program is not watched any more.
enum Ended {
    ByItself(TaskExit),
    /// The task must stop, or the machine shuts down.
    Stopped(TaskExit),
    /// It can never start.
    Failed(TaskExit),
    /// It must not start until its member has a lease again.
    Fenced,
}

impl Supervisor {
    /// Runs the program as often as its restart policy says. Returns how the task is left.
    async fn run(&mut self, terminate: &mut Terminate) -> TaskPhase {
        loop {
            let started = Instant::now();
            let ended = match self.program() {
                Ok(program) => {
                    let ended = self.watch(program, terminate).await;
                    kill_strays(&self.folder, self.user().as_ref());
                    ended
                }
                Err(ended) => ended,
            };
            let exit = match ended {
                Ended::Failed(exit) => return TaskPhase::Exited { exit },
                Ended::Stopped(exit) => return self.stopped(exit),
                Ended::ByItself(exit) if self.must_stop() => return TaskPhase::Exited { exit },
                Ended::ByItself(exit) => exit,
                Ended::Fenced => match self.await_lease(terminate).await {
                    Some(exit) => return self.stopped(exit),
                    None => continue,
                },
            };
            let policy = &self.spec.service.restart;
            let Some(pause) = self.restarts.next(policy, exit.code, started.elapsed()) else {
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

    /// Returns how the task is left if a signal comes first.
    async fn await_lease(&mut self, terminate: &mut Terminate) -> Option<TaskExit> {
        // Without a code, it would count as a program that cannot start.
        let exit = TaskExit {
            code: Some(EXIT_KILLED),
            reason: Some(NO_LEASE.to_owned()),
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

    /// The start of the program has reported an error.
    fn user(&self) -> Option<User> {
        User::of(&self.spec.service).ok().flatten()
    }

    fn must_stop(&self) -> bool {
        self.folder.stop_request().is_some() || !self.folder.exists()
    }

    /// How the task is left after a signal. If nobody asked for its end, the machine shuts down, and the task
    /// comes back with it.
    fn stopped(&self, exit: TaskExit) -> TaskPhase {
        let comes_back = self.spec.service.restart.condition != RestartCondition::Never;
        if comes_back && !self.must_stop() {
            TaskPhase::Restarting { exit }
        } else {
            TaskPhase::Exited { exit }
        }
    }

    /// The program of an earlier supervisor, or a new one. The error says how it ended.
    fn program(&mut self) -> Result<Program, Ended> {
        let exit = |reason| TaskExit { reason, at: Some(now()), ..TaskExit::default() };
        if mem::take(&mut self.may_run)
            && let Some(program) =
                Program::adopt(&self.folder, self.user().as_ref(), self.state.program)
        {
            self.state.program = Some(program.record);
            return Ok(program);
        }
        if self.state.program.is_some() {
            return Err(Ended::ByItself(exit(None)));
        }
        if self.must_stop() {
            return Err(Ended::Failed(exit(Some("stopped before it started".to_owned()))));
        }
        if self.lacks_lease() {
            return Err(Ended::Fenced);
        }
        // A supervisor that is killed right after the start leaves this, and the next one looks for the
        // program.
        self.state.has_started = true;
        self.state.phase = TaskPhase::Starting;
        self.save();
        let program = self.start().map_err(|error| {
            let words = self.spec.service.entrypoint.iter().chain(&self.spec.service.command);
            let name = match &self.spec.service.plugin {
                Some(plugin) => &format!("the runtime plug-in {plugin}"),
                None => words.flatten().next().map_or("its program", String::as_str),
            };
            // It may be installed later.
            Ended::ByItself(exit(Some(format!("cannot start {name}: {error}"))))
        })?;
        self.state.program = Some(program.record);
        Ok(program)
    }

    fn start(&mut self) -> io::Result<Program> {
        let service = &self.spec.service;
        let ports = checks::assign(&checks::targets(service), &self.state.ports)?;
        // Where it should listen. The checks find out where it does.
        let expected = ports.iter().map(|(target, given)| {
            let port = if service.takes_any_port() { *given } else { *target };
            (*target, SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        });
        self.state.addresses = expected.collect();
        self.state.ports = ports;
        self.state.health = Health::Starting;
        self.state.started_at = Some(now());
        Program::start(&self.folder, &self.spec, &self.state.ports)
    }

    async fn watch(&mut self, mut program: Program, terminate: &mut Terminate) -> Ended {
        self.state.phase = TaskPhase::Running;
        self.save();
        if self.must_stop() {
            return Ended::Stopped(self.stop(program, terminate).await);
        }
        let (notify, mut changes) = mpsc::unbounded_channel();
        let checks = Checks {
            folder: self.folder.clone(),
            spec: self.spec.clone(),
            ports: self.state.ports.clone(),
            group: program.record.pid,
            user: self.user(),
            notify,
        };
        let mut checks = pin!(checks.run());
        let mut folder_checks = interval(FOLDER_INTERVAL);
        folder_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut oom = OomWatch::new(oom_kills());
        loop {
            tokio::select! {
                code = program.ended() => {
                    let exit = oom.describe_exit(code, oom_kills());
                    program.end_group(Instant::now()).await;
                    return Ended::ByItself(TaskExit { at: Some(now()), ..exit });
                }
                _ = terminate.recv() => {
                    return Ended::Stopped(self.stop(program, terminate).await);
                }
                () = &mut checks => {}
                Some(change) = changes.recv() => {
                    match change {
                        Change::Health(health) => self.state.health = health,
                        Change::Address(target, address) => {
                            self.state.addresses.insert(target, address);
                        }
                    }
                    self.save();
                }
                _ = folder_checks.tick() => {
                    oom.record(oom_kills());
                    if !self.folder.exists() {
                        return Ended::Stopped(self.stop(program, terminate).await);
                    }
                }
            }
        }
    }

    /// Asks the program to end, and kills what is left of its group when the time is over. Another request
    /// may shorten the time.
    async fn stop(&mut self, mut program: Program, terminate: &mut Terminate) -> TaskExit {
        let grace = || {
            let request = self.folder.stop_request();
            let default = self.spec.service.stop_grace_ms.map_or(STOP_GRACE, Duration::from_millis);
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
                code = program.ended() => break code,
                () = sleep_until(deadline) => {
                    program.signal(Signal::KILL);
                    break program.ended().await;
                }
                _ = terminate.recv() => deadline = deadline.min(Instant::now() + grace()),
            }
        };
        program.end_group(deadline).await;
        TaskExit { code, at: Some(now()), ..TaskExit::default() }
    }

    /// Writes the state and notifies the agent, if one runs. A full disk must not stop the task.
    fn save(&self) {
        if self.folder.write_state(&self.state).is_ok() {
            notify_agent(&self.folder);
        }
    }
}

fn now() -> Timestamp {
    SystemTime::now().into()
}
