//! Tests that incremental updates of [`Records`] are cheap, and equal to parsing the whole
//! document.

use proptest::prelude::*;
use proptest::sample::select;
use raptor_model::FieldChange;
use raptor_model::identity::testing::key;
use serde_json::{Value, json};

use super::*;
use crate::document::testing::{at, meet, pair, set, unset, write};

fn catch_up(records: &mut Records, document: &mut Document) -> u64 {
    let changes = document.take_changes();
    records.update(document, &changes)
}

fn app() -> Value {
    json!({"desired": "b", "revisions": {"a": "{}", "b": "{}"}})
}

#[test]
fn write_parses_the_same_number_of_records_among_300_apps_as_among_30() {
    for app_count in [30, 300] {
        let (key, mut document, ..) = pair();
        let apps: Vec<_> =
            (0..app_count).map(|number| set(&format!("apps.app{number}"), app())).collect();
        write(&mut document, &key, &apps);
        let mut records = Records::default();
        catch_up(&mut records, &mut document);

        for (change, expected) in [
            (set("config.user.note", 1), 0),
            (set("apps.app0.scale.web", 3), 1),
            (set("apps.app0.revisions.c", "{}"), 2),
        ] {
            let before = records.clone();
            write(&mut document, &key, &[change]);

            assert_eq!(catch_up(&mut records, &mut document), expected);
            assert!(Arc::ptr_eq(&records.apps["app1"], &before.apps["app1"]));
            assert!(Arc::ptr_eq(&records.members, &before.members));
        }
    }
}

#[derive(Debug, Clone)]
enum Event {
    OwnWrite(FieldChange),
    OtherMembersWrite(FieldChange),
    /// The disk rejects a write.
    AbortedWrite(FieldChange),
    Sync,
}

/// Generates changes with valid and invalid values at, above and inside records.
fn any_change() -> impl Strategy<Value = FieldChange> {
    let member = key(7).node_id().to_string();
    let mut paths = [
        "apps",
        "apps.shop",
        "apps.blog",
        "apps.shop.desired",
        "apps.shop.nodes.web",
        "apps.shop.revisions",
        "apps.shop.revisions.a",
        "apps.shop.revisions.a.inner",
        "volumes",
        "volumes.shop",
        "volumes.shop.histories",
        "host_keys",
        "host_keys.web",
        "drained.web",
    ]
    .map(str::to_owned)
    .to_vec();
    paths.push(format!("members.{member}"));
    paths.push(format!("members.{member}.name"));
    paths.push(format!("members.{}", member.to_uppercase()));

    let admission = json!({"name": "c", "added_at": at(1)});
    let values = vec![json!("a"), json!(1), json!({}), json!([]), app(), admission];
    (select(paths), prop::option::weighted(0.8, select(values))).prop_map(|(path, value)| {
        match value {
            Some(value) => set(&path, value),
            None => unset(&path),
        }
    })
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => any_change().prop_map(Event::OwnWrite),
        3 => any_change().prop_map(Event::OtherMembersWrite),
        1 => any_change().prop_map(Event::AbortedWrite),
        2 => Just(Event::Sync),
    ]
}

/// Reads the apps from the document's JSON, as the command line does.
fn apps_from_json(document: &Document) -> AppRecords {
    let value = document.value();
    let objects_in = |section: &str| {
        let entries = value[section].as_object().into_iter().flatten();
        let objects = entries.filter(|(_, value)| value.is_object());
        objects.map(|(name, value)| (name.as_str().into(), value.to_string()))
    };
    AppRecord::read_all(objects_in(APPS_SECTION), objects_in(VOLUME_HISTORIES_SECTION))
}

proptest! {
    #[test]
    fn updated_records_equal_freshly_parsed_records(events in prop::collection::vec(any_event(), 1..16)) {
        let (own_key, mut document, other_key, mut other) = pair();
        write(&mut document, &own_key, &[set("apps.shop", app())]);
        let mut records = Records::default();

        for event in events {
            // A write into a list is rejected, and changes nothing.
            match event {
                Event::OwnWrite(change) => {
                    if let Ok(Some(batch)) = document.write(&own_key, at(5), "", &[change]) {
                        document.commit(&[batch]);
                    }
                }
                Event::OtherMembersWrite(change) => {
                    if let Ok(Some(batch)) = other.write(&other_key, at(5), "", &[change]) {
                        other.commit(&[batch]);
                    }
                }
                Event::AbortedWrite(change) => {
                    let _ = document.write(&own_key, at(5), "", &[change]);
                    catch_up(&mut records, &mut document);
                    document.roll_back_unsaved();
                }
                Event::Sync => meet(&mut document, &mut other),
            }

            catch_up(&mut records, &mut document);
            prop_assert_eq!(&records, &Records::read(&document));
            prop_assert_eq!(&*records.apps, &apps_from_json(&document));
        }
    }
}

#[test]
fn missing_field_is_told_apart_from_an_invalid_value() {
    let lacks_field = |json| {
        let error = serde_json::from_str::<MemberRecord>(json).unwrap_err();
        MalformedRecordError::from(error).lacks_field
    };
    assert!(lacks_field("{}"));
    assert!(!lacks_field(r#"{"name": 7}"#));
}
