//! Computes the changes from one configuration to another. Does no I/O.

use raptor_model::{FieldChange, FieldPath};
use serde_json::{Map, Value};

/// The smallest set of changes that turns `before` into `after`. It leaves alone what others change at
/// the same time.
pub fn between(before: &Value, after: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let (Value::Object(before), Value::Object(after)) = (before, after) {
        compare(&FieldPath::root(), before, after, &mut changes);
    }
    changes
}

fn compare(
    here: &FieldPath,
    before: &Map<String, Value>,
    after: &Map<String, Value>,
    changes: &mut Vec<FieldChange>,
) {
    for key in before.keys().filter(|key| !after.contains_key(*key)) {
        changes.push(FieldChange::Unset { path: here.join(key) });
    }
    for (key, value) in after {
        let path = here.join(key);
        match (before.get(key), value) {
            (Some(same), value) if same == value => {}
            // An object goes with its last key, unless it is set to be empty.
            (Some(Value::Object(before)), Value::Object(after)) if !after.is_empty() => {
                compare(&path, before, after, changes);
            }
            (_, value) => changes.push(FieldChange::Set { path, value: value.clone() }),
        }
    }
}

/// The changes that merge `patch` into the configuration; null deletes a value.
pub fn patch(patch: &Value) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    if let Value::Object(layer) = patch {
        descend(&FieldPath::root(), layer, &mut changes);
    }
    changes
}

fn descend(here: &FieldPath, layer: &Map<String, Value>, changes: &mut Vec<FieldChange>) {
    for (key, value) in layer {
        let path = here.join(key);
        match value {
            Value::Null => changes.push(FieldChange::Unset { path }),
            Value::Object(inner) if !inner.is_empty() => descend(&path, inner, changes),
            // An empty object removes nothing.
            Value::Object(_) => {}
            value => changes.push(FieldChange::Set { path, value: value.clone() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn apply(tree: &Value, changes: &[FieldChange]) -> Value {
        let mut tree = tree.clone();
        for change in changes {
            change.apply(&mut tree).unwrap();
        }
        tree
    }

    #[test]
    fn patch_changes_only_the_keys_that_it_names() {
        let before = json!({"a": {"b": 1, "c": 2}, "d": 3});
        let changes = patch(&json!({"a": {"b": null, "e": 4}, "d": {}}));
        assert_eq!(apply(&before, &changes), json!({"a": {"c": 2, "e": 4}, "d": 3}));
    }

    fn tree() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![any::<i32>().prop_map(Value::from), "[a-c]".prop_map(Value::from)];
        let node = leaf.prop_recursive(3, 20, 4, |inner| {
            proptest::collection::btree_map("[a-d]", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect()))
        });
        proptest::collection::btree_map("[a-d]", node, 0..4)
            .prop_map(|map| Value::Object(map.into_iter().collect()))
    }

    proptest! {
        #[test]
        fn applying_the_difference_of_two_values_turns_one_into_the_other(before in tree(), after in tree()) {
            prop_assert_eq!(apply(&before, &between(&before, &after)), after);
        }
    }
}
