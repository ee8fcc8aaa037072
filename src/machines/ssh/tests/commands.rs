//! Commands, scripts and streams through a real `sshd`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::ssh::error::SshCause;
use crate::ssh::host::{Command, CommandOutput, Host, Script};
use crate::ssh::openssh::OpenSshHost;
use crate::ssh::testing::{Sshd, eventually};

async fn connected(sshd: &Sshd) -> OpenSshHost {
    OpenSshHost::connect(sshd.target()).await.unwrap()
}

fn runs(pid: &str) -> bool {
    // A zombie process does not count as running.
    let state = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
    state.is_ok_and(|state| !state.contains(") Z "))
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn ssh_command_receives_arguments_and_input_unchanged() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let mut command = Command::new(["sh", "-c", "cat; printf '[%s]' \"$@\"; echo oops >&2", "sh"]);
    command.argv.extend(["it's", "", "a\nb", "$HOME `x` \\ !", "ü"].map(str::to_owned));
    command.stdin = "two\nlines 'quoted'\n\n".into();
    let output = host.run(command).await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text, "two\nlines 'quoted'\n\n[it's][][a\nb][$HOME `x` \\ !][ü]");
    assert_eq!((output.status, output.stderr), (0, b"oops\n".to_vec()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn prewarmed_ssh_sessions_behave_like_new_ones() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    host.prewarm(3);
    let parent = Command::new(["sh", "-c", "echo $PPID"]);
    let text = |output: CommandOutput| String::from_utf8(output.stdout).unwrap();
    let mut command = Command::new(["sh", "-c", "cat; printf '[%s]' \"$@\"; exit 3", "sh"]);
    command.argv.extend(["it's", "", "$HOME `x` \\ !", "\"t\""].map(str::to_owned));
    command.stdin = b"input\n".to_vec();
    let output = host.run(command).await.unwrap();
    assert_eq!(output.status, 3);
    assert_eq!(text(output), "input\n[it's][][$HOME `x` \\ !][\"t\"]");
    let words = ["sh", "-c", "read -r x; echo \"$x\""].map(str::to_owned).to_vec();
    let mut stream = host.bridge(words, false).await.unwrap();
    stream.write_all(b"through\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "through\n");
    // One spare session is left, which must close together with the host.
    assert_eq!(host.run(parent).await.unwrap().status, 0);
    host.prewarm(2);
    drop(stream);
    drop(host);
    eventually("its ssh ended", || sshd.ssh_processes().is_empty());
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn exit_status_and_signal_of_remote_scripts_are_returned() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    for (text, status) in [
        ("exit 7", 7),
        ("no-such-program-here", 127),
        ("exit 255", 255),
        ("kill -9 $$", 137),
        ("if", 2),
    ] {
        let output = host.script(Script::new("trying", text)).await.unwrap();
        assert_eq!(output.status, status, "{text}");
    }
    let output = host.run(Command::new(["no-such-program-here"])).await.unwrap();
    assert_eq!(output.status, 127);
    assert!(String::from_utf8_lossy(&output.stderr).contains("not found"));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn script_output_is_observed_line_by_line_and_its_input_is_empty() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let mut script = Script::new("counting", "echo one; cat; echo two");
    let sink = Arc::clone(&seen);
    script.observer = Some(Arc::new(move |line| sink.lock().unwrap().push(line.to_owned())));
    assert_eq!(host.script(script).await.unwrap().status, 0);
    assert_eq!(*seen.lock().unwrap(), ["one", "two"]);
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn more_commands_than_the_session_limit_of_sshd_all_run() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let runs = (0..20).map(|number: u32| host.run(Command::new(["echo", &number.to_string()])));
    for (number, result) in join_all(runs).await.into_iter().enumerate() {
        assert_eq!(result.unwrap().stdout, format!("{number}\n").into_bytes());
    }
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn timed_out_and_dropped_scripts_are_stopped_on_the_host() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let pids = sshd.path("pids");
    let text = format!("sleep 600 & echo $! $$ >{}; wait", pids.display());
    let mut script = Script::new("sleeping", text.clone());
    script.timeout = Duration::from_secs(2);
    let error = host.script(script).await.unwrap_err();
    assert_eq!(error.to_string(), "box: sleeping failed");
    assert_eq!(error.cause.to_string(), "stopped after the time limit of 2 s");
    let ended = || {
        let text = std::fs::read_to_string(&pids).unwrap_or_default();
        !text.split_whitespace().any(runs)
    };
    eventually("the timed out script ends", ended);

    // On a busy host, the script may have been stopped before it created the file.
    let _never_made = std::fs::remove_file(&pids);
    let dropped = host.script(Script::new("sleeping", text));
    let started = async {
        while std::fs::read_to_string(&pids).unwrap_or_default().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = dropped => panic!("it does not end by itself"),
        () = started => {}
    }
    eventually("the dropped script ends", ended);
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn command_with_too_much_output_fails() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let error = host.run(Command::new(["yes"])).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::OutputTooLong { .. }));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn ssh_bridge_carries_bytes_both_ways_until_it_is_dropped() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let argv = ["sh", "-c", "echo $$; exec cat"].map(str::to_owned).to_vec();
    let mut stream = host.bridge(argv, false).await.unwrap();
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    let mut pid = Vec::new();
    while !pid.ends_with(b"\n") {
        pid.push(stream.read_u8().await.unwrap());
    }
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut back = vec![0; bytes.len()];
    let (read, written) = tokio::join!(reader.read_exact(&mut back), writer.write_all(&bytes));
    read.unwrap();
    written.unwrap();
    assert_eq!(back, bytes);
    drop((reader, writer));
    eventually("cat ends", || !runs(&String::from_utf8_lossy(&pid)));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn ssh_bridge_distinguishes_a_normal_end_from_a_failure() {
    let sshd = Sshd::start();
    let host = connected(&sshd).await;
    let argv = |text: &str| ["sh", "-c", text].map(str::to_owned).to_vec();
    let mut good = host.bridge(argv("echo done"), false).await.unwrap();
    let mut text = String::new();
    good.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "done\n");
    let mut bad = host.bridge(argv("exit 3"), false).await.unwrap();
    let error = bad.read_to_string(&mut text).await.unwrap_err();
    assert_eq!(error.to_string(), "it exited with status 3");
}
