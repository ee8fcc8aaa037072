//! The plain form of a service: `{name, provider, params, requires, restart}`, as JSON.

use raptor_model::ServiceSpec;
use raptor_model::service::{PullPolicy, RestartCondition, Runtime};

use crate::fields::Notes;
use crate::node::{Map, Node};
use crate::read::Reader;

const KEYS: &[&str] = &["name", "params", "provider", "requires", "restart"];

/// Whether a text is one service in the plain form, and no Compose file.
pub(super) fn is_seed(root: &Map) -> bool {
    !root.contains_key("services") && root.contains_key("provider")
}

pub(super) fn read(reader: &mut Reader<'_>) {
    let root = reader.root;
    let notes = &mut reader.notes;
    notes.check_keys(root, KEYS);
    let mut spec = ServiceSpec::default();
    spec.networks.insert("default".to_owned());
    let place = root.get("provider").map(|node| node.place).unwrap_or_default();
    let params = root.get("params").and_then(Node::map);
    let param = |key: &str| params.and_then(|params| params.get(key));
    match root.get("provider").and_then(Node::text) {
        Some("docker") => {
            let image = param("image").and_then(|node| notes.text(node)).unwrap_or_default();
            if image.is_empty() {
                notes.refuse(
                    place,
                    "the service has no image",
                    "Add \"params\": {\"image\": NAME}",
                );
            }
            spec.runtime = Runtime::Docker { image, pull: PullPolicy::default() };
            let arguments = param("args").or_else(|| param("command"));
            spec.command = arguments.and_then(|node| notes.command(node));
        }
        Some("process" | "bash") => {
            spec.runtime = Runtime::Process;
            spec.command = shell_command(&param, notes);
            if spec.command.is_none() {
                notes.refuse(place, "the process has no command", "Add it to `params`");
            }
        }
        _ => notes.refuse(place, "unknown provider", "Use `docker` or `process`"),
    }
    let conditions = [
        ("none", RestartCondition::Never),
        ("no", RestartCondition::Never),
        ("on_error", RestartCondition::OnFailure),
        ("on-failure", RestartCondition::OnFailure),
        ("always", RestartCondition::Always),
    ];
    let restart = root.get("restart").filter(|node| !node.is_null());
    let condition = restart.and_then(|node| notes.word(node, &conditions));
    spec.restart.condition = condition.unwrap_or_default();
    if let Some(node) = root.get("requires") {
        for name in notes.strings(node) {
            let reason = format!("{name} belongs to another app: the service does not wait for it");
            notes.warn(node.place, reason, "Put both into one Compose file with `depends_on`");
        }
    }
    let name = root.get("name").and_then(Node::text).unwrap_or("main").to_owned();
    reader.reading.app.networks.entry("default".to_owned()).or_default();
    reader.reading.app.services.insert(name, spec);
}

/// The command of a process, run by a shell, as `bash` did.
fn shell_command<'n>(
    param: &dyn Fn(&str) -> Option<&'n Node>,
    notes: &mut Notes,
) -> Option<Vec<String>> {
    let node = ["command", "cmd", "script", "args"].iter().find_map(|key| param(key))?;
    if node.text().is_none() {
        return notes.command(node);
    }
    Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), notes.text(node)?])
}
