//! Tests of which member gets a task.

use std::time::Duration;

use raptor_model::{DataKey, JobTrigger, Timestamp};

use super::*;
use crate::services::plan::placement::testing::{members, node};
use crate::services::plan::{
    Condition, JobKind, ProgramState, ServiceDependency, ServicePlan, Step, TaskState, dry_run,
    forecast_drain, plan, plan_all,
};

fn target(replicas: u32) -> ServiceTarget {
    ServiceTarget { replicas, fingerprint: "1".into(), ..ServiceTarget::default() }
}

fn volume(name: &str) -> BTreeSet<DataKey> {
    BTreeSet::from([name.into()])
}

fn view(services: &[(&str, ServiceTarget)]) -> AppView {
    let services = services.iter().map(|(name, target)| ((*name).into(), target.clone())).collect();
    let revisions = BTreeMap::from([("a".into(), services)]);
    AppView { desired: "a".into(), last_good: Some("a".into()), revisions, ..AppView::default() }
}

fn task(service: &str, slot: u32, node: NodeId) -> TaskView {
    TaskView {
        id: format!("{service}.{slot}"),
        node,
        service: service.into(),
        slot,
        fingerprint: "1".into(),
        state: TaskState::Ready { lasted: Duration::from_secs(600) },
        traffic: DrainState::Open,
        restarts: 0,
        holds: BTreeSet::new(),
        problem: String::new(),
        program: ProgramState::Running,
        age: Duration::ZERO,
        has_failed_hook: false,
        last_output: None,
    }
}

fn starts(plan: &ServicePlan) -> Vec<NodeId> {
    let node = |step: &Step| match step {
        Step::Start { node, .. } => Some(*node),
        _ => None,
    };
    plan.steps.iter().filter_map(node).collect()
}

fn distinct(nodes: &[NodeId]) -> usize {
    nodes.iter().collect::<BTreeSet<_>>().len()
}

#[test]
fn replicas_are_spread_and_the_other_services_of_an_app_stay_together() {
    let replicated = plan(&view(&[("web", target(3))]), &members(3));
    assert_eq!(distinct(&starts(&replicated)), 3);
    let single = view(&[("api", target(1)), ("db", target(1)), ("web", target(1))]);
    let single = plan(&single, &members(3));
    assert_eq!((starts(&single).len(), distinct(&starts(&single))), (3, 1));
}

#[test]
fn replicas_are_spread_over_the_values_of_a_label_first() {
    let mut members = members(4);
    for (member, zone) in members.values_mut().zip(["home", "home", "home", "away"]) {
        member.labels.insert("zone".to_owned(), zone.to_owned());
    }
    let mut web = target(2);
    web.placement.spread = vec!["zone".to_owned()];
    let found = starts(&plan(&view(&[("web", web)]), &members));
    let zones: BTreeSet<&String> = found.iter().map(|node| &members[node].labels["zone"]).collect();
    assert_eq!(zones.len(), 2);
}

#[test]
fn data_binds_a_service_to_its_member_even_if_that_is_dead() {
    let db = ServiceTarget {
        binds: volume("db"),
        holds: [HostResource::Data("db".into())].into(),
        ..target(1)
    };
    let mut view = view(&[("db", db)]);
    let mut members = members(3);
    let first = plan(&view, &members);
    assert_eq!(first.volumes, BTreeMap::from([("db".into(), starts(&first)[0])]));
    view.volumes = BTreeMap::from([("db".into(), node(2))]);
    assert_eq!(starts(&plan(&view, &members)), [node(2)]);
    members.get_mut(&node(2)).unwrap().is_alive = false;
    let waiting = plan(&view, &members);
    assert_eq!(waiting.steps, []);
    let reason = &waiting.waiting[0].reason;
    assert_eq!(reason, "its data (db) is on m2, which is unreachable");
    assert!(!waiting.is_complete);
}

#[test]
fn services_that_share_a_volume_run_on_one_member() {
    let writer = ServiceTarget {
        binds: volume("files"),
        holds: [HostResource::Data("files".into())].into(),
        ..target(1)
    };
    let reader = ServiceTarget { binds: volume("files"), ..target(2) };
    let found = starts(&plan(&view(&[("app", writer), ("web", reader)]), &members(3)));
    assert_eq!((found.len(), distinct(&found)), (3, 1));
}

#[test]
fn global_service_has_one_task_on_each_member_also_on_a_new_one() {
    let agent = ServiceTarget { is_global: true, ..target(1) };
    let mut view = view(&[("agent", agent)]);
    let found = starts(&plan(&view, &members(2)));
    assert_eq!((found.len(), distinct(&found)), (2, 2));
    view.tasks = vec![task("agent", 1, node(1)), task("agent", 2, node(2))];
    assert_eq!(starts(&plan(&view, &members(3))), [node(3)]);
}

#[test]
fn task_leaves_a_drained_member_when_its_successor_is_ready() {
    let mut members = members(2);
    members.get_mut(&node(1)).unwrap().is_drained = true;
    let mut view = view(&[("web", target(1))]);
    view.tasks = vec![task("web", 1, node(1))];
    let first = plan(&view, &members);
    assert_eq!((starts(&first), first.steps.len()), (vec![node(2)], 1));
    view.tasks.push(task("web", 1, node(2)));
    let drain = Step::Drain { task: "web.1".to_owned(), node: node(1) };
    assert_eq!(plan(&view, &members).steps, [drain]);
    members.get_mut(&node(2)).unwrap().is_drained = true;
    view.tasks.pop();
    assert_eq!(plan(&view, &members).steps, [], "no other member can take it");
}

#[test]
fn successor_is_the_member_that_takes_over() {
    let mut members = members(3);
    let mut view = view(&[("web", target(1))]);
    view.tasks = vec![task("web", 1, node(1))];
    let next = fallback_member(&view, &members, &"web".into()).unwrap();
    members.get_mut(&node(1)).unwrap().is_alive = false;
    view.tasks.clear();
    assert_eq!(starts(&plan(&view, &members)), [next]);
}

#[test]
fn service_moves_to_the_member_that_an_operator_names() {
    let mut view = view(&[("web", target(1))]);
    view.tasks = vec![task("web", 1, node(1))];
    view.moves.insert("web".into(), node(3));
    assert_eq!(starts(&plan(&view, &members(3))), [node(3)]);
    view.tasks.push(task("web", 1, node(3)));
    let drain = Step::Drain { task: "web.1".to_owned(), node: node(1) };
    assert_eq!(plan(&view, &members(3)).steps, [drain]);
}

#[test]
fn task_that_cannot_run_here_is_tried_on_another_member() {
    let mut view = view(&[("web", target(1))]);
    let mut failing = task("web", 1, node(1));
    let lasted = Duration::from_secs(9);
    failing.state = TaskState::Unready { lasted, was_ready: false, has_failed: true };
    view.tasks = vec![failing];
    assert_eq!(starts(&plan(&view, &members(2))), [node(2)]);
    assert_eq!(starts(&plan(&view, &members(1))), []);
}

#[test]
fn reason_is_given_when_no_member_fits() {
    type Change = (&'static str, fn(&mut ServiceTarget), fn(&mut MemberView));
    let cases: [Change; 5] = [
        (
            "is for arm64",
            |target| target.placement.architectures = ["arm64".to_owned()].into(),
            |_| {},
        ),
        ("Docker", |target| target.needs_docker = true, |member| member.has_docker = false),
        ("placement", |target| target.placement.members = BTreeSet::from(["x".to_owned()]), |_| {}),
        ("drained", |_| {}, |member| member.is_drained = true),
        ("59.6 GiB", |target| target.reserved_memory_bytes = 64_000_000_000, |_| {}),
    ];
    for (text, change, alter) in cases {
        let mut web = target(1);
        let mut members = members(2);
        change(&mut web);
        members.values_mut().for_each(alter);
        let plan = plan(&view(&[("web", web)]), &members);
        assert!(plan.waiting[0].reason.contains(text), "{:?}", plan.waiting);
    }
}

/// Returns a service that reserves so much memory that each member can run only one of its tasks.
fn large(replicas: u32) -> ServiceTarget {
    ServiceTarget { reserved_memory_bytes: 5_000_000_000, ..target(replicas) }
}

/// Makes `web` the only service of a new revision.
fn deploy(view: &mut AppView, web: ServiceTarget) {
    view.revisions.insert("b".into(), BTreeMap::from([("web".into(), web)]));
    view.desired = "b".into();
}

#[test]
fn memory_of_running_tasks_is_not_given_twice() {
    let mut shop = view(&[("db", large(1)), ("web", large(1))]);
    shop.tasks = vec![task("db", 1, node(1))];
    assert_eq!(starts(&plan(&shop, &members(2))), [node(2)]);

    let other = view(&[("web", large(2))]);
    let apps = BTreeMap::from([("blog".into(), other), ("shop".into(), shop)]);
    let plans = plan_all(&apps, &members(3));
    assert_eq!(BTreeSet::from_iter(starts(&plans["blog"])), [node(2), node(3)].into());
    assert_eq!(
        plans["shop"].waiting[0].reason,
        "no member has the 4.7 GiB of free memory that it reserves"
    );
}

#[test]
fn apps_of_a_dead_member_do_not_all_go_to_the_same_one() {
    let apps =
        (0..3).map(|number| (number.to_string().into(), view(&[("web", target(1))]))).collect();
    let found: Vec<NodeId> = plan_all(&apps, &members(3)).values().flat_map(starts).collect();
    assert_eq!(distinct(&found), 3);
}

#[test]
fn update_needs_no_spare_capacity() {
    let mut one_each = target(2);
    one_each.placement.max_per_member = 1;
    for old in [one_each, large(2)] {
        for parallelism in [0, 1] {
            let mut view = view(&[("web", old.clone())]);
            view.tasks = vec![task("web", 1, node(1)), task("web", 2, node(2))];
            deploy(
                &mut view,
                ServiceTarget { fingerprint: "2".into(), parallelism, ..old.clone() },
            );
            let steps = dry_run(view, &members(2));
            assert!(steps.contains(&Step::Accept { revision: "b".into() }), "{steps:?}");
        }
    }
}

#[test]
fn deploy_without_capacity_for_all_replicas_fails() {
    for fingerprint in ["1", "2"] {
        let mut view = view(&[("web", large(1))]);
        view.tasks = vec![task("web", 1, node(1))];
        deploy(&mut view, ServiceTarget { fingerprint: fingerprint.into(), ..large(3) });
        let reason = "no member has the 4.7 GiB of free memory that it reserves".to_owned();
        let failure = raptor_model::AttemptFailure::without_member(&"web".into(), reason);
        let steps = dry_run(view, &members(2));
        assert!(
            steps.contains(&Step::Fail { attempt: "b".into(), task: None, failure }),
            "{steps:?}"
        );
    }
}

#[test]
fn image_runs_only_on_architectures_that_it_exists_for() {
    let mut members = members(2);
    members.get_mut(&node(1)).unwrap().architecture = "arm64".to_owned();
    for (architecture, member) in [("amd64", 2), ("386", 2), ("arm64", 1), ("arm", 1)] {
        let mut web = target(2);
        web.placement.architectures = [architecture.to_owned()].into();
        assert_eq!(starts(&plan(&view(&[("web", web)]), &members)), [node(member); 2]);
    }
}

#[test]
fn member_lacks_an_image_only_if_it_could_otherwise_run_the_service() {
    let mut members = members(3);
    for number in [1, 2] {
        members.get_mut(&node(number)).unwrap().architecture = "arm64".to_owned();
    }
    members.get_mut(&node(2)).unwrap().is_drained = true;
    let lacking = |built: &[&str]| {
        let mut web = target(1);
        web.placement.architectures = built.iter().map(|name| (*name).to_owned()).collect();
        members_without_image(&view(&[("web", web)]), &members, &"web".into())
    };

    assert_eq!(lacking(&["amd64"]), [&members[&node(1)]]);
    assert_eq!(lacking(&["amd64", "arm64"]).len(), 0);
}

#[test]
fn dry_run_goes_on_after_a_service_that_must_complete() {
    let needs = vec![ServiceDependency {
        service: "migrate".into(),
        condition: Condition::Completed,
        is_required: true,
    }];
    let job = ServiceTarget { job: Some(JobKind::Awaited), ..target(1) };
    let mut view = view(&[("migrate", job), ("web", ServiceTarget { needs, ..target(1) })]);
    let at = Timestamp::from_millis(1);
    let trigger = JobTrigger { at, revision: "a".into(), is_scheduled: false, follows_miss: false };
    view.job_triggers.insert("migrate".into(), trigger);
    view.last_good = None;
    assert_eq!(dry_run(view, &members(1)).len(), 3);
}

#[test]
fn restored_data_wins_over_the_member_that_comes_back() {
    let db = ServiceTarget {
        binds: volume("db"),
        holds: [HostResource::Data("db".into())].into(),
        is_stop_first: true,
        ..target(1)
    };
    let mut view = view(&[("db", db)]);
    view.volumes = BTreeMap::from([("db".into(), node(2))]);
    let state = TaskState::Ready { lasted: Duration::from_secs(60) };
    view.tasks = vec![task("db", 1, node(1)), TaskView { state, ..task("db", 1, node(2)) }];
    assert_eq!(
        plan(&view, &members(2)).steps,
        [Step::Drain { task: "db.1".to_owned(), node: node(1) }]
    );
}

fn directories(paths: &[&str]) -> BTreeSet<DataKey> {
    paths.iter().copied().map(DataKey::from).collect()
}

#[test]
fn directory_inside_recorded_data_is_on_its_member() {
    for (path, is_inside) in [("./data/db", true), (".", true), ("./database", false)] {
        let mut view = view(&[("db", ServiceTarget { binds: directories(&[path]), ..target(1) })]);
        view.home = Some(node(1));
        view.volumes.insert("./data".into(), node(3));
        assert_eq!(starts(&plan(&view, &members(3))) == [node(3)], is_inside, "{path}");
    }
}

#[test]
fn new_data_goes_beside_the_data_that_another_service_mounts_with_it() {
    let bound = |paths| ServiceTarget { binds: directories(paths), ..target(1) };
    let mut view = view(&[("a", bound(&["./new"])), ("b", bound(&["./new", "./old"]))]);
    view.home = Some(node(1));
    view.volumes.insert("./old".into(), node(3));
    assert_eq!(starts(&plan(&view, &members(3))), [node(3), node(3)]);
}

#[test]
fn each_replica_waits_for_the_member_of_its_unnamed_volume() {
    let slot_binds = BTreeMap::from([(1, volume("one")), (2, volume("two"))]);
    let mut view = view(&[("db", ServiceTarget { slot_binds, ..target(2) })]);
    view.volumes.extend([("one".into(), node(1)), ("two".into(), node(3))]);
    let mut members = members(3);
    members.get_mut(&node(1)).unwrap().is_alive = false;
    let plan = plan(&view, &members);
    assert_eq!(starts(&plan), [node(3)]);
    assert!(plan.waiting[0].reason.contains("its data (one) is on"), "{:?}", plan.waiting);
}

#[test]
fn tasks_avoid_members_that_lack_their_path() {
    let web = ServiceTarget { members_lacking_paths: [node(1), node(3)].into(), ..target(2) };
    assert_eq!(starts(&plan(&view(&[("web", web)]), &members(3))), [node(2), node(2)]);
}

#[test]
fn replicas_spread_again_when_it_is_quiet_and_never_fewer_serve() {
    let mut view = view(&[("web", target(3))]);
    let members = members(3);
    view.tasks = vec![task("web", 1, node(1)), task("web", 2, node(2)), task("web", 3, node(2))];
    let busy = plan(&view, &members);
    assert!(busy.steps.is_empty() && busy.uneven.contains("web"));
    view.is_quiet = true;
    assert_eq!(starts(&plan(&view, &members)), [node(3)]);
    let new = TaskView { id: "new".to_owned(), ..task("web", 3, node(3)) };
    view.tasks.push(TaskView { state: TaskState::Starting, ..new.clone() });
    assert_eq!(plan(&view, &members).steps, []);
    view.tasks[3] = TaskView { state: TaskState::Ready { lasted: Duration::ZERO }, ..new };
    let drain = Step::Drain { task: "web.3".to_owned(), node: node(2) };
    assert_eq!(plan(&view, &members).steps, [drain]);
    view.tasks.remove(2);
    let even = plan(&view, &members);
    assert!(even.steps.is_empty() && even.uneven.is_empty());
}

#[test]
fn replicas_that_an_operator_has_moved_stay_together() {
    let mut view = view(&[("web", ServiceTarget { moved_to: Some(node(2)), ..target(2) })]);
    view.tasks = vec![task("web", 1, node(2)), task("web", 2, node(2))];
    view.is_quiet = true;
    assert_eq!(plan(&view, &members(3)).steps, []);
}

/// Returns an app in which member 2 has recovered `db`, while a deploy on member 1 has added the
/// volume `added`.
fn view_with_split_data(added: &str) -> AppView {
    let binds = &volume("db") | &volume(added);
    let mut view = view(&[("db", ServiceTarget { binds, is_stop_first: true, ..target(1) })]);
    view.name = "shop".into();
    view.volumes = BTreeMap::from([("db".into(), node(2)), (added.into(), node(1))]);

    let old = ServiceTarget { binds: volume("db"), fingerprint: "0".into(), ..target(1) };
    view.revisions.insert("old".into(), BTreeMap::from([("db".into(), old)]));
    view
}

#[test]
fn split_data_stops_only_the_task_on_the_outdated_volume_and_names_the_remedy() {
    let mut view = view_with_split_data("logs");
    view.tasks = vec![
        TaskView { state: TaskState::Held, ..task("db", 1, node(1)) },
        TaskView { fingerprint: "0".into(), ..task("db", 1, node(2)) },
    ];

    let split = plan(&view, &members(2));
    assert_eq!(split.steps, [Step::Stop { task: "db.1".to_owned(), node: node(1) }]);
    assert!(split.volumes.is_empty());
    assert_eq!(
        split.waiting[0].reason,
        "db is on m2, and logs is on m1; run `raptor service move shop/db m2` to bring them together"
    );
}

#[test]
fn deploy_with_split_data_fails_and_names_the_member_of_the_added_volume() {
    for added in ["cache", "logs"] {
        let view = AppView { last_good: Some("old".into()), ..view_with_split_data(added) };
        let steps = plan(&view, &members(2)).steps;
        let [Step::Fail { failure, .. }] = &steps[..] else { panic!("{steps:?}") };
        let reason = &failure.to_string();
        assert!(reason.contains("`raptor service move shop/db m1`"), "{reason}");
    }
}

#[test]
fn service_does_not_follow_a_network_away_from_its_data() {
    let db = ServiceTarget { binds: volume("db"), network_of: Some("vpn".into()), ..target(1) };
    let mut view = view(&[("db", db), ("vpn", target(1))]);
    view.name = "shop".into();
    view.volumes.insert("db".into(), node(1));
    view.tasks = vec![task("vpn", 1, node(2))];

    let apart = plan(&view, &members(2));
    assert!(starts(&apart).is_empty() && apart.volumes.is_empty());
    assert!(apart.waiting[0].reason.contains("`raptor service move shop/vpn m1`"));

    view.tasks = vec![task("vpn", 1, node(1))];
    assert_eq!(starts(&plan(&view, &members(2))), [node(1)]);

    // A new task of `vpn` prefers the member with that data.
    view.tasks.clear();
    for owner in [node(1), node(2)] {
        view.volumes.insert("db".into(), owner);
        assert_eq!(starts(&plan(&view, &members(2))), [owner]);
    }
}

#[test]
fn replicas_spread_over_hosts_before_they_spread_over_members() {
    for separate in 2..=4 {
        let mut members = members(4);
        for (_, member) in members.iter_mut().filter(|(id, _)| **id != node(separate)) {
            member.host = node(1);
        }

        let mut view = view(&[("web", target(2))]);
        assert!(starts(&plan(&view, &members)).contains(&node(separate)));

        let neighbour = if separate == 2 { 3 } else { 2 };
        view.tasks = vec![task("web", 1, node(1)), task("web", 2, node(neighbour))];
        view.is_quiet = true;
        assert_eq!(starts(&plan(&view, &members)), [node(separate)]);
    }
}

#[test]
fn stand_in_gets_data_only_if_the_service_names_it() {
    let mut members = members(1);
    members.get_mut(&node(1)).unwrap().is_stand_in = true;
    assert_eq!(starts(&plan(&view(&[("web", target(1))]), &members)), [node(1)]);

    for is_global in [false, true] {
        let mut database = ServiceTarget { binds: volume("db"), is_global, ..target(1) };
        assert_eq!(starts(&plan(&view(&[("db", database.clone())]), &members)), []);

        database.placement.members = ["m1".to_owned()].into();
        assert_eq!(starts(&plan(&view(&[("db", database)]), &members)), [node(1)]);
    }
}

/// Returns two members, of which the first is a stand-in.
fn with_stand_in() -> MemberViews {
    let mut members = members(2);
    members.get_mut(&node(1)).unwrap().is_stand_in = true;
    members
}

#[test]
fn stand_in_starts_a_container_only_after_it_has_found_no_volume_in_the_image() {
    let members = with_stand_in();
    for is_global in [false, true] {
        let mut view =
            view(&[("web", ServiceTarget { needs_docker: true, is_global, ..target(2) })]);
        view.tasks.push(task("web", 1, node(2)));
        let fetch =
            Step::Fetch { service: "web".into(), slot: 2, revision: "a".into(), node: node(1) };
        assert_eq!(plan(&view, &members).steps, [fetch]);

        view.assume_fetched(&"web".into(), 2, node(1));
        assert_eq!(starts(&plan(&view, &members)), [node(1)]);

        view.fetches[0].unnamed_volume_paths.insert("/data".to_owned());
        let expected = if is_global { Vec::new() } else { vec![node(2)] };
        assert_eq!(starts(&plan(&view, &members)), expected);
    }
}

#[test]
fn service_leaves_a_stand_in_when_a_service_with_data_joins_its_network() {
    let database =
        ServiceTarget { binds: volume("db"), network_of: Some("vpn".into()), ..target(1) };
    let mut view = view(&[("db", database), ("vpn", target(1))]);
    view.tasks.push(task("vpn", 1, node(1)));

    let steps = dry_run(view, &with_stand_in());
    assert_eq!(starts(&ServicePlan { steps, ..ServicePlan::default() }), [node(2), node(2)]);
}

#[test]
fn deploy_that_adds_data_fails_before_it_stops_the_task_on_the_only_open_stand_in() {
    let mut members = with_stand_in();
    members.get_mut(&node(2)).unwrap().is_drained = true;
    let with_data =
        ServiceTarget { has_data: true, is_stop_first: true, fingerprint: "2".into(), ..target(1) };
    let sidecar = ServiceTarget { network_of: Some("web".into()), ..with_data.clone() };

    for (name, changed) in [("web", with_data), ("db", sidecar)] {
        let mut view = view(&[("web", target(1))]);
        view.tasks.push(task("web", 1, node(1)));
        let mut services = view.revisions[view.target_revision()].clone();
        services.insert(name.into(), changed);
        view.revisions.insert("b".into(), services);
        view.desired = "b".into();

        let steps = plan(&view, &members).steps;
        assert!(matches!(steps.as_slice(), [Step::Fail { .. }]), "{steps:?}");
    }
}

fn immovable_on_first_member(views: Vec<AppView>) -> BTreeMap<String, String> {
    let views = views.into_iter().map(|view| (view.name.clone(), view)).collect();
    forecast_drain(views, members(2), &[node(1)].into(), &[]).immovable
}

#[test]
fn drain_stops_only_as_many_tasks_as_the_other_members_have_capacity_for() {
    let large =
        ServiceTarget { reserved_memory_bytes: 5_000_000_000, is_stop_first: true, ..target(1) };
    let app = |name: &str| AppView {
        name: name.into(),
        tasks: vec![task("one", 1, node(1)), task("two", 1, node(1))],
        ..view(&[("one", large.clone()), ("two", large.clone())])
    };

    let found = immovable_on_first_member(vec![app("blog"), app("shop")]);

    assert_eq!(found.keys().collect::<Vec<_>>(), ["blog/two", "shop/one", "shop/two"]);
}

#[test]
fn replica_that_has_stopped_for_a_drain_gets_the_remaining_capacity() {
    let large =
        ServiceTarget { reserved_memory_bytes: 5_000_000_000, is_stop_first: true, ..target(2) };
    let view = AppView { tasks: vec![task("web", 2, node(1))], ..view(&[("web", large)]) };
    let mut members = members(2);
    members.get_mut(&node(1)).unwrap().is_drained = true;

    assert_eq!(starts(&plan(&view, &members)), [node(2)]);
}

#[test]
fn drain_leaves_a_service_beside_the_data_of_its_sidecar() {
    let database =
        ServiceTarget { binds: volume("db"), network_of: Some("vpn".into()), ..target(1) };
    let view = AppView {
        name: "shop".into(),
        tasks: vec![task("db", 1, node(1)), task("vpn", 1, node(1))],
        volumes: [("db".into(), node(1))].into(),
        ..view(&[("db", database), ("vpn", target(1))])
    };

    assert!(immovable_on_first_member(vec![view])["shop/vpn"].contains("whose data stays"));
}

#[test]
fn drain_names_the_services_that_cannot_move_and_stops_none_of_them() {
    let mut pinned = target(1);
    pinned.placement.members = ["m1".to_owned()].into();
    let large =
        ServiceTarget { reserved_memory_bytes: 5_000_000_000, is_stop_first: true, ..target(2) };
    let mut view = view(&[
        ("free", target(1)),
        ("large", large),
        ("pinned", pinned),
        ("sidecar", ServiceTarget { network_of: Some("pinned".into()), ..target(1) }),
    ]);
    view.name = "shop".into();
    view.tasks = ["free", "large", "pinned", "sidecar"].map(|name| task(name, 1, node(1))).into();
    view.tasks.push(task("large", 2, node(2)));

    let found = immovable_on_first_member(vec![view]);

    assert_eq!(found.keys().collect::<Vec<_>>(), ["shop/large", "shop/pinned", "shop/sidecar"]);
    for (why, expected) in found.values().zip(["4.7 GiB", "`placement`", "network of pinned"]) {
        assert!(why.contains(expected), "{why}");
    }
}
