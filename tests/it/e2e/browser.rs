//! Tests `raptor ui` in a real browser. A cluster and a browser take seconds to start, so each test
//! has several steps that share them. `e2e/ui.rs` tests the server without a browser.

mod accessibility;
mod activity;
mod apps;
mod docker;
mod login;
mod map;
mod outage;
mod simulator;

use std::io::Write as _;
use std::process::ChildStdin;

use serde_json::{Value, json};

use crate::support::browser::Browser;
use crate::support::run::{Run, Running};
use crate::support::sandbox::Sandbox;

/// Text that opens an alert if the page interprets it as HTML. The alert would make every later
/// browser command fail.
const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// A running `raptor ui`.
struct Ui {
    running: Running,
    input: ChildStdin,
    /// The login links that the command has printed so far.
    links: Vec<String>,
    /// The origin of the server, in the form `http://127.0.0.1:PORT`.
    origin: String,
}

impl Ui {
    fn start(sandbox: &Sandbox, arguments: &[&str]) -> Self {
        let command = sandbox.raptor(["ui", "--no-browser", "--port", "0"]).args(arguments);
        let (mut running, input) = command.start_for_typing();
        let links = running.lines(1);
        let origin = links[0].split_once("/#").unwrap().0.to_owned();
        Self { running, input, links, origin }
    }

    /// Starts `raptor ui`, and logs the browser in.
    fn open(sandbox: &Sandbox, browser: &Browser, arguments: &[&str]) -> Self {
        let ui = Self::start(sandbox, arguments);
        browser.open(&ui.links[0]);
        browser.wait_for("nav", "Overview");
        ui
    }

    /// Presses Enter in the terminal of `raptor ui`, and returns the new login link that it prints.
    fn new_link(&mut self) -> String {
        self.input.write_all(b"\n").unwrap();
        self.links = self.running.lines(self.links.len() + 1);
        self.links.last().unwrap().clone()
    }

    /// Returns the URL of a page, such as `members/local-2`.
    fn page(&self, page: &str) -> String {
        format!("{}/#/{page}", self.origin)
    }
}

fn member_names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("local-{number}")).collect()
}

/// Starts the agent of a local machine that was killed.
fn start_agent(sandbox: &Sandbox, member: &str) {
    sandbox.raptor(["agent", "start", "--home"]).arg(sandbox.machine(member)).success();
}

/// Runs a command line that the page shows, as if the user had pasted it into a shell. Inserts
/// `options` after the word `raptor`.
fn run_in_shell(sandbox: &Sandbox, line: &str, options: &str) -> Run {
    let script = format!("raptor() {{ \"$0\" {options} \"$@\"; }}; {line}");
    sandbox.program("sh").args(["-c", &script, env!("CARGO_BIN_EXE_raptor")]).success()
}

/// Returns what the command in the open dialog would do, after checking that the dialog shows the
/// same plan.
fn plan_of_dialog(sandbox: &Sandbox, browser: &Browser) -> String {
    let line = browser.wait_for("dialog[open] .command code", "raptor ");
    let plan = run_in_shell(sandbox, &line, "--dry-run").stdout.trim_end().to_owned();
    for step in plan.lines() {
        browser.wait_for("dialog .plan", step);
    }
    plan
}

/// Confirms the open dialog with `button`, and closes the dialog when the action has finished.
fn confirm_dialog(browser: &Browser, button: &str) {
    browser.click(button);
    browser.wait_for_count("dialog .result p:not(.muted)", 1);
    browser.click("Close");
    browser.wait_for_count("dialog", 0);
}

/// Returns the text of each event that `raptor events` lists with these arguments.
fn journal(sandbox: &Sandbox, arguments: &[&str]) -> Vec<String> {
    let events = sandbox.raptor(["events", "-o", "json"]).args(arguments).success().stdout_json();
    events.as_array().unwrap().iter().map(|event| super::text(&event["text"])).collect()
}

/// Marks the loaded page, so that [`assert_not_reloaded`] can detect a reload.
fn mark_page(browser: &Browser) {
    browser.script("window.isMarked = true;", &[]);
}

#[track_caller]
fn assert_not_reloaded(browser: &Browser) {
    assert_eq!(browser.script("return window.isMarked;", &[]), json!(true));
}

#[track_caller]
fn assert_console_is_empty(browser: &Browser) {
    assert_eq!(browser.console(), [""; 0]);
}

/// Returns the login token that the page has stored.
fn token(browser: &Browser) -> Value {
    let token = browser.script("return localStorage.getItem('raptor.token');", &[]);
    assert!(token.is_string(), "not logged in");
    token
}
