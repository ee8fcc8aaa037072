//! `--inventory FILE`: machines to add, as JSON or TOML.

use std::path::Path;

use raptor_model::text_decoding::decode_lines;
use raptor_model::{JumpHosts, Label, Labels, Name, SshDestination};
use serde::Deserialize;

use crate::cli::error::CliError;
use crate::cli::operations::plan_execution::SlaveTarget;

/// One machine of the file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryEntry {
    /// `[USER@]HOST[:PORT]`.
    dst: SshDestination,
    #[serde(default)]
    port: Option<u16>,
    #[serde(default)]
    via: Option<JumpHosts>,
    #[serde(default)]
    server_type: Option<String>,
    #[serde(default)]
    name: Option<Name>,
    #[serde(default)]
    labels: Labels,
}

/// TOML has no list at the top level, so the list may also be in `hosts`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryFile {
    hosts: Vec<InventoryEntry>,
}

/// Reads an inventory.
///
/// # Errors
/// Names the file and its first error.
pub fn read(path: &Path) -> Result<Vec<SlaveTarget>, CliError> {
    let bytes = std::fs::read(path).map_err(|error| CliError::file("read", path, &error))?;
    let text = decode_lines(&bytes)
        .map_err(|error| CliError::config(format!("{}: {error}", path.display())))?;
    let is_toml = path.extension().is_some_and(|extension| extension == "toml");
    parse(&text, is_toml).map_err(|why| {
        CliError::config(format!("{}: {why}", path.display())).with_hint(
            "write JSON or TOML: a list of {dst, port?, via?, server_type?, name?, labels?}, \
             in TOML below [[hosts]]",
        )
    })
}

fn parse(text: &str, is_toml: bool) -> Result<Vec<SlaveTarget>, String> {
    let entries = if is_toml {
        toml::from_str::<InventoryFile>(text).map_err(|error| error.to_string())?.hosts
    } else if text.trim_start().starts_with('{') {
        serde_json::from_str::<InventoryFile>(text).map_err(|error| error.to_string())?.hosts
    } else {
        serde_json::from_str(text).map_err(|error| error.to_string())?
    };
    if entries.is_empty() {
        return Err("it has no machines".to_owned());
    }
    entries.into_iter().map(target).collect()
}

fn target(entry: InventoryEntry) -> Result<SlaveTarget, String> {
    let mut destination = entry.dst;
    match (destination.port, entry.port) {
        (Some(one), Some(other)) if one != other => {
            return Err(format!("{destination} has a second port, {other}"));
        }
        (_, Some(0)) => return Err(format!("{destination} has port 0")),
        (known, port) => destination.port = port.or(known),
    }
    for (key, value) in &entry.labels {
        format!("{key}={value}").parse::<Label>().map_err(|error| error.to_string())?;
    }
    Ok(SlaveTarget {
        destination,
        via: entry.via,
        server_type: entry.server_type,
        name: entry.name,
        labels: entry.labels,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_toml_inventories_give_the_same_targets() {
        let json = r#"[
            {"dst":"root@a","port":2222,"via":"jump","labels":{"zone":"home"}},
            {"dst":"b","name":"web-1"}
        ]"#;
        let wrapped = format!("{{\"hosts\":{json}}}");
        let toml = "[[hosts]]\ndst='root@a:2222'\nvia='jump'\nlabels={zone='home'}\n\
                    [[hosts]]\ndst='b'\nname='web-1'\n";
        let targets = parse(json, false).unwrap();
        assert_eq!(targets[0].destination.to_string(), "root@a:2222");
        assert_eq!(targets, parse(&wrapped, false).unwrap());
        assert_eq!(targets, parse(toml, true).unwrap());
    }

    #[test]
    fn error_for_an_invalid_inventory_names_the_problem() {
        for (text, words) in [
            ("[]", "it has no machines"),
            (r#"[{"dst":"a","host":"b"}]"#, "unknown field `host`"),
            (r#"[{"dst":"a:1","port":2}]"#, "second port"),
            (r#"[{"dst":"-oX"}]"#, "starts with '-'"),
            (r#"[{"dst":"a","labels":{"b":"c d"}}]"#, "at most 63 letters"),
        ] {
            let why = parse(text, false).unwrap_err();
            assert!(why.contains(words), "{text}: {why}");
        }
    }
}
