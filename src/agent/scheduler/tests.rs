//! Tests of the coordinator together with the task manager and the runners, with a paused clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raptor_api::LogsRequest;
use raptor_model::gateway::BackendAddress;
use raptor_model::identity::testing::key;
use raptor_model::service::{
    HealthTest, HttpRoute, Mount, MountSource, PORT_VARIABLE, PortProtocol, PublishedPort,
    Replicas, Runtime,
};
use raptor_model::{EventKind, HashKey, JobState, JobTrigger, ServiceSpec, Timestamp};
use raptor_planner::services::member_report::TaskAction;
use serde_json::json;
use tokio::sync::oneshot;

use crate::scheduler::testing::{Call, Cluster, exited, pass};
use crate::tasks::handle::Orders;
use crate::tasks::logs::LogEvent;
use crate::tasks::nested_mounts::claims::MountClaims;

mod problems;
mod updates;
mod workers;

const NONE: [&str; 0] = [];

/// Returns a container service with a published port. `word` tells its revisions apart.
fn web(word: &str) -> ServiceSpec {
    let port = PublishedPort {
        host_ip: None,
        published: Some(80),
        target: 80,
        protocol: PortProtocol::Tcp,
        ..PublishedPort::default()
    };
    let environment = [("WORD".to_owned(), word.to_owned())].into();
    ServiceSpec { ports: vec![port], environment, ..ServiceSpec::default() }
}

/// Returns a container service like [`web`] that also writes to a volume.
fn db(word: &str) -> ServiceSpec {
    let source = MountSource::Volume { name: "data".to_owned(), subpath: None };
    let mount = Mount { target: "/data".to_owned(), source, read_only: false, options: Vec::new() };
    ServiceSpec { mounts: vec![mount], ..web(word) }
}

fn process(word: &str) -> ServiceSpec {
    let command = Some(vec!["serve".to_owned(), PORT_VARIABLE.to_owned()]);
    ServiceSpec { runtime: Runtime::Process, command, ..web(word) }
}

/// Starts a cluster of one member, and deploys `service` as the app `shop`, which is then ready.
async fn running(service: ServiceSpec) -> Arc<Cluster> {
    let cluster = Cluster::start(1).await;
    cluster.deploy(&"shop".into(), service);
    pass(1).await;
    assert_eq!(cluster.members[0].states(), ["shop.main.1.1 ready"]);
    assert!(cluster.is_deployed(&"shop".into()));
    cluster
}

#[tokio::test(start_paused = true)]
async fn task_that_is_replaced_during_its_start_never_runs_beside_its_successor() {
    for (slow, started) in [
        (Call::Create, &["one", "three"][..]),
        // The engine received the start before the task was withdrawn.
        (Call::Start, &["one", "slow", "three"]),
    ] {
        let cluster = running(db("one")).await;
        let member = &cluster.members[0];
        member.docker.hang(&[slow]);
        cluster.deploy(&"shop".into(), db("slow"));
        pass(8).await;
        assert_eq!(member.states(), ["shop.main.1.2 starting"], "{slow:?}");
        cluster.deploy(&"shop".into(), db("three"));
        pass(20).await;
        // What the engine has begun is reported until it is undone.
        assert_eq!(member.states(), ["shop.main.1.2 stopping"], "{slow:?}");
        member.docker.hang(&[]);
        pass(5).await;
        assert_eq!(member.docker.started(), started, "{slow:?}");
        assert_eq!((member.docker.most_running(), member.docker.tasks().len()), (1, 1), "{slow:?}");
        assert!(cluster.is_deployed(&"shop".into()), "{slow:?}");
    }
}

/// Deploys the app `shop` with one job, and triggers a run of that job.
fn deploy_job(cluster: &Cluster, word: &str, triggered_at_ms: u64) {
    cluster.deploy(&"shop".into(), ServiceSpec { ports: Vec::new(), ..web(word) });

    let trigger = JobTrigger {
        at: Timestamp::from_millis(triggered_at_ms),
        revision: cluster.record(&"shop".into()).intent.desired.revision().clone(),
        is_scheduled: false,
        follows_miss: false,
    };
    cluster.edit(|apps| {
        apps["shop"]["observed_jobs"]["main"] = json!(true);
        apps["shop"]["job_triggers"]["main"] = json!(trigger);
    });
}

#[tokio::test(start_paused = true)]
async fn later_deploy_cancels_a_job_only_if_its_program_cannot_have_begun() {
    for (slow, running) in [
        (Call::Fetch, "second"),
        (Call::Create, "second"),
        // The member still reports that the job is starting, but the program may already run.
        (Call::Start, "first"),
        (Call::List, "first"),
    ] {
        let cluster = Cluster::start(1).await;
        let docker = &cluster.members[0].docker;
        pass(1).await;

        docker.hang(&[slow]);
        deploy_job(&cluster, "first", 1);
        pass(1).await;
        deploy_job(&cluster, "second", 2);
        pass(1).await;
        docker.hang(&[]);
        pass(5).await;

        assert_eq!(docker.started(), [running], "{slow:?}");
        assert_eq!(cluster.record(&"shop".into()).job_runs["main"]["1"].state, JobState::Running);
    }
}

#[tokio::test(start_paused = true)]
async fn stop_rollback_and_removal_during_a_start_leave_nothing() {
    type TakeBack = fn(&Cluster);
    let ways: [(TakeBack, &[&str]); 3] = [
        (|cluster| cluster.edit(|apps| apps["shop"]["stopped"]["main"] = true.into()), &[]),
        (|cluster| cluster.deploy(&"shop".into(), web("one")), &["shop.main.1.1"]),
        (|cluster| cluster.remove(&"shop".into()), &[]),
    ];
    for (take_back, left) in ways {
        for slow in [Call::Fetch, Call::Create] {
            let cluster = running(web("one")).await;
            let member = &cluster.members[0];
            member.docker.hang(&[slow]);
            cluster.deploy(&"shop".into(), web("slow"));
            pass(5).await;
            take_back(&cluster);
            pass(5).await;
            member.docker.hang(&[]);
            pass(5).await;
            assert_eq!(member.docker.started(), ["one"], "{slow:?}");
            assert_eq!(member.docker.tasks(), left, "{slow:?}");
            assert_eq!(member.states().len(), left.len(), "{slow:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn networks_go_with_an_app_that_has_no_task() {
    let cluster = running(web("one")).await;
    let docker = &cluster.members[0].docker;
    cluster.edit(|apps| apps["shop"]["stopped"]["main"] = true.into());
    pass(30).await;
    assert_eq!((docker.tasks().len(), docker.count(Call::Network)), (0, 0));
    cluster.remove(&"shop".into());
    pass(1).await;
    assert_eq!(docker.count(Call::Network), 1);
}

#[tokio::test(start_paused = true)]
async fn removed_app_is_reported_until_its_networks_are_gone() {
    let cluster = running(web("one")).await;
    let member = &cluster.members[0];
    member.docker.hang(&[Call::Network]);
    cluster.remove(&"shop".into());
    pass(5).await;
    assert_eq!(member.docker.tasks(), NONE);
    assert_eq!(member.states(), ["shop.main.1.1 stopping"]);
    member.docker.hang(&[]);
    pass(1).await;
    assert_eq!(member.states(), NONE);
}

#[tokio::test(start_paused = true)]
async fn order_whose_coordinator_has_given_up_is_not_carried_out() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    member.ignores_orders.store(true, Ordering::Relaxed);
    cluster.deploy(&"shop".into(), web("one"));
    pass(6).await;
    let apps = member.apps();
    let revision = cluster.record(&"shop".into()).intent.desired.revision().clone();
    let fingerprint = member.scheduler().views.borrow().0["shop"].revisions[&revision]["main"]
        .fingerprint
        .clone();
    let app = "shop".into();
    let service = "main".into();
    let actions =
        vec![TaskAction::Start { app, service, slot: 1, last_serial: 0, revision, fingerprint }];
    let late = Orders {
        stamps: None,
        actions: actions.clone(),
        one_off: None,
        done: oneshot::channel().0,
    };
    assert!(apps.local.get().unwrap().orders.send(late).await.is_ok());
    pass(1).await;
    assert_eq!(member.states(), NONE);

    // A repeated order starts only one task.
    for _ in 0..2 {
        assert_eq!(apps.perform_own_actions(actions.clone()).await.unwrap().tasks.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_engine_holds_up_neither_processes_nor_the_gateway() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    member.docker.hang(&Call::ALL);
    // Each of these waits for the engine: a listing, a stop and a start.
    cluster.deploy(&"shop".into(), ServiceSpec { replicas: Replicas::Count(0), ..db("two") });
    cluster.deploy(&"blog".into(), web("one"));
    pass(2).await;
    for word in ["one", "two"] {
        cluster.deploy(&"tool".into(), process(word));
        pass(3).await;
        assert!(cluster.is_deployed(&"tool".into()), "{word}");
    }
    assert_eq!(member.gateway.ready(), ["tool.main.1.2".to_owned()].into());
    let mut log = member.apps().logs(&"tool".into(), &LogsRequest::default());
    member.view.update(|view| view.dead_members = [key(9).node_id()].into());
    pass(1).await;
    assert!(matches!(log.try_recv(), Ok(LogEvent::Line(_))));
    assert_eq!(log.try_recv(), Ok(LogEvent::EndOfBacklog));
    assert_eq!(member.gateway.table.borrow().dead.len(), 1);

    pass(70).await;
    assert_eq!(
        member.states(),
        ["blog.main.1.1 starting", "shop.main.1.1 stopping", "tool.main.1.2 ready"]
    );
    member.docker.hang(&[]);
    pass(5).await;
    assert!(cluster.is_deployed(&"shop".into()) && cluster.is_deployed(&"blog".into()));
}

#[tokio::test(start_paused = true)]
async fn engine_that_hangs_or_fails_is_named_and_a_slow_one_is_not() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    cluster.deploy(&"tool".into(), process("one"));
    let problems = |app: &str| -> Vec<String> {
        let reports = member.scheduler().reports.borrow().clone().unwrap();
        reports.by_app[app].services[0].engine_problems.iter().map(ToString::to_string).collect()
    };
    let hangs = ["Docker is not responding on m0: it hangs; restart it there"];
    member.docker.hang(&[Call::List]);
    member.docker.change_tasks(|_| {});
    pass(25).await;
    assert_eq!(problems("shop"), NONE);
    pass(10).await;
    assert_eq!(problems("shop"), hangs);
    assert_eq!(problems("tool"), NONE);
    member.docker.hang(&[]);
    pass(1).await;
    assert_eq!(problems("shop"), NONE);

    member.docker.set_down(true);
    cluster.remove(&"shop".into());
    pass(6).await;
    assert!(problems("shop")[0].contains("start the Docker engine"), "{:?}", problems("shop"));
}

#[tokio::test(start_paused = true)]
async fn engine_of_an_idle_member_is_a_warning_for_apps_with_containers() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), db("one"));
    cluster.deploy(&"tool".into(), process("one"));
    pass(1).await;
    let warnings = |app: &str| -> Vec<String> {
        let reports = cluster.members[0].scheduler().reports.borrow().clone().unwrap();
        let of_engines = reports.by_app[app].problems.iter().filter(|problem| {
            problem.reason == raptor_model::Reason::EngineUnreachable && problem.is_warning()
        });
        of_engines.map(|problem| problem.message.clone()).collect()
    };
    let idle = cluster.members.iter().position(|member| member.docker.tasks().is_empty()).unwrap();
    let docker = &cluster.members[idle].docker;
    assert_eq!(warnings("shop"), NONE);

    docker.hang(&[Call::List]);
    docker.change_tasks(|_| {});
    pass(40).await;
    assert_eq!(warnings("shop"), [format!("Docker is not responding on m{idle}: it hangs")]);
    assert_eq!(warnings("tool"), NONE);

    docker.hang(&[]);
    pass(5).await;
    assert_eq!(warnings("shop"), NONE);
}

#[tokio::test(start_paused = true)]
async fn tasks_of_a_runtime_that_fails_are_not_gone() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    member.docker.set_down(true);
    pass(65).await;
    assert_eq!(member.states(), ["shop.main.1.1 unknown"]);
    assert!(!member.apps().own.borrow().has_docker);
    cluster.remove(&"shop".into());
    pass(65).await;
    assert_eq!(member.states(), ["shop.main.1.1 stopping"]);
    member.docker.set_down(false);
    pass(5).await;
    assert_eq!((member.states().len(), member.docker.tasks().len()), (0, 0));
    assert_eq!(member.docker.count(Call::Network), 1, "its networks are removed");
}

#[tokio::test(start_paused = true)]
async fn next_agent_adopts_tasks_also_while_the_engine_hangs() {
    for hanging in [&[][..], &Call::ALL] {
        let cluster = running(db("one")).await;
        let member = &cluster.members[0];
        member.docker.hang(hanging);
        cluster.start_agent(0);
        cluster.deploy(&"tool".into(), process("one"));
        pass(8).await;
        assert_eq!(member.states(), ["shop.main.1.1 ready", "tool.main.1.1 ready"]);
        assert!(member.gateway.ready().contains("shop.main.1.1"));
        member.docker.hang(&[]);
        pass(30).await;
        assert_eq!(member.docker.started(), ["one"]);
    }
}

#[tokio::test(start_paused = true)]
async fn no_container_starts_before_the_engine_has_listed_its_containers() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    // This simulates a reboot, after which the engine comes up late and starts its containers by
    // itself.
    member.docker.set_down(true);
    member.docker.hang(&[Call::Fetch]);
    cluster.start_agent(0);
    pass(3).await;
    member.docker.set_down(false);
    member.docker.hang(&[]);
    pass(30).await;
    assert_eq!(member.docker.started(), ["one"]);
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
    // The container has a runner again, which stops it before its successor starts.
    cluster.deploy(&"shop".into(), db("two"));
    pass(10).await;
    assert_eq!(member.docker.tasks(), ["shop.main.1.2"]);
    assert_eq!(member.docker.most_running(), 1);
}

#[tokio::test(start_paused = true)]
async fn task_whose_start_was_not_confirmed_can_be_replaced() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    for word in ["unconfirmed", "three"] {
        cluster.deploy(&"shop".into(), db(word));
        pass(20).await;
    }
    assert!(cluster.is_deployed(&"shop".into()));
    assert_eq!(member.docker.started().last().unwrap(), "three");
    assert_eq!((member.docker.most_running(), member.docker.tasks().len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn update_fails_in_time_although_the_engine_has_died() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), db("one"));
    pass(1).await;
    let owner = cluster.members.iter().find(|member| !member.states().is_empty()).unwrap();
    let mut checked = db("deaf");
    checked.healthcheck.test = HealthTest::Shell("false".to_owned());
    cluster.deploy(&"shop".into(), checked);
    pass(10).await;
    owner.docker.set_down(true);
    pass(100).await;
    assert_eq!(cluster.record(&"shop".into()).failed.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn spare_starts_while_a_member_is_suspected_and_stops_if_the_member_responds_again() {
    // The first member is also the coordinator, whose successor never gets its report.
    for suspect in [0, 1] {
        let cluster = Cluster::start(2).await;
        let member = &cluster.members[suspect];
        let other = &cluster.members[1 - suspect];
        other.is_disk_full.store(true, Ordering::Relaxed);
        cluster.deploy(&"shop".into(), web("one"));
        cluster.deploy(&"data".into(), db("one"));
        pass(5).await;
        let before = member.states();
        assert_eq!(before, ["data.main.1.1 ready", "shop.main.1.1 ready"]);
        let silence = |is_silent| {
            for flag in [&member.is_suspect, &member.withholds_reports, &member.ignores_orders] {
                flag.store(is_silent, Ordering::Relaxed);
            }
            cluster.edit(|_| {});
        };
        silence(true);
        pass(1).await;
        assert_eq!(other.docker.started(), ["one"], "{suspect}");
        assert!(other.states()[0].starts_with("shop."), "{:?}", other.states());
        assert_eq!(cluster.record(&"shop".into()).observed.nodes["main"], [other.id].into());
        assert_eq!(cluster.record(&"data".into()).observed.nodes["main"], [member.id].into());
        silence(false);
        pass(10).await;
        assert_eq!((member.states(), other.docker.tasks().len()), (before, 0), "{suspect}");
        assert_eq!(cluster.record(&"shop".into()).observed.nodes["main"], [member.id].into());
    }
}

#[tokio::test(start_paused = true)]
async fn journal_says_once_that_a_deploy_failed_or_was_rolled_back() {
    let cluster = running(db("one")).await;
    cluster.deploy(&"shop".into(), db("crash"));
    pass(200).await;
    cluster.deploy(&"new".into(), web("deaf"));
    pass(200).await;
    let expected = [(EventKind::Rollback, "shop".into()), (EventKind::Deploy, "new".into())];
    assert_eq!(*cluster.events.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn container_that_a_dead_agent_did_not_start_is_replaced() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    member.docker.hang(&[Call::Create]);
    cluster.deploy(&"shop".into(), db("one"));
    pass(1).await;
    cluster.kill_agent(0);
    pass(1).await;
    member.docker.hang(&[]);
    pass(1).await;
    cluster.start_agent(0);
    pass(10).await;
    assert_eq!(member.states(), ["shop.main.1.2 ready"]);
    assert_eq!(member.docker.tasks(), ["shop.main.1.2"]);
}

#[tokio::test(start_paused = true)]
async fn listing_from_before_a_start_does_not_make_the_task_gone() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    member.docker.hang(&[Call::List]);
    member.docker.change_tasks(|_| {});
    pass(1).await;
    cluster.deploy(&"shop".into(), db("one"));
    // This is longer than a task may take to become ready.
    pass(95).await;
    member.docker.hang(&[]);
    pass(5).await;
    assert_eq!(member.docker.started(), ["one"]);
    assert!(cluster.is_deployed(&"shop".into()));
}

#[tokio::test(start_paused = true)]
async fn only_the_time_of_the_task_itself_counts_against_it() {
    let cluster = running(web("one")).await;
    let member = &cluster.members[0];
    member.docker.hang(&[Call::Start]);
    cluster.deploy(&"shop".into(), web("deaf"));
    pass(95).await;
    member.docker.hang(&[]);
    pass(85).await;
    assert_eq!(cluster.record(&"shop".into()).failed.len(), 0);
    pass(10).await;
    let reasons: Vec<String> =
        cluster.record(&"shop".into()).failed.values().map(ToString::to_string).collect();
    assert_eq!(reasons, ["main: its health check or port 80 is not responding, after 90 s"]);
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
}

#[tokio::test(start_paused = true)]
async fn runtime_is_listed_for_events_and_not_all_the_time() {
    let cluster = running(web("one")).await;
    let member = &cluster.members[0];
    pass(60).await;
    member.docker.hang(&[Call::Fetch]);
    cluster.deploy(&"shop".into(), web("two"));
    let before = member.docker.count(Call::List);
    pass(65).await;
    assert!(member.docker.count(Call::List) - before <= 2);
    member.docker.hang(&[]);
    pass(60).await;
    // Somebody removes the container by hand.
    member.docker.change_tasks(std::collections::BTreeMap::clear);
    pass(1).await;
    assert_eq!(member.states(), ["shop.main.1.3 ready"]);
}

#[tokio::test(start_paused = true)]
async fn open_connections_do_not_hold_up_a_successor_that_waits() {
    for (service, is_awaited) in [(web as fn(&str) -> ServiceSpec, false), (db, true)] {
        let cluster = running(service("one")).await;
        let member = &cluster.members[0];
        member.gateway.connections.store(1, Ordering::Relaxed);
        cluster.deploy(&"shop".into(), service("two"));
        pass(5).await;
        assert_eq!(
            member.states()[0],
            if is_awaited { "shop.main.1.2 ready" } else { "shop.main.1.1 draining" }
        );
        assert_eq!(member.gateway.ready(), ["shop.main.1.2".to_owned()].into());
        pass(30).await;
        assert_eq!(member.docker.tasks(), ["shop.main.1.2"]);
    }
}

#[tokio::test(start_paused = true)]
async fn task_is_ready_only_when_the_gateway_leads_to_it() {
    let cluster = running(process("one")).await;
    let member = &cluster.members[0];
    member.gateway.hangs.send_replace(true);
    cluster.deploy(&"shop".into(), process("two"));
    pass(10).await;
    assert_eq!(member.process.started(), ["one", "two"]);
    assert_eq!(member.states(), ["shop.main.1.1 ready", "shop.main.1.2 starting"]);
    member.gateway.hangs.send_replace(false);
    pass(1).await;
    assert_eq!(member.states(), ["shop.main.1.2 ready"]);
}

#[tokio::test(start_paused = true)]
async fn deploy_ends_only_when_the_gateway_knows_that_the_old_task_drains() {
    let cluster = running(process("one")).await;
    let member = &cluster.members[0];
    member.gateway.open.store(1, Ordering::Relaxed);
    cluster.deploy(&"shop".into(), process("two"));
    pass(1).await;
    member.gateway.hangs.send_replace(true);
    pass(4).await;
    assert_eq!(member.states(), ["shop.main.1.1 draining", "shop.main.1.2 ready"]);
    assert!(!cluster.is_deployed(&"shop".into()));
    member.gateway.hangs.send_replace(false);
    pass(1).await;
    assert!(cluster.is_deployed(&"shop".into()));
}

#[tokio::test(start_paused = true)]
async fn failed_update_is_rolled_back_with_its_last_lines() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    cluster.deploy(&"shop".into(), db("crash"));
    pass(2).await;
    assert_eq!(
        cluster.record(&"shop".into()).failed.values().map(ToString::to_string).collect::<Vec<_>>(),
        ["main: exited 3"]
    );
    assert_eq!(
        member.scheduler().reports.borrow().as_ref().unwrap().by_app["shop"].log,
        ["last words"]
    );
    assert_eq!(member.docker.started(), ["one", "crash", "one"]);
}

#[tokio::test(start_paused = true)]
async fn coordinator_does_not_wait_for_the_log_of_a_failed_task() {
    let cluster = Cluster::start(1).await;
    cluster.members[0].docker.hang(&[Call::Logs]);
    cluster.deploy(&"shop".into(), web("crash"));
    pass(1).await;
    cluster.deploy(&"tool".into(), process("one"));
    pass(1).await;
    assert!(cluster.is_deployed(&"tool".into()));
    pass(2).await;
    assert_eq!(cluster.record(&"shop".into()).failed.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn deploy_waits_for_the_first_report_of_a_slow_member_but_not_for_ever() {
    for (delay, fails) in [(20, false), (70, true)] {
        let cluster = Cluster::start(2).await;
        let slow = &cluster.members[1];
        slow.withholds_reports.store(true, Ordering::Relaxed);
        let mut service = web("one");
        service.placement.members.insert("m1".to_owned());
        cluster.deploy(&"shop".into(), service);
        pass(delay).await;
        assert_eq!(!cluster.record(&"shop".into()).failed.is_empty(), fails, "after {delay} s");
        slow.withholds_reports.store(false, Ordering::Relaxed);
        pass(3).await;
        assert_eq!(slow.states(), ["shop.main.1.1 ready"]);
    }
}

#[tokio::test(start_paused = true)]
async fn next_coordinator_reports_the_last_app_until_its_tasks_have_ended() {
    let cluster = Cluster::start(2).await;
    let second = &cluster.members[1];
    let mut service = web("one");
    service.placement.members.insert("m1".to_owned());
    cluster.deploy(&"shop".into(), service);
    pass(1).await;
    second.docker.hang(&[Call::Stop]);
    cluster.remove(&"shop".into());
    pass(1).await;
    cluster.kill_agent(0);
    let reported =
        || second.scheduler().reports.borrow().as_ref().map(|reports| reports.by_app.len());
    pass(1).await;
    assert_eq!(reported(), Some(1));
    second.docker.hang(&[]);
    pass(10).await;
    assert_eq!(reported(), Some(0));
}

#[tokio::test(start_paused = true)]
async fn update_is_accepted_only_when_the_engine_has_shown_that_its_task_stays_ready() {
    let cluster = running(web("one")).await;
    cluster.deploy(&"shop".into(), web("two"));
    pass(1).await;
    cluster.members[0].docker.hang(&[Call::List]);
    pass(20).await;
    assert!(!cluster.is_deployed(&"shop".into()));
    assert_eq!(cluster.members[0].states(), ["shop.main.1.1 ready", "shop.main.1.2 ready"]);
    cluster.members[0].docker.hang(&[]);
    pass(5).await;
    assert!(cluster.is_deployed(&"shop".into()));
}

#[tokio::test(start_paused = true)]
async fn next_coordinator_moves_what_has_no_data_and_the_last_one_leaves_no_work_behind() {
    let cluster = Cluster::start(2).await;
    let [first, second] = &cluster.members[..] else { panic!() };
    // Only the first member can run containers.
    second.docker.set_down(true);
    pass(1).await;
    cluster.deploy(&"blog".into(), web("one"));
    cluster.deploy(&"shop".into(), db("one"));
    pass(1).await;
    assert_eq!(first.states(), ["blog.main.1.1 ready", "shop.main.1.1 ready"]);
    second.docker.set_down(false);
    pass(1).await;
    cluster.deploy(&"blog".into(), web("two"));
    pass(5).await;
    assert_eq!(cluster.prefetches.receiver_count(), 2);
    cluster.kill_agent(0);
    pass(2).await;
    assert_eq!(second.states(), ["blog.main.1.1 ready"]);
    assert_eq!(cluster.prefetches.receiver_count(), 0);
    assert_eq!(first.docker.tasks().len(), 2, "tasks outlive their agent");
}

fn cache(word: &str, replicas: Replicas, hash_key: Option<HashKey>) -> ServiceSpec {
    let mut service = ServiceSpec { replicas, hash_key, ..web(word) };
    service.ports[0].http = Some(HttpRoute::default());
    service
}

/// Returns the name of each replica in the gateway table of the member `index`, with the task that
/// it finally leads to.
fn replicas(cluster: &Cluster, index: usize) -> BTreeSet<(String, String)> {
    let table = cluster.members[index].gateway.table.borrow();
    let mut found = BTreeSet::new();
    for replica in table.listeners[0].routes[0].hashing.iter().flat_map(|hashing| &hashing.replicas)
    {
        let mut backends = vec![replica.backend.clone()];
        if let BackendAddress::Member(far) = &replica.backend.address {
            let member = cluster.members.iter().find(|member| member.id == far.node).unwrap();
            let table = member.gateway.table.borrow();
            let listener = table.listeners.iter().find(|listener| listener.name == far.port);
            backends.clone_from(&listener.unwrap().routes[0].backends);
        }
        found.extend(backends.into_iter().map(|backend| (replica.name.clone(), backend.task)));
    }
    found
}

#[tokio::test(start_paused = true)]
async fn all_members_lead_each_slot_to_the_same_task_and_balance_restarts_none() {
    let cluster = Cluster::start(2).await;
    let slots = |serial: u32| -> BTreeSet<_> {
        (1..=3).map(|slot| (format!("{slot}"), format!("shop.main.{slot}.{serial}"))).collect()
    };
    for (word, key, expected) in [
        ("one", None, BTreeSet::new()),
        ("one", Some(HashKey::Path), slots(1)),
        ("two", Some(HashKey::Client), slots(2)),
        ("two", None, BTreeSet::new()),
    ] {
        cluster.deploy(&"shop".into(), cache(word, Replicas::Count(3), key.clone()));
        pass(20).await;
        assert_eq!((replicas(&cluster, 0), replicas(&cluster, 1)), (expected.clone(), expected));
        assert_eq!(cluster.record(&"shop".into()).observed.slots.is_empty(), key.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_global_service_belong_to_its_members() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), cache("one", Replicas::Global, Some(HashKey::Path)));
    pass(20).await;
    assert_eq!(replicas(&cluster, 0), replicas(&cluster, 1));
    let names: BTreeSet<_> = replicas(&cluster, 0).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, cluster.members.iter().map(|member| member.id.to_string()).collect());
}

#[tokio::test(start_paused = true)]
async fn move_ends_without_its_command_and_pins_no_later_replica() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(5).await;
    let destination = cluster.members.iter().find(|member| member.states().is_empty()).unwrap();

    cluster.edit(|apps| {
        apps["shop"]["moves"]["main"] = json!(destination.id);
        apps["shop"]["moved"]["main"] = json!(destination.id);
    });
    pass(10).await;
    assert_eq!(cluster.record(&"shop".into()).observed.nodes["main"], [destination.id].into());
    assert!(cluster.record(&"shop".into()).intent.moves.is_empty());

    cluster.edit(|apps| apps["shop"]["scale"]["main"] = json!(2));
    pass(10).await;
    assert_eq!(cluster.record(&"shop".into()).observed.nodes["main"].len(), 2);
}

#[tokio::test(start_paused = true)]
async fn task_keeps_its_mount_claim_while_it_can_run() {
    let directory = tempfile::tempdir().unwrap();
    let mut service = db("one");
    service.mounts[0].source =
        MountSource::HostPath { path: directory.path().display().to_string() };
    service.mounts[0].read_only = true;
    let cluster = running(service).await;
    let member = &cluster.members[0];
    let claims = MountClaims::of(&member.home());
    let id = "shop.main.1.1".parse().unwrap();
    assert!(!claims.is_missing(&id));

    cluster.kill_agent(0);
    claims.remove(&id);
    cluster.start_agent(0);
    pass(60).await;
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
    assert!(!claims.is_missing(&id));

    // A boot resumes a server that has exited with status 0.
    member.docker.change_tasks(|tasks| tasks.get_mut(&id).unwrap().phase = exited(0));
    pass(5).await;
    assert!(!claims.is_missing(&id));
}

#[tokio::test(start_paused = true)]
async fn adopted_task_claims_the_device_that_the_engine_reports() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];

    cluster.kill_agent(0);
    member.docker.bind_volumes_to(directory.path().to_str().unwrap());
    cluster.start_agent(0);
    pass(60).await;

    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
    assert!(!MountClaims::of(&member.home()).is_missing(&"shop.main.1.1".parse().unwrap()));
}
