//! Tests the page of an app: its tasks, logs, volumes and actions, and a restart of the only agent.

use std::fs;
use std::io::Write as _;

use serde_json::{Value, json};

use crate::e2e::browser::{
    MARKUP, Ui, assert_console_is_empty, assert_not_reloaded, confirm_dialog, journal, mark_page,
    plan_of_dialog, start_agent,
};
use crate::e2e::services::Shop;
use crate::e2e::text;
use crate::support::browser::Browser;
use crate::support::load::get;
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// A service that logs what the test appends to a file.
const NEWS: &str = "  news:
    provider: {type: process, options: {command: 'tail -f ${RAPTOR_TEST_SANDBOX}/shop/news'}}
    environment: [RAPTOR_TEST_SANDBOX]
    volumes: ['archive:archive']
volumes: {archive: }
";

const TASKS: &str = "[aria-label=Tasks] tbody th";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn app_is_watched_and_changed_from_the_page() {
    let shop = Shop::new(1);
    let browser = Browser::start();
    let _ui = Ui::open(&shop.sandbox, &browser, &[]);
    mark_page(&browser);
    browser.click("Apps");
    browser.wait_for("main", "No apps are deployed yet.");
    shop.write("news", "old news\n");
    let first = deploy(&shop, "one");
    browser.click("shop");
    wait_for_tasks(&shop, &browser, 1);
    log_is_live_and_plain_text(&shop, &browser);
    new_snapshot_appears(&shop, &browser);
    graph_shows_the_memory_of_each_service(&browser);
    move_of_a_service_draws_no_peak(&browser);
    restart_replaces_the_task(&shop, &browser);
    scale_starts_another_task(&shop, &browser);
    assert_console_is_empty(&browser);
    rollback_is_offered_only_with_a_target(&shop, &browser, &first);
    agent_restart_duplicates_no_log_line_or_event(&shop, &browser);
    assert_not_reloaded(&browser);
}

/// Deploys the services `web` and `news`, and returns the new revision.
fn deploy(shop: &Shop, word: &str) -> String {
    shop.write_web(word, 1, NEWS);
    // A service cannot be scaled manually if the Compose file sets its number of replicas.
    let file = fs::read_to_string(shop.sandbox.path().join("shop/compose.yaml")).unwrap();
    shop.write("compose.yaml", &file.replace("    deploy: {replicas: 1}\n", ""));
    text(&shop.deploy(&["-o", "json"]).success().stdout_json()["revision"])
}

/// Waits until `web` has `count` tasks, and the page lists all tasks as ready. Returns the IDs of
/// the tasks of `web`.
fn wait_for_tasks(shop: &Shop, browser: &Browser, count: usize) -> Vec<String> {
    let ids = |service| -> Vec<String> {
        shop.service(service)["tasks"]
            .as_array()
            .unwrap()
            .iter()
            .map(|task| text(&task["id"]))
            .collect()
    };
    wait_until(CONVERGENCE_LIMIT, &format!("{count} ready tasks of web"), || {
        let web = ids("web");
        let shown = browser.texts(TASKS);
        let states = browser.texts("[aria-label=Tasks] .state");
        let is_done = web.len() == count
            && shown == [ids("news"), web.clone()].concat()
            && states == ["ready"].repeat(count + 1);
        if is_done { Ok(web) } else { Err(format!("{web:?}; {shown:?} {states:?}")) }
    })
}

fn log_is_live_and_plain_text(shop: &Shop, browser: &Browser) {
    browser.wait_for(".log div", "web.1 one listens");
    browser.wait_for(".log div", "news.1 old news");
    let file = fs::File::options().append(true).open(shop.sandbox.path().join("shop/news"));
    writeln!(file.unwrap(), "\x1b[31m{MARKUP}\x1b[0m").unwrap();
    browser.wait_for(".log div", &format!("news.1 {MARKUP}"));
    browser.click("news");
    browser.wait_for_all(".log .source", &["news.1"; 2]);
    browser.wait_for(".command code", "raptor logs -f shop/news");
    browser.click("Requests");
    browser.wait_for(".command code", "raptor logs -f --access shop/news");
    browser.wait_for(".log", "No log lines yet.");
    browser.click("Requests");
    browser.click("All services");
}

fn new_snapshot_appears(shop: &Shop, browser: &Browser) {
    browser.wait_for("[aria-label=Volumes] .state", "local");
    browser.wait_for("[aria-label=Volumes]", "no other host");
    shop.sandbox.raptor(["volume", "snapshot", "shop_archive", "monday"]).success();
    browser.wait_for("[aria-label=Snapshots] th", "monday");
    browser.wait_for("[aria-label=Snapshots] a", "local-1");
}

fn graph_shows_the_memory_of_each_service(browser: &Browser) {
    // Selecting another period makes the page request the data again. Otherwise it would do so only
    // once a minute.
    let mut periods = ["6h", "1h"].into_iter().cycle();
    wait_until(CONVERGENCE_LIMIT, "the first measurements", || {
        browser.click(periods.next().unwrap());
        let legend = browser.texts("[aria-label=Memory] .u-series").join(" ");
        let is_drawn = ["news", "web", "iB"].iter().all(|part| legend.contains(part));
        if is_drawn { Ok(()) } else { Err(legend) }
    });
}

fn move_of_a_service_draws_no_peak(browser: &Browser) {
    let history = |memory: Value, is_running: bool| {
        json!({
            "service": "db", "start": "2027-01-01T00:00:00Z", "step_s": 300,
            "memory_bytes": memory, "is_running": is_running,
        })
    };
    let moved =
        json!({"services": [history(json!([3, 3]), false), history(json!([null, 3, 3]), true)]});

    let script = "return import('/assets/charts.js').then(({ serviceLines }) =>
        [...serviceLines(arguments[0], { memory_bytes: '' })[0].values.values()])";
    assert_eq!(browser.script(script, &[moved]), json!([3, 3, 3]));
}

fn restart_replaces_the_task(shop: &Shop, browser: &Browser) {
    let old = wait_for_tasks(shop, browser, 1);
    browser.click("Restart shop/web");
    assert_eq!(plan_of_dialog(&shop.sandbox, browser), "restart shop/web");
    confirm_dialog(browser, "Restart");
    wait_until(CONVERGENCE_LIMIT, "another task", || {
        (wait_for_tasks(shop, browser, 1) != old).then_some(()).ok_or("the old one")
    });
}

fn scale_starts_another_task(shop: &Shop, browser: &Browser) {
    browser.click("Scale shop/web");
    browser.fill("Tasks", "2");
    browser.wait_for("dialog code", "=2");
    assert_eq!(plan_of_dialog(&shop.sandbox, browser), "scale shop/web to 2 tasks");
    confirm_dialog(browser, "Scale");
    wait_for_tasks(shop, browser, 2);
    browser.wait_for(".ready", "2 of 2");
    browser.wait_for(".log div", "web.2 one listens");
}

fn rollback_is_offered_only_with_a_target(shop: &Shop, browser: &Browser, first: &str) {
    browser.wait_for_all("[aria-label=Revisions] tbody th", &[first]);
    browser.wait_for_count("[aria-label=Revisions] button", 0);
    let second = deploy(shop, "two");
    browser.wait_for(".app .card-head", &format!("ready revision {second}"));
    browser.click(&format!("Roll back shop to {first}"));
    assert_eq!(
        plan_of_dialog(&shop.sandbox, browser),
        format!("roll shop back from {second} to {first}")
    );
    confirm_dialog(browser, "Roll back");
    browser.wait_for(".app .card-head", &format!("ready revision {first}"));
    wait_for_tasks(shop, browser, 2);
    assert!(get(shop.port).unwrap().starts_with("one "));
    wait_until(CONVERGENCE_LIMIT, "its outcome in the journal", || {
        let events = journal(&shop.sandbox, &["--kind", "rollback"]);
        let outcome = format!("rolled shop back to {first}");
        events.contains(&outcome).then_some(()).ok_or(format!("{events:?}"))
    });
}

fn agent_restart_duplicates_no_log_line_or_event(shop: &Shop, browser: &Browser) {
    shop.sandbox.kill_machine("local-1");
    browser.wait_for("[role=alert]", "Reconnecting.");
    browser.wait_for_count("[aria-label='Restart shop/web']:disabled", 1);
    browser.wait_for_value("document.title.startsWith('(?) ')", &json!(true));
    start_agent(&shop.sandbox, "local-1");
    shop.sandbox.wait_for_alive(1);
    shop.sandbox.raptor(["chat", "back again"]).success();
    browser.wait_for_count("[role=alert]", 0);
    wait_for_tasks(shop, browser, 2);
    browser.click("news");
    wait_until(CONVERGENCE_LIMIT, "each line of the log once", || {
        let lines = shop.sandbox.raptor(["logs", "shop/news"]).success().stdout;
        let shown = browser.texts(".log div");
        (shown.len() == lines.lines().count())
            .then_some(())
            .ok_or(format!("{shown:?}, not {lines}"))
    });
    browser.click("Activity");
    let mut events = journal(&shop.sandbox, &[]);
    for text in ["restarted shop/web", "scaled shop/web to 2", "rolled shop back", "back again"] {
        assert_eq!(
            events.iter().filter(|event| event.contains(text)).count(),
            1,
            "{text}: {events:?}"
        );
    }
    events.reverse();
    browser.wait_for_all(".event .text", &events);
}
