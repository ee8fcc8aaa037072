//! Finds the app of the current directory, and determines which of its services are deployed.

use std::collections::BTreeMap;

use raptor_compose::{ReadRequest, find_app_name};
use raptor_model::service::Replicas;
use raptor_model::{AppRecord, AppSpec, ServiceName};
use raptor_planner::services::deploy::running_spec;

use crate::apps::project_files::LocalProjectFiles;

/// Returns the environment variables of this process, skipping those that are not valid UTF-8.
pub fn environment_variables() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the name of the app that `raptor deploy` would deploy from the current directory, if
/// there is one.
pub(crate) fn current_app() -> Option<String> {
    let directory = std::fs::canonicalize(".").ok()?.to_string_lossy().into_owned();
    find_app_name(
        &ReadRequest { directory, variables: environment_variables(), ..ReadRequest::default() },
        &LocalProjectFiles,
    )
}

/// Returns whether `service` is part of the app's running revision. A service that was deployed
/// with zero replicas and never scaled, as after `service run`, does not count.
pub fn is_deployed(record: Option<&AppRecord>, service: &ServiceName) -> bool {
    let Some(record) = record else { return false };
    let spec = running_spec(record).and_then(|spec| spec.services.get(service));
    spec.is_some_and(|spec| {
        spec.replicas != Replicas::Count(0) || record.scale.contains_key(service)
    })
}

/// Returns the services in `only`, plus their transitive dependencies that are not deployed yet.
pub(crate) fn with_dependencies(
    record: Option<&AppRecord>,
    app: &AppSpec,
    only: &[ServiceName],
) -> Vec<ServiceName> {
    let mut chosen = only.to_vec();
    let mut pending = only.to_vec();
    while let Some(name) = pending.pop() {
        for dependency in
            app.services.get(&name).into_iter().flat_map(|service| service.depends_on.keys())
        {
            if !chosen.contains(dependency) && !is_deployed(record, dependency) {
                chosen.push(dependency.clone());
                pending.push(dependency.clone());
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
        let file = file.unwrap();
        let web = ["web".into()];
        assert_eq!(with_dependencies(None, &file, &web), ["web", "api", "cache", "db"]);
        let running = app(json!({"api": {}, "cache": {"replicas": {"count": 0}}})).unwrap();
        let revisions = [("a".into(), running.to_canonical_json().into())].into();
        let mut record = AppRecord {
            intent: AppIntent { desired: "a".into(), revisions, ..AppIntent::default() },
            ..AppRecord::default()
        };
        assert_eq!(with_dependencies(Some(&record), &file, &web), ["web", "cache"]);
        record.scale.insert("cache".into(), 2);
        assert_eq!(with_dependencies(Some(&record), &file, &web), ["web"]);
    }
}
