//! Downloads blobs of all kinds from other members.
//!
//! A download resumes where an earlier attempt stopped. The blob appears in its store only after
//! its size and its SHA-256 have been verified.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::{fmt, io};

use futures_util::TryStreamExt as _;
use http_body_util::BodyExt as _;
use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::compression::decompressed;
use raptor_api::error::format_error_chain;
use raptor_api::transport::RawRequest;
use raptor_api::{AgentError, ApiClient, ClientError};
use raptor_machines::config::{ArtefactDirectory, ArtefactError, Home};
use raptor_model::root_cause::innermost_message;
use raptor_model::{Member, Name, NodeId, Purpose, Status};
use raptor_runtime::NamedLocks;
use raptor_sys::task::spawn_blocking;
use tokio::task::JoinError;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::peers::api::error_without_member_name;
use crate::peers::client::{EXCHANGE_TIMEOUT, PeerClient};

/// The most sources that the message of a [`FetchError`] names. A large cluster has hundreds.
const SHOWN_FAILURES_MAX: usize = 3;

/// The identity and the expected size of a blob to download.
#[derive(Debug, Clone)]
pub(crate) struct Blob<'a> {
    pub(crate) kind: BlobKind,
    /// The blob's SHA-256.
    pub(crate) digest: &'a str,
    /// The acceptable sizes, in bytes. Only the size of a manifest is not known in advance.
    pub(crate) size: RangeInclusive<u64>,
}

impl<'a> Blob<'a> {
    pub(crate) fn with_size(kind: BlobKind, digest: &'a str, bytes: u64) -> Self {
        Self { kind, digest, size: bytes..=bytes }
    }
}

/// The reason why a download from one member failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownloadError {
    #[error("it lacks a file")]
    Missing,
    #[error(transparent)]
    Request(AgentError),
    #[error("no response within {} s", EXCHANGE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the download was interrupted: {}", innermost_message(.0))]
    Interrupted(io::Error),
    #[error("the download was interrupted after {received} of {expected} bytes")]
    TooShort { received: u64, expected: u64 },
    #[error("the download is larger than expected")]
    TooLong,
    /// The store cannot write the blob, or rejects its content.
    #[error(transparent)]
    Artefact(#[from] ArtefactError),
    #[error("cannot verify the download")]
    Verification(#[source] JoinError),
}

impl From<ClientError> for DownloadError {
    fn from(error: ClientError) -> Self {
        match error_without_member_name(error) {
            AgentError::NotFound(_) => Self::Missing,
            other => Self::Request(other),
        }
    }
}

impl From<DownloadError> for AgentError {
    fn from(error: DownloadError) -> Self {
        match error {
            DownloadError::Missing => Self::NotFound(error.to_string()),
            DownloadError::TooLong => Self::Invalid(error.to_string()),
            other => Self::Unavailable(format_error_chain(&other)),
        }
    }
}

/// The reason why a blob could not be downloaded from any member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// The list of members is not available.
    #[error(transparent)]
    Members(AgentError),
    /// This member cannot write the blob, so no other source would help.
    #[error(transparent)]
    Artefact(ArtefactError),
    #[error("{0}")]
    Sources(SourceFailures),
}

/// The failure of each member from which a download was tried, in order.
#[derive(Debug)]
pub(crate) struct SourceFailures(Vec<SourceFailure>);

#[derive(Debug)]
struct SourceFailure {
    member: Name,
    cause: DownloadError,
}

impl fmt::Display for SourceFailures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // It is normal that a member does not have a new blob yet, so only other causes are shown.
        let causes: Vec<String> = self
            .0
            .iter()
            .filter(|failure| !matches!(failure.cause, DownloadError::Missing))
            .map(|failure| {
                format!("from {}: {}", failure.member, format_error_chain(&failure.cause))
            })
            .collect();
        if causes.is_empty() {
            return formatter.write_str("no reachable full member has it");
        }

        let (shown, hidden) = causes.split_at(causes.len().min(SHOWN_FAILURES_MAX));
        formatter.write_str(&shown.join(", "))?;
        if !hidden.is_empty() {
            write!(formatter, ", and from {} more", hidden.len())?;
        }
        Ok(())
    }
}

/// Stores this member's blobs, and downloads missing blobs from other members. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Blobs {
    shared: Arc<Shared>,
}

struct Shared {
    artefacts: ArtefactDirectory,
    project_files: ArtefactDirectory,
    image_files: ArtefactDirectory,
    cluster: Cluster,
    peers: PeerClient,
    /// One lock for each digest, because concurrent downloads of a blob would write to the same
    /// partial file.
    downloads: NamedLocks,
}

impl Blobs {
    pub(crate) fn new(home: &Home, cluster: Cluster, peers: PeerClient) -> Self {
        let shared = Shared {
            artefacts: ArtefactDirectory::new(home),
            project_files: ArtefactDirectory::of_projects(home),
            image_files: ArtefactDirectory::of_images(home),
            cluster,
            peers,
            downloads: NamedLocks::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn artefacts(&self, kind: BlobKind) -> &ArtefactDirectory {
        match kind {
            BlobKind::Artefact => &self.shared.artefacts,
            BlobKind::ProjectFile => &self.shared.project_files,
            BlobKind::ImageFile => &self.shared.image_files,
        }
    }

    /// Returns the path of `blob`. If this member lacks the blob, it first tries each of
    /// [`Self::source_members`] once.
    ///
    /// # Errors
    ///
    /// Fails if no source provides the blob, or if this member cannot write it.
    pub(crate) async fn get_or_fetch(&self, blob: &Blob<'_>) -> Result<PathBuf, FetchError> {
        if let Some(path) = self.artefacts(blob.kind).find(blob.digest) {
            return Ok(path);
        }

        let mut failures = Vec::new();
        for member in self.source_members().await.map_err(FetchError::Members)? {
            match self.get_or_fetch_from(member.id, blob).await {
                Ok(path) => return Ok(path),
                Err(DownloadError::Artefact(error @ ArtefactError::File(_))) => {
                    return Err(FetchError::Artefact(error));
                }
                Err(cause) => failures.push(SourceFailure { member: member.name, cause }),
            }
        }
        Err(FetchError::Sources(SourceFailures(failures)))
    }

    /// Returns the path of `blob`. If this member lacks the blob, it first downloads the blob from
    /// the member `source`.
    ///
    /// # Errors
    ///
    /// Fails if the download fails. Another call resumes it.
    pub(crate) async fn get_or_fetch_from(
        &self,
        source: NodeId,
        blob: &Blob<'_>,
    ) -> Result<PathBuf, DownloadError> {
        let _download = self.shared.downloads.lock(blob.digest).await;
        let artefacts = self.artefacts(blob.kind);
        if artefacts.find(blob.digest).is_none() {
            download(&self.shared.peers.api(source), artefacts, blob).await?;
        }
        Ok(artefacts.directory().join(blob.digest))
    }

    /// Returns the other full members that are alive. The list starts after this member, which
    /// spreads the load. Workers are never sources, because a worker could provide any content
    /// under an image's name.
    ///
    /// # Errors
    ///
    /// Fails until this member has received the document.
    pub(crate) async fn source_members(&self) -> Result<Vec<Member>, AgentError> {
        let me = self.shared.cluster.me();
        let mut members = self.shared.cluster.members_for(Purpose::KeepFiles).await?;
        members.retain(|member| member.id != me && member.status == Status::Alive);
        members.sort_by_key(|member| (member.id < me, member.id));
        Ok(members)
    }
}

async fn download(
    source: &ApiClient,
    artefacts: &ArtefactDirectory,
    blob: &Blob<'_>,
) -> Result<(), DownloadError> {
    let mut incoming = artefacts.resume_download(blob.digest)?;
    let request = RawRequest::new(&GetBlob {
        kind: blob.kind,
        digest: blob.digest.to_owned(),
        offset: incoming.length(),
        compressed: true,
    })?;
    let response = timeout(EXCHANGE_TIMEOUT, source.send(request)).await;
    let response = response.map_err(|_| DownloadError::Timeout)??;

    let mut pieces = pin!(decompressed(response.into_body().into_data_stream()));
    loop {
        let next = timeout(EXCHANGE_TIMEOUT, pieces.try_next()).await;
        let next = next.map_err(|_| DownloadError::Timeout)?;
        let Some(piece) = next.map_err(DownloadError::Interrupted)? else { break };

        if incoming.length() + piece.len() as u64 > *blob.size.end() {
            incoming.discard();
            return Err(DownloadError::TooLong);
        }
        incoming.write(&piece)?;
    }

    let expected = *blob.size.start();
    if incoming.length() < expected {
        return Err(DownloadError::TooShort { received: incoming.length(), expected });
    }

    let verified = spawn_blocking(|| incoming.finish()).await;
    Ok(verified.map_err(DownloadError::Verification)??)
}

#[cfg(test)]
mod tests {
    use raptor_api::Transport;
    use raptor_api::compression::compressed_body;
    use raptor_api::transport::RawResponse;
    use raptor_machines::config::artefact_directory::digest_of;

    use super::*;

    /// A member that expects a request for `offset`, and responds with `content`.
    struct Source {
        offset: u64,
        content: &'static [u8],
    }

    #[async_trait::async_trait]
    impl Transport for Source {
        async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
            let uri = request.into_http()?.uri().to_string();
            assert!(uri.contains(&format!("offset={}", self.offset)), "{uri}");
            Ok(RawResponse::new(compressed_body(self.content)))
        }
    }

    #[tokio::test]
    async fn download_resumes_after_an_interruption_and_discards_wrong_content() {
        let directory = tempfile::tempdir().unwrap();
        let artefacts = ArtefactDirectory::new(&Home::new(directory.path()));
        let digest = digest_of(b"one two");
        let blob = Blob::with_size(BlobKind::Artefact, &digest, 7);
        let attempt = async |offset: u64, content: &'static [u8]| {
            download(
                &ApiClient::with_transport(Arc::new(Source { offset, content })),
                &artefacts,
                &blob,
            )
            .await
        };

        assert!(matches!(attempt(0, b"one ").await, Err(DownloadError::TooShort { .. })));
        assert!(matches!(attempt(4, b"three").await, Err(DownloadError::TooLong)));
        let forged = attempt(0, b"one six").await;
        assert!(matches!(
            forged,
            Err(DownloadError::Artefact(ArtefactError::DigestMismatch { .. }))
        ));
        assert_eq!(artefacts.find(&digest), None);

        attempt(0, b"one ").await.unwrap_err();
        attempt(4, b"two").await.unwrap();
        assert_eq!(std::fs::read(artefacts.find(&digest).unwrap()).unwrap(), b"one two");
    }

    #[test]
    fn error_of_a_fetch_names_the_sources_that_failed() {
        let message = |causes: Vec<DownloadError>| {
            let failures = causes.into_iter().enumerate().map(|(index, cause)| SourceFailure {
                member: format!("m{index}").parse().unwrap(),
                cause,
            });
            SourceFailures(failures.collect()).to_string()
        };

        assert_eq!(message(vec![DownloadError::Missing]), "no reachable full member has it");
        assert_eq!(
            message(vec![DownloadError::Timeout, DownloadError::Missing, DownloadError::TooLong]),
            "from m0: no response within 10 s, from m2: the download is larger than expected"
        );
        let many = message((0..5).map(|_| DownloadError::Timeout).collect());
        assert!(many.ends_with("from m2: no response within 10 s, and from 2 more"), "{many}");
    }
}
