//! Measures how long one member needs to plan: for a fleet of 10,000 machines, healthy or with a
//! tenth failed, and for 1,000 services on 100 members, new or all running. The baseline is copying
//! the same fleet once.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a benchmark panics if it cannot continue"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raptor_model::{
    FleetLimits, Lifecycle, MachineRecord, NodeId, RequestId, Role, ScalingRule, SecretKey, Status,
    Timestamp,
};
use raptor_planner::host_groups::HostGroups;
use raptor_planner::machines::fleet::reconcile;
use raptor_planner::machines::fleet::sources::{MachineHostingCapacity, SourceSettings};
use raptor_planner::machines::{FleetView, SeenMember};
use raptor_planner::services::plan::{MemberView, MemberViews, ProgramState};
use raptor_planner::services::trust::ReportTrust;
use raptor_planner::services::{AppView, DrainState, ServiceTarget, Step, TaskState, TaskView};

const MACHINES: u32 = 10_000;
const ROUNDS: usize = 11;
const NOW: Timestamp = Timestamp::from_millis(1_795_246_200_000);

/// Generates the ids of all machines. A key takes milliseconds, so all cores share the work.
fn nodes() -> Vec<NodeId> {
    let threads =
        u32::try_from(std::thread::available_parallelism().map_or(1, usize::from)).unwrap();
    let make = |number: u32| {
        let mut counter = u64::from(number) << 32;
        let key = SecretKey::generate(|seed| {
            counter += 1;
            seed[..8].copy_from_slice(&counter.to_le_bytes());
        });
        key.node_id()
    };
    std::thread::scope(|scope| {
        let shares: Vec<_> = (0..threads)
            .map(|share| {
                scope.spawn(move || {
                    (0..MACHINES).filter(|number| number % threads == share).map(make).collect()
                })
            })
            .collect();
        shares.into_iter().flat_map(|share| -> Vec<NodeId> { share.join().unwrap() }).collect()
    })
}

fn fleet(nodes: &[NodeId]) -> FleetView {
    let mut machines = BTreeMap::new();
    let mut members = BTreeMap::new();
    for (number, node) in (0u32..).zip(nodes) {
        let mut bytes = [0; 10];
        bytes[..4].copy_from_slice(&number.to_le_bytes());
        let record = MachineRecord {
            role: Role::Full,
            name: format!("cloud-{number}").parse().unwrap(),
            compute_type: "cloud".to_owned(),
            server_type: "headless".to_owned(),
            labels: BTreeMap::from([("zone".to_owned(), format!("z{}", number % 3))]),
            created_at: Timestamp::from_millis(NOW.as_millis() - u64::from(number)),
            machine: None,
            access: None,
            node: Some(*node),
            lifecycle: Lifecycle { driver_scope: Some("cloud".to_owned()), ..Lifecycle::default() },
            rest: serde_json::Map::new(),
        };
        let member = SeenMember {
            name: record.name.clone(),
            role: Role::Full,
            status: Status::Alive,
            status_for: Duration::from_secs(9_999),
            added_at: record.created_at,
            request_id: None,
            compute_type: record.compute_type.clone(),
            server_type: record.server_type.clone(),
            labels: record.labels.clone(),
            driver_scopes: Some(BTreeMap::from([("cloud".to_owned(), "cloud".to_owned())])),
            capacity: MachineHostingCapacity::default(),
            has_engine: false,
            is_restarting: false,
        };
        machines.insert(RequestId::from_bytes(bytes), record);
        members.insert(*node, member);
    }
    let rule = |select: &str, min: u32| ScalingRule {
        select: select.parse().unwrap_or_default(),
        min,
        max: Some(MACHINES),
        compute_types: vec!["cloud".to_owned()],
        ..ScalingRule::default()
    };
    FleetView {
        me: nodes[0],
        now: NOW,
        rules: BTreeMap::from([
            ("all".to_owned(), rule("", MACHINES)),
            ("zone".to_owned(), rule("zone=z1", MACHINES / 3)),
        ]),
        limits: FleetLimits { max: 2 * MACHINES, ..FleetLimits::default() },
        default_compute_type: "cloud".to_owned(),
        default_server_type: "headless".to_owned(),
        sources: SourceSettings::default(),
        host_groups: HostGroups::default(),
        members_with_tasks: BTreeSet::new(),
        running_jobs: BTreeSet::new(),
        machines,
        tombstones: BTreeMap::new(),
        orders: BTreeMap::new(),
        vacancies: BTreeMap::new(),
        members,
        claim_known_for: BTreeMap::new(),
        mark_known_for: BTreeMap::new(),
        time_left: BTreeMap::new(),
        listings: BTreeMap::new(),
        data: BTreeMap::new(),
        busy: BTreeSet::new(),
        settled_for: Duration::from_secs(9_999),
        managed_for: Duration::from_secs(9_999),
        not_synced: None,
    }
}

/// Returns a hundred apps with ten services each, and the first hundred of `nodes` as members.
fn apps(nodes: &[NodeId]) -> (Vec<AppView>, MemberViews) {
    let member = |(number, node): (usize, &NodeId)| {
        let member = MemberView {
            has_hanging_engine: false,
            trust: ReportTrust::Current,
            rejects_tasks: false,
            role: Role::Full,
            name: format!("m{number}").parse().unwrap(),
            labels: BTreeMap::new(),
            is_alive: true,
            is_suspect: false,
            is_flapping: false,
            is_drained: false,
            has_docker: true,
            docker_problem: None,
            plugins: [].into(),
            is_disk_full: false,
            architecture: "amd64".to_owned(),
            memory_bytes: 0,
            reserved_bytes: 0,
            tasks: 0,
            host: *node,
            is_stand_in: false,
        };
        (*node, member)
    };
    let target = ServiceTarget {
        replicas: 1,
        fingerprint: "1".into(),
        needs_docker: true,
        ..ServiceTarget::default()
    };
    let services = (0..10).map(|number| (format!("s{number}").into(), target.clone())).collect();
    let app = AppView {
        desired: "a".into(),
        last_good: Some("a".into()),
        revisions: BTreeMap::from([("a".into(), services)]),
        ..AppView::default()
    };
    (vec![app; 100], nodes.iter().take(100).enumerate().map(member).collect())
}

/// Returns the app with all the tasks that its plan starts.
fn running(mut app: AppView, members: &MemberViews) -> AppView {
    for step in raptor_planner::services::plan(&app, members).steps {
        let Step::Start { service, slot, node, .. } = step else { continue };
        app.tasks.push(TaskView {
            id: format!("app.{service}.{slot}.1"),
            node,
            service,
            slot,
            fingerprint: "1".into(),
            state: TaskState::Ready { lasted: Duration::from_secs(60) },
            traffic: DrainState::Open,
            restarts: 0,
            holds: BTreeSet::new(),
            problem: String::new(),
            program: ProgramState::Running,
            age: Duration::ZERO,
            has_failed_hook: false,
            last_output: None,
        });
    }
    app
}

fn median(mut work: impl FnMut()) -> Duration {
    let mut times: Vec<Duration> = (0..ROUNDS)
        .map(|_| {
            let started = Instant::now();
            work();
            started.elapsed()
        })
        .collect();
    times.sort_unstable();
    times[ROUNDS / 2]
}

fn main() {
    let nodes = nodes();
    let healthy = fleet(&nodes);
    let mut broken = healthy.clone();
    for member in broken.members.values_mut().step_by(10) {
        member.status = Status::Failed;
    }
    let baseline = median(|| drop(std::hint::black_box(healthy.clone())));
    println!("plan/baseline: one copy of the fleet {baseline:?}");
    for (name, view) in [("as it should be", &healthy), ("a tenth failed", &broken)] {
        let took = median(|| drop(std::hint::black_box(reconcile(view))));
        let actions = reconcile(view).actions.len();
        println!("plan/{MACHINES} machines, {name}: {took:?}, {actions} actions");
    }
    let (new, members) = apps(&nodes);
    let settled: Vec<AppView> = new.iter().map(|app| running(app.clone(), &members)).collect();
    for (name, apps) in [("new", &new), ("all running", &settled)] {
        let views = apps
            .iter()
            .enumerate()
            .map(|(number, app)| (number.to_string().into(), app.clone()))
            .collect();
        let took = median(|| {
            drop(std::hint::black_box(raptor_planner::services::plan::plan_all(&views, &members)));
        });
        println!("plan/1000 services on 100 members, {name}: {took:?}");
    }
}
