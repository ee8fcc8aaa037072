//! Finds plug-ins that are safe to run, and calls them: one process, one line of input, limited output, and a
//! time limit.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use raptor_sys::files::sha256;
use raptor_sys::process::{GroupLeader, keep_end, last_lines};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::compute::ComputeCause;
use crate::compute::plugin::wire::{Method, PluginRefusal, PluginReplyReader, ProtocolError};
use crate::compute::plugin::{PluginCause, Secrets, is_name};

/// Most output of one call: a list of ten thousand machines has about 5 MB.
const OUTPUT_SIZE_MAX: usize = 16 * 1024 * 1024;
/// How long to wait for output after the program has ended: one of its children may keep the pipe open.
const LINGER: Duration = Duration::from_millis(300);
const RETRY_DEFAULT: Duration = Duration::from_secs(1);

const ENVIRONMENT: [&str; 16] = [
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "TMPDIR",
    "LANG",
    "LC_ALL",
    "XDG_RUNTIME_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "ALL_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "all_proxy",
];

pub(super) struct PluginCall<'a> {
    pub(super) program: &'a Path,
    pub(super) verb: Method,
    pub(super) line: Zeroizing<Vec<u8>>,
    pub(super) secrets: &'a Secrets,
    /// Variables that it gets besides [`ENVIRONMENT`].
    pub(super) environment: &'a [String],
    pub(super) timeout: Duration,
}

#[derive(Default)]
struct PluginOutput {
    conversation: PluginReplyReader,
    log: Vec<u8>,
}

impl PluginCall<'_> {
    fn text(&self) -> String {
        let name = self.program.file_name().unwrap_or(self.program.as_os_str());
        format!("{} {}", name.to_string_lossy(), self.verb.name())
    }

    /// Runs the plug-in until it ends. At the time limit, it and its children are killed.
    pub(super) async fn run(self) -> Result<Value, ComputeCause> {
        let fail = |source: io::Error| ComputeCause::io("run", self.program, source);
        let mut group = GroupLeader::spawn(&mut self.command()).map_err(fail)?;
        let mut output = PluginOutput::default();
        let exchanged =
            tokio::time::timeout(self.timeout, self.exchange(&mut group, &mut output)).await;
        let status = match exchanged {
            Ok(Ok(status)) => status,
            Ok(Err(why)) => {
                group.end().await;
                return Err(PluginCause::Malformed { call: self.text(), why }.into());
            }
            Err(_) => {
                group.end().await;
                let what = format!("`{}`", self.text());
                return Err(ComputeCause::timed_out(what, self.timeout));
            }
        };
        match output.conversation.end() {
            Some(Ok(result)) if status.success() => Ok(result),
            Some(Err(refusal)) => Err(self.refused(refusal).into()),
            _ => {
                let message = self.secrets.redact(&last_lines(&output.log));
                let ending = status.to_string();
                Err(PluginCause::Silent { call: self.text(), ending, message }.into())
            }
        }
    }

    fn refused(&self, refusal: PluginRefusal) -> PluginCause {
        let PluginRefusal { code, message, retryable, retry_after_ms } = refusal;
        let wait = retry_after_ms.map_or(RETRY_DEFAULT, Duration::from_millis);
        PluginCause::Refused {
            call: self.text(),
            code,
            message: last_lines(self.secrets.redact(&message).as_bytes()),
            retry: retryable.then_some(wait),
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
            .envs(variables)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Sends the request and reads all lines of the answer.
    async fn exchange(
        &self,
        group: &mut GroupLeader,
        output: &mut PluginOutput,
    ) -> Result<ExitStatus, ProtocolError> {
        let PluginOutput { conversation, log } = output;
        let (input, output, errors) = group.streams();
        let (ended, end) = watch::channel(false);
        let feed = async {
            if let Some(mut input) = input {
                // A plug-in that ended without reading reports the reason itself.
                let _ = input.write_all(&self.line).await;
            }
            Ok::<(), ProtocolError>(())
        };
        let hear = until_quiet(end.clone(), self.hear(output, conversation));
        let log = async { keep_end(errors, log).await.map_err(ProtocolError::Io) };
        let log = until_quiet(end, log);
        let wait = async {
            let status = group.wait().await.map_err(ProtocolError::Io);
            ended.send_replace(true);
            status
        };
        let ((), (), (), status) = tokio::try_join!(feed, hear, log, wait)?;
        Ok(status)
    }

    async fn hear(
        &self,
        output: Option<impl AsyncRead + Unpin>,
        conversation: &mut PluginReplyReader,
    ) -> Result<(), ProtocolError> {
        let Some(mut output) = output else { return Ok(()) };
        let (mut line, mut size) = (Vec::new(), 0);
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
                self.log_progress(conversation.line(&line)?);
                line.clear();
                rest = &rest[end + 1..];
            }
            line.extend_from_slice(rest);
            if count == 0 {
                self.log_progress(conversation.line(&line)?);
                return Ok(());
            }
        }
    }

    fn log_progress(&self, progress: Option<String>) {
        if let Some(progress) = progress {
            let progress = last_lines(self.secrets.redact(&progress).as_bytes());
            tracing::info!(plugin = self.text(), "{progress}");
        }
    }
}

/// Waits for `reading`, but only briefly after the program has ended.
async fn until_quiet(
    mut end: watch::Receiver<bool>,
    reading: impl Future<Output = Result<(), ProtocolError>>,
) -> Result<(), ProtocolError> {
    let quiet = async {
        // After an error here, the program's end is unknown; then wait until its output ends.
        if end.wait_for(|ended| *ended).await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        read = reading => read,
        () = quiet => Ok(()),
    }
}

pub const PREFIX: &str = "raptor-driver-";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundPlugin {
    /// Its name without [`PREFIX`].
    pub name: String,
    pub path: PathBuf,
}

/// The folders to search, in order: the configured one, the home's own, and `PATH`.
pub fn plugin_folders(configured: Option<&Path>, own: &Path) -> Vec<PathBuf> {
    folders_of(configured, own, env::var_os("PATH").as_deref())
}

fn folders_of(configured: Option<&Path>, own: &Path, path: Option<&OsStr>) -> Vec<PathBuf> {
    let path = path.map(|path| env::split_paths(path).collect()).unwrap_or_default();
    let path: Vec<PathBuf> = path;
    // Relative folders are not safe: they depend on the working directory.
    let path = path.into_iter().filter(|folder| folder.is_absolute());
    let first = configured.into_iter().chain([own]).map(Path::to_owned);
    let mut folders: Vec<PathBuf> = Vec::new();
    for folder in first.chain(path) {
        if !folders.contains(&folder) {
            folders.push(folder);
        }
    }
    folders
}

/// The program of plug-in `name`: the first in these folders.
pub(super) fn find(name: &str, folders: &[PathBuf]) -> Result<PathBuf, PluginCause> {
    let file = format!("{PREFIX}{name}");
    let mut places = folders.iter().map(|folder| folder.join(&file));
    let missing = || PluginCause::Missing { name: name.to_owned(), folders: folders.to_vec() };
    places.find(|place| place.is_file()).ok_or_else(missing)
}

/// All plug-ins in `folders`, by name; for each name the one that would be run.
pub fn find_all(folders: &[PathBuf]) -> Vec<FoundPlugin> {
    let mut found: Vec<FoundPlugin> = Vec::new();
    for folder in folders {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let file = entry.file_name();
            let name = file.to_str().and_then(|file| file.strip_prefix(PREFIX));
            let Some(name) = name.filter(|name| is_name(name)) else { continue };
            let path = entry.path();
            if path.is_file() && found.iter().all(|known| known.name != name) {
                found.push(FoundPlugin { name: name.to_owned(), path });
            }
        }
    }
    found.sort_by(|left, right| left.name.cmp(&right.name));
    found
}

/// Refuses a program that others may write, that is not executable, or that has the wrong digest. Called
/// before every run.
pub(super) fn examine(path: &Path, pinned: Option<&str>) -> Result<(), PluginCause> {
    let refuse = |why: String| PluginCause::Distrusted { path: path.to_owned(), why };
    let metadata = fs::metadata(path).map_err(|error| refuse(error.to_string()))?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & 0o111 == 0 {
        return Err(refuse("it is not executable".to_owned()));
    }
    if mode & 0o002 != 0 {
        return Err(refuse(format!("every user can write it (mode {:04o})", mode & 0o7777)));
    }
    let Some(pinned) = pinned else { return Ok(()) };
    let found = digest(path)?;
    if found.eq_ignore_ascii_case(pinned) {
        return Ok(());
    }
    let expected = pinned.to_ascii_lowercase();
    Err(PluginCause::Digest { path: path.to_owned(), expected, found })
}

pub fn digest(path: &Path) -> Result<String, PluginCause> {
    File::open(path).and_then(sha256).map_err(|error| {
        let why = error.to_string();
        PluginCause::Distrusted { path: path.to_owned(), why }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(folder: &Path, name: &str, mode: u32) -> PathBuf {
        let path = folder.join(format!("{PREFIX}{name}"));
        fs::create_dir_all(folder).unwrap();
        fs::write(&path, "#!/bin/sh\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    #[test]
    fn plugin_is_searched_in_the_configured_folder_then_home_then_path() {
        let root = tempfile::tempdir().unwrap();
        let [given, own, path] = ["given", "own", "path"].map(|name| root.path().join(name));
        let in_path = [program(&path, "a", 0o755), program(&path, "b", 0o755)];
        let in_own = program(&own, "a", 0o755);
        let folders = folders_of(Some(&given), &own, Some(OsStr::new("rel")));
        assert_eq!(folders, [given.clone(), own.clone()]);
        let folders = folders_of(Some(&given), &own, Some(path.as_os_str()));
        assert_eq!(find("a", &folders).unwrap(), in_own);
        assert_eq!(find("b", &folders).unwrap(), in_path[1]);
        let in_given = program(&given, "a", 0o755);
        assert_eq!(find("a", &folders).unwrap(), in_given);
        program(&own, "-x", 0o755);
        let found = find_all(&folders).into_iter().map(|found| found.path).collect::<Vec<_>>();
        assert_eq!(found, [in_given, in_path[1].clone()]);
        let error = find("c", &folders).unwrap_err().to_string();
        assert!(error.starts_with("cannot find the program raptor-driver-c in /"), "{error}");
    }

    #[test]
    fn plugin_must_have_safe_permissions_and_the_pinned_checksum() {
        let root = tempfile::tempdir().unwrap();
        let path = program(root.path(), "a", 0o755);
        let pin = digest(&path).unwrap();
        examine(&path, None).unwrap();
        examine(&path, Some(&pin.to_ascii_uppercase())).unwrap();
        fs::write(&path, "#!/bin/sh\nrm -rf /\n").unwrap();
        let error = examine(&path, Some(&pin)).unwrap_err();
        assert!(matches!(error, PluginCause::Digest { .. }), "{error}");
        for (mode, why) in
            [(0o644, "not executable"), (0o757, "every user can write it (mode 0757)")]
        {
            let path = program(root.path(), "b", mode);
            let error = examine(&path, None).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
        assert!(examine(root.path(), None).is_err());
    }
}
