//! Tests how the steps of a plan are grouped and performed when machines are removed.

use std::sync::Mutex;

use raptor_api::fleet::ChangeRemovalOrder;
use raptor_api::request::{Evict, ListMembers};
use raptor_api::transport::{RawRequest, RawResponse, json_response};
use raptor_api::{ExecEvent, ExecRequest, Transport};
use raptor_model::identity::testing::key;
use raptor_model::{
    MachineRecord, Member, NoProgress, PlanAction, Role, SshDestination, Status, Timestamp,
};
use raptor_planner::member_overview;
use raptor_planner::member_overview::{AdmittedMember, ObservedMember};
use tokio::sync::watch;

use super::*;
use crate::compute;
use crate::config::{Config, Home, Modules};
use crate::executor::destroy::uninstall::candidate_destinations;
use crate::executor::{ExecutorContext, ExecutorSettings};

fn node(number: u64) -> NodeId {
    key(number).node_id()
}

fn evict(name: &str, node: NodeId) -> PlanAction {
    PlanAction::Evict { node, name: name.parse().unwrap() }
}

fn destroy(name: &str, request_id: u8) -> PlanAction {
    PlanAction::Destroy {
        request_id: RequestId::from_bytes([request_id; 10]),
        name: name.parse().unwrap(),
        compute_type: "local".to_owned(),
    }
}

fn jobs(actions: Vec<PlanAction>) -> Vec<DestroyJob> {
    let mut plan = Plan::default();
    for action in actions {
        plan.push(action, "test");
    }
    destroy_jobs(&plan, &MachineRecords::new())
}

#[test]
fn eviction_and_destruction_of_one_machine_are_one_job() {
    let jobs = jobs(vec![evict("a", node(1)), evict("b", node(2)), destroy("a", 1)]);
    assert_eq!(jobs.len(), 2);
    assert_eq!(jobs[0].evict, Some(node(1)));
    assert_eq!(jobs[0].summary(), "destroyed");
    assert_eq!(jobs[1].summary(), "evicted");
    assert!(jobs[1].destroy.is_none());
}

#[test]
fn all_machines_with_the_same_name_are_destroyed() {
    let jobs =
        jobs(vec![destroy("a", 1), destroy("a", 2), evict("a", node(1)), evict("a", node(2))]);
    let destroyed: Vec<_> = jobs.iter().filter_map(|job| job.destroy.as_ref()).collect();
    assert_eq!(destroyed.len(), 2);
    assert_ne!(destroyed[0].0, destroyed[1].0);
    assert_eq!(jobs.iter().filter(|job| job.evict.is_some()).count(), 2);
}

#[test]
fn tombstone_names_the_rule_and_creation_time_of_the_machine() {
    let mut plan = Plan::default();
    plan.push(destroy("a", 1), "test");
    plan.push(evict("a", node(1)), "test");
    plan.push(destroy("b", 2), "test");
    let requested = Timestamp::from_millis(1_000);
    let now = Timestamp::from_millis(9_000);
    let record: MachineRecord = serde_json::from_value(serde_json::json!({
        "name": "a", "compute_type": "local", "server_type": "headless", "created_at": requested,
        "rule": "default",
    }))
    .unwrap();
    let known = MachineRecords::from([(RequestId::from_bytes([1; 10]), record)]);
    let jobs = destroy_jobs(&plan, &known);
    let tombstone = jobs[0].tombstone("local", now);
    assert_eq!(tombstone.rule.as_deref(), Some("default"));
    assert_eq!((tombstone.created_at, tombstone.at), (requested, now));
    // Without a record, only the machine's existence is known.
    let unknown = jobs[1].tombstone("local", now);
    assert_eq!((unknown.rule, unknown.created_at), (None, now));
}

/// A fake cluster of three members without SSH access. The first two are alive, and the third has
/// the given status.
struct ThreeMembers {
    third: Status,
    evicted: Mutex<Vec<String>>,
}

impl ThreeMembers {
    fn members(&self) -> Vec<Member> {
        let statuses = [Status::Alive, Status::Alive, self.third];
        let members = (1..).zip(statuses).map(|(number, status)| {
            let admitted = AdmittedMember {
                role: Role::Full,
                name: format!("m{number}").parse().unwrap(),
                endpoints: Vec::new(),
                added_at: Timestamp::default(),
            };
            let observed = ObservedMember { status: Some(status), ..ObservedMember::default() };
            let dc = "default".parse().unwrap();
            let names = BTreeMap::new();
            member_overview::build_member_row(node(number), &dc, &admitted, &observed, &names)
        });
        members.collect()
    }
}

#[async_trait::async_trait]
impl Transport for ThreeMembers {
    async fn send(&self, request: RawRequest) -> Result<RawResponse, ClientError> {
        if request.is::<ListMembers>() {
            return json_response(&self.members());
        }
        if request.is::<Evict>() {
            self.evicted.lock().unwrap().push(request.path().to_owned());
            return json_response(&());
        }
        if request.is::<ChangeRemovalOrder>() {
            return Err(AgentError::Unavailable("no controller".to_owned()).into());
        }
        // A reachable agent runs the uninstall script, and is gone afterwards.
        let ExecRequest { on, argv, .. } = request.parse().unwrap();
        let is_reachable = !on.matches(&self.members()[2]) || self.third == Status::Alive;
        let exit_status = (is_reachable && argv[0] == "sh").then_some(0);
        let event = ExecEvent::Finished { node: "m".parse().unwrap(), exit_status, error: None };
        Ok(RawResponse::new(format!("{}\n", serde_json::json!(event)).into()))
    }
}

/// Destroys all three members. Returns the names of those that failed, and the number of evictions.
async fn destroy_cluster(third: Status, has_rules: bool) -> (Vec<String>, usize) {
    remove(third, has_rules, 1..=3).await
}

async fn remove(
    third: Status,
    has_rules: bool,
    removed: std::ops::RangeInclusive<u64>,
) -> (Vec<String>, usize) {
    remove_with(third, has_rules, removed, false).await
}

async fn remove_with(
    third: Status,
    has_rules: bool,
    removed: std::ops::RangeInclusive<u64>,
    force: bool,
) -> (Vec<String>, usize) {
    let cluster = Arc::new(ThreeMembers { third, evicted: Mutex::default() });
    let (_running, interrupt) = watch::channel(false);
    let executor = MachineExecutor::new(ExecutorContext {
        infrastructure: Arc::new(crate::infrastructure::RealInfrastructure),
        home: Home::new("/nowhere"),
        cluster: "default".parse().unwrap(),
        config: Config::default(),
        modules: Modules::default(),
        secrets: compute::no_secrets(),
        settings: ExecutorSettings {
            max_parallel: 3,
            identity_file: None,
            sudo: crate::ssh::SudoAuth::default(),
            force,
            confirm: None,
            member: None,
        },
        progress: Arc::new(NoProgress),
        interrupt,
    });
    let mut plan = Plan::default();
    let ends_cluster = removed.contains(&1);
    for number in removed {
        plan.push(evict(&format!("m{number}"), node(number)), "test");
    }
    let context = DestroyContext {
        plan: &plan,
        known: &MachineRecords::new(),
        cluster: ClusterId::derive(1, &"default".parse().unwrap()),
        order: OrderId::from_bytes([9; 10]),
        connected_member: Some(node(1)),
        ends_cluster,
        has_rules,
        uninstalls: true,
        keeps_new_owners: false,
        own: None,
        redundant_repositories: BTreeMap::new(),
    };
    let outcomes =
        executor.destroy_all(&context, Some(ApiClient::with_transport(cluster.clone()))).await;
    let failed = outcomes.into_iter().filter(|outcome| outcome.failure.is_some());
    let evicted = cluster.evicted.lock().unwrap().len();
    (failed.map(|outcome| outcome.machine).collect(), evicted)
}

#[tokio::test(start_paused = true)]
async fn cluster_ends_only_when_raptor_is_off_all_its_machines() {
    // The last member takes the document with it.
    assert_eq!(destroy_cluster(Status::Alive, true).await, (vec![], 2));
    // The connected member stays too, so that it can inform the missing member when that returns.
    for has_rules in [true, false] {
        let failed = vec!["m3".to_owned(), "m1".to_owned()];
        assert_eq!(destroy_cluster(Status::Failed, has_rules).await, (failed, 1));
    }
    // A member that left has no raptor any more.
    assert_eq!(destroy_cluster(Status::Left, false).await, (vec![], 2));
}

#[tokio::test(start_paused = true)]
async fn force_destroys_the_cluster_despite_an_unreachable_member() {
    assert_eq!(remove_with(Status::Failed, true, 1..=3, true).await, (vec![], 2));
}

#[tokio::test(start_paused = true)]
async fn machine_that_keeps_raptor_is_a_failure_although_it_is_evicted() {
    assert_eq!(remove(Status::Failed, false, 3..=3).await, (vec!["m3".to_owned()], 1));
    assert_eq!(remove(Status::Alive, false, 3..=3).await, (vec![], 1));
}

#[test]
fn both_records_of_one_member_are_removed_by_one_job() {
    let record = |member: u64| -> MachineRecord {
        serde_json::from_value(serde_json::json!({
            "name": "a", "compute_type": "adopted", "server_type": "headless",
            "created_at": Timestamp::from_millis(1_000), "node": node(member),
        }))
        .unwrap()
    };
    let id = |number: u8| RequestId::from_bytes([number; 10]);
    let known = MachineRecords::from([(id(1), record(1)), (id(2), record(1)), (id(3), record(2))]);
    let mut plan = Plan::default();
    plan.push(evict("a", node(1)), "test");
    for number in 1..=3 {
        let name = "a".parse().unwrap();
        plan.push(PlanAction::Forget { request_id: id(number), name, uninstalls: true }, "test");
    }
    let jobs = destroy_jobs(&plan, &known);
    assert_eq!(jobs.len(), 2);
    assert_eq!(jobs[0].forget, [id(1), id(2)]);
    assert_eq!(jobs[1].forget, [id(3)]);
}

#[test]
fn a_machine_is_looked_for_at_its_current_addresses() {
    let at = |host: &str| format!("me@{host}:2222").parse::<SshDestination>().unwrap();
    let addresses = |list: &[&str]| -> Vec<IpAddr> {
        list.iter().map(|address| address.parse().unwrap()).collect()
    };
    let candidates =
        |host: &str, list: &[&str]| candidate_destinations(&at(host), &addresses(list));
    assert_eq!(candidates("10.0.0.1", &[]), [at("10.0.0.1")]);
    assert_eq!(candidates("10.0.0.1", &["10.0.0.1", "10.1.0.1"]), [at("10.0.0.1"), at("10.1.0.1")]);
    assert_eq!(candidates("10.0.0.1", &["10.0.0.2"]), [at("10.0.0.2"), at("10.0.0.1")]);
    assert_eq!(candidates("box", &["10.0.0.2"]), [at("box"), at("10.0.0.2")]);
}
