//! Tests the map of the mesh, and the actions that the page offers for a member.

use std::fs;
use std::net::Ipv6Addr;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::e2e::browser::{
    Ui, assert_console_is_empty, assert_not_reloaded, confirm_dialog, journal, mark_page,
    member_names, plan_of_dialog, run_in_shell, start_agent,
};
use crate::e2e::text;
use crate::support::browser::{Browser, ENTER, ESCAPE, RIGHT, TAB};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// A script that returns the names of the members as they are drawn, clockwise from the top.
const CLOCKWISE: &str = r#"[...document.querySelectorAll(".drawing .member")]
    .map((member) => [member.dataset.name, member.transform.baseVal[0].matrix])
    .map(([name, { e, f }]) => [name, (Math.atan2(e, -f) + 2 * Math.PI) % (2 * Math.PI)])
    .sort((one, other) => one[1] - other[1])
    .map(([name]) => name)"#;

/// A script that returns the name of the element that has the focus.
const FOCUS: &str =
    "((node) => node.dataset.name ?? node.ariaLabel ?? node.textContent)(document.activeElement)";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn map_shows_the_mesh_as_it_is() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let browser = Browser::start();
    let ui = Ui::open(&sandbox, &browser, &[]);
    browser.click("Map");
    newcomer_appears_between_its_neighbours(&sandbox, &browser);
    token_goes_round_until_it_is_switched_off(&sandbox, &browser);
    keyboard_alone_pings_a_member_and_returns(&sandbox, &browser);
    trace_names_the_members_of_the_route(&sandbox, &browser, &ui);
    assert_console_is_empty(&browser);
    hops_and_reasons_are_those_of_the_command(&sandbox, &browser, &ui);
    evict_needs_the_name_of_the_member(&sandbox, &browser, &ui);
}

/// Returns the names of the members in the order of ring 0, as the protocol defines it.
fn ring_order(members: &[Value]) -> Vec<String> {
    let mut members = members.to_vec();
    members.sort_by_key(|member| {
        let address: Ipv6Addr = text(&member["address"]).parse().unwrap();
        let input = [b"raptor/1 ring\0\0".as_slice(), &address.octets()].concat();
        digest(&SHA256, &input).as_ref().to_vec()
    });
    members.iter().map(|member| text(&member["name"])).collect()
}

fn newcomer_appears_between_its_neighbours(sandbox: &Sandbox, browser: &Browser) {
    browser.wait_for_value(CLOCKWISE, &json!(ring_order(&sandbox.wait_for_alive(3))));
    mark_page(browser);
    sandbox.raptor(["spawn"]).success();
    browser.wait_for_value(CLOCKWISE, &json!(ring_order(&sandbox.wait_for_alive(4))));
    browser.wait_for_count(".member.good", 4);
    assert_not_reloaded(browser);
}

fn token_goes_round_until_it_is_switched_off(sandbox: &Sandbox, browser: &Browser) {
    let ring = vec![ring_order(&sandbox.members()); 2].concat();
    wait_until(CONVERGENCE_LIMIT, "a lap through all members, in the ring's order", || {
        let hops = browser.texts(".bars li > :first-child");
        if ring.windows(4).any(|lap| lap == hops) { Ok(()) } else { Err(format!("{hops:?}")) }
    });
    let lap = || browser.wait_for(".lap", " for lap ").rsplit(' ').next().unwrap().to_owned();
    let first = lap();
    wait_until(CONVERGENCE_LIMIT, "another lap", || (lap() != first).then_some(()).ok_or(&first));
    browser.wait_for_value(
        "document.querySelector('.token')?.getAnimations().length > 0",
        &json!(true),
    );
    browser.click("Send the token");
    browser.wait_for_count(".token, .lap", 0);
    browser.click("Send the token");
    browser.wait_for_count(".token, .lap", 2);
}

fn keyboard_alone_pings_a_member_and_returns(sandbox: &Sandbox, browser: &Browser) {
    let press = |keys: &str, focus: &str| {
        browser.press(keys);
        browser.wait_for_value(FOCUS, &json!(focus));
    };
    browser.click("Overview");
    press("gp", "Map");
    press("/", "Find a member or an app");
    press(&format!("local-2{ENTER}"), "local-2");
    browser.wait_for(".panel h2:focus", "local-2");
    press(TAB, "Close the panel");
    press(TAB, "Ping local-2");
    browser.press(ENTER);
    browser.wait_for("dialog .result", " answered");
    let line = browser.wait_for("dialog .command code", "raptor ");
    run_in_shell(sandbox, &format!("{line} -n 1 -t 20s"), "")
        .stdout_contains("local-2: 1 of 1 answered");
    press(ESCAPE, "Ping local-2");
    browser.wait_for_count("dialog", 0);
    press(ESCAPE, "local-2");
    browser.wait_for_count(".panel", 0);
    let ring = vec![ring_order(&sandbox.members()); 2].concat();
    let next = &ring[ring.iter().position(|name| name == "local-2").unwrap() + 1];
    press(RIGHT, next);
    browser.press(ENTER);
    browser.wait_for(".panel h2:focus", next);
}

fn hops_and_reasons_are_those_of_the_command(sandbox: &Sandbox, browser: &Browser, ui: &Ui) {
    // With two leaves there is only one path from local-2 to local-4, whatever round-trip times a
    // busy host measures.
    let leaf = json!({"mesh": {"link_mode": "leaf", "parent": "local-1"}});
    for name in ["local-3", "local-4"] {
        sandbox.kill_machine(name);
        fs::write(sandbox.machine(name).join("mutable_config.json"), leaf.to_string()).unwrap();
        start_agent(sandbox, name);
    }
    browser.open(&ui.page("map?view=hops&from=local-2"));
    browser.click("local-4, alive, 2 hops");
    browser.wait_for(".panel h3", "Route from local-2: 2 hops");
    browser.wait_for_all(".path li", &["local-2", "local-1", "local-4"]);
    browser.wait_for(".reason", "Leaf: it only links to its parent");
    let accessibility_tree = browser.devtools("Accessibility.getFullAXTree", &json!({}));
    let is_link =
        |node: &Value| node["role"]["value"] == "link" && node["name"]["value"] == "local-2, alive";
    assert!(
        accessibility_tree["nodes"].as_array().unwrap().iter().any(is_link),
        "{accessibility_tree}"
    );

    for from in member_names(4) {
        sandbox.wait_for_view(&from, 4);
        browser.open(&ui.page(&format!("map?view=table&from={from}")));
        let line = browser.wait_for(".command code", &format!("--node {from}"));
        // The routes may change between running the command and reading the page. A reason may also
        // contain times, which the comparison ignores.
        wait_until(CONVERGENCE_LIMIT, &format!("the routes of {from}"), || {
            let view = run_in_shell(sandbox, &line, "-o json").stdout_json();
            let cells = |route: &Value| {
                [text(&route["node"]), route["hops"].to_string(), text(&route["reason"])]
            };
            let expected: Vec<String> =
                view["routes"].as_array().unwrap().iter().flat_map(cells).collect();
            let shown = browser.texts("tbody tr > :is(th, :nth-child(3), :last-child)");
            let is_same = without_times(&shown) == without_times(&expected);
            is_same.then_some(()).ok_or(format!("{shown:?}, not {expected:?}"))
        });
    }
}

fn without_times(cells: &[String]) -> Vec<&str> {
    cells.iter().filter_map(|cell| cell.split(" (").next()).collect()
}

fn trace_names_the_members_of_the_route(sandbox: &Sandbox, browser: &Browser, ui: &Ui) {
    browser.open(&ui.page("members/local-3"));
    browser.click("Trace the route to local-3");
    browser.wait_for("dialog .result pre", "local-3");
    let line = browser.wait_for("dialog .command code", "raptor net trace ");
    run_in_shell(sandbox, &line, "").stdout_contains("local-3");
    browser.click("Close");
}

fn evict_needs_the_name_of_the_member(sandbox: &Sandbox, browser: &Browser, ui: &Ui) {
    browser.open(&ui.page("members/local-4"));
    browser.click("Evict local-4");
    assert_eq!(plan_of_dialog(sandbox, browser), "evict local-4 from default");
    browser.wait_for("dialog pre", "evict local-4 from default");
    browser.wait_for_count("dialog input:focus", 1);
    browser.press(&format!("local-3{ENTER}"));
    browser.wait_for_all("dialog button:disabled", &["Evict"]);
    assert_eq!(browser.texts("dialog :is(.result p, .failure)"), [""; 0]);
    browser.fill("Type local-4 to confirm", "local-4");
    confirm_dialog(browser, "Evict");
    browser.wait_for_all("tbody th", &member_names(3));
    browser.wait_for(".panel", "This cluster has no such member.");
    sandbox.wait_for_alive(3);
    assert!(sandbox.machine_if_any("local-4").is_some(), "its machine stays");
    wait_until(CONVERGENCE_LIMIT, "the eviction in the journal", || {
        let events = journal(sandbox, &["--kind", "machine"]);
        events.contains(&"evicted local-4".to_owned()).then_some(()).ok_or(format!("{events:?}"))
    });
}
