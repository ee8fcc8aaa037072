//! Builds task specifications for tests.

use std::collections::BTreeMap;

use raptor_model::service::{Runtime, ServiceSpec};
use raptor_model::{ClusterId, TaskSpec};

pub(super) fn spec(id: &str, command: &[&str]) -> TaskSpec {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    TaskSpec {
        id: id.parse().unwrap(),
        cluster: ClusterId::derive(7, &"test".parse().unwrap()),
        revision: "9f3c1a".into(),
        fingerprint: "".into(),
        service: ServiceSpec {
            runtime: Runtime::Process,
            command: Some(command),
            ..ServiceSpec::default()
        },
        volumes: BTreeMap::new(),
        unnamed_volumes: BTreeMap::new(),
        networks: BTreeMap::new(),
        carried: BTreeMap::new(),
        environment: BTreeMap::new(),
        secrets: None,
        secret_variables: None,
        registry_logins: None,
        hosts: BTreeMap::new(),
        lease: None,
    }
}
