//! What a deploy writes into the document, and how the state of an app says that it has ended. No I/O.

use raptor_model::gateway::ListenerError;
use raptor_model::service::Replicas;
use raptor_model::snapshot::Generation;
use raptor_model::{
    AppRecord, AppRecords, AppSpec, Attempt, Deploy, FieldPath, MachineRecords, NodeId, RequestId,
    Revision, Timestamp,
};
use raptor_planner::services::survey::DataPlan;
use raptor_store::document::{APPS, MACHINES};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{AppState, AppStatus, DocumentChange, UnpublishedPort};

/// The apps in `document`. Leaves out those that cannot be read.
pub fn records(document: &Value) -> AppRecords {
    let apps = document.get(APPS).and_then(Value::as_object);
    let record = |(name, value): (&String, &Value)| {
        let record = AppRecord::read(&value.to_string());
        (value.is_object() && !record.desired.is_empty()).then(|| (name.clone(), record))
    };
    apps.into_iter().flatten().filter_map(record).collect()
}

/// The path of a part of an app's record.
pub fn app_path(app: &str, keys: &[&str]) -> String {
    let root = FieldPath::root().join(APPS).join(app);
    keys.iter().fold(root, |path, key| path.join(*key)).to_string()
}

/// The name of another attempt: the revision, or `REVISION.N` if it has failed before.
pub fn attempt_name(record: Option<&AppRecord>, revision: &Revision) -> Attempt {
    let has_failed = |name: &Attempt| record.is_some_and(|record| record.failed.contains_key(name));
    let mut names = (1..=1_000).map(|number| Attempt::new(revision, number));
    names.find(|name| !has_failed(name)).unwrap_or_else(|| Attempt::new(revision, 1))
}

/// The changes that make `attempt` the desired one. Its revision is in the document already.
pub fn desire(app: &str, attempt: &Attempt, deploy: &Deploy) -> [DocumentChange; 2] {
    // Objects are merged, so a revision that runs already keeps the one that it has replaced.
    let replaces = deploy.replaces.clone().filter(|old| old != attempt.revision());
    let deploy = Deploy { replaces, ..deploy.clone() };
    [set(app, &["deploys", attempt], json!(deploy)), set(app, &["desired"], json!(attempt))]
}

/// The changes that make `spec` the desired revision, and the name of the attempt. `node` runs a new app.
pub fn deploy_changes(
    record: Option<&AppRecord>,
    spec: &AppSpec,
    node: NodeId,
    deploy: &Deploy,
) -> (Attempt, Vec<DocumentChange>) {
    let (app, revision) = (spec.name.as_str(), spec.revision());
    let attempt = attempt_name(record, &revision);
    let mut changes = vec![set(app, &["revisions", &revision], json!(spec.to_canonical_json()))];
    changes.extend(desire(app, &attempt, deploy));
    if record.is_none_or(|record| record.node != Some(node)) {
        changes.push(set(app, &["node"], json!(node)));
    }
    if record.is_none() {
        changes.push(set(app, &["created_at"], json!(deploy.at)));
    }
    if record.is_some_and(|record| !record.moved.is_empty() && record.desired != attempt) {
        changes.push(DocumentChange::Unset { path: app_path(app, &["moved"]) });
    }
    // A number in the file counts more than one that was set by hand before.
    for name in record.into_iter().flat_map(|record| record.scale.keys()) {
        if spec.services.get(name).is_none_or(|service| service.replicas != Replicas::Unset) {
            changes.push(DocumentChange::Unset { path: app_path(app, &["scale", name]) });
        }
    }
    (attempt, changes)
}

/// The change that sets a part of an app's record.
pub fn set(app: &str, keys: &[&str], value: Value) -> DocumentChange {
    DocumentChange::Set { path: app_path(app, keys), value }
}

/// The changes that give the data `key` to `owner`, which begins with [`Generation::content`]. A change of
/// owner is a new generation.
pub fn set_owner(
    (app, record): (&str, &AppRecord),
    key: &str,
    owner: NodeId,
    content: &str,
) -> Vec<DocumentChange> {
    if record.volumes.get(key) == Some(&owner) {
        return Vec::new();
    }
    add_generation((app, record), key, owner, Handover { content, ..Handover::default() })
}

/// The fields of a [`Generation`] that say what its owner begins with.
#[derive(Debug, Clone, Copy, Default)]
pub struct Handover<'a> {
    pub content: &'a str,
    pub is_move: bool,
    pub gap: Option<(Timestamp, Timestamp)>,
}

/// Like [`set_owner`], but with a generation even if `owner` has the data already.
pub fn add_generation(
    (app, record): (&str, &AppRecord),
    key: &str,
    owner: NodeId,
    Handover { content, is_move, gap }: Handover<'_>,
) -> Vec<DocumentChange> {
    let mut changes = vec![set(app, &["volumes", key], json!(owner))];
    let generation = record.generation(key);
    if let Some(previous_owner) = record.volumes.get(key).copied().or(generation.map(|it| it.owner))
    {
        // A person's word that the owner goes on beats a failover of which this member has not heard.
        let step = if record.volumes.get(key) == Some(&owner) { 2 } else { 1 };
        let epoch = generation.map_or(0, |it| it.epoch).saturating_add(step);
        let new =
            Generation { epoch, owner, previous_owner, content: content.to_owned(), is_move, gap };
        changes.push(set(
            app,
            &["generations", key, &format!("{epoch}-{}", owner.short())],
            json!(new),
        ));
    }
    changes
}

/// The change that keeps rules from removing a machine with data that no app uses. None for a member without
/// a machine's record: no rule removes that.
pub fn leave_data(
    machines: &MachineRecords,
    node: NodeId,
    name: &str,
    app: &str,
) -> Option<DocumentChange> {
    let (request_id, _) = machines.iter().find(|(_, machine)| machine.node == Some(node))?;
    Some(DocumentChange::Set { path: left_data_path(*request_id, name), value: json!(app) })
}

pub fn left_data_path(machine: RequestId, name: &str) -> String {
    let machine = FieldPath::root().join(MACHINES).join(machine.to_string());
    machine.join("left_data").join(name).to_string()
}

/// The revision that runs now.
pub fn running_spec(record: &AppRecord) -> Option<&AppSpec> {
    record.spec(record.last_good.as_ref().unwrap_or(record.desired.revision()))
}

/// The app if only the services in `only` are taken from `new`; all are if it is empty. The error is a name
/// that `new` lacks.
pub fn choose_services<'n>(
    old: Option<&AppSpec>,
    new: &AppSpec,
    only: &'n [String],
) -> Result<AppSpec, &'n str> {
    if only.is_empty() {
        return Ok(new.clone());
    }
    let mut spec =
        old.cloned().unwrap_or_else(|| AppSpec { name: new.name.clone(), ..AppSpec::default() });
    for name in only {
        let service = new.services.get(name).ok_or(name.as_str())?;
        spec.services.insert(name.clone(), service.clone());
    }
    spec.volumes.extend(new.volumes.clone());
    spec.copy_policies.retain(|key, _| !key.is_empty() && !new.volumes.contains_key(key));
    spec.copy_policies.extend(new.copy_policies.clone());
    spec.networks.extend(new.networks.clone());
    Ok(spec)
}

/// The changes that bring what the survey has found into the app's record.
pub fn data_changes(app: &str, record: Option<&AppRecord>, plan: &DataPlan) -> Vec<DocumentChange> {
    let new = AppRecord::default();
    let (record, mut changes) = (record.unwrap_or(&new), Vec::new());
    for (key, node) in &plan.volumes {
        changes.extend(set_owner((app, record), key, *node, ""));
    }
    for (path, state) in &plan.host_paths {
        if record.host_paths.get(path).cloned().unwrap_or_default() != *state {
            // Objects are merged, so a default value must be written, too.
            let value = json!({"lacking": state.lacking, "is_new": state.is_new});
            changes.push(set(app, &["host_paths", path], value));
        }
    }
    for (name, volume) in &plan.unnamed_volumes {
        // Compose may have made another one since the attempt before.
        for (old, _) in
            record.unnamed_volumes.iter().filter(|(old, it)| *old != name && *it == volume)
        {
            for section in ["unnamed_volumes", "volumes"] {
                changes.push(DocumentChange::Unset { path: app_path(app, &[section, old]) });
            }
        }
        changes.push(set(app, &["unnamed_volumes", name], json!(volume)));
    }
    changes.extend(plan.takeover.iter().map(|takeover| set(app, &["takeover"], json!(takeover))));
    changes
}

/// How a deploy ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DeployResult {
    /// All tasks are ready.
    Deployed,
    /// They were before.
    AlreadyDeployed,
    /// The new revision did not become ready; the old one runs.
    RolledBack,
    /// The first revision did not become ready.
    NotReady,
    /// The app is as it was, and a job that was named has not succeeded.
    JobFailed,
    /// All tasks are ready, but a port is open on no member.
    PortTaken,
    /// Somebody deployed something else meanwhile.
    Superseded,
    /// Nobody waited for it.
    Started,
}

impl DeployResult {
    /// True if the coordinator gave the revision up. It has written that to the journal.
    pub fn is_given_up(self) -> bool {
        matches!(self, Self::NotReady | Self::RolledBack)
    }
}

impl DeployResult {
    pub fn is_success(self) -> bool {
        matches!(self, Self::Deployed | Self::AlreadyDeployed | Self::Started)
    }
}

#[derive(Debug, Clone)]
pub struct DeployOutcome {
    pub result: DeployResult,
    /// The app's last state.
    pub status: Option<AppStatus>,
    /// Why it is not ready.
    pub error: Option<String>,
}

impl DeployOutcome {
    /// How `attempt` has ended; none while it goes on.
    pub fn of(status: Option<&AppStatus>, attempt: &Attempt) -> Option<Self> {
        let Some(status) = status.filter(|status| status.state != AppState::Removing) else {
            let error = Some("the app was removed meanwhile".to_owned());
            return Some(Self { result: DeployResult::Superseded, status: None, error });
        };
        if status.desired != *attempt {
            let by = status.by.as_deref().unwrap_or("somebody");
            let error = Some(format!("superseded by {} of {by}", status.desired.revision()));
            return Some(Self {
                result: DeployResult::Superseded,
                status: Some(status.clone()),
                error,
            });
        }
        let mut ports = status.services.iter().flat_map(|service| &service.unpublished);
        let result = match status.state {
            AppState::Ready | AppState::Degraded if ports.any(|port| port.awaits_old_task) => {
                return None;
            }
            AppState::Ready => DeployResult::Deployed,
            // A service that the deploy did not change fails as before.
            AppState::Degraded if status.is_settled => DeployResult::Deployed,
            AppState::RolledBack => DeployResult::RolledBack,
            AppState::Failed => DeployResult::NotReady,
            _ => return None,
        };
        Some(Self { result, status: Some(status.clone()), error: status.error.clone() })
    }

    /// Turns a success into a failure if a port is open on no member, or if a program has it that need not be
    /// root's: any user of that member could answer the app's visitors.
    pub fn checking_ports(self) -> Self {
        let mut services = self.status.iter().flat_map(|status| &status.services);
        let is_foreign =
            |it: &UnpublishedPort| matches!(it.cause, ListenerError::Taken { port: 1024.., .. });
        match services.find(|service| {
            service.unpublished.iter().any(|port| service.published.is_empty() || is_foreign(port))
        }) {
            Some(closed) if self.error.is_none() => {
                let causes: Vec<&str> = closed.unpublished.iter().map(|it| &*it.message).collect();
                let error = Some(format!("{}: {}", closed.service, causes.join("; ")));
                Self { result: DeployResult::PortTaken, error, ..self }
            }
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;

    use super::*;

    #[test]
    fn services_that_are_not_chosen_stay_as_they_are() {
        let app = |count| {
            let service = raptor_model::ServiceSpec {
                replicas: Replicas::Count(count),
                ..Default::default()
            };
            let services = ["web", "db"].map(|name| (name.to_owned(), service.clone()));
            AppSpec { services: services.into(), ..AppSpec::default() }
        };
        let chosen = choose_services(Some(&app(1)), &app(2), &["web".to_owned()]).unwrap();
        assert_eq!(chosen.services["web"].replicas, Replicas::Count(2));
        assert_eq!(chosen.services["db"].replicas, Replicas::Count(1));
        assert_eq!(choose_services(None, &app(2), &["wbe".to_owned()]).err(), Some("wbe"));
    }

    #[test]
    fn owner_that_a_person_lets_go_on_beats_a_failover_at_the_same_time() {
        let [owner, standby] = [1, 2].map(|number| key(number).node_id());
        let record =
            AppRecord { volumes: [("db".to_owned(), owner)].into(), ..AppRecord::default() };
        let epoch =
            |node| match add_generation(("shop", &record), "db", node, Handover::default()).pop() {
                Some(DocumentChange::Set { value, .. }) => value["epoch"].as_u64(),
                _ => None,
            };
        assert_eq!([owner, standby].map(epoch), [Some(2), Some(1)]);
    }

    #[test]
    fn only_what_differs_from_the_record_is_written() {
        let path = |is_new| {
            let state = raptor_model::HostPathRecord { is_new, ..Default::default() };
            [("/srv/a.b".to_owned(), state)].into()
        };
        let record = AppRecord { host_paths: path(true), ..AppRecord::default() };
        let plan = |is_new| DataPlan { host_paths: path(is_new), ..DataPlan::default() };
        assert_eq!(data_changes("shop", Some(&record), &plan(true)), []);
        let cleared =
            set("shop", &["host_paths", "/srv/a.b"], json!({"lacking": [], "is_new": false}));
        assert_eq!(data_changes("shop", Some(&record), &plan(false)), [cleared]);
    }

    #[test]
    fn deploy_waits_for_old_tasks_only_while_they_may_have_its_port() {
        for (awaits, desired, expected) in [
            (true, "b", None),
            (true, "c", Some(DeployResult::Superseded)),
            (false, "b", Some(DeployResult::PortTaken)),
        ] {
            let port =
                json!({"message": "", "cause": {"taken": {"port": 80}}, "awaits_old_task": awaits});
            let service = json!({
                "service": "web", "ready": 1, "replicas": 1, "kind": "free", "published": [], "note": "",
                "unpublished": [port], "tasks": [],
            });
            let status = json!({
                "app": "shop", "revision": "b", "desired": desired, "state": "ready", "nodes": [],
                "log": [], "services": [service],
            });
            let status = serde_json::from_value(status).unwrap();
            let outcome = DeployOutcome::of(Some(&status), &"b".into());
            let result = outcome.map(|outcome| outcome.checking_ports().result);
            assert_eq!(result, expected, "{awaits} {desired}");
        }
    }

    #[test]
    fn deploy_fails_if_any_user_of_one_member_may_have_its_port() {
        for (port, expected) in [(80, DeployResult::Deployed), (1024, DeployResult::PortTaken)] {
            let service = json!({
                "service": "web", "ready": 1, "replicas": 1, "kind": "free", "published": ["a"], "note": "",
                "unpublished": [{"message": "", "cause": {"taken": {"port": port}}}], "tasks": [],
            });
            let status = json!({
                "app": "shop", "revision": "b", "desired": "b", "state": "ready", "nodes": [],
                "log": [], "services": [service],
            });
            let status = serde_json::from_value(status).unwrap();
            let outcome = DeployOutcome::of(Some(&status), &"b".into()).unwrap();
            assert_eq!(outcome.checking_ports().result, expected);
        }
    }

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
            let deploy = Deploy {
                by: String::new(),
                at: raptor_model::Timestamp::default(),
                replaces: None,
            };
            let (_, changes) = deploy_changes(Some(&record), spec, node, &deploy);
            changes.iter().any(|change| matches!(change, DocumentChange::Unset { .. }))
        };
        assert!(!unset(&spec));
        spec.services.get_mut("web").unwrap().replicas = Replicas::Count(2);
        assert!(unset(&spec));
    }
}
