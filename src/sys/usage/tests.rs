//! The samples were recorded from real kernels, while Docker ran a container with
//! `--memory 64m --cpus 0.5`. Each file in a sample follows a line `==> PATH <==`. The v2 sample
//! also has the host's files, without the line `intr`.

use tempfile::TempDir;

use super::*;

const V1: &str = include_str!("samples/cgroup-v1.txt");
const V1_ID: &str = "f5b1ccd85a631369d80a0237534148e84cd8e021c8ab0d2d02d2a700c4a07660";
const V1_PID: u32 = 15895;

const V2: &str = include_str!("samples/cgroup-v2.txt");
const V2_ID: &str = "702cf9d41705bdb374c2a8f2089ed89c740b376dd9d5451c5494f66fa0d01b75";
const V2_PID: u32 = 250;

/// A directory with the files of a sample.
struct Recording(TempDir);

impl Recording {
    fn new(sample: &str) -> Self {
        let recording = Self(tempfile::tempdir().unwrap());
        for file in sample.split("==> /").skip(1) {
            let (path, content) = file.split_once(" <==\n").unwrap();
            recording.write(path, content);
        }
        recording
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn files(&self) -> UsageReader {
        UsageReader::below(self.0.path())
    }
}

/// `docker stats` showed 25.32 MiB, 1.09 kB received, and no disk traffic although the container
/// had written 4 MiB.
fn v1_container() -> Counters {
    Counters {
        cpu_time: Some(Duration::from_nanos(46_551_456)),
        cpu_limit_cores: Some(0.5),
        memory_bytes: Some(26_546_176),
        memory_limit_bytes: Some(64 << 20),
        disk: None,
        network: Some(IoBytes { in_bytes: 1086, out_bytes: 0 }),
    }
}

/// `docker stats` showed 25.35 MiB, 1.11 kB received and 4.19 MB written.
fn v2_container() -> Counters {
    Counters {
        cpu_time: Some(Duration::from_micros(790_444)),
        cpu_limit_cores: Some(0.5),
        memory_bytes: Some(26_578_944),
        memory_limit_bytes: Some(64 << 20),
        disk: Some(IoBytes { in_bytes: 0, out_bytes: 4 << 20 }),
        network: Some(IoBytes { in_bytes: 1112, out_bytes: 0 }),
    }
}

#[test]
fn container_has_the_values_of_docker_stats_with_both_cgroup_versions() {
    assert_eq!(Recording::new(V1).files().container_counters(V1_ID, V1_PID), v1_container());
    assert_eq!(Recording::new(V2).files().container_counters(V2_ID, V2_PID), v2_container());
}

#[test]
fn container_is_found_from_a_child_cgroup_but_not_from_a_reused_pid() {
    let recording = Recording::new(V2);

    recording.write("proc/250/cgroup", &format!("0::/docker/{V2_ID}/init.scope\n"));
    assert_eq!(recording.files().container_counters(V2_ID, V2_PID), v2_container());

    recording.write("proc/250/cgroup", "0::/docker\n");
    assert_eq!(recording.files().container_counters(V2_ID, V2_PID), Counters::default());
}

#[test]
fn container_without_limits_has_none() {
    let v1 = V1.replace("\n67108864\n", "\n9223372036854771712\n").replace("\n50000\n", "\n-1\n");
    let v2 = V2.replace("\n67108864\n", "\nmax\n").replace("\n50000 ", "\nmax ");

    for counters in [
        Recording::new(&v1).files().container_counters(V1_ID, V1_PID),
        Recording::new(&v2).files().container_counters(V2_ID, V2_PID),
    ] {
        assert!(counters.memory_bytes.is_some());
        assert_eq!(counters.memory_limit_bytes, None);
        assert_eq!(counters.cpu_limit_cores, None);
    }
}

#[test]
fn disk_traffic_of_cgroup_v1_is_read_where_the_kernel_counts_it() {
    let counted = "8:0 Read 4096\n8:0 Write 512\n8:0 Total 4608\n8:16 Write 512\nTotal 5120\n";
    let counters =
        Recording::new(&V1.replace("Total 0\n", counted)).files().container_counters(V1_ID, V1_PID);

    assert_eq!(counters.disk, Some(IoBytes { in_bytes: 4096, out_bytes: 1024 }));
}

#[test]
fn host_counts_each_byte_once() {
    // The recorded host had no network card and no partitions, so these lines are added.
    let sample = V2
        .replace("docker0:", "  ens3: 700 1 0 0 0 0 0 0 900 1 0 0 0 0 0 0\n bond0:")
        .replace(" 254       0 vda ", " 254 1 vda1 1 0 50 0 1 0 50 0\n 254 0 vda ");
    let recording = Recording::new(&sample);
    recording.write("sys/block/vda/device", "");
    recording.write("sys/class/net/ens3/device", "");

    let expected = Counters {
        cpu_time: Some(ticks_to_duration(1355 + 1271 + 1)),
        cpu_limit_cores: Some(2.0),
        memory_bytes: Some((3_041_224 - 2_767_588) * 1024),
        memory_limit_bytes: Some(3_041_224 * 1024),
        disk: Some(IoBytes { in_bytes: 2194 * 512, out_bytes: 48_568 * 512 }),
        network: Some(IoBytes { in_bytes: 700, out_bytes: 900 }),
    };
    assert_eq!(recording.files().machine_counters(), expected);
}

#[test]
fn machine_that_is_a_container_has_the_usage_and_the_limits_of_that_container() {
    // Inside a container, its own cgroup is at the top of each mount.
    let v1 = Recording::new(&V1.replace(&format!("/docker/{V1_ID}/"), "/"));
    assert_eq!(v1.files().machine_counters(), Counters { network: None, ..v1_container() });

    let v2 = Recording::new(&V2.replace(&format!("/docker/{V2_ID}/"), "/"));
    assert_eq!(v2.files().machine_counters(), Counters { network: None, ..v2_container() });

    v2.write("sys/fs/cgroup/memory.max", "max\n");
    assert_eq!(v2.files().machine_counters().memory_limit_bytes, Some(3_041_224 * 1024));

    // Only the root cgroup has this file.
    v1.write("sys/fs/cgroup/memory/release_agent", "");
    assert_eq!(v1.files().machine_counters().memory_bytes, None);
}

#[test]
fn container_inside_a_container_is_found_below_the_root_of_the_mount() {
    let nested = V1
        .replace(":/docker/", ":/docker/outer/docker/")
        .replace(" / /sys/fs/cgroup/", " /docker/outer /sys/fs/cgroup/");

    assert_eq!(Recording::new(&nested).files().container_counters(V1_ID, V1_PID), v1_container());
}
