//! Tests which problems and remedies are reported for a given state of the cluster.

use serde_json::{Value, json};

use super::*;
use crate::problems::members::MemberCondition;
use crate::services::member_report::RuntimeProblem;

const NONE: [&str; 0] = [];

fn member() -> Name {
    "a".parse().unwrap()
}

fn task(state: &str) -> Value {
    json!({
        "id": "shop.db.1.1", "node": "c", "state": state, "is_container": true,
        "revision": "0123456789ab", "restarts": 0, "problem": "",
    })
}

/// Returns an app with the ready service `db`. The keys of `changes` override those of that
/// service's report.
fn app(state: &str, changes: &Value) -> AppStatus {
    let mut service = json!({
        "service": "db", "ready": 1, "replicas": 1, "kind": "free", "published": [], "note": "",
        "tasks": [task("ready")],
    });
    service.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let app = json!({
        "app": "shop", "revision": "0123456789ab", "desired": "0123456789ab", "state": state,
        "error": "db: exited 1", "failed_service": "db", "nodes": [], "log": [], "services": [service],
    });
    serde_json::from_value(app).unwrap()
}

fn kinds(problems: &[Problem]) -> Vec<String> {
    problems.iter().map(|problem| format!("{:?} {:?}", problem.severity, problem.kind)).collect()
}

fn of_apps(apps: &[AppStatus]) -> Vec<Problem> {
    cluster_problems(&member(), &[], Some(&FleetPlan::default()), Some(apps))
}

#[test]
fn what_was_not_checked_is_a_problem() {
    assert_eq!(kinds(&of_apps(&[app("ready", &json!({}))])), NONE);
    assert_eq!(kinds(&cluster_problems(&member(), &[], None, None)), ["Problem Unknown"; 2]);
    assert_eq!(kinds(&of_apps(&[app("unreachable", &json!({}))])), ["Problem Unknown"]);
}

#[test]
fn unknown_counts_are_null_and_never_zero_or_ready() {
    let shop = app("unreachable", &json!({"ready": null, "replicas": null}));
    let service = &shop.services[0];
    assert_eq!(service.counts, None);
    assert!(!service.is_ready() && !service.wants_tasks());

    let written = json!(service);
    assert_eq!(written.get("ready"), Some(&Value::Null));
    assert_eq!(written.get("replicas"), Some(&Value::Null));
}

#[test]
fn identity_of_a_problem_does_not_depend_on_its_message() {
    for changes in [json!({"ready": 0}), json!({"replicas": 3, "note": "waits for its image"})] {
        let problems = of_apps(&[app("degraded", &changes)]);
        assert_eq!(problems[0].reason, Reason::TooFewReady);
        assert_eq!(problems[0].subjects, [Subject::service("shop", "db")].into());
    }
}

/// `raptor doctor MEMBER` selects problems by their subjects.
#[test]
fn problems_of_a_service_are_also_about_the_members_that_cause_them() {
    let cause = ListenerError::Denied { address: "0.0.0.0:80".to_owned() };
    let closed_port =
        json!({"unpublished": [{"message": "denied", "cause": cause, "members": ["c"]}]});
    let lost_task = json!({"ready": 0, "unreachable_nodes": ["c"]});
    let unready_task = json!({"ready": 0, "tasks": [task("starting")]});

    for changes in [closed_port, lost_task, unready_task] {
        let problems = of_apps(&[app("degraded", &changes)]);
        assert!(problems[0].is_about_member("c"), "{problems:?}");
    }
}

#[test]
fn remedy_of_a_service_fits_the_fault_of_its_task() {
    let mut killed = task("starting");
    killed["is_out_of_memory"] = json!(true);
    let mut killed_process = killed.clone();
    killed_process["is_container"] = json!(false);

    for (task, expected) in [
        (killed, "raise its `mem_limit`"),
        (killed_process, "free memory on its member"),
        (task("ended"), "run `raptor service restart shop/db` to start it again"),
        (task("unhealthy"), "correct the cause that `raptor logs shop/db` shows"),
    ] {
        let problems = of_apps(&[app("degraded", &json!({"ready": 0, "tasks": [task]}))]);
        assert!(problems[0].remedy.to_string().starts_with(expected), "{}", problems[0]);
    }
}

#[test]
fn message_of_a_failed_job_has_its_exit_code() {
    let failed = json!({"ready": 0, "tasks": [], "job": {"state": "failed"}, "note": "exited 3"});
    let problems = of_apps(&[app("degraded", &failed)]);
    assert_eq!(problems[0].message, "job shop/db: the last run failed: exited 3");
}

#[test]
fn job_that_has_failed_a_deploy_is_a_subject_of_the_rollback_warning() {
    let job = json!({"ready": 0, "job": {"state": "failed", "is_from_other_revision": true}});
    let problems = of_apps(&[app("rolled_back", &job)]);
    assert_eq!(kinds(&problems), ["Warning Deploy"]);
    assert!(problems[0].subjects.contains(&Subject::service("shop", "db")));
}

#[test]
fn failed_run_does_not_hide_that_a_deploy_blocks_the_schedule() {
    let job = json!({"ready": 0, "job": {"state": "failed", "is_missed": true}});
    let problems = of_apps(&[app("deploying", &job)]);
    assert!(problems[0].message.ends_with("a deploy of the app has not finished"), "{problems:?}");
}

#[test]
fn no_remedy_ends_a_schedule_unnoticed() {
    for mut job in [
        json!({"state": "running", "is_missed": true}),
        json!({"state": "running", "is_missed": true, "is_retry": true}),
        json!({"state": "stopped", "is_paused": true}),
    ] {
        job["schedule"] = json!("* * * * *");
        let [problem] = &of_apps(&[app("ready", &json!({"job": job}))])[..] else {
            panic!("{job}")
        };
        assert!(problem.remedy.to_string().contains("`raptor service start shop/db`"), "{problem}");
        assert_ne!(problem.command.as_deref(), Some("service stop shop/db"));
    }
}

#[test]
fn job_on_an_unreachable_member_is_a_consequence_of_the_outage() {
    let lost =
        json!({"ready": 0, "tasks": [], "job": {"state": "unknown"}, "unreachable_nodes": ["c"]});
    let blog = AppStatus { app: "blog".into(), ..app("degraded", &lost) };

    let [outage] = &problems_in_an_outage(Vec::new(), &[blog])[..] else { panic!() };
    let is_job = |problem: &Problem| problem.message.ends_with("it may still be running on c");
    assert!(outage.consequences.iter().any(is_job), "{outage:?}");
}

#[test]
fn silent_engine_is_named_once_and_before_its_services() {
    let changes = json!({
        "ready": 0, "note": "Docker is not responding on c", "tasks": [task("unknown")],
        "engine_problems": [MemberCondition::EngineFails(&RuntimeProblem::Hangs).on(&"c".parse().unwrap())],
    });
    let shop = app("degraded", &changes);
    let problems = of_apps(&[AppStatus { app: "blog".into(), ..shop.clone() }, shop]);
    assert_eq!(kinds(&problems), ["Problem Engine"]);
    assert_eq!(
        problems[0].message,
        "the state of blog/db is unknown: Docker is not responding on c: it hangs"
    );
    assert_eq!(problems[0].remedy.to_string(), "restart it there");
    assert_eq!(kinds(&problems[0].consequences), ["Problem Service"; 2]);
    assert_eq!(
        problems[0].consequences[1].message,
        "the state of shop/db is unknown: Docker is not responding on c"
    );
}

#[test]
fn warning_of_an_engine_is_left_out_if_a_service_has_that_problem() {
    let engine = MemberCondition::EngineFails(&RuntimeProblem::Hangs).on(&"c".parse().unwrap());
    let problems = vec![engine.clone().into_warning()];
    let blog = AppStatus { app: "blog".into(), problems, ..app("ready", &json!({})) };
    assert_eq!(kinds(&of_apps(std::slice::from_ref(&blog))), ["Warning Engine"]);

    let shop = app("ready", &json!({"engine_problems": [engine]}));
    assert_eq!(kinds(&of_apps(&[blog, shop])), ["Problem Engine"]);
}

#[test]
fn service_behind_a_hung_engine_is_down_only_if_no_container_was_running() {
    let engine = MemberCondition::EngineFails(&RuntimeProblem::Hangs).on(&"c".parse().unwrap());
    let started_at = json!("2026-11-21T07:30:00Z");

    for (state, started_at, expected) in [
        ("starting", &started_at, "the state of shop/db is unknown: Docker is not"),
        ("stopping", &started_at, "the state of shop/db is unknown: Docker is not"),
        ("starting", &Value::Null, "shop/db is down: Docker is not"),
        ("ended", &started_at, "shop/db is down: Docker is not"),
    ] {
        let mut task = task(state);
        task["started_at"] = started_at.clone();
        let changes = json!({"ready": 0, "tasks": [task], "engine_problems": [engine]});
        let problems = of_apps(&[app("degraded", &changes)]);
        assert!(problems[0].message.starts_with(expected), "{state}: {}", problems[0]);
    }
}

/// Returns the problems of a cluster whose members `b` and `c` are dead. The service `db` has lost
/// its volume on `c`, and `api` depends on `db`.
fn problems_in_an_outage(volume_problems: Vec<Problem>, others: &[AppStatus]) -> Vec<Problem> {
    let members = ["b", "c"].map(Subject::member);
    let agent_problems = Vec::from([Problem::new(
        Reason::MemberFailed,
        members,
        "b and c are unreachable",
        "prune",
    )]);

    let db = json!({"ready": 0, "tasks": [], "unreachable_nodes": ["c"]});
    let api = json!({"service": "api", "ready": 0, "tasks": [], "depends_on": [Subject::service("shop", "db")]});
    let mut shop = app("degraded", &db);
    shop.services.extend(app("degraded", &api).services);
    shop.problems.extend(volume_problems);

    let rule = json!({"rule": "default", "alive": 1, "coming": 0, "min": 3, "note": "", "unreachable": ["b", "c"]});
    let fleet =
        serde_json::from_value(json!({"rules": [rule], "actions": [], "waits": []})).unwrap();
    cluster_problems(&member(), &agent_problems, Some(&fleet), Some(&[&[shop], others].concat()))
}

#[test]
fn two_dead_machines_are_one_problem_with_the_worst_consequence_first() {
    let subjects = [Subject::volume("shop_db"), Subject::member("c")];
    let volume = Problem::with_command(
        Reason::OwnerUnreachable,
        subjects,
        "",
        "volume recover shop_db",
        "helps",
    );

    let [outage] = &problems_in_an_outage(vec![volume], &[])[..] else { panic!() };
    assert_eq!(outage.message, "the state of shop/db is unknown: b and c are unreachable");
    assert!(outage.consequences[0].message.starts_with("the state of shop/db is unknown: "));
    assert!(outage.consequences[1].message.starts_with("shop/api is down: "));
    assert_eq!(
        kinds(&outage.consequences),
        ["Problem Service", "Problem Service", "Problem Fleet", "Problem Volume"]
    );

    assert!(outage.remedy.to_string().starts_with("bring b and c back"), "{outage}");
    assert!(
        outage.remedy.to_string().ends_with("; `raptor volume recover shop_db` helps"),
        "{outage}"
    );
    assert!(outage.remedy.to_string().contains("may still accept writes"), "{outage}");
    assert!(!outage.remedy.to_string().contains("prune"), "{outage}");
    assert_eq!(outage.command.as_deref(), Some("volume recover shop_db"));
}

#[test]
fn newer_backup_replaces_the_remedy_that_would_lose_more_writes() {
    let volume = Subject::volume("shop_db");
    let orphan = Problem::new(
        Reason::OwnerUnreachable,
        [volume.clone(), Subject::member("c")],
        "",
        "begin empty",
    );
    let backup = Problem::new(Reason::BackupIsNewer, [volume], "", "use the backup").into_warning();

    let remedy = problems_in_an_outage(vec![orphan, backup], &[]).remove(0).remedy.to_string();
    assert!(remedy.ends_with("; use the backup") && !remedy.contains("empty"), "{remedy}");
}

#[test]
fn unrelated_problem_is_not_blamed_on_an_outage() {
    let mut crashing = task("starting");
    crashing["node"] = json!("a");
    let blog = AppStatus {
        app: "blog".into(),
        ..app("degraded", &json!({"ready": 0, "tasks": [crashing]}))
    };

    let problems = problems_in_an_outage(Vec::new(), &[blog]);
    assert_eq!(kinds(&problems), ["Problem Member", "Problem Service"]);
    assert_eq!(problems[0].remedy.to_string(), "prune");
    assert!(problems[1].message.starts_with("blog/db is down"), "{problems:?}");
}

#[test]
fn services_that_need_each_other_are_both_listed() {
    let needs = |service: &str, other| json!({"service": service, "ready": 0, "tasks": [], "depends_on": [Subject::service("shop", other)]});
    let mut shop = app("degraded", &needs("db", "web"));
    shop.services.extend(app("degraded", &needs("web", "db")).services);

    assert_eq!(kinds(&of_apps(&[shop])), ["Problem Service"; 2]);
}

#[test]
fn only_what_harms_now_is_a_problem() {
    let job = |state: &str| json!({"ready": 0, "tasks": [], "job": {"state": state}});
    let restarted = |severity: &str| {
        let mut task = task("ready");
        task["severity"] = json!(severity);
        json!({"tasks": [task]})
    };
    let down = json!({"ready": 0, "tasks": []});
    let mut slow_start = task("starting");
    slow_start["is_in_start_period"] = json!(true);
    for (state, changes, expected) in [
        ("deploying", json!({"ready": 0}), &["Warning Service"][..]),
        ("deploying", json!({"replicas": 3}), &["Warning Service"]),
        ("deploying", down.clone(), &["Problem Service"]),
        ("degraded", json!({"replicas": 3}), &["Problem Service"]),
        ("failed", down.clone(), &["Problem Deploy"]),
        ("rolled_back", json!({}), &["Warning Deploy"]),
        ("rolled_back", down.clone(), &["Problem Service", "Warning Deploy"]),
        ("rolled_back", job("failed"), &["Problem Job", "Warning Deploy"]),
        ("rolled_back", job("unknown"), &["Problem Job", "Warning Deploy"]),
        ("degraded", job("failed"), &["Problem Job"]),
        ("degraded", job("running"), &[]),
        (
            "degraded",
            json!({"ready": 0, "job": {"state": "running", "is_retry": true}}),
            &["Problem Job"],
        ),
        (
            "degraded",
            json!({"replicas": 2, "tasks": [task("ready"), slow_start]}),
            &["Warning Service"],
        ),
        ("ready", restarted("problem"), &["Problem Task"]),
        ("ready", restarted("warning"), &["Warning Task"]),
        ("ready", json!({"is_uneven": true}), &["Warning Spread"]),
        (
            "ready",
            json!({"open": [{"ports": ["80/tcp"], "members": ["b"], "scope": "private",
            "public_addresses": ["203.0.113.5"], "awaits_consent": true}]}),
            &["Warning Port"],
        ),
        (
            "ready",
            json!({"unpublished": [{"message": "", "cause": {"taken": {"port": 80}}}]}),
            &["Problem Port"],
        ),
    ] {
        assert_eq!(kinds(&of_apps(&[app(state, &changes)])), expected, "{state} {changes}");
    }
}

#[test]
fn missing_machine_is_a_problem_and_what_the_fleet_waits_for_a_warning() {
    let problems = |alive: u32, code: &str| {
        let rule = json!({"rule": "default", "alive": alive, "coming": 0, "min": 2, "note": ""});
        let plan =
            json!({"rules": [rule], "actions": [], "waits": [{"code": code, "message": code}]});
        fleet_problems(&serde_json::from_value(plan).unwrap())
    };
    assert_eq!(kinds(&problems(2, "not_expiring")), NONE);
    assert_eq!(kinds(&problems(2, "paused")), ["Warning Fleet"]);
    assert_eq!(kinds(&problems(1, "has_data")), ["Problem Fleet", "Warning Fleet"]);
    let [paused] = &problems(1, "paused")[..] else { panic!() };
    assert_eq!(paused.command.as_deref(), Some("config set fleet.paused false"));
}

#[test]
fn overdue_machine_is_a_problem_without_any_rule() {
    let plan = FleetPlan { overdue: vec!["docker-1".parse().unwrap()], ..FleetPlan::default() };
    let problems = fleet_problems(&plan);
    assert_eq!(kinds(&problems), ["Problem Fleet"]);
    assert_eq!(problems[0].command.as_deref(), Some("destroy docker-1"));
}

#[test]
fn job_is_a_problem_once_it_hangs_past_its_second_skipped_run() {
    let mut job = json!({"state": "running", "schedule": "0 * * * *", "is_missed": true});
    assert_eq!(kinds(&of_apps(&[app("ready", &json!({"job": job}))])), ["Warning Job"]);

    job["is_hanging"] = json!(true);
    assert_eq!(kinds(&of_apps(&[app("ready", &json!({"job": job}))])), ["Problem Job"]);
}

#[test]
fn stalled_restart_is_a_problem_although_the_old_task_serves() {
    let restarting = app("degraded", &json!({"ready": 0, "note": "pulling db"}));
    assert_eq!(kinds(&of_apps(std::slice::from_ref(&restarting))), ["Warning Service"]);

    let stalled = AppStatus { pace: Pace::Stalled, ..restarting };
    assert_eq!(kinds(&of_apps(&[stalled])), ["Problem Service"]);
}

#[test]
fn app_that_was_never_ready_is_reported_with_its_present_cause() {
    let problem = |note: &str| {
        let service = json!({"ready": 0, "note": note, "tasks": [task("starting")]});
        of_apps(&[app("failed", &service)]).remove(0).to_string()
    };

    assert!(problem("exited 1").contains("never been ready: db: exited 1"));
    assert!(problem("its port is taken").contains("never been ready: db: its port is taken"));
    assert!(problem("").contains("`raptor logs shop`"), "{}", problem(""));
    assert!(problem("").contains("correct the cause"), "{}", problem(""));
}

#[test]
fn advice_for_an_old_backup_asks_for_an_interval_only_if_none_is_set() {
    let asks = |has_interval| {
        let old = hosts::HostCondition::BackupOld { age: None, fix: "raptor backup", has_interval };
        old.on(None).problem.remedy.to_string().contains("backup.every_ms")
    };

    assert!(asks(false) && !asks(true));
}
