//! `founding.json`: the requests for a cluster's first machines. They are kept here until there is a
//! document.

use anyhow::{Context as _, Result};
use raptor_model::{ClusterId, MachineRecords, Name, RequestId};
use raptor_sys::clock;
use raptor_sys::files::{create_folder, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

use crate::config::Home;

const SIZE_MAX: u64 = 16 * 1024 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCluster {
    pub version: u32,
    pub cluster: Name,
    /// Random number that makes the cluster's id unique.
    pub nonce: u64,
    /// Public half of the recovery key. The secret half is in the same home.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    pub machines: MachineRecords,
    /// The machine that was chosen to bootstrap the cluster. A resumed attempt must use the same one, because
    /// it may already have the first document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founder: Option<RequestId>,
}

impl PendingCluster {
    pub fn new(cluster: Name) -> Result<Self> {
        let nonce = u64::from_le_bytes(clock::random()?);
        let machines = MachineRecords::new();
        Ok(Self { version: 1, cluster, nonce, recovery: None, machines, founder: None })
    }

    pub fn cluster_id(&self) -> ClusterId {
        ClusterId::derive(self.nonce, &self.cluster)
    }

    /// Loads what an interrupted attempt left; `None` if there is nothing.
    pub fn load(home: &Home, cluster: &Name) -> Result<Option<Self>> {
        let path = home.founding_file(cluster);
        if !path.exists() {
            return Ok(None);
        }
        let text = read_bounded(&path, SIZE_MAX)?;
        serde_json::from_slice(&text)
            .map(Some)
            .with_context(|| format!("{} cannot be read", path.display()))
    }

    pub fn save(&self, home: &Home) -> Result<()> {
        let path = home.founding_file(&self.cluster);
        let text = serde_json::to_vec_pretty(self)?;
        create_folder(path.parent().unwrap_or(home.root()))?;
        Ok(write_atomic(&path, &text)?)
    }

    /// Deletes the file. Call it when the requests are in the document.
    pub fn forget(home: &Home, cluster: &Name) {
        // A leftover file is harmless: the machines in it are found by their request ids.
        let path = home.founding_file(cluster);
        let _ = std::fs::remove_file(&path);
        // The folder stays while another cluster is being bootstrapped.
        let _ = path.parent().map(std::fs::remove_dir);
    }
}
