//! Becoming root, with a fake `sudo` and `id` first in the path.

use std::fs;
use std::path::Path;

use raptor_sys::testing::write_script;
use tempfile::TempDir;
use zeroize::Zeroizing;

use crate::ssh::SudoAuth;
use crate::ssh::error::SshCause;
use crate::ssh::host::{Command, FileContent, Host, SudoPassword, Upload};
use crate::ssh::local::LocalHost;

/// A script that imitates sudo: `-n` fails if a password is needed, `-S` reads ahead as some
/// versions of sudo-rs do, and `-k` works without a command. It records every command line.
const SUDO: &str = r#"#!/bin/bash
echo "$@" >>"$DIRECTORY/calls"
test ! -e "$DIRECTORY/broken" || { echo "sudo: not setuid" >&2; exit 1; }
quiet=; prompt=
while :; do case $1 in -n) quiet=1; shift;; -S | -k) shift;;
    -p) prompt=$2; shift 2;; *) break;; esac; done
test $# != 0 || exit 0
if test -e "$DIRECTORY/terminal" && ! ( : </dev/tty ) 2>/dev/null; then
    echo "sudo: no terminal" >&2; exit 1
fi
test -e "$DIRECTORY/needs" || exec env AS_ROOT=1 "$@"
test -z "$quiet" || { echo "sudo: a password is required" >&2; exit 1; }
while printf %s "$prompt" >&2; IFS= read -r typed < <(dd bs=4096 count=1 status=none); do
    test "$typed" != "$(cat "$DIRECTORY/needs")" || exec env AS_ROOT=1 "$@"
    echo >>"$DIRECTORY/failures"
done
exit 1
"#;

fn tool(directory: &Path, name: &str, text: &str) {
    write_script(&directory.join(name), text);
}

/// Returns a host whose sudo requires the password `needs`, and to which raptor sends the password
/// `given`.
fn host(needs: Option<&str>, given: Option<&str>) -> (TempDir, LocalHost) {
    let directory = tempfile::tempdir().unwrap();
    tool(directory.path(), "id", "#!/bin/sh\necho 1000\n");
    tool(directory.path(), "sudo", SUDO);
    if let Some(password) = needs {
        fs::write(directory.path().join("needs"), password).unwrap();
    }
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap());
    let mut host = LocalHost::new("here", directory.path())
        .with_variable("PATH", path)
        .with_variable("DIRECTORY", directory.path().display().to_string());
    if let Some(password) = given {
        let password = SudoPassword::new(Zeroizing::new(password.to_owned())).unwrap();
        host = host.with_sudo(SudoAuth::with_password(password));
    }
    (directory, host)
}

fn who() -> Command {
    let mut command = Command::new(["sh", "-c", "echo root=$AS_ROOT; cat"]);
    command.stdin = b"input\n".to_vec();
    command.sudo = true;
    command
}

#[tokio::test]
async fn sudo_runs_commands_as_root_without_a_password() {
    for given in [None, Some("never asked for")] {
        let (_directory, host) = host(None, given);
        let output = host.run(who()).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "root=1\ninput\n");
        let mut command = who();
        command.sudo = false;
        assert_eq!(host.run(command).await.unwrap().stdout, b"root=\ninput\n");
    }
}

#[tokio::test]
async fn sudo_that_asks_for_a_terminal_gets_one() {
    for password in [None, Some("right")] {
        let (directory, host) = host(password, password);
        fs::write(directory.path().join("terminal"), "").unwrap();
        let output = host.run(who()).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "root=1\ninput\n");
    }
}

#[tokio::test]
async fn wrong_password_is_tried_only_once_in_a_terminal() {
    let (directory, host) = host(Some("right"), Some("wrong"));
    fs::write(directory.path().join("terminal"), "").unwrap();
    let error = host.run(who()).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::SudoRefused), "{:?}", error.cause);
    assert_eq!(fs::read_to_string(directory.path().join("failures")).unwrap(), "\n");
}

#[tokio::test]
async fn broken_sudo_is_not_taken_for_one_that_needs_a_password() {
    for given in [None, Some("right")] {
        let (directory, host) = host(None, given);
        fs::write(directory.path().join("broken"), "").unwrap();
        let error = host.run(who()).await.unwrap_err();
        let SshCause::SudoFailed { detail } = &error.cause else { panic!("{:?}", error.cause) };
        assert_eq!(detail, "sudo: not setuid");
    }
}

#[tokio::test]
async fn status_1_of_a_command_is_not_taken_for_a_failure_of_sudo() {
    let (_directory, host) = host(None, None);
    let mut command = Command::new(["sh", "-c", "echo once; exit 1"]);
    command.sudo = true;
    let output = host.run(command).await.unwrap();
    assert_eq!((output.status, output.stdout.as_slice()), (1, b"once\n".as_slice()));
}

#[tokio::test]
async fn sudo_is_called_once_per_command() {
    let (directory, host) = host(None, None);
    host.run(who()).await.unwrap();
    let calls = fs::read_to_string(directory.path().join("calls")).unwrap();
    assert_eq!(calls.lines().count(), 1, "{calls}");
}

#[tokio::test]
async fn sudo_password_is_used_without_being_exposed() {
    let password = r"it's a \n secret";
    let (directory, host) = host(Some(password), Some(password));
    let output = host.run(who()).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "root=1\ninput\n");
    assert_eq!(output.stderr, b"");
    let calls = fs::read_to_string(directory.path().join("calls")).unwrap();
    assert!(!calls.contains("secret"), "{calls}");
    assert!(!format!("{host:?}").contains("secret"));

    let destination = directory.path().join("deep/file");
    let upload = Upload {
        source: FileContent::Bytes(b"bytes\n"[..].into()),
        destination: destination.display().to_string(),
        mode: 0o600,
        sha256: None,
        sudo: true,
        observer: None,
        permission: None,
    };
    host.upload(upload).await.unwrap();
    assert_eq!(fs::read(destination).unwrap(), b"bytes\n");
}

#[tokio::test]
async fn missing_and_wrong_sudo_passwords_have_separate_errors() {
    let (_directory, needing) = host(Some("right"), None);
    let error = needing.run(who()).await.unwrap_err();
    assert_eq!(error.cause.to_string(), "sudo needs a password (sudo: a password is required)");
    assert!(error.hint().contains("--ask-sudo-pass"));

    let (directory, refusing) = host(Some("right"), Some("wrong"));
    let error = refusing.run(who()).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::SudoRefused), "{:?}", error.cause);
    // Only one try: a second one would have read the program as the next password.
    let calls = fs::read_to_string(directory.path().join("calls")).unwrap();
    assert_eq!(calls.lines().filter(|line| line.contains("-S")).count(), 1);
}

#[tokio::test]
async fn sudo_password_with_a_line_break_is_rejected() {
    assert!(SudoPassword::new(Zeroizing::new("a\nb".to_owned())).is_err());
}

#[tokio::test]
async fn prompt_is_repeated_after_a_typo_and_its_password_serves_only_one_login() {
    let auth = SudoAuth::with_prompt(|question| {
        let typed = if question.is_retry { "sesame" } else { "typo" };
        SudoPassword::new(Zeroizing::new(typed.to_owned())).ok()
    });

    let (_directory, passwordless) = host(None, None);
    passwordless.with_sudo(auth.clone()).run(who()).await.unwrap();
    assert!(!auth.has_password("here"));

    let (_directory, protected) = host(Some("sesame"), None);
    let output = protected.with_sudo(auth.clone()).run(who()).await.unwrap();
    assert_eq!(output.stdout, b"root=1\ninput\n");
    assert!(auth.has_password("here") && !auth.has_password("elsewhere"));

    let (_directory, changed) = host(Some("unknown"), None);
    assert!(changed.with_sudo(auth).run(who()).await.unwrap_err().cause.needs_sudo_password());
}
