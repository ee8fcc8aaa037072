//! Finds the addresses from which operators logged in to this machine. raptor's commands record their own;
//! those of plain `ssh` are in the logs of `sshd`.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use raptor_api::bans::BanFault;
use raptor_machines::config::Home;
use raptor_model::Timestamp;
use raptor_store::bans::{LOGIN_RENEWAL, LOGIN_TTL};
use raptor_sys::clock::wall_clock;
use raptor_sys::files::{create_folder, write_atomic};
use raptor_sys::process;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncSeekExt as _, BufReader};
use tokio::time::{Instant, timeout};

use crate::bans::{BanContext, Bans, LOGINS_WAIT};

const LOGS: [&str; 4] =
    ["/var/log/auth.log", "/var/log/auth.log.1", "/var/log/secure", "/var/log/messages"];

/// Only the end of a longer log is read.
const LOG_SIZE_MAX: u64 = 256 * 1024 * 1024;

/// So much of a log is read again, because its last line may have been incomplete.
const OVERLAP_BYTES: u64 = 4096;
const OVERLAP_S: u64 = 60;

const JOURNAL_TIMEOUT: Duration = Duration::from_secs(300);

const CONNECTION: &str = "SSH_CONNECTION";

const LOGINS_MAX: usize = 10_000;

type Logins = BTreeMap<IpAddr, Timestamp>;

/// The client of the SSH session in which this process runs, also below `sudo`.
pub fn ssh_client() -> Option<IpAddr> {
    let connection = process::inherited_variable(CONNECTION)?;
    let address: IpAddr = connection.to_str()?.split(' ').next()?.parse().ok()?;
    Some(address.to_canonical()).filter(|address| !address.is_loopback())
}

/// Whether this process runs in an SSH session whose client it cannot find out. In many containers even root
/// may not read the variables of `sudo`.
pub fn is_ssh_client_hidden() -> bool {
    process::inherited_variable(CONNECTION).is_none() && process::descends_from("sshd")
}

/// Records the client of this process's SSH session, if it has one. A daemon that somebody started through
/// SSH long ago still has the variable, but no session.
pub fn record_session(home: &Home) {
    if home.agent_folder().is_dir() && process::descends_from("sshd") {
        record_client(home);
    }
}

/// The same for a command that no daemon runs. Its SSH server may have another name than `sshd`.
pub fn record_client(home: &Home) {
    if let Some(address) = ssh_client() {
        record(home, address);
    }
}

/// Records that an operator is here from `address`. Each address is an empty file, so that this needs neither
/// a lock nor a running agent. The command must work even if this fails; a member that cannot write refuses
/// to add bans.
pub(super) fn record(home: &Home, address: IpAddr) {
    let (folder, now) = (folder(home), wall_clock());
    let path = folder.join(address.to_string());
    let is_recent = |at: Timestamp| at <= now && now.since(at) < LOGIN_RENEWAL;
    if modified(&path).is_some_and(is_recent) || !home.agent_folder().is_dir() {
        return;
    }
    let _ = create_folder(&folder).and_then(|()| write_atomic(&path, b""));
    for (address, at) in recorded(home) {
        if now.since(at) > LOGIN_TTL {
            let _ = std::fs::remove_file(folder.join(address.to_string()));
        }
    }
}

fn folder(home: &Home) -> PathBuf {
    home.agent_folder().join("logins")
}

fn modified(path: &Path) -> Option<Timestamp> {
    Some(path.metadata().ok()?.modified().ok()?.into())
}

fn recorded(home: &Home) -> Logins {
    let files = std::fs::read_dir(folder(home)).into_iter().flatten().flatten();
    let logins = files.filter_map(|file| {
        Some((file.file_name().to_str()?.parse().ok()?, modified(&file.path())?))
    });
    logins.take(LOGINS_MAX).collect()
}

/// Brings the logins up to now into the list. Returns a problem if that takes long.
pub(super) async fn refresh(bans: &Bans) -> Option<BanFault> {
    if bans.logins.run(LOGINS_WAIT).await { None } else { Some(BanFault::LoginsUnread) }
}

/// Reads logins whenever somebody asks, and each time only the new part of the logs.
pub(super) async fn run(agent: &BanContext) {
    let bans = &agent.bans;
    let (mut journal_read_at, mut offsets) = (Timestamp::default(), BTreeMap::new());
    loop {
        bans.logins.wanted.notified().await;
        let (began, now) = (Instant::now(), wall_clock());
        let name = agent.cluster.own_name().to_string();
        let add = |logins: Logins| {
            let mut list = bans.list();
            for (address, at) in logins.into_iter().filter(|(_, at)| now.since(*at) < LOGIN_TTL) {
                list.record_login(address, &name, at.min(now));
            }
        };
        // First, because nobody waits long for the logs.
        add(recorded(&bans.home));
        let (mut logins, before) = (Logins::new(), std::mem::take(&mut offsets));
        for path in LOGS {
            // Most machines have only some of them.
            let read = Box::pin(read_log(Path::new(path), &before, &mut logins)).await;
            offsets.extend(read.ok());
        }
        let back_s = now.since(journal_read_at).min(LOGIN_TTL).as_secs() + OVERLAP_S;
        let reading = Box::pin(read_journal(back_s, &mut logins));
        let read = timeout(JOURNAL_TIMEOUT, reading).await;
        if matches!(read, Ok(Ok(()))) {
            journal_read_at = now;
        }
        let revision = bans.list().revision();
        add(logins);
        if bans.list().revision() != revision {
            bans.rounds.wanted.notify_one();
        }
        if read.is_ok() {
            bans.logins.done.send_replace(Some(began));
        }
    }
}

/// Returns the file's inode, which stays when it is rotated, and where to go on.
async fn read_log(
    path: &Path,
    offsets: &BTreeMap<u64, u64>,
    logins: &mut Logins,
) -> io::Result<(u64, u64)> {
    let mut file = tokio::fs::File::open(path).await?;
    let metadata = file.metadata().await?;
    let offset = offsets.get(&metadata.ino()).copied().filter(|offset| *offset <= metadata.len());
    let offset = offset.unwrap_or_default().max(metadata.len().saturating_sub(LOG_SIZE_MAX));
    file.seek(SeekFrom::Start(offset)).await?;
    let mut file = BufReader::new(file);
    if offset > 0 {
        // The rest of a line may be text of a visitor.
        file.read_until(b'\n', &mut Vec::new()).await?;
    }
    // The lines of syslog have no year, so all count as late as they can be.
    read_lines(file, metadata.modified()?.into(), logins).await?;
    Ok((metadata.ino(), metadata.len().saturating_sub(OVERLAP_BYTES)))
}

async fn read_journal(back_s: u64, logins: &mut Logins) -> io::Result<()> {
    let mut child = tokio::process::Command::new("journalctl")
        .args(["--quiet", "--no-pager", "--output=short-unix", &format!("--since=-{back_s}s")])
        // The latest logins must be among those that are read in time.
        .arg("--reverse")
        .args(["_UID=0", "SYSLOG_IDENTIFIER=sshd", "SYSLOG_IDENTIFIER=sshd-session"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(output) = child.stdout.take() {
        read_lines(output, wall_clock(), logins).await?;
    }
    if child.wait().await?.success() { Ok(()) } else { Err(io::ErrorKind::Other.into()) }
}

async fn read_lines(
    log: impl AsyncRead + Unpin,
    latest: Timestamp,
    logins: &mut Logins,
) -> io::Result<()> {
    let mut lines = BufReader::new(log).split(b'\n');
    while let Some(line) = lines.next_segment().await? {
        if let Some((address, at)) = login(&String::from_utf8_lossy(&line)) {
            let known = logins.entry(address).or_default();
            *known = at.unwrap_or(latest).max(*known);
            if logins.len() > LOGINS_MAX {
                logins.remove(&address);
            }
        }
    }
    Ok(())
}

/// Reads `TIME HOST sshd[PID]: Accepted METHOD for USER from ADDRESS port ...`. Visitors choose the names in
/// sshd's other messages, so only the beginning of a message counts.
fn login(line: &str) -> Option<(IpAddr, Option<Timestamp>)> {
    let (head, message) = line.split_once(": ")?;
    let program = head.rsplit(' ').next()?.split('[').next()?;
    let rest = message.strip_prefix("Accepted ").filter(|_| program.starts_with("sshd"))?;
    let address = rest.split_once(" from ")?.1.split(' ').next()?.parse().ok()?;
    let seconds = head.split_once('.').and_then(|(seconds, _)| seconds.parse::<u64>().ok());
    Some((address, seconds.map(|seconds| Timestamp::from_millis(seconds.saturating_mul(1000)))))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const ACCEPTED: &str =
        "Accepted publickey for root from 2001:db8::7 port 5 ssh2: ED25519 SHA256:x";

    #[test]
    fn only_a_successful_login_counts() {
        let address = "2001:db8::7".parse().unwrap();
        let at = Some(Timestamp::from_millis(1_800_000_000_000));
        let journal = format!("1800000000.123456 box sshd-session[7]: {ACCEPTED}");
        assert_eq!(login(&journal), Some((address, at)));
        for head in ["Dec 26 07:55:05 box", "2026-12-26T07:55:05.1+00:00 box.example.org"] {
            assert_eq!(login(&format!("{head} sshd[7]: {ACCEPTED}")), Some((address, None)));
            assert_eq!(login(&format!("{head} nginx[7]: {ACCEPTED}")), None);
            assert_eq!(login(&format!("{head} sshd[7]: Invalid user sshd[7]: {ACCEPTED}")), None);
            let failed = "Failed password for root from 2001:db8::7 port 5 ssh2";
            assert_eq!(login(&format!("{head} sshd[7]: {failed}")), None);
        }
    }

    #[tokio::test]
    async fn log_is_read_on_from_where_it_was_left() {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        write!(log, "Dec 26 07:55:05 box sshd[7]: {ACCEPTED}\n{}", "other\n".repeat(1_000))
            .unwrap();
        let mut logins = Logins::new();
        let read = read_log(log.path(), &BTreeMap::new(), &mut logins).await.unwrap();
        assert_eq!(std::mem::take(&mut logins).len(), 1);
        writeln!(log, "Dec 26 07:55:06 box sshd[8]: Accepted password for a from 192.0.2.1 port 5")
            .unwrap();
        read_log(log.path(), &BTreeMap::from([read]), &mut logins).await.unwrap();
        assert_eq!(logins.keys().map(IpAddr::to_string).collect::<Vec<_>>(), ["192.0.2.1"]);
    }
}
