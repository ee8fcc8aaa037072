//! Copies files to a host in one session: compares the SHA-256 first, and sends only what differs.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raptor_sys::files::sha256;
use raptor_sys::task::spawn_blocking;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{self, CommandOutput, FileContent, Input, Upload, Uploaded};
use crate::ssh::session::{MarkedOutput, lost};
use crate::ssh::session_runner::SessionRunner;
use crate::ssh::shell::receiving;

/// Time limit of the host for one chunk, or for its answer.
const STALL: Duration = Duration::from_secs(60);

const PIECE: usize = 64 * 1024;

const MOVE: usize = 1024 * 1024;

const ANSWER_LENGTH_MAX: usize = 64;

/// Tells the host to accept the following bytes.
const GO: &[u8] = b"go\n";

enum UploadSource {
    Memory(Arc<[u8]>),
    File(File),
}

fn sha256_of_bytes(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(bytes))
}

pub(crate) fn sha256_of_file(path: &Path) -> io::Result<String> {
    sha256(File::open(path)?)
}

pub(crate) async fn upload(
    runner: SessionRunner<'_>,
    upload: Upload,
) -> Result<Uploaded, HostError> {
    let step = format!("copying to {}", upload.destination);
    send(runner, &upload).await.map_err(|cause| HostError::new(runner.machine, step, cause))
}

async fn send(runner: SessionRunner<'_>, upload: &Upload) -> Result<Uploaded, SshCause> {
    let path = &upload.destination;
    if !path.starts_with('/') || path.ends_with('/') || path.contains(['\0', '\n']) {
        return Err(SshCause::Invalid { detail: format!("{path:?} is not the path of a file") });
    }
    let (bytes, length, sha256) = open(&upload.source, upload.sha256.clone()).await?;
    let receiver = receiving(path, upload.mode, length, &sha256);
    let mut session = runner.open(&receiver, upload.sudo).await?;
    session.started().await?;
    let answer = within(first_line(&mut session.stdout)).await??;
    if answer == "send" {
        if let Some(permission) = &upload.permission {
            permission.notified().await;
        }
        stream(&mut session.stdin, bytes, length, upload).await?;
    }
    let output = within(session.finish(None)).await??;
    if output.status != 0 {
        return Err(refusal(path, &output));
    }
    Ok(Uploaded { skipped: answer == "same" })
}

/// The host's answer: `same`, `send`, or nothing if it failed.
async fn first_line(stdout: &mut MarkedOutput) -> Result<String, SshCause> {
    let mut answer = String::new();
    // Without a buffered reader: the rest belongs to others.
    while answer.len() < ANSWER_LENGTH_MAX {
        let mut character = [0];
        if stdout.read(&mut character).await.map_err(lost)? == 0 || character[0] == b'\n' {
            break;
        }
        answer.push(char::from(character[0]));
    }
    Ok(answer)
}

/// Sends all bytes. If the host ends early, this is not an error: its status says why.
async fn stream(
    stdin: &mut Input,
    bytes: UploadSource,
    length: u64,
    upload: &Upload,
) -> Result<(), SshCause> {
    if within(stdin.write_all(GO)).await?.is_err() {
        return Ok(());
    }
    let mut rest: Box<dyn AsyncRead + Send + Unpin> = match bytes {
        UploadSource::Memory(bytes) => Box::new(io::Cursor::new(bytes)),
        UploadSource::File(file) => match move_into(stdin, &file, length, upload).await? {
            SpliceResult::All => return Ok(()),
            SpliceResult::Nothing => Box::new(tokio::fs::File::from_std(file)),
        },
    };
    let mut piece = vec![0u8; PIECE];
    let mut sent = 0u64;
    while sent < length {
        let read = rest.read(&mut piece).await.map_err(|source| unreadable(upload, source))?;
        if read == 0 {
            return Err(unreadable(upload, io::ErrorKind::UnexpectedEof.into()));
        }
        if within(stdin.write_all(&piece[..read])).await?.is_err() {
            return Ok(());
        }
        sent += read as u64;
        report_progress(upload, sent);
    }
    let _early_end = within(stdin.flush()).await?;
    Ok(())
}

enum SpliceResult {
    /// Everything was moved, or the host ended.
    All,
    /// This file or session does not support it.
    Nothing,
}

/// Lets the system move a file into the session's pipe.
async fn move_into(
    stdin: &mut Input,
    file: &File,
    length: u64,
    upload: &Upload,
) -> Result<SpliceResult, SshCause> {
    let Input::Pipe(pipe) = stdin else { return Ok(SpliceResult::Nothing) };
    let mut sent = 0u64;
    while sent < length {
        let left = usize::try_from(length - sent).unwrap_or(MOVE).min(MOVE);
        match within(host::move_into(pipe, file, left)).await? {
            Ok(0) => return Err(unreadable(upload, io::ErrorKind::UnexpectedEof.into())),
            Ok(moved) => sent += moved as u64,
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(SpliceResult::All);
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && sent == 0 => {
                return Ok(SpliceResult::Nothing);
            }
            Err(source) => return Err(unreadable(upload, source)),
        }
        report_progress(upload, sent);
    }
    Ok(SpliceResult::All)
}

fn report_progress(upload: &Upload, sent: u64) {
    if let Some(observer) = &upload.observer {
        observer(sent);
    }
}

async fn open(
    source: &FileContent,
    known: Option<String>,
) -> Result<(UploadSource, u64, String), SshCause> {
    match source {
        FileContent::Bytes(bytes) => {
            let sha256 = known.unwrap_or_else(|| sha256_of_bytes(bytes));
            Ok((UploadSource::Memory(bytes.clone()), bytes.len() as u64, sha256))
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
            Ok((UploadSource::File(file), length, sha256))
        }
    }
}

fn unreadable(upload: &Upload, source: io::Error) -> SshCause {
    match &upload.source {
        FileContent::File(path) => SshCause::LocalFile { path: path.clone(), source },
        FileContent::Bytes(_) => SshCause::Other { detail: source.to_string() },
    }
}

fn refusal(path: &str, output: &CommandOutput) -> SshCause {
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

async fn within<Work: Future>(work: Work) -> Result<Work::Output, SshCause> {
    timeout(STALL, work).await.map_err(|_| SshCause::CommandTimeout { after: STALL })
}
