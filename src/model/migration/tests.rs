//! Tests the conversion on records that the recorded samples lack.

use serde_json::{Value, json};

use super::*;
use crate::app::AppRecord;
use crate::identity::NodeId;
use crate::identity::testing::key;
use crate::manifest::Manifest;
use crate::volume_history::{DataOrigin, Generation};

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

/// An app whose volume `db` has moved from member 1 to 2, and was then recovered on 3. It was
/// rolled back from revision `b` to `a`, and a deploy of `c` has failed since.
fn old_document() -> Value {
    let id = |epoch, owner| Generation::id_of(epoch, node(owner));
    let deploy = |millis| json!({"by": "ann@home", "at": at(millis)});
    let moved = json!({
        "epoch": 1, "owner": node(2), "previous_owner": node(1), "content": "x", "is_move": true,
    });
    let recovered = json!({
        "epoch": 2, "owner": node(3), "previous_owner": node(2), "content": "y",
        "gap": [at(5), at(9)],
    });
    json!({
        "apps": {"shop": {
            "desired": "c", "last_good": "a", "previous_good": "b",
            "revisions": {"a": "{}", "b": "{}", "c": "{}"},
            "deploys": {"a": deploy(20), "b": deploy(10), "b.2": deploy(25), "c": deploy(30)},
            "failed": {"c": "web: it exited: 1"},
            "moved": {"web": true, "gone": true},
            "nodes": {"web": [node(3)]},
            "volumes": {"db": node(1), "files": node(1)},
            "generations": {
                "db": {id(1, 2): moved, id(2, 3): recovered},
                "deleted": {id(1, 2): moved},
            },
            "grantors": {node(3).to_string(): [node(1), null]},
            "job_runs": {"init": {"1": {"trigger": null, "node": node(1), "state": "succeeded"}}},
            "takeover": {"node": node(1), "project": "shop", "folder": "/srv/shop"},
        }},
        "secrets": {
            "a": {"note": "of the app shop"}, "b": {"note": "a key; managed by the members"}, "c": {},
        },
        "machines": {"m": {"lease": {"holder": node(1), "at": at(1)}}},
        "config": {"fleet": {"lease_ms": 5000}},
    })
}

fn read_shop(document: &Value) -> AppRecord {
    let section = |name: &str| {
        let entries = document[name].as_object().into_iter().flatten();
        entries.map(|(app, record)| (app.as_str().into(), record.to_string())).collect::<Vec<_>>()
    };
    let apps = AppRecord::read_all(section("apps").into_iter(), section("volumes").into_iter());
    AppRecord::clone(&apps["shop"])
}

fn converted(format: OldFormat) -> Value {
    let mut document = old_document();
    format.convert(&mut document);
    document
}

#[test]
fn volumes_keep_their_owners_epochs_and_origins() {
    let record = read_shop(&converted(OldFormat::First));
    assert_eq!(record.owners, [("db".into(), node(3)), ("files".into(), node(1))].into());
    let lineage: Vec<_> =
        record.data.histories["db"].lineage().map(|it| (it.epoch, it.origin.clone())).collect();
    let recovery = DataOrigin::Snapshot {
        parent: Generation::id_of(1, node(2)),
        content: "y".to_owned(),
        taken_at: at(5),
        current_at: at(5),
    };
    let moved = DataOrigin::Move { parent: Generation::id_of(0, node(1)), content: "x".to_owned() };
    assert_eq!(lineage, [(2, recovery), (1, moved), (0, DataOrigin::Unrelated)]);
    assert!(record.data.histories["deleted"].current().unwrap().is_end());
}

#[test]
fn app_keeps_its_rollback_target_failures_and_job_runs() {
    let document = converted(OldFormat::First);
    assert!(
        crate::StoredApp::parse(&document["apps"]["shop"].to_string()).unwrap().rest.is_empty()
    );
    let AppRecord { intent, observed, ownership, last_good, previous_good, failed, .. } =
        read_shop(&document);
    assert_eq!((last_good, previous_good), (Some("a".into()), Some("b".into())));
    assert_eq!(failed[&intent.desired].to_string(), "web: it exited: 1");
    assert_eq!(observed.recorded_runs["init"]["1"].latest().unwrap().state.name(), "succeeded");
    assert_eq!(intent.moved, [("web".into(), node(3))].into());
    assert_eq!(intent.takeover.unwrap().directory, "/srv/shop");
    assert!(ownership.grantors.is_empty());
}

#[test]
fn app_reads_the_same_before_the_conversion_is_written() {
    assert_eq!(read_shop(&old_document()), read_shop(&converted(OldFormat::First)));
}

#[test]
fn app_with_unreadable_owners_stays_unreadable() {
    let mut document = old_document();
    document["apps"]["shop"]["generations"]["db"] = json!({"3-x": {"epoch": "three"}});
    assert!(read_shop(&document).unreadable.is_some());
    OldFormat::First.convert(&mut document);
    assert!(read_shop(&document).unreadable.is_some());
}

#[test]
fn notes_name_the_owners_of_secrets_only_in_the_first_format() {
    let owners =
        |format| ["a", "b", "c"].map(|it| converted(format)["secrets"][it]["owner"].take());
    assert_eq!(owners(OldFormat::First), [json!({"app": "shop"}), json!("members"), json!("user")]);
    assert_eq!(owners(OldFormat::Second), ["user"; 3]);
}

#[test]
fn renamed_keys_keep_their_values() {
    let document = converted(OldFormat::Second);
    assert_eq!(document["machines"]["m"], json!({"claim": {"claimant": node(1), "at": at(1)}}));
    assert_eq!(document["config"], json!({"fleet": {"claim_ms": 5000}}));
}

#[test]
fn changes_name_only_what_differs_and_a_converted_document_needs_none() {
    let document = json!({"config": {"fleet": {"lease_ms": 1, "other": 2}}});
    let path = |text: &str| text.parse().unwrap();
    let expected = [
        FieldChange::Unset { path: path("config.fleet.lease_ms") },
        FieldChange::Set { path: path("config.fleet.claim_ms"), value: json!(1) },
    ];
    assert_eq!(OldFormat::First.changes(&document), expected);
    assert_eq!(OldFormat::First.changes(&converted(OldFormat::First)), []);
}

#[test]
fn manifest_of_an_earlier_version_is_read_and_a_newer_one_is_refused() {
    let entry = json!({"content": "folder", "mode": 493, "owner": [0, 0], "mtime_ns": 0});
    let mut manifest = json!({"packs": {}, "pieces": {}, "written": {"a": entry}, "copies": {}});
    let parse = |manifest: &Value| Manifest::parse(manifest.to_string().as_bytes());
    assert!(parse(&manifest).unwrap().written["a"].is_directory());
    manifest["version"] = json!(2);
    assert!(parse(&manifest).unwrap_err().to_string().contains("a newer version of raptor"));
}
