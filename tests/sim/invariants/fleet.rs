//! Checks the rented machines and the secrets of a cluster that has come to rest.

use std::collections::BTreeSet;

use raptor_machines::executor::machine_records::machines;
use serde_json::Value;

use super::{Invariant, Verdict};
use crate::workload::{App, OUTSIDER, Operation, SECRET};
use crate::world::World;

/// Describes how the cloud and the number of members differ from `document`.
pub fn fleet_discrepancy(world: &World, document: &Value) -> Option<String> {
    let instances = world.cloud.instances();
    let rented: BTreeSet<String> =
        instances.iter().map(|instance| instance.spec.request_id.to_string()).collect();
    let recorded: BTreeSet<String> = machines(document).keys().map(ToString::to_string).collect();
    if let Some(orphan) = rented.difference(&recorded).next() {
        return Some(format!("the rented machine {orphan} is not in the document"));
    }

    let size = usize::try_from(document["config"]["rules"]["default"]["min"].as_u64()?).unwrap();
    let members = world.survivors();
    // A rule keeps the operator's own machines, and the machines with data.
    let has_data = App::ALL.into_iter().any(|app| world.checker.writes.has_writes(app));
    let may_shrink = !has_data
        && members.iter().any(|index| {
            instances.iter().any(|instance| instance.machine.home == world.machines[*index].home)
        });
    if members.len() < size || (members.len() > size && may_shrink) {
        return Some(format!(
            "the rule asks for {size} members, but {} are running",
            members.len()
        ));
    }
    None
}

/// Checks that exactly the selected members can read the secret, and that they read the same value.
pub fn check_secret(world: &mut World, document: &Value) -> Verdict {
    let Some(values) = document["secrets"][SECRET]["values"].as_object() else { return Ok(()) };
    let readers: BTreeSet<&String> = values
        .values()
        .filter_map(|value| value["keys"].as_object())
        .flat_map(|keys| keys.keys())
        .collect();
    if let Some(evicted) =
        readers.iter().find(|id| document["members"][id.as_str()]["evicted"] == true)
    {
        return Invariant::SecretsReachReaders
            .violated(format!("the evicted {evicted} is still a reader"));
    }

    // The secret is lost if all of its readers are.
    let members = world.survivors();
    let has_reader = members.iter().any(|index| readers.contains(&world.id(*index).to_string()));

    let mut texts = BTreeSet::new();
    for index in members {
        world.start_command(index, Operation::Query(format!("secret get {SECRET}")));
        world.await_commands()?;

        let name = &world.machines[index].name;
        let output = world
            .commands
            .last()
            .and_then(|command| command.output.clone())
            .filter(|output| output.is_success);
        if output.is_some() != (has_reader && name != OUTSIDER) {
            return Invariant::SecretsReachReaders.violated(format!("{name} reads {output:?}"));
        }
        texts.extend(output.map(|output| output.stdout));
    }

    if texts.len() > 1 {
        return Invariant::SecretsReachReaders.violated(format!("the members read {texts:?}"));
    }
    Ok(())
}
