//! Real-world logins: shell files that print, read, start another shell or exit, and hosts with
//! limits.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command as Process;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::ssh::error::{HostError, SshCause};
use crate::ssh::host::{Command, FileContent, Host, Script, Upload};
use crate::ssh::openssh::OpenSshHost;
use crate::ssh::testing::{Sshd, eventually};

async fn command_error(sshd: &Sshd) -> HostError {
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    host.run(Command::new(["true"])).await.unwrap_err()
}

/// Runs every kind of operation and checks that only the command's own output comes back.
async fn assert_all_operations_work(sshd: &Sshd) {
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    host.prewarm(1);
    let output =
        host.run(Command::new(["sh", "-c", "echo out; echo err >&2; exit 3"])).await.unwrap();
    assert_eq!(
        (output.status, output.stdout, output.stderr),
        (3, b"out\n".into(), b"err\n".into())
    );
    let output = host.script(Script::new("counting", "echo one")).await.unwrap();
    assert_eq!(output.stdout, b"one\n");
    let upload = Upload {
        source: FileContent::Bytes(b"bytes"[..].into()),
        destination: sshd.path("file").display().to_string(),
        mode: 0o644,
        sha256: None,
        sudo: false,
        observer: None,
        permission: None,
    };
    assert!(!host.upload(upload.clone()).await.unwrap().skipped);
    assert!(host.upload(upload).await.unwrap().skipped);
    let mut stream = host.bridge(vec!["cat".to_owned()], false).await.unwrap();
    stream.write_all(b"there and back").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut back = String::new();
    stream.read_to_string(&mut back).await.unwrap();
    assert_eq!(back, "there and back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn shell_startup_files_that_read_or_write_do_not_break_commands() {
    for text in [
        "echo hi; echo hi >&2",
        "printf 'no line end'; printf 'here neither' >&2; umask 077",
        "seq 100000; seq 100000 >&2",
        "read -r first; read -r second; echo \"$first$second\"",
        // Starts a shell that reads commands from standard input.
        "exec bash",
    ] {
        assert_all_operations_work(&Sshd::with_startup_script(text)).await;
    }
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn login_that_cannot_run_commands_reports_the_output_of_the_host() {
    let error = command_error(&Sshd::with_startup_script("echo 'go away' >&2; exit 4")).await;
    let expected =
        "the SSH user cannot run commands: the session exited with status 4, and printed: go away";
    assert_eq!(error.cause.to_string(), expected);
    assert!(error.hint().contains(".bashrc"), "{}", error.hint());
    let error = command_error(&Sshd::with_startup_script("[ -t 0 ] || exit 0")).await;
    assert!(matches!(error.cause, SshCause::NoShell { status: 0, .. }), "{:?}", error.cause);
    let expired = "echo 'WARNING: Your password has expired.' >&2; exit 1";
    assert!(matches!(
        command_error(&Sshd::with_startup_script(expired)).await.cause,
        SshCause::PasswordExpired
    ));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn ssh_bridge_reports_why_its_program_did_not_run() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    let mut stream = host.bridge(vec!["/no/such/raptor".to_owned()], false).await.unwrap();
    // More than the pipe and the window of SSH hold, so some of it is written after the shell has
    // ended.
    stream.write_all(&vec![0; 8 * 1024 * 1024]).await.unwrap();
    let error =
        stream.read_to_end(&mut Vec::new()).await.unwrap_err().downcast::<SshCause>().unwrap();
    let expected = "it exited with status 127, and printed: /no/such/raptor: not found";
    assert!(error.is_permanent() && error.to_string() == expected, "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn host_with_one_session_per_connection_runs_parallel_commands() {
    let sshd = Sshd::start_with("MaxSessions 1\n");
    assert_all_operations_work(&sshd).await;
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    let runs = (0..5).map(|_| host.run(Command::new(["sleep", "0.1"])));
    assert!(join_all(runs).await.iter().all(Result::is_ok));
    let none = Sshd::start_with("MaxSessions 0\n");
    assert!(matches!(command_error(&none).await.cause, SshCause::SessionRefused));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn connecting_is_retried_when_sshd_drops_new_connections() {
    let sshd = Sshd::start_with("MaxStartups 1\nLogLevel VERBOSE\n");
    let address = ("127.0.0.1", sshd.target().destination.port.unwrap());
    let mut other = TcpStream::connect(address).unwrap();
    // sshd counts a connection only after its greeting.
    other.read_exact(&mut [0; 4]).unwrap();
    let connecting = tokio::spawn(OpenSshHost::connect(sshd.target()));
    eventually("sshd drops the first try", || sshd.log().contains("drop connection"));
    drop(other);
    assert!(connecting.await.unwrap().is_ok());
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn server_that_does_not_speak_ssh_is_reported() {
    let sshd = Sshd::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut target = sshd.target();
    target.destination.port = Some(listener.local_addr().unwrap().port());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 100]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        }
    });
    let error = OpenSshHost::connect(target).await.err().unwrap();
    assert!(
        matches!(&error.cause, SshCause::NotSsh { message } if message.contains("HTTP")),
        "{error:?}"
    );
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn locked_and_unprotected_ssh_keys_are_reported_with_a_fix() {
    let sshd = Sshd::start();
    let key = sshd.path("client");
    let lock = ["-q", "-p", "-P", "", "-N", "correct horse", "-f"];
    assert!(Process::new("ssh-keygen").args(lock).arg(&key).status().unwrap().success());
    let error = OpenSshHost::connect(sshd.target()).await.err().unwrap();
    assert_eq!(error.hint(), format!("unlock the key with `ssh-add {}`", key.display()));
    std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o644)).unwrap();
    let error = OpenSshHost::connect(sshd.target()).await.err().unwrap();
    assert_eq!(error.hint(), format!("make the key private with `chmod 600 {}`", key.display()));
}
