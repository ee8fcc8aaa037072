//! The app of the current folder, and which of its services are deployed.

use std::collections::BTreeMap;

use raptor_api::deploy::running_spec;
use raptor_compose::{Request, find_app};
use raptor_model::service::Replicas;
use raptor_model::{AppRecord, AppSpec};

use crate::apps::deploy::Project;

/// The person's environment variables.
pub fn variables() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// The app that `raptor deploy` would deploy here.
pub(crate) fn current_app() -> Option<String> {
    let folder = std::fs::canonicalize(".").ok()?.to_string_lossy().into_owned();
    find_app(&Request { folder, variables: variables(), ..Request::default() }, &Project)
}

/// A service that has no replicas, as after `service run`, does not count.
pub fn is_deployed(record: Option<&AppRecord>, service: &str) -> bool {
    let Some(record) = record else { return false };
    let spec = running_spec(record).and_then(|spec| spec.services.get(service));
    spec.is_some_and(|it| {
        it.replicas != Replicas::Count(0) || record.intent.scale.contains_key(service)
    })
}

/// The services in `only`, and those that they need and that are not deployed.
pub fn with_dependencies(
    record: Option<&AppRecord>,
    app: &AppSpec,
    only: &[String],
) -> Vec<String> {
    let (mut chosen, mut open) = (only.to_vec(), only.to_vec());
    while let Some(name) = open.pop() {
        for other in app.services.get(&name).into_iter().flat_map(|it| it.depends_on.keys()) {
            if !chosen.contains(other) && !is_deployed(record, other) {
                chosen.push(other.clone());
                open.push(other.clone());
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use raptor_model::AppIntent;
    use serde_json::json;

    use super::*;

    #[test]
    fn dependencies_are_chosen_unless_they_run() {
        let app = |services| serde_json::from_value::<AppSpec>(json!({"services": services}));
        let file = app(json!({
            "web": {"depends_on": {"api": {}, "cache": {}}},
            "api": {"depends_on": {"db": {}}},
            "cache": {}, "db": {}, "mail": {},
        }));
        let (file, web) = (file.unwrap(), ["web".to_owned()]);
        assert_eq!(with_dependencies(None, &file, &web), ["web", "api", "cache", "db"]);
        let running = app(json!({"api": {}, "cache": {"replicas": {"count": 0}}})).unwrap();
        let revisions = [("a".into(), running.to_canonical_json().into())].into();
        let mut record = AppRecord {
            intent: AppIntent { desired: "a".into(), revisions, ..AppIntent::default() },
            ..AppRecord::default()
        };
        assert_eq!(with_dependencies(Some(&record), &file, &web), ["web", "cache"]);
        record.intent.scale.insert("cache".to_owned(), 2);
        assert_eq!(with_dependencies(Some(&record), &file, &web), ["web"]);
    }
}
