//! Tests of the problems that the coordinator reports about engines, disks, images and members.

use std::sync::atomic::Ordering;

use raptor_machines::fence_notice::FenceNotice;
use raptor_model::identity::testing::key;
use raptor_model::service::{PullPolicy, Replicas, Runtime, UpdateOrder};
use raptor_model::{ProblemKind, Schedule, ServiceSpec, SubjectKind, TaskPhase};
use raptor_planner::services::gateway_ownership::volume_owners;
use raptor_planner::services::status::AppReport;
use serde_json::json;

use crate::scheduler::jobs::skips_two_runs;
use crate::scheduler::testing::{Call, Cluster, exited, pass};
use crate::scheduler::tests::{NONE, db, running, web};

fn report(cluster: &Cluster) -> AppReport {
    let reports = cluster.members[0].scheduler().reports.borrow().clone().unwrap();
    reports.by_app["shop"].clone()
}

#[tokio::test(start_paused = true)]
async fn idle_engine_that_hangs_is_noticed_soon_and_its_tasks_are_not_ready() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    pass(40).await;
    member.docker.hang(&Call::ALL);
    pass(15).await;
    let shop = report(&cluster);
    let service = &shop.services[0];
    assert_eq!(
        (service.counts.unwrap().ready, service.note.as_str()),
        (0, "Docker is not responding on m0")
    );
    assert_eq!(member.states(), ["shop.main.1.1 unknown"]);
    assert!(!shop.is_complete && !member.apps().own.borrow().has_docker);
    member.docker.hang(&[]);
    pass(1).await;
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
}

#[tokio::test(start_paused = true)]
async fn hang_of_an_engine_stays_known_when_the_agent_restarts() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    let restart_and_watch = async |expected: &str| {
        cluster.kill_agent(0);
        cluster.start_agent(0);
        pass(5).await;
        for second in 5..8 {
            assert_eq!(member.states(), [expected], "after {second} s");
            pass(1).await;
        }
    };
    member.docker.hang(&Call::ALL);
    pass(40).await;
    restart_and_watch("shop.main.1.1 unknown").await;

    // Once the engine has responded, a slow first listing is no hang.
    member.docker.hang(&[]);
    pass(5).await;
    member.docker.hang(&[Call::List]);
    restart_and_watch("shop.main.1.1 ready").await;
}

#[tokio::test(start_paused = true)]
async fn agent_that_starts_beside_a_dead_engine_remembers_its_tasks() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    pass(40).await;

    member.docker.set_down(true);
    cluster.kill_agent(0);
    cluster.start_agent(0);
    pass(60).await;
    assert_eq!(member.states(), ["shop.main.1.1 unknown"]);
    assert!(report(&cluster).services[0].has_unobservable_tasks());

    member.docker.set_down(false);
    pass(30).await;
    assert_eq!(member.states(), ["shop.main.1.1 ready"]);
    assert_eq!(member.docker.started(), ["one"]);
}

#[tokio::test(start_paused = true)]
async fn task_that_must_stop_first_keeps_serving_while_its_engine_hangs() {
    let mut stop_first = web("one");
    stop_first.update.order = Some(UpdateOrder::StopFirst);

    for service in [db("one"), ServiceSpec { exclusive: true, ..web("one") }, stop_first] {
        let cluster = Cluster::start(2).await;
        cluster.deploy(&"shop".into(), service);
        pass(40).await;
        let (host, other) = match &cluster.members[..] {
            [first, second] if first.states().is_empty() => (second, first),
            [first, second] => (first, second),
            _ => unreachable!(),
        };
        let owners = cluster.record(&"shop".into()).owners.clone();

        host.docker.hang(&Call::ALL);
        // This is longer than the deadline of a change.
        pass(6 * 60).await;
        assert_eq!(host.states(), ["shop.main.1.1 unknown"]);
        assert!(report(&cluster).services[0].has_unobservable_tasks());
        assert!(host.gateway.ready().contains("shop.main.1.1"));
        assert_eq!(other.docker.started(), NONE);
        assert_eq!(cluster.record(&"shop".into()).owners, owners);

        host.docker.hang(&[]);
        pass(30).await;
        assert_eq!(host.states(), ["shop.main.1.1 ready"]);
        assert_eq!(host.docker.count(Call::Stop), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn stateless_task_leaves_a_hung_engine_only_when_its_successor_is_ready() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(40).await;
    let host = cluster.members.iter().find(|member| !member.states().is_empty()).unwrap();
    let other = cluster.members.iter().find(|member| member.id != host.id).unwrap();

    host.docker.hang(&Call::ALL);
    other.docker.hang(&[Call::Start]);
    pass(40).await;
    assert!(host.gateway.ready().contains("shop.main.1.1"));

    other.docker.hang(&[]);
    pass(5).await;
    assert_eq!(report(&cluster).services[0].serving_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn member_that_is_cut_off_does_not_replace_a_fenced_task() {
    let cluster = running(db("one")).await;
    let member = &cluster.members[0];
    let mut volumes = volume_owners(&"shop".into(), &cluster.record(&"shop".into()));
    for owner in volumes.values_mut() {
        owner.epoch += 1;
        owner.member = key(9).node_id();
    }
    let cluster_id = member.apps().local.get().unwrap().cluster;
    let notice = json!({
        "cluster": cluster_id, "member": member.id, "volumes": volumes, "services": ["shop/main"],
    });
    let notice: FenceNotice = serde_json::from_value(notice).unwrap();
    notice.deliver(&member.home()).await.unwrap();

    member.docker.change_tasks(std::collections::BTreeMap::clear);
    cluster.deploy(&"blog".into(), web("other"));
    pass(120).await;
    assert_eq!(member.docker.started(), ["one", "other"]);
}

#[tokio::test(start_paused = true)]
async fn service_depends_on_its_volume() {
    let cluster = running(db("one")).await;
    let dependencies = report(&cluster).services.remove(0).depends_on;
    let kinds: Vec<SubjectKind> = dependencies.iter().map(|subject| subject.kind).collect();
    assert_eq!(kinds, [SubjectKind::Volume]);
}

#[tokio::test(start_paused = true)]
async fn full_member_gets_no_new_tasks_and_keeps_its_own() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(1).await;
    let full = cluster.members.iter().find(|member| !member.states().is_empty()).unwrap();
    full.is_disk_full.store(true, Ordering::Relaxed);
    pass(20).await;
    assert_eq!(full.states(), ["shop.main.1.1 ready"]);
    cluster.deploy(&"shop".into(), web("two"));
    pass(20).await;
    assert!(cluster.is_deployed(&"shop".into()));
    assert_eq!(full.states(), NONE);
}

#[tokio::test(start_paused = true)]
async fn spare_image_of_a_service_with_data_is_checked_again_and_missed() {
    let cluster = Cluster::start(2).await;
    let allow = |gets_images: bool| {
        for member in &cluster.members {
            *member.gets_images.lock().unwrap() = Some(gets_images);
        }
    };
    cluster.deploy(&"shop".into(), db("one"));
    for (gets_images, seconds, expected) in [(true, 40, 0), (false, 40, 1), (true, 70, 0)] {
        allow(gets_images);
        pass(seconds).await;
        let problems = report(&cluster).problems;
        assert_eq!(problems.len(), expected, "{problems:?}");
        assert!(
            problems
                .iter()
                .all(|problem| problem.kind == ProblemKind::Image && problem.is_warning())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn members_without_an_image_for_their_architecture_are_named() {
    let cluster = Cluster::start(2).await;
    let mut service = ServiceSpec { replicas: Replicas::Count(0), ..web("one") };
    service.runtime = Runtime::Docker { image: "web".to_owned(), pull: PullPolicy::Never };
    service.placement.architectures = ["other".to_owned()].into();
    cluster.deploy(&"shop".into(), service);
    pass(5).await;

    let problems = report(&cluster).problems;
    let [warning] = &problems[..] else { panic!("{problems:?}") };
    assert!(warning.is_warning() && warning.kind == ProblemKind::Image);
    let expected = "m0, m1 cannot take over shop/main, which has no image for ";
    assert!(warning.message.starts_with(expected), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn member_that_stops_reporting_is_unknown() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(1).await;
    cluster.members[1].withholds_reports.store(true, Ordering::Relaxed);
    pass(80).await;
    let problems = report(&cluster).problems;
    assert!(
        problems.iter().any(|problem| problem.message.contains("tasks on m1 is unknown")),
        "{problems:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn member_that_a_port_is_widened_to_is_named_until_it_has_opened_the_port() {
    let cluster = Cluster::start(2).await;
    let mut service = web("one");
    service.placement.members.insert("m0".to_owned());
    let mut narrow = service.clone();
    narrow.ports[0].limits.members.insert("m0".to_owned());
    let opening_on = || json!(report(&cluster).services[0].opening_on);
    cluster.deploy(&"shop".into(), narrow);
    pass(2).await;
    assert_eq!(opening_on(), json!([]));

    cluster.members[1].gateway.hangs.send_replace(true);
    cluster.deploy(&"shop".into(), service);
    pass(2).await;
    assert_eq!(opening_on(), json!(["m1"]));

    cluster.members[1].gateway.hangs.send_replace(false);
    pass(2).await;
    assert_eq!(opening_on(), json!([]));
}

#[tokio::test(start_paused = true)]
async fn gateway_that_stays_silent_is_named_and_a_slow_one_is_not() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(1).await;
    for (is_silent, seconds, expected) in
        [(true, 15, 0), (false, 5, 0), (true, 15, 0), (true, 15, 1), (false, 5, 0)]
    {
        cluster.members[1].gateway.is_silent.store(is_silent, Ordering::Relaxed);
        pass(seconds).await;
        let mut problems = report(&cluster).problems;
        // The fake members never get a spare image.
        problems.retain(|problem| problem.kind != ProblemKind::Image);
        assert_eq!(problems.len(), expected, "{problems:?}");
        assert!(
            problems
                .iter()
                .all(|problem| problem.message.contains("gateway of m1") && !problem.is_warning())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn server_without_ports_in_its_file_that_stops_listening_is_a_warning() {
    let cluster = Cluster::start(1).await;
    cluster.deploy(&"shop".into(), ServiceSpec { ports: Vec::new(), ..web("one") });
    // The fake document unsets keys only in objects that exist.
    cluster.edit(|apps| apps["shop"]["observed_jobs"] = serde_json::json!({}));
    for (is_listening, expected) in [(false, 0), (true, 0), (false, 1), (true, 0)] {
        cluster.members[0].docker.change_tasks(|tasks| {
            for task in tasks.values_mut() {
                task.is_listening = is_listening;
            }
        });
        pass(60).await;
        let mut problems = report(&cluster).problems;
        problems.retain(|problem| problem.kind == ProblemKind::Service);
        assert_eq!(problems.len(), expected, "{problems:?}");
        assert!(
            problems.iter().all(|problem| problem.is_warning()
                && problem.message.contains("used to listen on a port"))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn age_of_a_deploy_counts_from_its_arrival() {
    let cluster = running(web("one")).await;
    pass(20).await;
    cluster.deploy(&"shop".into(), web("two"));
    pass(3).await;

    let age = cluster.members[0]
        .scheduler()
        .deploy_arrivals
        .age(&"shop".into(), &cluster.record(&"shop".into()).intent.desired);
    assert_eq!(age.as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn report_is_outdated_while_planning_waits_for_long() {
    let cluster = Cluster::start(2).await;
    cluster.deploy(&"shop".into(), web("one"));
    pass(30).await;

    let is_outdated =
        || cluster.members[0].scheduler().reports.borrow().as_ref().unwrap().is_outdated;
    cluster.rejoin_without_report(1).await;
    pass(2).await;
    assert!(!is_outdated());
    pass(4).await;
    assert!(is_outdated());
    assert!(cluster.members[0].scheduler().last_plan_input().is_err());

    cluster.members[1].withholds_reports.store(false, Ordering::Relaxed);
    pass(2).await;
    assert!(!is_outdated());
}

fn job_of_every_minute(word: &str) -> ServiceSpec {
    let schedule = Schedule { cron: "* * * * *".to_owned(), timezone: None };
    ServiceSpec { ports: Vec::new(), schedule: Some(schedule), ..web(word) }
}

#[tokio::test(start_paused = true)]
async fn run_that_a_long_deploy_holds_back_is_reported_as_missed() {
    let cluster = Cluster::start(1).await;
    let deploy = |word| {
        let services = [("job".into(), job_of_every_minute("job")), ("web".into(), web(word))];
        cluster.deploy_services(&"shop".into(), services.into());
    };
    deploy("one");
    pass(5).await;

    cluster.members[0].docker.hang(&[Call::Fetch]);
    deploy("two");
    pass(5).await;
    assert!(!cluster.is_deployed(&"shop".into()));

    // The wall clock does not follow the paused clock, so the job's last minute is moved into the
    // past instead.
    cluster.edit(|apps| {
        apps["shop"]["job_triggers"]["job"]["at"] = json!("2020-01-01T00:00:00Z");
        apps["shop"]["recorded_runs"] = json!({});
    });
    pass(5).await;
    assert!(cluster.record(&"shop".into()).intent.job_triggers["job"].follows_miss);
    assert!(report(&cluster).services[0].job.as_ref().unwrap().is_missed);
}

#[test]
fn run_hangs_once_the_minute_of_its_second_skipped_run_is_over() {
    let at = |minute: u64| raptor_model::Timestamp::from_millis(minute * 60_000);
    let schedule = raptor_model::Schedule { cron: "0 * * * *".to_owned(), timezone: None };
    assert!(!skips_two_runs(&schedule, at(60), at(180)));
    assert!(skips_two_runs(&schedule, at(60), at(181)));
}

#[tokio::test(start_paused = true)]
async fn running_replica_of_a_job_does_not_hide_a_failed_replica() {
    let cluster = Cluster::start(1).await;
    cluster.deploy(
        &"shop".into(),
        ServiceSpec { replicas: Replicas::Count(2), ..job_of_every_minute("job") },
    );
    pass(5).await;
    let is_retry = || report(&cluster).services[0].job.as_ref().unwrap().is_retry;
    assert!(!is_retry());

    cluster.members[0].docker.change_tasks(|tasks| {
        let task = tasks.values_mut().find(|task| task.phase == TaskPhase::Running).unwrap();
        task.phase = exited(1);
    });
    pass(5).await;
    assert!(is_retry());
}

#[tokio::test(start_paused = true)]
async fn trigger_of_a_former_schedule_is_no_missed_run() {
    let cluster = Cluster::start(1).await;
    cluster.deploy(&"shop".into(), job_of_every_minute("job"));
    pass(5).await;
    assert!(cluster.record(&"shop".into()).intent.job_triggers.contains_key("main"));

    let never = Schedule { cron: "0 0 31 2 *".to_owned(), timezone: None };
    cluster.deploy(
        &"shop".into(),
        ServiceSpec { schedule: Some(never), ..job_of_every_minute("job") },
    );
    pass(5).await;
    assert!(cluster.record(&"shop".into()).intent.job_triggers.is_empty());
}

#[tokio::test(start_paused = true)]
async fn job_without_replicas_is_not_scheduled() {
    let cluster = Cluster::start(1).await;
    cluster.deploy(
        &"shop".into(),
        ServiceSpec { replicas: Replicas::Count(0), ..job_of_every_minute("job") },
    );
    pass(5).await;
    assert!(cluster.is_deployed(&"shop".into()));
    assert!(cluster.record(&"shop".into()).intent.job_triggers.is_empty());
}
