//! Starts, adopts and signals the main process of a process task, and builds its command and
//! environment.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::time::Duration;

use raptor_model::TaskSpec;
use raptor_model::service::PORT_VARIABLE;
use raptor_sys::os::pidfd_open;
use raptor_sys::process::{self, KILL_TIMEOUT, ProcessGroup, ProcessStat};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::process::directory::{ProcessIdentity, TaskDirectory, read_secret_variables};
use crate::process::plugin::{self, PluginAction};
use crate::process::user::{User, holds_as_self_or_user, run_as};

/// The environment variable that holds the task's directory. A new supervisor finds the task's
/// processes by it.
const TASK_VARIABLE: &str = "RAPTOR_TASK";
/// The environment variable that holds the directory with the task's secrets. The name is the one
/// systemd uses.
const SECRETS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";
/// The variables that a task inherits from the agent. Other variables are withheld, as they may
/// hold cluster secrets.
const INHERITED: [&str; 9] =
    ["PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "TZ", "TMPDIR"];

/// How often to poll for a process's exit on kernels without pidfds (before Linux 5.3).
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The running main process of a task, which leads its own process group.
#[derive(Debug)]
pub(super) struct MainProcess {
    pub(super) record: ProcessIdentity,
    /// The handle to wait on, or `None` if the process was adopted from an earlier supervisor.
    child: Option<Child>,
}

/// Returns the environment variables of a task, apart from those that it inherits from the agent.
pub(super) fn task_environment(
    directory: &TaskDirectory,
    spec: &TaskSpec,
    ports: &BTreeMap<u16, u16>,
) -> io::Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    if let Some(secrets) = &spec.secrets {
        variables.insert(SECRETS_VARIABLE.to_owned(), secrets.display().to_string());
    }
    for (target, port) in ports {
        variables.insert(format!("PORT_{target}"), port.to_string());
    }
    if let Some(port) = main_port(spec, ports) {
        variables.insert("PORT".to_owned(), port.to_string());
    }
    let given = spec.environment.iter();
    variables
        .extend(given.map(|(name, value)| (name.clone(), substitute_ports(value, spec, ports))));
    variables.extend(read_secret_variables(spec)?);
    variables.insert(TASK_VARIABLE.to_owned(), directory.path().display().to_string());
    Ok(variables)
}

/// Returns the free port that was assigned for the service's main port, which becomes `$PORT`.
fn main_port(spec: &TaskSpec, ports: &BTreeMap<u16, u16>) -> Option<u16> {
    let main = spec.service.readiness_port().and_then(|target| ports.get(&target));
    main.or_else(|| ports.values().next()).copied()
}

/// Replaces `$PORT` and placeholders such as `$PORT_80` in `text` by the assigned free ports.
fn substitute_ports(text: &str, spec: &TaskSpec, ports: &BTreeMap<u16, u16>) -> String {
    let mut text = text.to_owned();
    // Replace the longest names first, because `$PORT_80` is a prefix of `$PORT_8080`.
    let mut targets: Vec<_> = ports.iter().collect();
    targets.sort_by_key(|(target, _)| std::cmp::Reverse(**target));
    for (target, port) in targets {
        text = text.replace(&format!("{PORT_VARIABLE}_{target}"), &port.to_string());
    }
    match main_port(spec, ports) {
        Some(port) => text.replace(PORT_VARIABLE, &port.to_string()),
        None => text,
    }
}

/// Builds a command that runs `argv` in the task's working directory and environment. The caller
/// must spawn it as `user`.
pub(super) fn build_task_command(
    directory: &TaskDirectory,
    spec: &TaskSpec,
    ports: &BTreeMap<u16, u16>,
    user: Option<&User>,
    action: PluginAction,
    argv: &[String],
) -> io::Result<std::process::Command> {
    let mut argv: Vec<String> =
        argv.iter().map(|word| substitute_ports(word, spec, ports)).collect();
    let mut environment = task_environment(directory, spec, ports)?;
    if let Some(name) = &spec.service.plugin {
        argv = plugin::wrap_command_line(directory, spec, name, action, argv, &mut environment)?;
    }

    let (program, arguments) = argv
        .split_first()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the service has no command"))?;
    let mut command = std::process::Command::new(program);
    let inherited = INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.args(arguments).env_clear().envs(inherited);
    if let Some(User { name, home, .. }) = user {
        let home = if home.is_dir() { home.clone() } else { directory.working_directory() };
        command.env("HOME", home).env("USER", name).env("LOGNAME", name).env_remove("TMPDIR");
    }
    command.envs(environment).current_dir(directory.working_directory());
    Ok(command)
}

/// Replaces `error` with a clearer one if the program of `command` is in no directory of its
/// `PATH`.
///
/// `execvp` reports "Permission denied" in that case if the task's user may not search one of the
/// directories.
pub(super) fn explain_spawn_error(command: &std::process::Command, error: io::Error) -> io::Error {
    let program = command.get_program();
    let path = command.get_envs().find(|(name, _)| *name == "PATH").and_then(|(_, value)| value);
    let Some(path) = path else { return error };

    let has_directory = program.as_encoded_bytes().contains(&b'/');
    if has_directory
        || std::env::split_paths(path).any(|directory| directory.join(program).exists())
    {
        return error;
    }
    io::Error::new(
        io::ErrorKind::NotFound,
        "it is not in PATH (correct the command, or install the program on the member)",
    )
}

impl MainProcess {
    pub(super) fn start(
        directory: &TaskDirectory,
        spec: &TaskSpec,
        ports: &BTreeMap<u16, u16>,
    ) -> io::Result<Self> {
        let user = User::of(directory, spec)?;
        directory.check_volumes(spec)?;
        directory.replace_links_with_copies(spec)?;
        if let Some(user) = &user {
            user.prepare(directory, spec)?;
        }

        let words = spec.service.entrypoint.iter().chain(&spec.service.command);
        let argv: Vec<String> = words.flatten().cloned().collect();
        let mut command = Command::from(build_task_command(
            directory,
            spec,
            ports,
            user.as_ref(),
            PluginAction::Run,
            &argv,
        )?);
        command.stdin(Stdio::null());
        command.stdout(output(directory, "stdout")?).stderr(output(directory, "stderr")?);
        let child = run_as(user.as_ref(), || command.process_group(0).spawn())
            .map_err(|error| explain_spawn_error(command.as_std(), error))?;
        let pid = child.id().and_then(|id| i32::try_from(id).ok()).unwrap_or_default();
        let start_ticks = ProcessStat::read(pid).map_or(0, |process| process.start_ticks);
        Ok(Self { record: ProcessIdentity { pid, start_ticks }, child: Some(child) })
    }

    /// Finds the main process that an earlier supervisor started, or returns `None` if it is not
    /// running. `record` is `None` if that supervisor died before it recorded the PID.
    pub(super) fn adopt(
        directory: &TaskDirectory,
        user: Option<&User>,
        record: Option<ProcessIdentity>,
    ) -> Option<Self> {
        let belongs_to_task =
            |pid, directory| holds_as_self_or_user(user, || belongs_to_task(pid, directory));
        let pid = match record {
            Some(record) => Some(record.pid).filter(|pid| {
                ProcessStat::read(*pid).is_some_and(|found| found.start_ticks == record.start_ticks)
            }),
            // Match only the group leader, because its children have the same environment.
            None => process::all()
                .find(|found| found.group == found.pid && belongs_to_task(found.pid, directory))
                .map(|found| found.pid),
        }?;
        let process = ProcessStat::read(pid).filter(|process| !process.ended)?;

        // After a reboot, an unrelated process may have the same PID and start time.
        if !belongs_to_task(pid, directory) {
            return None;
        }
        let record = ProcessIdentity { pid, start_ticks: process.start_ticks };
        Some(Self { record, child: None })
    }

    /// Waits for the process to exit. Returns its exit code, or 128 plus the number of the signal
    /// that killed it. Returns `None` for an adopted process, whose status is not available.
    pub(super) async fn wait(&mut self) -> Option<i32> {
        if let Some(child) = &mut self.child {
            let status = child.wait().await.ok()?;
            return status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        }
        let ProcessIdentity { pid, start_ticks } = self.record;
        wait_for_exit(pid, start_ticks).await;
        None
    }

    /// Sends `signal` to the main process only, as Docker does, and leaves it to that process to
    /// stop its children.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.record.pid)
            && !self.is_id_reused()
        {
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends `signal` to the whole process group, because sandboxes such as bubblewrap do not
    /// forward signals.
    pub(super) fn signal_group(&self, signal: Signal) {
        if !self.is_id_reused()
            && let Some(group) = ProcessGroup::led_by(self.record.pid)
        {
            group.signal(signal);
        }
    }

    fn is_id_reused(&self) -> bool {
        ProcessStat::read(self.record.pid)
            .is_some_and(|stat| stat.start_ticks != self.record.start_ticks)
    }

    /// Terminates the rest of the process group after the main process has exited: with SIGTERM
    /// until `deadline`, and then with SIGKILL.
    pub(super) async fn terminate_group(&self, deadline: Instant) {
        let Some(group) = ProcessGroup::led_by(self.record.pid) else { return };
        if self.is_id_reused() || group.is_empty() {
            return;
        }
        let grace = deadline.saturating_duration_since(Instant::now());
        if grace.is_zero() || !group.signal_and_wait(Signal::TERM, grace).await {
            group.signal_and_wait(Signal::KILL, KILL_TIMEOUT).await;
        }
    }
}

/// Kills the task's processes that have left its process group, as happens when a container exits.
/// They are recognised by their environment.
pub(super) fn kill_strays(directory: &TaskDirectory, user: Option<&User>) {
    /// How often to repeat the search, because a process may fork before it is killed.
    const ROUNDS_MAX: usize = 10;
    let kill = || {
        let strays = process::all().filter(|found| belongs_to_task(found.pid, directory));
        let pids = strays.filter_map(|found| Pid::from_raw(found.pid));
        pids.filter(|pid| kill_process(*pid, Signal::KILL).is_ok()).count() > 0
    };
    for _ in 0..ROUNDS_MAX {
        if !holds_as_self_or_user(user, kill) {
            return;
        }
    }
}

/// Opens one of the task's named pipes for its output. The pipe is also opened for reading, so that
/// without a supervisor the task blocks instead of receiving `SIGPIPE`.
fn output(directory: &TaskDirectory, name: &str) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(directory.path().join(name))
}

fn belongs_to_task(pid: i32, directory: &TaskDirectory) -> bool {
    process::environment_variable(pid, TASK_VARIABLE).is_some_and(|value| value == directory.path())
}

pub(super) async fn wait_for_exit(pid: i32, start_ticks: u64) {
    let is_alive = || {
        ProcessStat::read(pid).is_some_and(|stat| stat.start_ticks == start_ticks && !stat.ended)
    };
    let handle = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid).ok());
    // The pidfd is wrapped as a pipe only to wait for readability, because `AsyncFd` needs unsafe
    // code.
    let handle = handle.and_then(|handle| Receiver::from_owned_fd_unchecked(handle).ok());
    // Check again, because the PID may have been reused before the pidfd was opened.
    if let Some(handle) = handle
        && is_alive()
    {
        let _ = handle.readable().await;
    }
    while is_alive() {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}

/// Parses a signal given as `SIGINT`, `INT` or `2`. Returns `None` for an unknown signal.
pub(crate) fn parse_signal(text: &str) -> Option<Signal> {
    if let Ok(number) = text.parse() {
        return Signal::from_named_raw(number);
    }
    let name = text.to_ascii_uppercase();
    Some(match name.strip_prefix("SIG").unwrap_or(&name) {
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "QUIT" => Signal::QUIT,
        "ABRT" => Signal::ABORT,
        "KILL" => Signal::KILL,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "ALRM" => Signal::ALARM,
        "TERM" => Signal::TERM,
        "CONT" => Signal::CONT,
        "WINCH" => Signal::WINCH,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {

    use raptor_model::service::PublishedPort;

    use super::*;
    use crate::fixtures::spec;

    #[test]
    fn program_that_is_not_in_path_is_reported_as_missing() {
        let explain = |program| {
            let mut command = std::process::Command::new(program);
            command.env("PATH", "/usr/bin:/bin");
            explain_spawn_error(&command, io::ErrorKind::PermissionDenied.into()).kind()
        };

        assert_eq!(explain("no-such-program"), io::ErrorKind::NotFound);
        assert_eq!(explain("sh"), io::ErrorKind::PermissionDenied);
        assert_eq!(explain("./server"), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn free_ports_replace_their_variables_everywhere() {
        let mut spec = spec("shop.web.1.1", &["serve", "--listen=:$PORT,:$PORT_8080,:$PORT_80"]);
        let port = |target| PublishedPort {
            host_ip: None,
            published: None,
            target,
            protocol: raptor_model::service::PortProtocol::Tcp,
            ..PublishedPort::default()
        };
        spec.service.ports = vec![port(8080), port(80)];
        spec.environment.insert("URL".to_owned(), "http://localhost:$PORT".to_owned());
        let ports = BTreeMap::from([(80, 40_001), (8080, 40_002)]);
        let directory = TaskDirectory::new("/tasks/x");
        let argv = spec.service.command.clone().unwrap();
        let command =
            build_task_command(&directory, &spec, &ports, None, PluginAction::Run, &argv).unwrap();
        let arguments: Vec<_> = command.get_args().collect();
        assert_eq!(arguments, ["--listen=:40002,:40002,:40001"]);
        let variables = task_environment(&directory, &spec, &ports).unwrap();
        assert_eq!(variables["PORT"], "40002");
        assert_eq!(variables["PORT_80"], "40001");
        assert_eq!(variables["URL"], "http://localhost:40002");
    }

    #[test]
    fn signals_are_known_by_name_and_number() {
        for text in ["SIGQUIT", "quit", "3"] {
            assert_eq!(parse_signal(text), Some(Signal::QUIT), "{text}");
        }
        assert_eq!([parse_signal("SIGNAL"), parse_signal("0"), parse_signal("")], [None; 3]);
    }

    #[test]
    fn process_waits_for_its_secret_variables_and_reads_them_from_memory() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("variables");
        let mut spec = spec("shop.web.1.1", &["serve"]);
        spec.secret_variables = Some(file.clone());
        let directory =
            TaskDirectory::create::<raptor_sys::files::FileError>(home.path(), &spec, |_| Ok(()))
                .unwrap();
        let ports = BTreeMap::from([(80, 40_001)]);
        assert!(directory.awaits_secrets());
        assert!(task_environment(&directory, &spec, &ports).is_err());

        std::fs::write(file, r#"{"TOKEN": "a$PORT"}"#).unwrap();
        assert!(!directory.awaits_secrets());
        assert_eq!(task_environment(&directory, &spec, &ports).unwrap()["TOKEN"], "a$PORT");
    }
}
