//! Runtime `process`: a task is a supervised process on the machine itself, without Docker or root.
//!
//! Each task has a folder and a supervisor, a process of its own. The agent starts a supervisor again when it
//! was killed; the program goes on meanwhile.

mod checks;
mod folder;
mod logs;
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
use raptor_sys::files::{create_folder, installed_program};
use raptor_sys::process::{ProcessStat, families};
use raptor_sys::retry::retry_until;
use raptor_sys::sync::lock;
use raptor_sys::systemd::{SystemdRun, UnitRole};
use raptor_sys::task::spawn;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::error::TaskError;
use crate::process::folder::listen_for_changes;
use crate::process::logs::send_lines;
use crate::process::plugin::PluginAction;
use crate::process::user::{User, run_as};
use crate::{LOG_QUEUE, TaskCause, TaskRuntime};

pub use logs::read_log;

pub(crate) use checks::targets;
pub use folder::TaskFolder;
pub(crate) use folder::missing;
pub use plugin::enabled_plugins;
pub use supervisor::supervise;

/// First pause before a supervisor that failed is started again. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// After running this long, the pause starts again at the minimum.
const SETTLED: Duration = Duration::from_secs(10);
/// How long a supervisor in a unit of systemd may take to start.
const UNIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a supervisor may take to write the end of its task after the grace period.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check besides waiting for messages of supervisors.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where the runtime `process` keeps its tasks, and how it starts supervisors.
#[derive(Debug, Clone)]
pub struct ProcessSettings {
    pub tasks: PathBuf,
    pub volumes: PathBuf,
    /// The raptor program. `/proc/self/exe` also works after its file was replaced.
    pub program: PathBuf,
    /// Whether supervisors get units of their own, because systemd ends everything in the agent's unit.
    pub through_systemd: bool,
}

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
    /// Opens the runtime, and takes over the tasks that an earlier agent started. There must be only one for
    /// each folder.
    pub fn open(settings: &ProcessSettings) -> Result<Self, TaskError> {
        let failed = TaskError::new::<SystemError>;
        let step = "open the tasks' folder";
        create_folder(&settings.tasks).map_err(TaskError::new(None, step))?;
        let io = |source| failed(None, step)(SystemError::io("use", &settings.tasks, source));
        let socket = listen_for_changes(&settings.tasks).map_err(io)?;
        TaskFolder::clean(&settings.tasks).map_err(io)?;
        let tasks = TaskFolder::all(&settings.tasks).map_err(io)?;
        let (changes, _) = watch::channel(());
        let shared = Shared { settings: settings.clone(), changes, watched: Mutex::default() };
        let runtime = Self { shared: Arc::new(shared) };
        for (id, folder) in tasks {
            runtime.watch(id, folder);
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

    fn folder(&self, id: &TaskId) -> TaskFolder {
        TaskFolder::of(&self.shared.settings.tasks, id)
    }

    /// Keeps a supervisor running until the task has ended for good.
    fn watch(&self, id: TaskId, folder: TaskFolder) {
        let mut watched = lock(&self.shared.watched);
        if watched.insert(id.clone()) {
            let shared = Arc::clone(&self.shared);
            spawn(async move {
                shared.keep_supervised(&folder).await;
                lock(&shared.watched).remove(&id);
                shared.changes.send_replace(());
            });
        }
    }

    async fn stop_task(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
        let step = "stop its process";
        let folder = self.folder(id);
        let mut changes = self.shared.changes.subscribe();
        if !folder.exists() || folder.state().is_final() {
            return Ok(());
        }
        folder.request_stop(grace).map_err(TaskError::new(id.clone(), step))?;
        let deadline = Instant::now() + grace + STOP_TIMEOUT;
        while folder.exists() && !folder.state().is_final() {
            if Instant::now() >= deadline {
                let pid = folder.state().program.map_or(0, |program| program.pid);
                return Err(TaskError::new(id.clone(), step)(SystemError::DoesNotEnd { pid }));
            }
            // The runtime keeps the sender.
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        }
        Ok(())
    }
}

impl Shared {
    async fn keep_supervised(&self, folder: &TaskFolder) {
        let mut pause = PAUSE_MIN;
        while folder.exists() && !folder.state().is_final() {
            let started = Instant::now();
            if let Some(pid) = folder.supervisor() {
                let pid = pid.as_raw_nonzero().get();
                let start_ticks = ProcessStat::read(pid).map_or(0, |process| process.start_ticks);
                program::wait_for_end(pid, start_ticks).await;
            } else if folder.awaits_secrets() {
                sleep(PAUSE_MIN).await;
                continue;
            } else if let Err(error) = self.start_supervisor(folder).await {
                let folder = folder.path().display();
                tracing::warn!(%error, %folder, "cannot supervise a task; trying again");
            }
            if folder.state().is_final() {
                return;
            }
            pause = if started.elapsed() >= SETTLED { PAUSE_MIN } else { pause };
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Starts a supervisor. If it is a child of this process, waits until it ends.
    async fn start_supervisor(&self, folder: &TaskFolder) -> io::Result<()> {
        let ProcessSettings { program, through_systemd, .. } = &self.settings;
        let mut command = if *through_systemd {
            let mut command = unit(folder)?.command();
            command.arg(program_file(program));
            command
        } else {
            let mut command = Command::new(program);
            command.as_std_mut().arg0("raptor");
            command
        };
        command.args(["agent", "task", "supervise"]).arg(folder.path()).current_dir("/");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let status = command.spawn()?.wait().await?;
        if !status.success() {
            return Err(io::Error::other(format!("the supervisor ended with {status}")));
        }
        if *through_systemd {
            let has_started = || {
                let has_started = folder.supervisor().is_some() || folder.state().is_final();
                std::future::ready(has_started.then_some(()))
            };
            retry_until(UNIT_TIMEOUT, Duration::from_millis(5), has_started).await;
        }
        Ok(())
    }
}

/// The tasks in the folder `tasks` whose program runs, each with its process group.
pub fn running_tasks(tasks: &Path) -> io::Result<Vec<(TaskSpec, i32)>> {
    let running = |folder: TaskFolder| {
        let program = folder.state().program?;
        ProcessStat::read(program.pid).filter(|it| it.start_ticks == program.start_ticks)?;
        Some((folder.spec().ok()?, program.pid))
    };
    let all = if tasks.exists() { TaskFolder::all(tasks)? } else { [].into() };
    Ok(all.into_values().filter_map(running).collect())
}

/// All processes of the tasks that run under `lease`. On a full disk a task's state may name an earlier
/// program, so the children of its supervisor count, too.
pub fn leased_processes(tasks: &Path, lease: &Path) -> BTreeSet<i32> {
    let is_leased = |spec: &TaskSpec| spec.lease.as_deref() == Some(lease);
    let folders = TaskFolder::all(tasks).unwrap_or_default().into_values();
    let folders = folders.filter(|folder| folder.spec().is_ok_and(|spec| is_leased(&spec)));
    let supervisors: Vec<i32> =
        folders.filter_map(|it| Some(it.supervisor()?.as_raw_nonzero().get())).collect();
    let programs =
        running_tasks(tasks).unwrap_or_default().into_iter().filter(|it| is_leased(&it.0));
    let groups: Vec<i32> = programs.map(|(_, group)| group).chain(supervisors.clone()).collect();
    families(&groups).into_iter().filter(|pid| !supervisors.contains(pid)).collect()
}

/// The program's file, which systemd and people can start.
fn program_file(program: &Path) -> PathBuf {
    installed_program(program).unwrap_or_else(|_| program.to_owned())
}

fn unit(folder: &TaskFolder) -> io::Result<SystemdRun> {
    // The unit of a killed supervisor still holds its program.
    let number = getrandom::u32().map_err(io::Error::other)?;
    let name = folder.path().file_name().unwrap_or_default().to_string_lossy();
    Ok(SystemdRun::new(&format!("raptor-task-{name}-{number:08x}.service"), UnitRole::Workload)
        .option("--description=a task of raptor")
        // The supervisor stops its program itself. A program whose supervisor was killed goes on.
        .property("KillMode=process")
        .property("User=root"))
}

/// Replaces this process by `argv`, run as a part of the task in `folder`: with its user, environment and
/// working folder. Returns only if that fails.
pub fn exec(folder: &Path, argv: &[String]) -> io::Error {
    let folder = TaskFolder::new(folder);
    let run = || -> io::Result<Infallible> {
        let spec = folder.spec()?;
        let user = User::of(&spec.service)?;
        // The supervisor of a one-off task may not have come that far.
        folder.copy_files(&spec)?;
        user.iter().try_for_each(|user| user.admit(&folder, &spec))?;

        let mut argv = argv.to_vec();
        let _binary =
            if spec.service.plugin.is_some() { plugin::pass_own_binary(&mut argv)? } else { None };
        let ports = folder.state().ports;
        let mut command =
            program::command(&folder, &spec, &ports, user.as_ref(), PluginAction::Exec, &argv)?;
        command.envs(std::env::var_os("TERM").map(|term| ("TERM", term)));
        run_as(user.as_ref(), || Err(command.exec()))
    };
    let Err(error) = run();
    error
}

#[async_trait]
impl TaskRuntime for ProcessRuntime {
    async fn start(&self, spec: &TaskSpec) -> Result<(), TaskError> {
        // The folder is not made in `create`: the next agent starts whatever has one.
        let mut folder = self.folder(&spec.id);
        if !folder.exists() {
            let ProcessSettings { tasks, volumes, .. } = &self.shared.settings;
            folder = TaskFolder::create(tasks, spec, |work| folder::prepare(work, volumes, spec))
                .map_err(TaskError::new::<TaskCause>(spec.id.clone(), "start its process"))?;
        }
        self.watch(spec.id.clone(), folder);
        Ok(())
    }

    async fn stop(&self, id: &TaskId, grace: Duration) -> Result<(), TaskError> {
        self.stop_task(id, grace).await
    }

    async fn remove(&self, id: &TaskId) -> Result<(), TaskError> {
        self.stop_task(id, Duration::ZERO).await?;
        self.folder(id).remove().map_err(TaskError::new(id.clone(), "remove its folder"))
    }

    async fn list(&self) -> Result<Vec<TaskStatus>, TaskError> {
        let tasks = &self.shared.settings.tasks;
        let folders = TaskFolder::all(tasks).map_err(|source| {
            TaskError::new(None, "list the tasks")(SystemError::io("read", tasks, source))
        })?;
        // One that is being removed has no record.
        Ok(folders.values().filter_map(|folder| folder.status().ok()).collect())
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.shared.changes.subscribe()
    }

    fn logs(&self, id: &TaskId, query: LogQuery) -> mpsc::Receiver<LogLine> {
        let (sender, receiver) = mpsc::channel(LOG_QUEUE);
        let folder = self.folder(id);
        spawn(async move {
            if let Err(error) = send_lines(&folder, query, &sender).await {
                tracing::debug!(%error, folder = %folder.path().display(), "cannot read a log");
            }
        });
        receiver
    }

    fn exec_command(&self, id: &TaskId, argv: &[String], _has_terminal: bool) -> Vec<String> {
        let program = program_file(&self.shared.settings.program).display().to_string();
        let folder = self.folder(id).path().display().to_string();
        let words = [program.as_str(), "agent", "task", "exec", &folder, "--"];
        words.into_iter().map(str::to_owned).chain(argv.iter().cloned()).collect()
    }
}
