//! Adds blobs to a repository, as "Pack Format" and "Indexing" of restic's design document describe
//! it.
//!
//! The archiver of `rustic_core` reads and hashes every hole of a sparse file, and holds several
//! copies of a directory in memory. Its packer is private, so this module takes its place.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader};
use std::mem::take;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use aes256ctr_poly1305aes::Aes256CtrPoly1305Aes;
use aes256ctr_poly1305aes::aead::AeadInPlace as _;
use raptor_sys::clock::random_bytes;
use rustic_core::repofile::{BlobType, IndexFile, IndexId, SnapshotFile};
use rustic_core::{FileType, Id, OpenStatus, ReadBackend as _, Repository, RusticResult};
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use zstd::bulk::Compressor;

use crate::error::SnapshotError;
use crate::repository::{Backend, PACK_SIZE};

pub(crate) const COMPRESSION_LEVEL: i32 = 3;

const NONCE_SIZE: usize = 16;
const TAG_SIZE: usize = 16;

/// The first byte of a compressed index or snapshot file.
const COMPRESSED_FILE: u8 = 2;

/// The type bytes of compressed chunks and compressed trees in a pack's header.
const COMPRESSED_DATA: u8 = 2;
const COMPRESSED_TREE: u8 = 3;

/// The number of blobs after which an index file is written. An interrupted upload resumes from the
/// last index.
const BLOBS_PER_INDEX: usize = 4096;

/// A compressed chunk or tree.
pub(crate) struct Blob {
    /// The SHA-256 of the uncompressed bytes.
    pub(crate) hash: [u8; 32],
    pub(crate) uncompressed_length: usize,
    pub(crate) compressed: Vec<u8>,
}

#[derive(Serialize)]
struct IndexedBlob {
    id: Id,
    #[serde(rename = "type")]
    kind: BlobType,
    offset: u32,
    length: u32,
    uncompressed_length: u32,
}

#[derive(Serialize)]
struct IndexedPack {
    id: Id,
    blobs: Vec<IndexedBlob>,
}

#[derive(Default, Serialize)]
struct Index {
    packs: Vec<IndexedPack>,
}

#[derive(Default)]
struct OpenPack {
    content: Vec<u8>,
    header: Vec<u8>,
    blobs: Vec<IndexedBlob>,
}

struct TreeLocation {
    pack: Id,
    offset: u32,
    length: u32,
}

/// Returns the first 128 bits of a chunk's ID. This halves memory use, and still rules out
/// accidental collisions.
pub(crate) fn short_id(id: Id) -> u128 {
    // An ID always has 64 hexadecimal digits.
    u128::from_str_radix(&id.to_hex()[..32], 16).unwrap_or_default()
}

pub(crate) fn hash_of(content: &[u8]) -> [u8; 32] {
    Sha256::digest(content).into()
}

/// Collects chunks and trees into encrypted pack files, deduplicating them, and uploads the packs
/// with their index.
pub(crate) struct PackStore {
    backend: Arc<Backend>,
    cipher: Aes256CtrPoly1305Aes,
    compressor: Compressor<'static>,
    /// The sorted [`short_id`]s of the chunks that the repository had when it was opened.
    old_chunks: Vec<u128>,
    new_chunks: BTreeSet<u128>,
    /// The location of each tree in the repository, keyed by tree ID. It is `None` while the tree's
    /// pack is still open.
    trees: BTreeMap<Id, Option<TreeLocation>>,
    data_pack: OpenPack,
    tree_pack: OpenPack,
    unindexed: Index,
    /// The thread that uploads the previous file while the next one is prepared.
    upload: Option<JoinHandle<RusticResult<()>>>,
    pub(crate) sent_bytes: u64,
}

impl PackStore {
    /// Reads the repository's index, one file at a time.
    pub(crate) fn open(
        repository: &Repository<OpenStatus>,
        backend: Arc<Backend>,
    ) -> Result<Self, SnapshotError> {
        let mut old_chunks = Vec::new();
        let mut trees = BTreeMap::new();
        for id in repository.list::<IndexId>()? {
            for pack in repository.get_file::<IndexFile>(&id)?.packs {
                for blob in pack.blobs {
                    if blob.tpe == BlobType::Data {
                        old_chunks.push(short_id(*blob.id));
                    } else {
                        let location = TreeLocation {
                            pack: *pack.id,
                            offset: blob.location.offset,
                            length: blob.location.length,
                        };
                        trees.insert(*blob.id, Some(location));
                    }
                }
            }
        }
        old_chunks.sort_unstable();

        let key = repository.key();
        let key = <[u8; 64]>::try_from([key.encrypt, key.mac.k, key.mac.r].concat())
            .map_err(|_| SnapshotError::damaged("its key has the wrong length"))?;
        Ok(Self {
            backend,
            cipher: Aes256CtrPoly1305Aes::new(key.as_slice().into()),
            compressor: Compressor::new(COMPRESSION_LEVEL).map_err(SnapshotError::encoding)?,
            old_chunks,
            new_chunks: BTreeSet::new(),
            trees,
            data_pack: OpenPack::default(),
            tree_pack: OpenPack::default(),
            unindexed: Index::default(),
            upload: None,
            sent_bytes: 0,
        })
    }

    pub(crate) fn has_chunk(&self, id: Id) -> bool {
        let id = short_id(id);
        self.old_chunks.binary_search(&id).is_ok() || self.new_chunks.contains(&id)
    }

    pub(crate) fn compress(&mut self, content: &[u8]) -> Result<Vec<u8>, SnapshotError> {
        self.compressor.compress(content).map_err(SnapshotError::encoding)
    }

    /// Adds a chunk unless the repository has it, and returns its ID.
    pub(crate) fn add_chunk(&mut self, content: &[u8]) -> Result<Id, SnapshotError> {
        let hash = hash_of(content);
        let id = Id::new(hash);
        if !self.has_chunk(id) {
            self.new_chunks.insert(short_id(id));
            let compressed = self.compress(content)?;
            self.add(
                BlobType::Data,
                Blob { hash, uncompressed_length: content.len(), compressed },
            )?;
        }
        Ok(id)
    }

    /// Adds a tree unless the repository has it, and returns its ID. The tree can be read back
    /// after [`Self::flush`].
    pub(crate) fn add_tree(&mut self, blob: Blob) -> Result<Id, SnapshotError> {
        let id = Id::new(blob.hash);
        if self.trees.contains_key(&id) {
            return Ok(id);
        }
        self.trees.insert(id, None);
        self.add(BlobType::Tree, blob)?;
        Ok(id)
    }

    /// Returns the JSON of a tree, which is decompressed as it is read.
    pub(crate) fn read_tree(&self, id: Id) -> Result<Box<dyn BufRead>, SnapshotError> {
        let Some(Some(TreeLocation { pack, offset, length })) = self.trees.get(&id) else {
            return Err(SnapshotError::damaged("a directory of the last snapshot is lost"));
        };
        let encrypted = self.backend.read_partial(FileType::Pack, pack, true, *offset, *length)?;

        let unreadable = || SnapshotError::damaged("a directory cannot be decrypted");
        let nonce: [u8; NONCE_SIZE] = *encrypted.first_chunk().ok_or_else(unreadable)?;
        let mut content = Vec::from(encrypted);
        content.drain(..NONCE_SIZE);
        self.cipher.decrypt_in_place(&nonce.into(), &[], &mut content).map_err(|_| unreadable())?;

        let decoder = zstd::Decoder::with_buffer(io::Cursor::new(content));
        Ok(Box::new(BufReader::new(decoder.map_err(SnapshotError::damaged)?)))
    }

    /// Uploads all pending blobs and their index, and waits until the repository has them.
    pub(crate) fn flush(&mut self) -> Result<(), SnapshotError> {
        self.close_pack(BlobType::Data)?;
        self.close_pack(BlobType::Tree)?;
        self.send_index()?;
        self.wait_for_upload()
    }

    /// Writes the snapshot's file after everything that it refers to, and returns its ID.
    pub(crate) fn save_snapshot(&mut self, snapshot: &SnapshotFile) -> Result<Id, SnapshotError> {
        self.flush()?;
        let id = self.send_json(FileType::Snapshot, snapshot)?;
        self.wait_for_upload()?;
        Ok(id)
    }

    fn open_pack(&mut self, kind: BlobType) -> &mut OpenPack {
        match kind {
            BlobType::Data => &mut self.data_pack,
            BlobType::Tree => &mut self.tree_pack,
        }
    }

    fn add(&mut self, kind: BlobType, blob: Blob) -> Result<(), SnapshotError> {
        let encrypted = self.encrypt(blob.compressed)?;
        let pack = self.open_pack(kind);
        let indexed = IndexedBlob {
            id: Id::new(blob.hash),
            kind,
            offset: length_field(pack.content.len())?,
            length: length_field(encrypted.len())?,
            uncompressed_length: length_field(blob.uncompressed_length)?,
        };

        pack.header.push(if kind == BlobType::Data { COMPRESSED_DATA } else { COMPRESSED_TREE });
        pack.header.extend_from_slice(&indexed.length.to_le_bytes());
        pack.header.extend_from_slice(&indexed.uncompressed_length.to_le_bytes());
        pack.header.extend_from_slice(&blob.hash);
        pack.blobs.push(indexed);
        pack.content.extend_from_slice(&encrypted);
        drop(encrypted);

        if pack.content.len() >= PACK_SIZE as usize || pack.blobs.len() >= BLOBS_PER_INDEX {
            self.close_pack(kind)?;
        }
        Ok(())
    }

    fn close_pack(&mut self, kind: BlobType) -> Result<(), SnapshotError> {
        let OpenPack { mut content, header, blobs } = take(self.open_pack(kind));
        if blobs.is_empty() {
            return Ok(());
        }

        let header = self.encrypt(header)?;
        content.extend_from_slice(&header);
        content.extend_from_slice(&length_field(header.len())?.to_le_bytes());
        let id = self.send(FileType::Pack, content, kind == BlobType::Tree)?;

        if kind == BlobType::Tree {
            for blob in &blobs {
                let location = TreeLocation { pack: id, offset: blob.offset, length: blob.length };
                self.trees.insert(blob.id, Some(location));
            }
        }
        self.unindexed.packs.push(IndexedPack { id, blobs });
        let count: usize = self.unindexed.packs.iter().map(|pack| pack.blobs.len()).sum();
        if count >= BLOBS_PER_INDEX {
            self.send_index()?;
        }
        Ok(())
    }

    fn send_index(&mut self) -> Result<(), SnapshotError> {
        let index = take(&mut self.unindexed);
        if !index.packs.is_empty() {
            self.send_json(FileType::Index, &index)?;
        }
        Ok(())
    }

    fn send_json(&mut self, kind: FileType, value: &impl Serialize) -> Result<Id, SnapshotError> {
        let json = serde_json::to_vec(value).map_err(SnapshotError::encoding)?;
        let mut content = self.compress(&json)?;
        content.insert(0, COMPRESSED_FILE);
        self.send(kind, self.encrypt(content)?, kind == FileType::Index)
    }

    /// Starts uploading a file in the background, and returns its ID. Files arrive in the order of
    /// these calls, so an index never refers to a pack that the repository lacks.
    fn send(
        &mut self,
        kind: FileType,
        content: Vec<u8>,
        is_cached: bool,
    ) -> Result<Id, SnapshotError> {
        let id = Id::new(hash_of(&content));
        self.sent_bytes += content.len() as u64;
        self.wait_for_upload()?;

        let backend = Arc::clone(&self.backend);
        let upload = move || backend.write(kind, &id, is_cached, content.into());
        self.upload = Some(thread::Builder::new().spawn(upload).map_err(SnapshotError::encoding)?);
        Ok(id)
    }

    fn wait_for_upload(&mut self) -> Result<(), SnapshotError> {
        if let Some(upload) = self.upload.take() {
            upload.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(())
    }

    /// Encrypts `content`, and returns the nonce, the ciphertext and the authentication tag,
    /// concatenated.
    fn encrypt(&self, mut content: Vec<u8>) -> Result<Vec<u8>, SnapshotError> {
        let nonce = random_bytes::<NONCE_SIZE>().map_err(SnapshotError::encoding)?;
        content.reserve_exact(NONCE_SIZE + TAG_SIZE);
        self.cipher
            .encrypt_in_place(&nonce.into(), &[], &mut content)
            .map_err(SnapshotError::encoding)?;
        content.splice(..0, nonce);
        Ok(content)
    }
}

impl Drop for PackStore {
    fn drop(&mut self) {
        // An upload is only still running after an error, and that error is the one to report.
        let _ = self.wait_for_upload();
    }
}

fn length_field(length: usize) -> Result<u32, SnapshotError> {
    u32::try_from(length).map_err(SnapshotError::encoding)
}
