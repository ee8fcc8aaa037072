//! Tests raptor on a terminal: colours, table widths and progress messages, and `raptor ssh` to
//! machines without an sshd.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::time::Duration;

use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

/// Runs `raptor WORDS` in a terminal (created by script(1)).
pub(super) fn on_a_terminal(sandbox: &Sandbox, words: &str) -> Invocation {
    let line = format!("{} {words}", env!("CARGO_BIN_EXE_raptor"));
    sandbox.program("script").args(["-qec", &line, "/dev/null"])
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ssh_command_opens_a_shell_on_a_member_without_sshd() {
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    for node in ["local-1", "local-2"] {
        // Without a terminal the output is exactly the input.
        sandbox
            .raptor(["ssh", node, "--", "cat; exit 4"])
            .stdin("a\tb")
            .run()
            .status(4)
            .stdout_is("a\tb");
        sandbox.raptor(["ssh", node, "--", "tty"]).run().status(1).stdout_is("not a tty\n");
        sandbox
            .raptor(["ssh", node])
            .stdin("echo from a shell; exit 3\n")
            .run()
            .status(3)
            .stdout_is("from a shell\n");
        on_a_terminal(&sandbox, &format!("ssh {node} -- tty")).success().stdout_contains("/dev/");
        // An interactive shell gets the typed input, and its output and exit status come back.
        let typed =
            on_a_terminal(&sandbox, &format!("ssh {node}")).stdin("echo $((6*7)) times; exit 5\n");
        typed.run().status(5).stdout_contains("42 times\r\n");
        sandbox
            .raptor(["ssh", node, "--info-only"])
            .run()
            .status(1)
            .stdout_is("")
            .stderr_contains(&format!("error: no sshd is reachable on {node}\n"));
        let planned = sandbox.raptor(["ssh", node, "--dry-run"]).success();
        planned.stdout_is(&format!("open a terminal on {node} through its agent\n"));
    }
    let error = sandbox.raptor(["ssh", "locla-2"]).run().status(1);
    assert_eq!(
        error.stderr,
        "error: no member \"locla-2\"; did you mean \"local-2\"?\n  hint: run `raptor members` to list the members\n"
    );
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ctrl_c_at_a_confirmation_cancels_the_command() {
    const LIMIT: Duration = Duration::from_secs(30);
    let sandbox = Sandbox::new();
    sandbox.spawn(2);
    for words in ["evict local-2", "destroy local-2", "destroy --all"] {
        let (mut running, mut keys) = on_a_terminal(&sandbox, words).start_for_typing();
        wait_until(LIMIT, "the prompt", || {
            if running.printed("? [y/N] ") { Ok(()) } else { Err("nothing yet") }
        });
        keys.write_all(b"\x03").unwrap();
        running.finish(LIMIT).status(130);
        assert_eq!(sandbox.members().len(), 2, "{words}");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn terminal_has_colour_and_tables_that_fit_and_a_pipe_has_neither() {
    const ALIVE: &str = "\x1b[32malive";
    let sandbox = Sandbox::new();
    let address = sandbox.spawn(1)[0]["address"].as_str().unwrap().to_owned();
    let narrow = |words: &str| {
        let line = format!("stty cols 80 rows 24; {} {words}", env!("CARGO_BIN_EXE_raptor"));
        sandbox.program("script").args(["-qec", &line, "/dev/null"]).env("TERM", "xterm")
    };
    narrow("members").success().stdout_contains(ALIVE).stdout_contains(":…:");
    narrow("ssh nobody")
        .run()
        .status(1)
        .stdout_contains("\x1b[31merror:")
        .stdout_contains("\x1b[36mhint:");
    narrow("--help").success().stdout_contains("\x1b[32mMachines:");
    for (words, whole) in [("members", "Protocol  DC"), ("members -o wide", &address)] {
        let shown = narrow(words).env("NO_COLOR", "1").success().stdout;
        assert!(!shown.contains('\x1b'), "{shown}");
        assert!(shown.lines().all(|line| line.chars().count() <= 80), "{shown}");
        assert!(shown.contains(whole) && shown.contains("local-1"), "{shown}");
    }
    for plain in [
        narrow("members | cat"),
        narrow("members -o json").env("CLICOLOR_FORCE", "1"),
        sandbox.raptor(["members"]),
    ] {
        let shown = plain.success().stdout;
        assert!(shown.contains(&address) && !shown.contains('\x1b'), "{shown}");
    }
    assert!(!narrow("members").env("TERM", "dumb").success().stdout.contains('\x1b'));
    sandbox.raptor(["members"]).env("CLICOLOR_FORCE", "1").success().stdout_contains(ALIVE);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn long_wait_says_once_what_it_waits_for_unless_quiet() {
    let sandbox = Sandbox::new();
    let socket = sandbox.path().join("silent");
    let _unresponsive_agent = UnixListener::bind(&socket).unwrap();
    let words = format!("--connect unix:{} members", socket.display());
    let normal = on_a_terminal(&sandbox, &words).run().status(1);
    assert_eq!(normal.stdout.matches("waiting for ").count(), 1, "{normal:?}");
    normal.stdout_contains(&format!("waiting for unix:{} to respond", socket.display()));
    let quiet = on_a_terminal(&sandbox, &format!("-q {words}")).run().status(1);
    assert!(!quiet.stdout.contains("waiting for "), "{quiet:?}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn raptor_inside_exec_and_ssh_finds_that_local_member() {
    let sandbox = Sandbox::new();
    sandbox.raptor(["spawn"]).success().stderr_contains("To get three");
    sandbox.raptor(["spawn", "--count", "2"]).success();

    for outer in ["exec --on local-2 --", "ssh local-2 --", "ssh -t local-2 --"] {
        let command = sandbox.raptor(outer.split(' '));
        command.args(["raptor", "agent", "status"]).success().stdout_contains("local-2");
    }

    // A machine that is created from inside a member survives the destruction of that member.
    sandbox.raptor(["exec", "--on", "local-2", "--", "raptor", "spawn"]).success();
    sandbox.raptor(["destroy", "local-2", "--yes"]).success();
    sandbox.raptor(["ssh", "local-4", "--", "true"]).success();
}
