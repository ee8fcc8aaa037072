//! Copies a file to a host in one session. The file is sent only if the host has none with the same
//! SHA-256.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_sys::files::sha256;
use raptor_sys::task::spawn_blocking;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::config::artefact_directory::digest_of;
use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{self, CommandOutput, FileContent, SessionInput, Upload, UploadOutcome};
use crate::ssh::session::{MarkedOutput, stream_error};
use crate::ssh::session_runner::SessionRunner;
use crate::ssh::shell::receive_program;

/// How long the host may take to accept one chunk, or to respond.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of the chunks that are copied through memory, in bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// The maximum number of bytes for one call of `splice(2)`.
const SPLICE_BYTES_MAX: usize = 1024 * 1024;

const RESPONSE_LENGTH_MAX: usize = 64;

/// The line that tells the host to accept the bytes that follow.
const GO: &[u8] = b"go\n";

enum UploadSource {
    Memory(Arc<[u8]>),
    File(File),
}

/// The content of an upload, ready to be sent.
struct OpenedSource {
    content: UploadSource,
    /// The size in bytes.
    length: u64,
    /// The SHA-256 in hexadecimal.
    sha256: String,
}

pub(crate) fn sha256_of_file(path: &Path) -> io::Result<String> {
    sha256(File::open(path)?)
}

pub(crate) async fn upload(
    runner: SessionRunner<'_>,
    upload: Upload,
) -> Result<UploadOutcome, HostError> {
    let step = format!("copying to {}", upload.destination);
    send(runner, &upload).await.map_err(|cause| HostError::new(runner.machine, step, cause))
}

async fn send(runner: SessionRunner<'_>, upload: &Upload) -> Result<UploadOutcome, SshCause> {
    let path = &upload.destination;
    if !path.starts_with('/') || path.ends_with('/') || path.contains(['\0', '\n']) {
        return Err(SshCause::Invalid { detail: format!("{path:?} is not the path of a file") });
    }

    let OpenedSource { content: bytes, length, sha256 } =
        open(&upload.source, upload.sha256.clone()).await?;
    let receiver = receive_program(path, upload.mode, length, &sha256);
    let mut session = runner.start_session(&receiver, upload.sudo).await?;
    session.wait_until_started().await?;

    let response = with_stall_timeout(first_line(&mut session.stdout)).await??;
    if response == "send" {
        if let Some(permission) = &upload.permission {
            permission.notified().await;
        }
        stream(&mut session.stdin, bytes, length, upload).await?;
    }

    let output = with_stall_timeout(session.finish(None)).await??;
    if output.status != 0 {
        return Err(upload_failure(path, &output));
    }
    Ok(UploadOutcome { skipped: response == "same" })
}

/// Reads the host's response to the offer of a file: `same`, `send`, or an empty string if the
/// receiver has failed.
async fn first_line(stdout: &mut MarkedOutput) -> Result<String, SshCause> {
    let mut response = String::new();
    // Read byte by byte, because a buffered reader would consume output that is read later.
    while response.len() < RESPONSE_LENGTH_MAX {
        let mut character = [0];
        if stdout.read(&mut character).await.map_err(stream_error)? == 0 || character[0] == b'\n' {
            break;
        }
        response.push(char::from(character[0]));
    }
    Ok(response)
}

/// Sends the content of the file. It is not an error if the receiver exits early, because its exit
/// status reports the reason.
async fn stream(
    stdin: &mut SessionInput,
    bytes: UploadSource,
    length: u64,
    upload: &Upload,
) -> Result<(), SshCause> {
    if with_stall_timeout(stdin.write_all(GO)).await?.is_err() {
        return Ok(());
    }

    let mut rest: Box<dyn AsyncRead + Send + Unpin> = match bytes {
        UploadSource::Memory(bytes) => Box::new(io::Cursor::new(bytes)),
        UploadSource::File(file) => match splice_into(stdin, &file, length, upload).await? {
            SpliceResult::Finished => return Ok(()),
            SpliceResult::Unsupported => Box::new(tokio::fs::File::from_std(file)),
        },
    };

    let mut chunk = vec![0u8; CHUNK_BYTES];
    let mut sent = 0u64;
    while sent < length {
        let read = rest.read(&mut chunk).await.map_err(|source| source_error(upload, source))?;
        if read == 0 {
            return Err(source_error(upload, io::ErrorKind::UnexpectedEof.into()));
        }
        if with_stall_timeout(stdin.write_all(&chunk[..read])).await?.is_err() {
            return Ok(());
        }
        sent += read as u64;
        report_progress(upload, sent);
    }
    let _early_end = with_stall_timeout(stdin.flush()).await?;
    Ok(())
}

enum SpliceResult {
    /// The whole file was moved, or the receiver has exited.
    Finished,
    /// Nothing was moved, because the file or the session does not support splicing.
    Unsupported,
}

/// Moves a file into the session's pipe with `splice(2)`, which avoids copying it through this
/// process.
async fn splice_into(
    stdin: &mut SessionInput,
    file: &File,
    length: u64,
    upload: &Upload,
) -> Result<SpliceResult, SshCause> {
    let SessionInput::Pipe(pipe) = stdin else { return Ok(SpliceResult::Unsupported) };
    let mut sent = 0u64;
    while sent < length {
        let left = usize::try_from(length - sent).unwrap_or(SPLICE_BYTES_MAX).min(SPLICE_BYTES_MAX);
        match with_stall_timeout(host::splice_into(pipe, file, left)).await? {
            Ok(0) => return Err(source_error(upload, io::ErrorKind::UnexpectedEof.into())),
            Ok(moved) => sent += moved as u64,
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(SpliceResult::Finished);
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && sent == 0 => {
                return Ok(SpliceResult::Unsupported);
            }
            Err(source) => return Err(source_error(upload, source)),
        }
        report_progress(upload, sent);
    }
    Ok(SpliceResult::Finished)
}

fn report_progress(upload: &Upload, sent: u64) {
    if let Some(observer) = &upload.observer {
        observer(sent);
    }
}

/// Opens the content of an upload, and computes its SHA-256 unless that is `known`.
async fn open(source: &FileContent, known: Option<String>) -> Result<OpenedSource, SshCause> {
    match source {
        FileContent::Bytes(bytes) => {
            let sha256 = known.unwrap_or_else(|| digest_of(bytes));
            Ok(OpenedSource {
                content: UploadSource::Memory(bytes.clone()),
                length: bytes.len() as u64,
                sha256,
            })
        }
        FileContent::File(path) => {
            let local = |source| SshCause::LocalFile { path: path.clone(), source };
            let sha256 = if let Some(sha256) = known {
                sha256
            } else {
                let path = path.clone();
                spawn_blocking(move || sha256_of_file(&path))
                    .await
                    .map_err(|_| local(io::Error::other("reading the file was aborted")))?
                    .map_err(local)?
            };
            let file = File::open(path).map_err(local)?;
            let length = file.metadata().map_err(local)?.len();
            Ok(OpenedSource { content: UploadSource::File(file), length, sha256 })
        }
    }
}

fn source_error(upload: &Upload, source: io::Error) -> SshCause {
    match &upload.source {
        FileContent::File(path) => SshCause::LocalFile { path: path.clone(), source },
        FileContent::Bytes(_) => SshCause::Other { detail: source.to_string() },
    }
}

/// Determines the cause of a failed upload from the receiver's output and exit status.
fn upload_failure(path: &str, output: &CommandOutput) -> SshCause {
    let text = String::from_utf8_lossy(&output.stderr);
    let path = path.to_owned();
    if text.contains("No space left on device") || text.contains("Disk quota exceeded") {
        return SshCause::DiskFull { path };
    }
    let detail = text.lines().last().unwrap_or_default().trim().to_owned();
    match output.status {
        75 => SshCause::Damaged { path },
        _ if detail.is_empty() => {
            SshCause::NotWritable { path, detail: format!("status {}", output.status) }
        }
        _ => SshCause::NotWritable { path, detail },
    }
}

async fn with_stall_timeout<Work: Future>(work: Work) -> Result<Work::Output, SshCause> {
    timeout(STALL_TIMEOUT, work)
        .await
        .map_err(|_| SshCause::CommandTimeout { after: STALL_TIMEOUT })
}
