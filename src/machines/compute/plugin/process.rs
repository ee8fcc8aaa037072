//! One call of a plug-in: one process, one line of input, limited output, and a time limit.

use std::ffi::OsString;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use raptor_sys::process_group::GroupLeader;
use raptor_sys::stderr_tail::{keep_end, last_lines};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::compute::error::ComputeCause;
use crate::compute::plugin::error::PluginCause;
use crate::compute::plugin::settings::Secrets;
use crate::compute::plugin::wire::{Method, PluginRefusal, PluginReplyReader};

/// Most output of one call: a list of ten thousand machines has about 5 MB.
const OUTPUT_SIZE_MAX: usize = 16 * 1024 * 1024;
/// How long to wait for output after the program has ended: one of its children may keep the pipe open.
const LINGER: Duration = Duration::from_millis(300);
/// Default wait before a retry.
const RETRY_DEFAULT: Duration = Duration::from_secs(1);

/// Environment variables that every plug-in gets.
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

/// The plug-in's output and exit status.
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
    ) -> Result<ExitStatus, String> {
        let PluginOutput { conversation, log } = output;
        let (input, output, errors) = group.streams();
        let (ended, end) = watch::channel(false);
        let feed = async {
            if let Some(mut input) = input {
                // A plug-in that ended without reading reports the reason itself.
                let _ = input.write_all(&self.line).await;
            }
            Ok::<(), String>(())
        };
        let hear = until_quiet(end.clone(), self.hear(output, conversation));
        let log = async { keep_end(errors, log).await.map_err(|error| error.to_string()) };
        let log = until_quiet(end, log);
        let wait = async {
            let status = group.wait().await.map_err(|error| error.to_string());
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
    ) -> Result<(), String> {
        let Some(mut output) = output else { return Ok(()) };
        let (mut line, mut size) = (Vec::new(), 0);
        let mut chunk = vec![0u8; 16 * 1024];
        loop {
            let count = output.read(&mut chunk).await.map_err(|error| error.to_string())?;
            size += count;
            if size > OUTPUT_SIZE_MAX {
                return Err(format!("it printed more than {OUTPUT_SIZE_MAX} bytes"));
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
    reading: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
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
