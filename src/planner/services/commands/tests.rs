use raptor_model::identity::testing::key;
use raptor_model::{AppSpec, ClusterRecords};
use serde_json::{Value, json};

use super::*;
use crate::services::survey::DataPlan;

/// A document to which commands are applied as an agent applies them.
struct Cluster(ClusterRecords);

impl Cluster {
    fn new(document: Value) -> Self {
        Self(document.into())
    }

    fn run(&mut self, app: &str, change: AppChange) -> Result<CommandWrites, CommandRejection> {
        let at = Timestamp::from_millis(1_000);
        let command = AppCommand { app: app.into(), by: "me@pc".to_owned(), at, change };
        // The command must survive its way to the agent.
        let command: AppCommand = serde_json::from_value(json!(command)).unwrap();
        let context = CommandContext {
            me: key(0).node_id(),
            apps: &self.0.all_apps(),
            secrets: &self.0.secrets(),
            machines: &self.0.machines(),
            members: &[],
            former_port_rules: &[],
        };

        let writes = plan_writes(&command, context)?;
        for change in writes.pruning.iter().chain(&writes.changes) {
            change.apply(self.0.raw_mut()).unwrap();
        }
        Ok(writes)
    }

    fn deploy(&mut self, new: NewRevision) -> Result<CommandWrites, CommandRejection> {
        self.run(&new.spec.name.clone(), AppChange::Deploy(Box::new(new)))
    }

    /// Returns what a survey that finds the volume `shop_db` on the member `number` would record.
    fn found_on(&self, number: u64) -> FoundData {
        let volumes = [("shop_db".into(), key(number).node_id())].into();
        FoundData::new(
            &DataPlan { volumes, ..DataPlan::default() },
            &self.0.app(&"shop".into()).unwrap_or_default(),
        )
    }

    fn owner(&self) -> NodeId {
        self.0.app(&"shop".into()).unwrap().owners["shop_db"]
    }
}

fn revision(app: &str, service: &Value) -> NewRevision {
    let spec: AppSpec =
        serde_json::from_value(json!({"name": app, "services": {"web": service}})).unwrap();
    NewRevision { spec, ..NewRevision::default() }
}

fn secret(owner: &Value) -> Value {
    json!({"owner": owner, "values": {}})
}

#[test]
fn deploy_stores_its_revision_and_owns_its_secrets() {
    let mut cluster = Cluster::new(
        json!({"secrets": {"unused": secret(&json!({"app": "shop"})), "shared": secret(&json!("user"))}}),
    );
    let mut new = revision("shop", &json!({"sealed": "shop-web"}));
    new.secrets.insert("shop-web".parse().unwrap(), BTreeMap::new());

    let attempt = cluster.deploy(new.clone()).unwrap().attempt.unwrap();

    let record = cluster.0.deployed_app(&"shop".into()).unwrap();
    assert_eq!(record.intent.desired, attempt);
    assert_eq!(record.spec(attempt.revision()), Some(&new.spec));
    let secrets = cluster.0.secrets();
    assert_eq!(Vec::from_iter(secrets.keys().map(Name::as_str)), ["shared", "shop-web"]);
    assert_eq!(secrets["shop-web"].app(), Some(&"shop".into()));
}

#[test]
fn command_cannot_reach_beyond_its_app() {
    let secrets =
        json!({"shared": secret(&json!("user")), "blog-db": secret(&json!({"app": "blog"}))});
    let mut cluster = Cluster::new(json!({"secrets": secrets}));
    let before = cluster.0.clone();

    let other = AppChange::Deploy(Box::new(revision("blog", &json!({}))));
    assert!(matches!(cluster.run("shop", other), Err(CommandRejection::OtherApp { .. })));

    let reader = revision("shop", &json!({"sealed": "blog-db"}));
    assert!(matches!(cluster.deploy(reader), Err(CommandRejection::SecretAccess(_))));

    for name in ["shared", "blog-db", "cluster-ssh"] {
        let name: Name = name.parse().unwrap();
        let mut writer = revision("shop", &json!({}));
        writer.secrets.insert(name.clone(), BTreeMap::new());
        assert!(cluster.deploy(writer).is_err(), "{name}");
    }
    for name in ["shared", "blog-db"] {
        let removal = AppRemoval { secrets: vec![name.parse().unwrap()], ..AppRemoval::default() };
        let rejection = cluster.run("shop", AppChange::Remove(removal));
        assert!(matches!(rejection, Err(CommandRejection::ForeignSecret { .. })), "{name}");
    }
    assert_eq!(cluster.0, before);
}

#[test]
fn deploy_does_not_take_back_data_that_has_moved_since_its_survey() {
    let mut cluster = Cluster::new(json!({}));
    let with_data = |data| NewRevision { data, ..revision("shop", &json!({})) };
    let before_any_owner = cluster.found_on(1);
    cluster.deploy(with_data(cluster.found_on(1))).unwrap();
    let while_owned = cluster.found_on(1);

    cluster.deploy(with_data(cluster.found_on(2))).unwrap();
    assert_eq!(cluster.owner(), key(2).node_id());

    let rejection = cluster.deploy(with_data(before_any_owner));
    assert!(matches!(rejection, Err(CommandRejection::DataMoved { .. })));
    cluster.deploy(with_data(while_owned)).unwrap();
    assert_eq!(cluster.owner(), key(2).node_id());
}

#[test]
fn removal_stops_if_data_has_moved_since_it_was_planned() {
    let mut cluster = Cluster::new(json!({}));
    cluster
        .deploy(NewRevision { data: cluster.found_on(2), ..revision("shop", &json!({})) })
        .unwrap();
    let planned_on = |number| {
        let owners = [("shop_db".into(), key(number).node_id())].into();
        AppChange::Remove(AppRemoval { owners, ..AppRemoval::default() })
    };

    assert!(matches!(cluster.run("shop", planned_on(1)), Err(CommandRejection::DataMoved { .. })));
    cluster.run("shop", planned_on(2)).unwrap();
    assert_eq!(cluster.0.deployed_app(&"shop".into()), None);
}

#[test]
fn service_of_a_removed_app_leaves_nothing_in_the_document() {
    let mut cluster = Cluster::new(json!({}));
    let scale = AppChange::Service { service: "web".into(), action: ServiceAction::Scale(2) };

    assert!(matches!(cluster.run("shop", scale), Err(CommandRejection::Removed { .. })));
    assert_eq!(cluster.0.raw(), &json!({}));
}
