//! The coordinator's part in replicating volumes: it chooses standbys and witnesses, and assesses
//! how well each volume is protected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raptor_model::lease::Grantors;
use raptor_model::snapshot::VolumeProtectionStatus;
use raptor_model::{AppName, AppRecord, FieldChange, NodeId, Problem, Purpose, Status, Timestamp};
use raptor_planner::app_fields::OwnershipFields;
use raptor_planner::services::AppView;
use raptor_planner::services::failover::may_fail_over;
use raptor_planner::services::failover::zones::assess_zones;
use raptor_planner::services::forks::leftovers;
use raptor_planner::services::history_changes::HistoryChangeBuilder;
use raptor_planner::services::plan::{BucketTests, MemberViews, choose_grantors, choose_standbys};
use raptor_planner::services::replication::{self, MemberWithCopyReport, volume_groups};

use crate::scheduler::app_status::KnownReports;
use crate::scheduler::membership::{ClusterMember, Membership};

/// How long after a boot an owner that reaches no other member keeps its tasks stopped. Another
/// member may have become the owner of its volumes meanwhile.
const BOOT_SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// How long after a member becomes reachable its changes to the document are assumed to have
/// arrived.
const SYNC_TIME: Duration = Duration::from_secs(3);

/// Returns the document changes that update an app's standbys, its lease grantors, and the list of
/// members that keep its named snapshots.
pub(super) fn standby_changes(
    record: &AppRecord,
    view: &AppView,
    members: &MemberViews,
    seen: &Membership,
    reports: &KnownReports,
) -> Vec<FieldChange> {
    let app = &view.name;
    let groups = volume_groups(app, record);

    let mut absent = BTreeSet::new();
    for (node, member) in &seen.members {
        if !member.is_reachable() && member.status_for >= replication::STANDBY_ABSENCE_MAX {
            absent.insert(*node);
        }
    }

    let mut unfit = absent.clone();
    for (node, known) in reports {
        let copies = &known.report.copies;
        let would_reject_failover =
            copies.owned.get(app).is_some_and(|owned| owned.fork_error.is_some());
        if copies.is_short_of_room || would_reject_failover {
            unfit.insert(*node);
        }
    }

    let mut changes = Vec::from_iter(snapshot_members_change(app, record, seen, reports));
    changes.extend(replicating_members_change(app, record, seen, reports));
    let repositories = reports.values().flat_map(|known| &known.report.copies.repositories);
    for name in replication::grown_volumes(app, record, repositories) {
        changes.push(OwnershipFields(app).allowed_copies().entry(&name).set(&true));
    }
    // Without a revision that this version can read, the groups are unknown.
    if !view.revisions.contains_key(view.target_revision()) {
        return changes;
    }

    for owner in record
        .ownership
        .standbys
        .keys()
        .filter(|owner| groups.iter().all(|group| group.owner != **owner))
    {
        changes.push(OwnershipFields(app).standbys().entry(owner).unset());
    }

    let bucket_tests: BucketTests<'_> =
        reports.iter().map(|(node, known)| (*node, &known.report.copies.bucket_tests)).collect();
    let mut grantors = BTreeMap::new();
    let mut outgoing = BTreeMap::new();
    for group in &groups {
        let current = record.ownership.standbys.get(&group.owner).cloned().unwrap_or_default();
        let mut unfit = unfit.clone();
        // A worker must not choose its standby, or fill the document's history by changing its
        // mind.
        if seen
            .members
            .get(&group.owner)
            .is_some_and(|owner| owner.role.may(Purpose::ChooseProtectors))
            && let Some(known) = reports.get(&group.owner)
            && let Some(own) = known.report.copies.owned.get(app)
        {
            unfit.extend(own.too_small.keys());
        }
        let chosen = choose_standbys(group, &current, view, members, &unfit);
        // An empty set is recorded too, because `status` warns only once the choice has been made.
        if record.ownership.standbys.get(&group.owner) != Some(&chosen) {
            changes.push(OwnershipFields(app).standbys().entry(&group.owner).set(&chosen));
        }

        if may_fail_over(record) {
            let current = record.ownership.grantors.get(&group.owner).copied();
            if let Some(chosen) =
                choose_grantors(group, &chosen, current, view, members, &absent, &bucket_tests)
            {
                grantors.insert(group.owner, chosen);
            }
        }

        // Replaced grantors may still fail over. Their record keeps the standby from being evicted
        // with that data.
        if let Some(held) = grantors_of_lease(app, record, group.owner, seen, reports)
            && grantors.get(&group.owner) != Some(&held)
        {
            outgoing.insert(group.owner, held);
        }
    }

    changes.extend(
        OwnershipFields(app).grantors().diff_changes(&record.ownership.grantors, &grantors),
    );
    changes.extend(
        OwnershipFields(app)
            .outgoing_grantors()
            .diff_changes(&record.ownership.outgoing_grantors, &outgoing),
    );
    changes
}

/// Returns the change that updates [`raptor_model::DataOwnership::replicating_members`], or `None`
/// if that list is up to date.
fn replicating_members_change(
    app: &AppName,
    record: &AppRecord,
    seen: &Membership,
    reports: &KnownReports,
) -> Option<FieldChange> {
    let mut members = record.ownership.replicating_members.clone();
    for (holder, known) in reports {
        for repository in &known.report.copies.repositories {
            let owner = repository.id.owner;
            let is_copy = repository.id.app == *app
                && !repository.snapshots.is_empty()
                && record.ownership.standbys.get(&owner).is_some_and(|all| all.contains(holder));
            if is_copy && !seen.host_groups.are_on_same_host(*holder, owner) {
                members.extend([owner, *holder]);
            }
        }
    }
    members.retain(|node| seen.members.contains_key(node));

    if members == record.ownership.replicating_members {
        return None;
    }
    Some(OwnershipFields(app).replicating_members().set(&members))
}

/// Returns the standby and the witness that grant the failover lease of `owner`. If `owner` has not
/// reported a lease, returns those that the document records, because it may still hold a lease
/// from them.
fn grantors_of_lease(
    app: &AppName,
    record: &AppRecord,
    owner: NodeId,
    seen: &Membership,
    reports: &KnownReports,
) -> Option<Grantors> {
    let Some(lease) = reports.get(&owner).and_then(|known| known.report.copies.leases.get(app))
    else {
        if !may_fail_over(record) {
            return None;
        }
        return record
            .ownership
            .outgoing_grantors
            .get(&owner)
            .or(record.ownership.grantors.get(&owner))
            .copied();
    };

    // A worker must not be able to name members of its choice.
    let reported = lease.grantors?;
    let is_trusted =
        seen.members.get(&owner).is_some_and(|member| member.role.may(Purpose::ChooseProtectors));
    let is_recorded = record.possible_grantors().any(|recorded| recorded == (owner, reported));
    (is_trusted || is_recorded).then_some(reported)
}

/// Returns the change that updates the list of members with snapshots of `app` that never expire,
/// or `None` if the list is up to date. A member without a complete report keeps its recorded
/// state.
fn snapshot_members_change(
    app: &AppName,
    record: &AppRecord,
    seen: &Membership,
    reports: &KnownReports,
) -> Option<FieldChange> {
    let was_holder = |node: &NodeId| {
        record.ownership.snapshot_holders.contains(node)
            || record.data.kept_snapshots.get(node).is_some_and(|kept| kept.has_named)
    };
    let is_holder = |node: &NodeId| {
        let Some(known) = reports.get(node).filter(|known| known.report.copies.is_complete) else {
            return was_holder(node);
        };
        let repositories =
            known.report.copies.repositories.iter().filter(|repository| repository.id.app == *app);
        repositories
            .flat_map(|repository| &repository.snapshots)
            .any(|snapshot| !snapshot.kind.expires())
    };
    let mut holders: BTreeSet<NodeId> = seen.members.keys().copied().filter(is_holder).collect();

    // A member that was removed with a fork stays listed, so that `status` can tell a lost fork
    // from a forgotten fork.
    let checks = record.data.histories.values().flat_map(|history| history.checks.values());
    for holder in checks.filter_map(|check| check.fork_holder) {
        if !seen.members.contains_key(&holder) && was_holder(&holder) {
            holders.insert(holder);
        }
    }

    if holders == record.ownership.snapshot_holders {
        return None;
    }
    Some(OwnershipFields(app).snapshot_holders().set(&holders))
}

/// Returns the changes that record which former owners have compared their old volumes with the
/// current data. A member's report counts only for its own files.
pub(super) fn leftover_check_changes(
    app: &AppName,
    record: &AppRecord,
    reports: &KnownReports,
) -> Vec<FieldChange> {
    let mut changes = Vec::new();
    for leftover in leftovers(app, record) {
        let Some(member) = reports.get(&leftover.generation.owner) else { continue };
        let Some(report) = member.report.copies.owned.get(app) else { continue };
        if let Some(check) = report.fork_checks.get(leftover.key)
            && check.compared_with == leftover.current.id()
        {
            changes.push(HistoryChangeBuilder { app, record }.set_fork_check(
                leftover.key,
                leftover.generation,
                check,
            ));
        }
    }
    changes
}

/// Returns whether the coordinator `me` must keep an app's tasks stopped, because it has just
/// booted, has a standby, and has not synchronised with any other member yet. See
/// [`BOOT_SYNC_TIMEOUT`].
pub(super) fn awaits_sync_after_boot(
    record: &AppRecord,
    me: NodeId,
    uptime: Duration,
    seen: &Membership,
) -> bool {
    let has_synced =
        |member: &ClusterMember| member.status == Status::Alive && member.status_for >= SYNC_TIME;
    uptime < BOOT_SYNC_TIMEOUT
        && record
            .ownership
            .standbys
            .get(&me)
            .is_some_and(|standbys| standbys.iter().any(|node| *node != me))
        && seen.members.iter().all(|(node, member)| *node == me || !has_synced(member))
}

/// Returns the replication status of each of the app's volumes, and the problems with their
/// protection.
///
/// `silent_since` is when each unreachable member was last seen. Those times stay the same from
/// round to round, so that rounding does not change the messages.
pub(super) fn assess_copies(
    app: &AppName,
    record: &AppRecord,
    seen: &Membership,
    reports: &KnownReports,
    silent_since: &BTreeMap<NodeId, Timestamp>,
    now: Timestamp,
) -> (Vec<VolumeProtectionStatus>, Vec<Problem>) {
    let mut members = BTreeMap::new();
    for (node, member) in &seen.members {
        let report = reports.get(node).map(|known| &known.report.copies);
        let silent_since = silent_since.get(node).copied();
        members.insert(
            *node,
            MemberWithCopyReport { name: &member.name, report, unreachable_since: silent_since },
        );
    }

    let (mut statuses, mut problems) = replication::assess_replication(app, record, &members, now);
    problems.extend(replication::assess_protection(
        app,
        record,
        &members,
        &seen.host_groups,
        &mut statuses,
    ));
    let labels = seen.members.iter().map(|(node, member)| (*node, &member.labels)).collect();
    problems.extend(assess_zones(app, record, &labels));
    (statuses, problems)
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::snapshot::{RepositoryId, RepositoryReport, Snapshot, SnapshotKind};
    use raptor_model::{DataOwnership, Name, Role};
    use raptor_planner::services::member_report::MemberReport;

    use super::*;
    use crate::scheduler::app_status::KnownReport;

    /// Returns whether a member is listed as keeping snapshots after it has reported a snapshot of
    /// `kind`. `None` means that it has not reported yet.
    fn is_holder(was_holder: bool, kind: Option<SnapshotKind>) -> bool {
        let node = key(1).node_id();
        let name: Name = "a".parse().unwrap();
        let member = ClusterMember {
            name: name.clone(),
            labels: [].into(),
            role: Role::Full,
            rejects_tasks: false,
            status: Status::Alive,
            status_for: Duration::ZERO,
            is_restarting: false,
            is_suspect: false,
            is_flapping: false,
            is_drained: false,
            is_disk_full: false,
            had_engine: true,
            host: node,
            is_stand_in: false,
        };
        let mut report = MemberReport::default();
        report.copies.is_complete = kind.is_some();
        if let Some(kind) = kind {
            report.copies.repositories.push(RepositoryReport {
                id: RepositoryId { app: "shop".into(), owner: node },
                holder: node,
                snapshots: vec![Snapshot { kind, ..Snapshot::default() }],
                notice: None,
            });
        }

        let snapshot_holders = if was_holder { [node].into() } else { BTreeSet::new() };
        let record = AppRecord {
            ownership: DataOwnership { snapshot_holders, ..DataOwnership::default() },
            ..AppRecord::default()
        };
        let seen = Membership { members: [(node, member)].into(), ..Membership::default() };
        let reports =
            [(node, KnownReport { may_be_ahead: false, name, report, age: Duration::ZERO })].into();
        snapshot_members_change(&"shop".into(), &record, &seen, &reports).is_some() != was_holder
    }

    #[test]
    fn member_is_a_holder_until_it_reports_that_it_has_no_lasting_snapshot() {
        let named = Some(SnapshotKind::Manual);
        let scheduled = Some(SnapshotKind::Scheduled);
        assert!(is_holder(false, named));
        assert!(is_holder(true, None));
        assert!(!is_holder(true, scheduled));
    }
}
