//! Copies files between this host, members and tasks.
//!
//! A sender runs at the source and a receiver at the target. This module passes the tar archive from one to the other.

use std::io::{self, Cursor};
use std::path::Path;
use std::process::Stdio;

use futures_util::stream;
use raptor_api::one_off::CommandOptions;
use raptor_api::request::OpenTerminal;
use raptor_api::{ApiClient, CommandRequest, ReportedState, TerminalRequest};
use raptor_model::{EventKind, Progress};
use raptor_sys::files::{OWN_HOME, OWN_PROGRAM};
use raptor_sys::pinned_mounts::PINS_DIRECTORY;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::process::Command;

use crate::apps::{ServiceSelector, check_tasks_known};
use crate::change::PlannedChange;
use crate::connect::agent;
use crate::connect::login::{check_user, find_member, split_user};
use crate::display::{bytes, printable};
use crate::error::{CommandError, ErrorKind, ExitStatus, OTHER_VERSION};
use crate::journal::AuditedCommand;
use crate::remote_program;
use crate::session::Session;

const BUFFER_SIZE: usize = 64 * 1024;

/// The arguments of a copy. As with scp, each source and the target is a local path, `NODE:PATH` or `APP/SERVICE:PATH`.
#[derive(Debug, Clone)]
pub struct CopyRequest {
    pub sources: Vec<String>,
    pub target: String,
    /// Whether directories may be copied.
    pub recursive: bool,
    /// Whether the copies keep their modes and modification times.
    pub preserve: bool,
}

/// How much has arrived at the target. The receiver prints this as JSON.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyTotals {
    pub files: u64,
    pub bytes: u64,
}

/// The plan or the result for one source.
#[derive(Debug, Clone, Serialize)]
pub struct CopyRow {
    pub source: String,
    pub target: String,
    /// `None` in a plan, and after a failure.
    #[serde(flatten)]
    pub copied: Option<CopyTotals>,
    pub error: Option<String>,
}

/// The plan or the result of a copy. It has one row for each source, in the order of [`CopyRequest::sources`].
#[derive(Debug, Clone, Serialize)]
pub struct CopyReport {
    pub copies: Vec<CopyRow>,
}

impl CopyReport {
    /// Returns the exit status of the command, which depends on how many sources failed.
    pub fn status(&self) -> ExitStatus {
        let failed = self.copies.iter().filter(|row| row.error.is_some());
        ExitStatus::of_failures(failed.count(), self.copies.len())
    }
}

/// Finds the members and tasks that `request` names, and plans the copies.
///
/// # Errors
///
/// Fails if all paths are local, or if a member or task does not exist. The change fails if the only source cannot be
/// copied. With several sources, the change records each failure in its row and continues.
pub async fn copy(
    session: &Session,
    request: CopyRequest,
) -> Result<PlannedChange<'_, CopyReport, CopyReport>, CommandError> {
    if request.sources.iter().chain([&request.target]).all(|path| split_remote(path).is_none()) {
        return Err(CommandError::usage("all these paths are on this computer")
            .with_hint("a remote path has a colon: NODE:PATH or APP/SERVICE:PATH"));
    }

    let client = agent::open(session).await?.client;
    let target = Side::find(session, &client, &request.target).await?;
    let mut sources = Vec::new();
    let mut plan = CopyReport { copies: Vec::new() };
    for path in &request.sources {
        let source = Side::find(session, &client, path).await?;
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
            Ok(result.status())
        };
        audit(&sources, &target).run(session, &client, Box::pin(work)).await?;

        match failure {
            Some(error) if sources.len() == 1 => Err(error),
            _ => Ok(result),
        }
    }))
}

/// Describes the copy for the journal.
fn audit(sources: &[Side], target: &Side) -> AuditedCommand {
    let mut places: Vec<&str> =
        sources.iter().chain([target]).map(|side| side.place.as_str()).collect();
    places.retain(|place| !place.is_empty());
    places.dedup();
    AuditedCommand { kind: EventKind::Exec, place: places.join(","), program: "cp".to_owned() }
}

/// The member or service, and the path there; none for a path of this computer.
fn split_remote(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|(place, _)| {
        !place.is_empty() && !place.starts_with(['.', '/', '~']) && place.matches('/').count() < 2
    })
}

/// The name of the copy in a folder. With `.` the source's content is put there.
fn name_of(path: &str) -> &str {
    let means_contents = path == "~/" || path.trim_end_matches('/').ends_with("/.");
    if means_contents {
        return ".";
    }
    Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or(".")
}

/// The source or the target of a copy.
#[derive(Debug, Default)]
struct Side {
    /// For people: the member or task. Empty for this computer.
    place: String,
    path: String,
    node: Option<String>,
    /// The words that start raptor on the member.
    program: Vec<String>,
    container: Option<String>,
    /// For a path of a host, the home that knows where tasks may have planted links.
    home: Option<String>,
}

impl Side {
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
        check_user(client, &member, user).await?;
        let path = match path {
            "~" => "~/".to_owned(),
            _ if path.starts_with('/') || path.starts_with("~/") => path.to_owned(),
            _ => format!("~/{path}"),
        };
        let program = vec![OWN_PROGRAM.to_owned()];
        let node = Some(member.clone());
        let home = Some(OWN_HOME.to_owned());
        Ok(Self { place: member, path, node, program, container: None, home })
    }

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
        tasks.sort_by_key(|task| (task.state != ReportedState::Ready, task.id.slot()));
        let task = tasks.first().ok_or_else(|| {
            CommandError::user(format!("there is no task {place}"))
                .with_hint(format!("`raptor service tasks {name}` lists them"))
        })?;
        let place = format!("{name}.{}", task.id.slot());
        if slot.is_none() && tasks.len() > 1 {
            let count = tasks.len();
            session.note(&format!("using {place}, one of {count} tasks; {name}.N:PATH is task N"));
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
        // Without a program, `docker exec` ends with the container.
        let container = task.is_container.then(|| program.drain(..).next_back()).flatten();
        program.push(OWN_PROGRAM.to_owned());
        let path = if path.is_empty() { "./" } else { path }.to_owned();
        let node = Some(command.node.to_string());
        Ok(Self { place, path, node, program, container, home: None })
    }

    fn shown(&self) -> String {
        if self.place.is_empty() {
            self.path.clone()
        } else {
            format!("{}:{}", self.place, self.path)
        }
    }

    fn task(&self, verb: &str, words: &[&str]) -> Vec<String> {
        let mut argv = self.program.clone();
        argv.extend(["agent", "task", verb].map(str::to_owned));
        if let Some(home) = &self.home {
            argv.extend(["--member-home".to_owned(), home.clone()]);
        }
        argv.extend(words.iter().map(|word| (*word).to_owned()));
        argv
    }

    fn sender(&self) -> Vec<String> {
        let Some(container) = &self.container else {
            return self.task("send", &["--", &self.path]);
        };
        let source = format!("{container}:{}", self.path);
        ["docker", "cp", "--follow-link", &source, "-"].map(str::to_owned).to_vec()
    }

    fn receiver(&self, request: &CopyRequest, name: &str) -> Vec<String> {
        // Several sources need a folder.
        let path = format!("{}{}", self.path, if request.sources.len() > 1 { "/." } else { "" });
        let mut words = Vec::new();
        words.extend(request.recursive.then_some("--recursive"));
        words.extend(request.preserve.then_some("--preserve"));
        words.extend(self.container.iter().flat_map(|id| ["--container", id.as_str()]));
        words.extend(["--", name, path.as_str()]);
        self.task("receive", &words)
    }

    async fn run(
        &self,
        client: &ApiClient,
        argv: Vec<String>,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
    ) -> Result<(), CommandError> {
        let mut said = vec![0_u8; BUFFER_SIZE];
        let errors = Cursor::new(said.as_mut_slice());
        let status = if let Some(node) = &self.node {
            let request = TerminalRequest { rows: 0, columns: 0, term: String::new(), argv };
            let stream = client.upgrade(&OpenTerminal::new(node, request)).await?;
            remote_program::converse(node, stream, input, output, errors, stream::empty()).await?
        } else {
            run_here(&argv, input, output, errors).await?
        };
        let said = String::from_utf8_lossy(&said);
        let said = printable(said.trim_end_matches('\0').trim_start_matches("error: "));
        let why = if said.is_empty() { format!("it ended with status {status}") } else { said };
        let place = if self.place.is_empty() { "this computer" } else { &self.place };
        match status {
            0 => Ok(()),
            2 => Err(CommandError::remote(format!("{place} cannot copy: {why}"))
                .with_hint(OTHER_VERSION)),
            // `docker cp` mounts the pins again, and reports a deleted file only in its message.
            _ if self.container.is_some() && why.contains(PINS_DIRECTORY) => Err(
                CommandError::user(format!("on {place}: a file that it mounts has been replaced"))
                    .with_hint("`raptor service restart` gives the service the new file"),
            ),
            _ => Err(CommandError::user(format!("on {place}: {why}"))),
        }
    }
}

/// The program is never killed: when its pipes close, it removes what is incomplete and ends.
async fn run_here(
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
    // A program that takes no more input says why.
    let feed = async move { tokio::io::copy(&mut input, &mut stdin).await.or(io::Result::Ok(0)) };
    let (result, remarks) =
        (tokio::io::copy(&mut stdout, &mut output), tokio::io::copy(&mut stderr, &mut errors));
    tokio::try_join!(feed, result, remarks)?;
    Ok(child.wait().await?.code().unwrap_or(1))
}

/// Passes the archive on, and reports its bytes. The total is known if it is of one file.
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

async fn copy_one(
    client: &ApiClient,
    source: &Side,
    target: &Side,
    request: &CopyRequest,
    progress: &dyn Progress,
) -> Result<CopyTotals, CommandError> {
    let (packed, from) = tokio::io::duplex(BUFFER_SIZE);
    let (to, arriving) = tokio::io::duplex(BUFFER_SIZE);
    let label = source.shown();
    let mut response = [0_u8; 100];
    progress.stage(&label, &format!("copying to {}", target.shown()));
    let unpack = target.receiver(request, name_of(&source.path));
    let (sent, _, received) = tokio::join!(
        source.run(client, source.sender(), tokio::io::empty(), packed),
        relay(from, to, |moved, total| progress.transferred(&label, moved, total)),
        target.run(client, unpack, arriving, Cursor::new(response.as_mut_slice())),
    );
    // The side that fails first makes the other fail, too. A closed pipe would count as success.
    let mut errors = [sent.err(), received.err()].into_iter().flatten().peekable();
    let is_whole = errors.peek().is_none();
    let cause = errors.find(|error| error.kind() != ErrorKind::ClosedPipe);

    let response = String::from_utf8_lossy(&response);
    let copied = match serde_json::from_str::<CopyTotals>(response.trim_end_matches('\0')) {
        Ok(copied) if is_whole => copied,
        _ => {
            progress.failed(&label, "not copied");
            let cause = cause.unwrap_or_else(|| CommandError::remote("the target ended early"));
            let message = format!("cannot copy {label} to {}", target.shown());
            return Err(cause.with_context(&message));
        }
    };

    let files =
        if copied.files == 1 { String::new() } else { format!(" in {} files", copied.files) };
    progress.done(&label, &format!("copied {}{files}", bytes(copied.bytes)));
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
            assert_eq!(name_of(path), name);
        }
        for path in [".", "..", "/", "~/", "~/.", "a/.", "a/./", "a/.."] {
            assert_eq!(name_of(path), ".", "{path}");
        }
    }
}
