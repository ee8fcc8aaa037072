//! Lets operators write `"30s"` for a setting that is stored in milliseconds.

use raptor_model::FieldPath;
use raptor_model::time::millis;
use serde_json::Value;

/// Replaces each duration such as `"30s"` in `value`, the setting at `path`, with its number of
/// milliseconds.
///
/// A string that is not a duration is left unchanged, so that validation rejects it.
pub fn convert_to_milliseconds(path: &FieldPath, value: &mut Value) {
    match value {
        Value::Object(entries) => {
            for (key, entry) in entries {
                convert_to_milliseconds(&path.join(key), entry);
            }
        }
        Value::String(text) if is_duration_setting(path) => {
            if let Ok(duration) = humantime::parse_duration(text) {
                *value = millis(duration).into();
            }
        }
        _ => {}
    }
}

/// Returns whether `path` is one of raptor's own settings in milliseconds.
///
/// The values of users, modules and plug-ins never count, even if their names end in `_ms`.
pub fn is_duration_setting(path: &FieldPath) -> bool {
    match path.keys() {
        [section, key] | [section, _, key] => section != "user" && key.ends_with("_ms"),
        _ => false,
    }
}
