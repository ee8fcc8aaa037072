//! The page of `raptor ui` in a real browser. A cluster and a browser take seconds to start, so each test has
//! several steps that share them. Twenty steps have the number of their requirement; 3 and 5 need no
//! browser, and are tested with the server.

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

/// It would open a dialog if a page took it for HTML. Every later command to the browser would fail then.
const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// A running `raptor ui`.
struct Ui {
    running: Running,
    input: ChildStdin,
    /// Those that it has printed.
    links: Vec<String>,
    /// `http://127.0.0.1:PORT`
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

    /// Starts it, and logs the browser in.
    fn open(sandbox: &Sandbox, browser: &Browser, arguments: &[&str]) -> Self {
        let ui = Self::start(sandbox, arguments);
        browser.open(&ui.links[0]);
        browser.wait_for("nav", "Overview");
        ui
    }

    /// Presses Enter.
    fn new_link(&mut self) -> String {
        self.input.write_all(b"\n").unwrap();
        self.links = self.running.lines(self.links.len() + 1);
        self.links.last().unwrap().clone()
    }

    /// The address of a page, such as `members/local-2`.
    fn page(&self, page: &str) -> String {
        format!("{}/#/{page}", self.origin)
    }
}

fn member_names(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("local-{number}")).collect()
}

/// Starts the agent of a local machine that was killed.
fn boot(sandbox: &Sandbox, member: &str) {
    sandbox.raptor(["agent", "start", "--home"]).arg(sandbox.machine(member)).success();
}

/// Gives a shell a command line of the page, with `options` after the word `raptor`.
fn paste(sandbox: &Sandbox, line: &str, options: &str) -> Run {
    let script = format!("raptor() {{ \"$0\" {options} \"$@\"; }}; {line}");
    sandbox.program("sh").args(["-c", &script, env!("CARGO_BIN_EXE_raptor")]).success()
}

/// Returns what the command in the open dialog would do, after checking that the dialog shows the same plan.
fn plan_of_dialog(sandbox: &Sandbox, browser: &Browser) -> String {
    let line = browser.wait_for("dialog[open] .command code", "raptor ");
    let plan = paste(sandbox, &line, "--dry-run").stdout.trim_end().to_owned();
    for step in plan.lines() {
        browser.wait_for("dialog .plan", step);
    }
    plan
}

/// Agrees to the open dialog, and closes it when the action is done.
fn agree(browser: &Browser, button: &str) {
    browser.click(button);
    browser.wait_for_count("dialog .result p:not(.muted)", 1);
    browser.click("Close");
    browser.wait_for_count("dialog", 0);
}

/// The texts of the journal's events, by the word of the command line.
fn journal(sandbox: &Sandbox, arguments: &[&str]) -> Vec<String> {
    let events = sandbox.raptor(["events", "-o", "json"]).args(arguments).success().stdout_json();
    events.as_array().unwrap().iter().map(|event| super::text(&event["text"])).collect()
}

/// Marks the document, so that [`assert_not_reloaded`] can tell it from a new one.
fn mark(browser: &Browser) {
    browser.script("window.isMarked = true;", &[]);
}

#[track_caller]
fn assert_not_reloaded(browser: &Browser) {
    assert_eq!(browser.script("return window.isMarked;", &[]), json!(true));
}

#[track_caller]
fn assert_silent_console(browser: &Browser) {
    assert_eq!(browser.console(), [""; 0]);
}

fn token(browser: &Browser) -> Value {
    let token = browser.script("return localStorage.getItem('raptor.token');", &[]);
    assert!(token.is_string(), "not logged in");
    token
}
