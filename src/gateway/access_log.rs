//! Keeps an access log for each service. A request only appends a line in memory, and another
//! thread writes the lines to disk in batches.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use hyper::StatusCode;
use hyper::http::request::Parts;
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{copy_and_truncate_log, create_directory};
use raptor_sys::log_files::{LogWriter, file_numbers, file_path};
use raptor_sys::sync::lock;
use raptor_sys::task::{spawn, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::LOG_NAME;
use crate::helper::PrivilegedStep;

const DIRECTORY_NAME: &str = "access";

/// The maximum size of each of a service's three log files, in bytes.
const FILE_SIZE_MAX: u64 = 8 * 1024 * 1024;

/// How long a service's log is kept after its last line was written.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// How long lines are collected before they are written.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The size in bytes at which a batch is full. Further lines are dropped until the batch has been
/// written.
const BATCH_SIZE_MAX: usize = 2 * 1024 * 1024;

/// The maximum number of characters of a request's method, host or target in a log line.
const FIELD_LENGTH_MAX: usize = 1024;

/// The status that is logged if the client disconnects before the response, as in nginx.
const CLIENT_LEFT: u16 = 499;

/// Returns the directory with the access log of `service`, such as `shop/web`, for the member
/// `owner`. `gateway` is the gateway's directory.
pub fn service_log_directory(gateway: &Path, owner: &str, service: &str) -> PathBuf {
    gateway.join(DIRECTORY_NAME).join(format!("{owner}.{service}").replace('/', "."))
}

/// Appends `lines` to the access log whose directory is called `name`.
pub(crate) fn append(gateway: &Path, name: &str, lines: &str) -> io::Result<()> {
    // The gateway exits when its directory is deleted, so it must not create that directory again.
    fs::metadata(gateway)?;
    let directory = gateway.join(DIRECTORY_NAME).join(name);
    create_directory(&directory.join("log")).map_err(|error| error.source)?;
    LogWriter::open(&directory, FILE_SIZE_MAX)?.write(lines.as_bytes())
}

/// Truncates the gateway's own log, and deletes the access logs that have not grown for
/// [`RETENTION`], such as those of removed services.
pub(crate) fn truncate_and_prune_logs(gateway: &Path) {
    // There is nowhere to report this.
    let _ = copy_and_truncate_log(&gateway.join(LOG_NAME));
    for entry in fs::read_dir(gateway.join(DIRECTORY_NAME)).into_iter().flatten().flatten() {
        let directory = entry.path();
        let last = file_numbers(&directory).pop().map(|number| file_path(&directory, number));
        let age = last.and_then(|last| fs::metadata(last).ok()?.modified().ok()?.elapsed().ok());
        if age.is_some_and(|age| age > RETENTION) {
            // The next round tries again.
            let _ = fs::remove_dir_all(directory);
        }
    }
}

/// The access logs that the current routes write to.
#[derive(Debug, Default)]
pub(crate) struct AccessLogs {
    /// The gateway's directory.
    gateway: PathBuf,
    /// The open logs, by their directory.
    logs: BTreeMap<PathBuf, Arc<AccessLog>>,
}

impl AccessLogs {
    pub(crate) fn new(gateway: &Path) -> Self {
        Self { gateway: gateway.to_owned(), logs: BTreeMap::new() }
    }

    pub(crate) fn get(&mut self, owner: &str, service: &str) -> Arc<AccessLog> {
        let log = self
            .logs
            .entry(service_log_directory(&self.gateway, owner, service))
            .or_insert_with_key(|directory| {
                let directory = directory.clone();
                let service = service.to_owned();
                Arc::new(AccessLog { directory, service, batch: Mutex::default() })
            });
        Arc::clone(log)
    }

    pub(crate) fn forget_unused(&mut self) {
        self.logs.retain(|_, log| Arc::strong_count(log) > 1);
    }
}

#[derive(Debug)]
pub(crate) struct AccessLog {
    directory: PathBuf,
    service: String,
    /// The lines that wait to be written. This is `Some` exactly while a background task is writing
    /// batches.
    batch: Mutex<Option<Batch>>,
}

#[derive(Debug, Default)]
struct Batch {
    lines: String,
    /// The number of lines that were dropped because the batch was full.
    dropped: u64,
    /// The number of requests that the gateway could not forward.
    failures: u64,
    /// The reason for the most recent of those failures.
    last_failure: &'static str,
}

/// The log line of one request in progress. Dropping the entry appends the line to the log.
pub(crate) struct PendingLogLine<'a> {
    log: &'a Arc<AccessLog>,
    request: String,
    started: Instant,
    /// The status of the response. `None` is logged as [`CLIENT_LEFT`].
    pub(crate) status: Option<StatusCode>,
    /// The reason why the gateway generated the response itself. Empty if the response came from a
    /// backend.
    pub(crate) reason: &'static str,
}

impl AccessLog {
    /// Starts the log line of a request. Long or unprintable fields are truncated and escaped.
    pub(crate) fn begin(
        self: &Arc<Self>,
        client: IpAddr,
        host: &str,
        parts: &Parts,
    ) -> PendingLogLine<'_> {
        let target = parts.uri.path_and_query().map_or("/", |target| target.as_str());
        let mut request = String::with_capacity(64 + host.len() + target.len());
        let _ = write!(request, "{client}");
        for field in [parts.method.as_str(), host, target] {
            request.push(' ');
            if field.len() <= FIELD_LENGTH_MAX && field.bytes().all(|byte| byte.is_ascii_graphic())
            {
                request.push_str(if field.is_empty() { "-" } else { field });
            } else {
                let escaped = field.as_bytes().escape_ascii().take(FIELD_LENGTH_MAX);
                request.extend(escaped.map(char::from));
            }
        }
        PendingLogLine { log: self, request, started: Instant::now(), status: None, reason: "" }
    }

    /// Writes a batch after every [`BATCH_DELAY`]. Returns when no more lines have arrived.
    async fn write_batches(self: Arc<Self>) {
        loop {
            sleep(BATCH_DELAY).await;
            let batch = {
                let mut next = lock(&self.batch);
                let Some(batch) = next.take().filter(|batch| !batch.lines.is_empty()) else {
                    return;
                };
                *next = Some(Batch::default());
                batch
            };
            let log = Arc::clone(&self);
            let _ = spawn_blocking(move || {
                if let Err(error) = log.write(batch) {
                    tracing::warn!(directory = %log.directory.display(), %error, "the access log is dropping lines");
                }
            })
            .await;
        }
    }

    fn write(&self, batch: Batch) -> io::Result<()> {
        let Batch { mut lines, dropped, failures, last_failure } = batch;
        if failures > 0 {
            tracing::warn!(service = %self.service, count = failures, "requests failed: {last_failure}");
        }
        if dropped > 0 {
            let _ =
                writeln!(lines, "{} err {dropped} lines came too fast to be kept", wall_clock());
        }

        let directory = self.directory.ancestors().nth(2).unwrap_or(&self.directory).to_owned();
        let name = self.directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        PrivilegedStep::AppendAccessLog { directory, name, lines }.run_blocking().map(drop)
    }
}

impl Drop for PendingLogLine<'_> {
    fn drop(&mut self) {
        let Self { log, request, started, status, reason } = self;
        let mut batch = lock(&log.batch);
        let batch = batch.get_or_insert_with(|| {
            spawn(Arc::clone(log).write_batches());
            Batch::default()
        });

        let status = status.map_or(CLIENT_LEFT, |status| status.as_u16());
        if status >= 500 && !reason.is_empty() {
            batch.failures += 1;
            batch.last_failure = reason;
        }
        if batch.lines.len() >= BATCH_SIZE_MAX {
            batch.dropped += 1;
            return;
        }

        let now = wall_clock();
        let time = started.elapsed().as_millis();
        let space = if reason.is_empty() { "" } else { " " };
        let _ = writeln!(batch.lines, "{now} out {request} {status} {time}ms{space}{reason}");
    }
}
