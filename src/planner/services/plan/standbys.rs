//! Chooses the members that keep the snapshots of a volume group.

use std::collections::BTreeSet;

use raptor_model::NodeId;

use crate::services::copies::VolumeGroup;
use crate::services::plan::placement::{MemberView, MemberViews};
use crate::services::plan::view::{AppView, ServiceTarget};

/// Members with the same value of this label may fail together.
const ZONE_LABEL: &str = "zone";

/// A standby stays while no other member is clearly better: a new one needs all data again. `unfit` are the
/// members that have been away for long, or have no room. An owner without another member is its own standby.
pub fn choose_standbys(
    (group, current): (&VolumeGroup, &BTreeSet<NodeId>),
    view: &AppView,
    members: &MemberViews,
    unfit: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let Some(owner) = members.get(&group.owner).filter(|owner| owner.is_alive) else {
        return current.clone();
    };
    let targets: Vec<&ServiceTarget> =
        group.services().into_iter().filter_map(|service| view.service(service)).collect();
    let fits = |node: NodeId, member: &MemberView| {
        !targets.is_empty()
            && targets.iter().all(|it| member.is_allowed(node, it) && member.can_execute(it))
    };
    let mut candidates: Vec<(&NodeId, &MemberView)> = members.iter().collect();
    // A full member that the placement excludes is better than none, and may read all data anyway.
    candidates.retain(|(node, member)| {
        **node != group.owner
            && !member.refuses_tasks
            && (member.is_alive || current.contains(node))
            && (!member.role.is_worker() || fits(**node, member))
    });
    candidates.sort_by_key(|(node, member)| {
        (
            (unfit.contains(node) || member.is_full, member.is_drained, !fits(**node, member)),
            !current.contains(node),
            !member.has_docker && targets.iter().any(|target| target.needs_docker),
            member.architecture != owner.architecture,
            member.labels.get(ZONE_LABEL) == owner.labels.get(ZONE_LABEL),
            // The nearest id spreads the owners over the members.
            **node < group.owner,
        )
    });
    let chosen: BTreeSet<NodeId> = candidates.iter().take(group.copies()).map(|it| *it.0).collect();
    if chosen.is_empty() { [group.owner].into() } else { chosen }
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use serde_json::json;

    use super::*;
    use crate::services::copies::volume_groups;
    use crate::services::plan::placement::testing::{members, node};

    /// The standbys of member 1, by their numbers, after `change` to a cluster of `count`.
    fn chosen(
        count: u64,
        (current, unfit): (&[u64], &[u64]),
        change: impl Fn(u64, &mut MemberView, &mut ServiceTarget),
    ) -> Vec<u64> {
        let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
        let spec =
            json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
        let record = json!({
            "desired": "a", "revisions": {"a": spec.to_string()}, "volumes": {"shop_db": node(1)},
        });
        let group = volume_groups("shop", &AppRecord::read(&record.to_string())).remove(0);
        let (mut members, mut target) = (members(count), ServiceTarget::default());
        (1..=count).for_each(|it| change(it, members.get_mut(&node(it)).unwrap(), &mut target));
        let revisions = [("a".into(), [("db".to_owned(), target)].into())].into();
        let view = AppView { desired: "a".into(), revisions, ..AppView::default() };
        let nodes = |numbers: &[u64]| numbers.iter().copied().map(node).collect();
        let chosen = choose_standbys((&group, &nodes(current)), &view, &members, &nodes(unfit));
        (1..=count).filter(|number| chosen.contains(&node(*number))).collect()
    }

    #[test]
    fn standby_stays_until_another_is_clearly_better() {
        assert_eq!(chosen(1, (&[], &[]), |_, _, _| {}), [1]);
        assert_eq!(chosen(2, (&[1], &[]), |_, _, _| {}), [2]);
        for current in [2, 3] {
            assert_eq!(
                chosen(3, (&[current], &[]), |it, member, _| member.is_alive = it != current),
                [current]
            );
            assert_eq!(chosen(3, (&[current], &[current]), |_, _, _| {}), [5 - current]);
            assert_eq!(
                chosen(3, (&[current], &[current]), |it, member, _| member.is_alive = it != 1),
                [current]
            );
        }
        assert_eq!(chosen(2, (&[2], &[2]), |it, member, _| member.is_alive = it == 1), [2]);
    }

    #[test]
    fn standby_can_run_the_app_and_is_a_worker_only_if_the_file_names_it() {
        let worker = |it, member: &mut MemberView| {
            member.role = if it == 2 { raptor_model::Role::Worker } else { member.role }
        };
        assert_eq!(chosen(2, (&[2], &[]), |it, member, _| worker(it, member)), [1]);
        let named = |it, member: &mut MemberView, target: &mut ServiceTarget| {
            worker(it, member);
            target.placement.members = ["m1".to_owned(), "m2".to_owned()].into();
        };
        assert_eq!(chosen(3, (&[3], &[]), named), [2]);
        assert_eq!(
            chosen(2, (&[], &[]), |_, _, target| target.placement.members =
                ["m1".to_owned()].into()),
            [2]
        );
        for far in [2, 3] {
            let zones = |it, member: &mut MemberView, _: &mut _| {
                member.labels.extend((it == far).then(|| ("zone".into(), "b".into())));
            };
            assert_eq!(chosen(3, (&[], &[]), zones), [far]);
        }
    }
}
