use raptor_compose::ParsedProject;
use raptor_model::identity::testing::key;
use raptor_model::{AppRecords, ClusterRecords, MachineRecords};
use raptor_store::secrets::AppKey;
use serde_json::{Value, json};

use super::*;
use crate::apps::app_secrets::AppSecrets;
use crate::apps::deploy::facts::ClusterFacts;
use crate::apps::images::ImagePins;
use crate::apps::project_directory::MountedFiles;
use crate::apps::survey::DataSurvey;

fn project(services: &Value, only: &[&str]) -> Project {
    let app = serde_json::from_value(json!({"name": "shop", "services": services})).unwrap();
    Project {
        reading: ParsedProject { app, ..ParsedProject::default() },
        only: only.iter().map(|name| (*name).into()).collect(),
        is_named: false,
        can_consent: false,
    }
}

/// Returns the facts about a cluster in which `earlier` has been deployed and is ready.
fn facts_after(earlier: Option<&PlannedDeploy>) -> DeployFacts {
    let mut document = ClusterRecords::default();
    let mut stored = BTreeMap::new();
    let mut status = None;
    if let Some(PlannedDeploy { revision, uploads, .. }) = earlier {
        let id = revision.spec.revision();
        let record = json!({
            "desired": id,
            "revisions": {id.as_str(): revision.spec.to_canonical_json()},
            "accepted": {"2026-11-21T07:30:00Z": id},
        });
        document = json!({"apps": {"shop": record}}).into();
        stored.extend(uploads.secrets.iter().map(|(name, text)| (name.to_string(), text.clone())));
        let ready = json!({
            "app": "shop", "nodes": [], "desired": id, "state": "ready", "log": [], "revision": id, "services": [],
        });
        status = Some(serde_json::from_value(ready).unwrap());
    }

    let apps: AppRecords = document.all_apps();
    DeployFacts {
        cluster: ClusterFacts {
            has_backup_bucket: false,
            connected: key(0).node_id(),
            apps,
            machines: MachineRecords::new(),
            members: Vec::new(),
            secrets: AppSecrets::new(
                &"shop".into(),
                AppKey::new(b"key", &"shop".into()),
                stored,
                &document,
            ),
        },
        survey: DataSurvey::default(),
        files: MountedFiles::default(),
        images: ImagePins::default(),
        copies: Vec::new(),
        placement: Vec::new(),
        live_merges: Vec::new(),
        abandoned_volumes: Vec::new(),
        status,
    }
}

fn with_password(password: &str) -> Value {
    json!({"environment": {"PASSWORD": password}})
}

#[test]
fn sensitive_values_are_uploaded_and_stay_out_of_the_revision() {
    let plan =
        plan_deploy(&project(&json!({"web": with_password("hunter2")}), &[]), &facts_after(None))
            .unwrap();

    assert!(!json!(plan.revision).to_string().contains("hunter2"));
    assert!(!plan.steps_request.json.contains("hunter2"));
    assert_eq!(plan.uploads.secrets.values().filter(|text| text.contains("hunter2")).count(), 1);
    assert!(!plan.is_repetition);
}

#[test]
fn same_project_is_a_repetition_unless_it_discards_a_scale() {
    let project = project(&json!({"web": with_password("one")}), &[]);
    let first = plan_deploy(&project, &facts_after(None)).unwrap();
    let mut facts = facts_after(Some(&first));

    let second = plan_deploy(&project, &facts).unwrap();
    assert_eq!(second.revision.spec, first.revision.spec);
    assert!(second.is_repetition);

    let record = Arc::make_mut(facts.cluster.apps.get_mut("shop").unwrap());
    record.scale.insert("gone".into(), 3);
    assert!(!plan_deploy(&project, &facts).unwrap().is_repetition);
}

#[test]
fn deploy_of_one_service_keeps_the_others_and_their_secrets() {
    let both = |password| json!({"web": with_password(password), "db": with_password(password)});
    let first = plan_deploy(&project(&both("one"), &[]), &facts_after(None)).unwrap();

    let second = plan_deploy(&project(&both("two"), &["web"]), &facts_after(Some(&first))).unwrap();

    assert_eq!(second.revision.spec.services["db"], first.revision.spec.services["db"]);
    assert_ne!(second.revision.spec.services["web"], first.revision.spec.services["web"]);
    assert_eq!(second.uploads.secrets.len(), 1);
}

#[test]
fn merge_into_written_files_needs_its_own_consent() {
    let facts = DeployFacts { live_merges: vec!["./data".to_owned()], ..facts_after(None) };

    let plan = plan_deploy(&project(&json!({"web": {}}), &[]), &facts).unwrap();

    let expected =
        Risk::new(Consent::FileMerge, "merge your files into ./data, where a service has written");
    assert_eq!(json!(plan.questions.risks), json!([expected]));
}
