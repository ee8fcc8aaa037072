//! Tests `raptor chat` and `raptor events`, and the events that commands write.

use std::io::Write as _;

use rustix::process::Signal;
use serde_json::Value;

use crate::e2e::text;
use crate::support::run::{Invocation, Running};
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::wait_until;

/// Runs a shell command line in a terminal that script(1) creates.
fn on_a_terminal(sandbox: &Sandbox, line: &str) -> Invocation {
    let line = line.replace("raptor", env!("CARGO_BIN_EXE_raptor"));
    sandbox.program("script").args(["-qec", &line, "/dev/null"])
}

fn wait_for_output(running: &mut Running, part: &str) {
    wait_until(CONVERGENCE_LIMIT, part, || running.printed(part).then_some(()).ok_or("not yet"));
}

/// Waits until `member` has an event with the text `last`, and returns all its events.
fn wait_for_event(sandbox: &Sandbox, member: &str, last: &str) -> Vec<Value> {
    wait_until(CONVERGENCE_LIMIT, &format!("{last} on {member}"), || {
        let run = sandbox.raptor_at(member, ["events", "-o", "json"]).run();
        let events: Vec<Value> = serde_json::from_str(&run.stdout).unwrap_or_default();
        if events.iter().any(|event| event["text"] == last) {
            Ok(events)
        } else {
            Err(format!("{run:?}"))
        }
    })
}

fn start_agent(sandbox: &Sandbox, member: &str) {
    sandbox.raptor(["agent", "start", "--home"]).arg(sandbox.machine(member)).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn chat_continues_when_its_member_dies_and_notes_merge_after_a_partition() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    // The commands without `--connect` use the member that is killed.
    let first = text(&sandbox.raptor(["status", "--json"]).run().stdout_json()["name"]);
    let second = if first == "local-1" { "local-2" } else { "local-1" };
    sandbox.raptor(["chat", "from", "before\x1b[2J"]).env("USER", "cy").success().stdout_is("");
    let mut follower = sandbox.raptor_at(second, ["events", "-f", "--json"]).start();
    let ann = on_a_terminal(&sandbox, "stty -g; raptor chat; stty -g").env("USER", "ann");
    let (mut ann, mut keys) = ann.start_for_typing();
    wait_for_output(&mut ann, "here: ann@");
    let (mut bob, mut pipe) = sandbox.raptor(["chat"]).env("USER", "bob").start_for_typing();
    wait_for_output(&mut ann, "(chat) is here");

    // A note arrives above the line that is being typed.
    keys.write_all(b"half").unwrap();
    wait_for_output(&mut ann, "> half");
    pipe.write_all(format!("{}\none\n", "x".repeat(20_000)).as_bytes()).unwrap();
    wait_for_output(&mut ann, ": one\r\n\r\x1b[K> half");
    wait_for_output(&mut follower, "\"text\":\"one\"");

    // The next two notes are in flight when the member dies.
    sandbox.agent(&first, "supervise").unwrap().stop();
    sandbox.agent(&first, "run").unwrap().stop();
    keys.write_all(b" and wholx\x7fe\r").unwrap();
    pipe.write_all(b"two\n").unwrap();
    sandbox.kill_machine(&first);
    wait_for_output(&mut ann, ": two\r\n");
    wait_for_output(&mut bob, ": half and whole\n");
    drop(pipe);
    let bob = bob.finish(CONVERGENCE_LIMIT).status(3).stderr_contains("longer than 3900 bytes");
    wait_for_output(&mut ann, " has left");
    keys.write_all(b"\x04").unwrap();
    let ann = ann.finish(CONVERGENCE_LIMIT).success();
    for note in [": from before\u{fffd}[2J", ": one", ": two", ": half and whole"] {
        assert_eq!(
            [&ann, &bob].map(|run| run.stdout.matches(note).count()),
            [1, 1],
            "{ann:?} {bob:?}"
        );
    }
    let modes = ann.stdout.lines().next().unwrap();
    assert_eq!(ann.stdout.matches(modes).count(), 2, "the terminal is not restored: {ann:?}");
    wait_for_output(&mut follower, "\"status\":\"failed\"}}");
    follower.signal(Signal::INT);
    let lines = follower.finish(CONVERGENCE_LIMIT).status(130).stdout_json_lines();
    assert!(
        lines.iter().any(|line| line["kind"] == "member" && line["subject"] == *first),
        "{lines:?}"
    );
    assert_eq!(lines.iter().filter(|line| line["text"] == "one").count(), 1, "{lines:?}");

    // Simulate a network partition by running each member alone for a while. The user `dee` sees
    // the later note first.
    sandbox.raptor_at(second, ["chat", "early"]).success();
    sandbox.kill_machine(second);
    start_agent(&sandbox, &first);
    sandbox.raptor_at(&first, ["chat", "late"]).success();
    let notes_for = |user: &str| {
        let run = sandbox.raptor_at(&first, ["status"]).env("USER", user).run();
        let notes = run.stderr.lines().filter(|line| line.starts_with("note: "));
        notes.map(|line| line.rsplit(": ").next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    // A command waits only briefly for new notes. If they arrive too late, the next command shows
    // them.
    let new_notes_for = |user: &str| {
        wait_until(CONVERGENCE_LIMIT, "notes", || {
            Some(notes_for(user)).filter(|notes| !notes.is_empty()).ok_or("none")
        })
    };
    assert_eq!(new_notes_for("dee"), ["from before\u{fffd}[2J", "one", "late"]);
    start_agent(&sandbox, second);
    wait_for_event(&sandbox, second, "late");
    for note in ["two", "half and whole", "early"] {
        wait_for_event(&sandbox, &first, note);
    }
    assert_eq!(new_notes_for("dee").len(), 3);
    assert!(notes_for("dee").is_empty());
    assert_eq!(new_notes_for("ann"), ["early", "late"]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn commands_record_what_operators_do_without_arguments_or_values() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let raptor = |words: &[&str]| sandbox.raptor_at("local-1", words);
    raptor(&["secret", "set", "token"]).stdin("hidden-1").success();
    raptor(&["secret", "get", "token"]).success().stdout_is("hidden-1");
    raptor(&["secret", "rm", "token", "--dry-run"]).success();
    raptor(&["chat", "--dry-run", "hidden-2"]).success();
    raptor(&["exec", "--dry-run", "--", "date"]).success();
    raptor(&["exec", "--", "/bin/echo", "hidden-3"]).success();
    raptor(&["exec", "--on", "local-2", "KEY=hidden-4 false"]).run().status(3);
    raptor(&["ssh", "local-2", "--", "cat; exit 4"]).stdin("hidden-5").run().status(4);
    raptor(&["events", "send", "flush", "shop"]).success();

    // The chat shows an SSH session while it is open. The journal records the session even if it is
    // killed.
    let (mut chat, _keys) =
        on_a_terminal(&sandbox, "raptor chat").env("USER", "ann").start_for_typing();
    let (session, _input) = sandbox.raptor_at("local-2", ["ssh", "local-1"]).start_for_typing();
    wait_for_output(&mut chat, "(ssh local-1)");
    session.signal(Signal::KILL);
    wait_for_output(&mut chat, " has left");
    wait_for_event(&sandbox, "local-1", "started a shell on local-1");
    raptor(&["destroy", "local-2", "--yes"]).success();

    let events = wait_for_event(&sandbox, "local-1", "destroyed local-2");
    assert!(!format!("{events:?}").contains("hidden"), "{events:?}");
    let own_events = events
        .iter()
        .filter(|event| event["operator"].as_str().is_some_and(|name| name.starts_with("tester@")));
    let line = |event: &Value| {
        format!("{}: {} {}", text(&event["kind"]), text(&event["text"]), event["error"])
    };
    let mut lines: Vec<String> = own_events.map(line).collect();
    lines[..2].sort();
    let expected = [
        "machine: created local-1 null",
        "machine: created local-2 null",
        "secret: set secret token null",
        "secret: read secret token null",
        "exec: started echo on all members null",
        "exec: finished echo on all members null",
        "exec: started a command on local-2 null",
        "exec: finished a command on local-2 \"on 1 of 1 members\"",
        "ssh: started cat and more on local-2 null",
        "ssh: finished cat and more on local-2 \"exit status 4\"",
        "user: shop null",
        "ssh: started a shell on local-1 null",
        "machine: started to destroy machines: evict local-2, destroy local-2 on local null",
        "machine: destroyed local-2 null",
    ];
    assert_eq!(lines, expected);
    let secrets = raptor(&["events", "--kind", "secret", "--since", "1h"]).success();
    assert_eq!(secrets.stdout_contains(" read secret token\n").stdout.lines().count(), 2);
    raptor(&["events", "--since", "2999-01-01"]).success().stdout_is("");
}
