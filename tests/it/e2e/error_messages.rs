//! Tests that each error message says what failed, where, why, and what to do next.
//!
//! The tests assert exit statuses, error kinds and state. The wording is in `snapshots/`, which
//! `INSTA_UPDATE=always` rewrites.

use std::fmt::Write as _;
use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;

use insta::assert_snapshot;
use serde_json::Value;

use crate::support::sandbox::Sandbox;

/// Collects the commands that raptor has rejected, together with their error output.
struct Transcript<'a> {
    sandbox: &'a Sandbox,
    text: String,
}

impl<'a> Transcript<'a> {
    fn new(sandbox: &'a Sandbox) -> Self {
        Self { sandbox, text: String::new() }
    }

    /// Runs `raptor WORDS`, and expects this exit status and this kind of error.
    #[track_caller]
    fn expect_error(&mut self, words: &[&str], status: i32, kind: &str) {
        let json = self.sandbox.raptor(["-o", "json"]).args(words).run().status(status);
        let error: Value = serde_json::from_str(&json.stderr).unwrap();
        assert_eq!(error["error"]["kind"], kind, "{words:?}: {error}");
        let run = self.sandbox.raptor(words).run().status(status).stdout_is("");
        let entry = format!("$ raptor {}\n{}", words.join(" "), run.stderr);
        let directory = self.sandbox.path().to_str().unwrap();
        writeln!(self.text, "{}", entry.replace(directory, "SANDBOX")).unwrap();
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn commands_without_a_cluster_explain_how_to_create_one() {
    let sandbox = Sandbox::new();
    let mut transcript = Transcript::new(&sandbox);
    for words in [
        &["members"][..],
        &["status"],
        &["exec", "--", "true"],
        &["ssh"],
        &["ticket", "ls"],
        &["ticket", "create"],
        &["evict", "a", "--yes"],
        &["destroy", "a", "--yes"],
        &["prune", "--yes"],
        &["config", "log"],
        &["-c", "lab", "members"],
        &["context", "use", "lab"],
    ] {
        transcript.expect_error(words, 1, "user");
    }
    transcript.expect_error(&["--connect", "unix:/nowhere/agent.sock", "members"], 1, "remote");
    sandbox.raptor(["destroy", "--all"]).success().stderr_contains("nothing to destroy");
    let nothing = sandbox.raptor(["-c", "lab", "destroy", "--all", "--yes", "--json"]).success();
    assert_eq!(nothing.stdout_json(), Value::Array(Vec::new()));
    for (compute_type, status) in [("hetzner", 1), ("local", 0)] {
        let spawn =
            sandbox.raptor(["spawn", "--ttl", "1h", "--dry-run", "--compute-type", compute_type]);
        let run = spawn.run().status(status);
        assert_eq!(run.stderr.contains("--ttl would have no effect"), status == 1, "{run:?}");
    }
    let dry_run = sandbox.raptor(["config", "set", "mesh.rings", "4", "--dry-run"]).success();
    dry_run.stdout_is("set mesh.rings to 4\n");
    assert!(sandbox.files().is_empty(), "{:?}", sandbox.files());
    assert_snapshot!("no_cluster", transcript.text);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn error_in_a_config_file_is_reported_with_line_and_key() {
    let sandbox = Sandbox::new();
    let mut transcript = Transcript::new(&sandbox);
    for content in [
        "{\n  \"mesh\": {\n    \"rings\": \"many\"\n  }\n}",
        "{\n  \"mesh\": {\n    \"ring\": 3\n  }\n}",
        "{\"mesh\":",
        "[]",
    ] {
        fs::write(sandbox.home().join("mutable_config.json"), content).unwrap();
        for words in [&["spawn"][..], &["members"], &["config", "check"], &["exec", "--", "true"]] {
            transcript.expect_error(words, 1, "config");
        }
    }
    assert_eq!(sandbox.files().len(), 1, "{:?}", sandbox.files());
    sandbox.raptor(["version"]).success();
    assert_snapshot!("config_file", transcript.text);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn invalid_spawn_options_are_rejected_before_any_change() {
    let sandbox = Sandbox::new();
    let mut transcript = Transcript::new(&sandbox);
    transcript.expect_error(&["spawn", "--compute-type", "cloud"], 1, "user");
    transcript.expect_error(&["spawn", "--server-type", "tail"], 1, "user");
    transcript.expect_error(&["spawn", "--count", "0"], 2, "user");
    transcript.expect_error(&["spawn", "--label", "zone"], 2, "user");
    assert!(sandbox.files().is_empty(), "{:?}", sandbox.files());
    assert_snapshot!("spawn_options", transcript.text);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unknown_members_and_selectors_are_reported() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let mut transcript = Transcript::new(&sandbox);
    transcript.expect_error(&["exec", "--on", "zone=home", "--", "true"], 1, "user");
    transcript.expect_error(&["exec", "--on", "=a", "--", "true"], 2, "user");
    transcript.expect_error(&["exec", "--timeout", "soon", "--", "true"], 2, "user");
    transcript.expect_error(&["evict", "web", "--yes"], 1, "user");
    transcript.expect_error(&["ssh", "web"], 1, "user");
    transcript.expect_error(&["destroy", "web", "--yes"], 1, "user");
    transcript.expect_error(&["destroy", "local-2", "--yes"], 1, "user");
    assert_snapshot!("unknown_members", transcript.text);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn invalid_settings_and_host_names_are_rejected() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let mut transcript = Transcript::new(&sandbox);
    transcript.expect_error(&["config", "get", "mesh.moon"], 1, "user");
    transcript.expect_error(&["config", "set", "mesh.rings", "many"], 2, "user");
    transcript.expect_error(&["config", "set", "mesh.ring", "4"], 1, "config");
    transcript.expect_error(&["config", "set", "mesh.rings", "900"], 1, "config");
    transcript.expect_error(&["config", "set", "default_compute_type", "moon"], 1, "config");
    transcript.expect_error(&["config", "set", "my_colour", "red"], 1, "config");
    transcript.expect_error(&["join", "a b"], 2, "user");
    transcript.expect_error(&["join", "--dry-run", "raptor1-x"], 1, "user");
    let missing = sandbox.path().join("missing.json");
    transcript.expect_error(&["config", "check", missing.to_str().unwrap()], 1, "config");
    transcript.expect_error(&["config", "apply", missing.to_str().unwrap()], 1, "config");
    assert_eq!(sandbox.members().len(), 1);
    assert_snapshot!("invalid_settings", transcript.text);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn join_with_a_busy_port_fails_without_using_the_ticket() {
    let sandbox = Sandbox::new();
    sandbox.spawn(1);
    let holder = UdpSocket::bind("127.0.0.1:0").unwrap();
    let busy = holder.local_addr().unwrap();
    let home = sandbox.path().join("a");
    fs::create_dir(&home).unwrap();
    fs::write(
        home.join("mutable_config.json"),
        format!("{{\"mesh\": {{\"listen\": \"{busy}\"}}}}"),
    )
    .unwrap();
    let ticket = sandbox.raptor(["ticket", "create"]).success().stdout;
    let join =
        || sandbox.raptor(["--home", home.to_str().unwrap(), "join", "-"]).stdin(ticket.clone());
    join().run().status(1).stderr_contains(&format!(
        ": failed: not joined\nerror: UDP port {} is in use (address {busy})\n  hint: choose another address \
         with mesh.listen in mutable_config.json; port 0 means any free port\n",
        busy.port()
    ));
    drop(holder);
    join().success();
    sandbox.wait_for_alive(2);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn home_directory_without_write_permission_is_reported() {
    let sandbox = Sandbox::new();
    let home = sandbox.path().join("closed");
    fs::create_dir(&home).unwrap();
    fs::set_permissions(&home, fs::Permissions::from_mode(0o555)).unwrap();
    // File permissions do not restrict root, so run raptor as another user.
    let raptor = env!("CARGO_BIN_EXE_raptor");
    let is_root = rustix::process::geteuid().is_root();
    let run = |words: &[&str]| {
        let base = if is_root {
            fs::set_permissions(sandbox.path(), fs::Permissions::from_mode(0o711)).unwrap();
            // Make a copy of the binary that other users can run, wherever the tests were built.
            let copy = sandbox.path().join("raptor");
            if !copy.exists() {
                // A child process makes the copy, for the reason that `write_script` gives.
                sandbox.program("cp").arg(raptor).arg(&copy).success();
            }
            let nobody = ["--reuid=65534", "--regid=65534", "--clear-groups"];
            sandbox.program("setpriv").args(nobody).arg(copy)
        } else {
            sandbox.program(raptor)
        };
        base.arg("--home").arg(&home).args(words).run()
    };
    let named = home.display();
    let denied = "Permission denied (os error 13)";
    let spawn = run(&["spawn"]).status(1);
    assert_eq!(
        spawn.stderr,
        format!(
            "error: record the machine requests: cannot create directory {named}/founding: {denied}\n  hint: choose another home directory with --home DIR\n"
        )
    );
    let set = run(&["config", "set", "mesh.rings", "4"]).status(1);
    assert_eq!(
        set.stderr,
        format!(
            "error: cannot write {named}/mutable_config.json: {denied}\n  hint: check who owns it, or choose another home directory with --home DIR\n"
        )
    );
    let agent = run(&["agent", "run"]).status(1);
    assert!(agent.stderr.contains("there is no machine in"), "{agent:?}");
    fs::set_permissions(&home, fs::Permissions::from_mode(0o000)).unwrap();
    let members = run(&["members"]).status(1);
    assert!(
        members.stderr.contains(&format!("{named}")) && members.stderr.contains(denied),
        "{members:?}"
    );
    fs::set_permissions(&home, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
#[ignore = "end to end: run by ./runtests.sh"]
fn habits_from_docker_get_the_right_command() {
    let sandbox = Sandbox::new();
    for (line, advice) in [
        ("run -v data:/data nginx", "`-V` or `--volume`"),
        ("run alpine ls", "raptor run IMAGE -- COMMAND"),
        ("run -it alpine", "raptor service run"),
        ("deploy -d --build", "does this by default"),
        ("deploy web", "--service web"),
        ("scale web=3", "raptor service scale"),
        ("secret set token value", "standard input"),
        ("ps -a", "stopped services are listed too"),
    ] {
        sandbox.raptor(line.split(' ')).run().status(2).stderr_contains(advice);
    }
}
