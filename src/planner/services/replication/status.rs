//! Assesses how well the volumes of an app are replicated, from the reports of the members.

mod failover;

use std::collections::BTreeMap;

use raptor_model::display::{abridged_list, format_bytes, printable_prefix};
use raptor_model::snapshot::{
    LONGER_PAUSE_REMEDY, MemberReplicationReport, OmissionReason, OwnerReplicationReport,
    RepositoryReport, Snapshot, SnapshotKind, VolumeProtectionStatus,
};
use raptor_model::time::millis;
use raptor_model::{
    AppRecord, ErrorWithAdvice, Name, NodeId, Problem, Reason, Subject, SubjectKind, Timestamp,
};

use self::failover::FailoverOutlook;
use crate::services::forks::{has_leftover, is_fork_restored, unpacking_remedy};
use crate::services::replication::{VolumeGroup, is_of_present_data, latest_copy, volume_groups};
use crate::services::volumes::{AppVolume, project_volume_name, volumes_of};

/// The most names that one message lists.
const NAMES_MAX: usize = 3;

/// The length at which a message cuts off an error text that another member has reported.
const REASON_LENGTH_MAX: usize = 400;

const RETRY_REMEDY: &str =
    "raptor keeps retrying; to turn replication off, set `copies: 0` in the volume's `x-raptor`";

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
    app: &'a str,
    record: &'a AppRecord,
    members: &'a BTreeMap<NodeId, MemberWithCopyReport<'a>>,
    now: Timestamp,
    problems: Vec<Problem>,
}

/// Returns the replication status of each replicated volume of an app, and the problems to show to
/// the user.
pub fn assess_replication(
    (app, record): (&str, &AppRecord),
    members: &BTreeMap<NodeId, MemberWithCopyReport<'_>>,
    now: Timestamp,
) -> (Vec<VolumeProtectionStatus>, Vec<Problem>) {
    let mut assessment = Assessment { app, record, members, now, problems: Vec::new() };
    let groups = volume_groups(app, record);
    let statuses = groups.iter().flat_map(|group| assessment.assess_group(group)).collect();
    assessment.check_uncopied_volumes(&groups);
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
            .filter(move |repository| repository.id.app == app)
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
            if self.members.contains_key(&owner)
                || volume.ownership_keys.is_empty()
                || groups.iter().any(|group| group.owner == owner)
            {
                continue;
            }

            let message = format!(
                "{}: its member has left the cluster, and it is not replicated",
                volume.name
            );
            let remedy = format!(
                "run `raptor volume create {} --node NAME` to start with an empty volume",
                volume.name
            );
            let subjects = self.subjects([&volume], owner);
            self.problems.push(Problem::new(Reason::OwnerUnreachable, subjects, message, remedy));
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
            let mut problem = self.recovery_problem(first, group.owner, subjects, message);
            if fails_over {
                // A manual recovery would not wait until the owner has stopped writing.
                problem.remedy =
                    format!("wait for the failover; if it does not happen, and {}", problem.remedy);
                problem.command = None;
            }
            self.problems.push(problem);
        }
    }

    /// Returns the problem of a volume whose owner is unreachable, with the remedy that loses the
    /// fewest writes.
    fn recovery_problem(
        &self,
        volume: &AppVolume,
        owner: NodeId,
        subjects: Vec<Subject>,
        message: String,
    ) -> Problem {
        let name = &volume.name;
        let mut condition = match self.members.get(&owner) {
            Some(owner) => format!("if {} will not return, ", owner.name),
            None => String::new(),
        };

        let Some((_, snapshot)) = latest_copy(self.record, volume, self.repositories()) else {
            let standbys = self.record.ownership.standbys.get(&owner).into_iter().flatten();
            let standbys = standbys.filter_map(|standby| self.members.get(standby));
            let unreachable: Vec<&Name> = standbys
                .filter(|standby| standby.unreachable_since.is_some())
                .map(|standby| standby.name)
                .collect();
            if !unreachable.is_empty() {
                let names = abridged_list(unreachable, NAMES_MAX);
                condition = format!(
                    "{condition}bring back {names}, which should have a copy of {name}; as a last resort, "
                );
            }

            let remedy = format!(
                "{condition}run `raptor volume create {name} --node NAME` to start with an empty volume, \
                 or with the old files if that member has any"
            );
            return Problem::new(Reason::OwnerUnreachable, subjects, message, remedy);
        };

        let command = format!("volume recover {name}");
        let remedy = format!(
            "{condition}run `raptor {command}` to continue from the copy of {}, without the later writes",
            snapshot.current_at.format_time_of_day(self.now)
        );
        Problem::new(Reason::OwnerUnreachable, subjects, message, remedy)
            .with_suggested_command(&command)
    }

    fn describe_copy(&self, volume: &AppVolume) -> Option<String> {
        let (repository, snapshot) = latest_copy(self.record, volume, self.repositories())?;
        let holder = self.name(repository.holder);
        let time = snapshot.current_at.format_time_of_day(self.now);
        let kind = if snapshot.is_damaged { "damaged copy" } else { "copy" };
        Some(format!("{holder} has a {kind} from {time}"))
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
        let failure = |cause: &str, remedy: &str| ErrorWithAdvice {
            cause: cause.to_owned(),
            remedy: Some(remedy.to_owned()),
        };
        let error = if self
            .members
            .get(&standby)
            .is_some_and(|member| member.unreachable_since.is_some())
        {
            let remedy =
                "bring it back; after ten minutes another member takes its place, if one can";
            Some(failure("it is unreachable", remedy))
        } else if let Some(error) = owner_report.errors.get(&standby) {
            // The owner may be a worker, so any advice in its error stays in the message.
            Some(ErrorWithAdvice {
                cause: printable_prefix(error, REASON_LENGTH_MAX),
                remedy: None,
            })
        } else if volumes.iter().any(is_damaged) {
            Some(failure("its copy is damaged", "the next snapshot sends all data again"))
        } else {
            None
        };

        if is_late || error.is_some() {
            let subjects = self.subjects(volumes.iter().copied(), standby);
            let names = names(volumes);
            let standby = self.name(standby);
            let state = match oldest {
                Some(at) => {
                    format!("the copy on {standby} is from {}", at.format_time_of_day(self.now))
                }
                None if has_reported => format!("{standby} has no copy yet"),
                // The owner knows only of the copies since its agent has started.
                None => format!("the age of the copy on {standby} is unknown"),
            };
            let ErrorWithAdvice { cause, remedy } = error.unwrap_or_else(|| {
                failure(
                    "the next copy has not arrived yet",
                    "wait, or raise `every` or `volumes.max_rate`",
                )
            });
            let message = format!("{names}: {state}: {cause}");
            let remedy = remedy.as_deref().unwrap_or(RETRY_REMEDY);
            let problem = Problem::new(Reason::CopyBehind, subjects, message, remedy);
            self.problems.push(problem.into_warning_if(!is_late));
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
        let not_copied = |cause: &str, remedy: &str| {
            let message = format!("{name} is not copied: {cause}");
            Problem::new(Reason::VolumeNotCopied, subjects.clone(), message, remedy)
        };

        Some(match reason {
            OmissionReason::NotCreated => return None,
            OmissionReason::Missing => self.missing_problem(volume, owner, subjects),
            OmissionReason::PathMissing => {
                let remedy = format!(
                    "run `raptor volume restore {name} --at latest` to restore it; to start empty, create \
                     the path again on {owner}"
                );
                not_copied(&reason.to_string(), &remedy)
            }
            OmissionReason::TooLarge => not_copied(
                "it is larger than 10 GB",
                "set `copies: 1` in its `x-raptor` to copy it anyway, or `copies: 0` to turn replication off",
            ),
            OmissionReason::Unreadable => {
                let cause = format!("the agent of {owner} is not root");
                not_copied(&cause, "run raptor as root there, or set `copies: 0`").into_warning()
            }
            OmissionReason::DoesNotFit { needed_bytes, free_bytes } => {
                let small = owner_report
                    .too_small
                    .keys()
                    .rfind(|node| owner_report.since.contains_key(node));
                let standby = small.map_or("its last standby", |node| self.name(*node));
                let cause = format!(
                    "it needs about {}, and {standby} has {} free for snapshots",
                    format_bytes(*needed_bytes),
                    format_bytes(*free_bytes)
                );
                let remedy = "free up space there (`raptor volume forget` deletes a snapshot), link `snapshots` in \
                     its raptor home to a larger disk, or add a member";
                not_copied(&cause, remedy)
            }
            OmissionReason::PauseTooShort { .. } => {
                not_copied(&reason.to_string(), LONGER_PAUSE_REMEDY)
            }
            OmissionReason::Failed { .. } => {
                let remedy = format!("fix that on {owner}, or set `copies: 0` in its `x-raptor`");
                not_copied(&reason.to_string(), &remedy)
            }
            OmissionReason::Incomplete { .. } => {
                let message = format!("{name} is only partly copied: {reason}");
                let remedy = format!("move or delete those paths on {owner}");
                Problem::new(Reason::VolumePartlyCopied, subjects, message, remedy)
            }
        })
    }

    fn missing_problem(&self, volume: &AppVolume, owner: &str, subjects: Vec<Subject>) -> Problem {
        let name = &volume.name;
        let problem =
            |message, remedy| Problem::new(Reason::VolumeMissing, subjects, message, remedy);

        if let Some(copy) = self.describe_copy(volume) {
            problem(
                format!("{name} is missing on {owner}. {copy}"),
                format!(
                    "run `raptor volume recover {name}` to restore that copy, without the later writes"
                ),
            )
            .with_suggested_command(&format!("volume recover {name}"))
        } else if self.members.values().any(|member| member.report.is_none()) {
            problem(
                format!("{name} is missing on {owner}, and no reachable member has a copy"),
                format!(
                    "bring back the unreachable members, which may have a copy; otherwise run `raptor \
                     volume create {name}` to start with an empty volume"
                ),
            )
        } else {
            problem(
                format!("{name} is missing on {owner}, and has no copy"),
                format!("run `raptor volume create {name}` to start with an empty volume"),
            )
        }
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
                let message = format!("the snapshots of {} on {holder}: {notice}", self.app);
                let remedy =
                    "check the disk there; run `raptor volume check` to verify the snapshots again";
                let subjects = self
                    .member_subject(repository.holder)
                    .into_iter()
                    .chain([Subject::app(self.app)]);
                self.problems.push(
                    Problem::new(Reason::RepositoryDamaged, subjects, message, remedy)
                        .into_warning(),
                );
            }
        }

        for (node, member) in self.members {
            if let Some(error) = self.fork_error(*node) {
                let name = member.name;
                let message =
                    format!("{name} cannot save its newer writes of {}: {error}", self.app);
                let remedy = "they stay in the unused volume that `raptor volume ls` shows";
                let subjects = [Subject::app(self.app), Subject::member(name)];
                self.problems.push(Problem::new(Reason::ForkNotSaved, subjects, message, remedy));
            }
        }
    }

    fn snapshot_problem(
        &self,
        repository: &RepositoryReport,
        snapshot: &Snapshot,
    ) -> Option<Problem> {
        let volumes = || snapshot.volumes.keys();
        let volume = volumes().min_by_key(|volume| **volume == project_volume_name(self.app))?;
        let all = abridged_list(volumes(), NAMES_MAX);
        let name = &snapshot.name;
        let forget = format!("run `raptor volume forget {volume} {name}` to delete");
        let problem = |reason, member: NodeId, message: String, remedy: String| {
            let subjects = volumes()
                .map(Subject::volume)
                .chain([Subject::new(SubjectKind::Snapshot, name)])
                .chain(self.member_subject(member));
            Problem::new(reason, subjects, message, remedy)
        };

        if snapshot.is_damaged && !name.is_empty() {
            let holder = self.name(repository.holder);
            let message = format!("{all}: the snapshot {name} on {holder} is damaged");
            let remedy = format!("a restore recovers the undamaged data; {forget} it");
            return Some(problem(Reason::SnapshotDamaged, repository.holder, message, remedy));
        }
        if snapshot.kind != SnapshotKind::Fork {
            return None;
        }
        if is_fork_restored(self.app, self.record, snapshot) {
            let message = format!("{all}: {name} has been restored, and is still stored");
            let remedy = format!("{forget} it");
            return Some(
                problem(Reason::ForkRestored, repository.id.owner, message, remedy).into_warning(),
            );
        }

        let owner = self.name(repository.id.owner);
        let message = format!("{all}: {owner} had diverging writes. They are kept as {name}");
        let remedy = format!(
            "{}. With `--all` instead of `--as NEW`, the fork replaces the app's current data",
            unpacking_remedy(name, volume, volumes())
        );
        Some(problem(Reason::ForkKept, repository.id.owner, message, remedy))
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
