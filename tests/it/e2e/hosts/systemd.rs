//! Tests the agent as a unit of a real systemd. The agent is sandboxed, but the commands and
//! services that it runs are not.

mod proxy;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::time::Duration;

use serde_json::Value;

use crate::e2e::hosts::{CONVERGENCE_LIMIT, Site, names, wait_for_agreement};
use crate::support::container::Container;
use crate::support::run::Run;
use crate::support::wait::wait_until;

fn exec(site: &Site, script: &str) -> Run {
    site.sandbox.raptor(["-o", "json", "exec", "--", "sh", "-c", script]).run()
}

fn property(host: &Container, unit: &str, name: &str) -> String {
    host.sh(&format!("systemctl show --property={name} --value {unit}")).trim().to_owned()
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn systemd_sandboxes_the_agent_but_not_the_commands_of_users() {
    let site = Site::new();
    let host = Container::start_systemd("box", &site.network, &site.key);
    site.slave(&["--server-type", "headless", &site.destination(&host)]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(1)), ["box"]);
    assert_eq!(property(&host, "raptor.service", "ActiveState"), "active");
    assert_eq!(property(&host, "raptor.service", "ProtectSystem"), "strict");
    let pid = property(&host, "raptor.service", "MainPID");
    let status = host.sh(&format!("cat /proc/{pid}/status"));
    assert!(status.contains("NoNewPrivs:\t1") && status.contains("Seccomp:\t2"), "{status}");
    host.sh(&format!("! nsenter -t {pid} -m touch /etc/confined 2>/dev/null"));

    let verified = host.try_input(&["systemd-analyze", "verify", "raptor.service"], b"");
    let output = String::from_utf8_lossy(&verified.stderr).into_owned();
    assert!(!output.contains("raptor.service"), "{output}");
    let rating = host.sh("systemd-analyze security --no-pager raptor.service | tail -1");
    let exposure = rating.split_whitespace().find_map(|word| word.parse::<f64>().ok()).unwrap();
    assert!(exposure < 2.0, "{rating}");

    // Commands that run through the agent are not restricted by its sandbox.
    let run = exec(
        &site,
        "touch /etc/made && chmod u+s /etc/made && unshare --mount true && \
         grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status && umask && ls -d /tmp/raptor-probe",
    );
    run.status(3).stdout_contains("No such file");
    host.sh("mkdir /tmp/raptor-probe; test -u /etc/made");
    let run = exec(
        &site,
        "grep -E '^(NoNewPrivs|Seccomp):' /proc/self/status; ls -d /tmp/raptor-probe; umask",
    );
    for part in ["NoNewPrivs:\\t0", "Seccomp:\\t0", "/tmp/raptor-probe", "0022"] {
        assert!(run.stdout.contains(part), "{part} in {run:?}");
    }
    let run = exec(&site, "kill -9 $$").status(3);
    assert!(run.stdout.contains("\"exit_status\":137"), "{run:?}");
    site.sandbox
        .raptor(["exec", "--", "no-such-program"])
        .run()
        .status(3)
        .stderr_contains("no-such-program: ");
    let literal = r"a\b %h $HOME ${X} $$";
    site.sandbox.raptor(["exec", "--", "echo", literal]).success().stdout_contains(literal);
    let journal = host.sh("journalctl --no-pager --quiet");
    assert!(!journal.contains("no-such-secret") && !journal.contains("raptor-probe"), "{journal}");
    site.sandbox.raptor(["agent", "logs", "box"]).success().stdout_contains("the agent is running");
    assert_eq!(host.sh("raptor agent logs -n 1").lines().count(), 1);

    check_service_files_are_not_sandboxed(&site, &host);
    check_users_of_processes(&site, &host);
}

/// An app whose process leaves files of another user in its volume and in its working directory.
const SHOP: &str = "services:
  web:
    provider:
      type: process
      options:
        command: [sh, -c, 'install -d -o 77 -m 700 own/a own db/a && echo x >db/a/b; exec sleep 1000']
    user: root
    healthcheck: {test: [CMD, test, -f, db/a/b], interval: 200ms, retries: 50}
    volumes: ['./data:data', './site:site:ro', 'db:db', '/home/ann/photos:photos', '/home/ann/new:new']
    secrets: [{source: key, uid: '70', gid: '71', mode: 0440}]
volumes: {db: {}}
secrets: {key: {file: key}}
";

fn check_service_files_are_not_sandboxed(site: &Site, host: &Container) {
    let directory = site.sandbox.path().join("shop");
    let write = |name: &str, text: &str| {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        // This fails only if the test does not run as root, and then the file already has an
        // unprivileged owner.
        let _ = chown(&path, Some(1234), None);
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
    };
    for (name, text) in [("compose.yaml", SHOP), ("key", "k"), ("data/a", "1"), ("site/a", "1")] {
        write(name, text);
    }
    let owner = directory.join("key").metadata().unwrap().uid();
    host.sh("mkdir -p /home/ann/photos && echo cat >/home/ann/photos/a && chown -R 77 /home/ann");
    let file = directory.join("compose.yaml");
    let deploy = || site.sandbox.raptor(["deploy", "--allow-file-merge"]).arg(&file).success();
    let in_task = |script: &str| {
        host.sh(&format!("cd /var/lib/raptor/services/tasks/shop.web.*/work && {script}"))
    };
    deploy();
    assert_eq!(
        in_task("stat -L -c %u:%a data/a site/a new ../../../memory/secrets.*/* && cat photos/a"),
        format!("{owner}:640\n{owner}:640\n0:755\n70:440\ncat\n")
    );

    in_task("chown -R 77 data/ && chmod 700 data/");
    write("data/a", "2");
    deploy();
    assert_eq!(in_task("stat -c %u data/a && cat data/a"), "77\n2");

    let volumes = site.sandbox.raptor(["-o", "json", "volume", "ls"]).success().stdout_json();
    let measured =
        volumes.as_array().unwrap().iter().filter(|volume| volume["size_bytes"].is_u64());
    assert_eq!(measured.count(), 4, "{volumes}");
    site.sandbox.raptor(["service", "rm", "shop", "--volumes", "--yes"]).success();
    site.sandbox.raptor(["volume", "rm", "shop.project", "--yes"]).success();
    wait_until(Duration::from_secs(20), "all files of the app are gone", || {
        let left = host
            .sh("cd /var/lib/raptor && find volumes services/files services/tasks -name '*shop*'");
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
}

/// An app in which the test replaces `USER` with a `user:` line. `web` is ready when it listens,
/// and `tool` has a health check command.
const USERS: &str = "services:
  web:
    provider: {type: process, options: {command: 'sh run.sh $$PORT', files: [run.sh]}}
    USER
    ports: ['8080:8000']
    volumes: ['db:db']
    secrets: [key]
  tool:
    provider: {type: process, options: {command: sleep 1000}}
    user: ann
    healthcheck: {test: [CMD-SHELL, 'test $$(id -un) = ann'], interval: 200ms}
    volumes: ['./data:data']
volumes: {db: {}}
secrets: {key: {file: key}}
";

const RUN: &str = r#"set -e
id -un >>db/log; cat "$CREDENTIALS_DIRECTORY"/key >"$HOME/key"; echo started >/dev/stdout
exec perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(Listen => 9, LocalPort => shift);
    1 while $s->accept' "$1"
"#;

/// Checks that `top` can measure all tasks, although the sandbox restricts `/proc` and `/sys`, and
/// the tasks of [`USERS`] run as other users than the agent.
fn check_usage_is_readable(host: &Container) {
    let usage: Value = serde_json::from_str(&host.sh("raptor top -o json")).unwrap();
    let tasks = usage["tasks"].as_array().unwrap();
    assert_eq!(tasks.len(), 2, "{usage}");

    for row in tasks.iter().chain([&usage["members"][0]]) {
        assert!(row["cpu_percent"].is_f64() && row["memory_bytes"].as_u64() > Some(0), "{usage}");
    }
    assert!(usage["members"][0]["network_sent_bytes_per_s"].is_u64(), "{usage}");
}

fn check_users_of_processes(site: &Site, host: &Container) {
    host.input(&["sh", "-c", "mkdir -p /users/data && cat >/users/run.sh"], RUN.as_bytes());
    host.sh("useradd -M -G video ann; cd /users; chown ann data; echo k >key; chmod 600 key");
    host.sh("chown ann /users/run.sh; chmod 700 /users/run.sh");
    for user in ["user: root", ""] {
        let file = USERS.replace("USER", user);
        host.input(&["sh", "-c", "cat >/users/compose.yaml"], file.as_bytes());
        host.sh("raptor deploy --yes /users/compose.yaml");
    }
    // Adding the host again sets the mode of raptor's home directory, which must not lock the tasks
    // out.
    site.slave(&["--server-type", "headless", &site.destination(host)]).success();
    let run = |service: &str, script: &str| {
        host.sh(&format!("raptor service exec users/{service} -- sh -c '{script}'"))
    };
    let script = "cat db/log key; grep CapPrm /proc/self/status; id -G";
    let account = host.sh("grep ^raptor-task- /etc/passwd");
    let [name, _, id, ..] = account.split(':').collect::<Vec<_>>()[..] else { panic!("{account}") };
    let seen = run("web", script);
    assert!(
        seen.starts_with(&format!("root\n{name}\nk\nCapPrm:\t0000000000000000\n{id} ")),
        "{seen}"
    );
    assert_eq!(run("tool", "touch data/made && id -Gn"), "ann video\n");
    let key = host.sh("echo /var/lib/raptor/services/memory/secrets.users.web.*/*");
    let closed = format!(
        "cd /var/lib/raptor; for it in . steps agent/agent.sock agent/identity.key volumes/users_db {}; do
         if test -r $it; then echo $it; fi; done",
        key.trim()
    );
    assert_eq!(run("tool", &closed), "");
    host.sh("! setpriv --reuid 77 --regid 77 --clear-groups test -x /var/lib/raptor");

    check_usage_is_readable(host);

    // A new supervisor adopts the process of the old supervisor.
    let find_process = &format!("pgrep -u {id} perl");
    let before = host.sh(find_process);
    let supervisor = "pgrep -f 'task supervis[e].*users.web'";
    let old = host.sh(supervisor);
    host.sh(&format!("kill -9 {old}"));
    wait_until(CONVERGENCE_LIMIT, "a new supervisor", || {
        let new = host.sh(&format!("{supervisor} || true"));
        if new.is_empty() || new == old { Err(new) } else { Ok(()) }
    });
    host.sh("raptor deploy --yes /users/compose.yaml");
    assert_eq!(host.sh(find_process), before);
    host.input(
        &["sh", "-c", "cat >/users/compose.yaml"],
        USERS.replace("USER", "user: ann").as_bytes(),
    );
    let refused = host.sh("! raptor deploy --yes /users/compose.yaml 2>&1");
    assert!(refused.contains(&format!("ann cannot enter a volume of the user {id}")), "{refused}");
    host.sh("raptor service rm users --volumes --yes");
    assert_eq!(host.sh(&format!("{find_process} || true")), "");
    wait_until(CONVERGENCE_LIMIT, "all files of the app are gone", || {
        let left = host.sh("cd /var/lib/raptor/services && find tasks /run/raptor -name '*users*'");
        if left.is_empty() { Ok(()) } else { Err(left) }
    });
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn exec_timeout_terminates_the_command_and_ssh_opens_a_terminal() {
    let site = Site::new();
    let host = Container::start_systemd("box", &site.network, &site.key);
    site.slave(&[&site.destination(&host)]).success();
    site.sandbox.wait_for_alive(1);
    let slow = ["exec", "--timeout", "2s", "--", "sh", "-c", "sleep 4711 & sleep 4711"];
    site.sandbox.raptor(slow).run().status(3).stderr_contains("did not finish within 2s");
    wait_until(Duration::from_secs(20), "the program ends", || {
        let left = host.sh("pgrep -f 'sleep 4711' || true");
        if left.is_empty() { Ok(()) } else { Err(left) }
    });

    // A terminal goes through the agent and does not need the host's sshd.
    host.sh("grep -q '\"ssh_port\": 22' /var/lib/raptor/agent/agent.json
         sed -i 's/\"ssh_port\": 22/\"ssh_port\": null/' /var/lib/raptor/agent/agent.json
         systemctl restart raptor.service");
    wait_for_agreement(&[&host], 1);
    let line = "raptor ssh box -- 'tty; echo term=$TERM; stty size'";
    let shell = host.input(&["script", "--quiet", "--command", line, "/dev/null"], b"");
    assert!(shell.contains("/dev/pts/") && shell.contains("term="), "{shell}");

    // `cp` can write to a directory that is read-only in the agent's sandbox.
    host.sh("raptor cp /etc/passwd box:/usr/local/copied && cmp /etc/passwd /usr/local/copied");

    // After it is killed, the agent restarts by itself and still knows all members.
    let before = property(&host, "raptor.service", "MainPID");
    host.sh(&format!("kill -9 {before}"));
    wait_until(CONVERGENCE_LIMIT, "a new agent", || {
        let pid = property(&host, "raptor.service", "MainPID");
        if pid != "0" && pid != before { Ok(()) } else { Err(pid) }
    });
    wait_for_agreement(&[&host], 1);
    let journal = host.sh("journalctl --no-pager --quiet --unit raptor.service");
    assert!(!journal.contains("ERROR") && !journal.contains("panicked"), "{journal}");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn agent_runs_where_systemd_cannot_sandbox_it() {
    let site = Site::new();
    let host = Container::start_systemd("ct101", &site.network, &site.key);
    // Make every start fail with status 226/NAMESPACE, as in a container without nesting.
    host.sh(
        "mkdir -p /etc/systemd/system/raptor.service.d
         printf '[Service]\\nBindPaths=/not/there\\n' >/etc/systemd/system/raptor.service.d/x.conf",
    );
    let run = site.slave(&[&site.destination(&host)]).success();
    run.stderr_contains("systemd cannot fully sandbox the agent here (226/NAMESPACE)");
    site.sandbox.wait_for_alive(1);
    site.sandbox.raptor(["status"]).run().stdout_contains("confined  partly");
    site.sandbox
        .raptor(["exec", "--", "sh", "-c", "echo $HOME"])
        .success()
        .stdout_contains("/root");

    // The agent starts again after a change to the member, and uninstalling it leaves no failed
    // unit.
    site.slave(&["--label", "rack=1", &site.destination(&host)]).success();
    site.sandbox.wait_for_alive(1);
    site.sandbox.raptor(["destroy", "--all", "--yes"]).success();
    assert_eq!(crate::e2e::hosts::traces(&host), "");
    assert_eq!(host.sh("systemctl --failed --no-legend --plain"), "");
    assert_eq!(host.sh("ls /etc/systemd/system/raptor.service.d"), "x.conf\n");
}
