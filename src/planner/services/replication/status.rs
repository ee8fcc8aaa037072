//! Assesses how well the volumes of an app are replicated, from the reports of the members.

mod failover;

use std::collections::BTreeMap;

use raptor_model::display::{abridged_list, printable_prefix};
use raptor_model::host_directory::is_host_directory;
use raptor_model::service::Mount;
use raptor_model::snapshot::{
    MemberReplicationReport, OmissionReason, OwnerReplicationReport, RepositoryReport, Snapshot,
    SnapshotKind, VolumeProtectionStatus,
};
use raptor_model::time::millis;
use raptor_model::{AppName, AppRecord, Name, NodeId, Problem, Subject, SubjectKind, Timestamp};

use self::failover::FailoverOutlook;
use crate::problems::volumes::{CopyAge, CopyObstacle, NamedSnapshot, Recovery, VolumeCondition};
use crate::services::forks::{has_leftover, is_fork_restored};
use crate::services::replication::{
    VolumeGroup, copy_exclusions, is_of_present_data, latest_copy, volume_exclusion, volume_groups,
};
use crate::services::volumes::{AppVolume, project_volume_name, volumes_of};

/// The most names that one message lists.
const NAMES_MAX: usize = 3;

/// The length at which a message cuts off an error text that another member has reported.
const REASON_LENGTH_MAX: usize = 400;

/// A member with its latest report about snapshots, as an input to [`assess_replication`].
#[derive(Debug, Clone)]
pub struct MemberWithCopyReport<'a> {
    /// The member's name, for messages.
    pub name: &'a Name,
    /// The member's report, or `None` if it has not reported yet or is unreachable.
    pub report: Option<&'a MemberReplicationReport>,
    /// When the member became unreachable, or `None` if it is reachable.
    pub unreachable_since: Option<Timestamp>,
}

/// The inputs of [`assess_replication`], and the problems that it has found so far.
struct Assessment<'a> {
    app: &'a AppName,
    record: &'a AppRecord,
    members: &'a BTreeMap<NodeId, MemberWithCopyReport<'a>>,
    now: Timestamp,
    problems: Vec<Problem>,
}

/// Returns the replication status of each replicated volume of an app, and the problems to show to
/// the user.
pub fn assess_replication(
    app: &AppName,
    record: &AppRecord,
    members: &BTreeMap<NodeId, MemberWithCopyReport<'_>>,
    now: Timestamp,
) -> (Vec<VolumeProtectionStatus>, Vec<Problem>) {
    let mut assessment = Assessment { app, record, members, now, problems: Vec::new() };
    let groups = volume_groups(app, record);
    let statuses = groups.iter().flat_map(|group| assessment.assess_group(group)).collect();
    assessment.check_uncopied_volumes(&groups);
    assessment.check_exclusions();
    assessment.check_repositories();
    (statuses, assessment.problems)
}

fn names<'a>(volumes: impl IntoIterator<Item = &'a AppVolume>) -> String {
    abridged_list(volumes.into_iter().map(|volume| &volume.name), NAMES_MAX)
}

impl<'a> Assessment<'a> {
    fn repositories(&self) -> impl Iterator<Item = &'a RepositoryReport> + use<'a> {
        let app = self.app;
        let reports = self.members.values().filter_map(|member| member.report);
        reports
            .flat_map(|report| &report.repositories)
            .filter(move |repository| repository.id.app == *app)
    }

    fn name(&self, node: NodeId) -> &'a str {
        self.members.get(&node).map_or("a former member", |member| member.name.as_str())
    }

    /// Returns `volumes` as the subjects of a problem, with `node` if it is still a member.
    fn subjects<'v>(
        &self,
        volumes: impl IntoIterator<Item = &'v AppVolume>,
        node: NodeId,
    ) -> Vec<Subject> {
        let volumes = volumes.into_iter().map(|volume| Subject::volume(&volume.name));
        volumes.chain(self.member_subject(node)).collect()
    }

    fn member_subject(&self, node: NodeId) -> Option<Subject> {
        self.members.get(&node).map(|member| Subject::member(member.name))
    }

    /// Records a problem for each volume that has left the cluster with its member, and that the
    /// recovery of none of the replicated `groups` would replace.
    fn check_uncopied_volumes(&mut self, groups: &[VolumeGroup]) {
        for volume in volumes_of(self.app, self.record) {
            let Some(owner) = volume.node else { continue };
            let is_stranded =
                is_host_directory(&volume.name) && volume_exclusion(self.record, &volume).is_some();
            if self.members.contains_key(&owner)
                || volume.ownership_keys.is_empty()
                || (groups.iter().any(|group| group.owner == owner) && !is_stranded)
            {
                continue;
            }

            let subjects = self.subjects([&volume], owner);
            self.problems
                .push(VolumeCondition::LostWithMember { volume: &volume.name }.about(subjects));
        }
    }

    /// Records a problem for the written data that has no copy, unless the user has accepted that.
    fn check_exclusions(&mut self) {
        let good = self.record.last_good.as_ref().and_then(|good| self.record.spec(good));
        let Some(spec) = good else { return };
        for (name, reason) in copy_exclusions(self.record, spec, Mount::is_local_data) {
            if let Some(reason) = reason.filter(|reason| reason.is_problem()) {
                let condition = VolumeCondition::Excluded { volume: &name, reason };
                self.problems.push(condition.about([Subject::volume(&name)]));
            }
        }
    }

    /// Records the problems of `group`, and returns the status of each of its volumes.
    fn assess_group(&mut self, group: &VolumeGroup) -> Vec<VolumeProtectionStatus> {
        let owner = self.members.get(&group.owner);
        let owner_report = owner.and_then(|owner| owner.report?.owned.get(self.app));
        let standbys =
            self.record.ownership.standbys.get(&group.owner).cloned().unwrap_or_default();

        let is_unreachable = owner.is_none_or(|owner| owner.unreachable_since.is_some());
        let mut is_late = is_unreachable;
        if is_unreachable {
            self.check_unreachable_owner(group);
        } else if let Some(owner_report) = owner_report {
            for standby in &standbys {
                is_late |= self.check_standby(group, owner_report, *standby);
            }
            self.check_left_out(group, owner_report);
        }
        let failover = self.check_failover(group);

        let status = |volume: &AppVolume| {
            // A copy on the owner counts only if the owner is its own standby, because there is no
            // other member.
            let counts = |repository: &&RepositoryReport| {
                repository.holder != group.owner || standbys.contains(&repository.holder)
            };
            let copy = latest_copy(self.record, volume, self.repositories().filter(counts));
            let has_fork = |snapshot: &&Snapshot| {
                snapshot.kind == SnapshotKind::Fork && snapshot.volumes.contains_key(&volume.name)
            };
            let forks =
                self.repositories().flat_map(|repository| &repository.snapshots).filter(has_fork);
            let left_out =
                owner_report.and_then(|owner_report| owner_report.left_out.get(&volume.name));
            VolumeProtectionStatus {
                volume: volume.name.clone(),
                owner: owner.map(|owner| owner.name.clone()),
                standbys: standbys
                    .iter()
                    .filter_map(|standby| Some(self.members.get(standby)?.name.clone()))
                    .collect(),
                copied_at: copy
                    .filter(|(_, snapshot)| !snapshot.is_damaged)
                    .map(|(_, snapshot)| snapshot.current_at),
                holder: copy.and_then(|(repository, _)| {
                    Some(self.members.get(&repository.holder)?.name.clone())
                }),
                protected_by: Vec::new(),
                protected_at: None,
                every_ms: millis(group.interval()),
                is_late: is_late
                    || left_out.is_some_and(|reason| *reason != OmissionReason::NotCreated),
                pause_ms: owner_report.map_or(0, |owner_report| owner_report.pause_ms),
                sent_bytes_per_day: owner_report
                    .and_then(|owner_report| owner_report.sent_bytes_per_day),
                forks: forks.map(|fork| fork.name.clone()).collect(),
                backups: BTreeMap::new(),
                failover: failover.clone(),
            }
        };
        group.volumes.iter().map(status).collect()
    }

    fn check_unreachable_owner(&mut self, group: &VolumeGroup) {
        let state = match self.members.get(&group.owner) {
            // A separate problem about the member says since when it is unreachable.
            Some(owner) => format!("{} is unreachable", owner.name),
            None => "its member has left the cluster".to_owned(),
        };
        let mut by_copy = BTreeMap::<_, Vec<&AppVolume>>::new();
        for volume in &group.volumes {
            by_copy.entry(self.describe_copy(volume)).or_default().push(volume);
        }
        for (copy, volumes) in by_copy {
            let first = volumes[0];
            let outlook = self.failover_outlook(group);
            let fails_over = matches!(outlook, Some(FailoverOutlook::Expected { .. }));
            let failover = match outlook {
                Some(FailoverOutlook::Expected { standby, at }) => {
                    let time = at.format_time_of_day(self.now);
                    format!(". It fails over to {} at about {time}", self.name(standby))
                }
                Some(FailoverOutlook::Blocked { cause }) => {
                    format!(". It does not fail over: {cause}")
                }
                None => String::new(),
            };
            let copy = copy.unwrap_or_else(|| "No reachable member has a copy".to_owned());
            let message = format!("{}: {state}. {copy}{failover}", names(volumes.iter().copied()));
            let subjects = self.subjects(volumes, group.owner);

            let time = latest_copy(self.record, first, self.repositories())
                .map(|(_, snapshot)| snapshot.current_at.format_time_of_day(self.now));
            let standbys = self.unreachable_standbys(group.owner);
            let condition = VolumeCondition::OwnerUnreachable {
                description: &message,
                volume: &first.name,
                owner: self.members.get(&group.owner).map(|owner| owner.name),
                recovery: time
                    .as_deref()
                    .map_or(Recovery::WithoutCopy(&standbys), Recovery::FromCopy),
                fails_over,
            };
            self.problems.push(condition.about(subjects));
        }
    }

    fn describe_copy(&self, volume: &AppVolume) -> Option<String> {
        let (repository, snapshot) = latest_copy(self.record, volume, self.repositories())?;
        let holder = self.name(repository.holder);
        let time = snapshot.current_at.format_time_of_day(self.now);
        let kind = if snapshot.is_damaged { "damaged copy" } else { "copy" };
        Some(format!("{holder} has a {kind} from {time}"))
    }

    fn unreachable_standbys(&self, owner: NodeId) -> Vec<&Name> {
        let standbys = self.record.ownership.standbys.get(&owner).into_iter().flatten();
        let standbys = standbys.filter_map(|standby| self.members.get(standby));
        standbys
            .filter(|standby| standby.unreachable_since.is_some())
            .map(|standby| standby.name)
            .collect()
    }

    /// Records a problem if the copy on `standby` is late or replication to it fails. Returns
    /// whether the copy is late.
    fn check_standby(
        &mut self,
        group: &VolumeGroup,
        owner_report: &OwnerReplicationReport,
        standby: NodeId,
    ) -> bool {
        let volumes: Vec<&AppVolume> = group
            .volumes
            .iter()
            .filter(|volume| !owner_report.left_out.contains_key(&volume.name))
            .collect();
        let standby_repositories = || {
            self.repositories().filter(|repository| {
                repository.holder == standby && repository.id.owner == group.owner
            })
        };
        let has_reported = self.members.get(&standby).is_some_and(|member| member.report.is_some());
        let copied_at = |volume: &&AppVolume| {
            if !has_reported {
                return owner_report.copied_at.get(&standby).copied();
            }
            let copy =
                latest_copy(self.record, volume, standby_repositories()).filter(|(_, snapshot)| {
                    !snapshot.is_damaged && is_of_present_data(self.record, volume, snapshot)
                });
            copy.map(|(_, snapshot)| snapshot.current_at)
        };
        let Some(oldest) = volumes.iter().map(copied_at).min() else { return false };
        let limit = group.age_max();
        let since = oldest.or_else(|| owner_report.since.get(&standby).copied());
        let is_late = since.is_some_and(|since| self.now.since(since) > limit);

        let is_damaged = |volume: &&AppVolume| {
            latest_copy(self.record, volume, standby_repositories())
                .is_some_and(|(_, snapshot)| snapshot.is_damaged)
        };
        let error = owner_report
            .errors
            .get(&standby)
            .map(|error| printable_prefix(error, REASON_LENGTH_MAX));
        let obstacle = if self
            .members
            .get(&standby)
            .is_some_and(|member| member.unreachable_since.is_some())
        {
            Some(CopyObstacle::Unreachable)
        } else if let Some(error) = &error {
            Some(CopyObstacle::Failed(error))
        } else if volumes.iter().any(is_damaged) {
            Some(CopyObstacle::Damaged)
        } else {
            None
        };

        if is_late || obstacle.is_some() {
            let subjects = self.subjects(volumes.iter().copied(), standby);
            let time = oldest.map(|at| at.format_time_of_day(self.now));
            let age = match &time {
                Some(time) => CopyAge::From(time),
                None if has_reported => CopyAge::Missing,
                None => CopyAge::Unknown,
            };
            let condition = VolumeCondition::CopyBehind {
                volumes: &names(volumes),
                standby: self.name(standby),
                age,
                obstacle,
                is_late,
            };
            self.problems.push(condition.about(subjects));
        }
        is_late
    }

    fn check_left_out(&mut self, group: &VolumeGroup, owner_report: &OwnerReplicationReport) {
        for volume in &group.volumes {
            if let Some(problem) = self.left_out_problem(volume, group.owner, owner_report) {
                self.problems.push(problem);
            }
        }
    }

    /// Explains why the owner's snapshots lack all or a part of `volume`. Returns `None` if nothing
    /// is wrong.
    fn left_out_problem(
        &self,
        volume: &AppVolume,
        owner: NodeId,
        owner_report: &OwnerReplicationReport,
    ) -> Option<Problem> {
        let name = &volume.name;
        let reason = owner_report.left_out.get(name)?;
        let subjects = self.subjects([volume], owner);
        let owner = self.name(owner);

        Some(match reason {
            OmissionReason::NotCreated => return None,
            OmissionReason::Missing if volume.is_original => {
                let copy = self.describe_copy(volume);
                VolumeCondition::HostDirectoryMissing { volume: name, owner, copy: copy.as_deref() }
                    .about(subjects)
            }
            OmissionReason::Missing => {
                let copy = self.describe_copy(volume);
                let are_all_reachable = self.members.values().all(|member| member.report.is_some());
                VolumeCondition::Missing {
                    volume: name,
                    owner,
                    copy: copy.as_deref(),
                    are_all_reachable,
                }
                .about(subjects)
            }
            _ => {
                let small = owner_report
                    .too_small
                    .keys()
                    .rfind(|node| owner_report.since.contains_key(node));
                let standby = small.map(|node| self.name(*node));
                VolumeCondition::LeftOut { volume: name, owner, reason, standby }.about(subjects)
            }
        })
    }

    /// Records the problems with forks, with damaged named snapshots, and with the repositories
    /// themselves.
    fn check_repositories(&mut self) {
        for repository in self.repositories() {
            for snapshot in &repository.snapshots {
                if let Some(problem) = self.snapshot_problem(repository, snapshot) {
                    self.problems.push(problem);
                }
            }
            if let Some(notice) = &repository.notice {
                let notice = printable_prefix(notice, REASON_LENGTH_MAX);
                let holder = self.name(repository.holder);
                let subjects = self
                    .member_subject(repository.holder)
                    .into_iter()
                    .chain([Subject::app(self.app)]);
                let condition =
                    VolumeCondition::RepositoryDamaged { app: self.app, holder, cause: &notice };
                self.problems.push(condition.about(subjects));
            }
        }

        for (node, member) in self.members {
            if let Some(error) = self.fork_error(*node) {
                let subjects = [Subject::app(self.app), Subject::member(member.name)];
                let condition = VolumeCondition::ForkNotSaved {
                    app: self.app,
                    member: member.name,
                    cause: &error,
                };
                self.problems.push(condition.about(subjects));
            }
        }
    }

    fn snapshot_problem(
        &self,
        repository: &RepositoryReport,
        snapshot: &Snapshot,
    ) -> Option<Problem> {
        let volumes: Vec<String> = snapshot.volumes.keys().cloned().collect();
        let volume =
            volumes.iter().min_by_key(|volume| **volume == project_volume_name(self.app))?;
        let name = &snapshot.name;
        let named = NamedSnapshot { name, volume, volumes: &volumes };

        let mut member = repository.id.owner;
        let condition = if snapshot.is_damaged && !name.is_empty() {
            member = repository.holder;
            VolumeCondition::SnapshotDamaged { snapshot: named, holder: self.name(member) }
        } else if snapshot.kind != SnapshotKind::Fork {
            return None;
        } else if is_fork_restored(self.app, self.record, snapshot) {
            VolumeCondition::ForkRestored { fork: named }
        } else {
            VolumeCondition::ForkKept { fork: named, owner: self.name(member) }
        };

        let subjects =
            volumes.iter().map(Subject::volume).chain([Subject::new(SubjectKind::Snapshot, name)]);
        Some(condition.about(subjects.chain(self.member_subject(member))))
    }

    /// Returns why `node` cannot save its old volume as a fork.
    fn fork_error(&self, node: NodeId) -> Option<String> {
        let error = self.members.get(&node)?.report?.owned.get(self.app)?.fork_error.as_ref()?;
        // Only a former owner has writes to save. A worker could claim this about any app.
        if !has_leftover(self.app, self.record, node) {
            return None;
        }
        Some(printable_prefix(error, REASON_LENGTH_MAX))
    }
}
