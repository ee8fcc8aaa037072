//! Tests which rights each server type gets, and who must consent to privileged containers.

use std::sync::Arc;

use raptor_model::identity::testing::key;
use raptor_model::{NoProgress, NodeId};
use serde_json::json;

use super::*;
use crate::compute::conformance::fresh_cluster;
use crate::compute::no_secrets;
use crate::config::load::load;
use crate::config::{Home, LoadedConfig};
use crate::executor::{ExecutorContext, ExecutorSettings, error_text};

fn loaded(home: &Home) -> LoadedConfig {
    let document = json!({
        "server_types": {"both": {"modules": ["docker", "hardening"]}, "bare": {"modules": []}},
    });
    load(home, None, Some(&document)).unwrap()
}

fn open(home: &Home, member: Option<NodeId>) -> MachineExecutor {
    let LoadedConfig { config, modules, .. } = loaded(home);
    MachineExecutor::new(ExecutorContext {
        infrastructure: Arc::new(crate::infrastructure::RealInfrastructure),
        home: home.clone(),
        cluster: config.cluster.name.clone(),
        config,
        modules,
        secrets: no_secrets(),
        settings: ExecutorSettings {
            max_parallel: 1,
            identity_file: None,
            sudo: crate::ssh::SudoAuth::default(),
            force: false,
            confirm: None,
            member,
        },
        progress: Arc::new(NoProgress),
        interrupt: tokio::sync::watch::channel(false).1,
    })
}

#[tokio::test]
async fn each_pair_of_compute_type_and_server_type_gets_its_rights_or_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let executor = open(&Home::new(directory.path()), None);
    let config = executor.config();
    let modules = executor.modules();
    let decide = async |compute_type: &str, server_type: &str| {
        check_local_server_type(config, modules, compute_type, server_type).ok()?;
        let driver = executor.driver(compute_type).unwrap();
        let rights = rights_for(driver.as_ref(), config, modules, server_type).await.ok()?;
        Some(rights.into_iter().collect::<Vec<_>>())
    };
    let table = [
        ("bare", true, Some(vec![])),
        ("both", false, None),
        ("consul", false, Some(vec![MachineCapability::Network])),
        ("docker", false, Some(vec![MachineCapability::Nesting])),
        ("fail2ban", false, None),
        ("firewall", false, Some(vec![MachineCapability::Network])),
        ("hardening", false, None),
        ("headless", true, Some(vec![])),
        ("monitoring", false, Some(vec![MachineCapability::Network])),
        ("nomad", false, Some(vec![MachineCapability::Nesting, MachineCapability::Network])),
        ("swarm", false, Some(vec![MachineCapability::Nesting, MachineCapability::Network])),
        ("unattended-upgrades", false, None),
        ("workstation", false, Some(vec![])),
    ];
    let known: Vec<&str> = config.server_types.keys().map(String::as_str).collect();
    assert_eq!(known, table.iter().map(|row| row.0).collect::<Vec<_>>());
    for (server_type, fits_local, in_container) in table {
        assert_eq!(decide("local", server_type).await, fits_local.then(Vec::new), "{server_type}");
        assert_eq!(decide("docker", server_type).await, in_container, "{server_type}");
        assert_eq!(decide("hetzner", server_type).await, Some(vec![]), "{server_type}");
    }
}

#[tokio::test]
async fn module_overrides_a_variable_of_one_that_it_requires() {
    let directory = tempfile::tempdir().unwrap();
    let executor = open(&Home::new(directory.path()), None);
    for (server_type, expected) in [("docker", "true"), ("nomad", "true"), ("swarm", "false")] {
        let modules = executor.module_inputs(server_type).unwrap();
        let docker = modules.iter().find(|module| module.name == "docker").unwrap();
        let variable = ("live_restore".to_owned(), expected.to_owned());
        assert!(docker.variables.contains(&variable), "{server_type}");
    }
}

#[tokio::test]
async fn member_grants_nesting_only_to_a_cluster_for_which_the_owner_has_agreed() {
    let directory = tempfile::tempdir().unwrap();
    let home = Home::new(directory.path());
    let agent = open(&home, Some(key(1).node_id()));
    let command = open(&home, None);
    let driver = agent.driver("docker").unwrap();
    let cluster = fresh_cluster();
    let driver = driver.as_ref();
    let docker = record("docker", false);
    let replacement = record("headless", true);

    for nesting in [&docker, &replacement] {
        let rejection = agent.rights_to_grant(driver, nesting, cluster).await.unwrap_err();
        assert!(error_text(&rejection).contains("has not agreed"), "{rejection:#}");
    }
    assert_eq!(
        agent.rights_to_grant(driver, &record("firewall", false), cluster).await.unwrap(),
        MachineCapabilities::from([MachineCapability::Network])
    );

    command.rights_to_grant(driver, &docker, cluster).await.unwrap();
    for nesting in [&docker, &replacement] {
        assert_eq!(
            agent.rights_to_grant(driver, nesting, cluster).await.unwrap(),
            MachineCapabilities::from([MachineCapability::Nesting])
        );
    }
    assert!(agent.rights_to_grant(driver, &docker, fresh_cluster()).await.is_err());
}

#[test]
fn replacement_gets_the_engine_once_and_after_the_modules_of_its_server_type() {
    let directory = tempfile::tempdir().unwrap();
    let executor = open(&Home::new(directory.path()), None);
    let modules = |server_type, needs_engine| {
        let inputs = executor.machine_module_inputs(&record(server_type, needs_engine)).unwrap();
        inputs.into_iter().map(|module| module.name).collect::<Vec<_>>()
    };

    assert_eq!(modules("headless", false), ["headless"]);
    assert_eq!(modules("headless", true), ["headless", "docker"]);
    assert_eq!(modules("swarm", true), modules("swarm", false));
}

fn record(server_type: &str, needs_engine: bool) -> MachineRecord {
    let record = serde_json::json!({
        "name": "a", "compute_type": "docker", "server_type": server_type,
        "created_at": "2030-01-01T00:00:00Z", "needs_engine": needs_engine,
    });
    serde_json::from_value(record).unwrap()
}
