//! Finds the clusters of this home from the files of its `local` machines, when `contexts.json` is lost.

use std::path::{Path, PathBuf};

use raptor_machines::compute::local::supervisor;
use raptor_machines::config::Home;
use raptor_machines::executor::PendingCluster;
use raptor_machines::initialise;
use raptor_model::Genesis;

use crate::cli::connect::contexts::Contexts;
use crate::cli::connect::endpoint::Endpoint;

/// A new `contexts.json` for the machines in `home`. Of two clusters with the same name it contains the
/// one that runs.
pub fn find(home: &Path) -> Contexts {
    let home = Home::new(home);
    let mut contexts = Contexts::default();
    // The home of a member itself needs no list.
    if home.machine_file().exists() {
        return contexts;
    }
    let mut members: Vec<(bool, Genesis, PathBuf)> = Vec::new();
    for cluster in folders(&home.machines_folder()) {
        for machine in folders(&cluster).into_iter().map(Home::new) {
            let genesis = genesis(&machine).filter(|genesis| {
                cluster.ends_with(genesis.cluster_id().to_string())
                    && !is_being_founded(&home, genesis)
            });
            let Some(genesis) = genesis else { continue };
            let runs = supervisor::is_running(machine.root());
            members.push((runs, genesis, machine.socket_file()));
        }
    }
    // The last one added is tried first.
    members.sort_by_key(|(runs, _, _)| *runs);
    for (_, genesis, socket) in members {
        let known = contexts.contexts.get(&genesis.name).and_then(|known| known.genesis.as_ref());
        if known.is_some_and(|known| *known != genesis) {
            contexts.remove(&genesis.name);
        }
        contexts.remember(&genesis.name, Some(&genesis), &Endpoint::Unix(socket));
        contexts.current = Some(genesis.name);
    }
    contexts
}

/// The number of `local` machines in `home` that belong to a cluster.
pub fn machines(home: &Path, cluster: &Genesis) -> usize {
    let folder = Home::new(home).machines_folder().join(cluster.cluster_id().to_string());
    let is_member = |machine: &PathBuf| genesis(&Home::new(machine)).as_ref() == Some(cluster);
    folders(&folder).into_iter().filter(is_member).count()
}

/// The machine's cluster, unless it was evicted.
fn genesis(machine: &Home) -> Option<Genesis> {
    let (_, file) = initialise::load(machine).ok()?;
    file.genesis.filter(|_| !file.evicted && !file.copied)
}

/// Whether `spawn` is still creating this cluster, or was interrupted and will continue.
fn is_being_founded(home: &Home, genesis: &Genesis) -> bool {
    let founding = PendingCluster::load(home, &genesis.name).ok().flatten();
    founding.is_some_and(|founding| founding.cluster_id() == genesis.cluster_id())
}

fn folders(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut folders: Vec<_> = entries.map(|entry| entry.path()).filter(|it| it.is_dir()).collect();
    folders.sort();
    folders
}
