//! The `process` runtime, which runs each task as a supervised process on the host. It needs
//! neither Docker nor root.
//!
//! Each task has a directory and a separate supervisor process. If the supervisor is killed, the
//! task keeps running, and the agent starts a new supervisor.

mod checks;
mod default_user;
mod directory;
mod logs;
pub mod metadata;
mod plugin;
mod program;
mod supervisor;
mod user;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use raptor_model::{LogLine, LogQuery, TaskId, TaskSpec, TaskStatus};
use raptor_sys::error::SystemError;
use raptor_sys::files::{create_directory, installed_binary};
use raptor_sys::process::{ProcessStat, groups_with_descendants};
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use raptor_sys::systemd::{SystemdRun, UnitRole};
use raptor_sys::task::spawn;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::error::TaskError;
use crate::process::directory::listen_for_changes;
use crate::process::logs::send_lines;
use crate::process::plugin::PluginAction;
use crate::process::user::{User, run_as};
use crate::restart::STABLE_RUN_TIME;
use crate::{LOG_QUEUE, TaskErrorCause, TaskRuntime};

pub use logs::stream_endless_log;

pub(crate) use checks::declared_ports;
pub use default_user::assign_default_user;
pub use directory::TaskDirectory;
pub(crate) use directory::missing_content_error;
pub use plugin::enabled_plugins;
pub use supervisor::supervise;

/// The initial delay before a failed supervisor is restarted. The delay doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a supervisor in a systemd unit may take to start.
const UNIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the grace period a supervisor may take to record that its task has exited.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to poll a stopping task's state, in case a notification from its supervisor is lost.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration of a [`ProcessRuntime`].
#[derive(Debug, Clone)]
pub struct ProcessSettings {
    /// The directory that contains one subdirectory for each task.
    pub tasks: PathBuf,
    /// The directory that contains one subdirectory for each named volume.
    pub volumes: PathBuf,
    /// The raptor binary that runs as supervisor. `/proc/self/exe` works even after the file has
    /// been replaced.
    pub binary: PathBuf,
    /// Whether each supervisor gets its own systemd unit. Otherwise systemd would kill it when the
    /// agent's unit stops.
    pub through_systemd: bool,
}

/// The runtime that runs tasks as plain processes, each watched by a supervisor that outlives the
/// agent.
#[derive(Debug, Clone)]
pub struct ProcessRuntime {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    settings: ProcessSettings,
    changes: watch::Sender<()>,
    watched: Mutex<BTreeSet<TaskId>>,
}

impl ProcessRuntime {
    /// Opens the runtime, and adopts the tasks that an earlier agent started. Only one runtime may
    /// be open for each tasks directory.
    ///
    /// # Errors
    ///
    /// Fails if the tasks directory cannot be created or read, or if the notification socket in it
    /// cannot be bound.
    pub fn open(settings: &ProcessSettings) -> Result<Self, TaskError> {
        let failed = TaskError::new::<SystemError>;
        let step = "open the tasks' directory";
        create_directory(&settings.tasks).map_err(TaskError::new(None, step))?;
        let io = |source| failed(None, step)(SystemError::io("use", &settings.tasks, source));
        let socket = listen_for_changes(&settings.tasks).map_err(io)?;
        TaskDirectory::remove_crash_leftovers(&settings.tasks).map_err(io)?;
        let tasks = TaskDirectory::all(&settings.tasks).map_err(io)?;

        let (changes, _) = watch::channel(());
        let shared = Shared { settings: settings.clone(), changes, watched: Mutex::default() };
        let runtime = Self { shared: Arc::new(shared) };
        for (id, directory) in tasks {
            runtime.watch(id, directory);
        }

        let weak = Arc::downgrade(&runtime.shared);
        spawn(async move {
            let mut message = [0; 1];
            while socket.recv(&mut message).await.is_ok() {
                let Some(shared) = weak.upgrade() else { return };
                shared.changes.send_replace(());
            }
        });
        Ok(runtime)
    }

    fn directory(&self, id: &TaskId) -> TaskDirectory {
        TaskDirectory::of(&self.shared.settings.tasks, id)
    }

    /// Spawns a background loop that keeps the task supervised until it has exited for good, unless
    /// one is running.
    fn watch(&self, id: TaskId, directory: TaskDirectory) {
        let mut watched = lock(&self.shared.watched);
        if watched.insert(id.clone()) {
            let shared = Arc::clone(&self.shared);
            spawn(async move {
                shared.keep_supervised(&directory).await;
                lock(&shared.watched).remove(&id);
                shared.changes.send_replace(());
            });
        }
    }

    async fn stop_task(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
        let step = "stop its process";
        let directory = self.directory(id);
        let mut changes = self.shared.changes.subscribe();
        if !directory.exists() || directory.state().is_final() {
            return Ok(());
        }
        directory.request_stop(grace).map_err(TaskError::new(id.clone(), step))?;
        let deadline = Instant::now() + grace + STOP_TIMEOUT;
        while directory.exists() && !directory.state().is_final() {
            if Instant::now() >= deadline {
                let pid = directory.state().program.map_or(0, |program| program.pid);
                return Err(TaskError::new(id.clone(), step)(SystemError::DoesNotEnd { pid }));
            }
            // Only the timeout can fail here, because the runtime keeps the sender alive.
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        }
        Ok(())
    }
}

impl Shared {
    async fn keep_supervised(&self, directory: &TaskDirectory) {
        let mut pause = PAUSE_MIN;
        while directory.exists() && !directory.state().is_final() {
            let started = Instant::now();
            if let Some(pid) = directory.supervisor_pid() {
                let pid = pid.as_raw_nonzero().get();
                let start_ticks = ProcessStat::read(pid).map_or(0, |process| process.start_ticks);
                program::wait_for_exit(pid, start_ticks).await;
            } else if directory.awaits_secrets() {
                sleep(PAUSE_MIN).await;
                continue;
            } else if let Err(error) = self.start_supervisor(directory).await {
                let directory = directory.path().display();
                tracing::warn!(%error, directory = %directory, "cannot supervise a task; trying again");
            }
            if directory.state().is_final() {
                return;
            }
            pause = if started.elapsed() >= STABLE_RUN_TIME { PAUSE_MIN } else { pause };
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Starts a supervisor. Without systemd, the supervisor is a child process, and this waits
    /// until it exits.
    async fn start_supervisor(&self, directory: &TaskDirectory) -> io::Result<()> {
        let ProcessSettings { binary: program, through_systemd, .. } = &self.settings;
        let mut command = if *through_systemd {
            let mut command = unit(directory)?.command();
            command.arg(resolve_binary(program));
            command
        } else {
            let mut command = Command::new(program);
            command.as_std_mut().arg0("raptor");
            command
        };
        command.args(["agent", "task", "supervise"]).arg(directory.path()).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let status = command.spawn()?.wait().await?;
        if !status.success() {
            return Err(io::Error::other(format!("the supervisor exited with {status}")));
        }
        if *through_systemd {
            let has_started = || {
                let has_started =
                    directory.supervisor_pid().is_some() || directory.state().is_final();
                std::future::ready(has_started.then_some(()))
            };
            retry_until(UNIT_TIMEOUT, Duration::from_millis(5), has_started).await;
        }
        Ok(())
    }
}

/// Returns the specification and process group ID of each running task in the directory `tasks`.
///
/// # Errors
///
/// Fails if `tasks` exists but cannot be read.
pub fn running_tasks(tasks: &Path) -> io::Result<Vec<(TaskSpec, i32)>> {
    if !tasks.exists() {
        return Ok(Vec::new());
    }

    let mut running = Vec::new();
    for directory in TaskDirectory::all(tasks)?.into_values() {
        if let Some(program) = directory.state().program
            && ProcessStat::read(program.pid)
                .is_some_and(|stat| stat.start_ticks == program.start_ticks)
            && let Ok(spec) = directory.spec()
        {
            running.push((spec, program.pid));
        }
    }
    Ok(running)
}

/// Stops the selected tasks in the directory `tasks` for good, and waits until they have exited.
/// This works with or without an agent. The caller must set a timeout.
///
/// # Errors
///
/// Fails if `tasks` exists but cannot be read, or if a task's stop request cannot be stored. The
/// tasks are stopped even then, but may be restarted.
pub async fn stop_tasks(
    tasks: &Path,
    is_selected: impl Fn(&TaskId) -> bool,
    grace: Duration,
) -> Result<(), TaskError> {
    if !tasks.exists() {
        return Ok(());
    }
    let mut selected = TaskDirectory::all(tasks).map_err(|source| {
        TaskError::new(None, "list the tasks")(SystemError::io("read", tasks, source))
    })?;
    selected.retain(|id, directory| is_selected(id) && !directory.state().is_final());

    let mut result = Ok(());
    for (id, directory) in &selected {
        let requested = directory.request_stop(grace);
        result = result.and(requested.map_err(TaskError::new(id.clone(), "stop its process")));
    }

    // A supervisor may be dead or suspended, so the processes are killed from here too.
    let kill_at = Instant::now() + grace;
    loop {
        let is_overdue = Instant::now() >= kill_at;
        let groups: Vec<i32> = selected.values().filter_map(running_group).collect();
        let is_supervised = selected.values().any(|directory| directory.supervisor_pid().is_some());
        if groups.is_empty() && (is_overdue || !is_supervised) {
            return result;
        }

        if is_overdue {
            for pid in groups_with_descendants(&groups).into_iter().filter_map(Pid::from_raw) {
                // The process may have exited just now.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the process group of the task in `directory`, if its main process is running.
fn running_group(directory: &TaskDirectory) -> Option<i32> {
    let program = directory.state().program?;
    let process = ProcessStat::read(program.pid)?;
    if process.start_ticks == program.start_ticks && !process.ended {
        Some(program.pid)
    } else {
        None
    }
}

/// Returns the PIDs of all processes of the tasks that run under the lease file `lease`, except
/// their supervisors.
///
/// On a full disk, a task's recorded state may name an earlier process, so the supervisor's
/// descendants count too.
pub fn leased_processes(tasks: &Path, lease: &Path) -> BTreeSet<i32> {
    let is_leased = |spec: &TaskSpec| spec.lease.as_deref() == Some(lease);

    let mut supervisors = Vec::new();
    for directory in TaskDirectory::all(tasks).unwrap_or_default().into_values() {
        if directory.spec().is_ok_and(|spec| is_leased(&spec))
            && let Some(pid) = directory.supervisor_pid()
        {
            supervisors.push(pid.as_raw_nonzero().get());
        }
    }

    let mut groups = Vec::new();
    for (spec, group) in running_tasks(tasks).unwrap_or_default() {
        if is_leased(&spec) {
            groups.push(group);
        }
    }
    groups.extend(&supervisors);

    groups_with_descendants(&groups).into_iter().filter(|pid| !supervisors.contains(pid)).collect()
}

/// Resolves the raptor binary to its installed path, which systemd and other processes can execute.
fn resolve_binary(program: &Path) -> PathBuf {
    installed_binary(program).unwrap_or_else(|_| program.to_owned())
}

fn unit(directory: &TaskDirectory) -> io::Result<SystemdRun> {
    // Use a random name, because the unit of a killed supervisor still exists while its task runs.
    let number = getrandom::u32().map_err(io::Error::other)?;
    let name = directory.path().file_name().unwrap_or_default().to_string_lossy();
    Ok(SystemdRun::new(&format!("raptor-task-{name}-{number:08x}.service"), UnitRole::Workload)
        .option("--description=a task of raptor")
        // The supervisor stops the task itself, and the task must keep running if only the
        // supervisor is killed.
        .property("KillMode=process")
        .property("User=root"))
}

/// Replaces this process by `argv`, running with the user, environment and working directory of the
/// task in the given task directory. Returns only on failure.
pub fn exec_in_task(directory: &Path, argv: &[String]) -> io::Error {
    let directory = TaskDirectory::new(directory);
    let run = || -> io::Result<Infallible> {
        let spec = directory.spec()?;
        let user = User::of(&directory, &spec)?;
        // The supervisor of a one-off task may not have prepared the files yet.
        directory.replace_links_with_copies(&spec)?;
        if let Some(user) = &user {
            user.prepare(&directory, &spec)?;
        }

        let mut argv = argv.to_vec();
        let _binary =
            if spec.service.plugin.is_some() { plugin::pass_own_binary(&mut argv)? } else { None };
        let ports = directory.state().ports;
        let mut command = program::build_task_command(
            &directory,
            &spec,
            &ports,
            user.as_ref(),
            PluginAction::Exec,
            &argv,
        )?;
        command.envs(std::env::var_os("TERM").map(|term| ("TERM", term)));
        run_as(user.as_ref(), || Err(command.exec()))
            .map_err(|error| program::explain_spawn_error(&command, error))
    };
    let Err(error) = run();
    error
}

#[async_trait]
impl TaskRuntime for ProcessRuntime {
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        // The directory is created here and not in `create`, because a restarted agent starts every
        // task that has one.
        let mut directory = self.directory(&spec.id);
        if !directory.exists() {
            let ProcessSettings { tasks, volumes, .. } = &self.shared.settings;
            directory = TaskDirectory::create(tasks, spec, |work| {
                directory::populate_working_directory(work, volumes, spec)
            })
            .map_err(TaskError::new::<TaskErrorCause>(spec.id.clone(), "start its process"))?;
        }
        self.watch(spec.id.clone(), directory);
        Ok(())
    }

    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
        self.stop_task(id, grace).await
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
        self.stop_task(id, Duration::ZERO).await?;
        self.directory(id).remove().map_err(TaskError::new(id.clone(), "remove its directory"))
    }

    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError> {
        let tasks = &self.shared.settings.tasks;
        let directories = TaskDirectory::all(tasks).map_err(|source| {
            TaskError::new(None, "list the tasks")(SystemError::io("read", tasks, source))
        })?;
        // Skip tasks that are being removed, whose `task.json` is already gone.
        Ok(directories.values().filter_map(|directory| directory.status().ok()).collect())
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
    }

    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine> {
        let (sender, receiver) = mpsc::channel(LOG_QUEUE);
        let directory = self.directory(id);
        spawn(async move {
            if let Err(error) = send_lines(&directory, query, &sender).await {
                tracing::debug!(%error, directory = %directory.path().display(), "cannot read a log");
            }
        });
        receiver
    }

    fn exec_command(&self, id: &TaskId, argv: &[String], _has_terminal: bool) -> Vec<String> {
        let program = resolve_binary(&self.shared.settings.binary).display().to_string();
        let directory = self.directory(id).path().display().to_string();
        let words = [program.as_str(), "agent", "task", "exec", &directory, "--"];
        words.into_iter().map(str::to_owned).chain(argv.iter().cloned()).collect()
    }
}
