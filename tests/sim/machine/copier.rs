//! The fake copier. A volume has a single file, and a snapshot is a JSON file with the text of each
//! volume. The snapshot travels through the agent's real sessions and stores.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use axum::body::Bytes;
use rand::RngExt as _;
use raptor_agent::host::copier::{
    CopierHandler, CopierJob, CopierRequest, CreateRepositoryJob, PruneJob, RekeyJob,
    TakeSnapshotJob, TransferJob, UnpackVolumeJob,
};
use raptor_model::snapshot::{Snapshot, SnapshotVolume};
use raptor_snapshots::{
    ConsistencyMethod, FileKind, LocalRepository, RepositoryFiles as _, SnapshotError,
    SnapshotRequest, TakenSnapshot,
};
use raptor_sys::files::sha256;
use raptor_sys::simulation::Kernel as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::Machine;
use crate::history::Fault;

/// The file of a volume. Each line is the number of a write.
pub const DATA_FILE: &str = "writes";

#[derive(Serialize, Deserialize)]
pub struct Archive {
    /// Gives two snapshots of the same data different ids, as in restic.
    nonce: u64,
    /// The text of [`DATA_FILE`], by the name of its volume.
    pub volumes: BTreeMap<String, String>,
}

pub struct Copier<'a> {
    pub machine: &'a Machine,
    pub handler: &'a mut dyn CopierHandler,
}

impl Copier<'_> {
    pub async fn run(mut self, job: CopierJob) -> Result<Value, SnapshotError> {
        let result = match job {
            CopierJob::Take(TakeSnapshotJob { request, .. }) => json!(self.take(request).await?),
            CopierJob::Unpack(UnpackVolumeJob { snapshot, volume, directory, .. }) => {
                let bytes = self
                    .call(CopierRequest::Read(FileKind::Snapshot, snapshot), Bytes::new())
                    .await?;
                let archive: Archive = serde_json::from_slice(&bytes).map_err(failed)?;
                let text = archive.volumes.get(&volume).ok_or_else(|| failed("no such volume"))?;
                if self.machine.has(Fault::FullDisk) {
                    return Err(SnapshotError::NoRoom(volume));
                }
                fs::write(directory.join(DATA_FILE), text).map_err(failed)?;
                json!([])
            }
            CopierJob::Create(CreateRepositoryJob { directory, .. }) => {
                json!(fs::create_dir_all(directory).map_err(failed)?)
            }
            CopierJob::Prune(PruneJob { directory, kept, .. }) => {
                let repository = LocalRepository(directory);
                for (id, _) in repository.list(FileKind::Snapshot).map_err(failed)? {
                    if !kept.contains(&id) {
                        repository.remove(FileKind::Snapshot, &id).map_err(failed)?;
                    }
                }
                Value::Null
            }
            CopierJob::Transfer(TransferJob { directory, snapshots, .. }) => {
                let repository = LocalRepository(directory);
                let mut new_ids = BTreeMap::new();
                for id in snapshots {
                    let archive = repository.read(FileKind::Snapshot, &id).map_err(failed)?;
                    self.call(CopierRequest::Write(FileKind::Snapshot, id.clone()), archive)
                        .await?;
                    new_ids.insert(id.clone(), id);
                }
                json!(new_ids)
            }
            CopierJob::Rekey(job) => json!(rekey(job)?),
            CopierJob::Check(_) => json!({}),
            CopierJob::Untrusted(job) => return Box::pin(self.run(*job)).await,
            CopierJob::Resume(_) => panic!("this job is not simulated"),
        };

        self.work().await?;
        Ok(result)
    }

    async fn take(&mut self, request: SnapshotRequest) -> Result<TakenSnapshot, SnapshotError> {
        if self.machine.has(Fault::FailSnapshots) {
            return Err(failed("the volume is unreadable"));
        }

        let pauses = request.consistency == ConsistencyMethod::Pause;
        if pauses {
            self.call(CopierRequest::FindWriters, Bytes::new()).await?;
        }
        let read_at = Instant::now();
        let mut volumes = BTreeMap::new();
        for source in request.sources {
            if !source.directory.exists() {
                return Err(SnapshotError::Deleted(source.name));
            }
            volumes.insert(source.name, read_volume(&source.directory));
        }
        if pauses {
            self.call(CopierRequest::Resumed, Bytes::new()).await?;
        }

        let listing = Some(hash(&json!(volumes).to_string()));
        let mut snapshot = None;
        if listing != request.unless_listing {
            snapshot = Some(Snapshot { listing, ..self.upload(volumes).await? });
        }
        Ok(TakenSnapshot { snapshot, age: read_at.elapsed(), left_out: BTreeMap::new() })
    }

    async fn upload(
        &mut self,
        volumes: BTreeMap<String, String>,
    ) -> Result<Snapshot, SnapshotError> {
        let mut snapshot = Snapshot::default();
        for (name, text) in &volumes {
            let volume = SnapshotVolume {
                size_bytes: text.len() as u64,
                content: hash(text),
                ..SnapshotVolume::default()
            };
            snapshot.volumes.insert(name.clone(), volume);
        }

        let nonce = self.machine.state().rng.random();
        let archive = json!(Archive { nonce, volumes }).to_string();
        snapshot.id = hash(&archive);
        self.call(CopierRequest::Write(FileKind::Snapshot, snapshot.id.clone()), archive.into())
            .await?;
        Ok(snapshot)
    }

    async fn call(
        &mut self,
        request: CopierRequest,
        content: Bytes,
    ) -> Result<Bytes, SnapshotError> {
        self.work().await?;
        Ok(self.handler.handle(request, content).await.map_err(failed)?.1)
    }

    /// Takes some time, during which the copier may be killed.
    async fn work(&mut self) -> Result<(), SnapshotError> {
        sleep(self.machine.disk_latency()).await;
        if self.machine.has(Fault::KillCopiers) && self.machine.state().rng.random_ratio(1, 3) {
            return Err(failed("the copier was killed"));
        }
        Ok(())
    }
}

/// Copies the kept snapshots to a new repository, and returns their new ids by their old ids. The
/// fake encrypts nothing, but the ids change as they do in restic.
fn rekey(job: RekeyJob) -> Result<BTreeMap<String, String>, SnapshotError> {
    fs::create_dir_all(&job.new_directory).map_err(failed)?;
    let source = LocalRepository(job.directory);
    let target = LocalRepository(job.new_directory);

    let mut new_ids = BTreeMap::new();
    for id in job.kept {
        let bytes = source.read(FileKind::Snapshot, &id).map_err(failed)?;
        let mut archive: Archive = serde_json::from_slice(&bytes).map_err(failed)?;
        archive.nonce = archive.nonce.wrapping_add(1);

        let text = json!(archive).to_string();
        let new_id = hash(&text);
        target.write(FileKind::Snapshot, &new_id, text.into()).map_err(failed)?;
        new_ids.insert(id, new_id);
    }
    Ok(new_ids)
}

/// Returns the content of a volume's data file, which is empty if the volume has no writes.
pub fn read_volume(directory: &Path) -> String {
    fs::read_to_string(directory.join(DATA_FILE)).unwrap_or_default()
}

fn hash(text: &str) -> String {
    sha256(text.as_bytes()).unwrap()
}

fn failed(error: impl std::fmt::Display) -> SnapshotError {
    SnapshotError::Unavailable(error.to_string())
}
