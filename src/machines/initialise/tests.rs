//! Tests how a home directory is initialised, and how a machine joins and changes clusters.

use raptor_api::BootstrapPeer;

use super::*;
use crate::machine_file::MachineDescription;

/// Returns an init request. With a nonce, the request also bootstraps a cluster.
fn request(found: Option<u64>) -> AgentInitRequest {
    let cluster: Name = "default".parse().unwrap();
    AgentInitRequest {
        description: MachineDescription {
            name: "box".parse().unwrap(),
            compute_type: "local".to_owned(),
            server_type: "headless".to_owned(),
            labels: [("zone".to_owned(), "a".to_owned())].into(),
            listen: None,
            ssh_port: None,
            ssh_user: None,
        },
        force: false,
        challenge: None,
        found: found.map(|nonce| NewCluster { cluster, nonce, recovery: None }),
    }
}

fn home() -> (tempfile::TempDir, Home) {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    (directory, home)
}

fn bootstrap(genesis: Genesis) -> BootstrapInfo {
    let peers = vec![BootstrapPeer { id: genesis.founder, endpoints: Vec::new() }];
    BootstrapInfo { genesis, name: "given".parse().unwrap(), peers }
}

#[test]
fn initialising_twice_gives_the_same_result_even_while_the_agent_runs() {
    let (_directory, home) = home();
    let first = initialise(&home, &request(Some(1))).unwrap();
    assert_eq!(initialise(&home, &request(Some(1))).unwrap(), first);
    let lock = FileLock::acquire(&home.lock_file()).unwrap();
    assert_eq!(initialise(&home, &request(Some(1))).unwrap(), first);
    assert_eq!(initialise(&home, &request(None)).unwrap(), first);
    assert!(matches!(initialise(&home, &request(Some(2))), Err(HomeError::OtherCluster { .. })));
    let received = bootstrap(first.genesis.clone().unwrap());
    assert_eq!(adopt(&home, &received, false).unwrap(), first);
    let other = Genesis { nonce: 9, ..received.genesis.clone() };
    assert!(matches!(adopt(&home, &bootstrap(other), true), Err(HomeError::Lock(_))));
    drop(lock);
}

#[test]
fn new_machine_description_takes_effect_when_the_agent_restarts() {
    let (_directory, home) = home();
    let first = initialise(&home, &request(Some(1))).unwrap();
    let lock = FileLock::acquire(&home.lock_file()).unwrap();
    let mut changed = request(None);
    changed.description.labels.insert("rack".to_owned(), "1".to_owned());
    changed.description.name = "other".parse().unwrap();
    assert_eq!(initialise(&home, &changed).unwrap(), first);
    let (_, before) = load_key_and_machine_file(&home).unwrap();
    assert_eq!(before.description, request(None).description, "the agent's own file");
    drop(lock);
    let (_, mut file) = load_key_and_machine_file(&home).unwrap();
    apply_next_description(&home, &mut file);
    assert_eq!(file.description.labels, changed.description.labels);
    assert_eq!(file.description.name.as_str(), "box", "the cluster gives the name");
    assert_eq!(load_key_and_machine_file(&home).unwrap().1, file);
    assert!(!home.next_description_file().exists());
    // If the request equals the current description, there is nothing to do.
    let _lock = FileLock::acquire(&home.lock_file()).unwrap();
    initialise(&home, &request(None)).unwrap();
    assert!(home.next_description_file().exists());
    initialise(&home, &changed).unwrap();
    assert!(!home.next_description_file().exists());
}

#[test]
fn initialising_fails_while_another_process_sets_up_the_home() {
    let (_directory, home) = home();
    initialise(&home, &request(None)).unwrap();
    let _lock = FileLock::acquire(&home.lock_file()).unwrap();
    assert!(matches!(initialise(&home, &request(None)), Err(HomeError::Lock(_))));
}

#[test]
fn evicted_machine_that_rejoins_is_no_longer_marked_as_evicted() {
    let (_directory, home) = home();
    let response = initialise(&home, &request(Some(1))).unwrap();
    let (_, mut file) = load_key_and_machine_file(&home).unwrap();
    file.evicted = true;
    save_machine_file(&home, &file).unwrap();
    adopt(&home, &bootstrap(response.genesis.unwrap()), false).unwrap();
    let (_, file) = load_key_and_machine_file(&home).unwrap();
    assert!(!file.evicted);
    assert_eq!(file.description.name.as_str(), "given");
    assert!(!DocumentStore::exists(&home.document_directory()), "the old document still says it");
}

#[test]
fn machine_of_another_cluster_joins_only_with_force() {
    let (_directory, home) = home();
    let response = initialise(&home, &request(Some(1))).unwrap();
    let other = Genesis { nonce: 2, ..response.genesis.unwrap() };
    let received = bootstrap(other.clone());
    assert!(matches!(adopt(&home, &received, false), Err(HomeError::OtherCluster { .. })));
    assert_eq!(adopt(&home, &received, true).unwrap().genesis, Some(other));
}

#[test]
fn an_evicted_machine_can_join_or_create_another_cluster() {
    let (_directory, home) = home();
    let evict = || {
        let (_, mut file) = load_key_and_machine_file(&home).unwrap();
        file.evicted = true;
        save_machine_file(&home, &file).unwrap();
    };
    let founded = initialise(&home, &request(Some(1))).unwrap().genesis.unwrap();
    evict();
    let again = initialise(&home, &request(Some(2))).unwrap().genesis.unwrap();
    assert_ne!(again, founded);
    // `slave` also sends this to the first machine, which has the only document.
    adopt(&home, &bootstrap(again.clone()), false).unwrap();
    assert!(!load_key_and_machine_file(&home).unwrap().1.evicted, "its agent would not start");
    assert!(
        DocumentStore::exists(&home.document_directory()),
        "the new cluster has lost its document"
    );

    evict();
    let other = Genesis { nonce: 3, ..again };
    assert_eq!(adopt(&home, &bootstrap(other.clone()), false).unwrap().genesis, Some(other));
}
