//! Tests that the operator's host runs nothing from a setting that a member has written, until the
//! operator trusts that setting.

use std::io::Write;
use std::time::Duration;

use serde_json::json;

use crate::e2e::terminal::on_a_terminal;
use crate::support::sandbox::Sandbox;
use crate::support::wait::wait_until;

const LIMIT: Duration = Duration::from_secs(60);

/// Changes a setting as another user on the first machine, whose home directory is not the
/// operator's.
fn set_elsewhere(sandbox: &Sandbox, path: &str, value: &str) {
    let home = sandbox.path().join("elsewhere");
    let set = sandbox.raptor_at("local-1", ["config", "set", path, value]);
    set.arg("--home").arg(home).success();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn setting_of_a_member_runs_nothing_here_until_the_owner_has_seen_that_value() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let mark = |name: &str| sandbox.path().join(name);
    let plant = |name: &str| {
        let command = format!("touch {}", mark(name).display());
        let hook = json!({"event": "after_slave", "command": command});
        set_elsewhere(&sandbox, "hooks.x", &hook.to_string());
    };
    plant("first");
    let refused = sandbox.raptor(["spawn", "--yes"]).run().status(1).stderr_contains("hooks.x = ");
    assert!(!mark("first").exists() && sandbox.directories().len() == 1);
    sandbox.raptor(["status"]).success();
    let digest = refused.stderr.split("config trust ").nth(1).unwrap().split('`').next().unwrap();
    sandbox.raptor(["config", "trust", digest]).success();
    sandbox.raptor(["module", "hook", "after_slave"]).success();
    assert!(mark("first").exists());

    plant("second");
    for (answer, status) in [("\n", 1), ("y\n", 0)] {
        assert!(!mark("second").exists());
        let (mut running, mut keys) = on_a_terminal(&sandbox, "spawn --yes").start_for_typing();
        wait_until(LIMIT, "the prompt", || {
            if running.printed("? [y/N] ") { Ok(()) } else { Err("nothing yet") }
        });
        keys.write_all(answer.as_bytes()).unwrap();
        running.finish(LIMIT).status(status).stdout_contains("/second");
    }
    assert!(mark("second").exists());
    sandbox.raptor(["spawn", "--dry-run"]).success();

    for (path, value) in
        [("ssh.options.ProxyCommand", "id"), ("compute_types.docker.program", "/bin/id")]
    {
        set_elsewhere(&sandbox, path, value);
        let section = path.split('.').next().unwrap();
        sandbox.raptor(["spawn", "--dry-run"]).run().status(1).stderr_contains(section);
    }

    let escapes = r"printf 'a\033]0;x\007\033[2Jb\n'; printf '\033[8m' >&2";
    let run = sandbox.raptor(["exec", "--", "sh", "-c", escapes]).success();
    assert!(run.stdout.contains("ab") && !(run.stdout + &run.stderr).contains(['\x1b', '\x07']));
}
