//! What happens when the volumes of a dead member start again from their copies.

use std::collections::BTreeSet;

use raptor_model::snapshot::{Snapshot, StoreId, StoreReport};
use raptor_model::{AppRecord, AppRecords, MemberAttributes, Name, NodeId};
use serde::{Deserialize, Serialize};

use crate::services::copies::{SWITCHED_OFF, declaring_spec, exclusion, latest_copy};
use crate::services::volumes::{AppVolume, app_data, app_volumes, volumes_of};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    pub app: String,
    pub previous_owner: NodeId,
    /// The same member, if it answers and has only lost the volume.
    pub owner: NodeId,
    pub owner_name: Name,
    pub services: BTreeSet<String>,
    pub volumes: Vec<RecoveredVolume>,
    /// The app's other data on the dead member. The services that use it stay down.
    pub stranded: BTreeSet<String>,
    /// False if the file places one of the services on other members. It follows its data all the same.
    pub fits_placement: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredVolume {
    pub name: String,
    pub is_container: bool,
    /// Its keys in [`AppRecord::volumes`].
    pub keys: BTreeSet<String>,
    /// The store, its member, and the snapshot. None for a cache, which begins empty.
    pub copy: Option<(StoreId, NodeId, Snapshot)>,
}

/// Plans the recovery of the volume `name`, and of all that its app has on the same member. `members` are
/// those that answer, and `is_missing` says whether one of them has lost it. The error is for people.
pub fn plan_recovery(
    (apps, name): (&AppRecords, &str),
    (members, wanted): (&[MemberAttributes], Option<NodeId>),
    stores: &[StoreReport],
    is_missing: bool,
) -> Result<RecoveryPlan, String> {
    let member = |node: NodeId| members.iter().find(|member| member.id == node);
    let mut uses = app_volumes(apps);
    uses.retain(|volume| volume.name == name && !volume.placed_by.is_empty());
    let lost = uses.iter().filter_map(|volume| Some((volume, volume.node?)));
    let Some((volume, previous_owner)) = lost.min_by_key(|(_, node)| member(*node).is_some())
    else {
        return Err(format!("no app has a volume {name} that could be recovered"));
    };
    let (app, record, alive) = (&volume.app, &apps[&volume.app], member(previous_owner));
    if let Some(owner) = alive.filter(|it| !is_missing || wanted.is_some_and(|node| node != it.id))
    {
        return Err(format!(
            "{name} is on {}, which answers; `raptor volume restore {name} --at TIME` goes back to a \
             snapshot",
            owner.name
        ));
    }
    let Some((store, _)) = latest_copy(record, volume, stores) else {
        return Err(format!(
            "no member that answers has a copy of {name}; `raptor volume create {name} --node NAME` \
             begins with an empty one"
        ));
    };
    let mut all = volumes_of(app, record);
    all.retain(|it| it.node == volume.node && !it.placed_by.is_empty());
    all.retain(|it| alive.is_none() || it.name == name);
    let volumes: Vec<_> = all.iter().filter_map(|it| recovered(record, it, stores)).collect();
    all.retain(|it| volumes.iter().any(|recovered| recovered.name == it.name));
    let services: BTreeSet<String> = all.into_iter().flat_map(|volume| volume.services).collect();
    let fits = |member: &MemberAttributes| {
        let mut specs = services.iter().filter_map(|service| {
            record.current_specs().find_map(|spec| spec.services.get(service))
        });
        specs.all(|service| service.placement.allows(member, ""))
    };
    // A worker reads no other member's store.
    let able = members.iter().filter(|it| {
        !it.role.is_worker() || (fits(it) && [store.holder, store.id.owner].contains(&it.id))
    });
    let wanted = alive.map(|owner| owner.id).or(wanted);
    let owner = able
        .filter(|member| wanted.is_none_or(|node| node == member.id))
        .min_by_key(|member| (!fits(member), member.id != store.holder))
        .ok_or("that member does not answer, or is a worker that is no standby of the volume")?;
    let stranded = app_data(app, record).into_iter().filter(|(node, data)| {
        *node == previous_owner && alive.is_none() && volumes.iter().all(|it| it.name != *data)
    });
    Ok(RecoveryPlan {
        app: app.clone(),
        previous_owner,
        owner: owner.id,
        owner_name: owner.name.clone(),
        stranded: stranded.map(|(_, data)| data).filter(|it| is_awaited(record, app, it)).collect(),
        fits_placement: fits(owner),
        services,
        volumes,
    })
}

/// False for the data of a global service, and for a volume that an earlier revision has left.
fn is_awaited(record: &AppRecord, app: &str, data: &str) -> bool {
    (data.starts_with('/') && record.volumes.contains_key(data))
        || volumes_of(app, record).iter().any(|it| it.name == data && !it.placed_by.is_empty())
}

fn recovered(
    record: &AppRecord,
    volume: &AppVolume,
    stores: &[StoreReport],
) -> Option<RecoveredVolume> {
    let copy = match exclusion(declaring_spec(record, volume)?, &volume.key) {
        Some(SWITCHED_OFF) => None,
        Some(_) => return None,
        None => Some(latest_copy(record, volume, stores)?),
    };
    Some(RecoveredVolume {
        name: volume.name.clone(),
        is_container: volume.is_container,
        keys: volume.placed_by.clone(),
        copy: copy.map(|(store, snapshot)| (store.id.clone(), store.holder, snapshot.clone())),
    })
}
