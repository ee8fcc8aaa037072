//! Reads the value of `config set`: JSON, or a bare word where the schema allows a string.

use raptor_machines::config::durations::{convert_to_milliseconds, is_duration_setting};
use raptor_machines::config::jsonc::find_inexact_number;
use raptor_model::{FieldChange, FieldPath, Json};
use serde_json::Value;

use crate::configuration;
use crate::error::CommandError;

/// Returns the change that sets `path` to `text`. Long numbers keep their digits.
///
/// # Errors
///
/// Fails if `text` does not have the type of the setting.
pub fn change_setting_path(path: FieldPath, text: &str) -> Result<FieldChange, CommandError> {
    let value = parse(&path, text)?;
    if find_inexact_number(value.as_str()).is_some() {
        return Ok(FieldChange::SetExact { path, value });
    }

    let mut value = value.to_value();
    convert_to_milliseconds(&path, &mut value);
    Ok(FieldChange::Set { path, value })
}

/// Parses `text` as the value of the setting at `path`, using the schema to tell strings from other
/// types.
fn parse(path: &FieldPath, text: &str) -> Result<Json, CommandError> {
    let json = Json::parse(text);
    if text.trim_start().starts_with(['{', '[', '"']) || text == "null" {
        return json.map_err(|error| {
            CommandError::usage(format!("{text:?} is {error}"))
                .with_hint("write a list as '[\"a\", \"b\"]' and an object as '{\"a\": 1}'")
        });
    }
    let expected = match (type_at(&configuration::schema(), path), json) {
        (Some("string"), _) | (None, Err(_)) => return Ok(Json::from(&Value::from(text))),
        (_, Ok(json)) => return Ok(json),
        _ if is_duration_setting(path) => match humantime::parse_duration(text) {
            Ok(_) => return Ok(Json::from(&Value::from(text))),
            Err(_) => "milliseconds, or a duration such as 30s",
        },
        (Some("boolean"), _) => "true or false",
        (Some("array"), _) => "a list such as '[\"a\", \"b\"]'",
        (Some("object"), _) => "an object such as '{\"a\": 1}'",
        (Some(_), _) => "a number",
    };
    Err(CommandError::usage(format!("{path} takes {expected}, not {text:?}"))
        .with_hint("run `raptor config schema` to list the valid settings"))
}

/// Returns the JSON type of the setting at `path`. Returns `None` if the schema has no single type
/// for it, as for free-form values and enumerations.
fn type_at<'s>(schema: &'s Value, path: &FieldPath) -> Option<&'s str> {
    let resolve = |node: &'s Value| match node["$ref"].as_str() {
        Some(reference) => schema.pointer(reference.trim_start_matches('#')),
        None => Some(node),
    };
    let node = path.keys().iter().try_fold(schema, |node, key| {
        // Settings of the same name have the same type in all drivers.
        let drivers = node["allOf"].as_array().into_iter().flatten();
        let mut parts = drivers.filter_map(|driver| resolve(&driver["then"])).chain([node]);
        let known = parts.find_map(|part| part["properties"].get(key));
        resolve(known.or_else(|| node.get("additionalProperties"))?)
    })?;
    // An optional setting has a list of types, of which the last is `null`.
    node["type"].as_str().or_else(|| node["type"][0].as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bare_word_is_a_string_where_the_schema_allows_one() {
        for (path, text, expected) in [
            ("default_compute_type", "docker", json!("docker")),
            ("default_compute_type", "\"docker\"", json!("docker")),
            ("compute_types.vagrant.box_version", "1.0", json!("1.0")),
            ("compute_types.vagrant.box_version", "null", json!(null)),
            ("compute_types.vagrant.cpus", "2", json!(2)),
            ("compute_types.mine.firewall", "12", json!("12")),
            ("compute_types.vagrant.provider_settings.image", "a:1", json!("a:1")),
            ("compute_types.vagrant.provider_settings.pull", "true", json!(true)),
            ("ssh.options.Port", "22", json!("22")),
            ("dns.enabled", "false", json!(false)),
            ("dns.enabled", "off", json!("off")),
            ("user.motto", "", json!("")),
        ] {
            let value = parse(&path.parse().unwrap(), text).unwrap();
            assert_eq!(value.to_value(), expected, "{path} {text}");
        }
    }

    #[test]
    fn bare_word_for_another_type_and_malformed_json_are_refused() {
        for (path, text, expected) in [
            ("compute_types.vagrant.cpus", "two", "takes a number, not \"two\""),
            ("fleet.paused", "yes", "takes true or false"),
            ("compute_types.docker.run_arguments", "--init", "takes a list"),
            ("user.a", "{a: 1}", "not valid JSON"),
            ("default_compute_type", "\"docker", "not valid JSON"),
        ] {
            let error = parse(&path.parse().unwrap(), text).unwrap_err();
            assert!(error.message().contains(expected), "{}", error.message());
        }
    }
}
