//! Keeps the requests for a cluster's first machines in `founding.json`, until the cluster has a
//! document.

use anyhow::{Context as _, Result};
use raptor_model::{ClusterId, MachineRecords, Name, RequestId};
use raptor_sys::clock;
use raptor_sys::files::{create_directory, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

use crate::config::Home;

const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A cluster that is being bootstrapped. It is saved in the home directory, so that an interrupted
/// attempt can be resumed or cleaned up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCluster {
    /// The version of the file format, currently 1.
    pub version: u32,
    /// The name that the cluster will have.
    pub cluster: Name,
    /// A random number that makes the cluster's id unique.
    pub nonce: u64,
    /// The public half of the recovery key, or `None` until that key exists. The private half is in
    /// the same home directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    /// The machines that have been requested so far, keyed by request id.
    pub machines: MachineRecords,
    /// The machine that was chosen to bootstrap the cluster. A resumed attempt must use the same
    /// one, because it may already have the first document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founder: Option<RequestId>,
}

impl PendingCluster {
    /// Returns a pending cluster with a random nonce and no machines.
    ///
    /// # Errors
    ///
    /// Fails if the system provides no random numbers.
    pub fn new(cluster: Name) -> Result<Self> {
        let nonce = u64::from_le_bytes(clock::random_bytes()?);
        let machines = MachineRecords::new();
        Ok(Self { version: 1, cluster, nonce, recovery: None, machines, founder: None })
    }

    /// Returns the id that the cluster will have, which is derived from its name and its nonce.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId::derive(self.nonce, &self.cluster)
    }

    /// Loads the pending cluster of an earlier attempt. Returns `None` if there is none.
    ///
    /// # Errors
    ///
    /// Fails if the file exists, but is unreadable, too large or malformed.
    pub fn load(home: &Home, cluster: &Name) -> Result<Option<Self>> {
        let path = home.pending_requests_file(cluster);
        if !path.exists() {
            return Ok(None);
        }
        let text = read_bounded(&path, FILE_BYTES_MAX)?;
        serde_json::from_slice(&text)
            .map(Some)
            .with_context(|| format!("{} cannot be read", path.display()))
    }

    /// Writes the pending cluster to `home` atomically.
    ///
    /// # Errors
    ///
    /// Fails if the file or its directory cannot be written.
    pub fn save(&self, home: &Home) -> Result<()> {
        let path = home.pending_requests_file(&self.cluster);
        let text = serde_json::to_vec_pretty(self)?;
        create_directory(path.parent().unwrap_or(home.root()))?;
        Ok(write_atomic(&path, &text)?)
    }

    /// Deletes the file of a pending cluster. Call this once its machine requests are in the
    /// document.
    pub fn forget(home: &Home, cluster: &Name) {
        // A leftover file is harmless: the machines in it are found by their request ids.
        let path = home.pending_requests_file(cluster);
        let _ = std::fs::remove_file(&path);
        // This fails harmlessly while another cluster is being bootstrapped, because the directory
        // is not empty.
        let _ = path.parent().map(std::fs::remove_dir);
    }
}
