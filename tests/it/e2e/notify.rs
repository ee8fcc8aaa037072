//! Tests notifications over real HTTP, and with a real ntfy server. `tests/sim` checks when they
//! are sent.

use std::fs;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::run::Running;
use crate::support::sandbox::Sandbox;
use crate::support::service::{Service, closed_port};
use crate::support::wait::{check_duration, wait_until};

const LIMIT: Duration = Duration::from_secs(60);

/// The timeout for a notification. A problem must last for a minute before raptor sends one.
const MESSAGE_LIMIT: Duration = Duration::from_secs(180);

fn warnings(sandbox: &Sandbox) -> String {
    sandbox.raptor(["status", "-o", "json"]).success().stdout_json()["warnings"].to_string()
}

/// Waits until a warning contains `part`, or until none does if `is_expected` is false.
fn wait_for_warning(sandbox: &Sandbox, part: &str, is_expected: bool) {
    wait_until(LIMIT, part, || {
        let warnings = warnings(sandbox);
        if warnings.contains(part) == is_expected { Ok(()) } else { Err(warnings) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn targets_are_tested_and_removed_without_revealing_their_urls() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let working_url = format!("http://127.0.0.1:{}/s3cr3t\n", Service::http("ok").port);
    let not_found_url = format!("http://127.0.0.1:{}/s3cr3t", Service::files(sandbox.home()).port);
    let closed_url = format!("http://127.0.0.1:{}/s3cr3t", closed_port());

    let invalid = sandbox.raptor(["notify", "add", "team", "ftp://s3cr3t"]).run().status(2);
    assert!(!invalid.stderr.contains("s3cr3t"), "{invalid:?}");
    sandbox
        .raptor(["notify", "add", "team", "-", "--format", "slack"])
        .stdin(&*working_url)
        .success();
    sandbox.raptor(["notify", "add", "pager", &not_found_url]).success();
    sandbox
        .raptor(["notify", "test"])
        .run()
        .status(3)
        .stdout_contains("pager: failed: the server responds with the HTTP status 404")
        .stdout_contains("team: accepted the test from local-");

    // raptor calls a heartbeat target by itself, without `notify test`.
    sandbox.raptor(["notify", "add", "watchdog", &closed_url, "--heartbeat"]).success();
    wait_for_warning(&sandbox, "cannot notify watchdog: Connection refused", true);

    let readers: [&[&str]; 4] =
        [&["notify", "ls"], &["status"], &["events"], &["config", "log", "--all"]];
    for words in readers {
        let output = sandbox.raptor(words).args(["-o", "json"]).success().stdout;
        assert!(output.contains("watchdog") && !output.contains("s3cr3t"), "{words:?}: {output}");
    }
    for file in sandbox.files() {
        let content = fs::read(sandbox.home().join(&file)).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&content).contains("s3cr3t"), "{}", file.display());
    }

    sandbox.raptor(["notify", "add", "watchdog", "-", "--heartbeat"]).stdin(working_url).success();
    wait_for_warning(&sandbox, "watchdog", false);
    sandbox.raptor(["notify", "rm", "pager"]).success();
    wait_for_warning(&sandbox, "pager", false);
    assert!(!sandbox.raptor(["secret", "ls"]).success().stdout.contains("notify-pager"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn target_leaves_a_foreign_secret_alone_and_a_mute_is_visible() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    sandbox.raptor(["secret", "set", "notify-team"]).stdin("mine").success();
    sandbox
        .raptor(["notify", "add", "team", "http://127.0.0.1/"])
        .run()
        .status(1)
        .stderr_contains("in use");
    sandbox.raptor(["secret", "get", "notify-team"]).success().stdout_is("mine");

    sandbox.raptor(["notify", "mute", "2h"]).success();
    assert!(warnings(&sandbox).contains("notifications are muted until"));
    sandbox.raptor(["notify", "mute", "off"]).success();
    assert!(!warnings(&sandbox).contains("muted"));

    let events = sandbox.raptor(["events", "--kind", "config"]).success();
    events.stdout_contains("tester@").stdout_contains("changed the configuration: unmute");
    let log = sandbox.raptor(["config", "log", "-o", "json"]).success().stdout;
    assert!(log.contains("unmute") && !log.contains("secrets."), "{log}");
}

struct Ntfy {
    topic_url: String,
    _server: Running,
}

impl Ntfy {
    fn start(sandbox: &Sandbox) -> Self {
        let binary =
            std::env::var("RAPTOR_TEST_NTFY").expect("./runtests.sh sets RAPTOR_TEST_NTFY");
        let address = format!("127.0.0.1:{}", closed_port());
        // The test polls more often than ntfy allows by default.
        let arguments =
            ["serve", "--listen-http", &address, "--visitor-request-limit-burst", "100000"];
        let mut server = sandbox.program(binary).args(arguments).start();
        server.wait_for_stderr("Listening on");
        Self { topic_url: format!("http://{address}/alerts"), _server: server }
    }

    /// Waits until the topic has exactly `count` messages, and returns the last one.
    fn wait_for_message(&self, sandbox: &Sandbox, count: usize) -> Value {
        let url = format!("{}/json?poll=1", self.topic_url);
        wait_until(MESSAGE_LIMIT, &format!("message {count}"), || {
            let messages = sandbox.program("curl").args(["-sS", &url]).run().stdout_json_lines();
            assert!(messages.len() <= count, "{messages:?}");
            messages.get(count - 1).cloned().ok_or(json!(messages))
        })
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ntfy_gets_one_message_when_two_of_three_members_die_and_one_when_they_return() {
    let sandbox = Sandbox::new();
    sandbox.spawn(3);
    let ntfy = Ntfy::start(&sandbox);
    sandbox.raptor(["notify", "add", "phone", &ntfy.topic_url, "--format", "ntfy"]).success();

    let tested = sandbox.raptor(["notify", "test", "-o", "json"]).success().stdout_json();
    assert_eq!(
        ntfy.wait_for_message(&sandbox, 1)["title"],
        "This is a test of raptor's notifications"
    );

    let sender = text(&tested[0]["member"]);
    let other = if sender == "local-1" { "local-2" } else { "local-1" };
    let died_at = Instant::now();
    sandbox.kill_machine(&sender);
    sandbox.kill_machine(other);

    let firing = ntfy.wait_for_message(&sandbox, 2);
    check_duration("the message", died_at.elapsed(), Duration::from_secs(90));
    let title = text(&firing["title"]);
    assert!(title.contains(&sender) && title.contains(other), "{firing}");
    assert!(text(&firing["message"]).contains("`raptor agent start`"), "{firing}");
    assert_eq!(firing["priority"], 4);
    sandbox.raptor(["status"]).run().status(1).stdout_contains(&format!("problem: {title}\n"));

    sandbox.raptor(["agent", "start"]).success();
    let resolved = text(&ntfy.wait_for_message(&sandbox, 3)["message"]);
    let events = sandbox.raptor(["events", "--kind", "problem"]).success().stdout;
    for member in [&sender, other] {
        assert!(resolved.contains(&format!("{member} was unreachable for")), "{resolved}");
        assert_eq!(events.matches(&format!("{member} is unreachable")).count(), 1, "{events}");
        assert_eq!(events.matches(&format!("resolved: {member} was")).count(), 1, "{events}");
    }
}
