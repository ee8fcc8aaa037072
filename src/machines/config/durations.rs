//! Lets operators write `"30s"` for a setting that is stored in milliseconds.

use raptor_model::FieldPath;
use raptor_model::time::millis;
use serde_json::Value;

/// Replaces each duration in `value`, which is the setting at `path`, with its milliseconds. Other text stays
/// for the validation to reject.
pub fn convert_durations(path: &FieldPath, value: &mut Value) {
    match value {
        Value::Object(entries) => {
            for (key, entry) in entries {
                convert_durations(&path.join(key), entry);
            }
        }
        Value::String(text) if is_duration(path) => {
            if let Ok(duration) = humantime::parse_duration(text) {
                *value = millis(duration).into();
            }
        }
        _ => {}
    }
}

/// Whether `path` is one of raptor's own settings in milliseconds. The values of users, modules and plug-ins
/// may have any name.
pub fn is_duration(path: &FieldPath) -> bool {
    match path.keys() {
        [section, key] | [section, _, key] => section != "user" && key.ends_with("_ms"),
        _ => false,
    }
}
