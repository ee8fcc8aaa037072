//! Finds the volumes that an interrupted `service rm --volumes` has left.
//!
//! The members never delete these volumes by themselves. The removal may come from the other side
//! of a network partition, and a merge must not delete data. Instead, `status` names the volumes
//! until the user repeats the command.

use raptor_model::volume_history::PendingDeletion;
use raptor_model::{AppName, AppRecords, Name, NodeId, Problem};

use crate::problems::apps::AppCondition;
use crate::services::volumes::volumes_of;

/// Returns the volumes of the removed `app` that remain to be deleted. `apps` must include the
/// removed apps.
pub fn pending_deletions(apps: &AppRecords, app: &AppName) -> Vec<PendingDeletion> {
    let mut pending = Vec::new();
    for (name, record) in apps {
        // A new deploy of the app cancels the deletion.
        if name == app && record.is_removed() {
            pending.clone_from(&record.data.pending_deletions);
        }
    }

    // Another app may have adopted a volume since.
    for (other, record) in apps.iter().filter(|(other, _)| other != &app) {
        pending.retain(|deletion| {
            let is_owned = record.owners.get(deletion.name.as_str()) == Some(&deletion.node);
            let is_used = volumes_of(other, record).iter().any(|used| used.name == deletion.name);
            !is_owned && !is_used
        });
    }
    pending
}

/// Describes the pending deletions of all apps for `status`. `name_of` returns `None` for a former
/// member.
pub fn deletion_problems(
    apps: &AppRecords,
    name_of: impl Fn(NodeId) -> Option<Name>,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for app in apps.keys() {
        let mut volumes = Vec::new();
        for deletion in pending_deletions(apps, app) {
            volumes.extend(name_of(deletion.node).map(|member| (deletion.name.clone(), member)));
        }
        if !volumes.is_empty() {
            problems.push(AppCondition::DeletionPending { volumes: &volumes }.of(app));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use std::sync::Arc;

    use raptor_model::AppRecords;
    use raptor_model::identity::testing::key;

    use super::*;

    fn interrupted_removal() -> AppRecords {
        let deletion = PendingDeletion {
            name: "shop_db".to_owned(),
            node: key(1).node_id(),
            is_container: true,
        };
        let mut record = AppRecord::default();
        record.data.pending_deletions.push(deletion);
        [("shop".into(), record.into())].into()
    }

    fn problems(apps: &AppRecords) -> Vec<Problem> {
        deletion_problems(apps, |_| "web-1".parse().ok())
    }

    #[test]
    fn pending_deletion_is_reported_until_the_app_is_deployed_again() {
        let mut apps = interrupted_removal();
        assert!(problems(&apps)[0].message.contains("shop_db on web-1"));

        Arc::make_mut(apps.get_mut("shop").unwrap()).intent.desired = "a".into();
        assert!(problems(&apps).is_empty());
    }

    #[test]
    fn pending_deletion_spares_a_volume_that_another_app_has_adopted() {
        let mut apps = interrupted_removal();
        let volumes = [("shop_db".into(), key(1).node_id())].into();
        apps.insert("store".into(), AppRecord { owners: volumes, ..AppRecord::default() }.into());

        assert!(problems(&apps).is_empty());
    }
}
