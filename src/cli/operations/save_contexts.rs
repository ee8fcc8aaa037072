//! Stores how to reach new machines, and prints where the recovery key of a new cluster is.

use raptor_machines::config::Home;
use raptor_machines::executor::{BatchReport, job};
use raptor_model::Genesis;

use crate::cli::connect::{Connection, Contexts, Endpoint, agent, endpoint_cache};
use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::operations::cluster_snapshot;

/// Stores the endpoints of the new members, so that any of them can be asked later.
pub(super) fn remember(globals: &GlobalOptions, built: &BatchReport, asked: Option<&Connection>) {
    let Some(genesis) = &built.genesis else { return };
    let asked = asked.map(|connection| &connection.endpoint);
    let accesses = built.outcomes.iter().filter(|outcome| outcome.node.is_some());
    let accesses = accesses.filter_map(|outcome| outcome.access.as_ref());
    endpoint_cache::keep_keys(globals, genesis.cluster_id(), accesses, true);
    let kept = agent::read_contexts(globals).and_then(|mut contexts| {
        remember_endpoints(&mut contexts, genesis, &built.outcomes, asked);
        contexts.forget_gone();
        contexts.save(&globals.home).map_err(CliError::from)
    });
    if let Err(error) = kept {
        globals.note(&error.render(false));
    }
}

/// The member that was asked is tried first, otherwise the first member of the cluster. It knows all the
/// others, which may not know each other yet.
fn remember_endpoints(
    contexts: &mut Contexts,
    genesis: &Genesis,
    outcomes: &[job::MachineOutcome],
    asked: Option<&Endpoint>,
) {
    let founder = outcomes.iter().find(|outcome| outcome.node == Some(genesis.founder));
    let founder = founder.and_then(cluster_snapshot::endpoint);
    let ways: Vec<_> = outcomes.iter().filter_map(cluster_snapshot::endpoint).collect();
    for way in ways.iter().rev().chain(&founder).chain(asked) {
        contexts.remember(&genesis.name, Some(genesis), way);
    }
}

/// Prints where the recovery key of a new cluster is.
pub(super) fn print_recovery_key(globals: &GlobalOptions, built: &BatchReport) {
    let Some(genesis) = &built.genesis else { return };
    let path = Home::new(&globals.home).recovery_file(genesis.cluster_id());
    if path.exists() {
        let path = path.display();
        globals.note(&format!(
            "the recovery key is {path}: keep a private copy outside this computer"
        ));
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{MachineAccess, Name};

    use super::*;

    #[test]
    fn founding_member_is_contacted_before_the_other_new_members() {
        let name: Name = "lab".parse().unwrap();
        let genesis = Genesis { founder: key(2).node_id(), nonce: 1, name: name.clone() };
        let outcome = |number| job::MachineOutcome {
            machine: format!("local-{number}"),
            request_id: None,
            is_adopted: false,
            node: Some(key(number).node_id()),
            access: Some(MachineAccess::Local { home: format!("/{number}").into() }),
            summary: "joined".to_owned(),
            notes: Vec::new(),
            failure: None,
        };
        let outcomes: Vec<_> = (1..4).map(outcome).collect();
        let learnt = |asked: Option<&Endpoint>| {
            let mut contexts = Contexts::default();
            remember_endpoints(&mut contexts, &genesis, &outcomes, asked);
            contexts.contexts[&name].connections.clone()
        };
        let way = |number: u8| Endpoint::Unix(format!("/{number}/agent/agent.sock").into());
        assert_eq!(learnt(None), [way(2), way(1), way(3)]);
        assert_eq!(learnt(Some(&way(9))), [way(9), way(2), way(1), way(3)]);
    }
}
