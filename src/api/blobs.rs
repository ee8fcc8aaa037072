//! Requests for blobs: large files that members store under their SHA-256.

use serde::{Deserialize, Serialize};

/// The kind of a blob. Each kind has its own directory, size limit and retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BlobKind {
    /// A file of `raptor artefact`, or a binary of an upgrade.
    Artefact,
    /// A manifest or a pack of a project directory.
    ProjectFile,
    /// A layer or the configuration of an image.
    ImageFile,
}

/// Downloads a blob from the member that receives this request.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetBlob {
    /// The kind of the blob, which determines where the member looks for it.
    pub kind: BlobKind,
    /// The blob's SHA-256.
    pub digest: String,
    /// The number of bytes to skip, to resume a download. It refers to the uncompressed blob.
    #[serde(default)]
    pub offset: u64,
    /// Whether the response must be a [`crate::compression::compressed_body`].
    #[serde(default)]
    pub compressed: bool,
}

impl GetBlob {
    /// Requests the whole blob, without compression.
    pub fn new(kind: BlobKind, digest: String) -> Self {
        Self { kind, digest, offset: 0, compressed: false }
    }
}

/// Uploads a blob, which is the request's body.
#[derive(Debug, Serialize, Deserialize)]
pub struct PutBlob {
    /// The kind of the blob, which determines where the member stores it.
    pub kind: BlobKind,
    /// The SHA-256 of the uncompressed blob.
    pub digest: String,
    /// Whether the body is a [`crate::compression::compressed_body`].
    #[serde(default)]
    pub compressed: bool,
}

impl PutBlob {
    /// Creates a request whose body is not compressed.
    pub fn new(kind: BlobKind, digest: String) -> Self {
        Self { kind, digest, compressed: false }
    }
}
