//! Finds plug-in executables, checks that they are safe to run, and runs them. Each call is one
//! process with one line of input, a limit on its output, and a timeout.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use raptor_sys::files::sha256;
use raptor_sys::process::{GroupLeader, last_lines, read_tail};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::compute::ComputeCause;
use crate::compute::plugin::wire::{Method, PluginRefusal, PluginReplyReader, ProtocolError};
use crate::compute::plugin::{PluginCause, Secrets, is_plugin_name};

/// The maximum output of one call, in bytes. A list of ten thousand machines has about 5 MB.
const OUTPUT_SIZE_MAX: usize = 16 * 1024 * 1024;

/// How long to keep reading after the plug-in has exited. One of its children may keep the pipe
/// open forever.
const LINGER: Duration = Duration::from_millis(300);

/// The delay before a retry if the plug-in does not specify one.
const RETRY_DEFAULT: Duration = Duration::from_secs(1);

/// The environment variables that every plug-in inherits, besides those of raptor's HTTP client.
const ENVIRONMENT: [&str; 9] = [
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "TMPDIR",
    "LANG",
    "LC_ALL",
    "XDG_RUNTIME_DIR",
    "HTTP_PROXY",
];

/// One invocation of a plug-in's executable.
pub(super) struct PluginCall<'a> {
    pub(super) program: &'a Path,
    pub(super) verb: Method,
    /// The request as one line of JSON, which contains the secrets.
    pub(super) line: Zeroizing<Vec<u8>>,
    /// The secrets to redact from everything that the plug-in prints.
    pub(super) secrets: &'a Secrets,
    /// The names of the variables that the plug-in inherits in addition to [`ENVIRONMENT`].
    pub(super) environment: &'a [String],
    pub(super) timeout: Duration,
}

/// The output that a plug-in has produced so far.
#[derive(Default)]
struct PluginOutput {
    /// The parser of its standard output.
    reply_reader: PluginReplyReader,
    /// The end of its standard error.
    log: Vec<u8>,
}

impl PluginCall<'_> {
    /// Returns the command line for messages, such as `raptor-driver-NAME create`.
    fn command_line(&self) -> String {
        let name = self.program.file_name().unwrap_or(self.program.as_os_str());
        format!("{} {}", name.to_string_lossy(), self.verb.name())
    }

    /// Runs the plug-in until it exits, and returns its result. On a timeout, its whole process
    /// group is killed.
    pub(super) async fn run(self) -> Result<Value, ComputeCause> {
        let fail = |source: io::Error| ComputeCause::io("run", self.program, source);
        let mut group = GroupLeader::spawn(&mut self.command()).map_err(fail)?;
        let mut output = PluginOutput::default();
        let exchanged =
            tokio::time::timeout(self.timeout, self.exchange(&mut group, &mut output)).await;
        let status = match exchanged {
            Ok(Ok(status)) => status,
            Ok(Err(why)) => {
                group.terminate().await;
                return Err(PluginCause::Malformed { call: self.command_line(), why }.into());
            }
            Err(_) => {
                group.terminate().await;
                let what = format!("`{}`", self.command_line());
                return Err(ComputeCause::timed_out(what, self.timeout));
            }
        };
        match output.reply_reader.finish() {
            Some(Ok(result)) if status.success() => Ok(result),
            Some(Err(rejection)) => Err(self.to_cause(rejection).into()),
            _ => {
                let message = self.secrets.redact(&last_lines(&output.log));
                let ending = status.to_string();
                Err(PluginCause::NoResponse { call: self.command_line(), ending, message }.into())
            }
        }
    }

    fn to_cause(&self, rejection: PluginRefusal) -> PluginCause {
        let PluginRefusal { code, message, retryable, retry_after_ms } = rejection;
        let wait = retry_after_ms.map_or(RETRY_DEFAULT, Duration::from_millis);
        PluginCause::Rejected {
            call: self.command_line(),
            code,
            message: last_lines(self.secrets.redact(&message).as_bytes()),
            retry: if retryable { Some(wait) } else { None },
        }
    }

    fn command(&self) -> Command {
        let mut command = Command::new(self.program);
        let named = self.environment.iter().map(String::as_str);
        let variables = ENVIRONMENT.into_iter().chain(named);
        let variables: Vec<(&str, OsString)> =
            variables.filter_map(|name| Some((name, env::var_os(name)?))).collect();
        command
            .arg(self.verb.name())
            .env_clear()
            .envs(raptor_sys::http::Environment::current().variables())
            .envs(variables)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Sends the request, collects the plug-in's output in `output`, and returns its exit status.
    async fn exchange(
        &self,
        group: &mut GroupLeader,
        output: &mut PluginOutput,
    ) -> Result<ExitStatus, ProtocolError> {
        let PluginOutput { reply_reader, log } = output;
        let (input, output, errors) = group.take_streams();
        let (exit_sender, has_exited) = watch::channel(false);

        let feed = async {
            if let Some(mut input) = input {
                // A plug-in that exits without reading its input reports the reason itself.
                let _ = input.write_all(&self.line).await;
            }
            Ok::<(), ProtocolError>(())
        };
        let read_output =
            read_until_exit(has_exited.clone(), self.read_output(output, reply_reader));
        let log = async { read_tail(errors, log).await.map_err(ProtocolError::Io) };
        let log = read_until_exit(has_exited, log);
        let wait = async {
            let status = group.wait().await.map_err(ProtocolError::Io);
            exit_sender.send_replace(true);
            status
        };
        let ((), (), (), status) = tokio::try_join!(feed, read_output, log, wait)?;
        Ok(status)
    }

    /// Passes each line of the plug-in's standard output to `reply_reader`, and logs its progress
    /// messages.
    async fn read_output(
        &self,
        output: Option<impl AsyncRead + Unpin>,
        reply_reader: &mut PluginReplyReader,
    ) -> Result<(), ProtocolError> {
        let Some(mut output) = output else { return Ok(()) };
        let mut line = Vec::new();
        let mut size = 0;
        let mut chunk = vec![0u8; 16 * 1024];
        loop {
            let count = output.read(&mut chunk).await?;
            size += count;
            if size > OUTPUT_SIZE_MAX {
                return Err(ProtocolError::TooMuchOutput { limit: OUTPUT_SIZE_MAX });
            }
            let mut rest = &chunk[..count];
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                line.extend_from_slice(&rest[..end]);
                self.log_progress(reply_reader.parse_line(&line)?);
                line.clear();
                rest = &rest[end + 1..];
            }
            line.extend_from_slice(rest);
            if count == 0 {
                self.log_progress(reply_reader.parse_line(&line)?);
                return Ok(());
            }
        }
    }

    fn log_progress(&self, progress: Option<String>) {
        if let Some(progress) = progress {
            let progress = last_lines(self.secrets.redact(&progress).as_bytes());
            tracing::info!(plugin = self.command_line(), "{progress}");
        }
    }
}

/// Waits for `reading` to finish, but for at most [`LINGER`] after the plug-in has exited.
async fn read_until_exit(
    mut has_exited: watch::Receiver<bool>,
    reading: impl Future<Output = Result<(), ProtocolError>>,
) -> Result<(), ProtocolError> {
    let quiet = async {
        // After an error here, it is unknown when the plug-in exits, so wait for the end of its
        // output.
        if has_exited.wait_for(|exited| *exited).await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        read = reading => read,
        () = quiet => Ok(()),
    }
}

/// The prefix of the file name of every plug-in executable.
pub const EXECUTABLE_PREFIX: &str = "raptor-driver-";

/// A plug-in that is installed in one of the searched directories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundPlugin {
    /// The plug-in's file name without [`EXECUTABLE_PREFIX`].
    pub name: String,
    /// The path of the executable that raptor would run for this name.
    pub path: PathBuf,
}

/// Returns the directories to search for plug-ins, in order: `configured`, `home_plugins`, and the
/// absolute directories in `PATH`.
pub fn plugin_directories(configured: Option<&Path>, home_plugins: &Path) -> Vec<PathBuf> {
    search_path(configured, home_plugins, env::var_os("PATH").as_deref())
}

fn search_path(
    configured: Option<&Path>,
    home_plugins: &Path,
    path: Option<&OsStr>,
) -> Vec<PathBuf> {
    let path: Vec<PathBuf> = path.map_or_default(|path| env::split_paths(path).collect());
    // Relative directories are not safe, because they depend on the working directory.
    let path = path.into_iter().filter(|directory| directory.is_absolute());
    let first = configured.into_iter().chain([home_plugins]).map(Path::to_owned);
    let mut directories: Vec<PathBuf> = Vec::new();
    for directory in first.chain(path) {
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    directories
}

/// Returns the path of the plug-in `name` in the first of `directories` that contains it.
pub(super) fn find(name: &str, directories: &[PathBuf]) -> Result<PathBuf, PluginCause> {
    let file = format!("{EXECUTABLE_PREFIX}{name}");
    let mut candidates = directories.iter().map(|directory| directory.join(&file));
    let missing =
        || PluginCause::Missing { name: name.to_owned(), directories: directories.to_vec() };
    candidates.find(|candidate| candidate.is_file()).ok_or_else(missing)
}

/// Returns all plug-ins in `directories`, sorted by name. If a name occurs twice, the earlier
/// directory wins.
pub fn find_all(directories: &[PathBuf]) -> Vec<FoundPlugin> {
    let mut found: Vec<FoundPlugin> = Vec::new();
    for directory in directories {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let file = entry.file_name();
            let name = file.to_str().and_then(|file| file.strip_prefix(EXECUTABLE_PREFIX));
            let Some(name) = name.filter(|name| is_plugin_name(name)) else { continue };
            let path = entry.path();
            if path.is_file() && found.iter().all(|known| known.name != name) {
                found.push(FoundPlugin { name: name.to_owned(), path });
            }
        }
    }
    found.sort_by(|left, right| left.name.cmp(&right.name));
    found
}

/// Rejects a file that is not executable, is writable by every user, or does not have the `pinned`
/// SHA-256 digest. This check runs before every call.
pub(super) fn verify_executable(path: &Path, pinned: Option<&str>) -> Result<(), PluginCause> {
    let reject = |why: String| PluginCause::UnsafeExecutable { path: path.to_owned(), why };
    let metadata = fs::metadata(path).map_err(|error| reject(error.to_string()))?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o111 == 0 {
        return Err(reject("it is not executable".to_owned()));
    }
    if mode & 0o002 != 0 {
        return Err(reject(format!("it is writable by all users (mode {:04o})", mode & 0o7777)));
    }
    let Some(pinned) = pinned else { return Ok(()) };
    let found = digest(path)?;
    if found.eq_ignore_ascii_case(pinned) {
        return Ok(());
    }
    let expected = pinned.to_ascii_lowercase();
    Err(PluginCause::DigestMismatch { path: path.to_owned(), expected, found })
}

/// Returns the SHA-256 digest of the file at `path`, in hexadecimal.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn digest(path: &Path) -> Result<String, PluginCause> {
    File::open(path).and_then(sha256).map_err(|error| {
        let why = error.to_string();
        PluginCause::UnsafeExecutable { path: path.to_owned(), why }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(directory: &Path, name: &str, mode: u32) -> PathBuf {
        let path = directory.join(format!("{EXECUTABLE_PREFIX}{name}"));
        fs::create_dir_all(directory).unwrap();
        fs::write(&path, "#!/bin/sh\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    #[test]
    fn plugin_is_searched_in_the_configured_directory_then_home_then_path() {
        let root = tempfile::tempdir().unwrap();
        let [given, home_plugins, path] =
            ["given", "own", "path"].map(|name| root.path().join(name));
        let in_path = [program(&path, "a", 0o755), program(&path, "b", 0o755)];
        let in_own = program(&home_plugins, "a", 0o755);
        let directories = search_path(Some(&given), &home_plugins, Some(OsStr::new("rel")));
        assert_eq!(directories, [given.clone(), home_plugins.clone()]);
        let directories = search_path(Some(&given), &home_plugins, Some(path.as_os_str()));
        assert_eq!(find("a", &directories).unwrap(), in_own);
        assert_eq!(find("b", &directories).unwrap(), in_path[1]);
        let in_given = program(&given, "a", 0o755);
        assert_eq!(find("a", &directories).unwrap(), in_given);
        program(&home_plugins, "-x", 0o755);
        let found = find_all(&directories).into_iter().map(|found| found.path).collect::<Vec<_>>();
        assert_eq!(found, [in_given, in_path[1].clone()]);
        let error = find("c", &directories).unwrap_err().to_string();
        assert!(error.starts_with("cannot find the executable raptor-driver-c in /"), "{error}");
    }

    #[test]
    fn plugin_must_have_safe_permissions_and_the_pinned_checksum() {
        let root = tempfile::tempdir().unwrap();
        let path = program(root.path(), "a", 0o755);
        let pin = digest(&path).unwrap();
        verify_executable(&path, None).unwrap();
        verify_executable(&path, Some(&pin.to_ascii_uppercase())).unwrap();
        fs::write(&path, "#!/bin/sh\nrm -rf /\n").unwrap();
        let error = verify_executable(&path, Some(&pin)).unwrap_err();
        assert!(matches!(error, PluginCause::DigestMismatch { .. }), "{error}");
        for (mode, why) in
            [(0o644, "not executable"), (0o757, "it is writable by all users (mode 0757)")]
        {
            let path = program(root.path(), "b", mode);
            let error = verify_executable(&path, None).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        assert!(verify_executable(root.path(), None).is_err());
    }
}
