//! Keeps leases alive while a cluster with member state 1 or 2 is upgraded. Its agents call the
//! repository of a lease `store`, and an owner that they cannot understand would kill its tasks.

use raptor_model::snapshot::RepositoryId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
struct BothNames {
    repository: Option<RepositoryId>,
    store: Option<RepositoryId>,
}

pub(crate) fn serialize<S: Serializer>(
    id: &RepositoryId,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    BothNames { repository: Some(id.clone()), store: Some(id.clone()) }.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<RepositoryId, D::Error> {
    let BothNames { repository, store } = BothNames::deserialize(deserializer)?;
    repository.or(store).ok_or_else(|| D::Error::missing_field("repository"))
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use serde_json::json;

    use super::*;
    use crate::snapshots::RequestLease;

    #[test]
    fn lease_request_is_understood_by_agents_of_all_member_states() {
        let id = json!(RepositoryId { app: "shop".into(), owner: key(1).node_id() });
        let terms = json!({
            "grantors": [key(2).node_id(), key(3).node_id()],
            "failover_ms": 20_000,
            "tenure": {"app_created_at": "2030-01-01T00:00:00Z", "losses": 0},
        });
        for name in ["store", "repository"] {
            let sent = json!({name: id, "lease": {"serial": 1, "terms": terms}, "action": "renew"});
            let request: RequestLease = serde_json::from_value(sent).unwrap();

            let written = json!(request);
            assert_eq!((&written["store"], &written["repository"]), (&id, &id));
        }
    }
}
