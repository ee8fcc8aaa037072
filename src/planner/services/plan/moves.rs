//! Plans the moves of data between reachable members: which services must move together, and where
//! they can go.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{
    AppName, AppRecord, AppRecords, Attempt, DataKey, Name, NodeId, Purpose, ServiceName,
};
use serde::{Deserialize, Serialize};

use crate::services::desired::owning_service;
use crate::services::plan::drain::DrainForecast;
use crate::services::plan::placement::{MemberView, MemberViews, PlacementError, Placer};
use crate::services::plan::view::{AppView, ServiceTarget};
use crate::services::replication::{Exclusion, volume_exclusion};
use crate::services::volumes::{
    AppVolume, app_volumes, data_name, is_used_globally, occupying_app, volumes_of,
};

/// A planned move of volumes to another member, with the services of one app that share them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataMove {
    /// The name of the app.
    pub app: AppName,
    /// The app's deploy attempt when the move was planned. A later deploy may need other data, so
    /// it aborts the move.
    pub attempt: Attempt,
    /// The member that has the data now.
    pub source: NodeId,
    /// The name of `source`, for messages.
    pub source_name: Name,
    /// The member that receives the data.
    pub target: NodeId,
    /// The name of `target`, for messages.
    pub target_name: Name,
    /// The services that move with the data.
    pub services: BTreeSet<ServiceName>,
    /// The keys in [`raptor_model::AppRecord::owners`] whose owner changes.
    pub keys: BTreeSet<DataKey>,
    /// The names of the volumes to transfer. This may be empty for an exclusive service.
    pub volumes: BTreeSet<String>,
    /// Those of `volumes` that are original host directories. They leave only with the user's
    /// consent, because other programs would go on using the files on the source.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub originals: BTreeSet<String>,
}

impl DataMove {
    /// Returns the volumes to transfer, or `None` if the app was deployed or its data has moved
    /// since the planning.
    pub fn current_volumes(&self, record: &AppRecord) -> Option<Vec<AppVolume>> {
        let is_owned = |key: &DataKey| record.owners.get(key) == Some(&self.source);
        if record.intent.desired != self.attempt || !self.keys.iter().all(is_owned) {
            return None;
        }
        Some(volumes_with(&self.app, record, &self.keys))
    }
}

/// The data that `service move` or a drain transfers, and the data that has to stay.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MovePlan {
    /// The moves to perform.
    pub moves: Vec<DataMove>,
    /// The services whose data cannot move, as `APP/SERVICE`, each with an explanation for the
    /// user.
    pub staying: BTreeMap<String, String>,
    /// The services without data that a drain does not move. This is empty unless the plan is for a
    /// drain.
    #[serde(flatten)]
    pub drain: DrainForecast,
}

/// The reason why data cannot move.
#[derive(Debug, thiserror::Error)]
enum MoveError {
    #[error(
        "{path} is a directory on the host, which other programs may use; `raptor service move` \
         takes it to another member"
    )]
    HostPath { path: String },
    #[error("raptor does not copy {volume} ({reason})")]
    NotCopied { volume: String, reason: String },
    #[error("the app {app} also uses {volume}")]
    SharedWithApp { volume: String, app: AppName },
    #[error("a global service also uses {key}")]
    SharedWithGlobalService { key: String },
    #[error("it uses the network of {leader}, which has no data to follow")]
    LeaderStays { leader: ServiceName },
    #[error(
        "the member with its data is unreachable; run `raptor volume recover {volume}` to start from a copy"
    )]
    OwnerUnreachable { volume: String },
    #[error("{0} is a worker, and data cannot be moved off a worker")]
    OwnerIsWorker(Name),
    #[error("a deploy of its app is in progress")]
    DeployInProgress,
    /// The member that the user has named cannot take the data.
    #[error("{member} {reason}")]
    UnsuitableDestination { member: Name, reason: DestinationError },
    /// No member can take the data. `member` is the best candidate.
    #[error("no other member can take it: {member} {reason}")]
    NoSuitableDestination { member: Name, reason: DestinationError },
    #[error("no other full member is available")]
    NoDestination,
}

/// The reason why a member cannot be the destination of a move. The message follows the member's
/// name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum DestinationError {
    #[error("is unreachable")]
    Unreachable,
    #[error("is drained")]
    Drained,
    #[error("has a full disk")]
    DiskFull,
    #[error("does not accept tasks")]
    RejectsTasks,
    #[error("{0}")]
    NoDocker(String),
    #[error("does not have the required runtime plug-in")]
    NoPlugin,
    #[error("has an architecture that the image does not support")]
    WrongArchitecture,
    #[error("does not match the placement rules in the Compose file")]
    NotSelected,
    #[error("cannot run {service} ({cause})")]
    CannotPlace { service: ServiceName, cause: Box<PlacementError> },
}

/// Services that must move together, and the ownership keys of their data on one member.
#[derive(Default)]
struct MoveGroup<'a> {
    services: BTreeMap<&'a ServiceName, &'a ServiceTarget>,
    keys: BTreeSet<DataKey>,
}

/// A planner for the data moves of one app.
pub struct MovePlanner<'a> {
    /// All apps, including those that may share a volume with this app.
    pub apps: &'a AppRecords,
    /// The app whose data moves.
    pub view: &'a AppView,
    /// All members, with the load of the other apps.
    pub members: &'a MemberViews,
}

impl<'a> MovePlanner<'a> {
    /// Adds the moves that bring all data of `service` to `target`.
    pub fn move_service(&self, service: &ServiceName, target: NodeId, plan: &mut MovePlan) {
        if self.view.service(service).is_some_and(|service| service.is_global && service.has_data) {
            let reason = "it is a global service, with separate data on each member";
            plan.staying.insert(format!("{}/{service}", self.view.name), reason.to_owned());
        }

        let sources: BTreeSet<NodeId> = self.view.volumes.values().copied().collect();
        for source in sources.into_iter().filter(|node| *node != target) {
            for unit in self.units(source).iter().filter(|unit| unit.services.contains_key(service))
            {
                self.add(unit, source, Some(target), plan);
            }
        }
    }

    /// Adds the moves that take all data of the app's services away from `source`.
    pub fn drain(&self, source: NodeId, plan: &mut MovePlan) {
        for unit in self.units(source) {
            self.add(&unit, source, None, plan);
        }
    }

    /// Splits the services with data on `source` into groups that can move independently.
    fn units(&self, source: NodeId) -> Vec<MoveGroup<'a>> {
        let view = self.view;
        let mut units: Vec<MoveGroup<'a>> = Vec::new();
        let services = view.revisions.get(view.target_revision()).into_iter().flatten();
        for (name, target) in services.filter(|(_, target)| !target.is_global) {
            // The paths of a host directory move together, even those that no service mounts.
            let whole = |key: &DataKey| match self.apps.get(&view.name) {
                Some(record) if key.is_host_path() => data_name(&view.name, record, key).into(),
                _ => key.clone(),
            };
            let is_used = |key: &&DataKey| {
                target.all_pinning_resources().any(|used| used.overlaps(&whole(key)))
            };
            let owned =
                view.volumes.iter().filter(|(_, node)| **node == source).map(|(key, _)| key);
            let keys: BTreeSet<DataKey> = owned.filter(is_used).cloned().collect();
            if keys.is_empty() {
                continue;
            }

            let mut unit = MoveGroup { services: [(name, target)].into(), keys };
            let joined: Vec<_> =
                units.extract_if(.., |other| self.must_move_together(&unit, other)).collect();
            for other in joined {
                unit.services.extend(other.services);
                unit.keys.extend(other.keys);
            }
            units.push(unit);
        }
        units
    }

    /// Returns whether two groups of services share a volume or a network. All written paths of the
    /// project directory count as one volume.
    fn must_move_together(&self, one: &MoveGroup<'_>, other: &MoveGroup<'_>) -> bool {
        let names = |unit: &MoveGroup<'_>| -> BTreeSet<String> {
            let Some(record) = self.apps.get(&self.view.name) else { return BTreeSet::new() };
            unit.keys.iter().map(|key| data_name(&self.view.name, record, key)).collect()
        };
        let follows = |one: &MoveGroup<'_>, other: &MoveGroup<'_>| {
            let mut leaders =
                one.services.values().filter_map(|service| service.network_of.as_ref());
            leaders.any(|leader| other.services.contains_key(leader))
        };
        !names(one).is_disjoint(&names(other)) || follows(one, other) || follows(other, one)
    }

    /// Adds the move of `unit` to `plan`, or the reason why its services stay. `wanted` is the
    /// user's destination.
    fn add(
        &self,
        unit: &MoveGroup<'_>,
        source: NodeId,
        wanted: Option<NodeId>,
        plan: &mut MovePlan,
    ) {
        let app = &self.view.name;
        let Some(record) = self.apps.get(app) else { return };
        let services = unit.services.keys().map(|name| owning_service(name));
        let volumes = volumes_with(app, record, &unit.keys);
        let originals = volumes.iter().filter(|volume| volume.is_original);
        let originals: BTreeSet<String> = originals.map(|volume| volume.name.clone()).collect();
        let planned = self.check_source(unit, source, record, &volumes).and_then(|source_name| {
            // Only a user who names the service and its destination is asked for consent.
            if let Some(path) = originals.first().filter(|_| wanted.is_none()) {
                return Err(MoveError::HostPath { path: path.clone() });
            }
            let standbys = record.ownership.standbys.get(&source).cloned().unwrap_or_default();
            Ok((source_name, self.choose_destination(unit, source, wanted, &standbys)?))
        });
        match planned {
            Ok((source_name, (target, target_name))) => plan.moves.push(DataMove {
                app: app.clone(),
                attempt: record.intent.desired.clone(),
                source,
                source_name,
                target,
                target_name,
                services: services.collect(),
                keys: unit.keys.clone(),
                volumes: volumes.into_iter().map(|volume| volume.name).collect(),
                originals,
            }),
            Err(error) => {
                for service in services {
                    plan.staying.insert(format!("{app}/{service}"), error.to_string());
                }
            }
        }
    }

    /// Checks that `unit` can leave `source`, and returns the name of that member.
    fn check_source(
        &self,
        unit: &MoveGroup<'_>,
        source: NodeId,
        record: &AppRecord,
        volumes: &[AppVolume],
    ) -> Result<Name, MoveError> {
        let all = app_volumes(self.apps);
        for volume @ AppVolume { name, .. } in volumes {
            if let Some(reason) = volume_exclusion(record, volume)
                && !matches!(reason, Exclusion::SwitchedOff | Exclusion::NeedsConsent)
            {
                return Err(MoveError::NotCopied {
                    volume: name.clone(),
                    reason: reason.to_string(),
                });
            }
            let mut uses =
                all.iter().filter(|used| used.name == *name && used.node == Some(source));
            if let Some(other) = uses.find(|used| used.app != volume.app) {
                return Err(MoveError::SharedWithApp {
                    volume: name.clone(),
                    app: other.app.clone(),
                });
            }
        }
        if let Some(key) = unit.keys.iter().find(|key| is_used_globally(record, key)) {
            return Err(MoveError::SharedWithGlobalService { key: key.to_string() });
        }

        let mut leaders = unit.services.values().filter_map(|service| service.network_of.as_ref());
        if let Some(leader) = leaders.find(|leader| !unit.services.contains_key(leader)) {
            return Err(MoveError::LeaderStays { leader: leader.to_owned() });
        }

        let Some(owner) = self.members.get(&source).filter(|member| member.is_alive) else {
            let first = volumes.first().map_or("VOLUME", |volume| &volume.name);
            return Err(MoveError::OwnerUnreachable { volume: first.to_owned() });
        };
        if !owner.role.may(Purpose::TransferVolumes) {
            return Err(MoveError::OwnerIsWorker(owner.name.clone()));
        }
        if self.view.is_deploying() {
            return Err(MoveError::DeployInProgress);
        }
        Ok(owner.name.clone())
    }

    /// Chooses the member to which `unit` moves, which must be `wanted` if that is set.
    ///
    /// A standby is preferred, because it already has the images and most of the data.
    fn choose_destination(
        &self,
        unit: &MoveGroup<'_>,
        source: NodeId,
        wanted: Option<NodeId>,
        standbys: &BTreeSet<NodeId>,
    ) -> Result<(NodeId, Name), MoveError> {
        let mut others: Vec<(&NodeId, &MemberView)> = self.members.iter().collect();
        // Data cannot leave a worker again, and would prevent the removal of a stand-in. Only an
        // operator sends it there.
        others.retain(|(node, member)| {
            let is_eligible = member.role.may(Purpose::TransferVolumes) && !member.is_stand_in;
            **node != source && wanted.map_or(is_eligible, |wanted| wanted == **node)
        });
        // A member rejects a volume whose name another app uses there.
        let is_occupied = |node: NodeId| {
            unit.keys
                .iter()
                .any(|key| occupying_app(self.apps, &self.view.name, key.as_str(), node).is_some())
        };
        others.sort_by_key(|(node, member)| {
            (is_occupied(**node), member.is_suspect, !standbys.contains(node), member.tasks)
        });

        let mut first_error = None;
        for (node, member) in others {
            let error = unit.services.iter().find_map(|(service, target)| {
                self.destination_error(*node, member, service, target)
            });
            let Some(reason) = error else { return Ok((*node, member.name.clone())) };

            let member = member.name.clone();
            first_error.get_or_insert(match wanted {
                Some(_) => MoveError::UnsuitableDestination { member, reason },
                None => MoveError::NoSuitableDestination { member, reason },
            });
        }
        Err(first_error.unwrap_or(MoveError::NoDestination))
    }

    /// Returns why `member` cannot run `service`, or `None` if it can.
    fn destination_error(
        &self,
        node: NodeId,
        member: &MemberView,
        service: &ServiceName,
        target: &ServiceTarget,
    ) -> Option<DestinationError> {
        if member.is_alive
            && let Some(lack) = member.lack_of_docker(target)
        {
            return Some(DestinationError::NoDocker(lack));
        }

        let checks = [
            (!member.is_alive, DestinationError::Unreachable),
            (member.is_drained, DestinationError::Drained),
            (member.is_disk_full, DestinationError::DiskFull),
            (member.rejects_tasks, DestinationError::RejectsTasks),
            (!member.has_plugin_for(target), DestinationError::NoPlugin),
            (!member.supports_image_architecture(target), DestinationError::WrongArchitecture),
            (!member.meets_placement_rules(node, target), DestinationError::NotSelected),
        ];
        if let Some((_, reason)) = checks.into_iter().find(|(applies, _)| *applies) {
            return Some(reason);
        }

        // A stand-in gets here only if the operator has named it.
        let alone = [(node, MemberView { is_stand_in: false, ..member.clone() })].into();
        let cause = Box::new(Placer::new(self.view, &alone).best(service, target, &[]).err()?);
        Some(DestinationError::CannotPlace { service: service.to_owned(), cause })
    }
}

fn volumes_with(app: &AppName, record: &AppRecord, keys: &BTreeSet<DataKey>) -> Vec<AppVolume> {
    let mut volumes = volumes_of(app, record);
    volumes.retain(|volume| !volume.ownership_keys.is_disjoint(keys));
    volumes
}

#[cfg(test)]
mod tests {
    use raptor_model::{AppIntent, DataOwnership, Role};
    use serde_json::{Value, json};

    use super::*;
    use crate::services::desired::service_targets;
    use crate::services::plan::placement::testing::{members, node};

    fn mount(name: &str) -> Value {
        let source = match name.as_bytes()[0] {
            b'/' => json!({"type": "host_path", "path": name}),
            b'.' => json!({"type": "project", "path": name, "is_written": true}),
            _ => json!({"type": "volume", "name": name}),
        };
        json!({"target": name, "source": source})
    }

    /// Builds an app whose services mount the given data. All data is on member 1, whose standby is
    /// member 3.
    fn app(name: &str, services: &[(&str, &[&str])]) -> AppRecord {
        let mounts = |data: &[&str]| data.iter().copied().map(mount).collect::<Vec<_>>();
        let specs: BTreeMap<_, _> =
            services.iter().map(|(name, data)| (*name, json!({"mounts": mounts(data)}))).collect();
        let volumes = json!({
            "a": {"name": "a"}, "b": {"name": "b"}, "c": {"name": "c"},
            "photos": {"name": "photos", "external": true},
        });
        let copy_policies = json!({"c": {"copies": 0}});
        let spec = json!({
            "name": name, "services": specs, "volumes": volumes, "copy_policies": copy_policies,
        });
        AppRecord {
            intent: AppIntent {
                desired: "r".into(),
                revisions: [("r".into(), spec.to_string().into())].into(),
                ..AppIntent::default()
            },
            last_good: Some("r".into()),
            ownership: DataOwnership {
                standbys: [(node(1), [node(3)].into())].into(),
                ..DataOwnership::default()
            },
            owners: services
                .iter()
                .flat_map(|(_, data)| *data)
                .map(|key| ((*key).into(), node(1)))
                .collect(),
            ..AppRecord::default()
        }
    }

    /// Plans the moves of the first app, and returns a line for each move and for each service that
    /// stays.
    fn planned(records: &[AppRecord], members: &MemberViews, service: Option<&str>) -> Vec<String> {
        let spec = |record: &AppRecord| record.current_specs().next().unwrap().clone();
        let apps = records.iter().map(|app| (spec(app).name, app.clone().into())).collect();
        let record = &records[0];
        let view = AppView {
            name: spec(record).name,
            volumes: crate::services::host_directories::binding_owners(record),
            desired: record.intent.desired.clone(),
            last_good: record.last_good.clone(),
            revisions: [("r".into(), service_targets(record, &spec(record), &|_| String::new()))]
                .into(),
            ..AppView::default()
        };
        let planner = MovePlanner { apps: &apps, view: &view, members };
        let mut plan = MovePlan::default();
        match service {
            Some(service) => planner.move_service(&service.into(), node(2), &mut plan),
            None => planner.drain(node(1), &mut plan),
        }
        let join = |set: &BTreeSet<String>| set.iter().cloned().collect::<Vec<_>>().join("+");
        let moves = plan.moves.iter().map(|planned| {
            assert_eq!(planned.current_volumes(record).unwrap().len(), planned.volumes.len());
            format!(
                "{} with {} to {}",
                join(&planned.services.iter().map(ToString::to_string).collect()),
                join(&planned.volumes),
                planned.target_name
            )
        });
        moves.chain(plan.staying.iter().map(|(name, why)| format!("{name}: {why}"))).collect()
    }

    #[test]
    fn data_moves_to_a_stand_in_only_if_the_operator_names_it() {
        let shop = [app("shop", &[("db", &["a"])])];
        let mut members = members(2);
        members.get_mut(&node(2)).unwrap().is_stand_in = true;

        assert_eq!(planned(&shop, &members, None), ["shop/db: no other full member is available"]);
        assert_eq!(planned(&shop, &members, Some("db")), ["db with a to m2"]);
    }

    #[test]
    fn services_that_share_data_move_together_and_a_drain_prefers_the_standby() {
        let shop = [app(
            "shop",
            &[
                ("db", &["a"]),
                ("mail", &["b", "./x"]),
                ("own", &["c"]),
                ("sync", &["a", "b"]),
                ("up", &["./y"]),
                ("web", &[]),
            ],
        )];
        let together = "db+mail+sync+up with a+b+shop.project to";
        assert_eq!(planned(&shop, &members(3), Some("db")), [format!("{together} m2")]);
        assert_eq!(planned(&shop, &members(3), Some("web")), [""; 0]);
        assert_eq!(
            planned(&shop, &members(3), None),
            ["own with c to m3".to_owned(), format!("{together} m3")]
        );
    }

    #[test]
    fn move_brings_split_data_together() {
        let mut shop = app("shop", &[("db", &["a", "b"])]);
        shop.owners.insert("a".into(), node(2));
        assert_eq!(planned(&[shop], &members(2), Some("db")), ["db with b to m2"]);
    }

    #[test]
    fn data_that_raptor_cannot_take_along_keeps_all_its_services() {
        let stays = |records: &[AppRecord], why: &str| {
            let lines = planned(records, &members(3), Some("db"));
            assert!(lines[0].starts_with("shop/db: ") && lines[0].contains(why), "{lines:?}");
        };
        let shop = |data| app("shop", &[("db", &["a"]), ("web", &["a", data])]);
        stays(&[shop("photos")], "photos (external)");
        stays(&[shop("b"), app("blog", &[("db", &["b"])])], "the app blog also uses b");
        stays(
            &[AppRecord { observed: shop("b").observed, last_good: None, ..shop("b") }],
            "a deploy",
        );
    }

    #[test]
    fn original_host_directory_leaves_only_in_a_move_that_names_its_service() {
        let shop = [app("shop", &[("db", &["a", "/srv", "/srv/inner", "/etc/localtime"])])];

        assert_eq!(planned(&shop, &members(2), Some("db")), ["db with /srv+a to m2"]);
        let lines = planned(&shop, &members(2), None);
        assert!(lines[0].starts_with("shop/db: /srv is a directory on the host"), "{lines:?}");
    }

    #[test]
    fn both_members_must_be_able() {
        type Change = fn(&mut MemberView);
        let shop = [app("shop", &[("db", &["a"])])];
        let changes: [(u64, Change, &str); 5] = [
            (1, |member| member.is_alive = false, "`raptor volume recover a`"),
            (1, |member| member.role = Role::Worker, "m1 is a worker"),
            (2, |member| member.is_alive = false, "m2 is unreachable"),
            (2, |member| member.is_drained = true, "m2 is drained"),
            (2, |member| member.is_disk_full = true, "m2 has a full disk"),
        ];
        for (number, change, why) in changes {
            let mut members = members(2);
            change(members.get_mut(&node(number)).unwrap());
            for service in [Some("db"), None] {
                let lines = planned(&shop, &members, service);
                assert!(lines[0].contains(why), "{lines:?}");
            }
        }
        let mut members = members(2);
        members.get_mut(&node(2)).unwrap().role = Role::Worker;
        assert!(
            planned(&shop, &members, Some("db"))[0]
                .ends_with("does not match the placement rules in the Compose file")
        );
        assert!(planned(&shop, &members, None)[0].ends_with("no other full member is available"));
    }
}
