//! Runs hooks for machines that a person added. They run here, where the command was given.

use raptor_agent::exec::{HookOutcome, hooks};
use raptor_machines::config::Home;
use raptor_machines::executor::MachineOutcome;
use raptor_model::{HookEvent, Hooks, MachineRecord, MachineRecords, Member, Name};
use serde_json::json;

use crate::cli::global_options::GlobalOptions;

/// Runs the hooks for every machine that was created or added. `members` are the members afterwards.
/// Reports hooks that fail.
pub(super) async fn run_hooks(
    globals: &GlobalOptions,
    all: &Hooks,
    records: &MachineRecords,
    outcomes: &[MachineOutcome],
    members: Option<&[Member]>,
) {
    let home = Home::new(&globals.home);
    for outcome in outcomes.iter().filter(|outcome| outcome.failure.is_none()) {
        let made =
            outcome.request_id.and_then(|request_id| Some((request_id, records.get(&request_id)?)));
        let machine =
            made.map(|(request_id, record)| hooks::machine(request_id, &as_it_is(record, outcome)));
        for event in
            [HookEvent::AfterStartInstance, HookEvent::AfterSlave, HookEvent::AfterAssimilate]
        {
            let happened = match event {
                HookEvent::AfterStartInstance => !outcome.is_adopted,
                HookEvent::AfterAssimilate => outcome.node.is_some(),
                _ => true,
            };
            if !happened {
                continue;
            }
            // This computer is not a member.
            let payload =
                json!({"event": event, "node": null, "machine": machine, "members": members});
            for run in hooks::run_all(all, event, &payload, &home).await {
                if let HookOutcome::Failed { why } = run.outcome {
                    globals.note(&format!("hook {}: {why}", run.hook));
                }
            }
        }
    }
}

/// The record with the result: the machine's name in the cluster, its key and its endpoint.
fn as_it_is(record: &MachineRecord, outcome: &MachineOutcome) -> MachineRecord {
    let name = outcome.machine.parse::<Name>().unwrap_or_else(|_| record.name.clone());
    let (node, access) = (outcome.node, outcome.access.clone());
    MachineRecord { name, access, node, ..record.clone() }
}
