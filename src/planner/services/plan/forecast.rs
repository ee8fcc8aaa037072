//! Predicts what would happen to the services and their data if members died.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::lease::Grantor;
use raptor_model::snapshot::{RepositoryReport, VolumeProtectionStatus};
use raptor_model::{AppName, AppRecord, AppRecords, Name, NodeId, Purpose, ServiceName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::services::failover::lease_terms;
use crate::services::host_directories::is_original;
use crate::services::plan::dry_run::simulate_until_settled;
use crate::services::plan::placement::able_members;
use crate::services::plan::{AppView, MemberViews, ServicePlan};
use crate::services::replication::{VolumeGroup, latest_copy, volume_groups};
use crate::services::volumes::{app_data_locations, data_name, volumes_of};

/// The cluster as the coordinator sees it, and the members that are assumed to die.
pub struct AssumedFailure<'a> {
    /// The members that are assumed to die.
    pub dead: &'a BTreeSet<NodeId>,
    /// All members, including those in `dead`.
    pub members: &'a MemberViews,
    /// The current state of each app, by app name.
    pub views: &'a BTreeMap<AppName, AppView>,
    /// All apps, including removed apps that have left data.
    pub records: &'a AppRecords,
    /// The current replication status of the volumes, by app name.
    pub copies: BTreeMap<&'a AppName, &'a [VolumeProtectionStatus]>,
    /// The snapshots on the surviving members.
    pub repositories: &'a [RepositoryReport],
}

/// The services and volumes that an [`AssumedFailure`] affects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppForecast {
    /// The services whose tasks would move or stay down.
    pub services: Vec<ServiceForecast>,
    /// The volumes and written paths whose owner would be gone.
    pub volumes: Vec<VolumeForecast>,
    /// The volumes that survive, but lose all their standbys.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lose_copies: BTreeSet<String>,
}

/// The members on which a service runs once the survivors have taken over, before any new machine
/// has joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceForecast {
    /// The name of the app.
    pub app: AppName,
    /// The name of the service within the app.
    pub service: ServiceName,
    /// The member of each task before the failure, sorted by name.
    pub before: Vec<Name>,
    /// The member of each task after the failure, sorted by name.
    pub after: Vec<Name>,
    /// The reason why tasks would be missing, or `None` if the service would not have to wait.
    pub waits: Option<String>,
}

/// The fate of a volume or a written path whose owner dies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeForecast {
    /// The name of the app.
    pub app: AppName,
    /// The name of the volume, or an absolute path.
    pub volume: String,
    /// The member that has the data now, or `None` if that member has been evicted.
    pub owner: Option<Name>,
    /// The newest copy that survives, or `None` if no copy does.
    pub copy: Option<SurvivingCopy>,
    /// The standby that takes over automatically. If this is `None`, the volume waits for
    /// `raptor volume recover`.
    pub fails_over_to: Option<Name>,
    /// An explanation for the user, if a recovery alone would not bring the volume's services back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// A snapshot of a volume that would survive an [`AssumedFailure`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurvivingCopy {
    /// The name of the member or the backup target that stores the snapshot.
    pub holder: String,
    /// Whether `holder` is a backup target, as opposed to a member.
    pub is_backup: bool,
    /// The time until which the snapshot has all writes. Later writes would be lost.
    pub copied_at: Timestamp,
}

impl AssumedFailure<'_> {
    /// Predicts the effects of the failure, by running the planner without the dead members until it
    /// has nothing to do.
    pub fn forecast(&self) -> AppForecast {
        let mut views = self.views.clone();
        for view in views.values_mut() {
            view.tasks.retain(|task| !self.dead.contains(&task.node));
            view.is_member_missing = true;
            view.is_quiet = false;
        }

        let mut forecast =
            AppForecast { lose_copies: self.volumes_that_lose_copies(), ..AppForecast::default() };
        for (app, record) in self.records {
            forecast.volumes.extend(self.volumes(app, record, views.get_mut(app)));
        }

        let plans = self.settle(&mut views);
        for (app, view) in self.views {
            let fenced = self.services_without_lease(app);
            for (service, _) in view.services() {
                let before = self.task_members(view, service);
                let mut after = self.task_members(&views[app], service);
                let waits = match plans.get(app) {
                    _ if fenced.contains(service) => {
                        after.clear();
                        Some("its member gets no lease from its standby or its witness".to_owned())
                    }
                    Some(plan) => {
                        let waiting =
                            plan.waiting.iter().find(|waiting| waiting.service == *service);
                        waiting.map(|waiting| waiting.reason.clone())
                    }
                    None => Some("no full member is left to schedule it".to_owned()),
                };
                let stays_down = after.is_empty() && waits.is_some();
                if before == after && !stays_down {
                    continue;
                }

                forecast.services.push(ServiceForecast {
                    app: app.clone(),
                    service: service.clone(),
                    before,
                    after,
                    waits,
                });
            }
        }
        forecast
    }

    /// Returns the last plan of each app, or no plans if no member could be the coordinator.
    fn settle(&self, views: &mut BTreeMap<AppName, AppView>) -> BTreeMap<AppName, ServicePlan> {
        let mut members = self.members.clone();
        for (node, member) in &mut members {
            member.is_alive &= !self.dead.contains(node);
        }

        if !members.values().any(|member| member.is_alive && member.role.may(Purpose::Coordinate)) {
            return BTreeMap::new();
        }
        simulate_until_settled(views, &members)
    }

    /// Returns the services that a surviving owner would stop, because both of its grantors die.
    fn services_without_lease(&self, app: &AppName) -> BTreeSet<ServiceName> {
        let Some(record) = self.records.get(app) else { return BTreeSet::new() };
        let dies =
            |grantor: Grantor| grantor.member().is_some_and(|node| self.dead.contains(&node));

        let mut groups = volume_groups(app, record);
        groups.retain(|group| {
            let terms = lease_terms(app, record, group.owner);
            !self.dead.contains(&group.owner)
                && terms.is_some_and(|terms| terms.grantors.all().all(dies))
        });
        groups.iter().flat_map(VolumeGroup::services).cloned().collect()
    }

    fn volumes_that_lose_copies(&self) -> BTreeSet<String> {
        let dead: BTreeSet<Name> =
            self.dead.iter().filter_map(|node| self.name_of(*node)).collect();

        let mut volumes = BTreeSet::new();
        for status in self.copies.values().copied().flatten() {
            let owner_survives = status.owner.as_ref().is_some_and(|owner| !dead.contains(owner));
            let standbys_die = !status.standbys.is_empty()
                && status.standbys.iter().all(|standby| dead.contains(standby));
            if owner_survives && standbys_die {
                volumes.insert(status.volume.clone());
            }
        }
        volumes
    }

    /// Explains why no survivor could run one of the `services` of `app`. Returns `None` if all of
    /// them could run.
    fn recovery_obstacle(&self, app: &AppName, services: &[ServiceName]) -> Option<String> {
        let view = self.views.get(app)?;
        let mut survivors = self.members.clone();
        survivors.retain(|node, _| !self.dead.contains(node));

        services.iter().find_map(|service| {
            let error = able_members(&survivors, view.service(service)?).err()?;
            Some(format!("{service} could not start: {error}"))
        })
    }

    fn task_members(&self, view: &AppView, service: &ServiceName) -> Vec<Name> {
        let mut names: Vec<Name> = view
            .tasks
            .iter()
            .filter(|task| {
                task.service == *service && task.is_alive() && !task.is_draining_or_stopping()
            })
            .filter_map(|task| self.name_of(task.node))
            .collect();
        names.sort();
        names
    }

    /// Predicts the fate of an app's data on the dead members. Volumes that fail over get their new
    /// owner in `view`.
    fn volumes(
        &self,
        app: &AppName,
        record: &AppRecord,
        mut view: Option<&mut AppView>,
    ) -> Vec<VolumeForecast> {
        let mut uncopied = app_data_locations(app, record);
        // An original that no service writes any more belongs to the user alone.
        let used = volumes_of(app, record);
        uncopied.retain(|(_, name)| {
            !is_original(record, name) || used.iter().any(|volume| volume.name == *name)
        });
        let mut volumes = Vec::new();

        for group in volume_groups(app, record).iter().filter(|group| {
            self.dead.contains(&group.owner) || !self.members.contains_key(&group.owner)
        }) {
            let owner = self.name_of(group.owner);
            for volume in &group.volumes {
                let mut statuses = self.copies.get(app).copied().into_iter().flatten();
                let status =
                    statuses.find(|status| status.volume == volume.name && status.owner == owner);
                let successor =
                    status.and_then(|status| self.successor(record, group.owner, status));

                for key in &volume.ownership_keys {
                    uncopied.remove(&(group.owner, data_name(app, record, key)));
                    if let (Some(view), Some(successor)) = (&mut view, successor) {
                        view.volumes.insert(key.clone(), successor);
                    }
                }

                let on_member = latest_copy(record, volume, self.repositories)
                    .filter(|(_, snapshot)| !snapshot.is_damaged)
                    .and_then(|(repository, snapshot)| {
                        let holder = self.name_of(repository.holder)?.to_string();
                        Some(SurvivingCopy {
                            holder,
                            is_backup: false,
                            copied_at: snapshot.current_at,
                        })
                    });
                let backups = status.into_iter().flat_map(|status| &status.backups);
                let in_backups = backups.filter_map(|(target, copied_at)| {
                    Some(SurvivingCopy {
                        holder: target.clone(),
                        is_backup: true,
                        copied_at: (*copied_at)?,
                    })
                });

                volumes.push(VolumeForecast {
                    app: app.to_owned(),
                    volume: volume.name.clone(),
                    owner: owner.clone(),
                    copy: in_backups.chain(on_member).max_by_key(|copy| copy.copied_at),
                    fails_over_to: successor.and_then(|node| self.name_of(node)),
                    obstacle: self.recovery_obstacle(app, &volume.services),
                });
            }
        }

        for (node, volume) in uncopied.into_iter().filter(|(node, _)| self.dead.contains(node)) {
            let owner = self.name_of(node);
            volumes.push(VolumeForecast {
                app: app.to_owned(),
                volume,
                owner,
                copy: None,
                fails_over_to: None,
                obstacle: None,
            });
        }
        volumes
    }

    /// Returns the standby that would take over automatically. That needs both the standby and the
    /// witness to survive.
    fn successor(
        &self,
        record: &AppRecord,
        owner: NodeId,
        status: &VolumeProtectionStatus,
    ) -> Option<NodeId> {
        let grantors = record.ownership.grantors.get(&owner)?;
        let both_survive = grantors.members().all(|node| !self.dead.contains(&node));
        if both_survive && status.failover.as_ref()?.is_ready {
            Some(grantors.standby)
        } else {
            None
        }
    }

    fn name_of(&self, node: NodeId) -> Option<Name> {
        self.members.get(&node).map(|member| member.name.clone())
    }
}
