//! Work on files that the agent's sandbox forbids: changing their owner, touching those of other users, and
//! leaving the agent's home. A sandboxed agent runs such a job as `raptor agent task files`, in a separate unit.

use std::io;
use std::path::Path;
use std::time::Duration;

use raptor_api::error::chain;
use raptor_sys::files::{OWN_PROGRAM, installed_program};
use raptor_sys::task::{spawn, spawn_blocking};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use crate::process::program::{self, is_systemd_unit};

/// Time limits for work that grows with the data, and for the rest.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(6 * 60 * 60);

const SHORT_TIMEOUT: Duration = Duration::from_secs(60);

const RESPONSE_LENGTH_MAX: usize = 16 << 20;

/// A blocking job that can run in a child process. `daemon/file_jobs.rs` must list every implementation.
pub(crate) trait FileJob: Serialize + DeserializeOwned + Send + 'static {
    /// Identifies the job in a request to the child process.
    const NAME: &'static str;
    const TIMEOUT: Duration = SHORT_TIMEOUT;
    type Output: Serialize + DeserializeOwned + Send;

    /// Does the work on the current thread.
    fn perform(self) -> anyhow::Result<Self::Output>;

    /// Runs the job outside the sandbox. It continues if this future is dropped, and exits with the agent.
    ///
    /// # Errors
    ///
    /// Returns a message for the user if the job or its process fails.
    async fn run(self) -> Result<Self::Output, String> {
        self.run_with_rights(true).await
    }

    /// Like [`Self::run`], but starts no process if the caller knows that the sandbox allows the job.
    async fn run_with_rights(self, needs_rights: bool) -> Result<Self::Output, String> {
        if !needs_rights || !is_systemd_unit() {
            let result =
                spawn_blocking(move || self.perform()).await.map_err(|error| error.to_string())?;
            return result.map_err(|error| chain(&*error));
        }

        let child = spawn(run_in_child(Box::new(move || encode(&self)), Self::TIMEOUT));
        let output = child.await.map_err(|error| error.to_string())??;
        serde_json::from_value(output).map_err(|error| error.to_string())
    }
}

/// The standard input of the child process.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobRequest {
    pub(crate) name: String,
    pub(crate) job: Box<RawValue>,
}

/// The line that the child process prints.
pub(crate) type JobResponse = Result<Value, String>;

pub(crate) fn encode<J: FileJob>(job: &J) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&JobRequest { name: J::NAME.to_owned(), job: to_raw_value(job)? })
}

async fn run_in_child(
    request: Box<dyn FnOnce() -> serde_json::Result<Vec<u8>> + Send>,
    timeout: Duration,
) -> JobResponse {
    let failed = |why: String| format!("cannot work on files outside the agent's sandbox: {why}");

    // A request with a manifest can be large.
    let prepared = spawn_blocking(move || -> io::Result<_> {
        let input = program::readable(&request()?)?;
        Ok((installed_program(Path::new(OWN_PROGRAM))?.display().to_string(), input))
    });
    let prepared = prepared.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    let (binary, input) = prepared.map_err(|error| failed(error.to_string()))?;

    let argv = [binary.as_str(), "agent", "task", "files"].map(str::to_owned);
    let (status, text) =
        program::output(&argv, input, timeout, RESPONSE_LENGTH_MAX).await.map_err(failed)?;

    // systemd may add warnings.
    let response: Option<JobResponse> =
        text.lines().find_map(|line| serde_json::from_str(line).ok());
    response.unwrap_or_else(|| Err(failed(format!("status {status}: {}", text.trim()))))
}

/// The next agent does not know of this process, which would change data under its tasks. All work here
/// survives being cut off.
pub(crate) fn end_with_agent() {
    let output = io::stdout();
    // Without flags, this waits until the pipe has no reader.
    while poll(&mut [PollFd::new(&output, PollFlags::empty())], None) == Err(Errno::INTR) {}
    std::process::exit(1);
}
