//! Converts the records of apps, which used to contain the owners of their volumes.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::app::{Attempt, AttemptFailure, DeployRecord};
use crate::identity::NodeId;
use crate::migration::{rename, take};
use crate::time::Timestamp;
use crate::volume_history::{DataOrigin, Generation, VolumeHistory};

/// A change of a volume's owner, at `apps.<app>.generations.<key>.<id>`. The first owner had epoch
/// 0 and no record.
#[derive(Deserialize)]
struct OldGeneration {
    epoch: u64,
    owner: NodeId,
    previous_owner: NodeId,
    /// The content hash with which the owner began, or `same` if it kept the files.
    #[serde(default)]
    content: String,
    #[serde(default)]
    is_move: bool,
    /// For a recovery, the time of the snapshot and the time of the recovery.
    #[serde(default)]
    gap: Option<(Timestamp, Timestamp)>,
}

impl OldGeneration {
    fn origin(&self, parent: String) -> DataOrigin {
        let content = self.content.clone();
        match self.gap {
            Some((at, _)) => DataOrigin::Snapshot { parent, content, taken_at: at, current_at: at },
            None if content == "same" || self.owner == self.previous_owner => {
                DataOrigin::SameVolume { parent }
            }
            None if self.is_move => DataOrigin::Move { parent, content },
            None => DataOrigin::Unrelated,
        }
    }
}

/// Converts all apps, and moves the owners of their volumes to the section `volumes`.
pub(super) fn convert_apps(document: &mut Value) {
    let mut histories_by_app = BTreeMap::new();
    let apps = document.get_mut("apps").and_then(Value::as_object_mut).into_iter().flatten();
    for (name, app) in apps.filter(|(_, app)| app.is_object()) {
        convert_app_fields(app);
        // Unreadable owners stay where they are, so that the app does not start on new volumes.
        if let Some(Ok(found)) = app.as_object().map(volume_histories) {
            take(app, "volumes");
            take(app, "generations");
            histories_by_app.insert(name.clone(), found);
        }
    }

    for (app, histories) in histories_by_app {
        for (key, history) in histories {
            if document["volumes"][&app]["histories"][&key].is_null() {
                let generations = json!({"generations": history.generations});
                set(document, &["volumes", &app, "histories", &key], generations);
            }
        }
    }
}

/// Returns whether the `unknown` fields of an app's record need [`convert_app_fields`].
pub(crate) fn has_old_app_fields(unknown: &Map<String, Value>) -> bool {
    ["last_good", "previous_good", "job_runs"].iter().any(|key| unknown.contains_key(*key))
}

/// Converts the fields of an app's record, except those about the owners of its volumes.
pub(crate) fn convert_app_fields(app: &mut Value) {
    for (attempt, failure) in entries(&app["failed"]) {
        let Some(text) = failure.as_str() else { continue };
        let named = text.split_once(": ").filter(|(service, _)| !service.contains(' '));
        let (service, reason) = named.unwrap_or(("the app", text));
        let failure = AttemptFailure::new(&service.into(), reason.to_owned());
        app["failed"][attempt] = json!(failure);
    }

    for (service, _) in entries(&app["moved"]).into_iter().filter(|(_, moved)| moved.is_boolean()) {
        take(&mut app["moved"], &service);
        if let Some(node) = app["nodes"][&service].get(0).cloned() {
            app["moved"][service] = node;
        }
    }

    // Failover without a witness is no longer allowed.
    for (owner, _) in entries(&app["grantors"]).into_iter().filter(|(_, pair)| pair[1].is_null()) {
        take(&mut app["grantors"], &owner);
    }

    for (service, slots) in entries(&take(app, "job_runs").unwrap_or_default()) {
        for (slot, run) in entries(&slots) {
            let Some(node) = run["node"].as_str() else { continue };
            set(app, &["recorded_runs", &service, &slot, node], json!({"serial": 0, "run": run}));
        }
    }

    if let Some(takeover) = app.get_mut("takeover") {
        rename(takeover, "folder", "directory");
    }
    convert_good_revisions(app);
}

/// Records the last two good revisions under the times of their deploys, in their order.
fn convert_good_revisions(app: &mut Value) {
    let deploys: BTreeMap<Attempt, DeployRecord> =
        Deserialize::deserialize(&app["deploys"]).unwrap_or_default();
    let mut latest = u64::MAX;
    for key in ["last_good", "previous_good"] {
        let Some(Value::String(revision)) = take(app, key) else { continue };
        let own = deploys.iter().filter(|(attempt, _)| attempt.revision().as_str() == revision);
        let at = own.map(|(_, deploy)| deploy.at.as_millis()).max().unwrap_or(1).min(latest);
        set(app, &["accepted", &Timestamp::from_millis(at).to_string()], json!(revision));
        latest = at.saturating_sub(1);
    }
}

/// Returns the history of each volume from an app's old fields `volumes` and `generations`. The
/// epochs stay, because snapshots refer to them.
pub(crate) fn volume_histories(
    app: &Map<String, Value>,
) -> serde_json::Result<BTreeMap<String, VolumeHistory>> {
    let owners: BTreeMap<String, NodeId> =
        app.get("volumes").map_or(Ok(BTreeMap::new()), BTreeMap::deserialize)?;
    let mut changes: BTreeMap<String, BTreeMap<String, OldGeneration>> =
        app.get("generations").map_or(Ok(BTreeMap::new()), BTreeMap::deserialize)?;
    for key in owners.keys() {
        changes.entry(key.clone()).or_default();
    }

    let mut histories = BTreeMap::new();
    for (key, changes) in changes {
        let owner = owners.get(&key).copied();
        if let Some(history) = history_of(owner, changes.into_values().collect()) {
            histories.insert(key, history);
        }
    }
    Ok(histories)
}

/// Builds the history of one volume. `recorded_owner` is `None` if the volume has been deleted.
fn history_of(
    recorded_owner: Option<NodeId>,
    mut changes: Vec<OldGeneration>,
) -> Option<VolumeHistory> {
    let add = |history: &mut VolumeHistory, epoch, owner, previous_owner, origin| {
        let generation = Generation {
            epoch,
            owner,
            previous_owner,
            origin,
            app_removed_at: None,
            stored_in: None,
        };
        history.generations.insert(generation.id(), generation);
    };

    changes.sort_by_key(|change| change.epoch);
    let first_owner = changes.first().map(|change| change.previous_owner).or(recorded_owner)?;
    let mut history = VolumeHistory::default();
    add(&mut history, 0, first_owner, None, DataOrigin::Unrelated);

    for change in changes {
        let earlier = history.generations.values().filter(|generation| {
            generation.owner == change.previous_owner && generation.epoch < change.epoch
        });
        let parent = earlier.max_by_key(|generation| generation.epoch);
        let origin = parent.map_or(DataOrigin::Unrelated, |parent| change.origin(parent.id()));
        add(&mut history, change.epoch, change.owner, Some(change.previous_owner), origin);
    }

    if recorded_owner.is_none() {
        let last = history.current()?.clone();
        let end = DataOrigin::Ended { parent: last.id() };
        add(&mut history, last.epoch.saturating_add(1), last.owner, None, end);
    }
    Some(history)
}

/// Returns a copy of the entries of `object`, or none if it is not an object.
fn entries(object: &Value) -> Vec<(String, Value)> {
    object.as_object().cloned().into_iter().flatten().collect()
}

/// Sets the value at `keys`, and creates the objects that lead to it.
fn set(root: &mut Value, keys: &[&str], value: Value) {
    let mut place = root;
    for key in keys {
        if !place.is_object() {
            *place = json!({});
        }
        place = &mut place[key];
    }
    *place = value;
}
