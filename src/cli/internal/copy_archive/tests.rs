//! Tests for packing and unpacking, including archives and links from a hostile peer.

use std::os::unix::fs::{MetadataExt as _, symlink};

use raptor_agent::tasks::task_directories::{WriteAccess, remember_access};
use raptor_machines::config::Home;

use super::*;

fn receiver(name: &str, target: &Path) -> ReceiveArguments {
    let name = name.into();
    let target = target.to_owned();
    let links = SymlinkPolicy::default();
    ReceiveArguments { recursive: true, preserve: true, container: None, links, name, target }
}

fn packed(source: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    pack(source, &SymlinkPolicy::default(), &mut bytes).unwrap();
    bytes
}

/// Builds an archive from unvalidated `(name, type, link target)` entries. Every file contains
/// `evil`, and every entry has the setuid bit.
fn forged(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (name, kind, link) in entries {
        let content = if kind.is_file() { "evil" } else { "" };
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_entry_type(*kind);
        header.set_mode(0o6755);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

fn names(directory: &Path) -> Vec<String> {
    let found = WalkDir::new(directory).min_depth(1).sort_by_file_name().into_iter();
    found
        .map(|entry| entry.unwrap().path().strip_prefix(directory).unwrap().display().to_string())
        .collect()
}

#[test]
fn target_is_an_existing_directory_or_a_new_name() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    fs::write(from.path().join("a"), "text").unwrap();
    symlink("a", from.path().join("link")).unwrap();
    let directory = packed(from.path());
    for (name, target) in [("site", ""), ("site", "new"), (".", "new")] {
        let copied = receiver(name, &to.path().join(target)).receive(directory.as_slice());
        assert_eq!(copied.unwrap(), CopyTotals { files: 2, bytes: 4 });
    }
    let file = packed(&from.path().join("a"));
    receiver("a", &to.path().join("b")).receive(file.as_slice()).unwrap();
    for missing in ["none/", "none/.", "b/."] {
        receiver("a", &to.path().join(missing)).receive(file.as_slice()).unwrap_err();
    }
    let plain = ReceiveArguments { recursive: false, ..receiver("other", to.path()) };
    assert!(plain.receive(directory.as_slice()).unwrap_err().to_string().contains("-r"));
    assert_eq!(names(to.path()), ["b", "new", "new/a", "new/link", "site", "site/a", "site/link"]);
}

#[test]
fn file_is_replaced_only_by_a_whole_one_and_keeps_its_mode() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let source = from.path().join("a");
    let target = to.path().join("a");
    fs::write(&source, vec![7; 1_500_000]).unwrap();
    fs::write(&target, "good").unwrap();
    fs::set_permissions(&target, Permissions::from_mode(0o600)).unwrap();
    let archive = packed(&source);
    let plain = ReceiveArguments { preserve: false, ..receiver("a", &target) };
    for length in [0, 100, 512, 1_500_511] {
        plain.receive(&archive[..length]).unwrap_err();
        assert_eq!(fs::read(&target).unwrap(), b"good");
        assert_eq!(names(to.path()), ["a"]);
    }
    plain.receive(archive.as_slice()).unwrap();
    assert_eq!(fs::read(&target).unwrap(), fs::read(&source).unwrap());
    assert_eq!(fs::metadata(&target).unwrap().mode() & 0o7777, 0o600);
}

#[test]
fn hostile_source_writes_nothing_outside_the_target() {
    use EntryType::{Directory, Fifo, Link, Regular, Symlink};

    let top = ("d", Directory, "");
    for entries in [
        &[("asked", Regular, ""), (".bashrc", Regular, "")][..],
        &[("d", Symlink, "../outside")],
        &[top, ("other", Regular, "")],
        &[top, ("d/../../outside/key", Regular, "")],
        &[top, ("d/..", Directory, "")],
        &[top, ("/key", Regular, "")],
        &[top, ("d/l", Symlink, "../../outside"), ("d/l/key", Regular, "")],
        &[top, ("d/l", Symlink, "../../outside"), ("d/l/", Directory, "")],
        &[top, ("d/l", Symlink, "../../outside"), ("d/h", Link, "d/l/key")],
        &[top, ("d/h", Link, "../outside/key")],
        &[top, ("d/pipe", Fifo, "")],
    ] {
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join("target");
        let outside = root.path().join("outside");
        fs::create_dir(&target).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("key"), "good").unwrap();
        let result = receiver("asked", &target).receive(forged(entries).as_slice());
        assert!(result.is_err(), "{entries:?}");
        let mut left = names(root.path());
        left.retain(|name| !name.starts_with("target/asked"));
        assert_eq!(left, ["outside", "outside/key", "target"], "{entries:?}");
        assert_eq!(fs::read(outside.join("key")).unwrap(), b"good");
    }
}

#[test]
fn links_are_replaced_and_not_followed_and_setuid_is_dropped() {
    use EntryType::{Directory, Link, Regular, Symlink};

    let to = tempfile::tempdir().unwrap();
    fs::write(to.path().join("key"), "good").unwrap();
    let entries = [
        ("./", Directory, ""),
        ("./l", Symlink, "../key"),
        ("./l", Regular, ""),
        ("./h", Link, "./l"),
    ];
    receiver("d", to.path()).receive(forged(&entries).as_slice()).unwrap();
    assert_eq!(fs::read(to.path().join("key")).unwrap(), b"good");
    assert_eq!(fs::read(to.path().join("d/h")).unwrap(), b"evil");
    for name in ["d", "d/l"] {
        assert_eq!(fs::metadata(to.path().join(name)).unwrap().mode() & 0o7777, 0o755);
    }
}

#[test]
fn planted_link_is_sent_as_a_link_and_a_named_one_is_followed() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let key = from.path().join("key");
    let saved = from.path().join("saved");
    fs::write(&key, "secret").unwrap();
    fs::create_dir(&saved).unwrap();
    symlink(&key, saved.join("planted")).unwrap();
    let copied = receiver(".", to.path()).receive(packed(&saved).as_slice());
    assert_eq!(copied.unwrap(), CopyTotals { files: 1, bytes: 0 });
    assert_eq!(fs::read_link(to.path().join("planted")).unwrap(), key);
    let copied = receiver("named", to.path()).receive(packed(&saved.join("planted")).as_slice());
    assert_eq!(copied.unwrap(), CopyTotals { files: 1, bytes: 6 });
}

#[test]
fn pipe_in_the_archive_of_an_engine_fails_the_copy_after_the_rest() {
    use EntryType::{Directory, Fifo, Regular};

    let to = tempfile::tempdir().unwrap();
    let archive = forged(&[("d", Directory, ""), ("d/pipe", Fifo, ""), ("d/z", Regular, "")]);
    let error = receiver("d", to.path()).receive(archive.as_slice()).unwrap_err();
    assert!(error.to_string().contains("d/pipe"), "{error}");
    assert_eq!(names(to.path()), ["d", "d/z"]);

    let mut uploaded = Vec::new();
    let staged = receiver("d", to.path()).stage(archive.as_slice(), |source| {
        uploaded = names(source);
        Ok(())
    });
    assert!(staged.unwrap_err().to_string().contains("d/pipe"));
    assert_eq!(uploaded, ["z"], "the engine gets the rest, too");
}

#[test]
fn what_cannot_be_read_fails_the_copy_after_the_rest() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    fs::write(from.path().join("a"), "text").unwrap();
    assert!(Command::new("mkfifo").arg(from.path().join("broken")).status().unwrap().success());
    let mut bytes = Vec::new();
    let error = pack(from.path(), &SymlinkPolicy::default(), &mut bytes).unwrap_err();
    assert!(error.to_string().contains("broken"));
    receiver(".", to.path()).receive(bytes.as_slice()).unwrap();
    assert_eq!(names(to.path()), ["a"]);
}

/// Reads an archive, and runs `action` once `offset` bytes of it have been read.
struct Interrupted<'a, F> {
    rest: &'a [u8],
    offset: usize,
    action: Option<F>,
}

impl<F: FnOnce()> Read for Interrupted<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.offset == 0
            && let Some(action) = self.action.take()
        {
            action();
        }
        let length = self.rest.read(buffer)?;
        self.offset = self.offset.saturating_sub(length);
        Ok(length)
    }
}

#[test]
fn directory_that_becomes_a_link_during_the_copy_leads_no_write_outside() {
    use EntryType::{Directory, Regular};

    // The task acts before the header of the file is read, or before its content.
    for offset in [1024, 1536] {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        let copy = root.path().join("copy");
        fs::create_dir(&outside).unwrap();
        let archive =
            forged(&[("d", Directory, ""), ("d/sub", Directory, ""), ("d/sub/key", Regular, "")]);
        let plant = || {
            fs::rename(copy.join("sub"), copy.join("moved")).unwrap();
            symlink(&outside, copy.join("sub")).unwrap();
        };

        let input = Interrupted { rest: &archive, offset, action: Some(plant) };
        receiver("copy", root.path()).receive(input).unwrap_err();

        assert!(names(&outside).is_empty(), "{offset}");
    }
}

#[test]
fn named_path_follows_no_link_inside_a_directory_of_tasks() {
    let root = tempfile::tempdir().unwrap();
    let outside = root.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("key"), "good").unwrap();
    fs::create_dir_all(root.path().join("home/agent")).unwrap();
    let home = root.path().join("home");
    let access = WriteAccess {
        directories: [root.path().canonicalize().unwrap().join("srv")].into(),
        ..WriteAccess::default()
    };
    fs::create_dir_all(Home::new(&home).services_directory()).unwrap();
    remember_access(&home, &access).unwrap();
    let links = SymlinkPolicy { member_home: Some(home) };
    let archive = forged(&[("file", EntryType::Regular, "")]);
    let receive = |target: &Path| {
        let links = links.clone();
        ReceiveArguments { links, ..receiver("key", target) }.receive(archive.as_slice())
    };

    for place in ["docker/volumes/db/_data", "home/volumes/db", "home/services/tasks/web", "srv"] {
        let volume = root.path().join(place);
        let shortcut = root.path().join(place.replace('/', "-") + "-shortcut");
        fs::create_dir_all(volume.join("real")).unwrap();
        symlink(&outside, volume.join("directory")).unwrap();
        symlink(outside.join("key"), volume.join("file")).unwrap();
        symlink(&volume, &shortcut).unwrap();

        for path in ["file", "directory", "directory/", "directory/key", "real/../file"] {
            for path in [volume.join(path), shortcut.join(path)] {
                assert!(receive(&path).is_err(), "{path:?}");
                assert!(pack(&path, &links, &mut Vec::new()).is_err(), "{path:?}");
            }
        }
        assert_eq!(fs::read(outside.join("key")).unwrap(), b"good");

        // `..` leaves the link, not the directory that the link leads to.
        pack(&volume.join("directory/../outside/key"), &links, &mut Vec::new()).unwrap_err();

        for path in ["", "real", "real/new", "real/../real"] {
            receive(&shortcut.join(path)).unwrap();
            pack(&shortcut.join(path), &links, &mut Vec::new()).unwrap();
        }
        assert_eq!(names(&volume.join("real")), ["key", "new"]);
    }
}
