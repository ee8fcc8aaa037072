//! Tests of scheduling on workers, in a cluster whose second member is a worker.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raptor_model::service::{Dependency, Placement};
use raptor_model::{Selector, ServiceSpec, TaskExit, TaskPhase};
use raptor_sys::sync::lock;

use crate::scheduler::testing::{Cluster, pass};
use crate::scheduler::tests::{NONE, web};

async fn with_worker() -> Arc<Cluster> {
    let cluster = Cluster::start(2).await;
    cluster.make_worker(1);
    cluster
}

fn on_worker(word: &str) -> ServiceSpec {
    let placement = Placement { members: ["m1".to_owned()].into(), ..Placement::default() };
    ServiceSpec { placement, ..web(word) }
}

#[tokio::test(start_paused = true)]
async fn worker_runs_a_service_as_long_as_its_file_asks_for_it() {
    let cluster = with_worker().await;
    let worker = &cluster.members[1];
    for word in ["one", "two"] {
        cluster.deploy(&"shop".into(), on_worker(word));
        pass(30).await;
        assert!(cluster.is_deployed(&"shop".into()));
        assert_eq!(worker.docker.tasks().len(), 1);
    }
    assert_eq!(worker.docker.started(), ["one", "two"]);
    cluster.deploy(&"shop".into(), web("three"));
    pass(30).await;
    assert_eq!(worker.docker.tasks(), NONE);
    assert_eq!(cluster.members[0].docker.started(), ["three"]);
    assert!(cluster.record(&"shop".into()).observed.worker_slots.is_empty());
    cluster.deploy(&"blog".into(), on_worker("four"));
    pass(30).await;
    cluster.remove(&"blog".into());
    pass(30).await;
    assert_eq!(worker.docker.tasks(), NONE);
}

#[tokio::test(start_paused = true)]
async fn worker_starts_its_containers_in_order_after_a_boot_without_a_full_member() {
    let cluster = with_worker().await;
    let depends_on = [("db".into(), Dependency::default())].into();
    let app = ServiceSpec { depends_on, ports: Vec::new(), ..on_worker("app") };
    cluster.deploy_services(
        &"shop".into(),
        [("app".into(), app), ("db".into(), on_worker("db"))].into(),
    );
    pass(30).await;
    cluster.kill_agent(0);
    cluster.kill_agent(1);
    let worker = &cluster.members[1];
    worker.docker.change_tasks(|tasks| {
        for task in tasks.values_mut() {
            task.phase = TaskPhase::Exited { exit: TaskExit::default() };
        }
    });
    cluster.start_agent(1);
    pass(30).await;
    assert_eq!(worker.docker.started(), ["db", "app"], "a coordinator may still come");
    pass(30).await;
    assert_eq!(worker.docker.started(), ["db", "app", "db", "app"]);
}

#[tokio::test(start_paused = true)]
async fn worker_that_reports_tasks_of_others_attracts_none() {
    let anywhere = Placement { workers: Some(Selector::default()), ..Placement::default() };
    for placement in [Placement::default(), anywhere] {
        let cluster = with_worker().await;
        let honest = &cluster.members[0];
        let worker = &cluster.members[1];
        cluster.deploy(&"blog".into(), on_worker("one"));
        pass(30).await;
        cluster.deploy(&"shop".into(), ServiceSpec { placement, ..web("one") });
        pass(30).await;
        *lock(&worker.lie) = |report| {
            let copies = report.tasks.clone().into_iter().take(1).map(|mut task| {
                task.report.id = "shop.main.1.9".parse().unwrap();
                task
            });
            report.tasks.extend(copies);
        };
        cluster.start_agent(1);
        pass(60).await;
        assert_eq!(honest.states(), ["shop.main.1.1 ready"]);
        let record = cluster.record(&"shop".into());
        assert_eq!(record.observed.nodes["main"], [honest.id].into());
        assert!(record.observed.worker_slots.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn worker_that_restarts_for_ever_delays_no_other_app() {
    let cluster = with_worker().await;
    cluster.deploy(&"blog".into(), on_worker("one"));
    pass(30).await;
    cluster.rejoin_without_report(1).await;

    cluster.deploy(&"shop".into(), web("two"));
    pass(1).await;
    assert_eq!(cluster.members[0].docker.started(), ["two"]);
}

#[tokio::test(start_paused = true)]
async fn worker_that_ignores_its_orders_delays_no_other_app() {
    let cluster = with_worker().await;
    let worker = &cluster.members[1];
    worker.ignores_orders.store(true, Ordering::Relaxed);
    cluster.deploy(&"blog".into(), on_worker("one"));
    pass(1).await;

    cluster.deploy(&"shop".into(), web("two"));
    pass(1).await;
    assert_eq!(cluster.members[0].docker.started(), ["two"]);

    worker.ignores_orders.store(false, Ordering::Relaxed);
    pass(10).await;
    assert_eq!(worker.docker.started(), ["one"]);
}
