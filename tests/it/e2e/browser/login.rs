//! Tests the login of `raptor ui`, and what other origins, other tabs and read-only pages can do.

use std::fs;

use serde_json::{Value, json};

use crate::e2e::browser::{
    MARKUP, Ui, assert_console_is_empty, confirm_dialog, journal, member_names, plan_of_dialog,
    start_agent, token,
};
use crate::support::browser::{Browser, ENTER};
use crate::support::sandbox::Sandbox;
use crate::support::service::Service;

/// A script that attacks the server from a page of another origin, and returns the outcome of each
/// attempt. It is given a leaked login token and the secret of an unused link.
const ATTACKS: &str = r#"
    const [origin, token, secret] = arguments;
    const body = JSON.stringify({ action: "note", text: "intruder" });
    const headers = { Authorization: `Bearer ${token}`, "Content-Type": "application/json" };
    const send = (path, options) =>
        fetch(origin + path, options).then(({ type }) => (type === "opaque" ? "no" : "read"), () => "no");
    const add = (tag, properties) =>
        document.body.appendChild(Object.assign(document.createElement(tag), properties));
    const opens = (target) => new Promise((done) => {
        target.onload = target.onopen = () => done("read");
        target.onerror = () => done("no");
    });
    const [frame, action] = [add("iframe", { name: "frame" }), `${origin}/api/action`];
    const form = add("form", { method: "POST", action, enctype: "text/plain", target: "frame" });
    form.append(Object.assign(document.createElement("input"), { name: body.slice(0, -2), value: '"}' }));
    const submitted = opens(frame);
    form.submit();
    await submitted;
    return {
        page: await send("/"),
        watch: await send("/api/watch", { headers }),
        action: await send("/api/action", { method: "POST", headers, body }),
        blind: await send("/api/action", { method: "POST", mode: "no-cors", credentials: "include", body }),
        login: await send("/login", { method: "POST", mode: "no-cors", body: JSON.stringify({ secret }) }),
        image: await opens(add("img", { src: `${origin}/assets/icon.svg` })),
        style: await opens(add("link", { rel: "stylesheet", href: `${origin}/assets/style.css` })),
        socket: await opens(new WebSocket(`${origin.replace("http", "ws")}/api/watch`)),
        storage: localStorage.length + document.cookie.length > 0 ? "read" : "no",
    };"#;

/// A script that puts a forged element into the state of the page, because the server's types never
/// allow an object in place of text. The object has the fields by which Preact recognises an
/// element (CVE-2026-22028).
const FORGED_ELEMENT: &str = r#"
    const { events } = await import("/assets/store.js");
    const text = JSON.parse('{"type":"img","props":{"src":"x"},"__v":1,"__b":0}');
    events.value = [...events.value, { ...events.value.at(-1), id: "forged", operator: "forger", text }];"#;

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn only_the_owner_of_a_link_commands_the_cluster() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let browser = Browser::start();
    let mut ui = Ui::start(&sandbox, &[]);
    link_leads_to_the_members(&browser, &ui);
    link_works_once_and_enter_prints_another(&browser, &mut ui);
    page_on_another_port_reads_and_changes_nothing(&sandbox, &browser, &mut ui);
    markup_from_other_machines_is_shown_as_text(&sandbox, &browser);
    eighth_tab_loads(&browser, &ui);
    pause_shows_in_another_tab_and_in_the_plan(&sandbox, &browser, &ui);
    assert_console_is_empty(&browser);
    read_only_page_has_no_buttons_and_its_server_refuses(&sandbox, &browser);
}

fn link_leads_to_the_members(browser: &Browser, ui: &Ui) {
    browser.open(&ui.links[0]);
    browser.wait_for("h1", "3 members are running.");
    browser.wait_for(".verdict", "No problems");
    browser.wait_for_all(".plan code", &["raptor scale 3"]);
    browser.click("Members");
    browser.wait_for_all("tbody th", &member_names(3));
    browser.wait_for_all("tbody .state", &["alive"; 3]);
    assert_console_is_empty(browser);
}

/// Opens a link like a browser that has never logged in.
fn open_as_stranger(browser: &Browser, link: &str) {
    browser.script("localStorage.clear();", &[]);
    browser.open("about:blank");
    browser.open(link);
}

fn link_works_once_and_enter_prints_another(browser: &Browser, ui: &mut Ui) {
    open_as_stranger(browser, &ui.links[0]);
    browser.wait_for("h1", "This link has already been used");
    browser.wait_for("main", "Press Enter in the terminal where raptor ui is running");
    assert_eq!(browser.texts("nav"), [""; 0]);
    // The new link differs only after the `#`, so the browser does not reload the page.
    browser.open(&ui.new_link());
    browser.wait_for("h1", "3 members are running.");
    assert_eq!(browser.address(), ui.page(""));
    let history = browser.devtools("Page.getNavigationHistory", &json!({}));
    for entry in history["entries"].as_array().unwrap() {
        assert!(!ui.links.iter().any(|link| entry["url"] == *link), "{history}");
    }
}

fn page_on_another_port_reads_and_changes_nothing(
    sandbox: &Sandbox,
    browser: &Browser,
    ui: &mut Ui,
) {
    let link = ui.new_link();
    let token = token(browser);
    let stranger = Service::http("<!doctype html><title>A forwarded page</title><body>");
    browser.open(&format!("http://127.0.0.1:{}/", stranger.port));
    let secret = link.split_once('#').unwrap().1;
    let outcomes = browser.script(ATTACKS, &[json!(ui.origin), token, json!(secret)]);
    assert!(outcomes.as_object().unwrap().values().all(|outcome| outcome == "no"), "{outcomes}");
    assert_eq!(journal(sandbox, &["--kind", "note"]), [""; 0]);
    assert_eq!(browser.devtools("Storage.getCookies", &json!({}))["cookies"], json!([]));
    // The attack has neither logged the user out nor used up the link.
    browser.open(&ui.page(""));
    browser.wait_for("nav", "Overview");
    open_as_stranger(browser, &link);
    browser.wait_for("h1", "3 members are running.");

    // Discard the errors that the blocked requests have left in the console.
    let _errors = browser.console();
}

fn markup_from_other_machines_is_shown_as_text(sandbox: &Sandbox, browser: &Browser) {
    // No command accepts such a label, but a compromised member can announce any label.
    sandbox.kill_machine("local-3");
    let file = sandbox.machine("local-3").join("agent/agent.json");
    let mut machine: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    machine["labels"] = json!({ "zone": MARKUP });
    fs::write(file, machine.to_string()).unwrap();
    start_agent(sandbox, "local-3");
    browser.click("Members");
    browser.click("local-3");
    browser.wait_for_all("main .chip", &[format!("zone={MARKUP}"), format!("zone={MARKUP}")]);
    assert_eq!(browser.texts("main img"), [""; 0]);

    let object = r#"{"type":"img","props":{"src":"x"}}"#;
    sandbox.raptor(["chat", MARKUP]).env("USER", "<b>ann").success();
    browser.click("Activity");
    browser.wait_for(".event.note .text", MARKUP);
    browser.wait_for(".event.note .who", "<b>ann");
    browser.fill("Note to all operators", &format!("{object}{ENTER}"));
    browser.wait_for(".event.note .text", object);
    browser.script(FORGED_ELEMENT, &[]);
    browser.wait_for(".event .who", "forger");
    assert_eq!(browser.texts("main :is(img, b)"), [""; 0]);
}

// A browser opens at most six connections to one server, which must not limit the number of tabs.
fn eighth_tab_loads(browser: &Browser, ui: &Ui) {
    let first = browser.tab();
    for _ in 2..=8 {
        browser.open_tab(&ui.page("members"));
        browser.wait_for_all("tbody th", &member_names(3));
    }
    browser.keep_only(&first);
}

fn pause_shows_in_another_tab_and_in_the_plan(sandbox: &Sandbox, browser: &Browser, ui: &Ui) {
    let first = browser.tab();
    browser.click("Overview");
    browser.wait_for("button", "Pause healing");
    browser.open_tab(&ui.page("overview"));
    browser.click("Pause healing");
    assert_eq!(plan_of_dialog(sandbox, browser), "set fleet.paused to true");
    confirm_dialog(browser, "Pause healing");
    browser.switch_to(&first);
    browser.wait_for("main", "Healing is paused.");
    sandbox.wait_for_value("local-2", "fleet.paused", &json!(true));
    let plan = sandbox.raptor_at("local-2", ["plan"]).success().stdout_contains("paused");
    browser.wait_for_all(".plan li", &plan.stdout.replace('`', "").lines().collect::<Vec<_>>());

    browser.click("Resume healing");
    assert_eq!(plan_of_dialog(sandbox, browser), "set fleet.paused to false");
    confirm_dialog(browser, "Resume healing");
    browser.wait_for("button", "Pause healing");
    sandbox.wait_for_value("local-2", "fleet.paused", &json!(false));
    browser.keep_only(&first);
}

fn read_only_page_has_no_buttons_and_its_server_refuses(sandbox: &Sandbox, browser: &Browser) {
    let ui = Ui::open(sandbox, browser, &["--read-only"]);
    browser.wait_for("header .chip", "read-only");
    for (page, expected) in [
        ("overview", "Healing"),
        ("members/local-2", "raptor ssh local-2"),
        ("map", "raptor net ring"),
        ("activity", "Who is here"),
    ] {
        browser.open(&ui.page(page));
        browser.wait_for("main", expected);
        let controls = "main :is(button:not(.command button), form, .card input)";
        assert_eq!(browser.texts(controls), [""; 0], "{page}");
    }
    let direct_request = r#"
        const headers = { Authorization: `Bearer ${arguments[0]}`, "Content-Type": "application/json" };
        const body = JSON.stringify({ action: "pause" });
        return (await fetch("/api/action", { method: "POST", headers, body })).status;"#;
    assert_eq!(browser.script(direct_request, &[token(browser)]), 403);
}
