//! Copying files to a host.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raptor_sys::testing::write_script;
use tokio::sync::Notify;

use crate::ssh::error::SshCause;
use crate::ssh::host::{FileContent, Host, Upload};
use crate::ssh::local::LocalHost;
use crate::ssh::openssh::OpenSshHost;
use crate::ssh::testing::Sshd;

fn upload(bytes: &[u8], destination: &Path) -> Upload {
    Upload {
        source: FileContent::Bytes(bytes.into()),
        destination: destination.display().to_string(),
        mode: 0o755,
        sha256: None,
        sudo: false,
        observer: None,
        permission: None,
    }
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap().flatten();
    entries.map(|entry| entry.file_name().into_string().unwrap()).collect()
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn file_is_uploaded_completely_and_only_once() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    let bytes: Vec<u8> = (0..=250).cycle().take(3_000_000).collect();
    let file = sshd.path("source");
    fs::write(&file, &bytes).unwrap();
    let destination = sshd.path("deep/down/it's here");
    let sent = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&sent);
    let mut upload = upload(b"", &destination);
    upload.source = FileContent::File(file);
    upload.observer = Some(Arc::new(move |count| counter.store(count, Ordering::SeqCst)));
    assert!(!host.upload(upload.clone()).await.unwrap().skipped);
    assert_eq!(fs::read(&destination).unwrap(), bytes);
    assert_eq!(fs::metadata(&destination).unwrap().permissions().mode() & 0o777, 0o755);
    assert_eq!(sent.swap(0, Ordering::SeqCst), 3_000_000);

    assert!(host.upload(upload).await.unwrap().skipped);
    assert_eq!(sent.load(Ordering::SeqCst), 0);
    assert_eq!(names_in(destination.parent().unwrap()), ["it's here"]);
}

#[tokio::test]
async fn upload_with_a_wrong_checksum_keeps_the_old_file() {
    let directory = tempfile::tempdir().unwrap();
    let host = LocalHost::new("here", directory.path());
    let destination = directory.path().join("file");
    fs::write(&destination, "old").unwrap();
    let mut wrong = upload(b"new", &destination);
    wrong.sha256 = Some("0".repeat(64));
    let error = host.upload(wrong).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::Damaged { .. }), "{:?}", error.cause);
    assert_eq!(fs::read(&destination).unwrap(), b"old");
    assert_eq!(names_in(directory.path()), ["file"]);
}

#[tokio::test]
async fn upload_to_a_full_disk_fails_and_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let tools = tempfile::tempdir().unwrap();
    // Replaces `head` on the host to imitate a full disk.
    let head =
        "#!/bin/sh\necho half\necho 'head: write error: No space left on device' >&2\nexit 1\n";
    write_script(&tools.path().join("head"), head);
    let path = format!("{}:{}", tools.path().display(), std::env::var("PATH").unwrap());
    let host = LocalHost::new("here", directory.path()).with_variable("PATH", path);
    let destination = directory.path().join("file");
    let error = host.upload(upload(&vec![7; 1_000_000], &destination)).await.unwrap_err();
    let shown = destination.display();
    assert_eq!(error.to_string(), format!("here: copying to {shown} failed"));
    assert_eq!(error.cause.to_string(), format!("the disk is full: cannot write {shown}"));
    assert_eq!(names_in(directory.path()), Vec::<String>::new());
}

#[tokio::test]
async fn upload_fails_when_its_directory_cannot_be_created() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    let host = LocalHost::new("here", directory.path());
    let error = host.upload(upload(b"x", &directory.path().join("file/below"))).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::NotWritable { .. }), "{:?}", error.cause);
    let error = host.upload(upload(b"x", Path::new("relative"))).await.unwrap_err();
    assert!(matches!(error.cause, SshCause::Invalid { .. }));
}

#[tokio::test]
#[ignore = "needs sshd: run by ./runtests.sh"]
async fn upload_changes_nothing_before_permission_is_given() {
    let sshd = Sshd::start();
    let host = OpenSshHost::connect(sshd.target()).await.unwrap();
    let destination = sshd.path("deep/file");
    let permission = Arc::new(Notify::new());
    let mut asked = upload(b"bytes", &destination);
    asked.permission = Some(Arc::clone(&permission));
    let mut copying = host.upload(asked.clone());
    let waited = tokio::time::timeout(Duration::from_millis(500), &mut copying).await;
    assert!(waited.is_err() && !sshd.path("deep").exists());
    drop(copying);
    let mut copying = host.upload(asked);
    let waited = tokio::time::timeout(Duration::from_millis(100), &mut copying).await;
    assert!(waited.is_err());
    permission.notify_one();
    assert!(!copying.await.unwrap().skipped);
    assert_eq!(fs::read(&destination).unwrap(), b"bytes");
    assert_eq!(names_in(&sshd.path("deep")), ["file"]);
}
