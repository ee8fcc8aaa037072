//! How connections are made, refused, broken and closed.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command as Process, Stdio};

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{Command, Host};
use crate::ssh::keys::SecretFile;
use crate::ssh::known_hosts::KnownHosts;
use crate::ssh::openssh::OpenSshHost;
use crate::ssh::target::SshTarget;
use crate::ssh::testing::{Sshd, eventually, free_port, make_key};

async fn connect_error(target: SshTarget) -> HostError {
    match OpenSshHost::connect(target).await {
        Ok(_) => panic!("the connection succeeded"),
        Err(error) => error,
    }
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn a_first_connection_records_the_host_key() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    assert_eq!(host.name(), "box");
    assert_eq!(host.host_keys().await, [sshd.host_key()]);
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn host_key_is_recorded_under_its_alias() {
    let sshd = Sshd::start();
    let mut target = sshd.target();
    target.host_key_alias = Some("web-1".to_owned());
    let host = OpenSshHost::connect(target).await.unwrap();
    assert_eq!(host.host_keys().await, [sshd.host_key()]);
    assert_eq!(KnownHosts::new(sshd.path("known_hosts")).keys("web-1").unwrap().len(), 1);
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn changed_host_key_is_rejected_with_file_and_line() {
    let sshd = Sshd::start();
    let other = Sshd::start();
    let known = KnownHosts::new(sshd.path("known_hosts"));
    known.set("elsewhere", &[other.host_key()]).unwrap();
    known.set(&sshd.key_name(), &[other.host_key()]).unwrap();
    let error = connect_error(sshd.target()).await;
    assert_eq!(error.to_string(), "box: connecting failed");
    let path = sshd.path("known_hosts");
    assert_eq!(
        error.cause.to_string(),
        format!("the host key has changed: {} line 2 has another ED25519 key", path.display())
    );
    assert!(error.hint().contains(&format!("remove line 2 of {}", path.display())));
    assert_eq!(sshd.ssh_processes(), Vec::<String>::new());
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn only_given_host_keys_are_accepted() {
    let sshd = Sshd::start();
    let other = Sshd::start();
    let mut target = sshd.target();
    target.host_keys = vec![sshd.host_key()];
    OpenSshHost::connect(target.clone()).await.unwrap();
    target.host_keys = vec![other.host_key()];
    assert!(matches!(connect_error(target).await.cause, SshCause::HostKeyNotRecorded));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn refused_login_lists_the_accepted_login_methods() {
    let sshd = Sshd::start();
    make_key(&sshd.path("stranger"));
    let mut target = sshd.target();
    target.identity_file = Some(sshd.path("stranger"));
    let error = connect_error(target).await;
    assert_eq!(error.cause.to_string(), "the login was refused; the host accepts: publickey");
    assert!(error.hint().contains("authorized_keys"));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn key_in_memory_logs_in_when_the_identity_file_is_refused() {
    let sshd = Sshd::start();
    make_key(&sshd.path("stranger"));
    let mut target = sshd.target();
    target.identity_file = Some(sshd.path("stranger"));
    let text = std::fs::read_to_string(sshd.path("client")).unwrap();
    target.secret_key = Some(std::sync::Arc::new(SecretFile::new(&text).unwrap()));
    let host = OpenSshHost::connect(target).await.unwrap();
    let output = host.run(Command::new(["echo", "in"])).await.unwrap();
    assert_eq!(output.stdout, b"in\n");
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn refused_connection_and_unknown_host_have_separate_errors() {
    let sshd = Sshd::start();
    let mut target = sshd.target();
    target.destination.port = Some(free_port());
    let error = connect_error(target.clone()).await;
    assert!(matches!(error.cause, SshCause::Refused { .. }), "{:?}", error.cause);
    target.destination.host = "no-such-host.invalid".to_owned();
    let error = connect_error(target).await;
    assert_eq!(error.cause.to_string(), "cannot resolve the host name no-such-host.invalid");
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn invalid_ssh_option_is_reported_as_a_client_error() {
    let sshd = Sshd::start();
    let mut target = sshd.target();
    target.options = vec!["Nonsense=1".to_owned()];
    assert!(matches!(connect_error(target).await.cause, SshCause::Client { .. }));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn host_behind_a_jump_host_is_reached_and_has_its_own_errors() {
    let hop = Sshd::start();
    let behind = Sshd::start();
    let mut target = behind.target();
    std::fs::copy(hop.path("client"), behind.path("hop")).unwrap();
    let key = hop.path("client");
    let known = behind.path("known_to_hop");
    let configuration =
        format!("IdentityFile {}\nUserKnownHostsFile {}\n", key.display(), known.display());
    std::fs::write(behind.path("ssh_config"), configuration).unwrap();
    target.via = vec![hop.target().destination];
    let host = OpenSshHost::connect(target.clone()).await.unwrap();
    let output = host.run(Command::new(["echo", "through"])).await.unwrap();
    assert_eq!(output.stdout, b"through\n");
    drop(host);
    eventually("the inner ssh ends", || behind.ssh_processes().is_empty());

    let mut beyond = target.clone();
    beyond.destination.port = Some(free_port());
    let error = connect_error(beyond).await;
    assert!(matches!(error.cause, SshCause::Refused { .. }), "{:?}", error.cause);

    target.via[0].port = Some(free_port());
    let error = connect_error(target).await;
    let SshCause::JumpHost { jump, cause } = &error.cause else { panic!("{:?}", error.cause) };
    assert!(jump.contains("127.0.0.1") && matches!(**cause, SshCause::Refused { .. }));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn new_host_key_of_a_jump_host_in_ssh_config_is_recorded() {
    let hop = Sshd::start();
    let behind = Sshd::start();
    let mut target = behind.target();
    let port = target.destination.port.take().unwrap();
    target.destination.host = "behind".to_owned();
    let key = hop.path("client");
    let known = behind.path("known_to_hop");
    let configuration = format!(
        "IdentityFile {}\nUserKnownHostsFile {}\nHost behind\n  HostName 127.0.0.1\n  Port {port}\n  \
         ProxyJump {}\n",
        key.display(),
        known.display(),
        hop.target().destination
    );
    std::fs::write(behind.path("ssh_config"), configuration).unwrap();
    let host = OpenSshHost::connect(target).await.unwrap();
    let output = host.run(Command::new(["echo", "through"])).await.unwrap();
    assert_eq!(output.stdout, b"through\n");
    let recorded = KnownHosts::new(behind.path("known_hosts"));
    assert_eq!(recorded.keys(&hop.key_name()).unwrap(), [hop.host_key()]);
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn dropping_the_host_ends_its_ssh_process() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    assert_eq!(sshd.ssh_processes().len(), 1);
    drop(host);
    assert_eq!(sshd.ssh_processes(), Vec::<String>::new());
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn lost_ssh_connection_is_reported_at_once() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    let cut = async {
        let marker = sshd.path("running");
        while !marker.exists() {
            tokio::task::yield_now().await;
        }
        sshd.cut_connections();
    };
    let script = format!("touch {}; sleep 600", sshd.path("running").display());
    let (result, ()) = tokio::join!(host.run(Command::new(["sh", "-c", &script])), cut);
    assert!(matches!(result.unwrap_err().cause, SshCause::Disconnected { .. }));
    let error = host.run(Command::new(["true"])).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::Disconnected { .. }), "{:?}", error.cause);
}

/// Connects to the server that `target` describes, and blocks until standard input ends.
#[tokio::main(flavor = "current_thread")]
async fn connect_and_wait(target: &str) {
    let (destination, directory) = serde_json::from_str::<(String, String)>(target).unwrap();
    let directory = std::path::PathBuf::from(directory);
    let mut target = SshTarget::new(destination.parse().unwrap(), directory.join("known_hosts"));
    target.config_file = Some(directory.join("ssh_config"));
    target.identity_file = Some(directory.join("client"));
    let _host = OpenSshHost::connect(target).await.unwrap();
    println!("connected");
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

#[test]
#[ignore = "needs sshd: run by ./runtests.sh"]
fn killed_raptor_process_leaves_no_ssh_process_behind() {
    // The test starts a copy of itself as the process to kill.
    if let Ok(target) = std::env::var("RAPTOR_TEST_TARGET") {
        return connect_and_wait(&target);
    }

    let name = "ssh::tests::connecting::killed_raptor_process_leaves_no_ssh_process_behind";
    let sshd = Sshd::start();
    let target = (sshd.target().destination.to_string(), sshd.path("").display().to_string());
    let mut child = Process::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--ignored", "--nocapture"])
        .env("RAPTOR_TEST_TARGET", serde_json::to_string(&target).unwrap())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.map_while(Result::ok).any(|line| line.contains("connected")));
    assert_eq!(sshd.ssh_processes().len(), 1);
    child.kill().unwrap();
    child.wait().unwrap();
    eventually("no ssh is left", || sshd.ssh_processes().is_empty());
}
