//! What a deploy and the removal of members do and say about the copies of an app's volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_api::ApiClient;
use raptor_api::deploy::{records, running_spec};
use raptor_api::snapshots::{ListSnapshots, TakeSnapshot};
use raptor_model::display::abridged_list;
use raptor_model::snapshot::{SnapshotKind, StoreReport};
use raptor_model::{AppRecord, AppRecords, AppSpec, NodeId, Progress, ServiceSpec, Status};
use raptor_planner::services::copies::{
    VolumeGroup, asked_failover, copied_data, failover, volume_groups,
};
use raptor_sys::wait::announced;
use serde::Serialize;
use tokio::time::timeout;

use crate::cli::error::CliError;
use crate::cli::global_options::GlobalOptions;
use crate::cli::output::format_duration;

/// A first copy may take hours, and must not hold up a deploy.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const NAMES_MAX: usize = 5;

/// The snapshot from before a deploy.
#[derive(Debug, Serialize)]
pub struct PreDeploySnapshot {
    pub name: String,
    pub volumes: Vec<String>,
    /// The commands that bring them back: one for each member.
    #[serde(skip)]
    pub commands: Vec<String>,
}

/// A line for each piece of data that is new in `spec`, or whose copies begin or end with it.
pub(super) fn plan_lines(record: Option<&AppRecord>, spec: &AppSpec) -> Vec<String> {
    let running = record.and_then(running_spec);
    let before = running.map(copied_data).unwrap_or_default();
    let line = |(name, why): (String, Option<&str>)| match why {
        Some(why) => format!("{name} is not copied to another member ({why})"),
        None => format!("{name} is copied"),
    };
    let changed = copied_data(spec).into_iter().filter(|(name, why)| before.get(name) != Some(why));
    let is_set_anew = running.is_some_and(|old| old.copy_policies != spec.copy_policies);
    let was_automatic = running.and_then(asked_failover).is_some();
    let failover = match (running, asked_failover(spec).is_some()) {
        (Some(_), true) if !was_automatic => Some("failover begins, which restarts the services"),
        (None, true) => Some("its data fails over"),
        (_, false) if was_automatic => Some("failover ends, which restarts the services"),
        _ => None,
    };
    changed
        .map(line)
        .chain(failover.map(str::to_owned))
        .chain(is_set_anew.then(|| "the settings of copies change".to_owned()))
        .collect()
}

/// Takes a snapshot of all copied volumes, if `spec` changes an image of the app.
pub(super) async fn save_data(
    client: &ApiClient,
    (record, spec): (Option<&AppRecord>, &AppSpec),
    progress: &dyn Progress,
) -> Option<PreDeploySnapshot> {
    let (record, old) = record.and_then(|it| Some((it, it.spec(it.last_good.as_ref()?)?)))?;
    let is_known =
        |image| old.services.values().flat_map(ServiceSpec::images).any(|old| old == image);
    if spec.services.values().flat_map(ServiceSpec::images).all(is_known) {
        return None;
    }
    let (name, mut volumes) = (format!("before-deploy-{}", spec.revision()), Vec::new());
    let mut commands = Vec::new();
    for group in volume_groups(&spec.name, record) {
        let taken = take(client, &group, SnapshotKind::BeforeDeploy, &name).await;
        let names: Vec<String> = group.volumes.into_iter().map(|volume| volume.name).collect();
        match taken {
            Ok(()) => {
                let all = if names.len() > 1 { " --all" } else { "" };
                let command = |first| format!("raptor volume restore {first} --at {name}{all}");
                commands.extend(names.first().map(command));
                volumes.extend(names);
            }
            Err(why) => progress.warn(&format!(
                "there is no snapshot of {} from before this deploy: {why}",
                names.join(", ")
            )),
        }
    }
    (!volumes.is_empty()).then_some(PreDeploySnapshot { name, volumes, commands })
}

/// Says where the volumes are copied to that were not before the deploy, and what a new `failover` does.
pub(super) async fn announce(
    client: &ApiClient,
    app: &str,
    before: Option<&AppRecord>,
) -> Result<Vec<String>, CliError> {
    let Some(record) = records(&client.document().await?).remove(app) else {
        return Ok(Vec::new());
    };
    let before = before.filter(|record| record.last_good.is_some());
    let known = before.map(|record| volume_groups(app, record)).unwrap_or_default();
    let known: Vec<&String> = known.iter().flat_map(|it| &it.volumes).map(|it| &it.name).collect();
    let (members, mut lines) = (client.members().await?, Vec::new());
    let name = |node: &NodeId| members.iter().find(|it| it.id == *node).map(|it| it.name.as_str());
    for group in volume_groups(app, &record) {
        let names = group.volumes.iter().map(|it| &it.name).filter(|it| !known.contains(it));
        let names = names.map(String::as_str).collect::<Vec<_>>().join(", ");
        let standbys = record.standbys.get(&group.owner).into_iter().flatten();
        let others: Vec<&str> =
            standbys.filter(|it| **it != group.owner).filter_map(name).collect();
        let place = match others.join(", ") {
            _ if names.is_empty() => continue,
            others if others.is_empty() => "another member as soon as there is one".to_owned(),
            others => others,
        };
        let (owner, every) =
            (name(&group.owner).unwrap_or_default(), format_duration(group.interval()));
        lines.push(format!("raptor copies {names} from {owner} to {place}, every {every}"));
    }
    if !lines.is_empty() {
        lines.push(
            "Tasks that write pause for a moment then. `x-raptor: {copies: 0}` at a volume switches it off, \
             and `x-raptor: {volumes: {copies: 0}}` at the top of the file for all"
                .to_owned(),
        );
    }
    let is_new = |time: &u64| {
        before.is_none_or(|old| failover(old) != Some(*time) || old.grantors != record.grantors)
    };
    let Some(after_ms) = failover(&record).filter(is_new) else {
        return Ok(lines);
    };
    let after = format_duration(Duration::from_millis(after_ms));
    for VolumeGroup { owner, .. } in volume_groups(app, &record) {
        let (grantors, owner) = (record.grantors.get(&owner), name(&owner).unwrap_or_default());
        let names = grantors.and_then(|it| Some((name(&it.standby)?, name(&it.witness)?)));
        lines.push(match names {
            Some((standby, witness)) => format!(
                "If {owner} is silent for {after}, {app} fails over to {standby} with all its data. {owner} kills \
                 the tasks with data if it reaches neither {standby} nor the witness {witness}"
            ),
            None => format!("warning: {app} cannot fail over from {owner} yet; `raptor status` says why"),
        });
    }
    Ok(lines)
}

/// Warns of the named snapshots that only `leaving` members keep.
pub async fn warn_of_lost_snapshots(
    globals: &GlobalOptions,
    client: &ApiClient,
    leaving: &BTreeSet<NodeId>,
) {
    // A removal must work in a cluster that is in trouble.
    let (list, document) = tokio::join!(
        timeout(LIST_TIMEOUT, client.call(&ListSnapshots)),
        timeout(LIST_TIMEOUT, client.document())
    );
    let stores = list.into_iter().flatten().next().unwrap_or_default().stores;
    let apps = document.into_iter().flatten().next().map(|it| records(&it)).unwrap_or_default();
    for warning in lost_snapshots(&apps, &stores, leaving) {
        globals.note(&format!("warning: {warning}"));
    }
}

/// `stores` are those of the members that have answered in time. For the others, the document tells.
fn lost_snapshots(
    apps: &AppRecords,
    stores: &[StoreReport],
    leaving: &BTreeSet<NodeId>,
) -> Vec<String> {
    let held = |is_leaving: bool| -> BTreeSet<String> {
        let stores = stores.iter().filter(|it| leaving.contains(&it.holder) == is_leaving);
        let all = stores.flat_map(|store| store.snapshots.iter().map(move |it| (store, it)));
        all.filter(|(_, snapshot)| !snapshot.name.is_empty())
            .map(|(store, snapshot)| format!("{} of {}", snapshot.name, store.id.app))
            .collect()
    };
    let names = abridged_list(held(true).difference(&held(false)), NAMES_MAX);
    let mut warnings = Vec::new();
    if !names.is_empty() {
        warnings.push(format!(
            "these snapshots are on no other member: {names}. `raptor volume restore VOLUME --at NAME --as \
             NEW --node OTHER` saves one"
        ));
    }
    let is_unlisted = |node: &NodeId| stores.iter().all(|store| store.holder != *node);
    let unknown =
        apps.iter().filter(|(_, it)| it.snapshot_holders.intersection(leaving).any(is_unlisted));
    let unknown = abridged_list(unknown.map(|(app, _)| app), NAMES_MAX);
    if !unknown.is_empty() {
        warnings.push(format!(
            "named snapshots of {unknown} go with it, and may be on no other member; `raptor volume history \
             VOLUME` lists those that can be reached"
        ));
    }
    warnings
}

/// Takes a last snapshot on those of the `leaving` members that answer. Their services start from it.
pub async fn copy_before_removal(
    globals: &GlobalOptions,
    client: &ApiClient,
    leaving: &BTreeSet<NodeId>,
) {
    let Ok((document, members)) = tokio::try_join!(client.document(), client.members()) else {
        return;
    };
    let answers =
        |node: NodeId| members.iter().any(|it| it.id == node && it.status == Status::Alive);
    for (app, record) in &records(&document) {
        for group in volume_groups(app, record) {
            let mut standbys = record.standbys.get(&group.owner).into_iter().flatten();
            if leaving.contains(&group.owner)
                && answers(group.owner)
                && standbys.any(|node| !leaving.contains(node))
                && let Err(why) = take(client, &group, SnapshotKind::Scheduled, "").await
            {
                globals.note(&format!("warning: {app} gets no last snapshot: {why}"));
            }
        }
    }
}

/// The error is for people.
pub async fn take(
    client: &ApiClient,
    group: &VolumeGroup,
    kind: SnapshotKind,
    name: &str,
) -> Result<(), String> {
    let request =
        TakeSnapshot { node: group.owner, app: group.app.clone(), kind, name: name.to_owned() };
    match timeout(SNAPSHOT_TIMEOUT, announced("a snapshot", client.call(&request))).await {
        Ok(taken) => taken.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err("it takes longer than a minute".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::snapshot::{Snapshot, StoreId};

    use super::*;

    #[test]
    fn removal_warns_of_named_snapshots_also_if_their_member_is_silent() {
        let [leaves, stays] = [1, 2].map(|number| key(number).node_id());
        let record = AppRecord { snapshot_holders: [leaves].into(), ..AppRecord::default() };
        let apps = [("shop".to_owned(), record)].into();
        let store = |holder| StoreReport {
            id: StoreId { app: "shop".to_owned(), owner: stays },
            holder,
            snapshots: vec![Snapshot { name: "monday".to_owned(), ..Snapshot::default() }],
            notice: None,
        };
        let warnings =
            |stores: &[StoreReport]| lost_snapshots(&apps, stores, &[leaves].into()).concat();
        assert!(warnings(&[store(leaves)]).contains("on no other member: monday of shop"));
        assert!(warnings(&[]).contains("named snapshots of shop"));
        assert_eq!(warnings(&[store(leaves), store(stays)]), "");
    }
}
