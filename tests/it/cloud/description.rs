//! Checks requests against the provider's API description.

use std::collections::BTreeMap;

use jsonschema::Validator;
use serde_json::{Value, json};

struct Operation {
    method: String,
    path: String,
    query: BTreeMap<String, Validator>,
    body: Option<Validator>,
}

/// The requests that a provider accepts.
pub struct Description {
    operations: Vec<Operation>,
}

impl Description {
    /// Reads one of the files in `tests/descriptions`.
    pub fn read(text: &str) -> Self {
        let document: Value = serde_json::from_str(text).unwrap();
        let compile = |schema: &Value| jsonschema::validator_for(schema).unwrap();
        let operations = document["operations"].as_array().unwrap().iter().map(|operation| {
            let query = operation["query"].as_object().unwrap().iter();
            Operation {
                method: operation["method"].as_str().unwrap().to_owned(),
                path: operation["path"].as_str().unwrap().to_owned(),
                query: query.map(|(name, schema)| (name.clone(), compile(schema))).collect(),
                body: operation.get("body").map(compile),
            }
        });
        Self { operations: operations.collect() }
    }

    /// Returns the ways in which a request violates the description.
    pub fn faults(
        &self,
        method: &str,
        path: &str,
        query: &BTreeMap<String, String>,
        body: &Value,
    ) -> Vec<String> {
        let found = self
            .operations
            .iter()
            .find(|operation| operation.method == method && is_path(&operation.path, path));
        let Some(operation) = found else { return vec![format!("{method} {path}: no operation")] };
        let mut faults = Vec::new();
        for (name, value) in query {
            // The query has no types, so everything that looks like a number is one.
            let typed = value.parse::<i64>().map_or_else(|_| json!(value), |number| json!(number));
            match operation.query.get(name) {
                None => faults.push(format!("{method} {path}: no parameter {name:?}")),
                // A list parameter can be repeated for each item.
                Some(schema)
                    if ![&typed, &json!(value), &json!([value])]
                        .iter()
                        .any(|value| schema.is_valid(value)) =>
                {
                    faults.push(format!("{method} {path}: parameter {name}={value:?}"));
                }
                Some(_) => {}
            }
        }
        match &operation.body {
            None if !body.is_null() => faults.push(format!("{method} {path}: takes no body")),
            None => {}
            Some(schema) => faults.extend(
                schema
                    .iter_errors(body)
                    .map(|error| format!("{method} {path}: {}: {error}", error.instance_path())),
            ),
        }
        faults
    }
}

/// Whether a path matches a template such as `/servers/{id}`.
fn is_path(template: &str, path: &str) -> bool {
    let template_parts = template.split('/');
    let path_parts = path.split('/');
    template.split('/').count() == path.split('/').count()
        && template_parts.zip(path_parts).all(|(part, actual)| {
            if part.starts_with('{') { !actual.is_empty() } else { part == actual }
        })
}

#[test]
fn api_requests_with_a_wrong_path_query_or_body_are_reported() {
    let description = Description::read(super::DIGITALOCEAN);
    let none = BTreeMap::new();
    let valid = json!({"name": "a", "size": "s", "image": "i", "region": "r"});
    let faults = |method: &str, path: &str, body: &Value| {
        description.faults(method, path, &none, body).len()
    };
    assert_eq!(faults("POST", "/v2/droplets", &valid), 0);
    assert_eq!(faults("GET", "/v2/droplets/7", &Value::Null), 0);
    assert_ne!(faults("POST", "/v2/droplets", &json!({"name": "a", "size": "s"})), 0);
    assert_ne!(
        faults("POST", "/v2/droplets", &json!({"name": "a_b", "size": "s", "image": "i"})),
        0
    );
    let unknown = json!({"name": "a", "size": "s", "image": "i", "datacenter": "x"});
    assert_ne!(faults("POST", "/v2/droplets", &unknown), 0);
    assert_ne!(faults("GET", "/v2/dorplets", &Value::Null), 0);
    let query = BTreeMap::from([("per_page".to_owned(), "201".to_owned())]);
    assert_eq!(description.faults("GET", "/v2/droplets", &query, &Value::Null).len(), 1);
}
