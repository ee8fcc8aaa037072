//! The change of the document that starts a deploy.

use raptor_api::DocumentChange;
use raptor_model::service::Replicas;
use raptor_model::{AppRecord, AppRecords, AppSpec, Attempt, Deploy, FieldPath, NodeId, Revision};
use raptor_store::document::APPS;
use raptor_sys::clock::wall_clock;
use serde_json::{Value, json};

/// The apps in `document`. Leaves out those that cannot be read.
pub fn records(document: &Value) -> AppRecords {
    let apps = document.get(APPS).and_then(Value::as_object);
    let record = |(name, value): (&String, &Value)| {
        let record: AppRecord = serde_json::from_value(value.clone()).ok()?;
        (!record.desired.is_empty()).then(|| (name.clone(), record))
    };
    apps.into_iter().flatten().filter_map(record).collect()
}

/// The path of a part of an app's record.
pub fn app_path(app: &str, keys: &[&str]) -> String {
    let root = FieldPath::root().join(APPS).join(app);
    keys.iter().fold(root, |path, key| path.join(*key)).to_string()
}

/// Who is deploying, as `USER@COMPUTER`.
pub fn person() -> String {
    let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
    let user = user.unwrap_or_else(|_| "somebody".to_owned());
    let computer = rustix::system::uname();
    format!("{user}@{}", computer.nodename().to_string_lossy())
}

/// The name of another attempt: the revision, or `REVISION.N` if it has failed before.
pub fn attempt_name(record: Option<&AppRecord>, revision: &Revision) -> Attempt {
    let has_failed = |name: &Attempt| record.is_some_and(|record| record.failed.contains_key(name));
    let mut names = (1..=1_000).map(|number| Attempt::new(revision, number));
    names.find(|name| !has_failed(name)).unwrap_or_else(|| Attempt::new(revision, 1))
}

/// The changes that make `spec` the desired revision, and the name of the attempt. `node` runs a new app.
pub fn deploy_changes(
    record: Option<&AppRecord>,
    spec: &AppSpec,
    node: NodeId,
) -> (Attempt, Vec<DocumentChange>) {
    let (app, revision) = (spec.name.as_str(), spec.revision());
    let attempt = attempt_name(record, &revision);
    let set =
        |keys: &[&str], value: Value| DocumentChange::Set { path: app_path(app, keys), value };
    let deploy = Deploy { by: person(), at: wall_clock() };
    let mut changes = vec![
        set(&["revisions", &revision], json!(spec.to_canonical_json())),
        set(&["deploys", &attempt], json!(deploy)),
        set(&["desired"], json!(attempt)),
    ];
    if record.is_none_or(|record| record.node != Some(node)) {
        changes.push(set(&["node"], json!(node)));
    }
    // A number in the file counts more than one that was set by hand before.
    let scaled = record.into_iter().flat_map(|record| record.scale.keys());
    let in_file = scaled.filter(|name| {
        spec.services.get(*name).is_none_or(|service| service.replicas != Replicas::Unset)
    });
    changes.extend(
        in_file.map(|name| DocumentChange::Unset { path: app_path(app, &["scale", name]) }),
    );
    (attempt, changes)
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn failed_revision_gets_another_attempt() {
        let mut record = AppRecord::default();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a");
        record.failed = [("a".into(), String::new()), ("a.2".into(), String::new())].into();
        assert_eq!(attempt_name(Some(&record), &"a".into()).as_str(), "a.3");
        assert_eq!(attempt_name(None, &"a".into()).as_str(), "a");
    }

    #[test]
    fn number_in_the_file_replaces_the_one_set_by_hand() {
        let mut spec = AppSpec { name: "shop".to_owned(), ..AppSpec::default() };
        spec.services.insert("web".to_owned(), raptor_model::ServiceSpec::default());
        let node = key(1).node_id();
        let scale = [("web".to_owned(), 3)].into();
        let record = AppRecord { node: Some(node), scale, ..AppRecord::default() };
        let unset = |spec: &AppSpec| {
            let (_, changes) = deploy_changes(Some(&record), spec, node);
            changes.iter().any(|change| matches!(change, DocumentChange::Unset { .. }))
        };
        assert!(!unset(&spec));
        spec.services.get_mut("web").unwrap().replicas = Replicas::Count(2);
        assert!(unset(&spec));
    }
}
