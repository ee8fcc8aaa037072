//! Tests volumes that are large, sparse, deep, or too big for their repository.

use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use raptor_model::snapshot::RepositorySpace;
use rustic_core::CheckOptions;

use super::*;
use crate::capture::WATCHED_FILES_MIN;
use crate::listing::{FileStamp, file_or_directory_node};
use crate::shadow::ShadowLocations;

impl Fixture {
    /// Adds the volume `media`, and returns a request for both volumes.
    fn request_with_media(&self, free_bytes: u64) -> SnapshotRequest {
        let directory = self.root.path().join("media");
        fs::create_dir_all(&directory).unwrap();
        let mut request = self.request();
        request.sources.push(SourceVolume::new("media", directory));
        request.space = Some(RepositorySpace { free_bytes, headroom_bytes: 0 });
        request.may_leave_out = true;
        request
    }

    fn take_request(&self, request: &SnapshotRequest) -> Result<TakenSnapshot, SnapshotError> {
        take_snapshot(&self.repository(), request, &mut fake_writers(|| {}))
    }

    fn check_repository(&self) {
        let options = CheckOptions::default().read_data(true);
        self.repository().with_open(|repository| Ok(repository.check(options)?.is_ok()?)).unwrap();
    }
}

#[test]
fn volume_that_does_not_fit_is_not_sent_and_the_other_is_copied() {
    let fixture = Fixture::new();
    fixture.write("table", "rows");
    let mut request = fixture.request_with_media(500_000);
    let film = fixture.write("../media/film", noise(1, 1_000_000));

    let taken = fixture.take_request(&request).unwrap();
    let reason = &taken.left_out["media"];
    assert!(
        matches!(reason, OmissionReason::DoesNotFit { needed_bytes: 1_000_000..1_010_000, .. }),
        "{reason}"
    );
    assert_eq!(taken.snapshot.unwrap().volumes.keys().collect::<Vec<_>>(), ["db"]);
    let packs = fixture.link.list(FileKind::Pack).unwrap();
    assert!(packs.iter().all(|(_, size)| *size < 10_000), "{packs:?}");

    request.may_leave_out = false;
    assert!(matches!(fixture.take_request(&request), Err(SnapshotError::DoesNotFit { .. })));

    fs::write(film, noise(1, 100_000)).unwrap();
    assert_eq!(fixture.take_request(&request).unwrap().snapshot.unwrap().volumes.len(), 2);
    fixture.check_repository();
}

#[test]
fn volume_that_outlasts_the_pause_does_not_stop_the_other() {
    let fixture = Fixture::new();
    let mut request = fixture.request_with_media(u64::MAX);
    let write_table = || drop(fixture.write("table", vec![1; 128 << 20]));
    let take_too_slowly = |request: &SnapshotRequest| {
        let mut writers = FakeWriters { pause: PauseOutcome::Expired, ..fake_writers(write_table) };
        take_snapshot(&fixture.repository(), request, &mut fixture.write_until_paused(&mut writers))
    };

    request.may_leave_out_slowest = true;
    let taken = take_too_slowly(&request).unwrap();
    assert!(matches!(taken.left_out["db"], OmissionReason::PauseTooShort { .. }));
    assert_eq!(taken.snapshot.unwrap().volumes.keys().collect::<Vec<_>>(), ["media"]);

    request.may_leave_out_slowest = false;
    assert!(matches!(take_too_slowly(&request), Err(SnapshotError::PauseTooShort { .. })));
}

#[test]
fn large_file_fits_if_its_changes_do() {
    let mut fixture = Fixture::new();
    let table = fixture.write("table", noise(1, 1_000_000));
    fixture.take();
    File::options().write(true).open(table).unwrap().write_all_at(b"row", 0).unwrap();
    fixture.write("log", "a line\n".repeat(200_000));

    let taken = fixture.take_request(&fixture.request_with_media(200_000)).unwrap();
    assert_eq!(taken.left_out, BTreeMap::new());
}

#[test]
fn volume_that_cannot_be_read_does_not_stop_the_other() {
    let fixture = Fixture::new();
    let mut request = fixture.request_with_media(u64::MAX);
    request.sources[1].directory = fixture.write("no-directory", "");

    let taken = fixture.take_request(&request).unwrap();
    assert!(matches!(taken.left_out["media"], OmissionReason::Failed { .. }));
    assert!(taken.snapshot.unwrap().volumes.contains_key("db"));
}

#[test]
fn paths_that_are_too_long_or_deep_are_skipped_and_named() {
    for deep in [format!("{:0250}/", 0).repeat(14), "d/".repeat(300)] {
        let fixture = Fixture::new();
        fixture.write(deep + "file", "");
        fixture.write("table", "rows");

        let taken = fixture.take_request(&fixture.request()).unwrap();
        assert!(matches!(taken.left_out["db"], OmissionReason::Incomplete { .. }));
        assert!(taken.snapshot.as_ref().unwrap().volumes["db"].is_incomplete);
        assert!(fixture.unpack(&taken.snapshot.unwrap()).join("table").exists());
    }
}

#[test]
fn cache_that_a_power_cut_has_truncated_is_not_used() {
    let mut fixture = Fixture::new();
    fixture.write("table", "rows");
    let snapshot = fixture.take();
    let cached: Vec<_> = fs::read_dir(fixture.root.path().join("scratch/cache")).unwrap().collect();
    assert!(!cached.is_empty());
    for file in cached {
        fs::write(file.unwrap().path(), "").unwrap();
    }
    assert_eq!(tree(&fixture.unpack(&snapshot)), tree(&fixture.volume));
}

#[test]
fn holes_of_a_busy_file_are_not_counted_read_or_filled() {
    const LENGTH: u64 = 100_000_000_000;
    let mut fixture = Fixture::new();
    let disk = File::create(fixture.volume.join("disk")).unwrap();
    disk.set_len(LENGTH).unwrap();
    disk.write_all_at(b"old", LENGTH / 2).unwrap();
    let first = fixture.take();
    let copy = fixture.unpack(&first);

    let mut writers = fake_writers(|| {
        disk.set_len(0).unwrap();
        disk.set_len(LENGTH).unwrap();
        disk.write_all_at(b"new", LENGTH / 3).unwrap();
    });
    let second = fixture.take_busy(&mut writers).unwrap().unwrap();
    assert!(second.volumes["db"].size_bytes < 1 << 20);

    fixture
        .repository()
        .unpack_over(Some(&first.id), &second.id, "db", &copy, PrivilegePolicy::Keep.into())
        .unwrap();
    let restored = File::open(copy.join("disk")).unwrap();
    for (offset, expected) in [(LENGTH / 2, [0; 3]), (LENGTH / 3, *b"new")] {
        let mut found = [1; 3];
        restored.read_exact_at(&mut found, offset).unwrap();
        assert_eq!(found, expected);
    }
    assert_eq!(restored.metadata().unwrap().len(), LENGTH);
    assert!(restored.metadata().unwrap().blocks() < 1024);
    fixture.check_repository();
}

#[test]
fn shadow_and_content_hash_do_not_depend_on_where_the_holes_are() {
    let fixture = Fixture::new();
    let request = SnapshotRequest { consistency: ConsistencyMethod::Stopped, ..fixture.request() };
    let mut shadow =
        ShadowLocations::new(&request.scratch, "db", &fixture.volume).create_shadow().unwrap();
    let path = fixture.volume.join("file");

    for round in 0..12 {
        let file = File::create(&path).unwrap();
        for [place, length] in noise(round, 10).as_chunks().0 {
            file.write_all_at(&vec![*length; usize::from(*length) * 300], u64::from(*place) * 4000)
                .unwrap();
        }
        let length = u64::from(20 + round) << 15;
        file.set_len(length).unwrap();
        let content = fs::read(&path).unwrap();

        shadow.update_copy(&path, &File::open(&path).unwrap(), length).unwrap();
        assert!(fs::read(shadow.path_of_copy(&path)).unwrap() == content, "round {round}");

        let sparse = fixture.take_request(&request).unwrap().snapshot.unwrap();
        assert_eq!(tree(&fixture.unpack(&sparse)), tree(&fixture.volume));
        fs::write(&path, content).unwrap();
        let dense = fixture.take_request(&request).unwrap().snapshot.unwrap();
        assert_eq!(sparse.volumes["db"].content, dense.volumes["db"].content);
    }
}

#[test]
fn snapshot_that_reuses_trees_equals_one_that_reads_everything() {
    let mut fixture = Fixture::new();
    for path in ["quiet/deep/file", "edited/deep/file", "edited/same", "emptied/file"] {
        fixture.write(path, path);
    }
    fixture.take();
    fixture.write("edited/deep/file", "new");
    fs::remove_file(fixture.volume.join("emptied/file")).unwrap();

    let incremental = fixture.take();
    assert_eq!(tree(&fixture.unpack(&incremental)), tree(&fixture.volume));
    fixture.last = None;
    assert_eq!(fixture.take().volumes, incremental.volumes);
}

#[test]
fn hard_link_is_read_again_after_its_device_is_renumbered() {
    let fixture = Fixture::new();
    let path = fixture.write("file", "rows");
    fs::hard_link(&path, fixture.volume.join("link")).unwrap();
    let file = File::open(&path).unwrap();
    let present = FileStamp::from(&rustix::fs::fstat(&file).unwrap()).fingerprint();

    let mut stored = file_or_directory_node(&path, &file).unwrap();
    assert_eq!(FileStamp::from(&stored).fingerprint(), present);

    stored.meta.device_id += 1;
    assert_ne!(FileStamp::from(&stored).fingerprint(), present);
}

#[test]
#[cfg(target_os = "linux")]
fn shadow_is_on_the_disk_with_more_free_space() {
    let fixture = Fixture::new();
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut disks = [fixture.root.path(), memory.path()];
    disks.sort_by_key(|disk| crate::room::free_bytes(disk));
    let [small, large] = disks;

    let place = |home: &Path, volume: PathBuf| {
        fs::create_dir_all(&volume).unwrap();
        let shadow =
            ShadowLocations::new(&home.join("scratch"), "db", &volume).create_shadow().unwrap();
        shadow.path_of_copy(Path::new("db/table"))
    };
    let beside = place(small, large.join("db/_data"));
    assert!(beside.starts_with(large.join("db")));
    assert!(!beside.starts_with(large.join("db/_data")));
    assert!(place(large, small.join("db/_data")).starts_with(large.join("scratch")));

    // Nobody would delete a shadow beside a volume that is not Docker's.
    assert!(place(small, large.join("plain")).starts_with(small.join("scratch")));
}

/// A process that has mapped a file and closed its descriptor. It reads its input into the mapping.
struct MappedWriter(Child);

impl MappedWriter {
    fn start(path: &Path) -> Self {
        const SCRIPT: &str = r"require 'syscall.ph';
            open my $file, '+<', $ARGV[0] or die;
            my $address = syscall &SYS_mmap, 0, 4096, 3, 1, fileno $file, 0;
            close $file;
            syswrite STDOUT, '.' while syscall(&SYS_read, 0, $address, 1) == 1";
        let mut command = Command::new("perl");
        command.args(["-e", SCRIPT]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut writer = Self(command.spawn().unwrap());
        writer.write(b'-');
        writer
    }

    fn write(&mut self, byte: u8) {
        self.0.stdin.as_mut().unwrap().write_all(&[byte]).unwrap();
        self.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    }
}

impl Drop for MappedWriter {
    fn drop(&mut self) {
        // `wait` closes the child's input first, which makes it exit.
        let _ = self.0.wait();
    }
}

/// Writers whose only paused process is `pid`.
struct KnownProcess<F> {
    pid: u32,
    program: FakeWriters<F>,
}

impl<F: FnMut()> Writers for KnownProcess<F> {
    fn pause(&mut self) -> Result<(), SnapshotError> {
        self.program.pause()
    }

    fn paused_processes(&self) -> Option<BTreeSet<i32>> {
        Some([self.pid.cast_signed()].into())
    }

    fn resume(&mut self) -> Result<PauseOutcome, SnapshotError> {
        self.program.resume()
    }
}

#[test]
#[ignore = "needs root: run by ./runtests.sh --all"]
fn watched_volume_has_every_kind_of_write_from_just_before_the_pause() {
    let mut fixture = Fixture::new();
    let volume = fixture.volume.clone();
    crate::watch::Watch::start(&File::open(&volume).unwrap().into()).unwrap();
    for number in 0..WATCHED_FILES_MIN {
        fixture.write(format!("quiet/{number}"), "");
    }
    let linked = fixture.write("quiet/linked", "old");
    fixture.write("left/deep/file", "left");
    fixture.write("right/deep/other", "right");
    let mut staying = MappedWriter::start(&fixture.write("quiet/mapped", "old"));

    for round in 0..3 {
        let mut exiting = Some(MappedWriter::start(&fixture.write("quiet/unmapped", "old")));
        let pid = staying.0.id();
        let program = fake_writers(|| {
            staying.write(round);
            exiting.take().unwrap().write(round);

            let other_name = volume.with_file_name("outside");
            fs::hard_link(&linked, &other_name).unwrap();
            fs::write(&other_name, [round]).unwrap();
            fs::remove_file(other_name).unwrap();

            for (from, to) in [("left", "swap"), ("right", "left"), ("swap", "right")] {
                fs::rename(volume.join(from), volume.join(to)).unwrap();
            }
            fs::remove_file(volume.join(format!("quiet/{round}"))).unwrap();
            for bytes in noise(round, 4 * 30).as_chunks().0 {
                let _ = change(&volume, *bytes);
            }
        });
        let snapshot = fixture.take_busy(&mut KnownProcess { pid, program }).unwrap().unwrap();

        let found = BTreeSet::from_iter(tree(&fixture.unpack(&snapshot)));
        let expected = BTreeSet::from_iter(tree(&volume));
        let wrong: Vec<_> = found.symmetric_difference(&expected).collect();
        assert!(wrong.is_empty(), "round {round}: {wrong:#?}");
    }
    fixture.check_repository();
}
