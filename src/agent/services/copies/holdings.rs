//! Records what would be lost with this member, so that the others still know it while it is unreachable:
//! the snapshots of removed apps, which have no coordinator, and the members that run inside its machine.

use raptor_api::volume_history::HistoryWriter;
use raptor_api::{AgentError, DocumentChange, WriteRequest};
use raptor_model::snapshot::StoreReport;
use raptor_model::volume_history::KeptSnapshots;
use raptor_model::{AppRecords, FieldPath, NodeId};
use raptor_planner::computers::GUESTS;
use raptor_store::document::MACHINES;
use serde_json::json;

use crate::AgentContext;
use crate::handle::Command;
use crate::services::data_guard::Holding;

/// Call this after the stores were published. After a failure, the next upkeep tries again.
pub(super) async fn record(agent: &AgentContext) {
    if let Err(error) = write_changes(agent).await {
        tracing::debug!(%error, "cannot record what this member holds");
    }
}

async fn write_changes(agent: &AgentContext) -> Result<(), AgentError> {
    let me = agent.me();
    let fleet = agent.handle().ask(Command::Fleet).await?;
    let has_guests = !fleet.computers.nested_in(me).is_empty();
    agent.data_guard().note_holding(Holding::Guests, has_guests).await;
    if fleet.members.get(&me).is_none_or(|member| member.role.is_worker()) {
        return Ok(());
    }

    let apps = agent.handle().ask(Command::AppsWithRemoved).await?;
    let mut changes = changed_snapshots(me, &apps, &agent.apps().copies.borrow().stores);
    if let Some((machine, guests)) = fleet.computers.unrecorded_guests(me, &fleet.machines) {
        let path = FieldPath::root().join(MACHINES).join(machine.to_string()).join(GUESTS);
        changes.push(DocumentChange::Set { path: path.to_string(), value: json!(guests) });
    }
    if changes.is_empty() {
        return Ok(());
    }

    let note = "record what this member holds".to_owned();
    agent.handle().ask(|reply| Command::Write(WriteRequest { note, changes }, reply)).await
}

fn changed_snapshots(me: NodeId, apps: &AppRecords, stores: &[StoreReport]) -> Vec<DocumentChange> {
    let mut changes = Vec::new();
    for (app, record) in apps {
        let recorded = record.data.kept_snapshots.get(&me);
        if (record.is_removed() || recorded.is_some())
            && let Some(kept) = kept_snapshots(app, stores)
            && kept != recorded.cloned().unwrap_or_default()
        {
            changes.push(HistoryWriter { app, record }.set_kept_snapshots(me, &kept));
        }
    }
    changes
}

/// Returns `None` if a store may only look empty, because its catalog cannot be read.
fn kept_snapshots(app: &str, stores: &[StoreReport]) -> Option<KeptSnapshots> {
    let mut kept = KeptSnapshots::default();
    for store in stores.iter().filter(|store| store.id.app == app) {
        if store.snapshots.is_empty() && store.notice.is_some() {
            return None;
        }
        for snapshot in &store.snapshots {
            kept.has_named |= !snapshot.kind.expires();
            kept.owners.insert(store.id.owner);
        }
    }
    Some(kept)
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn holder_clears_only_its_own_record_when_its_snapshots_are_gone() {
        let holder = key(1).node_id();
        let mut removed = AppRecord::default();
        removed.data.kept_snapshots.entry(holder).or_default().has_named = true;
        let apps = AppRecords::from([("shop".to_owned(), removed)]);

        assert!(matches!(
            changed_snapshots(holder, &apps, &[])[..],
            [DocumentChange::Unset { .. }]
        ));
        assert!(changed_snapshots(key(2).node_id(), &apps, &[]).is_empty());
    }
}
