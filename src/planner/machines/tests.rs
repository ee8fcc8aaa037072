//! Tests the plans for requests, as `--dry-run` prints them.

use std::collections::BTreeMap;
use std::time::Duration;

use raptor_model::identity::testing::key;
use raptor_model::{
    MachineAccess, MachineRecord, NodeId, Plan, RequestId, Role, ScalingRule, ScalingRules, Status,
    Timestamp,
};

use crate::machines::cluster_state::{
    ADOPTED_COMPUTE_TYPE, ClusterState, DirectCheckResult, KnownMember,
};
use crate::machines::keep::{Nesting, plan_keep};
use crate::machines::remove::{DestroyRequest, PruneRequest, plan_destroy, plan_prune};
use crate::machines::spawn::{SlaveRequest, SlaveTarget, SpawnRequest, plan_slave, plan_spawn};

const DAY: Duration = Duration::from_secs(86_400);
const NOW: Timestamp = Timestamp::from_millis(1_795_246_200_000);

fn node(number: u8) -> NodeId {
    key(u64::from(number)).node_id()
}

fn request_ids() -> impl Iterator<Item = RequestId> {
    (100..).map(|number| RequestId::from_bytes([number; 10]))
}

/// A builder for the [`ClusterState`] of a test.
#[derive(Default)]
struct ClusterBuilder(ClusterState);

impl ClusterBuilder {
    fn founded() -> Self {
        Self(ClusterState { is_founded: true, ..ClusterState::default() })
    }

    fn member(mut self, number: u8, name: &str, status: Status, status_for: Duration) -> Self {
        let member = KnownMember {
            role: Role::Full,
            name: name.parse().unwrap(),
            status,
            status_for: Some(status_for),
            restarting_for: None,
            checked: DirectCheckResult::Unknown,
            stand_in_host: None,
        };
        self.0.members.insert(node(number), member);
        self
    }

    fn member_mut(&mut self, number: u8) -> &mut KnownMember {
        self.0.members.get_mut(&node(number)).unwrap()
    }

    /// Adds a machine that is one day old. If there is a member with the same number, it runs on
    /// that machine.
    fn machine(mut self, number: u8, name: &str, compute_type: &str) -> Self {
        let has_member = self.0.members.contains_key(&node(number));
        let record = MachineRecord {
            role: Role::Full,
            name: name.parse().unwrap(),
            compute_type: compute_type.to_owned(),
            server_type: "headless".to_owned(),
            labels: BTreeMap::new(),
            created_at: Timestamp::from_millis(NOW.as_millis() - 86_400_000),
            machine: None,
            access: None,
            node: if has_member { Some(node(number)) } else { None },
            lifecycle: raptor_model::Lifecycle::default(),
            rest: serde_json::Map::new(),
        };
        self.0.machines.insert(RequestId::from_bytes([number; 10]), record);
        self
    }

    fn record(&mut self, number: u8) -> &mut MachineRecord {
        self.0.machines.get_mut(&RequestId::from_bytes([number; 10])).unwrap()
    }
}

fn spawn_request() -> SpawnRequest {
    SpawnRequest {
        role: Role::Full,
        ttl_ms: None,
        compute_type: "local".to_owned(),
        server_type: "headless".to_owned(),
        count: 2,
        count_max: 100,
        name: None,
        labels: BTreeMap::new(),
        provision: true,
        join: true,
        cluster: "default".parse().unwrap(),
    }
}

fn slave_request(destinations: &[&str]) -> SlaveRequest {
    let targets = destinations.iter().map(|text| SlaveTarget {
        role: None,
        destination: text.parse().unwrap(),
        via: None,
        name: None,
        server_type: None,
        labels: BTreeMap::new(),
    });
    SlaveRequest {
        targets: targets.collect(),
        server_type: "headless".to_owned(),
        provision: true,
        join: true,
        cluster: "default".parse().unwrap(),
    }
}

fn assert_plan(plan: &Plan, expected: &[&str]) {
    let text = plan.to_string();
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
}

fn spawned(request: &SpawnRequest, cluster: &ClusterState) -> Result<Plan, String> {
    plan_spawn(request, cluster, &mut request_ids()).map_err(|error| error.to_string())
}

fn slaved(request: &SlaveRequest, cluster: &ClusterState) -> Result<Plan, String> {
    plan_slave(request, cluster, &mut request_ids()).map_err(|error| error.to_string())
}

#[test]
fn first_spawn_creates_the_cluster() {
    let plan = spawned(&spawn_request(), &ClusterState::default()).unwrap();
    assert_plan(
        &plan,
        &[
            "create cluster default (there is no cluster yet)",
            "create machine local-1 on local as headless (machine 1 of 2 requested)",
            "slave local-1: provision headless, join (machine 1 of 2 requested)",
            "create machine local-2 on local as headless (machine 2 of 2 requested)",
            "slave local-2: provision headless, join (machine 2 of 2 requested)",
        ],
    );
}

#[test]
fn later_machines_take_the_lowest_free_names() {
    let cluster = ClusterBuilder::founded().machine(1, "local-1", "local").member(
        3,
        "local-3",
        Status::Alive,
        DAY,
    );
    let plan = spawned(&spawn_request(), &cluster.0).unwrap();
    let text = plan.to_string();
    assert!(text.starts_with("create machine local-2 ") && text.contains("machine local-4 "));
}

#[test]
fn given_name_is_used_for_one_machine_and_numbered_for_several() {
    let name = Some("web".parse().unwrap());
    let one = SpawnRequest { name, count: 1, join: false, ..spawn_request() };
    assert_plan(
        &spawned(&one, &ClusterState::default()).unwrap(),
        &[
            "create machine web on local as headless (machine 1 of 1 requested)",
            "slave web: provision headless (machine 1 of 1 requested)",
        ],
    );
    let two = SpawnRequest { count: 2, ..one };
    let text = spawned(&two, &ClusterState::default()).unwrap().to_string();
    assert!(text.contains("machine web-1 ") && text.contains("machine web-2 "));
}

#[test]
fn invalid_spawn_requests_are_rejected() {
    let cluster = ClusterBuilder::founded().member(1, "web", Status::Alive, DAY);
    let request = spawn_request();
    let none = SpawnRequest { count: 0, ..request.clone() };
    assert!(spawned(&none, &cluster.0).unwrap_err().starts_with("0 machines requested"));
    let many = SpawnRequest { count: 101, ..request.clone() };
    let error = spawned(&many, &cluster.0).unwrap_err();
    assert_eq!(error, "101 machines requested; the limit is 100 at once");
    let taken = SpawnRequest { count: 1, name: Some("web".parse().unwrap()), ..request.clone() };
    let error = spawned(&taken, &cluster.0).unwrap_err();
    assert_eq!(error, "the name web is taken; choose another name, or omit it");
    let error = plan_spawn(&request, &cluster.0, &mut std::iter::empty()).unwrap_err();
    assert_eq!(error.to_string(), "2 machine request ids are missing");
}

#[test]
fn a_machine_named_twice_is_slaved_once() {
    let request = slave_request(&["root@a", "b:2222", "root@a"]);
    assert_plan(
        &slaved(&request, &ClusterState::default()).unwrap(),
        &[
            "create cluster default (there is no cluster yet)",
            "slave root@a: provision headless, join (not yet in the cluster)",
            "slave b:2222: provision headless, join (not yet in the cluster)",
        ],
    );
    let error = slaved(&slave_request(&["root@a", "me@a"]), &ClusterState::default()).unwrap_err();
    assert_eq!(error, "me@a is named twice with different settings");
    let error = slaved(&slave_request(&[]), &ClusterState::default()).unwrap_err();
    assert!(error.starts_with("no machine was named"));
}

#[test]
fn slaving_a_known_machine_repairs_it_under_its_existing_request() {
    let mut cluster = ClusterBuilder::founded().member(1, "old", Status::Alive, DAY).machine(
        1,
        "old",
        ADOPTED_COMPUTE_TYPE,
    );
    cluster.record(1).access = Some(MachineAccess::Ssh {
        destination: "root@a".parse().unwrap(),
        via: None,
        identity_file: None,
        host_keys: Vec::new(),
    });
    let mut request = slave_request(&["root@a"]);
    request.targets[0].via = Some("jump".parse().unwrap());
    let plan = plan_slave(&request, &cluster.0, &mut std::iter::empty()).unwrap();
    assert_plan(
        &plan,
        &[
            "slave root@a as old through jump: provision headless, join (already in the cluster: repair it)",
        ],
    );
    // The jump host need not be named again.
    if let Some(MachineAccess::Ssh { via, .. }) = &mut cluster.record(1).access {
        *via = Some("jump".parse().unwrap());
    }
    let again = plan_slave(&slave_request(&["root@a"]), &cluster.0, &mut std::iter::empty());
    assert_eq!(again.unwrap(), plan);
    let mut other = slave_request(&["root@b"]);
    other.targets[0].name = Some("old".parse().unwrap());
    assert_eq!(slaved(&other, &cluster.0).unwrap_err(), "the name old for root@b is taken");
}

#[test]
fn destroy_evicts_first_and_keeps_machines_raptor_did_not_create() {
    let mut cluster = ClusterBuilder::founded()
        .member(1, "web-1", Status::Alive, DAY)
        .member(2, "desk", Status::Alive, DAY)
        .member(3, "guest", Status::Alive, DAY)
        .machine(1, "web-1", "docker")
        .machine(2, "desk", ADOPTED_COMPUTE_TYPE)
        .machine(4, "half-made", "docker");
    let expected = [
        "evict desk (destroy requested)",
        "uninstall raptor from desk (destroy requested; the machine itself is not destroyed)",
        "evict guest (destroy requested; raptor is uninstalled from it)",
        "destroy half-made on docker (destroy requested)",
        "evict web-1 (destroy requested)",
        "destroy web-1 on docker (destroy requested)",
    ];
    assert_plan(&plan_destroy(&DestroyRequest::All, &cluster.0).unwrap(), &expected);
    cluster.0.executor = Some(node(2));
    let text = plan_destroy(&DestroyRequest::All, &cluster.0).unwrap().to_string();
    assert!(text.lines().last().unwrap().starts_with("uninstall raptor from desk"), "{text}");
    let prefix = node(1).to_string()[..8].to_owned();
    let named = DestroyRequest::Named(vec!["web-1".to_owned(), prefix]);
    assert_plan(
        &plan_destroy(&named, &cluster.0).unwrap(),
        &["evict web-1 (destroy requested)", "destroy web-1 on docker (destroy requested)"],
    );
}

#[test]
fn stand_in_is_destroyed_with_its_host() {
    let mut cluster = ClusterBuilder::founded()
        .member(1, "a", Status::Alive, DAY)
        .member(2, "b", Status::Alive, DAY)
        .member(3, "guest", Status::Alive, DAY)
        .machine(3, "guest", "docker");
    cluster.member_mut(3).stand_in_host = "a".parse().ok();
    let destroy = |name: &str| {
        plan_destroy(&DestroyRequest::Named(vec![name.to_owned()]), &cluster.0).unwrap().to_string()
    };

    assert!(destroy("a").contains("destroy guest on docker (it is a stand-in inside a)"));
    assert!(!destroy("b").contains("guest"));
}

#[test]
fn unknown_machine_name_suggests_similar_names() {
    let cluster = ClusterBuilder::founded()
        .member(1, "web-1", Status::Alive, DAY)
        .member(2, "web-2", Status::Alive, DAY)
        .member(3, "desk", Status::Alive, DAY);
    let named = DestroyRequest::Named(vec!["web1".to_owned()]);
    let error = plan_destroy(&named, &cluster.0).unwrap_err().to_string();
    assert_eq!(error, "no machine or member is called \"web1\"; similar: web-1, web-2");
    let named = DestroyRequest::Named(vec!["zzz".to_owned()]);
    let error = plan_destroy(&named, &cluster.0).unwrap_err().to_string();
    assert_eq!(error, "no machine or member is called \"zzz\"");
}

#[test]
fn ambiguous_machine_name_is_rejected_and_its_id_is_accepted() {
    let cluster = ClusterBuilder::founded().member(1, "box", Status::Alive, DAY).member(
        2,
        "box",
        Status::Alive,
        DAY,
    );
    let named = DestroyRequest::Named(vec!["box".to_owned()]);
    let error = plan_destroy(&named, &cluster.0).unwrap_err().to_string();
    assert!(error.contains(&node(1).to_string()) && error.contains(&node(2).to_string()));
    let named = DestroyRequest::Named(vec![node(2).to_string()]);
    assert_eq!(plan_destroy(&named, &cluster.0).unwrap().steps.len(), 1);
}

#[test]
fn prune_removes_only_dead_members_and_abandoned_machines() {
    let minute = Duration::from_secs(60);
    let mut cluster = ClusterBuilder::founded()
        .member(1, "alive", Status::Alive, DAY)
        .member(2, "dead", Status::Failed, DAY)
        .member(3, "fresh-dead", Status::Failed, minute)
        .member(4, "gone", Status::Left, 2 * DAY)
        .member(5, "never-came", Status::Booting, DAY)
        .member(6, "doubted", Status::Suspect, DAY)
        .machine(1, "alive", "docker")
        .machine(2, "dead", "docker")
        .machine(4, "gone", ADOPTED_COMPUTE_TYPE)
        .machine(7, "half-made", "docker")
        .machine(8, "loner", "docker")
        .machine(9, "put-out", "docker");
    cluster.record(8).set_meant_to_join(false);
    cluster.record(9).node = Some(node(9));
    let request = PruneRequest { dead_for: 60 * minute, now: NOW, ..PruneRequest::default() };
    assert_plan(
        &plan_prune(&request, &cluster.0).unwrap().plan,
        &[
            "evict dead (failed 1d ago)",
            "destroy dead on docker (failed 1d ago)",
            "evict gone (left 2d ago)",
            "forget machine gone (left 2d ago; the machine itself is not destroyed)",
            "destroy half-made on docker (requested 1d ago and never joined)",
            "evict never-came (joined 1d ago and never seen)",
            "destroy put-out on docker (its member was evicted)",
        ],
    );
    let later = PruneRequest { dead_for: 3 * DAY, ..request };
    assert_plan(&plan_prune(&later, &cluster.0).unwrap().plan, &[]);
}

fn prune(names: &[&str], force: bool) -> PruneRequest {
    PruneRequest {
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        force,
        restart_timeout: Duration::from_secs(600),
        now: NOW,
        ..PruneRequest::default()
    }
}

#[test]
fn prune_refuses_the_view_of_a_member_that_may_be_cut_off() {
    let mut cluster = ClusterBuilder::founded()
        .member(1, "a", Status::Alive, DAY)
        .member(2, "b", Status::Failed, DAY)
        .member(3, "c", Status::Failed, DAY);
    cluster.0.executor = Some(node(1));
    for request in [prune(&[], false), prune(&[], true), prune(&["b"], false)] {
        let error = plan_prune(&request, &cluster.0).unwrap_err();
        assert!(error.to_string().starts_with("a cannot reach 2 of the 3 members"), "{error}");
    }
    let forced = plan_prune(&prune(&["b"], true), &cluster.0).unwrap();
    assert_plan(&forced.plan, &["evict b (failed 1d ago)"]);
    // The driver's report is independent of the network.
    cluster.member_mut(2).checked = DirectCheckResult::NotRunning;
    cluster.member_mut(3).checked = DirectCheckResult::NotRunning;
    assert_eq!(plan_prune(&prune(&[], false), &cluster.0).unwrap().plan.steps.len(), 2);
}

#[test]
fn prune_keeps_members_that_may_return_unless_they_are_named() {
    let mut cluster = ClusterBuilder::founded()
        .member(1, "a", Status::Alive, DAY)
        .member(2, "b", Status::Left, DAY)
        .member(3, "c", Status::Failed, DAY)
        .member(4, "d", Status::Alive, DAY)
        .member(5, "e", Status::Alive, DAY);
    cluster.0.executor = Some(node(1));
    cluster.member_mut(2).status_for = None;
    cluster.member_mut(2).restarting_for = Some(Duration::from_secs(5));
    cluster.member_mut(3).checked = DirectCheckResult::Reachable;
    let pruned = plan_prune(&prune(&[], false), &cluster.0).unwrap();
    assert_plan(&pruned.plan, &[]);
    assert_eq!(
        pruned.kept,
        [
            "b is kept: it was shut down 5s ago and may be restarting; run `raptor prune b` to remove it now",
            "c is kept: its agent is reachable from this computer, but not from the other members; run \
             `raptor prune c` to remove it now",
        ]
    );
    let named = plan_prune(&prune(&["b"], false), &cluster.0).unwrap();
    assert_plan(&named.plan, &["evict b (left 5s ago)"]);
    assert_eq!(plan_prune(&prune(&[], true), &cluster.0).unwrap().plan.steps.len(), 2);
    let error = plan_prune(&prune(&["d"], false), &cluster.0).unwrap_err().to_string();
    assert_eq!(error, "d is alive; run `raptor destroy d` to remove it");

    cluster.member_mut(2).restarting_for = Some(Duration::from_secs(601));
    let late = plan_prune(&prune(&[], false), &cluster.0).unwrap();
    assert_plan(&late.plan, &["evict b (left 10m 1s ago)"]);
}

#[test]
fn member_with_two_records_is_one_machine() {
    let mut cluster = ClusterBuilder::founded()
        .member(1, "a", Status::Alive, DAY)
        .member(2, "b", Status::Alive, DAY)
        .machine(1, "a", ADOPTED_COMPUTE_TYPE)
        .machine(3, "a", ADOPTED_COMPUTE_TYPE);
    cluster.record(3).node = Some(node(1));
    let expected = [
        "evict a (destroy requested)",
        "uninstall raptor from a (destroy requested; the machine itself is not destroyed)",
        "uninstall raptor from a (destroy requested; the machine itself is not destroyed)",
    ];
    let request_id = RequestId::from_bytes([3; 10]).to_string();
    for text in ["a".to_owned(), node(1).to_string(), request_id] {
        let named = DestroyRequest::Named(vec![text]);
        assert_plan(&plan_destroy(&named, &cluster.0).unwrap(), &expected);
    }
}

#[test]
fn the_name_of_a_machine_that_left_is_free_for_an_added_one() {
    let cluster = ClusterBuilder::founded()
        .member(1, "here", Status::Alive, DAY)
        .member(2, "left", Status::Left, DAY)
        .member(3, "dead", Status::Failed, DAY)
        .machine(2, "left", ADOPTED_COMPUTE_TYPE)
        .machine(3, "dead", ADOPTED_COMPUTE_TYPE);
    let named = |name: &str| {
        let mut request = slave_request(&["root@c"]);
        request.targets[0].name = Some(name.parse().unwrap());
        slaved(&request, &cluster.0)
    };
    assert_eq!(named("left").unwrap().steps.len(), 1);
    for taken in ["here", "dead"] {
        let expected = format!("the name {taken} for root@c is taken");
        assert_eq!(named(taken).unwrap_err(), expected);
    }
}

#[test]
fn destroy_names_data_that_exists_nowhere_else() {
    let alive = |cluster: ClusterBuilder, number, name| {
        cluster.member(number, name, Status::Alive, Duration::ZERO).machine(number, name, "local")
    };
    let mut cluster = alive(alive(ClusterBuilder::founded(), 1, "a"), 2, "b");
    cluster.0.data.insert(node(1), "shop_db of shop".to_owned());
    let plan = |name: &str| {
        plan_destroy(&DestroyRequest::Named(vec![name.to_owned()]), &cluster.0).unwrap()
    };
    assert!(plan("a").to_string().contains("it has data: shop_db of shop"));
    assert_eq!(cluster.0.describe_lost_data(&plan("a")), ["shop_db of shop on a"]);
    assert!(cluster.0.describe_lost_data(&plan("b")).is_empty());
}

#[test]
fn keep_creates_only_what_is_missing_and_spares_the_rules_of_others() {
    let request = SpawnRequest { count: 1, ..spawn_request() };
    let empty = ClusterState::default();
    let mut rules = ScalingRules::new();
    let first = plan_keep(&request, 3, Nesting::SideBySide, &empty, &rules).unwrap();
    assert_eq!((first.name.as_str(), first.count, first.rule.max), ("default", 3, None));
    assert_eq!(first.rule.select.to_string(), "compute_type=local,server_type=headless");
    let nested = plan_keep(&request, 3, Nesting::InsideDockerHost, &empty, &rules).unwrap();
    assert_eq!((nested.count, nested.rule.candidate_compute_types("local")), (1, vec!["docker"]));
    assert!(nested.rule.select.is_empty());

    let one =
        ClusterBuilder::founded().member(1, "a", Status::Alive, DAY).machine(1, "a", "local").0;
    rules.insert(first.name, first.rule);
    let again = plan_keep(&request, 5, Nesting::SideBySide, &one, &rules).unwrap();
    assert_eq!((again.name.as_str(), again.count, again.rule.min), ("default", 4, 5));
    assert_eq!(plan_keep(&request, 3, Nesting::InsideDockerHost, &one, &rules).unwrap().count, 0);
    let brief = SpawnRequest { ttl_ms: Some(1), ..request.clone() };
    assert_eq!(plan_keep(&brief, 5, Nesting::SideBySide, &one, &rules).unwrap().name, "keep-1");
    rules.insert("default".to_owned(), ScalingRule::default());
    assert_eq!(plan_keep(&request, 3, Nesting::SideBySide, &one, &rules).unwrap().name, "keep-1");
}
