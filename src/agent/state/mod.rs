//! What an agent keeps on disk. [`storage`] does all writing.
//!
//! `agent/peers.json` has the last endpoints of the other members. Otherwise they are only in memory, and a
//! cluster whose agents all stopped at once could not reconnect.

pub mod storage;

use raptor_api::BootstrapPeer;
use raptor_machines::config::Home;
use raptor_model::Timestamp;
use raptor_sys::files::{FileError, read_bounded, write_atomic};
use serde::{Deserialize, Serialize};

pub use storage::{Storage, StorageResult};

const VERSION: u32 = 1;

/// Limit of saved members. Some of so many will still have their old address.
pub(crate) const PEERS_MAX: usize = 1_000;

const SIZE_MAX: u64 = 4 * 1024 * 1024;

#[derive(Debug, Serialize, Deserialize)]
struct PeersFile {
    version: u32,
    peers: Vec<BootstrapPeer>,
}

/// Loads the saved members. The file is optional: if it is missing, damaged or newer than this version, the
/// result is empty.
pub(crate) fn load_peers(home: &Home) -> Vec<BootstrapPeer> {
    let path = home.peers_file();
    if !path.exists() {
        return Vec::new();
    }
    let read = read_bounded(&path, SIZE_MAX).ok();
    let file = read.and_then(|text| serde_json::from_slice::<PeersFile>(&text).ok());
    let Some(mut file) = file.filter(|file| file.version == VERSION) else {
        tracing::warn!(path = %path.display(), "file ignored, because it is not valid");
        return Vec::new();
    };
    file.peers.truncate(PEERS_MAX);
    file.peers
}

pub(crate) fn peers_written_at(home: &Home) -> Option<Timestamp> {
    let written = std::fs::metadata(home.peers_file()).and_then(|metadata| metadata.modified());
    written.ok().map(Timestamp::from)
}

pub(crate) fn save_peers(home: &Home, peers: Vec<BootstrapPeer>) -> Result<(), FileError> {
    // Encoding cannot fail; an empty file would be ignored.
    let file = PeersFile { version: VERSION, peers };
    write_atomic(&home.peers_file(), &serde_json::to_vec(&file).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_peers_are_loaded_and_damaged_peer_files_are_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::new(folder.path());
        std::fs::create_dir(home.agent_folder()).unwrap();
        assert!(load_peers(&home).is_empty());
        let mut counter = 0u64;
        let key = raptor_model::SecretKey::generate(|seed| {
            counter += 1;
            seed[..8].copy_from_slice(&counter.to_le_bytes());
        });
        let endpoints = vec!["192.0.2.1:4863".parse().unwrap()];
        let peers = vec![BootstrapPeer { id: key.node_id(), endpoints }];
        save_peers(&home, peers.clone()).unwrap();
        assert_eq!(load_peers(&home), peers);
        for damaged in ["", "{", r#"{"version":2,"peers":[]}"#] {
            std::fs::write(home.peers_file(), damaged).unwrap();
            assert!(load_peers(&home).is_empty(), "{damaged}");
        }
    }
}
