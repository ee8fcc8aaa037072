//! Copies files between this host, members and tasks.
//!
//! A sender runs at the source and a receiver at the target. This module passes the tar archive
//! from one to the other.

use std::io::{self, Cursor};
use std::path::Path;
use std::process::Stdio;

use futures_util::stream;
use raptor_api::one_off::CommandOptions;
use raptor_api::request::OpenTerminal;
use raptor_api::{ApiClient, CommandRequest, TerminalRequest};
use raptor_model::display::{format_bytes, printable};
use raptor_model::{EventKind, Progress};
use raptor_planner::services::status::TaskStateSummary;
use raptor_sys::files::{OWN_BINARY, OWN_HOME_PLACEHOLDER};
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::process::Command;

use crate::apps::{ServiceSelector, check_tasks_known};
use crate::change::PlannedChange;
use crate::connect::agent;
use crate::connect::login::{check_agent_runs_as, find_member, split_user};
use crate::error::{CommandError, ErrorKind, ExitStatus, VERSION_MISMATCH_HINT};
use crate::journal::AuditedCommand;
use crate::remote_program;
use crate::session::Session;

const BUFFER_SIZE: usize = 64 * 1024;

/// The arguments of a copy. As with scp, each source and the target is a local path, `NODE:PATH` or
/// `APP/SERVICE:PATH`.
#[derive(Debug, Clone)]
pub struct CopyRequest {
    /// The files or directories to copy.
    pub sources: Vec<String>,
    /// The destination. It must be a directory if there are several sources.
    pub target: String,
    /// Whether directories may be copied.
    pub recursive: bool,
    /// Whether the copies keep their modes and modification times.
    pub preserve: bool,
}

/// The amount of data that has arrived at the target. The receiver prints these totals as JSON.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyTotals {
    /// The number of files that were copied.
    pub files: u64,
    /// The total size of the copied files.
    pub bytes: u64,
}

/// The plan or the result of copying one source.
#[derive(Debug, Clone, Serialize)]
pub struct CopyRow {
    /// The source, as a local path or as `MEMBER:PATH` or `TASK:PATH`.
    pub source: String,
    /// The destination, in the same form as `source`.
    pub target: String,
    /// The amount that was copied. `None` in a plan, and after a failure.
    #[serde(flatten)]
    pub copied: Option<CopyTotals>,
    /// The reason why this source was not copied, or `None` if nothing failed.
    pub error: Option<String>,
}

/// The plan or the result of a copy. It has one row for each source, in the order of
/// [`CopyRequest::sources`].
#[derive(Debug, Clone, Serialize)]
pub struct CopyReport {
    /// One row for each source.
    pub copies: Vec<CopyRow>,
}

impl CopyReport {
    /// Returns the exit status of the command, which depends on how many sources failed.
    pub fn exit_status(&self) -> ExitStatus {
        let failed = self.copies.iter().filter(|row| row.error.is_some());
        ExitStatus::of_failures(failed.count(), self.copies.len())
    }
}

/// Finds the members and tasks that `request` names, and plans the copies.
///
/// # Errors
///
/// Fails if all paths are local, or if a member or task does not exist. The change fails if the
/// only source cannot be copied. With several sources, the change records each failure in its row
/// and continues.
pub async fn plan_copies(
    session: &Session,
    request: CopyRequest,
) -> Result<PlannedChange<'_, CopyReport, CopyReport>, CommandError> {
    if request.sources.iter().chain([&request.target]).all(|path| split_remote(path).is_none()) {
        return Err(CommandError::usage("all these paths are on this computer")
            .with_hint("a remote path has a colon: NODE:PATH or APP/SERVICE:PATH"));
    }

    let client = agent::open(session).await?.client;
    let target = CopyLocation::find(session, &client, &request.target).await?;
    let mut sources = Vec::new();
    let mut plan = CopyReport { copies: Vec::new() };
    for path in &request.sources {
        let source = CopyLocation::find(session, &client, path).await?;
        plan.copies.push(CopyRow {
            source: source.shown(),
            target: target.shown(),
            copied: None,
            error: None,
        });
        sources.push(source);
    }

    let mut result = plan.clone();
    Ok(PlannedChange::new(plan, async move {
        let progress = session.ui.progress();
        let mut failure = None;
        let work = async {
            for (source, row) in sources.iter().zip(&mut result.copies) {
                match copy_one(&client, source, &target, &request, progress.as_ref()).await {
                    Ok(copied) => row.copied = Some(copied),
                    Err(error) => {
                        row.error = Some(error.on_one_line());
                        failure = Some(error);
                    }
                }
            }
            Ok(result.exit_status())
        };
        audit(&sources, &target).run(session, &client, Box::pin(work)).await?;

        match failure {
            Some(error) if sources.len() == 1 => Err(error),
            _ => Ok(result),
        }
    }))
}

/// Describes the copy for the journal.
fn audit(sources: &[CopyLocation], target: &CopyLocation) -> AuditedCommand {
    let mut places: Vec<&str> =
        sources.iter().chain([target]).map(|side| side.place.as_str()).collect();
    places.retain(|place| !place.is_empty());
    places.dedup();
    AuditedCommand { kind: EventKind::Exec, place: places.join(","), program: "cp".to_owned() }
}

/// Splits `text` into the member or service and the path there. Returns `None` for a path on this
/// host.
fn split_remote(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(place, _)| {
        !place.is_empty() && !place.starts_with(['.', '/', '~']) && place.matches('/').count() < 2
    })
}

/// Returns the name that a copy of `path` gets in a target directory. `.` means that only the
/// content of `path` is copied.
fn name_in_target(path: &str) -> &str {
    let means_contents = path == "~/" || path.trim_end_matches('/').ends_with("/.");
    if means_contents {
        return ".";
    }
    Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or(".")
}

/// The source or the target of a copy.
#[derive(Debug, Default)]
struct CopyLocation {
    /// The name of the member or task, for messages. Empty for this host.
    place: String,
    path: String,
    /// The member on which the sender or receiver runs, or `None` for this host.
    node: Option<String>,
    /// The command line that starts raptor on the member or in the task.
    program: Vec<String>,
    /// The Docker container that `path` is in, if the task is a container.
    container: Option<String>,
    /// raptor's home directory on the host, which records where tasks may have planted symbolic
    /// links. `None` for a path in a task.
    home: Option<String>,
}

impl CopyLocation {
    /// Resolves an argument of `raptor cp` to this host, a member or a task.
    async fn find(session: &Session, client: &ApiClient, text: &str) -> Result<Self, CommandError> {
        let Some((place, path)) = split_remote(text) else {
            let home = Some(session.home.display().to_string());
            return Ok(Self { path: text.to_owned(), home, ..Self::default() });
        };

        let (user, name) = split_user(place);
        let members = client.members().await?;
        let member = match find_member(&members, name) {
            Ok(member) => member.name.to_string(),
            Err(unknown) => {
                let task = Self::in_task(session, client, place, path).await;
                return task.map_err(|error| if place.contains('/') { error } else { unknown });
            }
        };
        check_agent_runs_as(client, &member, user).await?;

        let path = match path {
            "~" => "~/".to_owned(),
            _ if path.starts_with('/') || path.starts_with("~/") => path.to_owned(),
            _ => format!("~/{path}"),
        };
        let program = vec![OWN_BINARY.to_owned()];
        let node = Some(member.clone());
        let home = Some(OWN_HOME_PLACEHOLDER.to_owned());
        Ok(Self { place: member, path, node, program, container: None, home })
    }

    /// Resolves `place`, which is `APP/SERVICE` or `APP/SERVICE.SLOT`, to a task. Prefers a task
    /// that is ready.
    async fn in_task(
        session: &Session,
        client: &ApiClient,
        place: &str,
        path: &str,
    ) -> Result<Self, CommandError> {
        let apps = client.apps().await?;
        let find = |name: &str| {
            name.parse::<ServiceSelector>().map_err(CommandError::usage)?.find_service(&apps)
        };

        // `shop/web.2` is task 2 of `shop/web`, unless a service has exactly that name.
        let mut selector = place;
        let mut slot = None;
        if find(place).is_err()
            && let Some((name, suffix)) = place.rsplit_once('.')
            && let Ok(number) = suffix.parse::<u32>()
        {
            selector = name;
            slot = Some(number);
        }
        let (app, service) = find(selector)?;
        check_tasks_known(app)?;

        let name = format!("{}/{}", app.app, service.service);
        let mut tasks: Vec<_> = service.tasks.iter().collect();
        tasks.retain(|task| slot.is_none_or(|slot| task.id.slot() == slot));
        tasks.sort_by_key(|task| (task.state != TaskStateSummary::Ready, task.id.slot()));
        let task = tasks.first().ok_or_else(|| {
            CommandError::user(format!("there is no task {place}"))
                .with_hint(format!("run `raptor service tasks {name}` to list the tasks"))
        })?;
        let place = format!("{name}.{}", task.id.slot());
        if slot.is_none() && tasks.len() > 1 {
            let count = tasks.len();
            session.note(&format!(
                "using {place}, one of {count} tasks; use {name}.N:PATH to select task N"
            ));
        }

        let request = CommandRequest {
            app: app.app.clone(),
            target: task.id.to_string(),
            argv: Vec::new(),
            has_terminal: false,
            options: CommandOptions::default(),
        };
        let command = client.call(&request).await?;
        let mut program = command.argv;
        // The request has no command, so the last argument of `docker exec` is the container.
        let container = if task.is_container { program.drain(..).next_back() } else { None };
        program.push(OWN_BINARY.to_owned());
        let path = if path.is_empty() { "./" } else { path }.to_owned();
        let node = Some(command.node.to_string());
        Ok(Self { place, path, node, program, container, home: None })
    }

    /// Formats this side for messages, as `PATH` or `PLACE:PATH`.
    fn shown(&self) -> String {
        if self.place.is_empty() {
            self.path.clone()
        } else {
            format!("{}:{}", self.place, self.path)
        }
    }

    /// Returns the command line that runs `raptor agent task SUBCOMMAND ARGUMENTS` on this side.
    fn task_command(&self, subcommand: &str, arguments: &[&str]) -> Vec<String> {
        let mut argv = self.program.clone();
        argv.extend(["agent", "task", subcommand].map(str::to_owned));
        if let Some(home) = &self.home {
            argv.extend(["--member-home".to_owned(), home.clone()]);
        }
        argv.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        argv
    }

    /// Returns the command line that writes this side's path as a tar archive to standard output.
    fn sender(&self) -> Vec<String> {
        let Some(container) = &self.container else {
            return self.task_command("send", &["--", &self.path]);
        };
        let source = format!("{container}:{}", self.path);
        ["docker", "cp", "--follow-link", &source, "-"].map(str::to_owned).to_vec()
    }

    /// Returns the command line that unpacks a tar archive from standard input at this side's path.
    fn receiver(&self, request: &CopyRequest, name: &str) -> Vec<String> {
        // With several sources, the target must be a directory.
        let path = format!("{}{}", self.path, if request.sources.len() > 1 { "/." } else { "" });

        let mut arguments = Vec::new();
        if request.recursive {
            arguments.push("--recursive");
        }
        if request.preserve {
            arguments.push("--preserve");
        }
        if let Some(container) = &self.container {
            arguments.extend(["--container", container.as_str()]);
        }
        arguments.extend(["--", name, path.as_str()]);
        self.task_command("receive", &arguments)
    }

    /// Runs a sender or receiver on this side. If it fails, its standard error becomes the error
    /// message.
    async fn run(
        &self,
        client: &ApiClient,
        argv: Vec<String>,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
    ) -> Result<(), CommandError> {
        let mut stderr = vec![0_u8; BUFFER_SIZE];
        let errors = Cursor::new(stderr.as_mut_slice());
        let status = if let Some(node) = &self.node {
            let request = TerminalRequest { rows: 0, columns: 0, term: String::new(), argv };
            let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
            remote_program::relay_session(node, stream, input, output, errors, stream::empty())
                .await?
        } else {
            run_locally(&argv, input, output, errors).await?
        };

        let stderr = String::from_utf8_lossy(&stderr);
        let stderr = printable(stderr.trim_end_matches('\0').trim_start_matches("error: "));
        let reason =
            if stderr.is_empty() { format!("it exited with status {status}") } else { stderr };
        let place = if self.place.is_empty() { "this computer" } else { &self.place };
        match status {
            0 => Ok(()),
            2 => Err(CommandError::remote(format!("{place} cannot copy: {reason}"))
                .with_hint(VERSION_MISMATCH_HINT)),
            // `docker cp` mounts the pins again, and reports a deleted file only in its message.
            _ if self.container.is_some() && reason.contains(PINS_DIRECTORY) => {
                Err(CommandError::user(format!(
                    "on {place}: a file that it mounts has been replaced"
                ))
                .with_hint("run `raptor service restart` so that the service mounts the new file"))
            }
            _ => Err(CommandError::user(format!("on {place}: {reason}"))),
        }
    }
}

/// Runs this raptor binary with `argv` as a child process, and returns its exit status.
///
/// The process is never killed. When its pipes close, it removes incomplete files and exits.
async fn run_locally(
    argv: &[String],
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut errors: impl AsyncWrite + Unpin,
) -> io::Result<i32> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(argv).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.process_group(0).spawn()?;
    let (Some(mut stdin), Some(mut stdout), Some(mut stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(io::ErrorKind::NotConnected.into());
    };

    // Ignore write errors. A process that stops reading reports the reason on standard error.
    let copy_input =
        async move { tokio::io::copy(&mut input, &mut stdin).await.or(io::Result::Ok(0)) };
    let copy_output = tokio::io::copy(&mut stdout, &mut output);
    let copy_errors = tokio::io::copy(&mut stderr, &mut errors);
    tokio::try_join!(copy_input, copy_output, copy_errors)?;
    Ok(child.wait().await?.code().unwrap_or(1))
}

/// Forwards the tar archive, and calls `report` with the bytes so far and the total. The total is
/// only known if the archive contains a single file.
async fn relay(
    mut from: DuplexStream,
    mut to: DuplexStream,
    report: impl Fn(u64, Option<u64>),
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_SIZE];
    let mut length = from.read_exact(&mut buffer[..512]).await?;
    let header = tar::Header::from_byte_slice(&buffer[..length]);
    let total = match header.size() {
        Ok(size) if size > 0 && header.entry_type().is_file() => Some(size),
        _ => None,
    };

    let mut moved = 0_u64;
    while length > 0 {
        to.write_all(&buffer[..length]).await?;
        length = from.read(&mut buffer).await?;
        moved += length as u64;
        report(total.unwrap_or(moved).min(moved), total);
    }
    Ok(())
}

/// Copies one source to the target, and reports the progress.
async fn copy_one(
    client: &ApiClient,
    source: &CopyLocation,
    target: &CopyLocation,
    request: &CopyRequest,
    progress: &dyn Progress,
) -> Result<CopyTotals, CommandError> {
    let (packed, from) = tokio::io::duplex(BUFFER_SIZE);
    let (to, arriving) = tokio::io::duplex(BUFFER_SIZE);
    let label = source.shown();
    let mut response = [0_u8; 100];
    progress.stage(&label, &format!("copying to {}", target.shown()));
    let unpack = target.receiver(request, name_in_target(&source.path));
    let (sent, _, received) = tokio::join!(
        source.run(client, source.sender(), tokio::io::empty(), packed),
        relay(from, to, |moved, total| progress.transferred(&label, moved, total)),
        target.run(client, unpack, arriving, Cursor::new(response.as_mut_slice())),
    );

    // The side that fails first makes the other side fail with a closed pipe. Report the first
    // failure, because a closed pipe would count as success.
    let mut errors = [sent.err(), received.err()].into_iter().flatten().peekable();
    let is_complete = errors.peek().is_none();
    let cause = errors.find(|error| error.kind() != ErrorKind::ClosedPipe);

    let response = String::from_utf8_lossy(&response);
    let copied = match serde_json::from_str::<CopyTotals>(response.trim_end_matches('\0')) {
        Ok(copied) if is_complete => copied,
        _ => {
            progress.failed(&label, "not copied");
            let cause =
                cause.unwrap_or_else(|| CommandError::remote("the receiving side exited early"));
            let message = format!("cannot copy {label} to {}", target.shown());
            return Err(cause.with_context(&message));
        }
    };

    let files =
        if copied.files == 1 { String::new() } else { format!(" in {} files", copied.files) };
    progress.done(&label, &format!("copied {}{files}", format_bytes(copied.bytes)));
    Ok(copied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_remote_if_a_member_or_service_is_before_its_colon() {
        assert_eq!(split_remote("root@a:"), Some(("root@a", "")));
        assert_eq!(split_remote("shop/web.2:/x:y"), Some(("shop/web.2", "/x:y")));
        for local in ["a", "./a:b", "../a:b", "/a:b", ":a", "~/a:b", "a/b/c:d"] {
            assert_eq!(split_remote(local), None, "{local}");
        }
    }

    #[test]
    fn name_of_a_copy_never_leaves_the_target() {
        for (path, name) in [("a/b", "b"), ("a/b/", "b"), ("~/.profile", ".profile")] {
            assert_eq!(name_in_target(path), name);
        }
        for path in [".", "..", "/", "~/", "~/.", "a/.", "a/./", "a/.."] {
            assert_eq!(name_in_target(path), ".", "{path}");
        }
    }
}
