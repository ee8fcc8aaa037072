//! Merges a later file over an earlier one, by Compose's rules.

use crate::node::{Map, MergeTag, Node, Place, Value};

/// Two values that cannot be merged.
pub(super) struct Mismatch {
    pub place: Place,
    pub reason: String,
}

/// What happens to a value that both files have.
enum Rule {
    /// Maps are merged, lists are joined, the later scalar wins.
    Merge,
    /// The later value wins.
    Replace,
    /// `KEY=VALUE`: both become lists. The reader takes the last value of a key.
    Pairs,
    /// Names, as a list or as a map with settings.
    Names,
    /// `build: FOLDER` is `build: {context: FOLDER}`.
    Build,
    /// Options are merged only if the driver is the same.
    Logging,
}

fn rule(path: &[&str]) -> Rule {
    match path {
        ["services", _, "command" | "entrypoint"]
        | ["services", _, "healthcheck", "test"]
        | ["services", _, "ulimits", _] => Rule::Replace,
        [
            "services",
            _,
            "annotations" | "dns" | "dns_opt" | "dns_search" | "env_file" | "environment"
            | "extra_hosts" | "label_file" | "labels" | "sysctls" | "tmpfs",
        ]
        | ["services", _, "deploy", "labels"]
        | ["services", _, "build", "args" | "additional_contexts" | "extra_hosts" | "labels"]
        | ["networks" | "volumes", _, "labels"] => Rule::Pairs,
        ["services", _, "depends_on" | "networks" | "models"] => Rule::Names,
        ["services", _, "build"] => Rule::Build,
        ["services", _, "logging"] => Rule::Logging,
        _ => Rule::Merge,
    }
}

/// Merges `later` over `earlier`. `path` is where both are.
pub(super) fn merge(earlier: Node, later: Node, path: &[&str]) -> Result<Node, Mismatch> {
    let (earlier, later) = match rule(path) {
        Rule::Replace => return Ok(later),
        Rule::Pairs => (as_list(earlier), as_list(later)),
        Rule::Names => (as_names(earlier), as_names(later)),
        Rule::Build => (as_build(earlier), as_build(later)),
        Rule::Logging if has_other_driver(&earlier, &later) => return Ok(later),
        Rule::Logging | Rule::Merge => (earlier, later),
    };
    let place = later.place;
    let value = match (earlier.value, later.value) {
        (earlier, Value::Null) => earlier,
        (Value::Map(earlier), Value::Map(later)) => Value::Map(merge_maps(earlier, later, path)?),
        (Value::List(mut earlier), Value::List(later)) => {
            earlier.extend(later);
            Value::List(earlier)
        }
        (Value::Map(_) | Value::List(_), _) => {
            let reason = format!("{} cannot replace a list or map", path.join("."));
            return Err(Mismatch { place, reason });
        }
        (_, later) => later,
    };
    Ok(Node::new(value, place))
}

fn merge_maps(mut earlier: Map, later: Map, path: &[&str]) -> Result<Map, Mismatch> {
    for (key, node) in later {
        let merged = match (node.tag, earlier.remove(&key)) {
            (Some(MergeTag::Reset), _) => continue,
            (Some(MergeTag::Override), _) | (None, None) => node,
            (None, Some(before)) => merge(before, node, &[path, &[&key]].concat())?,
        };
        earlier.insert(key, merged);
    }
    Ok(earlier)
}

/// Removes what is marked `!reset` and did not meet anything.
pub(super) fn strip_resets(node: &mut Node) {
    match &mut node.value {
        Value::List(items) => {
            items.retain(|item| item.tag != Some(MergeTag::Reset));
            items.iter_mut().for_each(strip_resets);
        }
        Value::Map(map) => {
            map.retain(|_, value| value.tag != Some(MergeTag::Reset));
            map.values_mut().for_each(strip_resets);
        }
        _ => {}
    }
}

fn as_list(node: Node) -> Node {
    let place = node.place;
    let items = match node.value {
        Value::List(_) | Value::Null => return node,
        Value::Map(map) => map
            .into_iter()
            .map(|(key, node)| {
                let text = node.text().map_or(key.clone(), |value| format!("{key}={value}"));
                Node::new(Value::Text(text), node.place)
            })
            .collect(),
        _ => vec![node],
    };
    Node::new(Value::List(items), place)
}

fn as_names(node: Node) -> Node {
    let Value::List(items) = &node.value else { return node };
    let names = items
        .iter()
        .filter_map(|item| Some((item.text()?.to_owned(), Node::new(Value::Null, item.place))));
    Node::new(Value::Map(names.collect()), node.place)
}

fn as_build(node: Node) -> Node {
    let place = node.place;
    match node.value {
        Value::Text(_) => Node::new(Value::Map([("context".to_owned(), node)].into()), place),
        _ => node,
    }
}

fn has_other_driver(earlier: &Node, later: &Node) -> bool {
    let driver = |node: &Node| node.get("driver").and_then(Node::text).map(str::to_owned);
    match (driver(earlier), driver(later)) {
        (Some(earlier), Some(later)) => earlier != later,
        _ => false,
    }
}
