//! Assesses whether the volumes of an app would fail over, and what prevents that.

use std::time::Duration;

use raptor_model::display::printable_prefix;
use raptor_model::host_directory::is_host_directory;
use raptor_model::lease::{BucketTest, FailoverStatus, Grantor, Grantors, LeaseReport};
use raptor_model::snapshot::RepositoryId;
use raptor_model::{NodeId, Timestamp};

use super::{Assessment, REASON_LENGTH_MAX, names};
use crate::problems::volumes::{FailoverObstacle, VolumeCondition};
use crate::services::failover::{effective_failover_ms, has_fresh_copies};
use crate::services::replication::VolumeGroup;
use crate::services::volumes::{AppVolume, volumes_of};

/// The approximate time that the failure detector needs to declare an unreachable member failed.
const DETECTION_TIME: Duration = Duration::from_secs(5);

/// The prediction of whether the volumes of an unreachable owner will fail over.
pub(super) enum FailoverOutlook {
    Expected { standby: NodeId, at: Timestamp },
    Blocked { cause: String },
}

impl Assessment<'_> {
    fn is_unreachable(&self, node: NodeId) -> bool {
        self.members.get(&node).is_none_or(|member| member.unreachable_since.is_some())
    }

    fn join_names(&self, grantors: impl Iterator<Item = Grantor>, separator: &str) -> String {
        let name = |grantor: Grantor| {
            grantor.member().map_or(Grantor::BUCKET_NAME, |node| self.name(node))
        };
        grantors.map(name).collect::<Vec<_>>().join(separator)
    }

    /// Explains why `owner` has no grantors.
    fn missing_grantors(&self, owner: NodeId) -> FailoverObstacle {
        let standbys = self.record.ownership.standbys.get(&owner).into_iter().flatten();
        let mut tests = standbys
            .filter(|standby| **standby != owner)
            .flat_map(|standby| [owner, *standby])
            .filter_map(|node| self.members.get(&node)?.report)
            .flat_map(|report| report.bucket_tests.values());

        let cause = tests.find_map(|test| match test {
            BucketTest::Running | BucketTest::Passed => None,
            BucketTest::IgnoresConditions => Some("it ignores the conditions of writes".to_owned()),
            BucketTest::Failed(error) => Some(printable_prefix(error, REASON_LENGTH_MAX)),
        });
        cause.map_or(FailoverObstacle::NoGrantors, |cause| FailoverObstacle::UnfitBucket { cause })
    }

    /// Returns the error that keeps the standby or the witness from agreeing to a failover, if
    /// there is one.
    fn grantor_error(&self, owner: NodeId, grantors: Grantors) -> Option<String> {
        if self.fork_error(grantors.standby).is_some() {
            let standby = self.name(grantors.standby);
            return Some(format!("{standby} must first save its old volume as a fork"));
        }

        let id = RepositoryId { app: self.app.to_owned(), owner };
        let error = |node| self.members.get(&node)?.report?.failover_errors.get(&id);
        grantors.members().find_map(error).map(|error| printable_prefix(error, REASON_LENGTH_MAX))
    }

    /// Predicts whether the volumes of `group` will fail over. Returns `None` if their owner is
    /// reachable, or if only an operator recovers them.
    pub(super) fn failover_outlook(&self, group: &VolumeGroup) -> Option<FailoverOutlook> {
        let after = Duration::from_millis(effective_failover_ms(self.record)?)
            .saturating_sub(DETECTION_TIME);
        let since = self.members.get(&group.owner)?.unreachable_since?;
        let Some(grantors) = self.record.ownership.grantors.get(&group.owner).copied() else {
            return Some(FailoverOutlook::Blocked { cause: FailoverObstacle::NoGrantors.cause() });
        };

        if let Some(grantor) = grantors.members().find(|node| self.is_unreachable(*node)) {
            let cause = format!("{} is unreachable", self.name(grantor));
            return Some(FailoverOutlook::Blocked { cause });
        }
        if let Some(cause) = self.grantor_error(group.owner, grantors) {
            return Some(FailoverOutlook::Blocked { cause });
        }
        Some(FailoverOutlook::Expected { standby: grantors.standby, at: since.after(after) })
    }

    /// Returns why a group with a reachable owner could not fail over. Obstacles that pass in a
    /// moment are ignored.
    fn obstacle(&self, group: &VolumeGroup, lease: &LeaseReport) -> Option<FailoverObstacle> {
        let owner = self.name(group.owner);
        let Some(grantors) = self.record.ownership.grantors.get(&group.owner).copied() else {
            return Some(self.missing_grantors(group.owner));
        };
        let report = self.members.get(&group.owner)?.report?;

        if let Some(cause) = &lease.obstacle {
            let cause = printable_prefix(cause, REASON_LENGTH_MAX);
            return Some(FailoverObstacle::OnOwner { cause });
        }

        let silent = grantors.all().filter(|grantor| {
            lease.silent.contains(grantor)
                || grantor.member().is_some_and(|node| self.is_unreachable(node))
        });
        let silent = self.join_names(silent, " and ");
        if !silent.is_empty() {
            return Some(FailoverObstacle::NoLease { owner: owner.to_owned(), grantors: silent });
        }

        let mut left_out =
            report.owned.get(self.app).into_iter().flat_map(|owned| owned.left_out.keys());
        if let Some(name) =
            left_out.find(|name| group.volumes.iter().any(|volume| volume.name == **name))
        {
            return Some(FailoverObstacle::NotCopied { volume: name.clone() });
        }

        let is_stranded = |volume: &AppVolume| {
            volume.node == Some(group.owner)
                && is_host_directory(&volume.name)
                && !volume.ownership_keys.is_empty()
                && !group.volumes.contains(volume)
        };
        if let Some(volume) = volumes_of(self.app, self.record).into_iter().find(is_stranded) {
            return Some(FailoverObstacle::HostDirectory { path: volume.name });
        }

        let cause = self.grantor_error(group.owner, grantors)?;
        Some(FailoverObstacle::OnGrantor { cause })
    }

    /// Returns whether a failover could happen now: the standby and the witness both renew the
    /// owner's lease, and the standby has a recent copy of each volume.
    fn is_ready_for_failover(
        &self,
        group: &VolumeGroup,
        lease: &LeaseReport,
        grantors: Grantors,
    ) -> bool {
        let repositories =
            self.repositories().filter(|repository| repository.holder == grantors.standby);
        lease.grantors == Some(grantors)
            && grantors.all().all(|grantor| lease.granted_by.contains(&grantor))
            && has_fresh_copies(
                self.record,
                group,
                &repositories.cloned().collect::<Vec<_>>(),
                self.now,
            )
    }

    /// Records a warning if a failover of `group` would have to unpack all of its data.
    fn check_warm_standby(&mut self, group: &VolumeGroup, volumes: &str) {
        let Some(grantors) = self.record.ownership.grantors.get(&group.owner) else { return };
        let id = RepositoryId { app: self.app.to_owned(), owner: group.owner };
        let report = self.members.get(&grantors.standby).and_then(|member| member.report);
        let Some(cause) = report.and_then(|report| report.cold_standbys.get(&id)) else { return };

        let cause = &printable_prefix(cause, REASON_LENGTH_MAX);
        let standby = self.name(grantors.standby);
        let subjects = self.subjects(&group.volumes, grantors.standby);
        self.problems
            .push(VolumeCondition::ColdStandby { volumes, standby, cause }.about(subjects));
    }

    /// Records the problems with the lease of `group`, and returns its failover status.
    ///
    /// Returns `None` if the volumes are only recovered manually.
    pub(super) fn check_failover(&mut self, group: &VolumeGroup) -> Option<FailoverStatus> {
        let lease =
            self.members.get(&group.owner).and_then(|member| member.report?.leases.get(self.app));
        let owner = self.name(group.owner);
        let volumes = names(&group.volumes);
        let earlier_problem_count = self.problems.len();
        let subjects = self.subjects(&group.volumes, group.owner);
        let volumes = volumes.as_str();

        if let Some(error) = lease.and_then(|lease| lease.error.as_ref()) {
            let cause = &printable_prefix(error, REASON_LENGTH_MAX);
            self.problems.push(
                VolumeCondition::LeaseFails { volumes, owner, cause }.about(subjects.clone()),
            );
        }
        if let Some(lease) = lease
            && lease.is_expired
        {
            let grantors =
                &self.join_names(lease.grantors.into_iter().flat_map(Grantors::all), " or ");
            let first_volume = &group.volumes.first()?.name;
            let condition =
                VolumeCondition::LeaseExpired { volumes, first_volume, owner, grantors };
            self.problems.push(condition.about(subjects.clone()));
        }

        let after_ms = effective_failover_ms(self.record)?;
        if let Some(lease) = lease
            && !lease.is_expired
            && let Some(obstacle) = &self.obstacle(group, lease)
        {
            self.problems
                .push(VolumeCondition::CannotFailOver { volumes, obstacle }.about(subjects));
        }

        let grantors = self.record.ownership.grantors.get(&group.owner).copied();
        let witness = grantors.and_then(|grantors| match grantors.witness {
            Grantor::Member(node) => Some(self.members.get(&node)?.name.to_string()),
            Grantor::Bucket(_) => Some(Grantor::BUCKET_NAME.to_owned()),
        });
        let is_ready = match self.failover_outlook(group) {
            Some(outlook) => matches!(outlook, FailoverOutlook::Expected { .. }),
            None => {
                self.problems.len() == earlier_problem_count
                    && lease.zip(grantors).is_some_and(|(lease, grantors)| {
                        self.is_ready_for_failover(group, lease, grantors)
                    })
            }
        };
        self.check_warm_standby(group, volumes);
        Some(FailoverStatus { after_ms, witness, is_ready })
    }
}
