//! Facts about the machine that the agent runs on.

use std::net::Ipv4Addr;

use data_encoding::HEXLOWER;
use procfs_core::FromRead as _;
use procfs_core::process::{Stat, Status};
use raptor_api::metrics::count_to_sample_value;
use raptor_api::{MetricFamily, MetricKind};
use raptor_model::timeouts::SSHD_GREETING_TIMEOUT;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Returns the name of the operating system from `/etc/os-release`, such as
/// `Debian GNU/Linux 13 (trixie)`. Falls back to a generic name such as `linux`.
pub fn os_name() -> String {
    let text = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    pretty_name(&text).unwrap_or_else(|| std::env::consts::OS.to_owned())
}

fn pretty_name(os_release: &str) -> Option<String> {
    let value = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    let value = value.trim().trim_matches(['"', '\'']);
    if value.is_empty() {
        return None;
    }
    Some(value.chars().take(100).collect())
}

/// Returns whether an SSH server sends its greeting on `port` of this machine (RFC 4253, section
/// 4.2).
async fn greets_as_ssh(port: u16) -> bool {
    let greeting = async {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?;
        let mut start = [0u8; 4];
        socket.read_exact(&mut start).await.ok()?;
        Some(&start == b"SSH-")
    };
    timeout(SSHD_GREETING_TIMEOUT, greeting).await.ok().flatten().unwrap_or(false)
}

/// Returns the port on which this machine's `sshd` listens. Returns `None` if there is no
/// `login_port`, or no server is found.
///
/// `login_port` is the port of the first login. Port 22 is tried too, because another host may have
/// forwarded the login port.
pub async fn listening_ssh_port(login_port: Option<u16>) -> Option<u16> {
    const DEFAULT_PORT: u16 = 22;
    let login_port = login_port?;
    if greets_as_ssh(login_port).await {
        return Some(login_port);
    }
    if login_port != DEFAULT_PORT && greets_as_ssh(DEFAULT_PORT).await {
        return Some(DEFAULT_PORT);
    }
    None
}

/// Returns a fingerprint that differs between this machine and a copy of its disk. It is a hash of
/// the container's id, or else of the ids of the mainboard and the network cards. Returns `None` if
/// there are no such ids.
pub(crate) fn hardware_fingerprint() -> Option<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let ids = match container_id(&mounts) {
        Some(container) => vec![container.to_owned()],
        None => mainboard_id().into_iter().chain(mac_addresses()).collect(),
    };
    if ids.is_empty() {
        return None;
    }

    let digest = Sha256::digest(ids.join("\n"));
    Some(HEXLOWER.encode(&digest[..16]))
}

/// Returns the id of the Docker container with this mount table. Docker mounts files from a
/// directory whose path contains the id.
fn container_id(mounts: &str) -> Option<&str> {
    let id = mounts.split("/containers/").nth(1)?.split('/').next()?;
    let is_id = id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_id { Some(id) } else { None }
}

fn mainboard_id() -> Option<String> {
    let id = std::fs::read_to_string("/sys/class/dmi/id/product_uuid").ok()?;
    Some(id.trim().to_lowercase()).filter(|id| !id.is_empty())
}

/// Returns the sorted MAC addresses of the physical network cards.
fn mac_addresses() -> Vec<String> {
    let entries = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let cards = entries.map(|entry| entry.path()).filter(|path| path.join("device").exists());
    let mut found: Vec<String> =
        cards.filter_map(|path| std::fs::read_to_string(path.join("address")).ok()).collect();
    found.sort();
    found
}

/// Returns the CPU time, resident memory and open file descriptors of this process, under the
/// standard names of Prometheus' client libraries. Values that cannot be read are left out.
pub fn process_metrics() -> Vec<MetricFamily> {
    let mut families = Vec::new();
    let mut add = |name: &str, kind: MetricKind, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            families.push(MetricFamily::new(name, kind, help).with_sample(&[], value));
        }
    };
    let ticks = Stat::from_file("/proc/self/stat")
        .ok()
        .map(|stat| count_to_sample_value(stat.utime + stat.stime));
    let cpu =
        ticks.map(|ticks| ticks / count_to_sample_value(rustix::param::clock_ticks_per_second()));
    let kilobytes = Status::from_file("/proc/self/status").ok().and_then(|status| status.vmrss);
    let resident = kilobytes.map(|kilobytes| count_to_sample_value(kilobytes * 1024));
    add("process_cpu_seconds_total", MetricKind::Counter, "Processor time spent.", cpu);
    add("process_resident_memory_bytes", MetricKind::Gauge, "Memory in use.", resident);
    let files = std::fs::read_dir("/proc/self/fd")
        .ok()
        .map(|files| count_to_sample_value(files.count() as u64));
    add("process_open_fds", MetricKind::Gauge, "Open file descriptors.", files);
    families
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[test]
    fn container_id_is_read_from_the_mount_table() {
        let id = "0123456789abcdef".repeat(4);
        let mounts =
            format!("609 594 8:1 /var/lib/docker/containers/{id}/hostname /etc/hostname rw");
        assert_eq!(container_id(&mounts), Some(id.as_str()));
        assert_eq!(container_id("1 2 8:1 /srv/containers/web/data /data rw"), None);
        assert_eq!(hardware_fingerprint(), hardware_fingerprint());
    }

    #[test]
    fn process_metrics_have_plausible_values() {
        let names = |families: Vec<MetricFamily>| -> Vec<(String, f64)> {
            families.into_iter().map(|family| (family.name, family.samples[0].value)).collect()
        };
        let metrics = names(process_metrics());
        assert_eq!(metrics.len(), 3, "{metrics:?}");
        // A test process uses more than a megabyte and has open standard streams.
        assert!(metrics[1].1 > 1e6 && metrics[1].1 < 1e11, "{metrics:?}");
        assert!(metrics[2].1 >= 3.0, "{metrics:?}");
    }

    #[test]
    fn operating_system_name_is_read_with_and_without_quotes() {
        let quoted = "NAME=x\nPRETTY_NAME=\"Debian GNU/Linux 13 (trixie)\"\n";
        assert_eq!(pretty_name(quoted).as_deref(), Some("Debian GNU/Linux 13 (trixie)"));
        assert_eq!(pretty_name("PRETTY_NAME=Alpine"), Some("Alpine".to_owned()));
        assert_eq!(pretty_name("NAME=x"), None);
    }

    #[tokio::test]
    async fn port_counts_as_ssh_only_if_it_sends_an_ssh_greeting() {
        for (greeting, counts) in [(&b"SSH-2.0-x\r\n"[..], true), (b"HTTP/1.1", false)] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let server = tokio::spawn(async move {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.write_all(greeting).await.unwrap();
            });
            assert_eq!(greets_as_ssh(port).await, counts);
            server.await.unwrap();
        }
    }
}
