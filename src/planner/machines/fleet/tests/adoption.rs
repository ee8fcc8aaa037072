//! Tests the adoption of machines that a driver lists and the document lacks.

use serde_json::Value;

use super::*;
use crate::machines::fleet::change_set::ChangeSet;
use crate::machines::fleet::plan::FleetAction;

#[test]
fn adopting_a_machine_does_not_overwrite_fields_set_by_others() {
    let scenario = FleetScenario::of(1);
    let name = "local-9".parse().unwrap();
    let compute_type = "local".to_owned();
    let adopt = FleetAction::Adopt { request_id: request_id(9), name, compute_type };
    let edits = ChangeSet::for_action(&adopt, "nobody knows it", &scenario.view).unwrap().edits;
    let [edit] = &edits[..] else { panic!("one record: {edits:?}") };
    let record = edit.value.as_ref().and_then(Value::as_object).unwrap();
    assert!(record.contains_key("claim"), "{record:?}");
    for unknown in ["node", "machine", "access"] {
        assert!(!record.contains_key(unknown), "{unknown} is another's to say: {record:?}");
    }
    assert!(record.values().all(|value| !value.is_null()), "{record:?}");
}
