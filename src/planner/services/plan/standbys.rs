//! Chooses the members that keep the snapshots of a volume group, and those that grant its lease.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::lease::{BucketId, BucketTest, Grantor, Grantors};
use raptor_model::{NodeId, Purpose};

use crate::services::plan::placement::{MemberView, MemberViews};
use crate::services::plan::view::{AppView, ServiceTarget};
use crate::services::replication::VolumeGroup;

/// Members with the same value of this label may fail together.
pub(crate) const ZONE_LABEL: &str = "zone";

/// The results of each reporting member's tests of the backup buckets.
pub type BucketTests<'a> = BTreeMap<NodeId, &'a BTreeMap<BucketId, BucketTest>>;

/// Chooses the members that store the snapshots of `group`. `current` are its standbys so far.
///
/// A standby is kept unless another member is clearly better, because a new standby needs all data
/// again. `unfit` are the members that have been unreachable for long, lack free space, or cannot
/// save a fork.
///
/// An owner without another suitable member is its own standby. A worker is never a standby, not
/// even its own. A stand-in keeps no copies for others. Nothing changes while the owner is
/// unreachable.
pub fn choose_standbys(
    group: &VolumeGroup,
    current: &BTreeSet<NodeId>,
    view: &AppView,
    members: &MemberViews,
    unfit: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let Some(owner) = members.get(&group.owner).filter(|owner| owner.is_alive) else {
        return current.clone();
    };

    let targets = targets(group, view);
    let fits = |node: NodeId, member: &MemberView| can_run(&targets, node, member);
    let mut candidates: Vec<(&NodeId, &MemberView)> = members.iter().collect();
    // A full member that the placement excludes is better than no standby, and may read all data
    // anyway.
    candidates.retain(|(node, member)| {
        **node != group.owner
            && !member.rejects_tasks
            && (member.is_alive || current.contains(node))
            && member.role.may(Purpose::KeepSnapshots)
            && !member.is_stand_in
    });
    candidates.sort_by_key(|(node, member)| {
        let lacks_docker = !member.has_docker && targets.iter().any(|target| target.needs_docker);
        let shares_zone = share_zone(member, owner);
        (
            unfit.contains(node) || member.is_disk_full,
            member.is_drained,
            !fits(**node, member),
            // It is unknown whether an unreachable member has Docker.
            group.asks_for_failover() && (shares_zone || (lacks_docker && member.is_alive)),
            !current.contains(node),
            lacks_docker,
            member.architecture != owner.architecture,
            shares_zone,
            // Preferring the next higher id spreads the copies of different owners over the
            // members.
            **node < group.owner,
        )
    });

    // Copies on one host are lost together, and a copy on the owner's host is lost with the volume.
    let mut hosts = BTreeSet::from([owner.host]);
    let (separate, mut sharing): (Vec<_>, Vec<_>) =
        candidates.into_iter().partition(|(_, member)| hosts.insert(member.host));
    sharing.sort_by_key(|(_, member)| member.host == owner.host);

    let best = separate.into_iter().chain(sharing).take(group.required_standbys());
    let chosen: BTreeSet<NodeId> = best.map(|(node, _)| *node).collect();
    if chosen.is_empty() && owner.role.may(Purpose::KeepSnapshots) {
        [group.owner].into()
    } else {
        chosen
    }
}

fn targets<'a>(group: &VolumeGroup, view: &'a AppView) -> Vec<&'a ServiceTarget> {
    group.services().into_iter().filter_map(|service| view.service(service)).collect()
}

fn can_run(targets: &[&ServiceTarget], node: NodeId, member: &MemberView) -> bool {
    // The plug-ins of an unreachable member are unknown.
    let has_plugins =
        !member.is_alive || targets.iter().all(|target| member.has_plugin_for(target));
    !targets.is_empty()
        && has_plugins
        && targets.iter().all(|target| {
            member.meets_placement_rules(node, target) && member.supports_image_architecture(target)
        })
}

/// Chooses the standby and the witness that grant the lease of the owner of `group`.
///
/// The standby is one of `standbys` that can run the services. The witness is a full member in a third
/// zone, or else a bucket, or else any third full member. Returns `None` if either is missing.
/// `absent` are the members that have been unreachable for long. The `current` grantors are kept
/// while the owner is unreachable.
pub fn choose_grantors(
    group: &VolumeGroup,
    standbys: &BTreeSet<NodeId>,
    current: Option<Grantors>,
    view: &AppView,
    members: &MemberViews,
    absent: &BTreeSet<NodeId>,
    bucket_tests: &BucketTests<'_>,
) -> Option<Grantors> {
    let Some(owner) = members.get(&group.owner).filter(|owner| owner.is_alive) else {
        return current;
    };

    let targets = targets(group, view);
    let others = || members.iter().filter(|(node, _)| **node != group.owner);
    let is_current = |node: &NodeId| current.is_some_and(|grantors| grantors.standby == *node);
    let (standby, standby_member) = others()
        .filter(|(node, member)| standbys.contains(node) && can_run(&targets, **node, member))
        // It is unknown whether an unreachable member has Docker.
        .filter(|(_, member)| {
            member.has_docker
                || !member.is_alive
                || !targets.iter().any(|target| target.needs_docker)
        })
        .min_by_key(|(node, member)| {
            (absent.contains(node), share_zone(member, owner), !is_current(node), !member.is_alive)
        })?;

    let is_current =
        |node: &NodeId| current.is_some_and(|grantors| grantors.witness.member() == Some(*node));
    let third = others()
        .filter(|(node, member)| {
            *node != standby && member.role.may(Purpose::GrantLeases) && !absent.contains(node)
        })
        .filter(|(node, member)| member.is_alive || is_current(node))
        .min_by_key(|(node, member)| {
            // A witness that dies together with the owner prevents the failover.
            (
                member.host == owner.host,
                member.host == standby_member.host,
                member.is_drained || member.is_stand_in,
                share_zone(member, owner),
                !is_current(node),
                share_zone(member, standby_member),
                **node < group.owner,
            )
        });

    let is_independent = |member: &MemberView| {
        let others = [owner, standby_member];
        others.into_iter().all(|other| !share_zone(member, other) && member.host != other.host)
    };
    let witness = match (third, choose_bucket([group.owner, *standby], current, bucket_tests)) {
        (Some((node, member)), bucket) if bucket.is_none() || is_independent(member) => {
            Grantor::Member(*node)
        }
        (_, bucket) => Grantor::Bucket(bucket?),
    };
    Some(Grantors { standby: *standby, witness })
}

fn share_zone(one: &MemberView, other: &MemberView) -> bool {
    one.labels.get(ZONE_LABEL) == other.labels.get(ZONE_LABEL)
}

/// Chooses a bucket that has passed the tests of both the owner and the standby.
///
/// The current bucket stays while it merely fails, because it is needed most when a site is cut off. A
/// member lists each configured bucket from its first report on, so a missing bucket has been removed.
fn choose_bucket(
    pair: [NodeId; 2],
    current: Option<Grantors>,
    tests: &BucketTests<'_>,
) -> Option<BucketId> {
    if let Some(Grantors { witness: Grantor::Bucket(bucket), .. }) = current {
        let mut reports = pair.iter().filter_map(|node| tests.get(node));
        if reports.all(|report| report.get(&bucket) != Some(&BucketTest::IgnoresConditions))
            && tests.values().any(|report| report.contains_key(&bucket))
        {
            return Some(bucket);
        }
    }

    let has_passed = |node, bucket| {
        tests.get(node).is_some_and(|report| report.get(bucket) == Some(&BucketTest::Passed))
    };
    let mut buckets = tests.get(&pair[0])?.keys();
    buckets.find(|bucket| pair.iter().all(|node| has_passed(node, *bucket))).copied()
}

#[cfg(test)]
mod tests {
    use raptor_model::AppRecord;
    use serde_json::json;

    use super::*;
    use crate::services::plan::placement::testing::{members, node};
    use crate::services::replication::volume_groups;

    /// Builds a cluster of `count` members in which member 1 has a volume. `change` is called for
    /// each member.
    fn cluster(
        count: u64,
        change: impl Fn(u64, &mut MemberView, &mut ServiceTarget),
    ) -> (VolumeGroup, AppView, MemberViews) {
        let mount = json!({"target": "/db", "source": {"type": "volume", "name": "db"}});
        let spec =
            json!({"name": "shop", "services": {"db": {"mounts": [mount]}}, "volumes": {"db": {}}});
        let record = json!({
            "desired": "a", "revisions": {"a": spec.to_string()}, "volumes": {"shop_db": node(1)},
        });
        let group = volume_groups(&"shop".into(), &AppRecord::read(&record.to_string())).remove(0);
        let mut members = members(count);
        let mut target = ServiceTarget::default();
        for number in 1..=count {
            change(number, members.get_mut(&node(number)).unwrap(), &mut target);
        }
        let revisions = [("a".into(), [("db".into(), target)].into())].into();
        let view = AppView { desired: "a".into(), revisions, ..AppView::default() };
        (group, view, members)
    }

    fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(node).collect()
    }

    /// Returns the numbers of the standbys that are chosen for member 1.
    fn chosen(
        count: u64,
        current: &[u64],
        unfit: &[u64],
        change: impl Fn(u64, &mut MemberView, &mut ServiceTarget),
    ) -> Vec<u64> {
        let (group, view, members) = cluster(count, change);
        let chosen = choose_standbys(&group, &nodes(current), &view, &members, &nodes(unfit));
        (1..=count).filter(|number| chosen.contains(&node(*number))).collect()
    }

    #[test]
    fn witness_is_a_third_full_member_and_stays_until_it_has_been_away_for_long() {
        let pair = |witness| Some(Grantors { standby: node(2), witness: node(witness).into() });
        let choose = |(group, view, members), current, absent: &[u64]| {
            choose_grantors(
                &group,
                &nodes(&[2]),
                current,
                &view,
                &members,
                &nodes(absent),
                &[].into(),
            )
        };
        let without = |dead| cluster(4, move |number, member, _| member.is_alive = number != dead);
        assert_eq!(choose(without(3), None, &[]), pair(4));
        assert_eq!(choose(without(3), pair(3), &[]), pair(3));
        assert_eq!(choose(without(3), pair(3), &[3]), pair(4));
        assert_eq!(choose(without(1), pair(3), &[3]), pair(3));
        let worker = cluster(3, |number, member, _| {
            member.role = if number == 3 { raptor_model::Role::Worker } else { member.role };
        });
        assert_eq!(choose(worker, None, &[]), None);
        assert_eq!(choose(cluster(2, |_, _, _| {}), pair(3), &[]), None);
        let pinned = cluster(3, |_, _, target| target.placement.members = ["m1".to_owned()].into());
        assert_eq!(choose(pinned, pair(3), &[]), None);
    }

    #[test]
    fn bucket_is_the_witness_if_it_passes_both_tests_and_no_member_is_in_a_third_zone() {
        use BucketTest::{Failed, IgnoresConditions, Passed};
        let id = BucketId::of_target("s3://backups").unwrap();
        let bucket = Some(Grantor::Bucket(id));
        let third = Some(Grantor::Member(node(3)));
        let choose = |zones: &[&str], current: Option<Grantor>, tests: &[BucketTest]| {
            let (group, view, members) = cluster(zones.len() as u64, |number, member, _| {
                member
                    .labels
                    .insert("zone".into(), zones[usize::try_from(number).unwrap() - 1].into());
            });
            let tests: Vec<_> = tests.iter().map(|test| [(id, test.clone())].into()).collect();
            let tests = (1..).map(node).zip(&tests).collect();
            let current = current.map(|witness| (node(2), witness).into());
            choose_grantors(&group, &nodes(&[2]), current, &view, &members, &nodes(&[]), &tests)
                .map(|grantors| grantors.witness)
        };
        let failed = || Failed("timeout".to_owned());

        assert_eq!(choose(&["a", "b"], None, &[Passed, Passed]), bucket);
        assert_eq!(choose(&["a", "b", "a"], third, &[Passed, Passed]), bucket);
        assert_eq!(choose(&["a", "b", "c"], bucket, &[Passed, Passed]), third);
        assert_eq!(choose(&["a", "b", "a"], third, &[Passed, failed()]), third);
        assert_eq!(choose(&["a", "b"], None, &[Passed]), None);
        assert_eq!(choose(&["a", "b"], bucket, &[failed()]), bucket);
        assert_eq!(choose(&["a", "b"], bucket, &[Passed, IgnoresConditions]), None);
        assert_eq!(choose(&["a", "b", "a"], bucket, &[]), third);
    }

    #[test]
    fn standby_for_a_failover_moves_to_another_zone() {
        let (mut group, view, members) = cluster(3, |number, member, _| {
            member.labels.insert("zone".into(), if number == 3 { "far" } else { "home" }.into());
        });
        let choose = |group: &_| choose_standbys(group, &nodes(&[2]), &view, &members, &nodes(&[]));
        assert_eq!(choose(&group), nodes(&[2]));

        group.policies[0].failover_ms = Some(60_000);

        assert_eq!(choose(&group), nodes(&[3]));
    }

    #[test]
    fn stand_in_is_no_standby_and_witness_is_on_a_third_host() {
        assert_eq!(chosen(3, &[2], &[], |number, member, _| member.is_stand_in = number == 2), [3]);

        for host in [1, 2] {
            let (group, view, mut members) = cluster(4, |_, _, _| {});
            members.get_mut(&node(3)).unwrap().host = node(host);
            let current = Some(Grantors { standby: node(2), witness: node(3).into() });
            let chosen = choose_grantors(
                &group,
                &nodes(&[2]),
                current,
                &view,
                &members,
                &nodes(&[]),
                &[].into(),
            );
            assert_eq!(chosen.unwrap().witness, node(4).into());
        }
    }

    #[test]
    fn another_host_replaces_the_standby_even_if_it_cannot_run_the_app() {
        let (group, view, mut members) = cluster(3, |_, _, target| {
            target.placement.members = ["m1".to_owned(), "m2".to_owned()].into();
        });
        members.get_mut(&node(2)).unwrap().host = node(1);

        let chosen = choose_standbys(&group, &nodes(&[2]), &view, &members, &nodes(&[]));

        assert_eq!(chosen, nodes(&[3]));

        let too_small = nodes(&[3]);
        assert_eq!(choose_standbys(&group, &chosen, &view, &members, &too_small), chosen);
    }

    #[test]
    fn standby_stays_until_another_is_clearly_better() {
        assert_eq!(chosen(1, &[], &[], |_, _, _| {}), [1]);
        assert_eq!(chosen(2, &[1], &[], |_, _, _| {}), [2]);
        for current in [2, 3] {
            assert_eq!(
                chosen(3, &[current], &[], |number, member, _| member.is_alive = number != current),
                [current]
            );
            assert_eq!(chosen(3, &[current], &[current], |_, _, _| {}), [5 - current]);
            assert_eq!(
                chosen(3, &[current], &[current], |number, member, _| member.is_alive =
                    number != 1),
                [current]
            );
        }
        assert_eq!(chosen(2, &[2], &[2], |number, member, _| member.is_alive = number == 1), [2]);
    }

    #[test]
    fn standby_can_run_the_app_and_is_never_a_worker() {
        let worker = |number, member: &mut MemberView| {
            member.role = if number == 2 { raptor_model::Role::Worker } else { member.role }
        };
        assert_eq!(chosen(2, &[2], &[], |number, member, _| worker(number, member)), [1]);
        let named = |number, member: &mut MemberView, target: &mut ServiceTarget| {
            worker(number, member);
            target.placement.members = ["m1".to_owned(), "m2".to_owned()].into();
        };
        assert_eq!(chosen(3, &[2], &[], named), [3]);
        let only_workers = chosen(2, &[], &[], |_, member, _| worker(2, member));
        assert!(only_workers.is_empty());
        assert_eq!(
            chosen(2, &[], &[], |_, _, target| target.placement.members = ["m1".to_owned()].into()),
            [2]
        );
        for far in [2, 3] {
            let zones = |number, member: &mut MemberView, _: &mut _| {
                if number == far {
                    member.labels.insert("zone".into(), "b".into());
                }
            };
            assert_eq!(chosen(3, &[], &[], zones), [far]);
        }
    }
}
