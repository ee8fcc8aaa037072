//! Groups the contents of project files into encrypted packs, and uploads those to the connected
//! member. On this host, a pack exists only as a list of files.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::time::Duration;

use data_encoding::HEXLOWER;
use futures_util::stream::poll_fn;
use raptor_api::ApiClient;
use raptor_api::blobs::{BlobKind, PutBlob};
use raptor_api::request::ListProjectFiles;
use raptor_api::transport::Body;
use raptor_model::display::format_bytes;
use raptor_model::manifest::{Manifest, PackLocation};
use raptor_model::{NoProgress, Progress};
use raptor_store::secrets::AppKey;
use raptor_sys::files::copy_with_sha256;
use raptor_sys::task::spawn_blocking;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;

use crate::apps::project_scan::{LocalFile, unreadable_file_error};
use crate::error::CommandError;
use crate::transfer::Transfer;

/// The target size of a pack. A file is never split, so a larger file gets a pack of its own.
const PACK_BYTES: u64 = 64_000_000;

const MEGABYTE: u64 = 1_000_000;

/// The number of chunks that are read ahead of the upload.
const CHUNK_QUEUE: usize = 16;

/// How long a failed upload waits for the file reader, to learn whether a file caused the failure.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The label of the upload in the progress display.
const NAME: &str = "files";

/// The project files that a deploy must send to the member.
#[derive(Debug, Default)]
pub struct Upload {
    pub packs: Vec<Pack>,
    /// The digest and the bytes of a manifest that the member lacks.
    pub manifest: Option<(String, Vec<u8>)>,
    /// The digests of packs and manifests that the revision needs, and that the member already had.
    pub reused: Vec<String>,
}

/// A group of files that is encrypted and uploaded as one blob.
#[derive(Debug)]
pub struct Pack {
    key: AppKey,
    digest: String,
    size: u64,
    pub files: Vec<LocalFile>,
}

/// Groups `files` into packs, and records the position of each file in `manifest`. Reads the files
/// again to compute the digests of the packs.
pub fn group_into_packs(
    mut files: Vec<LocalFile>,
    manifest: &mut Manifest,
    key: &AppKey,
) -> Result<Vec<Pack>, CommandError> {
    // Keep neighbouring files together, because a task waits only for the packs that contain its
    // own files.
    files.sort_by(|left, right| left.path.cmp(&right.path));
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
        encrypt_files(&pack.files, key, |bytes| {
            hash.update(bytes);
            Ok(())
        })?;
        pack.digest = HEXLOWER.encode(&hash.finalize());
        manifest.packs.insert(pack.digest.clone(), pack.size);
        let mut offset = 0;
        for file in &pack.files {
            manifest.pieces.insert(
                file.sha256.clone(),
                PackLocation { pack: pack.digest.clone(), offset, is_sealed: true },
            );
            offset += AppKey::sealed_size(file.size);
        }
    }
    Ok(packs)
}

/// Encrypts `files` and passes the bytes to `write`. Fails if a file has changed since the scan.
pub(crate) fn encrypt_files(
    files: &[LocalFile],
    key: &AppKey,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), CommandError> {
    for LocalFile { path, sha256, size } in files {
        let mut sealer = key.file_encryptor(sha256, &mut write);
        let found = File::open(path)
            .and_then(|file| copy_with_sha256(file.take(*size), |bytes| sealer.push(bytes)));
        if found.map_err(|error| unreadable_file_error(path, &error))? != *sha256 {
            let error =
                CommandError::user(format!("{} has changed during the deploy", path.display()));
            return Err(error.with_hint("stop the process that writes to it, and deploy again"));
        }
        sealer.finish().map_err(|error| unreadable_file_error(path, &error))?;
    }
    Ok(())
}

impl Upload {
    pub fn is_empty(&self) -> bool {
        self.packs.is_empty() && self.manifest.is_none()
    }

    /// Uploads the missing packs and the manifest. Fails if the member has meanwhile deleted a pack
    /// that the revision needs.
    pub async fn send(
        &self,
        client: &ApiClient,
        progress: &dyn Progress,
    ) -> Result<(), CommandError> {
        if self.is_empty() && self.reused.is_empty() {
            return Ok(());
        }
        // An interrupted deploy may already have sent some packs.
        let stored = client.call(&ListProjectFiles).await?;
        let packs: Vec<&Pack> =
            self.packs.iter().filter(|pack| !stored.contains(&pack.digest)).collect();
        let total: u64 = packs.iter().map(|pack| pack.size).sum();
        let transfer = Transfer::default();
        let shown: &dyn Progress = if total > MEGABYTE { progress } else { &NoProgress };
        shown.stage(NAME, &format!("sending {}", format_bytes(total)));
        for pack in packs {
            let sent = transfer
                .run_reporting_progress(shown, NAME, Some(total), pack.send(client, &transfer))
                .await;
            sent.inspect_err(|_| progress.failed(NAME, "not copied"))?;
        }
        shown.done(NAME, &format!("copied, {}", format_bytes(total)));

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
            "this revision needs files from an old revision, but the member has just deleted them";
        Err(CommandError::user(reason).with_hint("deploy again"))
    }
}

impl Pack {
    /// Encrypts and uploads the pack. If a file has changed, the member computes a different digest
    /// and stores nothing.
    async fn send(&self, client: &ApiClient, transfer: &Transfer) -> Result<(), CommandError> {
        let (sender, mut chunks) = mpsc::channel::<io::Result<Vec<u8>>>(CHUNK_QUEUE);
        let files = self.files.clone();
        let key = self.key.clone();
        let count = transfer.counting_callback();
        let reading = spawn_blocking(move || {
            let read = encrypt_files(&files, &key, |bytes| {
                count(bytes);
                sender.blocking_send(Ok(bytes.to_vec())).map_err(|_| ErrorKind::BrokenPipe.into())
            });
            // If the receiver is gone, the upload failed first, and the files are not to blame.
            match read {
                Err(error) if !sender.is_closed() => Some(error),
                _ => None,
            }
        });
        let body = Body::wrap_stream(poll_fn(move |context| chunks.poll_recv(context)));
        let request = PutBlob::new(BlobKind::ProjectFile, self.digest.clone());
        let Err(error) = client.upload(&request, body).await else { return Ok(()) };

        match tokio::time::timeout(CAUSE_TIMEOUT, reading).await {
            Ok(Ok(Some(cause))) => Err(cause),
            _ => Err(error.into()),
        }
    }
}
