//! Tests tickets, and machines that join a cluster with a ticket.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::e2e::text;
use crate::support::run::Invocation;
use crate::support::sandbox::{CONVERGENCE_LIMIT, Sandbox};
use crate::support::wait::{check_duration, wait_until};

/// Creates another home directory on this host, for a machine that will join. Its agent uses any
/// free port.
pub(super) fn newcomer(sandbox: &Sandbox, name: &str) -> PathBuf {
    let home = sandbox.path().join(name);
    fs::create_dir(&home).unwrap();
    fs::write(home.join("mutable_config.json"), "{\"mesh\": {\"listen\": \"127.0.0.1:0\"}}")
        .unwrap();
    home
}

pub(super) fn ticket(sandbox: &Sandbox, options: &[&str]) -> Value {
    sandbox.raptor(["ticket", "create", "-o", "json"]).args(options).success().stdout_json()
}

/// Prepares `raptor join -`, which reads the ticket from standard input instead of the command
/// line.
pub(super) fn join(sandbox: &Sandbox, home: &Path, ticket: &str) -> Invocation {
    sandbox.raptor(["--home", home.to_str().unwrap(), "join", "-"]).stdin(format!("{ticket}\n"))
}

fn ticket_ids(sandbox: &Sandbox) -> Vec<String> {
    let list = sandbox.raptor(["ticket", "ls", "-o", "json"]).success().stdout_json();
    list.as_array().unwrap().iter().map(|ticket| text(&ticket["id"])).collect()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ticket_admits_only_one_machine_by_default() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    let created = ticket(&sandbox, &[]);
    let secret = text(&created["ticket"]);
    assert_eq!(ticket_ids(&sandbox), [text(&created["id"])]);
    let table = sandbox.raptor(["ticket", "ls"]).success();
    assert!(!table.stdout.contains(&secret), "the secret must be shown only once");

    let home = newcomer(&sandbox, "a");
    let run = join(&sandbox, &home, &secret).success();
    // `join` lists all members, but waits only for the new member and for the member that created
    // the ticket.
    assert!(run.stdout.contains("local-1 ") && run.stdout.contains("local-2 "), "{run:?}");
    assert!(run.stdout.matches(" alive ").count() >= 2, "{run:?}");
    wait_until(CONVERGENCE_LIMIT, "the new member to see three alive members", || {
        let seen = sandbox.raptor(["--home", home.to_str().unwrap(), "members"]).success().stdout;
        if seen.matches(" alive ").count() == 3 { Ok(()) } else { Err(seen) }
    });
    let members = sandbox.wait_for_alive(3);
    let adopted: Vec<_> =
        members.iter().filter(|member| member["compute_type"] == "adopted").collect();
    assert_eq!(adopted.len(), 1, "{members:?}");
    let name = text(&adopted[0]["name"]);
    sandbox.raptor(["exec", "--on", &name, "--", "echo", "in"]).success().stdout_contains("in\n");

    // A used ticket disappears from the list, and another machine cannot use it.
    assert!(ticket_ids(&sandbox).is_empty());
    let late = join(&sandbox, &newcomer(&sandbox, "b"), &secret).run().status(1);
    late.stderr_contains("error: cluster default rejected the join request: the ticket is used up\n  hint: get a new ticket: run `raptor ticket create` on a member\n");

    // Joining again on the same machine does not create a second member.
    let again = join(&sandbox, &home, &secret).success();
    again.stderr_contains("this machine is already a member of cluster default");
    assert_eq!(sandbox.wait_for_alive(3).len(), 3);
    // Join again while the machine's own agent uses the port.
    let joined = members.iter().find(|member| text(&member["name"]) == name).unwrap();
    let listen = text(&joined["endpoints"][0]);
    fs::write(home.join("mutable_config.json"), json!({"mesh": {"listen": listen}}).to_string())
        .unwrap();
    let fresh = text(&ticket(&sandbox, &[])["ticket"]);
    join(&sandbox, &home, &fresh).success().stderr_contains("already a member of cluster default");
    // If its agent is not running, the message must not claim that there is no cluster.
    let at_home = ["--home", home.to_str().unwrap()];
    sandbox.raptor(at_home).args(["agent", "stop"]).success();
    let not_running = "this machine is a member of cluster default, but its agent is not running";
    for words in [&["members"][..], &["spawn", "--count", "1"]] {
        sandbox.raptor(at_home).args(words).run().status(1).stderr_contains(not_running);
    }
    join(&sandbox, &home, &fresh).success();
    assert_eq!(sandbox.wait_for_alive(3).len(), 3);
    // After `destroy` the machine still exists, but is not a member.
    sandbox.raptor(["destroy", &name, "--yes"]).success();
    sandbox.wait_for_alive(2);
    wait_until(CONVERGENCE_LIMIT, "its agent to exit", || {
        let left = sandbox.processes_with(&[&format!("{}/a ", sandbox.path().display())]);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    assert!(home.join("agent/identity.key").exists());
    sandbox.raptor(["--home", home.to_str().unwrap(), "clean", "--yes"]).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ticket_with_several_uses_works_until_it_is_revoked() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let created = ticket(&sandbox, &["--uses", "3", "--ttl", "1h"]);
    let id = text(&created["id"]);
    let secret = text(&created["ticket"]);
    for (count, name) in [(2, "a"), (3, "b")] {
        join(&sandbox, &newcomer(&sandbox, name), &secret).success();
        sandbox.wait_for_alive(count);
    }
    assert_eq!(ticket_ids(&sandbox), std::slice::from_ref(&id));
    sandbox.raptor(["ticket", "revoke", &id]).success();
    assert!(ticket_ids(&sandbox).is_empty());
    join(&sandbox, &newcomer(&sandbox, "c"), &secret).run().status(1).stderr_contains(
        "error: cluster default rejected the join request: the ticket was revoked\n",
    );
    for (word, why) in
        [(id.as_str(), "the ticket was revoked"), ("nope", "there is no ticket \"nope\"")]
    {
        let run = sandbox.raptor(["ticket", "revoke", word]).run().status(1);
        assert_eq!(
            run.stderr,
            format!("error: {why}\n  hint: run `raptor ticket ls` to list the valid tickets\n")
        );
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn altered_incomplete_and_expired_tickets_are_rejected() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let home = newcomer(&sandbox, "a");
    let hint = "\n  hint: get one: run `raptor ticket create` on a member\n";
    let assert_rejected = |ticket: &str, why: &str| {
        let run = join(&sandbox, &home, ticket).run().status(1);
        assert_eq!(run.stderr, format!("error: {why}{hint}"));
        check_duration("rejecting the ticket", run.took, Duration::from_secs(5));
    };
    let whole = text(&ticket(&sandbox, &[])["ticket"]);
    let mut altered = whole.clone().into_bytes();
    let middle = altered.len() - 40;
    altered[middle] = if altered[middle] == b'a' { b'b' } else { b'a' };
    let altered = String::from_utf8(altered).unwrap();
    assert_rejected(&altered, "this ticket was altered: its signature does not match");
    let incomplete = "this is not a complete ticket: copy all of it, starting with \"raptor1-\"";
    assert_rejected("raptor1-abc", incomplete);
    assert_rejected(&whole[..whole.len() - 1], incomplete);

    let short = ticket(&sandbox, &["--ttl", "1ms"]);
    let expired = format!("error: this ticket expired at {}; ", text(&short["expires_at"]));
    let late = join(&sandbox, &home, &text(&short["ticket"])).run().status(1);
    // The message contains the clock's time, because the clock may be wrong.
    late.stderr_contains(&expired).stderr_contains("this machine's clock shows 20");
    let dry_run = join(&sandbox, &home, &text(&short["ticket"])).arg("--dry-run").run();
    dry_run.status(1).stderr_contains(&expired);
    assert_eq!(ticket_ids(&sandbox).len(), 1, "only the first ticket is valid");
    let run = join(&sandbox, &home, "hello").run().status(2);
    run.stderr_contains("error: the input is not a ticket\n  hint: run `raptor ticket create` on a member to get one\n");
    assert!(!home.join("agent").exists(), "a failed join must leave no files");

    // The ticket's cluster no longer exists, so there is no response.
    sandbox.raptor(["destroy", "--all", "--yes"]).success();
    join(&sandbox, &home, &whole)
        .run()
        .status(1)
        .stderr_contains("error: no response from ")
        .stderr_contains("hint: check that the member is running and that UDP reaches it, or get a ticket from another member\n");
}
