//! Reads an inventory: a file of machines in JSON or TOML.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use raptor_model::{JumpHosts, Label, Labels, Name, Role, SshDestination};
use raptor_planner::machines::spawn::SlaveTarget;
use raptor_sys::text_file;
use serde::Deserialize;

use crate::error::CommandError;

/// The maximum number of machines in one inventory.
const MACHINES_MAX: usize = 1_000;

#[derive(Debug, thiserror::Error)]
enum InventoryError {
    #[error(transparent)]
    Toml(#[from] toml::de::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("it has no machines")]
    Empty,
    #[error("{destination} has a second port, {port}")]
    SecondPort { destination: SshDestination, port: u16 },
    #[error("{0} has port 0")]
    PortZero(SshDestination),
    #[error(transparent)]
    Label(<Label as FromStr>::Err),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryEntry {
    /// The SSH destination, as `[USER@]HOST[:PORT]`.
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
    #[serde(default)]
    role: Option<Role>,
}

/// An inventory whose machines are listed under `hosts`. TOML needs this form, because it has no
/// top-level lists.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct InventoryFile {
    hosts: Vec<InventoryEntry>,
}

/// Returns the machines in the file at `path`.
///
/// # Errors
///
/// Fails if the file cannot be read, is invalid or too large, or has no machines.
pub fn read_inventory(path: &Path) -> Result<Vec<SlaveTarget>, CommandError> {
    let text = text_file::read(path, text_file::SIZE_MAX)
        .map_err(|error| CommandError::file_operation("read", path, &error))?;
    let is_toml = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"));
    let targets = parse_inventory(&text, is_toml).map_err(|error| {
        CommandError::config(format!("{}: {error}", path.display())).with_hint(
            "write JSON or TOML: a list of {dst, port?, via?, server_type?, name?, labels?, role?}, \
             in TOML below [[hosts]]",
        )
    })?;

    if targets.len() > MACHINES_MAX {
        let count = targets.len();
        let message =
            format!("{} has {count} machines; the limit is {MACHINES_MAX}", path.display());
        return Err(CommandError::config(message).with_hint("split it into several inventories"));
    }
    Ok(targets)
}

fn parse_inventory(text: &str, is_toml: bool) -> Result<Vec<SlaveTarget>, InventoryError> {
    let entries = if is_toml {
        toml::from_str::<InventoryFile>(text)?.hosts
    } else if text.trim_start().starts_with('{') {
        serde_json::from_str::<InventoryFile>(text)?.hosts
    } else {
        serde_json::from_str(text)?
    };
    if entries.is_empty() {
        return Err(InventoryError::Empty);
    }
    entries.into_iter().map(inventory_target).collect()
}

fn inventory_target(entry: InventoryEntry) -> Result<SlaveTarget, InventoryError> {
    let mut destination = entry.dst;
    match (destination.port, entry.port) {
        (Some(first), Some(second)) if first != second => {
            return Err(InventoryError::SecondPort { destination, port: second });
        }
        (_, Some(0)) => return Err(InventoryError::PortZero(destination)),
        (known, port) => destination.port = port.or(known),
    }
    for (key, value) in &entry.labels {
        format!("{key}={value}").parse::<Label>().map_err(InventoryError::Label)?;
    }
    Ok(SlaveTarget {
        destination,
        via: entry.via,
        server_type: entry.server_type,
        name: entry.name,
        labels: entry.labels,
        role: entry.role,
    })
}

/// Returns the absolute path of an SSH key. The path is stored for later commands, which may run in
/// another directory.
pub(crate) fn absolute_key_file(path: &Path) -> Result<PathBuf, CommandError> {
    let absolute = std::fs::File::open(path).and_then(|_| std::path::absolute(path));
    absolute.map_err(|error| CommandError::file_operation("read", path, &error))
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
        let targets = parse_inventory(json, false).unwrap();
        assert_eq!(targets[0].destination.to_string(), "root@a:2222");
        assert_eq!(targets, parse_inventory(&wrapped, false).unwrap());
        assert_eq!(targets, parse_inventory(toml, true).unwrap());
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
            let message = parse_inventory(text, false).unwrap_err().to_string();
            assert!(message.contains(words), "{text}: {message}");
        }
    }

    fn read(name: &str, text: &str) -> Result<Vec<SlaveTarget>, String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        read_inventory(&path).map_err(|error| error.to_string())
    }

    #[test]
    fn extension_of_an_inventory_may_have_any_letter_case() {
        assert_eq!(read("hosts.Toml", "[[hosts]]\ndst='a'").unwrap().len(), 1);
    }

    #[test]
    fn inventory_has_a_limited_size() {
        let hosts = |count| read("hosts.toml", &"[[hosts]]\ndst='a'\n".repeat(count));
        assert_eq!(hosts(1000).unwrap().len(), 1000);
        assert!(hosts(1001).unwrap_err().contains("has 1001 machines; the limit is 1000"));
        assert!(hosts(300_000).unwrap_err().contains("it is larger than 4 MiB"));
    }
}
