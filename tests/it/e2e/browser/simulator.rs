//! Tests the page of the network simulator, which needs no cluster.

use serde_json::{Value, json};

use crate::e2e::browser::{
    Ui, assert_console_is_empty, assert_not_reloaded, mark_page, run_in_shell,
};
use crate::support::browser::{Browser, TAB};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// The label of each row on the page, with the JSON pointers to its values in the command's
/// statistics.
const FIGURES: [(&str, &[&str]); 13] = [
    ("Nodes", &["/nodes"]),
    ("Edges", &["/edges"]),
    ("Extra edges", &["/extra_edges"]),
    ("Edges that routers would block", &["/blocked_edges"]),
    ("Links of a node, at most", &["/degree_max"]),
    ("Hops, average", &["/hops_average"]),
    ("Hops, median", &["/hops_median"]),
    ("Hops, mode", &["/hops_mode"]),
    ("Hops, range", &["/hops_min", "/hops_max"]),
    ("Pieces", &["/pieces"]),
    ("Links changed by one death", &["/links_changed_by_one_death"]),
    ("Pieces after a mass failure", &["/mass_failure/pieces_average"]),
    ("Spectral gap", &["/spectral_gap"]),
];

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn simulator_needs_no_cluster_and_agrees_with_its_command() {
    let sandbox = Sandbox::new();
    let browser = Browser::start();
    let _ui = Ui::open(&sandbox, &browser, &[]);
    mark_page(&browser);
    browser.wait_for("h1", "No cluster yet");
    browser.click("simulator");
    figures_after_some_clicks_are_those_of_the_command(&sandbox, &browser);
    url_restores_a_thousand_hosts_including_the_killed_ones(&browser);
    assert_console_is_empty(&browser);

    browser.click("Overview");
    sandbox.spawn(1);
    browser.wait_for("h1", "1 member is running.");
    assert_not_reloaded(&browser);
}

/// Returns whether `shown` equals `exact`, rounded to the number of decimal places of `shown`.
fn is_rounded(shown: &str, exact: &Value) -> bool {
    let digits = shown.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    let error_max = 0.500_001 * 0.1_f64.powi(digits.try_into().unwrap());
    shown.parse::<f64>().is_ok_and(|shown| (shown - exact.as_f64().unwrap()).abs() <= error_max)
}

fn figures_after_some_clicks_are_those_of_the_command(sandbox: &Sandbox, browser: &Browser) {
    browser.wait_for_count(".member", 20);
    browser.fill("Seed", &format!("7{TAB}"));
    browser.wait_for(".command code", "--seed 7");
    for (control, nodes) in
        [("New host", 21), ("New host", 22), ("New hub", 23), ("Remove host h3", 22)]
    {
        browser.click(control);
        browser.wait_for_count(".member", nodes);
    }
    browser.wait_for(".caption", "h3 is gone.");
    let words = "net simulate --hosts 22 --hubs 1 --remove h3 --seed 7 -o json";
    let rules = sandbox.raptor(words.split(' ')).success().stdout_json();
    assert_eq!(
        run_in_shell(sandbox, &browser.texts(".command code")[0], "-o json").stdout_json(),
        rules[0]
    );
    assert_eq!(browser.texts("tbody th"), FIGURES.map(|(name, _)| name));
    for (index, rule) in rules.as_array().unwrap().iter().enumerate() {
        let statistics = &rule["statistics"];
        let is_right = |(cell, (_, pointers)): (&String, (_, &[&str]))| {
            let mut parts = cell.split('–').zip(pointers);
            parts.all(|(shown, pointer)| is_rounded(shown, statistics.pointer(pointer).unwrap()))
        };
        wait_until(CONVERGENCE_LIMIT, &format!("the figures of {statistics}"), || {
            let cells = browser.texts(&format!("tbody td:nth-of-type({})", index + 1));
            cells.iter().zip(FIGURES).all(is_right).then_some(()).ok_or(format!("{cells:?}"))
        });
    }
    let hosts: Vec<&Value> =
        rules[0]["hosts"].as_array().unwrap().iter().map(|host| &host["name"]).collect();
    assert_eq!(json!(browser.texts(".member text")), json!(hosts));
    browser.back();
    browser.wait_for(".member text", "h3");
}

fn url_restores_a_thousand_hosts_including_the_killed_ones(browser: &Browser) {
    browser.click("Reset");
    browser.wait_for_count(".member", 20);
    browser.fill("Hosts", &format!("1000{TAB}"));
    browser.wait_for_count(".member", 1_000);
    browser.click("Kill 30 %");
    browser.wait_for_count(".member.bad", 300);
    let read_page = || browser.texts(".member.bad title, tbody td.selected");
    let first = browser.tab();
    let seen = read_page();
    browser.open_tab(&browser.address());
    browser.wait_for_count(".member.bad", 300);
    assert_eq!(read_page(), seen);
    browser.keep_only(&first);
}
