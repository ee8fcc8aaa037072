//! Tests `raptor slave` with real-world logins: shell startup files that print text, hardened sshd
//! and sudo settings, and a jump host that limits connections. If a login cannot work, raptor must
//! suggest a fix.

mod wording;

use std::io::Write as _;
use std::process::Command;

use crate::e2e::hosts::{Site, WORK_LIMIT, assert_sound, names, wait_for_agreement};
use crate::support::container::{Container, Sudo};
use crate::support::run::Run;
use crate::support::wait::wait_until;

/// Sets sshd options and reloads them.
pub(super) fn set_sshd(host: &Container, lines: &str) {
    host.sh(&format!("printf '{lines}\\n' >/etc/ssh/sshd_config.d/00-test.conf"));
    host.reload_sshd();
}

/// Runs raptor on a terminal, and types each reply once its question has appeared. Checks that the
/// sudo password `open sesame` is never shown.
pub(super) fn converse(site: &Site, arguments: &str, replies: &[(&str, &str)]) -> Run {
    let line = format!("{} {arguments}", env!("CARGO_BIN_EXE_raptor"));
    let terminal = site.sandbox.program("script").args(["-qec", &line, "/dev/null"]);
    let (mut running, mut keys) = terminal.start_for_typing();
    for (question, reply) in replies {
        let is_asked = wait_until(WORK_LIMIT, question, || {
            let is_running = running.is_running();
            let is_asked = running.printed(question);
            if is_asked || !is_running { Ok(is_asked) } else { Err("not yet") }
        });
        assert!(is_asked, "{question}: {:?}", running.finish(WORK_LIMIT));
        keys.write_all(reply.as_bytes()).unwrap();
    }

    let run = running.finish(WORK_LIMIT);
    assert!(!run.stdout.contains("sesame"), "{run:?}");
    run
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn hosts_with_unusual_ssh_and_sudo_settings_can_be_added() {
    let site = Site::new();
    let [jump, loud, single, narrow] =
        ["jump", "loud", "single", "narrow"].map(|name| site.host(name));
    set_sshd(&jump, "MaxStartups 2:60:4");
    // Debian's bash reads this file even for non-interactive commands, and root's copy does not
    // check for an interactive shell.
    loud.sh("cat >/root/.bashrc <<'END'
seq 3000; echo hello >&2; umask 077; read -r -p 'press enter' line; printf 'no line end'
END");
    set_sshd(&single, "MaxSessions 1");
    narrow.add_user("rocky", Sudo::Free);
    // Combine the sudo settings of older and newer Red Hat releases.
    narrow.sh("cat >/etc/sudoers.d/hard <<'END'
Defaults secure_path=\"/sbin:/bin:/usr/sbin:/usr/bin\"
Defaults requiretty
END");
    let rocky = format!("rocky@{}", narrow.address(&site.network));
    let jumps = format!("{0},{0}", site.destination(&jump));
    let loud_destination = site.destination(&loud);
    let single_destination = site.destination(&single);
    // Each host either creates the cluster or joins it, so that both cases are tested.
    site.slave(&["--via", &jumps, &rocky, &loud_destination, &single_destination]).success();
    assert_eq!(names(&site.sandbox.wait_for_alive(3)), ["loud", "narrow", "single"]);
    wait_for_agreement(&[&loud, &single, &narrow], 3);
    for login in [&rocky, &loud_destination, &single_destination] {
        let connect = format!("{login} -i {}", site.key.secret.display());
        let run = site.sandbox.raptor(["--connect", &connect, "-o", "json", "members"]).success();
        assert_eq!(run.stdout_json().as_array().unwrap().len(), 3);
    }
    // Users other than root can run raptor too.
    loud.sh("su nobody -s /bin/sh -c 'raptor version'");
    assert_sound(&[&loud, &single, &narrow]);

    narrow.sh("rm -rf /usr/local/lib/raptor");
    let connect = format!("{rocky} -i {}", site.key.secret.display());
    let run = site.sandbox.raptor(["--connect", &connect, "members"]).run().status(1);
    run.stderr_contains("raptor is not installed there");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn unusable_ssh_login_is_reported_with_a_fix() {
    let site = Site::new();
    let host = site.host("host");
    host.add_user("ann", Sudo::Password("open sesame"));
    host.add_user("bob", Sudo::Refused);
    host.input(&["chpasswd"], b"bob:open sesame\n");
    let address = host.address(&site.network);
    let ann = format!("ann@{address}");
    let bob = format!("bob@{address}");
    let root = site.destination(&host);
    site.slave(&[&ann])
        .run()
        .status(1)
        .stderr_contains("checking: sudo needs a password")
        .stderr_contains("hint: add --ask-sudo-pass");
    site.slave(&["--ask-sudo-pass", &bob])
        .stdin("open sesame\n")
        .run()
        .status(1)
        .stderr_contains("sudo does not allow the SSH user to become root: ")
        .stderr_contains("hint: log in as root, or allow");
    host.sh("chage -d 0 root");
    site.slave(&[&root])
        .run()
        .status(1)
        .stderr_contains("checking: the user's password on the host has expired")
        .stderr_contains(&format!("`ssh -t {root}`"));
    host.sh("chage -d -1 root; usermod -s /bin/false root");
    site.slave(&[&root]).run().status(1).stderr_contains("the SSH user cannot run commands");
    host.sh("usermod -s /bin/bash root; echo 'echo go away; exit 7' >/root/.bashrc");
    site.slave(&[&root]).run().status(1).stderr_contains("status 7, and printed: go away");
    assert_eq!(crate::e2e::hosts::traces(&host), "");
    set_sshd(&host, "AllowTcpForwarding no");
    site.slave(&["--via", &ann, &root])
        .run()
        .status(1)
        .stderr_contains(&format!("{ann} does not forward connections"));
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ssh_command_goes_through_the_agent_when_sshd_refuses_the_login() {
    let site = Site::new();
    // The CLI reaches the cluster through the other member.
    let host = site.host("web");
    let other = site.host("other");
    site.slave(&[&site.destination(&host), &site.destination(&other)]).success();
    site.sandbox.wait_for_alive(2);
    let run = |command: &str| site.sandbox.raptor(["ssh", "web", "--", command]).run();
    let instead = "ssh cannot log in to web; its agent opens the session instead\n";
    // A command can exit with 255, as ssh does when it fails. raptor must not run the command a
    // second time.
    let failed = run("echo x >>/tmp/runs; exit 255").status(255);
    assert!(!failed.stderr.contains(instead), "{failed:?}");
    assert_eq!(host.sh("cat /tmp/runs"), "x\n");
    for lines in ["PermitRootLogin no", "AuthorizedKeysFile none\\nPasswordAuthentication no"] {
        set_sshd(&host, lines);
        let run = run("hostname; id -un; exit 7").status(7);
        run.stdout_is("web\nroot\n").stderr_contains(instead);
    }
    let line = format!("{} ssh web -- tty", env!("CARGO_BIN_EXE_raptor"));
    let terminal = site.sandbox.program("script").args(["-qec", &line, "/dev/null"]);
    terminal.success().stdout_contains("/dev/pts/");
    assert_sound(&[&host]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn ssh_key_passphrase_is_asked_for_only_once() {
    let site = Site::new();
    let one = site.host("one");
    let two = site.host("two");
    let hosts = [site.destination(&one), site.destination(&two)];
    let lock = ["-q", "-p", "-P", "", "-N", "correct horse", "-f"];
    assert!(
        Command::new("ssh-keygen").args(lock).arg(&site.key.secret).status().unwrap().success()
    );
    // There is no terminal for a password prompt.
    let key = site.key.secret.display();
    let alone = site.slave(&[&hosts[0], &hosts[1]]).run().status(1);
    alone.stderr_contains(&format!("hint: unlock the key with `ssh-add {key}`"));
    let line = format!("{} slave -i {key} {}", env!("CARGO_BIN_EXE_raptor"), hosts.join(" "));
    let terminal = site.sandbox.program("script").args(["-qec", &line, "/dev/null"]);
    let (mut running, mut keys) = terminal.start_for_typing();
    wait_until(WORK_LIMIT, "the question", || {
        if running.printed("passphrase: ") { Ok(()) } else { Err("not yet") }
    });
    keys.write_all(b"correct horse\n").unwrap();
    let run = running.finish(WORK_LIMIT).status(0);
    assert_eq!(run.stdout.matches("passphrase: ").count(), 1, "{run:?}");
    assert!(!run.stdout.contains("horse"), "{run:?}");
    assert_sound(&[&one, &two]);
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn sudo_password_is_asked_for_until_the_login_has_agent_access() {
    let site = Site::new();
    let host = site.host("host");
    host.add_user("bob", Sudo::Password("open sesame"));
    let bob = format!("bob@{}", host.address(&site.network));
    let converse = |arguments: &str, replies: &[(&str, &str)]| converse(&site, arguments, replies);
    let prompt = format!("sudo password for {bob}: ");
    let password = (prompt.as_str(), "open sesame\r");

    let slave = format!("slave -i {} {bob}", site.key.secret.display());
    let replies =
        [(prompt.as_str(), "typo\r"), ("try again", "open sesame\r"), ("permanent access?", "n\r")];
    converse(&slave, &replies).success().stdout_contains("equals root");
    site.sandbox.raptor(["members"]).run().status(1);
    converse("slave host", &[(&prompt, "\u{3}")]).status(130);
    converse("members", &[password]).success();

    converse("slave host", &[password, ("permanent access?", "y\r")]).success();
    site.sandbox.raptor(["members"]).success();
    site.sandbox.raptor(["members", "--ask-sudo-pass"]).stdin("of another host\n").success();
    assert!(!site.sandbox.raptor(["doctor"]).run().stdout.contains("cannot log in"));
    host.sh("! su bob -c 'sudo -n id'");

    converse("destroy --all --yes", &[(&prompt, "\u{3}")]).status(130);
    site.sandbox.raptor(["members"]).success();
    converse("destroy --all --yes", &[password]).success();
    host.sh("test ! -e /etc/sudoers.d/zz-raptor");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn slow_login_and_slow_shell_get_the_whole_login_timeout() {
    let site = Site::new();
    let host = site.host("host");
    site.slave(&[&site.destination(&host)]).success();
    host.sh("sed -i '1i account optional pam_exec.so /bin/sleep 21' /etc/pam.d/sshd; echo 'sleep 11' >/root/.bashrc");

    site.sandbox.raptor(["members"]).limit(WORK_LIMIT).success();

    site.sandbox.raptor(["config", "set", "ssh.connect_timeout_ms", "3s"]).success();
    let run = site.sandbox.raptor(["members"]).run().status(1);
    run.stderr_contains("within 3 s")
        .stderr_contains("UseDNS")
        .stderr_contains("ssh.connect_timeout_ms");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn slave_explains_cloud_logins_and_cloned_host_keys() {
    let site = Site::new();
    let [original, clone] = ["original", "clone"].map(|name| site.host(name));
    let keys = original.try_input(&["sh", "-c", "tar -c /etc/ssh/ssh_host_*"], b"").stdout;
    clone.input(&["tar", "-x", "-C", "/"], &keys);
    clone.add_user("admin", Sudo::Free);
    set_sshd(
        &clone,
        "Match User root\\nForceCommand echo Please login as the user \"admin\" rather than root.; exit 142",
    );
    site.slave(&[&site.destination(&original)]).success();

    let admin = format!("admin@{}", clone.address(&site.network));
    site.slave(&[&site.destination(&clone)])
        .run()
        .status(1)
        .stderr_contains(&format!("`raptor slave {admin}`"));
    site.slave(&[&admin]).success().stderr_contains("clone has the same SSH host key as original");
}
