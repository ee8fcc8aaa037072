//! Checks the rented machines and the secrets of a cluster that has settled.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::secret::SecretRecord;
use raptor_model::{ClusterRecords, NodeId};

use super::{Invariant, Verdict};
use crate::workload::{App, OUTSIDER, Operation, SECRET};
use crate::world::World;

/// An agent exits within this time after it has heard of its eviction.
const RETIREMENT_TIME: Duration = Duration::from_secs(1);

/// Describes how the cloud and the number of members differ from `document`.
pub fn fleet_discrepancy(world: &World, document: &ClusterRecords) -> Option<String> {
    let instances = world.cloud.instances();
    let rented: BTreeSet<String> =
        instances.iter().map(|instance| instance.spec.request_id.to_string()).collect();
    let recorded: BTreeSet<String> = document.machines().keys().map(ToString::to_string).collect();
    if let Some(orphan) = rented.difference(&recorded).next() {
        return Some(format!("the rented machine {orphan} is not in the document"));
    }

    let size =
        usize::try_from(document.raw()["config"]["rules"]["default"]["min"].as_u64()?).unwrap();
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

/// The key of one value of the secret, encrypted for one member.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct WrappedKey {
    value: String,
    reader: NodeId,
}

pub fn secret_keys(document: &ClusterRecords) -> BTreeSet<WrappedKey> {
    let mut keys = BTreeSet::new();
    // `check_secret` reports an unreadable record.
    let record = secret(document).ok().flatten();
    for (id, value) in record.into_iter().flat_map(|record| record.values) {
        keys.extend(value.keys.into_keys().map(|reader| WrappedKey { value: id.clone(), reader }));
    }
    keys
}

fn secret(document: &ClusterRecords) -> serde_json::Result<Option<SecretRecord>> {
    serde_json::from_value(document.raw()["secrets"][SECRET].clone())
}

/// Checks that the outsider never had a key, and that a value must be rotated if an evicted member
/// had its key.
fn check_former_readers(
    world: &World,
    document: &ClusterRecords,
    record: &SecretRecord,
) -> Verdict {
    for (machine, member) in world.machines.iter().zip(&world.members) {
        let state = machine.state();
        for key in state.secret_keys.iter().filter(|key| Some(key.reader) == member.id) {
            if machine.name == OUTSIDER {
                return Invariant::SecretsReachReaders.violated("the outsider had a key");
            }

            let is_evicted = document.raw()["members"][key.reader.to_string()]["evicted"] == true;
            if is_evicted
                && record.values.contains_key(&key.value)
                && !record.current_value_exposures().contains_key(&key.reader)
            {
                return Invariant::SecretsReachReaders.violated(format!(
                    "nothing says that the evicted {} knows the secret",
                    machine.name
                ));
            }
        }
    }
    Ok(())
}

/// Checks that exactly the selected members can read the secret, and that they read the same value.
pub fn check_secret(world: &mut World, document: &ClusterRecords) -> Verdict {
    let record = match secret(document) {
        Ok(Some(record)) => record,
        Ok(None) => return Ok(()),
        Err(error) => {
            return Invariant::SecretsReachReaders
                .violated(format!("the secret is unreadable: {error}"));
        }
    };
    check_former_readers(world, document, &record)?;
    let readers: BTreeSet<NodeId> =
        secret_keys(document).into_iter().map(|key| key.reader).collect();
    if let Some(evicted) =
        readers.iter().find(|id| document.raw()["members"][id.to_string()]["evicted"] == true)
    {
        return Invariant::SecretsReachReaders
            .violated(format!("the evicted {evicted} is still a reader"));
    }

    // The secret is lost if all of its readers are.
    let members = world.survivors();
    let has_reader = members.iter().any(|index| readers.contains(&world.id(*index)));

    let mut texts = BTreeSet::new();
    for index in members {
        // A recovery key stays on the machine that has created it, and decrypts every secret.
        let has_recovery_key = world.commands.iter().any(|command| {
            command.machine == index && command.operation == Operation::ReplaceRecoveryKey
        });

        world.start_command(index, Operation::Query(format!("secret get {SECRET}")));
        world.await_commands()?;

        let output = world
            .commands
            .last()
            .and_then(|command| command.output.clone())
            .filter(|output| output.is_success);

        // A rule may be removing this member as a surplus right now.
        if output.is_none() && world.has_rule() {
            world.wait(RETIREMENT_TIME)?;
            if !world.survivors().contains(&index) {
                continue;
            }
        }

        let name = &world.machines[index].name;
        let must_read = has_reader && name != OUTSIDER;
        let is_right = if output.is_some() { must_read || has_recovery_key } else { !must_read };
        if !is_right {
            return Invariant::SecretsReachReaders.violated(format!("{name} reads {output:?}"));
        }
        texts.extend(output.map(|output| output.stdout));
    }

    if texts.len() > 1 {
        return Invariant::SecretsReachReaders.violated(format!("the members read {texts:?}"));
    }
    Ok(())
}
