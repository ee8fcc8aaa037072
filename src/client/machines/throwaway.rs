//! Tracks whether a cluster is a throwaway: it has only ever had machines with a lifetime, and has
//! made no backup. The recovery key of such a cluster is useless once the cluster is gone, and is
//! deleted with it.
//!
//! The throwaway mark is in the document, so that a backup on any member removes it. Without the
//! mark, the key is kept.

use raptor_api::{ApiClient, WriteRequest};
use raptor_machines::config::Home;
use raptor_model::{ClusterId, ClusterRecords, MachineRecord};
use raptor_planner::fields;
use raptor_planner::machines::ClusterState;

use crate::error::CommandError;
use crate::session::Session;

/// Returns whether the cluster has the throwaway mark, no backups or backup targets, and only
/// machines that expire.
pub(crate) fn is_throwaway(document: &ClusterRecords, world: &ClusterState) -> bool {
    let expires = |record: &MachineRecord| record.lifecycle.expires_at.is_some();
    let has_record = |node| world.machines.values().any(|record| record.node == Some(node));
    let targets = document.config()["backup"]["targets"].as_object();
    fields::throwaway_cluster_flag().exists(document)
        && fields::last_backups().keys(document).is_empty()
        && targets.is_none_or(serde_json::Map::is_empty)
        && world.machines.values().all(expires)
        && world.members.keys().copied().all(has_record)
}

/// Removes the throwaway mark, so that the recovery key outlives the cluster. Call this before
/// creating anything that needs the key.
pub(crate) async fn remove_throwaway_mark(
    session: &Session,
    client: &ApiClient,
    document: &ClusterRecords,
    cluster: ClusterId,
) -> Result<(), CommandError> {
    if fields::throwaway_cluster_flag().exists(document) {
        let changes = vec![fields::throwaway_cluster_flag().unset()];
        client
            .write_document(&WriteRequest { note: "keep the recovery key".to_owned(), changes })
            .await?;
        print_recovery_key_path(session, cluster);
    }
    Ok(())
}

/// Tells the user where the cluster's recovery key is, if this home directory has it.
pub(crate) fn print_recovery_key_path(session: &Session, cluster: ClusterId) {
    let path = Home::new(&session.home).recovery_key_file(cluster);
    if path.exists() {
        let path = path.display();
        session.note(&format!(
            "the recovery key is {path}: keep a private copy outside this computer"
        ));
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::RequestId;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn key_stays_after_any_sign_of_a_backup_or_a_lasting_machine() {
        let world = |expires_at: Value| {
            let record = json!({
                "name": "a", "compute_type": "local", "server_type": "headless",
                "created_at": "2026-11-21T07:30:00Z", "expires_at": expires_at,
            });
            let machine: (_, MachineRecord) =
                (RequestId::from_bytes([1; 10]), serde_json::from_value(record).unwrap());
            ClusterState { machines: [machine].into(), ..ClusterState::default() }
        };
        let brief = world(json!("2026-11-21T08:30:00Z"));
        assert!(is_throwaway(&json!({"throwaway": true}).into(), &brief));
        assert!(!is_throwaway(&json!({"throwaway": true}).into(), &world(Value::Null)));
        for document in [
            json!({}),
            json!({"throwaway": true, "backups": {"nas": {}}}),
            json!({"throwaway": true, "config": {"backup": {"targets": {"nas": {}}}}}),
        ] {
            assert!(!is_throwaway(&document.clone().into(), &brief), "{document}");
        }
    }
}
