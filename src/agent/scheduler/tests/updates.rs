//! Tests of what happens before an old task stops: the fetch for its successor, and the drain of
//! its requests.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raptor_model::ServiceSpec;
use raptor_model::service::{Mount, MountSource};
use raptor_store::secrets::Vault;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::scheduler::member_link::fetch_on;
use crate::scheduler::testing::{Call, Member, pass};
use crate::scheduler::tests::{db, running, web};
use crate::tasks::known_app::KnownApp;

const OLD_TASK: [&str; 1] = ["shop.main.1.1 ready"];
const NEW_TASK: [&str; 1] = ["shop.main.1.2 ready"];

/// Lets `seconds` pass, and returns for how long the member's gateway had no ready task.
async fn downtime(member: &Member, seconds: u64) -> Duration {
    const TICK: Duration = Duration::from_millis(10);

    let mut total = Duration::ZERO;
    for _ in 0..seconds * 100 {
        sleep(TICK).await;
        if member.gateway.ready().is_empty() {
            total += TICK;
        }
    }
    total
}

#[tokio::test(start_paused = true)]
async fn update_whose_image_travels_for_30_s_is_down_no_longer_than_a_restart() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    // An idle connection makes each replacement take a measurable time.
    member.gateway.connections.store(1, Ordering::Relaxed);

    cluster.edit(|apps| apps["shop"]["restarts"]["main"] = json!("now"));
    let restart = downtime(member, 10).await;
    assert_eq!(member.states(), NEW_TASK);

    member.docker.hang(&[Call::Fetch]);
    cluster.deploy(&"shop".into(), db("two"));
    let mut update = downtime(member, 30).await;
    member.docker.hang(&[]);
    update += downtime(member, 10).await;

    assert!(cluster.is_deployed(&"shop".into()));
    assert_eq!(member.docker.most_running(), 1);
    let one_round = Duration::from_millis(100);
    assert!(update <= restart + one_round, "down for {update:?}, and for {restart:?} in a restart");
}

#[tokio::test(start_paused = true)]
async fn update_without_its_image_fails_and_leaves_the_old_task_running() {
    let cluster = running(db("one")).await;
    cluster.deploy(&"shop".into(), db("missing"));
    pass(5).await;

    let reasons: Vec<String> =
        cluster.record(&"shop".into()).failed.values().map(ToString::to_string).collect();
    assert!(reasons[0].contains("m0") && reasons[0].contains("no such image"), "{reasons:?}");
    assert_eq!(cluster.members[0].states(), OLD_TASK);
}

#[tokio::test(start_paused = true)]
async fn update_without_its_files_fails_and_leaves_the_old_task_running() {
    let cluster = running(db("one")).await;
    let mut spec = cluster.record(&"shop".into()).current_specs().next().unwrap().clone();
    spec.manifest = Some("0".repeat(64));
    let source = MountSource::Project {
        path: "./site".to_owned(),
        digest: "1".repeat(64),
        is_written: false,
    };
    let mount = Mount { target: "/site".to_owned(), source, read_only: true, options: Vec::new() };
    spec.services.get_mut("main").unwrap().mounts.push(mount);
    cluster.deploy_spec(&spec);
    pass(70).await;

    let reasons: Vec<String> =
        cluster.record(&"shop".into()).failed.values().map(ToString::to_string).collect();
    assert!(reasons[0].contains("its files have not arrived"), "{reasons:?}");
    assert_eq!(cluster.members[0].states(), OLD_TASK);
}

#[tokio::test(start_paused = true)]
async fn fetch_survives_a_restart_of_the_agent_and_yields_to_a_later_deploy() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    member.docker.hang(&[Call::Fetch]);
    cluster.deploy(&"shop".into(), db("slow"));
    pass(5).await;
    cluster.start_agent(0);
    pass(5).await;
    cluster.deploy(&"shop".into(), db("three"));
    pass(5).await;
    assert_eq!(member.states(), OLD_TASK);

    member.docker.hang(&[]);
    pass(5).await;
    assert_eq!(member.docker.started(), ["one", "three"]);
    assert_eq!(member.apps().own.borrow().fetches, []);
}

#[tokio::test(start_paused = true)]
async fn move_of_data_waits_for_the_fetch_and_learns_of_its_failure() {
    for is_down in [false, true] {
        let cluster = running(db("one")).await;
        let member = &cluster.members[0];
        let app = KnownApp::read(&cluster.record(&"shop".into()), &Vault::new(Vec::new()), None);
        let order =
            app.fetch_order(&"shop".into(), app.target_revision().unwrap(), &"main".into(), 1);

        member.docker.hang(&[Call::Fetch]);
        let mut fetch = Box::pin(fetch_on(&*cluster, member.id, order));
        assert!(timeout(Duration::from_secs(40), &mut fetch).await.is_err());

        member.docker.set_down(is_down);
        member.docker.hang(&[]);
        assert_eq!(fetch.await.is_err(), is_down);
    }
}

#[tokio::test(start_paused = true)]
async fn open_request_delays_the_stop_until_it_finishes_but_not_for_ever() {
    // The second update gives the service its first volume.
    for old in [db as fn(&str) -> ServiceSpec, web] {
        for (still_open, seconds) in [(0, 1), (1, 4)] {
            let cluster = running(old("one")).await;
            let member = &cluster.members[0];
            member.gateway.open.store(1, Ordering::Relaxed);
            cluster.deploy(&"shop".into(), db("two"));
            pass(5).await;
            assert_eq!(member.states(), ["shop.main.1.1 draining"]);

            member.gateway.open.store(still_open, Ordering::Relaxed);
            pass(seconds).await;
            assert_eq!(member.states(), NEW_TASK);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn update_that_hangs_is_rolled_back_without_anybody_watching() {
    for (service, hanging, cause) in [
        (web as fn(&str) -> ServiceSpec, Call::Fetch, "pulling"),
        (db, Call::Fetch, "m0 is preparing the new task of main: pulling"),
        (web, Call::Create, "pulling"),
    ] {
        let cluster = running(service("one")).await;
        cluster.members[0].docker.hang(&[hanging]);
        cluster.deploy(&"shop".into(), service("two"));
        pass(290).await;
        assert!(cluster.record(&"shop".into()).failed.is_empty());

        pass(20).await;
        let reasons: Vec<String> =
            cluster.record(&"shop".into()).failed.values().map(ToString::to_string).collect();
        assert_eq!(reasons, [format!("main: no progress for 5 minutes: {cause}")]);

        cluster.members[0].docker.hang(&[]);
        pass(5).await;
        assert_eq!(cluster.members[0].states(), OLD_TASK);
    }
}
