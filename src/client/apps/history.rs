//! The revisions that an app keeps, and the result of each attempt to deploy them.

use std::collections::BTreeMap;

use raptor_api::ApiClient;
use raptor_model::service::Runtime;
use raptor_model::{AppName, AppRecord, AppSpec, Attempt, Revision, ServiceName, Timestamp};
use raptor_planner::services::{ChangeKind, ServiceChange, changes};
use serde::Serialize;

use crate::apps::rollback::default_rollback_target;
use crate::error::CommandError;

/// One attempt to deploy a revision of an app.
#[derive(Debug, Serialize)]
pub struct HistoryRow {
    /// The name of the attempt, which tells repeated deploys of one revision apart.
    pub attempt: Attempt,
    /// The id of the deployed revision.
    pub revision: String,
    /// When the deploy was requested.
    pub at: Timestamp,
    /// The operator who requested the deploy.
    pub by: String,
    /// One of `failed`, `repeated`, `running`, `deploying`, `previous` and `earlier`.
    pub state: &'static str,
    /// The reason why the attempt failed, if it did.
    pub error: Option<String>,
    /// The differences from the revision that this deploy replaced. Empty if either revision has
    /// been pruned.
    pub changes: Vec<ServiceChange>,
    /// The image of each service that runs in a container, keyed by service name. Empty if the
    /// revision has been pruned.
    pub images: BTreeMap<ServiceName, String>,
}

/// The deploy history of an app.
#[derive(Debug, Serialize)]
pub struct AppHistory {
    /// The recorded deploy attempts, oldest first.
    pub deploys: Vec<HistoryRow>,
    /// The revision to which `raptor service rollback` returns, if there is one.
    pub rollback_target: Option<Revision>,
}

/// Returns the deploys of `app`.
///
/// # Errors
///
/// Fails if the member does not respond.
pub async fn history(client: &ApiClient, app: &AppName) -> Result<AppHistory, CommandError> {
    let record = client.app_sections().await?.deployed_app(app).unwrap_or_default();
    Ok(AppHistory {
        deploys: rows(&record),
        rollback_target: default_rollback_target(&record).cloned(),
    })
}

fn images(spec: &AppSpec) -> BTreeMap<ServiceName, String> {
    let mut images = BTreeMap::new();
    for (name, service) in &spec.services {
        if let Runtime::Docker { image, .. } = &service.runtime {
            images.insert(name.clone(), image.clone());
        }
    }
    images
}

/// Returns one row for each deploy attempt in `record`, oldest first.
fn rows(record: &AppRecord) -> Vec<HistoryRow> {
    let mut deploys: Vec<_> = record.intent.deploys.iter().collect();
    deploys.sort_by_key(|(_, deploy)| deploy.at);

    let mut rows = Vec::new();
    let mut before = None;
    for &(attempt, deploy) in &deploys {
        let revision = attempt.revision();
        let error = record.failed.get(attempt).map(ToString::to_string);
        // A revision that has become ready forgets why its earlier attempts failed.
        let is_repeated = deploys.iter().any(|(other, later)| {
            other.revision() == revision
                && later.at > deploy.at
                && !record.failed.contains_key(*other)
        });
        let state = match Some(revision) {
            _ if error.is_some() => "failed",
            _ if is_repeated => "repeated",
            good if good == record.last_good.as_ref() => "running",
            _ if *attempt == record.intent.desired => "deploying",
            good if good == record.previous_good.as_ref() => "previous",
            _ => "earlier",
        };

        let spec = record.spec(revision);
        let mut changes = match &deploy.replaces {
            Some(old) => record.spec(old).zip(spec).map(|(old, new)| changes(Some(old), new)),
            // The first deploy, or one of an earlier version of raptor.
            None => spec.map(|spec| changes(before, spec)),
        }
        .unwrap_or_default();
        changes.retain(|change| change.change != ChangeKind::Keep);
        if error.is_none() && !is_repeated {
            before = spec;
        }

        rows.push(HistoryRow {
            attempt: attempt.clone(),
            revision: revision.to_string(),
            at: deploy.at,
            by: deploy.by.clone(),
            state,
            error,
            changes,
            images: spec.map_or_default(images),
        });
    }
    rows
}

#[cfg(test)]
mod tests {
    use raptor_model::AppIntent;
    use raptor_model::{AppSpec, DeployRecord, ServiceSpec};

    use super::*;

    fn add(record: &mut AppRecord, millis: u64, attempt: &str, replaces: Option<&str>) {
        let attempt = Attempt::from(attempt);
        let revision = attempt.revision().clone();
        let environment = [(revision.to_string(), String::new())].into();
        let services = [("web".into(), ServiceSpec { environment, ..Default::default() })];
        let spec = AppSpec { services: services.into(), ..AppSpec::default() };
        record.intent.revisions.insert(revision, spec.to_canonical_json().into());
        let at = Timestamp::from_millis(millis);
        let replaces = replaces.map(Into::into);
        record
            .intent
            .deploys
            .insert(attempt, DeployRecord::new("ann@home".to_owned(), at, replaces));
    }

    #[test]
    fn changes_are_against_what_was_replaced_also_after_a_rollback() {
        let mut record = AppRecord::default();
        let deploys = [("a", "gone"), ("b", "a"), ("c", "b"), ("b", "c")];
        for (millis, (attempt, replaces)) in (1..).zip(deploys) {
            add(&mut record, millis, attempt, Some(replaces));
        }
        let rows = rows(&record);
        assert!(rows[0].changes.is_empty());
        assert_eq!(rows[1].revision, "c");
        assert_eq!(rows[1].changes[0].details, ["environment b c"]);
        assert_eq!(rows[2].changes[0].details, ["environment b c"]);
    }

    #[test]
    fn each_attempt_has_its_state_and_its_changes_against_what_ran() {
        let mut record = AppRecord {
            intent: AppIntent { desired: "e".into(), ..AppIntent::default() },
            last_good: Some("d".into()),
            previous_good: Some("b".into()),
            failed: [("c".into(), raptor_model::AttemptFailure::default())].into(),
            ..AppRecord::default()
        };
        for (millis, attempt) in (1..).zip(["z", "b", "c", "d", "d.2", "e"]) {
            add(&mut record, millis, attempt, None);
        }
        let rows = rows(&record);
        let states: Vec<&str> = rows.iter().map(|row| row.state).collect();
        assert_eq!(states, ["earlier", "previous", "failed", "repeated", "running", "deploying"]);
        assert_eq!(rows[4].changes[0].details, ["environment b d"]);
    }
}
