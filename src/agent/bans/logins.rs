//! Finds the addresses from which operators have logged in to this machine, so that they are never
//! banned.
//!
//! raptor's commands record their own SSH client. Logins with plain `ssh` are read from the logs of
//! `sshd`.

use std::collections::BTreeMap;
use std::io::{self, SeekFrom};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use raptor_machines::operator_logins::{LOGINS_MAX, Logins, recorded};
use raptor_model::Timestamp;
use raptor_planner::problems::faults::BanFault;
use raptor_store::bans::LOGIN_PROTECTION_TTL;
use raptor_sys::clock::wall_clock;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncSeekExt as _, BufReader};
use tokio::time::{Instant, timeout};

use crate::bans::{BanContext, Bans, LOGINS_WAIT};

const LOG_FILES: [&str; 4] =
    ["/var/log/auth.log", "/var/log/auth.log.1", "/var/log/secure", "/var/log/messages"];

/// The maximum number of bytes that are read from a log file. Only the end of a larger file is
/// read.
const LOG_SIZE_MAX: u64 = 256 * 1024 * 1024;

/// How many bytes at the end of a log file are read again next time, because the last line may have
/// been incomplete.
const OVERLAP_BYTES: u64 = 4096;
/// How far consecutive reads of the systemd journal overlap, in seconds.
const OVERLAP_SECONDS: u64 = 60;

const JOURNAL_TIMEOUT: Duration = Duration::from_secs(300);

/// Adds the latest SSH logins to the ban list. Returns a fault if that takes longer than
/// [`LOGINS_WAIT`].
pub(super) async fn refresh_logins(bans: &Bans) -> Option<BanFault> {
    if bans.logins.run(LOGINS_WAIT).await { None } else { Some(BanFault::LoginsUnread) }
}

/// Reads the SSH logins whenever [`refresh_logins`] is called. Each run reads only the new part of
/// the logs. Never returns.
pub(super) async fn run(agent: &BanContext) {
    let bans = &agent.bans;
    let mut journal_read_at = Timestamp::default();
    let mut offsets = BTreeMap::new();

    loop {
        bans.logins.wanted.notified().await;
        let began = Instant::now();
        let now = wall_clock();
        let name = agent.cluster.own_name().to_string();
        let add = |logins: Logins| {
            let mut list = bans.list();
            for (address, at) in
                logins.into_iter().filter(|(_, at)| now.since(*at) < LOGIN_PROTECTION_TTL)
            {
                list.record_login(address, &name, at.min(now));
            }
        };

        // The recorded logins come first, because callers do not wait long for the logs.
        add(recorded(&bans.home));

        let mut logins = Logins::new();
        let previous_offsets = std::mem::take(&mut offsets);
        for path in LOG_FILES {
            // Errors are expected, because most machines have only some of these files.
            let read = Box::pin(read_log(Path::new(path), &previous_offsets, &mut logins)).await;
            if let Ok((inode, offset)) = read {
                offsets.insert(inode, offset);
            }
        }

        let lookback_seconds =
            now.since(journal_read_at).min(LOGIN_PROTECTION_TTL).as_secs() + OVERLAP_SECONDS;
        let reading = Box::pin(read_journal(lookback_seconds, &mut logins));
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

/// Adds the logins in the unread part of a log file to `logins`.
///
/// `offsets` maps inodes to the position at which reading continues; an inode survives log
/// rotation. Returns the file's inode and its next offset.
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
        // Skip the partial line, because a remote client may have chosen its text.
        file.read_until(b'\n', &mut Vec::new()).await?;
    }

    // Syslog lines have no year, so every login is dated to the file's modification time.
    read_lines(file, metadata.modified()?.into(), logins).await?;
    Ok((metadata.ino(), metadata.len().saturating_sub(OVERLAP_BYTES)))
}

/// Adds the logins of the last `lookback_seconds` seconds in the systemd journal to `logins`.
async fn read_journal(lookback_seconds: u64, logins: &mut Logins) -> io::Result<()> {
    let mut child = tokio::process::Command::new("journalctl")
        .args([
            "--quiet",
            "--no-pager",
            "--output=short-unix",
            &format!("--since=-{lookback_seconds}s"),
        ])
        // Read the latest logins first, in case the timeout expires.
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
        if let Some((address, at)) = parse_login(&String::from_utf8_lossy(&line)) {
            let known = logins.entry(address).or_default();
            *known = at.unwrap_or(latest).max(*known);
            if logins.len() > LOGINS_MAX {
                logins.remove(&address);
            }
        }
    }
    Ok(())
}

/// Parses a line like `TIME HOST sshd[PID]: Accepted METHOD for USER from ADDRESS port ...`.
///
/// Returns the client's address, and the time if the line has a Unix timestamp. Only the start of a
/// message is matched, because remote clients choose the user names in the other messages of
/// `sshd`.
fn parse_login(line: &str) -> Option<(IpAddr, Option<Timestamp>)> {
    let (head, message) = line.split_once(": ")?;
    let process = head.rsplit(' ').next()?.split('[').next()?;
    if !process.starts_with("sshd") {
        return None;
    }

    let rest = message.strip_prefix("Accepted ")?;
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
        assert_eq!(parse_login(&journal), Some((address, at)));
        for head in ["Dec 26 07:55:05 box", "2026-12-26T07:55:05.1+00:00 box.example.org"] {
            assert_eq!(parse_login(&format!("{head} sshd[7]: {ACCEPTED}")), Some((address, None)));
            assert_eq!(parse_login(&format!("{head} nginx[7]: {ACCEPTED}")), None);
            assert_eq!(
                parse_login(&format!("{head} sshd[7]: Invalid user sshd[7]: {ACCEPTED}")),
                None
            );
            let failed = "Failed password for root from 2001:db8::7 port 5 ssh2";
            assert_eq!(parse_login(&format!("{head} sshd[7]: {failed}")), None);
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
