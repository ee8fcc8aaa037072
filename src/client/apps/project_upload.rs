//! Puts the contents of files into packs, and sends those to the member that the command talks to. A pack
//! exists on this computer only as a list of files.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::stream::poll_fn;
use raptor_api::ApiClient;
use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::request::ListProjectFiles;
use raptor_api::transport::Body;
use raptor_model::manifest::{Manifest, Piece};
use raptor_model::{NoProgress, Progress};
use raptor_store::secrets::AppKey;
use raptor_sys::files::sha256_of_copy;
use raptor_sys::task::spawn_blocking;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;

use crate::apps::project_scan::{LocalFile, unreadable};
use crate::display;
use crate::error::CommandError;
use crate::transfer::Transfer;

/// A file is never split, so a larger one has a pack of its own.
const PACK_BYTES: u64 = 64_000_000;

const MEGABYTE: u64 = 1_000_000;

/// Chunks that are read ahead of the connection.
const CHUNK_QUEUE: usize = 16;

/// How long a failed upload waits to hear whether a file was the cause.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The name under which the progress is shown.
const NAME: &str = "files";

#[derive(Debug, Default)]
pub struct Upload {
    pub packs: Vec<Pack>,
    /// The digest and the bytes of a manifest that the member lacks.
    pub manifest: Option<(String, Vec<u8>)>,
    /// What the member had, and the revision needs.
    pub reused: Vec<String>,
}

#[derive(Debug)]
pub struct Pack {
    key: AppKey,
    digest: String,
    size: u64,
    pub files: Vec<LocalFile>,
}

/// Reads `files` again, and notes in `manifest` where each is.
pub fn pack(
    mut files: Vec<LocalFile>,
    manifest: &mut Manifest,
    key: &AppKey,
) -> Result<Vec<Pack>, CommandError> {
    // A task waits only for the packs with its own files.
    files.sort_by(|one, other| one.path.cmp(&other.path));
    let mut packs: Vec<Pack> = Vec::new();
    for file in files {
        let size = AppKey::sealed_size(file.size);
        match packs.last_mut() {
            Some(pack) if pack.size + size <= PACK_BYTES => {
                pack.size += size;
                pack.files.push(file);
            }
            _ => packs.push(Pack {
                key: key.clone(),
                digest: String::new(),
                size,
                files: vec![file],
            }),
        }
    }
    for pack in &mut packs {
        let mut hash = Sha256::new();
        read_files(&pack.files, key, |bytes| {
            hash.update(bytes);
            Ok(())
        })?;
        pack.digest = HEXLOWER.encode(&hash.finalize());
        manifest.packs.insert(pack.digest.clone(), pack.size);
        let mut offset = 0;
        for file in &pack.files {
            manifest.pieces.insert(
                file.sha256.clone(),
                Piece { pack: pack.digest.clone(), offset, is_sealed: true },
            );
            offset += AppKey::sealed_size(file.size);
        }
    }
    Ok(packs)
}

/// Gives `write` the files encrypted. Fails for one that is not what the scan has seen.
pub(crate) fn read_files(
    files: &[LocalFile],
    key: &AppKey,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), CommandError> {
    for LocalFile { path, sha256, size } in files {
        let mut sealer = key.sealer(sha256, &mut write);
        let found = File::open(path)
            .and_then(|it| sha256_of_copy(it.take(*size), |bytes| sealer.push(bytes)));
        if found.map_err(|error| unreadable(path, &error))? != *sha256 {
            let error =
                CommandError::user(format!("{} has changed during the deploy", path.display()));
            return Err(error.with_hint("stop the program that writes it, and deploy again"));
        }
        sealer.finish().map_err(|error| unreadable(path, &error))?;
    }
    Ok(())
}

impl Upload {
    pub fn is_empty(&self) -> bool {
        self.packs.is_empty() && self.manifest.is_none()
    }

    pub async fn send(
        &self,
        client: &ApiClient,
        progress: &dyn Progress,
    ) -> Result<(), CommandError> {
        if self.is_empty() && self.reused.is_empty() {
            return Ok(());
        }
        // A deploy that was interrupted has sent some.
        let stored = client.call(&ListProjectFiles).await?;
        let packs: Vec<&Pack> =
            self.packs.iter().filter(|pack| !stored.contains(&pack.digest)).collect();
        let (total, transfer) =
            (packs.iter().map(|pack| pack.size).sum::<u64>(), Transfer::default());
        let shown: &dyn Progress = if total > MEGABYTE { progress } else { &NoProgress };
        shown.stage(NAME, &format!("sending {}", display::bytes(total)));
        for pack in packs {
            let sent =
                transfer.report(shown, NAME, Some(total), pack.send(client, &transfer)).await;
            sent.inspect_err(|_| progress.failed(NAME, "not copied"))?;
        }
        shown.done(NAME, &format!("copied, {}", display::bytes(total)));
        if let Some((digest, bytes)) = &self.manifest {
            client
                .upload(&PutBlob::new(BlobKind::ProjectFile, digest.clone()), bytes.clone())
                .await?;
        }
        let stored = client.call(&ListProjectFiles).await?;
        let mut needed = self.reused.iter().chain(self.packs.iter().map(|pack| &pack.digest));
        if needed.all(|digest| stored.contains(digest)) {
            return Ok(());
        }
        let reason =
            "the member has deleted files of an old revision meanwhile, which this one needs";
        Err(CommandError::user(reason).with_hint("deploy again"))
    }
}

impl Pack {
    /// If a file has changed, the member finds another digest and stores nothing.
    async fn send(&self, client: &ApiClient, transfer: &Transfer) -> Result<(), CommandError> {
        let (sender, mut chunks) = mpsc::channel::<io::Result<Vec<u8>>>(CHUNK_QUEUE);
        let (files, key, count) = (self.files.clone(), self.key.clone(), transfer.counter());
        let reading = spawn_blocking(move || {
            let read = read_files(&files, &key, |bytes| {
                count(bytes);
                sender.blocking_send(Ok(bytes.to_vec())).map_err(|_| ErrorKind::BrokenPipe.into())
            });
            read.err().filter(|_| !sender.is_closed())
        });
        let body = Body::wrap_stream(poll_fn(move |context| chunks.poll_recv(context)));
        let request = PutBlob::new(BlobKind::ProjectFile, self.digest.clone());
        let Err(error) = client.upload(&request, body).await else { return Ok(()) };
        let cause = tokio::time::timeout(CAUSE_TIMEOUT, reading).await;
        Err(cause.ok().and_then(Result::ok).flatten().unwrap_or_else(|| error.into()))
    }
}
