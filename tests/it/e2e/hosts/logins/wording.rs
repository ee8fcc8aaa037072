//! Tests the failures that `ssh` and `sudo` report only in words, with the real programs of the
//! test hosts. Each kind of host has other versions of them.

use crate::e2e::hosts::Site;
use crate::e2e::hosts::logins::set_sshd;
use crate::support::container::{Container, Sudo};
use crate::support::docker::image_with;

/// Installs both implementations of sudo, and `script`, with which raptor provides a terminal.
const BOTH_SUDOS: &str =
    "RUN apt-get -qq update && apt-get -qq install -y --no-install-recommends sudo-rs bsdutils\n";

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failures_of_sudo_and_sudo_rs_are_told_apart() {
    let image = image_with(BOTH_SUDOS);
    for sudo in ["$(dpkg-divert --truename /usr/bin/sudo)", "/usr/lib/cargo/bin/sudo"] {
        let site = Site::new();
        let host = Container::start_from(&image, "host", &site.network, &site.key, &[]);
        host.sh(&format!("ln -s {sudo} /usr/local/bin/sudo"));
        host.add_user("ann", Sudo::Password("right"));
        host.add_user("bob", Sudo::Refused);
        host.input(&["chpasswd"], b"bob:right\n");
        let check = |user: &str, password: &str, message: &str| {
            let login = format!("{user}@{}", host.address(&site.network));
            let slave = site.slave(&["--no-join", "--ask-sudo-pass", &login]);
            let run = slave.stdin(format!("{password}\n")).run();
            assert!(run.stderr.contains(message), "{sudo}: {run:?}");
        };

        check("ann", "wrong", "sudo rejected the password");
        check("bob", "right", "sudo does not allow the SSH user to become root");
        host.sh("echo 'Defaults passwd_tries=1' >/etc/sudoers.d/test");
        check("ann", "wrong", "sudo rejected the password");
        host.sh("echo 'Defaults requiretty' >/etc/sudoers.d/test");
        check("ann", "wrong", "sudo rejected the password");
        check("ann", "right", "done");
        host.sh("chmod u-s /usr/local/bin/sudo");
        check("ann", "right", "sudo failed");
    }
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn failures_of_the_ssh_client_on_a_member_are_told_apart() {
    let site = Site::new();
    let member = site.host("member");
    let target = site.host("target");
    site.slave(&[&site.destination(&member)]).success();
    member.copy(&site.key.secret, "/root/open");
    member.sh("cd /root; install -m 0600 open key
               ssh-keygen -q -t ed25519 -N '' -f stranger
               ssh-keygen -q -t ed25519 -N 'correct horse' -f locked");
    let root = site.destination(&target);
    let check = |arguments: &str, message: &str| {
        let output = member.sh(&format!("cd; raptor --yes slave {arguments} 2>&1 </dev/null || :"));
        assert!(output.contains(message), "{arguments}: {output}");
        // The hosts' sshd has no post-quantum key exchange, of which newer clients warn.
        assert!(!output.contains("quantum"), "{arguments}: {output}");
    };

    check(&format!("-i key {root}:1"), "the connection was refused");
    check(&format!("-i stranger {root}"), "the login was refused; the host accepts: publickey");
    check(&format!("-i open {root}"), "other users can read it");
    check(&format!("-i locked {root}"), "needs a passphrase");
    check(&format!("-i key --via {root}:1 {root}"), &format!("the jump host {root}:1 failed"));
    set_sshd(&target, "AllowTcpForwarding no\\nMaxSessions 0");
    check(&format!("-i key --via {root} {root}"), "does not forward connections");
    check(&format!("-i key {root}"), "allows no session");
    set_sshd(&target, "MaxAuthTries 0");
    check(&format!("-i stranger {root}"), "too many keys");
    // The connection breaks after the key exchange.
    set_sshd(&target, "ForceCommand kill -KILL $PPID");
    check(&format!("-i key {root}"), "the connection was lost");
}
