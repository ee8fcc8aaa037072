//! Tests with a real sshd on loopback: the test server itself, and backups over SFTP.

use crate::support::run::Invocation;
use crate::support::sandbox::Sandbox;
use crate::support::sshd::Sshd;

/// Prepares a plain `ssh` command that connects to `sshd` without prompting.
fn ssh(sandbox: &Sandbox, sshd: &Sshd) -> Invocation {
    let known_hosts = format!("UserKnownHostsFile={}", sandbox.path().join("known").display());
    sandbox
        .program("ssh")
        .args(["-F", "none", "-o", "BatchMode=yes", "-o", "StrictHostKeyChecking=accept-new"])
        .args(["-o", &known_hosts, "-o", "IdentitiesOnly=yes", "-i"])
        .arg(sshd.identity_file())
        .args(["-p", &sshd.address.port().to_string()])
        .arg(format!("{}@{}", sshd.user, sshd.address.ip()))
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn test_ssh_server_can_refuse_logins_and_change_its_host_key() {
    let sandbox = Sandbox::new();
    let mut sshd = Sshd::start();
    ssh(&sandbox, &sshd).arg("echo in").success().stdout_is("in\n");
    sshd.change_host_key();
    ssh(&sandbox, &sshd)
        .arg("true")
        .run()
        .status(255)
        .stderr_contains("REMOTE HOST IDENTIFICATION HAS CHANGED");
    std::fs::remove_file(sandbox.path().join("known")).unwrap();
    sshd.forget_client_key();
    ssh(&sandbox, &sshd).arg("true").run().status(255).stderr_contains("Permission denied");
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn backups_are_written_and_read_over_sftp() {
    let sandbox = Sandbox::new();
    let sshd = Sshd::start_with(&["Subsystem sftp internal-sftp"]);
    sandbox.spawn(1);
    let directory = sandbox.path().join("far/away");
    let user = &sshd.user;
    let address = sshd.address;
    let target = format!("sftp://{user}@{address}{}", directory.display());
    let key = format!("\"{}\"", sshd.identity_file().display());
    sandbox.raptor(["config", "set", "ssh.identity_file", &key]).success();
    for _ in 0..3 {
        let made = sandbox.raptor(["backup", &target, "--keep", "2"]).success();
        made.stdout_contains(" bytes, configuration verified\n");
    }
    let names = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    assert_eq!(names.len(), 3, "expected two backups and their list: {names:?}");
    // raptor can read the backup over SFTP. It refuses the restore only because the cluster is
    // still running.
    let restore = sandbox.raptor(["restore", &target, "--identity"]).arg(sshd.identity_file());
    restore
        .run()
        .status(1)
        .stderr_contains("error: cluster default is running: 1 of 1 members are reachable");
    sshd.forget_client_key();
    let refused = sandbox.raptor(["backup", &target]).run().status(1);
    refused.stderr_contains("Permission denied");
}
