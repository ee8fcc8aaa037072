//! Takes and restores snapshots of real directories, covering the pitfalls of `rustic_core` 0.14.

mod sizes;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use raptor_model::snapshot::{OmissionReason, Snapshot};
use rustic_core::repofile::{Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, ReadSource, ReadSourceEntry, RusticResult};
use rustix::fs::{FileType, XattrFlags, getxattr, setxattr};
use tempfile::TempDir;

use super::*;
use crate::files::id_of;
use crate::scan::ScannedVolume;

mod untrusted;
mod verify;

const PASSWORD: &str = "password";

/// A simulated connection to a repository. It counts reads, and fails all writes once `writes_left`
/// reaches zero.
#[derive(Clone)]
struct Link {
    directory: LocalRepository,
    reads: Arc<AtomicUsize>,
    writes_left: Arc<AtomicUsize>,
}

impl RepositoryFiles for Link {
    fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>> {
        self.directory.list(kind)
    }

    fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.directory.read(kind, id)
    }

    fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
        let left = self
            .writes_left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        left.map_err(|_| io::Error::other("the link is down"))?;
        self.directory.write(kind, id, content)
    }
}

/// Fake writers that call `before` as their last action before each pause.
struct FakeWriters<F> {
    before: F,
    pause: PauseOutcome,
    pauses: usize,
}

impl<F: FnMut()> Writers for FakeWriters<F> {
    fn pause(&mut self) -> Result<(), SnapshotError> {
        (self.before)();
        self.pauses += 1;
        Ok(())
    }

    fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
        Ok(self.pause)
    }
}

fn fake_writers<F: FnMut()>(before: F) -> FakeWriters<F> {
    FakeWriters { before, pause: PauseOutcome::Lasted(Duration::from_millis(7)), pauses: 0 }
}

struct Fixture {
    root: TempDir,
    link: Link,
    volume: PathBuf,
    last: Option<Snapshot>,
}

impl Fixture {
    /// Creates the fixture beside the test binary, because `/tmp` may be a tmpfs, whose timestamps
    /// are not trusted.
    fn new() -> Self {
        let root =
            tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let directory = LocalRepository(root.path().join("store"));
        let volume = root.path().join("data");
        fs::create_dir(&volume).unwrap();
        SnapshotRepository::new(directory.clone(), PASSWORD, None).create().unwrap();
        let link =
            Link { directory, reads: Arc::default(), writes_left: Arc::new(usize::MAX.into()) };
        Self { root, link, volume, last: None }
    }

    fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.volume.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    fn repository(&self) -> SnapshotRepository {
        SnapshotRepository::new(
            self.link.clone(),
            PASSWORD,
            Some(&self.root.path().join("scratch/cache")),
        )
    }

    fn request(&self) -> SnapshotRequest {
        SnapshotRequest {
            sources: vec![SourceVolume {
                name: "db".into(),
                directory: self.volume.clone(),
                size_max: None,
                host: None,
            }],
            scratch: self.root.path().join("scratch"),
            parent: self.last.as_ref().map(|last| last.id.clone()),
            unless_listing: self.last.as_ref().and_then(|last| last.listing.clone()),
            host: "a".into(),
            tag: "test".into(),
            consistency: ConsistencyMethod::Pause,
            space: None,
            may_leave_out: false,
            may_leave_out_slowest: false,
        }
    }

    fn take_with(&mut self, writers: &mut dyn Writers) -> Result<Option<Snapshot>, SnapshotError> {
        let snapshot = take_snapshot(&self.repository(), &self.request(), writers)?.snapshot;
        self.last = snapshot.clone().or(self.last.take());
        Ok(snapshot)
    }

    fn take(&mut self) -> Snapshot {
        self.take_with(&mut fake_writers(|| panic!("nothing writes"))).unwrap().unwrap()
    }

    fn try_unpack(&self, id: &str) -> Result<PathBuf, SnapshotError> {
        let directory = tempfile::tempdir_in(self.root.path()).unwrap().keep();
        assert_eq!(self.repository().unpack(id, "db", &directory)?, Vec::<String>::new());
        Ok(directory)
    }

    fn unpack(&self, snapshot: &Snapshot) -> PathBuf {
        self.try_unpack(&snapshot.id).unwrap()
    }

    /// Takes a snapshot while a file keeps changing, which forces a pause.
    fn take_busy(&mut self, writers: &mut dyn Writers) -> Result<Option<Snapshot>, SnapshotError> {
        let mut busy = self.write_until_paused(writers);
        self.take_with(&mut busy)
    }

    /// Keeps changing a file of the volume until the returned writers are paused.
    fn write_until_paused<'w>(&self, writers: &'w mut dyn Writers) -> impl Writers + use<'w> {
        struct Busy<'a>(Option<(Sender<()>, JoinHandle<()>)>, &'a mut dyn Writers);
        impl Writers for Busy<'_> {
            fn pause(&mut self) -> Result<(), SnapshotError> {
                let (stop, thread) = self.0.take().unwrap();
                drop(stop);
                thread.join().unwrap();
                self.1.pause()
            }

            fn paused_processes(&self) -> Option<BTreeSet<i32>> {
                self.1.paused_processes()
            }

            fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
                self.1.resume()
            }
        }
        let file = self.write("busy", "");
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
                fs::write(&file, "row").unwrap();
            }
        });
        Busy(Some((stop, thread)), writers)
    }
}

#[test]
fn copy_with_a_new_key_keeps_the_history_and_does_not_open_with_the_old_key() {
    let mut fixture = Fixture::new();
    let mut contents = BTreeMap::new();
    for content in ["first", "second"] {
        fixture.write("rows", content);
        contents.insert(fixture.take().id, content);
    }

    let old = &fixture.link.directory;
    let new = LocalRepository(fixture.root.path().join("new"));
    let kept = contents.keys().cloned().collect();
    let new_ids = old.copy_with_new_key(PASSWORD, &kept, new.clone(), "new").unwrap();
    // The thief has the old key file as well as its password.
    for (id, _) in old.list(FileKind::Key).unwrap() {
        new.write(FileKind::Key, &id, old.read(FileKind::Key, &id).unwrap()).unwrap();
    }

    for (old_id, content) in contents {
        let target = tempfile::tempdir_in(fixture.root.path()).unwrap();
        let unpack = |password| {
            SnapshotRepository::new(new.clone(), password, None).unpack(
                &new_ids[&old_id],
                "db",
                target.path(),
            )
        };
        assert!(unpack(PASSWORD).is_err());
        unpack("new").unwrap();
        assert_eq!(fs::read_to_string(target.path().join("rows")).unwrap(), content);
    }
}

/// Returns incompressible bytes that are determined by `seed`.
fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut state = u64::from(seed) + 1;
    let mut next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_be_bytes()[0]
    };
    (0..length).map(|_| next()).collect()
}

#[test]
fn all_kinds_of_files_come_back_with_their_attributes() {
    let mut fixture = Fixture::new();
    let odd = Path::new(OsStr::from_bytes(b"a \"b\"\\\n\xff"));
    fixture.write(odd, "odd");
    let program = fixture.write("bin/program", noise(1, 200_000));
    fs::set_permissions(&program, Permissions::from_mode(0o4750)).unwrap();
    setxattr(&program, "user.origin", b"\0here", XattrFlags::empty()).unwrap();
    fs::hard_link(&program, fixture.volume.join("same")).unwrap();
    symlink("/etc/passwd", fixture.volume.join("link")).unwrap();
    raptor_sys::os::mknod(&fixture.volume.join("pipe"), FileType::Fifo, 0).unwrap();
    let holes = File::create(fixture.volume.join("holes")).unwrap();
    holes.write_all_at(b"end", 8 << 20).unwrap();
    fixture.write("empty", "");
    fs::set_permissions(&fixture.volume, Permissions::from_mode(0o1751)).unwrap();

    let snapshot = fixture.take();
    let copy = fixture.unpack(&snapshot);
    for path in ["", "bin", "bin/program", "same", "link", "pipe", "holes", "empty"]
        .map(Path::new)
        .into_iter()
        .chain([odd])
    {
        let facts = |root: &Path| {
            let found = root.join(path).symlink_metadata().unwrap();
            let content = found.is_file().then(|| id_of(&fs::read(root.join(path)).unwrap()));
            (found.mode(), found.nlink(), found.modified().unwrap(), content)
        };
        assert_eq!(facts(&copy), facts(&fixture.volume), "{path:?}");
    }
    assert_eq!(fs::read_link(copy.join("link")).unwrap(), Path::new("/etc/passwd"));
    let mut value = [0; 5];
    getxattr(copy.join("same"), "user.origin", &mut value).unwrap();
    assert_eq!(&value, b"\0here");
    assert!(copy.join("holes").metadata().unwrap().blocks() < 1024);

    // The copy has different inodes and ctimes, but must have the same content hash.
    fixture.volume = copy;
    fixture.last = None;
    assert_eq!(fixture.take().volumes, snapshot.volumes);
}

#[test]
fn unchanged_volume_is_neither_paused_nor_is_its_store_read() {
    let mut fixture = Fixture::new();
    let table = fixture.write("table", noise(1, 4 << 20));
    fixture.take();
    fixture.link.reads.store(0, Ordering::Relaxed);
    assert_eq!(fixture.take_with(&mut fake_writers(|| panic!("it is idle"))), Ok(None));
    assert_eq!(fixture.link.reads.load(Ordering::Relaxed), 0);

    File::options().write(true).open(table).unwrap().write_all_at(b"row", 1 << 20).unwrap();
    let second = fixture.take();
    assert!((65_536..100_000).contains(&second.sent_bytes), "{}", second.sent_bytes);
    assert_eq!(fs::read(fixture.unpack(&second).join("table")).unwrap()[1 << 20..][..3], *b"row");
}

#[test]
fn snapshot_shows_the_moment_of_the_pause() {
    let mut fixture = Fixture::new();
    let table = fixture.write("table", noise(1, 300_000));
    let old = fixture.write("old", "old");
    let volume = fixture.volume.clone();
    let mut writers = fake_writers(|| {
        fs::write(&table, noise(2, 100_000)).unwrap();
        fs::rename(&old, volume.join("new")).unwrap();
    });
    let taken = fixture.take_busy(&mut writers).unwrap().unwrap();
    assert_eq!((writers.pauses, taken.pause_ms, &taken.listing), (1, 7, &None));
    let copy = fixture.unpack(&taken);
    assert!(fs::read(copy.join("table")).unwrap() == noise(2, 100_000));
    assert_eq!((copy.join("old").exists(), copy.join("new").exists()), (false, true));

    let mut hasty = FakeWriters { pause: PauseOutcome::Expired, ..fake_writers(|| {}) };
    let failed = fixture.take_busy(&mut hasty);
    assert!(matches!(failed, Err(SnapshotError::PauseTooShort { .. })), "{failed:?}");
    assert_eq!(fixture.link.list(FileKind::Snapshot).unwrap().len(), 1);
}

#[test]
fn large_import_needs_no_space_in_the_shadow_and_few_requests_later() {
    let mut fixture = Fixture::new();
    for number in 0..1100 {
        fixture.write(format!("{number}/file"), number.to_string());
    }
    // Only files that have settled are taken from a draft.
    fixture.take();
    let scratch = fixture.root.path().join("scratch");
    fs::remove_dir_all(&scratch).unwrap();
    fixture.last = None;
    let snapshot = fixture.take();
    assert_eq!(fs::read_dir(scratch.join("shadow")).unwrap().count(), 0);
    fs::remove_dir_all(scratch).unwrap();
    fixture.link.reads.store(0, Ordering::Relaxed);
    assert_eq!(fs::read_to_string(fixture.unpack(&snapshot).join("1099/file")).unwrap(), "1099");
    assert!(fixture.link.reads.load(Ordering::Relaxed) < 20);
}

#[test]
fn files_that_differ_only_in_their_inode_are_told_apart() {
    let mut fixture = Fixture::new();
    let time = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
    // The kernel's clock for files ticks every few milliseconds.
    let are_twins = (0..1000).any(|_| {
        let files = [fixture.write("a/file", "one"), fixture.write("b/file", "two")]
            .map(|path| File::open(path).unwrap());
        for file in &files {
            file.set_modified(time).unwrap();
        }
        let [one, other] = files.map(|file| file.metadata().unwrap().ctime_nsec());
        one == other
    });
    assert!(are_twins);
    fixture.take();
    for (from, to) in [("a", "c"), ("b", "a")] {
        fs::rename(fixture.volume.join(from), fixture.volume.join(to)).unwrap();
    }
    let snapshot = fixture.take();
    assert_eq!(fs::read_to_string(fixture.unpack(&snapshot).join("a/file")).unwrap(), "two");
}

#[test]
fn volume_above_its_limit_is_left_out() {
    let fixture = Fixture::new();
    fixture.write("table", "12345");
    let mut request = fixture.request();
    request.sources[0].size_max = Some(4);
    let taken = take_snapshot(&fixture.repository(), &request, &mut fake_writers(|| {})).unwrap();
    assert_eq!(
        (taken.snapshot, taken.left_out),
        (None, [("db".to_owned(), OmissionReason::TooLarge)].into())
    );
}

#[test]
fn file_that_cannot_be_read_fails_the_snapshot() {
    struct Thief(PathBuf);
    impl Writers for Thief {
        fn pause(&mut self) -> Result<(), SnapshotError> {
            Ok(())
        }

        fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
            fs::remove_dir_all(&self.0).unwrap();
            Ok(PauseOutcome::Lasted(Duration::ZERO))
        }
    }
    let mut fixture = Fixture::new();
    fixture.write("table", "rows");
    let mut thief = Thief(fixture.root.path().join("scratch/shadow"));
    let failed = fixture.take_busy(&mut thief).unwrap_err();
    assert!(failed.to_string().starts_with("cannot read db/"), "{failed}");
}

#[test]
fn volume_that_is_deleted_meanwhile_gets_no_empty_snapshot() {
    struct Pruner(PathBuf);
    impl Writers for Pruner {
        fn pause(&mut self) -> Result<(), SnapshotError> {
            Ok(())
        }

        fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
            fs::rename(&self.0, self.0.with_extension("gone")).unwrap();
            fs::create_dir(&self.0).unwrap();
            Ok(PauseOutcome::Lasted(Duration::ZERO))
        }
    }
    let mut fixture = Fixture::new();
    let mut pruner = Pruner(fixture.volume.clone());
    assert_eq!(
        fixture.take_busy(&mut pruner).unwrap_err().to_string(),
        "db was deleted in the meantime"
    );
}

#[test]
fn directory_that_has_become_a_link_is_not_followed() {
    let fixture = Fixture::new();
    symlink("/etc", fixture.volume.join("directory")).unwrap();
    let request = fixture.request();
    let volume = ScannedVolume::open(&request.sources[0], &request.scratch).unwrap();
    assert!(volume.root.open(Path::new("db/directory/passwd")).is_err());
    assert_eq!(volume.count_entries(|_| true), 2);
}

#[test]
fn broken_upload_is_no_damage_and_a_prune_removes_what_it_left() {
    let mut fixture = Fixture::new();
    fixture.write("table", "rows");
    let first = fixture.take();
    fixture.write("large", noise(1, 10 << 20));
    fixture.link.writes_left.store(1, Ordering::Relaxed);
    let failed = fixture.take_with(&mut fake_writers(|| {}));
    assert_eq!(failed, Err(SnapshotError::Unavailable("the link is down".to_owned())));
    fixture.link.directory.prune(PASSWORD, &[first.id.clone()].into(), true).unwrap();
    let packs = fixture.link.list(FileKind::Pack).unwrap();
    assert!(packs.iter().map(|(_, size)| size).sum::<u32>() < 10_000, "{packs:?}");
    assert_eq!(fs::read_to_string(fixture.unpack(&first).join("table")).unwrap(), "rows");
}

#[test]
fn damaged_pack_is_an_error_and_a_check_saves_the_rest() {
    let mut fixture = Fixture::new();
    fixture.write("small", "rows");
    let first = fixture.take();
    fixture.write("large", noise(1, 500_000));
    let second = fixture.take();
    let directory = fixture.link.directory.clone();
    let (pack, _) =
        directory.list(FileKind::Pack).unwrap().into_iter().max_by_key(|(_, size)| *size).unwrap();
    let pack =
        File::options().write(true).open(directory.0.join("data").join(&pack[..2]).join(pack));
    pack.unwrap().write_all_at(b"flip", 1000).unwrap();
    assert!(matches!(fixture.try_unpack(&second.id), Err(SnapshotError::Damaged(_))));

    let kept = BTreeSet::from([first.id.clone(), second.id.clone()]);
    let mut damaged = directory.verify_and_remove_damaged(PASSWORD, &kept).unwrap();
    let rest = fixture.try_unpack(&damaged.remove(&second.id).unwrap().unwrap()).unwrap();
    assert!(
        damaged.is_empty() && rest.join("small").exists() && rest.join("large.damaged").exists()
    );
    fixture.last = Some(first);
    let third = fixture.take();
    assert!(fs::read(fixture.unpack(&third).join("large")).unwrap() == noise(1, 500_000));
}

#[test]
fn store_takes_no_file_under_a_wrong_name() {
    let Fixture { link: Link { directory, .. }, root: _root, .. } = Fixture::new();
    for (kind, id) in [
        (FileKind::Config, id_of(b"x")),
        (FileKind::Pack, id_of(b"y")),
        (FileKind::Index, "../x".into()),
    ] {
        assert_eq!(
            directory.write(kind, &id, "x".into()).unwrap_err().kind(),
            io::ErrorKind::InvalidInput
        );
    }
}

/// A snapshot source with arbitrary files below `db`, as a malicious volume owner could write them.
struct Forged(Vec<(&'static str, Node)>);

impl ReadSource for Forged {
    type Open = &'static [u8];
    type Iter = std::vec::IntoIter<RusticResult<ReadSourceEntry<Self::Open>>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let entry = |(path, node): &(&str, Node)| {
            Ok(ReadSourceEntry {
                path: Path::new("/db").join(path),
                node: node.clone(),
                open: Some(&b"x"[..]),
            })
        };
        self.0.iter().map(entry).collect::<Vec<_>>().into_iter()
    }
}

#[test]
fn forged_snapshot_writes_nothing_outside_its_directory() {
    let fixture = Fixture::new();
    let node = |name: &str, kind| Node::new_node(name.as_ref(), kind, Metadata::default());
    let link = ("up", node("up", NodeType::from_link(Path::new(".."))));
    for nodes in [
        vec![("x", node("../escaped", NodeType::File))],
        vec![link.clone(), ("x", node("up/escaped", NodeType::File))],
        vec![
            link,
            ("up", node("up", NodeType::Dir)),
            ("up/escaped", node("escaped", NodeType::File)),
        ],
    ] {
        let forged = fixture.repository().with_open(|repository| {
            let options = BackupOptions::default();
            let repository = repository.to_indexed_ids()?;
            Ok(repository.archive(
                &options,
                &Forged(nodes),
                SnapshotFile::default(),
                &["/db".into()],
            )?)
        });
        assert!(fixture.try_unpack(&forged.unwrap().id.to_hex()).is_err());
        assert!(!fixture.root.path().join("escaped").exists());
    }
}

/// Describes everything that a restore must reproduce, one line per path. Hard links show the first
/// name of their file.
fn tree(root: &Path) -> Vec<String> {
    let mut paths = vec![root.to_owned()];
    let mut lines = Vec::new();
    let mut firsts = BTreeMap::new();
    while let Some(path) = paths.pop() {
        let found = path.symlink_metadata().unwrap();
        let name = path.strip_prefix(root).unwrap();
        if found.is_dir() {
            let inner = fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
            paths.extend(inner.collect::<BTreeSet<_>>());
        }
        let content = found.is_file().then(|| id_of(&fs::read(&path).unwrap()));
        let first = firsts.entry(found.ino()).or_insert_with(|| name.to_owned());
        let attribute = rustix::fs::lgetxattr(&path, "user.mark", &mut [0; 4]).is_ok();
        let facts = (found.mode(), found.modified().unwrap(), attribute, fs::read_link(&path).ok());
        lines.push(format!("{name:?} {first:?} {content:?} {facts:?}"));
    }
    lines
}

/// Applies one pseudo-random file operation, chosen by four bytes. Many operations fail, such as
/// those below a file.
fn change(root: &Path, [kind, one, other, size]: [u8; 4]) -> io::Result<()> {
    let place = |index: u8| root.join(["a", "b", "c", "a/a", "a/b", "b/a"][usize::from(index % 6)]);
    let path = place(one);
    let length = usize::from(size) * 1000;
    let is_link = |path: &Path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_symlink());
    let open = || File::options().write(true).create(true).truncate(false).open(&path);
    match kind % 12 {
        0 => fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)),
        1 => fs::rename(&path, place(other)),
        _ if is_link(&path) => Ok(()),
        2 => fs::create_dir(&path),
        3 => symlink("nowhere", &path),
        4 => fs::hard_link(place(other), &path),
        5 => open()?.set_len(length as u64),
        6 => open()?.write_all_at(&vec![0; length], 0),
        7 => fs::set_permissions(&path, Permissions::from_mode(0o700 | u32::from(size & 0o77))),
        8 => Ok(rustix::fs::removexattr(&path, "user.mark")
            .or_else(|_| setxattr(&path, "user.mark", b"set", XattrFlags::empty()))?),
        _ => open()?.write_all_at(&noise(size, length), u64::from(other) * 500),
    }
}

#[test]
fn unpacking_over_the_snapshot_before_gives_the_same_as_the_volume() {
    let mut fixture = Fixture::new();
    let copy = fixture.root.path().join("copy");
    let mut base = None::<String>;
    fs::create_dir(&copy).unwrap();
    for round in 0..60 {
        for bytes in noise(round, 4 * 8).as_chunks().0 {
            let _ = change(&fixture.volume, *bytes);
        }
        let consistency =
            [ConsistencyMethod::Draft, ConsistencyMethod::Stopped][usize::from(round % 2)];
        let request = SnapshotRequest { consistency, unless_listing: None, ..fixture.request() };
        let taken = take_snapshot(
            &fixture.repository(),
            &request,
            &mut fake_writers(|| panic!("it needs no pause")),
        );
        let snapshot = taken.unwrap().snapshot.unwrap();
        fixture
            .repository()
            .unpack_over(base.as_deref(), &snapshot.id, "db", &copy, PrivilegePolicy::Keep.into())
            .unwrap();
        assert_eq!(tree(&copy), tree(&fixture.volume), "round {round}");
        base = Some(snapshot.id.clone());
        fixture.last = Some(snapshot);
    }
    assert_eq!(fs::read_dir(fixture.root.path().join("scratch/shadow")).unwrap().count(), 0);
}

#[test]
fn host_directory_has_only_its_own_files_and_must_still_be_the_inspected_one() {
    let fixture = Fixture::new();
    for path in ["album.db", "photos/1", "photos/share/2"] {
        fixture.write(path, path);
    }
    let metadata = fs::metadata(&fixture.volume).unwrap();
    let whole = HostSource {
        device: metadata.dev(),
        inode: metadata.ino(),
        file: None,
        excluded: Vec::new(),
    };
    let files = |host: HostSource| {
        let source = SourceVolume {
            host: Some(host),
            ..SourceVolume::new("/srv/a", fixture.volume.clone())
        };
        let request = SnapshotRequest { sources: vec![source], ..fixture.request() };
        let taken =
            take_snapshot(&fixture.repository(), &request, &mut fake_writers(|| ())).ok()?;
        let copy = tempfile::tempdir_in(fixture.root.path()).unwrap().keep();
        fixture.repository().unpack(&taken.snapshot?.id, "/srv/a", &copy).unwrap();
        let names =
            ["album.db", "photos/1", "photos/share/2", raptor_model::host_directory::FILE_ENTRY];
        Some(names.map(|name| fs::read_to_string(copy.join(name)).unwrap_or_default()))
    };

    let without_share = HostSource { excluded: vec!["photos/share".into()], ..whole.clone() };
    assert_eq!(files(without_share).unwrap(), ["album.db", "photos/1", "", ""]);
    let single = HostSource { file: Some("album.db".into()), ..whole.clone() };
    assert_eq!(files(single).unwrap(), ["", "", "", "album.db"]);
    assert_eq!(files(HostSource { inode: whole.inode + 1, ..whole }), None);
}

#[test]
fn unpacking_over_the_snapshot_before_reads_only_what_has_changed() {
    let mut fixture = Fixture::new();
    let table = fixture.write("table", noise(1, 20 << 20));
    let first = fixture.take();
    let copy = fixture.unpack(&first);
    File::options().write(true).open(&table).unwrap().write_all_at(b"row", 5 << 20).unwrap();
    let second = fixture.take();
    let packs = fixture.link.list(FileKind::Pack).unwrap();
    for (pack, _) in packs.iter().filter(|(_, size)| *size > 1 << 20) {
        fixture.link.directory.remove(FileKind::Pack, pack).unwrap();
    }
    fixture
        .repository()
        .unpack_over(Some(&first.id), &second.id, "db", &copy, PrivilegePolicy::Keep.into())
        .unwrap();
    assert_eq!(tree(&copy), tree(&fixture.volume));
}

#[test]
fn snapshot_of_stopped_tasks_fails_if_something_else_writes() {
    /// A repository connection that changes a file of the volume while the snapshot is uploaded.
    struct FileChangingLink(Link, PathBuf);
    impl RepositoryFiles for FileChangingLink {
        fn list(&self, kind: FileKind) -> io::Result<Vec<(String, u32)>> {
            self.0.list(kind)
        }

        fn read(&self, kind: FileKind, id: &str) -> io::Result<Bytes> {
            self.0.read(kind, id)
        }

        fn write(&self, kind: FileKind, id: &str, content: Bytes) -> io::Result<()> {
            fs::write(&self.1, "more rows").and_then(|()| self.0.write(kind, id, content))
        }
    }
    let fixture = Fixture::new();
    let repository = SnapshotRepository::new(
        FileChangingLink(fixture.link.clone(), fixture.write("table", "rows")),
        PASSWORD,
        None,
    );
    let request = SnapshotRequest { consistency: ConsistencyMethod::Stopped, ..fixture.request() };
    let taken = take_snapshot(&repository, &request, &mut fake_writers(|| {}));
    assert_eq!(taken.unwrap_err(), SnapshotError::Unpaused("db/table".to_owned()));
}
