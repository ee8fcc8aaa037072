//! The program of a process task: its command, environment, process group and signals.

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

use crate::process::folder::{ProgramRecord, TaskFolder, secret_variables};
use crate::process::plugin::{self, PluginAction};
use crate::process::user::{User, run_as, sees};

/// Names the task's folder in the environment of its program, so that a new supervisor finds the program.
const FOLDER_VARIABLE: &str = "RAPTOR_TASK";
/// Where a program finds its secrets, as systemd names it.
const SECRETS_VARIABLE: &str = "CREDENTIALS_DIRECTORY";
/// What a program gets from the agent's environment. The rest may hold secrets of the cluster.
const INHERITED: [&str; 9] =
    ["PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "TZ", "TMPDIR"];

/// Without pidfds (Linux 5.3), how often to check whether a process has ended.
const END_INTERVAL: Duration = Duration::from_millis(200);

/// A running program, which leads its own process group.
#[derive(Debug)]
pub(super) struct Program {
    pub(super) record: ProgramRecord,
    /// None if another supervisor started it.
    child: Option<Child>,
}

/// The variables that a task's program gets, besides those of the machine.
pub(super) fn environment(
    folder: &TaskFolder,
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
    variables.extend(given.map(|(name, value)| (name.clone(), with_ports(value, spec, ports))));
    variables.extend(secret_variables(spec)?);
    variables.insert(FOLDER_VARIABLE.to_owned(), folder.path().display().to_string());
    Ok(variables)
}

/// The free port for the service's main port.
fn main_port(spec: &TaskSpec, ports: &BTreeMap<u16, u16>) -> Option<u16> {
    let main = spec.service.readiness_port().and_then(|target| ports.get(&target));
    main.or_else(|| ports.values().next()).copied()
}

/// Replaces `$PORT_80` and `$PORT` by the free ports.
fn with_ports(text: &str, spec: &TaskSpec, ports: &BTreeMap<u16, u16>) -> String {
    let mut text = text.to_owned();
    // The longest first: `$PORT_80` begins `$PORT_8080`.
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

/// A command that runs `argv` as a part of the task: in its folder, with its environment. The caller
/// starts it as `user`.
pub(super) fn command(
    folder: &TaskFolder,
    spec: &TaskSpec,
    ports: &BTreeMap<u16, u16>,
    user: Option<&User>,
    action: PluginAction,
    argv: &[String],
) -> io::Result<std::process::Command> {
    let mut argv: Vec<String> = argv.iter().map(|word| with_ports(word, spec, ports)).collect();
    let mut environment = environment(folder, spec, ports)?;
    if let Some(name) = &spec.service.plugin {
        argv = plugin::wrap(folder, spec, name, action, argv, &mut environment)?;
    }

    let (program, arguments) = argv.split_first().ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "the service names no command")
    })?;
    let mut command = std::process::Command::new(program);
    let inherited = INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    command.args(arguments).env_clear().envs(inherited);
    if let Some(User { name, home, .. }) = user {
        let home = if home.is_dir() { home.clone() } else { folder.work() };
        command.env("HOME", home).env("USER", name).env("LOGNAME", name).env_remove("TMPDIR");
    }
    command.envs(environment).current_dir(folder.work());
    Ok(command)
}

impl Program {
    pub(super) fn start(
        folder: &TaskFolder,
        spec: &TaskSpec,
        ports: &BTreeMap<u16, u16>,
    ) -> io::Result<Self> {
        let user = User::of(&spec.service)?;
        folder.check_volumes(spec)?;
        folder.copy_files(spec)?;
        user.iter().try_for_each(|user| user.admit(folder, spec))?;
        let words = spec.service.entrypoint.iter().chain(&spec.service.command);
        let argv: Vec<String> = words.flatten().cloned().collect();
        let mut command =
            Command::from(command(folder, spec, ports, user.as_ref(), PluginAction::Run, &argv)?);
        command.stdin(Stdio::null());
        command.stdout(output(folder, "stdout")?).stderr(output(folder, "stderr")?);
        let child = run_as(user.as_ref(), || command.process_group(0).spawn())?;
        let pid = child.id().and_then(|id| i32::try_from(id).ok()).unwrap_or_default();
        let start_ticks = ProcessStat::read(pid).map_or(0, |process| process.start_ticks);
        Ok(Self { record: ProgramRecord { pid, start_ticks }, child: Some(child) })
    }

    /// The program that an earlier supervisor started, if it runs. `record` is its process, if that
    /// supervisor lived long enough to write it down.
    pub(super) fn adopt(
        folder: &TaskFolder,
        user: Option<&User>,
        record: Option<ProgramRecord>,
    ) -> Option<Self> {
        let has_folder = |pid, folder| sees(user, || has_folder(pid, folder));
        let pid = match record {
            Some(record) => Some(record.pid).filter(|pid| {
                ProcessStat::read(*pid).is_some_and(|found| found.start_ticks == record.start_ticks)
            }),
            // Only the leader: its children have the same environment.
            None => process::all()
                .find(|found| found.group == found.pid && has_folder(found.pid, folder))
                .map(|found| found.pid),
        }?;
        let process = ProcessStat::read(pid).filter(|process| !process.ended)?;
        // After a reboot, another process may have the same id and start.
        has_folder(pid, folder).then(|| {
            let record = ProgramRecord { pid, start_ticks: process.start_ticks };
            Self { record, child: None }
        })
    }

    /// Waits until the program has ended. Returns its exit status, or 128 and the signal's number. None if it
    /// was not started by this process.
    pub(super) async fn ended(&mut self) -> Option<i32> {
        if let Some(child) = &mut self.child {
            let status = child.wait().await.ok()?;
            return status.code().or_else(|| status.signal().map(|signal| 128 + signal));
        }
        let ProgramRecord { pid, start_ticks } = self.record;
        wait_for_end(pid, start_ticks).await;
        None
    }

    /// Asks the program itself to end, as Docker does: it knows what its children need.
    pub(super) fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.record.pid).filter(|_| !self.is_id_reused()) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends `signal` to the whole process group, because sandboxes such as bubblewrap do not forward signals.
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

    /// Ends what is left of the process group after the program has ended: asks it until `deadline`, then
    /// kills it.
    pub(super) async fn end_group(&self, deadline: Instant) {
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

/// Kills the task's processes that have left the program's group, as the end of a container does. It finds
/// them by their environment.
pub(super) fn kill_strays(folder: &TaskFolder, user: Option<&User>) {
    /// They may start others meanwhile.
    const ROUNDS_MAX: usize = 10;
    let kill = || {
        let strays = process::all().filter(|found| has_folder(found.pid, folder));
        let pids = strays.filter_map(|found| Pid::from_raw(found.pid));
        pids.filter(|pid| kill_process(*pid, Signal::KILL).is_ok()).count() > 0
    };
    for _ in 0..ROUNDS_MAX {
        if !sees(user, kill) {
            return;
        }
    }
}

/// Opens a pipe of the folder as output. It is open for reading as well: without a supervisor the program
/// waits instead of getting `SIGPIPE`.
fn output(folder: &TaskFolder, name: &str) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(folder.path().join(name))
}

fn has_folder(pid: i32, folder: &TaskFolder) -> bool {
    process::variable(pid, FOLDER_VARIABLE).is_some_and(|value| value == folder.path())
}

pub(super) async fn wait_for_end(pid: i32, start_ticks: u64) {
    let is_alive = || {
        ProcessStat::read(pid).is_some_and(|stat| stat.start_ticks == start_ticks && !stat.ended)
    };
    let handle = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid).ok());
    // Only to wait until it is readable, as `AsyncFd` needs unsafe code.
    let handle = handle.and_then(|handle| Receiver::from_owned_fd_unchecked(handle).ok());
    // The id may have been reused before the handle was opened.
    if let Some(handle) = handle.filter(|_| is_alive()) {
        let _ = handle.readable().await;
    }
    while is_alive() {
        tokio::time::sleep(END_INTERVAL).await;
    }
}

/// `SIGINT`, `INT` or `2`; none for what is no signal.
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
        let folder = TaskFolder::new("/tasks/x");
        let argv = spec.service.command.clone().unwrap();
        let command = command(&folder, &spec, &ports, None, PluginAction::Run, &argv).unwrap();
        let arguments: Vec<_> = command.get_args().collect();
        assert_eq!(arguments, ["--listen=:40002,:40002,:40001"]);
        let variables = environment(&folder, &spec, &ports).unwrap();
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
        let folder =
            TaskFolder::create::<raptor_sys::files::FileError>(home.path(), &spec, |_| Ok(()))
                .unwrap();
        let ports = BTreeMap::from([(80, 40_001)]);
        assert!(folder.awaits_secrets());
        assert!(environment(&folder, &spec, &ports).is_err());

        std::fs::write(file, r#"{"TOKEN": "a$PORT"}"#).unwrap();
        assert!(!folder.awaits_secrets());
        assert_eq!(environment(&folder, &spec, &ports).unwrap()["TOKEN"], "a$PORT");
    }
}
